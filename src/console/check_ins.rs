//! `/support/check-ins`: the last check-in with the vendor, its offers, and the summary that the
//! site sends.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::settings::updates;
use crate::{app, page, show};
use ringfort_http::problem::Problem;
use ringfort_hub::offers::{OfferAction, TakenOffer};
use ringfort_hub::view::HubView;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::hub::{Consent, OfferKind, RequestStatus};

pub const PATH: &str = "/support/check-ins";
pub const OFFER: &str = "/support/check-ins/offer";

#[derive(Template)]
#[template(path = "bundle/check_ins.html")]
struct CheckIns {
    page: Page,
    hub: HubView,
    summary: String,
    done: &'static str,
}

impl CheckIns {
    async fn new(node: &Node, visit: &Visit) -> Self {
        let (hub, summary) = tokio::join!(node.hub.view(), node.hub.summary());
        Self {
            page: Page::new(node, visit, Section::Diagnostics, "Check-ins"),
            hub,
            summary: serde_json::to_string_pretty(&summary)
                .unwrap_or_else(|error| error.to_string()),
            done: "",
        }
    }

    fn consent(&self) -> &'static str {
        match self.hub.consent {
            Consent::Ask => "An admin decides each one",
            Consent::Always => "Sent without a decision, up to four a day",
            Consent::Never => "Always declined",
        }
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(&uri, &[("checked-in", "The site has checked in.")])?;
    page::render(&CheckIns {
        done,
        ..CheckIns::new(&node, &visit).await
    })
}

pub async fn check_in(State(node): State<Node>) -> Answer {
    Box::pin(node.hub.check_in_now()).await?;
    Ok(page::see_done(PATH, "checked-in"))
}

/// Checks an offer, and leads to the same confirmation page as an uploaded file does.
pub async fn check_offer(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let unknown = || Problem::bad_parameter("`kind` is `release` or `app`; nothing was changed");
    let kind = OfferKind::named(form.text("kind")).ok_or_else(unknown)?;

    match Box::pin(node.hub.take_offer(
        &visit.caller,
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
        } => app::show_offered_plan(&node, &visit, plan, sha256),
        TakenOffer { plan: None, .. } => Ok(page::see_other(updates::PATH)),
    }
}
