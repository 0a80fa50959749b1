//! Sends diagnostic requests to one node or to all, and names those that do not answer. The answer
//! to a [`Question`] is JSON.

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
use crate::cluster::view::{Lane, NotAnswered};
use crate::join::join_all;
use ringfort_base::id::NodeId;
use ringfort_proto::control::format::Level;
use ringfort_proto::diagnostics::diagnosis::{
    DevicesRequest, DiagnosisRequest, DiagnosisResponse, Question,
};

/// The timeout for an answer from memory. It is short because a console page waits.
pub const ASK_WITHIN: Duration = Duration::from_millis(1500);

const NOT_UNDERSTOOD: &str = "its answer is not understood";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SilentMachine")]
pub struct Unanswered {
    pub machine: String,
    pub why: String,
}

pub fn answer(document: &impl Serialize) -> DiagnosisResponse {
    serde_json::to_vec(document).map_or(DiagnosisResponse::Nothing, |json| {
        DiagnosisResponse::Json(Blob(json.into()))
    })
}

fn needs_level_four(question: &Question) -> bool {
    matches!(
        question,
        Question::BackupChunk { .. }
            | Question::FormResult { .. }
            | Question::PlannedPackage(_)
            | Question::CrashesSince(_)
            | Question::Devices(DevicesRequest::Forget { .. })
    )
}

/// One node's answer, or why it gave none.
pub struct NodeReply {
    pub node: NodeId,
    pub found: Result<DiagnosisResponse, &'static str>,
}

impl Cluster {
    /// Asks all members at once, and returns their replies in the order of their ids. `own` is this
    /// node's answer.
    pub async fn diagnose_all(
        self: &Arc<Self>,
        request: &DiagnosisRequest,
        own: impl Future<Output = DiagnosisResponse> + Send,
    ) -> Vec<NodeReply> {
        let state = self.control.state();
        let mut own = Some(own);
        let mut asked = Vec::new();
        for node in state
            .members
            .keys()
            .copied()
            .filter(|node| state.member(*node).is_some())
        {
            let own = own.take_if(|_| node == self.who.node);
            asked.push(async move {
                let found = match own {
                    Some(own) => Ok(own.await),
                    None => self.diagnose(node, request, ASK_WITHIN).await,
                };
                NodeReply { node, found }
            });
        }
        join_all(asked).await
    }

    /// Asks one node. If that is this node, `own` is the answer.
    pub async fn diagnose_one(
        self: &Arc<Self>,
        node: NodeId,
        request: &DiagnosisRequest,
        own: impl Future<Output = DiagnosisResponse>,
    ) -> Result<DiagnosisResponse, &'static str> {
        if node == self.who.node {
            Ok(own.await)
        } else {
            self.diagnose(node, request, ASK_WITHIN).await
        }
    }

    /// Asks all other machines at once. The answers begin with this machine's `own`.
    pub async fn ask_all<T: DeserializeOwned>(
        self: &Arc<Self>,
        question: Question,
        within: Duration,
        own: impl Future<Output = T>,
    ) -> (Vec<T>, Vec<Unanswered>) {
        let state = self.control.state();
        let others = state.members.keys().filter(|node| **node != self.who.node);
        let others: Vec<_> = others
            .filter_map(|node| Some((*node, state.member(*node)?.name.clone())))
            .collect();
        let asked = join_all(
            others
                .iter()
                .map(|(node, _)| self.ask_json(*node, question.clone(), within)),
        );
        let (own, asked) = future::join(own, asked).await;
        let mut answers = vec![own];
        let mut unanswered = Vec::new();
        for ((_, machine), json) in others.into_iter().zip(asked) {
            match json.and_then(|json| {
                serde_json::from_slice(&json.0).map_err(|_other| NOT_UNDERSTOOD.to_owned())
            }) {
                Ok(answer) => answers.push(answer),
                Err(why) => unanswered.push(Unanswered { machine, why }),
            }
        }
        (answers, unanswered)
    }

    pub async fn ask_json(
        self: &Arc<Self>,
        node: NodeId,
        question: Question,
        within: Duration,
    ) -> Result<Blob, String> {
        let release = self
            .control
            .state()
            .member(node)
            .map(|member| member.release.clone())
            .unwrap_or_default();
        if !self.is_up(node) {
            return Err("it is down".to_owned());
        }
        if needs_level_four(&question) && Level::of(&release) < Level::FOUR {
            return Err(format!("it still runs release {release}"));
        }
        match self
            .diagnose(node, &DiagnosisRequest::Ask(question), within)
            .await
        {
            Ok(DiagnosisResponse::Json(json)) => Ok(json),
            Ok(DiagnosisResponse::Refused(why)) => Err(why),
            Ok(_) => Err(NOT_UNDERSTOOD.to_owned()),
            Err(why) => Err(why.to_owned()),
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
        match tokio::time::timeout(within, self.ask(node, Lane::Bulk, body, within))
            .await
            .unwrap_or(Err(NotAnswered::Silent))
        {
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
        let body = self.frame(Request::Remember, ASK_WITHIN).encode();
        Some(
            self.ask(node, Lane::Requests, body, ASK_WITHIN)
                .await
                .ok()?
                .view,
        )
    }

    /// The nodes that this one can reach and that serve data, including itself if it serves.
    pub fn serving(&self) -> BTreeSet<NodeId> {
        let serves = |seen: &PeerState| {
            let says_so = seen
                .news
                .as_ref()
                .is_some_and(|news| matches!(news.serving, Serving::Yes | Serving::Draining));
            says_so
                && seen.link == Link::Good
                && matches!(seen.status, Status::Up | Status::Suspect)
        };
        let peer_status = self.peer_status();
        let others = peer_status
            .iter()
            .filter(|(node, seen)| **node != self.who.node && serves(seen))
            .map(|(node, _)| *node);
        others
            .chain(self.is_serving().then_some(self.who.node))
            .collect()
    }
}
