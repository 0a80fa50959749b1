//! What all pages share: who visits, the frame around the content, the headers that lock the
//! browser down, and how a refusal looks. A page is one handler file and one template that extends
//! `layout.html`:
//!
//! ```ignore
//! #[derive(Template)]
//! #[template(path = "things.html")]
//! struct Things { page: Page, rows: Vec<Row> }
//!
//! pub async fn show(State(node): State<Node>, visit: Visit) -> Answer {
//!     let page = Page::new(&node, &visit, Section::Data, "Things");
//!     page::render(&Things { page, rows: node.things()? })
//! }
//! ```

use std::convert::Infallible;

use askama::Template;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Response};

pub use crate::navigation::Section;
use crate::navigation::{self, Entry, Tabs};
use crate::{advice, show};
use ringfort_cluster::survival::Survives;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_http::cookie;
pub use ringfort_http::origin::local_path;
use ringfort_http::peer::Peer;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::RefusedRequest;
use ringfort_node::Node;
use ringfort_observe::alarm::Alarm;
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::scope::Need;
use ringfort_proto::diagnostics::alarm_code::{Code, Severity};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// Where a page gets the events that keep it live.
pub const LIVE_PATH: &str = "/live";

/// A page's answer.
pub type Answer = Result<Response, Refused>;

/// Nothing from outside, nothing inline, no frame, no plug-in; forms go nowhere else.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// On every answer of the console, where the handler has not said something else.
const HEADERS: [(HeaderName, &str); 7] = [
    (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // Not `no-referrer`: with it a browser says `Origin: null` with our own forms, and could not
    // prove where it is.
    (header::REFERRER_POLICY, "same-origin"),
    (
        HeaderName::from_static("cross-origin-opener-policy"),
        "same-origin",
    ),
    (
        HeaderName::from_static("cross-origin-resource-policy"),
        "same-origin",
    ),
    (
        HeaderName::from_static("permissions-policy"),
        "camera=(), clipboard-read=(), display-capture=(), geolocation=(), microphone=(), payment=(), usb=()",
    ),
    (header::CACHE_CONTROL, "no-store"),
];

/// The cookie that keeps the choice of a theme.
pub const THEME_COOKIE: &str = "ringfort-theme";

/// Light, dark, or what the system says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Theme {
    Auto,
    Light,
    Dark,
}

impl Theme {
    /// All of them, in the order of the menu.
    pub const ALL: [Self; 3] = [Self::Auto, Self::Light, Self::Dark];

    /// As in the cookie and the document.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Light => "light",
            Self::Dark => "dark",
        }
    }

    /// For people.
    pub fn label(self) -> &'static str {
        match self {
            Self::Auto => "Auto",
            Self::Light => "Light",
            Self::Dark => "Dark",
        }
    }

    pub(super) fn of(headers: &HeaderMap) -> Self {
        cookie::values(headers, THEME_COOKIE)
            .find_map(Self::parse)
            .unwrap_or(Self::Auto)
    }

    /// The theme with this name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|theme| theme.name() == name)
    }
}

/// Marks a request whose response stands in for the page at this URL, such as the result of a form.
/// A live update would replace what it shows.
#[derive(Debug, Clone)]
pub struct Snapshot(pub String);

/// Who visits, and how.
#[derive(Debug, Clone)]
pub struct Visit {
    pub caller: Caller,
    pub theme: Theme,
    /// Path and query, to come back to.
    pub here: String,
    /// See [`Snapshot`].
    pub is_snapshot: bool,
    /// Whether htmx asks, which wants a fragment.
    pub partial: bool,
    /// Whether nobody on the way can read what is said.
    pub secure: bool,
}

impl Visit {
    /// What a request says about its visitor.
    pub fn of(uri: &Uri, headers: &HeaderMap, extensions: &Extensions) -> Self {
        let snapshot = extensions.get().map(|Snapshot(url)| url.as_str());
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        Self {
            caller: extensions
                .get::<Caller>()
                .cloned()
                .unwrap_or_else(|| Caller::anonymous(None)),
            secure: ringfort_http::peer::is_secure(extensions.get::<Peer>().copied(), headers),
            theme: Theme::of(headers),
            here: snapshot.unwrap_or(target).to_owned(),
            is_snapshot: snapshot.is_some(),
            partial: headers.contains_key("hx-request"),
        }
    }

    /// Prepares a visit to create something. It then cannot replace what somebody else creates after
    /// the handler has found the name free.
    pub async fn for_creation(self, node: &Node) -> Self {
        node.control.catch_up_if_possible().await;
        Self {
            caller: self.caller.based_on(node.control.state()),
            ..self
        }
    }
}

impl FromRequestParts<Node> for Visit {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _node: &Node) -> Result<Self, Infallible> {
        std::future::ready(Ok(Self::of(&parts.uri, &parts.headers, &parts.extensions))).await
    }
}

impl FromRequestParts<Rescue> for Visit {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _rescue: &Rescue) -> Result<Self, Infallible> {
        std::future::ready(Ok(Self::of(&parts.uri, &parts.headers, &parts.extensions))).await
    }
}

/// The frame around a page's content; every template has it as `page`.
#[derive(Debug, Clone)]
pub struct Page {
    /// Of the document and its main heading.
    pub title: String,
    /// What is lit in the navigation.
    pub section: Section,
    pub node: String,
    /// Who is signed in; empty where nobody is.
    pub user: String,
    /// Who visits: a page offers what they may.
    pub caller: Caller,
    /// Whether they may see how the node runs; where not, the page says no more of it than its
    /// name.
    pub observes: bool,
    pub theme: Theme,
    /// Path and query of this page.
    pub here: String,
    /// Whether the whole page updates itself. Otherwise only its header does.
    pub is_live: bool,
    pub survives: Survives,
    pub is_all_drained: bool,
    /// What is wrong, worst first.
    pub alarms: Vec<Alarm>,
    /// The paths of the tabs whose feature this cluster does not use.
    pub unused: Vec<&'static str>,
}

impl Page {
    /// The frame of one page.
    pub fn new(node: &Node, visit: &Visit, section: Section, title: impl Into<String>) -> Self {
        let observes = visit.caller.may(Need::Observe) && !visit.caller.is_limited();
        // A device's token opens no page; a person keeps the way out, and to the password.
        let known = observes || visit.caller.via == Via::Session;
        Self {
            title: title.into(),
            section,
            node: node.cluster.who.name.clone(),
            user: if known {
                visit.caller.name.to_string()
            } else {
                String::new()
            },
            caller: visit.caller.clone(),
            observes,
            theme: visit.theme,
            here: visit.here.clone(),
            is_live: false,
            survives: node.ring.survives(),
            is_all_drained: node.cluster.is_all_drained(),
            alarms: if observes {
                node.alarms.list()
            } else {
                Vec::new()
            },
            unused: navigation::unused(node),
        }
    }

    /// As the owner of a healthy cluster sees it.
    #[cfg(test)]
    pub(crate) fn for_test(section: Section) -> Self {
        Self {
            title: "Title".to_owned(),
            section,
            node: "n1".to_owned(),
            user: "ann".to_owned(),
            caller: Caller::local(),
            observes: true,
            theme: Theme::Auto,
            here: "/".to_owned(),
            is_live: true,
            survives: Survives {
                machines: 1,
                reason: "because".to_owned(),
                next: "do".to_owned(),
                page: "/members".to_owned(),
            },
            is_all_drained: false,
            alarms: Vec::new(),
            unused: Vec::new(),
        }
    }

    /// The frame of a page that is rendered again at every beat.
    pub fn live(node: &Node, visit: &Visit, section: Section, title: impl Into<String>) -> Self {
        Self {
            is_live: !visit.is_snapshot,
            ..Self::new(node, visit, section, title)
        }
    }

    /// The URL of the page's events.
    pub fn stream(&self) -> String {
        if self.is_live {
            format!("{LIVE_PATH}?page={}", show::escaped(&self.here))
        } else {
            LIVE_PATH.to_owned()
        }
    }

    /// The sections that the visitor may open.
    pub fn menu(&self) -> Vec<Entry> {
        if self.observes {
            navigation::menu(&self.caller)
        } else {
            Vec::new()
        }
    }

    /// The tabs of this page's section. The page of a single item has none.
    pub fn tabs(&self) -> Option<Tabs> {
        self.observes
            .then(|| Tabs::of(self.section, &self.title, &self.caller, &self.unused))
            .flatten()
    }

    /// The worst of what is wrong: what follows from a lesser thing may be.
    pub fn worst(&self) -> Option<&Alarm> {
        self.alarms.iter().min_by_key(|alarm| alarm.severity)
    }

    /// What follows from another alarm is none of its own for whoever has to act.
    pub fn alarm_count(&self) -> u64 {
        self.alarms
            .iter()
            .filter(|alarm| alarm.follows_from.is_none())
            .count()
            .max(1) as u64
    }

    /// Why the badge does not say more.
    pub fn why(&self) -> String {
        show::sentence(&self.survives.reason)
    }

    /// How many machines may go at once, in words.
    pub fn can_lose(&self) -> String {
        match self.survives.machines {
            0 => "Cannot lose a machine now".to_owned(),
            1 => "Can lose any one machine".to_owned(),
            more => format!("Can lose any {more} machines"),
        }
    }

    pub fn lacks_quorum(&self) -> bool {
        self.alarms.iter().any(|alarm| alarm.code == Code::NoQuorum)
    }

    /// What to do to survive more.
    pub fn next(&self) -> String {
        show::sentence(&self.survives.next)
    }

    /// Whether somebody is signed in.
    pub fn signed_in(&self) -> bool {
        !self.user.is_empty()
    }

    /// Whether the visitor may change data.
    pub fn writes_data(&self) -> bool {
        self.caller.may(Need::Data)
    }
}

/// How an alarm is drawn.
pub fn kind(alarm: &Alarm) -> &'static str {
    if alarm.severity == Severity::Critical {
        "bad"
    } else {
        "warn"
    }
}

pub fn render(template: &impl Template) -> Answer {
    render_as(StatusCode::OK, template)
}

/// The same with another status, such as 422 for a form with a mistake in it.
pub fn render_as(status: StatusCode, template: &impl Template) -> Answer {
    Ok((status, Html(to_html(template)?)).into_response())
}

pub fn to_html(template: &impl Template) -> Result<String, Problem> {
    template.render().map_err(|error| {
        Problem::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "internal",
            format!("this page could not be rendered: {error}"),
        )
    })
}

/// Renders the result of a form in place of another page than the form's own.
pub fn render_at(url: String, template: &impl Template) -> Answer {
    let mut response = render(template)?;
    response.extensions_mut().insert(Snapshot(url));
    Ok(response)
}

/// Refuses a form on a page that the handler has rendered, where a reload of the form's own page
/// would not do.
pub fn refuse_on(problem: Problem, template: &impl Template) -> Answer {
    let mut response = render(template)?;
    response.extensions_mut().insert(Refused(problem));
    Ok(response)
}

/// Renders a page that shows a problem by itself.
pub fn render_refused(problem: &Problem, template: &impl Template) -> Answer {
    Ok(with_status_of(problem, render(template)?))
}

pub(crate) fn with_status_of(problem: &Problem, mut response: Response) -> Response {
    *response.status_mut() = problem.status;
    if let Some(seconds) = problem.retry_after_s {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// What a page says that was reached after a change, by `?done=`; empty otherwise.
pub fn done(uri: &Uri, words: &[(&str, &'static str)]) -> Result<&'static str, Refused> {
    done_of(&Query::parse(uri, &["done"])?, words)
}

/// The same of a query that may say more.
pub fn done_of(query: &Query, words: &[(&str, &'static str)]) -> Result<&'static str, Refused> {
    let Some(done) = query.text("done")? else {
        return Ok("");
    };
    let known = words
        .iter()
        .find(|(word, _)| *word == done)
        .map(|(_, sentence)| *sentence);
    known.ok_or_else(|| {
        Refused(Problem::bad_request(
            "bad_parameter",
            "`done` is not a word of this page",
        ))
    })
}

/// After a change: the browser asks for `to`, so that a reload repeats nothing.
pub fn see_other(to: &str) -> Response {
    let location = HeaderValue::from_bytes(to.as_bytes()).unwrap_or(HeaderValue::from_static("/"));
    (StatusCode::SEE_OTHER, [(header::LOCATION, location)]).into_response()
}

/// A refusal on its way to the browser; `?` makes one of a [`Problem`] or a [`NodeError`].
#[derive(Debug, Clone)]
pub struct Refused(pub Problem);

impl From<Problem> for Refused {
    fn from(problem: Problem) -> Self {
        Self(problem)
    }
}

impl From<NodeError> for Refused {
    fn from(error: NodeError) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for Refused {
    /// Bare: the middleware renders the page, because it knows the node and the visitor.
    fn into_response(self) -> Response {
        let mut response = self.0.status.into_response();
        response.extensions_mut().insert(self);
        response
    }
}

#[derive(Template)]
#[template(path = "refused.html")]
struct RefusedPage<'p> {
    page: Page,
    problem: &'p Problem,
    heading: &'static str,
    sentence: String,
}

/// The page of a refusal that belongs to no form.
pub(crate) fn refuse(node: &Node, visit: &Visit, problem: &Problem) -> Response {
    draw_refusal(
        Page::new(node, visit, Section::Outside, title(problem)),
        problem,
    )
}

/// What a browser gets when the gate does not let it in: the way to the sign-in, or a page that
/// says why.
pub fn refuse_at_the_gate(node: &Node, problem: Problem, request: &RefusedRequest) -> Response {
    if !request.accepts_html {
        // A program that lost its way, or script of ours: the document, as everywhere else.
        return lock_down(problem.into_response());
    }

    let prefix = crate::under_path::prefix_of(&request.headers).unwrap_or_default();
    if problem.status == StatusCode::UNAUTHORIZED && request.method.is_safe() {
        let next = show::escaped(&request.path_and_query);
        return lock_down(see_other(&format!("{prefix}/sign-in?next={next}")));
    }

    // A sign-in without a destination ends here.
    let uses_pages = request
        .caller
        .as_ref()
        .is_some_and(|caller| caller.scopes.iter().any(|it| it.is_for_pages()));
    if uses_pages && problem.status == StatusCode::FORBIDDEN && request.path_and_query == "/" {
        return lock_down(see_other(&format!("{prefix}{}", crate::login::TO_APP)));
    }

    let mut problem = problem;
    if problem.status == StatusCode::UNAUTHORIZED
        && !request.headers.contains_key(header::AUTHORIZATION)
    {
        problem.detail = "your session has ended; nothing was changed; sign in again".to_owned();
    }

    let visit = Visit {
        caller: request
            .caller
            .clone()
            .unwrap_or_else(|| Caller::anonymous(None)),
        theme: Theme::of(&request.headers),
        here: local_path(&request.path_and_query).to_owned(),
        is_snapshot: true,
        partial: false,
        secure: false,
    };
    lock_down(refuse(node, &visit, &problem))
}

pub(super) fn title(problem: &Problem) -> &'static str {
    problem.status.canonical_reason().unwrap_or("Refused")
}

fn draw_refusal(page: Page, problem: &Problem) -> Response {
    let heading = heading(problem.status);
    let sentence = advice::of_problem(problem);
    let rendered = render_refused(
        problem,
        &RefusedPage {
            page,
            problem,
            heading,
            sentence,
        },
    );
    rendered.unwrap_or_else(|Refused(problem)| problem.into_response())
}

/// A refusal in a few words, by what the visitor can do.
pub(super) fn heading(status: StatusCode) -> &'static str {
    match status {
        StatusCode::UNAUTHORIZED => "Please sign in",
        StatusCode::FORBIDDEN => "You are not allowed to do this",
        StatusCode::NOT_FOUND => "Nothing is here",
        StatusCode::CONFLICT => "That is not possible as things are now",
        StatusCode::PRECONDITION_FAILED => "Somebody else changed this first",
        StatusCode::TOO_MANY_REQUESTS => "Too many attempts",
        StatusCode::SERVICE_UNAVAILABLE => "This machine cannot answer just now",
        StatusCode::INSUFFICIENT_STORAGE => "The disk is full",
        status if status.is_server_error() => "Something went wrong on this machine",
        _ => "That did not work",
    }
}

/// Adds the headers of every answer of the console.
pub fn lock_down(mut response: Response) -> Response {
    for (name, value) in HEADERS {
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::local_path;

    #[test]
    fn a_way_back_never_leads_elsewhere() {
        assert_eq!(local_path("/data/a?prefix=x"), "/data/a?prefix=x");
        for bad in [
            "",
            "//evil.example",
            "https://evil.example",
            "/\\evil.example",
            "data",
            "/a\r\nb",
            "/ä",
        ] {
            assert_eq!(local_path(bad), "/", "{bad}");
        }
    }
}
