//! Decides whether the site works. What callers get comes first, and alarms second. The overview and `ringfort status`
//! both show this verdict.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::trends::snapshot::Snapshot;
use crate::trends::view::{Impact, LastingChange};
use ringfort_base::id::NodeId;
use ringfort_observe::alarm::Alarm;
use ringfort_observe::outcomes::history::STEP_S;
use ringfort_observe::outcomes::{SERVER, Series};
use ringfort_proto::diagnostics::alarm_code::{Code, Severity};

const MINUTE_S: u64 = 60;
/// This many failures in the latest step decide the verdict before their cause is known, if they are a tenth of all
/// requests.
const SUDDEN_FAILURES_MIN: f64 = 10.0;
/// This many in a minute are mentioned, if they are a hundredth of all requests and have not stopped.
const NOTABLE_FAILURES_MIN: f64 = 5.0;
const NOTABLE_SHARE_MIN: f64 = 0.01;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "VerdictState")]
pub enum State {
    Ok,
    Notice,
    Degraded,
    Failing,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SiteVerdict")]
pub struct Verdict {
    /// `failing`: requests fail, or an alarm is critical. `degraded`: requests are slow, background work fails, or
    /// there is another alarm. `notice`: a few requests fail, or traffic has changed or is unknown.
    pub state: State,
    pub text: String,
    /// What fails, is slow or has changed, with failures first.
    pub causes: Vec<LastingChange>,
}

impl Verdict {
    /// `snapshot` is `None` if the outcomes could not be collected in time.
    #[must_use]
    pub fn of(snapshot: Option<&Snapshot>, alarms: &[Alarm], names: &BTreeMap<NodeId, String>) -> Self {
        let unknown = || (State::Notice, "The results of requests are not known yet.".to_owned());
        let (state, requests) = snapshot.map_or_else(unknown, judge_requests);
        let causes = snapshot.map(|it| it.view.changes.clone()).unwrap_or_default();

        let roots = Vec::from_iter(alarms.iter().filter(|alarm| alarm.follows_from.is_none()));
        let summarize = |alarm: &Alarm| {
            let name = |node| names.get(&node).cloned().unwrap_or_else(|| format!("machine {node}"));
            alarm.code.summary(alarm.node.filter(|_| alarm.also_on.is_empty()).map(name).as_deref())
        };
        let summary = match roots.as_slice() {
            [] if state == State::Ok && !snapshot.is_some_and(has_recent_failures) => {
                return Self { state, text: "All is well.".to_owned(), causes };
            }
            [] => return Self { state, text: requests, causes },
            [one] => summarize(one),
            [one, other] if summarize(one) != summarize(other) => format!("{}. {}", summarize(one), summarize(other)),
            several => format!("{} things need attention", several.len()),
        };

        // Counts lag behind alarms, and lack the requests that had no valid token or no connection.
        let is_critical = alarms.iter().any(|alarm| alarm.severity == Severity::Critical);
        let may_harm = |it: &Alarm| matches!(it.code, Code::AccessRefused | Code::RequestsRefused | Code::AppFailing);
        let text = match state {
            State::Failing | State::Degraded => format!("{requests} {summary}."),
            State::Ok | State::Notice if is_critical => format!("{summary}. Act now."),
            State::Ok | State::Notice if alarms.iter().any(may_harm) => format!("{summary}."),
            State::Ok | State::Notice => format!("{summary}. {requests}"),
        };
        Self { state: state.max(if is_critical { State::Failing } else { State::Degraded }), text, causes }
    }
}

/// Whether requests have failed, although too few for a notice, as at a quiet site.
fn has_recent_failures(snapshot: &Snapshot) -> bool {
    let minute = snapshot.traffic.total(&Series::is_request, MINUTE_S);
    minute.failures > 1.0 && minute.failed_share() >= NOTABLE_SHARE_MIN
}

fn judge_requests(Snapshot { view, traffic, .. }: &Snapshot) -> (State, String) {
    let minute = traffic.total(&Series::is_request, MINUTE_S);
    let step = traffic.total(&Series::is_request, STEP_S);
    let is_sudden = step.failures >= SUDDEN_FAILURES_MIN && step.failed_share() >= 0.1;
    let is_notable =
        step.failures > 0.0 && minute.failures >= NOTABLE_FAILURES_MIN && minute.failed_share() >= NOTABLE_SHARE_MIN;
    let is_flood = view.changes.iter().all(|it| it.change == "floods");
    let share =
        format!("{:.0} of {:.0} in the last minute ({})", minute.failures, minute.calls, minute.failed_percent());

    let worst = view.changes.iter().rev().max_by_key(|change| change.impact);
    let impact = worst.map(|change| change.impact);
    // The handler may survive the failure of a server or a bucket, and then no job or timer is involved.
    let is_of_background =
        worst.is_some_and(|it| !(it.series.kind == SERVER || it.series.is_nested()) || !it.effects.is_empty());

    let (state, text) = match if is_sudden { Some(Impact::RequestsFail) } else { impact } {
        Some(Impact::RequestsFail) if minute.failures > 0.0 => (State::Failing, &*format!("Requests fail: {share}.")),
        Some(Impact::RequestsFail) => (State::Failing, "Requests have failed in the last minutes."),
        Some(Impact::RequestsSlow) => (State::Degraded, "Requests are slow."),
        Some(Impact::WorkFails) if is_of_background => (State::Degraded, "Background work fails."),
        Some(Impact::WorkSlow) if is_of_background => (State::Degraded, "Background work is slow."),
        Some(Impact::WorkFails) => (State::Degraded, "Calls that the app makes fail."),
        Some(Impact::WorkSlow) => (State::Degraded, "Calls that the app makes are slow."),
        _ if is_notable => (State::Notice, &*format!("Some requests fail: {share}.")),
        Some(Impact::ClientRefused) => (State::Notice, "Some requests of a client are refused."),
        Some(Impact::Changed) if is_flood => (State::Notice, "Requests are served, but many find nothing or conflict."),
        Some(Impact::Changed) => (State::Notice, "Traffic has changed."),
        None if minute.failures > 0.0 => (State::Ok, &*format!("Some requests failed: {share}.")),
        None if minute.calls > 0.0 => (State::Ok, "Requests succeed."),
        None => (State::Ok, "No request was counted in the last minute."),
    };
    (state, text.to_owned())
}
