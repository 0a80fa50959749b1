//! Turns automatic backups into chains. A *chain* is a full backup, its *base*, followed by an
//! increment each minute, so that any minute can be restored (ADR 58).
//!
//! This module starts a chain with each automatic backup, and decides when a base is needed ahead
//! of schedule. [`extend`] adds the increments, and [`check`] verifies the files.

pub mod catalog;
pub mod check;
mod content;
pub mod extend;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::files::folder;
use crate::{Backups, plan};
use content::Definitions;
use ringfort_base::checksum;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_control::consensus::Consensus as _;
use ringfort_kv::snapshot::Snapshot;
use ringfort_kv::snapshot::increment::Increment;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::Command;
use ringfort_proto::control::chains::{Chain, ChainCommand, Conditions, Destination, Tip};
use ringfort_proto::kv::backup::chain_files::BaseTime;
use ringfort_proto::level::FormatLevel;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;

/// The initial backoff between two bases that each replace a failed chain. The backoff doubles, up
/// to the backup interval, so that a persistent fault cannot fill the destination with bases.
const REPLACEMENT_BACKOFF_MIN: Duration = Duration::from_mins(5);
/// Staggers the nodes' attempts to replace a failed chain in a backup directory. Each node waits
/// this long, multiplied by its position among the live nodes.
const REPLACEMENT_STAGGER: Duration = Duration::from_secs(90);
/// A destination that has needed a base for this long counts as failing.
const MISSING_CHAIN_TOLERANCE: Duration = Duration::from_mins(10);
/// How long a restore waits for the increment that it requests before replacing a bucket. That
/// increment allows the restore to be undone.
const REQUESTED_INCREMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Replaces `REQUESTED_INCREMENT_TIMEOUT` if the chains are known to fail. The bucket is closed
/// meanwhile, so a long wait would only prolong the outage.
const FAILING_INCREMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's in-memory state for the chains. The replicated part is in the control state.
#[derive(Default)]
pub(crate) struct LocalChains {
    /// The ids of the chains whose bases this node is writing.
    writing_bases: Arc<Mutex<BTreeSet<u64>>>,
    by_destination: Mutex<BTreeMap<Destination, DestinationState>>,
    pub folder_sizes: folder::FolderSizeCache,
    pub counters: extend::Counters,
}

#[derive(Clone, Default)]
struct DestinationState {
    /// Why this node's attempts to start or extend a chain fail.
    failure: Option<String>,
    /// When this node noticed that a failed or missing chain needs a new base.
    base_needed_since: Option<Instant>,
    /// When this node last began a base to replace a failed chain, and the backoff until the next.
    last_replacement: Option<(Instant, Duration)>,
    /// The settings at the last check.
    settings_digest: Option<u64>,
    /// Whether the settings have changed since this node last began a chain successfully. A chain
    /// that ends for this reason has not failed, so its replacement starts no backoff.
    has_new_settings: bool,
}

impl DestinationState {
    /// How long this node must still wait before it replaces another failed chain.
    fn replacement_delay(&self) -> Duration {
        self.last_replacement
            .map_or_default(|(began_at, backoff)| backoff.saturating_sub(began_at.elapsed()))
    }

    /// Why the destination has no chain, if that deserves an alarm.
    fn missing_chain_reason(&self) -> Option<String> {
        let delay = self.replacement_delay();
        let is_late = self
            .base_needed_since
            .is_some_and(|since| since.elapsed() > MISSING_CHAIN_TOLERANCE);

        if self.failure.is_some() {
            self.failure.clone()
        } else if self.base_needed_since.is_some() && !delay.is_zero() {
            Some(format!(
                "the last chains failed too, so the next full backup waits {} more minutes",
                delay.as_secs().div_ceil(60)
            ))
        } else {
            is_late.then(|| "they wait for the next full backup".to_owned())
        }
    }
}

/// A chain whose base is being written.
pub(crate) struct NewChain {
    writing_guard: WritingBaseGuard,
    /// The chain as it will be proposed once the base is stored. Its `tip` is `None` until then.
    chain: Chain,
    /// The future `chain.tip`, which describes the chain's files. It still lacks the base's name
    /// and size.
    tip: Tip,
    /// Whether the base is written ahead of schedule, for lack of a chain.
    is_replacement: bool,
    pub base_time: BaseTime,
    pub snapshot: Arc<Snapshot>,
}

/// A guard that keeps `id` in `writing_bases`. Without that entry, this node would end the
/// unfinished chain as abandoned.
struct WritingBaseGuard {
    id: u64,
    writing_bases: Arc<Mutex<BTreeSet<u64>>>,
}

impl Drop for WritingBaseGuard {
    fn drop(&mut self) {
        self.writing_bases.lock().remove(&self.id);
    }
}

impl Backups {
    /// A hash of the settings under which this node writes increments to a destination. `None` if
    /// it writes none there. A chain continues only under the settings of its base.
    fn chain_settings_digest(&self, destination: Destination) -> Option<u64> {
        let settings = self.configuration.current();
        if settings.backup_increment_interval.is_none()
            || self.control.state().level() < FormatLevel::FOUR
        {
            return None;
        }

        let location = match destination {
            Destination::Directory => settings.local_backups.as_ref()?.dir.display().to_string(),
            Destination::S3 => {
                let folder = &settings.s3_backups.as_ref()?.dir;
                format!("{}/{}", folder.url, folder.prefix)
            }
        };
        let keys = settings.backup_keys.iter().map(ToString::to_string);
        let lines: Vec<_> = [location]
            .into_iter()
            .chain(keys)
            .chain(self.excluded_buckets())
            .collect();
        Some(checksum::sha256_u64(&[lines.join("\n").as_bytes()]))
    }

    /// The current facts from which this node decides whether to extend or replace a chain.
    fn chain_conditions(&self, id: u64, chain: &Chain) -> Conditions {
        let local_node = self.cluster.identity.node;
        let interval = self.configuration.current().backup_increment_interval;
        Conditions {
            local_node,
            now_ms: self.cluster.latest_time_ms(),
            settings_digest: self.chain_settings_digest(chain.destination),
            interval: interval.unwrap_or_default(),
            request_count: self.control.state().sections.backup_chains.request_count,
            rank: self.schedule_slot().0,
            is_writer_up: chain.writer == local_node || self.cluster.is_up(chain.writer),
            is_writer_failing: self.cluster.has_alarm(chain.writer, Code::BackupFailed),
            is_writing_base: self.chains.writing_bases.lock().contains(&id),
            is_short_of_space: self.disk.check_accepts_writes().is_err(),
        }
    }

    /// Proposes a command through Raft, and waits until this node has applied it.
    async fn propose_chain_command(&self, command: ChainCommand) -> Result<(), NodeError> {
        self.control
            .raft
            .propose(Command::BackupChain(command))
            .await?;
        self.control.raft.catch_up().await?;
        Ok(())
    }

    /// Whether this node should write a base now, ahead of schedule, because the destination's
    /// chain is missing, has failed or has grown too long.
    pub(crate) fn needs_base(&self, destination: Destination) -> bool {
        let state = self.control.state();
        let chains = &state.sections.backup_chains;
        let is_base_running = chains.of(destination).any(|(id, chain)| {
            chain.tip.is_none() && self.chain_conditions(id, chain).is_writer_up
        });
        let lacks_space =
            destination == Destination::Directory && self.disk.check_accepts_writes().is_err();

        // Require an earlier backup, so that a cluster's first backup is never made ahead of
        // schedule.
        let settings_digest = self.chain_settings_digest(destination);
        let history = state.sections.backup_histories.get(&destination);
        let has_had_chain = history.is_some_and(|history| !history.is_empty());
        let may_start = settings_digest.is_some()
            && (has_had_chain || self.coverage.newest_backup_ms().is_some())
            && !is_base_running
            && !lacks_space;
        let active_chain = chains.active(destination);
        let is_needed = may_start
            && active_chain.is_none_or(|(id, chain, _)| {
                chain.needs_new_base(&self.chain_conditions(id, chain))
            });

        let mut by_destination = self.chains.by_destination.lock();
        let local_state = by_destination.entry(destination).or_default();
        if std::mem::replace(&mut local_state.settings_digest, settings_digest) != settings_digest {
            local_state.last_replacement = None;
            local_state.has_new_settings = true;
        }
        if !is_needed {
            local_state.base_needed_since = None;
            return false;
        }
        if active_chain.is_some_and(|(_, _, tip)| tip.is_too_long()) {
            return true;
        }

        // S3 needs no stagger here, because the upload scheduler already coordinates the nodes.
        let stagger = match destination {
            Destination::Directory => {
                let live_nodes = self.cluster.live_nodes();
                let position = live_nodes.range(..self.cluster.identity.node).count();
                REPLACEMENT_STAGGER * u32::try_from(position).unwrap_or(0)
            }
            Destination::S3 => Duration::ZERO,
        };
        let needed_since = local_state.base_needed_since.get_or_insert_with(time::mono);
        needed_since.elapsed() >= stagger && local_state.replacement_delay().is_zero()
    }

    /// Registers a chain and takes the snapshot for its base. Returns `None` if this node makes no
    /// increments for the destination, or on failure. A failure is recorded but not returned, so
    /// that the caller still makes a full backup.
    pub(crate) async fn begin_chain(&self, destination: Destination) -> Option<NewChain> {
        let settings_digest = self.chain_settings_digest(destination)?;
        let is_replacement =
            self.update_local_state(destination, |it| it.base_needed_since.take().is_some());

        match Box::pin(self.try_begin_chain(destination, settings_digest, is_replacement)).await {
            Ok(new_chain) => Some(new_chain),
            Err(error) => {
                self.record_chain_failure(destination, &error);
                if is_replacement {
                    self.record_replacement(destination);
                }
                None
            }
        }
    }

    fn update_local_state<T>(
        &self,
        destination: Destination,
        update: impl FnOnce(&mut DestinationState) -> T,
    ) -> T {
        update(
            self.chains
                .by_destination
                .lock()
                .entry(destination)
                .or_default(),
        )
    }

    /// Starts or doubles the backoff between bases that replace a failed chain. This is not called
    /// for a base that fails while it is being written, because such a base takes no space.
    fn record_replacement(&self, destination: Destination) {
        let interval = self.configuration.current().backup_interval;
        let mut by_destination = self.chains.by_destination.lock();
        let local_state = by_destination.entry(destination).or_default();
        let backoff = match local_state.last_replacement {
            Some((began_at, backoff)) if began_at.elapsed() < 2 * interval => {
                (2 * backoff).min(interval)
            }
            Some(_) | None => REPLACEMENT_BACKOFF_MIN,
        };
        local_state.last_replacement = Some((time::mono(), backoff));
    }

    async fn try_begin_chain(
        &self,
        destination: Destination,
        settings_digest: u64,
        is_replacement: bool,
    ) -> Result<NewChain, NodeError> {
        let id = random_u64();
        let writing_bases = Arc::clone(&self.chains.writing_bases);
        writing_bases.lock().insert(id);
        let writing_guard = WritingBaseGuard { id, writing_bases };

        let writer = self.cluster.identity.node;
        let at_ms = self.cluster.latest_time_ms();
        self.propose_chain_command(ChainCommand::Begin {
            id,
            destination,
            writer,
            at_ms,
        })
        .await?;

        let snapshot = self.take_chain_snapshot().await?;
        let at_ms = self.cluster.latest_time_ms();
        let state = &snapshot.view.state;
        let chain = state
            .sections
            .backup_chains
            .by_id
            .get(&id)
            .ok_or(NodeError::Busy)?;

        // Compute the chain's cursor, the position from which the next increment saves changes, by
        // running an increment that saves nothing. The base reads only a read quorum, so it can
        // miss a write in flight. The increment compares all replicas, finds such a write and keeps
        // the cursor before it, so that a later increment saves it.
        let mut increment = Increment::new(&self.kv, &snapshot, chain.cursor.clone());
        while increment.next_batch(|_| false).await?.is_some() {}

        let buckets = plan::select_buckets(
            &snapshot.view,
            &self.store,
            writer,
            &self.excluded_buckets(),
        );
        let history = state.sections.backup_histories.get(&destination);
        let clock_epoch = history.map_or_default(|it| it.clock_epoch);
        Ok(NewChain {
            writing_guard,
            is_replacement,
            base_time: BaseTime { at_ms, clock_epoch },
            chain: Chain {
                revision: 1,
                cursor: increment.into_cursor(),
                current_at_ms: at_ms,
                ..chain.clone()
            },
            tip: Tip {
                base_name: String::new(),
                base_bytes: 0,
                increment_bytes: 0,
                increment_count: 0,
                newest_ms: at_ms,
                buckets: buckets.iter().map(|planned| planned.bucket.id).collect(),
                definitions_digest: Definitions::of(state, &buckets)?.digest,
                settings_digest,
            },
            snapshot,
        })
    }

    /// Takes a snapshot. If too many nodes are down, the error names a bucket without a read
    /// quorum.
    async fn take_chain_snapshot(&self) -> Result<Arc<Snapshot>, NodeError> {
        let unread_buckets = plan::unread_buckets(&self.control.state(), self.excluded_buckets());
        self.kv
            .take_snapshot(&unread_buckets)
            .await
            .map_err(|error| {
                let view = self.control.view();
                let live_nodes = Vec::from_iter(self.cluster.live_nodes());
                let mut buckets = view
                    .state
                    .visible_buckets()
                    .filter(|(name, _)| !unread_buckets.contains(*name));
                match buckets
                    .find(|(_, bucket)| view.check_read_quorums(bucket.id, &live_nodes).is_err())
                {
                    Some((name, _)) => NodeError::Unprocessable(format!(
                        "too few of the machines that store bucket `{name}` are up"
                    )),
                    None => error,
                }
            })
    }

    /// Makes a chain the active one of its destination, once `store_checksum` has stored the
    /// checksum of its base.
    pub(crate) async fn complete_chain(
        &self,
        new_chain: NewChain,
        (base_name, base_bytes): (String, u64),
        store_checksum: impl Future<Output = Result<(), NodeError>>,
    ) {
        let NewChain {
            writing_guard,
            mut chain,
            tip,
            is_replacement,
            ..
        } = new_chain;
        let destination = chain.destination;
        let had_new_settings =
            self.update_local_state(destination, |it| std::mem::take(&mut it.has_new_settings));
        chain.tip = Some(Tip {
            base_name,
            base_bytes,
            ..tip
        });

        let command = ChainCommand::Advance {
            id: writing_guard.id,
            chain: Box::new(chain),
        };
        let commit_base = async {
            store_checksum.await?;
            self.propose_chain_command(command).await
        };
        let result = commit_base.await;
        if is_replacement && (result.is_err() || !had_new_settings) {
            self.record_replacement(destination);
        }
        match result {
            Ok(()) => self.clear_chain_failure(destination),
            Err(error) => self.record_chain_failure(destination, &error),
        }
    }

    fn record_chain_failure(&self, destination: Destination, error: &NodeError) {
        tracing::warn!(%error, ?destination, "no increment was saved");
        ringfort_runtime::worker::record_error(error);
        let mut by_destination = self.chains.by_destination.lock();
        by_destination.entry(destination).or_default().failure = Some(error.to_string());
    }

    fn clear_chain_failure(&self, destination: Destination) {
        self.chains
            .by_destination
            .lock()
            .entry(destination)
            .or_default()
            .failure = None;
    }

    /// Why a destination gets no increments, if that deserves an alarm on this node: its own
    /// attempts fail or stall, or a needed base is delayed.
    pub(crate) fn chain_failure(&self, destination: Destination) -> Option<String> {
        /// A running increment counts as stalled after this time.
        const STALL_THRESHOLD: Duration = Duration::from_mins(30);

        self.chain_settings_digest(destination)?;
        let state = self.control.state();
        let local_state = self.chains.by_destination.lock().get(&destination).cloned();
        let local_state = local_state.unwrap_or_default();
        let Some((id, chain, _)) = state.sections.backup_chains.active(destination) else {
            let reason = local_state.missing_chain_reason()?;
            return Some(format!("increments cannot start: {reason}"));
        };

        // Report a failure only once the increment is overdue. A single attempt may fail because a
        // machine restarts, and is retried within seconds.
        let Conditions {
            now_ms,
            interval,
            local_node,
            ..
        } = self.chain_conditions(id, chain);
        let age = Duration::from_millis(now_ms.saturating_sub(chain.current_at_ms));
        let reason = match local_state.failure {
            Some(reason)
                if age
                    > interval
                        + interval.clamp(Duration::from_secs(10), Duration::from_mins(1)) =>
            {
                reason
            }
            None if chain.writer == local_node && chain.waits_for_clock(now_ms) => {
                "the clock was set back, and the next one must be later".to_owned()
            }
            None if chain.writer == local_node && age > interval + STALL_THRESHOLD => {
                "the next one has not finished".to_owned()
            }
            Some(_) | None => return None,
        };
        Some(format!(
            "the newest increment is from {}: {reason}",
            time::rfc3339(chain.current_at_ms)
        ))
    }

    /// The time up to which the automatic backups have every change.
    pub(crate) fn backed_up_until_ms(&self) -> Option<u64> {
        let state = self.control.state();
        let chains = state.sections.backup_chains.by_id.values();
        chains
            .filter(|chain| chain.tip.is_some())
            .map(|chain| chain.current_at_ms)
            .max()
    }

    /// Whether an increment could back up the bucket now: the bucket is not excluded from backups,
    /// and some chain can be extended.
    pub(crate) fn can_back_up_bucket_now(&self, name: &str) -> bool {
        self.can_extend_any_chain() && !self.excluded_buckets().contains(name)
    }

    fn can_extend_any_chain(&self) -> bool {
        let state = self.control.state();
        let can_advance = |destination| {
            let active_chain = state.sections.backup_chains.active(destination);
            active_chain.is_some_and(|(id, chain, _)| {
                let conditions = self.chain_conditions(id, chain);
                !conditions.is_writer_failing
                    && !chain.waits_for_clock(conditions.now_ms)
                    && (conditions.is_writer_up || destination == Destination::S3)
            })
        };
        [Destination::Directory, Destination::S3]
            .into_iter()
            .any(can_advance)
    }

    /// Makes the next increments due at once, without waiting for them.
    pub(crate) async fn request_increment(&self) {
        if self.backed_up_until_ms().is_some() {
            // A failure is ignored, because the next increment then still runs on schedule.
            let _propose_result = self
                .propose_chain_command(ChainCommand::RequestIncrement)
                .await;
        }
    }

    /// Requests an increment now, and waits until it is saved. Returns its restore time, or `None`
    /// if there is no chain and this node makes no increments.
    pub(crate) async fn save_increment_now(&self) -> Result<Option<u64>, NodeError> {
        if self.backed_up_until_ms().is_none() {
            let destinations = [Destination::Directory, Destination::S3];
            if destinations
                .into_iter()
                .all(|it| self.chain_settings_digest(it).is_none())
            {
                return Ok(None);
            }
            return Err(NodeError::Unprocessable(
                "increments wait for the next full backup".to_owned(),
            ));
        }
        self.propose_chain_command(ChainCommand::RequestIncrement)
            .await?;

        let request_count = self.control.state().sections.backup_chains.request_count;
        let timeout = if self.can_extend_any_chain() {
            REQUESTED_INCREMENT_TIMEOUT
        } else {
            FAILING_INCREMENT_TIMEOUT
        };
        let deadline = MonotonicTime::now() + timeout;
        loop {
            let view = self.control.view();
            let mut chains = view.state.sections.backup_chains.by_id.values();
            if let Some(chain) =
                chains.find(|chain| chain.tip.is_some() && chain.served_requests >= request_count)
            {
                return Ok(Some(chain.current_at_ms));
            }
            if !self.control.wait_for_index(view.index + 1, deadline).await {
                return Err(NodeError::Unprocessable(
                    "`ringfort backups` shows why it is late".to_owned(),
                ));
            }
        }
    }
}
