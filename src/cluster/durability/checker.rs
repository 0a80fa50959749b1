//! The steps of the durability task. They query the peers, resolve the doubts about both journals,
//! and advance a refill. The parent module states the invariants that their order keeps.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::durability::{DOUBT_TIMEOUT, Durability};
use ringfort_base::id::NodeId;
use ringfort_base::limits::REPORT_AGAIN;
use ringfort_base::rng;
use ringfort_base::time::{self, SteadyTime, WallTime};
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
use ringfort_runtime::random::draw;
use ringfort_store::marks::Marks;
use ringfort_store::memory::{JournalState, Loss};

/// The timeout of a request for what a peer remembers. It is short, because the peer responds from
/// memory.
const PEER_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of the durability task between its checks.
pub struct DurabilityChecker {
    durability: Arc<Durability>,
    /// The view counts as fresh if there was contact with the leader after this time.
    contact_since: Instant,
    loss_reported_at: Option<Instant>,
    floor_requested_at: Option<Instant>,
    /// The other voters, as a peer with a newer log named them. The control journal takes no entry
    /// during its check, so it cannot learn that a recovery has replaced its voters.
    newer_voters: Option<BTreeSet<NodeId>>,
    voters_requested_at: Option<Instant>,
}

impl DurabilityChecker {
    pub(super) fn new(durability: Arc<Durability>) -> Self {
        Self {
            durability,
            contact_since: time::mono(),
            loss_reported_at: None,
            floor_requested_at: None,
            newer_voters: None,
            voters_requested_at: Some(time::mono()),
        }
    }

    pub(super) fn is_at_rest(&self) -> bool {
        let doubts = self.durability.doubts.lock();
        doubts.data.is_none()
            && doubts.control.is_none()
            && self.durability.cluster.is_whole()
            && self.durability.control.group.vote_guard() == VoteGuard::Kept
    }

    pub(super) async fn check(&mut self) -> Result<(), NodeError> {
        self.query_peers().await;
        self.resolve_data_doubt().await?;
        self.resolve_control_doubt().await?;
        self.advance_vote_guard().await?;
        self.advance_refill().await
    }

    /// Requests the remembered journal positions from each peer that has not responded yet.
    async fn query_peers(&self) {
        let pending_peers: Vec<NodeId> = {
            let doubts = self.durability.doubts.lock();
            let is_pending = |node: &NodeId| {
                [&doubts.data, &doubts.control]
                    .into_iter()
                    .flatten()
                    .any(|doubt| !doubt.has_response_from(*node))
            };
            self.all_peers().into_iter().filter(is_pending).collect()
        };

        let durability = &self.durability;
        let query = async |to: NodeId| {
            let left_ms = time::millis(PEER_REQUEST_TIMEOUT);
            let steady_ms = SteadyTime::now().as_millis();
            let stamp = durability.cluster.stamp();
            let frame = RequestFrame {
                epoch: 0,
                view: 0,
                steady_ms,
                left_ms,
                floor: 0,
                stamp,
                request: Request::Remember,
            };
            let response = durability
                .cluster
                .send_request(to, Lane::Requests, frame.encode(), PEER_REQUEST_TIMEOUT)
                .await;
            match response {
                Ok(ResponseFrame {
                    response: Response::Remembered(remembered),
                    ..
                }) => Some((to, remembered)),
                Ok(_) | Err(_) => None,
            }
        };

        let responses = join_all(pending_peers.into_iter().map(query)).await;
        for (from, remembered) in responses.into_iter().flatten() {
            let mut doubts = self.durability.doubts.lock();
            if let Some(doubt) = &mut doubts.data {
                doubt.record_report(from, remembered.data.map(|claimed| claimed.reach).as_ref());
            }
            if let Some(doubt) = &mut doubts.control {
                doubt.record_report(
                    from,
                    remembered.control.map(|claimed| claimed.reach).as_ref(),
                );
            }
        }
    }

    fn all_peers(&self) -> BTreeSet<NodeId> {
        let state = self.durability.control.state();
        let me = self.durability.cluster.who.node;
        let mut all: BTreeSet<NodeId> = state
            .members
            .keys()
            .copied()
            .filter(|id| state.member(*id).is_some())
            .collect();
        all.extend(self.durability.control.group.voters());
        all.extend(self.newer_voters.iter().flatten());
        all.remove(&me);
        all
    }

    async fn resolve_data_doubt(&self) -> Result<(), NodeError> {
        let view = self.durability.control.view();
        let mut others = view
            .state
            .layout
            .shares_with(self.durability.cluster.who.node);
        // The check does not wait for a removed node, because an operator decided to go on without
        // it.
        others.retain(|node| view.state.member(*node).is_some());

        let verdict = self
            .durability
            .doubts
            .lock()
            .data
            .as_ref()
            .map(|doubt| doubt.verdict(&others, SteadyTime::now().as_millis()));

        match verdict {
            None | Some(JournalVerdict::Wait) => {}
            Some(JournalVerdict::Whole) => {
                self.durability.end_doubt(|known| &mut known.data).await?;

                let mut doubts = self.durability.doubts.lock();
                // A peer may have reported a gap in the meantime.
                if doubts.data.as_ref().is_some_and(|doubt| {
                    doubt.verdict(&others, SteadyTime::now().as_millis()) != JournalVerdict::Whole
                }) {
                    return Ok(());
                }

                doubts.data = None;
                self.durability.cluster.set_whole(true);
                tracing::info!("the others know of nothing that this node has not");
            }
            Some(JournalVerdict::Misses(gap)) => {
                let why = format!("the journal {}", gap.describe());
                tracing::error!(
                    why,
                    "this node has lost what it had acked; it gets it back from the others before it serves"
                );

                let loss = Loss { why, begun: false };
                self.durability
                    .change_memory(|known| known.loss = Some(loss))
                    .await?;
                self.durability.doubts.lock().data = None;
            }
        }
        Ok(())
    }

    async fn resolve_control_doubt(&mut self) -> Result<(), NodeError> {
        let me = self.durability.cluster.who.node;
        let group = &self.durability.control.group;
        let others: BTreeSet<NodeId> = match &self.newer_voters {
            Some(voters) => voters.clone(),
            None => group
                .voters()
                .into_iter()
                .filter(|node| *node != me)
                .collect(),
        };

        let verdict = self
            .durability
            .doubts
            .lock()
            .control
            .as_ref()
            .map(|doubt| doubt.verdict(&others, SteadyTime::now().as_millis()));

        match verdict {
            None => self.newer_voters = None,
            Some(JournalVerdict::Wait) => {
                if is_due(
                    &mut self.voters_requested_at,
                    DOUBT_TIMEOUT + PEER_REQUEST_TIMEOUT,
                ) {
                    self.newer_voters = group.newer_voters(PEER_REQUEST_TIMEOUT).await;
                }
            }
            Some(JournalVerdict::Whole) => {
                self.durability
                    .end_doubt(|known| &mut known.control)
                    .await?;

                let mut doubts = self.durability.doubts.lock();
                // A peer may have reported a gap in the meantime.
                if doubts.control.as_ref().is_some_and(|doubt| {
                    doubt.verdict(&others, SteadyTime::now().as_millis()) != JournalVerdict::Whole
                }) {
                    return Ok(());
                }

                doubts.control = None;
                group.set_vote_guard(VoteGuard::Kept);
            }
            Some(JournalVerdict::Misses(gap)) => {
                let why = gap.describe();
                tracing::error!(
                    why,
                    "the control journal is not what it was: no vote before the leader has caught it up"
                );

                self.durability
                    .change_memory(|known| known.pledge_broken = true)
                    .await?;
                group.set_vote_guard(VoteGuard::Broken);
                self.durability.doubts.lock().control = None;
            }
        }
        Ok(())
    }

    /// Takes the next step for a voter that has lost its promises. Such a voter requests the terms
    /// of the other voters, and votes again once it has caught up.
    async fn advance_vote_guard(&mut self) -> Result<(), NodeError> {
        let memory = &self.durability.cluster.memory;
        if !memory.read(|known| known.pledge_broken) {
            return Ok(());
        }

        let group = &self.durability.control.group;
        match group.vote_guard() {
            VoteGuard::Asking => {}
            VoteGuard::Broken => {
                if is_due(&mut self.floor_requested_at, PEER_REQUEST_TIMEOUT)
                    && let Some(floor) = group.term_floor(PEER_REQUEST_TIMEOUT).await
                {
                    group.set_vote_guard(VoteGuard::CatchingUp { floor });
                }
            }
            VoteGuard::CatchingUp { .. } => {}
            VoteGuard::Kept => {
                self.durability.opened.lock().control = group.durable_group();
                self.durability
                    .change_memory(|known| {
                        known.control = refilled_journal(known.control);
                        known.pledge_broken = false;
                    })
                    .await?;
                tracing::info!("the control journal is caught up; this node votes again");
            }
        }
        Ok(())
    }

    /// Takes the next step of a refill, whose partitions `handoff` pulls. The layout must record
    /// the loss before any partition is merged.
    async fn advance_refill(&mut self) -> Result<(), NodeError> {
        let memory = &self.durability.cluster.memory;
        let Some(loss) = memory.read(|known| known.loss.clone()) else {
            return Ok(());
        };

        if !loss.begun {
            // The remaining data may be older than the floors that this node agreed to.
            let clear_marks = |marks: &mut Marks| {
                marks.synced.clear();
                marks.floors.clear();
            };
            *self.durability.pruned_at.lock() = None;
            self.durability.cluster.change_marks(clear_marks).await?;
            self.durability
                .change_memory(|known| {
                    known.loss = Some(Loss {
                        begun: true,
                        ..loss
                    })
                })
                .await?;
        }

        // The view may be stale until this node has had contact with the leader.
        let durability = &self.durability;
        let contact = durability
            .control
            .group
            .contact_age()
            .and_then(|age| time::mono().checked_sub(age));
        if contact.is_none_or(|at| at < self.contact_since) {
            return Ok(());
        }

        let view = durability.control.view();
        let me = durability.cluster.who.node;
        if view.state.member(me).is_none() {
            return Ok(());
        }
        if !view.state.layout.is_lost(me) {
            if is_due(&mut self.loss_reported_at, REPORT_AGAIN) {
                self.report_loss().await;
            }
            return Ok(());
        }

        let (merged, partitions) = refill_progress(durability, &view);
        *self.durability.refill_progress.lock() = (merged, partitions);
        if merged < partitions || !durability.is_pruned(&view) {
            return Ok(());
        }

        let is_partial = view.state.layout.assignments().any(|(_, assignment)| {
            durability.is_loss_accepted(&view, assignment)
                && durability.partial_refill(&view, assignment).is_some()
        });
        if is_partial {
            self.raise_fences(&view).await?;
            self.audit_partial_refill().await?;
        }
        self.finish_refill().await
    }

    /// Raises the fences of all registers. After a partial refill a register's row may be an older
    /// one, and its fence would then be issued twice.
    async fn raise_fences(&self, view: &View) -> Result<(), NodeError> {
        for (name, bucket) in view.state.user_buckets() {
            if bucket.definition.kind == Kind::Register {
                let command = Command::RaiseFences {
                    register: name.clone(),
                    floor: 0,
                };
                self.durability.control.group.propose(command).await?;
            }
        }
        Ok(())
    }

    async fn audit_partial_refill(&self) -> Result<(), NodeError> {
        let name = self.durability.cluster.who.name.clone();
        let by = Attribution {
            name,
            via: Via::Local,
            from: None,
            at_ms: WallTime::now().as_millis(),
        };
        let what = "recovers from incomplete copies after `--accept-loss`; acknowledged writes may be lost".to_owned();
        let entry = Command::NoteAccess.with_audit(by, what, AuditAction::Recover.into());
        self.durability.control.group.propose(entry).await?;
        Ok(())
    }

    async fn report_loss(&self) {
        let command = Command::Cluster(ClusterChange::Lost {
            node: self.durability.cluster.who.node,
        });
        if let Err(error) = self.durability.control.group.propose(command).await {
            tracing::debug!(%error, "this node's data loss could not be reported yet");
        }
    }

    async fn finish_refill(&self) -> Result<(), NodeError> {
        let opened = self.durability.store.journal().durable_group();

        self.durability
            .change_memory(|known| {
                known.data = refilled_journal(known.data);
                known.loss = None;
            })
            .await?;

        self.durability.opened.lock().data = opened;
        self.durability.cluster.set_whole(true);
        tracing::info!("this node has back what it had lost, and serves");
        Ok(())
    }
}

fn refilled_journal(previous: JournalState) -> JournalState {
    let random = rng::nonzero_u64().unwrap_or_else(|_no_entropy| draw());
    JournalState {
        journal: refilled_journal_id(previous.journal, random),
        doubt: None,
    }
}

/// Returns whether the interval has passed since `last`, and if so sets `last` to the current time.
fn is_due(last: &mut Option<Instant>, every: Duration) -> bool {
    let due = last.is_none_or(|at| at.elapsed() >= every);
    if due {
        *last = Some(time::mono());
    }
    due
}

/// Returns the number of merged partitions and the total.
fn refill_progress(durability: &Durability, view: &View) -> (usize, usize) {
    let done = durability.cluster.marks.read(|marks| marks.synced.clone());
    let required: Vec<_> = view
        .state
        .layout
        .assignments()
        .filter_map(|(partition, assignment)| {
            Some((partition, durability.refill_of(view, assignment)?.since))
        })
        .collect();
    let is_done =
        |(partition, since): &&(_, u64)| done.get(partition).is_some_and(|done| done >= since);
    (required.iter().filter(is_done).count(), required.len())
}
