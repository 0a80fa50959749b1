//! `/v1/buckets` lists, shows, creates, updates and removes buckets. A bucket is a named set of
//! keys with its own replication settings.

use std::collections::BTreeMap;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;

use crate::definitions::{NamedDefinition, put_status};
use crate::describe::{self, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter;
use crate::refusal::out_of_range;
use ringfort_base::limits::REPLICAS_MAX;
use ringfort_base::schema;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, query};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::Bucket;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::kv::bucket::{Class, Kind, PartitionBy};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::buckets::BucketOptions;

const BUCKET_PARAM: Param = Param::from_pattern("/v1/buckets/{name}");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/buckets", Need::ReadData, "List buckets", list)
                .accessing(AccessedData::CheckedByHandler)
                .described(|| {
                    describe::ok::<Buckets>(
                        "Buckets sorted by name; a limited token sees only those it may access",
                    )
                }),
            Route::get(
                "/v1/buckets/{name}",
                Need::ReadData,
                "Get a bucket's definition",
                show,
            )
            .accessing(AccessedData::BucketDefinition)
            .described(|| {
                describe::from_responses(&[
                    response::json::<BucketView>(200, "The bucket's definition"),
                    response::problem(400, "The name is invalid"),
                    response::problem(404, "There is no such bucket"),
                ])
            }),
            Route::put(
                "/v1/buckets/{name}",
                Need::Data,
                "Create or update a bucket",
                create_or_update,
            )
            .described(|| {
                describe::create_or_update::<PutBucketRequest, BucketView>(
                    json!({ "kind": "lww", "n": 3, "ttl": "30d" }),
                )
                .optional_body()
                .with_preconditions()
            }),
            Route::delete(
                "/v1/buckets/{name}",
                Need::Data,
                "Remove a bucket with all its data",
                remove,
            )
            .described(|| describe::removal().with_preconditions()),
        ],
        path_parameters: vec![parameter::BUCKET_NAME_IN_PATH],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Bucket")]
pub struct BucketView {
    pub name: String,
    #[schemars(transform = schema::one_of(&["siblings", "lww", "map", "strong", "register", "file", "queue"]))]
    #[schemars(with = "String")]
    pub kind: Kind,
    /// The number of replicas of each key.
    pub n: u8,
    /// How many replicas must respond to a read.
    pub r: u8,
    /// How many replicas must store a write on disk before it is acknowledged.
    pub w: u8,
    pub ttl: Option<String>,
    pub class: Class,
    /// Whether a read may miss an acknowledged write, which is the case if `r + w <= n`.
    #[serde(rename = "weak")]
    pub has_weak_quorums: bool,
    /// The order of the columns in a CSV export.
    #[serde(rename = "columns")]
    pub csv_columns: Vec<String>,
    /// The strongly consistent fields of a `map` bucket's records. Concurrent writes to all other
    /// fields are merged.
    #[serde(default)]
    pub fields: BTreeMap<String, Consistency>,
    #[serde(default)]
    pub partition_by: PartitionBy,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Buckets<Row = BucketView> {
    pub buckets: Vec<Row>,
}

/// How a field of a record handles concurrent writes: `strong` orders them by consensus, and
/// `merged` merges them.
#[derive(PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    Strong,
    Merged,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutBucketRequest {
    #[schemars(transform = schema::one_of(&["siblings", "lww", "map", "strong", "register", "file", "queue"]))]
    pub kind: Option<String>,
    /// The number of replicas of each key.
    #[schemars(range(min = 1, max = REPLICAS_MAX))]
    pub n: Option<u8>,
    /// How many replicas must respond to a read.
    #[schemars(range(min = 1, max = REPLICAS_MAX))]
    pub r: Option<u8>,
    /// How many replicas must store a write on disk before it is acknowledged.
    #[schemars(range(min = 1, max = REPLICAS_MAX))]
    pub w: Option<u8>,
    /// The time to live of values. Omit the field to leave the setting unchanged, or send null to
    /// remove the setting.
    #[serde(
        default,
        deserialize_with = "nullable",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(transform = schema::duration)]
    pub ttl: Option<Option<String>>,
    pub class: Option<Class>,
    /// The consistency of individual fields of a `map` bucket's records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fields: Option<BTreeMap<String, Consistency>>,
    /// How keys are assigned to partitions. With `prefix`, all keys that have the same text before
    /// their first `/` are in one partition. This option can be set only when the bucket is
    /// created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition_by: Option<PartitionBy>,
}

/// Distinguishes a null field (`Some(None)`) from a missing one (`None`).
fn nullable<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

fn bucket_view(node: &Node, name: &str, bucket: &Bucket) -> BucketView {
    let state = node.control.state();
    let definition = &bucket.definition;
    BucketView {
        name: name.to_owned(),
        kind: definition.kind,
        n: definition.n,
        r: definition.r,
        w: definition.w,
        ttl: definition.ttl_ms.map(|ms| format!("{ms}ms")),
        class: definition.class,
        has_weak_quorums: definition.has_weak_quorums(),
        csv_columns: bucket.csv_columns.clone(),
        partition_by: PartitionBy::of_bucket(bucket.id),
        fields: state
            .schema(bucket.id)
            .strong_fields
            .iter()
            .map(|name| (name.clone(), Consistency::Strong))
            .collect(),
    }
}

/// `GET /v1/buckets` lists the buckets that the caller may access.
pub async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<Buckets> {
    let buckets = node.control.buckets();
    let accessible_buckets = buckets
        .iter()
        .filter(|(name, _)| caller.may_access_some_key(name));
    let views: Vec<_> = accessible_buckets
        .map(|(name, bucket)| bucket_view(&node, name, bucket))
        .collect();
    Json(Buckets { buckets: views })
}

pub async fn show(State(node): State<Node>, uri: Uri) -> Result<Response, Problem> {
    let name = BUCKET_PARAM.extract(&uri)?;
    let build_view = || async {
        let bucket = node.control.find_bucket(&name).await?;
        Ok(bucket_view(&node, &name, &bucket))
    };
    NamedDefinition::new(&node, Editable::Bucket, &name)
        .respond_with_etag(build_view)
        .await
}

pub async fn create_or_update(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<BucketView>), Problem> {
    let (parts, body) = request.into_parts();
    let (node, name) = (&node, &BUCKET_PARAM.extract(&parts.uri)?);
    let options = &parse_options(body::read_json(node, &parts.headers, body).await?)?;

    let is_new = NamedDefinition::new(node, Editable::Bucket, name)
        .write_if_conditions_hold(&caller, &parts.headers, |conditional_caller| async move {
            node.control
                .put_bucket(&conditional_caller, name, options.clone())
                .await
        })
        .await?;
    let bucket = node.control.find_bucket(name).await?;

    Ok((put_status(is_new), Json(bucket_view(node, name, &bucket))))
}

/// Parses and validates a bucket definition without a node, for the fuzzer.
pub fn fuzz_request_body(bytes: &[u8]) -> Result<(), Problem> {
    parse_options(body::from_json(bytes)?).map(|_options| ())
}

fn parse_options(request: PutBucketRequest) -> Result<BucketOptions, Problem> {
    let kind = request.kind.as_deref().map(parse_kind).transpose()?;
    let ttl_ms = match request.ttl {
        None => None,
        Some(None) => Some(None),
        Some(Some(ttl)) => Some(Some(query::ttl_ms("ttl", &ttl)?)),
    };

    let strong_fields = request.fields.map(|fields| {
        fields
            .into_iter()
            .filter(|(_, consistency)| *consistency == Consistency::Strong)
            .map(|(name, _)| name)
            .collect()
    });

    Ok(BucketOptions {
        kind,
        strong_fields,
        n: request.n,
        r: request.r,
        w: request.w,
        ttl_ms,
        class: request.class,
        partition_by: request.partition_by,
    })
}

fn parse_kind(kind: &str) -> Result<Kind, Problem> {
    match kind {
        "siblings" => Ok(Kind::Siblings),
        "lww" => Ok(Kind::Lww),
        "strong" => Ok(Kind::Strong),
        "register" => Ok(Kind::Register),
        "map" => Ok(Kind::Map),
        "file" => Ok(Kind::File),
        "queue" => Ok(Kind::Queue),
        "counter" | "set" | "flag" => {
            let detail = format!(
                "a {kind} is a field of a record, so create a bucket of kind `map`; nothing was changed"
            );
            // The error code `kind_comes_later` dates from releases in which counters, sets and
            // flags were planned as bucket kinds. It is retained because clients may depend on it.
            Err(Problem::unprocessable("kind_comes_later", detail))
        }
        unknown_kind => {
            let detail = format!(
                "kind is `{}`; it is siblings, lww, map, strong, register, file or queue; nothing was changed",
                unknown_kind.escape_default()
            );
            Err(out_of_range(detail))
        }
    }
}

pub async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let (node, name) = (&node, &BUCKET_PARAM.extract(&uri)?);
    let app_buckets = &node.deployments.declared_buckets().await?;

    NamedDefinition::new(node, Editable::Bucket, name)
        .write_if_conditions_hold(&caller, &headers, |conditional_caller| async move {
            node.kv
                .remove_bucket(&conditional_caller, name, app_buckets)
                .await
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
