//! `/standby`: shows this site's role in a pair of primary and standby, and has the forms that pair
//! two clusters and change their roles.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use ringfort_features::site::view::Invited;
use ringfort_features::standby::view::{InviteRequest, LinkRequest, SiteRole, StandbyView};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::secret::Secret;

pub const PATH: &str = "/standby";
const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    (
        "link",
        "This cluster is the standby now. Its machines restart, and it takes the primary's users.",
    ),
    ("switch", "This site is the primary now. No write was lost."),
    ("promote", "This site is the primary now."),
    ("continue", "This site serves again."),
    (
        "rejoin",
        "This site saves its unsent writes, and then follows the primary.",
    ),
    ("drop", "The unsent writes are deleted."),
    ("remove", "This cluster has no standby and no open invite."),
];

#[derive(Template)]
#[template(path = "standby.html")]
struct StandbyPage {
    page: Page,
    success_message: &'static str,
    pair: StandbyView,
    is_admin: bool,
    /// The invite that the current HTTP request created.
    created_invite: Option<Invited>,
}

impl StandbyPage {
    async fn load(node: &Node, context: &RequestContext) -> Self {
        Self {
            page: Page::live(node, context, Section::Machines, "Standby"),
            success_message: "",
            pair: node.standby.view().await,
            is_admin: context.caller.may(Need::Admin),
            created_invite: None,
        }
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    page::render(&StandbyPage {
        success_message: page::success_message(&uri, SUCCESS_MESSAGES)?,
        ..StandbyPage::load(&node, &context).await
    })
}

pub async fn create_invite(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let request = InviteRequest {
        addresses: form.list("addresses"),
    };
    let created_invite = node.standby.create_invite(&context.caller, request).await?;

    page::render(&StandbyPage {
        created_invite: Some(created_invite),
        ..StandbyPage::load(&node, &context).await
    })
}

pub async fn link(State(node): State<Node>, context: RequestContext, form: Form) -> HandlerResult {
    let request = LinkRequest {
        invite: Secret::new(form.text("invite").to_owned()),
        addresses: form.list("own_addresses"),
    };
    Box::pin(node.standby.link(&context.caller, request)).await?;
    Ok(page::redirect_with_success(PATH, "link"))
}

pub async fn switch(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.standby.switch(&context.caller).await?;
    Ok(page::redirect_with_success(PATH, "switch"))
}

pub async fn promote(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    Box::pin(node.standby.promote(&context.caller, form.has("force"))).await?;
    Ok(page::redirect_with_success(PATH, "promote"))
}

pub async fn continue_as_primary(
    State(node): State<Node>,
    context: RequestContext,
) -> HandlerResult {
    Box::pin(node.standby.continue_as_primary(&context.caller)).await?;
    Ok(page::redirect_with_success(PATH, "continue"))
}

pub async fn rejoin(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.standby.begin_rejoin(&context.caller).await?;
    Ok(page::redirect_with_success(PATH, "rejoin"))
}

pub async fn drop_unsent(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    Box::pin(node.standby.drop_unsent(&context.caller)).await?;
    Ok(page::redirect_with_success(PATH, "drop"))
}

pub async fn remove(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.standby.remove(&context.caller).await?;
    Ok(page::redirect_with_success(PATH, "remove"))
}
