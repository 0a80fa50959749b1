//! `/settings/contacts`: lists every address to which the cluster may open a connection.

use askama::Template;
use axum::extract::State;

use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use ringfort_diagnostics::contacts::ContactList;
use ringfort_node::Node;

#[derive(Template)]
#[template(path = "settings/contacts.html")]
struct ContactsPage {
    page: Page,
    contact_list: ContactList,
}

pub async fn show(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let contact_list = node.outbound_addresses.collect_from_all_nodes().await;
    page::render(&ContactsPage {
        page: Page::new(&node, &context, Section::Settings, "Outgoing"),
        contact_list,
    })
}
