//! Decides whether the cluster has a recent automatic backup, on any machine or in S3. The answer
//! is called the coverage state. Each node decides on its own by asking its peers about their
//! backups (a survey), so the decision needs no shared state and works with any scheduler.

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

/// How often a node re-evaluates the coverage from what it already knows, without asking its peers.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node asks its peers while the cluster has a recent backup, and while it has none.
const SURVEY_INTERVAL: Duration = Duration::from_secs(600);
const SURVEY_INTERVAL_WITHOUT_BACKUP: Duration = Duration::from_secs(60);
/// The delay of the first default backup, counted from the first write or the node's start. A
/// default backup is stored in the data directory because no other destination is configured. After
/// this delay the cluster has more than its first key, and a newly installed release has passed its
/// probation.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(300);
/// How long a cluster may have data and no backup before the backup counts as missing. This is long
/// enough for several nodes to attempt one.
const MISSING_GRACE_PERIOD: Duration = Duration::from_secs(1800);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum CoverageState {
    Off,
    #[default]
    Empty,
    Recent,
    // There is no recent backup, but one is running or soon due.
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
    pub newest: Option<String>,
    /// The state as a sentence for people to read.
    pub text: String,
}

/// What the machines have reported about their backups.
#[derive(Debug, Clone, Copy, Default)]
struct Survey {
    at_ms: u64,
    newest_ms: Option<u64>,
    is_running: bool,
    /// Whether any machine makes automatic backups.
    is_enabled: bool,
    /// Whether any machine has a `backup_dir`, or uploads to S3.
    is_configured: bool,
}

/// What this node knows about the cluster's backups. Its methods read no clock themselves, and all
/// times are wall clock times.
#[derive(Debug, Clone, Copy, Default)]
struct CoverageTracker {
    /// The last time at which no backup was needed, or else the node's start.
    needed_since_ms: u64,
    last_checked_ms: u64,
    has_data: bool,
    survey: Option<Survey>,
    state: CoverageState,
    /// Whether the backup scheduler has been woken since a backup became necessary.
    has_woken_scheduler: bool,
}

impl CoverageTracker {
    fn is_recent(&self, interval: Duration, now_ms: u64) -> bool {
        let newest_ms = self.survey.and_then(|survey| survey.newest_ms);
        newest_ms.is_some_and(|at_ms| {
            !Schedule {
                dir: (),
                interval,
                keep_count: 1,
            }
            .has_missed_backup(at_ms, now_ms)
        })
    }

    fn evaluate(&self, is_enabled: bool, interval: Duration, now_ms: u64) -> CoverageState {
        // In the state `Missing`, an alarm is raised. A backup that starts then may fail again, so
        // only its completion clears the alarm.
        let is_underway = self.state != CoverageState::Missing
            && self.survey.is_none_or(|survey| survey.is_running);

        if !is_enabled {
            CoverageState::Off
        } else if self.is_recent(interval, now_ms) {
            CoverageState::Recent
        } else if !self.has_data {
            CoverageState::Empty
        } else if is_underway || now_ms < self.needed_since_ms + millis(MISSING_GRACE_PERIOD) {
            CoverageState::Pending
        } else {
            CoverageState::Missing
        }
    }

    fn needs_survey(&self, interval: Duration, now_ms: u64) -> bool {
        let period = if self.is_recent(interval, now_ms) {
            SURVEY_INTERVAL
        } else {
            SURVEY_INTERVAL_WITHOUT_BACKUP
        };
        self.survey
            .is_none_or(|survey| survey.at_ms.abs_diff(now_ms) >= millis(period))
    }

    /// When this node should make a default backup, or `None` if it should make none. The nodes
    /// make these backups in rotation: this node has `rotation_position` in it, and its regular
    /// backup is at `scheduled_ms`. If the cluster has no recent backup, the nodes start earlier,
    /// but still one after another.
    fn default_backup_ms(&self, rotation_position: u64, scheduled_ms: u64) -> Option<u64> {
        let survey = self
            .survey
            .filter(|survey| self.has_data && !survey.is_configured)?;
        let after_delays = |count: u64| self.needed_since_ms + count * millis(FIRST_BACKUP_DELAY);

        let is_urgent = matches!(self.state, CoverageState::Pending | CoverageState::Missing)
            && !survey.is_running;
        let at_ms = if is_urgent {
            scheduled_ms.min(after_delays(rotation_position + 1))
        } else {
            scheduled_ms
        };
        Some(at_ms.max(after_delays(1)))
    }
}

pub(super) struct Coverage {
    tracker: Mutex<CoverageTracker>,
    /// The time of the cluster's newest backup in S3, as far as this node knows, or 0.
    pub newest_upload_ms: AtomicU64,
    /// Wakes the scheduler when the cluster starts to need a backup from this node.
    pub backup_needed: Notify,
}

impl Coverage {
    pub fn new() -> Self {
        let now_ms = WallTime::now().as_millis();
        let tracker = CoverageTracker {
            needed_since_ms: now_ms,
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
        self.tracker.lock().survey?.newest_ms
    }

    /// Whether any machine has a `backup_dir` or uploads to S3. If so, no machine makes default
    /// backups.
    pub fn has_configured_destination(&self) -> bool {
        self.tracker
            .lock()
            .survey
            .is_some_and(|survey| survey.is_configured)
    }

    /// See [`CoverageTracker::default_backup_ms`].
    pub fn default_backup_ms(&self, rotation_position: u64, scheduled_ms: u64) -> Option<u64> {
        self.tracker
            .lock()
            .default_backup_ms(rotation_position, scheduled_ms)
    }

    /// Makes the next check ask the peers, because a backup or a setting has changed.
    pub fn expire_survey(&self) {
        if let Some(survey) = &mut self.tracker.lock().survey {
            survey.at_ms = 0;
        }
    }

    pub fn record_upload(&self, newest_ms: u64) {
        if self.newest_upload_ms.swap(newest_ms, Ordering::Relaxed) != newest_ms {
            self.expire_survey();
        }
    }
}

impl Backups {
    /// Whether this machine makes automatic backups of any kind.
    pub(super) fn makes_automatic_backups(&self) -> bool {
        let settings = self.configuration.current();
        settings.backups.is_some() || settings.s3_backups.is_some()
    }

    fn update_state(&self) -> CoverageTracker {
        let now_ms = WallTime::now().as_millis();
        let is_enabled = self.makes_automatic_backups();
        let interval = self.configuration.current().backup_interval;
        let (rotation_position, _) = self.schedule_slot();
        let has_data = plan::has_data(
            &self.control.state(),
            &self.store,
            self.cluster.identity.node,
        );

        let mut tracker = self.coverage.tracker.lock();
        tracker.has_data = has_data;
        // `has_data` is based on key counts, which lag behind the writes. So a count of zero proves
        // only that there was no data at the previous check.
        let previous_ms = std::mem::replace(&mut tracker.last_checked_ms, now_ms);
        if !is_enabled || !has_data {
            tracker.needed_since_ms = previous_ms;
        }
        tracker.needed_since_ms = tracker.needed_since_ms.min(now_ms);
        tracker.state = tracker.evaluate(is_enabled, interval, now_ms);

        let is_needed = tracker.state == CoverageState::Missing
            || tracker
                .default_backup_ms(rotation_position, u64::MAX)
                .is_some_and(|at_ms| at_ms <= now_ms);
        if !std::mem::replace(&mut tracker.has_woken_scheduler, is_needed) && is_needed {
            self.coverage.backup_needed.notify_one();
        }
        *tracker
    }

    /// The latest of the backup times, ignoring 0 (which means none) and times in the future.
    pub(super) fn newest_backup_ms(
        &self,
        times: impl IntoIterator<Item = u64>,
        now_ms: u64,
    ) -> Option<u64> {
        let schedule = Schedule {
            dir: (),
            interval: self.configuration.current().backup_interval,
            keep_count: 1,
        };
        schedule.newest_backup_ms(times.into_iter().filter(|at_ms| *at_ms > 0), now_ms)
    }

    /// Records the machines' reports. If some machines did not respond, the previous survey's
    /// newest backup and configured destination still count.
    pub(super) fn record_survey(&self, machines: &[MachineBackups], have_all_responded: bool) {
        let now_ms = WallTime::now().as_millis();
        let mut tracker = self.coverage.tracker.lock();
        let previous_survey = if have_all_responded {
            None
        } else {
            tracker.survey
        };
        let previous_survey = previous_survey.unwrap_or_default();
        let times = machines
            .iter()
            .filter_map(MachineBackups::newest_ms)
            .chain(previous_survey.newest_ms);
        tracker.survey = Some(Survey {
            at_ms: now_ms,
            newest_ms: self.newest_backup_ms(times, now_ms),
            is_running: machines.iter().any(|machine| !machine.running.is_empty()),
            is_enabled: machines.iter().any(|machine| machine.mode() != MODE_OFF),
            is_configured: previous_survey.is_configured
                || machines
                    .iter()
                    .any(|machine| machine.mode() == MODE_CONFIGURED),
        });
        drop(tracker);
        self.update_state();
    }

    /// The state as of the last [`Self::cluster_status`].
    pub fn coverage(&self) -> CoverageView {
        let now_ms = WallTime::now().as_millis();
        let tracker = *self.coverage.tracker.lock();
        let survey = tracker.survey.unwrap_or_default();
        let age = survey
            .newest_ms
            .map(|at_ms| units::two_unit_duration(now_ms.saturating_sub(at_ms)));

        let is_enabled = self.makes_automatic_backups() || survey.is_enabled;
        let state = tracker.evaluate(
            is_enabled,
            self.configuration.current().backup_interval,
            now_ms,
        );
        let text = match (state, age) {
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
            newest: survey.newest_ms.map(time::rfc3339),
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
            && tracker.needs_survey(interval, WallTime::now().as_millis())
        {
            Box::pin(self.cluster_status()).await;
        }
        Wake::Tick(CHECK_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{CoverageState, CoverageTracker, Survey};

    const MINUTE: u64 = 60_000;
    const DAY: u64 = 1440 * MINUTE;
    const START: u64 = 100 * DAY;

    fn tracker_with_data(survey: Survey, state: CoverageState) -> CoverageTracker {
        CoverageTracker {
            needed_since_ms: START,
            has_data: true,
            survey: Some(survey),
            state,
            ..CoverageTracker::default()
        }
    }

    #[test]
    fn a_backup_is_missing_only_after_the_machines_had_time_to_make_one() {
        let evaluate = |tracker: CoverageTracker, after_ms| {
            tracker.evaluate(true, Duration::from_millis(DAY), START + after_ms)
        };
        let without_backup = tracker_with_data(Survey::default(), CoverageState::Pending);
        assert_eq!(
            [29, 31].map(|minutes| evaluate(without_backup, minutes * MINUTE)),
            [CoverageState::Pending, CoverageState::Missing]
        );
        assert_eq!(
            evaluate(
                CoverageTracker {
                    has_data: false,
                    ..without_backup
                },
                DAY
            ),
            CoverageState::Empty
        );
        assert_eq!(
            evaluate(
                CoverageTracker {
                    survey: None,
                    ..without_backup
                },
                DAY
            ),
            CoverageState::Pending
        );
        assert_eq!(
            without_backup.evaluate(false, Duration::from_millis(DAY), START + DAY),
            CoverageState::Off
        );

        let running = Survey {
            is_running: true,
            ..Survey::default()
        };
        assert_eq!(
            evaluate(tracker_with_data(running, CoverageState::Pending), DAY),
            CoverageState::Pending
        );
        assert_eq!(
            evaluate(tracker_with_data(running, CoverageState::Missing), DAY),
            CoverageState::Missing
        );

        let with_backup = tracker_with_data(
            Survey {
                newest_ms: Some(START),
                ..Survey::default()
            },
            CoverageState::Recent,
        );
        assert_eq!(
            [2, 3].map(|days| evaluate(with_backup, days * DAY)),
            [CoverageState::Recent, CoverageState::Missing]
        );
    }

    #[test]
    fn a_node_backs_up_ahead_of_schedule_only_while_the_cluster_has_no_backup() {
        let scheduled_ms = START + DAY;
        let without_backup = tracker_with_data(Survey::default(), CoverageState::Pending);
        assert_eq!(
            without_backup.default_backup_ms(0, 0),
            Some(START + 5 * MINUTE)
        );
        assert_eq!(
            without_backup.default_backup_ms(2, scheduled_ms),
            Some(START + 15 * MINUTE)
        );

        let running = tracker_with_data(
            Survey {
                is_running: true,
                ..Survey::default()
            },
            CoverageState::Pending,
        );
        for covered in [
            running,
            tracker_with_data(Survey::default(), CoverageState::Recent),
        ] {
            assert_eq!(
                covered.default_backup_ms(2, scheduled_ms),
                Some(scheduled_ms)
            );
        }

        let configured = tracker_with_data(
            Survey {
                is_configured: true,
                ..Survey::default()
            },
            CoverageState::Missing,
        );
        for needs_no_default_backup in [
            configured,
            CoverageTracker {
                has_data: false,
                ..without_backup
            },
        ] {
            assert_eq!(needs_no_default_backup.default_backup_ms(0, 0), None);
        }
    }
}
