//! Serves the objects of a partition, page by page, to a node that is becoming an owner of that
//! partition.
//!
//! Each partition has an ordered list of owners, and a bucket with `n` replicas is stored on the
//! first `n` of them. So the new owner may replicate only some buckets, and receives only those
//! (`Assignment::gives`). That owner can become a replica of another bucket only through another
//! layout change, and then requests the pages again.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use crate::handoff::Handoff;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::HANDOFF_PAGE_OBJECTS;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::wire::{SealedObject, WireKey};
use ringfort_proto::message::{RefusalReason, Response};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::{PeerError, into_peer_response};
use ringfort_runtime::worker;
use ringfort_store::partition::open::DiskStore;

/// The most bytes of stored objects in one page. A page of this size, with its encoding overhead,
/// still fits in one network frame.
pub(super) const HANDOFF_PAGE_BYTES: usize = 512 * 1024;
/// The most bytes of stored objects that are read for one page of digests.
const DIGESTED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The range to scan: these buckets of a partition, after this key.
struct ScanRange {
    partition: PartitionId,
    buckets: BTreeSet<BucketId>,
    after: Option<IndexKey>,
}

impl Handoff {
    /// Whether other nodes may copy a partition from this node. This node must have the partition's
    /// data, and must have durably adopted the layout version in which the partition last changed
    /// (the partition's epoch).
    pub(crate) fn may_be_source(&self, view: &View, partition: PartitionId) -> bool {
        let adopted = self
            .cluster
            .ring_state
            .read(|marks| marks.adopted_layout_version);
        view.assignment(partition)
            .may_be_source(self.cluster.identity.node, adopted)
    }

    /// Whether this node may serve pages. A node that is marked as having lost data still serves
    /// what it has left, so that other nodes can recover from incomplete copies. That is safe: the
    /// loss raises the partition's epoch, so a requester that does not know of the loss sends an
    /// old epoch and is refused.
    fn may_send_pages(&self, view: &View, partition: PartitionId) -> bool {
        if self.cluster.is_serving() {
            self.may_be_source(view, partition)
        } else {
            self.durability.is_refilling() && view.state.layout.is_lost(self.cluster.identity.node)
        }
    }

    /// Responds with a page of the objects that `receiver` should have, or of their digests if
    /// `with_objects` is false.
    pub async fn handle_page_request(
        self: &Arc<Self>,
        view: &View,
        receiver: NodeId,
        partition: PartitionId,
        after: Option<WireKey>,
        with_objects: bool,
    ) -> Response {
        if !self.may_send_pages(view, partition) {
            return Response::Refused(RefusalReason::Unavailable);
        }
        let after = match after.as_ref().map(WireKey::to_index_key) {
            Some(None) => return into_peer_response(Err(PeerError::MalformedKey)),
            Some(Some(after)) => Some(after),
            None => None,
        };

        let me = self.cluster.identity.node;
        let assignment = view.assignment(partition);
        let buckets_to_send = view
            .state
            .buckets
            .values()
            .filter(|bucket| assignment.sends_bucket(me, receiver, bucket.replication));
        let range = ScanRange {
            partition,
            buckets: buckets_to_send.map(|bucket| bucket.id).collect(),
            after,
        };

        let this = self.clone();
        let page = worker::block("reading a page of a partition", move || {
            this.kv.wait_for_index_to_catch_up()?;
            if with_objects {
                this.read_object_page(&range)
            } else {
                this.read_digest_page(&range)
            }
        });
        into_peer_response(page.await)
    }

    fn read_object_page(&self, range: &ScanRange) -> Result<Response, NodeError> {
        let mut objects = Vec::new();
        let mut bytes = 0;
        let has_more = range.visit(&self.store, &mut |key, object| {
            let sealed = SealedObject::of(key, &object);
            let is_full =
                objects.len() >= HANDOFF_PAGE_OBJECTS || bytes + sealed.len() > HANDOFF_PAGE_BYTES;
            if is_full && !objects.is_empty() {
                return ControlFlow::Break(());
            }

            bytes += sealed.len() + key.as_bytes().len();
            objects.push((WireKey::from(key), sealed));
            ControlFlow::Continue(())
        })?;
        Ok(Response::Objects { objects, has_more })
    }

    fn read_digest_page(&self, range: &ScanRange) -> Result<Response, NodeError> {
        let mut digests = Vec::new();
        let mut bytes = 0;
        let has_more = range.visit(&self.store, &mut |key, object| {
            if digests.len() >= HANDOFF_PAGE_OBJECTS || bytes >= DIGESTED_BYTES_MAX {
                return ControlFlow::Break(());
            }

            bytes += object.approx_size();
            digests.push((WireKey::from(key), object.fingerprint()));
            ControlFlow::Continue(())
        })?;
        Ok(Response::Digests { digests, has_more })
    }

    /// Responds with the objects of these keys, up to one page.
    pub async fn handle_objects_by_key(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        keys: Vec<WireKey>,
    ) -> Response {
        if keys.len() > HANDOFF_PAGE_OBJECTS {
            return into_peer_response(Err(PeerError::TooLarge));
        }
        if !self.may_send_pages(view, partition) {
            return Response::Refused(RefusalReason::Unavailable);
        }

        let this = Arc::clone(self);
        let page = worker::block("reading a page of a partition", move || {
            Ok(this.read_objects_by_key(&keys))
        });
        into_peer_response(page.await)
    }

    fn read_objects_by_key(&self, keys: &[WireKey]) -> Response {
        let mut objects = Vec::new();
        let mut bytes = 0;
        let mut has_more = false;
        for index_key in keys {
            let sealed = match self.replica.read_object(index_key) {
                Ok(Some(sealed)) => sealed,
                Ok(None) => continue,
                Err(reason) => return Response::Refused(reason),
            };

            if !objects.is_empty() && bytes + sealed.len() > HANDOFF_PAGE_BYTES {
                has_more = true;
                break;
            }
            bytes += sealed.len();
            objects.push((index_key.clone(), sealed));
        }
        Response::Objects { objects, has_more }
    }
}

impl ScanRange {
    /// Visits the objects in order. Returns true if `visit` stopped the scan, which means that more
    /// remain.
    fn visit(
        &self,
        store: &DiskStore,
        visit: &mut dyn FnMut(&IndexKey, Object) -> ControlFlow<()>,
    ) -> Result<bool, NodeError> {
        let mut stopped_early = false;
        let first_bucket = self.after.as_ref().map_or(BucketId(0), IndexKey::bucket);

        for bucket in self.buckets.range(first_bucket..) {
            let lower_bound = match &self.after {
                Some(after) if after.bucket() == *bucket => Bound::Excluded(after.user_key()),
                _ => Bound::Unbounded,
            };

            store.scan(self.partition, *bucket, lower_bound, &mut |key, object| {
                let flow = visit(key, object);
                stopped_early = flow.is_break();
                flow
            })?;
            if stopped_early {
                break;
            }
        }
        Ok(stopped_early)
    }
}
