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
pub enum Verdict {
    Same,
    /// It has not applied all commands that another node has.
    Behind,
    /// It differs in some [`Part`].
    Differs,
    /// It has sent no recent report.
    Silent,
}

impl Verdict {
    /// In the order of the API document.
    pub const ALL: [Self; 4] = [Self::Same, Self::Behind, Self::Differs, Self::Silent];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "StatePart")]
pub enum Part {
    /// The control state. The histories have diverged.
    Control,
    Layout,
    /// Which members are up. This is transient, or the network connects only some pairs.
    Members,
    /// A partition differs from another owner's copy, and is being repaired.
    Data,
}

impl Part {
    /// In the order of the API document.
    pub const ALL: [Self; 4] = [Self::Control, Self::Layout, Self::Members, Self::Data];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeClaim<'a> {
    /// Another release may store the same state in another form.
    pub release: &'a str,
    /// The last control command that it has applied.
    pub applied: u64,
    /// These may be slightly older than `applied`.
    pub digests: Digests,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judged {
    pub verdict: Verdict,
    pub differs_in: Vec<Part>,
    /// Commands that another node has applied and this one has not.
    pub behind: u64,
}

/// `value` must serialize to the same bytes on every node.
pub fn digest(value: &impl Serialize) -> u64 {
    let bytes = postcard::to_vec(value).unwrap_or_else(|error| {
        // Only a type that postcard cannot represent fails here, and any test would find that bug.
        unreachable!("what is digested must be representable: {error}")
    });
    checksum::sha256_u64(&[&bytes])
}

/// Judges each node by its report, which is `None` if the node was not heard recently.
pub fn judge(said: &[Option<NodeClaim<'_>>]) -> Vec<Judged> {
    let furthest = said
        .iter()
        .flatten()
        .map(|said| said.applied)
        .max()
        .unwrap_or(0);
    said.iter()
        .map(|one| match one {
            None => Judged {
                verdict: Verdict::Silent,
                differs_in: Vec::new(),
                behind: 0,
            },
            Some(one) => of(one, said, furthest.saturating_sub(one.applied)),
        })
        .collect()
}

fn of(one: &NodeClaim<'_>, all: &[Option<NodeClaim<'_>>], behind: u64) -> Judged {
    let odd = |part: Part| match part {
        Part::Control => is_odd(one, all, |digests| digests.control),
        Part::Layout => is_odd(one, all, |digests| digests.layout),
        Part::Members => is_odd(one, all, |digests| digests.members),
        Part::Data => one.digests.differing > 0,
    };
    let differs_in: Vec<Part> = Part::ALL.into_iter().filter(|part| odd(*part)).collect();
    let is_split = differs_in
        .iter()
        .any(|part| matches!(part, Part::Control | Part::Layout));
    let verdict = match (is_split, behind, differs_in.is_empty()) {
        (true, ..) => Verdict::Differs,
        (false, 1.., _) => Verdict::Behind,
        (false, 0, false) => Verdict::Differs,
        (false, 0, true) => Verdict::Same,
    };
    Judged {
        verdict,
        differs_in,
        behind,
    }
}

/// Whether a node lacks a majority among the comparable nodes. If two nodes differ, both are odd.
fn is_odd(
    one: &NodeClaim<'_>,
    all: &[Option<NodeClaim<'_>>],
    digest: impl Fn(&Digests) -> u64,
) -> bool {
    let comparable = |other: &&NodeClaim<'_>| {
        other.release == one.release && other.digests.applied == one.digests.applied
    };
    let others = all.iter().flatten().filter(comparable);
    let mut like_it = 0;
    let mut count = 0;
    for other in others {
        count += 1;
        like_it += usize::from(digest(&other.digests) == digest(&one.digests));
    }
    like_it < count && like_it * 2 <= count
}

#[cfg(test)]
mod tests {
    use super::{NodeClaim, Part, Verdict, digest, judge};
    use ringfort_proto::cluster::member::message::Digests;

    fn said(applied: u64, control: u64) -> NodeClaim<'static> {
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

    fn verdicts(said: &[Option<NodeClaim<'_>>]) -> Vec<Verdict> {
        judge(said)
            .into_iter()
            .map(|judged| judged.verdict)
            .collect()
    }

    #[test]
    fn who_applied_the_same_and_holds_the_same_is_the_same() {
        assert_eq!(
            verdicts(&[Some(said(7, 1)), Some(said(7, 1)), Some(said(7, 1))]),
            [Verdict::Same; 3]
        );
        assert_eq!(verdicts(&[Some(said(7, 1))]), [Verdict::Same], "alone");
        assert!(judge(&[]).is_empty());
    }

    #[test]
    fn who_applied_the_same_and_holds_something_else_differs() {
        let judged = judge(&[Some(said(7, 1)), Some(said(7, 2)), Some(said(7, 1))]);
        let differs_in: Vec<_> = judged
            .iter()
            .map(|judged| judged.differs_in.as_slice())
            .collect();
        assert_eq!(
            differs_in,
            [&[][..], &[Part::Control, Part::Layout], &[]],
            "the one that most do not agree with"
        );
        assert_eq!(judged[1].verdict, Verdict::Differs);
        assert_eq!(
            verdicts(&[Some(said(7, 1)), Some(said(7, 2))]),
            [Verdict::Differs; 2],
            "nobody knows which is right"
        );
    }

    #[test]
    fn who_applied_less_is_behind_and_not_compared() {
        let judged = judge(&[Some(said(7, 1)), Some(said(4, 2)), None]);
        assert_eq!(
            judged
                .iter()
                .map(|judged| judged.behind)
                .collect::<Vec<_>>(),
            [0, 3, 0]
        );
        assert_eq!(judged[1].verdict, Verdict::Behind);
        // Its digests are a moment older than what it has applied.
        let late = NodeClaim {
            applied: 7,
            ..said(4, 2)
        };
        assert_eq!(
            verdicts(&[Some(said(7, 1)), Some(late)]),
            [Verdict::Same; 2]
        );
    }

    #[test]
    fn of_whom_nothing_is_heard_is_silent() {
        assert_eq!(
            verdicts(&[Some(said(7, 1)), None]),
            [Verdict::Same, Verdict::Silent]
        );
    }

    #[test]
    fn another_release_may_store_the_same_in_another_form() {
        let other = NodeClaim {
            release: "1.2.0",
            ..said(7, 2)
        };
        assert_eq!(
            verdicts(&[Some(said(7, 1)), Some(other)]),
            [Verdict::Same; 2]
        );
    }

    #[test]
    fn members_and_data_differ_each_for_itself() {
        let mut one = said(7, 1);
        let mut two = said(7, 1);
        (one.digests.members, two.digests.differing) = (9, 1);
        let judged = judge(&[Some(said(7, 1)), Some(one), Some(two)]);
        assert_eq!(
            [&judged[1].differs_in[..], &judged[2].differs_in],
            [&[Part::Members][..], &[Part::Data]]
        );
        assert_eq!(judged[0].verdict, Verdict::Same);
        // Stored data is not compared, because the nodes own different partitions.
        (one, two) = (said(7, 1), said(7, 1));
        (one.digests.data, two.digests.data) = (Some(1), Some(2));
        assert_eq!(verdicts(&[Some(one), Some(two)]), [Verdict::Same; 2]);
    }

    #[test]
    fn a_digest_is_of_what_is_stored() {
        assert_eq!(digest(&(1_u8, "a")), digest(&(1_u8, "a")));
        assert_ne!(digest(&(1_u8, "a")), digest(&(2_u8, "a")));
    }
}
