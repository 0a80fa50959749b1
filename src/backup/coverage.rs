//! Decides whether the cluster has a recent automatic backup, on any machine or in S3. The answer
//! is called the coverage state. Each node polls its peers for their backups and decides on its
//! own. The decision therefore needs no shared state, and works for directory and S3 backups alike.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::view::{MODE_CONFIGURED, MODE_OFF, MachineBackups};
use super::{Backups, plan};
use ringfort_base::time::{self, WallTime, millis};
use ringfort_base::units;
use ringfort_proto::kv::backup::Schedule;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use std::sync::Arc;

/// How often a node re-evaluates the coverage from what it already knows, without polling its
/// peers.
const EVALUATION_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node polls its peers while the cluster has a recent backup.
const POLL_INTERVAL: Duration = Duration::from_secs(600);
const POLL_INTERVAL_WITHOUT_BACKUP: Duration = Duration::from_secs(60);
/// How long a node must have been running with data before it makes its first default backup. The
/// delay lets the cluster store more than its first key. It is also longer than the period in which
/// a new release may be rolled back.
///
/// A default backup is one that is stored in the data directory because no destination is
/// configured.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(300);
/// How long a cluster may have data and no backup before the backup counts as missing. This is long
/// enough for several nodes to attempt a backup.
const MISSING_GRACE_PERIOD: Duration = Duration::from_secs(1800);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum CoverageState {
    Off,
    #[default]
    Empty,
    Recent,
    // There is no recent backup, but a backup is running or due soon.
    Pending,
    Missing,
}

/// Whether the cluster has a recent automatic backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "BackupCoverage")]
pub struct CoverageView {
    /// `off`, `empty` (no data), `recent`, `pending` (a backup is due soon or running) or
    /// `missing`.
    pub state: CoverageState,
    /// When the newest automatic backup began, on any machine or in S3.
    #[serde(rename = "newest")]
    pub newest_backup_at: Option<String>,
    /// The state as a sentence for people to read.
    pub text: String,
}

/// The combined result of polling all machines for their backups.
#[derive(Debug, Clone, Copy, Default)]
struct PollResult {
    polled_at_ms: u64,
    newest_backup_ms: Option<u64>,
    is_backup_running: bool,
    /// Whether any machine makes automatic backups.
    has_automatic_backups: bool,
    /// Whether any machine has a `backup_dir`, or uploads to S3.
    has_configured_destination: bool,
}

/// What this node knows about the cluster's backups. The caller passes in the current time. All
/// times are wall clock times.
#[derive(Debug, Clone, Copy, Default)]
struct CoverageTracker {
    /// When the cluster began to need backups. It needs them while it has data and automatic
    /// backups are on. The initial value is the node's start time.
    backup_needed_since_ms: u64,
    last_checked_ms: u64,
    has_data: bool,
    last_poll: Option<PollResult>,
    state: CoverageState,
    /// Whether the scheduler has been woken for the backup that is currently due.
    has_woken_scheduler: bool,
}

impl CoverageTracker {
    fn has_recent_backup(&self, interval: Duration, now_ms: u64) -> bool {
        let newest_ms = self.last_poll.and_then(|poll| poll.newest_backup_ms);
        newest_ms.is_some_and(|at_ms| {
            !Schedule {
                dir: (),
                interval,
                retention_count: 1,
                retention_span: Duration::ZERO,
            }
            .has_missed_backup(at_ms, now_ms)
        })
    }

    fn evaluate(
        &self,
        are_backups_enabled: bool,
        interval: Duration,
        now_ms: u64,
    ) -> CoverageState {
        // A running backup normally makes the state `Pending`. But it does not end the state
        // `Missing`: the backup may still fail, so the alarm for a missing backup must stay raised.
        let awaits_running_backup = self.state != CoverageState::Missing
            && self.last_poll.is_none_or(|poll| poll.is_backup_running);

        if !are_backups_enabled {
            CoverageState::Off
        } else if self.has_recent_backup(interval, now_ms) {
            CoverageState::Recent
        } else if !self.has_data {
            CoverageState::Empty
        } else if awaits_running_backup
            || now_ms < self.backup_needed_since_ms + millis(MISSING_GRACE_PERIOD)
        {
            CoverageState::Pending
        } else {
            CoverageState::Missing
        }
    }

    fn needs_poll(&self, interval: Duration, now_ms: u64) -> bool {
        let period = if self.has_recent_backup(interval, now_ms) {
            POLL_INTERVAL
        } else {
            POLL_INTERVAL_WITHOUT_BACKUP
        };
        self.last_poll
            .is_none_or(|poll| poll.polled_at_ms.abs_diff(now_ms) >= millis(period))
    }

    /// When this node should make a default backup, or `None` if it should make none.
    /// `scheduled_ms` is the regular time of this node's next backup. If the cluster has no recent
    /// backup and none is running, the nodes start ahead of schedule, one `FIRST_BACKUP_DELAY`
    /// apart. `rotation_position` is this node's zero-based position in that sequence.
    fn default_backup_due_ms(&self, rotation_position: u64, scheduled_ms: u64) -> Option<u64> {
        let poll = self
            .last_poll
            .filter(|poll| self.has_data && !poll.has_configured_destination)?;
        let time_after_delays = |delay_count: u64| {
            self.backup_needed_since_ms + delay_count * millis(FIRST_BACKUP_DELAY)
        };

        let is_urgent = matches!(self.state, CoverageState::Pending | CoverageState::Missing)
            && !poll.is_backup_running;
        let at_ms = if is_urgent {
            scheduled_ms.min(time_after_delays(rotation_position + 1))
        } else {
            scheduled_ms
        };
        Some(at_ms.max(time_after_delays(1)))
    }
}

pub(super) struct Coverage {
    tracker: Mutex<CoverageTracker>,
    /// The time of the cluster's newest backup in S3. It is 0 if this node knows of no such backup.
    pub newest_upload_ms: AtomicU64,
    /// Wakes the scheduler when the cluster starts to need a backup from this node.
    pub backup_needed: Notify,
}

impl Coverage {
    pub fn new() -> Self {
        let now_ms = WallTime::now().as_millis();
        let tracker = CoverageTracker {
            backup_needed_since_ms: now_ms,
            last_checked_ms: now_ms,
            ..CoverageTracker::default()
        };
        Self {
            tracker: Mutex::new(tracker),
            newest_upload_ms: AtomicU64::new(0),
            backup_needed: Notify::new(),
        }
    }

    pub fn state(&self) -> CoverageState {
        self.tracker.lock().state
    }

    /// When the cluster's newest automatic backup began.
    pub fn newest_backup_ms(&self) -> Option<u64> {
        self.tracker.lock().last_poll?.newest_backup_ms
    }

    /// Whether any machine has a `backup_dir` or uploads to S3. If so, no machine makes default
    /// backups.
    pub fn has_configured_destination(&self) -> bool {
        self.tracker
            .lock()
            .last_poll
            .is_some_and(|poll| poll.has_configured_destination)
    }

    /// See [`CoverageTracker::default_backup_due_ms`].
    pub fn default_backup_due_ms(&self, rotation_position: u64, scheduled_ms: u64) -> Option<u64> {
        self.tracker
            .lock()
            .default_backup_due_ms(rotation_position, scheduled_ms)
    }

    /// Makes the next coverage check poll the peers. Call it when a backup or a setting has
    /// changed.
    pub fn request_poll(&self) {
        if let Some(poll) = &mut self.tracker.lock().last_poll {
            poll.polled_at_ms = 0;
        }
    }

    /// Stores the time of the newest backup in S3, or 0 for none. Requests a poll if it changed.
    pub fn set_newest_upload_ms(&self, newest_ms: u64) {
        if self.newest_upload_ms.swap(newest_ms, Ordering::Relaxed) != newest_ms {
            self.request_poll();
        }
    }
}

impl Backups {
    /// Whether this machine makes automatic backups of any kind.
    pub(super) fn makes_automatic_backups(&self) -> bool {
        let settings = self.configuration.current();
        settings.local_backups.is_some() || settings.s3_backups.is_some()
    }

    fn update_state(&self) -> CoverageTracker {
        let now_ms = WallTime::now().as_millis();
        let is_passive = self.control.state().sections.standby.is_passive();
        let are_backups_enabled = self.makes_automatic_backups() && !is_passive;
        let interval = self.configuration.current().backup_interval;
        let (rotation_position, _) = self.schedule_slot();
        let has_data = plan::has_data(
            &self.control.state(),
            &self.store,
            self.cluster.identity.node,
        );

        let mut tracker = self.coverage.tracker.lock();
        tracker.has_data = has_data;
        // While no backup is needed, `backup_needed_since_ms` advances to the time of the previous
        // check. It does not advance to `now_ms`, because `has_data` comes from key counts that
        // lag, and may miss data written since that check.
        let previous_check_ms = std::mem::replace(&mut tracker.last_checked_ms, now_ms);
        if !are_backups_enabled || !has_data {
            tracker.backup_needed_since_ms = previous_check_ms;
        }
        tracker.backup_needed_since_ms = tracker.backup_needed_since_ms.min(now_ms);
        tracker.state = tracker.evaluate(are_backups_enabled, interval, now_ms);

        let is_backup_due = tracker.state == CoverageState::Missing
            || tracker
                .default_backup_due_ms(rotation_position, u64::MAX)
                .is_some_and(|at_ms| at_ms <= now_ms);
        if !std::mem::replace(&mut tracker.has_woken_scheduler, is_backup_due) && is_backup_due {
            self.coverage.backup_needed.notify_one();
        }
        *tracker
    }

    /// The latest of the backup times, ignoring 0 (which means none) and times in the future.
    pub(super) fn newest_backup_ms(
        &self,
        backup_times_ms: impl IntoIterator<Item = u64>,
        now_ms: u64,
    ) -> Option<u64> {
        let schedule = Schedule {
            dir: (),
            interval: self.configuration.current().backup_interval,
            retention_count: 1,
            retention_span: Duration::ZERO,
        };
        schedule.newest_backup_ms(
            backup_times_ms.into_iter().filter(|at_ms| *at_ms > 0),
            now_ms,
        )
    }

    /// Records the machines' reports. If some machines did not respond, the previous poll's
    /// `newest_backup_ms` and `has_configured_destination` still count.
    pub(super) fn record_poll(&self, machines: &[MachineBackups], have_all_responded: bool) {
        let now_ms = WallTime::now().as_millis();
        let mut tracker = self.coverage.tracker.lock();
        let previous_poll = if have_all_responded {
            None
        } else {
            tracker.last_poll
        };
        let previous_poll = previous_poll.unwrap_or_default();
        let backup_times_ms = machines
            .iter()
            .filter_map(MachineBackups::newest_backup_ms)
            .chain(previous_poll.newest_backup_ms);
        tracker.last_poll = Some(PollResult {
            polled_at_ms: now_ms,
            newest_backup_ms: self.newest_backup_ms(backup_times_ms, now_ms),
            is_backup_running: machines.iter().any(|machine| !machine.running.is_empty()),
            has_automatic_backups: machines.iter().any(|machine| machine.mode() != MODE_OFF),
            has_configured_destination: previous_poll.has_configured_destination
                || machines
                    .iter()
                    .any(|machine| machine.mode() == MODE_CONFIGURED),
        });
        drop(tracker);
        self.update_state();
    }

    /// The coverage according to the last poll. [`Self::cluster_status`] runs a poll.
    pub fn coverage(&self) -> CoverageView {
        let now_ms = WallTime::now().as_millis();
        let tracker = *self.coverage.tracker.lock();
        let poll = tracker.last_poll.unwrap_or_default();
        let age = poll
            .newest_backup_ms
            .map(|at_ms| units::two_unit_duration(now_ms.saturating_sub(at_ms)));

        let is_passive = self.control.state().sections.standby.is_passive();
        let are_backups_enabled =
            (self.makes_automatic_backups() || poll.has_automatic_backups) && !is_passive;
        let state = tracker.evaluate(
            are_backups_enabled,
            self.configuration.current().backup_interval,
            now_ms,
        );
        let text = match (state, age) {
            (CoverageState::Off, _) if is_passive => "only the primary makes backups".to_owned(),
            (CoverageState::Off, _) if self.control.state().is_restored_copy() => {
                "a restored copy writes no backup outside its data directory until it is promoted"
                    .to_owned()
            }
            (CoverageState::Off, _) => {
                "automatic backups are off; `backup_dir` turns them on".to_owned()
            }
            (CoverageState::Empty, _) => "the cluster has no data to back up yet".to_owned(),
            (CoverageState::Recent, age) => {
                let age = age.unwrap_or_default();
                format!("the newest automatic backup began {age} ago")
            }
            (CoverageState::Pending, _) => {
                "an automatic backup is running or due within minutes".to_owned()
            }
            (CoverageState::Missing, None) => {
                "the cluster has data and no automatic backup".to_owned()
            }
            (CoverageState::Missing, Some(age)) => {
                format!("the cluster has no recent automatic backup: the newest began {age} ago")
            }
        };
        CoverageView {
            state,
            newest_backup_at: poll.newest_backup_ms.map(time::rfc3339),
            text,
        }
    }
}

/// Keeps the coverage state up to date. This worker sends nothing and reads no file while the
/// cluster is empty or backups are off.
impl Worker for Backups {
    const NAME: &str = "backup coverage";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        let interval = self.configuration.current().backup_interval;
        let tracker = self.update_state();
        if self.makes_automatic_backups()
            && tracker.has_data
            && tracker.needs_poll(interval, WallTime::now().as_millis())
        {
            Box::pin(self.cluster_status()).await;
        }
        Wake::Tick(EVALUATION_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{CoverageState, CoverageTracker, PollResult};

    const MINUTE_MS: u64 = 60_000;
    const DAY_MS: u64 = 1440 * MINUTE_MS;
    const START_MS: u64 = 100 * DAY_MS;

    fn tracker_with_data(poll: PollResult, state: CoverageState) -> CoverageTracker {
        CoverageTracker {
            backup_needed_since_ms: START_MS,
            has_data: true,
            last_poll: Some(poll),
            state,
            ..CoverageTracker::default()
        }
    }

    #[test]
    fn a_backup_is_missing_only_after_the_machines_had_time_to_make_one() {
        let evaluate = |tracker: CoverageTracker, after_ms| {
            tracker.evaluate(true, Duration::from_millis(DAY_MS), START_MS + after_ms)
        };
        let without_backup = tracker_with_data(PollResult::default(), CoverageState::Pending);
        assert_eq!(
            [29, 31].map(|minutes| evaluate(without_backup, minutes * MINUTE_MS)),
            [CoverageState::Pending, CoverageState::Missing]
        );
        assert_eq!(
            evaluate(
                CoverageTracker {
                    has_data: false,
                    ..without_backup
                },
                DAY_MS
            ),
            CoverageState::Empty
        );
        assert_eq!(
            evaluate(
                CoverageTracker {
                    last_poll: None,
                    ..without_backup
                },
                DAY_MS
            ),
            CoverageState::Pending
        );
        assert_eq!(
            without_backup.evaluate(false, Duration::from_millis(DAY_MS), START_MS + DAY_MS),
            CoverageState::Off
        );

        let running_poll = PollResult {
            is_backup_running: true,
            ..PollResult::default()
        };
        assert_eq!(
            evaluate(
                tracker_with_data(running_poll, CoverageState::Pending),
                DAY_MS
            ),
            CoverageState::Pending
        );
        assert_eq!(
            evaluate(
                tracker_with_data(running_poll, CoverageState::Missing),
                DAY_MS
            ),
            CoverageState::Missing
        );

        let with_backup = tracker_with_data(
            PollResult {
                newest_backup_ms: Some(START_MS),
                ..PollResult::default()
            },
            CoverageState::Recent,
        );
        assert_eq!(
            [2, 3].map(|days| evaluate(with_backup, days * DAY_MS)),
            [CoverageState::Recent, CoverageState::Missing]
        );
    }

    #[test]
    fn a_node_backs_up_ahead_of_schedule_only_while_the_cluster_has_no_backup() {
        let scheduled_ms = START_MS + DAY_MS;
        let without_backup = tracker_with_data(PollResult::default(), CoverageState::Pending);
        assert_eq!(
            without_backup.default_backup_due_ms(0, 0),
            Some(START_MS + 5 * MINUTE_MS)
        );
        assert_eq!(
            without_backup.default_backup_due_ms(2, scheduled_ms),
            Some(START_MS + 15 * MINUTE_MS)
        );

        let with_running_backup = tracker_with_data(
            PollResult {
                is_backup_running: true,
                ..PollResult::default()
            },
            CoverageState::Pending,
        );
        for non_urgent_tracker in [
            with_running_backup,
            tracker_with_data(PollResult::default(), CoverageState::Recent),
        ] {
            assert_eq!(
                non_urgent_tracker.default_backup_due_ms(2, scheduled_ms),
                Some(scheduled_ms)
            );
        }

        let with_configured_destination = tracker_with_data(
            PollResult {
                has_configured_destination: true,
                ..PollResult::default()
            },
            CoverageState::Missing,
        );
        for tracker in [
            with_configured_destination,
            CoverageTracker {
                has_data: false,
                ..without_backup
            },
        ] {
            assert_eq!(tracker.default_backup_due_ms(0, 0), None);
        }
    }
}
