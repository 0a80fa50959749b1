//! The app's status as the API and the console show it.

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::secrets::AppSecret;
use ringfort_base::schema;
use ringfort_runtime::cluster::queries::Unanswered;

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AppStatus {
    /// Null if the cluster has no app.
    pub name: Option<String>,
    /// A counter that increases with each deployment, rollback and removal of the app.
    pub revision: u64,
    /// The active version, followed by the earlier versions that are kept for rollbacks.
    pub versions: Vec<AppVersion>,
    /// The end of the active version's trial period. Until then, a failing version is rolled back
    /// automatically.
    #[schemars(transform = schema::time)]
    pub on_trial_until: Option<String>,
    /// The reason for the latest rollback; null if there was none since the last deployment.
    pub rolled_back: Option<String>,
    /// Whether a restore has suspended the app, so that none of its code runs. `POST /v1/app/start`
    /// starts it.
    #[serde(default)]
    pub held: bool,
    /// The setup steps that an admin must still take. Until then, parts of the app cannot run.
    #[serde(default)]
    pub to_do: Vec<String>,
    /// The ways in which the cluster's resources differ from the manifest.
    pub differences: Vec<String>,
    /// The names of the app's raised alarms.
    pub alarms: Vec<String>,
    pub classes: Vec<AppClass>,
    pub servers: Vec<AppServer>,
    #[serde(default)]
    pub secrets: Vec<AppSecret>,
    /// Null if the app has no web pages.
    #[serde(default)]
    pub pages: Option<AppPages>,
    pub machines: Vec<AppMachineStatus>,
    /// The machines that did not respond to the status request.
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppPages {
    /// The URL at which this machine serves the pages; null while it does not listen on `web_port`.
    pub url: Option<String>,
    /// The number of static files.
    pub files: usize,
    /// The URL paths and path prefixes that are served without a sign-in.
    pub public: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppVersion {
    pub version: String,
    pub sha256: String,
    /// When the version was deployed.
    #[schemars(transform = schema::time)]
    pub at: String,
}

/// The app's status on one machine. The counters, except those in `timers`, reset when the machine
/// starts a version of the app.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppMachine")]
pub struct AppMachineStatus {
    pub machine: String,
    pub version: Option<String>,
    pub sha256: Option<String>,
    /// Why the machine does not run the active version.
    pub problem: Option<String>,
    pub pids: Vec<u32>,
    pub calls: u64,
    pub failures: u64,
    /// The number of times that a process of the app died or exceeded a limit.
    pub restarts: u64,
    /// The total duration of all calls in microseconds, including the time that they spent waiting.
    pub time_us: u64,
    /// The reasons why calls have failed, each with its count.
    pub causes: Vec<AppFailure>,
    /// The call statistics of each function that the app exports.
    pub exports: Vec<HandlerStats>,
    pub timers: AppTimerStats,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppExport")]
pub struct HandlerStats {
    /// The exported function: `fetch`, `Class.method`, or the function of a task or consumer.
    pub name: String,
    pub calls: u64,
    pub failures: u64,
    pub time_us: u64,
    pub longest_us: u64,
}

/// Statistics of the timers that the app's stored objects have set, since the machine started.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppTimers")]
pub struct AppTimerStats {
    pub fired: u64,
    /// The number of timers that fired more than 2 s late.
    pub late: u64,
    /// How long the most overdue timer has been waiting to fire.
    pub lag_ms: u64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppClass {
    pub name: String,
    pub bucket: String,
    /// The schema version of the class's stored state. The app defines this number.
    pub format: u32,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppServer {
    pub name: String,
    /// The server's description in the manifest; null if the manifest does not declare the server.
    pub about: Option<String>,
    /// The server's URL without the path; null until an admin sets it.
    pub origin: Option<String>,
    pub has_secret: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppFailure {
    pub count: u64,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppObjectFailure")]
pub struct ObjectFailure {
    #[schemars(transform = schema::time)]
    pub at: String,
    pub error: String,
}

impl HandlerStats {
    pub(crate) fn record_call(&mut self, has_failed: bool, duration: Duration) {
        let duration_us = duration.as_micros().try_into().unwrap_or(0);
        self.add(&Self {
            name: String::new(),
            calls: 1,
            failures: has_failed.into(),
            time_us: duration_us,
            longest_us: duration_us,
        });
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.calls += other.calls;
        self.failures += other.failures;
        self.time_us += other.time_us;
        self.longest_us = self.longest_us.max(other.longest_us);
    }

    pub fn mean_us(&self) -> u64 {
        self.time_us / self.calls.max(1)
    }
}

impl AppStatus {
    /// The statistics of each function that the app exports, summed over all machines.
    pub fn total_export_stats(&self) -> Vec<HandlerStats> {
        let mut totals = BTreeMap::<_, HandlerStats>::new();
        for export in self.machines.iter().flat_map(|machine| &machine.exports) {
            totals
                .entry(&export.name)
                .and_modify(|sum| sum.add(export))
                .or_insert_with(|| export.clone());
        }
        totals.into_values().collect()
    }
}

impl AppMachineStatus {
    pub fn mean_us(&self) -> u64 {
        self.time_us / self.calls.max(1)
    }
}
