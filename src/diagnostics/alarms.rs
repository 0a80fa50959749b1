//! Runs the checks that raise alarms, and collects the alarms of all nodes. A check reports each
//! problem that it detects as a [`Finding`]. The [`AlarmBoard`] raises and clears alarms based on
//! those findings. The checks run whenever the alarms are listed, and every second in the
//! background.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::blackbox::BlackBox;
use crate::history::series::{DiskForecast, Sampler};
use crate::logs::DroppedLineCounts;
use crate::top_clients::ClientCounter;
use ringfort_admin::access::refusals::Refusals;
use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{
    CLOCK_SKEW_MAX, CLOCK_TRUSTED_AFTER, LATE_TIMERS_THRESHOLD_PERCENT, UNINDEXED_BYTES_MAX,
};
use ringfort_base::time::{self, MonotonicTime, WallTime, millis};
use ringfort_base::units::two_unit_duration;
use ringfort_cluster::durability::{Durability, LossView};
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::last_words::PeerExits;
use ringfort_cluster::members::Membership;
use ringfort_observe::alarm::detect::{CpuThrottling, PageFaults, RefusedThreads, TransferStall};
use ringfort_observe::alarm::{
    Alarm, AlarmBoard, AlarmDocument, AlarmKey, Finding, Moment, Subject, detect,
    group_by_root_cause, machine_prefix,
};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::view::{PeerState, Status};
use ringfort_proto::control::State;
use ringfort_proto::control::members::{Member, MemberState};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::Runtime;
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::status::are_all_partitions_synced;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::subsystem::Subsystems;
use ringfort_store::partition::open::DiskStore;

mod access;
mod alike;
mod config;
mod gossiped;
mod groups;
mod links;
mod members;
mod process;
mod quorum;
mod refusals;
mod roots;
mod twins;

/// How long clocks must differ before the alarm is raised. The delay avoids an alarm while a clock
/// is being set.
const CLOCK_SKEW_GRACE: Duration = Duration::from_secs(15);
/// A disk sync that is still running after this time raises an alarm.
const HUNG_SYNC_THRESHOLD: Duration = Duration::from_secs(3);
/// An incoming handoff (a transfer of partitions to this node) raises an alarm if it makes no
/// progress for this long. For scale, the transfer of an empty partition takes about 0.6 s.
const HANDOFF_STALL_THRESHOLD: Duration = Duration::from_secs(60);
/// The maximum number of alarms in one response to another node. It is enough for alarms of every
/// kind about many machines.
const RESPONSE_ALARMS_MAX: usize = 256;
/// An alarm is raised if the disk is forecast to be full within this time. The operator then has a
/// day to act.
const DISK_FORECAST_HORIZON: Duration = Duration::from_secs(24 * 3600);

/// The number of reads that have found corrupt data in the store. Each check updates it.
#[derive(Debug, Default)]
struct DamagedReads {
    damaged_read_count: u64,
    /// Whether the count rose between the last two checks.
    has_count_risen: bool,
}

/// An alarm and the nodes that report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReportedAlarm {
    /// The alarm, in the wording of the first node that reports it.
    pub alarm: AlarmDocument,
    /// The nodes that report the alarm.
    #[serde(rename = "told_by")]
    pub reported_by: Vec<NodeId>,
}

/// The alarms of all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Alarms")]
pub struct AllAlarms {
    /// The alarms, in the order in which their nodes were queried. The alarms of one node are
    /// sorted by importance.
    pub alarms: Vec<ReportedAlarm>,
    /// The nodes that did not respond, with the reason.
    #[serde(rename = "unanswered")]
    pub errors_by_node: BTreeMap<NodeId, String>,
}

/// Raises the alarms of this node, and collects those of all nodes.
pub struct Alarms {
    clock: Arc<WallClock>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    store: Arc<DiskStore>,
    subsystems: Subsystems,
    refusals: Arc<Refusals>,
    durability: Arc<Durability>,
    handoff: Arc<Handoff>,
    peer_exits: Arc<PeerExits>,
    membership: Arc<Membership>,
    black_box: Arc<BlackBox>,
    sampler: Arc<Sampler>,
    client_counter: Arc<ClientCounter>,
    /// Raises and clears alarms based on the findings of the checks.
    alarm_board: Mutex<AlarmBoard>,
    /// Measures how long incoming handoff has made no progress.
    handoff_stall: Mutex<TransferStall>,
    damaged_reads: Mutex<DamagedReads>,
    /// The number of dropped log lines at the last check.
    dropped_log_line_count: Mutex<u64>,
    cpu_throttling: Mutex<CpuThrottling>,
    thread_spawn_failures: Mutex<RefusedThreads>,
    page_faults: Mutex<PageFaults>,
    /// Why the control socket (the local Unix socket for the CLI) could not be created. Unset if it
    /// was created.
    control_socket_error: OnceLock<String>,
    /// When this node first learned of each alarm that a peer announces in its gossip messages.
    gossip_arrival_times: Mutex<gossiped::ArrivalTimes>,
}

impl Alarms {
    #[expect(
        clippy::too_many_arguments,
        reason = "a subsystem names each of its dependencies"
    )]
    pub fn new(
        runtime: &Runtime,
        subsystems: Subsystems,
        refusals: Arc<Refusals>,
        durability: Arc<Durability>,
        handoff: Arc<Handoff>,
        peer_exits: Arc<PeerExits>,
        membership: Arc<Membership>,
        black_box: Arc<BlackBox>,
        sampler: Arc<Sampler>,
        client_counter: Arc<ClientCounter>,
    ) -> Self {
        Self {
            clock: runtime.clock.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            store: runtime.store.clone(),
            subsystems,
            refusals,
            durability,
            handoff,
            peer_exits,
            membership,
            black_box,
            sampler,
            client_counter,
            alarm_board: Mutex::default(),
            handoff_stall: Mutex::default(),
            damaged_reads: Mutex::default(),
            dropped_log_line_count: Mutex::default(),
            cpu_throttling: Mutex::default(),
            thread_spawn_failures: Mutex::default(),
            page_faults: Mutex::default(),
            control_socket_error: OnceLock::default(),
            gossip_arrival_times: Mutex::default(),
        }
    }

    /// Returns the current alarms, including those that peers announce about themselves by gossip.
    /// Each root cause is followed by the alarms that it causes, and these groups are ordered by
    /// their worst severity.
    pub fn list(&self) -> Vec<Alarm> {
        self.merge_shared_alarms(self.unmerged_alarms())
    }

    /// Like [`Self::list`], but also requests the details of each gossiped alarm from the peer that
    /// raised it. Gossip carries only alarm codes. Without the details, alarms with the same code
    /// but different causes would be merged.
    pub async fn list_with_details(&self) -> Vec<Alarm> {
        self.merge_shared_alarms(self.fetch_alarm_details(self.unmerged_alarms()).await)
    }

    /// Lists the alarms for the cluster's health summary (the verdict). Requests details from peers
    /// only if an alarm's code does not identify the cause or the affected resource, as with
    /// `access_refused`.
    pub async fn list_for_verdict(&self) -> Vec<Alarm> {
        let alarms = self.list();
        if alarms
            .iter()
            .any(|alarm| alarm.code.is_about_usage() || alarm.code.has_common_cause())
        {
            return self.list_with_details().await;
        }
        alarms
    }

    /// Returns the local and the gossiped alarms. An alarm that several machines raise for one
    /// cause still appears once per machine.
    pub(crate) fn unmerged_alarms(&self) -> Vec<Alarm> {
        let mut alarms = self.local_alarms();
        let local_keys: BTreeSet<AlarmKey> = alarms.iter().map(Alarm::key).collect();
        alarms.extend(
            self.gossiped_alarms()
                .into_iter()
                .filter(|alarm| !local_keys.contains(&alarm.key())),
        );
        self.add_cluster_wide_notes(&mut alarms);
        group_by_root_cause(alarms)
    }

    /// The alarms that this node detects itself.
    pub(crate) fn local_alarms(&self) -> Vec<Alarm> {
        let findings = self.findings();
        let now = Moment {
            monotonic_ms: MonotonicTime::now().as_millis(),
            wall_ms: WallTime::now().as_millis(),
        };

        let mut alarm_board = self.alarm_board.lock();
        alarm_board.update(findings, now);
        let raised_alarms = alarm_board.alarms();
        // Publish while `alarm_board` is locked, so that a concurrent call cannot overwrite these
        // alarms with older ones.
        self.cluster.publish_alarms(&raised_alarms);
        raised_alarms
    }

    /// Queries all nodes for their alarms, and merges the duplicates.
    pub async fn collect_from_all_nodes(&self) -> AllAlarms {
        let mut all_alarms = AllAlarms {
            alarms: Vec::new(),
            errors_by_node: BTreeMap::new(),
        };
        for response in self
            .cluster
            .diagnose_all(&DiagnosisRequest::Alarms, async { self.alarms_response() })
            .await
        {
            let alarms = match response.response {
                // Skip a node whose release is too old. The other nodes refuse its connections, so
                // it wrongly reports those nodes as down.
                Ok(_) if self.cluster.runs_unsupported_release(response.node) => continue,
                Ok(DiagnosisResponse::Alarms(alarms)) => alarms,
                Ok(_) => {
                    all_alarms
                        .errors_by_node
                        .insert(response.node, "its answer is not understood".to_owned());
                    continue;
                }
                Err(reason) => {
                    all_alarms
                        .errors_by_node
                        .insert(response.node, reason.to_owned());
                    continue;
                }
            };
            for alarm in alarms.into_iter().take(RESPONSE_ALARMS_MAX) {
                all_alarms.add_reported_alarm(response.node, &alarm);
            }
        }

        all_alarms.add_gossiped(self.gossiped_alarms());
        all_alarms.remove_false_vanished_alarms();
        self.add_cluster_wide_notes_to_collected(&mut all_alarms);
        self.merge_collected_shared_alarms(&mut all_alarms);
        all_alarms
    }

    /// This node's response to an alarms request.
    pub fn alarms_response(&self) -> DiagnosisResponse {
        let alarms = self.local_alarms();
        let encoded_alarms = alarms
            .iter()
            .take(RESPONSE_ALARMS_MAX)
            .filter_map(|alarm| serde_json::to_vec(&AlarmDocument::from(alarm)).ok());
        DiagnosisResponse::Alarms(encoded_alarms.map(|json| Blob(json.into())).collect())
    }

    /// Runs all checks: first those about this node, then those about the cluster.
    fn findings(&self) -> Vec<Finding> {
        let mut findings = self.disk_findings();
        findings.extend(self.missing_file_finding());
        findings.extend(self.store_findings());
        findings.extend(self.findings_about_process());

        let (token_refusals, other_refusals): (Vec<_>, Vec<_>) = self
            .refusals
            .failing_groups()
            .into_iter()
            .partition(RefusalView::is_caused_by_token);
        findings.extend(self.access_refused_finding(&token_refusals));
        findings.extend(self.refused_requests_finding(&other_refusals));

        findings.extend(self.config_refused_finding());
        findings.extend(self.divergence_finding());
        findings.extend(self.node_state_findings());
        findings.extend(
            self.subsystems
                .iter()
                .flat_map(|subsystem| subsystem.local_findings(self.local_subject())),
        );

        // Prefix each finding about this machine with the machine's name, because other nodes
        // display these findings too.
        let identity = &self.cluster.identity;
        let machine_name = self
            .control
            .state()
            .members
            .get(&identity.node)
            .map_or(&identity.name, |member| &member.name)
            .clone();
        for finding in findings
            .iter_mut()
            .filter(|finding| finding.key.subject == self.local_subject())
        {
            finding.cause.insert_str(0, &machine_prefix(&machine_name));
            finding.facts.machine = Some(machine_name.clone());
        }

        // Skip the cluster checks if this node is no longer a member. The members do not respond to
        // it, so its view of the cluster is wrong.
        if self.control.check_membership().is_err() {
            return findings;
        }

        findings.extend(self.cluster_findings());
        findings.extend(
            self.subsystems
                .iter()
                .flat_map(|subsystem| subsystem.findings()),
        );
        findings
    }

    fn local_subject(&self) -> Subject {
        Subject::Node(self.cluster.identity.node)
    }

    /// Creates a finding about this machine.
    fn local_finding(&self, code: Code, cause: String, remedy: impl Into<String>) -> Finding {
        Finding::new(code, self.local_subject(), cause, remedy)
    }

    /// Returns the phrase that names this node in alarms ("Machine ..."), capitalized for the start
    /// of a sentence.
    fn local_node_label(&self) -> String {
        quorum::capitalized_node_label(&self.control.state(), self.cluster.identity.node)
    }

    fn disk_findings(&self) -> Vec<Finding> {
        let health = self.disk.health();
        let free_mib = to_mib(health.space.map_or(0, |space| space.free_bytes));
        let data_dir = self.disk.dir().display();
        let mut findings = Vec::new();
        if let Some(missing_dir) = &health.missing_directory {
            findings.push(roots::missing_directory_finding(
                missing_dir,
                self.local_subject(),
            ));
        }

        if let Some(inodes_left) = health.space.and_then(|space| space.free_inodes_if_low()) {
            let cause = format!(
                "There is no room for more files (inodes): {inodes_left} are left, although {free_mib} MiB are free. Some \
                 program makes many small files there. Writes are refused; reads and deletes still work."
            );
            let remedy = format!(
                "Delete files on the same disk as {data_dir}, but none inside {data_dir}. Writes then work again \
                                 by themselves."
            );
            findings.push(self.local_finding(Code::DiskFull, cause, remedy));
        } else if health.is_full {
            let reserve_mib = to_mib(self.disk.reserve_bytes());
            let cause = format!(
                "The disk is almost full: {free_mib} MiB are free, and {reserve_mib} MiB must stay free. Writes are refused; \
                 reads and deletes still work."
            );
            let remedy = format!(
                "Remove a bucket or keys, or delete files on the same disk as {data_dir}, but none inside {data_dir}. \
                 Writes then work again by themselves."
            );
            findings.push(self.local_finding(Code::DiskFull, cause, remedy));
        }

        if let DiskForecast::ReachesReserve {
            remaining_s,
            bytes_per_day,
            ..
        } = self.sampler.forecast()
            && remaining_s < DISK_FORECAST_HORIZON.as_secs()
        {
            let hours = remaining_s / 3600;
            let minutes = remaining_s / 60 % 60;
            let cause = format!(
                "If the disk fills as fast as in the last hours ({} MiB a day), it is full in {hours} h {minutes} \
                 min.{}",
                to_mib(bytes_per_day),
                self.client_counter.describe_dominant_client()
            );
            let remedy = format!(
                "Delete files on the same disk as {data_dir}, but none inside {data_dir}; or add machines."
            );
            findings.push(self.local_finding(Code::DiskForecast, cause, remedy));
        }

        if let Some(cause) = self.slow_disk_cause() {
            let remedy = "Look at the disk and at what else uses it. Every write waits for it.";
            findings.push(self.local_finding(Code::SlowDisk, cause, remedy));
        }
        findings
    }

    fn slow_disk_cause(&self) -> Option<String> {
        let sync_started_at_ms = self
            .store
            .journal()
            .stats()
            .busy_since_ms
            .load(Ordering::Relaxed);
        let sync_duration = MonotonicTime::from_millis(sync_started_at_ms).elapsed();
        if sync_started_at_ms > 0 && sync_duration > HUNG_SYNC_THRESHOLD {
            return Some(format!(
                "The disk has not finished writing for {} s.",
                sync_duration.as_secs()
            ));
        }

        let p99_upper_bound_ms = self.sampler.slow_sync_p99_ms()?;

        // A sync also seems slow when the process is starved of CPU time. Late timers indicate such
        // starvation, so do not blame the disk then.
        let (late_percent, _) = self.membership.timer_lateness();
        if late_percent >= LATE_TIMERS_THRESHOLD_PERCENT {
            return None;
        }
        Some(format!(
            "The disk is slow: in the last minute, 1 of 100 syncs took {} ms or more.",
            p99_upper_bound_ms / 2
        ))
    }

    fn store_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let index_progress = self.store.index_progress();
        if let Some(failure) = index_progress.failure() {
            let remedy = match self.disk.health().index_failed_while_full {
                true => "Make room on the disk. Ringfort then restarts by itself.",
                false => "Wait: Ringfort restarts and checks it.",
            };
            let cause = format!("The index cannot be changed ({}).", failure.reason);
            findings.push(self.local_finding(Code::IndexFailed, cause, remedy));
        }

        if self.disk.health().is_index_stalled {
            let cause = format!(
                "The index is busy with one step for {} s.",
                index_progress.step_duration().as_secs()
            );
            findings.push(self.local_finding(Code::IndexSlow, cause, "Look at the disk."));
        }

        if self.store.overlay_bytes() > UNINDEXED_BYTES_MAX / 2 {
            let dominant_client_text = self.client_counter.describe_dominant_client();
            let cause = format!(
                "Writes come faster than they can be indexed. Some may be refused with 503.{dominant_client_text}"
            );
            findings.push(self.local_finding(
                Code::IndexBehind,
                cause,
                "Write more slowly, or add machines.",
            ));
        }

        findings.extend(self.corruption_finding());
        findings
    }

    fn corruption_finding(&self) -> Option<Finding> {
        let damage = self.store.damage().summary();
        let mut damaged_reads = self.damaged_reads.lock();
        damaged_reads.has_count_risen = damage.occurrence_count > damaged_reads.damaged_read_count;
        damaged_reads.damaged_read_count = damage.occurrence_count;

        let has_unreadable_gaps = !self.store.gaps().is_empty();
        let (partition, detail) = damage
            .latest_damage
            .map_or((None, String::new()), |(partition, detail)| {
                (Some(partition), detail)
            });
        let location = match partition {
            Some(partition) if damaged_reads.has_count_risen || has_unreadable_gaps => {
                format!("partition {partition}: {detail}")
            }
            None if damaged_reads.has_count_risen || has_unreadable_gaps => {
                "a part of the index".to_owned()
            }
            Some(_) | None => return None,
        };

        let copies_note = match self
            .control
            .state()
            .layout
            .has_co_owners_everywhere(self.cluster.identity.node)
        {
            true => "The other machines serve it, unless its bucket has only one copy.",
            false => "This machine has the only copy.",
        };

        let cause = format!("Stored data cannot be read ({location}). {copies_note}");
        let remedy = "Check the disk. The machine repairs what it can, and another alarm names any keys that are still lost. \
                     This alarm ends a minute after the repair.";
        Some(self.local_finding(Code::CorruptRecord, cause, remedy))
    }

    fn node_state_findings(&self) -> Vec<Finding> {
        let mut findings = self.duplicate_node_findings();
        if let Some(LossView {
            cause: Some(loss_reason),
            refilled_partitions,
            total_partitions,
            is_blocked,
        }) = self.durability.loss_view()
        {
            let cause = format!(
                "This machine lost data that it had confirmed: {loss_reason}. It copies the data back from the other \
                 machines, and answers no requests until then: {refilled_partitions} of {total_partitions} parts are back."
            );
            let remedy = if self.control.raft.vote_guard().has_lost_vote() {
                "Leave it running; it waits for the other machines to elect a leader. If one of them is recovering \
                 too, or is gone for ever, stop a machine that is intact and run `ringfort recover control` there."
            } else if is_blocked {
                "It cannot finish, because another owner has lost data too or was removed. To go on with the copies \
                 that are left, stop it and run `ringfort doctor --accept-loss`."
            } else {
                "Leave it running, and check its disk. It waits while another machine is down or has damaged data. If \
                 that one is gone for ever, run `ringfort remove NODE --accept-loss`."
            };
            findings.push(self.local_finding(Code::Recovering, cause, remedy));
        }

        if let Some(departure_reason) = self.control.departure_reason.get() {
            let cause =
                format!("The cluster does not accept this machine any more ({departure_reason}).");
            let remedy = "Stop it and rename its data directory. Then let it join as a new machine: `ringfort invite` \
                prints the command.";
            findings.push(self.local_finding(Code::Removed, cause, remedy));
        }

        if let Some((cause, remedy)) = self
            .configuration
            .current()
            .certificate
            .as_ref()
            .and_then(|view| view.expiry_cause_and_remedy(WallTime::now().as_millis()))
        {
            let cause = format!("{cause}.");
            findings.push(self.local_finding(Code::CertificateEnds, cause, as_sentence(remedy)));
        }

        findings.extend(self.stalled_handoff_finding());
        findings.extend(self.dropped_log_lines_finding());
        findings
    }

    fn dropped_log_lines_finding(&self) -> Option<Finding> {
        let DroppedLineCounts {
            rate_limited_count,
            lost_count: lost_line_count,
            stderr_dropped_count: stderr_drop_count,
        } = self.black_box.logs()?.dropped_line_counts();
        let mut previous_total = self.dropped_log_line_count.lock();
        if rate_limited_count + lost_line_count + stderr_drop_count <= *previous_total {
            return None;
        }
        *previous_total = rate_limited_count + lost_line_count + stderr_drop_count;

        if stderr_drop_count > 0 && rate_limited_count + lost_line_count == 0 {
            let cause = format!(
                "Nothing reads the output of this machine: {stderr_drop_count} lines of its log were not shown there since the \
                 start. They are in `ringfort logs`."
            );
            let remedy =
                "Look at what takes its output: the system journal, a pipe, or a stopped terminal.";
            return Some(self.local_finding(Code::LogDropped, cause, remedy));
        }

        let cause = format!(
            "Lines of the log are dropped: since the start {rate_limited_count} because one place logged too much, and \
             {lost_line_count} for lack of room."
        );
        let remedy =
            "Look in its log for a line that comes again and again, and correct its cause.";
        Some(self.local_finding(Code::LogDropped, cause, remedy))
    }

    fn stalled_handoff_finding(&self) -> Option<Finding> {
        let progress = self.handoff.progress();
        let partitions_left = if self.handoff.current_pause().is_some() {
            0
        } else {
            progress.remaining_partitions
        };

        let stall_duration_ms = self.handoff_stall.lock().observe(
            partitions_left,
            progress.received_bytes,
            MonotonicTime::now().as_millis(),
        );
        if stall_duration_ms < millis(HANDOFF_STALL_THRESHOLD) {
            return None;
        }

        let cause = format!(
            "{partitions_left} parts of the data are to be copied to this machine, and nothing came for {} s.",
            stall_duration_ms / 1000
        );
        let remedy = "Start the machines that are down. If none is, look for `handoff` in its log.";
        Some(self.local_finding(Code::TransferStuck, cause, remedy))
    }

    /// Checks the other nodes and the cluster as a whole.
    pub(crate) fn cluster_findings(&self) -> Vec<Finding> {
        let state = self.control.state();
        let mut findings = self.quorum_findings(&state);
        findings.extend(self.peer_findings(&state));

        if let Some(pause) = self.handoff.current_pause()
            && !are_all_partitions_synced(&state)
        {
            let reason = mark_private(&pause.reason);
            let paused_until = time::rfc3339(pause.until_ms);
            let cause = format!(
                "Copying is paused until {paused_until} ({reason}), and some machines do not have all of their data."
            );
            let remedy = "Let it go on: `ringfort ring resume`.";
            findings.push(Finding::of_cluster(Code::HandoffPaused, cause, remedy));
        }

        findings.extend(self.clock_findings());
        findings
    }

    fn peer_findings(&self, state: &State) -> Vec<Finding> {
        let peer_status = self.cluster.peer_status();
        let local_node_label = self.local_node_label();
        let mut findings = Vec::new();
        let mut suspicion_counts = BTreeMap::new();
        for (node, member) in state
            .members
            .iter()
            .filter(|(_, member)| member.state != MemberState::Removed)
        {
            if let Some(peer) = peer_status.get(node)
                && *node != self.cluster.identity.node
            {
                let exit_reason = self.peer_exits.describe_exit(*node, peer);
                if self.peer_exits.serves_rescue_console(*node, peer) {
                    findings.push(crash_loop_finding(
                        *node,
                        member,
                        exit_reason.as_deref().unwrap_or_default(),
                    ));
                }

                let link_failure_text = self.membership.link_monitor.describe_failure(*node);
                findings.extend(links::broken_link_finding(
                    *node,
                    member,
                    peer,
                    &local_node_label,
                    &link_failure_text,
                ));
                let round_trip = self.cluster.round_trip_time(*node);
                let throughput = self.control.raft.throughput(*node);
                findings.extend(links::slow_link_finding(
                    *node,
                    member,
                    peer,
                    &local_node_label,
                    round_trip,
                    throughput,
                ));

                let has_recent_messages = peer.is_sending(MonotonicTime::now().as_millis())
                    || self.cluster.has_recent_traffic(*node);
                let connect_failure = self.membership.link_monitor.last_dial_failure(*node);
                let evidence = members::PeerEvidence {
                    exit_reason,
                    connect_failure,
                    has_recent_messages,
                };
                findings.extend(members::down_findings(*node, member, peer, evidence));

                let disconnect_count = self.membership.link_monitor.break_count(*node);
                findings.extend(links::flapping_link_finding(
                    *node,
                    member,
                    peer,
                    &local_node_label,
                    disconnect_count,
                ));
                suspicion_counts.insert(*node, self.membership.suspicion_count(*node));
            }
        }

        let name_of = |node: &NodeId| {
            state
                .members
                .get(node)
                .map_or("", |member| member.name.as_str())
        };
        findings.extend(links::flapping_member_findings(
            self.cluster.identity.node,
            &suspicion_counts,
            name_of,
        ));
        findings
    }

    fn clock_findings(&self) -> Vec<Finding> {
        let local_node = self.cluster.identity.node;
        let monotonic_ms = MonotonicTime::now().as_millis();
        let wall_ms = WallTime::now().as_millis();

        let clock_offset_of = |(node, peer): (&NodeId, &PeerState)| {
            let peer_wall_ms = peer.wall_ms(monotonic_ms)?;
            if peer.status != Status::Up {
                return None;
            }

            let ahead_ms = i64::try_from(peer_wall_ms)
                .ok()?
                .saturating_sub(i64::try_from(wall_ms).ok()?);
            Some((*node, ahead_ms))
        };
        let clock_offsets: Vec<(NodeId, i64)> = self
            .cluster
            .peer_status()
            .iter()
            .filter_map(clock_offset_of)
            .chain([(local_node, 0)])
            .collect();

        let jump_finding = self
            .clock
            .recent_jump_ms()
            .map(|jump_ms| clock_jump_finding(local_node, &self.cluster.identity.name, jump_ms));

        let has_jump_finding = |node| node == local_node && jump_finding.is_some();
        let skewed_clocks = detect::skewed_clocks(&clock_offsets, local_node);
        let local_clock_lag_ms = skewed_clocks
            .iter()
            .find(|(node, _)| *node == local_node)
            .map_or(0, |(_, offset_ms)| offset_ms.saturating_neg());
        self.cluster.clock_behind_ms.store(
            u64::try_from(local_clock_lag_ms).unwrap_or(0),
            Ordering::Relaxed,
        );

        let skewed_clocks = skewed_clocks
            .into_iter()
            .filter(|(node, _)| !has_jump_finding(*node));
        let state = self.control.state();
        let mut findings: Vec<Finding> = skewed_clocks
            .map(|(node, offset_ms)| clock_skew_finding(&state, node, offset_ms))
            .collect();
        findings.extend(jump_finding);
        findings
    }
}

impl AllAlarms {
    /// Removes each `member_vanished` alarm about a node that has just responded to the request for
    /// alarms. That node is alive, although the node that raised the alarm cannot reach it. Also
    /// removes the `member_down` alarms caused by a removed alarm.
    fn remove_false_vanished_alarms(&mut self) {
        let errors_by_node = &self.errors_by_node;
        self.alarms.retain(|ReportedAlarm { alarm, .. }| {
            let is_caused_by_vanished_node =
                alarm.parent_code.as_deref() == Some(Code::MemberVanished.name());
            let is_about_vanished_node = alarm.code == Code::MemberVanished.name()
                || is_caused_by_vanished_node && alarm.code == Code::MemberDown.name();
            !is_about_vanished_node
                || alarm
                    .node
                    .is_none_or(|node| errors_by_node.contains_key(&node))
        });
    }

    fn add_reported_alarm(&mut self, node: NodeId, json: &Blob) {
        let Ok(alarm) = serde_json::from_slice::<AlarmDocument>(&json.0) else {
            self.errors_by_node
                .insert(node, "its answer is not understood".to_owned());
            return;
        };

        let is_same_alarm = |other: &&mut ReportedAlarm| {
            other.alarm.code == alarm.code && other.alarm.subject == alarm.subject
        };
        match self.alarms.iter_mut().find(is_same_alarm) {
            Some(existing_alarm) => existing_alarm.reported_by.push(node),
            None => self.alarms.push(ReportedAlarm {
                alarm,
                reported_by: vec![node],
            }),
        }
    }
}

fn crash_loop_finding(node: NodeId, member: &Member, exit_reason: &str) -> Finding {
    let name = &member.name;
    let cause = format!("Machine `{name}` fails at every start: it {exit_reason}.");
    let remedy = format!(
        "Run `ringfort rescue` on `{name}`. Its console, at the address that devices use, says the same."
    );
    Finding::of_node(Code::CrashLoop, node, cause, remedy)
}

fn clock_skew_finding(state: &State, node: NodeId, offset_ms: i64) -> Finding {
    let seconds = offset_ms.unsigned_abs() / 1000;
    let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
    let cause = format!(
        "The clock of {} is {seconds} s {direction} the others. {} s are allowed.",
        state.machine_label(node),
        CLOCK_SKEW_MAX.as_secs()
    );
    let remedy = "Correct the clock, and use NTP to keep it correct.";
    // Delay the alarm. A clock is briefly wrong while it is being set, and the peers' clock
    // readings arrive by gossip, a few seconds late.
    Finding {
        raise_delay_ms: millis(CLOCK_SKEW_GRACE),
        ..Finding::of_node(Code::ClockSkew, node, cause, remedy)
    }
}

fn clock_jump_finding(node: NodeId, machine_name: &str, jump_ms: i64) -> Finding {
    let (direction, consequence) = if jump_ms > 0 {
        let days = CLOCK_TRUSTED_AFTER.as_secs() / 86_400;
        let expiry_note = format!(
            "values that seem to have expired then come back, because nothing is deleted for {days} days"
        );
        ("forward", expiry_note)
    } else {
        (
            "back",
            "until then, new values with a TTL expire too early".to_owned(),
        )
    };

    let cause = format!(
        "The clock of machine `{machine_name}` went {direction} by {}.",
        two_unit_duration(jump_ms.unsigned_abs())
    );
    let remedy = format!(
        "If the clock is correct now, do nothing. If not, correct it, and use NTP to keep it correct: \
                         {consequence}."
    );
    Finding::of_node(Code::ClockSkew, node, cause, remedy)
}

/// Capitalizes the first letter and appends a full stop.
fn as_sentence(text: &str) -> String {
    let mut chars = text.chars();
    let first_letter = chars
        .next()
        .map(|first_letter| first_letter.to_uppercase().to_string())
        .unwrap_or_default();
    format!("{first_letter}{}.", chars.as_str())
}

fn to_mib(bytes: u64) -> u64 {
    bytes / (1024 * 1024)
}
