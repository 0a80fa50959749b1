//! Lists parked and waiting entries, and applies an operator's orders to entries. An order is
//! written into the progress of their segments, so it survives a change of sender.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::balance::parse_id;
use super::view::{Affected, ParkedView};
use super::{BucketFeed, CONCURRENCY_MAX, SinkService, event, feeds_by_name};
use crate::errors::invalid;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::change_log::change::LoggedChange;
use ringfort_proto::change_log::entry::{EntryId, Segment};
use ringfort_proto::change_log::progress::{DeliveryOutcome, DeliveryProgress};
use ringfort_proto::change_log::request::{SinkRequest, SinkResponse};
use ringfort_proto::change_log::tally::Tally;
use ringfort_proto::resource::ResourceKind;
use ringfort_proto::sink_id::SinkId;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::draw;

const IDS_MAX: usize = 10_000;
const PARKED_PAGE_MAX: usize = 100;
/// The number of parked entries that one node returns per request.
const PARKED_PER_REQUEST: usize = 2000;
const SHOWN_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SinkOrder {
    /// Sends delivered events once more, with the same ids.
    Resend,
    /// Sends parked events once more.
    Retry,
    /// Discards parked events.
    Drop,
    /// Sets waiting events aside, as if the receiver had rejected them.
    Park,
}

/// Which events to list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listing {
    Parked,
    Waiting,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventSelection {
    /// Selects the events of all whole hours that this span touches.
    Between {
        from_ms: u64,
        to_ms: u64,
    },
    Ids(Vec<String>),
    All,
}

impl SinkOrder {
    /// Returns the entries whose outcome this order can change.
    fn candidates(self, progress: &DeliveryProgress, feed: SinkId) -> Tally {
        if self == Self::Resend {
            progress.with(feed, DeliveryOutcome::Delivered)
        } else {
            progress.parked(feed)
        }
    }
}

fn by_segment(ids: impl IntoIterator<Item = EntryId>) -> BTreeMap<Segment, Tally> {
    let mut all = BTreeMap::<Segment, Tally>::new();
    for id in ids {
        all.entry(id.segment).or_default().add(id.number);
    }
    all
}

impl SinkService {
    pub(super) fn handle_parked(
        &self,
        name: &str,
        after: Option<EntryId>,
        limit: usize,
    ) -> SinkResponse {
        self.read_changed_progress();
        let state = self.control.state();
        let backlog = self.backlog();
        let mut all = Vec::new();
        for bucket_feed in feeds_by_name(&state, name) {
            let later = backlog
                .parked(bucket_feed.id, bucket_feed.log)
                .filter(|(id, _)| Some(*id) > after);
            all.extend(later.take(limit).map(|(id, why)| (id, why.to_owned())));
        }

        all.sort();
        all.truncate(limit);
        SinkResponse::Parked(all)
    }

    pub(super) fn handle_waiting(
        &self,
        name: &str,
        after: Option<EntryId>,
        limit: usize,
    ) -> SinkResponse {
        self.read_changed_progress();
        let state = self.control.state();
        let ids: BTreeSet<_> = feeds_by_name(&state, name)
            .into_iter()
            .flat_map(|bucket_feed| {
                self.backlog()
                    .waiting(bucket_feed.id, bucket_feed.log, after, limit)
            })
            .collect();
        SinkResponse::Parked(
            ids.into_iter()
                .take(limit)
                .map(|id| (id, String::new()))
                .collect(),
        )
    }

    async fn listed_ids(
        &self,
        name: &str,
        listing: Listing,
        after: Option<EntryId>,
        limit: usize,
    ) -> Result<Vec<(EntryId, String)>, NodeError> {
        let mut all = BTreeMap::new();
        let request = match listing {
            Listing::Parked => SinkRequest::Parked {
                sink: name.to_owned(),
                after,
                limit,
            },
            Listing::Waiting => SinkRequest::Waiting {
                sink: name.to_owned(),
                after,
                limit,
            },
        };

        for (node, response) in self.request_all(request).await {
            let SinkResponse::Parked(page) = response else {
                return Err(self.unavailable(node));
            };

            all.extend(page);
        }

        Ok(all.into_iter().take(limit).collect())
    }

    /// Returns a page of the parked or waiting events, the oldest hour first.
    pub async fn list(
        &self,
        name: &str,
        listing: Listing,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<ParkedView>, NodeError> {
        let (_, feeds) = self.find(name).await?;
        let after = after.map(|id| parse_id("after", id)).transpose()?;
        if !(1..=PARKED_PAGE_MAX).contains(&limit) {
            return Err(invalid("limit", format!("1 to {PARKED_PAGE_MAX}")));
        }

        let mut views = Vec::new();
        for (id, why) in self.listed_ids(name, listing, after, limit).await? {
            let change = self
                .keys
                .read_key(&id.index_key(), None)
                .await?
                .and_then(|entry| LoggedChange::of(&entry));
            let bucket_feed = feeds.iter().find(|feed| feed.log == id.segment.bucket);
            let (Some(change), Some(bucket_feed)) = (change, bucket_feed) else {
                continue;
            };

            let shown = self
                .with_records(vec![((), id, change.clone())], SHOWN_BYTES_MAX)
                .await
                .0
                .pop();
            let event = shown
                .filter(|((), change)| change.bytes() <= SHOWN_BYTES_MAX)
                .map(|((), change)| {
                    event::render(self.cluster.who.cluster, id, &bucket_feed.bucket, &change)
                });

            views.push(ParkedView {
                id: id.to_string(),
                bucket: bucket_feed.bucket.clone(),
                key: event::subject(&change.key.0),
                why,
                event,
            });
        }
        Ok(views)
    }

    /// Applies an order to the selected events. After an error it may be partly applied, and is
    /// safe to repeat.
    pub async fn order(
        &self,
        caller: &Caller,
        name: &str,
        order: SinkOrder,
        selection: EventSelection,
    ) -> Result<Affected, NodeError> {
        let (_, feeds) = self.find(name).await?;
        let chosen = self.select(name, &feeds, order, selection).await?;

        let (action, verb) = match order {
            SinkOrder::Resend => (AuditAction::WriteData, "resends events"),
            SinkOrder::Retry => (AuditAction::WriteData, "retries parked events"),
            SinkOrder::Drop => (AuditAction::DeleteData, "drops parked events"),
            SinkOrder::Park => (AuditAction::WriteData, "parks waiting events"),
        };
        self.control
            .record_audit(
                caller,
                action.on(ResourceKind::Sink, name),
                format!("{verb} of sink `{name}`"),
            )
            .await?;

        let feeds = &feeds;
        let order_id = draw();
        let apply_order = |(segment, numbers): (Segment, Tally)| async move {
            let Some(bucket_feed) = feeds
                .iter()
                .find(|bucket_feed| bucket_feed.log == segment.bucket)
            else {
                return Ok(Affected::default());
            };

            let stored = self.keys.read_key(&segment.index_key(), None).await?;
            let mut progress = DeliveryProgress::of(stored.as_deref());
            let numbers = match order {
                SinkOrder::Park => {
                    progress.waiting(bucket_feed.id, &self.existing(segment, &numbers).await?)
                }
                SinkOrder::Resend | SinkOrder::Retry | SinkOrder::Drop => {
                    numbers.common(&order.candidates(&progress, bucket_feed.id))
                }
            };

            let chosen = numbers.count();
            let mut events = chosen;
            match order {
                SinkOrder::Park => {
                    for number in numbers.iter() {
                        progress.park(bucket_feed.id, number, "an operator parked it");
                    }
                }
                SinkOrder::Drop => {
                    for number in numbers.iter() {
                        progress.record(bucket_feed.id, number, DeliveryOutcome::Dropped);
                    }
                }
                SinkOrder::Resend | SinkOrder::Retry => {
                    events = progress
                        .request_resend(bucket_feed.id, order_id, numbers)
                        .count()
                }
            }

            if events > 0 {
                let replaced = stored
                    .map(|stored| stored.context.clone())
                    .unwrap_or_default();
                self.keys
                    .save_progress(segment, &progress, replaced)
                    .await?;

                // The sender need not be among the owners that have confirmed the write.
                if order == SinkOrder::Park {
                    self.request_all(SinkRequest::Learn { segment, progress })
                        .await;
                }
            }

            Ok::<_, NodeError>(Affected {
                events,
                gone: chosen - events,
            })
        };

        let add = |total: Affected, part: Affected| async move {
            Ok(Affected {
                events: total.events + part.events,
                gone: total.gone + part.gone,
            })
        };
        let affected = stream::iter(chosen)
            .map(apply_order)
            .buffer_unordered(CONCURRENCY_MAX)
            .try_fold(Affected::default(), add)
            .await;

        // A status request makes the senders read the order now. Otherwise they do so once a
        // second.
        self.request_all(SinkRequest::Status).await;
        affected
    }

    /// Returns those of the entries that the log holds, because an outcome for an unknown id would
    /// show in the balance.
    async fn existing(&self, segment: Segment, numbers: &Tally) -> Result<Tally, NodeError> {
        let mut found = Tally::default();
        for number in numbers.iter().collect::<Vec<_>>() {
            if self
                .keys
                .read_key(&EntryId { segment, number }.index_key(), None)
                .await?
                .is_some()
            {
                found.add(number);
            }
        }
        Ok(found)
    }

    async fn select(
        &self,
        name: &str,
        feeds: &[BucketFeed],
        order: SinkOrder,
        selection: EventSelection,
    ) -> Result<BTreeMap<Segment, Tally>, NodeError> {
        // Senders may know outcomes that they have not saved yet.
        self.request_all(SinkRequest::Save).await;

        let mut chosen = BTreeMap::new();
        match selection {
            EventSelection::Ids(ids) if ids.len() > IDS_MAX => {
                return Err(invalid("ids", format!("at most {IDS_MAX} at a time")));
            }
            EventSelection::Ids(ids) => {
                chosen = by_segment(
                    ids.iter()
                        .map(|id| parse_id("ids", id))
                        .collect::<Result<Vec<_>, _>>()?,
                )
            }
            EventSelection::Between { .. } | EventSelection::All if order == SinkOrder::Park => {
                return Err(invalid(
                    "ids",
                    "name the events to park; to hold back all of them, pause the sink",
                ));
            }
            EventSelection::Between { from_ms, to_ms } => {
                for day in self.split_into_days(from_ms, to_ms)? {
                    for bucket_feed in feeds {
                        let found = self
                            .progress_of(None, bucket_feed.log, &day)
                            .await?
                            .into_iter();
                        chosen.extend(
                            found.map(|(segment, it)| {
                                (segment, order.candidates(&it, bucket_feed.id))
                            }),
                        );
                    }
                }
            }
            EventSelection::All if order == SinkOrder::Resend => {
                return Err(invalid(
                    "from",
                    "give the time from which to resend, or give `ids`",
                ));
            }
            EventSelection::All => {
                let mut after = None;
                while let page @ [.., (last, _)] = &self
                    .listed_ids(name, Listing::Parked, after, PARKED_PER_REQUEST)
                    .await?[..]
                {
                    for (id, _) in page {
                        chosen.entry(id.segment).or_default().add(id.number);
                    }

                    after = Some(*last);
                }
            }
        }

        chosen.retain(|_, numbers| !numbers.is_empty());
        Ok(chosen)
    }
}
