//! Drives `proto::cluster::purge` and answers the purge requests of peers. The first owner of a
//! partition starts a purge. No fallback is needed, because all members must be up anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringfort_base::time::{self, SteadyTime, WallTime};

use crate::cleanup::CleanupJob;
use crate::repair::{Repair, count};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_kv::mint::memory;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::purge;
use ringfort_proto::cluster::purge::sweep::{self, DueRow, Sweep};
use ringfort_proto::cluster::purge::{Purge, PurgeEffect};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Stamp;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{Request, Response, Why};
use ringfort_runtime::budget::Priority;
use ringfort_runtime::cluster::transport::{Lane, Waiting};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::into_peer_response;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::partition::skip_damaged;

const PURGE_TICK: Duration = Duration::from_secs(1);
/// On a slow disk a member checks only as many tombstones as it can in this time. The others stay
/// for the next sweep.
const CHECK_TIME_MAX: Duration = Duration::from_millis(purge::RESPONSE_TIMEOUT_MS / 2);
/// The most tombstones in one purge request. With the longest keys they take 512 KiB.
const TOMBSTONES_AT_ONCE: usize = 500;
/// A busy node pauses this long after a purge of very few tombstones, and not at all after a full
/// batch.
const BUSY_PAUSE_MS: usize = 2000;
const LOAD_SPAN: Duration = Duration::from_secs(3);

/// Whether the journal has lately taken more than 1,000 records a second.
#[derive(Default)]
struct JournalLoad {
    /// The journal's position and the time, when the current span began.
    since: Option<(u64, SteadyTime)>,
    is_high: bool,
}

impl JournalLoad {
    fn sample(&mut self, position: u64, now: SteadyTime) {
        let (before, began) = *self.since.get_or_insert((position, now));
        if now >= began + LOAD_SPAN {
            *self = Self {
                since: Some((position, now)),
                is_high: position.saturating_sub(before) > time::millis(now.since(began)),
            };
        }
    }
}

/// Returns how long a busy node pauses after a batch, so that its batches grow. Each purge syncs a
/// file on every member, whatever its size, and that delays the journal's syncs.
fn pause_after(batch: usize) -> Duration {
    Duration::from_millis(
        (BUSY_PAUSE_MS * TOMBSTONES_AT_ONCE.saturating_sub(batch) / TOMBSTONES_AT_ONCE) as u64,
    )
}

/// Keys with the fingerprints of their objects.
type Tombstones = Vec<(IndexKey, u64)>;

/// One page of the due index.
#[derive(Default)]
struct DuePage {
    rows: Vec<DueRow>,
    next: Option<DueRow>,
    /// The tombstones that this node could purge. `highest` is the highest stamp among them.
    tombstones: Tombstones,
    highest: Option<Stamp>,
}

enum PurgeResponse {
    Agreed(NodeId, Vec<bool>),
    Removed(NodeId),
    Refused(NodeId),
    Silent,
}

impl Repair {
    /// Whether this node may start a purge now: it is the first owner, and all members are up. Just
    /// after a start, no tombstone counts as due.
    fn leads_purges(&self, view: &View, partition: PartitionId) -> bool {
        view.assignment(partition).now.owners.first() == Some(&self.cluster.who.node)
            && !memory().has_just_started
            && self.is_at_rest(view, partition)
            && self.other_members(view).is_subset(&self.cluster.live())
    }

    fn other_members(&self, view: &View) -> BTreeSet<NodeId> {
        let me = self.cluster.who.node;
        view.state
            .members
            .keys()
            .copied()
            .filter(|node| view.state.member(*node).is_some() && *node != me)
            .collect()
    }

    /// Purges the next page of a sweep. Returns the number of proposed tombstones, or `None` if the
    /// page failed.
    async fn sweep_page(self: &Arc<Self>, sweep: &mut Sweep) -> Option<usize> {
        let partition = sweep.partition;
        let view = self.control.view();
        if !self.leads_purges(&view, partition) {
            return None;
        }

        let from = sweep.begin_page(SteadyTime::now().as_millis());
        let this = Arc::clone(self);
        let page = self
            .budget
            .run(Priority::Urgent, "looking for tombstones", move || {
                this.read_due(&from)
            })
            .await;
        let DuePage {
            mut rows,
            next,
            tombstones,
            highest,
        } = match page {
            Ok(page) => page,
            Err(error) => {
                tracing::debug!(%partition, %error, "the due index cannot be read now");
                return None;
            }
        };

        let batch = tombstones.len();
        let visited = rows.len();
        if batch > 0 {
            let purged = self.purge(&view, partition, tombstones, highest).await?;
            rows.retain(|row| !purged.contains(&row.key));
        }

        sweep.page_done(
            visited,
            &rows,
            next,
            WallTime::now().as_millis(),
            SteadyTime::now().as_millis(),
        );
        Some(batch)
    }

    /// Whether a partition may be purged: it has no transition, all owners are synced, and this
    /// node has durably adopted its epoch.
    fn is_at_rest(&self, view: &View, partition: PartitionId) -> bool {
        let assignment = view.assignment(partition);
        let adopted = self.cluster.marks.read(|marks| marks.adopted);
        let synced = assignment
            .now
            .owners
            .iter()
            .all(|owner| assignment.now.is_synced(*owner));
        self.cluster.is_serving()
            && assignment.next.is_none()
            && synced
            && adopted >= assignment.epoch
    }

    /// Runs one purge. Returns the keys that all members agreed to, or `None` if a member failed.
    async fn purge(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        tombstones: Tombstones,
        highest: Option<Stamp>,
    ) -> Option<BTreeSet<IndexKey>> {
        let floor = self.store.floor(partition).saturating_add(1);
        let mut core = Purge::begin(
            self.other_members(view),
            floor,
            tombstones,
            SteadyTime::now().as_millis(),
        );
        let mut responses: FuturesUnordered<Waiting<PurgeResponse>> = FuturesUnordered::new();
        let mut purged = None;
        let to_wire = |tombstones: Tombstones| {
            tombstones
                .iter()
                .map(|(key, fingerprint)| (WireKey::from(key), *fingerprint))
                .collect()
        };

        while !core.has_ended() {
            match core.poll_effect() {
                Some(PurgeEffect::RequestAgreement {
                    to,
                    floor,
                    tombstones,
                }) => {
                    let request = Request::Tombstones {
                        partition,
                        floor,
                        tombstones: to_wire(tombstones),
                    };
                    responses.push(self.send_purge_request(view, partition, to, request));
                }
                Some(PurgeEffect::Raise { floor }) => {
                    if self.raise_floor(partition, floor, highest).await {
                        core.raised(SteadyTime::now().as_millis());
                    } else {
                        core.refused();
                    }
                }
                Some(PurgeEffect::Remove { tombstones }) => match self
                    .remove_tombstones(&tombstones)
                    .await
                {
                    Ok(()) => purged = Some(tombstones.into_iter().map(|(key, _)| key).collect()),
                    Err(error) => {
                        tracing::warn!(%partition, %error, "tombstones could not be removed; they go another time");
                        ringfort_runtime::worker::record_error(&error);
                    }
                },
                Some(PurgeEffect::RequestRemoval {
                    to,
                    floor,
                    tombstones,
                }) => {
                    let request = Request::Purge {
                        partition,
                        floor,
                        tombstones: to_wire(tombstones),
                    };
                    responses.push(self.send_purge_request(view, partition, to, request));
                }
                None => {
                    let timeout = SteadyTime::from_millis(core.poll_timeout()).remaining();
                    tokio::select! {
                        Some(response) = responses.next(), if !responses.is_empty() => match response {
                            PurgeResponse::Agreed(from, agreed) => core.agreed(from, &agreed, SteadyTime::now().as_millis()),
                            PurgeResponse::Removed(from) => core.removed(from),
                            PurgeResponse::Refused(from) => core.refused_by(from),
                            PurgeResponse::Silent => {}
                        },
                        () = tokio::time::sleep(timeout) => core.handle_timeout(SteadyTime::now().as_millis()),
                    }
                }
            }
        }

        if purged.is_none() && core.keeps_all() {
            return Some(BTreeSet::new());
        }
        purged
    }

    fn send_purge_request(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        to: NodeId,
        request: Request,
    ) -> Waiting<PurgeResponse> {
        let body = self
            .keys
            .encode_request(view, partition, purge::RESPONSE_TIMEOUT_MS, request);
        let call = self.cluster.send_request(
            to,
            Lane::Bulk,
            body,
            Duration::from_millis(purge::RESPONSE_TIMEOUT_MS),
        );

        let this = self.clone();
        Box::pin(async move {
            let Ok(frame) = call.await else {
                return PurgeResponse::Silent;
            };
            match frame.response {
                Response::Agreed(agreed) => PurgeResponse::Agreed(to, agreed),
                Response::Removed => PurgeResponse::Removed(to),
                Response::Held { .. }
                | Response::Retired1(_)
                | Response::Object(_)
                | Response::Received
                | Response::Refused(_)
                | Response::Objects { .. }
                | Response::Digests { .. }
                | Response::Where(_)
                | Response::Rows { .. }
                | Response::Roots(_)
                | Response::Retired2(_)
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
                | Response::Trees(_)
                | Response::Index(_)
                | Response::Task(_) => {
                    // The next attempt needs a higher floor than any failed one.
                    this.store.raise_floor(partition, frame.floor);
                    PurgeResponse::Refused(to)
                }
            }
        })
    }

    /// Reads one page of the due index, and selects the tombstones that this node could purge.
    /// Blocks.
    fn read_due(&self, from: &DueRow) -> Result<DuePage, NodeError> {
        self.keys.wait_for_whole_index()?;
        let began = time::mono();
        let view = self.control.view();
        let time = self.clock.time_to_remove();
        let until_second = from.lane.due_until(WallTime::now().as_millis());

        let rows = self
            .store
            .due_rows(from, until_second, TOMBSTONES_AT_ONCE)?;
        self.store
            .enlarge_cache_for_purge(from.key.partition(), rows.len());

        let mut page = DuePage::default();
        for row in rows {
            let is_slow = !page.rows.is_empty() && began.elapsed() >= CHECK_TIME_MAX / 2;
            if row.second > until_second || page.rows.len() >= TOMBSTONES_AT_ONCE || is_slow {
                page.next = Some(row);
                break;
            }

            // A damaged object raises its own alarm, and stays.
            if let Some(object) = skip_damaged(self.store.due_object(&row))?
                && let Some(bucket) = view.bucket(row.key.bucket())
                && !(bucket.kind.is_strong()
                    && purge::may_have_a_proposer(&object, WallTime::now().as_millis()))
                && purge::may_purge(&object, memory(), time)
                && view.tombstone_kept_ms(&row.key, &object, time) == 0
            {
                page.tombstones
                    .push((row.key.clone(), object.fingerprint()));
                page.highest = page.highest.max(object.highest_stamp());
            }
            page.rows.push(row);
        }

        if !page.tombstones.is_empty() {
            // The unsent changes are read after the tombstones, so that they include the log entry
            // of every tombstone that was read.
            let unsent = (self.unsent)(from.key.partition());
            page.tombstones.retain(|(key, _)| !unsent.contains(key));
        }
        Ok(page)
    }

    /// Durably raises the purge floor and the purge stamp of a partition. Returns whether that
    /// succeeded.
    async fn raise_floor(
        &self,
        partition: PartitionId,
        floor: u64,
        highest: Option<Stamp>,
    ) -> bool {
        // From here on, a merge that was read under a lower floor cannot store a missing key.
        if !self.store.agree_to_floor(partition, floor) {
            return false;
        }

        self.store.raise_purged(partition, highest);
        let purged = self.store.purged(partition);
        let saved = self.cluster.change_marks(move |marks| {
            let known = marks.floors.entry(partition).or_default();
            *known = floor.max(*known);
            marks.purged.extend(purged.map(|stamp| (partition, stamp)));
        });
        saved.await.is_ok()
    }

    /// Responds with which of these tombstones this member agrees to purge. It checks them first,
    /// and then raises the floor.
    pub async fn handle_purge_proposal(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    ) -> Response {
        // Just after a start this node would keep them all. A refusal costs no sync, and is retried
        // sooner.
        let is_ready = self.is_at_rest(view, partition) && !memory().has_just_started;
        if !is_ready || tombstones.len() > TOMBSTONES_AT_ONCE || floor == u64::MAX {
            return Response::Refused(Why::NotYet);
        }

        let assignment = view.assignment(partition);
        let me = self.cluster.who.node;
        let mut proposed = Vec::with_capacity(tombstones.len());
        for (key, fingerprint) in tombstones {
            let Some(key) = key.get().filter(|key| key.partition() == partition) else {
                return Response::Refused(Why::NotYet);
            };
            let is_owned = view
                .bucket(key.bucket())
                .is_some_and(|bucket| assignment.is_owner(me, bucket.numbers));
            proposed.push((key, fingerprint, is_owned));
        }

        let this = self.clone();
        let checked = self
            .budget
            .run_now(Priority::Urgent, "looking at tombstones", move || {
                Ok(this.check_tombstones(partition, &proposed))
            });
        let (agreed, highest) = match checked.await {
            Ok(checked) => checked,
            Err(error) => return into_peer_response(Err(error)),
        };

        if self.raise_floor(partition, floor, highest).await {
            Response::Agreed(agreed)
        } else {
            Response::Refused(Why::NotYet)
        }
    }

    /// Decides for each tombstone whether this node agrees to purge it. Each comes as its key, its
    /// fingerprint and whether this node owns it. Also returns the highest stamp that
    /// [`Self::agrees_to_purge`] found. Blocks.
    fn check_tombstones(
        &self,
        partition: PartitionId,
        tombstones: &[(IndexKey, u64, bool)],
    ) -> (Vec<bool>, Option<Stamp>) {
        self.store
            .enlarge_cache_for_purge(partition, tombstones.len());

        let began = time::mono();
        let mut highest = None;
        let mut agreed = Vec::with_capacity(tombstones.len());
        for (key, fingerprint, is_owned) in tombstones {
            if began.elapsed() >= CHECK_TIME_MAX {
                break;
            }
            agreed.push(self.agrees_to_purge(key, *fingerprint, *is_owned, &mut highest));
        }
        agreed.resize(tombstones.len(), false);

        // The unsent changes are read after the tombstones, so that they include the log entry of
        // every tombstone that was read.
        let unsent = (self.unsent)(partition);
        let agreed = tombstones
            .iter()
            .zip(agreed)
            .map(|((key, ..), agrees)| agrees && !unsent.contains(key))
            .collect();
        (agreed, highest)
    }

    /// An owner agrees if it durably holds the same tombstone and can drop it. Any other node
    /// agrees if it holds nothing. Raises `highest` to the stamp of a tombstone that it agrees to.
    fn agrees_to_purge(
        &self,
        key: &IndexKey,
        fingerprint: u64,
        is_owned: bool,
        highest: &mut Option<Stamp>,
    ) -> bool {
        let store = &self.store;
        let Ok(newest) = store.newest(key) else {
            return false;
        };
        match newest {
            Some(object) if is_owned => {
                let agrees = store.holds(key, fingerprint)
                    && purge::may_purge(&object, memory(), self.clock.time_to_remove());
                if agrees {
                    *highest = object.highest_stamp().max(*highest);
                }
                agrees
            }
            Some(_) => false,
            None => !is_owned,
        }
    }

    /// Removes tombstones on an owner, after all members have agreed.
    pub async fn handle_purge_commit(
        &self,
        partition: PartitionId,
        floor: u64,
        tombstones: &[(WireKey, u64)],
    ) -> Response {
        let parse = |(key, fingerprint): &(WireKey, u64)| {
            let key = key.get()?;
            (key.partition() == partition).then_some((key, *fingerprint))
        };
        let tombstones: Option<Tombstones> = tombstones.iter().map(parse).collect();
        let Some(tombstones) = tombstones else {
            return Response::Refused(Why::NotYet);
        };
        if tombstones.len() > TOMBSTONES_AT_ONCE || self.store.floor(partition) < floor {
            return Response::Refused(Why::NotYet);
        }

        match self.remove_tombstones(&tombstones).await {
            Ok(()) => Response::Removed,
            Err(_) => Response::Refused(Why::NotYet),
        }
    }

    /// Durably removes the tombstones that are unchanged.
    async fn remove_tombstones(&self, tombstones: &Tombstones) -> Result<(), NodeError> {
        let agreed: BTreeMap<IndexKey, u64> = tombstones.iter().cloned().collect();
        let keys = agreed.keys().cloned().collect();
        let removed = self.handoff.remove_keys(keys, move |key, held| {
            agreed.get(key) == Some(&held.fingerprint())
        });
        count(&self.counts.purged, removed.await?);
        Ok(())
    }
}

#[derive(Default)]
pub struct Purges {
    sweeps: Vec<Sweep>,
    load: JournalLoad,
}

impl Worker<Purges> for Repair {
    const NAME: &str = "tombstones";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, purges: &mut Purges) -> Wake {
        let Purges { sweeps, load } = purges;
        if sweeps.is_empty() {
            let lanes = |partition| sweep::Lane::ALL.map(|lane| Sweep::new(partition, lane));
            sweeps.extend(PartitionId::all().flat_map(lanes));
        }
        let failures = &self.handoff.cleanup_failures;

        load.sample(self.store.journal().durable(), SteadyTime::now());
        let view = self.control.view();
        let wall_ms = WallTime::now().as_millis();
        let steady_ms = SteadyTime::now().as_millis();
        let is_space_short = self.store.is_short_of_space()
            || self
                .cluster
                .live()
                .into_iter()
                .any(|node| self.cluster.has_alarm(node, Code::DiskFull));

        // Each lane gets one page per iteration, so a backlog in one lane delays no other.
        let mut has_worked = false;
        for sweep in sweeps {
            sweep.include(
                self.store
                    .summaries()
                    .due()
                    .take_earliest(sweep.partition, sweep.lane),
            );
            if is_space_short {
                sweep.hurry(steady_ms);
            }
            if !sweep.is_due(wall_ms, steady_ms) {
                continue;
            }

            // A purge that waits for an absent member does not count as failing, because that
            // member has its own alarm.
            let job = CleanupJob::Purge(sweep.partition, sweep.lane);
            if !self.leads_purges(&view, sweep.partition) {
                failures.clear(job);
                continue;
            }

            has_worked = true;
            let Some(batch) = self.sweep_page(sweep).await else {
                sweep.page_failed(SteadyTime::now().as_millis());
                failures.record(job, SteadyTime::now());
                continue;
            };
            failures.clear(job);

            load.sample(self.store.journal().durable(), SteadyTime::now());
            if batch > 0 && load.is_high {
                tokio::time::sleep(pause_after(batch)).await;
            }
        }

        if has_worked {
            Wake::Now
        } else {
            Wake::Tick(PURGE_TICK)
        }
    }
}
