//! The verdict on the caching programs of a watched world.

use crate::check::{Promise, Violation};
use crate::queue::Us;
use crate::words;
use crate::world::{KEYS, ROUGH, World};
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::object::{Object, merge};

/// No entry may be stale this long after the last fault.
pub(super) const FRESH_AFTER: Us = 10_000_000;

fn values(object: Option<&Object>) -> Vec<Dot> {
    object
        .into_iter()
        .flat_map(|object| object.live_siblings(0))
        .map(|sibling| sibling.dot)
        .collect()
}

impl World {
    /// Each key gets its last write while things still go wrong, or a later write would hide a lost
    /// event.
    pub(super) fn is_left_alone(&self, key: usize) -> bool {
        (self.io.is_watched || self.has_sinks)
            && self.io.queue.now() > ROUGH - (key % KEYS) as Us * 2_000_000
    }

    /// Compares each entry with what the owners of its key hold together.
    pub(super) fn check_caches(&mut self) {
        let view = self.io.log.last().clone();
        for node in &self.nodes {
            for (key, cached) in &node.watch.program.cache {
                let number = usize::from(*key);
                let bucket = &view.buckets[self.io.bucket_of[number]];
                let owners = view
                    .layout
                    .assignment(self.io.partition_of[number])
                    .read_quorum(bucket.numbers)
                    .owners;
                let held = self
                    .nodes
                    .iter()
                    .filter(|owner| owners.contains(&owner.id))
                    .filter_map(|owner| owner.disk.durable.objects[number].as_deref());
                let truth = held
                    .cloned()
                    .reduce(|all, one| merge::merge(&all, &one, bucket.kind));
                self.io.cached += 1;
                if values(cached.as_deref()) != values(truth.as_ref()) {
                    let cached = words::object(cached.as_deref());
                    let truth = words::object(truth.as_ref());
                    self.io.check(Err(Violation(
                        Promise::Fresh,
                        format!("n{} caches k{key} as {cached}, and it is {truth}", node.id),
                    )));
                }
            }
        }
    }
}
