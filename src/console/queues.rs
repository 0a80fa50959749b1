//! `/queues`: the job counts of all queues. Each queue is stored in a bucket; `data::queue` shows
//! its details on that bucket's page.

use askama::Template;
use axum::extract::State;

use crate::page;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use ringfort_features::queues::check_access;
use ringfort_features::queues::view::QueueList;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

#[derive(Template)]
#[template(path = "queues.html")]
struct QueuesPage {
    page: Page,
    list: QueueList,
    may_read_data: bool,
}

pub async fn list(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let list = node
        .queues
        .list_queues(|queue_name| {
            check_access(&context.caller, Need::Observe, queue_name, None).is_ok()
        })
        .await;
    let page = Page::live(&node, &context, Section::App, "Queues");
    page::render(&QueuesPage {
        page,
        list,
        may_read_data: context.caller.may(Need::ReadData),
    })
}
