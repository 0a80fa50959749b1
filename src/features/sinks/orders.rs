//! Lists parked and waiting entries, and applies an operator's orders to entries. An order is
//! written into the progress of their segments, so it survives a change of sender.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::balance::parse_id;
use super::view::{Affected, ParkedView};
use super::{AT_ONCE, Fed, SinkService, event, feeds_of, invalid};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::change_log::change::Change;
use ringfort_proto::change_log::entry::{EntryId, Segment, SinkId};
use ringfort_proto::change_log::progress::{Outcome, Progress};
use ringfort_proto::change_log::request::{SinkRequest, SinkResponse};
use ringfort_proto::change_log::tally::Tally;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::view::draw;
use ringfort_runtime::error::NodeError;

const IDS_MAX: usize = 10_000;
const PARKED_PAGE_MAX: usize = 100;
/// Parked entries that one node returns per request.
const PARKED_STEP: usize = 2000;
const SHOWN_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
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
pub enum Selection {
    /// Whole hours.
    Between {
        from_ms: u64,
        to_ms: u64,
    },
    Ids(Vec<String>),
    All,
}

impl Order {
    /// The entries with the outcome that this order changes.
    fn candidates(self, progress: &Progress, feed: SinkId) -> Tally {
        if self == Self::Resend {
            progress.with(feed, Outcome::Delivered)
        } else {
            progress.parked(feed)
        }
    }
}

fn by_segment(ids: impl IntoIterator<Item = EntryId>) -> BTreeMap<Segment, Tally> {
    let mut all = BTreeMap::<Segment, Tally>::new();
    ids.into_iter()
        .for_each(|id| all.entry(id.segment).or_default().add(id.number));
    all
}

impl SinkService {
    pub(super) fn parked_here(
        &self,
        name: &str,
        after: Option<EntryId>,
        limit: usize,
    ) -> SinkResponse {
        self.learn_changes();
        let state = self.control.state();
        let backlog = self.backlog();
        let mut all = Vec::new();
        for fed in state
            .sink(name)
            .into_iter()
            .flat_map(|sink| feeds_of(&state, sink))
        {
            let later = backlog
                .parked(fed.id, fed.log)
                .filter(|(id, _)| Some(*id) > after);
            all.extend(later.take(limit).map(|(id, why)| (id, why.to_owned())));
        }
        all.sort();
        all.truncate(limit);
        SinkResponse::Parked(all)
    }

    pub(super) fn waiting_here(
        &self,
        name: &str,
        after: Option<EntryId>,
        limit: usize,
    ) -> SinkResponse {
        self.learn_changes();
        let state = self.control.state();
        let feeds = state
            .sink(name)
            .into_iter()
            .flat_map(|sink| feeds_of(&state, sink));
        let ids: BTreeSet<_> = feeds
            .flat_map(|fed| self.backlog().waiting(fed.id, fed.log, after, limit))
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
        for (node, answer) in self.ask_all(request).await {
            let SinkResponse::Parked(some) = answer else {
                return Err(self.unavailable(node));
            };
            all.extend(some);
        }
        Ok(all.into_iter().take(limit).collect())
    }

    /// A page of the parked or waiting events, the oldest hour first.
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
                .and_then(|entry| Change::of(&entry));
            let Some((change, fed)) =
                change.zip(feeds.iter().find(|fed| fed.log == id.segment.bucket))
            else {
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
                    event::render(self.cluster.who.cluster, id, &fed.bucket, &change)
                });
            views.push(ParkedView {
                id: id.to_string(),
                bucket: fed.bucket.clone(),
                key: event::subject(&change.key.0),
                why,
                event,
            });
        }
        Ok(views)
    }

    /// After an error the order may be partly applied. It is safe to repeat.
    pub async fn order(
        &self,
        caller: &Caller,
        name: &str,
        order: Order,
        selection: Selection,
    ) -> Result<Affected, NodeError> {
        let (_, feeds) = self.find(name).await?;
        let chosen = self.select(name, &feeds, order, selection).await?;
        let (action, verb) = match order {
            Order::Resend => (AuditAction::WriteData, "resends events"),
            Order::Retry => (AuditAction::WriteData, "retries parked events"),
            Order::Drop => (AuditAction::DeleteData, "drops parked events"),
            Order::Park => (AuditAction::WriteData, "parks waiting events"),
        };
        self.control
            .record_audit(
                caller,
                action.on(ResourceKind::Sink, name),
                format!("{verb} of sink `{name}`"),
            )
            .await?;
        let feeds = &feeds;
        let number = draw();
        let amend = |(segment, numbers): (Segment, Tally)| async move {
            let Some(fed) = feeds.iter().find(|fed| fed.log == segment.bucket) else {
                return Ok(Affected::default());
            };
            let stored = self.keys.read_key(&segment.index_key(), None).await?;
            let mut progress = Progress::of(stored.as_deref());
            let numbers = match order {
                Order::Park => progress.waiting(fed.id, &self.existing(segment, &numbers).await?),
                Order::Resend | Order::Retry | Order::Drop => {
                    numbers.common(&order.candidates(&progress, fed.id))
                }
            };
            let chosen = numbers.count();
            let mut events = chosen;
            match order {
                Order::Park => numbers
                    .iter()
                    .for_each(|it| progress.park(fed.id, it, "an operator parked it")),
                Order::Drop => numbers
                    .iter()
                    .for_each(|it| progress.record(fed.id, it, Outcome::Dropped)),
                Order::Resend | Order::Retry => {
                    events = progress.request_resend(fed.id, number, numbers).count()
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
                if order == Order::Park {
                    self.ask_all(SinkRequest::Learn { segment, progress }).await;
                }
            }
            Ok::<_, NodeError>(Affected {
                events,
                gone: chosen - events,
            })
        };
        let add = |all: Affected, one: Affected| async move {
            Ok(Affected {
                events: all.events + one.events,
                gone: all.gone + one.gone,
            })
        };
        let affected = stream::iter(chosen)
            .map(amend)
            .buffer_unordered(AT_ONCE)
            .try_fold(Affected::default(), add)
            .await;
        // This makes the senders read the order now. By themselves they do so once a second.
        self.ask_all(SinkRequest::Status).await;
        affected
    }

    /// Those of these entries that the log holds. An outcome for an invented id would show in the
    /// balance.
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
        feeds: &[Fed],
        order: Order,
        selection: Selection,
    ) -> Result<BTreeMap<Segment, Tally>, NodeError> {
        // Senders may know outcomes that they have not saved yet.
        self.ask_all(SinkRequest::Save).await;
        let mut chosen = BTreeMap::new();
        match selection {
            Selection::Ids(ids) if ids.len() > IDS_MAX => {
                return Err(invalid("ids", format!("at most {IDS_MAX} at a time")));
            }
            Selection::Ids(ids) => {
                chosen = by_segment(
                    ids.iter()
                        .map(|id| parse_id("ids", id))
                        .collect::<Result<Vec<_>, _>>()?,
                )
            }
            Selection::Between { .. } | Selection::All if order == Order::Park => {
                return Err(invalid(
                    "ids",
                    "name the events to park; to hold back all of them, pause the sink",
                ));
            }
            Selection::Between { from_ms, to_ms } => {
                for day in self.days(from_ms, to_ms)? {
                    for fed in feeds {
                        let found = self.progress_of(None, fed.log, &day).await?.into_iter();
                        chosen.extend(
                            found.map(|(segment, it)| (segment, order.candidates(&it, fed.id))),
                        );
                    }
                }
            }
            Selection::All if order == Order::Resend => {
                return Err(invalid("from", "say from when to resend, or give `ids`"));
            }
            Selection::All => {
                let mut after = None;
                while let page @ [.., (last, _)] = &self
                    .listed_ids(name, Listing::Parked, after, PARKED_STEP)
                    .await?[..]
                {
                    page.iter()
                        .for_each(|(id, _)| chosen.entry(id.segment).or_default().add(id.number));
                    after = Some(*last);
                }
            }
        }
        chosen.retain(|_, numbers| !numbers.is_empty());
        Ok(chosen)
    }
}
