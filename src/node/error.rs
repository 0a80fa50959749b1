//! Why a node does not start, and the exit code for each cause.

use std::net::SocketAddr;

use ringfort_base::exit::Exit;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_cluster::join::JoinError;
use ringfort_control::consensus::ProposeError;
use ringfort_runtime::error::NodeError;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::identity::IdentityError;
use ringfort_store::index::IndexError;
use ringfort_store::journal::JournalError;
use ringfort_store::marks::MarksError;
use ringfort_store::partition::open::OpenError;

/// Why a node could not be opened. [`Self::exit_code`] maps each cause to an exit code.
#[derive(Debug, thiserror::Error)]
pub enum NodeOpenError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The journal of the Raft group, which replicates the cluster's metadata, could not be opened.
    #[error("control group: {0}")]
    ControlJournal(JournalError),
    #[error(transparent)]
    Store(#[from] OpenError),
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The join token is for another cluster, but this node cannot leave its current cluster.
    /// `reason_to_stay` explains why.
    #[error(
        "this directory is of cluster {cluster}, and the join token of another one; only an unused machine can join, and \
         {reason_to_stay}; nothing was changed; start the machine with an empty --data to have it join, or without --join to go on"
    )]
    OtherCluster {
        cluster: ClusterId,
        reason_to_stay: &'static str,
    },
    /// Another machine is running with this node's id. `at` is that machine's address.
    #[error(
        "machine {node} runs at {at} already, and this directory is a copy of that node's; nothing was changed; start this \
         machine with an empty --data to have it join as a new node, or stop the other one first if that is the copy"
    )]
    DuplicateNode { node: NodeId, at: String },
    /// The data directory is an old copy, from before the cluster's other nodes joined. The field
    /// is the id of one of those nodes.
    #[error(
        "this directory knows of no other node, and its cluster has some, such as machine {0}: it is a copy from before they \
         joined; it was not started; start this machine with an empty --data to have it join as a new node"
    )]
    OutdatedCopy(NodeId),
    /// The node has peers, but does not listen for their connections. `is_transient` is true if a
    /// later start may succeed with the same configuration.
    #[error(
        "this node is one of a cluster and must be reached by the others, but {why}; nothing was started; choose another \
         address with --peer-listen"
    )]
    NoPeerListener { why: String, is_transient: bool },
    /// The listen address for peer connections could not be bound.
    #[error("{address}: {source}; nothing was started; choose another with --peer-listen")]
    PeerListen {
        address: SocketAddr,
        source: std::io::Error,
    },
    /// The marks file, which stores this node's replication progress for each partition, could not
    /// be opened.
    #[error(transparent)]
    MarksFile(#[from] MarksError),
    /// The first Raft command of a new cluster failed.
    #[error("the cluster could not begin: {0}")]
    Bootstrap(ProposeError),
    /// The sign-in service could not be set up.
    #[error("signing in: {0}")]
    SignInSetup(NodeError),
    /// An I/O error. `doing` describes the step that failed.
    #[error("{doing}: {source}")]
    Io {
        doing: &'static str,
        source: std::io::Error,
    },
}

impl NodeOpenError {
    /// Whether the directory is intact, but is a copy of another machine's.
    pub fn is_copied_directory(&self) -> bool {
        matches!(self, Self::DuplicateNode { .. } | Self::OutdatedCopy(_))
    }

    /// Returns the process exit code. The code shows whether a restart may help, or which kind of
    /// problem must be fixed first.
    pub fn exit_code(&self) -> Exit {
        match self {
            // Startup has already waited for the directory lock. The lock's holder is therefore a
            // running process, not one that is about to exit.
            Self::DataDir(DataDirError::InUse { .. }) => Exit::Unavailable,
            Self::DataDir(DataDirError::WrongOwner { .. }) => Exit::Denied,
            Self::DataDir(DataDirError::Io { source, .. })
            | Self::Identity(IdentityError::Io { source, .. })
            | Self::ControlJournal(JournalError::Io { source, .. })
            | Self::Store(OpenError::Journal(JournalError::Io { source, .. }))
                if is_access_denied(source) =>
            {
                Exit::Denied
            }
            Self::Identity(IdentityError::Damaged { .. } | IdentityError::File(_))
            | Self::MarksFile(MarksError::Damaged { .. })
            | Self::ControlJournal(JournalError::Corrupt { .. })
            | Self::Store(
                OpenError::Journal(JournalError::Corrupt { .. })
                | OpenError::WrongOwner { .. }
                | OpenError::Index(IndexError::Corrupt { .. }),
            )
            | Self::DuplicateNode { .. }
            | Self::OutdatedCopy(_) => Exit::BadData,
            Self::OtherCluster { .. }
            | Self::NoPeerListener {
                is_transient: false,
                ..
            }
            | Self::Identity(IdentityError::NeedsNewerRelease { .. }) => Exit::Config,
            Self::Join(JoinError::Refused(_)) => Exit::Denied,
            Self::Join(_) | Self::NoPeerListener { .. } => Exit::Unavailable,
            Self::DataDir(DataDirError::Io { .. })
            | Self::Identity(_)
            | Self::ControlJournal(_)
            | Self::Store(_)
            | Self::MarksFile(_)
            | Self::Bootstrap(_)
            | Self::PeerListen { .. }
            | Self::SignInSetup(_)
            | Self::Io { .. } => Exit::TryAgain,
        }
    }
}

fn is_access_denied(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        std::io::ErrorKind::PermissionDenied | std::io::ErrorKind::ReadOnlyFilesystem
    )
}
