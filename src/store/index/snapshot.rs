//! A snapshot of the storage index's LSM tree. It can read keys and ranges, and list the entries
//! that changed since a sequence number. The listing skips every memtable and table that has only
//! older entries (see ADR 58).

use std::sync::Arc;

use lsm_tree::merge::Merger;
use lsm_tree::{InternalValue, Memtable, SeqNo, Table, UserKey, ValueType};

use crate::index::fjall::from_lsm;
use crate::index::view::View;
use crate::index::{END_OF_KEYS, IndexError, ScanVisitor};
use crate::journal::writer::RecordBytes;

/// A `ChangeListing` returns every Nth entry of a table even if it is unchanged, where N is this
/// value. The caller can thus stop at a deadline during a long stretch of unchanged entries.
const PROGRESS_ENTRY_INTERVAL: usize = 4096;

type EntryIterator = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>> + Send>;

/// Pins one version of the tree. fjall's own snapshots would also keep every later memtable in
/// memory.
pub struct TreeSnapshot {
    view: Arc<View>,
    /// The snapshot sees the tree's changes with a sequence number below this limit.
    seqno_limit: SeqNo,
    /// Changes that the tree does not have yet. All have the sequence number `seqno_limit`.
    pending: Arc<Memtable>,
}

impl TreeSnapshot {
    pub(super) fn new(
        view: Arc<View>,
        seqno_limit: SeqNo,
        pending_changes: Vec<(Vec<u8>, Option<RecordBytes>)>,
    ) -> Self {
        let pending = Arc::new(Memtable::new(0));
        for (key, object) in pending_changes {
            pending.insert(match object {
                Some(object) => {
                    InternalValue::from_components(key, object, seqno_limit, ValueType::Value)
                }
                None => InternalValue::new_tombstone(key, seqno_limit),
            });
        }
        Self {
            view,
            seqno_limit,
            pending,
        }
    }

    pub(super) fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), IndexError> {
        let pending = Arc::clone(&self.pending);
        super::fjall::visit_all(
            self.view.range_at(from, to, self.seqno_limit, pending),
            visit,
        )
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        let entry = match self.pending.get(key, SeqNo::MAX) {
            Some(entry) => Some(entry),
            None => self
                .view
                .get_at(key, self.seqno_limit)
                .map_err(|error| from_lsm(&error))?,
        };
        Ok(entry
            .filter(|entry| !entry.is_tombstone())
            .map(|entry| entry.value.into()))
    }

    /// Lists the entries whose key is above `after` and whose sequence number is at least
    /// `since_seqno`, plus a sample of unchanged keys. The snapshot must outlive the listing,
    /// because the listing opens the table files lazily.
    pub(crate) fn changes_since(&self, since_seqno: SeqNo, after: &[u8]) -> ChangeListing {
        // A memtable's iterator borrows the memtable, so copy the entries. That copies no large
        // value, because values are reference-counted.
        let entries_of = |memtable: &Memtable, seqno_limit| -> EntryIterator {
            let entries = memtable
                .iter()
                .filter(|entry| (since_seqno..seqno_limit).contains(&entry.key.seqno));
            Box::new(Vec::from_iter(entries).into_iter().map(Ok))
        };
        let memtables = self
            .view
            .memtables()
            .filter(|memtable| memtable.get_highest_seqno() >= Some(since_seqno))
            .map(|memtable| entries_of(memtable, self.seqno_limit))
            .chain([entries_of(&self.pending, SeqNo::MAX)]);

        let runs = self.view.runs().map(|run| -> EntryIterator {
            let newer_tables = run.iter().filter(|table| {
                table.get_highest_seqno() >= since_seqno
                    && **table.metadata.key_range.max() > *after
            });
            let newer_tables = Vec::from_iter(newer_tables.cloned()).into_iter();
            Box::new(newer_tables.flat_map(move |table| newer_entries(&table, since_seqno)))
        });

        let skip_to_start = |entries: EntryIterator| -> EntryIterator {
            let after = UserKey::from(after);
            Box::new(entries.skip_while(move |entry| {
                entry
                    .as_ref()
                    .is_ok_and(|entry| entry.key.user_key <= after)
            }))
        };
        ChangeListing {
            entries: Merger::new(memtables.chain(runs).map(skip_to_start).collect()),
            since_seqno,
            last_key: None,
        }
    }
}

/// Returns a table's entries whose sequence number is at least `since_seqno`, bypassing the block
/// cache. Also returns a sample of the older entries, so that the listing can report its progress.
fn newer_entries(table: &Table, since_seqno: SeqNo) -> EntryIterator {
    let entries = match table.scan() {
        Ok(entries) => entries,
        Err(error) => return Box::new(std::iter::once(Err(error))),
    };
    Box::new(entries.enumerate().filter_map(move |(index, entry)| {
        let is_old = entry
            .as_ref()
            .is_ok_and(|entry| entry.key.seqno < since_seqno);
        (!is_old || index % PROGRESS_ENTRY_INTERVAL == 0).then_some(entry)
    }))
}

/// Iterates in key order. Each key is returned at most once.
pub struct ChangeListing {
    entries: Merger<EntryIterator>,
    since_seqno: SeqNo,
    last_key: Option<UserKey>,
}

pub struct ListedEntry {
    pub key: RecordBytes,
    /// The sequence number and the new object, or `None` if the key is unchanged or was removed
    /// from the index. An entry with `None` only tells the caller how far the listing has got.
    pub change: Option<(u64, RecordBytes)>,
}

impl Iterator for ChangeListing {
    type Item = Result<ListedEntry, IndexError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let entry = match self.entries.next()? {
                Ok(entry) => entry,
                Err(error) => return Some(Err(from_lsm(&error))),
            };

            // `Merger` yields a key's newest version first, so skip its other versions.
            let key = entry.key.user_key.clone();
            if self.last_key.as_ref() == Some(&key) || *key == END_OF_KEYS {
                continue;
            }
            self.last_key = Some(key.clone());

            let is_changed = entry.key.seqno >= self.since_seqno && !entry.is_tombstone();
            return Some(Ok(ListedEntry {
                key: key.into(),
                change: is_changed.then(|| (entry.key.seqno, entry.value.into())),
            }));
        }
    }
}
