//! Builds the subsystems of a node, each from those before it.

use super::{NodeOpenError, NodeOptions};
use crate::access::certificate::Authority;
use crate::access::certificate::uploaded::Uploads;
use crate::access::departure;
use crate::access::refusals::Refusals;
use crate::access::session::SignIns;
use crate::cache::Cache;
use crate::cluster::clock::WallClock;
use crate::cluster::durability::DurabilityState;
use crate::cluster::handle::Cluster;
use crate::cluster::restart::Restarts;
use crate::connections::ConnectionLimits;
use crate::control::Control;
use crate::diagnostics::availability::Availability;
use crate::diagnostics::blackbox;
use crate::diagnostics::crashes::last_words::Ends;
use crate::diagnostics::inside::InsideCache;
use crate::diagnostics::mail::outbox::Outbox;
use crate::diagnostics::telemetry::Telemetry;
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
use crate::{Inner, Node, Upkeep, Who};
use parking_lot::Mutex;
use ringfort_base::checksum::HmacKey;
use ringfort_base::redact::Redacted;
use ringfort_control::group::Group;
use ringfort_store::identity::Identity;
use ringfort_store::marks::MarksFile;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::roots::Roots;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// What was opened in the data directory.
pub(super) struct Stored {
    pub(super) store: DiskStore,
    pub(super) group: Group,
    pub(super) marks: MarksFile,
    pub(super) durability: DurabilityState,
    pub(super) clock: WallClock,
    pub(super) context_secret: Redacted<HmacKey>,
}

#[expect(clippy::too_many_lines, reason = "a list: one statement for each subsystem, one line for each field")]
pub(super) fn assemble(
    options: NodeOptions,
    identity: Identity,
    authority: Authority,
    stored: Stored,
) -> Result<Node, NodeOpenError> {
    let Stored { store, group, marks, durability, clock, context_secret } = stored;
    let no_entropy = |source| NodeOpenError::Io { doing: "asking for randomness", source };
    let who = Who { cluster: identity.cluster, node: identity.node, name: identity.name.clone() };
    let (store, stopping, updates) = (Arc::new(store), Stopping::default(), Updates::default());
    let permits = Arc::new(Permits::new(ConnectionLimits::of_machine(Some(&options.config))));
    let disk = Arc::new(DataDisk::new(options.data.clone(), options.disk_reserve));
    let sight = watch::Sender::default();
    let control = Arc::new(Control::new(group, departure::remembered(&options.data), sight.subscribe()));
    let cluster =
        Arc::new(Cluster::new(who, control.clone(), stopping.clone(), marks, durability, sight).map_err(no_entropy)?);
    let configuration =
        Arc::new(Configuration::new(options.config, options.data.clone(), control.clone(), cluster.clone()));
    let keys =
        Keys::new(store.clone(), control.clone(), cluster.clone(), disk.clone(), permits.clone(), context_secret);
    let keys = keys.map_err(no_entropy)?;
    let imports = Imports::new(control.clone(), keys.clone(), disk.clone(), permits.clone());
    let sources = Arc::new(Sources::new(imports.clone(), cluster.clone(), configuration.watch()));
    let (data, changes) = (options.data.clone(), configuration.watch());
    let tasks = Arc::new(TaskService::open(
        data,
        control.clone(),
        cluster.clone(),
        keys.clone(),
        sources.clone(),
        changes,
        stopping.clone(),
    ));
    let documents = Arc::new(DocumentService::open(
        options.data.clone(),
        control.clone(),
        cluster.clone(),
        keys.clone(),
        stopping.clone(),
    ));
    let watches = Arc::new(Watches::new(control.clone(), cluster.clone(), keys.clone(), stopping.clone()));
    let sinks = Arc::new(SinkService::new(
        control.clone(),
        cluster.clone(),
        keys.clone(),
        store.clone(),
        disk.clone(),
        configuration.watch(),
        stopping.clone(),
    ));
    let backups = Arc::new(Backups::new(
        configuration.clone(),
        control.clone(),
        cluster.clone(),
        keys.clone(),
        tasks.clone(),
        documents.clone(),
        sinks.clone(),
        disk.clone(),
        permits.clone(),
        stopping.clone(),
    ));
    let presence =
        Arc::new(Presence::new(control.clone(), cluster.clone(), keys.clone(), watches.clone(), stopping.clone()));
    let fleets = Arc::new(Fleets::new(control.clone(), keys.clone(), presence.clone(), permits.clone()));
    Ok(Node(Arc::new(Inner {
        availability: Arc::new(Availability::open(
            &options.data.join(blackbox::DIR),
            control.clone(),
            cluster.clone(),
            disk.clone(),
            sinks.clone(),
            stopping.clone(),
        )),
        restarts: Restarts::new(control.clone(), cluster.clone(), configuration.clone(), updates.switches.clone()),
        uploads: Uploads::new(&options.data, control.clone(), cluster.clone(), configuration.clone()),
        refusals: Refusals::new(control.clone(), cluster.clone(), fleets.clone()),
        outbox: Outbox::new(&options.data, stopping.clone()),
        site: Arc::new(SiteService::new(
            control.clone(),
            cluster.clone(),
            keys.clone(),
            sinks.clone(),
            store.clone(),
            disk.clone(),
            permits.clone(),
            configuration.watch(),
            stopping.clone(),
        )),
        indexes: Arc::new(Indexes::new(control.clone(), cluster.clone(), keys.clone(), store.clone(), permits.clone())),
        registers: Registers::new(control.clone(), cluster.clone(), keys.clone(), tasks.clone()),
        cache: Cache::new(control.clone(), cluster.clone(), keys.clone()),
        topics: Topics::open(cluster.clone(), options.data.clone()),
        presence,
        fleets,
        identity,
        authority,
        store,
        control,
        cluster,
        disk,
        permits,
        keys,
        imports,
        sources,
        sinks,
        tasks,
        documents,
        watches,
        backups,
        stopping,
        clock,
        configuration,
        upkeep: Upkeep::default(),
        telemetry: Telemetry::default(),
        series: Mutex::default(),
        beat: watch::Sender::new(0),
        addresses: OnceLock::new(),
        closed: watch::Sender::new(false),
        sign_ins: SignIns::new().map_err(NodeOpenError::SignIns)?,
        insides: InsideCache::default(),
        activity: Default::default(),

        top_clients: Counted::default(),
        roots: Roots::note(&options.data),
        files: Mutex::default(),
        data_dir: options.data,
        updates,
        bundles: Default::default(),
        snmp_failure: Mutex::default(),
        ends: Ends::default(),
        boxes: Default::default(),
        last_minutes: Default::default(),
    })))
}
