//! `/data/{bucket}/about`: shows and edits a bucket's definition. The page also has forms for
//! import, export and removal.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use axum::http::request::Parts;
use ringfort_base::units;
use ringfort_diagnostics::skew::LargestPartition;
use ringfort_http::query;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::kv::bucket::PartitionBy;
use ringfort_runtime::control::buckets::BucketOptions;
use serde::Deserialize;
use serde_json::json;

use crate::data::flow::DataFlows;
use crate::data::promise::Guarantees;
use crate::data::{promise, snippets};
use crate::definition::{FieldNames, Fields};
use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page};
use ringfort_http::host;
use ringfort_node::Node;
use ringfort_proto::kv::bucket::Kind;

const DEFINITION_FIELDS: FieldNames = FieldNames {
    text_fields: &["ttl"],
    number_fields: &["n", "r", "w"],
};
#[derive(Template)]
#[template(path = "data/about.html")]
struct AboutPage {
    page: Page,
    bucket: String,
    url: String,
    kind: &'static str,
    /// The number of replicas, the read quorum and the write quorum.
    replicas_and_quorums: [u8; 3],
    ttl: Option<String>,
    /// The description of what the bucket guarantees.
    promise: Guarantees,
    /// The column names from the bucket's last CSV import.
    columns: Vec<String>,
    /// The strongly consistent fields of a map bucket. Concurrent writes to all other fields are
    /// merged.
    strong_fields: Vec<String>,
    partition_by: PartitionBy,
    success_message: &'static str,
    /// The bucket's largest partition. Set only if keys are assigned to partitions by their prefix.
    largest_partition: Option<LargestPartition>,
    /// Example commands that import a file.
    import_commands: String,
    /// Whether a file can be imported. False for buckets of the kinds `register`, `file` and
    /// `queue`.
    accepts_imports: bool,
    /// Whether the deployed app's manifest declares the bucket. Such a bucket cannot be removed.
    is_declared_by_app: bool,
    /// Where the bucket's data comes from, and where its changes are sent.
    flow: DataFlows,
    holds_files: bool,
    /// The initial values of the form that edits the definition.
    fields: Fields,
    /// Whether the bucket is strongly consistent: its quorums are majorities, and its values never
    /// expire.
    is_strong: bool,
}

pub async fn show(
    State(node): State<Node>,
    context: RequestContext,
    parts: Parts,
) -> HandlerResult {
    let bucket = &data::bucket_from_uri(&parts.uri)?;
    let stored_bucket = node.control.find_bucket(bucket).await?;
    let largest_partition = if PartitionBy::of_bucket(stored_bucket.id).is_key() {
        None
    } else {
        node.key_skew.largest_partition(stored_bucket.id).await
    };

    let definition = &stored_bucket.definition;
    let ttl = definition.ttl_ms.map(units::exact_duration);
    let stored_values =
        json!({ "n": definition.n, "r": definition.r, "w": definition.w, "ttl": ttl });
    page::render(&AboutPage {
        page: Page::new(&node, &context, Section::Data, bucket),
        url: data::bucket_url(bucket),
        kind: promise::describe_kind(definition.kind),
        replicas_and_quorums: [definition.n, definition.r, definition.w],
        ttl: promise::describe_ttl(definition.ttl_ms),
        promise: promise::describe_guarantees(definition),
        columns: stored_bucket.csv_columns.clone(),
        strong_fields: node
            .control
            .state()
            .schema(stored_bucket.id)
            .strong_fields
            .iter()
            .cloned()
            .collect(),
        partition_by: PartitionBy::of_bucket(stored_bucket.id),
        success_message: page::success_message(&parts.uri, &[("changed", "The bucket is saved.")])?,
        largest_partition,
        import_commands: snippets::import_commands(&host::request_origin(&node, &parts), bucket),
        accepts_imports: !matches!(definition.kind, Kind::Register | Kind::File | Kind::Queue),
        is_declared_by_app: node
            .app
            .running_package()
            .is_some_and(|app| app.manifest.declared_buckets().all.contains(bucket)),
        flow: DataFlows::of(&node, bucket),
        holds_files: definition.kind == Kind::File,
        fields: DEFINITION_FIELDS.fields_from_stored(&stored_values),
        is_strong: definition.kind.is_strong(),
        bucket: bucket.to_owned(),
    })
}

/// The submitted definition: replica count (`n`), read quorum (`r`), write quorum (`w`) and TTL.
#[derive(Deserialize)]
struct DefinitionChange {
    n: Option<u8>,
    r: Option<u8>,
    w: Option<u8>,
    ttl: Option<String>,
}

pub async fn save_definition(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    // Fail if the bucket no longer exists. Without this check, `put_bucket` would create it again.
    node.control.find_bucket(&bucket).await?;

    let DefinitionChange { n, r, w, ttl } = DEFINITION_FIELDS.parse_form(&form)?;
    let ttl_ms = Some(ttl.map(|ttl| query::ttl_ms("ttl", &ttl)).transpose()?);
    let options = BucketOptions {
        n,
        r,
        w,
        ttl_ms,
        ..BucketOptions::default()
    };
    node.control
        .put_bucket(&context.caller, &bucket, options)
        .await?;
    let url = format!("{}/about", data::bucket_url(&bucket));
    Ok(page::redirect_with_success(&url, "changed"))
}

/// `POST /data/{bucket}/remove`: removes the bucket and all its data, if the user has confirmed by
/// typing the bucket's name.
pub async fn remove(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    form.require_typed_name("name", "bucket", &bucket)?;

    node.kv
        .remove_bucket(
            &context.caller,
            &bucket,
            &node.deployments.declared_buckets().await?,
        )
        .await?;
    Ok(page::see_other(&format!(
        "{}?removed={}",
        data::BUCKETS_PATH,
        data::escape(bucket.as_bytes())
    )))
}

#[cfg(test)]
mod tests {
    use axum::http::Uri;

    #[test]
    fn the_bucket_name_in_a_url_is_percent_decoded() {
        let uri: Uri = "/data/%6eew/about".parse().unwrap();
        assert_eq!(super::data::bucket_from_uri(&uri), Ok("new".to_owned()));
    }
}
