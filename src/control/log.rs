//! The Raft log has its own journal. Entries, votes, truncations, purges and the commit index are
//! records in the order of their occurrence. All entries since the last purge stay in memory, and
//! snapshots bound them.
//!
//! Records are written one at a time, and the writer waits until each is durable. Only the commit
//! index is not awaited, because a node that loses it learns it again. A full disk refuses a record
//! before writing any of it, so the log retries until there is room. A failed sync is never retried
//! and ends the process.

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
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::level_mark::LevelMark;
use crate::log::kept::LogCache;
use crate::log::record::{Base, Record};
use crate::match_index::Matched;
use crate::types::{Ballot, Id, Members, Types};
use ringfort_base::limits::FIRST_SEGMENT_BYTES;
use ringfort_base::time::Uptime;
use ringfort_proto::control::State;
use ringfort_proto::control::history::Lineage;
use ringfort_store::disk::FsDisk;
use ringfort_store::journal::recovery::Birth;
use ringfort_store::journal::writer::{Journal, NotCommitted, NotSubmitted, OnPoison, Sequence};
use ringfort_store::journal::{JournalError, Position, Report, Sizes, recovery, writer};

pub mod kept;
pub mod record;

#[cfg(test)]
mod tests;

/// Bytes of entries per request, so that a node on a slow line shows progress every second.
const CONTROL_LINES_BYTES: usize = 64 * 1024;
/// The retry interval for an entry on a full disk.
const CONTROL_SPACE_RETRY: Duration = Duration::from_millis(500);

/// Commands are small and rare, so no segment is larger than the data journal's first.
pub const SIZES: Sizes = Sizes {
    first_segment: FIRST_SEGMENT_BYTES / 4,
    segment: FIRST_SEGMENT_BYTES,
};

/// Records where the journal's groups begin.
struct Behind(Arc<Mutex<LogCache>>);

impl writer::Follower for Behind {
    fn committed(&mut self, _records: Vec<writer::RecordBytes>, last: Sequence, behind: Position) {
        lock(&self.0).group_ended(last, behind);
    }

    fn refused(&mut self, _records: &[writer::RecordBytes], _last: Sequence) {
        // Refused records have no group, and their writer retries.
    }
}

fn lock(kept: &Mutex<LogCache>) -> MutexGuard<'_, LogCache> {
    kept.lock()
}

/// Clones share the log.
#[derive(Clone)]
pub struct Log {
    journal: Arc<Journal<FsDisk>>,
    kept: Arc<Mutex<LogCache>>,
    matched: Arc<Matched>,
    /// When the current write began, as [`Uptime`] plus one, or 0 if there is none.
    writing_since: Arc<AtomicU64>,
    pub(crate) level_mark: LevelMark,
}

type Failed = StorageError<u64>;

fn failed(error: impl std::error::Error + 'static) -> Failed {
    StorageIOError::write_logs(AnyError::new(&error)).into()
}

impl Log {
    /// Opens the journal in `dir`. `snapshot` is the last entry in the snapshot. A record that does
    /// not decode is corruption.
    pub fn open(
        dir: &Path,
        birth: Option<Birth>,
        snapshot: Option<Id>,
        matched: Arc<Matched>,
        on_poison: OnPoison,
    ) -> Result<(Self, Report), JournalError> {
        let disk = Arc::new(FsDisk::new(dir.to_owned()));
        let mut kept = LogCache::after(snapshot);
        let (log, report) = recovery::open(disk, SIZES, birth, &mut |records, behind| {
            kept.replay(records, behind)
        })?;
        kept.settle()?;
        kept.opened_at(log.position());
        let kept = Arc::new(Mutex::new(kept));
        let journal = Journal::spawn("control", log, Behind(Arc::clone(&kept)), on_poison)
            .map_err(JournalError::io("starting a thread"))?;
        let writing_since = Arc::new(AtomicU64::new(0));
        Ok((
            Self {
                journal: Arc::new(journal),
                kept,
                matched,
                writing_since,
                level_mark: LevelMark::default(),
            },
            report,
        ))
    }

    pub fn last(&self) -> Option<Id> {
        lock(&self.kept).last()
    }

    /// The last entry known to be committed.
    pub fn committed(&self) -> Option<Id> {
        lock(&self.kept).committed
    }

    /// See [`LogCache::lineage`].
    pub fn lineage(&self, state: &State, applied: u64) -> Lineage {
        lock(&self.kept).lineage(state, applied)
    }

    /// This node's last vote.
    pub fn ballot(&self) -> Option<Ballot> {
        lock(&self.kept).ballot
    }

    /// Makes a former leader win a new election before it leads again. Its journal may have been
    /// rolled back, so in its old term it could reuse the indexes of entries that it has lost.
    pub fn resign(&self) {
        if let Some(ballot) = lock(&self.kept)
            .ballot
            .as_mut()
            .filter(|ballot| self.matched.is_of(ballot.node))
        {
            ballot.committed = false;
        }
    }

    /// The latest membership in the retained entries, if they have one.
    pub fn members(&self) -> Option<Members> {
        lock(&self.kept).members().cloned()
    }

    pub fn durable_group(&self) -> u64 {
        self.journal.durable_group()
    }

    /// Bytes of records since the last snapshot, or since [`Log::begin_anew`].
    pub fn logged(&self) -> u64 {
        lock(&self.kept).logged
    }

    /// Bytes of the entries that are not known to be committed.
    pub fn uncommitted_bytes(&self) -> usize {
        let kept = lock(&self.kept);
        kept.bytes_after(kept.committed)
    }

    pub fn begin_anew(&self) {
        lock(&self.kept).logged = 0;
    }

    /// How long the current write has been waiting for the disk.
    pub fn stalled(&self) -> Duration {
        match self.writing_since.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => Uptime::from_millis(since - 1).elapsed(),
        }
    }

    /// Pretends that the current write began `for_ms` ago.
    #[cfg(test)]
    pub fn pretend_stalled(&self, for_ms: u64) {
        self.writing_since.store(
            (Uptime::now().as_millis() + 1)
                .saturating_sub(for_ms)
                .max(1),
            Ordering::Relaxed,
        );
    }

    /// Makes room for a command of `len` bytes and returns whether that succeeded, or `None` if the
    /// journal is closed.
    pub async fn has_room(&self, len: usize) -> Option<bool> {
        // Leave room for a commit record and a mark.
        const AROUND: usize = 4096;
        self.journal.reserve(len + AROUND).await.ok()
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
    async fn write(&self, records: Vec<Vec<u8>>) -> Result<Vec<Sequence>, Failed> {
        self.writing_since
            .store(Uptime::now().as_millis() + 1, Ordering::Relaxed);
        lock(&self.kept).logged += records
            .iter()
            .map(|record| record.len() as u64)
            .sum::<u64>();
        let written = self.write_all(records).await;
        self.writing_since.store(0, Ordering::Relaxed);
        written
    }

    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error"
    )]
    async fn write_all(&self, records: Vec<Vec<u8>>) -> Result<Vec<Sequence>, Failed> {
        let mut sequences = Vec::with_capacity(records.len());
        // Resume at the first refused record, because all later ones are refused with it.
        while sequences.len() < records.len() {
            let mut under_way = Vec::new();
            for record in records.iter().skip(sequences.len()) {
                let (ack, acked) = oneshot::channel();
                match self.journal.submit(record.as_slice(), ack) {
                    Ok(sequence) => under_way.push((sequence, acked)),
                    Err(NotSubmitted::Busy) => break,
                    Err(error @ (NotSubmitted::TooLarge { .. } | NotSubmitted::Closed)) => {
                        return Err(failed(error));
                    }
                }
            }
            let mut refused = under_way.is_empty();
            for (sequence, acked) in under_way {
                match acked.await.unwrap_or(Err(NotCommitted::Unknown)) {
                    Ok(()) => sequences.push(sequence),
                    Err(NotCommitted::NoSpace) => refused = true,
                    Err(error @ NotCommitted::Unknown) => return Err(failed(error)),
                }
            }
            if refused {
                tokio::time::sleep(CONTROL_SPACE_RETRY).await;
            }
        }
        Ok(sequences)
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<Types>>, Failed> {
        Ok(lock(&self.kept).entries(range, usize::MAX))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry<Types>>, Failed> {
        Ok(lock(&self.kept).entries(start..end, CONTROL_LINES_BYTES))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, Failed> {
        let kept = lock(&self.kept);
        let last_purged_log_id = kept.purged.map(Into::into);
        Ok(LogState {
            last_purged_log_id,
            last_log_id: kept.last().map(Into::into),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), Failed> {
        let ballot = Ballot::from(*vote);
        self.write(vec![Record::Ballot(ballot).seal()]).await?;
        lock(&self.kept).ballot = Some(ballot);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, Failed> {
        Ok(lock(&self.kept).ballot.map(Into::into))
    }

    async fn save_committed(&mut self, committed: Option<LogId<u64>>) -> Result<(), Failed> {
        let Some(committed) = committed.map(Id::from) else {
            return Ok(());
        };
        {
            let mut kept = lock(&self.kept);
            let last = kept.last().map(|id| id.index);
            if let Err(breach) = self
                .matched
                .check(committed, last, kept.ballot, kept.members())
            {
                return Err(failed(io::Error::other(breach)));
            }
            kept.committed = Some(committed);
        }
        let (ack, _not_waited_for) = oneshot::channel();
        match self
            .journal
            .submit(Record::Committed(committed).seal(), ack)
        {
            // Without this record, the next start only learns the commit index later, from a
            // leader.
            Ok(_)
            | Err(NotSubmitted::Busy | NotSubmitted::Closed | NotSubmitted::TooLarge { .. }) => {
                Ok(())
            }
        }
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<u64>>, Failed> {
        Ok(lock(&self.kept).committed.map(Into::into))
    }

    /// openraft does nothing else until the callback runs, so this waits until the entries are
    /// durable and calls it directly.
    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), Failed>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        for entry in &entries {
            if let openraft::EntryPayload::Normal(command) = &entry.payload
                && let Some(format) = command.raises_to()
            {
                self.level_mark.before_storing(format).map_err(failed)?;
            }
        }
        let records: Vec<_> = entries
            .iter()
            .map(|entry| Record::Line(entry.into()).seal())
            .collect();
        let sizes: Vec<_> = records.iter().map(Vec::len).collect();
        let first = entries.first().map(|entry| entry.log_id.index);
        lock(&self.kept).append(entries.into_iter().zip(sizes));
        match self.write(records).await {
            Ok(sequences) => {
                if let Some(first) = first {
                    lock(&self.kept).placed(first, &sequences);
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

    async fn truncate(&mut self, since: LogId<u64>) -> Result<(), Failed> {
        lock(&self.kept).truncate(since.index);
        self.write(vec![Record::Truncate { since: since.index }.seal()])
            .await
            .map(drop)
    }

    async fn purge(&mut self, upto: LogId<u64>) -> Result<(), Failed> {
        // A received snapshot must be on disk before the entries that it replaces are removed.
        self.matched
            .snapshot_holds(upto.index)
            .await
            .map_err(failed)?;
        let base = {
            let mut kept = lock(&self.kept);
            kept.purge(upto.into());
            Base {
                purged: upto.into(),
                ballot: kept.ballot,
                committed: kept.committed,
            }
        };
        let sequences = self.write(vec![Record::Base(base).seal()]).await?;
        if let Some(proven) = lock(&self.kept).oldest_needed(&sequences) {
            self.journal.prove(proven);
        }
        Ok(())
    }
}
