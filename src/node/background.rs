//! Starts the node's background tasks. Those that run as long as the node does are restarted after
//! a panic.

use crate::Node;
use ringfort_admin::access::Access;
use ringfort_admin::access::operators::IdentityFiles;
use ringfort_admin::access::session::sign_on::SignOn;
use ringfort_admin::access::trust::TrustService;
use ringfort_admin::update::Updates;
use ringfort_apps::host::Host;
use ringfort_apps::objects::Objects;
use ringfort_apps::workers::Workers;
use ringfort_backup::Backups;
use ringfort_backup::s3::S3Backups;
use ringfort_cluster::durability::Durability;
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::repair::Repair;
use ringfort_cluster::repair::rebuild::Rebuilder;
use ringfort_cluster::repair::scrub::Scrubber;
use ringfort_diagnostics::blackbox::BlackBox;
use ringfort_diagnostics::crashes::stacks::StackCopy;
use ringfort_diagnostics::event_watcher::EventWatcher;
use ringfort_diagnostics::health::DiskMonitor;
use ringfort_diagnostics::history::availability::Availability;
use ringfort_diagnostics::history::series::Sampler;
use ringfort_diagnostics::history::trends::Trends;
use ringfort_diagnostics::notifications::mail::Mailer;
use ringfort_diagnostics::notifications::snmp::SnmpAgent;
use ringfort_features::documents::DocumentService;
use ringfort_features::files::Files;
use ringfort_features::fleets::last_seen::LastSeen;
use ringfort_features::indexes::Indexes;
use ringfort_features::presence::Presence;
use ringfort_features::queues::Queues;
use ringfort_features::sinks::SinkService;
use ringfort_features::site::SiteService;
use ringfort_features::tasks::TaskService;
use ringfort_hub::Hub;
use ringfort_runtime::control::Control;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::worker;

/// Starts the tasks without which this node neither follows the control group nor votes in it.
pub fn keep_membership(node: &Node) {
    spawn_restarting("views", &node.control, Control::follow_views);
    spawn_restarting("durability", &node.durability, Durability::run);
}

/// Starts all tasks that [`keep_membership`] does not start.
pub fn keep_services(node: &Node) {
    spawn_restarting("history", &node.sampler, Sampler::run);
    spawn_restarting("outcomes", &node.trends, Trends::run);
    spawn_restarting("device contacts", &node.fleets.last_seen, LastSeen::run);
    spawn_restarting("figures", &node.black_box, BlackBox::run_figures);
    spawn_restarting("health", &node.disk_monitor, DiskMonitor::run);

    spawn_restarting("sign-ins", &node.access, Access::run);
    spawn_restarting("single sign-on", &node.sign_on, SignOn::run);

    spawn_restarting("ring", &node.handoff, Handoff::run);
    spawn_restarting("settings", &node.configuration, Configuration::run);
    spawn_restarting("availability", &node.availability, Availability::run);
    spawn_restarting(
        "removed buckets",
        &node.handoff,
        Handoff::run_bucket_removals,
    );
    spawn_restarting("scrub", &node.repair.scrubber, Scrubber::run);
    spawn_restarting("lost keys", &node.handoff, Handoff::run_gap_refills);
    spawn_restarting("missing files", &node.rebuilder, Rebuilder::run);
    spawn_restarting("repair", &node.repair, Repair::run);
    spawn_restarting("events", &node.event_watcher, EventWatcher::run);
    worker::spawn(
        "following a recovery",
        node.restarts.clone().follow_recovery(),
    );
    spawn_restarting("tombstones", &node.repair, Repair::run_purges);

    let stopping = node.stopping.clone();
    spawn_restarting("clock", &node.clock, move |clock| {
        clock.run(stopping.clone())
    });
    worker::spawn(
        "trusted time",
        node.clock.clone().adopt_trusted_time(node.cluster.clone()),
    );

    spawn_restarting("backups", &node.backups, Backups::run);
    spawn_restarting("backups to S3", &node.s3_backups, S3Backups::run);
    spawn_restarting("black box", &node.black_box, BlackBox::run);

    spawn_restarting("operators", &node.identity_files, IdentityFiles::run);
    spawn_restarting("trust", &node.trust, TrustService::run);
    spawn_restarting("updates", &node.updates, Updates::run);
    worker::spawn(
        "installed program",
        node.updates.clone().run_program_update(),
    );

    spawn_restarting("tasks", &node.tasks, TaskService::run);
    spawn_restarting("documents", &node.documents, DocumentService::run);
    spawn_restarting("indexes", &node.indexes, Indexes::run);
    spawn_restarting("files", &node.files, Files::run_sweeper);
    spawn_restarting("chunks", &node.files, Files::run_collector);

    spawn_restarting("app", &node.app, Host::run);
    spawn_restarting("timers", &node.objects, Objects::run);
    spawn_restarting("queues", &node.queues, Queues::run);
    spawn_restarting("app workers", &node.app_workers, Workers::run);
    spawn_restarting(
        "app failures",
        &(node.app.clone(), node.crash_reports.clone()),
        |(app, reports)| async move {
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
        },
    );

    spawn_restarting("presence", &node.presence, Presence::run);
    spawn_restarting("sinks", &node.sinks, SinkService::run);
    spawn_restarting("site", &node.site, SiteService::run);

    spawn_restarting("mail", &node.mailer, Mailer::run);
    spawn_restarting("check-ins", &node.hub, Hub::run);
    spawn_restarting("snmp", &node.snmp, SnmpAgent::run);
    spawn_restarting(
        "syslog",
        &(node.syslog.clone(), node.alarms.clone()),
        |(syslog, alarms)| syslog.run(alarms),
    );
}

/// Runs `run` as a named task, and calls it again with a clone of the subsystem after a panic.
fn spawn_restarting<S, F>(name: &'static str, subsystem: &S, run: impl Fn(S) -> F + Send + 'static)
where
    S: Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let subsystem = subsystem.clone();
    worker::keep(name, move || run(subsystem.clone()));
}
