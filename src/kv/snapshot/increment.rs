//! Reads an *increment*: the keys that changed between the previous increment and a snapshot, with
//! their objects. A *cursor* records where the previous increment ended on each node. The rules are
//! in `proto::kv::increment`.
//!
//! Each node of the snapshot lists its changed keys, each with a fingerprint (content hash) of its
//! copy. A key's *readers* are the nodes that count towards its read quorum. If their copies are
//! equal, the object is fetched from one reader, preferably this node. Otherwise the copies are
//! fetched and merged.
//!
//! A node that fails is excluded from the rest of the increment, and its position in the cursor
//! does not advance.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;

use super::Snapshot;
use crate::Keys;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::limits::PEER_ROWS_TIMEOUT;
use ringfort_proto::kv::increment::wire::{
    ChangePage, IncrementRequest, IncrementResponse, StoredCopy,
};
use ringfort_proto::kv::increment::{ChangedKey, Cursor, Replica};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Object, merge};
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{Request, Response, SnapshotRequest};
use ringfort_proto::standby::exchange::Comparison;
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::error::NodeError;

/// A batch ends at this number of keys, or once its objects total `BATCH_BYTES_MAX`.
const BATCH_KEYS_MAX: usize = 2048;
const BATCH_BYTES_MAX: u64 = 4 << 20;
/// The maximum number of keys in one request for copies. This many keys take at most 512 KiB.
const REQUEST_KEYS_MAX: usize = 512;

/// How far a node has listed its changes. The variants are in the order of progress.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ListingProgress {
    Nothing,
    Until(IndexKey),
    All,
}

/// A key that at least one node has listed as changed, and that no batch has processed yet.
#[derive(Default)]
struct PendingKey {
    /// The known copies of the key, at most one per node.
    replicas: Vec<Replica>,
    /// The size of the largest copy.
    object_bytes: u64,
    /// Whether the readers that did not list the key have been asked for their copies.
    is_probed: bool,
}

/// The copies that nodes have sent, by key. `None` means that the node has no copy.
type Copies = BTreeMap<IndexKey, Vec<(NodeId, Option<StoredCopy>)>>;

/// The nodes that did not respond, or whose responses were invalid.
struct FailedNodes(Vec<NodeId>);

/// Who receives an increment.
enum Receiver {
    Backup,
    /// A standby, which may want only the keys after `after`.
    Standby {
        after: Option<WireKey>,
    },
}

/// Reads one increment from a snapshot, batch by batch.
pub struct Increment {
    receiver: Receiver,
    kv: Keys,
    snapshot: Arc<Snapshot>,
    previous_cursor: Cursor,
    /// The cursor for the next increment. It has a position for each node that has sent a page.
    next_cursor: Cursor,
    /// The nodes that have not failed, and how far each has listed its changes.
    nodes: BTreeMap<NodeId, ListingProgress>,
    pending: BTreeMap<IndexKey, PendingKey>,
    /// The batches so far cover the keys up to this one.
    last_key: Option<IndexKey>,
}

impl Increment {
    pub fn new(kv: &Keys, snapshot: &Arc<Snapshot>, previous_cursor: Cursor) -> Self {
        Self {
            kv: kv.clone(),
            snapshot: Arc::clone(snapshot),
            previous_cursor,
            next_cursor: Cursor::new(),
            nodes: snapshot
                .nodes
                .iter()
                .map(|node| (*node, ListingProgress::Nothing))
                .collect(),
            pending: BTreeMap::new(),
            last_key: None,
            receiver: Receiver::Backup,
        }
    }

    /// An increment for a standby. It includes the chunks of files, and starts after the key `after`.
    pub fn for_standby(
        kv: &Keys,
        snapshot: &Arc<Snapshot>,
        previous_cursor: Cursor,
        after: Option<WireKey>,
    ) -> Self {
        Self {
            receiver: Receiver::Standby { after },
            ..Self::new(kv, snapshot, previous_cursor)
        }
    }

    /// The position of each node at the snapshot. A later increment from there has only the changes
    /// after the snapshot.
    pub async fn positions(kv: &Keys, snapshot: &Arc<Snapshot>) -> Result<Cursor, NodeError> {
        let mut increment = Self::new(kv, snapshot, Cursor::new());
        if let Err(failed_nodes) = increment.fetch_pages(&ListingProgress::Nothing).await {
            increment.exclude_nodes(failed_nodes)?;
        }
        Ok(increment.next_cursor)
    }

    /// The last key that the batches so far cover, and a cursor that is valid for the keys up to it.
    pub fn progress(&self) -> Option<(&IndexKey, &Cursor)> {
        self.last_key.as_ref().map(|key| (key, &self.next_cursor))
    }

    /// Whether every member of the cluster has taken part so far.
    pub fn has_all_members(&self) -> bool {
        let state = &self.snapshot.view.state;
        let mut members = state
            .members
            .keys()
            .filter(|node| state.member(**node).is_some());
        members.all(|node| self.nodes.contains_key(node))
    }

    /// Returns the next changed keys of the buckets that `is_wanted` accepts, deleted keys
    /// included. A batch may be empty. Returns `None` at the end.
    pub async fn next_batch(
        &mut self,
        is_wanted: impl Fn(BucketId) -> bool,
    ) -> Result<Option<Vec<(IndexKey, Object)>>, NodeError> {
        loop {
            match self.try_next_batch(&is_wanted).await {
                Ok(batch) => return Ok(batch),
                Err(failed_nodes) => self.exclude_nodes(failed_nodes)?,
            }
        }
    }

    /// Reads keys from the snapshot, whether or not they have changed. Missing keys are omitted.
    pub async fn read(
        &mut self,
        keys: &[IndexKey],
    ) -> Result<BTreeMap<IndexKey, Object>, NodeError> {
        loop {
            let requests = keys
                .iter()
                .flat_map(|key| self.readers(key).map(move |node| (node, key)));
            let copies = self.fetch_copies(requests.collect(), true).await;
            match copies.and_then(|copies| self.merge_all(copies)) {
                Ok(objects) => return Ok(objects),
                Err(failed_nodes) => self.exclude_nodes(failed_nodes)?,
            }
        }
    }

    /// For each key, finds out whether a reader has a copy with the given fingerprint.
    pub async fn compare(
        &mut self,
        keys: &[(IndexKey, u64)],
    ) -> Result<Vec<Comparison>, NodeError> {
        let copies = loop {
            let requests = keys
                .iter()
                .flat_map(|(key, _)| self.readers(key).map(move |node| (node, key)));
            match self.fetch_copies(requests.collect(), false).await {
                Ok(copies) => break copies,
                Err(failed_nodes) => self.exclude_nodes(failed_nodes)?,
            }
        };

        let compare = |(key, fingerprint): &(IndexKey, u64)| {
            let copies = copies.get(key).into_iter().flatten();
            let mut fingerprints = copies.filter_map(|(_, copy)| Some(copy.as_ref()?.fingerprint));
            match self.snapshot.view.bucket_info(key.bucket()) {
                None => Comparison::NoBucket,
                Some(_) if fingerprints.any(|it| it == *fingerprint) => Comparison::Equal,
                Some(_) => Comparison::Different,
            }
        };
        Ok(keys.iter().map(compare).collect())
    }

    /// Returns the cursor for the next increment. Call it after the last batch.
    pub fn into_cursor(mut self) -> Cursor {
        assert!(
            self.pending.is_empty()
                && self
                    .nodes
                    .values()
                    .all(|progress| *progress == ListingProgress::All),
            "the cursor passes only keys that were returned"
        );

        let state = &self.snapshot.view.state;
        self.previous_cursor
            .retain(|node, _| state.member(*node).is_some());
        self.previous_cursor.append(&mut self.next_cursor);
        self.previous_cursor
    }

    fn exclude_nodes(&mut self, FailedNodes(failed): FailedNodes) -> Result<(), NodeError> {
        self.nodes.retain(|node, _| !failed.contains(node));
        self.next_cursor.retain(|node, _| !failed.contains(node));
        for pending_key in self.pending.values_mut() {
            pending_key
                .replicas
                .retain(|replica| !failed.contains(&replica.node));
        }

        let remaining_nodes: Vec<_> = self.nodes.keys().copied().collect();
        super::check_read_quorums(
            &self.snapshot.view,
            &remaining_nodes,
            &self.snapshot.unread_buckets,
        )
    }

    /// Makes one attempt at `next_batch`. After an error, the caller can exclude the failed nodes
    /// and call this again.
    async fn try_next_batch(
        &mut self,
        is_wanted: &impl Fn(BucketId) -> bool,
    ) -> Result<Option<Vec<(IndexKey, Object)>>, FailedNodes> {
        let frontier = self
            .nodes
            .values()
            .min()
            .cloned()
            .unwrap_or(ListingProgress::All);
        let is_listed_by_all = |key: &&IndexKey| match &frontier {
            ListingProgress::Nothing => false,
            ListingProgress::Until(last_key) => *key <= last_key,
            ListingProgress::All => true,
        };
        let keys = self.pending.keys().take_while(is_listed_by_all);
        let key_count = keys.take(BATCH_KEYS_MAX).count();

        if key_count > 0 {
            self.probe_unlisted_copies(key_count).await?;
            self.take_batch(is_wanted, key_count).await.map(Some)
        } else if frontier == ListingProgress::All {
            Ok(None)
        } else {
            self.fetch_pages(&frontier).await.map(|()| Some(Vec::new()))
        }
    }

    /// Fetches the next page of changes from the nodes that are furthest behind, at `frontier`.
    async fn fetch_pages(&mut self, frontier: &ListingProgress) -> Result<(), FailedNodes> {
        let this = &*self;
        let fetch = |node: NodeId| async move {
            let request = match frontier {
                ListingProgress::Nothing => {
                    let since = this.previous_cursor.get(&node).copied();
                    match &this.receiver {
                        Receiver::Backup => IncrementRequest::FirstPage(since),
                        Receiver::Standby { after } => IncrementRequest::FirstPageForStandby {
                            since,
                            after: after.clone(),
                        },
                    }
                }
                ListingProgress::Until(_) | ListingProgress::All => IncrementRequest::NextPage,
            };
            (node, this.request(node, request).await)
        };
        let nodes = self
            .nodes
            .iter()
            .filter(|(_, progress)| *progress == frontier);
        let responses = join_all(nodes.map(|(node, _)| fetch(*node))).await;

        // A node sends each page only once, so every node whose page is lost must be excluded.
        let mut failed_nodes = Vec::new();
        for (node, response) in responses {
            let add_result = match response {
                Some(IncrementResponse::Page(page)) => self.add_page(node, page),
                Some(IncrementResponse::Copies(_)) | None => None,
            };
            if add_result.is_none() {
                failed_nodes.push(node);
            }
        }
        if failed_nodes.is_empty() {
            Ok(())
        } else {
            Err(FailedNodes(failed_nodes))
        }
    }

    /// Adds a page of `node`'s changed keys to `pending`. Returns `None` if the page is invalid.
    fn add_page(&mut self, node: NodeId, page: ChangePage) -> Option<()> {
        self.next_cursor.entry(node).or_insert(page.position);

        for change in page.changes {
            let key = change.key.to_index_key()?;
            let replica = Replica {
                node,
                fingerprint: change.fingerprint,
                listed_seqno: Some(change.seqno),
                is_reader: self.readers(&key).any(|reader| reader == node),
            };
            self.pending
                .entry(key)
                .or_default()
                .add(replica, change.object_bytes);
        }

        let progress = match page.listed_until {
            Some(key) => ListingProgress::Until(key.to_index_key()?),
            None => ListingProgress::All,
        };
        self.nodes.insert(node, progress);
        Some(())
    }

    /// For each of the first `key_count` pending keys, fetches the fingerprints from the readers
    /// that did not list the key as changed.
    async fn probe_unlisted_copies(&mut self, key_count: usize) -> Result<(), FailedNodes> {
        let mut requests = Vec::new();
        for (key, pending_key) in self.pending.iter().take(key_count) {
            let has_listed = |node| {
                pending_key
                    .replicas
                    .iter()
                    .any(|replica| replica.node == node)
            };
            if !pending_key.is_probed {
                let readers_to_probe = self.readers(key).filter(|node| !has_listed(*node));
                requests.extend(readers_to_probe.map(|node| (node, key)));
            }
        }
        let mut copies = self.fetch_copies(requests, false).await?;

        for (key, pending_key) in self.pending.iter_mut().take(key_count) {
            pending_key.is_probed = true;
            for (node, copy) in copies.remove(key).unwrap_or_default() {
                let Some(copy) = copy else { continue };
                let replica = Replica {
                    node,
                    fingerprint: copy.fingerprint,
                    listed_seqno: None,
                    is_reader: true,
                };
                pending_key.add(replica, copy.object_bytes);
            }
        }
        Ok(())
    }

    /// Removes up to `keys_max` keys from the front of `pending`, and returns those that belong in
    /// the increment, with their merged objects. `probe_unlisted_copies` must have run for these
    /// keys.
    async fn take_batch(
        &mut self,
        is_wanted: &impl Fn(BucketId) -> bool,
        keys_max: usize,
    ) -> Result<Vec<(IndexKey, Object)>, FailedNodes> {
        let local_node = self.kv.local_node();
        for pending_key in self.pending.values_mut().take(keys_max) {
            if let Some(index) = pending_key
                .replicas
                .iter()
                .position(|replica| replica.node == local_node)
            {
                pending_key.replicas.swap(0, index);
            }
        }

        let mut requests = Vec::new();
        let mut batch_bytes = 0;
        let mut key_count = 0;
        for (key, pending_key) in self.pending.iter().take(keys_max) {
            let changed_key = ChangedKey(&pending_key.replicas);
            let needs_objects = changed_key.copies_to_merge().nth(1).is_some()
                || (is_wanted(key.bucket())
                    && changed_key.copies_to_merge().any(|replica| {
                        changed_key.must_be_saved(replica.fingerprint, self.do_quorums_overlap(key))
                    }));
            if needs_objects {
                batch_bytes += pending_key.object_bytes;
                requests.extend(
                    changed_key
                        .copies_to_merge()
                        .map(|replica| (replica.node, key)),
                );
            }

            key_count += 1;
            if batch_bytes >= BATCH_BYTES_MAX {
                break;
            }
        }
        let mut objects = self.merge_all(self.fetch_copies(requests, true).await?)?;

        let mut batch = Vec::new();
        for _ in 0..key_count {
            let Some((key, pending_key)) = self.pending.pop_first() else {
                break;
            };
            self.last_key = Some(key.clone());
            let changed_key = ChangedKey(&pending_key.replicas);
            let object = objects.remove(&key);
            let merged_fingerprint = match &object {
                Some(object) => Some(object.fingerprint()),
                None => changed_key
                    .copies_to_merge()
                    .next()
                    .map(|replica| replica.fingerprint),
            };

            if let Some(stable_count) = self.stable_count(&key) {
                changed_key.rewind_cursor(&mut self.next_cursor, merged_fingerprint, stable_count);
            }
            if let Some((object, merged_fingerprint)) = object.zip(merged_fingerprint)
                && is_wanted(key.bucket())
                && changed_key.must_be_saved(merged_fingerprint, self.do_quorums_overlap(&key))
            {
                batch.push((key, object));
            }
        }
        Ok(batch)
    }

    /// The nodes that count towards a key's read quorum, without those that have failed.
    fn readers(&self, key: &IndexKey) -> impl Iterator<Item = NodeId> {
        let view = &self.snapshot.view;
        let quorum = view.bucket_info(key.bucket()).map(|bucket| {
            view.assignment(key.partition())
                .read_quorum(bucket.replication)
        });
        let nodes = self.nodes.keys().copied();
        nodes.filter(move |node| {
            quorum
                .as_ref()
                .is_some_and(|quorum| quorum.owners.contains(node))
        })
    }

    /// How many readers must hold a version of the key before the cursor may advance past it (see
    /// [`ChangedKey::rewind_cursor`]). `None` if the key's bucket is unknown.
    fn stable_count(&self, key: &IndexKey) -> Option<usize> {
        let view = &self.snapshot.view;
        let replication = view.bucket_info(key.bucket())?.replication;
        let stable_count = view
            .assignment(key.partition())
            .stable_owner_count(replication);
        Some(stable_count.min(self.readers(key).count()))
    }

    fn do_quorums_overlap(&self, key: &IndexKey) -> bool {
        let view = &self.snapshot.view;
        view.bucket_info(key.bucket()).is_some_and(|bucket| {
            view.assignment(key.partition())
                .do_quorums_overlap(bucket.replication)
        })
    }

    fn merge_all(&self, copies: Copies) -> Result<BTreeMap<IndexKey, Object>, FailedNodes> {
        let mut objects = BTreeMap::new();
        for (key, copies) in copies {
            let Some(bucket) = self.snapshot.view.bucket_info(key.bucket()) else {
                continue;
            };

            let mut merged = None;
            for (node, copy) in copies {
                let Some(copy) = copy else { continue };
                let object = copy.object.and_then(|object| object.decode(&key).ok());
                let object = object.ok_or_else(|| FailedNodes(vec![node]))?;
                merged = Some(match merged {
                    Some(merged) => merge::merge(&merged, &object, bucket.kind),
                    None => object,
                });
            }
            objects.extend(merged.map(|object| (key, object)));
        }
        Ok(objects)
    }

    /// Fetches the copies that `requests` names, from all nodes concurrently.
    async fn fetch_copies(
        &self,
        requests: Vec<(NodeId, &IndexKey)>,
        with_objects: bool,
    ) -> Result<Copies, FailedNodes> {
        let mut keys_by_node = BTreeMap::<NodeId, Vec<&IndexKey>>::new();
        for (node, key) in requests {
            keys_by_node.entry(node).or_default().push(key);
        }
        let fetches = keys_by_node
            .iter()
            .map(|(node, keys)| self.fetch_from(*node, keys, with_objects));
        let responses = join_all(fetches).await;

        let mut copies = Copies::new();
        for ((node, keys), response) in keys_by_node.into_iter().zip(responses) {
            for (key, copy) in keys
                .into_iter()
                .zip(response.ok_or_else(|| FailedNodes(vec![node]))?)
            {
                copies.entry(key.clone()).or_default().push((node, copy));
            }
        }
        Ok(copies)
    }

    async fn fetch_from(
        &self,
        node: NodeId,
        keys: &[&IndexKey],
        with_objects: bool,
    ) -> Option<Vec<Option<StoredCopy>>> {
        let mut copies = Vec::with_capacity(keys.len());
        while copies.len() < keys.len() {
            let keys = keys.iter().skip(copies.len()).take(REQUEST_KEYS_MAX);
            let keys = keys.map(|key| WireKey::from(*key)).collect();
            match self
                .request(node, IncrementRequest::Copies { keys, with_objects })
                .await?
            {
                IncrementResponse::Copies(next_copies) if !next_copies.is_empty() => {
                    copies.extend(next_copies)
                }
                IncrementResponse::Copies(_) | IncrementResponse::Page(_) => return None,
            }
        }
        Some(copies)
    }

    async fn request(&self, node: NodeId, request: IncrementRequest) -> Option<IncrementResponse> {
        let request = SnapshotRequest::Increment(Box::new(request));
        let response = if node == self.kv.local_node() {
            self.kv
                .handle_snapshot_request(self.snapshot.id, request)
                .await
        } else {
            let cluster = &self.kv.0.cluster;
            let request = Request::Snapshot(self.snapshot.id, request);
            let body = cluster.request_frame(request, PEER_ROWS_TIMEOUT).encode();
            let frame = cluster
                .send_request(node, Lane::Bulk, body, PEER_ROWS_TIMEOUT)
                .await;
            frame.ok()?.response
        };

        if let Response::Increment(response) = response {
            Some(*response)
        } else {
            None
        }
    }
}

impl PendingKey {
    fn add(&mut self, replica: Replica, object_bytes: u64) {
        self.replicas.push(replica);
        self.object_bytes = self.object_bytes.max(object_bytes);
    }
}
