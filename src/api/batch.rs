//! `/v1/batch` runs many reads and writes in one request, each with its own result. The operations
//! are independent: if one fails, the others are not affected.

use std::fmt;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use parking_lot::Mutex;
use ringfort_http::{body, count, gate};
use ringfort_runtime::join::join_all;
use schemars::JsonSchema;
use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;
use serde_json::value::RawValue;
use tokio::sync::Semaphore;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::headers::scoped_idempotency_key;
use crate::json_body;
use crate::value::no_such_key_error;
use ringfort_base::codec::Blob;
use ringfort_base::limits::VALUE_BYTES_MAX;
use ringfort_base::{codec, schema};
use ringfort_features::fleets;
use ringfort_features::queues::nested::JobRun;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_kv::requests::{ReadOptions, Receipt, WriteOptions};
use ringfort_node::Node;
use ringfort_observe::outcomes::{DELETES, READS, SeriesKind, SeriesResult, WRITES};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::embed;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Action, Sibling, check_content_type, coding};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::outcomes::Outcome;
use ringfort_runtime::share::{Pool, SharePermit, WRITE_OVERHEAD_BYTES};
use ringfort_runtime::telemetry::Operation;

/// The maximum size of a batch request's body. Five maximum-size values fit, including their base64
/// and JSON overhead.
const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The maximum total size of the values in one batch response, unless the caller is the deployed
/// app, which has its own limit. Without a limit, a response with a thousand maximum-size values
/// would need gigabytes of memory.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The most operations in one batch.
pub(crate) const BATCH_OPS_MAX: usize = 1000;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::post(
                "/v1/batch",
                Need::AnyValues,
                "Run a batch of independent reads and writes",
                run_batch,
            )
            .with_operation(Operation::Batch)
            .accessing(AccessedData::CheckedByHandler)
            .described(describe_batch),
        ],
        path_parameters: Vec::new(),
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Batch<'a> {
    #[serde(borrow)]
    #[schemars(with = "Vec<Op>", length(max = BATCH_OPS_MAX))]
    ops: Ops<'a>,
}

/// The first [`BATCH_OPS_MAX`] operations of a batch. Further operations are counted but not
/// stored, because a parsed operation takes ten times the memory of its JSON.
struct Ops<'a> {
    parsed_ops: Vec<Op<'a>>,
    total_count: usize,
}

impl<'a> Ops<'a> {
    fn ops_within_limit(&self) -> Result<&[Op<'a>], Problem> {
        if self.total_count > BATCH_OPS_MAX {
            let detail = format!(
                "{} operations; {BATCH_OPS_MAX} are possible; nothing was changed",
                self.total_count
            );
            return Err(Problem::unprocessable("too_many_operations", detail));
        }
        Ok(&self.parsed_ops)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Ops<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(OpsVisitor)
    }
}

struct OpsVisitor;

impl<'de> Visitor<'de> for OpsVisitor {
    type Value = Ops<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Self::Value, A::Error> {
        let mut parsed_ops = Vec::new();
        while parsed_ops.len() < BATCH_OPS_MAX {
            match sequence.next_element()? {
                Some(op) => parsed_ops.push(op),
                None => {
                    return Ok(Ops {
                        total_count: parsed_ops.len(),
                        parsed_ops,
                    });
                }
            }
        }

        let mut total_count = parsed_ops.len();
        while sequence.next_element::<IgnoredAny>()?.is_some() {
            total_count += 1;
        }
        Ok(Ops {
            parsed_ops,
            total_count,
        })
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "BatchOp")]
struct Op<'a> {
    op: OpKind,
    bucket: String,
    key: Option<String>,
    #[schemars(transform = schema::base64)]
    key_b64: Option<String>,
    /// A JSON value, stored byte for byte as `application/json`.
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    #[schemars(transform = schema::base64)]
    value_b64: Option<String>,
    content_type: Option<String>,
    content_encoding: Option<String>,
    /// The causal context of the read that this write is based on. It identifies the values that
    /// the write replaces.
    context: Option<String>,
    #[schemars(transform = schema::duration)]
    ttl: Option<String>,
}

#[derive(Deserialize, Clone, Copy, PartialEq, Eq, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "BatchOpKind")]
enum OpKind {
    Get,
    Put,
    Delete,
    Patch,
}

/// One result per operation, in request order.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "BatchAnswers")]
pub struct BatchResponse {
    results: Vec<OpResult>,
}

#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "BatchAnswer")]
enum OpResult {
    Read {
        status: u16,
        #[serde(flatten)]
        value: EncodedValue,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        unavailable_fields: Vec<String>,
    },
    // The key has several concurrent values.
    Several {
        status: u16,
        siblings: Vec<EncodedValue>,
        context: String,
    },
    Written {
        status: u16,
        receipt: Receipt,
    },
    Refused {
        status: u16,
        code: &'static str,
        detail: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(transform = schema::one_of(&["failed", "unknown"]))]
        outcome: Option<&'static str>,
    },
}

/// A stored value in a response. A JSON value is returned byte for byte as it is stored.
#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ListedValue")]
pub struct EncodedValue {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::base64)]
    pub value_b64: Option<String>,
    pub content_type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_encoding: Option<String>,
    /// The value as text, if it is UTF-8 but not JSON. Only key listings use this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The causal context. Send it with a write to replace this value. Present only in a batch
    /// response, and only if the key has exactly one value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
}

impl EncodedValue {
    /// Encodes a sibling (one of a key's concurrent values) as embedded JSON if possible, and
    /// otherwise in base64. `is_json_type` selects the content types that may be embedded. Returns
    /// `None` if the sibling is deleted or expired.
    fn from_sibling(
        sibling: &Sibling,
        now_ms: u64,
        is_json_type: impl Fn(&str) -> bool,
    ) -> Option<Self> {
        let (content_type, body) = sibling.live_value(now_ms)?;
        let json = if is_json_type(content_type) && sibling.content_encoding().is_empty() {
            Some(&*body.0)
        } else {
            None
        };
        let value = json
            .and_then(|json| embed::JsonPortability::classify(json).as_portable())
            .map(RawValue::to_owned);

        Some(Self {
            value_b64: value.is_none().then(|| codec::base64(&body.0)),
            value,
            content_type: content_type.to_owned(),
            content_encoding: Some(sibling.content_encoding().to_owned())
                .filter(|coding| !coding.is_empty()),
            text: None,
            context: None,
            etag: None,
        })
    }

    /// Encodes a value for a key listing in the same way as `/v1/changes` does: as `value` if it is
    /// JSON, else as `text` if it is UTF-8, else as `value_b64`. A value with a content encoding is
    /// always sent as `value_b64`.
    pub(crate) fn for_listing(sibling: &Sibling, now_ms: u64) -> Option<Self> {
        let encoded = Self::from_sibling(sibling, now_ms, coding::may_be_json)?;
        if encoded.value.is_some() || encoded.content_encoding.is_some() {
            return Some(encoded);
        }

        let (_, body) = sibling.live_value(now_ms)?;
        let text = std::str::from_utf8(&body.0).ok();
        let value_b64 = if text.is_some() {
            None
        } else {
            encoded.value_b64
        };
        Some(Self {
            value_b64,
            text: text.map(str::to_owned),
            ..encoded
        })
    }
}

pub async fn run_batch(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<BatchResponse>, Problem> {
    let (parts, body) = request.into_parts();
    let request_body = body::read_all(&node, &parts.headers, body, BATCH_BYTES_MAX).await?;
    let batch: Batch = body::from_json(&request_body.bytes)?;
    let ops = batch.ops.ops_within_limit()?;
    let request_idempotency_key = scoped_idempotency_key(&parts.headers, Some(&caller))?;
    fleets::admit_batch(&caller, ops.len())
        .map_err(|reason| gate::device_refusal(&node, reason))?;

    // If the deployed JavaScript app sends this batch while it processes a queue job, attribute the
    // written bytes to that job. They are later charged to the write quota of the device that
    // enqueued the job.
    if let Some(job_run) = parts.extensions.get::<Arc<JobRun>>() {
        let write_bytes: usize = ops
            .iter()
            .filter(|op| !matches!(op.op, OpKind::Get))
            .map(|op| WRITE_OVERHEAD_BYTES + write_size(op))
            .sum();
        job_run.add_written_bytes(write_bytes as u64);
    }

    let share_permit = caller
        .share
        .as_ref()
        .map(|share| share.overdraw(Pool::Responses, 0));
    let limit_bytes = if caller.is_app() {
        ringfort_apps::host::REPLY_BYTES_MAX
    } else {
        RESPONSE_BYTES_MAX
    };
    let budget = Mutex::new(ResponseBudget {
        limit_bytes,
        remaining_bytes: limit_bytes,
        share_permit,
    });

    let read_permits = Semaphore::new(if caller.share.is_some() {
        DEVICE_CONCURRENT_READS_MAX
    } else {
        ops.len()
    });

    // Derive a separate idempotency key for each operation by appending its index. Otherwise, if
    // the batch wrote one value twice, the second write would look like a retry of the first.
    let idempotency_key_of = |index: usize| {
        request_idempotency_key
            .as_ref()
            .map(|key| [key.as_slice(), format!("\0{index}").as_bytes()].concat())
    };
    let run_at_index = |(index, op)| {
        run_operation(
            &node,
            &caller,
            op,
            idempotency_key_of(index),
            &read_permits,
            &budget,
        )
    };
    let results = join_all(ops.iter().enumerate().map(run_at_index)).await;
    Ok(Json(BatchResponse { results }))
}

/// Parses and validates a batch request without a node, for the fuzzer.
pub fn fuzz_request_body(bytes: &[u8]) -> Result<(), Problem> {
    let batch: Batch = body::from_json(bytes)?;
    for op in batch.ops.ops_within_limit()? {
        let _errors = (parse_key(op).err(), parse_action(op).err());
    }
    Ok(())
}

/// Runs one operation, and counts its outcome in the metrics. A failure becomes
/// [`OpResult::Refused`].
async fn run_operation(
    node: &Node,
    caller: &Caller,
    op: &Op<'_>,
    idempotency_key: Option<Vec<u8>>,
    read_permits: &Semaphore,
    budget: &Mutex<ResponseBudget>,
) -> OpResult {
    let result = match op.op {
        OpKind::Get => {
            let _permit = read_permits.acquire().await;
            read(node, caller, op, budget).await
        }
        OpKind::Put | OpKind::Delete | OpKind::Patch => {
            write(node, caller, op, idempotency_key).await
        }
    };

    let activity = match op.op {
        OpKind::Get => READS,
        OpKind::Put | OpKind::Patch => WRITES,
        OpKind::Delete => DELETES,
    };
    let series_result = match &result {
        Ok(OpResult::Several { .. }) => SeriesResult::Siblings,
        Ok(_) => SeriesResult::Ok,
        Err(problem) => SeriesResult::from_name(problem.code),
    };
    let token_name = if caller.via == Via::Token {
        &*caller.name
    } else {
        ""
    };
    let outcome = Outcome {
        token_name,
        ..Outcome::new(activity, (SeriesKind::Bucket, &op.bucket), series_result)
    };
    count::record_batch_operation(node, caller, &outcome, result.as_ref().err());

    result.unwrap_or_else(|problem| {
        let Problem {
            status,
            code,
            detail,
            outcome,
            ..
        } = problem;
        OpResult::Refused {
            status: status.as_u16(),
            code,
            detail,
            outcome,
        }
    })
}

/// Returns the operation's key, after checking that the caller may access it.
fn authorized_key(
    node: &Node,
    caller: &Caller,
    permission: Need,
    op: &Op<'_>,
) -> Result<Key, Problem> {
    caller.check(permission)?;
    let key = parse_key(op)?;
    if !caller.is_allowed_on_key(permission, &op.bucket, &key) {
        return Err(caller.outside_areas_error("this key is outside").into());
    }

    ringfort_http::reach::check_raw_access(node, caller, permission, &op.bucket)?;
    Ok(key)
}

fn parse_key(op: &Op<'_>) -> Result<Key, Problem> {
    let key_bytes = match (&op.key, &op.key_b64) {
        (Some(key), None) => key.clone().into_bytes(),
        (None, Some(key)) => decode_base64(key)?,
        (Some(_), Some(_)) | (None, None) => {
            return Err(Problem::unprocessable(
                "bad_document",
                "one of `key` and `key_b64` is needed",
            ));
        }
    };
    Ok(Key::new(key_bytes).map_err(NodeError::from)?)
}

fn decode_base64(text: &str) -> Result<Vec<u8>, Problem> {
    codec::from_base64(text)
        .ok_or_else(|| Problem::unprocessable("bad_document", "a _b64 field is not base64"))
}

/// Reads one key. Fails if the key's values exceed the response's remaining size budget.
async fn read(
    node: &Node,
    caller: &Caller,
    op: &Op<'_>,
    budget: &Mutex<ResponseBudget>,
) -> Result<OpResult, Problem> {
    let key = authorized_key(node, caller, Need::ReadValues, op)?;

    let stored_value = node
        .kv
        .get(&op.bucket, &key, ReadOptions::default())
        .await?
        .ok_or_else(no_such_key_error)?;

    let value_bytes: usize = stored_value
        .object
        .live_siblings(stored_value.now_ms)
        .filter_map(|sibling| sibling.live_value(stored_value.now_ms))
        .map(|(_, body)| body.0.len())
        .sum();
    budget.lock().charge(value_bytes)?;

    let encode = |sibling| {
        EncodedValue::from_sibling(sibling, stored_value.now_ms, |content_type| {
            content_type == "application/json"
        })
    };
    let values: Vec<EncodedValue> = stored_value
        .object
        .live_siblings(stored_value.now_ms)
        .filter_map(encode)
        .collect();

    match <[EncodedValue; 1]>::try_from(values) {
        Ok([value]) => {
            let value = EncodedValue {
                context: Some(stored_value.context),
                etag: Some(stored_value.object.etag(stored_value.now_ms)),
                ..value
            };
            Ok(OpResult::Read {
                status: 200,
                value,
                unavailable_fields: stored_value.unavailable_fields,
            })
        }
        Err(values) if values.is_empty() => Err(no_such_key_error()),
        Err(siblings) => Ok(OpResult::Several {
            status: 300,
            siblings,
            context: stored_value.context,
        }),
    }
}

/// The maximum number of concurrent reads in one batch of a caller with a resource quota
/// (`Caller::share`), such as a device. [`ResponseBudget`] alone cannot bound the batch's memory
/// use, because each read buffers its value from several replicas before the budget is charged.
const DEVICE_CONCURRENT_READS_MAX: usize = 8;

/// Limits the total size of the values in one response. If the caller has a resource quota, the
/// values also count against that quota, through `share_permit`.
struct ResponseBudget {
    limit_bytes: usize,
    remaining_bytes: usize,
    share_permit: Option<SharePermit>,
}

impl ResponseBudget {
    /// Deducts `bytes` from the budget. Fails if the budget or the caller's quota is too small.
    fn charge(&mut self, bytes: usize) -> Result<(), Problem> {
        let Some(remaining_bytes) = self.remaining_bytes.checked_sub(bytes) else {
            let detail = format!(
                "the values of one response have {} bytes at most; read this one separately",
                self.limit_bytes
            );
            return Err(Problem::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "answer_too_large",
                detail,
            ));
        };

        if let Some(share_permit) = &mut self.share_permit {
            share_permit.grow(bytes)?;
        }
        self.remaining_bytes = remaining_bytes;
        Ok(())
    }
}

/// Returns the size of a write's key and value. The size of base64 fields is an estimate.
fn write_size(op: &Op<'_>) -> usize {
    let decoded_size =
        |base64: &Option<String>| base64.as_ref().map_or(0, |text| text.len() / 4 * 3);

    let key_bytes = match &op.key {
        Some(key) => key.len(),
        None => decoded_size(&op.key_b64),
    };
    let value_bytes = match op.value {
        Some(json) => json.get().len(),
        None => decoded_size(&op.value_b64),
    };
    key_bytes + value_bytes
}

async fn write(
    node: &Node,
    caller: &Caller,
    op: &Op<'_>,
    idempotency_key: Option<Vec<u8>>,
) -> Result<OpResult, Problem> {
    let key = authorized_key(node, caller, Need::WriteValues, op)?;
    let action = parse_action(op)?;
    caller.check_may_bound_counter(&action, &op.bucket, &key)?;
    if let Some(share) = &caller.share {
        share.admit_write(write_size(op))?;
    }

    let ttl_ms = json_body::ttl_ms("ttl", op.ttl.as_deref())?;
    let options = WriteOptions {
        context_token: op.context.clone(),
        ttl_ms,
        idempotency_key,
        ..WriteOptions::default()
    };

    let receipt = node.kv.put(&op.bucket, key, action, options).await?;
    Ok(OpResult::Written {
        status: 200,
        receipt,
    })
}

fn parse_action(op: &Op<'_>) -> Result<Action, Problem> {
    match (op.op, op.value, &op.value_b64) {
        (OpKind::Delete, None, None) => Ok(Action::Delete),
        (OpKind::Patch, Some(value), None) => crate::maps::parse_patch(
            op.content_type.as_deref().unwrap_or_default(),
            value.get().as_bytes(),
        ),
        (OpKind::Put, Some(value), None) => {
            put_action("application/json", "", value.get().as_bytes().to_vec())
        }
        (OpKind::Put, None, Some(value)) => put_action(
            op.content_type.as_deref().unwrap_or_default(),
            op.content_encoding.as_deref().unwrap_or_default(),
            decode_base64(value)?,
        ),
        _ => Err(Problem::unprocessable(
            "bad_document",
            "a put has one of `value` and `value_b64`, a patch has `value`, a delete neither",
        )),
    }
}

fn put_action(
    content_type: &str,
    content_encoding: &str,
    body: Vec<u8>,
) -> Result<Action, Problem> {
    if body.len() > VALUE_BYTES_MAX {
        let detail = format!(
            "the value has {} bytes; {VALUE_BYTES_MAX} are possible",
            body.len()
        );
        return Err(Problem::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "too_large",
            detail,
        ));
    }

    check_content_type(content_type).map_err(NodeError::from)?;
    let content_type = coding::join(content_type, content_encoding)
        .map_err(|error| Problem::unprocessable("bad_document", error.to_string()))?;
    Ok(Action::Put {
        content_type,
        body: Blob(body.into()),
        ttl_ms: None,
    })
}

fn describe_batch() -> OperationSpec {
    let example = json!({ "ops": [{ "op": "put", "bucket": "airports", "key": "EDDF", "value": { "iata": "FRA" } }] });
    let responses = [
        response::json::<BatchResponse>(200, "One result per operation, in request order"),
        response::problem(413, "The document is larger than 8 MiB"),
        response::problem(
            422,
            "A field is unknown or of a wrong type, or there are too many operations",
        ),
    ];

    describe::from_responses(&responses)
        .with_parameters(&[crate::kv::IDEMPOTENCY_KEY_HEADER])
        .json_body::<Batch>(example)
}

#[cfg(test)]
mod tests {
    use super::{BATCH_OPS_MAX, Batch, fuzz_request_body};
    use ringfort_http::body;

    /// Builds a batch of `count` operations whose last operation is `last_op`.
    fn batch_json(count: usize, last_op: &str) -> String {
        format!(
            r#"{{"ops":[{}{last_op}]}}"#,
            r#"{"op":"get","bucket":"b","key":"k"},"#.repeat(count - 1)
        )
    }

    #[test]
    fn operations_beyond_the_limit_are_counted_but_not_stored() {
        let last_op = r#"{"op":"get","bucket":"b","key":"last"}"#;
        for count in [1, BATCH_OPS_MAX, BATCH_OPS_MAX + 1, 100 * BATCH_OPS_MAX] {
            let text = batch_json(count, last_op);
            let batch: Batch = body::from_json(text.as_bytes()).unwrap();
            assert_eq!(
                (batch.ops.parsed_ops.len(), batch.ops.total_count),
                (count.min(BATCH_OPS_MAX), count)
            );
            assert_eq!(batch.ops.ops_within_limit().is_ok(), count <= BATCH_OPS_MAX);
        }
    }

    #[test]
    fn an_invalid_or_oversized_batch_is_refused_with_a_specific_error() {
        let refusal_of = |text: &str| {
            let problem = fuzz_request_body(text.as_bytes()).unwrap_err();
            (problem.status.as_u16(), problem.code, problem.detail)
        };
        let assert_refused = |text: &str, status, code, detail: &str| {
            let (actual_status, actual_code, message) = refusal_of(text);
            assert!(
                (actual_status, actual_code) == (status, code),
                "{actual_status} {actual_code} {message}"
            );
            assert!(
                message.contains(detail),
                "{actual_status} {actual_code} {message}"
            );
        };

        assert_refused(
            r#"{"ops":7}"#,
            422,
            "bad_document",
            "`ops`: invalid type: integer `7`, expected a sequence",
        );
        assert_refused(
            &batch_json(BATCH_OPS_MAX, r#"{"op":"get"}"#),
            422,
            "bad_document",
            "missing field `bucket`",
        );
        assert_refused(
            &batch_json(BATCH_OPS_MAX + 1, r#"{"op":"#),
            400,
            "bad_json",
            "line 1 column ",
        );
        assert_refused(
            &batch_json(BATCH_OPS_MAX + 1, "{}"),
            422,
            "too_many_operations",
            "1001 operations; 1000 are possible",
        );
    }

    #[test]
    fn the_error_for_an_oversized_response_states_the_limit() {
        let mut budget = super::ResponseBudget {
            limit_bytes: 4711,
            remaining_bytes: 4711,
            share_permit: None,
        };

        assert!(format!("{:?}", budget.charge(4712).unwrap_err()).contains("4711"));
    }
}
