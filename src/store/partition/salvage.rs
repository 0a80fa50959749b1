//! Repairs the index of an open store: replaces damaged tables, takes lost objects from the journal
//! while it still has them, and stores the copies of other owners in the gaps that are left. All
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
use crate::partition::summaries::Repairing;
use crate::partition::{Origin, Pending, Shared, Store, StoreError};
use ringfort_base::codec;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::object::merge::merge;

/// What the other owners hold of a lost key.
pub struct Refill {
    /// The merged copies of the other owners, or `None` if none of them has the key.
    pub object: Option<Object>,
    pub kind: Kind,
    /// The lowest floor at which they were read.
    pub floor: u64,
    /// Whether they hold every acknowledged write. The local value is then dropped, because it may
    /// have been deleted since.
    pub is_complete: bool,
}

/// The groups of the journal up to the last one that the index has, as far back as none is missing.
/// The last record of a key in them is what the index should hold, also before the checkpoint.
pub(crate) struct JournalTail {
    journal: Salvage,
    groups: std::ops::Range<u64>,
}

impl JournalTail {
    pub(crate) fn read<D: Disk>(disk: &Arc<D>, next_group: u64) -> Result<Self, IndexError> {
        let journal = salvage::read(disk).map_err(|error| IndexError::Io {
            detail: error.to_string(),
        })?;
        let first = (1..next_group)
            .rev()
            .take_while(|group| journal.groups.contains_key(group))
            .last();
        Ok(Self {
            groups: first.unwrap_or(next_group)..next_group,
            journal,
        })
    }

    /// The groups from `first` on, or `None` if the tail does not include `first`.
    pub(crate) fn groups_from(
        &self,
        first: u64,
    ) -> Option<impl Iterator<Item = (&u64, &Vec<Vec<u8>>)>> {
        self.groups
            .contains(&first)
            .then(|| self.journal.groups.range(first..self.groups.end))
    }

    /// Whether the tail has every write that the node ever accepted.
    fn is_complete(&self) -> bool {
        self.groups.start == 1
            && self
                .journal
                .superblock
                .is_some_and(|superblock| superblock.generation == 0)
    }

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
                .and_then(JournalRecord::change)
        });
        let last: BTreeMap<_, _> = changes.filter(|(key, _)| is_selected(key)).collect();
        last.into_iter()
            .map(|(key, object)| (key, object.map(RecordBytes::new)))
            .collect()
    }
}

impl<I: Index> Shared<I> {
    /// Writes the keys of the unverified gaps again, as far as the journal has them.
    pub(super) fn fill_gaps_from(
        &self,
        tail: &JournalTail,
        repairing: &mut Repairing<'_>,
    ) -> Result<(), IndexError> {
        let changes = tail.last_changes(|key| self.gaps.is_unverified(key));
        repairing.rewrite(&self.index, changes)?;

        if tail.is_complete() {
            self.gaps.close_unverified()
        } else {
            Ok(())
        }
    }

    /// Writes damaged objects again, from the page cache or the journal. The others become gaps.
    pub(super) fn repair_objects<D: Disk>(
        &self,
        disk: &Arc<D>,
        keys: &[Vec<u8>],
    ) -> Result<(), IndexError> {
        let mut repairing = self.summaries.begin_repair();
        let tail = JournalTail::read(disk, repairing.next_group())?;
        let mut changes = tail.last_changes(|key| keys.iter().any(|damaged| damaged == key));

        let mut lost = Vec::new();
        for key in keys {
            match self.index.get_shared(key)? {
                Some(object)
                    if codec::verify(key, &object).is_ok() && IndexKey::parse(key).is_some() =>
                {
                    changes.insert(key, Some(object));
                }
                Some(_) if !changes.contains_key(key.as_slice()) => lost.push(key.clone()),
                Some(_) | None => {}
            }
        }

        tracing::error!(
            rewritten = changes.len(),
            lost = lost.len(),
            "stored objects are damaged"
        );
        repairing.rewrite(&self.index, changes)?;
        self.gaps.add_damaged_objects(&lost)?;

        // The summary counts the lost objects. It must stay while it is needed to verify other
        // gaps.
        for partition in lost.iter().map(|key| IndexKey::of_record(key).partition()) {
            self.damage.note(
                partition,
                &StoreError::Corrupt {
                    detail: "a stored object is damaged".to_owned(),
                },
            );
            self.forget_recent(partition);
            if !self.gaps.unverified().contains(partition) {
                repairing.invalidate(partition);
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

    /// Whether this node can neither read nor change a key. It costs a lookup only after damage was
    /// found.
    pub fn is_lost(&self, key: &IndexKey) -> bool {
        let may_be_lost = !self.shared.gaps.is_empty() || self.shared.damage.is_known();
        may_be_lost && matches!(self.newest(key), Err(StoreError::Corrupt { .. }))
    }

    /// Whether the stored object has this fingerprint, even if it lies in a gap.
    pub fn stores(&self, key: &IndexKey, fingerprint: u64) -> bool {
        let stored = self.stored_in(&self.shared.lock(key.partition()), key);
        matches!(stored, Ok(Some(object)) if object.fingerprint() == fingerprint)
    }

    /// Stores what other owners hold of a lost key. A key that is not lost stays as it is.
    pub fn refill(&self, key: &IndexKey, refill: Refill) -> Result<Option<Pending>, StoreError> {
        self.check_open()?;
        let mut partition = self.shared.lock(key.partition());

        let (local, is_stored) = match self.stored_in(&partition, key) {
            Ok(Some(_)) if !self.shared.gaps.hides_newer(key.as_bytes()) => return Ok(None),
            Ok(Some(local)) => ((!refill.is_complete).then_some(local), true),
            Ok(None) => (None, false),
            Err(StoreError::Corrupt { .. }) => (None, true),
            Err(error) => return Err(error),
        };

        let object = match (local, refill.object) {
            (Some(local), Some(remote)) => Some(merge(&local, &remote, refill.kind)),
            (local, remote) => local.or(remote),
        };

        let record = match object {
            Some(_) if partition.floor.refuses(refill.floor, false) => {
                return Err(StoreError::BelowFloor);
            }
            Some(object) => {
                self.check_space(&object, refill.kind)?;
                record::encode(key, &object)
            }
            None if is_stored => {
                partition.floor.enforce();
                record::encode_removal(key).into()
            }
            None => return Ok(None),
        };

        self.submit(
            &mut partition,
            Origin::Remote(refill.floor),
            None,
            key,
            None,
            record,
        )
        .map(Some)
    }

    /// Closes each gap, except for its parts in the buckets that are listed with it. All refills
    /// must be durable, and the node must have [renewed](Self::renew) its actor.
    pub fn close_gaps(&self, closed: &[(Gap, Vec<BucketId>)]) -> Result<(), StoreError> {
        let before = self.shared.gaps.all();
        self.shared.gaps.close(closed)?;
        if self.shared.gaps.all() != before {
            self.shared.damage.count_repair();
        }
        Ok(())
    }
}

impl DiskStore {
    /// A check for each table that may hold keys of this partition, for the chunks of each bucket,
    /// and for the tables of the field indexes.
    pub fn disk_checks(&self, partition: PartitionId) -> Vec<DiskCheck> {
        let mut checks = self.shared.index.disk_checks(partition);
        checks.extend(
            self.shared
                .fields
                .table_checks()
                .into_iter()
                .map(DiskCheck::FieldTable),
        );
        checks
    }

    /// Runs the next page of a check, and repairs the damaged chunks in it. Returns the bytes read,
    /// and the rest of the check.
    pub fn check_page(&self, check: DiskCheck) -> Result<(u64, Option<DiskCheck>), StoreError> {
        let mut damaged = Vec::new();
        let page = check.read_page(&mut damaged)?;

        damaged.retain(|key| !self.shared.gaps.contains(key));
        if !damaged.is_empty() {
            self.shared.repair_objects(&self.disk, &damaged)?;
        }
        Ok(page)
    }

    /// Whether merges wait, because one of them could not read a table.
    pub fn are_merges_suspended(&self) -> bool {
        self.shared.index.are_merges_suspended()
    }

    pub fn resume_merges(&self) {
        self.shared.index.resume_merges();
    }

    /// Replaces damaged tables by what is readable of them, and records the rest as gaps. Reads go
    /// on throughout. The index takes no changes only during the last step, whose time does not
    /// depend on the size of the tables.
    pub fn salvage_tables(&self, damaged: &BTreeSet<u64>) -> Result<(), StoreError> {
        let Shared {
            index,
            summaries,
            gaps,
            ..
        } = &*self.shared;
        let salvage = index.prepare_salvage(damaged)?;

        let mut repairing = summaries.begin_repair();
        let tail = JournalTail::read(&self.disk, repairing.next_group())?;
        repairing.flush(index)?;

        // The gaps are recorded first, because a tree must never lack an entry without a record of
        // that.
        repairing.restart_scrub();
        gaps.add(salvage.lost())?;
        index.finish_salvage(&salvage)?;

        // A cached key would look intact to the refill, and be absent once it is evicted.
        for partition in PartitionId::all() {
            self.shared.forget_recent(partition);
        }
        self.shared.fill_gaps_from(&tail, &mut repairing)?;

        let ranges_lost = salvage.lost().len();
        tracing::warn!(
            tables = salvage.table_count(),
            ranges_lost,
            "damaged tables were replaced by what is readable"
        );
        drop((repairing, salvage));
        index.resume_merges();
        self.shared.damage.count_repair();
        Ok(())
    }
}
