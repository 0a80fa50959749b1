//! Decides which error responses an operator should know about, and records them in the node's
//! table of refused requests.

use axum::http::StatusCode;
use axum::response::Response;

use super::RequestSummary;
use crate::path;
use crate::problem::{Problem, ProblemSummary};
use crate::route::is_value_route;
use ringfort_admin::access::refusals::table::PresentedCredential;
use ringfort_node::Node;
use ringfort_observe::refusals::recent::RefusalCause;
use ringfort_observe::refusals::{Refusal, RefusalDetails};
use ringfort_runtime::caller::Caller;

/// Records `response` as a refusal if it is an authentication or permission failure. On routes that
/// read or write values, also records any other error that is not routine.
pub(super) fn count_if_notable(
    node: &Node,
    RequestSummary {
        route,
        uri,
        credential,
        peer_ip,
        ..
    }: &RequestSummary,
    response: &Response,
) {
    let status = response.status();
    let Some(ProblemSummary {
        code,
        detail,
        support_detail,
    }) = response.extensions().get()
    else {
        return;
    };

    let cause = if is_auth_failure(status) {
        token_refusal_cause(code, credential)
    } else if is_value_route(route.required_rights) && !is_routine_error(status, code) {
        Some(cause_for_status(status))
    } else {
        return;
    };

    let path_has_bucket = matches!(route.path.split('/').nth(3), Some("{bucket}" | "{queue}"))
        || route.path.starts_with("/v1/buckets/");
    let bucket = if path_has_bucket {
        path::RESOURCE_PARAM.extract(uri).ok()
    } else {
        None
    };

    let refusal = Refusal {
        code,
        cause,
        message: detail,
        bucket: bucket.as_deref(),
        details: RefusalDetails {
            client_address: *peer_ip,
            route: Some((route.method, route.path)),
            reason: support_detail.clone(),
        },
    };
    node.refusals.record(refusal, credential);
}

/// Records one refused operation from a batch request. The request as a whole has succeeded.
pub(super) fn count_refused_operation(
    node: &Node,
    caller: &Caller,
    bucket: &str,
    problem: &Problem,
) {
    if !is_routine_error(problem.status, problem.code) {
        let details = RefusalDetails {
            client_address: caller.client_ip,
            route: Some(("POST", "/v1/batch")),
            reason: problem.support_detail.clone(),
        };
        let refusal = Refusal {
            code: problem.code,
            bucket: Some(bucket),
            details,
            ..Refusal::default()
        };
        let credential = PresentedCredential::from_request(Some(caller), || None);
        node.refusals.record(refusal, &credential);
    }
}

/// Classifies why a token was refused. Returns `None` if the token was not the problem, for example
/// if an admin has blocked the device.
fn token_refusal_cause(code: &str, credential: &PresentedCredential) -> Option<RefusalCause> {
    match (code, credential) {
        ("unauthorized", PresentedCredential::NoToken { .. }) => Some(RefusalCause::MissingToken),
        ("unauthorized", PresentedCredential::Invalid(..)) => Some(RefusalCause::UnknownToken),
        ("forbidden", PresentedCredential::Token(_)) => Some(RefusalCause::ForbiddenToken),
        _ => None,
    }
}

fn is_auth_failure(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

fn cause_for_status(status: StatusCode) -> RefusalCause {
    if status.is_server_error() {
        RefusalCause::Cluster
    } else {
        RefusalCause::Client
    }
}

/// Whether correctly working clients get this error routinely.
fn is_routine_error(status: StatusCode, code: &str) -> bool {
    matches!(
        status,
        StatusCode::PRECONDITION_FAILED | StatusCode::PRECONDITION_REQUIRED
    ) || matches!(
        code,
        // Checking whether a value exists is a normal request.
        "no_such_key" | "no_version" | "not_present" | "cache_miss" | "no_state"
            // These are normal while a cache entry is being computed.
            | "still_computing" | "sources_changed"
            // A write would move a bounded counter out of its range. That is comparable to a failed
            // precondition.
            | "too_low" | "too_high"
            // Another client holds the requested lock. Clients may try to acquire a lock just to
            // learn who holds it.
            | "held"
            // Failures of the deployed JavaScript app raise a separate alarm.
            | "app_failed"
    )
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::{RefusalCause, cause_for_status, is_routine_error};

    #[test]
    fn only_a_server_error_is_the_fault_of_the_cluster() {
        assert_eq!(
            cause_for_status(StatusCode::SERVICE_UNAVAILABLE),
            RefusalCause::Cluster
        );
        assert_eq!(
            cause_for_status(StatusCode::NOT_FOUND),
            RefusalCause::Client
        );
    }

    #[test]
    fn a_missing_key_is_a_routine_error_but_a_missing_bucket_is_not() {
        assert!(is_routine_error(StatusCode::NOT_FOUND, "no_such_key"));
        assert!(!is_routine_error(StatusCode::NOT_FOUND, "no_such_bucket"));
        assert!(!is_routine_error(
            StatusCode::SERVICE_UNAVAILABLE,
            "no_quorum"
        ));
    }
}
