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

/// The number of partitions in the ring. It is a power of two, so that a partition is the top byte
/// of a hash. With nine nodes each owns about 28, which is enough for an even spread, and a scan
/// over all of them stays cheap.
pub const PARTITIONS: usize = 256;

/// The maximum size of a key, after percent-decoding. Such a key fits into a path segment of every
/// client, and keeps index blocks useful.
pub const KEY_BYTES_MAX: usize = 1024;

/// The maximum size of a bucket's name. It is the length of the longest DNS label, so that a name
/// can be used as a label.
pub const BUCKET_NAME_BYTES_MAX: usize = 63;

/// The maximum size of a value. A journal batch with a few such values still syncs to disk within
/// the latency budget.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// The maximum size of a content type. A longer one is not a real media type.
pub const CONTENT_TYPE_BYTES_MAX: usize = 255;

/// The maximum number of randomly generated operation IDs stored with one object. They deduplicate
/// recent forwards and retries between nodes. Without a limit, a hot key would carry thousands of
/// IDs in every record.
pub const RANDOM_OP_IDS_MAX: usize = 16;

/// How long an `Idempotency-Key` is stored: longer than any client's retry loop.
pub const IDEMPOTENCY_KEY_TTL: Duration = Duration::from_secs(600);

/// For this long after its start, a node treats every stored operation ID as unexpired, so that it
/// still recognises retries of requests from before the restart. Those retries are over by then.
pub const OP_ID_GRACE: Duration = Duration::from_secs(30);

/// How long one request may take after admission control has let it in. The random ID of an
/// operation that may be retried is stored for the same time.
pub const OPERATION_BUDGET: Duration = Duration::from_secs(10);

/// The longest TTL is ten years. A longer one was probably given in the wrong unit.
pub const TTL_MS_MAX: u64 = 10 * 366 * 24 * 3600 * 1000;

/// The maximum number of replicas of a bucket.
pub const REPLICAS_MAX: u8 = 9;

/// The maximum number of rows in one page of a list.
pub const LIST_PAGE_MAX: usize = 1000;

/// The maximum number of rows in one page of the console's tables. So many rows fill two screens of
/// a large display, and keep the web page within its size limit.
pub const PAGE_ROWS_MAX: usize = 100;

/// The maximum size of an HTTP request's head.
pub const HEAD_BYTES_MAX: usize = 16 * 1024;

/// How long a client may take to send its request's head.
pub const HEAD_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a PEM file. TLS sends at most 64 KiB of certificates, and PEM makes them a
/// third larger.
pub const PEM_BYTES_MAX: usize = 96 * 1024;

/// How long a server certificate that Ringfort issues is valid. With `SERVER_CERTIFICATE_BACKDATE`
/// the total is 397 days, and browsers refuse more than 398. A certificate is renewed in the last
/// third of its validity.
pub const SERVER_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(395 * 24 * 3600);

/// The window in which a node counts its busiest clients.
pub const TOP_CLIENTS_WINDOW: Duration = Duration::from_secs(60);

/// The maximum size of a file that has one secret in its first line.
pub const SECRET_FILE_BYTES_MAX: usize = 64 * 1024;

/// The maximum number of buckets in a cluster. It is limited because every node holds all cluster
/// metadata in memory.
pub const BUCKETS_MAX: usize = 1000;
/// The maximum number of users, which is limited for the same reason as [`BUCKETS_MAX`].
pub const USERS_MAX: usize = 1000;
/// The maximum number of data areas, such as buckets and key prefixes, to which one token may be
/// restricted. A site has only a few buckets, and each request checks the areas one by one.
pub const TOKEN_AREAS_MAX: usize = 16;

/// How long the load generator waits for a response. It is longer than a node may take
/// (`OPERATION_BUDGET`), so that the generator receives the node's error instead of timing out.
pub const LOAD_TEST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a node samples its counters and the console refreshes its live figures. It is fast
/// enough to watch, and slow enough that an idle node stays idle.
pub const METRICS_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// When the cluster chooses which node a device should connect to, it compares the nodes' loads in
/// steps of this many percent. Otherwise all devices would move to the least loaded node at once.
pub const LOAD_STEP_PERCENT: u8 = 25;

/// The window in which a peer's flaps are counted: broken connections, and suspicions that the peer
/// is down.
pub const FLAPS_WINDOW: Duration = Duration::from_secs(60);
/// A peer counts as recently seen if its status arrived within this time. A peer sends its status
/// with every message, several times a second, and is declared down only after a longer silence.
pub const RECENT_CONTACT_WINDOW: Duration = Duration::from_secs(2);
/// A node from which no message has ever arrived is reported as down only this long after it was
/// first listed, because it may still be starting.
pub const FIRST_CONTACT_GRACE: Duration = Duration::from_secs(5);
/// Clocks that differ by more than this raise an alarm. The limit allows for the age of a peer's
/// clock reading, which arrives by gossip and is up to six seconds old.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);
/// If a node's timers run late for this percentage of the time, its slow fsyncs are not attributed
/// to the disk, because the thread that measures them is delayed too.
pub const LATE_TIMERS_PERCENT: u64 = 20;

/// The maximum number of concurrent live streams of the console. Each open page has one, and each
/// costs a connection.
pub const LIVE_STREAMS_MAX: usize = 64;
/// The maximum number of machines on one page of the console. At 1.2 KiB each, the page and its
/// assets stay within 150 KiB, however long the names are.
pub const MEMBERS_ROWS_MAX: usize = 50;
