//! `/v1/register` serves locks. A "register" is a bucket of locks, and an "id" is the name of one
//! lock, for example a device id. Each lock has at most one holder, and stores a value (its state)
//! that only the holder may save.
//!
//! A client program acquires a lock with `take_id`, and receives a fencing token (`fence`) that it
//! must send with each save. A save with a stale token is refused, but its payload is kept as a
//! "refused state" for an operator to inspect.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::FutureExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, ParameterType};
use crate::refusal::not_found;
use crate::{headers, kv, lists, value};
use ringfort_base::codec::Blob;
use ringfort_base::limits::VALUE_BYTES_MAX;
use ringfort_base::schema;
use ringfort_features::register::{
    IdFilter, IdView, RefusedView, ReleaseOutcome, SaveOutcome, SavedState, TakeOutcome,
};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::coding;
use ringfort_proto::tasks::program::ProgramSession;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::telemetry::Operation;

const BUCKET_PARAM: Param = Param::from_pattern("/v1/register/{bucket}");
const REFUSED_STATE_PARAM: Param = Param::from_pattern(REFUSED_STATE_PATH);

mod described;

const FENCE_HEADER: HeaderName = HeaderName::from_static("ringfort-fence");
const HOLDER_HEADER: HeaderName = HeaderName::from_static("ringfort-holder");
/// The maximum and default number of refused states on a page.
const REFUSED_STATES_PER_PAGE_MAX: usize = 100;

const ID_PATH: &str = "/v1/register/{bucket}/{id}";
const REFUSED_STATE_PATH: &str = "/v1/register/{bucket}/{id}/refused/{kept}";

#[expect(clippy::too_many_lines, reason = "a table")]
pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                ID_PATH,
                Need::ReadValues,
                "Get the current and next holder of an id",
                show_holder,
            )
            .with_operation(Operation::Get)
            .accessing(AccessedData::RegisterId)
            .with_direct_handler(|node, request| {
                Box::pin(show_holder(State(node), request).map(IntoResponse::into_response))
            })
            .described(described::show_holder),
            Route::post(
                ID_PATH,
                Need::WriteValues,
                "Take an id, and get its state and a fence",
                take_id,
            )
            .with_operation(Operation::Put)
            .accessing(AccessedData::RegisterId)
            .described(described::take_id)
            .without_body(),
            Route::put(
                ID_PATH,
                Need::WriteValues,
                "Save the state of an id under its fence",
                save_state,
            )
            .with_operation(Operation::Put)
            .accessing(AccessedData::RegisterId)
            .described(described::save_state),
            Route::delete(ID_PATH, Need::WriteValues, "Release an id", release_id)
                .without_write_quota()
                .with_operation(Operation::Delete)
                .accessing(AccessedData::RegisterId)
                .described(described::release_id),
            Route::get(
                "/v1/register/{bucket}/{id}/state",
                Need::ReadValues,
                "Read the state of an id",
                read_state,
            )
            .with_operation(Operation::Get)
            .accessing(AccessedData::RegisterId)
            .described(described::read_state),
            Route::get(
                "/v1/register/{bucket}",
                Need::ReadValues,
                "List ids with their holders",
                list_ids,
            )
            .with_operation(Operation::List)
            .accessing(AccessedData::KeysUnderPrefix)
            .described(described::list_ids),
            Route::get(
                "/v1/register/{bucket}/{id}/refused",
                Need::ReadValues,
                "List an id's refused states",
                list_refused_states,
            )
            .accessing(AccessedData::RegisterId)
            .described(described::list_refused_states),
            Route::get(
                "/v1/buckets/{name}/refused",
                Need::ReadValues,
                "List a register's refused states",
                list_refused_states,
            )
            .accessing(AccessedData::Bucket)
            .described(described::list_refused_states),
            Route::get(
                REFUSED_STATE_PATH,
                Need::ReadValues,
                "Read a refused state",
                read_refused_state,
            )
            .accessing(AccessedData::RegisterId)
            .described(described::read_refused_state),
            Route::delete(
                REFUSED_STATE_PATH,
                Need::Data,
                "Discard a refused state",
                discard_refused_state,
            )
            .accessing(AccessedData::RegisterId)
            .described(described::no_content_write),
            Route::post(
                "/v1/register/{bucket}/{id}/restore",
                Need::Operate,
                "Restore a refused state and free the id",
                restore_refused_state,
            )
            .described(described::restore_refused_state)
            .without_body(),
            Route::post(
                "/v1/register/{bucket}/{id}/free",
                Need::Operate,
                "Take an id away from its holder",
                force_release,
            )
            .described(described::no_content_write)
            .without_body(),
        ],
        path_parameters: vec![
            parameter::BUCKET_NAME_IN_PATH,
            parameter::path(
                "id",
                "The id: arbitrary bytes as one percent-encoded path segment, with a slash as %2F",
                ParameterType::KEY,
                "dev-4711",
            ),
            parameter::path(
                "kept",
                "The `name` of the refused state",
                ParameterType::Text,
                "0000000000000001-5d41402abc4b2a76",
            ),
        ],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct RegisterIds {
    pub ids: Vec<IdView>,
    /// The cursor of the next page.
    pub next: Option<String>,
    /// The Base64-encoded cursor of the next page. It replaces `next` if the cursor is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::base64)]
    pub next_b64: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct RegisterReceipt {
    #[schemars(transform = schema::one_of(&["ok"]))]
    pub outcome: String,
    /// The fencing token under which the state was saved.
    pub fence: u64,
    pub etag: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct RefusedStates {
    /// The states that were rejected because they were sent with a stale fencing token.
    #[serde(rename = "refused")]
    pub states: Vec<RefusedView>,
    /// The cursor of the next page.
    pub next: Option<String>,
}

/// Parses the register's name and the id from the path, and rejects any query parameter.
fn parse_register_and_id(uri: &Uri) -> Result<(String, Key), Problem> {
    Query::parse(uri, &[])?;
    path::register_bucket_and_id(uri.path())
}

fn parse_fencing_token(headers: &HeaderMap) -> Result<u64, Problem> {
    let Some(text) = headers::text_value(headers, &FENCE_HEADER)? else {
        let detail = "send the header Ringfort-Fence that the take returned; nothing was changed";
        return Err(Problem::new(
            StatusCode::PRECONDITION_REQUIRED,
            "fence_needed",
            detail,
        ));
    };

    match text.parse::<u64>() {
        Ok(fence) if fence > 0 => Ok(fence),
        _ => Err(Problem::bad_request(
            "bad_header",
            "Ringfort-Fence is a whole number from 1; nothing was changed",
        )),
    }
}

/// Builds a response whose body is the saved state of a lock. If `state` is `None`, the response
/// has an empty body and no content type.
fn state_response(state: Option<&SavedState>, fence: u64, etag: Option<&str>) -> Response {
    let mut response = match state {
        Some(state) => {
            let (content_type, content_encoding) = coding::split(&state.content_type);
            value::non_executable_response(content_type, content_encoding, &state.body)
        }
        None => Response::default(),
    };

    response.headers_mut().insert(FENCE_HEADER, fence.into());
    if let Some(etag) = etag {
        response
            .headers_mut()
            .insert(header::ETAG, headers::header_value(etag));
    }
    response
}

/// Builds the 409 response for a lock that another program holds. The header `Ringfort-Holder`
/// contains the holder's URL. For a holder without a URL, it contains the holder's name.
fn already_held_response(id_view: IdView) -> Response {
    let detail = "another program holds this id; send the device there, or ask again when that program has fallen silent";
    let holder_header = id_view
        .holder
        .as_ref()
        .map(|holder| headers::header_value(holder.url.as_ref().unwrap_or(&holder.name)));
    let holder_silence_ms = id_view.holder.as_ref().and_then(|holder| holder.silent_ms);
    let extra_fields =
        json!({ "holder": id_view.holder, "since": id_view.since, "silent_ms": holder_silence_ms });

    let mut response = Problem::new(StatusCode::CONFLICT, "held", detail)
        .with_members(extra_fields)
        .into_response();
    if let Some(holder_header) = holder_header {
        response.headers_mut().insert(HOLDER_HEADER, holder_header);
    }
    response
}

async fn take_id(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let (register, id) = path::register_bucket_and_id(uri.path())?;
    let query = parameter::parse(&uri, described::TAKE_PARAMETERS)?;
    let session = ProgramSession::parse("as", query.text("as")?.unwrap_or_default())?;

    // The response contains the lock's state, so acquiring a lock also requires read access.
    caller.check(Need::ReadValues)?;
    if !caller.is_allowed_on_key(Need::ReadValues, &register, &id) {
        return Err(caller
            .outside_areas_error("to take an id is to read its state too")
            .into());
    }

    match node
        .registers
        .take(&caller, &register, &id, &session)
        .await?
    {
        TakeOutcome::Taken { fence, etag, state } => {
            Ok(state_response(state.as_ref(), fence, Some(&etag)))
        }
        TakeOutcome::HeldByOther(id_view) => Ok(already_held_response(*id_view)),
    }
}

async fn save_state(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let (register, id) = parse_register_and_id(&uri)?;
    let fence = parse_fencing_token(&headers)?;
    let Some(if_match_etags) = headers::if_match_etags(&headers) else {
        let detail = "send If-Match with the ETag of the take or of the last save, or `*` to save in any order; \
            nothing was changed";
        return Err(Problem::new(
            StatusCode::PRECONDITION_REQUIRED,
            "etag_needed",
            detail,
        ));
    };

    let content_type = headers::stored_content_type(&headers)?;
    headers::reject_content_range(&headers)?;
    let payload = body::read_all(&node, &headers, body, VALUE_BYTES_MAX).await?;
    let state = SavedState {
        content_type,
        body: Blob(payload.bytes.clone()),
    };

    let save_outcome = node
        .registers
        .save(&caller, &register, &id, fence, &if_match_etags, state)
        .await?;
    let (etag, mut response) = match save_outcome {
        SaveOutcome::Saved { etag } => (
            headers::header_value(&etag),
            Json(RegisterReceipt {
                outcome: "ok".to_owned(),
                fence,
                etag,
            })
            .into_response(),
        ),
        SaveOutcome::EtagMismatch { etag } => {
            let detail = "another save under this fence came first; nothing was changed";
            let problem = Problem::new(StatusCode::PRECONDITION_FAILED, "condition_failed", detail);
            (
                headers::header_value(&etag),
                problem
                    .with_members(json!({ "etag": etag }))
                    .into_response(),
            )
        }
        SaveOutcome::Fenced {
            fence,
            refused_state_name,
        } => {
            let detail = "this fence no longer holds the id, so forget the id; the state is kept among the refused ones";
            return Err(Problem::new(StatusCode::CONFLICT, "fenced", detail)
                .with_members(json!({ "fence": fence, "kept": refused_state_name })));
        }
    };

    response.headers_mut().insert(header::ETAG, etag);
    Ok(response)
}

async fn release_id(
    State(node): State<Node>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let (register, id) = path::register_bucket_and_id(uri.path())?;
    let should_drop_state =
        match parameter::parse(&uri, described::RELEASE_PARAMETERS)?.text("state")? {
            None | Some("keep") => false,
            Some("drop") => true,
            Some(_) => {
                return Err(Problem::bad_parameter(
                    "`state` is keep or drop; nothing was changed",
                ));
            }
        };

    let fence = parse_fencing_token(&headers)?;
    match node
        .registers
        .release(&register, &id, fence, should_drop_state)
        .await?
    {
        ReleaseOutcome::Released => Ok(StatusCode::NO_CONTENT),
        ReleaseOutcome::Fenced { fence } => {
            let detail = "this fence no longer holds the id; nothing was changed";
            Err(Problem::new(StatusCode::CONFLICT, "fenced", detail)
                .with_members(json!({ "fence": fence })))
        }
    }
}

async fn show_holder(State(node): State<Node>, request: Request) -> Result<Json<IdView>, Problem> {
    let (register, id) = parse_register_and_id(request.uri())?;
    let (id_view, _state) = node.registers.read_id(&register, &id).await?;
    Ok(Json(id_view))
}

async fn read_state(State(node): State<Node>, uri: Uri) -> Result<Response, Problem> {
    let (register, id) = parse_register_and_id(&uri)?;
    let (id_view, state) = node.registers.read_id(&register, &id).await?;
    let state = state.ok_or_else(|| not_found("no_state", "this id has no state"))?;
    Ok(state_response(
        Some(&state),
        id_view.fence,
        id_view.etag.as_deref(),
    ))
}

async fn list_ids(State(node): State<Node>, uri: Uri) -> Result<Json<RegisterIds>, Problem> {
    let query = parameter::parse(&uri, described::LIST_PARAMETERS)?;
    let (range, limit) = kv::parse_range_and_limit(&query)?;
    let filter = IdFilter {
        prefix: range.prefix,
        after: range.after,
        holder_name: query.text("by")?.map(str::to_owned),
        limit,
    };

    let (ids, next) = node
        .registers
        .list_ids(&BUCKET_PARAM.extract(&uri)?, filter)
        .await?;
    let (next, next_b64) = next.map(lists::text_or_base64).unwrap_or_default();
    Ok(Json(RegisterIds {
        ids,
        next,
        next_b64,
    }))
}

/// Lists the refused states of one lock or of the whole register, depending on the path.
async fn list_refused_states(
    State(node): State<Node>,
    uri: Uri,
) -> Result<Json<RefusedStates>, Problem> {
    let register = BUCKET_PARAM.extract(&uri)?;
    let query = parameter::parse(&uri, described::LIST_REFUSED_STATES_PARAMETERS)?;
    let id = if uri.path().starts_with(path::REGISTER_PREFIX) {
        let (_, id) = path::register_bucket_and_id(uri.path())?;
        Some(id)
    } else {
        None
    };
    let after = query.text("after")?.unwrap_or_default();
    let limit = parameter::page_limit(&query, REFUSED_STATES_PER_PAGE_MAX)?;

    let (states, next) = node
        .registers
        .list_refused_states(&register, id.as_ref(), after, limit)
        .await?;
    Ok(Json(RefusedStates { states, next }))
}

async fn read_refused_state(State(node): State<Node>, uri: Uri) -> Result<Response, Problem> {
    let (register, id) = parse_register_and_id(&uri)?;
    let (refused_view, state) = node
        .registers
        .read_refused_state(&register, &id, &REFUSED_STATE_PARAM.extract(&uri)?)
        .await?;
    Ok(state_response(Some(&state), refused_view.fence, None))
}

async fn discard_refused_state(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let (register, id) = parse_register_and_id(&uri)?;
    node.registers
        .discard_refused_state(&caller, &register, &id, &REFUSED_STATE_PARAM.extract(&uri)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn restore_refused_state(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let (register, id) = path::register_bucket_and_id(uri.path())?;
    let query = parameter::parse(&uri, described::RESTORE_PARAMETERS)?;
    let missing_name_error =
        || Problem::bad_parameter("`kept` names the refused state; nothing was changed");
    let expected_etag = headers::text_value(&headers, &header::IF_MATCH)?
        .filter(|etag| *etag != "*")
        .map(|etag| etag.trim_start_matches("W/"));
    let refused_state_name = query.text("kept")?.ok_or_else(missing_name_error)?;

    node.registers
        .restore_refused_state(&caller, &register, &id, refused_state_name, expected_etag)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn force_release(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let (register, id) = parse_register_and_id(&uri)?;
    node.registers
        .force_release(&caller, &register, &id)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
