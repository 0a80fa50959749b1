//! `/settings/updates`: which release runs where; a new one comes in here, and goes to all machines.

use askama::Template;
use axum::extract::{Request, State};
use axum::http::Uri;

use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::upload::Upload;
use crate::{form, page, show};
use ringfort_admin::update::Order;
use ringfort_admin::update::view::{MachineView, UpdateView};
use ringfort_base::limits::IMPORT_STALL_TIMEOUT;
use ringfort_http::body;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::format::Level;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::vendor::Channel;

/// The page, and where a file goes.
pub const PATH: &str = "/settings/updates";
/// Where its buttons lead.
pub const ORDER: &str = "/settings/updates/order";

const DONE: &[(&str, &str)] =
    &[("newest", "The vendor has no newer release."), ("raised", "The cluster has the newest format level.")];

#[derive(Template)]
#[template(path = "settings/updates.html")]
struct Updates {
    page: Page,
    view: UpdateView,
    steps_by_hand: Vec<String>,
    may_update: bool,
    done: &'static str,
    wrong: String,
}

/// What changes while somebody watches.
#[derive(Template)]
#[template(path = "settings/updates.html", block = "live")]
pub struct Live {
    view: UpdateView,
    steps_by_hand: Vec<String>,
    may_update: bool,
}

/// What a live view of it shows; with its buttons where whoever looks may press them.
pub async fn live(node: &Node, may_update: bool) -> Live {
    Live { view: node.updates.view(), steps_by_hand: steps_by_hand(node).await, may_update }
}

/// What an operator must do so that the update reaches an installed program.
async fn steps_by_hand(node: &Node) -> Vec<String> {
    let mut alarms = node.alarms.list();
    alarms.retain(|alarm| alarm.code == Code::ProgramOutdated);
    node.alarms.with_causes(alarms).await.iter().map(|alarm| show::sentence(&alarm.text)).collect()
}

async fn draw(node: &Node, visit: &Visit) -> Updates {
    let mut page = Page::new(node, visit, Section::Settings, "Updates");
    "/live?view=updates".clone_into(&mut page.live);
    let may_update = visit.caller.may(Need::Admin);
    Updates {
        page,
        view: node.updates.view(),
        steps_by_hand: steps_by_hand(node).await,
        may_update,
        done: "",
        wrong: String::new(),
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(&uri, DONE)?;
    page::render(&Updates { done, ..draw(&node, &visit).await })
}

/// `POST /settings/updates`: the release waits until somebody has seen what will happen.
pub async fn upload(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let mut upload = Upload::begin(&parts.headers, body::stream(body, IMPORT_STALL_TIMEOUT))?;
    upload.fields().await?;
    let offered = node.updates.offer_release(&visit.caller, upload.file(), true).await;
    answer(&node, &visit, offered.map(|_view| PATH)).await
}

pub async fn order(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let form = Form::read(&node, &parts.headers, body, form::SMALL_BYTES_MAX).await?;
    let name = form.text("order");
    if name == "fetch" {
        let found = node.updates.fetch_release(&visit.caller, Channel::Stable, true).await;
        return answer(&node, &visit, found.map(|found| found.map_or("/settings/updates?done=newest", |_view| PATH)))
            .await;
    }
    let wrong = || Problem::bad_request("bad_parameter", "`order` is not a word of this page; nothing was changed");
    let ordered = node.hub.order_update(&visit.caller, Order::named(name).ok_or_else(wrong)?).await;
    answer(&node, &visit, ordered.map(|_view| if name == "raise" { "/settings/updates?done=raised" } else { PATH }))
        .await
}

async fn answer(node: &Node, visit: &Visit, done: Result<&'static str, NodeError>) -> Answer {
    match done {
        Ok(url) => Ok(page::see_other(url)),
        Err(error) => {
            let wrong = show::sentence(&error.to_string());
            page::render_refused(&Problem::from(error), &Updates { wrong, ..draw(node, visit).await })
        }
    }
}

/// How far a machine is, for people.
fn words(machine: &MachineView) -> (&'static str, &'static str) {
    match machine.state.as_str() {
        "ready" => ("clock", "Has the release, waits for its turn"),
        "restarting" => ("clock", "Restarting, or being tested"),
        "updated" => ("ok", "Updated"),
        "failed" => ("bad", "Went back to the old release"),
        _ => ("clock", "Does not have the release yet"),
    }
}

/// About how long, in minutes.
fn minutes(seconds: &u64) -> u64 {
    seconds.div_ceil(60).max(1)
}

fn can_raise(view: &UpdateView) -> bool {
    view.level < Level::NEWEST.0 && view.update.as_ref().is_none_or(|update| update.state == "finished")
}
