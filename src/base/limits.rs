//! The limits that several files share, each with the reason for its number. A constant that one file uses stands in
//! that file.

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

/// Partitions of the ring. A power of two so that a partition is the top byte of a hash; 256 leaves about 28 per
/// owner at nine nodes, enough for an even spread, few enough that a scan over all of them stays cheap.
pub const PARTITIONS: usize = 256;

/// Bytes in a key, after percent-decoding. Fits a path segment of every client; keeps index blocks useful.
pub const KEY_BYTES_MAX: usize = 1024;

/// Bytes in a bucket's name: the longest DNS label, so that a name can become one.
pub const BUCKET_NAME_BYTES_MAX: usize = 63;

/// Bytes in a value. A commit group of a few of these still syncs within the latency budget.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// Bytes in a content type. Longer ones are not media types but attempts at something else.
pub const CONTENT_TYPE_BYTES_MAX: usize = 255;

/// Random operation ids kept with one object: they guard against forwards and retries among nodes of the last seconds.
/// A hot key would otherwise carry thousands of them into every record.
pub const RANDOM_OPS_MAX: usize = 16;

/// How long an `Idempotency-Key` is remembered: longer than any client's retry loop.
pub const KEYED_OP_TTL: Duration = Duration::from_secs(600);

/// How long after its start a node takes every operation that it finds noted for remembered: whoever was answered by the
/// life before has tried again by then.
pub const MEMORY_GRACE: Duration = Duration::from_secs(30);

/// The time one request may take once it has a slot; also how long a random operation id that may repeat stays known.
pub const OPERATION_BUDGET: Duration = Duration::from_secs(10);

/// The longest TTL: ten years in milliseconds; more is a unit mistake.
pub const TTL_MS_MAX: u64 = 10 * 366 * 24 * 3600 * 1000;

/// Replicas of a bucket.
pub const REPLICAS_MAX: u8 = 9;

/// Rows of one list page.
pub const LIST_PAGE_MAX: usize = 1000;

/// Rows of one page of the console's tables: two screens of a large display, and within the page's weight.
pub const PAGE_ROWS_MAX: usize = 100;

/// Bytes of an HTTP request's head.
pub const HEAD_BYTES_MAX: usize = 16 * 1024;

/// Time a client has to send its request's head.
pub const HEAD_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of a PEM file: TLS sends at most 64 KiB of certificates, and PEM is a third larger than they are.
pub const PEM_BYTES_MAX: usize = 96 * 1024;

/// How long a server certificate of our own is valid from its making on. With `SERVER_CERTIFICATE_BACKDATE` that is 397 days:
/// browsers refuse more than 398. Renewed in its last third.
pub const SERVER_CERTIFICATE_VALID: Duration = Duration::from_secs(395 * 24 * 3600);

/// Over this time a node counts which clients ask most.
pub const ASKERS_WINDOW: Duration = Duration::from_secs(60);

/// Bytes of a file with one secret in its first line.
pub const SECRET_FILE_BYTES_MAX: usize = 64 * 1024;

/// Buckets, tokens and users of a cluster: control state is held whole in memory on every node.
pub const BUCKETS_MAX: usize = 1000;
/// See [`BUCKETS_MAX`].
pub const USERS_MAX: usize = 1000;
/// Parts of the data that one token may be limited to; a site has a few buckets. Each request compares them one by one.
pub const TOKEN_AREAS_MAX: usize = 16;

/// How long a load run waits for an answer: longer than a node may take (`OPERATION_BUDGET`), so that a node's own
/// refusal is seen.
pub const LOAD_ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a node writes down what it counted; also the beat of the console's live figures: fast enough to watch, slow
/// enough that an idle node stays idle.
pub const SAMPLE_EVERY: Duration = Duration::from_secs(5);

/// Loads that differ by less, in per cent, are the same to a device that chooses a node: otherwise all of them would go to
/// the idlest one at once.
pub const LOAD_STEP: u8 = 25;

/// Over this time it is counted how often another node gave no answer.
pub const FLAPS_WINDOW: Duration = Duration::from_secs(60);
/// Who said something of itself within this time is heard: what a node says goes with each of its messages, several a second,
/// and nobody is called down before having been silent for longer.
pub const HEARD_LATELY: Duration = Duration::from_secs(2);
/// Another node is called down only when it was not heard for so long since this one knows it: it may be on its way.
pub const UNHEARD_DOUBT: Duration = Duration::from_secs(5);
/// Clocks that differ by more are told of: what is said of a clock is up to six seconds old.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);
/// Hundredths from which on slow syncs are no matter of the disk: who asks for one is late as well.
pub const LATE_PERCENT: u64 = 20;

/// Live streams of the console at once: one to each open page, and each costs a connection.
pub const LIVE_STREAMS_MAX: usize = 64;
/// Machines on one page of the console: 1.2 KiB each, so that it stays within 150 KiB with all it loads, however long the
/// names are.
pub const MEMBERS_ROWS_MAX: usize = 50;
