//! `/v1/presence` tracks which clients, typically devices, are online ("present"). A client marks
//! its id as present, and renews that mark periodically. The id stays present until it is marked
//! absent, or until its TTL expires without a renewal.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use crate::refusal::{not_found, out_of_range};
use ringfort_base::codec::Blob;
use ringfort_base::limits::LIST_PAGE_MAX;
use ringfort_base::units;
use ringfort_features::presence::view::{Listing, Present};
use ringfort_http::count::OutcomeOverride;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::presence::{ID_BYTES_MAX, TTL_MS_DEFAULT, VALUE_BYTES_MAX};
use ringfort_runtime::caller::Caller;

const BUCKET_PARAM: Param = Param::from_pattern("/v1/presence/{bucket}");

const ID_PATH: &str = "/v1/presence/{bucket}/{*id}";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::put(
                ID_PATH,
                Need::WriteValues,
                "Mark an id as present, or renew its TTL",
                mark_present,
            )
            .without_write_quota()
            .accessing(AccessedData::Key)
            .described(describe_mark_present),
            Route::delete(
                ID_PATH,
                Need::WriteValues,
                "Mark an id as absent immediately",
                mark_absent,
            )
            .without_write_quota()
            .accessing(AccessedData::Key)
            .described(|| {
                describe_presence_route(
                    &[],
                    &[
                        response::empty(204, "The id is no longer present"),
                        response::OUTCOME_UNKNOWN,
                    ],
                )
            }),
            Route::get(
                ID_PATH,
                Need::ReadValues,
                "Check whether an id is present, and on which machine",
                show_presence,
            )
            .accessing(AccessedData::Key)
            .described(|| {
                describe_presence_route(
                    &[],
                    &[
                        response::json::<Present>(200, "The id is present"),
                        response::problem(404, "The id is not present, or there is no such bucket"),
                    ],
                )
            }),
            Route::get(
                "/v1/presence/{bucket}",
                Need::ReadValues,
                "Count and list the present ids",
                list_present_ids,
            )
            .accessing(AccessedData::KeysUnderPrefix)
            .described(describe_list),
        ],
        path_parameters: vec![parameter::path(
            "id",
            "The id: the rest of the path",
            ParameterType::KEY,
            "EDDF",
        )],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct PresenceReceipt {
    pub id: String,
    /// How long the id stays present without a renewal.
    pub ttl: String,
    /// The machine that handled this request.
    pub machine: String,
    /// Whether the request needed a disk write. Renewing only the TTL needs none.
    #[serde(rename = "written")]
    pub wrote_to_disk: bool,
}

fn parse_bucket_and_id(uri: &Uri) -> Result<(String, String), Problem> {
    let (bucket, key) = path::any_bucket_and_key(uri.path())?;
    let invalid_id_error = || {
        Problem::bad_request(
            "bad_name",
            format!("an id is UTF-8 text of 1 to {ID_BYTES_MAX} bytes; nothing was changed"),
        )
    };
    match key.as_text() {
        Some(id) if id.len() <= ID_BYTES_MAX => Ok((bucket, id.to_owned())),
        _ => Err(invalid_id_error()),
    }
}

async fn mark_present(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<PresenceReceipt>, Problem> {
    let (bucket, id) = parse_bucket_and_id(&uri)?;
    let ttl_ms = parameter::parse(&uri, MARK_PRESENT_PARAMETERS)?
        .ttl_ms("ttl")?
        .unwrap_or(TTL_MS_DEFAULT);

    crate::headers::reject_content_range(&headers)?;
    let payload = body::read_all(&node, &headers, body, VALUE_BYTES_MAX).await?;
    if std::str::from_utf8(&payload.bytes).is_err() {
        return Err(out_of_range(
            "the value of a present id is JSON or UTF-8 text; nothing was changed",
        ));
    }

    let wrote_to_disk = node
        .presence
        .renew(&caller, &bucket, &id, ttl_ms, Blob(payload.bytes.clone()))
        .await?;
    Ok(Json(PresenceReceipt {
        id,
        ttl: units::exact_duration(ttl_ms),
        machine: node.cluster.identity.name.clone(),
        wrote_to_disk,
    }))
}

async fn mark_absent(State(node): State<Node>, uri: Uri) -> Result<StatusCode, Problem> {
    let (bucket, id) = parse_bucket_and_id(&uri)?;
    let _no_parameters = Query::parse(&uri, &[])?;
    node.presence.sign_off(&bucket, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn show_presence(State(node): State<Node>, uri: Uri) -> Result<Json<Present>, Problem> {
    let (bucket, id) = parse_bucket_and_id(&uri)?;
    let _no_parameters = Query::parse(&uri, &[])?;

    match node.presence.get(&bucket, &id).await? {
        Some(presence) => Ok(Json(presence)),
        None => Err(not_found("not_present", "this id is not present")),
    }
}

async fn list_present_ids(
    State(node): State<Node>,
    uri: Uri,
) -> Result<impl IntoResponse, Problem> {
    let bucket = BUCKET_PARAM.extract(&uri)?;
    let query = parameter::parse(&uri, LIST_PARAMETERS)?;
    let limit = parameter::page_limit(&query, LIST_PAGE_MAX)?;
    let limit = match query.text("count")? {
        None | Some("false") => limit,
        // With a limit of zero, the response has only the count and no ids.
        Some("true" | "") => 0,
        Some(_) => {
            return Err(Problem::bad_parameter("`count` is true or false"));
        }
    };
    let prefix = query.text("prefix")?.unwrap_or_default();
    let after = query.text("after")?.unwrap_or_default();

    let listing = node.presence.list(&bucket, prefix, after, limit).await?;
    Ok((OutcomeOverride::empty_if(listing.count == 0), Json(listing)))
}

/// Describes a presence route, adding the error responses that all presence routes have.
fn describe_presence_route(
    parameters: &[Parameter],
    responses: &[describe::ResponseSpec],
) -> OperationSpec {
    let errors = [
        response::problem(400, "The id or a parameter is invalid"),
        response::problem(404, "There is no such bucket"),
        response::problem(409, "The bucket holds files"),
        response::problem(414, "The id is longer than 1 KiB"),
    ];
    describe::from_responses(&errors)
        .with_responses(responses)
        .with_parameters(parameters)
}

const MARK_PRESENT_PARAMETERS: &[Parameter] = &[parameter::query(
    "ttl",
    "How long the id stays present without a renewal, from 1s to 24h [default: 90s]",
    ParameterType::DURATION,
    "90s",
)];

fn describe_mark_present() -> OperationSpec {
    let responses = [
        response::json::<PresenceReceipt>(
            200,
            "The id is present. `written` is false for a renewal, which needs no disk write",
        ),
        response::BODY_TIMEOUT,
        response::problem(
            409,
            "The bucket holds files, a limit is reached, or an update is not finished",
        ),
        response::problem(413, "The value is larger than 1 KiB"),
        response::problem(422, "The TTL is out of range, or the value is not UTF-8"),
        response::OUTCOME_UNKNOWN,
        response::problem(507, "The disk is full"),
    ];
    describe_presence_route(MARK_PRESENT_PARAMETERS, &responses)
        .body(
            "application/json",
            describe::ANY_SCHEMA,
            json!({ "firmware": "2.1" }),
        )
        .optional_body()
}

const LIST_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "prefix",
        "Only ids with this prefix",
        ParameterType::TextUpTo(ID_BYTES_MAX),
        "site-7/",
    ),
    parameter::query(
        "after",
        "`next` from the previous page",
        ParameterType::TextUpTo(ID_BYTES_MAX),
        "site-7/meter-1",
    ),
    parameter::query(
        "limit",
        "Maximum ids per page",
        ParameterType::IntegerUpTo(LIST_PAGE_MAX),
        "100",
    ),
    parameter::query(
        "count",
        "Return only the count",
        ParameterType::TRUE_OR_FALSE,
        "true",
    ),
];

fn describe_list() -> OperationSpec {
    describe_presence_route(
        LIST_PARAMETERS,
        &[response::json::<Listing>(
            200,
            "The count for the prefix, and a page in byte order",
        )],
    )
}
