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

/// The number of partitions into which keys are hashed. A key's partition is the top byte of its
/// hash. 256 partitions are enough to spread data evenly over the nodes, and few enough that a scan
/// of all partitions is cheap.
pub const PARTITIONS: usize = 256;

/// The maximum size of a key, after percent-decoding. Every HTTP client can send a key of this size
/// as a URL path segment. Longer keys would also bloat the on-disk index.
pub const KEY_BYTES_MAX: usize = 1024;

/// The maximum size of a bucket's name. It equals the maximum length of a DNS label, so that a
/// bucket's name fits into one.
pub const BUCKET_NAME_BYTES_MAX: usize = 63;

/// The maximum size of a value. It is small enough that the write-ahead log can sync a few such
/// values at once and still meet the latency target.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// The maximum size of a content type. A longer one is not a real media type.
pub const CONTENT_TYPE_BYTES_MAX: usize = 255;

/// The maximum number of random (node-generated) operation IDs stored with one object. The IDs let
/// a node detect a write that arrives a second time, after a forward or a retry. Without a limit,
/// every record of a hot key would carry thousands of IDs.
pub const RANDOM_OP_IDS_MAX: usize = 16;

/// How long an `Idempotency-Key` is stored: longer than any client's retry loop.
pub const IDEMPOTENCY_KEY_TTL: Duration = Duration::from_secs(600);

/// For this long after a node starts, no stored operation ID expires, so that the node can
/// recognise retries of requests from before its restart. Those retries end within this time.
pub const OP_ID_GRACE: Duration = Duration::from_secs(30);

/// How long a request may take once it is admitted. A random operation ID (see `RANDOM_OP_IDS_MAX`)
/// is stored for the same time.
pub const OPERATION_BUDGET: Duration = Duration::from_secs(10);

/// The maximum time to live (TTL) of a value: ten years. A longer TTL was probably given in the
/// wrong unit.
pub const TTL_MS_MAX: u64 = 10 * 366 * 24 * 3600 * 1000;

/// The maximum number of replicas of a bucket.
pub const REPLICAS_MAX: u8 = 9;

/// The maximum number of rows in one page of a list.
pub const LIST_PAGE_MAX: usize = 1000;

/// The maximum number of rows in one page of a console table. This fills two screens of a large
/// display, and keeps the web page within its size limit.
pub const CONSOLE_PAGE_ROWS_MAX: usize = 100;

/// The maximum size of an HTTP request's head: its request line and headers.
pub const HEAD_BYTES_MAX: usize = 16 * 1024;

/// How long a client may take to send its request's head.
pub const HEAD_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a PEM file. TLS sends at most 64 KiB of certificates, and PEM makes them a
/// third larger.
pub const PEM_BYTES_MAX: usize = 96 * 1024;

/// The validity of a server certificate that Ringfort issues, counted from its creation. The
/// certificate is also backdated by two days, for a total of 397 days. Browsers refuse more than
/// 398. A certificate is renewed in the last third of its validity.
pub const SERVER_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(395 * 24 * 3600);

/// The time window over which a node counts requests to find its busiest clients.
pub const TOP_CLIENTS_WINDOW: Duration = Duration::from_secs(60);

/// The maximum size of a secret file, such as a token file. The secret is the file's first line.
pub const SECRET_FILE_BYTES_MAX: usize = 64 * 1024;

/// The maximum number of buckets in a cluster. It is limited because every node holds all cluster
/// metadata in memory.
pub const BUCKETS_MAX: usize = 1000;
/// The maximum number of users, which is limited for the same reason as [`BUCKETS_MAX`].
pub const USERS_MAX: usize = 1000;
/// The maximum number of data areas (buckets or key prefixes) in one token's scope. An installation
/// has only a few buckets, and each request checks the areas one by one.
pub const TOKEN_AREAS_MAX: usize = 16;

/// How long the load generator waits for a response. It is longer than a node may take
/// (`OPERATION_BUDGET`), so that the generator receives the node's error instead of timing out.
pub const LOAD_TEST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a node samples its counters and the console refreshes its metrics. It is often enough
/// for a live view, and rare enough that an idle node uses almost no CPU.
pub const METRICS_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// When a node chooses where to redirect a client, it rounds each node's load down to a multiple of
/// this step. With exact loads, all clients would move to the least loaded node at once.
pub const LOAD_STEP_PERCENT: u8 = 25;

/// The time window over which a peer's flaps are counted. A flap is a broken connection, or a
/// suspicion that the peer is down.
pub const FLAPS_WINDOW: Duration = Duration::from_secs(60);
/// A peer counts as recently seen if its status arrived within this time. Every message carries the
/// status, so it normally arrives several times a second. The window is shorter than the timeout
/// after which a peer is declared down.
pub const RECENT_CONTACT_WINDOW: Duration = Duration::from_secs(2);
/// How long a new member has to send its first message before it is reported as down. It may still
/// be starting.
pub const FIRST_CONTACT_GRACE: Duration = Duration::from_secs(5);
/// Clocks that differ by more than this raise an alarm. The limit cannot be much lower, because a
/// peer's clock reading arrives by gossip and is up to six seconds old.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);
/// A node counts as starved of CPU if its timers run late for at least this percentage of the time.
/// Slow fsyncs are then not blamed on the disk, because the thread that measures them is delayed
/// too.
pub const LATE_TIMERS_THRESHOLD_PERCENT: u64 = 20;

/// The maximum number of concurrent streams of live updates to the console. Each open browser page
/// has one stream, which costs a connection.
pub const LIVE_STREAMS_MAX: usize = 64;
/// The maximum number of rows in one page of the console's member list. A row takes at most 1.2
/// KiB, so the page and its assets stay within 150 KiB.
pub const MEMBERS_ROWS_MAX: usize = 50;
