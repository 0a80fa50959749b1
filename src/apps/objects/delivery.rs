//! Delivers a stored object's puts: the writes of its methods to other buckets and queues. A turn
//! (one method call or timer run) first commits them in the object's row, as in an outbox.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::{Objects, ResolvedObject};
use ringfort_base::codec::{self, Blob};
use ringfort_base::message::without_outcome;
use ringfort_engine::wire::truncate;
use ringfort_features::kv_requests::put_action;
use ringfort_kv::requests::WriteOptions;
use ringfort_proto::app::put_order::Commit;
use ringfort_proto::app::row::{Put, Value};
use ringfort_proto::app::turn::Turn;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Object, Stamp};
use ringfort_proto::level::Level;
use ringfort_proto::paxos::operation::etag;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

/// The number of attempts to write a put while other writers keep changing its key. After the last
/// attempt, the put stays in the object's row for a later delivery.
const PUT_ATTEMPTS_MAX: usize = 8;
/// The interval between delivery attempts while a single bucket is being restored. Unlike for a
/// full restore, the interval does not grow, because the start time of a bucket's restore is not
/// recorded.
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

/// Whether the newest version of a key has the bytes that this put writes.
fn has_value_of(object: &Object, put: &Put) -> bool {
    let newest = object
        .siblings
        .iter()
        .max_by_key(|sibling| (sibling.stamp, sibling.dot));
    let Some((_, stored_body)) = newest.and_then(|sibling| sibling.live(0)) else {
        return false;
    };
    content_type_and_body(&put.value).is_ok_and(|(_, body)| stored_body.0 == body)
}

impl Objects {
    /// If all `puts` are blocked by a restore, returns the delay before the next delivery attempt,
    /// and otherwise `None`. Each attempt writes the object's row, so the delay grows with the
    /// restore's duration.
    pub(super) fn restore_retry_delay_ms(&self, puts: &[Put]) -> Option<u64> {
        let view = self.control.view();
        if puts.is_empty()
            || puts
                .iter()
                .any(|put| view.check_not_restoring(&put.bucket).is_ok())
        {
            return None;
        }

        let elapsed_ms = self
            .cluster
            .time_ms()
            .saturating_sub(view.state.sections.restored_ms);
        Some(if view.state.is_being_restored() {
            elapsed_ms / 4
        } else {
            BUCKET_RESTORE_RETRY_MS
        })
    }

    /// Delivers puts concurrently. Returns the indexes of the delivered puts, and the first error.
    /// Puts for the same key or job group are delivered in order, and a failure stops the rest of
    /// that sequence.
    pub(super) async fn deliver_all(
        &self,
        object: &ResolvedObject,
        turn: &Turn,
    ) -> (BTreeSet<usize>, Result<(), DeliveryError>) {
        let mut sequences = BTreeMap::<_, Vec<_>>::new();
        for (index, put) in turn.row().out.iter().enumerate() {
            sequences
                .entry((&put.bucket, put.group().unwrap_or(&put.key)))
                .or_default()
                .push((index, put));
        }

        let delivered = &Mutex::new(BTreeSet::new());
        let deliveries = sequences.values().map(|sequence| async move {
            for (index, put) in sequence {
                self.deliver(object, turn, (*index, put)).await?;
                delivered.lock().insert(*index);
            }
            Ok(())
        });
        let outcome = join_all(deliveries).await.into_iter().collect();
        (std::mem::take(&mut delivered.lock()), outcome)
    }

    async fn deliver(
        &self,
        object: &ResolvedObject,
        turn: &Turn,
        (index, put): (usize, &Put),
    ) -> Result<(), DeliveryError> {
        let Put {
            bucket,
            key,
            value,
            job,
            ..
        } = put;
        let manifest = &object.package.manifest;

        // A client with write access could forge a row, so deliver only to buckets that some
        // version of the app was allowed to write.
        let is_allowed = if !manifest.buckets.contains_key(bucket) {
            self.control
                .state()
                .sections
                .app_site
                .outputs
                .contains(bucket)
        } else if job.is_some() {
            manifest.is_queue(bucket)
        } else {
            manifest.accepts_puts(bucket)
        };
        if !is_allowed {
            return Err(DeliveryError::NotAllowed {
                bucket: bucket.clone(),
            });
        }
        self.control.view().check_not_restoring(bucket)?;

        let (content_type, body) = content_type_and_body(value)?;
        if let Some(options) = job {
            let idempotency_key = format!("object {key}");
            let enqueue = self.job_queues.put(
                bucket,
                options,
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
        self.put_in_order(object, turn, (index, put), action)
            .await
            .map_err(DeliveryError::Write)
    }

    /// Writes a put so that it does not replace a newer value, following the steps of
    /// [`ringfort_proto::app::put_order`].
    async fn put_in_order(
        &self,
        object: &ResolvedObject,
        turn: &Turn,
        (index, put): (usize, &Put),
        action: Action,
    ) -> Result<(), NodeError> {
        let key = Key::new(put.key.as_str().into())?;
        let write = async |options| {
            self.kv
                .put(&put.bucket, key.clone(), action.clone(), options)
                .await
                .map(drop)
        };
        let options_if_older_than = |stamp| WriteOptions {
            if_older_than: Some(stamp),
            ..WriteOptions::default()
        };

        let view = self.control.view();
        if view.state.level() < Level::FOUR {
            return write(WriteOptions::default()).await;
        }

        let bucket = view.value_bucket(&put.bucket)?;
        let commit = put
            .committed
            .filter(|commit| commit.is_comparable(bucket.id, view.state.sections.restored_ms));
        let is_from_earlier_turn = commit.is_some() && turn.is_late(index);
        let mut options = commit.map(|commit| options_if_older_than(commit.stamp));
        for _ in 0..PUT_ATTEMPTS_MAX {
            let condition_failed = match options.take() {
                None => false,
                Some(options) => match write(options).await {
                    Err(NodeError::Refused(Refusal::ConditionFailed)) => true,
                    // Only some replicas accepted the write. In a last-write-wins bucket, another
                    // replica may hold a newer timestamp and discard the write, so read the key and
                    // retry.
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
                .and_then(|object| object.highest_version());
            let now_ms = self.kv.stamp_ms(&view, bucket.id);
            let is_superseded = match (commit, newest_version) {
                (Some(commit), Some((stamp, _))) => commit.is_superseded_by(stamp, now_ms),
                // There are no timestamps to compare. For example, a read does not return the
                // tombstone of a deleted key in a strong bucket. A failed write condition then
                // shows that the key has changed.
                _ => condition_failed,
            };
            let is_from_earlier_put = |object: &Object| {
                turn.earlier_puts(index)
                    .any(|earlier_put| has_value_of(object, earlier_put))
            };
            if is_from_earlier_turn
                && is_superseded
                && !current_value.as_deref().is_some_and(is_from_earlier_put)
            {
                return Ok(());
            }

            let row = self.kv.strong().read(&object.key).await?;
            if row.map(|row| etag(row.dot)).as_ref() != turn.etag() {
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
                options_if_older_than(Stamp::after(now_ms, newest_version.map(|(stamp, _)| stamp)))
            });
        }
        Err(NodeError::Busy)
    }

    /// Gives each of a method's puts a timestamp (hybrid logical clock), which fixes their order. A
    /// put gets no timestamp if a restore keeps its bucket closed, because that bucket has not
    /// received its restored values yet.
    pub(super) fn stamp_puts(&self, puts: &mut [Put]) {
        let view = self.control.view();
        if view.state.level() < Level::FOUR {
            return;
        }

        for put in puts.iter_mut().filter(|put| put.job.is_none()) {
            let Ok(bucket) = view
                .check_not_restoring(&put.bucket)
                .and_then(|()| view.value_bucket(&put.bucket))
            else {
                continue;
            };

            // An object can commit several times in one millisecond, so the lower 16 bits of the
            // timestamp count the puts within that millisecond.
            let now = Stamp::after(self.kv.stamp_ms(&view, bucket.id), None);
            let mut last_stamp = self.last_put_stamp.lock();
            *last_stamp = if last_stamp.0 >> 16 == now.0 >> 16 {
                Stamp(last_stamp.0 + 1)
            } else {
                now
            };
            put.committed = Some(Commit {
                bucket: bucket.id,
                stamp: *last_stamp,
            });
        }
    }
}
