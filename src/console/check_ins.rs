//! `/support/check-ins`: a check-in is this cluster's periodic status report to the hub (the
//! vendor's server). The page shows the last check-in, the summary that a check-in sends, and the
//! upgrades that the hub offers.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::settings::updates;
use crate::{app, page, show};
use ringfort_http::problem::Problem;
use ringfort_hub::offers::{OfferAction, TakenOffer};
use ringfort_hub::view::HubView;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::hub::{Consent, OfferKind, RequestStatus};

pub const PATH: &str = "/support/check-ins";
pub const OFFER_PATH: &str = "/support/check-ins/offer";

#[derive(Template)]
#[template(path = "bundle/check_ins.html")]
struct CheckInsPage {
    page: Page,
    hub: HubView,
    /// The summary that a check-in sends, as indented JSON.
    summary_json: String,
    success_message: &'static str,
}

impl CheckInsPage {
    async fn new(node: &Node, context: &RequestContext) -> Self {
        let (hub, summary) = tokio::join!(node.vendor_hub.view(), node.vendor_hub.summary());
        Self {
            page: Page::new(node, context, Section::Diagnostics, "Check-ins"),
            hub,
            summary_json: serde_json::to_string_pretty(&summary)
                .unwrap_or_else(|error| error.to_string()),
            success_message: "",
        }
    }

    /// Describes what happens when the hub requests a diagnostics bundle.
    fn describe_consent(&self) -> &'static str {
        match self.hub.consent {
            Consent::Ask => "An admin decides each one",
            Consent::Always => "Sent without a decision, up to four a day",
            Consent::Never => "Always declined",
        }
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let success_message =
        page::success_message(&uri, &[("checked-in", "The site has checked in.")])?;
    page::render(&CheckInsPage {
        success_message,
        ..CheckInsPage::new(&node, &context).await
    })
}

pub async fn check_in(State(node): State<Node>) -> HandlerResult {
    Box::pin(node.vendor_hub.check_in_now()).await?;
    Ok(page::redirect_with_success(PATH, "checked-in"))
}

/// Verifies a release or app package that the hub offers, without installing it. Then shows the
/// confirmation page, as for an uploaded package.
pub async fn check_offer(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let unknown_kind_error =
        || Problem::bad_parameter("`kind` is `release` or `app`; nothing was changed");
    let kind = OfferKind::from_name(form.text("kind")).ok_or_else(unknown_kind_error)?;

    match Box::pin(node.vendor_hub.check_or_install_offer(
        &context.caller,
        kind,
        OfferAction::Check,
        (Some(form.text("version")), None),
    ))
    .await?
    {
        TakenOffer {
            plan: Some(plan),
            sha256,
            ..
        } => app::show_offered_plan(&node, &context, plan, sha256),
        TakenOffer { plan: None, .. } => Ok(page::see_other(updates::PATH)),
    }
}
