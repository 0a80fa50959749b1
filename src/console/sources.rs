//! `/sources`: all sources with the form for a new one, and one source with its runs and its form.

use askama::Template;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};

use crate::definition::{Fields, Names};
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{page, show};
use ringfort_features::sources::may_define;
use ringfort_features::sources::view::{SourceRunView, SourceView};
use ringfort_features::tasks::TaskAction;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::rejection::Reason;
use ringfort_proto::control::secret::Secret;
use ringfort_proto::sources::definition::Document;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const SOURCE_PARAM: Param = Param::from_pattern(ONE);
const ACTION_PARAM: Param = Param::from_pattern(ACTION);

pub const LIST: &str = "/sources";
pub const ONE: &str = "/sources/{name}";
pub const ACTION: &str = "/sources/{name}/{action}";

/// The longest URL and secret, with every byte escaped.
const FORM_BYTES_MAX: usize = 32 * 1024;
const FIELDS: Names = Names {
    texts: &[
        "from",
        "bucket",
        "key",
        "every",
        "cron",
        "zone",
        "mode",
        "format",
        "encoding",
        "separator",
        "sheet",
        "no_header",
    ],
    numbers: &["skip_lines", "skip_footer", "max_removed"],
};

const DONE: &[(&str, &str)] = &[
    ("create", "The source is made, and its first run starts now."),
    ("change", "The source is saved. Its next run uses these settings."),
    ("run", "A run was requested."),
    ("pause", "The source is paused."),
    ("resume", "The source runs by its schedule again."),
    ("approve", "The file is approved, and a run was requested."),
    ("remove", "The source is removed. Its bucket stays."),
];

/// What a visitor may do with sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rights {
    operate: bool,
    define: bool,
    read: bool,
}

impl Rights {
    #[must_use]
    pub fn of(caller: &Caller) -> Self {
        Self { operate: caller.may(Need::Operate), define: may_define(caller), read: caller.may(Need::ReadData) }
    }
}

fn document(form: &Form, stored: &Fields) -> Result<Document, NodeError> {
    let document: Document = FIELDS.edited(form, stored)?;
    let secret =
        Some(form.text("secret").trim()).filter(|secret| !secret.is_empty() || !form.text("no_secret").is_empty());
    Ok(Document { secret: secret.map(|secret| Secret::new(secret.to_owned())), ..document })
}

#[derive(Template)]
#[template(path = "sources/page.html")]
struct Frame {
    page: Page,
    done: &'static str,
    live: String,
    rights: Rights,
    /// None on the list.
    source: Option<SourceView>,
    fields: Fields,
    wrong: String,
}

#[derive(Template)]
#[template(path = "sources/list.html")]
struct List {
    sources: Vec<SourceView>,
    rights: Rights,
}

#[derive(Template)]
#[template(path = "sources/one.html")]
struct One {
    source: SourceView,
    rights: Rights,
}

/// The live part of the list, or of one source.
pub async fn live(node: &Node, name: Option<&str>, rights: Rights) -> Option<String> {
    match name {
        Some(name) => One { source: node.sources.view(name, rights.define).await.ok()?, rights }.render().ok(),
        None => List { sources: node.sources.views(1, rights.define), rights }.render().ok(),
    }
}

impl Frame {
    async fn of(node: &Node, visit: &Visit, name: Option<&str>) -> Result<Self, NodeError> {
        let rights = Rights::of(&visit.caller);
        let mut page = Page::new(node, visit, Section::Data, "Sources");
        page.live = "/live?view=sources".to_owned();
        let mut source = None;
        if let Some(name) = name {
            source = Some(node.sources.view(name, rights.define).await?);
            (page.title, page.live) = (format!("Source {name}"), format!("/live?view=sources&id={name}"));
        }
        let fields = source.as_ref().map(|source| FIELDS.stored(&source.definition)).unwrap_or_default();
        let live = live(node, name, rights).await.unwrap_or_default();
        Ok(Self { page, done: "", live, rights, source, fields, wrong: String::new() })
    }

    /// Shows the form again with what was typed.
    fn refuse(self, form: &Form, error: NodeError) -> Answer {
        let problem = Problem::from(error);
        page::render_refused(
            &problem,
            &Self { fields: FIELDS.typed(form), wrong: show::sentence(&problem.detail), ..self },
        )
    }
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    page::render(&Frame { done: page::done(&uri, DONE)?, ..Frame::of(&node, &visit, None).await? })
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let name = SOURCE_PARAM.extract(&uri)?;
    page::render(&Frame { done: page::done(&uri, DONE)?, ..Frame::of(&node, &visit, Some(&name)).await? })
}

pub async fn create(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let form = Form::read(&node, &headers, body, FORM_BYTES_MAX).await?;
    let name = form.text("name").trim();
    let made = async {
        if node.control.state().source(name).is_ok() {
            return Err(Reason::Conflict.because(format!("there is a source `{name}` already")).into());
        }
        node.sources.put(&visit.caller, name, document(&form, &Fields::default())?).await
    };
    match made.await {
        Ok(_) => Ok(page::see_other(&format!("{LIST}/{name}?done=create"))),
        Err(error) => Frame::of(&node, &visit, None).await?.refuse(&form, error),
    }
}

pub async fn change(State(node): State<Node>, visit: Visit, uri: Uri, headers: HeaderMap, body: Body) -> Answer {
    let name = SOURCE_PARAM.extract(&uri)?;
    let form = Form::read(&node, &headers, body, FORM_BYTES_MAX).await?;
    let frame = Frame::of(&node, &visit, Some(&name)).await?;
    let changed = async { node.sources.put(&visit.caller, &name, document(&form, &frame.fields)?).await };
    match changed.await {
        Ok(_) => Ok(page::see_other(&format!("{LIST}/{name}?done=change"))),
        Err(error) => frame.refuse(&form, error),
    }
}

pub async fn act(State(node): State<Node>, visit: Visit, uri: Uri, headers: HeaderMap, body: Body) -> Answer {
    let name = SOURCE_PARAM.extract(&uri)?;
    let action = ACTION_PARAM.extract(&uri)?;
    match action.as_str() {
        "approve" => {
            let form = Form::read(&node, &headers, body, FORM_BYTES_MAX).await?;
            node.sources.approve(&visit.caller, &name, form.text("sha256")).await?;
        }
        "remove" => {
            node.sources.act(&visit.caller, &name, TaskAction::Remove).await?;
            return Ok(page::see_other(&format!("{LIST}?done=remove")));
        }
        other => node.sources.act(&visit.caller, &name, TaskAction::named(other)?).await?,
    }
    Ok(page::see_other(&format!("{LIST}/{name}?done={action}")))
}

/// The icon and the words for the state of a source.
fn state(source: &SourceView) -> (&'static str, &'static str) {
    match source.state.as_str() {
        "running" => ("play", "Running"),
        "paused" => ("pause", "Paused"),
        _ if source.held.is_some() => ("warn", "Holds a file back"),
        _ if source.failure.is_some() => ("bad", "Failing"),
        "retrying" => ("warn", "Waits for another try"),
        "due" => ("clock", "Due"),
        _ => ("clock", "Scheduled"),
    }
}

fn icon(run: &SourceRunView) -> &'static str {
    match run.outcome.as_str() {
        "ok" => "ok",
        "failed" => "bad",
        _ => "warn",
    }
}
