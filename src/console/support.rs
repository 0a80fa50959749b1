//! `/support`: creates support bundles and sends them to the vendor, who cannot reach the cluster.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_diagnostics::support::Destination;

use crate::form::Form;
use crate::page;
use crate::page::{Answer, Page, Section, Visit};
use ringfort_diagnostics::bundle::history::BundleStep;
use ringfort_diagnostics::bundle::{BundleOptions, BundleView};
use ringfort_hub::view::RequestView;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

/// The path of the page, and the action that creates a bundle.
pub const PATH: &str = "/support";

/// The action that sends a bundle to the vendor.
pub const SEND: &str = "/support/send";

/// The action that accepts or declines the hub's request for a bundle.
pub const DECIDE: &str = "/support/decide";

const DONE: &[(&str, &str)] = &[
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
    /// The hub's open request.
    request: Option<RequestView>,
    hub: String,
    may_send: bool,
    /// Where bundles are sent, or `None` if no destination is configured.
    destination: Option<Destination>,
    /// The current problem with outgoing mail, or empty if there is none.
    mail_problem: String,
    done: &'static str,
}

async fn load_page(node: &Node, visit: &Visit) -> SupportPage {
    let (history, hub) = tokio::join!(node.bundles.history(), node.hub.view());
    let page = Page::live(node, visit, Section::Diagnostics, "Support");
    let mail_problem = node.outbox.trouble().unwrap_or_default();
    let may_send = visit.caller.may(Need::Operate);
    let bundles = node
        .bundles
        .list()
        .iter()
        .map(|bundle| bundle.view_for(&visit.caller))
        .collect();

    SupportPage {
        page,
        bundles,
        history,
        request: hub.open_request().cloned(),
        hub: hub.address.unwrap_or_default(),
        may_send,
        destination: node.mailer.bundle_destination(),
        mail_problem,
        done: "",
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(&uri, DONE)?;
    let support = load_page(&node, &visit).await;

    // Do not report success while the mail with the bundle is stuck or refused.
    page::render(&SupportPage {
        done: if support.mail_problem.is_empty() {
            done
        } else {
            ""
        },
        ..support
    })
}

/// `POST /support`: creates a bundle.
pub async fn create(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let is_ticked = |name: &str| !form.text(name).is_empty();
    let options = BundleOptions {
        small: is_ticked("small"),
        hide_names: is_ticked("hide_names"),
    };

    node.bundles.make(&visit.caller, options).await?;
    Ok(page::see_other(PATH))
}

pub async fn send(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    node.mailer
        .send_bundle(&visit.caller, form.text("id"), None)
        .await?;
    Ok(page::see_done(PATH, "sent"))
}

/// `POST /support/decide`: sends the form's bundle for a request, or declines the request if it
/// names none.
pub async fn decide(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let request = form.text("request");
    let Some(bundle) = form.given("id") else {
        node.hub.decline(&visit.caller, request).await?;
        return Ok(page::see_done(PATH, "declined"));
    };

    node.hub.send(&visit.caller, request, bundle).await?;
    Ok(page::see_done(PATH, "sent"))
}
