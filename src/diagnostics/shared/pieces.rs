//! The table of the state that nodes share or hold for each other.

use serde::Serialize;

use crate::shared::{Kind, SharedState};
use ringfort_proto::access::audit::Chain;
use ringfort_proto::control::State;

/// One piece of shared state. [`super::PieceView`] documents the fields.
pub(super) struct Piece {
    pub name: &'static str,
    pub kind: Kind,
    pub what: &'static str,
    pub why: &'static str,
    pub stops: &'static str,
    pub goes_on: &'static str,
    pub size: Size,
}

/// How to measure a piece.
pub(super) enum Size {
    /// Returns the number of entries, and their encoded size in the control state.
    Stored(fn(&State) -> (usize, usize)),
    Entries(fn(&SharedState) -> usize),
    Bytes(fn(&SharedState) -> u64),
    Unknown,
}

/// All pieces, grouped by kind in the order of [`Kind::ALL`].
pub(super) const PIECES: &[Piece] = &[
    Piece {
        name: "identity",
        kind: Kind::Consensus,
        what: "The cluster's ID, its generation, and the secret that seals causal contexts.",
        why: "Two clusters with the same ID would mix their data.",
        stops: "Nothing: it is written once, and every node has it on disk.",
        goes_on: "Everything.",
        size: Size::Stored(|state| (1, encoded_size(&state.cluster_identity))),
    },
    Piece {
        name: "buckets",
        kind: Kind::Consensus,
        what: "The names, kinds, quorums (n, r, w), schemas and indexes of buckets.",
        why: "Nodes that disagree about a quorum could miss an acknowledged write.",
        stops: "Creating, changing and removing buckets.",
        goes_on: "Reads and writes in existing buckets.",
        size: Size::Stored(|state| {
            (
                state.buckets.len(),
                encoded_size(&(&state.buckets, &state.sections.schemas)),
            )
        }),
    },
    Piece {
        name: "tokens",
        kind: Kind::Consensus,
        what: "The hashes and scopes of tokens.",
        why: "Every node must reject a removed token.",
        stops: "Creating and removing tokens.",
        goes_on: "Known tokens keep working. Responses state how old the node's copy is.",
        size: Size::Stored(|state| (state.tokens.len(), encoded_size(&state.tokens))),
    },
    Piece {
        name: "users",
        kind: Kind::Consensus,
        what: "Users, their scopes, and their passwords as argon2id hashes.",
        why: "Every node must reject a removed user, and the last admin must not be removed.",
        stops: "Changing users, and requests that need operate or admin on an isolated node.",
        goes_on: "The owner's access through the control socket of each machine.",
        size: Size::Stored(|state| (state.users.len(), encoded_size(&state.users))),
    },
    Piece {
        name: "sessions",
        kind: Kind::Consensus,
        what: "Console sessions, by the hash of their secret.",
        why: "A browser may move to another node, and a sign-out must apply there.",
        stops: "Signing in and out.",
        goes_on: "Read-only pages for users who are signed in.",
        size: Size::Stored(|state| (state.sessions.len(), encoded_size(&state.sessions))),
    },
    Piece {
        name: "members",
        kind: Kind::Consensus,
        what: "The ID, addresses, state and pinned key of each member.",
        why: "An ID that is assigned twice could split the control group.",
        stops: "Joining, leaving, removing and draining.",
        goes_on: "All traffic between existing members.",
        size: Size::Stored(|state| (state.members.len(), encoded_size(&state.members))),
    },
    Piece {
        name: "layout",
        kind: Kind::Consensus,
        what: "The owners of each of the 256 partitions, and the progress of changes.",
        why: "Nodes that disagree about owners form disjoint quorums, which loses acknowledged writes.",
        stops: "New layout changes, and the progress of a running one.",
        goes_on: "Reads and writes on the current owners.",
        size: Size::Stored(|state| (state.layout.assignments().count(), encoded_size(&state.layout))),
    },
    Piece {
        name: "plan",
        kind: Kind::Consensus,
        what: "A staged layout change that waits for an operator.",
        why: "The committed plan must be the one that was shown.",
        stops: "Staging, committing and dropping plans.",
        goes_on: "Everything else.",
        size: Size::Stored(|state| (state.staged.iter().len(), encoded_size(&state.staged))),
    },
    Piece {
        name: "settings",
        kind: Kind::Consensus,
        what: "Cluster-wide settings, the format level, and the state of updates.",
        why: "They apply to all nodes at once.",
        stops: "Changing them.",
        goes_on: "The current settings stay in force.",
        size: Size::Stored(|state| {
            (
                state.sections.settings.len(),
                encoded_size(&state.sections.settings),
            )
        }),
    },
    Piece {
        name: "invites",
        kind: Kind::Consensus,
        what: "The hashes of the one-time tokens that machines join with.",
        why: "An invite must work once in the cluster, not once on each node.",
        stops: "Inviting and joining.",
        goes_on: "All traffic between existing members.",
        size: Size::Stored(|state| (state.invites.len(), encoded_size(&state.invites))),
    },
    Piece {
        name: "audit",
        kind: Kind::Consensus,
        what: "The hash-chained log of who changed what, and when.",
        why: "Without one agreed order, tampering could go undetected.",
        stops: "All changes, because each needs its entry.",
        goes_on: "Reading the log on every node.",
        size: Size::Stored(audit_size),
    },
    Piece {
        name: "app",
        kind: Kind::Consensus,
        what: "The deployed versions of the app, and the site's settings for it.",
        why: "All nodes must run the same version.",
        stops: "Deploying and rolling back the app, and changing its settings.",
        goes_on: "The active version keeps running.",
        size: Size::Stored(|state| {
            (
                state.sections.app.versions.len(),
                encoded_size(&state.sections.app),
            )
        }),
    },
    Piece {
        name: "tasks",
        kind: Kind::Consensus,
        what: "The definition of each task, its last tick, its fence, who runs it, and its latest runs.",
        why: "Two nodes that disagree about who runs a task would both run it.",
        stops: "New runs, and the commands of `ringfort alone` when their lease ends.",
        goes_on: "Tasks that run on each machine.",
        size: Size::Stored(|state| (state.tasks.all.len(), encoded_size(&state.tasks))),
    },
    Piece {
        name: "documents",
        kind: Kind::Consensus,
        what: "The versions of each document and of the routing table, with the bodies of current and staged ones.",
        why: "Every node must give the same answer to what was in force at a moment.",
        stops: "New versions, and final answers about the latest past.",
        goes_on: "Reading documents, routing, and changing over to a staged version.",
        size: Size::Stored(|state| {
            (
                state.sections.documents.all.len(),
                encoded_size(&state.sections.documents),
            )
        }),
    },
    Piece {
        name: "sources",
        kind: Kind::Consensus,
        what: "The definition of each source, and what its last runs found.",
        why: "Any machine must be able to make the next run.",
        stops: "Changing sources, and their runs.",
        goes_on: "Reading what was imported.",
        size: Size::Stored(|state| (state.sections.sources.len(), encoded_size(&state.sections.sources))),
    },
    Piece {
        name: "sinks",
        kind: Kind::Consensus,
        what: "The definition of each sink, and the buckets whose changes it gets.",
        why: "Every machine must log the same changes for the same sinks.",
        stops: "Changing sinks.",
        goes_on: "Logging changes, and delivering them.",
        size: Size::Stored(|state| {
            (
                state.sections.sinks.by_name.len(),
                encoded_size(&state.sections.sinks),
            )
        }),
    },
    Piece {
        name: "fleets",
        kind: Kind::Consensus,
        what: "The keys and rights of each fleet, and its blocked devices.",
        why: "A block must hold on every machine.",
        stops: "Changing fleets, and blocking devices.",
        goes_on: "Devices get in as before.",
        size: Size::Stored(|state| (state.sections.fleets.len(), encoded_size(&state.sections.fleets))),
    },
    Piece {
        name: "site",
        kind: Kind::Consensus,
        what: "The link to a second site, or the invite for one.",
        why: "All machines must agree on which buckets are linked.",
        stops: "Linking and unlinking.",
        goes_on: "Sending and receiving changes.",
        size: Size::Stored(|state| (state.site_link().iter().len(), encoded_size(&state.sections.site))),
    },
    Piece {
        name: "values",
        kind: Kind::Quorum,
        what: "Stored values, their siblings, and the tombstones of deleted keys.",
        why: "An acknowledged write must be readable from any node, without a leader.",
        stops: "Reads of keys with fewer than r reachable owners, and writes with fewer than w.",
        goes_on: "All other keys, and reads with ?consistency=local on an owner.",
        size: Size::Bytes(|node| node.store.index_bytes()),
    },
    Piece {
        name: "liveness",
        kind: Kind::Gossip,
        what: "Which peers are up, suspected or down, as each node sees it (SWIM).",
        why: "It changes constantly and is never known exactly, so consensus would gain nothing.",
        stops: "Preferring live replicas: a request may wait for one that is down.",
        goes_on: "Everything, because ownership does not depend on it.",
        size: Size::Entries(|node| node.cluster.peer_status().len()),
    },
    Piece {
        name: "news",
        kind: Kind::Gossip,
        what: "Each node's own status: readiness, release, progress and load.",
        why: "Only that node knows it, and it changes every second.",
        stops: "Directing devices to the best node.",
        goes_on: "Everything else.",
        size: Size::Entries(peers_with_news),
    },
    Piece {
        name: "hints",
        kind: Kind::Local,
        what: "The keys that other owners missed while they were down.",
        why: "Hints only speed up what anti-entropy repairs anyway.",
        stops: "Hinted handoff.",
        goes_on: "Anti-entropy repairs the missed keys.",
        size: Size::Entries(|node| node.cluster.hints.count_in_memory()),
    },
    Piece {
        name: "marks",
        kind: Kind::Local,
        what: "The layout that this node acknowledged, its synced partitions, and its purged tombstones.",
        why: "An acknowledgement must be on the node's own disk before it is sent.",
        stops: "Serving on this node, until it has synced its partitions again.",
        goes_on: "The other owners.",
        size: Size::Entries(|node| node.cluster.ring_state.read(|marks| marks.synced.len())),
    },
    Piece {
        name: "journals of others",
        kind: Kind::Local,
        what: "The journal positions that each node has reported.",
        why: "A node cannot detect that its own disk was rolled back, but its peers can.",
        stops: "This node's detection of a peer that lost acknowledged writes.",
        goes_on: "The other nodes detect it too.",
        size: Size::Entries(|node| {
            node.cluster
                .durability
                .read(|journal_state| journal_state.peer_positions.len())
        }),
    },
    Piece {
        name: "surveys",
        kind: Kind::Local,
        what: "The Merkle tree and counts of each local partition, for anti-entropy.",
        why: "They are derived from the data and can be rebuilt from it.",
        stops: "Anti-entropy for a partition, until it is scanned again.",
        goes_on: "Hinted handoff, read repair and everything else.",
        size: Size::Entries(|node| node.repair.summarized_partitions()),
    },
    Piece {
        name: "certificates",
        kind: Kind::Local,
        what: "The cluster's certificate authority with its key, and this node's certificates.",
        why: "Each node verifies its peers without a request.",
        stops: "New connections to and from this node.",
        goes_on: "All other nodes.",
        size: Size::Unknown,
    },
    Piece {
        name: "configuration",
        kind: Kind::Local,
        what: "The addresses, directories and limits of this machine.",
        why: "Machines differ.",
        stops: "Starting this node.",
        goes_on: "All other nodes.",
        size: Size::Entries(|node| node.configuration.current().config.len()),
    },
    Piece {
        name: "events",
        kind: Kind::Local,
        what: "The recent events that this node observed.",
        why: "Each node reports its own observations.",
        stops: "Replaying past events of this node. The stream reports the gap.",
        goes_on: "New events.",
        size: Size::Entries(|node| node.timeline.events_after(None).events.len()),
    },
    Piece {
        name: "history",
        kind: Kind::Local,
        what: "The figures behind this node's charts.",
        why: "They describe only this node.",
        stops: "Charts of the past.",
        goes_on: "Everything else.",
        size: Size::Unknown,
    },
    Piece {
        name: "door",
        kind: Kind::Local,
        what: "One-time sign-in links, and the delays after wrong passwords.",
        why: "A link is valid on the node that issued it, and each node delays guesses itself.",
        stops: "Links that were issued before this node restarted.",
        goes_on: "Signing in with a password.",
        size: Size::Unknown,
    },
];

fn encoded_size(value: &impl Serialize) -> usize {
    postcard::serialized_size(value).unwrap_or_default()
}

fn audit_size(state: &State) -> (usize, usize) {
    let chains = [Chain::All, Chain::Access, Chain::Sessions].map(|it| state.audit_chain(it));
    let entries = chains.iter().flat_map(|chain| chain.entries()).count();
    (
        entries,
        encoded_size(&chains.map(|chain| (chain, chain.records()))),
    )
}

fn peers_with_news(node: &SharedState) -> usize {
    let peers = node.cluster.peer_status();
    peers.values().filter(|peer| peer.news.is_some()).count()
}
