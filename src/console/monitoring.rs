//! `/refused` and `/availability`: how the cluster serves its users.

use askama::Template;
use axum::extract::State;

use crate::page;
use crate::page::{Answer, Page, Section, Visit};
use ringfort_admin::access::refusals::table::RefusalsView;
use ringfort_diagnostics::availability::AvailabilityView;
use ringfort_node::Node;

#[derive(Template)]
#[template(path = "monitoring/refused.html")]
struct Refusals {
    page: Page,
    view: RefusalsView,
}

#[derive(Template)]
#[template(path = "monitoring/availability.html")]
struct Availability {
    page: Page,
    view: AvailabilityView,
}

pub async fn refused(State(node): State<Node>, visit: Visit) -> Answer {
    page::render(&Refusals {
        page: Page::new(&node, &visit, Section::Activity, "Refused requests"),
        view: node.refusals.view().await,
    })
}

pub async fn availability(State(node): State<Node>, visit: Visit) -> Answer {
    page::render(&Availability {
        page: Page::new(&node, &visit, Section::Activity, "Availability"),
        view: node.availability.view().await,
    })
}
