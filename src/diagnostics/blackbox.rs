//! Replicates a node's logs to other machines, so that the logs survive the loss of the node. There
//! are three logs: the main log, the timeline (cluster events) and the metrics log (`figures`).
//!
//! Each node sends its new log lines to up to two other nodes, its holders (see `holders`). After
//! an interruption, sending resumes after the last line that the holder has.
//!
//! A holder stores each copy under `blackbox/peers/NODE/LOG`. The directory `NODE`, with all copies
//! of that node's logs, is called the node's black box, or box.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub mod figures;
pub mod holders;

use tokio::sync::watch;

use crate::counters::CounterReader;
use crate::logs;
use crate::logs::Logs;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{
    BLACK_BOX_BYTES_MAX, BLACK_BOXES_MAX, CRASH_BYTES_PER_NODE_MAX, LOG_SEGMENT_BYTES,
    PEER_CLOCK_AHEAD_MS_MAX,
};
use ringfort_base::{sort, time};
use ringfort_observe::logline;
use ringfort_proto::control::State;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::drill::spare;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::log_file::read::{MatchAll, PageQuery, ReadFrom, Reader};
use ringfort_store::log_file::{SizeLimits, Writer};
use ringfort_store::partition::open::DiskStore;

/// The size limit of the main log in one node's box, enough for hundreds of thousands of lines.
const BOX_MAIN_LOG_BYTES_MAX: u64 = 31 * 1024 * 1024;
/// The space reserved for the index files of the logs in one node's box. They need far less.
const BOX_INDEX_BYTES_MAX: u64 = 1024 * 1024;
/// The size limit of each of the other two logs in one node's box: the timeline and the metrics
/// log.
const BOX_SMALL_LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The number of nodes that keep a copy of each node's logs.
const HOLDER_COUNT: usize = 2;
/// The maximum number of bytes of one log that are sent to a holder per [`SEND_INTERVAL`].
const BATCH_BYTES_MAX: usize = 256 * 1024;
/// The pause between two batches. If this node crashes, a holder that had caught up misses only the
/// lines of the last interval.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum backlog per log that is sent to a new or lagging holder. Older lines are skipped, so
/// that the holder receives the last minutes instead of weeks of history.
const BACKLOG_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The delay before a retry when a holder did not accept lines.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of lines in one request between nodes.
const REQUEST_LINES_MAX: usize = 4096;

/// The subdirectory of the data directory that holds this node's logs and other nodes' boxes.
pub const BLACKBOX_DIR: &str = "blackbox";
/// The directory of the timeline (the log of cluster events), under `blackbox`.
pub const TIMELINE_DIR: &str = "timeline";
/// The directory of other nodes' logs, under `blackbox`.
pub(super) const PEERS_DIR: &str = "peers";

/// The names of the replicated logs. Each log is a directory under `blackbox`. All three logs use
/// the same line header format.
pub(super) const REPLICATED_LOGS: [&str; 3] = [logs::LOG_DIR, TIMELINE_DIR, figures::FIGURES_DIR];

// The logs, indexes and crash reports of one node must fit into its box.
const _: () = assert!(
    BOX_MAIN_LOG_BYTES_MAX
        + 2 * BOX_SMALL_LOG_BYTES_MAX
        + BOX_INDEX_BYTES_MAX
        + CRASH_BYTES_PER_NODE_MAX
        <= BLACK_BOX_BYTES_MAX
);

/// The local copy of another node's log, opened for appending.
struct OpenCopy {
    writer: Writer,
    /// The hybrid logical clock (HLC) timestamp of the copy's last line.
    last_timestamp: Option<u64>,
}

/// How much of one log has been sent to one holder.
#[derive(Debug, Clone, Copy, Default)]
struct SendProgress {
    /// The next byte position to read in the local log. It is not a timestamp, because a wrong
    /// clock can put timestamps out of order. `None` until the holder has reported where its copy
    /// ends.
    position: Option<u64>,
    /// The earliest time for a retry after a failed send.
    retry_at: Option<Instant>,
}

/// One batch of lines to send.
struct LineBatch {
    lines: Vec<Blob>,
    /// The position at which the next batch begins.
    next_position: u64,
    /// Whether this batch reaches the end of the log.
    is_at_end: bool,
}

/// Sends this node's logs to other nodes, and stores copies of other nodes' logs.
pub struct BlackBox {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    store: Arc<DiskStore>,
    counter_reader: CounterReader,
    open_copies: Arc<Mutex<BTreeMap<(NodeId, &'static str), OpenCopy>>>,
    /// Changes after each append to the timeline or the metrics log.
    append_count: watch::Sender<u64>,
    logs: OnceLock<Logs>,
}

impl BlackBox {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            store: runtime.store.clone(),
            counter_reader: CounterReader::new(runtime),
            open_copies: Arc::default(),
            append_count: watch::Sender::default(),
            logs: OnceLock::default(),
        }
    }

    /// Sends the next batch, unless a recent attempt has failed. Returns whether the holder has
    /// caught up with the log.
    async fn send_batch(
        &self,
        holder: NodeId,
        log_name: &'static str,
        progress: &mut SendProgress,
    ) -> bool {
        if progress
            .retry_at
            .is_some_and(|retry_at| time::mono() < retry_at)
        {
            return false;
        }

        let send_outcome = self.try_send_batch(holder, log_name, progress).await;
        progress.retry_at = send_outcome.is_none().then(|| time::mono() + RETRY_DELAY);
        if send_outcome.is_none() {
            // Forget the position, so that the next attempt asks the holder where its copy ends. By
            // then, the holder may have been replaced or may have lost its copy.
            progress.position = None;
        }
        send_outcome.unwrap_or(false)
    }

    /// Sends the next batch, and returns whether the holder has caught up with the log. Returns
    /// `None` if the holder did not respond, if it refused the batch, or if the local log is
    /// unreadable.
    async fn try_send_batch(
        &self,
        holder: NodeId,
        log_name: &'static str,
        progress: &mut SendProgress,
    ) -> Option<bool> {
        let reader = logs::reader(self.blackbox_dir().join(log_name));
        if reader.total_bytes().ok()? == 0 {
            return Some(true);
        }

        // If the position is unknown, ask the holder for the timestamp of its last line.
        let position = progress.position;
        let mut last_timestamp = None;
        if position.is_none() {
            let log_name = log_name.to_owned();
            last_timestamp = self
                .send_log_request(holder, DiagnosisRequest::LogEnd { log: log_name })
                .await?;
        }

        let read_task = worker::run_blocking_io(READ_TASK_NAME, move || {
            let position = match position {
                Some(position) => Ok(position),
                None => resume_position(&reader, last_timestamp),
            };
            position.and_then(|position| read_batch(&reader, position))
        });
        let LineBatch {
            lines,
            next_position,
            is_at_end,
        } = read_task.await.ok()?;

        if !lines.is_empty() {
            let log_name = log_name.to_owned();
            self.send_log_request(
                holder,
                DiagnosisRequest::StoreLines {
                    log: log_name,
                    lines,
                },
            )
            .await?;
        }

        progress.position = Some(next_position);
        Some(is_at_end)
    }

    /// Sends a `LogEnd` or `StoreLines` request to a holder, and returns the timestamp of the last
    /// line in the holder's copy. Returns `None` if the request failed, and `Some(None)` if the
    /// copy is empty.
    async fn send_log_request(
        &self,
        holder: NodeId,
        request: DiagnosisRequest,
    ) -> Option<Option<u64>> {
        match self
            .cluster
            .diagnose_peer(holder, &request, DIAGNOSIS_TIMEOUT)
            .await
        {
            Ok(DiagnosisResponse::LogEnd(last_timestamp)) => Some(last_timestamp),
            Ok(_) | Err(_) => None,
        }
    }

    /// Wakes the background worker that sends the logs. Call it after an append to the timeline or
    /// the metrics log.
    pub(crate) fn wake_sender(&self) {
        self.append_count.send_modify(|count| *count += 1);
    }

    pub(crate) fn blackbox_dir(&self) -> PathBuf {
        self.disk.dir().join(BLACKBOX_DIR)
    }

    /// The directory of the local copy of another node's log.
    pub(crate) fn copy_dir(&self, node: NodeId, log_name: &str) -> PathBuf {
        self.blackbox_dir()
            .join(PEERS_DIR)
            .join(node.to_string())
            .join(log_name)
    }

    /// Tells `sender` where this node's copy of the sender's log `log_name` ends. The response is
    /// the timestamp of the copy's last line.
    pub async fn handle_log_end(&self, sender: NodeId, log_name: String) -> DiagnosisResponse {
        self.with_copy(sender, log_name, |copy| {
            DiagnosisResponse::LogEnd(copy.last_timestamp)
        })
        .await
    }

    /// Appends log lines from `sender` to this node's copy of that log.
    pub async fn handle_store_lines(
        &self,
        sender: NodeId,
        log_name: String,
        lines: Vec<Blob>,
    ) -> DiagnosisResponse {
        if lines.len() > REQUEST_LINES_MAX || self.disk.check_accepts_writes().is_err() {
            return DiagnosisResponse::Refused(
                "there is no room for lines of others now".to_owned(),
            );
        }

        let append = move |copy: &mut OpenCopy| {
            let write_failure_response = || {
                DiagnosisResponse::Refused("lines of another node could not be written".to_owned())
            };

            // A retry may repeat lines that are already stored. If the batch contains the copy's
            // last line, skip that line and all lines before it.
            let is_last_stored_line = |line: &Blob| {
                logs::indexed_properties(&line.0).is_some_and(|line_properties| {
                    Some(line_properties.timestamp) == copy.last_timestamp
                })
            };
            let duplicate_count = lines
                .iter()
                .position(is_last_stored_line)
                .map_or(0, |index| index + 1);

            for line in lines.into_iter().skip(duplicate_count) {
                // Accept only new lines that the sender wrote itself.
                let line_properties = logs::indexed_properties(&line.0).filter(|line_properties| {
                    copy.last_timestamp.is_none_or(|last_timestamp| {
                        is_new_timestamp(line_properties.timestamp, last_timestamp)
                    })
                });
                let is_from_sender =
                    logline::parse_head(&line.0).is_some_and(|header| header.key.node == sender);
                let Some(line_properties) = line_properties else {
                    continue;
                };
                if !is_from_sender {
                    continue;
                }

                if copy.writer.append(&line_properties, &line.0).is_err() {
                    return write_failure_response();
                }
                copy.last_timestamp = Some(line_properties.timestamp);
            }

            match copy.writer.flush() {
                Ok(()) => DiagnosisResponse::LogEnd(copy.last_timestamp),
                Err(_write_error) => write_failure_response(),
            }
        };
        self.with_copy(sender, log_name, append).await
    }

    /// Runs `operation` on the local copy of another node's log. Opens the copy first if needed.
    async fn with_copy(
        &self,
        node: NodeId,
        log_name: String,
        operation: impl FnOnce(&mut OpenCopy) -> DiagnosisResponse + Send + 'static,
    ) -> DiagnosisResponse {
        let Some(log_name) = REPLICATED_LOGS.into_iter().find(|name| *name == log_name) else {
            return DiagnosisResponse::Unavailable;
        };

        let open_copies = Arc::clone(&self.open_copies);
        let dir = self.copy_dir(node, log_name);
        let peers_dir = self.blackbox_dir().join(PEERS_DIR);

        let result = worker::run_blocking("keeping lines of another node", move || {
            let mut open_copies = open_copies.lock();
            if let std::collections::btree_map::Entry::Vacant(vacant) =
                open_copies.entry((node, log_name))
            {
                let new_copy =
                    open_copy(&dir, log_name).map_err(NodeError::io("opening a black box"))?;
                vacant.insert(new_copy);
                // Remove the oldest box if there are too many.
                if let Some(evicted_node) = evict_oldest_box(&peers_dir, node) {
                    open_copies.retain(|(source_node, _), _| *source_node != evicted_node);
                }
            }
            Ok(open_copies
                .get_mut(&(node, log_name))
                .map_or(DiagnosisResponse::Unavailable, operation))
        });
        result.await.unwrap_or(DiagnosisResponse::Unavailable)
    }

    /// Starts writing this process's main log to the data directory. Only the first call has an
    /// effect.
    pub fn start_persisting_log(&self, logs: &Logs) {
        if let Err(error) = logs.start_writing(
            &self.blackbox_dir().join(logs::LOG_DIR),
            self.cluster.identity.node,
        ) {
            tracing::error!(%error, "the log cannot be kept on disk; it goes to standard error only");
        }

        self.cluster.set_log_clock(Arc::new(logs.clone()));
        let _already_set = self.logs.set(logs.clone());
    }

    /// This process's main log, or `None` in tools and tests that do not write one.
    pub(crate) fn logs(&self) -> Option<&Logs> {
        self.logs.get()
    }
}

const READ_TASK_NAME: &str = "reading this node's logs";

/// Whether a line with `timestamp` should be appended to a copy whose last line has
/// `last_timestamp`. A line with a later timestamp is new. A line with a much earlier timestamp
/// also counts as new, because such a jump means that the sender's clock was set back.
fn is_new_timestamp(timestamp: u64, last_timestamp: u64) -> bool {
    timestamp > last_timestamp || Stamp(last_timestamp - timestamp).ms() >= PEER_CLOCK_AHEAD_MS_MAX
}

/// Returns the byte position in the local log at which to resume sending. `last_timestamp` is the
/// timestamp of the holder's last line, or `None` if its copy is empty.
fn resume_position(reader: &Reader, last_timestamp: Option<u64>) -> io::Result<u64> {
    let Some(last_timestamp) = last_timestamp else {
        return Ok(0);
    };

    // First search for the line with exactly `last_timestamp`. If a power cut removed it from the
    // local log, search for the latest line before it.
    for since in [last_timestamp, 0] {
        let query = PageQuery {
            since,
            until: last_timestamp,
            lines_max: 1,
            ..PageQuery::default()
        };
        if let Some(line) = reader
            .read_page(ReadFrom::Before(u64::MAX), &query, &MatchAll)?
            .lines
            .first()
        {
            return Ok(line.position + line.bytes.len() as u64 + 1);
        }
    }
    Ok(0)
}

/// Reads the next batch, starting at `position`. If the backlog exceeds [`BACKLOG_BYTES_MAX`],
/// skips its oldest lines.
fn read_batch(reader: &Reader, position: u64) -> io::Result<LineBatch> {
    let start = position.max(reader.end_position()?.saturating_sub(BACKLOG_BYTES_MAX));
    let query = PageQuery {
        bytes_max: BATCH_BYTES_MAX,
        lines_max: REQUEST_LINES_MAX,
        ..PageQuery::default()
    };
    let page = reader.read_page(ReadFrom::From(start), &query, &MatchAll)?;
    Ok(LineBatch {
        lines: logs::to_blobs(page.lines),
        next_position: page.next_position,
        is_at_end: page.is_last,
    })
}

fn open_copy(dir: &Path, log_name: &str) -> io::Result<OpenCopy> {
    let total_bytes_max = if log_name == logs::LOG_DIR {
        BOX_MAIN_LOG_BYTES_MAX
    } else {
        BOX_SMALL_LOG_BYTES_MAX
    };
    let size_limits = SizeLimits {
        segment_bytes: LOG_SEGMENT_BYTES.min(total_bytes_max / 4),
        total_bytes: total_bytes_max,
    };

    let writer = Writer::open(dir, size_limits, logs::indexed_properties)?;
    let last_timestamp = writer
        .reader()
        .tail(1)?
        .first()
        .map(|line| line.properties.timestamp);
    Ok(OpenCopy {
        writer,
        last_timestamp,
    })
}

/// If there are too many boxes, removes the least recently written box and returns its node. The
/// box of `protected_node` is never removed.
fn evict_oldest_box(peers_dir: &Path, protected_node: NodeId) -> Option<NodeId> {
    let last_modified = |dir: &Path| {
        let files = REPLICATED_LOGS
            .iter()
            .filter_map(|log_name| std::fs::read_dir(dir.join(log_name)).ok())
            .flatten()
            .flatten();
        files
            .filter_map(|file| file.metadata().ok()?.modified().ok())
            .max()
    };
    let mut boxes: Vec<_> = std::fs::read_dir(peers_dir)
        .ok()?
        .filter_map(|entry| {
            let node = NodeId(entry.ok()?.file_name().to_str()?.parse().ok()?);
            Some((last_modified(&peers_dir.join(node.to_string())), node))
        })
        .collect();

    if boxes.len() <= BLACK_BOXES_MAX {
        return None;
    }

    boxes.sort();
    let (_, oldest_box_node) = boxes
        .into_iter()
        .find(|(_, node)| *node != protected_node)?;
    // If the removal fails, it is retried when the next copy is opened.
    let _removal_result = std::fs::remove_dir_all(peers_dir.join(oldest_box_node.to_string()));
    Some(oldest_box_node)
}

/// Returns up to two nodes that store copies of the logs of `local_node`. Only nodes that own
/// partitions are eligible, and those in other zones are preferred.
pub(super) fn holders(local_node: NodeId, state: &State) -> Vec<NodeId> {
    let owns_partitions = |node: &NodeId| state.layout.contains_node(*node);
    let members = state
        .members
        .iter()
        .filter(|(_, member)| member.state != MemberState::Removed);
    let candidates: Vec<(NodeId, &str)> = members
        .filter(|(node, _)| **node != local_node && owns_partitions(node))
        .map(|(node, member)| (*node, member.zone.as_str()))
        .collect();

    let local_zone = state
        .members
        .get(&local_node)
        .map_or("", |member| member.zone.as_str());
    choose_holders(local_node, local_zone, &candidates)
}

/// Chooses the holders for `local_node`. Each candidate is a node and its zone.
fn choose_holders(
    local_node: NodeId,
    local_zone: &str,
    candidates: &[(NodeId, &str)],
) -> Vec<NodeId> {
    let mut candidates = candidates.to_vec();
    // Put nodes in other zones before nodes in the local zone. Within each of these two groups,
    // sort by id, starting after `local_node` and wrapping around.
    sort::by_key(&mut candidates, |(node, zone)| {
        (*zone == local_zone, *node < local_node, *node)
    });

    // Spread the holders over zones: choose a second node from a zone only if no unused zone
    // remains.
    let mut seen_zones = BTreeSet::new();
    let (first_per_zone, remaining): (Vec<_>, Vec<_>) = candidates
        .into_iter()
        .partition(|(_, zone)| seen_zones.insert(*zone));
    first_per_zone
        .into_iter()
        .chain(remaining)
        .map(|(node, _)| node)
        .take(HOLDER_COUNT)
        .collect()
}

/// The state of the background worker that sends this node's logs.
pub struct SenderState {
    /// Changes after each write to the main log.
    main_log_writes: watch::Receiver<u64>,
    /// Changes after each append to the timeline or the metrics log.
    append_count: watch::Receiver<u64>,
    /// Changes whenever the cluster's configuration changes. The configuration determines the
    /// holders.
    control_changes: watch::Receiver<u64>,
    progress_by_copy: BTreeMap<(NodeId, &'static str), SendProgress>,
    is_caught_up: bool,
}

/// Sends new lines of this node's logs to its holders.
impl Worker<Option<SenderState>> for BlackBox {
    const NAME: &str = "black box";
    const STOP: Stop = Stop::CancelAfterLastRequest;

    async fn work(self: &Arc<Self>, sender_state: &mut Option<SenderState>) -> Wake {
        let Some(logs) = self.logs() else {
            return Wake::Never;
        };
        let sender_state = sender_state.get_or_insert_with(|| SenderState {
            main_log_writes: logs.watch_batches_written(),
            append_count: self.append_count.subscribe(),
            control_changes: self.control.watch_index(),
            progress_by_copy: BTreeMap::new(),
            is_caught_up: false,
        });
        sender_state.main_log_writes.mark_unchanged();
        sender_state.append_count.mark_unchanged();
        sender_state.control_changes.mark_unchanged();

        let holders = holders(self.cluster.identity.node, &self.control.state());
        sender_state
            .progress_by_copy
            .retain(|(node, _), _| holders.contains(node));

        // Send nothing if a test has disabled log replication through fault injection.
        sender_state.is_caught_up = !spare::is_black_box_off();
        if sender_state.is_caught_up {
            for holder in holders {
                for log_name in REPLICATED_LOGS {
                    let progress = sender_state
                        .progress_by_copy
                        .entry((holder, log_name))
                        .or_default();
                    sender_state.is_caught_up &= self.send_batch(holder, log_name, progress).await;
                }
            }
        }
        Wake::Signal
    }

    async fn signal(&self, sender_state: &mut Option<SenderState>) {
        if let Some(sender_state) = sender_state.as_mut().filter(|state| state.is_caught_up) {
            tokio::select! {
                _changed = sender_state.main_log_writes.changed() => {}
                _changed = sender_state.append_count.changed() => {}
                _changed = sender_state.control_changes.changed() => {}
            }
        }
        // Pause, so that a burst of lines is sent in one batch.
        tokio::time::sleep(SEND_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::{
        BOX_INDEX_BYTES_MAX, choose_holders, evict_oldest_box, open_copy, read_batch,
        resume_position,
    };
    use crate::logs;
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::{BLACK_BOX_BYTES_MAX, BLACK_BOXES_MAX, CRASH_BYTES_PER_NODE_MAX};
    use ringfort_observe::logline::LogRecord;
    use ringfort_proto::diagnostics::search::Level;
    use ringfort_proto::diagnostics::stamp::Stamp;

    fn record(line_number: u64, message_bytes: usize) -> LogRecord {
        LogRecord {
            stamp: Stamp(line_number),
            node: NodeId(1),
            sequence_number: line_number,
            level: Level::Info,
            target: "t".to_owned(),
            message: "x".repeat(message_bytes),
            fields: std::collections::BTreeMap::new(),
            spans: Vec::new(),
        }
    }

    #[test]
    fn holders_are_the_next_two_nodes_preferring_other_zones() {
        let holders_of = |local_node: u64, zone: &str, candidates: &[(u64, &'static str)]| {
            let candidates: Vec<_> = candidates
                .iter()
                .map(|(node, zone)| (NodeId(*node), *zone))
                .collect();
            choose_holders(NodeId(local_node), zone, &candidates)
                .into_iter()
                .map(|node| node.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(holders_of(2, "a", &[(1, "a"), (3, "a"), (4, "a")]), [3, 4]);
        assert_eq!(holders_of(4, "a", &[(1, "a"), (2, "a"), (3, "a")]), [1, 2]);
        assert_eq!(
            holders_of(1, "a", &[(2, "a"), (3, "b"), (4, "b"), (5, "c")]),
            [3, 5]
        );
        assert_eq!(holders_of(1, "a", &[(2, "a"), (3, "b"), (4, "a")]), [3, 2]);
        assert_eq!(holders_of(1, "a", &[(2, "a")]), [2]);
        assert_eq!(holders_of(1, "a", &[]), Vec::<u64>::new());
    }

    #[test]
    fn sending_starts_at_the_tail_and_resumes_after_the_last_stored_line() {
        let dir = tempfile::tempdir().unwrap();
        let mut copy = open_copy(&dir.path().join("log"), "log").unwrap();
        for line_number in 1..=20_000 {
            logs::append(&mut copy.writer, &record(line_number, 300)).unwrap();
        }
        copy.writer.flush().unwrap();
        let reader = copy.writer.reader();
        let mut position = 0;
        let mut line_count = 0;
        let mut first_timestamp = None;
        let last_timestamp = loop {
            let batch = read_batch(&reader, position).unwrap();
            first_timestamp = first_timestamp.or_else(|| {
                logs::indexed_properties(&batch.lines[0].0).map(|properties| properties.timestamp)
            });
            line_count += batch.lines.len();
            position = batch.next_position;
            if batch.is_at_end {
                break logs::indexed_properties(&batch.lines.last().unwrap().0)
                    .unwrap()
                    .timestamp;
            }
        };
        assert!(first_timestamp.unwrap() > 1, "not all weeks");
        assert_eq!(
            (last_timestamp, line_count as u64),
            (20_000, 20_001 - first_timestamp.unwrap())
        );
        let resumed_batch =
            read_batch(&reader, resume_position(&reader, Some(19_998)).unwrap()).unwrap();
        assert_eq!(
            (resumed_batch.lines.len(), resumed_batch.is_at_end),
            (2, true)
        );
    }

    #[test]
    fn box_stays_within_its_limit_however_much_a_node_logs() {
        let dir = tempfile::tempdir().unwrap();
        let mut total_bytes = 0;
        for (log_name, bytes_to_write, bytes_max) in [
            ("log", 36 << 20, 31 << 20),
            ("timeline", 9 << 20, 8 << 20),
            ("figures", 9 << 20, 8 << 20),
        ] {
            let mut copy = open_copy(&dir.path().join(log_name), log_name).unwrap();
            let mut line_number = 0;
            let mut written_bytes = 0_u64;
            let log_bytes_on_disk = || -> u64 {
                let files = std::fs::read_dir(dir.path().join(log_name)).unwrap();
                files
                    .map(|file| file.unwrap().metadata().unwrap().len())
                    .sum()
            };
            let mut peak_bytes = 0;
            while written_bytes < bytes_to_write {
                line_number += 1;
                let record = record(line_number, 8000);
                logs::append(&mut copy.writer, &record).unwrap();
                written_bytes += record.encode().len() as u64;
                if line_number % 100 == 0 {
                    copy.writer.flush().unwrap();
                    peak_bytes = peak_bytes.max(log_bytes_on_disk());
                }
            }
            assert!(peak_bytes > bytes_max / 2, "{log_name}: {peak_bytes} bytes");
            assert!(
                peak_bytes <= bytes_max + BOX_INDEX_BYTES_MAX / 3,
                "{log_name}: {peak_bytes} bytes"
            );
            total_bytes += peak_bytes;
        }
        assert!(
            total_bytes + CRASH_BYTES_PER_NODE_MAX <= BLACK_BOX_BYTES_MAX,
            "{total_bytes} bytes"
        );
    }

    #[test]
    fn least_recently_written_box_is_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let peers_dir = dir.path().join("peers");
        for node in 1..=BLACK_BOXES_MAX as u64 {
            open_copy(&peers_dir.join(node.to_string()).join("log"), "log").unwrap();
        }
        assert_eq!(evict_oldest_box(&peers_dir, NodeId(1)), None);
        open_copy(&peers_dir.join("99").join("log"), "log").unwrap();
        let evicted_node = evict_oldest_box(&peers_dir, NodeId(99)).unwrap();
        assert!(evicted_node != NodeId(99));
        assert!(!peers_dir.join(evicted_node.to_string()).exists());
    }
}
