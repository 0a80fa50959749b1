//! Purges tombstones, the markers of deleted and expired keys. This module drives the state machine
//! `proto::cluster::purge`, and responds to the purge requests of peers.
//!
//! Only a partition's first owner starts purges in that partition. It finds the tombstones with a
//! sweep: a scan of the partition's expiry index. If the first owner is down, no other owner takes
//! over, because a purge requires all members to be up anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringfort_base::time::{self, MonotonicTime, WallTime};

use crate::cleanup::CleanupJob;
use crate::repair::{Repair, add_count};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_kv::mint::current_dedup_clock;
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

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for checking the tombstones of one purge request. Tombstones that a slow disk
/// leaves unchecked wait for the next sweep.
const CHECK_TIME_MAX: Duration = Duration::from_millis(purge::RESPONSE_TIMEOUT_MS / 2);
/// The maximum number of tombstones in one purge request. With the longest keys they take 512 KiB.
const BATCH_LEN_MAX: usize = 500;
/// The maximum pause between two purge batches under high write load. The larger the batch, the
/// shorter the pause after it; a full batch has none.
const BUSY_PAUSE_MS_MAX: usize = 2000;
const JOURNAL_LOAD_WINDOW: Duration = Duration::from_secs(3);

/// Tracks the write load. It is high if the journal (write-ahead log) has recently received more
/// than 1,000 records per second.
#[derive(Default)]
struct JournalLoad {
    /// The journal position and the time at the start of the current measurement window.
    window_start: Option<(u64, MonotonicTime)>,
    is_high: bool,
}

impl JournalLoad {
    fn sample(&mut self, position: u64, now: MonotonicTime) {
        let (start_position, started_at) = *self.window_start.get_or_insert((position, now));
        if now >= started_at + JOURNAL_LOAD_WINDOW {
            *self = Self {
                window_start: Some((position, now)),
                is_high: position.saturating_sub(start_position)
                    > time::millis(now.since(started_at)),
            };
        }
    }
}

/// Returns the pause after a batch under high write load. The pause lets tombstones accumulate into
/// larger batches. Large batches are cheaper: each purge syncs one file on every member, and that
/// sync delays the journal's syncs.
fn pause_after_batch(batch_len: usize) -> Duration {
    Duration::from_millis(
        (BUSY_PAUSE_MS_MAX * BATCH_LEN_MAX.saturating_sub(batch_len) / BATCH_LEN_MAX) as u64,
    )
}

/// Keys, each with the fingerprint (content hash) of its tombstone.
type Tombstones = Vec<(IndexKey, u64)>;

/// One page of the expiry index, which lists tombstones and expiring objects by the time at which
/// they may be purged. A `DueRow` is one entry of that index.
#[derive(Default)]
struct ExpiryPage {
    rows: Vec<DueRow>,
    next_row: Option<DueRow>,
    /// The tombstones in `rows` that this node is willing to purge.
    tombstones: Tombstones,
    /// An upper bound on the hybrid logical clock (HLC) timestamps in `tombstones`.
    highest_timestamp: Option<Stamp>,
}

enum PurgeResponse {
    /// One flag per proposed tombstone: whether the peer agrees to purge it.
    Votes(NodeId, Vec<bool>),
    Removed(NodeId),
    Refused(NodeId),
    NoResponse,
}

impl Repair {
    /// Whether this node may start a purge now: it is the first owner, the partition is purgeable,
    /// all members are up, and this process has not just started.
    ///
    /// Tombstones hold the operation ids that deduplicate retried writes. A process that has just
    /// started cannot tell yet which of those ids have expired.
    fn may_start_purge(&self, view: &View, partition: PartitionId) -> bool {
        view.assignment(partition).current.owners.first() == Some(&self.cluster.identity.node)
            && !current_dedup_clock().has_just_started
            && self.is_purgeable(view, partition)
            && self
                .other_members(view)
                .is_subset(&self.cluster.live_nodes())
    }

    fn other_members(&self, view: &View) -> BTreeSet<NodeId> {
        let local_node = self.cluster.identity.node;
        view.state
            .members
            .keys()
            .copied()
            .filter(|node| view.state.member(*node).is_some() && *node != local_node)
            .collect()
    }

    /// Purges the next page of a sweep. Returns the number of tombstones that were proposed for
    /// purging, or `None` on failure.
    async fn sweep_page(self: &Arc<Self>, sweep: &mut Sweep) -> Option<usize> {
        let partition = sweep.partition;
        let view = self.control.view();
        if !self.may_start_purge(&view, partition) {
            return None;
        }

        let start_row = sweep.begin_page(MonotonicTime::now().as_millis());
        let this = Arc::clone(self);
        let page = self
            .budget
            .run(Priority::Urgent, "looking for tombstones", move || {
                this.read_expiry_page(&start_row)
            })
            .await;
        let ExpiryPage {
            mut rows,
            next_row,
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
        let visited_row_count = rows.len();
        if batch_len > 0 {
            let purged_keys = self
                .purge(&view, partition, tombstones, highest_timestamp)
                .await?;
            rows.retain(|row| !purged_keys.contains(&row.key));
        }

        sweep.page_done(
            visited_row_count,
            &rows,
            next_row,
            WallTime::now().as_millis(),
            MonotonicTime::now().as_millis(),
        );
        Some(batch_len)
    }

    /// Whether a partition may be purged: its owners are not changing, and all of them have its
    /// data. This node must also be serving, and must have durably adopted the partition's current
    /// assignment.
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

    /// Runs one purge. Returns the keys that all members agreed to purge, or `None` on failure.
    async fn purge(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        tombstones: Tombstones,
        highest_timestamp: Option<Stamp>,
    ) -> Option<BTreeSet<IndexKey>> {
        let purge_floor = self.store.purge_floor(partition).saturating_add(1);
        let mut state_machine = Purge::begin(
            self.other_members(view),
            purge_floor,
            tombstones,
            MonotonicTime::now().as_millis(),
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
                    floor: purge_floor,
                    tombstones,
                }) => {
                    let request = Request::CheckTombstones {
                        partition,
                        purge_floor,
                        tombstones: to_wire(tombstones),
                    };
                    responses.push(self.send_purge_request(view, partition, to, request));
                }
                Some(PurgeEffect::RaiseFloor { floor: purge_floor }) => {
                    if self
                        .persist_purge_floor(partition, purge_floor, highest_timestamp)
                        .await
                    {
                        state_machine.handle_floor_raised(MonotonicTime::now().as_millis());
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
                    floor: purge_floor,
                    tombstones,
                }) => {
                    let request = Request::Purge {
                        partition,
                        purge_floor,
                        tombstones: to_wire(tombstones),
                    };
                    responses.push(self.send_purge_request(view, partition, to, request));
                }
                None => {
                    let timeout =
                        MonotonicTime::from_millis(state_machine.poll_timeout()).remaining();
                    tokio::select! {
                        Some(response) = responses.next(), if !responses.is_empty() => match response {
                            PurgeResponse::Votes(peer, agreement_flags) => state_machine.handle_agreement(peer, &agreement_flags, MonotonicTime::now().as_millis()),
                            PurgeResponse::Removed(peer) => state_machine.handle_removed(peer),
                            PurgeResponse::Refused(peer) => state_machine.handle_refusal(peer),
                            PurgeResponse::NoResponse => {}
                        },
                        () = tokio::time::sleep(timeout) => state_machine.handle_timeout(MonotonicTime::now().as_millis()),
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
        peer: NodeId,
        request: Request,
    ) -> BoxedFuture<PurgeResponse> {
        let body = self
            .kv
            .encode_request(view, partition, purge::RESPONSE_TIMEOUT_MS, request);
        let pending_response = self.cluster.send_request(
            peer,
            Lane::Bulk,
            body,
            Duration::from_millis(purge::RESPONSE_TIMEOUT_MS),
        );

        let this = self.clone();
        Box::pin(async move {
            let Ok(frame) = pending_response.await else {
                return PurgeResponse::NoResponse;
            };
            match frame.response {
                Response::Purgeable(agreement_flags) => PurgeResponse::Votes(peer, agreement_flags),
                Response::Purged => PurgeResponse::Removed(peer),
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
                | Response::ForwardedResult(_)
                | Response::Contexts(_)
                | Response::CallResult(_)
                | Response::Queue(_)
                | Response::MerkleTrees(_)
                | Response::Index(_)
                | Response::Increment(_)
                | Response::Task(_) => {
                    // The peer may have refused because its purge floor (see `persist_purge_floor`)
                    // is higher. Adopt that floor, so that the next attempt proposes a higher one.
                    this.store.raise_purge_floor(partition, frame.purge_floor);
                    PurgeResponse::Refused(peer)
                }
            }
        })
    }

    /// Reads one page of the expiry index, and selects the tombstones that this node could purge.
    /// May block on disk I/O.
    fn read_expiry_page(&self, start_row: &DueRow) -> Result<ExpiryPage, NodeError> {
        self.kv.wait_for_index_to_catch_up()?;
        let started_at = time::mono();
        let view = self.control.view();
        let removal_time = self.clock.time_for_removal();
        let until_second = start_row
            .section
            .last_due_second(WallTime::now().as_millis());

        let rows = self
            .store
            .due_rows(start_row, until_second, BATCH_LEN_MAX)?;
        self.store
            .enlarge_cache_for_purge(start_row.key.partition(), rows.len());

        let mut page = ExpiryPage::default();
        for row in rows {
            let is_out_of_time =
                !page.rows.is_empty() && started_at.elapsed() >= CHECK_TIME_MAX / 2;
            if row.due_second > until_second || page.rows.len() >= BATCH_LEN_MAX || is_out_of_time {
                page.next_row = Some(row);
                break;
            }

            // A damaged object is not purged. The damage raises its own alarm.
            if let Some(object) = skip_damaged(self.store.due_object(&row))?
                && let Some(bucket) = view.bucket_info(row.key.bucket())
                && !(bucket.kind.is_strong()
                    && purge::may_have_running_proposal(&object, WallTime::now().as_millis()))
                && purge::may_purge(&object, current_dedup_clock(), removal_time)
                && view.tombstone_retention_left_ms(&row.key, &object, removal_time) == 0
                && self.is_backed_up(&row.key, object.fingerprint())
            {
                page.tombstones
                    .push((row.key.clone(), object.fingerprint()));
                page.highest_timestamp = page.highest_timestamp.max(object.highest_stamp());
            }
            page.rows.push(row);
        }

        if !page.tombstones.is_empty() {
            // A tombstone must stay until the linked cluster (a second site) has received it. Look
            // up the unsent keys last: in the opposite order, a tombstone written between the two
            // reads would appear to have been sent.
            let unsent_keys = (self.find_unsent_tombstones)(start_row.key.partition());
            page.tombstones
                .retain(|(key, _)| !unsent_keys.contains(key));
        }
        Ok(page)
    }

    /// Durably raises a partition's purge floor and its highest purged timestamp. Returns whether
    /// that succeeded.
    ///
    /// The purge floor is a counter that rises with each purge. Every object sent between nodes
    /// carries its sender's floor, so the receiver can refuse an object that was read before a
    /// purge.
    async fn persist_purge_floor(
        &self,
        partition: PartitionId,
        purge_floor: u64,
        highest_timestamp: Option<Stamp>,
    ) -> bool {
        // Raise the floor in memory first, so that a copy that was read under a lower floor cannot
        // resurrect a purged key.
        if !self
            .store
            .raise_purge_floor_tentatively(partition, purge_floor)
        {
            return false;
        }

        self.store
            .raise_purged_timestamp(partition, highest_timestamp);
        let highest_purged = self.store.highest_purged_timestamp(partition);
        let pending_save = self.cluster.change_ring_state(move |ring_state| {
            let saved_floor = ring_state.purge_floors.entry(partition).or_default();
            *saved_floor = purge_floor.max(*saved_floor);
            ring_state
                .highest_purged_timestamps
                .extend(highest_purged.map(|timestamp| (partition, timestamp)));
        });
        pending_save.await.is_ok()
    }

    /// Handles the first phase of a purge. Checks the proposed tombstones, raises the purge floor,
    /// and responds with one flag per tombstone: whether this member agrees to purge it.
    pub async fn handle_purge_proposal(
        self: &Arc<Self>,
        view: &View,
        partition: PartitionId,
        purge_floor: u64,
        tombstones: Vec<(WireKey, u64)>,
    ) -> Response {
        // A node that has just started would agree to no tombstone (see `may_start_purge`).
        // Refusing the whole request instead saves a disk sync, and makes the peer retry sooner.
        let is_ready =
            self.is_purgeable(view, partition) && !current_dedup_clock().has_just_started;
        if !is_ready || tombstones.len() > BATCH_LEN_MAX || purge_floor == u64::MAX {
            return Response::Refused(RefusalReason::Unavailable);
        }

        let assignment = view.assignment(partition);
        let local_node = self.cluster.identity.node;
        let mut proposed_tombstones = Vec::with_capacity(tombstones.len());
        for (key, fingerprint) in tombstones {
            let Some(key) = key
                .to_index_key()
                .filter(|key| key.partition() == partition)
            else {
                return Response::Refused(RefusalReason::Unavailable);
            };
            let is_owned = view
                .bucket_info(key.bucket())
                .is_some_and(|bucket| assignment.is_owner(local_node, bucket.replication));
            proposed_tombstones.push((key, fingerprint, is_owned));
        }

        let this = self.clone();
        let pending_check =
            self.budget
                .run_now(Priority::Urgent, "looking at tombstones", move || {
                    Ok(this.check_tombstones(partition, &proposed_tombstones))
                });
        let (agreement_flags, highest_timestamp) = match pending_check.await {
            Ok(check_result) => check_result,
            Err(error) => return into_peer_response(Err(error)),
        };

        if self
            .persist_purge_floor(partition, purge_floor, highest_timestamp)
            .await
        {
            Response::Purgeable(agreement_flags)
        } else {
            Response::Refused(RefusalReason::Unavailable)
        }
    }

    /// Decides for each `(key, fingerprint, is_owned)` whether this node agrees to purge that
    /// tombstone. Returns one flag per tombstone, and the highest timestamp of the local tombstones
    /// that passed [`Self::agrees_to_purge`]. May block on disk I/O.
    fn check_tombstones(
        &self,
        partition: PartitionId,
        tombstones: &[(IndexKey, u64, bool)],
    ) -> (Vec<bool>, Option<Stamp>) {
        self.store
            .enlarge_cache_for_purge(partition, tombstones.len());

        let started_at = time::mono();
        let mut highest_timestamp = None;
        let mut agreement_flags = Vec::with_capacity(tombstones.len());
        for (key, fingerprint, is_owned) in tombstones {
            if started_at.elapsed() >= CHECK_TIME_MAX {
                break;
            }
            agreement_flags.push(self.agrees_to_purge(
                key,
                *fingerprint,
                *is_owned,
                &mut highest_timestamp,
            ));
        }
        agreement_flags.resize(tombstones.len(), false);

        // A tombstone must stay until the linked cluster (a second site) has received it. Look up
        // the unsent keys last: in the opposite order, a tombstone written between the two reads
        // would appear to have been sent.
        let unsent_keys = (self.find_unsent_tombstones)(partition);
        let agreement_flags = tombstones
            .iter()
            .zip(agreement_flags)
            .map(|((key, ..), agrees)| agrees && !unsent_keys.contains(key))
            .collect();
        (agreement_flags, highest_timestamp)
    }

    /// Whether this node agrees to purge a tombstone. An owner of the key agrees if it durably
    /// holds the same tombstone and no longer needs it. A non-owner agrees if it holds nothing
    /// under the key. When an owner agrees, `highest_timestamp` is raised to at least the
    /// tombstone's timestamp.
    fn agrees_to_purge(
        &self,
        key: &IndexKey,
        fingerprint: u64,
        is_owned: bool,
        highest_timestamp: &mut Option<Stamp>,
    ) -> bool {
        let store = &self.store;
        let Ok(newest_object) = store.read_newest(key) else {
            return false;
        };
        match newest_object {
            Some(object) if is_owned => {
                let agrees = store.has_durable_fingerprint(key, fingerprint)
                    && purge::may_purge(
                        &object,
                        current_dedup_clock(),
                        self.clock.time_for_removal(),
                    )
                    && self.is_backed_up(key, fingerprint);
                if agrees {
                    *highest_timestamp = object.highest_stamp().max(*highest_timestamp);
                }
                agrees
            }
            Some(_) => false,
            None => !is_owned,
        }
    }

    /// Whether every backup chain and the standby have this tombstone. If it were purged earlier, a
    /// restore or a takeover would bring the deleted value back. May block on disk I/O.
    fn is_backed_up(&self, key: &IndexKey, fingerprint: u64) -> bool {
        let state = self.control.state();
        let backup_positions = state.retained_positions(self.cluster.identity.node);
        self.store
            .is_in_every_backup_chain(key, fingerprint, backup_positions)
            .is_ok_and(|is_saved| is_saved)
    }

    /// Handles the second phase of a purge: removes the tombstones from this owner, after all
    /// members have agreed.
    pub async fn handle_purge_commit(
        &self,
        partition: PartitionId,
        purge_floor: u64,
        tombstones: &[(WireKey, u64)],
    ) -> Response {
        let parse_tombstone = |(key, fingerprint): &(WireKey, u64)| {
            let key = key.to_index_key()?;
            (key.partition() == partition).then_some((key, *fingerprint))
        };
        let tombstones: Option<Tombstones> = tombstones.iter().map(parse_tombstone).collect();
        let Some(tombstones) = tombstones else {
            return Response::Refused(RefusalReason::Unavailable);
        };
        if tombstones.len() > BATCH_LEN_MAX || self.store.purge_floor(partition) < purge_floor {
            return Response::Refused(RefusalReason::Unavailable);
        }

        match self.remove_tombstones(&tombstones).await {
            Ok(()) => Response::Purged,
            Err(_) => Response::Refused(RefusalReason::Unavailable),
        }
    }

    /// Durably removes the tombstones that still have these fingerprints.
    async fn remove_tombstones(&self, tombstones: &Tombstones) -> Result<(), NodeError> {
        let agreed_fingerprints: BTreeMap<IndexKey, u64> = tombstones.iter().cloned().collect();
        let keys = agreed_fingerprints.keys().cloned().collect();
        let pending_removal = self.handoff.remove_keys(keys, move |key, object| {
            agreed_fingerprints.get(key) == Some(&object.fingerprint())
        });
        add_count(&self.counters.purged_tombstones, pending_removal.await?);
        Ok(())
    }
}

#[derive(Default)]
pub struct PurgeTaskState {
    sweeps: Vec<Sweep>,
    journal_load: JournalLoad,
}

impl Worker<PurgeTaskState> for Repair {
    const NAME: &str = "tombstones";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, state: &mut PurgeTaskState) -> Wake {
        let PurgeTaskState {
            sweeps,
            journal_load,
        } = state;
        if sweeps.is_empty() {
            let sweeps_of = |partition| {
                sweep::DueSection::ALL.map(|due_section| Sweep::new(partition, due_section))
            };
            sweeps.extend(PartitionId::all().flat_map(sweeps_of));
        }
        let failures = &self.handoff.cleanup_failures;

        journal_load.sample(
            self.store.journal().durable_sequence(),
            MonotonicTime::now(),
        );
        let view = self.control.view();
        let wall_ms = WallTime::now().as_millis();
        let monotonic_ms = MonotonicTime::now().as_millis();
        let is_any_disk_nearly_full = self.store.is_short_of_space()
            || self
                .cluster
                .live_nodes()
                .into_iter()
                .any(|node| self.cluster.has_alarm(node, Code::DiskFull));

        // Each partition has two sweeps: one for deleted keys and one for expiring keys. A sweep
        // processes at most one page per call, so a backlog in one sweep does not delay the others.
        let mut has_processed_page = false;
        for sweep in sweeps {
            sweep.include_rows_from(
                self.store
                    .summaries()
                    .due_index()
                    .take_earliest_added(sweep.partition, sweep.section),
            );
            if is_any_disk_nearly_full {
                sweep.shorten_pause(monotonic_ms);
            }
            if !sweep.is_due(wall_ms, monotonic_ms) {
                continue;
            }

            // A purge that may not start yet does not count as a failure. If the cause is a down
            // member, a separate alarm reports it.
            let job = CleanupJob::Purge(sweep.partition, sweep.section);
            if !self.may_start_purge(&view, sweep.partition) {
                failures.clear(job);
                continue;
            }

            has_processed_page = true;
            let Some(batch_len) = self.sweep_page(sweep).await else {
                sweep.page_failed(MonotonicTime::now().as_millis());
                failures.record(job, MonotonicTime::now());
                continue;
            };
            failures.clear(job);

            journal_load.sample(
                self.store.journal().durable_sequence(),
                MonotonicTime::now(),
            );
            if batch_len > 0 && journal_load.is_high {
                tokio::time::sleep(pause_after_batch(batch_len)).await;
            }
        }

        if has_processed_page {
            Wake::Now
        } else {
            Wake::Tick(POLL_INTERVAL)
        }
    }
}
