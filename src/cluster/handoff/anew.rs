//! Prepares a partition for its refill after a loss. Its remaining keys may have been deleted and purged elsewhere.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::handoff::{Handoff, give_up};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::kv::key::IndexKey;
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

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
    let buckets = view.state.buckets.values().filter(|bucket| assignment.is_elsewhere(me, bucket.numbers));
    let looker = handoff.clone();
    let buckets = buckets.map(|bucket| bucket.id).collect();
    let held = worker::block("looking what may be deleted", move || keys_in(&looker, partition, &buckets)).await?;
    if !held.is_empty() {
        tracing::info!(%partition, keys = held.len(), "others have purged since what was deleted; all is brought anew");
    }
    for key in held {
        give_up(handoff, &key, || true).await?;
    }
    handoff.store.raise_floor(partition, floor);
    let noted = handoff.cluster.change_marks(move |marks| {
        marks.floors.insert(partition, floor);
    });
    noted.await
}

/// The keys of these buckets in a partition, including damaged ones.
fn keys_in(
    handoff: &Handoff,
    partition: PartitionId,
    buckets: &BTreeSet<BucketId>,
) -> Result<Vec<IndexKey>, NodeError> {
    handoff.keys.wait_for_whole_index()?;
    let mut keys = Vec::new();
    handoff.store.scan_raw(partition, &mut |key, _| {
        keys.extend(IndexKey::parse(key).filter(|key| buckets.contains(&key.bucket())));
        ControlFlow::Continue(())
    })?;
    Ok(keys)
}
