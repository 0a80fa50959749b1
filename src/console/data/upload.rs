//! `/data/{bucket}/import`: imports a file that a form uploads.

use std::path::Path;
use std::sync::Arc;

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;

use crate::data::imports::Imports;
use crate::form;
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::upload::Upload;
use crate::{data, page};
use ringfort_proto::kv::key;
use ringfort_proto::sources::definition::TableOptions;

use ringfort_http::problem::Problem;
use ringfort_kv::row_write::ExistingRow;
use ringfort_node::Node;
use ringfort_transfer::import::ImportOptions;
use ringfort_transfer::import::rows::{Format, ParseOptions};
use ringfort_transfer::import::text::Encoding;

pub async fn import(
    State(node): State<Node>,
    Extension(imports): Extension<Arc<Imports>>,
    visit: Visit,
    uri: Uri,
    form: Form,
    upload: Upload,
) -> Answer {
    let bucket = data::bucket_of(&uri)?;
    node.control.find_bucket(&bucket).await?;
    begin(&node, &imports, &visit, &bucket, &form, upload).await
}

#[derive(Template)]
#[template(path = "data/import_new.html")]
struct NewImportPage {
    page: Page,
}

pub async fn show_form(State(node): State<Node>, visit: Visit) -> Answer {
    let page = Page::new(&node, &visit, Section::Data, "Import a file");
    page::render(&NewImportPage { page })
}

/// `POST /data/new/import`: imports into the bucket that the form names, and creates it if it is
/// missing.
pub async fn import_new(
    State(node): State<Node>,
    Extension(imports): Extension<Arc<Imports>>,
    visit: Visit,
    form: Form,
    upload: Upload,
) -> Answer {
    let bucket = form.text("bucket").trim();
    key::check_bucket_name(bucket).map_err(|error| form::invalid("bucket", error))?;
    begin(&node, &imports, &visit, bucket, &form, upload).await
}

/// Receives the file, starts the import, and redirects to its progress page.
async fn begin(
    node: &Node,
    imports: &Imports,
    visit: &Visit,
    bucket: &str,
    form: &Form,
    upload: Upload,
) -> Answer {
    let file_name = upload.file_name().to_owned();
    let import = node
        .imports
        .begin(
            &visit.caller,
            bucket,
            options(form, &file_name)?,
            upload.file(),
        )
        .await?;
    Ok(page::see_other(
        &imports.begin(bucket, &file_name, import).await,
    ))
}

fn options(form: &Form, file_name: &str) -> Result<ImportOptions, Problem> {
    if file_name.is_empty() {
        return Err(form::invalid("file", "choose a file first"));
    }

    let format = match (
        form.text("format"),
        Format::from_extension(Path::new(file_name)),
    ) {
        ("csv", _) => Format::Csv,
        ("ndjson", _) => Format::Ndjson,
        ("", Some(format)) => format,
        _ => {
            return Err(form::invalid(
                "format",
                "the file's name does not say whether it is CSV or NDJSON: choose",
            ));
        }
    };

    let text = |name| form.given(name).map(str::to_owned);
    let shape = ParseOptions {
        format,
        key: text("key"),
        encoding: Encoding::from_name(form.text("encoding")),
        separator: form.text("separator").bytes().next(),
        sheet: text("sheet"),
        skip_lines: form.number("skip_lines")?,
        table: TableOptions {
            no_header: text("no_header"),
            skip_footer: form.number("skip_footer")?,
        },
    };
    Ok(ImportOptions {
        shape,
        existing: ExistingRow::Replace,
    })
}
