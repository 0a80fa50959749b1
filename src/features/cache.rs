//! The cache serves results while their sources are unchanged, and issues one ticket at a time for
//! a missing result. Sources are the keys from which a result is computed. A ticket is the signed
//! permission to store that result. [`ringfort_proto::cache`] has the rules, `leases` makes the
//! other callers wait, and `drops` invalidates tickets.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{try_join, try_join_all};
use parking_lot::Mutex;
use ringfort_proto::access::fleet::Target;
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
    Ask, ComputationId, LastDrop, Leases, SOURCES_MAX, SourcesDigest, Ticket,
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

/// Keeps computed results in ordinary buckets.
pub struct Cache {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    keys: Keys,
    leases: Mutex<Leases>,
    /// Signals that the lease of a computation was released. Several computations may share one
    /// signal.
    released: [Notify; 32],
    /// The callers on this node that wait for each computation.
    wait_queues: Mutex<BTreeMap<ComputationId, Arc<leases::WaitQueue>>>,
    hits: AtomicU64,
    tickets: AtomicU64,
    outdated: AtomicU64,
}

/// A request for a result and its sources, all of which the caller may access.
pub struct CacheQuery {
    bucket: String,
    id: Key,
    key: IndexKey,
    /// The bucket and key of each source. They are sorted, so that their order in a request does
    /// not matter.
    sources: Vec<(String, Vec<u8>)>,
    /// Whether the caller may write the result, and can therefore get a ticket.
    may_compute: bool,
}

impl CacheQuery {
    /// The id of the computation of this result from `basis`.
    fn computation_id(&self, basis: ComputationBasis) -> ComputationId {
        basis
            .state
            .job(&self.key, basis.last_drop.unwrap_or_default())
    }
}

/// The state of the sources and the result's latest drop (explicit invalidation) when a computation
/// began. The result is stored only if the sources are unchanged and it was not dropped again.
#[derive(Clone, Copy)]
pub struct ComputationBasis {
    state: SourcesDigest,
    last_drop: Option<LastDrop>,
}

pub struct CachedResult {
    pub content_type: String,
    pub coding: String,
    pub body: Blob,
}

pub enum Lookup {
    /// The cached result and its ETag.
    Hit(CachedResult, String),
    /// No valid result is stored. Holds a ticket if the caller may write.
    Miss(Option<String>),
    /// Another caller has the ticket.
    Computing(ComputationId),
}

impl Cache {
    pub fn new(runtime: &Runtime, keys: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            keys,
            leases: Default::default(),
            released: Default::default(),
            wait_queues: Default::default(),
            hits: Default::default(),
            tickets: Default::default(),
            outdated: Default::default(),
        }
    }

    /// Validates a request for a result. Fails if the caller may not read a source, there are too
    /// many sources, the bucket is missing or unsuitable, or a cluster update is unfinished.
    pub async fn prepare_query(
        &self,
        caller: &Caller,
        (bucket, id): (String, Key),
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
            .any(|(source_bucket, key)| *source_bucket == bucket && key == id.as_bytes())
        {
            let reason = "a result cannot be its own source; keep results in another bucket";
            return Err(out_of_range("of", reason));
        }

        if !sources
            .iter()
            .all(|(bucket, key)| caller.reaches(Need::ReadValues, bucket, Target::Key(key)))
        {
            return Err(caller.out_of_reach("a source of this result is outside"));
        }

        let kind = self
            .control
            .view_with_bucket(&bucket)
            .await?
            .named(&bucket)?
            .definition
            .kind;
        if matches!(kind, Kind::Map | Kind::Register | Kind::Queue) {
            let reason = format!(
                "bucket `{bucket}` is a {}, which cannot keep results; use one of kind lww",
                kind.name()
            );
            return Err(NodeError::Unsuitable(reason));
        }

        let index_key = self.index_key(&bucket, &id).await?;
        let may_compute = caller.may_at(Need::WriteValues, &bucket, &id);
        if may_compute {
            Box::pin(self.create_marker_bucket(caller)).await;
        }

        Ok(CacheQuery {
            may_compute,
            bucket,
            id,
            key: index_key,
            sources,
        })
    }

    /// Decodes a ticket into its request and the basis on which it was issued. Fails like
    /// [`Self::prepare_query`], or if the ticket was not issued for this result.
    pub async fn redeem_ticket(
        &self,
        caller: &Caller,
        (bucket, id): (String, Key),
        ticket: &str,
    ) -> Result<(CacheQuery, ComputationBasis), NodeError> {
        let key = self.index_key(&bucket, &id).await?;
        let Some(Ticket {
            sources,
            state,
            last_drop,
        }) = Ticket::decode(ticket, self.ticket_secret()?.reveal(), &key)
        else {
            let reason = "invalid ticket for this key; GET the key for a new one";
            return Err(out_of_range("Ringfort-Ticket", reason));
        };
        Ok((
            self.prepare_query(caller, (bucket, id), sources).await?,
            ComputationBasis { state, last_drop },
        ))
    }

    /// Returns the cluster's secret with which tickets are signed.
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
        Ok(IndexKey::new(view.named(bucket)?.id, key))
    }

    /// Reads all sources, and returns a digest of their versions.
    async fn source_state(&self, query: &CacheQuery) -> Result<SourcesDigest, NodeError> {
        let reads = query.sources.iter().map(|(bucket, key)| async move {
            let index_key = self.index_key(bucket, &Key::new(key.clone())?).await?;
            let object = self.keys.read_key(&index_key, None).await?;
            let mut parts = vec![(index_key.clone(), object)];
            if let Some((_, strong)) = self.control.state().strong_fields(index_key.bucket()) {
                let index_key = IndexKey::new(strong.id, &Key::new(key.clone())?);
                parts.push((
                    index_key.clone(),
                    self.keys.read_key(&index_key, None).await?,
                ));
            }
            Ok::<_, NodeError>(parts)
        });

        let sources = try_join_all(reads).await?.concat();
        Ok(SourcesDigest::of(
            sources
                .iter()
                .map(|(index_key, object)| (index_key, object.as_deref())),
            WallTime::now().as_millis(),
        ))
    }

    /// Reads the result and its sources. Breaks with a hit if the result is valid, and otherwise
    /// continues with the basis for a computation.
    async fn read(
        &self,
        query: &CacheQuery,
    ) -> Result<ControlFlow<Lookup, ComputationBasis>, NodeError> {
        let (state, stored) = Box::pin(try_join(
            self.source_state(query),
            self.keys.read_key(&query.key, None),
        ))
        .await?;

        let stored = stored.unwrap_or_default();
        let now_ms = WallTime::now().as_millis();
        let hit = stored.siblings.iter().find_map(|sibling| {
            let (marked_type, body) = sibling.live(now_ms)?;
            let result = CachedResult {
                content_type: state.unmark(marked_type)?.to_owned(),
                coding: sibling.coding().to_owned(),
                body: body.clone(),
            };
            Some(Lookup::Hit(result, stored.etag(now_ms)))
        });
        self.hits.fetch_add(hit.is_some().into(), Ordering::Relaxed);

        Ok(match hit {
            Some(hit) => ControlFlow::Break(hit),
            None => ControlFlow::Continue(ComputationBasis {
                state,
                last_drop: Box::pin(self.last_drop(query)).await?,
            }),
        })
    }

    /// Looks up a result. On a miss, a caller that may write gets a ticket, unless another caller
    /// holds it. Never waits for a computation.
    pub async fn lookup(&self, query: &CacheQuery) -> Result<Lookup, NodeError> {
        let computation = match self.read(query).await? {
            ControlFlow::Break(hit) => return Ok(hit),
            ControlFlow::Continue(basis) => query.computation_id(basis),
        };

        let request = if query.may_compute {
            Ask::Take
        } else {
            Ask::Peek
        };
        if !self.request_lease(query, computation, request).await? {
            return Ok(Lookup::Computing(computation));
        }

        // The lease is also free when its holder has stored the result since the first read.
        let reread = self.read(query).await;
        let is_unchanged = match &reread {
            Ok(ControlFlow::Continue(basis)) => query.computation_id(*basis) == computation,
            Ok(ControlFlow::Break(_)) | Err(_) => false,
        };
        if query.may_compute && !is_unchanged {
            self.release(query, computation).await;
        }

        Ok(match reread? {
            ControlFlow::Break(hit) => hit,
            ControlFlow::Continue(_) if !query.may_compute => Lookup::Miss(None),
            ControlFlow::Continue(basis) => {
                // Try only once more, or constantly changing sources would keep this caller
                // looping.
                let computation = query.computation_id(basis);
                if !is_unchanged && !self.request_lease(query, computation, Ask::Take).await? {
                    return Ok(Lookup::Computing(computation));
                }

                self.tickets.fetch_add(1, Ordering::Relaxed);
                let ticket = Ticket {
                    sources: query.sources.clone(),
                    state: basis.state,
                    last_drop: basis.last_drop,
                };
                Lookup::Miss(Some(
                    ticket.encode(self.ticket_secret()?.reveal(), &query.key),
                ))
            }
        })
    }

    /// Stores the result of a ticket. Returns `None` if its sources have changed or it was dropped.
    pub async fn store(
        &self,
        (query, basis): (CacheQuery, ComputationBasis),
        result: CachedResult,
        ttl_ms: Option<u64>,
    ) -> Result<Option<Receipt>, NodeError> {
        let content_type = coding::join(&basis.state.mark(&result.content_type), &result.coding)
            .map_err(|error| out_of_range("Content-Encoding", error))?;

        let store = async {
            if self.source_state(&query).await? != basis.state
                || self.was_dropped(&query, basis).await?
            {
                return Ok(None);
            }

            let action = put_action(content_type, result.body);
            let options = WriteOptions {
                ttl_ms,
                ..WriteOptions::default()
            };
            let stored = self
                .keys
                .put(&query.bucket, query.id.clone(), action, options)
                .await;

            if self.undo_if_dropped(&query, basis).await? {
                Ok(None)
            } else {
                stored.map(Some)
            }
        };

        let stored = Box::pin(store).await;
        self.outdated
            .fetch_add(matches!(stored, Ok(None)).into(), Ordering::Relaxed);
        self.release(&query, query.computation_id(basis)).await;
        stored
    }

    /// Releases a ticket without storing a result, so that the next caller can compute it.
    pub async fn release_ticket(&self, (query, basis): (CacheQuery, ComputationBasis)) {
        self.release(&query, query.computation_id(basis)).await;
    }
}

impl Subsystem for Cache {
    fn gauges(&self) -> Vec<Gauge> {
        let waiting = self
            .wait_queues
            .lock()
            .values()
            .map(|queue| Arc::strong_count(queue) as u64 - 1)
            .sum();
        let total = |name, help, count: &AtomicU64| Gauge {
            name,
            help,
            value: count.load(Ordering::Relaxed),
        };

        vec![
            Gauge {
                name: "ringfort_cache_waiting",
                help: "Callers that wait for another's result.",
                value: waiting,
            },
            total(
                "ringfort_cache_hits_total",
                "Cached results that were served.",
                &self.hits,
            ),
            total(
                "ringfort_cache_tickets_total",
                "Callers that were asked to compute.",
                &self.tickets,
            ),
            total(
                "ringfort_cache_outdated_total",
                "Results that were refused because a source had changed or they were dropped.",
                &self.outdated,
            ),
        ]
    }
}
