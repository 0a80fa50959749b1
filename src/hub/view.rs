//! The state of check-ins, requests and offers, for the API and the console.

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
    /// The hub's URL without the token, or its mail address. Null if the site sends no summary.
    pub address: Option<String>,
    /// This site's name at the hub.
    pub site: Option<String>,
    /// Whether offers come from the list of `update_url`.
    pub reads_list: bool,
    pub every_s: u64,
    pub consent: Consent,
    pub update_window: Option<String>,
    /// What the update window waits for; null if it is not set, or would install now.
    pub window_waits_for: Option<String>,
    /// The latest attempt of any machine since its start.
    pub last_check_in: Option<CheckInView>,
    #[schemars(transform = schema::time)]
    pub last_success: Option<String>,
    /// Requests for bundles, newest first. At most one is open.
    pub requests: Vec<RequestView>,
    pub offers: Vec<OfferView>,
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
    /// The text of the vendor's support.
    pub reason: String,
    #[schemars(transform = schema::time)]
    pub received: String,
    pub status: RequestStatus,
    /// Why `hub_bundles` has not decided it.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Offer")]
pub struct OfferView {
    #[serde(flatten)]
    pub id: VersionId,
    /// The version that runs here.
    pub running: Option<String>,
    /// The vendor's text.
    pub notes: String,
    /// The digest of the offered file; null for a release in the list of `update_url`.
    pub sha256: Option<String>,
    /// Whether it is higher than the running version. Any other cannot be installed.
    pub is_upgrade: bool,
    /// Why it was refused, or why the update window leaves it to an admin.
    pub problem: Option<String>,
}

/// The request and offers that wait for an admin. They come from this machine's memory, so a page
/// can show them at no cost.
#[derive(Debug, Clone, Default)]
pub struct Pending {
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

    pub fn is_used(&self) -> bool {
        self.address.is_some() || self.reads_list
    }
}

impl Hub {
    pub async fn view(&self) -> HubView {
        let (machines, unanswered) = self.ledger.last_check_ins().await;
        let settings = self.configuration.now();
        let (hub, state, now_ms) = (
            self.ledger.state(),
            self.control.state(),
            self.cluster.time_ms(),
        );

        let latest = machines.iter().max_by_key(|last| last.at_ms);
        let last_check_in = latest.and_then(|last| {
            Some(CheckInView {
                machine: last.machine.clone(),
                at: time::rfc3339(last.at_ms?),
                failure: last.failure.clone(),
            })
        });

        let upload_failure = machines.iter().find_map(|last| last.upload_failure.clone());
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

        let refusals = Vec::from_iter(machines.iter().flat_map(|last| &last.refusals));
        let offers = hub
            .offers
            .iter()
            .filter(|offer| state.running_version(offer.id.kind) != Some(&offer.id.version));

        let window = settings.hub.window.as_ref();
        HubView {
            address: settings
                .hub
                .client
                .as_ref()
                .map(|it| it.address())
                .or_else(|| settings.hub.mail_to.clone()),
            site: settings
                .hub
                .client
                .as_ref()
                .map(|client| client.site.clone()),
            reads_list: settings.hub.client.is_none() && settings.vendor.is_some(),
            every_s: settings.hub.every.as_secs(),
            consent: settings.hub.consent,
            update_window: window.map(|(_, text)| text.clone()),
            window_waits_for: if window.is_some() {
                self.window_obstacle().map(str::to_owned)
            } else {
                None
            },
            last_check_in,
            last_success: machines
                .iter()
                .filter_map(|last| last.succeeded_ms)
                .max()
                .map(time::rfc3339),
            requests: hub.requests.iter().rev().map(describe_request).collect(),
            offers: offers
                .map(|offer| describe_offer(offer, &state, &refusals))
                .collect(),
            unanswered,
        }
    }

    pub fn pending(&self) -> Pending {
        let (hub, state) = (self.ledger.state(), self.control.state());
        let is_under_way = |id: &VersionId| {
            id.kind == OfferKind::Release
                && state
                    .update
                    .rollout
                    .as_ref()
                    .is_some_and(|it| it.release == id.version)
        };
        let awaits_admin = |id: &VersionId| {
            state.is_upgrade(id) && !hub.rolled_back.contains(id) && !is_under_way(id)
        };

        Pending {
            has_request: hub.open_request(self.cluster.time_ms()).is_some(),
            offers: hub
                .offers
                .iter()
                .map(|offer| offer.id.clone())
                .filter(awaits_admin)
                .collect(),
        }
    }
}

fn describe_offer(offer: &Offer, state: &State, refusals: &[&OfferRefusal]) -> OfferView {
    let is_upgrade = state.is_upgrade(&offer.id);
    let refusal = refusals
        .iter()
        .filter(|it| it.is_about(offer))
        .max_by_key(|it| it.at_ms);

    let problem = if !is_upgrade {
        Some(
            "it is not higher than the version that runs here, so it cannot be installed"
                .to_owned(),
        )
    } else if state.sections.hub.rolled_back.contains(&offer.id) {
        Some("it has failed or was rolled back here, so only an admin installs it again".to_owned())
    } else {
        refusal.map(|refusal| match refusal.needs_admin_at {
            Some(_) => format!("only an admin installs it, because {}", refusal.why),
            None => format!("the last attempt to install it failed: {}", refusal.why),
        })
    };

    OfferView {
        id: offer.id.clone(),
        running: state.running_version(offer.id.kind).map(str::to_owned),
        notes: offer.notes.clone(),
        sha256: offer.file.as_ref().map(|file| codec::hex(&file.sha256)),
        is_upgrade,
        problem,
    }
}
