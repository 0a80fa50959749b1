//! Any node answers for all: it asks every other one at once, and names those who did not answer.

use futures_util::future;
use ringfort_proto::diagnostics::diagnosis::Question;

use crate::Node;
use crate::cluster::questions::{ASK_WITHIN, answer};
use crate::settings::trial;
use ringfort_base::id::NodeId;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};

/// What one node said, or why it said nothing.
pub struct NodeReply {
    pub node: NodeId,
    /// What it found; where it said nothing, why, for people.
    pub found: Result<DiagnosisResponse, &'static str>,
}

impl Node {
    /// Asks all nodes of the cluster, this one too; in order of their numbers, within [`ASK_WITHIN`].
    pub(crate) async fn ask_all(&self, request: &DiagnosisRequest) -> Vec<NodeReply> {
        let state = self.state();
        let members = state.members.iter().filter(|(_, member)| member.state != MemberState::Removed);
        let asked = members
            .map(|(node, _)| async move { NodeReply { node: *node, found: self.ask_one(*node, request).await } });
        future::join_all(asked).await
    }

    /// Asks one node, which may be this one.
    ///
    /// # Errors
    /// Why there is no answer, for people.
    pub(crate) async fn ask_one(
        &self,
        node: NodeId,
        request: &DiagnosisRequest,
    ) -> Result<DiagnosisResponse, &'static str> {
        if node == self.who().node {
            return Ok(self.find(node, request.clone()).await);
        }
        self.cluster().diagnose(node, request, ASK_WITHIN).await
    }

    /// Answers a node that asks, in every state: what went wrong is asked when something is wrong.
    pub(crate) async fn find(&self, from: NodeId, request: DiagnosisRequest) -> DiagnosisResponse {
        match request {
            DiagnosisRequest::Crashes => self.find_crashes().await,
            DiagnosisRequest::Crash { id } => self.find_crash(&id).await,
            DiagnosisRequest::KeepCrash(report) => self.keep_crash(from, &report.0).await,
            DiagnosisRequest::Inside => self.answer_inside().await,
            DiagnosisRequest::Lines(request) => self.find_lines(*request).await,
            DiagnosisRequest::BookEnd { book } => self.box_end(from, book).await,
            DiagnosisRequest::KeepLines { book, lines } => self.keep_lines(from, book, lines).await,
            DiagnosisRequest::SetLevel { target, level, for_ms } => self.set_level_here(&target, level, for_ms),
            DiagnosisRequest::Alarms => self.alarms_to_tell(),
            DiagnosisRequest::BookTail { of, book, lines_max } => self.book_tail(of, &book, lines_max).await,
            DiagnosisRequest::FindCrashes(search) => self.search_crashes(&search).await,
            DiagnosisRequest::Activity { span_s, partitions } => self.activity_to_tell(span_s, partitions),
            DiagnosisRequest::Boxes => self.answer_boxes().await,
            DiagnosisRequest::ReleasePiece { release, offset } => self.release_piece(release, offset).await,
            DiagnosisRequest::Timeline { of, since_ms, until_ms } => self.answer_timeline(of, since_ms, until_ms).await,
            DiagnosisRequest::Ask(question) => Box::pin(self.answer_question(question)).await,
        }
    }

    async fn answer_question(&self, question: Question) -> DiagnosisResponse {
        match question {
            Question::Refusals => answer(&self.refusals().rows_here()),
            Question::Availability => answer(&self.availability().record()),
            Question::Backups => answer(&self.backups().of_this_machine().await),
            Question::Locks => answer(&self.configuration().locks()),
            Question::Test(group) => answer(&trial::here(self, &group).await),
            Question::Restart => self.restarts().here().await.map_or_else(DiagnosisResponse::Refused, |()| answer(&())),
        }
    }
}
