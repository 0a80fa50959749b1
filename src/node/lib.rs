//! This crate opens a data directory and builds the subsystems of a node. [`Node`] holds those
//! subsystems, and routes messages from other nodes to them. The API and the console call the
//! subsystems directly.

use std::borrow::Borrow;
use std::ops::Deref;
use std::sync::Arc;

use ringfort_admin::access::Access;
use ringfort_admin::access::certificate::Certificates;
use ringfort_admin::access::certificate::uploaded::CertificateUploads;
use ringfort_admin::access::form_results::FormResults;
use ringfort_admin::access::operators::IdentityFiles;
use ringfort_admin::access::refusals::Refusals;
use ringfort_admin::access::session::sign_on::SignOn;
use ringfort_admin::access::trust::TrustService;
use ringfort_admin::update::UpgradeService;
use ringfort_apps::deploy::Deployments;
use ringfort_apps::devices::Devices;
use ringfort_apps::host::Host;
use ringfort_apps::objects::Objects;
use ringfort_apps::servers::ExternalServers;
use ringfort_apps::web::Web;
use ringfort_apps::workers::Workers;
use ringfort_backup::Backups;
use ringfort_backup::s3::S3Backups;
use ringfort_cluster::durability::Durability;
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::join::JoinService;
use ringfort_cluster::last_words::PeerExits;
use ringfort_cluster::members::Membership;
use ringfort_cluster::repair::Repair;
use ringfort_cluster::repair::rebuild::MissingFilesRecovery;
use ringfort_cluster::restart::Restarts;
use ringfort_cluster::ring::Ring;
use ringfort_control::consensus::Consensus;
use ringfort_diagnostics::activity::ActivityCollector;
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
use ringfort_diagnostics::reload::ConfigReloader;
use ringfort_diagnostics::shared::SharedStateReporter;
use ringfort_diagnostics::skew::SkewDetector;
use ringfort_diagnostics::status::StatusReporter;
use ringfort_diagnostics::timeline::Timeline;
use ringfort_diagnostics::timeline::files::FileChangeRecorder;
use ringfort_diagnostics::top_clients::ClientCounter;
use ringfort_diagnostics::trial::SettingsTester;
use ringfort_diagnostics::verdict::HealthAssessor;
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
use ringfort_features::standby::StandbyService;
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
use ringfort_runtime::outcomes::OutcomeCounters;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::stopping::ShutdownSignal;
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

/// Holds the subsystems of one node. To add a subsystem, define a struct for it, like [`Backups`],
/// and add a field to [`NodeSubsystems`].
///
/// The trait object shortens compilation by hiding the subsystems' types. If they were visible, the
/// compiler would inspect all of them to prove that each request handler is `Send`. It would also
/// instantiate their destructors in each crate that drops a `Node`.
#[derive(Clone)]
pub struct Node(Arc<dyn Borrow<NodeSubsystems> + Send + Sync>);

impl Deref for Node {
    type Target = NodeSubsystems;

    fn deref(&self) -> &NodeSubsystems {
        (*self.0).borrow()
    }
}

/// The subsystems of a [`Node`].
pub struct NodeSubsystems {
    store: Arc<DiskStore>,
    clock: Arc<WallClock>,
    /// The URLs at which this node serves clients.
    pub addresses: Arc<Addresses>,
    /// The cluster's certificate authority.
    pub authority: Arc<CurrentAuthority>,
    pub cluster: Arc<Cluster>,
    pub configuration: Arc<Configuration>,
    /// The control state: the cluster's metadata, which Raft replicates.
    pub control: Arc<Control>,
    pub disk: Arc<DataDisk>,
    /// The limits on concurrent client requests and connections.
    pub permits: Arc<Permits>,
    pub telemetry: Arc<Telemetry>,
    /// Counts the outcomes of client requests.
    pub request_outcomes: Arc<OutcomeCounters>,
    /// Signals the first phase of a shutdown, in which the node accepts no new work.
    pub stopping: ShutdownSignal,
    /// Signals the second phase of a shutdown, which starts when all requests have finished.
    pub closing: ShutdownSignal,

    pub kv: Keys,
    replica: Arc<Replica>,
    pub imports: Imports,
    pub exports: Exports,
    /// Imports files into buckets on a schedule.
    pub sources: Arc<Sources>,
    /// Schedules the runs of recurring tasks.
    pub tasks: Arc<TaskService>,
    /// Serves configuration documents. Each version of a document takes effect at a given time.
    pub documents: Arc<DocumentService>,
    pub watches: Arc<Watches>,
    pub topics: Topics,
    /// Delivers the changes of buckets to other systems.
    pub sinks: Arc<SinkService>,
    pub backups: Arc<Backups>,
    pub s3_backups: Arc<S3Backups>,
    /// Tracks which devices are online.
    pub presence: Arc<Presence>,
    /// Authenticates and rate-limits groups of devices.
    pub fleets: Arc<Fleets>,
    /// Lists devices with their last request, presence and alarms.
    pub devices: Devices,
    /// Records replaced and deleted files as events in the `timeline`.
    pub file_changes: FileChangeRecorder,
    /// Replicates buckets to another cluster.
    pub second_site: Arc<SiteService>,
    /// Keeps a standby cluster up to date, or follows a primary.
    pub standby: Arc<StandbyService>,
    pub indexes: Arc<Indexes>,
    /// Provides named locks for client programs. Each lock can store state that its holder saves.
    pub registers: Arc<Registers>,
    pub files: Arc<Files>,
    pub cache: Arc<Cache>,
    /// Runs the app: the JavaScript code that is deployed to the cluster.
    pub app: Arc<Host>,
    /// Sends the app's requests to external servers.
    pub external_servers: Arc<ExternalServers>,
    /// Rate-limits the visitors of the app's web pages.
    pub web: Arc<Web>,
    /// Runs the app's objects: JavaScript class instances with persistent state.
    pub objects: Arc<Objects>,
    pub queues: Arc<Queues>,
    pub app_workers: Arc<Workers>,
    pub deployments: Arc<Deployments>,
    /// The client for the vendor's monitoring server.
    pub vendor_hub: Arc<Hub>,

    /// Checks that this node still has all writes that it acknowledged.
    pub durability: Arc<Durability>,
    /// Moves partitions between nodes.
    pub handoff: Arc<Handoff>,
    pub repair: Arc<Repair>,
    /// Records why the processes of other nodes exited.
    pub peer_exits: Arc<PeerExits>,
    pub membership: Arc<Membership>,
    /// Reports which nodes own each partition.
    pub ring: Arc<Ring>,
    pub join_service: Arc<JoinService>,
    pub restarts: Arc<Restarts>,
    /// Restarts this node to recover files that were deleted while it was running.
    pub(crate) missing_files_recovery: Arc<MissingFilesRecovery>,

    pub access: Arc<Access>,
    pub certificates: Arc<Certificates>,
    pub certificate_uploads: CertificateUploads,
    /// Keeps the data directory's `identity/` files in sync with the control state.
    identity_files: Arc<IdentityFiles>,
    /// Holds the result page of a console form until the browser follows the redirect to it.
    pub form_results: FormResults,
    /// Records the requests that this node has refused.
    pub refusals: Arc<Refusals>,
    pub upgrades: Arc<UpgradeService>,

    /// Records when this node could serve reads and writes of all data.
    pub availability: Arc<Availability>,
    /// The queue of unsent notification emails.
    pub mail_outbox: Arc<Outbox>,
    /// Copies this node's logs to other nodes, and stores copies of the other nodes' logs.
    pub black_box: Arc<BlackBox>,
    pub log_search: Arc<LogSearch>,
    /// The cluster's history of events, such as alarms and configuration changes.
    pub timeline: Arc<Timeline>,
    pub crash_reports: Arc<CrashReports>,
    /// Samples this node's counters for charts and load reports.
    pub sampler: Arc<Sampler>,
    /// Counts the requests of each client, to find the busiest clients.
    pub client_counter: Arc<ClientCounter>,
    pub disk_monitor: Arc<DiskMonitor>,
    pub alarms: Arc<Alarms>,
    event_watcher: Arc<EventWatcher>,
    /// Reports a node's internal state, such as its threads, tasks and files.
    pub introspection: Arc<Introspection>,
    /// Reconstructs the last minutes of an unresponsive node from the copies of its logs.
    pub last_minutes: Arc<LastMinutes>,
    /// Collects request rates and bucket sizes from all nodes.
    pub activity_collector: Arc<ActivityCollector>,
    pub status_reporter: Arc<StatusReporter>,
    /// Describes each component of the cluster's replicated state for operators.
    pub shared_state_reporter: Arc<SharedStateReporter>,
    /// Creates diagnostic bundles for support.
    pub bundles: Arc<Bundles>,
    pub mailer: Arc<Mailer>,
    snmp: Arc<SnmpAgent>,
    /// Checks the integrity of everything that this node stores.
    pub doctor: Arc<Doctor>,
    /// Measures how evenly a bucket's keys spread over the partitions.
    pub key_skew: Arc<SkewDetector>,
    /// Tests groups of settings, such as those for mail or backups.
    pub settings_tester: Arc<SettingsTester>,
    /// Records the outcomes of client requests over time, and detects lasting changes in them.
    pub trends: Arc<Trends>,
    /// Computes the overall health of the cluster.
    pub health_assessor: Arc<HealthAssessor>,
    /// Registers this node's public key with the cluster (key pinning), and rotates the certificate
    /// authority.
    pub trust: Arc<TrustService>,
    /// Lists the addresses to which the cluster's machines may connect, and tests them.
    pub outbound_addresses: Arc<Contacts>,
    pub single_sign_on: Arc<SignOn>,
    pub syslog: Arc<Syslog>,
    pub config_reloader: Arc<ConfigReloader>,
}

impl Node {
    /// Flushes queued writes and checkpoints the storage index. Closes the store, the
    /// hinted-handoff files and the Raft group, in that order. Blocks the thread. Call it after the
    /// last request has finished.
    pub fn close(&self) {
        self.store.close();
        self.cluster.hints.close();
        self.control.raft.close();
    }
}
