//! [`AlarmBoard`] turns findings (problems that a check has detected) into alarms. It raises an
//! alarm once a finding has lasted long enough, and clears the alarm once the finding has been
//! absent long enough. If one alarm causes others, they are grouped under it. The caller supplies
//! the findings and the time.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time::millis;
use ringfort_base::{schema, sort, time};
use ringfort_proto::alarm_code::{ALL_CODES, Code, Severity};
use ringfort_proto::diagnostics::facts::{self, AlarmFacts};
use ringfort_proto::resource::{self, Resource};

pub mod detect;
pub mod remedy;
#[cfg(test)]
mod tests;

/// The maximum number of resources (such as buckets) that one alarm lists. The limit is low,
/// because the event history repeats the list in every entry about the alarm.
const RESOURCES_MAX: usize = 12;

/// What an alarm is about.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub enum Subject {
    Cluster,
    Node(NodeId),
    Partition(PartitionId),
    /// The app that is deployed to the cluster. For an alarm that the app defines, the value is a
    /// hash of the alarm's name. For an alarm about the app as a whole, it is 0.
    App(u32),
}

impl Subject {
    pub fn node(self) -> Option<NodeId> {
        match self {
            Self::Node(node) => Some(node),
            Self::Cluster | Self::Partition(_) | Self::App(_) => None,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Node(node) => write!(f, "node {node}"),
            Self::Partition(partition) => write!(f, "partition {partition}"),
            Self::App(name_hash) => write!(f, "app {name_hash:08x}"),
        }
    }
}

/// Identifies an alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AlarmKey {
    pub code: Code,
    pub subject: Subject,
}

/// A problem that one check found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub key: AlarmKey,
    /// What is wrong, as text for the operator.
    pub cause: String,
    /// The advice for the operator.
    pub to_do: String,
    /// How long the finding must last to become an alarm. Each alarm code has a raise delay too,
    /// and the longer of the two applies.
    pub raise_delay_ms: u64,
    /// Structured details, such as the affected resources.
    pub facts: AlarmFacts,
}

impl Finding {
    pub fn new(code: Code, subject: Subject, cause: String, to_do: impl Into<String>) -> Self {
        let app_resource =
            matches!(code, Code::AppFailing | Code::AppBehind).then_some(Resource::APP);
        Self {
            key: AlarmKey { code, subject },
            facts: AlarmFacts::from_cause(&cause),
            cause,
            to_do: to_do.into(),
            raise_delay_ms: 0,
        }
        .with_resources(app_resource)
    }

    /// A finding about one node.
    pub fn of_node(code: Code, node: NodeId, cause: String, to_do: impl Into<String>) -> Self {
        Self::new(code, Subject::Node(node), cause, to_do)
    }

    /// A finding about the whole cluster.
    pub fn of_cluster(code: Code, cause: String, to_do: impl Into<String>) -> Self {
        Self::new(code, Subject::Cluster, cause, to_do)
    }

    /// Adds the resources that the problem is about, the most important first.
    #[must_use]
    pub fn with_resources(mut self, resources: impl IntoIterator<Item = Resource>) -> Self {
        for resource in resources {
            if self.facts.resources.len() < RESOURCES_MAX
                && !self.facts.resources.contains(&resource)
            {
                self.facts.resources.push(resource);
            }
        }
        self
    }
}

/// A problem that has lasted long enough to be shown to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alarm {
    pub code: Code,
    pub severity: Severity,
    /// The full text: `cause` followed by `to_do`.
    pub text: String,
    pub cause: String,
    /// The advice for the operator.
    pub to_do: String,
    pub subject: Subject,
    pub node: Option<NodeId>,
    /// The peer that gossiped this alarm. `None` if this node detected it.
    pub gossiped_by: Option<NodeId>,
    /// When the problem began, in Unix milliseconds.
    pub since_ms: u64,
    /// The code of the active alarm that caused this one.
    pub parent_code: Option<Code>,
    /// For a root cause, the number of alarms that it has caused directly or indirectly.
    pub consequence_count: usize,
    /// Other nodes that have raised the same alarm.
    pub other_nodes: Vec<NodeId>,
    pub facts: AlarmFacts,
}

/// An active alarm, as the API returns it. Alarm codes are strings, because a newer release may add
/// codes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Alarm")]
pub struct AlarmDocument {
    #[schemars(extend("enum" = ALL_CODES.iter().map(|code| code.name()).collect::<Vec<_>>()))]
    pub code: String,
    pub severity: Severity,
    pub text: String,
    pub cause: String,
    /// The advice for the operator.
    pub to_do: String,
    pub subject: String,
    pub node: Option<NodeId>,
    /// The peer that gossiped this alarm. Null if the node that serves this response detected it.
    #[serde(rename = "said_by")]
    pub gossiped_by: Option<NodeId>,
    #[schemars(transform = schema::time)]
    pub since: String,
    /// The code of the active alarm that caused this one.
    #[serde(rename = "follows_from")]
    pub parent_code: Option<String>,
    /// For a root cause, the number of alarms that it has caused directly or indirectly.
    #[serde(rename = "follow")]
    pub consequence_count: usize,
    /// Other nodes that have raised the same alarm.
    #[serde(default)]
    #[serde(rename = "also_on")]
    pub other_nodes: Vec<NodeId>,
    /// Structured details. Null if a newer release has sent details that this release cannot read.
    #[serde(default, deserialize_with = "facts::deserialize_or_none")]
    pub facts: Option<AlarmFacts>,
}

impl AlarmDocument {
    pub fn facts(&self) -> AlarmFacts {
        self.facts
            .clone()
            .unwrap_or_else(|| AlarmFacts::from_cause(&self.cause))
    }
}

/// The prefix for the `cause` text when a machine raises an alarm about itself. The prefix names
/// that machine, because other machines show the alarm too.
pub fn machine_prefix(name: &str) -> String {
    format!("Machine `{name}`: ")
}

impl From<&Alarm> for AlarmDocument {
    fn from(alarm: &Alarm) -> Self {
        Self {
            code: alarm.code.to_string(),
            severity: alarm.severity,
            text: alarm.text.clone(),
            cause: alarm.cause.clone(),
            to_do: alarm.to_do.clone(),
            subject: alarm.subject.to_string(),
            node: alarm.node,
            gossiped_by: alarm.gossiped_by,
            since: alarm.since_rfc3339(),
            parent_code: alarm.parent_code.map(|code| code.to_string()),
            consequence_count: alarm.consequence_count,
            other_nodes: alarm.other_nodes.clone(),
            facts: Some(alarm.facts.clone()),
        }
    }
}

/// The recent findings and their alarms.
#[derive(Debug, Clone, Default)]
pub struct AlarmBoard {
    entries: BTreeMap<AlarmKey, BoardEntry>,
}

#[derive(Debug, Clone)]
struct BoardEntry {
    finding: Finding,
    /// When the problem was first found, on the monotonic clock.
    first_found_ms: u64,
    /// When the problem was last found, on the monotonic clock.
    last_found_ms: u64,
    /// `first_found_ms` as wall-clock time. `None` until the alarm is raised.
    first_found_wall_ms: Option<u64>,
}

/// One instant, on both the monotonic clock and the wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    pub monotonic_ms: u64,
    pub wall_ms: u64,
}

impl AlarmBoard {
    /// Raises and clears alarms according to the current findings. Repeating a call with the same
    /// arguments changes nothing.
    pub fn update(&mut self, findings: Vec<Finding>, now: Moment) {
        let Moment {
            monotonic_ms,
            wall_ms,
        } = now;
        for finding in findings {
            let raise_delay_ms = finding
                .key
                .code
                .delays()
                .raise_ms
                .max(finding.raise_delay_ms);
            let entry = self
                .entries
                .entry(finding.key)
                .or_insert_with(|| BoardEntry {
                    finding: finding.clone(),
                    first_found_ms: monotonic_ms,
                    last_found_ms: monotonic_ms,
                    first_found_wall_ms: None,
                });
            entry.last_found_ms = entry.last_found_ms.max(monotonic_ms);
            entry.finding = finding;

            let lasted_ms = monotonic_ms.saturating_sub(entry.first_found_ms);
            if entry.first_found_wall_ms.is_none() && lasted_ms >= raise_delay_ms {
                entry.first_found_wall_ms = Some(wall_ms.saturating_sub(lasted_ms));
            }
        }

        self.entries.retain(|key, entry| {
            let absent_ms = monotonic_ms.saturating_sub(entry.last_found_ms);
            // A raised alarm stays until its finding has been absent for the clear delay. An entry
            // that is not raised yet is dropped as soon as its finding is absent. If the finding
            // returns, the raise delay starts over.
            absent_ms == 0
                || (entry.first_found_wall_ms.is_some() && absent_ms < key.code.delays().clear_ms)
        });

        for entry in self.entries.values_mut() {
            // If the wall clock has jumped, recompute the alarm's start from the new time.
            let recomputed_ms =
                wall_ms.saturating_sub(monotonic_ms.saturating_sub(entry.first_found_ms));
            if entry.first_found_wall_ms.is_some_and(|stored_ms| {
                stored_ms.abs_diff(recomputed_ms) >= millis(CLOCK_SKEW_MAX)
            }) {
                entry.first_found_wall_ms = Some(recomputed_ms);
            }
        }
    }

    /// The active alarms, most severe first, with each root cause before its consequences.
    pub fn alarms(&self) -> Vec<Alarm> {
        let alarm_if_raised = |entry: &BoardEntry| {
            Some(Alarm::new(
                entry.finding.clone(),
                entry.first_found_wall_ms?,
            ))
        };
        group_by_root_cause(self.entries.values().filter_map(alarm_if_raised).collect())
    }
}

impl Alarm {
    /// Creates an alarm that is not yet linked to the alarm that caused it. `since_ms` is
    /// wall-clock time.
    pub fn new(finding: Finding, since_ms: u64) -> Self {
        let Finding {
            key: AlarmKey { code, subject },
            cause,
            to_do,
            facts,
            ..
        } = finding;
        Self {
            code,
            severity: code.severity(),
            text: format!("{cause} {to_do}"),
            cause,
            to_do,
            subject,
            node: subject.node(),
            gossiped_by: None,
            since_ms,
            parent_code: None,
            consequence_count: 0,
            other_nodes: Vec::new(),
            facts,
        }
    }

    pub fn key(&self) -> AlarmKey {
        AlarmKey {
            code: self.code,
            subject: self.subject,
        }
    }

    /// The key for deduplicating notifications. Alarms with the same key are reported once, for
    /// example in one SNMP trap.
    ///
    /// Some alarm codes usually have one cause that affects several nodes. For those codes, all
    /// nodes share one key, unless the alarm has a parent. Any other alarm uses [`Self::key`].
    pub fn deduplication_key(&self) -> AlarmKey {
        let is_mergeable =
            self.code.has_common_cause() && self.node.is_some() && self.parent_code.is_none();

        if is_mergeable {
            // No node has the id 0, so this key cannot collide with that of a real node.
            AlarmKey {
                code: self.code,
                subject: Subject::Node(NodeId(0)),
            }
        } else {
            self.key()
        }
    }

    /// Whether both alarms should be shown as one: they share a deduplication key, and their
    /// details (if both have any) point to the same cause.
    pub fn has_same_cause_as(&self, other: &Self) -> bool {
        self.deduplication_key() == other.deduplication_key()
            && (self.lacks_details()
                || other.lacks_details()
                || is_same_cause(self.code, &self.facts, &other.facts))
    }

    /// Whether the alarm's `facts` lack a digest of its cause. This is true of a gossiped alarm,
    /// because gossip carries only the alarm's code.
    fn lacks_details(&self) -> bool {
        self.facts.digest.is_none()
    }

    /// When the problem began, in RFC 3339 form.
    pub fn since_rfc3339(&self) -> String {
        time::rfc3339(self.since_ms)
    }

    /// The alarm among `active_alarms` that caused this one.
    fn parent(&self, active_alarms: &[Self]) -> Option<AlarmKey> {
        let is_not_about_another_node = |other: &&Self| match (self.subject, other.subject) {
            (Subject::Node(node), Subject::Node(other_node)) => node == other_node,
            (Subject::Cluster | Subject::Partition(_) | Subject::App(_), _) => true,
            (Subject::Node(_), Subject::Cluster | Subject::Partition(_) | Subject::App(_)) => true,
        };

        let possible_causes = self.code.possible_causes();
        possible_causes
            .iter()
            .find_map(|cause_code| {
                active_alarms
                    .iter()
                    .filter(is_not_about_another_node)
                    .find(|other| other.code == *cause_code)
            })
            .map(Self::key)
    }
}

/// Whether two alarms with the same `code`, raised by different nodes, have the same cause.
pub fn is_same_cause(code: Code, facts: &AlarmFacts, other_facts: &AlarmFacts) -> bool {
    // These alarms list no resource (such as a bucket) to compare, so compare the digests of their
    // `cause` texts.
    if matches!(
        code,
        Code::BackupFailed
            | Code::CertificateEnds
            | Code::MailFailing
            | Code::SyslogFailing
            | Code::SignOnFailing
    ) {
        return facts.digest == other_facts.digest;
    }
    resource::contains_all(&facts.resources, &other_facts.resources)
        || resource::contains_all(&other_facts.resources, &facts.resources)
}

/// Merges the alarms that several nodes raise for one cause, and keeps the most detailed text.
pub fn merge_by_cause(alarms: Vec<Alarm>) -> Vec<Alarm> {
    let mut merged_alarms: Vec<Alarm> = Vec::new();
    for mut alarm in alarms {
        let Some(existing_alarm) = merged_alarms
            .iter_mut()
            .find(|existing_alarm| existing_alarm.has_same_cause_as(&alarm))
        else {
            merged_alarms.push(alarm);
            continue;
        };

        if existing_alarm.lacks_details()
            || !resource::contains_all(&existing_alarm.facts.resources, &alarm.facts.resources)
        {
            std::mem::swap(existing_alarm, &mut alarm);
        }
        existing_alarm.since_ms = existing_alarm.since_ms.min(alarm.since_ms);
        existing_alarm
            .other_nodes
            .extend(alarm.node.into_iter().chain(alarm.other_nodes));
    }
    merged_alarms
}

/// Splits the result of [`group_by_root_cause`] into groups, each with one root cause and its
/// consequences.
pub fn split_into_groups(alarms: &[Alarm]) -> Vec<&[Alarm]> {
    alarms
        .chunk_by(|_, next| next.parent_code.is_some())
        .collect()
}

/// Links each alarm to the alarm that caused it, and sorts the alarms into groups. A group is a
/// root cause followed by its consequences. Groups are ordered by their worst severity.
pub fn group_by_root_cause(mut alarms: Vec<Alarm>) -> Vec<Alarm> {
    sort::by_key(&mut alarms, Alarm::key);
    let parent_by_key: BTreeMap<AlarmKey, AlarmKey> = alarms
        .iter()
        .filter_map(|alarm| Some((alarm.key(), alarm.parent(&alarms)?)))
        .collect();
    let root_of = |key: AlarmKey| {
        // Follow the parents to the root. Causes form no cycle, so no alarm code occurs twice in
        // the chain, and `ALL_CODES.len()` steps are enough.
        (0..ALL_CODES.len()).fold(key, |ancestor, _| {
            parent_by_key.get(&ancestor).copied().unwrap_or(ancestor)
        })
    };

    // Find the size and the worst severity of each group. `Severity` sorts the worst first, so
    // `min` selects it.
    let mut groups_by_root: BTreeMap<AlarmKey, (Severity, usize)> = BTreeMap::new();
    for alarm in &alarms {
        let (severity, group_size) = groups_by_root
            .entry(root_of(alarm.key()))
            .or_insert((alarm.severity, 0));
        *severity = (*severity).min(alarm.severity);
        *group_size += 1;
    }

    for alarm in &mut alarms {
        alarm.parent_code = parent_by_key.get(&alarm.key()).map(|parent| parent.code);
        let group_size = groups_by_root
            .get(&alarm.key())
            .map_or(0, |(_, group_size)| *group_size);
        alarm.consequence_count = group_size.saturating_sub(1);
    }

    sort::by_key(&mut alarms, |alarm| {
        let root = root_of(alarm.key());
        let severity = groups_by_root
            .get(&root)
            .map_or(alarm.severity, |(severity, _)| *severity);
        (severity, root, root != alarm.key(), alarm.key())
    });
    alarms
}
