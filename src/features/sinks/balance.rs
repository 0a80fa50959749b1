//! Computes a sink's hourly delivery report (`hourly_balance`). A sink delivers a bucket's changes
//! from a change log to an external receiver. For each hour, the report counts the changes that are
//! delivered, waiting, parked (set aside for an operator) or dropped.
//!
//! The inputs are the log's entry ids and the saved delivery progress, both read from a quorum.
//! Progress is saved per *segment*: the part of a log for one partition and one hour. The progress
//! is kept after delivered entries are removed from the log, so the report covers those entries
//! too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::view::{HourView, IdsView};
use super::{BucketFeed, SinkService};
use crate::errors::invalid_field_error;
use crate::kv_requests::forward_range;
use ringfort_base::id::BucketId;
use ringfort_base::sort;
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::change_log::entry::{
    self, EntryId, HOUR_MS, LogKey, PROGRESS_KEY_TAG, Segment,
};
use ringfort_proto::change_log::progress::{DeliveryOutcome, DeliveryProgress};
use ringfort_proto::change_log::request::{SinkRequest, SinkResponse};
use ringfort_proto::change_log::tally::EntryNumberSet;
use ringfort_proto::kv::object::Object;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// A report reads this many hours of the log at a time.
const HOURS_PER_READ: usize = 24;
const SPAN_HOURS_MAX: u64 = 92 * 24;
const PAGE_IDS_MAX: usize = 100_000;

impl SinkService {
    /// Splits a time span into ranges of at most 24 hours, given as hours since the Unix epoch. A
    /// span longer than [`SPAN_HOURS_MAX`] is first clamped to the cluster's lifetime. It is
    /// refused if it is still too long.
    pub(super) fn split_into_days(
        &self,
        from_ms: u64,
        to_ms: u64,
    ) -> Result<Vec<RangeInclusive<u64>>, NodeError> {
        if from_ms > to_ms {
            return Err(invalid_field_error("from", "it is after `to`"));
        }

        let mut first_hour = from_ms / HOUR_MS;
        let mut last_hour = to_ms / HOUR_MS;
        if last_hour - first_hour > SPAN_HOURS_MAX {
            let created_ms = self
                .control
                .state()
                .cluster_identity
                .as_ref()
                .map_or(0, |identity| identity.created_ms);
            (first_hour, last_hour) = (
                first_hour.max(created_ms / HOUR_MS),
                last_hour.min(self.cluster.earliest_time_ms() / HOUR_MS + 1),
            );
        }

        if last_hour.saturating_sub(first_hour) > SPAN_HOURS_MAX {
            return Err(invalid_field_error(
                "from",
                "ask for at most 92 days at a time",
            ));
        }

        Ok((first_hour..=last_hour)
            .step_by(HOURS_PER_READ)
            .map(|hour| hour..=last_hour.min(hour + HOURS_PER_READ as u64 - 1))
            .collect())
    }

    /// Reads the saved delivery progress of each log segment within `hours`.
    pub(super) async fn read_saved_progress(
        &self,
        snapshot: Option<&Arc<Snapshot>>,
        log: BucketId,
        hours: &RangeInclusive<u64>,
    ) -> Result<BTreeMap<Segment, DeliveryProgress>, NodeError> {
        let mut progress_by_segment = BTreeMap::new();
        let after = entry::key_prefix(PROGRESS_KEY_TAG, *hours.start()).to_vec();
        let collect = |key: &[u8], object: &Object| match LogKey::from_key(log, key) {
            Some(LogKey::Progress(segment)) if hours.contains(&segment.hour) => {
                progress_by_segment.insert(segment, DeliveryProgress::from_object(Some(object)));
                true
            }
            _ => false,
        };
        self.kv
            .visit_objects_in_snapshot(
                snapshot,
                log,
                forward_range([PROGRESS_KEY_TAG], after),
                512,
                collect,
            )
            .await?;

        Ok(progress_by_segment)
    }

    /// Returns, for each segment within `hours`, the set of entry numbers that the log stores. The
    /// result is the union over all responding nodes. Fails unless a read quorum of every partition
    /// responds.
    async fn list_stored_entries(
        &self,
        log: BucketId,
        hours: &RangeInclusive<u64>,
    ) -> Result<BTreeMap<Segment, EntryNumberSet>, NodeError> {
        let mut entries_by_segment = BTreeMap::<Segment, EntryNumberSet>::new();
        let mut responders = BTreeSet::new();
        for (node, response) in self
            .request_all(SinkRequest::ListStored {
                log,
                first_hour: *hours.start(),
                last_hour: *hours.end(),
            })
            .await
        {
            if let SinkResponse::StoredEntries(stored_entries) = response {
                responders.insert(node);

                for (segment, entry_numbers) in &stored_entries {
                    entries_by_segment
                        .entry(*segment)
                        .or_default()
                        .merge(entry_numbers);
                }
            }
        }

        let view = self.control.view();
        let replication = view.bucket_info(log).ok_or(NodeError::Busy)?.replication;

        for (_, assignment) in view.state.layout.assignments() {
            let quorum = assignment.read_quorum(replication);
            let response_count = quorum
                .owners
                .iter()
                .filter(|owner| responders.contains(owner))
                .count();
            if response_count < quorum.required_count {
                return Err(NodeError::TooFewOwners {
                    answered: response_count,
                    need: quorum.required_count,
                });
            }
        }
        Ok(entries_by_segment)
    }

    /// Returns the delivery counts of each hour in which the sink had changes. Fails rather than
    /// return incomplete counts.
    pub async fn hourly_balance(
        &self,
        sink_name: &str,
        from_ms: u64,
        to_ms: u64,
    ) -> Result<Vec<HourView>, NodeError> {
        let (_, feeds) = self.find_sink(sink_name).await?;

        // First make all nodes save their progress. A change that the receiver has accepted counts
        // as delivered only once that is saved.
        self.request_all(SinkRequest::SaveProgress).await;

        let mut totals_by_hour = BTreeMap::<u64, (HourView, u64)>::new();
        for day in self.split_into_days(from_ms, to_ms)? {
            for BucketFeed {
                id: feed_id,
                log_id,
                ..
            } in feeds.iter().cloned()
            {
                // Read the entries before the progress. An entry is removed only after its progress
                // is saved, so each entry appears in at least one of the two reads.
                let stored_entries = self.list_stored_entries(log_id, &day).await?;
                let mut progress = self.read_saved_progress(None, log_id, &day).await?;
                for segment in stored_entries.keys() {
                    progress.entry(*segment).or_default();
                }

                let add_to_totals = move || {
                    for (segment, progress) in progress {
                        let (hour_view, id_checksum) =
                            totals_by_hour.entry(segment.hour).or_default();
                        let delivered =
                            progress.entries_with_outcome(feed_id, DeliveryOutcome::Delivered);
                        *id_checksum += delivered
                            .iter()
                            .map(|number| {
                                entry::checksum_term(&EntryId { segment, number }.to_string())
                            })
                            .sum::<u64>();
                        hour_view.delivered += delivered.count();

                        let parked =
                            progress.entries_with_outcome(feed_id, DeliveryOutcome::Parked);
                        let retrying_count = progress.waiting_entries(feed_id, &parked).count();
                        hour_view.parked += parked.count() - retrying_count;
                        hour_view.waiting += retrying_count;
                        hour_view.dropped += progress
                            .entries_with_outcome(feed_id, DeliveryOutcome::Dropped)
                            .count();
                        hour_view.waiting +=
                            stored_entries.get(&segment).map_or(0, |stored_entries| {
                                progress
                                    .entries_below_outcome(
                                        feed_id,
                                        DeliveryOutcome::Parked,
                                        stored_entries,
                                    )
                                    .count()
                            });
                    }

                    Ok(totals_by_hour)
                };
                totals_by_hour = worker::run_blocking("adding up a balance", add_to_totals).await?;
            }
        }

        let to_hour_view = |(hour, (view, id_checksum)): (u64, (HourView, u64))| HourView {
            hour: entry::hour_text(hour),
            changes: view.delivered + view.parked + view.dropped + view.waiting,
            sum: id_checksum.to_string(),
            ..view
        };
        Ok(totals_by_hour
            .into_iter()
            .map(to_hour_view)
            .filter(|hour_view| hour_view.changes > 0)
            .collect())
    }

    /// Returns a page of the ids of one hour's delivered changes.
    pub async fn delivered_ids(
        &self,
        sink_name: &str,
        hour: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<IdsView, NodeError> {
        let (_, mut feeds) = self.find_sink(sink_name).await?;

        let hour = entry::parse_hour(hour)
            .ok_or_else(|| invalid_field_error("hour", "write it as 2026-12-01T14"))?;
        let after = after.map(|id| parse_event_id("after", id)).transpose()?;
        if !(1..=PAGE_IDS_MAX).contains(&limit) {
            return Err(invalid_field_error("limit", format!("1 to {PAGE_IDS_MAX}")));
        }

        if after.is_none() {
            // First make all nodes save their progress. A change that the receiver has accepted
            // counts as delivered only once that is saved.
            self.request_all(SinkRequest::SaveProgress).await;
        }

        sort::by_key(&mut feeds, |bucket_feed| bucket_feed.log_id);

        let mut ids = Vec::new();
        for bucket_feed in feeds {
            for (segment, progress) in self
                .read_saved_progress(None, bucket_feed.log_id, &(hour..=hour))
                .await?
            {
                if after.is_none_or(|after| segment >= after.segment) {
                    let delivered =
                        progress.entries_with_outcome(bucket_feed.id, DeliveryOutcome::Delivered);
                    let later_ids = delivered
                        .iter()
                        .map(|number| EntryId { segment, number })
                        .filter(|id| Some(*id) > after);
                    ids.extend(
                        later_ids
                            .take(limit + 1 - ids.len())
                            .map(|id| id.to_string()),
                    );
                }
            }
        }

        let has_more = ids.len() > limit;
        ids.truncate(limit);
        Ok(IdsView {
            next: if has_more { ids.last().cloned() } else { None },
            ids,
        })
    }
}

/// Parses a log entry's id, which the API calls an event id. `field` names the request parameter in
/// the error.
pub(super) fn parse_event_id(field: &str, text: &str) -> Result<EntryId, NodeError> {
    let excerpt: String = text.chars().take(80).collect();
    EntryId::parse(text.trim()).ok_or_else(|| {
        invalid_field_error(
            field,
            format!("`{}` is not the id of an event", excerpt.escape_debug()),
        )
    })
}
