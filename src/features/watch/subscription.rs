//! One client's stream of the changes under a prefix. It follows the bucket's name: after a removal
//! or a restore it goes on with a reset.

use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::event::KeyChange;
use super::{Clients, WatchedBucket, Watches};
use ringfort_base::id::BucketId;
use ringfort_base::time::SteadyTime;
use ringfort_proto::watch::audience::Next;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share::Share;

/// A client's position in its stream. It is valid only at the node that issued it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EventId {
    watch: u64,
    number: u64,
}

impl EventId {
    pub fn parse(text: &str) -> Option<Self> {
        let (watch, number) = text.split_once('-')?;
        Some(Self {
            watch: u64::from_str_radix(watch, 16).ok()?,
            number: number.parse().ok()?,
        })
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.watch, self.number)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Change(Arc<KeyChange>),
    /// Any key may have changed.
    Reset,
}

pub struct Subscription {
    watches: Arc<Watches>,
    bucket: String,
    prefix: Vec<u8>,
    /// The watch and its signal, or `None` while the bucket does not exist.
    joined: Option<(Arc<WatchedBucket>, watch::Receiver<()>)>,
    seen: Option<u64>,
    share: Option<Arc<Share>>,
}

impl Watches {
    /// Subscribes to all changes of an internal bucket. The stream does not continue after that
    /// bucket's removal.
    pub fn follow(self: &Arc<Self>, bucket: BucketId) -> Result<Subscription, NodeError> {
        let mut subscription = Subscription {
            watches: Arc::clone(self),
            bucket: String::new(),
            prefix: Vec::new(),
            joined: None,
            seen: None,
            share: None,
        };
        subscription.join(bucket).map(|()| subscription)
    }

    /// The first event is a reset, unless the stream can resume after `after`. Fails if the bucket
    /// is missing, too many are watched, or an update is unfinished.
    pub async fn subscribe(
        self: &Arc<Self>,
        caller: &Caller,
        bucket: &str,
        prefix: Vec<u8>,
        after: Option<EventId>,
    ) -> Result<Subscription, NodeError> {
        let id = self.resolve(bucket).await?;
        self.control.state().check_no_files(bucket)?;

        let mut subscription = Subscription {
            watches: Arc::clone(self),
            bucket: bucket.to_owned(),
            prefix,
            joined: None,
            seen: None,
            share: caller.share.clone(),
        };
        subscription.join(id)?;
        let watch = subscription.id().watch;
        subscription.seen = after
            .filter(|after| after.watch == watch)
            .map(|after| after.number);
        Ok(subscription)
    }
}

impl Subscription {
    fn join(&mut self, bucket: BucketId) -> Result<(), NodeError> {
        let add = |clients: &mut Clients| clients.audience.join(&self.prefix).subscribe();
        self.joined = Some(self.watches.join(bucket, self.share.as_ref(), add)?);
        Ok(())
    }

    /// The id of the last event.
    pub fn id(&self) -> EventId {
        // An id must not resume a stream of another prefix, whose earlier keys the client has not
        // read.
        let watch = self.joined.as_ref().map_or(0, |(watched, _)| {
            xxh3_64_with_seed(&self.prefix, watched.id)
        });
        EventId {
            watch,
            number: self.seen.unwrap_or(0),
        }
    }

    /// Returns the next event if one is ready, without waiting.
    pub fn ready(&mut self) -> Option<Event> {
        let (watched, signal) = self.joined.as_mut()?;
        signal.mark_unchanged();
        let (number, event) = match watched
            .clients
            .lock()
            .audience
            .next(&self.prefix, self.seen)?
        {
            Next::Reset(number) => (number, Event::Reset),
            Next::Event(number, change) => (number, Event::Change(change)),
        };
        self.seen = Some(number);
        Some(event)
    }

    /// Waits for the next event. Dropping the future loses none.
    pub async fn next(&mut self) -> Event {
        loop {
            if let Some(event) = self.ready() {
                return event;
            }

            if let Some((_, signal)) = &mut self.joined {
                if signal.changed().await.is_ok() {
                    continue;
                }

                (self.joined, self.seen) = (None, None);
                return Event::Reset;
            }

            let mut control_changes = self.watches.control.watch_index();
            let bucket = self
                .watches
                .control
                .view()
                .named(&self.bucket)
                .map(|bucket| bucket.id);
            if self.watches.stopping.has_begun()
                || bucket.and_then(|bucket| self.join(bucket)).is_err()
            {
                // The control state does not signal when the limit on watched buckets clears, so
                // also poll.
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
        if let Some((watched, _)) = &self.joined {
            watched
                .clients
                .lock()
                .audience
                .leave(&self.prefix, SteadyTime::now().as_millis());
        }
    }
}
