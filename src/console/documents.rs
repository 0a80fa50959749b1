//! `/documents` and `/routes`: the list of documents, and the page of one document with its
//! versions, a diff and an editor.
//!
//! A *document* is a named, versioned text that devices fetch. A version is past, current,
//! cancelled or *staged* (scheduled to take effect later).
//!
//! The routing table is also a document. It maps request paths to keys or redirects.

use askama::Template;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;

use crate::documents::rules::{RuleForm, Rules};
use crate::form::{Form, stale};
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{form, page, show};
use ringfort_base::sort;
use ringfort_features::documents::view::VersionState;
use ringfort_features::documents::view::{DocumentView, VersionView};
use ringfort_features::documents::{VersionOptions, content, permission_to_change};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::documents::PAST_START_TOLERANCE_MS;
use ringfort_proto::documents::routes::{Table, Target};
use ringfort_proto::documents::{parse_time, routes};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::error::NodeError;

const DOCUMENT_PARAM: Param = Param::from_pattern(DETAIL_PATH);

mod rules;

pub const LIST_PATH: &str = "/documents";
pub const DETAIL_PATH: &str = "/documents/{name}";
pub const ROUTING_TABLE_PATH: &str = "/routes";

/// The size limit of the editor's form. Percent-encoding can triple the size of the text.
pub const FORM_BYTES_MAX: usize = 3 * routes::UPLOAD_BYTES_MAX;
const VERSIONS_SHOWN_MAX: usize = 12;
const DIFF_LINES_SHOWN_MAX: usize = 400;
const EXAMPLE_ROUTING_TABLE: &str =
    "{\"rules\":[\n{\"path\":\"/stations/*\",\"to\":\"bucket:stations\"}\n]}\n";

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    ("saved", "The version is saved."),
    (
        "replaced",
        "The version is saved, and the one that it replaces is cancelled.",
    ),
    (
        "same",
        "This version has that text already. Nothing was changed.",
    ),
    ("cancelled", "The version is cancelled."),
    ("removed", "The document is removed. Its history stays."),
];

/// The fields of the form that saves a new version of a document.
#[derive(Default)]
struct Editor {
    name: String,
    text: String,
    content_type: String,
    /// The time at which the version takes effect. Empty means immediately.
    from: String,
    /// Whether the stored text has CR LF line ends. The submitted text cannot show this, because
    /// browsers send every line end as CR LF.
    has_crlf: bool,
}

#[derive(Template)]
#[template(path = "documents/list.html")]
struct DocumentListPage {
    page: Page,
    documents: Vec<DocumentView>,
    editor: Editor,
}

#[derive(Template)]
#[template(path = "documents/one.html")]
struct DocumentPage {
    page: Page,
    url: String,
    success_message: &'static str,
    /// Whether the document is the routing table.
    is_routing_table: bool,
    may_change: bool,
    /// The listed versions, in the order in which they take effect.
    versions: Vec<VersionView>,
    /// The target of the "Older versions" link: the newest version before those in `versions`.
    older_version: Option<u64>,
    /// The version that the diff and the editor show.
    selected: Option<VersionView>,
    staged_versions: Vec<VersionView>,
    /// The version number that a save is conditional on: the highest number among the current and
    /// staged versions, or 0 if there are none.
    base_version: u64,
    /// The lines of the diff, each with its CSS class.
    diff: Vec<(&'static str, String)>,
    is_diff_truncated: bool,
    /// Whether the selected version is text. Binary content cannot be edited here.
    is_text: bool,
    editor: Editor,
    /// The path entered in the "Try a path" form, and a description of where it is routed.
    path_test: (String, String),
    rules: Rules,
}

fn document_url(name: &str) -> String {
    if name == routes::DOCUMENT_NAME {
        ROUTING_TABLE_PATH.to_owned()
    } else {
        format!("{LIST_PATH}/{}", show::escaped(name))
    }
}

fn document_name_in(uri: &Uri) -> Result<String, Problem> {
    if uri.path() == ROUTING_TABLE_PATH {
        Ok(routes::DOCUMENT_NAME.to_owned())
    } else {
        DOCUMENT_PARAM.extract(uri)
    }
}

impl Editor {
    fn of(form: &Form, name: &str) -> Self {
        let has_crlf = form.text("lines") == "crlf";
        let text = form.text("text");
        let text = if has_crlf {
            text.to_owned()
        } else {
            text.replace("\r\n", "\n")
        };
        let content_type = form.text("content_type").trim().to_owned();
        Self {
            name: name.to_owned(),
            text,
            content_type,
            from: String::new(),
            has_crlf,
        }
    }

    /// Replaces the submitted text with the stored text of `shown_version` if the two differ only
    /// in line ends. A browser does not preserve mixed line ends.
    async fn restore_line_ends(
        &mut self,
        node: &Node,
        context: &RequestContext,
        shown_version: u64,
    ) -> Result<(), NodeError> {
        let Some(content) = node
            .documents
            .version(&context.caller, &self.name, shown_version)
            .await?
            .content
        else {
            return Ok(());
        };

        let body = node.documents.body(&content).await?;
        if let Ok(stored_text) = std::str::from_utf8(&body.0)
            && form::is_same_text(&self.text, stored_text)
        {
            stored_text.clone_into(&mut self.text);
        }
        Ok(())
    }

    /// Saves the text as a version. Returns the version number, and whether a new version was
    /// created. If the save would change nothing, the number is that of an existing version.
    async fn save(
        &self,
        node: &Node,
        context: &RequestContext,
        options: VersionOptions,
    ) -> Result<(u64, bool), Problem> {
        let content =
            content::from_request_body(&self.name, &self.content_type, self.text.as_bytes(), false);
        let content = content.map_err(|error| Problem::from(error).with_field("text"))?;

        let save_result = node
            .documents
            .put(&context.caller, &self.name, Some(content), options)
            .await;
        save_result
            .map_err(Problem::from)
            .map_err(|problem| match problem.status {
                StatusCode::PRECONDITION_FAILED => {
                    let detail = format!("{}; save again to replace that change", problem.detail);
                    Problem { detail, ..problem }.with_field("text")
                }
                _ => problem,
            })
    }
}

fn version_options(
    node: &Node,
    form: &Form,
    base_version: Option<u64>,
) -> Result<VersionOptions, Problem> {
    let from_ms = form.period("from")?.map(|from| from.first_ms);

    // Reject a time in the past here, so that the error names the form field. The Raft leader does
    // the same check, but the field name is lost when an error is sent between machines.
    if from_ms.is_some_and(|from_ms| {
        from_ms.saturating_add(PAST_START_TOLERANCE_MS) < node.cluster.earliest_time_ms()
    }) {
        return Err(form::field_error(
            "from",
            "this time is in the past, and history does not change",
        ));
    }
    Ok(VersionOptions {
        from_ms,
        base_version,
    })
}

fn redirect_to_version(name: &str, (number, is_new): (u64, bool)) -> Response {
    let success_key = if is_new { "saved" } else { "same" };
    page::redirect_with_success(&format!("{}?v={number}", document_url(name)), success_key)
}

pub async fn list(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let mut documents = node.documents.views();
    documents.retain(|document| document.name != routes::DOCUMENT_NAME);

    let page = Page::new(&node, &context, Section::Data, "Documents");
    page::render(&DocumentListPage {
        page,
        documents,
        editor: Editor::default(),
    })
}

pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let name = form.text("name").trim();
    match Editor::of(&form, name)
        .save(&node, &context, version_options(&node, &form, Some(0))?)
        .await
    {
        Err(problem) if problem.status == StatusCode::PRECONDITION_FAILED => {
            Err(form::name_taken_error("document", name).into())
        }
        save_result => Ok(redirect_to_version(name, save_result?)),
    }
}

impl DocumentPage {
    async fn of(
        node: &Node,
        context: &RequestContext,
        name: &str,
        requested_number: Option<u64>,
    ) -> Result<Self, NodeError> {
        let is_routing_table = name == routes::DOCUMENT_NAME;
        let mut document_page = Self {
            page: Page::new(
                node,
                context,
                Section::Data,
                if is_routing_table {
                    "Routes".to_owned()
                } else {
                    format!("Document {name}")
                },
            ),
            url: document_url(name),
            success_message: "",
            is_routing_table,
            may_change: context.caller.may(permission_to_change(name)),
            versions: Vec::new(),
            older_version: None,
            selected: None,
            staged_versions: Vec::new(),
            base_version: 0,
            diff: Vec::new(),
            is_diff_truncated: false,
            is_text: true,
            editor: Editor::default(),
            path_test: Default::default(),
            rules: Rules::default(),
        };

        if is_routing_table
            && !node
                .control
                .state()
                .sections
                .documents
                .all
                .contains_key(name)
        {
            EXAMPLE_ROUTING_TABLE.clone_into(&mut document_page.editor.text);
        } else {
            document_page
                .load_versions(node, context, name, requested_number)
                .await?;
        }
        Ok(document_page)
    }

    /// Whether to show the form that edits one rule. The form always changes the current routing
    /// table, so it is hidden while another version is selected.
    fn has_rule_form(&self) -> bool {
        self.may_change
            && self
                .selected
                .as_ref()
                .is_none_or(|selected| selected.state == VersionState::Current)
    }

    /// Returns the first staged version other than the selected one. The page warns that this
    /// version will still take effect after a save.
    fn other_staged_version(&self) -> Option<&VersionView> {
        self.staged_versions
            .iter()
            .find(|staged| self.selected.as_ref() != Some(staged))
    }

    /// Whether the selected version is past or cancelled. The editor is then labelled "Restore",
    /// because a save makes the old text current again.
    fn shows_old_version(&self) -> bool {
        self.selected.as_ref().is_some_and(|selected| {
            !matches!(selected.state, VersionState::Current | VersionState::Staged)
        })
    }

    async fn load_versions(
        &mut self,
        node: &Node,
        context: &RequestContext,
        name: &str,
        requested_number: Option<u64>,
    ) -> Result<(), NodeError> {
        let documents = &node.documents;
        let caller = &context.caller;
        let DocumentView {
            current, staged, ..
        } = documents.view(caller, name).await?;

        // Version numbers may have gaps, so the previous version must be looked up.
        let latest_version_before = async |number| {
            let version_page = documents.versions(caller, name, number, 1).await?;
            Ok::<_, NodeError>(version_page.versions.first().map(|entry| entry.version))
        };
        let preferred_number = requested_number.or(current
            .as_ref()
            .or(staged.first())
            .map(|entry| entry.version));
        let selected_number = preferred_number
            .or(latest_version_before(None).await?)
            .unwrap_or_default();
        let version_page = documents
            .versions(
                caller,
                name,
                Some(selected_number.saturating_add(VERSIONS_SHOWN_MAX as u64 / 2)),
                VERSIONS_SHOWN_MAX,
            )
            .await?;
        self.older_version = if version_page.next.is_some() {
            latest_version_before(version_page.next).await?
        } else {
            None
        };

        self.versions = version_page.versions;
        self.versions.extend(
            current
                .iter()
                .chain(staged.iter().take(VERSIONS_SHOWN_MAX))
                .cloned(),
        );
        sort::by_key(&mut self.versions, |entry| {
            (parse_time("from", &entry.from).unwrap_or(0), entry.version)
        });
        self.versions.dedup();
        self.selected = self
            .versions
            .iter()
            .find(|entry| entry.version == selected_number)
            .cloned();

        let last_staged_number = staged.iter().map(|entry| entry.version).max();
        // Saves are conditional on the highest number among the current and staged versions. Every
        // save changes that number, so a concurrent edit is detected.
        self.base_version = last_staged_number
            .max(
                current
                    .filter(|entry| !entry.removes)
                    .map(|entry| entry.version),
            )
            .unwrap_or(0);
        self.staged_versions = staged;

        if let Some(content) = documents
            .version(caller, name, selected_number)
            .await?
            .content
        {
            let text = String::from_utf8(documents.body(&content).await?.0.to_vec())
                .ok()
                .filter(|text| !text.contains('\0'));
            self.is_text = text.is_some();
            let text = text.unwrap_or_default();
            if self.is_routing_table {
                let table = Table::parse(text.as_bytes())
                    .map_err(|error| Reason::Invalid.because(error.to_string()))?;
                self.rules.missing_buckets = documents.missing_buckets(&table);
                self.rules.all = table.rules;
            }

            // Prefill the start time of a staged version. With an empty start time, the edited
            // version would take effect immediately.
            let staged = self
                .selected
                .as_ref()
                .filter(|selected| selected.state == VersionState::Staged);
            self.editor = Editor {
                from: staged.map(|staged| staged.from.clone()).unwrap_or_default(),
                has_crlf: text.contains("\r\n"),
                text,
                content_type: content.content_type,
                ..Editor::default()
            };
        }

        let diff = if selected_number > 1 {
            documents
                .diff(caller, name, None, Some(selected_number))
                .await?
        } else {
            String::new()
        };
        self.set_diff(&diff);
        Ok(())
    }

    /// Stores the first lines of a unified diff for display, without the diff's header.
    fn set_diff(&mut self, diff: &str) {
        let css_class = |line: &str| match line.chars().next() {
            Some('+') => "added",
            Some('-') => "removed",
            Some('@') => "muted",
            _ => "",
        };
        let mut lines = diff
            .lines()
            .skip(2)
            .filter(|line| !line.starts_with('\\'))
            .map(|line| (css_class(line), line.to_owned()));
        self.diff = lines.by_ref().take(DIFF_LINES_SHOWN_MAX).collect();
        self.is_diff_truncated = lines.next().is_some();
    }
}

/// `GET /documents/{name}` and `GET /routes`.
pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["v", "done", "path", "find", "rule"])?;
    let mut document_page = DocumentPage::of(
        &node,
        &context,
        &document_name_in(&uri)?,
        query.number("v")?,
    )
    .await?;
    document_page.success_message = page::success_message_from_query(&query, SUCCESS_MESSAGES)?;

    if let Some(path) = query.text("path")?
        && document_page.is_routing_table
    {
        document_page.path_test = (path.to_owned(), describe_route(&node, path).await?);
    }
    query
        .text_or_empty("find")?
        .trim()
        .clone_into(&mut document_page.rules.search_text);
    if let Some(path) = query.text("rule")? {
        document_page.rules.fill_form(path)?;
    }
    page::render(&document_page)
}

async fn describe_route(node: &Node, path: &str) -> Result<String, NodeError> {
    let Some((version, table)) = node.documents.current_routing_table().await? else {
        return Ok("No table is in force.".to_owned());
    };
    let Some((number, rule)) = table.find_rule(&routes::percent_decode(path)) else {
        return Ok(format!(
            "No rule of version {version} fits. The device gets 404."
        ));
    };

    let target = match rule.target(path) {
        Some(Target::Redirect(url)) => format!("redirects to {url}"),
        Some(Target::Value { bucket, key }) => {
            format!(
                "answers with the key {} of the bucket {bucket}",
                String::from_utf8_lossy(&key)
            )
        }
        None => "refuses it, because a segment is . or ..".to_owned(),
    };
    Ok(format!(
        "Rule {number} ({}) of version {version} {target}",
        rule.path
    ))
}

/// Returns the base version for a conditional change. This is normally `seen_version`, the version
/// that the form was rendered with.
///
/// If a newer version has been staged since, returns 0 ("the document must not exist") to force a
/// conflict. Otherwise `seen_version` could be accepted because it is still current, and the staged
/// version would later replace the user's change without warning.
fn effective_base_version(node: &Node, name: &str, seen_version: u64) -> u64 {
    let state = node.control.state();
    let now_ms = node.cluster.earliest_time_ms();

    let has_newer_staged = state
        .sections
        .documents
        .by_name(name)
        .is_ok_and(|document| {
            document
                .staged_versions(now_ms)
                .any(|version| version.number > seen_version)
        });
    if has_newer_staged { 0 } else { seen_version }
}

/// `POST /documents/{name}` and `POST /routes`.
pub async fn change(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let name = document_name_in(&uri)?;

    // The rule form must bypass `with_conflict_check`. The middleware has already validated that
    // form against one version of the cluster configuration, and made the write conditional on that
    // version. `with_conflict_check` would substitute a newer version, and so miss a conflicting
    // change made in between.
    if name == routes::DOCUMENT_NAME && !form.text("rule").is_empty() {
        return Box::pin(change_rule(&node, &context, &form)).await;
    }

    let context = context.with_conflict_check(&node).await;
    let base_version = form
        .text("based_on")
        .parse()
        .ok()
        .map(|seen_version| effective_base_version(&node, &name, seen_version));

    if let Ok(number) = form.text("cancel").parse() {
        node.documents
            .cancel(&context.caller, &name, number)
            .await?;
        return Ok(page::redirect_with_success(
            &document_url(&name),
            "cancelled",
        ));
    }

    if form.text("remove") == "yes" {
        node.documents
            .put(
                &context.caller,
                &name,
                None,
                VersionOptions {
                    from_ms: None,
                    base_version,
                },
            )
            .await?;
        return Ok(page::redirect_with_success(&document_url(&name), "removed"));
    }

    let mut editor = Editor::of(&form, &name);
    let shown_version = form.number("shown")?;
    if let Some(shown_version) = shown_version {
        editor
            .restore_line_ends(&node, &context, shown_version)
            .await?;
    }

    let selected_staged_number = form.number::<u64>("replaces")?;
    let replaced_number = if form.has("keep") {
        None
    } else {
        selected_staged_number
    };
    if let Some(replaced_number) = replaced_number {
        let staged = node.documents.view(&context.caller, &name).await?.staged;
        if staged.iter().all(|entry| entry.version != replaced_number) {
            let staged_numbers: Vec<_> = staged
                .iter()
                .map(|entry| entry.version.to_string())
                .collect();
            let staged_numbers = if staged_numbers.is_empty() {
                "none".to_owned()
            } else {
                staged_numbers.join(", ")
            };
            let detail = format!(
                "version {replaced_number} has been replaced, has been cancelled or has taken effect since you opened the form; \
                 nothing was saved; saving again adds a version beside those that are staged now: {staged_numbers}"
            );
            return Err(stale::conflict_error(detail).with_field("text").into());
        }
    }

    // Save the new version before cancelling the staged version that it replaces, so that a refused
    // save changes nothing.
    let (saved_number, is_new) = editor
        .save(
            &node,
            &context,
            version_options(&node, &form, base_version)?,
        )
        .await?;
    let Some(replaced_number) =
        replaced_number.filter(|replaced_number| *replaced_number != saved_number)
    else {
        return Ok(redirect_to_version(&name, (saved_number, is_new)));
    };

    node.documents
        .cancel(&context.caller, &name, replaced_number)
        .await
        .map_err(|error| {
            let detail = format!(
                "version {saved_number} is saved, but version {replaced_number} is not cancelled: {error}"
            );
            Problem {
                detail,
                ..error.into()
            }
        })?;
    let url = format!("{}?v={saved_number}", document_url(&name));
    Ok(page::redirect_with_success(&url, "replaced"))
}

/// Saves the current routing table with one rule added, changed or removed.
async fn change_rule(node: &Node, context: &RequestContext, form: &Form) -> HandlerResult {
    let rule_form = RuleForm::of(form);
    let current = node.documents.current_routing_table().await?;
    let (version, table) = current
        .map(|(version, table)| (version, Table::clone(&table)))
        .unwrap_or_default();
    let text = if form.text("rule") == "remove" {
        rule_form.remove_from(table)?
    } else {
        rule_form.apply_to(table)?
    };

    let editor = Editor {
        name: routes::DOCUMENT_NAME.to_owned(),
        text,
        ..Editor::default()
    };
    let save_outcome = editor
        .save(
            node,
            context,
            VersionOptions {
                from_ms: None,
                base_version: Some(version),
            },
        )
        .await?;
    Ok(redirect_to_version(routes::DOCUMENT_NAME, save_outcome))
}
