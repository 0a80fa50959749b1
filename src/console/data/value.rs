//! `/data/{bucket}/key`: shows one key's concurrent values (siblings) side by side, its metadata,
//! and client code snippets. This file also serves the bytes of a value, as a download or an inline
//! image.

use askama::Template;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use ringfort_proto::kv::bucket::Kind;
use ringfort_runtime::error::NodeError;

use crate::data::edit::Editor;
use crate::data::flow::DataFlows;
use crate::data::preview::{Preview, PreviewMode};
use crate::data::snippets::Snippets;
use crate::data::{preview, register, snippets};
use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page, ring};
use ringfort_base::id::NodeId;
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time;
use ringfort_http::host;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_kv::Keys;
use ringfort_kv::requests::{ReadOptions, ReadValue};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Sibling;

/// The estimated size of the markup around one value, without its URLs.
const VALUE_MARKUP_BYTES: usize = 1800;
/// The size budget for the escaped previews of all siblings together. A user who needs more than
/// the beginning of a value can download it.
const PREVIEW_BYTES_MAX: usize = 16 * 1024;

/// The maximum displayed length of the key's causal context (its encoded version vector). The copy
/// button copies the whole context.
const CONTEXT_CHARS_MAX: usize = 24;
/// The maximum delay between a console write and its audit record. A record with a longer delay is
/// assumed to belong to another write.
const AUDIT_DELAY_MS_MAX: u64 = 30_000;
/// The maximum length of a download's file name.
const FILE_NAME_CHARS_MAX: usize = 64;

/// A message above the value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The CSS class: `ok`, `warn` or `bad`.
    pub kind: &'static str,
    pub text: String,
}

#[derive(Template)]
#[template(path = "data/value.html")]
pub struct KeyPage {
    page: Page,
    bucket: String,
    bucket_url: String,
    key: String,
    /// The bucket's sources (imports of external data) and sinks (outgoing change feeds).
    flow: DataFlows,
    may_write: bool,
    notice: Option<Notice>,
    /// The number of siblings that are neither deleted nor expired.
    live_sibling_count: usize,
    values: Vec<ValueView>,
    sibling_pager: Option<SiblingPager>,
    /// One link per preview mode: its label, its URL, and whether the mode is selected.
    preview_mode_links: Vec<(&'static str, String, bool)>,
    /// The displayed version of the key. The page's forms submit it, to detect a concurrent change.
    seen_version: SeenVersion,
    editor: Option<Editor>,
    /// Whether the bucket's values can have a time to live.
    takes_ttl: bool,
    /// The URL of the `POST` action that keeps one sibling and drops the others.
    keep_url: String,
    delete_url: String,
    /// The names of the machines that store the key's replicas, separated by commas.
    owner_names: String,
    /// The user who last wrote the key, or `None` if that write was not made in the console.
    edited_by: Option<String>,
    /// The URL of the page that shows each machine's replica of the key.
    replicas_url: String,
    etag: String,
    snippets: Snippets,
    /// Whether the code snippets use HTTPS, and so must trust the cluster's certificate authority.
    uses_tls: bool,
}

/// The version of a key that the user saw. A change is applied only if the key still has this
/// version.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SeenVersion {
    /// The ETag of the values that the user saw; see [`Keys::state_tag`].
    pub state: String,
    /// The causal context (encoded version vector) of the values that the user saw. A write must
    /// carry this context to replace them; see [`ReadValue`].
    pub context: String,
}

impl SeenVersion {
    /// Returns the version of a value that was read.
    pub fn of(value: Option<&ReadValue>) -> Self {
        Self {
            state: Keys::state_tag(value),
            context: value.map(|value| value.context.clone()).unwrap_or_default(),
        }
    }

    /// Returns the version that a submitted form carries in its hidden fields.
    pub fn from_form(form: &Form) -> Self {
        Self {
            state: form.text("state").to_owned(),
            context: form.text("context").to_owned(),
        }
    }

    fn shortened_context(&self) -> String {
        crate::show::truncate_with_ellipsis(&self.context, CONTEXT_CHARS_MAX)
    }
}

/// One of the values of a key.
struct ValueView {
    /// The index among the key's live siblings.
    sibling_index: usize,
    content_type: String,
    size: u64,
    /// When the value was written, in RFC 3339.
    written_at: String,
    expires_at: Option<String>,
    preview: Preview,
    image_url: String,
    download_url: String,
    edit_url: String,
}

/// The pager for a key with more siblings than fit on its page.
struct SiblingPager {
    /// The label, such as `Values 1 to 8 of 20`.
    label: String,
    first_page_url: Option<String>,
    next_page_url: Option<String>,
}

/// The parameters of a key's page.
pub struct KeyPageOptions<'a> {
    pub request_context: &'a RequestContext,
    /// The origin (scheme, host and port) that the browser used to reach this node.
    pub origin: String,
    pub bucket: &'a str,
    pub key: &'a Key,
    /// How the values are displayed.
    pub preview_mode: PreviewMode,
    /// The index of the first sibling to show.
    pub first_sibling_index: usize,
    /// A message above the values.
    pub notice: Option<Notice>,
    /// An editor below the values.
    pub editor: Option<Editor>,
}

pub async fn show(
    State(node): State<Node>,
    context: RequestContext,
    request: Request,
) -> HandlerResult {
    let (parts, _body) = request.into_parts();
    let bucket = data::bucket_from_uri(&parts.uri)?;
    if register::is_register(&node, &bucket).await? {
        return Box::pin(register::show_id(&node, &context, &parts.uri, bucket)).await;
    }

    let query = Query::parse(&parts.uri, &["k", "view", "from", "edit", "as", "done"])?;
    let key = data::key_from_query(&query)?;
    let value = node.kv.get(&bucket, &key, ReadOptions::default()).await?;

    let editor = match (query.number::<usize>("edit")?, &value) {
        _ if !context.caller.may(Need::Data) || DataFlows::of(&node, &bucket).mirror.is_some() => {
            None
        }
        (Some(sibling_index), _) => {
            let editor = Editor::for_sibling(&bucket, &key, value.as_ref(), sibling_index);
            Some(if query.text("as")? == Some("text") {
                editor.into_text_editor()
            } else {
                editor
            })
        }
        // A key without a value opens with an empty editor.
        (None, value) if Keys::state_tag(value.as_ref()).is_empty() => {
            Some(Editor::for_sibling(&bucket, &key, None, 0))
        }
        (None, _) => None,
    };

    let page_options = KeyPageOptions {
        request_context: &context,
        origin: host::request_origin(&node, &parts),
        bucket: &bucket,
        key: &key,
        preview_mode: PreviewMode::parse(query.text_or_empty("view")?),
        first_sibling_index: query.number("from")?.unwrap_or(0),
        notice: success_notice(query.text_or_empty("done")?),
        editor,
    };
    page::render(&KeyPage::new(&node, page_options, value.as_ref())?)
}

fn success_notice(message_key: &str) -> Option<Notice> {
    let text = match message_key {
        "saved" => "Saved.",
        "same" => "Nothing was changed.",
        "kept" => "Kept. The other values are gone.",
        _ => return None,
    };
    Some(Notice {
        kind: "ok",
        text: text.to_owned(),
    })
}

impl KeyPage {
    pub fn new(
        node: &Node,
        page_options: KeyPageOptions<'_>,
        value: Option<&ReadValue>,
    ) -> Result<Self, NodeError> {
        let KeyPageOptions {
            request_context: context,
            origin,
            bucket,
            key,
            preview_mode,
            first_sibling_index: requested_index,
            notice,
            editor,
        } = page_options;

        let placement = node.kv.key_owners(bucket, key)?;
        let live_siblings: Vec<&Sibling> = value
            .map(|value| value.object.live_siblings(value.now_ms).collect())
            .unwrap_or_default();

        let budget_bytes = data::values_budget_bytes(bucket, key);
        let page_size =
            values_per_page(budget_bytes, &data::key_url(bucket, "key", key.as_bytes()));
        let preview_bytes_max =
            PREVIEW_BYTES_MAX.min(budget_bytes / 4) / live_siblings.len().clamp(1, page_size);
        let is_map = node.control.local_bucket(bucket)?.definition.kind == Kind::Map;
        let renderer = ValueRenderer {
            bucket,
            key,
            is_map,
            preview_mode,
            preview_bytes_max,
            now_ms: value.map_or(0, |value| value.now_ms),
        };

        let seen_version = SeenVersion::of(value);
        let node_names = node.control.node_names();
        let name_of = |id: &NodeId| {
            node_names
                .get(id)
                .cloned()
                .unwrap_or_else(|| id.to_string())
        };
        let first_sibling_index = requested_index.min(live_siblings.len().saturating_sub(1));
        let shown_siblings = live_siblings
            .iter()
            .enumerate()
            .skip(first_sibling_index)
            .take(page_size);
        let flow = DataFlows::of(node, bucket);

        Ok(Self {
            may_write: context.caller.may(Need::Data) && flow.mirror.is_none(),
            flow,
            page: Page::new(
                node,
                context,
                Section::Data,
                data::shown_short(key.as_bytes()),
            ),
            bucket_url: data::bucket_url(bucket),
            key: data::shown(key.as_bytes()),
            notice: notice.or_else(|| data::record::unavailable_fields_notice(value)),
            live_sibling_count: live_siblings.len(),
            values: shown_siblings
                .filter_map(|(sibling_index, sibling)| renderer.value_view(sibling_index, sibling))
                .collect(),
            sibling_pager: renderer.sibling_pager(
                first_sibling_index,
                page_size,
                live_siblings.len(),
            ),
            preview_mode_links: renderer.preview_mode_links(),
            editor,
            takes_ttl: data::supports_ttl(node, bucket)?,
            keep_url: data::key_url(bucket, "keep", key.as_bytes()),
            delete_url: data::key_url(bucket, "delete", key.as_bytes()),
            owner_names: placement
                .owners
                .iter()
                .map(name_of)
                .collect::<Vec<_>>()
                .join(", "),
            edited_by: edited_by(node, bucket, key, &live_siblings),
            replicas_url: ring::key_location_url(bucket, key.as_bytes()),
            etag: seen_version.state.clone(),
            seen_version,
            uses_tls: origin.starts_with("https:"),
            snippets: snippets::for_key(&origin, bucket, key.as_bytes()),
            bucket: bucket.to_owned(),
        })
    }
}

/// Returns the user who wrote the key's latest value, if it was written in the console. The key's
/// last console edit in the audit log counts as that write if their timestamps are close.
fn edited_by(node: &Node, bucket: &str, key: &Key, live_siblings: &[&Sibling]) -> Option<String> {
    let written_ms = live_siblings
        .iter()
        .map(|sibling| sibling.written_at_ms())
        .max()?;
    let edit = node.control.last_manual_edit(bucket, key)?;
    let is_same_write = edit.at_ms + time::millis(CLOCK_SKEW_MAX) >= written_ms
        && edit.at_ms < written_ms + AUDIT_DELAY_MS_MAX;
    is_same_write.then_some(edit.by)
}

/// Builds the previews and the links of one key's values.
struct ValueRenderer<'a> {
    bucket: &'a str,
    key: &'a Key,
    is_map: bool,
    preview_mode: PreviewMode,
    preview_bytes_max: usize,
    now_ms: u64,
}

/// Each value has three URLs: edit, download and inline image.
const URLS_PER_VALUE: usize = 3;

/// Returns how many values fit on a page, at least one. `budget_bytes` is the page's size budget
/// for the values and the editor. The values' markup may use two fifths of it.
fn values_per_page(budget_bytes: usize, url: &str) -> usize {
    (budget_bytes * 2 / 5 / (VALUE_MARKUP_BYTES + URLS_PER_VALUE * url.len())).max(1)
}

impl ValueRenderer<'_> {
    fn url(&self, segment: &str) -> String {
        data::key_url(self.bucket, segment, self.key.as_bytes())
    }

    fn preview_mode_links(&self) -> Vec<(&'static str, String, bool)> {
        let link = |label, mode: PreviewMode| {
            (
                label,
                format!("{}&view={}", self.url("key"), mode.name()),
                self.preview_mode == mode,
            )
        };
        vec![
            link("Formatted", PreviewMode::Formatted),
            link("Text", PreviewMode::Text),
            link("Hex", PreviewMode::Hex),
        ]
    }

    fn sibling_pager(
        &self,
        start_index: usize,
        page_size: usize,
        sibling_count: usize,
    ) -> Option<SiblingPager> {
        if sibling_count <= page_size && start_index == 0 {
            return None;
        }

        let end_index = (start_index + page_size).min(sibling_count);
        let page_url = |start_index: usize| {
            format!(
                "{}&view={}&from={start_index}",
                self.url("key"),
                self.preview_mode.name()
            )
        };
        Some(SiblingPager {
            label: format!(
                "Values {} to {end_index} of {sibling_count}",
                start_index + 1
            ),
            first_page_url: (start_index > 0).then(|| page_url(0)),
            next_page_url: (end_index < sibling_count).then(|| page_url(end_index)),
        })
    }

    fn value_view(&self, sibling_index: usize, sibling: &Sibling) -> Option<ValueView> {
        let (content_type, body) = sibling.live_value(self.now_ms)?;
        Some(ValueView {
            sibling_index,
            content_type: content_type.to_owned(),
            size: body.0.len() as u64,
            written_at: time::rfc3339(sibling.written_at_ms()),
            expires_at: sibling.expires_ms.map(time::rfc3339),
            preview: preview::render(
                content_type,
                &body.0,
                self.preview_mode,
                self.preview_bytes_max,
            ),
            image_url: format!("{}&sibling={sibling_index}&as=picture", self.url("raw")),
            download_url: format!("{}&sibling={sibling_index}", self.url("raw")),
            edit_url: if self.is_map {
                self.url("fields")
            } else {
                format!("{}&edit={sibling_index}#edit", self.url("key"))
            },
        })
    }
}

/// `GET /data/{bucket}/raw`: serves the bytes of one value as a download. With `as=picture`, serves
/// an image inline, but only if its format cannot contain scripts.
pub async fn serve_raw_value(State(node): State<Node>, uri: Uri) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    let query = Query::parse(&uri, &["k", "sibling", "as"])?;
    let key = data::key_from_query(&query)?;
    let not_found = || {
        Problem::new(
            StatusCode::NOT_FOUND,
            "no_such_key",
            "this key has no such value any more",
        )
    };

    let value = node
        .kv
        .get(&bucket, &key, ReadOptions::default())
        .await?
        .ok_or_else(not_found)?;
    let sibling_index = query.number::<usize>("sibling")?.unwrap_or(0);
    let sibling = value
        .object
        .live_siblings(value.now_ms)
        .nth(sibling_index)
        .ok_or_else(not_found)?;
    let (content_type, body) = sibling.live_value(value.now_ms).ok_or_else(not_found)?;

    let image_media_type = match query.text("as")? {
        Some("picture") => Some(
            preview::safe_image_type(content_type, &body.0)
                .ok_or_else(not_found)?
                .0,
        ),
        Some(_) | None => None,
    };

    let mut response = Response::new(Body::from(body.0.clone()));
    set_safe_headers(response.headers_mut(), image_media_type, &key);
    Ok(response)
}

/// Sets the headers that keep a browser from executing a value, whatever its bytes are.
fn set_safe_headers(headers: &mut HeaderMap, image_media_type: Option<&'static str>, key: &Key) {
    let content_type =
        HeaderValue::from_static(image_media_type.unwrap_or("application/octet-stream"));
    headers.insert(header::CONTENT_TYPE, content_type);
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("default-src 'none'; sandbox"),
    );

    if image_media_type.is_none()
        && let Ok(disposition) = HeaderValue::from_str(&format!(
            "attachment; filename=\"{}\"",
            file_name(key.as_bytes())
        ))
    {
        headers.insert(header::CONTENT_DISPOSITION, disposition);
    }
}

/// Returns a file name for a download. It has only ASCII letters, digits, `-`, `_` and `.`, and
/// does not start with a dot.
fn file_name(key: &[u8]) -> String {
    let is_safe = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    let characters = key.iter().take(FILE_NAME_CHARS_MAX).map(|byte| {
        if is_safe(byte) {
            char::from(*byte)
        } else {
            '_'
        }
    });
    let name: String = characters.collect();
    if name.starts_with('.') {
        format!("_{name}")
    } else {
        name
    }
}

#[cfg(test)]
mod tests {
    use super::file_name;

    #[test]
    fn a_download_file_name_is_sanitized_and_truncated() {
        assert_eq!(file_name(b"EDDF.json"), "EDDF.json");
        assert_eq!(file_name(b"../../etc/pass\"wd\r\n"), "_.._.._etc_pass_wd__");
        assert_eq!(file_name(&[0xff; 1024]).len(), 64);
    }
}
