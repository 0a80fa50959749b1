//! Takes snapshots of a node's durable objects, and lists their changes for incremental backups. A
//! `Position` is a point in the sequence of changes of the node's index (its LSM tree).

use std::sync::Arc;

use crate::index::chunks::files::{self, PinnedFiles, Pointer};
use crate::index::snapshot::{ChangeListing, TreeSnapshot};
use crate::index::{IndexError, SnapshotScan};
use crate::journal::writer::RecordBytes;
use crate::partition::StoreError;
use crate::partition::open::DiskStore;
use crate::partition::scan::RawEntry;
use ringfort_base::id::PartitionId;
use ringfort_proto::kv::increment::Position;
use ringfort_proto::kv::key::IndexKey;

pub struct StoreSnapshot {
    /// The function that scans the snapshot's keys. Pass it to
    /// [`Store::scan_snapshot_or_live`](super::Store::scan_snapshot_or_live).
    pub scan: SnapshotScan,
    tree: Arc<TreeSnapshot>,
    chunk_files: PinnedFiles,
    /// The snapshot has every change below this sequence number.
    complete_below_seqno: u64,
    has_gaps: bool,
}

impl StoreSnapshot {
    /// Reads an encoded object. Fails if the snapshot has any gap (a lost key range).
    pub fn get(&self, key: &IndexKey) -> Result<Option<RecordBytes>, StoreError> {
        self.check_no_gaps()?;
        let tree_entry = self.tree.get(key.as_bytes())?;
        tree_entry.map(|entry| self.resolve(key, entry)).transpose()
    }

    /// Returns the encoded object for an entry of the tree, which may only point into a chunk file.
    pub fn resolve(
        &self,
        key: &IndexKey,
        tree_entry: RecordBytes,
    ) -> Result<RecordBytes, StoreError> {
        match Pointer::decode(key.as_bytes(), &tree_entry) {
            Some(pointer) => Ok(files::read(&self.chunk_files, pointer)?),
            None => Ok(tree_entry),
        }
    }

    fn check_no_gaps(&self) -> Result<(), IndexError> {
        if self.has_gaps {
            Err(gap_error())
        } else {
            Ok(())
        }
    }
}

fn gap_error() -> IndexError {
    IndexError::Corrupt {
        detail: "a part of the index was lost at that moment".to_owned(),
    }
}

impl DiskStore {
    /// Takes a snapshot of all durable objects. The journal must be paused.
    #[expect(clippy::disallowed_methods, reason = "the index sorts the keys")]
    pub fn take_snapshot(&self) -> StoreSnapshot {
        // Read the sequence number before the data, so that the snapshot includes every change
        // below it.
        let complete_below_seqno = self.shared.index.tree().next_seqno();
        let durable_sequence = self.journal.durable_sequence();

        // Read the overlay (the writes not yet applied to the index) before the index. A version
        // leaves the overlay only after it is in the index, so this order misses none.
        let mut overlay_objects = Vec::new();
        for partition in PartitionId::all() {
            overlay_objects.extend(self.shared.lock(partition).overlay.iter().filter_map(
                |(key, entries)| {
                    let newest_entry = entries
                        .iter()
                        .rfind(|entry| entry.sequence <= durable_sequence)?;
                    Some((key.as_bytes().to_vec(), newest_entry.object.clone()))
                },
            ));
        }

        // Keep a copy of the gaps (lost key ranges) with the snapshot, because the snapshot will
        // still lack those keys after the live index is repaired. A gap may open or close while the
        // snapshot is taken, so read the gaps both before and after.
        let mut gaps = self.shared.lost_key_ranges.all();
        let (tree, chunk_files, scan) = self.shared.index.snapshot(overlay_objects);
        gaps.extend(self.shared.lost_key_ranges.all());

        StoreSnapshot {
            tree,
            chunk_files,
            complete_below_seqno,
            has_gaps: !gaps.is_empty(),
            scan: Box::new(move |from, to, visit| {
                if gaps.iter().any(|gap| gap.overlaps(from, to)) {
                    return Err(gap_error());
                }
                scan(from, to, visit)
            }),
        }
    }

    /// Lists the snapshot's changes since `since`, in the keys above `after`. Also returns the
    /// snapshot's own position. May block on disk I/O.
    pub fn list_changes(
        &self,
        snapshot: &StoreSnapshot,
        since: Option<Position>,
        after: &[u8],
    ) -> Result<(Position, ChangeListing), StoreError> {
        snapshot.check_no_gaps()?;

        let tree = self.shared.index.tree();
        let position = tree.issue_position(snapshot.complete_below_seqno)?;
        let since_seqno = tree.runs().first_seqno_to_list(since).min(position.seqno);
        Ok((position, snapshot.tree.changes_since(since_seqno, after)))
    }

    /// Whether every chain of incremental backups has saved the version of `key` that has this
    /// `fingerprint`. `positions` has one item per chain: how far that chain has saved this node's
    /// changes. May block on disk I/O.
    pub fn is_in_every_backup_chain(
        &self,
        key: &IndexKey,
        fingerprint: u64,
        positions: impl Iterator<Item = Option<Position>>,
    ) -> Result<bool, StoreError> {
        let tree = self.shared.index.tree();
        let Some(seqno_limit) = tree.runs().purge_limit(positions) else {
            return Ok(true);
        };
        let Some((seqno, encoded_object)) = tree.get_with_seqno(key.as_bytes())? else {
            return Ok(false);
        };

        // Compare the fingerprint too, because `seqno` may belong to an older version of the key.
        let entry = RawEntry {
            key: key.as_bytes(),
            encoded_object: &encoded_object,
        };
        Ok(seqno < seqno_limit && entry.fingerprint()? == fingerprint)
    }
}
