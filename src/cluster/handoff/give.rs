//! Serves the objects of a partition, page by page, to a node that is becoming an owner of that
//! partition.
//!
//! Each partition has an ordered list of owners, and a bucket with `n` replicas is stored on the
//! first `n` of them. The new owner therefore receives only the buckets that it replicates (see
//! `Assignment::sends_bucket`). It can gain further buckets only through another change of the
//! owner list, and then it requests the pages again.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use crate::handoff::Handoff;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::HANDOFF_PAGE_OBJECTS;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::wire::{EncodedObject, WireKey};
use ringfort_proto::message::{RefusalReason, Response};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::{PeerError, into_peer_response};
use ringfort_runtime::worker;
use ringfort_store::partition::open::DiskStore;

/// The maximum total size of the objects in one page. A page of this size, with its encoding
/// overhead, still fits in one network frame. A larger object gets a page of its own.
pub(super) const HANDOFF_PAGE_BYTES: usize = 512 * 1024;
/// The maximum total size of the objects that are read for one page of digests. A digest is a key
/// with its object's content hash.
const DIGEST_SCAN_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The objects to scan: those in `buckets` of `partition`, starting after the key `after`.
struct ScanRange {
    partition: PartitionId,
    buckets: BTreeSet<BucketId>,
    after: Option<IndexKey>,
}

impl Handoff {
    /// Whether other nodes may copy a partition from this node. This node must have the partition's
    /// data, and must have durably stored the layout version that gave the partition its current
    /// owners.
    pub(crate) fn may_be_source(&self, view: &View, partition: PartitionId) -> bool {
        let adopted_version = self
            .cluster
            .ring_state
            .read(|ring_state| ring_state.adopted_layout_version);
        view.assignment(partition)
            .may_be_source(self.cluster.identity.node, adopted_version)
    }

    /// Whether this node may serve pages of `partition`.
    ///
    /// A node that has lost data may serve what it has left, but only once the layout records the
    /// loss. Recording it raises the partition's epoch (assignment version), and requests with an
    /// older epoch are refused. So no requester can mistake the incomplete copy for a complete one.
    fn may_send_pages(&self, view: &View, partition: PartitionId) -> bool {
        if self.cluster.is_serving() {
            self.may_be_source(view, partition)
        } else {
            self.durability.is_refilling() && view.state.layout.is_lost(self.cluster.identity.node)
        }
    }

    /// Responds with one page of the objects that `receiver` should have. If `with_objects` is
    /// false, the page holds only their digests.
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

        let local_node = self.cluster.identity.node;
        let assignment = view.assignment(partition);
        let buckets_to_send = view
            .state
            .buckets
            .values()
            .filter(|bucket| assignment.sends_bucket(local_node, receiver, bucket.replication));
        let range = ScanRange {
            partition,
            buckets: buckets_to_send.map(|bucket| bucket.id).collect(),
            after,
        };

        let this = self.clone();
        let page = worker::run_blocking("reading a page of a partition", move || {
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
        let mut page_bytes = 0;
        let has_more = range.visit(&self.store, &mut |key, object| {
            let encoded = EncodedObject::encode(key, &object);
            let is_full = objects.len() >= HANDOFF_PAGE_OBJECTS
                || page_bytes + encoded.len() > HANDOFF_PAGE_BYTES;
            if is_full && !objects.is_empty() {
                return ControlFlow::Break(());
            }

            page_bytes += encoded.len() + key.as_bytes().len();
            objects.push((WireKey::from(key), encoded));
            ControlFlow::Continue(())
        })?;
        Ok(Response::Objects { objects, has_more })
    }

    fn read_digest_page(&self, range: &ScanRange) -> Result<Response, NodeError> {
        let mut digests = Vec::new();
        let mut scanned_bytes = 0;
        let has_more = range.visit(&self.store, &mut |key, object| {
            if digests.len() >= HANDOFF_PAGE_OBJECTS || scanned_bytes >= DIGEST_SCAN_BYTES_MAX {
                return ControlFlow::Break(());
            }

            scanned_bytes += object.approx_size();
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
        let page = worker::run_blocking("reading a page of a partition", move || {
            Ok(this.read_objects_by_key(&keys))
        });
        into_peer_response(page.await)
    }

    fn read_objects_by_key(&self, keys: &[WireKey]) -> Response {
        let mut objects = Vec::new();
        let mut page_bytes = 0;
        let mut has_more = false;
        for wire_key in keys {
            let encoded = match self.replica.read_object(wire_key) {
                Ok(Some(encoded)) => encoded,
                Ok(None) => continue,
                Err(reason) => return Response::Refused(reason),
            };

            if !objects.is_empty() && page_bytes + encoded.len() > HANDOFF_PAGE_BYTES {
                has_more = true;
                break;
            }
            page_bytes += encoded.len();
            objects.push((wire_key.clone(), encoded));
        }
        Response::Objects { objects, has_more }
    }
}

impl ScanRange {
    /// Visits the objects in key order. Returns true if `visit` stopped the scan, so that more
    /// objects remain.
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
