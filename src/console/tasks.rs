//! `/tasks`: all tasks and programs, and one task with its ledger.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page::{Answer, Page, Section, Visit};
use crate::{page, show};
use ringfort_http::path;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_node::error::NodeError;
use ringfort_node::tasks::TaskAction;
use ringfort_node::tasks::ledger::RunsView;
use ringfort_node::tasks::view::{ProgramView, RunView, TaskView};
use ringfort_proto::access::scope::Need;

pub const LIST: &str = "/tasks";
pub const ONE: &str = "/tasks/{name}";
pub const ACTION: &str = "/tasks/{name}/{action}";

/// Rows of the ledger on a page.
const ROWS: usize = 25;

const DONE: &[(&str, &str)] = &[
    ("run", "A run was requested. The ledger shows it when it has ended."),
    ("pause", "The task is paused."),
    ("resume", "The task goes on."),
];

#[derive(Template)]
#[template(path = "tasks/page.html")]
struct Frame<T: Template> {
    page: Page,
    done: &'static str,
    live: T,
}

#[derive(Template)]
#[template(path = "tasks/list.html")]
struct List {
    tasks: Vec<TaskView>,
    /// None while the cluster has no leader to ask.
    programs: Option<Vec<ProgramView>>,
    may_operate: bool,
}

#[derive(Template)]
#[template(path = "tasks/one.html")]
struct One {
    task: TaskView,
    ledger: RunsView,
    may_operate: bool,
}

impl List {
    async fn of(node: &Node, may_operate: bool) -> Self {
        Self { programs: node.tasks().programs().await.ok(), tasks: node.tasks().views(may_operate), may_operate }
    }
}

impl One {
    async fn of(node: &Node, name: &str, before: Option<&str>, may_operate: bool) -> Result<Self, NodeError> {
        Ok(Self {
            task: node.tasks().view(name, may_operate).await?,
            ledger: node.tasks().runs(name, before, ROWS).await?,
            may_operate,
        })
    }
}

/// The live part of the list, or of one task.
pub async fn live(node: &Node, name: Option<&str>, may_operate: bool) -> Option<String> {
    match name {
        Some(name) => One::of(node, name, None, may_operate).await.ok()?.render().ok(),
        None => List::of(node, may_operate).await.render().ok(),
    }
}

/// `GET /tasks`.
pub async fn list(State(node): State<Node>, visit: Visit) -> Answer {
    let page = Page { live: "/live?view=tasks".to_owned(), ..Page::new(&node, &visit, Section::Activity, "Tasks") };
    page::render(&Frame { page, done: "", live: List::of(&node, visit.caller.may(Need::Operate)).await })
}

/// `GET /tasks/{name}`.
pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let (name, query) = (path::segment(uri.path(), 1)?, Query::parse(&uri, &["before", "done"])?);
    let before = query.text("before")?;
    let live = One::of(&node, &name, before, visit.caller.may(Need::Operate)).await?;
    let mut page = Page::new(&node, &visit, Section::Activity, format!("Task {name}"));
    if before.is_none() {
        page.live = format!("/live?view=tasks&id={name}");
    }
    page::render(&Frame { page, done: page::done_of(&query, DONE)?, live })
}

/// `POST /tasks/{name}/{action}`.
pub async fn act(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let (name, action) = (path::segment(uri.path(), 1)?, path::segment(uri.path(), 2)?);
    node.tasks().act(&visit.caller, &name, TaskAction::named(&action)?).await?;
    Ok(page::see_other(&format!("{LIST}/{name}?done={action}")))
}

/// The icon and the words for the state of a task.
fn state(task: &TaskView) -> (&'static str, &'static str) {
    match task.state.as_str() {
        "running" => ("play", "Running"),
        "retrying" => ("warn", "Waits for another try"),
        "paused" => ("pause", "Paused"),
        "due" if task.definition.call.is_some() => ("clock", "Due"),
        "idle" if !task.definition.always => ("clock", "Scheduled"),
        _ => ("warn", "Waits for a program"),
    }
}

fn icon(run: &RunView) -> &'static str {
    match run.outcome.as_deref() {
        Some("ok") => "ok",
        Some("failed") => "bad",
        Some("skipped") => "info",
        _ => "warn",
    }
}
