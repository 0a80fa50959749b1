//! `/support`: creates support bundles (archives of diagnostic data) and sends them to the software
//! vendor, who has no access to the cluster. The vendor can also request a bundle through its
//! *hub*, a separate Ringfort cluster that the vendor operates.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_diagnostics::support::Destination;

use crate::form::Form;
use crate::page;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use ringfort_diagnostics::bundle::history::BundleStep;
use ringfort_diagnostics::bundle::{BundleOptions, BundleView};
use ringfort_hub::view::RequestView;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

/// The path of the page. A POST to it creates a bundle.
pub const PATH: &str = "/support";

/// The path to which a form posts to send a bundle to the vendor.
pub const SEND_PATH: &str = "/support/send";

/// The path to which a form posts to accept or decline the hub's request for a bundle.
pub const ANSWER_REQUEST_PATH: &str = "/support/decide";

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    (
        "sent",
        "The file is on its way. The table at the end says to whom.",
    ),
    ("declined", "The request is declined. No file was sent."),
];

#[derive(Template)]
#[template(path = "bundle/support.html")]
struct SupportPage {
    page: Page,
    bundles: Vec<BundleView>,
    history: Vec<BundleStep>,
    /// The hub's request for a bundle, if one is still unanswered.
    hub_request: Option<RequestView>,
    hub_address: String,
    may_send: bool,
    /// Where bundles are sent, or `None` if no destination is configured.
    destination: Option<Destination>,
    /// The current problem with outgoing mail, or empty if there is none.
    mail_problem: String,
    success_message: &'static str,
}

async fn load_page(node: &Node, context: &RequestContext) -> SupportPage {
    let (history, hub_view) = tokio::join!(node.bundles.history(), node.vendor_hub.view());
    let page = Page::live(node, context, Section::Diagnostics, "Support");
    let mail_problem = node.mail_outbox.current_problem().unwrap_or_default();
    let may_send = context.caller.may(Need::Operate);
    let bundles = node
        .bundles
        .list()
        .iter()
        .map(|bundle| bundle.view_for(&context.caller))
        .collect();

    SupportPage {
        page,
        bundles,
        history,
        hub_request: hub_view.open_request().cloned(),
        hub_address: hub_view.address.unwrap_or_default(),
        may_send,
        destination: node.mailer.bundle_destination(),
        mail_problem,
        success_message: "",
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let success_message = page::success_message(&uri, SUCCESS_MESSAGES)?;
    let support_page = load_page(&node, &context).await;

    // Hide the success message while outgoing mail is failing. It could wrongly suggest that a
    // bundle was delivered.
    page::render(&SupportPage {
        success_message: if support_page.mail_problem.is_empty() {
            success_message
        } else {
            ""
        },
        ..support_page
    })
}

/// `POST /support`: creates a bundle.
pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let is_ticked = |name: &str| !form.text(name).is_empty();
    let options = BundleOptions {
        small: is_ticked("small"),
        hide_names: is_ticked("hide_names"),
    };

    node.bundles.create(&context.caller, options).await?;
    Ok(page::see_other(PATH))
}

pub async fn send(State(node): State<Node>, context: RequestContext, form: Form) -> HandlerResult {
    node.mailer
        .send_bundle(&context.caller, form.text("id"), None)
        .await?;
    Ok(page::redirect_with_success(PATH, "sent"))
}

/// `POST /support/decide`: answers the hub's request with the selected bundle, or declines the
/// request if the form has no bundle id.
pub async fn answer_request(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let request_id = form.text("request");
    let Some(bundle_id) = form.non_empty("id") else {
        node.vendor_hub
            .decline_request(&context.caller, request_id)
            .await?;
        return Ok(page::redirect_with_success(PATH, "declined"));
    };

    node.vendor_hub
        .send_bundle(&context.caller, request_id, bundle_id)
        .await?;
    Ok(page::redirect_with_success(PATH, "sent"))
}
