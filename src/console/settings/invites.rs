//! `/settings/invites`: lists and removes open invites. An invite lets a machine join the cluster.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use ringfort_cluster::invites::InviteView;
use ringfort_http::path::Param;
use ringfort_node::Node;

const INVITE_PARAM: Param = Param::from_pattern("/settings/invites/{id}");

#[derive(Template)]
#[template(path = "settings/invites.html")]
struct InvitesPage {
    page: Page,
    invites: Vec<InviteView>,
    success_message: &'static str,
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let success_message = page::success_message(
        &uri,
        &[(
            "removed",
            "The invite is removed. No machine can join with it.",
        )],
    )?;
    let invites = node.join_service.invites().list().await?;
    page::render(&InvitesPage {
        page: Page::new(&node, &context, Section::Machines, "Invites"),
        invites,
        success_message,
    })
}

pub async fn remove(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    node.join_service
        .invites()
        .remove(&context.caller, &INVITE_PARAM.extract(&uri)?)
        .await?;
    Ok(page::redirect_with_success("/settings/invites", "removed"))
}
