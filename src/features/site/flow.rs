//! Transfers changes in one direction between two linked clusters (sites). This code runs on the
//! site that opens the connections.
//!
//! There are two kinds of batch. A *log batch* is a set of leased change log entries, each of which
//! names a key. An *object batch* is one message with the current values of some of those keys.
//!
//! One log batch is transferred at a time, and is then confirmed as delivered. Log batches shrink
//! on a slow connection. A key that cannot be transferred is *withheld*: it is removed from the log
//! batch, so that the other keys can be confirmed.

use std::time::{Duration, Instant};

use super::line::SiteConnection;
use super::transfer::{BatchMergeResult, BatchReadResult, KeyFailures};
use super::{SiteService, other_site_error, unexpected_response_error};
use ringfort_base::time;
use ringfort_proto::change_log::pace::{BatchSize, BatchSizer};
use ringfort_proto::change_log::sink::SITE_SINK_NAME;
use ringfort_proto::site::Link;
use ringfort_proto::site::exchange::{Call, ChangedKey, ObjectBatch, Reply, SitePurgeFloors};
use ringfort_runtime::error::NodeError;

/// The shortest lease of a log batch. If the transfer fails, the changes are delivered again when
/// the lease expires.
const LEASE_MIN: Duration = Duration::from_secs(5);
const LEASE_MAX: Duration = Duration::from_secs(3600);
/// The limit on consecutive stalled object batches; exceeding it is an error. An object batch is
/// stalled if the receiver requests all of its keys again.
const STALLED_BATCHES_MAX: u32 = 8;
/// How long the error for withheld keys is reported. Withheld keys are retried sooner than this, so
/// the error stays visible while they keep failing.
const WITHHELD_KEYS_ERROR_TTL: Duration = Duration::from_secs(10);

pub(super) struct LinkFlow<'s> {
    site: &'s SiteService,
    link: &'s Link,
    connection: SiteConnection<'s>,
    sizer: BatchSizer,
    /// The lease duration for the next log batch. It is a multiple of the previous batch's transfer
    /// time, so that a lease does not expire on a slow connection.
    lease_duration: Duration,
    /// The other site's purge floors, from its last reply. Used only when sending. A purge floor is
    /// a per-partition counter that rises when tombstones are garbage-collected.
    ///
    /// Each object batch echoes these floors. If a floor has risen since, the other site requests
    /// the affected keys again, because a value read before the purge could revive a deleted key.
    remote_purge_floors: Option<SitePurgeFloors>,
    /// The id of the log batch that the next fetch confirms. Used only when receiving.
    unconfirmed_batch_id: Option<String>,
    /// When and why keys were last withheld.
    last_withheld_keys_error: Option<(Instant, String)>,
}

/// Counts the consecutive stalled object batches within one log batch.
#[derive(Default)]
struct StallCounter(u32);

impl StallCounter {
    fn record(
        &mut self,
        sent_key_count: usize,
        rerequested_key_count: usize,
    ) -> Result<(), NodeError> {
        self.0 = if rerequested_key_count > 0 && rerequested_key_count >= sent_key_count {
            self.0 + 1
        } else {
            0
        };
        if self.0 > STALLED_BATCHES_MAX {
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
        // An upload must finish within a fixed time, which a large batch could exceed. So sending
        // starts with small batches. A download times out only when no data arrives, so receiving
        // starts at the full size.
        let sizer = if is_outgoing {
            BatchSizer::SLOW_START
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
            unconfirmed_batch_id: None,
            last_withheld_keys_error: None,
        }
    }

    pub(super) fn withheld_keys_error(&self) -> Option<String> {
        self.last_withheld_keys_error
            .as_ref()
            .filter(|(withheld_at, _)| withheld_at.elapsed() < WITHHELD_KEYS_ERROR_TTL)
            .map(|(_, reason)| reason.clone())
    }

    pub(super) fn retry_after(&self) -> Duration {
        self.connection.dialer.retry_after
    }

    /// Sends one log batch.
    pub(super) async fn send(&mut self) -> Result<(), NodeError> {
        // Fetch the other site's purge floors first. This also shows that the connection works
        // before a log batch is leased.
        if self.remote_purge_floors.is_none() {
            let Reply::Delivered { floors, .. } = self.connection.call(Call::Deliver(None)).await?
            else {
                return Err(unexpected_response_error());
            };

            self.remote_purge_floors = Some(floors);
        }

        let Some(batch) = self
            .site
            .lease_log_batch(self.lease_duration, self.sizer)
            .await?
        else {
            return Ok(());
        };

        let started_at = time::mono();
        let key_count = batch.keys.len();
        let failures = self.send_keys(batch.keys, batch.entry_count).await;
        self.adjust_lease_duration(started_at);
        if let Err(error) = self.site.withhold_keys(&batch.id, &failures.keys).await {
            self.site
                .sinks
                .release_batch(SITE_SINK_NAME, &batch.id)
                .await?;
            return Err(failures.error.unwrap_or(error));
        }

        self.site.confirm_batch(&batch.id).await?;
        self.finish_batch(failures, key_count)
    }

    /// Sends the values of a log batch's keys, and returns the keys that were not delivered.
    /// `entry_count` is the number of entries in the log batch.
    async fn send_keys(
        &mut self,
        mut pending_keys: Vec<ChangedKey>,
        entry_count: usize,
    ) -> KeyFailures {
        let mut failures = KeyFailures::default();
        let mut stall_counter = StallCounter::default();
        while !pending_keys.is_empty()
            && let Some(purge_floors) = self.remote_purge_floors.clone()
        {
            let BatchReadResult {
                object_batch,
                remaining_keys,
                failures: read_failures,
            } = self
                .site
                .read_object_batch(
                    &self.link.terms,
                    self.connection.format_level,
                    pending_keys,
                    self.sizer,
                )
                .await;

            failures.merge(read_failures);
            pending_keys = remaining_keys;
            if object_batch.objects.is_empty() {
                continue;
            }

            let sent_keys: Vec<ChangedKey> = object_batch
                .objects
                .iter()
                .map(|(key, _)| key.clone())
                .collect();
            let result = self.deliver(purge_floors, object_batch, entry_count).await;
            match result.and_then(|keys| {
                stall_counter
                    .record(sent_keys.len(), keys.len())
                    .map(|()| keys)
            }) {
                Ok(keys_to_resend) => pending_keys.extend(keys_to_resend),
                Err(error) => failures.add(sent_keys, error),
            }
        }

        failures.keys.extend(pending_keys);
        failures
    }

    /// Sends one object batch, and returns the keys that the other site requests again.
    ///
    /// If the call fails and the batch may have been too large, this shrinks later batches. It also
    /// clears `remote_purge_floors`, which ends the loop in `send_keys`.
    async fn deliver(
        &mut self,
        purge_floors: SitePurgeFloors,
        object_batch: ObjectBatch,
        entry_count: usize,
    ) -> Result<Vec<ChangedKey>, NodeError> {
        let batch_size = BatchSize {
            entry_count,
            bytes: object_batch.approx_size(),
        };
        let time_limit = Duration::from_millis(self.sizer.deadline_ms(batch_size));
        let started_at = time::mono();
        let reply = self
            .connection
            .call_within(
                Call::Deliver(Some((purge_floors, object_batch))),
                time_limit,
            )
            .await;

        let duration_ms = time::millis(started_at.elapsed());
        match reply {
            Ok(Reply::Delivered {
                floors,
                keys_to_resend,
            }) => {
                self.sizer.record_success(batch_size, duration_ms);
                self.remote_purge_floors = Some(floors);
                Ok(keys_to_resend)
            }
            failure => {
                if self.connection.dialer.may_be_too_large() {
                    self.sizer.record_failure(batch_size, duration_ms);
                    self.remote_purge_floors = None;
                }

                Err(failure.err().unwrap_or_else(unexpected_response_error))
            }
        }
    }

    /// Receives one log batch.
    pub(super) async fn receive(&mut self) -> Result<(), NodeError> {
        let started_at = time::mono();
        let mut purge_floors = self.site.purge_floors();
        let Reply::Objects {
            batch_id,
            mut object_batch,
            mut remaining_keys,
        } = self.fetch().await?
        else {
            return Err(unexpected_response_error());
        };

        let Some(batch_id) = batch_id else {
            return Ok(());
        };
        let key_count = object_batch.objects.len() + remaining_keys.len();
        let mut failures = KeyFailures::default();
        let mut stall_counter = StallCounter::default();
        loop {
            let object_count = object_batch.objects.len();
            let BatchMergeResult {
                keys_to_reread,
                failures: merge_failures,
                ..
            } = self
                .site
                .merge_object_batch(
                    &self.link.terms,
                    &purge_floors,
                    object_batch,
                    &self.connection.remote_sinks,
                )
                .await;
            failures.merge(merge_failures);
            let stall_check_result = stall_counter.record(object_count, keys_to_reread.len());
            let pending_keys = [remaining_keys, keys_to_reread].concat();
            if pending_keys.is_empty() {
                break;
            }

            purge_floors = self.site.purge_floors();
            let read_call = async {
                stall_check_result.and(Ok(self
                    .connection
                    .call(Call::Read(pending_keys.clone()))
                    .await?))
            };
            match read_call.await {
                Ok(Reply::Objects {
                    object_batch: next_object_batch,
                    remaining_keys: next_remaining_keys,
                    ..
                }) => (object_batch, remaining_keys) = (next_object_batch, next_remaining_keys),
                failure => {
                    if self.connection.dialer.may_be_too_large() {
                        self.shrink_batches(key_count);
                    }

                    break failures.add(
                        pending_keys,
                        failure.err().unwrap_or_else(unexpected_response_error),
                    );
                }
            }
        }

        self.adjust_lease_duration(started_at);
        if !failures.keys.is_empty() {
            // If this call fails, the log batch stays unconfirmed and is delivered again in full.
            let withhold_reply = self
                .connection
                .call(Call::ReportUnmerged {
                    batch_id: batch_id.clone(),
                    keys: failures.keys.clone(),
                })
                .await;

            if !matches!(withhold_reply, Ok(Reply::Done)) {
                return Err(failures.error.unwrap_or_else(unexpected_response_error));
            }
        }

        self.unconfirmed_batch_id = Some(batch_id);
        self.finish_batch(failures, key_count)
    }

    async fn fetch(&mut self) -> Result<Reply, NodeError> {
        // A fetch also confirms the previous log batch. If the fetch gets no response, the next
        // fetch repeats the confirmation, which is harmless.
        let acked_batch = self.unconfirmed_batch_id.clone();
        let lease_ms = time::millis(self.lease_duration);
        let entries_max = self.sizer.entries_max();
        let call = if self.sizer == BatchSizer::FULL_SIZE {
            Call::Fetch {
                acked_batch,
                lease_ms,
            }
        } else {
            Call::FetchLimited {
                acked_batch,
                lease_ms,
                entries_max,
            }
        };
        let started_at = time::mono();
        let reply = self.connection.call(call).await;
        match &reply {
            // An earlier attempt of this call lost its response, possibly because that response was
            // too large. The changes in the lost response are still leased, so the retry may have
            // succeeded only because its reply was empty. Shrink the batches despite the success.
            Ok(Reply::Objects { .. }) if self.connection.dialer.has_lost_response => {
                self.unconfirmed_batch_id = None;
                self.shrink_batches(entries_max);
            }
            Ok(Reply::Objects {
                batch_id,
                object_batch,
                remaining_keys,
            }) => {
                self.unconfirmed_batch_id = None;

                // Several log entries may refer to one key, so the number of keys does not show
                // whether the batch was full. Count every leased batch as full.
                let entry_count = if batch_id.is_some() {
                    entries_max
                } else {
                    remaining_keys.len()
                };
                self.sizer.record_success(
                    BatchSize {
                        entry_count,
                        bytes: object_batch.approx_size(),
                    },
                    time::millis(started_at.elapsed()),
                );
            }
            Err(_) if self.connection.dialer.may_be_too_large() => self.shrink_batches(entries_max),
            // The other site refused the fetch, or sent an unexpected reply. Leave the confirmation
            // out of the next fetch, in case it was the cause.
            Ok(_) | Err(_) => self.unconfirmed_batch_id = None,
        }
        reply
    }

    /// Reduces the size of later log batches after a failed download. `entry_count` is the number
    /// of entries in the failed batch. The batch's size in bytes is unknown.
    fn shrink_batches(&mut self, entry_count: usize) {
        self.sizer.record_failure(
            BatchSize {
                entry_count,
                bytes: 0,
            },
            0,
        );
    }

    fn adjust_lease_duration(&mut self, started_at: Instant) {
        self.lease_duration = (started_at.elapsed() * 3).clamp(LEASE_MIN, LEASE_MAX);
    }

    /// Records why keys were withheld from a log batch of `key_count` keys. Returns the error only
    /// if all keys failed, so that the caller does not back off after a partial success.
    fn finish_batch(&mut self, failures: KeyFailures, key_count: usize) -> Result<(), NodeError> {
        let Some(error) = failures.error else {
            return Ok(());
        };
        self.last_withheld_keys_error = Some((time::mono(), error.to_string()));
        if failures.keys.len() >= key_count {
            Err(error)
        } else {
            Ok(())
        }
    }
}
