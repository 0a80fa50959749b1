//! The outgoing mail queue. Stores mails on disk until the SMTP relay accepts them, schedules
//! retries, and tracks why mail fails.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::relay::{COMMAND_TIMEOUT, FailureKind, Relay, RelayFailure};
use super::{SendError, queue};
use ringfort_base::backoff::Backoff;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::clock::ExpiryTime;
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::mail::MailOptions;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::worker;
use ringfort_store::data_dir;

/// The delay before the first retry of a mail. It is long enough for a relay to restart.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(10);
/// The retry delay doubles up to this limit. The limit is long enough to outlast greylisting, in
/// which a relay defers mail from a new sender for some minutes. A long delay also avoids resending
/// a large mail every minute for days.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// The retry delay after a refused login. It is long, because a directory service may lock an
/// account after a few failed logins within half an hour.
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(3600);
/// How often the login is tested while no mail is queued. Without this test, a changed password
/// would be noticed only when an alarm mail fails.
const LOGIN_CHECK_INTERVAL: Duration = Duration::from_secs(120);
/// An alarm is raised once the relay has been unreachable for this long.
const UNREACHABLE_ALARM_AFTER: Duration = Duration::from_secs(60);
/// An alarm is raised once the relay has deferred a mail for this long. This is longer than a
/// greylisting delay, so greylisting alone raises no alarm.
const DEFERRED_ALARM_AFTER: Duration = Duration::from_secs(20 * 60);
/// How long the alarm lasts after the relay has permanently rejected a mail.
const REJECTION_ALARM_DURATION: Duration = Duration::from_secs(24 * 3600);

pub struct Outbox {
    pub(super) directory: PathBuf,
    stopping: ShutdownSignal,
    /// The number of mails queued since the process started.
    total_queued_count: AtomicU32,
    delivery: Mutex<DeliveryState>,
    /// Signals that a mail may be ready to send.
    pub(super) mail_ready: Notify,
}

/// The current delivery failures, and their retry times.
#[derive(Default)]
struct DeliveryState {
    /// The mail settings and password of the last send attempt. If either changes, the failures are
    /// cleared and mail is retried immediately.
    settings: Option<(MailOptions, Option<String>)>,
    /// A failure that blocks all mail.
    blocking_failure: Option<PendingRetry>,
    /// The failures that affect only one mail, keyed by that mail's file.
    deferred_mails: BTreeMap<PathBuf, PendingRetry>,
    /// The time and the reason of the relay's last permanent rejection of a mail.
    last_rejection: Option<(Instant, String)>,
    last_login_at: Option<Instant>,
}

/// A failure of the relay, and the time of the next attempt.
struct PendingRetry {
    failing_since: Instant,
    retry_at: Instant,
    backoff: Backoff,
    failure: RelayFailure,
}

impl PendingRetry {
    fn after_failure(previous: Option<Self>, failure: RelayFailure) -> Self {
        let now = time::mono();
        let (failing_since, mut backoff) = match previous {
            Some(previous) => (previous.failing_since, previous.backoff),
            None => (now, Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX)),
        };

        let delay = if failure.kind == FailureKind::Login {
            LOGIN_RETRY_DELAY
        } else {
            // Use no jitter, because a retry that comes early may still be deferred by greylisting.
            backoff.next_delay(0)
        };
        Self {
            failing_since,
            retry_at: now + delay,
            backoff,
            failure,
        }
    }

    fn is_backing_off(&self) -> bool {
        self.retry_at > time::mono()
    }
}

impl DeliveryState {
    /// Records the result of a session with the relay. A failure that blocks all mail is stored in
    /// `blocking_failure`. Any other failure is returned, and affects only the current mail.
    fn record_session(&mut self, result: Result<(), RelayFailure>) -> Option<RelayFailure> {
        let previous = self.blocking_failure.take();
        match result {
            Err(failure)
                if matches!(failure.kind, FailureKind::Unreachable | FailureKind::Login) =>
            {
                tracing::warn!(why = failure.why, "mail waits for its relay");
                worker::record_error(&failure.why);
                self.blocking_failure = Some(PendingRetry::after_failure(previous, failure));
                None
            }
            other => {
                self.last_login_at = Some(time::mono());
                other.err()
            }
        }
    }
}

impl Outbox {
    pub fn new(data_dir: &Path, stopping: ShutdownSignal) -> Self {
        Self {
            directory: data_dir.join("bundles/mail"),
            stopping,
            total_queued_count: AtomicU32::default(),
            delivery: Mutex::default(),
            mail_ready: Notify::new(),
        }
    }

    /// Queues a mail as one file per recipient, so that a retry for one recipient sends no
    /// duplicate to the others. A file's first line is the recipient's address. Returns the paths
    /// of the files.
    pub(super) async fn queue(
        &self,
        options: &MailOptions,
        mail: Vec<u8>,
    ) -> Result<Vec<PathBuf>, NodeError> {
        // Begin each file name with the time and a counter, so that the names sort in queue order.
        let prefix = format!(
            "{:016x}-{:08x}",
            WallTime::now().as_millis(),
            self.total_queued_count.fetch_add(1, Ordering::Relaxed)
        );
        let directory = self.directory.clone();
        let recipients = options.to.clone();
        let to_node_error = NodeError::io("queueing a mail");

        worker::run_blocking("queueing a mail", move || {
            fs::create_dir_all(&directory).map_err(to_node_error)?;
            let write = |(index, to): (usize, String)| {
                let mail_path = directory.join(format!("{prefix}-{index}.mail"));
                data_dir::write_atomically(&mail_path, &[to.as_bytes(), b"\n", &mail].concat())
                    .map(|()| mail_path)
                    .map_err(to_node_error)
            };
            recipients.into_iter().enumerate().map(write).collect()
        })
        .await
    }

    /// Queues a plain-text mail for the recipients in `options`.
    pub(super) async fn queue_text(
        &self,
        options: &MailOptions,
        subject: &str,
        text: String,
    ) -> Result<(), NodeError> {
        let mail = options
            .compose_text(subject, text)
            .map_err(SendError::from)?;
        self.queue(options, mail).await.map(drop)
    }

    /// Sends the queued mails, except those whose retry is not due yet. If `should_check_login` is
    /// set, also tests the login periodically while the queue is empty. Returns the file and the
    /// reason for each mail that the relay has rejected permanently.
    pub(super) async fn send_queued(
        &self,
        options: &MailOptions,
        trusted_time: ExpiryTime,
        should_check_login: bool,
    ) -> Vec<(PathBuf, String)> {
        let mut rejected_mails = Vec::new();
        let directory = self.directory.clone();
        let options_copy = options.clone();
        let list_mails = move || {
            Ok((
                queue::list_queued_mails(&directory, trusted_time, WallTime::now().as_millis()),
                options_copy.password().ok().flatten(),
            ))
        };
        let Ok((paths, password)) = worker::run_blocking("looking for mail", list_mails).await
        else {
            return rejected_mails;
        };

        let needs_login_check = {
            let mut delivery = self.delivery.lock();
            let settings = Some((options.clone(), password));
            if delivery.settings != settings {
                *delivery = DeliveryState {
                    settings,
                    ..DeliveryState::default()
                };
            }
            delivery
                .deferred_mails
                .retain(|path, _| paths.contains(path));
            if delivery
                .blocking_failure
                .as_ref()
                .is_some_and(PendingRetry::is_backing_off)
            {
                return rejected_mails;
            }

            let is_login_check_due = delivery
                .last_login_at
                .is_none_or(|login_at| login_at.elapsed() >= LOGIN_CHECK_INTERVAL);
            delivery.blocking_failure.is_some()
                || (should_check_login && is_login_check_due && !options.user.is_empty())
        };

        if needs_login_check && paths.is_empty() {
            let result = Relay::with_session(options, COMMAND_TIMEOUT, Relay::log_in).await;
            self.delivery.lock().record_session(result);
        }

        for path in paths {
            if self.stopping.has_begun()
                || self
                    .delivery
                    .lock()
                    .deferred_mails
                    .get(&path)
                    .is_some_and(PendingRetry::is_backing_off)
            {
                continue;
            }

            let mail_path = path.clone();
            let result = Relay::with_session(options, COMMAND_TIMEOUT, move |relay| {
                send_file(relay, &mail_path)
            })
            .await;

            let mut delivery = self.delivery.lock();
            match delivery.record_session(result) {
                Some(RelayFailure {
                    kind: FailureKind::Rejected,
                    why,
                }) => {
                    tracing::warn!(why, "a mail is given up");
                    delivery.last_rejection = Some((time::mono(), why.clone()));
                    rejected_mails.push((path, why));
                }
                Some(failure) => {
                    tracing::warn!(why = failure.why, "a mail waits for its relay");
                    worker::record_error(&failure.why);
                    let retry =
                        PendingRetry::after_failure(delivery.deferred_mails.remove(&path), failure);
                    delivery.deferred_mails.insert(path, retry);
                }
                // The failure blocks all mail, so do not try the remaining mails.
                None if delivery.blocking_failure.is_some() => break,
                None => {}
            }
        }
        rejected_mails
    }

    /// Tries once to send a mail, bypassing the on-disk queue. The timeout is short, so the call
    /// may fail even though the relay has accepted the mail. Use this function only if a duplicate
    /// mail is harmless. Fails while mail is paused after a refused login.
    pub(super) async fn send_unqueued(
        &self,
        options: &MailOptions,
        to: &str,
        mail: Vec<u8>,
    ) -> Result<(), SendError> {
        if let Some(why) = self.pause_reason() {
            return Err(SendError::Paused { why });
        }

        let to = to.to_owned();
        let result = Relay::with_session(options, COMMAND_TIMEOUT, move |relay| {
            relay.send_with_timeout(COMMAND_TIMEOUT, &to, &mail)
        })
        .await;
        self.delivery.lock().record_session(result.clone());
        Ok(result?)
    }

    pub(crate) fn clear_failures(&self) {
        *self.delivery.lock() = DeliveryState::default();
    }

    /// Sends a test mail to each recipient, without the queue. Success resumes a paused queue and
    /// clears the alarm.
    pub(crate) async fn send_test_mail(
        &self,
        options: &MailOptions,
        machine_name: &str,
    ) -> Result<String, SendError> {
        let app_alarm_recipients = options
            .recipients_of(None)
            .into_iter()
            .filter(|to| !options.to.contains(to));
        let options = &options.addressed_to(
            options
                .to
                .iter()
                .cloned()
                .chain(app_alarm_recipients)
                .collect(),
        );
        if options.to.is_empty() {
            return Err(SendError::NoRecipients);
        }

        let mail = options.compose_text(
            "Ringfort: a test",
            format!("This is a test of machine {machine_name}. Alarms will come like this.\n"),
        )?;
        for to in &options.to {
            let recipient = to.clone();
            let mail = mail.clone();
            let send_result = Relay::with_session(options, COMMAND_TIMEOUT, move |relay| {
                relay.send(&recipient, &mail)
            })
            .await;
            send_result.map_err(|source| SendError::NotAccepted {
                to: to.clone(),
                source,
            })?;
        }

        self.clear_failures();
        self.mail_ready.notify_one();
        Ok(format!(
            "the relay took a mail for {}",
            options.to.join(", ")
        ))
    }

    /// If the queue is paused after a failed login, returns why the login failed.
    pub(super) fn pause_reason(&self) -> Option<String> {
        let delivery = self.delivery.lock();
        delivery
            .blocking_failure
            .as_ref()
            .filter(|retry| retry.failure.kind == FailureKind::Login)
            .map(|retry| retry.failure.why.clone())
    }

    /// Describes the current problem with mail, even if it may be transient.
    pub fn current_problem(&self) -> Option<String> {
        self.problem_older_than(Duration::ZERO, Duration::ZERO)
    }

    fn problem_older_than(
        &self,
        unreachable_threshold: Duration,
        deferred_threshold: Duration,
    ) -> Option<String> {
        if let Some(why) = self.pause_reason() {
            return Some(format!("Mail is paused: {why}."));
        }

        let delivery = self.delivery.lock();
        let blocking_failure = delivery
            .blocking_failure
            .as_ref()
            .filter(|retry| retry.failing_since.elapsed() >= unreachable_threshold);
        let retry = blocking_failure.or_else(|| {
            delivery
                .deferred_mails
                .values()
                .find(|retry| retry.failing_since.elapsed() >= deferred_threshold)
        });
        let recent_rejection = delivery
            .last_rejection
            .as_ref()
            .filter(|(rejected_at, _)| rejected_at.elapsed() < REJECTION_ALARM_DURATION);

        if let Some(retry) = retry {
            return Some(format!("Mail waits: {}.", retry.failure.why));
        }
        recent_rejection.map(|(_, why)| format!("A mail was given up: {why}."))
    }

    fn finding(&self, this_node: Subject) -> Option<Finding> {
        let to_do = "Correct the settings for mail and press Test, or run `ringfort config test mail`. Until then, alarms may reach nobody.";
        Some(Finding::new(
            Code::MailFailing,
            this_node,
            self.problem_older_than(UNREACHABLE_ALARM_AFTER, DEFERRED_ALARM_AFTER)?,
            to_do,
        ))
    }
}

impl Subsystem for Outbox {
    fn local_findings(&self, this_node: Subject) -> Vec<Finding> {
        self.finding(this_node).into_iter().collect()
    }
}

fn send_file(relay: &mut Relay, path: &Path) -> Result<(), RelayFailure> {
    let file_bytes = fs::read(path).map_err(|error| RelayFailure {
        kind: FailureKind::Deferred,
        why: format!("{}: {error}", path.display()),
    })?;

    let (to, newline_and_mail) = file_bytes.split_at(
        file_bytes
            .iter()
            .position(|byte| *byte == b'\n')
            .unwrap_or_default(),
    );
    let to = String::from_utf8_lossy(to);

    match relay.send(&to, newline_and_mail.get(1..).unwrap_or_default()) {
        Err(failure) if failure.kind != FailureKind::Rejected => Err(failure),
        result => {
            // Remove the file before the SMTP `QUIT`. If the node stopped during `QUIT` with the
            // file still present, it would send the mail again.
            let _remove_result = fs::remove_file(path);
            result.map_err(|failure| RelayFailure {
                why: format!("it was for {}, and {}", mark_private(&to), failure.why),
                ..failure
            })
        }
    }
}
