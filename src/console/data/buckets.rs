//! `/data`: lists all buckets with their sizes.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::data::flow::DataFlows;
use crate::data::promise;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page};
use ringfort_base::limits::CONSOLE_PAGE_ROWS_MAX;
use ringfort_diagnostics::activity::Activity;
use ringfort_diagnostics::history::series::Range;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::{BucketSize, Kind};

#[derive(Template)]
#[template(path = "data/buckets.html")]
struct BucketsPage {
    page: Page,
    rows: Vec<BucketRow>,
    bucket_count: u64,
    /// The URL of the next page.
    next_url: Option<String>,
    /// True on every page but the first.
    has_previous_page: bool,
    /// The name of a bucket that was just removed.
    removed_bucket: Option<String>,
    /// Whether the bucket sizes are still being counted, and so may be too low.
    is_counting: bool,
}

struct BucketRow {
    name: String,
    url: String,
    size: BucketSize,
    kind: Kind,
    /// Where the bucket's data comes from, and where its changes are sent.
    data_flows: DataFlows,
    ttl: Option<String>,
    replica_count: u8,
    /// Whether a read may miss an acknowledged write.
    may_read_stale: bool,
}

impl BucketRow {
    fn describe_kind(&self) -> &'static str {
        promise::describe_kind(self.kind)
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["after", "removed"])?;
    let cursor = query.text("after")?;
    let removed_bucket = query.text("removed")?.map(str::to_owned);
    let buckets = node.control.buckets();
    let activity = node.activity_collector.recent(Range::FifteenMinutes).await;

    let buckets_after_cursor = buckets
        .iter()
        .filter(|(name, _)| cursor.is_none_or(|cursor| name.as_str() > cursor));
    let mut rows: Vec<BucketRow> = buckets_after_cursor
        .take(CONSOLE_PAGE_ROWS_MAX + 1)
        .map(|(name, bucket)| bucket_row(&node, name, bucket, &activity))
        .collect();
    let has_more = rows.len() > CONSOLE_PAGE_ROWS_MAX;
    rows.truncate(CONSOLE_PAGE_ROWS_MAX);

    let last_row = if has_more { rows.last() } else { None };
    let next_url = last_row.map(|last_row| {
        format!(
            "{}?after={}",
            data::BUCKETS_PATH,
            data::escape(last_row.name.as_bytes())
        )
    });

    let page = Page::new(&node, &context, Section::Data, "Data");
    let bucket_count = buckets.len() as u64;
    let is_counting = activity.uncounted_partition_count > 0;
    page::render(&BucketsPage {
        page,
        rows,
        bucket_count,
        next_url,
        has_previous_page: cursor.is_some(),
        removed_bucket,
        is_counting,
    })
}

fn bucket_row(node: &Node, name: &str, bucket: &Bucket, activity: &Activity) -> BucketRow {
    let definition = &bucket.definition;
    let guarantees = promise::describe_guarantees(definition);
    BucketRow {
        name: name.to_owned(),
        url: data::bucket_url(name),
        size: activity
            .bucket_sizes
            .get(&bucket.id)
            .copied()
            .unwrap_or_default(),
        kind: definition.kind,
        data_flows: DataFlows::of(node, name),
        ttl: promise::describe_ttl(definition.ttl_ms),
        replica_count: definition.n,
        may_read_stale: guarantees.weak,
    }
}
