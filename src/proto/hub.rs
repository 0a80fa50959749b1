//! The state that a *site* (a customer's cluster) stores about the *hub* (its software vendor's
//! server). The state has three parts (ADR 52):
//! - the hub's requests for support bundles, which are archives of diagnostic data;
//! - the software versions that the hub offers;
//! - the versions that the site has rolled back.
//!
//! The hub is not trusted. So this module limits how much the site stores from the hub's responses,
//! and how many bundles and mails the hub can trigger. The site never executes a response as a
//! command. The crate `hub` contacts the hub and applies these rules.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub mod address;
pub mod schedule;
#[cfg(test)]
mod tests;
pub mod version;
pub mod window;

const DAY_MS: u64 = 24 * 3_600_000;
/// The maximum number of entries in each list of [`HubState`]. It is also the maximum number of
/// bundle requests that a site accepts in 24 hours.
pub const RECORDS_MAX: usize = 16;
/// An open bundle request expires after this time, even if the hub is no longer reachable.
pub const REQUEST_LIFETIME_MS: u64 = 14 * DAY_MS;
/// The maximum number of bundles that are sent in 24 hours without an admin's approval.
pub const AUTOMATIC_BUNDLES_MAX: usize = 4;
/// The maximum number of new offers that are announced by mail in 24 hours.
const OFFER_MAILS_MAX: usize = 4;

/// The kind of software that is offered. This is stored, so variants are appended, never reordered.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum OfferKind {
    /// A release of Ringfort.
    Release,
    /// A package of the app that runs on the cluster.
    App,
}

/// A version of Ringfort or of the app.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct VersionId {
    pub kind: OfferKind,
    pub version: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub id: VersionId,
    pub notes: String,
    /// The offered file on the hub. `None` if the offer comes from the vendor's release list, whose
    /// URL is the setting `update_url`.
    pub file: Option<OfferFile>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferFile {
    /// The file's key in the hub's bucket `offers`.
    pub key: String,
    pub sha256: [u8; 32],
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleRequest {
    pub id: String,
    pub reason: String,
}

/// The status of a request for a support bundle. This is stored, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "BundleRequestStatus")]
pub enum RequestStatus {
    Open,
    Sent,
    /// The bundle was sent without asking an admin, because the setting `hub_bundles` is `always`.
    SentAutomatically,
    Declined,
    /// The hub no longer requests the bundle, or the request has expired.
    Withdrawn,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    pub request: BundleRequest,
    pub received_ms: u64,
    pub status: RequestStatus,
}

/// A validated response from the hub. The same type carries offers that were read from the vendor's
/// release list (the URL in the setting `update_url`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubResponse {
    /// Identifies the server that responded. It contains no credentials.
    pub origin: String,
    pub request: Option<BundleRequest>,
    /// The offers, at most one of each kind.
    pub offers: Vec<Offer>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubState {
    /// The server that the offers and the open request came from.
    pub origin: String,
    /// The requests for bundles, oldest first. At most one is open.
    pub requests: Vec<RequestRecord>,
    pub offers: Vec<Offer>,
    /// The most recently offered versions, each with the time of its first offer. A version in this
    /// list is not announced to the admin again if its offer reappears.
    pub first_offer_times: Vec<(VersionId, u64)>,
    /// The versions that have failed or were rolled back on this site. This includes versions that
    /// did not come from the hub.
    pub rolled_back_versions: Vec<VersionId>,
}

/// An idempotent change to [`HubState`]. It is stored in the Raft log, so variants are appended,
/// never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HubCommand {
    /// Stores a response from the hub.
    Receive { response: HubResponse, at_ms: u64 },
    /// Records the decision about the bundle request `id`.
    Decide { id: String, status: RequestStatus },
}

/// The new bundle request and the new offers in a response. They must be announced to the admin.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Announcements {
    pub request: Option<BundleRequest>,
    pub offers: Vec<Offer>,
}

/// Whether the site sends a support bundle when the hub requests one: the setting `hub_bundles`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "BundleConsent")]
pub enum Consent {
    #[default]
    Ask,
    Always,
    Never,
}

impl Consent {
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Ask, Self::Always, Self::Never]
            .into_iter()
            .find(|consent| consent.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Ask => "ask",
            Self::Always => "always",
            Self::Never => "never",
        }
    }
}

impl OfferKind {
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Release, Self::App]
            .into_iter()
            .find(|kind| kind.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::App => "app",
        }
    }
}

impl std::fmt::Display for VersionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.kind {
            OfferKind::Release => write!(f, "release {} of Ringfort", self.version),
            OfferKind::App => write!(f, "version {} of the app", self.version),
        }
    }
}

impl RequestStatus {
    pub fn label(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Sent => "sent",
            Self::SentAutomatically => "sent automatically",
            Self::Declined => "declined",
            Self::Withdrawn => "withdrawn or expired",
        }
    }
}

impl RequestRecord {
    pub fn status_at(&self, now_ms: u64) -> RequestStatus {
        let has_expired = now_ms.saturating_sub(self.received_ms) >= REQUEST_LIFETIME_MS;
        if self.status == RequestStatus::Open && has_expired {
            RequestStatus::Withdrawn
        } else {
            self.status
        }
    }
}

impl HubState {
    pub fn apply(&mut self, command: HubCommand) -> Announcements {
        match command {
            HubCommand::Receive { response, at_ms } => {
                // If the response comes from a different hub, discard the old hub's requests. The
                // new hub must not learn of them, and may use the same ids.
                if self.origin != response.origin {
                    self.requests.clear();
                }
                self.origin = response.origin;

                let request = self.receive_request(response.request, at_ms);
                Announcements {
                    request,
                    offers: self.receive_offers(response.offers, at_ms),
                }
            }
            HubCommand::Decide { id, status } => {
                // Two admins may decide concurrently. If one of them has sent the bundle, ignore
                // the other's decision.
                let is_sent = |record: &RequestRecord| {
                    matches!(
                        record.status,
                        RequestStatus::Sent | RequestStatus::SentAutomatically
                    )
                };
                let record = self
                    .requests
                    .iter_mut()
                    .find(|record| record.request.id == id && !is_sent(record));
                if let Some(record) = record {
                    record.status = status;
                }
                Announcements::default()
            }
        }
    }

    pub fn open_request(&self, now_ms: u64) -> Option<&RequestRecord> {
        self.requests
            .iter()
            .find(|record| record.status_at(now_ms) == RequestStatus::Open)
    }

    pub fn offer(&self, kind: OfferKind) -> Option<&Offer> {
        self.offers.iter().find(|offer| offer.id.kind == kind)
    }

    pub fn recent_automatic_bundle_count(&self, now_ms: u64) -> usize {
        let is_recent_automatic = |record: &&RequestRecord| {
            record.status == RequestStatus::SentAutomatically
                && is_within_day(record.received_ms, now_ms)
        };
        self.requests.iter().filter(is_recent_automatic).count()
    }

    /// Records the hub's current `request`, and marks any other open request as withdrawn. Returns
    /// `request` if it is new and within the daily limit. A repeated request keeps its original
    /// `reason`.
    fn receive_request(
        &mut self,
        request: Option<BundleRequest>,
        at_ms: u64,
    ) -> Option<BundleRequest> {
        // A withdrawn request reopens if the hub repeats it, because the withdrawal may have come
        // from an older response that was applied out of order.
        let undecided_statuses = [RequestStatus::Open, RequestStatus::Withdrawn];
        for record in &mut self.requests {
            if !undecided_statuses.contains(&record.status) {
                continue;
            }

            let is_requested = request
                .as_ref()
                .is_some_and(|incoming| incoming.id == record.request.id);
            record.status = if is_requested {
                RequestStatus::Open
            } else {
                RequestStatus::Withdrawn
            };
            // Renew an expired request that the hub repeats, because a wrong local clock may have
            // caused the expiry. The request still ends eventually, because the hub expires it too.
            if is_requested && record.status_at(at_ms) != RequestStatus::Open {
                record.received_ms = at_ms;
            }
        }

        let request = request?;
        if self
            .requests
            .iter()
            .any(|record| record.request.id == request.id)
        {
            return None;
        }

        let recent_request_count = self
            .requests
            .iter()
            .filter(|record| is_within_day(record.received_ms, at_ms))
            .count();
        if recent_request_count >= RECORDS_MAX {
            return None;
        }

        let record = RequestRecord {
            request: request.clone(),
            received_ms: at_ms,
            status: RequestStatus::Open,
        };
        push_bounded(&mut self.requests, record);
        Some(request)
    }

    /// Stores the offers, and returns those that must be announced.
    fn receive_offers(&mut self, offers: Vec<Offer>, at_ms: u64) -> Vec<Offer> {
        let mut offers_to_announce = Vec::new();
        for offer in &offers {
            if self.first_offer_times.iter().any(|(id, _)| *id == offer.id) {
                continue;
            }

            let recent_offer_count = self
                .first_offer_times
                .iter()
                .filter(|(_, offered_at_ms)| is_within_day(*offered_at_ms, at_ms))
                .count();
            if recent_offer_count < OFFER_MAILS_MAX {
                offers_to_announce.push(offer.clone());
            }
            push_bounded(&mut self.first_offer_times, (offer.id.clone(), at_ms));
        }

        self.offers = offers;
        offers_to_announce
    }
}

/// Whether two times are less than 24 hours apart, in either order. If all future times counted as
/// recent, an entry dated far ahead by a wrong clock would count towards the daily limits until
/// that date.
fn is_within_day(at_ms: u64, now_ms: u64) -> bool {
    at_ms.abs_diff(now_ms) < DAY_MS
}

/// Appends `item`, and drops the oldest items beyond [`RECORDS_MAX`].
pub(crate) fn push_bounded<T>(list: &mut Vec<T>, item: T) {
    list.push(item);
    list.drain(..list.len().saturating_sub(RECORDS_MAX));
}
