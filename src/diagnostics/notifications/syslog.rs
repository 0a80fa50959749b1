//! Sends the audit log and this machine's alarms to a syslog server. The audit log itself serves as
//! the queue, so no request waits for the server. Every machine sends every entry, which needs no
//! coordination and survives any loss of machines.
//!
//! The audit log consists of several hash chains: `all` is the main log, and `sessions` records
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
const RETRY_AFTER: Duration = Duration::from_secs(4);
/// The maximum number of audit entries sent in one connection.
const BATCH_ENTRIES_MAX: usize = 5000;
/// Replaces [`BATCH_ENTRIES_MAX`] after a failure, so that a slow server can finish a batch too.
const RETRY_BATCH_ENTRIES_MAX: usize = 500;
/// After a failure, the entries that were confirmed within this time are sent again, because a
/// server that dies may lose what it has recently read.
const RESEND_WINDOW: Duration = Duration::from_secs(60);
/// The limit on alarm messages that wait for the server. Further alarm changes are queued once the
/// backlog is below this limit again.
const PENDING_ALARMS_MAX: usize = 1000;
/// The file that stores the [`Cursor`]. Its first line has `URL SEQ HASH` for the last entry of the
/// main chain that the server has read, followed by the value of the setting `syslog_resend_from`
/// if that has already taken effect. A second line has `SEQ HASH` for the `sessions` chain. Without
/// the file, the whole audit log is sent.
const CURSOR_FILE: &str = "identity/syslog";

/// The last sent entry of each hash chain of the audit log. The third chain, of access changes,
/// needs no position, because it only repeats entries of the chain `all`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Cursor {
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
    sent_entries: AtomicU64,
}

/// Returns the sequence number after which sending continues. Returns 0, to resend everything, if a
/// disaster recovery of the Raft group has removed the last sent entry or has reused its number for
/// another entry.
fn resume_after(audit: &AuditLog, last_sent: Anchor) -> u64 {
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
    let message = transport::message_now(FACILITY_DAEMON + NOTICE, machine_name, "test", &text);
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
            sent_entries: AtomicU64::new(0),
        }
    }

    /// Queues a message for each alarm of this machine that is raised or cleared.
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
        transport::message_now(
            FACILITY_DAEMON + severity,
            &self.machine_name,
            "alarm",
            &document,
        )
    }

    /// Sends batches to `server` until the settings no longer name it. One last batch is still
    /// sent, so that the old server receives the audit entry about the change.
    async fn send_until_replaced(&self, server: &SyslogServer) {
        self.control.catch_up_if_possible().await;
        let mut cursor = self.read_cursor(server).await.unwrap_or_default();
        // Store the cursor now, so that a resend requested with the setting `syslog_resend_from`
        // continues even if that setting is removed again right away.
        self.write_cursor(server, cursor).await;

        let mut timing = ServerTiming::DEFAULT;
        // The time of each recently confirmed batch and the cursor from before that batch. After a
        // failure, sending restarts from the oldest of these cursors.
        let mut recent_batches = VecDeque::<(Instant, Cursor)>::new();
        loop {
            self.sent_entries
                .store(cursor.entry_count(), Ordering::Relaxed);
            let mut is_last_batch = self.is_replaced(server);
            let result = self
                .send_batch(server, &mut timing, cursor, &mut is_last_batch)
                .await;

            let previous_cursor = cursor;
            match &result {
                Ok(confirmed) if *confirmed == cursor => {}
                Ok(confirmed) => {
                    recent_batches.retain(|(at, _)| at.elapsed() < RESEND_WINDOW);
                    recent_batches.push_back((time::mono(), cursor));
                    cursor = *confirmed;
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
                Some(_) => sleep(RETRY_AFTER).await,
                None => {}
            }
            tick::next(POLL_INTERVAL).await;
        }
    }

    fn is_replaced(&self, server: &SyslogServer) -> bool {
        self.configuration.current().syslog.as_ref() != Some(server)
    }

    /// Sends the pending messages, and those that arise while the connection is open. Returns the
    /// cursor that the server has confirmed.
    async fn send_batch(
        &self,
        server: &SyslogServer,
        timing: &mut ServerTiming,
        confirmed: Cursor,
        is_last_batch: &mut bool,
    ) -> Result<Cursor, SyslogError> {
        if Cursor::at_heads(&self.control.state()) == confirmed
            && self.pending_alarms.lock().is_empty()
        {
            return Ok(confirmed);
        }

        let to_send_error = |source| SyslogError::from_send_failure(server, source);
        let mut connection = Connection::open(server, &self.machine_name, timing).await?;
        let mut entries_left = if self.failure.lock().is_some() {
            RETRY_BATCH_ENTRIES_MAX
        } else {
            BATCH_ENTRIES_MAX
        };
        let mut sent = confirmed;
        let mut alarms_sent = 0;

        while connection.accepts_messages() {
            *is_last_batch |= self.is_replaced(server);
            let alarms =
                Vec::from_iter(self.pending_alarms.lock().iter().skip(alarms_sent).cloned());
            let mut entries = self.audit_messages(AuditChain::All, &mut sent.all, entries_left);
            entries.extend(self.audit_messages(
                AuditChain::Sessions,
                &mut sent.sessions,
                entries_left.saturating_sub(entries.len()),
            ));
            alarms_sent += alarms.len();
            entries_left = entries_left.saturating_sub(entries.len());
            connection
                .write(&[alarms, entries].concat())
                .await
                .map_err(to_send_error)?;

            // Skip the slow confirmation, so that it does not delay the switch to the new server.
            if *is_last_batch {
                return connection
                    .close()
                    .await
                    .map(|()| confirmed)
                    .map_err(to_send_error);
            }
            connection
                .hold(POLL_INTERVAL)
                .await
                .map_err(to_send_error)?;
        }

        connection.confirm().await.map_err(to_send_error)?;
        self.pending_alarms.lock().drain(..alarms_sent);
        Ok(sent)
    }

    /// Returns the messages for up to `limit` entries after `sent`, and advances `sent` to the last
    /// of those entries.
    fn audit_messages(&self, chain: AuditChain, sent: &mut Anchor, limit: usize) -> Vec<String> {
        #[derive(Serialize)]
        struct Message {
            #[serde(flatten)]
            entry: AuditEntryView,
            #[serde(skip_serializing_if = "Option::is_none")]
            chain: Option<&'static str>,
        }

        let state = self.control.state();
        let audit = state.audit_chain(chain);
        let resume_seq = resume_after(audit, *sent);
        let mut messages = Vec::new();

        if resume_seq < audit.anchor().seq && limit > 0 {
            let gap = json!({ "chain": chain.name(), "from": resume_seq + 1, "to": audit.anchor().seq, "text": "The cluster no longer has these entries." });
            messages.push(transport::message_now(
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
            messages.push(transport::message(
                FACILITY_LOG_AUDIT + NOTICE,
                entry.by.at_ms,
                &self.machine_name,
                "audit",
                &document,
            ));
            *sent = Anchor {
                seq: entry.seq,
                hash: entry.hash,
            };
        }
        messages
    }

    /// Reads the stored cursor and applies a new `syslog_resend_from`. Returns `None` if the whole
    /// audit log must be sent.
    async fn read_cursor(&self, server: &SyslogServer) -> Option<Cursor> {
        let path = self.cursor_file.clone();
        let text = worker::block("reading the syslog cursor", move || {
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
        match server.resend_from {
            Some(from) if applied_resend_from != Some(from) && from <= last_sent.seq => {
                let seq = from.checked_sub(1)?;
                let hash = self
                    .control
                    .state()
                    .audit
                    .entries()
                    .rfind(|entry| entry.seq == seq)
                    .map_or(last_sent.hash, |entry| entry.hash);
                // `syslog_resend_from` is a sequence number of the main chain and has no
                // counterpart in the `sessions` chain, so all of that chain is sent again.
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
        let resent_from = server
            .resend_from
            .map(|from| format!(" {from}"))
            .unwrap_or_default();
        let mut text = format!(
            "{} {} {}{resent_from}",
            server.url,
            all.seq,
            codec::hex(&all.hash)
        );
        if sessions.seq > 0 {
            text += &format!("\n{} {}", sessions.seq, codec::hex(&sessions.hash));
        }

        let write = move || data_dir::write_atomically(&path, text.as_bytes());
        if let Err(error) = worker::block_io(task_name, write).await {
            tracing::warn!(%error, "syslog may get some entries again after a restart");
        }
    }
}

impl Subsystem for Syslog {
    fn gauges(&self) -> Vec<Gauge> {
        let value = if self.configuration.current().syslog.is_some() {
            Cursor::at_heads(&self.control.state())
                .entry_count()
                .saturating_sub(self.sent_entries.load(Ordering::Relaxed))
        } else {
            0
        };
        vec![Gauge {
            name: "ringfort_syslog_waiting",
            help: "Audit entries that this machine has yet to send to syslog.",
            value,
        }]
    }

    fn own_findings(&self, this_node: Subject) -> Vec<Finding> {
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

/// Sends messages whenever a server is configured. This is separate from [`Syslog`] to avoid a
/// dependency cycle, because the alarms read that type's findings.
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
        let by = Caller::local().attribution();
        let log = |texts: &str| {
            let mut log = AuditLog::default();
            texts.chars().for_each(|text| {
                drop(log.push(by.clone(), text.into(), None, AuditOutcome::Noted))
            });
            log
        };
        assert_eq!(
            ["abc", "ab", "axc", "a"]
                .map(|current_entries| resume_after(&log(current_entries), log("ab").head())),
            [2, 2, 0, 0]
        );
    }
}
