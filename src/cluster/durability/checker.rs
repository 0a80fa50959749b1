//! Detects and repairs the loss of acknowledged writes on this node. The parent module states the
//! invariants.
//!
//! A check asks the peers which journal positions they last saw from this node. It verifies the
//! data journal and the control (Raft) journal against those positions.
//!
//! After a loss, each check also takes the next recovery step. Lost data is copied back from other
//! nodes, which is called a *refill*. After a loss in the control journal, the node votes again
//! only once it has caught up with the Raft leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::durability::{ALL_PEERS_TIMEOUT, Durability};
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_REPORT_RETRY_DELAY;
use ringfort_base::rng;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_control::consensus::Consensus as _;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::access::audit::{Attribution, Via};
use ringfort_proto::cluster::durability::{JournalVerdict, VoteGuard, refilled_journal_id};
use ringfort_proto::control::Command;
use ringfort_proto::control::members::ClusterChange;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::random::random_u64;
use ringfort_store::marks::Marks;
use ringfort_store::memory::{JournalState, Loss};

/// The timeout of a request for the journal positions that a peer last saw. It is short, because
/// the peer responds from memory.
const PEER_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of the durability task between its checks.
pub struct DurabilityChecker {
    durability: Arc<Durability>,
    /// A refill proceeds only if this node's last contact with the Raft leader is later than this
    /// time. Without such a contact, its copy of the cluster metadata may be stale.
    leader_contact_required_after: Instant,
    loss_reported_at: Option<Instant>,
    safe_term_requested_at: Option<Instant>,
    /// The other Raft voters, according to a peer with a newer Raft log. After a forced recovery of
    /// the Raft group, this node's own voter list may be outdated, because this node accepts no log
    /// entries until its control journal is verified.
    newer_voters: Option<BTreeSet<NodeId>>,
    voters_requested_at: Option<Instant>,
}

impl DurabilityChecker {
    pub(super) fn new(durability: Arc<Durability>) -> Self {
        Self {
            durability,
            leader_contact_required_after: time::mono(),
            loss_reported_at: None,
            safe_term_requested_at: None,
            newer_voters: None,
            voters_requested_at: Some(time::mono()),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        let pending_checks = self.durability.pending_checks.lock();
        pending_checks.data.is_none()
            && pending_checks.control.is_none()
            && self.durability.cluster.has_all_acknowledged_data()
            && self.durability.control.raft.vote_guard() == VoteGuard::Unrestricted
    }

    pub(super) async fn check(&mut self) -> Result<(), NodeError> {
        self.query_peers().await;
        self.verify_data_journal().await?;
        self.verify_control_journal().await?;
        self.recover_right_to_vote().await?;
        self.advance_refill().await
    }

    /// Requests the journal positions that each peer last saw from this node. Skips the peers that
    /// have already responded.
    async fn query_peers(&self) {
        let pending_peers: Vec<NodeId> = {
            let pending_checks = self.durability.pending_checks.lock();
            let is_pending = |node: &NodeId| {
                [&pending_checks.data, &pending_checks.control]
                    .into_iter()
                    .flatten()
                    .any(|check| !check.has_response_from(*node))
            };
            self.all_peers().into_iter().filter(is_pending).collect()
        };

        let durability = &self.durability;
        let query = async |peer: NodeId| {
            let time_left_ms = time::millis(PEER_REQUEST_TIMEOUT);
            let monotonic_ms = MonotonicTime::now().as_millis();
            let log_timestamp = durability.cluster.log_timestamp();
            let frame = RequestFrame {
                epoch: 0,
                view_index: 0,
                monotonic_ms,
                time_left_ms,
                purge_floor: 0,
                log_stamp: log_timestamp,
                request: Request::LastSeenPositions,
            };
            let response = durability
                .cluster
                .send_request(peer, Lane::Foreground, frame.encode(), PEER_REQUEST_TIMEOUT)
                .await;
            match response {
                Ok(ResponseFrame {
                    response: Response::LastSeenPositions(last_seen),
                    ..
                }) => Some((peer, last_seen)),
                Ok(_) | Err(_) => None,
            }
        };

        let responses = join_all(pending_peers.into_iter().map(query)).await;
        for (peer, last_seen) in responses.into_iter().flatten() {
            let mut pending_checks = self.durability.pending_checks.lock();
            if let Some(check) = &mut pending_checks.data {
                check.record_report(
                    peer,
                    last_seen.data.map(|recorded| recorded.position).as_ref(),
                );
            }
            if let Some(check) = &mut pending_checks.control {
                check.record_report(
                    peer,
                    last_seen.control.map(|recorded| recorded.position).as_ref(),
                );
            }
        }
    }

    fn all_peers(&self) -> BTreeSet<NodeId> {
        let state = self.durability.control.state();
        let local_node = self.durability.cluster.identity.node;
        let mut peers: BTreeSet<NodeId> = state
            .members
            .keys()
            .copied()
            .filter(|id| state.member(*id).is_some())
            .collect();
        peers.extend(self.durability.control.raft.voters());
        peers.extend(self.newer_voters.iter().flatten());
        peers.remove(&local_node);
        peers
    }

    async fn verify_data_journal(&self) -> Result<(), NodeError> {
        let view = self.durability.control.view();
        let mut other_owners = view
            .state
            .layout
            .co_owners_of(self.durability.cluster.identity.node);
        // The check does not wait for a removed node, because an operator decided to continue
        // without that node.
        other_owners.retain(|node| view.state.member(*node).is_some());

        let verdict = self
            .durability
            .pending_checks
            .lock()
            .data
            .as_ref()
            .map(|check| check.verdict(&other_owners, MonotonicTime::now().as_millis()));

        match verdict {
            None | Some(JournalVerdict::Wait) => {}
            Some(JournalVerdict::Intact) => {
                self.durability
                    .mark_verified(|saved| &mut saved.data_journal)
                    .await?;

                let mut pending_checks = self.durability.pending_checks.lock();
                // A peer may have reported lost writes while the verdict was being saved.
                if pending_checks.data.as_ref().is_some_and(|check| {
                    check.verdict(&other_owners, MonotonicTime::now().as_millis())
                        != JournalVerdict::Intact
                }) {
                    return Ok(());
                }

                pending_checks.data = None;
                self.durability.cluster.set_has_all_acknowledged_data(true);
                tracing::info!("the others know of nothing that this node has not");
            }
            Some(JournalVerdict::LostWrites(gap)) => {
                let description = format!("the journal {}", gap.describe());
                tracing::error!(
                    why = description,
                    "this node has lost what it had acked; it gets it back from the others before it serves"
                );

                let loss = Loss {
                    description,
                    has_refill_begun: false,
                };
                self.durability
                    .update_saved_state(|saved| saved.loss = Some(loss))
                    .await?;
                self.durability.pending_checks.lock().data = None;
            }
        }
        Ok(())
    }

    async fn verify_control_journal(&mut self) -> Result<(), NodeError> {
        let local_node = self.durability.cluster.identity.node;
        let raft_group = &self.durability.control.raft;
        let other_voters: BTreeSet<NodeId> = match &self.newer_voters {
            Some(voters) => voters.clone(),
            None => raft_group
                .voters()
                .into_iter()
                .filter(|node| *node != local_node)
                .collect(),
        };

        let verdict = self
            .durability
            .pending_checks
            .lock()
            .control
            .as_ref()
            .map(|check| check.verdict(&other_voters, MonotonicTime::now().as_millis()));

        match verdict {
            None => self.newer_voters = None,
            Some(JournalVerdict::Wait) => {
                if begin_attempt_if_due(
                    &mut self.voters_requested_at,
                    ALL_PEERS_TIMEOUT + PEER_REQUEST_TIMEOUT,
                ) {
                    self.newer_voters = raft_group
                        .voters_from_newer_peer(PEER_REQUEST_TIMEOUT)
                        .await;
                }
            }
            Some(JournalVerdict::Intact) => {
                self.durability
                    .mark_verified(|saved| &mut saved.raft_journal)
                    .await?;

                let mut pending_checks = self.durability.pending_checks.lock();
                // A peer may have reported lost writes while the verdict was being saved.
                if pending_checks.control.as_ref().is_some_and(|check| {
                    check.verdict(&other_voters, MonotonicTime::now().as_millis())
                        != JournalVerdict::Intact
                }) {
                    return Ok(());
                }

                pending_checks.control = None;
                raft_group.set_vote_guard(VoteGuard::Unrestricted);
            }
            Some(JournalVerdict::LostWrites(gap)) => {
                let description = gap.describe();
                tracing::error!(
                    why = description,
                    "the control journal is not what it was: no vote before the leader has caught it up"
                );

                self.durability
                    .update_saved_state(|saved| saved.has_lost_raft_state = true)
                    .await?;
                raft_group.set_vote_guard(VoteGuard::CollectingTerms);
                self.durability.pending_checks.lock().control = None;
            }
        }
        Ok(())
    }

    /// Takes the next recovery step if this node has lost Raft votes or log entries. The node
    /// requests the terms of the other voters, and votes again once its log has caught up.
    async fn recover_right_to_vote(&mut self) -> Result<(), NodeError> {
        let saved_state = &self.durability.cluster.durability;
        if !saved_state.read(|saved| saved.has_lost_raft_state) {
            return Ok(());
        }

        let raft_group = &self.durability.control.raft;
        match raft_group.vote_guard() {
            VoteGuard::Checking => {}
            VoteGuard::CollectingTerms => {
                if begin_attempt_if_due(&mut self.safe_term_requested_at, PEER_REQUEST_TIMEOUT)
                    && let Some(safe_term) = raft_group.lowest_safe_term(PEER_REQUEST_TIMEOUT).await
                {
                    raft_group.set_vote_guard(VoteGuard::CatchingUp { safe_term });
                }
            }
            VoteGuard::CatchingUp { .. } => {}
            VoteGuard::Unrestricted => {
                self.durability.start_positions.lock().control_position =
                    raft_group.durable_journal_group();
                self.durability
                    .update_saved_state(|saved| {
                        saved.raft_journal = journal_state_after_refill(saved.raft_journal);
                        saved.has_lost_raft_state = false;
                    })
                    .await?;
                tracing::info!("the control journal is caught up; this node votes again");
            }
        }
        Ok(())
    }

    /// Takes the next step of a refill: prepares it, reports the loss to the Raft group, or
    /// finishes it. The data itself is pulled by the `handoff` module, once the loss is recorded in
    /// the layout (the assignment of partitions to nodes).
    async fn advance_refill(&mut self) -> Result<(), NodeError> {
        let saved_state = &self.durability.cluster.durability;
        let Some(loss) = saved_state.read(|saved| saved.loss.clone()) else {
            return Ok(());
        };

        if !loss.has_refill_begun {
            // Forget which partitions were already pulled from other owners, so that all of them
            // are pulled again.
            let clear_ring_state = |ring_state: &mut Marks| {
                ring_state.merged_partitions.clear();
                // Also forget the purge floors (the last tombstone purges that this node agreed
                // to), because the data that survived the loss may predate those purges.
                ring_state.purge_floors.clear();
            };
            *self.durability.pruned_layout_version.lock() = None;
            self.durability
                .cluster
                .change_ring_state(clear_ring_state)
                .await?;
            self.durability
                .update_saved_state(|saved| {
                    saved.loss = Some(Loss {
                        has_refill_begun: true,
                        ..loss
                    })
                })
                .await?;
        }

        // The control state may be stale until this node has had contact with the leader.
        let durability = &self.durability;
        let last_leader_contact = durability
            .control
            .raft
            .contact_age()
            .and_then(|age| time::mono().checked_sub(age));
        if last_leader_contact
            .is_none_or(|contacted_at| contacted_at < self.leader_contact_required_after)
        {
            return Ok(());
        }

        let view = durability.control.view();
        let local_node = durability.cluster.identity.node;
        if view.state.member(local_node).is_none() {
            return Ok(());
        }
        if !view.state.layout.is_lost(local_node) {
            if begin_attempt_if_due(&mut self.loss_reported_at, CONTROL_REPORT_RETRY_DELAY) {
                self.report_loss().await;
            }
            return Ok(());
        }

        let (refilled_count, total_count) = refill_progress(durability, &view);
        *self.durability.refill_progress.lock() = (refilled_count, total_count);
        if refilled_count < total_count || !durability.has_dropped_unowned_keys(&view) {
            return Ok(());
        }

        let is_partial_refill = view.state.layout.assignments().any(|(_, assignment)| {
            durability.is_loss_accepted(&view, assignment)
                && durability
                    .partial_refill_sources(&view, assignment)
                    .is_some()
        });
        if is_partial_refill {
            self.raise_fencing_tokens(&view).await?;
            self.audit_partial_refill().await?;
        }
        self.finish_refill().await
    }

    /// Raises the fencing token counter of every register (a bucket of locks) after a partial
    /// refill, which is a refill from incomplete copies. Those copies may lack the latest token, so
    /// the register could otherwise issue the same token twice.
    async fn raise_fencing_tokens(&self, view: &View) -> Result<(), NodeError> {
        for (name, bucket) in view.state.user_buckets() {
            if bucket.definition.kind == Kind::Register {
                let command = Command::RaiseFencingTokens {
                    register: name.clone(),
                    floor: 0,
                };
                self.durability.control.raft.propose(command).await?;
            }
        }
        Ok(())
    }

    async fn audit_partial_refill(&self) -> Result<(), NodeError> {
        let name = self.durability.cluster.identity.name.clone();
        let attribution = Attribution {
            name,
            via: Via::Local,
            address: None,
            at_ms: WallTime::now().as_millis(),
        };
        let audit_text = "recovers from incomplete copies after `--accept-loss`; acknowledged writes may be lost".to_owned();
        let command = Command::AccessAuditOnly.with_audit(
            attribution,
            audit_text,
            AuditAction::Recover.into(),
        );
        self.durability.control.raft.propose(command).await?;
        Ok(())
    }

    async fn report_loss(&self) {
        let command = Command::Cluster(ClusterChange::DataLost {
            node: self.durability.cluster.identity.node,
        });
        if let Err(error) = self.durability.control.raft.propose(command).await {
            tracing::debug!(%error, "this node's data loss could not be reported yet");
        }
    }

    async fn finish_refill(&self) -> Result<(), NodeError> {
        let data_position = self.durability.store.journal().durable_group();

        self.durability
            .update_saved_state(|saved| {
                saved.data_journal = journal_state_after_refill(saved.data_journal);
                saved.loss = None;
            })
            .await?;

        self.durability.start_positions.lock().data_position = data_position;
        self.durability.cluster.set_has_all_acknowledged_data(true);
        tracing::info!("this node has back what it had lost, and serves");
        Ok(())
    }
}

fn journal_state_after_refill(previous: JournalState) -> JournalState {
    let random_id = rng::nonzero_u64().unwrap_or_else(|_no_entropy| random_u64());
    JournalState {
        journal_id: refilled_journal_id(previous.journal_id, random_id),
        unconfirmed_group: None,
    }
}

/// Returns whether `interval` has passed since the last attempt. If so, records the current time as
/// the last attempt.
fn begin_attempt_if_due(last_attempt_at: &mut Option<Instant>, interval: Duration) -> bool {
    let is_due = last_attempt_at.is_none_or(|attempted_at| attempted_at.elapsed() >= interval);
    if is_due {
        *last_attempt_at = Some(time::mono());
    }
    is_due
}

/// Returns the number of refilled partitions, and the total number of partitions to refill.
fn refill_progress(durability: &Durability, view: &View) -> (usize, usize) {
    let merged_versions = durability
        .cluster
        .ring_state
        .read(|ring_state| ring_state.merged_partitions.clone());
    let required_versions: Vec<_> = view
        .state
        .layout
        .assignments()
        .filter_map(|(partition, assignment)| {
            Some((
                partition,
                durability.refill_sources(view, assignment)?.target_list_id,
            ))
        })
        .collect();
    let is_refilled = |(partition, required_version): &&(_, u64)| {
        merged_versions
            .get(partition)
            .is_some_and(|version| version >= required_version)
    };
    (
        required_versions.iter().filter(is_refilled).count(),
        required_versions.len(),
    )
}
