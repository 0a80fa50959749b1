//! Caches the responses to successful last-write-wins (`lww`) writes that have an
//! `Idempotency-Key`. A retry gets the original response, even if another write has replaced the
//! value since.
//!
//! The stored object cannot serve this purpose: it shows that the first attempt was applied on this
//! node, but not that it was acknowledged.

use std::collections::VecDeque;

use parking_lot::Mutex;
use ringfort_store::cache_size;

use crate::coordinator::CompletedWrite;
use ringfort_base::id::{BucketId, OpId};

/// The maximum number of cached responses. This many take about 1 MiB of memory.
const RESPONSES_MAX: u64 = 4096;

/// The latest responses, oldest first, keyed by bucket id and operation id. The operation id alone
/// is not enough: the same idempotency key yields the same operation id in a recreated bucket.
#[derive(Default)]
pub(crate) struct RecentResponses(Mutex<VecDeque<((BucketId, OpId), CompletedWrite)>>);

impl RecentResponses {
    pub(super) fn insert(&self, cache_key: (BucketId, OpId), response: CompletedWrite) {
        let mut responses = self.0.lock();
        if responses.len() as u64 >= cache_size::scaled_for_tests(RESPONSES_MAX) {
            responses.pop_front();
        }
        responses.push_back((cache_key, response));
    }

    pub fn find(&self, cache_key: (BucketId, OpId)) -> Option<CompletedWrite> {
        let responses = self.0.lock();
        responses
            .iter()
            .rev()
            .find(|(entry_key, _)| *entry_key == cache_key)
            .map(|(_, response)| response.clone())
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
    fn the_oldest_response_is_evicted_when_the_cache_is_full() {
        let cache = RecentResponses::default();
        for op_number in 0..=RESPONSES_MAX {
            cache.insert(
                (BucketId(1), OpId(op_number.into())),
                CompletedWrite {
                    context: Context::new(),
                    stamp: Stamp(op_number),
                    acked_by: Vec::new(),
                },
            );
        }
        assert!(cache.find((BucketId(1), OpId(0))).is_none());
        assert!(cache.find((BucketId(2), OpId(1))).is_none());
        assert_eq!(
            cache
                .find((BucketId(1), OpId(1)))
                .map(|response| response.stamp),
            Some(Stamp(1))
        );
    }
}
