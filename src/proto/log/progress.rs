//! What has become of the entries of a log, and when an entry may be removed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::entry::{Addressees, EntryId, Segment, SinkId, Sinks};
use super::tally::Tally;
use crate::kv::causal::Dot;
use crate::mutant::Mutant;

/// What has become of an entry at one sink. Where senders disagree, the later variant counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Outcome {
    /// The receiver rejects it. It stays until a person decides.
    Parked,
    /// A person has given it up.
    Dropped,
    Delivered,
}

/// Of one [`Segment`]. It only grows and its merge is a union, so two senders never undo each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    outcomes: BTreeMap<(SinkId, Outcome), Tally>,
    /// Entries that owners remove.
    done: Tally,
}

impl Progress {
    pub fn merge(&mut self, other: &Self) {
        other.outcomes.iter().for_each(|(of, tally)| self.outcomes.entry(*of).or_default().merge(tally));
        self.done.merge(&other.done);
    }

    /// None while the entry waits.
    #[must_use]
    pub fn outcome(&self, sink: SinkId, number: Dot) -> Option<Outcome> {
        let mut tallies = self.outcomes.range((sink, Outcome::Parked)..=(sink, Outcome::Delivered));
        tallies.rfind(|(_, tally)| tally.contains(number)).map(|((_, outcome), _)| *outcome)
    }

    pub fn delivered(&self, sink: SinkId) -> impl Iterator<Item = Dot> {
        self.outcomes.get(&(sink, Outcome::Delivered)).into_iter().flat_map(Tally::iter)
    }

    #[must_use]
    pub fn is_done(&self, number: Dot) -> bool {
        self.done.contains(number)
    }
}

/// A sender's memory of the segments in which it holds entries.
#[derive(Debug, Default)]
pub struct Ledger(BTreeMap<Segment, Page>);

#[derive(Debug, Default)]
struct Page {
    known: Progress,
    /// What a write quorum has acknowledged.
    saved: Progress,
}

impl Ledger {
    /// Adds what this node's disk holds. That may never have been acknowledged, so it is saved once more.
    pub fn learn(&mut self, segment: Segment, stored: &Progress) {
        self.0.entry(segment).or_default().known.merge(stored);
    }

    pub fn record(&mut self, sink: SinkId, id: EntryId, outcome: Outcome) {
        self.0.entry(id.segment).or_default().known.outcomes.entry((sink, outcome)).or_default().add(id.number);
    }

    /// Whether the entry must be sent to this sink.
    #[must_use]
    pub fn is_waiting(&self, sink: SinkId, id: EntryId, addressees: Addressees) -> bool {
        let is_open = |page: &Page| !page.known.is_done(id.number) && page.known.outcome(sink, id.number).is_none();
        addressees.include(sink) && self.0.get(&id.segment).is_none_or(is_open)
    }

    /// Marks the entry as done if no sink needs it. Only saved outcomes count: if the entry went and its outcome were lost, the
    /// balance could not prove the delivery.
    pub fn try_to_retire(&mut self, id: EntryId, addressees: Addressees, sinks: &Sinks) {
        let page = self.0.entry(id.segment).or_default();
        let has_ended = |sink| page.saved.outcome(sink, id.number) > Some(Outcome::Parked);
        let ended: Vec<bool> = sinks.iter().filter(|sink| addressees.include(*sink)).map(has_ended).collect();
        let is_needed = ended.contains(&false) && !(Mutant::TrimTooEarly.is_on() && ended.contains(&true));
        if sinks.know(addressees) && !is_needed {
            page.known.done.add(id.number);
        }
    }

    pub fn unsaved(&self) -> impl Iterator<Item = (Segment, &Progress)> {
        self.0.iter().filter(|(_, page)| page.known != page.saved).map(|(segment, page)| (*segment, &page.known))
    }

    /// A write of this progress was acknowledged.
    pub fn saved(&mut self, segment: Segment, progress: &Progress) {
        if let Some(page) = self.0.get_mut(&segment) {
            page.known.merge(progress);
            page.saved.merge(progress);
        }
    }

    /// Forgets the segments that fail this test. It is told whether a segment has anything to save.
    pub fn retain(&mut self, mut keeps: impl FnMut(Segment, bool) -> bool) {
        self.0.retain(|segment, page| keeps(*segment, page.known != page.saved));
    }
}

#[cfg(test)]
mod tests {
    use super::{Addressees, Dot, EntryId, Ledger, Outcome, Segment, SinkId, Sinks};
    use crate::kv::causal::Actor;
    use ringfort_base::id::{BucketId, Incarnation, NodeId, PartitionId};

    #[test]
    fn an_entry_stays_until_saved_outcomes_show_that_no_sink_needs_it() {
        let number = Dot { actor: Actor { node: NodeId(1), incarnation: Incarnation(1) }, counter: 1 };
        let id = EntryId { segment: Segment::at(BucketId(1), PartitionId(0), 0), number };
        let (mut ledger, mut sinks, [old, new, later]) = (Ledger::default(), Sinks::default(), [1, 2, 3].map(SinkId));
        let is_done_after_a_save = |ledger: &mut Ledger, sinks: &Sinks| {
            let progress = ledger.0[&id.segment].known.clone();
            ledger.try_to_retire(id, Addressees::UpTo(new), sinks);
            assert!(!ledger.0[&id.segment].known.is_done(number));
            ledger.saved(id.segment, &progress);
            ledger.try_to_retire(id, Addressees::UpTo(new), sinks);
            ledger.unsaved().any(|(_, progress)| progress.is_done(number))
        };
        sinks.add(old);
        ledger.record(old, id, Outcome::Delivered);
        assert!(!is_done_after_a_save(&mut ledger, &sinks), "this node has not heard of the new sink");
        sinks.add(new);
        sinks.add(later);
        ledger.record(new, id, Outcome::Parked);
        assert!(!is_done_after_a_save(&mut ledger, &sinks) && !ledger.is_waiting(new, id, Addressees::UpTo(new)));
        ledger.record(new, id, Outcome::Dropped);
        assert!(is_done_after_a_save(&mut ledger, &sinks));
    }
}
