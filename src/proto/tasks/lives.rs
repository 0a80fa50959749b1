//! The program sessions ([`ProgramSession`]) that may hold ids of registers. A session is one
//! process of a user's program, and a register id is a named lock with saved state. A session is
//! enrolled in this table before it takes an id, and retired when it has timed out.
//!
//! A register row names its holder's session, and this table records whether that session is still
//! alive. So one command frees all ids of a dead program, and a row changes only when another
//! program requests its id.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::TaskError;
use super::program::ProgramSession;
use ringfort_base::id::BucketId;

pub(super) const ENROLLED_MAX: usize = 1000;
/// The most retired sessions that are listed, so that their heartbeats are refused. A session that
/// has dropped off the list could enrol again, but does not get back the ids that other programs
/// have taken.
const RETIRED_MAX: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProgramSessions {
    /// The enrolled sessions, by the text form of their [`ProgramSession`].
    enrolled: BTreeMap<String, Enrolment>,
    /// The ids of the retired sessions, oldest first.
    retired: VecDeque<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    pub session: ProgramSession,
    /// The program's URL, used unless the leader knows a newer URL.
    pub url: Option<String>,
    /// The registers in which the session has requested an id.
    pub registers: BTreeSet<BucketId>,
}

impl ProgramSessions {
    pub fn get(&self, session: &str) -> Option<&Enrolment> {
        self.enrolled.get(session)
    }

    pub fn is_enrolled(&self, session: &str, register: BucketId) -> bool {
        self.get(session)
            .is_some_and(|enrolment| enrolment.registers.contains(&register))
    }

    pub fn is_retired(&self, session: &ProgramSession) -> bool {
        self.retired.contains(&session.id)
    }

    pub(super) fn all(&self) -> impl ExactSizeIterator<Item = &ProgramSession> {
        self.enrolled.values().map(|enrolment| &enrolment.session)
    }

    pub(super) fn enrol(
        &mut self,
        session: ProgramSession,
        url: Option<String>,
        register: BucketId,
    ) -> Result<(), TaskError> {
        if self.is_retired(&session) {
            return Err(TaskError::SessionEnded(session.name));
        }

        let session_key = session.to_string();
        if self.enrolled.len() >= ENROLLED_MAX && !self.enrolled.contains_key(&session_key) {
            return Err(TaskError::Full {
                what: "programs that hold ids".to_owned(),
                max: ENROLLED_MAX,
            });
        }

        self.enrolled
            .entry(session_key)
            .or_insert(Enrolment {
                session,
                url,
                registers: BTreeSet::new(),
            })
            .registers
            .insert(register);
        Ok(())
    }

    pub(super) fn retire(&mut self, session: &ProgramSession) {
        self.enrolled.remove(&session.to_string());
        if !self.is_retired(session) {
            self.retired.push_back(session.id);
        }
        if self.retired.len() > RETIRED_MAX {
            self.retired.pop_front();
        }
    }

    pub(crate) fn retire_sessions_of_register(&mut self, register: BucketId) {
        let sessions: Vec<ProgramSession> = self
            .enrolled
            .values()
            .filter(|enrolment| enrolment.registers.contains(&register))
            .map(|enrolment| enrolment.session.clone())
            .collect();

        for session in &sessions {
            self.retire(session);
        }
    }

    /// Forgets a removed register, and the sessions that were enrolled only in that register.
    pub(crate) fn forget_register(&mut self, register: BucketId) {
        self.enrolled.retain(|_, enrolment| {
            enrolment.registers.remove(&register);
            !enrolment.registers.is_empty()
        });
    }
}
