//! Which nodes are up and reachable, and what each reports of itself. Gossip writes the status of the others. The
//! diagnostics write this node's own report, and gossip reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::watch;

use crate::cluster::Cluster;
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_proto::cluster::member::message::{Digests, DiskNews, HandoffNews, News};
use ringfort_proto::cluster::member::view::{PeerState, Status};
use ringfort_proto::cluster::ring::layout::List;
use ringfort_proto::cluster::ring::survives;
use ringfort_proto::cluster::ring::survives::Margin;
use ringfort_proto::control::State;
use ringfort_proto::control::members::Member;
use ringfort_proto::control::part::Drain;
use ringfort_proto::diagnostics::alarm::code::{Code, CodeSet};
use ringfort_proto::diagnostics::alarm::{Alarm, Subject};

/// The status of each other node, as this one sees it.
pub type PeerStatuses = BTreeMap<NodeId, PeerState>;

/// The load of a node, as gossip carries it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LoadReport {
    /// Per cent of the machine's processors.
    pub load: u8,
    /// Requests a second, over the last minute.
    pub requests_per_s: u32,
    pub disk: DiskNews,
    pub handoff: HandoffNews,
    /// What it holds, in short; none before it has looked.
    pub digests: Option<Digests>,
    /// The wall clock then.
    pub wall_ms: u64,
}

impl LoadReport {
    #[must_use]
    pub fn of(news: &News) -> Self {
        let News { load, requests_per_s, disk, handoff, digests, wall_ms, .. } = *news;
        Self { load, requests_per_s, disk, handoff, digests, wall_ms }
    }
}

/// What the diagnostics last found on this node.
#[derive(Default)]
pub(super) struct OwnReport {
    load: LoadReport,
    alarms: CodeSet,
    /// Nodes that are up, and whose broken link to this one is an alarm.
    not_reached: BTreeSet<NodeId>,
}

impl Cluster {
    /// Nodes that are there, this one among them.
    #[must_use]
    pub fn live(&self) -> BTreeSet<NodeId> {
        let there =
            |(node, seen): (&NodeId, &PeerState)| matches!(seen.status, Status::Up | Status::Suspect).then_some(*node);
        self.peer_status().iter().filter_map(there).chain([self.who.node]).collect()
    }

    /// Those of them that are reached from here: others may see one whose link to this node is broken for long.
    #[must_use]
    pub fn reached(&self) -> BTreeSet<NodeId> {
        let broken = self.not_reached();
        self.live().into_iter().filter(|node| !broken.contains(node)).collect()
    }

    /// Nodes that are there and not reached from here, where this one refuses for want of them what others take: devices
    /// are served better elsewhere. Empty where it is not so.
    #[must_use]
    pub fn misses(&self) -> BTreeSet<NodeId> {
        let broken = self.not_reached();
        let state = self.control.state();
        let live = self.live();
        let can_serve = |there: &BTreeSet<NodeId>| margin(&state, there).is_none_or(|margin| margin.left.is_some());
        let lacks = broken.iter().any(|node| live.contains(node)) && can_serve(&live) && !can_serve(&self.reached());
        if lacks { broken } else { BTreeSet::new() }
    }

    /// Whether this node was once, since its start, together with most of those who own data: before that it has nobody to
    /// ask.
    #[must_use]
    pub fn has_met(&self) -> bool {
        if self.met.load(Ordering::Acquire) {
            return true;
        }
        let state = self.control.state();
        let live = self.live();
        let owners = state.layout.nodes.keys().filter(|node| live.contains(node)).count();
        let met = 2 * owners > state.layout.nodes.len();
        if met {
            self.met.store(true, Ordering::Release);
        }
        met
    }

    /// Hears of changes of it.
    #[must_use]
    pub fn peer_status_changes(&self) -> watch::Receiver<Arc<PeerStatuses>> {
        self.peer_status.subscribe()
    }

    /// What a node says of how it does; none where it never did.
    #[must_use]
    pub fn load_of(&self, node: NodeId) -> Option<LoadReport> {
        if node == self.who.node {
            return Some(self.own_load());
        }
        self.peer_status().get(&node)?.news.as_ref().map(LoadReport::of)
    }

    #[must_use]
    pub fn own_load(&self) -> LoadReport {
        self.report.lock().load
    }

    /// The codes of the alarms that are about this node.
    #[must_use]
    pub fn own_alarms(&self) -> CodeSet {
        self.report.lock().alarms
    }

    fn not_reached(&self) -> BTreeSet<NodeId> {
        self.report.lock().not_reached.clone()
    }

    pub fn publish_load(&self, load: LoadReport) {
        self.report.lock().load = load;
    }

    /// Takes all alarms that this node has raised.
    pub fn publish_alarms(&self, raised: &[Alarm]) {
        let own = raised.iter().filter(|alarm| alarm.subject == Subject::Node(self.who.node));
        let broken = raised.iter().filter(|alarm| alarm.code == Code::LinkBroken);
        let mut report = self.report.lock();
        report.alarms = own.map(|alarm| alarm.code).collect();
        report.not_reached = broken.filter_map(|alarm| alarm.node).collect();
    }

    /// Wakes those who watch [`Self::peer_status_changes`], if anything changed.
    pub fn publish_peer_status(&self, peer_status: PeerStatuses) {
        self.peer_status.send_if_modified(|shown| {
            let changed = **shown != peer_status;
            if changed {
                *shown = Arc::new(peer_status);
            }
            changed
        });
    }
}

/// The loss of how many more machines no request notices, with these there; `None` where nothing is placed.
pub fn margin(state: &State, there: &BTreeSet<NodeId>) -> Option<Margin> {
    survives::survives(&state.layout, there, &state.user_numbers()).strict.map(|margins| margins.machines)
}

/// Whether all owners have what they are to have.
pub fn is_synced(state: &State) -> bool {
    let whole = |list: &List| list.owners.iter().all(|owner| list.is_synced(*owner));
    state.layout.assignments().all(|(_, assignment)| assignment.next.is_none() && whole(&assignment.now))
}

/// What sends devices away from a node now: the one that knows the time it ends is the one that is asked.
pub fn drain_of(member: &Member) -> Option<Drain> {
    let lasts = |drain: &&Drain| drain.until_ms.is_none_or(|until| until > time::wall_ms());
    member.drain.as_ref().filter(lasts).cloned()
}
