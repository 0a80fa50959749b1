//! Transfers the changes of one direction of the link, on the site that makes the calls. A batch is
//! a set of leased change log entries. Its objects travel in one or more messages called parcels,
//! and one batch is transferred at a time. Batches shrink on a slow connection. Keys that cannot be
//! transferred (stuck keys) are withheld from their batch, so that the rest can be confirmed.

use std::time::{Duration, Instant};

use super::line::SiteConnection;
use super::transfer::{PackedParcel, StuckKeys, UnpackedParcel};
use super::{SiteService, other_site_error, unexpected_response_error};
use ringfort_base::time;
use ringfort_proto::change_log::pace::{BatchSizer, Load};
use ringfort_proto::change_log::sink::SITE;
use ringfort_proto::site::Link;
use ringfort_proto::site::exchange::{Call, ChangedKey, Floors, Parcel, Reply};
use ringfort_runtime::error::NodeError;

/// The shortest lease of a batch. The changes of a failed batch are delivered again when its lease
/// expires.
const LEASE_MIN: Duration = Duration::from_secs(5);
const LEASE_MAX: Duration = Duration::from_secs(3600);
/// The maximum number of consecutive parcels of one batch for which the receiver may request every
/// key again.
const STALLED_PARCELS_MAX: u32 = 8;
/// How long the error for withheld keys is reported. The keys are retried within this time, so the
/// error stays visible for as long as they keep failing.
const STUCK_ERROR_TTL: Duration = Duration::from_secs(10);

pub(super) struct LinkFlow<'s> {
    site: &'s SiteService,
    link: &'s Link,
    connection: SiteConnection<'s>,
    sizer: BatchSizer,
    /// The lease duration for the next batch. It grows with the time that a batch takes, so that a
    /// batch on a slow connection can still be confirmed.
    lease: Duration,
    /// The purge watermarks that the other site last reported; see [`Floors`]. Used only when
    /// sending.
    floors: Option<Floors>,
    /// The batch that the next call confirms. Used only when receiving.
    batch_to_confirm: Option<String>,
    /// When and why keys were last withheld.
    last_withheld: Option<(Instant, String)>,
}

/// Counts the consecutive parcels of a batch that made no progress.
#[derive(Default)]
struct StallCounter(u32);

impl StallCounter {
    fn record(&mut self, sent_keys: usize, rerequested_keys: usize) -> Result<(), NodeError> {
        self.0 = if rerequested_keys > 0 && rerequested_keys >= sent_keys {
            self.0 + 1
        } else {
            0
        };
        if self.0 > STALLED_PARCELS_MAX {
            Err(other_site_error(
                "the receiving site keeps asking for the same keys",
            ))
        } else {
            Ok(())
        }
    }
}

impl<'s> LinkFlow<'s> {
    pub(super) fn new(
        site: &'s SiteService,
        link: &'s Link,
        connection: SiteConnection<'s>,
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
            connection,
            sizer,
            lease: LEASE_MIN,
            floors: None,
            batch_to_confirm: None,
            last_withheld: None,
        }
    }

    pub(super) fn stuck_reason(&self) -> Option<String> {
        self.last_withheld
            .as_ref()
            .filter(|(since, _)| since.elapsed() < STUCK_ERROR_TTL)
            .map(|(_, reason)| reason.clone())
    }

    pub(super) fn retry_after(&self) -> Duration {
        self.connection.retry_after
    }

    /// Sends one batch.
    pub(super) async fn send(&mut self) -> Result<(), NodeError> {
        // Fetch the other site's purge watermarks first. Until they arrive the connection may be
        // down, so no batch is leased.
        if self.floors.is_none() {
            let Reply::Delivered { floors, .. } = self.connection.call(Call::Deliver(None)).await?
            else {
                return Err(unexpected_response_error());
            };

            self.floors = Some(floors);
        }

        let Some(batch) = self.site.next_batch(self.lease, self.sizer).await? else {
            return Ok(());
        };

        let started_at = time::mono();
        let key_count = batch.keys.len();
        let stuck = self.send_keys(batch.keys, batch.entries).await;
        self.adapt_lease(started_at);
        if let Err(error) = self.site.withhold(&batch.name, &stuck.keys).await {
            self.site.sinks.release(SITE, &batch.name).await?;
            return Err(stuck.error.unwrap_or(error));
        }

        self.site.confirm(&batch.name).await?;
        self.end_batch(stuck, key_count)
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
                remaining_keys: rest,
                stuck: unreadable,
            } = self
                .site
                .pack(&self.link.terms, self.connection.level, pending, self.sizer)
                .await;

            stuck.join(unreadable);
            pending = rest;
            if parcel.objects.is_empty() {
                continue;
            }

            let sent_keys: Vec<ChangedKey> =
                parcel.objects.iter().map(|(key, _)| key.clone()).collect();
            let result = self.deliver(floors, parcel, entries).await;
            match result.and_then(|keys| stalls.record(sent_keys.len(), keys.len()).map(|()| keys))
            {
                Ok(keys_to_resend) => pending.extend(keys_to_resend),
                Err(error) => stuck.add(sent_keys, error),
            }
        }

        stuck.keys.extend(pending);
        stuck
    }

    /// Sends one parcel, and returns the keys that the other site requests again. A connection
    /// failure clears the cached purge watermarks.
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
            .connection
            .call_within(Call::Deliver(Some((floors, parcel))), deadline)
            .await;

        let took_ms = time::millis(started_at.elapsed());
        match reply {
            Ok(Reply::Delivered {
                floors,
                keys_to_resend: again,
            }) => {
                self.sizer.succeeded(load, took_ms);
                self.floors = Some(floors);
                Ok(again)
            }
            failure => {
                if self.connection.may_be_too_large() {
                    self.sizer.failed(load, took_ms);
                    self.floors = None;
                }

                Err(failure.err().unwrap_or_else(unexpected_response_error))
            }
        }
    }

    /// Receives one batch.
    pub(super) async fn receive(&mut self) -> Result<(), NodeError> {
        let started_at = time::mono();
        let mut floors = self.site.purge_floors();
        let Reply::Parcel {
            batch,
            mut parcel,
            remaining_keys: mut rest,
        } = self.fetch().await?
        else {
            return Err(unexpected_response_error());
        };

        let Some(batch) = batch else { return Ok(()) };
        let key_count = parcel.objects.len() + rest.len();
        let mut stuck = StuckKeys::default();
        let mut stalls = StallCounter::default();
        loop {
            let parcel_keys = parcel.objects.len();
            let UnpackedParcel {
                keys_to_reread: again,
                stuck: unmerged,
                ..
            } = self.site.unpack(&self.link.terms, &floors, parcel).await;
            stuck.join(unmerged);
            let progress_check = stalls.record(parcel_keys, again.len());
            let pending = [rest, again].concat();
            if pending.is_empty() {
                break;
            }

            floors = self.site.purge_floors();
            let read = async {
                progress_check.and(Ok(self
                    .connection
                    .call(Call::Read(pending.clone()))
                    .await?))
            };
            match read.await {
                Ok(Reply::Parcel {
                    parcel: next_parcel,
                    remaining_keys,
                    ..
                }) => (parcel, rest) = (next_parcel, remaining_keys),
                failure => {
                    if self.connection.may_be_too_large() {
                        self.shrink_batches(key_count);
                    }

                    break stuck.add(
                        pending,
                        failure.err().unwrap_or_else(unexpected_response_error),
                    );
                }
            }
        }

        self.adapt_lease(started_at);
        if !stuck.keys.is_empty() {
            // If this call fails, the batch stays unconfirmed and is delivered again in full.
            let withheld = self
                .connection
                .call(Call::Withhold {
                    batch: batch.clone(),
                    keys: stuck.keys.clone(),
                })
                .await;

            if !matches!(withheld, Ok(Reply::Done)) {
                return Err(stuck.error.unwrap_or_else(unexpected_response_error));
            }
        }

        self.batch_to_confirm = Some(batch);
        self.end_batch(stuck, key_count)
    }

    async fn fetch(&mut self) -> Result<Reply, NodeError> {
        // Repeat the confirmation of the previous batch until a response shows that it arrived.
        // Repeating it is harmless.
        let done = self.batch_to_confirm.clone();
        let lease_ms = time::millis(self.lease);
        let entries_max = self.sizer.entries_max();
        let call = if self.sizer == BatchSizer::FULL {
            Call::Fetch {
                acked_batch: done,
                lease_ms,
            }
        } else {
            Call::FetchSome {
                acked_batch: done,
                lease_ms,
                entries_max,
            }
        };
        let started_at = time::mono();
        let reply = self.connection.call(call).await;
        match &reply {
            // An earlier attempt lost its response, which carried a batch that is still leased. The
            // retry may therefore be empty, and its success does not show that this batch size
            // works.
            Ok(Reply::Parcel { .. }) if self.connection.lost_response => {
                self.batch_to_confirm = None;
                self.shrink_batches(entries_max);
            }
            Ok(Reply::Parcel {
                batch,
                parcel,
                remaining_keys: rest,
            }) => {
                self.batch_to_confirm = None;

                // Several log entries may refer to one key, so the number of keys does not show
                // whether the batch was full. Count every batch as full.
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
            Err(_) if self.connection.may_be_too_large() => self.shrink_batches(entries_max),
            // Drop the confirmation, because it may be what the other site refuses.
            Ok(_) | Err(_) => self.batch_to_confirm = None,
        }
        reply
    }

    /// Makes later batches smaller, after the download of a batch of `entries` entries has failed.
    /// The size of that batch in bytes is unknown.
    fn shrink_batches(&mut self, entries: usize) {
        self.sizer.failed(Load { entries, bytes: 0 }, 0);
    }

    fn adapt_lease(&mut self, started_at: Instant) {
        self.lease = (started_at.elapsed() * 3).clamp(LEASE_MIN, LEASE_MAX);
    }

    /// Finishes a batch of `key_count` keys. Fails only if none of them was transferred, so that
    /// after a partial success the next batch follows without a back-off.
    fn end_batch(&mut self, stuck: StuckKeys, key_count: usize) -> Result<(), NodeError> {
        let Some(error) = stuck.error else {
            return Ok(());
        };
        self.last_withheld = Some((time::mono(), error.to_string()));
        if stuck.keys.len() >= key_count {
            Err(error)
        } else {
            Ok(())
        }
    }
}
