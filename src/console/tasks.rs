//! `/tasks`: all tasks and programs, one task with its ledger, and the form that defines a task.

use askama::Template;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use ringfort_http::problem::Problem;
use ringfort_proto::control::rejection::Reason;

use crate::definition::{Fields, Names};
use crate::form::{Form, SMALL_BYTES_MAX};
use crate::page::{Answer, Page, Section, Visit};
use crate::{page, show};
use ringfort_features::tasks::TaskAction;
use ringfort_features::tasks::ledger::RunsView;
use ringfort_features::tasks::view::{ProgramView, RunView, TaskView};
use ringfort_http::path::Param;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const TASK_PARAM: Param = Param::from_pattern(ONE);
const ACTION_PARAM: Param = Param::from_pattern(ACTION);

pub const LIST: &str = "/tasks";
pub const ONE: &str = "/tasks/{name}";
pub const ACTION: &str = "/tasks/{name}/{action}";

/// Rows of the ledger on a page.
const ROWS: usize = 25;

const FIELDS: Names =
    Names { texts: &["call", "every", "cron", "zone", "on", "overlap", "late", "limit"], numbers: &["tries"] };
const DONE: &[(&str, &str)] = &[
    ("create", "The task is created."),
    ("change", "The task is saved. Its next run uses these settings."),
    ("remove", "The task is removed."),
    ("run", "A run was requested. The ledger shows it when it has ended."),
    ("pause", "The task is paused."),
    ("resume", "The task goes on."),
];

#[derive(Template)]
#[template(path = "tasks/page.html")]
struct Frame {
    page: Page,
    done: &'static str,
    live: String,
    /// None on the list.
    task: Option<TaskView>,
    /// A source defines this task.
    is_source: bool,
    fields: Fields,
    wrong: String,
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
        Self { programs: node.tasks.programs().await.ok(), tasks: node.tasks.views(may_operate), may_operate }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rights {
    may_operate: bool,
    may_see_output: bool,
}

impl Rights {
    pub fn of(caller: &Caller) -> Self {
        Self { may_operate: caller.may(Need::Operate), may_see_output: caller.may(Need::Data) }
    }
}

impl One {
    async fn of(node: &Node, name: &str, before: Option<&str>, rights: Rights) -> Result<Self, NodeError> {
        let Rights { may_operate, may_see_output } = rights;
        Ok(Self {
            task: node.tasks.view(name, may_operate).await?,
            ledger: node.tasks.runs(name, before, ROWS, may_see_output).await?,
            may_operate,
        })
    }
}

/// The live part of the list, or of one task.
pub async fn live(node: &Node, name: Option<&str>, rights: Rights) -> Option<String> {
    match name {
        Some(name) => One::of(node, name, None, rights).await.ok()?.render().ok(),
        None => List::of(node, rights.may_operate).await.render().ok(),
    }
}

impl Frame {
    async fn of_list(node: &Node, visit: &Visit) -> Self {
        let page = Page { live: "/live?view=tasks".to_owned(), ..Page::new(node, visit, Section::App, "Tasks") };
        let live = live(node, None, Rights::of(&visit.caller)).await.unwrap_or_default();
        Self { page, done: "", live, task: None, is_source: false, fields: Fields::default(), wrong: String::new() }
    }

    async fn of_task(node: &Node, visit: &Visit, name: &str, before: Option<&str>) -> Result<Self, NodeError> {
        let one = One::of(node, name, before, Rights::of(&visit.caller)).await?;
        let mut page = Page::new(node, visit, Section::App, format!("Task {name}"));
        if before.is_none() {
            page.live = format!("/live?view=tasks&id={name}");
        }
        let live = one.render().unwrap_or_default();
        let fields = FIELDS.stored(&one.task.definition);
        let is_source = node.control.state().source(name).is_ok();
        Ok(Self { page, done: "", live, task: Some(one.task), is_source, fields, wrong: String::new() })
    }

    fn has_form(&self) -> bool {
        !self.is_source && self.task.as_ref().is_none_or(|task| !task.definition.always)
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
    page::render(&Frame { done: page::done(&uri, DONE)?, ..Frame::of_list(&node, &visit).await })
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let name = TASK_PARAM.extract(&uri)?;
    let query = Query::parse(&uri, &["before", "done"])?;
    page::render(&Frame {
        done: page::done_of(&query, DONE)?,
        ..Frame::of_task(&node, &visit, &name, query.text("before")?).await?
    })
}

pub async fn create(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let form = Form::read(&node, &headers, body, SMALL_BYTES_MAX).await?;
    let name = form.text("name").trim();
    let made = async {
        if node.tasks.view(name, false).await.is_ok() {
            return Err(Reason::Conflict.because(format!("there is a task `{name}` already")).into());
        }
        node.tasks.put(&visit.caller, name, &FIELDS.document(&form)?).await
    };
    match made.await {
        Ok(_) => Ok(page::see_other(&format!("{LIST}/{name}?done=create"))),
        Err(error) => Frame::of_list(&node, &visit).await.refuse(&form, error),
    }
}

pub async fn change(State(node): State<Node>, visit: Visit, uri: Uri, headers: HeaderMap, body: Body) -> Answer {
    let name = TASK_PARAM.extract(&uri)?;
    let form = Form::read(&node, &headers, body, SMALL_BYTES_MAX).await?;
    let frame = Frame::of_task(&node, &visit, &name, None).await?;
    let changed = async { node.tasks.put(&visit.caller, &name, &FIELDS.edited(&form, &frame.fields)?).await };
    match changed.await {
        Ok(_) => Ok(page::see_other(&format!("{LIST}/{name}?done=change"))),
        Err(error) => frame.refuse(&form, error),
    }
}

pub async fn act(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let name = TASK_PARAM.extract(&uri)?;
    let action = ACTION_PARAM.extract(&uri)?;
    if action == "remove" {
        node.tasks.act(&visit.caller, &name, TaskAction::Remove).await?;
        return Ok(page::see_other(&format!("{LIST}?done=remove")));
    }
    node.tasks.act(&visit.caller, &name, TaskAction::named(&action)?).await?;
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
