//! `/v1/buckets/{name}/indexes` manages secondary indexes on the fields of JSON values. Queries on
//! these indexes are served by [`crate::lists`].

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Extension, Json};
use ringfort_features::indexes::{IndexView, PutIndexOutcome};
use ringfort_http::body;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::definitions::put_status;
use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, ParameterType};
use ringfort_http::path::Param;
use ringfort_proto::kv::index::Definition;

const BUCKET_PARAM: Param = Param::from_pattern("/v1/buckets/{name}");
const INDEX_PARAM: Param = Param::from_pattern(INDEX_PATH);

const INDEXES_PATH: &str = "/v1/buckets/{name}/indexes";
const INDEX_PATH: &str = "/v1/buckets/{name}/indexes/{index}";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                INDEXES_PATH,
                Need::ReadData,
                "List a bucket's indexes",
                list,
            )
            .accessing(AccessedData::BucketDefinition)
            .described(describe_read::<Indexes>),
            Route::get(
                INDEX_PATH,
                Need::ReadData,
                "Get an index and its build progress",
                show,
            )
            .accessing(AccessedData::BucketDefinition)
            .described(describe_read::<IndexView>),
            Route::put(
                INDEX_PATH,
                Need::Data,
                "Create or replace an index; it is built in the background",
                create_or_replace,
            )
            .described(|| {
                describe::create_or_update::<Definition, IndexView>(
                    json!({ "field": "/country", "type": "text" }),
                )
            }),
            Route::delete(
                INDEX_PATH,
                Need::Data,
                "Remove an index, keeping the values",
                remove,
            )
            .described(describe::removal),
        ],
        path_parameters: vec![
            parameter::BUCKET_NAME_IN_PATH,
            parameter::path("index", "The index", ParameterType::Text, "country"),
        ],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Indexes {
    pub indexes: Vec<IndexView>,
}

fn bucket_and_index_names(uri: &Uri) -> Result<(String, String), Problem> {
    Ok((BUCKET_PARAM.extract(uri)?, INDEX_PARAM.extract(uri)?))
}

async fn list(State(node): State<Node>, uri: Uri) -> Result<Json<Indexes>, Problem> {
    Ok(Json(Indexes {
        indexes: node.indexes.views(&BUCKET_PARAM.extract(&uri)?).await?,
    }))
}

async fn show(State(node): State<Node>, uri: Uri) -> Result<Json<IndexView>, Problem> {
    let (bucket, index_name) = bucket_and_index_names(&uri)?;
    Ok(Json(node.indexes.view(&bucket, &index_name).await?))
}

async fn create_or_replace(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<IndexView>), Problem> {
    let (bucket, index_name) = bucket_and_index_names(&uri)?;
    let definition = body::read_json(&node, &headers, body).await?;

    let PutIndexOutcome { is_new, warnings } = node
        .indexes
        .put(&caller, &bucket, &index_name, definition)
        .await?;
    let index = IndexView {
        warnings,
        ..node.indexes.view(&bucket, &index_name).await?
    };

    Ok((put_status(is_new), Json(index)))
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    let (bucket, index_name) = bucket_and_index_names(&uri)?;
    node.indexes.remove(&caller, &bucket, &index_name).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn describe_read<T: JsonSchema>() -> OperationSpec {
    describe::from_responses(&[
        response::json::<T>(
            200,
            "The definition of each index, and its build progress on each machine",
        ),
        response::problem(400, "A name is invalid"),
        response::problem(404, "There is no such bucket or index"),
    ])
}
