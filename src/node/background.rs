//! The background tasks that run as long as the node does. Each is restarted after a panic.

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
use ringfort_diagnostics::availability::Availability;
use ringfort_diagnostics::blackbox::BlackBox;
use ringfort_diagnostics::crashes::stacks::StackCopy;
use ringfort_diagnostics::events::watcher::EventWatcher;
use ringfort_diagnostics::health::DiskMonitor;
use ringfort_diagnostics::mail::Mailer;
use ringfort_diagnostics::series::Sampler;
use ringfort_diagnostics::snmp::SnmpAgent;
use ringfort_diagnostics::trends::Trends;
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

/// The tasks without which this node neither follows the control group nor votes in it.
pub fn keep_membership(node: &Node) {
    kept("views", &node.control, Control::follow_views);
    kept("durability", &node.durability, Durability::run);
}

/// All other tasks.
pub fn keep_services(node: &Node) {
    kept("history", &node.sampler, Sampler::run);
    kept("outcomes", &node.trends, Trends::run);
    kept("device contacts", &node.fleets.last_seen, LastSeen::run);
    kept("figures", &node.black_box, BlackBox::run_figures);
    kept("health", &node.disk_monitor, DiskMonitor::run);
    kept("sign-ins", &node.access, Access::run);
    kept("single sign-on", &node.sign_on, SignOn::run);
    kept("ring", &node.handoff, Handoff::run);
    kept("settings", &node.configuration, Configuration::run);
    kept("availability", &node.availability, Availability::run);
    kept(
        "removed buckets",
        &node.handoff,
        Handoff::run_bucket_removals,
    );
    kept("scrub", &node.repair.scrubber, Scrubber::run);
    kept("lost keys", &node.handoff, Handoff::run_gap_refills);
    kept("missing files", &node.rebuilder, Rebuilder::run);
    kept("repair", &node.repair, Repair::run);
    kept("events", &node.event_watcher, EventWatcher::run);
    worker::spawn(
        "following a recovery",
        node.restarts.clone().follow_recovery(),
    );
    kept("tombstones", &node.repair, Repair::run_purges);
    let stopping = node.stopping.clone();
    kept("clock", &node.clock, move |clock| {
        clock.run(stopping.clone())
    });
    worker::spawn(
        "trusted time",
        node.clock.clone().adopt_trusted_time(node.cluster.clone()),
    );
    kept("backups", &node.backups, Backups::run);
    kept("backups to S3", &node.s3_backups, S3Backups::run);
    kept("black box", &node.black_box, BlackBox::run);
    kept("operators", &node.identity_files, IdentityFiles::run);
    kept("trust", &node.trust, TrustService::run);
    kept("updates", &node.updates, Updates::run);
    worker::spawn(
        "installed program",
        node.updates.clone().run_program_update(),
    );
    kept("tasks", &node.tasks, TaskService::run);
    kept("documents", &node.documents, DocumentService::run);
    kept("indexes", &node.indexes, Indexes::run);
    kept("files", &node.files, Files::run_sweeper);
    kept("chunks", &node.files, Files::run_collector);
    kept("app", &node.app, Host::run);
    kept("timers", &node.objects, Objects::run);
    kept("queues", &node.queues, Queues::run);
    kept("app workers", &node.app_workers, Workers::run);
    kept(
        "app failures",
        &(node.app.clone(), node.crash_reports.clone()),
        |(app, reports)| async move {
            while let Some((failure, stack)) = app.next_failure().await {
                let stack = stack.map(|it| {
                    StackCopy::new(it.snapshot.registers, it.snapshot.start, it.memory.into())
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
    kept("presence", &node.presence, Presence::run);
    kept("sinks", &node.sinks, SinkService::run);
    kept("site", &node.site, SiteService::run);
    kept("mail", &node.mailer, Mailer::run);
    kept("check-ins", &node.hub, Hub::run);
    kept("snmp", &node.snmp, SnmpAgent::run);
    kept(
        "syslog",
        &(node.syslog.clone(), node.alarms.clone()),
        |(syslog, alarms)| syslog.run(alarms),
    );
}

fn kept<S, F>(name: &'static str, subsystem: &S, run: impl Fn(S) -> F + Send + 'static)
where
    S: Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let subsystem = subsystem.clone();
    worker::keep(name, move || run(subsystem.clone()));
}
