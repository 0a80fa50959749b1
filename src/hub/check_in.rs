//! Periodically checks in with the vendor. One machine does so for the whole cluster, over two
//! independent channels:
//! - The *server* channel sends a summary of the cluster's health to the hub (the vendor's
//!   monitoring server). If no hub is configured, it only reads the vendor's release list.
//! - The *mail* channel sends the same summary by mail.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::ledger::{CheckInChannel, has_check_in_channel};
use crate::{Hub, ledger};
use ringfort_base::{release, time};
use ringfort_diagnostics::summary::{CheckInDetails, RequestOutcome, Summary};
use ringfort_diagnostics::verdict;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::hub::schedule::{Intervals, Schedule};
use ringfort_proto::hub::{
    Announcements, BundleRequest, Consent, HubCommand, HubResponse, Offer, OfferKind, VersionId,
};
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::hub::HubError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::vendor::error::VendorError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Wake, Worker};

const TICK_INTERVAL: Duration = Duration::from_secs(2);
/// A starting machine waits up to this long for its peers, so that it does not report them as down.
const PEER_WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// A change in `CheckInTriggers` causes a check-in with the server ahead of schedule, but at most
/// this often.
const EARLY_CHECK_IN_INTERVAL_MIN_MS: u64 = 60_000;
/// A new alarm triggers a mail ahead of schedule, but at most this often.
const EARLY_MAIL_INTERVAL_MIN_MS: u64 = 3_600_000;
/// After a machine starts, the first mail and the first read of the release list wait this long.
/// Otherwise a machine that restarts often would repeat them at every start.
const STARTUP_DELAY_MS: u64 = 10 * 60_000;

/// Why a check-in has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckInError {
    #[error(transparent)]
    Hub(#[from] HubError),
    #[error(transparent)]
    ReleaseList(#[from] VendorError),
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// The values that trigger an early check-in when they change.
#[derive(PartialEq, Eq)]
struct CheckInTriggers {
    alarms: BTreeSet<Code>,
    reachable_machine_count: usize,
    app_revision: u64,
    running_release: Option<String>,
    rolled_back_versions: Vec<VersionId>,
    details: CheckInDetails,
}

/// The state of the check-in loop. It is reset when the settings for reaching the vendor change,
/// and while this machine is not responsible for the check-ins.
pub struct CheckInLoopState {
    settings: Arc<Settings>,
    started_at: Instant,
    /// The schedule for contacting the server.
    server_schedule: Schedule,
    last_reported_triggers: Option<CheckInTriggers>,
    mail_schedule: Schedule,
    mailed_alarms: BTreeSet<Code>,
    /// The delay of the first mail, and of the first read of the release list.
    startup_delay_ms: u64,
}

impl Hub {
    /// The summary as a check-in would send it now.
    pub async fn summary(&self) -> Summary {
        Summary {
            check_in: Some(self.check_in_details()),
            ..self.summary_collector.collect().await
        }
    }

    /// Checks in from this machine, even if another machine normally checks in for the cluster.
    /// [`Self::view`] then shows the result.
    pub async fn check_in_now(&self) -> Result<(), NodeError> {
        self.control.catch_up_if_possible().await;
        self.control.state().check_not_restored_copy()?;
        // Apply an empty change to reload the settings from the cluster's latest state.
        self.configuration.change_machine_config(|_| {});
        let settings = self.configuration.current();
        if !has_check_in_channel(&settings) {
            return Err(NodeError::conflict(
                "neither `hub_url` nor `update_url` is set",
            ));
        }

        let mail_result = self.mail_summary(&settings).await;
        let result = mail_result.and(self.refresh_from_vendor(&settings).await);
        result.map_err(|error| NodeError::Unprocessable(format!("the check-in failed: {error}")))
    }

    /// Checks in to fetch the vendor's offers of new versions, and any request for a diagnostics
    /// bundle. The check-in reports `is_ready_to_install: false`, so that the hub does not choose
    /// this cluster as the canary (the first cluster to install a new version).
    pub(crate) async fn refresh_from_vendor(
        &self,
        settings: &Settings,
    ) -> Result<(), CheckInError> {
        let details = CheckInDetails {
            is_ready_to_install: false,
            ..self.check_in_details()
        };
        let result = self.contact_server(settings, details).await;
        if settings.hub.client.is_some() || settings.release_server.is_some() {
            self.ledger.record_check_in(CheckInChannel::Server, &result);
        }
        result.map(drop)
    }

    /// Fetches the offers that may be installed automatically in the update window (the configured
    /// maintenance hours). The check-in reports `is_ready_to_install: true`. The hub then withholds
    /// any version that a canary cluster is still testing.
    pub(crate) async fn fetch_installable_offers(&self) -> Result<Vec<Offer>, CheckInError> {
        let settings = self.configuration.current();
        let details = CheckInDetails {
            is_ready_to_install: true,
            ..self.check_in_details()
        };
        self.contact_server(&settings, details).await
    }

    /// Tries again to commit what this machine buffered while the cluster had no majority: audit
    /// entries, and changes to the vendor's requests and offers.
    async fn commit_buffered_changes(&self) {
        self.ledger.commit_buffered_commands().await;
        self.bundles.audit_oldest_pending_step().await;
    }

    /// Whether this machine is responsible for the cluster's check-ins. A machine is responsible if
    /// it is the first live member, or if all live members before it have the alarm
    /// `CheckInFailing`. After a start, returns false until all members are up or
    /// `PEER_WAIT_TIMEOUT` has passed.
    fn is_responsible_machine(&self) -> bool {
        let live_members = self.cluster.live_members();
        let state = self.control.state();
        let are_all_members_up = state
            .members
            .keys()
            .all(|node| state.member(*node).is_none() || live_members.contains(node));

        let mut earlier_members = live_members
            .iter()
            .take_while(|node| **node != self.cluster.identity.node);
        (are_all_members_up || self.cluster.started_at.elapsed() >= PEER_WAIT_TIMEOUT)
            && self.control.check_membership().is_ok()
            && earlier_members.all(|node| self.cluster.has_alarm(*node, Code::CheckInFailing))
    }

    /// Mails the summary if a mail is due, and contacts the server if a contact is due.
    async fn check_in_if_due(
        self: &Arc<Self>,
        loop_state: &mut CheckInLoopState,
        started_at: Instant,
    ) {
        let elapsed_ms = || time::millis(started_at.elapsed());
        let settings = self.configuration.current();
        let interval_ms = time::millis(settings.hub.check_in_interval);
        let triggers = self.current_triggers();

        // An admin may have run a manual check-in since the last tick. Apply its mail result to the
        // retry schedule.
        let mail_failure = self.ledger.last_check_in().mail_failure;
        if mail_failure.is_some() != loop_state.mail_schedule.is_failing() {
            loop_state
                .mail_schedule
                .record_contact(&mail_failure.map_or(Ok(()), Err), elapsed_ms());
        }

        let intervals = Intervals {
            regular_ms: interval_ms,
            initial_delay_ms: loop_state.startup_delay_ms,
            after_change_ms: EARLY_MAIL_INTERVAL_MIN_MS,
        };
        let has_new_alarm = !triggers.alarms.is_subset(&loop_state.mailed_alarms);
        if settings.hub.mail_to.is_some()
            && loop_state
                .mail_schedule
                .is_due(intervals, has_new_alarm, elapsed_ms())
        {
            let result = self.mail_summary(&settings).await;
            loop_state
                .mail_schedule
                .record_contact(&result, elapsed_ms());
            loop_state.mailed_alarms.clone_from(&triggers.alarms);
        }

        // Check in early with the hub if `triggers` has changed, or if the last summary reported a
        // failing cluster. Read the release list early only when the cluster becomes ready to
        // install updates.
        let is_ready_to_install = triggers.details.is_ready_to_install;
        let (initial_delay_ms, has_changed) =
            match (&settings.hub.client, &settings.release_server) {
                (Some(_), _) => (
                    0,
                    loop_state.last_reported_triggers.as_ref() != Some(&triggers)
                        || self.has_reported_failing.load(Ordering::Relaxed),
                ),
                (None, Some(_)) => (
                    loop_state.startup_delay_ms,
                    is_ready_to_install
                        && loop_state.last_reported_triggers.as_ref().is_none_or(
                            |reported_triggers| !reported_triggers.details.is_ready_to_install,
                        ),
                ),
                (None, None) => return,
            };
        let intervals = Intervals {
            regular_ms: interval_ms,
            initial_delay_ms,
            after_change_ms: EARLY_CHECK_IN_INTERVAL_MIN_MS,
        };
        if !loop_state
            .server_schedule
            .is_due(intervals, has_changed, elapsed_ms())
        {
            if settings.hub.client.is_none() && !is_ready_to_install {
                loop_state.last_reported_triggers = None;
            }
            return;
        }

        let result = self
            .contact_server(&settings, triggers.details.clone())
            .await;
        loop_state
            .server_schedule
            .record_contact(&result, elapsed_ms());
        let skipped_offers = triggers.details.skipped_versions.clone();
        loop_state.last_reported_triggers = Some(triggers);
        self.ledger.record_check_in(CheckInChannel::Server, &result);

        if let Ok(mut offers) = result {
            // An offer counts as approved for installation only if this check-in reported the
            // cluster as ready and did not list the offer as skipped. Other offers are only shown
            // in the console.
            offers.retain(|offer| is_ready_to_install && !skipped_offers.contains(&offer.id));
            self.spawn_automatic_actions(offers);
        }
    }

    /// Installs the offered versions, and answers the vendor's request for a diagnostics bundle.
    /// This runs in a separate task, because a transfer can take an hour and the check-ins must
    /// continue meanwhile. Does nothing if the previous task is still running.
    fn spawn_automatic_actions(self: &Arc<Self>, offers: Vec<Offer>) {
        let Ok(action_guard) = Arc::clone(&self.automatic_action_lock).try_lock_owned() else {
            return;
        };

        let this = Arc::clone(self);
        worker::spawn("acting on a check-in", async move {
            let _action_guard = action_guard;
            // Install first, because the vendor may withdraw an offer soon after its response.
            Box::pin(this.install_automatically(&offers)).await;
            Box::pin(this.answer_request_automatically()).await;
        });
    }

    fn current_triggers(&self) -> CheckInTriggers {
        let state = self.control.state();
        CheckInTriggers {
            alarms: self.alarms.list().iter().map(|alarm| alarm.code).collect(),
            reachable_machine_count: self.cluster.reachable_nodes().len(),
            app_revision: state.sections.app.revision,
            running_release: state.running_version(OfferKind::Release).map(str::to_owned),
            rolled_back_versions: state.rolled_back_versions(),
            details: self.check_in_details(),
        }
    }

    fn check_in_details(&self) -> CheckInDetails {
        let now_ms = self.cluster.earliest_time_ms();
        let state = self.ledger.state();
        let requests = state.requests.iter().map(|record| RequestOutcome {
            id: record.request.id.clone(),
            status: record.status_at(now_ms),
        });

        CheckInDetails {
            consent: self.configuration.current().hub.bundle_consent,
            requests: requests.collect(),
            is_ready_to_install: self.automatic_install_blocker().is_none()
                && self.may_attempt_install(),
            skipped_versions: state
                .offers
                .iter()
                .filter(|offer| self.skips_offer(offer))
                .map(|offer| offer.id.clone())
                .collect(),
        }
    }

    async fn encode_summary(&self, details: CheckInDetails) -> Result<Vec<u8>, NodeError> {
        let summary = Summary {
            check_in: Some(details),
            ..self.summary_collector.collect().await
        };
        self.has_reported_failing.store(
            summary.health == verdict::ClusterHealth::Failing,
            Ordering::Relaxed,
        );
        self.summary_collector.encode(&summary).await
    }

    async fn mail_summary(&self, settings: &Settings) -> Result<(), CheckInError> {
        let Some(recipient) = &settings.hub.mail_to else {
            return Ok(());
        };
        let send_mail = async {
            let summary = self.encode_summary(self.check_in_details()).await?;
            self.mailer.mail_summary(recipient, summary).await
        };

        let result = send_mail.await.map_err(CheckInError::Node);
        self.ledger.record_check_in(CheckInChannel::Mail, &result);
        result
    }

    /// Checks in with the hub or reads the release list, stores the response, and returns its
    /// offers.
    async fn contact_server(
        &self,
        settings: &Settings,
        details: CheckInDetails,
    ) -> Result<Vec<Offer>, CheckInError> {
        let _check_in_guard = self.check_in_lock.lock().await;
        let origin = ledger::vendor_server_origin(settings);

        let send_request: Box<dyn FnOnce() -> Result<HubResponse, CheckInError> + Send> =
            match (settings.hub.client.clone(), settings.release_server.clone()) {
                (Some(client), _) => {
                    let summary = self.encode_summary(details).await?;
                    Box::new(move || Ok(client.check_in(summary)?))
                }
                (None, Some(release_list)) => Box::new(move || {
                    let newest_release =
                        release_list
                            .newest_version(release::own())?
                            .map(|version| VersionId {
                                kind: OfferKind::Release,
                                version,
                            });
                    let offers = Vec::from_iter(newest_release.map(|id| Offer {
                        id,
                        notes: String::new(),
                        file: None,
                    }));
                    Ok(HubResponse {
                        origin,
                        request: None,
                        offers,
                    })
                }),
                (None, None) => return Ok(Vec::new()),
            };
        let response = worker::run_blocking("checking in", move || Ok(send_request())).await??;

        let offers = response.offers.clone();
        let announcements = self
            .ledger
            .apply(HubCommand::Receive {
                response,
                at_ms: self.cluster.earliest_time_ms(),
            })
            .await;
        self.notify_admins(announcements, settings).await;
        Ok(offers)
    }

    /// Mails the admins about a new bundle request and about new offers. The request is also
    /// written to the audit log.
    async fn notify_admins(
        &self,
        Announcements { request, offers }: Announcements,
        settings: &Settings,
    ) {
        let mut notices = Vec::new();
        if let Some(BundleRequest { id, reason }) = request {
            let audit_text = format!(
                "requests a diagnostics bundle (request {id}): {}",
                mark_private(&reason)
            );
            self.bundles
                .audit_bundle_step(&Caller::local_named("the vendor's hub"), audit_text)
                .await;

            let next_step = match (settings.hub.bundle_consent, &settings.support.key) {
                (Consent::Never, _) => "It is declined, because `hub_bundles` is `never`.",
                (Consent::Always, Some(_)) => {
                    "`hub_bundles` is `always`, so up to four a day are sent without you."
                }
                (Consent::Ask | Consent::Always, _) => {
                    "Send or decline it in the console, under Diagnostics, Support."
                }
            };
            let text =
                format!("Your vendor's support gives this reason:\n\n> {reason}\n\n{next_step}\n");
            notices.push(("Ringfort: your vendor requests a bundle".to_owned(), text));
        }

        let state = self.control.state();
        for Offer { id, notes, .. } in offers
            .into_iter()
            .filter(|offer| state.is_upgrade(&offer.id))
        {
            let notes = if notes.is_empty() {
                notes
            } else {
                format!("> {notes}\n\n")
            };
            let text = format!(
                "Your vendor offers {id}.\n\n{notes}The console's overview and `ringfort hub` show it.\n"
            );
            notices.push((format!("Ringfort: {id} is available"), text));
        }

        for (subject, text) in notices {
            if let Err(error) = self.mailer.mail_notice(&subject, text).await {
                tracing::warn!(%error, "a notice from the vendor could not be mailed");
            }
        }
    }
}

/// Whether the old and the new settings send check-ins to the same destinations in the same way. If
/// not, the caller resets the backoff, so that a failed check-in is retried soon after an admin
/// fixes the settings.
fn has_same_destinations(old_settings: &Settings, new_settings: &Settings) -> bool {
    (
        &old_settings.hub.client,
        &old_settings.hub.mail_to,
        &old_settings.release_server,
    ) == (
        &new_settings.hub.client,
        &new_settings.hub.mail_to,
        &new_settings.release_server,
    ) && (old_settings.hub.mail_to.is_none() || old_settings.mail == new_settings.mail)
}

impl Worker<Option<CheckInLoopState>> for Hub {
    const NAME: &str = "check-ins";

    async fn work(self: &Arc<Self>, loop_state: &mut Option<CheckInLoopState>) -> Wake {
        let settings = self.configuration.current();
        if loop_state.is_none() {
            self.ledger.clear_alarm();
            if !has_check_in_channel(&settings) {
                return Wake::SettingsChange;
            }
        }
        let current_state = loop_state.get_or_insert_with(|| CheckInLoopState {
            settings,
            started_at: time::mono(),
            server_schedule: Schedule::new(0),
            last_reported_triggers: None,
            mail_schedule: Schedule::new(0),
            mailed_alarms: [].into(),
            startup_delay_ms: STARTUP_DELAY_MS
                .saturating_sub(time::millis(self.cluster.started_at.elapsed())),
        });

        self.commit_buffered_changes().await;
        if self.is_responsible_machine()
            && has_same_destinations(&current_state.settings, &self.configuration.current())
        {
            let started_at = current_state.started_at;
            Box::pin(self.check_in_if_due(current_state, started_at)).await;
        } else {
            *loop_state = None;
        }
        Wake::Tick(TICK_INTERVAL)
    }
}
