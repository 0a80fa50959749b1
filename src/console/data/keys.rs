//! `/data/{bucket}`: the table of a bucket's keys, with forms to search and select keys.
//! [`data::listing`] reads the rows.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::data::condition::{self, Condition, Test};
use crate::data::find::{self, Column, Method};
use crate::data::flow::DataFlows;
use crate::data::listing::{ListOptions, Listing};
use crate::data::register;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page, show};
use ringfort_diagnostics::history::series;
use ringfort_http::change_stream;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::{BucketSize, Kind};
use ringfort_proto::kv::index::Type;
use ringfort_proto::kv::pointer;

/// The maximum size of the table's HTML. It has room for 100 keys of UUID length, and keeps the
/// page and its assets within 150 KiB.
const TABLE_BYTES_MAX: usize = 64 * 1024;
/// The limit on the HTML size of one drop-down list of columns in the search form. The columns of
/// the current search are listed even if they exceed it.
const CHOICES_BYTES_MAX: usize = 5 * 1024;
/// The size of the markup around one option in a drop-down list of columns.
const CHOICE_MARKUP_BYTES: usize = 29;

const PARAMETERS: [&str; 10] = [
    "prefix", "after", "before", "done", "column", "scan", "order", "written", "select", "deleted",
];

#[derive(Template)]
#[template(path = "data/keys.html")]
struct KeysPage {
    page: Page,
    bucket: String,
    url: String,
    kind: Kind,
    /// The bucket's inputs and outputs, such as imports and outgoing change feeds.
    flow: DataFlows,
    /// The content of the search field: a key prefix, or a text to find in the values. Empty if it
    /// is not UTF-8.
    prefix: String,
    /// The content of the search field, escaped for display.
    display_prefix: String,
    /// The columns that can be searched.
    column_choices: Vec<Column>,
    /// The JSON pointer of the selected column.
    selected_column: String,
    conditions: Vec<Condition>,
    /// Whether the keys are ordered newest first, instead of by key.
    is_newest_first: bool,
    listing: Listing,
    /// The query string of the search.
    search_query: String,
    /// The query parameters that select this page of the results.
    paging_parameters: String,
    /// Whether the check boxes of all rows are initially checked.
    is_all_selected: bool,
    /// The estimated number of keys and bytes in the whole bucket, from cached statistics.
    size: BucketSize,
    /// Whether to suggest creating an API token: none exists yet, and the user may create one.
    suggests_token: bool,
    success_message: String,
}

impl KeysPage {
    fn may_write(&self) -> bool {
        self.page.writes_data() && self.flow.mirror.is_none() && !self.flow.holds_objects
    }

    fn has_conditions(&self) -> bool {
        self.conditions.iter().any(Condition::is_used)
    }

    fn uses_index(&self) -> bool {
        self.listing
            .search
            .as_ref()
            .is_some_and(|search| matches!(search.method, Method::Index { .. }))
    }

    /// The query string of the first page of the results.
    fn first_page_query(&self) -> String {
        format!(
            "{}{}",
            self.search_query,
            if self.is_newest_first {
                "&order=newest"
            } else {
                ""
            }
        )
    }
}

fn parse_query(uri: &Uri) -> Result<Query, Problem> {
    Query::parse(
        uri,
        &[&PARAMETERS, condition::PARAMETERS.as_flattened()].concat(),
    )
}

/// `GET /data/{bucket}/changes`: streams the changes of the listed keys, so that the browser can
/// update the table. Takes the same query parameters as [`show()`].
pub async fn stream_changes(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let query = parse_query(&uri)?;
    let searches_column = query
        .bytes("column")
        .is_some_and(|column| !column.is_empty());
    let prefix = if searches_column {
        Vec::new()
    } else {
        query.bytes("prefix").unwrap_or_default().to_vec()
    };

    let subscription = node
        .watches
        .subscribe(&context.caller, &data::bucket_from_uri(&uri)?, prefix, None)
        .await?;
    Ok(change_stream::respond(
        node,
        context.caller,
        change_stream::KeyChangeSource {
            subscription,
            with_values: false,
        },
    )?)
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    let Bucket { id, definition, .. } = node.control.find_bucket(&bucket).await?;
    match definition.kind {
        Kind::File => return Box::pin(data::files::list(&node, &context, &uri, bucket)).await,
        Kind::Queue => return Box::pin(data::queue::show(&node, &context, &uri, bucket)).await,
        Kind::Register => return Box::pin(register::list_ids(&node, &context, &uri, bucket)).await,
        Kind::Siblings | Kind::Lww | Kind::Strong | Kind::Map => {}
    }

    let query = parse_query(&uri)?;
    let conditions = Condition::parse_all(&query)?;
    let size = node
        .activity_collector
        .recent(series::Range::FifteenMinutes)
        .await
        .bucket_sizes
        .get(&id)
        .copied()
        .unwrap_or_default();

    let prefix = query.bytes("prefix").unwrap_or_default();
    let options = ListOptions {
        node: &node,
        bucket: &bucket,
        query: &query,
        prefix,
        column: query.text_or_empty("column")?,
        conditions: &conditions,
        is_newest_first: query.text("order")? == Some("newest"),
        estimated_key_count: size.keys,
        // Leave room for the links around the table. Each link contains the prefix.
        table_bytes_max: TABLE_BYTES_MAX.saturating_sub(4 * data::escape(prefix).len()),
    };
    let listing = Box::pin(options.read()).await?;
    let column_choices = column_choices(
        &options,
        find::searchable_columns(&node, &bucket).await?,
        &listing,
    );

    let format_parameter =
        |name: &str| Some(format!("&{name}={}", data::escape(query.bytes(name)?)));
    page::render(&KeysPage {
        page: Page::new(&node, &context, Section::Data, bucket.clone()),
        url: data::bucket_url(&bucket),
        kind: definition.kind,
        flow: DataFlows::of(&node, &bucket),
        prefix: String::from_utf8(prefix.to_vec()).unwrap_or_default(),
        display_prefix: data::shown(prefix),
        column_choices,
        selected_column: options.column.to_owned(),
        is_newest_first: options.is_newest_first,
        search_query: search_query(&options, &listing),
        paging_parameters: ["after", "before", "written"]
            .into_iter()
            .filter_map(format_parameter)
            .collect(),
        is_all_selected: query.text("select")? == Some("all"),
        size,
        suggests_token: context.caller.may(Need::Admin) && node.access.tokens().is_empty(),
        success_message: match (query.text("done")?, query.number::<u64>("deleted")?) {
            (_, Some(count)) => format!("{} deleted.", show::plural(count, "key is", "keys are")),
            (Some("made"), _) => "The bucket is made.".to_owned(),
            (Some("deleted"), _) => "The key is deleted.".to_owned(),
            _ => String::new(),
        },
        listing,
        conditions,
        bucket,
    })
}

/// Returns the columns for the search form's drop-down lists: the bucket's known columns, the
/// columns on this page, and the columns of the current search.
fn column_choices(
    options: &ListOptions<'_>,
    known_columns: Vec<Column>,
    listing: &Listing,
) -> Vec<Column> {
    let mut column_choices = Vec::new();
    let mut total_bytes = 0;
    for column in known_columns.into_iter().chain(
        listing
            .table
            .headings
            .iter()
            .map(|heading| heading.column.clone()),
    ) {
        let option_bytes = CHOICE_MARKUP_BYTES + 2 * bytes_in_html(&column.pointer);
        if !column.path.is_empty()
            && !column_choices.contains(&column)
            && total_bytes + option_bytes <= CHOICES_BYTES_MAX
        {
            total_bytes += option_bytes;
            column_choices.push(column);
        }
    }

    let searched_columns = options
        .conditions
        .iter()
        .map(|condition| condition.column.as_str())
        .chain([options.column]);
    for path in searched_columns
        .filter(|column| !["", find::ANY_COLUMN].contains(column))
        .filter_map(|column| pointer::parse_field_path(column).ok())
    {
        if column_choices.iter().all(|choice| choice.path != path) {
            column_choices.push(Column::of(&path));
        }
    }
    column_choices
}

/// Returns the search as a query string, including whether it used a scan or an index. Later pages
/// must use the same method, because an index cursor is not valid for a scan.
fn search_query(options: &ListOptions<'_>, listing: &Listing) -> String {
    let method_parameters = match &listing.search {
        Some(search) => {
            let column = if search.is_fallback {
                find::ANY_COLUMN
            } else {
                options.column
            };
            let column = data::escape(column.as_bytes());
            format!(
                "&column={column}&scan={}",
                matches!(search.method, Method::Scan(_))
            )
        }
        None => String::new(),
    };

    let conditions: String = options
        .conditions
        .iter()
        .map(Condition::query_suffix)
        .collect();
    format!(
        "prefix={}{method_parameters}{conditions}",
        data::escape(options.prefix)
    )
}

/// Returns the size of a text after HTML escaping. Each escaped character takes five bytes.
pub(super) fn bytes_in_html(text: &str) -> usize {
    text.bytes()
        .map(|byte| {
            if matches!(byte, b'<' | b'>' | b'&' | b'"' | b'\'') {
                5
            } else {
                1
            }
        })
        .sum()
}
