//! One table describes all state that nodes share or hold for each other: its kind, purpose and
//! cost, and what stops without it. The API and the command line show it. Sizes are counted from
//! the state field by field, so none can be forgotten.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_proto::control::State;
use ringfort_proto::control::stored::Sections;

mod pieces;

#[cfg(test)]
mod tests;

pub use pieces::PIECES;

/// The number of settings that are fields of the state itself: `layout_commit` and `pause`.
const ALWAYS_STORED_SETTINGS: u64 = 2;

/// How a piece of state is kept consistent.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "SharedKind")]
pub enum Kind {
    /// The control group orders the changes, so the state is the same on every node.
    Consensus,
    /// A quorum of each key's owners agrees on the state.
    Quorum,
    /// The state is spread by gossip, so it may be briefly stale.
    Gossip,
    Local,
}

impl Kind {
    /// All kinds, the most expensive first.
    pub const ALL: [Self; 4] = [Self::Consensus, Self::Quorum, Self::Gossip, Self::Local];

    pub fn name(self) -> &'static str {
        match self {
            Self::Consensus => "consensus",
            Self::Quorum => "quorum",
            Self::Gossip => "gossip",
            Self::Local => "local",
        }
    }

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

    /// The cost of a change.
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

/// Identifies a [`Piece`].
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
    App,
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
    JournalPositions,
    /// The digests of partitions for anti-entropy.
    Surveys,
    /// The authority and this node's certificates.
    Certificates,
    Configuration,
    Events,
    History,
    /// One-time sign-in links, and the delays after wrong passwords.
    SignIn,
}

/// Describes one piece of shared state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    pub id: Id,
    pub name: &'static str,
    pub kind: Kind,
    pub what: &'static str,
    /// Why no cheaper kind would do.
    pub why: &'static str,
    /// What stops working without the piece.
    pub stops: &'static str,
    /// What keeps working without it.
    pub goes_on: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PieceSize {
    pub entries: u64,
    /// The bytes that the stored form takes on every node.
    pub bytes: u64,
}

/// The size of each piece of the control state.
pub fn piece_sizes(state: &State) -> Vec<(Id, PieceSize)> {
    // Naming every field makes a new one a compile error until it is counted here.
    let State {
        cluster_identity: identity,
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
        gone,
        invites,
        next_invite,
        partings,
        tasks,
        sections,
        // Counted as settings below.
        layout_commit: _,
        pause: _,
        update: _,
    } = state;

    let session_audit = &sections.session_audit;
    let audit_entries = [audit, access_audit, session_audit]
        .iter()
        .map(|chain| chain.entries().count())
        .sum();
    let audit_bytes = bytes(&(audit, access_audit))
        + bytes_if_used(&[audit.records(), access_audit.records()])
        + bytes_if_used(session_audit)
        + bytes_if_used(&session_audit.records());

    let counted = [
        (
            Id::Identity,
            usize::from(identity.is_some()),
            bytes(&(identity, generation)),
        ),
        (Id::Buckets, buckets.len(), bytes(&(buckets, next_bucket))),
        (
            Id::Tokens,
            tokens.len(),
            bytes(&(tokens, tokens_by_hash, next_token)),
        ),
        (Id::Users, users.len(), bytes(users)),
        (Id::Sessions, sessions.len(), bytes(sessions)),
        (
            Id::Members,
            members.len(),
            bytes(&(members, next_node, partings)),
        ),
        (
            Id::Layout,
            layout.assignments().count(),
            bytes(&(layout, gone)),
        ),
        (
            Id::Plan,
            usize::from(staged.is_some()),
            bytes(&(staged, next_plan)),
        ),
        (Id::Invites, invites.len(), bytes(&(invites, next_invite))),
        (Id::Audit, audit_entries, audit_bytes),
        (
            Id::Tasks,
            tasks.all.len(),
            bytes_if_used(tasks) + bytes_if_used(&tasks.lives),
        ),
        // These pieces are stored only in sections, whose bytes are added below.
        (Id::App, sections.app.versions.len(), 0),
        (Id::Documents, sections.documents.all.len(), 0),
        (Id::Sources, sections.sources.len(), 0),
        (Id::Sinks, sections.sinks.by_name.len(), 0),
        (Id::Fleets, sections.fleets.len(), 0),
        (Id::Site, usize::from(state.site_link().is_some()), 0),
    ];

    let in_sections = section_bytes(sections);
    let mut pieces = Vec::from(counted.map(|(id, entries, bytes)| {
        (
            id,
            PieceSize {
                entries: entries as u64,
                bytes: bytes + in_sections.get(&id).unwrap_or(&0),
            },
        )
    }));

    // The settings take the remainder, which includes the tags and lengths of the sections.
    let remainder = bytes(state).saturating_sub(pieces.iter().map(|(_, size)| size.bytes).sum());
    let entries = ALWAYS_STORED_SETTINGS + sections.settings.len() as u64;
    pieces.push((
        Id::Settings,
        PieceSize {
            entries,
            bytes: remainder,
        },
    ));
    pieces
}

/// The bytes of the optional sections, by the piece that they belong to.
fn section_bytes(sections: &Sections) -> BTreeMap<Id, u64> {
    let Sections {
        session_audit: _,
        documents,
        sources,
        sinks,
        site,
        fences,
        schemas,
        removed_tokens,
        fleets,
        fleet_volumes,
        fleet_generations,
        app,
        sink_authorizations,
        trust,
        app_site,
        stamp_floors,
        app_secrets,
        user_groups,
        history,
        app_buckets,
        // Counted as settings.
        restored_copy: _,
        format: _,
        settings: _,
        hub: _,
        rolled_back_package: _,
        restored_ms: _,
        first_bucket_scoped_by_name: _,
    } = sections;

    BTreeMap::from([
        (
            Id::Buckets,
            bytes_if_used(schemas) + bytes_if_used(fences) + bytes_if_used(stamp_floors),
        ),
        (Id::Identity, bytes_if_used(history)),
        (Id::Tokens, bytes_if_used(removed_tokens)),
        (Id::Members, bytes_if_used(trust)),
        (
            Id::App,
            bytes_if_used(app)
                + bytes_if_used(app_site)
                + bytes_if_used(app_secrets)
                + bytes_if_used(app_buckets),
        ),
        (Id::Users, bytes_if_used(user_groups)),
        (Id::Documents, bytes_if_used(documents)),
        (Id::Sources, bytes_if_used(sources)),
        (
            Id::Sinks,
            bytes_if_used(sinks) + bytes_if_used(sink_authorizations),
        ),
        (
            Id::Fleets,
            bytes_if_used(fleets) + bytes_if_used(fleet_volumes) + bytes_if_used(fleet_generations),
        ),
        (
            Id::Site,
            bytes_if_used(site) + bytes_if_used(&site.without_ttl),
        ),
    ])
}

/// The stored size of `part`. It is 0 for the default value, which is not stored.
fn bytes_if_used<T: Serialize + Default + PartialEq>(part: &T) -> u64 {
    if *part == T::default() {
        0
    } else {
        bytes(part)
    }
}

/// The serialized size, computed without serializing.
fn bytes(value: &impl Serialize) -> u64 {
    postcard::serialized_size(value).unwrap_or_default() as u64
}
