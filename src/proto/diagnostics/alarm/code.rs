//! The alarm codes form a closed set. One row for each code gives its name, severity, delays and possible causes.

use std::fmt;

use serde::{Deserialize, Serialize, Serializer};

/// Of what kind an alarm is. In order of how much it matters, within a severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Code {
    /// The cluster refuses this node for ever.
    Removed,
    /// Two machines show the number of one node.
    Twin,
    /// A node has lost what it had acked.
    Recovering,
    /// The files of a running node were removed or renamed.
    FilesGone,
    /// There is no room for new data.
    DiskFull,
    /// The index does not take changes.
    IndexFailed,
    /// A partition has too few owners.
    NoQuorum,
    /// The control group has no majority.
    NoControl,
    /// A restore was interrupted, and its buckets are closed.
    RestoreUnfinished,
    /// A node fails at every start.
    CrashLoop,
    /// A node fell silent without a word.
    MemberVanished,
    MemberDown,
    /// A node can open no more files or connections.
    FilesUsedUp,
    /// A node gets no more threads from the system.
    ThreadsUsedUp,
    /// A node waits for memory that is on a disk.
    MemoryShort,
    /// A node gets too little of its processor.
    Starved,
    /// Many requests are refused for their token.
    AccessRefused,
    /// Much of what devices ask is refused.
    RequestsRefused,
    /// What was stored cannot be read.
    CorruptRecord,
    /// One more loss, and requests are refused.
    QuorumAtRisk,
    /// A voter of the control group is not there.
    VoterLost,
    /// There will be no room soon.
    DiskForecast,
    /// The disk takes long for a sync.
    SlowDisk,
    /// The index hangs on one step.
    IndexSlow,
    /// The index does not keep up.
    IndexBehind,
    /// What moves does not move.
    TransferStuck,
    /// Somebody let what moves wait.
    HandoffPaused,
    /// A node's clock is wrong, or was set.
    ClockSkew,
    /// A node is there and is not reached.
    LinkBroken,
    /// Connections to a node break off again and again.
    LinkFlaps,
    /// A node is reached slowly.
    LinkSlow,
    /// A node answers only now and then.
    MemberFlaps,
    /// What was configured last was not taken.
    ConfigRefused,
    /// The program of a running node was removed or replaced.
    ProgramReplaced,
    /// A certificate is near its end.
    CertificateEnds,
    /// A node could not make its backup.
    BackupFailed,
    /// The last run of a task did not succeed.
    TaskFailing,
    /// A node cannot send its mail.
    MailFailing,
    /// A node does not reach its `snmpd`.
    SnmpFailing,
    /// A source cannot import its file.
    SourceFailed,
    /// The link to the second site does not work.
    SiteFailing,
    /// The clocks of the two sites differ.
    SiteClockSkew,
    /// Changes have waited longer than their sink allows.
    SinkBehind,
    /// A receiver has rejected changes.
    SinkParked,
    /// A program saved an id of a register under an old fence.
    SavesFenced,
    /// A machine cannot build or keep its indexes on fields.
    IndexFailing,
    /// The change log has reached its limit.
    LogFull,
    /// A new release failed on a node.
    UpdateFailed,
    /// Lines of the log were dropped.
    LogDropped,
}

/// All of them, in their order.
pub const CODES: [Code; 49] = [
    Code::Removed,
    Code::Twin,
    Code::Recovering,
    Code::FilesGone,
    Code::DiskFull,
    Code::IndexFailed,
    Code::NoQuorum,
    Code::NoControl,
    Code::RestoreUnfinished,
    Code::CrashLoop,
    Code::MemberVanished,
    Code::MemberDown,
    Code::FilesUsedUp,
    Code::ThreadsUsedUp,
    Code::MemoryShort,
    Code::Starved,
    Code::AccessRefused,
    Code::RequestsRefused,
    Code::CorruptRecord,
    Code::QuorumAtRisk,
    Code::VoterLost,
    Code::DiskForecast,
    Code::SlowDisk,
    Code::IndexSlow,
    Code::IndexBehind,
    Code::TransferStuck,
    Code::HandoffPaused,
    Code::ClockSkew,
    Code::LinkBroken,
    Code::LinkFlaps,
    Code::LinkSlow,
    Code::MemberFlaps,
    Code::ConfigRefused,
    Code::ProgramReplaced,
    Code::CertificateEnds,
    Code::BackupFailed,
    Code::TaskFailing,
    Code::MailFailing,
    Code::SnmpFailing,
    Code::SourceFailed,
    Code::SiteFailing,
    Code::SiteClockSkew,
    Code::SinkBehind,
    Code::SinkParked,
    Code::SavesFenced,
    Code::IndexFailing,
    Code::LogFull,
    Code::UpdateFailed,
    Code::LogDropped,
];

/// Some of them, as nodes tell each other: a bit for each, which stays the same in all releases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CodeSet(u64);

impl CodeSet {
    /// Those in it that this release knows, in their order.
    pub fn iter(self) -> impl Iterator<Item = Code> {
        CODES.into_iter().filter(move |code| self.0 & code.bit() != 0)
    }
}

impl FromIterator<Code> for CodeSet {
    fn from_iter<I: IntoIterator<Item = Code>>(codes: I) -> Self {
        Self(codes.into_iter().fold(0, |set, code| set | code.bit()))
    }
}

/// How bad it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Somebody is refused, or data is in danger.
    Critical,
    Warning,
}

/// How long something has to stand before it is an alarm, and to be gone before it is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Patience {
    /// Milliseconds before it is raised.
    pub raise_ms: u64,
    /// Milliseconds before it is cleared.
    pub clear_ms: u64,
}

/// The properties of one code. The methods of [`Code`] explain the fields.
struct Row {
    bit: u8,
    name: &'static str,
    says: &'static str,
    severity: Severity,
    patience: Patience,
    follows_from: &'static [Code],
}

fn warning(bit: u8, name: &'static str, says: &'static str) -> Row {
    let patience = Patience { raise_ms: 0, clear_ms: 0 };
    Row { bit, name, says, severity: Severity::Warning, patience, follows_from: &[] }
}

fn critical(bit: u8, name: &'static str, says: &'static str) -> Row {
    Row { severity: Severity::Critical, ..warning(bit, name, says) }
}

impl Row {
    fn patience_ms(self, raise_ms: u64, clear_ms: u64) -> Self {
        Self { patience: Patience { raise_ms, clear_ms }, ..self }
    }

    fn causes(self, follows_from: &'static [Code]) -> Self {
        Self { follows_from, ..self }
    }
}

impl Code {
    #[expect(clippy::too_many_lines, reason = "a table, and a match so that no code lacks its row")]
    fn row(self) -> Row {
        match self {
            Self::Removed => critical(0, "removed", "was removed from the cluster and cannot come back"),
            // Who comes back is heard once or twice before it is sure.
            Self::Twin => critical(1, "twin", "runs twice: two machines have a copy of its data").patience_ms(0, 2_000),
            Self::Recovering => {
                critical(2, "recovering", "lost data that it had confirmed, and gets it back from the others")
                    .causes(&[Self::CorruptRecord])
            }
            Self::FilesGone => critical(3, "files_gone", "lost its files: they were removed or renamed while it runs"),
            Self::DiskFull => critical(4, "disk_full", "has no room for new data").causes(&[Self::DiskForecast]),
            Self::IndexFailed => critical(5, "index_failed", "cannot update its index").causes(&[Self::FilesGone]),
            // A node that starts has not heard the others yet; a change of voters or owners takes a moment.
            Self::NoQuorum => {
                critical(6, "no_quorum", "refuses some requests: too few machines with their data are up")
                    .patience_ms(1_000, 2_000)
                    .causes(&[Self::MemberDown, Self::Recovering, Self::Twin, Self::LinkBroken])
            }
            // A node that starts has not heard the others yet; a change of voters or owners takes a moment.
            Self::NoControl => critical(7, "no_control", "cannot change settings: too few machines are up")
                .patience_ms(1_000, 2_000)
                .causes(&[Self::MemberDown, Self::Recovering]),
            // Who comes back is heard once or twice before it is sure.
            Self::CrashLoop => warning(8, "crash_loop", "fails at every start").patience_ms(0, 2_000),
            // Who comes back is heard once or twice before it is sure.
            Self::MemberVanished => warning(9, "member_vanished", "fell silent without a word")
                .patience_ms(0, 2_000)
                .causes(&[Self::MemberFlaps]),
            // Who comes back is heard once or twice before it is sure.
            Self::MemberDown => warning(10, "member_down", "is down").patience_ms(0, 2_000).causes(&[
                Self::CrashLoop,
                Self::MemberVanished,
                Self::MemberFlaps,
            ]),
            // One burst of connections is none; it is met again and again where it is one.
            Self::FilesUsedUp => {
                critical(11, "files_used_up", "can open no more files or connections").patience_ms(2_000, 30_000)
            }
            // Judged over a minute.
            Self::ThreadsUsedUp => critical(32, "threads_used_up", "gets no more threads from the system"),
            Self::MemoryShort => warning(34, "memory_short", "is short of memory").patience_ms(0, 30_000),
            // A moment's load is none. Who waits for memory runs late.
            Self::Starved => warning(12, "starved", "gets too little processor time")
                .patience_ms(5_000, 30_000)
                .causes(&[Self::MemoryShort]),
            // Counted over a minute.
            Self::AccessRefused => {
                warning(13, "access_refused", "refuses requests because of their token").patience_ms(0, 10_000)
            }
            // Counted over a minute.
            Self::RequestsRefused => {
                warning(28, "requests_refused", "refuses requests of devices").patience_ms(0, 10_000).causes(&[
                    Self::FilesGone,
                    Self::DiskFull,
                    Self::IndexFailed,
                    Self::NoQuorum,
                    Self::NoControl,
                    Self::Recovering,
                    Self::IndexBehind,
                    Self::ThreadsUsedUp,
                    Self::MemoryShort,
                    Self::Starved,
                ])
            }
            // Found by a request now and then: it stands until nobody has met it for long.
            Self::CorruptRecord => critical(14, "corrupt_record", "found stored data that it cannot read")
                .patience_ms(0, 600_000)
                .causes(&[Self::FilesGone]),
            Self::QuorumAtRisk => warning(15, "quorum_at_risk", "would refuse some requests after one more failure")
                .patience_ms(1_500, 3_000)
                .causes(&[Self::MemberDown, Self::Recovering, Self::Twin, Self::LinkBroken]),
            Self::VoterLost => warning(16, "voter_lost", "lacks a machine that decides on settings")
                .patience_ms(1_500, 3_000)
                .causes(&[Self::MemberDown, Self::Recovering]),
            Self::DiskForecast => {
                warning(17, "disk_forecast", "will have no room for new data soon").patience_ms(120_000, 600_000)
            }
            Self::SlowDisk => warning(18, "slow_disk", "has a slow disk").patience_ms(10_000, 60_000).causes(&[
                Self::ThreadsUsedUp,
                Self::MemoryShort,
                Self::Starved,
            ]),
            Self::IndexSlow => warning(19, "index_slow", "is held up by its index").patience_ms(0, 5_000).causes(&[
                Self::IndexFailed,
                Self::DiskFull,
                Self::SlowDisk,
            ]),
            Self::IndexBehind => warning(20, "index_behind", "gets writes faster than it can index them")
                .patience_ms(2_000, 10_000)
                .causes(&[Self::IndexFailed, Self::DiskFull, Self::SlowDisk]),
            Self::TransferStuck => warning(21, "transfer_stuck", "waits for data that does not come")
                .patience_ms(0, 10_000)
                .causes(&[Self::MemberDown, Self::DiskFull, Self::SlowDisk]),
            Self::HandoffPaused => warning(22, "handoff_paused", "has the copying of data paused"),
            // A jump is one at once; whether clocks differ is judged by who finds it.
            Self::ClockSkew => {
                warning(23, "clock_skew", "has a wrong clock, or one that was set").patience_ms(0, 15_000)
            }
            // A connection that broke is made anew within a second or two.
            Self::LinkBroken => {
                warning(24, "link_broken", "is up, and another machine cannot reach it").patience_ms(5_000, 5_000)
            }
            // Counted over a minute: it comes and goes with that.
            Self::LinkFlaps => warning(31, "link_flaps", "loses its connections again and again")
                .patience_ms(0, 10_000)
                .causes(&[Self::MemberFlaps]),
            Self::LinkSlow => warning(30, "link_slow", "has a slow connection").patience_ms(5_000, 15_000).causes(&[
                Self::ThreadsUsedUp,
                Self::MemoryShort,
                Self::Starved,
            ]),
            // Counted over a minute: it comes and goes with that.
            Self::MemberFlaps => warning(25, "member_flaps", "answers only now and then")
                .patience_ms(0, 10_000)
                .causes(&[Self::ThreadsUsedUp, Self::MemoryShort, Self::Starved]),
            Self::ConfigRefused => warning(29, "config_refused", "did not accept its last configuration"),
            // Whoever updates it starts it anew in a moment.
            Self::ProgramReplaced => {
                warning(33, "program_replaced", "runs a program whose file was replaced or removed")
                    .patience_ms(10_000, 0)
            }
            Self::CertificateEnds => warning(26, "certificate_ends", "has a certificate that ends soon"),
            Self::BackupFailed => warning(35, "backup_failed", "could not make its backup"),
            // A task that runs every few seconds may fail once.
            Self::TaskFailing => warning(46, "task_failing", "has a task that fails").patience_ms(20_000, 0),
            Self::MailFailing => warning(47, "mail_failing", "cannot send mail"),
            // `snmpd` may be restarting.
            Self::SnmpFailing => warning(48, "snmp_failing", "cannot reach its snmpd").patience_ms(60_000, 0),
            Self::SourceFailed => warning(38, "source_failed", "cannot import from a source"),
            Self::SinkBehind => warning(39, "sink_behind", "cannot deliver changes"),
            Self::SinkParked => warning(40, "sink_parked", "holds changes that a receiver rejected"),
            Self::IndexFailing => {
                warning(45, "index_failing", "cannot build its indexes on fields").patience_ms(15_000, 0)
            }
            Self::SavesFenced => warning(44, "saves_fenced", "refused a save from a program that had lost its id"),
            Self::LogFull => critical(41, "log_full", "refuses writes because its change log is full"),
            Self::SiteFailing => warning(42, "site_failing", "cannot exchange changes with its second site"),
            Self::SiteClockSkew => {
                warning(43, "site_clock_skew", "has another time than its second site").patience_ms(0, 15_000)
            }
            Self::RestoreUnfinished => critical(37, "restore_unfinished", "did not finish a restore"),
            Self::UpdateFailed => warning(36, "update_failed", "went back to its old release"),
            // Counted now and then: a storm is over when there was none for a minute.
            Self::LogDropped => warning(27, "log_dropped", "drops lines of its log")
                .patience_ms(0, 60_000)
                .causes(&[Self::DiskFull, Self::SlowDisk]),
        }
    }

    /// The name for programs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.row().name
    }

    /// What it says of the node that it is about, behind the node's name.
    #[must_use]
    pub fn says(self) -> &'static str {
        self.row().says
    }

    /// It in one sentence without a full stop, of the machine with this name or of all together.
    #[must_use]
    pub fn summary(self, name: Option<&str>) -> String {
        match (self, name) {
            (Self::MemberVanished, Some(name)) => format!("{name} is down"),
            (Self::VoterLost, Some(name)) => format!("{name} cannot take part in changes of settings"),
            (Self::AccessRefused, _) => "Requests are refused because of their token".to_owned(),
            (Self::RequestsRefused, _) => "Requests of devices are refused".to_owned(),
            (Self::TaskFailing, None) => "A task fails".to_owned(),
            (_, Some(name)) => format!("{name} {}", self.says()),
            (Self::NoQuorum, None) => "Some requests are refused: too few machines with their data are up".to_owned(),
            (Self::NoControl, None) => "Settings cannot be changed: too few machines are up".to_owned(),
            (Self::QuorumAtRisk, None) => "One more failure would stop some requests".to_owned(),
            (Self::HandoffPaused, None) => "The copying of data between machines is paused".to_owned(),
            (_, None) => format!("The cluster {}", self.says()),
        }
    }

    /// Whether it concerns how the cluster is used, not a fault of a machine. Only its cause names the token, bucket or job.
    #[must_use]
    pub fn is_of_use(self) -> bool {
        matches!(
            self,
            Self::AccessRefused
                | Self::RequestsRefused
                | Self::BackupFailed
                | Self::TaskFailing
                | Self::MailFailing
                | Self::SnmpFailing
                | Self::SourceFailed
                | Self::SiteFailing
                | Self::SinkBehind
                | Self::SinkParked
        )
    }

    /// The one of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        CODES.into_iter().find(|code| code.name() == name)
    }

    /// In a [`CodeSet`]: a new code takes the next number, and no number is used again.
    fn bit(self) -> u64 {
        1 << self.row().bit
    }

    /// How bad it is.
    #[must_use]
    pub fn severity(self) -> Severity {
        self.row().severity
    }

    /// What was judged patiently before it is found is raised at once, and what is no matter of degree is over at once.
    #[must_use]
    pub fn patience(self) -> Patience {
        self.row().patience
    }

    /// What it may follow from, the likeliest first.
    #[must_use]
    pub fn follows_from(self) -> &'static [Self] {
        self.row().follows_from
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl Severity {
    /// The name for programs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::{CODES, Code, CodeSet};

    #[test]
    fn each_code_has_a_bit_of_its_own_and_what_is_not_known_is_left_out() {
        for (at, code) in CODES.into_iter().enumerate() {
            assert_eq!(CodeSet::from_iter([code]).iter().collect::<Vec<_>>(), [code]);
            assert!(CODES[..at].iter().all(|other| other.bit() != code.bit()), "{code}");
        }
        assert_eq!(CodeSet::from_iter(CODES).iter().collect::<Vec<_>>(), CODES);
        assert_eq!(CodeSet(1 << 63 | Code::DiskFull.bit()).iter().collect::<Vec<_>>(), [Code::DiskFull]);
    }
}
