//! Builds the findings, the first section of a diagnostics bundle's report. Each finding describes
//! one root cause: its evidence, its consequences and what remains unknown.
//!
//! A single alarm shows only one machine's view at one moment. A finding combines the views and
//! history of all machines, as recorded in the bundle's JSON documents.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ringfort_base::sort;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::bundle::documents::{
    Documents, document_items, format_mib, items_at, number_at, text_at,
};
use ringfort_base::flight::truncate_text;
use ringfort_observe::alarm::machine_prefix;
use ringfort_proto::alarm_code::{ALL_CODES, Code, Severity};
use ringfort_proto::diagnostics::facts::AlarmFacts;
use ringfort_proto::resource::Resource;

mod causes;
mod changes;
mod network;
#[cfg(test)]
mod tests;

/// The maximum number of past events of one kind that the findings list. Two lists may be twice as
/// long: the changes that can remove data or access, and the document versions that take effect
/// later.
const PAST_EVENTS_MAX: usize = 8;
/// The number of stack frames that are shown, enough to identify the caller.
const FRAMES_MAX: usize = 3;
/// Stack frames are truncated to this length, to cut off long lists of generic type parameters.
const FRAME_BYTES_MAX: usize = 100;
/// A resource pool, such as the pool of connections, is reported as full at this percentage of its
/// limit.
const POOL_FULL_PERCENT: u64 = 95;
/// The exit status after `SIGKILL`.
const SIGKILL_EXIT_STATUS: i32 = 128 + 9;

/// A CPU limit below this percentage of one processor is reported. Such a limit slows requests even
/// if the load is too low to raise an alarm.
const CPU_LIMIT_LOW_PERCENT: u64 = 50;

/// One cause of problems. The report omits empty fields.
#[derive(Debug, Default)]
pub struct Finding {
    pub cause: String,
    /// The code of the alarm that this finding is based on, if any.
    pub code: Option<Code>,
    /// Whether the finding's alarm, or any alarm that follows from it, is critical.
    pub is_critical: bool,
    pub resources: Vec<Resource>,
    /// When the problem began, in RFC 3339 format.
    pub since: String,
    /// Changes to data or settings that may have caused the problem.
    pub linked_changes: Vec<String>,
    /// Error messages from the customer's app, and from the external servers that it calls.
    pub errors: Vec<String>,
    pub evidence: Vec<String>,
    /// What the evidence cannot determine.
    pub unknown: String,
    /// Advice for the operator.
    pub to_do: String,
    /// The consequences of this cause.
    pub consequences: Vec<String>,
    /// Related symptoms that began at about the same time, such as a sustained change in request
    /// rate, errors or latency.
    pub concurrent_changes: Vec<String>,
    /// Changes made shortly before the problem began, with no known link to it.
    pub shortly_before: Vec<String>,
}

/// The findings of a bundle, grouped as in the report.
#[derive(Debug)]
pub struct Findings {
    /// The current problems.
    pub current: Vec<Finding>,
    /// Changes that raise no alarm and may be intended, such as a sustained rise in a request rate.
    pub trends: Vec<Finding>,
    /// Scheduled and suspended work: document versions that take effect later, and the tasks,
    /// import sources and sinks that are paused.
    pub pending: Vec<String>,
    /// The latest changes to data or settings, newest first. Excludes those in `removals`.
    pub latest_changes: Vec<String>,
    /// Past events that may still explain a problem, newest first.
    pub past_events: Vec<Finding>,
    /// Recent changes that can remove data or access, newest first.
    pub removals: Vec<String>,
    /// Cleared alarms, newest first.
    pub cleared_alarms: Vec<String>,
}

impl Finding {
    pub fn all_evidence(&self) -> Vec<String> {
        let errors = self.errors.iter().map(|error| format!("Error: {error}"));
        self.linked_changes
            .iter()
            .cloned()
            .chain(errors)
            .chain(self.evidence.iter().cloned())
            .collect()
    }
}

impl Findings {
    pub fn of(documents: &Documents) -> Self {
        let mut current = alarm_findings(documents);
        current.extend(cpu_limit_findings(documents));
        current.extend(full_pool_findings(documents));
        current.extend(operational_state_findings(documents));

        let mut trends = causes::correlate(documents, &mut current);
        let mut unalarmed_changes = changes::column_change_findings(documents);
        unalarmed_changes.extend(changes::buckets_dropped_from_sinks(documents));
        // Drop each change that another finding already lists as a possible cause. Changes are
        // matched by their timestamp, which each line of `linked_changes` contains.
        unalarmed_changes.retain(|change| {
            !current
                .iter()
                .chain(&trends)
                .flat_map(|finding| &finding.linked_changes)
                .any(|line| line.contains(&change.since))
        });
        trends.extend(unalarmed_changes);

        let mut past_events = crash_findings(documents, &current);
        past_events.extend(damage_and_removal_findings(documents));
        sort::by(&mut past_events, |one, other| other.since.cmp(&one.since));

        Self {
            current,
            trends,
            pending: changes::describe_staged_and_paused(documents),
            latest_changes: changes::latest_other_changes(documents),
            past_events,
            removals: changes::destructive_changes(documents),
            cleared_alarms: cleared_alarms(documents),
        }
    }
}

/// Formats the findings as plain text for an email.
impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.current.is_empty() {
            writeln!(f, "No alarm is raised.\n")?;
        }
        for (time_label, findings) in [
            ("Since", &self.current),
            ("Since about", &self.trends),
            ("At", &self.past_events),
        ] {
            for Finding {
                cause,
                since,
                unknown,
                to_do,
                ..
            } in findings
            {
                writeln!(f, "{cause}")?;
                let lines = [
                    (time_label, since),
                    ("Not known:", unknown),
                    ("To do:", to_do),
                ];
                for (label, value) in lines.iter().filter(|(_, value)| !value.is_empty()) {
                    writeln!(f, "{label} {value}")?;
                }
                writeln!(f)?;
            }
        }

        if !self.pending.is_empty() {
            writeln!(f, "Staged or paused:\n{}\n", self.pending.join("\n"))?;
        }
        if !self.removals.is_empty() {
            writeln!(
                f,
                "Recent changes that can remove data or access:\n{}\n",
                self.removals.join("\n")
            )?;
        }
        Ok(())
    }
}

/// Creates one finding for each root alarm (an alarm that no other alarm caused). The alarms that
/// follow from a root alarm are listed as its consequences.
fn alarm_findings(documents: &Documents) -> Vec<Finding> {
    let alarms: Vec<&Value> = document_items(documents, "alarms", "/alarms")
        .iter()
        .filter_map(|alarm_entry| alarm_entry.get("alarm"))
        .collect();
    let mut lossy_links = network::find_lossy_links(documents);

    // Several machines may each raise the same root alarm about themselves. Group those alarms by
    // code.
    let mut groups: Vec<Vec<&Value>> = Vec::new();
    for root in alarms
        .iter()
        .copied()
        .filter(|alarm| causing_alarm(&alarms, alarm).is_none())
    {
        // Do not group an alarm if `Code::has_common_cause` is true for it. Such alarms were
        // already merged by cause when they were collected from the machines.
        let has_common_cause =
            Code::from_name(&text_at(root, "/code")).is_some_and(Code::has_common_cause);
        let is_same_problem = |other: &&Value| {
            !has_common_cause
                && other.get("code") == root.get("code")
                && split_machine_name(other)
                    .and(split_machine_name(root))
                    .is_some()
        };
        match groups
            .iter_mut()
            .find(|group| group.iter().any(is_same_problem))
        {
            Some(group) => group.push(root),
            None => groups.push(vec![root]),
        }
    }

    let mut findings = Vec::new();
    for root_alarms in groups {
        let Some(root) = root_alarms.first() else {
            continue;
        };
        let is_consequence = |alarm: &&&Value| {
            !root_alarms.contains(alarm) && root_alarms.contains(&root_alarm_of(&alarms, alarm))
        };
        let consequences = alarms
            .iter()
            .filter(is_consequence)
            .map(|alarm| text_at(alarm, "/cause"));

        if let Some(lossy_links) = &mut lossy_links
            && lossy_links.explains(root)
        {
            lossy_links
                .finding
                .consequences
                .extend([text_at(root, "/cause")].into_iter().chain(consequences));
            if lossy_links.finding.since.is_empty() {
                lossy_links.finding.since = text_at(root, "/since");
            }
            continue;
        }

        let mut finding = network::explain_vanished_member(documents, root)
            .unwrap_or_else(|| merge_same_alarms(root, &root_alarms));
        finding.consequences.extend(consequences);
        finding.code = Code::from_name(&text_at(root, "/code"));

        let consequence_codes = alarms
            .iter()
            .filter(is_consequence)
            .filter_map(|alarm| Code::from_name(&text_at(alarm, "/code")));
        finding.is_critical = consequence_codes
            .chain(finding.code)
            .any(|code| code.severity() == Severity::Critical);

        finding.resources = alarm_facts(root).resources;
        changes::add_suspects_and_advice(documents, root, &mut finding);
        finding.evidence.extend(describe_log_flood(documents, root));
        findings.push(finding);
    }
    findings.extend(lossy_links.map(|lossy_links| lossy_links.finding));
    findings
}

/// The alarm that caused `alarm`. Two alarms about different machines are never linked.
fn causing_alarm<'d>(alarms: &[&'d Value], alarm: &Value) -> Option<&'d Value> {
    let causing_code = alarm.get("follows_from")?.as_str()?;
    let is_same_machine = |other: &Value| {
        number_at(alarm, "/node")
            .zip(number_at(other, "/node"))
            .is_none_or(|(node, other_node)| node == other_node)
    };
    alarms
        .iter()
        .copied()
        .find(|other| text_at(other, "/code") == causing_code && is_same_machine(other))
}

/// Follows the chain of causes from `alarm` to the root alarm.
fn root_alarm_of<'d>(alarms: &[&'d Value], alarm: &'d Value) -> &'d Value {
    // A chain of causes cannot be longer than the number of codes.
    (0..ALL_CODES.len()).fold(alarm, |current, _| {
        causing_alarm(alarms, current).unwrap_or(current)
    })
}

fn parse_at<T: DeserializeOwned>(document: &Value, pointer: &str) -> Option<T> {
    T::deserialize(document.pointer(pointer)?).ok()
}

fn alarm_facts(alarm: &Value) -> AlarmFacts {
    parse_at(alarm, "/facts").unwrap_or_else(|| AlarmFacts::from_cause(&text_at(alarm, "/cause")))
}

/// Splits an alarm's `cause` text into the machine's name and the remaining text. Returns `None`
/// unless a machine raised the alarm about itself.
fn split_machine_name(alarm: &Value) -> Option<(String, &str)> {
    let name = alarm_facts(alarm).machine?;
    let cause = alarm.get("cause")?.as_str()?;
    let prefix = machine_prefix(&name);
    Some((name, cause.strip_prefix(&prefix).unwrap_or(cause)))
}

/// Merges the same alarm from several machines into one finding. Texts that differ from the first
/// alarm's text become evidence.
fn merge_same_alarms(first_alarm: &Value, alarms: &[&Value]) -> Finding {
    let since = alarms
        .iter()
        .map(|alarm| text_at(alarm, "/since"))
        .min()
        .unwrap_or_default();
    let mut finding = Finding {
        cause: text_at(first_alarm, "/cause"),
        since,
        to_do: text_at(first_alarm, "/to_do"),
        ..Finding::default()
    };

    let causes_by_machine: Vec<(String, &str)> = alarms
        .iter()
        .filter_map(|alarm| split_machine_name(alarm))
        .collect();
    if let [(_, details), _, ..] = causes_by_machine.as_slice() {
        finding.cause = format!(
            "{}: {details}",
            causes_by_machine
                .iter()
                .map(|(name, _)| name.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        );
        let differing_causes = causes_by_machine
            .iter()
            .filter(|(_, other)| other != details);
        finding.evidence = differing_causes
            .map(|(name, details)| format!("{name}: {details}"))
            .collect();
    }
    finding
}

/// The timeline's entries of one kind, newest first. The timeline is the log of cluster events.
fn timeline_entries<'d>(documents: &'d Documents, kind: &str) -> impl Iterator<Item = &'d Value> {
    document_items(documents, "timeline", "/entries")
        .iter()
        .rev()
        .filter(move |entry| text_at(entry, "/kind") == kind)
}

/// Describes the operator's command that the timeline records as the cause of `entry`.
fn describe_causing_command(documents: &Documents, entry: &Value) -> Option<String> {
    let command = timeline_entries(documents, "ordered")
        .find(|command| command.get("id") == entry.get("cause"))?;
    Some(format!(
        "It began after this order, at {}: {}",
        text_at(command, "/at"),
        text_at(command, "/text")
    ))
}

/// For a `log_dropped` alarm, describes the most frequent log line of the affected machine.
fn describe_log_flood(documents: &Documents, alarm: &Value) -> Option<String> {
    if text_at(alarm, "/code") != "log_dropped" {
        return None;
    }

    let mut counts = BTreeMap::<_, usize>::new();
    for line in document_items(documents, "log", "/lines")
        .iter()
        .filter(|line| line.get("node") == alarm.get("node"))
    {
        *counts
            .entry((text_at(line, "/target"), text_at(line, "/message")))
            .or_default() += 1;
    }
    let ((target, message), count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    Some(format!(
        "Its most frequent line, {count} times in this report: {target}: {message}"
    ))
}

/// Reports each machine with a low CPU limit. Skips machines that already have the alarm `starved`
/// (CPU starvation).
fn cpu_limit_findings(documents: &Documents) -> Vec<Finding> {
    let alarms = document_items(documents, "alarms", "/alarms");

    let mut findings = Vec::new();
    for machine in document_items(documents, "machines", "/machines") {
        let Some(limit_percent) = number_at(machine, "/process/cpu_limit_percent") else {
            continue;
        };
        let is_starved_alarm = |alarm_entry: &Value| {
            text_at(alarm_entry, "/alarm/code") == "starved"
                && alarm_entry.pointer("/alarm/node") == machine.get("node")
        };
        if limit_percent >= CPU_LIMIT_LOW_PERCENT || alarms.iter().any(is_starved_alarm) {
            continue;
        }

        findings.push(Finding {
            cause: format!(
                "{} may use only {limit_percent} % of one processor. Under load its requests are slow.",
                text_at(machine, "/name")
            ),
            to_do: "Raise that limit (`CPUQuota=` of the service, `--cpus` of the container)."
                .to_owned(),
            ..Finding::default()
        });
    }
    findings
}

/// Reports resource pools that are nearly full. A full pool makes the node close idle connections
/// or end long polls early. Clients get no error, so only this finding reveals the problem.
fn full_pool_findings(documents: &Documents) -> Vec<Finding> {
    let full_pools = document_items(documents, "requests", "/pools")
        .iter()
        .filter_map(|pool| {
            let (used, limit) = number_at(pool, "/used").zip(number_at(pool, "/limit"))?;
            (used * 100 >= limit * POOL_FULL_PERCENT).then(|| {
                format!(
                    "{} on {}: {used} of {limit}.",
                    text_at(pool, "/what"),
                    text_at(pool, "/machine")
                )
            })
        });
    let Some(pools_text) = full_pools.reduce(|joined, next| format!("{joined} {next}")) else {
        return Vec::new();
    };

    let to_do = "Raise `connections_max`, or spread the clients over more machines.".to_owned();
    vec![Finding {
        cause: format!("A limit is used up. {pools_text}"),
        to_do,
        ..Finding::default()
    }]
}

/// Reports states that raise no alarm and are easily forgotten: a drained node, a node that is up
/// but serves no devices, a pause of data transfers, and an uncommitted rebalancing plan.
fn operational_state_findings(documents: &Documents) -> Vec<Finding> {
    let to_finding = |cause: String, entry: Option<&Value>, to_do: &str| Finding {
        cause,
        since: entry.map(|entry| text_at(entry, "/at")).unwrap_or_default(),
        evidence: entry
            .and_then(|entry| describe_causing_command(documents, entry))
            .into_iter()
            .collect(),
        to_do: to_do.to_owned(),
        ..Finding::default()
    };

    let mut findings = Vec::new();
    for member in document_items(documents, "members", "/members") {
        let [name, state, serving_status, reason] =
            ["/name", "/state", "/serving", "/drain/reason"]
                .map(|pointer| text_at(member, pointer));
        if member.get("drain").is_some_and(Value::is_object) {
            let entry = timeline_entries(documents, "member_drained")
                .find(|entry| entry.get("node") == member.get("id"));
            let cause = format!("{name} sends devices away, because somebody drained it: {reason}");
            findings.push(to_finding(
                cause,
                entry,
                "Ask who ordered it, then `ringfort undrain`.",
            ));
        } else if state == "up" && !["yes", "recovering"].contains(&serving_status.as_str()) {
            findings.push(to_finding(
                format!("{name} is up and does not serve devices."),
                None,
                "",
            ));
        }
    }

    if let Some(pause) = documents
        .get("ring")
        .and_then(|ring| ring.get("pause"))
        .filter(|pause| pause.is_object())
    {
        let cause = format!(
            "Somebody paused the copying of data until {}: {}",
            text_at(pause, "/until"),
            text_at(pause, "/reason")
        );
        findings.push(to_finding(
            cause,
            timeline_entries(documents, "handoff_paused").next(),
            "`ringfort ring resume`.",
        ));
    }

    let is_plan_event = |entry: &&Value| {
        ["plan_staged", "plan_cleared", "layout_committed"]
            .contains(&text_at(entry, "/kind").as_str())
    };
    let last_plan_event = document_items(documents, "timeline", "/entries")
        .iter()
        .rfind(is_plan_event);
    if let Some(staged_plan) =
        last_plan_event.filter(|entry| text_at(entry, "/kind") == "plan_staged")
    {
        let cause = format!("Data does not move: {}.", text_at(staged_plan, "/text"));
        findings.push(to_finding(
            cause,
            last_plan_event,
            "`ringfort plan show`, then `commit` or `clear`.",
        ));
    }
    findings
}

/// Creates one finding for each group of crashes with the same machine and fingerprint, up to
/// `PAST_EVENTS_MAX` findings. Skips crashes whose reason is already listed as an error in
/// `current_findings`.
fn crash_findings(documents: &Documents, current_findings: &[Finding]) -> Vec<Finding> {
    let crashes = document_items(documents, "crashes", "/crashes");
    let group_key = |crash: &Value| (text_at(crash, "/name"), text_at(crash, "/fingerprint"));
    let mut seen_keys = BTreeSet::new();
    let is_already_reported = |crash: &Value| {
        current_findings
            .iter()
            .any(|finding| finding.errors.contains(&text_at(crash, "/reason")))
    };

    let newest_crashes = crashes
        .iter()
        .filter(|crash| !is_already_reported(crash) && seen_keys.insert(group_key(crash)))
        .take(PAST_EVENTS_MAX);
    let count_occurrences = |crash: &Value| {
        let same_crashes = crashes
            .iter()
            .filter(|other| group_key(other) == group_key(crash));
        same_crashes
            .map(|other| number_at(other, "/repeats").unwrap_or(0).saturating_add(1))
            .fold(0, u64::saturating_add)
    };
    newest_crashes
        .map(|crash| crash_finding(crash, count_occurrences(crash)))
        .collect()
}

fn crash_finding(crash: &Value, occurrence_count: u64) -> Finding {
    let [name, kind, reason] = ["/name", "/kind", "/reason"].map(|pointer| text_at(crash, pointer));
    let outcome = if text_at(crash, "/fatal") == "false" {
        "met a bug and went on"
    } else {
        "went down"
    };
    let count_suffix = if occurrence_count > 1 {
        format!(", {occurrence_count} times")
    } else {
        String::new()
    };

    let frames = items_at(crash, "/backtrace")
        .iter()
        .filter_map(Value::as_str);
    if kind == "app" {
        let stack = frames.take(FRAMES_MAX).collect::<Vec<_>>().join(" < ");
        return Finding {
            cause: format!("On {name}, {reason}"),
            since: text_at(crash, "/at"),
            evidence: if stack.is_empty() {
                Vec::new()
            } else {
                vec![format!("Stack: {stack}")]
            },
            unknown:
                "Texts that may come from devices. `ringfort app logs` shows them at the site."
                    .to_owned(),
            to_do: "The app's vendor corrects it. app.json counts how often it happened."
                .to_owned(),
            ..Finding::default()
        };
    }

    let frames = relevant_frames(crash);
    let mut evidence = Vec::new();
    if !frames.is_empty() {
        evidence.push(format!("Stack: {}", frames.join(" < ")));
        evidence.extend(
            crash
                .get("thread")
                .and_then(Value::as_str)
                .map(|thread| format!("Thread: {thread}")),
        );
    }
    evidence.extend(
        items_at(crash, "/kernel")
            .iter()
            .map(|line| format!("The kernel: {}", text_at(line, ""))),
    );
    evidence.extend(describe_memory(
        crash,
        "/memory/resident",
        "/memory/machine_free",
    ));

    let exit_status = parse_at(crash, "/exit_status");
    let (unknown, to_do) = match kind.as_str() {
        "oom" => (
            "",
            "Give it more memory, or take away what else runs there.",
        ),
        "power" => (
            "Who or what did it: no process was left to see it.",
            "Read that machine's system journal for that time.",
        ),
        "signal" if exit_status == Some(SIGKILL_EXIT_STATUS) => (
            "Who sent the signal: Linux tells that only to its audit log.",
            "Read that machine's system journal for that time.",
        ),
        "signal" if frames.is_empty() => (
            "Where in the program it was: this report has no stack.",
            "Look for a core dump on that machine (`coredumpctl list ringfort`).",
        ),
        "signal" => (
            "A bug and faulty memory look alike.",
            "Send this bundle to the vendor.",
        ),
        "watchdog" if frames.is_empty() => (
            "Where in the program it stood. What each thread waited for is under Crashes.",
            "",
        ),
        "watchdog" => (
            "",
            "Send this bundle to the vendor. The stacks of all threads are under Crashes.",
        ),
        _ => ("", ""),
    };

    Finding {
        cause: format!("Ringfort on {name} {outcome}{count_suffix}: {reason}"),
        since: text_at(crash, "/at"),
        evidence,
        unknown: unknown.to_owned(),
        to_do: to_do.to_owned(),
        ..Finding::default()
    }
}

/// The top frames of the crashed thread. For a signal or a hang, they start at the first Ringfort
/// frame, if there is one. For a panic, they start just below the standard library's panic frames.
fn relevant_frames(crash: &Value) -> Vec<String> {
    let lines = Vec::from_iter(
        items_at(crash, "/backtrace")
            .iter()
            .filter_map(Value::as_str),
    );
    let frames: Vec<_> = if matches!(text_at(crash, "/kind").as_str(), "signal" | "watchdog") {
        // The backtrace lists the crashed thread first. Each frame's line begins with a digit, so
        // the first line without a leading digit ends that thread's frames.
        let thread_frames = lines
            .iter()
            .take_while(|line| line.starts_with(|c: char| c.is_ascii_digit()));
        let first_ringfort_frame = thread_frames
            .clone()
            .position(|frame| frame.contains("ringfort::"))
            .unwrap_or(0);
        thread_frames.skip(first_ringfort_frame).collect()
    } else {
        let frames_from_panic = lines
            .iter()
            .skip_while(|frame| !frame.contains("core::panicking::"));
        frames_from_panic
            .skip_while(|frame| frame.contains(": core::"))
            .collect()
    };
    frames
        .into_iter()
        .take(FRAMES_MAX)
        .map(|frame| truncate_text((*frame).to_owned(), FRAME_BYTES_MAX))
        .collect()
}

fn describe_memory(document: &Value, used_pointer: &str, free_pointer: &str) -> Option<String> {
    Some(format!(
        "Shortly before, it used {} of memory, and its machine had {} free.",
        format_mib(document, used_pointer)?,
        format_mib(document, free_pointer)?
    ))
}

/// Reports three kinds of past events: replicas lost from a disk, files that a machine repaired
/// locally, and removed machines. The cluster recovers from these by itself, but their cause may
/// persist.
fn damage_and_removal_findings(documents: &Documents) -> Vec<Finding> {
    let data_losses = timeline_entries(documents, "recovery_begun")
        .take(PAST_EVENTS_MAX)
        .map(|entry| {
            let recovery_end = timeline_entries(documents, "recovery_ended")
                .find(|end| end.get("cause") == entry.get("id"));
            Finding {
                cause: format!(
                    "Files on a disk were damaged, deleted or replaced: {}",
                    text_at(entry, "/text")
                ),
                since: text_at(entry, "/at"),
                to_do: "Check that disk, and ask who worked on the data directory.".to_owned(),
                consequences: recovery_end.map(format_with_time).into_iter().collect(),
                ..Finding::default()
            }
        });

    let removed_machines = timeline_entries(documents, "member_removed")
        .take(PAST_EVENTS_MAX)
        .map(|entry| Finding {
            cause: text_at(entry, "/text"),
            since: text_at(entry, "/at"),
            evidence: describe_causing_command(documents, entry)
                .into_iter()
                .collect(),
            ..Finding::default()
        });

    // A machine repairs some damaged files by itself at startup. The timeline does not record such
    // repairs, so search the log. Each repair logs the damaged file's new path as `kept_as`.
    let is_repair_log_line = |line: &&Value| {
        text_at(line, "/target").starts_with("ringfort::node::open")
            && line.pointer("/fields/kept_as").is_some()
    };
    let local_repairs = document_items(documents, "log", "/lines")
        .iter()
        .rev()
        .filter(is_repair_log_line)
        .take(PAST_EVENTS_MAX)
        .map(|line| Finding {
            cause: format!(
                "{} found damage on its disk: {}",
                text_at(line, "/name"),
                text_at(line, "/message")
            ),
            since: text_at(line, "/at"),
            to_do: "Check that disk.".to_owned(),
            ..Finding::default()
        });

    data_losses
        .chain(local_repairs)
        .chain(removed_machines)
        .collect()
}

/// Describes the latest cleared alarm for each code and machine, up to `PAST_EVENTS_MAX` alarms.
/// Redundant alarms are omitted:
/// - `quorum_at_risk` and `voter_lost`, which merely result from a machine being down.
/// - `member_down`, if `member_vanished` was cleared for the same machine.
fn cleared_alarms(documents: &Documents) -> Vec<String> {
    let alarm_key = |entry: &Value| (text_at(entry, "/code"), number_at(entry, "/node"));
    let vanished_keys = timeline_entries(documents, "alarm_cleared")
        .map(alarm_key)
        .filter(|(code, _)| code == "member_vanished");
    let mut seen_keys: BTreeSet<_> = vanished_keys
        .map(|(_, node)| ("member_down".to_owned(), node))
        .collect();
    let cleared_entries = timeline_entries(documents, "alarm_cleared").filter(|entry| {
        !["quorum_at_risk", "voter_lost"].contains(&text_at(entry, "/code").as_str())
            && seen_keys.insert(alarm_key(entry))
    });
    cleared_entries
        .take(PAST_EVENTS_MAX)
        .map(format_with_time)
        .collect()
}

fn format_with_time(entry: &Value) -> String {
    format!("{}: {}", text_at(entry, "/at"), text_at(entry, "/text"))
}
