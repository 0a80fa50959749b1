//! [`Node`] drives the pure cores of `proto` with real disks, clocks and connections. The API and the console call its
//! methods and get plain values.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{mpsc, watch};

use crate::access::certificate::Authority;
use crate::access::refusals::Refusals;
use crate::access::session::SignIns;
use crate::cluster::clock::WallClock;
use crate::cluster::durability::DurabilityState;
use crate::cluster::handoff::Pace;
use crate::cluster::hints::Hints;
use crate::cluster::links::Reach;
use crate::cluster::members::{Sight, Turn};
use crate::cluster::repair::Repair;
use crate::cluster::view::{EndedBy, View, Wire};
use crate::diagnostics::activity;
use crate::diagnostics::alarms::Alarms;
use crate::diagnostics::blackbox::{BlackBoxes, last_minutes};
use crate::diagnostics::bundle::Bundles;
use crate::diagnostics::crashes::last_words::Ends;
use crate::diagnostics::health::Health;
use crate::diagnostics::inside;
use crate::diagnostics::load::Figures;
use crate::diagnostics::logs::Logs;
use crate::diagnostics::mail::Mail;
use crate::diagnostics::series::Series;
use crate::diagnostics::snmp::Master;
use crate::diagnostics::support::Support;
use crate::diagnostics::telemetry::Telemetry;
use crate::diagnostics::timeline::Timeline;
use crate::diagnostics::top_clients::Counted;
use crate::error::NodeError;
use crate::kv::admission::Permits;
use crate::kv::backup::keeper::Backups;
use crate::kv::catch_ups::CatchUps;
use crate::kv::coordinator::answered::Answered;
use crate::kv::coordinator::batcher::Batcher;
use crate::kv::requests::OpIds;
use crate::settings::{ReloadRequest, Settings};
use crate::tasks::Dispatchers;
use crate::update::Updates;
use ringfort_base::checksum::HmacKey;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::listen;
use ringfort_base::redact::Redacted;
use ringfort_control::consensus::Consensus;
use ringfort_control::group::Group;
use ringfort_net::interfaces;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_proto::control::State;
use ringfort_proto::kv::quorum::fanout::Sampler;
use ringfort_store::identity::Identity;
use ringfort_store::marks::MarksFile;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::roots::{Files, Roots};

pub mod access;
pub mod background;
pub mod cluster;
pub mod diagnostics;
pub mod error;
pub mod kv;
pub mod open;
pub mod settings;
pub mod tasks;
pub mod update;
pub mod worker;

/// Who this node is.
#[derive(Debug, Clone)]
pub struct Who {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Its name for people.
    pub name: String,
}

/// The door: everything a face can ask of this node.
#[derive(Clone)]
pub struct Node(Arc<Inner>);

struct Inner {
    who: Who,
    identity: Identity,
    authority: Authority,
    store: DiskStore,
    consensus: Group,
    cluster: Cluster,
    clock: WallClock,
    context_secret: Redacted<HmacKey>,
    ops: OpIds,
    places: Permits,
    catch_ups: CatchUps,
    telemetry: Telemetry,
    series: Mutex<Series>,
    beat: watch::Sender<u64>,
    health: RwLock<Health>,
    addresses: OnceLock<Vec<String>>,
    draining: watch::Sender<bool>,
    closed: watch::Sender<bool>,
    /// Set where another node says that this one was removed from the cluster.
    cast_out: OnceLock<String>,
    doorman: SignIns,
    insides: inside::InsideCache,
    activity: activity::ActivityCache,
    refusals: Refusals,
    askers: Counted,
    started: Instant,
    data_dir: std::path::PathBuf,
    answered: Answered,
    batcher: Batcher<kv::coordinator::write::Run>,
    read_sampler: Mutex<Sampler>,
    backups: Backups,
    updates: Updates,
    tasks: Dispatchers,
    bundles: Bundles,
    support: Support,
    mail: Mail,
    snmp: Master,
    /// Which directories it and those in it are.
    roots: Roots,
    /// Which single ones the next start needs.
    files: Mutex<Files>,
    disk_reserve: AtomicU64,
    settings: RwLock<Arc<Settings>>,
    reloads: OnceLock<mpsc::Sender<ReloadRequest>>,
    ends: Ends,
    logs: OnceLock<Logs>,
    boxes: BlackBoxes,
    lasts: last_minutes::LastMinutesCache,
}

/// How each of the others was seen, latest last.
type Past = BTreeMap<NodeId, VecDeque<Turn>>;

/// What the drivers of `node/cluster/view` and what they are watched by keep between two looks.
struct Cluster {
    wire: OnceLock<Arc<dyn Wire>>,
    /// What this node remembers of its part in the ring.
    marks: MarksFile,
    /// Held while the marks are written. Writers that waited on threads would take one for each partition.
    marks_turn: tokio::sync::Mutex<()>,
    /// Whether it has what it said it had, and what it remembers of the others.
    stand: DurabilityState,
    hints: Hints,
    view: RwLock<Arc<View>>,
    moved: watch::Sender<u64>,
    silent: Mutex<BTreeMap<NodeId, Instant>>,
    forwards: Mutex<BTreeMap<u64, mpsc::Sender<EndedBy>>>,
    next_job: AtomicU64,
    /// Until when the last known contact with the control plane is good; see [`Node::control_age`].
    contact_until_ms: AtomicU64,
    caught_up: AtomicBool,
    /// See [`Node::has_met`].
    met: AtomicBool,
    /// Bytes of objects that came for slots.
    handed_off: AtomicU64,
    pace: Mutex<Pace>,
    /// How the others' copies compare with this node's.
    repair: Repair,
    /// What is seen of the others.
    sight: watch::Sender<Arc<Sight>>,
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

impl Cluster {
    /// Of a node whose control state is this.
    fn new(marks: MarksFile, stand: DurabilityState, index: u64, state: Arc<State>, first_job: u64) -> Self {
        let hints = Hints::new(&marks);
        Self {
            wire: OnceLock::new(),
            marks,
            marks_turn: tokio::sync::Mutex::default(),
            stand,
            hints,
            view: RwLock::new(Arc::new(View::new(index, state))),
            moved: watch::Sender::new(index),
            silent: Mutex::default(),
            forwards: Mutex::default(),
            next_job: AtomicU64::new(first_job),
            contact_until_ms: AtomicU64::new(0),
            caught_up: AtomicBool::new(false),
            met: AtomicBool::new(false),
            handed_off: AtomicU64::new(0),
            pace: Mutex::default(),
            repair: Repair::default(),
            sight: watch::Sender::default(),
            reach: Reach::default(),
            timeline: Timeline::default(),
            alarms: Alarms::default(),
            past: Mutex::default(),
            figures: Mutex::default(),
            twins: Mutex::default(),
            said_at: Mutex::default(),
        }
    }

    /// How fast slots come.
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
        &self.0.who
    }

    /// Counters for metrics.
    #[must_use]
    pub fn telemetry(&self) -> &Telemetry {
        &self.0.telemetry
    }

    /// This node's copy of the control state.
    #[must_use]
    pub fn state(&self) -> Arc<State> {
        self.0.consensus.state()
    }

    /// The control state as this node knows it, with this bucket in it. One that is not there may have been made on another
    /// node a moment ago: before it is said to be missing, this node comes as far as who leads, where it can.
    async fn view_with(&self, bucket: &str) -> Result<Arc<View>, NodeError> {
        let view = self.view();
        if view.named(bucket).is_ok() {
            return Ok(view);
        }
        let ask = async {
            if let Err(error) = self.0.consensus.catch_up().await {
                tracing::debug!(%error, "a bucket that is not known here is taken for missing");
            }
        };
        // Boxed, as each request would carry its size.
        Box::pin(self.0.catch_ups.after_now(ask)).await;
        let view = self.view();
        view.named(bucket)?;
        Ok(view)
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
        self.0.draining.send_replace(true);
    }

    /// Whether the node is stopping.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        *self.0.draining.borrow()
    }

    /// Returns when the node is stopping: what would go on for ever ends then.
    pub async fn drained(&self) {
        let mut draining = self.0.draining.subscribe();
        let _nobody_left = draining.wait_for(|draining| *draining).await;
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
        self.0.consensus.close();
    }
}
