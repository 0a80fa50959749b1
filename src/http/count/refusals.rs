//! Decides which error responses an operator should know about, and records them in the table of
//! refusals.

use axum::http::StatusCode;
use axum::response::Response;

use super::RequestSummary;
use crate::path;
use crate::problem::{Problem, ProblemNote};
use crate::route::is_for_devices;
use ringfort_admin::access::refusals::table::PresentedCredential;
use ringfort_node::Node;
use ringfort_observe::refusals::recent::Fault;
use ringfort_observe::refusals::{LastRefusal, Refusal};
use ringfort_runtime::caller::Caller;

/// Counts `response` if it is an authentication or permission failure, or an unusual error on a
/// device route.
pub(super) fn count(
    node: &Node,
    RequestSummary {
        route,
        uri,
        credential,
        from,
        ..
    }: &RequestSummary,
    response: &Response,
) {
    let status = response.status();
    let Some(ProblemNote {
        code,
        detail,
        reason,
    }) = response.extensions().get()
    else {
        return;
    };

    let fault = if is_auth_failure(status) {
        token_fault(code, credential)
    } else if is_for_devices(route.need) && !is_ordinary(status, code) {
        Some(fault_of(status))
    } else {
        return;
    };

    let path_has_bucket = matches!(route.path.split('/').nth(3), Some("{bucket}" | "{queue}"))
        || route.path.starts_with("/v1/buckets/");
    let bucket = if path_has_bucket {
        path::RESOURCE.extract(uri).ok()
    } else {
        None
    };

    let refusal = Refusal {
        code,
        fault,
        message: detail,
        bucket: bucket.as_deref(),
        last: LastRefusal {
            from: *from,
            route: Some((route.method, route.path)),
            reason: reason.clone(),
        },
    };
    node.refusals.record(refusal, credential);
}

/// Counts a refused operation of a batch request that succeeded as a whole.
pub(super) fn count_refused_operation(
    node: &Node,
    caller: &Caller,
    bucket: &str,
    problem: &Problem,
) {
    if !is_ordinary(problem.status, problem.code) {
        let last_refusal = LastRefusal {
            from: caller.client_ip,
            route: Some(("POST", "/v1/batch")),
            reason: problem.reason.clone(),
        };
        let refusal = Refusal {
            code: problem.code,
            bucket: Some(bucket),
            last: last_refusal,
            ..Refusal::default()
        };
        let credential = PresentedCredential::from_request(Some(caller), || None);
        node.refusals.record(refusal, &credential);
    }
}

/// Classifies why a token was refused. `device_blocked` is not a fault, because blocking is
/// deliberate.
fn token_fault(code: &str, credential: &PresentedCredential) -> Option<Fault> {
    match (code, credential) {
        ("unauthorized", PresentedCredential::NoToken { .. }) => Some(Fault::MissingToken),
        ("unauthorized", PresentedCredential::Invalid(..)) => Some(Fault::UnknownToken),
        ("forbidden", PresentedCredential::Token(_)) => Some(Fault::ForbiddenToken),
        _ => None,
    }
}

fn is_auth_failure(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

fn fault_of(status: StatusCode) -> Fault {
    if status.is_server_error() {
        Fault::Cluster
    } else {
        Fault::Client
    }
}

/// Whether correctly working clients get this error routinely.
fn is_ordinary(status: StatusCode, code: &str) -> bool {
    matches!(
        status,
        StatusCode::PRECONDITION_FAILED | StatusCode::PRECONDITION_REQUIRED
    ) || matches!(
        code,
        // Checking whether a value exists is a normal request.
        "no_such_key" | "no_version" | "not_present" | "cache_miss" | "no_state"
            // These are normal while a cache entry is being computed.
            | "still_computing" | "sources_changed"
            // Hitting a field's bound in a strong bucket is like a failed precondition.
            | "too_low" | "too_high"
            // A client may try to acquire a register id only to learn who holds it.
            | "held"
            // Failures of the app raise a separate alarm.
            | "app_failed"
    )
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::{Fault, fault_of, is_ordinary};

    #[test]
    fn only_a_server_error_is_the_fault_of_the_cluster() {
        assert_eq!(fault_of(StatusCode::SERVICE_UNAVAILABLE), Fault::Cluster);
        assert_eq!(fault_of(StatusCode::NOT_FOUND), Fault::Client);
    }

    #[test]
    fn a_missing_key_is_ordinary_but_a_missing_bucket_is_not() {
        assert!(is_ordinary(StatusCode::NOT_FOUND, "no_such_key"));
        assert!(!is_ordinary(StatusCode::NOT_FOUND, "no_such_bucket"));
        assert!(!is_ordinary(StatusCode::SERVICE_UNAVAILABLE, "no_quorum"));
    }
}
