//! The client for the hub. The hub is a vendor's server for monitoring its customers' clusters,
//! which are called sites. A site periodically checks in with a summary of its health. In return,
//! it receives requests for diagnostics bundles and offers of new versions (ADR 52). The replicated
//! state and its transitions are in `proto::hub`, and the HTTP client is in `runtime::hub`.
//!
//! Invariants:
//! - A bundle is sent only after an admin's decision, or with the setting `hub_bundles = always`.
//! - An offered file is installed only if it is signed and newer than the running version.
//! - Right before an installation, the vendor must confirm that it still offers the file.

mod check_in;
pub mod ledger;
pub mod offers;
mod requests;
pub mod view;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use parking_lot::Mutex;

use crate::ledger::VendorLedger;
use ringfort_admin::update::UpgradeService;
use ringfort_apps::deploy::Deployments;
use ringfort_diagnostics::alarms::Alarms;
use ringfort_diagnostics::bundle::Bundles;
use ringfort_diagnostics::notifications::mail::Mailer;
use ringfort_diagnostics::summary::SummaryCollector;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::settings::Configuration;

/// The site's client for the hub. It checks in with the vendor, and acts on the vendor's requests
/// and offers.
pub struct Hub {
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    /// Holds the vendor's requests and offers, and the result of the last check-in.
    pub ledger: Arc<VendorLedger>,
    alarms: Arc<Alarms>,
    /// Collects the health summaries that check-ins send.
    summary_collector: Arc<SummaryCollector>,
    bundles: Arc<Bundles>,
    mailer: Arc<Mailer>,
    updates: Arc<UpgradeService>,
    deployments: Arc<Deployments>,
    /// Held during a check-in, so that responses are stored in order.
    check_in_lock: tokio::sync::Mutex<()>,
    /// Held while a bundle request is answered or declined, so that a double click does not send
    /// two bundles.
    bundle_decision_lock: tokio::sync::Mutex<()>,
    /// Held while this machine installs an offer or answers a bundle request automatically.
    automatic_action_lock: Arc<tokio::sync::Mutex<()>>,
    /// The times of this machine's automatic bundle uploads. They are counted against a daily
    /// limit. A failed upload counts too, because the hub may still have received the bundle.
    automatic_upload_times: Mutex<Vec<Instant>>,
    /// Whether the last summary reported the cluster as `failing`. While this is set, the site
    /// checks in more often, so that the hub soon learns of a recovery. A change in the alarms also
    /// triggers a check-in, but a cluster can recover without such a change.
    has_reported_failing: AtomicBool,
    /// When this machine last attempted an automatic installation.
    last_install_attempt_at: Mutex<Option<Instant>>,
}

impl Hub {
    #[expect(
        clippy::too_many_arguments,
        reason = "a subsystem names each of its dependencies"
    )]
    pub fn new(
        runtime: &Runtime,
        ledger: Arc<VendorLedger>,
        alarms: Arc<Alarms>,
        summary_collector: Arc<SummaryCollector>,
        bundles: Arc<Bundles>,
        mailer: Arc<Mailer>,
        updates: Arc<UpgradeService>,
        deployments: Arc<Deployments>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            ledger,
            alarms,
            summary_collector,
            bundles,
            mailer,
            updates,
            deployments,
            check_in_lock: tokio::sync::Mutex::default(),
            bundle_decision_lock: tokio::sync::Mutex::default(),
            automatic_action_lock: Arc::default(),
            automatic_upload_times: Mutex::default(),
            has_reported_failing: AtomicBool::new(false),
            last_install_attempt_at: Mutex::default(),
        }
    }
}
