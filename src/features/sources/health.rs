//! Reports the health of sources (scheduled imports of a file into a bucket) through an alarm,
//! metrics and the support bundle. These reports never quote a file's contents.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use crate::sources::Sources;
use crate::sources::view::{SourceRunView, SourceView};
use crate::task_view::describe_failures;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_observe::outcomes::dependencies::{Dependencies, RecentError};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::State;
use ringfort_proto::resource::ResourceKind;
use ringfort_proto::sources::guard::ImportFailure;
use ringfort_proto::sources::state::{RECENT_RUNS_MAX, Source};
use ringfort_proto::tasks::state::Task;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

pub(super) fn current_failure(
    state: &State,
    source: &Source,
    task: &Task,
) -> Option<ImportFailure> {
    source.failure_to_report(
        task,
        state
            .members
            .keys()
            .filter(|node| state.member(**node).is_some())
            .count(),
    )
}

/// Returns the failing sources. Paused sources are skipped, because the operator already knows
/// about them.
fn failing_sources(state: &State) -> impl Iterator<Item = (&String, ImportFailure)> {
    let unpaused_sources = state.sources().filter(|(.., task)| !task.is_paused);
    unpaused_sources
        .filter_map(|(name, source, task)| Some((name, current_failure(state, source, task)?)))
}

impl Sources {
    fn failure_finding(&self) -> Option<Finding> {
        let state = self.control.state();
        let failures: Vec<_> = failing_sources(&state).collect();
        let (first_name, first_failure) = failures.first()?;
        let sentences = failures.iter().map(|(name, failure)| {
            format!("The source `{name}` failed: {}.", failure.description())
        });

        let awaits_approval = state
            .source(first_name)
            .is_ok_and(|(source, _)| source.import_state.blocked_file.is_some());
        let remedy = match first_failure {
            _ if awaits_approval => {
                format!(
                    "Correct the file, or approve it if it is right. The command is `ringfort source approve {first_name}`."
                )
            }
            ImportFailure::Unreachable
            | ImportFailure::DownloadTruncated
            | ImportFailure::NoContentLength => {
                "Check the source's address, and the server or directory that has the file."
                    .to_owned()
            }
            ImportFailure::RequestDenied | ImportFailure::UnexpectedWebPage => {
                "Check the source's URL and its secret.".to_owned()
            }
            ImportFailure::ClusterNotReady | ImportFailure::Interrupted => {
                "Check the other alarms, and run the source again.".to_owned()
            }
            ImportFailure::TooLarge
            | ImportFailure::Unreadable
            | ImportFailure::Empty
            | ImportFailure::FinalNewlineLost
            | ImportFailure::MostRowsMissing
            | ImportFailure::ColumnMissing
            | ImportFailure::RejectedRows
            | ImportFailure::TooManyRemovals => {
                "Correct the file, or adapt the source to it.".to_owned()
            }
        };
        let advice = format!("{remedy} See why with `ringfort source show {first_name}`.");

        let cause = describe_failures(sentences);
        Some(
            Finding::new(Code::SourceFailed, Subject::Cluster, cause, advice).with_resources(
                failures
                    .iter()
                    .map(|(name, _)| ResourceKind::Source.named(name)),
            ),
        )
    }
}

impl Subsystem for Sources {
    fn gauges(&self) -> Vec<Gauge> {
        let state = self.control.state();
        let gauge = |name, help, value| Gauge { name, help, value };
        let [attempt_count, written_row_count] = [&self.finished_attempts, &self.rows_changed]
            .map(|count| count.load(Ordering::Relaxed));
        vec![
            gauge(
                "ringfort_sources",
                "Sources of the cluster.",
                state.sections.sources.len() as u64,
            ),
            gauge(
                "ringfort_sources_failing",
                "Sources that need an operator.",
                failing_sources(&state).count() as u64,
            ),
            gauge(
                "ringfort_source_tries_total",
                "Tries of sources that this machine ran.",
                attempt_count,
            ),
            gauge(
                "ringfort_source_rows_written_total",
                "Rows that those tries added, changed or removed.",
                written_row_count,
            ),
        ]
    }

    fn findings(&self) -> Vec<Finding> {
        // A standby has a copy of this state, but it is the primary's to report.
        if self.control.state().sections.standby.is_passive() {
            return Vec::new();
        }

        self.failure_finding().into_iter().collect()
    }

    fn dependencies(&self) -> Dependencies {
        let state = self.control.state();
        let summaries = self.failure_summaries.lock();
        let recent_error = |(name, _): (&String, ImportFailure)| {
            let (scheduled_ms, summary) = summaries.get(name)?;
            let last_run = state.source(name).ok()?.0.runs.last()?;
            (last_run.tick_ms == *scheduled_ms && last_run.node_name == self.cluster.identity.name)
                .then(|| RecentError {
                    resources: vec![ResourceKind::Source.named(name)],
                    reason: format!("source `{name}`: {summary}"),
                    count: 1,
                    age_s: self
                        .cluster
                        .earliest_time_ms()
                        .saturating_sub(*scheduled_ms)
                        / 1000,
                })
        };
        Dependencies {
            errors: failing_sources(&state).filter_map(recent_error).collect(),
            ..Dependencies::default()
        }
    }

    /// The support bundle omits the URLs and paths of the files.
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("sources", async {
            let run_to_json = |run: SourceRunView| {
                json!({
                    "at": run.tick, "by": run.by, "verdict": run.outcome, "what": run.counts.to_string(),
                    "columns": run.columns, "failure": run.failure,
                })
            };
            let source_to_json = |source: SourceView| {
                let runs: Vec<Value> = source.runs.into_iter().map(run_to_json).collect();
                let mode = source.definition.mode;
                let schedule = source.schedule;
                json!({
                    "name": source.name, "kind": mode, "bucket": source.definition.bucket, "schedule": schedule,
                    "state": source.state, "failure": source.failure, "runs": runs,
                })
            };
            json!({ "sources": self.views(RECENT_RUNS_MAX, false).into_iter().map(source_to_json).collect::<Vec<_>>() })
        }))
    }
}
