//! Handles crash reports on a running node. It reports the node's own panics, delivers reports that
//! peers still lack, and stores the reports of peers. Any node can list the reports of the whole
//! cluster. [`classify`] builds the reports.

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
use crate::crashes::repeated::TrackedRepeats;
use crate::crashes::stacks::{Backtrace, StackCopy};
use crate::timeline::Timeline;
use ringfort_base::codec::Blob;
use ringfort_base::flight::PanicRecord;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CRASH_BYTES_MAX, CRASH_COPIES, CRASH_SEARCH_BUDGET};
use ringfort_cluster::last_words::PeerExits;
use ringfort_observe::crash::filter::Filter;
use ringfort_observe::crash::repeats::RepeatCounter;
use ringfort_observe::crash::{CrashId, Disk, Kind, Report, Short};
use ringfort_observe::event::Event;
use ringfort_observe::{crash, event};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::diagnostics::search::CrashSearch;
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame, Why};
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::{Runtime, procfs, worker};
use ringfort_store::crashes::{Crashes, Listing};

pub mod classify;
pub mod crash_sender;
mod last_exit;
pub mod panic_hook;
pub mod refused_start;
mod repeated;
pub mod stacks;
pub mod view;
pub mod whole_program;

/// At most this many panics of one cause are reported per minute. The rest are counted in the next
/// report.
const PANIC_REPORTS_PER_MINUTE: usize = 3;
/// At most this many causes of panics are tracked at a time. Further ones are not reported.
const PANIC_CAUSES_MAX: usize = 64;
/// The retry interval for undelivered reports.
const CRASH_DELIVERY_EVERY: Duration = Duration::from_secs(15);
/// How often the peer list is compared with its file when no change is signalled.
const PEER_LIST_EVERY: Duration = Duration::from_secs(5);

const PANIC_WINDOW: Duration = Duration::from_secs(60);

/// Limits how often the panics of each cause are reported. The keys are fingerprints.
#[derive(Debug, Default)]
struct PanicLimiter(BTreeMap<String, PanicCount>);

#[derive(Debug)]
struct PanicCount {
    since: Instant,
    reported: usize,
    /// The number of panics that were not reported since the last report.
    suppressed: u64,
}

impl PanicLimiter {
    /// Returns the number of panics suppressed before this one, or `None` to suppress this one too.
    fn admit(&mut self, cause: &str, now: Instant) -> Option<u64> {
        if self.0.len() >= PANIC_CAUSES_MAX && !self.0.contains_key(cause) {
            self.0
                .retain(|_, count| now.saturating_duration_since(count.since) < PANIC_WINDOW);
            if self.0.len() >= PANIC_CAUSES_MAX {
                return None;
            }
        }

        let count = self.0.entry(cause.to_owned()).or_insert(PanicCount {
            since: now,
            reported: 0,
            suppressed: 0,
        });
        if now.saturating_duration_since(count.since) >= PANIC_WINDOW {
            (count.since, count.reported) = (now, 0);
        }

        if count.reported >= PANIC_REPORTS_PER_MINUTE {
            count.suppressed += 1;
            return None;
        }
        count.reported += 1;
        Some(std::mem::take(&mut count.suppressed))
    }
}

/// Makes, delivers and collects crash reports.
pub struct CrashReports {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    stopping: Stopping,
    peer_exits: Arc<PeerExits>,
    timeline: Arc<Timeline>,
    /// The reports of the app whose failures can still repeat.
    tracked_repeats: Mutex<BTreeMap<CrashId, TrackedRepeats>>,
}

impl CrashReports {
    pub fn new(runtime: &Runtime, peer_exits: Arc<PeerExits>, timeline: Arc<Timeline>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            stopping: runtime.stopping.clone(),
            peer_exits,
            timeline,
            tracked_repeats: Mutex::default(),
        }
    }

    fn crash_files(&self) -> Crashes {
        Crashes::of(self.disk.dir())
    }

    /// Reports panics, delivers pending reports, and keeps the crash sender's peer list current,
    /// until the node stops.
    pub async fn run(self: Arc<Self>, mut panics: mpsc::Receiver<PanicRecord>) {
        let mut control_changes = self.control.watch_index();
        let mut peer_list_check = tokio::time::interval(PEER_LIST_EVERY);
        let mut delivery = tokio::time::interval(CRASH_DELIVERY_EVERY);
        for tick in [&mut peer_list_check, &mut delivery] {
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        }

        let mut limiter = PanicLimiter::default();
        let mut written = None;
        loop {
            tokio::select! {
                () = self.stopping.begun() => return,
                Some(panic) = panics.recv() => {
                    self.report_panic(&panic, &mut limiter).await;
                    flight::note_panics_reported(panic.number);
                }
                Ok(()) = control_changes.changed() => self.save_peer_list(&mut written).await,
                _at = peer_list_check.tick() => self.save_peer_list(&mut written).await,
                _at = delivery.tick() => {
                    self.save_repeats(repeated::SAVE_INTERVAL).await;
                    self.deliver_all().await;
                }
            }
        }
    }

    /// Writes the crash sender's peer list, unless it equals the one that was last `written`.
    async fn save_peer_list(&self, written: &mut Option<PeerList>) {
        let list = self.peer_list();
        if written.as_ref() == Some(&list) {
            return;
        }

        let data = self.disk.dir().to_owned();
        let to_write = list.clone();
        let writing = worker::block_io("saving the peer list", move || to_write.write(&data));

        match writing.await {
            Ok(()) => *written = Some(list),
            Err(error) => {
                tracing::warn!(%error, "the list of peers for crash reports could not be saved")
            }
        }
    }

    async fn report_panic(&self, panic: &PanicRecord, limiter: &mut PanicLimiter) {
        let reason = format!("panic: {}", panic.message);
        let cause = crash::fingerprint(Kind::Panic, &reason, &crash::frames(&panic.backtrace));
        let Some(suppressed) = limiter.admit(&cause, time::mono()) else {
            return;
        };

        let crash_context = flight::own_crash_context().unwrap_or_default();
        let Some(mut report) =
            classify::report(self.cluster.who.node, Kind::Panic, reason, &crash_context)
        else {
            return;
        };

        classify::add_panic(&mut report, panic);
        report.repeats = suppressed;
        self.store_and_deliver(&self.complete(report, None)).await;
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

        let is_stored = self.store_and_deliver(&report).await;
        self.tracked_repeats.lock().insert(
            report.id.clone(),
            TrackedRepeats::new(repeats, (!is_stored).then_some(report)),
        );
    }

    /// Completes the report of a failure that this process has survived.
    fn complete(&self, mut report: Report, native: Option<Backtrace>) -> Report {
        let pid = std::process::id();
        report.name.clone_from(&self.cluster.who.name);
        report.fatal = false;
        report.uptime_ms = time::millis(self.cluster.started.elapsed());
        report.memory = procfs::memory(pid, cgroup::Group::own().as_ref());
        report.open_files = procfs::open_file_count(pid);
        report.disk = self.disk.space().map(|space| Disk {
            free: space.free,
            total: space.total,
        });
        stacks::finish_report(report, native)
    }

    /// Stores and delivers a report of this node. Returns false if it could not be stored.
    async fn store_and_deliver(&self, report: &Report) -> bool {
        self.announce_crash(report);

        let (crashes, id, report) = (self.crash_files(), report.id.clone(), report.clone());
        let saving = worker::block_io("keeping a crash report", move || {
            keep_for_delivery(&crashes, &report)
        });
        if let Err(error) = saving.await {
            tracing::error!(%error, "a crash report could not be kept");
            return false;
        }

        self.deliver(&id).await;
        true
    }

    async fn deliver_all(&self) {
        let crashes = self.crash_files();
        let undelivered = worker::block("looking for crash reports", move || {
            Ok(crashes.undelivered())
        })
        .await;
        for id in undelivered.unwrap_or_default() {
            self.deliver(&id).await;
        }
    }

    /// Sends a report to two peers, or to all if there are fewer.
    async fn deliver(&self, id: &CrashId) {
        let blackbox_peers = self.peer_exits.blackbox_peers();
        let copies_needed = CRASH_COPIES.min(blackbox_peers.len());
        let crashes = self.crash_files();
        let report_id = id.clone();
        let report = worker::block_io("reading a crash report", move || crashes.read(&report_id));

        let mut copies = 0;
        match report.await {
            // Earlier releases made reports without a node if the identity was gone. No peer
            // accepts those.
            Ok(Some(report)) if report.node != self.cluster.who.node => copies = copies_needed,
            Ok(Some(report)) => {
                let request = DiagnosisRequest::KeepCrash(Blob(report.encode().into()));
                for peer in blackbox_peers {
                    if copies >= copies_needed {
                        break;
                    }
                    let response = self
                        .cluster
                        .diagnose(peer, &request, DIAGNOSIS_TIMEOUT)
                        .await;
                    if response == Ok(DiagnosisResponse::Kept) {
                        copies += 1;
                    }
                }
            }
            // A missing or damaged report can never be delivered.
            Ok(None) => copies = copies_needed,
            Err(error) => {
                tracing::warn!(%error, id = id.as_str(), "a crash report cannot be read and is not sent on");
                copies = copies_needed;
            }
        }

        if copies >= copies_needed {
            self.crash_files().delivered(id);
        }
    }

    /// Logs the report and records an event. The event is skipped if a better report of the same
    /// exit has recorded one.
    fn announce_crash(&self, report: &Report) {
        let Report {
            node,
            name,
            kind,
            reason,
            ..
        } = report;
        tracing::warn!(%node, id = report.id.as_str(), kind = kind.name(), reason, "a crash report is kept");

        let (kind, description, cause) = if report.fatal {
            let Some((description, cause)) = self.peer_exits.record_crash_report(report) else {
                return;
            };
            (event::Kind::Crash, description, Some(cause))
        } else {
            (
                event::Kind::Failure,
                format!("had a failure and goes on: {reason}"),
                None,
            )
        };
        let mut event = Event::of_node(kind, *node, format!("machine `{name}` {description}"));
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

        // Reports are stored one at a time, because each one may evict others to make room.
        static STORE_LOCK: Mutex<()> = Mutex::new(());
        let crashes = self.crash_files();
        let saving = worker::block("keeping a crash report", move || {
            let _guard = STORE_LOCK.lock();
            let io = NodeError::io("keeping a crash report");
            let is_new = crashes.read(&report.id).map_err(io)?.is_none();
            crashes.keep(&report).map_err(io)?;
            Ok(is_new.then_some(report))
        });

        match saving.await {
            Ok(new_report) => {
                if let Some(report) = &new_report {
                    self.announce_crash(report);
                }
                DiagnosisResponse::Kept
            }
            Err(error) => {
                tracing::warn!(%from, %error, "a crash report of another node could not be kept");
                DiagnosisResponse::Nothing
            }
        }
    }

    /// Handles the request of a crash sender, which is only allowed to store a report.
    pub async fn handle_crash_sender_request(&self, from: NodeId, bytes: &[u8]) -> Vec<u8> {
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

    /// Returns summaries of the reports that this node stores.
    pub async fn find_crashes(&self) -> DiagnosisResponse {
        let listing = list(self.disk.dir()).await.unwrap_or_default();
        DiagnosisResponse::Crashes(encode_all(&listing.reports))
    }

    /// Returns summaries of this node's stored reports that match `search`.
    pub async fn search_crashes(&self, search: &CrashSearch) -> DiagnosisResponse {
        let filter = match Filter::new(search) {
            Ok(filter) => filter,
            Err(error) => return DiagnosisResponse::Refused(error.to_string()),
        };

        // This search takes the permit for log searches, because it also reads the disk and briefly
        // occupies a core.
        let Ok(permit) = self.permits.enter_log_search() else {
            return DiagnosisResponse::Refused("too many look at once".to_owned());
        };

        let crashes = self.crash_files();
        let found = worker::block_io("looking through crash reports", move || {
            let _permit = permit;
            crashes.find(
                &|report| filter.matches(report),
                Some(time::mono() + CRASH_SEARCH_BUDGET),
            )
        });
        let Ok(found) = found.await else {
            return DiagnosisResponse::Nothing;
        };

        DiagnosisResponse::CrashesFound {
            reports: encode_all(&found.reports),
            cut: found.cut,
        }
    }

    /// Returns a whole report, if this node stores it.
    pub async fn find_crash(&self, id: &str) -> DiagnosisResponse {
        let Some(id) = CrashId::parse(id) else {
            return DiagnosisResponse::Crash(None);
        };

        let crashes = self.crash_files();
        let read = worker::block_io("reading a crash report", move || crashes.read(&id));
        DiagnosisResponse::Crash(
            read.await
                .ok()
                .flatten()
                .map(|report| Blob(report.encode().into())),
        )
    }
}

/// Stores a report, and marks it as one that peers have yet to get.
pub(crate) fn keep_for_delivery(crashes: &Crashes, report: &Report) -> io::Result<()> {
    crashes.keep(report)?;
    crashes.to_deliver(&report.id)
}

fn encode_all(reports: &[Short]) -> Vec<Blob> {
    Vec::from_iter(reports.iter().map(|short| Blob(short.encode().into())))
}

pub async fn list(data: &Path) -> Result<Listing, NodeError> {
    let crashes = Crashes::of(data);
    let doing = "listing crash reports";
    worker::block_io(doing, move || crashes.list()).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{PANIC_CAUSES_MAX, PANIC_REPORTS_PER_MINUTE, PANIC_WINDOW, PanicLimiter};
    use ringfort_base::time;

    #[test]
    fn repeated_panics_are_counted_in_the_next_report() {
        let mut repeats = PanicLimiter::default();
        let now = time::mono();
        for _ in 0..PANIC_REPORTS_PER_MINUTE {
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
        assert_eq!(repeats.admit("a", now + PANIC_WINDOW), Some(2));
    }

    #[test]
    fn causes_without_end_take_no_memory_without_end() {
        let mut repeats = PanicLimiter::default();
        let now = time::mono();
        let reported = (0..10_000)
            .filter(|cause| repeats.admit(&cause.to_string(), now).is_some())
            .count();
        assert_eq!(
            (reported, repeats.0.len()),
            (PANIC_CAUSES_MAX, PANIC_CAUSES_MAX)
        );
        assert_eq!(
            repeats.admit("new", now + PANIC_WINDOW + Duration::from_millis(1)),
            Some(0)
        );
    }
}
