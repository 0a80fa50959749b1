//! Runs the periodic work of the Raft group. It starts elections and snapshots, polls the leader's
//! commit index, and checks for diverged logs. On a leader with a slow disk, it also sends
//! heartbeats. The ticker ends the process if Raft has stopped with a fatal error.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::group::divergence::HISTORY_COMPARISON_INTERVAL;
use crate::group::{Inner, raft_stopped_error};
use crate::message::{Request, Response};
use crate::random::random_u64;
use crate::task::spawn;
use crate::types::{Ballot, Members};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{
    CONTROL_HEARTBEAT_INTERVAL, CONTROL_LEASE, CONTROL_TICK, LEADER_DISK_STALL_MAX,
};
use ringfort_base::tick;
use ringfort_base::time::{self, Uptime};
use ringfort_proto::control::election::ElectionAction;

/// How often a follower sends `Request::LeaderContact` to confirm its contact with the leader. A
/// follower authorizes an operator's request only if its last contact is at most two seconds old,
/// so it polls four times in that period.
const LEADER_CONTACT_INTERVAL: Duration = Duration::from_millis(500);
/// The tick interval of an idle node. A follower is idle if its election timer cannot expire within
/// this interval. A leader is idle if it is not waiting for its disk.
const IDLE_TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The tick interval of a single node, which only needs to check for snapshots.
const SINGLE_NODE_TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the group is closed or dropped.
pub async fn run(group: Weak<Inner>) {
    let mut ticker = Ticker::default();
    loop {
        let Some(group) = group.upgrade() else { return };
        if group.is_closing.load(Ordering::Relaxed) {
            return;
        }
        if let Err(fatal) = group.raft.metrics().borrow().running_state.clone() {
            group
                .fatal_error_handler
                .trigger(&raft_stopped_error(fatal));
            return;
        }

        let time_to_next_tick = ticker.tick(&group);

        // Release the group before sleeping, so that the ticker does not keep it alive.
        drop(group);
        tick::next(time_to_next_tick).await;
    }
}

/// The last known leader, and when each periodic request was last sent.
#[derive(Default)]
struct Ticker {
    leader: Option<u64>,
    contact_requested_at: Option<Instant>,
    heartbeat_sent_at: Option<Instant>,
    history_compared_at: Option<Instant>,
}

/// Whether `interval` has passed since `last_run_at`. If so, `last_run_at` is set to the current
/// time.
fn reset_if_due(last_run_at: &mut Option<Instant>, interval: Duration) -> bool {
    let now = time::mono();

    // Allow half a tick of slack. If the last run was slightly late, the next run would otherwise
    // be postponed by a whole tick.
    if let Some(last_run_at) = *last_run_at
        && now.saturating_duration_since(last_run_at) + CONTROL_TICK / 2 < interval
    {
        return false;
    }

    *last_run_at = Some(now);
    true
}

impl Ticker {
    /// Runs the work that is due, and returns the time until the next tick.
    fn tick(&mut self, group: &Arc<Inner>) -> Duration {
        group.snapshot_if_due();

        let leader = group.leader();
        if leader != self.leader {
            self.leader = leader;
            tracing::info!(
                leader,
                term = group.metrics().current_term,
                "the control group has another leader"
            );
        }

        let members = group.members();
        group.update_vote_guard();

        // A node may lack a leader because its log has diverged from those of its peers.
        if !group.has_live_leader()
            && reset_if_due(&mut self.history_compared_at, HISTORY_COMPARISON_INTERVAL)
        {
            for peer in members.other_voters(group.local_id) {
                if group.client.supports_format_level_4(peer) {
                    spawn(
                        "control contact",
                        Arc::clone(group).compare_history_with(peer),
                    );
                }
            }
        }

        match group.leader_ballot() {
            Some(ballot) => self.tick_as_leader(group, &members, ballot),
            None => self.tick_as_follower(group, &members, leader),
        }
    }

    /// Runs the work of a node that does not lead, and returns the time until the next tick.
    fn tick_as_follower(
        &mut self,
        group: &Arc<Inner>,
        members: &Members,
        leader: Option<u64>,
    ) -> Duration {
        if group.vote_guard().may_vote() {
            tick_election_timer(group, members);
        }

        if let Some(leader) = leader
            && reset_if_due(&mut self.contact_requested_at, LEADER_CONTACT_INTERVAL)
        {
            spawn(
                "control contact",
                request_leader_contact(Arc::clone(group), leader),
            );
        }

        // Sleep for `IDLE_TICK_INTERVAL` only if the election timer cannot expire during that time.
        // The longer sleep then delays no election.
        let is_idle = leader.is_some()
            && group.vote_guard().may_vote()
            && *members != Members::with_sole_voter(group.local_id.0)
            && group
                .election_timer()
                .has_recent_leader((Uptime::now() + IDLE_TICK_INTERVAL).as_millis());
        if is_idle {
            IDLE_TICK_INTERVAL
        } else {
            CONTROL_TICK
        }
    }

    /// Runs the work of the leader, and returns the time until the next tick.
    fn tick_as_leader(
        &mut self,
        group: &Arc<Inner>,
        members: &Members,
        ballot: Ballot,
    ) -> Duration {
        // Restart the election timer at every tick, so that a deposed leader waits before it starts
        // an election. `record_vote` is called only for that effect.
        group
            .election_timer()
            .record_vote(Uptime::now().as_millis(), random_u64());

        // openraft sends no heartbeats while it waits for the disk, so send them here.
        let disk_stall_duration = group.log.current_write_duration();
        if (CONTROL_HEARTBEAT_INTERVAL..LEADER_DISK_STALL_MAX).contains(&disk_stall_duration)
            && reset_if_due(&mut self.heartbeat_sent_at, CONTROL_HEARTBEAT_INTERVAL)
        {
            for peer in members.other_voters(group.local_id) {
                spawn_heartbeat(group, peer, Request::SlowDiskHeartbeat(ballot));
            }
        }

        if *members == Members::with_sole_voter(group.local_id.0) {
            SINGLE_NODE_TICK_INTERVAL
        } else if disk_stall_duration.is_zero() {
            IDLE_TICK_INTERVAL
        } else {
            CONTROL_TICK
        }
    }
}

/// Advances the election timer, and starts a pre-vote or an election if one is due.
fn tick_election_timer(group: &Arc<Inner>, members: &Members) {
    let action = group.election_timer().tick(
        Uptime::now().as_millis(),
        &members.voter_sets(),
        random_u64(),
    );

    match action {
        None => {}
        Some(ElectionAction::StartElection) => start_election(group),
        Some(ElectionAction::SendPreVote { attempt }) => {
            for peer in members.other_voters(group.local_id) {
                spawn(
                    "election",
                    request_pre_vote(Arc::clone(group), peer, attempt),
                );
            }
        }
    }
}

fn start_election(group: &Arc<Inner>) {
    let group = Arc::clone(group);
    spawn("election", async move {
        tracing::info!(
            "there is no contact with a leader of the control group; this node stands for election"
        );
        group.raft.trigger().elect().await
    });
}

/// Requests one voter's pre-vote, and starts the election once a majority has granted pre-votes.
async fn request_pre_vote(group: Arc<Inner>, peer: NodeId, attempt: u64) {
    let request = Request::PreVoteCheck {
        last_entry: group.last_entry(),
    };
    let response = group.client.send(peer, request, CONTROL_LEASE).await;

    if matches!(response, Ok(Response::PreVoteGranted(true))) && group.vote_guard().may_vote() {
        let voter_sets = group.members().voter_sets();
        let action = group.election_timer().handle_pre_vote_grant(
            peer,
            attempt,
            Uptime::now().as_millis(),
            &voter_sets,
            random_u64(),
        );
        if action == Some(ElectionAction::StartElection) {
            start_election(&group);
        }
    }
}

/// Asks the leader how long ago a majority last confirmed its leadership, and records that moment
/// as a contact with the leader. The age is subtracted from the request's send time, so that
/// network delay cannot make the contact seem more recent than it was.
async fn request_leader_contact(group: Arc<Inner>, leader: u64) {
    let sent_at = time::mono();
    let response = group
        .client
        .send(
            NodeId(leader),
            Request::LeaderContact,
            2 * LEADER_CONTACT_INTERVAL,
        )
        .await;
    let Ok(Response::LeaderContact {
        age_ms,
        next_index: commit_end_index,
    }) = response
    else {
        return;
    };
    let Some(contact_at) = sent_at.checked_sub(Duration::from_millis(age_ms)) else {
        return;
    };

    // The contact counts only once this node has applied everything that the leader had committed
    // at that time. Until then, it waits in `contact.unconfirmed`.
    let mut contact = group.leader_contact.lock();
    let applied_end_index = group.next_index_to_apply();
    if applied_end_index >= commit_end_index {
        contact.confirmed_at = contact.confirmed_at.max(Some(contact_at));
    } else if contact
        .unconfirmed
        .is_none_or(|(_, required_index)| required_index <= applied_end_index)
    {
        // The previous unconfirmed contact, if any, is now confirmed, so the new contact can take
        // its place. Replacing it any earlier would keep a node that always lags slightly from ever
        // confirming a contact.
        let previous_contact_at = contact
            .unconfirmed
            .map(|(previous_contact_at, _)| previous_contact_at);
        contact.confirmed_at = contact.confirmed_at.max(previous_contact_at);
        contact.unconfirmed = Some((contact_at, commit_end_index));
    }
}

/// Sends a heartbeat request in the background, and ignores the response.
fn spawn_heartbeat(group: &Arc<Inner>, peer: NodeId, request: Request) {
    let client = Arc::clone(&group.client);
    spawn("heartbeat", async move {
        client.send(peer, request, CONTROL_HEARTBEAT_INTERVAL).await
    });
}
