//! One call or timer of an object. Any node may run it, and several may at once: the ETag of the row is the only fence.
//!
//! 1. Read the row, and deliver the puts that an earlier turn has left.
//! 2. Run the method on a copy of the state. It has no effect but its [`Change`].
//! 3. Write state, timer and puts as one row, under the ETag. After a conflict, begin again.
//! 4. Deliver the puts, answer, and clear them. If this node dies first, the row is due, and a timer delivers them.
//!
//! A driver may give up at any step. The call has then had no effect, unless a write was in doubt or has succeeded.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::row::{Done, Json, Put, Row, TimerFailure};
use crate::kv::object::{Action, Condition};
use crate::mutant::Mutant;
use ringfort_base::codec::Blob;

#[cfg(test)]
mod tests;

/// Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trigger {
    /// `argument` is JSON.
    Call { method: String, argument: Option<String>, once: Option<String> },
    /// A node thinks that the row is due.
    Timer,
    /// An operator runs `wake` now.
    Wake,
}

/// The object as a method has left it.
#[derive(Debug, Default, Deserialize)]
pub struct Change {
    pub state: Option<Json>,
    pub wake_at: Option<u64>,
    pub alarms: BTreeSet<String>,
    pub out: Vec<Put>,
    pub result: Json,
}

/// What the driver does next. Each step has a method of [`Turn`] for its result.
#[derive(Debug)]
pub enum Step {
    Read,
    /// The puts of [`Turn::row`].
    Deliver,
    /// On [`Turn::row`], with this timer.
    Run {
        wake_at: Option<u64>,
    },
    Write(Action, Condition),
    End,
}

/// Why a call has had no effect. Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("{0}")]
    Threw(String),
    #[error("the object's earlier puts are not delivered yet: {0}")]
    Undelivered(String),
    #[error("the object's state has format {0}, which needs a later version of the app")]
    NewerFormat(u32),
    #[error("the bucket of this class has a value under this id that is no object")]
    Unreadable,
    #[error("there is no such object")]
    Absent,
}

#[derive(Debug)]
enum Phase {
    /// Nothing of this turn is written.
    Preparing,
    /// With the result of the method.
    Committing(Json),
    Answered,
}

#[derive(Debug)]
pub struct Turn {
    trigger: Trigger,
    /// Of the code that runs.
    format: u32,
    row: Row,
    etag: Option<String>,
    /// The row must be written even if the method changes nothing.
    is_dirty: bool,
    phase: Phase,
    answer: Option<Result<Json, Refusal>>,
}

impl Trigger {
    #[must_use]
    pub fn method(&self) -> &str {
        if let Self::Call { method, .. } = self { method } else { "wake" }
    }

    fn once(&self) -> Option<String> {
        if let Self::Call { method, once: Some(once), .. } = self { Some(format!("{method}/{once}")) } else { None }
    }
}

impl Turn {
    /// Its first step is [`Step::Read`].
    #[must_use]
    pub fn new(trigger: Trigger, format: u32) -> Self {
        Self {
            trigger,
            format,
            row: Row::default(),
            etag: None,
            is_dirty: false,
            phase: Phase::Preparing,
            answer: None,
        }
    }

    #[must_use]
    pub fn row(&self) -> &Row {
        &self.row
    }

    /// Ask before each step.
    pub fn take_answer(&mut self) -> Option<Result<Json, Refusal>> {
        self.answer.take()
    }

    /// Takes the stored value with its ETag.
    pub fn read(&mut self, found: Option<(&[u8], String)>, now_ms: u64) -> Step {
        let (bytes, etag) = found.unzip();
        self.is_dirty = false;
        let Some(row) = bytes.map_or(Some(Row::default()), Row::decode) else {
            return self.finish(Err(Refusal::Unreadable), now_ms);
        };
        self.row = row;
        self.etag = etag;
        self.is_dirty = self.row.is_put_off(now_ms);
        if self.trigger == Trigger::Timer && !self.is_dirty {
            if self.row.due.is_none_or(|due| due > now_ms) {
                return self.finish(Ok(Json::default()), now_ms);
            }
            self.is_dirty = true;
        }
        if self.row.out.is_empty() { self.begin(now_ms) } else { Step::Deliver }
    }

    /// Whether a write now only records deliveries or a failure.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        matches!(self.phase, Phase::Answered)
    }

    /// Forgets the puts at these places before [`Self::delivered`] gets a failure. Repeating a job would run it again.
    pub fn delivered_some(&mut self, places: &BTreeSet<usize>) {
        let puts = std::mem::take(&mut self.row.out).into_iter().enumerate();
        self.row.out = puts.filter(|(place, _)| !places.contains(place)).map(|(_, put)| put).collect();
        self.is_dirty |= !places.is_empty();
    }

    pub fn delivered(&mut self, outcome: Result<(), String>, now_ms: u64) -> Step {
        if outcome.is_ok() || Mutant::ClearPutsEarly.is_on() {
            self.row.out.clear();
            self.is_dirty = true;
        }
        if let Phase::Committing(result) = &mut self.phase {
            let result = std::mem::take(result);
            return self.finish(Ok(result), now_ms);
        }
        if let Err(why) = outcome {
            return self.fail(Refusal::Undelivered(why), now_ms);
        }
        self.row.failure = None;
        self.begin(now_ms)
    }

    fn begin(&mut self, now_ms: u64) -> Step {
        let once = self.trigger.once().filter(|_| !Mutant::ForgetAOnceKey.is_on());
        if let Some(done) = self.row.done.iter().find(|done| Some(&done.once) == once.as_ref()) {
            return self.finish(Ok(done.result.clone()), now_ms);
        }
        let exists = self.row.state.is_some();
        match self.trigger {
            Trigger::Timer if self.row.wake_at.is_none_or(|at| at > now_ms) => self.finish(Ok(Json::default()), now_ms),
            Trigger::Wake if !exists => self.fail(Refusal::Absent, now_ms),
            _ if exists && self.row.format > self.format => self.fail(Refusal::NewerFormat(self.row.format), now_ms),
            Trigger::Call { .. } => Step::Run { wake_at: self.row.wake_at },
            Trigger::Timer | Trigger::Wake => Step::Run { wake_at: None },
        }
    }

    pub fn ran(&mut self, outcome: Result<Change, String>, now_ms: u64) -> Step {
        let Change { state, mut wake_at, mut alarms, out, result } = match outcome {
            Ok(change) => change,
            Err(error) => return self.fail(Refusal::Threw(error), now_ms),
        };
        if state.is_none() {
            wake_at = None;
            alarms.clear();
        }
        let old = &mut self.row;
        let once = self.trigger.once();
        let is_call = matches!(self.trigger, Trigger::Call { .. });
        let is_same = state.as_ref().map(|it| (it.get(), self.format))
            == old.state.as_ref().map(|it| (it.get(), old.format))
            && (wake_at, &alarms) == (old.wake_at, &old.alarms);
        if is_call && is_same && out.is_empty() && once.is_none() {
            return self.finish(Ok(result), now_ms);
        }
        let mut done = std::mem::take(&mut old.done);
        done.extend(once.map(|once| Done { once, at: now_ms, result: result.clone() }));

        let failure = old.failure.take().filter(|_| is_call && wake_at == old.wake_at);
        self.row = Row { due: None, alarms, format: self.format, state, wake_at, out, done, failure };
        self.answer = Mutant::AnswerBeforeTheCommit.is_on().then(|| Ok(result.clone()));
        self.phase = Phase::Committing(result);
        self.write(now_ms)
    }

    pub fn written(&mut self, etag: String, now_ms: u64) -> Step {
        self.etag = Some(etag);
        let Phase::Committing(result) = &mut self.phase else { return Step::End };
        if !self.row.out.is_empty() {
            return Step::Deliver;
        }
        let result = std::mem::take(result);
        self.finish(Ok(result), now_ms)
    }

    /// The condition of the write has failed.
    pub fn conflicted(&mut self) -> Step {
        if self.is_answered() {
            return Step::End;
        }
        self.phase = Phase::Preparing;
        Step::Read
    }

    fn fail(&mut self, refusal: Refusal, now_ms: u64) -> Step {
        if self.trigger == Trigger::Timer {
            let tries = self.row.failure.as_ref().map_or(1, |last| last.tries.saturating_add(1));
            self.row.failure = Some(TimerFailure { at: now_ms, tries, error: refusal.to_string() });
            self.row.wake_at.take_if(|_| Mutant::LoseAFailedTimer.is_on());
        }
        self.finish(Err(refusal), now_ms)
    }

    fn finish(&mut self, answer: Result<Json, Refusal>, now_ms: u64) -> Step {
        self.answer = Some(answer);
        self.phase = Phase::Answered;
        if self.is_dirty { self.write(now_ms) } else { Step::End }
    }

    fn write(&mut self, now_ms: u64) -> Step {
        self.is_dirty = false;
        self.row.settle(now_ms);
        let put = |body: Vec<u8>| Action::Put {
            content_type: "application/json".to_owned(),
            body: Blob(body.into()),
            ttl_ms: None,
        };
        let condition = match &self.etag {
            _ if Mutant::CommitWithoutTheETag.is_on() => Condition::None,
            Some(etag) => Condition::Matches(vec![etag.clone()]),
            None => Condition::Absent,
        };
        Step::Write(self.row.encode().map_or(Action::Delete, put), condition)
    }
}
