//! Defines the diagnostic requests between nodes, such as those for crash reports, log lines and
//! the timeline (a node's record of notable events). A node sends such content as the JSON that it
//! has on disk, so a later release can read what an earlier release wrote. The node that displays
//! the content is responsible for parsing it and limiting its size.
//!
//! Each node stores copies of other nodes' logs, so that a log can be read while its node is down.
//! The copies of one node's logs are called its *black box*, after the flight recorder.

use serde::{Deserialize, Serialize};

use crate::diagnostics::search::{CrashSearch, Direction, Level, LineKey, LineSearch};
use crate::kv::bucket::BucketSize;
use crate::kv::rows::Partitions;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId};

/// A diagnostic request to another node. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisRequest {
    /// Requests summaries of the crash reports that the receiver stores: its own, and its copies of
    /// other nodes' reports.
    ListCrashes,
    /// Requests the crash report with this id.
    Crash {
        id: String,
    },
    /// Stores a copy of one of the sender's crash reports, given as JSON.
    StoreCrash(Blob),
    /// Requests a report on the receiver's internals: its process, threads, tasks, files and disk.
    Internals,
    /// Searches a log for matching lines.
    Lines(Box<LinesRequest>),
    /// Requests the timestamp of the last line in the receiver's copy of the sender's log.
    LogEnd {
        log: String,
    },
    /// Appends these encoded lines to the receiver's copy of the sender's log.
    StoreLines {
        log: String,
        lines: Vec<Blob>,
    },
    /// Sets the log level of one log target (a module path) for a limited time.
    SetLevel {
        target: String,
        level: Level,
        duration_ms: u64,
    },
    /// Requests the node's current alarms.
    Alarms,
    /// Requests the newest timeline entries in a time range.
    Timeline {
        /// The node whose timeline is read from the receiver's black box. `None` means the
        /// receiver's own timeline.
        source_node: Option<NodeId>,
        /// The start of the time range, in milliseconds since 1970.
        since_ms: u64,
        until_ms: u64,
    },
    /// Requests the last lines of a log.
    LogTail {
        /// The node whose log is read from the receiver's black box. `None` means the receiver's
        /// own log.
        source_node: Option<NodeId>,
        log: String,
        lines_max: u32,
    },
    /// Requests the list of nodes for which the receiver stores a black box.
    BlackBoxes,
    /// Requests summaries of the crash reports that match a search.
    FindCrashes(CrashSearch),
    /// Requests the node's recent metrics, and the size of each bucket within `partitions`.
    Activity {
        /// How many seconds the metrics cover. This is one of the time ranges of the console's
        /// charts.
        span_s: u64,
        partitions: Partitions,
    },
    /// Requests a chunk of a signed release file, starting at `offset`.
    ReleaseChunk {
        release: String,
        offset: u64,
    },
    Query(DiagnosisQuery),
}

/// A request whose response is [`DiagnosisResponse::Json`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisQuery {
    /// Requests the node's counts of refused client requests.
    Refusals,
    /// Requests the node's record of the cluster's availability.
    Availability,
    /// Requests the status of the node's backups.
    Backups,
    /// Asks which cluster settings the node's own configuration overrides.
    SettingOverrides,
    /// Tests the named group of settings on the node.
    TestSettings(String),
    /// Asks the node to restart.
    Restart,
    /// A request about the deployed app, such as for its status or its log.
    App(crate::app::AppRequest),
    /// Requests the network addresses that the node may connect to.
    OutboundAddresses,
    /// Requests the key and the certificate of the new certificate authority (CA) while the
    /// cluster's CA is being replaced. The value is the SHA-256 that identifies the new CA.
    NewCa([u8; 32]),
    /// Requests one part, by index, of the node's history of request outcomes. The history is split
    /// so that each part fits into a message.
    OutcomeHistoryPart(u8),
    /// Requests the node's slowest requests, and its busiest keys and resources.
    Load,
    /// Requests the node's trusted time: its wall time, ignoring a recent forward jump of the
    /// clock.
    TrustedTime,
    /// Asks whether all tables of the storage index are intact. The node responds with the result
    /// of a check that began at most `max_age_ms` ago, and starts a check if there is none.
    TablesIntact {
        max_age_ms: u64,
    },
    /// Requests the number of the bucket's keys in each partition.
    KeyCounts(BucketId),
    /// Requests the node's S3 backup status: whether it is uploading, and the newest backup that it
    /// knows of.
    S3Upload,
    /// Requests the node's dependency graph, which shows the servers, buckets and other resources
    /// that the app has used. The response includes their recent errors.
    Dependencies,
    Devices(DevicesRequest),
    /// Requests the node's last status report (check-in) to the software vendor's server.
    LastCheckIn,
    /// Requests a chunk of a file in the node's backup directory. The node must run release 0.6.0
    /// or later.
    BackupChunk {
        name: String,
        offset: u64,
    },
    /// Requests the result page of a console form that `user` has submitted to the node. The node
    /// deletes its stored copy of the page.
    FormResult {
        user: String,
        id: String,
    },
    /// Requests the app package with this SHA-256, which was uploaded to the node to plan a
    /// deployment. A node keeps only the package of its most recent plan.
    PlannedPackage(String),
    /// Requests summaries of the crash reports that were created since this wall time.
    CrashesSince(u64),
    /// Requests the list of the full backups (bases) in the node's backup directories.
    BackupBases,
    /// Requests the names and sizes of the incremental backups that follow the named full backup.
    BackupChain(String),
    /// Asks whether the node knows that its site is still the primary.
    IsTermConfirmed,
    /// Makes a former primary's node remove the keys in this page of its changed keys, once it has
    /// applied the Raft log up to `view_index`. The response is the number of removed keys. The
    /// node refuses unless its layout has `layout_version`.
    RemoveChangedKeys {
        page_number: u32,
        view_index: u64,
        layout_version: u64,
    },
    /// Requests why the node's last attempt to follow or reach the other site failed.
    StandbyError,
}

/// A query of a node's last-contact table, which records each client device's latest request.
/// Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DevicesRequest {
    /// Requests the first device ids that match the search.
    Find(DeviceSearch),
    /// Requests the last contacts of these device ids, in all fleets.
    Lookup(Vec<String>),
    /// Requests a sample of the devices in the named fleet (device group), to estimate how many
    /// there are. `None` means all fleets.
    Sample(Option<String>),
    /// Removes a device's last contact. The node must run release 0.6.0 or later.
    Forget { fleet: String, id: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeviceSearch {
    pub fleet: Option<String>,
    /// A substring of the device id. The case of ASCII letters is ignored.
    pub id_substring: String,
    /// The paging cursor: only ids that sort after it match.
    pub after_id: String,
    /// `Some(true)` matches only devices with a recent request, and `Some(false)` only the others.
    pub is_active: Option<bool>,
    /// Whether to match only devices whose last request was refused.
    pub only_refused: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinesRequest {
    /// The node whose log is read from the receiver's black box. `None` means the receiver's own
    /// log.
    pub source_node: Option<NodeId>,
    pub search: LineSearch,
    /// Only lines that sort after this key match.
    pub after: Option<LineKey>,
    /// Only lines that sort before this key match.
    pub before: Option<LineKey>,
    pub direction: Direction,
    pub lines_max: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinesResponse {
    /// Encoded lines, ordered by the request's `direction`.
    pub lines: Vec<Blob>,
    /// The hybrid logical clock (HLC) timestamp at which the search stopped, if it stopped before
    /// the end of the log.
    pub stopped_at: Option<u64>,
    /// The number of lines that could not be read.
    pub damaged_line_count: u64,
    /// The sort key of the last line in the log, even if that line does not match the search.
    pub last_line_key: Option<LineKey>,
}

/// The response to a [`DiagnosisRequest`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisResponse {
    /// One JSON summary for each report.
    Crashes(Vec<Blob>),
    /// `None` if the node does not have the report.
    Crash(Option<Blob>),
    /// The data is stored and synced.
    Stored,
    /// The node cannot answer, or did not understand the request.
    Unavailable,
    Internals(Blob),
    Lines(Box<LinesResponse>),
    /// The hybrid logical clock timestamp of the last stored line; `None` if there is no line.
    LogEnd(Option<u64>),
    LevelSet,
    Refused(String),
    /// One JSON object for each alarm.
    Alarms(Vec<Blob>),
    /// One encoded line for each timeline entry, newest first.
    Timeline(Vec<Blob>),
    /// Encoded lines, oldest first.
    LogTail(Vec<Blob>),
    /// One JSON object for each node for which the responder stores a black box.
    BlackBoxes(Vec<Blob>),
    /// One JSON summary for each matching report.
    CrashesFound {
        reports: Vec<Blob>,
        /// Whether the search timed out, in which case the oldest reports are missing.
        is_truncated: bool,
    },
    Activity(Box<ActivityResponse>),
    /// A chunk of a release file. It is empty after the end of the file.
    ReleaseChunk(Blob),
    Json(Blob),
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ActivityResponse {
    /// The samples of the node's metrics, oldest first, encoded with a checksum.
    pub samples: Blob,
    /// One sample that covers the last minute, in the same encoding.
    pub last_minute_sample: Blob,
    pub bucket_sizes: Vec<(BucketId, BucketSize)>,
    /// How many of the requested partitions are included in `bucket_sizes`.
    pub partition_count: u32,
}
