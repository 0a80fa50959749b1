//! Runs the node's background workers. A worker that panics is restarted.

use std::sync::Arc;

use tokio::sync::watch;

use crate::Node;
use futures_util::future::OptionFuture;
use ringfort_admin::access::departure::DepartureProgress;
use ringfort_apps::host::{AlarmPeriodStart, Host};
use ringfort_backup::chain::check::CheckProgress;
use ringfort_backup::chain::extend::{DirectoryIncrements, S3Increments};
use ringfort_backup::default_dir::cleanup::LastCleanup;
use ringfort_backup::scheduler::Scheduler;
use ringfort_base::tasks::{self, Kind, WorkerState};
use ringfort_base::tick;
use ringfort_cluster::handoff::HandoffDriver;
use ringfort_cluster::handoff::gaps::GapRefiller;
use ringfort_cluster::handoff::removal::FinishedRemovals;
use ringfort_cluster::repair::RepairRounds;
use ringfort_cluster::repair::tombstones::PurgeTaskState;
use ringfort_diagnostics::blackbox::figures::FigureSampling;
use ringfort_diagnostics::crashes::CrashReports;
use ringfort_diagnostics::crashes::stacks::StackCopy;
use ringfort_diagnostics::notifications::syslog::SyslogSender;
use ringfort_features::files::collector::CollectorState;
use ringfort_features::files::sweeper::SweepProgress;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::worker::{self, Stop, Wake, Worker};

/// Starts the workers that this node needs to take part in the Raft group, which replicates the
/// cluster's metadata. With them, the node can follow the Raft log and vote.
pub fn start_membership_workers(node: &Node) {
    spawn(node, &node.control);
    spawn(node, &node.durability);
}

/// Starts the remaining workers, which [`start_membership_workers`] leaves out.
pub fn start_service_workers(node: &Node) {
    spawn(node, &node.sampler);
    spawn(node, &node.trends);
    spawn(node, &node.fleets.last_seen);
    spawn::<FigureSampling>(node, &node.black_box);
    spawn(node, &node.disk_monitor);

    spawn(node, &node.access);
    spawn(node, &node.single_sign_on);

    spawn::<HandoffDriver>(node, &node.handoff);
    spawn(node, &node.configuration);
    spawn(node, &node.availability);
    spawn::<FinishedRemovals>(node, &node.handoff);
    spawn(node, &node.repair.scrubber);
    spawn::<Option<GapRefiller>>(node, &node.handoff);
    spawn(node, &node.missing_files_recovery);
    spawn::<Option<RepairRounds>>(node, &node.repair);
    spawn(node, &node.event_watcher);
    spawn::<PurgeTaskState>(node, &node.repair);
    spawn(node, &node.clock);

    spawn_while_open(node, &Arc::new(Scheduler(Arc::clone(&node.backups))));
    spawn_while_open(node, &Arc::new(Scheduler(Arc::clone(&node.s3_backups))));
    spawn::<LastCleanup>(node, &node.backups);
    spawn::<()>(node, &node.backups);
    spawn_while_open::<DirectoryIncrements>(node, &node.backups);
    spawn_while_open::<S3Increments>(node, &node.backups);
    spawn_while_open::<CheckProgress>(node, &node.backups);
    spawn::<Option<_>>(node, &node.black_box);

    spawn::<Option<_>>(node, &node.identity_files);
    spawn::<DepartureProgress>(node, &node.identity_files);
    spawn(node, &node.trust);
    spawn(node, &node.upgrades);

    spawn_while_open(node, &node.tasks);
    spawn_while_open::<Option<_>>(node, &node.documents);
    spawn_while_open::<()>(node, &node.documents);
    spawn(node, &node.indexes);
    spawn_while_open::<SweepProgress>(node, &node.files);
    spawn::<CollectorState>(node, &node.files);

    spawn_while_open::<Option<_>>(node, &node.app);
    spawn_while_open::<AlarmPeriodStart>(node, &node.app);
    spawn_while_open(node, &node.objects);
    spawn_while_open(node, &node.queues);
    spawn_while_open(node, &node.app_workers);

    spawn_while_open(node, &node.presence);
    spawn(node, &node.sinks);
    spawn(node, &node.second_site);
    spawn(node, &node.standby);

    spawn(node, &node.mailer);
    spawn(node, &node.vendor_hub);
    spawn(node, &node.snmp);
    spawn(
        node,
        &Arc::new(SyslogSender(node.syslog.clone(), node.alarms.clone())),
    );

    // The following are plain async tasks instead of `Worker`s, because they wait for individual
    // events and have no work loop.
    let (app, crash_reports) = (node.app.clone(), node.crash_reports.clone());
    worker::spawn_supervised("app failures", move || {
        report_app_failures(app.clone(), crash_reports.clone())
    });
    worker::spawn(
        "following a recovery",
        node.restarts.clone().restart_after_recovery(),
    );
    worker::spawn(
        "following a change of role",
        node.restarts.clone().restart_when_passive(),
    );
    worker::spawn(
        "trusted time",
        node.clock.clone().adopt_trusted_time(node.cluster.clone()),
    );
    worker::spawn(
        "installed program",
        node.upgrades.clone().upgrade_installation(),
    );
}

/// Starts a worker of `subsystem`. `S` is the type of the state that the worker carries from one
/// call of `work` to the next. If the subsystem has several workers, `S` selects one of them.
fn spawn<S: Default + Send + 'static>(node: &Node, subsystem: &Arc<impl Worker<S>>) {
    let (node, subsystem) = (node.clone(), subsystem.clone());
    worker::spawn_supervised(worker_name(&*subsystem), move || {
        run_worker(node.clone(), subsystem.clone())
    });
}

/// Like [`spawn`], for a worker that changes data or acts on it. It runs only while the site is
/// open, and so not on a standby.
fn spawn_while_open<S: Default + Send + 'static>(node: &Node, subsystem: &Arc<impl Worker<S>>) {
    let (node, subsystem) = (node.clone(), subsystem.clone());
    worker::spawn_supervised(worker_name(&*subsystem), move || {
        let (node, subsystem) = (node.clone(), subsystem.clone());
        async move {
            loop {
                tokio::select! {
                    biased;
                    () = node.control.wait_for_site(true) => {}
                    () = node.stopping.wait_until_begun() => return,
                }
                tokio::select! {
                    () = run_worker(node.clone(), subsystem.clone()) => return,
                    () = node.control.wait_for_site(false) => {}
                }
            }
        }
    });
}

fn worker_name<S: Default + Send, W: Worker<S>>(_: &W) -> &'static str {
    W::NAME
}

/// Runs a worker's loop until the node stops or `work` returns `Wake::Never`. Each round waits for
/// the worker's wake condition or signal, and then calls `work`.
async fn run_worker<S: Default + Send, W: Worker<S>>(node: Node, subsystem: Arc<W>) {
    let task_group = tasks::group_named(W::NAME, Kind::Kept);
    let mut change_receivers = ChangeReceivers {
        control: node.control.watch_index(),
        settings: node.configuration.watch(),
    };
    let mut stop_signal = std::pin::pin!(wait_for_stop(&node, W::STOP));
    let mut carried_state = S::default();
    let mut wake_condition = W::START;

    while wake_condition != Wake::Never {
        if wake_condition != Wake::Now {
            task_group.set_state(WorkerState::Idle);
        }
        tokio::select! {
            biased;
            () = &mut stop_signal => break,
            () = change_receivers.wait(wake_condition) => {}
            () = subsystem.signal(&mut carried_state) => {}
        }

        task_group.set_state(WorkerState::Active);
        change_receivers.control.mark_unchanged();
        change_receivers.settings.mark_unchanged();
        wake_condition = tokio::select! {
            biased;
            () = &mut stop_signal, if W::STOP != Stop::AfterRound => break,
            next_condition = subsystem.work(&mut carried_state) => next_condition,
        };
    }

    subsystem.finish(&mut carried_state).await;
    task_group.set_state(WorkerState::Stopped);
}

/// Returns when the shutdown reaches the phase in which a worker with this `stop_policy` must stop.
async fn wait_for_stop(node: &Node, stop_policy: Stop) {
    match stop_policy {
        Stop::AfterRound | Stop::Cancel => node.stopping.wait_until_begun().await,
        Stop::CancelAfterLastRequest => node.closing.wait_until_begun().await,
        Stop::Never => std::future::pending().await,
    }
}

/// Notifies a worker of changes to the control state (the cluster's metadata) and to the settings.
struct ChangeReceivers {
    control: watch::Receiver<u64>,
    settings: watch::Receiver<Arc<Settings>>,
}

impl ChangeReceivers {
    /// Waits until `wake_condition` is met. Never returns for `Wake::Signal` and `Wake::Never`,
    /// which involve no timer or change.
    async fn wait(&mut self, wake_condition: Wake) {
        let timer = match wake_condition {
            Wake::Now => return,
            Wake::After(delay) => Some(tokio::time::sleep(delay)),
            Wake::Tick(period)
            | Wake::ControlChangeOrTick(period)
            | Wake::SettingsChangeOrTick(period) => Some(tick::next(period)),
            Wake::ControlChange | Wake::SettingsChange | Wake::Signal | Wake::Never => None,
        };
        let wakes_on_control = matches!(
            wake_condition,
            Wake::ControlChange | Wake::ControlChangeOrTick(_)
        );
        let wakes_on_settings = matches!(
            wake_condition,
            Wake::SettingsChange | Wake::SettingsChangeOrTick(_)
        );

        tokio::select! {
            Some(()) = OptionFuture::from(timer) => {}
            Ok(()) = self.control.changed(), if wakes_on_control => {}
            Ok(()) = self.settings.changed(), if wakes_on_settings => {}
            else => std::future::pending().await,
        }
    }
}

/// Turns each failure of the deployed app into a crash report.
async fn report_app_failures(app: Arc<Host>, crash_reports: Arc<CrashReports>) {
    while let Some((failure, stack)) = app.next_failure().await {
        let stack = stack.map(|stack| {
            StackCopy::new(
                stack.snapshot.registers,
                stack.snapshot.stack_address,
                stack.memory.into(),
            )
        });
        crash_reports
            .report_app_failure(
                failure.app_version,
                failure.reason,
                failure.backtrace,
                failure.log_lines,
                stack,
                failure.repeat_counter,
            )
            .await;
    }
}
