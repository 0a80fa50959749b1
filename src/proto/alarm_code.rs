//! Defines all alarm codes, with a table of their names, severities, delays and possible causes.
//! Each variant is named after the code's public name, such as `DiskFull` for `disk_full`.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

use crate::level::FormatLevel;

/// The type of an alarm. Codes of the same severity are declared in order of importance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Code {
    /// The cluster has permanently removed this node.
    Removed,
    /// Two machines use the same node id.
    Twin,
    /// A node's copy of the control state has a different history than the cluster's. The control
    /// state is the cluster configuration that Raft replicates.
    ControlDiverged,
    /// A node has lost acknowledged data, and is copying it back from other nodes.
    Recovering,
    /// The files of a running node were removed or renamed.
    FilesGone,
    DiskFull,
    /// The storage engine cannot update its index.
    IndexFailed,
    /// Too few replicas of a partition are available.
    NoQuorum,
    /// The Raft group that replicates the control state has no majority.
    NoControl,
    /// A restore was interrupted. The affected buckets refuse requests.
    RestoreUnfinished,
    /// A node fails at every start.
    CrashLoop,
    /// A node stopped responding without announcing a shutdown.
    MemberVanished,
    MemberDown,
    /// A node cannot open more files or connections.
    FilesUsedUp,
    /// A node cannot start more threads.
    ThreadsUsedUp,
    /// A node is short of memory, and stalls while pages are read back in.
    MemoryShort,
    /// A node gets too little CPU time.
    Starved,
    /// Many requests are refused because of their token.
    AccessRefused,
    /// A large share of device requests is refused.
    RequestsRefused,
    CorruptRecord,
    /// One more failure would make requests fail.
    QuorumAtRisk,
    /// A voter of the Raft group is down.
    VoterLost,
    /// The disk will be full soon.
    DiskForecast,
    /// Disk syncs take too long.
    SlowDisk,
    /// One operation of the storage index takes very long.
    IndexSlow,
    /// The storage index does not keep up with the writes.
    IndexBehind,
    /// The copying of partitions to new owners (handoff) makes no progress.
    TransferStuck,
    HandoffPaused,
    /// A node's clock is wrong, or has jumped.
    ClockSkew,
    /// A node is up, but another node cannot reach it.
    LinkBroken,
    /// A node loses its connections to other nodes repeatedly.
    LinkFlaps,
    LinkSlow,
    /// A node responds only intermittently.
    MemberFlaps,
    /// A changed configuration file is invalid, so the old configuration stays in use.
    ConfigRefused,
    /// The executable of a running node was removed or replaced.
    ProgramReplaced,
    /// A certificate expires soon.
    CertificateEnds,
    BackupFailed,
    /// The cluster has data and no recent backup.
    BackupMissing,
    /// The cluster was restored from a backup. It has not yet been promoted to replace the original
    /// cluster.
    RestoredCopy,
    /// The last run of a scheduled task did not succeed.
    TaskFailing,
    MailFailing,
    SnmpFailing,
    /// The rotation of the certificate authority is stalled, because a node cannot complete its
    /// step.
    AuthorityStuck,
    /// Single sign-on does not work.
    SignOnFailing,
    SyslogFailing,
    /// A source (a recurring import) cannot import its file.
    SourceFailed,
    /// Replication with the second site (a linked cluster) fails.
    SiteFailing,
    /// The clocks of the two sites differ.
    SiteClockSkew,
    /// A sink (an outgoing change feed) cannot deliver a bucket's changes to its receiver.
    SinkBehind,
    /// A sink's receiver has rejected changes, which are set aside (parked).
    SinkParked,
    /// An external program tried to save its state with an outdated fencing token, and was refused.
    SavesFenced,
    /// A machine cannot build or maintain its secondary indexes on JSON fields.
    IndexFailing,
    /// A stored file lacks a chunk, or the space of old uploads cannot be freed.
    FileBucketFailing,
    /// The app (JavaScript code deployed on the cluster) does not start, or many of its calls fail.
    AppFailing,
    /// The app has raised an alarm that its manifest declares.
    AppAlarm,
    /// The app's timers or jobs are late or keep failing, or the app is suspended after a restore.
    AppBehind,
    /// A machine cannot listen on the port of the app's pages.
    WebPortFailing,
    /// A queue has dead jobs: jobs that expired or used up their attempts.
    JobsDead,
    /// A queue has waiting jobs, but no worker polls it.
    QueueUnattended,
    /// The replicas of a partition remain different despite anti-entropy repair.
    CopiesDiffer,
    /// The scrub (the daily check of stored data) cannot read a partition, or has found data that
    /// differs from what was written.
    ScrubFailed,
    /// Purges of tombstones or other removals of old data keep failing.
    CleanupFailing,
    /// The log of data changes has reached its size limit, so writes are refused.
    LogFull,
    /// An upgrade has stopped, because the new release failed on a node.
    UpdateFailed,
    /// A node's launcher process or its installed executable is older than the release that the
    /// node runs.
    ProgramOutdated,
    /// The vendor's support server or release list has been unreachable for some time.
    CheckInFailing,
    /// Log lines were dropped, or the devices' last-seen times cannot be saved.
    LogDropped,
    /// A file of a backup chain is damaged or missing.
    BackupDamaged,
    /// The standby lags or could not take over, or a site of the pair is closed.
    StandbyBehind,
    /// A former primary holds writes that the new primary never received.
    UnsentWrites,
}

/// All codes, in the order of the enum.
pub const ALL_CODES: [Code; 70] = [
    Code::Removed,
    Code::Twin,
    Code::ControlDiverged,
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
    Code::BackupMissing,
    Code::RestoredCopy,
    Code::TaskFailing,
    Code::MailFailing,
    Code::SnmpFailing,
    Code::AuthorityStuck,
    Code::SignOnFailing,
    Code::SyslogFailing,
    Code::SourceFailed,
    Code::SiteFailing,
    Code::SiteClockSkew,
    Code::SinkBehind,
    Code::SinkParked,
    Code::SavesFenced,
    Code::IndexFailing,
    Code::FileBucketFailing,
    Code::AppFailing,
    Code::AppAlarm,
    Code::AppBehind,
    Code::WebPortFailing,
    Code::JobsDead,
    Code::QueueUnattended,
    Code::CopiesDiffer,
    Code::ScrubFailed,
    Code::CleanupFailing,
    Code::LogFull,
    Code::UpdateFailed,
    Code::ProgramOutdated,
    Code::CheckInFailing,
    Code::LogDropped,
    Code::BackupDamaged,
    Code::StandbyBehind,
    Code::UnsentWrites,
];

/// A bit set of codes, as sent in gossip. Each code has the same bit in all releases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CodeSet(u128);

impl CodeSet {
    /// A bit that belongs to no code. A node sets it to report that it is impaired, and that other
    /// nodes should take over its work.
    const IMPAIRED_BIT: u128 = 1 << 63;

    /// Keeps only the low 64 bits if the cluster's format level is below 4, because older peers may
    /// then decode the set as a `u64`. In postcard, a `u128` below 2^64 is encoded like a `u64`.
    #[must_use]
    pub fn for_level(self, level: FormatLevel) -> Self {
        if level >= FormatLevel::FOUR {
            self
        } else {
            Self(self.0 & u128::from(u64::MAX))
        }
    }

    #[must_use]
    pub fn with_impaired_flag(self) -> Self {
        Self(self.0 | Self::IMPAIRED_BIT)
    }

    pub fn is_impaired(self) -> bool {
        self.0 & Self::IMPAIRED_BIT != 0
    }

    /// The codes in the set. Bits that this release does not know are skipped.
    pub fn iter(self) -> impl Iterator<Item = Code> {
        ALL_CODES
            .into_iter()
            .filter(move |code| self.0 & code.mask() != 0)
    }
}

impl FromIterator<Code> for CodeSet {
    fn from_iter<I: IntoIterator<Item = Code>>(codes: I) -> Self {
        Self(codes.into_iter().fold(0, |set, code| set | code.mask()))
    }
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Requests fail, or data is in danger.
    Critical,
    Warning,
}

/// How long a condition must be present to raise an alarm, and how long it must be absent to clear
/// the alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AlarmDelays {
    pub raise_ms: u64,
    pub clear_ms: u64,
}

/// The properties of one code. The methods of [`Code`] explain the fields.
struct CodeProperties {
    bit_index: u8,
    name: &'static str,
    description: &'static str,
    severity: Severity,
    delays: AlarmDelays,
    possible_causes: &'static [Code],
}

fn warning(bit_index: u8, name: &'static str, description: &'static str) -> CodeProperties {
    let delays = AlarmDelays {
        raise_ms: 0,
        clear_ms: 0,
    };
    CodeProperties {
        bit_index,
        name,
        description,
        severity: Severity::Warning,
        delays,
        possible_causes: &[],
    }
}

fn critical(bit_index: u8, name: &'static str, description: &'static str) -> CodeProperties {
    CodeProperties {
        severity: Severity::Critical,
        ..warning(bit_index, name, description)
    }
}

impl CodeProperties {
    fn with_delays_ms(self, raise_ms: u64, clear_ms: u64) -> Self {
        Self {
            delays: AlarmDelays { raise_ms, clear_ms },
            ..self
        }
    }

    fn caused_by(self, possible_causes: &'static [Code]) -> Self {
        Self {
            possible_causes,
            ..self
        }
    }
}

impl Code {
    #[expect(
        clippy::too_many_lines,
        reason = "a table, and a match so that no code lacks its row"
    )]
    fn properties(self) -> CodeProperties {
        match self {
            Self::Removed => critical(
                0,
                "removed",
                "was removed from the cluster and cannot come back",
            ),
            // This code and several below have a clear delay of 2 s. The delay lets a returning
            // node respond once or twice before its alarm clears.
            Self::Twin => critical(
                1,
                "twin",
                "runs twice: two machines have a copy of its data",
            )
            .with_delays_ms(0, 2_000),
            Self::ControlDiverged => critical(
                64,
                "control_diverged",
                "has another history of the control state than the cluster",
            ),
            Self::Recovering => critical(
                2,
                "recovering",
                "lost data that it had confirmed, and gets it back from the others",
            )
            .caused_by(&[Self::CorruptRecord]),
            Self::FilesGone => critical(
                3,
                "files_gone",
                "lost its files: they were removed or renamed while it runs",
            ),
            Self::DiskFull => critical(4, "disk_full", "has no room for new data")
                .caused_by(&[Self::DiskForecast]),
            Self::IndexFailed => {
                critical(5, "index_failed", "cannot update its index").caused_by(&[Self::FilesGone])
            }
            // The raise delay avoids false alarms while a starting node connects to the others, or
            // while voters or partition owners change. The same applies to `NoControl`.
            Self::NoQuorum => critical(
                6,
                "no_quorum",
                "refuses some requests: too few machines with their data are up",
            )
            .with_delays_ms(1_000, 2_000)
            .caused_by(&[
                Self::MemberDown,
                Self::Recovering,
                Self::Twin,
                Self::LinkBroken,
            ]),
            Self::NoControl => critical(
                7,
                "no_control",
                "cannot change settings: too few machines are up",
            )
            .with_delays_ms(1_000, 2_000)
            .caused_by(&[Self::MemberDown, Self::Recovering]),
            Self::CrashLoop => {
                warning(8, "crash_loop", "fails at every start").with_delays_ms(0, 2_000)
            }
            Self::MemberVanished => warning(9, "member_vanished", "fell silent without a word")
                .with_delays_ms(0, 2_000)
                .caused_by(&[Self::MemberFlaps]),
            Self::MemberDown => warning(10, "member_down", "is down")
                .with_delays_ms(0, 2_000)
                .caused_by(&[Self::CrashLoop, Self::MemberVanished, Self::MemberFlaps]),
            // The raise delay ignores a single burst of connections. A real shortage recurs.
            Self::FilesUsedUp => {
                critical(11, "files_used_up", "can open no more files or connections")
                    .with_delays_ms(2_000, 30_000)
            }
            // No raise delay, because the condition is already measured over a minute.
            Self::ThreadsUsedUp => critical(
                32,
                "threads_used_up",
                "gets no more threads from the system",
            ),
            Self::MemoryShort => {
                warning(34, "memory_short", "is short of memory").with_delays_ms(0, 30_000)
            }
            // The raise delay ignores brief load spikes. `MemoryShort` is a possible cause, because
            // a process that stalls on paging is also scheduled late.
            Self::Starved => warning(12, "starved", "gets too little processor time")
                .with_delays_ms(5_000, 30_000)
                .caused_by(&[Self::MemoryShort]),
            // No raise delay, because the refusals are already counted over a minute.
            Self::AccessRefused => warning(
                13,
                "access_refused",
                "refuses requests because of their token",
            )
            .with_delays_ms(0, 10_000),
            // No raise delay, because the refusals are already counted over a minute.
            Self::RequestsRefused => warning(28, "requests_refused", "refuses many requests")
                .with_delays_ms(0, 10_000)
                .caused_by(&[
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
                ]),
            // Requests read the corrupt record only occasionally, so the alarm clears only after a
            // minute without such a read.
            Self::CorruptRecord => critical(
                14,
                "corrupt_record",
                "found stored data that it cannot read",
            )
            .with_delays_ms(0, 60_000)
            .caused_by(&[Self::FilesGone]),
            Self::QuorumAtRisk => warning(
                15,
                "quorum_at_risk",
                "would refuse some requests after one more failure",
            )
            .with_delays_ms(1_500, 3_000)
            .caused_by(&[
                Self::MemberDown,
                Self::Recovering,
                Self::Twin,
                Self::LinkBroken,
            ]),
            Self::VoterLost => {
                warning(16, "voter_lost", "lacks a machine that decides on settings")
                    .with_delays_ms(1_500, 3_000)
                    .caused_by(&[Self::MemberDown, Self::Recovering])
            }
            Self::DiskForecast => {
                warning(17, "disk_forecast", "will have no room for new data soon")
                    .with_delays_ms(120_000, 600_000)
            }
            Self::SlowDisk => warning(18, "slow_disk", "has a slow disk")
                .with_delays_ms(10_000, 60_000)
                .caused_by(&[Self::ThreadsUsedUp, Self::MemoryShort, Self::Starved]),
            Self::IndexSlow => warning(19, "index_slow", "is held up by its index")
                .with_delays_ms(0, 5_000)
                .caused_by(&[Self::IndexFailed, Self::DiskFull, Self::SlowDisk]),
            Self::IndexBehind => warning(
                20,
                "index_behind",
                "gets writes faster than it can index them",
            )
            .with_delays_ms(2_000, 10_000)
            .caused_by(&[Self::IndexFailed, Self::DiskFull, Self::SlowDisk]),
            Self::TransferStuck => {
                warning(21, "transfer_stuck", "waits for data that does not come")
                    .with_delays_ms(0, 10_000)
                    .caused_by(&[Self::MemberDown, Self::DiskFull, Self::SlowDisk])
            }
            Self::HandoffPaused => warning(22, "handoff_paused", "has the copying of data paused"),
            // No raise delay, so that a clock jump is reported at once. For skew between nodes, the
            // detecting code applies its own delay.
            Self::ClockSkew => warning(23, "clock_skew", "has a wrong clock, or one that was set")
                .with_delays_ms(0, 15_000),
            // The raise delay ignores a broken connection that is restored within a second or two.
            Self::LinkBroken => warning(
                24,
                "link_broken",
                "is up, and another machine cannot reach it",
            )
            .with_delays_ms(5_000, 5_000),
            // No raise delay, because the disconnects are already counted over a minute.
            Self::LinkFlaps => warning(31, "link_flaps", "loses its connections again and again")
                .with_delays_ms(0, 10_000)
                .caused_by(&[Self::MemberFlaps]),
            Self::LinkSlow => warning(30, "link_slow", "has a slow connection")
                .with_delays_ms(5_000, 15_000)
                .caused_by(&[Self::ThreadsUsedUp, Self::MemoryShort, Self::Starved]),
            // No raise delay, because the condition is already counted over a minute.
            Self::MemberFlaps => warning(25, "member_flaps", "answers only now and then")
                .with_delays_ms(0, 10_000)
                .caused_by(&[Self::ThreadsUsedUp, Self::MemoryShort, Self::Starved]),
            Self::ConfigRefused => warning(
                29,
                "config_refused",
                "did not accept its last configuration",
            ),
            // The raise delay avoids a false alarm during an upgrade, which replaces the executable
            // and then restarts the node.
            Self::ProgramReplaced => warning(
                33,
                "program_replaced",
                "runs a program whose file was replaced or removed",
            )
            .with_delays_ms(10_000, 0),
            Self::CertificateEnds => {
                warning(26, "certificate_ends", "has a certificate that ends soon")
            }
            Self::BackupFailed => warning(35, "backup_failed", "could not make its backup"),
            Self::BackupDamaged => warning(68, "backup_damaged", "found a damaged backup"),
            Self::StandbyBehind => {
                warning(69, "standby_behind", "is not ready for the loss of a site")
                    .with_delays_ms(30_000, 0)
            }
            Self::UnsentWrites => warning(
                70,
                "unsent_writes",
                "holds writes that the primary never received",
            ),
            Self::BackupMissing => warning(65, "backup_missing", "has no recent backup")
                .caused_by(&[Self::BackupFailed]),
            Self::RestoredCopy => warning(
                66,
                "restored_copy",
                "is a restored copy, and calls no server",
            ),
            // The raise delay ignores a single failure of a task that runs every few seconds.
            Self::TaskFailing => {
                warning(46, "task_failing", "has a task that fails").with_delays_ms(20_000, 0)
            }
            Self::MailFailing => warning(47, "mail_failing", "cannot send mail"),
            // The raise delay avoids a false alarm during a restart of `snmpd`.
            Self::SnmpFailing => {
                warning(48, "snmp_failing", "cannot reach its snmpd").with_delays_ms(60_000, 0)
            }
            Self::AuthorityStuck => warning(
                57,
                "authority_stuck",
                "holds up the new certificate authority",
            )
            .with_delays_ms(60_000, 0),
            Self::SignOnFailing => warning(56, "sign_on_failing", "cannot offer single sign-on")
                .with_delays_ms(60_000, 0),
            Self::SyslogFailing => {
                warning(55, "syslog_failing", "cannot send to its syslog server")
                    .with_delays_ms(60_000, 0)
            }
            Self::SourceFailed => warning(38, "source_failed", "cannot import from a source"),
            Self::SinkBehind => warning(39, "sink_behind", "cannot deliver changes"),
            Self::SinkParked => {
                warning(40, "sink_parked", "holds changes that a receiver rejected")
            }
            Self::IndexFailing => {
                warning(45, "index_failing", "cannot build its indexes on fields")
                    .with_delays_ms(15_000, 0)
            }
            Self::FileBucketFailing => warning(
                49,
                "file_bucket_failing",
                "has a problem with a file bucket",
            ),
            Self::AppFailing => warning(50, "app_failing", "has an app that fails"),
            Self::AppBehind => warning(
                52,
                "app_behind",
                "has an app that is held, or whose work is late",
            ),
            Self::WebPortFailing => warning(61, "web_port_failing", "cannot serve the app's pages"),
            Self::JobsDead => warning(53, "jobs_dead", "has a queue with dead jobs"),
            Self::QueueUnattended => warning(
                54,
                "queue_unattended",
                "has a queue that no worker takes from",
            ),
            Self::CopiesDiffer => warning(
                58,
                "copies_differ",
                "has data that stays different from its other copies",
            )
            .caused_by(&[Self::DiskFull, Self::CorruptRecord]),
            Self::ScrubFailed => {
                warning(59, "scrub_failed", "has data that failed the daily scrub")
                    .caused_by(&[Self::FilesGone, Self::DiskFull])
            }
            Self::CleanupFailing => {
                warning(60, "cleanup_failing", "cannot free the space of old data").caused_by(&[
                    Self::CorruptRecord,
                    Self::DiskFull,
                    Self::IndexFailed,
                ])
            }
            Self::AppAlarm => warning(51, "app_alarm", "has an alarm from its app"),
            Self::SavesFenced => warning(
                44,
                "saves_fenced",
                "refused a save from a program that had lost its id",
            ),
            Self::LogFull => critical(
                41,
                "log_full",
                "refuses writes because its change log is full",
            ),
            Self::SiteFailing => warning(
                42,
                "site_failing",
                "cannot exchange changes with its second site",
            ),
            Self::SiteClockSkew => warning(
                43,
                "site_clock_skew",
                "has another time than its second site",
            )
            .with_delays_ms(0, 15_000),
            Self::RestoreUnfinished => {
                critical(37, "restore_unfinished", "did not finish a restore")
            }
            Self::UpdateFailed => warning(36, "update_failed", "has stopped an update"),
            Self::ProgramOutdated => {
                warning(67, "program_outdated", "has an outdated installed program")
            }
            Self::CheckInFailing => {
                warning(62, "check_in_failing", "cannot check in with the vendor")
            }
            // Dropped records are counted only periodically, so the alarm clears only after a
            // minute without drops.
            Self::LogDropped => warning(27, "log_dropped", "loses diagnostic records")
                .with_delays_ms(0, 60_000)
                .caused_by(&[Self::DiskFull, Self::SlowDisk]),
        }
    }

    pub fn name(self) -> &'static str {
        self.properties().name
    }

    /// A verb phrase that follows the node's name, such as "is down".
    pub fn description(self) -> &'static str {
        self.properties().description
    }

    /// Summarizes the alarm in one sentence, without a full stop. The sentence is about the named
    /// node, or about the whole cluster if `node_name` is `None`.
    pub fn summary(self, node_name: Option<&str>) -> String {
        match (self, node_name) {
            (Self::MemberVanished, Some(node_name)) => format!("{node_name} is down"),
            (Self::VoterLost, Some(node_name)) => {
                format!("{node_name} cannot take part in changes of settings")
            }
            (Self::AccessRefused, _) => "Requests are refused because of their token".to_owned(),
            (Self::RequestsRefused, _) => "Many requests are refused".to_owned(),
            (Self::TaskFailing, None) => "A task fails".to_owned(),
            (_, Some(node_name)) => format!("{node_name} {}", self.description()),
            (Self::NoQuorum, None) => {
                "Some requests are refused: too few machines with their data are up".to_owned()
            }
            (Self::NoControl, None) => {
                "Settings cannot be changed: too few machines are up".to_owned()
            }
            (Self::QuorumAtRisk, None) => "One more failure would stop some requests".to_owned(),
            (Self::HandoffPaused, None) => {
                "The copying of data between machines is paused".to_owned()
            }
            (_, None) => format!("The cluster {}", self.description()),
        }
    }

    /// Whether the alarm concerns how the cluster is used, rather than a faulty machine. Show such
    /// an alarm with the text of its cause, because the code does not say which token, bucket or
    /// job is affected.
    pub fn is_about_usage(self) -> bool {
        matches!(
            self,
            Self::AccessRefused
                | Self::RequestsRefused
                | Self::BackupFailed
                | Self::BackupMissing
                | Self::BackupDamaged
                | Self::RestoredCopy
                | Self::TaskFailing
                | Self::MailFailing
                | Self::CheckInFailing
                | Self::SnmpFailing
                | Self::AuthorityStuck
                | Self::SignOnFailing
                | Self::SyslogFailing
                | Self::SourceFailed
                | Self::SiteFailing
                | Self::StandbyBehind
                | Self::UnsentWrites
                | Self::SinkBehind
                | Self::SinkParked
        )
    }

    /// Whether several machines that raise this alarm together usually share one external cause.
    pub fn has_common_cause(self) -> bool {
        (self.is_about_usage() && !matches!(self, Self::SnmpFailing | Self::AuthorityStuck))
            || matches!(
                self,
                Self::LogFull
                    | Self::AppFailing
                    | Self::AppBehind
                    | Self::SavesFenced
                    | Self::FileBucketFailing
                    | Self::CertificateEnds
            )
    }

    pub fn from_name(name: &str) -> Option<Self> {
        ALL_CODES.into_iter().find(|code| code.name() == name)
    }

    /// The code's bit mask in a [`CodeSet`]. A new code takes the next free bit, and no bit is
    /// reused.
    fn mask(self) -> u128 {
        1 << self.properties().bit_index
    }

    pub fn severity(self) -> Severity {
        self.properties().severity
    }

    /// The delays for raising and clearing the alarm. A condition that is already measured over a
    /// period usually has no raise delay, and a yes-or-no state usually has no clear delay.
    pub fn delays(self) -> AlarmDelays {
        self.properties().delays
    }

    /// The alarms that can cause this alarm, the likeliest first.
    pub fn possible_causes(self) -> &'static [Self] {
        self.properties().possible_causes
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
    use super::{ALL_CODES, Code, CodeSet};
    use crate::level::FormatLevel;

    #[test]
    fn below_format_level_four_a_code_set_decodes_as_u64() {
        let set = CodeSet::from_iter([Code::DiskFull, Code::ControlDiverged]).with_impaired_flag();
        let bytes = postcard::to_vec(&set.for_level(FormatLevel::OLDEST)).unwrap();

        assert_eq!(postcard::from_bytes::<u64>(&bytes), Ok(1 << 63 | 1 << 4));
        assert_eq!(set.for_level(FormatLevel::FOUR), set);
    }

    #[test]
    fn each_code_has_a_unique_bit_and_unknown_bits_are_skipped() {
        for (index, code) in ALL_CODES.into_iter().enumerate() {
            assert_eq!(
                CodeSet::from_iter([code]).iter().collect::<Vec<_>>(),
                [code]
            );
            assert!(
                ALL_CODES[..index]
                    .iter()
                    .all(|other| other.mask() != code.mask()),
                "{code}"
            );
        }
        assert_eq!(
            CodeSet::from_iter(ALL_CODES).iter().collect::<Vec<_>>(),
            ALL_CODES
        );
        assert_eq!(
            CodeSet(1 << 63 | Code::DiskFull.mask())
                .iter()
                .collect::<Vec<_>>(),
            [Code::DiskFull]
        );
    }
}
