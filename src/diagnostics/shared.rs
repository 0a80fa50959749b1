//! Describes the cluster's state for operators. The state consists of components, such as the users
//! or the stored values, which the code calls pieces. Each description gives the component's
//! purpose, size and consistency mechanism, and what stops working while it is unavailable.

mod pieces;
mod sizes;

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alarms::Alarms;
use crate::shared::pieces::{PIECES, Piece, SizeSource};
use crate::timeline::Timeline;
use ringfort_cluster::repair::Repair;
use ringfort_observe::alarm::Finding;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::view::ConnectionState;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::settings::Configuration;
use ringfort_store::partition::open::DiskStore;

/// How a component of the cluster's state is kept consistent.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "SharedKind")]
pub enum Kind {
    /// The Raft group orders the changes, so the state is the same on every node.
    Consensus,
    /// Each key is stored on several nodes, and a quorum of them agrees on its value.
    Quorum,
    /// The state is spread by gossip, so it may be briefly stale.
    Gossip,
    /// Only this node has the state.
    Local,
}

impl Kind {
    /// All kinds, from the most to the least expensive to change.
    pub const ALL: [Self; 4] = [Self::Consensus, Self::Quorum, Self::Gossip, Self::Local];

    pub fn meaning(self) -> &'static str {
        match self {
            Self::Consensus => {
                "The control group orders every change. Each node reads its own copy."
            }
            Self::Quorum => {
                "A request goes to all owners of a key, and succeeds once a quorum has responded."
            }
            Self::Gossip => {
                "Nodes exchange observations, which may be late or lost. Ownership never depends on them."
            }
            Self::Local => "Only this node has it, and no other node waits for it.",
        }
    }

    /// Describes what one change to this kind of state costs.
    pub fn cost(self) -> &'static str {
        match self {
            Self::Consensus => {
                "a round trip to most voters and a disk sync on each; the whole cluster does one after the other"
            }
            Self::Quorum => {
                "a round trip to the key's owners and a disk sync on w of them; keys do not wait for each other"
            }
            Self::Gossip => "a few hundred bytes to every node, twice a second; no disk",
            Self::Local => "nothing on the network",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Shared")]
pub struct SharedView {
    /// The id of the responding node.
    pub node: u64,
    pub kinds: Vec<KindView>,
    pub pieces: Vec<PieceView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KindView {
    pub kind: Kind,
    pub meaning: String,
    pub cost: String,
    /// The number of state components that use this consistency mechanism.
    #[serde(rename = "pieces")]
    pub piece_count: usize,
    /// The current health of the consistency mechanism, as text.
    #[serde(rename = "now")]
    pub health: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PieceView {
    pub name: String,
    pub kind: Kind,
    /// What this component of the cluster's state contains.
    #[serde(rename = "what")]
    pub contents: String,
    /// Why the component uses the consistency mechanism `kind`.
    #[serde(rename = "why")]
    pub rationale: String,
    /// What stops working while the component is unavailable.
    #[serde(rename = "stops")]
    pub stops_working: String,
    /// What keeps working while the component is unavailable.
    #[serde(rename = "goes_on")]
    pub keeps_working: String,
    /// The current number of entries, or null if they are not counted.
    pub entries: Option<u64>,
    /// The current size on this node in bytes, or null if unknown.
    pub bytes: Option<u64>,
}

/// Builds the description of all components of the cluster's state, with their current sizes on
/// this node.
pub struct SharedStateReporter {
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    store: Arc<DiskStore>,
    repair: Arc<Repair>,
    timeline: Arc<Timeline>,
    alarms: Arc<Alarms>,
}

impl SharedStateReporter {
    pub fn new(
        runtime: &Runtime,
        repair: Arc<Repair>,
        timeline: Arc<Timeline>,
        alarms: Arc<Alarms>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            store: runtime.store.clone(),
            repair,
            timeline,
            alarms,
        }
    }

    pub fn view(&self) -> SharedView {
        let raft_state_sizes = sizes::piece_sizes(&self.control.state());
        let piece_view = |piece: &Piece| {
            let (entries, bytes) = match piece.size {
                SizeSource::InRaftState => raft_state_sizes
                    .get(piece.name)
                    .map(|size| (size.entries, size.bytes))
                    .unzip(),
                SizeSource::Entries(count_entries) => (Some(count_entries(self) as u64), None),
                SizeSource::Bytes(measure_bytes) => (None, Some(measure_bytes(self))),
                SizeSource::Unknown => (None, None),
            };
            PieceView {
                name: piece.name.to_owned(),
                kind: piece.kind,
                contents: piece.contents.to_owned(),
                rationale: piece.rationale.to_owned(),
                stops_working: piece.stops_working.to_owned(),
                keeps_working: piece.keeps_working.to_owned(),
                entries,
                bytes,
            }
        };

        let kind_view = |kind: Kind| KindView {
            kind,
            meaning: kind.meaning().to_owned(),
            cost: kind.cost().to_owned(),
            piece_count: PIECES.iter().filter(|piece| piece.kind == kind).count(),
            health: self.describe_health(kind),
        };

        SharedView {
            node: self.cluster.identity.node.0,
            kinds: Kind::ALL.map(kind_view).into(),
            pieces: PIECES.iter().map(piece_view).collect(),
        }
    }

    /// Describes the current health of one consistency mechanism.
    fn describe_health(&self, kind: Kind) -> String {
        match kind {
            Kind::Consensus => self.describe_consensus(),
            Kind::Quorum => {
                let is_no_quorum = |finding: &Finding| finding.key.code == Code::NoQuorum;
                let no_quorum_finding = self
                    .alarms
                    .cluster_findings()
                    .into_iter()
                    .find(is_no_quorum);
                let healthy_text =
                    "every partition has enough owners for reads and writes".to_owned();
                no_quorum_finding.map_or(healthy_text, |finding| {
                    format!("{} {}", finding.cause, finding.to_do)
                })
            }
            Kind::Gossip => {
                let peer_status = self.cluster.peer_status();
                let reachable_count = peer_status
                    .values()
                    .filter(|peer| peer.connection == ConnectionState::Good)
                    .count();
                match peer_status.len() {
                    0 => "there is no other node to talk to".to_owned(),
                    peer_count => {
                        format!(
                            "{reachable_count} of {peer_count} other nodes are reached from here"
                        )
                    }
                }
            }
            Kind::Local => format!("as of machine {}", self.cluster.identity.node),
        }
    }

    fn describe_consensus(&self) -> String {
        let status = self.control.raft.status();
        let voters: Vec<String> = self
            .control
            .raft
            .voters()
            .iter()
            .map(ToString::to_string)
            .collect();

        let leadership = match status.leader {
            Some(leader) => format!("machine {leader} orders changes in term {}", status.term),
            None => "nobody orders changes now".to_owned(),
        };
        let leader_contact = match status.contact_age_ms {
            Some(age_ms) => format!("contact {age_ms} ms ago"),
            None => "no contact since the start".to_owned(),
        };
        format!(
            "{leadership}; voters {}; {leader_contact}; {} changes so far",
            voters.join(", "),
            status.next_index
        )
    }
}
