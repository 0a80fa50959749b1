//! Decides whether the cluster has a recent automatic backup, on any machine or in S3. Each node
//! finds that out for itself by asking its peers, so the decision needs no shared state and works
//! with any scheduler.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::view::{CONFIGURED, MachineBackups, OFF};
use super::{Backups, plan};
use ringfort_base::time::{self, WallTime, millis};
use ringfort_base::units;
use ringfort_proto::kv::backup::Schedule;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use std::sync::Arc;

/// How often a node checks its own memory for a change.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// How often a node asks its peers while the cluster has a recent backup, and while it has none.
const SURVEY_EVERY: Duration = Duration::from_secs(600);
const SURVEY_EVERY_WITHOUT_BACKUP: Duration = Duration::from_secs(60);
/// The first default backup waits this long after the first data or a start. By then a site has
/// more than its first key, and an updated machine has passed its test.
const FIRST_BACKUP_AFTER: Duration = Duration::from_secs(300);
/// How long a cluster may have data and no backup before that is a fault. Several machines get
/// their turn in it.
const MISSING_AFTER: Duration = Duration::from_secs(1800);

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
    /// `off`, `empty` (no data), `recent`, `pending` (the first one is due soon or running) or
    /// `missing`.
    pub state: CoverageState,
    /// When the newest automatic backup began, on any machine or in S3.
    pub newest: Option<String>,
    /// The same in words.
    pub text: String,
}

/// What the machines have reported about their backups.
#[derive(Debug, Clone, Copy, Default)]
struct Survey {
    at_ms: u64,
    newest_ms: Option<u64>,
    is_running: bool,
    /// Some machine makes automatic backups.
    is_on: bool,
    /// Some machine has a `backup_dir`, or uploads to S3.
    is_configured: bool,
}

/// The node's knowledge. It reads no clock, and all times are those of the wall clock.
#[derive(Debug, Clone, Copy, Default)]
struct Knowledge {
    /// The last time at which no backup was needed, or else the node's start.
    needed_since_ms: u64,
    checked_ms: u64,
    has_data: bool,
    survey: Option<Survey>,
    verdict: CoverageState,
    /// Whether the scheduler was woken for the current lack of a backup.
    has_woken: bool,
}

impl Knowledge {
    fn is_recent(&self, every: Duration, now_ms: u64) -> bool {
        let newest_ms = self.survey.and_then(|survey| survey.newest_ms);
        newest_ms.is_some_and(|at_ms| {
            !Schedule {
                dir: (),
                every,
                keep: 1,
            }
            .is_too_old(at_ms, now_ms)
        })
    }

    fn evaluate(&self, is_on: bool, every: Duration, now_ms: u64) -> CoverageState {
        // A backup that starts after the alarm was raised may fail again, so only its end clears
        // the alarm.
        let is_underway = self.verdict != CoverageState::Missing
            && self.survey.is_none_or(|survey| survey.is_running);

        if !is_on {
            CoverageState::Off
        } else if self.is_recent(every, now_ms) {
            CoverageState::Recent
        } else if !self.has_data {
            CoverageState::Empty
        } else if is_underway || now_ms < self.needed_since_ms + millis(MISSING_AFTER) {
            CoverageState::Pending
        } else {
            CoverageState::Missing
        }
    }

    fn needs_survey(&self, every: Duration, now_ms: u64) -> bool {
        let period = if self.is_recent(every, now_ms) {
            SURVEY_EVERY
        } else {
            SURVEY_EVERY_WITHOUT_BACKUP
        };
        self.survey
            .is_none_or(|survey| survey.at_ms.abs_diff(now_ms) >= millis(period))
    }

    /// When the node at `place` in the order of turns makes a default backup, if its turn is at
    /// `turn_ms`. `None` if it makes none. Without a recent backup the nodes do not wait for their
    /// turns, but still start one after the other.
    fn default_backup_ms(&self, place: u64, turn_ms: u64) -> Option<u64> {
        let survey = self
            .survey
            .filter(|survey| self.has_data && !survey.is_configured)?;
        let after_delays = |count: u64| self.needed_since_ms + count * millis(FIRST_BACKUP_AFTER);

        let is_urgent = matches!(
            self.verdict,
            CoverageState::Pending | CoverageState::Missing
        ) && !survey.is_running;
        let at_ms = if is_urgent {
            turn_ms.min(after_delays(place + 1))
        } else {
            turn_ms
        };
        Some(at_ms.max(after_delays(1)))
    }
}

pub(super) struct Coverage {
    knowledge: Mutex<Knowledge>,
    /// The time of the cluster's newest backup in S3, as far as this node knows, or 0.
    pub uploaded_ms: AtomicU64,
    /// Wakes the scheduler when the cluster starts to need a backup from this node.
    pub backup_needed: Notify,
}

impl Coverage {
    pub fn new() -> Self {
        let now_ms = WallTime::now().as_millis();
        let knowledge = Knowledge {
            needed_since_ms: now_ms,
            checked_ms: now_ms,
            ..Knowledge::default()
        };
        Self {
            knowledge: Mutex::new(knowledge),
            uploaded_ms: AtomicU64::new(0),
            backup_needed: Notify::new(),
        }
    }

    pub fn verdict(&self) -> CoverageState {
        self.knowledge.lock().verdict
    }

    /// When the cluster's newest automatic backup began.
    pub fn newest_ms(&self) -> Option<u64> {
        self.knowledge.lock().survey?.newest_ms
    }

    /// Whether any machine has a `backup_dir` or uploads to S3, which replaces the default backups
    /// of all.
    pub fn is_configured(&self) -> bool {
        self.knowledge
            .lock()
            .survey
            .is_some_and(|survey| survey.is_configured)
    }

    /// See [`Knowledge::default_backup_ms`].
    pub fn default_backup_ms(&self, place: u64, turn_ms: u64) -> Option<u64> {
        self.knowledge.lock().default_backup_ms(place, turn_ms)
    }

    /// Makes the next check ask the peers, because a backup or a setting has changed.
    pub fn expire_survey(&self) {
        if let Some(survey) = &mut self.knowledge.lock().survey {
            survey.at_ms = 0;
        }
    }

    pub fn record_upload(&self, newest_ms: u64) {
        if self.uploaded_ms.swap(newest_ms, Ordering::Relaxed) != newest_ms {
            self.expire_survey();
        }
    }
}

impl Backups {
    /// Whether this machine makes automatic backups of any kind.
    pub(super) fn is_on(&self) -> bool {
        let settings = self.configuration.now();
        settings.backups.is_some() || settings.s3_backups.is_some()
    }

    fn update_verdict(&self) -> Knowledge {
        let now_ms = WallTime::now().as_millis();
        let is_on = self.is_on();
        let every = self.configuration.now().backup_every;
        let (place, _) = self.turn();
        let has_data = plan::has_data(&self.control.state(), &self.store, self.cluster.who.node);

        let mut knowledge = self.coverage.knowledge.lock();
        knowledge.has_data = has_data;
        // The key counts lag behind the writes, so they show only that there was no data at the
        // previous check.
        let previous_ms = std::mem::replace(&mut knowledge.checked_ms, now_ms);
        if !is_on || !has_data {
            knowledge.needed_since_ms = previous_ms;
        }
        knowledge.needed_since_ms = knowledge.needed_since_ms.min(now_ms);
        knowledge.verdict = knowledge.evaluate(is_on, every, now_ms);

        let is_needed = knowledge.verdict == CoverageState::Missing
            || knowledge
                .default_backup_ms(place, u64::MAX)
                .is_some_and(|at_ms| at_ms <= now_ms);
        if !std::mem::replace(&mut knowledge.has_woken, is_needed) && is_needed {
            self.coverage.backup_needed.notify_one();
        }
        *knowledge
    }

    /// The newest of the times of backups, without 0 and without those in the future.
    pub(super) fn newest(&self, times: impl IntoIterator<Item = u64>, now_ms: u64) -> Option<u64> {
        let schedule = Schedule {
            dir: (),
            every: self.configuration.now().backup_every,
            keep: 1,
        };
        schedule.newest(times.into_iter().filter(|at_ms| *at_ms > 0), now_ms)
    }

    /// Takes in the machines' reports. If some are absent, what they reported earlier still counts.
    pub(super) fn record_survey(&self, machines: &[MachineBackups], is_complete: bool) {
        let now_ms = WallTime::now().as_millis();
        let mut knowledge = self.coverage.knowledge.lock();
        let earlier = if is_complete { None } else { knowledge.survey };
        let earlier = earlier.unwrap_or_default();
        let times = machines
            .iter()
            .filter_map(MachineBackups::newest_ms)
            .chain(earlier.newest_ms);
        knowledge.survey = Some(Survey {
            at_ms: now_ms,
            newest_ms: self.newest(times, now_ms),
            is_running: machines.iter().any(|machine| !machine.running.is_empty()),
            is_on: machines.iter().any(|machine| machine.mode() != OFF),
            is_configured: earlier.is_configured
                || machines.iter().any(|machine| machine.mode() == CONFIGURED),
        });
        drop(knowledge);
        self.update_verdict();
    }

    /// The state as of the last [`Self::cluster_status`].
    pub fn coverage(&self) -> CoverageView {
        let now_ms = WallTime::now().as_millis();
        let knowledge = *self.coverage.knowledge.lock();
        let survey = knowledge.survey.unwrap_or_default();
        let age = survey
            .newest_ms
            .map(|at_ms| units::lasting(now_ms.saturating_sub(at_ms)));

        let is_on = self.is_on() || survey.is_on;
        let state = knowledge.evaluate(is_on, self.configuration.now().backup_every, now_ms);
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

/// Keeps the verdict up to date. It sends nothing and reads no file while the cluster is empty or
/// backups are off.
impl Worker for Backups {
    const NAME: &str = "backup coverage";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        let every = self.configuration.now().backup_every;
        let knowledge = self.update_verdict();
        if self.is_on()
            && knowledge.has_data
            && knowledge.needs_survey(every, WallTime::now().as_millis())
        {
            Box::pin(self.cluster_status()).await;
        }
        Wake::Tick(CHECK_EVERY)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{CoverageState, Knowledge, Survey};

    const MINUTE: u64 = 60_000;
    const DAY: u64 = 1440 * MINUTE;
    const START: u64 = 100 * DAY;

    fn with_data(survey: Survey, verdict: CoverageState) -> Knowledge {
        Knowledge {
            needed_since_ms: START,
            has_data: true,
            survey: Some(survey),
            verdict,
            ..Knowledge::default()
        }
    }

    #[test]
    fn a_backup_is_missing_only_after_the_machines_had_time_to_make_one() {
        let evaluate = |knowledge: Knowledge, after_ms| {
            knowledge.evaluate(true, Duration::from_millis(DAY), START + after_ms)
        };
        let none = with_data(Survey::default(), CoverageState::Pending);
        assert_eq!(
            [29, 31].map(|minutes| evaluate(none, minutes * MINUTE)),
            [CoverageState::Pending, CoverageState::Missing]
        );
        assert_eq!(
            evaluate(
                Knowledge {
                    has_data: false,
                    ..none
                },
                DAY
            ),
            CoverageState::Empty
        );
        assert_eq!(
            evaluate(
                Knowledge {
                    survey: None,
                    ..none
                },
                DAY
            ),
            CoverageState::Pending
        );
        assert_eq!(
            none.evaluate(false, Duration::from_millis(DAY), START + DAY),
            CoverageState::Off
        );

        let running = Survey {
            is_running: true,
            ..Survey::default()
        };
        assert_eq!(
            evaluate(with_data(running, CoverageState::Pending), DAY),
            CoverageState::Pending
        );
        assert_eq!(
            evaluate(with_data(running, CoverageState::Missing), DAY),
            CoverageState::Missing
        );

        let one = with_data(
            Survey {
                newest_ms: Some(START),
                ..Survey::default()
            },
            CoverageState::Recent,
        );
        assert_eq!(
            [2, 3].map(|days| evaluate(one, days * DAY)),
            [CoverageState::Recent, CoverageState::Missing]
        );
    }

    #[test]
    fn a_node_skips_the_wait_for_its_turn_only_while_the_cluster_has_no_backup() {
        let turn_ms = START + DAY;
        let none = with_data(Survey::default(), CoverageState::Pending);
        assert_eq!(none.default_backup_ms(0, 0), Some(START + 5 * MINUTE));
        assert_eq!(
            none.default_backup_ms(2, turn_ms),
            Some(START + 15 * MINUTE)
        );

        let running = with_data(
            Survey {
                is_running: true,
                ..Survey::default()
            },
            CoverageState::Pending,
        );
        for covered in [running, with_data(Survey::default(), CoverageState::Recent)] {
            assert_eq!(covered.default_backup_ms(2, turn_ms), Some(turn_ms));
        }

        let configured = with_data(
            Survey {
                is_configured: true,
                ..Survey::default()
            },
            CoverageState::Missing,
        );
        for needs_none in [
            configured,
            Knowledge {
                has_data: false,
                ..none
            },
        ] {
            assert_eq!(needs_none.default_backup_ms(0, 0), None);
        }
    }
}
