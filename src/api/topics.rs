//! `POST /v1/kv/{bucket}` appends a value to a topic. A topic is a key prefix, and each appended
//! value is stored under a new key with that prefix. The new keys sort by time, except those
//! derived from an `Idempotency-Key` header that is not a version 7 UUID.

use axum::Json;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::describe::{OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use crate::{headers, kv};
use ringfort_base::codec::Blob;
use ringfort_base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_kv::requests::Receipt;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Action;
use ringfort_proto::watch::topic;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::telemetry::Operation;

/// The maximum length of a topic's prefix. It leaves room in the key for the generated suffix.
const PREFIX_BYTES_MAX: usize = KEY_BYTES_MAX - topic::GENERATED_KEY_BYTES_MAX;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::post(
                "/v1/kv/{bucket}",
                Need::WriteValues,
                "Append a value under a new time-ordered key",
                append,
            )
            .with_operation(Operation::Put)
            .accessing(AccessedData::KeysUnderPrefix)
            .described(describe_append),
        ],
        path_parameters: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Appended")]
pub struct AppendResponse {
    pub key: String,
    #[serde(flatten)]
    pub receipt: Receipt,
}

async fn append(State(node): State<Node>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let bucket = path::kv_bucket(parts.uri.path())?;
    let query = parameter::parse(&parts.uri, APPEND_PARAMETERS)?;
    let prefix = query.text("prefix")?.unwrap_or_default();
    if prefix.len() > PREFIX_BYTES_MAX {
        return Err(Problem::bad_parameter(format!(
            "`prefix` has at most {PREFIX_BYTES_MAX} bytes"
        )));
    }

    let options = kv::parse_write_options(&query, &parts.headers, parts.extensions.get())?;
    if options.if_absent || options.if_match.is_some() || options.context_token.is_some() {
        let detail =
            "an append makes a new key, so it takes no If-Match, If-None-Match or Ringfort-Context";
        return Err(Problem::bad_request("bad_condition", detail));
    }

    headers::reject_content_range(&parts.headers)?;
    let content_type = headers::stored_content_type(&parts.headers)?;
    let payload = body::read_all(&node, &parts.headers, body, VALUE_BYTES_MAX).await?;

    // With an `Idempotency-Key` header, derive the suffix of the new key from that header. A retry
    // then writes to the same key, and does not append a duplicate.
    let key_suffix = match parts
        .headers
        .get(headers::IDEMPOTENCY_KEY)
        .zip(options.idempotency_key.as_ref())
    {
        Some((header_value, scoped_idempotency_key)) => {
            topic::key_for_idempotent_append(header_value.as_bytes(), scoped_idempotency_key)
        }
        None => node.topics.next_key().await?,
    };

    let key = format!("{prefix}{key_suffix}");
    let action = Action::Put {
        content_type,
        body: Blob(payload.bytes.clone()),
        ttl_ms: None,
    };
    let receipt = node
        .kv
        .put(
            &bucket,
            Key::new(key.clone().into_bytes()).map_err(NodeError::from)?,
            action,
            options,
        )
        .await?;
    Ok((StatusCode::CREATED, Json(AppendResponse { key, receipt })).into_response())
}

const APPEND_PARAMETERS: &[Parameter] = &[
    kv::WRITE_QUORUM_PARAMETER,
    kv::TTL_PARAMETER,
    kv::IDEMPOTENCY_KEY_HEADER,
    parameter::query(
        "prefix",
        "The topic: a prefix for the new key",
        ParameterType::TextUpTo(PREFIX_BYTES_MAX),
        "room-7/",
    ),
];

fn describe_append() -> OperationSpec {
    let success_response =
        response::json::<AppendResponse>(201, "The value is stored on disk under `key`");
    kv::describe_write_responses()
        .without_statuses(&[200, 412, 414, 428])
        .with_responses(&[success_response])
        .with_parameters(APPEND_PARAMETERS)
        .value_body()
}
