//! One table describes all state that nodes share or hold for each other: its kind, purpose and cost, and what stops
//! without it. The API and the command line show it. Sizes are counted from the state field by field, so none can be
//! forgotten.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_proto::control::State;
use ringfort_proto::control::stored::Sections;
use ringfort_proto::site::Site;

mod pieces;

#[cfg(test)]
mod tests;

pub use pieces::PIECES;

/// How a piece of state is kept consistent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "SharedKind")]
pub enum Kind {
    /// Ordered by the control group, and the same everywhere.
    Consensus,
    /// Agreed by a quorum of each key's owners.
    Quorum,
    /// Gossiped, so briefly stale.
    Gossip,
    Local,
}

impl Kind {
    /// The most expensive first.
    pub const ALL: [Self; 4] = [Self::Consensus, Self::Quorum, Self::Gossip, Self::Local];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Consensus => "consensus",
            Self::Quorum => "quorum",
            Self::Gossip => "gossip",
            Self::Local => "local",
        }
    }

    #[must_use]
    pub fn meaning(self) -> &'static str {
        match self {
            Self::Consensus => {
                "A small group of nodes votes on every change, one after the other; all nodes keep a copy and read that \
                 without asking. For the little that must be the same everywhere."
            }
            Self::Quorum => {
                "There is no leader: the owners of a key are asked at the same time, and enough answers are an answer. For \
                 all that customers store."
            }
            Self::Gossip => {
                "Nodes tell each other what they see; a word may be late or lost. Only hints travel so, never who owns \
                 what."
            }
            Self::Local => "Only this node has it, and nobody waits for it. Nearly everything should be like this.",
        }
    }

    /// The cost of a change.
    #[must_use]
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Id {
    Identity,
    Buckets,
    Tokens,
    Users,
    /// Browsers that are signed in.
    Sessions,
    Members,
    Layout,
    Plan,
    /// Settings of the whole cluster.
    Settings,
    Invites,
    Audit,
    Tasks,
    Documents,
    Sources,
    Sinks,
    Fleets,
    Site,
    Values,
    Liveness,
    /// The nodes' reports on themselves.
    News,
    Hints,
    /// This node's promises about the layout.
    Marks,
    /// The journal positions that other nodes reported.
    Reaches,
    /// The digests of partitions for anti-entropy.
    Surveys,
    /// The authority and this node's certificates.
    Certificates,
    Configuration,
    Events,
    History,
    /// One-time sign-in links, and the delays after wrong passwords.
    Door,
}

/// A row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    pub id: Id,
    pub name: &'static str,
    pub kind: Kind,
    pub what: &'static str,
    /// Why no cheaper kind would do.
    pub why: &'static str,
    pub stops: &'static str,
    /// What keeps working without it.
    pub goes_on: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Held {
    pub entries: u64,
    /// Bytes of its stored form, on every node.
    pub bytes: u64,
}

/// The size of each piece of the control state.
#[must_use]
pub fn held(state: &State) -> Vec<(Id, Held)> {
    // Naming every field makes a new one a compile error until it is counted here.
    let State {
        birth,
        buckets,
        next_bucket,
        tokens,
        tokens_by_hash,
        next_token,
        users,
        sessions,
        audit,
        access_audit,
        members,
        next_node,
        generation,
        layout,
        staged,
        next_plan,
        layout_commit,
        gone,
        invites,
        next_invite,
        partings,
        pause,
        update,
        tasks,
        sections,
    } = state;
    let of_tasks = if tasks.is_used() { bytes(tasks) } else { 0 };
    let Sections { documents, sources, sinks, fleets, site, .. } = sections;
    let of_documents = if documents.is_used() { bytes(documents) } else { 0 };
    let of_sources = if sources.is_empty() { 0 } else { bytes(sources) };
    let of_sinks = if sinks.last_id == 0 { 0 } else { bytes(sinks) };
    let of_fleets = if fleets.is_empty() { 0 } else { bytes(fleets) };
    let of_site = if **site == Site::default() { 0 } else { bytes(site) };
    // Which of these parts are stored depends on the others.
    let end = State { update: update.clone(), tasks: tasks.clone(), sections: sections.clone(), ..State::default() };
    let of_features = of_tasks + of_documents + of_sources + of_sinks + of_fleets + of_site;
    let of_updates = bytes(&end) - bytes(&State::default()) - of_features;
    let held = |entries: usize, bytes: u64| Held { entries: entries as u64, bytes };
    vec![
        (Id::Identity, held(usize::from(birth.is_some()), bytes(&(birth, generation)))),
        (Id::Buckets, held(buckets.len(), bytes(&(buckets, next_bucket)))),
        (Id::Tokens, held(tokens.len(), bytes(&(tokens, tokens_by_hash, next_token)))),
        (Id::Users, held(users.len(), bytes(users))),
        (Id::Sessions, held(sessions.len(), bytes(sessions))),
        (Id::Members, held(members.len(), bytes(&(members, next_node, partings)))),
        (Id::Layout, held(layout.assignments().count(), bytes(&(layout, gone)))),
        (Id::Plan, held(usize::from(staged.is_some()), bytes(&(staged, next_plan)))),
        (Id::Settings, held(2, bytes(&(layout_commit, pause)) + of_updates)),
        (Id::Invites, held(invites.len(), bytes(&(invites, next_invite)))),
        (Id::Audit, held(audit.entries().count() + access_audit.entries().count(), bytes(&(audit, access_audit)))),
        (Id::Tasks, held(tasks.all.len(), of_tasks)),
        (Id::Documents, held(documents.all.len(), of_documents)),
        (Id::Sources, held(sources.len(), of_sources)),
        (Id::Sinks, held(sinks.by_name.len(), of_sinks)),
        (Id::Fleets, held(fleets.len(), of_fleets)),
        (Id::Site, held(usize::from(state.site_link().is_some()), of_site)),
    ]
}

/// The serialized size, computed without serializing.
fn bytes(value: &impl Serialize) -> u64 {
    postcard::experimental::serialized_size(value).unwrap_or_default() as u64
}
