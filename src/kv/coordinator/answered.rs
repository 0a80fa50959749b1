//! Answers to named writes of `lww` buckets. A repeated request gets the answer of the first one, though another write may have
//! replaced its value since: what is stored does not tell whether the first one was ever answered.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::coordinator::Done;
use ringfort_base::id::{BucketId, OpId};

/// Answers to writes with an `Idempotency-Key` that a node keeps in memory: some 1 MiB.
const ANSWERS_KEPT_MAX: usize = 4096;

/// The latest answers of this node, the oldest first. A bucket that is created again has the same operation ids.
#[derive(Default)]
pub(crate) struct Answered(Mutex<VecDeque<((BucketId, OpId), Done)>>);

impl Answered {
    /// Keeps an answer. The oldest one goes where there are too many.
    pub(super) fn keep(&self, op: (BucketId, OpId), done: Done) {
        let mut answers = self.0.lock();
        if answers.len() >= ANSWERS_KEPT_MAX {
            answers.pop_front();
        }
        answers.push_back((op, done));
    }

    /// The answer to an operation.
    pub fn find(&self, op: (BucketId, OpId)) -> Option<Done> {
        let answers = self.0.lock();
        answers.iter().rev().find(|(known, _)| *known == op).map(|(_, done)| done.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::{ANSWERS_KEPT_MAX, Answered};
    use crate::coordinator::Done;
    use ringfort_base::id::{BucketId, OpId};
    use ringfort_proto::kv::causal::Context;
    use ringfort_proto::kv::object::Stamp;

    #[test]
    fn the_latest_answers_are_kept() {
        let answered = Answered::default();
        for op in 0..=ANSWERS_KEPT_MAX as u64 {
            answered.keep(
                (BucketId(1), OpId(op.into())),
                Done { context: Context::new(), stamp: Stamp(op), acked_by: Vec::new() },
            );
        }
        assert!(answered.find((BucketId(1), OpId(0))).is_none() && answered.find((BucketId(2), OpId(1))).is_none());
        assert_eq!(answered.find((BucketId(1), OpId(1))).map(|done| done.stamp), Some(Stamp(1)));
    }
}
