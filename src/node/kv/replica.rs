//! Answers requests of other nodes about partitions that this node owns: it merges what they send, answers from what is
//! durable, and refuses what belongs to an older epoch.

use std::sync::Arc;

use crate::cluster::view::{Known, View, now_ms};
use crate::kv::coordinator;
use crate::kv::coordinator::WriteRequest;
use crate::{Node, worker};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{KEYED_OP_TTL, OPERATION_BUDGET};
use ringfort_base::{pulse, time};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Object, Update};
use ringfort_proto::message::{
    Forwarded, Holding, Merge, Merged, Notice, Request, RequestFrame, Response, ResponseFrame, Sealed, Why, WireKey,
};
use ringfort_store::partition::{Pending, StoreError};

/// A merge on its way to this node's disk.
struct Merging {
    place: IndexKey,
    kind: Kind,
    epoch: u64,
    pending: Option<Pending>,
}

/// What this node holds durably at a place.
pub(crate) fn holding(node: &Node, place: &IndexKey) -> Holding {
    let object = match node.0.store.read(place) {
        Ok(Some(object)) => object,
        Ok(None) => return Holding::Nothing,
        Err(_damaged) => return Holding::Damaged,
    };
    let now_ms = time::wall_ms();
    let bodies = object.live(now_ms).filter_map(|sibling| sibling.live(now_ms));
    let (values, size) = bodies.fold((0, 0), |(values, size), (_, body)| (values + 1, size + body.0.len() as u64));
    Holding::Object { digest: object.fingerprint(), size, values }
}

fn spans_partitions(request: &Request) -> bool {
    matches!(
        request,
        Request::Rows(_)
            | Request::Roots { .. }
            | Request::Merges(_)
            | Request::Changes { .. }
            | Request::Votes(_)
            | Request::HandOver { .. }
            | Request::Index(_)
    )
}

/// Whether a request is answered also by a node that does not serve.
fn is_about_no_data(request: &Request) -> bool {
    matches!(
        request,
        Request::Remember
            | Request::Diagnosis(_)
            | Request::Task(_)
            | Request::Lease { .. }
            | Request::SignedOff { .. }
            | Request::Sink(_)
    )
}

impl Node {
    /// Answers a question of another node.
    pub async fn answer(&self, from: NodeId, bytes: &[u8]) -> Vec<u8> {
        let (partition, floor, response) = match RequestFrame::decode(bytes) {
            Ok(question) => {
                self.cluster().hear_stamp(question.stamp);
                // Before anything is read: what is told is of now or later.
                let partition = question.partition();
                let floor = partition.map_or(0, |partition| self.floor_for(partition, &question));
                (partition, floor, self.respond(from, question).await)
            }
            Err(error) => {
                tracing::debug!(%from, %error, "a question of another node is not understood");
                (None, 0, Response::Refused(Why::NotYet))
            }
        };
        let (view, steady_ms, standing) = (self.view().index, time::steady_ms().0, self.durable_positions());
        let purged = partition.and_then(|partition| self.0.store.purged(partition));
        ResponseFrame { view, steady_ms, standing, floor, purged, stamp: self.cluster().stamp(), response }.encode()
    }

    /// This node's floor. Whoever asks for objects would not store what was read below its own.
    fn floor_for(&self, partition: PartitionId, question: &RequestFrame) -> u64 {
        if matches!(question.request, Request::These { .. } | Request::PageOfObjects { .. }) {
            self.0.store.raise_floor(partition, question.floor);
        }
        self.0.store.floor(partition)
    }

    async fn respond_in_any_state(&self, from: NodeId, request: Request) -> Response {
        if let Request::Diagnosis(request) = request {
            Response::Diagnosis(Box::new(self.find(from, *request).await))
        } else if let Request::Task(request) = request {
            Response::Task(Box::new(self.tasks().answer(*request).await))
        } else if let Request::Sink(request) = request {
            Response::Sink(Box::new(self.sinks().answer(*request).await))
        } else if let Request::Lease { job, ask } = request {
            Response::Lease(self.cache().answer(job, ask).await)
        } else if let Request::SignedOff { bucket, id } = request {
            self.presence().signed_off(bucket, &id);
            Response::Received
        } else {
            self.remembered(from)
        }
    }

    /// Rare requests are boxed: every read and write allocates and moves a future as large as the largest branch.
    async fn respond(&self, from: NodeId, question: RequestFrame) -> Response {
        if is_about_no_data(&question.request) {
            return Box::pin(self.respond_in_any_state(from, question.request)).await;
        }
        let partition = question.partition();
        if partition.is_none() && !spans_partitions(&question.request) {
            return Response::Refused(Why::NotYet);
        }
        let until_ms = now_ms() + question.left_ms.min(time::millis(OPERATION_BUDGET));
        // A question from the future waits for the layout that it speaks of.
        if !self.cluster().is_serving() || !self.control().reach(question.view, until_ms).await {
            if let Request::Merges(merges) = question.request {
                return Response::Merged(vec![Merged::Refused; merges.len()]);
            }
            return Response::Refused(Why::NotYet);
        }
        let view = self.view();
        if partition.is_some_and(|partition| view.assignment(partition).is_over(question.epoch)) {
            return Response::Refused(Why::Stale);
        }
        match question.request {
            Request::Merge { place, object, round } => {
                let merges = vec![Merge { place, object, epoch: question.epoch, floor: question.floor }];
                let merged = self.merge(&view, merges, question.steady_ms).await.pop();
                merged.unwrap_or(Merged::Refused).response(round)
            }
            Request::Index(request) => Box::pin(self.indexes().answer(question.epoch, *request)).await,
            Request::Merges(merges) => Response::Merged(self.merge(&view, merges, question.steady_ms).await),
            Request::Digest { place } => match self.held(&place) {
                Ok((_, object)) => Response::Digest(object.map(|object| object.context.clone())),
                Err(why) => Response::Refused(why),
            },
            Request::Object { place } => match self.held(&place) {
                Ok((place, object)) => Response::Object(object.map(|object| Sealed::of(&place, &object))),
                Err(why) => Response::Refused(why),
            },
            Request::Forward(forwarded) => self.take_forward(from, &view, *forwarded, until_ms),
            Request::PageOfObjects { partition, after } => {
                Box::pin(self.page(&view, from, partition, after, true)).await
            }
            Request::PageOfDigests { partition, after } => {
                Box::pin(self.page(&view, from, partition, after, false)).await
            }
            Request::These { partition, places } => self.these(&view, partition, &places),
            Request::Where { place } => self.show(&view, &place),
            Request::Rows(request) => Box::pin(self.keys().rows(&view, question.epoch, *request)).await,
            Request::Roots { partitions } => self.tell_roots(&view, from, &partitions),
            Request::Leaves { partition } => Box::pin(self.tell_leaves(&view, from, partition)).await,
            Request::PageOfLeaves { partition, leaves, after } => {
                Box::pin(self.tell_page_of_leaves(&view, from, partition, leaves, after)).await
            }
            Request::DigestsOf { partition, places } => self.tell_digests_of(&view, partition, places),
            Request::Changes { bucket, after } => Box::pin(self.keys().tell_changes(from, bucket, after)).await,
            Request::Votes(asked) => Box::pin(self.keys().strong().answer(asked, question.steady_ms)).await,
            Request::HandOver { place, request } => Box::pin(self.keys().strong().take_over(&place, *request)).await,
            Request::Remember
            | Request::Diagnosis(_)
            | Request::Task(_)
            | Request::Lease { .. }
            | Request::SignedOff { .. }
            | Request::Sink(_) => Response::Refused(Why::NotYet),
            Request::Tombstones { partition, floor, tombstones } => {
                Box::pin(self.tell_agreed(&view, partition, floor, tombstones)).await
            }
            Request::Purge { partition, floor, tombstones } => {
                Box::pin(self.tell_removed(partition, floor, &tombstones)).await
            }
        }
    }

    /// What is held, for people: owners only, so that what is left of a partition given up is not taken for a copy.
    fn show(&self, view: &View, place: &WireKey) -> Response {
        let Some(place) = place.get() else { return Response::Refused(Why::NotYet) };
        let Some(Known { numbers, .. }) = view.bucket(place.bucket()) else { return Response::Refused(Why::NotYet) };
        if !view.assignment(place.partition()).is_owner(self.who().node, numbers) {
            return Response::Refused(Why::NotOwner);
        }
        Response::Where(holding(self, &place))
    }

    /// What is durable at a place.
    pub(crate) fn held(&self, place: &WireKey) -> Result<(IndexKey, Option<Arc<Object>>), Why> {
        let place = place.get().ok_or(Why::NotYet)?;
        // What is damaged here is not served; others have it.
        let object = self.0.store.read(&place).map_err(|_damaged| Why::NotYet)?;
        Ok((place, object))
    }

    /// Merges objects that were sent at this time of the sender's steady clock, and returns when all are durable.
    async fn merge(&self, view: &View, merges: Vec<Merge>, sent_ms: u64) -> Vec<Merged> {
        let clocks = (sent_ms, now_ms());
        let mut all: Vec<_> = merges.into_iter().map(|merge| self.start_merge(view, &merge, clocks)).collect();
        // The newest record goes first, so that the task wakes once.
        for one in all.iter_mut().rev() {
            if let Some(pending) = one.as_mut().ok().and_then(|merging| merging.pending.take())
                && pending.durable().await.is_err()
            {
                *one = Err(Merged::Refused);
            }
        }
        let held = |Merging { place, kind, epoch, .. }| {
            let newest = if kind == Kind::Lww { self.0.store.newest(&place) } else { Ok(None) };
            let top = newest.map_err(|_damaged| Merged::Refused)?.and_then(|object| object.top());
            Ok((place.partition(), epoch, top))
        };
        let all: Vec<_> = all.into_iter().map(|one| one.and_then(held)).collect();
        // Meanwhile this node may have adopted a newer layout, and given the partition's new owners all that it had. The
        // object is not among that, and must not count under the old rules.
        let (view, is_serving) = (self.view(), self.cluster().is_serving());
        let outcome = |one| match one {
            Ok((partition, epoch, _)) if view.assignment(partition).is_too_late(epoch) => Merged::Stale,
            _ if !is_serving => Merged::Refused,
            Ok((_, _, top)) => Merged::Held(top),
            Err(refused) => refused,
        };
        all.into_iter().map(outcome).collect()
    }

    fn start_merge(&self, view: &View, merge: &Merge, (sent_ms, now_ms): (u64, u64)) -> Result<Merging, Merged> {
        let place = merge.place.get().ok_or(Merged::Refused)?;
        if view.assignment(place.partition()).is_over(merge.epoch) {
            return Err(Merged::Stale);
        }
        let Known { kind, .. } = view.bucket(place.bucket()).ok_or(Merged::Refused)?;
        let mut object = merge.object.open(&place).map_err(|_damaged| Merged::Refused)?;
        object.rebase(sent_ms, now_ms);
        match self.0.store.merge(&place, &object, kind, merge.floor) {
            Ok(pending) => Ok(Merging { place, kind, epoch: merge.epoch, pending }),
            Err(StoreError::BelowFloor) => Err(Merged::BelowFloor(self.0.store.floor(place.partition()))),
            Err(_) => Err(Merged::Refused),
        }
    }

    /// Does a write in another node's place: only an owner may, and a forward is never forwarded.
    fn take_forward(&self, from: NodeId, view: &View, forwarded: Forwarded, deadline_ms: u64) -> Response {
        // It may have waited while this process stood still: whoever sent it has gone on to another owner.
        if pulse::just_stood_still() {
            return Response::Refused(Why::NotYet);
        }
        let Forwarded { job, place, action, basis, condition, op, keyed, w } = forwarded;
        let Some(place) = place.get() else { return Response::Refused(Why::NotYet) };
        let Some(Known { kind, numbers }) = view.bucket(place.bucket()) else { return Response::Refused(Why::NotYet) };
        if !view.assignment(place.partition()).is_owner(self.who().node, numbers) {
            return Response::Refused(Why::NotOwner);
        }
        let kept = if keyed { KEYED_OP_TTL } else { OPERATION_BUDGET };
        let op_until_ms = Some(now_ms() + time::millis(kept));
        let update = Update { kind, action, basis, condition, op, keyed, op_until_ms };
        let (node, wanted) = (self.clone(), WriteRequest { place, update, w, deadline_ms, may_repeat: true });
        worker::spawn("forwarded write", async move {
            let ended = coordinator::ended(node.keys().coordinate(wanted).await);
            node.cluster().say(from, &Notice::Ended { job, ended });
        });
        Response::Received
    }
}
