//! Checks in with the vendor: posts or mails the summary, or reads the list of releases. One
//! machine does that for the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::ledger::{Route, is_used};
use crate::{Hub, ledger};
use ringfort_base::{release, time};
use ringfort_diagnostics::summary::{CheckInDetails, RequestOutcome, Summary};
use ringfort_diagnostics::verdict;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::hub::schedule::{Pace, Schedule};
use ringfort_proto::hub::{
    BundleRequest, Consent, HubCommand, HubResponse, News, Offer, OfferKind, VersionId,
};
use ringfort_proto::privacy::private;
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
const SERVER_SPACING_MS: u64 = 60_000;
/// The least time before a new alarm causes an early mail.
const MAIL_SPACING_MS: u64 = 3_600_000;
/// No mail leaves and the list is not read this soon after a start, so that restarts do not
/// multiply them.
const DAILY_FIRST_MS: u64 = 10 * 60_000;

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

/// The values whose change the vendor should learn of before the next regular check-in.
#[derive(PartialEq, Eq)]
struct WatchedState {
    alarms: BTreeSet<Code>,
    machines_up: usize,
    app_revision: u64,
    release: Option<String>,
    rolled_back: Vec<VersionId>,
    details: CheckInDetails,
}

/// The state of the check-in loop. It is reset when the route to the vendor changes.
pub struct Timers {
    settings: Arc<Settings>,
    begun: Instant,
    /// The schedule for contacting the hub, or else for reading the list of releases.
    server: Schedule,
    reported: Option<WatchedState>,
    mail: Schedule,
    mailed_alarms: BTreeSet<Code>,
    /// The delay of the first mail, and of the first read of the list.
    daily_first_ms: u64,
}

impl Hub {
    /// The summary as a check-in would send it now.
    pub async fn summary(&self) -> Summary {
        Summary {
            check_in: Some(self.details()),
            ..self.summaries.collect().await
        }
    }

    /// Checks in from this machine, whether or not it is the sender. [`Self::view`] has the result.
    pub async fn check_in_now(&self) -> Result<(), NodeError> {
        self.control.catch_up_if_possible().await;
        self.control.state().check_not_copy()?;
        self.configuration.change_machine(|_| {});
        let settings = self.configuration.now();
        if !is_used(&settings) {
            return Err(NodeError::conflict(
                "neither `hub_url` nor `update_url` is set",
            ));
        }

        let mailed = self.mail_summary(&settings).await;
        let result = mailed.and(self.refresh(&settings).await);
        result.map_err(|why| NodeError::Unsuitable(format!("the check-in failed: {why}")))
    }

    /// Fetches the current request and offers from the hub, or else from the list of releases. This
    /// installs nothing, so the hub must not count it as the trial of an offer.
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

    /// Fetches the offers that the update window may install. Without `installs_now`, the hub could
    /// respond with a version that is on trial.
    pub(crate) async fn refresh_for_window(&self) -> Result<Vec<Offer>, CheckInError> {
        let settings = self.configuration.now();
        let details = CheckInDetails {
            installs_now: true,
            ..self.details()
        };
        self.contact_server(&settings, details).await
    }

    /// Stores what has happened while the cluster had no majority.
    async fn save(&self) {
        self.ledger.save().await;
        self.bundles.audit_earlier_steps().await;
    }

    /// Whether this machine checks in for the cluster. The first live member does. While its
    /// check-ins keep failing, the next one tries too.
    fn is_sender(&self) -> bool {
        let reached = self.cluster.live_members();
        let state = self.control.state();
        let has_reached_all = state
            .members
            .keys()
            .all(|node| state.member(*node).is_none() || reached.contains(node));

        let mut earlier = reached
            .iter()
            .take_while(|node| **node != self.cluster.who.node);
        (has_reached_all || self.cluster.started.elapsed() >= PEER_WAIT_TIMEOUT)
            && self.control.check_membership().is_ok()
            && earlier.all(|node| self.cluster.has_alarm(*node, Code::CheckInFailing))
    }

    /// Mails the summary and contacts the server, each if its schedule is due.
    async fn check_in_if_due(self: &Arc<Self>, timers: &mut Timers, begun: Instant) {
        let now_ms = || time::millis(begun.elapsed());
        let settings = self.configuration.now();
        let every_ms = time::millis(settings.hub.every);
        let watched = self.watched();

        // An admin's own check-in starts or ends the retries too.
        let mail_failure = self.ledger.last_check_in().mail_failure;
        if mail_failure.is_some() != timers.mail.is_failing() {
            timers
                .mail
                .record(&mail_failure.map_or(Ok(()), Err), now_ms());
        }

        let pace = Pace {
            every_ms,
            first_ms: timers.daily_first_ms,
            spacing_ms: MAIL_SPACING_MS,
        };
        let has_new_alarm = !watched.alarms.is_subset(&timers.mailed_alarms);
        if settings.hub.mail_to.is_some() && timers.mail.is_due(pace, has_new_alarm, now_ms()) {
            let result = self.mail_summary(&settings).await;
            timers.mail.record(&result, now_ms());
            timers.mailed_alarms.clone_from(&watched.alarms);
        }

        // The list is read again only when the window opens.
        let installs_now = watched.details.installs_now;
        let (first_ms, has_changed) = match (&settings.hub.client, &settings.vendor) {
            (Some(_), _) => (
                0,
                timers.reported.as_ref() != Some(&watched)
                    || self.has_reported_failing.load(Ordering::Relaxed),
            ),
            (None, Some(_)) => (
                timers.daily_first_ms,
                installs_now
                    && timers
                        .reported
                        .as_ref()
                        .is_none_or(|it| !it.details.installs_now),
            ),
            (None, None) => return,
        };
        let pace = Pace {
            every_ms,
            first_ms,
            spacing_ms: SERVER_SPACING_MS,
        };
        if !timers.server.is_due(pace, has_changed, now_ms()) {
            if settings.hub.client.is_none() && !installs_now {
                timers.reported = None;
            }
            return;
        }

        let result = self
            .contact_server(&settings, watched.details.clone())
            .await;
        timers.server.record(&result, now_ms());
        let skipped = watched.details.skipped.clone();
        timers.reported = Some(watched);
        self.ledger.record_check_in(Route::Server, &result);

        if let Ok(mut offers) = result {
            // The hub sends a skipped offer only for the banner, and has not chosen this site for
            // its trial.
            offers.retain(|offer| installs_now && !skipped.contains(&offer.id));
            self.act_in_background(offers);
        }
    }

    /// Installs offers and decides requests in a separate task, because a transfer can take an hour
    /// and the check-ins must continue meanwhile.
    fn act_in_background(self: &Arc<Self>, offers: Vec<Offer>) {
        let Ok(acting) = Arc::clone(&self.acting).try_lock_owned() else {
            return;
        };

        let this = Arc::clone(self);
        worker::spawn("acting on a check-in", async move {
            let _acting = acting;
            // The offer comes first, because the vendor's response is valid only for a moment.
            Box::pin(this.install_automatically(&offers)).await;
            Box::pin(this.decide_automatically()).await;
        });
    }

    fn watched(&self) -> WatchedState {
        let state = self.control.state();
        WatchedState {
            alarms: self.alarms.list().iter().map(|alarm| alarm.code).collect(),
            machines_up: self.cluster.reached().len(),
            app_revision: state.sections.app.revision,
            release: state.running_version(OfferKind::Release).map(str::to_owned),
            rolled_back: state.rolled_back_versions(),
            details: self.details(),
        }
    }

    fn details(&self) -> CheckInDetails {
        let now_ms = self.cluster.time_ms();
        let state = self.ledger.state();
        let requests = state.requests.iter().map(|it| RequestOutcome {
            id: it.request.id.clone(),
            status: it.status_at(now_ms),
        });

        CheckInDetails {
            consent: self.configuration.now().hub.consent,
            requests: requests.collect(),
            installs_now: self.window_obstacle().is_none() && self.may_try_install(),
            skipped: state
                .offers
                .iter()
                .filter(|offer| self.skips(offer))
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
        let Some(to) = &settings.hub.mail_to else {
            return Ok(());
        };
        let sending = async {
            let summary = self.encode_summary(self.details()).await?;
            self.mailer.mail_summary(to, summary).await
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
        let _checking_in = self.checking_in.lock().await;
        let origin = ledger::origin(settings);

        let request: Box<dyn FnOnce() -> Result<HubResponse, CheckInError> + Send> =
            match (settings.hub.client.clone(), settings.vendor.clone()) {
                (Some(client), _) => {
                    let summary = self.encode_summary(details).await?;
                    Box::new(move || Ok(client.check_in(summary)?))
                }
                (None, Some(list)) => Box::new(move || {
                    let id = list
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
            let what = format!(
                "requests a diagnostics bundle (request {id}): {}",
                private(&reason)
            );
            self.bundles
                .note_bundle(&Caller::local_named("the vendor's hub"), what)
                .await;

            let next = match (settings.hub.consent, &settings.support.key) {
                (Consent::Never, _) => "It is declined, because `hub_bundles` is `never`.",
                (Consent::Always, Some(_)) => {
                    "`hub_bundles` is `always`, so up to four a day are sent without you."
                }
                (Consent::Ask | Consent::Always, _) => {
                    "Send or decline it in the console, under Diagnostics, Support."
                }
            };
            let text =
                format!("Your vendor's support gives this reason:\n\n> {reason}\n\n{next}\n");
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
fn is_same_route(one: &Settings, other: &Settings) -> bool {
    (&one.hub.client, &one.hub.mail_to, &one.vendor)
        == (&other.hub.client, &other.hub.mail_to, &other.vendor)
        && (one.hub.mail_to.is_none() || one.mail == other.mail)
}

impl Worker<Option<Timers>> for Hub {
    const NAME: &str = "check-ins";

    async fn work(self: &Arc<Self>, progress: &mut Option<Timers>) -> Wake {
        let settings = self.configuration.now();
        if progress.is_none() {
            self.ledger.clear_alarm();
            if !is_used(&settings) {
                return Wake::SettingsChange;
            }
        }
        let timers = progress.get_or_insert_with(|| Timers {
            settings,
            begun: time::mono(),
            server: Schedule::new(0),
            reported: None,
            mail: Schedule::new(0),
            mailed_alarms: [].into(),
            daily_first_ms: DAILY_FIRST_MS
                .saturating_sub(time::millis(self.cluster.started.elapsed())),
        });

        self.save().await;
        if self.is_sender() && is_same_route(&timers.settings, &self.configuration.now()) {
            let begun = timers.begun;
            Box::pin(self.check_in_if_due(timers, begun)).await;
        } else {
            *progress = None;
        }
        Wake::Tick(TICK)
    }
}
