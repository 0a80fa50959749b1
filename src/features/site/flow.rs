//! One direction of the link, driven by the calling site: one batch at a time, each in one or more
//! parcels. Batches shrink on a slow connection. Keys that cannot be transferred are withheld from
//! their batch, so that the rest can be confirmed.

use std::time::{Duration, Instant};

use super::line::SiteConnection;
use super::transfer::{PackedParcel, StuckKeys, UnpackedParcel};
use super::{SiteService, failed, unexpected};
use ringfort_base::time;
use ringfort_proto::change_log::pace::{BatchSizer, Load};
use ringfort_proto::change_log::sink::SITE;
use ringfort_proto::site::Link;
use ringfort_proto::site::exchange::{Call, ChangedKey, Floors, Parcel, Reply};
use ringfort_runtime::error::NodeError;

/// The shortest lease. The changes of a failed batch are delivered again after its lease.
const LEASE_MIN: Duration = Duration::from_secs(5);
const LEASE_MAX: Duration = Duration::from_secs(3600);
/// The most consecutive parcels of one batch that the receiver may request again in full.
const STALLED_PARCELS_MAX: u32 = 8;
/// How long the error of withheld keys is shown. They are retried within this time, so the error
/// shows for as long as they fail.
const STUCK_ERROR_TTL: Duration = Duration::from_secs(10);

pub(super) struct LinkFlow<'s> {
    site: &'s SiteService,
    link: &'s Link,
    line: SiteConnection<'s>,
    sizer: BatchSizer,
    /// The lease grows with the time that a batch takes, so that a slow connection can still
    /// confirm it.
    lease: Duration,
    /// The floors that the other site last reported. Only the sending flow uses them.
    floors: Option<Floors>,
    /// The batch that the next call confirms. Only the receiving flow uses it.
    done: Option<String>,
    /// When and why keys were last withheld.
    stuck: Option<(Instant, String)>,
}

/// Counts the parcels of a batch that made no progress.
#[derive(Default)]
struct StallCounter(u32);

impl StallCounter {
    fn record(&mut self, sent: usize, again: usize) -> Result<(), NodeError> {
        self.0 = if again > 0 && again >= sent {
            self.0 + 1
        } else {
            0
        };
        if self.0 > STALLED_PARCELS_MAX {
            Err(failed("the receiving site keeps asking for the same keys"))
        } else {
            Ok(())
        }
    }
}

impl<'s> LinkFlow<'s> {
    pub(super) fn new(
        site: &'s SiteService,
        link: &'s Link,
        line: SiteConnection<'s>,
        is_outgoing: bool,
    ) -> Self {
        // A download fails only when it stalls, so it can begin at the full size.
        let sizer = if is_outgoing {
            BatchSizer::CAUTIOUS
        } else {
            BatchSizer::FULL
        };
        Self {
            site,
            link,
            line,
            sizer,
            lease: LEASE_MIN,
            floors: None,
            done: None,
            stuck: None,
        }
    }

    pub(super) fn stuck_reason(&self) -> Option<String> {
        self.stuck
            .as_ref()
            .filter(|(since, _)| since.elapsed() < STUCK_ERROR_TTL)
            .map(|(_, why)| why.clone())
    }

    pub(super) fn retry_after(&self) -> Duration {
        self.line.retry_after
    }

    /// Sends one batch.
    pub(super) async fn send(&mut self) -> Result<(), NodeError> {
        // Without floors the connection may be down, so lease no batch until they arrive.
        if self.floors.is_none() {
            let Reply::Delivered { floors, .. } = self.line.call(Call::Deliver(None)).await? else {
                return Err(unexpected());
            };

            self.floors = Some(floors);
        }

        let Some(batch) = self.site.next_batch(self.lease, self.sizer).await? else {
            return Ok(());
        };

        let started_at = time::mono();
        let keys = batch.keys.len();
        let stuck = self.send_keys(batch.keys, batch.entries).await;
        self.adapt_lease(started_at);
        if let Err(error) = self.site.withhold(&batch.name, &stuck.keys).await {
            self.site.sinks.release(SITE, &batch.name).await?;
            return Err(stuck.error.unwrap_or(error));
        }

        self.site.confirm(&batch.name).await?;
        self.end_batch(stuck, keys)
    }

    /// Sends the keys of a batch in parcels, and returns those that have not arrived.
    async fn send_keys(&mut self, mut pending: Vec<ChangedKey>, entries: usize) -> StuckKeys {
        let mut stuck = StuckKeys::default();
        let mut stalls = StallCounter::default();
        while !pending.is_empty()
            && let Some(floors) = self.floors.clone()
        {
            let PackedParcel {
                parcel,
                rest,
                stuck: unread,
            } = self
                .site
                .pack(&self.link.terms, self.line.level, pending, self.sizer)
                .await;

            stuck.join(unread);
            pending = rest;
            if parcel.objects.is_empty() {
                continue;
            }

            let sent: Vec<ChangedKey> = parcel.objects.iter().map(|(key, _)| key.clone()).collect();
            let again = self.deliver(floors, parcel, entries).await;
            match again.and_then(|again| stalls.record(sent.len(), again.len()).map(|()| again)) {
                Ok(again) => pending.extend(again),
                Err(error) => stuck.add(sent, error),
            }
        }

        stuck.keys.extend(pending);
        stuck
    }

    /// Sends one parcel, and returns the keys that the other site requests again. A connection
    /// failure clears the floors.
    async fn deliver(
        &mut self,
        floors: Floors,
        parcel: Parcel,
        entries: usize,
    ) -> Result<Vec<ChangedKey>, NodeError> {
        let load = Load {
            entries,
            bytes: parcel.approx_size(),
        };
        let deadline = Duration::from_millis(self.sizer.deadline_ms(load));
        let started_at = time::mono();
        let reply = self
            .line
            .call_within(Call::Deliver(Some((floors, parcel))), deadline)
            .await;

        let took_ms = time::millis(started_at.elapsed());
        match reply {
            Ok(Reply::Delivered { floors, again }) => {
                self.sizer.succeeded(load, took_ms);
                self.floors = Some(floors);
                Ok(again)
            }
            other => {
                if self.line.may_be_too_large() {
                    self.sizer.failed(load, took_ms);
                    self.floors = None;
                }

                Err(other.err().unwrap_or_else(unexpected))
            }
        }
    }

    /// Receives one batch.
    pub(super) async fn receive(&mut self) -> Result<(), NodeError> {
        let started_at = time::mono();
        let mut floors = self.site.floors();
        let Reply::Parcel {
            batch,
            mut parcel,
            mut rest,
        } = self.fetch().await?
        else {
            return Err(unexpected());
        };

        let Some(batch) = batch else { return Ok(()) };
        let keys = parcel.objects.len() + rest.len();
        let mut stuck = StuckKeys::default();
        let mut stalls = StallCounter::default();
        loop {
            let count = parcel.objects.len();
            let UnpackedParcel {
                again,
                stuck: unmerged,
                ..
            } = self.site.unpack(&self.link.terms, &floors, parcel).await;
            stuck.join(unmerged);
            let progress_check = stalls.record(count, again.len());
            let pending = [rest, again].concat();
            if pending.is_empty() {
                break;
            }

            floors = self.site.floors();
            let read = async {
                progress_check.and(Ok(self.line.call(Call::Read(pending.clone())).await?))
            };
            match read.await {
                Ok(Reply::Parcel {
                    parcel: next,
                    rest: later,
                    ..
                }) => (parcel, rest) = (next, later),
                other => {
                    if self.line.may_be_too_large() {
                        self.shrink_batches(keys);
                    }

                    break stuck.add(pending, other.err().unwrap_or_else(unexpected));
                }
            }
        }

        self.adapt_lease(started_at);
        if !stuck.keys.is_empty() {
            // If this fails, the batch stays unconfirmed and all of it comes again.
            let withheld = self
                .line
                .call(Call::Withhold {
                    batch: batch.clone(),
                    keys: stuck.keys.clone(),
                })
                .await;

            if !matches!(withheld, Ok(Reply::Done)) {
                return Err(stuck.error.unwrap_or_else(unexpected));
            }
        }

        self.done = Some(batch);
        self.end_batch(stuck, keys)
    }

    async fn fetch(&mut self) -> Result<Reply, NodeError> {
        // Keep the confirmation until a response shows that it arrived. Repeating it is harmless.
        let done = self.done.clone();
        let lease_ms = time::millis(self.lease);
        let entries_max = self.sizer.entries_max();
        let call = if self.sizer == BatchSizer::FULL {
            Call::Fetch { done, lease_ms }
        } else {
            Call::FetchSome {
                done,
                lease_ms,
                entries_max,
            }
        };
        let started_at = time::mono();
        let reply = self.line.call(call).await;
        match &reply {
            // The lost response had the batch, which is still leased. So an empty retry does not
            // show that this size works.
            Ok(Reply::Parcel { .. }) if self.line.lost_response => {
                self.done = None;
                self.shrink_batches(entries_max);
            }
            Ok(Reply::Parcel {
                batch,
                parcel,
                rest,
            }) => {
                self.done = None;

                // Several entries may name one key, so a batch counts as full whenever there is
                // one.
                let entries = if batch.is_some() {
                    entries_max
                } else {
                    rest.len()
                };
                self.sizer.succeeded(
                    Load {
                        entries,
                        bytes: parcel.approx_size(),
                    },
                    time::millis(started_at.elapsed()),
                );
            }
            Err(_) if self.line.may_be_too_large() => self.shrink_batches(entries_max),
            // Drop the confirmation, because it may be what the other site refuses.
            Ok(_) | Err(_) => self.done = None,
        }
        reply
    }

    /// Requests smaller batches after a download of `entries` has failed. Its bytes are unknown.
    fn shrink_batches(&mut self, entries: usize) {
        self.sizer.failed(Load { entries, bytes: 0 }, 0);
    }

    fn adapt_lease(&mut self, started_at: Instant) {
        self.lease = (started_at.elapsed() * 3).clamp(LEASE_MIN, LEASE_MAX);
    }

    /// A batch of `keys` fails only if none of them was transferred. Otherwise the next one follows
    /// without a pause.
    fn end_batch(&mut self, stuck: StuckKeys, keys: usize) -> Result<(), NodeError> {
        let Some(error) = stuck.error else {
            return Ok(());
        };
        self.stuck = Some((time::mono(), error.to_string()));
        if stuck.keys.len() >= keys {
            Err(error)
        } else {
            Ok(())
        }
    }
}
