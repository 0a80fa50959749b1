//! `/settings/updates`: upgrades Ringfort. The page shows which release each machine runs, accepts
//! the upload of a new release, and controls the rollout.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::upload::Upload;
use crate::{page, show};
use ringfort_admin::update::OperatorCommand;
use ringfort_admin::update::view::{MachineState, RolloutState};
use ringfort_admin::update::view::{MachineView, UpdateView};
use ringfort_http::problem::Problem;
use ringfort_hub::view::PendingDecisions;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::level::FormatLevel;
use ringfort_runtime::vendor::ReleaseChannel;

/// The path of the page. A POST to it uploads a release.
pub const PATH: &str = "/settings/updates";
/// The path to which the rollout control buttons post their command.
pub const COMMAND_PATH: &str = "/settings/updates/order";

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    ("newest", "The vendor has no newer release."),
    ("raised", "The cluster has the newest format level."),
];

#[derive(Template)]
#[template(path = "settings/updates.html")]
struct UpdatesPage {
    page: Page,
    view: UpdateView,
    manual_steps: Vec<String>,
    may_upgrade: bool,
    success_message: &'static str,
    /// The software vendor's requests and version offers that await an operator's decision.
    pending_vendor_decisions: PendingDecisions,
}

/// Returns the steps that an operator must perform on machines whose installed executable is
/// outdated.
async fn list_manual_steps(node: &Node) -> Vec<String> {
    let mut alarms = node.alarms.list();
    alarms.retain(|alarm| alarm.code == Code::ProgramOutdated);
    node.alarms
        .fetch_alarm_details(alarms)
        .await
        .iter()
        .map(|alarm| show::sentence(&alarm.text))
        .collect()
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    page::render(&UpdatesPage {
        page: Page::live(&node, &context, Section::Settings, "Updates"),
        view: node.upgrades.view(),
        manual_steps: list_manual_steps(&node).await,
        may_upgrade: context.caller.may(Need::Admin),
        success_message: page::success_message(&uri, SUCCESS_MESSAGES)?,
        pending_vendor_decisions: node.vendor_hub.pending_decisions(),
    })
}

/// `POST /settings/updates`: uploads a release. The upgrade starts only after an admin confirms it
/// on the page.
pub async fn upload(
    State(node): State<Node>,
    context: RequestContext,
    upload: Upload,
) -> HandlerResult {
    node.upgrades
        .upload_release(&context.caller, upload.stream_file(), true)
        .await?;
    Ok(page::see_other(PATH))
}

pub async fn run_command(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let command = form.text("order");
    if command == "fetch" {
        let fetched_release = node
            .upgrades
            .fetch_release(&context.caller, ReleaseChannel::Stable, true)
            .await?;
        let url = match fetched_release {
            Some(_) => PATH,
            None => "/settings/updates?done=newest",
        };
        return Ok(page::see_other(url));
    }

    let unknown_command_error =
        || Problem::bad_parameter("`order` is not a word of this page; nothing was changed");
    node.vendor_hub
        .run_update_command(
            &context.caller,
            OperatorCommand::from_name(command).ok_or_else(unknown_command_error)?,
        )
        .await?;

    let url = if command == "raise" {
        "/settings/updates?done=raised"
    } else {
        PATH
    };
    Ok(page::see_other(url))
}

/// Returns the icon and the label for a machine's progress in an upgrade.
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

/// Whether the machine's upgrade has ended, in success or in a rollback.
fn has_result(machine: &MachineView) -> bool {
    matches!(machine.state, MachineState::Updated | MachineState::Failed)
}

/// Rounds seconds up to whole minutes, and to at least one.
fn minutes_rounded_up(seconds: &u64) -> u64 {
    seconds.div_ceil(60).max(1)
}

/// Whether the cluster can switch to a newer format level (version of the storage and wire
/// formats).
fn can_raise_format_level(view: &UpdateView) -> bool {
    view.level < FormatLevel::NEWEST.0
        && view
            .update
            .as_ref()
            .is_none_or(|update| update.state == RolloutState::Finished)
}
