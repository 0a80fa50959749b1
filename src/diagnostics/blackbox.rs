//! The black box replicates a node's logs to other machines, so that they survive the loss of the
//! node. Each node sends new lines to its *holders*: the two partition owners that follow it in the
//! order of node ids, preferring other zones. A holder stores each log under
//! `blackbox/peers/NODE/LOG`. All that it stores about one node is that node's *box*. There are
//! three logs: the main log, the timeline (cluster events) and the figures (periodic samples of
//! metrics). After an interruption, sending resumes after the last line that the holder has.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub mod figures;
pub mod holders;

use tokio::sync::watch;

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
use ringfort_runtime::telemetry::Telemetry;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::log_file::read::{MatchAll, PageQuery, ReadFrom, Reader};
use ringfort_store::log_file::{SizeLimits, Writer};
use ringfort_store::partition::open::DiskStore;

/// The size limit of the main log in one node's box, enough for hundreds of thousands of lines.
const BOX_LOG_BYTES_MAX: u64 = 31 * 1024 * 1024;
/// The space reserved for the index files of the logs in one node's box. They need far less.
const BOX_INDEX_BYTES_MAX: u64 = 1024 * 1024;
/// The size limit of each of the other two logs in one node's box: the timeline and the figures.
const BOX_SMALL_LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The number of nodes that keep a copy of each node's logs.
const HOLDER_COUNT: usize = 2;
/// The maximum number of bytes of one log that are sent to a holder per [`SEND_INTERVAL`].
const BATCH_BYTES_MAX: usize = 256 * 1024;
/// The pause between two sends. A sudden crash loses only the lines of this last interval.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// A holder that is new or far behind gets only this many bytes from the end of a log, so that it
/// receives the last minutes and not weeks of backlog.
const BOX_TAIL_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The delay before a retry when a holder did not accept lines.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of lines in one request between nodes.
const REQUEST_LINES_MAX: usize = 4096;

/// The directory of the black box, under the data directory.
pub const BLACKBOX_DIR: &str = "blackbox";
/// The directory of the timeline (the log of cluster events), under `blackbox`.
pub const TIMELINE_DIR: &str = "timeline";
/// The directory of other nodes' logs, under `blackbox`.
pub(super) const PEERS_DIR: &str = "peers";

/// The logs that are replicated. Each is a directory under `blackbox`. In all of them, a line
/// begins with the same fields as a line of the main log.
pub(super) const REPLICATED_LOGS: [&str; 3] = [logs::LOG_DIR, TIMELINE_DIR, figures::FIGURES_DIR];

// The logs, indexes and crash reports of one node must fit into its box.
const _: () = assert!(
    BOX_LOG_BYTES_MAX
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
    /// The next position to read in the local log. `None` until the holder has reported where its
    /// copy ends.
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
    telemetry: Arc<Telemetry>,
    open_copies: Arc<Mutex<BTreeMap<(NodeId, &'static str), OpenCopy>>>,
    /// Changes after each append to the timeline or the figures.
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
            telemetry: runtime.telemetry.clone(),
            open_copies: Arc::default(),
            append_count: watch::Sender::default(),
            logs: OnceLock::default(),
        }
    }

    /// Sends the next batch, unless a recent attempt has failed. Returns whether the holder then
    /// has the whole log.
    async fn send_batch(
        &self,
        holder: NodeId,
        log: &'static str,
        progress: &mut SendProgress,
    ) -> bool {
        if progress
            .retry_at
            .is_some_and(|retry_at| time::mono() < retry_at)
        {
            return false;
        }

        let outcome = self.try_send_batch(holder, log, progress).await;
        progress.retry_at = outcome.is_none().then(|| time::mono() + RETRY_DELAY);
        if outcome.is_none() {
            // By the next attempt, the holder may have been replaced or may have lost its copy.
            progress.position = None;
        }
        outcome.unwrap_or(false)
    }

    /// Sends the next batch, and returns whether the holder then has the whole log. Returns `None`
    /// if the holder did not respond or refused, or if the local log is unreadable.
    async fn try_send_batch(
        &self,
        holder: NodeId,
        log: &'static str,
        progress: &mut SendProgress,
    ) -> Option<bool> {
        let reader = logs::reader(self.blackbox_dir().join(log));
        if reader.bytes().ok()? == 0 {
            return Some(true);
        }

        // If the position is unknown, ask the holder for the timestamp of its last line.
        let position = progress.position;
        let mut last_timestamp = None;
        if position.is_none() {
            let log = log.to_owned();
            last_timestamp = self
                .request_last_timestamp(holder, DiagnosisRequest::LogEnd { log })
                .await?;
        }

        let read_task = worker::block_io(READ_TASK_NAME, move || {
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
            let log = log.to_owned();
            self.request_last_timestamp(holder, DiagnosisRequest::StoreLines { log, lines })
                .await?;
        }

        progress.position = Some(next_position);
        Some(is_at_end)
    }

    /// Sends a request to a holder, and returns the timestamp of the last line in the holder's
    /// copy. The outer `None` means that the request failed, and the inner `None` that the copy is
    /// empty.
    async fn request_last_timestamp(
        &self,
        holder: NodeId,
        request: DiagnosisRequest,
    ) -> Option<Option<u64>> {
        match self
            .cluster
            .diagnose(holder, &request, DIAGNOSIS_TIMEOUT)
            .await
        {
            Ok(DiagnosisResponse::LogEnd(last_timestamp)) => Some(last_timestamp),
            Ok(_) | Err(_) => None,
        }
    }

    /// Wakes the background worker that sends the logs, after an append to the timeline or the
    /// figures.
    pub(crate) fn wake_sender(&self) {
        self.append_count.send_modify(|count| *count += 1);
    }

    pub(crate) fn blackbox_dir(&self) -> PathBuf {
        self.disk.dir().join(BLACKBOX_DIR)
    }

    /// The directory of the local copy of another node's log.
    pub(crate) fn copy_dir(&self, node: NodeId, log: &str) -> PathBuf {
        self.blackbox_dir()
            .join(PEERS_DIR)
            .join(node.to_string())
            .join(log)
    }

    /// Responds with the timestamp of the last line in the local copy of a log of the node
    /// `sender`.
    pub async fn handle_log_end(&self, sender: NodeId, log: String) -> DiagnosisResponse {
        self.with_copy(sender, log, |copy| {
            DiagnosisResponse::LogEnd(copy.last_timestamp)
        })
        .await
    }

    /// Appends lines of another node to the local copy.
    pub async fn handle_store_lines(
        &self,
        sender: NodeId,
        log: String,
        lines: Vec<Blob>,
    ) -> DiagnosisResponse {
        if lines.len() > REQUEST_LINES_MAX || self.disk.check_space().is_err() {
            return DiagnosisResponse::Refused(
                "there is no room for lines of others now".to_owned(),
            );
        }

        let append = move |copy: &mut OpenCopy| {
            let write_failure = || {
                DiagnosisResponse::Refused("lines of another node could not be written".to_owned())
            };

            // A retry may repeat lines that are already stored. Skip them, up to and including the
            // last line of the copy.
            let is_last_stored = |line: &Blob| {
                logs::indexed_properties(&line.0).is_some_and(|line_properties| {
                    Some(line_properties.timestamp) == copy.last_timestamp
                })
            };
            let duplicate_count = lines
                .iter()
                .position(is_last_stored)
                .map_or(0, |index| index + 1);

            for line in lines.into_iter().skip(duplicate_count) {
                // Accept only new lines that the sender wrote itself.
                let line_properties = logs::indexed_properties(&line.0).filter(|line_properties| {
                    copy.last_timestamp.is_none_or(|last_timestamp| {
                        is_new_timestamp(line_properties.timestamp, last_timestamp)
                    })
                });
                let is_from_sender =
                    logline::parse_head(&line.0).is_some_and(|head| head.key.node == sender);
                let Some(line_properties) = line_properties else {
                    continue;
                };
                if !is_from_sender {
                    continue;
                }

                if copy.writer.append(&line_properties, &line.0).is_err() {
                    return write_failure();
                }
                copy.last_timestamp = Some(line_properties.timestamp);
            }

            match copy.writer.flush() {
                Ok(()) => DiagnosisResponse::LogEnd(copy.last_timestamp),
                Err(_write_error) => write_failure(),
            }
        };
        self.with_copy(sender, log, append).await
    }

    /// Runs `work` on the local copy of another node's log. Opens the copy first if needed.
    async fn with_copy(
        &self,
        node: NodeId,
        log: String,
        work: impl FnOnce(&mut OpenCopy) -> DiagnosisResponse + Send + 'static,
    ) -> DiagnosisResponse {
        let Some(log) = REPLICATED_LOGS.into_iter().find(|name| *name == log) else {
            return DiagnosisResponse::Unavailable;
        };

        let open_copies = Arc::clone(&self.open_copies);
        let dir = self.copy_dir(node, log);
        let peers_dir = self.blackbox_dir().join(PEERS_DIR);

        let result = worker::block("keeping lines of another node", move || {
            let mut open_copies = open_copies.lock();
            if let std::collections::btree_map::Entry::Vacant(vacant) =
                open_copies.entry((node, log))
            {
                let new_copy =
                    open_copy(&dir, log).map_err(NodeError::io("opening a black box"))?;
                vacant.insert(new_copy);
                // Remove the oldest box if there are too many.
                if let Some(evicted_node) = evict_oldest_box(&peers_dir, node) {
                    open_copies.retain(|(owner, _), _| *owner != evicted_node);
                }
            }
            Ok(open_copies
                .get_mut(&(node, log))
                .map_or(DiagnosisResponse::Unavailable, work))
        });
        result.await.unwrap_or(DiagnosisResponse::Unavailable)
    }

    /// Starts writing the log of this process to the data directory. Only the first call has an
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

    /// The log of this process, or `None` in tools and tests that keep no log.
    pub(crate) fn logs(&self) -> Option<&Logs> {
        self.logs.get()
    }
}

const READ_TASK_NAME: &str = "reading this node's logs";

/// Whether a line with `timestamp` is new to a copy that ends at `last_timestamp`. A much lower
/// timestamp also counts as new, because it means that the sender's clock was set back.
fn is_new_timestamp(timestamp: u64, last_timestamp: u64) -> bool {
    timestamp > last_timestamp || Stamp(last_timestamp - timestamp).ms() >= PEER_CLOCK_AHEAD_MS_MAX
}

/// The position in the local log at which to resume sending, for a copy that ends at
/// `last_timestamp`. Sending follows positions and not timestamps, because a wrong clock can put
/// timestamps out of order.
fn resume_position(reader: &Reader, last_timestamp: Option<u64>) -> io::Result<u64> {
    let Some(last_timestamp) = last_timestamp else {
        return Ok(0);
    };

    // Find the line with `last_timestamp`, or the preceding line if a power cut lost it.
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

/// Reads the next batch from `position`, but starts at most [`BOX_TAIL_BYTES_MAX`] before the end.
fn read_batch(reader: &Reader, position: u64) -> io::Result<LineBatch> {
    let start = position.max(reader.end_position()?.saturating_sub(BOX_TAIL_BYTES_MAX));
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

fn open_copy(dir: &Path, log: &str) -> io::Result<OpenCopy> {
    let total_bytes = if log == logs::LOG_DIR {
        BOX_LOG_BYTES_MAX
    } else {
        BOX_SMALL_LOG_BYTES_MAX
    };
    let size_limits = SizeLimits {
        segment_bytes: LOG_SEGMENT_BYTES.min(total_bytes / 4),
        total_bytes,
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
            .filter_map(|log| std::fs::read_dir(dir.join(log)).ok())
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
    let (_, oldest) = boxes
        .into_iter()
        .find(|(_, node)| *node != protected_node)?;
    // A failed removal is retried when the next box opens.
    let _removal_result = std::fs::remove_dir_all(peers_dir.join(oldest.to_string()));
    Some(oldest)
}

/// The nodes that store copies of the logs of `own_node`: the two partition owners that follow it
/// in the order of node ids, preferring other zones.
pub(super) fn holders(own_node: NodeId, state: &State) -> Vec<NodeId> {
    let owns_partitions = |node: &NodeId| state.layout.contains_node(*node);
    let members = state
        .members
        .iter()
        .filter(|(_, member)| member.state != MemberState::Removed);
    let candidates: Vec<(NodeId, &str)> = members
        .filter(|(node, _)| **node != own_node && owns_partitions(node))
        .map(|(node, member)| (*node, member.zone.as_str()))
        .collect();

    let zone = state
        .members
        .get(&own_node)
        .map_or("", |member| member.zone.as_str());
    choose_holders(own_node, zone, &candidates)
}

/// Chooses the holders of the logs of `own_node`, which is in `zone`, among `candidates`.
fn choose_holders(own_node: NodeId, zone: &str, candidates: &[(NodeId, &str)]) -> Vec<NodeId> {
    let mut candidates = candidates.to_vec();
    // Sort the nodes of other zones first. Then sort by id, starting after `own_node` and wrapping
    // around.
    sort::by_key(&mut candidates, |(node, other_zone)| {
        (*other_zone == zone, *node < own_node, *node)
    });

    // Take one node of each zone before a second node of any zone.
    let mut zones = BTreeSet::new();
    let (first_of_zone, remaining): (Vec<_>, Vec<_>) = candidates
        .into_iter()
        .partition(|(_, zone)| zones.insert(*zone));
    first_of_zone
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
    /// Changes after each append to the timeline or the figures.
    append_count: watch::Receiver<u64>,
    /// Changes with the cluster's configuration, which determines the holders.
    control_changes: watch::Receiver<u64>,
    progress_by_copy: BTreeMap<(NodeId, &'static str), SendProgress>,
    is_all_sent: bool,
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
            is_all_sent: false,
        });
        sender_state.main_log_writes.mark_unchanged();
        sender_state.append_count.mark_unchanged();
        sender_state.control_changes.mark_unchanged();

        let holders = holders(self.cluster.identity.node, &self.control.state());
        sender_state
            .progress_by_copy
            .retain(|(node, _), _| holders.contains(node));

        // Fault injection can turn the black box off.
        sender_state.is_all_sent = !spare::skips_blackbox();
        if sender_state.is_all_sent {
            for holder in holders {
                for log in REPLICATED_LOGS {
                    let progress = sender_state
                        .progress_by_copy
                        .entry((holder, log))
                        .or_default();
                    sender_state.is_all_sent &= self.send_batch(holder, log, progress).await;
                }
            }
        }
        Wake::Signal
    }

    async fn signal(&self, sender_state: &mut Option<SenderState>) {
        if let Some(sender_state) = sender_state.as_mut().filter(|state| state.is_all_sent) {
            tokio::select! {
                _changed = sender_state.main_log_writes.changed() => {}
                _changed = sender_state.append_count.changed() => {}
                _changed = sender_state.control_changes.changed() => {}
            }
        }
        // Pause, so that the lines of a burst go out in one batch.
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

    fn record(n: u64, message_bytes: usize) -> LogRecord {
        LogRecord {
            stamp: Stamp(n),
            node: NodeId(1),
            n,
            level: Level::Info,
            target: "t".to_owned(),
            message: "x".repeat(message_bytes),
            fields: std::collections::BTreeMap::new(),
            spans: Vec::new(),
        }
    }

    #[test]
    fn holders_are_the_next_two_nodes_preferring_other_zones() {
        let holders_of = |own_node: u64, zone: &str, candidates: &[(u64, &'static str)]| {
            let candidates: Vec<_> = candidates
                .iter()
                .map(|(node, zone)| (NodeId(*node), *zone))
                .collect();
            choose_holders(NodeId(own_node), zone, &candidates)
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
        let mut log = open_copy(&dir.path().join("log"), "log").unwrap();
        for n in 1..=20_000 {
            logs::append(&mut log.writer, &record(n, 300)).unwrap();
        }
        log.writer.flush().unwrap();
        let reader = log.writer.reader();
        let mut position = 0;
        let mut line_count = 0;
        let mut first_timestamp = None;
        let last_timestamp = loop {
            let batch = read_batch(&reader, position).unwrap();
            first_timestamp = first_timestamp
                .or_else(|| logs::indexed_properties(&batch.lines[0].0).map(|mark| mark.timestamp));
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
        for (log, bytes_to_write, bytes_max) in [
            ("log", 36 << 20, 31 << 20),
            ("timeline", 9 << 20, 8 << 20),
            ("figures", 9 << 20, 8 << 20),
        ] {
            let mut copy = open_copy(&dir.path().join(log), log).unwrap();
            let mut line_number = 0;
            let mut written_bytes = 0_u64;
            let log_bytes_on_disk = || -> u64 {
                let files = std::fs::read_dir(dir.path().join(log)).unwrap();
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
            assert!(peak_bytes > bytes_max / 2, "{log}: {peak_bytes} bytes");
            assert!(
                peak_bytes <= bytes_max + BOX_INDEX_BYTES_MAX / 3,
                "{log}: {peak_bytes} bytes"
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
