//! `/tasks`: lists all tasks and programs, shows one task with its ledger, and has the form that
//! defines a task.

use crate::form;
use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::definition::{Fields, Names};
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{page, show};
use ringfort_features::task_action::TaskAction;
use ringfort_features::task_view::{RunOutcome, TaskState};
use ringfort_features::task_view::{RunView, TaskView};
use ringfort_features::tasks::ledger::RunsView;
use ringfort_features::tasks::view::ProgramState;
use ringfort_features::tasks::view::ProgramView;
use ringfort_http::path::Param;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::editable::Editable;

const TASK_PARAM: Param = Param::from_pattern(ONE);
const ACTION_PARAM: Param = Param::from_pattern(ACTION);

pub const LIST: &str = "/tasks";
pub const ONE: &str = "/tasks/{name}";
pub const ACTION: &str = "/tasks/{name}/{action}";

const LEDGER_ROWS_PER_PAGE: usize = 25;

const FIELDS: Names = Names {
    texts: &[
        "call", "every", "cron", "zone", "on", "overlap", "late", "limit",
    ],
    numbers: &["tries"],
};
const DONE: &[(&str, &str)] = &[
    ("create", "The task is created."),
    (
        "change",
        "The task is saved. Its next run uses these settings.",
    ),
    ("remove", "The task is removed."),
    (
        "run",
        "A run was requested. The ledger shows it when it has ended.",
    ),
    ("pause", "The task is paused."),
    ("resume", "The task goes on."),
];

#[derive(Template)]
#[template(path = "tasks/page.html")]
struct TasksPage {
    page: Page,
    done: &'static str,
    /// The rendered [`TaskList`] or [`TaskPanel`].
    content: String,
    /// `None` on the page that lists all tasks.
    task: Option<TaskView>,
    /// Whether the task belongs to a source, and so is edited on the source's page.
    is_source: bool,
    fields: Fields,
}

#[derive(Template)]
#[template(path = "tasks/list.html")]
struct TaskList {
    tasks: Vec<TaskView>,
    /// `None` if the programs cannot be listed, as while the cluster has no leader.
    programs: Option<Vec<ProgramView>>,
    may_operate: bool,
}

#[derive(Template)]
#[template(path = "tasks/one.html")]
struct TaskPanel {
    task: TaskView,
    ledger: RunsView,
    may_operate: bool,
}

impl TasksPage {
    fn has_form(&self) -> bool {
        !self.is_source
            && self
                .task
                .as_ref()
                .is_none_or(|task| !task.definition.always)
    }
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let may_operate = visit.caller.may(Need::Operate);
    let list = TaskList {
        programs: node.tasks.programs().await.ok(),
        tasks: node.tasks.views(may_operate),
        may_operate,
    };

    page::render(&TasksPage {
        page: Page::live(&node, &visit, Section::App, "Tasks"),
        done: page::done(&uri, DONE)?,
        content: page::to_html(&list)?,
        task: None,
        is_source: false,
        fields: Fields::default(),
    })
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let name = TASK_PARAM.extract(&uri)?;
    let query = Query::parse(&uri, &["before", "done"])?;
    let may_operate = visit.caller.may(Need::Operate);
    let panel = TaskPanel {
        task: node.tasks.view(&name, may_operate).await?,
        ledger: node
            .tasks
            .runs(
                &name,
                query.text("before")?,
                LEDGER_ROWS_PER_PAGE,
                visit.caller.may(Need::Data),
            )
            .await?,
        may_operate,
    };

    page::render(&TasksPage {
        page: Page::live(&node, &visit, Section::App, format!("Task {name}")),
        done: page::done_of(&query, DONE)?,
        content: page::to_html(&panel)?,
        is_source: node.control.state().source(&name).is_ok(),
        fields: FIELDS.stored(&panel.task.definition),
        task: Some(panel.task),
    })
}

pub async fn create(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let visit = visit.conditional(&node).await;
    let name = form.text("name").trim();
    if node.tasks.view(name, false).await.is_ok() {
        return Err(form::name_is_taken("task", name).into());
    }

    node.tasks
        .put(&visit.caller, name, &FIELDS.document(&form)?)
        .await?;
    Ok(page::see_done(&format!("{LIST}/{name}"), "create"))
}

pub async fn change(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let name = TASK_PARAM.extract(&uri)?;
    let stored = FIELDS.stored(&node.tasks.view(&name, true).await?.definition);

    node.tasks
        .put(&visit.caller, &name, &FIELDS.edited(&form, &stored)?)
        .await?;
    Ok(page::see_done(&format!("{LIST}/{name}"), "change"))
}

pub async fn act(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let name = TASK_PARAM.extract(&uri)?;
    let action = ACTION_PARAM.extract(&uri)?;

    if action == "remove" {
        node.tasks
            .act(&visit.caller, &name, TaskAction::Remove)
            .await?;
        return Ok(page::see_done(LIST, "remove"));
    }
    node.tasks
        .act(&visit.caller, &name, TaskAction::named(&action)?)
        .await?;
    Ok(page::see_done(&format!("{LIST}/{name}"), &action))
}

/// Returns the icon and the label for the state of a task.
fn state(task: &TaskView) -> (&'static str, &'static str) {
    match task.state {
        TaskState::Running => ("play", "Running"),
        TaskState::Retrying => ("warn", "Waits for another try"),
        TaskState::Paused => ("pause", "Paused"),
        TaskState::Due if task.definition.call.is_some() => ("clock", "Due"),
        TaskState::Idle if !task.definition.always => ("clock", "Scheduled"),
        TaskState::Due | TaskState::Idle | TaskState::Newer(_) => ("warn", "Waits for a program"),
    }
}

fn icon(run: &RunView) -> &'static str {
    match run.outcome {
        Some(RunOutcome::Ok) => "ok",
        Some(RunOutcome::Failed) => "bad",
        Some(RunOutcome::Skipped) => "info",
        _ => "warn",
    }
}
