//! `/manual/`: serves the pages of `ringfort-manual` without a sign-in. The handlers take no state,
//! so they reveal nothing about the cluster. The rescue console, which is served when a node cannot
//! start, uses them too.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};

use crate::page::{HandlerResult, Theme};
use crate::{asset, page};
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_manual::{Content, PageRequest};

/// The manual's path without the trailing slash, as people often type it. It redirects to [`HOME`].
pub const PATH_WITHOUT_SLASH: &str = "/manual";
/// The path of the index. With `?q=`, it shows search results.
pub const HOME: &str = ringfort_manual::HOME;
/// The path of any other page or example.
pub const PAGE: &str = "/manual/{*page}";

pub async fn redirect_to_home() -> Response {
    page::see_other(HOME)
}

/// `GET /manual/?q=` and `GET /manual/{page}`.
pub async fn show(request: Request) -> HandlerResult {
    let uri = request.uri();
    let query = query::parameter_bytes(uri, "q")?.unwrap_or_default();
    let query = String::from_utf8_lossy(&query);
    let url = uri.path_and_query().map_or(HOME, |target| target.as_str());
    let visit = PageRequest {
        path: uri.path(),
        query: &query,
        current_url: url,
        theme: Theme::of(request.headers()).name(),
        asset_url: asset::url,
    };

    let content = ringfort_manual::content_for(visit).map_err(|error| {
        let detail = format!("this page of the manual could not be rendered: {error}");
        Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", detail)
    })?;

    Ok(match content {
        Content::Page(html) => Html(html).into_response(),
        Content::Example(source) => source.into_response(),
        Content::NotFound(html) => (StatusCode::NOT_FOUND, Html(html)).into_response(),
    })
}
