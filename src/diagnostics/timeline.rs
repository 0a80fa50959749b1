//! The timeline is the cluster's history of events, such as alarms and configuration changes. This
//! module stores this node's events. It also fetches the events of all nodes, and merges them with
//! [`ringfort_observe::timeline`].
//!
//! The latest events stay in memory. Some kinds of event are persistent: they are also written to
//! disk, as timeline entries. If the disk is full or slow, entries are dropped, so that nothing
//! blocks.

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
/// The size of one segment file. Old entries are deleted one segment (a sixteenth of the timeline)
/// at a time.
const TIMELINE_SEGMENT_BYTES: u64 = 1024 * 1024;
/// The capacity of the queue of entries that wait for the disk. Even a long disk stall should not
/// fill it.
const TIMELINE_QUEUE_MAX: usize = 1000;

const TIMELINE_SIZE_LIMITS: SizeLimits = SizeLimits {
    segment_bytes: TIMELINE_SEGMENT_BYTES,
    total_bytes: TIMELINE_LOG_BYTES,
};

/// The entries of all nodes.
struct MergedTimeline {
    /// Whether some node may have older entries that were not read.
    is_truncated: bool,
    /// The entries, each with its cause and the nodes that reported it.
    linked_entries: Vec<LinkedEntry>,
    /// The nodes that did not respond, with the reason.
    unanswered: BTreeMap<NodeId, String>,
}

/// The time limit of a search. A search that stops before the oldest entry reports that more
/// entries may match.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Filter {
    /// The start of the period in Unix milliseconds, inclusive.
    pub since_ms: u64,
    /// The end of the period in Unix milliseconds, inclusive.
    pub until_ms: u64,
    /// Selects the entries about the given node. Two further kinds of entry match:
    /// - those that name no node and that only the given node reported;
    /// - alarms that the given node reported and that several nodes may share
    ///   (`Code::has_common_cause`).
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
    /// The id of the entry that caused this entry.
    pub cause: Option<String>,
    pub cause_text: Option<String>,
    /// For a cleared alarm, the id of the entry that raised the alarm.
    pub ends: Option<String>,
    /// Structured details of the change. Null if they come from a newer release, in a format that
    /// this release cannot read.
    #[serde(default, deserialize_with = "facts::deserialize_or_none")]
    pub facts: Option<EventFacts>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Timeline")]
pub struct TimelineView {
    /// The entries, oldest first.
    pub entries: Vec<EntryView>,
    /// Whether older entries may match too.
    pub more: bool,
    /// The nodes that did not respond, with the reason.
    pub unanswered: BTreeMap<NodeId, String>,
}

/// The text is not in any of the accepted time formats.
#[derive(Debug, thiserror::Error)]
#[error("not {ACCEPTED_FORMS_WITH_RELATIVE}")]
pub struct InvalidTime;

impl Filter {
    /// Parses a time that a user has entered. It is absolute, or relative such as `2h` (two hours
    /// ago). The result is a period, because a date, for example, covers a whole day.
    pub fn parse_period(text: &str) -> Result<Period, InvalidTime> {
        Period::parse_absolute_or_relative(text, WallTime::now().as_millis()).ok_or(InvalidTime)
    }

    /// Like [`Self::parse_period`], but returns only the period's first millisecond.
    pub fn parse_instant_ms(text: &str) -> Result<u64, InvalidTime> {
        Self::parse_period(text).map(|period| period.first_ms)
    }

    fn matches(&self, linked_entry: &LinkedEntry) -> bool {
        let entry = &linked_entry.entry;
        let is_common_cause_alarm = entry
            .alarm_code
            .as_deref()
            .and_then(Code::from_name)
            .is_some_and(Code::has_common_cause);
        let is_about = |node: NodeId| {
            entry.node == Some(node)
                || (is_common_cause_alarm && linked_entry.reporters.contains(&node))
                || (entry.node.is_none() && linked_entry.reporters == [node])
        };
        (self.since_ms..=self.until_ms).contains(&entry.timestamp_ms())
            && self.node.is_none_or(is_about)
            && self.matches_content(entry)
    }

    fn matches_content(&self, entry: &TimelineEntry) -> bool {
        self.kind.as_ref().is_none_or(|kind| *kind == entry.kind) && self.phrase.is_in(&entry.text)
    }

    /// Whether the filter selects by kind or text. Matches may then be rare, so finding them can
    /// require reading far into the past.
    pub fn is_search(&self) -> bool {
        self.kind.is_some() || !self.phrase.is_empty()
    }
}

impl MergedTimeline {
    fn view(&self, filter: &Filter) -> TimelineView {
        let text_by_id: BTreeMap<&str, &str> = self
            .linked_entries
            .iter()
            .map(|linked_entry| (&*linked_entry.entry.id, &*linked_entry.entry.text))
            .collect();
        let matching: Vec<&LinkedEntry> = self
            .linked_entries
            .iter()
            .filter(|linked_entry| filter.matches(linked_entry))
            .collect();
        let excess_count = matching.len().saturating_sub(filter.limit);

        let entry_view = |linked_entry: &&LinkedEntry| {
            let linked_entry = (*linked_entry).clone();
            let at = time::rfc3339(linked_entry.entry.timestamp_ms());
            let cause_text = linked_entry
                .cause_id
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
                cause: linked_entry.cause_id,
                cause_text,
                ends: linked_entry.raise_entry_id,
                facts: Some(linked_entry.entry.facts),
            }
        };
        TimelineView {
            entries: matching.iter().skip(excess_count).map(entry_view).collect(),
            more: excess_count > 0 || self.is_truncated,
            unanswered: self.unanswered.clone(),
        }
    }
}

/// Stores this node's events: the latest in memory, and those of persistent kinds on disk.
pub struct Timeline {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) disk: Arc<DataDisk>,
    /// The black box replicates this node's timeline to other nodes, and stores copies of their
    /// timelines.
    black_box: Arc<BlackBox>,
    /// Queues entries for the disk.
    queue_sender: mpsc::Sender<LogRecord>,
    /// The receiving end of `queue_sender`, until [`Self::run`] takes it.
    queue_receiver: Mutex<Option<mpsc::Receiver<LogRecord>>>,
    /// The latest events, for the API's event stream. Timeline requests include them too, in case
    /// the disk cannot be read.
    recent_events: Mutex<RecentEvents>,
    /// The sequence number of the latest event. A change wakes the subscribers of the event stream.
    last_seq: watch::Sender<u64>,
    /// The hybrid logical clock (HLC) timestamp of the last persistent event.
    last_stamp: AtomicU64,
    /// The number of consecutive entries that were dropped because the queue was full.
    consecutive_drop_count: AtomicU64,
}

impl Timeline {
    pub fn new(runtime: &Runtime, black_box: Arc<BlackBox>) -> Self {
        let (queue_sender, queue_receiver) = mpsc::channel(TIMELINE_QUEUE_MAX);
        Self {
            cluster: runtime.cluster.clone(),
            disk: runtime.disk.clone(),
            black_box,
            queue_sender,
            queue_receiver: Mutex::new(Some(queue_receiver)),
            recent_events: Mutex::default(),
            last_seq: watch::Sender::default(),
            last_stamp: AtomicU64::default(),
            consecutive_drop_count: AtomicU64::default(),
        }
    }

    /// Writes queued entries to disk. Returns once it has handled the entry that records this
    /// node's shutdown.
    pub async fn run(self: Arc<Self>) {
        let Some(mut queue) = self.queue_receiver.lock().take() else {
            return;
        };
        let mut writer = None;
        while let Some(first_record) = queue.recv().await {
            let mut records = vec![first_record];
            while let Ok(record) = queue.try_recv() {
                records.push(record);
            }
            let is_shutdown_entry = |record: &LogRecord| {
                record
                    .fields
                    .get("kind")
                    .is_some_and(|kind| kind == Kind::NodeStopped.name())
            };
            let has_shutdown_entry = records.iter().any(is_shutdown_entry);

            let dir = self.dir();
            let write_task = worker::run_blocking_io("writing the timeline", move || {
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

            if has_shutdown_entry {
                return;
            }
        }
    }

    /// Assigns sequence numbers to the events, stores them in memory, and queues the persistent
    /// ones for the disk. An entry that does not fit into the queue is dropped and counted.
    fn append_to_timeline(&self, events: Vec<Event>) {
        let node = self.cluster.identity.node;
        let incarnation = self.incarnation();
        let mut recent = self.recent_events.lock();
        for event in events {
            let seq = recent.last_seq() + 1;
            let at_ms = WallTime::now().as_millis();
            let mut numbered_event = NumberedEvent {
                seq,
                at_ms,
                stamp: Stamp::start_of_ms(at_ms),
                dropped_entry_count: 0,
                event,
            };
            if numbered_event.event.kind.is_persistent() {
                let hlc_now = self.cluster.log_timestamp().max(numbered_event.stamp.0);
                let previous_stamp =
                    Stamp(self.last_stamp.load(Ordering::Relaxed)).reset_if_ahead_of(at_ms);
                numbered_event.stamp = Stamp(timeline::next_timestamp(previous_stamp.0, hlc_now));
                self.last_stamp
                    .store(numbered_event.stamp.0, Ordering::Relaxed);

                numbered_event.dropped_entry_count =
                    self.consecutive_drop_count.swap(0, Ordering::Relaxed);
                if self
                    .queue_sender
                    .try_send(to_log_record(node, incarnation, &numbered_event))
                    .is_err()
                {
                    self.consecutive_drop_count
                        .store(numbered_event.dropped_entry_count + 1, Ordering::Relaxed);
                }
            }
            recent.push(numbered_event);
        }
        self.last_seq.send_replace(recent.last_seq());
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.black_box.blackbox_dir().join(TIMELINE_DIR)
    }

    /// Handles a timeline request: returns the newest page of this node's entries in the given
    /// period. If `source_node` is set, reads the local copy of that node's timeline instead.
    pub async fn timeline_response(
        &self,
        source_node: Option<NodeId>,
        since_ms: u64,
        until_ms: u64,
    ) -> DiagnosisResponse {
        let dir = source_node.map_or_else(
            || self.dir(),
            |node| self.black_box.copy_dir(node, TIMELINE_DIR),
        );
        let is_open_ended = until_ms >= Filter::default().until_ms;
        let search_end_stamp = move |copy_last_stamp| {
            if is_open_ended {
                logs::open_ended_search_limit(since_ms, copy_last_stamp)
            } else {
                Stamp::end_of_ms(until_ms).0
            }
        };

        let read_task = worker::run_blocking_io("reading the timeline", move || {
            let reader = logs::reader(dir);
            let copy_last_stamp = if source_node.is_some() {
                let last_line = reader.tail(1).ok().and_then(|mut lines| lines.pop());
                last_line.map(|line| Stamp(line.properties.timestamp))
            } else {
                None
            };

            let since = Stamp::start_of_ms(since_ms).0;
            let until = search_end_stamp(copy_last_stamp);
            let query = PageQuery {
                since,
                until,
                lines_max: TIMELINE_PAGE_MAX,
                ..PageQuery::default()
            };
            reader.read_page(ReadFrom::Before(u64::MAX), &query, &MatchAll)
        });
        let read_result = read_task
            .await
            .inspect_err(|error| tracing::warn!(%error, "cannot read the timeline"));

        let lines = match (read_result, source_node) {
            (Ok(page), _) => page.lines.into_iter().map(|line| line.bytes).collect(),
            (Err(_), None) => Vec::new(),
            (Err(_), Some(_)) => return DiagnosisResponse::Unavailable,
        };

        let recent_lines = if source_node.is_none() {
            self.encode_recent_events(since_ms, Stamp(search_end_stamp(None)).ms())
        } else {
            Vec::new()
        };
        DiagnosisResponse::Timeline(
            newest_page(lines, recent_lines)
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

    /// Encodes the persistent events that are in memory and within the given period.
    fn encode_recent_events(&self, since_ms: u64, until_ms: u64) -> Vec<Vec<u8>> {
        let node = self.cluster.identity.node;
        let incarnation = self.incarnation();
        let recent = self.recent_events.lock();
        let matching = recent
            .persistent_events()
            .filter(|numbered_event| (since_ms..=until_ms).contains(&numbered_event.stamp.ms()));
        matching
            .map(|numbered_event| to_log_record(node, incarnation, numbered_event).encode())
            .collect()
    }

    /// The merged timeline of all nodes.
    pub async fn view(&self, filter: &Filter) -> TimelineView {
        self.fetch_merged(filter).await.view(filter)
    }

    /// Fetches the entries of all nodes, page by page from newest to oldest. Stops early once it
    /// has more than `filter.limit` matches, or after [`SEARCH_TIME_MAX`].
    async fn fetch_merged(&self, filter: &Filter) -> MergedTimeline {
        // Widen the period at both ends, so that entries can be linked to related ones outside it.
        let since_ms = filter.since_ms.saturating_sub(TIMELINE_CAUSE_WINDOW_MS);
        let mut until_ms = filter
            .until_ms
            .saturating_add(TIMELINE_CAUSE_WINDOW_MS)
            .min(Filter::default().until_ms);
        let deadline = time::mono() + SEARCH_TIME_MAX;

        let mut entries = BTreeMap::new();
        let mut unanswered = BTreeMap::new();
        loop {
            let pages = self.fetch_pages(since_ms, until_ms, &mut unanswered).await;
            let full_pages = pages
                .iter()
                .filter(|node_entries| node_entries.len() >= TIMELINE_PAGE_MAX);
            // A node with a full page may have older entries. So the merged list is complete only
            // for the period that all full pages cover. For example, if two full pages reach back
            // to 9:00 and 10:00, it is complete from 10:00.
            let complete_from_ms = full_pages
                .filter_map(|node_entries| {
                    node_entries.iter().map(TimelineEntry::timestamp_ms).min()
                })
                .max();
            entries.extend(
                pages
                    .into_iter()
                    .flatten()
                    .map(|entry| (entry.id.clone(), entry)),
            );

            let has_enough_matches = |complete_from_ms| {
                let complete_entries = entries.values().filter(|entry| {
                    (complete_from_ms..=filter.until_ms).contains(&entry.timestamp_ms())
                });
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
                linked_entries: timeline::merge_and_link(entries.into_values().collect()),
                unanswered,
                is_truncated,
            };
        }
    }

    /// Fetches the newest entries of a period, as one page per node. For an unresponsive node,
    /// there is one page per copy of its timeline. Adds such nodes to `unanswered`.
    async fn fetch_pages(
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

        let mut pages = Vec::new();
        for response in query_all_nodes(None).await {
            match response.response {
                Ok(DiagnosisResponse::Timeline(lines)) => {
                    pages.push(parse_entries(response.node, &lines))
                }
                Ok(_) => {
                    unanswered.insert(response.node, "its answer is not understood".to_owned());
                }
                Err(reason) => {
                    unanswered.insert(response.node, reason.to_owned());
                }
            }
        }

        // For nodes that did not respond, use the copies of their timelines that other nodes keep.
        for node in unanswered.keys() {
            for response in query_all_nodes(Some(*node)).await {
                if let Ok(DiagnosisResponse::Timeline(lines)) = response.response {
                    pages.push(parse_entries(*node, &lines));
                }
            }
        }

        pages
    }
}

/// Converts an event to a log record, the format for the disk and the network.
fn to_log_record(reporter: NodeId, incarnation: u64, numbered_event: &NumberedEvent) -> LogRecord {
    let event = numbered_event.event.clone();
    let text = match numbered_event.dropped_entry_count {
        0 => event.text,
        lost => format!("{} ({lost} entries before this one are lost)", event.text),
    };
    let id = EventId {
        node: reporter,
        incarnation,
        seq: numbered_event.seq,
    };

    let entry = TimelineEntry {
        id: id.to_string(),
        timestamp: numbered_event.stamp,
        reporter,
        kind: event.kind.name().to_owned(),
        node: event.node,
        alarm_code: event.alarm_code.map(str::to_owned),
        change_number: event.change_id,
        requested_by: event.requested_by,
        text,
        facts: event.facts,
    };
    entry.to_record(incarnation, numbered_event.seq)
}

/// Merges the lines from disk and from memory, and returns the newest page. A line may be in both
/// lists, and either list may reach further into the past.
fn newest_page(stored_lines: Vec<Vec<u8>>, recent_lines: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let with_stamp = |line: Vec<u8>| {
        (
            logs::indexed_properties(&line).map(|properties| properties.timestamp),
            line,
        )
    };
    let by_stamp =
        BTreeSet::from_iter(stored_lines.into_iter().chain(recent_lines).map(with_stamp));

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
