//! Tracks the delivery outcome of each change log entry at each sink (a system that receives a
//! bucket's changes), and decides when an entry may be removed. A segment is one hour of one
//! partition's log, and `held` is always the set of its entries that this node stores.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::entry::{Addressees, EntryId, Segment, Sinks};
use super::tally::EntryNumberSet;
use crate::kv::causal::Dot;
use crate::kv::object::Object;
use crate::mutant::Mutant;
use crate::sink_id::SinkId;
use ringfort_base::codec::Blob;

const VERSION: u8 = 1;
/// The most reasons for parking (setting an entry aside for an operator) that one segment stores. A
/// parked entry without a stored reason shows the reason of another entry of its sink.
const REASONS_MAX: usize = 16;
const REASON_BYTES_MAX: usize = 300;

/// An entry's outcome at one sink. If two sending nodes disagree, the variant that is declared
/// later wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DeliveryOutcome {
    /// The receiver has rejected the entry, or an operator has set it aside. It stays in the log
    /// until an operator retries or drops it.
    Parked,
    /// An operator has discarded the entry.
    Dropped,
    Delivered,
}

/// A request to resend entries.
///
/// A delivered entry keeps the outcome `Delivered`, so its outcome cannot show that a resend was
/// parked. A second `Resend`, stored under the bitwise inverse of the request id, records the
/// parking instead. Parking adds the entry to the `answered` set of that second record, and
/// unparking adds the entry to its `requested` set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Resend {
    requested: EntryNumberSet,
    /// The requested entries that have had an outcome since the request.
    answered: EntryNumberSet,
}

/// The delivery progress of one [`Segment`]. All its sets only grow and are merged by union, so two
/// senders never undo each other's updates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryProgress {
    outcomes: BTreeMap<(SinkId, DeliveryOutcome), EntryNumberSet>,
    /// The resends, by sink and the random id of each request.
    resends: BTreeMap<(SinkId, u64), Resend>,
    /// Why entries were parked.
    reasons: BTreeMap<(SinkId, Dot), String>,
    /// The entries that no sink needs any more, and that each replica therefore deletes.
    removable: EntryNumberSet,
}

impl DeliveryProgress {
    pub fn encode(&self) -> Blob {
        Blob(
            postcard::to_vec(&(VERSION, self))
                .unwrap_or_default()
                .into(),
        )
    }

    /// Decodes and merges all concurrent values (siblings) of a stored progress record. Expired
    /// values count too, because their outcomes remain true.
    pub fn from_object(object: Option<&Object>) -> Self {
        let mut merged = Self::default();
        for (_, body) in object
            .into_iter()
            .flat_map(|object| &object.siblings)
            .filter_map(|sibling| sibling.live_value(0))
        {
            if let Ok((VERSION, progress)) = postcard::from_bytes::<(u8, Self)>(&body.0) {
                merged.merge(&progress);
            }
        }
        merged
    }

    pub fn merge(&mut self, other: &Self) {
        for (key, tally) in &other.outcomes {
            self.outcomes.entry(*key).or_default().merge(tally);
        }

        for (
            request_id,
            Resend {
                requested,
                answered,
            },
        ) in &other.resends
        {
            let resend = self.resends.entry(*request_id).or_default();
            resend.requested.merge(requested);
            resend.answered.merge(answered);
        }

        for ((sink, number), reason) in &other.reasons {
            self.record_reason(*sink, *number, reason);
        }
        self.removable.merge(&other.removable);
    }

    /// Stores why an entry was parked. On a conflict the lexically greater text wins, and at the
    /// limit the lowest key is evicted, so merges give the same result in any order.
    fn record_reason(&mut self, sink: SinkId, number: Dot, reason: &str) {
        let reason = reason
            .get(..reason.floor_char_boundary(REASON_BYTES_MAX))
            .unwrap_or_default();
        let stored_reason = self.reasons.entry((sink, number)).or_default();
        if reason > stored_reason.as_str() {
            reason.clone_into(stored_reason);
        }

        if self.reasons.len() > REASONS_MAX {
            self.reasons.pop_first();
        }
    }

    pub fn parking_reason(&self, sink: SinkId, number: Dot) -> Option<&str> {
        let any_reason_of_sink = || {
            self.reasons
                .iter()
                .find(|((other_sink, _), _)| *other_sink == sink)
                .map(|(_, reason)| reason)
        };
        self.reasons
            .get(&(sink, number))
            .or_else(any_reason_of_sink)
            .map(String::as_str)
    }

    fn resends(&self, sink: SinkId) -> impl Iterator<Item = (u64, &Resend)> {
        self.resends
            .range((sink, 0)..=(sink, u64::MAX))
            .map(|((_, request_id), resend)| (*request_id, resend))
    }

    pub fn record_outcome(&mut self, sink: SinkId, number: Dot, outcome: DeliveryOutcome) {
        if outcome != DeliveryOutcome::Parked {
            self.unpark_resent(sink, &EntryNumberSet::from_iter([number]));
        } else if self.outcome(sink, number) == Some(DeliveryOutcome::Delivered) {
            let awaits_outcome = |(_, resend): &(u64, &Resend)| {
                resend.requested.contains(number) && !resend.answered.contains(number)
            };
            for request_id in self
                .resends(sink)
                .filter(awaits_outcome)
                .map(|(request_id, _)| request_id)
                .collect::<Vec<_>>()
            {
                self.resends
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

        for (_, resend) in self.resends.range_mut((sink, 0)..=(sink, u64::MAX)) {
            if resend.requested.contains(number) {
                resend.answered.add(number);
            }
        }
    }

    fn unpark_resent(&mut self, sink: SinkId, numbers: &EntryNumberSet) {
        for (_, resend) in self.resends.range_mut((sink, 0)..=(sink, u64::MAX)) {
            resend
                .requested
                .merge(&numbers.intersection(&resend.answered));
        }
    }

    /// The delivered entries whose resend was parked.
    fn parked_by_resend(&self, sink: SinkId) -> EntryNumberSet {
        let mut parked = EntryNumberSet::default();
        for (_, resend) in self.resends(sink) {
            parked.merge(&resend.answered.clone().without(&resend.requested));
        }
        parked.without(&self.removable)
    }

    /// Returns the entries that an operator may retry or drop, including those whose retry is
    /// pending.
    pub fn parked_entries(&self, sink: SinkId) -> EntryNumberSet {
        let mut parked = self.entries_with_outcome(sink, DeliveryOutcome::Parked);
        parked.merge(&self.parked_by_resend(sink));
        parked
    }

    pub fn park(&mut self, sink: SinkId, number: Dot, reason: &str) {
        self.record_outcome(sink, number, DeliveryOutcome::Parked);
        self.record_reason(sink, number, reason);
    }

    /// Requests a resend of these entries. Returns the entries that can be resent, which are those
    /// not yet marked for deletion.
    pub fn request_resend(
        &mut self,
        sink: SinkId,
        request_id: u64,
        numbers: EntryNumberSet,
    ) -> EntryNumberSet {
        let resendable = numbers.without(&self.removable);
        if !resendable.is_empty() {
            self.unpark_resent(sink, &resendable);
            self.resends
                .entry((sink, request_id))
                .or_default()
                .requested
                .merge(&resendable);
        }
        resendable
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
    pub fn entries_with_outcome(&self, sink: SinkId, outcome: DeliveryOutcome) -> EntryNumberSet {
        let mut tallies = self
            .outcomes
            .range((sink, outcome)..=(sink, DeliveryOutcome::Delivered));
        let Some((_, matching)) = tallies
            .next()
            .filter(|((_, lowest_outcome), _)| *lowest_outcome == outcome)
        else {
            return EntryNumberSet::default();
        };
        tallies.fold(matching.clone(), |remaining, (_, overriding)| {
            remaining.without(overriding)
        })
    }

    /// Returns the entries of `held` that are addressed to `sink`, and whose outcome is missing or
    /// ranks below `min_outcome`.
    pub fn entries_below_outcome(
        &self,
        sink: SinkId,
        min_outcome: DeliveryOutcome,
        held: &EntryNumberSet,
    ) -> EntryNumberSet {
        let addressed = held
            .filter_ranges(|number| Addressees::from_entry_number(number).includes(sink))
            .without(&self.removable);
        let tallies = self
            .outcomes
            .range((sink, min_outcome)..=(sink, DeliveryOutcome::Delivered));
        tallies.fold(addressed, |remaining, (_, tally)| remaining.without(tally))
    }

    /// Like [`Self::entries_below_outcome`], plus the entries that are to be resent.
    fn outstanding(
        &self,
        sink: SinkId,
        min_outcome: DeliveryOutcome,
        held: &EntryNumberSet,
    ) -> EntryNumberSet {
        let mut outstanding = self.entries_below_outcome(sink, min_outcome, held);
        for (
            _,
            Resend {
                requested,
                answered,
            },
        ) in self.resends(sink)
        {
            outstanding.merge(
                &requested
                    .intersection(held)
                    .without(answered)
                    .without(&self.removable),
            );
        }
        outstanding
    }

    /// Returns the entries of `held` that must be sent to `sink`.
    pub fn waiting_entries(&self, sink: SinkId, held: &EntryNumberSet) -> EntryNumberSet {
        self.outstanding(sink, DeliveryOutcome::Parked, held)
    }

    /// Returns the entries of `held` that `sink` still needs: those that wait or are parked.
    pub fn needed_entries(&self, sink: SinkId, held: &EntryNumberSet) -> EntryNumberSet {
        let mut needed = self.outstanding(sink, DeliveryOutcome::Dropped, held);
        needed.merge(&self.parked_by_resend(sink).intersection(held));
        needed
    }

    pub fn removable(&self) -> &EntryNumberSet {
        &self.removable
    }
}

/// A sender's in-memory delivery progress of each segment in which it holds entries.
#[derive(Debug, Default)]
pub struct ProgressLedger {
    segments: BTreeMap<Segment, SegmentProgress>,
    unsaved: BTreeSet<Segment>,
}

#[derive(Debug, Default)]
struct SegmentProgress {
    /// The progress that a write quorum has acknowledged.
    saved: DeliveryProgress,
    /// The saved progress plus unsaved changes, or `None` if there are no unsaved changes.
    latest: Option<Box<DeliveryProgress>>,
}

impl ProgressLedger {
    /// Calls `change` with the latest and the saved progress of a segment, then notes whether they
    /// differ.
    fn update_segment(
        &mut self,
        segment: Segment,
        change: impl FnOnce(&mut DeliveryProgress, &mut DeliveryProgress),
    ) {
        let entry = self.segments.entry(segment).or_default();
        let mut latest = entry
            .latest
            .take()
            .unwrap_or_else(|| Box::new(entry.saved.clone()));
        change(&mut latest, &mut entry.saved);

        entry.latest = Some(latest).filter(|latest| **latest != entry.saved);
        if entry.latest.is_some() {
            self.unsaved.insert(segment);
        } else {
            self.unsaved.remove(&segment);
        }
    }

    /// Returns the progress of a segment, including unsaved changes.
    pub fn latest_progress(&self, segment: Segment) -> Option<&DeliveryProgress> {
        self.segments
            .get(&segment)
            .map(|entry| entry.latest.as_deref().unwrap_or(&entry.saved))
    }

    /// Merges the progress from this node's disk. A quorum may never have acknowledged it, so it
    /// counts as unsaved.
    pub fn merge_stored(&mut self, segment: Segment, stored: &DeliveryProgress) {
        self.update_segment(segment, |latest, _| latest.merge(stored));
    }

    pub fn record_outcome(
        &mut self,
        sink: SinkId,
        id: EntryId,
        outcome: DeliveryOutcome,
        reason: &str,
    ) {
        self.update_segment(id.segment, |latest, _| match outcome {
            DeliveryOutcome::Parked => latest.park(sink, id.number, reason),
            DeliveryOutcome::Dropped | DeliveryOutcome::Delivered => {
                latest.record_outcome(sink, id.number, outcome)
            }
        });
    }

    /// Returns the entries of `held` that must be sent to `sink`.
    pub fn waiting_entries(
        &self,
        sink: SinkId,
        segment: Segment,
        held: &EntryNumberSet,
    ) -> EntryNumberSet {
        self.latest_progress(segment)
            .unwrap_or(&DeliveryProgress::default())
            .waiting_entries(sink, held)
    }

    /// Marks an entry of `held` for deletion if no sink needs it. Only saved outcomes count: if an
    /// entry were deleted and its outcome then lost, the sink's hourly delivery report could not
    /// prove the delivery.
    pub fn mark_removable(&mut self, segment: Segment, held: &EntryNumberSet, sinks: &Sinks) {
        let saved = &self.segments.entry(segment).or_default().saved;
        let candidates = held
            .filter_ranges(|number| sinks.knows_all(Addressees::from_entry_number(number)))
            .without(&saved.removable);
        let mut removable = sinks.iter().fold(candidates, |removable, sink| {
            removable.without(&saved.needed_entries(sink, held))
        });
        if Mutant::TrimTooEarly.is_on() {
            sinks.iter().for_each(|sink| {
                removable.merge(&saved.entries_with_outcome(sink, DeliveryOutcome::Delivered))
            });
        }

        if !removable.is_empty() {
            self.update_segment(segment, |latest, _| latest.removable.merge(&removable));
        }
    }

    pub fn unsaved(&self) -> impl Iterator<Item = (Segment, &DeliveryProgress)> {
        self.unsaved
            .iter()
            .filter_map(|segment| Some((*segment, self.latest_progress(*segment)?)))
    }

    /// Records that a write quorum holds this progress.
    pub fn mark_saved(&mut self, segment: Segment, progress: &DeliveryProgress) {
        if self.segments.contains_key(&segment) {
            self.update_segment(segment, |latest, saved| {
                latest.merge(progress);
                saved.merge(progress);
            });
        }
    }

    /// Retains the segments for which `should_retain` returns true. Its second argument is whether
    /// the segment has unsaved progress.
    pub fn retain(&mut self, mut should_retain: impl FnMut(Segment, bool) -> bool) {
        self.segments
            .retain(|segment, entry| should_retain(*segment, entry.latest.is_some()));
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
        let mut ledger = ProgressLedger::default();
        let mut sinks = Sinks::default();
        let [old_sink, new_sink, later_sink] = [1, 2, 3].map(SinkId);
        let segment = Segment::at(BucketId(1), PartitionId(0), 0);
        let number = Addressees::UpTo(new_sink).entry_number(actor(1), 1);
        let id = EntryId { segment, number };
        let held = EntryNumberSet::from_iter([number]);
        let is_done_after_a_save = |ledger: &mut ProgressLedger, sinks: &Sinks| {
            let progress = ledger.latest_progress(segment).unwrap().clone();
            ledger.mark_removable(segment, &held, sinks);
            assert!(
                ledger
                    .latest_progress(segment)
                    .unwrap()
                    .removable
                    .is_empty()
            );
            ledger.mark_saved(segment, &progress);
            ledger.mark_removable(segment, &held, sinks);
            ledger
                .unsaved()
                .any(|(_, progress)| progress.removable.contains(number))
        };
        sinks.add(old_sink);
        ledger.record_outcome(old_sink, id, DeliveryOutcome::Delivered, "");
        assert!(
            !is_done_after_a_save(&mut ledger, &sinks),
            "this node has not heard of the new sink"
        );
        sinks.add(new_sink);
        sinks.add(later_sink);
        ledger.record_outcome(new_sink, id, DeliveryOutcome::Parked, "no");
        assert!(!is_done_after_a_save(&mut ledger, &sinks));
        assert!(ledger.waiting_entries(new_sink, segment, &held).is_empty());
        let mut resend_request = DeliveryProgress::default();
        resend_request.request_resend(old_sink, 9, held.clone());
        ledger.merge_stored(segment, &resend_request);
        ledger.record_outcome(new_sink, id, DeliveryOutcome::Dropped, "");
        assert!(!is_done_after_a_save(&mut ledger, &sinks));
        assert!(ledger.waiting_entries(old_sink, segment, &held) == held);
        ledger.record_outcome(old_sink, id, DeliveryOutcome::Delivered, "");
        assert!(is_done_after_a_save(&mut ledger, &sinks));
    }

    #[test]
    fn a_rejected_resend_stays_parked_until_it_is_retried_or_dropped() {
        let sink = SinkId(1);
        let dot = dot(1, 5);
        let held = EntryNumberSet::from_iter([dot]);
        let mut progress = DeliveryProgress::default();
        progress.record_outcome(sink, dot, DeliveryOutcome::Delivered);
        for request_id in [1, 2] {
            progress.request_resend(sink, request_id, held.clone());
            assert!(progress.parked_entries(sink).is_empty());
            assert!(progress.waiting_entries(sink, &held) == held);
            progress.park(sink, dot, "no");
            assert!(progress.parked_entries(sink) == held);
            assert!(progress.waiting_entries(sink, &held).is_empty());
            assert_eq!(progress.needed_entries(sink, &held), held);
        }
        let earlier = progress.clone();
        progress.record_outcome(sink, dot, DeliveryOutcome::Dropped);
        progress.merge(&earlier);
        assert!(progress.parked_entries(sink).is_empty());
        assert!(progress.needed_entries(sink, &held).is_empty());
        assert_eq!(
            progress.entries_with_outcome(sink, DeliveryOutcome::Delivered),
            held
        );
    }

    #[test]
    fn encodings_match_the_golden_bytes() {
        let sink = SinkId(1);
        let dot = dot(1, 5);
        let mut progress = DeliveryProgress::default();
        progress.record_outcome(sink, dot, DeliveryOutcome::Parked);
        progress.record_reason(sink, dot, "no");
        progress.request_resend(sink, 9, EntryNumberSet::from_iter([dot]));
        progress.removable.add(Dot { counter: 4, ..dot });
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
        let replaced_versions = vec![(Stamp(2), dot)];
        let change = LoggedChange {
            key,
            version,
            replaced_versions,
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
