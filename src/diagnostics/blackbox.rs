//! The black box keeps a node's logs on other machines (Armstrong: "N streams to N+1"). Each node
//! sends new lines to its watchers: the next two nodes of the committed layout, preferring other
//! zones. A watcher stores its copy, called a box, under `blackbox/peers/NODE/LOG`. Sending resumes
//! after the receiver's last line. New lines go out at once, and an idle machine still sends its
//! figures.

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
    BOX_BYTES_MAX, BOXES_MAX, CRASH_BYTES_PER_NODE_MAX, LOG_AHEAD_MS_MAX, LOG_SEGMENT_BYTES,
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
use ringfort_store::log_file::read::{Everything, PageQuery, ReadFrom, Reader};
use ringfort_store::log_file::{Bounds, Writer};
use ringfort_store::partition::open::DiskStore;

/// The size limit of the main log in one node's box. It holds hundreds of thousands of lines.
const BOX_LOG_BYTES_MAX: u64 = 31 * 1024 * 1024;
/// The space reserved for the indexes in one node's box. It is far above what the logs need.
const BOX_INDEX_BYTES_MAX: u64 = 1024 * 1024;
/// The size limit of the timeline, and of the figures, in one node's box.
const BOX_OTHER_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The number of nodes that keep a copy of each node's logs.
const WATCHERS: usize = 2;
/// The most bytes of a log that go to a watcher per [`SEND_INTERVAL`].
const BOX_PAGE_BYTES_MAX: usize = 256 * 1024;
/// The pause between two sends. A sudden crash loses only the lines of this last interval.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// A watcher that is new or far behind gets only this much of the end of a log, so that it receives
/// the last minutes and not weeks.
const BOX_TAIL_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The wait before a retry when a watcher did not accept lines.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The most lines that are accepted from another node in one request.
const BOX_LINES_MAX: usize = 4096;

/// The directory of the logs, under the data directory.
pub const DIR: &str = "blackbox";
/// The timeline's directory within `blackbox`.
pub const TIMELINE_DIR: &str = "timeline";
/// The directory of other nodes' logs, under `blackbox`.
pub(super) const PEERS_DIR: &str = "peers";

/// The logs that are sent. Each is a directory under `blackbox`, and the lines of all of them begin
/// with the same fields as those of the main log.
pub(super) const LOGS: [&str; 3] = [logs::LOG_DIR, TIMELINE_DIR, figures::FIGURES_DIR];

// The logs, indexes and crash reports of one node must fit into its box.
const _: () = assert!(
    BOX_LOG_BYTES_MAX + 2 * BOX_OTHER_BYTES_MAX + BOX_INDEX_BYTES_MAX + CRASH_BYTES_PER_NODE_MAX
        <= BOX_BYTES_MAX
);

/// The local copy of another node's log, opened for appending.
struct OpenCopy {
    writer: Writer,
    /// The stamp of its last line.
    last: Option<u64>,
}

/// How much of a log a watcher has.
#[derive(Debug, Clone, Copy, Default)]
struct SendProgress {
    /// The next position to read in the local log. `None` until the watcher has reported its last
    /// line.
    position: Option<u64>,
    /// The earliest time for a retry after a failed send.
    not_before: Option<Instant>,
}

/// One batch of lines to send.
struct LineBatch {
    lines: Vec<Blob>,
    /// The position at which the next batch begins.
    next: u64,
    /// Whether this batch reaches the end of the log.
    ended: bool,
}

/// Sends this node's logs to other nodes, and keeps theirs.
pub struct BlackBox {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    store: Arc<DiskStore>,
    telemetry: Arc<Telemetry>,
    open_copies: Arc<Mutex<BTreeMap<(NodeId, &'static str), OpenCopy>>>,
    /// Changes after each append to the timeline or the figures.
    appended: watch::Sender<u64>,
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
            appended: watch::Sender::default(),
            logs: OnceLock::default(),
        }
    }

    /// Sends the next batch, unless a recent attempt has failed. Returns whether the watcher then
    /// has the whole log.
    async fn send_batch(&self, to: NodeId, log: &'static str, progress: &mut SendProgress) -> bool {
        if progress
            .not_before
            .is_some_and(|not_before| time::mono() < not_before)
        {
            return false;
        }

        let sent = self.try_send_batch(to, log, progress).await;
        progress.not_before = sent.is_none().then(|| time::mono() + RETRY_DELAY);
        if sent.is_none() {
            // By the next attempt the watcher may have been replaced or have lost its copy.
            progress.position = None;
        }
        sent.unwrap_or(false)
    }

    /// Sends the next batch, and returns whether the watcher then has the whole log. Returns `None`
    /// if the watcher did not respond or refused, or if the local log is unreadable.
    async fn try_send_batch(
        &self,
        to: NodeId,
        log: &'static str,
        progress: &mut SendProgress,
    ) -> Option<bool> {
        let reader = logs::reader(self.blackbox_dir().join(log));
        if reader.bytes().ok()? == 0 {
            return Some(true);
        }

        // If the position is unknown, get the stamp of the last line that the watcher has.
        let position = progress.position;
        let mut last_stamp = None;
        if position.is_none() {
            let log = log.to_owned();
            last_stamp = self
                .request_end(to, DiagnosisRequest::LogEnd { log })
                .await?;
        }

        let read = worker::block_io(READING_LOGS, move || {
            let position = match position {
                Some(position) => Ok(position),
                None => resume_position(&reader, last_stamp),
            };
            position.and_then(|position| read_batch(&reader, position))
        });
        let LineBatch { lines, next, ended } = read.await.ok()?;

        if !lines.is_empty() {
            let log = log.to_owned();
            self.request_end(to, DiagnosisRequest::KeepLines { log, lines })
                .await?;
        }

        progress.position = Some(next);
        Some(ended)
    }

    /// Sends a request to a watcher, and returns the stamp of the last line in its copy. The outer
    /// `None` means that the request failed, and the inner one that the copy is empty.
    async fn request_end(&self, to: NodeId, request: DiagnosisRequest) -> Option<Option<u64>> {
        match self.cluster.diagnose(to, &request, DIAGNOSIS_TIMEOUT).await {
            Ok(DiagnosisResponse::LogEnd(end)) => Some(end),
            Ok(_) | Err(_) => None,
        }
    }

    /// Wakes the sender after an append to the timeline or the figures.
    pub(crate) fn wake_sender(&self) {
        self.appended.send_modify(|times| *times += 1);
    }

    pub(crate) fn blackbox_dir(&self) -> PathBuf {
        self.disk.dir().join(DIR)
    }

    /// The directory of the local copy of another node's log.
    pub(crate) fn copy_dir(&self, node: NodeId, log: &str) -> PathBuf {
        self.blackbox_dir()
            .join(PEERS_DIR)
            .join(node.to_string())
            .join(log)
    }

    /// Reports the last stamp in the local copy of a log of `from`.
    pub async fn handle_log_end(&self, from: NodeId, log: String) -> DiagnosisResponse {
        self.with_copy(from, log, |copy| DiagnosisResponse::LogEnd(copy.last))
            .await
    }

    /// Appends lines of another node to the local copy.
    pub async fn handle_keep_lines(
        &self,
        from: NodeId,
        log: String,
        lines: Vec<Blob>,
    ) -> DiagnosisResponse {
        if lines.len() > BOX_LINES_MAX || self.disk.check_space().is_err() {
            return DiagnosisResponse::Refused(
                "there is no room for lines of others now".to_owned(),
            );
        }

        let append = move |copy: &mut OpenCopy| {
            let not_written = || {
                DiagnosisResponse::Refused("lines of another node could not be written".to_owned())
            };

            // A batch that is sent twice contains the last stored line, so skip all lines up to
            // that one.
            let is_last = |line: &Blob| {
                logs::read_mark(&line.0).is_some_and(|mark| Some(mark.stamp) == copy.last)
            };
            let stored_lines = lines.iter().position(is_last).map_or(0, |at| at + 1);

            for line in lines.into_iter().skip(stored_lines) {
                // Accept only new lines that the sender wrote itself.
                let mark = logs::read_mark(&line.0)
                    .filter(|mark| copy.last.is_none_or(|last| is_new_stamp(mark.stamp, last)));
                let is_own = logline::head(&line.0).is_some_and(|head| head.key.node == from);
                let Some(mark) = mark else {
                    continue;
                };
                if !is_own {
                    continue;
                }

                if copy.writer.append(&mark, &line.0).is_err() {
                    return not_written();
                }
                copy.last = Some(mark.stamp);
            }

            match copy.writer.flush() {
                Ok(()) => DiagnosisResponse::LogEnd(copy.last),
                Err(_full) => not_written(),
            }
        };
        self.with_copy(from, log, append).await
    }

    /// Runs `work` on the copy of another node's log, and opens it first if needed.
    async fn with_copy(
        &self,
        node: NodeId,
        log: String,
        work: impl FnOnce(&mut OpenCopy) -> DiagnosisResponse + Send + 'static,
    ) -> DiagnosisResponse {
        let Some(log) = LOGS.into_iter().find(|known| *known == log) else {
            return DiagnosisResponse::Nothing;
        };

        let boxes = Arc::clone(&self.open_copies);
        let dir = self.copy_dir(node, log);
        let peers = self.blackbox_dir().join(PEERS_DIR);

        let result = worker::block("keeping lines of another node", move || {
            let mut boxes = boxes.lock();
            if let std::collections::btree_map::Entry::Vacant(vacant) = boxes.entry((node, log)) {
                let opened = open_copy(&dir, log).map_err(NodeError::io("opening a black box"))?;
                vacant.insert(opened);
                // Remove the oldest box if there are too many.
                if let Some(removed) = evict_oldest_box(&peers, node) {
                    boxes.retain(|(owner, _), _| *owner != removed);
                }
            }
            Ok(boxes
                .get_mut(&(node, log))
                .map_or(DiagnosisResponse::Nothing, work))
        });
        result.await.unwrap_or(DiagnosisResponse::Nothing)
    }

    /// Starts storing the log of this process in the data directory. Only the first call counts.
    pub fn keep_log(&self, logs: &Logs) {
        if let Err(error) = logs.keep(
            &self.blackbox_dir().join(logs::LOG_DIR),
            self.cluster.who.node,
        ) {
            tracing::error!(%error, "the log cannot be kept on disk; it goes to standard error only");
        }

        self.cluster.set_log_clock(Arc::new(logs.clone()));
        let _already_kept = self.logs.set(logs.clone());
    }

    /// The log of this process, or `None` in tools and tests that keep no log.
    pub(crate) fn logs(&self) -> Option<&Logs> {
        self.logs.get()
    }
}

const READING_LOGS: &str = "reading this node's logs";

/// Whether `stamp` is new to a box that ends with `last`. A much lower stamp counts as new, because
/// it means that the sender's clock was set back.
fn is_new_stamp(stamp: u64, last: u64) -> bool {
    stamp > last || Stamp(last - stamp).ms() >= LOG_AHEAD_MS_MAX
}

/// The position at which to resume for a box that ends with `last_stamp`. Only positions order a
/// log, because a wrong clock disturbs the stamps.
fn resume_position(reader: &Reader, last_stamp: Option<u64>) -> io::Result<u64> {
    let Some(last_stamp) = last_stamp else {
        return Ok(0);
    };

    // Find that line, or the one before it if a power cut lost it.
    for since in [last_stamp, 0] {
        let query = PageQuery {
            since,
            until: last_stamp,
            lines_max: 1,
            ..PageQuery::default()
        };
        if let Some(line) = reader
            .page(ReadFrom::Before(u64::MAX), &query, &Everything)?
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
    let from = position.max(reader.end()?.saturating_sub(BOX_TAIL_BYTES_MAX));
    let query = PageQuery {
        bytes_max: BOX_PAGE_BYTES_MAX,
        lines_max: BOX_LINES_MAX,
        ..PageQuery::default()
    };
    let page = reader.page(ReadFrom::From(from), &query, &Everything)?;
    Ok(LineBatch {
        lines: logs::to_blobs(page.lines),
        next: page.next,
        ended: page.ended,
    })
}

fn open_copy(dir: &Path, log: &str) -> io::Result<OpenCopy> {
    let total_bytes = if log == logs::LOG_DIR {
        BOX_LOG_BYTES_MAX
    } else {
        BOX_OTHER_BYTES_MAX
    };
    let bounds = Bounds {
        segment_bytes: LOG_SEGMENT_BYTES.min(total_bytes / 4),
        total_bytes,
    };

    let writer = Writer::open(dir, bounds, logs::read_mark)?;
    let last = writer.reader().tail(1)?.first().map(|line| line.mark.stamp);
    Ok(OpenCopy { writer, last })
}

/// If there are too many boxes, removes the least recently written one and returns its node. The
/// box of `except` is never removed.
fn evict_oldest_box(peers: &Path, except: NodeId) -> Option<NodeId> {
    let last_modified = |dir: &Path| {
        let files = LOGS
            .iter()
            .filter_map(|log| std::fs::read_dir(dir.join(log)).ok())
            .flatten()
            .flatten();
        files
            .filter_map(|file| file.metadata().ok()?.modified().ok())
            .max()
    };
    let mut boxes: Vec<_> = std::fs::read_dir(peers)
        .ok()?
        .filter_map(|entry| {
            let node = NodeId(entry.ok()?.file_name().to_str()?.parse().ok()?);
            Some((last_modified(&peers.join(node.to_string())), node))
        })
        .collect();

    if boxes.len() <= BOXES_MAX {
        return None;
    }

    boxes.sort();
    let (_, oldest) = boxes.into_iter().find(|(_, node)| *node != except)?;
    // A failed removal is retried when the next box opens.
    let _retried_later = std::fs::remove_dir_all(peers.join(oldest.to_string()));
    Some(oldest)
}

/// The nodes that keep the logs of `me`: the next two that own partitions, preferring other zones.
pub(super) fn watchers(me: NodeId, state: &State) -> Vec<NodeId> {
    let owns = |node: &NodeId| state.layout.lists(*node);
    let members = state
        .members
        .iter()
        .filter(|(_, member)| member.state != MemberState::Removed);
    let others: Vec<(NodeId, &str)> = members
        .filter(|(node, _)| **node != me && owns(node))
        .map(|(node, member)| (*node, member.zone.as_str()))
        .collect();

    let zone = state
        .members
        .get(&me)
        .map_or("", |member| member.zone.as_str());
    choose_watchers(me, zone, &others)
}

/// Chooses the watchers of `me`, which is in `zone`, among `others`.
fn choose_watchers(me: NodeId, zone: &str, others: &[(NodeId, &str)]) -> Vec<NodeId> {
    let mut others = others.to_vec();
    // Other zones come first. Then higher ids come first, wrapping around to the lowest.
    sort::by_key(&mut others, |(node, other_zone)| {
        (*other_zone == zone, *node < me, *node)
    });

    // Take one node of each zone before a second node of any zone.
    let mut zones = BTreeSet::new();
    let (first, rest): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|(_, zone)| zones.insert(*zone));
    first
        .into_iter()
        .chain(rest)
        .map(|(node, _)| node)
        .take(WATCHERS)
        .collect()
}

pub struct Sending {
    written: watch::Receiver<u64>,
    appended: watch::Receiver<u64>,
    control_changes: watch::Receiver<u64>,
    by_copy: BTreeMap<(NodeId, &'static str), SendProgress>,
    is_all_sent: bool,
}

/// Sends new lines of this node's logs to its watchers.
impl Worker<Option<Sending>> for BlackBox {
    const NAME: &str = "black box";
    const STOP: Stop = Stop::AtClose;

    async fn work(self: &Arc<Self>, sending: &mut Option<Sending>) -> Wake {
        let Some(logs) = self.logs() else {
            return Wake::Never;
        };
        let sending = sending.get_or_insert_with(|| Sending {
            written: logs.written(),
            appended: self.appended.subscribe(),
            control_changes: self.control.watch_index(),
            by_copy: BTreeMap::new(),
            is_all_sent: false,
        });
        sending.written.mark_unchanged();
        sending.appended.mark_unchanged();
        sending.control_changes.mark_unchanged();

        let watchers = watchers(self.cluster.who.node, &self.control.state());
        sending
            .by_copy
            .retain(|(node, _), _| watchers.contains(node));

        sending.is_all_sent = !spare::skips_blackbox();
        if sending.is_all_sent {
            for watcher in watchers {
                for log in LOGS {
                    let progress = sending.by_copy.entry((watcher, log)).or_default();
                    sending.is_all_sent &= self.send_batch(watcher, log, progress).await;
                }
            }
        }
        Wake::Signal
    }

    async fn signal(&self, sending: &mut Option<Sending>) {
        if let Some(sending) = sending.as_mut().filter(|it| it.is_all_sent) {
            tokio::select! {
                _changed = sending.written.changed() => {}
                _changed = sending.appended.changed() => {}
                _changed = sending.control_changes.changed() => {}
            }
        }
        // Pause, so that the lines of a burst go out in one batch.
        tokio::time::sleep(SEND_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::{
        BOX_INDEX_BYTES_MAX, choose_watchers, evict_oldest_box, open_copy, read_batch,
        resume_position,
    };
    use crate::logs;
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::{BOX_BYTES_MAX, BOXES_MAX, CRASH_BYTES_PER_NODE_MAX};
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
    fn the_next_two_keep_the_logs_and_those_of_other_zones_before_all() {
        let next = |me: u64, zone: &str, others: &[(u64, &'static str)]| {
            let others: Vec<_> = others
                .iter()
                .map(|(node, zone)| (NodeId(*node), *zone))
                .collect();
            choose_watchers(NodeId(me), zone, &others)
                .into_iter()
                .map(|node| node.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(next(2, "a", &[(1, "a"), (3, "a"), (4, "a")]), [3, 4]);
        assert_eq!(next(4, "a", &[(1, "a"), (2, "a"), (3, "a")]), [1, 2]);
        assert_eq!(
            next(1, "a", &[(2, "a"), (3, "b"), (4, "b"), (5, "c")]),
            [3, 5]
        );
        assert_eq!(next(1, "a", &[(2, "a"), (3, "b"), (4, "a")]), [3, 2]);
        assert_eq!(next(1, "a", &[(2, "a")]), [2]);
        assert_eq!(next(1, "a", &[]), Vec::<u64>::new());
    }

    #[test]
    fn a_tail_goes_on_behind_what_the_other_one_has() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open_copy(&dir.path().join("log"), "log").unwrap();
        for n in 1..=20_000 {
            logs::append(&mut log.writer, &record(n, 300)).unwrap();
        }
        log.writer.flush().unwrap();
        let reader = log.writer.reader();
        let mut position = 0;
        let mut got = 0;
        let mut begun = None;
        let known = loop {
            let tail = read_batch(&reader, position).unwrap();
            begun = begun.or_else(|| logs::read_mark(&tail.lines[0].0).map(|mark| mark.stamp));
            got += tail.lines.len();
            position = tail.next;
            if tail.ended {
                break logs::read_mark(&tail.lines.last().unwrap().0)
                    .unwrap()
                    .stamp;
            }
        };
        assert!(begun.unwrap() > 1, "not all weeks");
        assert_eq!((known, got as u64), (20_000, 20_001 - begun.unwrap()));
        let again = read_batch(&reader, resume_position(&reader, Some(19_998)).unwrap()).unwrap();
        assert_eq!((again.lines.len(), again.ended), (2, true));
    }

    #[test]
    fn box_stays_within_its_limit_however_much_a_node_logs() {
        let dir = tempfile::tempdir().unwrap();
        let mut kept = 0;
        for (log, bytes_to_write, bound) in [
            ("log", 36 << 20, 31 << 20),
            ("timeline", 9 << 20, 8 << 20),
            ("figures", 9 << 20, 8 << 20),
        ] {
            let mut open = open_copy(&dir.path().join(log), log).unwrap();
            let mut n = 0;
            let mut bytes = 0_u64;
            let of_log = || -> u64 {
                let files = std::fs::read_dir(dir.path().join(log)).unwrap();
                files
                    .map(|file| file.unwrap().metadata().unwrap().len())
                    .sum()
            };
            let mut most = 0;
            while bytes < bytes_to_write {
                n += 1;
                let record = record(n, 8000);
                logs::append(&mut open.writer, &record).unwrap();
                bytes += record.encode().len() as u64;
                if n % 100 == 0 {
                    open.writer.flush().unwrap();
                    most = most.max(of_log());
                }
            }
            assert!(most > bound / 2, "{log}: {most} bytes");
            assert!(
                most <= bound + BOX_INDEX_BYTES_MAX / 3,
                "{log}: {most} bytes"
            );
            kept += most;
        }
        assert!(
            kept + CRASH_BYTES_PER_NODE_MAX <= BOX_BYTES_MAX,
            "{kept} bytes"
        );
    }

    #[test]
    fn least_recently_written_box_is_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let peers = dir.path().join("peers");
        for node in 1..=BOXES_MAX as u64 {
            open_copy(&peers.join(node.to_string()).join("log"), "log").unwrap();
        }
        assert_eq!(evict_oldest_box(&peers, NodeId(1)), None);
        open_copy(&peers.join("99").join("log"), "log").unwrap();
        let gone = evict_oldest_box(&peers, NodeId(99)).unwrap();
        assert!(gone != NodeId(99));
        assert!(!peers.join(gone.to_string()).exists());
    }
}
