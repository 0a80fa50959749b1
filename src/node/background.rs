//! Runs the node's background workers. A worker that panics is restarted.

use std::sync::Arc;

use tokio::sync::watch;

use crate::Node;
use futures_util::future::OptionFuture;
use ringfort_admin::access::departure::Departure;
use ringfort_apps::host::{HealthPeriod, Host};
use ringfort_backup::scheduler::{AttemptHistory, LastTidying};
use ringfort_base::tasks::{self, Kind, WorkerState};
use ringfort_base::tick;
use ringfort_cluster::handoff::HandoffDriver;
use ringfort_cluster::handoff::gaps::Refiller;
use ringfort_cluster::handoff::removal::FinishedRemovals;
use ringfort_cluster::repair::RepairRounds;
use ringfort_cluster::repair::tombstones::Purges;
use ringfort_diagnostics::blackbox::figures::FigureSampling;
use ringfort_diagnostics::crashes::CrashReports;
use ringfort_diagnostics::crashes::stacks::StackCopy;
use ringfort_diagnostics::notifications::syslog::SyslogSender;
use ringfort_features::files::collector::Collections;
use ringfort_features::files::sweeper::SweepProgress;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::worker::{self, Stop, Wake, Worker};

/// Starts the workers without which this node neither follows the control group nor votes in it.
pub fn keep_membership(node: &Node) {
    spawn(node, &node.control);
    spawn(node, &node.durability);
}

/// Starts all workers that [`keep_membership`] does not start.
pub fn keep_services(node: &Node) {
    spawn(node, &node.sampler);
    spawn(node, &node.trends);
    spawn(node, &node.fleets.last_seen);
    spawn::<FigureSampling>(node, &node.black_box);
    spawn(node, &node.disk_monitor);

    spawn(node, &node.access);
    spawn(node, &node.sign_on);

    spawn::<HandoffDriver>(node, &node.handoff);
    spawn(node, &node.configuration);
    spawn(node, &node.availability);
    spawn::<FinishedRemovals>(node, &node.handoff);
    spawn(node, &node.repair.scrubber);
    spawn::<Option<Refiller>>(node, &node.handoff);
    spawn(node, &node.rebuilder);
    spawn::<Option<RepairRounds>>(node, &node.repair);
    spawn(node, &node.event_watcher);
    spawn::<Purges>(node, &node.repair);
    spawn(node, &node.clock);

    spawn::<Option<AttemptHistory>>(node, &node.backups);
    spawn::<LastTidying>(node, &node.backups);
    spawn::<()>(node, &node.backups);
    spawn(node, &node.s3_backups);
    spawn::<Option<_>>(node, &node.black_box);

    spawn::<Option<_>>(node, &node.identity_files);
    spawn::<Departure>(node, &node.identity_files);
    spawn(node, &node.trust);
    spawn(node, &node.updates);

    spawn(node, &node.tasks);
    spawn::<Option<_>>(node, &node.documents);
    spawn::<()>(node, &node.documents);
    spawn(node, &node.indexes);
    spawn::<SweepProgress>(node, &node.files);
    spawn::<Collections>(node, &node.files);

    spawn::<Option<_>>(node, &node.app);
    spawn::<HealthPeriod>(node, &node.app);
    spawn(node, &node.objects);
    spawn(node, &node.queues);
    spawn(node, &node.app_workers);

    spawn(node, &node.presence);
    spawn(node, &node.sinks);
    spawn(node, &node.site);

    spawn(node, &node.mailer);
    spawn(node, &node.hub);
    spawn(node, &node.snmp);
    spawn(
        node,
        &Arc::new(SyslogSender(node.syslog.clone(), node.alarms.clone())),
    );

    // These tasks wait for single events, and have no rounds.
    let (app, reports) = (node.app.clone(), node.crash_reports.clone());
    worker::keep("app failures", move || {
        report_app_failures(app.clone(), reports.clone())
    });
    worker::spawn(
        "following a recovery",
        node.restarts.clone().follow_recovery(),
    );
    worker::spawn(
        "trusted time",
        node.clock.clone().adopt_trusted_time(node.cluster.clone()),
    );
    worker::spawn(
        "installed program",
        node.updates.clone().run_program_update(),
    );
}

fn spawn<P: Default + Send + 'static>(node: &Node, subsystem: &Arc<impl Worker<P>>) {
    fn name_of<P: Default + Send, W: Worker<P>>(_: &W) -> &'static str {
        W::NAME
    }

    let (node, subsystem) = (node.clone(), subsystem.clone());
    worker::keep(name_of(&*subsystem), move || {
        run(node.clone(), subsystem.clone())
    });
}

/// Runs the rounds of a worker until the node stops.
async fn run<P: Default + Send, W: Worker<P>>(node: Node, subsystem: Arc<W>) {
    let group = tasks::group_named(W::NAME, Kind::Kept);
    let mut changes = Changes {
        control: node.control.watch_index(),
        settings: node.configuration.watch(),
    };
    let mut stop = std::pin::pin!(stop(&node, W::STOP));
    let mut progress = P::default();
    let mut wake = W::START;

    while wake != Wake::Never {
        if wake != Wake::Now {
            group.set_state(WorkerState::Idle);
        }
        tokio::select! {
            biased;
            () = &mut stop => break,
            () = changes.wait(wake) => {}
            () = subsystem.signal(&mut progress) => {}
        }

        group.set_state(WorkerState::Active);
        changes.control.mark_unchanged();
        changes.settings.mark_unchanged();
        wake = tokio::select! {
            biased;
            () = &mut stop, if W::STOP != Stop::AfterRound => break,
            next = subsystem.work(&mut progress) => next,
        };
    }

    subsystem.finish(&mut progress).await;
    group.set_state(WorkerState::Stopped);
}

async fn stop(node: &Node, stop: Stop) {
    match stop {
        Stop::AfterRound | Stop::Cancel => node.stopping.begun().await,
        Stop::AtClose => node.closing.begun().await,
        Stop::Never => std::future::pending().await,
    }
}

/// The changes that a worker has not seen yet.
struct Changes {
    control: watch::Receiver<u64>,
    settings: watch::Receiver<Arc<Settings>>,
}

impl Changes {
    async fn wait(&mut self, wake: Wake) {
        let timer = match wake {
            Wake::Now => return,
            Wake::After(delay) => Some(tokio::time::sleep(delay)),
            Wake::Tick(period)
            | Wake::ControlChangeOrTick(period)
            | Wake::SettingsChangeOrTick(period) => Some(tick::next(period)),
            Wake::ControlChange | Wake::SettingsChange | Wake::Signal | Wake::Never => None,
        };
        let on_control = matches!(wake, Wake::ControlChange | Wake::ControlChangeOrTick(_));
        let on_settings = matches!(wake, Wake::SettingsChange | Wake::SettingsChangeOrTick(_));

        tokio::select! {
            Some(()) = OptionFuture::from(timer) => {}
            Ok(()) = self.control.changed(), if on_control => {}
            Ok(()) = self.settings.changed(), if on_settings => {}
            else => std::future::pending().await,
        }
    }
}

async fn report_app_failures(app: Arc<Host>, reports: Arc<CrashReports>) {
    while let Some((failure, stack)) = app.next_failure().await {
        let stack = stack.map(|stack| {
            StackCopy::new(
                stack.snapshot.registers,
                stack.snapshot.start,
                stack.memory.into(),
            )
        });
        reports
            .report_app(
                failure.version,
                failure.reason,
                failure.backtrace,
                failure.log,
                stack,
                failure.repeats,
            )
            .await;
    }
}
