//! Drives `observe::alarm` and collects the alarms of all nodes. The checks run on each query, and every
//! second from the event task.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::blackbox::BlackBox;
use crate::logs::LogCounts;
use crate::series::{Forecast, Sampler};
use crate::top_clients::ClientCounter;
use ringfort_admin::access::refusals::Refusals;
use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CLOCK_BELIEVED_AFTER, CLOCK_SKEW_MAX, LATE_PERCENT, OVERLAY_BYTES_MAX};
use ringfort_base::time;
use ringfort_base::time::millis;
use ringfort_base::units::lasting;
use ringfort_cluster::durability::{Durability, LossView};
use ringfort_cluster::handoff::Handoff;
use ringfort_cluster::last_words::Ends;
use ringfort_cluster::members::Membership;
use ringfort_observe::alarm::judge::{Faults, HeldBack, RefusedThreads, Stall};
use ringfort_observe::alarm::{
    Alarm, AlarmDocument, Board, Finding, Key, Moment, Subject, fold, judge, machine_prefix,
};
use ringfort_proto::cluster::member::view::{PeerState, Status};
use ringfort_proto::control::State;
use ringfort_proto::control::members::{Member, MemberState};
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::legacy;
use ringfort_runtime::Runtime;
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::status::is_synced;
use ringfort_runtime::cluster::view::now_ms;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::{DataDisk, Health};
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::subsystem::Subsystems;
use ringfort_runtime::telemetry::Telemetry;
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
mod rejections;
mod roots;
mod twins;

/// How long clocks must differ before the alarm is raised. A clock that is being set is briefly wrong.
const CLOCK_SKEW_DOUBT: Duration = Duration::from_secs(15);
/// A sync that takes longer raises an alarm while it is still running.
const SYNC_HANGS: Duration = Duration::from_secs(3);
/// A transfer without progress for this long is stuck. It is a hundred times what an empty partition takes.
const TRANSFER_STUCK: Duration = Duration::from_secs(60);
/// Alarms in one response to another node: enough for every code on each of many machines.
const ALARMS_TOLD_MAX: usize = 256;
/// A disk that will be full within this time raises an alarm. It leaves a working day to act.
const FORECAST_ALARM: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Default)]
struct ReportedDamage {
    times: u64,
    fresh: bool,
}

/// An alarm and the nodes that report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReportedAlarm {
    /// As the first of those nodes reports it.
    pub alarm: AlarmDocument,
    pub told_by: Vec<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Alarms")]
pub struct AllAlarms {
    /// In the order in which the nodes were asked. Each node lists its most important alarms first.
    pub alarms: Vec<ReportedAlarm>,
    /// The nodes that did not answer, with the reason.
    pub unanswered: BTreeMap<NodeId, String>,
}

/// Raises the alarms of this node, and collects those of all nodes.
pub struct Alarms {
    clock: Arc<WallClock>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    store: Arc<DiskStore>,
    telemetry: Arc<Telemetry>,
    subsystems: Subsystems,
    refusals: Arc<Refusals>,
    durability: Arc<Durability>,
    handoff: Arc<Handoff>,
    ends: Arc<Ends>,
    membership: Arc<Membership>,
    black_box: Arc<BlackBox>,
    sampler: Arc<Sampler>,
    clients: Arc<ClientCounter>,
    board: Mutex<Board>,
    still: Mutex<Stall>,
    damage: Mutex<ReportedDamage>,
    /// Dropped log lines at the last check.
    dropped: Mutex<u64>,
    held_back: Mutex<HeldBack>,
    refused_threads: Mutex<RefusedThreads>,
    faults: Mutex<Faults>,
    /// Why there is no local control socket.
    no_socket: OnceLock<String>,
    heard: Mutex<gossiped::FirstReported>,
}

impl Alarms {
    #[expect(clippy::too_many_arguments, reason = "a subsystem names each of its dependencies")]
    pub fn new(
        runtime: &Runtime,
        subsystems: Subsystems,
        refusals: Arc<Refusals>,
        durability: Arc<Durability>,
        handoff: Arc<Handoff>,
        ends: Arc<Ends>,
        membership: Arc<Membership>,
        black_box: Arc<BlackBox>,
        sampler: Arc<Sampler>,
        clients: Arc<ClientCounter>,
    ) -> Self {
        Self {
            clock: runtime.clock.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            store: runtime.store.clone(),
            telemetry: runtime.telemetry.clone(),
            subsystems,
            refusals,
            durability,
            handoff,
            ends,
            membership,
            black_box,
            sampler,
            clients,
            board: Mutex::default(),
            still: Mutex::default(),
            damage: Mutex::default(),
            dropped: Mutex::default(),
            held_back: Mutex::default(),
            refused_threads: Mutex::default(),
            faults: Mutex::default(),
            no_socket: OnceLock::default(),
            heard: Mutex::default(),
        }
    }

    /// The current alarms, including those that peers gossip about themselves. Causes precede their consequences, and
    /// the worst come first.
    #[must_use]
    pub fn list(&self) -> Vec<Alarm> {
        self.merged(self.of_each_node())
    }

    /// Like [`Self::list`], but it asks the peers for their causes, and so can tell different ones apart.
    pub async fn list_with_causes(&self) -> Vec<Alarm> {
        self.merged(self.with_causes(self.of_each_node()).await)
    }

    pub(crate) fn of_each_node(&self) -> Vec<Alarm> {
        let mut alarms = self.alarms_seen();
        let known: BTreeSet<Key> = alarms.iter().map(Alarm::key).collect();
        alarms.extend(self.gossiped_alarms().into_iter().filter(|alarm| !known.contains(&alarm.key())));
        self.note_alike(&mut alarms);
        fold(alarms)
    }

    /// The alarms that this node detects itself.
    pub(crate) fn alarms_seen(&self) -> Vec<Alarm> {
        let found = self.findings();
        let now = Moment { steady_ms: time::steady_ms().0, wall_ms: time::wall_ms() };
        let mut board = self.board.lock();
        board.look(found, now);
        let raised = board.alarms();
        // Under the lock, so that an older result never replaces a newer one.
        self.cluster.publish_alarms(&raised);
        raised
    }

    /// The alarms of all nodes, without duplicates.
    pub async fn of_all(&self) -> AllAlarms {
        let mut all = AllAlarms { alarms: Vec::new(), unanswered: BTreeMap::new() };
        for said in self.cluster.diagnose_all(&DiagnosisRequest::Alarms, async { self.alarms_to_tell() }).await {
            let alarms = match said.found {
                Ok(DiagnosisResponse::Alarms(alarms)) => alarms,
                Ok(_) => {
                    all.unanswered.insert(said.node, "its answer is not understood".to_owned());
                    continue;
                }
                Err(why) => {
                    all.unanswered.insert(said.node, why.to_owned());
                    continue;
                }
            };
            for alarm in alarms.into_iter().take(ALARMS_TOLD_MAX) {
                all.add(said.node, &alarm);
            }
        }
        all.add_gossiped(self.gossiped_alarms());
        all.drop_refuted();
        self.note_alike_of_all(&mut all);
        self.merge_shared_of_all(&mut all);
        all
    }

    /// This node's response to an alarms request.
    pub fn alarms_to_tell(&self) -> DiagnosisResponse {
        let alarms = self.alarms_seen();
        let written = alarms
            .iter()
            .take(ALARMS_TOLD_MAX)
            .filter_map(|alarm| serde_json::to_vec(&AlarmDocument::from(alarm)).ok());
        DiagnosisResponse::Alarms(written.map(|written| Blob(written.into())).collect())
    }

    fn findings(&self) -> Vec<Finding> {
        let mut found = self.findings_of_the_disk();
        found.extend(self.file_taken());
        found.extend(self.findings_of_the_store());
        found.extend(self.findings_of_the_process());
        let (of_tokens, others): (Vec<_>, Vec<_>) =
            self.refusals.failing().into_iter().partition(RefusalView::is_of_token);
        found.extend(self.access_refused(&of_tokens));
        found.extend(self.many_rejected(&others));
        found.extend(self.config_refused());
        found.extend(self.findings_of_this_node());
        found.extend(self.subsystems.iter().flat_map(|subsystem| subsystem.own_findings(self.me())));

        let who = &self.cluster.who;
        let name = self.control.state().members.get(&who.node).map_or(&who.name, |member| &member.name).clone();
        for finding in found.iter_mut().filter(|finding| finding.key.subject == self.me()) {
            finding.cause.insert_str(0, &machine_prefix(who.node, &name));
            finding.facts.machine = Some(name.clone());
        }

        found.extend(self.findings_of_the_cluster());
        found.extend(self.subsystems.iter().flat_map(|subsystem| subsystem.findings()));
        found
    }

    fn me(&self) -> Subject {
        Subject::Node(self.cluster.who.node)
    }

    /// This node as `Node ID (NAME)`.
    fn called(&self) -> String {
        let me = self.cluster.who.node;
        let name =
            self.control.state().members.get(&me).map(|member| format!(" ({})", member.name)).unwrap_or_default();
        format!("Node {me}{name}")
    }

    fn findings_of_the_disk(&self) -> Vec<Finding> {
        let Health { space, disk_full, gone, .. } = self.disk.health();
        let me = self.me();
        let there = self.disk.dir().display();
        let mut found = Vec::new();
        if let Some(gone) = gone {
            found.push(roots::of_roots(&gone, me));
        }
        if let Some(left) = space.and_then(|space| space.short_of_files()) {
            let free = mib(space.map_or(0, |space| space.free));
            let cause = format!(
                "There is no room for more files (inodes): {left} are left, although {free} MiB are free. Some program makes \
                 many small files there. Writes are refused; reads and deletes still work."
            );
            let to_do = format!(
                "Delete files on the same disk as {there}, but none inside {there}. Writes then work again \
                                 by themselves."
            );
            found.push(Finding::new(Code::DiskFull, me, cause, to_do));
        } else if disk_full {
            let free = mib(space.map_or(0, |space| space.free));
            let reserve = mib(self.disk.reserve());
            let cause = format!(
                "The disk is almost full: {free} MiB are free, and {reserve} MiB must stay free. Writes are refused; reads \
                 and deletes still work."
            );
            let to_do = format!(
                "Remove a bucket or keys, or delete files on the same disk as {there}, but none inside {there}. Writes \
                 then work again by themselves."
            );
            found.push(Finding::new(Code::DiskFull, me, cause, to_do));
        }
        if let Forecast::In { seconds, bytes_per_day, .. } = self.sampler.forecast()
            && seconds < FORECAST_ALARM.as_secs()
        {
            let hours = seconds / 3600;
            let minutes = seconds / 60 % 60;
            let cause = format!(
                "If the disk fills as fast as in the last hours ({} MiB a day), it is full in {hours} h {minutes} \
                 min.{}",
                mib(bytes_per_day),
                self.clients.who_asks_most()
            );
            let to_do = format!("Delete files on the same disk as {there}, but none inside {there}; or add machines.");
            found.push(Finding::new(Code::DiskForecast, me, cause, to_do));
        }
        if let Some(slow) = self.slow_disk() {
            let to_do = "Look at the disk and at what else uses it. Every write waits for it.";
            found.push(Finding::new(Code::SlowDisk, me, slow, to_do));
        }
        found
    }

    fn slow_disk(&self) -> Option<String> {
        let began_ms = self.store.journal().stats().began_ms.load(Ordering::Relaxed);
        let hangs_ms = time::steady_ms().0.saturating_sub(began_ms);
        if began_ms > 0 && hangs_ms > millis(SYNC_HANGS) {
            return Some(format!("The disk has not finished writing for {} s.", hangs_ms / 1000));
        }
        let p99_ms = self.sampler.slow_sync_ms()?;
        let (late_percent, _) = self.membership.lateness();
        if late_percent >= LATE_PERCENT {
            return None;
        }
        Some(format!("The disk is slow: in the last minute, 1 of 100 syncs took {} ms or more.", p99_ms / 2))
    }

    fn findings_of_the_store(&self) -> Vec<Finding> {
        let me = self.me();
        let mut found = Vec::new();
        let progress = self.store.progress();
        if let Some(failure) = progress.failure() {
            let to_do = match self.disk.health().index_lacked_room {
                true => "Make room on the disk. Ringfort then restarts by itself.",
                false => "Wait: Ringfort restarts and rebuilds it.",
            };
            let cause = format!("The index cannot be changed ({}).", failure.reason);
            found.push(Finding::new(Code::IndexFailed, me, cause, to_do));
        }
        if self.disk.health().index_slow {
            let cause = format!("The index is busy with one step for {} s.", progress.busy_for().as_secs());
            found.push(Finding::new(Code::IndexSlow, me, cause, "Look at the disk."));
        }
        if self.store.overlay_bytes() > OVERLAY_BYTES_MAX / 2 {
            let asks = self.clients.who_asks_most();
            let cause = format!("Writes come faster than they can be indexed. Some may be refused with 503.{asks}");
            found.push(Finding::new(Code::IndexBehind, me, cause, "Write more slowly, or add machines."));
        }
        found.extend(self.damage_met());
        found
    }

    fn damage_met(&self) -> Option<Finding> {
        let met = self.store.damage().met();
        let mut seen = self.damage.lock();
        seen.fresh = met.times > seen.times;
        seen.times = met.times;
        let lost = !self.store.unreadable().is_empty();
        let (partition, detail) = met.last.map_or((None, String::new()), |(at, detail)| (Some(at), detail));
        let place = match partition {
            Some(partition) if seen.fresh || lost => format!("partition {partition}: {detail}"),
            None if lost => "a part of the index".to_owned(),
            Some(_) | None => return None,
        };
        let copies = match self.control.state().layout.has_others(self.cluster.who.node) {
            true => "The other machines serve it, unless its bucket has only one copy.",
            false => "Only a backup has another copy.",
        };
        let cause = format!("Stored data cannot be read ({place}). {copies}");
        let to_do = "Look at the disk. `ringfort doctor` names what is damaged.";
        Some(Finding::new(Code::CorruptRecord, self.me(), cause, to_do))
    }

    fn findings_of_this_node(&self) -> Vec<Finding> {
        let me = self.me();
        let mut found = self.findings_of_twins();
        if let Some(LossView { why: Some(why), merged, partitions, is_blocked }) = self.durability.loss() {
            let cause = format!(
                "This machine lost data that it had confirmed: {why}. It copies the data back from the other machines, and \
                 answers no requests until then: {merged} of {partitions} parts are back."
            );
            let to_do = if self.control.group.vote_guard().is_lost() {
                "Leave it running; it waits for the other machines to elect a leader. If one of them is recovering too, or \
                 is gone for ever, stop a machine that is intact and run `ringfort recover control` there."
            } else if is_blocked {
                "It cannot finish, because another owner has lost data too or was removed. To go on with the copies that \
                 are left, stop it and run `ringfort doctor --accept-loss`."
            } else {
                "Leave it running, and check its disk. It waits while another machine is down or has damaged data. If \
                 that one is gone for ever, run `ringfort remove NODE --accept-loss`."
            };
            found.push(Finding::new(Code::Recovering, me, cause, to_do));
        }
        if let Some(why) = self.control.cast_out.get() {
            let cause = format!("The cluster does not accept this machine any more ({why}).");
            let to_do = "Stop it and rename its data directory. Then let it join as a new machine: `ringfort invite` prints the \
                 command.";
            found.push(Finding::new(Code::Removed, me, cause, to_do));
        }
        if let Some((cause, to_do)) =
            self.configuration.now().certificate.as_ref().and_then(|view| view.expiry(time::wall_ms()))
        {
            let cause = format!("{cause}.");
            found.push(Finding::new(Code::CertificateEnds, me, cause, sentence(to_do)));
        }
        found.extend(self.stuck());
        found.extend(self.dropped());
        found
    }

    fn dropped(&self) -> Option<Finding> {
        let LogCounts { flooded, lost, unshown } = self.black_box.logs()?.counts();
        let mut seen = self.dropped.lock();
        if flooded + lost + unshown <= *seen {
            return None;
        }
        *seen = flooded + lost + unshown;
        if unshown > 0 && flooded + lost == 0 {
            let cause = format!(
                "Nothing reads the output of this machine: {unshown} lines of its log were not shown there since the start. They are in \
                 `ringfort logs`."
            );
            let to_do = "Look at what takes its output: the system journal, a pipe, or a stopped terminal.";
            return Some(Finding::new(Code::LogDropped, self.me(), cause, to_do));
        }
        let cause = format!(
            "Lines of the log are dropped: since the start {flooded} because one place logged too much, and \
             {lost} for lack of room."
        );
        let to_do = "Look in its log for a line that comes again and again, and correct its cause.";
        Some(Finding::new(Code::LogDropped, self.me(), cause, to_do))
    }

    fn stuck(&self) -> Option<Finding> {
        let progress = self.handoff.progress();
        let left = if self.handoff.pause().is_some() { 0 } else { progress.partitions };
        let still_ms = self.still.lock().look(left, progress.bytes, time::steady_ms().0);
        if still_ms < millis(TRANSFER_STUCK) {
            return None;
        }
        let cause = format!(
            "{left} parts of the data are to be copied to this machine, and nothing came for {} s.",
            still_ms / 1000
        );
        let to_do = "Start the machines that are down. If none is, look for `handoff` in its log.";
        Some(Finding::new(Code::TransferStuck, self.me(), cause, to_do))
    }

    /// Findings about other nodes and about the cluster as a whole.
    pub(crate) fn findings_of_the_cluster(&self) -> Vec<Finding> {
        let state = self.control.state();
        let mut found = self.of_quorums(&state);
        found.extend(self.of_members(&state));
        if let Some(pause) = self.handoff.pause().filter(|_| !is_synced(&state)) {
            let reason = pause.reason;
            let until = time::rfc3339(pause.until_ms);
            let cause =
                format!("Copying is paused until {until} ({reason}), and some machines do not have all of their data.");
            let to_do = "Let it go on: `ringfort ring resume`.";
            found.push(Finding::new(Code::HandoffPaused, Subject::Cluster, cause, to_do));
        }
        found.extend(self.of_clocks());
        found
    }

    fn of_members(&self, state: &State) -> Vec<Finding> {
        let peer_status = self.cluster.peer_status();
        let called = self.called();
        let mut found = Vec::new();
        let mut doubts = BTreeMap::new();
        for (node, member) in state.members.iter().filter(|(_, member)| member.state != MemberState::Removed) {
            if let Some(seen) = peer_status.get(node).filter(|_| *node != self.cluster.who.node) {
                let told = self.ends.end_told(*node, seen);
                if self.ends.is_rescued(*node, seen) {
                    found.push(of_loop(*node, member, told.as_deref().unwrap_or_default()));
                }
                let why = self.membership.reach.why(*node);
                found.extend(links::of_link(*node, member, seen, &called, &why));
                found.extend(links::of_pace(*node, member, seen, &called, self.cluster.round_trip(*node)));
                let heard = seen.is_heard(now_ms()) || self.cluster.hears(*node);
                let known = members::Known { told, trouble: self.membership.reach.trouble(*node), heard };
                found.extend(members::of_member(*node, member, seen, known));
                found.extend(links::of_breaks(*node, member, seen, &called, self.membership.reach.breaks(*node)));
                doubts.insert(*node, self.membership.doubts(*node));
            }
        }
        let name = |node: &NodeId| state.members.get(node).map_or("", |member| member.name.as_str());
        found.extend(links::of_doubts(self.cluster.who.node, &doubts, name));
        found
    }

    fn of_clocks(&self) -> Vec<Finding> {
        let me = self.cluster.who.node;
        let steady_ms = time::steady_ms().0;
        let wall_ms = time::wall_ms();
        let ahead = |(node, seen): (&NodeId, &PeerState)| {
            let its_ms = seen.wall_ms(steady_ms).filter(|_| seen.status == Status::Up)?;
            let ahead = i64::try_from(its_ms).ok()?.saturating_sub(i64::try_from(wall_ms).ok()?);
            Some((*node, ahead))
        };
        let clocks: Vec<(NodeId, i64)> = self.cluster.peer_status().iter().filter_map(ahead).chain([(me, 0)]).collect();
        let jumped = self.clock.jumped_ms().map(|jumped_ms| of_jump(me, &self.cluster.who.name, jumped_ms));
        let is_told = |node| node == me && jumped.is_some();
        let wrong = judge::skewed(&clocks, me);
        let mine_ms = wrong.iter().find(|(node, _)| *node == me).map_or(0, |(_, off_ms)| off_ms.saturating_neg());
        self.cluster.behind_ms.store(u64::try_from(mine_ms).unwrap_or(0), Ordering::Relaxed);
        let wrong = wrong.into_iter().filter(|(node, _)| !is_told(*node));
        let mut found: Vec<Finding> = wrong.map(|(node, off_ms)| of_clock(node, off_ms)).collect();
        found.extend(jumped);
        found
    }
}

impl AllAlarms {
    /// Drops reports that a node vanished if that node answered. The reporter has only lost its own link to it.
    fn drop_refuted(&mut self) {
        let unanswered = &self.unanswered;
        self.alarms.retain(|ReportedAlarm { alarm, .. }| {
            let follows = alarm.follows_from.as_deref() == Some(Code::MemberVanished.name());
            let says_gone =
                alarm.code == Code::MemberVanished.name() || follows && alarm.code == Code::MemberDown.name();
            !says_gone || alarm.node.is_none_or(|node| unanswered.contains_key(&node))
        });
    }

    fn add(&mut self, node: NodeId, told: &Blob) {
        let Ok(mut alarm) = serde_json::from_slice::<AlarmDocument>(&told.0) else {
            self.unanswered.insert(node, "its answer is not understood".to_owned());
            return;
        };
        legacy::quotes::remove(&mut alarm.cause);
        let same = |other: &&mut ReportedAlarm| other.alarm.code == alarm.code && other.alarm.subject == alarm.subject;
        match self.alarms.iter_mut().find(same) {
            Some(known) => known.told_by.push(node),
            None => self.alarms.push(ReportedAlarm { alarm, told_by: vec![node] }),
        }
    }
}

fn of_loop(node: NodeId, member: &Member, told: &str) -> Finding {
    let name = &member.name;
    let cause = format!("Node {node} ({name}) fails at every start: it {told}.");
    let to_do =
        format!("Run `ringfort rescue` on {name}. Its console, at the address that devices use, says the same.");
    Finding::new(Code::CrashLoop, Subject::Node(node), cause, to_do)
}

fn of_clock(node: NodeId, off_ms: i64) -> Finding {
    let seconds = off_ms.unsigned_abs() / 1000;
    let way = if off_ms > 0 { "ahead of" } else { "behind" };
    let cause = format!(
        "The clock of node {node} is {seconds} s {way} the others. {} s are allowed.",
        CLOCK_SKEW_MAX.as_secs()
    );
    let to_do =
        "Correct the clock, and use NTP to keep it correct. Until then, an older write may replace a newer one.";
    // A clock that is being set is briefly wrong, and gossip about it is a few seconds old.
    Finding { doubt_ms: millis(CLOCK_SKEW_DOUBT), ..Finding::new(Code::ClockSkew, Subject::Node(node), cause, to_do) }
}

fn of_jump(node: NodeId, name: &str, jumped_ms: i64) -> Finding {
    let (way, harm) = if jumped_ms > 0 {
        let days = CLOCK_BELIEVED_AFTER.as_secs() / 86_400;
        let kept =
            format!("values that seem to have expired then come back, because nothing is deleted for {days} days");
        ("forward", kept)
    } else {
        ("back", "until then, new values with a TTL expire too early".to_owned())
    };
    let cause = format!("The clock of node {node} ({name}) went {way} by {}.", lasting(jumped_ms.unsigned_abs()));
    let to_do = format!(
        "If the clock is correct now, do nothing. If not, correct it, and use NTP to keep it correct: \
                         {harm}."
    );
    Finding::new(Code::ClockSkew, Subject::Node(node), cause, to_do)
}

/// Adds a capital and a full stop.
fn sentence(words: &str) -> String {
    let mut letters = words.chars();
    let first = letters.next().map(|first| first.to_uppercase().to_string()).unwrap_or_default();
    format!("{first}{}.", letters.as_str())
}

fn mib(bytes: u64) -> u64 {
    bytes / (1024 * 1024)
}
