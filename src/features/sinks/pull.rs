//! Serves pull consumers. Any node collects a batch from the nodes that lead the partitions, and
//! each of those leases its part in memory. A batch's name lists these leases.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::view::{BatchView, Refusal};
use super::{BATCH_EVENTS_MAX, Fed, SinkService, event, feeds_of, invalid};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::sort;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_observe::outcomes::OK;
use ringfort_proto::change_log::backlog::Item;
use ringfort_proto::change_log::change::Change;
use ringfort_proto::change_log::entry::EntryId;
use ringfort_proto::change_log::pace::BatchSizer;
use ringfort_proto::change_log::progress::{Outcome, Progress};
use ringfort_proto::change_log::request::{SinkRequest, SinkResponse};
use ringfort_proto::change_log::sink::SITE;
use ringfort_proto::control::rejection::Reason;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::view::draw;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::outcomes;
use ringfort_store::partition::{StoreError, skip_damaged};

/// How often a waiting consumer's node asks the others.
const ASK_EVERY: Duration = Duration::from_millis(200);
const WAIT_MAX: Duration = Duration::from_secs(300);
const LEASE_MIN: Duration = Duration::from_secs(1);
const LEASE_MAX: Duration = Duration::from_secs(3600);
/// Entries of one partition that are read to find their keys.
const WAITING_KEYS_MAX: usize = 10_000;

#[derive(Debug, Clone, Copy)]
pub struct Pull {
    pub limit: usize,
    pub wait: Duration,
    pub lease: Duration,
}

/// Leased changes, each with the name of its bucket.
pub struct Taken {
    pub batch: Option<String>,
    pub changes: Vec<(EntryId, String, Change)>,
}

fn leases_of(batch: &str) -> Result<Vec<(NodeId, u64)>, NodeError> {
    let lease = |text: &str| {
        let (node, lease) = text.split_once('-')?;
        Some((
            NodeId(node.parse().ok()?),
            u64::from_str_radix(lease, 16).ok()?,
        ))
    };
    let leases = batch
        .split('_')
        .map(lease)
        .collect::<Option<Vec<_>>>()
        .filter(|all| all.len() <= BATCH_EVENTS_MAX);
    leases.ok_or_else(|| invalid("batch", "give the `batch` that came with the events"))
}

impl SinkService {
    /// The next events of a pull sink; none after the wait.
    pub async fn next(
        &self,
        caller: &Caller,
        name: &str,
        pull: Pull,
    ) -> Result<BatchView, NodeError> {
        if !(1..=BATCH_EVENTS_MAX).contains(&pull.limit) {
            return Err(invalid("limit", format!("1 to {BATCH_EVENTS_MAX}")));
        }
        if pull.wait > WAIT_MAX {
            return Err(invalid("wait", "at most 5m"));
        }
        if !(LEASE_MIN..=LEASE_MAX).contains(&pull.lease) {
            return Err(invalid("lease", "1s to 1h"));
        }
        let until = time::mono() + pull.wait;
        loop {
            self.control.recheck_access(caller)?;
            let Taken { batch, changes } = self
                .take(name, pull.limit, BatchSizer::FULL.bytes_max(), pull.lease)
                .await?;
            let left = until.saturating_duration_since(time::mono());
            if batch.is_some() || left.is_zero() || self.cluster.sends_away() {
                let events = changes.iter().map(|(id, bucket, it)| {
                    event::render(self.cluster.who.cluster, *id, bucket, it)
                });
                return Ok(BatchView {
                    batch,
                    events: events.collect(),
                });
            }
            tokio::time::sleep(left.min(ASK_EVERY)).await;
        }
    }

    pub async fn take(
        &self,
        name: &str,
        limit: usize,
        mut bytes_max: usize,
        lease: Duration,
    ) -> Result<Taken, NodeError> {
        let (sink, feeds) = self.find(name).await?;
        if sink.definition.url.is_some() {
            return Err(Reason::Conflict
                .because(format!(
                    "sink `{name}` pushes to a URL; only a `pull` sink can be fetched"
                ))
                .into());
        }
        // Another node first each time, so that no backlog starves.
        let mut nodes = if sink.paused {
            Vec::new()
        } else {
            self.members_up()
        };
        let first = usize::try_from(draw())
            .unwrap_or_default()
            .checked_rem(nodes.len())
            .unwrap_or(0);
        nodes.rotate_left(first);
        sort::by_key(&mut nodes, |node| self.cluster.is_silent(*node));
        let mut leases = Vec::new();
        let mut all = Vec::new();
        for node in nodes {
            if all.len() >= limit
                || bytes_max == 0
                || !all.is_empty() && self.cluster.is_silent(node)
            {
                break;
            }
            let sink = name.to_owned();
            let limit = limit - all.len();
            let lease_ms = time::millis(lease);
            if let SinkResponse::Taken { lease, changes } = self
                .ask(
                    node,
                    SinkRequest::Take {
                        sink,
                        limit,
                        bytes_max,
                        lease_ms,
                    },
                )
                .await
            {
                leases.push(format!("{}-{lease:x}", node.0));
                bytes_max = bytes_max
                    .saturating_sub(changes.iter().map(|(_, change)| change.bytes()).sum());
                all.extend(changes);
            }
        }
        let named = |(id, change): (EntryId, Change)| match feeds
            .iter()
            .find(|fed| fed.log == id.segment.bucket)
        {
            Some(fed) => Ok((id, fed.bucket.clone(), change)),
            // The sink has just got another bucket. The lease ends by itself.
            None => Err(NodeError::Busy),
        };
        let changes = all.into_iter().map(named).collect::<Result<_, _>>()?;
        Ok(Taken {
            batch: (!leases.is_empty()).then(|| leases.join("_")),
            changes,
        })
    }

    /// Confirms a batch durably, and parks the refused events in it. After an error some events may
    /// be delivered again.
    pub async fn done(
        &self,
        name: &str,
        batch: &str,
        refused: Vec<Refusal>,
    ) -> Result<(), NodeError> {
        self.find(name).await?;
        let parsed = |Refusal { id, why }| {
            EntryId::parse(&id)
                .map(|id| (id, why))
                .ok_or_else(|| invalid("refused", "an `id` is not that of an event"))
        };
        let refused = refused
            .into_iter()
            .map(parsed)
            .collect::<Result<Vec<_>, _>>()?;
        self.check_refused(name, batch, &refused).await?;
        let confirm = |(node, lease)| {
            let request = SinkRequest::Confirm {
                sink: name.to_owned(),
                lease,
                refused: refused.clone(),
            };
            async move { (node, self.ask(node, request).await) }
        };
        join_all(leases_of(batch)?.into_iter().map(confirm)).await.into_iter().try_for_each(|(node, answer)| {
            // A consumer that repeats the request for a dead machine would never go on.
            let is_gone = answer != SinkResponse::Done && !self.members_up().contains(&node);
            if answer == SinkResponse::UnknownLease || is_gone {
                let why = "a machine that held a part of this batch is down or has restarted; those events come again";
                return Err(Reason::Conflict.because(why).into());
            }
            if answer == SinkResponse::Done { Ok(()) } else { Err(self.unavailable(node)) }
        })
    }

    /// A consumer that names a wrong id has meant another event, which must not count as delivered.
    async fn check_refused(
        &self,
        name: &str,
        batch: &str,
        refused: &[(EntryId, String)],
    ) -> Result<(), NodeError> {
        if refused.is_empty() {
            return Ok(());
        }
        let ask = |(node, lease)| {
            self.ask(
                node,
                SinkRequest::Leased {
                    sink: name.to_owned(),
                    lease,
                },
            )
        };
        let mut leased = BTreeSet::new();
        for answer in join_all(leases_of(batch)?.into_iter().map(ask)).await {
            // No ids come for a repeat, or from a machine that will fail the confirmation too.
            let SinkResponse::Parked(ids) = answer else {
                return Ok(());
            };
            if ids.is_empty() {
                return Ok(());
            }
            leased.extend(ids.into_iter().map(|(id, _)| id));
        }
        match refused.iter().find(|(id, _)| !leased.contains(id)) {
            Some((id, _)) => Err(invalid(
                "refused",
                format!("event {id} is not in this batch"),
            )),
            None => Ok(()),
        }
    }

    pub(super) fn leased_here(&self, name: &str, lease: u64) -> SinkResponse {
        let backlog = self.backlog();
        SinkResponse::Parked(
            backlog
                .leased(name, lease)
                .into_iter()
                .flatten()
                .map(|(_, id)| (*id, String::new()))
                .collect(),
        )
    }

    /// Lets the events of a batch come again at once.
    pub async fn release(&self, name: &str, batch: &str) -> Result<(), NodeError> {
        let release = |(node, lease)| {
            self.ask(
                node,
                SinkRequest::Release {
                    sink: name.to_owned(),
                    lease,
                },
            )
        };
        join_all(leases_of(batch)?.into_iter().map(release)).await;
        Ok(())
    }

    /// Takes the changes of these keys, each with its bucket, out of a batch. They are delivered
    /// again a few seconds later. After an error the batch must not be confirmed.
    pub(crate) async fn withhold(
        &self,
        name: &str,
        batch: &str,
        keys: &[(&str, &Blob)],
    ) -> Result<(), NodeError> {
        let state = self.control.state();
        let of_log = |(bucket, key): &(&str, &Blob)| Some((state.log_id(bucket)?, (*key).clone()));
        let keys: Vec<_> = keys
            .iter()
            .map(of_log)
            .collect::<Option<_>>()
            .ok_or(NodeError::Busy)?;
        let withhold = |(node, lease)| {
            let request = SinkRequest::Withhold {
                sink: name.to_owned(),
                lease,
                keys: keys.clone(),
            };
            async move {
                if self.ask(node, request).await == SinkResponse::Done {
                    Ok(())
                } else {
                    Err(self.unavailable(node))
                }
            }
        };
        join_all(leases_of(batch)?.into_iter().map(withhold))
            .await
            .into_iter()
            .collect()
    }

    pub(super) fn withhold_here(
        &self,
        name: &str,
        lease: u64,
        keys: &[(BucketId, Blob)],
    ) -> SinkResponse {
        // An unknown lease cannot be confirmed either.
        let mut items = self
            .backlog()
            .leased(name, lease)
            .unwrap_or_default()
            .to_vec();
        let keys: BTreeSet<_> = keys.iter().cloned().collect();
        items.retain(|(_, id)| {
            // An unreadable entry may have one of the keys.
            let Ok(Some(change)) = self.read_entry(*id) else {
                return true;
            };
            keys.contains(&(id.segment.bucket, change.key))
        });
        self.backlog()
            .withhold(name, lease, &items, SteadyTime::now().as_millis());
        SinkResponse::Done
    }

    /// The next waiting entries of the partitions that this node sends, except `skipped`.
    pub(super) async fn gather(
        &self,
        name: &str,
        limit: usize,
        bytes_max: usize,
        skipped: &[Item],
    ) -> Vec<(Item, Change)> {
        self.read_new().await;
        let state = self.control.state();
        let feeds: Vec<_> = state
            .sink(name)
            .iter()
            .flat_map(|sink| sink.feeds.values())
            .map(|feed| feed.id)
            .collect();
        let items = self.backlog().next(
            name,
            &feeds,
            limit.min(BATCH_EVENTS_MAX),
            skipped,
            SteadyTime::now().as_millis(),
        );
        self.changes_of(name, items, bytes_max).await
    }

    /// As many of these entries as fit and can be read now.
    pub(super) async fn changes_of(
        &self,
        name: &str,
        items: Vec<Item>,
        bytes_max: usize,
    ) -> Vec<(Item, Change)> {
        let mut found = Vec::with_capacity(items.len());
        let mut bytes = 0;
        for (feed, id) in items {
            let change = match self.read_entry(id) {
                Ok(Some(change)) => change,
                // Repair restores a damaged entry.
                Ok(None) => {
                    self.backlog().removed(id);
                    continue;
                }
                // Ends the batch, so that a failing disk logs one line for it.
                Err(error) => {
                    tracing::warn!(%error, "an entry of a change log cannot be read; it is retried");
                    self.backlog()
                        .postpone((feed, id), SteadyTime::now().as_millis());
                    break;
                }
            };
            bytes += change.bytes();
            found.push(((feed, id), id, change));
            if bytes >= bytes_max {
                break;
            }
            tokio::task::coop::consume_budget().await;
        }
        if name == SITE {
            // The site link reads the objects itself.
            return found
                .into_iter()
                .map(|(item, _, change)| (item, change))
                .collect();
        }
        let (filled, unreadable) = self.with_records(found, bytes_max).await;
        unreadable.into_iter().for_each(|item| {
            self.backlog
                .lock()
                .postpone(item, SteadyTime::now().as_millis())
        });
        filled
    }

    /// Reads the local replica of an entry. `None` if it is missing or damaged.
    pub(super) fn read_entry(&self, id: EntryId) -> Result<Option<Change>, StoreError> {
        Ok(skip_damaged(self.store.read(&id.index_key()))?.and_then(|stored| Change::of(&stored)))
    }

    pub(super) async fn lease_here(
        &self,
        name: &str,
        limit: usize,
        bytes_max: usize,
        lease_ms: u64,
    ) -> SinkResponse {
        let _turn = self.leasing.lock().await;
        let found = self.gather(name, limit, bytes_max, &[]).await;
        let lease = draw();
        let items: Vec<Item> = found.iter().map(|(item, _)| *item).collect();
        if items.is_empty()
            || !self.backlog().lease(
                name,
                lease,
                items,
                SteadyTime::now().as_millis(),
                SteadyTime::now().as_millis().saturating_add(lease_ms),
            )
        {
            return SinkResponse::NotNow;
        }
        SinkResponse::Taken {
            lease,
            changes: found
                .into_iter()
                .map(|((_, id), change)| (id, change))
                .collect(),
        }
    }

    pub(super) async fn confirm_here(
        &self,
        name: &str,
        lease: u64,
        refused: &[(EntryId, String)],
    ) -> SinkResponse {
        let Some(items) = self
            .backlog()
            .end_lease(name, lease, SteadyTime::now().as_millis())
        else {
            return SinkResponse::UnknownLease;
        };
        self.record(items.iter().map(|item| {
            (
                *item,
                refused
                    .iter()
                    .find(|(id, _)| *id == item.1)
                    .map(|(_, why)| why.as_str()),
            )
        }));
        // A repeated confirmation has no entries left, and still waits for the save.
        if self.save().await {
            SinkResponse::Done
        } else {
            SinkResponse::NotNow
        }
    }

    /// Records entries as delivered, or as parked where they have a reason.
    pub(super) fn record<'w>(&self, answers: impl Iterator<Item = (Item, Option<&'w str>)>) {
        let state = self.control.state();
        let mut backlog = self.backlog();
        let wall_ms = WallTime::now().as_millis();
        for (item, why) in answers {
            let mut sinks = state.sections.sinks.by_name.iter();
            if let Some((name, _)) =
                sinks.find(|(_, sink)| sink.feeds.values().any(|feed| feed.id == item.0))
            {
                self.outcomes.add(
                    &outcomes::Outcome::new(
                        "deliveries",
                        ("sink", name),
                        why.map_or(OK, |_| "rejected"),
                    ),
                    1,
                );
            }
            self.delivered
                .fetch_add(u64::from(why.is_none()), Ordering::Relaxed);
            backlog.record(
                item,
                why.map_or(Outcome::Delivered, |_| Outcome::Parked),
                why.unwrap_or_default(),
                wall_ms,
            );
        }
    }

    /// The keys with an entry on this node that the second site has not received. `None` if they
    /// are too many or not known yet. Blocks.
    pub(crate) fn waiting_keys(
        &self,
        bucket: &str,
        partition: PartitionId,
    ) -> Option<BTreeSet<Vec<u8>>> {
        let state = self.control.state();
        let mut feeds = state
            .sink(SITE)
            .into_iter()
            .flat_map(|sink| feeds_of(&state, sink));
        let Some(Fed { id: feed, log, .. }) = feeds.find(|fed| fed.bucket == bucket) else {
            return Some(BTreeSet::new());
        };
        let is_copied = state
            .sink(SITE)
            .ok()?
            .feeds
            .get(bucket)?
            .copied_to
            .is_none();
        (is_copied && self.is_loaded.load(Ordering::Acquire)).then_some(())?;
        let held: Vec<_> = self
            .backlog()
            .held(log)
            .filter(|(it, _)| it.partition == partition)
            .map(|(it, held)| (it, held.clone()))
            .collect();
        let mut ids = Vec::new();
        for (segment, held) in held {
            let needed = Progress::of(self.store.read(&segment.index_key()).ok()?.as_deref())
                .needed(feed, &held);
            ids.extend(
                needed
                    .iter()
                    .take(WAITING_KEYS_MAX + 1)
                    .map(|number| EntryId { segment, number }),
            );
            (ids.len() <= WAITING_KEYS_MAX).then_some(())?;
        }
        ids.into_iter()
            .map(|id| Some(self.read_entry(id).ok()??.key.0.to_vec()))
            .collect()
    }
}
