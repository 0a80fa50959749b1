//! Watches the cluster, and records each change as an event in the timeline. `observe::event`
//! compares the snapshots and decides what counts as a change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::alarms::Alarms;
use crate::timeline::Timeline;
use ringfort_base::flight;
use ringfort_base::id::NodeId;
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_cluster::durability::Durability;
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::repair::Repair;
use ringfort_cluster::ring;
use ringfort_control::message;
use ringfort_observe::alarm::Alarm;
use ringfort_observe::event;
use ringfort_observe::event::presence::{Presence, PresenceChange};
use ringfort_observe::event::{
    AlarmSnapshot, ClusterSnapshot, Event, Kind, LayoutSnapshot, MemberSnapshot, Repairs,
};
use ringfort_observe::timeline::changes::{Effects, Impact};
use ringfort_proto::access::audit::Chain;
use ringfort_proto::cluster::member::view::{Reason, Status};
use ringfort_proto::control::State;
use ringfort_proto::control::members::Member;
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::status::drain_of;
use ringfort_runtime::control::Control;
use ringfort_runtime::peer_status::PeerStatuses;
use ringfort_runtime::worker::{Wake, Worker};
use tokio::sync::watch;

/// How often a node polls for changes that send no notification, such as its own alarms.
const EVENTS_TICK: Duration = Duration::from_secs(1);

/// The timeout for finding out from the disk, at startup, how the previous run ended.
const LAST_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Turns changes of the cluster into events.
pub struct EventWatcher {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    durability: Arc<Durability>,
    handoff: Arc<Handoff>,
    repair: Arc<Repair>,
    timeline: Arc<Timeline>,
    alarms: Arc<Alarms>,
}

impl EventWatcher {
    pub fn new(
        runtime: &Runtime,
        durability: Arc<Durability>,
        handoff: Arc<Handoff>,
        repair: Arc<Repair>,
        timeline: Arc<Timeline>,
        alarms: Arc<Alarms>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            durability,
            handoff,
            repair,
            timeline,
            alarms,
        }
    }

    /// Records an event for this node's start, and another if its previous run did not end cleanly.
    async fn record_start(&self) {
        let node = self.cluster.identity.node;
        let name = &self.cluster.identity.name;
        let unclean_exit =
            tokio::time::timeout(LAST_EXIT_TIMEOUT, self.timeline.last_unclean_exit())
                .await
                .ok()
                .flatten();

        let mut events = Vec::new();
        if let Some((description, cause)) = unclean_exit {
            let mut crash =
                Event::of_node(Kind::Crash, node, format!("machine `{name}` {description}"));
            crash.facts.crash = Some(cause);
            events.push(crash);
        }

        let text = format!("machine `{name}` started");
        events.push(Event::of_node(Kind::NodeStarted, node, text));
        self.timeline.record_events(events);
    }

    /// Returns events for the operators' commands in the audit log after `last_seq`, and advances
    /// `last_seq`.
    fn commands_after(&self, last_seq: &mut u64) -> Vec<Event> {
        let state = self.control.state();
        let chain = state.audit_chain(Chain::All);
        let entries = chain.entries_after(*last_seq).map(|(_, entry)| entry);
        let events = entries
            .filter(|entry| Effects::of(entry.record.action).impact != Impact::None)
            .map(Event::from_audit_entry)
            .collect();
        *last_seq = chain.head().seq;
        events
    }

    fn snapshot(&self) -> ClusterSnapshot {
        // Read the alarms before the state that they are about. Otherwise a cause could be recorded
        // after its alarm.
        let alarms = self
            .alarms
            .local_alarms()
            .into_iter()
            .map(|alarm| (alarm.key(), alarm_snapshot(alarm)))
            .collect();

        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let own_node = self.cluster.identity.node;
        let member_snapshot = |(node, member): (&NodeId, &Member)| {
            let (status, reason) = match peer_status.get(node) {
                _ if *node == own_node => (Status::Up, Reason::Responsive),
                Some(peer) => (peer.status, peer.reason),
                None => (Status::Down, Reason::NoContact),
            };
            let snapshot = MemberSnapshot {
                name: member.name.clone(),
                state: member.state,
                addresses: member.addresses.clone(),
                status,
                status_reason: reason.describe(),
                drain_reason: drain_of(member).map(|drain| mark_private(&drain.reason)),
            };
            (*node, snapshot)
        };

        let message::Status { leader, term, .. } = self.control.group.status();
        ClusterSnapshot {
            members: state.members.iter().map(member_snapshot).collect(),
            layout: layout_snapshot(&state),
            staged_plan: state.staged.as_ref().map(|staged| staged.version),
            leader: leader.map(|leader| (NodeId(leader), term)),
            handoff_pause_reason: self
                .handoff
                .current_pause()
                .map(|pause| mark_private(&pause.reason)),
            recovering: self
                .durability
                .loss()
                .and_then(|loss| loss.why)
                .map(|why| (own_node, why)),
            alarms,
            at_ms: WallTime::now().as_millis(),
        }
    }
}

fn alarm_snapshot(alarm: Alarm) -> AlarmSnapshot {
    AlarmSnapshot {
        since_ms: alarm.since_ms,
        cause: alarm.cause,
        to_do: alarm.to_do,
        resources: alarm.facts.resources,
    }
}

/// Records the members' states in the crash buffer, so that a crash report includes them.
fn record_members(snapshot: &ClusterSnapshot) {
    let line = |(node, member): (&NodeId, &MemberSnapshot)| {
        format!(
            "node {node} ({}) {:?}: {}",
            member.name, member.status, member.status_reason
        )
    };
    flight::note_members(&snapshot.members.iter().map(line).collect::<Vec<_>>());
}

fn log_members(presence: &mut Presence, snapshot: &ClusterSnapshot) {
    for (machine, change) in presence.update(snapshot) {
        match change {
            PresenceChange::Down(cause) => {
                tracing::warn!(machine, cause, "another machine is down")
            }
            PresenceChange::UpAgain => tracing::info!(machine, "another machine is up again"),
            PresenceChange::Stops(how) => {
                tracing::info!(machine, how, "another machine stops as planned")
            }
            PresenceChange::Leaves => {
                tracing::info!(machine, "another machine gives away its data and leaves")
            }
            PresenceChange::Left => {
                tracing::info!(machine, "another machine is no member any more")
            }
        }
    }
}

fn layout_snapshot(state: &State) -> LayoutSnapshot {
    let phases = ring::phases_of(&state.layout);
    LayoutSnapshot {
        reassigned_version: state.layout.planned_version,
        settled: phases.settled,
        writing_to_both: phases.both,
        reading_from_new: phases.read_next,
    }
}

/// The event watcher's state: what its previous check found.
pub struct PreviousCheck {
    before: ClusterSnapshot,
    presence: Presence,
    repairs: Repairs,
    state: Arc<State>,
    last_audit_seq: u64,
    peer_status_changes: watch::Receiver<Arc<PeerStatuses>>,
}

/// Checks the cluster whenever something may have changed.
impl Worker<Option<PreviousCheck>> for EventWatcher {
    const NAME: &str = "events";

    async fn work(self: &Arc<Self>, previous_check: &mut Option<PreviousCheck>) -> Wake {
        let Some(PreviousCheck {
            before,
            presence,
            repairs,
            state,
            last_audit_seq,
            ..
        }) = previous_check
        else {
            // Start without alarms, so that the first check reports those that already exist.
            let before = ClusterSnapshot {
                alarms: BTreeMap::new(),
                recovering: None,
                ..self.snapshot()
            };
            record_members(&before);
            let mut presence = Presence::default();
            log_members(&mut presence, &before);

            let state = self.control.state();
            *previous_check = Some(PreviousCheck {
                before,
                presence,
                repairs: Repairs::default(),
                last_audit_seq: state.audit_chain(Chain::All).head().seq,
                state,
                peer_status_changes: self.cluster.peer_status_changes(),
            });
            self.record_start().await;
            return Wake::Now;
        };

        let mut after = self.snapshot();
        after.leader = after.leader.or(before.leader);
        // After this node has left the cluster, the members no longer respond to it. Do not record
        // them as down.
        if self.control.check_membership().is_err() {
            after.members.clone_from(&before.members);
        }
        if before.members != after.members {
            record_members(&after);
        }
        log_members(presence, &after);

        // A joining node replays the cluster's past changes, which must not be recorded as new
        // events.
        if !before.members.contains_key(&self.cluster.identity.node) {
            *state = self.control.state();
            *last_audit_seq = state.audit_chain(Chain::All).head().seq;
            *before = ClusterSnapshot {
                alarms: std::mem::take(&mut before.alarms),
                recovering: before.recovering.take(),
                ..after
            };
            return Wake::ControlChangeOrTick(EVENTS_TICK);
        }

        let mut events = self.commands_after(last_audit_seq);
        events.extend(event::between(before, &after));

        let previous_state = std::mem::replace(state, self.control.state());
        events.extend(event::data::between(&previous_state, state));

        let repaired_count = self.repair.counts.pulled.load(Ordering::Relaxed);
        let repaired = repairs.observe(repaired_count, SteadyTime::now().as_millis());
        if let Some(repaired) = repaired {
            events.push(Event::repaired(
                self.cluster.identity.node,
                &self.cluster.identity.name,
                repaired,
            ));
        }

        self.timeline.record_events(events);
        *before = after;
        Wake::ControlChangeOrTick(EVENTS_TICK)
    }

    async fn signal(&self, previous_check: &mut Option<PreviousCheck>) {
        if let Some(previous_check) = previous_check {
            let _never_closed = previous_check.peer_status_changes.changed().await;
        }
    }

    async fn finish(self: &Arc<Self>, previous_check: &mut Option<PreviousCheck>) {
        let (node, name) = (self.cluster.identity.node, &self.cluster.identity.name);
        let repaired = previous_check
            .as_mut()
            .and_then(|check| check.repairs.take_unreported());
        let mut events = Vec::from_iter(
            repaired.map(|repair_summary| Event::repaired(node, name, repair_summary)),
        );
        let text = format!("machine `{name}` stops on request");
        events.push(Event::of_node(Kind::NodeStopped, node, text));
        self.timeline.record_events(events);
    }
}
