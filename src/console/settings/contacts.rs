//! `/settings/contacts`: every address that the cluster may contact.

use askama::Template;
use axum::extract::State;

use crate::page::{self, Answer, Page, Section, Visit};
use ringfort_diagnostics::contacts::ContactList;
use ringfort_node::Node;

#[derive(Template)]
#[template(path = "settings/contacts.html")]
struct ContactsPage {
    page: Page,
    list: ContactList,
}

pub async fn show(State(node): State<Node>, visit: Visit) -> Answer {
    let list = node.contacts.of_all().await;
    page::render(&ContactsPage {
        page: Page::new(&node, &visit, Section::Settings, "Outgoing"),
        list,
    })
}
