//! Serves pages of a partition to its new owner.
//!
//! A preference list is longer than most buckets' `n`, so the new owner may be within the first `n` for only some
//! buckets. It gets only those (`Assignment::gives`). Owning another bucket takes a transition, in which it asks again.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use crate::handoff::Handoff;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::HANDOFF_PAGE_OBJECTS;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::message::{Response, Sealed, Why, WireKey};
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::{PeerError, respond};
use ringfort_runtime::worker;
use ringfort_store::partition::open::DiskStore;

/// Object bytes per page. With its overhead, a page fits in one frame.
pub(super) const HANDOFF_PAGE_BYTES: usize = 512 * 1024;
/// Object bytes that a page of digests reads.
const DIGESTED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The range to scan: these buckets of a partition, after this key.
struct Walk {
    partition: PartitionId,
    buckets: BTreeSet<BucketId>,
    after: Option<IndexKey>,
}

impl Handoff {
    /// Whether this node may be a source of a partition: it is synced itself, and its adoption is durable.
    pub(crate) fn may_give(&self, view: &View, partition: PartitionId) -> bool {
        let adopted = self.cluster.marks.read(|marks| marks.adopted);
        view.assignment(partition).may_give(self.cluster.who.node, adopted)
    }

    /// A lost node sends what it has left to a partial refill. A request that takes it for synced has a stale epoch.
    fn may_send_pages(&self, view: &View, partition: PartitionId) -> bool {
        if self.cluster.is_serving() {
            self.may_give(view, partition)
        } else {
            self.durability.is_refilling() && view.state.layout.is_lost(self.cluster.who.node)
        }
    }

    /// A page of the objects that `to` should have, or of their digests if `whole` is false.
    pub async fn page(
        self: &Arc<Self>,
        view: &View,
        to: NodeId,
        partition: PartitionId,
        after: Option<WireKey>,
        whole: bool,
    ) -> Response {
        if !self.may_send_pages(view, partition) {
            return Response::Refused(Why::NotYet);
        }
        let after = match after.as_ref().map(WireKey::get) {
            Some(None) => return respond(view, Err(PeerError::MalformedKey)),
            Some(Some(after)) => Some(after),
            None => None,
        };
        let me = self.cluster.who.node;
        let assignment = view.assignment(partition);
        let given = view.state.buckets.values().filter(|bucket| assignment.gives(me, to, bucket.numbers));
        let walk = Walk { partition, buckets: given.map(|bucket| bucket.id).collect(), after };
        let this = self.clone();
        let page = worker::block("reading a page of a partition", move || {
            this.keys.wait_for_whole_index()?;
            if whole { this.objects(&walk) } else { this.digests(&walk) }
        });
        respond(view, page.await)
    }

    fn objects(&self, walk: &Walk) -> Result<Response, NodeError> {
        let mut objects = Vec::new();
        let mut bytes = 0;
        let more = walk.visit(&self.store, &mut |key, object| {
            let sealed = Sealed::of(key, &object);
            let full = objects.len() >= HANDOFF_PAGE_OBJECTS || bytes + sealed.len() > HANDOFF_PAGE_BYTES;
            if full && !objects.is_empty() {
                return ControlFlow::Break(());
            }
            bytes += sealed.len() + key.as_bytes().len();
            objects.push((WireKey::from(key), sealed));
            ControlFlow::Continue(())
        })?;
        Ok(Response::Objects { objects, more })
    }

    fn digests(&self, walk: &Walk) -> Result<Response, NodeError> {
        let mut digests = Vec::new();
        let mut bytes = 0;
        let more = walk.visit(&self.store, &mut |key, object| {
            if digests.len() >= HANDOFF_PAGE_OBJECTS || bytes >= DIGESTED_BYTES_MAX {
                return ControlFlow::Break(());
            }
            bytes += object.approx_size();
            digests.push((WireKey::from(key), object.fingerprint()));
            ControlFlow::Continue(())
        })?;
        Ok(Response::Digests { digests, more })
    }

    /// The objects of these keys, up to one page.
    pub async fn these(self: &Arc<Self>, view: &View, partition: PartitionId, keys: Vec<WireKey>) -> Response {
        if keys.len() > HANDOFF_PAGE_OBJECTS {
            return respond(view, Err(PeerError::TooLarge));
        }
        if !self.may_send_pages(view, partition) {
            return Response::Refused(Why::NotYet);
        }

        let this = Arc::clone(self);
        let page = worker::block("reading a page of a partition", move || Ok(this.objects_of(&keys)));
        respond(view, page.await)
    }

    fn objects_of(&self, keys: &[WireKey]) -> Response {
        let mut objects = Vec::new();
        let mut bytes = 0;
        let mut more = false;
        for index_key in keys {
            let sealed = match self.replica.object(index_key) {
                Ok(Some(sealed)) => sealed,
                Ok(None) => continue,
                Err(why) => return Response::Refused(why),
            };
            if !objects.is_empty() && bytes + sealed.len() > HANDOFF_PAGE_BYTES {
                more = true;
                break;
            }
            bytes += sealed.len();
            objects.push((index_key.clone(), sealed));
        }
        Response::Objects { objects, more }
    }
}

impl Walk {
    /// Visits the objects in order. Returns true if `visit` broke, which means that more remain.
    fn visit(
        &self,
        store: &DiskStore,
        visit: &mut dyn FnMut(&IndexKey, Object) -> ControlFlow<()>,
    ) -> Result<bool, NodeError> {
        let mut broke = false;
        let first = self.after.as_ref().map_or(BucketId(0), IndexKey::bucket);
        for bucket in self.buckets.range(first..) {
            let behind = self.after.as_ref().filter(|after| after.bucket() == *bucket);
            let from = behind.map_or(Bound::Unbounded, |after| Bound::Excluded(after.user_key()));
            store.scan(self.partition, *bucket, from, &mut |key, object| {
                let flow = visit(key, object);
                broke = flow.is_break();
                flow
            })?;
            if broke {
                break;
            }
        }
        Ok(broke)
    }
}
