//! Downloads and installs the Ringfort releases and app packages that the vendor offers, either at
//! an admin's request or automatically during the update window (the configured maintenance hours).
//! Offers come from the hub (the vendor's monitoring server) or from a release list.
//!
//! The downloaded file is passed to the update or deployment service, which verifies the signature
//! and handles rollback, as for a file that an admin uploads.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Hub;
use crate::ledger::OfferRefusal;
use ringfort_admin::update::view::UpdateView;
use ringfort_admin::update::{DownloadFn, ExpectedRelease, OperatorCommand};
use ringfort_apps::deploy::{ApplyOptions, OfferReview, Plan};
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::message::without_outcome;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{checksum, codec, release};
use ringfort_proto::alarm_code::Severity;
use ringfort_proto::app::PACKAGE_BYTES_MAX;
use ringfort_proto::control::update::preview::ReleaseOrigin;
use ringfort_proto::hub::{Offer, OfferKind, VersionId};
use ringfort_proto::refusal::Reason;
use ringfort_proto::release_file::PendingRelease;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::status::are_all_partitions_synced;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::vendor::ReleaseChannel;
use ringfort_runtime::worker;

/// A failed automatic installation is retried after this many check-in intervals, or after
/// `RETRY_DELAY_MAX` if that is shorter. By then, someone may have fixed the cause, such as a
/// missing signing key or a network fault.
const RETRY_AFTER_INTERVALS: u32 = 4;
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// What an admin does with an offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferAction {
    /// Downloads and verifies the offer without installing it. A Ringfort release then waits until
    /// an admin runs `ringfort update resume`. For an app package, the deployment plan is returned.
    Check,
    Install,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TakenOffer {
    /// For an app package: the changes that its deployment would apply, or has applied.
    pub plan: Option<Plan>,
    /// For a Ringfort release: the state of the upgrade.
    pub update: Option<UpdateView>,
    /// The SHA-256 of the offered file. Null if the offer comes from the release list at
    /// `update_url`.
    pub sha256: Option<String>,
}

impl Hub {
    /// Checks or installs the vendor's current offer. `version` and `sha256` optionally identify
    /// the offer that the admin has seen. Fails if the current offer differs from them.
    pub async fn check_or_install_offer(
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
        let offer_sha256 = offer.file.as_ref().map(|file| codec::hex(&file.sha256));

        if version.is_some_and(|expected| expected != offer.id.version)
            || sha256.is_some_and(|expected| Some(expected) != offer_sha256.as_deref())
        {
            return Err(NodeError::conflict(
                "the vendor has changed its offer; look at it again",
            ));
        }

        let (hub, caller) = (Arc::clone(self), caller.clone());
        worker::run_to_completion("taking an offer", async move {
            hub.apply_offer_action(&caller, offer, action, offer_sha256)
                .await
        })
        .await
    }

    async fn apply_offer_action(
        &self,
        caller: &Caller,
        offer: Offer,
        action: OfferAction,
        offer_sha256: Option<String>,
    ) -> Result<TakenOffer, NodeError> {
        let result = match offer.id.kind {
            OfferKind::Release => {
                let update = self.check_or_install_release(caller, &offer, action).await;
                update.map(|update| TakenOffer {
                    plan: None,
                    update: Some(update),
                    sha256: offer_sha256,
                })
            }
            OfferKind::App => {
                let plan = self.check_or_install_package(caller, &offer, action).await;
                plan.map(|plan| TakenOffer {
                    plan: Some(plan),
                    update: None,
                    sha256: offer_sha256,
                })
            }
        };
        self.record_result(&offer, result.as_ref().err());
        result
    }

    /// Confirms that the vendor still offers the given file. Days may have passed since an admin
    /// checked that file.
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
        let is_checked_file = |offer: Offer| {
            offer.id == id
                && offer
                    .file
                    .is_some_and(|file| codec::hex(&file.sha256) == sha256)
        };
        if self.current_offer(kind).await?.is_some_and(is_checked_file) {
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

    /// Forwards an operator's upgrade command to the update service. If `Resume` would start the
    /// upgrade to a release that was downloaded from the vendor, first confirms that the vendor
    /// still offers that release.
    pub async fn run_update_command(
        &self,
        caller: &Caller,
        command: OperatorCommand,
    ) -> Result<UpdateView, NodeError> {
        if command == OperatorCommand::Resume {
            self.control.raft.catch_up().await?;
            match self.control.state().pending_release_origin() {
                Some((version, ReleaseOrigin::Hub(sha256))) => {
                    Box::pin(self.confirm_offer(
                        OfferKind::Release,
                        &version,
                        &codec::hex(&sha256),
                    ))
                    .await?;
                }
                Some((version, ReleaseOrigin::ReleaseList)) => {
                    self.confirm_release_is_listed(version).await?
                }
                Some((_, ReleaseOrigin::Upload)) | None => {}
            }
        }
        self.updates.run_operator_command(caller, command).await
    }

    async fn confirm_release_is_listed(&self, version: String) -> Result<(), NodeError> {
        self.control.state().check_not_restored_copy()?;
        let withdrawn_message = format!(
            "the list at `update_url` no longer has release {version}, so cancel the update"
        );

        let Some(release_list) = self.configuration.current().release_server.clone() else {
            let why = "`update_url` is not set on this machine; begin the update where it was checked, or cancel it";
            return Err(NodeError::conflict(why));
        };
        let is_listed = worker::run_blocking("reading the list of releases", move || {
            release_list.is_listed(&version).map_err(|why| {
                NodeError::Unprocessable(format!(
                    "{why}; nothing was changed; an uploaded file needs no list"
                ))
            })
        });
        if is_listed.await? {
            Ok(())
        } else {
            Err(NodeError::conflict(withdrawn_message))
        }
    }

    /// Fetches the current offer from the vendor. The stored offer is not enough, because the
    /// vendor may have withdrawn it since the last check-in. That happens, for example, if another
    /// customer's cluster has rolled the version back.
    async fn current_offer(&self, kind: OfferKind) -> Result<Option<Offer>, NodeError> {
        self.refresh_from_vendor(&self.configuration.current()).await.map_err(|why| {
            NodeError::Unprocessable(format!(
                "the check-in failed: {why}; nothing was changed; an uploaded file needs no check-in"
            ))
        })?;
        Ok(self.ledger.state().offer(kind).cloned())
    }

    /// Returns what prevents an automatic installation now, as a phrase that completes the sentence
    /// "the update window waits for ...". Returns `None` if nothing does.
    pub(crate) fn automatic_install_blocker(&self) -> Option<&'static str> {
        let now_ms = self.cluster.earliest_time_ms();
        if !self
            .configuration
            .current()
            .hub
            .update_window
            .as_ref()
            .is_some_and(|(window, _)| window.is_open_at(now_ms))
        {
            return Some("its hours");
        }

        let state = self.control.state();
        let reachable_nodes = self.cluster.reachable_nodes();
        if state
            .members
            .keys()
            .any(|node| state.member(*node).is_some() && !reachable_nodes.contains(node))
        {
            return Some("all machines to be up");
        }
        if !are_all_partitions_synced(&state) {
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
        state.auto_install_blocker(now_ms)
    }

    /// Whether an automatic installation may be attempted now. There is at most one attempt per
    /// check-in interval, so that a hub that keeps changing its offers cannot cause endless
    /// downloads.
    pub(crate) fn may_attempt_install(&self) -> bool {
        self.last_install_attempt_at
            .lock()
            .is_none_or(|attempted_at| {
                attempted_at.elapsed() >= self.configuration.current().hub.check_in_interval
            })
    }

    /// Whether automatic installation skips this offer: it is not an upgrade, was rolled back here,
    /// needs an admin, or has failed recently.
    pub(crate) fn skips_offer(&self, offer: &Offer) -> bool {
        let state = self.control.state();
        let retry_delay_ms = time::millis(
            (self.configuration.current().hub.check_in_interval * RETRY_AFTER_INTERVALS)
                .min(RETRY_DELAY_MAX),
        );
        let is_still_in_effect = |refusal: &OfferRefusal| match refusal.needs_admin_at_revision {
            Some(revision) => revision == state.sections.app.revision,
            None => refusal.refused_at_ms.abs_diff(WallTime::now().as_millis()) < retry_delay_ms,
        };

        !state.is_upgrade(&offer.id)
            || state.sections.hub.rolled_back_versions.contains(&offer.id)
            || self
                .ledger
                .last_check_in()
                .refusals
                .iter()
                .any(|refusal| refusal.applies_to(offer) && is_still_in_effect(refusal))
    }

    /// Installs one of the offers from the latest check-in. A Ringfort release takes priority,
    /// because an app package may need that release.
    pub(crate) async fn install_automatically(&self, offers: &[Offer]) {
        let candidates = offers.iter().filter(|offer| !self.skips_offer(offer));
        let Some(offer) = candidates.min_by_key(|offer| offer.id.kind) else {
            return;
        };
        *self.last_install_attempt_at.lock() = Some(time::mono());

        let caller = Caller::local_named("update window");
        let result = match offer.id.kind {
            OfferKind::Release => self.begin_upgrade_in_window(&caller, offer).await,
            OfferKind::App => self.deploy_in_window(&caller, offer).await,
        };
        if let Err(error) = &result {
            tracing::warn!(%error, offer = %offer.id, "the update window has not installed an offer");
            self.record_result(offer, Some(error));
        }
    }

    async fn begin_upgrade_in_window(
        &self,
        caller: &Caller,
        offer: &Offer,
    ) -> Result<(), NodeError> {
        let pending_release = self.download_release(offer).await?;
        self.recheck_offer_and_window(offer).await?;
        self.updates.begin_rollout(caller, pending_release).await?;
        self.record_result(offer, None);
        Ok(())
    }

    async fn deploy_in_window(&self, caller: &Caller, offer: &Offer) -> Result<(), NodeError> {
        let review = self.download_package(offer).await?;
        if let Some(why) = review.approval_reason() {
            self.record_refusal(offer, why.to_owned(), Some(review.plan.revision));
            return Ok(());
        }

        self.recheck_offer_and_window(offer).await?;
        self.deploy(caller, review).await?;
        self.record_result(offer, None);
        Ok(())
    }

    /// Checks the offer and the update window again, because during a download the offer can be
    /// withdrawn, the window can close, or the cluster can become unhealthy.
    async fn recheck_offer_and_window(&self, offer: &Offer) -> Result<(), NodeError> {
        let offers = self
            .fetch_installable_offers()
            .await
            .map_err(|error| NodeError::Unprocessable(error.to_string()))?;
        if !offers
            .iter()
            .any(|current_offer| is_same_offer(current_offer, offer))
        {
            return Err(withdrawn_error());
        }

        match self.automatic_install_blocker() {
            Some(blocker) => Err(NodeError::Unprocessable(format!(
                "after the download, the update window waits for {blocker}"
            ))),
            None => Ok(()),
        }
    }

    async fn check_or_install_release(
        &self,
        caller: &Caller,
        offer: &Offer,
        action: OfferAction,
    ) -> Result<UpdateView, NodeError> {
        let pending_release = self.download_release(offer).await?;
        match action {
            OfferAction::Check => {
                let origin = offer
                    .file
                    .as_ref()
                    .map_or(ReleaseOrigin::ReleaseList, |file| {
                        ReleaseOrigin::Hub(file.sha256)
                    });
                self.updates
                    .hold_for_confirmation(caller, pending_release, origin)
                    .await
            }
            OfferAction::Install => {
                self.confirm_after_download(offer).await?;
                self.updates.begin_rollout(caller, pending_release).await
            }
        }
    }

    async fn check_or_install_package(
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
        let latest_offer = self.current_offer(offer.id.kind).await?;
        if latest_offer.is_some_and(|current_offer| is_same_offer(&current_offer, offer)) {
            Ok(())
        } else {
            Err(withdrawn_error())
        }
    }

    async fn deploy(
        &self,
        caller: &Caller,
        OfferReview {
            plan,
            package_bytes,
            ..
        }: OfferReview,
    ) -> Result<Plan, NodeError> {
        let options = ApplyOptions {
            expected_revision: Some(plan.revision),
            rolls_back_on_failure: true,
        };
        Box::pin(self.deployments.apply(caller, package_bytes, options)).await
    }

    async fn download_release(&self, offer: &Offer) -> Result<PendingRelease, NodeError> {
        self.check_is_upgrade(offer)?;
        let settings = self.configuration.current();
        let download: DownloadFn = match (
            offer.file.clone(),
            settings.hub.client.clone(),
            settings.release_server.clone(),
        ) {
            (Some(file), Some(client), _) => Box::new(move |data_dir: &Path| {
                client
                    .download(OfferKind::Release, &file, RELEASE_FILE_BYTES_MAX, data_dir)
                    .map(Some)
                    .map_err(Into::into)
            }),
            (None, None, Some(release_list)) => Box::new(move |data_dir: &Path| {
                release_list
                    .fetch_newest_release(release::own(), ReleaseChannel::Stable, Some(data_dir))
                    .map_err(Into::into)
            }),
            _ => return Err(withdrawn_error()),
        };

        let expected = ExpectedRelease {
            release: offer.id.version.clone(),
            sha256: offer.file.as_ref().map(|offered_file| offered_file.sha256),
        };
        self.updates
            .download_release(download, Some(expected))
            .await?
            .ok_or_else(withdrawn_error)
    }

    async fn download_package(&self, offer: &Offer) -> Result<OfferReview, NodeError> {
        self.check_is_upgrade(offer)?;
        let (file, client) = offer
            .file
            .clone()
            .zip(self.configuration.current().hub.client.clone())
            .ok_or_else(withdrawn_error)?;
        let data_dir = self.disk.dir().to_owned();

        let download = move || {
            let download_result =
                client.download(OfferKind::App, &file, PACKAGE_BYTES_MAX as u64, &data_dir);
            let mut bytes = Vec::new();
            let read_result = download_result
                .map_err(|error| NodeError::Unprocessable(error.to_string()))?
                .read_to_end(&mut bytes);
            read_result.map_err(NodeError::io("reading a package"))?;

            if checksum::sha256(&[&bytes]) != file.sha256 {
                return Err(NodeError::Unprocessable(
                    "the file does not have the SHA-256 of the offer".to_owned(),
                ));
            }
            Ok(bytes)
        };
        let bytes = worker::run_blocking("downloading a package", download).await?;

        let review = Box::pin(
            self.deployments
                .review_offer(bytes.into(), &offer.id.version),
        )
        .await?;
        // Someone may have deployed a newer version during the download, so check again that the
        // offer is an upgrade. Do so after `review_offer` has recorded the app's revision: `deploy`
        // then detects any deployment that this check misses.
        self.check_is_upgrade(offer).map(|()| review)
    }

    fn check_is_upgrade(&self, offer: &Offer) -> Result<(), NodeError> {
        let state = self.control.state();
        if state.is_upgrade(&offer.id) {
            return Ok(());
        }

        let running_version = state.running_version(offer.id.kind).unwrap_or_default();
        Err(NodeError::conflict(format!(
            "{} is not higher than {running_version}, which runs here",
            offer.id
        )))
    }

    /// Records a failed attempt, or clears that record after a success.
    ///
    /// A record that the offer needs an admin's approval is not cleared, because the successful
    /// action may have been only `OfferAction::Check`.
    fn record_result(&self, offer: &Offer, error: Option<&NodeError>) {
        match error {
            Some(error) => self.record_refusal(offer, without_outcome(error), None),
            None => self.ledger.update_last_check_in(|last_check_in| {
                last_check_in.refusals.retain(|refusal| {
                    !refusal.applies_to(offer) || refusal.needs_admin_at_revision.is_some()
                })
            }),
        }
    }

    /// Records why an offer was not installed. If the offer needs an admin's approval,
    /// `revision_awaiting_approval` is the app revision against which it was reviewed.
    fn record_refusal(
        &self,
        offer: &Offer,
        reason: String,
        revision_awaiting_approval: Option<u64>,
    ) {
        let refusal = OfferRefusal {
            offer: offer.clone(),
            refused_at_ms: WallTime::now().as_millis(),
            reason,
            needs_admin_at_revision: revision_awaiting_approval,
        };
        self.ledger.update_last_check_in(|last_check_in| {
            last_check_in
                .refusals
                .retain(|earlier_refusal| earlier_refusal.offer.id.kind != offer.id.kind);
            last_check_in.refusals.push(refusal);
        });
    }
}

impl OfferRefusal {
    /// Whether this refusal concerns `offer`.
    pub(crate) fn applies_to(&self, offer: &Offer) -> bool {
        is_same_offer(&self.offer, offer)
    }
}

/// Whether two offers have the same version and file. Their notes may differ.
fn is_same_offer(first_offer: &Offer, second_offer: &Offer) -> bool {
    first_offer.id == second_offer.id && first_offer.file == second_offer.file
}

fn withdrawn_error() -> NodeError {
    NodeError::conflict("the vendor no longer offers that version")
}
