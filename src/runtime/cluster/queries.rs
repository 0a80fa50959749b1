//! Sends diagnostic requests to one node or to all, and names those that do not respond. The
//! response to a [`DiagnosisQuery`] is JSON.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use ringfort_base::codec::Blob;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::cluster::member::message::Serving;
use ringfort_proto::cluster::member::view::{Link, PeerState, Status};
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame, Why};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::cluster::transport::{Lane, NotAnswered};
use crate::join::join_all;
use ringfort_base::id::NodeId;
use ringfort_proto::diagnostics::diagnosis::{
    DevicesRequest, DiagnosisQuery, DiagnosisRequest, DiagnosisResponse,
};
use ringfort_proto::level::Level;

/// The timeout for a response from memory. It is short, because a console page waits for it.
pub const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(1500);

const NOT_UNDERSTOOD: &str = "its answer is not understood";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SilentMachine")]
pub struct Unanswered {
    pub machine: String,
    pub why: String,
}

/// Why a peer gave no response to a [`DiagnosisQuery`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    #[error("it is down")]
    Down,
    #[error("it still runs release {release}")]
    OldRelease { release: String },
    /// `reason` is the error of [`Cluster::diagnose`].
    #[error("{reason}")]
    NoResponse { reason: &'static str },
    /// `reason` is the peer's own text.
    #[error("{reason}")]
    Refused { reason: String },
    #[error("{NOT_UNDERSTOOD}")]
    NotUnderstood,
}

/// Encodes a document as the response to a [`DiagnosisQuery`].
pub fn answer(document: &impl Serialize) -> DiagnosisResponse {
    serde_json::to_vec(document).map_or(DiagnosisResponse::Nothing, |json| {
        DiagnosisResponse::Json(Blob(json.into()))
    })
}

/// Whether only a peer whose release has format level four can decode this request.
fn needs_level_four(query: &DiagnosisQuery) -> bool {
    matches!(
        query,
        DiagnosisQuery::BackupChunk { .. }
            | DiagnosisQuery::FormResult { .. }
            | DiagnosisQuery::PlannedPackage(_)
            | DiagnosisQuery::CrashesSince(_)
            | DiagnosisQuery::Devices(DevicesRequest::Forget { .. })
    )
}

/// One node's response, or the reason why it gave none.
pub struct NodeReply {
    pub node: NodeId,
    pub found: Result<DiagnosisResponse, &'static str>,
}

impl Cluster {
    /// Sends a request to all members at once, and returns their replies in the order of their ids.
    /// `own` computes this node's response.
    pub async fn diagnose_all(
        self: &Arc<Self>,
        request: &DiagnosisRequest,
        own: impl Future<Output = DiagnosisResponse> + Send,
    ) -> Vec<NodeReply> {
        let state = self.control.state();
        let mut own = Some(own);

        let mut requests = Vec::new();
        for node in state.members.keys().copied() {
            if state.member(node).is_none() {
                continue;
            }

            let own = if node == self.who.node {
                own.take()
            } else {
                None
            };
            requests.push(async move {
                let found = match own {
                    Some(own) => Ok(own.await),
                    None => self.diagnose(node, request, DIAGNOSIS_TIMEOUT).await,
                };
                NodeReply { node, found }
            });
        }

        join_all(requests).await
    }

    /// Sends a request to one node. If that is this node, `own` computes the response.
    pub async fn diagnose_one(
        self: &Arc<Self>,
        node: NodeId,
        request: &DiagnosisRequest,
        own: impl Future<Output = DiagnosisResponse>,
    ) -> Result<DiagnosisResponse, &'static str> {
        if node == self.who.node {
            Ok(own.await)
        } else {
            self.diagnose(node, request, DIAGNOSIS_TIMEOUT).await
        }
    }

    /// Sends a request to all other members at once. Returns the responses, of which the first is
    /// this node's `own`, and the machines that gave none.
    pub async fn ask_all<T: DeserializeOwned>(
        self: &Arc<Self>,
        query: DiagnosisQuery,
        within: Duration,
        own: impl Future<Output = T>,
    ) -> (Vec<T>, Vec<Unanswered>) {
        let state = self.control.state();
        let others = state.members.keys().filter(|node| **node != self.who.node);
        let others: Vec<_> = others
            .filter_map(|node| Some((*node, state.member(*node)?.name.clone())))
            .collect();

        let requests = join_all(
            others
                .iter()
                .map(|(node, _)| self.ask_json(*node, query.clone(), within)),
        );
        let (own, replies) = future::join(own, requests).await;

        let mut responses = vec![own];
        let mut unanswered = Vec::new();
        for ((_, machine), reply) in others.into_iter().zip(replies) {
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

    /// Sends a request to one peer, and returns its JSON.
    pub async fn ask_json(
        self: &Arc<Self>,
        node: NodeId,
        query: DiagnosisQuery,
        within: Duration,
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
        if needs_level_four(&query) && Level::of(&release) < Level::FOUR {
            return Err(QueryError::OldRelease { release });
        }

        match self
            .diagnose(node, &DiagnosisRequest::Ask(query), within)
            .await
        {
            Ok(DiagnosisResponse::Json(json)) => Ok(json),
            Ok(DiagnosisResponse::Refused(reason)) => Err(QueryError::Refused { reason }),
            Ok(_) => Err(QueryError::NotUnderstood),
            Err(reason) => Err(QueryError::NoResponse { reason }),
        }
    }

    pub async fn diagnose(
        self: &Arc<Self>,
        node: NodeId,
        request: &DiagnosisRequest,
        within: Duration,
    ) -> Result<DiagnosisResponse, &'static str> {
        let steady_ms = SteadyTime::now().as_millis();
        let left_ms = time::millis(within);
        let request = Request::Diagnosis(Box::new(request.clone()));
        let body = RequestFrame {
            epoch: 0,
            view: 0,
            steady_ms,
            left_ms,
            floor: 0,
            stamp: self.stamp(),
            request,
        }
        .encode();

        let result =
            tokio::time::timeout(within, self.send_request(node, Lane::Bulk, body, within)).await;
        match result.unwrap_or(Err(NotAnswered::Silent)) {
            Ok(ResponseFrame {
                response: Response::Diagnosis(found),
                ..
            }) => Ok(*found),
            Ok(ResponseFrame {
                response: Response::Refused(Why::NotYet),
                ..
            }) => Err("it is starting"),
            Ok(_) => Err(NOT_UNDERSTOOD),
            Err(NotAnswered::NotSent) => Err("there is no connection to it"),
            Err(NotAnswered::Silent) => Err("it did not answer in time"),
        }
    }

    /// The index of a node's view of the control state. `None` if it does not respond.
    pub async fn view_index_of(self: &Arc<Self>, node: NodeId) -> Option<u64> {
        // A node responds to this request in any state, from memory.
        let body = self.frame(Request::Remember, DIAGNOSIS_TIMEOUT).encode();
        let frame = self
            .send_request(node, Lane::Requests, body, DIAGNOSIS_TIMEOUT)
            .await
            .ok()?;
        Some(frame.view)
    }

    /// The nodes that this one can reach and that serve data, including itself if it serves.
    pub fn serving(&self) -> BTreeSet<NodeId> {
        let serves = |peer: &PeerState| {
            let reports_serving = peer
                .news
                .as_ref()
                .is_some_and(|news| matches!(news.serving, Serving::Yes | Serving::Draining));
            reports_serving
                && peer.link == Link::Good
                && matches!(peer.status, Status::Up | Status::Suspect)
        };

        let peer_status = self.peer_status();
        let others = peer_status
            .iter()
            .filter(|(node, peer)| **node != self.who.node && serves(peer))
            .map(|(node, _)| *node);
        others
            .chain(self.is_serving().then_some(self.who.node))
            .collect()
    }
}
