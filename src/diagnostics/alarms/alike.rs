//! Handles alarms that several machines raise at once, in one of two ways:
//! - Alarms that usually have one external cause, such as a wrong token, are merged into one.
//! - Other alarms, such as a slow disk, stay separate. If every machine raises the same one, each
//!   gets a note that suggests a shared cause, which is likelier than independent failures.

use std::collections::{BTreeMap, BTreeSet};

use ringfort_proto::alarm_code::Code;

use crate::alarms::{Alarms, AllAlarms, ReportedAlarm};
use ringfort_base::id::NodeId;
use ringfort_observe::alarm::{Alarm, AlarmDocument, is_same_cause, merge_by_cause};
use ringfort_proto::resource;

/// The note about a shared cause is added only in a cluster of at least this many machines. Two
/// machines may have the same problem by chance.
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

    /// Appends a note that suggests a shared cause to the alarms that every machine raises about
    /// itself. `cluster_wide_codes` decides which alarms qualify.
    pub(super) fn add_cluster_wide_notes(&self, alarms: &mut [Alarm]) {
        let member_ids = self.member_ids();
        let local_node = self.cluster.identity.node;
        let node_if_self_reported = |alarm: &Alarm| {
            alarm
                .node
                .filter(|node| alarm.gossiped_by.unwrap_or(local_node) == *node)
        };
        let codes = cluster_wide_codes(
            &member_ids,
            alarms
                .iter()
                .filter_map(|alarm| Some((alarm.code.name(), node_if_self_reported(alarm)?))),
        );

        for alarm in alarms.iter_mut().filter(|alarm| {
            node_if_self_reported(alarm).is_some() && codes.contains(alarm.code.name())
        }) {
            alarm.cause += &cluster_wide_note(member_ids.len());
            alarm.text = format!("{} {}", alarm.cause, alarm.to_do);
        }
    }

    /// Merges alarms with a shared cause, and names the other affected machines in the text.
    pub(crate) fn merge_shared_alarms(&self, sorted_alarms: Vec<Alarm>) -> Vec<Alarm> {
        let mut alarms = merge_by_cause(sorted_alarms);
        for alarm in alarms
            .iter_mut()
            .filter(|alarm| !alarm.other_nodes.is_empty())
        {
            alarm.cause += &self.describe_other_machines(&alarm.other_nodes);
            alarm.text = format!("{} {}", alarm.cause, alarm.to_do);
        }
        alarms
    }

    /// Returns a sentence that names the other machines that raise a merged alarm. The caller
    /// appends it to the alarm's cause.
    fn describe_other_machines(&self, nodes: &[NodeId]) -> String {
        let names_by_node = self.control.node_names();
        let names: Vec<&str> = nodes
            .iter()
            .filter_map(|node| names_by_node.get(node))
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

    /// Like [`Self::merge_shared_alarms`], for the alarms collected from all nodes. Two alarms with
    /// the same code are merged if both of these hold:
    ///
    /// - The code usually has one cause on all machines ([`Code::has_common_cause`]).
    /// - [`is_same_cause`] finds no difference, such as different tokens or buckets.
    pub(super) fn merge_collected_shared_alarms(&self, all_alarms: &mut AllAlarms) {
        let is_mergeable = |alarm: &AlarmDocument| {
            alarm.node.is_some()
                && alarm.parent_code.is_none()
                && Code::from_name(&alarm.code).is_some_and(Code::has_common_cause)
        };
        let names_all_resources_of = |earlier: &ReportedAlarm, later: &ReportedAlarm| {
            resource::contains_all(
                &earlier.alarm.facts().resources,
                &later.alarm.facts().resources,
            )
        };

        for mut later_alarm in std::mem::take(&mut all_alarms.alarms) {
            let has_same_cause = |earlier_alarm: &&mut ReportedAlarm| {
                earlier_alarm.alarm.code == later_alarm.alarm.code
                    && is_mergeable(&earlier_alarm.alarm)
                    && Code::from_name(&later_alarm.alarm.code).is_some_and(|code| {
                        is_same_cause(
                            code,
                            &earlier_alarm.alarm.facts(),
                            &later_alarm.alarm.facts(),
                        )
                    })
            };
            let earlier_alarm = if is_mergeable(&later_alarm.alarm) {
                all_alarms.alarms.iter_mut().find(has_same_cause)
            } else {
                None
            };
            let Some(earlier_alarm) = earlier_alarm else {
                all_alarms.alarms.push(later_alarm);
                continue;
            };

            // The merged alarm shows the details of only one alarm. Use the details of
            // `later_alarm` if it names a resource that `earlier_alarm` does not.
            if !names_all_resources_of(earlier_alarm, &later_alarm) {
                std::mem::swap(earlier_alarm, &mut later_alarm);
            }
            earlier_alarm.alarm.since = later_alarm
                .alarm
                .since
                .min(earlier_alarm.alarm.since.clone());
            earlier_alarm.alarm.other_nodes.extend(
                later_alarm
                    .alarm
                    .node
                    .into_iter()
                    .chain(later_alarm.alarm.other_nodes),
            );
            earlier_alarm.reported_by.extend(later_alarm.reported_by);
        }

        for ReportedAlarm { alarm, .. } in all_alarms
            .alarms
            .iter_mut()
            .filter(|reported| !reported.alarm.other_nodes.is_empty())
        {
            alarm.cause += &self.describe_other_machines(&alarm.other_nodes);
            alarm.text = format!("{} {}", alarm.cause, alarm.to_do);
        }
    }

    /// Like [`Self::add_cluster_wide_notes`], for the alarms collected from all nodes.
    pub(super) fn add_cluster_wide_notes_to_collected(&self, all_alarms: &mut AllAlarms) {
        let member_ids = self.member_ids();
        let node_if_self_reported = |reported: &ReportedAlarm| {
            reported
                .alarm
                .node
                .filter(|node| reported.reported_by.contains(node))
        };

        let self_reported_codes = all_alarms.alarms.iter().filter_map(|reported| {
            Some((
                reported.alarm.code.as_str(),
                node_if_self_reported(reported)?,
            ))
        });
        let codes: BTreeSet<String> = cluster_wide_codes(&member_ids, self_reported_codes)
            .into_iter()
            .map(ToOwned::to_owned)
            .collect();

        for reported in all_alarms.alarms.iter_mut().filter(|reported| {
            node_if_self_reported(reported).is_some() && codes.contains(&reported.alarm.code)
        }) {
            reported.alarm.cause += &cluster_wide_note(member_ids.len());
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

/// Returns the alarm codes that every node in `member_ids` reports about itself. Includes only
/// codes that could indicate a fault in shared infrastructure.
fn cluster_wide_codes<'c>(
    member_ids: &BTreeSet<NodeId>,
    self_reported_codes: impl Iterator<Item = (&'c str, NodeId)>,
) -> BTreeSet<&'c str> {
    if member_ids.len() < CLUSTER_WIDE_MACHINES_MIN {
        return BTreeSet::new();
    }

    let mut nodes_by_code: BTreeMap<&str, BTreeSet<NodeId>> = BTreeMap::new();
    for (code, node) in self_reported_codes {
        nodes_by_code.entry(code).or_default().insert(node);
    }

    // Skip problems such as a wrong token or a failing mail relay. These affect all machines
    // anyway, so they are no evidence of a shared disk or host.
    nodes_by_code.retain(|code, _| {
        !Code::from_name(code).is_some_and(|code| code.is_about_usage() || code.has_common_cause())
    });
    nodes_by_code
        .into_iter()
        .filter(|(_, nodes)| member_ids.is_subset(nodes))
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
        let member_ids_up_to =
            |machine_count: u64| (1..=machine_count).map(NodeId).collect::<BTreeSet<_>>();
        let self_reported_codes = [
            ("slow_disk", 1),
            ("slow_disk", 3),
            ("starved", 1),
            ("slow_disk", 2),
            ("starved", 2),
            ("starved", 2),
        ];
        let codes_for_cluster_of = |machine_count| {
            cluster_wide_codes(
                &member_ids_up_to(machine_count),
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
