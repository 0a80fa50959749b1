//! Hinted handoff sends a returning owner the keys that it missed. If a hint names only a partition, the two nodes
//! compare that partition.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::handoff::Handoff;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{ANSWER_BUDGET, HANDOFF_PAGE_OBJECTS, HINTS_AT_ONCE};
use ringfort_base::time;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::message::{Request, Response, ResponseFrame, Sealed, Why, WireKey};
use ringfort_runtime::cluster::hints::Due;
use ringfort_runtime::cluster::view::Lane;
use ringfort_runtime::worker;

/// After a delivery of which something was not taken: it will hardly be taken a moment later.
const AGAIN: Duration = Duration::from_secs(5);

/// What became of a delivery. In order: the worst of several counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Delivery {
    All,
    /// Not all of it was taken, and the node is there: others may be taken.
    Some,
    /// The node does not answer.
    Silent,
}

/// Tells a node all that it missed, or up to where it is silent again. What it does not take waits, and keeps nothing
/// else from it.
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

/// What was not taken.
enum Left {
    Key(IndexKey),
    Whole(PartitionId),
}

/// With those that were not taken.
async fn tell_keys(handoff: &Handoff, to: NodeId, keys: Vec<IndexKey>) -> (Delivery, Vec<IndexKey>) {
    let told = join_all(keys.iter().map(|key| send_key(handoff, to, key))).await;
    let worst = told.iter().map(|(told, _)| *told).max().unwrap_or(Delivery::All);
    let left = keys.into_iter().zip(told).filter(|(_, (told, _))| *told != Delivery::All).map(|(key, _)| key).collect();
    (worst, left)
}

/// Has a node merge what is durable here; with the bytes that were sent.
pub(crate) async fn send_key(handoff: &Handoff, to: NodeId, key: &IndexKey) -> (Delivery, u64) {
    let view = handoff.control.view();
    let Some(known) = view.bucket(key.bucket()) else { return (Delivery::All, 0) };
    if !view.assignment(key.partition()).is_owner(to, known.numbers) {
        return (Delivery::All, 0);
    }
    let store = &handoff.store;
    let floor = handoff.store.floor(key.partition());
    // What is damaged or given up here is not ours to tell.
    let Ok(Some(object)) = store.read(key) else {
        let is_on_its_way = store.newest(key).is_ok_and(|newest| newest.is_some());
        return (if is_on_its_way { Delivery::Some } else { Delivery::All }, 0);
    };
    // What was missed may be on its way to the disk still.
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

/// Brings whatever differs in a partition to a node.
async fn compare(handoff: &Arc<Handoff>, to: NodeId, partition: PartitionId) -> Delivery {
    let Some(theirs) = digests_of(handoff, to, partition).await else { return Delivery::Silent };
    let mut after = None;
    let mut told = Delivery::All;
    loop {
        let reader = handoff.clone();
        let from = after.clone();
        let page = worker::block("comparing a partition", move || {
            reader.keys.wait_for_index()?;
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

/// What a node holds of a partition, in short; nothing where it may not say yet: then all is told.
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
            | Response::Index(_)
            | Response::Task(_) => return None,
        }
    }
}
