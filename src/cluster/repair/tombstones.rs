//! Purges tombstones, the markers of deleted and expired keys, by driving the state machine
//! `proto::cluster::purge`. It also answers the purge requests of peers. The first owner of a
//! partition starts its purges. No other owner takes over if that node is down, because a purge
//! requires all members to be up anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringfort_base::time::{self, SteadyTime, WallTime};

use crate::cleanup::CleanupJob;
use crate::repair::{Repair, add_count};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_kv::mint::op_expiry_clock;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::purge;
use ringfort_proto::cluster::purge::sweep::{self, DueRow, Sweep};
use ringfort_proto::cluster::purge::{Purge, PurgeEffect};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Stamp;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{RefusalReason, Request, Response};
use ringfort_runtime::budget::Priority;
use ringfort_runtime::cluster::transport::{BoxedFuture, Lane};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::into_peer_response;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_store::partition::skip_damaged;

const PURGE_TICK: Duration = Duration::from_secs(1);
/// The time limit for checking the tombstones of one purge request. On a slow disk, the unchecked
/// tombstones stay for the next sweep (scan for tombstones).
const CHECK_TIME_MAX: Duration = Duration::from_millis(purge::RESPONSE_TIMEOUT_MS / 2);
/// The most tombstones in one purge request. With the longest keys they take 512 KiB.
const BATCH_LEN_MAX: usize = 500;
/// The longest pause of a busy node after a purge. The pause shrinks as the batch grows, and is
/// zero after a full batch.
const BUSY_PAUSE_MS: usize = 2000;
const JOURNAL_LOAD_WINDOW: Duration = Duration::from_secs(3);

/// Whether the journal has recently received more than 1,000 records per second.
#[derive(Default)]
struct JournalLoad {
    /// The journal's position and the time, when the current measurement began.
    window_start: Option<(u64, SteadyTime)>,
    is_high: bool,
}

impl JournalLoad {
    fn sample(&mut self, position: u64, now: SteadyTime) {
        let (start_position, began) = *self.window_start.get_or_insert((position, now));
        if now >= began + JOURNAL_LOAD_WINDOW {
            *self = Self {
                window_start: Some((position, now)),
                is_high: position.saturating_sub(start_position) > time::millis(now.since(began)),
            };
        }
    }
}

/// Returns how long a busy node pauses after a batch, so that the next batches are larger. Each
/// purge syncs a file on every member, whatever the size of the batch, and that delays the
/// journal's syncs.
fn pause_after_batch(batch_len: usize) -> Duration {
    Duration::from_millis(
        (BUSY_PAUSE_MS * BATCH_LEN_MAX.saturating_sub(batch_len) / BATCH_LEN_MAX) as u64,
    )
}

/// Keys with the fingerprints of their objects.
type Tombstones = Vec<(IndexKey, u64)>;

/// One page of the expiry index (`due` in the store), which lists tombstones and expiring objects
/// by the time at which they may be purged.
#[derive(Default)]
struct ExpiryPage {
    rows: Vec<DueRow>,
    next: Option<DueRow>,
    /// The tombstones in `rows` that this node is willing to purge.
    tombstones: Tombstones,
    /// The highest hybrid logical clock (HLC) timestamp in `tombstones`.
    highest_timestamp: Option<Stamp>,
}

enum PurgeResponse {
    Agreed(NodeId, Vec<bool>),
    Removed(NodeId),
    Refused(NodeId),
    Silent,
}

impl Repair {
    /// Whether this node may start a purge now: it is the first owner, and all members are up. A
    /// node that has only just started purges nothing.
    fn may_start_purge(&self, view: &View, partition: PartitionId) -> bool {
        view.assignment(partition).current.owners.first() == Some(&self.cluster.identity.node)
            && !op_expiry_clock().has_just_started
            && self.is_purgeable(view, partition)
            && self
                .other_members(view)
                .is_subset(&self.cluster.live_nodes())
    }

    fn other_members(&self, view: &View) -> BTreeSet<NodeId> {
        let me = self.cluster.identity.node;
        view.state
            .members
            .keys()
            .copied()
            .filter(|node| view.state.member(*node).is_some() && *node != me)
            .collect()
    }

    /// Purges the next page of a sweep over the expiry index. Returns the number of tombstones that
    /// it proposed to purge, or `None` if the page failed.
    async fn sweep_page(self: &Arc<Self>, sweep: &mut Sweep) -> Option<usize> {
        let partition = sweep.partition;
        let view = self.control.view();
        if !self.may_start_purge(&view, partition) {
            return None;
        }

        let from = sweep.begin_page(SteadyTime::now().as_millis());
        let this = Arc::clone(self);
        let page = self
            .budget
            .run(Priority::Urgent, "looking for tombstones", move || {
                this.read_expiry_page(&from)
            })
            .await;
        let ExpiryPage {
            mut rows,
            next,
            tombstones,
            highest_timestamp,
        } = match page {
            Ok(page) => page,
            Err(error) => {
                tracing::debug!(%partition, %error, "the due index cannot be read now");
                return None;
            }
        };

        let batch_len = tombstones.len();
        let visited_rows = rows.len();
        if batch_len > 0 {
            let purged_keys = self
                .purge(&view, partition, tombstones, highest_timestamp)
                .await?;
            rows.retain(|row| !purged_keys.contains(&row.key));
        }

        sweep.page_done(
            visited_rows,
            &rows,
            next,
            WallTime::now().as_millis(),
            SteadyTime::now().as_millis(),
        );
        Some(batch_len)
    }

    /// Whether a partition may be purged: its owners are not changing, all of them have its data,
    /// and this node has durably adopted the layout version in which it last changed.
    fn is_purgeable(&self, view: &View, partition: PartitionId) -> bool {
        let assignment = view.assignment(partition);
        let adopted_version = self
            .cluster
            .ring_state
            .read(|ring_state| ring_state.adopted_layout_version);
        let are_all_owners_synced = assignment
            .current
            .owners
            .iter()
            .all(|owner| assignment.current.is_synced(*owner));
        self.cluster.is_serving()
            && assignment.next.is_none()
            && are_all_owners_synced
            && adopted_version >= assignment.epoch
    }

    /// Runs one purge. Returns the keys that all members agreed to, or `None` if a member failed.
    async fn purge(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        tombstones: Tombstones,
        highest_timestamp: Option<Stamp>,
    ) -> Option<BTreeSet<IndexKey>> {
        let floor = self.store.purge_floor(partition).saturating_add(1);
        let mut state_machine = Purge::begin(
            self.other_members(view),
            floor,
            tombstones,
            SteadyTime::now().as_millis(),
        );
        let mut responses: FuturesUnordered<BoxedFuture<PurgeResponse>> = FuturesUnordered::new();
        let mut purged_keys = None;
        let to_wire = |tombstones: Tombstones| {
            tombstones
                .iter()
                .map(|(key, fingerprint)| (WireKey::from(key), *fingerprint))
                .collect()
        };

        while !state_machine.has_ended() {
            match state_machine.poll_effect() {
                Some(PurgeEffect::RequestAgreement {
                    to,
                    floor,
                    tombstones,
                }) => {
                    let request = Request::CheckTombstones {
                        partition,
                        floor,
                        tombstones: to_wire(tombstones),
                    };
                    responses.push(self.send_purge_request(view, partition, to, request));
                }
                Some(PurgeEffect::RaiseFloor { floor }) => {
                    if self.raise_floor(partition, floor, highest_timestamp).await {
                        state_machine.handle_floor_raised(SteadyTime::now().as_millis());
                    } else {
                        state_machine.abort();
                    }
                }
                Some(PurgeEffect::Remove { tombstones }) => {
                    match self.remove_tombstones(&tombstones).await {
                        Ok(()) => {
                            purged_keys = Some(tombstones.into_iter().map(|(key, _)| key).collect())
                        }
                        Err(error) => {
                            tracing::warn!(%partition, %error, "tombstones could not be removed; they go another time");
                            ringfort_runtime::worker::record_error(&error);
                        }
                    }
                }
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
                    let timeout = SteadyTime::from_millis(state_machine.poll_timeout()).remaining();
                    tokio::select! {
                        Some(response) = responses.next(), if !responses.is_empty() => match response {
                            PurgeResponse::Agreed(from, agreed) => state_machine.handle_agreement(from, &agreed, SteadyTime::now().as_millis()),
                            PurgeResponse::Removed(from) => state_machine.handle_removed(from),
                            PurgeResponse::Refused(from) => state_machine.handle_refusal(from),
                            PurgeResponse::Silent => {}
                        },
                        () = tokio::time::sleep(timeout) => state_machine.handle_timeout(SteadyTime::now().as_millis()),
                    }
                }
            }
        }

        if purged_keys.is_none() && state_machine.has_nothing_to_purge() {
            return Some(BTreeSet::new());
        }
        purged_keys
    }

    fn send_purge_request(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        to: NodeId,
        request: Request,
    ) -> BoxedFuture<PurgeResponse> {
        let body = self
            .kv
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
                Response::Purgeable(agreed) => PurgeResponse::Agreed(to, agreed),
                Response::Purged => PurgeResponse::Removed(to),
                Response::Stored { .. }
                | Response::Retired1(_)
                | Response::Object(_)
                | Response::Received
                | Response::Refused(_)
                | Response::Objects { .. }
                | Response::Digests { .. }
                | Response::ReplicaSummary(_)
                | Response::Rows { .. }
                | Response::MerkleRoots(_)
                | Response::Retired2(_)
                | Response::LastSeenPositions(_)
                | Response::Diagnosis(_)
                | Response::Merged(_)
                | Response::Changes(_)
                | Response::Lease(_)
                | Response::Sink(_)
                | Response::Paxos(_)
                | Response::Decided(_)
                | Response::Contexts(_)
                | Response::CallResult(_)
                | Response::Queue(_)
                | Response::MerkleTrees(_)
                | Response::Index(_)
                | Response::Task(_) => {
                    // The peer may have refused because its purge floor (see `raise_floor`) is
                    // higher. Adopt that floor, so that the next attempt proposes a higher one.
                    this.store.raise_purge_floor(partition, frame.purge_floor);
                    PurgeResponse::Refused(to)
                }
            }
        })
    }

    /// Reads one page of the expiry index, and selects the tombstones that this node could purge.
    /// May block on disk I/O.
    fn read_expiry_page(&self, from: &DueRow) -> Result<ExpiryPage, NodeError> {
        self.kv.wait_for_index_to_catch_up()?;
        let began = time::mono();
        let view = self.control.view();
        let removal_time = self.clock.time_for_removal();
        let until_second = from.lane.last_due_second(WallTime::now().as_millis());

        let rows = self.store.due_rows(from, until_second, BATCH_LEN_MAX)?;
        self.store
            .enlarge_cache_for_purge(from.key.partition(), rows.len());

        let mut page = ExpiryPage::default();
        for row in rows {
            let is_slow = !page.rows.is_empty() && began.elapsed() >= CHECK_TIME_MAX / 2;
            if row.due_second > until_second || page.rows.len() >= BATCH_LEN_MAX || is_slow {
                page.next = Some(row);
                break;
            }

            // A damaged object is not purged. The damage raises its own alarm.
            if let Some(object) = skip_damaged(self.store.due_object(&row))?
                && let Some(bucket) = view.bucket_info(row.key.bucket())
                && !(bucket.kind.is_strong()
                    && purge::may_have_running_proposal(&object, WallTime::now().as_millis()))
                && purge::may_purge(&object, op_expiry_clock(), removal_time)
                && view.tombstone_retention_left_ms(&row.key, &object, removal_time) == 0
            {
                page.tombstones
                    .push((row.key.clone(), object.fingerprint()));
                page.highest_timestamp = page.highest_timestamp.max(object.highest_stamp());
            }
            page.rows.push(row);
        }

        if !page.tombstones.is_empty() {
            // A tombstone must stay until a linked cluster has received it. The unsent changes are
            // read after the tombstones, so that they include the change of each tombstone here.
            let unsent = (self.find_unsent)(from.key.partition());
            page.tombstones.retain(|(key, _)| !unsent.contains(key));
        }
        Ok(page)
    }

    /// Durably raises a partition's purge floor and its highest purged timestamp. Returns whether
    /// that succeeded. The purge floor is a counter that rises with each purge. Every object sent
    /// between nodes carries its sender's floor, so a lower floor reveals a copy that was read
    /// before this purge.
    async fn raise_floor(
        &self,
        partition: PartitionId,
        floor: u64,
        highest_timestamp: Option<Stamp>,
    ) -> bool {
        // From here on, a copy that was read under a lower floor cannot bring back a purged key.
        if !self.store.agree_to_purge_floor(partition, floor) {
            return false;
        }

        self.store
            .raise_highest_purged(partition, highest_timestamp);
        let highest_purged = self.store.highest_purged(partition);
        let save = self.cluster.change_ring_state(move |ring_state| {
            let saved_floor = ring_state.purge_floors.entry(partition).or_default();
            *saved_floor = floor.max(*saved_floor);
            ring_state
                .highest_purged_timestamps
                .extend(highest_purged.map(|timestamp| (partition, timestamp)));
        });
        save.await.is_ok()
    }

    /// Responds with which of these tombstones this member agrees to purge. It checks them first,
    /// and then raises the purge floor.
    pub async fn handle_purge_proposal(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    ) -> Response {
        // A node that has only just started would agree to no tombstone. Refusing the request
        // instead costs no disk sync, and is retried sooner.
        let is_ready = self.is_purgeable(view, partition) && !op_expiry_clock().has_just_started;
        if !is_ready || tombstones.len() > BATCH_LEN_MAX || floor == u64::MAX {
            return Response::Refused(RefusalReason::Unavailable);
        }

        let assignment = view.assignment(partition);
        let me = self.cluster.identity.node;
        let mut proposed = Vec::with_capacity(tombstones.len());
        for (key, fingerprint) in tombstones {
            let Some(key) = key
                .to_index_key()
                .filter(|key| key.partition() == partition)
            else {
                return Response::Refused(RefusalReason::Unavailable);
            };
            let is_owned = view
                .bucket_info(key.bucket())
                .is_some_and(|bucket| assignment.is_owner(me, bucket.replication));
            proposed.push((key, fingerprint, is_owned));
        }

        let this = self.clone();
        let checked = self
            .budget
            .run_now(Priority::Urgent, "looking at tombstones", move || {
                Ok(this.check_tombstones(partition, &proposed))
            });
        let (agreed, highest_timestamp) = match checked.await {
            Ok(checked) => checked,
            Err(error) => return into_peer_response(Err(error)),
        };

        if self.raise_floor(partition, floor, highest_timestamp).await {
            Response::Purgeable(agreed)
        } else {
            Response::Refused(RefusalReason::Unavailable)
        }
    }

    /// Decides for each tombstone whether this node agrees to purge it. Each tuple has the key, the
    /// fingerprint and whether this node owns the key. Also returns the highest timestamp among the
    /// tombstones that [`Self::agrees_to_purge`] accepted. May block on disk I/O.
    fn check_tombstones(
        &self,
        partition: PartitionId,
        tombstones: &[(IndexKey, u64, bool)],
    ) -> (Vec<bool>, Option<Stamp>) {
        self.store
            .enlarge_cache_for_purge(partition, tombstones.len());

        let began = time::mono();
        let mut highest_timestamp = None;
        let mut agreed = Vec::with_capacity(tombstones.len());
        for (key, fingerprint, is_owned) in tombstones {
            if began.elapsed() >= CHECK_TIME_MAX {
                break;
            }
            agreed.push(self.agrees_to_purge(key, *fingerprint, *is_owned, &mut highest_timestamp));
        }
        agreed.resize(tombstones.len(), false);

        // A tombstone must stay until a linked cluster has received it. The unsent changes are read
        // after the tombstones, so that they include the change of each tombstone here.
        let unsent = (self.find_unsent)(partition);
        let agreed = tombstones
            .iter()
            .zip(agreed)
            .map(|((key, ..), agrees)| agrees && !unsent.contains(key))
            .collect();
        (agreed, highest_timestamp)
    }

    /// An owner agrees if it durably holds the same tombstone and can drop it. Any other node
    /// agrees if it holds nothing under the key. Raises `highest_timestamp` to the timestamp of a
    /// tombstone that it agrees to.
    fn agrees_to_purge(
        &self,
        key: &IndexKey,
        fingerprint: u64,
        is_owned: bool,
        highest_timestamp: &mut Option<Stamp>,
    ) -> bool {
        let store = &self.store;
        let Ok(newest) = store.read_newest(key) else {
            return false;
        };
        match newest {
            Some(object) if is_owned => {
                let agrees = store.has_durable_fingerprint(key, fingerprint)
                    && purge::may_purge(&object, op_expiry_clock(), self.clock.time_for_removal());
                if agrees {
                    *highest_timestamp = object.highest_stamp().max(*highest_timestamp);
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
            let key = key.to_index_key()?;
            (key.partition() == partition).then_some((key, *fingerprint))
        };
        let tombstones: Option<Tombstones> = tombstones.iter().map(parse).collect();
        let Some(tombstones) = tombstones else {
            return Response::Refused(RefusalReason::Unavailable);
        };
        if tombstones.len() > BATCH_LEN_MAX || self.store.purge_floor(partition) < floor {
            return Response::Refused(RefusalReason::Unavailable);
        }

        match self.remove_tombstones(&tombstones).await {
            Ok(()) => Response::Purged,
            Err(_) => Response::Refused(RefusalReason::Unavailable),
        }
    }

    /// Durably removes the tombstones that still have these fingerprints.
    async fn remove_tombstones(&self, tombstones: &Tombstones) -> Result<(), NodeError> {
        let agreed: BTreeMap<IndexKey, u64> = tombstones.iter().cloned().collect();
        let keys = agreed.keys().cloned().collect();
        let removed = self.handoff.remove_keys(keys, move |key, object| {
            agreed.get(key) == Some(&object.fingerprint())
        });
        add_count(&self.counts.purged_tombstones, removed.await?);
        Ok(())
    }
}

#[derive(Default)]
pub struct PurgeTaskState {
    sweeps: Vec<Sweep>,
    load: JournalLoad,
}

impl Worker<PurgeTaskState> for Repair {
    const NAME: &str = "tombstones";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, purges: &mut PurgeTaskState) -> Wake {
        let PurgeTaskState { sweeps, load } = purges;
        if sweeps.is_empty() {
            let sweeps_of =
                |partition| sweep::PurgeLane::ALL.map(|lane| Sweep::new(partition, lane));
            sweeps.extend(PartitionId::all().flat_map(sweeps_of));
        }
        let failures = &self.handoff.cleanup_failures;

        load.sample(self.store.journal().durable_sequence(), SteadyTime::now());
        let view = self.control.view();
        let wall_ms = WallTime::now().as_millis();
        let steady_ms = SteadyTime::now().as_millis();
        let is_space_short = self.store.is_short_of_space()
            || self
                .cluster
                .live_nodes()
                .into_iter()
                .any(|node| self.cluster.has_alarm(node, Code::DiskFull));

        // Each sweep (one for deleted and one for expiring keys of each partition) gets one page
        // per iteration, so a backlog in one sweep does not delay the others.
        let mut has_worked = false;
        for sweep in sweeps {
            sweep.cover_from_second(
                self.store
                    .summaries()
                    .due_index()
                    .take_earliest_added(sweep.partition, sweep.lane),
            );
            if is_space_short {
                sweep.shorten_pause(steady_ms);
            }
            if !sweep.is_due(wall_ms, steady_ms) {
                continue;
            }

            // A purge that waits for a member that is down does not count as failing, because that
            // member raises a separate alarm.
            let job = CleanupJob::Purge(sweep.partition, sweep.lane);
            if !self.may_start_purge(&view, sweep.partition) {
                failures.clear(job);
                continue;
            }

            has_worked = true;
            let Some(batch_len) = self.sweep_page(sweep).await else {
                sweep.page_failed(SteadyTime::now().as_millis());
                failures.record(job, SteadyTime::now());
                continue;
            };
            failures.clear(job);

            load.sample(self.store.journal().durable_sequence(), SteadyTime::now());
            if batch_len > 0 && load.is_high {
                tokio::time::sleep(pause_after_batch(batch_len)).await;
            }
        }

        if has_worked {
            Wake::Now
        } else {
            Wake::Tick(PURGE_TICK)
        }
    }
}
