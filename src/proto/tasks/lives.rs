//! Tracks which program sessions may hold locks. A session ([`ProgramSession`]) is one process of a
//! user's program. It is *enrolled* in this table before it takes a lock, and *retired* once it has
//! timed out.
//!
//! Each lock belongs to a named set of locks, called a *register*. A lock stores the session that
//! holds it, and counts as free if that session is not enrolled here. Retiring a session thus frees
//! all of its locks without writing to them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::TaskError;
use super::program::ProgramSession;
use ringfort_base::id::BucketId;

pub(super) const ENROLLED_SESSIONS_MAX: usize = 1000;
/// How many retired sessions are remembered in order to refuse their heartbeats. A forgotten
/// session could enrol again, but it would not regain locks that other programs have taken.
const RETIRED_SESSIONS_MAX: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProgramSessions {
    /// The enrolled sessions, by the text form of their [`ProgramSession`].
    enrolled: BTreeMap<String, Enrolment>,
    /// The [`ProgramSession::id`] of each retired session, oldest first.
    retired: VecDeque<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    pub session: ProgramSession,
    /// The program's URL at the time of enrolment. A URL from a later heartbeat takes precedence.
    pub url: Option<String>,
    /// The registers (sets of locks) in which the session has requested a lock. Each register is
    /// stored as a bucket.
    pub registers: BTreeSet<BucketId>,
}

impl ProgramSessions {
    pub fn get(&self, session_key: &str) -> Option<&Enrolment> {
        self.enrolled.get(session_key)
    }

    pub fn is_enrolled(&self, session_key: &str, register_id: BucketId) -> bool {
        self.get(session_key)
            .is_some_and(|enrolment| enrolment.registers.contains(&register_id))
    }

    pub fn is_retired(&self, session: &ProgramSession) -> bool {
        self.retired.contains(&session.id)
    }

    pub(super) fn enrolled_sessions(&self) -> impl ExactSizeIterator<Item = &ProgramSession> {
        self.enrolled.values().map(|enrolment| &enrolment.session)
    }

    pub(super) fn enrol(
        &mut self,
        session: ProgramSession,
        url: Option<String>,
        register_id: BucketId,
    ) -> Result<(), TaskError> {
        if self.is_retired(&session) {
            return Err(TaskError::SessionEnded(session.name));
        }

        let session_key = session.to_string();
        if self.enrolled.len() >= ENROLLED_SESSIONS_MAX && !self.enrolled.contains_key(&session_key)
        {
            return Err(TaskError::LimitReached {
                what: "programs that hold ids".to_owned(),
                max: ENROLLED_SESSIONS_MAX,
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
            .insert(register_id);
        Ok(())
    }

    pub(super) fn retire(&mut self, session: &ProgramSession) {
        self.enrolled.remove(&session.to_string());
        if !self.is_retired(session) {
            self.retired.push_back(session.id);
        }
        if self.retired.len() > RETIRED_SESSIONS_MAX {
            self.retired.pop_front();
        }
    }

    pub(crate) fn retire_sessions_of_register(&mut self, register_id: BucketId) {
        let sessions: Vec<ProgramSession> = self
            .enrolled
            .values()
            .filter(|enrolment| enrolment.registers.contains(&register_id))
            .map(|enrolment| enrolment.session.clone())
            .collect();

        for session in &sessions {
            self.retire(session);
        }
    }

    /// Removes a deleted register from all enrolments, and drops the enrolments that have no
    /// register left.
    pub(crate) fn forget_register(&mut self, register_id: BucketId) {
        self.enrolled.retain(|_, enrolment| {
            enrolment.registers.remove(&register_id);
            !enrolment.registers.is_empty()
        });
    }
}
