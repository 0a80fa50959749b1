//! Passes each message of another node to the subsystem that handles it.

use std::time::Duration;

use crate::Node;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{OPERATION_BUDGET, PEERS_MAX};
use ringfort_base::time::SteadyTime;
use ringfort_proto::control::history::HistoryMark;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse, Question};
use ringfort_proto::message::{
    Merge, Merged, Notice, Request, RequestFrame, Response, ResponseFrame, Why,
};
use ringfort_runtime::cluster::questions::answer;

pub(crate) mod inbox;

fn spans_partitions(request: &Request) -> bool {
    matches!(
        request,
        Request::Rows(_)
            | Request::Roots { .. }
            | Request::Merges(_)
            | Request::Changes { .. }
            | Request::Votes(_)
            | Request::HandOver { .. }
            | Request::Index(_)
            | Request::Contexts(_)
            | Request::Call(..)
            | Request::ScopedCall(..)
            | Request::Queue(..)
            | Request::Snapshot(..)
    )
}

/// Whether a node answers this request even when it is not serving.
fn is_about_no_data(request: &Request) -> bool {
    matches!(
        request,
        Request::Remember
            | Request::Diagnosis(_)
            | Request::Task(_)
            | Request::Lease { .. }
            | Request::SignedOff { .. }
            | Request::Sink(_)
    )
}

/// Handoff decides itself whether a node that is not serving answers these.
fn is_for_handoff(request: &Request) -> bool {
    matches!(
        request,
        Request::PageOfObjects { .. } | Request::PageOfDigests { .. } | Request::These { .. }
    )
}

fn deadline(question: &RequestFrame) -> SteadyTime {
    SteadyTime::now() + Duration::from_millis(question.left_ms).min(OPERATION_BUDGET)
}

/// The response of a node that cannot handle a request now.
fn refusal(request: &Request) -> Response {
    if let Request::Merges(merges) = request {
        return Response::Merged(vec![Merged::Refused; merges.len()]);
    }
    Response::Refused(Why::NotYet)
}

/// The response of a node that is still opening its data. It tells the sender that the request had
/// no effect.
fn refusal_while_starting(bytes: &[u8]) -> Vec<u8> {
    let request = RequestFrame::decode(HistoryMark::split(bytes).1);
    let response = request.map_or(Response::Refused(Why::NotYet), |frame| {
        refusal(&frame.request)
    });

    let steady_ms = SteadyTime::now().as_millis();
    ResponseFrame {
        view: 0,
        steady_ms,
        durable_positions: None,
        floor: 0,
        purged: None,
        stamp: 0,
        response,
    }
    .encode()
}

impl Node {
    /// Answers a request of another node.
    pub async fn answer(&self, from: NodeId, bytes: &[u8]) -> Vec<u8> {
        let (mark, bytes) = HistoryMark::split(bytes);
        let (partition, floor, response) = match RequestFrame::decode(bytes) {
            Ok(question)
                if self.cluster.is_unsupported(from)
                    || !self.shares_history(mark, &question).await =>
            {
                (None, 0, refusal(&question.request))
            }
            Ok(question) => {
                self.cluster.hear_stamp(question.stamp);
                // Take the floor before anything is read, so that the answer's data is at least as
                // new.
                let partition = question.partition();
                let floor = partition.map_or(0, |partition| self.floor_for(partition, &question));
                (partition, floor, self.respond(from, question).await)
            }
            Err(error) => {
                tracing::debug!(%from, %error, "a question of another node is not understood");
                (None, 0, Response::Refused(Why::NotYet))
            }
        };
        let view = self.control.view().index;
        let steady_ms = SteadyTime::now().as_millis();
        let durable_positions = self.durability.durable_positions();
        let purged = partition.and_then(|partition| self.store.purged(partition));
        ResponseFrame {
            view,
            steady_ms,
            durable_positions,
            floor,
            purged,
            stamp: self.cluster.stamp(),
            response,
        }
        .encode()
    }

    /// Whether the ids in a request mean the same here. For data, this node first waits until it
    /// can tell.
    async fn shares_history(&self, mark: Option<HistoryMark>, question: &RequestFrame) -> bool {
        let has_ids = !matches!(question.request, Request::Remember | Request::Diagnosis(_));
        let Some(mark) = mark.filter(|_| has_ids) else {
            return true;
        };

        let mut view = self.control.view();
        if view.index < mark.next && !is_about_no_data(&question.request) {
            let until = deadline(question);
            if !self.cluster.is_serving()
                || !Box::pin(self.control.wait_for_index(mark.next, until)).await
            {
                return false;
            }
            view = self.control.view();
        }
        !mark.contradicts(&view.state.sections.history, view.index)
    }

    /// This node's floor. A request for objects first raises it, because the requester would not
    /// store objects that were read below its own floor.
    fn floor_for(&self, partition: PartitionId, question: &RequestFrame) -> u64 {
        if matches!(
            question.request,
            Request::These { .. } | Request::PageOfObjects { .. }
        ) {
            self.store.raise_floor(partition, question.floor);
        }
        self.store.floor(partition)
    }

    async fn respond_in_any_state(&self, from: NodeId, request: Request) -> Response {
        if let Request::Diagnosis(request) = request {
            Response::Diagnosis(Box::new(self.diagnose(from, *request).await))
        } else if let Request::Task(request) = request {
            Response::Task(Box::new(self.tasks.answer(*request).await))
        } else if let Request::Sink(request) = request {
            Response::Sink(Box::new(self.sinks.answer(*request).await))
        } else if let Request::Lease { job, ask } = request {
            Response::Lease(self.cache.answer(job, ask).await)
        } else if let Request::SignedOff { bucket, id } = request {
            self.presence.signed_off(bucket, &id);
            Response::Received
        } else {
            self.durability.remembered(from)
        }
    }

    /// Rare requests are boxed: every read and write allocates and moves a future as large as the
    /// largest branch.
    #[expect(clippy::too_many_lines, reason = "a list: one arm for each request")]
    async fn respond(&self, from: NodeId, question: RequestFrame) -> Response {
        if is_about_no_data(&question.request) {
            return Box::pin(self.respond_in_any_state(from, question.request)).await;
        }
        let partition = question.partition();
        if partition.is_none() && !spans_partitions(&question.request) {
            return Response::Refused(Why::NotYet);
        }
        let until = deadline(&question);
        let may_answer = self.cluster.is_serving()
            || (is_for_handoff(&question.request) && question.view <= self.control.view().index);
        // A request from a newer view waits until this node has that view.
        if !may_answer || !self.control.wait_for_index(question.view, until).await {
            return refusal(&question.request);
        }
        let view = self.control.view();
        if partition.is_some_and(|partition| view.assignment(partition).is_over(question.epoch)) {
            return Response::Refused(Why::Stale);
        }
        match question.request {
            Request::Merge { key, object, round } => {
                let merges = vec![Merge {
                    key,
                    object,
                    epoch: question.epoch,
                    floor: question.floor,
                }];
                let merged = self
                    .replica
                    .merge(&view, merges, question.steady_ms)
                    .await
                    .pop();
                merged.unwrap_or(Merged::Refused).response(round)
            }
            Request::Index(request) => {
                Box::pin(self.indexes.answer(question.epoch, *request)).await
            }
            Request::Merges(merges) => {
                Response::Merged(self.replica.merge(&view, merges, question.steady_ms).await)
            }
            Request::Retired1(never) | Request::Retired2(never) | Request::Retired3(never) => {
                match never {}
            }
            Request::Contexts(keys) => Response::Contexts(
                keys.iter()
                    .map(|(key, epoch)| self.replica.context(&view, key, *epoch))
                    .collect(),
            ),
            Request::Object { key } => self
                .replica
                .object(&key)
                .map_or_else(Response::Refused, Response::Object),
            Request::Forward(forwarded) => {
                self.replica.take_forward(from, &view, *forwarded, until)
            }
            Request::PageOfObjects { partition, after } => {
                Box::pin(
                    self.handoff
                        .handle_page(&view, from, partition, after, true),
                )
                .await
            }
            Request::PageOfDigests { partition, after } => {
                Box::pin(
                    self.handoff
                        .handle_page(&view, from, partition, after, false),
                )
                .await
            }
            Request::These { partition, keys } => {
                Box::pin(self.handoff.handle_objects_by_key(&view, partition, keys)).await
            }
            Request::Where { key } => self.replica.show(&view, &key),
            Request::Rows(request) => {
                Box::pin(self.keys.rows(&view, question.epoch, *request)).await
            }
            Request::Roots { partitions } => {
                Box::pin(self.repair.handle_roots(&view, from, &partitions)).await
            }
            Request::Trees { partition } => {
                Box::pin(self.repair.handle_trees(&view, from, partition)).await
            }
            Request::Range { partition, range } => {
                Box::pin(self.repair.handle_range(&view, from, partition, *range)).await
            }
            Request::DigestsOf { partition, keys } => {
                Box::pin(self.repair.handle_digests_by_key(&view, partition, keys)).await
            }
            Request::Changes { bucket, after } => {
                Box::pin(self.keys.tell_changes(from, bucket, after)).await
            }
            Request::Call(revision, call) => {
                Box::pin(self.objects.handle_forwarded_call(revision, *call)).await
            }
            Request::ScopedCall(revision, mut call, scope) => {
                call.once_scope = Some(scope);
                Box::pin(self.objects.handle_forwarded_call(revision, *call)).await
            }
            Request::Queue(id, asked) => Response::Queue(Box::new(
                Box::pin(self.queues.handle_request(id, asked)).await,
            )),
            Request::Snapshot(id, request) => {
                Box::pin(self.keys.handle_snapshot_request(id, request)).await
            }
            Request::Votes(asked) => {
                Box::pin(self.keys.strong().answer(asked, question.steady_ms)).await
            }
            Request::HandOver { key, request } => {
                Box::pin(self.keys.strong().take_over(&key, *request)).await
            }
            Request::Remember
            | Request::Diagnosis(_)
            | Request::Task(_)
            | Request::Lease { .. }
            | Request::SignedOff { .. }
            | Request::Sink(_) => Response::Refused(Why::NotYet),
            Request::Tombstones {
                partition,
                floor,
                tombstones,
            } => Box::pin(self.repair.tell_agreed(&view, partition, floor, tombstones)).await,
            Request::Purge {
                partition,
                floor,
                tombstones,
            } => Box::pin(self.repair.tell_removed(partition, floor, &tombstones)).await,
        }
    }

    /// Handles a one-way message of another node.
    pub fn hear(&self, from: NodeId, bytes: &[u8]) {
        if self.cluster.is_unsupported(from) {
            return;
        }

        match Notice::decode(bytes) {
            Ok(Notice::Ended { job, ended }) => self.cluster.forward_ended(job, from, ended),
            Ok(Notice::IAmHere { addresses }) => self.membership.hear_where(from, addresses),
            Ok(Notice::TheyAreHere { nodes }) => {
                nodes
                    .into_iter()
                    .take(PEERS_MAX)
                    .for_each(|(node, addresses)| self.membership.look_for(node, addresses));
            }
            Ok(Notice::Site(news)) => self.site.hear(*news),
            Ok(Notice::YouHad(remembered)) => self.durability.hear_loss(from, remembered),
            Ok(Notice::EarlierStart(start)) => self.restarts.exceed_start(start),
            Ok(Notice::LastWords { reason }) => self.ends.hear_last_words(from, reason),
            Err(error) => {
                tracing::debug!(%from, %error, "a word of another node is not understood")
            }
        }
    }

    /// Answers diagnostic requests in every state, because they are sent when something is wrong.
    async fn diagnose(&self, from: NodeId, request: DiagnosisRequest) -> DiagnosisResponse {
        match request {
            DiagnosisRequest::Crashes => self.crash_reports.find_crashes().await,
            DiagnosisRequest::Crash { id } => self.crash_reports.find_crash(&id).await,
            DiagnosisRequest::KeepCrash(report) => {
                self.crash_reports.keep_crash(from, &report.0).await
            }
            DiagnosisRequest::Inside => self.introspection.answer_inside().await,
            DiagnosisRequest::Lines(request) => self.log_search.find_lines(*request).await,
            DiagnosisRequest::LogEnd { log } => self.black_box.box_end(from, log).await,
            DiagnosisRequest::KeepLines { log, lines } => {
                self.black_box.keep_lines(from, log, lines).await
            }
            DiagnosisRequest::SetLevel {
                target,
                level,
                for_ms,
            } => self.log_search.set_level_here(&target, level, for_ms),
            DiagnosisRequest::Alarms => self.alarms.alarms_response(),
            DiagnosisRequest::LogTail { of, log, lines_max } => {
                self.black_box.log_tail(of, &log, lines_max).await
            }
            DiagnosisRequest::FindCrashes(search) => {
                self.crash_reports.search_crashes(&search).await
            }
            DiagnosisRequest::Activity { span_s, partitions } => {
                self.activities.activity_to_tell(span_s, partitions)
            }
            DiagnosisRequest::Boxes => self.black_box.answer_boxes().await,
            DiagnosisRequest::ReleasePiece { release, offset } => {
                self.updates.release_piece(release, offset).await
            }
            DiagnosisRequest::Timeline {
                of,
                since_ms,
                until_ms,
            } => {
                self.timeline
                    .timeline_response(of, since_ms, until_ms)
                    .await
            }
            DiagnosisRequest::Ask(question) => Box::pin(self.answer_question(from, question)).await,
        }
    }

    async fn answer_question(&self, from: NodeId, question: Question) -> DiagnosisResponse {
        match question {
            Question::Refusals => answer(&self.refusals.local_refusal_rows()),
            Question::Availability => answer(&self.availability.record()),
            Question::Backups => answer(&self.backups.local_status().await),
            Question::BackupChunk { name, offset } => {
                self.backups.handle_chunk_request(&name, offset).await
            }
            Question::FormResult { user, id } => answer(&self.form_results.take_local(&user, &id)),
            Question::PlannedPackage(sha256) => self.deployments.handle_package_request(&sha256),
            Question::CrashesSince(since_ms) => {
                answer(&self.crash_reports.local_reports_since(since_ms).await)
            }
            Question::KeyCounts(bucket) => answer(&self.skew.local_key_counts(bucket)),
            Question::S3Upload => answer(&self.s3_backups.announcement()),
            Question::Locks => answer(&self.configuration.locks()),
            Question::Outcomes(part) => answer(&self.trends.part(part)),
            Question::TrustedTime => answer(&self.clock.trusted_ms()),
            Question::TablesIntact { max_age_ms } => {
                answer(&self.repair.scrubber.are_tables_intact(max_age_ms))
            }
            Question::Dependencies => answer(&self.trends.local_dependencies()),
            Question::Devices(request) => self.fleets.last_seen.handle_peer_request(request).await,
            Question::Load => answer(&self.trends.own_load()),
            Question::CheckIn => answer(&self.hub.ledger.last_check_in()),
            Question::Contacts => answer(&self.contacts.here().await),
            Question::NewAuthority(sha256) => self.trust.give(from, sha256).await,
            Question::App(question) => self.app.handle_peer_request(question).await,
            Question::Test(group) => answer(&self.trials.here(&group).await),
            Question::Restart => self
                .restarts
                .restart_on_request()
                .await
                .map_or_else(DiagnosisResponse::Refused, |()| answer(&())),
        }
    }
}
