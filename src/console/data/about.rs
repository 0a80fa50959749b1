//! `/data/{bucket}/about`: describes and edits a bucket's definition, and has the forms to import,
//! export and remove the bucket.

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

use crate::data::flow::Flow;
use crate::data::promise::Promise;
use crate::data::{promise, snippets};
use crate::definition::{Fields, Names};
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page};
use ringfort_http::host;
use ringfort_node::Node;
use ringfort_proto::kv::bucket::Kind;

const FIELDS: Names = Names {
    texts: &["ttl"],
    numbers: &["n", "r", "w"],
};
#[derive(Template)]
#[template(path = "data/about.html")]
struct AboutPage {
    page: Page,
    bucket: String,
    url: String,
    kind: &'static str,
    numbers: [u8; 3],
    ttl: Option<String>,
    promise: Promise,
    /// The header of the bucket's last CSV import.
    columns: Vec<String>,
    strong_fields: Vec<String>,
    partition_by: PartitionBy,
    done: &'static str,
    /// The largest partition, only for a bucket that is partitioned by prefix.
    largest: Option<LargestPartition>,
    import_lines: String,
    /// A register takes writes only from the holders of its ids.
    takes_imports: bool,
    /// The app declares the bucket, so it cannot be removed.
    is_declared: bool,
    flow: Flow,
    holds_files: bool,
    fields: Fields,
    /// The bucket's quorums are majorities, and its values never expire.
    is_strong: bool,
}

pub async fn show(State(node): State<Node>, visit: Visit, parts: Parts) -> Answer {
    let bucket = &data::bucket_of(&parts.uri)?;
    let view = node.control.find_bucket(bucket).await?;
    let largest = if PartitionBy::of(view.id).is_key() {
        None
    } else {
        node.skew.largest_partition(view.id).await
    };

    let definition = &view.definition;
    let ttl = definition.ttl_ms.map(units::short_duration);
    let stored = json!({ "n": definition.n, "r": definition.r, "w": definition.w, "ttl": ttl });
    page::render(&AboutPage {
        page: Page::new(&node, &visit, Section::Data, bucket),
        url: data::bucket_url(bucket),
        kind: promise::describe_kind(definition.kind),
        numbers: [definition.n, definition.r, definition.w],
        ttl: promise::describe_ttl(definition.ttl_ms),
        promise: promise::of(definition),
        columns: view.columns.clone(),
        strong_fields: node
            .control
            .state()
            .schema(view.id)
            .strong
            .iter()
            .cloned()
            .collect(),
        partition_by: PartitionBy::of(view.id),
        done: page::done(&parts.uri, &[("changed", "The bucket is saved.")])?,
        largest,
        import_lines: snippets::import(&host::origin(&node, &parts), bucket),
        takes_imports: !matches!(definition.kind, Kind::Register | Kind::File | Kind::Queue),
        is_declared: node
            .app
            .package()
            .is_some_and(|app| app.manifest.declared_buckets().all.contains(bucket)),
        flow: Flow::of(&node, bucket),
        holds_files: definition.kind == Kind::File,
        fields: FIELDS.stored(&stored),
        is_strong: definition.kind.is_strong(),
        bucket: bucket.to_owned(),
    })
}

#[derive(Deserialize)]
struct BucketChange {
    n: Option<u8>,
    r: Option<u8>,
    w: Option<u8>,
    ttl: Option<String>,
}

pub async fn change(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let bucket = data::bucket_of(&uri)?;
    // A change must not create a bucket that somebody has just removed.
    node.control.find_bucket(&bucket).await?;

    let BucketChange { n, r, w, ttl } = FIELDS.document(&form)?;
    let ttl_ms = Some(ttl.map(|ttl| query::ttl_ms("ttl", &ttl)).transpose()?);
    let options = BucketOptions {
        n,
        r,
        w,
        ttl_ms,
        ..BucketOptions::default()
    };
    node.control
        .put_bucket(&visit.caller, &bucket, options)
        .await?;
    let url = format!("{}/about", data::bucket_url(&bucket));
    Ok(page::see_done(&url, "changed"))
}

/// `POST /data/{bucket}/remove`: removes the bucket and all its data, if the user has typed its
/// name.
pub async fn remove(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let bucket = data::bucket_of(&uri)?;
    form.confirm("name", "bucket", &bucket)?;

    node.keys
        .remove_bucket(
            &visit.caller,
            &bucket,
            &node.deployments.declared_buckets().await?,
        )
        .await?;
    Ok(page::see_other(&format!(
        "{}?removed={}",
        data::BUCKETS,
        data::escape(bucket.as_bytes())
    )))
}

#[cfg(test)]
mod tests {
    use axum::http::Uri;

    #[test]
    fn the_bucket_is_in_the_address_once_decoded() {
        let uri: Uri = "/data/%6eew/about".parse().unwrap();
        assert_eq!(super::data::bucket_of(&uri), Ok("new".to_owned()));
    }
}
