//! `/queues`: the job counts of all queues. A single queue is shown on its bucket's page, by
//! `data::queue`.

use askama::Template;
use axum::extract::State;

use crate::page;
use crate::page::{Answer, Page, Section, Visit};
use ringfort_features::queues::check_access;
use ringfort_features::queues::view::QueueList;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

#[derive(Template)]
#[template(path = "queues.html")]
struct QueuesPage {
    page: Page,
    list: QueueList,
    may_read: bool,
}

pub async fn list(State(node): State<Node>, visit: Visit) -> Answer {
    let list = node
        .queues
        .views(|name| check_access(&visit.caller, Need::Observe, name, None).is_ok())
        .await;
    let page = Page::live(&node, &visit, Section::App, "Queues");
    page::render(&QueuesPage {
        page,
        list,
        may_read: visit.caller.may(Need::ReadData),
    })
}
