//! The cluster's one app, as the control state knows it: which package is in force, and which came before. The manifest is
//! not here, because each node takes the app's rights from the package whose signature it has checked itself.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::control::secret::Secret;

pub mod call;
pub mod row;
pub mod tally;
#[cfg(test)]
mod tests;
pub mod turn;

/// The internal file bucket of packages. A key is a SHA-256 in hex.
pub const BUCKET: &str = "~app";
/// The version in force, and those that a rollback can reach.
pub const VERSIONS_MAX: usize = 5;
pub const PACKAGE_BYTES_MAX: usize = 8 << 20;
pub const ALARMS_MAX: usize = 32;
pub const SERVERS_MAX: usize = 16;
/// Begins the name of a sink among the jobs of a version.
pub const CONSUMER: &str = "sink:";
/// How long a new version is rolled back by itself.
pub const TRIAL_MS: u64 = 10 * 60_000;
/// A time further ahead than this came from a wrong clock.
const CLOCK_SKEW_MS: u64 = 5_000;

pub type PackageId = [u8; 32];
/// Fingerprints by fleet.
pub type FleetKeys = BTreeMap<String, BTreeSet<String>>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct App {
    /// Rises whenever the version in force changes. A command names the number that its sender saw.
    pub revision: u64,
    /// The last one is in force.
    pub versions: Vec<Deployed>,
    pub is_on_trial: bool,
    /// The last rollback since the last deployment.
    pub rolled_back: Option<Rollback>,
    /// Jobs that are paused because the version in force lacks them.
    pub paused: BTreeSet<String>,
    pub alarms: BTreeMap<String, Switch>,
    /// The keys that came from a manifest, and not from an admin. A rollback changes neither them nor this.
    pub fleet_keys: FleetKeys,
    pub servers: BTreeMap<String, Server>,
}

/// What format level 3 adds to [`App`], whose stored form has no room for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppSite {
    /// A restore holds the app: none of its code runs until an admin starts it.
    pub is_held: bool,
    /// Buckets that any version could fill through `me.put` or `me.enqueue`. Its objects may still hold such puts.
    pub outputs: BTreeSet<String>,
}

/// Where `ctx.fetch` finds a server at this site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub url: String,
    /// The header that carries the secret.
    pub header: String,
    pub secret: Option<Secret>,
}

impl Server {
    /// Without the path, which may hold a secret.
    #[must_use]
    pub fn origin(&self) -> String {
        self.url.split('/').take(3).collect::<Vec<_>>().join("/")
    }
}

/// The export that a task's `call` or a sink's `to` names, if that is no URL.
#[must_use]
pub fn export_of(target: &str) -> Option<&str> {
    target.strip_prefix("app:").filter(|name| is_export(name))
}

#[must_use]
pub fn is_export(name: &str) -> bool {
    (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    pub why: String,
    pub at_ms: u64,
    pub is_automatic: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployed {
    pub name: String,
    pub version: String,
    pub package: PackageId,
    pub at_ms: u64,
    /// The names of its tasks, sources and consumers.
    pub jobs: BTreeSet<String>,
    pub alarms: BTreeSet<String>,
}

/// What the app last said about one of its alarms. The latest word wins, on whichever node it was said.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switch {
    pub is_on: bool,
    pub at_ms: u64,
}

/// Stored in the control journal: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppCommand {
    /// Adds [`BUCKET`].
    Prepare,
    Activate {
        revision: u64,
        version: Box<Deployed>,
        is_on_trial: bool,
        fleet_keys: FleetKeys,
        /// From a backup; see [`App::paused`].
        paused: BTreeSet<String>,
    },
    RollBack {
        revision: u64,
        rollback: Rollback,
    },
    /// Stops the app. All that it has set up stays.
    Remove {
        revision: u64,
    },
    SetAlarms(BTreeMap<String, Switch>),
    /// Without a secret, a server keeps the one that it has while its URL stays. An empty one removes it.
    SetServer {
        name: String,
        server: Option<Server>,
    },
    /// Sets [`AppSite::is_held`].
    Hold(bool),
    /// Adds to [`AppSite::outputs`].
    AddOutputs(BTreeSet<String>),
}

/// What nodes ask each other about the app. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppQuestion {
    /// Fetch this package, check it, and try to load it.
    Stage(PackageId),
    /// The answer waits a moment for this revision.
    Status { revision: u64 },
    /// The lines after these numbers, by node.
    Log(BTreeMap<u64, u64>),
    /// The counts of this revision.
    Tally { revision: u64 },
    /// The last failed call of this object.
    Failure { class: String, id: String },
}

impl App {
    #[must_use]
    pub fn current(&self) -> Option<&Deployed> {
        self.versions.last()
    }

    #[must_use]
    pub fn previous(&self) -> Option<&Deployed> {
        self.versions.iter().nth_back(1)
    }

    #[must_use]
    pub fn is_on_trial_at(&self, now_ms: u64) -> bool {
        self.is_on_trial && self.current().is_some_and(|current| current.at_ms.abs_diff(now_ms) < TRIAL_MS)
    }

    /// Whether a node's own last word about an alarm must replace the cluster's.
    #[must_use]
    pub fn is_overruled(&self, alarm: &str, own: Switch, now_ms: u64) -> bool {
        let known = self.alarms.get(alarm).copied().unwrap_or_default();
        let time = |switch: Switch| Some(switch.at_ms).filter(|at_ms| *at_ms <= now_ms + CLOCK_SKEW_MS);
        own.is_on != known.is_on && (time(own), own.is_on) > (time(known), known.is_on)
    }
}

impl AppCommand {
    /// The audit text.
    #[must_use]
    pub fn in_words(&self) -> String {
        match self {
            Self::Prepare => "makes room for the packages of an app".to_owned(),
            Self::Activate { version, .. } => format!("deploys app `{}` {}", version.name, version.version),
            Self::RollBack { rollback, .. } => format!("rolls the app back {}", rollback.why),
            Self::Remove { .. } => "removes the app; its data stays".to_owned(),
            Self::SetServer { name, server: None } => format!("removes the address of the app's server `{name}`"),
            Self::SetServer { name, server: Some(server) } => {
                let secret = if server.secret.is_some() { ", and its secret" } else { "" };
                format!("sets the app's server `{name}` to {}{secret}", server.origin())
            }
            Self::Hold(true) => "holds the app".to_owned(),
            Self::Hold(false) => "starts the app".to_owned(),
            Self::AddOutputs(_) => "records the buckets that the app's objects fill".to_owned(),
            Self::SetAlarms(_) => "sets alarms of the app".to_owned(),
        }
    }
}
