//! `/manual/`: serves the pages of `ringfort-manual` without a sign-in. The handlers have no access
//! to the node, so they reveal nothing about the cluster. The rescue console, which runs when a
//! node cannot start, uses the same handlers.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};

use crate::page::{HandlerResult, Theme};
use crate::{asset, page};
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_manual::{Content, PageRequest};

/// The manual's path as people often type it, without the trailing slash. It redirects to the
/// index.
pub const PATH_WITHOUT_SLASH: &str = "/manual";
/// The path of the manual's index. With `?q=`, the index shows search results.
pub const HOME_PATH: &str = ringfort_manual::HOME;
/// The path pattern of all other pages, and of the example source files.
pub const PAGE_PATH: &str = "/manual/{*page}";

pub async fn redirect_to_home() -> Response {
    page::see_other(HOME_PATH)
}

/// `GET /manual/?q=` and `GET /manual/{page}`.
pub async fn show(request: Request) -> HandlerResult {
    let uri = request.uri();
    let search_bytes = query::parameter_bytes(uri, "q")?.unwrap_or_default();
    let search_text = String::from_utf8_lossy(&search_bytes);
    let url = uri
        .path_and_query()
        .map_or(HOME_PATH, |target| target.as_str());
    let page_request = PageRequest {
        path: uri.path(),
        query: &search_text,
        current_url: url,
        theme: Theme::of(request.headers()).name(),
        asset_url: asset::url,
    };

    let content = ringfort_manual::content_for(page_request).map_err(|error| {
        let detail = format!("this page of the manual could not be rendered: {error}");
        Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", detail)
    })?;

    Ok(match content {
        Content::Page(html) => Html(html).into_response(),
        Content::Example(source) => source.into_response(),
        Content::NotFound(html) => (StatusCode::NOT_FOUND, Html(html)).into_response(),
    })
}
