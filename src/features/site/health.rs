//! The health of the link to the second site, a cluster with which this one replicates buckets. The
//! nodes of this cluster broadcast the link's status to each other. This module tracks that status,
//! and derives the API view, alarms, metrics and support bundle section from it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::MutexGuard;
use serde_json::json;

use super::SiteService;
use super::view::LinkState;
use super::view::{Backlog, LinkView, OpenInvite, SiteView};
use crate::dialer::ERROR_CHARS_MAX;
use crate::sinks::view::SinkView;
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_base::{tasks, units};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::change_log::sink::SITE_SINK_NAME;
use ringfort_proto::message::Notice;
use ringfort_proto::site::exchange::{BucketDiff, SiteBroadcast, SiteStatusReport};
use ringfort_proto::site::{Link, LinkTerms};
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker::Worker;

/// The other site counts as silent after this long without a status report. A report is expected
/// every second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a comparison request stays valid. The node that waits for the result keeps renewing its
/// request.
const COMPARISON_REQUEST_TTL: Duration = Duration::from_secs(3);

const APP_OBJECTS_WARNING: &str = "each site has its own objects, so an id that is called at both can put the same key \
    into a linked bucket twice, and one value is lost; call each id at one site only, or put the site's name into its keys";

/// This node's knowledge of the link's status.
#[derive(Default)]
pub(super) struct LinkStatus {
    /// The Unix time at which the link was created. A different time means a new link, and resets
    /// this status.
    linked_at_ms: Option<u64>,
    /// When the link last worked. Initially, when this node learned of the link.
    last_ok_at: MonotonicTime,
    last_report: Option<(MonotonicTime, SiteStatusReport)>,
    last_error: Option<(MonotonicTime, String)>,
    is_failing: bool,
    /// Requests from this site's clients to compare the data of both sites, by request id.
    comparison_requests: BTreeMap<u64, ComparisonRequest>,
}

#[derive(Default)]
struct ComparisonRequest {
    renewed_at: MonotonicTime,
    result: Option<Result<Vec<BucketDiff>, String>>,
}

impl LinkStatus {
    fn is_silent(&self) -> bool {
        self.last_report
            .as_ref()
            .map_or(self.last_ok_at, |(reported_at, _)| *reported_at)
            .elapsed()
            > SILENCE_TIMEOUT
    }

    /// Returns why the link does not work now, or `None` if it works.
    fn failure_reason(&self) -> Option<String> {
        if self.is_failing
            && let Some((_, error)) = &self.last_error
        {
            return Some(error.clone());
        }
        self.is_silent()
            .then(|| "nothing comes from the other site".to_owned())
    }

    fn skew_ms(&self) -> u64 {
        self.last_report
            .as_ref()
            .map_or(0, |(_, report)| report.skew_ms)
    }

    fn failure_duration_ms(&self) -> u64 {
        self.failure_reason()
            .map_or(0, |_| time::millis(self.last_ok_at.elapsed()))
    }
}

fn to_rfc3339(instant: MonotonicTime) -> String {
    (WallTime::now() - instant.elapsed()).rfc3339()
}

impl SiteService {
    fn link_status(&self) -> MutexGuard<'_, LinkStatus> {
        let linked_at_ms = self
            .control
            .state()
            .site_link()
            .map(|link| link.linked_at_ms);
        let mut link_status = self.link_status.lock();
        if link_status.linked_at_ms != linked_at_ms || linked_at_ms.is_none() {
            *link_status = LinkStatus {
                linked_at_ms,
                last_ok_at: MonotonicTime::now(),
                ..LinkStatus::default()
            };
        }

        link_status.comparison_requests.retain(|_, request| {
            MonotonicTime::now() < request.renewed_at + COMPARISON_REQUEST_TTL
        });
        link_status
    }

    /// Sends a status update about the link to all nodes of this cluster, including this one.
    pub(super) fn broadcast(&self, mut update: SiteBroadcast) {
        if let SiteBroadcast::Contact {
            remote_report,
            error,
        } = &mut update
        {
            *error = error
                .take()
                .map(|text| text.chars().take(ERROR_CHARS_MAX).collect());
            if let Some(remote_report) = remote_report {
                remote_report.error = None;
                remote_report
                    .oldest_undelivered_at
                    .take_if(|text| time::parse_rfc3339(text).is_none());
            }
        }

        let state = self.control.state();
        let notice = Notice::Site(Box::new(update.clone()));
        let peers = state
            .members
            .keys()
            .filter(|node| **node != self.cluster.identity.node && self.cluster.is_up(**node));

        for node in peers {
            self.cluster.send_notice(*node, &notice);
        }

        self.handle_broadcast(update);
    }

    /// Applies a status update about the link, from this node or a peer.
    pub fn handle_broadcast(&self, update: SiteBroadcast) {
        let mut link_status = self.link_status();
        let now = MonotonicTime::now();
        match update {
            SiteBroadcast::Contact {
                remote_report,
                error,
            } => {
                if let Some(error) = &error {
                    tasks::record_error(Self::NAME, error.clone());
                }
                match &error {
                    Some(error) if !link_status.is_failing => {
                        tracing::warn!(error, "the link to the second site fails")
                    }
                    None if link_status.is_failing => {
                        tracing::info!("the link to the second site works again")
                    }
                    Some(_) | None => {}
                }

                link_status.is_failing = error.is_some();
                link_status.last_report = remote_report
                    .map(|report| (now, report))
                    .or(link_status.last_report.take());
                match error {
                    Some(error) => link_status.last_error = Some((now, error)),
                    None => link_status.last_ok_at = now,
                }
            }
            SiteBroadcast::CompareRequested(request_id) => {
                link_status
                    .comparison_requests
                    .entry(request_id)
                    .or_default()
                    .renewed_at = now
            }
            SiteBroadcast::ComparisonResult((request_id, result)) => {
                if let Some(request) = link_status.comparison_requests.get_mut(&request_id) {
                    request.result = Some(result);
                }
            }
        }
    }

    pub(super) fn pending_comparison_id(&self) -> Option<u64> {
        self.link_status()
            .comparison_requests
            .iter()
            .find(|(_, request)| request.result.is_none())
            .map(|(request_id, _)| *request_id)
    }

    pub(super) fn comparison_result(
        &self,
        request_id: u64,
    ) -> Option<Result<Vec<BucketDiff>, String>> {
        self.link_status()
            .comparison_requests
            .get(&request_id)?
            .result
            .clone()
    }

    pub(super) fn is_other_site_silent(&self) -> bool {
        self.link_status().is_silent()
    }

    /// Returns the status of the internal sink, which delivers this site's changes to the other
    /// site. Returns `None` if this site only receives, or if the status cannot be read.
    async fn outgoing_sink_view(&self, terms: &LinkTerms) -> Option<SinkView> {
        if !terms.direction.sends() {
            return None;
        }
        self.sinks.view(SITE_SINK_NAME, false).await.ok()
    }

    pub(super) async fn backlog_report(&self, terms: &LinkTerms) -> SiteStatusReport {
        let Some(sink) = self.outgoing_sink_view(terms).await else {
            return SiteStatusReport::default();
        };

        SiteStatusReport {
            undelivered_count: sink.waiting,
            oldest_undelivered_at: sink.oldest,
            ..SiteStatusReport::default()
        }
    }

    pub async fn view(&self) -> SiteView {
        let state = self.control.state();
        let invite = state.valid_site_invite(self.cluster.earliest_time_ms());
        let invite = invite.map(|invite| OpenInvite {
            buckets: invite.terms.buckets.iter().cloned().collect(),
            direction: invite.terms.direction,
            expires: time::rfc3339(invite.expires_ms),
        });

        let has_app_objects = state.sections.app.active_version().is_some()
            && state
                .visible_buckets()
                .any(|(_, bucket)| state.schema(bucket.id).indexes.contains_key(ALARMS_INDEX));
        let warning = has_app_objects.then(|| APP_OBJECTS_WARNING.to_owned());
        let link = match state.site_link() {
            Some(link) => Some(self.link_view(link).await),
            None => None,
        };
        SiteView {
            link,
            invite,
            warning,
        }
    }

    async fn link_view(&self, link: &Link) -> LinkView {
        let direction = link.terms.direction;
        let sink = self.outgoing_sink_view(&link.terms).await;
        let link_status = self.link_status();
        let is_copying = sink.as_ref().is_some_and(|sink| !sink.copying.is_empty());
        let failure_reason = link_status.failure_reason();
        let parked = sink.as_ref().map_or(0, |sink| sink.parked);
        let outgoing = sink.map(|sink| Backlog {
            waiting: sink.waiting,
            oldest: sink.oldest,
        });
        let incoming = match &link_status.last_report {
            Some((_, report)) if direction.receives() => Some(Backlog {
                waiting: report.undelivered_count,
                oldest: report.oldest_undelivered_at.clone(),
            }),
            _ => None,
        };

        let has_backlog = outgoing
            .iter()
            .chain(&incoming)
            .any(|backlog| backlog.waiting > 0);
        let state = if failure_reason.is_some() {
            LinkState::Failing
        } else if link_status.last_report.is_none() {
            LinkState::Connecting
        } else if is_copying {
            LinkState::Copying
        } else if has_backlog {
            LinkState::Sending
        } else {
            LinkState::Idle
        };

        // If the link fails only because no status reports arrive, hide any earlier error. An
        // operator would otherwise mistake it for the cause.
        let shown_error = if link_status.is_failing || failure_reason.is_none() {
            link_status.last_error.as_ref()
        } else {
            None
        };
        LinkView {
            cluster: link.remote_cluster.to_string(),
            buckets: link.terms.buckets.iter().cloned().collect(),
            direction,
            since: time::rfc3339(link.linked_at_ms),
            addresses: link
                .dial_config()
                .map(|dial| dial.addresses.clone())
                .unwrap_or_default(),
            state,
            outgoing,
            incoming,
            parked,
            last_contact: link_status
                .last_report
                .as_ref()
                .map(|(reported_at, _)| to_rfc3339(*reported_at)),
            last_error: failure_reason.or_else(|| shown_error.map(|(_, error)| error.clone())),
            last_error_at: shown_error.map(|(failed_at, _)| to_rfc3339(*failed_at)),
            clock_skew_ms: link_status.skew_ms(),
        }
    }
}

impl Subsystem for SiteService {
    fn gauges(&self) -> Vec<Gauge> {
        let link_status = self.link_status();
        let gauge = |name, help, value| Gauge { name, help, value };
        let [sent_count, received_count] = [&self.sent_object_count, &self.received_object_count]
            .map(|count| count.load(Ordering::Relaxed));
        vec![
            gauge(
                "ringfort_site_linked",
                "1 if the cluster has a second site.",
                u64::from(link_status.linked_at_ms.is_some()),
            ),
            gauge(
                "ringfort_site_failing_seconds",
                "How long the link has failed.",
                link_status.failure_duration_ms() / 1000,
            ),
            gauge(
                "ringfort_site_clock_skew_seconds",
                "How far the sites' clocks differ.",
                link_status.skew_ms() / 1000,
            ),
            gauge(
                "ringfort_site_keys_sent_total",
                "Keys that this machine sent to the second site.",
                sent_count,
            ),
            gauge(
                "ringfort_site_keys_received_total",
                "Keys that this machine stored from the second site.",
                received_count,
            ),
        ]
    }

    /// The alarms do not quote errors. An error may contain a network address, and alarms are
    /// included in support bundles.
    fn findings(&self) -> Vec<Finding> {
        let Some(lag_alarm_ms) = self
            .control
            .state()
            .site_link()
            .map(|link| link.terms.lag_alarm_ms)
        else {
            return Vec::new();
        };

        let link_status = self.link_status();
        let failing_finding = (link_status.failure_duration_ms() > lag_alarm_ms).then(|| {
            let cause =
                format!("The link to the second site has failed for more than {}.", units::exact_duration(lag_alarm_ms));
            let remedy =
                "See why with `ringfort site show`. If the other site is gone for good, run `ringfort site rm`.";
            Finding::new(Code::SiteFailing, Subject::Cluster, cause, remedy.to_owned())
        });

        let skew_finding = (link_status.skew_ms() > time::millis(CLOCK_SKEW_MAX)).then(|| {
            let cause = format!(
                "The clocks of the two sites differ by {} s.",
                link_status.skew_ms() / 1000
            );
            Finding::new(
                Code::SiteClockSkew,
                Subject::Cluster,
                cause,
                "Set the clocks of both sites, by NTP if you can.".to_owned(),
            )
        });
        failing_finding.into_iter().chain(skew_finding).collect()
    }

    /// The support bundle omits network addresses. It also omits errors, which may contain
    /// addresses.
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("site", async {
            let backlog_to_json = |backlog: Option<Backlog>| {
                backlog
                    .map(|backlog| json!({ "waiting": backlog.waiting, "since": backlog.oldest }))
            };
            let link = self.view().await.link.map(|link| {
                json!({
                    "state": link.state,
                    "kind": link.direction,
                    "count": link.buckets.len(),
                    "since": link.since,
                    "heard": link.last_contact,
                    "failed_at": link.last_error_at,
                    "outgoing": backlog_to_json(link.outgoing),
                    "incoming": backlog_to_json(link.incoming),
                    "clock_skew_ms": link.clock_skew_ms,
                })
            });
            json!({ "link": link })
        }))
    }
}
