//! `/requests`, `/refused` and `/availability`: how the cluster serves its users.

use askama::Template;
use axum::extract::State;

use crate::page;
use crate::page::{Answer, Page, Section, Visit};
use crate::show::Prose;
use ringfort_admin::access::refusals::table::RefusalsView;
use ringfort_base::units;
use ringfort_diagnostics::history::availability::AvailabilityView;
use ringfort_diagnostics::history::trends::load::LoadView;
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

#[derive(Template)]
#[template(path = "monitoring/requests.html")]
struct Requests {
    page: Page,
    view: LoadView,
}

pub async fn requests(State(node): State<Node>, visit: Visit) -> Answer {
    let view = node.trends.load(&visit.caller).await;
    page::render(&Requests {
        page: Page::new(&node, &visit, Section::Diagnostics, "Slow and busy"),
        view,
    })
}

pub async fn refused(State(node): State<Node>, visit: Visit) -> Answer {
    page::render(&Refusals {
        page: Page::new(&node, &visit, Section::Diagnostics, "Refused requests"),
        view: node.refusals.view().await,
    })
}

pub async fn availability(State(node): State<Node>, visit: Visit) -> Answer {
    page::render(&Availability {
        page: Page::new(&node, &visit, Section::Diagnostics, "Availability"),
        view: node.availability.view().await,
    })
}
