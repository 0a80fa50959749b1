//! Decides whether the site works. The outcomes that callers get weigh most, and alarms come
//! second. The overview and `ringfort status` both show this verdict.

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
use ringfort_observe::outcomes::{SERVER, Series};
use ringfort_proto::alarm_code::{Code, Severity};
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;

#[cfg(test)]
mod tests;

const MINUTE_S: u64 = 60;
/// This many failures in the latest step decide the verdict before their cause is known, if they
/// are a tenth of all requests.
const SUDDEN_FAILURES_MIN: f64 = 10.0;
/// This many failures in a minute are mentioned, if they are a hundredth of all requests and have
/// not stopped.
const NOTABLE_FAILURES_MIN: f64 = 5.0;
const NOTABLE_SHARE_MIN: f64 = 0.01;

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
    /// requests are slow, background work fails, or there is another alarm. `notice`: a few
    /// requests fail, traffic has changed or is unknown, or a machine has crashed.
    pub state: ClusterHealth,
    /// The verdict as text. Its first sentence states whether requests succeed.
    pub text: String,
    /// What fails, is slow or has changed, with failures first.
    pub causes: Vec<LastingChange>,
    /// The latest crash of a machine within the last day.
    #[serde(default)]
    pub crash: Option<Short>,
    /// Whether every machine that is up is drained, so that `/readyz` fails on all of them.
    #[serde(default)]
    pub all_drained: bool,
}

/// Collects what the verdict depends on.
pub struct Verdicts {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    alarms: Arc<Alarms>,
    trends: Arc<Trends>,
}

/// What is known about the site.
#[derive(Default)]
struct Evidence<'e> {
    /// The assessment of the outcome counts, or `None` if they could not be collected in time.
    counts: Option<Assessment>,
    /// The names of the machines that are missing from the counts.
    uncounted: Vec<&'e str>,
    alarms: &'e [Alarm],
    names: BTreeMap<NodeId, String>,
    crash: Option<&'e Short>,
    all_drained: bool,
    /// Whether this machine is no longer a member.
    has_left: bool,
}

/// The conclusion that is drawn from one part of the evidence.
#[derive(Debug, Clone)]
struct Assessment {
    state: ClusterHealth,
    /// One sentence on whether requests succeed.
    requests: String,
    has_failures: bool,
    /// A sentence on what else is wrong or has changed.
    remark: Option<&'static str>,
}

impl Verdicts {
    pub fn new(runtime: &Runtime, alarms: Arc<Alarms>, trends: Arc<Trends>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            alarms,
            trends,
        }
    }

    pub async fn current(&self) -> Verdict {
        let (snapshot, alarms) =
            tokio::join!(self.trends.snapshot(), self.alarms.list_for_verdict());
        self.evaluate(snapshot.as_deref(), &alarms)
    }

    /// Returns only the state. This is cheaper than [`Self::current`], because the state does not
    /// depend on what other machines' alarms are about.
    pub async fn state(&self) -> ClusterHealth {
        self.evaluate(self.trends.snapshot().await.as_deref(), &self.alarms.list())
            .state
    }

    /// Renders the state in Prometheus format, for `/metrics`.
    pub async fn prometheus(&self) -> String {
        let current = self.state().await;
        let states = [
            (ClusterHealth::Ok, "ok"),
            (ClusterHealth::Notice, "notice"),
            (ClusterHealth::Degraded, "degraded"),
            (ClusterHealth::Failing, "failing"),
        ];
        let samples = states.map(|(state, name)| {
            format!(
                "ringfort_verdict{{state=\"{name}\"}} {}\n",
                u8::from(state == current)
            )
        });

        let head = "# HELP ringfort_verdict 1 for the site's state as the overview shows it.\n\
                    # TYPE ringfort_verdict gauge\n";
        head.to_owned() + &samples.concat()
    }

    /// Returns the verdict for a given snapshot and alarms, for a caller that shows those too.
    pub fn evaluate(&self, snapshot: Option<&Snapshot>, alarms: &[Alarm]) -> Verdict {
        let evidence = Evidence {
            counts: snapshot.map(assess_counts),
            uncounted: snapshot
                .iter()
                .flat_map(|it| &it.view.unanswered)
                .map(|it| it.machine.as_str())
                .collect(),
            alarms,
            names: self.control.node_names(),
            crash: snapshot.and_then(|it| it.crash.as_ref()),
            all_drained: self.cluster.is_all_drained(),
            has_left: self.control.check_membership().is_err(),
        };
        Verdict {
            causes: snapshot
                .map(|it| it.view.changes.clone())
                .unwrap_or_default(),
            ..evidence.verdict()
        }
    }
}

impl Assessment {
    fn new(state: ClusterHealth, requests: impl Into<String>) -> Self {
        Self {
            state,
            requests: requests.into(),
            has_failures: false,
            remark: None,
        }
    }
}

impl Evidence<'_> {
    fn verdict(&self) -> Verdict {
        let Assessment {
            mut state,
            requests,
            has_failures,
            remark,
        } = self.assess_requests();
        let mut sentences = vec![requests];

        if let Some(summary) = self.summarize_alarms() {
            state = state.max(if self.has_critical_alarm() {
                ClusterHealth::Failing
            } else {
                ClusterHealth::Degraded
            });
            sentences.push(format!("{summary}."));
        }

        // Beside an alarm, a mere change of traffic would only distract.
        let is_failure = self
            .counts
            .as_ref()
            .is_some_and(|counts| counts.state > ClusterHealth::Notice);
        if let Some(remark) = remark
            && (is_failure || self.alarms.is_empty())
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

    /// Assesses whether requests succeed. Counts lag behind alarms, and lack the requests that had
    /// no valid token or no connection. So they are trusted if they show failures, and otherwise
    /// only if no other evidence contradicts them.
    fn assess_requests(&self) -> Assessment {
        let has_alarm = |code| self.alarms.iter().any(|alarm| alarm.code == code);
        let unknown = || {
            Assessment::new(
                ClusterHealth::Notice,
                "Whether requests succeed is not known yet.",
            )
        };
        let counted = self.counts.clone().unwrap_or_else(unknown);
        let overridden = |state: ClusterHealth, text: &str| Assessment {
            state: state.max(counted.state),
            requests: text.to_owned(),
            ..counted.clone()
        };

        if self.has_left {
            overridden(
                ClusterHealth::Failing,
                "Requests to this machine fail, because it is no longer a member of the cluster.",
            )
        } else if counted.state == ClusterHealth::Failing {
            counted
        } else if has_alarm(Code::NoQuorum) {
            overridden(
                ClusterHealth::Failing,
                "Requests fail, because too few machines are up.",
            )
        } else if let Some(machine) = self.uncounted_machine_that_refuses() {
            overridden(
                ClusterHealth::Failing,
                &format!("Requests fail on {machine}, whose counts do not arrive."),
            )
        } else if self.all_drained {
            overridden(
                ClusterHealth::Failing,
                "Requests through a load balancer fail, because every machine that is up is drained.",
            )
        } else if counted.has_failures {
            counted
        } else if has_alarm(Code::AccessRefused) || has_alarm(Code::RequestsRefused) {
            overridden(ClusterHealth::Degraded, "Some requests are refused.")
        } else if has_alarm(Code::AppFailing) || self.has_critical_alarm() {
            overridden(ClusterHealth::Degraded, "Requests may fail.")
        } else if self.uncounted.is_empty() {
            counted
        } else {
            let known = counted.requests.trim_end_matches('.');
            overridden(
                ClusterHealth::Notice,
                &format!(
                    "{known}; the counts of {} are missing.",
                    self.uncounted.join(", ")
                ),
            )
        }
    }

    fn has_critical_alarm(&self) -> bool {
        self.alarms
            .iter()
            .any(|alarm| alarm.severity == Severity::Critical)
    }

    fn uncounted_machine_that_refuses(&self) -> Option<&str> {
        let refusing = self
            .alarms
            .iter()
            .filter(|alarm| alarm.code == Code::RequestsRefused);
        let nodes = refusing.flat_map(|alarm| alarm.node.iter().chain(&alarm.also_on));
        nodes
            .filter_map(|node| self.names.get(node))
            .map(String::as_str)
            .find(|name| self.uncounted.contains(name))
    }

    /// Summarizes the alarms that do not follow from another one. Returns `None` if there are none.
    fn summarize_alarms(&self) -> Option<String> {
        let summarize = |alarm: &Alarm| {
            let name = |node| {
                self.names
                    .get(&node)
                    .cloned()
                    .unwrap_or_else(|| format!("machine {node}"))
            };

            // An alarm that is raised on several machines names none of them.
            let machine = if alarm.also_on.is_empty() {
                alarm.node.map(name)
            } else {
                None
            };
            alarm.code.summary(machine.as_deref())
        };

        let root_alarms = Vec::from_iter(
            self.alarms
                .iter()
                .filter(|alarm| alarm.follows_from.is_none()),
        );
        Some(match root_alarms.as_slice() {
            [] => return None,
            [one] => summarize(one),
            [one, other] if summarize(one) != summarize(other) => {
                format!("{}. {}", summarize(one), summarize(other))
            }
            several => format!("{} things need attention", several.len()),
        })
    }
}

fn assess_counts(Snapshot { view, traffic, .. }: &Snapshot) -> Assessment {
    let minute = traffic.total(&Series::is_request, MINUTE_S);
    let step = traffic.total(&Series::is_request, STEP_S);
    let is_sudden = step.failures >= SUDDEN_FAILURES_MIN && step.failed_share() >= 0.1;
    let is_notable = step.failures > 0.0
        && minute.failures >= NOTABLE_FAILURES_MIN
        && minute.failed_share() >= NOTABLE_SHARE_MIN;
    // These failures are too few for a notice, but are still mentioned, as at a quiet site.
    let has_few_failures = minute.failures > 1.0 && minute.failed_share() >= NOTABLE_SHARE_MIN;
    let share = format!(
        "{:.0} of {:.0} in the last minute ({})",
        minute.failures,
        minute.calls,
        minute.failed_percent()
    );

    let worst = view.changes.iter().rev().max_by_key(|change| change.impact);
    let impact = if is_sudden {
        Some(Impact::RequestsFail)
    } else {
        worst.map(|change| change.impact)
    };
    let failing = |state, text: &str| Assessment {
        has_failures: true,
        ..Assessment::new(state, text)
    };
    let requests = match impact {
        Some(Impact::RequestsFail) if minute.failures > 0.0 => {
            failing(ClusterHealth::Failing, &format!("Requests fail: {share}."))
        }
        Some(Impact::RequestsFail) => failing(
            ClusterHealth::Failing,
            "Requests have failed in the last minutes.",
        ),
        Some(Impact::RequestsSlow) => failing(ClusterHealth::Degraded, "Requests are slow."),
        _ if is_notable => failing(
            ClusterHealth::Notice,
            &format!("Some requests fail: {share}."),
        ),
        Some(Impact::ClientRefused) => failing(
            ClusterHealth::Notice,
            "Some requests of a client are refused.",
        ),
        _ if has_few_failures => failing(
            ClusterHealth::Ok,
            &format!("Some requests failed: {share}."),
        ),
        _ if minute.calls > 0.0 => Assessment::new(ClusterHealth::Ok, "Requests succeed."),
        _ => Assessment::new(
            ClusterHealth::Ok,
            "No request was counted in the last minute.",
        ),
    };

    // The handler may survive the failure of a server or a bucket, and then no job or timer is
    // involved.
    let is_background_work = worst.is_some_and(|change| {
        !(change.series.kind == SERVER || change.series.is_nested()) || !change.effects.is_empty()
    });
    let is_flood = view.changes.iter().all(|change| change.change == "floods");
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
        Some(Impact::Changed) if is_flood => (
            ClusterHealth::Notice,
            "Many requests find nothing or conflict.",
        ),
        Some(Impact::Changed) => (ClusterHealth::Notice, "Traffic has changed."),
        Some(Impact::RequestsFail | Impact::RequestsSlow | Impact::ClientRefused) | None => {
            return requests;
        }
    };
    Assessment {
        state: state.max(requests.state),
        remark: Some(remark),
        ..requests
    }
}
