//! Mail through the site's own relay: what is wrong, and bundles for the vendor where nothing else may leave the site. Mails wait
//! on disk until the relay takes them. One machine writes for all: the first of those that are there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use lettre::Message;
use lettre::message::header::{ContentTransferEncoding, ContentType};
use lettre::message::{Attachment, Body, Mailbox, MultiPart, SinglePart};
use parking_lot::Mutex;

use crate::access::Caller;
use crate::diagnostics::bundle::Bundle;
use crate::diagnostics::mail::ledger::Ledger;
use crate::diagnostics::mail::relay::{COMMAND_PATIENCE, Relay};
use crate::error::NodeError;
use crate::{Node, worker};
use ringfort_base::{rng, time};
use ringfort_proto::diagnostics::alarm::{Alarm, Key};
use ringfort_proto::diagnostics::crash::Short;
use ringfort_store::data_dir;

mod ledger;
mod queue;
mod relay;

/// How long a mail that the relay did not take is left alone the first time: a relay restarts within that.
const MAIL_RETRY_FIRST: Duration = Duration::from_secs(10);
/// The wait doubles up to this: megabytes are not offered every minute for days, and greylisting is over by then.
const MAIL_RETRY_MAX: Duration = Duration::from_secs(600);
/// Bytes of a file in one mail: with base64 around it, below the 10 MB that most relays take.
const MAIL_PART_BYTES: usize = 7 * 1000 * 1000;
/// The same at least, whatever a relay says: the largest bundle has fewer than 1,000 parts.
const MAIL_PART_BYTES_MIN: usize = 128 * 1024;
/// Alarms younger than that are mailed by who begins to write for all: the machine before it may not have come to it.
const MAIL_HANDOVER: Duration = Duration::from_secs(120);

const TICK: Duration = Duration::from_secs(10);
/// Between two looks for new crash reports: each reads all of them.
const CRASHES_EVERY: Duration = Duration::from_secs(60);
/// For each answer when the relay is asked for its size limit: a person waits.
const SIZE_PATIENCE: Duration = Duration::from_secs(5);
/// Bytes of a mail that are kept for its headers, also those that relays add.
const HEADER_BYTES: usize = 16 * 1024;
const DIRECTORY: &str = "bundles/mail";

/// What the configuration says of mail.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MailOptions {
    /// `smtps://` for TLS from the first byte, `smtp://` for STARTTLS; HOST or HOST:PORT behind it.
    pub server: String,
    pub user: String,
    /// Its password is the first line.
    pub password_file: Option<PathBuf>,
    pub from: String,
    pub to: Vec<String>,
    /// Authorities that the relay is checked by; those of the system where none are named.
    pub authorities: Option<PathBuf>,
    /// Whether a mail comes each Monday though nothing is wrong: who gets none knows that mail does not work.
    pub is_weekly: bool,
}

/// The mail of a node.
pub struct Mail {
    options: Option<MailOptions>,
    /// Why the relay did not take the oldest mail that waits.
    refused: Mutex<Option<String>>,
    /// Mails that were queued since the start.
    queued: AtomicU32,
}

impl Mail {
    /// By this configuration; none: nothing is mailed.
    #[must_use]
    pub fn new(options: Option<MailOptions>) -> Self {
        Self { options, refused: Mutex::default(), queued: AtomicU32::default() }
    }
}

impl MailOptions {
    fn message(&self, subject: &str, parts: MultiPart) -> Result<Vec<u8>, String> {
        let mailbox = |text: &str| match text.contains(char::is_control) {
            true => Err(format!("{text:?} has a control character")),
            false => text.parse::<Mailbox>().map_err(|error| format!("`{text}`: {error}")),
        };
        let id = format!("<{:032x}@ringfort>", rng::u128().map_err(|error| error.to_string())?);
        let mut message = Message::builder().from(mailbox(&self.from)?).subject(one_line(subject)).message_id(Some(id));
        for to in &self.to {
            message = message.to(mailbox(to)?);
        }
        message.multipart(parts).map(|message| message.formatted()).map_err(|error| error.to_string())
    }

    /// Host, port, and whether it speaks TLS from the first byte.
    fn place(&self) -> Option<(String, u16, bool)> {
        let (scheme, rest) = self.server.split_once("://")?;
        let is_wrapped = scheme == "smtps";
        let usual = if is_wrapped { 465 } else { 587 };
        match rest.rsplit_once(':') {
            Some((host, port)) => Some((host.to_owned(), port.parse().ok()?, is_wrapped)),
            None => Some((rest.to_owned(), usual, is_wrapped)),
        }
    }
}

/// A mail that the relay did not take.
struct Wait {
    until: Instant,
    pause: Duration,
    why: String,
}

fn plain(text: String) -> SinglePart {
    SinglePart::plain(text)
}

impl Node {
    /// Whether mail is configured here, and why a mail waits.
    #[must_use]
    pub fn mail_state(&self) -> Option<Option<String>> {
        self.0.mail.options.as_ref().map(|_options| self.0.mail.refused.lock().clone())
    }

    /// Sends a mail at once, for who wants to know whether that works.
    ///
    /// # Errors
    /// What the relay says.
    pub async fn test_mail(&self) -> Result<(), NodeError> {
        let options = self.mail_options()?;
        let text = format!("This is a test of machine {}. Alarms will come like this.\n", self.who().name);
        let mail = options.message("Ringfort: a test", MultiPart::mixed().singlepart(plain(text)));
        let mail = mail.map_err(NodeError::Unsuitable)?;
        for to in &options.to {
            let (person, mail) = (to.clone(), mail.clone());
            let sent = Relay::with(options, COMMAND_PATIENCE, move |relay| relay.send(&person, &mail)).await.flatten();
            sent.map_err(|why| NodeError::Unsuitable(format!("the mail to {to} was not taken: {why}")))?;
        }
        Ok(())
    }

    pub(super) fn mail_options(&self) -> Result<&MailOptions, NodeError> {
        let missing = || {
            NodeError::Unsuitable(
                "neither `support_url` nor `mail_server` says here how to reach anybody; nothing was sent".to_owned(),
            )
        };
        self.0.mail.options.as_ref().ok_or_else(missing)
    }

    /// Mails a bundle: its findings as text, and the file in as many mails as it needs; or `only` the part with that number.
    ///
    /// # Errors
    /// Where mail is not configured, there is no such part, or the disk does not take it.
    pub async fn mail_bundle(&self, caller: &Caller, id: &str, only: Option<usize>) -> Result<(), NodeError> {
        let (options, bundle) = (self.mail_options()?.clone(), self.bundle(id)?);
        let limit = Relay::with(&options, SIZE_PATIENCE, Relay::size_limit).await.ok().flatten();
        let part_bytes = {
            // A part that is sent again has to fit between those that arrived.
            let mut last = bundle.part_bytes.lock();
            let bytes = only.and(*last).unwrap_or_else(|| part_bytes(limit, bundle.findings.len()));
            *last.insert(bytes)
        };
        let count = bundle.bytes.len().div_ceil(part_bytes);
        if only.is_some_and(|number| !(1..=count).contains(&number)) {
            return Err(NodeError::Unsuitable(format!("its parts have the numbers 1 to {count}; nothing was sent")));
        }
        for number in only.map_or(1..=count, |number| number..=number) {
            let (from, bundle) = (options.clone(), Arc::clone(&bundle));
            let writing = move || mail_of(&from, &bundle, part_bytes, number).map_err(NodeError::Unsuitable);
            self.queue_mail(&options, worker::block("writing a mail", writing).await?).await?;
        }
        let part = only.map(|number| format!(", part {number} of {count},")).unwrap_or_default();
        self.note_bundle(caller, format!("mails diagnostics bundle {id}{part} to {}", options.to.join(", "))).await;
        Ok(())
    }

    /// One file for each person, with who that is in its first line: what one cannot be given must not come twice to others.
    async fn queue_mail(&self, options: &MailOptions, mail: Vec<u8>) -> Result<(), NodeError> {
        let directory = self.0.data_dir.join(DIRECTORY);
        // In the order in which they were written.
        let number = self.0.mail.queued.fetch_add(1, Ordering::Relaxed);
        let prefix = format!("{:016x}-{number:08x}", time::wall_ms());
        let people = options.to.clone();
        let failed = |source| NodeError::Io { doing: "queueing a mail", source };
        worker::block("queueing a mail", move || {
            fs::create_dir_all(&directory).map_err(failed)?;
            for (place, to) in people.into_iter().enumerate() {
                let name = format!("{prefix}-{place}.mail");
                let text = [to.as_bytes(), b"\n", &mail].concat();
                data_dir::write_whole(&directory.join(name), &text).map_err(failed)?;
            }
            Ok(())
        })
        .await
    }

    /// Mails what is wrong, and sends what waits, until the node stops.
    pub async fn keep_mail(self) {
        let Some(options) = self.0.mail.options.clone() else { return self.drained().await };
        let (mut told, mut waits, mut crashes_due) = (BTreeSet::new(), BTreeMap::new(), time::mono());
        let directory = self.0.data_dir.join(DIRECTORY);
        let mut ledger =
            worker::block("looking for mail", move || Ok(Ledger::read(&directory))).await.unwrap_or_default();
        let mut week = week_of(time::wall_ms());
        while !self.is_draining() {
            let before = ledger.clone();
            if let Err(error) = self.mail_alarms(&options, &mut told, &mut ledger).await {
                tracing::warn!(%error, "an alarm could not be mailed");
            }
            if time::mono() >= crashes_due {
                crashes_due = time::mono() + CRASHES_EVERY;
                if let Err(error) = self.mail_crashes(&options, &mut ledger).await {
                    tracing::warn!(%error, "a crash could not be mailed");
                }
            }
            if ledger != before {
                self.keep_ledger(ledger.clone()).await;
            }
            let last_week = std::mem::replace(&mut week, week_of(time::wall_ms()));
            // A longer step is a jump of the clock, not a Monday.
            if last_week + 1 == week
                && options.is_weekly
                && let Err(error) = self.mail_week(&options).await
            {
                tracing::warn!(%error, "the weekly mail could not be written");
            }
            self.send_queue(&options, &mut waits).await;
            tokio::select! {
                () = self.drained() => {}
                () = tokio::time::sleep(TICK) => {}
            }
        }
    }

    /// The first machine that is up writes for all.
    fn writes_mail(&self) -> bool {
        self.reached().first() == Some(&self.who().node)
    }

    /// One mail for all that is new.
    async fn mail_alarms(
        &self,
        options: &MailOptions,
        told: &mut BTreeSet<Key>,
        ledger: &mut Ledger,
    ) -> Result<(), NodeError> {
        let alarms = self.alarms();
        told.retain(|key| alarms.iter().any(|alarm| alarm.key() == *key));
        if !self.writes_mail() {
            // Another one writes. What it may not have written yet when it dies stays new.
            let old_ms = time::wall_ms().saturating_sub(time::millis(MAIL_HANDOVER));
            told.extend(alarms.iter().filter(|alarm| alarm.since_ms < old_ms).map(Alarm::key));
            return Ok(());
        }
        let new: Vec<Alarm> = alarms.into_iter().filter(|alarm| !told.contains(&alarm.key())).collect();
        let Some(first) = new.first() else { return Ok(()) };
        let about =
            first.node.and_then(|node| self.node_names().remove(&node)).unwrap_or_else(|| "the cluster".to_owned());
        let subject = format!("Ringfort: {about} {}", first.code.says());
        if self.mail_within_limit(options, ledger, &subject, findings(&new)).await? {
            told.extend(new.iter().map(Alarm::key));
        }
        Ok(())
    }

    /// One mail for each cause of this machine's own crashes. A machine that does not come back to write it is an alarm.
    async fn mail_crashes(&self, options: &MailOptions, ledger: &mut Ledger) -> Result<(), NodeError> {
        let mut crashes = self.crashes_here().await?.reports;
        crashes.retain(|crash| crash.node == self.who().node);
        for Short { id, name, at, reason, fingerprint, .. } in ledger.new_crashes(crashes, time::wall_ms()) {
            let subject = format!("Ringfort: {name} has a new crash report");
            let text = format!(
                "{name} at {at}: {reason}\n`ringfort crashes` has report {}. The same cause brings no further mail.\n",
                id.as_str()
            );
            if ledger.crashes.contains(&fingerprint) || self.mail_within_limit(options, ledger, &subject, text).await? {
                ledger.crashes.insert(fingerprint);
                ledger.reports.insert(id);
            }
        }
        Ok(())
    }

    /// Whether this hour had room for it.
    async fn mail_within_limit(
        &self,
        options: &MailOptions,
        ledger: &mut Ledger,
        subject: &str,
        text: String,
    ) -> Result<bool, NodeError> {
        let last = match ledger.left(time::wall_ms()) {
            0 => return Ok(false),
            1 => "\nThis is the last mail of this hour. `ringfort status` has all alarms.\n",
            _ => "",
        };
        let mail = options.message(subject, MultiPart::mixed().singlepart(plain(text + last)));
        self.queue_mail(options, mail.map_err(NodeError::Unsuitable)?).await?;
        ledger.count_one();
        Ok(true)
    }

    async fn keep_ledger(&self, ledger: Ledger) {
        let directory = self.0.data_dir.join(DIRECTORY);
        let doing = "noting what was mailed";
        let writing = move || ledger.write(&directory).map_err(|source| NodeError::Io { doing, source });
        if let Err(error) = worker::block(doing, writing).await {
            tracing::warn!(%error, "a mail may come again after a restart");
        }
    }

    /// Says how the machines are, also where all is well.
    async fn mail_week(&self, options: &MailOptions) -> Result<(), NodeError> {
        if !self.writes_mail() {
            return Ok(());
        }
        let (alarms, names) = (self.alarms(), self.node_names());
        let there = self.reached().into_iter().filter_map(|node| names.get(&node).cloned()).collect::<Vec<_>>();
        let subject = match alarms.len() {
            0 => "Ringfort: all is well".to_owned(),
            1 => "Ringfort: one alarm".to_owned(),
            count => format!("Ringfort: {count} alarms"),
        };
        let text = format!(
            "{}\nMachines that are up: {}.\nThis mail comes each Monday while mail works.\n",
            findings(&alarms),
            there.join(", ")
        );
        let mail = options.message(&subject, MultiPart::mixed().singlepart(plain(text)));
        self.queue_mail(options, mail.map_err(NodeError::Unsuitable)?).await
    }

    /// Sends what waits. `waits` says until when each that was not taken is left alone.
    async fn send_queue(&self, options: &MailOptions, waits: &mut BTreeMap<PathBuf, Wait>) {
        let directory = self.0.data_dir.join(DIRECTORY);
        let trusted = self.time_to_remove();
        let looking = move || Ok::<_, NodeError>(queue::waiting(&directory, trusted, time::wall_ms()));
        let found = worker::block("looking for mail", looking).await;
        let found = found.unwrap_or_default();
        waits.retain(|path, _| found.contains(path));
        self.show_refusal(waits);
        for path in found {
            if self.is_draining() || waits.get(&path).is_some_and(|wait| wait.until > time::mono()) {
                continue;
            }
            let file = path.clone();
            let reached = Relay::with(options, COMMAND_PATIENCE, move |relay| send_file(relay, &file)).await;
            let (is_reached, before) = (reached.is_ok(), waits.remove(&path));
            if let Err(why) = reached.flatten() {
                tracing::warn!(why, "a mail waits for its relay");
                let pause = before.map_or(MAIL_RETRY_FIRST, |wait| (wait.pause * 2).min(MAIL_RETRY_MAX));
                waits.insert(path, Wait { until: time::mono() + pause, pause, why });
            }
            self.show_refusal(waits);
            // The next mail would wait as long in vain, and new alarms behind it.
            if !is_reached {
                break;
            }
        }
    }

    fn show_refusal(&self, waits: &BTreeMap<PathBuf, Wait>) {
        *self.0.mail.refused.lock() = waits.values().next().map(|wait| wait.why.clone());
    }
}

fn send_file(relay: &mut Relay, path: &Path) -> Result<(), String> {
    let mail = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let (to, text) = mail.split_at(mail.iter().position(|byte| *byte == b'\n').unwrap_or_default());
    relay.send(&String::from_utf8_lossy(to), text.get(1..).unwrap_or_default())?;
    // At once, before `QUIT`: a node that ends in between would send it again.
    let _gone = fs::remove_file(path);
    Ok(())
}

/// Counts weeks that begin on Monday at 8:00 UTC.
fn week_of(wall_ms: u64) -> u64 {
    const FIRST_MONDAY_MS: u64 = (4 * 24 + 8) * 3_600_000;
    wall_ms.saturating_sub(FIRST_MONDAY_MS) / (7 * 24 * 3_600_000)
}

fn findings(alarms: &[Alarm]) -> String {
    if alarms.is_empty() {
        return "No alarm is raised.\n".to_owned();
    }
    let one = |alarm: &Alarm| {
        let since = time::rfc3339(alarm.since_ms);
        format!("{}\nSince {since}.\nTo do: {}\n", alarm.cause, alarm.to_do)
    };
    alarms.iter().map(one).collect::<Vec<_>>().join("\n")
}

/// Bytes of a file that fit into one mail beside a text. Base64 makes a line of 78 bytes of 57. The servers behind the relay may
/// take less than it does, so a high limit makes parts no larger.
fn part_bytes(limit: Option<usize>, text_bytes: usize) -> usize {
    let fitting = |limit: usize| (limit.saturating_sub(HEADER_BYTES) / 78 * 57).saturating_sub(text_bytes);
    limit.map_or(MAIL_PART_BYTES, fitting).clamp(MAIL_PART_BYTES_MIN, MAIL_PART_BYTES)
}

/// The mail with part `number`, from 1.
fn mail_of(options: &MailOptions, bundle: &Bundle, part_bytes: usize, number: usize) -> Result<Vec<u8>, String> {
    let (mut file, count) = (bundle.name(), bundle.bytes.len().div_ceil(part_bytes));
    let mut text = if number == 1 { bundle.findings.clone() } else { String::new() };
    if count > 1 {
        file += &format!(".part{number:03}of{count:03}");
        text += &format!("This is part {number} of {count}: `ringfort bundle open` takes all of them together.\n");
    }
    let part = bundle.bytes.chunks(part_bytes).nth(number - 1).unwrap_or_default().to_vec();
    let part =
        Body::new_with_encoding(part, ContentTransferEncoding::Base64).map_err(|_bytes| "it cannot be encoded")?;
    let binary = ContentType::parse("application/octet-stream").map_err(|error| error.to_string())?;
    let parts =
        MultiPart::mixed().singlepart(plain(text)).singlepart(Attachment::new(one_line(&file)).body(part, binary));
    options.message(&format!("Ringfort: bundle {} ({number}/{count})", bundle.view.id), parts)
}

/// For a header, also where the text comes from somebody else: a line end would begin another one.
fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use lettre::message::MultiPart;

    use super::{MailOptions, plain, week_of};

    fn options() -> MailOptions {
        let to = vec!["Support <help@vendor.example>".to_owned()];
        MailOptions {
            server: "smtp://relay".to_owned(),
            from: "ringfort@site.example".to_owned(),
            to,
            ..MailOptions::default()
        }
    }

    #[test]
    fn a_line_end_in_a_subject_begins_no_header() {
        let mail = options()
            .message("n1\r\nBcc: all@site.example", MultiPart::mixed().singlepart(plain("x".to_owned())))
            .unwrap();
        let mail = String::from_utf8(mail).unwrap();
        let (head, _) = mail.split_once("\r\n\r\n").unwrap();
        assert!(!head.lines().any(|line| line.starts_with("Bcc")), "{head}");
    }

    #[test]
    fn a_line_end_in_an_address_begins_no_header() {
        for text in [
            "a@site.example\r\nBcc: all@site.example",
            "\"A\r\nBcc: all@site.example\" <a@site.example>",
            "A\r\n B <a@site.example>",
        ] {
            for options in [
                MailOptions { from: text.to_owned(), ..options() },
                MailOptions { to: vec![text.to_owned()], ..options() },
            ] {
                assert!(
                    options.message("s", MultiPart::mixed().singlepart(plain("x".to_owned()))).is_err(),
                    "{options:?}"
                );
            }
        }
    }

    #[test]
    fn a_week_begins_on_monday_at_eight() {
        // 2026-12-21 08:00:00 UTC, a Monday.
        let monday_ms = 1_797_840_000_000;
        assert_eq!(week_of(monday_ms - 1) + 1, week_of(monday_ms));
        assert_eq!(week_of(monday_ms), week_of(monday_ms + 7 * 86_400_000 - 1));
    }

    #[test]
    fn a_server_without_a_port_has_the_usual_one() {
        let place = |server: &str| MailOptions { server: server.to_owned(), ..options() }.place();
        assert_eq!(place("smtp://relay"), Some(("relay".to_owned(), 587, false)));
        assert_eq!(place("smtps://relay"), Some(("relay".to_owned(), 465, true)));
        assert_eq!(place("smtp://relay:25"), Some(("relay".to_owned(), 25, false)));
        assert_eq!(place("relay"), None);
    }
}
