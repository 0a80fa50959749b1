//! `/settings/contacts`: every address that the cluster may contact.

use askama::Template;
use axum::extract::State;

use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use ringfort_diagnostics::contacts::ContactList;
use ringfort_node::Node;

#[derive(Template)]
#[template(path = "settings/contacts.html")]
struct ContactsPage {
    page: Page,
    list: ContactList,
}

pub async fn show(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let list = node.contacted_addresses.collect_from_all_nodes().await;
    page::render(&ContactsPage {
        page: Page::new(&node, &context, Section::Settings, "Outgoing"),
        list,
    })
}
