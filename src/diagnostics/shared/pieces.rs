//! Lists the components of a cluster's state, such as the users or the stored values. Each
//! component (a `Piece`) has texts for operators: what it contains, how it is kept consistent, and
//! what depends on it.

use crate::shared::{Kind, SharedStateReporter};

/// One component of the cluster's state, with its descriptions for operators.
pub(super) struct Piece {
    pub name: &'static str,
    pub kind: Kind,
    /// What the component contains.
    pub contents: &'static str,
    /// Why the component uses the consistency mechanism `kind`.
    pub rationale: &'static str,
    /// What stops working while the component is unavailable.
    pub stops_working: &'static str,
    /// What keeps working while the component is unavailable.
    pub keeps_working: &'static str,
    pub size: SizeSource,
}

/// How to measure a component.
pub(super) enum SizeSource {
    /// The component is part of the replicated Raft state, and [`super::sizes`] measures it.
    InRaftState,
    /// The function counts the component's entries.
    Entries(fn(&SharedStateReporter) -> usize),
    /// The function returns the component's size in bytes.
    Bytes(fn(&SharedStateReporter) -> u64),
    Unknown,
}

/// All components, grouped by consistency mechanism in the order of [`Kind::ALL`].
pub(super) const PIECES: &[Piece] = &[
    Piece {
        name: "identity",
        kind: Kind::Consensus,
        contents: "The cluster's ID, its generation, and the secret that seals causal contexts.",
        rationale: "Two clusters with the same ID would mix their data.",
        stops_working: "Nothing: it is written once, and every node has it on disk.",
        keeps_working: "Everything.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "buckets",
        kind: Kind::Consensus,
        contents: "The names, kinds, quorums (n, r, w), schemas and indexes of buckets.",
        rationale: "Nodes that disagree about a quorum could miss an acknowledged write.",
        stops_working: "Creating, changing and removing buckets.",
        keeps_working: "Reads and writes in existing buckets.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "tokens",
        kind: Kind::Consensus,
        contents: "The hashes and scopes of tokens.",
        rationale: "Every node must reject a removed token.",
        stops_working: "Creating and removing tokens.",
        keeps_working: "Known tokens keep working. Responses state how old the node's copy is.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "users",
        kind: Kind::Consensus,
        contents: "Users, their scopes, and their passwords as argon2id hashes.",
        rationale: "Every node must reject a removed user, and the last admin must not be removed.",
        stops_working: "Changing users, and requests that need operate or admin on an isolated node.",
        keeps_working: "The owner's access through the control socket of each machine.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "sessions",
        kind: Kind::Consensus,
        contents: "Console sessions, by the hash of their secret.",
        rationale: "A browser may move to another node, and a sign-out must apply there.",
        stops_working: "Signing in and out.",
        keeps_working: "Read-only pages for users who are signed in.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "members",
        kind: Kind::Consensus,
        contents: "The ID, addresses, state and pinned key of each member.",
        rationale: "An ID that is assigned twice could split the control group.",
        stops_working: "Joining, leaving, removing and draining.",
        keeps_working: "All traffic between existing members.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "layout",
        kind: Kind::Consensus,
        contents: "The owners of each of the 256 partitions, and the progress of changes.",
        rationale: "Nodes that disagree about owners form disjoint quorums, which loses acknowledged writes.",
        stops_working: "New layout changes, and the progress of a running one.",
        keeps_working: "Reads and writes on the current owners.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "plan",
        kind: Kind::Consensus,
        contents: "A staged layout change that waits for an operator.",
        rationale: "The committed plan must be the one that was shown.",
        stops_working: "Staging, committing and dropping plans.",
        keeps_working: "Everything else.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "settings",
        kind: Kind::Consensus,
        contents: "Cluster-wide settings, the format level, and the state of updates.",
        rationale: "They apply to all nodes at once.",
        stops_working: "Changing them.",
        keeps_working: "The current settings stay in force.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "invites",
        kind: Kind::Consensus,
        contents: "The hashes of the one-time tokens that machines join with.",
        rationale: "An invite must work once in the cluster, not once on each node.",
        stops_working: "Inviting and joining.",
        keeps_working: "All traffic between existing members.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "audit",
        kind: Kind::Consensus,
        contents: "The hash-chained log of who changed what, and when.",
        rationale: "Without one agreed order, tampering could go undetected.",
        stops_working: "All changes, because each needs its entry.",
        keeps_working: "Reading the log on every node.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "app",
        kind: Kind::Consensus,
        contents: "The deployed versions of the app, and the site's settings for it.",
        rationale: "All nodes must run the same version.",
        stops_working: "Deploying and rolling back the app, and changing its settings.",
        keeps_working: "The active version keeps running.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "tasks",
        kind: Kind::Consensus,
        contents: "The definition of each task, its last tick, its fence, who runs it, and its latest runs.",
        rationale: "Two nodes that disagree about who runs a task would both run it.",
        stops_working: "New runs, and the commands of `ringfort alone` when their lease ends.",
        keeps_working: "Tasks that run on each machine.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "documents",
        kind: Kind::Consensus,
        contents: "The versions of each document and of the routing table, with the bodies of current and staged ones.",
        rationale: "Every node must give the same answer to what was in force at a moment.",
        stops_working: "New versions, and final answers about the latest past.",
        keeps_working: "Reading documents, routing, and changing over to a staged version.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "sources",
        kind: Kind::Consensus,
        contents: "The definition of each source, and what its last runs found.",
        rationale: "Any machine must be able to make the next run.",
        stops_working: "Changing sources, and their runs.",
        keeps_working: "Reading what was imported.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "sinks",
        kind: Kind::Consensus,
        contents: "The definition of each sink, and the buckets whose changes it gets.",
        rationale: "Every machine must log the same changes for the same sinks.",
        stops_working: "Changing sinks.",
        keeps_working: "Logging changes, and delivering them.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "fleets",
        kind: Kind::Consensus,
        contents: "The keys and rights of each fleet, and its blocked devices.",
        rationale: "A block must hold on every machine.",
        stops_working: "Changing fleets, and blocking devices.",
        keeps_working: "Devices get in as before.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "site",
        kind: Kind::Consensus,
        contents: "The link to a second site, or the invite for one.",
        rationale: "All machines must agree on which buckets are linked.",
        stops_working: "Linking and unlinking.",
        keeps_working: "Sending and receiving changes.",
        size: SizeSource::InRaftState,
    },
    Piece {
        name: "values",
        kind: Kind::Quorum,
        contents: "Stored values, their siblings, and the tombstones of deleted keys.",
        rationale: "An acknowledged write must be readable from any node, without a leader.",
        stops_working: "Reads of keys with fewer than r reachable owners, and writes with fewer than w.",
        keeps_working: "All other keys, and reads with ?consistency=local on an owner.",
        size: SizeSource::Bytes(|reporter| reporter.store.index_bytes()),
    },
    Piece {
        name: "liveness",
        kind: Kind::Gossip,
        contents: "Which peers are up, suspected or down, as each node sees it (SWIM).",
        rationale: "It changes constantly and is never known exactly, so consensus would gain nothing.",
        stops_working: "Preferring live replicas: a request may wait for one that is down.",
        keeps_working: "Everything, because ownership does not depend on it.",
        size: SizeSource::Entries(|reporter| reporter.cluster.peer_status().len()),
    },
    Piece {
        name: "news",
        kind: Kind::Gossip,
        contents: "Each node's own status: readiness, release, progress and load.",
        rationale: "Only that node knows it, and it changes every second.",
        stops_working: "Directing devices to the best node.",
        keeps_working: "Everything else.",
        size: SizeSource::Entries(count_peers_with_gossiped_status),
    },
    Piece {
        name: "hints",
        kind: Kind::Local,
        contents: "The keys that other owners missed while they were down.",
        rationale: "Hints only speed up what anti-entropy repairs anyway.",
        stops_working: "Hinted handoff.",
        keeps_working: "Anti-entropy repairs the missed keys.",
        size: SizeSource::Entries(|reporter| reporter.cluster.hints.count_in_memory()),
    },
    Piece {
        name: "marks",
        kind: Kind::Local,
        contents: "The layout that this node acknowledged, its synced partitions, and its purged tombstones.",
        rationale: "An acknowledgement must be on the node's own disk before it is sent.",
        stops_working: "Serving on this node, until it has synced its partitions again.",
        keeps_working: "The other owners.",
        size: SizeSource::Entries(|reporter| {
            reporter
                .cluster
                .ring_state
                .read(|ring_state| ring_state.merged_partitions.len())
        }),
    },
    Piece {
        name: "journals of others",
        kind: Kind::Local,
        contents: "The journal positions that each node has reported.",
        rationale: "A node cannot detect that its own disk was rolled back, but its peers can.",
        stops_working: "This node's detection of a peer that lost acknowledged writes.",
        keeps_working: "The other nodes detect it too.",
        size: SizeSource::Entries(|reporter| {
            reporter
                .cluster
                .durability
                .read(|journal_state| journal_state.peer_positions.len())
        }),
    },
    Piece {
        name: "surveys",
        kind: Kind::Local,
        contents: "The Merkle tree and counts of each local partition, for anti-entropy.",
        rationale: "They are derived from the data and can be rebuilt from it.",
        stops_working: "Anti-entropy for a partition, until it is scanned again.",
        keeps_working: "Hinted handoff, read repair and everything else.",
        size: SizeSource::Entries(|reporter| reporter.repair.summarized_partition_count()),
    },
    Piece {
        name: "certificates",
        kind: Kind::Local,
        contents: "The cluster's certificate authority with its key, and this node's certificates.",
        rationale: "Each node verifies its peers without a request.",
        stops_working: "New connections to and from this node.",
        keeps_working: "All other nodes.",
        size: SizeSource::Unknown,
    },
    Piece {
        name: "configuration",
        kind: Kind::Local,
        contents: "The addresses, directories and limits of this machine.",
        rationale: "Machines differ.",
        stops_working: "Starting this node.",
        keeps_working: "All other nodes.",
        size: SizeSource::Entries(|reporter| reporter.configuration.current().config.len()),
    },
    Piece {
        name: "events",
        kind: Kind::Local,
        contents: "The recent events that this node observed.",
        rationale: "Each node reports its own observations.",
        stops_working: "Replaying past events of this node. The stream reports the gap.",
        keeps_working: "New events.",
        size: SizeSource::Entries(|reporter| reporter.timeline.events_after(None).events.len()),
    },
    Piece {
        name: "history",
        kind: Kind::Local,
        contents: "The figures behind this node's charts.",
        rationale: "They describe only this node.",
        stops_working: "Charts of the past.",
        keeps_working: "Everything else.",
        size: SizeSource::Unknown,
    },
    Piece {
        name: "door",
        kind: Kind::Local,
        contents: "One-time sign-in links, and the delays after wrong passwords.",
        rationale: "A link is valid on the node that issued it, and each node delays guesses itself.",
        stops_working: "Links that were issued before this node restarted.",
        keeps_working: "Signing in with a password.",
        size: SizeSource::Unknown,
    },
];

fn count_peers_with_gossiped_status(reporter: &SharedStateReporter) -> usize {
    let peers = reporter.cluster.peer_status();
    peers.values().filter(|peer| peer.report.is_some()).count()
}
