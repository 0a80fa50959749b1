//! `/application`: the app's versions and health, deployments, and its log. `/app/` belongs to the app itself.

use askama::Template;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};

use crate::form::Form;
use crate::page::{self, Answer, Page, Section, Visit};
use crate::show::{self, Prose};
use crate::upload::Upload;
use ringfort_apps::deploy::{ApplyOptions, Plan};
use ringfort_apps::log::{Cursor, LogView};
use ringfort_apps::package;
use ringfort_apps::servers::Address;
use ringfort_apps::view::AppStatus;
use ringfort_base::units;
use ringfort_features::files::UPLOAD_STALL_TIMEOUT;
use ringfort_http::body;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::app::PACKAGE_BYTES_MAX;
use ringfort_proto::control::secret::Secret;
use ringfort_runtime::error::NodeError;

pub mod objects;

pub const SERVER: &str = "/application/server";
pub const PAGE: &str = "/application";
pub const PLAN: &str = "/application/plan";
pub const LOG: &str = "/application/log";
const FORM_BYTES_MAX: usize = 32 << 10;
const LINES_SHOWN: usize = 300;

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    ("server", "The server is saved."),
    ("start", "The app is started."),
    ("rollback", "The app is rolled back."),
    ("remove", "The app is removed. Its data and set-up stay."),
];

#[derive(Template)]
#[template(path = "app/page.html")]
struct AppPage {
    page: Page,
    status: AppStatus,
    done: &'static str,
    wrong: String,
}

#[derive(Template)]
#[template(path = "app/plan.html")]
struct PlanPage {
    page: Page,
    plan: Plan,
    is_applied: bool,
}

#[derive(Template)]
#[template(path = "app/log.html")]
struct LogPage {
    page: Page,
    log: LogView,
}

fn prose(text: &str) -> Prose {
    Prose::of(&show::sentence(text))
}

async fn render(node: &Node, visit: &Visit, done: &'static str, problem: Option<Problem>) -> Answer {
    let status = node.app.status().await;
    let wrong = problem.as_ref().map(|problem| format!("Refused: {}.", problem.detail)).unwrap_or_default();
    page::render_or_refuse(
        problem.as_ref(),
        &AppPage { page: Page::new(node, visit, Section::Jobs, "App"), status, done, wrong },
    )
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    render(&node, &visit, page::done(&uri, SUCCESS_MESSAGES)?, None).await
}

pub async fn log(State(node): State<Node>, visit: Visit) -> Answer {
    let mut log = node.app.log(Cursor::new()).await;
    log.lines.reverse();
    log.lines.truncate(LINES_SHOWN);
    page::render(&LogPage { page: Page::new(&node, &visit, Section::Jobs, "Log of the app"), log })
}

pub async fn plan(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let mut form = Upload::begin(&headers, body::stream(body, UPLOAD_STALL_TIMEOUT))?;
    form.fields().await?;
    match async { node.deployments.plan(receive_package(form).await?.into()).await }.await {
        Ok(plan) => {
            page::render(&PlanPage { page: Page::new(&node, &visit, Section::Jobs, "Plan"), plan, is_applied: false })
        }
        Err(error) => render(&node, &visit, "", Some(error.into())).await,
    }
}

async fn receive_package(form: Upload) -> Result<Vec<u8>, NodeError> {
    let mut chunks = form.file();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.recv().await {
        bytes.extend_from_slice(&chunk.map_err(|error| NodeError::UploadBroken(error.to_string()))?);
        if bytes.len() > PACKAGE_BYTES_MAX {
            return Err(NodeError::Unsuitable(package::TOO_LARGE_MESSAGE.to_owned()));
        }
    }
    Ok(bytes)
}

pub async fn submit_action(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let form = Form::read(&node, &headers, body, FORM_BYTES_MAX).await?;
    match execute_action(&node, &visit, &form).await {
        // No redirect, because the result may show a sink's secret once.
        Ok(Some(plan)) => page::render(&PlanPage {
            page: Page::new(&node, &visit, Section::Jobs, "Deployment"),
            plan,
            is_applied: true,
        }),
        Ok(None) => Ok(page::see_other(&format!("{PAGE}?done={}", form.text("do")))),
        Err(error) => render(&node, &visit, "", Some(error.into())).await,
    }
}

async fn execute_action(node: &Node, visit: &Visit, form: &Form) -> Result<Option<Plan>, NodeError> {
    let deployments = &node.deployments;
    let stale = |_unreadable| NodeError::Unsuitable("load the page again; nothing was changed".to_owned());
    let revision = form.text("revision").parse().map(Some).map_err(stale);
    let is_confirmed = node.control.state().current_app().is_ok_and(|app| app.name == form.text("confirm").trim());

    match form.text("do") {
        "apply" => {
            let options = ApplyOptions { revision: revision?, rolls_back: form.text("no_rollback").is_empty() };
            deployments.apply(&visit.caller, deployments.planned_package(form.text("sha256"))?, options).await.map(Some)
        }
        "start" => deployments.start(&visit.caller).await.map(|_| None),
        "rollback" => deployments.roll_back(&visit.caller, revision?).await.map(|_| None),
        "remove" if is_confirmed => deployments.remove(&visit.caller).await.map(|()| None),
        _ => Err(NodeError::Unsuitable("type the app's name to remove it; nothing was changed".to_owned())),
    }
}

pub async fn set_server(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let form = Form::read(&node, &headers, body, FORM_BYTES_MAX).await?;
    let given = |name| Some(form.text(name).to_owned()).filter(|text| !text.is_empty());
    let address =
        Address { url: form.text("url").to_owned(), header: given("header"), secret: given("secret").map(Secret::new) };
    match node.app_servers.set(&visit.caller, form.text("name"), (form.text("do") != "remove").then_some(address)).await
    {
        Ok(()) => Ok(page::see_other(&format!("{PAGE}?done=server"))),
        Err(error) => render(&node, &visit, "", Some(error.into())).await,
    }
}
