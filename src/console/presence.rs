//! `/presence`: who is online, and at which machine.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page::{Answer, Page, Section, Visit};
use crate::{page, show};
use ringfort_base::limits::PAGE_ROWS_MAX;
use ringfort_features::presence::view::Listing;
use ringfort_http::query::Query;
use ringfort_node::Node;

pub const PATH: &str = "/presence";

#[derive(Template)]
#[template(path = "presence.html")]
struct Online {
    page: Page,
    buckets: Vec<String>,
    /// Empty while no bucket has presence.
    bucket: String,
    prefix: String,
    listing: Listing,
    first: Option<String>,
    next: Option<String>,
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["bucket", "prefix", "after"])?;
    let buckets = node.presence.bucket_names();
    let bucket = query.text("bucket")?.or(buckets.first().map(String::as_str)).unwrap_or_default().to_owned();
    let prefix = query.text("prefix")?.unwrap_or_default();
    let after = query.text("after")?.unwrap_or_default();
    let listing = if bucket.is_empty() {
        Listing::default()
    } else {
        node.presence.list(&bucket, prefix, after, PAGE_ROWS_MAX).await?
    };
    let first = format!("{PATH}?bucket={}&prefix={}", show::escaped(&bucket), show::escaped(prefix));
    let next = listing.next.as_ref().map(|next| format!("{first}&after={}", show::escaped(next)));
    let page = Page::new(&node, &visit, Section::Data, "Presence");
    let first = (!after.is_empty()).then_some(first);
    page::render(&Online { page, buckets, bucket, prefix: prefix.to_owned(), listing, first, next })
}
