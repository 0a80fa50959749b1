//! Stores the Raft log in a journal (a write-ahead log) that is separate from the journal of the
//! data. Each entry, vote, truncation, purge and commit index is one record, in the order in which
//! they occur. All entries since the last purge also stay in memory, and snapshots limit their
//! number.
//!
//! Records are written one at a time, and the writer waits until each is durable. It does not wait
//! for a commit index, because a node can learn it again from the leader. On a full disk the
//! journal refuses a record before writing any of it, so the log retries until there is room. A
//! failed sync is never retried and ends the process.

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
use crate::log::record::{Base, RaftRecord};
use crate::match_index::MatchIndexes;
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
const CONTROL_APPEND_BYTES_MAX: usize = 64 * 1024;
/// The retry interval for an entry on a full disk.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The segment sizes of the control journal. Commands are small and rare, so no segment is larger
/// than the first segment of the data journal.
pub const SEGMENT_SIZES: SegmentSizes = SegmentSizes {
    first_bytes: FIRST_SEGMENT_BYTES / 4,
    later_bytes: FIRST_SEGMENT_BYTES,
};

/// Records in the cache where each journal group begins. A journal group is one group commit: the
/// records that are written with one sync.
struct JournalGroupTracker(Arc<Mutex<LogCache>>);

impl writer::Follower for JournalGroupTracker {
    fn committed(
        &mut self,
        _records: Vec<writer::RecordBytes>,
        last_sequence: Sequence,
        group_end: Position,
    ) {
        self.0.lock().record_group(last_sequence, group_end);
    }

    fn refused(&mut self, _records: &[writer::RecordBytes], _last_sequence: Sequence) {
        // Refused records are in no group, so there is nothing to record. `write_all` retries them.
    }
}

/// The Raft log: a journal on disk, and its entries in memory. Clones share the log.
#[derive(Clone)]
pub struct Log {
    journal: Arc<Journal<FsDisk>>,
    cache: Arc<Mutex<LogCache>>,
    match_indexes: Arc<MatchIndexes>,
    /// When the current write began, in milliseconds of [`Uptime`]. One is added, so that 0 can
    /// mean that no write is in progress.
    writing_since_ms: Arc<AtomicU64>,
    pub(crate) format_level_hook: FormatLevelHook,
}

type RaftStorageError = StorageError<u64>;

fn write_error(error: impl std::error::Error + 'static) -> RaftStorageError {
    StorageIOError::write_logs(AnyError::new(&error)).into()
}

impl Log {
    /// Opens the journal in `dir`. A record that does not decode is corruption.
    pub fn open(
        dir: &Path,
        identity: Option<JournalIdentity>,
        last_in_snapshot: Option<EntryId>,
        match_indexes: Arc<MatchIndexes>,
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

        let writing_since_ms = Arc::new(AtomicU64::new(0));
        Ok((
            Self {
                journal: Arc::new(journal),
                cache,
                match_indexes,
                writing_since_ms,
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

    /// Summarizes the log, for comparison with a peer's. See [`LogCache::lineage`].
    pub fn lineage(&self, state: &State, next_index: u64) -> LogSummary {
        self.cache.lock().lineage(state, next_index)
    }

    /// This node's last vote.
    pub fn ballot(&self) -> Option<Ballot> {
        self.cache.lock().ballot
    }

    /// Makes a former leader win a new election before it leads again. Its journal may have been
    /// rolled back, and if it went on leading in its old term, it could reuse the indexes of
    /// entries that it has lost.
    pub fn resign(&self) {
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

    /// The sequence number of the last journal group (group commit) that is durable.
    pub fn durable_journal_group(&self) -> u64 {
        self.journal.durable_group()
    }

    /// Bytes of records since the last snapshot, or since [`Log::reset_logged_bytes`].
    pub fn logged_bytes(&self) -> u64 {
        self.cache.lock().logged_bytes
    }

    /// Bytes of the entries that are not known to be committed.
    pub fn uncommitted_bytes(&self) -> usize {
        let cache = self.cache.lock();
        cache.bytes_after(cache.last_committed)
    }

    /// Restarts the count of [`Log::logged_bytes`]. Call it when a snapshot is triggered.
    pub fn reset_logged_bytes(&self) {
        self.cache.lock().logged_bytes = 0;
    }

    /// How long the current write has been waiting for the disk.
    pub fn stalled_for(&self) -> Duration {
        match self.writing_since_ms.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since_ms => Uptime::from_millis(since_ms - 1).elapsed(),
        }
    }

    /// Pretends that the current write began `stalled_ms` ago.
    #[cfg(test)]
    pub fn pretend_stalled(&self, stalled_ms: u64) {
        self.writing_since_ms.store(
            (Uptime::now().as_millis() + 1)
                .saturating_sub(stalled_ms)
                .max(1),
            Ordering::Relaxed,
        );
    }

    /// Makes room for a command of `command_bytes` and returns whether that succeeded, or `None` if
    /// the journal is closed.
    pub async fn reserve_space(&self, command_bytes: usize) -> Option<bool> {
        // Leave room for a commit record, and for the marker that an idle journal writes after its
        // last group commit.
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
        self.writing_since_ms
            .store(Uptime::now().as_millis() + 1, Ordering::Relaxed);
        self.cache.lock().logged_bytes += records
            .iter()
            .map(|record| record.len() as u64)
            .sum::<u64>();

        let result = self.write_all(records).await;
        self.writing_since_ms.store(0, Ordering::Relaxed);
        result
    }

    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error"
    )]
    async fn write_all(&self, records: Vec<Vec<u8>>) -> Result<Vec<Sequence>, RaftStorageError> {
        let mut sequences = Vec::with_capacity(records.len());

        // After a refusal, resume at the first refused record, because the journal also refuses all
        // records after it.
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

            // Wait until they are durable. A full disk, or a journal that was too busy to accept
            // any record, means a pause before the next attempt.
            let mut must_retry = submitted.is_empty();
            for (sequence, ack_receiver) in submitted {
                match ack_receiver.await.unwrap_or(Err(CommitError::Unknown)) {
                    Ok(()) => sequences.push(sequence),
                    Err(CommitError::NoSpace) => must_retry = true,
                    Err(error @ CommitError::Unknown) => return Err(write_error(error)),
                }
            }

            if must_retry {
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
        Ok(cache.entries(start..end, CONTROL_APPEND_BYTES_MAX))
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
        self.write(vec![RaftRecord::Ballot(ballot).seal()]).await?;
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

        // As an independent check of openraft, verify that a majority is known to have the entry.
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
            .submit(RaftRecord::Committed(committed).seal(), ack)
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

    /// openraft does nothing else until the callback runs, so this method waits until the entries
    /// are durable and then runs the callback itself.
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

        // The format level determines which releases can read the data. Record a higher level
        // before the entry that raises it reaches the disk.
        for entry in &entries {
            if let openraft::EntryPayload::Normal(command) = &entry.payload
                && let Some(format) = command.raised_format()
            {
                self.format_level_hook
                    .run_before_storing(format)
                    .map_err(write_error)?;
            }
        }

        let records: Vec<_> = entries
            .iter()
            .map(|entry| RaftRecord::Entry(entry.into()).seal())
            .collect();
        let sizes: Vec<_> = records.iter().map(Vec::len).collect();
        let first_index = entries.first().map(|entry| entry.log_id.index);
        self.cache.lock().append(entries.into_iter().zip(sizes));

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
            .seal(),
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

        let base = {
            let mut cache = self.cache.lock();
            cache.purge(last_purged.into());
            Base {
                last_purged: last_purged.into(),
                ballot: cache.ballot,
                last_committed: cache.last_committed,
            }
        };

        // The base record repeats all that a replay needs from the records of the purged entries.
        // Once it is durable, checkpoint the journal at the oldest position that a replay needs, so
        // that older segments can be removed.
        let sequences = self.write(vec![RaftRecord::Base(base).seal()]).await?;
        if let Some(position) = self.cache.lock().advance_replay_start(&sequences) {
            self.journal.checkpoint(position);
        }
        Ok(())
    }
}
