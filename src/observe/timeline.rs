//! The timeline lists changes in the cluster, such as a crash or a new alarm, and links each change
//! to its cause. Every node records a report of each change that it sees. The node that serves a
//! timeline query merges all reports of the same change into one entry. A set of rules then finds
//! the cause of each entry.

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

/// How far apart two nodes' reports may be to count as the same change. The limit does not apply to
/// reports with a `change_number`, or to a presumed crash.
const MERGE_WINDOW_MS: u64 = 10_000;
/// How long after its end a condition, such as a node being down, still counts as a possible cause.
/// The margin is needed because an alarm is raised a few seconds after its cause.
const CAUSE_END_MARGIN_MS: u64 = 5_000;
/// A node failure may be recorded up to this long after the alarm that it caused. Separate tasks
/// record the alarm and the failure, and on a busy node either task can be delayed.
const FAILURE_REPORT_DELAY_MS: u64 = 2_000;

/// The log target under which timeline entries are stored.
pub const LOG_TARGET: &str = "timeline";

/// The id of an entry, in the form `NODE.INCARNATION.SEQUENCE`. `NODE` is the reporting node.
/// `INCARNATION` increases each time that node starts. `SEQUENCE` is the entry's sequence number.
pub type EntryId = String;

/// One node's report of a change. It is stored and replicated like any log line: on disk and on the
/// wire it is a [`LogRecord`] with the target [`LOG_TARGET`].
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
    /// A number that all nodes use for this change, so that their reports can be merged. Examples
    /// are a Raft term and the number of a partition reassignment plan. It is 0 if the change has
    /// no such number.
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
    /// The earliest report of the change. If that is only a presumed crash, its `text` and `facts`
    /// come from a later report.
    pub entry: TimelineEntry,
    /// All reporting nodes, in the order of their reports.
    pub reporters: Vec<NodeId>,
    pub cause_id: Option<EntryId>,
    /// If this entry clears an alarm, the id of the entry that raised the alarm.
    pub raise_entry_id: Option<EntryId>,
}

impl TimelineEntry {
    pub fn timestamp_ms(&self) -> u64 {
        self.timestamp.ms()
    }

    /// Converts the entry to a log record. `incarnation` and `sequence_number` are the last two
    /// parts of the entry's [`EntryId`].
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
                | Kind::NonFatalFailure
                | Kind::RecoveryBegun,
            ) => Level::Warn,
            Some(_) | None => Level::Info,
        };

        LogRecord {
            stamp: self.timestamp,
            node: self.reporter,
            sequence_number,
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

    /// Parses an entry from a log record, and escapes characters that are unsafe to display.
    /// Returns `None` if the record is not a timeline entry.
    pub fn from_record(record: LogRecord) -> Option<Self> {
        let LogRecord {
            stamp: timestamp,
            node,
            sequence_number,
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
            id: format!("{node}.{incarnation}.{sequence_number}"),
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

    /// Whether this entry is about a crash that the node only inferred at its next start, because
    /// it found no crash report. A peer's report of the same crash is more precise.
    fn is_presumed_crash(&self) -> bool {
        self.facts.crash == Some(CrashCause::Unrecorded)
    }

    fn is_same_change(&self, other: &Self) -> bool {
        (
            &self.kind,
            self.merge_key_node(),
            &self.alarm_code,
            self.change_number,
        ) == (
            &other.kind,
            other.merge_key_node(),
            &other.alarm_code,
            other.change_number,
        ) && (self.node == other.node
            || resource::contains_all(&self.facts.resources, &other.facts.resources))
    }

    /// The node to compare when merging reports. Returns `None` for an alarm that one cause can
    /// raise on many nodes, so that their alarms can be merged.
    fn merge_key_node(&self) -> Option<NodeId> {
        if self.code().is_some_and(Code::has_common_cause) {
            None
        } else {
            self.node
        }
    }
}

/// Returns the timestamp for a new entry: `clock_timestamp`, but at least `previous_timestamp` + 1.
pub fn next_timestamp(previous_timestamp: u64, clock_timestamp: u64) -> u64 {
    clock_timestamp.max(previous_timestamp.saturating_add(1))
}

/// Merges the entries of all nodes, oldest first, and links each to its cause.
pub fn merge_and_link(mut entries: Vec<TimelineEntry>) -> Vec<LinkedEntry> {
    sort::by(&mut entries, |left, right| {
        (left.timestamp, &left.id).cmp(&(right.timestamp, &right.id))
    });
    entries.dedup_by(|left, right| left.id == right.id);

    let mut timeline = merge_reports(entries);
    let causes_and_raises: Vec<_> = (0..timeline.len())
        .map(|index| {
            (
                find_cause(&timeline, index),
                find_raise_entry(&timeline, index),
            )
        })
        .collect();
    for (linked_entry, (cause, raise_entry)) in timeline.iter_mut().zip(causes_and_raises) {
        (linked_entry.cause_id, linked_entry.raise_entry_id) = (cause, raise_entry);
    }
    timeline
}

/// If `timeline[index]` clears an alarm, finds the latest earlier entry that raised this alarm. The
/// search has no time limit.
fn find_raise_entry(timeline: &[LinkedEntry], index: usize) -> Option<EntryId> {
    let clear_entry = &timeline.get(index)?.entry;
    if clear_entry.kind() != Some(Kind::AlarmCleared) {
        return None;
    }

    let is_raise = |entry: &TimelineEntry| {
        entry.kind() == Some(Kind::AlarmRaised)
            && entry.alarm_code == clear_entry.alarm_code
            && entry.merge_key_node() == clear_entry.merge_key_node()
    };
    let raise_entry = timeline
        .get(..index)?
        .iter()
        .rev()
        .find(|linked_entry| is_raise(&linked_entry.entry));
    raise_entry.map(|linked_entry| linked_entry.entry.id.clone())
}

/// Merges different nodes' reports of one change. A second report from the same node means that the
/// change happened again.
fn merge_reports(entries: Vec<TimelineEntry>) -> Vec<LinkedEntry> {
    let mut timeline: Vec<LinkedEntry> = Vec::new();
    let mut latest_index_by_key: BTreeMap<(String, Option<NodeId>, Option<String>, u64), usize> =
        BTreeMap::new();
    for entry in entries {
        let key = (
            entry.kind.clone(),
            entry.merge_key_node(),
            entry.alarm_code.clone(),
            entry.change_number,
        );
        let existing_entry = match latest_index_by_key.get(&key) {
            Some(&index) if is_duplicate_report(&timeline, index, &entry) => {
                timeline.get_mut(index)
            }
            Some(_) | None => None,
        };

        match existing_entry {
            Some(existing_entry) => {
                existing_entry.reporters.push(entry.reporter);
                if existing_entry.entry.is_presumed_crash() {
                    existing_entry.entry.text = entry.text;
                    existing_entry.entry.facts = entry.facts;
                }
            }
            None => {
                latest_index_by_key.insert(key, timeline.len());
                timeline.push(LinkedEntry {
                    reporters: vec![entry.reporter],
                    entry,
                    cause_id: None,
                    raise_entry_id: None,
                });
            }
        }
    }
    timeline
}

/// Whether `entry` reports the same change as `timeline[index]`.
fn is_duplicate_report(timeline: &[LinkedEntry], index: usize, entry: &TimelineEntry) -> bool {
    let Some(existing_entry) = timeline.get(index) else {
        return false;
    };
    let distance_ms = |earlier: &LinkedEntry| {
        entry
            .timestamp_ms()
            .saturating_sub(earlier.entry.timestamp_ms())
    };
    let is_in_merge_window =
        entry.change_number > 0 || distance_ms(existing_entry) <= MERGE_WINDOW_MS;

    // A node reports a presumed crash only at its next start, so the report may duplicate a much
    // older report by a peer. The two reports describe different crashes if the node was up between
    // them.
    let is_restart = |linked_entry: &LinkedEntry| {
        let is_start = matches!(
            linked_entry.entry.kind(),
            Some(Kind::NodeStarted | Kind::MemberUp)
        );
        is_start
            && linked_entry.entry.node == entry.node
            && distance_ms(linked_entry) > CAUSE_END_MARGIN_MS
    };
    let is_same_crash = || {
        distance_ms(existing_entry) <= TIMELINE_CAUSE_WINDOW_MS
            && !timeline.iter().skip(index + 1).any(is_restart)
    };

    (is_in_merge_window || entry.is_presumed_crash() && is_same_crash())
        && !existing_entry.reporters.contains(&entry.reporter)
        && existing_entry.entry.is_same_change(entry)
}

/// A rule that selects the possible causes of a given entry (the effect).
struct CauseRule {
    kind: Kind,
    code: Option<Code>,
    /// The cause must be about the same node as the effect.
    requires_same_node: bool,
    /// The cause may also be reported after its effect. For example, a node reports its crash only
    /// after it has restarted. The search for such a cause ends shortly after the node is up again.
    may_be_reported_after_restart: bool,
    /// The cause is a node's start or join, which may be reported up to `MERGE_WINDOW_MS` after its
    /// effect.
    ///
    /// An earlier entry counts only if it follows the node's latest `MemberSuspect` or `MemberDown`
    /// entry, because a start before an outage does not explain why the node is up again.
    is_start_or_join: bool,
    /// If set, the cause must be reported after the effect, with at most this delay.
    report_delay_max_ms: Option<u64>,
}

impl CauseRule {
    fn of_kind(kind: Kind) -> Self {
        Self {
            kind,
            code: None,
            requires_same_node: false,
            may_be_reported_after_restart: false,
            is_start_or_join: false,
            report_delay_max_ms: None,
        }
    }

    fn on_same_node(kind: Kind) -> Self {
        Self {
            requires_same_node: true,
            ..Self::of_kind(kind)
        }
    }

    /// Matches a node's start or join. That entry may be recorded just after its effect, because
    /// peers can see that the node is up before the entry is written.
    fn start_or_join(kind: Kind) -> Self {
        Self {
            is_start_or_join: true,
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
            may_be_reported_after_restart: true,
            ..Self::on_same_node(kind)
        }
    }

    /// Matches a `MemberDown` entry that is recorded just after the alarm that it caused.
    fn member_down_soon_after(requires_same_node: bool) -> Self {
        Self {
            requires_same_node,
            report_delay_max_ms: Some(FAILURE_REPORT_DELAY_MS),
            ..Self::of_kind(Kind::MemberDown)
        }
    }

    fn alarm_raised(code: Code, requires_same_node: bool) -> Self {
        Self {
            code: Some(code),
            requires_same_node,
            ..Self::of_kind(Kind::AlarmRaised)
        }
    }

    fn matches(&self, effect: &TimelineEntry, cause: &TimelineEntry) -> bool {
        cause.kind() == Some(self.kind)
            && self.code.is_none_or(|code| cause.code() == Some(code))
            && (!self.requires_same_node || cause.node == effect.node)
            && (self.kind != Kind::OperatorCommand || changes::has_caused(&cause.facts, effect))
            && (effect.kind() != Some(Kind::LeaderChanged)
                || cause
                    .node
                    .is_some_and(|node| effect.facts.node == Some(node)))
            && (effect.kind() != Some(Kind::Crash) || explains_crash(effect, cause))
    }
}

/// Whether the cause had ended before the effect. A node's downtime ends when the node is up again.
/// An alarm ends when it is cleared, or when the node that raised it restarts.
fn cause_has_ended(timeline: &[LinkedEntry], cause_index: usize, effect_index: usize) -> bool {
    let Some(cause) = timeline
        .get(cause_index)
        .map(|linked_entry| &linked_entry.entry)
    else {
        return true;
    };
    let entries_between = timeline
        .get(cause_index + 1..effect_index)
        .unwrap_or_default();
    let effect = timeline
        .get(effect_index)
        .map(|linked_entry| &linked_entry.entry);
    let effect_ms = effect.map_or(0, TimelineEntry::timestamp_ms);
    let is_effect_member_up = effect.is_some_and(|effect| effect.kind() == Some(Kind::MemberUp));

    // A cause that ended just before the effect still counts, because the effect may have begun
    // some seconds before it was recorded.
    let is_beyond_margin = |linked_entry: &&LinkedEntry| {
        effect_ms.saturating_sub(linked_entry.entry.timestamp_ms()) > CAUSE_END_MARGIN_MS
    };
    let mut possible_ends = entries_between
        .iter()
        .take_while(|linked_entry| is_beyond_margin(linked_entry))
        .map(|linked_entry| &linked_entry.entry);

    match cause.kind() {
        Some(
            Kind::Crash
            | Kind::MemberDown
            | Kind::MemberStopped
            | Kind::MemberStopping
            | Kind::NodeStopped,
        ) => possible_ends.any(|end| end.kind() == Some(Kind::MemberUp) && end.node == cause.node),
        Some(Kind::AlarmRaised) => possible_ends.any(|end| {
            let is_cleared = end.kind() == Some(Kind::AlarmCleared)
                && end.alarm_code == cause.alarm_code
                && end.node == cause.node;
            let has_restarted =
                end.kind() == Some(Kind::NodeStarted) && end.node == Some(cause.reporter);
            is_cleared || has_restarted
        }),
        // A node's start explains only the first `MemberUp` entry about that node. A later one may
        // come from a restarted peer, which reports every node that it finds as up.
        Some(Kind::NodeStarted) if is_effect_member_up => {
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

/// Finds the cause of `timeline[index]`. Except for a layout commit, the first rule that matches
/// wins. A rule selects the nearest matching entry before the effect. Some rules also accept an
/// entry after the effect.
fn find_cause(timeline: &[LinkedEntry], index: usize) -> Option<EntryId> {
    let effect = &timeline.get(index)?.entry;
    let mut candidates = rules::possible_causes(effect)
        .into_iter()
        .filter_map(|rule| rule.find_match(timeline, index, effect));

    // A new partition layout is committed right after its cause, so take the latest candidate,
    // whichever rule found it. For example, if a bucket is created and then a node joins, the join
    // is the cause.
    let is_layout_commit = effect.kind() == Some(Kind::LayoutCommitted);
    let cause = if is_layout_commit {
        candidates
            .rev()
            .max_by_key(|linked_entry| linked_entry.entry.timestamp_ms())
    } else {
        candidates.next()
    };
    cause.map(|linked_entry| linked_entry.entry.id.clone())
}

impl CauseRule {
    /// Finds a cause of `effect` that matches this rule. `index` is the position of `effect` in
    /// `timeline`.
    fn find_match<'l>(
        &self,
        timeline: &'l [LinkedEntry],
        index: usize,
        effect: &TimelineEntry,
    ) -> Option<&'l LinkedEntry> {
        let is_node_event = |linked_entry: &LinkedEntry, kind| {
            linked_entry.entry.kind() == Some(kind) && linked_entry.entry.node == effect.node
        };
        let distance_ms = |linked_entry: &LinkedEntry| {
            effect
                .timestamp_ms()
                .abs_diff(linked_entry.entry.timestamp_ms())
        };
        if let Some(report_delay_max_ms) = self.report_delay_max_ms {
            let mut entries_soon_after = timeline
                .get(index + 1..)?
                .iter()
                .take_while(|linked_entry| distance_ms(linked_entry) <= report_delay_max_ms);
            return entries_soon_after
                .find(|linked_entry| self.matches(effect, &linked_entry.entry));
        }

        // Search backwards from the effect first.
        let is_in_cause_window =
            |linked_entry: &&LinkedEntry| distance_ms(linked_entry) <= TIMELINE_CAUSE_WINDOW_MS;
        let is_node_failure = |linked_entry: &&LinkedEntry| {
            is_node_event(linked_entry, Kind::MemberDown)
                || is_node_event(linked_entry, Kind::MemberSuspect)
        };
        let is_search_boundary =
            |linked_entry: &&LinkedEntry| self.is_start_or_join && is_node_failure(linked_entry);
        let earlier_entries =
            timeline
                .get(..index)?
                .iter()
                .enumerate()
                .rev()
                .take_while(|(_, linked_entry)| {
                    is_in_cause_window(linked_entry) && !is_search_boundary(linked_entry)
                });
        let is_possible_cause = |(cause_index, linked_entry): &(usize, &LinkedEntry)| {
            self.matches(effect, &linked_entry.entry)
                && !cause_has_ended(timeline, *cause_index, index)
        };
        let earlier_cause = earlier_entries
            .into_iter()
            .find(is_possible_cause)
            .map(|(_, linked_entry)| linked_entry);
        if earlier_cause.is_some() || !(self.may_be_reported_after_restart || self.is_start_or_join)
        {
            return earlier_cause;
        }

        // Then search forwards, for a cause that was reported after its effect.
        let mut member_up_at_ms = None;
        let mut is_too_late = |linked_entry: &&LinkedEntry| {
            if !self.may_be_reported_after_restart {
                return distance_ms(linked_entry) > MERGE_WINDOW_MS;
            }
            // Keep searching for a short time after the node's `MemberUp` entry. Peers see that a
            // restarted node is up before that node reports its crash.
            if member_up_at_ms.is_none() && is_node_event(linked_entry, Kind::MemberUp) {
                member_up_at_ms = Some(linked_entry.entry.timestamp_ms());
            }
            member_up_at_ms.is_some_and(|member_up_at_ms| {
                linked_entry
                    .entry
                    .timestamp_ms()
                    .saturating_sub(member_up_at_ms)
                    > CAUSE_END_MARGIN_MS
            })
        };
        let later_entries = timeline
            .get(index + 1..)?
            .iter()
            .take_while(|linked_entry| !is_too_late(linked_entry));
        later_entries
            .into_iter()
            .find(|linked_entry| self.matches(effect, &linked_entry.entry))
    }
}
