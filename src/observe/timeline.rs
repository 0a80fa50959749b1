//! The timeline lists changes and links each to its cause. Every node records what it sees, and the
//! queried node merges the records. Reports of the same change become one entry. Rules find causes
//! across nodes.

use std::collections::BTreeMap;

use crate::event::Kind;
use crate::logline::{LogRecord, text};
use ringfort_base::id::NodeId;
use ringfort_base::limits::TIMELINE_CAUSE_MS;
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

/// Reports of the same change within this time become one entry. The last node sees a change a few
/// seconds after the first.
const TIMELINE_MERGE_MS: u64 = 10_000;
/// A condition that ended longer than this before an event is not its cause. The margin is needed
/// because an alarm is raised a few seconds after its cause.
const TIMELINE_END_MARGIN_MS: u64 = 5_000;
/// How long after its alarms a machine's failure may be recorded. Separate tasks do the two, and on
/// a busy node they drift apart.
const TIMELINE_LAG_MS: u64 = 2_000;

/// The log target of entries.
pub const TARGET: &str = "timeline";

/// The id of an entry, in the form `NODE.RUN.NUMBER`. `NODE` is the reporting node.
pub type EntryId = String;

/// A change as one node saw it. On disk and on the wire it is a log [`LogRecord`] with the target
/// [`TARGET`], so the black box stores it like any line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimelineEntry {
    pub id: EntryId,
    /// A hybrid stamp, so that causes sort before their effects.
    pub stamp: Stamp,
    pub reporter: NodeId,
    /// The name of a [`Kind`]. It is a string because a later release may report other kinds.
    pub kind: String,
    /// The node that the entry is about, or `None` for the whole cluster.
    pub node: Option<NodeId>,
    pub code: Option<String>,
    /// Identifies the change on all nodes, so that their reports can be merged: a term or a plan's
    /// number, for example. 0 if there is no such number.
    pub epoch: u64,
    /// The user who requested the change.
    pub by: Option<String>,
    pub text: String,
    pub facts: EventFacts,
}

/// A merged entry with its links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Linked {
    /// The first report of the change.
    pub entry: TimelineEntry,
    /// All reporting nodes, in order.
    pub reporters: Vec<NodeId>,
    pub cause: Option<EntryId>,
    /// For a cleared alarm, the entry that raised it.
    pub ends: Option<EntryId>,
}

impl TimelineEntry {
    pub fn at_ms(&self) -> u64 {
        self.stamp.ms()
    }

    /// Converts the entry to a log record. `start_number` and `n` are the `RUN` and the `NUMBER` of
    /// its [`EntryId`].
    pub fn to_record(&self, start_number: u64, n: u64) -> LogRecord {
        let fields = [
            ("kind", Some(self.kind.clone())),
            ("life", Some(start_number.to_string())),
            ("about", self.node.map(|node| node.to_string())),
            ("code", self.code.clone()),
            ("epoch", (self.epoch > 0).then(|| self.epoch.to_string())),
            ("by", self.by.clone()),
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
            stamp: self.stamp,
            node: self.reporter,
            n,
            level,
            target: TARGET.to_owned(),
            message: self.text.clone(),
            fields: fields
                .into_iter()
                .filter_map(|(name, value)| Some((name.to_owned(), value?)))
                .collect(),
            spans: Vec::new(),
        }
    }

    /// Reads an entry, and escapes unsafe characters. Returns `None` for any other record.
    pub fn of_record(record: LogRecord) -> Option<Self> {
        let LogRecord {
            stamp,
            node,
            n,
            target,
            message,
            mut fields,
            ..
        } = text::plain_record(record);
        let number = |text: String| text.parse::<u64>().ok();
        let kind = fields.remove("kind")?;
        let start_number = number(fields.remove("life")?)?;
        let facts = fields
            .remove("facts")
            .and_then(|json| serde_json::from_str(&json).ok());
        let facts = facts.unwrap_or_else(|| migrate::texts::event_facts(&kind, &message));

        (target == TARGET).then(|| Self {
            id: format!("{node}.{start_number}.{n}"),
            stamp,
            reporter: node,
            kind,
            node: fields.remove("about").and_then(number).map(NodeId),
            code: fields.remove("code"),
            epoch: fields.remove("epoch").and_then(number).unwrap_or_default(),
            by: fields.remove("by"),
            text: message,
            facts,
        })
    }

    fn kind(&self) -> Option<Kind> {
        Kind::named(&self.kind)
    }

    fn code(&self) -> Option<Code> {
        self.code.as_deref().and_then(Code::named)
    }

    /// Whether this is a crash that the node inferred at its next start, without knowing the cause.
    /// A peer's report from the time of the crash is more precise.
    fn is_presumed_crash(&self) -> bool {
        self.facts.crash == Some(CrashCause::Unrecorded)
    }

    fn is_same_change(&self, other: &Self) -> bool {
        (&self.kind, self.merge_node(), &self.code, self.epoch)
            == (&other.kind, other.merge_node(), &other.code, other.epoch)
            && (self.node == other.node
                || resource::contains_all(&self.facts.resources, &other.facts.resources))
    }

    /// The node by which reports are matched. `None` for a shared alarm, which many nodes raise for
    /// one cause.
    fn merge_node(&self) -> Option<NodeId> {
        if self.code().is_some_and(Code::is_shared) {
            None
        } else {
            self.node
        }
    }
}

/// The next stamp after `last`.
pub fn stamp_after(last: u64, clock: u64) -> u64 {
    clock.max(last.saturating_add(1))
}

/// Merges the entries of all nodes, oldest first, and links each to its cause.
pub fn link(mut entries: Vec<TimelineEntry>) -> Vec<Linked> {
    sort::by(&mut entries, |one, other| {
        (one.stamp, &one.id).cmp(&(other.stamp, &other.id))
    });
    entries.dedup_by(|one, other| one.id == other.id);

    let mut linked = merge_reports(entries);
    let found: Vec<_> = (0..linked.len())
        .map(|at| (find_cause(&linked, at), find_raise(&linked, at)))
        .collect();
    for (link, (cause, ends)) in linked.iter_mut().zip(found) {
        (link.cause, link.ends) = (cause, ends);
    }
    linked
}

/// For a cleared alarm, the nearest earlier entry that raised it, however old.
fn find_raise(linked: &[Linked], at: usize) -> Option<EntryId> {
    let end = &linked.get(at)?.entry;
    if end.kind() != Some(Kind::AlarmCleared) {
        return None;
    }

    let is_raise = |entry: &TimelineEntry| {
        entry.kind() == Some(Kind::AlarmRaised)
            && entry.code == end.code
            && entry.merge_node() == end.merge_node()
    };
    let raise = linked
        .get(..at)?
        .iter()
        .rev()
        .find(|link| is_raise(&link.entry));
    raise.map(|link| link.entry.id.clone())
}

/// Merges different nodes' reports of one change. A second report from the same node means that it
/// happened again.
fn merge_reports(entries: Vec<TimelineEntry>) -> Vec<Linked> {
    let mut linked: Vec<Linked> = Vec::new();
    let mut latest_by_key: BTreeMap<(String, Option<NodeId>, Option<String>, u64), usize> =
        BTreeMap::new();
    for entry in entries {
        let key = (
            entry.kind.clone(),
            entry.merge_node(),
            entry.code.clone(),
            entry.epoch,
        );
        let known = match latest_by_key.get(&key) {
            Some(&at) if is_duplicate(&linked, at, &entry) => linked.get_mut(at),
            Some(_) | None => None,
        };

        match known {
            Some(known) => {
                known.reporters.push(entry.reporter);
                if known.entry.is_presumed_crash() {
                    known.entry.text = entry.text;
                    known.entry.facts = entry.facts;
                }
            }
            None => {
                latest_by_key.insert(key, linked.len());
                linked.push(Linked {
                    reporters: vec![entry.reporter],
                    entry,
                    cause: None,
                    ends: None,
                });
            }
        }
    }
    linked
}

/// Whether `entry` reports the same change as `linked[at]`.
fn is_duplicate(linked: &[Linked], at: usize, entry: &TimelineEntry) -> bool {
    let Some(known) = linked.get(at) else {
        return false;
    };
    let apart_ms = |before: &Linked| entry.at_ms().saturating_sub(before.entry.at_ms());
    let is_near = entry.epoch > 0 || apart_ms(known) <= TIMELINE_MERGE_MS;

    // A node reports a presumed crash at its next start. If it has also started in between, the
    // known entry describes an earlier crash.
    let is_restart = |link: &Linked| {
        let is_start = matches!(link.entry.kind(), Some(Kind::NodeStarted | Kind::MemberUp));
        is_start && link.entry.node == entry.node && apart_ms(link) > TIMELINE_END_MARGIN_MS
    };
    let is_latest_crash =
        || apart_ms(known) <= TIMELINE_CAUSE_MS && !linked.iter().skip(at + 1).any(is_restart);

    (is_near || entry.is_presumed_crash() && is_latest_crash())
        && !known.reporters.contains(&entry.reporter)
        && known.entry.is_same_change(entry)
}

/// Selects the entries that may be the cause of another.
struct CauseRule {
    kind: Kind,
    code: Option<Code>,
    /// The cause must concern the same node.
    same_node: bool,
    /// The cause may be reported after its effect, until the node is up again.
    may_follow_until_up: bool,
    /// The cause may be reported shortly after its effect. It may not precede the node's last
    /// suspicion or failure.
    may_follow_shortly: bool,
    /// If set, only the entries within this time after the effect are searched.
    lag_ms: Option<u64>,
}

impl CauseRule {
    fn of(kind: Kind) -> Self {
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
            ..Self::of(kind)
        }
    }

    /// A node's start or admission, which peers may see just before the node reports it.
    fn arrival(kind: Kind) -> Self {
        Self {
            may_follow_shortly: true,
            ..Self::on_same_node(kind)
        }
    }

    /// A crash, which is often reported only afterwards.
    fn crash() -> Self {
        Self::later(Kind::Crash)
    }

    /// A cause on the same node that may be reported afterwards.
    fn later(kind: Kind) -> Self {
        Self {
            may_follow_until_up: true,
            ..Self::on_same_node(kind)
        }
    }

    /// A machine's failure that is recorded just after the alarm that it caused.
    fn member_down_soon_after(same_node: bool) -> Self {
        Self {
            same_node,
            lag_ms: Some(TIMELINE_LAG_MS),
            ..Self::of(Kind::MemberDown)
        }
    }

    fn raised(code: Code, same_node: bool) -> Self {
        Self {
            code: Some(code),
            same_node,
            ..Self::of(Kind::AlarmRaised)
        }
    }

    fn matches(&self, effect: &TimelineEntry, cause: &TimelineEntry) -> bool {
        cause.kind() == Some(self.kind)
            && self.code.is_none_or(|code| cause.code() == Some(code))
            && (!self.same_node || cause.node == effect.node)
            && (self.kind != Kind::Ordered || changes::has_caused(&cause.facts, effect))
            && (effect.kind() != Some(Kind::LeaderChanged)
                || cause
                    .node
                    .is_some_and(|node| effect.facts.node == Some(node)))
            && (effect.kind() != Some(Kind::Crash) || explains_crash(effect, cause))
    }
}

/// Whether the cause had ended before the effect: the machine was up again, the alarm was cleared,
/// or the machine that raised it had restarted.
fn cause_has_ended(linked: &[Linked], cause_at: usize, effect_at: usize) -> bool {
    let Some(cause) = linked.get(cause_at).map(|link| &link.entry) else {
        return true;
    };
    let between = linked.get(cause_at + 1..effect_at).unwrap_or_default();
    let effect = linked.get(effect_at).map(|link| &link.entry);
    let effect_ms = effect.map_or(0, TimelineEntry::at_ms);
    let is_arrival = effect.is_some_and(|effect| effect.kind() == Some(Kind::MemberUp));

    // An effect that is seen just after its cause ended may have begun earlier.
    let is_beyond_margin =
        |link: &&Linked| effect_ms.saturating_sub(link.entry.at_ms()) > TIMELINE_END_MARGIN_MS;
    let mut ends = between
        .iter()
        .take_while(|link| is_beyond_margin(link))
        .map(|link| &link.entry);

    match cause.kind() {
        Some(
            Kind::Crash
            | Kind::MemberDown
            | Kind::MemberGone
            | Kind::MemberStopping
            | Kind::NodeStopped,
        ) => ends.any(|end| end.kind() == Some(Kind::MemberUp) && end.node == cause.node),
        Some(Kind::AlarmRaised) => ends.any(|end| {
            let cleared = end.kind() == Some(Kind::AlarmCleared)
                && end.code == cause.code
                && end.node == cause.node;
            let restarted =
                end.kind() == Some(Kind::NodeStarted) && end.node == Some(cause.reporter);
            cleared || restarted
        }),
        // A node that restarts sees its peers come up again, long after their own start.
        Some(Kind::NodeStarted) if is_arrival => {
            ends.any(|end| end.kind() == Some(Kind::MemberUp) && end.node == cause.node)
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

/// Finds the cause of `linked[at]`: tries the rules in order, and returns the nearest entry that
/// matches.
fn find_cause(linked: &[Linked], at: usize) -> Option<EntryId> {
    let effect = &linked.get(at)?.entry;
    let mut found = rules::for_effect(effect)
        .into_iter()
        .filter_map(|rule| rule.find(linked, at, effect));

    // A layout follows its cause at once, so a bucket that was defined before a join has not caused
    // it.
    let is_layout = effect.kind() == Some(Kind::LayoutCommitted);
    let cause = if is_layout {
        found.rev().max_by_key(|link| link.entry.at_ms())
    } else {
        found.next()
    };
    cause.map(|link| link.entry.id.clone())
}

impl CauseRule {
    /// Finds the entry that this rule selects as the cause of `effect`, which is `linked[at]`.
    fn find<'l>(
        &self,
        linked: &'l [Linked],
        at: usize,
        effect: &TimelineEntry,
    ) -> Option<&'l Linked> {
        let is_node_event =
            |link: &Linked, kind| link.entry.kind() == Some(kind) && link.entry.node == effect.node;
        let apart_ms = |link: &Linked| effect.at_ms().abs_diff(link.entry.at_ms());
        if let Some(lag_ms) = self.lag_ms {
            let mut soon = linked
                .get(at + 1..)?
                .iter()
                .take_while(|link| apart_ms(link) <= lag_ms);
            return soon.find(|link| self.matches(effect, &link.entry));
        }

        // Search backwards from the effect first.
        let is_near = |link: &&Linked| apart_ms(link) <= TIMELINE_CAUSE_MS;
        let is_failure = |link: &&Linked| {
            is_node_event(link, Kind::MemberDown) || is_node_event(link, Kind::MemberSuspect)
        };
        let is_boundary = |link: &&Linked| self.may_follow_shortly && is_failure(link);
        let earlier = linked
            .get(..at)?
            .iter()
            .enumerate()
            .rev()
            .take_while(|(_, link)| is_near(link) && !is_boundary(link));
        let matches = |(cause_at, link): &(usize, &Linked)| {
            self.matches(effect, &link.entry) && !cause_has_ended(linked, *cause_at, at)
        };
        let before = earlier.into_iter().find(matches).map(|(_, link)| link);
        if before.is_some() || !(self.may_follow_until_up || self.may_follow_shortly) {
            return before;
        }

        // Then search forwards, for a cause that was reported late.
        let mut up_ms = None;
        let mut is_too_late = |link: &&Linked| {
            if !self.may_follow_until_up {
                return apart_ms(link) > TIMELINE_MERGE_MS;
            }
            // Peers see that the node is up before it reports how it crashed.
            if up_ms.is_none() && is_node_event(link, Kind::MemberUp) {
                up_ms = Some(link.entry.at_ms());
            }
            up_ms.is_some_and(|up_ms| {
                link.entry.at_ms().saturating_sub(up_ms) > TIMELINE_END_MARGIN_MS
            })
        };
        let following = linked
            .get(at + 1..)?
            .iter()
            .take_while(|link| !is_too_late(link));
        following
            .into_iter()
            .find(|link| self.matches(effect, &link.entry))
    }
}
