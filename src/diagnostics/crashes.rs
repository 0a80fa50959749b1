//! Handles crash reports on a running node. This module reports the local node's panics, sends
//! copies of its reports to peers, and stores the reports that peers send. Any node can list the
//! reports of the whole cluster. [`classify`] builds the reports.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_base::{cgroup, flight};
use tokio::sync::mpsc;

use crate::crashes::crash_sender::PeerList;
use crate::crashes::repeated::TrackedRepeats;
use crate::crashes::stacks::{Backtrace, StackCopy};
use crate::timeline::Timeline;
use ringfort_base::codec::Blob;
use ringfort_base::flight::PanicRecord;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CRASH_REPORT_BYTES_MAX, CRASH_REPORT_COPIES, CRASH_SEARCH_TIMEOUT};
use ringfort_cluster::last_words::PeerExits;
use ringfort_observe::crash::filter::Filter;
use ringfort_observe::crash::repeats::RepeatCounter;
use ringfort_observe::crash::{CrashId, Disk, Kind, Report, Short};
use ringfort_observe::event::Event;
use ringfort_observe::{crash, event};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::diagnostics::search::CrashSearch;
use ringfort_proto::message::{RefusalReason, Request, RequestFrame, Response, ResponseFrame};
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::{Runtime, procfs, worker};
use ringfort_store::crashes::{CrashListing, CrashReportDir};

pub mod classify;
pub mod crash_sender;
mod last_exit;
pub mod panic_hook;
pub mod refused_start;
mod repeated;
pub mod stacks;
pub mod view;
pub mod whole_program;

/// At most this many panics with the same cause are reported per minute. The rest are counted in
/// the next report.
const PANIC_REPORTS_PER_MINUTE: usize = 3;
/// The maximum number of panic causes that are tracked at a time. At this limit, a panic with a new
/// cause is not reported.
const PANIC_CAUSES_MAX: usize = 64;
/// The retry interval for undelivered reports.
const CRASH_DELIVERY_INTERVAL: Duration = Duration::from_secs(15);
/// How often the peer list is checked for changes, in addition to the check after each change of
/// the cluster's configuration. The list tells the [`crash_sender`] process where to send reports.
const PEER_LIST_CHECK_INTERVAL: Duration = Duration::from_secs(5);

const PANIC_RATE_WINDOW: Duration = Duration::from_secs(60);

/// Limits how often the panics of each cause are reported. The map is keyed by crash fingerprint, a
/// hash that identifies the cause.
#[derive(Debug, Default)]
struct PanicLimiter(BTreeMap<String, PanicWindowState>);

#[derive(Debug)]
struct PanicWindowState {
    window_start: Instant,
    reported_in_window: usize,
    /// The number of panics that were not reported since the last report.
    suppressed_count: u64,
}

impl PanicLimiter {
    /// Returns `None` if the panic must be suppressed. If it may be reported, returns how many
    /// panics with this cause were suppressed since the last report.
    fn admit(&mut self, cause: &str, now: Instant) -> Option<u64> {
        if self.0.len() >= PANIC_CAUSES_MAX && !self.0.contains_key(cause) {
            self.0.retain(|_, window| {
                now.saturating_duration_since(window.window_start) < PANIC_RATE_WINDOW
            });
            if self.0.len() >= PANIC_CAUSES_MAX {
                return None;
            }
        }

        let window = self.0.entry(cause.to_owned()).or_insert(PanicWindowState {
            window_start: now,
            reported_in_window: 0,
            suppressed_count: 0,
        });
        if now.saturating_duration_since(window.window_start) >= PANIC_RATE_WINDOW {
            (window.window_start, window.reported_in_window) = (now, 0);
        }

        if window.reported_in_window >= PANIC_REPORTS_PER_MINUTE {
            window.suppressed_count += 1;
            return None;
        }
        window.reported_in_window += 1;
        Some(std::mem::take(&mut window.suppressed_count))
    }
}

/// Creates, delivers and collects crash reports.
pub struct CrashReports {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    stopping: ShutdownSignal,
    peer_exits: Arc<PeerExits>,
    timeline: Arc<Timeline>,
    /// For each crash report about the customer's app, how often the same failure has recurred. An
    /// entry is removed once its count can no longer rise.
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

    fn crash_dir(&self) -> CrashReportDir {
        CrashReportDir::in_data_dir(self.disk.dir())
    }

    /// Runs until the node stops. Reports panics, delivers pending reports, and updates the peer
    /// list for the [`crash_sender`] process.
    pub async fn run(self: Arc<Self>, mut panics: mpsc::Receiver<PanicRecord>) {
        let mut control_changes = self.control.watch_index();
        let mut peer_list_timer = tokio::time::interval(PEER_LIST_CHECK_INTERVAL);
        let mut delivery_timer = tokio::time::interval(CRASH_DELIVERY_INTERVAL);
        for timer in [&mut peer_list_timer, &mut delivery_timer] {
            timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        }

        let mut limiter = PanicLimiter::default();
        let mut saved_list = None;
        loop {
            tokio::select! {
                () = self.stopping.wait_until_begun() => return,
                Some(panic) = panics.recv() => {
                    self.report_panic(&panic, &mut limiter).await;
                    flight::record_panics_reported(panic.number);
                }
                Ok(()) = control_changes.changed() => self.save_peer_list(&mut saved_list).await,
                _tick = peer_list_timer.tick() => self.save_peer_list(&mut saved_list).await,
                _tick = delivery_timer.tick() => {
                    self.save_repeat_counts(repeated::SAVE_INTERVAL).await;
                    self.deliver_all().await;
                }
            }
        }
    }

    /// Writes the peer list to disk for the crash sender process. Skips the write if the list
    /// equals `saved_list`, the last list written.
    async fn save_peer_list(&self, saved_list: &mut Option<PeerList>) {
        let list = self.peer_list();
        if saved_list.as_ref() == Some(&list) {
            return;
        }

        let data_dir = self.disk.dir().to_owned();
        let list_to_write = list.clone();
        let write_task = worker::run_blocking_io("saving the peer list", move || {
            list_to_write.write(&data_dir)
        });

        match write_task.await {
            Ok(()) => *saved_list = Some(list),
            Err(error) => {
                tracing::warn!(%error, "the list of peers for crash reports could not be saved")
            }
        }
    }

    async fn report_panic(&self, panic: &PanicRecord, limiter: &mut PanicLimiter) {
        let reason = format!("panic: {}", panic.message);
        let fingerprint = crash::fingerprint(
            Kind::Panic,
            &reason,
            &crash::parse_backtrace(&panic.backtrace),
        );
        let Some(suppressed_count) = limiter.admit(&fingerprint, time::mono()) else {
            return;
        };

        let crash_context = flight::current_crash_context().unwrap_or_default();
        let Some(mut report) = classify::build_report(
            self.cluster.identity.node,
            Kind::Panic,
            reason,
            &crash_context,
        ) else {
            return;
        };

        classify::add_panic(&mut report, panic);
        report.repeats = suppressed_count;
        self.store_and_deliver(&self.complete_non_fatal_report(report, None))
            .await;
    }

    /// Reports a failure of the app (the customer's deployed code). `log` is the app's own log,
    /// without any text that came from client devices.
    pub async fn report_app_failure(
        &self,
        app_version: String,
        reason: String,
        backtrace: Vec<String>,
        log: Vec<String>,
        stack: Option<StackCopy>,
        repeat_counter: RepeatCounter,
    ) {
        let Some(report) = classify::build_report(
            self.cluster.identity.node,
            Kind::App,
            reason,
            &Default::default(),
        ) else {
            return;
        };

        let native_backtrace = match stack {
            Some(stack) => {
                let unwind_result = worker::run_blocking(
                    "unwinding a stack of the app",
                    move || Ok(stack.unwind()),
                )
                .await;
                Some(
                    unwind_result
                        .map_err(io::Error::other)
                        .flatten()
                        .unwrap_or_else(Backtrace::unavailable),
                )
            }
            None => None,
        };

        let report = self.complete_non_fatal_report(
            Report {
                backtrace,
                log,
                app_version: Some(app_version),
                ..report
            },
            native_backtrace,
        );

        let is_stored = self.store_and_deliver(&report).await;
        self.tracked_repeats.lock().insert(
            report.id.clone(),
            TrackedRepeats::new(repeat_counter, (!is_stored).then_some(report)),
        );
    }

    /// Completes the report of a non-fatal failure by adding this process's uptime and resource
    /// usage.
    fn complete_non_fatal_report(
        &self,
        mut report: Report,
        native_backtrace: Option<Backtrace>,
    ) -> Report {
        let pid = std::process::id();
        report.name.clone_from(&self.cluster.identity.name);
        report.fatal = false;
        report.uptime_ms = time::millis(self.cluster.started_at.elapsed());
        report.memory = procfs::memory_usage(pid, cgroup::MemoryCgroup::of_this_process().as_ref());
        report.open_files = procfs::open_file_count(pid);
        report.disk = self.disk.space().map(|space| Disk {
            free: space.free_bytes,
            total: space.total_bytes,
        });
        stacks::finish_report(report, native_backtrace)
    }

    /// Stores a report about this node, and sends it to peers. Returns false if it could not be
    /// stored.
    async fn store_and_deliver(&self, report: &Report) -> bool {
        self.log_and_record_crash(report);

        let (crash_dir, id, report) = (self.crash_dir(), report.id.clone(), report.clone());
        let save_task = worker::run_blocking_io("keeping a crash report", move || {
            store_for_delivery(&crash_dir, &report)
        });
        if let Err(error) = save_task.await {
            tracing::error!(%error, "a crash report could not be kept");
            return false;
        }

        self.deliver(&id).await;
        true
    }

    async fn deliver_all(&self) {
        let crash_dir = self.crash_dir();
        let undelivered_ids = worker::run_blocking("looking for crash reports", move || {
            Ok(crash_dir.undelivered_ids())
        })
        .await;
        for id in undelivered_ids.unwrap_or_default() {
            self.deliver(&id).await;
        }
    }

    /// Sends a stored report to [`CRASH_REPORT_COPIES`] peers, or to all peers if there are fewer.
    async fn deliver(&self, id: &CrashId) {
        let candidate_peers = self.peer_exits.blackbox_peers();
        let copies_needed = CRASH_REPORT_COPIES.min(candidate_peers.len());
        let crash_dir = self.crash_dir();
        let report_id = id.clone();
        let read_task =
            worker::run_blocking_io("reading a crash report", move || crash_dir.read(&report_id));

        let mut delivered_copies = 0;
        match read_task.await {
            // Peers reject a report that is not about the sender, so treat it as delivered to stop
            // the retries. Earlier releases wrote such reports, with an invalid node id, if the
            // identity file was missing.
            Ok(Some(report)) if report.node != self.cluster.identity.node => {
                delivered_copies = copies_needed
            }
            Ok(Some(report)) => {
                let request = DiagnosisRequest::StoreCrash(Blob(report.encode().into()));
                for peer in candidate_peers {
                    if delivered_copies >= copies_needed {
                        break;
                    }
                    let response = self
                        .cluster
                        .diagnose_peer(peer, &request, DIAGNOSIS_TIMEOUT)
                        .await;
                    if response == Ok(DiagnosisResponse::Stored) {
                        delivered_copies += 1;
                    }
                }
            }
            // A missing or damaged report can never be delivered. Treat it as delivered, to stop
            // the retries.
            Ok(None) => delivered_copies = copies_needed,
            Err(error) => {
                tracing::warn!(%error, id = id.as_str(), "a crash report cannot be read and is not sent on");
                delivered_copies = copies_needed;
            }
        }

        if delivered_copies >= copies_needed {
            self.crash_dir().mark_delivered(id);
        }
    }

    /// Logs the report and records a timeline event. The event is skipped if an earlier report
    /// already covered the same process exit.
    fn log_and_record_crash(&self, report: &Report) {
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
                event::Kind::NonFatalFailure,
                format!("had a failure and goes on: {reason}"),
                None,
            )
        };
        let mut event = Event::of_node(kind, *node, format!("machine `{name}` {description}"));
        event.facts.crash = cause;
        self.timeline.record_events(vec![event]);
    }

    /// Stores a report from another node. The report must be about the sender.
    pub async fn store_peer_report(&self, sender: NodeId, bytes: &[u8]) -> DiagnosisResponse {
        if bytes.len() > CRASH_REPORT_BYTES_MAX {
            return DiagnosisResponse::Unavailable;
        }
        let report = match Report::parse(bytes) {
            Ok(report) if report.node == sender => report,
            Ok(report) => {
                tracing::warn!(from = %sender, of = %report.node, "a node sent a crash report of another one; it is not kept");
                return DiagnosisResponse::Unavailable;
            }
            Err(error) => {
                tracing::warn!(from = %sender, %error, "a node sent a crash report that is none; it is not kept");
                return DiagnosisResponse::Unavailable;
            }
        };

        // Store one report at a time, because storing a report may delete others to make room.
        static STORE_LOCK: Mutex<()> = Mutex::new(());
        let crash_dir = self.crash_dir();
        let save_task = worker::run_blocking("keeping a crash report", move || {
            let _guard = STORE_LOCK.lock();
            let to_node_error = NodeError::io("keeping a crash report");
            let is_new = crash_dir.read(&report.id).map_err(to_node_error)?.is_none();
            crash_dir.store(&report).map_err(to_node_error)?;
            Ok(is_new.then_some(report))
        });

        match save_task.await {
            Ok(new_report) => {
                if let Some(report) = &new_report {
                    self.log_and_record_crash(report);
                }
                DiagnosisResponse::Stored
            }
            Err(error) => {
                tracing::warn!(from = %sender, %error, "a crash report of another node could not be kept");
                DiagnosisResponse::Unavailable
            }
        }
    }

    /// Handles a request from a peer's [`crash_sender`] process. Refuses every request except
    /// storing a report.
    pub async fn handle_crash_sender_request(&self, sender: NodeId, bytes: &[u8]) -> Vec<u8> {
        let response = match RequestFrame::decode(bytes) {
            Ok(RequestFrame {
                request: Request::Diagnosis(request),
                ..
            }) => {
                if let DiagnosisRequest::StoreCrash(report) = *request {
                    Response::Diagnosis(Box::new(self.store_peer_report(sender, &report.0).await))
                } else {
                    Response::Refused(RefusalReason::NotOwner)
                }
            }
            Ok(_) | Err(_) => Response::Refused(RefusalReason::NotOwner),
        };

        let monotonic_now_ms = MonotonicTime::now().as_millis();
        ResponseFrame {
            view_index: self.control.view().index,
            monotonic_ms: monotonic_now_ms,
            durable_positions: None,
            purge_floor: 0,
            highest_purged_stamp: None,
            log_stamp: self.cluster.log_timestamp(),
            response,
        }
        .encode()
    }

    /// Returns summaries of the reports that this node stores.
    pub async fn local_crash_summaries(&self) -> DiagnosisResponse {
        let listing = list_stored_reports(self.disk.dir())
            .await
            .unwrap_or_default();
        DiagnosisResponse::Crashes(encode_summaries(&listing.reports))
    }

    /// Returns summaries of this node's stored reports that match `search`.
    pub async fn search_crashes(&self, search: &CrashSearch) -> DiagnosisResponse {
        let filter = match Filter::new(search) {
            Ok(filter) => filter,
            Err(error) => return DiagnosisResponse::Refused(error.to_string()),
        };

        // This search shares the concurrency limit of log searches, because both kinds of search
        // read the disk and briefly occupy a CPU core.
        let Ok(permit) = self.permits.acquire_log_search() else {
            return DiagnosisResponse::Refused("too many look at once".to_owned());
        };

        let crash_dir = self.crash_dir();
        let search_task = worker::run_blocking_io("looking through crash reports", move || {
            let _permit = permit;
            crash_dir.find(
                &|report| filter.matches(report),
                Some(time::mono() + CRASH_SEARCH_TIMEOUT),
            )
        });
        let Ok(matches) = search_task.await else {
            return DiagnosisResponse::Unavailable;
        };

        DiagnosisResponse::CrashesFound {
            reports: encode_summaries(&matches.reports),
            is_truncated: matches.is_truncated,
        }
    }

    /// Returns a whole report, if this node stores it.
    pub async fn local_crash_report(&self, id: &str) -> DiagnosisResponse {
        let Some(id) = CrashId::parse(id) else {
            return DiagnosisResponse::Crash(None);
        };

        let crash_dir = self.crash_dir();
        let read_task =
            worker::run_blocking_io("reading a crash report", move || crash_dir.read(&id));
        DiagnosisResponse::Crash(
            read_task
                .await
                .ok()
                .flatten()
                .map(|report| Blob(report.encode().into())),
        )
    }
}

/// Stores a report, and marks it for delivery to peers.
pub(crate) fn store_for_delivery(crash_dir: &CrashReportDir, report: &Report) -> io::Result<()> {
    crash_dir.store(report)?;
    crash_dir.mark_undelivered(&report.id)
}

fn encode_summaries(reports: &[Short]) -> Vec<Blob> {
    Vec::from_iter(reports.iter().map(|summary| Blob(summary.encode().into())))
}

pub async fn list_stored_reports(data_dir: &Path) -> Result<CrashListing, NodeError> {
    let crash_dir = CrashReportDir::in_data_dir(data_dir);
    let task_description = "listing crash reports";
    worker::run_blocking_io(task_description, move || crash_dir.list()).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{PANIC_CAUSES_MAX, PANIC_RATE_WINDOW, PANIC_REPORTS_PER_MINUTE, PanicLimiter};
    use ringfort_base::time;

    #[test]
    fn repeated_panics_are_counted_in_the_next_report() {
        let mut limiter = PanicLimiter::default();
        let now = time::mono();
        for _ in 0..PANIC_REPORTS_PER_MINUTE {
            assert_eq!(limiter.admit("a", now), Some(0));
        }
        assert_eq!(
            [
                limiter.admit("a", now),
                limiter.admit("a", now),
                limiter.admit("b", now)
            ],
            [None, None, Some(0)]
        );
        assert_eq!(limiter.admit("a", now + PANIC_RATE_WINDOW), Some(2));
    }

    #[test]
    fn number_of_tracked_panic_causes_is_bounded() {
        let mut limiter = PanicLimiter::default();
        let now = time::mono();
        let reported_count = (0..10_000)
            .filter(|cause| limiter.admit(&cause.to_string(), now).is_some())
            .count();
        assert_eq!(
            (reported_count, limiter.0.len()),
            (PANIC_CAUSES_MAX, PANIC_CAUSES_MAX)
        );
        assert_eq!(
            limiter.admit("new", now + PANIC_RATE_WINDOW + Duration::from_millis(1)),
            Some(0)
        );
    }
}
