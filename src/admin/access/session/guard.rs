//! Throttles sign-in attempts after failures. Also records the failures in the audit log, batched
//! into a few entries per minute.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use crate::access::Access;
use crate::access::session::{SignInError, claim, link};
use ringfort_base::checksum::HmacKey;
use ringfort_base::time;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::access::throttle::{Throttle, ThrottleKey, ThrottleRule};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::worker::{Wake, Worker};

/// Failures allowed on one account from one IP address before throttling begins, to allow for
/// typos.
const UNTHROTTLED_FAILURES_PER_ACCOUNT: u32 = 5;
/// The longest enforced delay between attempts on one account from one address. It limits an
/// attacker to about 300 guesses a day.
const SIGN_IN_WAIT_PER_ACCOUNT_MAX: Duration = Duration::from_secs(300);
/// Failures allowed per IP address before throttling begins. The limit is higher than that of one
/// account, because several people may share an address.
const UNTHROTTLED_FAILURES_PER_ADDRESS: u32 = 20;
/// The longest enforced delay between attempts from one address. It is short, because other people
/// may share the address.
const SIGN_IN_WAIT_PER_ADDRESS_MAX: Duration = Duration::from_secs(60);
/// The first delay once throttling begins. Each further failure doubles the delay.
const SIGN_IN_INITIAL_WAIT: Duration = Duration::from_secs(1);
/// Failures are forgotten after this long without a new failure. This is longer than any delay.
const FAILURE_RECORD_TTL: Duration = Duration::from_secs(1800);
/// Limit on throttle records, about 2 MiB. Beyond it, the least recently used record is evicted.
const THROTTLE_RECORDS_MAX: usize = 20_000;
/// The audit log gets at most one entry per account and address in this interval. Further failures
/// are counted in the next entry.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
/// How often to check whether failures are waiting to be written to the audit log.
const AUDIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of (account, address) pairs that get their own audit entry. All further pairs
/// share one entry, so that nobody can flood the audit log.
const AUDIT_FAILURE_GROUPS_MAX: usize = 8;

/// A sign-in attempt that the throttle allowed. It counts as a failure unless it is passed to
/// [`SignInThrottler::record_success`] or [`SignInThrottler::cancel_attempt`].
pub struct Attempt {
    account_key: ThrottleKey,
    address_key: ThrottleKey,
}

/// The key by which failures are grouped into audit entries: the account or sign-in method, and the
/// client's address.
type FailureGroup = (String, Option<IpAddr>);

/// Throttles sign-in attempts, and batches their failures for the audit log.
pub struct SignInThrottler {
    hmac_key: HmacKey,
    throttle: Throttle,
    /// How many failures of each [`FailureGroup`] are not yet in the audit log.
    unrecorded_counts: BTreeMap<FailureGroup, u64>,
    /// The number of unrecorded failures whose group did not fit into `unrecorded_counts`.
    overflow_count: u64,
    last_audit_ms: u64,
}

impl SignInThrottler {
    /// Creates a throttler. Its records are looked up by an HMAC of the account and address, keyed
    /// with `secret`. An attacker does not know `secret`, and so cannot craft an account name that
    /// collides with another person's record.
    pub fn new(secret: &[u8; 32]) -> Self {
        let throttle = Throttle::new(THROTTLE_RECORDS_MAX, time::millis(FAILURE_RECORD_TTL));
        Self {
            hmac_key: HmacKey::new(secret),
            throttle,
            unrecorded_counts: BTreeMap::new(),
            overflow_count: 0,
            last_audit_ms: 0,
        }
    }

    /// Allows an attempt, unless the address is throttled, or the account is throttled for that
    /// address.
    pub fn begin_attempt(
        &mut self,
        account: &str,
        client_ip: Option<IpAddr>,
        now_ms: u64,
    ) -> Result<Attempt, SignInError> {
        let address = throttle_address_bytes(client_ip);
        let attempt = Attempt {
            account_key: self
                .hmac_key
                .mac_16(&[b"account", &address, account.as_bytes()]),
            address_key: self.hmac_key.mac_16(&[b"address", &address]),
        };

        let first_wait_ms = time::millis(SIGN_IN_INITIAL_WAIT);
        let build_rule = |free_failure_count, wait_max| ThrottleRule {
            free_failure_count,
            first_wait_ms,
            wait_ms_max: time::millis(wait_max),
        };
        let keys_with_rules = [
            (
                attempt.account_key,
                build_rule(
                    UNTHROTTLED_FAILURES_PER_ACCOUNT,
                    SIGN_IN_WAIT_PER_ACCOUNT_MAX,
                ),
            ),
            (
                attempt.address_key,
                build_rule(
                    UNTHROTTLED_FAILURES_PER_ADDRESS,
                    SIGN_IN_WAIT_PER_ADDRESS_MAX,
                ),
            ),
        ];

        match self.throttle.begin_attempt(&keys_with_rules, now_ms) {
            Ok(()) => Ok(attempt),
            Err(wait) => Err(SignInError::TooManyAttempts {
                retry_after_s: u32::try_from(wait.wait_ms.div_ceil(1000)).unwrap_or(u32::MAX),
            }),
        }
    }

    /// Clears the failures of the account at this address. Also reduces the address's failure count
    /// by one, because `begin_attempt` counted the attempt as a failure.
    pub fn record_success(&mut self, attempt: &Attempt) {
        self.throttle.clear_failures(&attempt.account_key);
        self.throttle.refund_attempt(&attempt.address_key);
    }

    /// Stops counting an attempt as a failure, because its credential was never checked.
    pub fn cancel_attempt(&mut self, attempt: &Attempt) {
        self.throttle.refund_attempt(&attempt.account_key);
        self.throttle.refund_attempt(&attempt.address_key);
    }

    fn count_failure(&mut self, group: FailureGroup) {
        let has_room = self.unrecorded_counts.len() < AUDIT_FAILURE_GROUPS_MAX;
        match self.unrecorded_counts.get_mut(&group) {
            Some(count) => *count += 1,
            None if has_room => {
                self.unrecorded_counts.insert(group, 1);
            }
            None => self.overflow_count += 1,
        }
    }

    /// Returns the failure counts to write to the audit log now. Returns nothing if the last write
    /// was less than [`AUDIT_INTERVAL`] ago. `overflow_count` is returned under the group `None`.
    fn entries_to_audit(&mut self, now_ms: u64) -> Vec<(Option<FailureGroup>, u64)> {
        let is_empty = self.unrecorded_counts.is_empty() && self.overflow_count == 0;
        let is_too_soon =
            self.last_audit_ms != 0 && now_ms < self.last_audit_ms + time::millis(AUDIT_INTERVAL);
        if is_empty || is_too_soon {
            return Vec::new();
        }

        self.last_audit_ms = now_ms.max(1);
        let group_entries = self
            .unrecorded_counts
            .iter()
            .map(|(group, count)| (Some(group.clone()), *count));
        group_entries
            .chain((self.overflow_count > 0).then_some((None, self.overflow_count)))
            .collect()
    }

    /// Subtracts `count` from the unrecorded failures of `group`, after the audit log has recorded
    /// them. The group `None` stands for `overflow_count`.
    fn mark_recorded(&mut self, group: Option<&FailureGroup>, count: u64) {
        let Some(group) = group else {
            self.overflow_count = self.overflow_count.saturating_sub(count);
            return;
        };
        if let Some(remaining_count) = self.unrecorded_counts.get_mut(group) {
            *remaining_count = remaining_count.saturating_sub(count);
            if *remaining_count == 0 {
                self.unrecorded_counts.remove(group);
            }
        }
    }
}

/// Returns the client address and the text of the audit entry for `count` failures.
fn audit_entry(group: Option<&FailureGroup>, count: u64) -> (Option<IpAddr>, String) {
    match group {
        Some((account_or_method, client_ip)) => (
            *client_ip,
            format!("{count} failed to sign in {account_or_method}"),
        ),
        None => (
            None,
            format!("{count} failed to sign in as others or from other addresses"),
        ),
    }
}

/// The throttle's key for an address. An IPv6 /64 counts as one address, because a single
/// subscriber usually has the whole /64 (RFC 6177).
fn throttle_address_bytes(client_ip: Option<IpAddr>) -> [u8; 17] {
    let (ip_version, bits) = match client_ip.map(|client_ip| client_ip.to_canonical()) {
        None => (0, 0),
        Some(IpAddr::V4(v4)) => (4, u128::from(v4.to_bits())),
        Some(IpAddr::V6(v6)) => (6, Ipv6Addr::to_bits(v6) >> 64),
    };

    let mut bytes = [ip_version; 17];
    for (target, byte) in bytes.iter_mut().skip(1).zip(bits.to_be_bytes()) {
        *target = byte;
    }
    bytes
}

impl Access {
    pub(super) fn begin_attempt(
        &self,
        account: &str,
        client_ip: Option<IpAddr>,
    ) -> Result<Attempt, SignInError> {
        self.sign_in_throttler
            .lock()
            .begin_attempt(account, client_ip, self.uptime_ms())
    }

    /// Records a failed sign-in in the audit log, at once or within a minute. Does not affect
    /// throttling, because `begin_attempt` has already counted the attempt as a failure.
    pub(super) async fn record_failure(&self, account: &str, client_ip: Option<IpAddr>) {
        // A person may have typed a password into the name field, so the name is logged only if
        // such a user exists.
        let account_or_method = match account {
            claim::THROTTLE_ACCOUNT => "with a claim code".to_owned(),
            link::THROTTLE_ACCOUNT => "with a one-time link".to_owned(),
            super::sign_on::THROTTLE_ACCOUNT => "with single sign-on".to_owned(),
            name if self.control.state().users.contains_key(name) => format!("as `{name}`"),
            _unknown => "as nobody of this cluster".to_owned(),
        };

        self.sign_in_throttler
            .lock()
            .count_failure((account_or_method, client_ip));
        self.audit_failures().await;
    }

    /// Writes the pending failures to the audit log. If a write fails or is cancelled, it is
    /// retried in a minute.
    pub(crate) async fn audit_failures(&self) {
        let entries = self
            .sign_in_throttler
            .lock()
            .entries_to_audit(self.uptime_ms());
        for (group, count) in entries {
            let (client_ip, audit_text) = audit_entry(group.as_ref(), count);
            match self
                .control
                .record_audit(
                    &Caller::anonymous(client_ip),
                    AuditAction::Session,
                    audit_text,
                )
                .await
            {
                Ok(()) => self
                    .sign_in_throttler
                    .lock()
                    .mark_recorded(group.as_ref(), count),
                Err(error) => {
                    tracing::warn!(%error, "failed sign-ins could not be audited");
                    ringfort_runtime::worker::record_error(&error);
                }
            }
        }
    }

    fn uptime_ms(&self) -> u64 {
        time::millis(time::mono().saturating_duration_since(self.cluster.started_at))
    }
}

/// Writes failed sign-ins to the audit log.
impl Worker for Access {
    const NAME: &str = "sign-ins";

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        self.audit_failures().await;
        Wake::After(AUDIT_CHECK_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::{SignInThrottler, audit_entry, throttle_address_bytes};

    fn ip(text: &str) -> Option<IpAddr> {
        Some(text.parse().unwrap())
    }

    /// Marks the entries that are ready for the audit log as recorded, and returns their texts.
    fn record_ready_entries(throttler: &mut SignInThrottler, now_ms: u64) -> Vec<String> {
        let mut lines = Vec::new();
        for (group, count) in throttler.entries_to_audit(now_ms) {
            throttler.mark_recorded(group.as_ref(), count);
            lines.push(audit_entry(group.as_ref(), count).1);
        }
        lines
    }

    #[test]
    fn addresses_with_the_same_ipv6_64_prefix_share_a_key() {
        assert_eq!(
            throttle_address_bytes(ip("2001:db8::1")),
            throttle_address_bytes(ip("2001:db8::ffff:1"))
        );
        assert_ne!(
            throttle_address_bytes(ip("2001:db8::1")),
            throttle_address_bytes(ip("2001:db8:0:1::1"))
        );
        assert_eq!(
            throttle_address_bytes(ip("::ffff:10.0.0.1")),
            throttle_address_bytes(ip("10.0.0.1"))
        );
        assert_ne!(
            throttle_address_bytes(ip("10.0.0.2")),
            throttle_address_bytes(ip("10.0.0.1"))
        );
        assert_ne!(
            throttle_address_bytes(None),
            throttle_address_bytes(ip("0.0.0.0"))
        );
    }

    #[test]
    fn throttling_is_per_address_and_per_account() {
        let mut throttler = SignInThrottler::new(&[7; 32]);
        let mut allowed_attempts = 0;
        for _ in 0..1000 {
            if throttler.begin_attempt("admin", ip("10.0.0.1"), 0).is_ok() {
                allowed_attempts += 1;
            }
        }
        assert_eq!(allowed_attempts, 6);
        assert!(throttler.begin_attempt("admin", ip("10.0.0.2"), 0).is_ok());
        let allowed_for_other_accounts = (0..1000)
            .filter(|i| {
                throttler
                    .begin_attempt(&format!("user {i}"), ip("10.0.0.1"), 0)
                    .is_ok()
            })
            .count();
        assert_eq!(allowed_for_other_accounts, 21 - 6);
        assert!(
            throttler
                .begin_attempt("someone", ip("10.0.0.1"), 0)
                .is_err()
        );
        assert!(
            throttler
                .begin_attempt("someone", ip("10.0.0.2"), 0)
                .is_ok()
        );
    }

    #[test]
    fn audit_entries_are_rate_limited_but_count_every_failure() {
        let mut throttler = SignInThrottler::new(&[7; 32]);
        for index in 0..500_u32 {
            throttler.count_failure(("as `ann`".to_owned(), ip("10.0.0.1")));
            throttler.count_failure(("as nobody".to_owned(), Some(IpAddr::V4(index.into()))));
        }
        let lines = record_ready_entries(&mut throttler, 5);
        assert_eq!(lines.len(), 9);
        let total_failures: u64 = lines
            .iter()
            .filter_map(|line| line.split(' ').next()?.parse::<u64>().ok())
            .sum();
        assert_eq!(total_failures, 1000);
        throttler.count_failure(("as `ann`".to_owned(), ip("10.0.0.1")));
        assert!(throttler.entries_to_audit(59_000).is_empty());
        assert_eq!(
            record_ready_entries(&mut throttler, 60_005),
            ["1 failed to sign in as `ann`"]
        );
        assert!(throttler.entries_to_audit(600_000).is_empty());
    }

    #[test]
    fn failures_that_the_audit_log_did_not_record_are_retried() {
        let mut throttler = SignInThrottler::new(&[7; 32]);
        let ann_group = || ("as `ann`".to_owned(), ip("10.0.0.1"));
        for index in 0..20_u32 {
            throttler.count_failure(("as nobody".to_owned(), Some(IpAddr::V4(index.into()))));
            throttler.count_failure(ann_group());
        }
        let unrecorded_entries = throttler.entries_to_audit(5);
        assert_eq!(
            unrecorded_entries
                .iter()
                .map(|(_, count)| count)
                .sum::<u64>(),
            40
        );
        // Another failure arrives while the entries are being written. Only the write of Ann's
        // entry succeeds.
        throttler.count_failure(ann_group());
        throttler.mark_recorded(Some(&ann_group()), 20);
        assert!(
            throttler.entries_to_audit(6).is_empty(),
            "not before its time"
        );
        let retried_entries = throttler.entries_to_audit(60_005);
        assert_eq!(
            retried_entries.iter().map(|(_, count)| count).sum::<u64>(),
            21
        );
        assert!(
            retried_entries.contains(&(Some(ann_group()), 1)),
            "{retried_entries:?}"
        );
    }
}
