//! Throttles failed sign-ins and records them in the audit log, in at most a few entries a minute.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use crate::access::Access;
use crate::access::session::{SignInError, claim, link};
use ringfort_base::checksum::HmacKey;
use ringfort_base::time;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::access::throttle::{Key, Rule, Throttle};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::worker::{Wake, Worker};

/// Failures allowed per account and IP address before throttling begins, to allow for typos.
const UNTHROTTLED_FAILURES_PER_ACCOUNT: u32 = 5;
/// The longest wait between attempts on one account from one address. It allows about 300 guesses a
/// day.
const SIGN_IN_WAIT_PER_ACCOUNT_MAX: Duration = Duration::from_secs(300);
/// Failures allowed per IP address before throttling begins. Several people may share an address.
const UNTHROTTLED_FAILURES_PER_ADDRESS: u32 = 20;
/// The longest wait for one address. It is short, because other people may share the address.
const SIGN_IN_WAIT_PER_ADDRESS_MAX: Duration = Duration::from_secs(60);
/// The first wait; each further failure doubles it.
const SIGN_IN_WAIT_FIRST: Duration = Duration::from_secs(1);
/// Failures are forgotten after this long without a new failure. This is longer than any wait.
const SIGN_IN_FORGET_AFTER: Duration = Duration::from_secs(1800);
/// Limit on throttle records, about 2 MiB. Beyond it, the least recently used record is evicted.
const SIGN_IN_RECORDS_MAX: usize = 20_000;
/// The audit log gets at most one entry per account and address in this interval. Further failures
/// are counted in the next entry.
const AUDIT_FAILURES_EVERY: Duration = Duration::from_secs(60);
/// How often pending failures are checked. It bounds the extra delay of their audit entry.
const AUDIT_CHECK_EVERY: Duration = Duration::from_secs(1);
/// The most pairs of account and address that get their own audit entry. All further pairs share
/// one entry, so that nobody can flood the audit log.
const AUDIT_FAILURE_GROUPS_MAX: usize = 8;

/// An attempt that the throttle allowed.
pub struct Attempt {
    account: Key,
    address: Key,
}

/// What the failures of one audit entry have in common: the account or sign-in method, and the
/// address.
type FailureGroup = (String, Option<IpAddr>);

/// Throttles sign-in attempts, and batches their failures for the audit log.
pub struct Guard {
    secret: HmacKey,
    throttle: Throttle,
    /// Counts of the failures that are not yet in the audit log, by group. A count stays until the
    /// audit log has recorded it.
    pending: BTreeMap<FailureGroup, u64>,
    /// The pending failures of the groups that did not fit into `pending`.
    overflow_count: u64,
    last_audit_ms: u64,
}

impl Guard {
    /// `secret` is the key for hashing accounts and addresses, so that an attacker cannot target a
    /// particular throttle record.
    pub fn new(secret: &[u8; 32]) -> Self {
        let throttle = Throttle::new(SIGN_IN_RECORDS_MAX, time::millis(SIGN_IN_FORGET_AFTER));
        Self {
            secret: HmacKey::new(secret),
            throttle,
            pending: BTreeMap::new(),
            overflow_count: 0,
            last_audit_ms: 0,
        }
    }

    /// Allows an attempt, unless the address is throttled, or the account is throttled for that
    /// address.
    pub fn begin(
        &mut self,
        account: &str,
        from: Option<IpAddr>,
        now_ms: u64,
    ) -> Result<Attempt, SignInError> {
        let address = network(from);
        let attempt = Attempt {
            account: self
                .secret
                .mac_16(&[b"account", &address, account.as_bytes()]),
            address: self.secret.mac_16(&[b"address", &address]),
        };

        let first_ms = time::millis(SIGN_IN_WAIT_FIRST);
        let rule = |free, max| Rule {
            free_failures: free,
            first_wait_ms: first_ms,
            wait_ms_max: time::millis(max),
        };
        let keys = [
            (
                attempt.account,
                rule(
                    UNTHROTTLED_FAILURES_PER_ACCOUNT,
                    SIGN_IN_WAIT_PER_ACCOUNT_MAX,
                ),
            ),
            (
                attempt.address,
                rule(
                    UNTHROTTLED_FAILURES_PER_ADDRESS,
                    SIGN_IN_WAIT_PER_ADDRESS_MAX,
                ),
            ),
        ];

        match self.throttle.begin_attempt(&keys, now_ms) {
            Ok(()) => Ok(attempt),
            Err(wait) => Err(SignInError::TooMany {
                retry_after_s: u32::try_from(wait.ms.div_ceil(1000)).unwrap_or(u32::MAX),
            }),
        }
    }

    /// Clears the failures of the account at this address, and subtracts the attempt from the
    /// address's failure count.
    pub fn succeeded(&mut self, attempt: &Attempt) {
        self.throttle.forget(&attempt.account);
        self.throttle.take_back(&attempt.address);
    }

    /// Stops counting an attempt as a failure, because its credential was never checked.
    pub fn cancel(&mut self, attempt: &Attempt) {
        self.throttle.take_back(&attempt.account);
        self.throttle.take_back(&attempt.address);
    }

    fn count(&mut self, group: FailureGroup) {
        let has_room = self.pending.len() < AUDIT_FAILURE_GROUPS_MAX;
        match self.pending.get_mut(&group) {
            Some(count) => *count += 1,
            None if has_room => {
                self.pending.insert(group, 1);
            }
            None => self.overflow_count += 1,
        }
    }

    /// Returns the audit entries that are due, at most once per [`AUDIT_FAILURES_EVERY`]. The entry
    /// without a group holds the overflow count.
    fn due_entries(&mut self, now_ms: u64) -> Vec<(Option<FailureGroup>, u64)> {
        let is_empty = self.pending.is_empty() && self.overflow_count == 0;
        let is_too_soon = self.last_audit_ms != 0
            && now_ms < self.last_audit_ms + time::millis(AUDIT_FAILURES_EVERY);
        if is_empty || is_too_soon {
            return Vec::new();
        }

        self.last_audit_ms = now_ms.max(1);
        let grouped = self
            .pending
            .iter()
            .map(|(group, count)| (Some(group.clone()), *count));
        grouped
            .chain((self.overflow_count > 0).then_some((None, self.overflow_count)))
            .collect()
    }

    /// Subtracts failures that the audit log has recorded.
    fn mark_recorded(&mut self, group: Option<&FailureGroup>, count: u64) {
        let Some(group) = group else {
            self.overflow_count = self.overflow_count.saturating_sub(count);
            return;
        };
        if let Some(remaining) = self.pending.get_mut(group) {
            *remaining = remaining.saturating_sub(count);
            if *remaining == 0 {
                self.pending.remove(group);
            }
        }
    }
}

/// The address and text of an audit entry.
fn describe(group: Option<&FailureGroup>, count: u64) -> (Option<IpAddr>, String) {
    match group {
        Some((account_or_method, from)) => (
            *from,
            format!("{count} failed to sign in {account_or_method}"),
        ),
        None => (
            None,
            format!("{count} failed to sign in as others or from other addresses"),
        ),
    }
}

/// The throttle's key for an address. An IPv6 /64 counts as one address, because it belongs to one
/// customer (RFC 6177).
fn network(from: Option<IpAddr>) -> [u8; 17] {
    let (kind, bits) = match from.map(|from| from.to_canonical()) {
        None => (0, 0),
        Some(IpAddr::V4(v4)) => (4, u128::from(v4.to_bits())),
        Some(IpAddr::V6(v6)) => (6, Ipv6Addr::to_bits(v6) >> 64),
    };

    let mut bytes = [kind; 17];
    for (target, byte) in bytes.iter_mut().skip(1).zip(bits.to_be_bytes()) {
        *target = byte;
    }
    bytes
}

impl Access {
    pub(super) fn attempt(
        &self,
        account: &str,
        from: Option<IpAddr>,
    ) -> Result<Attempt, SignInError> {
        self.guard.lock().begin(account, from, self.steady_ms())
    }

    /// Counts a failure and records it in the audit log, at once or within a minute.
    pub(super) async fn record_failure(&self, account: &str, from: Option<IpAddr>) {
        // A person may have typed a password into the name field, so the name is logged only if
        // such a user exists.
        let account_or_method = match account {
            claim::THROTTLED_AS => "with a claim code".to_owned(),
            link::THROTTLED_AS => "with a one-time link".to_owned(),
            super::sign_on::THROTTLED_AS => "with single sign-on".to_owned(),
            name if self.control.state().users.contains_key(name) => format!("as `{name}`"),
            _unknown => "as nobody of this cluster".to_owned(),
        };

        self.guard.lock().count((account_or_method, from));
        self.audit_failures().await;
    }

    /// Writes the pending failures to the audit log. If a write fails or is cancelled, it is
    /// retried in a minute.
    pub(crate) async fn audit_failures(&self) {
        let entries = self.guard.lock().due_entries(self.steady_ms());
        for (group, count) in entries {
            let (from, audit_text) = describe(group.as_ref(), count);
            match self
                .control
                .record_audit(&Caller::anonymous(from), AuditAction::Session, audit_text)
                .await
            {
                Ok(()) => self.guard.lock().mark_recorded(group.as_ref(), count),
                Err(error) => {
                    tracing::warn!(%error, "failed sign-ins could not be audited");
                    ringfort_runtime::worker::record_error(&error);
                }
            }
        }
    }

    fn steady_ms(&self) -> u64 {
        time::millis(time::mono().saturating_duration_since(self.cluster.started_at))
    }
}

/// Writes failed sign-ins to the audit log.
impl Worker for Access {
    const NAME: &str = "sign-ins";

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        self.audit_failures().await;
        Wake::After(AUDIT_CHECK_EVERY)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::{Guard, describe, network};

    fn ip(text: &str) -> Option<IpAddr> {
        Some(text.parse().unwrap())
    }

    /// Takes the due entries and marks them as recorded.
    fn record_due(guard: &mut Guard, now_ms: u64) -> Vec<String> {
        let mut lines = Vec::new();
        for (group, count) in guard.due_entries(now_ms) {
            guard.mark_recorded(group.as_ref(), count);
            lines.push(describe(group.as_ref(), count).1);
        }
        lines
    }

    #[test]
    fn an_ipv6_64_network_counts_as_one_address() {
        assert_eq!(network(ip("2001:db8::1")), network(ip("2001:db8::ffff:1")));
        assert_ne!(network(ip("2001:db8::1")), network(ip("2001:db8:0:1::1")));
        assert_eq!(network(ip("::ffff:10.0.0.1")), network(ip("10.0.0.1")));
        assert_ne!(network(ip("10.0.0.2")), network(ip("10.0.0.1")));
        assert_ne!(network(None), network(ip("0.0.0.0")));
    }

    #[test]
    fn throttling_is_per_address_and_per_account() {
        let mut guard = Guard::new(&[7; 32]);
        let mut allowed_attempts = 0;
        for _ in 0..1000 {
            if guard.begin("admin", ip("10.0.0.1"), 0).is_ok() {
                allowed_attempts += 1;
            }
        }
        assert_eq!(allowed_attempts, 6);
        assert!(guard.begin("admin", ip("10.0.0.2"), 0).is_ok());
        let allowed_for_other_accounts = (0..1000)
            .filter(|i| guard.begin(&format!("user {i}"), ip("10.0.0.1"), 0).is_ok())
            .count();
        assert_eq!(allowed_for_other_accounts, 21 - 6);
        assert!(guard.begin("someone", ip("10.0.0.1"), 0).is_err());
        assert!(guard.begin("someone", ip("10.0.0.2"), 0).is_ok());
    }

    #[test]
    fn many_failures_give_a_few_audit_entries_per_minute_that_count_them_all() {
        let mut guard = Guard::new(&[7; 32]);
        for round in 0..500_u32 {
            guard.count(("as `ann`".to_owned(), ip("10.0.0.1")));
            guard.count(("as nobody".to_owned(), Some(IpAddr::V4(round.into()))));
        }
        let lines = record_due(&mut guard, 5);
        assert_eq!(lines.len(), 9);
        let counted: u64 = lines
            .iter()
            .filter_map(|line| line.split(' ').next()?.parse::<u64>().ok())
            .sum();
        assert_eq!(counted, 1000);
        guard.count(("as `ann`".to_owned(), ip("10.0.0.1")));
        assert!(guard.due_entries(59_000).is_empty());
        assert_eq!(
            record_due(&mut guard, 60_005),
            ["1 failed to sign in as `ann`"]
        );
        assert!(guard.due_entries(600_000).is_empty());
    }

    #[test]
    fn failures_that_the_audit_did_not_record_are_due_again() {
        let mut guard = Guard::new(&[7; 32]);
        let ann = || ("as `ann`".to_owned(), ip("10.0.0.1"));
        for round in 0..20_u32 {
            guard.count(("as nobody".to_owned(), Some(IpAddr::V4(round.into()))));
            guard.count(ann());
        }
        let unrecorded_entries = guard.due_entries(5);
        assert_eq!(
            unrecorded_entries
                .iter()
                .map(|(_, count)| count)
                .sum::<u64>(),
            40
        );
        // Meanwhile another failure arrives, and one of the entries is recorded after all.
        guard.count(ann());
        guard.mark_recorded(Some(&ann()), 20);
        assert!(guard.due_entries(6).is_empty(), "not before its time");
        let due_again = guard.due_entries(60_005);
        assert_eq!(due_again.iter().map(|(_, count)| count).sum::<u64>(), 21);
        assert!(due_again.contains(&(Some(ann()), 1)), "{due_again:?}");
    }
}
