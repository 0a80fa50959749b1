//! `/data/{bucket}/indexes`: the indexes of a bucket, the progress of their builds, and a form to
//! add an index.

use crate::advice;
use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_features::indexes::{IndexView, PutIndexOutcome};
use ringfort_node::Node;
use ringfort_proto::control::schemas;
use ringfort_proto::kv::index::{Definition, Type};
use ringfort_runtime::error::NodeError;

use crate::data;
use crate::data::find::{self, Column};
use crate::form::Form;
use crate::page::{self, HandlerResult, Page, RequestContext, Section};

pub const PATH: &str = "/data/{bucket}/indexes";
pub const REMOVE_PATH: &str = "/data/{bucket}/indexes/remove";

#[derive(Template)]
#[template(path = "data/indexes.html")]
struct IndexesPage {
    page: Page,
    bucket: String,
    bucket_url: String,
    indexes: Vec<IndexView>,
    searchable_columns: Vec<Column>,
    warnings: Vec<String>,
    success_message: &'static str,
}

impl IndexesPage {
    async fn of(node: &Node, context: &RequestContext, bucket: String) -> Result<Self, NodeError> {
        Ok(Self {
            page: Page::new(node, context, Section::Data, format!("Indexes of {bucket}")),
            bucket_url: data::bucket_url(&bucket),
            indexes: node.indexes.views(&bucket).await?,
            searchable_columns: find::searchable_columns(node, &bucket).await?,
            bucket,
            warnings: Vec::new(),
            success_message: "",
        })
    }

    fn is_building(&self) -> bool {
        self.indexes.iter().any(|index| index.percent < 100)
    }

    fn search_url(&self, index: &IndexView) -> String {
        format!(
            "{}?column={}",
            self.bucket_url,
            data::escape(index.definition.field.as_bytes())
        )
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let success_message = page::success_message(
        &uri,
        &[
            ("made", "The index is created."),
            ("removed", "The index is removed."),
        ],
    )?;
    page::render(&IndexesPage {
        success_message,
        ..IndexesPage::of(&node, &context, data::bucket_from_uri(&uri)?).await?
    })
}

pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    let number_types = [Type::Number, Type::NumberWithComma];
    let value_type = number_types
        .into_iter()
        .find(|number_type| number_type.name() == form.text("type"))
        .unwrap_or(Type::Text);
    let field = form.text("field").trim().to_owned();
    let name = form
        .non_empty("name")
        .map_or_else(|| schemas::index_name_for(&field), str::to_owned);

    let PutIndexOutcome { warnings, .. } = node
        .indexes
        .put(
            &context.caller,
            &bucket,
            &name,
            Definition {
                field,
                of_type: value_type,
            },
        )
        .await?;
    if warnings.is_empty() {
        let url = format!("{}/indexes", data::bucket_url(&bucket));
        return Ok(page::redirect_with_success(&url, "made"));
    }

    let warnings = warnings
        .iter()
        .map(|warning| advice::sentence(warning))
        .collect();
    page::render(&IndexesPage {
        warnings,
        success_message: "The index is created.",
        ..IndexesPage::of(&node, &context, bucket).await?
    })
}

pub async fn remove(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    node.indexes
        .remove(&context.caller, &bucket, form.text("name"))
        .await?;
    let url = format!("{}/indexes", data::bucket_url(&bucket));
    Ok(page::redirect_with_success(&url, "removed"))
}
