//! Runs the periodic work of the group: elections, heartbeats of a leader with a slow disk, queries
//! for the leader's progress, and snapshots. It ends the process if the group has stopped by
//! itself.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::group::divergence::COMPARE_EVERY;
use crate::group::{Inner, draw, ended, spawn};
use crate::message::{Request, Response};
use crate::types::Members;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONTROL_HEARTBEAT, CONTROL_LEASE, CONTROL_STALL_MAX, CONTROL_TICK};
use ringfort_base::tick;
use ringfort_base::time::{self, Uptime};
use ringfort_proto::control::election::Step;

/// How often a node asks the leader for its progress. Operator access needs a response at most two
/// seconds old, so three may be lost.
const CONTROL_CONTACT_EVERY: Duration = Duration::from_millis(500);
/// While no election can be due sooner, and the leader waits for no write.
const CONTROL_TICK_CALM: Duration = Duration::from_millis(250);
/// A single node only needs to check for snapshots.
const CONTROL_TICK_ALONE: Duration = Duration::from_millis(500);

/// Runs until the group is closed or dropped.
pub async fn keep(group: Weak<Inner>) {
    let mut due = Due::default();
    loop {
        let Some(group) = group.upgrade() else { return };
        if group.closing.load(Ordering::Relaxed) {
            return;
        }
        if let Err(fatal) = group.raft.metrics().borrow().running_state.clone() {
            group.poison.fire(&ended(fatal));
            return;
        }
        let pause = due.look(&group);
        drop(group);
        tick::next(pause).await;
    }
}

/// The last known leader, and when each periodic request was last sent.
#[derive(Default)]
struct Due {
    leader: Option<u64>,
    asked: Option<Instant>,
    told: Option<Instant>,
    compared: Option<Instant>,
}

fn is_due(last: &mut Option<Instant>, every: Duration) -> bool {
    let now = time::mono();
    // The last tick may have been late.
    let due =
        last.is_none_or(|last| now.saturating_duration_since(last) + CONTROL_TICK / 2 >= every);
    if due {
        *last = Some(now);
    }
    due
}

impl Due {
    /// Runs the work that is due, and returns the time until the next tick.
    fn look(&mut self, group: &Arc<Inner>) -> Duration {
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
        if !group.hears_leader() && is_due(&mut self.compared, COMPARE_EVERY) {
            for peer in others(group, &members)
                .into_iter()
                .map(NodeId)
                .filter(|peer| group.link.is_up_to_date(*peer))
            {
                spawn("control contact", Arc::clone(group).compare_with(peer));
            }
        }

        let Some(ballot) = group.leads() else {
            if group.vote_guard().may_vote() {
                elect(group, &members);
            }
            if let Some(leader) = leader.filter(|_| is_due(&mut self.asked, CONTROL_CONTACT_EVERY))
            {
                spawn("control contact", ask_contact(Arc::clone(group), leader));
            }
            let is_calm = leader.is_some()
                && group.vote_guard().may_vote()
                && members != Members::sole(group.me.0)
                && group
                    .campaign()
                    .hears_leader((Uptime::now() + CONTROL_TICK_CALM).as_millis());
            return if is_calm {
                CONTROL_TICK_CALM
            } else {
                CONTROL_TICK
            };
        };
        group.campaign().voted(Uptime::now().as_millis(), draw());
        let stalled = group.log.stalled();
        if (CONTROL_HEARTBEAT..CONTROL_STALL_MAX).contains(&stalled)
            && is_due(&mut self.told, CONTROL_HEARTBEAT)
        {
            // openraft sends no heartbeats while it waits for the disk.
            for to in others(group, &members) {
                tell(group, to, Request::StillLeads(ballot));
            }
        }
        let alone = members == Members::sole(group.me.0);
        if alone {
            CONTROL_TICK_ALONE
        } else if stalled.is_zero() {
            CONTROL_TICK_CALM
        } else {
            CONTROL_TICK
        }
    }
}

fn others(group: &Inner, members: &Members) -> Vec<u64> {
    let mut all: Vec<_> = members
        .voters
        .iter()
        .flatten()
        .copied()
        .filter(|node| *node != group.me.0)
        .collect();
    all.sort_unstable();
    all.dedup();
    all
}

fn elect(group: &Arc<Inner>, members: &Members) {
    let step = group
        .campaign()
        .tick(Uptime::now().as_millis(), &members.nodes(), draw());
    match step {
        None => {}
        Some(Step::Elect) => stand(group),
        Some(Step::Ask { attempt }) => {
            for to in others(group, members) {
                spawn(
                    "election",
                    ask_whether_it_hears(Arc::clone(group), to, attempt),
                );
            }
        }
    }
}

fn stand(group: &Arc<Inner>) {
    let group = Arc::clone(group);
    spawn("election", async move {
        tracing::info!("no leader of the control group is heard; this node stands for election");
        group.raft.trigger().elect().await
    });
}

async fn ask_whether_it_hears(group: Arc<Inner>, to: u64, attempt: u64) {
    let ask = Request::HearLeader { last: group.last() };
    let answer = group.link.ask(NodeId(to), ask, CONTROL_LEASE).await;
    if matches!(answer, Ok(Response::HearNone(true))) && group.vote_guard().may_vote() {
        let voters = group.members().nodes();
        let step = group.campaign().hears_none(
            NodeId(to),
            attempt,
            Uptime::now().as_millis(),
            &voters,
            draw(),
        );
        if step == Some(Step::Elect) {
            stand(&group);
        }
    }
}

/// The age is subtracted from the time of the request, so the contact time is a lower bound.
async fn ask_contact(group: Arc<Inner>, leader: u64) {
    let asked = time::mono();
    if let Ok(Response::Contact { age_ms, next }) = group
        .link
        .ask(NodeId(leader), Request::Contact, 2 * CONTROL_CONTACT_EVERY)
        .await
        && let Some(at) = asked.checked_sub(Duration::from_millis(age_ms))
    {
        let mut contact = group.contact.lock();
        let shown = group.next();
        if shown >= next {
            contact.at = contact.at.max(Some(at));
        } else if contact.when.is_none_or(|(_, needs)| needs <= shown) {
            contact.at = contact.at.max(contact.when.map(|(at, _)| at));
            contact.when = Some((at, next));
        }
    }
}

fn tell(group: &Arc<Inner>, to: u64, ask: Request) {
    let link = Arc::clone(&group.link);
    spawn("heartbeat", async move {
        link.ask(NodeId(to), ask, CONTROL_HEARTBEAT).await
    });
}
