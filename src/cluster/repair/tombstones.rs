//! Drives `proto::cluster::purge` and answers the purge requests of peers. The first owner of a partition starts a
//! purge. No fallback is needed, because all members must be up anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringfort_base::tick;

use crate::handoff::give::Walk;
use crate::repair::{Repair, count};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::HANDOFF_BUSY_PAUSE;
use ringfort_base::time;
use ringfort_kv::mint::memory;
use ringfort_proto::cluster::purge;
use ringfort_proto::cluster::purge::{Effect, Purge};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Stamp;
use ringfort_proto::message::{Request, Response, Why, WireKey};
use ringfort_runtime::cluster::view::{Lane, View, Waiting, now_ms};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::{Decision, StoreError};

const PURGE_TICK: Duration = Duration::from_secs(1);
/// The wait after a purge of a partition, including one that failed because a member is down or an owner is behind.
const PURGE_AGAIN: Duration = Duration::from_secs(10);
/// Tombstones per purge request: 512 KiB with the longest keys.
const TOMBSTONES_AT_ONCE: usize = 500;
/// A busy node pauses this long after a purge of very few tombstones, and not at all after a full batch.
const BUSY_PAUSE_MS: usize = 2000;
const LOAD_SPAN_MS: u64 = 3000;

/// Whether the journal has lately taken more than 1,000 records a second.
#[derive(Default)]
struct Load {
    /// The journal's position and the time, when the current span began.
    since: Option<(u64, u64)>,
    is_high: bool,
}

impl Load {
    fn note(&mut self, position: u64, now_ms: u64) {
        let (before, began_ms) = *self.since.get_or_insert((position, now_ms));
        if now_ms >= began_ms + LOAD_SPAN_MS {
            *self =
                Self { since: Some((position, now_ms)), is_high: position.saturating_sub(before) > now_ms - began_ms };
        }
    }
}

/// Each purge syncs a file on every member, whatever its size, and that holds up the journal's syncs. So a busy node lets its
/// batches grow.
fn pause_after(batch: usize) -> Duration {
    Duration::from_millis((BUSY_PAUSE_MS * TOMBSTONES_AT_ONCE.saturating_sub(batch) / TOMBSTONES_AT_ONCE) as u64)
}

/// Keys with the fingerprints of their objects.
type Tombstones = Vec<(IndexKey, u64)>;

enum PurgeAnswer {
    Agreed(NodeId, Vec<bool>),
    Removed(NodeId),
    Refused,
    Silent,
}

impl Repair {
    /// Purges tombstones until the node stops.
    pub async fn run_purges(self: Arc<Self>) {
        let mut not_before: BTreeMap<PartitionId, u64> = BTreeMap::new();
        let mut load = Load::default();
        loop {
            tokio::select! {
                () = self.stopping.begun() => return,
                () = tick::next(PURGE_TICK) => {}
            }
            load.note(self.store.journal().durable(), now_ms());
            for partition in PartitionId::all() {
                let now = now_ms();
                if self.stopping.has_begun() {
                    return;
                }
                if not_before.get(&partition).is_none_or(|at| *at <= now) && self.has_tombstones(partition, now) {
                    let batch = self.purge(partition).await;
                    not_before.insert(partition, now_ms() + time::millis(PURGE_AGAIN));
                    load.note(self.store.journal().durable(), now_ms());
                    if let Some(batch) = batch.filter(|_| load.is_high) {
                        tokio::time::sleep(pause_after(batch)).await;
                    }
                }
            }
        }
    }

    fn has_tombstones(&self, partition: PartitionId, now: u64) -> bool {
        let surveys = self.surveys.lock();
        surveys.get(&partition).and_then(|survey| survey.tombstones_from_ms).is_some_and(|from| from <= now)
    }

    /// Whether a partition may be purged: it has no transition, all owners are synced, and this node has durably
    /// adopted its epoch.
    fn is_at_rest(&self, view: &View, partition: PartitionId) -> bool {
        let assignment = view.assignment(partition);
        let adopted = self.cluster.marks.read(|marks| marks.adopted);
        let synced = assignment.now.owners.iter().all(|owner| assignment.now.is_synced(*owner));
        self.cluster.is_serving() && assignment.next.is_none() && synced && adopted >= assignment.epoch
    }

    /// Purges one batch of tombstones, if this node is the first owner and all members are up. Returns its size.
    async fn purge(self: &Arc<Self>, partition: PartitionId) -> Option<usize> {
        let view = self.control.view();
        let me = self.cluster.who.node;
        let members: BTreeSet<NodeId> =
            view.state.members.keys().copied().filter(|node| view.state.member(*node).is_some()).collect();
        let live = self.cluster.live();
        // Just after a start, no tombstone counts as due.
        let begins = view.assignment(partition).now.owners.first() == Some(&me) && !memory().just_begun;
        if !begins || !self.is_at_rest(&view, partition) || !members.iter().all(|node| live.contains(node)) {
            return None;
        }
        let (tombstones, highest) = self.tombstones(&view, partition).await.ok()?;
        let batch = tombstones.len();
        if tombstones.is_empty() {
            // The next scan may be minutes away. It finds the tombstones that are not due yet.
            let changed = self.store.changed(partition);
            if let Some(outdated) = self.surveys.lock().get_mut(&partition).filter(|survey| survey.as_of < changed) {
                outdated.tombstones_from_ms = None;
            }
            return Some(0);
        }
        let others = members.into_iter().filter(|node| *node != me).collect();
        let floor = self.store.floor(partition).saturating_add(1);
        let mut core = Purge::begin(others, floor, tombstones, now_ms());
        let mut waits: FuturesUnordered<Waiting<PurgeAnswer>> = FuturesUnordered::new();
        while !core.has_ended() {
            if let Some(effect) = core.poll_effect() {
                if let Effect::Raise { floor } = effect {
                    match self.agree(partition, floor, highest).await {
                        true => core.raised(now_ms()),
                        false => core.refused(),
                    }
                } else {
                    self.perform(&view, partition, effect, &mut waits).await;
                }
                continue;
            }
            let rest = Duration::from_millis(core.poll_timeout().saturating_sub(now_ms()));
            tokio::select! {
                Some(heard) = waits.next(), if !waits.is_empty() => match heard {
                    PurgeAnswer::Agreed(from, agreed) => core.agreed(from, &agreed, now_ms()),
                    PurgeAnswer::Removed(from) => core.removed(from),
                    PurgeAnswer::Refused => core.refused(),
                    PurgeAnswer::Silent => {}
                },
                () = tokio::time::sleep(rest) => core.handle_timeout(now_ms()),
            }
        }
        Some(batch)
    }

    async fn perform(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        effect: Effect<IndexKey>,
        waits: &mut FuturesUnordered<Waiting<PurgeAnswer>>,
    ) {
        let named =
            |tombstones: Tombstones| tombstones.iter().map(|(key, print)| (WireKey::from(key), *print)).collect();
        match effect {
            Effect::Ask { to, floor, tombstones } => {
                waits.push(self.ask_about(
                    view,
                    partition,
                    to,
                    Request::Tombstones { partition, floor, tombstones: named(tombstones) },
                ));
            }
            Effect::Raise { .. } => {}
            Effect::Remove { tombstones } => {
                if let Err(error) = self.remove_tombstones(&tombstones).await {
                    tracing::warn!(%partition, %error, "tombstones could not be removed; they go another time");
                }
            }
            Effect::Tell { to, floor, tombstones } => {
                waits.push(self.ask_about(
                    view,
                    partition,
                    to,
                    Request::Purge { partition, floor, tombstones: named(tombstones) },
                ));
            }
        }
    }

    fn ask_about(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        to: NodeId,
        request: Request,
    ) -> Waiting<PurgeAnswer> {
        let body = self.keys.question(view, partition, purge::ANSWER_MS, request);
        let answer = self.cluster.ask(to, Lane::Bulk, body, Duration::from_millis(purge::ANSWER_MS));
        let this = self.clone();
        Box::pin(async move {
            let Ok(answer) = answer.await else { return PurgeAnswer::Silent };
            match answer.response {
                Response::Agreed(agreed) => PurgeAnswer::Agreed(to, agreed),
                Response::Removed => PurgeAnswer::Removed(to),
                Response::Held { .. }
                | Response::Digest(_)
                | Response::Object(_)
                | Response::Received
                | Response::Refused(_)
                | Response::Objects { .. }
                | Response::Digests { .. }
                | Response::Where(_)
                | Response::Rows { .. }
                | Response::Roots(_)
                | Response::Leaves(_)
                | Response::Remembered(_)
                | Response::Diagnosis(_)
                | Response::Merged(_)
                | Response::Changes(_)
                | Response::Lease(_)
                | Response::Sink(_)
                | Response::Votes(_)
                | Response::Decided(_)
                | Response::Contexts(_)
                | Response::Called(_)
                | Response::Queue(_)
                | Response::Index(_)
                | Response::Task(_) => {
                    // The next attempt needs a higher floor than any failed one.
                    this.store.raise_floor(partition, answer.floor);
                    PurgeAnswer::Refused
                }
            }
        })
    }

    /// A batch of the tombstones that this node could purge, and the highest stamp among them.
    async fn tombstones(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
    ) -> Result<(Tombstones, Option<Stamp>), NodeError> {
        let assignment = view.assignment(partition);
        let me = self.cluster.who.node;
        let this = self.clone();
        let mine = view.state.buckets.values().filter(|bucket| assignment.is_owner(me, bucket.numbers));
        let walk = Walk { partition, buckets: mine.map(|bucket| bucket.id).collect(), after: None };
        worker::block("looking for tombstones", move || {
            this.keys.wait_for_whole_index()?;
            let mut tombstones = Vec::new();
            let mut highest = None;
            let time = this.clock.time_to_remove();
            let unsent = (this.unsent)(partition);
            let view = this.control.view();
            walk.visit(&this.store, &mut |key, object| {
                let is_needed = || unsent.contains(key) || view.tombstone_kept_ms(key, &object, time) > 0;
                if purge::may_go(&object, memory(), time) && !is_needed() {
                    tombstones.push((key.clone(), object.fingerprint()));
                    highest = highest.max(object.top().map(|(stamp, _)| stamp));
                }
                if tombstones.len() < TOMBSTONES_AT_ONCE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            if !tombstones.is_empty() {
                // Once more: a tombstone may have come during the walk.
                let unsent = (this.unsent)(partition);
                tombstones.retain(|(key, _)| !unsent.contains(key));
            }
            Ok((tombstones, highest))
        })
        .await
    }

    /// Durably raises the floor.
    async fn agree(&self, partition: PartitionId, floor: u64, highest: Option<Stamp>) -> bool {
        // From here on, a merge that was read under a lower floor cannot store a missing key.
        if !self.store.agree_to_floor(partition, floor) {
            return false;
        }
        self.store.raise_purged(partition, highest);
        let purged = self.store.purged(partition);
        let noted = self.cluster.change_marks(move |marks| {
            let known = marks.floors.entry(partition).or_default();
            *known = floor.max(*known);
            marks.purged.extend(purged.map(|stamp| (partition, stamp)));
        });
        noted.await.is_ok()
    }

    /// Answers which of these tombstones this member agrees to purge. It checks them first, then raises the floor.
    pub async fn tell_agreed(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    ) -> Response {
        if !self.is_at_rest(view, partition) || tombstones.len() > TOMBSTONES_AT_ONCE || floor == u64::MAX {
            return Response::Refused(Why::NotYet);
        }
        let assignment = view.assignment(partition);
        let me = self.cluster.who.node;
        let mut owned = Vec::with_capacity(tombstones.len());
        for (key, print) in tombstones {
            let Some(key) = key.get().filter(|key| key.partition() == partition) else {
                return Response::Refused(Why::NotYet);
            };
            let known = view.bucket(key.bucket());
            owned.push((key, print, known.is_some_and(|known| assignment.is_owner(me, known.numbers))));
        }
        let this = self.clone();
        let looked = worker::block("looking at tombstones", move || {
            let agrees = |(key, print, owned): &(IndexKey, u64, bool)| this.agrees(key, *print, *owned);
            let stamps = owned.iter().filter_map(|(key, ..)| this.store.newest(key).ok()??.top());
            let highest = stamps.map(|(stamp, _)| stamp).max();
            let agreed: Vec<bool> = owned.iter().map(agrees).collect();
            // Afterwards, so that it has the entry of every tombstone that was seen.
            let unsent = (this.unsent)(partition);
            Ok((owned.iter().zip(agreed).map(|((key, ..), agrees)| agrees && !unsent.contains(key)).collect(), highest))
        });
        let Ok((agreed, highest)) = looked.await else { return Response::Refused(Why::NotYet) };
        if self.agree(partition, floor, highest).await {
            Response::Agreed(agreed)
        } else {
            Response::Refused(Why::NotYet)
        }
    }

    /// An owner agrees if it durably holds the same tombstone and can drop it. Any other node agrees if it holds
    /// nothing.
    fn agrees(&self, key: &IndexKey, print: u64, owned: bool) -> bool {
        let store = &self.store;
        let Ok(newest) = store.newest(key) else { return false };
        match newest {
            Some(object) if owned => {
                store.holds(key, print) && purge::may_go(&object, memory(), self.clock.time_to_remove())
            }
            Some(_) => false,
            None => !owned,
        }
    }

    /// Removes tombstones on an owner, after all members have agreed.
    pub async fn tell_removed(&self, partition: PartitionId, floor: u64, tombstones: &[(WireKey, u64)]) -> Response {
        let named =
            |(key, print): &(WireKey, u64)| Some((key.get().filter(|key| key.partition() == partition)?, *print));
        let tombstones: Option<Tombstones> = tombstones.iter().map(named).collect();
        match tombstones
            .filter(|tombstones| tombstones.len() <= TOMBSTONES_AT_ONCE && self.store.floor(partition) >= floor)
        {
            Some(tombstones) if self.remove_tombstones(&tombstones).await.is_ok() => Response::Removed,
            Some(_) | None => Response::Refused(Why::NotYet),
        }
    }

    /// Durably removes the tombstones that are unchanged.
    async fn remove_tombstones(&self, tombstones: &Tombstones) -> Result<(), StoreError> {
        let mut pendings = Vec::new();
        for (key, print) in tombstones {
            pendings.extend(self.remove_one(key, *print).await?);
        }
        count(&self.counts.purged, pendings.len());
        for pending in pendings {
            pending.durable().await?;
        }
        Ok(())
    }

    async fn remove_one(
        &self,
        key: &IndexKey,
        print: u64,
    ) -> Result<Option<ringfort_store::partition::Pending>, StoreError> {
        loop {
            let removed = self.store.update(key, |held, _| {
                let is_it = held.is_some_and(|held| held.fingerprint() == print);
                if is_it { Decision::Remove(()) } else { Decision::Leave(()) }
            });
            match removed {
                Err(StoreError::Busy) if !self.stopping.has_begun() => tokio::time::sleep(HANDOFF_BUSY_PAUSE).await,
                removed => return Ok(removed?.0),
            }
        }
    }
}
