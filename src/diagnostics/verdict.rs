//! Computes the verdict: the overall health of the cluster. It depends first on whether client
//! requests succeed, and second on alarms. The console's overview and `ringfort status` both show
//! the verdict.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alarms::Alarms;
use crate::history::trends::Trends;
use crate::history::trends::snapshot::Snapshot;
use crate::history::trends::view::{Impact, LastingChange};
use ringfort_base::id::NodeId;
use ringfort_observe::alarm::Alarm;
use ringfort_observe::crash::Short;
use ringfort_observe::outcomes::history::STEP_S;
use ringfort_observe::outcomes::trends::ChangeKind;
use ringfort_observe::outcomes::{Series, SeriesKind};
use ringfort_proto::alarm_code::{Code, Severity};
use ringfort_proto::standby::Role;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;

#[cfg(test)]
mod tests;

const MINUTE_S: u64 = 60;
/// The health is `Failing` if at least this many requests failed in the latest sampling interval,
/// and they are at least 10 % of that interval's requests. This applies even if no cause of the
/// failures has been found.
const SUDDEN_FAILURES_MIN: f64 = 10.0;
/// The health is at least `Notice` if this many requests failed in the last minute. The failures
/// must also reach [`NOTABLE_FAILURE_RATIO_MIN`], and must still be occurring.
const NOTABLE_FAILURES_MIN: f64 = 5.0;
const NOTABLE_FAILURE_RATIO_MIN: f64 = 0.01;

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "VerdictState")]
pub enum ClusterHealth {
    Ok,
    Notice,
    Degraded,
    Failing,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SiteVerdict")]
pub struct Verdict {
    /// `failing`: requests fail, every machine is drained, or an alarm is critical. `degraded`:
    /// requests are slow, background work fails, or a non-critical alarm is active. `notice`: a few
    /// requests fail, traffic has changed or is unknown, or a machine has crashed.
    pub state: ClusterHealth,
    /// The verdict as text. Its first sentence states whether requests succeed.
    pub text: String,
    /// The current failures, slowdowns and changes in traffic, with failures first.
    pub causes: Vec<LastingChange>,
    /// The latest crash of a machine within the last day.
    #[serde(default)]
    pub crash: Option<Short>,
    /// Whether all running machines are drained (taken out of load balancing), so that `/readyz`
    /// fails on all of them.
    #[serde(default)]
    pub all_drained: bool,
}

/// Computes the cluster's health from request statistics and alarms.
pub struct HealthAssessor {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    alarms: Arc<Alarms>,
    trends: Arc<Trends>,
}

/// The inputs of a verdict.
#[derive(Default)]
struct Evidence<'e> {
    /// The assessment of the request counts, or `None` if they could not be collected in time.
    counts_assessment: Option<Assessment>,
    /// The names of the machines whose request counts are missing.
    uncounted_machines: Vec<&'e str>,
    alarms: &'e [Alarm],
    machine_names: BTreeMap<NodeId, String>,
    crash: Option<&'e Short>,
    all_drained: bool,
    /// Whether this machine is no longer a member of the cluster.
    has_left_cluster: bool,
    /// Set if this site is closed. It replaces the counts, in which every request has then failed.
    closure_assessment: Option<Assessment>,
}

/// A partial verdict that covers only requests, without the sentences about alarms and crashes.
#[derive(Debug, Clone)]
struct Assessment {
    state: ClusterHealth,
    /// One sentence on whether requests succeed.
    requests_summary: String,
    /// Whether some requests fail, are refused or are slow.
    has_failures: bool,
    /// A sentence on what else is wrong or has changed.
    remark: Option<&'static str>,
}

impl HealthAssessor {
    pub fn new(runtime: &Runtime, alarms: Arc<Alarms>, trends: Arc<Trends>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            alarms,
            trends,
        }
    }

    pub async fn current_verdict(&self) -> Verdict {
        let (snapshot, alarms) = tokio::join!(
            self.trends.recent_snapshot(),
            self.alarms.list_for_verdict()
        );
        self.evaluate(snapshot.as_deref(), &alarms)
    }

    /// Returns only the health state. This is cheaper than [`Self::current_verdict`], which fetches
    /// the details of alarms from other machines.
    pub async fn state(&self) -> ClusterHealth {
        self.evaluate(
            self.trends.recent_snapshot().await.as_deref(),
            &self.alarms.list(),
        )
        .state
    }

    /// Renders the state in Prometheus format, for `/metrics`.
    pub async fn render_prometheus(&self) -> String {
        let current_state = self.state().await;
        let states = [
            (ClusterHealth::Ok, "ok"),
            (ClusterHealth::Notice, "notice"),
            (ClusterHealth::Degraded, "degraded"),
            (ClusterHealth::Failing, "failing"),
        ];
        let metric_lines = states.map(|(state, name)| {
            format!(
                "ringfort_verdict{{state=\"{name}\"}} {}\n",
                u8::from(state == current_state)
            )
        });

        let header = "# HELP ringfort_verdict 1 for the site's state as the overview shows it.\n\
                    # TYPE ringfort_verdict gauge\n";
        header.to_owned() + &metric_lines.concat()
    }

    /// Computes the verdict from the given metrics snapshot and alarms. A page can pass the data
    /// that it displays, so that the verdict agrees with the rest of the page.
    pub fn evaluate(&self, snapshot: Option<&Snapshot>, alarms: &[Alarm]) -> Verdict {
        let evidence = Evidence {
            counts_assessment: snapshot.map(assess_request_counts),
            uncounted_machines: snapshot
                .iter()
                .flat_map(|snapshot| &snapshot.view.unanswered)
                .map(|peer| peer.machine.as_str())
                .collect(),
            alarms,
            machine_names: self.control.node_names(),
            crash: snapshot.and_then(|snapshot| snapshot.latest_crash.as_ref()),
            all_drained: self.cluster.is_all_drained(),
            has_left_cluster: self.control.check_membership().is_err(),
            closure_assessment: self.assess_closure(),
        };
        Verdict {
            causes: snapshot
                .filter(|_| evidence.closure_assessment.is_none())
                .map(|snapshot| snapshot.view.changes.clone())
                .unwrap_or_default(),
            ..evidence.verdict()
        }
    }

    fn assess_closure(&self) -> Option<Assessment> {
        self.control.check_site_is_open().err()?;

        let (state, text) = match self.control.state().sections.standby.role()? {
            Role::Standby(_) => (
                ClusterHealth::Ok,
                "This site is the standby, and sends devices to the primary.",
            ),
            Role::Former(former) if former.is_rejoining => {
                (ClusterHealth::Notice, "This site is becoming the standby.")
            }
            Role::Former(_) => (
                ClusterHealth::Degraded,
                "This site is closed, because its standby has taken over; run `ringfort standby rejoin`.",
            ),
            Role::Primary(_) => (
                ClusterHealth::Failing,
                "Requests fail, because this site waits for its standby; see `ringfort standby`.",
            ),
        };
        Some(Assessment::new(state, text))
    }
}

impl Assessment {
    fn new(state: ClusterHealth, requests_summary: impl Into<String>) -> Self {
        Self {
            state,
            requests_summary: requests_summary.into(),
            has_failures: false,
            remark: None,
        }
    }
}

impl Evidence<'_> {
    fn verdict(&self) -> Verdict {
        let Assessment {
            mut state,
            requests_summary,
            has_failures,
            remark,
        } = self.assess_requests();
        let mut sentences = vec![requests_summary];

        if let Some(summary) = self.summarize_alarms() {
            state = state.max(if self.has_critical_alarm() {
                ClusterHealth::Failing
            } else {
                ClusterHealth::Degraded
            });
            sentences.push(format!("{summary}."));
        }

        // A remark about a mere change in traffic would distract from an alarm. So with an alarm,
        // include the remark only if the request counts show a problem too.
        let counts_show_problem = self
            .counts_assessment
            .as_ref()
            .is_some_and(|assessment| assessment.state > ClusterHealth::Notice);
        if let Some(remark) = remark
            && (counts_show_problem || self.alarms.is_empty())
        {
            sentences.push(remark.to_owned());
        }

        if let Some(crash) = self.crash {
            state = state.max(ClusterHealth::Notice);
            sentences.push(format!("{} has crashed within the last day.", crash.name));
        }
        if state == ClusterHealth::Ok && !has_failures {
            sentences.push("All is well.".to_owned());
        }

        let text = sentences.join(" ");
        Verdict {
            state,
            text,
            causes: Vec::new(),
            crash: self.crash.cloned(),
            all_drained: self.all_drained,
        }
    }

    /// Assesses whether requests succeed. The other evidence can make the result worse than the
    /// request counts show, but never better. The counts can miss failures: they lag behind alarms,
    /// and omit requests that had no valid token or could not connect.
    fn assess_requests(&self) -> Assessment {
        let has_alarm = |code| self.alarms.iter().any(|alarm| alarm.code == code);
        let unknown_assessment = || {
            Assessment::new(
                ClusterHealth::Notice,
                "Whether requests succeed is not known yet.",
            )
        };
        let counts_assessment = self
            .counts_assessment
            .clone()
            .unwrap_or_else(unknown_assessment);
        let override_with = |state: ClusterHealth, text: &str| Assessment {
            state: state.max(counts_assessment.state),
            requests_summary: text.to_owned(),
            ..counts_assessment.clone()
        };

        if self.has_left_cluster {
            override_with(
                ClusterHealth::Failing,
                "Requests to this machine fail, because it is no longer a member of the cluster.",
            )
        } else if let Some(closure_assessment) = &self.closure_assessment {
            closure_assessment.clone()
        } else if counts_assessment.state == ClusterHealth::Failing {
            counts_assessment
        } else if has_alarm(Code::NoQuorum) {
            override_with(
                ClusterHealth::Failing,
                "Requests fail, because too few machines are up.",
            )
        } else if let Some(machine) = self.uncounted_machine_with_refusals() {
            override_with(
                ClusterHealth::Failing,
                &format!("Requests fail on {machine}, whose counts do not arrive."),
            )
        } else if self.all_drained {
            override_with(
                ClusterHealth::Failing,
                "Requests through a load balancer fail, because every machine that is up is drained.",
            )
        } else if counts_assessment.has_failures {
            counts_assessment
        } else if has_alarm(Code::AccessRefused) || has_alarm(Code::RequestsRefused) {
            override_with(ClusterHealth::Degraded, "Some requests are refused.")
        } else if has_alarm(Code::AppFailing) || self.has_critical_alarm() {
            override_with(ClusterHealth::Degraded, "Requests may fail.")
        } else if self.uncounted_machines.is_empty() {
            counts_assessment
        } else {
            let sentence = counts_assessment.requests_summary.trim_end_matches('.');
            override_with(
                ClusterHealth::Notice,
                &format!(
                    "{sentence}; the counts of {} are missing.",
                    self.uncounted_machines.join(", ")
                ),
            )
        }
    }

    fn has_critical_alarm(&self) -> bool {
        self.alarms
            .iter()
            .any(|alarm| alarm.severity == Severity::Critical)
    }

    /// Returns a machine that has a `RequestsRefused` alarm and has sent no request counts.
    fn uncounted_machine_with_refusals(&self) -> Option<&str> {
        let refusal_alarms = self
            .alarms
            .iter()
            .filter(|alarm| alarm.code == Code::RequestsRefused);
        let nodes = refusal_alarms.flat_map(|alarm| alarm.node.iter().chain(&alarm.other_nodes));
        nodes
            .filter_map(|node| self.machine_names.get(node))
            .map(String::as_str)
            .find(|name| self.uncounted_machines.contains(name))
    }

    /// Summarizes the alarms that are not a consequence of another alarm. Returns `None` if there
    /// are none.
    fn summarize_alarms(&self) -> Option<String> {
        let summarize = |alarm: &Alarm| {
            let machine_name = |node| {
                self.machine_names
                    .get(&node)
                    .cloned()
                    .unwrap_or_else(|| format!("machine {node}"))
            };

            // The summary names no machine if the alarm is raised on several.
            let machine = if alarm.other_nodes.is_empty() {
                alarm.node.map(machine_name)
            } else {
                None
            };
            alarm.code.summary(machine.as_deref())
        };

        let root_alarms = Vec::from_iter(
            self.alarms
                .iter()
                .filter(|alarm| alarm.parent_code.is_none()),
        );
        Some(match root_alarms.as_slice() {
            [] => return None,
            [alarm] => summarize(alarm),
            [first, second] if summarize(first) != summarize(second) => {
                format!("{}. {}", summarize(first), summarize(second))
            }
            alarms => format!("{} things need attention", alarms.len()),
        })
    }
}

fn assess_request_counts(Snapshot { view, traffic, .. }: &Snapshot) -> Assessment {
    let last_minute = traffic.total(&Series::is_client_request, MINUTE_S);
    let last_interval = traffic.total(&Series::is_client_request, STEP_S);
    let has_sudden_failures =
        last_interval.failures >= SUDDEN_FAILURES_MIN && last_interval.failed_share() >= 0.1;
    let has_notable_failures = last_interval.failures > 0.0
        && last_minute.failures >= NOTABLE_FAILURES_MIN
        && last_minute.failed_share() >= NOTABLE_FAILURE_RATIO_MIN;
    // With little traffic, the failures may be too few for `Notice`. The verdict's text still
    // mentions them.
    let has_minor_failures =
        last_minute.failures > 1.0 && last_minute.failed_share() >= NOTABLE_FAILURE_RATIO_MIN;
    let failure_summary = format!(
        "{:.0} of {:.0} in the last minute ({})",
        last_minute.failures,
        last_minute.calls,
        last_minute.failed_percent()
    );

    let worst_change = view.changes.iter().rev().max_by_key(|change| change.impact);
    let impact = if has_sudden_failures {
        Some(Impact::RequestsFail)
    } else {
        worst_change.map(|change| change.impact)
    };
    let with_failures = |state, text: &str| Assessment {
        has_failures: true,
        ..Assessment::new(state, text)
    };
    let assessment = match impact {
        Some(Impact::RequestsFail) if last_minute.failures > 0.0 => with_failures(
            ClusterHealth::Failing,
            &format!("Requests fail: {failure_summary}."),
        ),
        Some(Impact::RequestsFail) => with_failures(
            ClusterHealth::Failing,
            "Requests have failed in the last minutes.",
        ),
        Some(Impact::RequestsSlow) => with_failures(ClusterHealth::Degraded, "Requests are slow."),
        _ if has_notable_failures => with_failures(
            ClusterHealth::Notice,
            &format!("Some requests fail: {failure_summary}."),
        ),
        Some(Impact::ClientRefused) => with_failures(
            ClusterHealth::Notice,
            "Some requests of a client are refused.",
        ),
        _ if has_minor_failures => with_failures(
            ClusterHealth::Ok,
            &format!("Some requests failed: {failure_summary}."),
        ),
        _ if last_minute.calls > 0.0 => Assessment::new(ClusterHealth::Ok, "Requests succeed."),
        _ => Assessment::new(
            ClusterHealth::Ok,
            "No request was counted in the last minute.",
        ),
    };

    // A failure or slowdown of the app's calls to external servers or buckets is reported as one of
    // background work only if it has affected other components. Otherwise the calls may come from a
    // request handler that catches their errors.
    let is_background_work = worst_change.is_some_and(|change| {
        !(change.series.kind == SeriesKind::Server || change.series.is_sent_by_app())
            || !change.effects.is_empty()
    });
    // A change of the kind `floods` means that most requests get the same result, such as "not
    // found" or a conflict.
    let is_only_misses_or_conflicts = view
        .changes
        .iter()
        .all(|change| change.change == ChangeKind::Floods);
    let (state, remark) = match impact {
        Some(Impact::WorkFails) if is_background_work => {
            (ClusterHealth::Degraded, "Background work fails.")
        }
        Some(Impact::WorkSlow) if is_background_work => {
            (ClusterHealth::Degraded, "Background work is slow.")
        }
        Some(Impact::WorkFails) => (ClusterHealth::Degraded, "Calls that the app makes fail."),
        Some(Impact::WorkSlow) => (
            ClusterHealth::Degraded,
            "Calls that the app makes are slow.",
        ),
        Some(Impact::Changed) if is_only_misses_or_conflicts => (
            ClusterHealth::Notice,
            "Many requests find nothing or conflict.",
        ),
        Some(Impact::Changed) => (ClusterHealth::Notice, "Traffic has changed."),
        Some(Impact::RequestsFail | Impact::RequestsSlow | Impact::ClientRefused) | None => {
            return assessment;
        }
    };
    Assessment {
        state: state.max(assessment.state),
        remark: Some(remark),
        ..assessment
    }
}
