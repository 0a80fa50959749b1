//! Creates, edits or deletes one key, or resolves its siblings. Each change names the version that
//! the user saw. If the key has changed since, nothing is written and the page shows both.

use askama::Template;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use serde::de::IgnoredAny;

use crate::data::fields::Field;
use crate::data::flow::Flow;
use crate::data::preview::{PreviewMode, Verbatim};
use crate::data::value::KeyPage;
use crate::data::value::{Base, KeyQuery};
use crate::data::{fields, preview};
use crate::form;
use crate::form::stale;
use crate::form::{Form, is_same_text};
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page};
use ringfort_base::codec::Blob;
use ringfort_base::limits::{CONTENT_TYPE_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ringfort_http::host;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_kv::requests::{ReadOptions, Value, WriteOptions};
use ringfort_node::Node;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Action, Content};
use ringfort_runtime::control::edits::ManualChange;
use ringfort_runtime::error::NodeError;

/// The largest text that the page edits. A larger one must be edited elsewhere and written again.
const EDIT_BYTES_MAX: usize = 24 * 1024;

/// The largest form: the largest value and the longest key with every byte escaped, and the small
/// fields.
pub const FORM_BYTES_MAX: usize = 3 * (VALUE_BYTES_MAX + KEY_BYTES_MAX) + 32 * 1024;

/// The inferred content type of a value that parses as JSON.
const JSON: &str = "application/json";
/// The inferred content type of any other value.
const TEXT: &str = "text/plain; charset=utf-8";

/// A form for one value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Editor {
    pub action: String,
    /// The URL that the link to cancel leads to.
    pub cancel: String,
    /// The typed name of a new key, or `None` if the URL names the key.
    pub key: Option<String>,
    pub text: String,
    pub content_type: String,
    /// The typed time to live, counted from the save. If it is empty, the bucket's default applies.
    pub ttl: String,
    /// The rounded time to live that the form opened with. If `ttl` still equals it, the value
    /// keeps its expiry.
    pub ttl_shown: String,
    /// Whether an empty content type is inferred from the text, as JSON or plain text.
    pub infers: bool,
    /// Whether the lines end in CR LF. Browsers send all line ends that way, so the form remembers
    /// it.
    pub crlf: bool,
    /// Whether a save replaces several siblings.
    pub merges: bool,
    /// Why the editor opens empty although a value is stored.
    pub hint: Option<&'static str>,
    /// The version of the key that the change is based on.
    pub base: Base,
    /// The members of a flat JSON object, each with its own input. If this is empty, `text` is
    /// edited.
    pub fields: Vec<Field>,
}

/// Formats a remaining time to live as a user would type it, in the largest unit that leaves two
/// digits.
fn format_ttl(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "m")];
    let fits = units.into_iter().find(|(unit, _)| seconds >= 10 * unit);
    fits.map_or_else(
        || format!("{}s", seconds.max(1)),
        |(unit, name)| format!("{}{name}", seconds.div_ceil(unit)),
    )
}

impl Editor {
    /// Switches the editor from separate fields to the whole text.
    #[must_use]
    pub fn as_text(self) -> Self {
        Self {
            fields: Vec::new(),
            ..self
        }
    }

    /// Returns an editor for sibling `number` of a key, or an empty one if there is no such
    /// sibling.
    pub fn of(bucket: &str, key: &Key, value: Option<&Value>, number: usize) -> Self {
        let url = data::key_url(bucket, "key", key.as_bytes());
        let live = value.and_then(|value| {
            let sibling = value.object.live(value.now_ms).nth(number)?;
            let left_s = sibling
                .expires_ms
                .map(|at| at.saturating_sub(value.now_ms) / 1000);
            sibling
                .live(value.now_ms)
                .map(|(content_type, body)| (content_type, body, left_s))
        });
        let has_siblings = value.is_some_and(|value| value.object.live(value.now_ms).count() > 1);

        let empty = Self {
            cancel: if live.is_some() {
                url.clone()
            } else {
                data::bucket_url(bucket)
            },
            action: url,
            infers: true,
            merges: has_siblings,
            base: Base::of(value),
            ..Self::default()
        };

        let Some((content_type, body, left_s)) = live else {
            return empty;
        };
        let ttl = left_s.map(format_ttl).unwrap_or_default();
        let empty = Self {
            ttl_shown: ttl.clone(),
            ttl,
            ..empty
        };

        match editable(
            &body.0,
            EDIT_BYTES_MAX.min(data::body_bytes(bucket, key) / 3),
        ) {
            Ok((text, crlf)) => {
                let fields = if has_siblings {
                    Vec::new()
                } else {
                    fields::of(&text)
                };
                Self {
                    text,
                    fields,
                    crlf,
                    content_type: content_type.to_owned(),
                    infers: false,
                    ..empty
                }
            }
            Err(hint) => Self {
                hint: Some(hint),
                ..empty
            },
        }
    }

    fn from_form(form: &Form, action: String, cancel: String) -> Self {
        Self {
            action,
            cancel,
            key: None,
            text: form.text("value").to_owned(),
            content_type: form.text("content_type").trim().to_owned(),
            ttl: form.text("ttl").trim().to_owned(),
            ttl_shown: form.text("ttl_shown").to_owned(),
            infers: form.text("infers") == "yes",
            crlf: form.text("lines") == "crlf",
            merges: false,
            hint: None,
            base: Base::from_form(form),
            fields: fields::from_form(form),
        }
    }

    /// The write that this form asks for, or `None` if it is untouched. A form cannot show every
    /// value and expiry exactly, so what the user left alone comes from the stored value.
    fn change(
        &self,
        target: &EditedKey,
        value: Option<&Value>,
    ) -> Result<Option<(Action, Option<u64>)>, Problem> {
        let shown = Self::of(&target.bucket, &target.key, value, 0);
        // A merge always writes, and a stale form must reach the check for conflicts.
        let edited = if shown.merges || shown.base.state != self.base.state {
            None
        } else {
            value
        };
        let Some((stored, left_ms)) = edited.and_then(|value| rewrite(value, 0)) else {
            return self.action().map(Some);
        };

        let keeps_body = if self.fields.is_empty() {
            is_same_text(&self.text, &shown.text)
        } else {
            self.fields == shown.fields
        };
        let keeps_content = keeps_body && self.content_type == shown.content_type.trim();
        let keeps_expiry = self.ttl == self.ttl_shown && self.ttl.is_empty() == left_ms.is_none();
        if keeps_content && keeps_expiry {
            return Ok(None);
        }

        let action = if keeps_content {
            stored
        } else {
            self.action()?.0
        };
        let ttl_ms = if keeps_expiry {
            left_ms
        } else {
            data::ttl_ms(&self.ttl)?
        };
        Ok(Some((action, ttl_ms)))
    }

    /// Validates the form, and returns the write with its time to live.
    fn action(&self) -> Result<(Action, Option<u64>), Problem> {
        if self.content_type.len() > CONTENT_TYPE_BYTES_MAX
            || !self.content_type.bytes().all(|b| (32..127).contains(&b))
        {
            return Err(form::invalid(
                "content_type",
                format!("a content type is plain text of {CONTENT_TYPE_BYTES_MAX} bytes at most"),
            ));
        }

        let text = match self.fields.as_slice() {
            // A browser sends every line end as CR LF, whatever it was.
            [] if !self.crlf => self.text.replace("\r\n", "\n"),
            [] => self.text.clone(),
            fields => fields::join(fields)
                .map_err(|error| Problem::unprocessable("out_of_range", error.to_string()))?,
        };
        if text.len() > VALUE_BYTES_MAX {
            return Err(form::invalid(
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
            ("", Ok(_)) if self.infers => JSON,
            ("", Err(_)) if self.infers => TEXT,
            (given, Err(error)) if preview::is_json_type(given) => {
                return Err(form::invalid(
                    "value",
                    format!(
                        "this is not JSON: {error}; correct it, or choose another content type"
                    ),
                ));
            }
            (given, Ok(_) | Err(_)) => given,
        };

        let ttl_ms = data::ttl_ms(&self.ttl)?;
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

/// The write that stores one of a key's live values again, with the rest of its lifetime.
fn rewrite(value: &Value, number: usize) -> Option<(Action, Option<u64>)> {
    let sibling = value.object.live(value.now_ms).nth(number)?;
    let Content::Value { content_type, body } = &sibling.content else {
        return None;
    };
    let ttl_ms = sibling
        .expires_ms
        .map(|at| at.saturating_sub(value.now_ms).max(1));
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
fn editable(bytes: &[u8], bytes_max: usize) -> Result<(String, bool), &'static str> {
    if bytes.len() > bytes_max {
        return Err(TOO_LONG);
    }
    let text = std::str::from_utf8(bytes).map_err(|_bytes| NO_TEXT)?;

    let line_count = text.matches('\n').count();
    let crlf_count = text.matches("\r\n").count();
    let line_ends_survive =
        text.matches('\r').count() == crlf_count && (crlf_count == 0 || crlf_count == line_count);
    let is_invisible =
        |character: char| character.is_control() && !matches!(character, '\n' | '\r' | '\t');
    if !line_ends_survive || text.contains(is_invisible) {
        return Err(NO_TEXT);
    }

    if Verbatim::escaped_len(text) > bytes_max {
        return Err(TOO_LONG);
    }
    Ok((text.to_owned(), crlf_count > 0))
}

const TOO_LONG: &str = "The stored value is too long to edit here. If you type and save, your text replaces all of it. \
    To change a part, download it, edit the file, and write it with one of the programs below.";

const NO_TEXT: &str = "The stored value cannot be edited as text. If you type and save, your text replaces all of it.";

/// A page with only an editor, for a new key or for one that cannot be read now.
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
    fn new(node: &Node, visit: &Visit, bucket: &str, editor: Editor) -> Result<Self, NodeError> {
        Ok(Self {
            page: Page::new(
                node,
                visit,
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
            takes_ttl: data::takes_ttl(node, bucket)?,
        })
    }
}

pub async fn show_new_key(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let bucket = data::bucket_of(&uri)?;
    let url = data::bucket_url(&bucket);
    let kind = node.control.find_bucket(&bucket).await?.definition.kind;
    if matches!(kind, Kind::Register | Kind::File | Kind::Queue)
        || Flow::of(&node, &bucket).mirror.is_some()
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
    page::render(&EditorPage::new(&node, &visit, &bucket, editor)?)
}

/// `POST /data/{bucket}/new`: creates the key that the form names.
pub async fn create(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let key = Key::new(form.text("key").into()).map_err(|error| form::invalid("key", error))?;
    let target = EditedKey {
        bucket: data::bucket_of(&uri)?,
        key,
    };
    let change = Editor::from_form(&form, String::new(), String::new()).action()?;

    // A deleted key still has a context, which the new value needs to replace the tombstone.
    let before = target.read(&node).await?;
    let base = Base {
        state: String::new(),
        context: Base::of(before.as_ref()).context,
    };
    match store(&node, &visit, &target, change, &base).await {
        Err(error) if data::is_conflict(&error) => Err(form::name_is_taken(
            "key",
            &data::shown_short(target.key.as_bytes()),
        )
        .in_field("key")
        .into()),
        stored => Ok(stored.map(|()| target.redirect("saved"))?),
    }
}

/// `POST /data/{bucket}/key`: saves the editor. The key is in the URL, which can carry any bytes.
pub async fn save(State(node): State<Node>, visit: Visit, parts: Parts, form: Form) -> Answer {
    let target = EditedKey::of(&parts)?;
    let editor = Editor::from_form(&form, target.url(), target.url());

    let saved = async {
        let value = target.read(&node).await?;
        let Some(change) = editor.change(&target, value.as_ref())? else {
            return Ok("same");
        };
        let stored = store(&node, &visit, &target, change, &editor.base).await;
        stored
            .map(|()| "saved")
            .map_err(|error| explain(error, SAVE_AGAIN))
    };
    match Box::pin(saved).await {
        Ok(done) => Ok(target.redirect(done)),
        Err(problem) => Box::pin(target.refuse(&node, &visit, &parts, problem, Some(editor))).await,
    }
}

/// `POST /data/{bucket}/keep`: writes one sibling again with the context of all, which drops the
/// others.
pub async fn keep(State(node): State<Node>, visit: Visit, parts: Parts, form: Form) -> Answer {
    let target = EditedKey::of(&parts)?;
    let base = Base::from_form(&form);
    let Ok(number) = form.text("sibling").parse::<usize>() else {
        return Err(Problem::bad_request(
            "bad_form",
            "which value to keep is not a number; nothing was changed",
        )
        .into());
    };

    let value = target.read(&node).await?;
    let current = Base::of(value.as_ref());
    let chosen = value.as_ref().and_then(|value| rewrite(value, number));
    // A sibling's number is valid only for the state that the user saw.
    let chosen = if base.state == current.state {
        chosen
    } else {
        None
    };
    let Some((action, ttl_ms)) = chosen else {
        return target
            .refuse(&node, &visit, &parts, conflict(""), None)
            .await;
    };

    match store(&node, &visit, &target, (action, ttl_ms), &base).await {
        Ok(()) => Ok(target.redirect("kept")),
        Err(error) => {
            target
                .refuse(&node, &visit, &parts, explain(error, ""), None)
                .await
        }
    }
}

pub async fn delete(State(node): State<Node>, visit: Visit, parts: Parts, form: Form) -> Answer {
    let target = EditedKey::of(&parts)?;
    let base = Base::from_form(&form);

    match store(&node, &visit, &target, (Action::Delete, None), &base).await {
        Ok(()) => Ok(page::see_done(&data::bucket_url(&target.bucket), "deleted")),
        Err(error) => {
            target
                .refuse(&node, &visit, &parts, explain(error, ""), None)
                .await
        }
    }
}

/// Deletes one key of a selection, if its values are still those of `state`. A key that is already
/// gone is no failure.
pub(super) async fn delete_unchanged(
    node: &Node,
    visit: &Visit,
    bucket: &str,
    key: &Key,
    state: String,
) -> Result<(), NodeError> {
    node.control.recheck_access(&visit.caller)?;
    let target = EditedKey {
        bucket: bucket.to_owned(),
        key: key.clone(),
    };
    let current = Base::of(target.read(node).await?.as_ref());
    if current.state.is_empty() {
        return Ok(());
    }

    let base = Base { state, ..current };
    store(node, visit, &target, (Action::Delete, None), &base).await
}

/// The key that a request changes.
struct EditedKey {
    bucket: String,
    key: Key,
}

impl EditedKey {
    fn of(parts: &Parts) -> Result<Self, Problem> {
        Ok(Self {
            bucket: data::bucket_of(&parts.uri)?,
            key: data::key_of(&Query::parse(&parts.uri, &["k"])?)?,
        })
    }

    async fn read(&self, node: &Node) -> Result<Option<Value>, NodeError> {
        let options = ReadOptions::default();
        node.keys.get(&self.bucket, &self.key, options).await
    }

    fn url(&self) -> String {
        data::key_url(&self.bucket, "key", self.key.as_bytes())
    }

    fn redirect(&self, done: &str) -> Response {
        page::see_done(&self.url(), done)
    }

    /// Shows a refusal beside the key's present values. After a conflict, the editor builds on
    /// those.
    async fn refuse(
        &self,
        node: &Node,
        visit: &Visit,
        parts: &Parts,
        problem: Problem,
        editor: Option<Editor>,
    ) -> Answer {
        let value = match (self.read(node).await, &editor) {
            (Ok(value), _) => value,
            (Err(_), None) => return Err(problem.into()),
            (Err(_), Some(editor)) => {
                return page::refuse_on(
                    problem,
                    &EditorPage::new(node, visit, &self.bucket, editor.clone())?,
                );
            }
        };

        let query = KeyQuery {
            visit,
            origin: host::origin(node, parts),
            bucket: &self.bucket,
            key: &self.key,
            view: PreviewMode::Formatted,
            from: 0,
            notice: None,
            editor: editor.map(|editor| Editor {
                base: Base::of(value.as_ref()),
                ..editor
            }),
        };
        page::refuse_on(problem, &KeyPage::new(node, query, value.as_ref())?)
    }
}

async fn store(
    node: &Node,
    visit: &Visit,
    target: &EditedKey,
    (action, ttl_ms): (Action, Option<u64>),
    base: &Base,
) -> Result<(), NodeError> {
    let context = Some(base.context.clone()).filter(|context| !context.is_empty());
    let options = WriteOptions {
        context,
        ttl_ms,
        ..WriteOptions::default()
    };
    let bucket = &target.bucket;
    let key = target.key.clone();
    let change = if matches!(action, Action::Delete) {
        ManualChange::DeleteValue
    } else {
        ManualChange::EditValue
    };

    node.keys
        .put_unchanged(bucket, key, action, base.state.clone(), options)
        .await?;
    node.control
        .audit_manual_change(&visit.caller, change, bucket, &target.key)
        .await;
    Ok(())
}

const SAVE_AGAIN: &str =
    " Your text is still in the form: if you save it now, it replaces what is there.";

fn conflict(advice: &str) -> Problem {
    let detail = format!(
        "Somebody changed this key after you opened it. Nothing was written: this page shows what is there now.{advice}"
    );
    Problem::new(StatusCode::CONFLICT, stale::CONFLICT, detail)
}

fn explain(error: NodeError, advice: &str) -> Problem {
    if data::is_conflict(&error) {
        conflict(advice)
    } else {
        error.into()
    }
}

#[cfg(test)]
mod tests {
    use super::{Editor, editable};
    use crate::form::Form;
    use ringfort_proto::kv::object::Action;

    #[test]
    fn only_text_that_a_browser_gives_back_unchanged_is_edited() {
        assert_eq!(editable(b"a\nb\t", 99), Ok(("a\nb\t".to_owned(), false)));
        assert_eq!(
            editable(b"a\r\nb\r\n", 99),
            Ok(("a\r\nb\r\n".to_owned(), true))
        );
        for changed in [
            &b"a\rb"[..],
            b"a\r\nb\n",
            b"\0",
            b"\xff",
            b"\x1b[0m",
            &[b'x'; 100],
            &[b'<'; 30],
        ] {
            assert!(editable(changed, 99).is_err());
        }
    }

    #[test]
    fn what_is_typed_is_checked_before_anything_is_written() {
        let action = |form: &str| {
            Editor::from_form(&Form::parse(form).unwrap(), String::new(), String::new()).action()
        };
        let stored = |form: &str| match action(form).unwrap().0 {
            Action::Put { body, .. } => body.0,
            Action::Delete | Action::Patch(_) => unreachable!(),
        };
        assert_eq!(stored("value=a%0D%0Ab&content_type=text/plain"), "a\nb");
        assert_eq!(
            stored("value=a%0D%0Ab&content_type=text/plain&lines=crlf"),
            "a\r\nb"
        );
        assert!(
            action("value=%7B&content_type=application/json")
                .unwrap_err()
                .detail
                .contains("line 1")
        );
        assert!(action("value=1&content_type=a%0Ab").is_err());
        assert!(action("value=1&ttl=5").unwrap_err().detail.contains("unit"));
        assert_eq!(action("value=1&ttl=5s").unwrap().1, Some(5000));
        let stored_as = |form: &str| match action(form).unwrap().0 {
            Action::Put { content_type, .. } => content_type,
            Action::Delete | Action::Patch(_) => unreachable!(),
        };
        assert_eq!(stored_as("value=%7B%7D&infers=yes"), "application/json");
        assert_eq!(
            stored_as("value=hello&infers=yes"),
            "text/plain; charset=utf-8"
        );
        assert_eq!(
            stored_as("value=%7B%7D"),
            "",
            "a value without a type stays so"
        );
        assert!(action(&format!("value={}", "x".repeat((1 << 20) + 1))).is_err());
    }
}
