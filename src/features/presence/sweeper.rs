//! The background work for one bucket with presence. It applies row changes to the roster, notifies
//! the bucket's watchers, and removes the rows of ids that have stopped renewing.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{Presence, Tracked};
use crate::watch::event::Change;
use crate::watch::subscription::{Event, Subscription};
use ringfort_base::id::PartitionId;
use ringfort_base::limits::ROWS_MAX;
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_kv::list::Range;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::kv::rows::Way;
use ringfort_proto::presence::roster::{self, Roster};
use ringfort_proto::presence::{self, Intent, Row};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::gaps::Gap;
use ringfort_store::partition::skip_damaged;

const TICK: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(2);
/// Each try reads all rows, and fails again until the lost ones are repaired or overwritten.
const DAMAGE_RETRY: Duration = Duration::from_secs(120);
/// Departures that are written at once. They share syncs, and leave room for the requests of
/// devices.
const DEPARTURES_AT_ONCE: usize = 128;
/// A node that was cut off needs this long to hear from all others again. Until then it would treat
/// them as lost.
const SETTLE_TIME: Duration = Duration::from_secs(3);

impl Presence {
    /// Runs until the bucket or its presence is removed, or the node stops.
    pub(super) async fn keep(self: Arc<Self>, tracked: Arc<Tracked>) {
        let mut moved = self.control.watch_index();
        let removed = async {
            while self.control.view().bucket(tracked.rows).is_some() {
                let _never_closed = moved.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = self.stopping.begun() => return,
            () = removed => {}
            () = Box::pin(self.follow(&tracked)) => {}
            () = Box::pin(self.remove_silent(&tracked)) => {}
        }
        // The bucket's presence may have begun again already.
        self.buckets
            .lock()
            .retain(|_, other| other.rows != tracked.rows);
        self.watches.announce_reset(tracked.bucket);
    }

    fn failed(&self, error: &NodeError) {
        // Log with exponential backoff, because the alarms about quorums and disks name the cause.
        if (self.failures.fetch_add(1, Ordering::Relaxed) + 1).is_power_of_two() {
            tracing::warn!(%error, "presence is out of date; it tries again");
        }
    }

    async fn follow(&self, tracked: &Tracked) {
        // If presence has only just begun, watchers have missed only the current rows.
        let mut is_new = tracked.rows >= self.first_new && tracked.roster.lock().is_none();
        loop {
            // The try itself may find a gap. It then ends before it has seen the intact rows, and
            // the next one is due.
            let gaps = self.store.gaps().all();
            let error = match self.watches.follow(tracked.rows) {
                Ok(changes) => self.take_changes(tracked, changes, &mut is_new).await,
                Err(error) => error,
            };
            self.failed(&error);
            *tracked.roster.lock() = None;
            self.watches.announce_reset(tracked.bucket);
            sleep(RETRY).await;

            if matches!(error, NodeError::Corrupt { .. }) {
                let _unchanged = timeout(DAMAGE_RETRY, self.gaps_change(&gaps)).await;
            }
        }
    }

    /// Returns at once if this node has no gap: the damage is then a peer's, or already repaired.
    async fn gaps_change(&self, known: &[Gap]) {
        while !known.is_empty() && self.store.gaps().all() == known {
            sleep(RETRY).await;
        }
    }

    async fn take_changes(
        &self,
        tracked: &Tracked,
        mut changes: Subscription,
        is_new: &mut bool,
    ) -> NodeError {
        loop {
            match changes.next().await {
                Event::Change(change) => {
                    let rows: Vec<Row> = change
                        .bodies()
                        .filter_map(|body| Row::decode(&body.0))
                        .collect();
                    let id = String::from_utf8_lossy(&change.key);
                    self.observe(tracked, &id, &rows);
                    if rows.is_empty() {
                        tracked
                            .departures
                            .lock()
                            .note(&id, WallTime::now().as_millis());
                    }
                    if tracked
                        .roster
                        .lock()
                        .as_mut()
                        .is_some_and(|roster| roster.update(&id, &rows))
                    {
                        self.announce(tracked, &id, &rows);
                    }
                }
                Event::Reset => {
                    if let Err(error) = self.read_all(tracked, std::mem::take(is_new)).await {
                        return error;
                    }
                }
            }
            tokio::task::consume_budget().await;
        }
    }

    async fn read_all(&self, tracked: &Tracked, announces_each: bool) -> Result<(), NodeError> {
        tracked.sweeps_from_ms.store(u64::MAX, Ordering::Relaxed);
        tracked.table.lock().doubt_all();
        let mut roster = Roster::default();
        let all = Range {
            prefix: Vec::new(),
            after: Vec::new(),
            way: Way::Forward,
        };
        let read = self
            .keys
            .visit_objects(tracked.rows, all, 4 * ROWS_MAX, |key, object| {
                let id = String::from_utf8_lossy(key);
                let rows = Row::all_of(object);
                self.observe(tracked, &id, &rows);
                if let Some(at_ms) = object
                    .siblings
                    .iter()
                    .map(Sibling::at_ms)
                    .max()
                    .filter(|_| rows.is_empty())
                {
                    // It may have come and gone unnoticed, so the tombstone has the better time.
                    let mut departures = tracked.departures.lock();
                    departures.forget(&id);
                    departures.note(&id, at_ms);
                }
                if roster.update(&id, &rows) && announces_each {
                    self.announce(tracked, &id, &rows);
                }
                true
            });
        let read = read.await;
        if matches!(read, Err(NodeError::Corrupt { .. })) {
            self.observe_intact_rows(tracked).await?;
        }
        read?;

        *tracked.roster.lock() = Some(roster);
        tracked.sweeps_from_ms.store(
            (SteadyTime::now() + SETTLE_TIME).as_millis(),
            Ordering::Relaxed,
        );
        if !announces_each {
            self.watches.announce_reset(tracked.bucket);
        }
        Ok(())
    }

    /// A list fails at the first lost row, but the ids of all other rows must still time out.
    async fn observe_intact_rows(&self, tracked: &Tracked) -> Result<(), NodeError> {
        let (store, bucket) = (Arc::clone(&self.store), tracked.rows);
        let read = worker::block("reading presence rows", move || {
            let mut keys = Vec::new();
            for partition in PartitionId::all() {
                store.scan_keys(partition, bucket, None, &mut |stored| {
                    keys.extend(IndexKey::parse(stored.key));
                    Ok(ControlFlow::Continue(()))
                })?;
            }
            keys.into_iter()
                .map(|key| Ok((skip_damaged(store.read(&key))?, key)))
                .collect::<Result<Vec<_>, NodeError>>()
        });

        for (object, key) in read.await? {
            let rows = object.as_deref().map(Row::all_of).unwrap_or_default();
            self.observe(tracked, &String::from_utf8_lossy(key.user_key()), &rows);
        }
        Ok(())
    }

    fn observe(&self, tracked: &Tracked, id: &str, rows: &[Row]) {
        if !rows.is_empty() {
            tracked.departures.lock().forget(id);
        }
        tracked.table.lock().observe(
            id,
            rows.iter().find(|row| row.node == self.cluster.who.node),
            SteadyTime::now().as_millis(),
        );
    }

    fn announce(&self, tracked: &Tracked, id: &str, rows: &[Row]) {
        self.watches.announce(tracked.bucket, id.as_bytes(), || {
            let value = presence::fold(rows)
                .map(|(_, value)| value)
                .filter(|value| !value.0.is_empty());
            Change {
                key: id.into(),
                etag: roster::version(rows).map(|version| format!("\"{version:016x}\"")),
                expires_ms: None,
                size: value.map_or(0, |value| value.0.len()),
                values: rows.len().min(1),
                value: value.map(|value| (String::new(), String::new(), value.clone())),
                siblings: Vec::new(),
                is_presence: true,
            }
        });
    }

    async fn remove_silent(&self, tracked: &Tracked) {
        let own = async {
            loop {
                let due = tracked.table.lock().due(SteadyTime::now().as_millis());
                self.depart(due, |id| self.release(tracked, id)).await;
            }
        };
        let of_lost_nodes = async {
            loop {
                let roster = || {
                    tracked
                        .roster
                        .lock()
                        .as_ref()
                        .map(|roster| roster.abandoned(|node| self.away_ms(tracked, node)))
                };
                let is_settled = SteadyTime::now()
                    >= SteadyTime::from_millis(tracked.sweeps_from_ms.load(Ordering::Relaxed));
                let abandoned = is_settled.then(roster).flatten().unwrap_or_default();
                self.depart(abandoned, |id| self.sweep(tracked, id)).await;
            }
        };
        let listen = async {
            loop {
                self.note_heard(tracked);
                sleep(TICK).await;
            }
        };
        tokio::join!(listen, own, of_lost_nodes);
    }

    /// One round of departures, and the pause before the next.
    async fn depart<F: Future<Output = Result<(), NodeError>>>(
        &self,
        ids: Vec<Box<str>>,
        remove: impl Fn(Box<str>) -> F,
    ) {
        let mut removals = stream::iter(ids)
            .map(remove)
            .buffer_unordered(DEPARTURES_AT_ONCE);
        let mut pause = TICK;
        while let Some(removed) = removals.next().await {
            if let Err(error) = removed {
                self.failed(&error);
                pause = RETRY;
            }
            tokio::task::consume_budget().await;
        }
        sleep(pause).await;
    }

    async fn release(&self, tracked: &Tracked, id: Box<str>) -> Result<(), NodeError> {
        let _turn = tracked.lock(&id).await;
        {
            let mut table = tracked.table.lock();
            if !table.is_due(&id, SteadyTime::now().as_millis()) {
                return Ok(());
            }
            table.begin_check(&id);
        }
        self.fulfil(tracked, &id, Intent::Release(self.cluster.who.node))
            .await?;
        tracked
            .table
            .lock()
            .released(&id, SteadyTime::now().as_millis());
        Ok(())
    }

    async fn sweep(&self, tracked: &Tracked, id: Box<str>) -> Result<(), NodeError> {
        if self.cluster.live_owners(&tracked.index_key(&id)?).first()
            == Some(&self.cluster.who.node)
        {
            self.fulfil(tracked, &id, Intent::Sweep).await?;
        }
        Ok(())
    }

    fn note_heard(&self, tracked: &Tracked) {
        let Some(wire) = self.cluster.wire() else {
            return;
        };
        for node in self.cluster.peer_status().keys() {
            if let Some(ago) = wire.time_since_received(*node) {
                tracked
                    .heard_at
                    .lock()
                    .insert(*node, SteadyTime::now() - ago);
            }
        }
    }
}
