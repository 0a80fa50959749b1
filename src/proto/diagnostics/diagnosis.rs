//! Defines the diagnostic requests between nodes, such as those for crash reports, log lines and
//! the timeline. Content travels as the JSON that is on disk, so a later release can read what an
//! earlier release wrote. The node that displays the content parses it and limits its size.
//!
//! Each node stores copies of other nodes' logs, called *black boxes*, so that a log can be read
//! while its node is down.

use serde::{Deserialize, Serialize};

use crate::diagnostics::search::{CrashSearch, Direction, Key, Level, LineSearch};
use crate::kv::bucket::BucketSize;
use crate::kv::rows::Partitions;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId};

/// A diagnostic request to another node. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisRequest {
    /// Asks for summaries of the crash reports that the receiver stores: its own, and its copies of
    /// other nodes' reports.
    ListCrashes,
    /// Asks for the crash report with this id.
    Crash {
        id: String,
    },
    /// Stores a copy of one of the sender's crash reports, given as JSON.
    StoreCrash(Blob),
    /// Asks for a report on the receiver's internals: its process, threads, tasks, files and disk.
    Internals,
    /// Searches a log for matching lines.
    Lines(Box<LinesRequest>),
    /// Asks where the receiver's copy of the sender's log ends.
    LogEnd {
        log: String,
    },
    /// Stores these encoded lines of the sender's log, in order.
    StoreLines {
        log: String,
        lines: Vec<Blob>,
    },
    /// Sets the log level of a log target for a limited time.
    SetLevel {
        target: String,
        level: Level,
        duration_ms: u64,
    },
    /// Asks for the alarms that the node sees.
    Alarms,
    /// Asks for the newest entries of the timeline, a node's record of notable events.
    Timeline {
        /// The node whose timeline is read, from the copy (black box) that the receiver stores.
        /// `None` means the receiver's own timeline.
        source_node: Option<NodeId>,
        /// The start of the time range, in milliseconds since 1970.
        since_ms: u64,
        until_ms: u64,
    },
    /// Asks for the last lines of a log.
    LogTail {
        /// The node whose log is read, from the copy (black box) that the receiver stores. `None`
        /// means the receiver's own log.
        source_node: Option<NodeId>,
        log: String,
        lines_max: u32,
    },
    /// Asks which other nodes' logs the receiver stores copies of.
    BlackBoxes,
    /// Asks for summaries of the crash reports that match a search.
    FindCrashes(CrashSearch),
    /// Asks for the node's recent metrics, and the bucket sizes in some of its partitions.
    Activity {
        /// The length of the period in seconds: one of the time ranges that the console's charts
        /// offer.
        span_s: u64,
        partitions: Partitions,
    },
    /// Asks for the chunk of a signed release file that begins at `offset`.
    ReleasePiece {
        release: String,
        offset: u64,
    },
    Query(DiagnosisQuery),
}

/// A request whose response is [`DiagnosisResponse::Json`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisQuery {
    /// Asks for the node's counts of refused client requests.
    Refusals,
    /// Asks for the node's record of the cluster's availability.
    Availability,
    /// Asks for the status of the node's backups.
    Backups,
    /// Asks which cluster settings the node's own configuration overrides.
    SettingOverrides,
    /// Tests the named group of settings on the node.
    TestSettings(String),
    /// Asks the node to restart.
    Restart,
    /// A request about the deployed app, such as for its status or its log.
    App(crate::app::AppRequest),
    /// Asks for the network addresses that the node may connect to.
    OutboundAddresses,
    /// Asks for the key and the certificate of the new certificate authority (CA) with this
    /// SHA-256.
    NewCa([u8; 32]),
    /// Asks for one part, by number, of the node's history of request outcomes. The history is
    /// split so that each part fits into a message.
    OutcomeHistoryPart(u8),
    /// Asks for the node's slowest requests, and its busiest keys and resources.
    Load,
    /// Asks for the node's trusted time: its wall time, ignoring a recent forward jump of the
    /// clock.
    TrustedTime,
    /// Asks whether a check that began at most `max_age_ms` ago found all tables of the storage
    /// index intact. The node starts a check if there was none in that time.
    TablesIntact {
        max_age_ms: u64,
    },
    /// Asks for the number of the bucket's keys in each partition.
    KeyCounts(BucketId),
    /// Asks whether the node is uploading a backup to S3, and for the newest backup that it knows
    /// of.
    S3Upload,
    /// Asks which dependencies the app's code has used on the node, and for their recent errors.
    Dependencies,
    Devices(DevicesRequest),
    /// Asks for the node's last status report (check-in) to the software vendor's server.
    LastCheckIn,
    /// Asks for the next bytes of a file in the node's backup directory. Needs a node of release
    /// 0.6.0 or later (format level 4).
    BackupChunk {
        name: String,
        offset: u64,
    },
    /// Removes and returns the stored result page of a console form that this user submitted.
    FormResult {
        user: String,
        id: String,
    },
    /// Asks for the app package with this SHA-256. The node returns it only if its latest
    /// deployment plan was for that package.
    PlannedPackage(String),
    /// Asks for summaries of the crash reports that were created since this wall time.
    CrashesSince(u64),
}

/// A query on a node's table of when each client device last made a request. A fleet is a group of
/// devices. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DevicesRequest {
    /// Asks for the first device ids that match the search.
    Find(DeviceSearch),
    /// Asks for the last contacts of these device ids, in all fleets.
    Lookup(Vec<String>),
    /// Asks for a sample of devices, from which their number is estimated. `None` means all fleets.
    Sample(Option<String>),
    /// Removes a device's last contact. Needs a node of release 0.6.0 or later (format level 4).
    Forget { fleet: String, id: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeviceSearch {
    pub fleet: Option<String>,
    /// A substring of the device id. The case of ASCII letters is ignored.
    pub id_substring: String,
    /// The paging cursor: only ids that sort after it match.
    pub after_id: String,
    /// Only devices that have, or have not, made a request recently.
    pub is_active: Option<bool>,
    /// Only devices whose last request was refused.
    pub only_refused: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinesRequest {
    /// The node whose log is read, from the copy (black box) that the receiver stores. `None` means
    /// the receiver's own log.
    pub source_node: Option<NodeId>,
    pub search: LineSearch,
    /// Only lines that sort after this position match.
    pub after: Option<Key>,
    /// Only lines that sort before this position match.
    pub before: Option<Key>,
    pub direction: Direction,
    pub lines_max: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinesResponse {
    /// Encoded lines, in the requested direction.
    pub lines: Vec<Blob>,
    /// The hybrid logical clock (HLC) timestamp at which the search stopped, if it stopped before
    /// the end of the log.
    pub stopped_at: Option<u64>,
    /// The number of lines that could not be read.
    pub damaged_lines: u64,
    /// The position of the last line of the searched log, whether or not that line matches.
    pub last_line: Option<Key>,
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
    /// The HLC timestamp of the last stored line; `None` if there is none.
    LogEnd(Option<u64>),
    LevelSet,
    Refused(String),
    /// One JSON object for each alarm.
    Alarms(Vec<Blob>),
    /// One line for each entry, newest first.
    Timeline(Vec<Blob>),
    /// Encoded lines, oldest first.
    LogTail(Vec<Blob>),
    /// One JSON object for each node whose logs are held.
    BlackBoxes(Vec<Blob>),
    /// One JSON summary for each matching report.
    CrashesFound {
        reports: Vec<Blob>,
        /// The search ran out of time, so the oldest reports are missing.
        is_truncated: bool,
    },
    Activity(Box<ActivityResponse>),
    /// A chunk of a release file. It is empty after the end of the file.
    ReleasePiece(Blob),
    Json(Blob),
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ActivityResponse {
    /// The samples of the node's activity history, oldest first, encoded with a checksum.
    pub samples: Blob,
    /// One sample that covers the last minute, in the same encoding.
    pub last_minute: Blob,
    pub bucket_sizes: Vec<(BucketId, BucketSize)>,
    /// How many of the requested partitions the bucket sizes cover.
    pub counted_partitions: u32,
}
