//! A fleet is a group of devices that share access rules. The rules use each device's id to confine
//! the device to its own data keys. This module checks those rules, and limits each device's
//! request rate and written bytes.

use std::fmt;
use std::sync::Arc;

use ringfort_base::{checksum, codec};
use serde::{Deserialize, Serialize};

use super::rights::{self, Area, AreaError, AreaResource};
use super::scope::{Need, Scope};

/// The placeholder for the device's id in a pattern.
pub const ID: &str = "{id}";
pub const ID_BYTES_MAX: usize = 128;
/// The maximum number of public keys per fleet. The limit is low because rejecting an invalid token
/// takes one signature check per key.
pub const KEYS_MAX: usize = 8;
/// The maximum number of read patterns, and also of write patterns.
pub const PATTERNS_MAX: usize = 16;
/// The default limit on requests per second, for each device on each machine.
pub const RATE_DEFAULT: u32 = 100;
pub const RATE_MAX: u32 = 1_000_000;
/// The default write quota in bytes per hour, for each device on each machine. The fleet setting
/// for this quota is called `volume`.
pub const WRITE_QUOTA_DEFAULT: u64 = 64 * 1024 * 1024;
/// The smallest allowed write quota, except for 0, which means no limit. It must be enough to write
/// one value of the maximum size.
const WRITE_QUOTA_MIN: u64 = 1024 * 1024;
const HOUR_MS: u128 = 3_600_000;
/// The burst allowance. A device may send five seconds' worth of requests at once, for example
/// after an outage.
const BURST_US: u64 = 5_000_000;

/// A public key that verifies the tokens of a fleet's devices. This enum is persisted by variant
/// index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublicKey {
    Ed25519(Vec<u8>),
    /// An uncompressed point on the curve P-256.
    P256(Vec<u8>),
}

/// A pattern for the data keys that a fleet's devices may access. For example, `config/{id}/` is a
/// prefix for each device, `online/{id}` is one key for each device, and `firmware/stable/` is a
/// prefix shared by all devices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pattern {
    /// The bucket and the key prefix before `{id}`. If there is no `{id}`, this field holds the
    /// whole pattern.
    before_id: Area,
    /// The text after `{id}`, which is empty or starts with a slash. `None` if there is no `{id}`.
    after_id: Option<String>,
}

/// A fleet's configuration: the public keys that verify its tokens, and the data that its devices
/// may read and write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetDefinition {
    pub public_keys: Vec<PublicKey>,
    pub read_patterns: Vec<Pattern>,
    pub write_patterns: Vec<Pattern>,
    /// The limit on requests per second, for each device on each machine.
    pub requests_per_second: u32,
}

/// The key or key prefix that a request accesses in a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessTarget<'k> {
    Key(&'k [u8]),
    Prefix(&'k [u8]),
}

/// A device whose token has a valid signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    pub fleet: String,
    pub id: String,
    pub expires_at_ms: Option<u64>,
    pub not_before_ms: u64,
    /// The names of the sites where the token is valid, or `None` for all sites. A site is a
    /// cluster, and is named by its `site_name` setting.
    pub sites: Option<Vec<String>>,
    /// The index in `definition.public_keys` of the key that verified the token.
    pub key_index: usize,
    /// The fleet's definition as it was when the token was checked.
    pub definition: Arc<FleetDefinition>,
}

/// A device's id is empty, too long, or has a forbidden character.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a device's id has 1 to {ID_BYTES_MAX} bytes, no slash and no control character")]
pub struct InvalidDeviceId;

/// A site's name is empty, too long, or has a forbidden character.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a site's name has 1 to {ID_BYTES_MAX} characters a-z, 0-9, `.`, `_` and `-`")]
pub struct InvalidSiteName;

/// Why a text is not a [`Pattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("`{}` is no pattern: {rule}", .text.escape_debug())]
    Malformed { text: String, rule: PatternRule },
    #[error(transparent)]
    Area(#[from] AreaError),
}

/// The rule that a malformed pattern breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternRule {
    #[error("it has more than 256 bytes")]
    Length,
    #[error("it may have `{ID}` once, and no other braces")]
    Braces,
    #[error("a device cannot pull a sink; make a token with `--only sink:NAME`")]
    NoSink,
    #[error("a document is the same for all devices, so its name has no `{ID}`")]
    NoIdInDocument,
    #[error("it begins with a bucket and a slash, such as `readings/{ID}/`")]
    BucketFirst,
    #[error("a slash or the end must follow `{ID}`, or one id could reach the keys of another")]
    SlashAfterId,
}

/// Why a fleet's settings are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FleetError {
    #[error("keys: a fleet has at most {KEYS_MAX}")]
    TooManyKeys,
    #[error("write: a device can only read `{pattern}`")]
    WritesDocument { pattern: Pattern },
    #[error("a fleet has at most {PATTERNS_MAX} patterns to read, and as many to write")]
    TooManyPatterns,
    #[error("rate: 1 to {RATE_MAX} requests a second")]
    RateOutOfRange,
    #[error("volume: at least 1 MiB an hour, or 0 for no limit")]
    WriteQuotaTooSmall,
}

/// Validates a device's id. An id must not contain a slash, because patterns rely on the slash
/// after the id to separate one device's keys from another's. The error does not include the id.
pub fn check_id(id: &str) -> Result<(), InvalidDeviceId> {
    let is_valid = (1..=ID_BYTES_MAX).contains(&id.len())
        && !id.contains(|c: char| c == '/' || c.is_control());
    if !is_valid {
        return Err(InvalidDeviceId);
    }
    Ok(())
}

/// Validates the name of a site (a cluster). A device token can be restricted to certain sites.
pub fn check_site_name(name: &str) -> Result<(), InvalidSiteName> {
    let is_allowed =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"._-".contains(&byte);
    let is_valid = (1..=ID_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
    if !is_valid {
        return Err(InvalidSiteName);
    }
    Ok(())
}

impl PublicKey {
    /// A short hash that identifies the public key in listings and in the audit log.
    pub fn fingerprint(&self) -> String {
        let (Self::Ed25519(bytes) | Self::P256(bytes)) = self;
        codec::hex(&checksum::sha256(&[bytes]))
            .chars()
            .take(12)
            .collect()
    }
}

impl AccessTarget<'_> {
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Key(bytes) | Self::Prefix(bytes) => bytes,
        }
    }
}

impl Pattern {
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        let (before_id, after_id) = text
            .split_once(ID)
            .map_or((text, None), |(before_id, after_id)| {
                (before_id, Some(after_id))
            });
        let malformed = |rule| {
            Err(PatternError::Malformed {
                text: text.to_owned(),
                rule,
            })
        };

        if text.len() > 2 * ID_BYTES_MAX {
            return malformed(PatternRule::Length);
        }
        if [before_id, after_id.unwrap_or_default()]
            .iter()
            .any(|part| part.contains(['{', '}']))
        {
            return malformed(PatternRule::Braces);
        }
        if text.starts_with(rights::SINK_PREFIX) {
            return malformed(PatternRule::NoSink);
        }
        if after_id.is_some() && text.starts_with(rights::DOCUMENT_PREFIX) {
            return malformed(PatternRule::NoIdInDocument);
        }
        if after_id.is_some() && !before_id.contains('/') {
            return malformed(PatternRule::BucketFirst);
        }
        if after_id.is_some_and(|after_id| !after_id.is_empty() && !after_id.starts_with('/')) {
            return malformed(PatternRule::SlashAfterId);
        }

        Ok(Self {
            before_id: Area::parse(before_id)?,
            after_id: after_id.map(str::to_owned),
        })
    }

    /// The bucket and key prefix that this pattern grants to the device with this id.
    pub fn area(&self, id: &str) -> Area {
        let device_suffix = self
            .after_id
            .as_ref()
            .map(|after_id| format!("{id}{after_id}"))
            .unwrap_or_default();
        Area {
            bucket: self.before_id.bucket.clone(),
            prefix: format!("{}{device_suffix}", self.before_id.prefix),
        }
    }

    pub fn has_id(&self) -> bool {
        self.after_id.is_some()
    }

    /// Whether the pattern grants a single key rather than a prefix.
    pub fn is_one_key(&self) -> bool {
        self.after_id.as_ref().is_some_and(String::is_empty)
    }

    fn covers(&self, id: &str, bucket: &str, target: AccessTarget<'_>) -> bool {
        if self.before_id.bucket != bucket {
            return false;
        }
        let Some(rest) = target
            .bytes()
            .strip_prefix(self.before_id.prefix.as_bytes())
        else {
            return false;
        };

        let Some(after_id) = &self.after_id else {
            return true;
        };
        let Some(rest) = rest.strip_prefix(id.as_bytes()) else {
            return false;
        };

        match target {
            _ if !after_id.is_empty() => rest.starts_with(after_id.as_bytes()),
            AccessTarget::Key(_) => rest.is_empty(),
            AccessTarget::Prefix(_) => false,
        }
    }

    /// Whether, for some device id, this pattern may cover keys that `other` grants to other
    /// devices. For example, `data/{id}/` gives the device `site` all keys of `data/site/{id}/`.
    pub fn could_overlap(&self, other: &Self) -> bool {
        self.has_id()
            && self.before_id != other.before_id
            && self
                .before_id
                .covers(&other.before_id.bucket, other.before_id.prefix.as_bytes())
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.area(ID).fmt(f)
    }
}

impl FleetDefinition {
    /// Whether this definition can refuse a request that `old` accepts.
    pub fn is_stricter_than(&self, old: &Self) -> bool {
        let removes_pattern =
            |old: &[Pattern], new: &[Pattern]| old.iter().any(|pattern| !new.contains(pattern));
        self.requests_per_second < old.requests_per_second
            || old
                .public_keys
                .iter()
                .any(|key| !self.public_keys.contains(key))
            || removes_pattern(&old.read_patterns, &self.read_patterns)
            || removes_pattern(&old.write_patterns, &self.write_patterns)
    }

    pub fn patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.read_patterns.iter().chain(&self.write_patterns)
    }

    pub fn scopes(&self) -> &'static [Scope] {
        match (
            self.read_patterns.is_empty(),
            self.write_patterns.is_empty(),
        ) {
            (false, false) => &[Scope::DeviceRead, Scope::DeviceWrite],
            (false, true) => &[Scope::DeviceRead],
            (true, _) => &[Scope::DeviceWrite],
        }
    }

    pub fn check(&self) -> Result<(), FleetError> {
        if self.public_keys.len() > KEYS_MAX {
            return Err(FleetError::TooManyKeys);
        }
        if let Some(pattern) = self
            .write_patterns
            .iter()
            .find(|pattern| matches!(pattern.before_id.resource(), AreaResource::Document(_)))
        {
            return Err(FleetError::WritesDocument {
                pattern: pattern.clone(),
            });
        }
        if self.read_patterns.len().max(self.write_patterns.len()) > PATTERNS_MAX {
            return Err(FleetError::TooManyPatterns);
        }
        if !(1..=RATE_MAX).contains(&self.requests_per_second) {
            return Err(FleetError::RateOutOfRange);
        }
        Ok(())
    }
}

impl Device {
    /// Whether the device may access `target`. Checks the write patterns if `need` is a write, and
    /// the read patterns otherwise.
    pub fn may_access(&self, need: Need, bucket: &str, target: AccessTarget<'_>) -> bool {
        let patterns = if need == Need::WriteValues {
            &self.definition.write_patterns
        } else {
            &self.definition.read_patterns
        };
        patterns
            .iter()
            .any(|pattern| pattern.covers(&self.id, bucket, target))
    }

    /// Whether the device keeps its access under the fleet's `current` definition. `current` must
    /// still contain the public key that verified the token, and every pattern of
    /// `self.definition`.
    pub fn is_still_authorized_by(&self, current: &Arc<FleetDefinition>) -> bool {
        let original = &self.definition;
        let has_all =
            |old: &[Pattern], new: &[Pattern]| old.iter().all(|pattern| new.contains(pattern));
        Arc::ptr_eq(original, current)
            || (original
                .public_keys
                .get(self.key_index)
                .is_some_and(|key| current.public_keys.contains(key))
                && has_all(&original.read_patterns, &current.read_patterns)
                && has_all(&original.write_patterns, &current.write_patterns))
    }

    /// Describes what the device may read and write, for the error message of a refused request.
    pub fn describe(&self) -> String {
        let format_patterns = |patterns: &[Pattern]| match patterns {
            [] => "nothing".to_owned(),
            patterns => patterns
                .iter()
                .map(|pattern| format!("`{}`", pattern.area(&self.id)))
                .collect::<Vec<_>>()
                .join(", "),
        };
        format!(
            "this device may read {} and write {}",
            format_patterns(&self.definition.read_patterns),
            format_patterns(&self.definition.write_patterns)
        )
    }
}

/// Limits one device's request rate with the generic cell rate algorithm.
#[derive(Debug, Clone, Copy, Default)]
pub struct RateLimiter {
    /// The algorithm's theoretical arrival time: when the next request would be due if all admitted
    /// requests had been spaced exactly at the allowed rate.
    busy_until_us: u64,
}

impl RateLimiter {
    /// Counts the requests, or returns the seconds to wait if earlier requests have used up the
    /// burst allowance. Only earlier requests are checked, so that a batch larger than the
    /// allowance can be admitted.
    pub fn admit(&mut self, request_count: u64, rate: u32, now_us: u64) -> Result<(), u64> {
        if let Some(excess_us) = self.busy_until_us.checked_sub(now_us + BURST_US) {
            return Err(excess_us / 1_000_000 + 1);
        }
        self.busy_until_us = self.busy_until_us.max(now_us) + cost_us(request_count, rate);
        Ok(())
    }

    /// Undoes the counting of one admitted request.
    pub fn refund(&mut self, rate: u32) {
        self.busy_until_us = self.busy_until_us.saturating_sub(cost_us(1, rate));
    }
}

/// Validates a fleet's write quota, where 0 means no limit.
pub fn check_write_quota(bytes_per_hour: u64) -> Result<(), FleetError> {
    if bytes_per_hour == 0 || bytes_per_hour >= WRITE_QUOTA_MIN {
        return Ok(());
    }
    Err(FleetError::WriteQuotaTooSmall)
}

/// Enforces one device's write quota with the leaky bucket algorithm. The counted bytes drain at a
/// rate of one quota per hour.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteQuotaLimiter {
    /// The counted bytes, multiplied by [`HOUR_MS`] so that draining loses no fraction of a byte.
    scaled_bytes: u128,
    drained_at_ms: u64,
}

impl WriteQuotaLimiter {
    /// Admits and counts a write. If the device has used up its quota, returns the seconds to wait
    /// instead. The last admitted write may exceed the quota.
    pub fn admit(&mut self, bytes: u64, bytes_per_hour: u64, now_ms: u64) -> Result<(), u64> {
        let quota = u128::from(bytes_per_hour.max(1));
        self.scaled_bytes = self
            .scaled_bytes
            .saturating_sub(u128::from(now_ms.saturating_sub(self.drained_at_ms)) * quota);
        self.drained_at_ms = self.drained_at_ms.max(now_ms);

        if let Some(scaled_excess) = self.scaled_bytes.checked_sub(quota * HOUR_MS) {
            return Err(u64::try_from(scaled_excess / quota / 1000 + 1).unwrap_or(u64::MAX));
        }
        self.scaled_bytes += u128::from(bytes) * HOUR_MS;
        Ok(())
    }

    /// Counts bytes that have already been written. Does not raise the count above twice the quota,
    /// so these bytes block the device for at most an hour.
    pub fn charge_after_write(&mut self, bytes: u64, bytes_per_hour: u64, now_ms: u64) {
        // Admitting 0 bytes only drains the leaky bucket.
        let _admit_result = self.admit(0, bytes_per_hour, now_ms);
        let scaled_bytes_max = self
            .scaled_bytes
            .max(2 * u128::from(bytes_per_hour) * HOUR_MS);
        self.scaled_bytes = scaled_bytes_max.min(self.scaled_bytes + u128::from(bytes) * HOUR_MS);
    }

    /// Checks whether all `bytes` fit into the remaining quota, without counting them. If they do
    /// not fit, returns the seconds to wait.
    pub fn check_fits(mut self, bytes: u64, bytes_per_hour: u64, now_ms: u64) -> Result<(), u64> {
        // Admitting 0 bytes only drains the leaky bucket.
        let _admit_result = self.admit(0, bytes_per_hour, now_ms);
        self.scaled_bytes += u128::from(bytes.saturating_sub(1)) * HOUR_MS;
        self.admit(0, bytes_per_hour, now_ms)
    }

    /// The bytes that still count against the quota.
    pub fn counted_bytes(&self) -> u64 {
        u64::try_from(self.scaled_bytes / HOUR_MS).unwrap_or(u64::MAX)
    }
}

fn cost_us(request_count: u64, rate: u32) -> u64 {
    request_count * 1_000_000 / u64::from(rate.max(1))
}

#[cfg(test)]
mod tests {
    use super::{AccessTarget, Pattern, RateLimiter, check_id};

    /// All strings of up to `max_len` characters from `alphabet`.
    fn all_strings(alphabet: &str, max_len: usize) -> Vec<String> {
        let extend_by_one_char = |shorter: &Vec<String>| {
            Some(
                shorter
                    .iter()
                    .flat_map(|text| {
                        alphabet
                            .chars()
                            .map(move |letter| format!("{text}{letter}"))
                    })
                    .collect(),
            )
        };
        std::iter::successors(Some(vec![String::new()]), extend_by_one_char)
            .take(max_len + 1)
            .flatten()
            .collect()
    }

    #[test]
    fn two_ids_never_access_the_same_key_unless_their_patterns_overlap() {
        let patterns = all_strings("a/", 2).into_iter().flat_map(|before_id| {
            all_strings("a/", 2)
                .into_iter()
                .map(move |after_id| format!("b/{before_id}{{id}}{after_id}"))
        });
        let patterns: Vec<Pattern> = patterns
            .filter_map(|text| Pattern::parse(&text).ok())
            .collect();
        let ids: Vec<String> = all_strings("ab/", 2)
            .into_iter()
            .filter(|id| check_id(id).is_ok())
            .collect();
        let mut grant_count = 0;
        for key in all_strings("ab/", 6) {
            let candidates = patterns
                .iter()
                .flat_map(|pattern| ids.iter().map(move |id| (pattern, id)));
            let grants: Vec<_> = candidates
                .filter(|(pattern, id)| pattern.covers(id, "b", AccessTarget::Key(key.as_bytes())))
                .collect();
            grant_count += grants.len();
            for ((pattern_a, id_a), (pattern_b, id_b)) in grants
                .iter()
                .flat_map(|grant_a| grants.iter().map(move |grant_b| (grant_a, grant_b)))
            {
                assert!(
                    id_a == id_b
                        || pattern_a.could_overlap(pattern_b)
                        || pattern_b.could_overlap(pattern_a),
                    "{key}: {id_a} by {pattern_a}, {id_b} by {pattern_b}"
                );
            }
        }
        assert!(grant_count > 1000);
    }

    #[test]
    fn a_pattern_that_ends_in_the_id_grants_one_key_and_no_prefix() {
        let pattern = Pattern::parse("online/{id}").unwrap();
        let covers = |target| pattern.covers("m1", "online", target);
        assert_eq!(
            [
                AccessTarget::Key(b"m1"),
                AccessTarget::Key(b"m10"),
                AccessTarget::Key(b"m1/x"),
                AccessTarget::Prefix(b"m1")
            ]
            .map(covers),
            [true, false, false, false]
        );
        for text in ["online/{id}", "a/b/{id}/c", "firmware", "firmware/stable/"] {
            assert_eq!(Pattern::parse(text).unwrap().to_string(), text);
        }
        for text in ["{id}/", "a{id}/", "a/{id}-", "a/{id}/{id}/", "a/{ID}/", ""] {
            assert!(Pattern::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_device_may_send_a_burst_and_is_then_limited_to_its_rate() {
        let mut limiter = RateLimiter::default();
        let mut admitted_in_second = |second: u64| {
            (0..10_000)
                .filter(|request_index| {
                    limiter
                        .admit(1, 100, second * 1_000_000 + request_index * 100)
                        .is_ok()
                })
                .count()
        };
        assert_eq!(
            [
                admitted_in_second(1),
                admitted_in_second(2),
                admitted_in_second(3),
                admitted_in_second(100)
            ],
            [600, 100, 100, 600]
        );
    }

    #[test]
    fn a_device_may_burst_its_whole_quota_and_then_writes_one_quota_per_hour() {
        const MIB: u64 = 1024 * 1024;
        let mut limiter = super::WriteQuotaLimiter::default();
        let mut admitted_during = |span_ms: std::ops::Range<u64>| {
            span_ms
                .step_by(10)
                .filter(|now_ms| limiter.admit(MIB, 60 * MIB, *now_ms).is_ok())
                .count()
        };
        assert_eq!(admitted_during(0..1000), 61);
        assert_eq!(admitted_during(1000..3_601_000), 60);
        assert_eq!(limiter.admit(0, 60 * MIB, 3_601_000), Err(60));
        assert_eq!(
            limiter.admit(0, 120 * MIB, 3_601_000),
            Ok(()),
            "a larger volume holds at once"
        );
    }

    #[test]
    fn a_fleet_may_read_a_document_but_not_write_it() {
        let document_pattern = super::Pattern::parse("document:hours").unwrap();
        let fleet = |read_patterns, write_patterns| super::FleetDefinition {
            public_keys: Vec::new(),
            read_patterns,
            write_patterns,
            requests_per_second: 1,
        };
        assert!(
            fleet(vec![document_pattern.clone()], Vec::new())
                .check()
                .is_ok()
        );
        assert!(fleet(Vec::new(), vec![document_pattern]).check().is_err());
        for invalid_pattern in ["document:{id}", "document:a/{id}", "sink:office"] {
            assert!(
                super::Pattern::parse(invalid_pattern).is_err(),
                "{invalid_pattern}"
            );
        }
    }
}
