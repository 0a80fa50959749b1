//! A definition is the configuration of a named resource, such as a bucket, a user or a task. This
//! module implements ETags and conditional requests for definitions. With these, a client can read,
//! edit and write back a definition without overwriting a concurrent change.

use axum::Json;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use crate::describe::{OperationSpec, response};
use crate::headers;
use crate::parameter::{self, ParameterType};
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::control::State;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::refusal::Reason;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// Identifies the definition that a request addresses, by its kind and name.
pub(crate) struct NamedDefinition<'a> {
    node: &'a Node,
    kind: Editable,
    name: &'a str,
}

/// The ETags listed in `If-Match` and `If-None-Match`. A list is empty if its header is absent.
struct Conditions {
    if_match: Vec<String>,
    if_none_match: Vec<String>,
}

impl<'a> NamedDefinition<'a> {
    pub(crate) fn new(node: &'a Node, kind: Editable, name: &'a str) -> Self {
        Self { node, kind, name }
    }

    /// Responds with the result of `build_view` as JSON, and with the definition's ETag. The JSON
    /// and the ETag always describe the same version.
    pub(crate) async fn respond_with_etag<
        T: Serialize,
        F: Future<Output = Result<T, NodeError>>,
    >(
        &self,
        build_view: impl Fn() -> F,
    ) -> Result<Response, Problem> {
        let current_etag = || self.node.control.state().etag(self.kind, self.name);

        // The loop repeats only if the definition has changed while the view was built.
        loop {
            let etag = current_etag();
            let mut response = Json(build_view().await?).into_response();
            if etag != current_etag() {
                continue;
            }

            if let Some(etag) = etag {
                let value = headers::header_value(&etag);
                response.headers_mut().insert(header::ETAG, value);
            }
            return Ok(response);
        }
    }

    /// Runs `change` if the request's `If-Match` and `If-None-Match` conditions hold. If `change`
    /// conflicts with a concurrent update, the conditions are checked again and `change` is
    /// retried.
    ///
    /// `change` must submit its Raft commands with the `Caller` that it receives. That `Caller`
    /// records the version of the cluster state on which the conditions were checked. The commands
    /// are rejected if a conflicting update has been applied since that version.
    pub(crate) async fn write_if_conditions_hold<T, F: Future<Output = Result<T, NodeError>>>(
        &self,
        caller: &Caller,
        request_headers: &HeaderMap,
        change: impl Fn(Caller) -> F,
    ) -> Result<T, Problem> {
        let conditions = Conditions {
            if_match: headers::comma_separated(request_headers, "if-match"),
            if_none_match: headers::comma_separated(request_headers, "if-none-match"),
        };
        if conditions.if_match.is_empty() && conditions.if_none_match.is_empty() {
            return Ok(change(caller.clone()).await?);
        }

        let check = |state: &State| self.check_conditions(&conditions, state);
        Ok(Box::pin(self.node.control.edit(caller, check, change)).await?)
    }

    fn check_conditions(&self, conditions: &Conditions, state: &State) -> Result<(), NodeError> {
        let etag = state.etag(self.kind, self.name);
        // Ignore the prefix `W/`, which a compressing proxy adds to mark the ETag as weak.
        let contains_current_etag = |tags: &[String]| {
            let mut tags = tags.iter().map(|tag| tag.trim_start_matches("W/"));
            etag.as_ref()
                .is_some_and(|etag| tags.any(|tag| tag == "*" || tag == etag))
        };

        let kind_and_name = format!("{} `{}`", self.kind.noun(), self.name.escape_debug());
        let reason = if contains_current_etag(&conditions.if_none_match) {
            format!("there is a {kind_and_name} already")
        } else if conditions.if_match.is_empty() || contains_current_etag(&conditions.if_match) {
            return Ok(());
        } else if etag.is_some() {
            format!("{kind_and_name} has changed since it was read")
        } else {
            format!("there is no {kind_and_name}")
        };
        Err(Reason::VersionChanged.because(reason).into())
    }
}

/// The status of a `PUT` that creates or updates a definition.
pub(crate) fn put_status(is_new: bool) -> StatusCode {
    if is_new {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    }
}

impl OperationSpec {
    /// Documents the conditional headers and the 412 response. Use it for a route that calls
    /// [`NamedDefinition::write_if_conditions_hold`].
    pub(crate) fn with_preconditions(self) -> Self {
        let etag_type = ParameterType::Text;
        self.with_parameters(&[
            parameter::header(
                "If-Match",
                "The `ETag` of a GET, which the definition must still have; `*` if it must exist",
                etag_type,
                "*",
            ),
            parameter::header(
                "If-None-Match",
                "`*` if the definition must not exist",
                etag_type,
                "*",
            ),
        ])
        .with_responses(&[response::problem(412, "A condition does not hold")])
    }
}
