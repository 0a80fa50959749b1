//! `/data/{bucket}/key`: one key with its siblings side by side, its metadata and example programs.
//! This file also serves the bytes of a value, as a download or a picture.

use askama::Template;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use ringfort_proto::kv::bucket::Kind;
use ringfort_runtime::error::NodeError;

use crate::data::edit::Editor;
use crate::data::flow::Flow;
use crate::data::preview::{Preview, PreviewMode};
use crate::data::snippets::Snippets;
use crate::data::{preview, register, snippets};
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page, ring};
use ringfort_base::id::NodeId;
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time;
use ringfort_http::host;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_kv::Keys;
use ringfort_kv::requests::{ReadOptions, Value};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Sibling;

/// The estimated size of the markup around one value, without its URLs.
const VALUE_MARKUP_BYTES: usize = 1800;
/// The size budget for the escaped previews of all siblings together. Users read the beginning, and
/// download the rest.
const PREVIEW_BYTES_MAX: usize = 16 * 1024;

/// The characters of a context that the page shows. Copying takes the whole context.
const CONTEXT_CHARS_MAX: usize = 24;
/// The time after a write within which the audit records it as a manual change.
const AUDIT_DELAY_MS_MAX: u64 = 30_000;
/// The longest name of a download.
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
    flow: Flow,
    may_write: bool,
    notice: Option<Notice>,
    /// The number of live siblings.
    count: usize,
    values: Vec<ValueView>,
    others: Option<SiblingPager>,
    views: Vec<(&'static str, String, bool)>,
    /// The version that a change from this page is based on.
    base: Base,
    editor: Option<Editor>,
    takes_ttl: bool,
    keep_url: String,
    delete_url: String,
    owners: String,
    /// Who wrote the key last, if that was a manual change.
    edited_by: Option<String>,
    /// The URL of the page that shows what each owner holds.
    where_url: String,
    etag: String,
    snippets: Snippets,
    /// Whether the example programs use HTTPS, and so need the certificate authority.
    tls: bool,
}

/// The version that a change is based on: the state that the user saw, and the context that covers
/// it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Base {
    /// See [`Keys::state_of`].
    pub state: String,
    /// See [`Value`].
    pub context: String,
}

impl Base {
    /// Returns the version that a read has found.
    pub fn of(value: Option<&Value>) -> Self {
        Self {
            state: Keys::state_of(value),
            context: value.map(|value| value.context.clone()).unwrap_or_default(),
        }
    }

    /// Returns the version that a form was shown with.
    pub fn from_form(form: &Form) -> Self {
        Self {
            state: form.text("state").to_owned(),
            context: form.text("context").to_owned(),
        }
    }

    fn context_short(&self) -> String {
        crate::show::shortened(&self.context, CONTEXT_CHARS_MAX)
    }
}

/// One of the values of a key.
struct ValueView {
    number: usize,
    content_type: String,
    size: u64,
    at: String,
    expires: Option<String>,
    preview: Preview,
    picture_url: String,
    download_url: String,
    edit_url: String,
}

/// The pager for a key with more siblings than fit on its page.
struct SiblingPager {
    /// The label, such as `Values 1 to 8 of 20`.
    shown: String,
    first: Option<String>,
    next: Option<String>,
}

/// The parameters of a key's page.
pub struct KeyQuery<'a> {
    pub visit: &'a Visit,
    /// The origin under which the browser reached this node.
    pub origin: String,
    pub bucket: &'a str,
    pub key: &'a Key,
    /// How the values are displayed.
    pub view: PreviewMode,
    /// The number of the first sibling to show.
    pub from: usize,
    /// A message above the values.
    pub notice: Option<Notice>,
    /// An editor below the values.
    pub editor: Option<Editor>,
}

pub async fn show(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, _no_body) = request.into_parts();
    let bucket = data::bucket_of(&parts.uri)?;
    if register::is_register(&node, &bucket).await? {
        return Box::pin(register::show_id(&node, &visit, &parts.uri, bucket)).await;
    }

    let query = Query::parse(&parts.uri, &["k", "view", "from", "edit", "as", "done"])?;
    let key = data::key_of(&query)?;
    let value = node.keys.get(&bucket, &key, ReadOptions::default()).await?;

    let editor = match (query.number::<usize>("edit")?, &value) {
        _ if !visit.caller.may(Need::Data) || Flow::of(&node, &bucket).mirror.is_some() => None,
        (Some(number), _) => {
            let editor = Editor::of(&bucket, &key, value.as_ref(), number);
            Some(if query.text("as")? == Some("text") {
                editor.as_text()
            } else {
                editor
            })
        }
        // A key without a value opens with an editor for its first one.
        (None, value) if Keys::state_of(value.as_ref()).is_empty() => {
            Some(Editor::of(&bucket, &key, None, 0))
        }
        (None, _) => None,
    };

    let key_query = KeyQuery {
        visit: &visit,
        origin: host::origin(&node, &parts),
        bucket: &bucket,
        key: &key,
        view: PreviewMode::parse(query.text_or_empty("view")?),
        from: query.number("from")?.unwrap_or(0),
        notice: success_notice(query.text_or_empty("done")?),
        editor,
    };
    page::render(&KeyPage::new(&node, key_query, value.as_ref())?)
}

fn success_notice(done: &str) -> Option<Notice> {
    let text = match done {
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
        key_query: KeyQuery<'_>,
        value: Option<&Value>,
    ) -> Result<Self, NodeError> {
        let KeyQuery {
            visit,
            origin,
            bucket,
            key,
            view,
            from,
            notice,
            editor,
        } = key_query;

        let placement = node.keys.key_owners(bucket, key)?;
        let live: Vec<&Sibling> = value
            .map(|value| value.object.live(value.now_ms).collect())
            .unwrap_or_default();

        let body = data::body_bytes(bucket, key);
        let page_size = values_per_page(body, &data::key_url(bucket, "key", key.as_bytes()));
        let bytes_max = PREVIEW_BYTES_MAX.min(body / 4) / live.len().clamp(1, page_size);
        let is_map = node.control.local_bucket(bucket)?.definition.kind == Kind::Map;
        let renderer = ValueRenderer {
            bucket,
            key,
            is_map,
            view,
            bytes_max,
            now_ms: value.map_or(0, |value| value.now_ms),
        };

        let base = Base::of(value);
        let names = node.control.node_names();
        let name = |id: &NodeId| names.get(id).cloned().unwrap_or_else(|| id.to_string());
        let from = from.min(live.len().saturating_sub(1));
        let shown = live.iter().enumerate().skip(from).take(page_size);
        let flow = Flow::of(node, bucket);

        Ok(Self {
            may_write: visit.caller.may(Need::Data) && flow.mirror.is_none(),
            flow,
            page: Page::new(
                node,
                visit,
                Section::Data,
                data::shown_short(key.as_bytes()),
            ),
            bucket_url: data::bucket_url(bucket),
            key: data::shown(key.as_bytes()),
            notice: notice.or_else(|| data::record::unavailable(value)),
            count: live.len(),
            values: shown
                .filter_map(|(number, sibling)| renderer.value_view(number, sibling))
                .collect(),
            others: renderer.others(from, page_size, live.len()),
            views: renderer.views(),
            editor,
            takes_ttl: data::takes_ttl(node, bucket)?,
            keep_url: data::key_url(bucket, "keep", key.as_bytes()),
            delete_url: data::key_url(bucket, "delete", key.as_bytes()),
            owners: placement
                .owners
                .iter()
                .map(name)
                .collect::<Vec<_>>()
                .join(", "),
            edited_by: edited_by(node, bucket, key, &live),
            where_url: ring::where_url(bucket, key.as_bytes()),
            etag: base.state.clone(),
            base,
            tls: origin.starts_with("https:"),
            snippets: snippets::of(&origin, bucket, key.as_bytes()),
            bucket: bucket.to_owned(),
        })
    }
}

/// Returns who wrote the key's latest value in a console. The audit records that shortly after the
/// write, so the two are matched by their times.
fn edited_by(node: &Node, bucket: &str, key: &Key, live: &[&Sibling]) -> Option<String> {
    let written_ms = live.iter().map(|sibling| sibling.at_ms()).max()?;
    let edit = node.control.last_edit(bucket, key)?;
    let is_same_write = edit.at_ms + time::millis(CLOCK_SKEW_MAX) >= written_ms
        && edit.at_ms < written_ms + AUDIT_DELAY_MS_MAX;
    is_same_write.then_some(edit.by)
}

/// Builds the previews and the links of one key's values.
struct ValueRenderer<'a> {
    bucket: &'a str,
    key: &'a Key,
    is_map: bool,
    view: PreviewMode,
    bytes_max: usize,
    now_ms: u64,
}

/// Each value has three URLs: its editor, its download and its picture.
const URLS_PER_VALUE: usize = 3;

/// Returns how many values fit on a page, at least one. They may take two fifths of the `body`
/// budget.
fn values_per_page(body: usize, url: &str) -> usize {
    (body * 2 / 5 / (VALUE_MARKUP_BYTES + URLS_PER_VALUE * url.len())).max(1)
}

impl ValueRenderer<'_> {
    fn url(&self, segment: &str) -> String {
        data::key_url(self.bucket, segment, self.key.as_bytes())
    }

    fn views(&self) -> Vec<(&'static str, String, bool)> {
        let view = |label, mode: PreviewMode| {
            (
                label,
                format!("{}&view={}", self.url("key"), mode.name()),
                self.view == mode,
            )
        };
        vec![
            view("Formatted", PreviewMode::Formatted),
            view("Text", PreviewMode::Text),
            view("Hex", PreviewMode::Hex),
        ]
    }

    fn others(&self, from: usize, page_size: usize, count: usize) -> Option<SiblingPager> {
        if count <= page_size && from == 0 {
            return None;
        }

        let end = (from + page_size).min(count);
        let page_url =
            |from: usize| format!("{}&view={}&from={from}", self.url("key"), self.view.name());
        Some(SiblingPager {
            shown: format!("Values {} to {end} of {count}", from + 1),
            first: (from > 0).then(|| page_url(0)),
            next: (end < count).then(|| page_url(end)),
        })
    }

    fn value_view(&self, number: usize, sibling: &Sibling) -> Option<ValueView> {
        let (content_type, body) = sibling.live(self.now_ms)?;
        Some(ValueView {
            number,
            content_type: content_type.to_owned(),
            size: body.0.len() as u64,
            at: time::rfc3339(sibling.at_ms()),
            expires: sibling.expires_ms.map(time::rfc3339),
            preview: preview::of(content_type, &body.0, self.view, self.bytes_max),
            picture_url: format!("{}&sibling={number}&as=picture", self.url("raw")),
            download_url: format!("{}&sibling={number}", self.url("raw")),
            edit_url: if self.is_map {
                self.url("fields")
            } else {
                format!("{}&edit={number}#edit", self.url("key"))
            },
        })
    }
}

/// `GET /data/{bucket}/raw`: serves the bytes of one value as a download, or with `as=picture` as a
/// picture if it is one.
pub async fn raw(State(node): State<Node>, uri: Uri) -> Answer {
    let bucket = data::bucket_of(&uri)?;
    let query = Query::parse(&uri, &["k", "sibling", "as"])?;
    let key = data::key_of(&query)?;
    let not_found = || {
        Problem::new(
            StatusCode::NOT_FOUND,
            "no_such_key",
            "this key has no such value any more",
        )
    };

    let value = node
        .keys
        .get(&bucket, &key, ReadOptions::default())
        .await?
        .ok_or_else(not_found)?;
    let number = query.number::<usize>("sibling")?.unwrap_or(0);
    let sibling = value
        .object
        .live(value.now_ms)
        .nth(number)
        .ok_or_else(not_found)?;
    let (content_type, body) = sibling.live(value.now_ms).ok_or_else(not_found)?;

    let picture = match query.text("as")? {
        Some("picture") => Some(
            preview::picture_type(content_type, &body.0)
                .ok_or_else(not_found)?
                .0,
        ),
        Some(_) | None => None,
    };

    let mut response = Response::new(Body::from(body.0.clone()));
    set_safe_headers(response.headers_mut(), picture, &key);
    Ok(response)
}

/// Sets the headers that keep a browser from executing a value, whatever its bytes are.
fn set_safe_headers(headers: &mut HeaderMap, picture: Option<&'static str>, key: &Key) {
    let served = HeaderValue::from_static(picture.unwrap_or("application/octet-stream"));
    headers.insert(header::CONTENT_TYPE, served);
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("default-src 'none'; sandbox"),
    );

    if picture.is_none()
        && let Ok(name) = HeaderValue::from_str(&format!(
            "attachment; filename=\"{}\"",
            file_name(key.as_bytes())
        ))
    {
        headers.insert(header::CONTENT_DISPOSITION, name);
    }
}

/// Returns a download name that every file system accepts, and that has no misleading characters.
fn file_name(key: &[u8]) -> String {
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    let characters = key
        .iter()
        .take(FILE_NAME_CHARS_MAX)
        .map(|byte| if plain(byte) { char::from(*byte) } else { '_' });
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
    fn a_download_has_a_plain_name() {
        assert_eq!(file_name(b"EDDF.json"), "EDDF.json");
        assert_eq!(file_name(b"../../etc/pass\"wd\r\n"), "_.._.._etc_pass_wd__");
        assert_eq!(file_name(&[0xff; 1024]).len(), 64);
    }
}
