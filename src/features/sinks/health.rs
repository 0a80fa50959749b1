//! Reports the backlog of sinks in API views, alarms, metrics and the support bundle. A sink
//! delivers the changes of buckets to an outside receiver, and its backlog is the part of the
//! change log that it has not delivered. A parked change is set aside until an operator retries or
//! drops it.

use std::sync::atomic::Ordering;

use serde_json::json;

use super::view::SinkState;
use super::view::SinkView;
use super::{SinkService, feeds_of, user_sinks};
use ringfort_base::id::NodeId;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_observe::outcomes::SeriesKind;
use ringfort_observe::outcomes::{Measure, Series, WAITING};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::change_log::entry::HOUR_MS;
use ringfort_proto::change_log::request::{NodeSinkStatus, SinkBacklog, SinkRequest, SinkResponse};
use ringfort_proto::change_log::sink::{Document, SITE_SINK_NAME, Sink};
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// The minimum age of a backlog for a forecast of when the log will be full. A younger backlog
/// gives too little data on the log's growth.
const FORECAST_AFTER_MS: u64 = 10_000;
/// An alarm is raised if a write to a strongly consistent bucket takes longer than this to reach
/// the change log.
const OUTBOX_STUCK_MS: u64 = 60_000;

fn describe_sink(sink: &str) -> String {
    if sink == SITE_SINK_NAME {
        "the second site".to_owned()
    } else {
        format!("sink `{sink}`")
    }
}

fn show_command_text(sink: &str) -> String {
    if sink == SITE_SINK_NAME {
        "ringfort site show".to_owned()
    } else {
        format!("ringfort sink show {sink}")
    }
}

fn describe_time_left(hours: u64) -> String {
    match hours / 24 {
        0 => format!("0 days ({hours} h)"),
        1 => "1 day".to_owned(),
        days @ ..1000 => format!("{days} days"),
        _ => "more than 1000 days".to_owned(),
    }
}

fn parked_finding(backlog: &SinkBacklog, subject: Subject) -> Finding {
    let command = if backlog.sink == SITE_SINK_NAME {
        show_command_text(SITE_SINK_NAME)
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

impl SinkService {
    /// Counts the backlog of the partitions whose changes this node delivers.
    pub(super) fn count_backlog(&self) -> NodeSinkStatus {
        let state = self.control.state();
        let log_bytes_max = self.log_bytes_max();
        let wall_ms = WallTime::now().as_millis();
        let members_up = self.last_seen_members_up.lock().clone();
        let mut status = NodeSinkStatus {
            log_bytes: self.backlog().bytes_by_log().values().sum(),
            log_bytes_max,
            sinks: Vec::new(),
            members_up,
        };

        let free_bytes = self.disk.health().space.map_or(u64::MAX, |space| {
            space.free_bytes.saturating_sub(self.disk.reserve_bytes())
        });
        let room_bytes = log_bytes_max
            .saturating_sub(status.log_bytes)
            .min(free_bytes);

        for (name, sink) in &state.sections.sinks.by_name {
            let mut backlog = SinkBacklog {
                sink: name.clone(),
                last_error: self.last_errors.lock().get(name).cloned(),
                ..SinkBacklog::default()
            };

            let mut oldest_ids = Vec::new();
            for bucket_feed in feeds_of(&state, sink) {
                let count = self.backlog().feed_counts(bucket_feed.id, bucket_feed.log);
                backlog.waiting += count.waiting;
                backlog.parked += count.parked;
                oldest_ids.extend(count.oldest_candidates);
            }

            backlog.oldest_waiting_ms = oldest_ids
                .into_iter()
                .filter_map(|id| Some(self.read_entry(id).ok()??.logged_ms))
                .min();
            let since_ms = backlog.oldest_waiting_ms.filter(|since_ms| {
                wall_ms.saturating_sub(*since_ms)
                    >= FORECAST_AFTER_MS.min(sink.definition.lag_alarm_ms)
            });
            backlog.hours_until_full = since_ms.map(|since_ms| {
                let growth_bytes =
                    u128::from(self.backlog().bytes_since(since_ms / HOUR_MS).max(1));
                u64::try_from(
                    u128::from(room_bytes) * u128::from(wall_ms - since_ms)
                        / growth_bytes
                        / u128::from(HOUR_MS),
                )
                .unwrap_or(u64::MAX)
            });
            status.sinks.push(backlog);
        }
        status
    }

    /// Returns all sinks in the order of their names, except the internal sink that replicates to
    /// the second site.
    pub async fn views(&self, may_define: bool) -> Vec<SinkView> {
        let state = self.control.state();
        let sinks: Vec<_> = user_sinks(&state).collect();
        let responses = if sinks.is_empty() {
            Vec::new()
        } else {
            self.request_all(SinkRequest::Status).await
        };
        sinks
            .into_iter()
            .map(|(name, sink)| self.view_of(name, sink, &responses, may_define))
            .collect()
    }

    pub async fn view(&self, name: &str, may_define: bool) -> Result<SinkView, NodeError> {
        // Read the sink's state before its backlog. If the state shows that the initial copy has
        // finished, the backlog then includes all of the copied values.
        let (sink, _) = self.find_sink(name).await?;
        Ok(self.view_of(
            name,
            &sink,
            &self.request_all(SinkRequest::Status).await,
            may_define,
        ))
    }

    fn view_of(
        &self,
        name: &str,
        sink: &Sink,
        responses: &[(NodeId, SinkResponse)],
        may_define: bool,
    ) -> SinkView {
        let state = self.control.state();
        let mut statuses = Vec::new();
        let mut uncounted_nodes = Vec::new();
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
                uncounted_nodes.extend(state.member(*node).map(|member| member.name.clone()));
            }
        }

        let backlogs = || {
            statuses
                .iter()
                .flat_map(|status| &status.sinks)
                .filter(|backlog| backlog.sink == name)
        };
        let copying_buckets = sink
            .feeds
            .iter()
            .filter(|(_, feed)| feed.copy_cursor.is_some())
            .map(|(bucket, _)| bucket.clone());
        let copying_buckets: Vec<_> = copying_buckets.collect();
        let waiting: u64 = backlogs().map(|it| it.waiting).sum();
        let last_error = backlogs().find_map(|it| it.last_error.clone());
        let state_conditions = [
            (sink.paused, SinkState::Paused),
            (last_error.is_some(), SinkState::Failing),
            (!copying_buckets.is_empty(), SinkState::Copying),
            (waiting > 0, SinkState::Sending),
        ];

        let fullest_node = statuses
            .iter()
            .min_by_key(|status| status.log_bytes_max.saturating_sub(status.log_bytes));
        let document = sink.to_document();
        SinkView {
            name: name.to_owned(),
            definition: if may_define {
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
            waiting,
            parked: backlogs().map(|it| it.parked).sum(),
            oldest: backlogs()
                .filter_map(|it| it.oldest_waiting_ms)
                .min()
                .map(time::rfc3339),
            last_error,
            log_bytes: fullest_node.map_or(0, |status| status.log_bytes),
            log_bytes_max: fullest_node.map_or(0, |status| status.log_bytes_max),
            hours_left: backlogs().filter_map(|it| it.hours_until_full).min(),
            silent: uncounted_nodes,
        }
    }
}

impl Subsystem for SinkService {
    fn levels(&self) -> Vec<(Series, u64)> {
        let waiting_level = |backlog: &SinkBacklog| {
            (
                Series::new(
                    "changes",
                    (SeriesKind::Sink, &backlog.sink),
                    WAITING,
                    Measure::Level,
                ),
                backlog.waiting,
            )
        };
        self.cached_status
            .lock()
            .sinks
            .iter()
            .map(waiting_level)
            .collect()
    }

    fn gauges(&self) -> Vec<Gauge> {
        let status = self.cached_status.lock();
        let gauge = |name, help, value| Gauge { name, help, value };
        let sum = |field: fn(&SinkBacklog) -> u64| status.sinks.iter().map(field).sum();
        let oldest_ms = status
            .sinks
            .iter()
            .filter_map(|it| it.oldest_waiting_ms)
            .min();
        let oldest_s =
            oldest_ms.map_or(0, |since| WallTime::from_millis(since).elapsed().as_secs());
        let [delivered, failed] = [&self.delivered_changes, &self.failed_requests]
            .map(|count| count.load(Ordering::Relaxed));
        vec![
            gauge(
                "ringfort_sinks",
                "Sinks of the cluster, with the second site.",
                status.sinks.len() as u64,
            ),
            gauge(
                "ringfort_sink_waiting",
                "Changes that this machine still has to deliver.",
                sum(|it| it.waiting),
            ),
            gauge(
                "ringfort_sink_parked",
                "Changes of this machine that a receiver rejected.",
                sum(|it| it.parked),
            ),
            gauge(
                "ringfort_sink_oldest_seconds",
                "Age of the oldest waiting change.",
                oldest_s,
            ),
            gauge(
                "ringfort_sink_delivered_total",
                "Changes that this machine delivered.",
                delivered,
            ),
            gauge(
                "ringfort_sink_failed_requests_total",
                "Requests to receivers that failed.",
                failed,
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
        let state = self.control.state();
        let status = self.cached_status.lock().clone();
        let subject = Subject::Node(self.cluster.identity.node);
        let Some(first_backlog) = status.sinks.first() else {
            return Vec::new();
        };

        let mut findings = Vec::new();
        let wall_ms = WallTime::now().as_millis();
        let is_behind = |backlog: &&SinkBacklog| {
            let allowed_ms = state
                .sink(&backlog.sink)
                .map_or(u64::MAX, |sink| sink.definition.lag_alarm_ms);
            backlog.hours_until_full.is_some()
                && backlog
                    .oldest_waiting_ms
                    .is_some_and(|since| wall_ms.saturating_sub(since) > allowed_ms)
        };
        let late_backlogs: Vec<&SinkBacklog> = status.sinks.iter().filter(is_behind).collect();
        if let Some(most_urgent) = late_backlogs
            .iter()
            .min_by_key(|backlog| backlog.hours_until_full)
        {
            let causes = late_backlogs.iter().map(|backlog| {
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
                    describe_time_left(hours)
                )
            });
            let remedy = format!(
                "Start or correct the receiver; `{}` says more. Nothing is lost meanwhile.",
                show_command_text(&most_urgent.sink)
            );

            let mut finding = Finding::new(
                Code::SinkBehind,
                subject,
                causes.chain(forecast).collect::<Vec<_>>().join(" "),
                remedy,
            );
            finding.facts.onsets_ms = late_backlogs
                .iter()
                .filter_map(|it| it.oldest_waiting_ms)
                .collect();
            findings.push(
                finding.with_resources(
                    late_backlogs
                        .iter()
                        .map(|it| ResourceKind::Sink.named(&it.sink)),
                ),
            );
        } else if self.outboxes.oldest_leftover_ms() > OUTBOX_STUCK_MS {
            let cause = "Changes of a strong bucket have not reached the change log for a minute."
                .to_owned();
            findings.push(Finding::new(
                Code::SinkBehind,
                subject,
                cause,
                "Mend the alarms of disks and machines. Nothing is lost meanwhile.",
            ));
        }

        if let Some(backlog) = status.sinks.iter().find(|backlog| backlog.parked > 0) {
            findings.push(parked_finding(backlog, subject));
        }

        if !self.full_logs().is_empty() {
            let largest_backlog = status
                .sinks
                .iter()
                .max_by_key(|it| it.waiting + it.parked)
                .unwrap_or(first_backlog);
            let cause = format!(
                "The change logs have reached their limit of {} KiB; most changes wait for {}.",
                status.log_bytes_max / 1024,
                describe_sink(&largest_backlog.sink)
            );
            findings.push(
                Finding::new(
                    Code::LogFull,
                    subject,
                    cause,
                    "Let the receiver catch up, raise `log_bytes_max`, or remove the sink.",
                )
                .with_resources([ResourceKind::Sink.named(&largest_backlog.sink)]),
            );
        }
        findings
    }

    /// The bundle omits the receivers' addresses.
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
