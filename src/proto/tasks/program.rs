//! Tracks programs: users' external processes that run scheduled tasks or hold named locks. A
//! program proves that it is alive by sending heartbeats to the cluster. A [`ProgramSession`]
//! identifies one process, so two processes with the same program name are never confused.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::tasks::TaskError;
use ringfort_base::limits::{HEARTBEAT_TIMEOUT_MS_RANGE, NODE_HEARTBEAT_TIMEOUT_MS};

/// The most programs that the Raft leader keeps in memory.
const PROGRAMS_MAX: usize = 1000;
/// The longest program name. It leaves room for a task's name plus a suffix.
const PROGRAM_NAME_BYTES_MAX: usize = 80;
/// How long [`ProgramTable::list`] still shows a program after its heartbeat timeout, so that an
/// operator can find it.
const TIMED_OUT_RETENTION_MS: u64 = 60_000;

/// A program session: one process of a program. The API calls its text form a `life`. That text
/// contains all three fields, so any node can rebuild the session without a lookup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramSession {
    pub name: String,
    /// The heartbeat timeout: how long the program may be silent before another program takes over
    /// its work.
    pub timeout_ms: u64,
    /// A random number that distinguishes sessions with the same name.
    pub id: u64,
}

impl ProgramSession {
    pub fn new(name: &str, timeout_ms: u64, session_id: u64) -> Result<Self, TaskError> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._@-".contains(c);
        if !(1..=PROGRAM_NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_allowed) {
            let rule_text = format!(
                "a program's name has 1 to {PROGRAM_NAME_BYTES_MAX} of A-Z a-z 0-9 . _ @ -"
            );
            return Err(TaskError::invalid("name", rule_text));
        }

        Ok(Self {
            name: name.to_owned(),
            timeout_ms,
            id: session_id,
        })
    }

    /// Parses the text form of a session. `field` is the name of the request field, for the error
    /// message.
    pub fn parse(field: &str, text: &str) -> Result<Self, TaskError> {
        let parse_fields = || {
            let mut parts = text.splitn(3, '.');
            let session_id = u64::from_str_radix(parts.next()?, 16).ok()?;
            let timeout_ms = parts
                .next()?
                .parse()
                .ok()
                .filter(|timeout_ms| HEARTBEAT_TIMEOUT_MS_RANGE.contains(timeout_ms))?;
            Self::new(parts.next()?, timeout_ms, session_id).ok()
        };
        parse_fields().ok_or_else(|| {
            TaskError::invalid(field, "give the `life` that PUT /v1/programs/NAME answered")
        })
    }
}

impl std::fmt::Display for ProgramSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}.{}.{}", self.id, self.timeout_ms, self.name)
    }
}

/// The node or program that runs an attempt of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptHolder {
    /// The node that calls the task's URL or app function, or that received the program's poll for
    /// work.
    pub node_name: String,
    /// The program's session, or `None` if the node itself runs the attempt.
    pub session: Option<ProgramSession>,
    /// The idempotency key of the holder's poll for work. If the response is lost, a retry with
    /// this key gets the same attempt.
    pub poll_id: u64,
}

impl AttemptHolder {
    pub fn timeout_ms(&self) -> u64 {
        self.session
            .as_ref()
            .map_or(NODE_HEARTBEAT_TIMEOUT_MS, |session| session.timeout_ms)
    }
}

impl std::fmt::Display for AttemptHolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.session {
            Some(session) => write!(f, "{} on {}", session.name, self.node_name),
            None => f.write_str(&self.node_name),
        }
    }
}

/// A program, as its heartbeat describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    pub session: ProgramSession,
    /// The name of the node that received the heartbeat.
    pub node_name: String,
    /// The URL at which the program listens. It is only displayed.
    pub url: Option<String>,
}

/// Programs by name, each with the time of its last heartbeat. This table exists only in the Raft
/// leader's memory.
#[derive(Debug, Default)]
pub(super) struct ProgramTable(BTreeMap<String, (Program, u64)>);

impl ProgramTable {
    /// Records a heartbeat. Fails if another live session has the program's name, or if the table
    /// is full.
    pub(super) fn record_heartbeat(
        &mut self,
        mut program: Program,
        now_ms: u64,
    ) -> Result<(), TaskError> {
        let is_alive = |(known_program, last_seen_ms): &(Program, u64)| {
            now_ms < last_seen_ms + known_program.session.timeout_ms
        };
        let name = program.session.name.clone();

        match self.0.get(&name) {
            Some((known_program, _)) if known_program.session == program.session => {
                program.url = program.url.or_else(|| known_program.url.clone())
            }
            Some(entry) if is_alive(entry) => return Err(TaskError::ProgramNameTaken(name)),
            None if self.0.len() >= PROGRAMS_MAX => {
                self.0.retain(|_, entry| is_alive(entry));
                if self.0.len() >= PROGRAMS_MAX {
                    return Err(TaskError::LimitReached {
                        what: "programs".to_owned(),
                        max: PROGRAMS_MAX,
                    });
                }
            }
            Some(_) | None => {}
        }

        self.0.insert(name, (program, now_ms));
        Ok(())
    }

    /// The milliseconds since the last heartbeat of a session.
    pub(super) fn heartbeat_age_ms(&self, session: &ProgramSession, now_ms: u64) -> Option<u64> {
        let (_, last_seen_ms) = self
            .0
            .get(&session.name)
            .filter(|(known_program, _)| known_program.session == *session)?;
        Some(now_ms.saturating_sub(*last_seen_ms))
    }

    pub(super) fn url(&self, session: &ProgramSession) -> Option<String> {
        let (program, _) = self.0.get(&session.name)?;
        if program.session != *session {
            return None;
        }
        program.url.clone()
    }

    /// Frees the name of a session that has ended.
    pub(super) fn forget(&mut self, session: &ProgramSession) {
        if self
            .0
            .get(&session.name)
            .is_some_and(|(known_program, _)| known_program.session == *session)
        {
            self.0.remove(&session.name);
        }
    }

    /// Lists the recently active programs, each with the milliseconds since its last heartbeat.
    pub(super) fn list(&mut self, now_ms: u64) -> Vec<(Program, u64)> {
        self.0.retain(|_, (known_program, last_seen_ms)| {
            now_ms < *last_seen_ms + known_program.session.timeout_ms + TIMED_OUT_RETENTION_MS
        });

        self.0
            .values()
            .map(|(known_program, last_seen_ms)| {
                (known_program.clone(), now_ms.saturating_sub(*last_seen_ms))
            })
            .collect()
    }
}
