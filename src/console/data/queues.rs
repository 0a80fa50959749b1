//! `/queues`: all queues, with the counts of their jobs.

use askama::Template;
use axum::extract::State;

use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page, show};
use ringfort_base::units;
use ringfort_features::queues::view::QueueList;
use ringfort_node::Node;

pub const PATH: &str = "/queues";

#[derive(Template)]
#[template(path = "data/queues.html")]
struct Queues {
    page: Page,
    list: QueueList,
}

pub async fn show(State(node): State<Node>, visit: Visit) -> Answer {
    let list = node.queues.views(|_| true).await;
    page::render(&Queues { page: Page::new(&node, &visit, Section::Jobs, "Queues"), list })
}
