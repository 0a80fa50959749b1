//! Reports on the app to operators: its status and log from all nodes, its metrics and alarms, and
//! its part of a support bundle (an archive of diagnostic data).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use crate::host::{Host, RunningApp, StartError};
use crate::log::{Cursor, LogView};
use crate::package::Package;
use crate::secrets;
use crate::setup::SetupPlan;
use crate::view::{
    AppClass, AppFailure, AppMachineStatus, AppPages, AppServer, AppStatus, AppVersion,
    HandlerStats,
};
use ringfort_base::{checksum, codec, sort, time};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_observe::outcomes::dependencies::Dependencies;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::app::tally::CallCounts;
use ringfort_proto::app::{App, AppRequest, DeployedVersion, Server, TRIAL_PERIOD_MS};
use ringfort_proto::control::State;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisResponse};
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered, json_response};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;

/// How long a status request waits for this node to finish loading a new version.
const VERSION_SWITCH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the `AppFailing` alarm is delayed if the app cannot start, or if its jobs keep failing.
/// A newly joined machine needs time to fetch the app's package, and a job's external server may be
/// briefly down.
const ALARM_GRACE_MS: u64 = 10_000;
/// How long the `AppFailing` alarm stays raised after an automatic rollback.
const ROLLBACK_ALARM_DURATION_MS: u64 = 24 * 3_600_000;
/// The `AppFailing` alarm is raised when a queue's job handler fails this many times in a row. Jobs
/// are retried, so occasional failures are normal.
const JOB_FAILURE_ALARM_THRESHOLD: u64 = 10;
/// The alarm about failing jobs ends this long after the last failure.
const JOB_FAILURE_ALARM_DURATION: Duration = Duration::from_secs(10 * 60);

pub(crate) fn alarm_subject(alarm_name: &str) -> Subject {
    let [a, b, c, d, ..] = checksum::sha256(&[alarm_name.as_bytes()]);
    Subject::App(u32::from_be_bytes([a, b, c, d]))
}

/// Lists, in order, the steps that an admin must still take before all of the app can run.
fn remaining_admin_steps(
    state: &State,
    Package { manifest, .. }: &Package,
    has_web_port: bool,
) -> Vec<String> {
    let mut steps = Vec::new();
    for name in manifest
        .servers
        .keys()
        .filter(|name| !state.sections.app.servers.contains_key(*name))
    {
        steps.push(format!(
            "give server `{name}` its address: `ringfort app server {name} URL`"
        ));
    }
    for name in manifest
        .secrets
        .keys()
        .filter(|name| !state.sections.app_secrets.contains_key(*name))
    {
        steps.push(format!(
            "set secret `{name}`: `ringfort app secrets set {name}`"
        ));
    }
    if manifest.web.is_some() && !has_web_port {
        steps.push("give its pages a port: `ringfort config set web_port 7443`".to_owned());
    }
    for name in manifest.sources.keys().filter(|name| {
        state
            .tasks
            .by_name
            .get(*name)
            .is_some_and(|task| task.is_paused)
    }) {
        steps.push(format!(
            "resume source `{name}`: `ringfort source resume {name}`"
        ));
    }
    for name in manifest
        .sinks
        .keys()
        .filter(|name| state.sink(name).is_ok_and(|sink| sink.paused))
    {
        steps.push(format!(
            "resume sink `{name}`: `ringfort sink resume {name}`"
        ));
    }
    if state.sections.site_app_state.is_suspended {
        steps.push("start the app, which a restore holds: `ringfort app start`".to_owned());
    }
    steps
}

fn server_views(app: &App, package: Option<&Package>) -> Vec<AppServer> {
    let declared_servers = package.map(|package| &package.manifest.servers);
    let names: BTreeSet<_> = declared_servers
        .into_iter()
        .flat_map(BTreeMap::keys)
        .chain(app.servers.keys())
        .collect();
    let to_view = |name: &String| AppServer {
        name: name.clone(),
        about: declared_servers
            .and_then(|servers| servers.get(name))
            .map(|server| server.description.clone()),
        origin: app.servers.get(name).map(Server::origin),
        has_secret: app
            .servers
            .get(name)
            .is_some_and(|server| server.secret.is_some()),
    };
    names.into_iter().map(to_view).collect()
}

impl Host {
    pub async fn status(&self) -> AppStatus {
        self.control.catch_up_if_possible().await;
        let state = self.control.state();
        let app = &state.sections.app;
        let Some(active_version) = app.active_version() else {
            return AppStatus {
                revision: app.revision,
                secrets: secrets::list(&state, None),
                ..AppStatus::default()
            };
        };

        let (mut machines, unanswered) = self.machine_statuses(&state).await;
        sort::by(&mut machines, |left, right| {
            left.machine.cmp(&right.machine)
        });
        let to_view = |deployed_version: &DeployedVersion| AppVersion {
            version: deployed_version.version.clone(),
            sha256: codec::hex(&deployed_version.package),
            at: time::rfc3339(deployed_version.deployed_ms),
        };
        let package = self.running_package();
        let classes = package.iter().flat_map(|package| &package.manifest.classes);
        let has_web_port = self.packages.configuration.current().web.port.is_some();
        let pages = package.as_ref().and_then(|package| {
            let public_paths = package.manifest.web.as_ref()?.public_paths.clone();
            Some(AppPages {
                url: self.addresses.web_url(),
                files: package.web_files.len(),
                public: public_paths,
            })
        });

        AppStatus {
            classes: classes
                .map(|(name, class)| AppClass {
                    name: name.clone(),
                    bucket: class.bucket.clone(),
                    format: class.format_version,
                })
                .collect(),
            servers: server_views(app, package.as_deref()),
            secrets: secrets::list(&state, package.as_ref().map(|package| &package.manifest)),
            pages,
            name: Some(active_version.name.clone()),
            revision: app.revision,
            versions: app.versions.iter().rev().map(to_view).collect(),
            on_trial_until: app
                .is_on_trial_at(self.cluster.earliest_time_ms())
                .then(|| time::rfc3339(active_version.deployed_ms + TRIAL_PERIOD_MS)),
            rolled_back: app
                .last_rollback
                .as_ref()
                .map(|rollback| rollback.reason.clone()),
            held: self.is_suspended(),
            to_do: package
                .as_ref()
                .map(|package| remaining_admin_steps(&state, package, has_web_port))
                .unwrap_or_default(),
            differences: self.differences_from_manifest(&state, active_version),
            alarms: self.raised_alarms(app),
            machines,
            unanswered,
        }
    }

    pub async fn log(&self, cursor: Cursor) -> LogView {
        // Revision 0 means that no app has ever been deployed, so no node has a log.
        if self.control.state().sections.app.revision == 0 {
            return LogView::default();
        }

        let cluster = &self.cluster;
        let local_page = async {
            self.services
                .log
                .page(cluster.identity.node.0, &cluster.identity.name, &cursor)
        };
        let (pages, unanswered) = cluster
            .query_all(
                DiagnosisQuery::App(AppRequest::Log(cursor.clone())),
                DIAGNOSIS_TIMEOUT,
                local_page,
            )
            .await;
        LogView::merge(cursor, pages, unanswered)
    }

    pub async fn handle_peer_request(&self, request: AppRequest) -> DiagnosisResponse {
        let identity = &self.cluster.identity;
        match request {
            AppRequest::Status { revision } => {
                json_response(&self.local_status_at_revision(revision).await)
            }
            AppRequest::Log(cursor) => json_response(&self.services.log.page(
                identity.node.0,
                &identity.name,
                &cursor,
            )),
            AppRequest::CallCounts { revision } => {
                let running_app = self.running_app.borrow().clone();
                let version =
                    if running_app.revision == revision && running_app.start_failure.is_none() {
                        running_app.version
                    } else {
                        None
                    };
                json_response(
                    &version
                        .map(|version| version.stats.lock().rollback_counts)
                        .unwrap_or_default(),
                )
            }
            AppRequest::LastObjectFailure { class, id } => {
                json_response(&self.object_stats.last_failure(&class, &id))
            }
            AppRequest::Stage(package_id) => {
                let load_check = async {
                    let package = self.packages.open_stored(package_id).await?;
                    crate::host::check_code_loads(&package)
                        .await
                        .map_err(StartError::Load)
                };
                json_response(
                    &load_check
                        .await
                        .map_err(|error| format!("on {}: {error}", identity.name)),
                )
            }
        }
    }

    /// Collects the app's status from all nodes. Each node first waits briefly until it runs the
    /// app revision in `state`.
    pub(crate) async fn machine_statuses(
        &self,
        state: &State,
    ) -> (Vec<AppMachineStatus>, Vec<Unanswered>) {
        let revision = state.sections.app.revision;
        let request = DiagnosisQuery::App(AppRequest::Status { revision });
        self.cluster
            .query_all(
                request,
                VERSION_SWITCH_TIMEOUT + DIAGNOSIS_TIMEOUT,
                self.local_status_at_revision(revision),
            )
            .await
    }

    /// Sends a test request from this node to one of the app's external servers, and returns the
    /// response's HTTP status.
    pub async fn test_server(&self, caller: &Caller, name: &str) -> Result<u16, NodeError> {
        self.control.state().active_app_version()?;
        let package_and_servers = self
            .running_package()
            .zip(self.services.external_servers.as_ref());
        let (package, servers) = package_and_servers
            .ok_or_else(|| crate::rejection_error("the app does not run on this machine"))?;
        servers
            .send_test_request(caller, &package.manifest, name)
            .await
    }

    pub fn running_package(&self) -> Option<Arc<Package>> {
        self.running_app
            .borrow()
            .version
            .as_ref()
            .map(|version| Arc::clone(&version.package))
    }

    async fn local_status_at_revision(&self, revision: u64) -> AppMachineStatus {
        self.wait_for_revision(revision, VERSION_SWITCH_TIMEOUT)
            .await;
        self.local_status()
    }

    fn local_status(&self) -> AppMachineStatus {
        let RunningApp {
            version,
            start_failure,
            ..
        } = self.running_app.borrow().clone();
        let machine_name = self.cluster.identity.name.clone();
        let problem = start_failure.map(|(start_error, _)| start_error);
        let Some(version) = version else {
            return AppMachineStatus {
                machine: machine_name,
                problem,
                ..AppMachineStatus::default()
            };
        };

        let stats = version.stats.lock();
        let mut total_stats = HandlerStats::default();
        for export_stats in stats.stats_by_export.values() {
            total_stats.add(export_stats);
        }

        let reported_failures = stats
            .reported_failures
            .values()
            .filter(|failure| !failure.reason.is_empty())
            .map(|failure| failure.count_and_reason());
        let unreported_failures = stats
            .unreported_failures
            .iter()
            .map(|(reason, count)| (*count, reason.clone()));
        AppMachineStatus {
            machine: machine_name,
            version: Some(version.package.manifest.version.clone()),
            sha256: Some(codec::hex(&version.package.id)),
            problem,
            pids: stats.pids.iter().copied().collect(),
            calls: total_stats.calls,
            failures: total_stats.failures,
            restarts: stats.restart_count,
            time_us: total_stats.time_us,
            exports: stats
                .stats_by_export
                .iter()
                .map(|(name, export_stats)| HandlerStats {
                    name: name.clone(),
                    ..*export_stats
                })
                .collect(),
            timers: self.object_stats.timer_stats(),
            causes: reported_failures
                .chain(unreported_failures)
                .map(|(count, reason)| AppFailure { count, reason })
                .collect(),
        }
    }

    fn differences_from_manifest(
        &self,
        state: &State,
        active_version: &DeployedVersion,
    ) -> Vec<String> {
        let Some(package) = self
            .running_package()
            .filter(|package| package.id == active_version.package)
        else {
            return vec![
                "unknown, because this machine does not run the version in force".to_owned(),
            ];
        };

        let paused_names = active_version.jobs.iter().filter(|name| {
            state
                .tasks
                .by_name
                .get(*name)
                .is_some_and(|task| task.is_paused)
        });
        let paused_names = paused_names.chain(
            package
                .manifest
                .sinks
                .keys()
                .filter(|name| state.sink(name).is_ok_and(|sink| sink.paused)),
        );
        let mut differences: Vec<_> = paused_names
            .map(|name| format!("`{name}` is paused"))
            .collect();

        let missing_buckets = package
            .manifest
            .buckets
            .keys()
            .filter(|name| !state.buckets.contains_key(*name));
        differences.extend(missing_buckets.map(|name| {
            format!("bucket `{name}` is missing; restore it from a backup: `ringfort restore FILE --bucket {name}`")
        }));

        match SetupPlan::plan(
            &package,
            Some(&package),
            state,
            self.cluster.earliest_time_ms(),
        ) {
            Ok(SetupPlan { steps, notes, .. }) => {
                differences.extend(
                    steps
                        .iter()
                        .map(|step| format!("applying it again {}", step.description))
                        .chain(notes),
                );
            }
            Err(error) => differences.push(error.to_string()),
        }
        differences
    }

    /// Returns the names of the alarms that the app's code has raised. Starts from the replicated
    /// state in `app`, and applies this node's changes that are not yet replicated.
    pub(crate) fn raised_alarms(&self, app: &App) -> Vec<String> {
        let mut alarms = app.alarms.clone();
        alarms.extend(self.unpublished_alarms(app));
        alarms
            .into_iter()
            .filter(|(_, alarm)| alarm.is_raised)
            .map(|(name, _)| name)
            .collect()
    }
}

impl Subsystem for Host {
    fn gauges(&self) -> Vec<Gauge> {
        let status = self.local_status();
        let gauge = |name, help, value| Gauge { name, help, value };
        vec![
            gauge(
                "ringfort_app_processes",
                "Processes of the app that take calls.",
                status.pids.len() as u64,
            ),
            gauge(
                "ringfort_app_calls_total",
                "Calls of the app's running version.",
                status.calls,
            ),
            gauge(
                "ringfort_app_failures_total",
                "Calls that threw, answered 500 or broke a limit.",
                status.failures,
            ),
            gauge(
                "ringfort_app_restarts_total",
                "Processes that died or broke a limit.",
                status.restarts,
            ),
            gauge(
                "ringfort_app_call_microseconds_total",
                "Total time of calls, including their waits.",
                status.time_us,
            ),
        ]
    }

    fn dependencies(&self) -> Dependencies {
        let version = self.running_app.borrow().version.clone();
        version
            .map(|version| version.dependencies())
            .unwrap_or_default()
    }

    fn local_findings(&self, this_node: Subject) -> Vec<Finding> {
        let RunningApp {
            version,
            start_failure,
            previous_period_counts,
            trust_error,
            ..
        } = self.running_app.borrow().clone();
        if let Some((start_error, _)) = start_failure {
            let cause = format!("It cannot start the app's version in force: {start_error}.");
            let finding = Finding::new(
                Code::AppFailing,
                this_node,
                cause,
                "Remove that cause; it tries again by itself.",
            );
            return vec![Finding {
                raise_delay_ms: ALARM_GRACE_MS,
                ..finding
            }];
        }

        if let Some(trust_error) = trust_error {
            let cause = format!("The app still runs, but would not start again: {trust_error}.");
            return vec![Finding::new(
                Code::AppFailing,
                this_node,
                cause,
                "Trust its key again, or apply a package that this machine trusts.",
            )];
        }

        let Some(stats) = version.as_ref().map(|version| version.stats.lock()) else {
            return Vec::new();
        };
        let state = self.control.state();
        if let Some(name) = stats
            .missing_secrets
            .iter()
            .find(|name| !state.sections.app_secrets.contains_key(*name))
        {
            let cause = format!("The app needs the secret `{name}`, which this site has not set.");
            let remedy = format!(
                "Set it on the console's page App, or with `ringfort app secrets set {name}`."
            );
            return vec![Finding::new(Code::AppFailing, this_node, cause, remedy)];
        }

        // Check the failure rate of the current and the previous counting period, first combined
        // and then separately. The combined counts are needed because a period that has just begun
        // may have too few calls for a meaningful rate.
        let counts_to_check = [
            stats.current_period_counts.plus(&previous_period_counts),
            stats.current_period_counts,
            previous_period_counts,
        ];
        if let Some(reason) = counts_to_check
            .iter()
            .find_map(|counts| counts.failure_reason(&CallCounts::default()))
        {
            let remedy = "`ringfort app status` names the causes. Send a bundle to the vendor, or roll the app back.";
            let finding = Finding::new(
                Code::AppFailing,
                this_node,
                format!("The app fails: in the last minutes {reason}."),
                remedy,
            );
            let Some((export, onset)) = stats.recent_errors.export_with_most_frequent_error()
            else {
                return vec![finding];
            };

            let mut finding = finding
                .with_resources([export.clone()])
                .with_resources(stats.resource_uses.documents_used_by(&export.name));
            finding.facts.onsets_ms.push(onset.as_millis());
            return vec![finding];
        }

        if let Some(outage) = self
            .services
            .external_servers
            .as_ref()
            .and_then(|servers| servers.outages.finding(this_node))
        {
            return vec![outage];
        }

        let failing_job_export =
            stats
                .consecutive_failures
                .iter()
                .find(|(_, (count, last_failure_at))| {
                    *count >= JOB_FAILURE_ALARM_THRESHOLD
                        && last_failure_at.elapsed() < JOB_FAILURE_ALARM_DURATION
                });
        let Some((export, _)) = failing_job_export else {
            return Vec::new();
        };

        let cause = format!(
            "The app fails: `{export}` has failed its last {JOB_FAILURE_ALARM_THRESHOLD} tries of jobs."
        );
        let remedy = "`ringfort app status` names the causes. If a server fails, check that server. Otherwise send \
                     a bundle to the vendor, or roll the app back.";
        let finding = Finding {
            raise_delay_ms: ALARM_GRACE_MS,
            ..Finding::new(Code::AppFailing, this_node, cause, remedy)
        };
        vec![finding.with_resources([ResourceKind::Export.named(export)])]
    }

    fn findings(&self) -> Vec<Finding> {
        let Some(package) = self.running_package() else {
            return Vec::new();
        };
        let to_finding = |name: &String| {
            let alarm = package.manifest.alarms.get(name)?;

            let cause = format!(
                "App {}, alarm `{name}`: {}",
                package.manifest.name, alarm.text
            );
            Some(Finding::new(
                Code::AppAlarm,
                alarm_subject(name),
                cause,
                &alarm.remedy,
            ))
        };

        let app = &self.control.state().sections.app;
        let is_recent = |at_ms: u64| {
            at_ms.abs_diff(self.cluster.earliest_time_ms()) < ROLLBACK_ALARM_DURATION_MS
        };
        let remedy = "Send a bundle to the vendor. This alarm ends when a package is applied, or after a day.";
        let rollback_findings = app
            .last_rollback
            .iter()
            .filter(|rollback| rollback.is_automatic && is_recent(rollback.at_ms))
            .map(|rollback| {
                let cause = format!("The app was rolled back {}.", rollback.reason);
                Finding::new(Code::AppFailing, Subject::App(0), cause, remedy)
            });

        let suspension_finding = self.is_suspended().then(|| {
            let cause = "A restore holds the app: it answers no device, and runs no timer or job."
                .to_owned();
            let remedy =
                "Take the steps that its page or `ringfort app status` lists, then start it.";
            Finding::new(Code::AppBehind, Subject::App(0), cause, remedy)
        });

        self.raised_alarms(app)
            .iter()
            .filter_map(to_finding)
            .chain(rollback_findings)
            .chain(suspension_finding)
            .collect()
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::of_all_machines("app", async {
            let package = self.running_package();
            let entries = self.services.log.recent_entries();
            let redact = move || {
                let source = package.as_ref().and_then(|package| package.source.as_ref());
                Ok(entries
                    .iter()
                    .map(|entry| entry.redacted(source))
                    .collect::<Vec<_>>())
            };
            let log = worker::run_blocking("reading the app's log", redact)
                .await
                .unwrap_or_else(|error| vec![error.to_string()]);
            json!({ "app": self.status().await, "log": log })
        }))
    }
}
