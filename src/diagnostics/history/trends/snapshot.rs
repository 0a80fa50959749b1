//! Builds a [`Snapshot`], an analysis of the whole cluster's request outcomes, and caches it for
//! the console pages that update live. The analysis also uses the dependencies between components,
//! such as which queue calls which app function.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::view::{OutcomesView, SeriesView};
use super::{HISTORY_REQUEST_TIMEOUT, Trends, evidence};
use crate::timeline::Filter;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::crash::Short;
use ringfort_observe::outcomes::causes;
use ringfort_observe::outcomes::dependencies::Dependencies;
use ringfort_observe::outcomes::history::{HISTORY_PARTS, History, MergedHistory};
use ringfort_observe::outcomes::traffic::Traffic;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// A cached snapshot is dropped at this age, to free its memory and to avoid showing stale data.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(30);
/// How long a page waits for a new snapshot before it falls back to the cached one.
const REFRESH_WAIT: Duration = Duration::from_millis(300);
/// How long a page waits for a new snapshot if none is cached.
const UNCACHED_WAIT: Duration = Duration::from_secs(2);
const DAY_S: u64 = 86_400;

/// The analysis of all machines' outcomes at one moment.
pub struct Snapshot {
    pub view: OutcomesView,
    pub traffic: Traffic,
    /// The latest crash of a machine within the last day.
    pub latest_crash: Option<Short>,
    pub taken_at_ms: u64,
}

#[derive(Default)]
pub(super) struct SnapshotCache {
    latest: Option<(Instant, Arc<Snapshot>)>,
    /// Whether a refresh has started in the current step, a ten-second sampling interval of the
    /// history. At most one refresh starts per step.
    is_refresh_started: bool,
}

impl SnapshotCache {
    /// Allows another refresh, and drops an expired snapshot. Call this once per step.
    pub(super) fn handle_step(&mut self) {
        self.is_refresh_started = false;
        self.latest
            .take_if(|(cached_at, _)| cached_at.elapsed() > SNAPSHOT_AGE_MAX);
    }
}

impl Trends {
    pub async fn view(&self) -> Result<OutcomesView, NodeError> {
        Ok(self.collect_snapshot().await?.view.clone())
    }

    /// Returns a recent snapshot. Returns `None` if none is ready in time, because a page must not
    /// wait for an unresponsive machine.
    pub async fn recent_snapshot(self: &Arc<Self>) -> Option<Arc<Snapshot>> {
        let (was_refresh_started, is_cached) = {
            let mut cache = self.cache.lock();
            (
                std::mem::replace(&mut cache.is_refresh_started, true),
                cache.latest.is_some(),
            )
        };

        let refresh = async {
            if was_refresh_started {
                // Wait for a refresh that is still running.
                drop(self.analysis_lock.lock().await);
            } else {
                // The refresh has its own task, so that it continues after the timeout.
                let this = Arc::clone(self);
                let task = worker::spawn("comparing outcomes", async move {
                    drop(this.collect_snapshot().await);
                });
                drop(task.await);
            }
        };
        let wait_max = if is_cached {
            REFRESH_WAIT
        } else {
            UNCACHED_WAIT
        };
        let _timeout_result = tokio::time::timeout(wait_max, refresh).await;

        self.cache
            .lock()
            .latest
            .as_ref()
            .map(|(_, snapshot)| Arc::clone(snapshot))
    }

    /// Collects a new snapshot from all machines, and caches it.
    pub async fn collect_snapshot(&self) -> Result<Arc<Snapshot>, NodeError> {
        let _guard = self.analysis_lock.lock().await;
        let taken_at_ms = WallTime::now().as_millis();
        let ((counts, query_failures), durations, dependencies, latest_crash) = tokio::join!(
            self.gather_histories(0..HISTORY_PARTS),
            async {
                self.gather_histories(HISTORY_PARTS..2 * HISTORY_PARTS)
                    .await
                    .0
            },
            self.gather_dependencies(),
            self.crash_reports
                .latest_fatal_crash(taken_at_ms.saturating_sub(DAY_S * 1000)),
        );

        let analyze = move || {
            let traffic = merge_histories(&counts, &durations);
            Ok((
                causes::group_symptoms(&traffic, &dependencies),
                SeriesView::from_traffic(&traffic, taken_at_ms),
                traffic,
                dependencies,
            ))
        };
        let (causes, series, traffic, dependencies) =
            worker::run_blocking("comparing outcomes", analyze).await?;

        let mut view = OutcomesView::new(series, &traffic, &dependencies, query_failures);
        if let Some(oldest_onset_age_s) = causes
            .iter()
            .map(|cause| cause.lead.age_s + cause.lead.uncertainty_s)
            .max()
        {
            let filter = Filter {
                since_ms: taken_at_ms.saturating_sub((oldest_onset_age_s + DAY_S) * 1000),
                ..Filter::default()
            };
            let entries = self.timeline.view(&filter).await.entries;
            let cluster_evidence = evidence::ClusterEvidence {
                view: &view,
                traffic: &traffic,
                dependencies: &dependencies,
                now_ms: taken_at_ms,
            };
            view.changes = cluster_evidence.build_findings(causes, entries);
        }

        let snapshot = Arc::new(Snapshot {
            view,
            traffic,
            latest_crash,
            taken_at_ms,
        });
        self.cache.lock().latest = Some((time::mono(), Arc::clone(&snapshot)));
        Ok(snapshot)
    }

    pub fn local_dependencies(&self) -> Dependencies {
        Dependencies::merge(
            self.subsystems
                .iter()
                .map(|subsystem| subsystem.dependencies()),
        )
    }

    /// Merges the dependencies of all machines. A machine that does not respond hardly changes the
    /// result, because every machine runs the same app.
    async fn gather_dependencies(&self) -> Dependencies {
        let local_dependencies = async { self.local_dependencies() };
        Dependencies::merge(
            self.cluster
                .query_all(
                    DiagnosisQuery::Dependencies,
                    HISTORY_REQUEST_TIMEOUT,
                    local_dependencies,
                )
                .await
                .0,
        )
    }
}

fn merge_histories(counts: &[History], durations: &[History]) -> Traffic {
    // Find how far back every counted outcome also has a duration. Older releases recorded only
    // counts, so an upgraded machine's durations cover less time than its counts. Only such
    // machines limit the span.
    let covered_s =
        |history| MergedHistory::from_histories(std::slice::from_ref(history)).covered_s();
    let covered_spans = counts
        .iter()
        .zip(durations)
        .map(|(counts, durations)| (covered_s(counts), covered_s(durations)));
    let durations_covered_s = covered_spans
        .filter(|(counts_s, durations_s)| durations_s < counts_s)
        .map(|(_, durations_s)| durations_s)
        .min();
    Traffic {
        counts: MergedHistory::from_histories(counts),
        durations: MergedHistory::from_histories(durations),
        durations_covered_s: durations_covered_s.unwrap_or(u64::MAX),
    }
}
