//! What the devices of a world with strong keys saw, and the search for an order that explains it
//! (Wing and Gong 1993).

use std::collections::{BTreeMap, BTreeSet};

use crate::queue::Us;
use ringfort_base::id::OpId;
use ringfort_proto::kv::causal::Dot;

/// A value is named by the operation that wrote it. None: the key is absent.
pub type Value = Option<OpId>;

/// A request that needs the key to be `expects`, if that is given, and leaves it as `writes`, if
/// that is.
#[derive(Debug, Clone, Copy)]
pub struct Step {
    pub began: Us,
    /// None: nobody knows whether it took effect.
    pub ended: Option<Us>,
    pub expects: Option<Value>,
    pub writes: Option<Value>,
}

#[derive(Debug, Default)]
pub struct Histories {
    pub steps: BTreeMap<usize, Vec<Step>>,
    /// Of each version, so that a refusal tells which value it found.
    pub writers: BTreeMap<Dot, OpId>,
    /// How long a state remembers a proposal.
    pub proposal_ms: u64,
    /// Per million of the proposers' messages and of copies that take seconds.
    pub stragglers: u32,
    pub handed_over: u64,
    pub short_reads: u64,
    pub lineage: crate::lineage::Lineage,
}

/// The first step that no order explains; none if one explains all.
pub fn find_flaw(steps: &[Step]) -> Option<String> {
    // A value of an unknown outcome that nobody saw explains nothing.
    let seen: BTreeSet<Value> = steps
        .iter()
        .filter(|step| step.ended.is_some())
        .filter_map(|step| step.expects)
        .collect();
    let matters = |step: &&Step| {
        step.ended.is_some()
            || step
                .writes
                .is_some_and(|it| it.is_none() || seen.contains(&it))
    };
    let mut steps: Vec<Step> = steps.iter().filter(matters).copied().collect();
    steps.sort_by_key(|step| step.began);
    let mut todo = vec![(vec![false; steps.len()], None)];
    let mut known = BTreeSet::new();
    let mut furthest = (0, None);
    while let Some((done, value)) = todo.pop() {
        let left = || steps.iter().enumerate().filter(|(at, _)| !done[*at]);
        let first_end = left().filter_map(|(_, step)| step.ended).min()?;
        furthest = furthest.max((first_end, value));
        // Those with a known outcome are tried first.
        let mut possible: Vec<_> = left()
            .take_while(|(_, step)| step.began <= first_end)
            .collect();
        possible.sort_by_key(|(_, step)| step.ended.is_some());
        for (at, step) in possible
            .into_iter()
            .filter(|(_, step)| step.expects.is_none_or(|expected| expected == value))
        {
            let mut next = (done.clone(), step.writes.unwrap_or(value));
            next.0[at] = true;
            if (step.ended.is_some() || next.1 != value) && known.insert(next.clone()) {
                todo.push(next);
            }
        }
    }
    let (at, value) = furthest;
    let stuck = steps.iter().filter(|step| step.ended == Some(at));
    Some(format!(
        "no order explains {:?}; one reaches it with {value:?}",
        stuck.collect::<Vec<_>>()
    ))
}
