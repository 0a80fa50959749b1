//! The timeline lists changes in the cluster and links each to its cause. Every node records the
//! changes that it sees, and the node that gets a query merges all records. Reports of the same
//! change become one entry. A set of rules then finds the cause of each entry.

use std::collections::BTreeMap;

use crate::event::Kind;
use crate::logline::{LogRecord, text};
use ringfort_base::id::NodeId;
use ringfort_base::limits::TIMELINE_CAUSE_WINDOW_MS;
use ringfort_base::sort;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::facts::{CrashCause, EventFacts};
use ringfort_proto::diagnostics::search::Level;
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_proto::{migrate, resource};

pub mod changes;
mod rules;
#[cfg(test)]
mod tests;

/// Reports of the same change within this time become one entry. Nodes may see the same change a
/// few seconds apart.
const TIMELINE_MERGE_MS: u64 = 10_000;
/// A condition, such as a machine being down, can still be the cause of an event up to this long
/// after the condition has ended. The margin is needed because an alarm is raised a few seconds
/// after its cause.
const TIMELINE_END_MARGIN_MS: u64 = 5_000;
/// How long after an alarm the machine failure that caused it may be recorded. Separate tasks
/// record the alarm and the failure, and on a busy node either task can be late.
const TIMELINE_LAG_MS: u64 = 2_000;

/// The log target under which timeline entries are stored.
pub const LOG_TARGET: &str = "timeline";

/// The id of an entry, in the form `NODE.RUN.NUMBER`: the reporting node, its incarnation number
/// (which rises with each start), and a sequence number.
pub type EntryId = String;

/// A change as one node saw it. On disk and on the wire it is a [`LogRecord`] with the target
/// [`LOG_TARGET`], so it is stored and replicated like any log line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimelineEntry {
    pub id: EntryId,
    /// A hybrid logical clock (HLC) timestamp, so that causes sort before their effects.
    pub timestamp: Stamp,
    pub reporter: NodeId,
    /// The name of a [`Kind`]. It is a string because a later release may report other kinds.
    pub kind: String,
    /// The node that the entry is about, or `None` for the whole cluster.
    pub node: Option<NodeId>,
    pub alarm_code: Option<String>,
    /// A number that identifies the change on all nodes, so that their reports can be merged, such
    /// as a Raft term or the number of a plan for a new cluster layout. 0 if there is no such
    /// number.
    pub change_number: u64,
    /// The user who requested the change.
    pub requested_by: Option<String>,
    pub text: String,
    /// The typed details of the change. The cause rules use these instead of `text`.
    pub facts: EventFacts,
}

/// An entry merged from all reports of one change, with the link to its cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkedEntry {
    /// The first report of the change.
    pub entry: TimelineEntry,
    /// All reporting nodes, in order.
    pub reporters: Vec<NodeId>,
    pub cause: Option<EntryId>,
    /// For a cleared alarm, the entry that raised it.
    pub raise_entry: Option<EntryId>,
}

impl TimelineEntry {
    pub fn at_ms(&self) -> u64 {
        self.timestamp.ms()
    }

    /// Converts the entry to a log record. `incarnation` and `sequence_number` are the `RUN` and
    /// the `NUMBER` of its [`EntryId`].
    pub fn to_record(&self, incarnation: u64, sequence_number: u64) -> LogRecord {
        let fields = [
            ("kind", Some(self.kind.clone())),
            ("life", Some(incarnation.to_string())),
            ("about", self.node.map(|node| node.to_string())),
            ("code", self.alarm_code.clone()),
            (
                "epoch",
                (self.change_number > 0).then(|| self.change_number.to_string()),
            ),
            ("by", self.requested_by.clone()),
            ("facts", serde_json::to_string(&self.facts).ok()),
        ];
        let level = match self.kind() {
            Some(
                Kind::AlarmRaised
                | Kind::MemberDown
                | Kind::Crash
                | Kind::Failure
                | Kind::RecoveryBegun,
            ) => Level::Warn,
            Some(_) | None => Level::Info,
        };

        LogRecord {
            stamp: self.timestamp,
            node: self.reporter,
            n: sequence_number,
            level,
            target: LOG_TARGET.to_owned(),
            message: self.text.clone(),
            fields: fields
                .into_iter()
                .filter_map(|(name, value)| Some((name.to_owned(), value?)))
                .collect(),
            spans: Vec::new(),
        }
    }

    /// Parses an entry from a log record, and escapes unsafe characters. Returns `None` if the
    /// record is not a timeline entry.
    pub fn from_record(record: LogRecord) -> Option<Self> {
        let LogRecord {
            stamp: timestamp,
            node,
            n,
            target,
            message,
            mut fields,
            ..
        } = text::sanitize_record(record);
        let parse_number = |text: String| text.parse::<u64>().ok();
        let kind = fields.remove("kind")?;
        let incarnation = parse_number(fields.remove("life")?)?;
        let facts = fields
            .remove("facts")
            .and_then(|json| serde_json::from_str(&json).ok());
        let facts = facts.unwrap_or_else(|| migrate::texts::event_facts(&kind, &message));

        (target == LOG_TARGET).then(|| Self {
            id: format!("{node}.{incarnation}.{n}"),
            timestamp,
            reporter: node,
            kind,
            node: fields.remove("about").and_then(parse_number).map(NodeId),
            alarm_code: fields.remove("code"),
            change_number: fields
                .remove("epoch")
                .and_then(parse_number)
                .unwrap_or_default(),
            requested_by: fields.remove("by"),
            text: message,
            facts,
        })
    }

    fn kind(&self) -> Option<Kind> {
        Kind::from_name(&self.kind)
    }

    fn code(&self) -> Option<Code> {
        self.alarm_code.as_deref().and_then(Code::from_name)
    }

    /// Whether this is a crash that the node inferred at its next start, without knowing the cause.
    /// A peer's report from the time of the crash is more precise.
    fn is_presumed_crash(&self) -> bool {
        self.facts.crash == Some(CrashCause::Unrecorded)
    }

    fn is_same_change(&self, other: &Self) -> bool {
        (
            &self.kind,
            self.merge_node(),
            &self.alarm_code,
            self.change_number,
        ) == (
            &other.kind,
            other.merge_node(),
            &other.alarm_code,
            other.change_number,
        ) && (self.node == other.node
            || resource::contains_all(&self.facts.resources, &other.facts.resources))
    }

    /// The node that two reports must both be about in order to be merged. `None` for a shared
    /// alarm, which many nodes raise for the same cause.
    fn merge_node(&self) -> Option<NodeId> {
        if self.code().is_some_and(Code::has_common_cause) {
            None
        } else {
            self.node
        }
    }
}

/// The timestamp for a new entry: `clock_now`, but at least `previous` + 1.
pub fn next_timestamp(previous: u64, clock_now: u64) -> u64 {
    clock_now.max(previous.saturating_add(1))
}

/// Merges the entries of all nodes, oldest first, and links each to its cause.
pub fn merge_and_link(mut entries: Vec<TimelineEntry>) -> Vec<LinkedEntry> {
    sort::by(&mut entries, |left, right| {
        (left.timestamp, &left.id).cmp(&(right.timestamp, &right.id))
    });
    entries.dedup_by(|left, right| left.id == right.id);

    let mut linked = merge_reports(entries);
    let relations: Vec<_> = (0..linked.len())
        .map(|index| (find_cause(&linked, index), find_raise(&linked, index)))
        .collect();
    for (link, (cause, raise_entry)) in linked.iter_mut().zip(relations) {
        (link.cause, link.raise_entry) = (cause, raise_entry);
    }
    linked
}

/// For a cleared alarm, the nearest earlier entry that raised it, however old.
fn find_raise(linked: &[LinkedEntry], index: usize) -> Option<EntryId> {
    let clear_entry = &linked.get(index)?.entry;
    if clear_entry.kind() != Some(Kind::AlarmCleared) {
        return None;
    }

    let is_raise = |entry: &TimelineEntry| {
        entry.kind() == Some(Kind::AlarmRaised)
            && entry.alarm_code == clear_entry.alarm_code
            && entry.merge_node() == clear_entry.merge_node()
    };
    let raise = linked
        .get(..index)?
        .iter()
        .rev()
        .find(|link| is_raise(&link.entry));
    raise.map(|link| link.entry.id.clone())
}

/// Merges different nodes' reports of one change. A second report from the same node means that the
/// change happened again.
fn merge_reports(entries: Vec<TimelineEntry>) -> Vec<LinkedEntry> {
    let mut linked: Vec<LinkedEntry> = Vec::new();
    let mut latest_by_key: BTreeMap<(String, Option<NodeId>, Option<String>, u64), usize> =
        BTreeMap::new();
    for entry in entries {
        let key = (
            entry.kind.clone(),
            entry.merge_node(),
            entry.alarm_code.clone(),
            entry.change_number,
        );
        let existing = match latest_by_key.get(&key) {
            Some(&index) if is_duplicate(&linked, index, &entry) => linked.get_mut(index),
            Some(_) | None => None,
        };

        match existing {
            Some(existing) => {
                existing.reporters.push(entry.reporter);
                if existing.entry.is_presumed_crash() {
                    existing.entry.text = entry.text;
                    existing.entry.facts = entry.facts;
                }
            }
            None => {
                latest_by_key.insert(key, linked.len());
                linked.push(LinkedEntry {
                    reporters: vec![entry.reporter],
                    entry,
                    cause: None,
                    raise_entry: None,
                });
            }
        }
    }
    linked
}

/// Whether `entry` reports the same change as `linked[index]`.
fn is_duplicate(linked: &[LinkedEntry], index: usize, entry: &TimelineEntry) -> bool {
    let Some(existing) = linked.get(index) else {
        return false;
    };
    let apart_ms = |earlier: &LinkedEntry| entry.at_ms().saturating_sub(earlier.entry.at_ms());
    let is_in_merge_window = entry.change_number > 0 || apart_ms(existing) <= TIMELINE_MERGE_MS;

    // A node reports a presumed crash only at its next start, possibly long after its peers have
    // reported the crash. But if the node also started between the two reports, the existing entry
    // describes an earlier crash.
    let is_restart = |link: &LinkedEntry| {
        let is_start = matches!(link.entry.kind(), Some(Kind::NodeStarted | Kind::MemberUp));
        is_start && link.entry.node == entry.node && apart_ms(link) > TIMELINE_END_MARGIN_MS
    };
    let is_latest_crash = || {
        apart_ms(existing) <= TIMELINE_CAUSE_WINDOW_MS
            && !linked.iter().skip(index + 1).any(is_restart)
    };

    (is_in_merge_window || entry.is_presumed_crash() && is_latest_crash())
        && !existing.reporters.contains(&entry.reporter)
        && existing.entry.is_same_change(entry)
}

/// Selects the entries that may be the cause of a given entry, the effect.
struct CauseRule {
    kind: Kind,
    code: Option<Code>,
    /// The cause must concern the same node.
    same_node: bool,
    /// The cause may be reported after its effect, until the node is up again.
    may_follow_until_up: bool,
    /// The cause may be reported shortly after its effect. An entry from before the node was last
    /// suspected or down is not a candidate.
    may_follow_shortly: bool,
    /// If set, the cause is searched only among the entries up to this long after the effect.
    lag_ms: Option<u64>,
}

impl CauseRule {
    fn of_kind(kind: Kind) -> Self {
        Self {
            kind,
            code: None,
            same_node: false,
            may_follow_until_up: false,
            may_follow_shortly: false,
            lag_ms: None,
        }
    }

    fn on_same_node(kind: Kind) -> Self {
        Self {
            same_node: true,
            ..Self::of_kind(kind)
        }
    }

    /// Matches a node's start or admission, which peers may see just before the node reports it.
    fn arrival(kind: Kind) -> Self {
        Self {
            may_follow_shortly: true,
            ..Self::on_same_node(kind)
        }
    }

    /// Matches a crash, which is often reported only after its effects.
    fn crash() -> Self {
        Self::reported_late(Kind::Crash)
    }

    /// Matches a cause on the same node that may be reported after its effect.
    fn reported_late(kind: Kind) -> Self {
        Self {
            may_follow_until_up: true,
            ..Self::on_same_node(kind)
        }
    }

    /// Matches a machine's failure that is recorded just after the alarm that it caused.
    fn member_down_soon_after(same_node: bool) -> Self {
        Self {
            same_node,
            lag_ms: Some(TIMELINE_LAG_MS),
            ..Self::of_kind(Kind::MemberDown)
        }
    }

    fn alarm_raised(code: Code, same_node: bool) -> Self {
        Self {
            code: Some(code),
            same_node,
            ..Self::of_kind(Kind::AlarmRaised)
        }
    }

    fn matches(&self, effect: &TimelineEntry, cause: &TimelineEntry) -> bool {
        cause.kind() == Some(self.kind)
            && self.code.is_none_or(|code| cause.code() == Some(code))
            && (!self.same_node || cause.node == effect.node)
            && (self.kind != Kind::OperatorCommand || changes::has_caused(&cause.facts, effect))
            && (effect.kind() != Some(Kind::LeaderChanged)
                || cause
                    .node
                    .is_some_and(|node| effect.facts.node == Some(node)))
            && (effect.kind() != Some(Kind::Crash) || explains_crash(effect, cause))
    }
}

/// Whether the cause had ended before the effect: the machine was up again, the alarm was cleared,
/// or the machine that raised the alarm had restarted.
fn cause_has_ended(linked: &[LinkedEntry], cause_index: usize, effect_index: usize) -> bool {
    let Some(cause) = linked.get(cause_index).map(|link| &link.entry) else {
        return true;
    };
    let between = linked
        .get(cause_index + 1..effect_index)
        .unwrap_or_default();
    let effect = linked.get(effect_index).map(|link| &link.entry);
    let effect_ms = effect.map_or(0, TimelineEntry::at_ms);
    let is_arrival = effect.is_some_and(|effect| effect.kind() == Some(Kind::MemberUp));

    // Ignore an end of the cause that comes just before the effect, because the effect may have
    // begun some seconds before it was recorded.
    let is_beyond_margin =
        |link: &&LinkedEntry| effect_ms.saturating_sub(link.entry.at_ms()) > TIMELINE_END_MARGIN_MS;
    let mut possible_ends = between
        .iter()
        .take_while(|link| is_beyond_margin(link))
        .map(|link| &link.entry);

    match cause.kind() {
        Some(
            Kind::Crash
            | Kind::MemberDown
            | Kind::MemberStopped
            | Kind::MemberStopping
            | Kind::NodeStopped,
        ) => possible_ends.any(|end| end.kind() == Some(Kind::MemberUp) && end.node == cause.node),
        Some(Kind::AlarmRaised) => possible_ends.any(|end| {
            let cleared = end.kind() == Some(Kind::AlarmCleared)
                && end.alarm_code == cause.alarm_code
                && end.node == cause.node;
            let restarted =
                end.kind() == Some(Kind::NodeStarted) && end.node == Some(cause.reporter);
            cleared || restarted
        }),
        // After a restart, a node reports all its peers as up, though they started long ago. So a
        // peer's start explains only the first reports that this peer is up.
        Some(Kind::NodeStarted) if is_arrival => {
            possible_ends.any(|end| end.kind() == Some(Kind::MemberUp) && end.node == cause.node)
        }
        Some(_) | None => false,
    }
}

/// Whether an alarm explains a crash. A slow disk explains only a hang, and a full disk only a disk
/// error.
fn explains_crash(crash: &TimelineEntry, alarm: &TimelineEntry) -> bool {
    match alarm.code() {
        Some(Code::SlowDisk) => crash.facts.crash == Some(CrashCause::Hang),
        Some(Code::DiskFull) => crash.facts.crash == Some(CrashCause::Disk),
        Some(_) | None => true,
    }
}

/// Finds the cause of `linked[index]`. Tries the rules in order, and returns the matching entry
/// that is nearest in time.
fn find_cause(linked: &[LinkedEntry], index: usize) -> Option<EntryId> {
    let effect = &linked.get(index)?.entry;
    let mut candidates = rules::possible_causes(effect)
        .into_iter()
        .filter_map(|rule| rule.find(linked, index, effect));

    // A new layout (the assignment of partitions to nodes) is committed right after its cause, so
    // take the latest candidate. For example, a join is the cause rather than a bucket that was
    // defined before the join.
    let is_layout = effect.kind() == Some(Kind::LayoutCommitted);
    let cause = if is_layout {
        candidates.rev().max_by_key(|link| link.entry.at_ms())
    } else {
        candidates.next()
    };
    cause.map(|link| link.entry.id.clone())
}

impl CauseRule {
    /// Finds the entry that this rule selects as the cause of `effect`, which is `linked[index]`.
    fn find<'l>(
        &self,
        linked: &'l [LinkedEntry],
        index: usize,
        effect: &TimelineEntry,
    ) -> Option<&'l LinkedEntry> {
        let is_node_event = |link: &LinkedEntry, kind| {
            link.entry.kind() == Some(kind) && link.entry.node == effect.node
        };
        let apart_ms = |link: &LinkedEntry| effect.at_ms().abs_diff(link.entry.at_ms());
        if let Some(lag_ms) = self.lag_ms {
            let mut entries_soon_after = linked
                .get(index + 1..)?
                .iter()
                .take_while(|link| apart_ms(link) <= lag_ms);
            return entries_soon_after.find(|link| self.matches(effect, &link.entry));
        }

        // Search backwards from the effect first.
        let is_near = |link: &&LinkedEntry| apart_ms(link) <= TIMELINE_CAUSE_WINDOW_MS;
        let is_node_failure = |link: &&LinkedEntry| {
            is_node_event(link, Kind::MemberDown) || is_node_event(link, Kind::MemberSuspect)
        };
        let is_boundary = |link: &&LinkedEntry| self.may_follow_shortly && is_node_failure(link);
        let earlier_entries = linked
            .get(..index)?
            .iter()
            .enumerate()
            .rev()
            .take_while(|(_, link)| is_near(link) && !is_boundary(link));
        let matches = |(cause_index, link): &(usize, &LinkedEntry)| {
            self.matches(effect, &link.entry) && !cause_has_ended(linked, *cause_index, index)
        };
        let earlier_cause = earlier_entries
            .into_iter()
            .find(matches)
            .map(|(_, link)| link);
        if earlier_cause.is_some() || !(self.may_follow_until_up || self.may_follow_shortly) {
            return earlier_cause;
        }

        // Then search forwards, for a cause that was reported late.
        let mut up_ms = None;
        let mut is_too_late = |link: &&LinkedEntry| {
            if !self.may_follow_until_up {
                return apart_ms(link) > TIMELINE_MERGE_MS;
            }
            // After a restart, peers see that the node is up before the node reports its crash.
            if up_ms.is_none() && is_node_event(link, Kind::MemberUp) {
                up_ms = Some(link.entry.at_ms());
            }
            up_ms.is_some_and(|up_ms| {
                link.entry.at_ms().saturating_sub(up_ms) > TIMELINE_END_MARGIN_MS
            })
        };
        let later_entries = linked
            .get(index + 1..)?
            .iter()
            .take_while(|link| !is_too_late(link));
        later_entries
            .into_iter()
            .find(|link| self.matches(effect, &link.entry))
    }
}
