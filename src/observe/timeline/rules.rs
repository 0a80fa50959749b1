//! Lists the possible causes of each kind of event and of each alarm in the cluster's timeline. The
//! parent module searches the timeline for an entry that matches one of these rules.

use super::{CauseRule, TimelineEntry};
use crate::event::Kind;
use ringfort_proto::alarm_code::Code;

/// The possible causes of `effect`, in the order in which they are tried.
pub(super) fn possible_causes(effect: &TimelineEntry) -> Vec<CauseRule> {
    let Some(kind) = effect.kind() else {
        return Vec::new();
    };
    match kind {
        Kind::AlarmRaised => effect.code().map_or_else(Vec::new, rules_for_raised_alarm),
        Kind::AlarmCleared => effect.code().map_or_else(Vec::new, rules_for_cleared_alarm),
        Kind::MemberDown => vec![
            CauseRule::crash(),
            CauseRule::on_same_node(Kind::MemberStopping),
            CauseRule::on_same_node(Kind::NodeStopped),
            CauseRule::reported_late(Kind::MemberAddressChanged),
        ],
        Kind::MemberAddressChanged => vec![CauseRule::start_or_join(Kind::NodeStarted)],
        Kind::MemberStopped | Kind::MemberStopping => {
            vec![
                CauseRule::on_same_node(Kind::NodeStopped),
                CauseRule::on_same_node(Kind::MemberStopping),
            ]
        }
        Kind::MemberUp => vec![
            CauseRule::start_or_join(Kind::NodeStarted),
            CauseRule::start_or_join(Kind::MemberJoined),
        ],
        Kind::NodeStarted => vec![
            CauseRule::on_same_node(Kind::Crash),
            CauseRule::on_same_node(Kind::NodeStopped),
        ],
        Kind::MemberJoined
        | Kind::MemberLeaving
        | Kind::MemberDrained
        | Kind::MemberUndrained
        | Kind::PlanCleared
        | Kind::HandoffPaused
        | Kind::HandoffResumed => vec![CauseRule::of_kind(Kind::OperatorCommand)],
        Kind::MemberRemoved => vec![
            CauseRule::of_kind(Kind::OperatorCommand),
            CauseRule::on_same_node(Kind::MemberLeaving),
        ],
        Kind::PlanStaged | Kind::LayoutCommitted => vec![
            CauseRule::of_kind(Kind::OperatorCommand),
            CauseRule::of_kind(Kind::MemberRemoved),
            CauseRule::of_kind(Kind::MemberLeaving),
            CauseRule::of_kind(Kind::MemberJoined),
        ],
        Kind::LayoutPhaseChanged | Kind::LayoutSettled => {
            vec![CauseRule::of_kind(Kind::LayoutCommitted)]
        }
        Kind::KeysRepaired => vec![
            CauseRule::alarm_raised(Code::LinkBroken, false),
            CauseRule::of_kind(Kind::RecoveryEnded),
            CauseRule::of_kind(Kind::MemberUp),
            CauseRule::of_kind(Kind::NodeStarted),
        ],
        Kind::RecoveryBegun => vec![CauseRule::on_same_node(Kind::NodeStarted)],
        Kind::RecoveryEnded => vec![CauseRule::on_same_node(Kind::RecoveryBegun)],
        Kind::Crash => vec![
            CauseRule::alarm_raised(Code::DiskFull, true),
            CauseRule::alarm_raised(Code::SlowDisk, true),
        ],
        Kind::LeaderChanged => vec![
            CauseRule::of_kind(Kind::Crash),
            CauseRule::of_kind(Kind::MemberDown),
            CauseRule::of_kind(Kind::NodeStopped),
            CauseRule::of_kind(Kind::MemberStopping),
            CauseRule::of_kind(Kind::MemberSuspect),
        ],
        Kind::NodeStopped
        | Kind::NonFatalFailure
        | Kind::MemberSuspect
        | Kind::OperatorCommand
        | Kind::DataChanged
        | Kind::ConfigReloaded => Vec::new(),
    }
}

/// The possible causes of a raised alarm. Rules for events come first, followed by rules for other
/// alarms.
fn rules_for_raised_alarm(code: Code) -> Vec<CauseRule> {
    let mut rules = match code {
        Code::CrashLoop => vec![CauseRule::on_same_node(Kind::Crash)],
        Code::MemberDown | Code::MemberVanished => vec![
            CauseRule::crash(),
            CauseRule::reported_late(Kind::MemberAddressChanged),
            CauseRule::on_same_node(Kind::MemberDown),
            CauseRule::on_same_node(Kind::MemberStopped),
            CauseRule::on_same_node(Kind::MemberStopping),
            CauseRule::member_down_soon_after(true),
        ],
        Code::VoterLost => {
            vec![
                CauseRule::on_same_node(Kind::MemberDown),
                CauseRule::on_same_node(Kind::MemberStopped),
                CauseRule::crash(),
                CauseRule::member_down_soon_after(true),
            ]
        }
        Code::NoQuorum | Code::QuorumAtRisk | Code::NoControl => vec![
            CauseRule::of_kind(Kind::MemberDown),
            CauseRule::of_kind(Kind::MemberStopped),
            CauseRule::of_kind(Kind::RecoveryBegun),
            CauseRule::member_down_soon_after(false),
        ],
        Code::Recovering => vec![
            CauseRule::on_same_node(Kind::RecoveryBegun),
            CauseRule::on_same_node(Kind::NodeStarted),
        ],
        Code::HandoffPaused => vec![CauseRule::of_kind(Kind::HandoffPaused)],
        Code::TransferStuck => vec![
            CauseRule::of_kind(Kind::MemberDown),
            CauseRule::of_kind(Kind::LayoutCommitted),
        ],
        Code::Removed => vec![CauseRule::on_same_node(Kind::MemberRemoved)],
        Code::AccessRefused
        | Code::RequestsRefused
        | Code::TaskFailing
        | Code::SourceFailed
        | Code::SinkBehind
        | Code::SinkParked
        | Code::LogFull => vec![CauseRule::of_kind(Kind::OperatorCommand)],
        Code::CertificateEnds => vec![CauseRule::of_kind(Kind::ConfigReloaded)],
        Code::Twin
        | Code::FilesGone
        | Code::FilesUsedUp
        | Code::ThreadsUsedUp
        | Code::MemoryShort
        | Code::Starved
        | Code::ConfigRefused
        | Code::ProgramReplaced
        | Code::BackupFailed
        | Code::BackupMissing
        | Code::BackupDamaged
        | Code::RestoredCopy
        | Code::ControlDiverged
        | Code::MailFailing
        | Code::SnmpFailing
        | Code::WebPortFailing
        | Code::CheckInFailing
        | Code::AuthorityStuck
        | Code::SignOnFailing
        | Code::SyslogFailing
        | Code::SiteFailing
        | Code::StandbyBehind
        | Code::UnsentWrites
        | Code::SiteClockSkew
        | Code::SavesFenced
        | Code::IndexFailing
        | Code::FileBucketFailing
        | Code::AppFailing
        | Code::AppAlarm
        | Code::AppBehind
        | Code::JobsDead
        | Code::QueueUnattended
        | Code::RestoreUnfinished
        | Code::UpdateFailed
        | Code::ProgramOutdated
        | Code::DiskFull
        | Code::IndexFailed
        | Code::CorruptRecord
        | Code::CopiesDiffer
        | Code::ScrubFailed
        | Code::CleanupFailing
        | Code::DiskForecast
        | Code::SlowDisk
        | Code::IndexSlow
        | Code::IndexBehind
        | Code::LogDropped
        | Code::LinkBroken
        | Code::LinkFlaps
        | Code::LinkSlow
        | Code::MemberFlaps
        | Code::ClockSkew => Vec::new(),
    };

    rules.extend(code.possible_causes().iter().map(|cause_code| {
        CauseRule::alarm_raised(*cause_code, requires_same_node(code, *cause_code))
    }));
    rules
}

/// Whether two alarms must be about the same node for `cause_code` to count as a cause of
/// `effect_code`.
fn requires_same_node(effect_code: Code, cause_code: Code) -> bool {
    matches!(
        (effect_code, cause_code),
        (
            Code::VoterLost
                | Code::MemberDown
                | Code::MemberVanished
                | Code::MemberFlaps
                | Code::LinkFlaps
                | Code::LinkSlow
                | Code::Recovering
                | Code::DiskFull
                | Code::Starved
                | Code::SlowDisk
                | Code::IndexSlow,
            _
        ) | (
            Code::RequestsRefused,
            Code::FilesGone
                | Code::DiskFull
                | Code::IndexFailed
                | Code::Recovering
                | Code::IndexBehind
                | Code::ThreadsUsedUp
                | Code::MemoryShort
                | Code::Starved
        ) | (
            Code::IndexBehind | Code::TransferStuck,
            Code::DiskFull | Code::SlowDisk | Code::IndexFailed
        )
    )
}

/// The events that may have cleared an alarm.
fn rules_for_cleared_alarm(code: Code) -> Vec<CauseRule> {
    match code {
        Code::CrashLoop | Code::MemberDown | Code::MemberVanished | Code::VoterLost => {
            vec![
                CauseRule::on_same_node(Kind::MemberUp),
                CauseRule::on_same_node(Kind::MemberRemoved),
            ]
        }
        Code::NoQuorum | Code::QuorumAtRisk | Code::NoControl => {
            vec![
                CauseRule::of_kind(Kind::MemberUp),
                CauseRule::of_kind(Kind::LayoutCommitted),
            ]
        }
        Code::Recovering => vec![CauseRule::on_same_node(Kind::RecoveryEnded)],
        Code::HandoffPaused => vec![
            CauseRule::of_kind(Kind::HandoffResumed),
            CauseRule::of_kind(Kind::LayoutSettled),
        ],
        Code::CertificateEnds | Code::ConfigRefused => {
            vec![CauseRule::on_same_node(Kind::ConfigReloaded)]
        }
        Code::Removed
        | Code::FilesGone
        | Code::FilesUsedUp
        | Code::ThreadsUsedUp
        | Code::MemoryShort
        | Code::Starved
        | Code::AccessRefused
        | Code::RequestsRefused
        | Code::ProgramReplaced
        | Code::BackupFailed
        | Code::BackupMissing
        | Code::BackupDamaged
        | Code::RestoredCopy
        | Code::ControlDiverged
        | Code::TaskFailing
        | Code::MailFailing
        | Code::SnmpFailing
        | Code::WebPortFailing
        | Code::CheckInFailing
        | Code::AuthorityStuck
        | Code::SignOnFailing
        | Code::SyslogFailing
        | Code::SiteFailing
        | Code::StandbyBehind
        | Code::UnsentWrites
        | Code::SiteClockSkew
        | Code::SourceFailed
        | Code::SinkBehind
        | Code::SinkParked
        | Code::SavesFenced
        | Code::IndexFailing
        | Code::FileBucketFailing
        | Code::AppFailing
        | Code::AppAlarm
        | Code::AppBehind
        | Code::JobsDead
        | Code::QueueUnattended
        | Code::LogFull
        | Code::RestoreUnfinished
        | Code::UpdateFailed
        | Code::ProgramOutdated
        | Code::Twin
        | Code::DiskFull
        | Code::IndexFailed
        | Code::CorruptRecord
        | Code::CopiesDiffer
        | Code::ScrubFailed
        | Code::CleanupFailing
        | Code::DiskForecast
        | Code::SlowDisk
        | Code::IndexSlow
        | Code::IndexBehind
        | Code::TransferStuck
        | Code::LogDropped
        | Code::LinkBroken
        | Code::LinkFlaps
        | Code::LinkSlow
        | Code::MemberFlaps
        | Code::ClockSkew => Vec::new(),
    }
}
