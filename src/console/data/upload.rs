//! `/data/{bucket}/import`: a file from a form.

use std::path::Path;
use std::sync::Arc;

use askama::Template;
use axum::Extension;
use axum::extract::{Request, State};

use crate::data::about;
use crate::data::about::PageNotes;
use crate::data::imports::Imports;
use crate::page::{Answer, Page, Section, Visit};
use crate::upload::{Fields, Upload};
use crate::{data, page, show};
use ringfort_proto::sources::definition::TableOptions;

use ringfort_base::limits::IMPORT_STALL_TIMEOUT;
use ringfort_http::problem::Problem;
use ringfort_http::{body, host};
use ringfort_kv::row_write::ExistingRow;
use ringfort_node::Node;
use ringfort_transfer::import::ImportOptions;
use ringfort_transfer::import::rows::{Format, ParseOptions};
use ringfort_transfer::import::text::Encoding;

pub async fn import(
    State(node): State<Node>,
    Extension(imports): Extension<Arc<Imports>>,
    visit: Visit,
    request: Request,
) -> Answer {
    let (parts, body) = request.into_parts();
    let bucket = data::bucket_of(&parts.uri)?;
    node.control.find_bucket(&bucket).await?;
    let mut upload = Upload::begin(&parts.headers, body::stream(body, IMPORT_STALL_TIMEOUT))?;
    let fields = upload.fields().await?;
    match begin(&node, &imports, &visit, &bucket, &fields, upload).await {
        Ok(url) => Ok(page::see_other(&url)),
        Err(problem) => {
            let status = problem.status;
            let origin = host::origin(&node, &parts);
            let notes = PageNotes { wrong_import: Some(show::sentence(&problem.detail)), ..PageNotes::default() };
            about::draw(&node, &visit, status, &bucket, &origin, notes)
        }
    }
}

#[derive(Template)]
#[template(path = "data/import_new.html")]
struct NewImport {
    page: Page,
    bucket: String,
    wrong: String,
}

impl NewImport {
    fn of(node: &Node, visit: &Visit) -> Self {
        Self {
            page: Page::new(node, visit, Section::Data, "Import a file"),
            bucket: String::new(),
            wrong: String::new(),
        }
    }
}

pub async fn ask(State(node): State<Node>, visit: Visit) -> Answer {
    std::future::ready(page::render(&NewImport::of(&node, &visit))).await
}

/// `POST /data/new/import`: the bucket is named in the form, and made where it is missing.
pub async fn import_new(
    State(node): State<Node>,
    Extension(imports): Extension<Arc<Imports>>,
    visit: Visit,
    request: Request,
) -> Answer {
    let (parts, body) = request.into_parts();
    let mut upload = Upload::begin(&parts.headers, body::stream(body, IMPORT_STALL_TIMEOUT))?;
    let fields = upload.fields().await?;
    let bucket = fields.text("bucket").to_owned();
    match begin(&node, &imports, &visit, &bucket, &fields, upload).await {
        Ok(url) => Ok(page::see_other(&url)),
        Err(problem) => page::render_refused(
            &problem,
            &NewImport { bucket, wrong: show::sentence(&problem.detail), ..NewImport::of(&node, &visit) },
        ),
    }
}

/// Takes the file in, and stores its rows while the answer is on its way. Returns where that is shown.
async fn begin(
    node: &Node,
    imports: &Imports,
    visit: &Visit,
    bucket: &str,
    fields: &Fields,
    upload: Upload,
) -> Result<String, Problem> {
    let options = options(fields).map_err(|wrong| Problem::unprocessable("unsuitable", wrong))?;
    let import = node.imports.begin(&visit.caller, bucket, options, upload.file()).await.map_err(|error| {
        let detail = without_flags(&error.to_string());
        Problem { detail, ..Problem::from(error) }
    })?;
    Ok(imports.begin(bucket, &fields.file_name, import).await)
}

fn options(fields: &Fields) -> Result<ImportOptions, &'static str> {
    if fields.file_name.is_empty() {
        return Err("Choose a file first. Nothing was changed.");
    }
    let format = match (fields.text("format"), Format::from_extension(Path::new(&fields.file_name))) {
        ("csv", _) => Format::Csv,
        ("ndjson", _) => Format::Ndjson,
        ("", Some(format)) => format,
        _ => return Err("The file's name does not say whether it is CSV or NDJSON: choose. Nothing was changed."),
    };
    let given = |name: &str| Some(fields.text(name)).filter(|text| !text.is_empty());
    let Ok(skip_lines) = given("skip_lines").map(str::parse).transpose() else {
        return Err("The lines above the header must be a number, such as 2. Nothing was changed.");
    };
    let Ok(skip_footer) = given("skip_footer").map(str::parse).transpose() else {
        return Err("The rows of the footer must be a number, such as 1. Nothing was changed.");
    };
    let shape = ParseOptions {
        format,
        key: given("key").map(str::to_owned),
        encoding: Encoding::from_name(fields.text("encoding")),
        separator: None,
        sheet: given("sheet").map(str::to_owned),
        skip_lines,
        table: TableOptions { no_header: given("no_header").map(str::to_owned), skip_footer },
    };
    Ok(ImportOptions { shape, existing: ExistingRow::Replace })
}

/// A sentence without the flags of the command line, which it names in brackets.
pub fn without_flags(sentence: &str) -> String {
    let mut parts = sentence.split(" (`--");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + part.split_once(')').map_or(part, |(_, rest)| rest))
}

#[cfg(test)]
mod tests {
    #[test]
    fn people_in_a_browser_are_not_told_of_flags() {
        let sentence = "say which column is the key (`--key`): a, b";
        assert_eq!(super::without_flags(sentence), "say which column is the key: a, b");
        assert_eq!(super::without_flags("nothing (here)"), "nothing (here)");
    }
}
