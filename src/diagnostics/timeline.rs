//! The timeline: the cluster's history of events, such as alarms and configuration changes. This
//! module stores this node's events, and merges those of all nodes with
//! [`ringfort_observe::timeline`]. The latest events stay in memory, and all but the transient
//! kinds also go to disk. If the disk is full or slow, entries are dropped, so that nothing blocks.

pub mod events;
pub mod files;
pub(crate) mod suspects;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use crate::blackbox::{BlackBox, TIMELINE_DIR};
use crate::logs;
use crate::timeline::events::EventId;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{TIMELINE_CAUSE_WINDOW_MS, TIMELINE_PAGE_MAX};
use ringfort_base::search::Phrase;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{schema, sort};
use ringfort_observe::event::{Event, Kind, NumberedEvent, RecentEvents};
use ringfort_observe::logline::LogRecord;
use ringfort_observe::timeline;
use ringfort_observe::timeline::{LinkedEntry, TimelineEntry};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::diagnostics::facts::{self, EventFacts};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_proto::typed_time::{ACCEPTED_FORMS_WITH_RELATIVE, Period};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::log_file::read::{MatchAll, PageQuery, ReadFrom};
use ringfort_store::log_file::{SizeLimits, Writer};

/// The size of the timeline on disk. At about 300 bytes per entry, it holds tens of thousands of
/// entries, which cover years of changes.
const TIMELINE_LOG_BYTES: u64 = 16 * 1024 * 1024;
/// The size of one segment, so that the oldest sixteenth of the timeline is dropped at a time.
const TIMELINE_SEGMENT_BYTES: u64 = 1024 * 1024;
/// The limit on entries that wait for the disk. It exceeds what a cluster produces during the
/// longest disk stall.
const TIMELINE_QUEUE_MAX: usize = 1000;

const TIMELINE_SIZE_LIMITS: SizeLimits = SizeLimits {
    segment_bytes: TIMELINE_SEGMENT_BYTES,
    total_bytes: TIMELINE_LOG_BYTES,
};

/// The entries of all nodes.
struct MergedTimeline {
    /// Whether nodes have older entries that were not read.
    is_truncated: bool,
    /// The entries, each linked to its cause and to the nodes that reported it.
    linked: Vec<LinkedEntry>,
    unanswered: BTreeMap<NodeId, String>,
}

/// A search stops after this long. If it has not reached the oldest entry, it reports that more
/// entries may match.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Filter {
    /// The start of the period in Unix milliseconds, inclusive.
    pub since_ms: u64,
    /// The end of the period in Unix milliseconds, inclusive.
    pub until_ms: u64,
    /// Selects the entries about this node, and the entries about no particular node that only this
    /// node has reported.
    pub node: Option<NodeId>,
    pub kind: Option<String>,
    pub phrase: Phrase,
    /// The maximum number of entries to return. If more match, the newest are returned.
    pub limit: usize,
}

impl Default for Filter {
    fn default() -> Self {
        Self {
            since_ms: 0,
            until_ms: u64::MAX >> 16,
            node: None,
            kind: None,
            phrase: Phrase::default(),
            limit: TIMELINE_PAGE_MAX,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "TimelineEntry")]
pub struct EntryView {
    pub id: String,
    /// When a node first observed the change.
    #[schemars(transform = schema::time)]
    pub at: String,
    pub kind: String,
    /// The node that the entry is about.
    pub node: Option<NodeId>,
    pub code: Option<String>,
    /// The user who requested the change.
    pub by: Option<String>,
    pub text: String,
    /// The nodes that reported the change.
    pub told_by: Vec<NodeId>,
    /// The id of the entry that caused this one.
    pub cause: Option<String>,
    pub cause_text: Option<String>,
    /// For a cleared alarm, the id of the entry that raised the alarm.
    pub ends: Option<String>,
    /// Structured details of the change. Null if a later release has sent details that this release
    /// cannot read.
    #[serde(default, deserialize_with = "facts::deserialize_or_none")]
    pub facts: Option<EventFacts>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Timeline")]
pub struct TimelineView {
    /// The entries, oldest first.
    pub entries: Vec<EntryView>,
    /// Whether older entries match too.
    pub more: bool,
    /// The nodes that did not respond, with the reason.
    pub unanswered: BTreeMap<NodeId, String>,
}

/// The text is not in any of the accepted time formats.
#[derive(Debug, thiserror::Error)]
#[error("not {ACCEPTED_FORMS_WITH_RELATIVE}")]
pub struct InvalidTime;

impl Filter {
    /// Parses an absolute time as users type it, or a duration before now, such as `2h`.
    pub fn parse_period(text: &str) -> Result<Period, InvalidTime> {
        Period::parse_or_ago(text, WallTime::now().as_millis()).ok_or(InvalidTime)
    }

    /// Parses an absolute time or a duration before now, and returns the first millisecond of the
    /// period that the text denotes.
    pub fn parse_instant_ms(text: &str) -> Result<u64, InvalidTime> {
        Self::parse_period(text).map(|period| period.first_ms)
    }

    fn matches(&self, linked_entry: &LinkedEntry) -> bool {
        let entry = &linked_entry.entry;
        let is_shared_alarm = entry
            .alarm_code
            .as_deref()
            .and_then(Code::from_name)
            .is_some_and(Code::has_common_cause);
        let is_about = |node: NodeId| {
            entry.node == Some(node)
                || (is_shared_alarm && linked_entry.reporters.contains(&node))
                || (entry.node.is_none() && linked_entry.reporters == [node])
        };
        (self.since_ms..=self.until_ms).contains(&entry.at_ms())
            && self.node.is_none_or(is_about)
            && self.matches_content(entry)
    }

    fn matches_content(&self, entry: &TimelineEntry) -> bool {
        self.kind.as_ref().is_none_or(|kind| *kind == entry.kind) && self.phrase.is_in(&entry.text)
    }

    /// Whether the filter selects by kind or text. Matches may then be rare, so the newest entries
    /// of each node are not enough.
    pub fn is_a_search(&self) -> bool {
        self.kind.is_some() || !self.phrase.is_empty()
    }
}

impl MergedTimeline {
    fn view(&self, filter: &Filter) -> TimelineView {
        let text_by_id: BTreeMap<&str, &str> = self
            .linked
            .iter()
            .map(|linked_entry| (&*linked_entry.entry.id, &*linked_entry.entry.text))
            .collect();
        let matching: Vec<&LinkedEntry> = self
            .linked
            .iter()
            .filter(|linked_entry| filter.matches(linked_entry))
            .collect();
        let excess_count = matching.len().saturating_sub(filter.limit);

        let view = |linked_entry: &&LinkedEntry| {
            let linked_entry = (*linked_entry).clone();
            let at = time::rfc3339(linked_entry.entry.at_ms());
            let cause_text = linked_entry
                .cause
                .as_deref()
                .and_then(|cause| text_by_id.get(cause))
                .map(|text| (*text).to_owned());
            EntryView {
                id: linked_entry.entry.id,
                at,
                kind: linked_entry.entry.kind,
                node: linked_entry.entry.node,
                code: linked_entry.entry.alarm_code,
                by: linked_entry.entry.requested_by,
                text: linked_entry.entry.text,
                told_by: linked_entry.reporters,
                cause: linked_entry.cause,
                cause_text,
                ends: linked_entry.raise_entry,
                facts: Some(linked_entry.entry.facts),
            }
        };
        TimelineView {
            entries: matching.iter().skip(excess_count).map(view).collect(),
            more: excess_count > 0 || self.is_truncated,
            unanswered: self.unanswered.clone(),
        }
    }
}

/// Stores this node's events: the latest in memory, and all but the transient kinds on disk.
pub struct Timeline {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) disk: Arc<DataDisk>,
    black_box: Arc<BlackBox>,
    /// Queues entries for the disk.
    sender: mpsc::Sender<LogRecord>,
    /// The receiving end of `sender`, until [`Self::run`] takes it.
    queue: Mutex<Option<mpsc::Receiver<LogRecord>>>,
    /// The latest events. They serve the event stream, and also timeline requests if the directory
    /// on disk cannot be read.
    recent: Mutex<RecentEvents>,
    /// The sequence number of the latest event. A change wakes the subscribers of the event stream.
    last_seq: watch::Sender<u64>,
    /// The hybrid logical clock (HLC) timestamp of the last persistent event.
    last_stamp: AtomicU64,
    /// Entries dropped because the queue was full, since the last entry that was queued.
    dropped_entries: AtomicU64,
}

impl Timeline {
    pub fn new(runtime: &Runtime, black_box: Arc<BlackBox>) -> Self {
        let (sender, queue) = mpsc::channel(TIMELINE_QUEUE_MAX);
        Self {
            cluster: runtime.cluster.clone(),
            disk: runtime.disk.clone(),
            black_box,
            sender,
            queue: Mutex::new(Some(queue)),
            recent: Mutex::default(),
            last_seq: watch::Sender::default(),
            last_stamp: AtomicU64::default(),
            dropped_entries: AtomicU64::default(),
        }
    }

    /// Writes queued entries to disk. Returns once it has handled the entry that records this
    /// node's shutdown.
    pub async fn run(self: Arc<Self>) {
        let Some(mut queue) = self.queue.lock().take() else {
            return;
        };
        let mut writer = None;
        while let Some(first_record) = queue.recv().await {
            let mut records = vec![first_record];
            while let Ok(record) = queue.try_recv() {
                records.push(record);
            }
            let is_stop = |record: &LogRecord| {
                record
                    .fields
                    .get("kind")
                    .is_some_and(|kind| kind == Kind::NodeStopped.name())
            };
            let has_stop = records.iter().any(is_stop);

            let dir = self.dir();
            let write_task = worker::block_io("writing the timeline", move || {
                append_records(writer, &dir, &records)
            });
            writer = match write_task.await {
                Ok(writer) => {
                    self.black_box.wake_sender();
                    Some(writer)
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot write the timeline");
                    worker::record_error(&error);
                    None
                }
            };

            if has_stop {
                return;
            }
        }
    }

    /// Numbers the events and queues the persistent ones for the disk. An event that finds the
    /// queue full is counted as lost.
    fn append_to_timeline(&self, events: Vec<Event>) {
        let node = self.cluster.identity.node;
        let incarnation = self.incarnation();
        let mut recent = self.recent.lock();
        for event in events {
            let seq = recent.last_seq() + 1;
            let at_ms = WallTime::now().as_millis();
            let mut numbered_event = NumberedEvent {
                seq,
                at_ms,
                stamp: Stamp::start_of_ms(at_ms),
                lost_before: 0,
                event,
            };
            if numbered_event.event.kind.is_persistent() {
                let hlc_now = self.cluster.log_timestamp().max(numbered_event.stamp.0);
                let previous_stamp =
                    Stamp(self.last_stamp.load(Ordering::Relaxed)).reset_if_ahead_of(at_ms);
                numbered_event.stamp = Stamp(timeline::next_timestamp(previous_stamp.0, hlc_now));
                self.last_stamp
                    .store(numbered_event.stamp.0, Ordering::Relaxed);

                numbered_event.lost_before = self.dropped_entries.swap(0, Ordering::Relaxed);
                if self
                    .sender
                    .try_send(record_of(node, incarnation, &numbered_event))
                    .is_err()
                {
                    self.dropped_entries
                        .store(numbered_event.lost_before + 1, Ordering::Relaxed);
                }
            }
            recent.push(numbered_event);
        }
        self.last_seq.send_replace(recent.last_seq());
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.black_box.blackbox_dir().join(TIMELINE_DIR)
    }

    /// Handles a timeline request. Returns this node's newest entries or, if `of_node` is set, the
    /// newest entries in the local copy of that node's timeline.
    pub async fn timeline_response(
        &self,
        of_node: Option<NodeId>,
        since_ms: u64,
        until_ms: u64,
    ) -> DiagnosisResponse {
        let dir = of_node.map_or_else(
            || self.dir(),
            |node| self.black_box.copy_dir(node, TIMELINE_DIR),
        );
        let is_open_ended = until_ms >= Filter::default().until_ms;
        let end_stamp = move |copy_last_stamp| {
            if is_open_ended {
                logs::open_ended_search_limit(since_ms, copy_last_stamp)
            } else {
                Stamp::end_of_ms(until_ms).0
            }
        };

        let read = worker::block_io("reading the timeline", move || {
            let reader = logs::reader(dir);
            let copy_last_stamp = if of_node.is_some() {
                let last_line = reader.tail(1).ok().and_then(|mut lines| lines.pop());
                last_line.map(|line| Stamp(line.properties.timestamp))
            } else {
                None
            };

            let since = Stamp::start_of_ms(since_ms).0;
            let until = end_stamp(copy_last_stamp);
            let query = PageQuery {
                since,
                until,
                lines_max: TIMELINE_PAGE_MAX,
                ..PageQuery::default()
            };
            reader.read_page(ReadFrom::Before(u64::MAX), &query, &MatchAll)
        });
        let read = read
            .await
            .inspect_err(|error| tracing::warn!(%error, "cannot read the timeline"));

        let lines = match (read, of_node) {
            (Ok(page), _) => page.lines.into_iter().map(|line| line.bytes).collect(),
            (Err(_), None) => Vec::new(),
            (Err(_), Some(_)) => return DiagnosisResponse::Unavailable,
        };

        let recent = if of_node.is_none() {
            self.encode_recent_events(since_ms, Stamp(end_stamp(None)).ms())
        } else {
            Vec::new()
        };
        DiagnosisResponse::Timeline(
            newest_page(lines, recent)
                .into_iter()
                .map(|line| Blob(line.into()))
                .collect(),
        )
    }

    /// This node's entries since `since_ms`, oldest first.
    pub(crate) async fn local_entries(&self, since_ms: u64) -> Vec<TimelineEntry> {
        let lines = self
            .timeline_response(None, since_ms, Filter::default().until_ms)
            .await;
        let DiagnosisResponse::Timeline(lines) = lines else {
            return Vec::new();
        };
        let mut entries = parse_entries(self.cluster.identity.node, &lines);
        sort::by_key(&mut entries, |entry| entry.timestamp);
        entries
    }

    /// Encodes the persistent events of a period that are still in memory.
    fn encode_recent_events(&self, since_ms: u64, until_ms: u64) -> Vec<Vec<u8>> {
        let node = self.cluster.identity.node;
        let incarnation = self.incarnation();
        let recent = self.recent.lock();
        let matching = recent
            .persistent_events()
            .filter(|numbered| (since_ms..=until_ms).contains(&numbered.stamp.ms()));
        matching
            .map(|numbered| record_of(node, incarnation, numbered).encode())
            .collect()
    }

    /// The merged timeline of all nodes.
    pub async fn view(&self, filter: &Filter) -> TimelineView {
        self.gather(filter).await.view(filter)
    }

    /// Fetches the entries of all nodes backwards in time, page by page, until there are enough
    /// matches or the time is up. It reads a few minutes beyond the filter's period on both sides,
    /// so that related entries can be linked.
    async fn gather(&self, filter: &Filter) -> MergedTimeline {
        let since_ms = filter.since_ms.saturating_sub(TIMELINE_CAUSE_WINDOW_MS);
        let mut until_ms = filter
            .until_ms
            .saturating_add(TIMELINE_CAUSE_WINDOW_MS)
            .min(Filter::default().until_ms);
        let deadline = time::mono() + SEARCH_TIME_MAX;

        let mut entries = BTreeMap::new();
        let mut unanswered = BTreeMap::new();
        loop {
            let page = self.gather_page(since_ms, until_ms, &mut unanswered).await;
            let full_pages = page
                .iter()
                .filter(|node_entries| node_entries.len() >= TIMELINE_PAGE_MAX);
            // A node whose page is full may have older entries. So the merged list is complete only
            // from the latest start time among the full pages.
            let complete_from_ms = full_pages
                .filter_map(|node_entries| node_entries.iter().map(TimelineEntry::at_ms).min())
                .max();
            entries.extend(
                page.into_iter()
                    .flatten()
                    .map(|entry| (entry.id.clone(), entry)),
            );

            let has_enough_matches = |complete_from_ms| {
                let complete_entries = entries
                    .values()
                    .filter(|entry| (complete_from_ms..=filter.until_ms).contains(&entry.at_ms()));
                complete_entries
                    .filter(|entry| filter.matches_content(entry))
                    .count()
                    > filter.limit
            };
            if let Some(complete_from_ms) = complete_from_ms
                && complete_from_ms < until_ms
                && !has_enough_matches(complete_from_ms)
                && time::mono() < deadline
            {
                until_ms = complete_from_ms;
                continue;
            }

            let is_truncated = complete_from_ms
                .is_some_and(|complete_from_ms| complete_from_ms >= filter.since_ms);
            return MergedTimeline {
                linked: timeline::merge_and_link(entries.into_values().collect()),
                unanswered,
                is_truncated,
            };
        }
    }

    /// Fetches the newest entries of a period, as one list for each node or for each copy of an
    /// unresponsive node's timeline.
    async fn gather_page(
        &self,
        since_ms: u64,
        until_ms: u64,
        unanswered: &mut BTreeMap<NodeId, String>,
    ) -> Vec<Vec<TimelineEntry>> {
        let query_all_nodes = move |source_node| async move {
            let request = DiagnosisRequest::Timeline {
                source_node,
                since_ms,
                until_ms,
            };
            let local_response = self.timeline_response(source_node, since_ms, until_ms);
            self.cluster.diagnose_all(&request, local_response).await
        };

        let mut entries = Vec::new();
        for response in query_all_nodes(None).await {
            match response.response {
                Ok(DiagnosisResponse::Timeline(lines)) => {
                    entries.push(parse_entries(response.node, &lines))
                }
                Ok(_) => {
                    unanswered.insert(response.node, "its answer is not understood".to_owned());
                }
                Err(why) => {
                    unanswered.insert(response.node, why.to_owned());
                }
            }
        }

        // For nodes that did not respond, use the copies of their timelines that other nodes keep.
        for node in unanswered.keys() {
            for response in query_all_nodes(Some(*node)).await {
                if let Ok(DiagnosisResponse::Timeline(lines)) = response.response {
                    entries.push(parse_entries(*node, &lines));
                }
            }
        }

        entries
    }
}

/// Converts an event to the form that it has on disk and between nodes.
fn record_of(reporter: NodeId, incarnation: u64, numbered: &NumberedEvent) -> LogRecord {
    let event = numbered.event.clone();
    let text = match numbered.lost_before {
        0 => event.text,
        lost => format!("{} ({lost} entries before this one are lost)", event.text),
    };
    let id = EventId {
        node: reporter,
        incarnation,
        seq: numbered.seq,
    };

    let entry = TimelineEntry {
        id: id.to_string(),
        timestamp: numbered.stamp,
        reporter,
        kind: event.kind.name().to_owned(),
        node: event.node,
        alarm_code: event.code.map(str::to_owned),
        change_number: event.change_id,
        requested_by: event.requested_by,
        text,
        facts: event.facts,
    };
    entry.to_record(incarnation, numbered.seq)
}

/// Merges the lines from disk and from memory, and returns the newest page. The two lists overlap,
/// and either may reach further back.
fn newest_page(stored: Vec<Vec<u8>>, recent: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let with_stamp = |line: Vec<u8>| {
        (
            logs::indexed_properties(&line).map(|properties| properties.timestamp),
            line,
        )
    };
    let by_stamp = BTreeSet::from_iter(stored.into_iter().chain(recent).map(with_stamp));

    let excess_count = by_stamp.len().saturating_sub(TIMELINE_PAGE_MAX);
    by_stamp
        .into_iter()
        .skip(excess_count)
        .map(|(_, line)| line)
        .collect()
}

/// Parses the entries of `node`. Skips invalid lines and those of other nodes.
fn parse_entries(node: NodeId, lines: &[Blob]) -> Vec<TimelineEntry> {
    let records = lines
        .iter()
        .take(TIMELINE_PAGE_MAX)
        .filter_map(|line| LogRecord::parse(&line.0));
    records
        .filter(|record| record.node == node)
        .filter_map(TimelineEntry::from_record)
        .collect()
}

/// Appends and syncs the records, and returns the writer. Opens the writer first if `writer` is
/// `None`.
fn append_records(writer: Option<Writer>, dir: &Path, records: &[LogRecord]) -> io::Result<Writer> {
    let mut writer = match writer {
        Some(writer) => writer,
        None => Writer::open(dir, TIMELINE_SIZE_LIMITS, logs::indexed_properties)?,
    };

    for record in records {
        logs::append(&mut writer, record)?;
    }
    writer.sync()?;
    Ok(writer)
}
