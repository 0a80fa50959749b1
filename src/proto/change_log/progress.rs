//! Tracks the delivery outcome of each change log entry at each sink, and decides when an entry may
//! be removed. A sink delivers a bucket's changes to another system. A segment is one hour of one
//! partition's log. The parameter `local_entries` is always the set of a segment's entries that
//! this node stores.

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
/// The maximum number of reasons that one segment stores for its parked entries (see
/// [`DeliveryOutcome::Parked`]). An entry without a stored reason is shown with the reason of
/// another entry of the same sink.
const REASONS_MAX: usize = 16;
const REASON_BYTES_MAX: usize = 300;

/// An entry's outcome at one sink. If two sending nodes disagree, the variant that is declared
/// later wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DeliveryOutcome {
    /// The receiving system has rejected the entry, or an operator has set it aside. The entry
    /// stays in the log until an operator retries or drops it.
    Parked,
    /// An operator has discarded the entry.
    Dropped,
    Delivered,
}

/// A request to resend entries.
///
/// The same type also serves as a *parking record*. It lists the entries that were delivered once,
/// then resent, and then parked. `DeliveryProgress::outcomes` cannot show those, because
/// `Delivered` overrides `Parked`.
///
/// A parking record is stored in `DeliveryProgress::resends`, under the bitwise NOT of the request
/// id. Its fields have another meaning: `completed` holds the entries that were parked, and
/// `requested` those of them that are no longer parked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Resend {
    requested: EntryNumberSet,
    /// The requested entries that have had an outcome since the request.
    completed: EntryNumberSet,
}

/// The delivery progress of one [`Segment`]. All its sets only grow and are merged by union, so two
/// senders never undo each other's updates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryProgress {
    outcomes: BTreeMap<(SinkId, DeliveryOutcome), EntryNumberSet>,
    /// The resend requests, keyed by sink and random request id.
    resends: BTreeMap<(SinkId, u64), Resend>,
    /// Why entries were parked.
    reasons: BTreeMap<(SinkId, Dot), String>,
    /// The entries that no sink needs any more. Each replica deletes them.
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

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (version, progress) = postcard::from_bytes::<(u8, Self)>(bytes).ok()?;
        (version == VERSION).then_some(progress)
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
            if let Some(progress) = Self::decode(&body.0) {
                merged.merge(&progress);
            }
        }
        merged
    }

    pub fn merge(&mut self, other: &Self) {
        for (key, entries) in &other.outcomes {
            self.outcomes.entry(*key).or_default().merge(entries);
        }

        for (
            key,
            Resend {
                requested,
                completed,
            },
        ) in &other.resends
        {
            let resend = self.resends.entry(*key).or_default();
            resend.requested.merge(requested);
            resend.completed.merge(completed);
        }

        for ((sink, entry_number), reason) in &other.reasons {
            self.record_reason(*sink, *entry_number, reason);
        }
        self.removable.merge(&other.removable);
    }

    /// Stores why an entry was parked. If the entry already has a reason, the lexically greater one
    /// wins. Above [`REASONS_MAX`] reasons, the one with the lowest key is evicted. Both rules make
    /// the result independent of the order of merges.
    fn record_reason(&mut self, sink: SinkId, entry_number: Dot, reason: &str) {
        let reason = reason
            .get(..reason.floor_char_boundary(REASON_BYTES_MAX))
            .unwrap_or_default();
        let stored_reason = self.reasons.entry((sink, entry_number)).or_default();
        if reason > stored_reason.as_str() {
            reason.clone_into(stored_reason);
        }

        if self.reasons.len() > REASONS_MAX {
            self.reasons.pop_first();
        }
    }

    pub fn parking_reason(&self, sink: SinkId, entry_number: Dot) -> Option<&str> {
        let any_reason_of_sink = || {
            self.reasons
                .iter()
                .find(|((other_sink, _), _)| *other_sink == sink)
                .map(|(_, reason)| reason)
        };
        self.reasons
            .get(&(sink, entry_number))
            .or_else(any_reason_of_sink)
            .map(String::as_str)
    }

    fn resends(&self, sink: SinkId) -> impl Iterator<Item = (u64, &Resend)> {
        self.resends
            .range((sink, 0)..=(sink, u64::MAX))
            .map(|((_, request_id), resend)| (*request_id, resend))
    }

    pub fn record_outcome(&mut self, sink: SinkId, entry_number: Dot, outcome: DeliveryOutcome) {
        if outcome != DeliveryOutcome::Parked {
            self.unpark_resent(sink, &EntryNumberSet::from_iter([entry_number]));
        } else if self.outcome(sink, entry_number) == Some(DeliveryOutcome::Delivered) {
            let awaits_outcome = |(_, resend): &(u64, &Resend)| {
                resend.requested.contains(entry_number) && !resend.completed.contains(entry_number)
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
                    .completed
                    .add(entry_number);
            }
        }

        self.outcomes
            .entry((sink, outcome))
            .or_default()
            .add(entry_number);

        for (_, resend) in self.resends.range_mut((sink, 0)..=(sink, u64::MAX)) {
            if resend.requested.contains(entry_number) {
                resend.completed.add(entry_number);
            }
        }
    }

    /// Marks these entries as no longer parked in the sink's parking records (see `Resend`).
    fn unpark_resent(&mut self, sink: SinkId, entry_numbers: &EntryNumberSet) {
        for (_, resend) in self.resends.range_mut((sink, 0)..=(sink, u64::MAX)) {
            resend
                .requested
                .merge(&entry_numbers.intersection(&resend.completed));
        }
    }

    /// The delivered entries that were resent and are now parked. See `Resend` for the encoding.
    fn parked_by_resend(&self, sink: SinkId) -> EntryNumberSet {
        let mut parked = EntryNumberSet::default();
        for (_, resend) in self.resends(sink) {
            parked.merge(&resend.completed.clone().without(&resend.requested));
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

    pub fn park(&mut self, sink: SinkId, entry_number: Dot, reason: &str) {
        self.record_outcome(sink, entry_number, DeliveryOutcome::Parked);
        self.record_reason(sink, entry_number, reason);
    }

    /// Requests a resend of these entries, except those already marked as removable. Returns the
    /// entries that will be resent.
    pub fn request_resend(
        &mut self,
        sink: SinkId,
        request_id: u64,
        entry_numbers: EntryNumberSet,
    ) -> EntryNumberSet {
        let resendable = entry_numbers.without(&self.removable);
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
    pub fn outcome(&self, sink: SinkId, entry_number: Dot) -> Option<DeliveryOutcome> {
        let mut outcome_sets = self
            .outcomes
            .range((sink, DeliveryOutcome::Parked)..=(sink, DeliveryOutcome::Delivered));
        outcome_sets
            .rfind(|(_, entries)| entries.contains(entry_number))
            .map(|((_, outcome), _)| *outcome)
    }

    /// Returns the entries whose highest-ranking outcome at `sink` is `outcome`.
    pub fn entries_with_outcome(&self, sink: SinkId, outcome: DeliveryOutcome) -> EntryNumberSet {
        let mut outcome_sets = self
            .outcomes
            .range((sink, outcome)..=(sink, DeliveryOutcome::Delivered));
        let Some((_, matching)) = outcome_sets
            .next()
            .filter(|((_, lowest_outcome), _)| *lowest_outcome == outcome)
        else {
            return EntryNumberSet::default();
        };
        outcome_sets.fold(matching.clone(), |remaining, (_, overriding)| {
            remaining.without(overriding)
        })
    }

    /// Returns those of `local_entries` that are addressed to `sink` and have no outcome there, or
    /// an outcome below `min_outcome`.
    pub fn entries_below_outcome(
        &self,
        sink: SinkId,
        min_outcome: DeliveryOutcome,
        local_entries: &EntryNumberSet,
    ) -> EntryNumberSet {
        let addressed = local_entries
            .filter_ranges(|entry_number| {
                Addressees::from_entry_number(entry_number).includes(sink)
            })
            .without(&self.removable);
        let outcome_sets = self
            .outcomes
            .range((sink, min_outcome)..=(sink, DeliveryOutcome::Delivered));
        outcome_sets.fold(addressed, |remaining, (_, entries)| {
            remaining.without(entries)
        })
    }

    /// Like [`Self::entries_below_outcome`], plus the entries that are to be resent.
    fn outstanding_entries(
        &self,
        sink: SinkId,
        min_outcome: DeliveryOutcome,
        local_entries: &EntryNumberSet,
    ) -> EntryNumberSet {
        let mut outstanding = self.entries_below_outcome(sink, min_outcome, local_entries);
        for (
            _,
            Resend {
                requested,
                completed,
            },
        ) in self.resends(sink)
        {
            outstanding.merge(
                &requested
                    .intersection(local_entries)
                    .without(completed)
                    .without(&self.removable),
            );
        }
        outstanding
    }

    /// Returns those of `local_entries` that must be sent to `sink`.
    pub fn waiting_entries(&self, sink: SinkId, local_entries: &EntryNumberSet) -> EntryNumberSet {
        self.outstanding_entries(sink, DeliveryOutcome::Parked, local_entries)
    }

    /// Returns those of `local_entries` that `sink` still needs: the waiting and the parked
    /// entries.
    pub fn needed_entries(&self, sink: SinkId, local_entries: &EntryNumberSet) -> EntryNumberSet {
        let mut needed = self.outstanding_entries(sink, DeliveryOutcome::Dropped, local_entries);
        needed.merge(&self.parked_by_resend(sink).intersection(local_entries));
        needed
    }

    pub fn removable(&self) -> &EntryNumberSet {
        &self.removable
    }
}

/// A sending node's in-memory delivery progress, for each segment in which the node stores entries.
#[derive(Debug, Default)]
pub struct ProgressLedger {
    segments: BTreeMap<Segment, SegmentProgress>,
    unsaved_segments: BTreeSet<Segment>,
}

#[derive(Debug, Default)]
struct SegmentProgress {
    /// The progress that a write quorum has acknowledged.
    saved: DeliveryProgress,
    /// The saved progress plus unsaved changes, or `None` if there are no unsaved changes.
    latest: Option<Box<DeliveryProgress>>,
}

impl ProgressLedger {
    /// Calls `change` with a segment's latest progress and its saved progress. Afterwards the
    /// segment counts as unsaved if the two differ.
    fn update_segment(
        &mut self,
        segment: Segment,
        change: impl FnOnce(&mut DeliveryProgress, &mut DeliveryProgress),
    ) {
        let progress = self.segments.entry(segment).or_default();
        let mut latest = progress
            .latest
            .take()
            .unwrap_or_else(|| Box::new(progress.saved.clone()));
        change(&mut latest, &mut progress.saved);

        progress.latest = Some(latest).filter(|latest| **latest != progress.saved);
        if progress.latest.is_some() {
            self.unsaved_segments.insert(segment);
        } else {
            self.unsaved_segments.remove(&segment);
        }
    }

    /// Returns the progress of a segment, including unsaved changes.
    pub fn latest_progress(&self, segment: Segment) -> Option<&DeliveryProgress> {
        self.segments
            .get(&segment)
            .map(|progress| progress.latest.as_deref().unwrap_or(&progress.saved))
    }

    /// Merges the progress from this node's disk. It counts as unsaved, because it may not have
    /// reached a write quorum.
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

    /// Returns those of `local_entries` that must be sent to `sink`.
    pub fn waiting_entries(
        &self,
        sink: SinkId,
        segment: Segment,
        local_entries: &EntryNumberSet,
    ) -> EntryNumberSet {
        self.latest_progress(segment)
            .unwrap_or(&DeliveryProgress::default())
            .waiting_entries(sink, local_entries)
    }

    /// Marks each of `local_entries` as removable if no sink needs it. Only saved outcomes count.
    /// Otherwise a crash could lose the outcome of a deleted entry, and the sink's hourly delivery
    /// report could not show that it was delivered.
    pub fn mark_removable(
        &mut self,
        segment: Segment,
        local_entries: &EntryNumberSet,
        sinks: &Sinks,
    ) {
        let saved = &self.segments.entry(segment).or_default().saved;
        let candidates = local_entries
            .filter_ranges(|entry_number| {
                sinks.knows_all(Addressees::from_entry_number(entry_number))
            })
            .without(&saved.removable);
        let mut removable = sinks.iter().fold(candidates, |removable, sink| {
            removable.without(&saved.needed_entries(sink, local_entries))
        });
        if Mutant::TrimChangeLogEarly.is_on() {
            sinks.iter().for_each(|sink| {
                removable.merge(&saved.entries_with_outcome(sink, DeliveryOutcome::Delivered))
            });
        }

        if !removable.is_empty() {
            self.update_segment(segment, |latest, _| latest.removable.merge(&removable));
        }
    }

    pub fn unsaved_progress(&self) -> impl Iterator<Item = (Segment, &DeliveryProgress)> {
        self.unsaved_segments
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
            .retain(|segment, progress| should_retain(*segment, progress.latest.is_some()));
        self.unsaved_segments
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
        let [old_sink, new_sink, unaddressed_sink] = [1, 2, 3].map(SinkId);
        let segment = Segment::at_time(BucketId(1), PartitionId(0), 0);
        let entry_number = Addressees::UpTo(new_sink).entry_number(actor(1), 1);
        let id = EntryId {
            segment,
            number: entry_number,
        };
        let local_entries = EntryNumberSet::from_iter([entry_number]);
        let is_removable_after_save = |ledger: &mut ProgressLedger, sinks: &Sinks| {
            let progress = ledger.latest_progress(segment).unwrap().clone();
            ledger.mark_removable(segment, &local_entries, sinks);
            assert!(
                ledger
                    .latest_progress(segment)
                    .unwrap()
                    .removable
                    .is_empty()
            );
            ledger.mark_saved(segment, &progress);
            ledger.mark_removable(segment, &local_entries, sinks);
            ledger
                .unsaved_progress()
                .any(|(_, progress)| progress.removable.contains(entry_number))
        };
        sinks.add(old_sink);
        ledger.record_outcome(old_sink, id, DeliveryOutcome::Delivered, "");
        assert!(
            !is_removable_after_save(&mut ledger, &sinks),
            "this node has not heard of the new sink"
        );
        sinks.add(new_sink);
        sinks.add(unaddressed_sink);
        ledger.record_outcome(new_sink, id, DeliveryOutcome::Parked, "no");
        assert!(!is_removable_after_save(&mut ledger, &sinks));
        assert!(
            ledger
                .waiting_entries(new_sink, segment, &local_entries)
                .is_empty()
        );
        let mut resend_request = DeliveryProgress::default();
        resend_request.request_resend(old_sink, 9, local_entries.clone());
        ledger.merge_stored(segment, &resend_request);
        ledger.record_outcome(new_sink, id, DeliveryOutcome::Dropped, "");
        assert!(!is_removable_after_save(&mut ledger, &sinks));
        assert!(ledger.waiting_entries(old_sink, segment, &local_entries) == local_entries);
        ledger.record_outcome(old_sink, id, DeliveryOutcome::Delivered, "");
        assert!(is_removable_after_save(&mut ledger, &sinks));
    }

    #[test]
    fn a_rejected_resend_stays_parked_until_it_is_retried_or_dropped() {
        let sink = SinkId(1);
        let dot = dot(1, 5);
        let local_entries = EntryNumberSet::from_iter([dot]);
        let mut progress = DeliveryProgress::default();
        progress.record_outcome(sink, dot, DeliveryOutcome::Delivered);
        for request_id in [1, 2] {
            progress.request_resend(sink, request_id, local_entries.clone());
            assert!(progress.parked_entries(sink).is_empty());
            assert!(progress.waiting_entries(sink, &local_entries) == local_entries);
            progress.park(sink, dot, "no");
            assert!(progress.parked_entries(sink) == local_entries);
            assert!(progress.waiting_entries(sink, &local_entries).is_empty());
            assert_eq!(progress.needed_entries(sink, &local_entries), local_entries);
        }
        let earlier_progress = progress.clone();
        progress.record_outcome(sink, dot, DeliveryOutcome::Dropped);
        progress.merge(&earlier_progress);
        assert!(progress.parked_entries(sink).is_empty());
        assert!(progress.needed_entries(sink, &local_entries).is_empty());
        assert_eq!(
            progress.entries_with_outcome(sink, DeliveryOutcome::Delivered),
            local_entries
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
