//! Says what to do about an alarm without a shell: the console's page that mends it, and advice in place of commands.

use crate::mentions;
use ringfort_base::id::NodeId;
use ringfort_proto::diagnostics::alarm_code::Code;

/// How a command begins in the text of an alarm.
const COMMANDS: [&str; 3] = ["`ringfort ", "`systemctl ", "`journalctl "];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remedy {
    pub path: String,
    /// Where the page is in the console's menus.
    pub place: &'static str,
    advice: &'static str,
}

const MACHINE: (&str, &str) = ("/members", "Machines");
const RING: (&str, &str) = ("/ring", "Machines › Ring");
const DATA: (&str, &str) = ("/data", "Data");
const BACKUPS: (&str, &str) = ("/settings/backups", "Settings › Backups");
const CERTIFICATES: (&str, &str) = ("/settings/certificates", "Settings › Certificates");
const CONNECTIONS: (&str, &str) = ("/settings/connections", "Settings › Connections");
const REFUSED: (&str, &str) = ("/refused", "Activity › Refused requests");
const SINKS: (&str, &str) = ("/sinks", "Jobs › Sinks");
const SITE: (&str, &str) = ("/site", "Jobs › Second site");
const APP: (&str, &str) = ("/application", "Jobs › App");

/// The page, the kind of thing that has a page below it, and the advice.
#[expect(clippy::too_many_lines, reason = "a table, and a match so that no code lacks its row")]
fn row(code: Code) -> ((&'static str, &'static str), &'static str, &'static str) {
    match code {
        Code::MemberDown | Code::MemberVanished | Code::VoterLost => (
            MACHINE,
            "",
            "Start or restart Ringfort on that machine. Only if it will never come back, replace or remove it.",
        ),
        Code::CrashLoop => (MACHINE, "", "Open that machine's own console."),
        Code::Removed => (MACHINE, "", "Then invite it as a new machine."),
        Code::NoQuorum | Code::NoControl | Code::QuorumAtRisk => {
            (MACHINE, "", "If they have new addresses or will never come back, follow the manual.")
        }
        Code::FilesGone => (MACHINE, "", "The manual has the steps."),
        Code::Twin
        | Code::Recovering
        | Code::DiskFull
        | Code::DiskForecast
        | Code::SlowDisk
        | Code::CorruptRecord
        | Code::CopiesDiffer
        | Code::ScrubFailed
        | Code::CleanupFailing
        | Code::IndexFailed
        | Code::IndexSlow
        | Code::IndexBehind
        | Code::FilesUsedUp
        | Code::ThreadsUsedUp
        | Code::MemoryShort
        | Code::Starved
        | Code::ClockSkew
        | Code::LinkBroken
        | Code::LinkFlaps
        | Code::LinkSlow
        | Code::MemberFlaps
        | Code::ProgramReplaced => (MACHINE, "", "That machine's page and its log have the details."),
        Code::TransferStuck | Code::HandoffPaused => (RING, "", "Let the copying go on."),
        Code::LogDropped => (("/logs", "Activity › Logs"), "", "Read that machine's log."),
        Code::ConfigRefused => (
            ("/settings/configuration", "Settings › Configuration"),
            "",
            "Correct the file, then reload it in that machine's console.",
        ),
        Code::CertificateEnds | Code::AuthorityStuck => {
            (CERTIFICATES, "", "Replace the certificate, or go on with the replacement of the authority.")
        }
        Code::UpdateFailed => {
            (("/settings/updates", "Settings › Updates"), "", "Then resume the update, or roll it back.")
        }
        Code::BackupFailed => (BACKUPS, "", "Until then, download a backup by hand."),
        Code::RestoreUnfinished => (BACKUPS, "", "Restore the same backup again."),
        Code::MailFailing => {
            (("/settings/mail", "Settings › Mail"), "", "Correct the settings for mail, and test them.")
        }
        Code::SnmpFailing | Code::SyslogFailing => (CONNECTIONS, "", "Correct the settings, and test them."),
        Code::SignOnFailing => (("/settings/sign-on", "Access › Single sign-on"), "", "Correct that, and test it."),
        Code::AccessRefused => {
            (("/settings/tokens", "Access › Tokens"), "", "The audit shows who changed tokens and fleets.")
        }
        Code::RequestsRefused => (REFUSED, "", "The table of refusals has each reason."),
        Code::TaskFailing => (("/tasks", "Jobs › Tasks"), "task", "Read the program's answer in the task's ledger."),
        Code::SourceFailed => (
            ("/sources", "Jobs › Sources"),
            "source",
            "Correct the file or the source. If a mirror holds back a correct file, approve it.",
        ),
        Code::SinkBehind | Code::LogFull => (
            SINKS,
            "sink",
            "Check the receiver, and the sink's address, secret and authorization. Resume the sink if it is paused.",
        ),
        Code::SinkParked => (SINKS, "sink", "Read why the changes are parked."),
        Code::SiteFailing | Code::SiteClockSkew => {
            (SITE, "", "Read the link's last error. If the other site is gone for good, remove the link.")
        }
        Code::SavesFenced => (DATA, "bucket", "The register's page lists such states."),
        Code::JobsDead | Code::QueueUnattended => (DATA, "bucket", "See why on the queue's page."),
        Code::IndexFailing | Code::FileBucketFailing => (DATA, "bucket", "The machine tries again by itself."),
        Code::AppFailing | Code::AppAlarm | Code::AppBehind => {
            (APP, "", "The app's page shows its failures, and how long its calls take.")
        }
    }
}

impl Remedy {
    #[must_use]
    pub fn of(code: Code, node: Option<NodeId>, cause: &str) -> Self {
        let named = |wanted: &str| mentions::of(cause).find(|(kind, _)| *kind == wanted).map(|(_, name)| name);
        let (page, kind, advice) = row(code);
        let is_of_fleet = code == Code::AccessRefused || (page == REFUSED && cause.contains("its fleet"));
        let ((path, place), below) = match named("fleet").filter(|_| is_of_fleet) {
            // A fleet that is removed has no page.
            Some(fleet) => {
                (("/fleets", "Access › Fleets"), (!cause.contains("does not have")).then(|| fleet.to_owned()))
            }
            None if page == MACHINE => (page, node.map(|node| node.to_string())),
            None if page == SINKS && named(kind).is_none() && cause.contains("second site") => (SITE, None),
            None if page == APP && cause.contains(" of class `") => {
                (("/application/objects", "Jobs › App › Objects"), None)
            }
            None => (page, named(kind).map(str::to_owned)),
        };
        Self { path: below.map_or_else(|| path.to_owned(), |name| format!("{path}/{name}")), place, advice }
    }

    /// Replaces the sentences that name a command by the advice.
    #[must_use]
    pub fn to_do(&self, text: &str) -> String {
        let mut advice = Some(self.advice);
        let kept = sentences(text).filter_map(|it| if names_a_command(it) { advice.take() } else { Some(it) });
        kept.collect::<Vec<_>>().join(" ")
    }
}

/// A cause without the clauses that name a command.
#[must_use]
pub fn cause_without_commands(text: &str) -> String {
    let cut = |sentence: &str| {
        if !names_a_command(sentence) {
            return Some(sentence.to_owned());
        }
        let clauses: Vec<&str> = sentence.split("; ").filter(|it| !names_a_command(it)).collect();
        (!clauses.is_empty()).then(|| format!("{}.", clauses.join("; ").trim_end_matches('.')))
    };
    sentences(text).filter_map(cut).collect::<Vec<_>>().join(" ")
}

fn names_a_command(text: &str) -> bool {
    COMMANDS.iter().any(|command| text.contains(command))
}

fn sentences(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive(". ").map(str::trim_end)
}
