//! `/site`: shows the link that replicates selected buckets between this cluster and a remote
//! cluster. Each of the two clusters is a site. One site creates an invite, and the other uses that
//! invite to create the link. The page also has forms to remove the link, to resend all keys, and
//! to compare the data of the two sites.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form;
use crate::form::Form;
use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use ringfort_features::site::view::LinkState;
use ringfort_features::site::view::{
    Comparison, InviteRequest, Invited, LinkRequest, LinkView, SiteView,
};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::secret::Secret;
use ringfort_proto::site::{Direction, invite};

pub const PATH: &str = "/site";
const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    (
        "link",
        "The sites are linked, and the first copy starts now.",
    ),
    (
        "copy",
        "All keys of the linked buckets are being sent again.",
    ),
    (
        "remove",
        "The link and any invite are removed here. If the other site has the link, remove it there too.",
    ),
];

#[derive(Template)]
#[template(path = "site/page.html")]
struct SitePage {
    page: Page,
    success_message: &'static str,
    site: SiteView,
    may_compare: bool,
    may_operate: bool,
    /// Whether the caller may create an invite or a link.
    may_create_link: bool,
    /// The invite that the current HTTP request created.
    created_invite: Option<Invited>,
    /// The result of comparing the two sites' data, if the current HTTP request ran a comparison.
    comparison: Option<Comparison>,
}

impl SitePage {
    async fn load(node: &Node, context: &RequestContext) -> Self {
        let page = Page::live(node, context, Section::Machines, "Second site");
        let site = node.second_site.view().await;
        let caller_may = |permission| context.caller.may(permission);
        Self {
            page,
            success_message: "",
            site,
            may_compare: caller_may(Need::ReadData),
            may_operate: caller_may(Need::Operate),
            may_create_link: caller_may(Need::Operate) && caller_may(Need::Data),
            created_invite: None,
            comparison: None,
        }
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    page::render(&SitePage {
        success_message: page::success_message(&uri, SUCCESS_MESSAGES)?,
        ..SitePage::load(&node, &context).await
    })
}

pub async fn create_invite(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let buckets = form.list("buckets");
    let addresses = form.list("addresses");
    let request = InviteRequest {
        buckets,
        addresses,
        direction: Direction::from_name(form.text("direction")),
        ..Default::default()
    };

    let created_invite = node
        .second_site
        .create_invite(&context.caller, request, &node.authority.get())
        .await?;

    page::render(&SitePage {
        created_invite: Some(created_invite),
        ..SitePage::load(&node, &context).await
    })
}

pub async fn create_link(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let invalid_command_error = || form::field_error("line", "paste the whole line of the invite");
    let (buckets, direction, code) =
        invite::split_link_command(form.text("line")).ok_or_else(invalid_command_error)?;
    let invite_code = Secret::new(code.to_owned());
    let request = LinkRequest {
        invite: invite_code,
        buckets,
        direction,
        addresses: form.list("via"),
        allow_merge: form.non_empty("merge").is_some(),
    };

    node.second_site
        .create_link(&context.caller, request)
        .await?;
    Ok(page::redirect_with_success(PATH, "link"))
}

pub async fn compare(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let comparison = node.second_site.compare(&context.caller).await?;
    page::render(&SitePage {
        comparison: Some(comparison),
        ..SitePage::load(&node, &context).await
    })
}

pub async fn resend_all_keys(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.second_site.resend_all_keys(&context.caller).await?;
    Ok(page::redirect_with_success(PATH, "copy"))
}

pub async fn remove(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    node.second_site
        .remove_link(&context.caller, form.non_empty("accept_loss").is_some())
        .await?;
    Ok(page::redirect_with_success(PATH, "remove"))
}

/// Returns the icon and the label for the state of a link.
fn state_icon_and_label(link: &LinkView) -> (&'static str, &'static str) {
    match link.state {
        LinkState::Failing => ("bad", "The link fails"),
        LinkState::Connecting => ("clock", "Connecting"),
        LinkState::Copying => ("play", "Copying the buckets"),
        LinkState::Sending => ("play", "Changes are on their way"),
        LinkState::Idle | LinkState::Newer(_) => ("ok", "No change waits"),
    }
}

fn direction_label(direction: &Direction) -> &'static str {
    match direction {
        Direction::Both => "Both ways",
        Direction::Send => "This site only sends",
        Direction::Receive => "This site only receives",
    }
}
