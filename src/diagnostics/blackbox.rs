//! The black box keeps a node's logs on other machines (Armstrong: "N streams to N+1"). Each node
//! sends new lines to its watchers: the next two nodes of the committed layout, preferring other
//! zones. They store them under `blackbox/peers/NODE/LOG`. Sending resumes after the receiver's
//! last line. New lines go out at once, and an idle machine still sends its figures.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub mod figures;
pub mod holders;
pub mod last_minutes;

use tokio::sync::watch;

use crate::logs;
use crate::logs::Logs;
use crate::timeline::TIMELINE_DIR;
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
use ringfort_runtime::cluster::questions::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::drill::spare;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::telemetry::Telemetry;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::log_file::read::{Everything, PageQuery, ReadFrom, Reader};
use ringfort_store::log_file::{Bounds, Writer};
use ringfort_store::partition::open::DiskStore;

/// Bytes of the log in the box of one watched node: hundreds of thousands of lines.
const BOX_LOG_BYTES_MAX: u64 = 31 * 1024 * 1024;
/// Bytes of the indexes in the box of one watched node, far above what those logs need.
const BOX_INDEX_BYTES_MAX: u64 = 1024 * 1024;
/// Bytes of each other log in the box of one watched node.
const BOX_OTHER_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Nodes that keep a copy of each node's logs.
const WATCHERS: usize = 2;
/// Bytes of a log that go to a watcher per [`BOX_EVERY`].
const BOX_PAGE_BYTES_MAX: usize = 256 * 1024;
/// The pause between two sends. A sudden crash loses only the lines of this last interval.
const BOX_EVERY: Duration = Duration::from_millis(500);
/// Bytes of a log that go to a watcher that is new or far behind: the last minutes, not weeks.
const BOX_TAIL_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The wait before a retry when a watcher did not accept lines.
const BOX_AGAIN: Duration = Duration::from_secs(5);
/// Lines accepted from another node in one request.
const BOX_LINES_MAX: usize = 4096;

/// The directory of the logs, under the data directory.
pub const DIR: &str = "blackbox";
/// The directory of other nodes' logs, under `blackbox`.
pub(super) const PEERS_DIR: &str = "peers";

/// The logs that are sent. Each is a directory under `blackbox`, and all have the line head of the
/// main log.
pub(super) const LOGS: [&str; 3] = [logs::LOG_DIR, TIMELINE_DIR, figures::FIGURES_DIR];

// The logs, indexes and crash reports of one node must fit into its box.
const _: () = assert!(
    BOX_LOG_BYTES_MAX + 2 * BOX_OTHER_BYTES_MAX + BOX_INDEX_BYTES_MAX + CRASH_BYTES_PER_NODE_MAX
        <= BOX_BYTES_MAX
);

struct Open {
    writer: Writer,
    /// The stamp of its last line.
    last: Option<u64>,
}

/// How much of a log a watcher has.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    /// The next position to read in the local log. `None` until the watcher has reported its last
    /// line.
    position: Option<u64>,
    not_before: Option<Instant>,
}

/// One batch of lines to send.
struct Tail {
    lines: Vec<Blob>,
    next: u64,
    ended: bool,
}

/// Sends this node's logs to other nodes, and keeps theirs.
pub struct BlackBox {
    closing: Stopping,
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    store: Arc<DiskStore>,
    telemetry: Arc<Telemetry>,
    open: Arc<Mutex<BTreeMap<(NodeId, &'static str), Open>>>,
    filled: watch::Sender<u64>,
    logs: OnceLock<Logs>,
}

impl BlackBox {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            closing: runtime.closing.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            store: runtime.store.clone(),
            telemetry: runtime.telemetry.clone(),
            open: Arc::default(),
            filled: watch::Sender::default(),
            logs: OnceLock::default(),
        }
    }

    /// Sends new lines of this node's logs to its watchers until the node stops.
    pub async fn run(self: Arc<Self>) {
        let Some(logs) = self.logs().cloned() else {
            return;
        };
        let mut written = logs.written();
        let mut moved = self.control.watch_index();
        let mut filled = self.filled.subscribe();
        let mut far: BTreeMap<(NodeId, &'static str), Progress> = BTreeMap::new();
        loop {
            written.mark_unchanged();
            moved.mark_unchanged();
            filled.mark_unchanged();
            let watchers = watchers(self.cluster.who.node, &self.control.state());
            far.retain(|(node, _), _| watchers.contains(node));
            let mut all_sent = true;
            for watcher in watchers.iter().filter(|_| !spare::skips_blackbox()) {
                for log in LOGS {
                    let progress = far.entry((*watcher, log)).or_default();
                    all_sent &= self.send_tail(*watcher, log, progress).await;
                }
            }
            let rest = async {
                if all_sent && !spare::skips_blackbox() {
                    tokio::select! {
                        _again = written.changed() => {}
                        _again = moved.changed() => {}
                        _again = filled.changed() => {}
                    }
                }
                // Batches the lines of a burst.
                tokio::time::sleep(BOX_EVERY).await;
            };
            tokio::select! {
                () = self.closing.begun() => return,
                () = rest => {}
            }
        }
    }

    /// Sends the next batch. Returns whether the watcher then has the whole log.
    async fn send_tail(&self, to: NodeId, log: &'static str, progress: &mut Progress) -> bool {
        if progress
            .not_before
            .is_some_and(|not_before| time::mono() < not_before)
        {
            return false;
        }
        let sent = self.try_send_tail(to, log, progress).await;
        progress.not_before = sent.is_none().then(|| time::mono() + BOX_AGAIN);
        if sent.is_none() {
            // By the next attempt the watcher may have been replaced or have lost its copy.
            progress.position = None;
        }
        sent.unwrap_or(false)
    }

    /// `None` if the watcher did not answer or refused, or if the local log is unreadable.
    async fn try_send_tail(
        &self,
        to: NodeId,
        log: &'static str,
        progress: &mut Progress,
    ) -> Option<bool> {
        let reader = logs::reader(self.blackbox_dir().join(log));
        if reader.bytes().ok()? == 0 {
            return Some(true);
        }
        let position = progress.position;
        let mut known = None;
        if position.is_none() {
            let Ok(DiagnosisResponse::LogEnd(end)) = self
                .cluster
                .diagnose(
                    to,
                    &DiagnosisRequest::LogEnd {
                        log: log.to_owned(),
                    },
                    DIAGNOSIS_TIMEOUT,
                )
                .await
            else {
                return None;
            };
            known = end;
        }
        let read = worker::block(READING, move || {
            let position = position.map_or_else(|| position_behind(&reader, known), Ok);
            position
                .and_then(|position| tail(&reader, position))
                .map_err(|source| NodeError::Io {
                    doing: READING,
                    source,
                })
        });
        let Tail { lines, next, ended } = read.await.ok()?;
        if !lines.is_empty() {
            let Ok(DiagnosisResponse::LogEnd(_)) = self
                .cluster
                .diagnose(
                    to,
                    &DiagnosisRequest::KeepLines {
                        log: log.to_owned(),
                        lines,
                    },
                    DIAGNOSIS_TIMEOUT,
                )
                .await
            else {
                return None;
            };
        }
        progress.position = Some(next);
        Some(ended)
    }

    /// Wakes the sender after an append to the timeline or the figures.
    pub(crate) fn fill_box(&self) {
        self.filled.send_modify(|times| *times += 1);
    }

    pub(crate) fn blackbox_dir(&self) -> PathBuf {
        self.disk.dir().join(DIR)
    }

    /// The directory of the local copy of another node's log.
    pub(crate) fn box_of(&self, node: NodeId, log: &str) -> PathBuf {
        self.blackbox_dir()
            .join(PEERS_DIR)
            .join(node.to_string())
            .join(log)
    }

    /// Reports the last stamp in the local copy of a log of `from`.
    pub async fn box_end(&self, from: NodeId, log: String) -> DiagnosisResponse {
        self.with_box(from, log, |open| DiagnosisResponse::LogEnd(open.last))
            .await
    }

    /// Appends lines of another node to the local copy.
    pub async fn keep_lines(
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
        let append = move |open: &mut Open| {
            // A page that is sent twice contains the last stored line.
            let is_last = |line: &Blob| {
                logs::read_mark(&line.0).is_some_and(|mark| Some(mark.stamp) == open.last)
            };
            let known = lines.iter().position(is_last).map_or(0, |at| at + 1);
            for line in lines.into_iter().skip(known) {
                // Accept only new lines that the sender wrote itself.
                let mark = logs::read_mark(&line.0)
                    .filter(|mark| open.last.is_none_or(|last| follows(mark.stamp, last)));
                let is_own = logline::head(&line.0).is_some_and(|head| head.key.node == from);
                let Some(mark) = mark.filter(|_| is_own) else {
                    continue;
                };
                if open.writer.append(&mark, &line.0).is_err() {
                    return DiagnosisResponse::Refused(
                        "lines of another node could not be written".to_owned(),
                    );
                }
                open.last = Some(mark.stamp);
            }
            match open.writer.flush() {
                Ok(()) => DiagnosisResponse::LogEnd(open.last),
                Err(_full) => DiagnosisResponse::Refused(
                    "lines of another node could not be written".to_owned(),
                ),
            }
        };
        self.with_box(from, log, append).await
    }

    /// Runs `work` on the copy of another node's log, and opens it first if needed.
    async fn with_box(
        &self,
        of: NodeId,
        log: String,
        work: impl FnOnce(&mut Open) -> DiagnosisResponse + Send + 'static,
    ) -> DiagnosisResponse {
        let Some(log) = LOGS.into_iter().find(|known| *known == log) else {
            return DiagnosisResponse::Nothing;
        };
        let boxes = Arc::clone(&self.open);
        let dir = self.box_of(of, log);
        let peers = self.blackbox_dir().join(PEERS_DIR);
        let done = worker::block("keeping lines of another node", move || {
            let mut boxes = boxes.lock();
            if let std::collections::btree_map::Entry::Vacant(vacant) = boxes.entry((of, log)) {
                let opened = open(&dir, log).map_err(|source| NodeError::Io {
                    doing: "opening a black box",
                    source,
                })?;
                vacant.insert(opened);
                // Remove the oldest box if there are too many.
                if let Some(gone) = make_room(&peers, of) {
                    boxes.retain(|(node, _), _| *node != gone);
                }
            }
            Ok(boxes
                .get_mut(&(of, log))
                .map_or(DiagnosisResponse::Nothing, work))
        });
        done.await.unwrap_or(DiagnosisResponse::Nothing)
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

    /// The log of this process. `None` in tools and tests that keep no log.
    pub(crate) fn logs(&self) -> Option<&Logs> {
        self.logs.get()
    }
}

const READING: &str = "reading this node's logs";

/// Whether `stamp` is new to a box that ends with `last`. A much lower stamp is new: the sender's
/// clock was set back.
fn follows(stamp: u64, last: u64) -> bool {
    stamp > last || Stamp(last - stamp).ms() >= LOG_AHEAD_MS_MAX
}

/// The position at which to resume for a box that ends with `known`. Only positions order a log,
/// because a wrong clock disturbs the stamps.
fn position_behind(reader: &Reader, known: Option<u64>) -> io::Result<u64> {
    let Some(known) = known else { return Ok(0) };
    // Find that line, or the one before it if a power cut lost it.
    for since in [known, 0] {
        let want = PageQuery {
            since,
            until: known,
            lines_max: 1,
            ..PageQuery::default()
        };
        if let Some(line) = reader
            .page(ReadFrom::Before(u64::MAX), &want, &Everything)?
            .lines
            .first()
        {
            return Ok(line.position + line.bytes.len() as u64 + 1);
        }
    }
    Ok(0)
}

fn tail(reader: &Reader, position: u64) -> io::Result<Tail> {
    let from = position.max(reader.end()?.saturating_sub(BOX_TAIL_BYTES_MAX));
    let want = PageQuery {
        bytes_max: BOX_PAGE_BYTES_MAX,
        lines_max: BOX_LINES_MAX,
        ..PageQuery::default()
    };
    let page = reader.page(ReadFrom::From(from), &want, &Everything)?;
    let lines = page
        .lines
        .into_iter()
        .map(|line| Blob(line.bytes.into()))
        .collect();
    Ok(Tail {
        lines,
        next: page.next,
        ended: page.ended,
    })
}

fn open(dir: &Path, log: &str) -> io::Result<Open> {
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
    Ok(Open { writer, last })
}

/// If there are too many boxes, removes the least recently written one and returns its node.
fn make_room(peers: &Path, but: NodeId) -> Option<NodeId> {
    let written = |dir: &Path| {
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
            Some((written(&peers.join(node.to_string())), node))
        })
        .collect();
    if boxes.len() <= BOXES_MAX {
        return None;
    }
    boxes.sort();
    let (_, oldest) = boxes.into_iter().find(|(_, node)| *node != but)?;
    // A failed removal is retried when the next box opens.
    let _stays = std::fs::remove_dir_all(peers.join(oldest.to_string()));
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
    next_of(me, zone, &others)
}

fn next_of(me: NodeId, zone: &str, others: &[(NodeId, &str)]) -> Vec<NodeId> {
    let mut others = others.to_vec();
    // Higher ids first, then wrap around to the lowest.
    sort::by_key(&mut others, |(node, theirs)| {
        (*theirs == zone, *node < me, *node)
    });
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

#[cfg(test)]
mod tests {
    use super::{BOX_INDEX_BYTES_MAX, make_room, next_of, open, position_behind, tail};
    use crate::logs;
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::{BOX_BYTES_MAX, BOXES_MAX, CRASH_BYTES_PER_NODE_MAX};
    use ringfort_observe::logline::Record;
    use ringfort_proto::diagnostics::search::Level;
    use ringfort_proto::diagnostics::stamp::Stamp;

    #[test]
    fn the_next_two_keep_the_logs_and_those_of_other_zones_before_all() {
        let next = |me: u64, zone: &str, others: &[(u64, &'static str)]| {
            let others: Vec<_> = others
                .iter()
                .map(|(node, zone)| (NodeId(*node), *zone))
                .collect();
            next_of(NodeId(me), zone, &others)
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
        let mut log = open(&dir.path().join("log"), "log").unwrap();
        for n in 1..=20_000 {
            let record = Record {
                stamp: Stamp(n),
                node: NodeId(1),
                n,
                level: Level::Info,
                target: "t".to_owned(),
                message: "x".repeat(300),
                fields: std::collections::BTreeMap::new(),
                spans: Vec::new(),
            };
            let line = record.encode();
            log.writer
                .append(&logs::read_mark(&line).unwrap(), &line)
                .unwrap();
        }
        log.writer.flush().unwrap();
        let reader = log.writer.reader();
        let mut position = 0;
        let mut got = 0;
        let mut begun = None;
        let known = loop {
            let tail = tail(&reader, position).unwrap();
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
        let again = tail(&reader, position_behind(&reader, Some(19_998)).unwrap()).unwrap();
        assert_eq!((again.lines.len(), again.ended), (2, true));
    }

    #[test]
    fn what_is_kept_of_one_node_has_a_bound_however_much_it_says() {
        let dir = tempfile::tempdir().unwrap();
        let mut kept = 0;
        for (log, said, bound) in [
            ("log", 36 << 20, 31 << 20),
            ("timeline", 9 << 20, 8 << 20),
            ("figures", 9 << 20, 8 << 20),
        ] {
            let mut open = open(&dir.path().join(log), log).unwrap();
            let mut n = 0;
            let mut bytes = 0_u64;
            let of_log = || -> u64 {
                let files = std::fs::read_dir(dir.path().join(log)).unwrap();
                files
                    .map(|file| file.unwrap().metadata().unwrap().len())
                    .sum()
            };
            let mut most = 0;
            while bytes < said {
                n += 1;
                let record = Record {
                    stamp: Stamp(n),
                    node: NodeId(1),
                    n,
                    level: Level::Info,
                    target: "t".to_owned(),
                    message: "x".repeat(8000),
                    fields: std::collections::BTreeMap::new(),
                    spans: Vec::new(),
                };
                let line = record.encode();
                open.writer
                    .append(&logs::read_mark(&line).unwrap(), &line)
                    .unwrap();
                bytes += line.len() as u64;
                if n % 100 == 0 {
                    open.writer.flush().unwrap();
                    most = most.max(of_log());
                }
            }
            assert!(
                most > bound / 2 && most <= bound + BOX_INDEX_BYTES_MAX / 3,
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
    fn the_box_that_was_written_to_longest_ago_goes_where_there_are_too_many() {
        let dir = tempfile::tempdir().unwrap();
        let peers = dir.path().join("peers");
        for node in 1..=BOXES_MAX as u64 {
            open(&peers.join(node.to_string()).join("log"), "log").unwrap();
        }
        assert_eq!(make_room(&peers, NodeId(1)), None);
        open(&peers.join("99").join("log"), "log").unwrap();
        let gone = make_room(&peers, NodeId(99)).unwrap();
        assert!(gone != NodeId(99) && !peers.join(gone.to_string()).exists());
    }
}
