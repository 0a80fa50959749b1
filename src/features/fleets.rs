//! Authenticates and rate-limits devices. A fleet is a set of devices with the same access rules.
//! Each device has its own token, which its manufacturer has signed with the fleet's key.
//! `proto::access::fleet` decides what a device may access.

pub mod jwt;
pub mod keys;
pub mod last_seen;
pub mod manage;

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use quick_cache::sync::Cache;
use serde_json::json;

use crate::files::Files;
use crate::fleets::jwt::TokenError;
use crate::fleets::last_seen::LastSeen;
use crate::fleets::last_seen::table::Refusal;
use crate::fleets::manage::FleetView;
use crate::presence::Presence;
use ringfort_base::checksum;
use ringfort_base::time::WallTime;
use ringfort_kv::Keys;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::fleet::Device;
use ringfort_proto::control::State;
use ringfort_proto::control::fleets::DeviceRejection;
use ringfort_runtime::Runtime;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::control::Control;
use ringfort_runtime::share::Share;
use ringfort_runtime::share_owner::ShareOwner;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// The most verified tokens in the cache, which then takes about 17 MiB. A token that is not cached
/// costs one signature check.
const CACHED_TOKENS_MAX: usize = 16_384;
/// Prefixes a fleet's name where it is used as a caller's name. This cannot collide with a token's
/// name, which never has a colon.
pub const NAME_PREFIX: &str = "fleet:";

pub struct Fleets {
    pub last_seen: Arc<LastSeen>,
    control: Arc<Control>,
    kv: Keys,
    presence: Arc<Presence>,
    files: Arc<Files>,
    permits: Arc<Permits>,
    /// Caches verified tokens by their hash. A busy device stays cached, so the state of its rate
    /// limit and write quota persists.
    verified_tokens: OnceLock<Cache<[u8; 32], Arc<VerifiedToken>>>,
    signature_checks: AtomicU64,
}

/// A device's token whose signature is valid. Its validity period and the block list are still
/// checked on every request.
struct VerifiedToken {
    device: Arc<Device>,
    caller: Caller,
    /// The device's rate limit and write quota.
    quota: Arc<Share>,
    /// The latest second in which a request was admitted.
    last_admitted_s: AtomicU64,
    /// The latest second in which a request was refused.
    last_refused_s: AtomicU64,
}

/// Why a device's request is not admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdmissionError {
    Invalid(TokenError),
    Blocked,
    RateLimited { rate: u32, wait_s: u64 },
}

/// Whether a bearer token is a device's JWT. No other kind of Ringfort token contains a dot.
pub fn is_device_token(bearer: &str) -> bool {
    bearer.contains('.')
}

/// Counts a batch request, which was already admitted, as `operations` requests against the
/// device's rate limit. Fails if other requests have since used up that limit.
pub fn admit_batch(caller: &Caller, operations: usize) -> Result<(), AdmissionError> {
    let Some((device, share)) = caller.device.as_ref().zip(caller.share.as_ref()) else {
        return Ok(());
    };
    share
        .admit_operations(operations)
        .map_err(|wait_s| AdmissionError::RateLimited {
            rate: device.definition.rate,
            wait_s,
        })
}

impl Fleets {
    pub fn new(
        runtime: &Runtime,
        kv: Keys,
        presence: Arc<Presence>,
        files: Arc<Files>,
        last_seen: Arc<LastSeen>,
    ) -> Self {
        Self {
            last_seen,
            control: runtime.control.clone(),
            kv,
            presence,
            files,
            permits: runtime.permits.clone(),
            verified_tokens: OnceLock::new(),
            signature_checks: AtomicU64::new(0),
        }
    }

    /// Authenticates a device by its token. Each call counts as a request of that device.
    pub fn admit(&self, bearer: &str, client_ip: Option<IpAddr>) -> Result<Caller, AdmissionError> {
        let state = self.control.state();
        let hash = checksum::sha256(&[bearer.as_bytes()]);

        let has_current_definition = |cached: &Arc<VerifiedToken>| {
            state
                .sections
                .fleets
                .get(&cached.device.fleet)
                .is_some_and(|fleet| Arc::ptr_eq(fleet.definition.arc(), &cached.device.definition))
        };
        let token = match self.cached_token(&hash).filter(has_current_definition) {
            Some(cached) => cached,
            None => {
                self.signature_checks.fetch_add(1, Ordering::Relaxed);
                let device = jwt::verify(bearer, &state).map_err(AdmissionError::Invalid)?;
                let share = self
                    .permits
                    .shares
                    .get_or_create(ShareOwner::device(&device.fleet, &device.id));
                let token = Arc::new(VerifiedToken::new(device, share));
                self.verified_tokens
                    .get_or_init(|| Cache::new(CACHED_TOKENS_MAX))
                    .insert(hash, Arc::clone(&token));
                token
            }
        };

        let now_ms = WallTime::now().as_millis();
        let admission = token.admit(&state, now_ms);
        self.record_contact(&token, admission.as_ref().err(), now_ms);
        admission.map(|()| Caller {
            client_ip,
            ..token.caller.clone()
        })
    }

    /// Updates the device's last-seen record, but only for its first admitted and its first refused
    /// request in each second.
    fn record_contact(&self, token: &VerifiedToken, error: Option<&AdmissionError>, now_ms: u64) {
        let recorded_s = if error.is_some() {
            &token.last_refused_s
        } else {
            &token.last_admitted_s
        };
        if recorded_s.swap(now_ms / 1000, Ordering::Relaxed) == now_ms / 1000 {
            return;
        }

        let refusal = error.map(|error| match error {
            AdmissionError::Invalid(_) => Refusal::Token,
            AdmissionError::Blocked => Refusal::Blocked,
            AdmissionError::RateLimited { .. } => Refusal::RateLimit,
        });
        self.last_seen.record(&token.device, refusal);
    }

    /// Updates the last-seen record of a device with an open stream, so that a device that only
    /// listens counts as active.
    pub fn record_open_stream(&self, device: &Device) {
        self.last_seen.record(device, None);
    }

    /// Returns the rate limit and write quota of a device whose token is cached.
    pub fn quota_of(&self, bearer: &str) -> Option<Arc<Share>> {
        Some(Arc::clone(
            &self
                .cached_token(&checksum::sha256(&[bearer.as_bytes()]))?
                .quota,
        ))
    }

    fn cached_token(&self, hash: &[u8; 32]) -> Option<Arc<VerifiedToken>> {
        self.verified_tokens.get()?.get(hash)
    }

    /// Finds the cached token with this hash. Returns its caller name and, if the token is no
    /// longer accepted, the reason.
    pub fn identify_cached_token(
        &self,
        hash: &[u8; 32],
    ) -> Option<(Arc<str>, Option<DeviceRejection>)> {
        let token = self.cached_token(hash)?;
        Some((
            Arc::clone(&token.caller.name),
            self.control
                .state()
                .check_device(&token.device, WallTime::now().as_millis())
                .err(),
        ))
    }
}

impl Subsystem for Fleets {
    fn gauges(&self) -> Vec<Gauge> {
        let signature_checks = self.signature_checks.load(Ordering::Relaxed);
        let blocked_count = self.control.state().blocked_device_count() as u64;
        vec![
            Gauge {
                name: "ringfort_fleet_checks_total",
                help: "Tokens of devices that were checked, not remembered.",
                value: signature_checks,
            },
            Gauge {
                name: "ringfort_fleet_blocked",
                help: "Devices that are blocked.",
                value: blocked_count,
            },
            Gauge {
                name: "ringfort_fleet_devices",
                help: "Devices that this machine has seen.",
                value: self.last_seen.local_device_count(),
            },
        ]
    }

    fn own_findings(&self, me: Subject) -> Vec<Finding> {
        self.last_seen
            .save_failure_finding(me)
            .into_iter()
            .collect()
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("fleets", async {
            let fleet_to_json = |fleet: FleetView| {
                json!({
                    "name": fleet.name,
                    "keys": fleet.fingerprints,
                    "patterns": ([&fleet.read[..], &fleet.write].concat()),
                    "read": fleet.read,
                    "write": fleet.write,
                    "limit": fleet.rate,
                    "volume": fleet.volume,
                    "blocked": fleet.blocked,
                })
            };
            let devices = self.last_seen.count_devices(None, DIAGNOSIS_TIMEOUT).await;
            json!({ "fleets": self.views().into_iter().map(fleet_to_json).collect::<Vec<_>>(), "devices": devices })
        }))
    }
}

impl VerifiedToken {
    fn new(device: Device, share: Arc<Share>) -> Self {
        let device = Arc::new(device);
        let caller = Caller {
            // The name omits the device's id. Otherwise logs and statistics would get an entry for
            // each device.
            name: format!("{NAME_PREFIX}{}", device.fleet).into(),
            scopes: device.definition.scopes().into(),
            via: Via::Token,
            device: Some(Arc::clone(&device)),
            share: Some(Arc::clone(&share)),
            ..Caller::anonymous(None)
        };
        Self {
            device,
            caller,
            quota: share,
            last_admitted_s: 0.into(),
            last_refused_s: 0.into(),
        }
    }

    fn admit(&self, state: &State, now_ms: u64) -> Result<(), AdmissionError> {
        state
            .check_device(&self.device, now_ms)
            .map_err(|reason| match reason {
                DeviceRejection::Blocked => AdmissionError::Blocked,
                DeviceRejection::Expired => AdmissionError::Invalid(TokenError::Expired),
                DeviceRejection::NotYetValid => AdmissionError::Invalid(TokenError::NotYetValid),
                DeviceRejection::OtherSite => AdmissionError::Invalid(TokenError::OtherSite),
                DeviceRejection::FleetChanged => AdmissionError::Invalid(TokenError::FleetChanged),
            })?;

        let rate = self.device.definition.rate;
        let volume = state.fleet_bytes_per_hour(&self.device.fleet);
        self.quota
            .admit_request(rate, volume)
            .map_err(|wait_s| AdmissionError::RateLimited { rate, wait_s })
    }
}
