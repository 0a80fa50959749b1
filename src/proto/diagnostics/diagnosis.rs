//! Defines the diagnostic requests between nodes, such as those for crash reports, log lines and the timeline. Content
//! travels as the JSON that is on disk, so a later release can read an earlier one's. The node that shows it parses and
//! bounds it.

use serde::{Deserialize, Serialize};

use crate::diagnostics::crash::filter;
use crate::diagnostics::logline::filter::Search;
use crate::diagnostics::logline::merge::Direction;
use crate::diagnostics::logline::{Key, Level};
use crate::kv::bucket::BucketSize;
use crate::kv::rows::Partitions;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId};

/// What is asked. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisRequest {
    /// Crash reports that you keep, your own and others', in short.
    Crashes,
    Crash {
        id: String,
    },
    /// Keep this report of mine: its JSON.
    KeepCrash(Blob),
    Inside,
    Lines(Box<LinesRequest>),
    /// How far do you keep this log of mine?
    LogEnd {
        log: String,
    },
    /// Keep these lines of this log of mine, in order.
    KeepLines {
        log: String,
        /// Lines as they are written.
        lines: Vec<Blob>,
    },
    /// Log this part of the program so for a time.
    SetLevel {
        target: String,
        level: Level,
        for_ms: u64,
    },
    /// What is wrong, as you see it.
    Alarms,
    /// What changed, as you saw it: the newest entries.
    Timeline {
        /// As this node saw it, from the black box; as you did where none is named.
        of: Option<NodeId>,
        /// Wall milliseconds from which on.
        since_ms: u64,
        /// Wall milliseconds up to which.
        until_ms: u64,
    },
    /// The last lines of a log.
    LogTail {
        /// Of this node, from the black box; of the asked one itself where none is named.
        of: Option<NodeId>,
        log: String,
        /// At most so many.
        lines_max: u32,
    },
    /// Whose logs do you keep?
    Boxes,
    /// Crash reports that you keep and that say something, in short.
    FindCrashes(filter::Search),
    /// What you did lately, and what the buckets hold in some of your partitions.
    Activity {
        /// How far back, in seconds; one of those that charts have.
        span_s: u64,
        partitions: Partitions,
    },
    /// Of the signed file of a release.
    ReleasePiece {
        release: String,
        offset: u64,
    },
    /// Only for a node whose release reads format level 1.
    Ask(Question),
}

/// What [`DiagnosisResponse::Json`] answers. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    Refusals,
    Availability,
    Backups,
    /// Which of the cluster's settings does your own configuration override?
    Locks,
    /// Try the settings of this group.
    Test(String),
    Restart,
}

/// Lines that are looked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinesRequest {
    /// Of this node, from the black box; of the asked one itself where none is named.
    pub of: Option<NodeId>,
    pub search: Search,
    /// Only behind this one.
    pub after: Option<Key>,
    /// Only before this one.
    pub before: Option<Key>,
    pub direction: Direction,
    /// At most so many.
    pub lines_max: u32,
}

/// Lines that were found.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinesFound {
    /// As they are written, in the direction asked for.
    pub lines: Vec<Blob>,
    /// Where not everything was looked through: the stamp up to which it was.
    pub reached: Option<u64>,
    /// Lines that could not be read.
    pub damaged: u64,
    /// The last line of that log, whatever it says.
    pub last: Option<Key>,
}

/// What is answered. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosisResponse {
    /// Reports in short, a JSON object each.
    Crashes(Vec<Blob>),
    /// A whole report, where it is kept here.
    Crash(Option<Blob>),
    /// It is kept, and synced.
    Kept,
    /// This node cannot say, or did not understand.
    Nothing,
    Inside(Blob),
    Lines(Box<LinesFound>),
    /// The stamp of the last line that is kept of a log; none where nothing is.
    LogEnd(Option<u64>),
    LevelSet,
    /// It is not done, for this reason.
    Refused(String),
    /// What is wrong, a JSON object each.
    Alarms(Vec<Blob>),
    /// What changed, newest first, a line each.
    Timeline(Vec<Blob>),
    /// Lines as they are written, oldest first.
    LogTail(Vec<Blob>),
    /// Whose logs are kept, a JSON object each.
    Boxes(Vec<Blob>),
    /// Reports in short that say it, a JSON object each.
    CrashesFound {
        reports: Vec<Blob>,
        /// Not all could be looked through in time: the oldest ones are missing.
        cut: bool,
    },
    Activity(Box<ActivityFound>),
    /// Empty behind the end.
    ReleasePiece(Blob),
    Json(Blob),
}

/// What a node did, and what it holds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ActivityFound {
    /// Samples of its history, sealed, oldest first.
    pub samples: Blob,
    /// One over the last minute, sealed.
    pub minute: Blob,
    pub sizes: Vec<(BucketId, BucketSize)>,
    /// In so many of the partitions that were asked for.
    pub counted: u32,
}
