//! Sends the audit and this machine's alarms to a syslog server. The audit is its own queue, so no
//! request waits for the server. Every machine sends every entry, which needs no agreement and
//! survives any loss of machines.

mod transport;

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
use ringfort_base::time::{self, WallTime};
use ringfort_base::{codec, tick};
use ringfort_observe::alarm::{Alarm, Finding, Key, Subject};
use ringfort_proto::access::audit::{Anchor, AuditEntryView, Chain, Log};
use ringfort_proto::control::State;
use ringfort_proto::diagnostics::alarm_code::{Code, Severity};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::{Configuration, SyslogServer};
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::data_dir;
use transport::{CRITICAL, Connection, DAEMON, LOG_AUDIT, NOTICE, Pace, WARNING};

const TICK: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(4);
/// The entries of one connection. After a failure they are fewer, so that a slow server makes
/// progress too.
const BATCH_ENTRIES: usize = 5000;
const RETRY_ENTRIES: usize = 500;
/// A server that dies may lose what it has read lately, so that is sent again.
const REPEATED: Duration = Duration::from_secs(60);
/// Messages about alarms that wait for the server. Later ones are made when there is room again.
const WAITING_MAX: usize = 1000;
/// `URL SEQ HASH` of the last entry that the server has read, and any `syslog_resend_from` that has
/// had its effect. A second line has `SEQ HASH` for the chain of sessions. Without the file, the
/// whole audit is sent.
const CURSOR_FILE: &str = "identity/syslog";

/// The last entries that were sent. The chain of access repeats entries of `all`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Cursor {
    all: Anchor,
    sessions: Anchor,
}

impl Cursor {
    fn at_heads(state: &State) -> Self {
        Self {
            all: state.audit.head(),
            sessions: state.audit_chain(Chain::Sessions).head(),
        }
    }

    /// The number of entries up to here.
    fn entries(self) -> u64 {
        self.all.seq + self.sessions.seq
    }
}

fn parse_anchor<'t>(words: &mut impl Iterator<Item = &'t str>) -> Option<Anchor> {
    Some(Anchor {
        seq: words.next()?.parse().ok()?,
        hash: codec::from_hex(words.next()?)?,
    })
}

pub struct Syslog {
    control: Arc<Control>,
    configuration: Arc<Configuration>,
    machine: String,
    cursor_file: PathBuf,
    waiting: Mutex<Vec<String>>,
    failure: Mutex<Option<String>>,
    sent_seq: AtomicU64,
}

/// The number after which sending goes on. A recovery can give a sent number to another entry.
fn resume_after(audit: &Log, sent: Anchor) -> u64 {
    let is_replaced = audit
        .entries()
        .rfind(|it| it.seq == sent.seq)
        .is_some_and(|it| it.hash != sent.hash);
    if is_replaced || audit.head().seq < sent.seq {
        0
    } else {
        sent.seq
    }
}

pub(crate) async fn test(server: &SyslogServer, machine: &str) -> Result<String, String> {
    let text = json!({ "text": "This is a test of the syslog settings." });
    let failed = |error| format!("{}: {error}", server.url);

    let mut pace = Pace::WITH_MARKS;
    let mut connection = Connection::open(server, machine, &mut pace).await?;
    connection
        .write(&[transport::message(
            DAEMON + NOTICE,
            WallTime::now().as_millis(),
            machine,
            "test",
            &text,
        )])
        .await
        .map_err(failed)?;
    connection.confirm().await.map_err(failed)?;
    Ok(format!("{} has read a test message", server.url))
}

impl Syslog {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            control: runtime.control.clone(),
            configuration: runtime.configuration.clone(),
            machine: runtime.cluster.who.name.clone(),
            cursor_file: runtime.disk.dir().join(CURSOR_FILE),
            waiting: Mutex::default(),
            failure: Mutex::default(),
            sent_seq: AtomicU64::new(0),
        }
    }

    /// Without a server it only waits for one. The alarms read this subsystem, so it gets them only
    /// here.
    pub async fn run(self: Arc<Self>, alarms: Arc<Alarms>) {
        let mut settings = self.configuration.watch();
        while let Ok(Some(server)) = settings
            .wait_for(|it| it.syslog.is_some())
            .await
            .map(|it| it.syslog.clone())
        {
            tokio::select! {
                () = Box::pin(self.keep_sending(&server)) => {}
                () = self.follow(&alarms) => {}
            }
            *self.failure.lock() = None;
        }
    }

    async fn follow(&self, alarms: &Alarms) {
        let mut told = BTreeMap::<Key, Alarm>::new();
        loop {
            tick::next(TICK).await;
            let now: BTreeMap<_, _> = alarms
                .local_alarms()
                .into_iter()
                .map(|alarm| (alarm.key(), alarm))
                .collect();
            let mut waiting = self.waiting.lock();
            if waiting.len() < WAITING_MAX {
                waiting.extend(
                    told.values()
                        .filter(|it| !now.contains_key(&it.key()))
                        .map(|it| self.of_alarm(it, false)),
                );
                waiting.extend(
                    now.values()
                        .filter(|it| !told.contains_key(&it.key()))
                        .map(|it| self.of_alarm(it, true)),
                );
                told = now;
            }
        }
    }

    fn of_alarm(&self, alarm: &Alarm, is_raised: bool) -> String {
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
        transport::message(
            DAEMON + severity,
            WallTime::now().as_millis(),
            &self.machine,
            "alarm",
            &document,
        )
    }

    /// Returns when the settings name another server, after a last batch that tells this one who
    /// changed them.
    async fn keep_sending(&self, server: &SyslogServer) {
        self.control.catch_up_if_possible().await;
        let mut sent = self.read_cursor(server).await.unwrap_or_default();
        // Keeps a resend, even if its setting is removed at once.
        self.write_cursor(server, sent).await;

        let mut pace = Pace::USUAL;
        let mut lately = VecDeque::<(Instant, Cursor)>::new();
        loop {
            self.sent_seq.store(sent.entries(), Ordering::Relaxed);
            let mut is_last = self.is_replaced(server);
            let outcome = self.send_batch(server, &mut pace, sent, &mut is_last).await;
            let before = sent;
            match &outcome {
                Ok(reached) if *reached == sent => {}
                Ok(reached) => {
                    lately.retain(|(at, _)| at.elapsed() < REPEATED);
                    lately.push_back((time::mono(), std::mem::replace(&mut sent, *reached)));
                }
                Err(_) => {
                    sent = std::mem::take(&mut lately)
                        .front()
                        .map_or(sent, |(_, from)| *from)
                }
            }
            if sent != before {
                self.write_cursor(server, sent).await;
            }
            if is_last {
                return;
            }
            let was_failing =
                std::mem::replace(&mut *self.failure.lock(), outcome.clone().err()).is_some();
            match outcome {
                Err(error) if !was_failing => {
                    tracing::warn!(error, "syslog messages wait for their server")
                }
                Err(_) => sleep(RETRY_AFTER).await,
                Ok(_) => {}
            }
            tick::next(TICK).await;
        }
    }

    fn is_replaced(&self, server: &SyslogServer) -> bool {
        self.configuration.now().syslog.as_ref() != Some(server)
    }

    /// Sends what waits, and what follows while the connection is open. Returns the last entry that
    /// the server has now.
    async fn send_batch(
        &self,
        server: &SyslogServer,
        pace: &mut Pace,
        confirmed: Cursor,
        is_last: &mut bool,
    ) -> Result<Cursor, String> {
        if Cursor::at_heads(&self.control.state()) == confirmed && self.waiting.lock().is_empty() {
            return Ok(confirmed);
        }

        let failed = |error| format!("{}: {error}", server.url);
        let mut connection = Connection::open(server, &self.machine, pace).await?;
        let mut room = if self.failure.lock().is_some() {
            RETRY_ENTRIES
        } else {
            BATCH_ENTRIES
        };
        let mut sent = confirmed;
        let mut alarms_sent = 0;

        while connection.takes_more() {
            *is_last |= self.is_replaced(server);
            let alarms = Vec::from_iter(self.waiting.lock().iter().skip(alarms_sent).cloned());
            let mut entries = self.entries_after(Chain::All, &mut sent.all, room);
            entries.extend(self.entries_after(
                Chain::Sessions,
                &mut sent.sessions,
                room.saturating_sub(entries.len()),
            ));
            alarms_sent += alarms.len();
            room = room.saturating_sub(entries.len());
            connection
                .write(&[alarms, entries].concat())
                .await
                .map_err(failed)?;

            // The next server must not wait for a confirmation.
            if *is_last {
                return connection.close().await.map(|()| confirmed).map_err(failed);
            }
            connection.hold(TICK).await.map_err(failed)?;
        }

        connection.confirm().await.map_err(failed)?;
        self.waiting.lock().drain(..alarms_sent);
        Ok(sent)
    }

    /// Moves `sent` to the last of them.
    fn entries_after(&self, chain: Chain, sent: &mut Anchor, limit: usize) -> Vec<String> {
        #[derive(Serialize)]
        struct Message {
            #[serde(flatten)]
            entry: AuditEntryView,
            #[serde(skip_serializing_if = "Option::is_none")]
            chain: Option<&'static str>,
        }

        let state = self.control.state();
        let audit = state.audit_chain(chain);
        let after = resume_after(audit, *sent);
        let mut messages = Vec::new();

        if after < audit.anchor().seq && limit > 0 {
            let gap = json!({ "chain": chain.name(), "from": after + 1, "to": audit.anchor().seq, "text": "The cluster no longer has these entries." });
            messages.push(transport::message(
                LOG_AUDIT + WARNING,
                WallTime::now().as_millis(),
                &self.machine,
                "gap",
                &gap,
            ));
        }
        for (before, entry) in audit.entries_after(after).take(limit) {
            let document = Message {
                entry: AuditEntryView::new(before, entry),
                chain: (chain != Chain::All).then(|| chain.name()),
            };
            messages.push(transport::message(
                LOG_AUDIT + NOTICE,
                entry.by.at_ms,
                &self.machine,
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
        let mut words = lines.next()?;
        let sent = parse_anchor(&mut words)?;
        let sessions = lines
            .next()
            .and_then(|mut words| parse_anchor(&mut words))
            .unwrap_or_default();

        let resent_from = words.next().and_then(|number| number.parse().ok());
        match server.resend_from {
            Some(from) if resent_from != Some(from) && from <= sent.seq => {
                let seq = from.checked_sub(1)?;
                let hash = self
                    .control
                    .state()
                    .audit
                    .entries()
                    .rfind(|it| it.seq == seq)
                    .map_or(sent.hash, |it| it.hash);
                // The number says nothing about the other chain, so all of that is sent again.
                Some(Cursor {
                    all: Anchor { seq, hash },
                    sessions: Anchor::default(),
                })
            }
            Some(_) | None => Some(Cursor {
                all: sent,
                sessions,
            }),
        }
    }

    async fn write_cursor(&self, server: &SyslogServer, Cursor { all, sessions }: Cursor) {
        let doing = "writing the syslog cursor";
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
        let write = move || {
            data_dir::write_whole(&path, text.as_bytes())
                .map_err(|source| NodeError::Io { doing, source })
        };
        if let Err(error) = worker::block(doing, write).await {
            tracing::warn!(%error, "syslog may get some entries again after a restart");
        }
    }
}

impl Subsystem for Syslog {
    fn gauges(&self) -> Vec<Gauge> {
        let behind = || {
            Cursor::at_heads(&self.control.state())
                .entries()
                .saturating_sub(self.sent_seq.load(Ordering::Relaxed))
        };
        let value = self
            .configuration
            .now()
            .syslog
            .as_ref()
            .map_or(0, |_| behind());
        vec![Gauge {
            name: "ringfort_syslog_waiting",
            help: "Audit entries that this machine has yet to send to syslog.",
            value,
        }]
    }

    fn own_findings(&self, me: Subject) -> Vec<Finding> {
        let to_do =
            "Start the server, or correct `syslog_url`. The last 10,000 audit entries wait for it.";
        let finding = |why| {
            Finding::new(
                Code::SyslogFailing,
                me,
                format!("It cannot send to syslog: {why}."),
                to_do,
            )
        };
        self.failure.lock().iter().map(finding).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_proto::access::audit::Outcome;
    use ringfort_runtime::caller::Caller;

    #[test]
    fn an_audit_that_a_recovery_has_rewritten_is_sent_again() {
        let by = Caller::local().by();
        let log = |texts: &str| {
            let mut log = Log::default();
            texts
                .chars()
                .for_each(|text| log.push(by.clone(), text.into(), None, Outcome::Noted));
            log
        };
        assert_eq!(
            ["abc", "ab", "axc", "a"].map(|now| resume_after(&log(now), log("ab").head())),
            [2, 2, 0, 0]
        );
    }
}
