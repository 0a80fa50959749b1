//! Describes this cluster's contact with the hub (the vendor's monitoring server) for the API and
//! the console. The description covers the periodic check-ins, the requests for diagnostics
//! bundles, and the offered versions. The hub calls each cluster a site.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Hub;
use crate::ledger::OfferRefusal;
use ringfort_base::{codec, schema, time};
use ringfort_proto::control::State;
use ringfort_proto::hub::{Consent, Offer, OfferKind, RequestRecord, RequestStatus, VersionId};
use ringfort_runtime::cluster::queries::Unanswered;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Hub")]
pub struct HubView {
    /// Where the site sends its check-ins (periodic health summaries): the hub's URL without its
    /// token, or else a mail address. Null if the site sends none.
    pub address: Option<String>,
    /// This site's name at the hub.
    pub site: Option<String>,
    /// Whether offers come from the release list at `update_url` instead of a hub.
    #[serde(rename = "reads_list")]
    pub uses_release_list: bool,
    /// The interval between check-ins, in seconds.
    pub every_s: u64,
    /// How the site responds when the hub requests a diagnostics bundle.
    pub consent: Consent,
    pub update_window: Option<String>,
    /// What prevents an automatic installation now. Null if nothing does, or if no update window is
    /// set.
    pub window_waits_for: Option<String>,
    /// The most recent check-in attempt of any machine. Attempts are recorded only in memory, so a
    /// restart loses them.
    pub last_check_in: Option<CheckInView>,
    #[schemars(transform = schema::time)]
    pub last_success: Option<String>,
    /// Requests for bundles, newest first. At most one is open.
    pub requests: Vec<RequestView>,
    pub offers: Vec<OfferView>,
    /// The machines that did not respond to the query for their last check-in.
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CheckIn")]
pub struct CheckInView {
    pub machine: String,
    #[schemars(transform = schema::time)]
    pub at: String,
    pub failure: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "BundleRequest")]
pub struct RequestView {
    pub id: String,
    /// The reason that the vendor's support gave for the request.
    pub reason: String,
    #[schemars(transform = schema::time)]
    pub received: String,
    pub status: RequestStatus,
    /// Why the site could not answer this open request automatically. Set only if the setting
    /// `hub_bundles` calls for an automatic answer.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Offer")]
pub struct OfferView {
    #[serde(flatten)]
    pub id: VersionId,
    /// The version that this cluster currently runs.
    pub running: Option<String>,
    /// The vendor's release notes.
    pub notes: String,
    /// The SHA-256 of the offered file. Null if the offer comes from the release list at
    /// `update_url`.
    pub sha256: Option<String>,
    /// Whether the offered version is higher than the running version. Only a higher version can be
    /// installed.
    pub is_upgrade: bool,
    /// Why the offer could not be installed, or why only an admin can install it.
    pub problem: Option<String>,
}

/// The bundle request and the offers that wait for an admin's decision. Building this value reads
/// only local state, so it is cheap enough for every console page.
#[derive(Debug, Clone, Default)]
pub struct PendingDecisions {
    /// Whether a request for a diagnostics bundle is open.
    pub has_request: bool,
    pub offers: Vec<VersionId>,
}

impl HubView {
    pub fn open_request(&self) -> Option<&RequestView> {
        self.requests
            .iter()
            .find(|request| request.status == RequestStatus::Open)
    }

    pub fn offer(&self, kind: OfferKind) -> Option<&OfferView> {
        self.offers.iter().find(|offer| offer.id.kind == kind)
    }

    /// Whether the site contacts a hub or reads the release list.
    pub fn is_used(&self) -> bool {
        self.address.is_some() || self.uses_release_list
    }
}

impl Hub {
    pub async fn view(&self) -> HubView {
        let (check_ins, unanswered) = self.ledger.collect_last_check_ins().await;
        let settings = self.configuration.current();
        let (hub_state, control_state, now_ms) = (
            self.ledger.state(),
            self.control.state(),
            self.cluster.earliest_time_ms(),
        );

        let latest_check_in = check_ins
            .iter()
            .max_by_key(|check_in| check_in.attempted_at_ms);
        let last_check_in = latest_check_in.and_then(|check_in| {
            Some(CheckInView {
                machine: check_in.machine.clone(),
                at: time::rfc3339(check_in.attempted_at_ms?),
                failure: check_in.failure.clone(),
            })
        });

        let upload_failure = check_ins
            .iter()
            .find_map(|check_in| check_in.upload_failure.clone());
        let describe_request = |record: &RequestRecord| RequestView {
            id: record.request.id.clone(),
            reason: record.request.reason.clone(),
            received: time::rfc3339(record.received_ms),
            status: record.status_at(now_ms),
            problem: if record.status_at(now_ms) == RequestStatus::Open {
                upload_failure.clone()
            } else {
                None
            },
        };

        let refusals = Vec::from_iter(check_ins.iter().flat_map(|check_in| &check_in.refusals));
        let offers = hub_state.offers.iter().filter(|offer| {
            control_state.running_version(offer.id.kind) != Some(&offer.id.version)
        });

        let update_window = settings.hub.update_window.as_ref();
        HubView {
            address: settings
                .hub
                .client
                .as_ref()
                .map(|client| client.address())
                .or_else(|| settings.hub.mail_to.clone()),
            site: settings
                .hub
                .client
                .as_ref()
                .map(|client| client.site.clone()),
            uses_release_list: settings.hub.client.is_none() && settings.release_server.is_some(),
            every_s: settings.hub.check_in_interval.as_secs(),
            consent: settings.hub.bundle_consent,
            update_window: update_window.map(|(_, window_text)| window_text.clone()),
            window_waits_for: if update_window.is_some() {
                self.automatic_install_blocker().map(str::to_owned)
            } else {
                None
            },
            last_check_in,
            last_success: check_ins
                .iter()
                .filter_map(|check_in| check_in.succeeded_ms)
                .max()
                .map(time::rfc3339),
            requests: hub_state
                .requests
                .iter()
                .rev()
                .map(describe_request)
                .collect(),
            offers: offers
                .map(|offer| describe_offer(offer, &control_state, &refusals))
                .collect(),
            unanswered,
        }
    }

    pub fn pending_decisions(&self) -> PendingDecisions {
        let (hub_state, control_state) = (self.ledger.state(), self.control.state());
        let is_being_installed = |id: &VersionId| {
            id.kind == OfferKind::Release
                && control_state
                    .upgrade
                    .rollout
                    .as_ref()
                    .is_some_and(|rollout| rollout.release == id.version)
        };
        let awaits_admin = |id: &VersionId| {
            control_state.is_upgrade(id)
                && !hub_state.rolled_back_versions.contains(id)
                && !is_being_installed(id)
        };

        PendingDecisions {
            has_request: hub_state
                .open_request(self.cluster.earliest_time_ms())
                .is_some(),
            offers: hub_state
                .offers
                .iter()
                .map(|offer| offer.id.clone())
                .filter(awaits_admin)
                .collect(),
        }
    }
}

fn describe_offer(offer: &Offer, control_state: &State, refusals: &[&OfferRefusal]) -> OfferView {
    let is_upgrade = control_state.is_upgrade(&offer.id);
    let refusal = refusals
        .iter()
        .filter(|refusal| refusal.applies_to(offer))
        .max_by_key(|refusal| refusal.refused_at_ms);

    let problem = if !is_upgrade {
        Some(
            "it is not higher than the version that runs here, so it cannot be installed"
                .to_owned(),
        )
    } else if control_state
        .sections
        .hub
        .rolled_back_versions
        .contains(&offer.id)
    {
        Some("it has failed or was rolled back here, so only an admin installs it again".to_owned())
    } else {
        refusal.map(|refusal| match refusal.needs_admin_at_revision {
            Some(_) => format!("only an admin installs it, because {}", refusal.reason),
            None => format!("the last attempt to install it failed: {}", refusal.reason),
        })
    };

    OfferView {
        id: offer.id.clone(),
        running: control_state
            .running_version(offer.id.kind)
            .map(str::to_owned),
        notes: offer.notes.clone(),
        sha256: offer.file.as_ref().map(|file| codec::hex(&file.sha256)),
        is_upgrade,
        problem,
    }
}
