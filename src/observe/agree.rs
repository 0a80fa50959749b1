//! Compares the digests that nodes report. A node that is a few commands behind is only late. Two
//! nodes with different state after the same commands have diverged, which must never happen.
//!
//! Digests are comparable only within one release and at one log index. Stored values are left to
//! anti-entropy, because nodes own different partitions.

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
    /// The digests may be slightly older than `applied`.
    pub digests: Digests,
}

/// The result of comparing one node with the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    pub verdict: AgreementVerdict,
    pub differs_in: Vec<Part>,
    /// The number of commands that another node has applied and this one has not.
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

/// Compares each node with the others. A claim is `None` if the node has not reported recently.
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
/// and they differ, this holds for both.
fn lacks_majority(
    claim: &NodeClaim<'_>,
    claims: &[Option<NodeClaim<'_>>],
    digest: impl Fn(&Digests) -> u64,
) -> bool {
    let is_comparable = |other: &&NodeClaim<'_>| {
        other.release == claim.release && other.digests.applied == claim.digests.applied
    };
    let peers = claims.iter().flatten().filter(is_comparable);

    let mut agreeing = 0;
    let mut compared = 0;
    for other in peers {
        compared += 1;
        agreeing += usize::from(digest(&other.digests) == digest(&claim.digests));
    }
    agreeing < compared && agreeing * 2 <= compared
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
            .map(|compared| compared.verdict)
            .collect()
    }

    #[test]
    fn who_applied_the_same_and_holds_the_same_is_the_same() {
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
    fn who_applied_the_same_and_holds_something_else_differs() {
        let compared = classify(&[Some(claim(7, 1)), Some(claim(7, 2)), Some(claim(7, 1))]);
        let differs_in: Vec<_> = compared
            .iter()
            .map(|compared| compared.differs_in.as_slice())
            .collect();
        assert_eq!(
            differs_in,
            [&[][..], &[Part::Control, Part::Layout], &[]],
            "the one that most do not agree with"
        );
        assert_eq!(compared[1].verdict, AgreementVerdict::Differs);
        assert_eq!(
            verdicts(&[Some(claim(7, 1)), Some(claim(7, 2))]),
            [AgreementVerdict::Differs; 2],
            "nobody knows which is right"
        );
    }

    #[test]
    fn who_applied_less_is_behind_and_not_compared() {
        let compared = classify(&[Some(claim(7, 1)), Some(claim(4, 2)), None]);
        assert_eq!(
            compared
                .iter()
                .map(|compared| compared.behind)
                .collect::<Vec<_>>(),
            [0, 3, 0]
        );
        assert_eq!(compared[1].verdict, AgreementVerdict::Behind);
        // Its digests are a moment older than what it has applied.
        let late = NodeClaim {
            applied: 7,
            ..claim(4, 2)
        };
        assert_eq!(
            verdicts(&[Some(claim(7, 1)), Some(late)]),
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
    fn another_release_may_store_the_same_in_another_form() {
        let other = NodeClaim {
            release: "1.2.0",
            ..claim(7, 2)
        };
        assert_eq!(
            verdicts(&[Some(claim(7, 1)), Some(other)]),
            [AgreementVerdict::Same; 2]
        );
    }

    #[test]
    fn members_and_data_differ_each_for_itself() {
        let mut one = claim(7, 1);
        let mut two = claim(7, 1);
        (one.digests.members, two.digests.differing) = (9, 1);
        let compared = classify(&[Some(claim(7, 1)), Some(one), Some(two)]);
        assert_eq!(
            [&compared[1].differs_in[..], &compared[2].differs_in],
            [&[Part::Members][..], &[Part::Data]]
        );
        assert_eq!(compared[0].verdict, AgreementVerdict::Same);
        // Stored data is not compared, because the nodes own different partitions.
        (one, two) = (claim(7, 1), claim(7, 1));
        (one.digests.data, two.digests.data) = (Some(1), Some(2));
        assert_eq!(
            verdicts(&[Some(one), Some(two)]),
            [AgreementVerdict::Same; 2]
        );
    }

    #[test]
    fn a_digest_is_of_what_is_stored() {
        assert_eq!(digest(&(1_u8, "a")), digest(&(1_u8, "a")));
        assert_ne!(digest(&(1_u8, "a")), digest(&(2_u8, "a")));
    }
}
