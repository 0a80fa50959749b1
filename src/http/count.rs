//! Records each request in the metrics. When the response is ready, the access middleware calls
//! `RequestTracker::finish`, which updates:
//! - the latency histogram;
//! - the outcome series (one counter per activity, resource, token and result);
//! - the table of refused requests.
//!
//! Requests that read or write values are also counted per client, to list the busiest clients.
//!
//! A resource name from a request, such as a bucket name, becomes a series label only if the
//! resource exists.

mod download;
mod refusals;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::Request;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::Response;

use crate::activity::{Activity, CACHE_LOOKUPS, DOCUMENT_FETCHES, DOWNLOADS, ROUTED_REQUESTS};
use crate::count::download::DownloadTracker;
use crate::path;
use crate::peer;
use crate::problem::{Problem, ProblemSummary};
use crate::route::{Route, RouteEntry, is_value_route};
use ringfort_admin::access::refusals::table::PresentedCredential;
use ringfort_apps::call::WebCaller;
use ringfort_base::time::WallTime;
use ringfort_features::fleets;
use ringfort_node::Node;
use ringfort_observe::outcomes::{
    APP_CALLS, OBJECT_CALLS, READS, Series, SeriesKind, SeriesResult, TASK_POLLS,
};
use ringfort_observe::refusals::TokenState;
use ringfort_proto::documents::routes;
use ringfort_proto::resource::{USERS_LABEL, VISITORS_LABEL};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::outcomes::Outcome;
use ringfort_runtime::outcomes::extremes::{self, SlowRequest};
use ringfort_runtime::telemetry::Operation;

/// A response extension with which a handler changes how its request is counted.
#[derive(Debug, Clone, Default)]
pub struct OutcomeOverride {
    /// Overrides the route's activity label, such as "reads".
    pub activity: Option<&'static str>,
    /// Overrides the result that the status implies.
    pub result: Option<SeriesResult>,
    /// An extra label of the series. It must never come from the request, or clients could create
    /// any number of series.
    pub detail: String,
}

/// Tracks one request for the metrics. If the tracker is dropped before [`Self::finish`], the
/// client has disconnected or the handler has panicked.
pub(super) struct RequestTracker<'r> {
    node: &'r Node,
    entry: &'r RouteEntry,
    started_at: Instant,
    /// Set only for requests from API clients, the app and the app's pages. A console user's
    /// request has none, so its refusal is not counted: the user already sees the error page.
    summary: Option<RequestSummary>,
    /// Whether the deployed JavaScript app has sent this request to its own node. Such a request is
    /// left out of the latency histogram and the table of refusals, because the request that
    /// invoked the app is already counted.
    is_from_app: bool,
    /// Whether the sender is a visitor: a user of the app's pages who is not signed in. Anybody can
    /// be a visitor, so a visitor's client errors raise no alarm.
    is_from_visitor: bool,
    is_finished: bool,
    /// The time that the request has waited for admission (a free request slot).
    pub(super) slot_wait: Duration,
    /// The time that the request body took to arrive.
    pub(super) body_wait: Duration,
    /// Whether the request is a long poll: it releases its request slot, and then waits for an
    /// event.
    pub(super) is_long_poll: bool,
}

/// The parts of a request that the metrics need after the handler has consumed the request.
struct RequestSummary {
    route: &'static Route,
    uri: Uri,
    is_head: bool,
    credential: PresentedCredential,
    peer_ip: Option<IpAddr>,
}

impl Activity {
    fn outcome<'r>(&self, summary: &'r RequestSummary, result: SeriesResult) -> Outcome<'r> {
        let resource_name = match self
            .resource_name_offset
            .and_then(|offset| summary.uri.path().get(offset..))
        {
            Some(path_suffix) => path_suffix
                .bytes()
                .position(|byte| byte == b'/')
                .and_then(|end| path_suffix.get(..end))
                .unwrap_or(path_suffix),
            None if self.name == ROUTED_REQUESTS => routes::DOCUMENT_NAME,
            None => "",
        };

        let token_name = if let PresentedCredential::Token(name) = &summary.credential {
            name
        } else {
            ""
        };
        Outcome {
            activity: self.name,
            resource_kind: self.resource_kind,
            resource_name,
            token_name,
            result,
            detail: "",
            duration: Duration::ZERO,
        }
    }
}

impl OutcomeOverride {
    /// If `is_empty`, returns an override that counts a list response as empty.
    pub fn empty_if(is_empty: bool) -> Option<Extension<Self>> {
        is_empty.then(|| {
            Extension(Self {
                result: Some(SeriesResult::Empty),
                ..Self::default()
            })
        })
    }

    /// If `is_empty`, returns an override that counts a poll as having found no work.
    pub fn nothing_new_if(is_empty: bool) -> Option<Extension<Self>> {
        is_empty.then(|| {
            Extension(Self {
                result: Some(SeriesResult::NothingNew),
                ..Self::default()
            })
        })
    }
}

/// Counts one operation of a batch request. An operation can fail even if the request as a whole
/// succeeds.
pub fn record_batch_operation(
    node: &Node,
    caller: &Caller,
    outcome: &Outcome<'_>,
    problem: Option<&Problem>,
) {
    record_outcome(node, outcome);
    if let Some(problem) = problem {
        refusals::count_refused_operation(node, caller, outcome.resource_name, problem);
    }
}

/// Counts an outcome. `outcome.resource_name` comes from the request, so a new series gets that
/// name only if the resource exists.
fn record_outcome(node: &Node, outcome: &Outcome<'_>) {
    if !node.request_outcomes.add_if_series_exists(outcome) {
        node.request_outcomes
            .add(&without_unknown_resource(node, outcome), 1);
    }
}

/// Counts a request that matches no route. Requests without a valid token are ignored, because
/// browsers and scanners request unknown paths constantly.
pub(super) fn record_unrouted(node: &Node, request: &Request, code: &'static str, detail: &str) {
    let Some(token) = &peer::token(request.headers()) else {
        return;
    };

    let caller = match fleets::is_device_token(token) {
        true => node.fleets.admit(token, None).ok(),
        false => node.access.authenticate_token(token, None).ok(),
    };
    if let Some(caller) = caller {
        node.request_outcomes.add(
            &Outcome {
                token_name: &caller.name,
                detail,
                ..Outcome::new(
                    "requests",
                    (SeriesKind::None, ""),
                    SeriesResult::from_name(code),
                )
            },
            1,
        );
    }
}

/// Returns a copy of `outcome`, with an empty resource name if that resource does not exist. This
/// prevents clients from creating arbitrary series.
fn without_unknown_resource<'t>(node: &Node, outcome: &Outcome<'t>) -> Outcome<'t> {
    let state = node.control.state();
    let name = outcome.resource_name;
    let resource_exists = match outcome.resource_kind {
        SeriesKind::Document => {
            state.sections.documents.all.contains_key(name) || name == routes::DOCUMENT_NAME
        }
        SeriesKind::Sink => state.sections.sinks.by_name.contains_key(name),
        SeriesKind::Task => state.tasks.by_name.contains_key(name),
        SeriesKind::Bucket | SeriesKind::Queue | SeriesKind::Register => {
            state.buckets.contains_key(name)
        }
        // A request never names a resource of these kinds.
        SeriesKind::None
        | SeriesKind::Export
        | SeriesKind::Server
        | SeriesKind::Source
        | SeriesKind::Unknown => false,
    };
    Outcome {
        resource_name: if resource_exists { name } else { "" },
        ..outcome.clone()
    }
}

impl<'r> RequestTracker<'r> {
    pub(super) fn new(node: &'r Node, entry: &'r RouteEntry, started_at: Instant) -> Self {
        Self {
            node,
            entry,
            started_at,
            summary: None,
            is_from_app: false,
            is_from_visitor: false,
            is_finished: false,
            slot_wait: Duration::ZERO,
            body_wait: Duration::ZERO,
            is_long_poll: false,
        }
    }

    /// Records who has sent the request, after the access middleware has checked its credential.
    pub(super) fn record_sender(&mut self, request: &Request) {
        let caller = request.extensions().get::<Caller>();
        let peer_ip = peer::socket_ip(request);
        let serves_values = is_value_route(self.entry.route.required_rights);
        if serves_values && let Some(caller) = caller {
            self.node.client_counter.record_request(caller);
        }

        let is_api_client = serves_values
            || request.headers().contains_key(header::AUTHORIZATION)
            || (self.entry.activity.is_some() && peer_ip.is_none());
        if is_api_client {
            self.store_summary(
                request,
                PresentedCredential::from_request(caller, || {
                    peer::token(request.headers()).map(String::from)
                }),
                peer_ip,
            );
        }
    }

    /// Records the sender like [`Self::record_sender`], for a request that the app sends to its own
    /// node.
    pub(super) fn record_app_sender(&mut self, request: &Request, app_caller: &Caller) {
        self.is_from_app = true;
        self.is_from_visitor = app_caller
            .share
            .as_ref()
            .is_some_and(|share| share.is_visitor());
        self.store_summary(
            request,
            PresentedCredential::Token(app_caller.name.clone()),
            None,
        );
    }

    /// Records the sender like [`Self::record_sender`], for a request that a browser sends from the
    /// app's pages.
    pub(super) fn record_browser_sender(&mut self, request: &Request, caller: &WebCaller) {
        self.is_from_visitor = matches!(caller, WebCaller::Visitor { .. });
        let label = if self.is_from_visitor {
            VISITORS_LABEL
        } else {
            USERS_LABEL
        };
        let peer_ip = peer::socket_ip(request);
        self.store_summary(request, PresentedCredential::Token(label.into()), peer_ip);
    }

    fn store_summary(
        &mut self,
        request: &Request,
        credential: PresentedCredential,
        peer_ip: Option<IpAddr>,
    ) {
        let is_head = request.method() == Method::HEAD;
        self.summary = Some(RequestSummary {
            route: self.entry.route,
            uri: request.uri().clone(),
            is_head,
            credential,
            peer_ip,
        });
    }

    /// Counts the response. `deliberate_wait` is the time spent in a long poll or a rate-limit
    /// delay. It is subtracted from the latency.
    pub(super) fn finish(&mut self, response: &mut Response, deliberate_wait: Duration) {
        self.is_finished = true;
        let latency = self.started_at.elapsed().saturating_sub(deliberate_wait);
        self.count_latency(response.status(), latency);

        let Some(summary) = &self.summary else { return };
        let is_visitor_client_error = self.is_from_visitor && response.status().is_client_error();
        if !self.is_from_app && !response.status().is_success() && !is_visitor_client_error {
            refusals::count_if_notable(self.node, summary, response);
        }
        if let Some(activity) = &self.entry.activity {
            self.count_outcome(activity, summary, response, latency);
        }
    }

    fn count_latency(&self, status: StatusCode, latency: Duration) {
        if self.is_from_app {
            return;
        }

        let route = self.entry.route;
        self.node
            .telemetry
            .record_response(route.operation, status.as_u16(), latency);
        if route.operation == Operation::Other && is_value_route(route.required_rights) {
            self.node.telemetry.record_other_data_request();
        }
    }

    fn count_outcome(
        &self,
        activity: &Activity,
        summary: &RequestSummary,
        response: &mut Response,
        latency: Duration,
    ) {
        let node = self.node;
        let status = response.status();
        let mut outcome = activity.outcome(summary, SeriesResult::Ok);
        if activity.path_ends_with_key
            && extremes::is_sampled(latency.subsec_nanos().into())
            && status.as_u16() != 401
        {
            sample_key(node, summary, &outcome);
        }

        let token_name;
        if status != StatusCode::OK || self.is_long_poll || !response.extensions().is_empty() {
            self.set_outcome_result(&mut outcome, response, &status);
            // Count a visitor's refused requests under results that the health check blames on the
            // client, so that a visitor cannot make the cluster appear unhealthy.
            if self.is_from_visitor && response.extensions().get::<ProblemSummary>().is_some() {
                outcome.result = match status.as_u16() {
                    400 | 413..=416 | 422 | 429 if self.is_from_app => SeriesResult::VisitorRefused,
                    _ if self.is_from_app => outcome.result,
                    429 => SeriesResult::TooManyRequests,
                    400 | 405..=412 | 414..500 => SeriesResult::BadRequest,
                    _ => outcome.result,
                };
            }

            let token_state;
            (token_state, token_name) = node.refusals.identify_token(&summary.credential);
            // All unauthenticated callers share one series, so that they cannot fill the series
            // table. The table of refused requests records the details.
            if status == StatusCode::UNAUTHORIZED
                && matches!(token_state, TokenState::None | TokenState::Unknown)
            {
                return node.request_outcomes.add(
                    &Outcome::new("requests", (SeriesKind::None, ""), SeriesResult::NoToken),
                    1,
                );
            }
            outcome.token_name = token_name.as_deref().unwrap_or_default();
        }

        // `latency` excludes the wait of a long poll. A call to the app is served as a long poll,
        // but its wait is the time in which the app's code runs, so use the full elapsed time.
        let latency = if self.is_long_poll && [APP_CALLS, OBJECT_CALLS].contains(&activity.name) {
            self.started_at.elapsed()
        } else {
            latency
        };
        // A task poll is never reported as slow. Its handler deliberately waits for the next run of
        // a scheduled task.
        if node.request_outcomes.extremes.may_be_among_slowest(latency)
            && activity.name != TASK_POLLS
        {
            self.record_slow_request(&without_unknown_resource(node, &outcome), latency);
        }

        if activity.name == DOWNLOADS && status.is_success() && !summary.is_head {
            let series = outcome.series();
            return DownloadTracker::track(node, series, latency, response);
        }
        record_outcome(
            node,
            &Outcome {
                duration: latency,
                ..outcome
            },
        );
    }

    /// Derives the outcome's result from the response, and applies the handler's
    /// [`OutcomeOverride`].
    fn set_outcome_result<'t>(
        &self,
        outcome: &mut Outcome<'t>,
        response: &'t Response,
        status: &'t StatusCode,
    ) {
        outcome.result = match (
            response.extensions().get::<ProblemSummary>(),
            status.as_u16(),
        ) {
            (_, 304 | 404)
                if self.is_long_poll
                    && ![APP_CALLS, OBJECT_CALLS, CACHE_LOOKUPS].contains(&outcome.activity) =>
            {
                SeriesResult::NothingNew
            }
            (Some(problem), _) => SeriesResult::from_name(problem.code),
            (None, 204) if outcome.activity == TASK_POLLS => SeriesResult::NothingNew,
            (None, 300) if outcome.activity != APP_CALLS => SeriesResult::Siblings,
            (None, 304) => SeriesResult::NotModified,
            (None, 300..400) => SeriesResult::Redirected,
            (None, 400..) => {
                outcome.detail = status.as_str();
                SeriesResult::Status
            }
            (None, _) => SeriesResult::Ok,
        };
        self.label_long_poll(outcome);
        if let Some(OutcomeOverride {
            activity,
            result,
            detail,
        }) = response.extensions().get()
        {
            outcome.activity = activity.unwrap_or(outcome.activity);
            if let Some(result) = result {
                outcome.result = result.clone();
            }
            outcome.detail = detail;
        }
    }

    /// Gives a long poll its own activity label, so that the far more numerous plain reads do not
    /// mask its outcomes.
    fn label_long_poll(&self, outcome: &mut Outcome<'_>) {
        if self.is_long_poll && [READS, DOWNLOADS, DOCUMENT_FETCHES].contains(&outcome.activity) {
            outcome.activity = if outcome.resource_kind == SeriesKind::Document {
                "waits for a version"
            } else {
                "waits for a change"
            };
        }
    }

    fn record_slow_request(&self, outcome: &Outcome<'_>, latency: Duration) {
        let to_micros =
            |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let is_same_series = |series: &Series| {
            series.activity == outcome.activity
                && series.object == outcome.resource_name
                && series.token == outcome.token_name
                && series.result == outcome.result
        };

        let admission_us = to_micros(self.slot_wait.min(latency));
        self.node.request_outcomes.extremes.record_slow_request(
            to_micros(latency),
            is_same_series,
            || SlowRequest {
                at: WallTime::now().rfc3339(),
                machine: self.node.cluster.identity.name.clone(),
                series: outcome.series(),
                time_us: to_micros(latency),
                admission_us,
                body_us: to_micros(self.body_wait),
                work_us: to_micros(latency)
                    .saturating_sub(admission_us + to_micros(self.body_wait)),
            },
        );
    }
}

impl Drop for RequestTracker<'_> {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        // Count the latency of a panic here, because the code that catches the panic does not know
        // the request's route.
        if std::thread::panicking() {
            self.count_latency(StatusCode::INTERNAL_SERVER_ERROR, self.started_at.elapsed());
        }

        let (Some(activity), Some(summary)) = (&self.entry.activity, &self.summary) else {
            return;
        };
        if std::thread::panicking() {
            return record_outcome(
                self.node,
                &activity.outcome(summary, SeriesResult::Internal),
            );
        }

        // The client has disconnected. Label the outcome with the elapsed time. Each range ends
        // just after a common client timeout.
        let detail = match self.started_at.elapsed().as_millis() {
            0..3_500 => "within 3 s",
            3_500..12_500 => "after 4 to 12 s",
            12_500..35_500 => "after 13 to 35 s",
            35_500..65_500 => "after 36 to 65 s",
            _ => "after more than 65 s",
        };
        let mut outcome = Outcome {
            detail,
            ..activity.outcome(summary, SeriesResult::ClientDisconnected)
        };
        self.label_long_poll(&mut outcome);

        // Record abandoned app calls as slow requests too, because the slowest calls are the ones
        // that clients abandon. On other routes, a long request may just be a long poll.
        if [APP_CALLS, OBJECT_CALLS].contains(&activity.name) {
            outcome.duration = self.started_at.elapsed();
            if self
                .node
                .request_outcomes
                .extremes
                .may_be_among_slowest(outcome.duration)
            {
                self.record_slow_request(&outcome, outcome.duration);
            }
        }
        record_outcome(self.node, &outcome);
    }
}

/// Records the request's key as a sample for hot key detection.
fn sample_key(node: &Node, summary: &RequestSummary, outcome: &Outcome<'_>) {
    if !without_unknown_resource(node, outcome)
        .resource_name
        .is_empty()
        && let Ok((bucket, key)) = path::any_bucket_and_key(summary.uri.path())
    {
        node.request_outcomes
            .extremes
            .record_sampled_key((bucket, key.as_bytes().to_vec()));
    }
}
