//! Lists the state that nodes share. It combines the table in `observe::shared` with this node's
//! current figures.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alarms::Alarms;
use crate::timeline::Timeline;
use ringfort_base::sort;
use ringfort_cluster::repair::Repair;
use ringfort_observe::alarm::Finding;
use ringfort_observe::shared;
use ringfort_observe::shared::{Id, Kind, PIECES, PieceSize};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::view::Link;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::subsystem::Subsystems;
use ringfort_store::partition::open::DiskStore;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Shared")]
pub struct SharedView {
    /// The node that reports this.
    pub node: u64,
    pub kinds: Vec<KindView>,
    pub pieces: Vec<PieceView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KindView {
    pub kind: Kind,
    pub meaning: String,
    pub cost: String,
    /// The number of pieces of this kind.
    pub pieces: usize,
    /// The current condition of this kind of state, as text.
    pub now: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PieceView {
    pub name: String,
    pub kind: Kind,
    pub what: String,
    /// Why the piece is of this kind.
    pub why: String,
    pub stops: String,
    /// What keeps working while the piece is unavailable.
    pub goes_on: String,
    /// Current entries, or null if they are not counted.
    pub entries: Option<u64>,
    /// Current bytes on this node, or null if unknown.
    pub bytes: Option<u64>,
}

/// Lists the state that this node shares with the others.
pub struct SharedState {
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    store: Arc<DiskStore>,
    subsystems: Subsystems,
    repair: Arc<Repair>,
    timeline: Arc<Timeline>,
    alarms: Arc<Alarms>,
}

impl SharedState {
    pub fn new(
        runtime: &Runtime,
        subsystems: Subsystems,
        repair: Arc<Repair>,
        timeline: Arc<Timeline>,
        alarms: Arc<Alarms>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            store: runtime.store.clone(),
            subsystems,
            repair,
            timeline,
            alarms,
        }
    }

    pub fn view(&self) -> SharedView {
        let state = self.control.state();
        let mut pieces = PIECES.to_vec();
        pieces.extend(
            self.subsystems
                .iter()
                .filter_map(|subsystem| subsystem.shared_state()),
        );
        sort::by_key(&mut pieces, |piece| piece.kind);

        let control_sizes: BTreeMap<Id, PieceSize> =
            shared::piece_sizes(&state).into_iter().collect();
        let piece_view = |piece: &shared::Piece| {
            let (entries, bytes) = match control_sizes.get(&piece.id) {
                Some(held) => (Some(held.entries), Some(held.bytes)),
                None => self.local_size(piece.id),
            };
            let shared::Piece {
                name,
                kind,
                what,
                why,
                stops,
                goes_on,
                ..
            } = *piece;
            PieceView {
                name: name.to_owned(),
                kind,
                what: what.to_owned(),
                why: why.to_owned(),
                stops: stops.to_owned(),
                goes_on: goes_on.to_owned(),
                entries,
                bytes,
            }
        };

        let kind_view = |kind: Kind| KindView {
            kind,
            meaning: kind.meaning().to_owned(),
            cost: kind.cost().to_owned(),
            pieces: pieces.iter().filter(|piece| piece.kind == kind).count(),
            now: self.describe_kind(kind),
        };

        SharedView {
            node: self.cluster.who.node.0,
            kinds: Kind::ALL.map(kind_view).into(),
            pieces: pieces.iter().map(piece_view).collect(),
        }
    }

    /// Returns the entries and bytes that this node holds of a piece that is not control state.
    fn local_size(&self, id: Id) -> (Option<u64>, Option<u64>) {
        let entries = |count: usize| (Some(count as u64), None);
        match id {
            Id::Values => (None, Some(self.store.index_bytes())),
            Id::Liveness => entries(self.cluster.peer_status().len()),
            Id::News => entries(
                self.cluster
                    .peer_status()
                    .values()
                    .filter(|peer| peer.news.is_some())
                    .count(),
            ),
            Id::Hints => entries(self.cluster.hints.loaded()),
            Id::Marks => entries(self.cluster.marks.read(|marks| marks.synced.len())),
            Id::JournalPositions => entries(self.cluster.memory.read(|known| known.others.len())),
            Id::Surveys => entries(self.repair.surveyed()),
            Id::Events => entries(self.timeline.events_after(None).events.len()),
            Id::Configuration => entries(self.configuration.now().config.len()),
            Id::Identity
            | Id::Buckets
            | Id::Tokens
            | Id::Users
            | Id::Sessions
            | Id::Members
            | Id::Layout
            | Id::Plan
            | Id::Settings
            | Id::Invites
            | Id::Audit
            | Id::App
            | Id::Tasks
            | Id::Documents
            | Id::Sources
            | Id::Sinks
            | Id::Fleets
            | Id::Site
            | Id::Certificates
            | Id::History
            | Id::SignIn => (None, None),
        }
    }

    /// Describes the current condition of one kind of state.
    fn describe_kind(&self, kind: Kind) -> String {
        match kind {
            Kind::Consensus => self.describe_consensus(),
            Kind::Quorum => {
                let is_no_quorum = |finding: &Finding| finding.key.code == Code::NoQuorum;
                let no_quorum = self
                    .alarms
                    .cluster_findings()
                    .into_iter()
                    .find(is_no_quorum);
                let healthy = "every partition has enough owners for reads and writes".to_owned();
                no_quorum.map_or(healthy, |finding| {
                    format!("{} {}", finding.cause, finding.to_do)
                })
            }
            Kind::Gossip => {
                let peer_status = self.cluster.peer_status();
                let reachable = peer_status
                    .values()
                    .filter(|peer| peer.link == Link::Good)
                    .count();
                match peer_status.len() {
                    0 => "there is no other node to talk to".to_owned(),
                    others => format!("{reachable} of {others} other nodes are reached from here"),
                }
            }
            Kind::Local => format!("as of machine {}", self.cluster.who.node),
        }
    }

    fn describe_consensus(&self) -> String {
        let status = self.control.group.status();
        let voters: Vec<String> = self
            .control
            .group
            .voters()
            .iter()
            .map(ToString::to_string)
            .collect();

        let leadership = match status.leader {
            Some(leader) => format!("machine {leader} orders changes in term {}", status.term),
            None => "nobody orders changes now".to_owned(),
        };
        let contact = match status.contact_ms {
            Some(ms) => format!("contact {ms} ms ago"),
            None => "no contact since the start".to_owned(),
        };
        format!(
            "{leadership}; voters {}; {contact}; {} changes so far",
            voters.join(", "),
            status.next
        )
    }
}
