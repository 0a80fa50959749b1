//! `/documents` and `/routes`: the past, current and staged versions of a document in the order of
//! their times, with a diff and an editor.

use askama::Template;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;

use crate::documents::rules::{RuleForm, Rules};
use crate::form::{Form, stale};
use crate::page::{Answer, Page, Section, Visit};
use crate::{form, page, show};
use ringfort_base::sort;
use ringfort_features::documents::view::VersionState;
use ringfort_features::documents::view::{DocumentView, VersionView};
use ringfort_features::documents::{VersionOptions, content, need_to_change};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::documents::LATE_MS_MAX;
use ringfort_proto::documents::routes::{Table, Target};
use ringfort_proto::documents::{parse_time, routes};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::error::NodeError;

const DOCUMENT_PARAM: Param = Param::from_pattern(ONE);

mod rules;

pub const LIST: &str = "/documents";
pub const ONE: &str = "/documents/{name}";
pub const ROUTES: &str = "/routes";

/// The largest form. Percent-encoding turns a byte into up to three.
pub const FORM_BYTES_MAX: usize = 3 * routes::SENT_BYTES_MAX;
const VERSIONS_SHOWN: usize = 12;
const DIFF_LINES_SHOWN: usize = 400;
const FIRST_TABLE: &str =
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

#[derive(Default)]
struct Editor {
    name: String,
    text: String,
    content_type: String,
    from: String,
    /// Browsers send every line end as CR LF, so the form remembers which kind the text had.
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
    done: &'static str,
    is_routes: bool,
    may_change: bool,
    /// The listed versions, in the order in which they take effect.
    line: Vec<VersionView>,
    /// The highest older version that the list leaves out.
    older: Option<u64>,
    chosen: Option<VersionView>,
    staged: Vec<VersionView>,
    based_on: u64,
    /// The lines of the diff, each with its CSS class.
    diff: Vec<(&'static str, String)>,
    is_diff_cut: bool,
    is_text: bool,
    editor: Editor,
    /// A path that the visitor tried, and where it leads.
    trial: (String, String),
    rules: Rules,
}

fn url_of(name: &str) -> String {
    if name == routes::NAME {
        ROUTES.to_owned()
    } else {
        format!("{LIST}/{}", show::escaped(name))
    }
}

fn name_of(uri: &Uri) -> Result<String, Problem> {
    if uri.path() == ROUTES {
        Ok(routes::NAME.to_owned())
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

    /// Takes the stored bytes of version `shown` if its text is untouched. A browser does not keep
    /// mixed line ends.
    async fn restore_line_ends(
        &mut self,
        node: &Node,
        visit: &Visit,
        shown: u64,
    ) -> Result<(), NodeError> {
        let Some(content) = node
            .documents
            .version(&visit.caller, &self.name, shown)
            .await?
            .content
        else {
            return Ok(());
        };

        let body = node.documents.body(&content).await?;
        if let Ok(stored) = std::str::from_utf8(&body.0)
            && form::is_same_text(&self.text, stored)
        {
            stored.clone_into(&mut self.text);
        }
        Ok(())
    }

    /// Returns the version's number, and whether it is new.
    async fn save(
        &self,
        node: &Node,
        visit: &Visit,
        terms: VersionOptions,
    ) -> Result<(u64, bool), Problem> {
        let content = content::check(&self.name, &self.content_type, self.text.as_bytes(), false);
        let content = content.map_err(|error| Problem::from(error).in_field("text"))?;

        let saved = node
            .documents
            .put(&visit.caller, &self.name, Some(content), terms)
            .await;
        saved
            .map_err(Problem::from)
            .map_err(|problem| match problem.status {
                StatusCode::PRECONDITION_FAILED => {
                    let detail = format!("{}; save again to replace that change", problem.detail);
                    Problem { detail, ..problem }.in_field("text")
                }
                _ => problem,
            })
    }
}

fn terms(node: &Node, form: &Form, based_on: Option<u64>) -> Result<VersionOptions, Problem> {
    let from_ms = form.period("from")?.map(|from| from.first_ms);

    // The leader checks this too, but its refusal names no field on other machines.
    if from_ms.is_some_and(|from_ms| from_ms.saturating_add(LATE_MS_MAX) < node.cluster.time_ms()) {
        return Err(form::invalid(
            "from",
            "this time is in the past, and history does not change",
        ));
    }
    Ok(VersionOptions { from_ms, based_on })
}

fn redirect_to_version(name: &str, (number, is_new): (u64, bool)) -> Response {
    let done = if is_new { "saved" } else { "same" };
    page::see_done(&format!("{}?v={number}", url_of(name)), done)
}

pub async fn list(State(node): State<Node>, visit: Visit) -> Answer {
    let mut documents = node.documents.views();
    documents.retain(|document| document.name != routes::NAME);

    let page = Page::new(&node, &visit, Section::Data, "Documents");
    page::render(&DocumentListPage {
        page,
        documents,
        editor: Editor::default(),
    })
}

pub async fn create(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let name = form.text("name").trim();
    match Editor::of(&form, name)
        .save(&node, &visit, terms(&node, &form, Some(0))?)
        .await
    {
        Err(problem) if problem.status == StatusCode::PRECONDITION_FAILED => {
            Err(form::name_is_taken("document", name).into())
        }
        saved => Ok(redirect_to_version(name, saved?)),
    }
}

impl DocumentPage {
    async fn of(
        node: &Node,
        visit: &Visit,
        name: &str,
        chosen: Option<u64>,
    ) -> Result<Self, NodeError> {
        let is_routes = name == routes::NAME;
        let mut document_page = Self {
            page: Page::new(
                node,
                visit,
                Section::Data,
                if is_routes {
                    "Routes".to_owned()
                } else {
                    format!("Document {name}")
                },
            ),
            url: url_of(name),
            done: "",
            is_routes,
            may_change: visit.caller.may(need_to_change(name)),
            line: Vec::new(),
            older: None,
            chosen: None,
            staged: Vec::new(),
            based_on: 0,
            diff: Vec::new(),
            is_diff_cut: false,
            is_text: true,
            editor: Editor::default(),
            trial: Default::default(),
            rules: Rules::default(),
        };

        if is_routes
            && !node
                .control
                .state()
                .sections
                .documents
                .all
                .contains_key(name)
        {
            FIRST_TABLE.clone_into(&mut document_page.editor.text);
        } else {
            document_page.read(node, visit, name, chosen).await?;
        }
        Ok(document_page)
    }

    /// Whether to show the form for one rule. It changes the table in force, so other versions do
    /// not have it.
    fn has_rule_form(&self) -> bool {
        self.may_change
            && self
                .chosen
                .as_ref()
                .is_none_or(|chosen| chosen.state == VersionState::Current)
    }

    /// The first staged version that saving the editor does not replace.
    fn other_staged(&self) -> Option<&VersionView> {
        self.staged
            .iter()
            .find(|staged| self.chosen.as_ref() != Some(staged))
    }

    /// Saving a past or cancelled version puts its text in force, so the page calls that a restore.
    fn shows_old_version(&self) -> bool {
        self.chosen.as_ref().is_some_and(|chosen| {
            !matches!(chosen.state, VersionState::Current | VersionState::Staged)
        })
    }

    async fn read(
        &mut self,
        node: &Node,
        visit: &Visit,
        name: &str,
        chosen: Option<u64>,
    ) -> Result<(), NodeError> {
        let documents = &node.documents;
        let caller = &visit.caller;
        let DocumentView {
            current, staged, ..
        } = documents.view(caller, name).await?;

        // Version numbers may have gaps, so the previous version must be looked up.
        let latest_before = async |before| {
            let page = documents.versions(caller, name, before, 1).await?;
            Ok::<_, NodeError>(page.versions.first().map(|it| it.version))
        };
        let shown = chosen.or(current.as_ref().or(staged.first()).map(|it| it.version));
        let number = shown.or(latest_before(None).await?).unwrap_or_default();
        let page = documents
            .versions(
                caller,
                name,
                Some(number.saturating_add(VERSIONS_SHOWN as u64 / 2)),
                VERSIONS_SHOWN,
            )
            .await?;
        self.older = if page.next.is_some() {
            latest_before(page.next).await?
        } else {
            None
        };

        self.line = page.versions;
        self.line.extend(
            current
                .iter()
                .chain(staged.iter().take(VERSIONS_SHOWN))
                .cloned(),
        );
        sort::by_key(&mut self.line, |entry| {
            (parse_time("from", &entry.from).unwrap_or(0), entry.version)
        });
        self.line.dedup();
        self.chosen = self.line.iter().find(|it| it.version == number).cloned();

        let latest_staged = staged.iter().map(|it| it.version).max();
        // The higher of the staged and the current version changes with each save, so two editors
        // do not overwrite each other.
        self.based_on = latest_staged
            .max(current.filter(|it| !it.removes).map(|it| it.version))
            .unwrap_or(0);
        self.staged = staged;

        if let Some(content) = documents.version(caller, name, number).await?.content {
            let text = String::from_utf8(documents.body(&content).await?.0.to_vec())
                .ok()
                .filter(|text| !text.contains('\0'));
            self.is_text = text.is_some();
            let text = text.unwrap_or_default();
            if self.is_routes {
                let table = Table::parse(text.as_bytes())
                    .map_err(|error| Reason::Invalid.because(error.to_string()))?;
                self.rules.missing = documents.missing_buckets(&table);
                self.rules.all = table.rules;
            }

            // Without its time, saving a staged version would put it in force at once.
            let staged = self
                .chosen
                .as_ref()
                .filter(|chosen| chosen.state == VersionState::Staged);
            self.editor = Editor {
                from: staged.map(|staged| staged.from.clone()).unwrap_or_default(),
                has_crlf: text.contains("\r\n"),
                text,
                content_type: content.content_type,
                ..Editor::default()
            };
        }

        let diff = if number > 1 {
            documents.diff(caller, name, None, Some(number)).await?
        } else {
            String::new()
        };
        let class = |line: &str| match line.chars().next() {
            Some('+') => "added",
            Some('-') => "removed",
            Some('@') => "muted",
            _ => "",
        };
        let mut lines = diff
            .lines()
            .skip(2)
            .filter(|line| !line.starts_with('\\'))
            .map(|line| (class(line), line.to_owned()));
        self.diff = lines.by_ref().take(DIFF_LINES_SHOWN).collect();
        self.is_diff_cut = lines.next().is_some();
        Ok(())
    }
}

/// `GET /documents/{name}` and `GET /routes`.
pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["v", "done", "path", "find", "rule"])?;
    let mut document_page =
        DocumentPage::of(&node, &visit, &name_of(&uri)?, query.number("v")?).await?;
    document_page.done = page::done_of(&query, SUCCESS_MESSAGES)?;

    if let Some(path) = query.text("path")?
        && document_page.is_routes
    {
        document_page.trial = (path.to_owned(), describe_route(&node, path).await?);
    }
    query
        .text_or_empty("find")?
        .trim()
        .clone_into(&mut document_page.rules.find);
    if let Some(path) = query.text("rule")? {
        document_page.rules.choose(path)?;
    }
    page::render(&document_page)
}

async fn describe_route(node: &Node, path: &str) -> Result<String, NodeError> {
    let Some((version, table)) = node.documents.current_table().await? else {
        return Ok("No table is in force.".to_owned());
    };
    let Some((number, rule)) = table.find(&routes::decoded(path)) else {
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

/// The version on which a form's change is based. The version in force is a valid basis beside a
/// staged one, but not if that was staged after the form was shown: it would override a change
/// whose author has never seen it. The basis is then 0, which the control state refuses.
fn basis(node: &Node, name: &str, seen: u64) -> u64 {
    let state = node.control.state();
    let now_ms = node.cluster.time_ms();

    let is_staged_since = state
        .sections
        .documents
        .named(name)
        .is_ok_and(|document| document.staged(now_ms).any(|version| version.number > seen));
    if is_staged_since { 0 } else { seen }
}

/// `POST /documents/{name}` and `POST /routes`.
pub async fn change(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let name = name_of(&uri)?;

    // A rule's form is bound to the state in which it was checked already.
    if name == routes::NAME && !form.text("rule").is_empty() {
        return Box::pin(change_rule(&node, &visit, &form)).await;
    }

    let visit = visit.conditional(&node).await;
    let based_on = form
        .text("based_on")
        .parse()
        .ok()
        .map(|seen| basis(&node, &name, seen));

    if let Ok(number) = form.text("cancel").parse() {
        node.documents.cancel(&visit.caller, &name, number).await?;
        return Ok(page::see_done(&url_of(&name), "cancelled"));
    }

    if form.text("remove") == "yes" {
        node.documents
            .put(
                &visit.caller,
                &name,
                None,
                VersionOptions {
                    from_ms: None,
                    based_on,
                },
            )
            .await?;
        return Ok(page::see_done(&url_of(&name), "removed"));
    }

    let mut editor = Editor::of(&form, &name);
    let shown = form.number("shown")?;
    if let Some(shown) = shown {
        editor.restore_line_ends(&node, &visit, shown).await?;
    }

    let replaces = form.number::<u64>("replaces")?;
    let replaced = if form.has("keep") { None } else { replaces };
    if let Some(replaced) = replaced {
        let staged = node.documents.view(&visit.caller, &name).await?.staged;
        if staged.iter().all(|it| it.version != replaced) {
            let others: Vec<_> = staged.iter().map(|it| it.version.to_string()).collect();
            let others = if others.is_empty() {
                "none".to_owned()
            } else {
                others.join(", ")
            };
            let detail = format!(
                "version {replaced} has been replaced, has been cancelled or has taken effect since you opened the form; \
                 nothing was saved; saving again adds a version beside those that are staged now: {others}"
            );
            return Err(stale::conflict(detail).in_field("text").into());
        }
    }

    // The new version comes first, so that a refusal of it changes nothing.
    let (number, is_new) = editor
        .save(&node, &visit, terms(&node, &form, based_on)?)
        .await?;
    let Some(replaced) = replaced.filter(|replaced| *replaced != number) else {
        return Ok(redirect_to_version(&name, (number, is_new)));
    };

    node.documents
        .cancel(&visit.caller, &name, replaced)
        .await
        .map_err(|error| {
            let detail = format!(
                "version {number} is saved, but version {replaced} is not cancelled: {error}"
            );
            Problem {
                detail,
                ..error.into()
            }
        })?;
    let url = format!("{}?v={number}", url_of(&name));
    Ok(page::see_done(&url, "replaced"))
}

/// Saves the table in force with one rule added, changed or removed.
async fn change_rule(node: &Node, visit: &Visit, form: &Form) -> Answer {
    let rule = RuleForm::of(form);
    let current = node.documents.current_table().await?;
    let (version, table) = current
        .map(|(version, table)| (version, Table::clone(&table)))
        .unwrap_or_default();
    let text = if form.text("rule") == "remove" {
        rule.remove_from(table)?
    } else {
        rule.put_into(table)?
    };

    let editor = Editor {
        name: routes::NAME.to_owned(),
        text,
        ..Editor::default()
    };
    let saved = editor
        .save(
            node,
            visit,
            VersionOptions {
                from_ms: None,
                based_on: Some(version),
            },
        )
        .await?;
    Ok(redirect_to_version(routes::NAME, saved))
}
