//! Compares the digests of control state that nodes report. A node that is a few commands behind is
//! merely lagging. Two nodes with different state after the same commands have diverged, which must
//! never happen.
//!
//! Digests are comparable only within one release and at one log index. Stored values are not
//! compared here but by anti-entropy, because nodes own different partitions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::checksum;
use ringfort_proto::cluster::member::message::Digests;

/// How a node compares with the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Verdict")]
pub enum AgreementVerdict {
    Same,
    /// The node has not yet applied all commands that another node has.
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "StatePart")]
pub enum Part {
    /// The control state differs, so the histories have diverged.
    Control,
    Layout,
    /// The nodes disagree on which members are up. This is transient, unless the network connects
    /// only some pairs of nodes.
    Members,
    /// A partition differs from another owner's copy, and is being repaired.
    Data,
}

impl Part {
    /// All variants, in the order of the API document.
    pub const ALL: [Self; 4] = [Self::Control, Self::Layout, Self::Members, Self::Data];
}

/// What a node reports about its own state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeClaim<'a> {
    /// The node's release. Another release may store the same state in another form.
    pub release: &'a str,
    /// The index of the last control command that the node has applied.
    pub applied: u64,
    /// The digests of the node's state. They may have been computed at a slightly lower index than
    /// `applied`.
    pub digests: Digests,
}

/// The result of comparing one node with the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    pub verdict: AgreementVerdict,
    pub differs_in: Vec<Part>,
    /// The number of commands that another node has applied and this node has not.
    pub behind: u64,
}

/// Hashes `value`, which must serialize to the same bytes on every node.
pub fn digest(value: &impl Serialize) -> u64 {
    let bytes = postcard::to_vec(value).unwrap_or_else(|error| {
        // Only a type that postcard cannot represent fails here, and any test would find that bug.
        unreachable!("what is digested must be representable: {error}")
    });
    checksum::sha256_u64(&[&bytes])
}

/// Compares each node with the others. An element of `claims` is `None` if the node has not
/// reported recently.
pub fn classify(claims: &[Option<NodeClaim<'_>>]) -> Vec<Comparison> {
    let applied_max = claims
        .iter()
        .flatten()
        .map(|claim| claim.applied)
        .max()
        .unwrap_or(0);

    claims
        .iter()
        .map(|claim| match claim {
            None => Comparison {
                verdict: AgreementVerdict::Silent,
                differs_in: Vec::new(),
                behind: 0,
            },
            Some(claim) => {
                compare_with_peers(claim, claims, applied_max.saturating_sub(claim.applied))
            }
        })
        .collect()
}

fn compare_with_peers(
    claim: &NodeClaim<'_>,
    claims: &[Option<NodeClaim<'_>>],
    behind: u64,
) -> Comparison {
    let is_different = |part: Part| match part {
        Part::Control => lacks_majority(claim, claims, |digests| digests.control),
        Part::Layout => lacks_majority(claim, claims, |digests| digests.layout),
        Part::Members => lacks_majority(claim, claims, |digests| digests.members),
        Part::Data => claim.digests.differing > 0,
    };
    let differs_in: Vec<Part> = Part::ALL
        .into_iter()
        .filter(|part| is_different(*part))
        .collect();

    let has_diverged = differs_in
        .iter()
        .any(|part| matches!(part, Part::Control | Part::Layout));
    let verdict = match (has_diverged, behind, differs_in.is_empty()) {
        (true, ..) => AgreementVerdict::Differs,
        (false, 1.., _) => AgreementVerdict::Behind,
        (false, 0, false) => AgreementVerdict::Differs,
        (false, 0, true) => AgreementVerdict::Same,
    };
    Comparison {
        verdict,
        differs_in,
        behind,
    }
}

/// Whether at most half of the comparable nodes share the digest of `claim`. If there are only two
/// nodes and they differ, both lack a majority.
fn lacks_majority(
    claim: &NodeClaim<'_>,
    claims: &[Option<NodeClaim<'_>>],
    select_digest: impl Fn(&Digests) -> u64,
) -> bool {
    let is_comparable = |other: &&NodeClaim<'_>| {
        other.release == claim.release && other.digests.applied == claim.digests.applied
    };
    let peers = claims.iter().flatten().filter(is_comparable);

    let mut agreeing_count = 0;
    let mut compared_count = 0;
    for other in peers {
        compared_count += 1;
        agreeing_count +=
            usize::from(select_digest(&other.digests) == select_digest(&claim.digests));
    }
    agreeing_count < compared_count && agreeing_count * 2 <= compared_count
}

#[cfg(test)]
mod tests {
    use super::{AgreementVerdict, NodeClaim, Part, classify, digest};
    use ringfort_proto::cluster::member::message::Digests;

    fn claim(applied: u64, control: u64) -> NodeClaim<'static> {
        let digests = Digests {
            applied,
            control,
            layout: control,
            ..Digests::default()
        };
        NodeClaim {
            release: "1.1.0",
            applied,
            digests,
        }
    }

    fn verdicts(claims: &[Option<NodeClaim<'_>>]) -> Vec<AgreementVerdict> {
        classify(claims)
            .into_iter()
            .map(|comparison| comparison.verdict)
            .collect()
    }

    #[test]
    fn nodes_with_equal_digests_at_the_same_index_agree() {
        assert_eq!(
            verdicts(&[Some(claim(7, 1)), Some(claim(7, 1)), Some(claim(7, 1))]),
            [AgreementVerdict::Same; 3]
        );
        assert_eq!(
            verdicts(&[Some(claim(7, 1))]),
            [AgreementVerdict::Same],
            "alone"
        );
        assert!(classify(&[]).is_empty());
    }

    #[test]
    fn a_node_with_another_digest_at_the_same_index_differs() {
        let comparisons = classify(&[Some(claim(7, 1)), Some(claim(7, 2)), Some(claim(7, 1))]);
        let differs_in: Vec<_> = comparisons
            .iter()
            .map(|comparison| comparison.differs_in.as_slice())
            .collect();
        assert_eq!(
            differs_in,
            [&[][..], &[Part::Control, Part::Layout], &[]],
            "the one that most do not agree with"
        );
        assert_eq!(comparisons[1].verdict, AgreementVerdict::Differs);
        assert_eq!(
            verdicts(&[Some(claim(7, 1)), Some(claim(7, 2))]),
            [AgreementVerdict::Differs; 2],
            "nobody knows which is right"
        );
    }

    #[test]
    fn a_node_at_a_lower_index_is_behind_and_not_compared() {
        let comparisons = classify(&[Some(claim(7, 1)), Some(claim(4, 2)), None]);
        assert_eq!(
            comparisons
                .iter()
                .map(|comparison| comparison.behind)
                .collect::<Vec<_>>(),
            [0, 3, 0]
        );
        assert_eq!(comparisons[1].verdict, AgreementVerdict::Behind);
        // This node has applied command 7, but its digests are still those of command 4.
        let with_stale_digests = NodeClaim {
            applied: 7,
            ..claim(4, 2)
        };
        assert_eq!(
            verdicts(&[Some(claim(7, 1)), Some(with_stale_digests)]),
            [AgreementVerdict::Same; 2]
        );
    }

    #[test]
    fn a_node_without_a_recent_report_is_silent() {
        assert_eq!(
            verdicts(&[Some(claim(7, 1)), None]),
            [AgreementVerdict::Same, AgreementVerdict::Silent]
        );
    }

    #[test]
    fn digests_of_different_releases_are_not_compared() {
        let newer_release = NodeClaim {
            release: "1.2.0",
            ..claim(7, 2)
        };
        assert_eq!(
            verdicts(&[Some(claim(7, 1)), Some(newer_release)]),
            [AgreementVerdict::Same; 2]
        );
    }

    #[test]
    fn differences_in_members_and_in_data_are_reported_separately() {
        let mut first_claim = claim(7, 1);
        let mut second_claim = claim(7, 1);
        (first_claim.digests.members, second_claim.digests.differing) = (9, 1);
        let comparisons = classify(&[Some(claim(7, 1)), Some(first_claim), Some(second_claim)]);
        assert_eq!(
            [&comparisons[1].differs_in[..], &comparisons[2].differs_in],
            [&[Part::Members][..], &[Part::Data]]
        );
        assert_eq!(comparisons[0].verdict, AgreementVerdict::Same);
        // Stored data is not compared, because the nodes own different partitions.
        (first_claim, second_claim) = (claim(7, 1), claim(7, 1));
        (first_claim.digests.data, second_claim.digests.data) = (Some(1), Some(2));
        assert_eq!(
            verdicts(&[Some(first_claim), Some(second_claim)]),
            [AgreementVerdict::Same; 2]
        );
    }

    #[test]
    fn a_digest_depends_only_on_the_value() {
        assert_eq!(digest(&(1_u8, "a")), digest(&(1_u8, "a")));
        assert_ne!(digest(&(1_u8, "a")), digest(&(2_u8, "a")));
    }
}
