//! The limits that several files share, each with the reason for its value. A constant that only
//! one file uses belongs in that file.

use std::time::Duration;

mod access;
mod control;
mod crashes;
mod files;
mod http;
mod logs;
mod members;
mod peers;
mod repair;
mod store;
mod tasks;

pub use access::*;
pub use control::*;
pub use crashes::*;
pub use files::*;
pub use http::*;
pub use logs::*;
pub use members::*;
pub use peers::*;
pub use repair::*;
pub use store::*;
pub use tasks::*;

/// Partitions of the ring. A power of two so that a partition is the top byte of a hash; 256 leaves
/// about 28 per owner at nine nodes, enough for an even spread, few enough that a scan over all of
/// them stays cheap.
pub const PARTITIONS: usize = 256;

/// Bytes in a key, after percent-decoding. Fits a path segment of every client; keeps index blocks
/// useful.
pub const KEY_BYTES_MAX: usize = 1024;

/// Bytes in a bucket's name: the longest DNS label, so that a name can become one.
pub const BUCKET_NAME_BYTES_MAX: usize = 63;

/// Bytes in a value. A commit group of a few of these still syncs within the latency budget.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// Bytes in a content type. A longer one is not a real media type.
pub const CONTENT_TYPE_BYTES_MAX: usize = 255;

/// Random operation ids kept with one object. They deduplicate forwards and retries between nodes
/// in the last seconds. Without a limit, a hot key would carry thousands in every record.
pub const RANDOM_OPS_MAX: usize = 16;

/// How long an `Idempotency-Key` is remembered: longer than any client's retry loop.
pub const KEYED_OP_TTL: Duration = Duration::from_secs(600);

/// For this long after its start, a node treats every recorded operation id as still remembered.
/// Clients of its previous run have retried by then.
pub const MEMORY_GRACE: Duration = Duration::from_secs(30);

/// The time one request may take once it has a slot; also how long a random operation id that may
/// repeat stays known.
pub const OPERATION_BUDGET: Duration = Duration::from_secs(10);

/// The longest TTL: ten years in milliseconds; more is a unit mistake.
pub const TTL_MS_MAX: u64 = 10 * 366 * 24 * 3600 * 1000;

/// Replicas of a bucket.
pub const REPLICAS_MAX: u8 = 9;

/// Rows of one list page.
pub const LIST_PAGE_MAX: usize = 1000;

/// Rows of one page of the console's tables: two screens of a large display, and within the page's
/// weight.
pub const PAGE_ROWS_MAX: usize = 100;

/// Bytes of an HTTP request's head.
pub const HEAD_BYTES_MAX: usize = 16 * 1024;

/// Time a client has to send its request's head.
pub const HEAD_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of a PEM file. TLS sends at most 64 KiB of certificates, and PEM makes them a third
/// larger.
pub const PEM_BYTES_MAX: usize = 96 * 1024;

/// The validity of a server certificate that we issue, from its creation. With
/// `SERVER_CERTIFICATE_BACKDATE` that is 397 days, and browsers refuse more than 398. It is renewed
/// in its last third.
pub const SERVER_CERTIFICATE_VALID: Duration = Duration::from_secs(395 * 24 * 3600);

/// The window in which a node counts its busiest clients.
pub const ASKERS_WINDOW: Duration = Duration::from_secs(60);

/// Bytes of a file with one secret in its first line.
pub const SECRET_FILE_BYTES_MAX: usize = 64 * 1024;

/// Buckets of a cluster. Every node holds the whole control state in memory.
pub const BUCKETS_MAX: usize = 1000;
/// See [`BUCKETS_MAX`].
pub const USERS_MAX: usize = 1000;
/// Parts of the data to which one token may be limited. A site has a few buckets, and each request
/// compares the parts one by one.
pub const TOKEN_AREAS_MAX: usize = 16;

/// How long a load run waits for an answer: longer than a node may take (`OPERATION_BUDGET`), so
/// that a node's own refusal is seen.
pub const LOAD_ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a node samples its counters and the console refreshes its live figures. It is fast
/// enough to watch, and slow enough that an idle node stays idle.
pub const SAMPLE_EVERY: Duration = Duration::from_secs(5);

/// A device that chooses a node treats loads within this many percent as equal. Otherwise all
/// devices would move to the idlest node at once.
pub const LOAD_STEP: u8 = 25;

/// The window in which a peer's missed answers are counted.
pub const FLAPS_WINDOW: Duration = Duration::from_secs(60);
/// A node counts as heard if its status arrived within this time. Each of its messages carries that
/// status, several times a second, and a node is declared down only after a longer silence.
pub const HEARD_LATELY: Duration = Duration::from_secs(2);
/// A node that was never heard is reported down only this long after it became known. It may still
/// be starting.
pub const UNHEARD_DOUBT: Duration = Duration::from_secs(5);
/// Clocks that differ by more raise an alarm. Gossip about a clock is up to six seconds old.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);
/// If timers run late for this percentage of the time, slow syncs are not blamed on the disk: their
/// caller is late too.
pub const LATE_PERCENT: u64 = 20;

/// Concurrent live streams of the console. Each open page has one, and each costs a connection.
pub const LIVE_STREAMS_MAX: usize = 64;
/// Machines on one page of the console. At 1.2 KiB each, the page stays within 150 KiB with all
/// that it loads, however long the names are.
pub const MEMBERS_ROWS_MAX: usize = 50;
