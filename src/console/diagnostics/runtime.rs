//! Two pages about the internals of one machine. Any machine can serve them for any other machine.
//!
//! `/runtime` shows the process, its threads and its async tasks, with their load, failures and
//! restarts.
//!
//! `/members/{id}/inside` shows the process's resource use, the active configuration, and the state
//! of the machine's *black box*, which holds its recent log and metrics. Peers store copies of the
//! black box, so the page can show the last minutes of a machine that is down.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::diagnostics::last;
use crate::diagnostics::last::LastMinutes;
use crate::page::{HandlerResult, Page, Refused, RequestContext, Section};
use crate::{page, show};
use ringfort_base::id::NodeId;
use ringfort_base::tasks::Kind;
use ringfort_base::units;
use ringfort_diagnostics::inside::last_minutes::BlackBoxRecords;
use ringfort_diagnostics::inside::{Inside, TaskView};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::control::members::MemberState;
use ringfort_runtime::error::NodeError;

const MEMBER_PARAM: Param = Param::from_pattern("/members/{id}");

/// The route of the page that shows a machine's threads and tasks.
pub const RUNTIME_PATH: &str = "/runtime";
/// The route of the page that shows a machine's resource use, configuration and black box.
pub const MACHINE_DETAILS_PATH: &str = "/members/{id}/inside";

/// A machine's latest report on its process, disk and tasks.
pub struct RuntimeView {
    id: u64,
    name: String,
    report: Option<Arc<Inside>>,
    /// Why the last request for the report failed, or `None` if it succeeded. After a failure,
    /// `report` may still hold an earlier report.
    fetch_error: Option<&'static str>,
    /// Which peers store the machine's black box. If the machine is down, this also holds the log
    /// and metrics of its last minutes.
    black_box_records: Arc<BlackBoxRecords>,
}

#[derive(Template)]
#[template(path = "diagnostics/runtime.html")]
struct RuntimePage {
    page: Page,
    view: RuntimeView,
    /// The id and the name of each machine that the user can select.
    machines: Vec<(u64, String)>,
}

#[derive(Template)]
#[template(path = "members/inside.html")]
struct DetailsPage {
    page: Page,
    view: RuntimeView,
}

impl RuntimeView {
    /// Returns a CSS class and a message that summarize the machine's health.
    fn health_summary(&self) -> (&'static str, String) {
        let Some(report) = &self.report else {
            return (
                "warn",
                format!(
                    "{} does not answer: {}.",
                    self.name,
                    self.fetch_error.unwrap_or("not asked yet")
                ),
            );
        };
        if let Some(fetch_error) = self.fetch_error {
            return (
                "warn",
                format!(
                    "{} does not answer: {fetch_error}. This is how it was at {}.",
                    self.name,
                    show::utc(&report.at)
                ),
            );
        }

        let failed_tasks: Vec<&TaskView> =
            report.tasks.iter().filter(|task| task.failed > 0).collect();
        let tasks_with_errors = report.tasks.iter().filter(|task| task.last_error.is_some());
        let error_task_names: Vec<&str> =
            tasks_with_errors.map(|task| task.name.as_str()).collect();

        match failed_tasks.as_slice() {
            [] if error_task_names.is_empty() => (
                "ok",
                format!("No routine has failed since {} started.", self.name),
            ),
            [] => (
                "warn",
                format!(
                    "Background workers have reported errors since {} started: {}.",
                    self.name,
                    error_task_names.join(", ")
                ),
            ),
            [failed_task] => (
                "warn",
                format!(
                    "One kind of routine has failed since {} started: {}.",
                    self.name, failed_task.name
                ),
            ),
            several_failed_tasks => (
                "warn",
                format!(
                    "{} kinds of routines have failed since {} started.",
                    several_failed_tasks.len(),
                    self.name
                ),
            ),
        }
    }

    /// Returns the metrics and the log of the machine's last minutes, if the machine does not
    /// respond.
    fn last_minutes(&self) -> Option<LastMinutes> {
        if self.fetch_error.is_some() {
            self.black_box_records
                .last_minutes
                .as_ref()
                .map(last::build_last_minutes)
        } else {
            None
        }
    }

    fn running_task_count(&self) -> u64 {
        self.report
            .iter()
            .flat_map(|report| &report.tasks)
            .map(|task| task.running)
            .sum()
    }

    /// Returns either the permanent tasks or the short-lived tasks. A permanent task runs as long
    /// as the node does.
    fn tasks(&self, is_permanent: bool) -> Vec<&TaskView> {
        let all_tasks = self.report.iter().flat_map(|report| &report.tasks);
        all_tasks
            .filter(|task| matches!(task.kind, Kind::Kept | Kind::Vital) == is_permanent)
            .collect()
    }
}

fn cached_view(node: &Node, id: NodeId) -> RuntimeView {
    let (report, fetch_error) = node.introspection.cached_report(id);
    RuntimeView {
        id: id.0,
        name: machine_name(node, id),
        report,
        fetch_error,
        black_box_records: Arc::default(),
    }
}

fn machine_name(node: &Node, id: NodeId) -> String {
    node.control
        .state()
        .members
        .get(&id)
        .map_or_else(|| id.to_string(), |member| member.name.clone())
}

/// Requests a machine's report and waits for it, so that the page is complete without JavaScript.
async fn fetch_view(node: &Node, id: NodeId) -> Result<RuntimeView, Refused> {
    if !node.control.state().members.contains_key(&id) {
        return Err(Problem::from(NodeError::not_found("node", id)).into());
    }

    let response = node.introspection.report_of(id).await;
    node.introspection.cache_report(id, &response);
    Ok(cached_view(node, id))
}

pub async fn show_runtime(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let query = Query::parse(&uri, &["node"])?;
    let id = query
        .number("node")?
        .map_or(node.cluster.identity.node, NodeId);
    let view = fetch_view(&node, id).await?;
    let page = Page::live(&node, &context, Section::Machines, "Runtime");

    let state = node.control.state();
    let members = state
        .members
        .iter()
        .filter(|(_, member)| member.state != MemberState::Removed);
    let machines = members
        .map(|(id, member)| (id.0, member.name.clone()))
        .collect();

    page::render(&RuntimePage {
        page,
        view,
        machines,
    })
}

pub async fn show_details(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let id_text = MEMBER_PARAM.extract(&uri)?;
    let not_found = || Problem::from(NodeError::not_found("node", &id_text));
    let id = id_text
        .parse()
        .map(NodeId)
        .map_err(|_parse_error| not_found())?;

    let mut view = fetch_view(&node, id).await?;
    node.last_minutes
        .refresh_records(id, view.fetch_error)
        .await;
    view.black_box_records = node.last_minutes.cached_records(id);

    let title = format!("Details of {}", view.name);
    let page = Page::live(&node, &context, Section::Machines, &title);
    page::render(&DetailsPage { page, view })
}

/// Formats a size that the kernel may not have reported.
pub fn format_bytes(bytes: &Option<u64>) -> String {
    bytes.map_or_else(|| "not known".to_owned(), units::size)
}

/// Formats CPU time.
pub fn format_cpu_time(cpu_time_ms: &u64) -> String {
    if *cpu_time_ms < 10_000 {
        format!("{cpu_time_ms}\u{a0}ms")
    } else {
        units::duration(cpu_time_ms / 1000)
    }
}
