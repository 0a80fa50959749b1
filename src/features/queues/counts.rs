//! Counts the jobs of each queue, for the console, alarms, metrics and support bundle. The counts
//! come from scans, because a stored counter would add a second write to every change of a job.
//!
//! A partition is scanned by its *primary*, which is its first reachable replica. The primary
//! caches the counts, so that it rarely has to rescan an unchanged partition.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use serde_json::json;

use super::blocked::BlockedGroup;
use super::view::{QueueList, QueueView};
use super::{Queue, Queues};
use crate::errors::corrupt_error;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::{tick, time};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_observe::outcomes::dependencies::Dependencies;
use ringfort_observe::outcomes::{Measure, Series, SeriesKind, SeriesResult};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::merkle::LeafSet;
use ringfort_proto::cluster::time::ClusterTime;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::rows::Partitions;
use ringfort_proto::kv::strong::cell;
use ringfort_proto::queue::request::{JobCounts, QueueRequest, QueueResponse};
use ringfort_proto::queue::row::{self, QueueRow};
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;

const COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// A scan's result is cached for this many times the scan's duration. The first factor is for
/// interactive requests, for which a user waits. The second is for the background counts that feed
/// the alarms.
const CACHE_TTL_FACTORS: [u32; 2] = [5, 100];
/// An interactive request bypasses the cache if the last scan took no longer than this.
const FAST_SCAN_THRESHOLD: Duration = Duration::from_millis(200);
/// A queue that no worker has polled for this long counts as unattended. This is twice the maximum
/// wait of a worker's poll.
const UNATTENDED_AFTER_MS: u64 = 10 * 60_000;
/// The maximum number of rows (stored groups of jobs) that one scan passes to
/// [`Queues::advance_row`].
const ROWS_TO_ADVANCE_MAX: usize = 10_000;

/// Even an unchanged partition is rescanned after this time, to find the dead (permanently failed)
/// jobs whose retention period has ended.
const RESCAN_AFTER_MS: u64 = 3_600_000;

/// The counts of one partition.
struct PartitionCounts {
    counts: JobCounts,
    most_blocked_group: Option<BlockedGroup>,
    /// The partition's Merkle root at the time of the scan. The counts stay valid while the root is
    /// unchanged and the current time is within `valid_range_ms`.
    merkle_root: Option<u64>,
    valid_range_ms: Range<u64>,
}

/// The cached result of this node's latest scan of a queue.
pub(super) struct CachedScan {
    counts_by_partition: BTreeMap<PartitionId, PartitionCounts>,
    partitions: Partitions,
    counts: JobCounts,
    ended_at: Instant,
    duration: Duration,
}

impl CachedScan {
    fn is_reusable(&self, partitions: Partitions, is_interactive: bool) -> bool {
        let [is_fresh_for_interactive, is_fresh_for_background] =
            CACHE_TTL_FACTORS.map(|factor| self.ended_at.elapsed() < self.duration * factor);
        let is_recent = self.ended_at.elapsed() < COUNT_INTERVAL / 2;
        if self.partitions != partitions {
            return false;
        }

        if is_interactive {
            is_fresh_for_interactive && self.duration > FAST_SCAN_THRESHOLD
        } else {
            is_fresh_for_background || is_recent
        }
    }
}

impl Queues {
    pub async fn queue_view(self: &Arc<Self>, queue: &Queue) -> Result<QueueView, NodeError> {
        Ok(QueueView::from_counts(
            &queue.name,
            self.count_cluster_wide(queue, true).await?,
        ))
    }

    pub async fn list_queues(self: &Arc<Self>, is_included: impl Fn(&str) -> bool) -> QueueList {
        let mut list = QueueList::default();
        let mut queues = self.available_queues();
        queues.retain(|queue| is_included(&queue.name));
        for queue in queues {
            match self.queue_view(&queue).await {
                Ok(view) => list.queues.push(view),
                Err(error) => {
                    list.uncounted.insert(queue.name.clone(), error.to_string());
                }
            }
        }
        list
    }

    pub(super) async fn count_periodically(self: &Arc<Self>, queues: &[Arc<Queue>]) {
        loop {
            tick::next(COUNT_INTERVAL).await;
            for queue in queues {
                // After a failure, the previous counts stay in use.
                let _count_result = self.count_cluster_wide(queue, false).await;
            }
        }
    }

    /// Sums the job counts of all nodes, and saves the sum for alarms and metrics. `is_interactive`
    /// means that a user is waiting for the result, so the counts must be fresher.
    async fn count_cluster_wide(
        self: &Arc<Self>,
        queue: &Queue,
        is_interactive: bool,
    ) -> Result<JobCounts, NodeError> {
        let view = self.control.view();
        let owners = self.owners(queue);
        let primary_partitions = |node| {
            owners
                .primary_partitions
                .get(&node)
                .copied()
                .unwrap_or_default()
        };
        // Query a reachable node even if it is not the primary of any partition. The
        // unattended-queue alarm needs the time at which a worker last polled that node.
        let should_query = |node: &_| {
            !primary_partitions(*node).is_empty() || self.kv.strong().is_reachable(*node)
        };
        let nodes: Vec<_> = view
            .state
            .members
            .keys()
            .copied()
            .filter(should_query)
            .collect();
        view.check_read_quorums(queue.id, &nodes)?;

        let mut total = JobCounts::default();
        let mut counted_partitions = Partitions::default();
        let mut partitions_by_node: BTreeMap<_, _> = nodes
            .iter()
            .map(|node| (*node, primary_partitions(*node)))
            .collect();
        let mut responsive_nodes = nodes;

        while !partitions_by_node.is_empty() {
            let request_counts = |(node, partitions): (&NodeId, &Partitions)| {
                let request = QueueRequest::Count {
                    partitions: *partitions,
                    is_interactive,
                };
                self.send_request(*node, queue.id, request, OPERATION_BUDGET)
            };
            let responses = join_all(partitions_by_node.iter().map(request_counts)).await;

            let mut failed_partitions = Vec::new();
            for ((node, partitions), response) in std::mem::take(&mut partitions_by_node)
                .into_iter()
                .zip(responses)
            {
                if let QueueResponse::Counted(counts) = response {
                    total.add(counts);
                    counted_partitions.extend(partitions);
                } else {
                    responsive_nodes.retain(|other| *other != node);
                    failed_partitions.extend(partitions.iter().map(|partition| (node, partition)));
                }
            }

            // Reassign the partitions of failed nodes to other replicas. This is needed because a
            // failed node remains the primary until gossip declares it down.
            for (node, partition) in failed_partitions {
                let replicas = view.bucket_info(queue.id).map(|bucket| {
                    view.assignment(partition)
                        .read_quorum(bucket.replication)
                        .owners
                });
                let next_replica = replicas.and_then(|owners| {
                    owners
                        .iter()
                        .copied()
                        .find(|owner| responsive_nodes.contains(owner))
                });
                if let Some(next_replica) = next_replica
                    && view.check_read_quorums(queue.id, &responsive_nodes).is_ok()
                {
                    partitions_by_node
                        .entry(next_replica)
                        .or_default()
                        .insert(partition);
                    continue;
                }

                let has_lost_keys = self
                    .store
                    .gaps()
                    .all()
                    .iter()
                    .any(|gap| gap.part_in_bucket(queue.id).is_some());
                if has_lost_keys {
                    return Err(corrupt_error("the queue has lost keys"));
                }
                let machine_label = view.state.machine_label(node);
                return Err(NodeError::PeerUnavailable {
                    machine: machine_label,
                    why: "it cannot count its part of the queue now",
                });
            }
        }

        if counted_partitions != Partitions::ALL
            || self.control.view().bucket_info(queue.id).is_none()
        {
            return Err(NodeError::Busy);
        }
        self.latest_counts.lock().insert(queue.name.clone(), total);
        Ok(total)
    }

    pub(super) async fn count_locally(
        self: Arc<Self>,
        queue: Arc<Queue>,
        partitions: Partitions,
        is_interactive: bool,
    ) -> Result<JobCounts, NodeError> {
        let now_ms = self.cluster.wait_for_time().await?.now_ms;
        let last_poll_ms = Some(queue.last_poll_ms.fetch_min(now_ms, Ordering::Relaxed));
        let this = Arc::clone(&self);
        let mut cached_scan = Arc::clone(&queue.cached_scan).lock_owned().await;
        if let Some(scan) = cached_scan.as_ref()
            && scan.is_reusable(partitions, is_interactive)
        {
            return Ok(JobCounts {
                last_poll_ms,
                ..scan.counts
            });
        }

        let (counts, rows_to_advance) = worker::run_blocking("counting jobs", move || {
            this.kv.wait_for_index_to_catch_up()?;
            let started_at = time::mono();
            let mut counts_by_partition = cached_scan
                .take()
                .map(|scan| scan.counts_by_partition)
                .unwrap_or_default();
            let (counts, rows_to_advance) =
                this.scan(&queue, partitions, &mut counts_by_partition)?;
            *cached_scan = Some(CachedScan {
                counts_by_partition,
                partitions,
                counts,
                ended_at: time::mono(),
                duration: started_at.elapsed(),
            });
            Ok((counts, rows_to_advance))
        })
        .await?;

        let advance_rows = stream::iter(rows_to_advance)
            .for_each_concurrent(64, move |key| Arc::clone(&self).advance_row(key));
        worker::spawn_for_request("due row", advance_rows);
        Ok(JobCounts {
            last_poll_ms,
            ..counts
        })
    }

    /// Counts the jobs in these partitions. Blocks the thread.
    ///
    /// Also returns the rows to pass to [`Queues::advance_row`]: those with a timestamp in the
    /// future, and those that hold a dead job whose retention period has ended. Rows with an
    /// expired timer need that call too, but a separate search finds them.
    fn scan(
        &self,
        queue: &Queue,
        partitions: Partitions,
        counts_by_partition: &mut BTreeMap<PartitionId, PartitionCounts>,
    ) -> Result<(JobCounts, Vec<IndexKey>), NodeError> {
        let mut counts = JobCounts::default();
        let mut most_blocked_group = None;
        let mut rows_to_advance = Vec::new();
        for partition in partitions.iter() {
            if self.stopping.has_begun() {
                return Err(NodeError::Stopping);
            }

            let totals = self.store.summaries().bucket_totals(partition, queue.id);
            let has_gap =
                self.store
                    .gaps()
                    .affects_listing(partition, queue.id, LeafSet::ALL, [None, None]);
            if totals.is_some_and(|totals| totals.live_size.keys == 0) && !has_gap {
                continue;
            }

            let cluster_time = self.cluster.time_or_local();
            let merkle_root = if cluster_time.uncertainty_ms == 0 {
                totals.map(|totals| totals.merkle_root)
            } else {
                None
            };
            let partition_counts = match counts_by_partition.remove(&partition) {
                Some(partition_counts)
                    if merkle_root.is_some()
                        && partition_counts.merkle_root == merkle_root
                        && partition_counts
                            .valid_range_ms
                            .contains(&cluster_time.now_ms) =>
                {
                    partition_counts
                }
                Some(_) | None => PartitionCounts {
                    merkle_root,
                    ..self.scan_partition(queue, partition, cluster_time, &mut rows_to_advance)?
                },
            };
            counts.add(partition_counts.counts);
            most_blocked_group = most_blocked_group.max(partition_counts.most_blocked_group);
            counts_by_partition.insert(partition, partition_counts);
        }

        let mut blocked_groups = self.blocked_groups.lock();
        blocked_groups.remove(&queue.name);
        blocked_groups.extend(most_blocked_group.map(|group| (queue.name.clone(), group)));
        Ok((counts, rows_to_advance))
    }

    fn scan_partition(
        &self,
        queue: &Queue,
        partition: PartitionId,
        cluster_time: ClusterTime,
        rows_to_advance: &mut Vec<IndexKey>,
    ) -> Result<PartitionCounts, NodeError> {
        let mut counts = JobCounts::default();
        let mut most_blocked_group = None;
        let mut valid_range_ms = cluster_time.now_ms..cluster_time.now_ms + RESCAN_AFTER_MS;

        self.store
            .scan(partition, queue.id, Bound::Unbounded, &mut |key, object| {
                match cell::value(&object)
                    .and_then(|value| value.live_value(0))
                    .map(|(_, body)| QueueRow::decode(&body.0))
                {
                    Some(Some(mut row)) => {
                        if row::is_in_the_future(row.time_ms, cluster_time.now_ms)
                            || self.has_outlived_retention(key, &row)
                        {
                            if rows_to_advance.len() < ROWS_TO_ADVANCE_MAX {
                                rows_to_advance.push(key.clone());
                            }
                            // `advance_row` will change the row, so these counts must not be
                            // reused.
                            valid_range_ms.end = 0;
                        }

                        row.advance_to_cluster_time(cluster_time);
                        counts.add(JobCounts::from_row(&row));
                        most_blocked_group = most_blocked_group.max(BlockedGroup::from_row(&row));
                        valid_range_ms.end = valid_range_ms
                            .end
                            .min(row.next_change_at_ms().unwrap_or(u64::MAX));
                    }
                    Some(None) => counts.unreadable_rows += 1,
                    None => {}
                }
                ControlFlow::Continue(())
            })?;
        Ok(PartitionCounts {
            counts,
            most_blocked_group,
            merkle_root: None,
            valid_range_ms,
        })
    }
}

impl Subsystem for Queues {
    fn monitored_counts(&self) -> Vec<(Series, u64)> {
        let series_of_queue = |(name, counts): (&String, &JobCounts)| {
            [
                (SeriesResult::Waiting, counts.ready),
                (SeriesResult::Delayed, counts.delayed),
            ]
            .map(|(result, count)| {
                (
                    Series::new(
                        "jobs",
                        (SeriesKind::Queue, name),
                        result,
                        Measure::ClusterLevel,
                    ),
                    count,
                )
            })
        };
        self.latest_counts
            .lock()
            .iter()
            .flat_map(series_of_queue)
            .collect()
    }

    fn dependencies(&self) -> Dependencies {
        let blocking_conditions = self
            .blocked_groups
            .lock()
            .iter()
            .map(|(name, group)| group.to_blocking_condition(name))
            .collect();
        Dependencies {
            blocking_conditions,
            ..Dependencies::default()
        }
    }

    fn gauges(&self) -> Vec<Gauge> {
        let mut total_counts = JobCounts::default();
        for counts in self.latest_counts.lock().values() {
            total_counts.add(*counts);
        }
        let oldest_ready_age_s = total_counts.oldest_ready_ms.map_or(0, |ready_at_ms| {
            self.cluster.earliest_time_ms().saturating_sub(ready_at_ms) / 1000
        });

        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        [
            (
                "ringfort_jobs_ready",
                "Jobs in all queues of the cluster that wait for a worker.",
                total_counts.ready,
            ),
            (
                "ringfort_jobs_running",
                "Jobs that a worker holds.",
                total_counts.running,
            ),
            (
                "ringfort_jobs_delayed",
                "Jobs that wait for a delay or back-off.",
                total_counts.delayed,
            ),
            ("ringfort_jobs_dead", "Dead jobs.", total_counts.dead),
            (
                "ringfort_jobs_oldest_seconds",
                "The longest that the next job of a group has waited for a worker.",
                oldest_ready_age_s,
            ),
            (
                "ringfort_jobs_put_total",
                "Jobs that were put through this machine.",
                load(&self.enqueued_job_count),
            ),
            (
                "ringfort_jobs_taken_total",
                "Tries that this machine handed out.",
                load(&self.leased_job_count),
            ),
            (
                "ringfort_jobs_failed_total",
                "Failures that workers reported to this machine.",
                load(&self.failed_attempt_count),
            ),
            (
                "ringfort_jobs_released_total",
                "Tries that jobs got back through this machine.",
                load(&self.released_lease_count),
            ),
            (
                "ringfort_jobs_purged_total",
                "Dead jobs that this machine deleted after 30 days.",
                load(&self.purged_job_count),
            ),
        ]
        .map(|(name, help, value)| Gauge { name, help, value })
        .into()
    }

    /// Raises alarms for dead jobs and unattended queues. The alarms omit group names and job
    /// errors, which may be personal data.
    fn findings(&self) -> Vec<Finding> {
        let latest_counts = self.latest_counts.lock();
        let exceeds_unattended_limit = |at_ms: Option<u64>| {
            at_ms
                .is_some_and(|at_ms| at_ms + UNATTENDED_AFTER_MS <= self.cluster.earliest_time_ms())
        };

        let mut dead_job_causes = Vec::new();
        let mut unattended_causes = Vec::new();
        for (name, counts) in latest_counts.iter() {
            let job_noun = if counts.dead == 1 { "job" } else { "jobs" };
            let has_unhandled_dead_jobs =
                counts.dead > 0 && !self.queues_with_dead_handler.lock().contains(name);
            if has_unhandled_dead_jobs {
                dead_job_causes.push((
                    name,
                    format!("Queue `{name}` has {} dead {job_noun}.", counts.dead),
                ));
            }
            if counts.unreadable_rows > 0 {
                dead_job_causes.push((
                    name,
                    format!("Queue `{name}` has values that are not jobs."),
                ));
            }
            if counts.running == 0
                && exceeds_unattended_limit(counts.oldest_ready_ms)
                && exceeds_unattended_limit(counts.last_poll_ms)
            {
                unattended_causes.push((
                    name,
                    format!("Jobs wait in queue `{name}`, and no worker has asked for one in 10 minutes."),
                ));
            }
        }

        [
            (
                Code::JobsDead,
                dead_job_causes,
                "See why on the queue's page or with `ringfort queue dead NAME`. Then drop them, or retry those \
                 that are still wanted. Beyond the last 32 of a group, they are deleted after 30 days.",
            ),
            (
                Code::QueueUnattended,
                unattended_causes,
                "Start the queue's workers, or check their tokens. Jobs stay until their TTL.",
            ),
        ]
        .into_iter()
        .filter(|(_, causes, _)| !causes.is_empty())
        .map(|(code, causes, remedy)| {
            let (names, causes): (Vec<_>, Vec<_>) = causes.into_iter().unzip();
            Finding::new(code, Subject::Cluster, causes.join(" "), remedy)
                .with_resources(names.into_iter().map(|name| ResourceKind::Bucket.named(name)))
        })
        .collect()
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        let queue_to_json = |(name, counts): (&String, &JobCounts)| {
            let oldest_ready_at = counts.oldest_ready_ms.map(time::rfc3339);
            json!({
                "bucket": name,
                "waiting": counts.ready,
                "running": counts.running,
                "delayed": counts.delayed,
                "dead": counts.dead,
                "since": oldest_ready_at,
            })
        };
        let queues: Vec<_> = self
            .latest_counts
            .lock()
            .iter()
            .map(queue_to_json)
            .collect();
        if queues.is_empty() {
            return None;
        }
        Some(BundlePart::new(
            "queues",
            std::future::ready(json!({ "queues": queues })),
        ))
    }
}
