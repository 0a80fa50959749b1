//! `/v1/changes` streams a bucket's changes. This module also implements the long poll of one key.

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
use ringfort_http::reach::Touches;
use ringfort_http::route::Route;
use ringfort_http::{change_stream, long_poll};
use ringfort_kv::requests::Value;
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
                changes,
            )
            .touching(Touches::Keys)
            .described(describe_changes),
        ],
        in_path: Vec::new(),
    }
}

async fn changes(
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

    let source = change_stream::Keys {
        subscription,
        with_values,
    };
    change_stream::answer(node, caller, source)
}

fn value_response(found: Option<&Value>, request_headers: &HeaderMap) -> Result<Response, Problem> {
    match found {
        Some(value) => value::read_response(value, request_headers),
        None => Ok(value::no_such_key().into_response()),
    }
}

/// Long-polls one key for `GET /v1/kv/{bucket}/{key}?wait=`. If the key cannot be watched, the
/// request fails when `is_required` is set. A wait from the `Prefer` header is optional, and is
/// skipped instead.
pub(crate) async fn long_poll_key(
    node: Node,
    caller: Caller,
    (bucket, key): (String, Key),
    headers: HeaderMap,
    (wait, is_required): (Duration, bool),
) -> Result<Response, Problem> {
    // An unknown bucket is an error even if the wait is optional.
    node.control
        .view_with_bucket(&bucket)
        .await?
        .named(&bucket)?;

    let waiter = match node.watches.waiter(&caller, &bucket, &key).await {
        Err(error) if is_required => return Err(error.into()),
        waiter => waiter.ok(),
    };

    let found = node.keys.get_watched(&bucket, &key).await?;
    let immediate = value_response(found.as_ref(), &headers)?;

    // Wait only if the client is up to date: its ETag matches, or it sent none and the key has no
    // value.
    let unchanged_status = if headers.contains_key(header::IF_NONE_MATCH) {
        StatusCode::NOT_MODIFIED
    } else {
        StatusCode::NOT_FOUND
    };
    let mut waiter = match waiter {
        Some(waiter) if immediate.status() == unchanged_status => waiter,
        _ => return Ok(immediate),
    };

    Ok(long_poll::answer(
        &node.clone(),
        &caller.clone(),
        immediate,
        async move {
            let read = async || node.keys.get_watched(&bucket, &key).await;
            let found = tokio::select! {
                changed = tokio::time::timeout(wait, waiter.changed(found.as_ref())) => match changed {
                    Ok(changed) => changed?,
                    Err(_elapsed) => read().await?,
                },
                // The node is stopping or redirecting its clients, which ends all long polls at
                // once. Return the value already read, to avoid thousands of reads; each client
                // reads again at another node.
                dismissed = node.watches.dismissed(&caller) => dismissed.map(|()| found.clone())?,
            };

            node.control.recheck_access(&caller)?;
            value_response(found.as_ref(), &headers)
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
    let events = "Server-sent events. `change` has `key` (or `key_b64`), `etag`, `deleted`, `size`, and optionally \
        `expires` and `siblings`. `reset` is sent first, and whenever a change may have been missed. `beat` is sent \
        every 5 s. `end` is the last event, and has a `reason`";
    let responses = [
        (200, events, Content::Events),
        response::problem(404, "There is no such bucket"),
        response::problem(
            409,
            "The bucket holds files, an update is not finished, or too many buckets are watched",
        ),
    ];
    describe::from_responses(&responses).with_parameters(CHANGES_PARAMETERS)
}
