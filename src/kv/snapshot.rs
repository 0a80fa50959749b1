//! Takes consistent snapshots of the whole cluster. A snapshot holds the data that would remain if
//! all nodes lost power at the same moment (ADR 43 in `docs/internals/adr`).
//!
//! 1. Each node pauses (stops acknowledging writes), and freezes a read-only image of its durable
//!    data.
//! 2. Once the nodes have responded, the coordinator (the node that takes the snapshot) lets them
//!    resume. The snapshot includes only the nodes that were still paused at that point.
//! 3. A read of the snapshot merges the frozen data of a read quorum. It uses the partition owners
//!    from the time of the snapshot.
//!
//! *Consistent* means that a snapshot with a write B also has every write A that completed before B
//! began. Proof:
//! - B is in the frozen data, so B began, and A completed, before any node resumed.
//! - So each node of A's write quorum acknowledged A before it paused.
//! - That quorum overlaps the read quorum, so some node that is read has A in its frozen data.

pub mod increment;
mod listing;
pub(crate) mod local;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::Keys;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{OPERATION_BUDGET, REPLICA_RESPONSE_TIMEOUT};
use ringfort_base::pulse;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::control::State;
use ringfort_proto::message::{RefusalReason, Request, Response, SnapshotRequest};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::peer_error::into_peer_response;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker;

/// A paused node resumes by itself after this time. The time is shorter than
/// [`REPLICA_RESPONSE_TIMEOUT`], so that a pause does not make writes fail.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A node that takes longer to freeze its data is left out of the snapshot.
const FREEZE_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(300);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// A handle to a snapshot. Dropping it releases the data on all nodes.
pub struct Snapshot {
    pub(crate) id: u64,
    /// The cluster's configuration (buckets and partition owners) at the time of the snapshot.
    pub view: Arc<View>,
    /// The nodes that hold frozen data.
    pub(crate) nodes: Vec<NodeId>,
    /// The buckets that will not be read, and so need no read quorum among `nodes`.
    unread_buckets: BTreeSet<String>,
    /// Dropping this sender makes the keep-alive task release the snapshot.
    _drop_signal: oneshot::Sender<()>,
}

/// Whether two versions of the cluster's configuration have the same partition layout, buckets and
/// deployed app. If so, either version correctly describes a snapshot taken between them.
fn is_same_configuration(before: &State, after: &State) -> bool {
    before.layout.version == after.layout.version
        && before.buckets == after.buckets
        && before.sections.app.revision == after.sections.app.revision
}

fn check_read_quorums(
    view: &View,
    nodes: &[NodeId],
    unread_buckets: &BTreeSet<String>,
) -> Result<(), NodeError> {
    view.state
        .visible_buckets()
        .filter(|(name, _)| !unread_buckets.contains(*name))
        .try_for_each(|(_, bucket)| view.check_read_quorums(bucket.id, nodes))
}

impl Keys {
    /// Takes a snapshot. Fails at once if the live nodes do not form a read quorum of every bucket
    /// except `unread_buckets`. After any other failure, retries until [`OPERATION_BUDGET`] has
    /// elapsed.
    pub async fn take_snapshot(
        &self,
        unread_buckets: &BTreeSet<String>,
    ) -> Result<Arc<Snapshot>, NodeError> {
        let started_at = time::mono();
        loop {
            let view = self.view();
            let members = view
                .state
                .members
                .keys()
                .copied()
                .filter(|node| view.state.member(*node).is_some());
            let nodes: Vec<_> = members.filter(|node| self.0.cluster.is_up(*node)).collect();
            check_read_quorums(&view, &nodes, unread_buckets)?;

            // Exclude unresponsive nodes if the others form a read quorum. Waiting for a hung node
            // would prolong the pause on all other nodes.
            let mut responsive_nodes = nodes.clone();
            responsive_nodes.retain(|node| !self.0.cluster.is_unresponsive(*node));
            let nodes = match check_read_quorums(&view, &responsive_nodes, unread_buckets) {
                Ok(()) => responsive_nodes,
                Err(_) => nodes,
            };

            match self.try_snapshot(&view, nodes, unread_buckets).await {
                Err(_) if started_at.elapsed() < OPERATION_BUDGET => sleep(RETRY_DELAY).await,
                outcome => return outcome.map(Arc::new),
            }
        }
    }

    async fn try_snapshot(
        &self,
        initial_view: &View,
        live_nodes: Vec<NodeId>,
        unread_buckets: &BTreeSet<String>,
    ) -> Result<Snapshot, NodeError> {
        let snapshot_id = random_u64();
        let (drop_signal, drop_receiver) = oneshot::channel();
        worker::spawn_for_request(
            "snapshot",
            self.clone()
                .keep_alive(snapshot_id, live_nodes.clone(), drop_receiver),
        );

        let frozen_nodes = self
            .broadcast(
                &live_nodes,
                snapshot_id,
                SnapshotRequest::Freeze,
                FREEZE_TIMEOUT,
            )
            .await;
        let resumed_nodes = self
            .broadcast(
                &live_nodes,
                snapshot_id,
                SnapshotRequest::Resume,
                REPLICA_RESPONSE_TIMEOUT,
            )
            .await;

        let mut nodes: Vec<_> = frozen_nodes.iter().map(|(node, _)| *node).collect();
        nodes.retain(|node| {
            resumed_nodes
                .iter()
                .any(|(resumed_node, _)| resumed_node == node)
        });
        check_read_quorums(initial_view, &nodes, unread_buckets)?;

        // Catch up with the newest configuration among the frozen nodes. One of them may have acted
        // on a change that this node has not seen yet.
        let newest_view_index = frozen_nodes
            .iter()
            .map(|(_, view_index)| *view_index)
            .max()
            .unwrap_or(0);
        let has_caught_up = self
            .0
            .control
            .wait_for_index(
                newest_view_index,
                MonotonicTime::now() + REPLICA_RESPONSE_TIMEOUT,
            )
            .await;
        let view = self.view();
        if !has_caught_up || !is_same_configuration(&initial_view.state, &view.state) {
            return Err(NodeError::Busy);
        }

        Ok(Snapshot {
            id: snapshot_id,
            view,
            nodes,
            unread_buckets: unread_buckets.clone(),
            _drop_signal: drop_signal,
        })
    }

    /// Keeps the snapshot alive on all nodes until its handle is dropped, and then releases it.
    async fn keep_alive(
        self,
        snapshot_id: u64,
        nodes: Vec<NodeId>,
        mut drop_receiver: oneshot::Receiver<()>,
    ) {
        while timeout(KEEP_ALIVE_INTERVAL, &mut drop_receiver)
            .await
            .is_err()
        {
            self.broadcast(
                &nodes,
                snapshot_id,
                SnapshotRequest::KeepAlive,
                REPLICA_RESPONSE_TIMEOUT,
            )
            .await;
        }
        self.broadcast(
            &nodes,
            snapshot_id,
            SnapshotRequest::Discard,
            REPLICA_RESPONSE_TIMEOUT,
        )
        .await;
    }

    /// Sends `request` to the nodes. Returns each node on which it succeeded, with the Raft log
    /// index of that node's cluster configuration. The index for this node is always 0.
    async fn broadcast(
        &self,
        nodes: &[NodeId],
        snapshot_id: u64,
        request: SnapshotRequest,
        time_limit: Duration,
    ) -> Vec<(NodeId, u64)> {
        let cluster = &self.0.cluster;
        let request = &request;
        let send = |node| async move {
            let (response, view_index) = if node == self.local_node() {
                (
                    timeout(
                        time_limit,
                        self.handle_snapshot_request(snapshot_id, request.clone()),
                    )
                    .await
                    .ok()?,
                    0,
                )
            } else {
                let body = cluster
                    .request_frame(Request::Snapshot(snapshot_id, request.clone()), time_limit)
                    .encode();
                let frame = cluster
                    .send_request(node, Lane::Foreground, body, time_limit)
                    .await
                    .ok()?;
                (frame.response, frame.view_index)
            };
            matches!(response, Response::Received).then_some((node, view_index))
        };

        join_all(nodes.iter().copied().map(send))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    pub async fn handle_snapshot_request(
        &self,
        snapshot_id: u64,
        request: SnapshotRequest,
    ) -> Response {
        let local_snapshots = &self.0.snapshots;
        let has_succeeded = match request {
            // Refuse to freeze if this process was just suspended or stalled. The request may be so
            // old that the coordinator has continued without this node.
            SnapshotRequest::Freeze => {
                self.0.cluster.is_serving()
                    && !pulse::has_just_resumed()
                    && local_snapshots.freeze(snapshot_id).await.is_ok()
            }
            SnapshotRequest::Resume => self.0.store.journal().resume(snapshot_id),
            SnapshotRequest::Rows(request) => match local_snapshots.get_and_renew(snapshot_id) {
                Some(snapshot) => {
                    return self
                        .scan_rows(&snapshot.view, *request, Some(snapshot_id))
                        .await;
                }
                None => false,
            },
            SnapshotRequest::Increment(request) => match local_snapshots.get_and_renew(snapshot_id)
            {
                Some(snapshot) => {
                    let store = Arc::clone(&self.0.store);
                    let response = worker::run_blocking("listing changes", move || {
                        Ok(Response::Increment(Box::new(
                            snapshot.respond(&store, *request)?,
                        )))
                    });
                    return into_peer_response(response.await);
                }
                None => false,
            },
            SnapshotRequest::KeepAlive => local_snapshots.get_and_renew(snapshot_id).is_some(),
            SnapshotRequest::Discard => {
                local_snapshots.release(snapshot_id).await;
                true
            }
        };

        if has_succeeded {
            Response::Received
        } else {
            Response::Refused(RefusalReason::Unavailable)
        }
    }
}
