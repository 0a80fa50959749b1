//! One client's stream of the changes under a key prefix. The stream follows the bucket by name. If
//! the bucket is removed or restored, the client gets a reset event, and the stream continues with
//! any new bucket of that name.

use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::event::KeyChange;
use super::{Clients, WatchedBucket, Watches};
use ringfort_base::id::BucketId;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::watch::audience::NextEvent;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share::Share;

/// A client's position in its stream. It is valid only at the node that issued it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EventId {
    stream_id: u64,
    sequence_number: u64,
}

impl EventId {
    pub fn parse(text: &str) -> Option<Self> {
        let (stream_id, sequence_number) = text.split_once('-')?;
        Some(Self {
            stream_id: u64::from_str_radix(stream_id, 16).ok()?,
            sequence_number: sequence_number.parse().ok()?,
        })
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.stream_id, self.sequence_number)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Change(Arc<KeyChange>),
    /// Changes may have been missed, so the client must assume that any key has changed.
    Reset,
}

pub struct Subscription {
    watches: Arc<Watches>,
    bucket_name: String,
    prefix: Vec<u8>,
    /// The watched bucket and a receiver that signals new events, or `None` while the bucket does
    /// not exist.
    attachment: Option<(Arc<WatchedBucket>, watch::Receiver<()>)>,
    last_event_number: Option<u64>,
    /// The client's quota, if any. It limits how many bucket watches the client may start.
    quota: Option<Arc<Share>>,
}

impl Watches {
    /// Subscribes to all changes of an internal bucket. The stream does not continue after that
    /// bucket's removal.
    pub fn subscribe_internal(
        self: &Arc<Self>,
        bucket_id: BucketId,
    ) -> Result<Subscription, NodeError> {
        let mut subscription = Subscription {
            watches: Arc::clone(self),
            bucket_name: String::new(),
            prefix: Vec::new(),
            attachment: None,
            last_event_number: None,
            quota: None,
        };
        subscription
            .attach_to_bucket(bucket_id)
            .map(|()| subscription)
    }

    /// Subscribes to the keys under `prefix`. The stream resumes after the event `resume_after` if
    /// possible, and otherwise starts with [`Event::Reset`].
    ///
    /// Fails if the bucket is missing or is a file bucket, or if the node's or the caller's limit
    /// on watched buckets is reached.
    pub async fn subscribe(
        self: &Arc<Self>,
        caller: &Caller,
        bucket_name: &str,
        prefix: Vec<u8>,
        resume_after: Option<EventId>,
    ) -> Result<Subscription, NodeError> {
        let bucket_id = self.watchable_bucket_id(bucket_name).await?;
        self.control.state().check_not_file_bucket(bucket_name)?;

        let mut subscription = Subscription {
            watches: Arc::clone(self),
            bucket_name: bucket_name.to_owned(),
            prefix,
            attachment: None,
            last_event_number: None,
            quota: caller.share.clone(),
        };
        subscription.attach_to_bucket(bucket_id)?;
        let stream_id = subscription.last_event_id().stream_id;
        subscription.last_event_number = resume_after
            .filter(|resume_after| resume_after.stream_id == stream_id)
            .map(|resume_after| resume_after.sequence_number);
        Ok(subscription)
    }
}

impl Subscription {
    fn attach_to_bucket(&mut self, bucket_id: BucketId) -> Result<(), NodeError> {
        let add_client =
            |clients: &mut Clients| clients.stream_subscribers.join(&self.prefix).subscribe();
        self.attachment = Some(self.watches.add_client(
            bucket_id,
            self.quota.as_ref(),
            add_client,
        )?);
        Ok(())
    }

    /// The id of the last event that this subscription returned.
    pub fn last_event_id(&self) -> EventId {
        // Hash the prefix into the id, so that the id cannot resume a stream with a different
        // prefix. A client that changes its prefix has not read the keys under the new one, so it
        // must get a reset event.
        let stream_id = self.attachment.as_ref().map_or(0, |(watched_bucket, _)| {
            xxh3_64_with_seed(&self.prefix, watched_bucket.watch_id)
        });
        EventId {
            stream_id,
            sequence_number: self.last_event_number.unwrap_or(0),
        }
    }

    /// Returns the next event if one is ready, without waiting.
    pub fn try_next(&mut self) -> Option<Event> {
        let (watched_bucket, new_event_signal) = self.attachment.as_mut()?;
        new_event_signal.mark_unchanged();
        let (sequence_number, event) = match watched_bucket
            .clients
            .lock()
            .stream_subscribers
            .next(&self.prefix, self.last_event_number)?
        {
            NextEvent::Reset(sequence_number) => (sequence_number, Event::Reset),
            NextEvent::Event(sequence_number, change) => (sequence_number, Event::Change(change)),
        };
        self.last_event_number = Some(sequence_number);
        Some(event)
    }

    /// Waits for the next event. Dropping the future loses no event.
    pub async fn next(&mut self) -> Event {
        loop {
            if let Some(event) = self.try_next() {
                return event;
            }

            if let Some((_, new_event_signal)) = &mut self.attachment {
                if new_event_signal.changed().await.is_ok() {
                    continue;
                }

                (self.attachment, self.last_event_number) = (None, None);
                return Event::Reset;
            }

            let mut control_changes = self.watches.control.watch_index();
            let bucket_id = self
                .watches
                .control
                .view()
                .value_bucket(&self.bucket_name)
                .map(|bucket| bucket.id);
            if self.watches.stopping.has_begun()
                || bucket_id
                    .and_then(|bucket_id| self.attach_to_bucket(bucket_id))
                    .is_err()
            {
                // Retry when the cluster's metadata changes, and also every second. Attaching may
                // have failed at the limit of watched buckets, and nothing signals when a slot
                // becomes free.
                let _changed_or_timed_out = tokio::time::timeout(
                    std::time::Duration::from_secs(1),
                    control_changes.changed(),
                )
                .await;
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Some((watched_bucket, _)) = &self.attachment {
            watched_bucket
                .clients
                .lock()
                .stream_subscribers
                .leave(&self.prefix, MonotonicTime::now().as_millis());
        }
    }
}
