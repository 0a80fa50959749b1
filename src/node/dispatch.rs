//! Passes each message of another node to the subsystem that handles it.

use std::time::Duration;

use crate::Node;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{OPERATION_BUDGET, PEERS_MAX};
use ringfort_base::time::SteadyTime;
use ringfort_proto::control::history::HistoryMark;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::message::{
    Merge, Merged, Notice, Request, RequestFrame, Response, ResponseFrame, Why,
};
use ringfort_runtime::cluster::queries::answer;

pub(crate) mod inbox;

/// Whether a request is valid even if its frame names no single partition.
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

/// Whether a node handles this request even when it is not serving.
fn is_served_in_any_state(request: &Request) -> bool {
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

/// Whether a request copies data for a handoff. `Handoff` decides itself whether a node that is not
/// serving responds to it.
fn is_for_handoff(request: &Request) -> bool {
    matches!(
        request,
        Request::PageOfObjects { .. } | Request::PageOfDigests { .. } | Request::These { .. }
    )
}

/// When this node stops waiting on behalf of a request: after the time that the sender has left,
/// but at most [`OPERATION_BUDGET`].
fn request_deadline(frame: &RequestFrame) -> SteadyTime {
    SteadyTime::now() + Duration::from_millis(frame.left_ms).min(OPERATION_BUDGET)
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
    let response = match request {
        Ok(frame) => refusal(&frame.request),
        Err(_) => Response::Refused(Why::NotYet),
    };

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
    /// Handles a request of another node, and returns the encoded response.
    pub async fn handle_request(&self, from: NodeId, bytes: &[u8]) -> Vec<u8> {
        let (mark, bytes) = HistoryMark::split(bytes);
        let (partition, floor, response) = match RequestFrame::decode(bytes) {
            Ok(frame)
                if self.cluster.is_unsupported(from)
                    || !self.shares_history(mark, &frame).await =>
            {
                (None, 0, refusal(&frame.request))
            }
            Ok(frame) => {
                self.cluster.observe_stamp(frame.stamp);

                // Take the purge floor before anything is read, so that the response's data is at
                // least as new as the floor.
                let partition = frame.partition();
                let floor = partition.map_or(0, |partition| self.floor_for(partition, &frame));
                (partition, floor, self.dispatch(from, frame).await)
            }
            Err(error) => {
                tracing::debug!(%from, %error, "a request of another node is not understood");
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

    /// Whether the ids in a request mean the same on this node as on the sender. For a request
    /// about data, this node first waits until it has applied enough of the control log to compare
    /// the histories, and returns false if it cannot.
    async fn shares_history(&self, mark: Option<HistoryMark>, frame: &RequestFrame) -> bool {
        let has_ids = !matches!(frame.request, Request::Remember | Request::Diagnosis(_));
        let mark = match mark {
            Some(mark) if has_ids => mark,
            _ => return true,
        };

        let mut view = self.control.view();
        if view.index < mark.next && !is_served_in_any_state(&frame.request) {
            let deadline = request_deadline(frame);
            if !self.cluster.is_serving()
                || !Box::pin(self.control.wait_for_index(mark.next, deadline)).await
            {
                return false;
            }
            view = self.control.view();
        }

        !mark.contradicts(&view.state.sections.history, view.index)
    }

    /// Returns this node's purge floor for a partition. A request for objects first raises it,
    /// because the sender would not store objects that were read below its own floor.
    fn floor_for(&self, partition: PartitionId, frame: &RequestFrame) -> u64 {
        if matches!(
            frame.request,
            Request::These { .. } | Request::PageOfObjects { .. }
        ) {
            self.store.raise_floor(partition, frame.floor);
        }
        self.store.floor(partition)
    }

    /// Handles the requests that [`is_served_in_any_state`] accepts. The last branch is for
    /// `Request::Remember`.
    async fn dispatch_in_any_state(&self, from: NodeId, request: Request) -> Response {
        if let Request::Diagnosis(request) = request {
            Response::Diagnosis(Box::new(
                self.handle_diagnosis_request(from, *request).await,
            ))
        } else if let Request::Task(request) = request {
            Response::Task(Box::new(self.tasks.handle_request(*request).await))
        } else if let Request::Sink(request) = request {
            Response::Sink(Box::new(self.sinks.handle_request(*request).await))
        } else if let Request::Lease { job, ask } = request {
            Response::Lease(self.cache.handle_request(job, ask).await)
        } else if let Request::SignedOff { bucket, id } = request {
            self.presence.signed_off(bucket, &id);
            Response::Received
        } else {
            self.durability.remembered(from)
        }
    }

    /// Checks that this node can serve a request, and passes it to its subsystem.
    ///
    /// The futures of rare requests are boxed, because every read and write allocates and moves a
    /// future as large as the largest branch.
    #[expect(clippy::too_many_lines, reason = "a list: one arm for each request")]
    async fn dispatch(&self, from: NodeId, frame: RequestFrame) -> Response {
        if is_served_in_any_state(&frame.request) {
            return Box::pin(self.dispatch_in_any_state(from, frame.request)).await;
        }

        let partition = frame.partition();
        if partition.is_none() && !spans_partitions(&frame.request) {
            return Response::Refused(Why::NotYet);
        }

        let deadline = request_deadline(&frame);
        let may_respond = self.cluster.is_serving()
            || (is_for_handoff(&frame.request) && frame.view <= self.control.view().index);
        // A request from a newer view waits until this node has that view.
        if !may_respond || !self.control.wait_for_index(frame.view, deadline).await {
            return refusal(&frame.request);
        }

        let view = self.control.view();
        if partition.is_some_and(|partition| view.assignment(partition).is_over(frame.epoch)) {
            return Response::Refused(Why::Stale);
        }

        match frame.request {
            Request::Merge { key, object, round } => {
                let merges = vec![Merge {
                    key,
                    object,
                    epoch: frame.epoch,
                    floor: frame.floor,
                }];
                let merged = self
                    .replica
                    .merge(&view, merges, frame.steady_ms)
                    .await
                    .pop();
                merged.unwrap_or(Merged::Refused).response(round)
            }
            Request::Index(request) => {
                Box::pin(self.indexes.handle_request(frame.epoch, *request)).await
            }
            Request::Merges(merges) => {
                Response::Merged(self.replica.merge(&view, merges, frame.steady_ms).await)
            }
            Request::Retired1(never) | Request::Retired2(never) | Request::Retired3(never) => {
                match never {}
            }
            Request::Contexts(keys) => Response::Contexts(
                keys.iter()
                    .map(|(key, epoch)| self.replica.context(&view, key, *epoch))
                    .collect(),
            ),
            Request::Object { key } => match self.replica.object(&key) {
                Ok(object) => Response::Object(object),
                Err(reason) => Response::Refused(reason),
            },
            Request::Forward(forwarded) => self
                .replica
                .handle_forwarded_write(from, &view, *forwarded, deadline),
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
            Request::Rows(request) => Box::pin(self.keys.rows(&view, frame.epoch, *request)).await,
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
                Box::pin(self.keys.handle_changes_request(from, bucket, after)).await
            }
            Request::Call(revision, call) => {
                Box::pin(self.objects.handle_forwarded_call(revision, *call)).await
            }
            Request::ScopedCall(revision, mut call, scope) => {
                call.once_scope = Some(scope);
                Box::pin(self.objects.handle_forwarded_call(revision, *call)).await
            }
            Request::Queue(id, request) => Response::Queue(Box::new(
                Box::pin(self.queues.handle_request(id, request)).await,
            )),
            Request::Snapshot(id, request) => {
                Box::pin(self.keys.handle_snapshot_request(id, request)).await
            }
            Request::Votes(request) => {
                Box::pin(self.keys.strong().answer(request, frame.steady_ms)).await
            }
            Request::HandOver { key, request } => {
                Box::pin(self.keys.strong().take_over(&key, *request)).await
            }
            // `dispatch_in_any_state` has handled these above.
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
            } => {
                Box::pin(
                    self.repair
                        .handle_purge_proposal(&view, partition, floor, tombstones),
                )
                .await
            }
            Request::Purge {
                partition,
                floor,
                tombstones,
            } => {
                Box::pin(
                    self.repair
                        .handle_purge_commit(partition, floor, &tombstones),
                )
                .await
            }
        }
    }

    /// Handles a one-way message of another node.
    pub fn handle_notice(&self, from: NodeId, bytes: &[u8]) {
        if self.cluster.is_unsupported(from) {
            return;
        }

        match Notice::decode(bytes) {
            Ok(Notice::Ended { job, ended }) => self.cluster.forward_ended(job, from, ended),
            Ok(Notice::IAmHere { addresses }) => {
                self.membership.handle_address_notice(from, addresses)
            }
            Ok(Notice::TheyAreHere { nodes }) => {
                for (node, addresses) in nodes.into_iter().take(PEERS_MAX) {
                    self.membership.dial_at(node, addresses);
                }
            }
            Ok(Notice::Site(news)) => self.site.handle_news(*news),
            Ok(Notice::YouHad(remembered)) => self.durability.handle_loss_notice(from, remembered),
            Ok(Notice::EarlierStart(start)) => self.restarts.exceed_start(start),
            Ok(Notice::LastWords { reason }) => self.ends.handle_last_words(from, reason),
            Err(error) => {
                tracing::debug!(%from, %error, "a word of another node is not understood")
            }
        }
    }

    /// Handles a diagnostic request. A node does so in every state, because these requests are sent
    /// when something is wrong.
    async fn handle_diagnosis_request(
        &self,
        from: NodeId,
        request: DiagnosisRequest,
    ) -> DiagnosisResponse {
        match request {
            DiagnosisRequest::Crashes => self.crash_reports.find_crashes().await,
            DiagnosisRequest::Crash { id } => self.crash_reports.find_crash(&id).await,
            DiagnosisRequest::KeepCrash(report) => {
                self.crash_reports.keep_crash(from, &report.0).await
            }
            DiagnosisRequest::Inside => self.introspection.handle_report_request().await,
            DiagnosisRequest::Lines(request) => self.log_search.find_lines(*request).await,
            DiagnosisRequest::LogEnd { log } => self.black_box.handle_log_end(from, log).await,
            DiagnosisRequest::KeepLines { log, lines } => {
                self.black_box.handle_keep_lines(from, log, lines).await
            }
            DiagnosisRequest::SetLevel {
                target,
                level,
                for_ms,
            } => self.log_search.set_local_level(&target, level, for_ms),
            DiagnosisRequest::Alarms => self.alarms.alarms_response(),
            DiagnosisRequest::LogTail { of, log, lines_max } => {
                self.black_box.log_tail(of, &log, lines_max).await
            }
            DiagnosisRequest::FindCrashes(search) => {
                self.crash_reports.search_crashes(&search).await
            }
            DiagnosisRequest::Activity { span_s, partitions } => {
                self.activities.activity_response(span_s, partitions)
            }
            DiagnosisRequest::Boxes => self.black_box.boxes_response().await,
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
            DiagnosisRequest::Ask(query) => {
                Box::pin(self.handle_diagnostic_query(from, query)).await
            }
        }
    }

    async fn handle_diagnostic_query(
        &self,
        from: NodeId,
        query: DiagnosisQuery,
    ) -> DiagnosisResponse {
        match query {
            DiagnosisQuery::Refusals => answer(&self.refusals.local_refusal_rows()),
            DiagnosisQuery::Availability => answer(&self.availability.record()),
            DiagnosisQuery::Backups => answer(&self.backups.local_status().await),
            DiagnosisQuery::BackupChunk { name, offset } => {
                self.backups.handle_chunk_request(&name, offset).await
            }
            DiagnosisQuery::FormResult { user, id } => {
                answer(&self.form_results.take_local(&user, &id))
            }
            DiagnosisQuery::PlannedPackage(sha256) => {
                self.deployments.handle_package_request(&sha256)
            }
            DiagnosisQuery::CrashesSince(since_ms) => {
                answer(&self.crash_reports.local_reports_since(since_ms).await)
            }
            DiagnosisQuery::KeyCounts(bucket) => answer(&self.skew.local_key_counts(bucket)),
            DiagnosisQuery::S3Upload => answer(&self.s3_backups.announcement()),
            DiagnosisQuery::Locks => answer(&self.configuration.locks()),
            DiagnosisQuery::Outcomes(part) => answer(&self.trends.part(part)),
            DiagnosisQuery::TrustedTime => answer(&self.clock.trusted_ms()),
            DiagnosisQuery::TablesIntact { max_age_ms } => {
                answer(&self.repair.scrubber.are_tables_intact(max_age_ms))
            }
            DiagnosisQuery::Dependencies => answer(&self.trends.local_dependencies()),
            DiagnosisQuery::Devices(request) => {
                self.fleets.last_seen.handle_peer_request(request).await
            }
            DiagnosisQuery::Load => answer(&self.trends.own_load()),
            DiagnosisQuery::CheckIn => answer(&self.hub.ledger.last_check_in()),
            DiagnosisQuery::Contacts => answer(&self.contacts.local_contacts().await),
            DiagnosisQuery::NewAuthority(sha256) => {
                self.trust.handle_new_authority_request(from, sha256).await
            }
            DiagnosisQuery::App(request) => self.app.handle_peer_request(request).await,
            DiagnosisQuery::Test(group) => answer(&self.trials.test_locally(&group).await),
            DiagnosisQuery::Restart => match self.restarts.restart_on_request().await {
                Ok(()) => answer(&()),
                Err(reason) => DiagnosisResponse::Refused(reason.to_string()),
            },
        }
    }
}
