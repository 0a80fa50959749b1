//! The alarm, the metrics and the support bundle section for scheduled tasks. A task may call an
//! external program. None of these outputs quotes that program's response.

use serde_json::{Value, json};

use super::TaskService;
use crate::task_view::{RunOutcome, RunView, describe_failures};
use ringfort_base::time::MonotonicTime;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_observe::outcomes::dependencies::{Dependencies, RecentError};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::ResourceKind;
use ringfort_proto::tasks::definition::On;
use ringfort_proto::tasks::health;
use ringfort_proto::tasks::ledger::LedgerOutcome;
use ringfort_runtime::settings::calls::CallError;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// How many of each task's runs a support bundle includes: enough for a month of a nightly task.
const BUNDLE_RUNS_PER_TASK: usize = 30;

impl TaskService {
    pub(super) fn record_connect_result(&self, task_name: &str, error: Option<&CallError>) {
        let state = self.control.state();
        let mut errors = self.connect_errors.lock();
        errors.retain(|name, _| name != task_name && state.tasks.by_name.contains_key(name));
        errors.extend(error.map(|error| {
            (
                task_name.to_owned(),
                (MonotonicTime::now(), error.to_string()),
            )
        }));
    }

    /// Returns the name and failure reason of each failing task. `placement` selects either the
    /// tasks that run on one node or those that run on every node. Omits sources (scheduled file
    /// imports), which have their own alarm.
    fn failing_tasks(&self, placement: On) -> Vec<(String, String)> {
        let state = self.control.state();
        let now_ms = self.cluster.earliest_time_ms();
        let tasks = if placement == On::One {
            self.cluster_dispatcher.tasks()
        } else {
            self.local_dispatcher.tasks()
        };
        let matching_tasks = tasks.by_name.iter().filter(|(name, task)| {
            task.definition.runs_on == placement && !state.sections.sources.contains_key(*name)
        });
        matching_tasks
            .filter_map(|(name, task)| Some((name.clone(), health::current_failure(task, now_ms)?)))
            .collect()
    }
}

impl Subsystem for TaskService {
    fn gauges(&self) -> Vec<Gauge> {
        let failing_count =
            (self.failing_tasks(On::One).len() + self.failing_tasks(On::Each).len()) as u64;
        vec![Gauge {
            name: "ringfort_tasks_failing",
            help: "Tasks whose last run did not succeed.",
            value: failing_count,
        }]
    }

    fn findings(&self) -> Vec<Finding> {
        // A standby has a copy of this state, but it is the primary's to report.
        if self.control.state().sections.standby.is_passive() {
            return Vec::new();
        }

        let identity = &self.cluster.identity;
        let alarm_scopes = [
            (On::One, Subject::Cluster, String::new()),
            (
                On::Each,
                Subject::Node(identity.node),
                format!(" on {}", identity.name),
            ),
        ];
        let to_finding = |(placement, subject, node_suffix): (On, Subject, String)| {
            let failures = self.failing_tasks(placement);
            let (first_name, _) = failures.first()?;
            let sentences = failures
                .iter()
                .map(|(name, reason)| format!("The task `{name}` failed{node_suffix}: {reason}."));

            let remedy = format!(
                "See the details of each run with `ringfort task runs {first_name}`. The alarm ends when a run \
                 succeeds, when a program runs a task that should always run, or when you pause the task."
            );
            let cause = describe_failures(sentences);
            Some(
                Finding::new(Code::TaskFailing, subject, cause, remedy).with_resources(
                    failures
                        .iter()
                        .map(|(name, _)| ResourceKind::Task.named(name)),
                ),
            )
        };
        alarm_scopes.into_iter().filter_map(to_finding).collect()
    }

    fn dependencies(&self) -> Dependencies {
        let failing_tasks = [self.failing_tasks(On::One), self.failing_tasks(On::Each)].concat();
        let connect_errors = self.connect_errors.lock();
        let recent_error = |(name, _): &(String, String)| {
            let (failed_at, error) = connect_errors.get(name)?;
            Some(RecentError {
                resources: vec![ResourceKind::Task.named(name)],
                reason: format!(
                    "task `{name}`: {} cannot connect to its program: {error}",
                    self.cluster.identity.name
                ),
                count: 1,
                age_s: failed_at.elapsed().as_secs(),
            })
        };
        Dependencies {
            errors: failing_tasks.iter().filter_map(recent_error).collect(),
            ..Dependencies::default()
        }
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("tasks", async {
            let state = self.control.state();
            let mut tasks = Vec::new();
            for view in self
                .views(false)
                .into_iter()
                .filter(|view| !state.sections.sources.contains_key(&view.name))
            {
                let Some(task) = state.tasks.by_name.get(&view.name) else {
                    continue;
                };

                let run_to_json = |run: RunView| {
                    let failed_outcome = [
                        LedgerOutcome::Failed,
                        LedgerOutcome::Unknown,
                        LedgerOutcome::Missed,
                    ]
                    .into_iter()
                    .find(|outcome| run.outcome == Some(RunOutcome::from_name(outcome.name())));
                    let failure = failed_outcome.and_then(|failed_outcome| {
                        health::failure_reason(&task.definition, failed_outcome, &run.note)
                    });
                    json!({ "at": run.tick, "by": run.by, "verdict": run.result(), "tries": run.try_number, "took_ms": run.took_ms, "failure": failure })
                };
                let runs = self
                    .run_history(&view.name, None, BUNDLE_RUNS_PER_TASK, false)
                    .await
                    .map(|page| page.runs)
                    .unwrap_or_default();
                let runs: Vec<Value> = runs.into_iter().map(run_to_json).collect();
                tasks.push(json!({ "name": view.name, "schedule": view.schedule, "state": view.state, "next": view.next, "runs": runs }));
            }

            json!({ "tasks": tasks })
        }))
    }
}
