//! Checks that all nodes agree on the control state: the cluster's metadata, which Raft replicates
//! as a log of commands. Each node reports digests (hashes) of its state. A node that is a few
//! commands behind is merely lagging. Two nodes with different state after the same commands have
//! diverged, which must never happen.
//!
//! Two digests are comparable only if they come from the same release and the same log index.
//! Digests of user data are not compared here, because nodes own different partitions. Anti-entropy
//! compares those.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::checksum;
use ringfort_proto::cluster::member::message::StateDigests;

/// How a node compares with the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Verdict")]
pub enum AgreementVerdict {
    Same,
    /// Another node has applied commands that this node has not applied yet.
    Behind,
    /// The node differs from the others in some part of its state.
    Differs,
    /// The node has sent no recent report.
    Silent,
}

impl AgreementVerdict {
    /// All variants, in the order of the API document.
    pub const ALL: [Self; 4] = [Self::Same, Self::Behind, Self::Differs, Self::Silent];
}

/// A part of a node's state that can differ from the other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "StatePart")]
pub enum Part {
    /// The cluster's metadata differs, so the nodes' Raft logs have diverged.
    Control,
    /// The assignment of partitions to nodes differs.
    Layout,
    /// The nodes disagree on which members are up. This is transient, unless the network connects
    /// only some pairs of nodes.
    Members,
    /// This node's replica of a partition differs from another node's, and is being repaired.
    Data,
}

impl Part {
    /// All variants, in the order of the API document.
    pub const ALL: [Self; 4] = [Self::Control, Self::Layout, Self::Members, Self::Data];
}

/// What a node reports about its own state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeStateReport<'a> {
    /// The node's release. Another release may store the same state in another form.
    pub release: &'a str,
    /// The index of the last control command that the node has applied.
    pub applied_index: u64,
    /// The digests of the node's state. They may be a few commands older than `applied_index`.
    pub digests: StateDigests,
}

/// The result of comparing one node with the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    pub verdict: AgreementVerdict,
    pub differing_parts: Vec<Part>,
    /// The number of commands that another node has applied and this node has not.
    pub commands_behind: u64,
}

/// Hashes `value`, which must serialize to the same bytes on every node.
pub fn digest(value: &impl Serialize) -> u64 {
    let bytes = postcard::to_vec(value).unwrap_or_else(|error| {
        // Serialization fails only if postcard cannot represent the type. Such a type would fail
        // for every value, so the tests would catch it.
        unreachable!("what is digested must be representable: {error}")
    });
    checksum::sha256_u64(&[&bytes])
}

/// Compares each node with the others. An element of `reports` is `None` if the node has not
/// reported recently.
pub fn compare_nodes(reports: &[Option<NodeStateReport<'_>>]) -> Vec<Comparison> {
    let highest_applied_index = reports
        .iter()
        .flatten()
        .map(|report| report.applied_index)
        .max()
        .unwrap_or(0);

    reports
        .iter()
        .map(|report| match report {
            None => Comparison {
                verdict: AgreementVerdict::Silent,
                differing_parts: Vec::new(),
                commands_behind: 0,
            },
            Some(report) => compare_with_peers(
                report,
                reports,
                highest_applied_index.saturating_sub(report.applied_index),
            ),
        })
        .collect()
}

fn compare_with_peers(
    report: &NodeStateReport<'_>,
    reports: &[Option<NodeStateReport<'_>>],
    commands_behind: u64,
) -> Comparison {
    let is_different = |part: Part| match part {
        Part::Control => lacks_majority(report, reports, |digests| digests.control_digest),
        Part::Layout => lacks_majority(report, reports, |digests| digests.layout_digest),
        Part::Members => lacks_majority(report, reports, |digests| digests.members_digest),
        Part::Data => report.digests.differing_copy_count > 0,
    };
    let differing_parts: Vec<Part> = Part::ALL
        .into_iter()
        .filter(|part| is_different(*part))
        .collect();

    let has_diverged = differing_parts
        .iter()
        .any(|part| matches!(part, Part::Control | Part::Layout));
    let verdict = match (has_diverged, commands_behind, differing_parts.is_empty()) {
        (true, ..) => AgreementVerdict::Differs,
        (false, 1.., _) => AgreementVerdict::Behind,
        (false, 0, false) => AgreementVerdict::Differs,
        (false, 0, true) => AgreementVerdict::Same,
    };
    Comparison {
        verdict,
        differing_parts,
        commands_behind,
    }
}

/// Whether the digest of `report` lacks a strict majority among the comparable nodes, which are
/// those with the same release and log index. If only two nodes are comparable and they differ,
/// both lack a majority.
fn lacks_majority(
    report: &NodeStateReport<'_>,
    reports: &[Option<NodeStateReport<'_>>],
    select_digest: impl Fn(&StateDigests) -> u64,
) -> bool {
    let is_comparable = |other_report: &&NodeStateReport<'_>| {
        other_report.release == report.release
            && other_report.digests.applied_index == report.digests.applied_index
    };
    let comparable_reports = reports.iter().flatten().filter(is_comparable);

    let mut agreeing_count = 0;
    let mut compared_count = 0;
    for other_report in comparable_reports {
        compared_count += 1;
        agreeing_count +=
            usize::from(select_digest(&other_report.digests) == select_digest(&report.digests));
    }
    agreeing_count < compared_count && agreeing_count * 2 <= compared_count
}

#[cfg(test)]
mod tests {
    use super::{AgreementVerdict, NodeStateReport, Part, compare_nodes, digest};
    use ringfort_proto::cluster::member::message::StateDigests;

    fn report(applied_index: u64, control_digest: u64) -> NodeStateReport<'static> {
        let digests = StateDigests {
            applied_index,
            control_digest,
            layout_digest: control_digest,
            ..StateDigests::default()
        };
        NodeStateReport {
            release: "1.1.0",
            applied_index,
            digests,
        }
    }

    fn verdicts(reports: &[Option<NodeStateReport<'_>>]) -> Vec<AgreementVerdict> {
        compare_nodes(reports)
            .into_iter()
            .map(|comparison| comparison.verdict)
            .collect()
    }

    #[test]
    fn nodes_with_equal_digests_at_the_same_index_agree() {
        assert_eq!(
            verdicts(&[Some(report(7, 1)), Some(report(7, 1)), Some(report(7, 1))]),
            [AgreementVerdict::Same; 3]
        );
        assert_eq!(
            verdicts(&[Some(report(7, 1))]),
            [AgreementVerdict::Same],
            "alone"
        );
        assert!(compare_nodes(&[]).is_empty());
    }

    #[test]
    fn a_node_with_a_minority_digest_at_the_same_index_differs() {
        let comparisons =
            compare_nodes(&[Some(report(7, 1)), Some(report(7, 2)), Some(report(7, 1))]);
        let differing_parts_by_node: Vec<_> = comparisons
            .iter()
            .map(|comparison| comparison.differing_parts.as_slice())
            .collect();
        assert_eq!(
            differing_parts_by_node,
            [&[][..], &[Part::Control, Part::Layout], &[]],
            "the one that most do not agree with"
        );
        assert_eq!(comparisons[1].verdict, AgreementVerdict::Differs);
        assert_eq!(
            verdicts(&[Some(report(7, 1)), Some(report(7, 2))]),
            [AgreementVerdict::Differs; 2],
            "nobody knows which is right"
        );
    }

    #[test]
    fn a_node_at_a_lower_index_is_behind_and_not_compared() {
        let comparisons = compare_nodes(&[Some(report(7, 1)), Some(report(4, 2)), None]);
        assert_eq!(
            comparisons
                .iter()
                .map(|comparison| comparison.commands_behind)
                .collect::<Vec<_>>(),
            [0, 3, 0]
        );
        assert_eq!(comparisons[1].verdict, AgreementVerdict::Behind);
        // This node has applied command 7, but computed its digests after command 4.
        let stale_digest_report = NodeStateReport {
            applied_index: 7,
            ..report(4, 2)
        };
        assert_eq!(
            verdicts(&[Some(report(7, 1)), Some(stale_digest_report)]),
            [AgreementVerdict::Same; 2]
        );
    }

    #[test]
    fn a_node_without_a_recent_report_is_silent() {
        assert_eq!(
            verdicts(&[Some(report(7, 1)), None]),
            [AgreementVerdict::Same, AgreementVerdict::Silent]
        );
    }

    #[test]
    fn digests_of_different_releases_are_not_compared() {
        let newer_release_report = NodeStateReport {
            release: "1.2.0",
            ..report(7, 2)
        };
        assert_eq!(
            verdicts(&[Some(report(7, 1)), Some(newer_release_report)]),
            [AgreementVerdict::Same; 2]
        );
    }

    #[test]
    fn differences_in_members_and_in_data_are_reported_separately() {
        let mut first_report = report(7, 1);
        let mut second_report = report(7, 1);
        (
            first_report.digests.members_digest,
            second_report.digests.differing_copy_count,
        ) = (9, 1);
        let comparisons =
            compare_nodes(&[Some(report(7, 1)), Some(first_report), Some(second_report)]);
        assert_eq!(
            [
                &comparisons[1].differing_parts[..],
                &comparisons[2].differing_parts
            ],
            [&[Part::Members][..], &[Part::Data]]
        );
        assert_eq!(comparisons[0].verdict, AgreementVerdict::Same);
        // Stored data is not compared, because the nodes own different partitions.
        (first_report, second_report) = (report(7, 1), report(7, 1));
        (
            first_report.digests.data_digest,
            second_report.digests.data_digest,
        ) = (Some(1), Some(2));
        assert_eq!(
            verdicts(&[Some(first_report), Some(second_report)]),
            [AgreementVerdict::Same; 2]
        );
    }

    #[test]
    fn a_digest_depends_only_on_the_value() {
        assert_eq!(digest(&(1_u8, "a")), digest(&(1_u8, "a")));
        assert_ne!(digest(&(1_u8, "a")), digest(&(2_u8, "a")));
    }
}
