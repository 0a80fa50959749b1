//! Remembers the answers to `lww` writes that have an `Idempotency-Key`. A retry gets the first
//! answer, even if another write has replaced the value since. The stored object does not show
//! whether the first try was answered.

use std::collections::VecDeque;

use parking_lot::Mutex;
use ringfort_store::cache_size;

use crate::coordinator::Done;
use ringfort_base::id::{BucketId, OpId};

/// The answers take about 1 MiB of memory at this limit.
const ANSWERS_KEPT_MAX: u64 = 4096;

/// Oldest first. The key includes the bucket id, because a recreated bucket has the same operation
/// ids.
#[derive(Default)]
pub(crate) struct Answered(Mutex<VecDeque<((BucketId, OpId), Done)>>);

impl Answered {
    pub(super) fn keep(&self, op: (BucketId, OpId), done: Done) {
        let mut answers = self.0.lock();
        if answers.len() as u64 >= cache_size::scaled(ANSWERS_KEPT_MAX) {
            answers.pop_front();
        }
        answers.push_back((op, done));
    }

    pub fn find(&self, op: (BucketId, OpId)) -> Option<Done> {
        let answers = self.0.lock();
        answers
            .iter()
            .rev()
            .find(|(known, _)| *known == op)
            .map(|(_, done)| done.clone())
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
        for op in 0..=ANSWERS_KEPT_MAX {
            answered.keep(
                (BucketId(1), OpId(op.into())),
                Done {
                    context: Context::new(),
                    stamp: Stamp(op),
                    acked_by: Vec::new(),
                },
            );
        }
        assert!(
            answered.find((BucketId(1), OpId(0))).is_none()
                && answered.find((BucketId(2), OpId(1))).is_none()
        );
        assert_eq!(
            answered.find((BucketId(1), OpId(1))).map(|done| done.stamp),
            Some(Stamp(1))
        );
    }
}
