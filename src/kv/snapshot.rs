//! A snapshot is the cluster's data as a power cut at one moment would leave it (ADR 43).
//!
//! 1. Each node stops acknowledging writes, and freezes its durable data.
//! 2. Once they have responded, the coordinator lets them resume. Only nodes that were still paused
//!    take part.
//! 3. A walk merges the frozen data of a read quorum, under the layout of that moment.
//!
//! If the snapshot has a write, then that write began before step 2. Any write that had completed
//! before it was thus acknowledged by a node of the read quorum before its pause, and is in the
//! snapshot too.

pub(crate) mod local;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::Keys;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{ANSWER_BUDGET, OPERATION_BUDGET};
use ringfort_base::pulse;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::control::State;
use ringfort_proto::message::{Request, Response, SnapshotRequest, Why};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::random::draw;
use ringfort_runtime::worker;

/// A node resumes by itself after this time. It is below [`ANSWER_BUDGET`], so that no write fails.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A node that takes longer to freeze its data is left out of the snapshot.
const FREEZE_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(300);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// A handle to a snapshot. Dropping it releases the data on all nodes.
pub struct Snapshot {
    pub(crate) id: u64,
    /// The control state that belongs to the data.
    pub view: Arc<View>,
    /// The nodes that hold frozen data.
    pub(crate) nodes: Vec<NodeId>,
    _in_use: oneshot::Sender<()>,
}

/// Whether data that was frozen between these states can be read, and restored, with either.
fn is_same_setup(before: &State, after: &State) -> bool {
    before.layout.version == after.layout.version
        && before.buckets == after.buckets
        && before.sections.app.revision == after.sections.app.revision
}

fn check_quorums(view: &View, nodes: &[NodeId]) -> Result<(), NodeError> {
    view.state
        .visible_buckets()
        .try_for_each(|(_, bucket)| view.check_read_quorums(bucket.id, nodes))
}

impl Keys {
    /// Takes a snapshot. Fails at once if the live nodes are no read quorum, and retries other
    /// failures for [`OPERATION_BUDGET`].
    pub async fn snapshot(&self) -> Result<Arc<Snapshot>, NodeError> {
        let began = time::mono();
        loop {
            let view = self.view();
            let members = view
                .state
                .members
                .keys()
                .copied()
                .filter(|node| view.state.member(*node).is_some());
            let nodes: Vec<_> = members.filter(|node| self.0.cluster.is_up(*node)).collect();
            check_quorums(&view, &nodes)?;

            match self.try_snapshot(&view, nodes).await {
                Err(_) if began.elapsed() < OPERATION_BUDGET => sleep(RETRY_DELAY).await,
                outcome => return outcome.map(Arc::new),
            }
        }
    }

    async fn try_snapshot(
        &self,
        before: &View,
        candidates: Vec<NodeId>,
    ) -> Result<Snapshot, NodeError> {
        let id = draw();
        let (in_use, dropped) = oneshot::channel();
        worker::spawn_for_request(
            "snapshot",
            self.clone().keep_alive(id, candidates.clone(), dropped),
        );

        let frozen = self
            .broadcast(&candidates, id, SnapshotRequest::Freeze, FREEZE_TIMEOUT)
            .await;
        let resumed = self
            .broadcast(&candidates, id, SnapshotRequest::Resume, ANSWER_BUDGET)
            .await;

        let mut nodes: Vec<_> = frozen.iter().map(|(node, _)| *node).collect();
        nodes.retain(|node| resumed.iter().any(|(other, _)| other == node));
        check_quorums(before, &nodes)?;

        // Another node may already have acted on a change that this one has not seen.
        let newest = frozen.iter().map(|(_, view)| *view).max().unwrap_or(0);
        let has_caught_up = self
            .0
            .control
            .wait_for_index(newest, SteadyTime::now() + ANSWER_BUDGET)
            .await;
        let view = self.view();
        if !has_caught_up || !is_same_setup(&before.state, &view.state) {
            return Err(NodeError::Busy);
        }

        Ok(Snapshot {
            id,
            view,
            nodes,
            _in_use: in_use,
        })
    }

    /// Keeps the snapshot alive on all nodes until its handle is dropped, and then releases it.
    async fn keep_alive(self, id: u64, nodes: Vec<NodeId>, mut dropped: oneshot::Receiver<()>) {
        while timeout(KEEP_ALIVE_INTERVAL, &mut dropped).await.is_err() {
            self.broadcast(&nodes, id, SnapshotRequest::KeepAlive, ANSWER_BUDGET)
                .await;
        }
        self.broadcast(&nodes, id, SnapshotRequest::Release, ANSWER_BUDGET)
            .await;
    }

    /// Returns the nodes that have carried the request out, each with the index of its view.
    async fn broadcast(
        &self,
        nodes: &[NodeId],
        id: u64,
        request: SnapshotRequest,
        budget: Duration,
    ) -> Vec<(NodeId, u64)> {
        let cluster = &self.0.cluster;
        let request = &request;
        let send = |node| async move {
            let (response, view) = if node == self.me() {
                (
                    timeout(budget, self.handle_snapshot_request(id, request.clone()))
                        .await
                        .ok()?,
                    0,
                )
            } else {
                let body = cluster
                    .frame(Request::Snapshot(id, request.clone()), budget)
                    .encode();
                let frame = cluster
                    .send_request(node, Lane::Requests, body, budget)
                    .await
                    .ok()?;
                (frame.response, frame.view)
            };
            matches!(response, Response::Received).then_some((node, view))
        };

        join_all(nodes.iter().copied().map(send))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    pub async fn handle_snapshot_request(&self, id: u64, request: SnapshotRequest) -> Response {
        let local = &self.0.snapshots;
        let is_done = match request {
            // After a pause of this process, the coordinator has continued without this node.
            SnapshotRequest::Freeze => {
                self.0.cluster.is_serving()
                    && !pulse::just_stood_still()
                    && local.freeze(id).await.is_ok()
            }
            SnapshotRequest::Resume => self.0.store.journal().resume(id),
            SnapshotRequest::Rows(request) => match local.get(id) {
                Some(snapshot) => return self.scan_rows(&snapshot.view, *request, Some(id)).await,
                None => false,
            },
            SnapshotRequest::KeepAlive => local.get(id).is_some(),
            SnapshotRequest::Release => {
                local.release(id).await;
                true
            }
        };

        if is_done {
            Response::Received
        } else {
            Response::Refused(Why::NotYet)
        }
    }
}
