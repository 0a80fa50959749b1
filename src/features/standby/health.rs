//! Reports the state of the pair: to the API, as metrics and as alarms.

use std::time::Duration;

use serde_json::json;

use super::StandbyService;
use super::view::{SiteRole, StandbyView};
use ringfort_base::{time, units};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::standby::{self, Role};
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// A standby that is further behind raises an alarm.
const LAG_MAX: Duration = Duration::from_mins(2);
/// A merge that fails for a shorter time, as while a machine restarts, does not prevent a takeover.
const MERGE_RETRY_TIME: Duration = Duration::from_secs(30);

impl StandbyService {
    /// The state of the pair, with the last error of any machine.
    pub async fn view(&self) -> StandbyView {
        self.control.catch_up_if_possible().await;
        let mut view = self.local_view();
        if view.role != SiteRole::Unpaired {
            let query =
                self.cluster
                    .query_all(DiagnosisQuery::StandbyError, DIAGNOSIS_TIMEOUT, async {
                        self.last_error()
                    });
            view.error = query.await.0.into_iter().flatten().next();
        }

        let state = self.control.state();
        if state
            .sections
            .standby
            .primary()
            .is_some_and(|it| it.cursor.is_none())
        {
            view.error = Some(standby::ABANDONED_TEXT.to_owned());
        }

        // A takeover must first finish the merge that keeps failing.
        if view.error.is_some()
            && view.behind_ms > Some(time::millis(MERGE_RETRY_TIME))
            && state
                .sections
                .standby
                .follower()
                .is_some_and(|it| it.unmerged.is_some())
        {
            (view.followed_until, view.behind_ms) = (None, None);
        }
        view
    }

    pub fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    /// The state of the pair, as far as this node knows it, and without any error.
    pub fn local_view(&self) -> StandbyView {
        let state = self.control.state();
        let standby = &state.sections.standby;
        let (role, followed_until_ms, takeover) = match standby.role() {
            None => (SiteRole::Unpaired, None, None),
            Some(Role::Primary(primary)) => {
                let role = if primary.switch_id.is_some() {
                    SiteRole::Switching
                } else if self.control.is_term_confirmed() {
                    SiteRole::Primary
                } else {
                    SiteRole::Waiting
                };
                let moment_ms = primary.cursor.as_ref().and(primary.report.moment_ms);
                (role, moment_ms, primary.takeover.as_ref())
            }
            Some(Role::Former(former)) if former.is_rejoining => {
                (SiteRole::Rejoining, None, Some(&former.takeover))
            }
            Some(Role::Former(former)) => (SiteRole::Former, None, Some(&former.takeover)),
            Some(Role::Standby(follower)) => (SiteRole::Standby, follower.moment_ms, None),
        };

        let obstacles = match standby.role() {
            Some(Role::Primary(primary)) => &primary.report.obstacles[..],
            Some(Role::Standby(follower)) => &follower.obstacles,
            Some(Role::Former(_)) | None => &[],
        };
        let pair = standby.pair.as_ref();
        let now_ms = self.cluster.latest_time_ms();
        let invite_expires_ms = standby.invite.as_ref().map(|invite| invite.expires_ms);
        StandbyView {
            role,
            invite_expires: invite_expires_ms
                .filter(|expires_ms| pair.is_none() && now_ms < *expires_ms)
                .map(time::rfc3339),
            other_cluster: pair.map(|pair| pair.remote_cluster.to_string()),
            other_addresses: pair.map_or_default(|pair| pair.remote.addresses.clone()),
            term: pair.map_or(0, |pair| pair.term),
            followed_until: followed_until_ms.map(time::rfc3339),
            behind_ms: followed_until_ms.map(|until_ms| now_ms.saturating_sub(until_ms)),
            obstacles: obstacles.iter().map(ToString::to_string).collect(),
            taken_over_at: takeover.map(|takeover| time::rfc3339(takeover.moment_ms)),
            unsent_keys: standby.unsent_writes().map(|it| it.visible_key_count).sum(),
            error: None,
        }
    }
}

/// Why a loss of the primary would cost more than it should, with the remedy.
fn lag_problem(view: &StandbyView) -> Option<(String, &'static str)> {
    let see_why = "See why with `ringfort standby` on both sites.";
    match (&view.role, view.behind_ms) {
        (SiteRole::Unpaired, _) => None,
        (SiteRole::Waiting, _) => Some((
            "This site is closed, because it has restarted and cannot reach its standby."
                .to_owned(),
            "Make sure that the standby has not taken over, and run `ringfort standby continue`.",
        )),
        (SiteRole::Switching, _) => Some((
            "This site has closed for a switch that has not finished.".to_owned(),
            "Run `ringfort standby switch` on the standby again, or `ringfort standby continue` here.",
        )),
        (SiteRole::Former, _) => Some((
            "The standby has taken over, and this site does not follow it.".to_owned(),
            "Run `ringfort standby rejoin`.",
        )),
        (_, None) => Some(("The standby could not take over now.".to_owned(), see_why)),
        (_, Some(behind_ms)) if behind_ms > time::millis(LAG_MAX) => Some((
            format!(
                "The standby is more than {} behind.",
                units::exact_duration(time::millis(LAG_MAX))
            ),
            see_why,
        )),
        (_, Some(_)) if !view.obstacles.is_empty() => Some((
            "Not everything would work on the standby after a takeover.".to_owned(),
            "See what with `ringfort standby`.",
        )),
        (_, Some(_)) => None,
    }
}

impl Subsystem for StandbyService {
    fn gauges(&self) -> Vec<Gauge> {
        let view = self.local_view();
        let gauge = |name, help, value| Gauge { name, help, value };
        vec![
            gauge(
                "ringfort_standby_ready",
                "1 if a standby could take over.",
                u64::from(view.behind_ms.is_some()),
            ),
            gauge(
                "ringfort_standby_behind_seconds",
                "How far that standby is behind the primary.",
                view.behind_ms.unwrap_or(0) / 1000,
            ),
            gauge(
                "ringfort_standby_unsent_keys",
                "Keys of a former primary that the new one never received.",
                view.unsent_keys,
            ),
        ]
    }

    fn findings(&self) -> Vec<Finding> {
        let view = self.local_view();
        let mut findings = Vec::new();
        if let Some((cause, remedy)) = lag_problem(&view) {
            findings.push(Finding::new(
                Code::StandbyBehind,
                Subject::Cluster,
                cause,
                remedy.to_owned(),
            ));
        }

        if view.unsent_keys > 0 {
            let keys = units::plural(view.unsent_keys, "key", "keys");
            let cause = format!("This site changed {keys} that the new primary never received.");
            let remedy =
                "Export them with `ringfort standby unsent`, and then drop them with `--drop`.";
            findings.push(Finding::new(
                Code::UnsentWrites,
                Subject::Cluster,
                cause,
                remedy.to_owned(),
            ));
        }
        findings
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        let view = self.local_view();
        let document = json!({
            "state": view.role,
            "term": view.term,
            "lag_ms": view.behind_ms,
            "obstacles": view.obstacles.len(),
            "unsent_keys": view.unsent_keys,
            "failed": self.last_error().is_some(),
        });
        view.other_cluster
            .map(|_| BundlePart::new("standby", std::future::ready(document)))
    }
}
