//! `/data`: all buckets, with how much is in each.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::data::flow::Flow;
use crate::data::promise;
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page};
use ringfort_base::limits::PAGE_ROWS_MAX;
use ringfort_diagnostics::activity::Activity;
use ringfort_diagnostics::series::Range;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::{BucketSize, Kind};

#[derive(Template)]
#[template(path = "data/buckets.html")]
struct Buckets {
    page: Page,
    rows: Vec<Row>,
    total: u64,
    /// Where the next ones are.
    next: Option<String>,
    /// Whether these are not the first.
    later: bool,
    /// The name of one that was just removed.
    removed: Option<String>,
    /// Not everything was counted yet.
    is_counting: bool,
}

struct Row {
    name: String,
    url: String,
    size: BucketSize,
    kind: Kind,
    flow: Flow,
    ttl: Option<String>,
    copies: u8,
    weak: bool,
}

impl Row {
    fn kind_words(&self) -> &'static str {
        promise::kind_words(self.kind)
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["after", "removed"])?;
    let after = query.text("after")?;
    let removed = query.text("removed")?.map(str::to_owned);
    let buckets = node.control.buckets();
    let activity = node.activities.recent(Range::Fine).await;
    let behind = buckets
        .iter()
        .filter(|(name, _)| after.is_none_or(|after| name.as_str() > after));
    let mut rows: Vec<Row> = behind
        .take(PAGE_ROWS_MAX + 1)
        .map(|(name, bucket)| row(&node, name, bucket, &activity))
        .collect();
    let more = rows.len() > PAGE_ROWS_MAX;
    rows.truncate(PAGE_ROWS_MAX);
    let last = rows.last().filter(|_| more);
    let next = last.map(|last| {
        format!(
            "{}?after={}",
            data::BUCKETS,
            data::escape(last.name.as_bytes())
        )
    });
    let page = Page::new(&node, &visit, Section::Data, "Data");
    let total = buckets.len() as u64;
    let is_counting = activity.uncounted > 0;
    page::render(&Buckets {
        page,
        rows,
        total,
        next,
        later: after.is_some(),
        removed,
        is_counting,
    })
}

fn row(node: &Node, name: &str, bucket: &Bucket, activity: &Activity) -> Row {
    let definition = &bucket.definition;
    let promise = promise::of(definition);
    Row {
        name: name.to_owned(),
        url: data::bucket_url(name),
        size: activity.sizes.get(&bucket.id).copied().unwrap_or_default(),
        kind: definition.kind,
        flow: Flow::of(node, name),
        ttl: promise::life(definition.ttl_ms),
        copies: definition.n,
        weak: promise.weak,
    }
}
