//! Alarms as the console shows them: a summary, what to do, and collapsed details.

use std::collections::BTreeMap;

use crate::show::Prose;
use ringfort_base::id::NodeId;
use ringfort_diagnostics::alarms::ReportedAlarm;
use ringfort_observe::alarm::remedy::Remedy;
use ringfort_observe::alarm::{Alarm, AlarmDocument, remedy};
use ringfort_proto::alarm_code::{Code, Severity};

mod help;

/// The names of the machines, by id.
pub type MachineNames = BTreeMap<NodeId, String>;

/// An alarm, together with the alarms that it caused.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AlarmView {
    /// The id of the alarm's HTML element.
    pub id: String,
    /// The CSS class: `bad` or `warn`.
    pub kind: &'static str,
    /// The headline, without a full stop.
    pub summary: String,
    /// When the alarm was raised.
    pub since: String,
    /// The cause, shown next to the summary if the summary alone says too little, such as when it
    /// does not name the affected bucket or job. Otherwise `None`, and the cause is in `details`.
    pub cause: Option<Prose>,
    /// The first sentence of the advice.
    pub to_do: Prose,
    /// The paragraphs that are collapsed by default: the cause (if `cause` is `None`), the rest of
    /// the advice, and one paragraph for each resulting alarm.
    pub details: Vec<Prose>,
    /// The URL of the manual's section about the alarm. `None` if the alarm's code is from a newer
    /// release.
    pub help: Option<&'static str>,
    /// The console page on which the operator can fix the problem.
    pub remedy: Option<Remedy>,
}

/// Returns a machine's name, or its id if the name is unknown.
pub fn name_of(names: &MachineNames, node: NodeId) -> String {
    let name = names.get(&node).cloned();
    name.unwrap_or_else(|| format!("machine {node}"))
}

/// Builds the views of the alarms that one machine has raised.
pub fn views_of_machine(alarms: &[Alarm], names: &MachineNames) -> Vec<AlarmView> {
    let documents: Vec<_> = alarms.iter().map(AlarmDocument::from).collect();
    build_views(&documents, names)
}

/// Builds the views of the alarms that all machines have reported.
pub fn views_of_cluster(reported_alarms: &[ReportedAlarm], names: &MachineNames) -> Vec<AlarmView> {
    let documents: Vec<_> = reported_alarms
        .iter()
        .map(|report| report.alarm.clone())
        .collect();
    build_views(&documents, names)
}

/// Builds one view per root cause. In `alarms`, each root cause is directly followed by the alarms
/// that it caused.
fn build_views(alarms: &[AlarmDocument], names: &MachineNames) -> Vec<AlarmView> {
    alarms
        .chunk_by(|_, next| next.parent_code.is_some())
        .filter_map(|related_alarms| build_view(related_alarms, names))
        .collect()
}

/// Returns the cause and the advice, worded for the console instead of the command line. Also
/// returns the remedy: the console page on which to fix the problem.
fn describe_for_console(alarm: &AlarmDocument) -> (String, String, Option<Remedy>) {
    let remedy = Code::from_name(&alarm.code)
        .map(|code| Remedy::for_alarm(code, alarm.node, &alarm.facts()));

    // If the hosted app raised the alarm, the app's vendor wrote the advice. Leave that advice
    // unchanged.
    let advice = match &remedy {
        Some(remedy) if alarm.code != Code::AppAlarm.name() => {
            remedy.adapt_instructions(&alarm.to_do)
        }
        Some(_) | None => alarm.to_do.clone(),
    };

    (remedy::cause_without_commands(&alarm.cause), advice, remedy)
}

fn build_view(related_alarms: &[AlarmDocument], names: &MachineNames) -> Option<AlarmView> {
    let (root_cause, caused_alarms) = related_alarms.split_first()?;
    let code = Code::from_name(&root_cause.code);
    let machine_name = match root_cause.node {
        Some(node) if root_cause.other_nodes.is_empty() => Some(name_of(names, node)),
        Some(_) | None => None,
    };

    let (cause, to_do, remedy) = describe_for_console(root_cause);
    let (to_do, remaining_advice) = split_first_sentence(&to_do);
    let consequences = caused_alarms
        .iter()
        .map(describe_for_console)
        .map(|(cause, to_do, _)| format!("{cause} {to_do}"));

    let is_cause_visible = code.is_some_and(|code| {
        code.is_about_usage()
            || code.has_common_cause()
            || matches!(
                code,
                Code::AppAlarm | Code::JobsDead | Code::QueueUnattended
            )
    });
    let details = (!is_cause_visible)
        .then(|| cause.clone())
        .into_iter()
        .chain([remaining_advice.to_owned()])
        .chain(consequences)
        .filter(|text| !text.is_empty());

    let is_critical = related_alarms
        .iter()
        .any(|alarm| alarm.severity == Severity::Critical);
    let node_suffix = root_cause
        .node
        .map(|node| format!("-{node}"))
        .unwrap_or_default();
    Some(AlarmView {
        id: format!("alarm-{}{node_suffix}", code.map_or("other", Code::name)),
        kind: if is_critical { "bad" } else { "warn" },
        summary: code.map_or_else(
            || {
                split_first_sentence(&root_cause.cause)
                    .0
                    .trim_end_matches('.')
                    .to_owned()
            },
            |code| code.summary(machine_name.as_deref()),
        ),
        since: root_cause.since.clone(),
        cause: is_cause_visible.then(|| Prose::of(&cause)),
        to_do: Prose::of(to_do),
        details: details.map(|text| Prose::of(&text)).collect(),
        help: code.map(help::manual_url),
        remedy,
    })
}

/// Splits a text after its first sentence.
fn split_first_sentence(text: &str) -> (&str, &str) {
    let ends_sentence = |(dot_index, _): &(usize, &str)| {
        text.split_at(dot_index + 2)
            .1
            .starts_with(char::is_uppercase)
    };
    text.match_indices(". ")
        .find(ends_sentence)
        .map_or((text, ""), |(dot_index, _)| {
            let (first, rest) = text.split_at(dot_index + 1);
            (first, rest.trim_start())
        })
}

#[cfg(test)]
mod tests {
    use super::{split_first_sentence, views_of_machine};
    use ringfort_base::id::NodeId;
    use ringfort_observe::alarm::{Alarm, Finding, Subject, group_by_root_cause};
    use ringfort_proto::alarm_code::Code;

    #[test]
    fn alarms_caused_by_a_lost_machine_are_folded_into_one_view() {
        let alarm = |code, subject, to_do: &str| {
            Alarm::new(
                Finding::new(
                    code,
                    subject,
                    format!("Machine `n2` {}.", code.description()),
                    to_do,
                ),
                0,
            )
        };
        let node = Subject::Node(NodeId(2));
        let alarms = group_by_root_cause(vec![
            alarm(Code::QuorumAtRisk, Subject::Cluster, "Start it."),
            alarm(
                Code::MemberVanished,
                node,
                "Start it again: on n2, `systemctl start ringfort`. Or replace it.",
            ),
            alarm(Code::MemberDown, node, "Start it."),
        ]);
        let names = [(NodeId(2), "n2".to_owned())].into();
        let views = views_of_machine(&alarms, &names);
        assert_eq!(
            (views.len(), &*views[0].summary, views[0].kind),
            (1, "n2 is down", "warn")
        );
        assert_eq!(
            views[0].to_do.to_string(),
            "Start or restart Ringfort on that machine."
        );
        assert_eq!(views[0].remedy.as_ref().unwrap().path, "/members/2");
        assert_eq!(
            (views[0].details.len(), views[0].details[1].to_string()),
            (
                4,
                "Only if it will never come back, replace or remove it. Or replace it.".to_owned()
            )
        );
    }

    #[test]
    fn a_dot_in_an_address_or_abbreviation_does_not_end_a_sentence() {
        assert_eq!(
            split_first_sentence("Look at 10.0.0.3. Then go."),
            ("Look at 10.0.0.3.", "Then go.")
        );
        assert_eq!(
            split_first_sentence("Look, e.g. there"),
            ("Look, e.g. there", "")
        );
    }
}
