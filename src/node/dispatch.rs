//! Passes each message from another node to the subsystem that handles it.

use std::time::Duration;

use crate::Node;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{OPERATION_BUDGET, PEERS_MAX};
use ringfort_base::time::MonotonicTime;
use ringfort_proto::control::history::HistoryMark;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::message::{
    Merge, MergeResult, Notice, RefusalReason, Request, RequestFrame, Response, ResponseFrame,
};
use ringfort_runtime::cluster::queries::json_response;

pub(crate) mod inbox;

/// Whether this kind of request may cover several partitions. Any other data request must name its
/// partition.
fn spans_partitions(request: &Request) -> bool {
    matches!(
        request,
        Request::Rows(_)
            | Request::MerkleRoots { .. }
            | Request::Merges(_)
            | Request::Changes { .. }
            | Request::Paxos(_)
            | Request::ForwardProposal { .. }
            | Request::Index(_)
            | Request::Contexts(_)
            | Request::CallObject(..)
            | Request::ScopedCall(..)
            | Request::Queue(..)
            | Request::Snapshot(..)
    )
}

/// Whether a node handles this request even while it does not serve data, as during startup or
/// recovery.
fn is_served_in_any_state(request: &Request) -> bool {
    matches!(
        request,
        Request::LastSeenPositions
            | Request::Diagnosis(_)
            | Request::Task(_)
            | Request::Lease { .. }
            | Request::PresenceRemoved { .. }
            | Request::Sink(_)
    )
}

/// Whether a request copies data for a handoff (the move of a partition to a new owner). A node
/// handles such a request even while it serves no other data, provided that its control state (the
/// metadata that Raft replicates) is at least as new as the sender's.
fn is_for_handoff(request: &Request) -> bool {
    matches!(
        request,
        Request::PageOfObjects { .. }
            | Request::PageOfDigests { .. }
            | Request::ObjectsByKey { .. }
    )
}

/// The deadline for handling a request: now plus the sender's remaining timeout, which is capped at
/// [`OPERATION_BUDGET`].
fn request_deadline(frame: &RequestFrame) -> MonotonicTime {
    MonotonicTime::now() + Duration::from_millis(frame.time_left_ms).min(OPERATION_BUDGET)
}

/// The response of a node that cannot handle a request now.
fn refusal_for(request: &Request) -> Response {
    if let Request::Merges(merges) = request {
        return Response::Merged(vec![MergeResult::Refused; merges.len()]);
    }
    Response::Refused(RefusalReason::Unavailable)
}

/// The response of a node that is still opening its data. The refusal shows the sender that the
/// request had no effect.
fn refusal_while_starting(bytes: &[u8]) -> Vec<u8> {
    let decode_result = RequestFrame::decode(HistoryMark::split(bytes).1);
    let response = match decode_result {
        Ok(frame) => refusal_for(&frame.request),
        Err(_) => Response::Refused(RefusalReason::Unavailable),
    };

    let monotonic_ms = MonotonicTime::now().as_millis();
    ResponseFrame {
        view_index: 0,
        monotonic_ms,
        durable_positions: None,
        purge_floor: 0,
        highest_purged_stamp: None,
        log_stamp: 0,
        response,
    }
    .encode()
}

impl Node {
    /// Handles a request from another node, and returns the encoded response.
    pub async fn handle_request(&self, sender: NodeId, bytes: &[u8]) -> Vec<u8> {
        let (history_mark, bytes) = HistoryMark::split(bytes);
        let (partition, purge_floor, response) = match RequestFrame::decode(bytes) {
            Ok(frame)
                if self.cluster.runs_unsupported_release(sender)
                    || !self.shares_history(history_mark, &frame).await =>
            {
                (None, 0, refusal_for(&frame.request))
            }
            Ok(frame) => {
                self.cluster.observe_log_timestamp(frame.log_stamp);

                // The response reports the purge floor, up to which tombstones were purged. Read
                // the floor before the data. Otherwise, after a concurrent purge, the response
                // could report a higher floor than the one in effect when the data was read.
                let partition = frame.partition();
                let purge_floor = partition.map_or(0, |partition| {
                    self.raise_and_get_purge_floor(partition, &frame)
                });
                (partition, purge_floor, self.dispatch(sender, frame).await)
            }
            Err(error) => {
                tracing::debug!(from = %sender, %error, "a request of another node is not understood");
                (None, 0, Response::Refused(RefusalReason::Unavailable))
            }
        };

        let view_index = self.control.view().index;
        let monotonic_ms = MonotonicTime::now().as_millis();
        let durable_positions = self.durability.durable_positions();
        let highest_purged_stamp =
            partition.and_then(|partition| self.store.highest_purged_timestamp(partition));
        ResponseFrame {
            view_index,
            monotonic_ms,
            durable_positions,
            purge_floor,
            highest_purged_stamp,
            log_stamp: self.cluster.log_timestamp(),
            response,
        }
        .encode()
    }

    /// Whether this node and the sender have the same history of the control state (the metadata
    /// that Raft replicates). Histories can diverge after a disaster recovery. An id in the
    /// request, such as a bucket id, may then mean different things on the two nodes.
    ///
    /// `history_mark` identifies the sender's history. Returns true if there is no mark, or if the
    /// request cannot contain such ids. For a data request, this node must first apply the Raft log
    /// up to the mark. If it is behind, it waits until the request's deadline, and returns false if
    /// it has not caught up. A node that is not serving returns false without waiting.
    async fn shares_history(
        &self,
        history_mark: Option<HistoryMark>,
        frame: &RequestFrame,
    ) -> bool {
        let may_contain_ids = !matches!(
            frame.request,
            Request::LastSeenPositions | Request::Diagnosis(_)
        );
        let history_mark = match history_mark {
            Some(history_mark) if may_contain_ids => history_mark,
            _ => return true,
        };

        let mut view = self.control.view();
        if view.index < history_mark.end_index && !is_served_in_any_state(&frame.request) {
            let deadline = request_deadline(frame);
            if !self.cluster.is_serving()
                || !Box::pin(
                    self.control
                        .wait_for_index(history_mark.end_index, deadline),
                )
                .await
            {
                return false;
            }
            view = self.control.view();
        }

        !history_mark.contradicts(&view.state.sections.history, view.index)
    }

    /// Returns the partition's purge floor, up to which this node has purged tombstones. If the
    /// request fetches objects, the floor is first raised to the sender's, because the sender
    /// discards objects from a node with a lower floor.
    fn raise_and_get_purge_floor(&self, partition: PartitionId, frame: &RequestFrame) -> u64 {
        if matches!(
            frame.request,
            Request::ObjectsByKey { .. } | Request::PageOfObjects { .. }
        ) {
            self.store.raise_purge_floor(partition, frame.purge_floor);
        }
        self.store.purge_floor(partition)
    }

    /// Handles the requests that [`is_served_in_any_state`] accepts. The final `else` branch
    /// handles `Request::LastSeenPositions`.
    async fn dispatch_in_any_state(&self, sender: NodeId, request: Request) -> Response {
        if let Request::Diagnosis(request) = request {
            Response::Diagnosis(Box::new(
                self.handle_diagnosis_request(sender, *request).await,
            ))
        } else if let Request::Task(request) = request {
            Response::Task(Box::new(self.tasks.handle_request(*request).await))
        } else if let Request::Sink(request) = request {
            Response::Sink(Box::new(self.sinks.handle_request(*request).await))
        } else if let Request::Lease {
            computation_id,
            lease_action,
        } = request
        {
            Response::Lease(
                self.cache
                    .handle_lease_request(computation_id, lease_action)
                    .await,
            )
        } else if let Request::PresenceRemoved { bucket, id } = request {
            self.presence.record_sign_off(bucket, &id);
            Response::Received
        } else {
            self.durability.last_seen_positions(sender)
        }
    }

    /// Checks that this node can serve a request, and passes the request to the responsible
    /// subsystem.
    ///
    /// The futures of rare requests are boxed. Otherwise they would enlarge this function's future,
    /// which every read and write allocates and moves.
    #[expect(clippy::too_many_lines, reason = "a list: one arm for each request")]
    async fn dispatch(&self, sender: NodeId, frame: RequestFrame) -> Response {
        if is_served_in_any_state(&frame.request) {
            return Box::pin(self.dispatch_in_any_state(sender, frame.request)).await;
        }

        let partition = frame.partition();
        if partition.is_none() && !spans_partitions(&frame.request) {
            return Response::Refused(RefusalReason::Unavailable);
        }

        let deadline = request_deadline(&frame);
        let can_serve = self.cluster.is_serving()
            || (is_for_handoff(&frame.request) && frame.view_index <= self.control.view().index);
        // If the sender has a newer view of the control state, wait until this node has caught up.
        if !can_serve
            || !self
                .control
                .wait_for_index(frame.view_index, deadline)
                .await
        {
            return refusal_for(&frame.request);
        }

        let view = self.control.view();
        if partition.is_some_and(|partition| view.assignment(partition).is_stale_epoch(frame.epoch))
        {
            return Response::Refused(RefusalReason::StaleEpoch);
        }

        match frame.request {
            Request::Merge { key, object, round } => {
                let merges = vec![Merge {
                    key,
                    object,
                    epoch: frame.epoch,
                    purge_floor: frame.purge_floor,
                }];
                let merge_result = self
                    .replica
                    .merge(&view, merges, frame.monotonic_ms)
                    .await
                    .pop();
                merge_result
                    .unwrap_or(MergeResult::Refused)
                    .into_response(round)
            }
            Request::Index(request) => {
                Box::pin(self.indexes.handle_request(frame.epoch, *request)).await
            }
            Request::Merges(merges) => {
                Response::Merged(self.replica.merge(&view, merges, frame.monotonic_ms).await)
            }
            Request::Retired1(never) | Request::Retired2(never) | Request::Retired3(never) => {
                match never {}
            }
            Request::Contexts(keys) => Response::Contexts(
                keys.iter()
                    .map(|(key, epoch)| self.replica.read_context(&view, key, *epoch))
                    .collect(),
            ),
            Request::Object { key } => match self.replica.read_object(&key) {
                Ok(object) => Response::Object(object),
                Err(reason) => Response::Refused(reason),
            },
            Request::Forward(forwarded) => self
                .replica
                .handle_forwarded_write(sender, &view, *forwarded, deadline),
            Request::PageOfObjects {
                partition,
                after_key,
            } => {
                Box::pin(
                    self.handoff
                        .handle_page_request(&view, sender, partition, after_key, true),
                )
                .await
            }
            Request::PageOfDigests {
                partition,
                after_key,
            } => {
                Box::pin(
                    self.handoff
                        .handle_page_request(&view, sender, partition, after_key, false),
                )
                .await
            }
            Request::ObjectsByKey { partition, keys } => {
                Box::pin(self.handoff.handle_objects_by_key(&view, partition, keys)).await
            }
            Request::ReplicaSummary { key } => self.replica.report_key_summary(&view, &key),
            Request::Rows(request) => {
                Box::pin(self.kv.handle_rows_request(&view, frame.epoch, *request)).await
            }
            Request::MerkleRoots { partitions } => {
                Box::pin(self.repair.handle_roots_request(&view, sender, &partitions)).await
            }
            Request::MerkleTrees { partition } => {
                Box::pin(self.repair.handle_trees_request(&view, sender, partition)).await
            }
            Request::CompareRange { partition, range } => {
                Box::pin(
                    self.repair
                        .handle_range_checksum(&view, sender, partition, *range),
                )
                .await
            }
            Request::DigestsByKey { partition, keys } => {
                Box::pin(self.repair.handle_digests_by_key(&view, partition, keys)).await
            }
            Request::Changes {
                bucket,
                cursor: after_key,
            } => Box::pin(self.kv.handle_changes_request(sender, bucket, after_key)).await,
            Request::CallObject(revision, call) => {
                Box::pin(self.objects.handle_forwarded_call(revision, *call)).await
            }
            Request::ScopedCall(revision, mut call, scope) => {
                call.once_scope = Some(scope);
                Box::pin(self.objects.handle_forwarded_call(revision, *call)).await
            }
            Request::Queue(bucket_id, request) => Response::Queue(Box::new(
                Box::pin(self.queues.handle_request(bucket_id, request)).await,
            )),
            Request::Snapshot(snapshot_id, request) => {
                Box::pin(self.kv.handle_snapshot_request(snapshot_id, request)).await
            }
            Request::Paxos(request) => {
                Box::pin(
                    self.kv
                        .strong()
                        .handle_vote_requests(request, frame.monotonic_ms),
                )
                .await
            }
            Request::ForwardProposal { key, request } => {
                Box::pin(self.kv.strong().handle_forwarded_request(&key, *request)).await
            }
            // `dispatch_in_any_state` has handled these above.
            Request::LastSeenPositions
            | Request::Diagnosis(_)
            | Request::Task(_)
            | Request::Lease { .. }
            | Request::PresenceRemoved { .. }
            | Request::Sink(_) => Response::Refused(RefusalReason::Unavailable),
            Request::CheckTombstones {
                partition,
                purge_floor,
                tombstones,
            } => {
                Box::pin(self.repair.handle_purge_proposal(
                    &view,
                    partition,
                    purge_floor,
                    tombstones,
                ))
                .await
            }
            Request::Purge {
                partition,
                purge_floor,
                tombstones,
            } => {
                Box::pin(
                    self.repair
                        .handle_purge_commit(partition, purge_floor, &tombstones),
                )
                .await
            }
        }
    }

    /// Handles a one-way message from another node.
    pub fn handle_notice(&self, sender: NodeId, bytes: &[u8]) {
        if self.cluster.runs_unsupported_release(sender) {
            return;
        }

        match Notice::decode(bytes) {
            Ok(Notice::WriteEnded { write_id, outcome }) => self
                .cluster
                .deliver_forward_result(write_id, sender, outcome),
            Ok(Notice::AnnounceAddresses { addresses }) => {
                self.membership.handle_address_notice(sender, addresses)
            }
            Ok(Notice::KnownAddresses { nodes }) => {
                for (node, addresses) in nodes.into_iter().take(PEERS_MAX) {
                    self.membership.add_dial_addresses(node, addresses);
                }
            }
            Ok(Notice::Site(site_update)) => self.second_site.handle_broadcast(*site_update),
            Ok(Notice::DataLossDetected(positions)) => {
                self.durability.handle_loss_notice(sender, positions)
            }
            Ok(Notice::EarlierIncarnation(incarnation)) => {
                self.restarts.restart_above_incarnation(incarnation)
            }
            Ok(Notice::Exiting { reason }) => self.peer_exits.handle_exit_notice(sender, reason),
            Err(error) => {
                tracing::debug!(from = %sender, %error, "a word of another node is not understood")
            }
        }
    }

    /// Handles a diagnostic request. Such requests are answered even while the node is not serving,
    /// because they are sent when something is wrong.
    async fn handle_diagnosis_request(
        &self,
        sender: NodeId,
        request: DiagnosisRequest,
    ) -> DiagnosisResponse {
        match request {
            DiagnosisRequest::ListCrashes => self.crash_reports.local_crash_summaries().await,
            DiagnosisRequest::Crash { id } => self.crash_reports.local_crash_report(&id).await,
            DiagnosisRequest::StoreCrash(report) => {
                self.crash_reports
                    .store_peer_report(sender, &report.0)
                    .await
            }
            DiagnosisRequest::Internals => self.introspection.handle_report_request().await,
            DiagnosisRequest::Lines(request) => self.log_search.find_lines(*request).await,
            DiagnosisRequest::LogEnd { log } => self.black_box.handle_log_end(sender, log).await,
            DiagnosisRequest::StoreLines { log, lines } => {
                self.black_box.handle_store_lines(sender, log, lines).await
            }
            DiagnosisRequest::SetLevel {
                target,
                level,
                duration_ms,
            } => self.log_search.set_local_level(&target, level, duration_ms),
            DiagnosisRequest::Alarms => self.alarms.alarms_response(),
            DiagnosisRequest::LogTail {
                source_node,
                log,
                lines_max,
            } => self.black_box.log_tail(source_node, &log, lines_max).await,
            DiagnosisRequest::FindCrashes(search) => {
                self.crash_reports.search_crashes(&search).await
            }
            DiagnosisRequest::Activity { span_s, partitions } => self
                .activity_collector
                .activity_response(span_s, partitions),
            DiagnosisRequest::BlackBoxes => self.black_box.boxes_response().await,
            DiagnosisRequest::ReleaseChunk { release, offset } => {
                self.upgrades.read_release_chunk(release, offset).await
            }
            DiagnosisRequest::Timeline {
                source_node,
                since_ms,
                until_ms,
            } => {
                self.timeline
                    .timeline_response(source_node, since_ms, until_ms)
                    .await
            }
            DiagnosisRequest::Query(query) => {
                Box::pin(self.handle_diagnosis_query(sender, query)).await
            }
        }
    }

    async fn handle_diagnosis_query(
        &self,
        sender: NodeId,
        query: DiagnosisQuery,
    ) -> DiagnosisResponse {
        match query {
            DiagnosisQuery::Refusals => json_response(&self.refusals.local_refusal_rows()),
            DiagnosisQuery::Availability => json_response(&self.availability.local_record()),
            DiagnosisQuery::Backups => json_response(&self.backups.local_status().await),
            DiagnosisQuery::BackupChunk { name, offset } => {
                self.backups.handle_chunk_request(&name, offset).await
            }
            DiagnosisQuery::BackupBases => json_response(&self.backups.local_bases().await),
            DiagnosisQuery::BackupChain(base_name) => {
                self.backups.handle_chain_request(&base_name).await
            }
            DiagnosisQuery::StandbyError => json_response(&self.standby.last_error()),
            DiagnosisQuery::IsTermConfirmed => json_response(&self.control.is_term_confirmed()),
            DiagnosisQuery::RemoveChangedKeys {
                page_number,
                view_index,
                layout_version,
            } => {
                self.standby
                    .handle_removal_request(page_number, view_index, layout_version)
                    .await
            }
            DiagnosisQuery::FormResult { user, id } => {
                json_response(&self.form_results.take_local(&user, &id))
            }
            DiagnosisQuery::PlannedPackage(sha256) => {
                self.deployments.handle_package_request(&sha256)
            }
            DiagnosisQuery::CrashesSince(since_ms) => {
                json_response(&self.crash_reports.local_reports_since(since_ms).await)
            }
            DiagnosisQuery::KeyCounts(bucket) => {
                json_response(&self.key_skew.local_key_counts(bucket))
            }
            DiagnosisQuery::S3Upload => json_response(&self.s3_backups.announcement()),
            DiagnosisQuery::SettingOverrides => {
                json_response(&self.configuration.local_overrides())
            }
            DiagnosisQuery::OutcomeHistoryPart(part) => {
                json_response(&self.trends.history_part(part))
            }
            DiagnosisQuery::TrustedTime => json_response(&self.clock.trusted_ms()),
            DiagnosisQuery::TablesIntact { max_age_ms } => {
                json_response(&self.repair.scrubber.are_tables_intact(max_age_ms))
            }
            DiagnosisQuery::Dependencies => json_response(&self.trends.local_dependencies()),
            DiagnosisQuery::Devices(request) => {
                self.fleets.last_seen.handle_peer_request(request).await
            }
            DiagnosisQuery::Load => json_response(&self.trends.local_load()),
            DiagnosisQuery::LastCheckIn => json_response(&self.vendor_hub.ledger.last_check_in()),
            DiagnosisQuery::OutboundAddresses => {
                json_response(&self.outbound_addresses.local_contacts().await)
            }
            DiagnosisQuery::NewCa(sha256) => {
                self.trust
                    .handle_new_authority_request(sender, sha256)
                    .await
            }
            DiagnosisQuery::App(request) => self.app.handle_peer_request(request).await,
            DiagnosisQuery::TestSettings(group) => {
                json_response(&self.settings_tester.test_locally(&group).await)
            }
            DiagnosisQuery::Restart => match self.restarts.restart_on_request().await {
                Ok(()) => json_response(&()),
                Err(reason) => DiagnosisResponse::Refused(reason.to_string()),
            },
        }
    }
}
