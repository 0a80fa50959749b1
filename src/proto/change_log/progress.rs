//! The outcomes of a log's entries, and when an entry may be removed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::entry::{Addressees, EntryId, Segment, Sinks};
use super::tally::Tally;
use crate::kv::causal::Dot;
use crate::kv::object::Object;
use crate::mutant::Mutant;
use crate::sink_id::SinkId;
use ringfort_base::codec::Blob;

const VERSION: u8 = 1;
/// Parked entries of one segment whose own reason is kept. The others show one of these.
const REASONS_MAX: usize = 16;
const REASON_BYTES_MAX: usize = 300;

/// An entry's outcome at one sink. If senders disagree, the later variant wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DeliveryOutcome {
    /// The receiver rejects it, or a person has set it aside. It stays until a person decides.
    Parked,
    /// A person has given it up.
    Dropped,
    Delivered,
}

/// A request to resend entries.
///
/// A delivered entry stays delivered, so its outcome cannot show that a resend has parked it. A
/// second record, under the request's inverted number, holds that: in `answered` when the entry is
/// parked, and also in `asked` once it has left that state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Resend {
    asked: Tally,
    answered: Tally,
}

/// The progress of one [`Segment`]. It only grows and its merge is a union, so two senders never
/// undo each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryProgress {
    outcomes: BTreeMap<(SinkId, DeliveryOutcome), Tally>,
    /// The resends, by sink and the random id of each request.
    again: BTreeMap<(SinkId, u64), Resend>,
    reasons: BTreeMap<(SinkId, Dot), String>,
    /// Entries that owners remove.
    done: Tally,
}

impl DeliveryProgress {
    pub fn encode(&self) -> Blob {
        Blob(
            postcard::to_vec(&(VERSION, self))
                .unwrap_or_default()
                .into(),
        )
    }

    /// The union of an object's siblings, including expired ones, which are still valid.
    pub fn of(object: Option<&Object>) -> Self {
        let mut all = Self::default();
        for (_, body) in object
            .into_iter()
            .flat_map(|object| &object.siblings)
            .filter_map(|sibling| sibling.live(0))
        {
            if let Ok((VERSION, one)) = postcard::from_bytes::<(u8, Self)>(&body.0) {
                all.merge(&one);
            }
        }
        all
    }

    pub fn merge(&mut self, other: &Self) {
        for (key, tally) in &other.outcomes {
            self.outcomes.entry(*key).or_default().merge(tally);
        }

        for (request_id, Resend { asked, answered }) in &other.again {
            let again = self.again.entry(*request_id).or_default();
            again.asked.merge(asked);
            again.answered.merge(answered);
        }

        for ((sink, number), reason) in &other.reasons {
            self.record_reason(*sink, *number, reason);
        }
        self.done.merge(&other.done);
    }

    /// Keeps the greater text and the last entries, so that merges agree in any order.
    fn record_reason(&mut self, sink: SinkId, number: Dot, reason: &str) {
        let reason = reason
            .get(..reason.floor_char_boundary(REASON_BYTES_MAX))
            .unwrap_or_default();
        let known = self.reasons.entry((sink, number)).or_default();
        if reason > known.as_str() {
            reason.clone_into(known);
        }

        if self.reasons.len() > REASONS_MAX {
            self.reasons.pop_first();
        }
    }

    pub fn reason(&self, sink: SinkId, number: Dot) -> Option<&str> {
        let of_another = || {
            self.reasons
                .iter()
                .find(|((other, _), _)| *other == sink)
                .map(|(_, reason)| reason)
        };
        self.reasons
            .get(&(sink, number))
            .or_else(of_another)
            .map(String::as_str)
    }

    fn resends(&self, sink: SinkId) -> impl Iterator<Item = (u64, &Resend)> {
        self.again
            .range((sink, 0)..=(sink, u64::MAX))
            .map(|((_, request_id), again)| (*request_id, again))
    }

    pub fn record(&mut self, sink: SinkId, number: Dot, outcome: DeliveryOutcome) {
        if outcome != DeliveryOutcome::Parked {
            self.unpark_resent(sink, &Tally::from_iter([number]));
        } else if self.outcome(sink, number) == Some(DeliveryOutcome::Delivered) {
            let is_open = |(_, again): &(u64, &Resend)| {
                again.asked.contains(number) && !again.answered.contains(number)
            };
            for request_id in self
                .resends(sink)
                .filter(is_open)
                .map(|(request_id, _)| request_id)
                .collect::<Vec<_>>()
            {
                self.again
                    .entry((sink, !request_id))
                    .or_default()
                    .answered
                    .add(number);
            }
        }

        self.outcomes
            .entry((sink, outcome))
            .or_default()
            .add(number);

        for (_, again) in self.again.range_mut((sink, 0)..=(sink, u64::MAX)) {
            if again.asked.contains(number) {
                again.answered.add(number);
            }
        }
    }

    fn unpark_resent(&mut self, sink: SinkId, numbers: &Tally) {
        for (_, again) in self.again.range_mut((sink, 0)..=(sink, u64::MAX)) {
            again.asked.merge(&numbers.common(&again.answered));
        }
    }

    /// The delivered entries that a resend has parked.
    fn parked_resent(&self, sink: SinkId) -> Tally {
        let mut parked = Tally::default();
        for (_, again) in self.resends(sink) {
            parked.merge(&again.answered.clone().without(&again.asked));
        }
        parked.without(&self.done)
    }

    /// The entries that a person may retry or drop. Those that wait for their retry are among them.
    pub fn parked(&self, sink: SinkId) -> Tally {
        let mut parked = self.with(sink, DeliveryOutcome::Parked);
        parked.merge(&self.parked_resent(sink));
        parked
    }

    pub fn park(&mut self, sink: SinkId, number: Dot, reason: &str) {
        self.record(sink, number, DeliveryOutcome::Parked);
        self.record_reason(sink, number, reason);
    }

    /// Requests a resend of these entries, and returns those that owners still keep.
    pub fn request_resend(&mut self, sink: SinkId, request_id: u64, numbers: Tally) -> Tally {
        let kept = numbers.without(&self.done);
        if !kept.is_empty() {
            self.unpark_resent(sink, &kept);
            self.again
                .entry((sink, request_id))
                .or_default()
                .asked
                .merge(&kept);
        }
        kept
    }

    /// Returns `None` while the entry has no outcome at this sink.
    pub fn outcome(&self, sink: SinkId, number: Dot) -> Option<DeliveryOutcome> {
        let mut tallies = self
            .outcomes
            .range((sink, DeliveryOutcome::Parked)..=(sink, DeliveryOutcome::Delivered));
        tallies
            .rfind(|(_, tally)| tally.contains(number))
            .map(|((_, outcome), _)| *outcome)
    }

    /// The entries that have this outcome.
    pub fn with(&self, sink: SinkId, outcome: DeliveryOutcome) -> Tally {
        let mut tallies = self
            .outcomes
            .range((sink, outcome)..=(sink, DeliveryOutcome::Delivered));
        let Some((_, found)) = tallies.next().filter(|((_, first), _)| *first == outcome) else {
            return Tally::default();
        };
        tallies.fold(found.clone(), |left, (_, later)| left.without(later))
    }

    /// Those of `held` that are for this sink, and lack this outcome or a later one.
    pub fn lacking(&self, sink: SinkId, least: DeliveryOutcome, held: &Tally) -> Tally {
        let addressed = held
            .filter(|number| Addressees::of(number).include(sink))
            .without(&self.done);
        let tallies = self
            .outcomes
            .range((sink, least)..=(sink, DeliveryOutcome::Delivered));
        tallies.fold(addressed, |left, (_, tally)| left.without(tally))
    }

    /// Like [`Self::lacking`], plus the entries that are to be resent.
    fn open(&self, sink: SinkId, least: DeliveryOutcome, held: &Tally) -> Tally {
        let mut open = self.lacking(sink, least, held);
        for (_, Resend { asked, answered }) in self.resends(sink) {
            open.merge(&asked.common(held).without(answered).without(&self.done));
        }
        open
    }

    /// Those of `held` that must be sent to this sink.
    pub fn waiting(&self, sink: SinkId, held: &Tally) -> Tally {
        self.open(sink, DeliveryOutcome::Parked, held)
    }

    /// The entries of `held` that wait or are parked.
    pub fn needed(&self, sink: SinkId, held: &Tally) -> Tally {
        let mut needed = self.open(sink, DeliveryOutcome::Dropped, held);
        needed.merge(&self.parked_resent(sink).common(held));
        needed
    }

    pub fn done(&self) -> &Tally {
        &self.done
    }
}

/// A sender's memory of the segments in which it holds entries.
#[derive(Debug, Default)]
pub struct Ledger {
    segments: BTreeMap<Segment, SegmentProgress>,
    unsaved: BTreeSet<Segment>,
}

#[derive(Debug, Default)]
struct SegmentProgress {
    /// What a write quorum has acknowledged.
    saved: DeliveryProgress,
    /// All that this node knows, if that is more.
    known: Option<Box<DeliveryProgress>>,
}

impl Ledger {
    fn change(
        &mut self,
        segment: Segment,
        change: impl FnOnce(&mut DeliveryProgress, &mut DeliveryProgress),
    ) {
        let entry = self.segments.entry(segment).or_default();
        let mut known = entry
            .known
            .take()
            .unwrap_or_else(|| Box::new(entry.saved.clone()));
        change(&mut known, &mut entry.saved);

        entry.known = Some(known).filter(|known| **known != entry.saved);
        if entry.known.is_some() {
            self.unsaved.insert(segment);
        } else {
            self.unsaved.remove(&segment);
        }
    }

    /// All that this node knows of a segment, saved or not.
    pub fn known(&self, segment: Segment) -> Option<&DeliveryProgress> {
        self.segments
            .get(&segment)
            .map(|entry| entry.known.as_deref().unwrap_or(&entry.saved))
    }

    /// Adds what this node's disk holds. That may never have been acknowledged, so it is saved once
    /// more.
    pub fn learn(&mut self, segment: Segment, stored: &DeliveryProgress) {
        self.change(segment, |known, _| known.merge(stored));
    }

    pub fn record(&mut self, sink: SinkId, id: EntryId, outcome: DeliveryOutcome, reason: &str) {
        self.change(id.segment, |known, _| match outcome {
            DeliveryOutcome::Parked => known.park(sink, id.number, reason),
            DeliveryOutcome::Dropped | DeliveryOutcome::Delivered => {
                known.record(sink, id.number, outcome)
            }
        });
    }

    /// Those of `held` that must be sent to this sink.
    pub fn waiting(&self, sink: SinkId, segment: Segment, held: &Tally) -> Tally {
        self.known(segment)
            .unwrap_or(&DeliveryProgress::default())
            .waiting(sink, held)
    }

    /// Marks the entries of `held` that no sink needs as done. Only saved outcomes count: if an
    /// entry were removed and its outcome then lost, the balance could not prove the delivery.
    pub fn retire(&mut self, segment: Segment, held: &Tally, sinks: &Sinks) {
        let saved = &self.segments.entry(segment).or_default().saved;
        let known = held
            .filter(|number| sinks.know(Addressees::of(number)))
            .without(&saved.done);
        let mut free = sinks
            .iter()
            .fold(known, |free, sink| free.without(&saved.needed(sink, held)));
        if Mutant::TrimTooEarly.is_on() {
            sinks
                .iter()
                .for_each(|sink| free.merge(&saved.with(sink, DeliveryOutcome::Delivered)));
        }

        if !free.is_empty() {
            self.change(segment, |known, _| known.done.merge(&free));
        }
    }

    pub fn unsaved(&self) -> impl Iterator<Item = (Segment, &DeliveryProgress)> {
        self.unsaved
            .iter()
            .filter_map(|segment| Some((*segment, self.known(*segment)?)))
    }

    /// Records that a write quorum holds this progress.
    pub fn saved(&mut self, segment: Segment, progress: &DeliveryProgress) {
        if self.segments.contains_key(&segment) {
            self.change(segment, |known, saved| {
                known.merge(progress);
                saved.merge(progress);
            });
        }
    }

    /// Keeps only the segments that pass this test. Its second argument says whether the segment
    /// has unsaved progress.
    pub fn retain(&mut self, mut keeps: impl FnMut(Segment, bool) -> bool) {
        self.segments
            .retain(|segment, entry| keeps(*segment, entry.known.is_some()));
        self.unsaved
            .retain(|segment| self.segments.contains_key(segment));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change_log::change::{Cause, LoggedChange};
    use crate::kv::fixtures::{actor, dot};
    use crate::kv::object::{Content, Sibling, Stamp};
    use ringfort_base::codec;
    use ringfort_base::id::{BucketId, OpId, PartitionId};

    #[test]
    fn an_entry_stays_until_saved_outcomes_show_that_no_sink_needs_it() {
        let mut ledger = Ledger::default();
        let mut sinks = Sinks::default();
        let [old, new, later] = [1, 2, 3].map(SinkId);
        let segment = Segment::at(BucketId(1), PartitionId(0), 0);
        let number = Addressees::UpTo(new).number(actor(1), 1);
        let id = EntryId { segment, number };
        let held = Tally::from_iter([number]);
        let is_done_after_a_save = |ledger: &mut Ledger, sinks: &Sinks| {
            let progress = ledger.known(segment).unwrap().clone();
            ledger.retire(segment, &held, sinks);
            assert!(ledger.known(segment).unwrap().done.is_empty());
            ledger.saved(segment, &progress);
            ledger.retire(segment, &held, sinks);
            ledger
                .unsaved()
                .any(|(_, progress)| progress.done.contains(number))
        };
        sinks.add(old);
        ledger.record(old, id, DeliveryOutcome::Delivered, "");
        assert!(
            !is_done_after_a_save(&mut ledger, &sinks),
            "this node has not heard of the new sink"
        );
        sinks.add(new);
        sinks.add(later);
        ledger.record(new, id, DeliveryOutcome::Parked, "no");
        assert!(!is_done_after_a_save(&mut ledger, &sinks));
        assert!(ledger.waiting(new, segment, &held).is_empty());
        let mut order = DeliveryProgress::default();
        order.request_resend(old, 9, held.clone());
        ledger.learn(segment, &order);
        ledger.record(new, id, DeliveryOutcome::Dropped, "");
        assert!(!is_done_after_a_save(&mut ledger, &sinks));
        assert!(ledger.waiting(old, segment, &held) == held);
        ledger.record(old, id, DeliveryOutcome::Delivered, "");
        assert!(is_done_after_a_save(&mut ledger, &sinks));
    }

    #[test]
    fn a_resent_entry_that_is_rejected_stays_parked_until_a_person_decides() {
        let sink = SinkId(1);
        let dot = dot(1, 5);
        let held = Tally::from_iter([dot]);
        let mut progress = DeliveryProgress::default();
        progress.record(sink, dot, DeliveryOutcome::Delivered);
        for order in [1, 2] {
            progress.request_resend(sink, order, held.clone());
            assert!(progress.parked(sink).is_empty());
            assert!(progress.waiting(sink, &held) == held);
            progress.park(sink, dot, "no");
            assert!(progress.parked(sink) == held);
            assert!(progress.waiting(sink, &held).is_empty());
            assert_eq!(progress.needed(sink, &held), held);
        }
        let earlier = progress.clone();
        progress.record(sink, dot, DeliveryOutcome::Dropped);
        progress.merge(&earlier);
        assert!(progress.parked(sink).is_empty());
        assert!(progress.needed(sink, &held).is_empty());
        assert_eq!(progress.with(sink, DeliveryOutcome::Delivered), held);
    }

    #[test]
    fn stored_forms_keep_their_bytes() {
        let sink = SinkId(1);
        let dot = dot(1, 5);
        let mut progress = DeliveryProgress::default();
        progress.record(sink, dot, DeliveryOutcome::Parked);
        progress.record_reason(sink, dot, "no");
        progress.request_resend(sink, 9, Tally::from_iter([dot]));
        progress.done.add(Dot { counter: 4, ..dot });
        assert_eq!(
            codec::hex(&progress.encode().0),
            "0101010001010105050101090101010505000101010105026e6f0101010404"
        );

        let content = Content::Value {
            content_type: "t".to_owned(),
            body: Blob(b"v"[..].into()),
        };
        let version = Sibling {
            dot,
            stamp: Stamp(6),
            expires_ms: Some(7),
            content,
        };
        let key = Blob(b"k"[..].into());
        let replaces = vec![(Stamp(2), dot)];
        let change = LoggedChange {
            key,
            version,
            replaces,
            cause: Cause::Write(OpId(8)),
            logged_ms: 3,
        };
        assert_eq!(
            codec::hex(&change.encode().0),
            "01016b01010506010700017401760102010105000803"
        );
        assert_eq!(LoggedChange::decode(&change.encode().0), Some(change));
    }
}
