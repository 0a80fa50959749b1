//! Builds the subsystems of a node in dependency order.

use crate::error::NodeOpenError;
use crate::options::NodeOptions;
use crate::{Node, NodeSubsystems};
use ringfort_admin::access::certificate::Certificates;
use ringfort_admin::access::certificate::uploaded::CertificateUploads;
use ringfort_admin::access::form_results::FormResults;
use ringfort_admin::access::operators::IdentityFiles;
use ringfort_admin::access::refusals::Refusals;
use ringfort_admin::access::session::sign_on::SignOn;
use ringfort_admin::access::trust::TrustService;
use ringfort_admin::access::{Access, departure};
use ringfort_admin::update::UpgradeService;
use ringfort_apps::deploy::Deployments;
use ringfort_apps::devices::Devices;
use ringfort_apps::host::Host;
use ringfort_apps::objects::Objects;
use ringfort_apps::servers::ExternalServers;
use ringfort_apps::store::PackageStore;
use ringfort_apps::web::Web;
use ringfort_apps::workers::Workers;
use ringfort_backup::Backups;
use ringfort_backup::s3::S3Backups;
use ringfort_base::checksum::HmacKey;
use ringfort_base::redact::Redacted;
use ringfort_cluster::durability::{Durability, StartPositions};
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::join::JoinService;
use ringfort_cluster::last_words::PeerExits;
use ringfort_cluster::members::Membership;
use ringfort_cluster::repair::rebuild::MissingFilesRecovery;
use ringfort_cluster::repair::{FindUnsentTombstones, Repair};
use ringfort_cluster::restart::Restarts;
use ringfort_cluster::ring::{FindLastLogTime, Ring};
use ringfort_control::group::Group;
use ringfort_diagnostics::activity::ActivityCollector;
use ringfort_diagnostics::alarms::Alarms;
use ringfort_diagnostics::blackbox::{self, BlackBox};
use ringfort_diagnostics::bundle::Bundles;
use ringfort_diagnostics::contacts::Contacts;
use ringfort_diagnostics::crashes::CrashReports;
use ringfort_diagnostics::doctor::Doctor;
use ringfort_diagnostics::event_watcher::EventWatcher;
use ringfort_diagnostics::health::DiskMonitor;
use ringfort_diagnostics::history::availability::Availability;
use ringfort_diagnostics::history::series::Sampler;
use ringfort_diagnostics::history::trends::Trends;
use ringfort_diagnostics::inside::Introspection;
use ringfort_diagnostics::inside::last_minutes::LastMinutes;
use ringfort_diagnostics::log_search::LogSearch;
use ringfort_diagnostics::notifications::mail::Mailer;
use ringfort_diagnostics::notifications::mail::outbox::Outbox;
use ringfort_diagnostics::notifications::snmp::{SnmpAgent, SnmpFailure};
use ringfort_diagnostics::notifications::syslog::Syslog;
use ringfort_diagnostics::reload::ConfigReloader;
use ringfort_diagnostics::shared::SharedStateReporter;
use ringfort_diagnostics::skew::SkewDetector;
use ringfort_diagnostics::status::StatusReporter;
use ringfort_diagnostics::summary::SummaryCollector;
use ringfort_diagnostics::timeline::Timeline;
use ringfort_diagnostics::timeline::files::FileChangeRecorder;
use ringfort_diagnostics::top_clients::ClientCounter;
use ringfort_diagnostics::trial::SettingsTester;
use ringfort_diagnostics::verdict::HealthAssessor;
use ringfort_features::cache::Cache;
use ringfort_features::documents::DocumentService;
use ringfort_features::files::Files;
use ringfort_features::fleets::Fleets;
use ringfort_features::fleets::last_seen::LastSeen;
use ringfort_features::indexes::Indexes;
use ringfort_features::presence::Presence;
use ringfort_features::queues::Queues;
use ringfort_features::register::Registers;
use ringfort_features::sinks::SinkService;
use ringfort_features::site::SiteService;
use ringfort_features::sources::Sources;
use ringfort_features::standby::StandbyService;
use ringfort_features::tasks::TaskService;
use ringfort_features::topics::Topics;
use ringfort_features::watch::Watches;
use ringfort_hub::Hub;
use ringfort_hub::ledger::VendorLedger;
use ringfort_kv::Keys;
use ringfort_kv::replica::Replica;
use ringfort_runtime::Runtime;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::certificate::{Authority, CurrentAuthority};
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::hints::Hints;
use ringfort_runtime::cluster::{Cluster, NodeIdentity};
use ringfort_runtime::connections::ConnectionLimits;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::subsystem::{Subsystem, Subsystems};
use ringfort_store::hints::HintFiles;
use ringfort_store::identity::Identity;
use ringfort_store::marks::MarksFile;
use ringfort_store::memory::DurabilityFile;
use ringfort_store::partition::open::DiskStore;
use ringfort_transfer::export::Exports;
use ringfort_transfer::import::Imports;
use std::sync::Arc;
use tokio::sync::watch;

/// The state that [`open`](crate::open::open) has loaded from the data directory.
pub(crate) struct OpenedStorage {
    pub(crate) store: DiskStore,
    /// The Raft group that replicates the cluster's metadata.
    pub(crate) raft_group: Group,
    /// The file with this node's progress markers for its partitions. For example, it records which
    /// partitions are fully copied, and how far tombstones have been purged.
    pub(crate) marks_file: MarksFile,
    /// The file for the durability check, which detects whether this node has lost acknowledged
    /// writes.
    pub(crate) durability_file: DurabilityFile,
    /// The incarnation number of this start, and the last durable position of each journal
    /// (write-ahead log) at that time.
    pub(crate) start_positions: StartPositions,
    pub(crate) clock: WallClock,
    /// The key that authenticates causal contexts. A causal context is the version information that
    /// a client gets from a read and sends with its next write.
    pub(crate) context_secret: Redacted<HmacKey>,
}

/// Builds all subsystems. Each one is built after its dependencies.
#[expect(
    clippy::too_many_lines,
    reason = "a list: one statement for each subsystem, one line for each field"
)]
pub(crate) fn assemble(
    options: NodeOptions,
    identity: Identity,
    authority: Authority,
    storage: OpenedStorage,
) -> Result<Node, NodeOpenError> {
    let OpenedStorage {
        store,
        raft_group,
        marks_file,
        durability_file,
        start_positions,
        clock,
        context_secret,
    } = storage;
    let rng_error = |source| NodeOpenError::Io {
        doing: "asking for randomness",
        source,
    };

    let node_identity = NodeIdentity {
        cluster: identity.cluster,
        node: identity.node,
        name: identity.name.clone(),
    };
    let stopping = ShutdownSignal::default();
    let peer_status = watch::Sender::default();
    let control = Arc::new(Control::new(
        raft_group,
        departure::recorded_reason(&options.data_dir),
        peer_status.subscribe(),
    ));
    let hints = Hints::open(HintFiles::new(options.data_dir.join("index/hints")));
    let cluster = Cluster::new(
        node_identity,
        control.clone(),
        stopping.clone(),
        marks_file,
        hints,
        durability_file,
        peer_status,
    )
    .map_err(rng_error)?;
    let cluster = Arc::new(cluster);

    let permits = Arc::new(Permits::new(ConnectionLimits::for_machine(Some(
        &options.config,
    ))));
    let configuration = Arc::new(Configuration::new(
        options.config,
        options.data_dir.clone(),
        control.clone(),
        cluster.clone(),
    ));

    let runtime = &Runtime {
        addresses: Arc::new(Addresses::new(configuration.clone())),
        authority: Arc::new(CurrentAuthority::new(authority)),
        budget: Arc::default(),
        clock: Arc::new(clock),
        disk: Arc::new(DataDisk::new(
            options.data_dir.clone(),
            options.disk_reserve_bytes,
        )),
        permits,
        configuration,
        cluster,
        control,
        store: Arc::new(store),
        telemetry: Arc::default(),
        request_outcomes: Arc::default(),
        stopping,
        closing: ShutdownSignal::default(),
    };

    let kv = Keys::new(runtime, context_secret).map_err(rng_error)?;
    let replica = Arc::new(Replica::new(runtime, kv.clone()));

    let imports = Imports::new(runtime, kv.clone());
    let sources = Arc::new(Sources::new(runtime, imports.clone()));

    let files = Arc::new(Files::new(runtime, kv.clone()));
    let package_store = Arc::new(PackageStore::new(runtime, files.clone()));
    let external_servers = Arc::new(ExternalServers::new(runtime));
    let app = Arc::new(Host::new(
        runtime,
        package_store.clone(),
        external_servers.clone(),
    ));
    let web = Arc::new(Web::new(runtime, app.clone()));

    let tasks = Arc::new(TaskService::open(
        runtime,
        kv.clone(),
        sources.clone(),
        app.clone(),
    ));
    let documents = Arc::new(DocumentService::open(runtime, kv.clone()));
    let watches = Arc::new(Watches::new(runtime, kv.clone()));
    let sinks = Arc::new(SinkService::new(runtime, kv.clone(), app.clone()));

    let backups = Arc::new(Backups::new(
        runtime,
        kv.clone(),
        tasks.clone(),
        documents.clone(),
        sinks.clone(),
        files.clone(),
        package_store,
    ));
    let s3_backups = Arc::new(S3Backups::new(backups.clone()));

    let presence = Arc::new(Presence::new(runtime, kv.clone(), watches.clone()));
    let devices_last_seen = Arc::new(LastSeen::new(
        runtime,
        options
            .data_dir
            .join(blackbox::BLACKBOX_DIR)
            .join("devices"),
    ));
    let fleets = Arc::new(Fleets::new(
        runtime,
        kv.clone(),
        presence.clone(),
        files.clone(),
        devices_last_seen.clone(),
    ));

    let second_site = Arc::new(SiteService::new(runtime, kv.clone(), sinks.clone()));
    let standby = Arc::new(StandbyService::new(runtime, kv.clone()));
    let indexes = Arc::new(Indexes::new(runtime, kv.clone()));
    let queues = Arc::new(Queues::new(
        runtime,
        kv.clone(),
        watches.clone(),
        indexes.clone(),
    ));
    let app_workers = Arc::new(Workers::new(runtime, queues.clone(), app.clone()));
    let objects = Arc::new(Objects::new(
        runtime,
        kv.clone(),
        indexes.clone(),
        queues.clone(),
        app.clone(),
    ));
    let registers = Arc::new(Registers::new(runtime, kv.clone(), tasks.clone()));
    let cache = Arc::new(Cache::new(runtime, kv.clone()));

    let durability = Durability::open(runtime, start_positions, &identity).map_err(|source| {
        NodeOpenError::Io {
            doing: "saving this node's standing",
            source,
        }
    })?;
    let durability = Arc::new(durability);
    let black_box = Arc::new(BlackBox::new(runtime));

    let handoff = Arc::new(Handoff::new(
        runtime,
        kv.clone(),
        replica.clone(),
        durability.clone(),
    ));
    let repair = Arc::new(Repair::new(
        runtime,
        kv.clone(),
        handoff.clone(),
        unsent_keys_callback(second_site.clone()),
    ));
    let peer_exits = Arc::new(PeerExits::new(runtime));
    let membership = Arc::new(Membership::new(
        runtime,
        durability.clone(),
        peer_exits.clone(),
    ));
    let ring = Arc::new(Ring::new(
        runtime,
        kv.clone(),
        replica.clone(),
        handoff.clone(),
        last_log_time_callback(black_box.clone()),
    ));

    let refusals = Arc::new(Refusals::new(runtime, fleets.clone()));
    let upgrades = Arc::new(UpgradeService::new(runtime));
    let restarts = Arc::new(Restarts::new(runtime, upgrades.restart_requested.clone()));
    let missing_files_recovery = Arc::new(MissingFilesRecovery::new(runtime, restarts.clone()));
    let trust = Arc::new(TrustService::new(runtime, identity.clone()));
    let access = Arc::new(Access::new(runtime).map_err(NodeOpenError::SignInSetup)?);
    let single_sign_on = Arc::new(SignOn::new(runtime, access.clone()));

    let availability = Arc::new(Availability::open(runtime, sinks.clone()));
    let mail_outbox = Arc::new(Outbox::new(&options.data_dir, runtime.stopping.clone()));
    let snmp_failure = Arc::new(SnmpFailure::default());
    let syslog = Arc::new(Syslog::new(runtime));
    let outbound_addresses = Arc::new(Contacts::new(runtime, single_sign_on.clone()));
    let hub_ledger = Arc::new(VendorLedger::new(runtime));

    // Each subsystem in this list contributes to the metrics, the alarms and the diagnostic
    // bundles.
    let subsystems: [Arc<dyn Subsystem>; _] = [
        documents.clone(),
        sources.clone(),
        sinks.clone(),
        watches.clone(),
        second_site.clone(),
        standby.clone(),
        cache.clone(),
        presence.clone(),
        registers.clone(),
        files.clone(),
        app.clone(),
        web.clone(),
        objects.clone(),
        queues.clone(),
        fleets.clone(),
        indexes.clone(),
        kv.strong().clone(),
        tasks.clone(),
        backups.clone(),
        s3_backups.clone(),
        availability.clone(),
        repair.clone(),
        membership.clone(),
        ring.clone(),
        refusals.clone(),
        upgrades.clone(),
        mail_outbox.clone(),
        snmp_failure.clone(),
        syslog.clone(),
        trust.clone(),
        single_sign_on.clone(),
        hub_ledger.clone(),
    ];
    let subsystems = Subsystems::from(subsystems);

    let log_search = Arc::new(LogSearch::new(runtime, black_box.clone()));
    let timeline = Arc::new(Timeline::new(runtime, black_box.clone()));
    let crash_reports = Arc::new(CrashReports::new(
        runtime,
        peer_exits.clone(),
        timeline.clone(),
    ));
    let sampler = Arc::new(Sampler::new(runtime, handoff.clone(), repair.clone()));
    let client_counter = Arc::new(ClientCounter::default());

    let alarms = Arc::new(Alarms::new(
        runtime,
        subsystems.clone(),
        refusals.clone(),
        durability.clone(),
        handoff.clone(),
        peer_exits.clone(),
        membership.clone(),
        black_box.clone(),
        sampler.clone(),
        client_counter.clone(),
    ));
    let introspection = Arc::new(Introspection::new(
        runtime,
        membership.clone(),
        client_counter.clone(),
    ));
    let last_minutes = Arc::new(LastMinutes::new(
        runtime,
        black_box.clone(),
        log_search.clone(),
        timeline.clone(),
        crash_reports.clone(),
        introspection.clone(),
    ));
    let activity_collector = Arc::new(ActivityCollector::new(
        runtime,
        repair.clone(),
        timeline.clone(),
        sampler.clone(),
    ));

    let status_reporter = Arc::new(StatusReporter::new(
        runtime,
        subsystems.clone(),
        refusals.clone(),
        handoff.clone(),
        ring.clone(),
        alarms.clone(),
    ));
    let trends = Arc::new(Trends::new(
        runtime,
        subsystems.clone(),
        timeline.clone(),
        crash_reports.clone(),
    ));
    let health_assessor = Arc::new(HealthAssessor::new(runtime, alarms.clone(), trends.clone()));
    let summary_collector = Arc::new(SummaryCollector::new(
        runtime,
        membership.clone(),
        ring.clone(),
        upgrades.clone(),
        backups.clone(),
        s3_backups.clone(),
        standby.clone(),
        availability.clone(),
        crash_reports.clone(),
        alarms.clone(),
        health_assessor.clone(),
    ));
    let bundles = Arc::new(Bundles::new(
        runtime,
        subsystems.clone(),
        membership.clone(),
        log_search.clone(),
        timeline.clone(),
        crash_reports.clone(),
        alarms.clone(),
        last_minutes.clone(),
        activity_collector.clone(),
        status_reporter.clone(),
        trends.clone(),
        summary_collector.clone(),
    ));
    let mailer = Arc::new(Mailer::new(
        runtime,
        mail_outbox.clone(),
        availability.clone(),
        alarms.clone(),
        bundles.clone(),
        objects.clone(),
    ));

    let deployments = Arc::new(Deployments::new(
        runtime,
        app.clone(),
        sources.clone(),
        sinks.clone(),
    ));
    let vendor_hub = Arc::new(Hub::new(
        runtime,
        hub_ledger,
        alarms.clone(),
        summary_collector,
        bundles.clone(),
        mailer.clone(),
        upgrades.clone(),
        deployments.clone(),
    ));

    // Subsystems that no other subsystem depends on are built inline here.
    Ok(Node(Arc::new(NodeSubsystems {
        store: runtime.store.clone(),
        clock: runtime.clock.clone(),
        addresses: runtime.addresses.clone(),
        authority: runtime.authority.clone(),
        cluster: runtime.cluster.clone(),
        configuration: runtime.configuration.clone(),
        control: runtime.control.clone(),
        disk: runtime.disk.clone(),
        permits: runtime.permits.clone(),
        telemetry: runtime.telemetry.clone(),
        request_outcomes: runtime.request_outcomes.clone(),
        trends,
        health_assessor,
        stopping: runtime.stopping.clone(),
        closing: runtime.closing.clone(),
        topics: Topics::open(runtime),
        exports: Exports::new(runtime, kv.clone()),
        restarts,
        missing_files_recovery,
        certificate_uploads: CertificateUploads::new(runtime),
        access,
        certificates: Arc::new(Certificates::new(runtime, identity)),
        snmp: Arc::new(SnmpAgent::new(
            runtime,
            snmp_failure,
            membership.clone(),
            alarms.clone(),
            status_reporter.clone(),
        )),
        join_service: Arc::new(JoinService::new(runtime, ring.clone())),
        identity_files: Arc::new(IdentityFiles::new(runtime)),
        disk_monitor: Arc::new(DiskMonitor::new(runtime)),
        event_watcher: Arc::new(EventWatcher::new(
            runtime,
            durability.clone(),
            handoff.clone(),
            repair.clone(),
            timeline.clone(),
            alarms.clone(),
        )),
        shared_state_reporter: Arc::new(SharedStateReporter::new(
            runtime,
            repair.clone(),
            timeline.clone(),
            alarms.clone(),
        )),
        mailer,
        vendor_hub,
        doctor: Arc::new(Doctor::new(runtime, kv.clone(), alarms.clone())),
        key_skew: Arc::new(SkewDetector::new(runtime)),
        settings_tester: Arc::new(SettingsTester::new(
            runtime,
            mail_outbox.clone(),
            backups.clone(),
            s3_backups.clone(),
            single_sign_on.clone(),
            outbound_addresses.clone(),
            objects.clone(),
        )),
        config_reloader: Arc::new(ConfigReloader::new(runtime, timeline.clone())),
        deployments,
        devices: Devices::new(
            runtime,
            devices_last_seen,
            presence.clone(),
            objects.clone(),
        ),
        file_changes: FileChangeRecorder::new(runtime, files.clone(), timeline.clone()),
        app,
        external_servers,
        web,
        objects,
        queues,
        app_workers,
        kv,
        replica,
        imports,
        sources,
        tasks,
        documents,
        watches,
        sinks,
        backups,
        s3_backups,
        presence,
        fleets,
        second_site,
        standby,
        indexes,
        registers,
        files,
        cache,
        durability,
        handoff,
        repair,
        peer_exits,
        membership,
        ring,
        form_results: FormResults::new(runtime),
        refusals,
        upgrades,
        availability,
        mail_outbox,
        syslog,
        trust,
        outbound_addresses,
        single_sign_on,
        black_box,
        log_search,
        timeline,
        crash_reports,
        sampler,
        client_counter,
        alarms,
        introspection,
        last_minutes,
        activity_collector,
        status_reporter,
        bundles,
    })))
}

/// Returns the callback through which `Repair` finds the keys that are not yet replicated to the
/// second site (another cluster), and whose tombstones it therefore must not purge. `Repair` cannot
/// call `SiteService` directly, because its crate cannot depend on the `features` crate.
fn unsent_keys_callback(second_site: Arc<SiteService>) -> FindUnsentTombstones {
    Box::new(move |partition| second_site.unsent_keys(partition))
}

/// Returns the callback through which `Ring` gets the time of a node's last log line. The time
/// comes from `BlackBox`, which stores copies of other nodes' logs. `Ring` cannot call `BlackBox`
/// directly, because its crate cannot depend on the `diagnostics` crate.
fn last_log_time_callback(black_box: Arc<BlackBox>) -> FindLastLogTime {
    Box::new(move |node_id| {
        let black_box = black_box.clone();
        Box::pin(async move { black_box.last_log_time(node_id).await })
    })
}
