//! Collects the outcomes and dependencies of all machines, and caches their analysis for the pages
//! that show it live.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::view::{OutcomesView, SeriesView};
use super::{HISTORY_REQUEST_TIMEOUT, Trends, evidence};
use crate::timeline::Filter;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::crash::Short;
use ringfort_observe::outcomes::causes;
use ringfort_observe::outcomes::dependencies::Dependencies;
use ringfort_observe::outcomes::history::{History, Merged, PARTS};
use ringfort_observe::outcomes::traffic::Traffic;
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// An older snapshot is never shown, and its memory is freed.
const AGE_MAX: Duration = Duration::from_secs(30);
/// How long a page waits for a new snapshot if it could show the last one, and if there is none.
const REFRESH_WAIT: Duration = Duration::from_millis(300);
const FIRST_WAIT: Duration = Duration::from_secs(2);
const DAY_S: u64 = 86_400;

pub struct Snapshot {
    pub view: OutcomesView,
    pub traffic: Traffic,
    /// The latest crash of a machine within the last day.
    pub crash: Option<Short>,
    pub at_ms: u64,
}

#[derive(Default)]
pub(super) struct Cache {
    latest: Option<(Instant, Arc<Snapshot>)>,
    /// Whether a refresh has begun since this machine's last step.
    is_requested: bool,
}

impl Cache {
    pub(super) fn handle_step(&mut self) {
        self.is_requested = false;
        self.latest.take_if(|(at, _)| at.elapsed() > AGE_MAX);
    }
}

impl Trends {
    pub async fn view(&self) -> Result<OutcomesView, NodeError> {
        Ok(self.collect().await?.view.clone())
    }

    /// A recent snapshot. `None` if there is none in time, because a page must not wait for an
    /// unresponsive machine.
    pub async fn snapshot(self: &Arc<Self>) -> Option<Arc<Snapshot>> {
        let (was_requested, has_one) = {
            let mut cache = self.cache.lock();
            (
                std::mem::replace(&mut cache.is_requested, true),
                cache.latest.is_some(),
            )
        };

        let refresh = async {
            if was_requested {
                drop(self.comparing.lock().await);
            } else {
                let this = Arc::clone(self);
                drop(
                    worker::spawn(
                        "comparing outcomes",
                        async move { drop(this.collect().await) },
                    )
                    .await,
                );
            }
        };
        let _may_finish_later =
            tokio::time::timeout(if has_one { REFRESH_WAIT } else { FIRST_WAIT }, refresh).await;
        self.cache
            .lock()
            .latest
            .as_ref()
            .map(|(_, snapshot)| Arc::clone(snapshot))
    }

    /// A new snapshot.
    pub async fn collect(&self) -> Result<Arc<Snapshot>, NodeError> {
        let _guard = self.comparing.lock().await;
        let at_ms = WallTime::now().as_millis();
        let ((counts, unanswered), times, dependencies, crash) = tokio::join!(
            self.gather(0..PARTS),
            async { self.gather(PARTS..2 * PARTS).await.0 },
            self.gather_dependencies(),
            self.crash_reports
                .latest_crash(at_ms.saturating_sub(DAY_S * 1000)),
        );

        let compare = move || {
            let traffic = merge(&counts, &times);
            Ok((
                causes::find(&traffic, &dependencies),
                SeriesView::all(&traffic, at_ms),
                traffic,
                dependencies,
            ))
        };
        let (causes, series, traffic, dependencies) =
            worker::block("comparing outcomes", compare).await?;

        let mut view = OutcomesView::new(series, &traffic, &dependencies, unanswered);
        if let Some(oldest_s) = causes
            .iter()
            .map(|it| it.lead.age_s + it.lead.uncertainty_s)
            .max()
        {
            let filter = Filter {
                since_ms: at_ms.saturating_sub((oldest_s + DAY_S) * 1000),
                ..Filter::default()
            };
            let entries = self.timeline.view(&filter).await.entries;
            let site = evidence::Site {
                view: &view,
                traffic: &traffic,
                dependencies: &dependencies,
                now_ms: at_ms,
            };
            view.changes = site.explain(causes, entries);
        }

        let snapshot = Arc::new(Snapshot {
            view,
            traffic,
            crash,
            at_ms,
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

    /// Every machine runs the same app, so one that does not respond leaves little out.
    async fn gather_dependencies(&self) -> Dependencies {
        let own = async { self.local_dependencies() };
        Dependencies::merge(
            self.cluster
                .ask_all(Question::Dependencies, HISTORY_REQUEST_TIMEOUT, own)
                .await
                .0,
        )
    }
}

fn merge(counts: &[History], times: &[History]) -> Traffic {
    // A machine that was updated has counts from before it recorded durations. One that has joined
    // has neither.
    let known_s = |part| Merged::of(std::slice::from_ref(part)).known_s();
    let spans = counts
        .iter()
        .zip(times)
        .map(|(counts, times)| (known_s(counts), known_s(times)));
    let timed_s = spans
        .filter(|(counted_s, timed_s)| timed_s < counted_s)
        .map(|(_, timed_s)| timed_s)
        .min();
    Traffic {
        counts: Merged::of(counts),
        times: Merged::of(times),
        timed_s: timed_s.unwrap_or(u64::MAX),
    }
}
