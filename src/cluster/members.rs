//! Drives the failure detector `proto::cluster::member` and builds the member list for display. It
//! also keeps the lanes in step with the admitted nodes, and has the control group choose its
//! voters.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::tick::Ticks;
use ringfort_base::time::{self, SteadyTime, WallTime};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;

use crate::durability::Durability;
use crate::last_words::Ends;
use crate::links::Reach;
use crate::peers::{GossipMessage, Way};
use crate::repair::nodes::digest_of_members;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{FLAPS_WINDOW, MEMBERS_TICK};
use ringfort_base::{listen, release, schema};
use ringfort_net::peer::Peers;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_net::wire::Lane;
use ringfort_observe::alarm::judge::Lateness;
use ringfort_proto::cluster::member::message::{Digests, Goodbye, News, Serving};
use ringfort_proto::cluster::member::view::{Link, PeerState, Reason, Status};
use ringfort_proto::cluster::member::{Effect, Membership as Detector, Setup, message};
use ringfort_proto::control::format::Level;
use ringfort_proto::control::members::{Member, MemberState};
use ringfort_proto::control::voters::Candidate;
use ringfort_proto::message::Notice;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::certificate::CurrentAuthority;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::status::{LoadReport, PeerStatuses, drain_of};
use ringfort_runtime::control::Control;
use ringfort_runtime::drill::spare;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::{Runtime, worker};

/// Status changes kept per peer: enough for one bad night.
const TURNS_KEPT: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Member")]
pub struct MemberView {
    pub id: NodeId,
    pub name: String,
    pub zone: String,
    pub weight: u32,
    /// `up`, `suspect`, `down`, `leaving` or `gone`.
    #[schemars(transform = schema::one_of(&["up", "suspect", "down", "leaving", "gone"]))]
    pub state: String,
    /// `joining`, `member`, `leaving` or `removed`.
    pub part: MemberState,
    /// `yes`, `draining`, `recovering` or `no`.
    #[schemars(transform = schema::one_of(&["yes", "draining", "recovering", "no"]))]
    pub serving: String,
    /// Whether this node's lanes reach it: `good`, `broken` or `unknown`.
    #[schemars(transform = schema::one_of(&["good", "broken", "unknown"]))]
    pub link: String,
    pub release: String,
    /// When this node noticed that state, so never before this node's own start. Gossip carries no
    /// uptime.
    #[schemars(transform = schema::time)]
    pub since: String,
    pub reason: String,
    /// Where other nodes reach it.
    pub addresses: Vec<String>,
    pub url: Option<String>,
    /// It listens on loopback only: devices on other machines cannot reach it.
    #[serde(default)]
    pub loopback_only: bool,
    /// Whether it votes in the control group.
    pub voter: bool,
    /// Set while devices are sent to other nodes.
    pub drain: Option<DrainView>,
    /// Its own report of its load; null if it never sent one.
    pub figures: Option<FiguresView>,
    /// It owns nothing until a third machine joins. `reason` says so.
    #[serde(skip)]
    pub waits: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FiguresView {
    /// Processor use of its machine, in percent.
    pub load: u8,
    /// Averaged over the last minute.
    pub requests_per_s: u32,
    /// In bytes.
    pub disk_free: u64,
    /// In bytes.
    pub disk_total: u64,
    /// In bytes.
    pub stored: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrainView {
    pub reason: String,
    /// When the drain ends; null if it has no time limit.
    pub until: Option<String>,
}

/// Tracks which nodes are up, and their addresses.
pub struct Membership {
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) authority: Arc<CurrentAuthority>,
    pub(crate) closing: Stopping,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) control: Arc<Control>,
    pub(crate) stopping: Stopping,
    pub(crate) durability: Arc<Durability>,
    pub(crate) ends: Arc<Ends>,
    pub reach: Reach,
    /// The status changes of each peer, oldest first.
    pub(crate) past: Mutex<BTreeMap<NodeId, VecDeque<Turn>>>,
    /// Ids that two machines use, and when that was last seen.
    pub(crate) twins: Mutex<BTreeMap<NodeId, (Instant, DuplicateNode)>>,
    /// The addresses that this node announces.
    pub(crate) said_at: Mutex<Vec<String>>,
    pub(crate) lateness: Mutex<Lateness>,
}

impl Membership {
    pub fn new(runtime: &Runtime, durability: Arc<Durability>, ends: Arc<Ends>) -> Self {
        Self {
            addresses: runtime.addresses.clone(),
            authority: runtime.authority.clone(),
            closing: runtime.closing.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            stopping: runtime.stopping.clone(),
            durability,
            ends,
            reach: Reach::default(),
            past: Mutex::default(),
            twins: Mutex::default(),
            said_at: Mutex::default(),
            lateness: Mutex::default(),
        }
    }

    /// Runs the failure detector until the node closes.
    pub async fn run(self: Arc<Self>, way: Way) {
        // There are no peers. Wait anyway, because a finished task would look as if it had failed.
        let Way {
            peers: Some(peers),
            gossip,
            ..
        } = way
        else {
            return self.closing.begun().await;
        };
        let start = self.cluster.marks.read(|marks| marks.starts);
        let setup = Setup {
            cluster: self.cluster.who.cluster,
            node: self.cluster.who.node,
            start,
            seed: ringfort_runtime::cluster::view::draw(),
        };
        let gossiper = Gossiper {
            detector: Detector::new(setup, SteadyTime::now().as_millis()),
            news: News::default(),
            membership: self,
            peers,
            links: BTreeMap::new(),
            chores: None,
            stopping: false,
        };
        gossiper.run(gossip).await;
    }

    /// The status changes of a node that this node saw, latest first.
    pub fn past_of(&self, node: NodeId) -> Vec<PastView> {
        let past = self.past.lock();
        let turns = past.get(&node).into_iter().flatten().rev();
        turns
            .map(|turn| PastView {
                state: status_in_words(turn.status),
                reason: turn.reason.in_words(),
                since: turn.at.rfc3339(),
            })
            .collect()
    }

    /// How often a node was suspected within [`FLAPS_WINDOW`].
    pub fn doubts(&self, node: NodeId) -> usize {
        let since = WallTime::now() - FLAPS_WINDOW;
        let is_doubt = |turn: &&Turn| turn.status == Status::Suspect && turn.at >= since;
        self.past
            .lock()
            .get(&node)
            .into_iter()
            .flatten()
            .filter(is_doubt)
            .count()
    }

    /// All nodes that are not removed, sorted by id.
    pub fn list(&self) -> Vec<MemberView> {
        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let voters = self.control.group.voters();
        let there = state
            .members
            .iter()
            .filter(|(_, member)| member.state != MemberState::Removed);
        there
            .map(|(id, member)| {
                self.member_view(*id, member, peer_status.get(id), voters.contains(id))
            })
            .collect()
    }

    fn member_view(
        &self,
        id: NodeId,
        member: &Member,
        seen: Option<&PeerState>,
        voter: bool,
    ) -> MemberView {
        let me = id == self.cluster.who.node;
        let news = seen.and_then(|seen| seen.news.clone());
        let figures = if me {
            Some(self.cluster.own_load())
        } else {
            news.as_ref().map(LoadReport::of)
        };
        let wall =
            |since_ms| (WallTime::now() - SteadyTime::from_millis(since_ms).elapsed()).rfc3339();
        let (state, since, reason) = match seen {
            _ if me => (
                "up",
                (WallTime::now() - Duration::from_millis(self.uptime_ms())).rfc3339(),
                "it answers you".to_owned(),
            ),
            Some(seen) => (
                status_in_words(seen.status),
                wall(seen.since_ms),
                self.ends.why_down(id, seen),
            ),
            None => (
                "down",
                time::rfc3339(member.admitted_ms),
                "it was not heard yet".to_owned(),
            ),
        };
        let waits_because = (state == "up" && member.state == MemberState::Joining)
            .then(|| self.waits_beside(id))
            .flatten();
        let waits = waits_because.is_some();
        let reason = waits_because.unwrap_or(reason);
        MemberView {
            id,
            name: member.name.clone(),
            zone: member.zone.clone(),
            weight: member.weight,
            state: state.to_owned(),
            part: member.state,
            serving: serving_in_words(if me {
                self.serving()
            } else {
                seen.map_or(Serving::No, serving_of)
            })
            .to_owned(),
            link: match seen.map(|seen| seen.link) {
                _ if me => "good".to_owned(),
                Some(Link::Good) => "good".to_owned(),
                Some(Link::Broken) => "broken".to_owned(),
                Some(Link::Unknown) | None => "unknown".to_owned(),
            },
            release: news.map_or_else(|| member.release.clone(), |news| news.release),
            since,
            reason,
            addresses: member.addresses.clone(),
            url: member.url.clone(),
            loopback_only: member.url.as_deref().is_some_and(listen::is_loopback),
            voter,
            drain: drain_of(member).map(|drain| DrainView {
                reason: drain.reason,
                until: drain.until_ms.map(time::rfc3339),
            }),
            figures: figures.map(|told| FiguresView {
                load: told.load,
                requests_per_s: told.requests_per_s,
                disk_free: told.disk.free,
                disk_total: told.disk.total,
                stored: told.disk.stored,
            }),
            waits,
        }
    }

    /// The reason to show for a second node that owns nothing yet: two owners would survive no more
    /// failures than one.
    fn waits_beside(&self, node: NodeId) -> Option<String> {
        let state = self.control.state();
        let owner = state.only_owner_beside(node)?;
        Some(format!(
            "waits for a third machine; until then {} alone holds the data",
            owner.name
        ))
    }

    fn serving(&self) -> Serving {
        if self.cluster.sends_away() {
            Serving::Draining
        } else if self.cluster.is_serving() {
            Serving::Yes
        } else {
            Serving::Recovering
        }
    }

    fn uptime_ms(&self) -> u64 {
        time::millis(self.cluster.started.elapsed())
    }

    /// For what percent of the last seconds this node's timers ran late, and the longest delay in
    /// milliseconds.
    pub fn lateness(&self) -> (u64, u64) {
        self.lateness.lock().late()
    }
}

impl Subsystem for Membership {
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("members", async {
            json!({ "members": self.list() })
        }))
    }
}

/// A past status of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PastView {
    /// `up`, `suspect`, `down`, `leaving` or `gone`.
    pub state: &'static str,
    /// A phrase to follow the node's name.
    pub reason: &'static str,
    pub since: String,
}

/// The stored form of a [`PastView`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Turn {
    status: Status,
    reason: Reason,
    /// Wall clock time.
    at: WallTime,
}

fn status_in_words(status: Status) -> &'static str {
    match status {
        Status::Up => "up",
        Status::Suspect => "suspect",
        Status::Down => "down",
        Status::Leaving => "leaving",
        Status::Gone => "gone",
    }
}

/// Translates an API `state` for display. In the API `leaving` means that the machine announced its
/// stop, but people read it as leaving the cluster.
pub fn state_for_people(state: &str) -> &str {
    match state {
        "leaving" | "gone" => "stopped",
        other => other,
    }
}

/// The peer's own report while it is up or suspect. Otherwise the report is stale.
fn serving_of(seen: &PeerState) -> Serving {
    match seen.status {
        Status::Up | Status::Suspect => seen.news.as_ref().map_or(Serving::No, |news| news.serving),
        // A node announces its stop only after it has stopped serving.
        Status::Down | Status::Leaving | Status::Gone => Serving::No,
    }
}

fn serving_in_words(serving: Serving) -> &'static str {
    match serving {
        Serving::Yes => "yes",
        Serving::Draining => "draining",
        Serving::Recovering => "recovering",
        Serving::No => "no",
    }
}

struct Gossiper {
    membership: Arc<Membership>,
    peers: Peers,
    detector: Detector,
    /// The news last gathered.
    news: News,
    links: BTreeMap<NodeId, Link>,
    chores: Option<tokio::task::JoinHandle<()>>,
    stopping: bool,
}

impl Gossiper {
    async fn run(mut self, mut gossip: mpsc::Receiver<GossipMessage>) {
        let mut moved = self.membership.control.watch_index();
        let mut changes = self.peers.changes();
        let mut tick = Ticks::every(MEMBERS_TICK);
        self.follow();
        loop {
            self.send();
            let timer = self
                .detector
                .poll_timeout()
                .map_or(MEMBERS_TICK, |at| SteadyTime::from_millis(at).remaining());
            tokio::select! {
                biased;
                () = self.membership.stopping.begun(), if !self.stopping => {
                    self.stopping = true;
                    self.detector.leave(Goodbye::Restart, SteadyTime::now().as_millis());
                }
                Some((from, bytes)) = gossip.recv() => {
                    let (stamp, bytes) = message::stamped(&bytes);
                    self.membership.cluster.hear_stamp(stamp);
                    if let Err(ignored) = self.detector.handle_message(from, bytes, SteadyTime::now().as_millis()) {
                        tracing::debug!(%from, ?ignored, "gossip was not taken");
                    }
                    if let Some(durable_positions) = self.detector.news_of(from).and_then(|news| news.durable_positions) {
                        self.membership.cluster.note_durable_positions(from, durable_positions);
                    }
                    self.report_higher_start(from);
                }
                () = tokio::time::sleep(timer) => self.detector.handle_timeout(SteadyTime::now().as_millis()),
                Ok(()) = moved.changed() => self.follow(),
                Ok(()) = changes.changed() => self.look_at_links(),
                lag = tick.tick() => self.every_tick(lag),
                () = self.membership.closing.begun(), if self.stopping => return,
            }
            self.show();
        }
    }

    /// Notifies a peer whose start number went back.
    fn report_higher_start(&self, node: NodeId) {
        let Membership {
            cluster, control, ..
        } = &*self.membership;
        let positions = cluster.memory.read(|known| known.others.of(node));
        let remembered = positions
            .data
            .into_iter()
            .chain(positions.control)
            .map(|claimed| claimed.start)
            .max();

        if let Some(start) = self.detector.higher_start_of(node, remembered)
            && control.state().understands(node, Level::FOUR)
        {
            cluster.say(node, &Notice::EarlierStart(start));
        }
    }

    fn send(&mut self) {
        while let Some(Effect::Send { to, bytes }) = self.detector.poll_effect() {
            // Gossip repeats whatever is lost.
            let _lost = self.peers.send(
                to,
                Lane::Gossip,
                &message::stamp(self.membership.cluster.stamp(), &bytes),
            );
        }
    }

    /// Admits, dials and monitors the current members.
    fn follow(&mut self) {
        let state = self.membership.control.view().state.clone();
        let me = self.membership.cluster.who.node;
        let there: BTreeMap<NodeId, &Member> = state
            .members
            .iter()
            .filter(|(id, _)| **id != me && state.member(**id).is_some())
            .map(|(id, member)| (*id, member))
            .collect();
        for (id, member) in &there {
            self.peers.know(*id, member.addresses.clone());
            self.detector.know(*id, SteadyTime::now().as_millis());
        }
        self.let_go();
        self.look_at_links();
    }

    /// Forgets only nodes that are known to be gone. An unknown node may be the one that brings
    /// newer state.
    fn let_go(&mut self) {
        let state = self.membership.control.view().state.clone();
        for gone in self
            .peers
            .known()
            .into_iter()
            .filter(|id| state.is_gone(*id))
        {
            self.detector.forget(gone, SteadyTime::now().as_millis());
            // While it votes, it may be the node that delivers the new set of voters.
            if !self.membership.control.group.votes(gone) {
                self.peers.forget(gone);
                // It may have vouched for one.
                self.peers.forget_unnamed();
            }
        }
    }

    fn look_at_links(&mut self) {
        for link in self.peers.links() {
            let now = self.membership.reach.note(&link);
            if self.links.insert(link.node, now) != Some(now) {
                self.detector
                    .link(link.node, now, SteadyTime::now().as_millis());
            }
        }
    }

    fn every_tick(&mut self, lag: Duration) {
        // A change of voters does not trigger `follow`.
        self.let_go();
        self.peers.left(self.membership.left());
        self.detector
            .health(time::millis(lag), SteadyTime::now().as_millis());
        self.membership
            .lateness
            .lock()
            .look(time::millis(MEMBERS_TICK), time::millis(lag));
        let view = self.membership.control.view();
        let figures = self.membership.cluster.own_load();
        let news = News {
            serving: self.membership.serving(),
            release: release::own().to_owned(),
            layout: view.state.layout.version,
            applied: view.index,
            load: figures.load,
            requests_per_s: figures.requests_per_s,
            disk: figures.disk,
            handoff: figures.handoff,
            durable_positions: self.membership.durability.durable_positions(),
            wall_ms: figures.wall_ms,
            alarms: self.membership.cluster.own_alarms().for_level(
                view.state
                    .level()
                    .max(Level::of(view.state.agreed_release())),
            ),
            // Recompute this digest, because it changes faster than the rest and peers compare it
            // with their own.
            digests: figures.digests.map(|digests| Digests {
                members: digest_of_members(&view.state, &self.membership.cluster.live()),
                ..digests
            }),
        };
        if news != self.news {
            // Send a fresh time: peers extrapolate the clock from the message's arrival, and the
            // figures may be seconds old.
            self.detector.tell(
                News {
                    wall_ms: WallTime::now().as_millis(),
                    ..news.clone()
                },
                SteadyTime::now().as_millis(),
            );
            self.news = news;
        }
        self.do_chores();
    }

    /// Reconciles the voters in a separate task, because that is slow.
    fn do_chores(&mut self) {
        if self.stopping
            || spare::skips_voter_changes()
            || self
                .chores
                .as_ref()
                .is_some_and(|chores| !chores.is_finished())
        {
            return;
        }
        let membership = self.membership.clone();
        self.chores = Some(worker::spawn("members, now and then", async move {
            let state = membership.control.state();
            let candidate = |member: &Member| Candidate {
                zone: member.zone.clone(),
                leaving: member.state == MemberState::Leaving,
            };
            let members = state
                .members
                .iter()
                .filter(|(id, _)| state.member(**id).is_some());
            let members = members
                .map(|(id, member)| (*id, candidate(member)))
                .collect();
            if let Err(reason) = membership
                .control
                .group
                .reconcile(&members, &membership.cluster.live())
                .await
            {
                tracing::debug!(reason, "the control group could not be changed yet");
            }
        }));
    }

    /// Publishes the detector's view.
    fn show(&mut self) {
        let peer_status: PeerStatuses = self
            .detector
            .view()
            .map(|(node, seen)| (node, seen.clone()))
            .collect();
        self.remember(&peer_status);
        self.membership.cluster.publish_peer_status(peer_status);
    }

    /// Records status changes.
    fn remember(&self, peer_status: &PeerStatuses) {
        let shown = self.membership.cluster.peer_status();
        let mut past = self.membership.past.lock();
        past.retain(|node, _| peer_status.contains_key(node));
        for (node, seen) in peer_status {
            if shown
                .get(node)
                .is_some_and(|before| (before.status, before.reason) == (seen.status, seen.reason))
            {
                continue;
            }
            let turns = past.entry(*node).or_default();
            if turns.len() >= TURNS_KEPT {
                turns.pop_front();
            }
            turns.push_back(Turn {
                status: seen.status,
                reason: seen.reason,
                at: WallTime::now(),
            });
        }
    }
}
