//! Limits each caller to a share of a node's pools, so that one device cannot starve the others.
//!
//! A device of a fleet gets a small share. A token with only `device:` scopes may stand for a
//! million devices, so it gets most of each pool, and leaves the rest to other callers. Programs
//! and users of the console are not limited, because an admin has trusted them with more. A user or
//! a visitor of the app's pages counts as a device, and all visitors together get a quarter of each
//! pool.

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
    BODY_BYTES_IN_FLIGHT_MAX, REQUESTS_MAX, REQUESTS_WAITING_MAX, SMALL_BODY_BYTES_IN_FLIGHT_MAX,
    UPLOADS_MAX, downloads_max,
};
use crate::share_owner::Owner;
use crate::telemetry::Gauge;
use ringfort_base::limits::{ANSWER_BYTES_IN_FLIGHT_MAX, SMALL_BYTES};
use ringfort_base::size;
use ringfort_base::time::SteadyTime;
use ringfort_proto::access::fleet::{Pace, Volume};

const MIB: usize = 1024 * 1024;
/// Bytes that a write takes on disk in addition to its key and value.
pub const WRITE_WEIGHT: usize = 256;
/// How many heavy writers are remembered. Their shares outlive idle periods, or a pause would reset
/// their volume.
const WRITERS_MAX: usize = 16_384;
/// A caller is a heavy writer once it has used its volume divided by this number.
const HEAVY_WRITER_DIVISOR: u64 = 64;
/// The bytes that all visitors together may write through one node in an hour.
const ALL_VISITORS_VOLUME: u64 = 1 << 30;

/// The resources that a share limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    /// Requests that are arriving, queued or running.
    Requests,
    /// Long polls and streams.
    Waits,
    /// Bucket watches that the caller has started.
    Watches,
    /// The first bytes of each body.
    SmallBodies,
    Bodies,
    /// Bytes of large responses that the caller has not read yet.
    Answers,
    Downloads,
    Uploads,
    /// Calls of the app that wait or run, also after their client has left.
    AppCalls,
}

impl Pool {
    /// The pool for the bytes of a body that has reached this length.
    pub fn of_body(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES {
            Self::SmallBodies
        } else {
            Self::Bodies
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
            Self::SmallBodies | Self::Bodies => {
                format!("{} MiB of bodies on their way", limit / MIB)
            }
            Self::Answers => format!("{} MiB of answers on their way", limit / MIB),
        }
    }
}

/// The size of each [`Pool`] in one type of share.
struct ShareLimits {
    requests: usize,
    running: usize,
    waits: usize,
    watches: usize,
    small_bodies: usize,
    bodies: usize,
    answers: usize,
    downloads: usize,
    uploads: usize,
    app_calls: usize,
}

impl ShareLimits {
    fn of_device(node_waits_max: usize) -> Self {
        // As many as one HTTP/2 connection can have open.
        let requests = 128;
        Self {
            requests,
            // One device can take at most half of the list permits.
            running: 16,
            waits: (node_waits_max / 4).clamp(1, 64),
            // Each pattern may need its own watch.
            watches: 16,
            small_bodies: requests * SMALL_BYTES,
            bodies: BODY_BYTES_IN_FLIGHT_MAX / 4,
            // The largest batch response fits.
            answers: ANSWER_BYTES_IN_FLIGHT_MAX / 4,
            // Twice the connections that a download manager opens, because a broken one lingers.
            downloads: 32,
            uploads: 8,
            app_calls: 16,
        }
    }

    /// Over HTTP/2, a browser requests all images of a page at once, and retries none.
    fn of_user(node_waits_max: usize) -> Self {
        let device = Self::of_device(node_waits_max);
        Self {
            downloads: device.requests,
            app_calls: device.requests,
            ..device
        }
    }

    /// A user's limits, except those with which one address could use up the share of all visitors.
    fn of_visitor(node_waits_max: usize) -> Self {
        Self {
            bodies: 4 * MIB,
            answers: 4 * MIB,
            ..Self::of_user(node_waits_max / 4)
        }
    }

    fn of_all_visitors(connections: usize, node_waits_max: usize) -> Self {
        Self {
            requests: REQUESTS_MAX.min(connections.div_ceil(4)),
            // This limit is unused, because a call releases its slot as soon as it is queued.
            running: 0,
            waits: node_waits_max.div_ceil(4),
            watches: 16,
            small_bodies: SMALL_BODY_BYTES_IN_FLIGHT_MAX / 4,
            bodies: BODY_BYTES_IN_FLIGHT_MAX / 4,
            answers: ANSWER_BYTES_IN_FLIGHT_MAX / 4,
            downloads: downloads_max(connections).div_ceil(4),
            uploads: UPLOADS_MAX / 4,
            app_calls: 1024,
        }
    }

    fn of_token(connections: usize, node_waits_max: usize) -> Self {
        let most = |all: usize| all - all / 8;
        Self {
            requests: most(connections).max(REQUESTS_WAITING_MAX),
            running: most(REQUESTS_MAX),
            waits: most(node_waits_max),
            // The node allows 64 watches, of which presence may need 16.
            watches: 40,
            small_bodies: most(SMALL_BODY_BYTES_IN_FLIGHT_MAX),
            bodies: most(BODY_BYTES_IN_FLIGHT_MAX),
            answers: most(ANSWER_BYTES_IN_FLIGHT_MAX),
            downloads: most(downloads_max(connections)),
            uploads: most(UPLOADS_MAX),
            // The app admits no device token.
            app_calls: 0,
        }
    }

    fn of(&self, pool: Pool) -> usize {
        match pool {
            Pool::Requests => self.requests,
            Pool::Waits => self.waits,
            Pool::Watches => self.watches,
            Pool::SmallBodies => self.small_bodies,
            Pool::Bodies => self.bodies,
            Pool::Answers => self.answers,
            Pool::Downloads => self.downloads,
            Pool::Uploads => self.uploads,
            Pool::AppCalls => self.app_calls,
        }
    }
}

/// The shares that are in use at this node.
pub struct Shares {
    table: Arc<ShareTable>,
    /// Keeps the shares of heavy writers alive between their requests. See [`WRITERS_MAX`].
    writers: Arc<OnceLock<Cache<Owner, Arc<Share>>>>,
}

struct ShareTable {
    of_device: ShareLimits,
    of_token: ShareLimits,
    of_user: ShareLimits,
    of_visitor: ShareLimits,
    of_all_visitors: ShareLimits,
    by_owner: Mutex<BTreeMap<Owner, Weak<Share>>>,
    refusals: AtomicU64,
}

impl Shares {
    pub(crate) fn new(connections: usize, waits: usize) -> Self {
        let table = ShareTable {
            of_device: ShareLimits::of_device(waits),
            of_token: ShareLimits::of_token(connections, waits),
            of_user: ShareLimits::of_user(waits),
            of_visitor: ShareLimits::of_visitor(waits),
            of_all_visitors: ShareLimits::of_all_visitors(connections, waits),
            by_owner: Mutex::default(),
            refusals: AtomicU64::new(0),
        };
        Self {
            table: Arc::new(table),
            writers: Arc::default(),
        }
    }

    /// Returns the owner's share, and creates it if none is in use.
    pub fn of(&self, owner: Owner) -> Arc<Share> {
        // The recursive call locks the table too, so it must come before the lock below.
        let group = matches!(owner, Owner::Visitor(_)).then(|| self.of(Owner::AllVisitors));
        if let Some(group) = &group {
            group.set_volume(ALL_VISITORS_VOLUME);
        }

        let mut by_owner = self.table.by_owner.lock();
        if let Some(share) = by_owner.get(&owner).and_then(Weak::upgrade) {
            return share;
        }

        let share = Arc::new(Share {
            owner,
            group,
            table: Arc::clone(&self.table),
            writers: Arc::downgrade(&self.writers),
            held: PoolUsage::default(),
            running: Arc::new(Semaphore::new(self.table.limits(owner).running)),
            rates: Mutex::default(),
        });
        by_owner.insert(owner, Arc::downgrade(&share));
        share
    }

    /// Finds a device by its [`Share::number`]. Returns `None` if it has not used this node lately.
    pub fn of_active_device(&self, number: u64) -> Option<Arc<Share>> {
        let number = number.checked_sub(1)?;
        let by_owner = self.table.by_owner.lock();
        [Owner::Device, Owner::User, Owner::Visitor]
            .iter()
            .find_map(|owner| by_owner.get(&owner(number)))?
            .upgrade()
    }

    pub fn gauge(&self) -> Gauge {
        Gauge {
            name: "ringfort_share_refusals_total",
            help: "Requests that were refused because one device or device token had used up its share.",
            value: self.table.refusals.load(Ordering::Relaxed),
        }
    }
}

impl ShareTable {
    fn limits(&self, owner: Owner) -> &ShareLimits {
        match owner {
            Owner::Device(_) => &self.of_device,
            Owner::User(_) => &self.of_user,
            Owner::Visitor(_) => &self.of_visitor,
            Owner::AllVisitors => &self.of_all_visitors,
            Owner::Token(_) => &self.of_token,
        }
    }
}

/// What one owner holds at this node. It lasts as long as a caller or a [`Part`] refers to it.
pub struct Share {
    owner: Owner,
    /// For a visitor, the share of all visitors, which is charged together with this one.
    group: Option<Arc<Self>>,
    table: Arc<ShareTable>,
    writers: Weak<OnceLock<Cache<Owner, Arc<Share>>>>,
    held: PoolUsage,
    /// Further requests of this owner wait here, and not in the common queue.
    pub(crate) running: Arc<Semaphore>,
    rates: Mutex<Rates>,
}

#[derive(Default)]
struct PoolUsage {
    requests: AtomicUsize,
    waits: AtomicUsize,
    watches: AtomicUsize,
    small_bodies: AtomicUsize,
    bodies: AtomicUsize,
    answers: AtomicUsize,
    downloads: AtomicUsize,
    uploads: AtomicUsize,
    app_calls: AtomicUsize,
}

/// The owner's rate state, with the limits that applied to its latest request.
#[derive(Default)]
struct Rates {
    requests_per_s: u32,
    pace: Pace,
    /// 0 is no limit.
    bytes_per_hour: u64,
    volume: Volume,
}

impl Share {
    /// Whether this share belongs to a single client. A token's share may serve many.
    pub fn is_of_device(&self) -> bool {
        matches!(
            self.owner,
            Owner::Device(_) | Owner::User(_) | Owner::Visitor(_)
        )
    }

    pub fn is_of_visitor(&self) -> bool {
        matches!(self.owner, Owner::Visitor(_))
    }

    /// A compact id of the owner, for large tables.
    pub fn number(&self) -> NonZeroU64 {
        NonZeroU64::MIN.saturating_add(match self.owner {
            Owner::Device(number)
            | Owner::Token(number)
            | Owner::User(number)
            | Owner::Visitor(number) => number,
            Owner::AllVisitors => 0,
        })
    }

    fn held(&self, pool: Pool) -> &AtomicUsize {
        match pool {
            Pool::Requests => &self.held.requests,
            Pool::Waits => &self.held.waits,
            Pool::Watches => &self.held.watches,
            Pool::SmallBodies => &self.held.small_bodies,
            Pool::Bodies => &self.held.bodies,
            Pool::Answers => &self.held.answers,
            Pool::Downloads => &self.held.downloads,
            Pool::Uploads => &self.held.uploads,
            Pool::AppCalls => &self.held.app_calls,
        }
    }

    fn try_hold(&self, pool: Pool, amount: usize) -> Result<(), NodeError> {
        let limit = self.table.limits(self.owner).of(pool);
        let add_within_limit = |held: usize| {
            let sum = held + amount;
            (sum <= limit).then_some(sum)
        };

        let held = self.held(pool);
        match held.try_update(Ordering::Relaxed, Ordering::Relaxed, add_within_limit) {
            Ok(_) => Ok(()),
            Err(_) => Err(self.refuse(&pool.describe_limit(limit))),
        }
    }

    fn release(&self, pool: Pool, amount: usize) {
        self.held(pool).fetch_sub(amount, Ordering::Relaxed);
    }

    /// Takes an amount from a pool, or fails if that would exceed the limit.
    pub fn take(self: &Arc<Self>, pool: Pool, amount: usize) -> Result<Part, NodeError> {
        let mut permit = self.overdraw(pool, 0);
        permit.grow(amount)?;
        Ok(permit)
    }

    /// Takes an amount that can no longer be refused, even beyond the limit. It counts against
    /// later requests.
    #[must_use]
    pub fn overdraw(self: &Arc<Self>, pool: Pool, amount: usize) -> Part {
        self.held(pool).fetch_add(amount, Ordering::Relaxed);
        if let Some(group) = &self.group {
            group.held(pool).fetch_add(amount, Ordering::Relaxed);
        }
        Part {
            share: Arc::clone(self),
            pool,
            amount,
        }
    }

    pub fn count_refusal(&self) {
        self.table.refusals.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a refusal and returns its error. `has` describes what the owner already holds.
    pub fn refuse(&self, has: &str) -> NodeError {
        self.count_refusal();
        NodeError::ShareUsedUp {
            owner: self.owner,
            has: has.to_owned(),
        }
    }

    pub(crate) fn refuse_queued_request(&self) -> NodeError {
        self.refuse(&format!(
            "{} requests at work",
            self.table.limits(self.owner).running
        ))
    }

    /// Counts one request of a device under its fleet's current limits. The error is the number of
    /// seconds until the device is within its rate again.
    pub fn admit_request(&self, requests_per_s: u32, bytes_per_hour: u64) -> Result<(), u64> {
        let mut rates = self.rates.lock();

        if std::mem::replace(&mut rates.requests_per_s, requests_per_s) != requests_per_s {
            rates.pace = Pace::default();
        }
        rates.bytes_per_hour = bytes_per_hour;

        rates.pace.admit(1, requests_per_s, now_us())
    }

    /// Sets the volume of a token, which has no fleet to set it. 0 is no limit.
    pub fn set_volume(&self, bytes_per_hour: u64) {
        self.rates.lock().bytes_per_hour = bytes_per_hour;
    }

    /// Counts an admitted request as this many operations instead of one. Fails like
    /// [`Self::admit_request`].
    pub fn admit_operations(&self, operations: usize) -> Result<(), u64> {
        let mut rates = self.rates.lock();
        let rate = rates.requests_per_s;
        rates.pace.refund(rate);
        rates.pace.admit(operations.max(1) as u64, rate, now_us())
    }

    /// Refuses a write early if the volume is used up, so that its body is not sent in vain.
    pub fn check_volume(self: &Arc<Self>) -> Result<(), NodeError> {
        self.use_volume(0)
    }

    /// Refuses a file that exceeds the remaining volume, before its upload uses that up. The error
    /// has the time until the whole file fits. This check charges nothing.
    pub fn check_fits_volume(&self, bytes: u64) -> Result<(), NodeError> {
        let per_hour = self.rates.lock().bytes_per_hour;
        let used = self.rates.lock().volume;

        if per_hour == 0 {
            return Ok(());
        }

        if bytes <= per_hour {
            return used
                .check_fits(bytes, per_hour, SteadyTime::now().as_millis())
                .map_err(|wait_s| self.refuse_volume(per_hour, wait_s));
        }

        let volume = size::describe_limit(per_hour);
        Err(NodeError::OutOfRange {
            field: "volume",
            reason: format!(
                "the file is larger than the {volume} that this caller may write in an hour"
            ),
        })
    }

    /// Counts a write against the volume. `bytes` is the size of its key and value.
    pub fn admit_write(self: &Arc<Self>, bytes: usize) -> Result<(), NodeError> {
        self.use_volume((bytes + WRITE_WEIGHT) as u64)
    }

    /// Counts further bytes of a write that was admitted.
    pub fn use_volume(self: &Arc<Self>, bytes: u64) -> Result<(), NodeError> {
        let mut rates = self.rates.lock();
        let per_hour = rates.bytes_per_hour;
        if per_hour == 0 {
            return Ok(());
        }

        let admitted = rates
            .volume
            .admit(bytes, per_hour, SteadyTime::now().as_millis());
        drop(rates);

        self.remember_if_heavy_writer();
        admitted.map_err(|wait_s| self.refuse_volume(per_hour, wait_s))?;

        match &self.group {
            Some(group) => group.use_volume(bytes),
            None => Ok(()),
        }
    }

    /// Counts bytes that are written already, even beyond the volume. Later writes are refused
    /// until they are paid for. Returns the seconds until then.
    pub fn overdraw_volume(self: &Arc<Self>, bytes: u64) -> u64 {
        let mut rates = self.rates.lock();
        let per_hour = rates.bytes_per_hour;
        if per_hour == 0 {
            return 0;
        }

        let now_ms = SteadyTime::now().as_millis();
        rates.volume.overdraw(bytes, per_hour, now_ms);
        let wait_s = rates.volume.admit(0, per_hour, now_ms).err().unwrap_or(0);
        drop(rates);

        self.remember_if_heavy_writer();
        match &self.group {
            Some(group) => wait_s.max(group.overdraw_volume(bytes)),
            None => wait_s,
        }
    }

    fn remember_if_heavy_writer(self: &Arc<Self>) {
        let rates = self.rates.lock();
        let is_heavy = rates.volume.bytes() >= rates.bytes_per_hour / HEAVY_WRITER_DIVISOR;
        drop(rates);

        if is_heavy && let Some(writers) = self.writers.upgrade() {
            let writers = writers.get_or_init(|| Cache::new(WRITERS_MAX));
            if writers.get(&self.owner).is_none() {
                writers.insert(self.owner, Arc::clone(self));
            }
        }
    }

    fn refuse_volume(&self, per_hour: u64, wait_s: u64) -> NodeError {
        self.count_refusal();
        NodeError::VolumeUsedUp {
            owner: self.owner,
            volume: size::describe_limit(per_hour),
            wait_s,
        }
    }
}

fn now_us() -> u64 {
    SteadyTime::now().as_millis() * 1000
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut by_owner = self.table.by_owner.lock();
        // A new request may have inserted another share since the last reference to this one was
        // dropped.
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
pub struct Part {
    share: Arc<Share>,
    pool: Pool,
    amount: usize,
}

impl Part {
    /// Takes `more` from the share and its group. If either is used up, nothing changes.
    pub fn grow(&mut self, more: usize) -> Result<(), NodeError> {
        let Self {
            share,
            pool,
            amount,
        } = self;

        share.try_hold(*pool, more)?;
        if let Some(group) = &share.group
            && let Err(error) = group.try_hold(*pool, more)
        {
            share.release(*pool, more);
            return Err(error);
        }

        *amount += more;
        Ok(())
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.share.release(self.pool, self.amount);
        if let Some(group) = &self.share.group {
            group.release(self.pool, self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MIB, Pool, Shares};
    use crate::share_owner::{Owner, is_number_of_visitor};

    #[test]
    fn each_owner_has_one_share_and_none_is_kept_without_a_use() {
        let shares = Shares::new(1000, 800);
        let wait = |owner| shares.of(owner).take(Pool::Waits, 1).ok();
        for (owner, most) in [(Owner::device("meters", "a"), 64), (Owner::Token(1), 700)] {
            let mut held: Vec<_> = std::iter::from_fn(|| wait(owner)).collect();
            assert_eq!(held.len(), most);
            assert!(wait(Owner::device("meters", "b")).is_some());
            assert!(wait(Owner::Token(2)).is_some());
            held.pop();
            assert!(wait(owner).is_some());
        }
        assert_eq!(shares.gauge().value, 2);
        assert!(shares.table.by_owner.lock().is_empty());
    }

    #[test]
    fn all_visitors_together_get_a_quarter() {
        let shares = Shares::new(1000, 800);
        let visitor = |address: String| shares.of(Owner::visitor(address.parse().unwrap()));
        let streams = |address: fn(u16) -> String| {
            Vec::from_iter(
                (0..500).filter_map(|number| visitor(address(number)).take(Pool::Waits, 1).ok()),
            )
            .len()
        };

        assert_eq!(streams(|number| format!("2001:db8::{number}")), 50);
        assert_eq!(streams(|number| format!("2001:db8:{number}::1")), 200);
        assert!(is_number_of_visitor(
            visitor("192.0.2.1".to_owned()).number().get()
        ));
        assert!(shares.table.by_owner.lock().is_empty());
    }

    #[test]
    fn writes_beyond_the_volume_lock_a_device_out_for_up_to_an_hour() {
        let shares = Shares::new(1000, 800);
        let share = shares.of(Owner::device("meters", "a"));
        share.admit_request(100, 4 * MIB as u64).unwrap();

        let minutes = [5, 1, 100].map(|mib| {
            shares
                .of_active_device(share.number().get())
                .unwrap()
                .overdraw_volume(mib * MIB as u64);
            let Err(super::NodeError::VolumeUsedUp { wait_s, .. }) = share.check_volume() else {
                panic!("admitted")
            };
            (wait_s + 30) / 60
        });
        assert_eq!(minutes, [15, 30, 60]);
    }

    #[test]
    fn an_idle_device_gets_no_new_volume() {
        let shares = Shares::new(1000, 800);
        let write = || {
            let share = shares.of(Owner::device("meters", "a"));
            share.admit_request(100, MIB as u64).unwrap();
            share.admit_write(2 * MIB).is_ok()
        };
        assert_eq!([write(), write()], [true, false]);
    }
}
