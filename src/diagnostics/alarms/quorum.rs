//! Raises alarms if too few nodes are up for a quorum. Reads and writes need a quorum of a
//! partition's replicas. Changes to the cluster's configuration need a quorum of the Raft group's
//! voters.
//!
//! Also raises alarms if the Raft group has no leader, or if Raft logs have diverged.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::alarms::Alarms;
use ringfort_base::id::NodeId;
use ringfort_base::limits::FIRST_CONTACT_GRACE;
use ringfort_base::time::{MonotonicTime, millis};
use ringfort_observe::alarm::Finding;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::ring::survives::{LimitingQuorum, Margin};
use ringfort_proto::control::State;
use ringfort_runtime::cluster::status::failure_margin;

/// The maximum number of machines or buckets that one alarm names, so that the list stays short.
const ALARM_NAMES_MAX: usize = 5;
/// How long the Raft group may lack a leader before the alarm is raised. An election takes far less
/// time, even if a node starts with a damaged journal.
const NO_LEADER_GRACE: Duration = Duration::from_secs(20);

impl Alarms {
    pub(super) fn quorum_findings(&self, state: &State) -> Vec<Finding> {
        let voters = self.control.raft.voters().into_iter().collect();
        let mut findings = voter_findings(state, &voters, &self.cluster.live_nodes());
        findings.extend(replica_finding(state, &self.cluster.reachable_nodes()));

        // Delay the alarms if this node has just started and has not yet reached some peers. Those
        // peers may be starting too.
        let now_ms = MonotonicTime::now().as_millis();
        if self
            .cluster
            .peer_status()
            .values()
            .any(|peer| peer.may_be_starting(now_ms))
        {
            for finding in &mut findings {
                finding.raise_delay_ms = millis(FIRST_CONTACT_GRACE);
            }
        }

        // Do not report a missing leader if a lost majority of voters or a diverged Raft log
        // already explains it.
        let has_known_cause = findings
            .iter()
            .any(|finding| finding.key.code == Code::NoControl);
        let has_known_cause = has_known_cause || !self.control.raft.divergences().is_empty();
        if !has_known_cause
            && self.control.contact_age_if_stale().is_some()
            && self.control.check_membership().is_ok()
        {
            findings.push(no_leader_finding());
        }
        findings
    }

    /// Reports that this node's Raft log has diverged from the logs of some peers, or that the logs
    /// cannot be compared.
    pub(super) fn divergence_finding(&self) -> Option<Finding> {
        let divergences = self.control.raft.divergences();
        let first_disputed_bucket = divergences
            .values()
            .map(|divergence| divergence.first_disputed_bucket)
            .min()?;
        let state = self.control.state();
        let peers_text = format_node_list(&state, &divergences.into_keys().collect::<Vec<_>>());

        let Some(first_disputed_bucket_id) = first_disputed_bucket else {
            let cause = format!(
                "It has been away for so many changes of the leader that its history cannot be compared with that of \
                 {peers_text}. It takes no changes from there."
            );
            let advice = "Stop it, `ringfort remove` it, and let it join again with an empty data directory. Writes that \
                only this machine has are lost.";
            return Some(self.local_finding(Code::ControlDiverged, cause, advice));
        };

        let disputed_bucket_names = state.bucket_names_from_number(first_disputed_bucket_id);
        let quoted_names: Vec<String> = disputed_bucket_names
            .iter()
            .take(ALARM_NAMES_MAX)
            .map(|name| format!("`{name}`"))
            .collect();
        let cause = format!(
            "Its buckets, users and settings have another history than those of {peers_text}, as after machines were put back \
             from older disks. The two are not merged and exchange no data. Buckets that were created here since: {}{}.",
            if quoted_names.is_empty() {
                "none".to_owned()
            } else {
                quoted_names.join(", ")
            },
            if disputed_bucket_names.len() > quoted_names.len() {
                " and more"
            } else {
                ""
            },
        );
        let advice = "Stop one machine whose history is to stay, and run `ringfort recover control` there while the others \
            run. The other history's changes are lost, and so are its new buckets with their data; the command lists them \
            first.";
        Some(self.local_finding(Code::ControlDiverged, cause, advice))
    }
}

fn no_leader_finding() -> Finding {
    let cause = "Enough of the machines that decide on settings are up, but this machine reaches no leader among them, so \
        buckets, users and machines cannot be changed here. A machine whose control journal has lost entries votes \
        again only after the others have elected a leader.";
    let advice = "Start any machine that is down, and see the alarms about links. If none applies, stop one machine, an \
        undamaged one if there is one, and run `ringfort recover control` there while the others run.";
    let finding = Finding::of_cluster(Code::NoControl, cause.to_owned(), advice);
    Finding {
        raise_delay_ms: millis(NO_LEADER_GRACE),
        ..finding
    }
}

/// Returns a finding for each Raft voter that is down. Adds one more finding if the live voters are
/// no longer a majority.
fn voter_findings(
    state: &State,
    voters: &BTreeSet<NodeId>,
    live_nodes: &BTreeSet<NodeId>,
) -> Vec<Finding> {
    let missing_voters: Vec<NodeId> = voters.difference(live_nodes).copied().collect();
    let mut findings = Vec::new();
    if 2 * missing_voters.len() >= voters.len() {
        let cause = format!(
            "{} of the {} machines that decide on settings are missing ({}), so buckets, users and machines cannot be \
             changed. This alone does not stop devices from reading and writing.",
            missing_voters.len(),
            voters.len(),
            format_node_list(state, &missing_voters)
        );
        let advice = "Start the missing machines. If they run but have new addresses, run `ringfort members find \
            ADDRESS...`. Only if they will never come back, run `ringfort recover control`.";
        findings.push(Finding::of_cluster(Code::NoControl, cause, advice));
    }

    for voter in &missing_voters {
        let cause = format!(
            "{} is missing. It is one of the machines that decide on settings.",
            capitalized_node_label(state, *voter)
        );
        let advice = "Start it again. If there are enough machines, another one takes over this task by itself.";
        findings.push(Finding::of_node(Code::VoterLost, *voter, cause, advice));
    }
    findings
}

/// Reports that some partition has too few replicas on `reachable_nodes` for a quorum, or would
/// have too few after one more failure.
fn replica_finding(state: &State, reachable_nodes: &BTreeSet<NodeId>) -> Option<Finding> {
    let Margin {
        tolerated_failures,
        limiting_quorum,
    } = failure_margin(state, reachable_nodes)?;
    let LimitingQuorum {
        partition,
        live_owner_count: available_copies,
        required_count: needed_copies,
        ..
    } = limiting_quorum;
    let partition_owners = &state.layout.assignment(partition).read_list().owners;
    let missing_owners: Vec<NodeId> = partition_owners
        .iter()
        .filter(|owner| !reachable_nodes.contains(owner))
        .copied()
        .collect();

    // In the messages below, "some" or "the" follows `leading_clause`. If that clause is empty, the
    // word starts the sentence and must be capitalized.
    let (leading_clause, word_some, word_the) = match missing_owners.as_slice() {
        [] => (String::new(), "Some", "The"),
        [_] => (
            format!(
                "While {} is missing, ",
                format_node_list(state, &missing_owners)
            ),
            "some",
            "the",
        ),
        _ => (
            format!(
                "While {} are missing, ",
                format_node_list(state, &missing_owners)
            ),
            "some",
            "the",
        ),
    };
    let (data_safety_note, advice) = if missing_owners.iter().any(|owner| state.was_removed(*owner))
    {
        (
            "",
            "A recovery has excluded these machines. Give up their copies with `ringfort remove NAME --accept-loss`.",
        )
    } else if partition_owners
        .iter()
        .any(|owner| state.layout.is_lost(*owner))
    {
        (
            "",
            "Start any machine that is down, and see the alarm `recovering`.",
        )
    } else {
        (
            " Confirmed writes are safe on their disks.",
            "Start the machines that are down, or repair the network to them.",
        )
    };

    if tolerated_failures.is_none() {
        let cause = format!(
            "{leading_clause}{word_some} requests are refused with 503 `no_quorum`. For example, part {partition} of the data needs \
             {needed_copies} complete copies and has only {available_copies}.{data_safety_note}"
        );
        return Some(Finding::of_cluster(Code::NoQuorum, cause, advice));
    }

    // Warn if one more failure would break a quorum. Skip the warning if the cluster tolerates no
    // failure even with all nodes up. Such a cluster has no redundancy by configuration, and the
    // web console's status badge already shows that.
    let all_members = state.members.keys().copied().collect();
    if tolerated_failures == Some(0)
        && failure_margin(state, &all_members)
            .is_some_and(|margin| margin.tolerated_failures > Some(0))
    {
        let cause = format!(
            "{leading_clause}{word_the} failure of one more machine would stop some requests. Some data has no spare copy on the \
             machines that are up. Nothing is lost."
        );
        return Some(Finding::of_cluster(Code::QuorumAtRisk, cause, advice));
    }
    None
}

/// Returns the phrase that names a node in alarms ("Machine ..."), capitalized for the start of a
/// sentence.
pub(super) fn capitalized_node_label(state: &State, node: NodeId) -> String {
    state.machine_label(node).replacen('m', "M", 1)
}

/// Names the first few nodes, for use in the middle of a sentence.
fn format_node_list(state: &State, nodes: &[NodeId]) -> String {
    let names = nodes
        .iter()
        .take(ALARM_NAMES_MAX)
        .map(|node| state.machine_label(*node));
    let names = names.collect::<Vec<_>>().join(", ");
    match nodes.len().saturating_sub(ALARM_NAMES_MAX) {
        0 => names,
        omitted_count => format!("{names} and {omitted_count} more"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{format_node_list, voter_findings};
    use ringfort_base::id::NodeId;
    use ringfort_proto::alarm_code::Code;
    use ringfort_proto::control::State;

    #[test]
    fn node_list_names_the_first_five_and_counts_the_rest() {
        let nodes = |ids: std::ops::RangeInclusive<u64>| ids.map(NodeId).collect::<Vec<_>>();
        let state = State::default();
        assert_eq!(
            format_node_list(&state, &nodes(2..=3)),
            "machine 2, machine 3"
        );
        assert_eq!(
            format_node_list(&state, &nodes(1..=8)),
            "machine 1, machine 2, machine 3, machine 4, machine 5 and 3 more"
        );
    }

    #[test]
    fn the_raft_group_needs_more_than_half_of_its_voters() {
        let node_set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let codes_with_live_nodes = |live_ids: &[u64]| {
            let findings = voter_findings(
                &State::default(),
                &node_set(&[1, 2, 3]),
                &node_set(live_ids),
            );
            findings
                .iter()
                .map(|finding| finding.key.code)
                .collect::<Vec<_>>()
        };
        assert_eq!(codes_with_live_nodes(&[1, 2, 3]), []);
        assert_eq!(codes_with_live_nodes(&[1, 2]), [Code::VoterLost]);
        assert_eq!(
            codes_with_live_nodes(&[1]),
            [Code::NoControl, Code::VoterLost, Code::VoterLost]
        );
    }
}
