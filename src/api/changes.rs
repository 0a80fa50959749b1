//! `/v1/changes` streams a bucket's changes. This module also implements long polling, in which a
//! read waits until one key changes.

use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

use crate::describe::{Content, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use crate::{describe, value};
use ringfort_base::limits::KEY_BYTES_MAX;
use ringfort_features::watch::subscription::EventId;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{change_stream, long_poll};
use ringfort_kv::requests::ReadValue;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::key::Key;
use ringfort_runtime::caller::Caller;

const BUCKET_PARAM: Param = Param::from_pattern("/v1/changes/{bucket}");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/changes/{bucket}",
                Need::ReadValues,
                "Stream a bucket's changes",
                stream_changes,
            )
            .accessing(AccessedData::KeysUnderPrefix)
            .described(describe_changes),
        ],
        path_parameters: Vec::new(),
    }
}

async fn stream_changes(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let bucket = BUCKET_PARAM.extract(&uri)?;
    let query = parameter::parse(&uri, CHANGES_PARAMETERS)?;
    let with_values = query.flag("values")?;
    let prefix = query.bytes("prefix").unwrap_or_default().to_vec();
    if prefix.len() > KEY_BYTES_MAX {
        return Err(Problem::bad_parameter(format!(
            "`prefix` has at most {KEY_BYTES_MAX} bytes, as a key has"
        )));
    }

    let last_event_id = headers
        .get("last-event-id")
        .and_then(|id| EventId::parse(id.to_str().ok()?));
    let subscription = node
        .watches
        .subscribe(&caller, &bucket, prefix, last_event_id)
        .await?;

    let source = change_stream::KeyChangeSource {
        subscription,
        with_values,
    };
    change_stream::respond(node, caller, source)
}

fn value_response(
    current_value: Option<&ReadValue>,
    request_headers: &HeaderMap,
) -> Result<Response, Problem> {
    match current_value {
        Some(value) => value::read_response(value, request_headers),
        None => Ok(value::no_such_key_error().into_response()),
    }
}

/// Long-polls one key for `GET /v1/kv/{bucket}/{key}`.
///
/// `is_wait_required` decides what happens if the key cannot be watched, for example because too
/// many buckets are watched already:
/// - If true (`?wait=`), the request fails.
/// - If false (the `Prefer` header, which a server may ignore), it gets an immediate response.
pub(crate) async fn long_poll_key(
    node: Node,
    caller: Caller,
    (bucket, key): (String, Key),
    headers: HeaderMap,
    (max_wait, is_wait_required): (Duration, bool),
) -> Result<Response, Problem> {
    // Check the bucket first: an unknown bucket is an error even if the wait is optional.
    node.control
        .view_with_bucket(&bucket)
        .await?
        .value_bucket(&bucket)?;

    let waiter = match node.watches.create_waiter(&caller, &bucket, &key).await {
        Err(error) if is_wait_required => return Err(error.into()),
        waiter => waiter.ok(),
    };

    let current_value = node.kv.get_for_watch(&bucket, &key).await?;
    let immediate_response = value_response(current_value.as_ref(), &headers)?;

    // Wait only if the client is up to date: its ETag matches, or it sent no ETag and the key has
    // no value.
    let unchanged_status = if headers.contains_key(header::IF_NONE_MATCH) {
        StatusCode::NOT_MODIFIED
    } else {
        StatusCode::NOT_FOUND
    };
    let mut waiter = match waiter {
        Some(waiter) if immediate_response.status() == unchanged_status => waiter,
        _ => return Ok(immediate_response),
    };

    Ok(long_poll::respond(
        &node.clone(),
        &caller.clone(),
        immediate_response,
        async move {
            let read_again = async || node.kv.get_for_watch(&bucket, &key).await;
            let current_value = tokio::select! {
                result = tokio::time::timeout(max_wait, waiter.wait_for_change(current_value.as_ref())) => match result {
                    Ok(result) => result?,
                    Err(_elapsed) => read_again().await?,
                },
                // When the node stops or is drained, all long polls end at once. Reading each key
                // again could cause thousands of simultaneous reads, so return the earlier value.
                // Each client then repeats its read on another node.
                interruption = node.watches.wait_for_forced_end(&caller) => interruption.map(|()| current_value.clone())?,
            };

            node.control.recheck_access(&caller)?;
            value_response(current_value.as_ref(), &headers)
        },
    ))
}

const CHANGES_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "prefix",
        "Only keys with this prefix",
        ParameterType::TextUpTo(KEY_BYTES_MAX),
        "ED",
    ),
    parameter::query(
        "values",
        "Add each value up to 64 KiB, as `value`, `text` or `value_b64`",
        ParameterType::TRUE_OR_FALSE,
        "true",
    ),
    parameter::header(
        "Last-Event-ID",
        "Resume after this event, if this node still can",
        ParameterType::TextUpTo(64),
        "3f9c-42",
    ),
];

fn describe_changes() -> OperationSpec {
    let description = "Server-sent events. `change` has `key` (or `key_b64`), `etag`, `deleted`, `size`, and optionally \
        `expires` and `siblings`. `reset` is sent first, and whenever a change may have been missed. `beat` is sent \
        every 5 s. `end` is the last event, and has a `reason`";
    let responses = [
        (200, description, Content::ServerSentEvents),
        response::problem(404, "There is no such bucket"),
        response::problem(
            409,
            "The bucket holds files, an update is not finished, or too many buckets are watched",
        ),
    ];
    describe::from_responses(&responses).with_parameters(CHANGES_PARAMETERS)
}
