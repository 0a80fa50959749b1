//! Iterates over ("walks") a bucket by merging rows from a read quorum of each partition's owners
//! (replicas). This node's own copy is preferred. A *row*, or *entry*, is a key with its stored
//! object.
//!
//! If an owner fails or stops responding, the walk resumes after the last returned key with other
//! owners. A failed owner is retried only if there is no quorum without it.
//!
//! A node's *view* is its copy of the cluster's configuration, including the *layout* (the
//! assignment of partitions to nodes). If an owner has a newer layout, the walk waits for this
//! node's view to catch up, and resumes in the same way.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all, try_join_all};

use crate::Keys;
use crate::list::ListRange;
use crate::list::here::{LocalScan, ScanBatch, ScanSpec, has_partition_moved};
use crate::snapshot::Snapshot;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::{KEY_BYTES_MAX, OPERATION_BUDGET, PEER_ROWS_MAX, PEER_ROWS_TIMEOUT};
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::kv::partition;
use ringfort_proto::kv::quorum::Quorum;
use ringfort_proto::kv::rows;
use ringfort_proto::kv::rows::{
    KeyedObject, Partitions, RowDetail, RowMerger, RowsRequest, RowsStep, ScanOrder, TooFewOwners,
};
use ringfort_proto::kv::strong::cell;
use ringfort_proto::message::{
    RefusalReason, Request, RequestFrame, Response, ResponseFrame, SnapshotRequest,
};
use ringfort_runtime::admission::Permit;
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::{View, to_owned_quorum};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker;

/// How many times one fetch may restart because an owner has a newer layout. Before each restart,
/// this node waits for its view to catch up with that owner's.
const STALE_RESTARTS_MAX: usize = 8;
/// The maximum number of rows of a strong (linearizable) bucket that are reread through Paxos at
/// once. There is a limit because each read may return a large value.
const CONCURRENT_REREADS_MAX: usize = 64;

/// Walks a bucket in key order over a read quorum, including deleted and expired keys.
pub struct Walk {
    kv: Keys,
    bucket: BucketId,
    partitions: Partitions,
    /// The remaining range, which starts after the last returned key.
    range: ListRange,
    detail: RowDetail,
    /// The number of entries to fetch at a time.
    fetch_len: usize,
    attempt: Option<WalkAttempt>,
    /// The next rows of a strong bucket. Their values are known to be chosen by Paxos.
    confirmed_rows: VecDeque<KeyedObject>,
    /// The partitions that each node could not list.
    unreadable_by_node: BTreeMap<NodeId, Partitions>,
    /// This node's own error, if it could not list some partitions.
    local_error: Option<NodeError>,
    /// The list request's permit from admission control. Each local scan holds a reference to the
    /// permit, because the scan keeps running after the client has disconnected.
    permit: Arc<Permit>,
    snapshot: Option<Arc<Snapshot>>,
    /// Whether every row of a strong bucket is reread through a Paxos proposal. The proposal
    /// completes or aborts any write that is still in progress.
    resolves_pending_writes: bool,
}

/// One attempt of a walk. It uses one view and a fixed set of owners.
struct WalkAttempt {
    view: Arc<View>,
    kind: Kind,
    merger: RowMerger,
    local_scan: Option<Box<LocalScan>>,
}

/// The next result of a walk.
pub enum WalkStep {
    Entry(Box<KeyedObject>),
    /// The caller must call [`Walk::fetch_more`] first.
    NeedsFetch,
    End,
}

enum RowsResponse {
    /// The owner's next rows, and whether more follow.
    Rows(Vec<KeyedObject>, bool),
    /// The owner cannot list these partitions. The error is `Some` only if the owner is this node.
    Unreadable(Partitions, Option<NodeError>),
    /// The attempt's layout is outdated. The number is the Raft log index to wait for: that of the
    /// remote owner's view, or 0 if this node's own view changed during the scan.
    StaleView(u64),
}

impl Walk {
    pub fn new(
        kv: &Keys,
        bucket: BucketId,
        mut range: ListRange,
        detail: RowDetail,
        fetch_len: usize,
        permit: Arc<Permit>,
    ) -> Self {
        truncate_start(&mut range);

        // Always read a `map` bucket with its values, because the copies of a record must be merged
        // field by field.
        let detail = if kv
            .view()
            .bucket_info(bucket)
            .is_some_and(|bucket_info| bucket_info.kind == Kind::Map)
        {
            RowDetail::Whole
        } else {
            detail
        };

        let kv = kv.clone();
        let unreadable_by_node = BTreeMap::new();
        Self {
            kv,
            bucket,
            partitions: partition::partition_of_prefix(bucket, &range.prefix)
                .map_or(Partitions::ALL, |only_partition| {
                    Partitions::from_iter([only_partition])
                }),
            range,
            detail,
            fetch_len,
            attempt: None,
            confirmed_rows: VecDeque::new(),
            unreadable_by_node,
            local_error: None,
            permit,
            snapshot: None,
            resolves_pending_writes: false,
        }
    }

    /// Reads this snapshot, if one is given, instead of the current data.
    #[must_use]
    pub fn with_snapshot(self, snapshot: Option<&Arc<Snapshot>>) -> Self {
        Self {
            snapshot: snapshot.cloned(),
            ..self
        }
    }

    /// Makes the walk read each row of a strong bucket with
    /// [`Strong::read_settled`](crate::strong::Strong::read_settled), so that no write in progress
    /// can take effect after its row was returned.
    #[must_use]
    pub(crate) fn with_pending_writes_resolved(self) -> Self {
        Self {
            resolves_pending_writes: true,
            ..self
        }
    }

    fn view(&self) -> Arc<View> {
        self.snapshot
            .as_ref()
            .map_or_else(|| self.kv.view(), |snapshot| Arc::clone(&snapshot.view))
    }

    /// Quadruples the fetch size, up to a limit. Large fetches are cheaper per row, because every
    /// fetch seeks in every partition.
    pub(crate) fn grow_fetch_len(&mut self) {
        self.fetch_len = (self.fetch_len * 4).min(PEER_ROWS_MAX).max(self.fetch_len);
    }

    /// Restricts the walk to `partition`, and restarts it after the key `after`.
    pub(crate) fn restart_in_partition(&mut self, partition: PartitionId, after: Vec<u8>) {
        self.partitions = Partitions::from_iter([partition]);
        self.range.after = after;
        self.attempt = None;
        self.confirmed_rows.clear();
    }

    /// Returns the key after which the walk resumes: the last returned key, or the start of the
    /// range.
    pub fn resume_after(&self) -> &[u8] {
        &self.range.after
    }

    /// Returns the next entry without waiting.
    pub fn try_next(&mut self) -> WalkStep {
        // No key can have such a long prefix.
        if self.range.prefix.len() > KEY_BYTES_MAX {
            return WalkStep::End;
        }

        let Some(attempt) = &mut self.attempt else {
            return WalkStep::NeedsFetch;
        };

        let step = match self.confirmed_rows.pop_front() {
            Some(entry) => RowsStep::Row(Box::new(entry)),
            None => attempt.merger.step(),
        };
        match step {
            RowsStep::Row(entry) => {
                self.range.after.clear();
                self.range.after.extend_from_slice(entry.key());
                WalkStep::Entry(entry)
            }
            RowsStep::NeedsRows => WalkStep::NeedsFetch,
            RowsStep::End => WalkStep::End,
        }
    }

    /// Fetches more rows from each owner whose buffered rows have run out. Fails with
    /// [`NodeError::TooFewOwners`] if a partition has no quorum. Fails with [`NodeError::TooSlow`]
    /// at the deadline, or if it would exceed `STALE_RESTARTS_MAX`.
    pub async fn fetch_more(&mut self, deadline: MonotonicTime) -> Result<(), NodeError> {
        // Owners that failed in an earlier call may have recovered.
        let mut may_retry_owners = !self.unreadable_by_node.is_empty();
        let mut restart_count = 0;
        while MonotonicTime::now() < deadline && restart_count <= STALE_RESTARTS_MAX {
            let mut attempt = match self.attempt.take() {
                Some(attempt) => attempt,
                None => match self.plan_attempt()? {
                    Ok(attempt) => attempt,
                    Err(_) if may_retry_owners => {
                        may_retry_owners = false;
                        self.unreadable_by_node.clear();
                        continue;
                    }
                    Err(too_few_owners) => return Err(self.no_quorum_error(too_few_owners)),
                },
            };

            let mut can_continue = true;
            let mut newest_view_index = None;
            for (from, response) in self.fetch_rows(&mut attempt, deadline).await {
                can_continue &=
                    self.handle_response(&mut attempt, from, response, &mut newest_view_index);
            }

            if can_continue {
                // Confirm the rows of a strong bucket through Paxos, unless they come from a
                // snapshot. Merging a snapshot's rows picks the value with the highest accepted
                // ballot, which is what Paxos would recover had all nodes crashed at the time of
                // the snapshot.
                if attempt.kind.is_strong() && self.snapshot.is_none() {
                    self.confirmed_rows = Box::pin(self.take_confirmed_rows(&mut attempt))
                        .await?
                        .into();
                }
                self.attempt = Some(attempt);

                // If the bucket was removed meanwhile, some rows may have been deleted already, so
                // fail rather than return an incomplete list.
                return self
                    .view()
                    .bucket_info(self.bucket)
                    .map(|_| ())
                    .ok_or(NodeError::BucketGone);
            }

            if let Some(newest_view_index) = newest_view_index {
                restart_count += 1;
                self.kv
                    .0
                    .control
                    .wait_for_index(newest_view_index, deadline)
                    .await;
            }
        }

        Err(NodeError::TooSlow {
            budget: OPERATION_BUDGET,
        })
    }

    /// Takes all fully merged rows of a strong bucket from `attempt.merger`. Rereads each row whose
    /// value may differ from the value that Paxos chose.
    async fn take_confirmed_rows(
        &self,
        attempt: &mut WalkAttempt,
    ) -> Result<Vec<KeyedObject>, NodeError> {
        let mut entries = Vec::new();
        while let RowsStep::Row(mut entry) = attempt.merger.step() {
            // While a partition moves, a value is chosen only if majorities of both the old and the
            // new owners accept it. A walk reads only one of these two sets, so it cannot confirm
            // the value.
            entry.is_unconfirmed |= attempt
                .view
                .assignment(entry.key.partition())
                .next
                .is_some();
            entry.is_unconfirmed |= self.resolves_pending_writes;
            entries.push(*entry);
        }

        let mut unconfirmed_rows: Vec<&mut KeyedObject> = entries
            .iter_mut()
            .filter(|entry| entry.is_unconfirmed)
            .collect();
        for chunk in unconfirmed_rows.chunks_mut(CONCURRENT_REREADS_MAX) {
            let chosen_values =
                try_join_all(chunk.iter().map(|entry| self.reread_value(&entry.key))).await?;
            for (entry, object) in chunk.iter_mut().zip(chosen_values) {
                let key = entry.key.clone();
                let object = object.map(cell::value_to_object).unwrap_or_default();
                **entry = match self.detail {
                    RowDetail::Brief => KeyedObject::brief(key, object, attempt.kind),
                    RowDetail::Whole => KeyedObject::whole(key, object),
                };
            }
        }
        Ok(entries)
    }

    async fn reread_value(&self, key: &IndexKey) -> Result<Option<Sibling>, NodeError> {
        let strong = self.kv.strong();
        if self.resolves_pending_writes {
            strong.read_settled(key).await
        } else {
            strong.read(key).await
        }
    }

    /// Plans an attempt under the current view, without the owners that are known to have failed.
    fn plan_attempt(&self) -> Result<Result<WalkAttempt, TooFewOwners>, NodeError> {
        let view = self.view();
        let local_node = self.kv.local_node();
        let bucket_info = view.bucket_info(self.bucket).ok_or(NodeError::BucketGone)?;
        let assignments = view
            .state
            .layout
            .assignments()
            .filter(|(partition, _)| self.partitions.contains(*partition));
        let read_quorums: Vec<(PartitionId, Quorum)> = assignments
            .map(|(partition, assignment)| {
                (
                    partition,
                    to_owned_quorum(assignment.read_quorum(bucket_info.replication)),
                )
            })
            .collect();

        let mut unreadable_by_node = self.unreadable_by_node.clone();
        if let Some(snapshot) = &self.snapshot {
            let absent_nodes = view
                .state
                .members
                .keys()
                .filter(|node| !snapshot.nodes.contains(node));
            unreadable_by_node.extend(absent_nodes.map(|node| (*node, Partitions::ALL)));
        }
        let partitions_by_owner = match rows::assign_partitions(
            &read_quorums,
            &owners_by_preference(&self.kv, &read_quorums),
            &unreadable_by_node,
        ) {
            Ok(partitions_by_owner) => partitions_by_owner,
            Err(too_few_owners) => return Ok(Err(too_few_owners)),
        };

        let scan_spec_for = |partitions: &Partitions| ScanSpec {
            bucket: self.bucket,
            kind: bucket_info.kind,
            partitions: *partitions,
            range: self.range.clone(),
            detail: self.detail,
            snapshot_id: self.snapshot.as_ref().map(|snapshot| snapshot.id),
        };
        let local_scan = partitions_by_owner
            .get(&local_node)
            .map(|local_partitions| {
                Box::new(LocalScan::new(&self.kv, scan_spec_for(local_partitions)))
            });
        let merger = RowMerger::new(
            partitions_by_owner,
            self.range.direction,
            bucket_info.kind,
            &self.range.after,
        );
        Ok(Ok(WalkAttempt {
            view,
            kind: bucket_info.kind,
            merger,
            local_scan,
        }))
    }

    /// Concurrently fetches rows from each owner whose buffered rows have run out.
    async fn fetch_rows(
        &self,
        attempt: &mut WalkAttempt,
        deadline: MonotonicTime,
    ) -> Vec<(NodeId, RowsResponse)> {
        let local_node = self.kv.local_node();
        let mut needed_local_scan = None;
        let mut remote_requests = Vec::new();
        for (node, partitions, after) in attempt.merger.owners_needing_rows() {
            if node == local_node {
                needed_local_scan = attempt.local_scan.take();
            } else {
                remote_requests.push(self.request_rows(
                    &attempt.view,
                    node,
                    partitions,
                    after,
                    deadline,
                ));
            }
        }

        let local_request = async {
            match needed_local_scan {
                Some(local_scan) => Some(self.scan_locally(&attempt.view, local_scan).await),
                None => None,
            }
        };
        let (local_result, mut responses) = join(local_request, join_all(remote_requests)).await;
        if let Some((local_scan, local_rows)) = local_result {
            attempt.local_scan = local_scan;
            responses.push((local_node, local_rows));
        }
        responses
    }

    async fn scan_locally(
        &self,
        view: &View,
        mut local_scan: Box<LocalScan>,
    ) -> (Option<Box<LocalScan>>, RowsResponse) {
        if !self.kv.0.cluster.is_serving() {
            return (None, RowsResponse::Unreadable(Partitions::ALL, None));
        }

        let limit = self.fetch_len;
        let permit = Arc::clone(&self.permit);
        let partitions = local_scan.partitions();
        let scan_task = worker::run_blocking("listing keys", move || {
            let _permit = permit;
            let batch = local_scan.next_batch(limit);
            Ok((local_scan, batch))
        });
        let (mut local_scan, ScanBatch { entries, has_more }) = match scan_task.await {
            Ok(scan_and_batch) => scan_and_batch,
            Err(error) => return (None, RowsResponse::Unreadable(Partitions::ALL, Some(error))),
        };

        if has_partition_moved(&self.view(), view.state.layout.version, partitions) {
            return (None, RowsResponse::StaleView(0));
        }
        if !local_scan.unreadable_partitions.is_empty() {
            return (
                None,
                RowsResponse::Unreadable(
                    local_scan.unreadable_partitions,
                    local_scan.first_error.take(),
                ),
            );
        }
        (Some(local_scan), RowsResponse::Rows(entries, has_more))
    }

    fn request_rows(
        &self,
        view: &View,
        owner: NodeId,
        partitions: Partitions,
        after: &[u8],
        deadline: MonotonicTime,
    ) -> impl Future<Output = (NodeId, RowsResponse)> + use<> {
        // Request a share of `fetch_len` in proportion to the owner's partitions. Add a margin,
        // because keys are spread unevenly and some are deleted.
        let row_limit = match self.partitions.len() {
            1 => self.fetch_len,
            partition_count => self.fetch_len * partitions.len() * 5 / (partition_count * 4) + 16,
        };
        let request = RowsRequest {
            partitions,
            bucket: self.bucket,
            prefix: Blob(bytes::Bytes::copy_from_slice(&self.range.prefix)),
            after_key: Blob(bytes::Bytes::copy_from_slice(after)),
            order: self.range.direction,
            limit: u32::try_from(row_limit.min(PEER_ROWS_MAX)).unwrap_or(u32::MAX),
            detail: self.detail,
        };

        let time_left_ms = time::millis(deadline.remaining().min(PEER_ROWS_TIMEOUT));
        let epoch = view.state.layout.version;
        let request = match &self.snapshot {
            Some(snapshot) => {
                Request::Snapshot(snapshot.id, SnapshotRequest::Rows(Box::new(request)))
            }
            None => Request::Rows(Box::new(request)),
        };
        let monotonic_ms = MonotonicTime::now().as_millis();
        let log_stamp = self.kv.0.cluster.log_timestamp();
        let frame = RequestFrame {
            epoch,
            view_index: view.required_index,
            monotonic_ms,
            time_left_ms,
            purge_floor: 0,
            log_stamp,
            request,
        };

        let lane = match self.detail {
            RowDetail::Brief => Lane::Foreground,
            RowDetail::Whole => Lane::Bulk,
        };
        let pending_response = self.kv.0.cluster.send_request(
            owner,
            lane,
            frame.encode(),
            Duration::from_millis(time_left_ms),
        );

        let bucket = self.bucket;
        async move {
            let response = match pending_response.await {
                Ok(ResponseFrame {
                    response:
                        Response::Rows {
                            rows,
                            has_more,
                            unavailable_partitions,
                        },
                    ..
                }) if unavailable_partitions.is_empty() => {
                    let entries: Option<Vec<KeyedObject>> =
                        rows.into_iter().map(|row| row.into_row(bucket)).collect();
                    entries.map(|entries| RowsResponse::Rows(entries, has_more))
                }
                Ok(ResponseFrame {
                    response:
                        Response::Rows {
                            unavailable_partitions,
                            ..
                        },
                    ..
                }) => {
                    let unreadable_partitions = unavailable_partitions.intersection(partitions);
                    (!unreadable_partitions.is_empty())
                        .then_some(RowsResponse::Unreadable(unreadable_partitions, None))
                }
                Ok(ResponseFrame {
                    response: Response::Refused(RefusalReason::StaleEpoch),
                    view_index,
                    ..
                }) => Some(RowsResponse::StaleView(view_index)),
                Ok(_) | Err(_) => None,
            };

            // An owner without a usable response counts as unable to list anything.
            let response = response.unwrap_or(RowsResponse::Unreadable(Partitions::ALL, None));
            (owner, response)
        }
    }

    /// Handles an owner's response. Returns whether the attempt can continue.
    fn handle_response(
        &mut self,
        attempt: &mut WalkAttempt,
        from: NodeId,
        response: RowsResponse,
        newest_view_index: &mut Option<u64>,
    ) -> bool {
        match response {
            RowsResponse::Rows(entries, has_more) => {
                let merge_result = attempt.merger.add_rows(from, entries, has_more);
                if merge_result.is_err() {
                    tracing::warn!(%from, "rows of another node are not those that it was asked for");
                    self.unreadable_by_node.insert(from, Partitions::ALL);
                }
                merge_result.is_ok()
            }
            RowsResponse::Unreadable(partitions, error) => {
                self.unreadable_by_node
                    .entry(from)
                    .or_default()
                    .extend(partitions);
                self.local_error = error.or_else(|| self.local_error.take());
                false
            }
            RowsResponse::StaleView(view_index) => {
                *newest_view_index = (*newest_view_index).max(Some(view_index));
                false
            }
        }
    }

    /// Builds the error for a missing quorum. If the quorum is a single owner and the local scan
    /// failed, returns the scan's error, which names the actual cause.
    fn no_quorum_error(&mut self, too_few_owners: TooFewOwners) -> NodeError {
        let (available_count, needed_count) =
            (too_few_owners.available_count, too_few_owners.needed_count);
        match self.local_error.take() {
            Some(error) if available_count == 0 && needed_count == 1 => error,
            Some(_) | None => NodeError::TooFewOwners {
                answered: available_count,
                need: needed_count,
            },
        }
    }
}

/// Truncates `range.after` if it exceeds the maximum key length. The range still selects the same
/// keys.
fn truncate_start(range: &mut ListRange) {
    if range.after.len() > KEY_BYTES_MAX {
        range.after.truncate(KEY_BYTES_MAX);
        if range.direction == ScanOrder::Backward {
            range.after.push(0);
        }
    }
}

/// Groups the owners in order of preference: this node, responsive nodes, unresponsive nodes. The
/// responsive ones are rotated at random to spread list requests across them.
pub fn owners_by_preference(kv: &Keys, read_quorums: &[(PartitionId, Quorum)]) -> [Vec<NodeId>; 3] {
    let owners: BTreeSet<NodeId> = read_quorums
        .iter()
        .flat_map(|(_, quorum)| quorum.owners.iter().copied())
        .collect();
    let (local, remote): (Vec<_>, Vec<_>) = owners
        .into_iter()
        .partition(|owner| *owner == kv.local_node());
    let (unresponsive, mut responsive): (Vec<_>, Vec<_>) = remote
        .into_iter()
        .partition(|owner| kv.0.cluster.is_unresponsive(*owner));

    if responsive.len() > 1 {
        let rotation = usize::try_from(random_u64() % responsive.len() as u64).unwrap_or_default();
        responsive.rotate_left(rotation);
    }
    [local, responsive, unresponsive]
}
