//! Decides which responses are refusals, and counts them for the alarms and for the table of
//! refused requests.

use axum::http::StatusCode;
use axum::response::Response;

use super::RequestSummary;
use crate::path;
use crate::problem::{Problem, ProblemNote};
use crate::route::is_for_devices;
use ringfort_admin::access::refusals::table::PresentedCredential;
use ringfort_node::Node;
use ringfort_observe::alarm::detect::TokenRefusal;
use ringfort_observe::alarm::rejections::{Fault, Rejection};
use ringfort_observe::refusals::LastRefusal;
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

    let names_bucket = matches!(route.path.split('/').nth(3), Some("{bucket}" | "{queue}"))
        || route.path.starts_with("/v1/buckets/");
    let bucket = if names_bucket {
        path::RESOURCE.extract(uri).ok()
    } else {
        None
    };

    if let Some(refusal) = token_refusal(code, credential) {
        node.refusals.record_refused_token(refusal, *from);
    }
    if !is_auth_failure(status) {
        if !is_for_devices(route.need) {
            return;
        }
        let Some(fault) = fault_of(status, code) else {
            return;
        };
        node.refusals.record_rejection(Rejection {
            code,
            fault,
            text: detail,
            bucket: bucket.as_deref(),
            from: *from,
            counted: true,
        });
    }

    let last = LastRefusal {
        from: *from,
        route: Some((route.method, route.path)),
        reason: reason.clone(),
    };
    node.refusals
        .record_refusal(code, credential, bucket.as_deref(), last);
}

/// Counts an operation that was refused inside a request that succeeded.
pub(super) fn count_refused_operation(
    node: &Node,
    caller: &Caller,
    bucket: &str,
    problem: &Problem,
) {
    if !is_ordinary(problem.status, problem.code) {
        let last = LastRefusal {
            from: caller.from,
            route: Some(("POST", "/v1/batch")),
            reason: problem.reason.clone(),
        };
        node.refusals.record_refusal(
            problem.code,
            &PresentedCredential::from_request(Some(caller), || None),
            Some(bucket),
            last,
        );
    }
}

/// Classifies a refusal for the alarm about refused tokens. `device_blocked` is left out, because
/// blocking is deliberate.
fn token_refusal(code: &str, credential: &PresentedCredential) -> Option<TokenRefusal> {
    match (code, credential) {
        ("unauthorized", PresentedCredential::Nothing { .. }) => Some(TokenRefusal::Missing),
        ("unauthorized", PresentedCredential::Invalid(..)) => Some(TokenRefusal::Unknown),
        ("forbidden", PresentedCredential::Token(_)) => Some(TokenRefusal::Forbidden),
        _ => None,
    }
}

fn is_auth_failure(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

/// Returns whose fault a refusal is, or `None` if it is ordinary or has its own alarm.
fn fault_of(status: StatusCode, code: &str) -> Option<Fault> {
    let fault = if status.is_server_error() {
        Fault::Cluster
    } else {
        Fault::Client
    };
    (!is_auth_failure(status) && !is_ordinary(status, code)).then_some(fault)
}

/// Whether healthy programs get this response all the time.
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
            // A gateway may try to acquire a register id just to learn who holds it.
            | "held"
            // The app has an alarm of its own.
            | "app_failed"
    )
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::fault_of;
    use ringfort_observe::alarm::rejections::Fault;

    #[test]
    fn a_missing_key_is_no_fault_but_a_missing_bucket_is() {
        assert_eq!(fault_of(StatusCode::NOT_FOUND, "no_such_key"), None);
        assert_eq!(
            fault_of(StatusCode::NOT_FOUND, "no_such_bucket"),
            Some(Fault::Client)
        );
        assert_eq!(
            fault_of(StatusCode::SERVICE_UNAVAILABLE, "no_quorum"),
            Some(Fault::Cluster)
        );
        assert_eq!(fault_of(StatusCode::UNAUTHORIZED, "unauthorized"), None);
    }
}
