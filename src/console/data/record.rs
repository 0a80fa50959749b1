//! `/data/{bucket}/fields`: edits a record, which is a value in a map bucket. The page writes one
//! field at a time, so that concurrent changes to other fields are not overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::num::ParseIntError;

use crate::form::stale;
use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_base::checksum;
use ringfort_base::rng;
use ringfort_base::time::WallTime;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_kv::requests::{ReadOptions, ReadValue, WriteOptions};
use ringfort_node::Node;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::map::patch::{Patch, PatchError};
use ringfort_proto::kv::object::Action;
use ringfort_proto::kv::pointer;
use ringfort_runtime::error::NodeError;
use serde_json::json;
use serde_json::value::RawValue;

use crate::data;
use crate::data::flow::DataFlows;
use crate::data::keys::bytes_in_html;
use crate::data::value::Notice;
use crate::form::Form;
use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use ringfort_runtime::control::edits::ManualEditKind;

pub const PATH: &str = "/data/{bucket}/fields";
/// The maximum HTML size of the rows on one page. A field that does not fit can still be edited:
/// the form at the end of the page accepts any field name.
const ROWS_BYTES_MAX: usize = 48 * 1024;
/// The estimated size of one row's markup.
const ROW_MARKUP_BYTES: usize = 1000;
/// The maximum size of an editable field value. A longer value is shown truncated, and can only be
/// replaced.
const VALUE_BYTES_MAX: usize = 500;

#[derive(Template)]
#[template(path = "data/record.html")]
struct RecordPage {
    page: Page,
    bucket: String,
    bucket_url: String,
    key: String,
    key_url: String,
    url: String,
    rows: Vec<FieldRow>,
    /// The number of fields for which the page has no room.
    omitted_field_count: u64,
    notice: Option<Notice>,
    /// A random id of this page load. It is part of the idempotency key, so that submitting a form
    /// twice applies it only once.
    page_load_id: u64,
    /// The field whose removal the user must confirm.
    field_to_remove: Option<String>,
}

struct FieldRow {
    pointer: String,
    name: String,
    kind: FieldKind,
    /// The value for display, escaped and truncated.
    display_value: String,
    /// The initial text of the row's input. Empty for a counter or a set, for a long value, and for
    /// a value with control characters, which a browser could alter.
    input_value: String,
    /// The digest of the field's untruncated value. A save compares it with the stored value's
    /// digest to detect a concurrent change.
    digest: String,
    /// Whether the field is strongly consistent. If it is not, concurrent writes to it are merged.
    is_strong: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldKind {
    Counter,
    Set,
    Text,
    Json,
}

/// Appends a row for each leaf field of `json`, which is the value at `path` in the record.
fn collect_rows(
    path: &[String],
    json: &str,
    strong_fields: &BTreeSet<String>,
    rows: &mut Vec<FieldRow>,
) {
    let members = serde_json::from_str::<BTreeMap<String, &RawValue>>(json).unwrap_or_default();
    if !members.is_empty() || path.is_empty() {
        for (name, value) in members {
            collect_rows(&[path, &[name]].concat(), value.get(), strong_fields, rows);
        }
        return;
    }

    let text = serde_json::from_str::<String>(json).ok();
    let value = text.as_deref().unwrap_or(json);
    let kind = match json.parse::<i128>() {
        Ok(_) => FieldKind::Counter,
        Err(_) if json.starts_with('[') => FieldKind::Set,
        Err(_) if text.is_some() => FieldKind::Text,
        Err(_) => FieldKind::Json,
    };
    let is_editable = matches!(kind, FieldKind::Text | FieldKind::Json)
        && value.len() <= VALUE_BYTES_MAX
        && !value.contains(char::is_control);

    rows.push(FieldRow {
        pointer: pointer::format_path(path),
        name: data::shown_short(path.join("/").as_bytes()),
        kind,
        display_value: data::shown_within(value.as_bytes(), VALUE_BYTES_MAX),
        input_value: if is_editable {
            value.to_owned()
        } else {
            String::new()
        },
        digest: format!("{:x}", checksum::sha256_u64(&[json.as_bytes()])),
        is_strong: path
            .first()
            .is_some_and(|top_level_field| strong_fields.contains(top_level_field)),
    });
}

/// Returns a warning that lists the strongly consistent fields missing from `value`, if any. Such
/// fields are missing when too few machines answered the read.
pub fn unavailable_fields_notice(value: Option<&ReadValue>) -> Option<Notice> {
    let field_names = value?.unavailable_fields.join(", ");
    if field_names.is_empty() {
        return None;
    }

    Some(Notice {
        kind: "warn",
        text: format!(
            "Too few machines answer, so these strong fields are left out: {field_names}."
        ),
    })
}

fn parse_url(uri: &Uri) -> Result<(String, Key, Query), Problem> {
    let query = Query::parse(uri, &["k", "done"])?;
    Ok((
        data::bucket_from_uri(uri)?,
        data::key_from_query(&query)?,
        query,
    ))
}

impl RecordPage {
    /// Returns the row of `field`, or the rows of all fields nested in it.
    fn rows_of_field(&self, field: &str) -> Vec<&FieldRow> {
        let Ok(path) = pointer::parse_field_path(field) else {
            return Vec::new();
        };
        let field_pointer = pointer::format_path(&path);
        let is_same_or_nested = |suffix: &str| suffix.is_empty() || suffix.starts_with('/');
        self.rows
            .iter()
            .filter(|row| {
                row.pointer
                    .strip_prefix(&field_pointer)
                    .is_some_and(is_same_or_nested)
            })
            .collect()
    }

    /// Fails if the save would overwrite a value that the user has not seen.
    fn check_not_stale(&self, form: &Form) -> Result<(), Problem> {
        let row = self
            .rows
            .iter()
            .find(|row| row.pointer == form.text("field"));
        if row.is_some_and(|row| {
            row.digest == form.text("digest") || row.input_value == form.text("value")
        }) {
            return Ok(());
        }

        let detail = "somebody changed this field after you opened the page; nothing was saved; save again to replace \
                      their change";
        Err(stale::conflict_error(detail).with_field("value"))
    }

    /// Reads the record, and builds its page.
    async fn of(
        node: &Node,
        context: &RequestContext,
        bucket: String,
        key: &Key,
    ) -> Result<Self, NodeError> {
        let value = node.kv.get(&bucket, key, ReadOptions::default()).await?;

        let mut rows = Vec::new();
        let json = value.as_ref().and_then(|value| {
            Some(
                &value
                    .object
                    .live_siblings(value.now_ms)
                    .next()?
                    .live_value(value.now_ms)?
                    .1
                    .0,
            )
        });
        let bucket_id = node.control.local_bucket(&bucket)?.id;
        collect_rows(
            &[],
            &String::from_utf8_lossy(json.map_or(&[], |json| json)),
            &node.control.state().schema(bucket_id).strong_fields,
            &mut rows,
        );

        let url = data::key_url(&bucket, "fields", key.as_bytes());
        let field_count = rows.len();
        let mut html_bytes = 0;
        rows.retain(|row| {
            html_bytes += ROW_MARKUP_BYTES
                + 2 * url.len()
                + bytes_in_html(
                    &[&row.pointer, &row.display_value, &row.input_value]
                        .map(String::as_str)
                        .concat(),
                );
            html_bytes += 5 * bytes_in_html(&row.name) + bytes_in_html(&row.input_value);
            html_bytes <= ROWS_BYTES_MAX
        });

        let key_label = data::shown_short(key.as_bytes());
        Ok(Self {
            page: Page::new(node, context, Section::Data, &key_label),
            bucket_url: data::bucket_url(&bucket),
            key: key_label,
            key_url: data::key_url(&bucket, "key", key.as_bytes()),
            url,
            bucket,
            omitted_field_count: (field_count - rows.len()) as u64,
            rows,
            notice: unavailable_fields_notice(value.as_ref()),
            page_load_id: rng::nonzero_u64().unwrap_or_else(|_| WallTime::now().as_millis()),
            field_to_remove: None,
        })
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let (bucket, key, query) = parse_url(&uri)?;
    if node.control.find_bucket(&bucket).await?.definition.kind != Kind::Map
        || DataFlows::of(&node, &bucket).mirror.is_some()
    {
        let url = data::key_url(&bucket, "key", key.as_bytes());
        return Ok(page::see_other(&url));
    }

    let mut record_page = RecordPage::of(&node, &context, bucket, &key).await?;
    if let Some(message_key) = query.text("done")? {
        let text = if message_key == "same" {
            "Nothing was changed."
        } else {
            "Saved."
        };
        record_page.notice.get_or_insert(Notice {
            kind: "ok",
            text: text.to_owned(),
        });
    }
    page::render(&record_page)
}

/// Why a form does not describe a patch.
#[derive(Debug, thiserror::Error)]
enum PatchFormError {
    #[error("name the field")]
    NoField,
    #[error("type a whole number to add, such as 1 or -5")]
    NotAnInteger(#[from] ParseIntError),
    #[error("type the element")]
    NoElement,
    #[error("this is not JSON; set it as a text instead")]
    NotJson,
    #[error("choose what to do with the field")]
    NoOperation,
    #[error(transparent)]
    Patch(#[from] PatchError),
}

/// Builds the patch that a form requests.
fn patch_from_form(form: &Form) -> Result<Patch, PatchFormError> {
    let value = form.text("value").trim();
    let json_string = json!(form.text("value"));
    let is_json = serde_json::from_str::<&RawValue>(value).is_ok();

    let operation = match form.text("do") {
        _ if form.text("field").is_empty() => return Err(PatchFormError::NoField),
        "add" => json!({ "add": value.parse::<i64>()? }).to_string(),
        "put" | "take" if value.is_empty() => return Err(PatchFormError::NoElement),
        "put" => format!("{{\"put\":[{json_string}]}}"),
        // The input `5` could mean the number 5 or the string "5", so remove both from the set.
        "take" if is_json && !value.starts_with(['[', '{', 'n']) => {
            format!("{{\"remove\":[{json_string},{value}]}}")
        }
        "take" => format!("{{\"remove\":[{json_string}]}}"),
        "text" => format!("{{\"set\":{json_string}}}"),
        "json" if is_json => format!("{{\"set\":{value}}}"),
        "json" => return Err(PatchFormError::NotJson),
        "remove" => json!({ "remove": true }).to_string(),
        _ => return Err(PatchFormError::NoOperation),
    };

    let body = format!("{{{}:{operation}}}", json!(form.text("field")));
    Ok(Patch::parse_operations(body.as_bytes())?)
}

pub async fn save_field(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let (bucket, key, _) = parse_url(&uri)?;
    if form.text("do") == "ask" {
        let field_to_remove = Some(form.text("field").to_owned());
        return page::render(&RecordPage {
            field_to_remove,
            ..RecordPage::of(&node, &context, bucket, &key).await?
        });
    }

    let url = data::key_url(&bucket, "fields", key.as_bytes());
    // Skip the write if the user did not change the input. For a long or multi-line value, the
    // input starts empty, so saving the unchanged input would erase the value.
    if form
        .values("shown")
        .any(|initial_value| initial_value == form.text("value"))
    {
        return Ok(page::redirect_with_success(&url, "same"));
    }

    let idempotency_key = ["visit", "field", "do", "value"]
        .map(|name| form.text(name))
        .join("\0")
        .into_bytes();
    let options = WriteOptions {
        idempotency_key: (!form.text("visit").is_empty()).then_some(idempotency_key),
        ..WriteOptions::default()
    };
    let patch = patch_from_form(&form).map_err(|error| {
        Problem::from(NodeError::BadPatch(error.to_string())).with_field("value")
    })?;
    if form.has("digest") {
        RecordPage::of(&node, &context, bucket.clone(), &key)
            .await?
            .check_not_stale(&form)?;
    }

    Box::pin(
        node.kv
            .put(&bucket, key.clone(), Action::Patch(patch), options),
    )
    .await?;
    node.control
        .audit_manual_edit(&context.caller, ManualEditKind::EditValue, &bucket, &key)
        .await;
    Ok(page::redirect_with_success(&url, "saved"))
}
