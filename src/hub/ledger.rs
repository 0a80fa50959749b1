//! Holds the vendor's requests for diagnostics bundles, its update offers, and the result of this
//! machine's last check-in (the periodic contact with the vendor).
//!
//! Requests and offers are replicated by Raft. A change that Raft cannot commit yet is buffered in
//! memory and takes effect on this machine at once, so that support still works when the cluster
//! has no majority.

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
use ringfort_proto::hub::{Announcements, HubCommand, HubState, Offer};
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::control::Control;
use ringfort_runtime::settings::{Configuration, Settings};
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;

const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of commands that wait in memory for a Raft commit. Beyond it, the oldest is
/// dropped. The limit is at least twice what one day's bundle requests, and the decisions on them,
/// can produce.
const UNCOMMITTED_COMMANDS_MAX: usize = 64;
/// Check-ins must fail for this many intervals to raise the alarm. A brief outage at the vendor
/// should not alarm the cluster's operators.
const FAILED_INTERVALS_BEFORE_ALARM: u32 = 4;

/// A machine's last check-in. It is sent between nodes as JSON.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LastCheckIn {
    pub(crate) machine: String,
    /// The server and the mail address that the check-in was sent to. This whole struct is reset if
    /// either changes.
    #[serde(rename = "origin")]
    destinations: String,
    /// The time of the last attempt.
    #[serde(rename = "at_ms")]
    pub(crate) attempted_at_ms: Option<u64>,
    /// The time of the last success.
    pub(crate) succeeded_ms: Option<u64>,
    /// `server_failure` if it is set, or else `mail_failure`.
    pub(crate) failure: Option<String>,
    /// The error of the last check-in by mail. It is separate from `server_failure`, so that a
    /// success on one channel does not hide a failure on the other.
    #[serde(skip)]
    pub(crate) mail_failure: Option<String>,
    #[serde(skip)]
    server_failure: Option<String>,
    /// Why the automatic upload of the diagnostics bundle that the vendor has requested failed.
    pub(crate) upload_failure: Option<String>,
    /// Why the latest offers were not installed. Holds at most one entry for a Ringfort release,
    /// and one for an app package.
    pub(crate) refusals: Vec<OfferRefusal>,
}

/// How the cluster contacts its vendor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckInChannel {
    /// By HTTP, to the hub (the vendor's monitoring server) or to the vendor's list of releases.
    Server,
    Mail,
}

/// Why an offer was not installed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OfferRefusal {
    pub(crate) offer: Offer,
    #[serde(rename = "at_ms")]
    pub(crate) refused_at_ms: u64,
    #[serde(rename = "why")]
    pub(crate) reason: String,
    /// Set if the offered file is valid, but only an admin may install it. The value is the
    /// deployed app's revision at the time of the refusal. The refusal lapses when the revision
    /// changes.
    #[serde(rename = "needs_admin_at")]
    pub(crate) needs_admin_at_revision: Option<u64>,
}

/// This machine's record of its contact with the vendor.
pub struct VendorLedger {
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    uncommitted_commands: Mutex<Vec<HubCommand>>,
    commit_lock: tokio::sync::Mutex<()>,
    last_check_in: Mutex<LastCheckIn>,
    failing_since: Mutex<Option<Instant>>,
    check_in_count: AtomicU64,
    failure_count: AtomicU64,
}

/// Whether the cluster checks in with its vendor at all, by HTTP or by mail.
pub(crate) fn has_check_in_channel(settings: &Settings) -> bool {
    settings.hub.sends_check_ins() || settings.release_server.is_some()
}

/// Identifies the server from which bundle requests and offers come. Empty if none is configured.
pub(crate) fn vendor_server_origin(settings: &Settings) -> String {
    let release_list_origin = || {
        settings
            .release_server
            .as_ref()
            .map(|list| ringfort_base::redact::without_credentials(&list.url))
    };
    settings
        .hub
        .client
        .as_ref()
        .map(|client| client.origin())
        .or_else(release_list_origin)
        .unwrap_or_default()
}

impl VendorLedger {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            uncommitted_commands: Mutex::default(),
            commit_lock: tokio::sync::Mutex::default(),
            last_check_in: Mutex::default(),
            failing_since: Mutex::default(),
            check_in_count: AtomicU64::new(0),
            failure_count: AtomicU64::new(0),
        }
    }

    /// Returns the replicated state with this machine's uncommitted commands applied. Requests and
    /// offers from a server that is no longer configured are treated as withdrawn.
    pub(crate) fn state(&self) -> HubState {
        let mut state = self.state_with_uncommitted();
        if state.origin != vendor_server_origin(&self.configuration.current()) {
            // Applying an empty response withdraws all requests and offers.
            state.apply(HubCommand::Receive {
                response: Default::default(),
                at_ms: 0,
            });
        }
        state
    }

    /// Applies a command at once on this machine, and on all other machines as soon as Raft commits
    /// it. Returns any bundle request and offers that the command added, so that the caller can
    /// announce them to the admins.
    pub(crate) async fn apply(&self, command: HubCommand) -> Announcements {
        let state_before = self.state_with_uncommitted();
        let mut state_after = state_before.clone();
        let announcements = state_after.apply(command.clone());

        if state_after != state_before {
            let mut uncommitted_commands = self.uncommitted_commands.lock();
            if uncommitted_commands.len() == UNCOMMITTED_COMMANDS_MAX {
                uncommitted_commands.remove(0);
            }
            uncommitted_commands.push(command);
        }
        self.commit_buffered_commands().await;
        announcements
    }

    /// Proposes the uncommitted commands to Raft in order, and stops at the first failure.
    pub(crate) async fn commit_buffered_commands(&self) {
        let _commit_guard = self.commit_lock.lock().await;
        loop {
            let Some(command) = self.uncommitted_commands.lock().first().cloned() else {
                return;
            };
            let proposal = tokio::time::timeout(
                COMMIT_TIMEOUT,
                self.control.raft.propose(Command::Hub(command.clone())),
            );
            if !matches!(proposal.await, Ok(Ok(_))) {
                return;
            }

            let mut uncommitted_commands = self.uncommitted_commands.lock();
            if uncommitted_commands.first() == Some(&command) {
                uncommitted_commands.remove(0);
            }
        }
    }

    pub fn last_check_in(&self) -> LastCheckIn {
        self.update_last_check_in(|last_check_in| last_check_in.clone())
    }

    /// Collects the last check-in of each machine that responds, beginning with this one.
    pub(crate) async fn collect_last_check_ins(&self) -> (Vec<LastCheckIn>, Vec<Unanswered>) {
        self.cluster
            .query_all(DiagnosisQuery::LastCheckIn, DIAGNOSIS_TIMEOUT, async {
                self.last_check_in()
            })
            .await
    }

    pub(crate) fn record_check_in<T>(
        &self,
        channel: CheckInChannel,
        result: &Result<T, impl Display>,
    ) {
        let failure = result.as_ref().err().map(ToString::to_string);
        let now_ms = WallTime::now().as_millis();
        self.check_in_count.fetch_add(1, Ordering::Relaxed);
        self.failure_count
            .fetch_add(failure.is_some().into(), Ordering::Relaxed);

        let has_failed = self.update_last_check_in(|last_check_in| {
            let recorded_failure = match channel {
                CheckInChannel::Server => &mut last_check_in.server_failure,
                CheckInChannel::Mail => &mut last_check_in.mail_failure,
            };
            if let Some(why) = &failure {
                worker::record_error(why);
                if failure != *recorded_failure {
                    tracing::warn!(why, "a check-in with the vendor failed");
                }
            }
            *recorded_failure = failure;

            last_check_in.failure = last_check_in
                .server_failure
                .clone()
                .or_else(|| last_check_in.mail_failure.clone());
            last_check_in.attempted_at_ms = Some(now_ms);
            if last_check_in.failure.is_none() {
                last_check_in.succeeded_ms = Some(now_ms);
            }
            last_check_in.failure.is_some()
        });

        let mut failing_since = self.failing_since.lock();
        *failing_since = has_failed.then(|| failing_since.unwrap_or_else(time::mono));
    }

    /// Clears the alarm about failing check-ins. It is called when this machine's check-in loop
    /// stops or starts over.
    pub(crate) fn clear_alarm(&self) {
        *self.failing_since.lock() = None;
    }

    /// Changes the record of this machine's last check-in. The record is reset first if the server
    /// or the mail address has changed.
    pub(crate) fn update_last_check_in<T>(&self, change: impl FnOnce(&mut LastCheckIn) -> T) -> T {
        let settings = self.configuration.current();
        let destinations = format!(
            "{} {}",
            vendor_server_origin(&settings),
            settings.hub.mail_to.as_deref().unwrap_or_default()
        );

        let mut last_check_in = self.last_check_in.lock();
        if last_check_in.destinations != destinations {
            *last_check_in = LastCheckIn {
                machine: self.cluster.identity.name.clone(),
                destinations,
                ..LastCheckIn::default()
            };
        }
        change(&mut last_check_in)
    }

    fn state_with_uncommitted(&self) -> HubState {
        // Read the uncommitted commands before the replicated state. In the opposite order, a
        // command that is committed between the two reads would be missing from both.
        let uncommitted_commands = self.uncommitted_commands.lock().clone();
        let mut state = HubState::clone(&self.control.state().sections.hub);
        for command in uncommitted_commands {
            state.apply(command);
        }
        state
    }
}

impl Subsystem for VendorLedger {
    fn gauges(&self) -> Vec<Gauge> {
        [
            (
                "ringfort_check_ins_total",
                "Check-ins with the vendor that this machine has tried.",
                &self.check_in_count,
            ),
            (
                "ringfort_check_in_failures_total",
                "Those that failed.",
                &self.failure_count,
            ),
        ]
        .map(|(name, help, value)| Gauge {
            name,
            help,
            value: value.load(Ordering::Relaxed),
        })
        .into()
    }

    fn local_findings(&self, this_machine: Subject) -> Vec<Finding> {
        let Some(failing_since) = *self.failing_since.lock() else {
            return Vec::new();
        };
        let has_failed_long_enough = failing_since.elapsed()
            >= self.configuration.current().hub.check_in_interval * FAILED_INTERVALS_BEFORE_ALARM;

        let remedy = "Devices and data are not affected. Fix the cause or tell your vendor, then run `ringfort hub check-in`.";
        let to_finding = |why| {
            Finding::new(
                Code::CheckInFailing,
                this_machine,
                format!("Its check-ins fail: {why}."),
                remedy,
            )
        };
        match self.last_check_in().failure {
            Some(why) if has_failed_long_enough => vec![to_finding(why)],
            Some(_) | None => Vec::new(),
        }
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        let settings = self.configuration.current();
        let document = async {
            let describe = |last_check_in: LastCheckIn| {
                let refused_offers = last_check_in.refusals.iter().map(
                    |refusal| json!({ "version": refusal.offer.id.version, "why": refusal.reason }),
                );
                json!({ "machine": last_check_in.machine, "at": last_check_in.attempted_at_ms.map(time::rfc3339), "failure": last_check_in.failure,
                    "problem": last_check_in.upload_failure, "refused": Vec::from_iter(refused_offers) })
            };
            json!({ "machines": Vec::from_iter(self.collect_last_check_ins().await.0.into_iter().map(describe)) })
        };
        has_check_in_channel(&settings).then(|| BundlePart::of_all_machines("check-ins", document))
    }
}
