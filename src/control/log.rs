//! Stores the Raft log in its own journal (write-ahead log), separate from the journal for user
//! data. Each entry, vote, truncation, purge and commit index update is appended as one record. The
//! entries are also cached in memory until they are purged, that is, removed because a snapshot
//! covers them.
//!
//! Writes run one at a time, and each waits until its records are durable. A commit index update is
//! the exception: it does not wait, because a node can learn that index again from the leader.
//!
//! On a full disk, the journal refuses a record before writing any of it, and the log retries until
//! there is space. A failed sync is never retried and ends the process.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    AnyError, Entry, LogId, LogState, OptionalSend, RaftLogReader, StorageError, StorageIOError,
    Vote,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::level_mark::FormatLevelHook;
use crate::log::kept::LogCache;
use crate::log::record::{PurgeCheckpoint, RaftRecord};
use crate::match_index::ReplicationProgress;
use crate::types::{Ballot, EntryId, Members, RaftTypes};
use ringfort_base::limits::FIRST_SEGMENT_BYTES;
use ringfort_base::time::Uptime;
use ringfort_proto::control::State;
use ringfort_proto::control::history::LogSummary;
use ringfort_store::disk::FsDisk;
use ringfort_store::journal::recovery::JournalIdentity;
use ringfort_store::journal::writer::{CommitError, Journal, OnPoison, Sequence, SubmitError};
use ringfort_store::journal::{
    JournalError, Position, RecoveryReport, SegmentSizes, recovery, writer,
};

pub mod kept;
pub mod record;

#[cfg(test)]
mod tests;

/// The limit on the bytes of entries in one append request. It is small, so that a node on a slow
/// link makes progress every second.
const APPEND_REQUEST_BYTES_MAX: usize = 64 * 1024;
/// The retry interval for an entry on a full disk.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The segment sizes of the Raft log's journal. Commands are small and rare, so no segment is
/// larger than the first segment of the user data journal (`FIRST_SEGMENT_BYTES`).
pub const SEGMENT_SIZES: SegmentSizes = SegmentSizes {
    first_segment_bytes: FIRST_SEGMENT_BYTES / 4,
    later_segment_bytes: FIRST_SEGMENT_BYTES,
};

/// Records in the cache where each journal group ends. A journal group is one group commit: the
/// records that are written with one sync.
struct JournalGroupTracker(Arc<Mutex<LogCache>>);

impl writer::CommitListener for JournalGroupTracker {
    fn on_commit(
        &mut self,
        _records: Vec<writer::RecordBytes>,
        last_sequence: Sequence,
        group_end: Position,
    ) {
        self.0.lock().record_group(last_sequence, group_end);
    }

    fn on_refusal(&mut self, _records: &[writer::RecordBytes], _last_sequence: Sequence) {
        // Refused records are in no group, so there is nothing to track. `write_with_retries`
        // retries them.
    }
}

/// The Raft log: a journal on disk, and its entries in memory. Clones share the log.
#[derive(Clone)]
pub struct Log {
    journal: Arc<Journal<FsDisk>>,
    cache: Arc<Mutex<LogCache>>,
    match_indexes: Arc<ReplicationProgress>,
    /// One plus the [`Uptime`] in milliseconds at which the current write began, or 0 if no write
    /// is in progress.
    write_started_ms: Arc<AtomicU64>,
    pub(crate) format_level_hook: FormatLevelHook,
}

type RaftStorageError = StorageError<u64>;

fn write_error(error: impl std::error::Error + 'static) -> RaftStorageError {
    StorageIOError::write_logs(AnyError::new(&error)).into()
}

impl Log {
    /// Opens the journal in `dir`. A record that does not decode is reported as corruption.
    pub fn open(
        dir: &Path,
        identity: Option<JournalIdentity>,
        last_in_snapshot: Option<EntryId>,
        match_indexes: Arc<ReplicationProgress>,
        on_fatal_error: OnPoison,
    ) -> Result<(Self, RecoveryReport), JournalError> {
        // Replay the journal into the cache.
        let disk = Arc::new(FsDisk::new(dir.to_owned()));
        let mut cache = LogCache::for_replay(last_in_snapshot);
        let (journal_log, report) =
            recovery::open(disk, SEGMENT_SIZES, identity, &mut |records, group_end| {
                cache.replay(records, group_end)
            })?;
        cache.finish_replay()?;
        cache.record_open_position(journal_log.position());

        let cache = Arc::new(Mutex::new(cache));
        let journal = Journal::spawn(
            "control",
            journal_log,
            JournalGroupTracker(Arc::clone(&cache)),
            on_fatal_error,
        )
        .map_err(JournalError::io("starting a thread"))?;

        let write_started_ms = Arc::new(AtomicU64::new(0));
        Ok((
            Self {
                journal: Arc::new(journal),
                cache,
                match_indexes,
                write_started_ms,
                format_level_hook: FormatLevelHook::default(),
            },
            report,
        ))
    }

    /// The last entry in the log, or the last purged entry if the log is empty.
    pub fn last_entry(&self) -> Option<EntryId> {
        self.cache.lock().last_entry()
    }

    /// The last entry known to be committed.
    pub fn last_committed(&self) -> Option<EntryId> {
        self.cache.lock().last_committed
    }

    /// Summarizes the log, so that a peer can detect diverged logs. `state` is the result of
    /// applying the entries before `applied_end_index`.
    pub fn summary(&self, state: &State, applied_end_index: u64) -> LogSummary {
        self.cache.lock().summary(state, applied_end_index)
    }

    /// The last Raft vote that this node stored: a term, and its candidate or leader.
    pub fn ballot(&self) -> Option<Ballot> {
        self.cache.lock().ballot
    }

    /// If this node was the leader, forces it to win a new election before it leads again. Without
    /// this, a leader whose journal was rolled back could resume its old term, and write different
    /// entries at indexes that it has already used.
    pub fn resign_leadership(&self) {
        let mut cache = self.cache.lock();
        if let Some(ballot) = &mut cache.ballot
            && self.match_indexes.is_this_node(ballot.node)
        {
            ballot.is_committed = false;
        }
    }

    /// The latest membership in the retained entries, if they have one.
    pub fn members(&self) -> Option<Members> {
        self.cache.lock().members().cloned()
    }

    /// The number of the last durable journal group (group commit).
    pub fn durable_journal_group(&self) -> u64 {
        self.journal.durable_group()
    }

    /// The size of the records written since the last snapshot was triggered.
    pub fn bytes_since_snapshot(&self) -> u64 {
        self.cache.lock().bytes_since_snapshot
    }

    /// Bytes of the entries that are not known to be committed.
    pub fn uncommitted_bytes(&self) -> usize {
        let cache = self.cache.lock();
        cache.bytes_after(cache.last_committed)
    }

    /// Resets the count of bytes written since the last snapshot. Call this when a snapshot is
    /// triggered.
    pub fn reset_bytes_since_snapshot(&self) {
        self.cache.lock().bytes_since_snapshot = 0;
    }

    /// How long the current write has been waiting for the disk.
    pub fn current_write_duration(&self) -> Duration {
        match self.write_started_ms.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            started_ms_plus_one => Uptime::from_millis(started_ms_plus_one - 1).elapsed(),
        }
    }

    /// Pretends that the current write began `stalled_ms` ago.
    #[cfg(test)]
    pub fn pretend_stalled(&self, stalled_ms: u64) {
        self.write_started_ms.store(
            (Uptime::now().as_millis() + 1)
                .saturating_sub(stalled_ms)
                .max(1),
            Ordering::Relaxed,
        );
    }

    /// Reserves disk space for a command of `command_bytes`. Returns whether that succeeded, or
    /// `None` if the journal is closed.
    pub async fn reserve_space(&self, command_bytes: usize) -> Option<bool> {
        // The overhead leaves room for two later writes: the commit index record, and a marker that
        // the journal appends when it becomes idle.
        const OVERHEAD_BYTES: usize = 4096;
        self.journal
            .reserve(command_bytes + OVERHEAD_BYTES)
            .await
            .ok()
    }

    /// Flushes pending writes and closes cleanly. Blocks.
    pub fn close(&self) {
        self.journal.close();
    }

    /// Writes records in order and waits until they are durable.
    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error"
    )]
    async fn write(&self, records: Vec<Vec<u8>>) -> Result<Vec<Sequence>, RaftStorageError> {
        self.write_started_ms
            .store(Uptime::now().as_millis() + 1, Ordering::Relaxed);
        self.cache.lock().bytes_since_snapshot += records
            .iter()
            .map(|record| record.len() as u64)
            .sum::<u64>();

        let result = self.write_with_retries(records).await;
        self.write_started_ms.store(0, Ordering::Relaxed);
        result
    }

    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error"
    )]
    async fn write_with_retries(
        &self,
        records: Vec<Vec<u8>>,
    ) -> Result<Vec<Sequence>, RaftStorageError> {
        let mut sequences = Vec::with_capacity(records.len());

        // On a full disk, the journal refuses a record and all records after it. The durable
        // records are therefore a prefix, and each attempt resumes right after them.
        while sequences.len() < records.len() {
            // Submit as many records as the journal accepts.
            let mut submitted = Vec::new();
            for record in records.iter().skip(sequences.len()) {
                let (ack, ack_receiver) = oneshot::channel();
                match self.journal.submit(record.as_slice(), ack) {
                    Ok(sequence) => submitted.push((sequence, ack_receiver)),
                    Err(SubmitError::Busy) => break,
                    Err(error @ (SubmitError::TooLarge { .. } | SubmitError::Closed)) => {
                        return Err(write_error(error));
                    }
                }
            }

            // Wait until the submitted records are durable. Pause before the next attempt if the
            // disk is full, or if the journal was too busy to accept any record.
            let mut must_pause = submitted.is_empty();
            for (sequence, ack_receiver) in submitted {
                match ack_receiver.await.unwrap_or(Err(CommitError::Unknown)) {
                    Ok(()) => sequences.push(sequence),
                    Err(CommitError::NoSpace) => must_pause = true,
                    Err(error @ CommitError::Unknown) => return Err(write_error(error)),
                }
            }

            if must_pause {
                tokio::time::sleep(DISK_FULL_RETRY_INTERVAL).await;
            }
        }
        Ok(sequences)
    }
}

impl RaftLogReader<RaftTypes> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<RaftTypes>>, RaftStorageError> {
        Ok(self.cache.lock().entries(range, usize::MAX))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry<RaftTypes>>, RaftStorageError> {
        let cache = self.cache.lock();
        Ok(cache.entries(start..end, APPEND_REQUEST_BYTES_MAX))
    }
}

impl RaftLogStorage<RaftTypes> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<RaftTypes>, RaftStorageError> {
        let cache = self.cache.lock();
        let last_purged_log_id = cache.last_purged.map(Into::into);
        Ok(LogState {
            last_purged_log_id,
            last_log_id: cache.last_entry().map(Into::into),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), RaftStorageError> {
        let ballot = Ballot::from(*vote);
        self.write(vec![RaftRecord::Ballot(ballot).encode()])
            .await?;
        self.cache.lock().ballot = Some(ballot);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, RaftStorageError> {
        Ok(self.cache.lock().ballot.map(Into::into))
    }

    async fn save_committed(
        &mut self,
        committed: Option<LogId<u64>>,
    ) -> Result<(), RaftStorageError> {
        let Some(committed) = committed.map(EntryId::from) else {
            return Ok(());
        };

        // Verify that a majority is known to have the committed entry, as a safeguard against a bug
        // in openraft.
        {
            let mut cache = self.cache.lock();
            let last_index = cache.last_entry().map(|id| id.index);
            if let Err(violation) = self.match_indexes.check_commit(
                committed,
                last_index,
                cache.ballot,
                cache.members(),
            ) {
                return Err(write_error(io::Error::other(violation)));
            }
            cache.last_committed = Some(committed);
        }

        let (ack, _ack_receiver) = oneshot::channel();
        match self
            .journal
            .submit(RaftRecord::Committed(committed).encode(), ack)
        {
            // Losing this record is harmless: after a restart, the node learns the commit index
            // from the leader.
            Ok(_) | Err(SubmitError::Busy | SubmitError::Closed | SubmitError::TooLarge { .. }) => {
                Ok(())
            }
        }
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<u64>>, RaftStorageError> {
        Ok(self.cache.lock().last_committed.map(Into::into))
    }

    /// Writes the entries, waits until they are durable, and then runs `callback`. Returning
    /// earlier would gain nothing, because openraft does nothing else until the callback has run.
    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<RaftTypes>,
    ) -> Result<(), RaftStorageError>
    where
        I: IntoIterator<Item = Entry<RaftTypes>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();

        // If an entry raises the format level (version of the cluster's data formats), record the
        // new level on disk first. The level determines which releases can read the data.
        for entry in &entries {
            if let openraft::EntryPayload::Normal(command) = &entry.payload
                && let Some(format_level) = command.proposed_level()
            {
                self.format_level_hook
                    .run_before_storing(format_level)
                    .map_err(write_error)?;
            }
        }

        let records: Vec<_> = entries
            .iter()
            .map(|entry| RaftRecord::Entry(entry.into()).encode())
            .collect();
        let record_sizes: Vec<_> = records.iter().map(Vec::len).collect();
        let first_index = entries.first().map(|entry| entry.log_id.index);
        self.cache
            .lock()
            .append(entries.into_iter().zip(record_sizes));

        match self.write(records).await {
            Ok(sequences) => {
                if let Some(first_index) = first_index {
                    self.cache.lock().set_sequences(first_index, &sequences);
                }
                callback.log_io_completed(Ok(()));
                Ok(())
            }
            Err(error) => {
                callback.log_io_completed(Err(io::Error::other(error.to_string())));
                Err(error)
            }
        }
    }

    async fn truncate(&mut self, first_removed: LogId<u64>) -> Result<(), RaftStorageError> {
        self.cache.lock().truncate(first_removed.index);
        self.write(vec![
            RaftRecord::Truncate {
                from_index: first_removed.index,
            }
            .encode(),
        ])
        .await
        .map(drop)
    }

    async fn purge(&mut self, last_purged: LogId<u64>) -> Result<(), RaftStorageError> {
        // A received snapshot must be on disk before the entries that it replaces are removed.
        self.match_indexes
            .wait_for_snapshot(last_purged.index)
            .await
            .map_err(write_error)?;

        let purge_checkpoint = {
            let mut cache = self.cache.lock();
            cache.purge(last_purged.into());
            PurgeCheckpoint {
                last_purged: last_purged.into(),
                ballot: cache.ballot,
                last_committed: cache.last_committed,
            }
        };

        // The checkpoint record repeats the vote and the commit index, so a replay no longer needs
        // their older records. Once it is durable, replays can start later in the journal, and
        // older segments can be removed.
        let sequences = self
            .write(vec![RaftRecord::PurgeCheckpoint(purge_checkpoint).encode()])
            .await?;
        if let Some(position) = self.cache.lock().advance_replay_start(&sequences) {
            self.journal.checkpoint(position);
        }
        Ok(())
    }
}
