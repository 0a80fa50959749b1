//! Counts the jobs of each queue, for the console, the alarms, the metrics and the bundle. Each node reads the partitions whose
//! first live owner it is, if they have changed. A counter would need a second key in every step.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use serde_json::json;

use super::view::{QueueList, QueueView};
use super::{Queue, Queues};
use ringfort_base::id::PartitionId;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::{tick, time};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_observe::outcomes::{Measure, Series, WAITING};
use ringfort_proto::cluster::time::ClusterTime;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::rows::Partitions;
use ringfort_proto::kv::strong::cell;
use ringfort_proto::queue::request::{Counts, QueueRequest, QueueResponse};
use ringfort_proto::queue::row::{self, Row};
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;

const COUNT_EVERY: Duration = Duration::from_secs(5);
/// A scan serves for so many times its duration: for a person who looks, and for the alarms.
const KEPT_FOR: [u32; 2] = [5, 100];
/// A person always gets a new count if it takes less than this.
const QUICK: Duration = Duration::from_millis(200);
/// Twice the longest wait of a take.
const UNATTENDED_MS: u64 = 10 * 60_000;
/// Rows that one scan hands to [`Queues::advance`].
const ADVANCED_MAX: usize = 10_000;

/// An unchanged partition is read again after this time, for dead jobs whose retention has ended.
const UNCHANGED_MS_MAX: u64 = 3_600_000;

/// The counts of one partition.
struct Counted {
    counts: Counts,
    /// They hold while the partition has this Merkle root, and the cluster's time is in this range.
    root: Option<u64>,
    valid_ms: Range<u64>,
}

pub(super) struct Scan {
    parts: BTreeMap<PartitionId, Counted>,
    partitions: Partitions,
    counts: Counts,
    ended: Instant,
    took: Duration,
}

impl Scan {
    fn serves(&self, partitions: Partitions, is_wanted_now: bool) -> bool {
        let [for_a_person, for_alarms] = KEPT_FOR.map(|times| self.ended.elapsed() < self.took * times);
        let is_recent = self.ended.elapsed() < COUNT_EVERY / 2;
        self.partitions == partitions
            && if is_wanted_now { for_a_person && self.took > QUICK } else { for_alarms || is_recent }
    }
}

impl Queues {
    pub async fn view(self: &Arc<Self>, queue: &Queue) -> Result<QueueView, NodeError> {
        Ok(QueueView::of(&queue.name, self.count(queue, true).await?))
    }

    pub async fn views(self: &Arc<Self>, is_wanted: impl Fn(&str) -> bool) -> QueueList {
        let mut list = QueueList::default();
        let mut queues = self.open();
        queues.retain(|queue| is_wanted(&queue.name));
        for queue in queues {
            match self.view(&queue).await {
                Ok(view) => list.queues.push(view),
                Err(error) => drop(list.uncounted.insert(queue.name.clone(), error.to_string())),
            }
        }
        list
    }

    pub(super) async fn keep_counting(self: &Arc<Self>, queues: &[Arc<Queue>]) {
        loop {
            tick::next(COUNT_EVERY).await;
            for queue in queues {
                let _else_the_last_count_stays = self.count(queue, false).await;
            }
        }
    }

    async fn count(self: &Arc<Self>, queue: &Queue, is_wanted_now: bool) -> Result<Counts, NodeError> {
        let view = self.control.view();
        let owners = self.owners(queue);
        let led = |node| owners.leads.get(&node).copied().unwrap_or_default();
        // A member that leads nothing may still have workers.
        let is_asked = |node: &_| !led(*node).is_empty() || self.keys.strong().reaches(*node);
        let nodes: Vec<_> = view.state.members.keys().copied().filter(is_asked).collect();
        view.check_read_quorums(queue.id, &nodes)?;
        let ask = |node| {
            self.ask(node, queue.id, QueueRequest::Count { partitions: led(node), is_wanted_now }, OPERATION_BUDGET)
        };
        let mut all = Counts::default();
        let mut counted = Partitions::default();
        for (node, answer) in nodes.iter().zip(join_all(nodes.iter().copied().map(ask)).await) {
            if let QueueResponse::Counted(counts) = answer {
                all.add(counts);
                counted.extend(led(*node));
            } else if !led(*node).is_empty() {
                return Err(NodeError::NotTold { node: *node, why: "it cannot count its part of the queue now" });
            }
        }
        if counted != Partitions::ALL || self.control.view().bucket(queue.id).is_none() {
            return Err(NodeError::Busy);
        }
        self.counted.lock().insert(queue.name.clone(), all);
        Ok(all)
    }

    pub(super) async fn count_here(
        self: Arc<Self>,
        queue: Arc<Queue>,
        partitions: Partitions,
        is_wanted_now: bool,
    ) -> Result<Counts, NodeError> {
        let now_ms = self.cluster.wait_for_time().await?.now_ms;
        let asked_ms = Some(queue.asked_ms.fetch_min(now_ms, Ordering::Relaxed));
        let this = Arc::clone(&self);
        let mut last = Arc::clone(&queue.scan).lock_owned().await;
        if let Some(scan) = last.as_ref().filter(|scan| scan.serves(partitions, is_wanted_now)) {
            return Ok(Counts { asked_ms, ..scan.counts });
        }
        let (counts, to_advance) = worker::block("counting jobs", move || {
            this.keys.wait_for_whole_index()?;
            let began = time::mono();
            let mut parts = last.take().map(|scan| scan.parts).unwrap_or_default();
            let (counts, to_advance) = this.scan(&queue, partitions, &mut parts)?;
            *last = Some(Scan { parts, partitions, counts, ended: time::mono(), took: began.elapsed() });
            Ok((counts, to_advance))
        })
        .await?;
        let mend = stream::iter(to_advance).for_each_concurrent(64, move |key| Arc::clone(&self).advance(key));
        worker::spawn_for_request("due row", mend);
        Ok(Counts { asked_ms, ..counts })
    }

    /// Also returns the rows that no search finds: those from a clock that was ahead, and expired ones of the archive. Blocks.
    fn scan(
        &self,
        queue: &Queue,
        partitions: Partitions,
        parts: &mut BTreeMap<PartitionId, Counted>,
    ) -> Result<(Counts, Vec<IndexKey>), NodeError> {
        let mut counts = Counts::default();
        let mut to_advance = Vec::new();
        for partition in partitions.iter() {
            if self.stopping.has_begun() {
                return Err(NodeError::Stopping);
            }

            let totals = self.store.summaries().bucket(partition, queue.id);
            if totals.is_some_and(|totals| totals.size.keys == 0) {
                continue;
            }

            let time = self.cluster.time_or_own();
            let root = totals.map(|totals| totals.root).filter(|_| time.doubt_ms == 0);
            let part = match parts.remove(&partition) {
                Some(part) if root.is_some() && part.root == root && part.valid_ms.contains(&time.now_ms) => part,
                Some(_) | None => Counted { root, ..self.scan_partition(queue, partition, time, &mut to_advance)? },
            };
            counts.add(part.counts);
            parts.insert(partition, part);
        }
        Ok((counts, to_advance))
    }

    fn scan_partition(
        &self,
        queue: &Queue,
        partition: PartitionId,
        time: ClusterTime,
        to_advance: &mut Vec<IndexKey>,
    ) -> Result<Counted, NodeError> {
        let mut counts = Counts::default();
        let mut valid_ms = time.now_ms..time.now_ms + UNCHANGED_MS_MAX;

        self.store.scan(partition, queue.id, Bound::Unbounded, &mut |key, object| {
            match cell::value(&object).and_then(|it| it.live(0)).map(|(_, body)| Row::decode(&body.0)) {
                Some(Some(mut row)) => {
                    if row::is_in_the_future(row.at, time.now_ms) || self.has_outlived_retention(key, &row) {
                        to_advance.extend((to_advance.len() < ADVANCED_MAX).then(|| key.clone()));
                        valid_ms.end = 0;
                    }
                    row.advance_to(time);
                    counts.add(Counts::of(&row));
                    valid_ms.end = valid_ms.end.min(row.changes_ms().unwrap_or(u64::MAX));
                }
                Some(None) => counts.unreadable += 1,
                None => {}
            }
            ControlFlow::Continue(())
        })?;
        Ok(Counted { counts, root: None, valid_ms })
    }
}

impl Subsystem for Queues {
    fn levels(&self) -> Vec<(Series, u64)> {
        let of_queue = |(name, it): (&String, &Counts)| {
            [(WAITING, it.ready), ("delayed", it.delayed)]
                .map(|(result, count)| (Series::new("jobs", ("queue", name), result, Measure::ClusterLevel), count))
        };
        self.counted.lock().iter().flat_map(of_queue).collect()
    }

    fn gauges(&self) -> Vec<Gauge> {
        let mut all = Counts::default();
        self.counted.lock().values().for_each(|counts| all.add(*counts));
        let oldest_s = all.oldest_ms.map_or(0, |since| self.cluster.time_ms().saturating_sub(since) / 1000);
        let total = |count: &AtomicU64| count.load(Ordering::Relaxed);
        [
            ("ringfort_jobs_ready", "Jobs in all queues of the cluster that wait for a worker.", all.ready),
            ("ringfort_jobs_running", "Jobs that a worker holds.", all.running),
            ("ringfort_jobs_delayed", "Jobs that wait for a delay or back-off.", all.delayed),
            ("ringfort_jobs_dead", "Dead jobs.", all.dead),
            (
                "ringfort_jobs_oldest_seconds",
                "The longest that the next job of a group has waited for a worker.",
                oldest_s,
            ),
            ("ringfort_jobs_put_total", "Jobs that were put through this machine.", total(&self.puts)),
            ("ringfort_jobs_taken_total", "Tries that this machine handed out.", total(&self.takes)),
            ("ringfort_jobs_failed_total", "Failures that workers reported to this machine.", total(&self.failures)),
            ("ringfort_jobs_released_total", "Tries that jobs got back through this machine.", total(&self.releases)),
            ("ringfort_jobs_purged_total", "Dead jobs that this machine deleted after 30 days.", total(&self.purged)),
        ]
        .map(|(name, help, value)| Gauge { name, help, value })
        .into()
    }

    /// No alarm names a group, or quotes an error.
    fn findings(&self) -> Vec<Finding> {
        let counted = self.counted.lock();
        let is_long_ago =
            |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms + UNATTENDED_MS <= self.cluster.time_ms());
        let mut dead = Vec::new();
        let mut unattended = Vec::new();
        for (name, it) in counted.iter() {
            let jobs = if it.dead == 1 { "job" } else { "jobs" };
            let has_dead = it.dead > 0 && !self.handled.lock().contains(name);
            dead.extend(has_dead.then(|| (name, format!("Queue `{name}` has {} dead {jobs}.", it.dead))));
            dead.extend((it.unreadable > 0).then(|| (name, format!("Queue `{name}` has values that are no jobs."))));
            if it.running == 0 && is_long_ago(it.oldest_ms) && is_long_ago(it.asked_ms) {
                unattended.push((
                    name,
                    format!("Jobs wait in queue `{name}`, and no worker has asked for one in 10 minutes."),
                ));
            }
        }
        [
            (
                Code::JobsDead,
                dead,
                "See why on the queue's page or with `ringfort queue dead NAME`. Then drop them, or retry those that are still wanted. \
                 Beyond the last 32 of a group, they are deleted after 30 days.",
            ),
            (
                Code::QueueUnattended,
                unattended,
                "Start the queue's workers, or check their tokens. Jobs stay until their TTL.",
            ),
        ]
        .into_iter()
        .filter(|(_, causes, _)| !causes.is_empty())
        .map(|(code, causes, to_do)| { let (names, causes): (Vec<_>, Vec<_>) = causes.into_iter().unzip();
Finding::new(code, Subject::Cluster, causes.join(" "), to_do).about(names.into_iter().map(|name| ResourceKind::Bucket.named(name))) })
        .collect()
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        let queue = |(name, it): (&String, &Counts)| {
            let since = it.oldest_ms.map(time::rfc3339);
            json!({ "bucket": name, "waiting": it.ready, "running": it.running, "delayed": it.delayed, "dead": it.dead, "since": since })
        };
        let queues: Vec<_> = self.counted.lock().iter().map(queue).collect();
        (!queues.is_empty()).then(|| BundlePart::new("queues", std::future::ready(json!({ "queues": queues }))))
    }
}
