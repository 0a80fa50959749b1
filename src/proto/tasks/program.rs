//! Programs that run beside the nodes. A [`Life`] identifies a program session, which is one
//! process of a program, so two processes with the same name are never confused.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::tasks::TaskError;
use ringfort_base::limits::{NODE_TIMEOUT_MS, TIMEOUT_MS};

/// The most programs that the leader keeps in memory.
const PROGRAMS_MAX: usize = 1000;
/// The longest name of a program. It has room for the name of a task and a suffix.
const PROGRAM_NAME_BYTES_MAX: usize = 80;
/// How long a silent program stays in the list, for an operator who looks for it.
const PROGRAM_LISTED_MS: u64 = 60_000;

/// A program session: one process of a program. Its text form has all three fields, so it stays
/// valid at any node and under any leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Life {
    pub name: String,
    /// The heartbeat timeout: how long the program may be silent before another gets its work.
    pub timeout_ms: u64,
    pub random: u64,
}

impl Life {
    pub fn new(name: &str, timeout_ms: u64, random: u64) -> Result<Self, TaskError> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._@-".contains(c);
        if !(1..=PROGRAM_NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_allowed) {
            let rule = format!(
                "a program's name has 1 to {PROGRAM_NAME_BYTES_MAX} of A-Z a-z 0-9 . _ @ -"
            );
            return Err(TaskError::invalid("name", rule));
        }

        Ok(Self {
            name: name.to_owned(),
            timeout_ms,
            random,
        })
    }

    /// Parses its text. The error names `field`.
    pub fn parse(field: &str, text: &str) -> Result<Self, TaskError> {
        let read = || {
            let mut parts = text.splitn(3, '.');
            let random = u64::from_str_radix(parts.next()?, 16).ok()?;
            let timeout_ms = parts
                .next()?
                .parse()
                .ok()
                .filter(|ms| TIMEOUT_MS.contains(ms))?;
            Self::new(parts.next()?, timeout_ms, random).ok()
        };
        read().ok_or_else(|| {
            TaskError::invalid(field, "give the `life` that PUT /v1/programs/NAME answered")
        })
    }
}

impl std::fmt::Display for Life {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}.{}.{}", self.random, self.timeout_ms, self.name)
    }
}

/// The node or program that runs a try.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The name of the node that calls the task, or to which the program sent its request.
    pub node: String,
    /// The program's session, or `None` if the node calls the task itself.
    pub life: Option<Life>,
    /// Identifies one wait for a try, so that a node whose response was lost gets the same try when
    /// it asks again.
    pub ticket: u64,
}

impl Holder {
    pub fn timeout_ms(&self) -> u64 {
        self.life
            .as_ref()
            .map_or(NODE_TIMEOUT_MS, |life| life.timeout_ms)
    }
}

impl std::fmt::Display for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.life {
            Some(life) => write!(f, "{} on {}", life.name, self.node),
            None => f.write_str(&self.node),
        }
    }
}

/// The description of a program in its heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    pub life: Life,
    /// The name of the node that received the heartbeat.
    pub node: String,
    /// Where it listens, for display.
    pub url: Option<String>,
}

/// Programs by name, with the time of their last heartbeat. Only the leader has them, in memory.
#[derive(Debug, Default)]
pub(super) struct Programs(BTreeMap<String, (Program, u64)>);

impl Programs {
    pub(super) fn beat(&mut self, mut program: Program, now_ms: u64) -> Result<(), TaskError> {
        let is_up = |(known, beat_ms): &(Program, u64)| now_ms < beat_ms + known.life.timeout_ms;
        let name = program.life.name.clone();

        match self.0.get(&name) {
            Some((known, _)) if known.life == program.life => {
                program.url = program.url.or_else(|| known.url.clone())
            }
            Some(known) if is_up(known) => return Err(TaskError::NameTaken(name)),
            None if self.0.len() >= PROGRAMS_MAX => {
                self.0.retain(|_, known| is_up(known));
                if self.0.len() >= PROGRAMS_MAX {
                    return Err(TaskError::Full {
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
    pub(super) fn silence_ms(&self, life: &Life, now_ms: u64) -> Option<u64> {
        let (_, beat_ms) = self
            .0
            .get(&life.name)
            .filter(|(known, _)| known.life == *life)?;
        Some(now_ms.saturating_sub(*beat_ms))
    }

    pub(super) fn url(&self, life: &Life) -> Option<String> {
        let (program, _) = self.0.get(&life.name)?;
        if program.life != *life {
            return None;
        }
        program.url.clone()
    }

    /// Frees the name of a session that has ended.
    pub(super) fn forget(&mut self, life: &Life) {
        if self
            .0
            .get(&life.name)
            .is_some_and(|(known, _)| known.life == *life)
        {
            self.0.remove(&life.name);
        }
    }

    /// Lists the recently active programs, each with the milliseconds since its last heartbeat.
    pub(super) fn list(&mut self, now_ms: u64) -> Vec<(Program, u64)> {
        self.0.retain(|_, (known, beat_ms)| {
            now_ms < *beat_ms + known.life.timeout_ms + PROGRAM_LISTED_MS
        });

        self.0
            .values()
            .map(|(known, beat_ms)| (known.clone(), now_ms.saturating_sub(*beat_ms)))
            .collect()
    }
}
