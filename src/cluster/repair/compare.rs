//! Compares this node's copy of a partition with one peer's copy, and exchanges the keys that
//! differ. A digest is a key with its object's fingerprint (content hash). This module does the I/O
//! for the state machine [`ReplicaComparison`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};

use crate::handoff::pull::PartitionTransfer;
use crate::repair::answer::{DigestPage, DigestScan};
use crate::repair::{Repair, add_count, record_comparison};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{CONCURRENT_HINTS_MAX, HANDOFF_PAGE_OBJECTS};
use ringfort_base::time::MonotonicTime;
use ringfort_proto::cluster::exchange::{
    CompareMode, ComparisonEffect, FingerprintPair, RESPONSE_TIMEOUT_MS, ReplicaComparison,
};
use ringfort_proto::cluster::merkle::{Difference, LeafSet, SearchScope};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{RangeChecksum, Request, Response};
use ringfort_runtime::budget::Priority;
use ringfort_runtime::cluster::transport::{Lane, NoResponse};
use ringfort_runtime::control::view::View;
use ringfort_store::partition::skip_damaged;

/// The maximum number of attempts per request. Without retries, one lost message would force the
/// whole comparison to start over.
const ATTEMPTS_MAX: usize = 3;

/// One comparison of a partition with its copy on `peer`.
pub(super) struct Comparison {
    repair: Arc<Repair>,
    /// A snapshot of the cluster state. The peer answers only while the partition's owners are the
    /// same as in this snapshot.
    view: Arc<View>,
    peer: NodeId,
    partition: PartitionId,
    permits: Arc<Semaphore>,
}

impl Comparison {
    pub(super) fn new(
        repair: &Arc<Repair>,
        view: &Arc<View>,
        peer: NodeId,
        partition: PartitionId,
        permits: Arc<Semaphore>,
    ) -> Self {
        Self {
            repair: repair.clone(),
            view: Arc::clone(view),
            peer,
            partition,
            permits,
        }
    }

    pub(super) async fn run(self, mode: CompareMode) {
        let mut state_machine = ReplicaComparison::begin(mode, MonotonicTime::now().as_millis());
        while !state_machine.has_ended() && !self.repair.stopping.has_begun() {
            if let Some(effect) = state_machine.poll_effect() {
                // The permits limit how many comparisons are active. Hold one for a single effect
                // only, so that a sleeping comparison does not block the others. The semaphore is
                // never closed, so `acquire` cannot fail.
                let _permit = self.permits.acquire().await;
                self.perform_effect(&mut state_machine, effect).await;
            } else {
                let timeout = MonotonicTime::from_millis(state_machine.poll_timeout()).remaining();
                tokio::time::sleep(timeout).await;
                state_machine.handle_timeout(MonotonicTime::now().as_millis());
            }
        }

        record_comparison(
            &self.repair,
            self.peer,
            self.partition,
            state_machine.outcome(),
            state_machine.pages_compared(),
        );
    }

    async fn perform_effect(
        &self,
        state_machine: &mut ReplicaComparison<IndexKey>,
        effect: ComparisonEffect<IndexKey>,
    ) {
        let now_ms = || MonotonicTime::now().as_millis();

        match effect {
            ComparisonEffect::RequestLeaves { request_id } => match self.differing_leaves().await {
                Some(leaves) => state_machine.handle_leaves(request_id, leaves, now_ms()),
                None => state_machine.handle_failure(request_id),
            },
            ComparisonEffect::RequestFingerprints {
                request_id,
                scope,
                after,
            } => match self.fetch_digest_pages(scope, after).await {
                Some((local_digests, remote_digests, last_key)) => state_machine
                    .handle_fingerprints(
                        request_id,
                        local_digests,
                        remote_digests,
                        last_key,
                        now_ms(),
                    ),
                None => state_machine.handle_failure(request_id),
            },
            ComparisonEffect::Recheck { request_id, keys } => {
                match self.recheck_keys(&keys).await {
                    Some(pairs) => state_machine.handle_recheck(request_id, &pairs, now_ms()),
                    None => state_machine.handle_failure(request_id),
                }
            }
            ComparisonEffect::Fetch { request_id, keys } => match self.pull_keys(&keys).await {
                Some(changed_count) => {
                    state_machine.handle_fetched(request_id, changed_count, now_ms())
                }
                None => state_machine.handle_failure(request_id),
            },
            ComparisonEffect::Send { request_id, keys } => match self.push_keys(&keys).await {
                Some(sent_count) => state_machine.handle_sent(request_id, sent_count, now_ms()),
                None => state_machine.handle_failure(request_id),
            },
        }
    }

    async fn send_request(&self, request: Request) -> Option<Response> {
        let body =
            self.repair
                .kv
                .encode_request(&self.view, self.partition, RESPONSE_TIMEOUT_MS, request);

        for _ in 0..ATTEMPTS_MAX {
            let result = self
                .repair
                .cluster
                .send_request(
                    self.peer,
                    Lane::Bulk,
                    body.clone(),
                    Duration::from_millis(RESPONSE_TIMEOUT_MS),
                )
                .await;
            match result {
                Ok(frame) => return Some(frame.response),
                Err(NoResponse::Unanswered) => {}
                Err(NoResponse::NotSent) => return None,
            }
        }
        None
    }

    /// Fetches the peer's Merkle trees, and returns the leaves that differ from the local trees.
    async fn differing_leaves(&self) -> Option<Difference> {
        let partition = self.partition;
        let local_trees = self
            .repair
            .shared_merkle_trees(&self.view, self.peer, partition);

        let Response::MerkleTrees(remote_trees) = self
            .send_request(Request::MerkleTrees { partition })
            .await?
        else {
            return None;
        };
        Some(Difference::between(&local_trees.await?, &remote_trees))
    }

    /// Reads the next page of digests on both nodes. Returns
    /// `(local digests, peer digests, last key)`. Both lists cover the same key range, which ends
    /// at `last key`, or at the end of the partition if that is `None`.
    async fn fetch_digest_pages(
        &self,
        scope: SearchScope,
        after: Option<IndexKey>,
    ) -> Option<(Vec<(IndexKey, u64)>, Vec<(IndexKey, u64)>, Option<IndexKey>)> {
        let partition = self.partition;
        let leaves = scope.leaves;
        let scope = self
            .repair
            .shared_scope(&self.view, self.peer, partition, scope)?;
        self.repair.comparison_ledger.lock().record_search_started(
            self.peer,
            partition,
            MonotonicTime::now().as_millis(),
        );

        let scan = DigestScan {
            partition,
            scope: scope.clone(),
            after: after.clone(),
            until: None,
        };
        let repair = Arc::clone(&self.repair);
        let read_page = move || {
            repair.kv.wait_for_index_to_catch_up()?;
            repair.scan_digest_page(&scan)
        };
        let mut local_page = self
            .repair
            .budget
            .run(Priority::Urgent, "searching for differing keys", read_page)
            .await
            .ok()?;

        let wire_after = after.as_ref().map(WireKey::from);
        let wire_last_key = local_page
            .cursor
            .as_ref()
            .map(|(key, _)| WireKey::from(key));
        let range = Box::new(RangeChecksum {
            scope,
            after_key: wire_after,
            last_key: wire_last_key,
            sum: local_page.checksum(),
        });

        let response = self
            .send_request(Request::CompareRange { partition, range })
            .await?;
        // `Received` means that the checksums match, so the peer has the same digests.
        let mut remote_page = if response == Response::Received {
            local_page.clone()
        } else {
            self.parse_page(response, leaves, after)?
        };

        // Either side may have reached its page limit first, so both pages are cut at the earlier
        // cursor.
        let last_key = local_page
            .cursor
            .into_iter()
            .chain(remote_page.cursor)
            .map(|(key, _)| key)
            .min();
        for digests in [&mut local_page.digests, &mut remote_page.digests] {
            digests.retain(|(key, _)| last_key.as_ref().is_none_or(|last_key| key <= last_key));
        }
        Some((local_page.digests, remote_page.digests, last_key))
    }

    fn parse_page(
        &self,
        response: Response,
        leaves: LeafSet,
        after: Option<IndexKey>,
    ) -> Option<DigestPage> {
        let Response::Digests { digests, has_more } = response else {
            return None;
        };
        let mut digests = self.parse_digests(digests)?;

        // The keys must ascend from `after`, or paging might never end.
        let keys = after.iter().chain(digests.iter().map(|(key, _)| key));
        if !keys.is_sorted_by(|previous, next| previous < next) {
            return None;
        }

        let cursor = if has_more {
            Some(digests.last()?.clone())
        } else {
            None
        };
        digests.retain(|(key, _)| leaves.contains_key(key.as_bytes()));
        Some(DigestPage { digests, cursor })
    }

    /// Parses the keys of a response. Returns `None` if any key is malformed or in another
    /// partition.
    fn parse_digests(&self, digests: Vec<(WireKey, u64)>) -> Option<Vec<(IndexKey, u64)>> {
        let parse = |(key, fingerprint): (WireKey, u64)| {
            let key = key.to_index_key()?;
            (key.partition() == self.partition).then_some((key, fingerprint))
        };
        digests.into_iter().map(parse).collect()
    }

    /// Reads the fingerprints of these keys again on both nodes.
    async fn recheck_keys(&self, keys: &[IndexKey]) -> Option<BTreeMap<IndexKey, FingerprintPair>> {
        let mut pairs = BTreeMap::new();
        for chunk in keys.chunks(HANDOFF_PAGE_OBJECTS) {
            let request = Request::DigestsByKey {
                partition: self.partition,
                keys: chunk.iter().map(WireKey::from).collect(),
            };
            let Response::Digests { digests, .. } = self.send_request(request).await? else {
                return None;
            };
            let remote_fingerprints: BTreeMap<IndexKey, u64> =
                self.parse_digests(digests)?.into_iter().collect();

            let fingerprint_results = self.repair.local_fingerprints(chunk.to_vec()).await.ok()?;
            for (key, local_fingerprint) in chunk.iter().zip(fingerprint_results) {
                let pair = FingerprintPair {
                    local: local_fingerprint.ok()?,
                    remote: remote_fingerprints.get(key).copied(),
                };
                pairs.insert(key.clone(), pair);
            }
        }
        Some(pairs)
    }

    /// Returns the local fingerprints of these keys. A damaged object counts as absent, so that it
    /// does not stop the repair of the other keys.
    async fn readable_fingerprints(&self, keys: Vec<IndexKey>) -> Option<Vec<Option<u64>>> {
        self.repair
            .local_fingerprints(keys)
            .await
            .ok()?
            .into_iter()
            .map(|fingerprint| skip_damaged(fingerprint).ok())
            .collect()
    }

    /// Merges the peer's copies of these keys. Returns how many keys changed on this node.
    async fn pull_keys(&self, keys: &[IndexKey]) -> Option<usize> {
        let counters = &self.repair.counters;
        // Dropping the sender would cancel the fetch, so hold it until this function returns.
        let (_cancel_guard, cancel_receiver) = watch::channel(());
        let transfer = PartitionTransfer::new(&self.repair.handoff, &self.view, self.partition);

        let mut changed_count = 0;
        for chunk in keys.chunks(HANDOFF_PAGE_OBJECTS) {
            let fingerprints_before = self.readable_fingerprints(chunk.to_vec()).await?;
            let received_bytes = transfer
                .fetch_keys(self.peer, chunk, &cancel_receiver)
                .await?;
            let fingerprints_after = self.readable_fingerprints(chunk.to_vec()).await?;

            let changed_in_chunk = fingerprints_before
                .iter()
                .zip(&fingerprints_after)
                .filter(|(before, after)| before != after)
                .count();
            add_count(&counters.pulled_keys, changed_in_chunk);
            counters
                .transferred_bytes
                .fetch_add(received_bytes, Ordering::Relaxed);
            changed_count += changed_in_chunk;
        }
        Some(changed_count)
    }

    /// Sends the peer the objects that still differ, and returns how many were sent. `keys` pairs
    /// each key with the peer's fingerprint.
    async fn push_keys(&self, keys: &[(IndexKey, Option<u64>)]) -> Option<usize> {
        let repair = &self.repair;
        let counters = &self.repair.counters;
        let local_fingerprints = self
            .readable_fingerprints(keys.iter().map(|(key, _)| key.clone()).collect())
            .await?;
        let differing_keys: Vec<_> = keys
            .iter()
            .zip(local_fingerprints)
            .filter_map(|((key, remote), local)| (local != *remote).then_some(key))
            .collect();

        let mut sent_count = 0;
        while sent_count < differing_keys.len() {
            let batch = differing_keys
                .iter()
                .skip(sent_count)
                .take(CONCURRENT_HINTS_MAX)
                .copied()
                .cloned()
                .collect();
            let send_outcome = repair.handoff.send_keys(self.peer, batch).await.ok()?;
            if send_outcome.delivered.contains(&false) {
                return None;
            }

            add_count(&counters.sent_keys, send_outcome.delivered.len());
            counters
                .transferred_bytes
                .fetch_add(send_outcome.sent_bytes, Ordering::Relaxed);
            sent_count += send_outcome.delivered.len();
        }
        Some(differing_keys.len())
    }
}
