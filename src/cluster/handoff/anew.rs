//! Prepares a partition for its refill after a loss. Its remaining keys may have been deleted and purged elsewhere.

use std::sync::Arc;

use crate::handoff::Handoff;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::error::NodeError;

/// If a source's floor shows a purge that this node missed, durably drops the local keys of the partition, once. It
/// keeps buckets whose acked writes may exist only here. So if one owner can ack alone, a deleted value may come back,
/// but no acked value is lost.
///
/// After an error, call it again before merging anything.
pub(super) async fn begin(
    handoff: &Arc<Handoff>,
    view: &View,
    partition: PartitionId,
    floor: u64,
) -> Result<(), NodeError> {
    let known = handoff.cluster.marks.read(|marks| marks.floors.get(&partition).copied().unwrap_or(0));
    if known >= floor {
        return Ok(());
    }
    let assignment = view.assignment(partition);
    let me = handoff.cluster.who.node;
    let mut dropped = 0;
    for bucket in view.state.buckets.values() {
        if assignment.is_elsewhere(me, bucket.numbers) {
            dropped += drop_bucket(handoff, partition, bucket.id).await?;
        }
    }
    if dropped > 0 {
        tracing::info!(%partition, keys = dropped, "others have purged since what was deleted; all is brought anew");
    }

    handoff.store.raise_floor(partition, floor);
    let noted = handoff.cluster.change_marks(move |marks| {
        marks.floors.insert(partition, floor);
    });
    noted.await
}

/// Drops the keys that this node does not own. No refill covers them, and purges have not waited for these copies. If the
/// node became their owner again, repairs would spread them.
pub(super) async fn drop_unowned(handoff: &Arc<Handoff>, view: &View) -> Result<(), NodeError> {
    let me = handoff.cluster.who.node;
    for (partition, assignment) in view.state.layout.assignments() {
        for bucket in view.state.buckets.values() {
            if !assignment.is_owner(me, bucket.numbers) && assignment.is_elsewhere(me, bucket.numbers) {
                drop_bucket(handoff, partition, bucket.id).await?;
            }
        }
    }
    Ok(())
}

async fn drop_bucket(handoff: &Arc<Handoff>, partition: PartitionId, bucket: BucketId) -> Result<usize, NodeError> {
    let mut dropped = 0;
    let mut keys = handoff.page_of_keys(partition, bucket, None).await?;
    while let Some(last) = keys.last().cloned() {
        dropped += handoff.remove_keys(keys, |_, _| true).await?;
        keys = handoff.page_of_keys(partition, bucket, Some(last)).await?;
    }
    Ok(dropped)
}
