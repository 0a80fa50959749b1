//! Defines the diagnostic requests between nodes, such as those for crash reports, log lines and
//! the timeline. Content travels as the JSON that is on disk, so a later release can read an
//! earlier one's. The node that shows it parses and bounds it.

use serde::{Deserialize, Serialize};

use crate::diagnostics::search::{CrashSearch, Direction, Key, Level, LineSearch};
use crate::kv::bucket::BucketSize;
use crate::kv::rows::Partitions;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId};

/// A diagnostic request to another node. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisRequest {
    /// Summaries of the crash reports that the node keeps, its own and other nodes'.
    Crashes,
    Crash {
        id: String,
    },
    /// Stores a report of the sender, given as JSON.
    KeepCrash(Blob),
    Inside,
    Lines(Box<LinesRequest>),
    /// Asks how much of the sender's log the node holds.
    LogEnd {
        log: String,
    },
    /// Stores these encoded lines of the sender's log, in order.
    KeepLines {
        log: String,
        lines: Vec<Blob>,
    },
    /// Sets a target's log level for a time.
    SetLevel {
        target: String,
        level: Level,
        for_ms: u64,
    },
    /// The alarms that the node sees.
    Alarms,
    /// The newest timeline entries.
    Timeline {
        /// Reads this node's timeline from the black box. `None` means the receiver's own.
        of: Option<NodeId>,
        /// The range, in wall milliseconds.
        since_ms: u64,
        until_ms: u64,
    },
    /// The last lines of a log.
    LogTail {
        /// Reads this node's log from the black box. `None` means the receiver's own.
        of: Option<NodeId>,
        log: String,
        lines_max: u32,
    },
    /// Asks whose logs the node holds.
    Boxes,
    /// Summaries of the crash reports that match a search.
    FindCrashes(CrashSearch),
    /// The node's recent activity, and the bucket sizes in some of its partitions.
    Activity {
        /// One of the spans that charts offer.
        span_s: u64,
        partitions: Partitions,
    },
    /// A piece of a release's signed file.
    ReleasePiece {
        release: String,
        offset: u64,
    },
    Ask(DiagnosisQuery),
}

/// A request whose response is [`DiagnosisResponse::Json`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisQuery {
    Refusals,
    Availability,
    Backups,
    /// Asks which cluster settings the node's own configuration overrides.
    Locks,
    /// Tests the settings of this group.
    Test(String),
    Restart,
    App(crate::app::AppRequest),
    Contacts,
    /// Asks for the key and the certificate of the authority with this SHA-256.
    NewAuthority([u8; 32]),
    /// One part of the node's history of outcomes.
    Outcomes(u8),
    /// Its slowest requests, busiest keys and resources.
    Load,
    /// The wall time that the node trusts.
    TrustedTime,
    /// Whether a check that began at most so long ago found all tables of the index intact. Starts
    /// one if there was none.
    TablesIntact {
        max_age_ms: u64,
    },
    /// A bucket's keys in each partition.
    KeyCounts(BucketId),
    /// Whether it is uploading a backup, and the newest one that it knows.
    S3Upload,
    /// What the app's code has used on the node, and its recent errors.
    Dependencies,
    Devices(DevicesRequest),
    /// Its last check-in with the vendor.
    CheckIn,
    /// The next bytes of a file in its backup directory. The node must understand format level 4.
    BackupChunk {
        name: String,
        offset: u64,
    },
    /// Takes the page that answers a user's form.
    FormResult {
        user: String,
        id: String,
    },
    /// The package with this SHA-256, if it is the last one that the node has planned.
    PlannedPackage(String),
    /// Summaries of the crash reports that were made since this wall time.
    CrashesSince(u64),
}

/// A request for a node's table of device contacts. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DevicesRequest {
    /// The first ids that match.
    Find(DeviceSearch),
    /// The last contacts of these ids, in all fleets.
    Lookup(Vec<String>),
    /// A sample from which the devices of this fleet, or of all fleets, are counted.
    Sample(Option<String>),
    /// Removes a device's last contact. The node must understand format level 4.
    Forget { fleet: String, id: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeviceSearch {
    pub fleet: Option<String>,
    /// A part of the id. The case of ASCII letters is ignored.
    pub text: String,
    /// Only greater ids.
    pub after: String,
    /// Only devices that have, or have not, made a request recently.
    pub is_active: Option<bool>,
    /// Only devices whose last request was refused.
    pub only_refused: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinesRequest {
    /// Reads this node's log from the black box. `None` means the receiver's own.
    pub of: Option<NodeId>,
    pub search: LineSearch,
    pub after: Option<Key>,
    pub before: Option<Key>,
    pub direction: Direction,
    pub lines_max: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinesFound {
    /// Encoded lines, in the requested direction.
    pub lines: Vec<Blob>,
    /// The stamp that the search reached, if it ended early.
    pub reached: Option<u64>,
    /// Lines that could not be read.
    pub damaged: u64,
    /// The last line of that log, whether or not it matches.
    pub last: Option<Key>,
}

/// The response to a [`DiagnosisRequest`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisResponse {
    /// One JSON summary for each report.
    Crashes(Vec<Blob>),
    /// `None` if the node does not have the report.
    Crash(Option<Blob>),
    /// The data is stored and synced.
    Kept,
    /// The node cannot answer, or did not understand the request.
    Nothing,
    Inside(Blob),
    Lines(Box<LinesFound>),
    /// The stamp of the last stored line; `None` if there is none.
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
    Boxes(Vec<Blob>),
    /// One JSON summary for each matching report.
    CrashesFound {
        reports: Vec<Blob>,
        /// The search ran out of time, so the oldest reports are missing.
        cut: bool,
    },
    Activity(Box<ActivityFound>),
    /// Empty after the end of the file.
    ReleasePiece(Blob),
    Json(Blob),
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ActivityFound {
    /// Samples of its history, sealed, oldest first.
    pub samples: Blob,
    /// One sealed sample over the last minute.
    pub minute: Blob,
    pub sizes: Vec<(BucketId, BucketSize)>,
    /// How many of the requested partitions `sizes` covers.
    pub counted: u32,
}
