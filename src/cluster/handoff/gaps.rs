//! Refills gaps from the other owners, while the node serves all other keys. A gap is a range of
//! keys that disk damage has destroyed in this node's storage index (`store::gaps`).
//!
//! This node joins no quorum for a lost key, so its copy does not change meanwhile. As after a
//! larger loss (`durability`), the key is copied from N-W+1 other owners (the sources), because at
//! least one of them has each acknowledged write. A bucket with no other owner keeps its gaps until
//! an operator accepts the loss.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::handoff::Handoff;
use crate::handoff::pull::Transfer;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::limits::{HANDOFF_BUSY_PAUSE, OPERATION_BUDGET};
use ringfort_proto::cluster::merkle::Scope;
use ringfort_proto::cluster::ring::sources::Sources;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{RangeSum, Request, Response};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::gaps::{Extent, Gap};
use ringfort_store::partition::StoreError;
use ringfort_store::partition::salvage::Refill;

const TICK: Duration = Duration::from_secs(2);
/// Refilled gaps are closed in batches of this size, because each batch rewrites the file that
/// lists the gaps.
const CLOSE_EVERY: usize = 32;

pub struct Refiller {
    handoff: Arc<Handoff>,
    /// The gaps for which [`Self::prepare`] has run.
    prepared: Vec<Gap>,
}

impl Refiller {
    async fn refill_all(&mut self) -> Result<(), NodeError> {
        let mut gaps = self.handoff.store.gaps().all();
        gaps.retain(|gap| gap.extent != Extent::Unverified);

        // Catch up first. With an outdated list of buckets, a gap in a new bucket would be closed
        // as if that bucket had been removed.
        self.handoff.control.group.catch_up().await?;

        for batch in gaps.chunks(CLOSE_EVERY) {
            let mut closed = Vec::new();
            for gap in batch {
                closed.push((gap.clone(), self.refill(gap, &gaps).await?));
            }

            let store = Arc::clone(&self.handoff.store);
            worker::block("closing gaps", move || Ok(store.close_gaps(&closed)?)).await?;
        }

        // Forget the closed gaps, so that `prepare` runs again if the same keys are lost again.
        let open_gaps = self.handoff.store.gaps().all();
        self.prepared
            .retain(|prepared| open_gaps.iter().any(|gap| prepared.includes(gap)));
        if open_gaps.is_empty() {
            tracing::info!("no key is lost on this node any more");
        }
        Ok(())
    }

    /// Refills one gap as far as possible. Returns the buckets in which the gap remains open.
    async fn refill(&mut self, gap: &Gap, all_gaps: &[Gap]) -> Result<Vec<BucketId>, NodeError> {
        let view = self.handoff.control.view();
        let me = self.handoff.cluster.identity.node;
        let assignment = view.assignment(gap.partition());
        let mut unfilled_buckets = Vec::new();

        for bucket in view.state.buckets.values() {
            let Some(bucket_gap) = gap.in_bucket(bucket.id) else {
                continue;
            };

            // If this node does not own the bucket, it needs no source: it only drops the remaining
            // keys.
            let sources = assignment.refill_sources(me, &[bucket.numbers]);
            let is_owner = assignment.is_owner(me, bucket.numbers);
            let has_sources = !sources.nodes().is_empty()
                && sources.is_satisfied_by(&self.handoff.cluster.live_nodes());
            if is_owner && !has_sources {
                unfilled_buckets.push(bucket.id);
                continue;
            }

            self.prepare(gap, all_gaps).await?;
            let transfer = Transfer::new(&self.handoff, &view, gap.partition());
            let is_complete = !is_owner || assignment.is_elsewhere(me, bucket.numbers);
            let refill = GapRefill {
                transfer,
                gap: bucket_gap,
                bucket,
                sources,
                is_complete,
            };
            if refill.run().await?.is_none() {
                unfilled_buckets.push(bucket.id);
            }
        }
        Ok(unfilled_buckets)
    }

    /// Waits for writes in flight and switches to a new actor (the writer id in version vectors)
    /// before a gap is refilled. This runs once for gaps that appear together.
    async fn prepare(&mut self, gap: &Gap, all_gaps: &[Gap]) -> Result<(), NodeError> {
        if self.prepared.iter().any(|prepared| prepared.includes(gap)) {
            return Ok(());
        }

        // A write that this node acknowledged before the loss may still be on its way to the
        // sources.
        tokio::time::sleep(OPERATION_BUDGET).await;
        // An actor must know all of its earlier writes to a key, and the current one may have lost
        // some.
        self.handoff.store.renew_actor().await?;
        self.prepared = all_gaps.to_vec();
        Ok(())
    }
}

/// The refill of one gap in one bucket. Its methods return `Ok(None)` if too few sources could read
/// the gap.
struct GapRefill<'a> {
    transfer: Transfer,
    gap: Gap,
    bucket: &'a Bucket,
    sources: Sources,
    /// See [`Refill::is_complete`].
    is_complete: bool,
}

impl GapRefill<'_> {
    async fn run(&self) -> Result<Option<()>, NodeError> {
        // A listing excludes its lower bound, but that key may be lost too, so it is refilled
        // separately.
        let [lower_bound, _] = self.gap.listing_bounds();
        let lost_keys = self
            .lost_without_match(Vec::from_iter(lower_bound), Vec::new())
            .await?;
        if self.fetch_and_store(lost_keys).await?.is_none() {
            return Ok(None);
        }

        let mut listed_sources = BTreeSet::new();
        for source in self.sources.nodes() {
            if !self.sources.is_satisfied_by(&listed_sources)
                && self.copy_keys_from(source).await?.is_some()
            {
                listed_sources.insert(source);
            }
        }

        if self.sources.is_satisfied_by(&listed_sources) {
            self.replace_leftovers().await
        } else {
            Ok(None)
        }
    }

    /// Fetches each lost key that a source holds in another version than this node.
    async fn copy_keys_from(&self, source: NodeId) -> Result<Option<()>, NodeError> {
        let partition = self.gap.partition();
        let scope = Scope {
            buckets: [self.bucket.id].into(),
            leaves: self.gap.leaves,
        };
        // A source refuses a range in which it has a gap itself.
        let [mut after, until] = self
            .gap
            .listing_bounds()
            .map(|key| key.as_ref().map(WireKey::from));

        loop {
            // Zero is the checksum of an empty range. A source therefore responds with `Received`
            // if it has no more keys in the range, and otherwise with a page of digests.
            let range = Box::new(RangeSum {
                scope: scope.clone(),
                after: after.take(),
                until: until.clone(),
                sum: 0,
            });
            let response = self
                .transfer
                .send_request(source, Request::Range { partition, range })
                .await;
            let (digests, more) = match response.map(|frame| frame.response) {
                Some(Response::Received) => return Ok(Some(())),
                Some(Response::Digests { digests, more }) => (digests, more),
                Some(_) | None => return Ok(None),
            };

            after = digests.last().map(|(key, _)| key.clone());
            let keys = digests.iter().filter_map(|(key, _)| key.get()).collect();
            let lost_keys = self.lost_without_match(keys, digests).await?;
            if self.fetch_and_store(lost_keys).await?.is_none() {
                return Ok(None);
            }
            if !more {
                return Ok(Some(()));
            }
        }
    }

    /// Replaces or removes the damaged and outdated objects that no source has listed.
    async fn replace_leftovers(&self) -> Result<Option<()>, NodeError> {
        let [mut after, until] = self.gap.listing_bounds();
        while until.is_none() || after < until {
            let mut keys = self
                .transfer
                .handoff
                .page_of_keys(self.gap.partition(), self.bucket.id, after)
                .await?;
            let Some(last_key) = keys.last().cloned() else {
                return Ok(Some(()));
            };
            after = Some(last_key);

            keys.retain(|key| self.gap.contains(key.as_bytes()));
            if keys.is_empty() {
                continue;
            }

            let Some(digests) = self.transfer.fetch_digests(&self.sources, &keys).await else {
                return Ok(None);
            };
            let lost_keys = self.lost_without_match(keys, digests).await?;
            if self.fetch_and_store(lost_keys).await?.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    }

    /// Returns the lost keys of the gap whose local object has none of these fingerprints.
    async fn lost_without_match(
        &self,
        mut keys: Vec<IndexKey>,
        digests: Vec<(WireKey, u64)>,
    ) -> Result<Vec<IndexKey>, NodeError> {
        keys.retain(|key| self.gap.contains(key.as_bytes()));
        let store = Arc::clone(&self.transfer.handoff.store);

        worker::block("refilling lost keys", move || {
            keys.retain(|key| store.is_lost(key));
            for (key, fingerprint) in digests {
                if let Some(key) = key.get()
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
        let kind = self.bucket.definition.kind;
        let is_complete = self.is_complete;

        while !keys.is_empty() {
            let Some(mut copies) = self.transfer.fetch_copies(&self.sources, &keys, kind).await
            else {
                return Ok(None);
            };
            let page: Vec<_> = keys.iter().take(copies.covered_count).cloned().collect();

            let store = Arc::clone(&self.transfer.handoff.store);
            let submit = move || {
                let mut pending_writes = Vec::new();
                for key in &page {
                    let refill = Refill {
                        object: copies.merged.remove(key),
                        kind,
                        floor: copies.purge_floor,
                        is_complete,
                    };
                    match store.refill(key, refill) {
                        Err(StoreError::Busy) => break,
                        stored => pending_writes.push(stored?),
                    }
                }
                Ok(pending_writes)
            };
            let pending_writes = worker::block("refilling lost keys", submit).await?;

            let stored = keys.drain(..pending_writes.len()).len();
            if stored == 0 {
                tokio::time::sleep(HANDOFF_BUSY_PAUSE).await;
            }
            for pending in pending_writes.into_iter().flatten() {
                pending.durable().await?;
            }
        }
        Ok(Some(()))
    }
}

impl Worker<Option<Refiller>> for Handoff {
    const NAME: &str = "lost keys";
    const STOP: Stop = Stop::Cancel;
    const START: Wake = Wake::Tick(TICK);

    async fn work(self: &Arc<Self>, refiller: &mut Option<Refiller>) -> Wake {
        let refiller = refiller.get_or_insert_with(|| Refiller {
            handoff: Arc::clone(self),
            prepared: Vec::new(),
        });
        if !self.store.gaps().is_empty()
            && let Err(error) = refiller.refill_all().await
        {
            tracing::debug!(%error, "lost keys are not refilled yet");
            worker::record_error(&error);
        }
        Wake::Tick(TICK)
    }
}
