//! Every limit of the product, each with the reason for its number. Users meet some of them: those are in the README.

use std::time::Duration;

mod access;
mod alarms;
mod books;
mod control;
mod crashes;
mod files;
mod http;
mod members;
mod peers;
mod repair;
mod store;
mod tasks;

pub use access::*;
pub use alarms::*;
pub use books::*;
pub use control::*;
pub use crashes::*;
pub use files::*;
pub use http::*;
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

/// Bytes of a value's `Content-Encoding`: several names fit, and no document.
pub const CONTENT_ENCODING_BYTES_MAX: usize = 64;

/// Concurrent values kept for one key; beyond it a writer is told to merge (409) rather than let the set grow.
pub const SIBLINGS_MAX: usize = 64;

/// Random operation ids kept with one object: they guard against forwards and retries among nodes of the last seconds.
/// A hot key would otherwise carry thousands of them into every record.
pub const RANDOM_OPS_MAX: usize = 16;

/// Answers to writes with an `Idempotency-Key` that a node keeps in memory: some 1 MiB.
pub const ANSWERS_KEPT_MAX: usize = 4096;

/// How long an `Idempotency-Key` is remembered: longer than any client's retry loop.
pub const KEYED_OP_TTL: Duration = Duration::from_secs(600);

/// Bytes in an `Idempotency-Key`: two UUIDs and a prefix.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;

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

/// Bytes of the rows of such a page: a key of 1 KiB is up to 3 KiB in the address of its page. A hundred keys
/// like UUIDs fit; with everything around and loaded the page stays within 150 KiB.
pub const PAGE_ROWS_BYTES_MAX: usize = 32 * 1024;

/// Bytes that the page of one key has for what depends on the key: addresses, values, editor. What every page loads and
/// the frame of this one take about 75 KiB of the 150 KiB that a page may weigh.
pub const PAGE_KEY_BYTES_MAX: usize = 72 * 1024;
/// Bytes of markup around one value on that page, without its addresses.
pub const VALUE_MARKUP_BYTES: usize = 1200;

/// Bytes of text that the console shows of the values of one key, all siblings together and as they are sent: a person
/// reads the beginning, and downloads the rest.
pub const PREVIEW_BYTES_MAX: usize = 16 * 1024;
/// Bytes of a value that it shows as a hex dump, which takes four times their number.
pub const HEX_BYTES_MAX: usize = 4 * 1024;
/// Bytes of a text that can be edited in a page; larger ones are changed in an editor and put.
pub const EDIT_BYTES_MAX: usize = 24 * 1024;

/// Bytes of an HTTP request's head.
pub const HEAD_BYTES_MAX: usize = 16 * 1024;

/// Time a client has to send its request's head.
pub const HEAD_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for a TLS handshake: two or three round trips, even by satellite.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of a PEM file: TLS sends at most 64 KiB of certificates, and PEM is a third larger than they are.
pub const PEM_BYTES_MAX: usize = 96 * 1024;

/// Bytes of the authorities that a client is given: the whole list of a Linux distribution is 220 KiB.
pub const AUTHORITIES_BYTES_MAX: usize = 1024 * 1024;

/// How long a server certificate of our own is valid from its making on. With [`SERVER_CERTIFICATE_BACKDATE`] that is 397 days:
/// browsers refuse more than 398. Renewed in its last third.
pub const SERVER_CERTIFICATE_VALID: Duration = Duration::from_secs(395 * 24 * 3600);

/// How long before its making it is already valid, for clients whose clocks are behind.
pub const SERVER_CERTIFICATE_BACKDATE: Duration = Duration::from_secs(2 * 24 * 3600);
const _: () = assert!(SERVER_CERTIFICATE_VALID.as_secs() + SERVER_CERTIFICATE_BACKDATE.as_secs() <= 398 * 24 * 3600);

/// Names and addresses of one server certificate: a host of many containers has dozens, and each handshake carries all.
pub const SERVER_NAMES_MAX: usize = 64;

/// A customer's certificate that ends sooner than this is an alarm: time for an authority made of people.
pub const CERTIFICATE_WARN: Duration = Duration::from_secs(30 * 24 * 3600);

/// How often it is looked at whether the server certificate still fits: an address by DHCP is shown soon after.
pub const CERTIFICATE_CHECK_EVERY: Duration = Duration::from_secs(10);

/// Bytes of a configuration file; the longest honest one has a few thousand.
pub const CONFIG_BYTES_MAX: usize = 256 * 1024;

/// Bytes of a file with one secret in its first line.
pub const SECRET_FILE_BYTES_MAX: usize = 64 * 1024;

/// Buckets, tokens and users of a cluster: control state is held whole in memory on every node.
pub const BUCKETS_MAX: usize = 1000;
/// See [`BUCKETS_MAX`].
pub const TOKENS_MAX: usize = 10_000;
/// See [`BUCKETS_MAX`].
pub const USERS_MAX: usize = 1000;
/// Parts of the data that one token may be limited to; a site has a few buckets. Each request compares them one by one.
pub const TOKEN_AREAS_MAX: usize = 16;
/// Bytes of their names together: one bucket with the longest prefix, so that all tokens fit the control state.
pub const TOKEN_AREAS_BYTES_MAX: usize = 1536;

/// Requests between two looks at the disk below which the node rests, probes and scrapes included: memory that a burst
/// before took goes back then.
pub const RESTING_REQUESTS_MAX: u64 = 20;
/// Looks at the disk after which a node that rests gives memory back again: half a minute.
pub const RESTING_LOOKS: u64 = 60;

/// How long a start waits for a data directory that another process holds: one that was killed lets go of it only when
/// its last disk write has ended.
pub const LOCK_PATIENCE: Duration = Duration::from_secs(5);

/// How long a stop waits for requests in flight.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

/// Requests a second that a load run may ask for: more than two of the fastest machines would exchange.
pub const LOAD_RATE_MAX: u32 = 1_000_000;
/// Seconds of a load run: a day, the longest cycle of a site.
pub const LOAD_SECONDS_MAX: u64 = 24 * 3600;
/// Connections of a load run: as many as a node serves at once.
pub const LOAD_CONNECTIONS_MAX: usize = CONNECTIONS_MAX;
/// Simulated devices: ids of twelve digits still fit a key many times over.
pub const LOAD_DEVICES_MAX: u64 = 1_000_000_000_000;
/// How long a load run waits for an answer: longer than a node may take (`OPERATION_BUDGET`), so that a node's own
/// refusal is seen.
pub const LOAD_ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The largest latency a load run tells from larger ones: a request that was due an hour ago is late enough.
pub const LOAD_LATENCY_MAX: Duration = Duration::from_secs(3600);
/// How often a node writes down what it counted; also the beat of the console's live figures: fast enough to watch, slow
/// enough that an idle node stays idle.
pub const SAMPLE_EVERY: Duration = Duration::from_secs(5);
/// Samples kept at that pace: fifteen minutes, about 35 KiB.
pub const SAMPLES_FINE: usize = 180;
/// How often one is kept for longer.
pub const SAMPLE_COARSE_EVERY: Duration = Duration::from_secs(60);
/// Samples kept at that pace: a day, about 280 KiB.
pub const SAMPLES_COARSE: usize = 1440;
/// Samples kept of an hour each: a month, about 140 KiB.
pub const SAMPLES_HOURLY: usize = 720;
/// How often these two are written to the disk, about 150 KiB: after a crash so much is missing in the charts.
pub const HISTORY_SAVED_EVERY: Duration = Duration::from_secs(600);
/// Samples over which the figures of "the last minute" reach.
pub const SAMPLES_LAST_MINUTE: usize = 12;

/// History that a forecast of the disk needs: with less, one preallocated segment would look like a trend.
pub const FORECAST_HISTORY_MIN: Duration = Duration::from_secs(45 * 60);
/// History that it looks at: a morning tells more about the evening than yesterday does.
pub const FORECAST_WINDOW: Duration = Duration::from_secs(6 * 3600);

/// Nodes in the header that sends a device elsewhere: enough that one of them is there, and within any client's head.
pub const NODES_TOLD_MAX: usize = 4;
/// How long a device may keep the list of nodes: nodes come and go in minutes, and a cache in front should help.
pub const NODES_FRESH: Duration = Duration::from_secs(5);
/// Loads that differ by less, in per cent, are the same to a device that chooses a node: otherwise all of them would go to
/// the idlest one at once.
pub const LOAD_STEP: u8 = 25;

/// Streams of events at once: a few programs of each operator. Apart from the console's, so that neither takes the other's.
pub const EVENT_STREAMS_MAX: usize = 64;
/// Events that a node keeps for those who come back: a day of a cluster that changes, about 300 KiB.
pub const EVENTS_KEPT: usize = 1000;
/// Over this time it is counted how often another node gave no answer.
pub const FLAPS_WINDOW: Duration = Duration::from_secs(60);
/// From so many on it is an alarm: one is a moment's load, and two may be the same one seen by two.
pub const FLAPS_MIN: usize = 3;
/// Who said something of itself within this time is heard: what a node says goes with each of its messages, several a second,
/// and nobody is called down before having been silent for longer.
pub const HEARD_LATELY: Duration = Duration::from_secs(2);
/// Who has been heard since it was called down is still heard for so long: it knocks more and more seldom at those that it
/// does not hear.
pub const HEARD_STILL: Duration = Duration::from_secs(30);
/// So many machines that all say the same of themselves are said to share the cause: two may have the same accident.
pub const ALIKE_MACHINES_MIN: usize = 3;
/// Machines that an alarm names: what is read at a glance.
pub const ALARM_NAMES_MAX: usize = 5;
/// Another node is called down only when it was not heard for so long since this one knows it: it may be on its way.
pub const UNHEARD_DOUBT: Duration = Duration::from_secs(5);
/// Clocks that differ by more are told of: what is said of a clock is up to six seconds old.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);
/// For so long clocks have to differ: one that is being set is wrong for a moment.
pub const CLOCK_SKEW_DOUBT: Duration = Duration::from_secs(15);
/// Within this time a node that met the limit of its open files tells of it: whoever waits is accepted again and again.
pub const FILES_MET_WITHIN: Duration = Duration::from_secs(5);
/// Within this time a node to which the system refused a thread tells of it: those that it has go on, and what needs one
/// more is seldom tried.
pub const THREADS_MET_WITHIN: Duration = Duration::from_secs(60);
/// Over this time requests whose token is refused are counted.
pub const ACCESS_REFUSED_WINDOW: Duration = Duration::from_secs(60);
/// In steps of this.
pub const ACCESS_REFUSED_STEP: Duration = Duration::from_secs(5);
/// Fewer in that window are no alarm: four broken devices that try again each second make 240, a person who mistypes a few.
pub const ACCESS_REFUSED_MIN: u64 = 300;
/// Nor are those of fewer steps: a program that is stopped within ten seconds is mended already.
pub const ACCESS_REFUSED_STEPS_MIN: usize = 3;
/// When there was none for so long they are over: devices that have no way in try again within seconds.
pub const ACCESS_REFUSED_OVER: Duration = Duration::from_secs(15);
/// Addresses that are counted apart in each step: of more it is only told that there are. Below 40 KiB in all.
pub const ACCESS_REFUSED_ADDRESSES: usize = 64;
/// Over this time it is looked how late what was to run ran.
pub const STARVED_WINDOW: Duration = Duration::from_secs(10);
/// How often it is looked for how long a limit held this process back: some times in that window.
pub const HELD_BACK_EVERY: Duration = Duration::from_millis(500);
/// Of one gap so much counts: whoever is stopped for a minute has one, whoever is held back has many.
pub const LATE_AT_ONCE: Duration = Duration::from_secs(1);
/// Hundredths of it from which on a node gets too little of its processor: with two programs for each core it is late for a
/// tenth of the time.
pub const STARVED_PERCENT: u64 = 40;
/// Hundredths from which on slow syncs are no matter of the disk: who asks for one is late as well.
pub const LATE_PERCENT: u64 = 20;
/// One sync of a hundred may take so long: four times what a worn disk of a small machine takes.
pub const SLOW_SYNC: Duration = Duration::from_millis(500);
/// Syncs in the window below which nothing is said: one slow one of a few is no habit.
pub const SLOW_SYNCS_MIN: u64 = 20;
/// Looks at the syncs' times that the window spans: a minute of them.
pub const SYNC_WINDOW_LOOKS: usize = 13;
/// A sync that takes longer is told of while it lasts: the disk hangs.
pub const SYNC_HANGS: Duration = Duration::from_secs(3);
/// What moves and has brought nothing for so long is stuck: a hundred times what a partition without data takes.
pub const TRANSFER_STUCK: Duration = Duration::from_secs(60);
/// Alarms that one node tells another: each kind once for each of many machines.
pub const ALARMS_TOLD_MAX: usize = 256;
/// The disk's end is an alarm when it is nearer: a working day to act in.
pub const FORECAST_ALARM: Duration = Duration::from_secs(24 * 3600);
/// How often a node looks for what nobody tells it of, such as its own alarms.
pub const EVENTS_TICK: Duration = Duration::from_secs(1);

/// Live streams of the console at once: one to each open page, and each costs a connection.
pub const LIVE_STREAMS_MAX: usize = 64;
/// Machines on one page of the console: 1.2 KiB each, so that it stays within 150 KiB with all it loads, however long the
/// names are.
pub const MEMBERS_ROWS_MAX: usize = 50;
/// Partitions on the page of convergence: enough to see which, and about 15 KiB; `/v1/convergence` has all of them.
pub const CONVERGENCE_ROWS_MAX: usize = 50;
