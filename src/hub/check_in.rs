//! Periodically checks in with the vendor: sends a summary of the cluster's health by HTTP or mail,
//! or reads the vendor's list of releases. One machine does this for the whole cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::ledger::{Route, has_vendor_route};
use crate::{Hub, ledger};
use ringfort_base::{release, time};
use ringfort_diagnostics::summary::{CheckInDetails, RequestOutcome, Summary};
use ringfort_diagnostics::verdict;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::hub::schedule::{Pace, Schedule};
use ringfort_proto::hub::{
    BundleRequest, Consent, HubCommand, HubResponse, News, Offer, OfferKind, VersionId,
};
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::hub::HubError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::vendor::error::VendorError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Wake, Worker};

const TICK: Duration = Duration::from_secs(2);
/// A starting machine waits this long for its peers, or it would report them as down.
const PEER_WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The least time before a change causes an early check-in with the server.
const SERVER_INTERVAL_MIN_MS: u64 = 60_000;
/// The least time before a new alarm causes an early mail.
const MAIL_INTERVAL_MIN_MS: u64 = 3_600_000;
/// The delay after a start before the first mail and the first read of the release list, so that
/// frequent restarts do not multiply them.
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
struct WatchedState {
    alarms: BTreeSet<Code>,
    machines_up: usize,
    app_revision: u64,
    release: Option<String>,
    rolled_back: Vec<VersionId>,
    details: CheckInDetails,
}

/// The state of the check-in loop. It is reset when the settings for reaching the vendor change.
pub struct CheckInLoopState {
    settings: Arc<Settings>,
    started_at: Instant,
    /// The schedule for contacting the hub, or else for reading the list of releases.
    server_schedule: Schedule,
    last_reported: Option<WatchedState>,
    mail_schedule: Schedule,
    mailed_alarms: BTreeSet<Code>,
    /// The delay of the first mail, and of the first read of the release list.
    startup_delay_ms: u64,
}

impl Hub {
    /// The summary as a check-in would send it now.
    pub async fn summary(&self) -> Summary {
        Summary {
            check_in: Some(self.details()),
            ..self.summaries.collect().await
        }
    }

    /// Checks in from this machine, even if another machine normally checks in for the cluster.
    /// [`Self::view`] has the result.
    pub async fn check_in_now(&self) -> Result<(), NodeError> {
        self.control.catch_up_if_possible().await;
        self.control.state().check_not_copy()?;
        self.configuration.change_machine(|_| {});
        let settings = self.configuration.current();
        if !has_vendor_route(&settings) {
            return Err(NodeError::conflict(
                "neither `hub_url` nor `update_url` is set",
            ));
        }

        let mail_result = self.mail_summary(&settings).await;
        let result = mail_result.and(self.refresh(&settings).await);
        result.map_err(|why| NodeError::Unsuitable(format!("the check-in failed: {why}")))
    }

    /// Fetches the current bundle request and offers from the hub, or else from the list of
    /// releases. `installs_now` is false, so that the hub does not choose this site as the canary
    /// for a new version.
    pub(crate) async fn refresh(&self, settings: &Settings) -> Result<(), CheckInError> {
        let details = CheckInDetails {
            installs_now: false,
            ..self.details()
        };
        let result = self.contact_server(settings, details).await;
        if settings.hub.client.is_some() || settings.vendor.is_some() {
            self.ledger.record_check_in(Route::Server, &result);
        }
        result.map(drop)
    }

    /// Fetches the offers that may be installed automatically in the update window. Without
    /// `installs_now`, the hub could also offer a version that another site is still testing as the
    /// canary.
    pub(crate) async fn refresh_for_window(&self) -> Result<Vec<Offer>, CheckInError> {
        let settings = self.configuration.current();
        let details = CheckInDetails {
            installs_now: true,
            ..self.details()
        };
        self.contact_server(&settings, details).await
    }

    /// Saves the commands and audit entries that were held locally while the cluster had no
    /// majority.
    async fn save(&self) {
        self.ledger.save().await;
        self.bundles.audit_earlier_steps().await;
    }

    /// Whether this machine checks in for the cluster. The first live member does. While its
    /// check-ins keep failing, the next member checks in too.
    fn checks_in_for_cluster(&self) -> bool {
        let live_members = self.cluster.live_members();
        let state = self.control.state();
        let has_reached_all = state
            .members
            .keys()
            .all(|node| state.member(*node).is_none() || live_members.contains(node));

        let mut earlier_members = live_members
            .iter()
            .take_while(|node| **node != self.cluster.identity.node);
        (has_reached_all || self.cluster.started_at.elapsed() >= PEER_WAIT_TIMEOUT)
            && self.control.check_membership().is_ok()
            && earlier_members.all(|node| self.cluster.has_alarm(*node, Code::CheckInFailing))
    }

    /// Mails the summary and contacts the server, each if its schedule is due.
    async fn check_in_if_due(self: &Arc<Self>, timers: &mut CheckInLoopState, started_at: Instant) {
        let now_ms = || time::millis(started_at.elapsed());
        let settings = self.configuration.current();
        let every_ms = time::millis(settings.hub.check_in_interval);
        let current_state = self.watched_state();

        // A manual check-in by an admin may have failed or succeeded since the last tick, so bring
        // the retry schedule up to date.
        let mail_failure = self.ledger.last_check_in().mail_failure;
        if mail_failure.is_some() != timers.mail_schedule.is_failing() {
            timers
                .mail_schedule
                .record(&mail_failure.map_or(Ok(()), Err), now_ms());
        }

        let pace = Pace {
            every_ms,
            initial_delay_ms: timers.startup_delay_ms,
            min_gap_ms: MAIL_INTERVAL_MIN_MS,
        };
        let has_new_alarm = !current_state.alarms.is_subset(&timers.mailed_alarms);
        if settings.hub.mail_to.is_some()
            && timers.mail_schedule.is_due(pace, has_new_alarm, now_ms())
        {
            let result = self.mail_summary(&settings).await;
            timers.mail_schedule.record(&result, now_ms());
            timers.mailed_alarms.clone_from(&current_state.alarms);
        }

        // The hub gets an early check-in after any change. The release list is read early only when
        // the update window opens.
        let installs_now = current_state.details.installs_now;
        let (first_ms, has_changed) = match (&settings.hub.client, &settings.vendor) {
            (Some(_), _) => (
                0,
                timers.last_reported.as_ref() != Some(&current_state)
                    || self.has_reported_failing.load(Ordering::Relaxed),
            ),
            (None, Some(_)) => (
                timers.startup_delay_ms,
                installs_now
                    && timers
                        .last_reported
                        .as_ref()
                        .is_none_or(|reported_state| !reported_state.details.installs_now),
            ),
            (None, None) => return,
        };
        let pace = Pace {
            every_ms,
            initial_delay_ms: first_ms,
            min_gap_ms: SERVER_INTERVAL_MIN_MS,
        };
        if !timers.server_schedule.is_due(pace, has_changed, now_ms()) {
            if settings.hub.client.is_none() && !installs_now {
                timers.last_reported = None;
            }
            return;
        }

        let result = self
            .contact_server(&settings, current_state.details.clone())
            .await;
        timers.server_schedule.record(&result, now_ms());
        let skipped_offers = current_state.details.skipped.clone();
        timers.last_reported = Some(current_state);
        self.ledger.record_check_in(Route::Server, &result);

        if let Ok(mut offers) = result {
            // The hub sends an offer that this site has skipped only so that the console can
            // display it. It has not chosen this site as the canary, so do not install the offer.
            offers.retain(|offer| installs_now && !skipped_offers.contains(&offer.id));
            self.act_in_background(offers);
        }
    }

    /// Installs offers and answers bundle requests in a separate task, because a transfer can take
    /// an hour and the check-ins must continue meanwhile.
    fn act_in_background(self: &Arc<Self>, offers: Vec<Offer>) {
        let Ok(acting_guard) = Arc::clone(&self.automatic_action_lock).try_lock_owned() else {
            return;
        };

        let this = Arc::clone(self);
        worker::spawn("acting on a check-in", async move {
            let _acting_guard = acting_guard;
            // Install first, because the vendor may withdraw an offer soon after its response.
            Box::pin(this.install_automatically(&offers)).await;
            Box::pin(this.decide_automatically()).await;
        });
    }

    fn watched_state(&self) -> WatchedState {
        let state = self.control.state();
        WatchedState {
            alarms: self.alarms.list().iter().map(|alarm| alarm.code).collect(),
            machines_up: self.cluster.reachable_nodes().len(),
            app_revision: state.sections.app.revision,
            release: state.running_version(OfferKind::Release).map(str::to_owned),
            rolled_back: state.rolled_back_versions(),
            details: self.details(),
        }
    }

    fn details(&self) -> CheckInDetails {
        let now_ms = self.cluster.time_ms();
        let state = self.ledger.state();
        let requests = state.requests.iter().map(|record| RequestOutcome {
            id: record.request.id.clone(),
            status: record.status_at(now_ms),
        });

        CheckInDetails {
            consent: self.configuration.current().hub.consent,
            requests: requests.collect(),
            installs_now: self.window_obstacle().is_none() && self.may_try_install(),
            skipped: state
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
            ..self.summaries.collect().await
        };
        self.has_reported_failing.store(
            summary.health == verdict::ClusterHealth::Failing,
            Ordering::Relaxed,
        );
        self.summaries.encode(&summary).await
    }

    async fn mail_summary(&self, settings: &Settings) -> Result<(), CheckInError> {
        let Some(recipient) = &settings.hub.mail_to else {
            return Ok(());
        };
        let sending = async {
            let summary = self.encode_summary(self.details()).await?;
            self.mailer.mail_summary(recipient, summary).await
        };

        let result = sending.await.map_err(CheckInError::Node);
        self.ledger.record_check_in(Route::Mail, &result);
        result
    }

    /// Checks in with the hub or reads the list of releases, stores the response, and returns its
    /// offers.
    async fn contact_server(
        &self,
        settings: &Settings,
        details: CheckInDetails,
    ) -> Result<Vec<Offer>, CheckInError> {
        let _checking_in = self.check_in_lock.lock().await;
        let origin = ledger::origin(settings);

        let request: Box<dyn FnOnce() -> Result<HubResponse, CheckInError> + Send> =
            match (settings.hub.client.clone(), settings.vendor.clone()) {
                (Some(client), _) => {
                    let summary = self.encode_summary(details).await?;
                    Box::new(move || Ok(client.check_in(summary)?))
                }
                (None, Some(release_list)) => Box::new(move || {
                    let id =
                        release_list
                            .newest_version(release::own())?
                            .map(|version| VersionId {
                                kind: OfferKind::Release,
                                version,
                            });
                    let offers = Vec::from_iter(id.map(|id| Offer {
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
        let response = worker::block("checking in", move || Ok(request())).await??;

        let offers = response.offers.clone();
        let news = self
            .ledger
            .apply(HubCommand::Receive {
                response,
                at_ms: self.cluster.time_ms(),
            })
            .await;
        self.announce(news, settings).await;
        Ok(offers)
    }

    async fn announce(&self, News { request, offers }: News, settings: &Settings) {
        let mut notices = Vec::new();
        if let Some(BundleRequest { id, reason }) = request {
            let audit_text = format!(
                "requests a diagnostics bundle (request {id}): {}",
                mark_private(&reason)
            );
            self.bundles
                .note_bundle(&Caller::local_named("the vendor's hub"), audit_text)
                .await;

            let next_step = match (settings.hub.consent, &settings.support.key) {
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

/// Whether both settings send check-ins by the same route. If not, the schedules are reset, so that
/// the check-in after an admin's fix does not wait for a backoff.
fn is_same_route(old_settings: &Settings, new_settings: &Settings) -> bool {
    (
        &old_settings.hub.client,
        &old_settings.hub.mail_to,
        &old_settings.vendor,
    ) == (
        &new_settings.hub.client,
        &new_settings.hub.mail_to,
        &new_settings.vendor,
    ) && (old_settings.hub.mail_to.is_none() || old_settings.mail == new_settings.mail)
}

impl Worker<Option<CheckInLoopState>> for Hub {
    const NAME: &str = "check-ins";

    async fn work(self: &Arc<Self>, loop_state: &mut Option<CheckInLoopState>) -> Wake {
        let settings = self.configuration.current();
        if loop_state.is_none() {
            self.ledger.clear_alarm();
            if !has_vendor_route(&settings) {
                return Wake::SettingsChange;
            }
        }
        let timers = loop_state.get_or_insert_with(|| CheckInLoopState {
            settings,
            started_at: time::mono(),
            server_schedule: Schedule::new(0),
            last_reported: None,
            mail_schedule: Schedule::new(0),
            mailed_alarms: [].into(),
            startup_delay_ms: STARTUP_DELAY_MS
                .saturating_sub(time::millis(self.cluster.started_at.elapsed())),
        });

        self.save().await;
        if self.checks_in_for_cluster()
            && is_same_route(&timers.settings, &self.configuration.current())
        {
            let started_at = timers.started_at;
            Box::pin(self.check_in_if_due(timers, started_at)).await;
        } else {
            *loop_state = None;
        }
        Wake::Tick(TICK)
    }
}
