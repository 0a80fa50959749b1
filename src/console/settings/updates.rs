//! `/settings/updates`: shows the release of each machine, accepts a new release, and controls its
//! rollout.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::upload::Upload;
use crate::{page, show};
use ringfort_admin::update::Order;
use ringfort_admin::update::view::{MachineState, RolloutState};
use ringfort_admin::update::view::{MachineView, UpdateView};
use ringfort_http::problem::Problem;
use ringfort_hub::view::Pending;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::level::Level;
use ringfort_runtime::vendor::Channel;

/// The path of the page, and the action that uploads a release.
pub const PATH: &str = "/settings/updates";
/// The action of the buttons that control an update.
pub const ORDER: &str = "/settings/updates/order";

const DONE: &[(&str, &str)] = &[
    ("newest", "The vendor has no newer release."),
    ("raised", "The cluster has the newest format level."),
];

#[derive(Template)]
#[template(path = "settings/updates.html")]
struct UpdatesPage {
    page: Page,
    view: UpdateView,
    steps_by_hand: Vec<String>,
    may_update: bool,
    done: &'static str,
    pending: Pending,
}

/// Returns the manual steps that are needed to update the installed program too.
async fn steps_by_hand(node: &Node) -> Vec<String> {
    let mut alarms = node.alarms.list();
    alarms.retain(|alarm| alarm.code == Code::ProgramOutdated);
    node.alarms
        .with_causes(alarms)
        .await
        .iter()
        .map(|alarm| show::sentence(&alarm.text))
        .collect()
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    page::render(&UpdatesPage {
        page: Page::live(&node, &visit, Section::Settings, "Updates"),
        view: node.updates.view(),
        steps_by_hand: steps_by_hand(&node).await,
        may_update: visit.caller.may(Need::Admin),
        done: page::done(&uri, DONE)?,
        pending: node.hub.pending(),
    })
}

/// `POST /settings/updates`: uploads a release. The update does not start until somebody has
/// confirmed its preview.
pub async fn upload(State(node): State<Node>, visit: Visit, upload: Upload) -> Answer {
    node.updates
        .offer_release(&visit.caller, upload.file(), true)
        .await?;
    Ok(page::see_other(PATH))
}

pub async fn order(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let name = form.text("order");
    if name == "fetch" {
        let found = node
            .updates
            .fetch_release(&visit.caller, Channel::Stable, true)
            .await?;
        let url = match found {
            Some(_) => PATH,
            None => "/settings/updates?done=newest",
        };
        return Ok(page::see_other(url));
    }

    let unknown_order =
        || Problem::bad_parameter("`order` is not a word of this page; nothing was changed");
    node.hub
        .order_update(&visit.caller, Order::named(name).ok_or_else(unknown_order)?)
        .await?;

    let url = if name == "raise" {
        "/settings/updates?done=raised"
    } else {
        PATH
    };
    Ok(page::see_other(url))
}

/// Returns the icon and the label for a machine's progress in an update.
fn describe_progress(machine: &MachineView) -> (&'static str, &'static str) {
    match machine.state {
        MachineState::Ready => ("clock", "Has the release, waits for its turn"),
        MachineState::Restarting => ("clock", "Restarting, or being tested"),
        MachineState::Updated => ("ok", "Updated"),
        MachineState::Failed => ("bad", "Went back to the old release"),
        MachineState::Preparing | MachineState::Newer(_) => {
            ("clock", "Does not have the release yet")
        }
    }
}

fn has_result(machine: &MachineView) -> bool {
    matches!(machine.state, MachineState::Updated | MachineState::Failed)
}

/// Rounds seconds up to whole minutes, and to at least one.
fn minutes(seconds: &u64) -> u64 {
    seconds.div_ceil(60).max(1)
}

fn can_raise(view: &UpdateView) -> bool {
    view.level < Level::NEWEST.0
        && view
            .update
            .as_ref()
            .is_none_or(|update| update.state == RolloutState::Finished)
}
