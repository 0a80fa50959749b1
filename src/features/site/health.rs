//! The health of the link: the status that nodes share, and its view, alarms, metrics and part of a
//! bundle.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::MutexGuard;
use serde_json::json;

use super::SiteService;
use super::line::TEXT_CHARS_MAX;
use super::view::LinkState;
use super::view::{Backlog, LinkView, OpenInvite, SiteView};
use crate::sinks::view::SinkView;
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_base::units;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::change_log::sink::SITE;
use ringfort_proto::message::Notice;
use ringfort_proto::site::exchange::{Compared, News, Report};
use ringfort_proto::site::{Link, Terms};
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// The other site counts as silent after this time. It reports every second.
const SILENT_AFTER: Duration = Duration::from_secs(8);
/// How long a comparison request is remembered. A waiting caller renews it sooner.
const COMPARISON_REQUEST_TTL: Duration = Duration::from_secs(3);

const OBJECTS_WARNING: &str = "each site has its own objects, so an id that is called at both can put the same key \
    into a linked bucket twice, and one value is lost; call each id at one site only, or put the site's name into its keys";

/// What this node knows of the link. Times are by the steady clock.
#[derive(Default)]
pub(super) struct Contact {
    /// The `since_ms` of the link that this state describes.
    link: Option<u64>,
    /// When the link last worked, or when this node learned of it.
    last_ok_at: SteadyTime,
    last_report: Option<(SteadyTime, Report)>,
    error: Option<(SteadyTime, String)>,
    is_failing: bool,
    /// The comparisons that clients of this site wait for, by request id.
    comparisons: BTreeMap<u64, ComparisonRequest>,
}

#[derive(Default)]
struct ComparisonRequest {
    at: SteadyTime,
    result: Option<Result<Vec<Compared>, String>>,
}

impl Contact {
    fn is_silent(&self) -> bool {
        self.last_report
            .as_ref()
            .map_or(self.last_ok_at, |(at, _)| *at)
            .elapsed()
            > SILENT_AFTER
    }

    /// Returns why the link does not work now, or `None` if it works.
    fn failure(&self) -> Option<String> {
        if self.is_failing
            && let Some((_, error)) = &self.error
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

    fn failing_ms(&self) -> u64 {
        self.failure()
            .map_or(0, |_| time::millis(self.last_ok_at.elapsed()))
    }
}

fn wall_time(at: SteadyTime) -> String {
    (WallTime::now() - at.elapsed()).rfc3339()
}

impl SiteService {
    fn contact(&self) -> MutexGuard<'_, Contact> {
        let link = self.control.state().site_link().map(|link| link.since_ms);
        let mut contact = self.contact.lock();
        if contact.link != link || link.is_none() {
            *contact = Contact {
                link,
                last_ok_at: SteadyTime::now(),
                ..Contact::default()
            };
        }

        contact
            .comparisons
            .retain(|_, request| SteadyTime::now() < request.at + COMPARISON_REQUEST_TTL);
        contact
    }

    /// Sends the news to all nodes of this cluster.
    pub(super) fn broadcast(&self, mut news: News) {
        if let News::Contact { theirs, error } = &mut news {
            *error = error
                .take()
                .map(|text| text.chars().take(TEXT_CHARS_MAX).collect());
            if let Some(theirs) = theirs {
                theirs.error = None;
                theirs
                    .oldest
                    .take_if(|text| time::parse_rfc3339(text).is_none());
            }
        }

        let state = self.control.state();
        let notice = Notice::Site(Box::new(news.clone()));
        let others = state
            .members
            .keys()
            .filter(|node| **node != self.cluster.who.node && self.cluster.is_up(**node));

        for node in others {
            self.cluster.send_notice(*node, &notice);
        }

        self.handle_news(news);
    }

    /// Applies news of the link from this node or another one.
    pub fn handle_news(&self, news: News) {
        let mut contact = self.contact();
        let now = SteadyTime::now();
        match news {
            News::Contact { theirs, error } => {
                match &error {
                    Some(error) if !contact.is_failing => {
                        tracing::warn!(error, "the link to the second site fails")
                    }
                    None if contact.is_failing => {
                        tracing::info!("the link to the second site works again")
                    }
                    Some(_) | None => {}
                }

                contact.is_failing = error.is_some();
                contact.last_report = theirs
                    .map(|report| (now, report))
                    .or(contact.last_report.take());
                match error {
                    Some(error) => contact.error = Some((now, error)),
                    None => contact.last_ok_at = now,
                }
            }
            News::CompareRequested(request_id) => {
                contact.comparisons.entry(request_id).or_default().at = now
            }
            News::Granted((request_id, result)) => {
                if let Some(request) = contact.comparisons.get_mut(&request_id) {
                    request.result = Some(result);
                }
            }
        }
    }

    pub(super) fn pending_comparison(&self) -> Option<u64> {
        self.contact()
            .comparisons
            .iter()
            .find(|(_, request)| request.result.is_none())
            .map(|(request_id, _)| *request_id)
    }

    pub(super) fn comparison_result(
        &self,
        request_id: u64,
    ) -> Option<Result<Vec<Compared>, String>> {
        self.contact().comparisons.get(&request_id)?.result.clone()
    }

    pub(super) fn is_silent(&self) -> bool {
        self.contact().is_silent()
    }

    /// The sink of the outgoing changes, or `None` if this site only receives.
    async fn outgoing_sink(&self, terms: &Terms) -> Option<SinkView> {
        if !terms.direction.sends() {
            return None;
        }
        self.sinks.view(SITE, false).await.ok()
    }

    pub(super) async fn report(&self, terms: &Terms) -> Report {
        let Some(sink) = self.outgoing_sink(terms).await else {
            return Report::default();
        };

        Report {
            waiting: sink.waiting,
            oldest: sink.oldest,
            ..Report::default()
        }
    }

    pub async fn view(&self) -> SiteView {
        let state = self.control.state();
        let invite = state.open_site_invite(self.cluster.time_ms());
        let invite = invite.map(|invite| OpenInvite {
            buckets: invite.terms.buckets.iter().cloned().collect(),
            direction: invite.terms.direction,
            expires: time::rfc3339(invite.expires_ms),
        });

        let has_objects = state.sections.app.current().is_some()
            && state
                .visible_buckets()
                .any(|(_, bucket)| state.schema(bucket.id).indexes.contains_key(ALARMS_INDEX));
        let warning = has_objects.then(|| OBJECTS_WARNING.to_owned());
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
        let sink = self.outgoing_sink(&link.terms).await;
        let contact = self.contact();
        let is_copying = sink.as_ref().is_some_and(|sink| !sink.copying.is_empty());
        let failure = contact.failure();
        let parked = sink.as_ref().map_or(0, |sink| sink.parked);
        let outgoing = sink.map(|sink| Backlog {
            waiting: sink.waiting,
            oldest: sink.oldest,
        });
        let incoming = match &contact.last_report {
            Some((_, report)) if direction.receives() => Some(Backlog {
                waiting: report.waiting,
                oldest: report.oldest.clone(),
            }),
            _ => None,
        };

        let has_backlog = outgoing
            .iter()
            .chain(&incoming)
            .any(|backlog| backlog.waiting > 0);
        let state = if failure.is_some() {
            LinkState::Failing
        } else if contact.last_report.is_none() {
            LinkState::Connecting
        } else if is_copying {
            LinkState::Copying
        } else if has_backlog {
            LinkState::Sending
        } else {
            LinkState::Idle
        };

        // If the failure is silence, an earlier error would be mistaken for its cause.
        let old_error = if contact.is_failing || failure.is_none() {
            contact.error.as_ref()
        } else {
            None
        };
        LinkView {
            cluster: link.other.to_string(),
            buckets: link.terms.buckets.iter().cloned().collect(),
            direction,
            since: time::rfc3339(link.since_ms),
            addresses: link
                .dial()
                .map(|dial| dial.addresses.clone())
                .unwrap_or_default(),
            state,
            outgoing,
            incoming,
            parked,
            last_contact: contact.last_report.as_ref().map(|(at, _)| wall_time(*at)),
            last_error: failure.or_else(|| old_error.map(|(_, error)| error.clone())),
            last_error_at: old_error.map(|(at, _)| wall_time(*at)),
            clock_skew_ms: contact.skew_ms(),
        }
    }
}

impl Subsystem for SiteService {
    fn gauges(&self) -> Vec<Gauge> {
        let contact = self.contact();
        let gauge = |name, help, value| Gauge { name, help, value };
        let [sent, received] =
            [&self.sent, &self.received].map(|count| count.load(Ordering::Relaxed));
        vec![
            gauge(
                "ringfort_site_linked",
                "1 if the cluster has a second site.",
                u64::from(contact.link.is_some()),
            ),
            gauge(
                "ringfort_site_failing_seconds",
                "How long the link has failed.",
                contact.failing_ms() / 1000,
            ),
            gauge(
                "ringfort_site_clock_skew_seconds",
                "How far the sites' clocks differ.",
                contact.skew_ms() / 1000,
            ),
            gauge(
                "ringfort_site_keys_sent_total",
                "Keys that this machine sent to the second site.",
                sent,
            ),
            gauge(
                "ringfort_site_keys_received_total",
                "Keys that this machine stored from the second site.",
                received,
            ),
        ]
    }

    /// The alarms quote no error, because an error may name an address and alarms go into bundles.
    fn findings(&self) -> Vec<Finding> {
        let Some(behind_ms) = self
            .control
            .state()
            .site_link()
            .map(|link| link.terms.behind_ms)
        else {
            return Vec::new();
        };

        let contact = self.contact();
        let failing = (contact.failing_ms() > behind_ms).then(|| {
            let cause =
                format!("The link to the second site has failed for more than {}.", units::short_duration(behind_ms));
            let to_do =
                "See why with `ringfort site show`. If the other site is gone for good, run `ringfort site rm`.";
            Finding::new(Code::SiteFailing, Subject::Cluster, cause, to_do.to_owned())
        });

        let skewed = (contact.skew_ms() > time::millis(CLOCK_SKEW_MAX)).then(|| {
            let cause = format!(
                "The clocks of the two sites differ by {} s.",
                contact.skew_ms() / 1000
            );
            Finding::new(
                Code::SiteClockSkew,
                Subject::Cluster,
                cause,
                "Set the clocks of both sites, by NTP if you can.".to_owned(),
            )
        });
        failing.into_iter().chain(skewed).collect()
    }

    /// The bundle omits addresses, and errors that may name them.
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("site", async {
            let backlog = |backlog: Option<Backlog>| {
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
                    "outgoing": backlog(link.outgoing),
                    "incoming": backlog(link.incoming),
                    "clock_skew_ms": link.clock_skew_ms,
                })
            });
            json!({ "link": link })
        }))
    }
}
