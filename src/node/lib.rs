//! [`Node`] opens a data directory, builds the subsystems, holds them, and passes them the messages
//! of other nodes. The API and the console call the subsystems directly.

use std::borrow::Borrow;
use std::ops::Deref;
use std::sync::Arc;

use ringfort_admin::access::Access;
use ringfort_admin::access::certificate::Certificates;
use ringfort_admin::access::certificate::uploaded::Uploads;
use ringfort_admin::access::form_results::FormResults;
use ringfort_admin::access::operators::IdentityFiles;
use ringfort_admin::access::refusals::Refusals;
use ringfort_admin::access::session::sign_on::SignOn;
use ringfort_admin::access::trust::TrustService;
use ringfort_admin::update::Updates;
use ringfort_apps::deploy::Deployments;
use ringfort_apps::devices::Devices;
use ringfort_apps::host::Host;
use ringfort_apps::objects::Objects;
use ringfort_apps::servers::Servers;
use ringfort_apps::web::Web;
use ringfort_apps::workers::Workers;
use ringfort_backup::Backups;
use ringfort_backup::s3::S3Backups;
use ringfort_cluster::durability::Durability;
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::join::Joins;
use ringfort_cluster::last_words::PeerExits;
use ringfort_cluster::members::Membership;
use ringfort_cluster::repair::Repair;
use ringfort_cluster::repair::rebuild::Rebuilder;
use ringfort_cluster::restart::Restarts;
use ringfort_cluster::ring::Ring;
use ringfort_control::consensus::Consensus;
use ringfort_diagnostics::activity::Activities;
use ringfort_diagnostics::alarms::Alarms;
use ringfort_diagnostics::blackbox::BlackBox;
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
use ringfort_diagnostics::notifications::snmp::SnmpAgent;
use ringfort_diagnostics::notifications::syslog::Syslog;
use ringfort_diagnostics::reload::Reloads;
use ringfort_diagnostics::shared::SharedState;
use ringfort_diagnostics::skew::Skew;
use ringfort_diagnostics::status::StatusReporter;
use ringfort_diagnostics::timeline::Timeline;
use ringfort_diagnostics::timeline::files::FileChanges;
use ringfort_diagnostics::top_clients::ClientCounter;
use ringfort_diagnostics::trial::Trials;
use ringfort_diagnostics::verdict::Verdicts;
use ringfort_features::cache::Cache;
use ringfort_features::documents::DocumentService;
use ringfort_features::files::Files;
use ringfort_features::fleets::Fleets;
use ringfort_features::indexes::Indexes;
use ringfort_features::presence::Presence;
use ringfort_features::queues::Queues;
use ringfort_features::register::Registers;
use ringfort_features::sinks::SinkService;
use ringfort_features::site::SiteService;
use ringfort_features::sources::Sources;
use ringfort_features::tasks::TaskService;
use ringfort_features::topics::Topics;
use ringfort_features::watch::Watches;
use ringfort_hub::Hub;
use ringfort_kv::Keys;
use ringfort_kv::replica::Replica;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::certificate::CurrentAuthority;
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::outcomes::Outcomes;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::telemetry::Telemetry;
use ringfort_store::partition::open::DiskStore;
use ringfort_transfer::export::Exports;
use ringfort_transfer::import::Imports;

mod assemble;
pub mod background;
mod dispatch;
pub mod error;
pub mod migrate;
pub mod open;
pub mod options;

/// Holds the subsystems of one node. A new subsystem is a struct of its own with a field in
/// [`Parts`], as [`Backups`] is.
///
/// The trait object hides the parts' types from the compiler, which would otherwise walk all of
/// them to prove each handler `Send`, and instantiate their destructors in each crate that drops a
/// `Node`.
#[derive(Clone)]
pub struct Node(Arc<dyn Borrow<Parts> + Send + Sync>);

impl Deref for Node {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        (*self.0).borrow()
    }
}

/// The subsystems of a [`Node`].
pub struct Parts {
    store: Arc<DiskStore>,
    clock: Arc<WallClock>,
    pub addresses: Arc<Addresses>,
    pub authority: Arc<CurrentAuthority>,
    pub cluster: Arc<Cluster>,
    pub configuration: Arc<Configuration>,
    pub control: Arc<Control>,
    pub disk: Arc<DataDisk>,
    pub permits: Arc<Permits>,
    pub telemetry: Arc<Telemetry>,
    pub outcomes: Arc<Outcomes>,
    pub stopping: Stopping,
    pub closing: Stopping,

    pub keys: Keys,
    replica: Arc<Replica>,
    pub imports: Imports,
    pub exports: Exports,
    pub sources: Arc<Sources>,
    pub tasks: Arc<TaskService>,
    pub documents: Arc<DocumentService>,
    pub watches: Arc<Watches>,
    pub topics: Topics,
    pub sinks: Arc<SinkService>,
    pub backups: Arc<Backups>,
    pub s3_backups: Arc<S3Backups>,
    pub presence: Arc<Presence>,
    pub fleets: Arc<Fleets>,
    pub devices: Devices,
    pub file_changes: FileChanges,
    pub site: Arc<SiteService>,
    pub indexes: Arc<Indexes>,
    pub registers: Arc<Registers>,
    pub files: Arc<Files>,
    pub cache: Arc<Cache>,
    pub app: Arc<Host>,
    pub app_servers: Arc<Servers>,
    pub web: Arc<Web>,
    pub objects: Arc<Objects>,
    pub queues: Arc<Queues>,
    pub app_workers: Arc<Workers>,
    pub deployments: Arc<Deployments>,
    pub hub: Arc<Hub>,

    pub durability: Arc<Durability>,
    pub handoff: Arc<Handoff>,
    pub repair: Arc<Repair>,
    pub ends: Arc<PeerExits>,
    pub membership: Arc<Membership>,
    pub ring: Arc<Ring>,
    pub joins: Arc<Joins>,
    pub restarts: Arc<Restarts>,
    pub(crate) rebuilder: Arc<Rebuilder>,

    pub access: Arc<Access>,
    pub certificates: Arc<Certificates>,
    pub uploads: Uploads,
    identity_files: Arc<IdentityFiles>,
    pub form_results: FormResults,
    pub refusals: Arc<Refusals>,
    pub updates: Arc<Updates>,

    pub availability: Arc<Availability>,
    pub outbox: Arc<Outbox>,
    pub black_box: Arc<BlackBox>,
    pub log_search: Arc<LogSearch>,
    pub timeline: Arc<Timeline>,
    pub crash_reports: Arc<CrashReports>,
    pub sampler: Arc<Sampler>,
    pub clients: Arc<ClientCounter>,
    pub disk_monitor: Arc<DiskMonitor>,
    pub alarms: Arc<Alarms>,
    event_watcher: Arc<EventWatcher>,
    pub introspection: Arc<Introspection>,
    pub last_minutes: Arc<LastMinutes>,
    pub activities: Arc<Activities>,
    pub status: Arc<StatusReporter>,
    pub shared_state: Arc<SharedState>,
    pub bundles: Arc<Bundles>,
    pub mailer: Arc<Mailer>,
    snmp: Arc<SnmpAgent>,
    pub doctor: Arc<Doctor>,
    pub skew: Arc<Skew>,
    pub trials: Arc<Trials>,
    pub trends: Arc<Trends>,
    pub verdicts: Arc<Verdicts>,
    pub trust: Arc<TrustService>,
    pub contacts: Arc<Contacts>,
    pub sign_on: Arc<SignOn>,
    pub syslog: Arc<Syslog>,
    pub reloads: Arc<Reloads>,
}

impl Node {
    /// Flushes queued writes, checkpoints the index, and closes the store, the hints and then the
    /// control group. This blocks the thread. Call it when no request is left.
    pub fn close(&self) {
        self.store.close();
        self.cluster.hints.close();
        self.control.group.close();
    }
}
