//! `PATCH /v1/kv/{bucket}/{key}` changes fields of a record in a `map` bucket. Such a bucket stores
//! JSON records whose fields can be updated individually.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::IntoResponse;
use futures_util::FutureExt;
use ringfort_base::limits::VALUE_BYTES_MAX;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_kv::requests::Receipt;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::map::patch::Patch;
use ringfort_proto::kv::object::Action;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::telemetry::Operation;
use schemars::JsonSchema;
use serde_json::{Map, Value, json};

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::headers;
use crate::kv::{self, EMPTY_KEY_PATH, KEY_PATH};
use crate::parameter::{self, Parameter};

const PATCH_PARAMETERS: &[Parameter] = &[
    kv::WRITE_QUORUM_PARAMETER,
    kv::TTL_PARAMETER,
    kv::CONTEXT_HEADER,
    kv::IDEMPOTENCY_KEY_HEADER,
];
const MERGE_PATCH_MEDIA_TYPE: &str = "application/merge-patch+json";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::patch(
                KEY_PATH,
                Need::WriteValues,
                "Change fields of a record in a map bucket",
                patch,
            )
            .with_operation(Operation::Put)
            .accessing(AccessedData::Key)
            .with_direct_handler(|node, request| {
                Box::pin(patch(State(node), request).map(IntoResponse::into_response))
            })
            .described(describe_patch),
            Route::patch(
                EMPTY_KEY_PATH,
                Need::WriteValues,
                "An empty key is refused",
                patch,
            )
            .with_operation(Operation::Put)
            .accessing(AccessedData::Nothing)
            .described(OperationSpec::default),
        ],
        path_parameters: Vec::new(),
    }
}

/// Parses a patch according to its content type. JSON Merge Patch is supported, and JSON Patch is
/// rejected. Any other content type selects Ringfort's own field operations, such as `add` and
/// `set`. This lets them work with `curl -d`, which sends a form content type by default.
pub(crate) fn parse_patch(content_type: &str, body: &[u8]) -> Result<Action, Problem> {
    let media_type = content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let patch = match media_type.as_str() {
        MERGE_PATCH_MEDIA_TYPE => Patch::parse_merge_patch(body),
        "application/json-patch+json" => {
            let reason = format!(
                "JSON Patch (RFC 6902) is not supported; send operations or {MERGE_PATCH_MEDIA_TYPE}"
            );
            return Err(NodeError::BadPatch(reason).into());
        }
        _ => Patch::parse_operations(body),
    };
    let patch = patch.map_err(|error| NodeError::BadPatch(error.to_string()))?;
    Ok(Action::Patch(patch))
}

async fn patch(State(node): State<Node>, request: Request) -> Result<Json<Receipt>, Problem> {
    let (parts, body) = request.into_parts();
    let (bucket, key) = path::kv_bucket_and_key(parts.uri.path())?;
    let options = kv::parse_write_options(
        &parameter::parse(&parts.uri, PATCH_PARAMETERS)?,
        &parts.headers,
        parts.extensions.get(),
    )?;

    let request_body = body::read_all(&node, &parts.headers, body, VALUE_BYTES_MAX).await?;
    let content_type =
        headers::text_value(&parts.headers, &header::CONTENT_TYPE)?.unwrap_or_default();
    let action = parse_patch(content_type, &request_body.bytes)?;

    if let Some(caller) = parts.extensions.get::<Caller>() {
        caller.check_may_bound_counter(&action, &bucket, &key)?;
    }
    Ok(Json(node.kv.put(&bucket, key, action, options).await?))
}

fn describe_patch() -> OperationSpec {
    let operations =
        json!({ "visits": { "add": 1 }, "tags": { "put": ["vip"] }, "name": { "set": "Ann" } });
    let spec = kv::describe_write_responses()
        .with_parameters(PATCH_PARAMETERS)
        .without_statuses(&[412, 428, 429])
        .with_responses(&[
            response::json::<Receipt>(200, "The change is stored on disk"),
            response::problem(
                409,
                "A strong field would pass `least` or `most`, or the idempotency key was used for another request",
            ),
            response::problem(
                422,
                "The patch is malformed, or conflicts with the bucket, a field's type or a limit; nothing was changed",
            ),
        ]);

    let merge_patch = json!({ "name": "Ann", "nickname": null });
    spec.json_body::<RecordPatch>(operations).body(
        MERGE_PATCH_MEDIA_TYPE,
        describe::schema::<Map<String, Value>>(),
        merge_patch,
    )
}

// `RecordPatch` and `FieldOperation` exist only to generate the schema of the request body.
#[derive(JsonSchema)]
#[expect(
    dead_code,
    reason = "`Patch::parse_operations` reads this form, and names the field of each mistake"
)]
struct RecordPatch(BTreeMap<String, FieldOperation>);

#[derive(Default, JsonSchema)]
#[serde(default)]
#[expect(dead_code, reason = "as for `RecordPatch`")]
struct FieldOperation {
    /// The amount to add to a counter.
    add: i64,
    /// With `add`: the patch is rejected if the counter would fall below this value.
    least: i64,
    /// With `add`: the patch is rejected if the counter would rise above this value.
    most: i64,
    /// The members to add to a set.
    #[schemars(length(max = 1000))]
    put: Vec<Value>,
    /// The members to remove from a set, or `true` to remove the whole field.
    #[schemars(extend("oneOf" = [{ "type": "array", "items": {}, "maxItems": 1000 }, { "const": true }]))]
    remove: Value,
    /// The field's new value.
    set: Value,
    #[serde(flatten)]
    children: BTreeMap<String, FieldOperation>,
}
