//! `/data/{bucket}/delete-keys`: deletes the keys that the user selected. The first request shows
//! the keys for confirmation. The second request deletes each key that is still unchanged, and
//! lists the failures.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::Uri;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::data::edit;
use crate::data::flow::DataFlows;
use crate::data::survey::CONCURRENCY_MAX;
use crate::data::table::{Table, TableEntry};
use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page, show};
use ringfort_base::codec;
use ringfort_base::limits::{CONSOLE_PAGE_ROWS_MAX, KEY_BYTES_MAX};
use ringfort_base::time::MonotonicTime;
use ringfort_http::problem::Problem;
use ringfort_kv::Keys;
use ringfort_kv::requests::ReadOptions;
use ringfort_node::Node;
use ringfort_proto::kv::key::Key;
use ringfort_runtime::error::NodeError;

pub const PATH: &str = "/data/{bucket}/delete-keys";
/// The size limit of a submitted form. It fits a full page of maximum-length keys in base64, each
/// with its ETag.
pub const FORM_BYTES_MAX: usize = 2 * CONSOLE_PAGE_ROWS_MAX * KEY_BYTES_MAX;
/// A request starts no further deletes after this time, so that its response arrives before a proxy
/// times out.
const DELETE_TIME_LIMIT: Duration = Duration::from_secs(15);

#[derive(Template)]
#[template(path = "data/selection.html")]
struct SelectionPage {
    page: Page,
    bucket: String,
    url: String,
    /// The query string that leads back to the page where the keys were selected.
    return_query: String,
    /// The bucket's sources (imports of external data) and sinks (outgoing change feeds).
    flow: DataFlows,
    table: Table,
    /// For each row, `KEY.TAG`: the key in base64, and the ETag of the displayed values. The key is
    /// deleted only if its ETag is unchanged.
    keys_with_tags: Vec<String>,
    /// The number of selected keys that no longer have a value.
    missing_count: u64,
    /// The number of keys that were deleted.
    deleted_count: u64,
    failures: Vec<DeleteFailure>,
}

struct DeleteFailure {
    key: Key,
    problem: Problem,
}

impl DeleteFailure {
    /// Whether the delete timed out. It may or may not have been applied.
    fn is_outcome_unknown(&self) -> bool {
        self.problem.status == StatusCode::GATEWAY_TIMEOUT
    }
}

pub async fn delete(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    node.control.find_bucket(&bucket).await?;
    node.control.view().check_writable(&bucket)?;

    let selected_keys = form
        .values("k")
        .map(decode_key)
        .collect::<Result<BTreeSet<_>, _>>()?;
    let confirmed_keys = form
        .values("seen")
        .map(parse_key_and_tag)
        .collect::<Result<BTreeMap<_, _>, _>>()?;
    if selected_keys.len().max(confirmed_keys.len()) > CONSOLE_PAGE_ROWS_MAX {
        let detail = format!("select at most {CONSOLE_PAGE_ROWS_MAX} keys; nothing was changed");
        return Err(Problem::bad_request("bad_form", detail).into());
    }

    let selection_page = SelectionPage {
        page: Page::new(&node, &context, Section::Data, "Delete keys"),
        url: data::bucket_url(&bucket),
        return_query: form.text("back").to_owned(),
        flow: DataFlows::of(&node, &bucket),
        bucket,
        table: Table::default(),
        keys_with_tags: Vec::new(),
        missing_count: 0,
        deleted_count: 0,
        failures: Vec::new(),
    };
    if confirmed_keys.is_empty() {
        selection_page.show_confirmation(&node, selected_keys).await
    } else {
        selection_page
            .delete_confirmed(&node, &context, confirmed_keys)
            .await
    }
}

fn malformed_selection() -> Problem {
    Problem::bad_request("bad_form", "the selection is damaged; nothing was changed")
}

fn decode_key(base64: &str) -> Result<Vec<u8>, Problem> {
    codec::from_base64url(base64).ok_or_else(malformed_selection)
}

fn parse_key_and_tag(key_with_tag: &str) -> Result<(Vec<u8>, String), Problem> {
    let (key, tag) = key_with_tag
        .split_once('.')
        .ok_or_else(malformed_selection)?;
    Ok((decode_key(key)?, tag.to_owned()))
}

impl SelectionPage {
    async fn show_confirmation(self, node: &Node, keys: BTreeSet<Vec<u8>>) -> HandlerResult {
        let bucket = self.bucket.as_str();
        let read_entry = |key: Vec<u8>| async move {
            let key = Key::new(key)?;
            let value = node.kv.get(bucket, &key, ReadOptions::default()).await?;
            let key_with_tag = format!(
                "{}.{}",
                codec::base64url(key.as_bytes()),
                Keys::state_tag(value.as_ref())
            );
            Ok::<_, NodeError>(
                value
                    .and_then(|value| TableEntry::of_value(&key, &value))
                    .map(|entry| (entry, key_with_tag)),
            )
        };

        let read_results: Vec<_> = stream::iter(keys)
            .map(read_entry)
            .buffered(CONCURRENCY_MAX)
            .try_collect()
            .await?;

        let missing_count = read_results.iter().filter(|entry| entry.is_none()).count() as u64;
        let (entries, keys_with_tags): (Vec<_>, Vec<_>) =
            read_results.into_iter().flatten().unzip();
        // Do not limit the table's size: the user must see every key before it is deleted, and at
        // most one page of keys can be selected.
        let table = Table::of(bucket, &entries, None, usize::MAX);
        page::render(&Self {
            table,
            keys_with_tags,
            missing_count,
            ..self
        })
    }

    async fn delete_confirmed(
        self,
        node: &Node,
        context: &RequestContext,
        confirmed_keys: BTreeMap<Vec<u8>, String>,
    ) -> HandlerResult {
        let mut parsed_keys_with_tags = Vec::new();
        for (key, tag) in confirmed_keys {
            parsed_keys_with_tags.push((Key::new(key).map_err(NodeError::from)?, tag));
        }

        let bucket = self.bucket.as_str();
        let deadline = MonotonicTime::now() + DELETE_TIME_LIMIT;
        let delete_key = |(key, tag): (Key, String)| async move {
            if MonotonicTime::now() >= deadline {
                let detail = "it was not tried, because the others took too long";
                return Some(DeleteFailure {
                    key,
                    problem: Problem::new(StatusCode::SERVICE_UNAVAILABLE, "busy", detail),
                });
            }
            let error = Box::pin(edit::delete_if_unchanged(node, context, bucket, &key, tag))
                .await
                .err()?;
            Some(DeleteFailure {
                key,
                problem: data::explain_conflict(error, "somebody changed it after you were asked"),
            })
        };

        let outcomes: Vec<_> = stream::iter(parsed_keys_with_tags)
            .map(delete_key)
            .buffered(CONCURRENCY_MAX)
            .collect()
            .await;

        let deleted_count = outcomes.iter().filter(|failure| failure.is_none()).count() as u64;
        let failures: Vec<_> = outcomes.into_iter().flatten().collect();
        match failures.iter().map(|failure| failure.problem.status).max() {
            None => Ok(page::see_other(&format!(
                "{}?{}&deleted={deleted_count}",
                self.url, self.return_query
            ))),
            Some(status) => page::render_with_status(
                status,
                &Self {
                    deleted_count,
                    failures,
                    ..self
                },
            ),
        }
    }

    fn outcome_message(&self) -> String {
        let total_text = show::plural(
            self.deleted_count + self.failures.len() as u64,
            "key",
            "keys",
        );
        format!(
            "Deleted {} of {total_text}. The table says what became of the rest.",
            self.deleted_count
        )
    }
}
