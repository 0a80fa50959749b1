//! Downloads and installs offers, for an admin or in the update window. Updates and deployments
//! verify the signatures, and roll back as they do for an uploaded file.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Hub;
use crate::ledger::OfferRefusal;
use ringfort_admin::update::view::UpdateView;
use ringfort_admin::update::{Download, ExpectedRelease, Order};
use ringfort_apps::deploy::{ApplyOptions, Plan, Review};
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::message::without_outcome;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{checksum, codec, release};
use ringfort_proto::alarm_code::Severity;
use ringfort_proto::app::PACKAGE_BYTES_MAX;
use ringfort_proto::control::update::preview::Origin;
use ringfort_proto::hub::{Offer, OfferKind, VersionId};
use ringfort_proto::refusal::Reason;
use ringfort_proto::release_file::Preview;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::status::is_synced;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::vendor::Channel;
use ringfort_runtime::worker;

/// The update window retries a refused file after this many check-in intervals, because a key or
/// the network may have been fixed.
const RETRY_INTERVALS: u32 = 4;
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// What an admin does with an offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferAction {
    /// Downloads and verifies the offer. A release then waits for `update resume`, and for a
    /// package the plan is returned.
    Check,
    Install,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TakenOffer {
    /// For a package: what it would change, or has changed.
    pub plan: Option<Plan>,
    /// For a release: the state of its update.
    pub update: Option<UpdateView>,
    /// The digest of the offered file; null for a release in the list of `update_url`.
    pub sha256: Option<String>,
}

impl Hub {
    /// Checks or installs the vendor's current offer. If `sha256` or `version` is given, an offer
    /// that differs from what the admin has seen is refused.
    pub async fn take_offer(
        self: &Arc<Self>,
        caller: &Caller,
        kind: OfferKind,
        action: OfferAction,
        (version, sha256): (Option<&str>, Option<&str>),
    ) -> Result<TakenOffer, NodeError> {
        let offer = self.current_offer(kind).await?;
        let offer = offer.ok_or_else(|| {
            Reason::NotFound.because("the vendor offers no such update to this site now")
        })?;
        let digest = offer.file.as_ref().map(|file| codec::hex(&file.sha256));

        if version.is_some_and(|it| it != offer.id.version)
            || sha256.is_some_and(|it| Some(it) != digest.as_deref())
        {
            return Err(NodeError::conflict(
                "the vendor has changed its offer; look at it again",
            ));
        }

        let (hub, caller) = (Arc::clone(self), caller.clone());
        worker::complete("taking an offer", async move {
            hub.take(&caller, offer, action, digest).await
        })
        .await
    }

    async fn take(
        &self,
        caller: &Caller,
        offer: Offer,
        action: OfferAction,
        digest: Option<String>,
    ) -> Result<TakenOffer, NodeError> {
        let taken = match offer.id.kind {
            OfferKind::Release => {
                let update = self.take_release(caller, &offer, action).await;
                update.map(|update| TakenOffer {
                    plan: None,
                    update: Some(update),
                    sha256: digest,
                })
            }
            OfferKind::App => {
                let plan = self.take_package(caller, &offer, action).await;
                plan.map(|plan| TakenOffer {
                    plan: Some(plan),
                    update: None,
                    sha256: digest,
                })
            }
        };
        self.record_result(&offer, taken.as_ref().err());
        taken
    }

    /// Fails unless the vendor still offers the file that an admin has checked, which may have been
    /// days ago.
    pub async fn confirm_offer(
        &self,
        kind: OfferKind,
        version: &str,
        sha256: &str,
    ) -> Result<(), NodeError> {
        let id = VersionId {
            kind,
            version: version.to_owned(),
        };
        let is_checked = |offer: Offer| {
            offer.id == id
                && offer
                    .file
                    .is_some_and(|file| codec::hex(&file.sha256) == sha256)
        };
        if self.current_offer(kind).await?.is_some_and(is_checked) {
            return Ok(());
        }

        let why = match kind {
            _ if self.control.state().running_version(kind) == Some(version) => {
                format!("{id} already runs here")
            }
            OfferKind::App => format!("the hub no longer offers this file of {id}"),
            OfferKind::Release => {
                format!("the hub no longer offers this file of {id}, so cancel the update")
            }
        };
        Err(NodeError::conflict(why))
    }

    /// Like `Updates::order`, but a waiting release from the vendor begins only if it is still
    /// offered.
    pub async fn order_update(
        &self,
        caller: &Caller,
        order: Order,
    ) -> Result<UpdateView, NodeError> {
        if order == Order::Resume {
            self.control.group.catch_up().await?;
            match self.control.state().waiting_origin() {
                Some((version, Origin::Hub(sha256))) => {
                    Box::pin(self.confirm_offer(
                        OfferKind::Release,
                        &version,
                        &codec::hex(&sha256),
                    ))
                    .await?;
                }
                Some((version, Origin::List)) => self.confirm_listed(version).await?,
                Some((_, Origin::Upload)) | None => {}
            }
        }
        self.updates.order(caller, order).await
    }

    async fn confirm_listed(&self, version: String) -> Result<(), NodeError> {
        self.control.state().check_not_copy()?;
        let withdrawn = format!(
            "the list at `update_url` no longer has release {version}, so cancel the update"
        );

        let Some(list) = self.configuration.now().vendor.clone() else {
            let why = "`update_url` is not set on this machine; begin the update where it was checked, or cancel it";
            return Err(NodeError::conflict(why));
        };
        let is_listed = worker::block("reading the list of releases", move || {
            list.lists(&version).map_err(|why| {
                NodeError::Unsuitable(format!(
                    "{why}; nothing was changed; an uploaded file needs no list"
                ))
            })
        });
        if is_listed.await? {
            Ok(())
        } else {
            Err(NodeError::conflict(withdrawn))
        }
    }

    /// Asks the vendor again, because another site may have rolled an offer back since the last
    /// check-in.
    async fn current_offer(&self, kind: OfferKind) -> Result<Option<Offer>, NodeError> {
        self.refresh(&self.configuration.now()).await.map_err(|why| {
            NodeError::Unsuitable(format!(
                "the check-in failed: {why}; nothing was changed; an uploaded file needs no check-in"
            ))
        })?;
        Ok(self.ledger.state().offer(kind).cloned())
    }

    /// Why the update window would install nothing now, as a phrase after "waits for". `None` if it
    /// would.
    pub(crate) fn window_obstacle(&self) -> Option<&'static str> {
        let now_ms = self.cluster.time_ms();
        if !self
            .configuration
            .now()
            .hub
            .window
            .as_ref()
            .is_some_and(|(window, _)| window.is_open_at(now_ms))
        {
            return Some("its hours");
        }

        let state = self.control.state();
        let reached = self.cluster.reached();
        if state
            .members
            .keys()
            .any(|node| state.member(*node).is_some() && !reached.contains(node))
        {
            return Some("all machines to be up");
        }
        if !is_synced(&state) {
            return Some("data that is being copied");
        }
        if self
            .alarms
            .list()
            .iter()
            .any(|alarm| alarm.severity == Severity::Critical)
        {
            return Some("the end of a critical alarm");
        }
        state.install_obstacle(now_ms)
    }

    /// Whether the update window may try an installation now. It tries once per interval, so that a
    /// hub with ever new offers causes no stream of downloads.
    pub(crate) fn may_try_install(&self) -> bool {
        self.last_install
            .lock()
            .is_none_or(|at| at.elapsed() >= self.configuration.now().hub.every)
    }

    /// Whether the update window leaves this offer alone.
    pub(crate) fn skips(&self, offer: &Offer) -> bool {
        let state = self.control.state();
        let retry_ms = time::millis(
            (self.configuration.now().hub.every * RETRY_INTERVALS).min(RETRY_DELAY_MAX),
        );
        let still_holds = |refusal: &OfferRefusal| match refusal.needs_admin_at {
            Some(revision) => revision == state.sections.app.revision,
            None => refusal.at_ms.abs_diff(WallTime::now().as_millis()) < retry_ms,
        };

        !state.is_upgrade(&offer.id)
            || state.sections.hub.rolled_back.contains(&offer.id)
            || self
                .ledger
                .last_check_in()
                .refusals
                .iter()
                .any(|it| it.is_about(offer) && still_holds(it))
    }

    /// Installs one offer of the check-in that has just ended. A release comes first, because a
    /// package may need it.
    pub(crate) async fn install_automatically(&self, offers: &[Offer]) {
        let candidates = offers.iter().filter(|offer| !self.skips(offer));
        let Some(offer) = candidates.min_by_key(|offer| offer.id.kind) else {
            return;
        };
        *self.last_install.lock() = Some(time::mono());

        let caller = Caller::local_named("update window");
        let result = match offer.id.kind {
            OfferKind::Release => self.begin_update_in_window(&caller, offer).await,
            OfferKind::App => self.deploy_in_window(&caller, offer).await,
        };
        if let Err(error) = &result {
            tracing::warn!(%error, offer = %offer.id, "the update window has not installed an offer");
            self.record_result(offer, Some(error));
        }
    }

    async fn begin_update_in_window(
        &self,
        caller: &Caller,
        offer: &Offer,
    ) -> Result<(), NodeError> {
        let preview = self.download_release(offer).await?;
        self.recheck(offer).await?;
        self.updates.begin(caller, preview).await?;
        self.record_result(offer, None);
        Ok(())
    }

    async fn deploy_in_window(&self, caller: &Caller, offer: &Offer) -> Result<(), NodeError> {
        let review = self.download_package(offer).await?;
        if let Some(why) = review.why_admin_is_needed() {
            self.record_refusal(offer, why.to_owned(), Some(review.plan.revision));
            return Ok(());
        }

        self.recheck(offer).await?;
        self.deploy(caller, review).await?;
        self.record_result(offer, None);
        Ok(())
    }

    /// Checks the offer and the update window again, because during a download the offer can be
    /// withdrawn, the window can close, or the cluster can become unhealthy.
    async fn recheck(&self, offer: &Offer) -> Result<(), NodeError> {
        let offers = self
            .refresh_for_window()
            .await
            .map_err(|error| NodeError::Unsuitable(error.to_string()))?;
        if !offers.iter().any(|it| is_same_offer(it, offer)) {
            return Err(withdrawn());
        }

        match self.window_obstacle() {
            Some(what) => Err(NodeError::Unsuitable(format!(
                "after the download, the update window waits for {what}"
            ))),
            None => Ok(()),
        }
    }

    async fn take_release(
        &self,
        caller: &Caller,
        offer: &Offer,
        action: OfferAction,
    ) -> Result<UpdateView, NodeError> {
        let preview = self.download_release(offer).await?;
        match action {
            OfferAction::Check => {
                let origin = offer
                    .file
                    .as_ref()
                    .map_or(Origin::List, |file| Origin::Hub(file.sha256));
                self.updates
                    .await_confirmation(caller, preview, origin)
                    .await
            }
            OfferAction::Install => {
                self.confirm_after_download(offer).await?;
                self.updates.begin(caller, preview).await
            }
        }
    }

    async fn take_package(
        &self,
        caller: &Caller,
        offer: &Offer,
        action: OfferAction,
    ) -> Result<Plan, NodeError> {
        let review = self.download_package(offer).await?;
        match action {
            OfferAction::Check => Ok(review.plan),
            OfferAction::Install => {
                self.confirm_after_download(offer).await?;
                self.deploy(caller, review).await
            }
        }
    }

    async fn confirm_after_download(&self, offer: &Offer) -> Result<(), NodeError> {
        let current = self.current_offer(offer.id.kind).await?;
        if current.is_some_and(|it| is_same_offer(&it, offer)) {
            Ok(())
        } else {
            Err(withdrawn())
        }
    }

    async fn deploy(
        &self,
        caller: &Caller,
        Review { plan, package, .. }: Review,
    ) -> Result<Plan, NodeError> {
        let options = ApplyOptions {
            revision: Some(plan.revision),
            rolls_back: true,
        };
        Box::pin(self.deployments.apply(caller, package, options)).await
    }

    async fn download_release(&self, offer: &Offer) -> Result<Preview, NodeError> {
        self.check_upgrade(offer)?;
        let settings = self.configuration.now();
        let download: Download = match (
            offer.file.clone(),
            settings.hub.client.clone(),
            settings.vendor.clone(),
        ) {
            (Some(file), Some(client), _) => Box::new(move |data: &Path| {
                client
                    .download(OfferKind::Release, &file, RELEASE_FILE_BYTES_MAX, data)
                    .map(Some)
                    .map_err(Into::into)
            }),
            (None, None, Some(list)) => Box::new(move |data: &Path| {
                list.fetch_newest_release(release::own(), Channel::Stable, Some(data))
                    .map_err(Into::into)
            }),
            _ => return Err(withdrawn()),
        };

        let expected = ExpectedRelease {
            release: offer.id.version.clone(),
            sha256: offer.file.as_ref().map(|it| it.sha256),
        };
        self.updates
            .download(download, Some(expected))
            .await?
            .ok_or_else(withdrawn)
    }

    async fn download_package(&self, offer: &Offer) -> Result<Review, NodeError> {
        self.check_upgrade(offer)?;
        let (file, client) = offer
            .file
            .clone()
            .zip(self.configuration.now().hub.client.clone())
            .ok_or_else(withdrawn)?;
        let data = self.disk.dir().to_owned();

        let download = move || {
            let downloaded =
                client.download(OfferKind::App, &file, PACKAGE_BYTES_MAX as u64, &data);
            let mut bytes = Vec::new();
            let read = downloaded
                .map_err(|error| NodeError::Unsuitable(error.to_string()))?
                .read_to_end(&mut bytes);
            read.map_err(NodeError::io("reading a package"))?;

            if checksum::sha256(&[&bytes]) != file.sha256 {
                return Err(NodeError::Unsuitable(
                    "the file does not have the SHA-256 of the offer".to_owned(),
                ));
            }
            Ok(bytes)
        };
        let bytes = worker::block("downloading a package", download).await?;

        // The review names the revision that a deployment replaces, so this order leaves no gap for
        // another one.
        let review = Box::pin(
            self.deployments
                .review_offer(bytes.into(), &offer.id.version),
        )
        .await?;
        self.check_upgrade(offer).map(|()| review)
    }

    fn check_upgrade(&self, offer: &Offer) -> Result<(), NodeError> {
        let state = self.control.state();
        if state.is_upgrade(&offer.id) {
            return Ok(());
        }

        let running = state.running_version(offer.id.kind).unwrap_or_default();
        Err(NodeError::conflict(format!(
            "{} is not higher than {running}, which runs here",
            offer.id
        )))
    }

    /// Records or clears the refusal of an offer. A success keeps a refusal that demands an admin,
    /// because an admin's check does not change whether the window may install the offer.
    fn record_result(&self, offer: &Offer, error: Option<&NodeError>) {
        match error {
            Some(error) => self.record_refusal(offer, without_outcome(error), None),
            None => self.ledger.update(|last| {
                last.refusals
                    .retain(|it| !it.is_about(offer) || it.needs_admin_at.is_some())
            }),
        }
    }

    fn record_refusal(&self, offer: &Offer, why: String, needs_admin_at: Option<u64>) {
        let refusal = OfferRefusal {
            offer: offer.clone(),
            at_ms: WallTime::now().as_millis(),
            why,
            needs_admin_at,
        };
        self.ledger.update(|last| {
            last.refusals.retain(|it| it.offer.id.kind != offer.id.kind);
            last.refusals.push(refusal);
        });
    }
}

impl OfferRefusal {
    /// Whether this refusal concerns `offer`.
    pub(crate) fn is_about(&self, offer: &Offer) -> bool {
        is_same_offer(&self.offer, offer)
    }
}

/// New notes do not make it another offer, but a new file does.
fn is_same_offer(one: &Offer, other: &Offer) -> bool {
    one.id == other.id && one.file == other.file
}

fn withdrawn() -> NodeError {
    NodeError::conflict("the vendor no longer offers that version")
}
