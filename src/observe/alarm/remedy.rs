//! Advice for operators who have no shell: the console page on which to fix an alarm, and a text
//! that replaces the commands in the alarm.

use ringfort_base::id::NodeId;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::facts::AlarmFacts;
use ringfort_proto::resource::ResourceKind;

/// The prefixes that identify a shell command in the text of an alarm.
const COMMAND_PREFIXES: [&str; 3] = ["`ringfort ", "`systemctl ", "`journalctl "];

/// The console page on which an operator can fix an alarm, and the advice for doing so.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remedy {
    pub path: String,
    /// Where the page is in the console's menus.
    pub place: &'static str,
    advice: &'static str,
}

// Console pages, each as its URL path and its position in the menus.
const MACHINE: (&str, &str) = ("/members", "Machines");
const RING: (&str, &str) = ("/ring", "Machines › Ring");
const DATA: (&str, &str) = ("/data", "Data");
const QUEUES: (&str, &str) = ("/data", "App › Queues");
const BACKUPS: (&str, &str) = ("/settings/backups", "Settings › Backups");
const CERTIFICATES: (&str, &str) = ("/settings/certificates", "Settings › Certificates");
const CONNECTIONS: (&str, &str) = ("/settings/connections", "Settings › Connections");
const REFUSED: (&str, &str) = ("/refused", "Diagnostics › Outcomes › Refused requests");
const SINKS: (&str, &str) = ("/sinks", "Data › Sinks");
const SITE: (&str, &str) = ("/site", "Machines › Second site");
const APP: (&str, &str) = ("/application", "App");

/// The console page for an alarm code, the kind of resource that has subpages there, and the
/// advice.
#[expect(
    clippy::too_many_lines,
    reason = "a table, and a match so that no code lacks its row"
)]
fn page_and_advice(
    code: Code,
) -> (
    (&'static str, &'static str),
    Option<ResourceKind>,
    &'static str,
) {
    match code {
        Code::MemberDown | Code::MemberVanished | Code::VoterLost => (
            MACHINE,
            None,
            "Start or restart Ringfort on that machine. Only if it will never come back, replace or remove it.",
        ),
        Code::CrashLoop => (MACHINE, None, "Open that machine's own console."),
        Code::Removed => (MACHINE, None, "Then invite it as a new machine."),
        Code::NoQuorum | Code::NoControl | Code::QuorumAtRisk => (
            MACHINE,
            None,
            "If they have new addresses or will never come back, follow the manual.",
        ),
        Code::FilesGone | Code::ControlDiverged => (MACHINE, None, "The manual has the steps."),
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
        | Code::ProgramReplaced => (
            MACHINE,
            None,
            "That machine's page and its log have the details.",
        ),
        Code::TransferStuck | Code::HandoffPaused => (RING, None, "Let the copying go on."),
        Code::LogDropped => (
            ("/logs", "Diagnostics › Logs"),
            None,
            "Read that machine's log.",
        ),
        Code::ConfigRefused => (
            ("/settings/configuration", "Settings › Configuration"),
            None,
            "Correct the file, then reload it in that machine's console.",
        ),
        Code::CertificateEnds | Code::AuthorityStuck => (
            CERTIFICATES,
            None,
            "Replace the certificate, or go on with the replacement of the authority.",
        ),
        Code::UpdateFailed => (
            ("/settings/updates", "Settings › Updates"),
            None,
            "Then resume the update, or roll it back.",
        ),
        Code::ProgramOutdated => (
            ("/settings/updates", "Settings › Updates"),
            None,
            "This step needs a shell on that machine.",
        ),
        Code::CheckInFailing => (
            ("/support/check-ins", "Diagnostics › Support › Check-ins"),
            None,
            "Fix the cause, then check in again.",
        ),
        Code::BackupFailed => (BACKUPS, None, "Until then, download a backup by hand."),
        Code::BackupMissing => (
            BACKUPS,
            None,
            "Download a backup, and check the automatic ones.",
        ),
        Code::RestoredCopy => (
            BACKUPS,
            None,
            "If the site is lost, let this cluster replace it.",
        ),
        Code::RestoreUnfinished => (BACKUPS, None, "Restore the same backup again."),
        Code::MailFailing => (
            ("/settings/mail", "Settings › Mail"),
            None,
            "Correct the settings for mail, and test them.",
        ),
        Code::SnmpFailing | Code::SyslogFailing | Code::WebPortFailing => {
            (CONNECTIONS, None, "Correct the settings, and test them.")
        }
        Code::SignOnFailing => (
            ("/settings/sign-on", "Settings › Single sign-on"),
            None,
            "Correct that, and test it.",
        ),
        Code::AccessRefused => (
            ("/settings/tokens", "Settings › Tokens"),
            None,
            "The audit shows who changed tokens and fleets.",
        ),
        Code::RequestsRefused => (
            REFUSED,
            None,
            "See the table of refusals, in that machine's own console if it does not answer.",
        ),
        Code::TaskFailing => (
            ("/tasks", "App › Tasks"),
            Some(ResourceKind::Task),
            "The task's ledger has the details of each run.",
        ),
        Code::SourceFailed => (
            ("/sources", "Data › Sources"),
            Some(ResourceKind::Source),
            "The source's page has the full error of each run.",
        ),
        Code::SinkBehind | Code::LogFull => (
            SINKS,
            Some(ResourceKind::Sink),
            "Check the receiver, and the sink's address, secret and authorization. Resume the sink if it is paused.",
        ),
        Code::SinkParked => (
            SINKS,
            Some(ResourceKind::Sink),
            "Read why the changes are parked.",
        ),
        Code::SiteFailing | Code::SiteClockSkew => (
            SITE,
            None,
            "Read the link's last error. If the other site is gone for good, remove the link.",
        ),
        Code::SavesFenced => (
            DATA,
            Some(ResourceKind::Bucket),
            "The register's page lists such states.",
        ),
        Code::JobsDead | Code::QueueUnattended => (
            QUEUES,
            Some(ResourceKind::Bucket),
            "See why on the queue's page.",
        ),
        Code::IndexFailing | Code::FileBucketFailing => (
            DATA,
            Some(ResourceKind::Bucket),
            "The machine tries again by itself.",
        ),
        Code::AppFailing | Code::AppAlarm | Code::AppBehind => (
            APP,
            None,
            "The app's page shows its failures, and how long its calls take.",
        ),
    }
}

impl Remedy {
    pub fn of(code: Code, node: Option<NodeId>, facts: &AlarmFacts) -> Self {
        let (page, kind, advice) = page_and_advice(code);
        let subject = kind.and_then(|kind| facts.first_resource_name(kind));
        let is_about = |kind| facts.first_resource_name(kind).is_some();

        let ((path, place), subpage) = match &facts.limiting_fleet {
            // A removed fleet has no page.
            Some(fleet) => (
                ("/fleets", "Devices › Fleets"),
                (!fleet.name.is_empty()).then(|| fleet.name.clone()),
            ),
            None if page == MACHINE => (page, node.map(|node| node.to_string())),
            None if page == SINKS && subject.is_none() && is_about(ResourceKind::Site) => {
                (SITE, None)
            }
            None if page == APP && is_about(ResourceKind::Class) => {
                (("/application/objects", "App › Objects"), None)
            }
            None => (page, subject.map(str::to_owned)),
        };
        Self {
            path: subpage.map_or_else(|| path.to_owned(), |name| format!("{path}/{name}")),
            place,
            advice,
        }
    }

    /// Replaces the first sentence that names a command by the advice, and drops further ones.
    pub fn to_do(&self, text: &str) -> String {
        let mut advice = Some(self.advice);
        let kept = sentences(text).filter_map(|sentence| {
            if names_a_command(sentence) {
                advice.take()
            } else {
                Some(sentence)
            }
        });
        kept.collect::<Vec<_>>().join(" ")
    }
}

/// Removes the clauses that name a command from the cause of an alarm.
pub fn cause_without_commands(text: &str) -> String {
    let strip_commands = |sentence: &str| {
        if !names_a_command(sentence) {
            return Some(sentence.to_owned());
        }
        let clauses: Vec<&str> = sentence
            .split("; ")
            .filter(|clause| !names_a_command(clause))
            .collect();
        (!clauses.is_empty()).then(|| format!("{}.", clauses.join("; ").trim_end_matches('.')))
    };
    sentences(text)
        .filter_map(strip_commands)
        .collect::<Vec<_>>()
        .join(" ")
}

fn names_a_command(text: &str) -> bool {
    COMMAND_PREFIXES
        .iter()
        .any(|command| text.contains(command))
}

fn sentences(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive(". ").map(str::trim_end)
}
