//! The timeline lists changes and links each to its cause. Every node records what it sees, and the
//! queried node merges the records. Reports of the same change become one entry. Rules find causes
//! across nodes.

use std::collections::BTreeMap;

use crate::event::Kind;
use crate::logline::{Record, text};
use ringfort_base::id::NodeId;
use ringfort_base::limits::TIMELINE_CAUSE_MS;
use ringfort_base::sort;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::diagnostics::facts::{CrashCause, EventFacts};
use ringfort_proto::diagnostics::search::Level;
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_proto::{migrate, resource};

pub mod changes;
#[cfg(test)]
mod tests;

/// Reports of the same change within this time become one entry. The last node sees a change a few
/// seconds after the first.
const TIMELINE_TOGETHER_MS: u64 = 10_000;
/// A condition that ended longer than this before an event is not its cause. The margin is needed
/// because an alarm is raised a few seconds after its cause.
const TIMELINE_OVER_MS: u64 = 5_000;
/// How long after its alarms a machine's failure may be recorded. Separate tasks do the two, and on
/// a busy node they drift apart.
const TIMELINE_LAG_MS: u64 = 2_000;

/// The log target of entries.
pub const TARGET: &str = "timeline";

/// `NODE.RUN.NUMBER`, of the reporting node.
pub type EntryId = String;

/// A change as one node saw it. On disk and on the wire it is a log [`Record`] with the target
/// [`TARGET`], so the black box stores it like any line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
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
    /// The first report.
    pub entry: Entry,
    /// All reporting nodes, in order.
    pub told_by: Vec<NodeId>,
    pub cause: Option<EntryId>,
    /// For a cleared alarm, the entry that raised it.
    pub ends: Option<EntryId>,
}

impl Entry {
    pub fn at_ms(&self) -> u64 {
        self.stamp.ms()
    }

    /// Converts the entry to a log record. `start_number` and `n` are the `RUN` and the `NUMBER` of
    /// its [`EntryId`].
    pub fn to_record(&self, start_number: u64, n: u64) -> Record {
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

        Record {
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

    /// `None` if the record is not an entry. Escapes unsafe characters.
    pub fn of_record(record: Record) -> Option<Self> {
        let Record {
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
pub fn link(mut entries: Vec<Entry>) -> Vec<Linked> {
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

    let is_raise = |entry: &Entry| {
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
fn merge_reports(entries: Vec<Entry>) -> Vec<Linked> {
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
        let known = latest_by_key
            .get(&key)
            .filter(|at| is_duplicate(&linked, **at, &entry))
            .and_then(|at| linked.get_mut(*at));
        match known {
            Some(known) => {
                known.told_by.push(entry.reporter);
                if known.entry.is_presumed_crash() {
                    known.entry.text = entry.text;
                    known.entry.facts = entry.facts;
                }
            }
            None => {
                latest_by_key.insert(key, linked.len());
                linked.push(Linked {
                    told_by: vec![entry.reporter],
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
fn is_duplicate(linked: &[Linked], at: usize, entry: &Entry) -> bool {
    let Some(known) = linked.get(at) else {
        return false;
    };
    let apart_ms = |before: &Linked| entry.at_ms().saturating_sub(before.entry.at_ms());
    let near = entry.epoch > 0 || apart_ms(known) <= TIMELINE_TOGETHER_MS;

    // A node reports a presumed crash at its next start. If it has also started in between, the
    // known entry describes an earlier crash.
    let is_restart = |link: &Linked| {
        let is_restart = matches!(link.entry.kind(), Some(Kind::NodeStarted | Kind::MemberUp));
        is_restart && link.entry.node == entry.node && apart_ms(link) > TIMELINE_OVER_MS
    };
    let is_latest_crash =
        || apart_ms(known) <= TIMELINE_CAUSE_MS && !linked.iter().skip(at + 1).any(is_restart);

    (near || entry.is_presumed_crash() && is_latest_crash())
        && !known.told_by.contains(&entry.reporter)
        && known.entry.is_same_change(entry)
}

/// Selects the entries that may be the cause of another.
struct Rule {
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

impl Rule {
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

    fn matches(&self, effect: &Entry, cause: &Entry) -> bool {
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
    let effect_ms = effect.map_or(0, Entry::at_ms);
    let is_arrival = effect.is_some_and(|effect| effect.kind() == Some(Kind::MemberUp));
    // An effect that is seen just after its cause ended may have begun earlier.
    let long_ago = |link: &&Linked| effect_ms.saturating_sub(link.entry.at_ms()) > TIMELINE_OVER_MS;
    let mut ends = between
        .iter()
        .take_while(|link| long_ago(link))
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
fn explains_crash(crash: &Entry, alarm: &Entry) -> bool {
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
    let mut found = rules(effect)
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

impl Rule {
    fn find<'l>(&self, linked: &'l [Linked], at: usize, effect: &Entry) -> Option<&'l Linked> {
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
        let near = |link: &&Linked| apart_ms(link) <= TIMELINE_CAUSE_MS;
        let gone = |link: &&Linked| {
            is_node_event(link, Kind::MemberDown) || is_node_event(link, Kind::MemberSuspect)
        };
        let lost = |link: &&Linked| self.may_follow_shortly && gone(link);
        let earlier = linked
            .get(..at)?
            .iter()
            .enumerate()
            .rev()
            .take_while(|(_, link)| near(link) && !lost(link));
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
                return apart_ms(link) > TIMELINE_TOGETHER_MS;
            }
            // Peers see that the node is up before it reports how it crashed.
            if up_ms.is_none() && is_node_event(link, Kind::MemberUp) {
                up_ms = Some(link.entry.at_ms());
            }
            up_ms.is_some_and(|up_ms| link.entry.at_ms().saturating_sub(up_ms) > TIMELINE_OVER_MS)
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

/// The possible causes of `effect`, in the order in which they are tried.
fn rules(effect: &Entry) -> Vec<Rule> {
    let Some(kind) = effect.kind() else {
        return Vec::new();
    };
    match kind {
        Kind::AlarmRaised => effect.code().map_or_else(Vec::new, rules_for_raised),
        Kind::AlarmCleared => effect.code().map_or_else(Vec::new, rules_for_cleared),
        Kind::MemberDown => vec![
            Rule::crash(),
            Rule::on_same_node(Kind::MemberStopping),
            Rule::on_same_node(Kind::NodeStopped),
            Rule::later(Kind::MemberMoved),
        ],
        Kind::MemberMoved => vec![Rule::arrival(Kind::NodeStarted)],
        Kind::MemberGone | Kind::MemberStopping => {
            vec![
                Rule::on_same_node(Kind::NodeStopped),
                Rule::on_same_node(Kind::MemberStopping),
            ]
        }
        Kind::MemberUp => vec![
            Rule::arrival(Kind::NodeStarted),
            Rule::arrival(Kind::MemberJoined),
        ],
        Kind::NodeStarted => vec![
            Rule::on_same_node(Kind::Crash),
            Rule::on_same_node(Kind::NodeStopped),
        ],
        Kind::MemberJoined
        | Kind::MemberLeaving
        | Kind::MemberDrained
        | Kind::MemberUndrained
        | Kind::PlanCleared
        | Kind::HandoffPaused
        | Kind::HandoffResumed => vec![Rule::of(Kind::Ordered)],
        Kind::MemberRemoved => vec![
            Rule::of(Kind::Ordered),
            Rule::on_same_node(Kind::MemberLeaving),
        ],
        Kind::PlanStaged | Kind::LayoutCommitted => vec![
            Rule::of(Kind::Ordered),
            Rule::of(Kind::MemberRemoved),
            Rule::of(Kind::MemberLeaving),
            Rule::of(Kind::MemberJoined),
        ],
        Kind::LayoutPhase | Kind::LayoutAtRest => vec![Rule::of(Kind::LayoutCommitted)],
        Kind::Repaired => vec![
            Rule::raised(Code::LinkBroken, false),
            Rule::of(Kind::RecoveryEnded),
            Rule::of(Kind::MemberUp),
            Rule::of(Kind::NodeStarted),
        ],
        Kind::RecoveryBegun => vec![Rule::on_same_node(Kind::NodeStarted)],
        Kind::RecoveryEnded => vec![Rule::on_same_node(Kind::RecoveryBegun)],
        Kind::Crash => vec![
            Rule::raised(Code::DiskFull, true),
            Rule::raised(Code::SlowDisk, true),
        ],
        Kind::LeaderChanged => vec![
            Rule::of(Kind::Crash),
            Rule::of(Kind::MemberDown),
            Rule::of(Kind::NodeStopped),
            Rule::of(Kind::MemberStopping),
            Rule::of(Kind::MemberSuspect),
        ],
        Kind::NodeStopped
        | Kind::Failure
        | Kind::MemberSuspect
        | Kind::Ordered
        | Kind::DataChanged
        | Kind::ConfigReloaded => Vec::new(),
    }
}

/// The possible causes of a raised alarm: first events, then the alarms of [`Code::follows_from`].
fn rules_for_raised(code: Code) -> Vec<Rule> {
    let mut rules = match code {
        Code::CrashLoop => vec![Rule::on_same_node(Kind::Crash)],
        Code::MemberDown | Code::MemberVanished => vec![
            Rule::crash(),
            Rule::later(Kind::MemberMoved),
            Rule::on_same_node(Kind::MemberDown),
            Rule::on_same_node(Kind::MemberGone),
            Rule::on_same_node(Kind::MemberStopping),
            Rule::member_down_soon_after(true),
        ],
        Code::VoterLost => {
            vec![
                Rule::on_same_node(Kind::MemberDown),
                Rule::on_same_node(Kind::MemberGone),
                Rule::crash(),
                Rule::member_down_soon_after(true),
            ]
        }
        Code::NoQuorum | Code::QuorumAtRisk | Code::NoControl => vec![
            Rule::of(Kind::MemberDown),
            Rule::of(Kind::MemberGone),
            Rule::of(Kind::RecoveryBegun),
            Rule::member_down_soon_after(false),
        ],
        Code::Recovering => vec![
            Rule::on_same_node(Kind::RecoveryBegun),
            Rule::on_same_node(Kind::NodeStarted),
        ],
        Code::HandoffPaused => vec![Rule::of(Kind::HandoffPaused)],
        Code::TransferStuck => vec![Rule::of(Kind::MemberDown), Rule::of(Kind::LayoutCommitted)],
        Code::Removed => vec![Rule::on_same_node(Kind::MemberRemoved)],
        Code::AccessRefused
        | Code::RequestsRefused
        | Code::TaskFailing
        | Code::SourceFailed
        | Code::SinkBehind
        | Code::SinkParked
        | Code::LogFull => vec![Rule::of(Kind::Ordered)],
        Code::CertificateEnds => vec![Rule::of(Kind::ConfigReloaded)],
        Code::Twin
        | Code::FilesGone
        | Code::FilesUsedUp
        | Code::ThreadsUsedUp
        | Code::MemoryShort
        | Code::Starved
        | Code::ConfigRefused
        | Code::ProgramReplaced
        | Code::BackupFailed
        | Code::BackupMissing
        | Code::RestoredCopy
        | Code::ControlDiverged
        | Code::MailFailing
        | Code::SnmpFailing
        | Code::WebPortFailing
        | Code::CheckInFailing
        | Code::AuthorityStuck
        | Code::SignOnFailing
        | Code::SyslogFailing
        | Code::SiteFailing
        | Code::SiteClockSkew
        | Code::SavesFenced
        | Code::IndexFailing
        | Code::FileBucketFailing
        | Code::AppFailing
        | Code::AppAlarm
        | Code::AppBehind
        | Code::JobsDead
        | Code::QueueUnattended
        | Code::RestoreUnfinished
        | Code::UpdateFailed
        | Code::ProgramOutdated
        | Code::DiskFull
        | Code::IndexFailed
        | Code::CorruptRecord
        | Code::CopiesDiffer
        | Code::ScrubFailed
        | Code::CleanupFailing
        | Code::DiskForecast
        | Code::SlowDisk
        | Code::IndexSlow
        | Code::IndexBehind
        | Code::LogDropped
        | Code::LinkBroken
        | Code::LinkFlaps
        | Code::LinkSlow
        | Code::MemberFlaps
        | Code::ClockSkew => Vec::new(),
    };

    rules.extend(
        code.follows_from()
            .iter()
            .map(|parent| Rule::raised(*parent, requires_same_node(code, *parent))),
    );
    rules
}

/// Whether `parent` causes `code` only on the same node.
fn requires_same_node(code: Code, parent: Code) -> bool {
    matches!(
        (code, parent),
        (
            Code::VoterLost
                | Code::MemberDown
                | Code::MemberVanished
                | Code::MemberFlaps
                | Code::LinkFlaps
                | Code::LinkSlow
                | Code::Recovering
                | Code::DiskFull
                | Code::Starved
                | Code::SlowDisk
                | Code::IndexSlow,
            _
        ) | (
            Code::RequestsRefused,
            Code::FilesGone
                | Code::DiskFull
                | Code::IndexFailed
                | Code::Recovering
                | Code::IndexBehind
                | Code::ThreadsUsedUp
                | Code::MemoryShort
                | Code::Starved
        ) | (
            Code::IndexBehind | Code::TransferStuck,
            Code::DiskFull | Code::SlowDisk | Code::IndexFailed
        )
    )
}

/// The events that may have cleared an alarm.
fn rules_for_cleared(code: Code) -> Vec<Rule> {
    match code {
        Code::CrashLoop | Code::MemberDown | Code::MemberVanished | Code::VoterLost => {
            vec![
                Rule::on_same_node(Kind::MemberUp),
                Rule::on_same_node(Kind::MemberRemoved),
            ]
        }
        Code::NoQuorum | Code::QuorumAtRisk | Code::NoControl => {
            vec![Rule::of(Kind::MemberUp), Rule::of(Kind::LayoutCommitted)]
        }
        Code::Recovering => vec![Rule::on_same_node(Kind::RecoveryEnded)],
        Code::HandoffPaused => vec![Rule::of(Kind::HandoffResumed), Rule::of(Kind::LayoutAtRest)],
        Code::CertificateEnds | Code::ConfigRefused => {
            vec![Rule::on_same_node(Kind::ConfigReloaded)]
        }
        Code::Removed
        | Code::FilesGone
        | Code::FilesUsedUp
        | Code::ThreadsUsedUp
        | Code::MemoryShort
        | Code::Starved
        | Code::AccessRefused
        | Code::RequestsRefused
        | Code::ProgramReplaced
        | Code::BackupFailed
        | Code::BackupMissing
        | Code::RestoredCopy
        | Code::ControlDiverged
        | Code::TaskFailing
        | Code::MailFailing
        | Code::SnmpFailing
        | Code::WebPortFailing
        | Code::CheckInFailing
        | Code::AuthorityStuck
        | Code::SignOnFailing
        | Code::SyslogFailing
        | Code::SiteFailing
        | Code::SiteClockSkew
        | Code::SourceFailed
        | Code::SinkBehind
        | Code::SinkParked
        | Code::SavesFenced
        | Code::IndexFailing
        | Code::FileBucketFailing
        | Code::AppFailing
        | Code::AppAlarm
        | Code::AppBehind
        | Code::JobsDead
        | Code::QueueUnattended
        | Code::LogFull
        | Code::RestoreUnfinished
        | Code::UpdateFailed
        | Code::ProgramOutdated
        | Code::Twin
        | Code::DiskFull
        | Code::IndexFailed
        | Code::CorruptRecord
        | Code::CopiesDiffer
        | Code::ScrubFailed
        | Code::CleanupFailing
        | Code::DiskForecast
        | Code::SlowDisk
        | Code::IndexSlow
        | Code::IndexBehind
        | Code::TransferStuck
        | Code::LogDropped
        | Code::LinkBroken
        | Code::LinkFlaps
        | Code::LinkSlow
        | Code::MemberFlaps
        | Code::ClockSkew => Vec::new(),
    }
}
