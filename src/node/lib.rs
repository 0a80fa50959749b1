//! [`Node`] drives the pure cores of `proto` with real disks, clocks and connections. The API and the console call its
//! subsystems and get plain values.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch::Sender as WatchSender;

use crate::access::certificate::Authority;
use crate::access::certificate::uploaded::Uploads;
use crate::access::refusals::Refusals;
use crate::access::session::SignIns;
use crate::cache::Cache;
use crate::cluster::clock::WallClock;
use crate::cluster::handle::Cluster;
use crate::cluster::handoff::Pace;
use crate::cluster::links::Reach;
use crate::cluster::members::Turn;
use crate::cluster::repair::Repair;
use crate::cluster::restart::Restarts;
use crate::cluster::view::View;
use crate::control::Control;
use crate::diagnostics::activity;
use crate::diagnostics::alarms::Alarms;
use crate::diagnostics::availability::Availability;
use crate::diagnostics::blackbox::{BlackBoxes, last_minutes};
use crate::diagnostics::bundle::Bundles;
use crate::diagnostics::crashes::last_words::Ends;
use crate::diagnostics::inside;
use crate::diagnostics::load::Figures;
use crate::diagnostics::mail::outbox::Outbox;
use crate::diagnostics::series::Series;
use crate::diagnostics::telemetry::Telemetry;
use crate::diagnostics::timeline::Timeline;
use crate::diagnostics::top_clients::Counted;
use crate::disk::DataDisk;
use crate::documents::DocumentService;
use crate::fleets::Fleets;
use crate::indexes::Indexes;
use crate::kv::Keys;
use crate::kv::admission::Permits;
use crate::kv::backup::Backups;
use crate::kv::import::Imports;
use crate::presence::Presence;
use crate::register::Registers;
use crate::settings::Configuration;
use crate::sinks::SinkService;
use crate::site::SiteService;
use crate::sources::Sources;
use crate::stopping::Stopping;
use crate::tasks::TaskService;
use crate::topics::Topics;
use crate::update::Updates;
use crate::watch::Watches;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::listen;
use ringfort_control::consensus::Consensus;
use ringfort_net::interfaces;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_proto::control::State;
use ringfort_store::identity::Identity;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::roots::{Files, Roots};

pub mod access;
pub mod background;
pub mod cache;
pub mod cluster;
pub mod connections;
pub mod control;
pub mod diagnostics;
pub mod disk;
pub mod documents;
pub mod error;
pub mod fleets;
pub mod indexes;
pub mod kv;
pub mod open;
pub mod presence;
pub mod register;
pub mod settings;
pub mod sinks;
pub mod site;
pub mod sources;
mod stopping;
pub mod tasks;
pub mod topics;
pub mod update;
pub mod watch;
pub mod worker;

/// Who this node is.
#[derive(Debug, Clone)]
pub struct Who {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Its name for people.
    pub name: String,
}

/// Holds the subsystems of one node. A new subsystem is a struct of its own with an accessor here, as [`Backups`] is.
#[derive(Clone)]
pub struct Node(Arc<Inner>);

struct Inner {
    identity: Identity,
    authority: Authority,
    store: Arc<DiskStore>,
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    keys: Keys,
    imports: Imports,
    indexes: Arc<Indexes>,
    fleets: Arc<Fleets>,
    sources: Arc<Sources>,
    site: Arc<SiteService>,
    sinks: Arc<SinkService>,
    tasks: Arc<TaskService>,
    documents: Arc<DocumentService>,
    watches: Arc<Watches>,
    topics: Topics,
    backups: Arc<Backups>,
    cache: Cache,
    presence: Arc<Presence>,
    registers: Registers,
    stopping: Stopping,
    upkeep: Upkeep,
    clock: WallClock,
    telemetry: Telemetry,
    series: Mutex<Series>,
    beat: WatchSender<u64>,
    addresses: OnceLock<Vec<String>>,
    closed: WatchSender<bool>,
    sign_ins: SignIns,
    insides: inside::InsideCache,
    activity: activity::ActivityCache,
    refusals: Refusals,
    top_clients: Counted,
    data_dir: std::path::PathBuf,
    updates: Updates,
    bundles: Bundles,
    outbox: Outbox,
    /// Why `snmpd` is not reached.
    snmp_failure: Mutex<Option<String>>,
    /// Which directories it and those in it are.
    roots: Roots,
    /// Which single ones the next start needs.
    files: Mutex<Files>,
    configuration: Arc<Configuration>,
    uploads: Uploads,
    restarts: Restarts,
    availability: Arc<Availability>,
    ends: Ends,
    boxes: BlackBoxes,
    last_minutes: last_minutes::LastMinutesCache,
}

/// How each of the others was seen, latest last.
type Past = BTreeMap<NodeId, VecDeque<Turn>>;

/// The private state of the drivers in [`cluster`] and of the diagnostics that watch them.
#[derive(Default)]
struct Upkeep {
    /// Held while the marks are written. Writers that waited on threads would take one for each partition.
    marks_turn: tokio::sync::Mutex<()>,
    /// Until when the last known contact with the control group is good; see [`Node::control_age`].
    contact_until_ms: AtomicU64,
    /// See [`Node::has_met`].
    met: AtomicBool,
    /// Bytes of objects that handoff has brought.
    handed_off: AtomicU64,
    pace: Mutex<Pace>,
    /// How the others' copies compare with this node's.
    repair: Repair,
    /// Which links to them are broken, and why.
    reach: Reach,
    /// What changed, on its way to the disk.
    timeline: Timeline,
    /// What is wrong, as judged so far.
    alarms: Alarms,
    past: Mutex<Past>,
    figures: Mutex<Figures>,
    /// Nodes of which there are two: when that was seen last, and how.
    twins: Mutex<BTreeMap<NodeId, (Instant, DuplicateNode)>>,
    /// Where this node says that others reach it.
    said_at: Mutex<Vec<String>>,
}

impl Upkeep {
    /// How fast partitions arrive.
    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock()
    }

    /// How the others were seen before.
    fn past(&self) -> MutexGuard<'_, Past> {
        self.past.lock()
    }
}

impl Node {
    /// Who this node is.
    #[must_use]
    pub fn who(&self) -> &Who {
        &self.0.cluster.who
    }

    #[must_use]
    pub fn control(&self) -> &Arc<Control> {
        &self.0.control
    }

    #[must_use]
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.0.cluster
    }

    #[must_use]
    pub fn disk(&self) -> &DataDisk {
        &self.0.disk
    }

    #[must_use]
    pub fn permits(&self) -> &Arc<Permits> {
        &self.0.permits
    }

    #[must_use]
    pub fn keys(&self) -> &Keys {
        &self.0.keys
    }

    #[must_use]
    pub fn imports(&self) -> &Imports {
        &self.0.imports
    }

    #[must_use]
    pub fn indexes(&self) -> &Arc<Indexes> {
        &self.0.indexes
    }

    #[must_use]
    pub fn fleets(&self) -> &Fleets {
        &self.0.fleets
    }

    #[must_use]
    pub fn sources(&self) -> &Sources {
        &self.0.sources
    }

    #[must_use]
    pub fn sinks(&self) -> &Arc<SinkService> {
        &self.0.sinks
    }

    #[must_use]
    pub fn site(&self) -> &Arc<SiteService> {
        &self.0.site
    }

    #[must_use]
    pub fn tasks(&self) -> &Arc<TaskService> {
        &self.0.tasks
    }

    #[must_use]
    pub fn documents(&self) -> &Arc<DocumentService> {
        &self.0.documents
    }

    #[must_use]
    pub fn watches(&self) -> &Arc<Watches> {
        &self.0.watches
    }

    #[must_use]
    pub fn topics(&self) -> &Topics {
        &self.0.topics
    }

    #[must_use]
    pub fn backups(&self) -> &Arc<Backups> {
        &self.0.backups
    }

    #[must_use]
    pub fn cache(&self) -> &Cache {
        &self.0.cache
    }

    #[must_use]
    pub fn presence(&self) -> &Arc<Presence> {
        &self.0.presence
    }

    #[must_use]
    pub fn registers(&self) -> &Registers {
        &self.0.registers
    }

    #[must_use]
    pub fn configuration(&self) -> &Arc<Configuration> {
        &self.0.configuration
    }

    #[must_use]
    pub fn certificate_uploads(&self) -> &Uploads {
        &self.0.uploads
    }

    #[must_use]
    pub fn restarts(&self) -> &Restarts {
        &self.0.restarts
    }

    #[must_use]
    pub fn availability(&self) -> &Arc<Availability> {
        &self.0.availability
    }

    #[must_use]
    pub fn outbox(&self) -> &Outbox {
        &self.0.outbox
    }

    /// This node's copy of the control state.
    #[must_use]
    pub fn state(&self) -> Arc<State> {
        self.0.control.state()
    }

    /// The same with its lookups.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.0.control.view()
    }

    /// Counters for metrics.
    #[must_use]
    pub fn telemetry(&self) -> &Telemetry {
        &self.0.telemetry
    }

    /// Notes where this node is reached; the first word counts.
    pub fn listens_at(&self, addresses: Vec<String>) {
        let _already_known = self.0.addresses.set(addresses);
    }

    /// Where this node listens, as URLs.
    #[must_use]
    pub fn listens(&self) -> &[String] {
        self.0.addresses.get().map_or(&[], Vec::as_slice)
    }

    /// Where this node is reached, as URLs that can be opened.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        let mine = interfaces::addresses();
        self.listens().iter().map(|url| listen::to_open(url, &mine)).collect()
    }

    /// The one to show: the first that other machines reach, where there is one.
    #[must_use]
    pub fn address_to_open(&self) -> Option<String> {
        let all = self.addresses();
        all.iter().find(|url| !listen::is_loopback(url)).or(all.first()).cloned()
    }

    /// No new work, please: `readyz` says 503 from now on.
    pub fn drain(&self) {
        self.0.stopping.begin();
    }

    /// Whether the node is stopping.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.0.stopping.has_begun()
    }

    /// Returns when the node is stopping: what would go on for ever ends then.
    pub async fn drained(&self) {
        self.0.stopping.begun().await;
    }

    /// Requests are served no more: what is said to others may end.
    pub fn end_talk(&self) {
        self.0.closed.send_replace(true);
    }

    /// Returns when that is so.
    pub async fn closed(&self) {
        let mut closed = self.0.closed.subscribe();
        let _nobody_left = closed.wait_for(|closed| *closed).await;
    }

    /// Writes what waits, proves the index and closes in order. Blocks; call when no request is left.
    pub fn close(&self) {
        self.0.store.close();
        self.0.control.group.close();
    }
}
