//! Derives events, such as a member going down, by comparing two snapshots of the cluster. The
//! timeline is the stored history of these events. [`RecentEvents`] holds the latest events in
//! memory and numbers them consecutively. A reconnecting subscriber receives the events that it
//! missed, or learns that some are no longer available.

use std::collections::{BTreeMap, VecDeque};

use crate::alarm::AlarmKey;
use ringfort_base::id::NodeId;
use ringfort_base::units::two_unit_duration;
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

/// The number of events retained for reconnecting subscribers. That is about 300 KiB, or a day of
/// events in a cluster that changes often.
const RETAINED_EVENTS_MAX: usize = 1000;
/// A burst of repairs has ended once this many consecutive calls of [`RepairAccumulator::observe`]
/// see no new repair. A repair reconciles a key whose replicas differed.
const REPAIR_IDLE_CHECKS: u8 = 3;
/// Each node reports its repairs at most once in this interval, so that they do not flood the
/// timeline. Do not raise it much: a report that comes more than `TIMELINE_CAUSE_WINDOW_MS` after
/// the event that caused the repairs is no longer linked to that event.
const REPAIR_REPORT_INTERVAL_MS: u64 = 2 * 60 * 1000;

/// The cluster as one node sees it at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterSnapshot {
    /// All nodes that the cluster has a record of, including removed nodes.
    pub members: BTreeMap<NodeId, MemberSnapshot>,
    pub layout: LayoutSnapshot,
    /// The number that identifies the staged plan, if there is one. A staged plan is a reassignment
    /// of partitions that waits to be committed.
    pub staged_plan_number: Option<u64>,
    pub alarms: BTreeMap<AlarmKey, AlarmSnapshot>,
    /// The wall-clock time of the snapshot, used to compute how long an alarm lasted.
    pub at_ms: u64,
    /// The current or last known Raft leader, and its term.
    pub leader: Option<(NodeId, u64)>,
    /// The reason why handoff (the moving of partitions to new owners) is paused, if it is.
    pub handoff_pause_reason: Option<String>,
    /// This node's id and the reason for its data loss. `Some` only while the node recovers that
    /// data.
    pub data_recovery: Option<(NodeId, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSnapshot {
    pub name: String,
    pub state: MemberState,
    pub addresses: Vec<String>,
    pub status: Status,
    /// Explains `status`, as a verb phrase such as "gave no answer".
    pub status_reason: &'static str,
    /// Why the node is drained, if it is. A drained node redirects client devices to other nodes.
    pub drain_reason: Option<String>,
}

/// The layout assigns partitions to nodes. This snapshot shows how far the partitions have moved to
/// their new owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LayoutSnapshot {
    /// The layout version that last reassigned partitions.
    pub last_reassignment_version: u64,
    /// The number of partitions that are not moving.
    pub settled_count: usize,
    /// The number of moving partitions in the first phase: writes are sent to both the old and the
    /// new owners, and reads to the old owners.
    pub dual_write_count: usize,
    /// The number of moving partitions in the second phase: reads are sent to the new owners.
    pub new_owner_read_count: usize,
}

/// What an event reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The node that recorded the event started.
    NodeStarted,
    MemberJoined,
    /// A node's addresses changed.
    MemberAddressChanged,
    MemberUp,
    /// A node did not answer a probe of the failure detector.
    MemberSuspect,
    MemberDown,
    /// A node announced a stop or a restart.
    MemberStopping,
    /// A node has shut down gracefully.
    MemberStopped,
    /// A node is leaving the cluster, and hands its data to the other nodes.
    MemberLeaving,
    MemberRemoved,
    /// A node was drained, so it redirects client devices to other nodes.
    MemberDrained,
    MemberUndrained,
    PlanStaged,
    /// The staged plan was dropped.
    PlanCleared,
    /// The ownership of partitions was reassigned.
    LayoutCommitted,
    /// Moving partitions entered another phase of their move to new owners.
    LayoutPhaseChanged,
    /// All partitions have finished moving.
    LayoutSettled,
    /// A node's process crashed.
    Crash,
    AlarmRaised,
    AlarmCleared,
    /// The node that recorded the event is shutting down gracefully.
    NodeStopped,
    /// A non-fatal failure occurred: the node kept running.
    NonFatalFailure,
    /// An operator changed the cluster.
    OperatorCommand,
    /// A node reloaded its configuration.
    ConfigReloaded,
    HandoffPaused,
    HandoffResumed,
    /// Keys whose replicas differed were repaired.
    KeysRepaired,
    /// A node began to recover lost data.
    RecoveryBegun,
    RecoveryEnded,
    LeaderChanged,
    /// A future-dated version of a configuration document took effect, or a recurring import
    /// changed rows.
    DataChanged,
}

pub const ALL_KINDS: [Kind; 31] = [
    Kind::NodeStarted,
    Kind::MemberJoined,
    Kind::MemberAddressChanged,
    Kind::MemberUp,
    Kind::MemberSuspect,
    Kind::MemberDown,
    Kind::MemberStopping,
    Kind::MemberStopped,
    Kind::MemberLeaving,
    Kind::MemberRemoved,
    Kind::MemberDrained,
    Kind::MemberUndrained,
    Kind::PlanStaged,
    Kind::PlanCleared,
    Kind::LayoutCommitted,
    Kind::LayoutPhaseChanged,
    Kind::LayoutSettled,
    Kind::Crash,
    Kind::AlarmRaised,
    Kind::AlarmCleared,
    Kind::NodeStopped,
    Kind::NonFatalFailure,
    Kind::OperatorCommand,
    Kind::ConfigReloaded,
    Kind::HandoffPaused,
    Kind::HandoffResumed,
    Kind::KeysRepaired,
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
            Self::MemberAddressChanged => "member_moved",
            Self::MemberUp => "member_up",
            Self::MemberSuspect => "member_suspect",
            Self::MemberDown => "member_down",
            Self::MemberStopping => "member_stopping",
            Self::MemberStopped => "member_gone",
            Self::MemberLeaving => "member_leaving",
            Self::MemberRemoved => "member_removed",
            Self::MemberDrained => "member_drained",
            Self::MemberUndrained => "member_undrained",
            Self::PlanStaged => "plan_staged",
            Self::PlanCleared => "plan_cleared",
            Self::LayoutCommitted => "layout_committed",
            Self::LayoutPhaseChanged => "layout_phase",
            Self::LayoutSettled => "layout_at_rest",
            Self::Crash => "crash",
            Self::AlarmRaised => "alarm_raised",
            Self::AlarmCleared => "alarm_cleared",
            Self::NodeStopped => "node_stopped",
            Self::NonFatalFailure => "failure",
            Self::OperatorCommand => "ordered",
            Self::ConfigReloaded => "config_reloaded",
            Self::HandoffPaused => "handoff_paused",
            Self::HandoffResumed => "handoff_resumed",
            Self::KeysRepaired => "repaired",
            Self::RecoveryBegun => "recovery_begun",
            Self::RecoveryEnded => "recovery_ended",
            Self::LeaderChanged => "leader_changed",
            Self::DataChanged => "data_changed",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        ALL_KINDS.into_iter().find(|kind| kind.name() == name)
    }

    /// Whether events of this kind are stored on disk.
    pub fn is_persistent(self) -> bool {
        !matches!(self, Self::LayoutPhaseChanged)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub kind: Kind,
    pub node: Option<NodeId>,
    /// The alarm's code, for an event about an alarm.
    pub alarm_code: Option<&'static str>,
    pub text: String,
    /// Identifies the change, for example by a Raft term or a plan number. All nodes use the same
    /// id, so their events for one change can be merged. 0 if the change has no id.
    pub change_id: u64,
    /// The user who requested the change.
    pub requested_by: Option<String>,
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
            alarm_code: None,
            text,
            change_id: 0,
            requested_by: None,
            facts: EventFacts::default(),
        }
    }

    /// Creates the event for an operator's command.
    pub fn from_audit_entry(entry: &audit::AuditEntry) -> Self {
        let event = Self::of_cluster(
            Kind::OperatorCommand,
            format!("{}: {}", entry.author.name, entry.description),
        );
        Self {
            change_id: entry.seq,
            requested_by: Some(entry.author.name.clone()),
            facts: entry.record.clone().into(),
            ..event
        }
    }

    pub fn from_repairs(node: NodeId, node_name: &str, summary: RepairSummary) -> Self {
        let RepairSummary {
            key_count,
            burst_count,
            duration_ms,
        } = summary;
        let keys_text = if key_count == 1 {
            "1 key".to_owned()
        } else {
            format!("{key_count} keys")
        };
        let bursts_text = if burst_count > 1 {
            format!(
                ", {burst_count} times in {}",
                two_unit_duration(duration_ms)
            )
        } else {
            String::new()
        };
        Self::of_node(
            Kind::KeysRepaired,
            node,
            format!(
                "{keys_text} of machine `{node_name}` differed and were made the same{bursts_text}"
            ),
        )
    }
}

/// The events between two snapshots. Member events come first, because they often cause the other
/// events.
pub fn events_between(before: &ClusterSnapshot, after: &ClusterSnapshot) -> Vec<Event> {
    let mut events = Vec::new();
    for (node, member) in &after.members {
        push_member_events(*node, before.members.get(node), member, &mut events);
    }
    push_plan_events(before, after, &mut events);
    push_layout_events(before.layout, after.layout, &mut events);
    push_control_events(before, after, &mut events);
    push_alarm_events(before, after, &mut events);
    events
}

fn push_control_events(before: &ClusterSnapshot, after: &ClusterSnapshot, events: &mut Vec<Event>) {
    let label_of = |node: NodeId| {
        let member = after
            .members
            .get(&node)
            .or_else(|| before.members.get(&node));
        machine_label(node, member.map(|member| member.name.as_str()))
    };

    if let (Some((previous_leader, _)), Some((current_leader, term))) =
        (before.leader, after.leader)
        && previous_leader != current_leader
    {
        let text = format!(
            "{} now manages the settings instead of {}, in term {term}",
            label_of(current_leader),
            label_of(previous_leader)
        );
        let facts = EventFacts {
            node: Some(previous_leader),
            ..EventFacts::default()
        };
        events.push(Event {
            change_id: term,
            facts,
            ..Event::of_node(Kind::LeaderChanged, current_leader, text)
        });
    }

    match (&before.handoff_pause_reason, &after.handoff_pause_reason) {
        (previous_reason, Some(reason)) if previous_reason.as_ref() != Some(reason) => {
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

    match (&before.data_recovery, &after.data_recovery) {
        (None, Some((node, reason))) => {
            let text = format!(
                "{} lost data and gets it back from the others: {reason}",
                label_of(*node)
            );
            events.push(Event::of_node(Kind::RecoveryBegun, *node, text));
        }
        (Some((node, _)), None) => {
            events.push(Event::of_node(
                Kind::RecoveryEnded,
                *node,
                format!("{} has its data back", label_of(*node)),
            ));
        }
        (_, _) => {}
    }
}

/// Repairs that are reported together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RepairSummary {
    pub key_count: u64,
    /// The number of bursts of repairs, which are separated by pauses.
    pub burst_count: u64,
    /// The time from the first repair to the last.
    pub duration_ms: u64,
}

/// Accumulates repaired keys until the repairs pause. Recurring repairs are reported together, so
/// that they do not fill the timeline.
#[derive(Debug, Clone, Copy, Default)]
pub struct RepairAccumulator {
    last_repaired_total: u64,
    idle_check_count: u8,
    /// The unreported repairs, and when they began.
    unreported: Option<(RepairSummary, u64)>,
    /// When repairs were last reported, on the monotonic clock.
    last_report_ms: Option<u64>,
}

impl RepairAccumulator {
    /// Records the total number of repaired keys. Returns the unreported repairs once they have
    /// paused and `REPAIR_REPORT_INTERVAL_MS` has passed since the last report.
    pub fn observe(&mut self, repaired_total: u64, now_ms: u64) -> Option<RepairSummary> {
        let new_key_count = repaired_total.saturating_sub(self.last_repaired_total);
        if new_key_count > 0 {
            let is_new_burst =
                self.unreported.is_none() || self.idle_check_count >= REPAIR_IDLE_CHECKS;
            let (summary, since_ms) = self
                .unreported
                .get_or_insert((RepairSummary::default(), now_ms));
            summary.key_count += new_key_count;
            summary.burst_count += u64::from(is_new_burst);
            summary.duration_ms = now_ms.saturating_sub(*since_ms);
        }

        self.idle_check_count = if new_key_count == 0 {
            self.idle_check_count.saturating_add(1)
        } else {
            0
        };
        self.last_repaired_total = repaired_total;

        let was_just_reported = self.last_report_ms.is_some_and(|last_report_ms| {
            now_ms.saturating_sub(last_report_ms) < REPAIR_REPORT_INTERVAL_MS
        });
        if self.idle_check_count < REPAIR_IDLE_CHECKS || was_just_reported {
            return None;
        }

        let summary = self.take_unreported()?;
        self.last_report_ms = Some(now_ms);
        Some(summary)
    }

    /// Takes the unreported repairs without waiting for a pause, for example at shutdown.
    pub fn take_unreported(&mut self) -> Option<RepairSummary> {
        self.unreported.take().map(|(summary, _)| summary)
    }
}

fn push_member_events(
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
        status_reason,
        drain_reason,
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
        let join_addresses = |addresses: &[String]| addresses.join(", ");
        emit(
            Kind::MemberAddressChanged,
            format!(
                "has another address: {}, before {}",
                join_addresses(addresses),
                join_addresses(&previous.addresses)
            ),
        );
    }

    // A node that has just joined has the status `Down` until it first responds. Do not report that
    // status.
    let is_never_seen = previous.is_none() && *status == Status::Down;
    if previous.map(|previous| previous.status) != Some(*status) && !is_never_seen {
        let kind = match status {
            Status::Up => Kind::MemberUp,
            Status::Suspect => Kind::MemberSuspect,
            Status::Down => Kind::MemberDown,
            Status::Leaving => Kind::MemberStopping,
            Status::Gone => Kind::MemberStopped,
        };
        emit(kind, (*status_reason).to_owned());
    }

    match (
        previous.and_then(|previous| previous.drain_reason.as_ref()),
        drain_reason,
    ) {
        (previous_reason, Some(reason)) if previous_reason != Some(reason) => {
            emit(Kind::MemberDrained, format!("sends devices away: {reason}"))
        }
        (Some(_), None) => emit(Kind::MemberUndrained, "takes devices again".to_owned()),
        (_, _) => {}
    }
}

fn push_plan_events(before: &ClusterSnapshot, after: &ClusterSnapshot, events: &mut Vec<Event>) {
    match (before.staged_plan_number, after.staged_plan_number) {
        (previous_number, Some(plan_number)) if previous_number != Some(plan_number) => {
            let text = format!("plan {plan_number} waits to be committed");
            events.push(Event {
                change_id: plan_number,
                ..Event::of_cluster(Kind::PlanStaged, text)
            });
        }
        (Some(plan_number), None)
            if before.layout.last_reassignment_version
                == after.layout.last_reassignment_version =>
        {
            events.push(Event::of_cluster(
                Kind::PlanCleared,
                format!("plan {plan_number} was dropped"),
            ));
        }
        (_, _) => {}
    }
}

fn push_layout_events(previous: LayoutSnapshot, current: LayoutSnapshot, events: &mut Vec<Event>) {
    let LayoutSnapshot {
        last_reassignment_version: version,
        settled_count,
        dual_write_count,
        new_owner_read_count,
    } = current;
    if previous.last_reassignment_version != version {
        let text = format!("data is redistributed, in layout version {version}");
        events.push(Event {
            change_id: version,
            ..Event::of_cluster(Kind::LayoutCommitted, text)
        });
    }

    let active_phases =
        |layout: LayoutSnapshot| (layout.dual_write_count > 0, layout.new_owner_read_count > 0);
    let is_moving = dual_write_count + new_owner_read_count > 0;
    if is_moving && active_phases(previous) != active_phases(current) {
        let text = format!(
            "{settled_count} of 256 parts of the data are in place, {dual_write_count} are being copied, {new_owner_read_count} are read from \
             their new machines already"
        );
        events.push(Event::of_cluster(Kind::LayoutPhaseChanged, text));
    }

    // A whole move of partitions may fit between the two snapshots. Then neither snapshot shows a
    // moving partition, and only the changed version reveals the move.
    if !is_moving
        && (previous.dual_write_count + previous.new_owner_read_count > 0
            || previous.last_reassignment_version != version)
    {
        events.push(Event::of_cluster(
            Kind::LayoutSettled,
            "all parts of the data are read from their new machines".to_owned(),
        ));
    }
}

fn push_alarm_events(before: &ClusterSnapshot, after: &ClusterSnapshot, events: &mut Vec<Event>) {
    let alarm_event = |kind, key: &AlarmKey, alarm: &AlarmSnapshot, text: String| {
        let facts = EventFacts {
            resources: alarm.resources.clone(),
            ..EventFacts::default()
        };
        Event {
            node: key.subject.node(),
            alarm_code: Some(key.code.name()),
            facts,
            ..Event::of_cluster(kind, text)
        }
    };

    for (key, alarm) in after
        .alarms
        .iter()
        .filter(|(key, _)| !before.alarms.contains_key(key))
    {
        events.push(alarm_event(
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
        // Omit the advice (`to_do`), because the problem is over.
        let duration = two_unit_duration(after.at_ms.saturating_sub(alarm.since_ms));
        events.push(alarm_event(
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
    /// When the problem began, in Unix milliseconds.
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
    /// The hybrid logical clock timestamp that orders the event in the timeline.
    pub stamp: Stamp,
    /// The number of timeline entries that were dropped directly before this event. Entries are
    /// dropped when the disk write queue is full.
    pub dropped_entry_count: u64,
    pub event: Event,
}

/// The most recent events, held in memory: the last `RETAINED_EVENTS_MAX` events of any kind, and
/// also the last `RETAINED_EVENTS_MAX` persistent events (those that are stored on disk).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecentEvents {
    last_seq: u64,
    events: VecDeque<NumberedEvent>,
}

/// The events for a subscriber that reconnects.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EventReplay {
    /// Whether some of the requested events are no longer available.
    pub has_gap: bool,
    pub events: Vec<NumberedEvent>,
}

impl RecentEvents {
    /// Appends `event`, whose sequence number must be [`Self::last_seq`] + 1. A persistent event is
    /// evicted only by newer persistent events, because it may not be written to disk yet.
    pub fn push(&mut self, event: NumberedEvent) {
        self.last_seq = event.seq;
        self.events.push_back(event);

        let expired_seq = self.newest_expired_seq();
        self.events.retain(|numbered_event| {
            numbered_event.seq > expired_seq || numbered_event.event.kind.is_persistent()
        });
        if self.persistent_events().count() > RETAINED_EVENTS_MAX {
            self.events.pop_front();
        }
    }

    /// The events of the kinds that are stored on disk, oldest first.
    pub fn persistent_events(&self) -> impl Iterator<Item = &NumberedEvent> {
        self.events
            .iter()
            .filter(|numbered_event| numbered_event.event.kind.is_persistent())
    }

    /// The sequence number of the newest event that is too old to be replayed.
    fn newest_expired_seq(&self) -> u64 {
        self.last_seq.saturating_sub(RETAINED_EVENTS_MAX as u64)
    }

    /// The sequence number of the newest event, or 0 if there is none.
    pub fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// The events after `seq`. Reports a gap and returns all replayable events if `seq` is too old
    /// or above [`Self::last_seq`]. Such a high `seq` comes from another node or an earlier
    /// process.
    pub fn replay_after(&self, seq: u64) -> EventReplay {
        let has_gap = seq > self.last_seq || seq < self.newest_expired_seq();
        let after_seq = if has_gap {
            self.newest_expired_seq()
        } else {
            seq
        };
        EventReplay {
            has_gap,
            events: self
                .events
                .iter()
                .filter(|numbered_event| numbered_event.seq > after_seq)
                .cloned()
                .collect(),
        }
    }
}
