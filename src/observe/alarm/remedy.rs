//! Adapts alarms for operators who use the web console and have no shell. Maps each alarm code to a
//! console page, where the problem can be fixed, and to console-specific advice. That advice
//! replaces the shell commands in the alarm's text.

use ringfort_base::id::NodeId;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::facts::AlarmFacts;
use ringfort_proto::resource::ResourceKind;

/// The prefixes that identify a shell command in the text of an alarm.
const COMMAND_PREFIXES: [&str; 3] = ["`ringfort ", "`systemctl ", "`journalctl "];

/// The console page on which an operator can fix an alarm, and the advice for doing so.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remedy {
    /// The URL path of the page.
    pub path: String,
    /// The menu path to the page, such as "Settings › Backups".
    pub place: &'static str,
    advice: &'static str,
}

/// A console page, as its URL path and its menu path.
type Page = (&'static str, &'static str);

const MACHINES: Page = ("/members", "Machines");
const RING: Page = ("/ring", "Machines › Ring");
const DATA: Page = ("/data", "Data");
const QUEUES: Page = ("/data", "App › Queues");
const BACKUPS: Page = ("/settings/backups", "Settings › Backups");
const CERTIFICATES: Page = ("/settings/certificates", "Settings › Certificates");
const CONNECTIONS: Page = ("/settings/connections", "Settings › Connections");
const REFUSED_REQUESTS: Page = ("/refused", "Diagnostics › Outcomes › Refused requests");
const SINKS: Page = ("/sinks", "Data › Sinks");
const SECOND_SITE: Page = ("/site", "Machines › Second site");
const STANDBY: Page = ("/standby", "Machines › Standby");
const LOGS: Page = ("/logs", "Diagnostics › Logs");
const CONFIGURATION: Page = ("/settings/configuration", "Settings › Configuration");
const UPDATES: Page = ("/settings/updates", "Settings › Updates");
const VENDOR_CHECK_INS: Page = ("/support/check-ins", "Diagnostics › Support › Check-ins");
const MAIL: Page = ("/settings/mail", "Settings › Mail");
const SIGN_ON: Page = ("/settings/sign-on", "Settings › Single sign-on");
const TOKENS: Page = ("/settings/tokens", "Settings › Tokens");
const TASKS: Page = ("/tasks", "App › Tasks");
const SOURCES: Page = ("/sources", "Data › Sources");
const APP: Page = ("/application", "App");

/// The console page and the advice for an alarm code.
fn page_and_advice(code: Code) -> (Page, &'static str) {
    match code {
        Code::MemberDown | Code::MemberVanished | Code::VoterLost => (
            MACHINES,
            "Start or restart Ringfort on that machine. Only if it will never come back, replace or remove it.",
        ),
        Code::CrashLoop => (MACHINES, "Open that machine's own console."),
        Code::Removed => (MACHINES, "Then invite it as a new machine."),
        Code::NoQuorum | Code::NoControl | Code::QuorumAtRisk => (
            MACHINES,
            "If they have new addresses or will never come back, follow the manual.",
        ),
        Code::FilesGone | Code::ControlDiverged => (MACHINES, "The manual has the steps."),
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
            MACHINES,
            "That machine's page and its log have the details.",
        ),
        Code::TransferStuck | Code::HandoffPaused => (RING, "Let the copying go on."),
        Code::LogDropped => (LOGS, "Read that machine's log."),
        Code::ConfigRefused => (
            CONFIGURATION,
            "Correct the file, then reload it in that machine's console.",
        ),
        Code::CertificateEnds | Code::AuthorityStuck => (
            CERTIFICATES,
            "Replace the certificate, or go on with the replacement of the authority.",
        ),
        Code::UpdateFailed => (UPDATES, "Then resume the update, or roll it back."),
        Code::ProgramOutdated => (UPDATES, "This step needs a shell on that machine."),
        Code::CheckInFailing => (VENDOR_CHECK_INS, "Fix the cause, then check in again."),
        Code::BackupFailed => (BACKUPS, "Until then, download a backup by hand."),
        Code::BackupDamaged => (BACKUPS, "Check the disk or storage that holds the backups."),
        Code::BackupMissing => (BACKUPS, "Download a backup, and check the automatic ones."),
        Code::RestoredCopy => (BACKUPS, "If the site is lost, let this cluster replace it."),
        Code::RestoreUnfinished => (BACKUPS, "Restore the same backup again."),
        Code::MailFailing => (MAIL, "Correct the settings for mail, and test them."),
        Code::SnmpFailing | Code::SyslogFailing | Code::WebPortFailing => {
            (CONNECTIONS, "Correct the settings, and test them.")
        }
        Code::SignOnFailing => (SIGN_ON, "Correct that, and test it."),
        Code::AccessRefused => (TOKENS, "The audit shows who changed tokens and fleets."),
        Code::RequestsRefused => (
            REFUSED_REQUESTS,
            "See the table of refusals, in that machine's own console if it does not answer.",
        ),
        Code::TaskFailing => (TASKS, "The task's ledger has the details of each run."),
        Code::SourceFailed => (SOURCES, "The source's page has the full error of each run."),
        Code::SinkBehind | Code::LogFull => (
            SINKS,
            "Check the receiver, and the sink's address, secret and authorization. Resume the sink if it is paused.",
        ),
        Code::SinkParked => (SINKS, "Read why the changes are parked."),
        Code::SiteFailing | Code::SiteClockSkew => (
            SECOND_SITE,
            "Read the link's last error. If the other site is gone for good, remove the link.",
        ),
        Code::StandbyBehind | Code::UnsentWrites => {
            (STANDBY, "Run `ringfort standby` on a machine of each site.")
        }
        Code::SavesFenced => (DATA, "The register's page lists such states."),
        Code::JobsDead | Code::QueueUnattended => (QUEUES, "See why on the queue's page."),
        Code::IndexFailing | Code::FileBucketFailing => {
            (DATA, "The machine tries again by itself.")
        }
        Code::AppFailing | Code::AppAlarm | Code::AppBehind => (
            APP,
            "The app's page shows its failures, and how long its calls take.",
        ),
    }
}

/// The kind of resource for which `page` has subpages, such as one subpage per bucket. `None` if it
/// has no such subpages.
fn subpage_kind(page: Page) -> Option<ResourceKind> {
    match page {
        DATA | QUEUES => Some(ResourceKind::Bucket),
        SINKS => Some(ResourceKind::Sink),
        SOURCES => Some(ResourceKind::Source),
        TASKS => Some(ResourceKind::Task),
        _ => None,
    }
}

impl Remedy {
    pub fn for_alarm(code: Code, node: Option<NodeId>, facts: &AlarmFacts) -> Self {
        let (page, advice) = page_and_advice(code);
        let resource_name = subpage_kind(page).and_then(|kind| facts.first_resource_name(kind));
        let has_resource = |kind| facts.first_resource_name(kind).is_some();

        let ((path, menu_path), subpage) = match &facts.limiting_fleet {
            // A limit on a fleet (a group of devices) caused the alarm. If that fleet was removed,
            // its name is empty and it has no subpage.
            Some(fleet) => (
                ("/fleets", "Devices › Fleets"),
                (!fleet.name.is_empty()).then(|| fleet.name.clone()),
            ),
            None if page == MACHINES => (page, node.map(|node| node.to_string())),
            None if page == SINKS
                && resource_name.is_none()
                && has_resource(ResourceKind::Site) =>
            {
                (SECOND_SITE, None)
            }
            None if page == APP && has_resource(ResourceKind::Class) => {
                (("/application/objects", "App › Objects"), None)
            }
            None => (page, resource_name.map(str::to_owned)),
        };
        Self {
            path: subpage.map_or_else(|| path.to_owned(), |name| format!("{path}/{name}")),
            place: menu_path,
            advice,
        }
    }

    /// Adapts an alarm's `to_do` text (its instructions for the operator) to the console. The first
    /// sentence that contains a shell command is replaced by this remedy's advice. Further such
    /// sentences are dropped.
    pub fn adapt_instructions(&self, instructions: &str) -> String {
        let mut advice = Some(self.advice);
        let console_sentences = sentences(instructions).filter_map(|sentence| {
            if contains_command(sentence) {
                advice.take()
            } else {
                Some(sentence)
            }
        });
        console_sentences.collect::<Vec<_>>().join(" ")
    }
}

/// Returns the `cause` text of an alarm, minus the clauses that contain a shell command.
pub fn cause_without_commands(text: &str) -> String {
    let strip_commands = |sentence: &str| {
        if !contains_command(sentence) {
            return Some(sentence.to_owned());
        }
        let clauses: Vec<&str> = sentence
            .split("; ")
            .filter(|clause| !contains_command(clause))
            .collect();
        (!clauses.is_empty()).then(|| format!("{}.", clauses.join("; ").trim_end_matches('.')))
    };
    sentences(text)
        .filter_map(strip_commands)
        .collect::<Vec<_>>()
        .join(" ")
}

fn contains_command(text: &str) -> bool {
    COMMAND_PREFIXES.iter().any(|prefix| text.contains(prefix))
}

fn sentences(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive(". ").map(str::trim_end)
}
