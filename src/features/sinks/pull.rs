//! A sink delivers the changes of buckets to an external system. This module serves pull consumers:
//! clients that fetch a sink's events in batches and then confirm them. Each event is an entry of a
//! bucket's change log. Each partition of a log has one *delivering node*, which serves that
//! partition's entries.
//!
//! A consumer may call any node. That node collects a batch from the delivering nodes. Each
//! delivering node leases (reserves) its part of the batch in memory. The batch id encodes the list
//! of these leases.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::view::{BatchView, Refusal};
use super::{BATCH_EVENTS_MAX, BucketFeed, SinkService, event, feeds_by_sink_name};
use crate::errors::invalid_field_error;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::sort;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_observe::outcomes::{SeriesKind, SeriesResult};
use ringfort_proto::change_log::backlog::FeedEntry;
use ringfort_proto::change_log::change::LoggedChange;
use ringfort_proto::change_log::entry::EntryId;
use ringfort_proto::change_log::pace::BatchSizer;
use ringfort_proto::change_log::progress::{DeliveryOutcome, DeliveryProgress};
use ringfort_proto::change_log::request::{SinkRequest, SinkResponse};
use ringfort_proto::change_log::sink::SITE_SINK_NAME;
use ringfort_proto::refusal::Reason;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::outcomes;
use ringfort_runtime::random::random_u64;
use ringfort_store::partition::{StoreError, skip_damaged};

/// How often a node polls the other nodes while its consumer waits for events.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const WAIT_MAX: Duration = Duration::from_secs(300);
const LEASE_MIN: Duration = Duration::from_secs(1);
const LEASE_MAX: Duration = Duration::from_secs(3600);
/// The most log entries that [`SinkService::keys_unsent_to_site`] reads for one partition.
const UNSENT_ENTRIES_SCAN_MAX: usize = 10_000;

#[derive(Debug, Clone, Copy)]
pub struct PullOptions {
    pub limit: usize,
    pub wait_max: Duration,
    pub lease_duration: Duration,
}

/// Leased changes, each with the name of its bucket.
pub struct LeasedBatch {
    pub batch_id: Option<String>,
    pub changes: Vec<(EntryId, String, LoggedChange)>,
}

fn parse_batch_leases(batch_id: &str) -> Result<Vec<(NodeId, u64)>, NodeError> {
    let parse_lease = |text: &str| {
        let (node, lease_id) = text.split_once('-')?;
        Some((
            NodeId(node.parse().ok()?),
            u64::from_str_radix(lease_id, 16).ok()?,
        ))
    };
    let leases = batch_id
        .split('_')
        .map(parse_lease)
        .collect::<Option<Vec<_>>>()
        .filter(|leases| leases.len() <= BATCH_EVENTS_MAX);
    leases.ok_or_else(|| invalid_field_error("batch", "give the `batch` that came with the events"))
}

impl SinkService {
    /// Returns the next events of a pull sink. Returns an empty batch if none arrive within
    /// `options.wait_max`. The wait ends early if this node is draining or stopping.
    pub async fn next_batch(
        &self,
        caller: &Caller,
        sink_name: &str,
        options: PullOptions,
    ) -> Result<BatchView, NodeError> {
        if !(1..=BATCH_EVENTS_MAX).contains(&options.limit) {
            return Err(invalid_field_error(
                "limit",
                format!("1 to {BATCH_EVENTS_MAX}"),
            ));
        }

        if options.wait_max > WAIT_MAX {
            return Err(invalid_field_error("wait", "at most 5m"));
        }

        if !(LEASE_MIN..=LEASE_MAX).contains(&options.lease_duration) {
            return Err(invalid_field_error("lease", "1s to 1h"));
        }

        let deadline = time::mono() + options.wait_max;

        loop {
            self.control.recheck_access(caller)?;
            let LeasedBatch { batch_id, changes } = self
                .lease_changes(
                    sink_name,
                    options.limit,
                    BatchSizer::FULL_SIZE.bytes_max(),
                    options.lease_duration,
                )
                .await?;

            let remaining = deadline.saturating_duration_since(time::mono());
            if batch_id.is_some() || remaining.is_zero() || self.cluster.is_draining_or_stopping() {
                let events = changes.iter().map(|(id, bucket, change)| {
                    event::render(self.event_source(), *id, bucket, change)
                });
                return Ok(BatchView {
                    batch_id,
                    events: events.collect(),
                });
            }

            tokio::time::sleep(remaining.min(POLL_INTERVAL)).await;
        }
    }

    /// Leases up to `limit` undelivered changes from the nodes that are up. Does not wait for new
    /// changes.
    pub async fn lease_changes(
        &self,
        sink_name: &str,
        limit: usize,
        mut bytes_max: usize,
        lease_duration: Duration,
    ) -> Result<LeasedBatch, NodeError> {
        let (sink, feeds) = self.find_sink(sink_name).await?;
        if sink.definition.push_target.is_some() {
            return Err(Reason::Conflict
                .because(format!(
                    "sink `{sink_name}` pushes to a URL; only a `pull` sink can be fetched"
                ))
                .into());
        }

        // Start at a random node each time, so that no node's backlog starves.
        let mut nodes = if sink.paused {
            Vec::new()
        } else {
            self.members_up()
        };
        let start_index = usize::try_from(random_u64())
            .unwrap_or_default()
            .checked_rem(nodes.len())
            .unwrap_or(0);
        nodes.rotate_left(start_index);
        sort::by_key(&mut nodes, |node| self.cluster.is_unresponsive(*node));

        let mut leases = Vec::new();
        let mut leased_changes = Vec::new();
        for node in nodes {
            if leased_changes.len() >= limit
                || bytes_max == 0
                || !leased_changes.is_empty() && self.cluster.is_unresponsive(node)
            {
                break;
            }

            let sink = sink_name.to_owned();
            let limit = limit - leased_changes.len();
            let lease_ms = time::millis(lease_duration);
            if let SinkResponse::Leased { lease, changes } = self
                .request_node(
                    node,
                    SinkRequest::LeaseEntries {
                        sink,
                        limit,
                        bytes_max,
                        lease_ms,
                    },
                )
                .await
            {
                leases.push(format!("{}-{lease:x}", node.0));
                bytes_max = bytes_max.saturating_sub(
                    changes
                        .iter()
                        .map(|(_, change)| change.payload_bytes())
                        .sum(),
                );
                leased_changes.extend(changes);
            }
        }

        let with_bucket_name = |(id, change): (EntryId, LoggedChange)| match feeds
            .iter()
            .find(|bucket_feed| bucket_feed.log_id == id.segment.bucket)
        {
            Some(bucket_feed) => Ok((id, bucket_feed.bucket.clone(), change)),
            // The change's bucket was added to the sink after `feeds` was read. Fail without
            // releasing the leases, because they expire by themselves.
            None => Err(NodeError::Busy),
        };
        let changes = leased_changes
            .into_iter()
            .map(with_bucket_name)
            .collect::<Result<_, _>>()?;
        Ok(LeasedBatch {
            batch_id: (!leases.is_empty()).then(|| leases.join("_")),
            changes,
        })
    }

    /// Durably records a batch as delivered. The events in `refused` are parked instead (set aside
    /// for an operator). After an error, some events may be delivered again.
    pub async fn confirm_batch(
        &self,
        sink_name: &str,
        batch_id: &str,
        refused: Vec<Refusal>,
    ) -> Result<(), NodeError> {
        self.find_sink(sink_name).await?;
        let parse_refusal = |Refusal { id, why }| {
            EntryId::parse(&id)
                .map(|id| (id, why))
                .ok_or_else(|| invalid_field_error("refused", "an `id` is not that of an event"))
        };
        let refused = refused
            .into_iter()
            .map(parse_refusal)
            .collect::<Result<Vec<_>, _>>()?;
        self.check_refused_are_in_batch(sink_name, batch_id, &refused)
            .await?;

        let confirm = |(node, lease)| {
            let request = SinkRequest::ConfirmLease {
                sink: sink_name.to_owned(),
                lease,
                refused: refused.clone(),
            };
            async move { (node, self.request_node(node, request).await) }
        };
        let responses = join_all(parse_batch_leases(batch_id)?.into_iter().map(confirm)).await;

        for (node, response) in responses {
            if response == SinkResponse::Done {
                continue;
            }

            // If the node is down or has lost the lease, retrying the confirmation cannot help.
            // Report a conflict, because the consumer would retry an "unavailable" error forever.
            let is_node_down = !self.members_up().contains(&node);
            if response == SinkResponse::UnknownLease || is_node_down {
                let reason = "a machine that held a part of this batch is down or has restarted; those events come again";
                return Err(Reason::Conflict.because(reason).into());
            }

            return Err(self.unavailable_error(node));
        }
        Ok(())
    }

    /// Fails if a refused id is not in the batch. Such an id is probably mistyped. If it were
    /// ignored, the event that the consumer meant to refuse would be recorded as delivered.
    async fn check_refused_are_in_batch(
        &self,
        sink_name: &str,
        batch_id: &str,
        refused: &[(EntryId, String)],
    ) -> Result<(), NodeError> {
        if refused.is_empty() {
            return Ok(());
        }

        let list_leased_ids = |(node, lease)| {
            self.request_node(
                node,
                SinkRequest::ListLeased {
                    sink: sink_name.to_owned(),
                    lease,
                },
            )
        };

        let mut leased_ids = BTreeSet::new();
        for response in join_all(
            parse_batch_leases(batch_id)?
                .into_iter()
                .map(list_leased_ids),
        )
        .await
        {
            // Skip the check if a node returns no ids. Either the batch is already confirmed, or
            // that node will also fail the confirmation.
            let SinkResponse::EntryList(ids) = response else {
                return Ok(());
            };

            if ids.is_empty() {
                return Ok(());
            }

            leased_ids.extend(ids.into_iter().map(|(id, _)| id));
        }

        match refused.iter().find(|(id, _)| !leased_ids.contains(id)) {
            Some((id, _)) => Err(invalid_field_error(
                "refused",
                format!("event {id} is not in this batch"),
            )),
            None => Ok(()),
        }
    }

    pub(super) fn handle_list_leased(&self, sink_name: &str, lease_id: u64) -> SinkResponse {
        let backlog = self.lock_backlog();
        SinkResponse::EntryList(
            backlog
                .leased_entries(sink_name, lease_id)
                .into_iter()
                .flatten()
                .map(|(_, id)| (*id, String::new()))
                .collect(),
        )
    }

    /// Ends the leases of a batch, so that its events can be delivered again at once.
    pub async fn release_batch(&self, sink_name: &str, batch_id: &str) -> Result<(), NodeError> {
        let release = |(node, lease)| {
            self.request_node(
                node,
                SinkRequest::ReleaseLease {
                    sink: sink_name.to_owned(),
                    lease,
                },
            )
        };
        join_all(parse_batch_leases(batch_id)?.into_iter().map(release)).await;
        Ok(())
    }

    /// Removes the changes of these `(bucket, key)` pairs from a batch. Those changes are delivered
    /// again a few seconds later. If this call fails, the batch must not be confirmed.
    pub(crate) async fn withhold_keys(
        &self,
        sink_name: &str,
        batch_id: &str,
        keys: &[(&str, &Blob)],
    ) -> Result<(), NodeError> {
        let state = self.control.state();
        let with_log_id =
            |(bucket, key): &(&str, &Blob)| Some((state.change_log_id(bucket)?, (*key).clone()));
        let keys: Vec<_> = keys
            .iter()
            .map(with_log_id)
            .collect::<Option<_>>()
            .ok_or(NodeError::Busy)?;

        let withhold = |(node, lease)| {
            let request = SinkRequest::WithholdKeys {
                sink: sink_name.to_owned(),
                lease,
                keys: keys.clone(),
            };
            async move {
                if self.request_node(node, request).await == SinkResponse::Done {
                    Ok(())
                } else {
                    Err(self.unavailable_error(node))
                }
            }
        };
        join_all(parse_batch_leases(batch_id)?.into_iter().map(withhold))
            .await
            .into_iter()
            .collect()
    }

    pub(super) fn handle_withhold(
        &self,
        sink_name: &str,
        lease_id: u64,
        keys: &[(BucketId, Blob)],
    ) -> SinkResponse {
        // Ignore an unknown lease here. Confirming it will fail later.
        let mut entries = self
            .lock_backlog()
            .leased_entries(sink_name, lease_id)
            .unwrap_or_default()
            .to_vec();
        let keys: BTreeSet<_> = keys.iter().cloned().collect();
        entries.retain(|(_, id)| {
            // Withhold an unreadable entry too, because it may belong to one of the keys.
            let Ok(Some(change)) = self.read_entry(*id) else {
                return true;
            };

            keys.contains(&(id.segment.bucket, change.key))
        });
        self.lock_backlog().withhold(
            sink_name,
            lease_id,
            &entries,
            MonotonicTime::now().as_millis(),
        );
        SinkResponse::Done
    }

    /// Returns the next undelivered changes from the partitions that this node delivers. Omits the
    /// entries in `skipped_entries`.
    pub(super) async fn next_changes(
        &self,
        sink_name: &str,
        limit: usize,
        bytes_max: usize,
        skipped_entries: &[FeedEntry],
    ) -> Vec<(FeedEntry, LoggedChange)> {
        self.read_taken_over_progress().await;
        let state = self.control.state();
        let feed_ids: Vec<_> = state
            .sink(sink_name)
            .iter()
            .flat_map(|sink| sink.feeds.values())
            .map(|feed| feed.id)
            .collect();
        let entries = self.lock_backlog().next_batch(
            sink_name,
            &feed_ids,
            limit.min(BATCH_EVENTS_MAX),
            skipped_entries,
            MonotonicTime::now().as_millis(),
        );
        self.read_changes(sink_name, entries, bytes_max).await
    }

    /// Reads the changes of these entries, until their total size reaches `bytes_max`. Omits
    /// entries that cannot be read now.
    pub(super) async fn read_changes(
        &self,
        sink_name: &str,
        entries: Vec<FeedEntry>,
        bytes_max: usize,
    ) -> Vec<(FeedEntry, LoggedChange)> {
        let mut changes = Vec::with_capacity(entries.len());
        let mut total_bytes = 0;
        for (feed_id, id) in entries {
            let change = match self.read_entry(id) {
                Ok(Some(change)) => change,
                // The entry is missing or damaged, so drop it from the in-memory backlog. A damaged
                // entry returns once it has been repaired from another replica.
                Ok(None) => {
                    self.lock_backlog().on_removed(id);
                    continue;
                }
                // End the batch, so that a failing disk causes only one warning per batch.
                Err(error) => {
                    tracing::warn!(%error, "an entry of a change log cannot be read; it is retried");
                    self.lock_backlog()
                        .postpone((feed_id, id), MonotonicTime::now().as_millis());
                    break;
                }
            };
            total_bytes += change.payload_bytes();
            changes.push(((feed_id, id), id, change));
            if total_bytes >= bytes_max {
                break;
            }

            tokio::task::coop::consume_budget().await;
        }

        if sink_name == SITE_SINK_NAME {
            // Skip `fill_in_map_records` for the site sink, which replicates to a linked cluster.
            // That sink reads each key's current value itself.
            return changes
                .into_iter()
                .map(|(entry, _, change)| (entry, change))
                .collect();
        }

        let (complete_changes, unreadable_entries) =
            self.fill_in_map_records(changes, bytes_max).await;

        for entry in unreadable_entries {
            self.backlog
                .lock()
                .postpone(entry, MonotonicTime::now().as_millis());
        }
        complete_changes
    }

    /// Reads the local replica of an entry. `None` if it is missing or damaged.
    pub(super) fn read_entry(&self, id: EntryId) -> Result<Option<LoggedChange>, StoreError> {
        Ok(skip_damaged(self.store.read(&id.index_key()))?
            .and_then(|stored| LoggedChange::from_entry(&stored)))
    }

    pub(super) async fn handle_lease_entries(
        &self,
        sink_name: &str,
        limit: usize,
        bytes_max: usize,
        lease_ms: u64,
    ) -> SinkResponse {
        let _lease_guard = self.lease_lock.lock().await;
        let changes = self.next_changes(sink_name, limit, bytes_max, &[]).await;

        let lease = random_u64();
        let entries: Vec<FeedEntry> = changes.iter().map(|(entry, _)| *entry).collect();
        if entries.is_empty()
            || !self.lock_backlog().start_lease(
                sink_name,
                lease,
                entries,
                MonotonicTime::now().as_millis(),
                MonotonicTime::now().as_millis().saturating_add(lease_ms),
            )
        {
            return SinkResponse::Unavailable;
        }

        SinkResponse::Leased {
            lease,
            changes: changes
                .into_iter()
                .map(|((_, id), change)| (id, change))
                .collect(),
        }
    }

    pub(super) async fn handle_confirm(
        &self,
        sink_name: &str,
        lease_id: u64,
        refused: &[(EntryId, String)],
    ) -> SinkResponse {
        let Some(entries) =
            self.lock_backlog()
                .end_lease(sink_name, lease_id, MonotonicTime::now().as_millis())
        else {
            return SinkResponse::UnknownLease;
        };

        self.record_deliveries(entries.iter().map(|entry| {
            (
                *entry,
                refused
                    .iter()
                    .find(|(id, _)| *id == entry.1)
                    .map(|(_, reason)| reason.as_str()),
            )
        }));

        // Save the delivery progress even if this confirmation is a repeat and recorded nothing.
        // `Done` must always mean that the progress is durable.
        if self.save_progress().await {
            SinkResponse::Done
        } else {
            SinkResponse::Unavailable
        }
    }

    /// Records each entry as delivered, or as parked if it comes with a rejection reason.
    pub(super) fn record_deliveries<'w>(
        &self,
        results: impl Iterator<Item = (FeedEntry, Option<&'w str>)>,
    ) {
        let state = self.control.state();
        let mut backlog = self.lock_backlog();
        let wall_ms = WallTime::now().as_millis();

        for (entry, rejection) in results {
            let mut sinks = state.sections.sinks.by_name.iter();
            if let Some((name, _)) =
                sinks.find(|(_, sink)| sink.feeds.values().any(|feed| feed.id == entry.0))
            {
                self.outcome_metrics.add(
                    &outcomes::Outcome::new(
                        "deliveries",
                        (SeriesKind::Sink, name),
                        rejection.map_or(SeriesResult::Ok, |_| SeriesResult::Rejected),
                    ),
                    1,
                );
            }

            self.delivered_change_count
                .fetch_add(u64::from(rejection.is_none()), Ordering::Relaxed);
            backlog.record_outcome(
                entry,
                rejection.map_or(DeliveryOutcome::Delivered, |_| DeliveryOutcome::Parked),
                rejection.unwrap_or_default(),
                wall_ms,
            );
        }
    }

    /// Returns the keys in `partition` whose changes are in this node's log but have not been sent
    /// to the linked cluster yet. The *site sink* is the internal sink that sends them. Does
    /// blocking I/O.
    ///
    /// Returns `None` if there are too many unsent entries, or if they cannot be determined now,
    /// for example while all of the bucket's values are being copied to the log.
    pub(crate) fn keys_unsent_to_site(
        &self,
        bucket: &str,
        partition: PartitionId,
    ) -> Option<BTreeSet<Vec<u8>>> {
        let state = self.control.state();
        let mut feeds = feeds_by_sink_name(&state, SITE_SINK_NAME).into_iter();
        let Some(BucketFeed {
            id: feed_id,
            log_id,
            ..
        }) = feeds.find(|bucket_feed| bucket_feed.bucket == bucket)
        else {
            return Some(BTreeSet::new());
        };

        let is_full_copy_finished = state
            .sink(SITE_SINK_NAME)
            .ok()?
            .feeds
            .get(bucket)?
            .copy_cursor
            .is_none();
        if !is_full_copy_finished || !self.is_backlog_loaded.load(Ordering::Acquire) {
            return None;
        }

        let entries_by_segment: Vec<_> = self
            .lock_backlog()
            .held_entries(log_id)
            .filter(|(segment, _)| segment.partition == partition)
            .map(|(segment, stored_entries)| (segment, stored_entries.clone()))
            .collect();

        let mut ids = Vec::new();
        for (segment, stored_entries) in entries_by_segment {
            let undelivered = DeliveryProgress::from_object(
                self.store.read(&segment.progress_key()).ok()?.as_deref(),
            )
            .needed_entries(feed_id, &stored_entries);
            ids.extend(
                undelivered
                    .iter()
                    .take(UNSENT_ENTRIES_SCAN_MAX + 1)
                    .map(|number| EntryId { segment, number }),
            );
            if ids.len() > UNSENT_ENTRIES_SCAN_MAX {
                return None;
            }
        }

        ids.into_iter()
            .map(|id| Some(self.read_entry(id).ok()??.key.0.to_vec()))
            .collect()
    }
}
