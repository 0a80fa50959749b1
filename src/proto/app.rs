//! The app's part of the Raft-replicated cluster state (the control state). The app is the user's
//! code that the cluster runs, and a cluster has at most one app. Each version is deployed as a
//! signed package, and the state lists the active package and its predecessors.
//!
//! The package's manifest, which declares the app's permissions, is not stored here. Each node
//! reads the manifest from the package after it has verified the signature itself.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::secret::Secret;
use ringfort_base::id::BucketId;

pub mod archive;
pub mod call;
pub mod once;
pub mod put_order;
pub mod row;
pub mod tally;
#[cfg(test)]
mod tests;
pub mod turn;

/// The internal file bucket that stores the packages. Each key is a package's SHA-256 in hex.
pub const PACKAGES_BUCKET: &str = "~app";
/// The maximum number of stored versions: the active one, and earlier ones for rollbacks.
pub const VERSIONS_MAX: usize = 5;
pub const PACKAGE_BYTES_MAX: usize = 8 << 20;
pub const ALARMS_MAX: usize = 32;
pub const SERVERS_MAX: usize = 16;
pub const SECRETS_MAX: usize = 32;
/// The size limit of a secret. An RSA key of 8,192 bits fits in PEM form.
pub const SECRET_BYTES_MAX: usize = 8 << 10;
/// The prefix of the names in [`DeployedVersion::jobs`] that refer to sinks (consumers of a
/// bucket's changes).
pub const SINK_JOB_PREFIX: &str = "sink:";
/// The length of the trial period after a deployment. A version that fails in this period is rolled
/// back automatically.
pub const TRIAL_PERIOD_MS: u64 = 10 * 60_000;
/// The tolerated clock skew. An alarm timestamp more than this far in the future is considered
/// wrong.
const CLOCK_SKEW_MS: u64 = 5_000;

pub type PackageId = [u8; 32];
/// The fingerprints of public keys for each fleet (a group of devices), by fleet name.
pub type FleetKeys = BTreeMap<String, BTreeSet<String>>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct App {
    /// Increases whenever the active version changes. Commands carry the revision that their sender
    /// saw, so that concurrent changes are detected.
    pub revision: u64,
    /// The retained versions, oldest first. The last one is active.
    pub versions: Vec<DeployedVersion>,
    /// Whether the active version may be rolled back automatically during its trial period
    /// ([`TRIAL_PERIOD_MS`]).
    pub is_on_trial: bool,
    /// The most recent rollback, or `None` if there was none since the last deployment.
    pub last_rollback: Option<Rollback>,
    /// The jobs that are paused because the active version does not declare them; see
    /// [`DeployedVersion::jobs`].
    pub paused_jobs: BTreeSet<String>,
    pub alarms: BTreeMap<String, AppAlarmState>,
    /// The fingerprints of the public keys that app manifests have added to fleets. Keys that an
    /// admin has added are not listed. A rollback changes neither the fleets' keys nor this field.
    pub fleet_keys: FleetKeys,
    pub servers: BTreeMap<String, Server>,
}

/// Additional app state that is specific to this cluster. It is a separate type because the stored
/// encoding of [`App`] cannot be extended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppStateV3 {
    /// Whether a restore from a backup has suspended the app. No code of the app runs until an
    /// admin starts it.
    pub is_suspended: bool,
    /// The buckets that the app's stored objects may write to, even if the active version does not
    /// declare them. An object's `me.put` or `me.enqueue` is applied asynchronously, and by then a
    /// version that lacks the target bucket may be active.
    pub writable_buckets: BTreeSet<String>,
}

/// The buckets that a package's manifest declares. They are recorded only so that a request to
/// remove one of them can be refused. The record grants no permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredBuckets {
    pub all: BTreeSet<String>,
    /// The declared buckets that hold the app's stored objects, one bucket per class.
    pub object_buckets: BTreeSet<String>,
}

/// The address and credentials of an external server that the app calls by name with `ctx.fetch`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub url: String,
    /// The header that carries the secret.
    pub header: String,
    pub secret: Option<Secret>,
}

impl Server {
    /// Returns the URL without its path, which may hold a secret.
    pub fn origin(&self) -> String {
        self.url.split('/').take(3).collect::<Vec<_>>().join("/")
    }
}

/// Returns the name of the app's exported function in a target of the form `app:EXPORT`, or `None`
/// for other targets, such as URLs. A target is a task's `call` option or a sink's `to` option.
pub fn export_name_of(target: &str) -> Option<&str> {
    target
        .strip_prefix("app:")
        .filter(|name| is_export_name(name))
}

pub fn is_export_name(name: &str) -> bool {
    (1..=64).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    pub reason: String,
    pub at_ms: u64,
    pub is_automatic: bool,
}

/// A deployed version of the app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployedVersion {
    pub name: String,
    pub version: String,
    pub package: PackageId,
    pub deployed_ms: u64,
    /// The names of the background jobs that this version declares: scheduled tasks, data sources
    /// and sink consumers.
    pub jobs: BTreeSet<String>,
    pub alarms: BTreeSet<String>,
}

/// Whether one of the app's alarms is raised, and when the app set that state. If nodes report
/// different states, the latest one wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppAlarmState {
    pub is_raised: bool,
    pub at_ms: u64,
}

/// A change to the app's control state. It is stored in the Raft log, so variants are appended,
/// never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppCommand {
    /// Creates the internal bucket for packages.
    CreatePackagesBucket,
    Activate {
        revision: u64,
        version: Box<DeployedVersion>,
        is_on_trial: bool,
        fleet_keys: FleetKeys,
        /// The jobs to add to [`App::paused_jobs`]. Empty unless the app is being restored from a
        /// backup.
        paused_jobs: BTreeSet<String>,
    },
    RollBack {
        revision: u64,
        rollback: Rollback,
    },
    /// Stops the app. The resources that it has created are not removed.
    Remove {
        revision: u64,
    },
    SetAlarms(BTreeMap<String, AppAlarmState>),
    /// Sets or removes a server's address. If no secret is given and the URL is unchanged, the
    /// stored secret stays. An empty secret removes the stored secret.
    SetServer {
        name: String,
        server: Option<Server>,
    },
    /// Sets [`AppStateV3::is_suspended`].
    SetSuspended(bool),
    /// Adds to [`AppStateV3::writable_buckets`].
    AddWritableBuckets(BTreeSet<String>),
    /// Sets or removes a secret that the app reads with `ctx.secret`.
    SetSecret {
        name: String,
        value: Option<Secret>,
    },
    /// Records the declared buckets of a package that is active or about to be activated. Requires
    /// cluster data format level 4 or higher.
    RecordDeclaredBuckets {
        package: PackageId,
        buckets: DeclaredBuckets,
    },
    /// Creates the internal [`archive`] bucket for a bucket of app objects. The archive bucket
    /// stores the objects' older idempotency keys. Requires cluster data format level 4 or higher.
    StartArchives(BucketId),
}

/// Requests about the app between nodes. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppRequest {
    /// Makes the node fetch this package, check it, and try to load it.
    Stage(PackageId),
    /// Requests the node's status. Before it responds, the node waits briefly for its
    /// `App::revision` to reach `revision`.
    Status { revision: u64 },
    /// Requests the app's log lines. The map holds a cursor (a sequence number) for each node id. A
    /// node returns only the lines after its cursor.
    Log(BTreeMap<u64, u64>),
    /// Requests the call and failure counts of the app version that is active at `revision`.
    CallCounts { revision: u64 },
    /// Requests the last failed method call of one of the app's stored objects.
    LastObjectFailure { class: String, id: String },
}

impl App {
    pub fn active_version(&self) -> Option<&DeployedVersion> {
        self.versions.last()
    }

    pub fn previous_version(&self) -> Option<&DeployedVersion> {
        self.versions.iter().nth_back(1)
    }

    pub fn is_on_trial_at(&self, now_ms: u64) -> bool {
        self.is_on_trial
            && self
                .active_version()
                .is_some_and(|active| active.deployed_ms.abs_diff(now_ms) < TRIAL_PERIOD_MS)
    }

    /// Whether a node should publish its `local_state` of an alarm. It should if the local state
    /// differs from the cluster's state and is newer.
    pub fn should_publish_alarm(
        &self,
        alarm_name: &str,
        local_state: AppAlarmState,
        now_ms: u64,
    ) -> bool {
        let published = self.alarms.get(alarm_name).copied().unwrap_or_default();

        // A timestamp from a wrong clock becomes `None`, which sorts before every valid one.
        let precedence = |state: AppAlarmState| {
            let is_plausible = state.at_ms <= now_ms + CLOCK_SKEW_MS;
            (is_plausible.then_some(state.at_ms), state.is_raised)
        };
        local_state.is_raised != published.is_raised
            && precedence(local_state) > precedence(published)
    }
}

impl AppCommand {
    /// Describes the command for the audit log.
    pub fn describe(&self) -> String {
        match self {
            Self::CreatePackagesBucket => "makes room for the packages of an app".to_owned(),
            Self::Activate { version, .. } => {
                format!("deploys app `{}` {}", version.name, version.version)
            }
            Self::RollBack { rollback, .. } => format!("rolls the app back {}", rollback.reason),
            Self::Remove { .. } => "removes the app; its data stays".to_owned(),
            Self::SetServer { name, server: None } => {
                format!("removes the address of the app's server `{name}`")
            }
            Self::SetServer {
                name,
                server: Some(server),
            } => {
                let secret_suffix = if server.secret.is_some() {
                    ", and its secret"
                } else {
                    ""
                };
                format!(
                    "sets the app's server `{name}` to {}{secret_suffix}",
                    server.origin()
                )
            }
            Self::SetSecret {
                name,
                value: Some(_),
            } => format!("sets the app's secret `{name}`"),
            Self::SetSecret { name, value: None } => format!("removes the app's secret `{name}`"),
            Self::SetSuspended(true) => "holds the app".to_owned(),
            Self::SetSuspended(false) => "starts the app".to_owned(),
            Self::AddWritableBuckets(_) => {
                "records the buckets that the app's objects fill".to_owned()
            }
            Self::RecordDeclaredBuckets { .. } => {
                "records the buckets that the app declares".to_owned()
            }
            Self::StartArchives(_) => {
                "adds a bucket for the `once` keys of the app's objects".to_owned()
            }
            Self::SetAlarms(_) => "sets alarms of the app".to_owned(),
        }
    }
}
