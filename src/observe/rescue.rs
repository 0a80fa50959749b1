//! A node runs as a worker process under a supervisor process. If the worker fails at every start,
//! the supervisor suspends the restarts and runs the rescue console, a small diagnostic web
//! console. This module decides between a restart and the rescue console. It also defines the data
//! that the supervisor passes to the console, and the advice for each cause of failure.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::crash::Kind;
use ringfort_base::exit::Exit;
use ringfort_base::flight::truncate_text;
use ringfort_base::limits::EXITS_BEFORE_RESCUE;

/// A worker process counts as healthy once it has run this long. Startup normally ends well before
/// that, unless a very long journal must be replayed.
const HEALTHY_UPTIME: Duration = Duration::from_secs(30);
/// The size limit of an encoded [`RescueHandover`], which holds a few numbers and the exit reason.
const RESCUE_HANDOVER_BYTES_MAX: usize = 16 * 1024;
const RESCUE_REASON_BYTES_MAX: usize = 2048;

/// The pauses before consecutive restarts.
const RESTART_PAUSES: [Duration; 5] = [
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(5),
];

/// The pause before a restart. `previous_exit_count` is the number of consecutive exits within
/// `HEALTHY_UPTIME` of a start, not counting the exit that caused this restart.
pub fn restart_pause(previous_exit_count: u32) -> Duration {
    let index = usize::try_from(previous_exit_count).unwrap_or(usize::MAX);
    RESTART_PAUSES
        .get(index)
        .or(RESTART_PAUSES.last())
        .copied()
        .unwrap_or_default()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartDecision {
    /// Start another worker after this pause.
    RestartAfter(Duration),
    /// Start the rescue console, because another worker would fail the same way.
    Rescue,
}

/// Counts consecutive early exits, in which a worker process ran for less than `HEALTHY_UPTIME`.
#[derive(Debug, Clone, Default)]
pub struct EarlyExitCounter {
    count: u32,
    first_exit_ms: u64,
}

impl EarlyExitCounter {
    /// Records the exit of a worker. `now_ms` is wall-clock time, and is used only for display.
    pub fn record_exit(&mut self, uptime: Duration, now_ms: u64) -> RestartDecision {
        if uptime >= HEALTHY_UPTIME {
            self.count = 0;
            return RestartDecision::RestartAfter(restart_pause(0));
        }

        if self.count == 0 {
            self.first_exit_ms = now_ms;
        }
        let previous_exit_count = self.count;
        self.count = self.count.saturating_add(1);

        if self.count >= EXITS_BEFORE_RESCUE {
            RestartDecision::Rescue
        } else {
            RestartDecision::RestartAfter(restart_pause(previous_exit_count))
        }
    }

    /// The number of consecutive early exits.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// The wall time of the first of the consecutive early exits.
    pub fn first_exit_ms(&self) -> u64 {
        self.first_exit_ms
    }
}

/// How the last worker ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastExit {
    /// The id of the worker's crash report. `None` if the report could not be stored.
    #[serde(rename = "id")]
    pub crash_id: Option<String>,
    pub kind: Kind,
    pub reason: String,
    #[serde(default)]
    pub exit_status: Option<i32>,
    /// When the worker ended, in wall-clock milliseconds.
    pub at_ms: u64,
}

/// The data that the supervisor passes to the rescue console. It is passed in an environment
/// variable rather than a file, because the disk may be full.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RescueHandover {
    /// The number of consecutive early exits.
    #[serde(rename = "ends")]
    pub early_exit_count: u32,
    /// The time of the first early exit, in wall-clock milliseconds.
    #[serde(rename = "since_ms")]
    pub first_exit_ms: u64,
    /// When the supervisor will next start a worker process, in wall-clock milliseconds.
    #[serde(rename = "next_ms")]
    pub next_start_ms: u64,
    #[serde(rename = "last")]
    pub last_exit: Option<LastExit>,
}

impl RescueHandover {
    /// Encodes the handover as the value of the environment variable.
    pub fn encode(&self) -> String {
        let mut handover = self.clone();
        if let Some(last_exit) = &mut handover.last_exit {
            last_exit.reason = truncate_text(
                std::mem::take(&mut last_exit.reason),
                RESCUE_REASON_BYTES_MAX,
            );
        }
        serde_json::to_string(&handover).unwrap_or_default()
    }

    /// Parses the result of [`Self::encode`]. Returns `None` if it is invalid or too long.
    pub fn parse(json: &str) -> Option<Self> {
        if json.len() > RESCUE_HANDOVER_BYTES_MAX {
            return None;
        }
        serde_json::from_str(json).ok()
    }
}

/// Why a node fails to start. Causes are distinguished only if they need different advice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartFailureCause {
    DiskFull,
    OutOfMemory,
    /// Reading or writing the disk failed.
    DiskIo,
    /// The node exited with the status for a temporary failure, and has logged the reason.
    TemporaryFailure,
    /// The node exited with any other status.
    OtherExitStatus,
    Panic,
    Signal,
    /// The watchdog killed the process because it hung.
    Hang,
    Unknown,
}

/// One step of the advice that the rescue console gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct RescueStep {
    /// The instruction for the operator.
    #[serde(rename = "words")]
    pub instruction: &'static str,
    /// A shell command that performs the step or shows details. It may be empty.
    pub command: &'static str,
}

const fn step(instruction: &'static str, command: &'static str) -> RescueStep {
    RescueStep {
        instruction,
        command,
    }
}

const SEND_REPORT: RescueStep = step(
    "Send the report to the vendor: it names the place in the program.",
    "ringfort crashes export ID > crash.json",
);
const ROLL_BACK: RescueStep = step(
    "If it began with an update that is not finished, go back to the previous release; stored data stays.",
    "ringfort rescue --back",
);
const RUN_DOCTOR: RescueStep = step(
    "Have everything stored read and checked; nothing is changed by it.",
    "ringfort doctor",
);
const START_AGAIN: RescueStep = step("Then start it again at once.", "ringfort rescue --again");

impl StartFailureCause {
    /// Derives the cause from the last exit. `is_disk_full` means that the free disk space is below
    /// the node's configured minimum.
    pub fn classify(last_exit: Option<&LastExit>, is_disk_full: bool) -> Self {
        if is_disk_full {
            return Self::DiskFull;
        }

        let Some(LastExit {
            kind, exit_status, ..
        }) = last_exit
        else {
            return Self::Unknown;
        };

        let exit = exit_status.and_then(Exit::from_code);
        match kind {
            Kind::Oom => Self::OutOfMemory,
            Kind::Panic => Self::Panic,
            Kind::Signal => Self::Signal,
            Kind::Watchdog => Self::Hang,
            Kind::Power | Kind::App => Self::Unknown,
            Kind::Exit if exit == Some(Exit::Io) => Self::DiskIo,
            Kind::Exit if exit == Some(Exit::TryAgain) => Self::TemporaryFailure,
            Kind::Exit => Self::OtherExitStatus,
        }
    }

    pub fn explanation(self) -> &'static str {
        match self {
            Self::DiskFull => "The disk is full, and a node that cannot write cannot start.",
            Self::OutOfMemory => "The kernel ends it because memory runs out.",
            Self::DiskIo => {
                "The disk takes a write and does not make it durable, or cannot be read."
            }
            Self::TemporaryFailure => "It cannot start as things are, and says why in its log.",
            Self::OtherExitStatus => "It ends itself with a status.",
            Self::Panic => "The program comes upon something that it was not made for.",
            Self::Signal => {
                "A signal ends it: a bug in the program, damaged memory, or somebody on this machine."
            }
            Self::Hang => "It lives and stands still, so that its supervisor ends it.",
            Self::Unknown => "Nothing is known of why it ends.",
        }
    }

    /// The steps that the operator should take, in order.
    pub fn advice(self) -> &'static [RescueStep] {
        const DISK_FULL: &[RescueStep] = &[
            step(
                "Make room on the disk of the data directory; remove nothing under it by hand.",
                "df -h",
            ),
            START_AGAIN,
        ];
        const OUT_OF_MEMORY: &[RescueStep] = &[
            step(
                "Give it more memory, or take away what else runs in its control group.",
                "systemctl show ringfort -p MemoryMax",
            ),
            step(
                "See what it did before: the report has its memory and its last lines.",
                "ringfort crashes show ID",
            ),
            START_AGAIN,
        ];
        const DISK_IO: &[RescueStep] = &[
            step(
                "Look at the disk: the kernel says what it met.",
                "dmesg --level=err,warn",
            ),
            RUN_DOCTOR,
            step(
                "In a cluster: replace the disk and let the machine come back empty; the others give it all back.",
                "ringfort replace NAME",
            ),
            step(
                "Alone, and only where the data is lost for sure: go on without what cannot be read.",
                "ringfort doctor --accept-loss",
            ),
            START_AGAIN,
        ];
        const TEMPORARY_FAILURE: &[RescueStep] = &[
            step(
                "Read the last lines of the log: they say what is missing.",
                "ringfort rescue",
            ),
            step(
                "Check the configuration; put the one of before back where it was changed.",
                "ringfort config check",
            ),
            START_AGAIN,
        ];
        const OTHER_EXIT_STATUS: &[RescueStep] = &[
            step(
                "Read the last lines of the log and the report.",
                "ringfort crashes show ID",
            ),
            step(
                "Check the configuration; put the one of before back where it was changed.",
                "ringfort config check",
            ),
            ROLL_BACK,
            START_AGAIN,
        ];
        const PANIC_OR_SIGNAL: &[RescueStep] = &[SEND_REPORT, ROLL_BACK, RUN_DOCTOR, START_AGAIN];
        const HANG: &[RescueStep] = &[
            step(
                "Look at the disk and at what else uses it: a disk that hangs makes everything wait.",
                "dmesg --level=err,warn",
            ),
            SEND_REPORT,
            ROLL_BACK,
            START_AGAIN,
        ];

        match self {
            Self::DiskFull => DISK_FULL,
            Self::OutOfMemory => OUT_OF_MEMORY,
            Self::DiskIo => DISK_IO,
            Self::TemporaryFailure => TEMPORARY_FAILURE,
            Self::OtherExitStatus | Self::Unknown => OTHER_EXIT_STATUS,
            Self::Panic | Self::Signal => PANIC_OR_SIGNAL,
            Self::Hang => HANG,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{
        EarlyExitCounter, HEALTHY_UPTIME, LastExit, RESCUE_HANDOVER_BYTES_MAX, RescueHandover,
        RestartDecision, StartFailureCause, restart_pause,
    };
    use crate::crash::Kind;
    use ringfort_base::limits::EXITS_BEFORE_RESCUE;

    const SHORT_UPTIME: Duration = Duration::from_millis(29_999);

    fn record_exits(exits: &mut EarlyExitCounter, uptimes: &[Duration]) -> Vec<RestartDecision> {
        uptimes
            .iter()
            .map(|uptime| exits.record_exit(*uptime, 7))
            .collect()
    }

    #[test]
    fn five_consecutive_early_exits_start_the_rescue_console() {
        let mut exits = EarlyExitCounter::default();
        let pauses = [200, 1000, 2000, 4000]
            .map(|ms| RestartDecision::RestartAfter(Duration::from_millis(ms)));
        assert_eq!(record_exits(&mut exits, &[SHORT_UPTIME; 4]), pauses);
        assert_eq!(
            record_exits(&mut exits, &[SHORT_UPTIME]),
            [RestartDecision::Rescue]
        );
        assert_eq!(
            (exits.count(), exits.first_exit_ms()),
            (EXITS_BEFORE_RESCUE, 7)
        );
        let total_pause: Duration = (0..EXITS_BEFORE_RESCUE).map(restart_pause).sum();
        assert!(total_pause < Duration::from_secs(60), "{total_pause:?}");
        assert!(
            restart_pause(1000) == Duration::from_secs(5),
            "{total_pause:?}"
        );
    }

    #[test]
    fn a_healthy_run_resets_the_count_of_early_exits() {
        let mut exits = EarlyExitCounter::default();
        record_exits(&mut exits, &[SHORT_UPTIME; 4]);
        assert_eq!(
            record_exits(&mut exits, &[HEALTHY_UPTIME]),
            [RestartDecision::RestartAfter(restart_pause(0))]
        );
        assert_eq!(exits.count(), 0);
        assert!(
            record_exits(&mut exits, &[SHORT_UPTIME; 4])
                .iter()
                .all(|decision| *decision != RestartDecision::Rescue)
        );
        assert_eq!(
            record_exits(&mut exits, &[SHORT_UPTIME]),
            [RestartDecision::Rescue]
        );
    }

    #[test]
    fn after_a_rescue_every_early_exit_leads_to_rescue_until_a_healthy_run() {
        let mut exits = EarlyExitCounter::default();
        record_exits(&mut exits, &[SHORT_UPTIME; 5]);
        assert_eq!(
            record_exits(&mut exits, &[SHORT_UPTIME, Duration::ZERO]),
            [RestartDecision::Rescue; 2]
        );
        assert_eq!((exits.count(), exits.first_exit_ms()), (7, 7));
        assert_eq!(
            record_exits(&mut exits, &[HEALTHY_UPTIME, SHORT_UPTIME]),
            [RestartDecision::RestartAfter(restart_pause(0)); 2]
        );
    }

    #[test]
    fn a_handover_fits_its_limit_and_round_trips() {
        let last_exit = LastExit {
            exit_status: None,
            crash_id: None,
            kind: Kind::Exit,
            reason: "\u{0}é\"".repeat(10_000),
            at_ms: 3,
        };
        let handover = RescueHandover {
            early_exit_count: 5,
            first_exit_ms: 1,
            next_start_ms: 2,
            last_exit: Some(last_exit),
        };
        let json = handover.encode();
        assert!(json.len() <= RESCUE_HANDOVER_BYTES_MAX, "{}", json.len());
        let parsed_handover = RescueHandover::parse(&json).unwrap();
        assert_eq!(
            (
                parsed_handover.early_exit_count,
                parsed_handover.first_exit_ms,
                parsed_handover.next_start_ms
            ),
            (5, 1, 2)
        );
        assert!(
            handover.last_exit.unwrap().reason.starts_with(
                parsed_handover
                    .last_exit
                    .unwrap()
                    .reason
                    .trim_end_matches('…')
            )
        );
        assert_eq!(RescueHandover::parse(""), None);
        assert_eq!(
            RescueHandover::parse(&" ".repeat(RESCUE_HANDOVER_BYTES_MAX + 1)),
            None
        );
    }

    #[test]
    fn the_advice_depends_on_the_cause_and_always_ends_with_a_restart() {
        let classify_exit = |kind, exit_status, is_disk_full| {
            let last_exit = LastExit {
                exit_status,
                crash_id: None,
                kind,
                reason: String::new(),
                at_ms: 0,
            };
            StartFailureCause::classify(Some(&last_exit), is_disk_full)
        };
        let cases = [
            (
                classify_exit(Kind::Exit, Some(74), false),
                StartFailureCause::DiskIo,
            ),
            (
                classify_exit(Kind::Exit, Some(74), true),
                StartFailureCause::DiskFull,
            ),
            (
                classify_exit(Kind::Exit, Some(75), false),
                StartFailureCause::TemporaryFailure,
            ),
            (
                classify_exit(Kind::Exit, Some(1), false),
                StartFailureCause::OtherExitStatus,
            ),
            (
                classify_exit(Kind::Oom, None, false),
                StartFailureCause::OutOfMemory,
            ),
            (
                classify_exit(Kind::Panic, None, false),
                StartFailureCause::Panic,
            ),
            (
                classify_exit(Kind::Watchdog, None, false),
                StartFailureCause::Hang,
            ),
            (
                StartFailureCause::classify(None, false),
                StartFailureCause::Unknown,
            ),
        ];
        for (actual_cause, expected_cause) in cases {
            assert_eq!(actual_cause, expected_cause);
            assert_eq!(
                expected_cause.advice().last().unwrap().command,
                "ringfort rescue --again"
            );
        }
    }
}
