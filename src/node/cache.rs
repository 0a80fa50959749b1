//! The cache service gives results while their sources are unchanged, and one ticket at a time for a missing one.
//! [`ringfort_proto::cache`] has the rules, and [`leases`] lets the other callers wait.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{try_join, try_join_all};
use parking_lot::Mutex;
use ringfort_proto::access::fleet::Target;
use ringfort_proto::kv::bucket::Kind;
use tokio::sync::Notify;

use crate::access::Caller;
use crate::cluster::handle::Cluster;
use crate::control::Control;
use crate::diagnostics::telemetry::Gauge;
use crate::error::NodeError;
use crate::kv::Keys;
use crate::kv::requests::{Receipt, WriteOptions};
use ringfort_base::checksum::HmacKey;
use ringfort_base::codec::Blob;
use ringfort_base::redact::Redacted;
use ringfort_base::time;
use ringfort_proto::access::scope::Need;
use ringfort_proto::cache::{Ask, Job, Leases, SOURCES_MAX, State, Ticket};
use ringfort_proto::control::format::Level;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::{Action, coding};

mod leases;

/// Keeps computed results in ordinary buckets.
pub struct Cache {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    keys: Keys,
    leases: Mutex<Leases>,
    /// Jobs share these signals.
    released: [Notify; 32],
    lines: Mutex<BTreeMap<Job, Arc<leases::Line>>>,
    hits: AtomicU64,
    tickets: AtomicU64,
    outdated: AtomicU64,
}

/// A result and its sources, all of which the caller reaches.
pub struct Question {
    bucket: String,
    id: Key,
    place: IndexKey,
    /// Sorted, so that their order in a request does not matter.
    sources: Vec<(String, Vec<u8>)>,
    may_compute: bool,
}

/// A result as it is served.
pub struct Found {
    pub content_type: String,
    pub coding: String,
    pub body: Blob,
}

pub enum Lookup {
    /// With its ETag.
    Hit(Found, String),
    /// With a ticket, if the caller may write.
    Miss(Option<String>),
    /// Another caller has the ticket.
    Computing(Job),
}

fn bad_source(reason: String) -> NodeError {
    NodeError::OutOfRange { field: "of", reason }
}

impl Cache {
    pub(crate) fn new(control: Arc<Control>, cluster: Arc<Cluster>, keys: Keys) -> Self {
        let (leases, released, lines, hits, tickets, outdated) = Default::default();
        Self { control, cluster, keys, leases, released, lines, hits, tickets, outdated }
    }

    /// # Errors
    /// A source is out of the caller's reach, there are too many, there is no such bucket, or an update is not finished.
    pub async fn question(
        &self,
        caller: &Caller,
        (bucket, id): (String, Key),
        mut sources: Vec<(String, Vec<u8>)>,
    ) -> Result<Question, NodeError> {
        sources.sort();
        sources.dedup();
        if sources.len() > SOURCES_MAX {
            return Err(bad_source(format!("a result has at most {SOURCES_MAX} sources")));
        }
        if sources.iter().any(|(of, key)| *of == bucket && key == id.as_bytes()) {
            return Err(bad_source("a result cannot be its own source; keep results in another bucket".to_owned()));
        }
        if !sources.iter().all(|(bucket, key)| caller.reaches(Need::ReadValues, bucket, Target::Key(key))) {
            return Err(caller.out_of_reach("a source of this result is outside"));
        }
        let kind = self.control.view_with(&bucket).await?.named(&bucket)?.definition.kind;
        if matches!(kind, Kind::Map | Kind::Register) {
            let why = format!("bucket `{bucket}` is a {}, which cannot keep results; use one of kind lww", kind.name());
            return Err(NodeError::Unsuitable(why));
        }
        let place = self.place(&bucket, &id).await?;
        Box::pin(self.control.require_level(caller, Level::ONE)).await?;
        Ok(Question { may_compute: caller.may_at(Need::WriteValues, &bucket, &id), bucket, id, place, sources })
    }

    /// The question that a ticket was given for, and the state of its sources then.
    ///
    /// # Errors
    /// As [`Self::question`]; it is no ticket for this result.
    pub async fn redeem(
        &self,
        caller: &Caller,
        (bucket, id): (String, Key),
        ticket: &str,
    ) -> Result<(Question, State), NodeError> {
        let place = self.place(&bucket, &id).await?;
        let Some(Ticket { sources, state }) = Ticket::decode(ticket, self.secret()?.reveal(), &place) else {
            let reason = "this cluster did not give it for this result; a GET that misses gives one".to_owned();
            return Err(NodeError::OutOfRange { field: "Ringfort-Ticket", reason });
        };
        Ok((self.question(caller, (bucket, id), sources).await?, state))
    }

    fn secret(&self) -> Result<Redacted<HmacKey>, NodeError> {
        Ok(self.control.state().birth.as_ref().ok_or(NodeError::Busy)?.context_secret())
    }

    async fn place(&self, bucket: &str, key: &Key) -> Result<IndexKey, NodeError> {
        Ok(IndexKey::new(self.control.view_with(bucket).await?.named(bucket)?.id, key))
    }

    async fn state(&self, question: &Question) -> Result<State, NodeError> {
        let reads = question.sources.iter().map(|(bucket, key)| async move {
            let place = self.place(bucket, &Key::new(key.clone())?).await?;
            let object = self.keys.read_place(&place, None).await?;
            let mut parts = vec![(place.clone(), object)];
            if let Some((_, strong)) = self.control.state().strong_fields(place.bucket()) {
                let place = IndexKey::new(strong.id, &Key::new(key.clone())?);
                parts.push((place.clone(), self.keys.read_place(&place, None).await?));
            }
            Ok::<_, NodeError>(parts)
        });
        let sources = try_join_all(reads).await?.concat();
        Ok(State::of(sources.iter().map(|(place, object)| (place, object.as_deref())), time::wall_ms()))
    }

    /// The state of the sources, and the hit if there is one.
    async fn read(&self, question: &Question) -> Result<(State, Option<Lookup>), NodeError> {
        let (state, stored) =
            Box::pin(try_join(self.state(question), self.keys.read_place(&question.place, None))).await?;
        let (stored, now_ms) = (stored.unwrap_or_default(), time::wall_ms());
        let hit = stored.siblings.iter().find_map(|sibling| {
            let (marked, body) = sibling.live(now_ms)?;
            let found = Found {
                content_type: state.unmark(marked)?.to_owned(),
                coding: sibling.coding().to_owned(),
                body: body.clone(),
            };
            Some(Lookup::Hit(found, stored.etag(now_ms)))
        });
        self.hits.fetch_add(hit.is_some().into(), Ordering::Relaxed);
        Ok((state, hit))
    }

    /// Answers without waiting for a computation.
    ///
    /// # Errors
    /// Of a read.
    pub async fn look_up(&self, question: &Question) -> Result<Lookup, NodeError> {
        let job = match self.read(question).await? {
            (_, Some(hit)) => return Ok(hit),
            (state, None) => state.job(&question.place),
        };
        if !self.ask(question, job, if question.may_compute { Ask::Take } else { Ask::Look }).await? {
            return Ok(Lookup::Computing(job));
        }
        // The lease is also free when its holder has stored the result since the first read.
        let again = self.read(question).await;
        let is_unchanged = matches!(&again, Ok((state, None)) if state.job(&question.place) == job);
        if question.may_compute && !is_unchanged {
            self.release(question, job).await;
        }
        Ok(match again? {
            (_, Some(hit)) => hit,
            (_, None) if !question.may_compute => Lookup::Miss(None),
            (state, None) => {
                // Only one more try, or sources that change all the time would keep this caller here.
                let job = state.job(&question.place);
                if !is_unchanged && !self.ask(question, job, Ask::Take).await? {
                    return Ok(Lookup::Computing(job));
                }
                self.tickets.fetch_add(1, Ordering::Relaxed);
                let ticket = Ticket { sources: question.sources.clone(), state };
                Lookup::Miss(Some(ticket.encode(self.secret()?.reveal(), &question.place)))
            }
        })
    }

    /// Stores the result of a ticket. None if its sources have changed.
    ///
    /// # Errors
    /// Of a read or a write.
    pub async fn store(
        &self,
        (question, state): (Question, State),
        found: Found,
        ttl_ms: Option<u64>,
    ) -> Result<Option<Receipt>, NodeError> {
        let content_type = coding::join(&state.mark(&found.content_type), &found.coding)
            .map_err(|bad| NodeError::OutOfRange { field: "Content-Encoding", reason: bad.to_string() })?;
        let store = async {
            if self.state(&question).await? != state {
                self.outdated.fetch_add(1, Ordering::Relaxed);
                return Ok(None);
            }
            let (action, options) = (
                Action::Put { content_type, body: found.body, ttl_ms: None },
                WriteOptions { ttl_ms, ..WriteOptions::default() },
            );
            self.keys.put(&question.bucket, question.id.clone(), action, options).await.map(Some)
        };
        let stored = Box::pin(store).await;
        self.release(&question, state.job(&question.place)).await;
        stored
    }

    /// Lets the next caller compute.
    pub async fn give_back(&self, (question, state): (Question, State)) {
        self.release(&question, state.job(&question.place)).await;
    }

    pub(crate) fn gauges(&self) -> [Gauge; 4] {
        let waiting = self.lines.lock().values().map(|line| Arc::strong_count(line) as u64 - 1).sum();
        let total = |name, help, count: &AtomicU64| Gauge { name, help, value: count.load(Ordering::Relaxed) };
        [
            Gauge { name: "ringfort_cache_waiting", help: "Callers that wait for another's result.", value: waiting },
            total("ringfort_cache_hits_total", "Cached results that were served.", &self.hits),
            total("ringfort_cache_tickets_total", "Callers that were asked to compute.", &self.tickets),
            total(
                "ringfort_cache_outdated_total",
                "Results that were refused because a source had changed.",
                &self.outdated,
            ),
        ]
    }
}
