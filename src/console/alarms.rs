//! Alarms as people read them: one sentence, what to do, and the rest folded away.

use std::collections::BTreeMap;

use crate::show::Prose;
use ringfort_base::id::NodeId;
use ringfort_diagnostics::alarms::ReportedAlarm;
use ringfort_observe::alarm::remedy::Remedy;
use ringfort_observe::alarm::{Alarm, AlarmDocument, remedy};
use ringfort_proto::diagnostics::alarm_code::{Code, Severity};

mod help;

/// What machines are called.
pub type Names = BTreeMap<NodeId, String>;

/// An alarm with everything that follows from it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AlarmView {
    /// Names it in the page.
    pub id: String,
    /// `bad` or `warn`.
    pub kind: &'static str,
    /// Without a full stop.
    pub summary: String,
    pub since: String,
    /// Shown unfolded where the summary names no token, bucket or job.
    pub cause: Option<Prose>,
    /// In one sentence.
    pub to_do: Prose,
    /// Why, what else can be done, and what follows from it.
    pub details: Vec<Prose>,
    /// Its section of the manual; none for a code that only a newer release knows.
    pub help: Option<&'static str>,
    pub remedy: Option<Remedy>,
}

/// The alarms that one machine sees.
pub fn of(alarms: &[Alarm], names: &Names) -> Vec<AlarmView> {
    views(
        &alarms.iter().map(AlarmDocument::from).collect::<Vec<_>>(),
        names,
    )
}

/// The alarms of all machines.
pub fn of_all(told: &[ReportedAlarm], names: &Names) -> Vec<AlarmView> {
    views(
        &told
            .iter()
            .map(|told| told.alarm.clone())
            .collect::<Vec<_>>(),
        names,
    )
}

fn views(parts: &[AlarmDocument], names: &Names) -> Vec<AlarmView> {
    parts
        .chunk_by(|_, next| next.follows_from.is_some())
        .filter_map(|group| view(group, names))
        .collect()
}

/// The cause and what to do, for a reader without a shell.
fn in_words(alarm: &AlarmDocument) -> (String, String, Option<Remedy>) {
    let remedy = Code::named(&alarm.code).map(|code| Remedy::of(code, alarm.node, &alarm.facts()));
    // The advice of an app's own alarm is its vendor's.
    let to_do = remedy
        .as_ref()
        .filter(|_| alarm.code != Code::AppAlarm.name())
        .map_or_else(|| alarm.to_do.clone(), |remedy| remedy.to_do(&alarm.to_do));
    (remedy::cause_without_commands(&alarm.cause), to_do, remedy)
}

fn view(group: &[AlarmDocument], names: &Names) -> Option<AlarmView> {
    let (root, others) = group.split_first()?;
    let code = Code::named(&root.code);
    let name = root.node.filter(|_| root.also_on.is_empty()).map(|node| {
        names
            .get(&node)
            .cloned()
            .unwrap_or_else(|| format!("machine {node}"))
    });
    let (cause, to_do, remedy) = in_words(root);
    let (to_do, more) = first_sentence(&to_do);
    let follows = others
        .iter()
        .map(in_words)
        .map(|(cause, to_do, _)| format!("{cause} {to_do}"));
    let is_of_use = code.is_some_and(|code| {
        code.is_of_use()
            || code.is_shared()
            || matches!(
                code,
                Code::AppAlarm | Code::JobsDead | Code::QueueUnattended
            )
    });
    let details = (!is_of_use)
        .then(|| cause.clone())
        .into_iter()
        .chain([more.to_owned()])
        .chain(follows)
        .filter(|text| !text.is_empty());
    let is_critical = group
        .iter()
        .any(|alarm| alarm.severity == Severity::Critical);
    let node = root.node.map(|node| format!("-{node}")).unwrap_or_default();
    Some(AlarmView {
        id: format!("alarm-{}{node}", code.map_or("other", Code::name)),
        kind: if is_critical { "bad" } else { "warn" },
        summary: code.map_or_else(
            || {
                first_sentence(&root.cause)
                    .0
                    .trim_end_matches('.')
                    .to_owned()
            },
            |code| code.summary(name.as_deref()),
        ),
        since: root.since.clone(),
        cause: is_of_use.then(|| Prose::of(&cause)),
        to_do: Prose::of(to_do),
        details: details.map(|text| Prose::of(&text)).collect(),
        help: code.map(help::link),
        remedy,
    })
}

/// The first sentence, and the others.
fn first_sentence(text: &str) -> (&str, &str) {
    let ends = |(at, _): &(usize, &str)| text.split_at(at + 2).1.starts_with(char::is_uppercase);
    text.match_indices(". ")
        .find(ends)
        .map_or((text, ""), |(at, _)| {
            let (first, rest) = text.split_at(at + 1);
            (first, rest.trim_start())
        })
}

#[cfg(test)]
mod tests {
    use super::{first_sentence, of};
    use ringfort_base::id::NodeId;
    use ringfort_observe::alarm::{Alarm, Finding, Subject, fold};
    use ringfort_proto::diagnostics::alarm_code::Code;

    #[test]
    fn a_lost_machine_is_one_sentence_with_the_rest_behind_it() {
        let found = |code, subject, to_do: &str| {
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
        let alarms = fold(vec![
            found(Code::QuorumAtRisk, Subject::Cluster, "Start it."),
            found(
                Code::MemberVanished,
                node,
                "Start it again: on n2, `systemctl start ringfort`. Or replace it.",
            ),
            found(Code::MemberDown, node, "Start it."),
        ]);
        let names = [(NodeId(2), "n2".to_owned())].into();
        let views = of(&alarms, &names);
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
    fn an_address_ends_no_sentence() {
        assert_eq!(
            first_sentence("Look at 10.0.0.3. Then go."),
            ("Look at 10.0.0.3.", "Then go.")
        );
        assert_eq!(first_sentence("Look, e.g. there"), ("Look, e.g. there", ""));
    }
}
