//! `/data/{bucket}/about`: a bucket's definition in words, import and export, and its removal.

use askama::Template;
use axum::extract::{Request, State};
use axum::http::StatusCode;

use crate::data::promise::Promise;
use crate::data::{promise, snippets};
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page};
use ringfort_http::host;
use ringfort_node::Node;
use ringfort_proto::kv::bucket::Kind;

/// Bytes of the form: a name.
const FORM_BYTES_MAX: usize = 4 * 1024;

/// What is said on the page besides the bucket itself.
#[derive(Default)]
pub struct PageNotes {
    /// Why an import was refused.
    pub wrong_import: Option<String>,
    /// Why it was not removed.
    pub wrong_name: Option<&'static str>,
}

#[derive(Template)]
#[template(path = "data/about.html")]
struct About {
    page: Page,
    bucket: String,
    url: String,
    export_url: String,
    kind: &'static str,
    numbers: [u8; 3],
    life: Option<String>,
    promise: Promise,
    /// The header of its last CSV import.
    columns: Vec<String>,
    strong_fields: Vec<String>,
    said: PageNotes,
    import_lines: String,
    /// A register takes writes only from the holders of its ids.
    takes_imports: bool,
}

/// `GET /data/{bucket}/about`.
pub async fn show(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, _no_body) = request.into_parts();
    let bucket = data::bucket_of(&parts.uri)?;
    node.control().bucket_view(&bucket).await?;
    draw(&node, &visit, StatusCode::OK, &bucket, &host::origin(&node, &parts), PageNotes::default())
}

/// Draws the page of a bucket.
///
/// # Errors
/// Where the bucket is gone.
pub fn draw(node: &Node, visit: &Visit, status: StatusCode, bucket: &str, origin: &str, said: PageNotes) -> Answer {
    let view = node.control().bucket_here(bucket)?;
    let definition = &view.definition;
    let template = About {
        page: Page::new(node, visit, Section::Data, bucket),
        url: data::bucket_url(bucket),
        export_url: format!("/v1/buckets/{}/export", data::escape(bucket.as_bytes())),
        kind: promise::kind_words(definition.kind),
        numbers: [definition.n, definition.r, definition.w],
        life: promise::life(definition.ttl_ms),
        promise: promise::of(definition),
        columns: view.columns.clone(),
        strong_fields: node.state().schema(view.id).strong.iter().cloned().collect(),
        said,
        import_lines: snippets::import(origin, bucket),
        takes_imports: definition.kind != Kind::Register,
        bucket: bucket.to_owned(),
    };
    page::render_as(status, &template)
}

/// `POST /data/{bucket}/remove`: the bucket and all its data, where its name was typed.
pub async fn remove(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let bucket = data::bucket_of(&parts.uri)?;
    let form = Form::read(&node, &parts.headers, body, FORM_BYTES_MAX).await?;
    if form.text("name").trim() != bucket {
        let origin = host::origin(&node, &parts);
        let said = PageNotes {
            wrong_name: Some("This is not the bucket's name. Nothing was removed."),
            ..PageNotes::default()
        };
        return draw(&node, &visit, StatusCode::UNPROCESSABLE_ENTITY, &bucket, &origin, said);
    }
    node.remove_bucket(&visit.caller, &bucket).await?;
    Ok(page::see_other(&format!("{}?removed={}", data::BUCKETS, data::escape(bucket.as_bytes()))))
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
