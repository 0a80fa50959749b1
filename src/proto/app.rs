//! The Raft-replicated state (control state) of the app, which is the user's code that the cluster
//! runs. A cluster has at most one app. The state lists the active package and its predecessors.
//! The manifest is not stored here, because each node takes the app's permissions from a package
//! whose signature the node has verified itself.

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
/// The prefix that marks a sink's name in [`DeployedVersion::jobs`].
pub const SINK_JOB_PREFIX: &str = "sink:";
/// How long after its deployment a failing version is rolled back automatically.
pub const TRIAL_MS: u64 = 10 * 60_000;
/// An alarm timestamp that is further in the future than this came from a wrong clock.
const CLOCK_SKEW_MS: u64 = 5_000;

pub type PackageId = [u8; 32];
/// The fingerprints of public keys, by fleet name.
pub type FleetKeys = BTreeMap<String, BTreeSet<String>>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct App {
    /// Increases whenever the active version changes. Commands carry the revision that their sender
    /// saw, so that concurrent changes are detected.
    pub revision: u64,
    /// The retained versions, oldest first. The last one is active.
    pub versions: Vec<DeployedVersion>,
    /// Whether the active version may be rolled back automatically during its first [`TRIAL_MS`].
    pub is_on_trial: bool,
    /// The last rollback since the last deployment.
    pub last_rollback: Option<Rollback>,
    /// The tasks, sources and sink consumers that are paused because the active version does not
    /// declare them.
    pub paused_jobs: BTreeSet<String>,
    pub alarms: BTreeMap<String, AppAlarmState>,
    /// The public keys that an app manifest has added to fleets (groups of devices), as opposed to
    /// those that an admin has added. A rollback changes neither the fleets' keys nor this record.
    pub fleet_keys: FleetKeys,
    pub servers: BTreeMap<String, Server>,
}

/// The part of the app's state that is specific to this cluster. It is a separate type because the
/// stored encoding of [`App`] cannot be extended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppStateV3 {
    /// Whether a restore from a backup has suspended the app. No code of the app runs until an
    /// admin starts it.
    pub is_suspended: bool,
    /// Buckets that any version of the app was allowed to write through `me.put` or `me.enqueue`.
    /// The app's stored objects may still hold undelivered writes for these buckets.
    pub writable_buckets: BTreeSet<String>,
}

/// The buckets that a package's manifest declares. The control state records them only to refuse
/// their removal. The record grants no permissions.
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

/// Returns the name of the app's exported function, if a task's `call` or a sink's `to` has the
/// form `app:EXPORT`. Returns `None` for other targets, such as URLs.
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
    /// The names of this version's tasks, sources and sink consumers.
    pub jobs: BTreeSet<String>,
    pub alarms: BTreeSet<String>,
}

/// The state to which the app last set one of its alarms. The latest update wins, whichever node it
/// came from.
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
        /// Set only when the app is restored from a backup: the value for [`App::paused_jobs`].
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
    /// Records the buckets of a package that is active, or about to be. Needs the cluster's data
    /// format level to be at least 4.
    RecordDeclaredBuckets {
        package: PackageId,
        buckets: DeclaredBuckets,
    },
    /// Adds the internal bucket in which the objects of this bucket [`archive`] their older
    /// idempotency keys. Needs the cluster's data format level to be at least 4.
    StartArchives(BucketId),
}

/// Requests about the app between nodes. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppRequest {
    /// Makes the node fetch this package, check it, and try to load it.
    Stage(PackageId),
    /// Requests the node's status. The node first waits briefly to reach this revision.
    Status { revision: u64 },
    /// Requests the app's log lines. The map gives, for each node id, the sequence number after
    /// which to start.
    Log(BTreeMap<u64, u64>),
    /// Requests the call and failure counts of this revision.
    Tally { revision: u64 },
    /// Requests the last failed call of this object.
    Failure { class: String, id: String },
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
                .is_some_and(|current| current.deployed_ms.abs_diff(now_ms) < TRIAL_MS)
    }

    /// Whether a node's `local` state of an alarm should replace the cluster's state: it differs
    /// and is newer.
    pub fn should_publish_alarm(&self, alarm: &str, local: AppAlarmState, now_ms: u64) -> bool {
        let published = self.alarms.get(alarm).copied().unwrap_or_default();

        // A timestamp from a wrong clock becomes `None`, which sorts before every valid one.
        let precedence = |state: AppAlarmState| {
            let is_plausible = state.at_ms <= now_ms + CLOCK_SKEW_MS;
            (is_plausible.then_some(state.at_ms), state.is_raised)
        };
        local.is_raised != published.is_raised && precedence(local) > precedence(published)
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
                let secret = if server.secret.is_some() {
                    ", and its secret"
                } else {
                    ""
                };
                format!(
                    "sets the app's server `{name}` to {}{secret}",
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
