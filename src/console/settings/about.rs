//! `/settings/about`: this release, its software components, and their licences.

use std::borrow::Cow;

use askama::Template;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use serde_json::Value;

use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use ringfort_http::problem::Problem;
use ringfort_manual::legal;
use ringfort_node::Node;
use ringfort_runtime::program::{COMMIT, TARGET};

#[derive(Template)]
#[template(path = "settings/about.html")]
struct AboutPage {
    page: Page,
    /// The name, version and licence of each component, or `None` if the build has no bill of
    /// materials.
    components: Option<Vec<[String; 3]>>,
}

fn read_components() -> Option<Vec<[String; 3]>> {
    let sbom: Value = serde_json::from_slice(&legal::bill_of_materials(TARGET)?).ok()?;
    let to_row = |component: &Value| {
        let text_at = |json_pointer| {
            component
                .pointer(json_pointer)
                .and_then(Value::as_str)
                .unwrap_or("–")
                .to_owned()
        };
        ["/name", "/version", "/licenses/0/expression"].map(text_at)
    };

    let components = sbom.get("components")?.as_array()?;
    Some(components.iter().map(to_row).collect())
}

pub async fn show(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    page::render(&AboutPage {
        page: Page::new(&node, &context, Section::Settings, "About"),
        components: read_components(),
    })
}

pub async fn serve_bill_of_materials() -> HandlerResult {
    file_response(
        "application/vnd.cyclonedx+json",
        legal::bill_of_materials(TARGET),
    )
}

pub async fn serve_licence_notices() -> HandlerResult {
    file_response("text/plain; charset=utf-8", legal::licence_notices(TARGET))
}

fn file_response(media_type: &'static str, bytes: Option<Cow<'static, [u8]>>) -> HandlerResult {
    let bytes = bytes.ok_or_else(|| {
        Problem::new(
            StatusCode::NOT_FOUND,
            "no_such_asset",
            legal::NOT_EMBEDDED_MESSAGE,
        )
    })?;
    Ok(([(header::CONTENT_TYPE, media_type)], bytes).into_response())
}
