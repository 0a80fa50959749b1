//! Builds the status summary of a site (a customer's installation). The site sends it periodically
//! to the hub, the vendor's monitoring server. That request is called a check-in. Every support
//! bundle includes the summary too.
//!
//! The summary contains no stored data, error messages, machine names or addresses. Apart from the
//! names of the site and its app, it has only numbers, codes, versions and function names.
//!
//! The hub and a site may run releases that are years apart. So never remove a field of the
//! summary, and never change its meaning.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alarms::Alarms;
use crate::crashes::CrashReports;
use crate::history::availability::Availability;
use crate::secrets::SecretScanner;
use crate::verdict::{self, HealthAssessor};
use ringfort_admin::update::UpgradeService;
use ringfort_backup::Backups;
use ringfort_backup::s3::S3Backups;
use ringfort_base::id::ClusterId;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{codec, release, schema, sort};
use ringfort_cluster::members::Membership;
use ringfort_cluster::ring::Ring;
use ringfort_features::standby::StandbyService;
use ringfort_features::standby::view::SiteRole;
use ringfort_observe::alarm::Alarm;
use ringfort_observe::crash::{self, CrashId, Kind, Report, Short};
use ringfort_proto::alarm_code::Severity;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::hub::{Consent, RequestStatus, VersionId};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::program::TARGET;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::{Runtime, worker};

const FORMAT_VERSION: u32 = 1;
pub const SUMMARY_BYTES_MAX: usize = 64 * 1024;
/// The maximum encoded size of the crashes in a summary. It leaves 16 KiB for the other fields,
/// which need far less.
const CRASHES_BYTES_MAX: usize = SUMMARY_BYTES_MAX - 16 * 1024;
const CRASH_GROUPS_MAX: usize = 100;
/// The maximum length of one stack frame's text. Longer text is cut off at the end, where a
/// function's generic parameters are.
const FRAME_BYTES_MAX: usize = 200;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SiteSummary")]
pub struct Summary {
    /// The version of this document's format.
    pub format: u32,
    /// The site's name, as given in the setting `hub_url`.
    pub site: Option<String>,
    pub cluster: String,
    /// When the summary was collected.
    #[schemars(transform = schema::time)]
    pub at: String,
    /// The interval between check-ins in seconds. Null if the site sends no summaries.
    pub every_s: Option<u64>,
    /// The cluster's health, as the console's overview shows it.
    pub health: verdict::ClusterHealth,
    /// The platform for which the program was built.
    pub target: String,
    /// The releases that the site's machines run, oldest first.
    pub releases: Vec<String>,
    pub app: Option<AppSummary>,
    /// Null if the summary comes from a machine that crashes at every start.
    pub details: Option<ClusterDetails>,
    /// The raised alarms, with one entry for each code.
    pub alarms: Vec<AlarmSummary>,
    /// The crash reports, grouped by cause and version, the latest first.
    pub crashes: Vec<CrashGroup>,
    /// The app versions and Ringfort releases that have failed at the site or were rolled back.
    #[serde(rename = "rolled_back")]
    pub rolled_back_versions: Vec<VersionId>,
    /// Set in a check-in. Null in a support bundle.
    pub check_in: Option<CheckInDetails>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AppSummary {
    pub name: String,
    pub version: String,
    pub sha256: String,
    /// Whether a failure would still roll this version back automatically.
    pub is_on_trial: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterDetails {
    /// The cluster's format level. It determines which storage formats the machines may use.
    pub level: u8,
    pub machines: usize,
    pub machines_up: usize,
    /// How many machines the cluster can lose at once.
    pub survives: u64,
    /// The percentage of used space on the fullest disk.
    pub disk_used_percent: Option<u64>,
    pub availability_percent: f64,
    /// The time of the newest automatic backup. Only backups in S3 or on reachable machines count.
    #[schemars(transform = schema::time)]
    pub last_backup: Option<String>,
    /// The latest upgrade of Ringfort.
    pub update: Option<UpdateSummary>,
    /// Null if the cluster has no standby, and is none.
    pub standby: Option<StandbySummary>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StandbySummary {
    pub role: SiteRole,
    /// How far the standby is behind. Null while it cannot take over.
    pub lag_ms: Option<u64>,
    /// The number of things that would not work after a takeover.
    pub obstacles: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UpdateSummary {
    pub release: String,
    /// The state of the upgrade, as in `GET /v1/update`.
    pub state: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AlarmSummary {
    pub code: String,
    pub severity: Severity,
}

/// The crash reports that have the same fingerprint (a hash that identifies the cause) and version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SummaryCrash")]
pub struct CrashGroup {
    pub fingerprint: String,
    pub kind: Kind,
    /// The app's version if `kind` is `app`, and the Ringfort release for other kinds. Null for an
    /// app crash that an older release reported without a version.
    pub version: Option<String>,
    /// The number of failures, including repeats. Only reports that the site still stores are
    /// counted.
    pub count: u64,
    /// The id of the latest report.
    pub id: CrashId,
    /// The time of the first counted failure.
    #[serde(default)]
    #[schemars(transform = schema::time)]
    pub first: String,
    /// The time of the last counted failure.
    #[schemars(transform = schema::time)]
    pub last: String,
    /// The innermost functions of the stack trace.
    pub frames: Vec<String>,
}

/// The details that the hub needs to respond to a site's check-in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CheckInDetails {
    /// Whether the hub may request support bundles: the setting `hub_bundles`.
    pub consent: Consent,
    /// The outcomes of the hub's latest requests for support bundles.
    pub requests: Vec<RequestOutcome>,
    /// Whether the site is ready to install an offered version automatically. The hub offers
    /// versions in its response.
    #[serde(rename = "installs_now")]
    pub is_ready_to_install: bool,
    /// The offered versions that the site does not install automatically.
    #[serde(rename = "skipped")]
    pub skipped_versions: Vec<VersionId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RequestOutcome {
    pub id: String,
    pub status: RequestStatus,
}

impl Summary {
    /// Builds the summary of a machine that crashes at every start. It uses only that machine's
    /// crash reports.
    pub(crate) fn for_crash_loop(cluster: ClusterId, reports: &[Report]) -> Self {
        let mut crashes = group_crashes(reports.iter().map(Report::summary));
        for group in &mut crashes {
            group.frames = reports
                .iter()
                .find(|report| report.id == group.id)
                .map(frames_of)
                .unwrap_or_default();
        }

        Self {
            format: FORMAT_VERSION,
            site: None,
            cluster: cluster.to_string(),
            at: WallTime::now().rfc3339(),
            every_s: None,
            health: verdict::ClusterHealth::Failing,
            target: TARGET.to_owned(),
            releases: vec![release::own().to_owned()],
            app: None,
            details: None,
            alarms: vec![AlarmSummary {
                code: "crash_loop".to_owned(),
                severity: Severity::Critical,
            }],
            crashes: truncate_to_limit(crashes),
            rolled_back_versions: Vec::new(),
            check_in: None,
        }
    }
}

/// Collects the summary. This works even without a Raft majority or free disk space.
pub struct SummaryCollector {
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    membership: Arc<Membership>,
    ring: Arc<Ring>,
    updates: Arc<UpgradeService>,
    backups: Arc<Backups>,
    s3_backups: Arc<S3Backups>,
    standby: Arc<StandbyService>,
    availability: Arc<Availability>,
    crash_reports: Arc<CrashReports>,
    alarms: Arc<Alarms>,
    health_assessor: Arc<HealthAssessor>,
}

impl SummaryCollector {
    #[expect(
        clippy::too_many_arguments,
        reason = "a subsystem names each of its dependencies"
    )]
    pub fn new(
        runtime: &Runtime,
        membership: Arc<Membership>,
        ring: Arc<Ring>,
        updates: Arc<UpgradeService>,
        backups: Arc<Backups>,
        s3_backups: Arc<S3Backups>,
        standby: Arc<StandbyService>,
        availability: Arc<Availability>,
        crash_reports: Arc<CrashReports>,
        alarms: Arc<Alarms>,
        health_assessor: Arc<HealthAssessor>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            membership,
            ring,
            updates,
            backups,
            s3_backups,
            standby,
            availability,
            crash_reports,
            alarms,
            health_assessor,
        }
    }

    /// Collects the summary, except for [`Summary::check_in`].
    pub async fn collect(&self) -> Summary {
        let (health, details, crashes) =
            tokio::join!(self.health_assessor.state(), self.details(), self.crashes());
        let alarms = self.alarms.list();
        let state = self.control.state();
        let settings = self.configuration.current();

        let members = state.members.keys().filter_map(|node| state.member(*node));
        let mut releases = Vec::from_iter(
            members
                .map(|it| it.release.clone())
                .filter(|it| release::is_valid(it)),
        );
        sort::by(&mut releases, |left, right| release::compare(left, right));
        releases.dedup();

        let app = state.sections.app.active_version().map(|app| AppSummary {
            name: app.name.clone(),
            version: app.version.clone(),
            sha256: codec::hex(&app.package),
            is_on_trial: state
                .sections
                .app
                .is_on_trial_at(self.cluster.earliest_time_ms()),
        });

        Summary {
            format: FORMAT_VERSION,
            site: settings
                .hub
                .client
                .as_ref()
                .map(|client| client.site.clone()),
            cluster: self.cluster.identity.cluster.to_string(),
            at: time::rfc3339(self.cluster.earliest_time_ms()),
            every_s: settings
                .hub
                .sends_check_ins()
                .then(|| settings.hub.check_in_interval.as_secs()),
            health,
            target: TARGET.to_owned(),
            releases,
            app,
            details: Some(details),
            alarms: summarize_alarms(&alarms),
            crashes,
            rolled_back_versions: state.rolled_back_versions(),
            check_in: None,
        }
    }

    /// Encodes a summary for sending. Fails if it contains a secret of this cluster.
    pub async fn encode(&self, summary: &Summary) -> Result<Vec<u8>, NodeError> {
        let bytes = serde_json::to_vec(summary)
            .map_err(|error| NodeError::Unprocessable(error.to_string()))?;
        let data_dir = self.disk.dir().to_owned();
        let state = self.control.state();
        let settings = self.configuration.current();

        let check_for_secrets =
            move || match SecretScanner::collect_with_config(&data_dir, &state, &settings)
                .find(&bytes)
            {
                Some(secret_name) => Err(NodeError::Unprocessable(format!(
                    "the summary would contain {secret_name}, so it was not sent"
                ))),
                None => Ok(bytes),
            };
        worker::run_blocking("checking a summary", check_for_secrets).await
    }

    async fn details(&self) -> ClusterDetails {
        let (availability, (backups, _unanswered)) = tokio::join!(
            self.availability.recent_view(),
            self.backups.cluster_status()
        );
        let machine_backup_times_ms = backups
            .iter()
            .filter_map(|machine| time::parse_rfc3339(&machine.backups.first()?.at));
        let last_backup_ms = machine_backup_times_ms
            .chain([self.s3_backups.announcement().newest_backup_ms])
            .filter(|time_ms| *time_ms > 0)
            .max();

        let mut members = self.membership.list();
        members.retain(|member| member.membership_state != MemberState::Removed);
        let member_metrics = members.iter().filter_map(|member| member.figures.as_ref());
        let used_percents = member_metrics.filter_map(|figures| {
            (figures.disk_total.saturating_sub(figures.disk_free) * 100)
                .checked_div(figures.disk_total)
        });

        let update = self
            .updates
            .view()
            .update
            .filter(|update| !update.is_preview);
        let pair = self.standby.local_view();
        ClusterDetails {
            level: self.control.state().level().0,
            machines: members.len(),
            machines_up: self.cluster.reachable_nodes().len(),
            survives: self.ring.fault_tolerance().machines as u64,
            disk_used_percent: used_percents.max(),
            availability_percent: availability.percent,
            last_backup: last_backup_ms.map(time::rfc3339),
            update: update.map(|update| UpdateSummary {
                release: update.release,
                state: update.state.to_string(),
            }),
            standby: pair.other_cluster.map(|_| StandbySummary {
                role: pair.role,
                lag_ms: pair.behind_ms,
                obstacles: pair.obstacles.len(),
            }),
        }
    }

    async fn crashes(&self) -> Vec<CrashGroup> {
        let mut groups = group_crashes(
            self.crash_reports
                .collect_all()
                .await
                .crashes
                .into_iter()
                .map(|view| view.crash),
        );
        for group in &mut groups {
            // The report may have just expired and been deleted. The group then has no frames in
            // this summary.
            if let Ok(report) = self.crash_reports.fetch_report(group.id.as_str()).await {
                group.frames = frames_of(&report);
            }
        }
        truncate_to_limit(groups)
    }
}

fn summarize_alarms(alarms: &[Alarm]) -> Vec<AlarmSummary> {
    let by_code = BTreeMap::from_iter(alarms.iter().map(|alarm| (alarm.code, alarm.severity)));
    by_code
        .into_iter()
        .map(|(code, severity)| AlarmSummary {
            code: code.name().to_owned(),
            severity,
        })
        .collect()
}

/// Groups reports by fingerprint and version. `reports` must be newest first and free of
/// duplicates. The caller fills in `frames`.
fn group_crashes(reports: impl Iterator<Item = Short>) -> Vec<CrashGroup> {
    let mut groups: Vec<CrashGroup> = Vec::new();
    for Short {
        id,
        at,
        kind,
        fingerprint,
        release,
        app_version,
        repeats,
        repeated_at,
        ..
    } in reports
    {
        let version = if kind == Kind::App {
            app_version
        } else {
            Some(release)
        };
        let count = repeats.saturating_add(1);
        let last_at = repeated_at.unwrap_or_else(|| at.clone());

        if let Some(group) = groups
            .iter_mut()
            .find(|group| group.fingerprint == fingerprint && group.version == version)
        {
            group.count = group.count.saturating_add(count);
            // These RFC 3339 times are all in UTC, so comparing them as strings orders them by
            // time.
            group.first = at.min(std::mem::take(&mut group.first));
            group.last = last_at.max(std::mem::take(&mut group.last));
        } else if groups.len() < CRASH_GROUPS_MAX {
            groups.push(CrashGroup {
                fingerprint,
                kind,
                version,
                count,
                id,
                first: at,
                last: last_at,
                frames: Vec::new(),
            });
        }
    }
    groups
}

fn frames_of(report: &Report) -> Vec<String> {
    let frames = crash::fingerprint_frames(report.kind, &report.backtrace);
    frames
        .map(|frame| crash::printable_line(frame.to_owned(), FRAME_BYTES_MAX))
        .collect()
}

/// Drops the oldest groups that do not fit into [`CRASHES_BYTES_MAX`].
fn truncate_to_limit(groups: Vec<CrashGroup>) -> Vec<CrashGroup> {
    let mut total_bytes = 0;
    let fits = |group: &CrashGroup| {
        total_bytes += serde_json::to_vec(group).map_or(CRASHES_BYTES_MAX, |json| json.len() + 1);
        total_bytes <= CRASHES_BYTES_MAX
    };
    groups.into_iter().take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::{ClusterId, CrashId, Kind, Report, SUMMARY_BYTES_MAX, Summary};
    use ringfort_base::id::NodeId;

    fn app_failure(number: u32, version: &str, function: &str) -> Report {
        let reason = format!("app a {version}: it threw TypeError: s3cret");
        let report = Report::new(
            CrashId::new(1, NodeId(1), number),
            String::new(),
            1,
            Kind::App,
            reason,
        );
        let backtrace = vec![format!("{function} (app.js:{number}:1)"); 9];
        Report {
            app_version: Some(version.to_owned()),
            backtrace,
            repeats: 2,
            ..report
        }
        .finalize()
    }

    #[test]
    fn fault_has_the_same_fingerprint_in_every_version_and_its_message_is_omitted() {
        let reports = [(1, "2.0-beta"), (2, "1.0.0"), (3, "1.0.0")]
            .map(|(number, version)| app_failure(number, version, "f"));
        let summary = Summary::for_crash_loop(ClusterId(1), &reports);

        let [newer, older] = summary.crashes.as_slice() else {
            panic!("{summary:?}")
        };
        assert_eq!(newer.fingerprint, older.fingerprint);
        assert_eq!(
            (newer.count, older.count, older.frames[0].as_str()),
            (3, 6, "f (app.js:2:1)")
        );
        assert!(!serde_json::to_string(&summary).unwrap().contains("s3cret"));
    }

    #[test]
    fn summary_stays_within_its_size_limit_and_keeps_the_newest_crashes() {
        let reports =
            Vec::from_iter((0..300).map(|number| {
                app_failure(number, "1.0.0", &format!("f{number}{}", "\"".repeat(500)))
            }));
        let summary = Summary::for_crash_loop(ClusterId(1), &reports);

        assert!(serde_json::to_vec(&summary).unwrap().len() <= SUMMARY_BYTES_MAX);
        assert_eq!(summary.crashes[0].id, reports[0].id);
    }
}
