//! A cache of results that clients compute. A result's *sources* are the keys from which it was
//! computed. The result is served as long as they are unchanged. On a miss, one caller at a time
//! gets a *ticket*: a signed permission to store the result.
//!
//! To get a ticket, a caller must take a *lease*, the exclusive right to compute the result. The
//! module `leases` grants leases and makes the other callers wait. The module `drops` handles
//! explicit invalidation. [`ringfort_proto::cache`] defines tickets, leases, and the digest that
//! detects changed sources.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{try_join, try_join_all};
use parking_lot::Mutex;
use ringfort_proto::access::fleet::AccessTarget;
use ringfort_proto::kv::bucket::Kind;
use tokio::sync::Notify;

use crate::errors::out_of_range;
use crate::kv_requests::put_action;
use ringfort_base::checksum::HmacKey;
use ringfort_base::codec::Blob;
use ringfort_base::redact::Redacted;
use ringfort_base::time::WallTime;
use ringfort_kv::Keys;
use ringfort_kv::requests::{Receipt, WriteOptions};
use ringfort_proto::access::scope::Need;
use ringfort_proto::cache::{
    ComputationId, LastInvalidation, LeaseAction, Leases, SOURCES_MAX, SourcesDigest, Ticket,
};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::coding;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;

mod drops;
mod leases;

/// The cache service. It stores computed results in ordinary buckets.
pub struct Cache {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    kv: Keys,
    leases: Mutex<Leases>,
    /// Wakes waiting callers when a lease is released. The array is sharded by computation id, so
    /// several computations may share a `Notify`.
    lease_released: [Notify; 32],
    /// The callers on this node that wait for each computation.
    wait_queues: Mutex<BTreeMap<ComputationId, Arc<leases::WaitQueue>>>,
    hit_count: AtomicU64,
    issued_ticket_count: AtomicU64,
    outdated_result_count: AtomicU64,
}

/// A validated request for a result. The caller's access to the result and to all its sources has
/// been checked.
pub struct CacheQuery {
    bucket: String,
    /// The result's key within `bucket`.
    result_key: Key,
    index_key: IndexKey,
    /// The bucket and key of each source. The list is sorted, so that the order of the sources in a
    /// request does not matter.
    sources: Vec<(String, Vec<u8>)>,
    /// Whether the caller may write the result, and can therefore get a ticket.
    may_compute: bool,
}

impl CacheQuery {
    /// Identifies the computation of this result from `basis`. A change of the basis changes the
    /// id.
    fn computation_id(&self, basis: ComputationBasis) -> ComputationId {
        basis
            .sources_digest
            .computation_id(&self.index_key, basis.last_invalidation.unwrap_or_default())
    }
}

/// The state on which a computation is based: the versions of the sources, and the result's latest
/// explicit invalidation. The result is stored only if neither has changed in the meantime.
#[derive(Clone, Copy)]
pub struct ComputationBasis {
    sources_digest: SourcesDigest,
    last_invalidation: Option<LastInvalidation>,
}

pub struct CachedResult {
    pub content_type: String,
    pub content_encoding: String,
    pub body: Blob,
}

pub enum Lookup {
    /// The cached result and its ETag.
    Hit(CachedResult, String),
    /// No valid result is stored. Contains a ticket if the caller may write the result.
    Miss(Option<String>),
    /// Another caller holds the ticket and is computing the result.
    Computing(ComputationId),
}

impl Cache {
    pub fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            kv,
            leases: Default::default(),
            lease_released: Default::default(),
            wait_queues: Default::default(),
            hit_count: Default::default(),
            issued_ticket_count: Default::default(),
            outdated_result_count: Default::default(),
        }
    }

    /// Validates a request for a result. Fails if:
    /// - there are too many sources, or the result is its own source;
    /// - the caller may not read a source;
    /// - the bucket is missing, or is of a kind that cannot store results.
    pub async fn prepare_query(
        &self,
        caller: &Caller,
        (bucket, result_key): (String, Key),
        mut sources: Vec<(String, Vec<u8>)>,
    ) -> Result<CacheQuery, NodeError> {
        sources.sort();
        sources.dedup();
        if sources.len() > SOURCES_MAX {
            let reason = format!("a result has at most {SOURCES_MAX} sources");
            return Err(out_of_range("of", reason));
        }

        if sources
            .iter()
            .any(|(source_bucket, key)| *source_bucket == bucket && key == result_key.as_bytes())
        {
            let reason = "a result cannot be its own source; keep results in another bucket";
            return Err(out_of_range("of", reason));
        }

        if !sources.iter().all(|(bucket, key)| {
            caller.may_access(Need::ReadValues, bucket, AccessTarget::Key(key))
        }) {
            return Err(caller.outside_areas_error("a source of this result is outside"));
        }

        let kind = self
            .control
            .view_with_bucket(&bucket)
            .await?
            .value_bucket(&bucket)?
            .definition
            .kind;
        if matches!(kind, Kind::Map | Kind::Register | Kind::Queue) {
            let reason = format!(
                "bucket `{bucket}` is a {}, which cannot keep results; use one of kind lww",
                kind.name()
            );
            return Err(NodeError::Unprocessable(reason));
        }

        let index_key = self.index_key(&bucket, &result_key).await?;
        let may_compute = caller.is_allowed_on_key(Need::WriteValues, &bucket, &result_key);
        if may_compute {
            Box::pin(self.create_marker_bucket(caller)).await;
        }

        Ok(CacheQuery {
            may_compute,
            bucket,
            result_key,
            index_key,
            sources,
        })
    }

    /// Decodes a ticket into its query and its computation basis. Fails if the ticket was not
    /// issued for this result, or if [`Self::prepare_query`] fails.
    pub async fn redeem_ticket(
        &self,
        caller: &Caller,
        (bucket, result_key): (String, Key),
        ticket: &str,
    ) -> Result<(CacheQuery, ComputationBasis), NodeError> {
        let index_key = self.index_key(&bucket, &result_key).await?;
        let Some(Ticket {
            sources,
            sources_digest,
            last_invalidation,
        }) = Ticket::decode(ticket, self.ticket_secret()?.reveal(), &index_key)
        else {
            let reason = "invalid ticket for this key; GET the key for a new one";
            return Err(out_of_range("Ringfort-Ticket", reason));
        };
        Ok((
            self.prepare_query(caller, (bucket, result_key), sources)
                .await?,
            ComputationBasis {
                sources_digest,
                last_invalidation,
            },
        ))
    }

    /// Returns the cluster's secret key for signing tickets.
    fn ticket_secret(&self) -> Result<Redacted<HmacKey>, NodeError> {
        Ok(self
            .control
            .state()
            .cluster_identity
            .as_ref()
            .ok_or(NodeError::Busy)?
            .context_secret())
    }

    async fn index_key(&self, bucket: &str, key: &Key) -> Result<IndexKey, NodeError> {
        let view = self.control.view_with_bucket(bucket).await?;
        Ok(IndexKey::new(view.value_bucket(bucket)?.id, key))
    }

    /// Reads all sources, and returns a digest of their versions.
    async fn read_sources_digest(&self, query: &CacheQuery) -> Result<SourcesDigest, NodeError> {
        let reads = query.sources.iter().map(|(bucket, key)| async move {
            let index_key = self.index_key(bucket, &Key::new(key.clone())?).await?;
            let object = self.kv.read_key(&index_key, None).await?;
            let mut objects = vec![(index_key.clone(), object)];
            if let Some((_, strong_bucket)) = self.control.state().strong_fields(index_key.bucket())
            {
                let index_key = IndexKey::new(strong_bucket.id, &Key::new(key.clone())?);
                objects.push((index_key.clone(), self.kv.read_key(&index_key, None).await?));
            }
            Ok::<_, NodeError>(objects)
        });

        let source_objects = try_join_all(reads).await?.concat();
        Ok(SourcesDigest::of(
            source_objects
                .iter()
                .map(|(index_key, object)| (index_key, object.as_deref())),
            WallTime::now().as_millis(),
        ))
    }

    /// Reads the result and its sources. Returns `Break` with a hit if the stored result is still
    /// valid. Otherwise returns `Continue` with the basis for a new computation.
    async fn read_result(
        &self,
        query: &CacheQuery,
    ) -> Result<ControlFlow<Lookup, ComputationBasis>, NodeError> {
        let (sources_digest, stored_object) = Box::pin(try_join(
            self.read_sources_digest(query),
            self.kv.read_key(&query.index_key, None),
        ))
        .await?;

        let stored_object = stored_object.unwrap_or_default();
        let now_ms = WallTime::now().as_millis();
        let hit = stored_object.siblings.iter().find_map(|sibling| {
            let (tagged_content_type, body) = sibling.live_value(now_ms)?;
            let result = CachedResult {
                content_type: sources_digest
                    .strip_from_content_type(tagged_content_type)?
                    .to_owned(),
                content_encoding: sibling.content_encoding().to_owned(),
                body: body.clone(),
            };
            Some(Lookup::Hit(result, stored_object.etag(now_ms)))
        });
        self.hit_count
            .fetch_add(hit.is_some().into(), Ordering::Relaxed);

        Ok(match hit {
            Some(hit) => ControlFlow::Break(hit),
            None => ControlFlow::Continue(ComputationBasis {
                sources_digest,
                last_invalidation: Box::pin(self.read_last_invalidation(query)).await?,
            }),
        })
    }

    /// Looks up a result. On a miss, a caller with write access gets a ticket, unless another
    /// caller is already computing the result. This method never waits for a computation.
    pub async fn lookup(&self, query: &CacheQuery) -> Result<Lookup, NodeError> {
        let computation_id = match self.read_result(query).await? {
            ControlFlow::Break(hit) => return Ok(hit),
            ControlFlow::Continue(basis) => query.computation_id(basis),
        };

        let lease_action = if query.may_compute {
            LeaseAction::Take
        } else {
            LeaseAction::Peek
        };
        if !self
            .request_lease(query, computation_id, lease_action)
            .await?
        {
            return Ok(Lookup::Computing(computation_id));
        }

        // Read again, because the previous holder of the lease may have stored the result since the
        // first read.
        let second_read = self.read_result(query).await;
        let is_basis_unchanged = match &second_read {
            Ok(ControlFlow::Continue(basis)) => query.computation_id(*basis) == computation_id,
            Ok(ControlFlow::Break(_)) | Err(_) => false,
        };
        if query.may_compute && !is_basis_unchanged {
            self.release_lease(query, computation_id).await;
        }

        Ok(match second_read? {
            ControlFlow::Break(hit) => hit,
            ControlFlow::Continue(_) if !query.may_compute => Lookup::Miss(None),
            ControlFlow::Continue(basis) => {
                // If the basis changed between the two reads, the computation has a new id, which
                // needs its own lease. Do not read a third time after acquiring that lease:
                // constantly changing sources would keep this caller looping.
                let computation_id = query.computation_id(basis);
                if !is_basis_unchanged
                    && !self
                        .request_lease(query, computation_id, LeaseAction::Take)
                        .await?
                {
                    return Ok(Lookup::Computing(computation_id));
                }

                self.issued_ticket_count.fetch_add(1, Ordering::Relaxed);
                let ticket = Ticket {
                    sources: query.sources.clone(),
                    sources_digest: basis.sources_digest,
                    last_invalidation: basis.last_invalidation,
                };
                Lookup::Miss(Some(
                    ticket.encode(self.ticket_secret()?.reveal(), &query.index_key),
                ))
            }
        })
    }

    /// Stores a result that was computed under a ticket. Returns `None` if the result is outdated:
    /// since the ticket was issued, a source has changed or the result was invalidated.
    pub async fn store(
        &self,
        (query, basis): (CacheQuery, ComputationBasis),
        result: CachedResult,
        ttl_ms: Option<u64>,
    ) -> Result<Option<Receipt>, NodeError> {
        let content_type = coding::join(
            &basis
                .sources_digest
                .append_to_content_type(&result.content_type),
            &result.content_encoding,
        )
        .map_err(|error| out_of_range("Content-Encoding", error))?;

        let store_if_current = async {
            if self.read_sources_digest(&query).await? != basis.sources_digest
                || self.was_invalidated(&query, basis).await?
            {
                return Ok(None);
            }

            let action = put_action(content_type, result.body);
            let options = WriteOptions {
                ttl_ms,
                ..WriteOptions::default()
            };
            let put_result = self
                .kv
                .put(&query.bucket, query.result_key.clone(), action, options)
                .await;

            if self.delete_if_invalidated(&query, basis).await? {
                Ok(None)
            } else {
                put_result.map(Some)
            }
        };

        let store_result = Box::pin(store_if_current).await;
        self.outdated_result_count
            .fetch_add(matches!(store_result, Ok(None)).into(), Ordering::Relaxed);
        self.release_lease(&query, query.computation_id(basis))
            .await;
        store_result
    }

    /// Releases a ticket's lease without storing a result, so that the next caller can compute the
    /// result.
    pub async fn release_ticket(&self, (query, basis): (CacheQuery, ComputationBasis)) {
        self.release_lease(&query, query.computation_id(basis))
            .await;
    }
}

impl Subsystem for Cache {
    fn gauges(&self) -> Vec<Gauge> {
        let waiting_caller_count = self
            .wait_queues
            .lock()
            .values()
            .map(|queue| Arc::strong_count(queue) as u64 - 1)
            .sum();
        let counter = |name, help, count: &AtomicU64| Gauge {
            name,
            help,
            value: count.load(Ordering::Relaxed),
        };

        vec![
            Gauge {
                name: "ringfort_cache_waiting",
                help: "Callers that wait for another's result.",
                value: waiting_caller_count,
            },
            counter(
                "ringfort_cache_hits_total",
                "Cached results that were served.",
                &self.hit_count,
            ),
            counter(
                "ringfort_cache_tickets_total",
                "Callers that were asked to compute.",
                &self.issued_ticket_count,
            ),
            counter(
                "ringfort_cache_outdated_total",
                "Results that were refused because a source had changed or they were dropped.",
                &self.outdated_result_count,
            ),
        ]
    }
}
