//! [`NodeError`] explains why a node refuses a request. Errors that callers must handle differently
//! have separate variants. Most messages state whether anything was changed.

use std::borrow::Cow;
use std::time::Duration;

use crate::share_owner::ShareOwner;
use ringfort_base::id::NodeId;
use ringfort_base::message;
use ringfort_base::units::two_unit_duration;
use ringfort_control::consensus::ProposeError;
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::cluster::member::view::MayReturnReason;
use ringfort_proto::kv::causal::token::BadContext;
use ringfort_proto::kv::key::KeyError;
use ringfort_proto::kv::map::patch::Fault;
use ringfort_proto::kv::object::BadContentType;
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::message::ForwardFailure;
use ringfort_proto::queue::options::InvalidJobOption;
use ringfort_proto::refusal::{Reason, Refused};
use ringfort_proto::tasks::TaskError;
use ringfort_store::partition::StoreError;

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(
        "this node has as many requests as it takes; nothing was changed; try again in a moment"
    )]
    Busy,
    /// A device or token has used up its share: the part of this node's capacity that one caller
    /// may use. `usage` describes what the caller is using, such as "128 requests open".
    #[error("{} has {usage} at this machine, which is its share; nothing was changed", owner.label())]
    ShareUsedUp { owner: ShareOwner, usage: String },
    /// A device or token has used up its write quota (bytes per hour). `volume` is that quota as
    /// text.
    #[error(
        "{} has written the {volume} that it may write in an hour; nothing was changed{}",
        owner.label(),
        owner.write_quota_advice()
    )]
    WriteQuotaUsedUp {
        owner: ShareOwner,
        volume: String,
        wait_s: u64,
    },
    #[error(
        "there is no bucket `{name}`; nothing was changed; make it with `ringfort bucket create {name}`"
    )]
    NoSuchBucket { name: String },
    /// The bucket was removed or replaced after the request had resolved its name to an id.
    #[error(
        "the bucket was removed or replaced during the request; nothing was changed; try again"
    )]
    BucketGone,
    #[error(
        "there is no queue `{name}`; nothing was changed; make it with `ringfort queue create {name}`"
    )]
    NoSuchQueue { name: String },
    #[error(
        "bucket `{name}` is being restored from a backup; nothing was changed; try again when the restore is done"
    )]
    Restoring { name: String },
    #[error("{0}; nothing was changed")]
    SiteClosed(ringfort_proto::standby::Closure),
    #[error(
        "the restore stopped ({}); once that is fixed, run the same command again to finish it",
        message::cause(.0)
    )]
    /// A restore failed partway, and can be resumed.
    RestoreStopped(Box<NodeError>),
    /// A restore failed while it was replacing the content of an existing bucket.
    #[error("the restore stopped ({}); the bucket keeps its present content", message::cause(.0))]
    ReplaceStopped(Box<NodeError>),
    #[error("the deployment stopped halfway ({}); apply the same package again to finish it", message::cause(.0))]
    DeploymentStopped(Box<NodeError>),
    /// A method call on one of the deployed app's stateful objects failed.
    #[error(transparent)]
    AppObject(#[from] ObjectError),
    /// Restoring a backup skipped `count` keys. `named` lists the first few of them, each with its
    /// reason.
    #[error(
        "the restore left out {count} of the backup's keys; all else is restored and open. Left out: {}",
        named.join(". ")
    )]
    RestoreIncomplete { count: u64, named: Vec<String> },
    /// The caller lacks a permission. The text lists the required permissions and those that the
    /// caller has.
    #[error("{0}")]
    Forbidden(String),
    #[error("{0}; nothing was changed")]
    BadKey(#[from] KeyError),
    /// The client's causal context (its record of the versions that it has seen) is invalid.
    #[error("{0}; nothing was changed")]
    BadContext(#[from] BadContext),
    #[error("{0}; nothing was changed")]
    BadContentType(#[from] BadContentType),
    #[error("{field}: {reason}; nothing was changed")]
    OutOfRange { field: &'static str, reason: String },
    /// The write cannot be applied to the stored value, for example because its condition fails.
    #[error("{0}; nothing was changed")]
    Refused(#[from] Refusal),
    /// A patch is malformed, or is invalid for its bucket.
    #[error("{0}; nothing was changed")]
    BadPatch(String),
    /// One field of a patch cannot be applied to the stored record. `field_label` identifies the
    /// field.
    #[error("{field_label}: {fault}; nothing was changed")]
    BadPatchField { field_label: String, fault: Fault },
    #[error("index `{0}` is still being built; try again when `ringfort index ls` shows it ready")]
    IndexBuilding(String),
    /// The stored object is damaged. It is neither served nor replaced.
    #[error("what is stored for this key is damaged: {detail}")]
    Corrupt { detail: String },
    #[error(
        "the key's values together have {len} bytes, more than one record may have; nothing was stored"
    )]
    TooLarge { len: usize },
    #[error("this node is stopping; nothing was changed; use another")]
    Stopping,
    /// This node left the cluster or was removed, so its copy of tokens and users is no longer
    /// updated.
    #[error(
        "this machine is no longer in the cluster and accepts no token or sign-in; use another machine"
    )]
    NotAMember,
    /// The storage index cannot be read.
    #[error(
        "{detail}; nothing was changed; try again, and check the disk of this machine if it persists"
    )]
    IndexFailed { detail: String },
    /// The operation was interrupted before it was confirmed, so it may or may not have taken
    /// effect.
    #[error("this was interrupted before it was confirmed; whether it took effect is unknown")]
    Unconfirmed,
    /// A command was refused by the control state, the cluster's Raft-replicated metadata.
    #[error("{}", describe_refusal(.0))]
    Control(Refused),
    #[error(
        "{answered} of the {need} owners that are needed answered; nothing was changed; try again, or another node"
    )]
    /// Too few of the key's owners (the nodes that store it) responded for a quorum.
    /// `answered` is the number that responded, and `need` is the size of the quorum.
    TooFewOwners { answered: usize, need: usize },
    /// Read repair timed out: the value could not be copied to enough owners (the nodes that store
    /// the key).
    #[error(
        "the value is on too few machines to be safe, and could not be copied to more in time; try again"
    )]
    ReadRepairFailed,
    #[error(
        "too few owners (machines that store this key) confirmed the write in time ({}); it may or may not be \
         stored; repeat it with the same Idempotency-Key",
        describe_acks(acked_by)
    )]
    OutcomeUnknown { acked_by: Vec<NodeId> },
    #[error(
        "the control group, which keeps the settings, cannot change them now: {reason}; nothing was changed, and \
         values are read and written as before; try again when more machines are up (`ringfort members` shows them)"
    )]
    /// The Raft group that replicates the cluster's metadata is unavailable.
    RaftUnavailable { reason: String },
    /// This node is cut off from the Raft group, so it cannot know whether the caller's rights have
    /// been revoked.
    #[error(
        "this machine has had no contact with the machines that decide on settings for {}, so it cannot check \
         whether you may still do this; nothing was changed, and values are read and written as before; use another \
         machine, or run `ringfort` on this machine itself (`ringfort members` shows which are up)",
        age.map_or_else(|| "as long as it has been running".to_owned(), |age| format!("{:.1} s", age.as_secs_f64()))
    )]
    NoContact {
        /// The time since the last contact. `None` if there was none since the start.
        age: Option<Duration>,
    },
    /// The requested membership change could leave the Raft group without a majority of its voters.
    #[error("{0}")]
    TooFewVoters(String),
    /// A node cannot be removed while it is up. Use `ringfort leave`, which first copies the node's
    /// data to other nodes.
    #[error(
        "machine `{0}` is up; nothing was changed; use `ringfort leave {0}`, which first copies its data to the others"
    )]
    StillUp(String),
    /// The node may come back soon, so its removal or replacement is refused. Both are
    /// irreversible: a removed node can never rejoin, and a replaced node loses its data when it
    /// comes back.
    #[error("{}; nothing was changed; {}", describe_may_return(name, *why), removal_advice(name, *why, *attempt))]
    MayReturn {
        name: String,
        why: MayReturnReason,
        /// Whether a removal or a replacement was requested.
        attempt: RetirementKind,
    },
    #[error(
        "{wanted} copies were requested, but only {owners} machine(s) store this key; nothing was changed"
    )]
    /// The requested quorum is larger than the number of the key's replicas. `wanted` is the size
    /// of that quorum, and `owners` is the number of replicas.
    QuorumTooLarge { wanted: u8, owners: u8 },
    #[error(
        "less than {reserve_mib} MiB are free on this node's disk; nothing was stored; reads and deletes go on"
    )]
    DiskFull { reserve_mib: u64 },
    #[error(
        "the change log of this bucket is full; nothing was changed; writes go on when its sinks have caught up \
         (`ringfort sink ls`)"
    )]
    ChangeLogFull,
    #[error(
        "this key has too many changes that are not in its sinks' log yet; nothing was changed; try again"
    )]
    /// A strongly consistent key has too many changes that still wait to enter the change log.
    OutboxFull,
    #[error(
        "the clocks of the machines disagree, and this needs the time; nothing was changed; correct the wrong clock"
    )]
    ClockDisputed,
    #[error(
        "this group has 256 jobs or 256 KiB of them; nothing was changed; wait until some are done"
    )]
    JobGroupFull,
    #[error(
        "this receipt is no longer valid: the job has failed, has ended, or has gone to another worker; nothing \
         was changed"
    )]
    /// A queue worker reported on a job with a receipt (its proof of holding the job) that is no
    /// longer valid.
    StaleReceipt,
    #[error(
        "there is no room for more files (inodes) on this node's disk, {left} are left; nothing was stored; reads \
         and deletes go on; remove files that are not needed, and it goes on by itself"
    )]
    /// The disk is running out of inodes. `left` is the number of free inodes.
    OutOfInodes { left: u64 },
    #[error(
        "the files of this machine were removed or renamed while Ringfort runs; nothing was stored; use another \
         machine; the alarm `files_gone` says what to do"
    )]
    FilesGone,
    /// The disk is full, so the journal (the write-ahead log) could not grow.
    #[error("the disk is full; nothing was stored")]
    NoSpace,
    /// A listing or search exceeded its time budget, for example while the storage index was
    /// catching up.
    #[error("the list or search could not be completed within {} s; nothing was changed; try again", budget.as_secs())]
    TooSlow { budget: Duration },
    #[error("there is no {what} `{name}`; nothing was changed")]
    NotFound {
        what: Cow<'static, str>,
        name: String,
    },
    /// A request to another node got no usable response.
    #[error(
        "{machine} did not answer: {why}; try again when it is up (`ringfort members` shows which are up)"
    )]
    PeerUnavailable { machine: String, why: &'static str },
    /// The second site (the cluster that this one replicates with) refused the request, or was
    /// unreachable.
    #[error("{0}")]
    SecondSiteFailed(String),
    /// The S3 storage for backups refused the request, or was unreachable.
    #[error("{0}")]
    S3(String),
    #[error("a file has at most 1 GiB; nothing was changed")]
    FileTooLarge,
    #[error(
        "the upload has the SHA-256 {found}, and not the digest that it named; nothing was changed"
    )]
    WrongDigest { found: String },
    #[error("the upload is incomplete: {0}; nothing was changed")]
    UploadIncomplete(String),
    /// A file was replaced or deleted during its download, so its remaining chunks are gone.
    #[error("the file was replaced or deleted during its download; try again")]
    FileChanged,
    /// The operation cannot be done as requested (HTTP 422). The text says why.
    #[error("{0}")]
    Unprocessable(String),
    /// A restore of several buckets failed partway. `restored` lists the completed buckets, with
    /// notes on how to undo their restores.
    #[error("the restore is complete for {restored}; the next bucket failed: {source}")]
    RestoreStoppedAfter {
        restored: String,
        source: Box<NodeError>,
    },
    /// An import failed at this line of its input.
    #[error("{}", describe_interrupted_import(*line, source))]
    ImportInterrupted { line: u64, source: Box<NodeError> },
    /// An import has stored all its rows, but could not record the file's columns.
    #[error(
        "all rows are stored; repeat the import to record their columns. That last step failed: {0}"
    )]
    ImportUnfinished(Box<NodeError>),
    #[error("the new configuration is not used: {0}; the old one stays in use")]
    BadConfig(String),
    #[error("{operation}: {source}; nothing was changed")]
    Io {
        operation: &'static str,
        source: std::io::Error,
    },
}

impl NodeError {
    /// Returns a function that wraps an I/O error, for `map_err`. `operation` describes what
    /// failed.
    pub fn io(operation: &'static str) -> impl Fn(std::io::Error) -> Self + Copy {
        move |source| Self::Io { operation, source }
    }

    pub fn not_found(what: &'static str, name: impl std::fmt::Display) -> Self {
        let name = name.to_string();
        Self::NotFound {
            what: what.into(),
            name,
        }
    }

    /// A request that conflicts with the current state.
    pub fn conflict(message: impl Into<String>) -> Self {
        Reason::Conflict.because(message).into()
    }

    /// Whether a conditional change was refused because a concurrent change came first.
    pub fn is_concurrent_change(&self) -> bool {
        matches!(
            self,
            Self::Control(Refused::Rejected {
                reason: Reason::VersionChanged,
                ..
            })
        )
    }

    /// The error text for support bundles (diagnostic archives for the vendor). It omits anything
    /// that could quote a request. `None` if no part of the text is known to be safe.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "a new error must not reach bundles unnoticed"
    )]
    pub fn text_for_support_bundle(&self) -> Option<String> {
        Some(match self {
            Self::ShareUsedUp { .. }
            | Self::WriteQuotaUsedUp { .. }
            | Self::BadKey(_)
            | Self::BadContext(_)
            | Self::TooLarge { .. }
            | Self::TooFewOwners { .. }
            | Self::QuorumTooLarge { .. }
            | Self::Refused(_)
            | Self::JobGroupFull
            | Self::StaleReceipt
            | Self::FileTooLarge
            | Self::Control(Refused::Rejected {
                reason: Reason::Conflict,
                ..
            }) => self.to_string(),
            Self::OutOfRange { field, .. } => format!("`{field}` is out of range"),
            Self::NotFound { what, .. } | Self::Control(Refused::NotFound { what, .. }) => {
                format!("there is no such {what}")
            }
            Self::BadPatchField { fault, .. } => format!("a field: {fault}"),
            _ => return None,
        })
    }
}

fn describe_interrupted_import(line: u64, cause: &NodeError) -> String {
    if matches!(cause, NodeError::BucketGone) {
        return format!(
            "line {line}: the bucket was removed or replaced, with the rows that were imported so far; repeat the import"
        );
    }
    format!(
        "line {line}: the import stopped here, and the earlier rows are stored; repeat it to continue. The error of this row: {cause}"
    )
}

/// Returns a refusal's message. For some kinds of refusal, appends "nothing was changed".
fn describe_refusal(refusal: &Refused) -> String {
    match refusal {
        Refused::NotFound { .. }
        | Refused::NameTaken { .. }
        | Refused::OutOfRange(_)
        | Refused::BadName(_)
        | Refused::BucketKindImmutable(_)
        | Refused::LimitReached { .. }
        | Refused::AlreadyBootstrapped
        | Refused::FirstUserExists
        | Refused::LastAdmin(_)
        | Refused::Task(_) => format!("{refusal}; nothing was changed"),
        Refused::NotBootstrapped
        | Refused::InvalidInvite
        | Refused::Layout(_)
        | Refused::LastDataNode(_)
        | Refused::WouldLoseData { .. }
        | Refused::InvalidReplacement { .. }
        | Refused::PlanNotStaged { .. }
        | Refused::ConcurrentLeave
        | Refused::StillMember(_)
        | Refused::StaleGeneration { .. }
        | Refused::UpgradeConflict(_)
        | Refused::FormatLevel(_)
        | Refused::Rejected { .. } => refusal.to_string(),
    }
}

fn describe_may_return(name: &str, reason: MayReturnReason) -> String {
    match reason {
        MayReturnReason::IsUp => format!("machine `{name}` is up"),
        MayReturnReason::IsLeaving => format!("machine `{name}` is restarting"),
        MayReturnReason::WasUpRecently { ago_ms } => {
            format!(
                "machine `{name}` was there {} ago and may come back",
                two_unit_duration(ago_ms)
            )
        }
        MayReturnReason::ObservedTooBriefly { observed_ms } => {
            format!(
                "machine `{name}` may still come back: this machine has waited for it for only {}",
                two_unit_duration(observed_ms)
            )
        }
    }
}

/// Whether a node that is down is removed from the cluster, or replaced by another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetirementKind {
    Removal,
    Replacement,
}

/// The advice for a node that should not be removed or replaced yet.
fn removal_advice(name: &str, reason: MayReturnReason, retirement_kind: RetirementKind) -> String {
    const GONE_FOR_GOOD_ADVICE: &str =
        "it never comes back, add `--gone-for-good` (in the API, `\"gone_for_good\": true`)";

    match (reason, retirement_kind) {
        (MayReturnReason::IsUp | MayReturnReason::IsLeaving, _) => {
            format!(
                "wait until it is back; then `ringfort leave {name}` lets it go with nothing lost; if {GONE_FOR_GOOD_ADVICE}"
            )
        }
        (
            MayReturnReason::WasUpRecently { .. } | MayReturnReason::ObservedTooBriefly { .. },
            RetirementKind::Removal,
        ) => format!(
            "start it again, or let a new machine take its place (`ringfort replace {name}`); if you know that {GONE_FOR_GOOD_ADVICE}"
        ),
        (
            MayReturnReason::WasUpRecently { .. } | MayReturnReason::ObservedTooBriefly { .. },
            RetirementKind::Replacement,
        ) => {
            format!("start it again; if you know that {GONE_FOR_GOOD_ADVICE}")
        }
    }
}

fn describe_acks(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| format!("machine {node}")).collect();
    if names.is_empty() {
        "none did".to_owned()
    } else {
        format!("{} did", names.join(", "))
    }
}

impl From<InvalidJobOption> for NodeError {
    fn from(InvalidJobOption { field, rule }: InvalidJobOption) -> Self {
        Self::OutOfRange {
            field,
            reason: rule.to_owned(),
        }
    }
}

impl From<StoreError> for NodeError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Corrupt { detail } => Self::Corrupt { detail },
            StoreError::Busy => Self::Busy,
            StoreError::TooLarge { len } => Self::TooLarge { len },
            // Tombstones were purged after this data was read, so storing it could resurrect a
            // deleted value. `Busy` asks for a retry, which reads the data again.
            StoreError::BelowPurgeFloor => Self::Busy,
            StoreError::NoSpace => Self::NoSpace,
            StoreError::FilesMissing => Self::FilesGone,
            StoreError::Closed => Self::Stopping,
            StoreError::Index(error) => Self::IndexFailed {
                detail: error.to_string(),
            },
            StoreError::Unknown => Self::Unconfirmed,
        }
    }
}

impl From<ProposeError> for NodeError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Refused(Refused::NotFound { what, name }) if what == "bucket" => {
                Self::NoSuchBucket { name }
            }
            ProposeError::Refused(Refused::NotFound { what, name }) => {
                Self::NotFound { what, name }
            }
            ProposeError::Refused(refused) => Self::Control(refused),
            ProposeError::NoSpace => Self::NoSpace,
            ProposeError::Unavailable { reason } => Self::RaftUnavailable { reason },
            ProposeError::Unknown => Self::Unconfirmed,
        }
    }
}

impl From<TaskError> for NodeError {
    fn from(error: TaskError) -> Self {
        Self::Control(error.into())
    }
}

impl From<Refused> for NodeError {
    fn from(refused: Refused) -> Self {
        Self::Control(refused)
    }
}

impl From<ForwardFailure> for NodeError {
    fn from(failure: ForwardFailure) -> Self {
        match failure {
            ForwardFailure::Refused(refusal) => Self::Refused(refusal),
            ForwardFailure::Busy => Self::Busy,
            ForwardFailure::ChangeLogFull => Self::ChangeLogFull,
            ForwardFailure::DiskFull { reserve_mib: 0 } => Self::NoSpace,
            ForwardFailure::DiskFull { reserve_mib } => Self::DiskFull { reserve_mib },
            ForwardFailure::TooLarge { total_bytes } => Self::TooLarge {
                len: usize::try_from(total_bytes).unwrap_or(usize::MAX),
            },
            ForwardFailure::Corrupt(detail) => Self::Corrupt { detail },
            ForwardFailure::NoQuorum {
                response_count,
                needed_count,
            } => Self::TooFewOwners {
                answered: response_count.into(),
                need: needed_count.into(),
            },
        }
    }
}
