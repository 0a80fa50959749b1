//! Creates, edits or deletes one key, or resolves its concurrent values (siblings). Each change
//! carries the version that the user saw. If the key has changed since, nothing is written, and the
//! page shows the stored value beside the user's text.

use askama::Template;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use serde::de::IgnoredAny;

use crate::data::fields::Field;
use crate::data::flow::DataFlows;
use crate::data::preview::{PreviewMode, Verbatim};
use crate::data::value::KeyPage;
use crate::data::value::{KeyPageOptions, SeenVersion};
use crate::data::{fields, preview};
use crate::form;
use crate::form::stale;
use crate::form::{Form, is_same_text};
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page};
use ringfort_base::codec::Blob;
use ringfort_base::limits::{CONTENT_TYPE_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ringfort_http::host;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_kv::requests::{ReadOptions, ReadValue, WriteOptions};
use ringfort_node::Node;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Action, Content};
use ringfort_runtime::control::edits::ManualEditKind;
use ringfort_runtime::error::NodeError;

/// The size limit for text in the editor. A larger value must be downloaded, edited elsewhere and
/// written again.
const EDITABLE_BYTES_MAX: usize = 24 * 1024;

/// The size limit of a submitted form. It fits the largest value and the longest key, even if every
/// byte is percent-encoded, plus the small fields.
pub const FORM_BYTES_MAX: usize = 3 * (VALUE_BYTES_MAX + KEY_BYTES_MAX) + 32 * 1024;

/// The inferred content type of a value that parses as JSON.
const JSON_CONTENT_TYPE: &str = "application/json";
/// The inferred content type of any other value.
const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// The form that edits one value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Editor {
    /// The URL to which the form is submitted.
    pub action: String,
    /// The URL of the cancel link.
    pub cancel: String,
    /// The key that the user entered, when creating a key. `None` when editing an existing key,
    /// which is in the URL.
    pub key: Option<String>,
    pub text: String,
    pub content_type: String,
    /// The time to live that the user entered. The countdown starts when the form is saved. If the
    /// field is empty, the bucket's default applies.
    pub ttl: String,
    /// The initial value of `ttl`: the remaining time to live, rounded. If the user leaves `ttl`
    /// unchanged, the value keeps its exact expiry time.
    pub ttl_shown: String,
    /// Whether to infer the content type (JSON or plain text) if the user leaves that field empty.
    pub infers: bool,
    /// Whether the stored value's lines end in CR LF. Browsers submit every line end as CR LF, so a
    /// hidden field must record the original line ends.
    pub crlf: bool,
    /// Whether a save replaces several siblings.
    pub merges: bool,
    /// A hint for the user if the stored value cannot be edited. The editor then opens empty.
    pub hint: Option<&'static str>,
    /// The version of the key that the user saw. The save fails if the key has changed since.
    pub base: SeenVersion,
    /// One input per member, if the value is a flat JSON object. If this list is empty, the form
    /// edits `text`.
    pub fields: Vec<Field>,
}

/// Formats a remaining time to live, such as `90m` or `14d`. Uses the largest unit in which the
/// number is at least 10, or else seconds.
fn format_ttl(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "m")];
    let largest_unit = units.into_iter().find(|(unit_s, _)| seconds >= 10 * unit_s);
    largest_unit.map_or_else(
        || format!("{}s", seconds.max(1)),
        |(unit_s, suffix)| format!("{}{suffix}", seconds.div_ceil(unit_s)),
    )
}

impl Editor {
    /// Switches the editor from separate fields to the whole text.
    #[must_use]
    pub fn into_text_editor(self) -> Self {
        Self {
            fields: Vec::new(),
            ..self
        }
    }

    /// Returns an editor for the key's sibling at `sibling_index`, or an empty editor if there is
    /// no such sibling.
    pub fn for_sibling(
        bucket: &str,
        key: &Key,
        value: Option<&ReadValue>,
        sibling_index: usize,
    ) -> Self {
        let url = data::key_url(bucket, "key", key.as_bytes());
        let live_content = value.and_then(|value| {
            let sibling = value
                .object
                .live_siblings(value.now_ms)
                .nth(sibling_index)?;
            let remaining_ttl_s = sibling
                .expires_ms
                .map(|expires_ms| expires_ms.saturating_sub(value.now_ms) / 1000);
            sibling
                .live_value(value.now_ms)
                .map(|(content_type, body)| (content_type, body, remaining_ttl_s))
        });
        let has_siblings =
            value.is_some_and(|value| value.object.live_siblings(value.now_ms).count() > 1);

        let blank_editor = Self {
            cancel: if live_content.is_some() {
                url.clone()
            } else {
                data::bucket_url(bucket)
            },
            action: url,
            infers: true,
            merges: has_siblings,
            base: SeenVersion::of(value),
            ..Self::default()
        };

        let Some((content_type, body, remaining_ttl_s)) = live_content else {
            return blank_editor;
        };
        let ttl = remaining_ttl_s.map(format_ttl).unwrap_or_default();
        let blank_editor = Self {
            ttl_shown: ttl.clone(),
            ttl,
            ..blank_editor
        };

        match to_editable_text(
            &body.0,
            EDITABLE_BYTES_MAX.min(data::values_budget_bytes(bucket, key) / 3),
        ) {
            Ok((text, has_crlf)) => {
                let fields = if has_siblings {
                    Vec::new()
                } else {
                    fields::from_json(&text)
                };
                Self {
                    text,
                    fields,
                    crlf: has_crlf,
                    content_type: content_type.to_owned(),
                    infers: false,
                    ..blank_editor
                }
            }
            Err(hint) => Self {
                hint: Some(hint),
                ..blank_editor
            },
        }
    }

    fn from_form(form: &Form, action_url: String, cancel_url: String) -> Self {
        Self {
            action: action_url,
            cancel: cancel_url,
            key: None,
            text: form.text("value").to_owned(),
            content_type: form.text("content_type").trim().to_owned(),
            ttl: form.text("ttl").trim().to_owned(),
            ttl_shown: form.text("ttl_shown").to_owned(),
            infers: form.text("infers") == "yes",
            crlf: form.text("lines") == "crlf",
            merges: false,
            hint: None,
            base: SeenVersion::from_form(form),
            fields: fields::from_form(form),
        }
    }

    /// Returns the write that the form requests and its time to live, or `None` if no write is
    /// needed.
    ///
    /// If the user left the content or the expiry unchanged, that part is copied from the stored
    /// value, because the form may not show it exactly.
    fn to_write_if_changed(
        &self,
        target: &EditedKey,
        value: Option<&ReadValue>,
    ) -> Result<Option<(Action, Option<u64>)>, Problem> {
        let initial_editor = Self::for_sibling(&target.bucket, &target.key, value, 0);
        // Even an unedited form needs a write in two cases. If the key has several siblings, the
        // write replaces them. If the key has changed since the form was opened, the write fails
        // and so reports the conflict.
        let unchanged_stored_value =
            if initial_editor.merges || initial_editor.base.state != self.base.state {
                None
            } else {
                value
            };
        let Some((stored_action, remaining_ttl_ms)) =
            unchanged_stored_value.and_then(|value| sibling_to_write(value, 0))
        else {
            return self.to_write().map(Some);
        };

        let is_same_body = if self.fields.is_empty() {
            is_same_text(&self.text, &initial_editor.text)
        } else {
            self.fields == initial_editor.fields
        };
        let is_same_content =
            is_same_body && self.content_type == initial_editor.content_type.trim();
        let is_same_expiry =
            self.ttl == self.ttl_shown && self.ttl.is_empty() == remaining_ttl_ms.is_none();
        if is_same_content && is_same_expiry {
            return Ok(None);
        }

        let action = if is_same_content {
            stored_action
        } else {
            self.to_write()?.0
        };
        let ttl_ms = if is_same_expiry {
            remaining_ttl_ms
        } else {
            data::parse_ttl_ms(&self.ttl)?
        };
        Ok(Some((action, ttl_ms)))
    }

    /// Validates the form, and returns the write with its time to live.
    fn to_write(&self) -> Result<(Action, Option<u64>), Problem> {
        if self.content_type.len() > CONTENT_TYPE_BYTES_MAX
            || !self.content_type.bytes().all(|b| (32..127).contains(&b))
        {
            return Err(form::field_error(
                "content_type",
                format!("a content type is plain text of {CONTENT_TYPE_BYTES_MAX} bytes at most"),
            ));
        }

        let text = match self.fields.as_slice() {
            // A browser submits every line end as CR LF, whatever the original was.
            [] if !self.crlf => self.text.replace("\r\n", "\n"),
            [] => self.text.clone(),
            fields => fields::to_json(fields)
                .map_err(|error| Problem::unprocessable("out_of_range", error.to_string()))?,
        };
        if text.len() > VALUE_BYTES_MAX {
            return Err(form::field_error(
                "value",
                format!(
                    "a value has {VALUE_BYTES_MAX} bytes at most; this one has {}",
                    text.len()
                ),
            ));
        }

        let content_type = match (
            self.content_type.as_str(),
            serde_json::from_str::<IgnoredAny>(&text),
        ) {
            ("", Ok(_)) if self.infers => JSON_CONTENT_TYPE,
            ("", Err(_)) if self.infers => TEXT_CONTENT_TYPE,
            (entered_type, Err(error)) if preview::is_json_type(entered_type) => {
                return Err(form::field_error(
                    "value",
                    format!(
                        "this is not JSON: {error}; correct it, or choose another content type"
                    ),
                ));
            }
            (entered_type, Ok(_) | Err(_)) => entered_type,
        };

        let ttl_ms = data::parse_ttl_ms(&self.ttl)?;
        let content_type = content_type.to_owned();
        Ok((
            Action::Put {
                content_type,
                body: Blob(text.into_bytes().into()),
                ttl_ms: None,
            },
            ttl_ms,
        ))
    }
}

/// Builds a write that stores the content of the sibling at `sibling_index` again. Also returns the
/// sibling's remaining time to live in milliseconds.
fn sibling_to_write(value: &ReadValue, sibling_index: usize) -> Option<(Action, Option<u64>)> {
    let sibling = value
        .object
        .live_siblings(value.now_ms)
        .nth(sibling_index)?;
    let Content::Value { content_type, body } = &sibling.content else {
        return None;
    };
    let ttl_ms = sibling
        .expires_ms
        .map(|expires_ms| expires_ms.saturating_sub(value.now_ms).max(1));
    Some((
        Action::Put {
            content_type: content_type.clone(),
            body: body.clone(),
            ttl_ms: None,
        },
        ttl_ms,
    ))
}

/// Returns a value's text and whether its lines end in CR LF. Fails with a hint for the user if the
/// value is too long, or if a browser would not send it back unchanged.
fn to_editable_text(bytes: &[u8], bytes_max: usize) -> Result<(String, bool), &'static str> {
    if bytes.len() > bytes_max {
        return Err(TOO_LONG_HINT);
    }
    let text = std::str::from_utf8(bytes).map_err(|_utf8_error| NOT_TEXT_HINT)?;

    let lf_count = text.matches('\n').count();
    let crlf_count = text.matches("\r\n").count();
    let are_line_ends_uniform =
        text.matches('\r').count() == crlf_count && (crlf_count == 0 || crlf_count == lf_count);
    let is_invisible =
        |character: char| character.is_control() && !matches!(character, '\n' | '\r' | '\t');
    if !are_line_ends_uniform || text.contains(is_invisible) {
        return Err(NOT_TEXT_HINT);
    }

    if Verbatim::escaped_len(text) > bytes_max {
        return Err(TOO_LONG_HINT);
    }
    Ok((text.to_owned(), crlf_count > 0))
}

const TOO_LONG_HINT: &str = "The stored value is too long to edit here. If you type and save, your text replaces all of it. \
    To change a part, download it, edit the file, and write it with one of the programs below.";

const NOT_TEXT_HINT: &str = "The stored value cannot be edited as text. If you type and save, your text replaces all of it.";

/// A page with only an editor, for a new key or for a key that cannot be read at the moment.
#[derive(Template)]
#[template(path = "data/new_key.html")]
struct EditorPage {
    page: Page,
    bucket: String,
    bucket_url: String,
    editor: Editor,
    takes_ttl: bool,
}

impl EditorPage {
    fn new(
        node: &Node,
        context: &RequestContext,
        bucket: &str,
        editor: Editor,
    ) -> Result<Self, NodeError> {
        Ok(Self {
            page: Page::new(
                node,
                context,
                Section::Data,
                if editor.key.is_some() {
                    "New key"
                } else {
                    "Edit"
                },
            ),
            bucket: bucket.to_owned(),
            bucket_url: data::bucket_url(bucket),
            editor,
            takes_ttl: data::supports_ttl(node, bucket)?,
        })
    }
}

pub async fn show_new_key(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    let url = data::bucket_url(&bucket);
    let kind = node.control.find_bucket(&bucket).await?.definition.kind;
    if matches!(kind, Kind::Register | Kind::File | Kind::Queue)
        || DataFlows::of(&node, &bucket).mirror.is_some()
    {
        return Ok(page::see_other(&url));
    }

    let editor = Editor {
        action: format!("{url}/new"),
        cancel: url,
        key: Some(String::new()),
        infers: true,
        ..Editor::default()
    };
    page::render(&EditorPage::new(&node, &context, &bucket, editor)?)
}

/// `POST /data/{bucket}/new`: creates the key that the form names.
pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let key = Key::new(form.text("key").into()).map_err(|error| form::field_error("key", error))?;
    let target = EditedKey {
        bucket: data::bucket_from_uri(&uri)?,
        key,
    };
    let write = Editor::from_form(&form, String::new(), String::new()).to_write()?;

    // A deleted key leaves a tombstone with a causal context (a version vector). The write must
    // carry that context to replace the tombstone.
    let old_value = target.read(&node).await?;
    let seen_version = SeenVersion {
        state: String::new(),
        context: SeenVersion::of(old_value.as_ref()).context,
    };
    match store_if_unchanged(&node, &context, &target, write, &seen_version).await {
        Err(error) if data::is_conflict(&error) => Err(form::name_taken_error(
            "key",
            &data::shown_short(target.key.as_bytes()),
        )
        .with_field("key")
        .into()),
        result => Ok(result.map(|()| target.redirect("saved"))?),
    }
}

/// `POST /data/{bucket}/key`: saves the editor's form. The key is in the URL, which can carry any
/// bytes in percent-encoding.
pub async fn save(
    State(node): State<Node>,
    context: RequestContext,
    parts: Parts,
    form: Form,
) -> HandlerResult {
    let target = EditedKey::from_request(&parts)?;
    let editor = Editor::from_form(&form, target.url(), target.url());

    let save_future = async {
        let value = target.read(&node).await?;
        let Some(write) = editor.to_write_if_changed(&target, value.as_ref())? else {
            return Ok("same");
        };
        let result = store_if_unchanged(&node, &context, &target, write, &editor.base).await;
        result
            .map(|()| "saved")
            .map_err(|error| to_problem(error, SAVE_AGAIN_ADVICE))
    };
    match Box::pin(save_future).await {
        Ok(message_key) => Ok(target.redirect(message_key)),
        Err(problem) => {
            Box::pin(target.show_problem(&node, &context, &parts, problem, Some(editor))).await
        }
    }
}

/// `POST /data/{bucket}/keep`: keeps one sibling and drops the others. To do so, writes the chosen
/// sibling again with the causal context of all siblings.
pub async fn keep_sibling(
    State(node): State<Node>,
    context: RequestContext,
    parts: Parts,
    form: Form,
) -> HandlerResult {
    let target = EditedKey::from_request(&parts)?;
    let seen_version = SeenVersion::from_form(&form);
    let Ok(sibling_index) = form.text("sibling").parse::<usize>() else {
        return Err(Problem::bad_request(
            "bad_form",
            "which value to keep is not a number; nothing was changed",
        )
        .into());
    };

    let value = target.read(&node).await?;
    let current_version = SeenVersion::of(value.as_ref());
    let chosen_write = value
        .as_ref()
        .and_then(|value| sibling_to_write(value, sibling_index));
    // A sibling's index is valid only if the key has not changed since the user saw it.
    let chosen_write = if seen_version.state == current_version.state {
        chosen_write
    } else {
        None
    };
    let Some((action, ttl_ms)) = chosen_write else {
        return target
            .show_problem(&node, &context, &parts, conflict_problem(""), None)
            .await;
    };

    match store_if_unchanged(&node, &context, &target, (action, ttl_ms), &seen_version).await {
        Ok(()) => Ok(target.redirect("kept")),
        Err(error) => {
            target
                .show_problem(&node, &context, &parts, to_problem(error, ""), None)
                .await
        }
    }
}

pub async fn delete(
    State(node): State<Node>,
    context: RequestContext,
    parts: Parts,
    form: Form,
) -> HandlerResult {
    let target = EditedKey::from_request(&parts)?;
    let seen_version = SeenVersion::from_form(&form);

    match store_if_unchanged(
        &node,
        &context,
        &target,
        (Action::Delete, None),
        &seen_version,
    )
    .await
    {
        Ok(()) => Ok(page::redirect_with_success(
            &data::bucket_url(&target.bucket),
            "deleted",
        )),
        Err(error) => {
            target
                .show_problem(&node, &context, &parts, to_problem(error, ""), None)
                .await
        }
    }
}

/// Deletes one key of a multi-key selection, if its ETag is still `seen_etag` (the ETag of the
/// values that the user saw). Succeeds if the key is already deleted.
pub(super) async fn delete_if_unchanged(
    node: &Node,
    context: &RequestContext,
    bucket: &str,
    key: &Key,
    seen_etag: String,
) -> Result<(), NodeError> {
    node.control.recheck_access(&context.caller)?;
    let target = EditedKey {
        bucket: bucket.to_owned(),
        key: key.clone(),
    };
    let current_version = SeenVersion::of(target.read(node).await?.as_ref());
    if current_version.state.is_empty() {
        return Ok(());
    }

    let seen_version = SeenVersion {
        state: seen_etag,
        ..current_version
    };
    store_if_unchanged(
        node,
        context,
        &target,
        (Action::Delete, None),
        &seen_version,
    )
    .await
}

/// The key that a request changes.
struct EditedKey {
    bucket: String,
    key: Key,
}

impl EditedKey {
    fn from_request(parts: &Parts) -> Result<Self, Problem> {
        Ok(Self {
            bucket: data::bucket_from_uri(&parts.uri)?,
            key: data::key_from_query(&Query::parse(&parts.uri, &["k"])?)?,
        })
    }

    async fn read(&self, node: &Node) -> Result<Option<ReadValue>, NodeError> {
        let options = ReadOptions::default();
        node.kv.get(&self.bucket, &self.key, options).await
    }

    fn url(&self) -> String {
        data::key_url(&self.bucket, "key", self.key.as_bytes())
    }

    fn redirect(&self, message_key: &str) -> Response {
        page::redirect_with_success(&self.url(), message_key)
    }

    /// Shows `problem` beside the key's current values, or without them if the key cannot be read.
    /// If the values are shown, the editor's `base` becomes their version, so that saving again
    /// overwrites them.
    async fn show_problem(
        &self,
        node: &Node,
        context: &RequestContext,
        parts: &Parts,
        problem: Problem,
        editor: Option<Editor>,
    ) -> HandlerResult {
        let value = match (self.read(node).await, &editor) {
            (Ok(value), _) => value,
            (Err(_), None) => return Err(problem.into()),
            (Err(_), Some(editor)) => {
                return page::refuse_on_page(
                    problem,
                    &EditorPage::new(node, context, &self.bucket, editor.clone())?,
                );
            }
        };

        let page_options = KeyPageOptions {
            request_context: context,
            origin: host::request_origin(node, parts),
            bucket: &self.bucket,
            key: &self.key,
            preview_mode: PreviewMode::Formatted,
            first_sibling_index: 0,
            notice: None,
            editor: editor.map(|editor| Editor {
                base: SeenVersion::of(value.as_ref()),
                ..editor
            }),
        };
        page::refuse_on_page(problem, &KeyPage::new(node, page_options, value.as_ref())?)
    }
}

async fn store_if_unchanged(
    node: &Node,
    context: &RequestContext,
    target: &EditedKey,
    (action, ttl_ms): (Action, Option<u64>),
    seen_version: &SeenVersion,
) -> Result<(), NodeError> {
    let causal_context = Some(seen_version.context.clone()).filter(|text| !text.is_empty());
    let options = WriteOptions {
        context_token: causal_context,
        ttl_ms,
        ..WriteOptions::default()
    };
    let bucket = &target.bucket;
    let key = target.key.clone();
    let edit_kind = if matches!(action, Action::Delete) {
        ManualEditKind::DeleteValue
    } else {
        ManualEditKind::EditValue
    };

    node.kv
        .put_if_unchanged(bucket, key, action, seen_version.state.clone(), options)
        .await?;
    node.control
        .audit_manual_edit(&context.caller, edit_kind, bucket, &target.key)
        .await;
    Ok(())
}

const SAVE_AGAIN_ADVICE: &str =
    " Your text is still in the form: if you save it now, it replaces what is there.";

fn conflict_problem(advice: &str) -> Problem {
    let detail = format!(
        "Somebody changed this key after you opened it. Nothing was written: this page shows what is there now.{advice}"
    );
    Problem::new(StatusCode::CONFLICT, stale::CONFLICT_CODE, detail)
}

fn to_problem(error: NodeError, advice: &str) -> Problem {
    if data::is_conflict(&error) {
        conflict_problem(advice)
    } else {
        error.into()
    }
}

#[cfg(test)]
mod tests {
    use super::{Editor, to_editable_text};
    use crate::form::Form;
    use ringfort_proto::kv::object::Action;

    #[test]
    fn only_text_that_a_browser_submits_unchanged_is_editable() {
        assert_eq!(
            to_editable_text(b"a\nb\t", 99),
            Ok(("a\nb\t".to_owned(), false))
        );
        assert_eq!(
            to_editable_text(b"a\r\nb\r\n", 99),
            Ok(("a\r\nb\r\n".to_owned(), true))
        );
        for uneditable in [
            &b"a\rb"[..],
            b"a\r\nb\n",
            b"\0",
            b"\xff",
            b"\x1b[0m",
            &[b'x'; 100],
            &[b'<'; 30],
        ] {
            assert!(to_editable_text(uneditable, 99).is_err());
        }
    }

    #[test]
    fn the_form_is_validated_and_converted_to_a_write() {
        let parse_write = |form: &str| {
            Editor::from_form(&Form::parse(form).unwrap(), String::new(), String::new()).to_write()
        };
        let stored_body = |form: &str| match parse_write(form).unwrap().0 {
            Action::Put { body, .. } => body.0,
            Action::Delete | Action::Patch(_) => unreachable!(),
        };
        assert_eq!(
            stored_body("value=a%0D%0Ab&content_type=text/plain"),
            "a\nb"
        );
        assert_eq!(
            stored_body("value=a%0D%0Ab&content_type=text/plain&lines=crlf"),
            "a\r\nb"
        );
        assert!(
            parse_write("value=%7B&content_type=application/json")
                .unwrap_err()
                .detail
                .contains("line 1")
        );
        assert!(parse_write("value=1&content_type=a%0Ab").is_err());
        assert!(
            parse_write("value=1&ttl=5")
                .unwrap_err()
                .detail
                .contains("unit")
        );
        assert_eq!(parse_write("value=1&ttl=5s").unwrap().1, Some(5000));
        let stored_content_type = |form: &str| match parse_write(form).unwrap().0 {
            Action::Put { content_type, .. } => content_type,
            Action::Delete | Action::Patch(_) => unreachable!(),
        };
        assert_eq!(
            stored_content_type("value=%7B%7D&infers=yes"),
            "application/json"
        );
        assert_eq!(
            stored_content_type("value=hello&infers=yes"),
            "text/plain; charset=utf-8"
        );
        assert_eq!(
            stored_content_type("value=%7B%7D"),
            "",
            "a value without a type stays so"
        );
        assert!(parse_write(&format!("value={}", "x".repeat((1 << 20) + 1))).is_err());
    }
}
