//! Holds the requests and offers, and the result of this machine's last check-in. Support is needed
//! most when the cluster has no majority, so a change that the control group cannot take stays in
//! memory until it can.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use ringfort_base::time::{self, WallTime};
use ringfort_control::consensus::Consensus as _;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::Command;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::hub::{HubCommand, HubState, News, Offer};
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::control::Control;
use ringfort_runtime::settings::{Configuration, Settings};
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;

const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit on unsaved commands: twice the requests of a day, each with its decision.
const UNSAVED_MAX: usize = 64;
/// Check-ins must fail for this many intervals to raise the alarm. A vendor's brief outage is no
/// concern of a site.
const ALARM_INTERVALS: u32 = 4;

/// A machine's last check-in. It travels between nodes as JSON.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LastCheckIn {
    pub(crate) machine: String,
    /// The server and the mail address to which this record applies.
    origin: String,
    pub(crate) at_ms: Option<u64>,
    pub(crate) succeeded_ms: Option<u64>,
    /// The failure of the server's check-in, or else that of the mail.
    pub(crate) failure: Option<String>,
    /// A site may mail its summary and read the list, and the success of one must not hide the
    /// failure of the other.
    #[serde(skip)]
    pub(crate) mail_failure: Option<String>,
    #[serde(skip)]
    server_failure: Option<String>,
    /// Why the bundle for the open request was not uploaded automatically.
    pub(crate) upload_failure: Option<String>,
    /// The offers that were not installed, at most one of each kind.
    pub(crate) refusals: Vec<OfferRefusal>,
}

/// How a site contacts its vendor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// The hub, or the list of releases.
    Server,
    Mail,
}

/// Why an offer was not installed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OfferRefusal {
    pub(crate) offer: Offer,
    pub(crate) at_ms: u64,
    pub(crate) why: String,
    /// Set if the file is valid but an admin must install it. It is the app's revision at which
    /// that was decided.
    pub(crate) needs_admin_at: Option<u64>,
}

pub struct Ledger {
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    unsaved: Mutex<Vec<HubCommand>>,
    saving: tokio::sync::Mutex<()>,
    last: Mutex<LastCheckIn>,
    failing_since: Mutex<Option<Instant>>,
    check_ins: AtomicU64,
    failures: AtomicU64,
}

/// Whether the site checks in with its vendor by any route.
pub(crate) fn is_used(settings: &Settings) -> bool {
    settings.hub.sends_summaries() || settings.vendor.is_some()
}

/// Identifies where requests and offers come from. Empty if the site has no such server.
pub(crate) fn origin(settings: &Settings) -> String {
    let of_list = || {
        settings
            .vendor
            .as_ref()
            .map(|list| ringfort_base::redact::addresses(&list.url))
    };
    settings
        .hub
        .client
        .as_ref()
        .map(|client| client.origin())
        .or_else(of_list)
        .unwrap_or_default()
}

impl Ledger {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            unsaved: Mutex::default(),
            saving: tokio::sync::Mutex::default(),
            last: Mutex::default(),
            failing_since: Mutex::default(),
            check_ins: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        }
    }

    /// The state with this machine's unsaved changes. Requests and offers from a server that is no
    /// longer configured have no effect.
    pub(crate) fn state(&self) -> HubState {
        let mut state = self.stored_and_unsaved();
        if state.origin != origin(&self.configuration.now()) {
            state.apply(HubCommand::Receive {
                response: Default::default(),
                at_ms: 0,
            });
        }
        state
    }

    /// Applies a command at once on this machine, and on all others as soon as possible.
    pub(crate) async fn apply(&self, command: HubCommand) -> News {
        let before = self.stored_and_unsaved();
        let mut after = before.clone();
        let news = after.apply(command.clone());

        if after != before {
            let mut unsaved = self.unsaved.lock();
            if unsaved.len() == UNSAVED_MAX {
                unsaved.remove(0);
            }
            unsaved.push(command);
        }
        self.save().await;
        news
    }

    /// Proposes the unsaved commands in order.
    pub(crate) async fn save(&self) {
        let _saving = self.saving.lock().await;
        loop {
            let Some(command) = self.unsaved.lock().first().cloned() else {
                return;
            };
            let proposed = tokio::time::timeout(
                SAVE_TIMEOUT,
                self.control.group.propose(Command::Hub(command.clone())),
            );
            if !matches!(proposed.await, Ok(Ok(_))) {
                return;
            }

            let mut unsaved = self.unsaved.lock();
            if unsaved.first() == Some(&command) {
                unsaved.remove(0);
            }
        }
    }

    pub fn last_check_in(&self) -> LastCheckIn {
        self.update(|last| last.clone())
    }

    /// Collects the last check-in of each machine that responds, beginning with this one.
    pub(crate) async fn last_check_ins(&self) -> (Vec<LastCheckIn>, Vec<Unanswered>) {
        self.cluster
            .ask_all(DiagnosisQuery::CheckIn, DIAGNOSIS_TIMEOUT, async {
                self.last_check_in()
            })
            .await
    }

    pub(crate) fn record_check_in<T>(&self, route: Route, result: &Result<T, impl Display>) {
        let failure = result.as_ref().err().map(ToString::to_string);
        let now_ms = WallTime::now().as_millis();
        self.check_ins.fetch_add(1, Ordering::Relaxed);
        self.failures
            .fetch_add(failure.is_some().into(), Ordering::Relaxed);

        let has_failed = self.update(|last| {
            let recorded = match route {
                Route::Server => &mut last.server_failure,
                Route::Mail => &mut last.mail_failure,
            };
            if let Some(why) = &failure
                && failure != *recorded
            {
                tracing::warn!(why, "a check-in with the vendor failed");
                worker::record_error(why);
            }
            *recorded = failure;

            last.failure = last
                .server_failure
                .clone()
                .or_else(|| last.mail_failure.clone());
            last.at_ms = Some(now_ms);
            if last.failure.is_none() {
                last.succeeded_ms = Some(now_ms);
            }
            last.failure.is_some()
        });

        let mut since = self.failing_since.lock();
        *since = has_failed.then(|| since.unwrap_or_else(time::mono));
    }

    /// Ends the alarm of a machine that no longer checks in.
    pub(crate) fn clear_alarm(&self) {
        *self.failing_since.lock() = None;
    }

    /// Changes this machine's record. The record is reset first if the server or the mail address
    /// has changed.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut LastCheckIn) -> T) -> T {
        let settings = self.configuration.now();
        let origin = format!(
            "{} {}",
            origin(&settings),
            settings.hub.mail_to.as_deref().unwrap_or_default()
        );

        let mut last = self.last.lock();
        if last.origin != origin {
            *last = LastCheckIn {
                machine: self.cluster.who.name.clone(),
                origin,
                ..LastCheckIn::default()
            };
        }
        change(&mut last)
    }

    fn stored_and_unsaved(&self) -> HubState {
        // Read in this order, so that a command that is being saved is in at least one of the two.
        let unsaved = self.unsaved.lock().clone();
        let mut state = HubState::clone(&self.control.state().sections.hub);
        for command in unsaved {
            state.apply(command);
        }
        state
    }
}

impl Subsystem for Ledger {
    fn gauges(&self) -> Vec<Gauge> {
        [
            (
                "ringfort_check_ins_total",
                "Check-ins with the vendor that this machine has tried.",
                &self.check_ins,
            ),
            (
                "ringfort_check_in_failures_total",
                "Those that failed.",
                &self.failures,
            ),
        ]
        .map(|(name, help, value)| Gauge {
            name,
            help,
            value: value.load(Ordering::Relaxed),
        })
        .into()
    }

    fn own_findings(&self, me: Subject) -> Vec<Finding> {
        let Some(since) = *self.failing_since.lock() else {
            return Vec::new();
        };
        let is_lasting = since.elapsed() >= self.configuration.now().hub.every * ALARM_INTERVALS;

        let to_do = "Devices and data are not affected. Fix the cause or tell your vendor, then run `ringfort hub check-in`.";
        let finding = |why| {
            Finding::new(
                Code::CheckInFailing,
                me,
                format!("Its check-ins fail: {why}."),
                to_do,
            )
        };
        match self.last_check_in().failure {
            Some(why) if is_lasting => vec![finding(why)],
            Some(_) | None => Vec::new(),
        }
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        let settings = self.configuration.now();
        let document = async {
            let describe = |last: LastCheckIn| {
                let refused = last
                    .refusals
                    .iter()
                    .map(|it| json!({ "version": it.offer.id.version, "why": it.why }));
                json!({ "machine": last.machine, "at": last.at_ms.map(time::rfc3339), "failure": last.failure,
                    "problem": last.upload_failure, "refused": Vec::from_iter(refused) })
            };
            json!({ "machines": Vec::from_iter(self.last_check_ins().await.0.into_iter().map(describe)) })
        };
        is_used(&settings).then(|| BundlePart::of_all_machines("check-ins", document))
    }
}
