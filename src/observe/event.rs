//! Derives events from the difference between two snapshots of the cluster. [`RecentEvents`] holds
//! the latest events under consecutive numbers. A subscriber that reconnects gets the events that
//! it missed, or learns that some are gone.

use std::collections::{BTreeMap, VecDeque};

use crate::alarm::Key;
use ringfort_base::id::NodeId;
use ringfort_base::units::lasting;
use ringfort_proto::access::audit;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::control::members::machine_label;
use ringfort_proto::diagnostics::facts::EventFacts;
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_proto::resource::Resource;

pub mod data;
pub mod presence;
#[cfg(test)]
mod tests;

/// Events kept for subscribers that reconnect: about a day's worth in a changing cluster, or 300
/// KiB.
const EVENTS_KEPT: usize = 1000;
/// Repairs are reported after this many consecutive checks without a new repair.
const REPAIR_IDLE_CHECKS: u8 = 3;
/// A node's repairs within this time become one timeline entry. That allows thirty entries an hour,
/// so a page of the timeline spans hours even if all nodes repair constantly. The delay is short
/// enough for the entry to be linked to its cause (`TIMELINE_CAUSE_MS`).
const REPAIR_REPORT_INTERVAL_MS: u64 = 2 * 60 * 1000;

/// The cluster as one node sees it at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterSnapshot {
    /// All nodes that were ever admitted and are not forgotten.
    pub members: BTreeMap<NodeId, MemberSnapshot>,
    pub layout: LayoutSnapshot,
    /// The number of the staged plan.
    pub staged: Option<u64>,
    pub alarms: BTreeMap<Key, AlarmSnapshot>,
    /// The wall time of the snapshot. It serves to report how long an alarm lasted.
    pub at_ms: u64,
    /// The leader of the control group and its term, or the last known one.
    pub leader: Option<(NodeId, u64)>,
    /// The reason why handoff is paused, if it is.
    pub paused: Option<String>,
    /// While this node recovers lost data: its id, and why the data was lost.
    pub recovering: Option<(NodeId, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSnapshot {
    pub name: String,
    pub state: MemberState,
    pub addresses: Vec<String>,
    pub status: Status,
    pub reason: &'static str,
    /// Why devices are sent to other nodes.
    pub drained: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LayoutSnapshot {
    /// The layout version that last reassigned partitions.
    pub planned: u64,
    /// Partitions that are not moving.
    pub settled: usize,
    /// Partitions that write to old and new owners and read from the old ones.
    pub both: usize,
    /// Partitions that read from their new owners.
    pub read_next: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The reporting node started.
    NodeStarted,
    MemberJoined,
    /// A node's addresses changed.
    MemberMoved,
    MemberUp,
    /// A node missed a probe.
    MemberSuspect,
    MemberDown,
    /// A node announced a stop or a restart.
    MemberStopping,
    /// A node stopped in an orderly way.
    MemberGone,
    /// A node hands its data to the others.
    MemberLeaving,
    MemberRemoved,
    /// Devices are sent to other nodes.
    MemberDrained,
    MemberUndrained,
    PlanStaged,
    /// The staged plan was dropped.
    PlanCleared,
    /// Ownership was reassigned.
    LayoutCommitted,
    /// Partitions entered another phase of a transition.
    LayoutPhase,
    LayoutAtRest,
    /// A node's process crashed.
    Crash,
    AlarmRaised,
    AlarmCleared,
    /// The reporting node stops in an orderly way.
    NodeStopped,
    /// Something in a node failed, and the node kept running.
    Failure,
    /// An operator changed the cluster.
    Ordered,
    /// A node reloaded its configuration.
    ConfigReloaded,
    HandoffPaused,
    HandoffResumed,
    /// Differing keys were repaired.
    Repaired,
    /// A node began to recover lost data.
    RecoveryBegun,
    RecoveryEnded,
    LeaderChanged,
    /// A staged version came into force, or a source changed its rows.
    DataChanged,
}

pub const KINDS: [Kind; 31] = [
    Kind::NodeStarted,
    Kind::MemberJoined,
    Kind::MemberMoved,
    Kind::MemberUp,
    Kind::MemberSuspect,
    Kind::MemberDown,
    Kind::MemberStopping,
    Kind::MemberGone,
    Kind::MemberLeaving,
    Kind::MemberRemoved,
    Kind::MemberDrained,
    Kind::MemberUndrained,
    Kind::PlanStaged,
    Kind::PlanCleared,
    Kind::LayoutCommitted,
    Kind::LayoutPhase,
    Kind::LayoutAtRest,
    Kind::Crash,
    Kind::AlarmRaised,
    Kind::AlarmCleared,
    Kind::NodeStopped,
    Kind::Failure,
    Kind::Ordered,
    Kind::ConfigReloaded,
    Kind::HandoffPaused,
    Kind::HandoffResumed,
    Kind::Repaired,
    Kind::RecoveryBegun,
    Kind::RecoveryEnded,
    Kind::LeaderChanged,
    Kind::DataChanged,
];

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Self::NodeStarted => "node_started",
            Self::MemberJoined => "member_joined",
            Self::MemberMoved => "member_moved",
            Self::MemberUp => "member_up",
            Self::MemberSuspect => "member_suspect",
            Self::MemberDown => "member_down",
            Self::MemberStopping => "member_stopping",
            Self::MemberGone => "member_gone",
            Self::MemberLeaving => "member_leaving",
            Self::MemberRemoved => "member_removed",
            Self::MemberDrained => "member_drained",
            Self::MemberUndrained => "member_undrained",
            Self::PlanStaged => "plan_staged",
            Self::PlanCleared => "plan_cleared",
            Self::LayoutCommitted => "layout_committed",
            Self::LayoutPhase => "layout_phase",
            Self::LayoutAtRest => "layout_at_rest",
            Self::Crash => "crash",
            Self::AlarmRaised => "alarm_raised",
            Self::AlarmCleared => "alarm_cleared",
            Self::NodeStopped => "node_stopped",
            Self::Failure => "failure",
            Self::Ordered => "ordered",
            Self::ConfigReloaded => "config_reloaded",
            Self::HandoffPaused => "handoff_paused",
            Self::HandoffResumed => "handoff_resumed",
            Self::Repaired => "repaired",
            Self::RecoveryBegun => "recovery_begun",
            Self::RecoveryEnded => "recovery_ended",
            Self::LeaderChanged => "leader_changed",
            Self::DataChanged => "data_changed",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        KINDS.into_iter().find(|kind| kind.name() == name)
    }

    /// Whether events of this kind are stored on disk.
    pub fn is_kept(self) -> bool {
        !matches!(self, Self::LayoutPhase)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub kind: Kind,
    pub node: Option<NodeId>,
    pub code: Option<&'static str>,
    pub text: String,
    /// Identifies the change on all nodes, so that their reports can be merged: a term or a plan's
    /// number, for example. 0 if there is no such number.
    pub epoch: u64,
    /// The user who requested the change.
    pub by: Option<String>,
    pub facts: EventFacts,
}

impl Event {
    pub fn of_node(kind: Kind, node: NodeId, text: String) -> Self {
        Self {
            node: Some(node),
            ..Self::of_cluster(kind, text)
        }
    }

    pub fn of_cluster(kind: Kind, text: String) -> Self {
        Self {
            kind,
            node: None,
            code: None,
            text,
            epoch: 0,
            by: None,
            facts: EventFacts::default(),
        }
    }

    /// Creates the event for an operator's command.
    pub fn ordered(entry: &audit::AuditEntry) -> Self {
        let event = Self::of_cluster(Kind::Ordered, format!("{}: {}", entry.by.name, entry.what));
        Self {
            epoch: entry.seq,
            by: Some(entry.by.name.clone()),
            facts: entry.record.clone().into(),
            ..event
        }
    }

    pub fn repaired(node: NodeId, name: &str, repaired: Repaired) -> Self {
        let Repaired {
            keys,
            times,
            over_ms,
        } = repaired;
        let keys = if keys == 1 {
            "1 key".to_owned()
        } else {
            format!("{keys} keys")
        };
        let times = if times > 1 {
            format!(", {times} times in {}", lasting(over_ms))
        } else {
            String::new()
        };
        Self::of_node(
            Kind::Repaired,
            node,
            format!("{keys} of machine `{name}` differed and were made the same{times}"),
        )
    }
}

/// The events between two snapshots. Members come first, because they often cause the rest.
pub fn between(before: &ClusterSnapshot, after: &ClusterSnapshot) -> Vec<Event> {
    let mut events = Vec::new();
    for (node, now) in &after.members {
        member_events(*node, before.members.get(node), now, &mut events);
    }
    plan_events(before, after, &mut events);
    layout_events(before.layout, after.layout, &mut events);
    control_events(before, after, &mut events);
    alarm_events(before, after, &mut events);
    events
}

fn control_events(before: &ClusterSnapshot, after: &ClusterSnapshot, events: &mut Vec<Event>) {
    let machine = |node: NodeId| {
        let member = after
            .members
            .get(&node)
            .or_else(|| before.members.get(&node));
        machine_label(node, member.map(|member| member.name.as_str()))
    };

    if let (Some((previous, _)), Some((current, term))) = (before.leader, after.leader)
        && previous != current
    {
        let text = format!(
            "{} now manages the settings instead of {}, in term {term}",
            machine(current),
            machine(previous)
        );
        let facts = EventFacts {
            node: Some(previous),
            ..EventFacts::default()
        };
        events.push(Event {
            epoch: term,
            facts,
            ..Event::of_node(Kind::LeaderChanged, current, text)
        });
    }

    match (&before.paused, &after.paused) {
        (previous, Some(reason)) if previous.as_ref() != Some(reason) => {
            events.push(Event::of_cluster(
                Kind::HandoffPaused,
                format!("the copying of data is paused: {reason}"),
            ));
        }
        (Some(_), None) => {
            events.push(Event::of_cluster(
                Kind::HandoffResumed,
                "the copying of data continues".to_owned(),
            ));
        }
        (_, _) => {}
    }

    match (&before.recovering, &after.recovering) {
        (None, Some((node, reason))) => {
            let text = format!(
                "{} lost data and gets it back from the others: {reason}",
                machine(*node)
            );
            events.push(Event::of_node(Kind::RecoveryBegun, *node, text));
        }
        (Some((node, _)), None) => {
            events.push(Event::of_node(
                Kind::RecoveryEnded,
                *node,
                format!("{} has its data back", machine(*node)),
            ));
        }
        (_, _) => {}
    }
}

/// Repairs that are reported together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Repaired {
    pub keys: u64,
    /// The number of separate bursts.
    pub times: u64,
    /// The time from the first repair to the last.
    pub over_ms: u64,
}

/// Counts repairs until they pause. Recurring repairs are reported together, so that they do not
/// fill the timeline.
#[derive(Debug, Clone, Copy, Default)]
pub struct Repairs {
    last_total: u64,
    idle_checks: u8,
    /// The unreported repairs, and when they began.
    unreported: Option<(Repaired, u64)>,
    /// When repairs were last reported, on the monotonic clock.
    reported_ms: Option<u64>,
}

impl Repairs {
    /// Records the total of repaired keys. Returns the unreported repairs once they pause, unless
    /// the last report was recent.
    pub fn observe(&mut self, count: u64, now_ms: u64) -> Option<Repaired> {
        let new_keys = count.saturating_sub(self.last_total);
        if new_keys > 0 {
            let is_new_burst = self.unreported.is_none() || self.idle_checks >= REPAIR_IDLE_CHECKS;
            let (pending, since_ms) = self.unreported.get_or_insert((Repaired::default(), now_ms));
            pending.keys += new_keys;
            pending.times += u64::from(is_new_burst);
            pending.over_ms = now_ms.saturating_sub(*since_ms);
        }

        self.idle_checks = if new_keys == 0 {
            self.idle_checks.saturating_add(1)
        } else {
            0
        };
        self.last_total = count;

        let was_just_reported = self.reported_ms.is_some_and(|reported_ms| {
            now_ms.saturating_sub(reported_ms) < REPAIR_REPORT_INTERVAL_MS
        });
        if self.idle_checks < REPAIR_IDLE_CHECKS || was_just_reported {
            return None;
        }

        let report = self.end()?;
        self.reported_ms = Some(now_ms);
        Some(report)
    }

    /// Takes the unreported repairs at once, as at shutdown.
    pub fn end(&mut self) -> Option<Repaired> {
        self.unreported.take().map(|(repaired, _)| repaired)
    }
}

fn member_events(
    node: NodeId,
    previous: Option<&MemberSnapshot>,
    current: &MemberSnapshot,
    events: &mut Vec<Event>,
) {
    let MemberSnapshot {
        name,
        state,
        addresses,
        status,
        reason,
        drained,
    } = current;
    let mut emit = |kind, text: String| {
        events.push(Event::of_node(
            kind,
            node,
            format!("machine `{name}` {text}"),
        ))
    };

    let previous_state = previous.map(|previous| previous.state);
    match state {
        MemberState::Removed => {
            // A removed node causes no other events.
            if previous_state.is_some_and(|previous| previous != MemberState::Removed) {
                emit(
                    Kind::MemberRemoved,
                    "is removed from the cluster".to_owned(),
                );
            }
            return;
        }
        MemberState::Leaving if previous_state != Some(MemberState::Leaving) => {
            emit(
                Kind::MemberLeaving,
                "leaves: its data is copied to the others".to_owned(),
            );
        }
        MemberState::Joining | MemberState::Member | MemberState::Leaving => {}
    }

    if previous_state.is_none_or(|previous| previous == MemberState::Removed) {
        emit(Kind::MemberJoined, "joined the cluster".to_owned());
    }

    if let Some(previous) = previous
        && !previous.addresses.is_empty()
        && previous.state != MemberState::Removed
        && previous.addresses != *addresses
    {
        let list = |addresses: &[String]| addresses.join(", ");
        emit(
            Kind::MemberMoved,
            format!(
                "has another address: {}, before {}",
                list(addresses),
                list(&previous.addresses)
            ),
        );
    }

    // A node that was just admitted and has not sent anything yet is not reported as down.
    let is_never_seen = previous.is_none() && *status == Status::Down;
    if previous.map(|previous| previous.status) != Some(*status) && !is_never_seen {
        let kind = match status {
            Status::Up => Kind::MemberUp,
            Status::Suspect => Kind::MemberSuspect,
            Status::Down => Kind::MemberDown,
            Status::Leaving => Kind::MemberStopping,
            Status::Gone => Kind::MemberGone,
        };
        emit(kind, (*reason).to_owned());
    }

    match (
        previous.and_then(|previous| previous.drained.as_ref()),
        drained,
    ) {
        (before, Some(reason)) if before != Some(reason) => {
            emit(Kind::MemberDrained, format!("sends devices away: {reason}"))
        }
        (Some(_), None) => emit(Kind::MemberUndrained, "takes devices again".to_owned()),
        (_, _) => {}
    }
}

fn plan_events(before: &ClusterSnapshot, after: &ClusterSnapshot, events: &mut Vec<Event>) {
    match (before.staged, after.staged) {
        (previous, Some(number)) if previous != Some(number) => {
            let text = format!("plan {number} waits to be committed");
            events.push(Event {
                epoch: number,
                ..Event::of_cluster(Kind::PlanStaged, text)
            });
        }
        (Some(number), None) if before.layout.planned == after.layout.planned => {
            events.push(Event::of_cluster(
                Kind::PlanCleared,
                format!("plan {number} was dropped"),
            ));
        }
        (_, _) => {}
    }
}

fn layout_events(previous: LayoutSnapshot, current: LayoutSnapshot, events: &mut Vec<Event>) {
    let LayoutSnapshot {
        planned,
        settled,
        both,
        read_next,
    } = current;
    if previous.planned != planned {
        let text = format!("data is redistributed, in layout version {planned}");
        events.push(Event {
            epoch: planned,
            ..Event::of_cluster(Kind::LayoutCommitted, text)
        });
    }

    let phases = |layout: LayoutSnapshot| (layout.both > 0, layout.read_next > 0);
    let is_moving = both + read_next > 0;
    if is_moving && phases(previous) != phases(current) {
        let text = format!(
            "{settled} of 256 parts of the data are in place, {both} are being copied, {read_next} are read from \
             their new machines already"
        );
        events.push(Event::of_cluster(Kind::LayoutPhase, text));
    }

    // This also reports a transition that began and ended between two snapshots.
    if !is_moving && (previous.both + previous.read_next > 0 || previous.planned != planned) {
        events.push(Event::of_cluster(
            Kind::LayoutAtRest,
            "all parts of the data are read from their new machines".to_owned(),
        ));
    }
}

fn alarm_events(before: &ClusterSnapshot, after: &ClusterSnapshot, events: &mut Vec<Event>) {
    let event = |kind, key: &Key, alarm: &AlarmSnapshot, text: String| {
        let facts = EventFacts {
            resources: alarm.resources.clone(),
            ..EventFacts::default()
        };
        Event {
            node: key.subject.node(),
            code: Some(key.code.name()),
            facts,
            ..Event::of_cluster(kind, text)
        }
    };

    for (key, alarm) in after
        .alarms
        .iter()
        .filter(|(key, _)| !before.alarms.contains_key(key))
    {
        events.push(event(
            Kind::AlarmRaised,
            key,
            alarm,
            format!("{} {}", alarm.cause, alarm.to_do),
        ));
    }

    for (key, alarm) in before
        .alarms
        .iter()
        .filter(|(key, _)| !after.alarms.contains_key(key))
    {
        // The advice is left out, because nothing is left to do.
        let duration = lasting(after.at_ms.saturating_sub(alarm.since_ms));
        events.push(event(
            Kind::AlarmCleared,
            key,
            alarm,
            format!("Over after {duration}: {}", alarm.cause),
        ));
    }
}

/// An active alarm at the time of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlarmSnapshot {
    /// When the problem began, in wall milliseconds.
    pub since_ms: u64,
    pub cause: String,
    pub to_do: String,
    pub resources: Vec<Resource>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NumberedEvent {
    /// The sequence number. It starts at 1 and has no gaps.
    pub seq: u64,
    pub at_ms: u64,
    /// The event's position in the timeline.
    pub stamp: Stamp,
    /// How many entries directly before this event were dropped because the queue to the disk was
    /// full.
    pub lost_before: u64,
    pub event: Event,
}

/// The tail of the timeline in memory: the last `EVENTS_KEPT` events of any kind, and the last
/// `EVENTS_KEPT` persistent events.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecentEvents {
    last: u64,
    events: VecDeque<NumberedEvent>,
}

/// The events for a subscriber that reconnects.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EventReplay {
    /// Some events are no longer available.
    pub missed: bool,
    pub events: Vec<NumberedEvent>,
}

impl RecentEvents {
    /// Adds the event that follows [`Self::last`]. Transient events never evict persistent events,
    /// which may not have reached the disk.
    pub fn push(&mut self, event: NumberedEvent) {
        self.last = event.seq;
        self.events.push_back(event);

        let expired = self.expired();
        self.events
            .retain(|numbered| numbered.seq > expired || numbered.event.kind.is_kept());
        if self.persistent().count() > EVENTS_KEPT {
            self.events.pop_front();
        }
    }

    /// The events of the kinds that go to disk, oldest first.
    pub fn persistent(&self) -> impl Iterator<Item = &NumberedEvent> {
        self.events
            .iter()
            .filter(|numbered| numbered.event.kind.is_kept())
    }

    /// The sequence number of the newest event that is too old to be replayed.
    fn expired(&self) -> u64 {
        self.last.saturating_sub(EVENTS_KEPT as u64)
    }

    /// The sequence number of the newest event, or 0 if there is none.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// The events after `seq`. A number that was never issued comes from another node or run, and
    /// counts as a gap.
    pub fn after(&self, seq: u64) -> EventReplay {
        let missed = seq > self.last || seq < self.expired();
        let from = if missed { self.expired() } else { seq };
        EventReplay {
            missed,
            events: self
                .events
                .iter()
                .filter(|numbered| numbered.seq > from)
                .cloned()
                .collect(),
        }
    }
}
