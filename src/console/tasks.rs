//! `/tasks`: manages scheduled tasks. The list page shows all tasks, and the external programs that
//! execute tasks. Each task's page shows its run history (`ledger`). Both pages have a form to
//! define a task.

use crate::form;
use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::definition::{FieldNames, Fields};
use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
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

const TASK_PARAM: Param = Param::from_pattern(DETAIL_PATH);
const ACTION_PARAM: Param = Param::from_pattern(ACTION_PATH);

pub const LIST_PATH: &str = "/tasks";
pub const DETAIL_PATH: &str = "/tasks/{name}";
pub const ACTION_PATH: &str = "/tasks/{name}/{action}";

const LEDGER_ROWS_PER_PAGE: usize = 25;

const FORM_FIELDS: FieldNames = FieldNames {
    text_fields: &[
        "call", "every", "cron", "zone", "on", "overlap", "late", "limit",
    ],
    number_fields: &["tries"],
};
const SUCCESS_MESSAGES: &[(&str, &str)] = &[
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
    success_message: &'static str,
    /// The rendered [`TaskList`] or [`TaskPanel`].
    content_html: String,
    /// `None` on the page that lists all tasks.
    task: Option<TaskView>,
    /// Whether the task runs a source (a scheduled import). Such a task is edited on the source's
    /// page.
    is_source_task: bool,
    /// The initial values of the form that creates or edits a task.
    form_values: Fields,
}

#[derive(Template)]
#[template(path = "tasks/list.html")]
struct TaskList {
    tasks: Vec<TaskView>,
    /// `None` if the programs cannot be listed, for example while the cluster has no leader.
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
    /// Whether the page shows the form that defines a task. The form is hidden for a task that runs
    /// a source. It is also hidden for a continuously running task (`always`), which has no
    /// schedule or other option to edit.
    fn has_form(&self) -> bool {
        !self.is_source_task
            && self
                .task
                .as_ref()
                .is_none_or(|task| !task.definition.always)
    }
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let may_operate = context.caller.may(Need::Operate);
    let list = TaskList {
        programs: node.tasks.programs().await.ok(),
        tasks: node.tasks.views(may_operate),
        may_operate,
    };

    page::render(&TasksPage {
        page: Page::live(&node, &context, Section::App, "Tasks"),
        success_message: page::success_message(&uri, SUCCESS_MESSAGES)?,
        content_html: page::to_html(&list)?,
        task: None,
        is_source_task: false,
        form_values: Fields::default(),
    })
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let name = TASK_PARAM.extract(&uri)?;
    let query = Query::parse(&uri, &["before", "done"])?;
    let may_operate = context.caller.may(Need::Operate);
    let panel = TaskPanel {
        task: node.tasks.view(&name, may_operate).await?,
        ledger: node
            .tasks
            .run_history(
                &name,
                query.text("before")?,
                LEDGER_ROWS_PER_PAGE,
                context.caller.may(Need::Data),
            )
            .await?,
        may_operate,
    };

    page::render(&TasksPage {
        page: Page::live(&node, &context, Section::App, format!("Task {name}")),
        success_message: page::success_message_from_query(&query, SUCCESS_MESSAGES)?,
        content_html: page::to_html(&panel)?,
        is_source_task: node.control.state().source(&name).is_ok(),
        form_values: FORM_FIELDS.fields_from_stored(&panel.task.definition),
        task: Some(panel.task),
    })
}

pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let context = context.with_conflict_check(&node).await;
    let name = form.text("name").trim();
    if node.tasks.view(name, false).await.is_ok() {
        return Err(form::name_taken_error("task", name).into());
    }

    node.tasks
        .put(&context.caller, name, &FORM_FIELDS.parse_form(&form)?)
        .await?;
    Ok(page::redirect_with_success(
        &format!("{LIST_PATH}/{name}"),
        "create",
    ))
}

pub async fn change(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let name = TASK_PARAM.extract(&uri)?;
    let stored_fields =
        FORM_FIELDS.fields_from_stored(&node.tasks.view(&name, true).await?.definition);

    node.tasks
        .put(
            &context.caller,
            &name,
            &FORM_FIELDS.parse_edited_form(&form, &stored_fields)?,
        )
        .await?;
    Ok(page::redirect_with_success(
        &format!("{LIST_PATH}/{name}"),
        "change",
    ))
}

pub async fn apply_action(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let name = TASK_PARAM.extract(&uri)?;
    let action = ACTION_PARAM.extract(&uri)?;

    if action == "remove" {
        node.tasks
            .apply_action(&context.caller, &name, TaskAction::Remove)
            .await?;
        return Ok(page::redirect_with_success(LIST_PATH, "remove"));
    }
    node.tasks
        .apply_action(
            &context.caller,
            &name,
            TaskAction::from_path_segment(&action)?,
        )
        .await?;
    Ok(page::redirect_with_success(
        &format!("{LIST_PATH}/{name}"),
        &action,
    ))
}

/// Returns the icon and the label for the state of a task.
fn state_icon_and_label(task: &TaskView) -> (&'static str, &'static str) {
    match task.state {
        TaskState::Running => ("play", "Running"),
        TaskState::Retrying => ("warn", "Waits for another try"),
        TaskState::Paused => ("pause", "Paused"),
        TaskState::Due if task.definition.call.is_some() => ("clock", "Due"),
        TaskState::Idle if !task.definition.always => ("clock", "Scheduled"),
        TaskState::Due | TaskState::Idle | TaskState::Newer(_) => ("warn", "Waits for a program"),
    }
}

fn outcome_icon(run: &RunView) -> &'static str {
    match run.outcome {
        Some(RunOutcome::Ok) => "ok",
        Some(RunOutcome::Failed) => "bad",
        Some(RunOutcome::Skipped) => "info",
        _ => "warn",
    }
}
