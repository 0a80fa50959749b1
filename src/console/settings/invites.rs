//! `/settings/invites`: lists and removes the invites that can still add a machine.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page;
use crate::page::{Answer, Page, Section, Visit};
use ringfort_cluster::invites::InviteView;
use ringfort_http::path::Param;
use ringfort_node::Node;

const INVITE_PARAM: Param = Param::from_pattern("/settings/invites/{id}");

#[derive(Template)]
#[template(path = "settings/invites.html")]
struct InviteList {
    page: Page,
    invites: Vec<InviteView>,
    done: &'static str,
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(
        &uri,
        &[(
            "removed",
            "The invite is removed. No machine can join with it.",
        )],
    )?;
    let invites = node.joins.invites().list().await?;
    page::render(&InviteList {
        page: Page::new(&node, &visit, Section::Machines, "Invites"),
        invites,
        done,
    })
}

pub async fn remove(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    node.joins
        .invites()
        .remove(&visit.caller, &INVITE_PARAM.extract(&uri)?)
        .await?;
    Ok(page::see_done("/settings/invites", "removed"))
}
