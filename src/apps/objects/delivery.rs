//! Delivers the "puts" of the app's stored objects (JavaScript objects with persistent state). A
//! put is a write from an object's method to another bucket or to a queue.
//!
//! This is the transactional outbox pattern. A turn (one method call or timer run) first commits
//! its puts in the object's own row. Delivery then writes each put to its target.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::{Objects, ResolvedObject};
use ringfort_base::codec::{self, Blob};
use ringfort_base::message::without_outcome;
use ringfort_engine::wire::truncate;
use ringfort_features::kv_requests::put_action;
use ringfort_kv::requests::WriteOptions;
use ringfort_proto::app::put_order::PutCommit;
use ringfort_proto::app::row::{Put, Value};
use ringfort_proto::app::turn::Turn;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Object, Stamp};
use ringfort_proto::level::FormatLevel;
use ringfort_proto::paxos::operation::etag;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

/// The maximum number of attempts to write a put whose key is changed concurrently. After the last
/// attempt, the put stays in the object's row for a later delivery.
const PUT_ATTEMPTS_MAX: usize = 8;
/// The delay between delivery attempts while a single bucket is being restored from a backup. The
/// delay cannot grow with the restore's duration, because only a restore of the whole cluster
/// records its start time.
const BUCKET_RESTORE_RETRY_MS: u64 = 30_000;

/// The value of a put is not valid Base64.
#[derive(Debug, thiserror::Error)]
#[error("a put is damaged")]
pub(super) struct DamagedPut;

/// Why a put was not delivered.
#[derive(Debug, thiserror::Error)]
pub(super) enum DeliveryError {
    #[error("app.toml allows no puts into bucket `{}`", truncate(.bucket, 64).escape_debug())]
    NotAllowed { bucket: String },
    #[error(transparent)]
    Damaged(#[from] DamagedPut),
    #[error("queue `{queue}`: {}", without_outcome(.source))]
    Enqueue {
        queue: String,
        source: Box<NodeError>,
    },
    #[error("{}", without_outcome(.0))]
    Write(#[from] NodeError),
}

pub(super) fn content_type_and_body(value: &Value) -> Result<(String, Vec<u8>), DamagedPut> {
    let (content_type, body) = match value {
        Value::Json(json) => ("application/json", json.get().into()),
        Value::Text(text) => ("text/plain;charset=UTF-8", text.as_str().into()),
        Value::Base64(text) => (
            "application/octet-stream",
            codec::from_base64(text).ok_or(DamagedPut)?,
        ),
    };
    Ok((content_type.to_owned(), body))
}

/// Whether the newest version in `stored_value` has the same bytes as the put's value.
fn has_same_value_as_put(stored_value: &Object, put: &Put) -> bool {
    let newest_sibling = stored_value
        .siblings
        .iter()
        .max_by_key(|sibling| (sibling.stamp, sibling.dot));
    let Some((_, stored_body)) = newest_sibling.and_then(|sibling| sibling.live_value(0)) else {
        return false;
    };
    content_type_and_body(&put.value).is_ok_and(|(_, body)| stored_body.0 == body)
}

impl Objects {
    /// Returns the delay before the next delivery attempt if every put targets a bucket that is
    /// being restored from a backup, and otherwise `None`. During a restore of the whole cluster,
    /// the delay grows over time. Fewer attempts mean fewer writes, because each attempt rewrites
    /// the object's row.
    pub(super) fn restore_retry_delay_ms(&self, puts: &[Put]) -> Option<u64> {
        let control_view = self.control.view();
        if puts.is_empty()
            || puts
                .iter()
                .any(|put| control_view.check_not_restoring(&put.bucket).is_ok())
        {
            return None;
        }

        let restore_duration_ms = self
            .cluster
            .earliest_time_ms()
            .saturating_sub(control_view.state.sections.last_full_restore_ms);
        Some(if control_view.state.is_full_restore_unfinished() {
            restore_duration_ms / 4
        } else {
            BUCKET_RESTORE_RETRY_MS
        })
    }

    /// Delivers the turn's puts, and returns the indexes of the delivered puts and the first error.
    /// The puts are split into sequences: one for each key, and one for each job group (an ordered
    /// series of jobs in a queue). Different sequences are delivered concurrently. Each sequence is
    /// delivered in order, and stops at its first failure.
    pub(super) async fn deliver_all(
        &self,
        object: &ResolvedObject,
        turn: &Turn,
    ) -> (BTreeSet<usize>, Result<(), DeliveryError>) {
        let mut sequences = BTreeMap::<_, Vec<_>>::new();
        for (put_index, put) in turn.row().outbox.iter().enumerate() {
            sequences
                .entry((&put.bucket, put.job_group().unwrap_or(&put.key)))
                .or_default()
                .push((put_index, put));
        }

        let delivered_indexes = &Mutex::new(BTreeSet::new());
        let deliveries = sequences.values().map(|sequence| async move {
            for (put_index, put) in sequence {
                self.deliver(object, turn, (*put_index, put)).await?;
                delivered_indexes.lock().insert(*put_index);
            }
            Ok(())
        });
        let outcome = join_all(deliveries).await.into_iter().collect();
        (std::mem::take(&mut delivered_indexes.lock()), outcome)
    }

    async fn deliver(
        &self,
        object: &ResolvedObject,
        turn: &Turn,
        (put_index, put): (usize, &Put),
    ) -> Result<(), DeliveryError> {
        let Put {
            bucket,
            key,
            value,
            job_options: put_job_options,
            ..
        } = put;
        let manifest = &object.package.manifest;

        // A client with write access to an object's row could forge puts in it, so check each
        // target against the app's manifest. A bucket that the manifest no longer lists is allowed
        // if an earlier version of the app could write to it.
        let is_allowed = if !manifest.buckets.contains_key(bucket) {
            self.control
                .state()
                .sections
                .site_app_state
                .writable_buckets
                .contains(bucket)
        } else if put_job_options.is_some() {
            manifest.is_queue(bucket)
        } else {
            manifest.allows_object_puts(bucket)
        };
        if !is_allowed {
            return Err(DeliveryError::NotAllowed {
                bucket: bucket.clone(),
            });
        }
        self.control.view().check_not_restoring(bucket)?;

        let (content_type, body) = content_type_and_body(value)?;
        if let Some(job_options) = put_job_options {
            let idempotency_key = format!("object {key}");
            let enqueue = self.job_queues.put(
                bucket,
                job_options,
                (content_type, &body),
                Some(idempotency_key.as_bytes()),
                None,
            );
            return enqueue
                .await
                .map(drop)
                .map_err(|error| DeliveryError::Enqueue {
                    queue: bucket.clone(),
                    source: Box::new(error),
                });
        }

        let action = put_action(content_type, Blob(body.into()));
        self.write_unless_superseded(object, turn, (put_index, put), action)
            .await
            .map_err(DeliveryError::Write)
    }

    /// Writes a put without replacing a newer value. [`ringfort_proto::app::put_order`] describes
    /// the algorithm.
    async fn write_unless_superseded(
        &self,
        object: &ResolvedObject,
        turn: &Turn,
        (put_index, put): (usize, &Put),
        action: Action,
    ) -> Result<(), NodeError> {
        let key = Key::new(put.key.as_str().into())?;
        let write = async |options| {
            self.kv
                .put(&put.bucket, key.clone(), action.clone(), options)
                .await
                .map(drop)
        };
        let options_if_older_than = |timestamp| WriteOptions {
            if_older_than: Some(timestamp),
            ..WriteOptions::default()
        };

        let control_view = self.control.view();
        if control_view.state.level() < FormatLevel::FOUR {
            return write(WriteOptions::default()).await;
        }

        let bucket = control_view.value_bucket(&put.bucket)?;
        let put_commit = put.commit.filter(|put_commit| {
            put_commit.is_comparable(bucket.id, control_view.state.sections.last_full_restore_ms)
        });
        let is_from_earlier_turn = put_commit.is_some() && turn.is_put_from_earlier_turn(put_index);
        let mut options = put_commit.map(|put_commit| options_if_older_than(put_commit.stamp));
        for _ in 0..PUT_ATTEMPTS_MAX {
            let has_condition_failed = match options.take() {
                None => false,
                Some(options) => match write(options).await {
                    Err(NodeError::Refused(Refusal::ConditionFailed)) => true,
                    // Only some replicas accepted the write. In a last-write-wins bucket, the
                    // others may hold a newer value, which would later override this write. So read
                    // the key and retry.
                    Err(NodeError::OutcomeUnknown { acked_by }) if !acked_by.is_empty() => false,
                    result => return result,
                },
            };

            let current_value = self
                .kv
                .read_key(&IndexKey::new(bucket.id, &key), None)
                .await?;
            let newest_version = current_value
                .as_ref()
                .and_then(|stored_value| stored_value.highest_version());
            let now_ms = self.kv.version_clock_ms(&control_view, bucket.id);
            let is_superseded = match (put_commit, newest_version) {
                (Some(put_commit), Some((timestamp, _))) => {
                    put_commit.is_superseded_by(timestamp, now_ms)
                }
                // The timestamps cannot be compared, because the put or the stored value has none.
                // For example, a strongly consistent bucket returns no version for a deleted key. A
                // failed write condition is then the only sign that the key has changed.
                _ => has_condition_failed,
            };
            let is_from_earlier_put = |stored_value: &Object| {
                turn.earlier_puts_to_same_key(put_index)
                    .any(|earlier_put| has_same_value_as_put(stored_value, earlier_put))
            };
            if is_from_earlier_turn
                && is_superseded
                && !current_value.as_deref().is_some_and(is_from_earlier_put)
            {
                return Ok(());
            }

            let object_row = self.kv.strong().read(&object.key).await?;
            if object_row.map(|object_row| etag(object_row.dot)).as_ref() != turn.etag() {
                return Err(Refusal::ConditionFailed.into());
            }
            options = Some(if bucket.definition.kind.is_strong() {
                let if_match = newest_version.map(|(_, dot)| vec![etag(dot)]);
                WriteOptions {
                    if_absent: if_match.is_none(),
                    if_match,
                    ..WriteOptions::default()
                }
            } else {
                options_if_older_than(Stamp::after(
                    now_ms,
                    newest_version.map(|(timestamp, _)| timestamp),
                ))
            });
        }
        Err(NodeError::Busy)
    }

    /// Orders the puts by assigning hybrid logical clock timestamps to them. Enqueued jobs get no
    /// timestamp. Does nothing if the cluster's data format level is below 4.
    pub(super) fn assign_put_timestamps(&self, puts: &mut [Put]) {
        let control_view = self.control.view();
        if control_view.state.level() < FormatLevel::FOUR {
            return;
        }

        for put in puts.iter_mut().filter(|put| put.job_options.is_none()) {
            // Skip a bucket that is being restored, because the restore gives its values new
            // timestamps.
            let Ok(bucket) = control_view
                .check_not_restoring(&put.bucket)
                .and_then(|()| control_view.value_bucket(&put.bucket))
            else {
                continue;
            };

            // An object can commit several times in one millisecond, so the lower 16 bits of the
            // timestamp count the puts within that millisecond.
            let current_timestamp =
                Stamp::after(self.kv.version_clock_ms(&control_view, bucket.id), None);
            let mut last_timestamp = self.last_put_timestamp.lock();
            *last_timestamp = if last_timestamp.0 >> 16 == current_timestamp.0 >> 16 {
                Stamp(last_timestamp.0 + 1)
            } else {
                current_timestamp
            };
            put.commit = Some(PutCommit {
                bucket: bucket.id,
                stamp: *last_timestamp,
            });
        }
    }
}
