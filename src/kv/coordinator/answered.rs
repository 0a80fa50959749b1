//! Remembers the responses to `lww` writes that have an `Idempotency-Key`. A retry gets the first
//! response, even if another write has replaced the value since. The stored object cannot serve for
//! this, because it does not show whether the first attempt got a response.

use std::collections::VecDeque;

use parking_lot::Mutex;
use ringfort_store::cache_size;

use crate::coordinator::CompletedWrite;
use ringfort_base::id::{BucketId, OpId};

/// The responses take about 1 MiB of memory at this limit.
const RESPONSES_MAX: u64 = 4096;

/// The latest responses, oldest first. The key includes the bucket id, because a recreated bucket
/// has the same operation ids.
#[derive(Default)]
pub(crate) struct RecentResponses(Mutex<VecDeque<((BucketId, OpId), CompletedWrite)>>);

impl RecentResponses {
    pub(super) fn insert(&self, op: (BucketId, OpId), done: CompletedWrite) {
        let mut responses = self.0.lock();
        if responses.len() as u64 >= cache_size::scaled(RESPONSES_MAX) {
            responses.pop_front();
        }
        responses.push_back((op, done));
    }

    pub fn find(&self, op: (BucketId, OpId)) -> Option<CompletedWrite> {
        let responses = self.0.lock();
        responses
            .iter()
            .rev()
            .find(|(known, _)| *known == op)
            .map(|(_, done)| done.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::{RESPONSES_MAX, RecentResponses};
    use crate::coordinator::CompletedWrite;
    use ringfort_base::id::{BucketId, OpId};
    use ringfort_proto::kv::causal::Context;
    use ringfort_proto::kv::object::Stamp;

    #[test]
    fn the_latest_answers_are_kept() {
        let answered = RecentResponses::default();
        for op in 0..=RESPONSES_MAX {
            answered.insert(
                (BucketId(1), OpId(op.into())),
                CompletedWrite {
                    context: Context::new(),
                    stamp: Stamp(op),
                    acked_by: Vec::new(),
                },
            );
        }
        assert!(answered.find((BucketId(1), OpId(0))).is_none());
        assert!(answered.find((BucketId(2), OpId(1))).is_none());
        assert_eq!(
            answered.find((BucketId(1), OpId(1))).map(|done| done.stamp),
            Some(Stamp(1))
        );
    }
}
