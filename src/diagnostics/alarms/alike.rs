//! Handles alarms that several machines raise at once. Alarms that usually have one external cause
//! are merged into a single alarm. Any other alarm that all machines raise gets a note, because a
//! shared cause is then likelier than independent failures.

use std::collections::{BTreeMap, BTreeSet};

use ringfort_proto::alarm_code::Code;

use crate::alarms::{Alarms, AllAlarms, ReportedAlarm};
use ringfort_base::id::NodeId;
use ringfort_observe::alarm::{Alarm, AlarmDocument, is_same_cause, merge_shared};
use ringfort_proto::resource;

/// The minimum cluster size for suggesting a shared cause. Two machines may have the same problem
/// by chance.
const CLUSTER_WIDE_MACHINES_MIN: usize = 3;

impl Alarms {
    fn member_ids(&self) -> BTreeSet<NodeId> {
        let state = self.control.state();
        state
            .members
            .keys()
            .filter(|node| state.member(**node).is_some())
            .copied()
            .collect()
    }

    /// Adds a note to each alarm that every machine raises about itself.
    pub(super) fn add_cluster_wide_notes(&self, alarms: &mut [Alarm]) {
        let machines = self.member_ids();
        let me = self.cluster.identity.node;
        let node_if_self_reported = |alarm: &Alarm| {
            alarm
                .node
                .filter(|node| alarm.gossiped_by.unwrap_or(me) == *node)
        };
        let codes = cluster_wide_codes(
            &machines,
            alarms
                .iter()
                .filter_map(|alarm| Some((alarm.code.name(), node_if_self_reported(alarm)?))),
        );

        for alarm in alarms.iter_mut().filter(|alarm| {
            node_if_self_reported(alarm).is_some() && codes.contains(alarm.code.name())
        }) {
            alarm.cause += &cluster_wide_note(machines.len());
            alarm.text = format!("{} {}", alarm.cause, alarm.to_do);
        }
    }

    /// Merges alarms with a shared cause, and names the other affected machines in the text.
    pub(crate) fn merge_shared_alarms(&self, sorted_alarms: Vec<Alarm>) -> Vec<Alarm> {
        let mut alarms = merge_shared(sorted_alarms);
        for alarm in alarms.iter_mut().filter(|alarm| !alarm.also_on.is_empty()) {
            alarm.cause += &self.describe_other_machines(&alarm.also_on);
            alarm.text = format!("{} {}", alarm.cause, alarm.to_do);
        }
        alarms
    }

    /// Names the other machines that raise a merged alarm, in a sentence to append to the alarm's
    /// cause.
    fn describe_other_machines(&self, nodes: &[NodeId]) -> String {
        let names = self.control.node_names();
        let names: Vec<&str> = nodes
            .iter()
            .filter_map(|node| names.get(node))
            .map(String::as_str)
            .collect();

        if names.is_empty() {
            String::new()
        } else {
            format!(
                " This alarm is also raised on {}; the details are of one machine.",
                names.join(", ")
            )
        }
    }

    /// Merges those alarms from all nodes that have the same code, if that code usually has one
    /// cause for all machines ([`Code::has_common_cause`]). Two alarms stay separate if each names a
    /// resource, such as a token or bucket, that the other does not.
    pub(super) fn merge_collected_shared_alarms(&self, all_alarms: &mut AllAlarms) {
        let is_shared = |alarm: &AlarmDocument| {
            alarm.node.is_some()
                && alarm.follows_from.is_none()
                && Code::from_name(&alarm.code).is_some_and(Code::has_common_cause)
        };
        let names_all_resources_of = |merged: &ReportedAlarm, candidate: &ReportedAlarm| {
            resource::contains_all(
                &merged.alarm.facts().resources,
                &candidate.alarm.facts().resources,
            )
        };

        for mut reported in std::mem::take(&mut all_alarms.alarms) {
            let has_same_cause = |earlier_alarm: &&mut ReportedAlarm| {
                earlier_alarm.alarm.code == reported.alarm.code
                    && is_shared(&earlier_alarm.alarm)
                    && Code::from_name(&reported.alarm.code).is_some_and(|code| {
                        is_same_cause(code, &earlier_alarm.alarm.facts(), &reported.alarm.facts())
                    })
            };
            let earlier_alarm = if is_shared(&reported.alarm) {
                all_alarms.alarms.iter_mut().find(has_same_cause)
            } else {
                None
            };
            let Some(earlier_alarm) = earlier_alarm else {
                all_alarms.alarms.push(reported);
                continue;
            };

            // Keep the details of the earlier alarm only if it names all resources of the later
            // alarm.
            if !names_all_resources_of(earlier_alarm, &reported) {
                std::mem::swap(earlier_alarm, &mut reported);
            }
            earlier_alarm.alarm.since = reported.alarm.since.min(earlier_alarm.alarm.since.clone());
            earlier_alarm.alarm.also_on.extend(
                reported
                    .alarm
                    .node
                    .into_iter()
                    .chain(reported.alarm.also_on),
            );
            earlier_alarm.told_by.extend(reported.told_by);
        }

        for ReportedAlarm { alarm, .. } in all_alarms
            .alarms
            .iter_mut()
            .filter(|reported| !reported.alarm.also_on.is_empty())
        {
            alarm.cause += &self.describe_other_machines(&alarm.also_on);
            alarm.text = format!("{} {}", alarm.cause, alarm.to_do);
        }
    }

    /// Like [`Self::add_cluster_wide_notes`], for the alarms collected from all nodes.
    pub(super) fn add_cluster_wide_notes_to_collected(&self, all_alarms: &mut AllAlarms) {
        let machines = self.member_ids();
        let node_if_self_reported = |reported: &ReportedAlarm| {
            reported
                .alarm
                .node
                .filter(|node| reported.told_by.contains(node))
        };

        let self_reported_codes = all_alarms.alarms.iter().filter_map(|reported| {
            Some((
                reported.alarm.code.as_str(),
                node_if_self_reported(reported)?,
            ))
        });
        let codes: BTreeSet<String> = cluster_wide_codes(&machines, self_reported_codes)
            .into_iter()
            .map(ToOwned::to_owned)
            .collect();

        for reported in all_alarms.alarms.iter_mut().filter(|reported| {
            node_if_self_reported(reported).is_some() && codes.contains(&reported.alarm.code)
        }) {
            reported.alarm.cause += &cluster_wide_note(machines.len());
            reported.alarm.text = format!("{} {}", reported.alarm.cause, reported.alarm.to_do);
        }
    }
}

fn cluster_wide_note(machine_count: usize) -> String {
    format!(
        " All {machine_count} machines have this problem. Check first what they share, such as storage, a host, a network, \
         or a job that runs on all of them at the same time."
    )
}

/// The codes that each of `machines` reports about itself.
fn cluster_wide_codes<'c>(
    machines: &BTreeSet<NodeId>,
    self_reported_codes: impl Iterator<Item = (&'c str, NodeId)>,
) -> BTreeSet<&'c str> {
    if machines.len() < CLUSTER_WIDE_MACHINES_MIN {
        return BTreeSet::new();
    }

    let mut nodes_by_code: BTreeMap<&str, BTreeSet<NodeId>> = BTreeMap::new();
    for (code, node) in self_reported_codes {
        nodes_by_code.entry(code).or_default().insert(node);
    }

    // Skip problems such as a wrong token or mail relay. They affect all machines anyway, and do
    // not point to a shared disk or host.
    nodes_by_code.retain(|code, _| {
        !Code::from_name(code).is_some_and(|code| code.is_about_usage() || code.has_common_cause())
    });
    nodes_by_code
        .into_iter()
        .filter(|(_, nodes)| machines.is_subset(nodes))
        .map(|(code, _)| code)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::cluster_wide_codes;
    use ringfort_base::id::NodeId;

    #[test]
    fn only_codes_that_all_machines_report_are_cluster_wide() {
        let machines = |count: u64| (1..=count).map(NodeId).collect::<BTreeSet<_>>();
        let self_reported_codes = [
            ("slow_disk", 1),
            ("slow_disk", 3),
            ("starved", 1),
            ("slow_disk", 2),
            ("starved", 2),
            ("starved", 2),
        ];
        let codes_for_cluster_of = |count| {
            cluster_wide_codes(
                &machines(count),
                self_reported_codes
                    .into_iter()
                    .map(|(code, node)| (code, NodeId(node))),
            )
        };
        assert_eq!(codes_for_cluster_of(3), BTreeSet::from(["slow_disk"]));
        assert!(
            codes_for_cluster_of(4).is_empty(),
            "one machine is alike to nobody"
        );
        assert!(
            codes_for_cluster_of(1).is_empty(),
            "one machine is alike to nobody"
        );
    }
}
