//! Transfers changes in one direction between two linked clusters (sites). This code runs on the
//! site that opens the connections. A batch is a set of leased change log entries. The current
//! values of its keys travel in one or more messages called parcels, and one batch is transferred
//! at a time. Batches shrink on a slow connection. Keys that cannot be transferred (stuck keys) are
//! withheld from their batch, so that the rest can be confirmed.

use std::time::{Duration, Instant};

use super::line::SiteConnection;
use super::transfer::{PackedParcel, StuckKeys, UnpackedParcel};
use super::{SiteService, other_site_error, unexpected_response_error};
use ringfort_base::time;
use ringfort_proto::change_log::pace::{BatchSize, BatchSizer};
use ringfort_proto::change_log::sink::SITE_SINK_NAME;
use ringfort_proto::site::Link;
use ringfort_proto::site::exchange::{Call, ChangedKey, Parcel, Reply, SitePurgeFloors};
use ringfort_runtime::error::NodeError;

/// The shortest lease of a batch. The changes of a failed batch are delivered again when its lease
/// expires.
const LEASE_MIN: Duration = Duration::from_secs(5);
const LEASE_MAX: Duration = Duration::from_secs(3600);
/// A parcel is stalled if the receiver requests all of its keys again. More consecutive stalled
/// parcels than this are an error.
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
    lease_duration: Duration,
    /// How far the other site has purged tombstones, according to its last reply. These purge
    /// floors accompany each parcel, so that the other site can refuse values that were read before
    /// a later purge. Used only when sending.
    remote_purge_floors: Option<SitePurgeFloors>,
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
        // An upload has a deadline, so it begins with small batches. A download fails only when it
        // stalls, so it can begin at the full size.
        let sizer = if is_outgoing {
            BatchSizer::CAUTIOUS
        } else {
            BatchSizer::FULL_SIZE
        };
        Self {
            site,
            link,
            connection,
            sizer,
            lease_duration: LEASE_MIN,
            remote_purge_floors: None,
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
        // Fetch the other site's purge floors first. This also shows that the connection works
        // before a batch is leased.
        if self.remote_purge_floors.is_none() {
            let Reply::Delivered { floors, .. } = self.connection.call(Call::Deliver(None)).await?
            else {
                return Err(unexpected_response_error());
            };

            self.remote_purge_floors = Some(floors);
        }

        let Some(batch) = self
            .site
            .next_batch(self.lease_duration, self.sizer)
            .await?
        else {
            return Ok(());
        };

        let started_at = time::mono();
        let key_count = batch.keys.len();
        let stuck = self.send_keys(batch.keys, batch.entry_count).await;
        self.adapt_lease(started_at);
        if let Err(error) = self.site.withhold_keys(&batch.id, &stuck.keys).await {
            self.site
                .sinks
                .release_batch(SITE_SINK_NAME, &batch.id)
                .await?;
            return Err(stuck.error.unwrap_or(error));
        }

        self.site.confirm_batch(&batch.id).await?;
        self.end_batch(stuck, key_count)
    }

    /// Sends the keys of a batch in parcels, and returns those that have not arrived.
    async fn send_keys(&mut self, mut pending_keys: Vec<ChangedKey>, entries: usize) -> StuckKeys {
        let mut stuck = StuckKeys::default();
        let mut stalls = StallCounter::default();
        while !pending_keys.is_empty()
            && let Some(floors) = self.remote_purge_floors.clone()
        {
            let PackedParcel {
                parcel,
                remaining_keys,
                stuck: unreadable,
            } = self
                .site
                .pack_parcel(
                    &self.link.terms,
                    self.connection.format_level,
                    pending_keys,
                    self.sizer,
                )
                .await;

            stuck.merge(unreadable);
            pending_keys = remaining_keys;
            if parcel.objects.is_empty() {
                continue;
            }

            let sent_keys: Vec<ChangedKey> =
                parcel.objects.iter().map(|(key, _)| key.clone()).collect();
            let result = self.deliver(floors, parcel, entries).await;
            match result.and_then(|keys| stalls.record(sent_keys.len(), keys.len()).map(|()| keys))
            {
                Ok(keys_to_resend) => pending_keys.extend(keys_to_resend),
                Err(error) => stuck.add(sent_keys, error),
            }
        }

        stuck.keys.extend(pending_keys);
        stuck
    }

    /// Sends one parcel, and returns the keys that the other site requests again. A connection
    /// failure clears the cached purge floors.
    async fn deliver(
        &mut self,
        floors: SitePurgeFloors,
        parcel: Parcel,
        entries: usize,
    ) -> Result<Vec<ChangedKey>, NodeError> {
        let load = BatchSize {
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
                keys_to_resend,
            }) => {
                self.sizer.record_success(load, took_ms);
                self.remote_purge_floors = Some(floors);
                Ok(keys_to_resend)
            }
            failure => {
                if self.connection.may_be_too_large() {
                    self.sizer.record_failure(load, took_ms);
                    self.remote_purge_floors = None;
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
            mut remaining_keys,
        } = self.fetch().await?
        else {
            return Err(unexpected_response_error());
        };

        let Some(batch) = batch else { return Ok(()) };
        let key_count = parcel.objects.len() + remaining_keys.len();
        let mut stuck = StuckKeys::default();
        let mut stalls = StallCounter::default();
        loop {
            let parcel_keys = parcel.objects.len();
            let UnpackedParcel {
                keys_to_reread,
                stuck: unmerged,
                ..
            } = self
                .site
                .merge_parcel(&self.link.terms, &floors, parcel)
                .await;
            stuck.merge(unmerged);
            let progress_check = stalls.record(parcel_keys, keys_to_reread.len());
            let pending_keys = [remaining_keys, keys_to_reread].concat();
            if pending_keys.is_empty() {
                break;
            }

            floors = self.site.purge_floors();
            let read = async {
                progress_check.and(Ok(self
                    .connection
                    .call(Call::Read(pending_keys.clone()))
                    .await?))
            };
            match read.await {
                Ok(Reply::Parcel {
                    parcel: next_parcel,
                    remaining_keys: next_remaining_keys,
                    ..
                }) => (parcel, remaining_keys) = (next_parcel, next_remaining_keys),
                failure => {
                    if self.connection.may_be_too_large() {
                        self.shrink_batches(key_count);
                    }

                    break stuck.add(
                        pending_keys,
                        failure.err().unwrap_or_else(unexpected_response_error),
                    );
                }
            }
        }

        self.adapt_lease(started_at);
        if !stuck.keys.is_empty() {
            // If this call fails, the batch stays unconfirmed and is delivered again in full.
            let withhold_reply = self
                .connection
                .call(Call::Withhold {
                    batch: batch.clone(),
                    keys: stuck.keys.clone(),
                })
                .await;

            if !matches!(withhold_reply, Ok(Reply::Done)) {
                return Err(stuck.error.unwrap_or_else(unexpected_response_error));
            }
        }

        self.batch_to_confirm = Some(batch);
        self.end_batch(stuck, key_count)
    }

    async fn fetch(&mut self) -> Result<Reply, NodeError> {
        // Repeat the confirmation of the previous batch until a response shows that it arrived.
        // Repeating it is harmless.
        let acked_batch = self.batch_to_confirm.clone();
        let lease_ms = time::millis(self.lease_duration);
        let entries_max = self.sizer.entries_max();
        let call = if self.sizer == BatchSizer::FULL_SIZE {
            Call::Fetch {
                acked_batch,
                lease_ms,
            }
        } else {
            Call::FetchSome {
                acked_batch,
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
                remaining_keys,
            }) => {
                self.batch_to_confirm = None;

                // Several log entries may refer to one key, so the number of keys does not show
                // whether the batch was full. Count every batch as full.
                let entries = if batch.is_some() {
                    entries_max
                } else {
                    remaining_keys.len()
                };
                self.sizer.record_success(
                    BatchSize {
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
        self.sizer
            .record_failure(BatchSize { entries, bytes: 0 }, 0);
    }

    fn adapt_lease(&mut self, started_at: Instant) {
        self.lease_duration = (started_at.elapsed() * 3).clamp(LEASE_MIN, LEASE_MAX);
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
