//! Authenticates and rate-limits devices. A fleet is a set of devices with the same access rules.
//! Each device has its own token, which the manufacturer has signed with the fleet's private key.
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
use crate::fleets::last_seen::table::DeviceRefusal;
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

/// The capacity of the cache of verified tokens. A full cache takes about 17 MiB. Each cache miss
/// costs one signature check.
const CACHED_TOKENS_MAX: usize = 16_384;
/// A device's caller name is this prefix followed by the name of its fleet. Ordinary token names
/// never contain a colon, so they cannot collide with such a name.
pub const CALLER_NAME_PREFIX: &str = "fleet:";

pub struct Fleets {
    pub last_seen: Arc<LastSeen>,
    control: Arc<Control>,
    kv: Keys,
    presence: Arc<Presence>,
    files: Arc<Files>,
    permits: Arc<Permits>,
    /// Caches verified tokens by their SHA-256. An entry also keeps the device's `Share` alive, so
    /// a busy device's rate limit and write quota counters survive between its requests.
    verified_tokens: OnceLock<Cache<[u8; 32], Arc<VerifiedToken>>>,
    signature_check_count: AtomicU64,
}

/// A device's token whose signature is valid. Its validity period and the block list are still
/// checked on every request.
struct VerifiedToken {
    device: Arc<Device>,
    caller: Caller,
    /// The device's rate limit and write quota.
    share: Arc<Share>,
    /// The Unix time, in seconds, of the last admitted request.
    last_admitted_s: AtomicU64,
    /// The Unix time, in seconds, of the last refused request.
    last_refused_s: AtomicU64,
}

/// Why a device's request is not admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdmissionError {
    InvalidToken(TokenError),
    Blocked,
    /// The device has exceeded its limit of `rate` requests per second.
    RateLimited {
        rate: u32,
        wait_s: u64,
    },
}

/// Whether a bearer token is a device's JWT. No other kind of Ringfort token contains a dot.
pub fn is_device_token(bearer_token: &str) -> bool {
    bearer_token.contains('.')
}

/// Counts each operation of an admitted batch as one request against the device's rate limit. Fails
/// if the limit has been used up since the batch was admitted.
pub fn admit_batch(caller: &Caller, operation_count: usize) -> Result<(), AdmissionError> {
    let Some((device, share)) = caller.device.as_ref().zip(caller.share.as_ref()) else {
        return Ok(());
    };
    share
        .admit_operations(operation_count)
        .map_err(|wait_s| AdmissionError::RateLimited {
            rate: device.definition.requests_per_second,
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
            signature_check_count: AtomicU64::new(0),
        }
    }

    /// Authenticates a device by its token. Each call counts as a request of that device.
    pub fn admit(
        &self,
        bearer_token: &str,
        client_ip: Option<IpAddr>,
    ) -> Result<Caller, AdmissionError> {
        let state = self.control.state();
        let token_hash = checksum::sha256(&[bearer_token.as_bytes()]);

        let has_current_definition = |cached: &Arc<VerifiedToken>| {
            state
                .sections
                .fleets
                .get(&cached.device.fleet)
                .is_some_and(|fleet| Arc::ptr_eq(fleet.definition.arc(), &cached.device.definition))
        };
        let token = match self
            .cached_token(&token_hash)
            .filter(has_current_definition)
        {
            Some(cached) => cached,
            None => {
                self.signature_check_count.fetch_add(1, Ordering::Relaxed);
                let device =
                    jwt::verify(bearer_token, &state).map_err(AdmissionError::InvalidToken)?;
                let share = self
                    .permits
                    .shares
                    .get_or_create(ShareOwner::device(&device.fleet, &device.id));
                let token = Arc::new(VerifiedToken::new(device, share));
                self.verified_tokens
                    .get_or_init(|| Cache::new(CACHED_TOKENS_MAX))
                    .insert(token_hash, Arc::clone(&token));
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

    /// Updates the device's last-seen record. For each token and second, only the first admitted
    /// request and the first refused request are recorded.
    fn record_contact(&self, token: &VerifiedToken, error: Option<&AdmissionError>, now_ms: u64) {
        let last_recorded_s = if error.is_some() {
            &token.last_refused_s
        } else {
            &token.last_admitted_s
        };
        if last_recorded_s.swap(now_ms / 1000, Ordering::Relaxed) == now_ms / 1000 {
            return;
        }

        let refusal = error.map(|error| match error {
            AdmissionError::InvalidToken(_) => DeviceRefusal::Token,
            AdmissionError::Blocked => DeviceRefusal::Blocked,
            AdmissionError::RateLimited { .. } => DeviceRefusal::RateLimit,
        });
        self.last_seen.record(&token.device, refusal);
    }

    /// Updates the last-seen record of a device with an open stream. The device then counts as
    /// active even if it only receives data.
    pub fn record_open_stream(&self, device: &Device) {
        self.last_seen.record(device, None);
    }

    /// Returns the rate limit and write quota of a device whose token is cached.
    pub fn quota_of(&self, bearer_token: &str) -> Option<Arc<Share>> {
        Some(Arc::clone(
            &self
                .cached_token(&checksum::sha256(&[bearer_token.as_bytes()]))?
                .share,
        ))
    }

    fn cached_token(&self, token_hash: &[u8; 32]) -> Option<Arc<VerifiedToken>> {
        self.verified_tokens.get()?.get(token_hash)
    }

    /// Finds a cached token by its SHA-256. Returns the token's caller name. If the token is no
    /// longer accepted, also returns the reason.
    pub fn identify_cached_token(
        &self,
        token_hash: &[u8; 32],
    ) -> Option<(Arc<str>, Option<DeviceRejection>)> {
        let token = self.cached_token(token_hash)?;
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
        let signature_check_count = self.signature_check_count.load(Ordering::Relaxed);
        let blocked_count = self.control.state().blocked_device_count() as u64;
        vec![
            Gauge {
                name: "ringfort_fleet_checks_total",
                help: "Tokens of devices that were checked, not remembered.",
                value: signature_check_count,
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

    fn local_findings(&self, this_machine: Subject) -> Vec<Finding> {
        self.last_seen
            .save_failure_finding(this_machine)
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
            let device_counts = self.last_seen.count_devices(None, DIAGNOSIS_TIMEOUT).await;
            json!({ "fleets": self.views().into_iter().map(fleet_to_json).collect::<Vec<_>>(), "devices": device_counts })
        }))
    }
}

impl VerifiedToken {
    fn new(device: Device, share: Arc<Share>) -> Self {
        let device = Arc::new(device);
        let caller = Caller {
            // The name omits the device's id. Otherwise logs and statistics would get an entry for
            // each device.
            name: format!("{CALLER_NAME_PREFIX}{}", device.fleet).into(),
            scopes: device.definition.scopes().into(),
            via: Via::Token,
            device: Some(Arc::clone(&device)),
            share: Some(Arc::clone(&share)),
            ..Caller::anonymous(None)
        };
        Self {
            device,
            caller,
            share,
            last_admitted_s: 0.into(),
            last_refused_s: 0.into(),
        }
    }

    fn admit(&self, state: &State, now_ms: u64) -> Result<(), AdmissionError> {
        state
            .check_device(&self.device, now_ms)
            .map_err(|reason| match reason {
                DeviceRejection::Blocked => AdmissionError::Blocked,
                DeviceRejection::Expired => AdmissionError::InvalidToken(TokenError::Expired),
                DeviceRejection::NotYetValid => {
                    AdmissionError::InvalidToken(TokenError::NotYetValid)
                }
                DeviceRejection::OtherSite => AdmissionError::InvalidToken(TokenError::OtherSite),
                DeviceRejection::FleetChanged => {
                    AdmissionError::InvalidToken(TokenError::FleetChanged)
                }
            })?;

        let rate = self.device.definition.requests_per_second;
        let bytes_per_hour = state.fleet_bytes_per_hour(&self.device.fleet);
        self.share
            .admit_request(rate, bytes_per_hour)
            .map_err(|wait_s| AdmissionError::RateLimited { rate, wait_s })
    }
}
