//! Limits each caller to a share of a node's resource pools (see [`Pool`]), so that one device
//! cannot starve the others.
//!
//! The size of a share depends on its owner:
//! - A device with an individual token gets a small share.
//! - A token with only `device:` scopes gets most of each pool, because a million devices may use
//!   that one token.
//! - A signed-in user of the app's web pages gets about as much as a device.
//! - A visitor (an anonymous caller of those pages) also gets a small share. All visitors together
//!   get a quarter of each pool.
//! - Other programs and console users are not limited, because an admin has given them wider
//!   rights.
//!
//! A share also has a write quota: the bytes that its owner may write per hour. The configuration
//! calls this quota `volume`. A device's quota and request rate are set by its fleet (a group of
//! devices with the same access rules).

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;

use crate::error::NodeError;
use crate::pool_sizes::{
    LARGE_BODY_BYTES_IN_FLIGHT_MAX, QUEUED_REQUESTS_MAX, REQUESTS_MAX,
    SMALL_BODY_BYTES_IN_FLIGHT_MAX, UPLOADS_MAX, downloads_max,
};
use crate::share_owner::ShareOwner;
use crate::telemetry::Gauge;
use ringfort_base::limits::{RESPONSE_BYTES_IN_FLIGHT_MAX, SMALL_BODY_BYTES_MAX};
use ringfort_base::size;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::access::fleet::{RateLimiter, WriteQuotaLimiter};

const MIB: usize = 1024 * 1024;
/// Bytes that a write takes on disk in addition to its key and value.
pub const WRITE_OVERHEAD_BYTES: usize = 256;
/// The maximum number of heavy writers whose shares are kept while idle. Other shares are dropped
/// once they are idle, which resets their write quota.
const HEAVY_WRITERS_MAX: usize = 16_384;
/// A caller is a heavy writer once it has used 1/N of its write quota, where N is this divisor.
const HEAVY_WRITER_DIVISOR: u64 = 64;
/// The bytes that all visitors together may write through one node in an hour.
const ALL_VISITORS_BYTES_PER_HOUR: u64 = 1 << 30;

/// The resources that a share limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    /// Requests that are arriving, queued or running.
    Requests,
    /// Long polls and streams.
    Waits,
    /// Watches (subscriptions to a bucket's changes). If several callers share a watch, only the
    /// caller that started it is charged.
    Watches,
    /// Bytes of request bodies of up to `SMALL_BODY_BYTES_MAX`.
    SmallBodies,
    /// Bytes of larger request bodies.
    LargeBodies,
    /// Bytes of large responses that the caller has not read yet.
    Responses,
    Downloads,
    Uploads,
    /// Queued or running calls to the deployed app. A call counts even after its client
    /// disconnects.
    AppCalls,
}

impl Pool {
    /// Returns the pool to charge for a request body that has `body_len` bytes so far.
    pub fn of_body(body_len: usize) -> Self {
        if body_len <= SMALL_BODY_BYTES_MAX {
            Self::SmallBodies
        } else {
            Self::LargeBodies
        }
    }

    fn describe_limit(self, limit: usize) -> String {
        match self {
            Self::Requests => format!("{limit} requests open"),
            Self::Waits => format!("{limit} watches and long polls open"),
            Self::Downloads => format!("{limit} downloads open"),
            Self::Uploads => format!("{limit} uploads open"),
            Self::AppCalls => format!("{limit} calls of the app open"),
            Self::Watches => format!("{limit} buckets watched"),
            Self::SmallBodies | Self::LargeBodies => {
                format!("{} MiB of bodies on their way", limit / MIB)
            }
            Self::Responses => format!("{} MiB of answers on their way", limit / MIB),
        }
    }
}

/// How much of each [`Pool`] one type of owner may use.
struct ShareLimits {
    requests: usize,
    /// Requests that may run at once.
    running_requests: usize,
    waits: usize,
    watches: usize,
    small_bodies: usize,
    large_bodies: usize,
    responses: usize,
    downloads: usize,
    uploads: usize,
    app_calls: usize,
}

impl ShareLimits {
    fn of_device(node_waits_max: usize) -> Self {
        // This is as many requests as one HTTP/2 connection can have open.
        let requests = 128;
        Self {
            requests,
            // With this limit, one device can occupy at most half of the node's slots for listing
            // keys.
            running_requests: 16,
            waits: (node_waits_max / 4).clamp(1, 64),
            // Each key pattern of a device may need its own watch.
            watches: 16,
            small_bodies: requests * SMALL_BODY_BYTES_MAX,
            large_bodies: LARGE_BODY_BYTES_IN_FLIGHT_MAX / 4,
            // This is enough for the largest batch response.
            responses: RESPONSE_BYTES_IN_FLIGHT_MAX / 4,
            // A typical download manager opens 16 parallel connections. The limit is twice that,
            // because a broken connection still counts until the node detects the break.
            downloads: 32,
            uploads: 8,
            app_calls: 16,
        }
    }

    /// A user gets more downloads and app calls than a device, because an HTTP/2 browser requests
    /// all images of a page at once, and does not retry a refused request.
    fn of_user(node_waits_max: usize) -> Self {
        let device = Self::of_device(node_waits_max);
        Self {
            downloads: device.requests,
            app_calls: device.requests,
            ..device
        }
    }

    /// Like a user's limits, but some are lower, so that one IP address cannot use up the combined
    /// share of all visitors.
    fn of_visitor(node_waits_max: usize) -> Self {
        Self {
            large_bodies: 4 * MIB,
            responses: 4 * MIB,
            ..Self::of_user(node_waits_max / 4)
        }
    }

    fn of_all_visitors(connections_max: usize, node_waits_max: usize) -> Self {
        Self {
            requests: REQUESTS_MAX.min(connections_max.div_ceil(4)),
            // This value is unused. Visitors need no combined limit on running requests, because a
            // visitor's request stops counting as running once its app call is queued.
            running_requests: 0,
            waits: node_waits_max.div_ceil(4),
            watches: 16,
            small_bodies: SMALL_BODY_BYTES_IN_FLIGHT_MAX / 4,
            large_bodies: LARGE_BODY_BYTES_IN_FLIGHT_MAX / 4,
            responses: RESPONSE_BYTES_IN_FLIGHT_MAX / 4,
            downloads: downloads_max(connections_max).div_ceil(4),
            uploads: UPLOADS_MAX / 4,
            app_calls: 1024,
        }
    }

    fn of_token(connections_max: usize, node_waits_max: usize) -> Self {
        let seven_eighths = |total: usize| total - total / 8;
        Self {
            requests: seven_eighths(connections_max).max(QUEUED_REQUESTS_MAX),
            running_requests: seven_eighths(REQUESTS_MAX),
            waits: seven_eighths(node_waits_max),
            // The node allows 64 watches in total. This limit leaves room for the 16 that the node
            // may need to track which devices are online.
            watches: 40,
            small_bodies: seven_eighths(SMALL_BODY_BYTES_IN_FLIGHT_MAX),
            large_bodies: seven_eighths(LARGE_BODY_BYTES_IN_FLIGHT_MAX),
            responses: seven_eighths(RESPONSE_BYTES_IN_FLIGHT_MAX),
            downloads: seven_eighths(downloads_max(connections_max)),
            uploads: seven_eighths(UPLOADS_MAX),
            // A token with only `device:` scopes cannot call the app.
            app_calls: 0,
        }
    }

    fn limit_of(&self, pool: Pool) -> usize {
        match pool {
            Pool::Requests => self.requests,
            Pool::Waits => self.waits,
            Pool::Watches => self.watches,
            Pool::SmallBodies => self.small_bodies,
            Pool::LargeBodies => self.large_bodies,
            Pool::Responses => self.responses,
            Pool::Downloads => self.downloads,
            Pool::Uploads => self.uploads,
            Pool::AppCalls => self.app_calls,
        }
    }
}

/// The shares that are in use at this node.
pub struct Shares {
    table: Arc<ShareTable>,
    /// Keeps the shares of heavy writers alive between their requests. See [`HEAVY_WRITERS_MAX`].
    heavy_writers: Arc<OnceLock<Cache<ShareOwner, Arc<Share>>>>,
}

struct ShareTable {
    device_limits: ShareLimits,
    token_limits: ShareLimits,
    user_limits: ShareLimits,
    visitor_limits: ShareLimits,
    all_visitors_limits: ShareLimits,
    by_owner: Mutex<BTreeMap<ShareOwner, Weak<Share>>>,
    refusal_count: AtomicU64,
}

impl Shares {
    pub(crate) fn new(connections_max: usize, node_waits_max: usize) -> Self {
        let table = ShareTable {
            device_limits: ShareLimits::of_device(node_waits_max),
            token_limits: ShareLimits::of_token(connections_max, node_waits_max),
            user_limits: ShareLimits::of_user(node_waits_max),
            visitor_limits: ShareLimits::of_visitor(node_waits_max),
            all_visitors_limits: ShareLimits::of_all_visitors(connections_max, node_waits_max),
            by_owner: Mutex::default(),
            refusal_count: AtomicU64::new(0),
        };
        Self {
            table: Arc::new(table),
            heavy_writers: Arc::default(),
        }
    }

    /// Returns the owner's share, and creates it if none is in use.
    pub fn get_or_create(&self, owner: ShareOwner) -> Arc<Share> {
        // Get the parent before locking the table, because the recursive call takes the same lock.
        let parent = matches!(owner, ShareOwner::Visitor(_))
            .then(|| self.get_or_create(ShareOwner::AllVisitors));
        if let Some(parent) = &parent {
            parent.set_write_quota(ALL_VISITORS_BYTES_PER_HOUR);
        }

        let mut by_owner = self.table.by_owner.lock();
        if let Some(share) = by_owner.get(&owner).and_then(Weak::upgrade) {
            return share;
        }

        let share = Arc::new(Share {
            owner,
            parent,
            table: Arc::clone(&self.table),
            heavy_writers: Arc::downgrade(&self.heavy_writers),
            usage: PoolUsage::default(),
            request_slots: Arc::new(Semaphore::new(self.table.limits(owner).running_requests)),
            limiters: Mutex::default(),
        });
        by_owner.insert(owner, Arc::downgrade(&share));
        share
    }

    /// Finds the share of a device, user or visitor by its [`Share::owner_id`]. Returns `None` if
    /// that share is not in use.
    pub fn find_client_share(&self, owner_id: u64) -> Option<Arc<Share>> {
        let owner_number = owner_id.checked_sub(1)?;
        let by_owner = self.table.by_owner.lock();
        [ShareOwner::Device, ShareOwner::User, ShareOwner::Visitor]
            .iter()
            .find_map(|to_owner| by_owner.get(&to_owner(owner_number)))?
            .upgrade()
    }

    pub fn refusals_gauge(&self) -> Gauge {
        Gauge {
            name: "ringfort_share_refusals_total",
            help: "Requests that were refused because one device or device token had used up its share.",
            value: self.table.refusal_count.load(Ordering::Relaxed),
        }
    }
}

impl ShareTable {
    fn limits(&self, owner: ShareOwner) -> &ShareLimits {
        match owner {
            ShareOwner::Device(_) => &self.device_limits,
            ShareOwner::User(_) => &self.user_limits,
            ShareOwner::Visitor(_) => &self.visitor_limits,
            ShareOwner::AllVisitors => &self.all_visitors_limits,
            ShareOwner::Token(_) => &self.token_limits,
        }
    }
}

/// The resources that one owner uses at this node. The share exists as long as a caller, a
/// [`SharePermit`] or the cache of heavy writers refers to it.
pub struct Share {
    owner: ShareOwner,
    /// For a visitor, the combined share of all visitors. Every charge to this share is also
    /// charged to the parent.
    parent: Option<Arc<Self>>,
    table: Arc<ShareTable>,
    heavy_writers: Weak<OnceLock<Cache<ShareOwner, Arc<Share>>>>,
    usage: PoolUsage,
    /// Limits the owner's running requests. Excess requests wait on this semaphore, so they stay
    /// out of the node's common queue.
    pub(crate) request_slots: Arc<Semaphore>,
    limiters: Mutex<RateLimiters>,
}

#[derive(Default)]
struct PoolUsage {
    requests: AtomicUsize,
    waits: AtomicUsize,
    watches: AtomicUsize,
    small_bodies: AtomicUsize,
    large_bodies: AtomicUsize,
    responses: AtomicUsize,
    downloads: AtomicUsize,
    uploads: AtomicUsize,
    app_calls: AtomicUsize,
}

/// The owner's request rate limiter and write quota limiter, with the limits that applied to the
/// owner's latest request.
#[derive(Default)]
struct RateLimiters {
    requests_per_s: u32,
    request_rate: RateLimiter,
    /// The write quota. 0 means no limit.
    bytes_per_hour: u64,
    write_quota: WriteQuotaLimiter,
}

impl Share {
    /// Whether this share belongs to a single client. A token's share may serve many.
    pub fn is_single_client(&self) -> bool {
        matches!(
            self.owner,
            ShareOwner::Device(_) | ShareOwner::User(_) | ShareOwner::Visitor(_)
        )
    }

    pub fn is_visitor(&self) -> bool {
        matches!(self.owner, ShareOwner::Visitor(_))
    }

    /// Returns a non-zero id of the owner. In large tables it takes less memory than a
    /// [`ShareOwner`].
    pub fn owner_id(&self) -> NonZeroU64 {
        NonZeroU64::MIN.saturating_add(match self.owner {
            ShareOwner::Device(number)
            | ShareOwner::Token(number)
            | ShareOwner::User(number)
            | ShareOwner::Visitor(number) => number,
            ShareOwner::AllVisitors => 0,
        })
    }

    fn usage(&self, pool: Pool) -> &AtomicUsize {
        match pool {
            Pool::Requests => &self.usage.requests,
            Pool::Waits => &self.usage.waits,
            Pool::Watches => &self.usage.watches,
            Pool::SmallBodies => &self.usage.small_bodies,
            Pool::LargeBodies => &self.usage.large_bodies,
            Pool::Responses => &self.usage.responses,
            Pool::Downloads => &self.usage.downloads,
            Pool::Uploads => &self.usage.uploads,
            Pool::AppCalls => &self.usage.app_calls,
        }
    }

    fn try_acquire(&self, pool: Pool, amount: usize) -> Result<(), NodeError> {
        let limit = self.table.limits(self.owner).limit_of(pool);
        let add_if_within_limit = |usage: usize| {
            let sum = usage + amount;
            (sum <= limit).then_some(sum)
        };

        let usage = self.usage(pool);
        match usage.try_update(Ordering::Relaxed, Ordering::Relaxed, add_if_within_limit) {
            Ok(_) => Ok(()),
            Err(_) => Err(self.refusal_error(&pool.describe_limit(limit))),
        }
    }

    fn release(&self, pool: Pool, amount: usize) {
        self.usage(pool).fetch_sub(amount, Ordering::Relaxed);
    }

    /// Takes an amount from a pool, or fails if that would exceed the limit.
    pub fn take(self: &Arc<Self>, pool: Pool, amount: usize) -> Result<SharePermit, NodeError> {
        let mut permit = self.overdraw(pool, 0);
        permit.grow(amount)?;
        Ok(permit)
    }

    /// Takes an amount from a pool, even if that exceeds the limit. Use this when it is too late to
    /// refuse the work. The excess counts against later requests.
    #[must_use]
    pub fn overdraw(self: &Arc<Self>, pool: Pool, amount: usize) -> SharePermit {
        self.usage(pool).fetch_add(amount, Ordering::Relaxed);
        if let Some(parent) = &self.parent {
            parent.usage(pool).fetch_add(amount, Ordering::Relaxed);
        }
        SharePermit {
            share: Arc::clone(self),
            pool,
            amount,
        }
    }

    pub fn count_refusal(&self) {
        self.table.refusal_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a refusal and returns its error. `usage` describes what the owner already holds.
    pub fn refusal_error(&self, usage: &str) -> NodeError {
        self.count_refusal();
        NodeError::ShareUsedUp {
            owner: self.owner,
            usage: usage.to_owned(),
        }
    }

    /// Counts a refusal and returns the error for a request that timed out on `request_slots`.
    pub(crate) fn queue_timeout_error(&self) -> NodeError {
        self.refusal_error(&format!(
            "{} requests at work",
            self.table.limits(self.owner).running_requests
        ))
    }

    /// Stores the owner's current rate limit and write quota, and counts one request against the
    /// rate limit. If the rate is exceeded, the error holds the seconds to wait.
    pub fn admit_request(&self, requests_per_s: u32, bytes_per_hour: u64) -> Result<(), u64> {
        let mut limiters = self.limiters.lock();

        if std::mem::replace(&mut limiters.requests_per_s, requests_per_s) != requests_per_s {
            limiters.request_rate = RateLimiter::default();
        }
        limiters.bytes_per_hour = bytes_per_hour;

        limiters.request_rate.admit(1, requests_per_s, now_us())
    }

    /// Sets the write quota of an owner that has no fleet, such as a token. 0 means no limit.
    pub fn set_write_quota(&self, bytes_per_hour: u64) {
        self.limiters.lock().bytes_per_hour = bytes_per_hour;
    }

    /// Counts each operation of a batch as one request against the rate limit. The batch was
    /// already counted as one request on admission, so that charge is refunded first. Fails like
    /// [`Self::admit_request`].
    pub fn admit_operations(&self, operation_count: usize) -> Result<(), u64> {
        let mut limiters = self.limiters.lock();
        let rate = limiters.requests_per_s;
        limiters.request_rate.refund(rate);
        limiters
            .request_rate
            .admit(operation_count.max(1) as u64, rate, now_us())
    }

    /// Fails if the write quota is used up. This lets the node refuse a write before the client
    /// sends the body.
    pub fn check_write_quota(self: &Arc<Self>) -> Result<(), NodeError> {
        self.charge_quota(0)
    }

    /// Checks that a file of `bytes` bytes fits the remaining write quota, but charges nothing.
    /// Without this check, an oversized upload would use up the quota and then fail anyway.
    ///
    /// If the file will fit later, the error holds the time to wait.
    pub fn check_fits_quota(&self, bytes: u64) -> Result<(), NodeError> {
        let bytes_per_hour = self.limiters.lock().bytes_per_hour;
        let quota_limiter = self.limiters.lock().write_quota;

        if bytes_per_hour == 0 {
            return Ok(());
        }

        if bytes <= bytes_per_hour {
            return quota_limiter
                .check_fits(bytes, bytes_per_hour, MonotonicTime::now().as_millis())
                .map_err(|wait_s| self.write_quota_error(bytes_per_hour, wait_s));
        }

        let quota_text = size::describe_limit(bytes_per_hour);
        Err(NodeError::OutOfRange {
            field: "volume",
            reason: format!(
                "the file is larger than the {quota_text} that this caller may write in an hour"
            ),
        })
    }

    /// Charges a write to the write quota. `bytes` is the size of its key and value.
    pub fn admit_write(self: &Arc<Self>, bytes: usize) -> Result<(), NodeError> {
        self.charge_quota((bytes + WRITE_OVERHEAD_BYTES) as u64)
    }

    /// Charges `bytes` to the write quota, without adding `WRITE_OVERHEAD_BYTES`. Use it for the
    /// further bytes of a write that is already admitted. Fails if the quota is used up.
    pub fn charge_quota(self: &Arc<Self>, bytes: u64) -> Result<(), NodeError> {
        let mut limiters = self.limiters.lock();
        let bytes_per_hour = limiters.bytes_per_hour;
        if bytes_per_hour == 0 {
            return Ok(());
        }

        let admission =
            limiters
                .write_quota
                .admit(bytes, bytes_per_hour, MonotonicTime::now().as_millis());
        drop(limiters);

        self.retain_if_heavy_writer();
        admission.map_err(|wait_s| self.write_quota_error(bytes_per_hour, wait_s))?;

        match &self.parent {
            Some(parent) => parent.charge_quota(bytes),
            None => Ok(()),
        }
    }

    /// Charges bytes that are already written, even if they exceed the write quota. Returns the
    /// seconds until the quota admits writes again.
    pub fn overdraw_quota(self: &Arc<Self>, bytes: u64) -> u64 {
        let mut limiters = self.limiters.lock();
        let bytes_per_hour = limiters.bytes_per_hour;
        if bytes_per_hour == 0 {
            return 0;
        }

        let now_ms = MonotonicTime::now().as_millis();
        limiters
            .write_quota
            .charge_after_write(bytes, bytes_per_hour, now_ms);
        let wait_s = limiters
            .write_quota
            .admit(0, bytes_per_hour, now_ms)
            .err()
            .unwrap_or(0);
        drop(limiters);

        self.retain_if_heavy_writer();
        match &self.parent {
            Some(parent) => wait_s.max(parent.overdraw_quota(bytes)),
            None => wait_s,
        }
    }

    fn retain_if_heavy_writer(self: &Arc<Self>) {
        let limiters = self.limiters.lock();
        let is_heavy =
            limiters.write_quota.counted_bytes() >= limiters.bytes_per_hour / HEAVY_WRITER_DIVISOR;
        drop(limiters);

        if is_heavy && let Some(heavy_writers) = self.heavy_writers.upgrade() {
            let heavy_writers = heavy_writers.get_or_init(|| Cache::new(HEAVY_WRITERS_MAX));
            if heavy_writers.get(&self.owner).is_none() {
                heavy_writers.insert(self.owner, Arc::clone(self));
            }
        }
    }

    fn write_quota_error(&self, bytes_per_hour: u64, wait_s: u64) -> NodeError {
        self.count_refusal();
        NodeError::WriteQuotaUsedUp {
            owner: self.owner,
            volume: size::describe_limit(bytes_per_hour),
            wait_s,
        }
    }
}

fn now_us() -> u64 {
    MonotonicTime::now().as_millis() * 1000
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut by_owner = self.table.by_owner.lock();
        // Remove the entry only if it is dead. A new request may already have replaced it with a
        // new share for the same owner.
        if by_owner
            .get(&self.owner)
            .is_some_and(|share| share.strong_count() == 0)
        {
            by_owner.remove(&self.owner);
        }
    }
}

impl fmt::Debug for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.owner.fmt(f)
    }
}

impl PartialEq for Share {
    fn eq(&self, other: &Self) -> bool {
        self.owner == other.owner
    }
}

impl Eq for Share {}

/// An amount taken from a share, released when dropped.
pub struct SharePermit {
    share: Arc<Share>,
    pool: Pool,
    amount: usize,
}

impl SharePermit {
    /// Takes `extra_amount` from the share and from its parent, if any. Fails without a change if
    /// either would exceed its limit.
    pub fn grow(&mut self, extra_amount: usize) -> Result<(), NodeError> {
        let Self {
            share,
            pool,
            amount,
        } = self;

        share.try_acquire(*pool, extra_amount)?;
        if let Some(parent) = &share.parent
            && let Err(error) = parent.try_acquire(*pool, extra_amount)
        {
            share.release(*pool, extra_amount);
            return Err(error);
        }

        *amount += extra_amount;
        Ok(())
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        self.share.release(self.pool, self.amount);
        if let Some(parent) = &self.share.parent {
            parent.release(self.pool, self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MIB, Pool, Shares};
    use crate::share_owner::{ShareOwner, is_visitor_id};

    #[test]
    fn each_owner_has_its_own_limit_and_unused_shares_are_dropped() {
        let shares = Shares::new(1000, 800);
        let take_wait = |owner| shares.get_or_create(owner).take(Pool::Waits, 1).ok();
        for (owner, limit) in [
            (ShareOwner::device("meters", "a"), 64),
            (ShareOwner::Token(1), 700),
        ] {
            let mut permits: Vec<_> = std::iter::from_fn(|| take_wait(owner)).collect();
            assert_eq!(permits.len(), limit);
            assert!(take_wait(ShareOwner::device("meters", "b")).is_some());
            assert!(take_wait(ShareOwner::Token(2)).is_some());
            permits.pop();
            assert!(take_wait(owner).is_some());
        }
        assert_eq!(shares.refusals_gauge().value, 2);
        assert!(shares.table.by_owner.lock().is_empty());
    }

    #[test]
    fn all_visitors_together_get_a_quarter_of_a_pool() {
        let shares = Shares::new(1000, 800);
        let visitor_share =
            |address: String| shares.get_or_create(ShareOwner::visitor(address.parse().unwrap()));
        let count_admitted_waits = |address: fn(u16) -> String| {
            Vec::from_iter(
                (0..500)
                    .filter_map(|number| visitor_share(address(number)).take(Pool::Waits, 1).ok()),
            )
            .len()
        };

        assert_eq!(
            count_admitted_waits(|number| format!("2001:db8::{number}")),
            50
        );
        assert_eq!(
            count_admitted_waits(|number| format!("2001:db8:{number}::1")),
            200
        );
        assert!(is_visitor_id(
            visitor_share("192.0.2.1".to_owned()).owner_id().get()
        ));
        assert!(shares.table.by_owner.lock().is_empty());
    }

    #[test]
    fn exceeding_the_write_quota_blocks_writes_for_up_to_an_hour() {
        let shares = Shares::new(1000, 800);
        let share = shares.get_or_create(ShareOwner::device("meters", "a"));
        share.admit_request(100, 4 * MIB as u64).unwrap();

        let wait_minutes = [5, 1, 100].map(|mib| {
            shares
                .find_client_share(share.owner_id().get())
                .unwrap()
                .overdraw_quota(mib * MIB as u64);
            let Err(super::NodeError::WriteQuotaUsedUp { wait_s, .. }) = share.check_write_quota()
            else {
                panic!("admitted")
            };
            (wait_s + 30) / 60
        });
        assert_eq!(wait_minutes, [15, 30, 60]);
    }

    #[test]
    fn an_idle_period_does_not_reset_the_write_quota() {
        let shares = Shares::new(1000, 800);
        let write = || {
            let share = shares.get_or_create(ShareOwner::device("meters", "a"));
            share.admit_request(100, MIB as u64).unwrap();
            share.admit_write(2 * MIB).is_ok()
        };
        assert_eq!([write(), write()], [true, false]);
    }
}
