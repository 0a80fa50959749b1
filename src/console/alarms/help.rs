//! Maps each alarm code to the section of the manual that explains it.

use ringfort_proto::alarm_code::Code;

/// The URL of the manual's section about an alarm.
pub fn manual_url(code: Code) -> &'static str {
    match code {
        Code::MemberDown
        | Code::MemberVanished
        | Code::Removed
        | Code::Twin
        | Code::ControlDiverged => "/manual/operation/alarms#machines",
        Code::Recovering => "/manual/operation/cluster#a-machine-that-is-recovering",
        Code::CrashLoop => "/manual/operation/cluster#when-a-machine-fails-at-every-start",
        Code::NoQuorum
        | Code::NoControl
        | Code::QuorumAtRisk
        | Code::VoterLost
        | Code::TransferStuck
        | Code::HandoffPaused => "/manual/operation/alarms#quorums-and-copies",
        Code::DiskFull
        | Code::DiskForecast
        | Code::SlowDisk
        | Code::FilesGone
        | Code::CorruptRecord
        | Code::CopiesDiffer
        | Code::ScrubFailed
        | Code::CleanupFailing
        | Code::IndexFailed
        | Code::IndexSlow
        | Code::IndexBehind => "/manual/operation/alarms#disk",
        Code::FilesUsedUp
        | Code::ThreadsUsedUp
        | Code::MemoryShort
        | Code::Starved
        | Code::LogDropped => "/manual/operation/alarms#resources",
        Code::LinkBroken | Code::LinkFlaps | Code::LinkSlow | Code::MemberFlaps => {
            "/manual/operation/alarms#network"
        }
        Code::ClockSkew
        | Code::ConfigRefused
        | Code::CertificateEnds
        | Code::ProgramReplaced
        | Code::UpdateFailed
        | Code::ProgramOutdated => "/manual/operation/alarms#clock-configuration-and-updates",
        Code::AccessRefused | Code::RequestsRefused => {
            "/manual/operation/refusals-and-failing-jobs#refused-requests"
        }
        Code::CheckInFailing => "/manual/operation/hub#when-a-check-in-fails",
        Code::WebPortFailing => "/manual/operation/alarms#the-app",
        Code::TaskFailing | Code::MailFailing | Code::SnmpFailing => {
            "/manual/operation/refusals-and-failing-jobs#jobs-that-fail"
        }
        Code::BackupFailed
        | Code::BackupMissing
        | Code::BackupDamaged
        | Code::RestoredCopy
        | Code::RestoreUnfinished
        | Code::SourceFailed
        | Code::SavesFenced
        | Code::IndexFailing
        | Code::FileBucketFailing => "/manual/operation/alarms#backups-and-data",
        Code::SyslogFailing => "/manual/operation/syslog#when-the-server-is-down",
        Code::SignOnFailing => "/manual/operation/single-sign-on#when-the-provider-is-down",
        Code::AuthorityStuck => "/manual/operation/certificates#replace-the-authority",
        Code::JobsDead | Code::QueueUnattended => "/manual/operation/alarms#queues",
        Code::AppFailing | Code::AppAlarm | Code::AppBehind => "/manual/operation/alarms#the-app",
        Code::SinkBehind
        | Code::SinkParked
        | Code::LogFull
        | Code::SiteFailing
        | Code::StandbyBehind
        | Code::UnsentWrites
        | Code::SiteClockSkew => "/manual/operation/alarms#sinks-and-the-second-site",
    }
}

#[cfg(test)]
mod tests {
    use super::manual_url;
    use ringfort_proto::alarm_code::ALL_CODES;

    #[test]
    fn each_alarm_links_to_a_section_that_names_it() {
        for code in ALL_CODES {
            let text = ringfort_manual::section_text(manual_url(code));
            assert!(
                text.is_some_and(|text| text.contains(code.name())),
                "{code}: {}",
                manual_url(code)
            );
        }
    }
}
