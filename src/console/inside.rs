//! How machines are inside: whether all hold the same, what runs in them, what changed.

use axum::http::Uri;
use axum::response::Response;

use crate::page;

pub mod convergence;
pub mod last;
pub mod runtime;
pub mod timeline;

/// Addresses that were pages.
pub const SHARED: &str = "/shared";
/// See [`SHARED`].
pub const LAB: &str = "/lab";

/// `GET /shared` and `/lab`, which are no pages any more.
pub async fn moved(uri: Uri) -> Response {
    let to = if uri.path() == LAB { "/ring#what-if" } else { convergence::CONVERGENCE };
    std::future::ready(page::see_other(to)).await
}
