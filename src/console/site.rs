//! `/site`: the link to a second site, with the forms that make, compare and remove it.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form;
use crate::form::Form;
use crate::page::{self, Answer, Page, Section, Visit};
use ringfort_features::site::view::LinkState;
use ringfort_features::site::view::{
    Comparison, InviteRequest, Invited, LinkRequest, LinkView, SiteView,
};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::secret::Secret;
use ringfort_proto::site::{Direction, invite};

pub const PATH: &str = "/site";
const DONE: &[(&str, &str)] = &[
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
    done: &'static str,
    site: SiteView,
    may_compare: bool,
    may_operate: bool,
    may_define: bool,
    invited: Option<Invited>,
    comparison: Option<Comparison>,
}

impl SitePage {
    async fn of(node: &Node, visit: &Visit) -> Self {
        let page = Page::live(node, visit, Section::Machines, "Second site");
        let site = node.site.view().await;
        let may = |need| visit.caller.may(need);
        Self {
            page,
            done: "",
            site,
            may_compare: may(Need::ReadData),
            may_operate: may(Need::Operate),
            may_define: may(Need::Operate) && may(Need::Data),
            invited: None,
            comparison: None,
        }
    }
}

/// Splits the value of a field at commas and white space.
fn list_field(form: &Form, field: &str) -> Vec<String> {
    form.text(field)
        .replace(',', " ")
        .split_whitespace()
        .map(str::to_owned)
        .collect()
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    page::render(&SitePage {
        done: page::done(&uri, DONE)?,
        ..SitePage::of(&node, &visit).await
    })
}

pub async fn invite(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let buckets = list_field(&form, "buckets");
    let addresses = list_field(&form, "addresses");
    let request = InviteRequest {
        buckets,
        addresses,
        direction: Direction::named(form.text("direction")),
        ..Default::default()
    };

    let invited = node
        .site
        .invite(&visit.caller, request, &node.authority.now())
        .await?;

    page::render(&SitePage {
        invited: Some(invited),
        ..SitePage::of(&node, &visit).await
    })
}

pub async fn link(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let invalid_line = || form::invalid("line", "paste the whole line of the invite");
    let (buckets, direction, code) =
        invite::split_line(form.text("line")).ok_or_else(invalid_line)?;
    let invite = Secret::new(code.to_owned());
    let request = LinkRequest {
        invite,
        buckets,
        direction,
        addresses: list_field(&form, "via"),
        merge: form.given("merge").is_some(),
    };

    node.site.link(&visit.caller, request).await?;
    Ok(page::see_done(PATH, "link"))
}

pub async fn compare(State(node): State<Node>, visit: Visit) -> Answer {
    let comparison = node.site.compare(&visit.caller).await?;
    page::render(&SitePage {
        comparison: Some(comparison),
        ..SitePage::of(&node, &visit).await
    })
}

pub async fn copy(State(node): State<Node>, visit: Visit) -> Answer {
    node.site.copy(&visit.caller).await?;
    Ok(page::see_done(PATH, "copy"))
}

pub async fn remove(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    node.site
        .remove(&visit.caller, form.given("accept_loss").is_some())
        .await?;
    Ok(page::see_done(PATH, "remove"))
}

/// Returns the icon and the label for the state of a link.
fn state(link: &LinkView) -> (&'static str, &'static str) {
    match link.state {
        LinkState::Failing => ("bad", "The link fails"),
        LinkState::Connecting => ("clock", "Connecting"),
        LinkState::Copying => ("play", "Copying the buckets"),
        LinkState::Sending => ("play", "Changes are on their way"),
        LinkState::Idle | LinkState::Newer(_) => ("ok", "No change waits"),
    }
}

fn direction(direction: &Direction) -> &'static str {
    match direction {
        Direction::Both => "Both ways",
        Direction::Send => "This site only sends",
        Direction::Receive => "This site only receives",
    }
}
