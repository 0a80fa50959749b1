//! The services that all subsystems of a node share: errors, background tasks, the control state
//! (the Raft-replicated metadata), requests to other nodes, the data disk, admission of client
//! requests, and settings. [`Runtime`] holds these services.

use std::sync::Arc;

use crate::addresses::Addresses;
use crate::admission::Permits;
use crate::certificate::CurrentAuthority;
use crate::clock::WallClock;
use crate::cluster::Cluster;
use crate::control::Control;
use crate::disk::DataDisk;
use crate::settings::Configuration;
use crate::stopping::ShutdownSignal;
use crate::telemetry::Telemetry;
use ringfort_store::partition::open::DiskStore;

pub mod addresses;
pub mod admission;
pub mod app_alarms;
pub mod budget;
pub mod caller;
pub mod certificate;
pub mod clock;
pub mod cluster;
pub mod connections;
pub mod control;
pub mod disk;
pub mod drill;
pub mod error;
pub mod hub;
pub mod join;
pub mod lease;
pub mod outcomes;
pub mod peer_error;
pub mod peer_status;
pub mod pool_sizes;
pub mod procfs;
pub mod program;
pub mod random;
pub mod settings;
pub mod share;
pub mod share_owner;
pub mod signature;
pub mod stopping;
pub mod subsystem;
pub mod telemetry;
pub mod vendor;
pub mod worker;

/// The shared services of a node. Each subsystem's constructor takes the services that it needs.
pub struct Runtime {
    pub addresses: Arc<Addresses>,
    /// The cluster's certificate authority.
    pub authority: Arc<CurrentAuthority>,
    /// Throttles background work that reads stored data.
    pub budget: Arc<budget::Budget>,
    pub clock: Arc<WallClock>,
    pub cluster: Arc<Cluster>,
    pub configuration: Arc<Configuration>,
    pub control: Arc<Control>,
    pub disk: Arc<DataDisk>,
    pub request_outcomes: Arc<outcomes::OutcomeCounters>,
    pub permits: Arc<Permits>,
    pub store: Arc<DiskStore>,
    pub telemetry: Arc<Telemetry>,
    /// The first phase of a shutdown. The node stops taking new work: `readyz` answers 503, and
    /// streams end.
    pub stopping: ShutdownSignal,
    /// The second phase of a shutdown, which begins when no request is in flight. Gossip and the
    /// recording of logs and metrics run until this phase begins.
    pub closing: ShutdownSignal,
}
