//! Three monitoring pages: `/requests` (slow requests and the busiest keys), `/refused` (refused
//! requests) and `/availability` (outages).

use askama::Template;
use axum::extract::State;

use crate::page;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::show::Prose;
use ringfort_admin::access::refusals::table::RefusalsView;
use ringfort_base::units;
use ringfort_diagnostics::history::availability::AvailabilityView;
use ringfort_diagnostics::history::trends::load::LoadView;
use ringfort_node::Node;

#[derive(Template)]
#[template(path = "monitoring/refused.html")]
struct RefusalsPage {
    page: Page,
    view: RefusalsView,
}

#[derive(Template)]
#[template(path = "monitoring/availability.html")]
struct AvailabilityPage {
    page: Page,
    view: AvailabilityView,
}

#[derive(Template)]
#[template(path = "monitoring/requests.html")]
struct RequestsPage {
    page: Page,
    view: LoadView,
}

pub async fn show_requests(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let view = node.trends.cluster_load(&context.caller).await;
    page::render(&RequestsPage {
        page: Page::new(&node, &context, Section::Diagnostics, "Slow and busy"),
        view,
    })
}

pub async fn show_refusals(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    page::render(&RefusalsPage {
        page: Page::new(&node, &context, Section::Diagnostics, "Refused requests"),
        view: node.refusals.cluster_refusals().await,
    })
}

pub async fn show_availability(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    page::render(&AvailabilityPage {
        page: Page::new(&node, &context, Section::Diagnostics, "Availability"),
        view: node.availability.view().await,
    })
}
