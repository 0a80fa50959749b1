//! Pulls one partition to this node by driving `proto::cluster::handoff`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::task::JoinHandle;

use crate::handoff::Handoff;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{HANDOFF_BUSY_PAUSE, HANDOFF_BYTES_PER_SECOND, HANDOFFS_AT_ONCE};
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::cluster::handoff::{Effect, Here, PAGE_MS, Pull};
use ringfort_proto::cluster::ring::sources::Sources;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::message::{Request, Response, ResponseFrame, Sealed, WireKey};
use ringfort_runtime::cluster::view::{Lane, View};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::{Pending, StoreError};

/// A running pull.
pub(super) struct Pulling {
    pub(super) sources: Sources,
    task: JoinHandle<Here>,
    /// Dropping it ends the pull after the current page.
    _goes_on: watch::Sender<()>,
}

/// Limits the concurrent pulls, and stops them while handoff is paused.
pub(super) struct Turns {
    free: Semaphore,
    paused: watch::Sender<bool>,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            free: Semaphore::new(HANDOFFS_AT_ONCE),
            paused: watch::Sender::new(false),
        }
    }

    /// A pull pauses after its current page.
    pub(super) fn pause(&self, pause: bool) {
        self.paused
            .send_if_modified(|paused| std::mem::replace(paused, pause) != pause);
    }
}

/// One pull's place among the [`Turns`].
pub(super) struct Slot<'a> {
    turns: &'a Turns,
    turn: Option<SemaphorePermit<'a>>,
    /// Its sender is dropped to cancel the pull.
    until: watch::Receiver<()>,
}

impl Slot<'_> {
    /// Waits for a turn, unless it has one. `None` if the pull is cancelled.
    pub(super) async fn acquire(&mut self) -> Option<()> {
        self.until.has_changed().ok()?;

        let mut paused = self.turns.paused.subscribe();
        if *paused.borrow() {
            self.turn = None;
            tokio::select! {
                _goes_on = paused.wait_for(|paused| !*paused) => {}
                _ended = self.until.changed() => return None,
            }
        }

        if self.turn.is_none() {
            self.turn = tokio::select! {
                // The semaphore is never closed.
                turn = self.turns.free.acquire() => turn.ok(),
                _ended = self.until.changed() => return None,
            };
        }
        Some(())
    }

    /// Leaves the turn to other partitions meanwhile.
    pub(super) async fn sleep(&mut self, duration: Duration) {
        self.turn = None;
        let _over = tokio::time::timeout(duration, self.until.changed()).await;
    }
}

impl Pulling {
    /// Starts a pull. It waits for `before` to finish its last page, and then for a turn.
    pub(super) fn begin(
        transfer: Transfer,
        sources: Sources,
        turns: Arc<Turns>,
        here: Here,
        before: Option<Self>,
    ) -> Self {
        let (goes_on, until) = watch::channel(());
        let wanted = sources.clone();
        let before = before.map(|before| before.task);
        let task = worker::spawn("merging a partition", async move {
            // If it failed, assume that it brought nothing.
            let brought = match before {
                Some(before) => before.await.unwrap_or(Here::Nothing),
                None => Here::Nothing,
            };
            let here = if brought == Here::Nothing {
                here
            } else {
                brought
            };
            transfer.merge_in_turn(wanted, &turns, here, until).await
        });
        Self {
            sources,
            task,
            _goes_on: goes_on,
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }
}

/// The sender's state when it read the objects.
#[derive(Clone, Copy)]
struct Read {
    steady_ms: u64,
    /// The sender's floor of the partition.
    floor: u64,
}

impl Read {
    fn of(answer: &ResponseFrame) -> Self {
        Self {
            steady_ms: answer.steady_ms,
            floor: answer.floor,
        }
    }
}

/// Fetches objects of one partition from other nodes, under one view.
#[derive(Clone)]
pub(crate) struct Transfer {
    pub(super) handoff: Arc<Handoff>,
    pub(super) view: Arc<View>,
    pub(super) partition: PartitionId,
}

impl Transfer {
    pub fn new(handoff: &Arc<Handoff>, view: &Arc<View>, partition: PartitionId) -> Self {
        Self {
            handoff: handoff.clone(),
            view: Arc::clone(view),
            partition,
        }
    }

    /// Merges the partition from enough of its owners, then marks it synced. Ends early when the
    /// sender of `until` is dropped. If the assignment changes, a new pull starts and skips what
    /// this one fetched.
    async fn merge_in_turn(
        self,
        sources: Sources,
        turns: &Turns,
        here: Here,
        until: watch::Receiver<()>,
    ) -> Here {
        let me = self.handoff.cluster.who.node;
        let is_source = self.view.assignment(self.partition).now.is_synced(me);
        let here = if is_source { Here::All } else { here };
        let mut slot = Slot {
            turns,
            turn: None,
            until,
        };

        if self.handoff.durability.is_refilling()
            && !self.replace_stale_objects(&sources, &mut slot).await
        {
            return here;
        }

        let mut pull = Pull::new(me, self.handoff.cluster.nearest(sources.from()), here);
        while !sources.enough(pull.merged()) {
            if slot.acquire().await.is_none() {
                return pull.here();
            }

            // Only after the wait, so that the request's timeout starts here.
            pull.handle_timeout(SteadyTime::now().as_millis());
            match pull.poll_effect() {
                Some(effect) => self.perform(&mut pull, effect, &slot.until).await,
                None => {
                    slot.sleep(
                        SteadyTime::from_millis(pull.poll_timeout())
                            .remaining()
                            .min(Duration::from_millis(PAGE_MS)),
                    )
                    .await
                }
            }
        }

        // Writing the marks takes two syncs. Other pulls go on meanwhile, and the next write notes
        // all that have ended.
        drop(slot);
        let partition = self.partition;
        let purged = self.handoff.store.purged(partition);
        self.handoff
            .merged
            .lock()
            .push((partition, sources.since, purged));
        let handoff = Arc::clone(&self.handoff);
        let noted = self.handoff.cluster.change_marks(move |marks| {
            for (partition, since, purged) in handoff.merged.lock().drain(..) {
                marks.synced.insert(partition, since);
                marks.purged.extend(purged.map(|stamp| (partition, stamp)));
            }
        });
        if let Err(error) = noted.await {
            tracing::warn!(%partition, %error, "a merged partition could not be noted; it is merged again");
        }
        Here::Some
    }

    async fn perform(
        &self,
        pull: &mut Pull<IndexKey>,
        effect: Effect<IndexKey>,
        until: &watch::Receiver<()>,
    ) {
        let partition = self.partition;
        let behind = |after: Option<IndexKey>| after.as_ref().map(WireKey::from);
        match effect {
            Effect::AskObjects {
                from,
                question,
                after,
            } => {
                let answer = self
                    .ask(
                        from,
                        Request::PageOfObjects {
                            partition,
                            after: behind(after),
                        },
                    )
                    .await;
                match answer.map(|answer| (Read::of(&answer), answer.response)) {
                    Some((read, Response::Objects { objects, more })) => {
                        let last = objects.last().and_then(|(key, _)| key.get());
                        let count = objects.len();
                        pull.objects(question, count, last, more, SteadyTime::now().as_millis());
                        match self.store(objects, read, until).await {
                            Some(bytes) => {
                                self.count(bytes);
                                (0..count).for_each(|_| {
                                    pull.stored(question, SteadyTime::now().as_millis())
                                });
                            }
                            None => pull.refused(question, SteadyTime::now().as_millis()),
                        }
                    }
                    _ => pull.refused(question, SteadyTime::now().as_millis()),
                }
            }
            Effect::AskDigests {
                from,
                question,
                after,
            } => {
                match self
                    .ask(
                        from,
                        Request::PageOfDigests {
                            partition,
                            after: behind(after),
                        },
                    )
                    .await
                {
                    Some(ResponseFrame {
                        response: Response::Digests { digests, more },
                        ..
                    }) => {
                        let last = digests.last().and_then(|(key, _)| key.get());
                        match self.differing(digests).await {
                            Ok(keys) => pull.digests(
                                question,
                                keys,
                                last,
                                more,
                                SteadyTime::now().as_millis(),
                            ),
                            Err(_) => pull.refused(question, SteadyTime::now().as_millis()),
                        }
                    }
                    _ => pull.refused(question, SteadyTime::now().as_millis()),
                }
            }
            Effect::AskThese {
                from,
                question,
                keys,
            } => match self.fetch(from, &keys, until).await {
                Some(bytes) => {
                    self.count(bytes);
                    pull.objects(question, 0, None, false, SteadyTime::now().as_millis());
                }
                None => pull.refused(question, SteadyTime::now().as_millis()),
            },
            Effect::Merged { .. } => {}
        }
    }

    /// Each key may cost a disk read, which must not hold up a thread that serves requests.
    async fn differing(&self, digests: Vec<(WireKey, u64)>) -> Result<Vec<IndexKey>, NodeError> {
        let store = Arc::clone(&self.handoff.store);
        let differs =
            move |(key, theirs): (WireKey, u64)| key.get().filter(|key| !store.holds(key, theirs));
        worker::block("merging a partition", move || {
            Ok(digests.into_iter().filter_map(differs).collect())
        })
        .await
    }

    pub(super) fn count(&self, bytes: u64) {
        self.handoff.handed_off.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Fetches these keys in as many pages as needed. Each page is durable before the next is
    /// requested, so only one is in memory. Returns the bytes received, or `None` if the fetch is
    /// incomplete.
    pub async fn fetch(
        &self,
        from: NodeId,
        keys: &[IndexKey],
        until: &watch::Receiver<()>,
    ) -> Option<u64> {
        let mut left = keys;
        let mut bytes = 0;
        loop {
            let request = Request::These {
                partition: self.partition,
                keys: left.iter().map(WireKey::from).collect(),
            };
            let answer = self.ask(from, request).await?;
            let read = Read::of(&answer);
            let Response::Objects { objects, more } = answer.response else {
                return None;
            };
            let last = objects.last().and_then(|(key, _)| key.get());
            bytes += self.store(objects, read, until).await?;
            let at = last.and_then(|last| left.iter().position(|key| *key == last));
            match at
                .and_then(|at| left.get(at + 1..))
                .filter(|rest| more && !rest.is_empty())
            {
                Some(_) if until.has_changed().is_err() => return None,
                Some(rest) => left = rest,
                None => return Some(bytes),
            }
        }
    }

    /// Fails at once if the node was recently silent. Otherwise every partition would wait for its
    /// own timeout.
    pub(super) async fn ask(&self, from: NodeId, request: Request) -> Option<ResponseFrame> {
        if self.handoff.cluster.is_silent(from) {
            return None;
        }
        let body = self
            .handoff
            .keys
            .question(&self.view, self.partition, PAGE_MS, request);
        let answer = self
            .handoff
            .cluster
            .ask(from, Lane::Bulk, body, Duration::from_millis(PAGE_MS))
            .await
            .ok()?;
        // Raise the purge stamp before anything is minted for a purged key.
        self.handoff
            .store
            .raise_purged(self.partition, answer.purged);
        Some(answer)
    }

    /// Merges the objects durably, within the rate limit of handoff. Returns their bytes, or `None`
    /// on failure.
    async fn store(
        &self,
        objects: Vec<(WireKey, Sealed)>,
        read: Read,
        until: &watch::Receiver<()>,
    ) -> Option<u64> {
        let began = time::mono();
        let bytes: u64 = objects.iter().map(|(_, object)| object.len() as u64).sum();

        // Retry while the store is busy, so that the page need not be fetched again.
        let mut left = VecDeque::from(objects);
        let mut pendings = Vec::new();
        while !left.is_empty() {
            let this = self.clone();
            let merge = move || Ok((this.merge(&mut left, read), left));
            let (submitted, rest) = worker::block("merging a partition", merge).await.ok()?;
            pendings.extend(submitted?);

            left = rest;
            if !left.is_empty() {
                until.has_changed().ok()?;
                tokio::time::sleep(HANDOFF_BUSY_PAUSE).await;
            }
        }

        for pending in pendings {
            pending.durable().await.ok()?;
        }
        limit_rate(bytes, began).await;
        Some(bytes)
    }

    /// Takes objects from the front until the store is busy. Returns the writes to wait for, or
    /// `None` on failure. Blocks.
    fn merge(&self, objects: &mut VecDeque<(WireKey, Sealed)>, read: Read) -> Option<Vec<Pending>> {
        let mut pendings = Vec::new();
        while let Some((key, object)) = objects.front() {
            let key = key.get().filter(|key| key.partition() == self.partition)?;
            let view = self.handoff.control.view();

            // A response may come after the bucket was removed or the key given up. Nothing would
            // remove that copy.
            if let Some(bucket) = view.bucket(key.bucket())
                && !super::may_give_up(&view, self.handoff.cluster.who.node, &key)
            {
                let mut object = object.open(&key).ok()?;
                object.rebase(read.steady_ms, SteadyTime::now().as_millis());
                match self
                    .handoff
                    .store
                    .merge(&key, &object, bucket.kind, read.floor)
                {
                    Err(StoreError::Busy) => break,
                    merged => pendings.extend(merged.ok()?),
                }
            }
            objects.pop_front();
        }
        Some(pendings)
    }
}

/// Waits until the rate limit of handoff allows these bytes.
pub(super) async fn limit_rate(bytes: u64, began: Instant) {
    let least = Duration::from_micros(bytes * 1_000_000 / HANDOFF_BYTES_PER_SECOND);
    tokio::time::sleep(least.saturating_sub(began.elapsed())).await;
}
