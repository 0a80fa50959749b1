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
    pub kind: Kind,
    /// The lowest purge floor that the replicas had when they read the copies. A partition's purge
    /// floor rises with each purge of tombstones. A node with a higher floor rejects the copies,
    /// because they may hold a value whose tombstone has been purged since.
    pub purge_floor: u64,
    /// Whether those replicas together hold every acknowledged write. If so, the local value is
    /// dropped, because it may have been deleted since.
    pub has_all_acked_writes: bool,
}

/// The unbroken run of journal groups (batches of records) that ends with the last group applied to
/// the index. It may begin before the checkpoint. A key's last record in this run is the version
/// that the index should hold.
pub(crate) struct JournalTail {
    journal: Salvage,
    groups: std::ops::Range<u64>,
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
            groups: first_group.unwrap_or(next_group)..next_group,
            journal,
        })
    }

    /// The groups from `first_group` on, or `None` if the tail does not include `first_group`.
    pub(crate) fn groups_from(
        &self,
        first_group: u64,
    ) -> Option<impl Iterator<Item = (&u64, &Vec<Vec<u8>>)>> {
        self.groups
            .contains(&first_group)
            .then(|| self.journal.groups.range(first_group..self.groups.end))
    }

    /// Whether the tail has every write that the node ever accepted: it begins with the first
    /// group, and no repair has replaced the journal.
    fn has_all_writes(&self) -> bool {
        self.groups.start == 1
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
            .range(self.groups.clone())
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
    /// Restores the keys of the unverified gaps from the journal, if the journal still has them. A
    /// gap is unverified until the scrub (the background integrity check) has narrowed it.
    pub(super) fn fill_gaps_from(
        &self,
        tail: &JournalTail,
        repair: &mut RepairGuard<'_>,
    ) -> Result<(), IndexError> {
        let changes = tail.last_changes(|key| self.gaps.is_unverified(key));
        repair.rewrite(&self.index, changes)?;

        if tail.has_all_writes() {
            self.gaps.close_unverified()
        } else {
            Ok(())
        }
    }

    /// Rewrites damaged objects from the page cache or the journal. An object with no intact copy
    /// in either becomes a gap.
    pub(super) fn repair_objects<D: Disk>(
        &self,
        disk: &Arc<D>,
        keys: &[Vec<u8>],
    ) -> Result<(), IndexError> {
        let mut repair = self.summaries.begin_repair();
        let tail = JournalTail::read(disk, repair.next_group())?;
        let mut changes = tail.last_changes(|key| keys.iter().any(|damaged| damaged == key));

        let mut lost_keys = Vec::new();
        for key in keys {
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
        repair.rewrite(&self.index, changes)?;
        self.gaps.add_damaged_objects(&lost_keys)?;

        // The partition's summary (its Merkle trees) still includes the lost objects, so it must be
        // rebuilt. But if the partition has unverified gaps, keep the summary for now, because the
        // scrub narrows those gaps by comparing it with the stored objects.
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
            if !self.gaps.unverified_partitions().contains(partition) {
                repair.invalidate(partition);
            }
        }
        self.damage.count_repair();
        Ok(())
    }
}

impl<D: Disk, I: Index> Store<D, I> {
    pub fn gaps(&self) -> &Gaps {
        &self.shared.gaps
    }

    /// Whether `key` is damaged or lost, so that this node can neither read nor change it. Reads
    /// the index only if the store has gaps or known damage.
    pub fn is_lost(&self, key: &IndexKey) -> bool {
        let may_be_lost = !self.shared.gaps.is_empty() || self.shared.damage.is_damaged();
        may_be_lost && matches!(self.read_newest(key), Err(StoreError::Corrupt { .. }))
    }

    /// Whether the stored object has this fingerprint (content hash), even if it lies in a gap.
    pub fn has_stored_fingerprint(&self, key: &IndexKey, fingerprint: u64) -> bool {
        let stored = self.read_newest_despite_gaps(&self.shared.lock(key.partition()), key);
        matches!(stored, Ok(Some(object)) if object.fingerprint() == fingerprint)
    }

    /// Stores the other replicas' data for a lost key. A key that is not lost stays unchanged.
    pub fn refill(
        &self,
        key: &IndexKey,
        refill: Refill,
    ) -> Result<Option<PendingCommit>, StoreError> {
        self.check_writable()?;
        let mut partition = self.shared.lock(key.partition());

        let (local, is_stored) = match self.read_newest_despite_gaps(&partition, key) {
            Ok(Some(_)) if !self.shared.gaps.may_be_outdated(key.as_bytes()) => return Ok(None),
            Ok(Some(local)) => ((!refill.has_all_acked_writes).then_some(local), true),
            Ok(None) => (None, false),
            Err(StoreError::Corrupt { .. }) => (None, true),
            Err(error) => return Err(error),
        };

        let object = match (local, refill.object) {
            (Some(local), Some(remote)) => Some(merge(&local, &remote, refill.kind)),
            (local, remote) => local.or(remote),
        };

        let record = match object {
            Some(_) if partition.purge_floor.refuses(refill.purge_floor, false) => {
                return Err(StoreError::BelowPurgeFloor);
            }
            Some(object) => {
                self.check_space(&object, refill.kind)?;
                record::encode(key, &object)
            }
            None if is_stored => {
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

    /// Closes the gaps in `closed`. Each comes with a list of buckets, in which that gap stays
    /// open. All refills must be durable, and the node must have [switched](Self::renew_actor) to a
    /// new actor (writer id).
    pub fn close_gaps(&self, closed: &[(Gap, Vec<BucketId>)]) -> Result<(), StoreError> {
        let gaps_before = self.shared.gaps.all();
        self.shared.gaps.close(closed)?;
        if self.shared.gaps.all() != gaps_before {
            self.shared.damage.count_repair();
        }
        Ok(())
    }
}

impl DiskStore {
    /// The integrity checks of a partition: one for each table that may hold its keys, one for the
    /// chunks of the files stored in each bucket, and one for each table of the field (secondary)
    /// indexes.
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

    /// Runs the next page of a check, and repairs the damaged chunks in it. Returns the bytes read,
    /// and the rest of the check.
    pub fn check_page(&self, check: DiskCheck) -> Result<(u64, Option<DiskCheck>), StoreError> {
        let mut damaged_keys = Vec::new();
        let bytes_and_rest = check.read_page(&mut damaged_keys)?;

        damaged_keys.retain(|key| !self.shared.gaps.contains(key));
        if !damaged_keys.is_empty() {
            self.shared.repair_objects(&self.disk, &damaged_keys)?;
        }
        Ok(bytes_and_rest)
    }

    /// Whether table merges (compactions) are suspended, because a merge could not read a table.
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
            gaps,
            ..
        } = &*self.shared;
        let salvage = index.prepare_salvage(damaged_table_ids)?;

        let mut repair = summaries.begin_repair();
        let tail = JournalTail::read(&self.disk, repair.next_group())?;
        repair.flush(index)?;

        // Record the gaps before the tables are replaced, so that no entry is ever missing without
        // a gap that covers it.
        repair.restart_scrub();
        gaps.add(salvage.lost_ranges())?;
        index.finish_salvage(&salvage)?;

        // Clear the caches. A lost key that is still cached would appear intact, so it would not be
        // refilled, and would vanish when it is evicted.
        for partition in PartitionId::all() {
            self.shared.clear_cache(partition);
        }
        self.shared.fill_gaps_from(&tail, &mut repair)?;

        let ranges_lost = salvage.lost_ranges().len();
        tracing::warn!(
            tables = salvage.damaged_table_count(),
            ranges_lost,
            "damaged tables were replaced by what is readable"
        );
        drop((repair, salvage));
        index.resume_merges();
        self.shared.damage.count_repair();
        Ok(())
    }
}
