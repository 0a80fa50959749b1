//! Reports the backlog of sinks in API views, alarms, metrics and the support bundle. A sink
//! delivers the changes of buckets from a change log to an external receiver. Its *backlog* is the
//! set of undelivered changes. A *parked* change is set aside until an operator retries or drops
//! it. One internal sink replicates to the *second site*, which is a linked cluster.

use std::sync::atomic::Ordering;

use serde_json::json;

use super::view::SinkState;
use super::view::SinkView;
use super::{SinkService, feeds_of, user_sinks};
use ringfort_base::id::NodeId;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_observe::outcomes::{Measure, Series, SeriesKind, SeriesResult};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::change_log::entry::HOUR_MS;
use ringfort_proto::change_log::request::{NodeSinkStatus, SinkBacklog, SinkRequest, SinkResponse};
use ringfort_proto::change_log::sink::{Document, SITE_SINK_NAME, Sink};
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// The minimum age of a backlog for a forecast of when the log will be full. A younger backlog
/// provides too little data on the log's growth. If the sink's `lag_alarm_ms` is lower, that value
/// applies instead.
const FORECAST_AFTER_MS: u64 = 10_000;
/// An alarm is raised if a write to a strongly consistent bucket takes longer than this to reach
/// the change log.
const LOGGING_DELAY_ALARM_MS: u64 = 60_000;

fn describe_sink(sink_name: &str) -> String {
    if sink_name == SITE_SINK_NAME {
        "the second site".to_owned()
    } else {
        format!("sink `{sink_name}`")
    }
}

fn status_command_for(sink_name: &str) -> String {
    if sink_name == SITE_SINK_NAME {
        "ringfort site show".to_owned()
    } else {
        format!("ringfort sink show {sink_name}")
    }
}

fn format_time_left(hours: u64) -> String {
    match hours / 24 {
        0 => format!("0 days ({hours} h)"),
        1 => "1 day".to_owned(),
        days @ ..1000 => format!("{days} days"),
        _ => "more than 1000 days".to_owned(),
    }
}

fn parked_finding(backlog: &SinkBacklog, subject: Subject) -> Finding {
    let command = if backlog.sink == SITE_SINK_NAME {
        status_command_for(SITE_SINK_NAME)
    } else {
        format!("ringfort sink parked {}", backlog.sink)
    };
    let remedy =
        format!("See them with `{command}`. Correct the receiver and retry them, or drop them.");
    let cause = format!(
        "Changes for {} are parked: the receiver rejected them, or an operator set them aside.",
        describe_sink(&backlog.sink)
    );

    Finding::new(Code::SinkParked, subject, cause, remedy)
        .with_resources([ResourceKind::Sink.named(&backlog.sink)])
}

fn log_full_finding(
    largest_backlog: &SinkBacklog,
    log_bytes_max: u64,
    subject: Subject,
) -> Finding {
    let cause = format!(
        "The change logs have reached their limit of {} KiB; most changes wait for {}.",
        log_bytes_max / 1024,
        describe_sink(&largest_backlog.sink)
    );
    Finding::new(
        Code::LogFull,
        subject,
        cause,
        "Let the receiver catch up, raise `log_bytes_max`, or remove the sink.",
    )
    .with_resources([ResourceKind::Sink.named(&largest_backlog.sink)])
}

impl SinkService {
    /// Counts each sink's backlog in the partitions whose changes this node delivers.
    pub(super) fn count_backlog(&self) -> NodeSinkStatus {
        let state = self.control.state();
        let log_bytes_max = self.log_bytes_max();
        let wall_ms = WallTime::now().as_millis();
        let members_up = self.last_seen_members_up.lock().clone();
        let mut status = NodeSinkStatus {
            log_bytes: self.lock_backlog().bytes_by_log().values().sum(),
            log_bytes_max,
            backlogs: Vec::new(),
            members_up,
        };

        let free_bytes = self.disk.health().space.map_or(u64::MAX, |space| {
            space.free_bytes.saturating_sub(self.disk.reserve_bytes())
        });
        let log_headroom_bytes = log_bytes_max
            .saturating_sub(status.log_bytes)
            .min(free_bytes);

        for (name, sink) in &state.sections.sinks.by_name {
            let mut backlog = SinkBacklog {
                sink: name.clone(),
                last_error: self.last_errors.lock().get(name).cloned(),
                ..SinkBacklog::default()
            };

            let mut oldest_entry_candidates = Vec::new();
            for bucket_feed in feeds_of(&state, sink) {
                let feed_counts = self
                    .lock_backlog()
                    .feed_counts(bucket_feed.id, bucket_feed.log_id);
                backlog.waiting_count += feed_counts.waiting_count;
                backlog.parked_count += feed_counts.parked_count;
                oldest_entry_candidates.extend(feed_counts.oldest_candidates);
            }

            backlog.oldest_waiting_ms = oldest_entry_candidates
                .into_iter()
                .filter_map(|id| Some(self.read_entry(id).ok()??.logged_ms))
                .min();
            let backlog_since_ms = backlog.oldest_waiting_ms.filter(|backlog_since_ms| {
                wall_ms.saturating_sub(*backlog_since_ms)
                    >= FORECAST_AFTER_MS.min(sink.definition.lag_alarm_ms)
            });
            backlog.hours_until_full = backlog_since_ms.map(|backlog_since_ms| {
                let growth_bytes = u128::from(
                    self.lock_backlog()
                        .bytes_since(backlog_since_ms / HOUR_MS)
                        .max(1),
                );
                u64::try_from(
                    u128::from(log_headroom_bytes) * u128::from(wall_ms - backlog_since_ms)
                        / growth_bytes
                        / u128::from(HOUR_MS),
                )
                .unwrap_or(u64::MAX)
            });
            status.backlogs.push(backlog);
        }
        status
    }

    /// Returns the user-defined sinks, sorted by name. Their full URLs are shown only if
    /// `may_define_sinks` is set.
    pub async fn views(&self, may_define_sinks: bool) -> Vec<SinkView> {
        let state = self.control.state();
        let sinks: Vec<_> = user_sinks(&state).collect();
        let responses = if sinks.is_empty() {
            Vec::new()
        } else {
            self.request_all(SinkRequest::Status).await
        };
        sinks
            .into_iter()
            .map(|(name, sink)| self.build_view(name, sink, &responses, may_define_sinks))
            .collect()
    }

    pub async fn view(&self, name: &str, may_define_sinks: bool) -> Result<SinkView, NodeError> {
        // Read the sink's state before its backlog, because a backfill of existing values may be
        // adding to the backlog. In the opposite order, the backfill could finish between the two
        // reads, and the view would show it as finished without counting its last values.
        let (sink, _) = self.find_sink(name).await?;
        Ok(self.build_view(
            name,
            &sink,
            &self.request_all(SinkRequest::Status).await,
            may_define_sinks,
        ))
    }

    fn build_view(
        &self,
        name: &str,
        sink: &Sink,
        responses: &[(NodeId, SinkResponse)],
        may_define_sinks: bool,
    ) -> SinkView {
        let state = self.control.state();
        let mut statuses = Vec::new();
        let mut nodes_with_unreliable_counts = Vec::new();
        for (node, response) in responses {
            let status = if let SinkResponse::Status(status) = response {
                Some(status)
            } else {
                None
            };
            statuses.extend(status);
            if status.is_none_or(|status| {
                !status
                    .members_up
                    .iter()
                    .eq(responses.iter().map(|(node, _)| node))
            }) {
                nodes_with_unreliable_counts
                    .extend(state.member(*node).map(|member| member.name.clone()));
            }
        }

        let backlogs = || {
            statuses
                .iter()
                .flat_map(|status| &status.backlogs)
                .filter(|backlog| backlog.sink == name)
        };
        let copying_buckets = sink
            .feeds
            .iter()
            .filter(|(_, feed)| feed.copy_cursor.is_some())
            .map(|(bucket, _)| bucket.clone());
        let copying_buckets: Vec<_> = copying_buckets.collect();
        let waiting_count: u64 = backlogs().map(|backlog| backlog.waiting_count).sum();
        let last_error = backlogs().find_map(|backlog| backlog.last_error.clone());
        let state_conditions = [
            (sink.paused, SinkState::Paused),
            (last_error.is_some(), SinkState::Failing),
            (!copying_buckets.is_empty(), SinkState::Copying),
            (waiting_count > 0, SinkState::Sending),
        ];

        let fullest_node_status = statuses
            .iter()
            .min_by_key(|status| status.log_bytes_max.saturating_sub(status.log_bytes));
        let document = sink.to_document();
        SinkView {
            name: name.to_owned(),
            definition: if may_define_sinks {
                document
            } else {
                Document {
                    to: sink.definition.public_target(),
                    ..document
                }
            },
            has_secret: sink.secret.is_some(),
            has_authorization: self
                .control
                .state()
                .sections
                .sink_authorizations
                .contains_key(name),
            secret: None,
            state: state_conditions
                .into_iter()
                .find(|(applies, _)| *applies)
                .map_or(SinkState::Idle, |(_, state)| state),
            paused: sink.paused,
            copying: copying_buckets,
            waiting: waiting_count,
            parked: backlogs().map(|backlog| backlog.parked_count).sum(),
            oldest: backlogs()
                .filter_map(|backlog| backlog.oldest_waiting_ms)
                .min()
                .map(time::rfc3339),
            last_error,
            log_bytes: fullest_node_status.map_or(0, |status| status.log_bytes),
            log_bytes_max: fullest_node_status.map_or(0, |status| status.log_bytes_max),
            hours_left: backlogs()
                .filter_map(|backlog| backlog.hours_until_full)
                .min(),
            silent: nodes_with_unreliable_counts,
        }
    }
}

impl Subsystem for SinkService {
    fn monitored_counts(&self) -> Vec<(Series, u64)> {
        let waiting_count_sample = |backlog: &SinkBacklog| {
            (
                Series::new(
                    "changes",
                    (SeriesKind::Sink, &backlog.sink),
                    SeriesResult::Waiting,
                    Measure::Level,
                ),
                backlog.waiting_count,
            )
        };
        self.cached_status
            .lock()
            .backlogs
            .iter()
            .map(waiting_count_sample)
            .collect()
    }

    fn gauges(&self) -> Vec<Gauge> {
        let status = self.cached_status.lock();
        let gauge = |name, help, value| Gauge { name, help, value };
        let sum = |field: fn(&SinkBacklog) -> u64| status.backlogs.iter().map(field).sum();
        let oldest_waiting_ms = status
            .backlogs
            .iter()
            .filter_map(|backlog| backlog.oldest_waiting_ms)
            .min();
        let oldest_age_s = oldest_waiting_ms.map_or(0, |logged_ms| {
            WallTime::from_millis(logged_ms).elapsed().as_secs()
        });
        let [delivered_count, failed_count] =
            [&self.delivered_change_count, &self.failed_request_count]
                .map(|count| count.load(Ordering::Relaxed));
        vec![
            gauge(
                "ringfort_sinks",
                "Sinks of the cluster, with the second site.",
                status.backlogs.len() as u64,
            ),
            gauge(
                "ringfort_sink_waiting",
                "Changes that this machine still has to deliver.",
                sum(|backlog| backlog.waiting_count),
            ),
            gauge(
                "ringfort_sink_parked",
                "Changes of this machine that a receiver rejected.",
                sum(|backlog| backlog.parked_count),
            ),
            gauge(
                "ringfort_sink_oldest_seconds",
                "Age of the oldest waiting change.",
                oldest_age_s,
            ),
            gauge(
                "ringfort_sink_delivered_total",
                "Changes that this machine delivered.",
                delivered_count,
            ),
            gauge(
                "ringfort_sink_failed_requests_total",
                "Requests to receivers that failed.",
                failed_count,
            ),
            gauge(
                "ringfort_sink_leftovers_total",
                "Strong writes that this machine logged for their writer.",
                self.outboxes.logged_version_count(),
            ),
            gauge(
                "ringfort_change_log_bytes",
                "Bytes of the change logs on this machine.",
                status.log_bytes,
            ),
            gauge(
                "ringfort_change_log_bytes_max",
                "Their limit; 0 without a sink.",
                status.log_bytes_max,
            ),
        ]
    }

    /// Each node raises alarms for the partitions whose changes it delivers. A paused sink raises
    /// alarms too, because its log still grows.
    fn findings(&self) -> Vec<Finding> {
        // A standby has a copy of this state, but it is the primary's to report.
        if self.control.state().sections.standby.is_passive() {
            return Vec::new();
        }

        let state = self.control.state();
        let status = self.cached_status.lock().clone();
        let subject = Subject::Node(self.cluster.identity.node);
        let Some(first_backlog) = status.backlogs.first() else {
            return Vec::new();
        };

        let mut findings = Vec::new();
        let wall_ms = WallTime::now().as_millis();
        let is_lagging = |backlog: &&SinkBacklog| {
            let lag_alarm_ms = state
                .sink(&backlog.sink)
                .map_or(u64::MAX, |sink| sink.definition.lag_alarm_ms);
            backlog.hours_until_full.is_some()
                && backlog
                    .oldest_waiting_ms
                    .is_some_and(|since| wall_ms.saturating_sub(since) > lag_alarm_ms)
        };
        let lagging_backlogs: Vec<&SinkBacklog> =
            status.backlogs.iter().filter(is_lagging).collect();
        if let Some(most_urgent) = lagging_backlogs
            .iter()
            .min_by_key(|backlog| backlog.hours_until_full)
        {
            let causes = lagging_backlogs.iter().map(|backlog| {
                let error_suffix = backlog
                    .last_error
                    .as_ref()
                    .map(|error| format!(": {error}"))
                    .unwrap_or_default();
                let since = backlog
                    .oldest_waiting_ms
                    .map(time::rfc3339)
                    .unwrap_or_default();
                format!(
                    "Changes for {} have waited since {since}{error_suffix}.",
                    describe_sink(&backlog.sink)
                )
            });
            let forecast = most_urgent.hours_until_full.map(|hours| {
                format!(
                    "At this rate the log is full in {}.",
                    format_time_left(hours)
                )
            });
            let remedy = format!(
                "Start or correct the receiver; `{}` says more. Nothing is lost meanwhile.",
                status_command_for(&most_urgent.sink)
            );

            let mut finding = Finding::new(
                Code::SinkBehind,
                subject,
                causes.chain(forecast).collect::<Vec<_>>().join(" "),
                remedy,
            );
            finding.facts.onsets_ms = lagging_backlogs
                .iter()
                .filter_map(|backlog| backlog.oldest_waiting_ms)
                .collect();
            findings.push(
                finding.with_resources(
                    lagging_backlogs
                        .iter()
                        .map(|backlog| ResourceKind::Sink.named(&backlog.sink)),
                ),
            );
        } else if self.outboxes.oldest_leftover_age_ms() > LOGGING_DELAY_ALARM_MS {
            let cause = "Changes of a strong bucket have not reached the change log for a minute."
                .to_owned();
            findings.push(Finding::new(
                Code::SinkBehind,
                subject,
                cause,
                "Mend the alarms of disks and machines. Nothing is lost meanwhile.",
            ));
        }

        if let Some(backlog) = status
            .backlogs
            .iter()
            .find(|backlog| backlog.parked_count > 0)
        {
            findings.push(parked_finding(backlog, subject));
        }

        if !self.full_logs().is_empty() {
            let largest_backlog = status
                .backlogs
                .iter()
                .max_by_key(|backlog| backlog.waiting_count + backlog.parked_count)
                .unwrap_or(first_backlog);
            findings.push(log_full_finding(
                largest_backlog,
                status.log_bytes_max,
                subject,
            ));
        }
        findings
    }

    /// The support bundle omits the receivers' addresses.
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("sinks", async {
            let sink_to_json = |view: SinkView| {
                let kind = if view.definition.to == ringfort_proto::change_log::sink::PULL_TARGET {
                    "pull"
                } else {
                    "push"
                };
                json!({
                    "name": view.name, "kind": kind, "bucket": view.definition.buckets, "state": view.state,
                    "waiting": view.waiting, "parked": view.parked, "since": view.oldest, "failure": view.last_error,
                    "bytes": view.log_bytes, "bytes_max": view.log_bytes_max,
                })
            };
            json!({ "sinks": self.views(false).await.into_iter().map(sink_to_json).collect::<Vec<_>>() })
        }))
    }
}
