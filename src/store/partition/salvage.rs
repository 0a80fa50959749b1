//! Repairs the index (the LSM tree that stores the objects) of an open store. The repair replaces
//! damaged tables, and restores lost objects from the journal (write-ahead log) if the journal
//! still has them. The key ranges that remain lost (gaps) are refilled from other replicas. All
//! calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::disk::Disk;
use crate::gaps::{Gap, Gaps};
use crate::index::chunks::check::DiskCheck;
use crate::index::{Index, IndexError};
use crate::journal::salvage::{self, Salvage};
use crate::journal::writer::RecordBytes;
use crate::partition::open::DiskStore;
use crate::partition::record::{self, JournalRecord};
use crate::partition::summaries::RepairGuard;
use crate::partition::{Origin, PendingCommit, Shared, Store, StoreError};
use ringfort_base::codec;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::object::merge::merge;

/// The data that the other replicas hold for a key that this node has lost.
pub struct Refill {
    /// The merged copies of the other replicas, or `None` if no replica has the key.
    pub object: Option<Object>,
    /// The kind of the key's bucket, which determines how objects merge.
    pub bucket_kind: Kind,
    /// The lowest purge floor (a counter of the partition's tombstone purges) that those replicas
    /// had when they read their copies. If the local floor is higher, `object` is refused, because
    /// it could resurrect a value whose tombstone was purged since.
    pub purge_floor: u64,
    /// Whether those replicas together hold every acknowledged write. If so, `object` replaces the
    /// local value instead of being merged with it. A merge could resurrect a local value whose
    /// deletion this node has lost.
    pub has_all_acked_writes: bool,
}

/// The unbroken run of intact journal groups (batches of records) up to the last group that was
/// applied to the index. It may begin before the journal's checkpoint. No group in it is missing,
/// so a key's last record in the tail is the version that the index should hold.
pub(crate) struct JournalTail {
    journal: Salvage,
    group_numbers: std::ops::Range<u64>,
}

impl JournalTail {
    pub(crate) fn read<D: Disk>(disk: &Arc<D>, next_group: u64) -> Result<Self, IndexError> {
        let journal = salvage::read(disk).map_err(|error| IndexError::Io {
            detail: error.to_string(),
        })?;
        let first_group = (1..next_group)
            .rev()
            .take_while(|group| journal.groups.contains_key(group))
            .last();
        Ok(Self {
            group_numbers: first_group.unwrap_or(next_group)..next_group,
            journal,
        })
    }

    /// The groups from `first_group` on, or `None` if the tail does not include `first_group`.
    pub(crate) fn groups_from(
        &self,
        first_group: u64,
    ) -> Option<impl Iterator<Item = (&u64, &Vec<Vec<u8>>)>> {
        self.group_numbers.contains(&first_group).then(|| {
            self.journal
                .groups
                .range(first_group..self.group_numbers.end)
        })
    }

    /// Whether the tail has every write that the node ever accepted: it begins with group 1, and no
    /// repair has replaced the journal (its generation is 0).
    fn has_all_writes(&self) -> bool {
        self.group_numbers.start == 1
            && self
                .journal
                .superblock
                .is_some_and(|superblock| superblock.generation == 0)
    }

    /// The last change of each selected key: its object, or `None` for a removal.
    fn last_changes(
        &self,
        is_selected: impl Fn(&[u8]) -> bool,
    ) -> BTreeMap<&[u8], Option<RecordBytes>> {
        let records = self
            .journal
            .groups
            .range(self.group_numbers.clone())
            .flat_map(|(_, records)| records);
        let changes = records.filter_map(|bytes| {
            record::decode(bytes)
                .as_ref()
                .and_then(JournalRecord::key_and_object)
        });
        let last_by_key: BTreeMap<_, _> = changes.filter(|(key, _)| is_selected(key)).collect();
        last_by_key
            .into_iter()
            .map(|(key, object)| (key, object.map(RecordBytes::new)))
            .collect()
    }
}

impl<I: Index> Shared<I> {
    /// Restores the keys in the unverified gaps from `tail`, and closes these gaps if `tail` has
    /// every write. An *unverified* gap is one that the scrub (the background integrity check) has
    /// not yet narrowed down to the data that is really missing.
    pub(super) fn fill_gaps_from(
        &self,
        tail: &JournalTail,
        repair_guard: &mut RepairGuard<'_>,
    ) -> Result<(), IndexError> {
        let changes = tail.last_changes(|key| self.lost_key_ranges.is_in_unverified_gap(key));
        repair_guard.rewrite(&self.index, changes)?;

        if tail.has_all_writes() {
            self.lost_key_ranges.close_unverified()
        } else {
            Ok(())
        }
    }

    /// Rewrites objects that are damaged on disk. First tries an ordinary index read, because the
    /// page cache may still hold an intact copy. If that copy is damaged too, uses the journal's
    /// copy. A key without an intact copy becomes a gap.
    pub(super) fn repair_objects<D: Disk>(
        &self,
        disk: &Arc<D>,
        damaged_keys: &[Vec<u8>],
    ) -> Result<(), IndexError> {
        let mut repair_guard = self.summaries.begin_repair();
        let tail = JournalTail::read(disk, repair_guard.next_group())?;
        let mut changes =
            tail.last_changes(|key| damaged_keys.iter().any(|damaged_key| damaged_key == key));

        let mut lost_keys = Vec::new();
        for key in damaged_keys {
            match self.index.get_shared(key)? {
                Some(object)
                    if codec::verify(key, &object).is_ok() && IndexKey::parse(key).is_some() =>
                {
                    changes.insert(key, Some(object));
                }
                Some(_) if !changes.contains_key(key.as_slice()) => lost_keys.push(key.clone()),
                Some(_) | None => {}
            }
        }

        tracing::error!(
            rewritten = changes.len(),
            lost = lost_keys.len(),
            "stored objects are damaged"
        );
        repair_guard.rewrite(&self.index, changes)?;
        self.lost_key_ranges.add_damaged_objects(&lost_keys)?;

        // The partition's summary (its Merkle trees) still includes the lost objects, so it must be
        // rebuilt. But keep the summary while the partition has unverified gaps, because the scrub
        // narrows those gaps by comparing the summary with the stored objects.
        for partition in lost_keys
            .iter()
            .map(|key| IndexKey::from_validated(key).partition())
        {
            self.damage.record(
                partition,
                &StoreError::Corrupt {
                    detail: "a stored object is damaged".to_owned(),
                },
            );
            self.clear_cache(partition);
            if !self
                .lost_key_ranges
                .unverified_partitions()
                .contains(partition)
            {
                repair_guard.invalidate(partition);
            }
        }
        self.damage.count_repair();
        Ok(())
    }
}

impl<D: Disk, I: Index> Store<D, I> {
    pub fn gaps(&self) -> &Gaps {
        &self.shared.lost_key_ranges
    }

    /// Whether `key` is damaged or lost, so that this node can neither read nor change it. Reads
    /// the index only if the store has gaps or known damage.
    pub fn is_lost(&self, key: &IndexKey) -> bool {
        let may_be_lost =
            !self.shared.lost_key_ranges.is_empty() || self.shared.damage.is_damaged();
        may_be_lost && matches!(self.read_newest(key), Err(StoreError::Corrupt { .. }))
    }

    /// Whether the stored object has this fingerprint (content hash), even if it lies in a gap.
    pub fn has_stored_fingerprint(&self, key: &IndexKey, fingerprint: u64) -> bool {
        let read_result = self.read_newest_despite_gaps(&self.shared.lock(key.partition()), key);
        matches!(read_result, Ok(Some(object)) if object.fingerprint() == fingerprint)
    }

    /// Stores the other replicas' data for a lost key. A key that is not lost stays unchanged.
    pub fn refill(
        &self,
        key: &IndexKey,
        refill: Refill,
    ) -> Result<Option<PendingCommit>, StoreError> {
        self.check_writable()?;
        let mut partition = self.shared.lock(key.partition());

        let (local_object, has_local_entry) = match self.read_newest_despite_gaps(&partition, key) {
            Ok(Some(_)) if !self.shared.lost_key_ranges.may_be_outdated(key.as_bytes()) => {
                return Ok(None);
            }
            Ok(Some(local_object)) => {
                ((!refill.has_all_acked_writes).then_some(local_object), true)
            }
            Ok(None) => (None, false),
            Err(StoreError::Corrupt { .. }) => (None, true),
            Err(error) => return Err(error),
        };

        let object = match (local_object, refill.object) {
            (Some(local_object), Some(remote_object)) => {
                Some(merge(&local_object, &remote_object, refill.bucket_kind))
            }
            (local_object, remote_object) => local_object.or(remote_object),
        };

        let record = match object {
            Some(_) if partition.purge_floor.refuses(refill.purge_floor, false) => {
                return Err(StoreError::BelowPurgeFloor);
            }
            Some(object) => {
                self.check_space(&object, refill.bucket_kind)?;
                record::encode(key, &object)
            }
            None if has_local_entry => {
                partition.purge_floor.enforce();
                record::encode_removal(key).into()
            }
            None => return Ok(None),
        };

        self.submit(
            &mut partition,
            Origin::Remote(refill.purge_floor),
            None,
            key,
            None,
            record,
        )
        .map(Some)
    }

    /// Closes the given gaps. Each gap is paired with the buckets in which it must stay open.
    ///
    /// All refills must already be durable, and the node must have [switched](Self::renew_actor) to
    /// a new actor (writer id).
    pub fn close_gaps(&self, gaps_to_close: &[(Gap, Vec<BucketId>)]) -> Result<(), StoreError> {
        let gaps_before = self.shared.lost_key_ranges.all();
        self.shared.lost_key_ranges.close(gaps_to_close)?;
        if self.shared.lost_key_ranges.all() != gaps_before {
            self.shared.damage.count_repair();
        }
        Ok(())
    }
}

impl DiskStore {
    /// Lists the integrity checks for a partition. Each LSM table that may hold the partition's
    /// keys gets one check. So does each bucket with chunks (large objects stored outside the LSM
    /// tree), and each table of the secondary indexes.
    pub fn disk_checks(&self, partition: PartitionId) -> Vec<DiskCheck> {
        let mut checks = self.shared.index.disk_checks(partition);
        checks.extend(
            self.shared
                .field_indexes
                .table_checks()
                .into_iter()
                .map(DiskCheck::FieldTable),
        );
        checks
    }

    /// Reads and verifies the next page of a check's data, and repairs any damaged chunks. Returns
    /// the number of bytes read, and the rest of the check if it is unfinished.
    pub fn check_page(&self, check: DiskCheck) -> Result<(u64, Option<DiskCheck>), StoreError> {
        let mut damaged_keys = Vec::new();
        let page_result = check.read_page(&mut damaged_keys)?;

        damaged_keys.retain(|key| !self.shared.lost_key_ranges.contains(key));
        if !damaged_keys.is_empty() {
            self.shared.repair_objects(&self.disk, &damaged_keys)?;
        }
        Ok(page_result)
    }

    /// Whether table merges (compactions) are suspended. That happens when a merge cannot read a
    /// table.
    pub fn are_merges_suspended(&self) -> bool {
        self.shared.index.are_merges_suspended()
    }

    pub fn resume_merges(&self) {
        self.shared.index.resume_merges();
    }

    /// Replaces damaged tables with their readable parts, and records the rest as gaps. Reads
    /// continue throughout. Writes to the index pause only during the last step, whose duration
    /// does not depend on the size of the tables.
    pub fn salvage_tables(&self, damaged_table_ids: &BTreeSet<u64>) -> Result<(), StoreError> {
        let Shared {
            index,
            summaries,
            lost_key_ranges: gaps,
            ..
        } = &*self.shared;
        let prepared_salvage = index.prepare_salvage(damaged_table_ids)?;

        let mut repair_guard = summaries.begin_repair();
        let tail = JournalTail::read(&self.disk, repair_guard.next_group())?;
        repair_guard.flush(index)?;

        // Record the gaps before the tables are replaced, so that no entry is ever missing without
        // a gap that covers it.
        repair_guard.restart_scrub();
        gaps.add_lost_ranges(prepared_salvage.lost_ranges())?;
        index.finish_salvage(&prepared_salvage)?;

        // Clear the caches. A lost key that is still cached would appear intact and would not be
        // refilled. The key would then vanish once the cache evicts it.
        for partition in PartitionId::all() {
            self.shared.clear_cache(partition);
        }
        self.shared.fill_gaps_from(&tail, &mut repair_guard)?;

        let ranges_lost = prepared_salvage.lost_ranges().len();
        tracing::warn!(
            tables = prepared_salvage.damaged_table_count(),
            ranges_lost,
            "damaged tables were replaced by what is readable"
        );
        drop((repair_guard, prepared_salvage));
        index.resume_merges();
        self.shared.damage.count_repair();
        Ok(())
    }
}
