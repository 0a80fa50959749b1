//! `/data/{bucket}/import`: imports an uploaded file into a bucket.

use std::path::Path;
use std::sync::Arc;

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;

use crate::data::imports::Imports;
use crate::form;
use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::upload::Upload;
use crate::{data, page};
use ringfort_proto::kv::key;
use ringfort_proto::sources::definition::TableOptions;

use ringfort_http::problem::Problem;
use ringfort_kv::row_write::ExistingValuePolicy;
use ringfort_node::Node;
use ringfort_transfer::import::ImportOptions;
use ringfort_transfer::import::rows::{Format, ParseOptions};
use ringfort_transfer::import::text::Encoding;

pub async fn import(
    State(node): State<Node>,
    Extension(imports): Extension<Arc<Imports>>,
    context: RequestContext,
    uri: Uri,
    form: Form,
    upload: Upload,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    node.control.find_bucket(&bucket).await?;
    start_import(&node, &imports, &context, &bucket, &form, upload).await
}

#[derive(Template)]
#[template(path = "data/import_new.html")]
struct ImportFormPage {
    page: Page,
}

pub async fn show_form(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let page = Page::new(&node, &context, Section::Data, "Import a file");
    page::render(&ImportFormPage { page })
}

/// `POST /data/new/import`: imports a file into the bucket named in the form. Creates the bucket if
/// it does not exist.
pub async fn import_into_new_bucket(
    State(node): State<Node>,
    Extension(imports): Extension<Arc<Imports>>,
    context: RequestContext,
    form: Form,
    upload: Upload,
) -> HandlerResult {
    let bucket = form.text("bucket").trim();
    key::check_bucket_name(bucket).map_err(|error| form::field_error("bucket", error))?;
    start_import(&node, &imports, &context, bucket, &form, upload).await
}

/// Receives the file, starts the import, and redirects to its progress page.
async fn start_import(
    node: &Node,
    imports: &Imports,
    context: &RequestContext,
    bucket: &str,
    form: &Form,
    upload: Upload,
) -> HandlerResult {
    let file_name = upload.file_name().to_owned();
    let import = node
        .imports
        .begin(
            &context.caller,
            bucket,
            import_options(form, &file_name)?,
            upload.stream_file(),
        )
        .await?;
    Ok(page::see_other(
        &imports.start_job(bucket, &file_name, import).await,
    ))
}

fn import_options(form: &Form, file_name: &str) -> Result<ImportOptions, Problem> {
    if file_name.is_empty() {
        return Err(form::field_error("file", "choose a file first"));
    }

    let format = match (
        form.text("format"),
        Format::from_extension(Path::new(file_name)),
    ) {
        ("csv", _) => Format::Csv,
        ("ndjson", _) => Format::Ndjson,
        ("", Some(format)) => format,
        _ => {
            return Err(form::field_error(
                "format",
                "the file's name does not say whether it is CSV or NDJSON: choose",
            ));
        }
    };

    let optional_text = |name| form.non_empty(name).map(str::to_owned);
    let parse_options = ParseOptions {
        format,
        key: optional_text("key"),
        encoding: Encoding::from_name(form.text("encoding")),
        separator: form.text("separator").bytes().next(),
        sheet: optional_text("sheet"),
        skip_lines: form.number("skip_lines")?,
        table_options: TableOptions {
            column_names: optional_text("no_header"),
            footer_row_count: form.number("skip_footer")?,
        },
    };
    Ok(ImportOptions {
        parse_options,
        on_existing_key: ExistingValuePolicy::Replace,
    })
}
