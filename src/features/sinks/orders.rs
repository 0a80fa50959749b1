//! Lists a sink's parked and waiting events, and applies operator commands (resend, retry, drop,
//! park). A sink delivers the entries of a change log to an external receiver, as *events*. A
//! *parked* event is set aside, usually because the receiver rejected it.
//!
//! Delivery progress is stored per *segment*: the part of a log for one partition and one hour. A
//! command is recorded in the stored progress, so it still applies if another node takes over the
//! delivery.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::balance::parse_event_id;
use super::view::{Affected, ParkedView};
use super::{BucketFeed, CONCURRENCY_MAX, SinkService, event, feeds_by_sink_name};
use crate::errors::invalid_field_error;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::change_log::change::LoggedChange;
use ringfort_proto::change_log::entry::{EntryId, Segment};
use ringfort_proto::change_log::progress::{DeliveryOutcome, DeliveryProgress};
use ringfort_proto::change_log::request::{SinkRequest, SinkResponse};
use ringfort_proto::change_log::tally::EntryNumberSet;
use ringfort_proto::resource::ResourceKind;
use ringfort_proto::sink_id::SinkId;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;

const SELECTED_IDS_MAX: usize = 10_000;
const PAGE_EVENTS_MAX: usize = 100;
/// The number of parked entries that one node returns per request.
const PARKED_IDS_PER_REQUEST: usize = 2000;
const LISTED_EVENT_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventCommand {
    /// Sends delivered events once more, with the same ids.
    Resend,
    /// Sends parked events once more.
    Retry,
    /// Discards parked events.
    Drop,
    /// Parks waiting events, as if the receiver had rejected them.
    Park,
}

/// Which events to list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventListKind {
    Parked,
    Waiting,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventSelection {
    /// Selects the events in this time span, which is rounded outwards to whole hours.
    Between {
        from_ms: u64,
        to_ms: u64,
    },
    Ids(Vec<String>),
    All,
}

impl EventCommand {
    /// Returns the entries that this command applies to: the delivered ones for `Resend`, and the
    /// parked ones for `Retry` and `Drop`.
    fn eligible_entries(self, progress: &DeliveryProgress, feed_id: SinkId) -> EntryNumberSet {
        if self == Self::Resend {
            progress.entries_with_outcome(feed_id, DeliveryOutcome::Delivered)
        } else {
            progress.parked_entries(feed_id)
        }
    }
}

fn group_by_segment(ids: impl IntoIterator<Item = EntryId>) -> BTreeMap<Segment, EntryNumberSet> {
    let mut numbers_by_segment = BTreeMap::<Segment, EntryNumberSet>::new();
    for id in ids {
        numbers_by_segment
            .entry(id.segment)
            .or_default()
            .add(id.number);
    }
    numbers_by_segment
}

impl SinkService {
    pub(super) fn handle_list_parked(
        &self,
        sink_name: &str,
        after: Option<EntryId>,
        limit: usize,
    ) -> SinkResponse {
        self.read_changed_progress();
        let state = self.control.state();
        let backlog = self.lock_backlog();
        let mut parked_entries = Vec::new();
        for bucket_feed in feeds_by_sink_name(&state, sink_name) {
            let later_entries = backlog
                .parked_entries(bucket_feed.id, bucket_feed.log_id)
                .filter(|(id, _)| Some(*id) > after);
            parked_entries.extend(
                later_entries
                    .take(limit)
                    .map(|(id, reason)| (id, reason.to_owned())),
            );
        }

        parked_entries.sort();
        parked_entries.truncate(limit);
        SinkResponse::EntryList(parked_entries)
    }

    pub(super) fn handle_list_waiting(
        &self,
        sink_name: &str,
        after: Option<EntryId>,
        limit: usize,
    ) -> SinkResponse {
        self.read_changed_progress();
        let state = self.control.state();
        let ids: BTreeSet<_> = feeds_by_sink_name(&state, sink_name)
            .into_iter()
            .flat_map(|bucket_feed| {
                self.lock_backlog().waiting_entries(
                    bucket_feed.id,
                    bucket_feed.log_id,
                    after,
                    limit,
                )
            })
            .collect();
        SinkResponse::EntryList(
            ids.into_iter()
                .take(limit)
                .map(|id| (id, String::new()))
                .collect(),
        )
    }

    async fn list_ids_with_reasons(
        &self,
        sink_name: &str,
        list_kind: EventListKind,
        after: Option<EntryId>,
        limit: usize,
    ) -> Result<Vec<(EntryId, String)>, NodeError> {
        let mut reasons_by_id = BTreeMap::new();
        let request = match list_kind {
            EventListKind::Parked => SinkRequest::ListParked {
                sink: sink_name.to_owned(),
                after,
                limit,
            },
            EventListKind::Waiting => SinkRequest::ListWaiting {
                sink: sink_name.to_owned(),
                after,
                limit,
            },
        };

        for (node, response) in self.request_all(request).await {
            let SinkResponse::EntryList(page) = response else {
                return Err(self.unavailable_error(node));
            };

            reasons_by_id.extend(page);
        }

        Ok(reasons_by_id.into_iter().take(limit).collect())
    }

    /// Returns a page of the parked or waiting events, the oldest hour first.
    pub async fn list_events(
        &self,
        sink_name: &str,
        list_kind: EventListKind,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<ParkedView>, NodeError> {
        let (_, feeds) = self.find_sink(sink_name).await?;
        let after = after.map(|id| parse_event_id("after", id)).transpose()?;
        if !(1..=PAGE_EVENTS_MAX).contains(&limit) {
            return Err(invalid_field_error(
                "limit",
                format!("1 to {PAGE_EVENTS_MAX}"),
            ));
        }

        let mut views = Vec::new();
        for (id, reason) in self
            .list_ids_with_reasons(sink_name, list_kind, after, limit)
            .await?
        {
            let change = self
                .kv
                .read_key(&id.index_key(), None)
                .await?
                .and_then(|entry| LoggedChange::from_entry(&entry));
            let bucket_feed = feeds.iter().find(|feed| feed.log_id == id.segment.bucket);
            let (Some(change), Some(bucket_feed)) = (change, bucket_feed) else {
                continue;
            };

            let change_with_map_record = self
                .fill_in_map_records(vec![((), id, change.clone())], LISTED_EVENT_BYTES_MAX)
                .await
                .0
                .pop();
            let event = change_with_map_record
                .filter(|((), change)| change.payload_bytes() <= LISTED_EVENT_BYTES_MAX)
                .map(|((), change)| {
                    event::render(self.event_source(), id, &bucket_feed.bucket, &change)
                });

            views.push(ParkedView {
                id: id.to_string(),
                bucket: bucket_feed.bucket.clone(),
                key: event::subject_of_key(&change.key.0),
                why: reason,
                event,
            });
        }
        Ok(views)
    }

    /// Applies a command to the selected events. After an error, the command may be partly applied.
    /// Repeating it is safe.
    pub async fn apply_command(
        &self,
        caller: &Caller,
        name: &str,
        command: EventCommand,
        selection: EventSelection,
    ) -> Result<Affected, NodeError> {
        let (_, feeds) = self.find_sink(name).await?;
        let selected_entries = self
            .select_entries(name, &feeds, command, selection)
            .await?;

        let (action, description) = match command {
            EventCommand::Resend => (AuditAction::WriteData, "resends events"),
            EventCommand::Retry => (AuditAction::WriteData, "retries parked events"),
            EventCommand::Drop => (AuditAction::DeleteData, "drops parked events"),
            EventCommand::Park => (AuditAction::WriteData, "parks waiting events"),
        };
        self.control
            .record_audit(
                caller,
                action.on_resource(ResourceKind::Sink, name),
                format!("{description} of sink `{name}`"),
            )
            .await?;

        let feeds = &feeds;
        let command_id = random_u64();
        let apply_to_segment = |(segment, numbers): (Segment, EntryNumberSet)| async move {
            let Some(bucket_feed) = feeds
                .iter()
                .find(|bucket_feed| bucket_feed.log_id == segment.bucket)
            else {
                return Ok(Affected::default());
            };

            let stored_progress = self.kv.read_key(&segment.progress_key(), None).await?;
            let mut progress = DeliveryProgress::from_object(stored_progress.as_deref());
            let numbers = match command {
                EventCommand::Park => progress.waiting_entries(
                    bucket_feed.id,
                    &self.existing_entries(segment, &numbers).await?,
                ),
                EventCommand::Resend | EventCommand::Retry | EventCommand::Drop => {
                    numbers.intersection(&command.eligible_entries(&progress, bucket_feed.id))
                }
            };

            let selected_count = numbers.count();
            let mut affected_count = selected_count;
            match command {
                EventCommand::Park => {
                    for number in numbers.iter() {
                        progress.park(bucket_feed.id, number, "an operator parked it");
                    }
                }
                EventCommand::Drop => {
                    for number in numbers.iter() {
                        progress.record_outcome(bucket_feed.id, number, DeliveryOutcome::Dropped);
                    }
                }
                EventCommand::Resend | EventCommand::Retry => {
                    affected_count = progress
                        .request_resend(bucket_feed.id, command_id, numbers)
                        .count()
                }
            }

            if affected_count > 0 {
                let context = stored_progress
                    .map(|stored_progress| stored_progress.context.clone())
                    .unwrap_or_default();
                self.kv
                    .save_delivery_progress(segment, &progress, context)
                    .await?;

                // Send the new progress to all nodes, so that the delivering node stops sending the
                // parked entries. That node may not be in the quorum that stored the progress.
                if command == EventCommand::Park {
                    self.request_all(SinkRequest::MergeProgress { segment, progress })
                        .await;
                }
            }

            Ok::<_, NodeError>(Affected {
                events: affected_count,
                gone: selected_count - affected_count,
            })
        };

        let add_counts = |total: Affected, part: Affected| async move {
            Ok(Affected {
                events: total.events + part.events,
                gone: total.gone + part.gone,
            })
        };
        let affected = stream::iter(selected_entries)
            .map(apply_to_segment)
            .buffer_unordered(CONCURRENCY_MAX)
            .try_fold(Affected::default(), add_counts)
            .await;

        // A status request makes the delivering nodes read the changed progress at once. They would
        // otherwise take up to a second to notice it.
        self.request_all(SinkRequest::Status).await;
        affected
    }

    /// Returns the entries among `entry_numbers` that exist in the log. Recording an outcome for a
    /// nonexistent entry would inflate the sink's hourly change counts.
    async fn existing_entries(
        &self,
        segment: Segment,
        entry_numbers: &EntryNumberSet,
    ) -> Result<EntryNumberSet, NodeError> {
        let mut existing_numbers = EntryNumberSet::default();
        for number in entry_numbers.iter().collect::<Vec<_>>() {
            if self
                .kv
                .read_key(&EntryId { segment, number }.index_key(), None)
                .await?
                .is_some()
            {
                existing_numbers.add(number);
            }
        }
        Ok(existing_numbers)
    }

    async fn select_entries(
        &self,
        sink_name: &str,
        feeds: &[BucketFeed],
        command: EventCommand,
        selection: EventSelection,
    ) -> Result<BTreeMap<Segment, EntryNumberSet>, NodeError> {
        // First save the delivery outcomes that the delivering nodes still hold only in memory.
        self.request_all(SinkRequest::SaveProgress).await;

        let mut selected_entries = BTreeMap::new();
        match selection {
            EventSelection::Ids(ids) if ids.len() > SELECTED_IDS_MAX => {
                return Err(invalid_field_error(
                    "ids",
                    format!("at most {SELECTED_IDS_MAX} at a time"),
                ));
            }
            EventSelection::Ids(ids) => {
                selected_entries = group_by_segment(
                    ids.iter()
                        .map(|id| parse_event_id("ids", id))
                        .collect::<Result<Vec<_>, _>>()?,
                )
            }
            EventSelection::Between { .. } | EventSelection::All
                if command == EventCommand::Park =>
            {
                return Err(invalid_field_error(
                    "ids",
                    "name the events to park; to hold back all of them, pause the sink",
                ));
            }
            EventSelection::Between { from_ms, to_ms } => {
                for day in self.split_into_days(from_ms, to_ms)? {
                    for bucket_feed in feeds {
                        let segments = self
                            .read_saved_progress(None, bucket_feed.log_id, &day)
                            .await?
                            .into_iter();
                        selected_entries.extend(segments.map(|(segment, progress)| {
                            (segment, command.eligible_entries(&progress, bucket_feed.id))
                        }));
                    }
                }
            }
            EventSelection::All if command == EventCommand::Resend => {
                return Err(invalid_field_error(
                    "from",
                    "give the time from which to resend, or give `ids`",
                ));
            }
            EventSelection::All => {
                let mut after = None;
                while let page @ [.., (last_id, _)] = &self
                    .list_ids_with_reasons(
                        sink_name,
                        EventListKind::Parked,
                        after,
                        PARKED_IDS_PER_REQUEST,
                    )
                    .await?[..]
                {
                    for (id, _) in page {
                        selected_entries
                            .entry(id.segment)
                            .or_default()
                            .add(id.number);
                    }

                    after = Some(*last_id);
                }
            }
        }

        selected_entries.retain(|_, numbers| !numbers.is_empty());
        Ok(selected_entries)
    }
}
