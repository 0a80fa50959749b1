//! Records each request in the metrics, once the access middleware has its response.
//! `RequestTracker::finish` updates the latency histogram, the outcome series (one counter per
//! activity, bucket, token and result), the table of refused requests, and the list of the busiest
//! clients.
//!
//! A bucket or other name from a request becomes the label of a series only if the cluster has a
//! resource of that name.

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
use crate::route::{Route, RouteEntry, is_for_devices};
use ringfort_admin::access::refusals::table::PresentedCredential;
use ringfort_apps::call::WebCaller;
use ringfort_base::time::WallTime;
use ringfort_features::fleets;
use ringfort_node::Node;
use ringfort_observe::outcomes::{
    APP_CALLS, CLIENT_DISCONNECTED, EMPTY, NOTHING_NEW, OBJECT_CALLS, OK, READS, Series,
    SeriesKind, TASK_POLLS, VISITOR_REFUSED,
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
    pub result: Option<&'static str>,
    /// An extra label of the series. It must never come from the request, or clients could create
    /// any number of series.
    pub detail: String,
}

/// Tracks one request. If it is dropped before [`Self::finish`], the client has disconnected or the
/// handler has panicked.
pub(super) struct RequestTracker<'r> {
    node: &'r Node,
    entry: &'r RouteEntry,
    started_at: Instant,
    /// `None` for console users. Their refusals are not counted, because they see the error page
    /// themselves.
    summary: Option<RequestSummary>,
    /// Whether the app (the JavaScript code deployed on the cluster) has sent this request to its
    /// own node. Such a request is not counted as traffic, because the request that invoked the app
    /// is already counted.
    is_from_app: bool,
    /// Whether an anonymous visitor of the app's pages has sent this request. Anybody can be a
    /// visitor, so their client errors raise no alarm.
    is_from_visitor: bool,
    is_finished: bool,
    /// The time that the request has waited for admission (a free request slot).
    pub(super) slot_wait: Duration,
    /// The time that the request body took to arrive.
    pub(super) body_wait: Duration,
    /// Whether the request is a long poll: its handler has released the request slot and waits for
    /// an event.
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
    fn outcome<'r>(&self, summary: &'r RequestSummary, result: &'static str) -> Outcome<'r> {
        let object = match self
            .resource_name_offset
            .and_then(|at| summary.uri.path().get(at..))
        {
            Some(rest) => rest
                .bytes()
                .position(|byte| byte == b'/')
                .and_then(|end| rest.get(..end))
                .unwrap_or(rest),
            None if self.name == ROUTED_REQUESTS => routes::DOCUMENT_NAME,
            None => "",
        };

        let token = if let PresentedCredential::Token(name) = &summary.credential {
            name
        } else {
            ""
        };
        Outcome {
            activity: self.name,
            kind: self.resource_kind,
            object,
            token,
            result,
            detail: "",
            duration: Duration::ZERO,
        }
    }
}

impl OutcomeOverride {
    /// Marks a list response that has no items.
    pub fn empty_if(is_empty: bool) -> Option<Extension<Self>> {
        is_empty.then(|| {
            Extension(Self {
                result: Some(EMPTY),
                ..Self::default()
            })
        })
    }

    /// Marks a poll for work that found none.
    pub fn nothing_new_if(is_empty: bool) -> Option<Extension<Self>> {
        is_empty.then(|| {
            Extension(Self {
                result: Some(NOTHING_NEW),
                ..Self::default()
            })
        })
    }
}

/// Counts one operation of a batch, which can fail although its request succeeds.
pub fn record_batch_operation(
    node: &Node,
    caller: &Caller,
    outcome: &Outcome<'_>,
    problem: Option<&Problem>,
) {
    record_outcome(node, outcome);
    if let Some(problem) = problem {
        refusals::count_refused_operation(node, caller, outcome.object, problem);
    }
}

/// Counts an outcome whose resource name (`outcome.object`) comes from a request. The name is
/// validated before it starts a new series.
fn record_outcome(node: &Node, outcome: &Outcome<'_>) {
    if !node.request_outcomes.add_if_series_exists(outcome) {
        node.request_outcomes
            .add(&without_unknown_resource(node, outcome), 1);
    }
}

/// Counts a request that matches no route, but only if it has a valid token. Browsers and scanners
/// request unknown paths all day.
pub(super) fn record_unrouted(node: &Node, request: &Request, code: &'static str, detail: &str) {
    let Some(bearer) = &peer::token(request.headers()) else {
        return;
    };

    let caller = match fleets::is_device_token(bearer) {
        true => node.fleets.admit(bearer, None).ok(),
        false => node.access.caller_of_token(bearer, None).ok(),
    };
    if let Some(caller) = caller {
        node.request_outcomes.add(
            &Outcome {
                token: &caller.name,
                detail,
                ..Outcome::new("requests", (SeriesKind::None, ""), code)
            },
            1,
        );
    }
}

/// Clears the resource name unless the cluster has such a resource, so that clients cannot create
/// arbitrary series.
fn without_unknown_resource<'t>(node: &Node, outcome: &Outcome<'t>) -> Outcome<'t> {
    let state = node.control.state();
    let name = outcome.object;
    let exists = match outcome.kind {
        SeriesKind::Document => {
            state.sections.documents.all.contains_key(name) || name == routes::DOCUMENT_NAME
        }
        SeriesKind::Sink => state.sections.sinks.by_name.contains_key(name),
        SeriesKind::Task => state.tasks.by_name.contains_key(name),
        SeriesKind::Bucket | SeriesKind::Queue | SeriesKind::Register => {
            state.buckets.contains_key(name)
        }
        // No request names such a component.
        SeriesKind::None
        | SeriesKind::Export
        | SeriesKind::Server
        | SeriesKind::Source
        | SeriesKind::Unknown => false,
    };
    Outcome {
        object: if exists { name } else { "" },
        ..*outcome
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
        let from = peer::socket_ip(request);
        let is_for_devices = is_for_devices(self.entry.route.required_rights);
        if is_for_devices && let Some(caller) = caller {
            self.node.client_counter.record_request(caller);
        }

        let is_api_client = is_for_devices
            || request.headers().contains_key(header::AUTHORIZATION)
            || (self.entry.activity.is_some() && from.is_none());
        if is_api_client {
            self.store_summary(
                request,
                PresentedCredential::from_request(caller, || {
                    peer::token(request.headers()).map(String::from)
                }),
                from,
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

    /// Records the sender like [`Self::record_sender`], for a call from the app's pages.
    pub(super) fn record_browser_sender(&mut self, request: &Request, caller: &WebCaller) {
        self.is_from_visitor = matches!(caller, WebCaller::Visitor { .. });
        let label = if self.is_from_visitor {
            VISITORS_LABEL
        } else {
            USERS_LABEL
        };
        let from = peer::socket_ip(request);
        self.store_summary(request, PresentedCredential::Token(label.into()), from);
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
        if route.operation == Operation::Other && is_for_devices(route.required_rights) {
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
        let mut outcome = activity.outcome(summary, OK);
        if activity.path_ends_with_key
            && extremes::is_sampled(latency.subsec_nanos().into())
            && status.as_u16() != 401
        {
            sample_key(node, summary, &outcome);
        }

        let token_name;
        if status != StatusCode::OK || self.is_long_poll || !response.extensions().is_empty() {
            self.set_outcome_result(&mut outcome, response, &status);
            // The health check treats only certain error codes as the client's fault. Map a
            // visitor's errors to those codes, so that a visitor cannot make the cluster appear
            // unhealthy.
            if self.is_from_visitor && response.extensions().get::<ProblemSummary>().is_some() {
                outcome.result = match status.as_u16() {
                    400 | 413..=416 | 422 | 429 if self.is_from_app => VISITOR_REFUSED,
                    _ if self.is_from_app => outcome.result,
                    429 => "too_many_requests",
                    400 | 405..=412 | 414..500 => "bad_request",
                    _ => outcome.result,
                };
            }

            let token_state;
            (token_state, token_name) = node.refusals.identify_token(&summary.credential);
            // All unauthenticated callers share one series, or they could fill the table of series.
            // The table of refusals has the details.
            if status == StatusCode::UNAUTHORIZED
                && matches!(token_state, TokenState::None | TokenState::Unknown)
            {
                return node.request_outcomes.add(
                    &Outcome::new("requests", (SeriesKind::None, ""), "no_token"),
                    1,
                );
            }
            outcome.token = token_name.as_deref().unwrap_or_default();
        }

        // A call of the app releases its request slot like a long poll. But its wait is the app's
        // run time, which does count as latency.
        let latency = if self.is_long_poll && [APP_CALLS, OBJECT_CALLS].contains(&activity.name) {
            self.started_at.elapsed()
        } else {
            latency
        };
        // A poll for the next run of a scheduled task waits inside its handler on purpose, so it is
        // never reported as slow.
        if node.request_outcomes.extremes.may_be_slow(latency) && activity.name != TASK_POLLS {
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
                NOTHING_NEW
            }
            (Some(problem), _) => problem.code,
            (None, 204) if outcome.activity == TASK_POLLS => NOTHING_NEW,
            (None, 300) if outcome.activity != APP_CALLS => "siblings",
            (None, 304) => "not_modified",
            (None, 300..400) => "redirected",
            (None, 400..) => {
                outcome.detail = status.as_str();
                "status"
            }
            (None, _) => OK,
        };
        self.label_long_poll(outcome);
        if let Some(OutcomeOverride {
            activity,
            result,
            detail,
        }) = response.extensions().get()
        {
            outcome.activity = activity.unwrap_or(outcome.activity);
            outcome.result = result.unwrap_or(outcome.result);
            outcome.detail = detail;
        }
    }

    /// Gives long polls their own activity, because their outcomes would be lost among those of
    /// plain reads.
    fn label_long_poll(&self, outcome: &mut Outcome<'_>) {
        if self.is_long_poll && [READS, DOWNLOADS, DOCUMENT_FETCHES].contains(&outcome.activity) {
            outcome.activity = if outcome.kind == SeriesKind::Document {
                "waits for a version"
            } else {
                "waits for a change"
            };
        }
    }

    fn record_slow_request(&self, outcome: &Outcome<'_>, latency: Duration) {
        let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let is_same_series = |series: &Series| {
            [
                &series.activity,
                &series.object,
                &series.token,
                &series.result,
            ] == [
                outcome.activity,
                outcome.object,
                outcome.token,
                outcome.result,
            ]
        };

        let admission_us = micros(self.slot_wait.min(latency));
        self.node.request_outcomes.extremes.record_slow_request(
            micros(latency),
            is_same_series,
            || SlowRequest {
                at: WallTime::now().rfc3339(),
                machine: self.node.cluster.identity.name.clone(),
                series: outcome.series(),
                time_us: micros(latency),
                admission_us,
                body_us: micros(self.body_wait),
                work_us: micros(latency).saturating_sub(admission_us + micros(self.body_wait)),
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
            return record_outcome(self.node, &activity.outcome(summary, "internal"));
        }

        // The client has disconnected. Each range of elapsed time ends just after a common client
        // timeout.
        let detail = match self.started_at.elapsed().as_millis() {
            0..3_500 => "within 3 s",
            3_500..12_500 => "after 4 to 12 s",
            12_500..35_500 => "after 13 to 35 s",
            35_500..65_500 => "after 36 to 65 s",
            _ => "after more than 65 s",
        };
        let mut outcome = Outcome {
            detail,
            ..activity.outcome(summary, CLIENT_DISCONNECTED)
        };
        self.label_long_poll(&mut outcome);

        // The slowest app calls are those that the client gives up on, so they are recorded too.
        // Disconnects on other routes are not recorded as slow, because there the client may have
        // requested the wait.
        if [APP_CALLS, OBJECT_CALLS].contains(&activity.name) {
            outcome.duration = self.started_at.elapsed();
            if self
                .node
                .request_outcomes
                .extremes
                .may_be_slow(outcome.duration)
            {
                self.record_slow_request(&outcome, outcome.duration);
            }
        }
        record_outcome(self.node, &outcome);
    }
}

/// Adds the request's key to the sample from which hot keys are found.
fn sample_key(node: &Node, summary: &RequestSummary, outcome: &Outcome<'_>) {
    if !without_unknown_resource(node, outcome).object.is_empty()
        && let Ok((bucket, key)) = path::any_bucket_and_key(summary.uri.path())
    {
        node.request_outcomes
            .extremes
            .record_key((bucket, key.as_bytes().to_vec()));
    }
}
