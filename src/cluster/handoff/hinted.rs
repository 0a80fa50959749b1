//! Hinted handoff sends a returning owner the keys that it missed. If a hint names only a partition, the two nodes
//! compare that partition.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crate::handoff::Handoff;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{ANSWER_BUDGET, HANDOFF_PAGE_OBJECTS, HINTS_AT_ONCE};
use ringfort_base::time;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::message::{Request, Response, ResponseFrame, Sealed, Why, WireKey};
use ringfort_runtime::cluster::hints::Due;
use ringfort_runtime::cluster::view::Lane;
use ringfort_runtime::join::join_all;
use ringfort_runtime::worker;

/// The wait after a partial delivery. An immediate retry would hardly succeed.
const AGAIN: Duration = Duration::from_secs(5);

/// Ordered from best to worst, so that `max` combines results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Delivery {
    All,
    /// The node answers but did not accept everything. Other keys may still succeed.
    Some,
    /// The node does not answer.
    Silent,
}

/// Delivers a node's hints until none is left or the node stops answering. Rejected hints are queued again at the end,
/// so they do not block the others.
pub(super) async fn run(handoff: Arc<Handoff>, to: NodeId) {
    let hints = &handoff.cluster.hints;
    let mut left = Vec::new();
    let mut told = Delivery::All;
    while told != Delivery::Silent
        && let Some(due) = hints.take(to, HINTS_AT_ONCE)
    {
        told = match due {
            Due::Keys(_, keys) => {
                let (told, not_taken) = tell_keys(&handoff, to, keys).await;
                left.extend(not_taken.into_iter().map(Left::Key));
                told
            }
            Due::Whole(partition) => {
                let told = compare(&handoff, to, partition).await;
                if told != Delivery::All {
                    left.push(Left::Whole(partition));
                }
                told
            }
        };
    }
    let waits = !left.is_empty();
    for left in left {
        match left {
            Left::Key(key) => handoff.cluster.missed(to, &key),
            Left::Whole(partition) => hints.miss_all(to, partition),
        }
    }
    let _marked_later = hints.settle(to);
    if waits && told != Delivery::Silent {
        tokio::time::sleep(AGAIN).await;
    }
}

/// A hint that was not delivered.
enum Left {
    Key(IndexKey),
    Whole(PartitionId),
}

/// Also returns the keys that were not delivered.
async fn tell_keys(handoff: &Handoff, to: NodeId, keys: Vec<IndexKey>) -> (Delivery, Vec<IndexKey>) {
    let told = join_all(keys.iter().map(|key| send_key(handoff, to, key))).await;
    let worst = told.iter().map(|(told, _)| *told).max().unwrap_or(Delivery::All);
    let left = keys.into_iter().zip(told).filter(|(_, (told, _))| *told != Delivery::All).map(|(key, _)| key).collect();
    (worst, left)
}

/// Has a node merge the durable version of a key. Also returns the bytes sent.
pub(crate) async fn send_key(handoff: &Handoff, to: NodeId, key: &IndexKey) -> (Delivery, u64) {
    let view = handoff.control.view();
    let Some(known) = view.bucket(key.bucket()) else { return (Delivery::All, 0) };
    if !view.assignment(key.partition()).is_owner(to, known.numbers) {
        return (Delivery::All, 0);
    }
    let store = &handoff.store;
    let floor = handoff.store.floor(key.partition());
    // There is nothing to send for a key that is damaged or was dropped here.
    let Ok(Some(object)) = store.read(key) else {
        let is_on_its_way = store.newest(key).is_ok_and(|newest| newest.is_some());
        return (if is_on_its_way { Delivery::Some } else { Delivery::All }, 0);
    };
    // The missed write may not be durable here yet.
    let all_of_it = store.newest(key).is_ok_and(|newest| newest.as_ref() == Some(&object));
    let sealed = Sealed::of(key, &object);
    let bytes = sealed.len() as u64;
    let request = Request::Merge { key: WireKey::from(key), object: sealed, round: 0 };
    let body = handoff.cluster.question_at(&view, key.partition(), floor, time::millis(ANSWER_BUDGET), request);
    let told = match handoff.cluster.ask(to, Lane::Bulk, body, ANSWER_BUDGET).await {
        Ok(ResponseFrame { response: Response::Held { .. }, .. }) if all_of_it => Delivery::All,
        Ok(ResponseFrame { response: Response::Refused(Why::BelowFloor), floor, .. }) => {
            store.raise_floor(key.partition(), floor);
            Delivery::Some
        }
        Ok(_) => Delivery::Some,
        Err(_) => Delivery::Silent,
    };
    (told, bytes)
}

/// Sends a node every key of a partition that differs.
async fn compare(handoff: &Arc<Handoff>, to: NodeId, partition: PartitionId) -> Delivery {
    let Some(theirs) = digests_of(handoff, to, partition).await else { return Delivery::Silent };
    let mut after = None;
    let mut told = Delivery::All;
    loop {
        let reader = handoff.clone();
        let from = after.clone();
        let page = worker::block("comparing a partition", move || {
            reader.keys.wait_for_whole_index()?;
            let mut page = Vec::new();
            reader.store.scan_partition(partition, from.as_ref(), &mut |key, object| {
                page.push((key.clone(), object.fingerprint()));
                if page.len() < HANDOFF_PAGE_OBJECTS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            Ok(page)
        });
        let Ok(page) = page.await else { return Delivery::Some };
        let Some((last, _)) = page.last().cloned() else { return told };
        let differing: Vec<IndexKey> =
            page.into_iter().filter(|(key, mine)| theirs.get(key) != Some(mine)).map(|(key, _)| key).collect();
        for some in differing.chunks(HINTS_AT_ONCE) {
            told = told.max(tell_keys(handoff, to, some.to_vec()).await.0);
            if told == Delivery::Silent {
                return told;
            }
        }
        after = Some(last);
    }
}

/// A node's digests of a partition. Empty if it refuses, so that every key is sent. `None` if it gives no usable
/// answer.
async fn digests_of(handoff: &Handoff, to: NodeId, partition: PartitionId) -> Option<BTreeMap<IndexKey, u64>> {
    let mut all = BTreeMap::new();
    let mut after = None;
    loop {
        let request = Request::PageOfDigests { partition, after: after.as_ref().map(WireKey::from) };
        let body = handoff.keys.question(&handoff.control.view(), partition, time::millis(ANSWER_BUDGET), request);
        match handoff.cluster.ask(to, Lane::Bulk, body, ANSWER_BUDGET).await.ok()?.response {
            Response::Digests { digests, more } => {
                after = digests.last().and_then(|(key, _)| key.get());
                all.extend(digests.into_iter().filter_map(|(key, digest)| Some((key.get()?, digest))));
                if !more || after.is_none() {
                    return Some(all);
                }
            }
            Response::Refused(_) => return Some(BTreeMap::new()),
            Response::Held { .. }
            | Response::Digest(_)
            | Response::Object(_)
            | Response::Received
            | Response::Objects { .. }
            | Response::Where(_)
            | Response::Rows { .. }
            | Response::Roots(_)
            | Response::Leaves(_)
            | Response::Remembered(_)
            | Response::Agreed(_)
            | Response::Removed
            | Response::Diagnosis(_)
            | Response::Merged(_)
            | Response::Changes(_)
            | Response::Lease(_)
            | Response::Sink(_)
            | Response::Votes(_)
            | Response::Decided(_)
            | Response::Contexts(_)
            | Response::Called(_)
            | Response::Queue(_)
            | Response::Index(_)
            | Response::Task(_) => return None,
        }
    }
}
