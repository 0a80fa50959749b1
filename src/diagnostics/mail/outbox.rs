//! Keeps mails on disk until the relay accepts them, schedules retries, and tracks why mail fails.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::queue;
use super::relay::{COMMAND_TIMEOUT, Failure, Kind, Relay};
use ringfort_base::time::{self, WallTime};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::cluster::clock::Time;
use ringfort_proto::control::difference::private;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::mail::MailOptions;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::worker;
use ringfort_store::data_dir;

/// The first wait after the relay did not accept a mail. A relay restarts within this time.
const RETRY_FIRST: Duration = Duration::from_secs(10);
/// The wait doubles up to this. It outlasts greylisting, and avoids offering megabytes every minute
/// for days.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// The wait after a refused login. Directories lock an account after a few failures in half an
/// hour.
const LOGIN_RETRY: Duration = Duration::from_secs(3600);
/// How often the login is checked without a mail. Otherwise a changed password would show only when
/// an alarm mail fails.
const LOGIN_CHECK_EVERY: Duration = Duration::from_secs(120);
/// A relay that is unreachable for this long raises an alarm.
const UNREACHED_ALARM: Duration = Duration::from_secs(60);
/// A mail that is deferred for this long raises an alarm. It is longer than greylisting.
const LATER_ALARM: Duration = Duration::from_secs(20 * 60);
/// How long the alarm about an abandoned mail lasts.
const GIVEN_UP_ALARM: Duration = Duration::from_secs(24 * 3600);

pub struct Outbox {
    pub(super) directory: PathBuf,
    stopping: Stopping,
    /// Mails that were queued since the start.
    queued: AtomicU32,
    troubles: Mutex<Troubles>,
    /// Signals that a mail may be ready to send.
    pub(super) wake: Notify,
}

#[derive(Default)]
struct Troubles {
    /// The settings and password under which the failures occurred. A change of either allows a
    /// retry at once.
    under: Option<(MailOptions, Option<String>)>,
    /// A failure that blocks all mail.
    blocked: Option<Wait>,
    waits: BTreeMap<PathBuf, Wait>,
    given_up: Option<(Instant, String)>,
    logged_in: Option<Instant>,
}

struct Wait {
    since: Instant,
    until: Instant,
    pause: Duration,
    failure: Failure,
}

impl Wait {
    fn after(before: Option<Self>, failure: Failure) -> Self {
        let now = time::mono();
        let doubled = before.as_ref().map(|wait| (wait.pause * 2).min(RETRY_MAX));
        let pause = if failure.kind == Kind::Login {
            LOGIN_RETRY
        } else {
            doubled.unwrap_or(RETRY_FIRST)
        };
        Self {
            since: before.map_or(now, |wait| wait.since),
            until: now + pause,
            pause,
            failure,
        }
    }

    fn lasts(&self) -> bool {
        self.until > time::mono()
    }
}

impl Troubles {
    /// Records the result of a session with the relay. Returns the failure if it concerns only that
    /// mail.
    fn note(&mut self, result: Result<(), Failure>) -> Option<Failure> {
        let before = self.blocked.take();
        match result {
            Err(failure) if matches!(failure.kind, Kind::Unreached | Kind::Login) => {
                tracing::warn!(why = failure.why, "mail waits for its relay");
                self.blocked = Some(Wait::after(before, failure));
                None
            }
            other => {
                self.logged_in = Some(time::mono());
                other.err()
            }
        }
    }
}

impl Outbox {
    pub fn new(data: &Path, stopping: Stopping) -> Self {
        Self {
            directory: data.join("bundles/mail"),
            stopping,
            queued: AtomicU32::default(),
            troubles: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Writes one file per recipient, with the address in its first line. A retry for one then
    /// sends no duplicate to the others. Returns the files.
    pub(super) async fn queue(
        &self,
        options: &MailOptions,
        mail: Vec<u8>,
    ) -> Result<Vec<PathBuf>, NodeError> {
        // File names sort in the order of writing.
        let prefix = format!(
            "{:016x}-{:08x}",
            WallTime::now().as_millis(),
            self.queued.fetch_add(1, Ordering::Relaxed)
        );
        let directory = self.directory.clone();
        let people = options.to.clone();
        let failed = |source| NodeError::Io {
            doing: "queueing a mail",
            source,
        };
        worker::block("queueing a mail", move || {
            fs::create_dir_all(&directory).map_err(failed)?;
            let write = |(place, to): (usize, String)| {
                let file = directory.join(format!("{prefix}-{place}.mail"));
                data_dir::write_whole(&file, &[to.as_bytes(), b"\n", &mail].concat())
                    .map(|()| file)
                    .map_err(failed)
            };
            people.into_iter().enumerate().map(write).collect()
        })
        .await
    }

    /// Sends the mails that are due. With `checks_login`, it also logs in periodically without a
    /// mail. Returns the files of those that the relay has refused for good, each with its reason.
    pub(super) async fn send(
        &self,
        options: &MailOptions,
        trusted: Time,
        checks_login: bool,
    ) -> Vec<(PathBuf, String)> {
        let mut given_up = Vec::new();
        let directory = self.directory.clone();
        let given = options.clone();
        let look = move || {
            Ok((
                queue::waiting(&directory, trusted, WallTime::now().as_millis()),
                given.password().ok().flatten(),
            ))
        };
        let Ok((found, password)) = worker::block("looking for mail", look).await else {
            return given_up;
        };
        let needs_check = {
            let mut troubles = self.troubles.lock();
            let under = Some((options.clone(), password));
            if troubles.under != under {
                *troubles = Troubles {
                    under,
                    ..Troubles::default()
                };
            }
            troubles.waits.retain(|path, _| found.contains(path));
            if troubles.blocked.as_ref().is_some_and(Wait::lasts) {
                return given_up;
            }
            let is_due = troubles
                .logged_in
                .is_none_or(|at| at.elapsed() >= LOGIN_CHECK_EVERY);
            troubles.blocked.is_some() || (checks_login && is_due && !options.user.is_empty())
        };
        if needs_check && found.is_empty() {
            let result = Relay::with(options, COMMAND_TIMEOUT, Relay::log_in).await;
            self.troubles.lock().note(result);
        }
        for path in found {
            if self.stopping.has_begun()
                || self
                    .troubles
                    .lock()
                    .waits
                    .get(&path)
                    .is_some_and(Wait::lasts)
            {
                continue;
            }
            let file = path.clone();
            let result = Relay::with(options, COMMAND_TIMEOUT, move |relay| {
                send_file(relay, &file)
            })
            .await;
            let mut troubles = self.troubles.lock();
            match troubles.note(result) {
                Some(Failure {
                    kind: Kind::Never,
                    why,
                }) => {
                    tracing::warn!(why, "a mail is given up");
                    troubles.given_up = Some((time::mono(), why.clone()));
                    given_up.push((path, why));
                }
                Some(failure) => {
                    tracing::warn!(why = failure.why, "a mail waits for its relay");
                    let wait = Wait::after(troubles.waits.remove(&path), failure);
                    troubles.waits.insert(path, wait);
                }
                // The next mail would fail in the same way.
                None if troubles.blocked.is_some() => break,
                None => {}
            }
        }
        given_up
    }

    /// Makes one attempt to send a mail that may arrive twice, without the disk. A refused login
    /// pauses this too.
    pub(super) async fn send_once(
        &self,
        options: &MailOptions,
        to: &str,
        mail: Vec<u8>,
    ) -> Result<(), String> {
        if let Some(why) = self.paused_because() {
            return Err(format!("mail is paused: {why}"));
        }

        let to = to.to_owned();
        let result = Relay::with(options, COMMAND_TIMEOUT, move |relay| {
            relay.send_within(COMMAND_TIMEOUT, &to, &mail)
        })
        .await;
        let why = result.as_ref().err().map(|failure| failure.why.clone());
        self.troubles.lock().note(result);
        why.map_or(Ok(()), Err)
    }

    pub(crate) fn forget_troubles(&self) {
        *self.troubles.lock() = Troubles::default();
    }

    /// Sends a mail to each recipient at once. A success ends the pause of the queue and the alarm.
    pub async fn test(&self, options: &MailOptions, machine: &str) -> Result<String, String> {
        let further = options
            .recipients_of(None)
            .into_iter()
            .filter(|to| !options.to.contains(to));
        let options = &options.addressed_to(options.to.iter().cloned().chain(further).collect());
        if options.to.is_empty() {
            return Err("`mail_to` is not set".to_owned());
        }
        let mail = options.text(
            "Ringfort: a test",
            format!("This is a test of machine {machine}. Alarms will come like this.\n"),
        )?;
        for to in &options.to {
            let person = to.clone();
            let mail = mail.clone();
            let sent = Relay::with(options, COMMAND_TIMEOUT, move |relay| {
                relay.send(&person, &mail)
            })
            .await;
            sent.map_err(|failure| format!("the mail to {to} was not taken: {}", failure.why))?;
        }
        self.forget_troubles();
        self.wake.notify_one();
        Ok(format!(
            "the relay took a mail for {}",
            options.to.join(", ")
        ))
    }

    /// The reason for the refused login, while that pauses the queue.
    pub(super) fn paused_because(&self) -> Option<String> {
        let troubles = self.troubles.lock();
        troubles
            .blocked
            .as_ref()
            .filter(|wait| wait.failure.kind == Kind::Login)
            .map(|wait| wait.failure.why.clone())
    }

    /// The current problem with mail, even if it may be transient.
    pub fn trouble(&self) -> Option<String> {
        self.trouble_older_than(Duration::ZERO, Duration::ZERO)
    }

    fn trouble_older_than(&self, unreached: Duration, later: Duration) -> Option<String> {
        if let Some(why) = self.paused_because() {
            return Some(format!("Mail is paused: {why}."));
        }
        let troubles = self.troubles.lock();
        let blocked = troubles
            .blocked
            .as_ref()
            .filter(|wait| wait.since.elapsed() >= unreached);
        let waits = blocked.or_else(|| {
            troubles
                .waits
                .values()
                .find(|wait| wait.since.elapsed() >= later)
        });
        let given_up = troubles
            .given_up
            .as_ref()
            .filter(|(at, _)| at.elapsed() < GIVEN_UP_ALARM);
        let waits = waits.map(|wait| format!("Mail waits: {}.", wait.failure.why));
        waits.or_else(|| given_up.map(|(_, why)| format!("A mail was given up: {why}.")))
    }

    fn finding(&self, me: Subject) -> Option<Finding> {
        let to_do = "Correct the settings for mail and press Test, or run `ringfort config test mail`. Until then, alarms may reach nobody.";
        Some(Finding::new(
            Code::MailFailing,
            me,
            self.trouble_older_than(UNREACHED_ALARM, LATER_ALARM)?,
            to_do,
        ))
    }
}

impl Subsystem for Outbox {
    fn own_findings(&self, me: Subject) -> Vec<Finding> {
        self.finding(me).into_iter().collect()
    }
}

fn send_file(relay: &mut Relay, path: &Path) -> Result<(), Failure> {
    let mail = fs::read(path).map_err(|error| Failure {
        kind: Kind::Later,
        why: format!("{}: {error}", path.display()),
    })?;
    let (to, text) = mail.split_at(
        mail.iter()
            .position(|byte| *byte == b'\n')
            .unwrap_or_default(),
    );
    let to = String::from_utf8_lossy(to);
    match relay.send(&to, text.get(1..).unwrap_or_default()) {
        Err(failure) if failure.kind != Kind::Never => Err(failure),
        last => {
            // Remove it before `QUIT`, because a node that ends in between would send it again.
            let _gone = fs::remove_file(path);
            last.map_err(|failure| Failure {
                why: format!("it was for {}, and {}", private(&to), failure.why),
                ..failure
            })
        }
    }
}
