//! Anti-entropy finds and repairs the keys on which two owners (replicas) of a partition differ.
//! [`ledger`] decides which owners compare, and when. [`ReplicaComparison`] is the state machine of
//! one comparison. Its caller does all I/O and the rate limiting.
//!
//! The owners first compare Merkle roots, for many partitions per request. Where roots differ, they
//! compare the trees' leaves. Where leaves differ, they compare each key's fingerprint (the hash of
//! its stored object). Differing keys are rechecked after a pause. In a partition with recent
//! writes, a key is repaired only if neither owner changed it during the pause. This rule keeps
//! writes in flight from being mistaken for lost writes. A repair merges in both directions and
//! never overwrites.
//!
//! For each partition and pair of owners, only one owner starts comparisons (see
//! [`starts_comparison`]). So the two never run the same comparison concurrently.
//!
//! Source: DeCandia 2007 §4.7.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::merkle::{Difference, SearchScope};
use ringfort_base::id::{NodeId, PartitionId};

pub mod heals;
pub mod ledger;

#[cfg(test)]
mod tests;

/// The pause before a difference is checked again. It outlasts a write in flight, which waits up to
/// a second for an owner to respond.
pub const RECHECK_DELAY_MS: u64 = 2_000;
/// How long the other owner may take for one response.
pub const RESPONSE_TIMEOUT_MS: u64 = 2_000;
/// The pause between the first two samples. A sample is the difference between the owners' Merkle
/// leaves at one moment.
pub const SAMPLE_INTERVAL_MS: u64 = 1_000;
/// The leaves are sampled again after this many pages of fingerprints, so that the search ends
/// early if the difference has disappeared, for example through hinted handoff.
const PAGES_PER_SAMPLE: u32 = 4;
/// Once this many differing keys are held in memory, they are repaired before the search continues.
pub const DIFFERING_KEYS_MAX: usize = 2_000;

/// Whether `local_node`, rather than `peer`, starts their comparisons of `partition`.
pub fn starts_comparison(local_node: NodeId, peer: NodeId, partition: PartitionId) -> bool {
    // The two nodes alternate by partition, so each starts half of the comparisons.
    let lower_id_starts = local_node
        .0
        .wrapping_add(peer.0)
        .wrapping_add(u64::from(partition.0))
        % 2
        == 0;
    local_node != peer && (local_node < peer) == lower_id_starts
}

/// One owner's Merkle root of a partition. It covers only the buckets that both compared owners
/// replicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MerkleRoot {
    pub hash: u64,
    /// Whether the partition has had no recent writes, so that no write should be in flight.
    pub is_settled: bool,
}

/// Which differing leaves a comparison searches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareMode {
    /// All differing leaves, because no writes are in flight.
    Settled,
    /// The leaves whose delta (one owner's hash minus the other's) is the same in two samples. Used
    /// for partitions with recent writes. A leaf's hash is the sum of its keys' hashes, so a lost
    /// write leaves a constant delta, even while other writes reach both owners.
    Busy,
    /// The leaves that differ in both samples, by any delta. This mode finds a lost write even if
    /// another key in the same leaf always has a write in flight. `Busy` misses such a lost write,
    /// because the leaf's delta keeps changing.
    Thorough,
}

/// The fingerprints of one key on two owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FingerprintPair {
    pub local: Option<u64>,
    pub remote: Option<u64>,
}

/// An action that the caller performs for a [`ReplicaComparison`]. `K` is the key type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ComparisonEffect<K> {
    /// Request the other owner's Merkle trees, and compare them with the local trees. Pass the
    /// result to [`ReplicaComparison::handle_leaves`].
    RequestLeaves {
        /// The id that the caller passes back with the result.
        request_id: u64,
    },
    /// Request a page of the other owner's fingerprints within `scope`, and read the local
    /// fingerprints of the same key range. Pass both to [`ReplicaComparison::handle_fingerprints`].
    RequestFingerprints {
        request_id: u64,
        scope: SearchScope,
        /// The key after which the page begins, or `None` for the first page.
        after: Option<K>,
    },
    /// Read the current fingerprints of these keys on both owners, and pass them to
    /// [`ReplicaComparison::handle_recheck`].
    Recheck {
        request_id: u64,
        /// Sorted in ascending order.
        keys: Vec<K>,
    },
    /// Fetch the objects of these keys from the other owner, and merge them. Call
    /// [`ReplicaComparison::handle_fetched`] when they are durable.
    Fetch {
        request_id: u64,
        /// Sorted in ascending order.
        keys: Vec<K>,
    },
    /// Send the current local objects that differ from the other owner's, then call
    /// [`ReplicaComparison::handle_sent`].
    Send {
        request_id: u64,
        /// Each key, paired with its fingerprint on the other owner.
        keys: Vec<(K, Option<u64>)>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ComparePhase {
    Leaves,
    BetweenSamples,
    Fingerprints,
    BeforeRecheck,
    Recheck,
    Fetch,
    Send,
    End,
}

/// The totals of a completed comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CompareTotals {
    /// The number of keys that the recheck selected for repair.
    pub differing_key_count: usize,
    /// The number of fetched objects that changed the local copy.
    pub locally_repaired_count: usize,
    /// The number of sent objects that the other owner merged.
    pub remotely_merged_count: usize,
}

/// One comparison of one partition with one other owner.
#[derive(Debug)]
pub struct ReplicaComparison<K> {
    phase: ComparePhase,
    request_id: u64,
    deadline_ms: u64,
    mode: CompareMode,
    /// The leaves that still differ, or `None` before the first sample.
    difference: Option<Difference>,
    page_count: u32,
    /// The last key whose fingerprints were compared.
    cursor: Option<K>,
    is_last_page: bool,
    /// The keys that differ, and await their recheck or repair.
    differing_keys: BTreeMap<K, FingerprintPair>,
    totals: CompareTotals,
    is_aborted: bool,
    pending_effect: Option<ComparisonEffect<K>>,
}

impl<K: Clone + Ord> ReplicaComparison<K> {
    #[must_use]
    pub fn begin(mode: CompareMode, now_ms: u64) -> Self {
        let phase = ComparePhase::Leaves;
        let deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        let pending_effect = Some(ComparisonEffect::RequestLeaves { request_id: 1 });
        Self {
            phase,
            request_id: 1,
            deadline_ms,
            mode,
            difference: None,
            page_count: 0,
            cursor: None,
            is_last_page: false,
            differing_keys: BTreeMap::new(),
            totals: CompareTotals::default(),
            is_aborted: false,
            pending_effect,
        }
    }

    fn start_request(
        &mut self,
        phase: ComparePhase,
        now_ms: u64,
        build_effect: impl FnOnce(&Self, u64) -> ComparisonEffect<K>,
    ) {
        self.phase = phase;
        self.request_id += 1;
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        self.pending_effect = Some(build_effect(self, self.request_id));
    }

    fn is_current_request(&self, request_id: u64, phase: ComparePhase) -> bool {
        request_id == self.request_id && phase == self.phase
    }

    /// Handles a sample of the difference between the owners' trees.
    pub fn handle_leaves(&mut self, request_id: u64, mut sample: Difference, now_ms: u64) {
        if !self.is_current_request(request_id, ComparePhase::Leaves) {
            return;
        }

        match &self.difference {
            Some(earlier_sample) if self.mode == CompareMode::Busy && self.page_count == 0 => {
                sample.retain_unchanged(earlier_sample)
            }
            Some(earlier_sample) => sample.retain_common(earlier_sample),
            None => {}
        }
        if sample.is_empty() {
            self.phase = ComparePhase::End;
            return;
        }

        let is_first_sample = self.difference.replace(sample).is_none();
        if is_first_sample && self.mode != CompareMode::Settled {
            (self.phase, self.deadline_ms) =
                (ComparePhase::BetweenSamples, now_ms + SAMPLE_INTERVAL_MS);
        } else {
            self.request_fingerprints(now_ms);
        }
    }

    fn request_leaves(&mut self, now_ms: u64) {
        self.start_request(ComparePhase::Leaves, now_ms, |_, request_id| {
            ComparisonEffect::RequestLeaves { request_id }
        });
    }

    fn request_next_page(&mut self, now_ms: u64) {
        if self.page_count.is_multiple_of(PAGES_PER_SAMPLE) {
            self.request_leaves(now_ms)
        } else {
            self.request_fingerprints(now_ms)
        }
    }

    fn request_fingerprints(&mut self, now_ms: u64) {
        self.start_request(
            ComparePhase::Fingerprints,
            now_ms,
            |comparison, request_id| ComparisonEffect::RequestFingerprints {
                request_id,
                scope: comparison
                    .difference
                    .as_ref()
                    .map(Difference::search_scope)
                    .unwrap_or_default(),
                after: comparison.cursor.clone(),
            },
        );
    }

    /// Handles one page of both owners' fingerprints. The page covers the keys after `cursor`, up
    /// to and including `last_key`. `last_key` is `None` at the end of the partition.
    pub fn handle_fingerprints(
        &mut self,
        request_id: u64,
        local_fingerprints: impl IntoIterator<Item = (K, u64)>,
        remote_fingerprints: impl IntoIterator<Item = (K, u64)>,
        last_key: Option<K>,
        now_ms: u64,
    ) {
        if !self.is_current_request(request_id, ComparePhase::Fingerprints) {
            return;
        }

        let mut page: BTreeMap<K, FingerprintPair> = local_fingerprints
            .into_iter()
            .map(|(key, fingerprint)| {
                let pair = FingerprintPair {
                    local: Some(fingerprint),
                    remote: None,
                };
                (key, pair)
            })
            .collect();
        for (key, fingerprint) in remote_fingerprints {
            page.entry(key)
                .or_insert(FingerprintPair {
                    local: None,
                    remote: None,
                })
                .remote = Some(fingerprint);
        }
        self.differing_keys.extend(
            page.into_iter()
                .filter(|(_, pair)| pair.local != pair.remote),
        );

        self.page_count += 1;
        self.is_last_page = last_key.is_none();
        self.cursor = last_key.or(self.cursor.take());

        if !self.is_last_page && self.differing_keys.len() < DIFFERING_KEYS_MAX {
            return self.request_next_page(now_ms);
        }
        if self.differing_keys.is_empty() {
            return self.continue_search(now_ms);
        }
        (self.phase, self.deadline_ms) = (ComparePhase::BeforeRecheck, now_ms + RECHECK_DELAY_MS);
    }

    /// Handles the current fingerprints of the keys that differed.
    pub fn handle_recheck(
        &mut self,
        request_id: u64,
        fingerprints: &BTreeMap<K, FingerprintPair>,
        now_ms: u64,
    ) {
        if !self.is_current_request(request_id, ComparePhase::Recheck) {
            return;
        }

        // Skip a key that changed during the pause, because a write may be in flight. In `Settled`
        // mode there are no recent writes, so a change is usually a repair by a third owner. That
        // mode skips a changed key only if it no longer differs.
        let is_settled = self.mode == CompareMode::Settled;
        self.differing_keys.retain(|key, pair| {
            let Some(current) = fingerprints.get(key) else {
                return false;
            };
            let is_unchanged = std::mem::replace(pair, *current) == *current;
            is_unchanged || (is_settled && current.local != current.remote)
        });
        self.totals.differing_key_count += self.differing_keys.len();

        let keys: Vec<K> = self
            .differing_keys
            .iter()
            .filter(|(_, pair)| pair.remote.is_some())
            .map(|(key, _)| key.clone())
            .collect();
        if keys.is_empty() {
            self.send_differing_objects(now_ms);
        } else {
            self.start_request(ComparePhase::Fetch, now_ms, |_, request_id| {
                ComparisonEffect::Fetch { request_id, keys }
            });
        }
    }

    /// Records that the fetched objects are merged and durable. `changed_count` is how many of them
    /// changed the local copy.
    pub fn handle_fetched(&mut self, request_id: u64, changed_count: usize, now_ms: u64) {
        if self.is_current_request(request_id, ComparePhase::Fetch) {
            self.totals.locally_repaired_count += changed_count;
            self.send_differing_objects(now_ms);
        }
    }

    fn send_differing_objects(&mut self, now_ms: u64) {
        let keys: Vec<_> = self
            .differing_keys
            .iter()
            .filter(|(_, pair)| pair.local.is_some())
            .map(|(key, pair)| (key.clone(), pair.remote))
            .collect();
        if keys.is_empty() {
            self.continue_search(now_ms);
        } else {
            self.start_request(ComparePhase::Send, now_ms, |_, request_id| {
                ComparisonEffect::Send { request_id, keys }
            });
        }
    }

    /// Records that the other owner has merged `merged_count` objects.
    pub fn handle_sent(&mut self, request_id: u64, merged_count: usize, now_ms: u64) {
        if self.is_current_request(request_id, ComparePhase::Send) {
            self.totals.remotely_merged_count += merged_count;
            self.continue_search(now_ms);
        }
    }

    fn continue_search(&mut self, now_ms: u64) {
        self.differing_keys.clear();
        if self.is_last_page {
            self.phase = ComparePhase::End
        } else {
            self.request_next_page(now_ms)
        }
    }

    /// Aborts the comparison after a failed request: the other owner did not respond or refused, or
    /// a disk write failed. A later comparison starts over.
    pub fn handle_failure(&mut self, request_id: u64) {
        if request_id == self.request_id
            && !matches!(
                self.phase,
                ComparePhase::BeforeRecheck | ComparePhase::BetweenSamples
            )
        {
            self.abort();
        }
    }

    fn abort(&mut self) {
        (self.phase, self.is_aborted, self.pending_effect) = (ComparePhase::End, true, None);
        self.differing_keys.clear();
    }

    pub fn poll_effect(&mut self) -> Option<ComparisonEffect<K>> {
        self.pending_effect.take()
    }

    pub fn poll_timeout(&self) -> u64 {
        self.deadline_ms
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        if now_ms < self.deadline_ms {
            return;
        }

        match self.phase {
            ComparePhase::BeforeRecheck => {
                let keys = self.differing_keys.keys().cloned().collect();
                self.start_request(ComparePhase::Recheck, now_ms, |_, request_id| {
                    ComparisonEffect::Recheck { request_id, keys }
                });
            }
            ComparePhase::BetweenSamples => self.request_leaves(now_ms),
            ComparePhase::End => {}
            ComparePhase::Leaves
            | ComparePhase::Fingerprints
            | ComparePhase::Recheck
            | ComparePhase::Fetch
            | ComparePhase::Send => self.abort(),
        }
    }

    /// The differing keys that await their recheck or repair, in order.
    pub fn differing_keys(&self) -> impl Iterator<Item = (&K, &FingerprintPair)> {
        self.differing_keys.iter()
    }

    /// Returns how many pages of fingerprints have been compared so far.
    pub fn pages_compared(&self) -> u32 {
        self.page_count
    }

    pub fn has_ended(&self) -> bool {
        self.phase == ComparePhase::End
    }

    /// Returns the totals, or `None` if the comparison is still running or was aborted.
    pub fn outcome(&self) -> Option<CompareTotals> {
        (self.has_ended() && !self.is_aborted).then_some(self.totals)
    }
}
