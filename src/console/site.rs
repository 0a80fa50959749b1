//! `/site`: the link to a second site, with the forms that make, compare and remove it.

use askama::Template;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};

use crate::form::Form;
use crate::page::{self, Answer, Page, Section, Visit};
use crate::show;
use ringfort_features::site::view::{Comparison, InviteRequest, Invited, LinkRequest, LinkView, SiteView};
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::rejection::Reason;
use ringfort_proto::control::secret::Secret;
use ringfort_proto::site::{Direction, invite};
use ringfort_runtime::error::NodeError;

pub const PATH: &str = "/site";
/// The longest line, with every byte escaped.
const FORM_BYTES_MAX: usize = 48 * 1024;

const DONE: &[(&str, &str)] = &[
    ("link", "The sites are linked, and the first copy starts now."),
    ("copy", "All keys of the linked buckets are being sent again."),
    ("remove", "The link and any invite are removed here. If the other site has the link, remove it there too."),
];

#[derive(Template)]
#[template(path = "site/page.html")]
struct Frame {
    page: Page,
    done: &'static str,
    wrong: String,
    live: String,
    site: SiteView,
    may_compare: bool,
    may_operate: bool,
    may_define: bool,
    /// What was typed into a form that was refused.
    typed: Form,
    invited: Option<Invited>,
    comparison: Option<Comparison>,
}

#[derive(Template)]
#[template(path = "site/state.html")]
struct Live<'s> {
    site: &'s SiteView,
}

pub async fn live(node: &Node) -> Option<String> {
    Live { site: &node.site.view().await }.render().ok()
}

impl Frame {
    async fn of(node: &Node, visit: &Visit) -> Self {
        let mut page = Page::new(node, visit, Section::Machines, "Second site");
        let site = node.site.view().await;
        page.live = "/live?view=site".to_owned();
        let may = |need| visit.caller.may(need);
        Self {
            page,
            done: "",
            wrong: String::new(),
            live: Live { site: &site }.render().unwrap_or_default(),
            site,
            may_compare: may(Need::ReadData),
            may_operate: may(Need::Operate),
            may_define: may(Need::Operate) && may(Need::Data),
            typed: Form::default(),
            invited: None,
            comparison: None,
        }
    }
}

async fn refuse(node: &Node, visit: &Visit, typed: Form, error: NodeError) -> Answer {
    let problem = Problem::from(error);
    page::render_refused(
        &problem,
        &Frame { typed, wrong: show::sentence(&problem.detail), ..Frame::of(node, visit).await },
    )
}

fn words(form: &Form, field: &str) -> Vec<String> {
    form.text(field).replace(',', " ").split_whitespace().map(str::to_owned).collect()
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    page::render(&Frame { done: page::done(&uri, DONE)?, ..Frame::of(&node, &visit).await })
}

pub async fn invite(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let form = Form::read(&node, &headers, body, FORM_BYTES_MAX).await?;
    let buckets = words(&form, "buckets");
    let addresses = words(&form, "addresses");
    let asked =
        InviteRequest { buckets, addresses, direction: Direction::named(form.text("direction")), ..Default::default() };
    match node.site.invite(&visit.caller, asked, &node.authority.now()).await {
        Ok(invited) => page::render(&Frame { invited: Some(invited), ..Frame::of(&node, &visit).await }),
        Err(error) => refuse(&node, &visit, form, error).await,
    }
}

pub async fn link(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let form = Form::read(&node, &headers, body, FORM_BYTES_MAX).await?;
    let linked = async {
        let no_line = || Reason::Invalid.because("paste the whole line of the invite");
        let (buckets, direction, code) = invite::split_line(form.text("line")).ok_or_else(no_line)?;
        let addresses = words(&form, "via");
        let merge = !form.text("merge").is_empty();
        let asked = LinkRequest { invite: Secret::new(code.to_owned()), buckets, direction, addresses, merge };
        node.site.link(&visit.caller, asked).await
    };
    match linked.await {
        Ok(()) => Ok(page::see_other("/site?done=link")),
        Err(error) => refuse(&node, &visit, form, error).await,
    }
}

pub async fn compare(State(node): State<Node>, visit: Visit) -> Answer {
    match node.site.compare(&visit.caller).await {
        Ok(comparison) => page::render(&Frame { comparison: Some(comparison), ..Frame::of(&node, &visit).await }),
        Err(error) => refuse(&node, &visit, Form::default(), error).await,
    }
}

pub async fn copy(State(node): State<Node>, visit: Visit) -> Answer {
    node.site.copy(&visit.caller).await?;
    Ok(page::see_other("/site?done=copy"))
}

pub async fn remove(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let form = Form::read(&node, &headers, body, FORM_BYTES_MAX).await?;
    match node.site.remove(&visit.caller, !form.text("accept_loss").is_empty()).await {
        Ok(()) => Ok(page::see_other("/site?done=remove")),
        Err(error) => refuse(&node, &visit, form, error).await,
    }
}

/// The icon and the words for the state of a link.
fn state(link: &LinkView) -> (&'static str, &'static str) {
    match link.state.as_str() {
        "failing" => ("bad", "The link fails"),
        "connecting" => ("clock", "Connecting"),
        "copying" => ("play", "Copying the buckets"),
        "sending" => ("play", "Changes are on their way"),
        _ => ("ok", "No change waits"),
    }
}

fn direction(direction: &Direction) -> &'static str {
    match direction {
        Direction::Both => "Both ways",
        Direction::Send => "This site only sends",
        Direction::Receive => "This site only receives",
    }
}
