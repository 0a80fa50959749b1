//! Watches the cluster, and records each change as an event in the timeline (the event log that
//! operators see). This module takes snapshots of the cluster. `observe::event` compares them and
//! decides what counts as a change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::alarms::Alarms;
use crate::timeline::Timeline;
use ringfort_base::flight;
use ringfort_base::id::NodeId;
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_cluster::durability::Durability;
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::repair::Repair;
use ringfort_cluster::ring;
use ringfort_control::message;
use ringfort_observe::alarm::Alarm;
use ringfort_observe::event;
use ringfort_observe::event::presence::{PresenceChange, PresenceTracker};
use ringfort_observe::event::{
    AlarmSnapshot, ClusterSnapshot, Event, Kind, LayoutSnapshot, MemberSnapshot, RepairAccumulator,
};
use ringfort_observe::timeline::changes::{ActionEffects, Impact};
use ringfort_proto::access::audit::AuditChain;
use ringfort_proto::cluster::member::view::{Status, StatusReason};
use ringfort_proto::control::State;
use ringfort_proto::control::members::Member;
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::status::active_drain_of;
use ringfort_runtime::control::Control;
use ringfort_runtime::peer_status::PeerStatuses;
use ringfort_runtime::worker::{Wake, Worker};
use tokio::sync::watch;

/// How often a node polls for changes that send no notification, such as its own alarms.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// At startup, the node reads from disk how its previous run ended. This is the timeout for that
/// read.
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
            let mut crash_event =
                Event::of_node(Kind::Crash, node, format!("machine `{name}` {description}"));
            crash_event.facts.crash = Some(cause);
            events.push(crash_event);
        }

        let text = format!("machine `{name}` started");
        events.push(Event::of_node(Kind::NodeStarted, node, text));
        self.timeline.record_events(events);
    }

    /// Returns an event for each operator command in the audit log after sequence number
    /// `last_seq`. Advances `last_seq` to the end of the log.
    fn command_events_after(&self, last_seq: &mut u64) -> Vec<Event> {
        let state = self.control.state();
        let chain = state.audit_chain(AuditChain::All);
        let entries = chain.entries_after(*last_seq).map(|(_, entry)| entry);
        let events = entries
            .filter(|entry| ActionEffects::of(entry.record.action).impact != Impact::Unlisted)
            .map(Event::from_audit_entry)
            .collect();
        *last_seq = chain.head().seq;
        events
    }

    fn snapshot(&self) -> ClusterSnapshot {
        // Read the alarms before the cluster's state. In the reverse order, the snapshot could
        // contain an alarm but not the state change that caused it. The timeline would then show
        // that change after the alarm.
        let alarms = self
            .alarms
            .local_alarms()
            .into_iter()
            .map(|alarm| (alarm.key(), alarm_snapshot(alarm)))
            .collect();

        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let local_node = self.cluster.identity.node;
        let member_snapshot = |(node, member): (&NodeId, &Member)| {
            let (status, reason) = match peer_status.get(node) {
                _ if *node == local_node => (Status::Up, StatusReason::Responsive),
                Some(peer) => (peer.status, peer.reason),
                None => (Status::Down, StatusReason::NoContact),
            };
            let snapshot = MemberSnapshot {
                name: member.name.clone(),
                state: member.state,
                addresses: member.addresses.clone(),
                status,
                status_reason: reason.describe(),
                drain_reason: active_drain_of(member).map(|drain| mark_private(&drain.reason)),
            };
            (*node, snapshot)
        };

        let message::Status { leader, term, .. } = self.control.raft.status();
        ClusterSnapshot {
            members: state.members.iter().map(member_snapshot).collect(),
            layout: layout_snapshot(&state),
            staged_plan_number: state.staged_plan.as_ref().map(|staged| staged.version),
            leader: leader.map(|leader| (NodeId(leader), term)),
            handoff_pause_reason: self
                .handoff
                .current_pause()
                .map(|pause| mark_private(&pause.reason)),
            data_recovery: self
                .durability
                .loss_view()
                .and_then(|loss| loss.cause)
                .map(|reason| (local_node, reason)),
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

/// Saves the members' states for a possible crash report. They are written to shared memory, which
/// the supervisor (the parent process) reads after a crash.
fn save_members_for_crash_report(snapshot: &ClusterSnapshot) {
    let format_member = |(node, member): (&NodeId, &MemberSnapshot)| {
        format!(
            "node {node} ({}) {:?}: {}",
            member.name, member.status, member.status_reason
        )
    };
    flight::record_members(
        &snapshot
            .members
            .iter()
            .map(format_member)
            .collect::<Vec<_>>(),
    );
}

fn log_member_changes(presence_tracker: &mut PresenceTracker, snapshot: &ClusterSnapshot) {
    for (machine, change) in presence_tracker.update(snapshot) {
        match change {
            PresenceChange::Down(cause) => {
                tracing::warn!(machine, cause, "another machine is down")
            }
            PresenceChange::UpAgain => tracing::info!(machine, "another machine is up again"),
            PresenceChange::Stopping(stop_description) => {
                tracing::info!(
                    machine,
                    how = stop_description,
                    "another machine stops as planned"
                )
            }
            PresenceChange::Leaving => {
                tracing::info!(machine, "another machine gives away its data and leaves")
            }
            PresenceChange::Removed => {
                tracing::info!(machine, "another machine is no member any more")
            }
        }
    }
}

fn layout_snapshot(state: &State) -> LayoutSnapshot {
    let phases = ring::count_phases(&state.layout);
    LayoutSnapshot {
        last_reassignment_version: state.layout.planned_version,
        settled_count: phases.settled,
        dual_write_count: phases.dual_write,
        new_owner_read_count: phases.read_next,
    }
}

/// The event watcher's state: what it found in its previous check.
pub struct PreviousCheck {
    old_snapshot: ClusterSnapshot,
    /// Whether each member was last logged as up or down.
    presence_tracker: PresenceTracker,
    /// Counts the keys that replica repair has copied to this node and that no event has reported
    /// yet.
    unreported_repairs: RepairAccumulator,
    /// The control state (the cluster's Raft-replicated metadata) at the previous check.
    state: Arc<State>,
    last_audit_seq: u64,
    peer_status_changes: watch::Receiver<Arc<PeerStatuses>>,
}

/// Checks the cluster whenever something may have changed.
impl Worker<Option<PreviousCheck>> for EventWatcher {
    const NAME: &str = "events";

    async fn work(self: &Arc<Self>, previous_check: &mut Option<PreviousCheck>) -> Wake {
        let Some(PreviousCheck {
            old_snapshot,
            presence_tracker,
            unreported_repairs,
            state,
            last_audit_seq,
            ..
        }) = previous_check
        else {
            // Leave the alarms and any data recovery out of the initial snapshot. If they are
            // already active, the first comparison then reports them.
            let old_snapshot = ClusterSnapshot {
                alarms: BTreeMap::new(),
                data_recovery: None,
                ..self.snapshot()
            };
            save_members_for_crash_report(&old_snapshot);
            let mut presence_tracker = PresenceTracker::default();
            log_member_changes(&mut presence_tracker, &old_snapshot);

            let state = self.control.state();
            *previous_check = Some(PreviousCheck {
                old_snapshot,
                presence_tracker,
                unreported_repairs: RepairAccumulator::default(),
                last_audit_seq: state.audit_chain(AuditChain::All).head().seq,
                state,
                peer_status_changes: self.cluster.peer_status_changes(),
            });
            self.record_start().await;
            return Wake::Now;
        };

        let mut new_snapshot = self.snapshot();
        new_snapshot.leader = new_snapshot.leader.or(old_snapshot.leader);
        // After this node has left the cluster, the members no longer respond to it. Do not record
        // them as down.
        if self.control.check_membership().is_err() {
            new_snapshot.members.clone_from(&old_snapshot.members);
        }
        if old_snapshot.members != new_snapshot.members {
            save_members_for_crash_report(&new_snapshot);
        }
        log_member_changes(presence_tracker, &new_snapshot);

        // If the previous snapshot lacks this node, the node is joining and is replaying the
        // cluster's past changes. Do not record those as new events.
        if !old_snapshot
            .members
            .contains_key(&self.cluster.identity.node)
        {
            *state = self.control.state();
            *last_audit_seq = state.audit_chain(AuditChain::All).head().seq;
            *old_snapshot = ClusterSnapshot {
                alarms: std::mem::take(&mut old_snapshot.alarms),
                data_recovery: old_snapshot.data_recovery.take(),
                ..new_snapshot
            };
            return Wake::ControlChangeOrTick(POLL_INTERVAL);
        }

        let mut events = self.command_events_after(last_audit_seq);
        events.extend(event::events_between(old_snapshot, &new_snapshot));

        let previous_state = std::mem::replace(state, self.control.state());
        events.extend(event::data::events_between(&previous_state, state));

        let repaired_count = self.repair.counters.pulled_keys.load(Ordering::Relaxed);
        let repair_summary =
            unreported_repairs.observe(repaired_count, MonotonicTime::now().as_millis());
        if let Some(repair_summary) = repair_summary {
            events.push(Event::from_repairs(
                self.cluster.identity.node,
                &self.cluster.identity.name,
                repair_summary,
            ));
        }

        self.timeline.record_events(events);
        *old_snapshot = new_snapshot;
        Wake::ControlChangeOrTick(POLL_INTERVAL)
    }

    async fn signal(&self, previous_check: &mut Option<PreviousCheck>) {
        if let Some(previous_check) = previous_check {
            let _change_result = previous_check.peer_status_changes.changed().await;
        }
    }

    async fn finish(self: &Arc<Self>, previous_check: &mut Option<PreviousCheck>) {
        let (node, name) = (self.cluster.identity.node, &self.cluster.identity.name);
        let repair_summary = previous_check
            .as_mut()
            .and_then(|check| check.unreported_repairs.take_unreported());
        let mut events = Vec::from_iter(
            repair_summary.map(|repair_summary| Event::from_repairs(node, name, repair_summary)),
        );
        let text = format!("machine `{name}` stops on request");
        events.push(Event::of_node(Kind::NodeStopped, node, text));
        self.timeline.record_events(events);
    }
}
