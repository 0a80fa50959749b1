//! Sends diagnostic requests to one node or to all, and reports which nodes do not respond. The
//! response to a [`DiagnosisQuery`] is JSON.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use ringfort_base::codec::Blob;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::cluster::member::message::ServingStatus;
use ringfort_proto::cluster::member::view::{ConnectionState, PeerState, Status};
use ringfort_proto::message::{RefusalReason, Request, RequestFrame, Response, ResponseFrame};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::cluster::transport::{Lane, NoResponse};
use crate::join::join_all;
use ringfort_base::id::NodeId;
use ringfort_proto::diagnostics::diagnosis::{
    DevicesRequest, DiagnosisQuery, DiagnosisRequest, DiagnosisResponse,
};
use ringfort_proto::level::FormatLevel;

/// The timeout for a diagnostic request that a peer can answer from memory. It is short, because a
/// console page waits for the response.
pub const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(1500);

const NOT_UNDERSTOOD: &str = "its answer is not understood";

/// A machine that gave no usable response, and the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SilentMachine")]
pub struct Unanswered {
    pub machine: String,
    pub why: String,
}

/// Why a peer gave no usable response to a [`DiagnosisQuery`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    #[error("it is down")]
    Down,
    #[error("it still runs release {release}")]
    OldRelease { release: String },
    /// `reason` is the error of [`Cluster::diagnose_peer`].
    #[error("{reason}")]
    NoResponse { reason: &'static str },
    /// `reason` is the explanation that the peer sent.
    #[error("{reason}")]
    Refused { reason: String },
    #[error("{NOT_UNDERSTOOD}")]
    NotUnderstood,
}

/// Encodes a document as the response to a [`DiagnosisQuery`].
pub fn json_response(document: &impl Serialize) -> DiagnosisResponse {
    serde_json::to_vec(document).map_or(DiagnosisResponse::Unavailable, |json| {
        DiagnosisResponse::Json(Blob(json.into()))
    })
}

/// Whether this query was introduced with format level 4, so that peers on older releases cannot
/// decode it. A format level is a version of the stored and transmitted data formats.
fn needs_format_level_4(query: &DiagnosisQuery) -> bool {
    matches!(
        query,
        DiagnosisQuery::BackupChunk { .. }
            | DiagnosisQuery::BackupBases
            | DiagnosisQuery::BackupChain(_)
            | DiagnosisQuery::StandbyError
            | DiagnosisQuery::IsTermConfirmed
            | DiagnosisQuery::RemoveChangedKeys { .. }
            | DiagnosisQuery::FormResult { .. }
            | DiagnosisQuery::PlannedPackage(_)
            | DiagnosisQuery::CrashesSince(_)
            | DiagnosisQuery::Devices(DevicesRequest::Forget { .. })
    )
}

/// One node's response, or the reason why none arrived.
pub struct NodeReply {
    pub node: NodeId,
    pub response: Result<DiagnosisResponse, &'static str>,
}

impl Cluster {
    /// Sends a request to all members at once, and returns their replies ordered by node id.
    /// `local_response` computes this node's response.
    pub async fn diagnose_all(
        self: &Arc<Self>,
        request: &DiagnosisRequest,
        local_response: impl Future<Output = DiagnosisResponse> + Send,
    ) -> Vec<NodeReply> {
        let state = self.control.state();
        let mut local_response = Some(local_response);

        let mut requests = Vec::new();
        for node in state.members.keys().copied() {
            if state.member(node).is_none() {
                continue;
            }

            let local_response = if node == self.identity.node {
                local_response.take()
            } else {
                None
            };
            requests.push(async move {
                let response = match local_response {
                    Some(local_response) => Ok(local_response.await),
                    None => self.diagnose_peer(node, request, DIAGNOSIS_TIMEOUT).await,
                };
                NodeReply { node, response }
            });
        }

        join_all(requests).await
    }

    /// Sends a request to one node. If that is this node, `local_response` computes the response.
    pub async fn diagnose_local_or_peer(
        self: &Arc<Self>,
        node: NodeId,
        request: &DiagnosisRequest,
        local_response: impl Future<Output = DiagnosisResponse>,
    ) -> Result<DiagnosisResponse, &'static str> {
        if node == self.identity.node {
            Ok(local_response.await)
        } else {
            self.diagnose_peer(node, request, DIAGNOSIS_TIMEOUT).await
        }
    }

    /// Sends a query to all other members at once, and decodes their JSON responses. Returns the
    /// responses, beginning with `local_response`, and the machines that gave no usable response.
    pub async fn query_all<T: DeserializeOwned>(
        self: &Arc<Self>,
        query: DiagnosisQuery,
        timeout: Duration,
        local_response: impl Future<Output = T>,
    ) -> (Vec<T>, Vec<Unanswered>) {
        let state = self.control.state();
        let peers = state
            .members
            .keys()
            .filter(|node| **node != self.identity.node);
        let peers: Vec<_> = peers
            .filter_map(|node| Some((*node, state.member(*node)?.name.clone())))
            .collect();

        let requests = join_all(
            peers
                .iter()
                .map(|(node, _)| self.query_peer(*node, query.clone(), timeout)),
        );
        let (local_response, replies) = future::join(local_response, requests).await;

        let mut responses = vec![local_response];
        let mut unanswered = Vec::new();
        for ((_, machine), reply) in peers.into_iter().zip(replies) {
            let decoded = reply.and_then(|json| {
                serde_json::from_slice(&json.0).map_err(|_invalid| QueryError::NotUnderstood)
            });
            match decoded {
                Ok(response) => responses.push(response),
                Err(error) => unanswered.push(Unanswered {
                    machine,
                    why: error.to_string(),
                }),
            }
        }

        (responses, unanswered)
    }

    /// Sends a query to one peer, and returns the JSON of its response.
    pub async fn query_peer(
        self: &Arc<Self>,
        node: NodeId,
        query: DiagnosisQuery,
        timeout: Duration,
    ) -> Result<Blob, QueryError> {
        let release = self
            .control
            .state()
            .member(node)
            .map(|member| member.release.clone())
            .unwrap_or_default();

        if !self.is_up(node) {
            return Err(QueryError::Down);
        }
        if needs_format_level_4(&query) && FormatLevel::of_release(&release) < FormatLevel::FOUR {
            return Err(QueryError::OldRelease { release });
        }

        match self
            .diagnose_peer(node, &DiagnosisRequest::Query(query), timeout)
            .await
        {
            Ok(DiagnosisResponse::Json(json)) => Ok(json),
            Ok(DiagnosisResponse::Refused(reason)) => Err(QueryError::Refused { reason }),
            Ok(_) => Err(QueryError::NotUnderstood),
            Err(reason) => Err(QueryError::NoResponse { reason }),
        }
    }

    /// Sends a diagnostic request to one peer. The error is a user-facing reason why no response
    /// arrived.
    pub async fn diagnose_peer(
        self: &Arc<Self>,
        node: NodeId,
        request: &DiagnosisRequest,
        timeout: Duration,
    ) -> Result<DiagnosisResponse, &'static str> {
        let monotonic_ms = MonotonicTime::now().as_millis();
        let time_left_ms = time::millis(timeout);
        let request = Request::Diagnosis(Box::new(request.clone()));
        let body = RequestFrame {
            epoch: 0,
            view_index: 0,
            monotonic_ms,
            time_left_ms,
            purge_floor: 0,
            log_stamp: self.log_timestamp(),
            request,
        }
        .encode();

        let result =
            tokio::time::timeout(timeout, self.send_request(node, Lane::Bulk, body, timeout)).await;
        match result.unwrap_or(Err(NoResponse::Unanswered)) {
            Ok(ResponseFrame {
                response: Response::Diagnosis(response),
                ..
            }) => Ok(*response),
            Ok(ResponseFrame {
                response: Response::Refused(RefusalReason::Unavailable),
                ..
            }) => Err("it is starting"),
            Ok(_) => Err(NOT_UNDERSTOOD),
            Err(NoResponse::NotSent) => Err("there is no connection to it"),
            Err(NoResponse::Unanswered) => Err("it did not answer in time"),
        }
    }

    /// The index up to which a node has applied the Raft log of the control state. `None` if the
    /// node does not respond.
    pub async fn applied_index_of(self: &Arc<Self>, node: NodeId) -> Option<u64> {
        // Every response carries the index, so any request would do. `LastSeenPositions` is used
        // because a node can always answer it from memory.
        let body = self
            .request_frame(Request::LastSeenPositions, DIAGNOSIS_TIMEOUT)
            .encode();
        let frame = self
            .send_request(node, Lane::Foreground, body, DIAGNOSIS_TIMEOUT)
            .await
            .ok()?;
        Some(frame.view_index)
    }

    /// The reachable nodes that serve data, including this node if it serves.
    pub fn serving_nodes(&self) -> BTreeSet<NodeId> {
        let is_serving_peer = |peer: &PeerState| {
            let reports_serving = peer.report.as_ref().is_some_and(|report| {
                matches!(report.serving, ServingStatus::Yes | ServingStatus::Draining)
            });
            reports_serving
                && peer.connection == ConnectionState::Good
                && matches!(peer.status, Status::Up | Status::Suspect)
        };

        let peer_status = self.peer_status();
        let serving_peers = peer_status
            .iter()
            .filter(|(node, peer)| **node != self.identity.node && is_serving_peer(peer))
            .map(|(node, _)| *node);
        serving_peers
            .chain(self.is_serving().then_some(self.identity.node))
            .collect()
    }
}
