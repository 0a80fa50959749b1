//! Handles crash reports on a running node. It reports the node's own panics, delivers reports that
//! no peer has yet, and stores those of peers. Any node answers for the whole cluster. [`classify`]
//! builds the reports.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::time::{self, SteadyTime};
use ringfort_base::{cgroup, flight};
use tokio::sync::mpsc;

use crate::crashes::crash_sender::PeerList;
use crate::crashes::repeated::Followed;
use crate::crashes::stacks::{Backtrace, StackCopy};
use crate::timeline::Timeline;
use ringfort_base::codec::Blob;
use ringfort_base::flight::PanicRecord;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CRASH_BYTES_MAX, CRASH_COPIES, CRASH_SEARCH_BUDGET};
use ringfort_cluster::last_words::PeerExits;
use ringfort_observe::crash::filter::Filter;
use ringfort_observe::crash::repeats::RepeatCounter;
use ringfort_observe::crash::{CrashId, Disk, Kind, Report};
use ringfort_observe::event::Event;
use ringfort_observe::{crash, event};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::diagnostics::search::CrashSearch;
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame, Why};
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::questions::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::{Runtime, procfs, worker};
use ringfort_store::crashes::{Crashes, Listing};

pub mod classify;
pub mod crash_sender;
pub mod panic_hook;
pub mod refused_start;
mod repeated;
pub mod stacks;
pub mod view;
pub mod whole_program;

/// Panics of one kind that are reported per minute. The rest are counted in the next report.
const PANICS_A_MINUTE: usize = 3;
/// Kinds of panics that are tracked at a time.
const PANIC_KINDS: usize = 64;
/// The retry interval for undelivered reports.
const CRASH_DELIVERY_EVERY: Duration = Duration::from_secs(15);
/// How often the peer list is compared with its file when no change is signalled.
const PEER_LIST_EVERY: Duration = Duration::from_secs(5);

const WINDOW: Duration = Duration::from_secs(60);

/// How often each cause was reported lately.
#[derive(Debug, Default)]
struct Repeats(BTreeMap<String, RepeatCount>);

#[derive(Debug)]
struct RepeatCount {
    since: Instant,
    reported: usize,
    /// Panics that were not reported.
    more: u64,
}

impl Repeats {
    /// `Some` if this panic is to be reported, with the number suppressed before it.
    fn admit(&mut self, cause: &str, now: Instant) -> Option<u64> {
        if self.0.len() >= PANIC_KINDS && !self.0.contains_key(cause) {
            self.0
                .retain(|_, often| now.saturating_duration_since(often.since) < WINDOW);
            if self.0.len() >= PANIC_KINDS {
                return None;
            }
        }
        let often = self.0.entry(cause.to_owned()).or_insert(RepeatCount {
            since: now,
            reported: 0,
            more: 0,
        });
        if now.saturating_duration_since(often.since) >= WINDOW {
            (often.since, often.reported) = (now, 0);
        }
        if often.reported >= PANICS_A_MINUTE {
            often.more += 1;
            return None;
        }
        often.reported += 1;
        Some(std::mem::take(&mut often.more))
    }
}

/// Makes, delivers and collects crash reports.
pub struct CrashReports {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    stopping: Stopping,
    ends: Arc<PeerExits>,
    timeline: Arc<Timeline>,
    /// The reports of the app whose failures can still repeat.
    followed: Mutex<BTreeMap<CrashId, Followed>>,
}

impl CrashReports {
    pub fn new(runtime: &Runtime, ends: Arc<PeerExits>, timeline: Arc<Timeline>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            stopping: runtime.stopping.clone(),
            ends,
            timeline,
            followed: Mutex::default(),
        }
    }

    fn crash_files(&self) -> Crashes {
        Crashes::of(self.disk.dir())
    }

    /// Reports panics, delivers pending reports, and keeps the crash sender's peer list current,
    /// until the node stops.
    pub async fn run(self: Arc<Self>, mut panics: mpsc::Receiver<PanicRecord>) {
        let mut moved = self.control.watch_index();
        let mut lists = tokio::time::interval(PEER_LIST_EVERY);
        let mut delivery = tokio::time::interval(CRASH_DELIVERY_EVERY);
        for tick in [&mut lists, &mut delivery] {
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        }
        let mut repeats = Repeats::default();
        let mut written = None;
        loop {
            tokio::select! {
                () = self.stopping.begun() => return,
                Some(said) = panics.recv() => {
                    self.report_panic(&said, &mut repeats).await;
                    flight::note_panics_reported(said.number);
                }
                Ok(()) = moved.changed() => self.note_peers(&mut written).await,
                _at = lists.tick() => self.note_peers(&mut written).await,
                _at = delivery.tick() => {
                    self.save_repeats(repeated::SAVE_INTERVAL).await;
                    self.deliver_all().await;
                }
            }
        }
    }

    async fn note_peers(&self, written: &mut Option<PeerList>) {
        let list = self.peer_list();
        if written.as_ref() == Some(&list) {
            return;
        }
        let data = self.disk.dir().to_owned();
        let wanted = list.clone();
        let done = worker::block("noting peers", move || {
            wanted.write(&data).map_err(|source| NodeError::Io {
                doing: "noting peers",
                source,
            })
        });
        match done.await {
            Ok(()) => *written = Some(list),
            Err(error) => {
                tracing::warn!(%error, "whom to tell of a crash could not be written down")
            }
        }
    }

    async fn report_panic(&self, said: &PanicRecord, repeats: &mut Repeats) {
        let reason = format!("panic: {}", said.message);
        let cause = crash::fingerprint(Kind::Panic, &reason, &crash::frames(&said.backtrace));
        let Some(before) = repeats.admit(&cause, time::mono()) else {
            return;
        };
        let crash_context = flight::own_crash_context().unwrap_or_default();
        let Some(mut report) =
            classify::report(self.cluster.who.node, Kind::Panic, reason, &crash_context)
        else {
            return;
        };
        classify::add_panic(&mut report, said);
        report.repeats = before;
        self.keep_own(&self.complete(report, None)).await;
    }

    /// Reports a failure of the app. `log` is the app's own, without any text of devices.
    pub async fn report_app(
        &self,
        version: String,
        reason: String,
        backtrace: Vec<String>,
        log: Vec<String>,
        stack: Option<StackCopy>,
        repeats: RepeatCounter,
    ) {
        let Some(report) = classify::report(
            self.cluster.who.node,
            Kind::App,
            reason,
            &Default::default(),
        ) else {
            return;
        };

        let native = match stack {
            Some(stack) => {
                let unwound =
                    worker::block("unwinding a stack of the app", move || Ok(stack.unwind())).await;
                Some(
                    unwound
                        .map_err(io::Error::other)
                        .flatten()
                        .unwrap_or_else(Backtrace::unavailable),
                )
            }
            None => None,
        };
        let report = self.complete(
            Report {
                backtrace,
                log,
                app_version: Some(version),
                ..report
            },
            native,
        );
        let is_kept = self.keep_own(&report).await;
        self.followed.lock().insert(
            report.id.clone(),
            Followed::new(repeats, (!is_kept).then_some(report)),
        );
    }

    /// Completes the report of a failure that this process has survived.
    fn complete(&self, mut report: Report, native: Option<Backtrace>) -> Report {
        let me = std::process::id();
        report.name.clone_from(&self.cluster.who.name);
        report.fatal = false;
        report.uptime_ms = time::millis(self.cluster.started.elapsed());
        report.memory = procfs::memory(me, cgroup::Group::own().as_ref());
        report.open_files = procfs::open_file_count(me);
        report.disk = self.disk.space().map(|space| Disk {
            free: space.free,
            total: space.total,
        });
        stacks::finish_report(report, native)
    }

    /// Stores and delivers a report of this node. Returns false if the disk has refused it.
    async fn keep_own(&self, report: &Report) -> bool {
        self.tell_crash(report);

        let (crashes, id, report) = (self.crash_files(), report.id.clone(), report.clone());
        let kept = worker::block("keeping a crash report", move || {
            let kept = crashes
                .keep(&report)
                .and_then(|()| crashes.to_deliver(&report.id));
            kept.map_err(|source| NodeError::Io {
                doing: "keeping a crash report",
                source,
            })
        });
        if let Err(error) = kept.await {
            tracing::error!(%error, "a crash report could not be kept");
            return false;
        }

        self.deliver(&id).await;
        true
    }

    async fn deliver_all(&self) {
        let crashes = self.crash_files();
        let todo = worker::block("looking for crash reports", move || {
            Ok(crashes.undelivered())
        })
        .await;
        for id in todo.unwrap_or_default() {
            self.deliver(&id).await;
        }
    }

    /// Sends a report to two peers, or to all if there are fewer.
    async fn deliver(&self, id: &CrashId) {
        let blackbox_peers = self.ends.blackbox_peers();
        let wanted = CRASH_COPIES.min(blackbox_peers.len());
        let crashes = self.crash_files();
        let read = id.clone();
        let report = worker::block("reading a crash report", move || {
            crashes.read(&read).map_err(|source| NodeError::Io {
                doing: "reading a crash report",
                source,
            })
        });
        let mut kept = 0;
        match report.await {
            // Earlier releases made reports without a node if the identity was gone. No peer
            // accepts those.
            Ok(Some(report)) if report.node != self.cluster.who.node => kept = wanted,
            Ok(Some(report)) => {
                let request = DiagnosisRequest::KeepCrash(Blob(report.encode().into()));
                for peer in blackbox_peers {
                    if kept >= wanted {
                        break;
                    }
                    kept += usize::from(
                        self.cluster
                            .diagnose(peer, &request, DIAGNOSIS_TIMEOUT)
                            .await
                            == Ok(DiagnosisResponse::Kept),
                    );
                }
            }
            // A missing or damaged report can never be delivered.
            Ok(None) => kept = wanted,
            Err(error) => {
                tracing::warn!(%error, id = id.as_str(), "a crash report cannot be read and is not sent on");
                kept = wanted;
            }
        }
        if kept >= wanted {
            self.crash_files().delivered(id);
        }
    }

    /// Logs the report and records an event, unless a better report of the same end has done so.
    fn tell_crash(&self, report: &Report) {
        let Report {
            node,
            name,
            kind,
            reason,
            ..
        } = report;
        tracing::warn!(%node, id = report.id.as_str(), kind = kind.name(), reason, "a crash report is kept");

        let (kind, how, cause) = if report.fatal {
            let Some((how, cause)) = self.ends.record_crash_report(report) else {
                return;
            };
            (event::Kind::Crash, how, Some(cause))
        } else {
            (
                event::Kind::Failure,
                format!("had a failure and goes on: {reason}"),
                None,
            )
        };
        let mut event = Event::of_node(kind, *node, format!("machine `{name}` {how}"));
        event.facts.crash = cause;
        self.timeline.record_events(vec![event]);
    }

    /// Stores a report from another node. The report must be about the sender.
    pub async fn keep_crash(&self, from: NodeId, bytes: &[u8]) -> DiagnosisResponse {
        if bytes.len() > CRASH_BYTES_MAX {
            return DiagnosisResponse::Nothing;
        }
        let report = match Report::parse(bytes) {
            Ok(report) if report.node == from => report,
            Ok(report) => {
                tracing::warn!(%from, of = %report.node, "a node sent a crash report of another one; it is not kept");
                return DiagnosisResponse::Nothing;
            }
            Err(error) => {
                tracing::warn!(%from, %error, "a node sent a crash report that is none; it is not kept");
                return DiagnosisResponse::Nothing;
            }
        };
        // One at a time, because each makes room for itself.
        static TURN: Mutex<()> = Mutex::new(());
        let crashes = self.crash_files();
        let kept = worker::block("keeping a crash report", move || {
            let _turn = TURN.lock();
            let io = |source| NodeError::Io {
                doing: "keeping a crash report",
                source,
            };
            let is_new = crashes.read(&report.id).map_err(io)?.is_none();
            crashes.keep(&report).map_err(io)?;
            Ok(is_new.then_some(report))
        });
        match kept.await {
            Ok(new) => {
                new.iter().for_each(|report| self.tell_crash(report));
                DiagnosisResponse::Kept
            }
            Err(error) => {
                tracing::warn!(%from, %error, "a crash report of another node could not be kept");
                DiagnosisResponse::Nothing
            }
        }
    }

    /// Answers a crash sender, which may only ask this node to store a report.
    pub async fn answer_crash_sender(&self, from: NodeId, bytes: &[u8]) -> Vec<u8> {
        let response = match RequestFrame::decode(bytes) {
            Ok(RequestFrame {
                request: Request::Diagnosis(request),
                ..
            }) => {
                if let DiagnosisRequest::KeepCrash(report) = *request {
                    Response::Diagnosis(Box::new(self.keep_crash(from, &report.0).await))
                } else {
                    Response::Refused(Why::NotOwner)
                }
            }
            Ok(_) | Err(_) => Response::Refused(Why::NotOwner),
        };
        let steady_ms = SteadyTime::now().as_millis();
        ResponseFrame {
            view: self.control.view().index,
            steady_ms,
            durable_positions: None,
            floor: 0,
            purged: None,
            stamp: self.cluster.stamp(),
            response,
        }
        .encode()
    }

    /// Summaries of the reports stored here.
    pub async fn find_crashes(&self) -> DiagnosisResponse {
        let reports = list(self.disk.dir())
            .await
            .map(|listing| listing.reports)
            .unwrap_or_default();
        DiagnosisResponse::Crashes(
            reports
                .iter()
                .map(|short| Blob(short.encode().into()))
                .collect(),
        )
    }

    /// Summaries of the reports stored here that match `search`.
    pub async fn search_crashes(&self, search: &CrashSearch) -> DiagnosisResponse {
        let filter = match Filter::new(search) {
            Ok(filter) => filter,
            Err(error) => return DiagnosisResponse::Refused(error.to_string()),
        };
        // Uses the permit for log searches, because it also reads the disk and occupies a core
        // briefly.
        let Ok(turn) = self.permits.enter_log_search() else {
            return DiagnosisResponse::Refused("too many look at once".to_owned());
        };
        let crashes = self.crash_files();
        let found = worker::block("looking through crash reports", move || {
            let _turn = turn;
            let found = crashes.find(
                &|report| filter.fits(report),
                Some(time::mono() + CRASH_SEARCH_BUDGET),
            );
            found.map_err(|source| NodeError::Io {
                doing: "looking through crash reports",
                source,
            })
        });
        found.await.map_or(DiagnosisResponse::Nothing, |found| {
            DiagnosisResponse::CrashesFound {
                reports: found
                    .reports
                    .iter()
                    .map(|short| Blob(short.encode().into()))
                    .collect(),
                cut: found.cut,
            }
        })
    }

    /// A whole report, if this node stores it.
    pub async fn find_crash(&self, id: &str) -> DiagnosisResponse {
        let Some(id) = CrashId::parse(id) else {
            return DiagnosisResponse::Crash(None);
        };
        let crashes = self.crash_files();
        let read = worker::block("reading a crash report", move || {
            crashes.read(&id).map_err(|source| NodeError::Io {
                doing: "reading a crash report",
                source,
            })
        });
        DiagnosisResponse::Crash(
            read.await
                .ok()
                .flatten()
                .map(|report| Blob(report.encode().into())),
        )
    }
}

pub async fn list(data: &Path) -> Result<Listing, NodeError> {
    let crashes = Crashes::of(data);
    let doing = "listing crash reports";
    worker::block(doing, move || {
        crashes
            .list()
            .map_err(|source| NodeError::Io { doing, source })
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{PANIC_KINDS, PANICS_A_MINUTE, Repeats, WINDOW};
    use ringfort_base::time;

    #[test]
    fn the_same_again_is_counted_and_told_with_the_next_report() {
        let mut repeats = Repeats::default();
        let now = time::mono();
        for _ in 0..PANICS_A_MINUTE {
            assert_eq!(repeats.admit("a", now), Some(0));
        }
        assert_eq!(
            [
                repeats.admit("a", now),
                repeats.admit("a", now),
                repeats.admit("b", now)
            ],
            [None, None, Some(0)]
        );
        assert_eq!(repeats.admit("a", now + WINDOW), Some(2));
    }

    #[test]
    fn causes_without_end_take_no_memory_without_end() {
        let mut repeats = Repeats::default();
        let now = time::mono();
        let reported = (0..10_000)
            .filter(|cause| repeats.admit(&cause.to_string(), now).is_some())
            .count();
        assert_eq!((reported, repeats.0.len()), (PANIC_KINDS, PANIC_KINDS));
        assert_eq!(
            repeats.admit("new", now + WINDOW + Duration::from_millis(1)),
            Some(0)
        );
    }
}
