//! The program sessions ([`Life`]) that may hold ids of registers. A row names its holder, and this
//! table records whether that session continues. So one command frees all ids of a dead program,
//! and no row changes before another program requests it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::TaskError;
use super::program::Life;
use ringfort_base::id::BucketId;

pub(super) const ENROLLED_MAX: usize = 1000;
/// The most retired sessions whose heartbeats are refused. An older one could enrol again, but gets
/// no id back that has moved.
const RETIRED_MAX: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Lives {
    /// The enrolled sessions, by the text form of their [`Life`].
    enrolled: BTreeMap<String, Enrolment>,
    /// The random numbers of the retired sessions, oldest first.
    retired: VecDeque<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    pub life: Life,
    /// The program's URL, which is used if the leader knows no newer one.
    pub url: Option<String>,
    /// The registers in which it has asked for an id.
    pub registers: BTreeSet<BucketId>,
}

impl Lives {
    pub fn get(&self, life: &str) -> Option<&Enrolment> {
        self.enrolled.get(life)
    }

    pub fn is_enrolled(&self, life: &str, register: BucketId) -> bool {
        self.get(life)
            .is_some_and(|enrolment| enrolment.registers.contains(&register))
    }

    pub fn is_retired(&self, life: &Life) -> bool {
        self.retired.contains(&life.random)
    }

    pub(super) fn all(&self) -> impl ExactSizeIterator<Item = &Life> {
        self.enrolled.values().map(|enrolment| &enrolment.life)
    }

    pub(super) fn enrol(
        &mut self,
        life: Life,
        url: Option<String>,
        register: BucketId,
    ) -> Result<(), TaskError> {
        if self.is_retired(&life) {
            return Err(TaskError::LifeOver(life.name));
        }

        let text = life.to_string();
        if self.enrolled.len() >= ENROLLED_MAX && !self.enrolled.contains_key(&text) {
            return Err(TaskError::Full {
                what: "programs that hold ids".to_owned(),
                max: ENROLLED_MAX,
            });
        }

        self.enrolled
            .entry(text)
            .or_insert(Enrolment {
                life,
                url,
                registers: BTreeSet::new(),
            })
            .registers
            .insert(register);
        Ok(())
    }

    pub(super) fn retire(&mut self, life: &Life) {
        self.enrolled.remove(&life.to_string());
        if !self.is_retired(life) {
            self.retired.push_back(life.random);
        }
        if self.retired.len() > RETIRED_MAX {
            self.retired.pop_front();
        }
    }

    pub(crate) fn retire_all_of(&mut self, register: BucketId) {
        let sessions: Vec<Life> = self
            .enrolled
            .values()
            .filter(|enrolment| enrolment.registers.contains(&register))
            .map(|enrolment| enrolment.life.clone())
            .collect();

        for session in &sessions {
            self.retire(session);
        }
    }

    /// Forgets a removed register, and the sessions that were enrolled in no other.
    pub(crate) fn forget(&mut self, register: BucketId) {
        self.enrolled.retain(|_, enrolment| {
            enrolment.registers.remove(&register);
            !enrolment.registers.is_empty()
        });
    }
}
