//! Repairs gaps. A gap is a key range that disk damage has destroyed in this node's storage index
//! (see `store::gaps`). The node refills a gap by copying its keys from the other owners, and
//! serves all other keys meanwhile.
//!
//! A key counts as *lost* as long as a gap prevents this node from reading it. This node takes no
//! part in the quorums for a lost key, so the local copy does not change during the refill.
//!
//! Each lost key is copied from N-W+1 other owners (the sources), where N is the number of replicas
//! and W the write quorum. An acknowledged write is missing from at most N-W owners, so at least
//! one source has it. If a bucket has no other owner, its gaps stay open until an operator accepts
//! the loss.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::handoff::Handoff;
use crate::handoff::pull::PartitionTransfer;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::limits::{HANDOFF_BUSY_PAUSE, OPERATION_BUDGET};
use ringfort_proto::cluster::merkle::SearchScope;
use ringfort_proto::cluster::ring::sources::MergeSources;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{RangeChecksum, Request, Response};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::gaps::{Gap, GapExtent};
use ringfort_store::partition::StoreError;
use ringfort_store::partition::salvage::Refill;

const GAP_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Refilled gaps are closed in batches of this size, because closing rewrites the whole file that
/// lists the gaps.
const GAPS_PER_BATCH: usize = 32;

pub struct GapRefiller {
    handoff: Arc<Handoff>,
    /// The gaps for which [`Self::prepare`] has run.
    prepared_gaps: Vec<Gap>,
}

impl GapRefiller {
    async fn refill_all(&mut self) -> Result<(), NodeError> {
        let mut gaps = self.handoff.store.gaps().all();
        gaps.retain(|gap| gap.extent != GapExtent::Unverified);

        // Catch up with the Raft log first. With an outdated list of buckets, a gap in a new bucket
        // would be closed as if that bucket had been removed.
        self.handoff.control.raft.catch_up().await?;

        for batch in gaps.chunks(GAPS_PER_BATCH) {
            let mut refill_results = Vec::new();
            for gap in batch {
                refill_results.push((gap.clone(), self.refill(gap, &gaps).await?));
            }

            let store = Arc::clone(&self.handoff.store);
            worker::run_blocking("closing gaps", move || {
                Ok(store.close_gaps(&refill_results)?)
            })
            .await?;
        }

        // Forget the closed gaps, so that `prepare` runs again if the same keys are lost again.
        let open_gaps = self.handoff.store.gaps().all();
        self.prepared_gaps.retain(|prepared_gap| {
            open_gaps
                .iter()
                .any(|gap| prepared_gap.covers_with_same_leaves(gap))
        });
        if open_gaps.is_empty() {
            tracing::info!("no key is lost on this node any more");
        }
        Ok(())
    }

    /// Refills one gap as far as possible. Returns the buckets in which the gap remains open.
    async fn refill(&mut self, gap: &Gap, all_gaps: &[Gap]) -> Result<Vec<BucketId>, NodeError> {
        let view = self.handoff.control.view();
        let local_node = self.handoff.cluster.identity.node;
        let assignment = view.assignment(gap.partition());
        let mut unfilled_buckets = Vec::new();

        for bucket in view.state.buckets.values() {
            let Some(bucket_gap) = gap.part_in_bucket(bucket.id) else {
                continue;
            };

            // Only an owner of the bucket in this partition needs sources. A non-owner just drops
            // the keys that remain in the gap.
            let sources = assignment.refill_sources(local_node, &[bucket.replication]);
            let is_owner = assignment.is_owner(local_node, bucket.replication);
            let has_enough_sources = !sources.nodes().is_empty()
                && sources.is_satisfied_by(&self.handoff.cluster.live_nodes());
            if is_owner && !has_enough_sources {
                unfilled_buckets.push(bucket.id);
                continue;
            }

            self.prepare(gap, all_gaps).await?;
            let transfer = PartitionTransfer::new(&self.handoff, &view, gap.partition());
            let has_all_acked_writes =
                !is_owner || assignment.is_copy_redundant(local_node, bucket.replication);
            let refill = GapRefill {
                transfer,
                gap: bucket_gap,
                bucket,
                sources,
                has_all_acked_writes,
            };
            if refill.run().await?.is_none() {
                unfilled_buckets.push(bucket.id);
            }
        }
        Ok(unfilled_buckets)
    }

    /// Prepares for a refill: waits for writes in flight, and switches to a new actor (the writer
    /// id in version vectors). One preparation covers `all_gaps`. Does nothing if an earlier
    /// preparation covered `gap`.
    async fn prepare(&mut self, gap: &Gap, all_gaps: &[Gap]) -> Result<(), NodeError> {
        if self
            .prepared_gaps
            .iter()
            .any(|prepared_gap| prepared_gap.covers_with_same_leaves(gap))
        {
            return Ok(());
        }

        // A write that this node acknowledged before the loss may still be on its way to the
        // sources. Wait for the longest time that a request may take.
        tokio::time::sleep(OPERATION_BUDGET).await;
        // An actor may write to a key only if it knows all of its earlier writes to that key. The
        // gap may have destroyed some writes of the current actor, so switch to a new one.
        self.handoff.store.renew_actor().await?;
        self.prepared_gaps = all_gaps.to_vec();
        Ok(())
    }
}

/// The refill of one gap in one bucket. Its methods return `Ok(None)` if too few sources returned
/// their copy of the gap's key range.
struct GapRefill<'a> {
    transfer: PartitionTransfer,
    gap: Gap,
    bucket: &'a Bucket,
    sources: MergeSources,
    /// Whether the sources together hold every acknowledged write. See
    /// [`Refill::has_all_acked_writes`].
    has_all_acked_writes: bool,
}

impl GapRefill<'_> {
    async fn run(&self) -> Result<Option<()>, NodeError> {
        // A range request excludes the key at its lower bound. That key may be lost too, so refill
        // it separately.
        let [lower_bound, _] = self.gap.listing_bounds();
        let lost_keys = self
            .find_keys_to_refill(Vec::from_iter(lower_bound), Vec::new())
            .await?;
        if self.fetch_and_store(lost_keys).await?.is_none() {
            return Ok(None);
        }

        let mut finished_sources = BTreeSet::new();
        for source in self.sources.nodes() {
            if !self.sources.is_satisfied_by(&finished_sources)
                && self.copy_keys_from(source).await?.is_some()
            {
                finished_sources.insert(source);
            }
        }

        if self.sources.is_satisfied_by(&finished_sources) {
            self.replace_unlisted_objects().await
        } else {
            Ok(None)
        }
    }

    /// Requests `source`'s list of the keys in the gap. Fetches each lost key whose local object
    /// differs from the listed one.
    async fn copy_keys_from(&self, source: NodeId) -> Result<Option<()>, NodeError> {
        let partition = self.gap.partition();
        let scope = SearchScope {
            buckets: [self.bucket.id].into(),
            leaves: self.gap.leaves,
        };
        // Request no more than the gap. A wider range could overlap one of the source's own gaps,
        // and the source would then refuse it.
        let [mut after, upper_bound] = self
            .gap
            .listing_bounds()
            .map(|key| key.as_ref().map(WireKey::from));

        loop {
            // List the source's keys by sending the checksum of an empty range, which is zero. If
            // the source's range is empty too, it responds with `Received`. Otherwise the checksums
            // differ, and it sends a page of digests (keys with their content hashes).
            let range = Box::new(RangeChecksum {
                scope: scope.clone(),
                after_key: after.take(),
                last_key: upper_bound.clone(),
                sum: 0,
            });
            let response = self
                .transfer
                .send_request(source, Request::CompareRange { partition, range })
                .await;
            let (digests, has_more) = match response.map(|frame| frame.response) {
                Some(Response::Received) => return Ok(Some(())),
                Some(Response::Digests { digests, has_more }) => (digests, has_more),
                Some(_) | None => return Ok(None),
            };

            after = digests.last().map(|(key, _)| key.clone());
            let keys = digests
                .iter()
                .filter_map(|(key, _)| key.to_index_key())
                .collect();
            let lost_keys = self.find_keys_to_refill(keys, digests).await?;
            if self.fetch_and_store(lost_keys).await?.is_none() {
                return Ok(None);
            }
            if !has_more {
                return Ok(Some(()));
            }
        }
    }

    /// Replaces or removes each lost key's local object that matches no source's copy. This covers
    /// the keys that exist only on this node, which `copy_keys_from` misses because no source lists
    /// them.
    async fn replace_unlisted_objects(&self) -> Result<Option<()>, NodeError> {
        let [mut cursor, upper_bound] = self.gap.listing_bounds();
        while upper_bound.is_none() || cursor < upper_bound {
            let mut keys = self
                .transfer
                .handoff
                .page_of_keys(self.gap.partition(), self.bucket.id, cursor)
                .await?;
            let Some(last_key) = keys.last().cloned() else {
                return Ok(Some(()));
            };
            cursor = Some(last_key);

            keys.retain(|key| self.gap.contains(key.as_bytes()));
            if keys.is_empty() {
                continue;
            }

            let Some(digests) = self.transfer.fetch_digests(&self.sources, &keys).await else {
                return Ok(None);
            };
            let lost_keys = self.find_keys_to_refill(keys, digests).await?;
            if self.fetch_and_store(lost_keys).await?.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    }

    /// Selects the keys to fetch from the sources. A key is selected if it is in the gap, the store
    /// still reports it as lost (unreadable), and its local object matches none of `digests`.
    async fn find_keys_to_refill(
        &self,
        mut keys: Vec<IndexKey>,
        digests: Vec<(WireKey, u64)>,
    ) -> Result<Vec<IndexKey>, NodeError> {
        keys.retain(|key| self.gap.contains(key.as_bytes()));
        let store = Arc::clone(&self.transfer.handoff.store);

        worker::run_blocking("refilling lost keys", move || {
            keys.retain(|key| store.is_lost(key));
            for (key, fingerprint) in digests {
                if let Some(key) = key.to_index_key()
                    && let Ok(index) = keys.binary_search(&key)
                    && store.has_stored_fingerprint(&key, fingerprint)
                {
                    keys.remove(index);
                }
            }
            Ok(keys)
        })
        .await
    }

    /// Fetches these keys from the sources, and durably stores the merged copies.
    async fn fetch_and_store(&self, mut keys: Vec<IndexKey>) -> Result<Option<()>, NodeError> {
        let bucket_kind = self.bucket.definition.kind;
        let has_all_acked_writes = self.has_all_acked_writes;

        while !keys.is_empty() {
            let Some(mut copies) = self
                .transfer
                .fetch_copies(&self.sources, &keys, bucket_kind)
                .await
            else {
                return Ok(None);
            };
            let page_keys: Vec<_> = keys.iter().take(copies.covered_count).cloned().collect();

            let store = Arc::clone(&self.transfer.handoff.store);
            let submit_writes = move || {
                let mut pending_writes = Vec::new();
                for key in &page_keys {
                    let refill = Refill {
                        object: copies.merged_objects.remove(key),
                        bucket_kind,
                        purge_floor: copies.purge_floor,
                        has_all_acked_writes,
                    };
                    match store.refill(key, refill) {
                        Err(StoreError::Busy) => break,
                        write_result => pending_writes.push(write_result?),
                    }
                }
                Ok(pending_writes)
            };
            let pending_writes = worker::run_blocking("refilling lost keys", submit_writes).await?;

            let stored_count = keys.drain(..pending_writes.len()).len();
            if stored_count == 0 {
                tokio::time::sleep(HANDOFF_BUSY_PAUSE).await;
            }
            for pending in pending_writes.into_iter().flatten() {
                pending.wait_durable().await?;
            }
        }
        Ok(Some(()))
    }
}

impl Worker<Option<GapRefiller>> for Handoff {
    const NAME: &str = "lost keys";
    const STOP: Stop = Stop::Cancel;
    const START: Wake = Wake::Tick(GAP_CHECK_INTERVAL);

    async fn work(self: &Arc<Self>, refiller: &mut Option<GapRefiller>) -> Wake {
        let refiller = refiller.get_or_insert_with(|| GapRefiller {
            handoff: Arc::clone(self),
            prepared_gaps: Vec::new(),
        });
        if !self.store.gaps().is_empty()
            && let Err(error) = refiller.refill_all().await
        {
            tracing::debug!(%error, "lost keys are not refilled yet");
            worker::record_error(&error);
        }
        Wake::Tick(GAP_CHECK_INTERVAL)
    }
}
