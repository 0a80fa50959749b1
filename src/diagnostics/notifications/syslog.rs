//! Sends the audit log and this machine's alarms to a syslog server. Entries are read from the
//! audit log in the background, so no client request waits for the syslog server. Every machine
//! sends every entry. This needs no coordination, and delivery continues even if machines are lost.
//!
//! The audit log consists of several hash chains: `all` is the main chain, and `sessions` records
//! sign-ins. An [`Anchor`] identifies an entry of a chain by its sequence number and hash.

pub(crate) mod transport;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use tokio::time::sleep;

use crate::alarms::Alarms;
use ringfort_base::time;
use ringfort_base::{codec, tick};
use ringfort_observe::alarm::{Alarm, AlarmKey, Finding, Subject};
use ringfort_proto::access::audit::{Anchor, AuditChain, AuditEntryView, AuditLog};
use ringfort_proto::alarm_code::{Code, Severity};
use ringfort_proto::control::State;
use ringfort_runtime::control::Control;
use ringfort_runtime::settings::{Configuration, SyslogServer};
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::data_dir;
use transport::{
    CRITICAL, Connection, FACILITY_DAEMON, FACILITY_LOG_AUDIT, NOTICE, ServerTiming, SyslogError,
    WARNING,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(4);
/// The maximum number of audit entries sent in one connection.
const BATCH_ENTRIES_MAX: usize = 5000;
/// The maximum number of audit entries in one connection after a failure. It is lower than
/// [`BATCH_ENTRIES_MAX`], so that even a slow server can finish a batch.
const RETRY_BATCH_ENTRIES_MAX: usize = 500;
/// How far sending rewinds after a failure, measured back from the last confirmed batch. Confirmed
/// batches are resent because a server that crashes may lose the messages it has recently read.
const RESEND_WINDOW: Duration = Duration::from_secs(60);
/// The limit on alarm messages that wait for the server. While the limit is reached, no further
/// messages about raised or cleared alarms are queued.
const PENDING_ALARMS_MAX: usize = 1000;
/// The file that stores the [`Cursor`]. Without this file, the whole audit log is sent.
///
/// The first line is `URL SEQ HASH [RESEND_FROM]`: the server's URL, the main chain's last
/// confirmed entry, and the value of the setting `syslog_resend_from`. That value is stored so that
/// it causes only one resend. The second line is `SEQ HASH` for the `sessions` chain.
const CURSOR_FILE: &str = "identity/syslog";

/// The last sent entry of each chain that goes to syslog. The audit log has a third chain, for
/// access changes. It is not sent, because it only repeats entries of `all`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Cursor {
    /// The last sent entry of the main chain, which is named `all`.
    all: Anchor,
    sessions: Anchor,
}

impl Cursor {
    fn at_heads(state: &State) -> Self {
        Self {
            all: state.audit.head(),
            sessions: state.audit_chain(AuditChain::Sessions).head(),
        }
    }

    /// Returns the number of entries in both chains up to the cursor.
    fn entry_count(self) -> u64 {
        self.all.seq + self.sessions.seq
    }
}

fn parse_anchor<'t>(fields: &mut impl Iterator<Item = &'t str>) -> Option<Anchor> {
    Some(Anchor {
        seq: fields.next()?.parse().ok()?,
        hash: codec::from_hex(fields.next()?)?,
    })
}

/// Delivers audit entries and alarms to the configured syslog server.
pub struct Syslog {
    control: Arc<Control>,
    configuration: Arc<Configuration>,
    machine_name: String,
    cursor_file: PathBuf,
    /// The alarm messages that the server has not yet confirmed.
    pending_alarms: Mutex<Vec<String>>,
    /// The error of the last batch, if it failed.
    failure: Mutex<Option<String>>,
    confirmed_entry_count: AtomicU64,
}

/// Returns the sequence number after which sending continues. Returns 0, to resend everything, if a
/// disaster recovery of the Raft group has removed or replaced the entry `last_sent`.
fn resume_after_seq(audit: &AuditLog, last_sent: Anchor) -> u64 {
    let is_replaced = audit
        .entries()
        .rfind(|entry| entry.seq == last_sent.seq)
        .is_some_and(|entry| entry.hash != last_sent.hash);
    if is_replaced || audit.head().seq < last_sent.seq {
        0
    } else {
        last_sent.seq
    }
}

/// Sends a test message, and waits until the server has read it.
pub(crate) async fn test_server(
    server: &SyslogServer,
    machine_name: &str,
) -> Result<String, SyslogError> {
    let text = json!({ "text": "This is a test of the syslog settings." });
    let to_send_error = |source| SyslogError::from_send_failure(server, source);

    let mut timing = ServerTiming::WITH_KEEPALIVES;
    let mut connection = Connection::open(server, machine_name, &mut timing).await?;
    let message =
        transport::format_message_now(FACILITY_DAEMON + NOTICE, machine_name, "test", &text);
    connection.write(&[message]).await.map_err(to_send_error)?;
    connection.confirm().await.map_err(to_send_error)?;
    Ok(format!("{} has read a test message", server.url))
}

impl Syslog {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            control: runtime.control.clone(),
            configuration: runtime.configuration.clone(),
            machine_name: runtime.cluster.identity.name.clone(),
            cursor_file: runtime.disk.dir().join(CURSOR_FILE),
            pending_alarms: Mutex::default(),
            failure: Mutex::default(),
            confirmed_entry_count: AtomicU64::new(0),
        }
    }

    /// Queues a message whenever an alarm of this machine is raised or cleared.
    async fn queue_alarm_changes(&self, alarms: &Alarms) {
        let mut reported_alarms = BTreeMap::<AlarmKey, Alarm>::new();
        loop {
            tick::next(POLL_INTERVAL).await;
            let current_alarms: BTreeMap<_, _> = alarms
                .local_alarms()
                .into_iter()
                .map(|alarm| (alarm.key(), alarm))
                .collect();

            let mut pending_alarms = self.pending_alarms.lock();
            if pending_alarms.len() < PENDING_ALARMS_MAX {
                pending_alarms.extend(
                    reported_alarms
                        .values()
                        .filter(|alarm| !current_alarms.contains_key(&alarm.key()))
                        .map(|alarm| self.alarm_message(alarm, false)),
                );
                pending_alarms.extend(
                    current_alarms
                        .values()
                        .filter(|alarm| !reported_alarms.contains_key(&alarm.key()))
                        .map(|alarm| self.alarm_message(alarm, true)),
                );
                reported_alarms = current_alarms;
            }
        }
    }

    fn alarm_message(&self, alarm: &Alarm, is_raised: bool) -> String {
        let severity = match alarm.severity {
            _ if !is_raised => NOTICE,
            Severity::Critical => CRITICAL,
            Severity::Warning => WARNING,
        };
        let document = json!({
            "code": alarm.code.name(),
            "state": if is_raised { "raised" } else { "cleared" },
            "subject": alarm.subject.to_string(),
            "since": time::rfc3339(alarm.since_ms),
            "text": alarm.text,
        });
        transport::format_message_now(
            FACILITY_DAEMON + severity,
            &self.machine_name,
            "alarm",
            &document,
        )
    }

    /// Sends batches to `server` until the syslog settings change. Then sends one last batch, so
    /// that the old server receives the audit entry about the change.
    async fn send_until_replaced(&self, server: &SyslogServer) {
        self.control.catch_up_if_possible().await;
        let mut cursor = self.read_cursor(server).await.unwrap_or_default();
        // The setting `syslog_resend_from` may just have moved the cursor back. Store the cursor
        // now, so that the resend continues even if the setting is removed right away.
        self.write_cursor(server, cursor).await;

        let mut timing = ServerTiming::DEFAULT;
        // For each recently confirmed batch: its confirmation time, and the cursor at its start.
        // After a failure, sending restarts from the oldest of these cursors.
        let mut recent_batches = VecDeque::<(Instant, Cursor)>::new();
        loop {
            self.confirmed_entry_count
                .store(cursor.entry_count(), Ordering::Relaxed);
            let mut is_last_batch = self.is_server_replaced(server);
            let result = self
                .send_batch(server, &mut timing, cursor, &mut is_last_batch)
                .await;

            let previous_cursor = cursor;
            match &result {
                Ok(confirmed_cursor) if *confirmed_cursor == cursor => {}
                Ok(confirmed_cursor) => {
                    recent_batches
                        .retain(|(confirmed_at, _)| confirmed_at.elapsed() < RESEND_WINDOW);
                    recent_batches.push_back((time::mono(), cursor));
                    cursor = *confirmed_cursor;
                }
                Err(_) => {
                    if let Some((_, oldest_cursor)) = std::mem::take(&mut recent_batches).front() {
                        cursor = *oldest_cursor;
                    }
                }
            }
            if cursor != previous_cursor {
                self.write_cursor(server, cursor).await;
            }
            if is_last_batch {
                return;
            }

            let failure = result
                .inspect_err(|error| worker::record_error(error))
                .err()
                .map(|error| error.to_string());
            let was_failing =
                std::mem::replace(&mut *self.failure.lock(), failure.clone()).is_some();
            match failure {
                Some(error) if !was_failing => {
                    tracing::warn!(error, "syslog messages wait for their server");
                }
                Some(_) => sleep(RETRY_DELAY).await,
                None => {}
            }
            tick::next(POLL_INTERVAL).await;
        }
    }

    fn is_server_replaced(&self, server: &SyslogServer) -> bool {
        self.configuration.current().syslog.as_ref() != Some(server)
    }

    /// Sends one batch of pending messages, including any that appear while the connection is open.
    /// Returns the cursor up to which the server has confirmed the entries. Sets `is_last_batch` if
    /// the syslog settings change in the meantime.
    async fn send_batch(
        &self,
        server: &SyslogServer,
        timing: &mut ServerTiming,
        confirmed_cursor: Cursor,
        is_last_batch: &mut bool,
    ) -> Result<Cursor, SyslogError> {
        if Cursor::at_heads(&self.control.state()) == confirmed_cursor
            && self.pending_alarms.lock().is_empty()
        {
            return Ok(confirmed_cursor);
        }

        let to_send_error = |source| SyslogError::from_send_failure(server, source);
        let mut connection = Connection::open(server, &self.machine_name, timing).await?;
        let mut entries_left = if self.failure.lock().is_some() {
            RETRY_BATCH_ENTRIES_MAX
        } else {
            BATCH_ENTRIES_MAX
        };
        let mut sent_cursor = confirmed_cursor;
        let mut sent_alarm_count = 0;

        while connection.accepts_messages() {
            *is_last_batch |= self.is_server_replaced(server);
            let alarm_messages = Vec::from_iter(
                self.pending_alarms
                    .lock()
                    .iter()
                    .skip(sent_alarm_count)
                    .cloned(),
            );
            let mut entry_messages =
                self.audit_messages(AuditChain::All, &mut sent_cursor.all, entries_left);
            entry_messages.extend(self.audit_messages(
                AuditChain::Sessions,
                &mut sent_cursor.sessions,
                entries_left.saturating_sub(entry_messages.len()),
            ));
            sent_alarm_count += alarm_messages.len();
            entries_left = entries_left.saturating_sub(entry_messages.len());
            connection
                .write(&[alarm_messages, entry_messages].concat())
                .await
                .map_err(to_send_error)?;

            // If the settings have changed, close the connection at once. Waiting for `confirm`
            // takes many seconds, and would delay the switch to the new server.
            if *is_last_batch {
                return connection
                    .close()
                    .await
                    .map(|()| confirmed_cursor)
                    .map_err(to_send_error);
            }
            connection
                .hold_open(POLL_INTERVAL)
                .await
                .map_err(to_send_error)?;
        }

        connection.confirm().await.map_err(to_send_error)?;
        self.pending_alarms.lock().drain(..sent_alarm_count);
        Ok(sent_cursor)
    }

    /// Returns the messages for up to `limit` entries after `last_sent`, and advances `last_sent`
    /// to the last of those entries.
    fn audit_messages(
        &self,
        chain: AuditChain,
        last_sent: &mut Anchor,
        limit: usize,
    ) -> Vec<String> {
        #[derive(Serialize)]
        struct Message {
            #[serde(flatten)]
            entry: AuditEntryView,
            #[serde(skip_serializing_if = "Option::is_none")]
            chain: Option<&'static str>,
        }

        let state = self.control.state();
        let audit = state.audit_chain(chain);
        let resume_seq = resume_after_seq(audit, *last_sent);
        let mut messages = Vec::new();

        if resume_seq < audit.anchor().seq && limit > 0 {
            let gap = json!({ "chain": chain.name(), "from": resume_seq + 1, "to": audit.anchor().seq, "text": "The cluster no longer has these entries." });
            messages.push(transport::format_message_now(
                FACILITY_LOG_AUDIT + WARNING,
                &self.machine_name,
                "gap",
                &gap,
            ));
        }
        for (previous_hash, entry) in audit.entries_after(resume_seq).take(limit) {
            let document = Message {
                entry: AuditEntryView::new(previous_hash, entry),
                chain: (chain != AuditChain::All).then(|| chain.name()),
            };
            messages.push(transport::format_message(
                FACILITY_LOG_AUDIT + NOTICE,
                entry.author.at_ms,
                &self.machine_name,
                "audit",
                &document,
            ));
            *last_sent = Anchor {
                seq: entry.seq,
                hash: entry.hash,
            };
        }
        messages
    }

    /// Reads the stored cursor. If the setting `syslog_resend_from` has a new value, moves the
    /// cursor back to resend from there. Returns `None` if the whole audit log must be sent.
    async fn read_cursor(&self, server: &SyslogServer) -> Option<Cursor> {
        let path = self.cursor_file.clone();
        let text = worker::run_blocking("reading the syslog cursor", move || {
            Ok(std::fs::read_to_string(path))
        })
        .await
        .ok()?
        .ok()?;

        let mut lines = text
            .strip_prefix(&format!("{} ", server.url))?
            .lines()
            .map(|line| line.split(' '));
        let mut fields = lines.next()?;
        let last_sent = parse_anchor(&mut fields)?;
        let sessions = lines
            .next()
            .and_then(|mut fields| parse_anchor(&mut fields))
            .unwrap_or_default();

        let applied_resend_from = fields.next().and_then(|number| number.parse().ok());
        match server.resend_from_seq {
            Some(resend_from)
                if applied_resend_from != Some(resend_from) && resend_from <= last_sent.seq =>
            {
                let seq = resend_from.checked_sub(1)?;
                let hash = self
                    .control
                    .state()
                    .audit
                    .entries()
                    .rfind(|entry| entry.seq == seq)
                    .map_or(last_sent.hash, |entry| entry.hash);
                // `syslog_resend_from` is a sequence number in the main chain, with no counterpart
                // in the `sessions` chain. So resend the whole `sessions` chain.
                Some(Cursor {
                    all: Anchor { seq, hash },
                    sessions: Anchor::default(),
                })
            }
            Some(_) | None => Some(Cursor {
                all: last_sent,
                sessions,
            }),
        }
    }

    async fn write_cursor(&self, server: &SyslogServer, Cursor { all, sessions }: Cursor) {
        let task_name = "writing the syslog cursor";
        let path = self.cursor_file.clone();
        let resend_suffix = server
            .resend_from_seq
            .map(|from| format!(" {from}"))
            .unwrap_or_default();
        let mut text = format!(
            "{} {} {}{resend_suffix}",
            server.url,
            all.seq,
            codec::hex(&all.hash)
        );
        if sessions.seq > 0 {
            text += &format!("\n{} {}", sessions.seq, codec::hex(&sessions.hash));
        }

        let write = move || data_dir::write_atomically(&path, text.as_bytes());
        if let Err(error) = worker::run_blocking_io(task_name, write).await {
            tracing::warn!(%error, "syslog may get some entries again after a restart");
        }
    }
}

impl Subsystem for Syslog {
    fn gauges(&self) -> Vec<Gauge> {
        let unsent_entry_count = if self.configuration.current().syslog.is_some() {
            Cursor::at_heads(&self.control.state())
                .entry_count()
                .saturating_sub(self.confirmed_entry_count.load(Ordering::Relaxed))
        } else {
            0
        };
        vec![Gauge {
            name: "ringfort_syslog_waiting",
            help: "Audit entries that this machine has yet to send to syslog.",
            value: unsent_entry_count,
        }]
    }

    fn local_findings(&self, this_node: Subject) -> Vec<Finding> {
        let to_do =
            "Start the server, or correct `syslog_url`. The last 10,000 audit entries wait for it.";
        let finding = |why| {
            Finding::new(
                Code::SyslogFailing,
                this_node,
                format!("It cannot send to syslog: {why}."),
                to_do,
            )
        };
        self.failure.lock().iter().map(finding).collect()
    }
}

/// The background task that sends messages while a server is configured. It is separate from
/// [`Syslog`] to avoid a dependency cycle: this task reads [`Alarms`], and `Alarms` reads the
/// delivery failure from [`Syslog`].
pub struct SyslogSender(pub Arc<Syslog>, pub Arc<Alarms>);

impl Worker for SyslogSender {
    const NAME: &str = "syslog";
    const STOP: Stop = Stop::Never;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        let Self(syslog, alarms) = &**self;
        let Some(server) = syslog.configuration.current().syslog.clone() else {
            return Wake::SettingsChange;
        };

        tokio::select! {
            () = Box::pin(syslog.send_until_replaced(&server)) => {}
            () = syslog.queue_alarm_changes(alarms) => {}
        }
        *syslog.failure.lock() = None;
        Wake::Now
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_proto::access::audit::AuditOutcome;
    use ringfort_runtime::caller::Caller;

    #[test]
    fn audit_log_is_resent_if_a_recovery_rewrote_it() {
        let author = Caller::local().attribution();
        let build_log = |texts: &str| {
            let mut log = AuditLog::default();
            texts.chars().for_each(|text| {
                drop(log.push(author.clone(), text.into(), None, AuditOutcome::Noted))
            });
            log
        };
        assert_eq!(
            ["abc", "ab", "axc", "a"].map(|current_entries| resume_after_seq(
                &build_log(current_entries),
                build_log("ab").head()
            )),
            [2, 2, 0, 0]
        );
    }
}
