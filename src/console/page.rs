//! The parts that all pages share: the request context, the frame (header and navigation), the
//! security headers, and the error page. Each page consists of a handler and a template that
//! extends `layout.html`:
//!
//! ```ignore
//! #[derive(Template)]
//! #[template(path = "things.html")]
//! struct Things { page: Page, rows: Vec<Row> }
//!
//! pub async fn show(State(node): State<Node>, context: RequestContext) -> HandlerResult {
//!     let page = Page::new(&node, &context, Section::Data, "Things");
//!     page::render(&Things { page, rows: node.things()? })
//! }
//! ```

use std::convert::Infallible;
use std::sync::Arc;

use askama::Template;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Response};

use crate::form::stale;
pub use crate::navigation::Section;
use crate::navigation::{self, MenuEntry, Tabs};
use crate::{advice, show};
use askama::filters::Safe;
use ringfort_cluster::survival::Survives;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_http::cookie;
pub use ringfort_http::origin::safe_redirect_path;
use ringfort_http::peer::Peer;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::RefusedRequest;
use ringfort_node::Node;
use ringfort_observe::alarm::Alarm;
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::scope::Need;
use ringfort_proto::alarm_code::{Code, Severity};
use ringfort_proto::control::{self, editable::Editable};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The path of the event stream that keeps a page up to date.
pub const LIVE_PATH: &str = "/live";

/// The result of a console handler.
pub type HandlerResult = Result<Response, Refused>;

/// Forbids external and inline content, embedding in another page, plug-ins, and forms that submit
/// to another origin.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// The default headers of every console response. A handler may set other values.
const SECURITY_HEADERS: [(HeaderName, &str); 7] = [
    (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // Not `no-referrer`: a browser would then submit the console's own forms with `Origin: null`,
    // which fails the origin check.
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

/// The cookie that stores the selected theme.
pub const THEME_COOKIE: &str = "ringfort-theme";

/// The colour theme. `Auto` follows the user's system setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Theme {
    Auto,
    Light,
    Dark,
}

impl Theme {
    /// All themes, in the order of the menu.
    pub const ALL: [Self; 3] = [Self::Auto, Self::Light, Self::Dark];

    /// Returns the name that the cookie and the HTML document use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Light => "light",
            Self::Dark => "dark",
        }
    }

    /// Returns the label for the menu.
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

    /// Returns the theme with this name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|theme| theme.name() == name)
    }
}

/// A request or response extension that marks a page as a snapshot, and holds the URL at which it
/// is shown.
///
/// A snapshot has one-time content, such as the result of a form. It gets no live updates, because
/// they would replace that content with the URL's usual page.
#[derive(Debug, Clone)]
pub struct SnapshotUrl(pub String);

/// The caller, and the properties of the request that every page needs.
#[derive(Debug, Clone)]
pub struct RequestContext {
    pub caller: Caller,
    pub theme: Theme,
    /// The path and query of the current page. Forms and links use it as their return URL.
    pub current_url: String,
    /// Whether the page is rendered as a snapshot, without live updates. See [`SnapshotUrl`].
    pub is_snapshot: bool,
    /// Whether the request comes from the htmx library, which expects a page fragment.
    pub is_htmx: bool,
    /// Whether the browser connects over HTTPS, either to this node or to a proxy in front of it.
    pub is_https: bool,
}

impl RequestContext {
    /// Reads the context from the parts of a request.
    pub fn of(uri: &Uri, headers: &HeaderMap, extensions: &Extensions) -> Self {
        let snapshot_url = extensions.get().map(|SnapshotUrl(url)| url.as_str());
        let path_and_query = uri
            .path_and_query()
            .map_or("/", |path_and_query| path_and_query.as_str());
        Self {
            caller: extensions
                .get::<Caller>()
                .cloned()
                .unwrap_or_else(|| Caller::anonymous(None)),
            is_https: ringfort_http::peer::uses_https(extensions.get::<Peer>().copied(), headers),
            theme: Theme::of(headers),
            current_url: snapshot_url.unwrap_or(path_and_query).to_owned(),
            is_snapshot: snapshot_url.is_some(),
            is_htmx: headers.contains_key("hx-request"),
        }
    }

    /// Builds the context of a request that was rejected before it reached a handler.
    pub(crate) fn from_refused_request(request: &RefusedRequest) -> Self {
        let caller = request.caller.clone();
        Self {
            caller: caller.unwrap_or_else(|| Caller::anonymous(None)),
            theme: Theme::of(&request.headers),
            current_url: safe_redirect_path(&request.path_and_query).to_owned(),
            is_snapshot: true,
            is_htmx: false,
            is_https: false,
        }
    }

    /// Makes the caller's writes conditional on the current cluster metadata. A write then fails if
    /// somebody else has since edited the same resource or taken the same name.
    ///
    /// Call this before the handler validates anything against that metadata.
    pub async fn with_conflict_check(self, node: &Node) -> Self {
        node.control.catch_up_if_possible().await;
        Self {
            caller: self.caller.based_on(node.control.state()),
            ..self
        }
    }
}

impl FromRequestParts<Node> for RequestContext {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _node: &Node) -> Result<Self, Infallible> {
        Ok(Self::of(&parts.uri, &parts.headers, &parts.extensions))
    }
}

impl FromRequestParts<Rescue> for RequestContext {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _rescue: &Rescue) -> Result<Self, Infallible> {
        Ok(Self::of(&parts.uri, &parts.headers, &parts.extensions))
    }
}

/// The data for the frame (header and navigation) around a page's content. Every page template has
/// it in the field `page`.
#[derive(Debug, Clone)]
pub struct Page {
    /// The text of the page's `<title>` element and main heading.
    pub title: String,
    /// The section that the navigation highlights.
    pub section: Section,
    /// The name of the node that serves the page.
    pub node: String,
    /// The name of the signed-in user, or empty if nobody is signed in.
    pub user: String,
    /// The caller. A page offers only the actions that the caller may take.
    pub caller: Caller,
    /// Whether the caller may see the node's status. If not, the frame shows the node's name, but
    /// no status or navigation.
    pub observes: bool,
    pub theme: Theme,
    /// The path and query of this page.
    pub current_url: String,
    /// Whether the whole page receives live updates. If false, only the header does.
    pub is_live: bool,
    /// How many machine failures the cluster can survive.
    pub survives: Survives,
    /// Whether all running machines are drained, which leaves a load balancer without a target. A
    /// drained machine tells devices to use other machines.
    pub is_all_drained: bool,
    /// The active alarms, the most severe first, except that a cause always precedes its effects.
    pub alarms: Vec<Alarm>,
    /// The paths of the tabs for features that this cluster does not use.
    pub unused_tab_paths: Vec<&'static str>,
    /// The cluster's metadata at the time of the request.
    pub state: Arc<control::State>,
}

impl Page {
    /// Builds the frame of a page in which only the header receives live updates.
    pub fn new(
        node: &Node,
        context: &RequestContext,
        section: Section,
        title: impl Into<String>,
    ) -> Self {
        let may_observe =
            context.caller.may(Need::Observe) && !context.caller.has_restricted_access();
        // A browser session always counts as signed in, because its user needs the user menu to
        // sign out or change the password. A token counts only if it has the right to observe the
        // cluster.
        let shows_user = may_observe || context.caller.via == Via::Session;
        Self {
            title: title.into(),
            section,
            node: node.cluster.identity.name.clone(),
            user: if shows_user {
                context.caller.name.to_string()
            } else {
                String::new()
            },
            caller: context.caller.clone(),
            observes: may_observe,
            theme: context.theme,
            current_url: context.current_url.clone(),
            is_live: false,
            survives: node.ring.fault_tolerance(),
            is_all_drained: node.cluster.is_all_drained(),
            alarms: if may_observe {
                node.alarms.list()
            } else {
                Vec::new()
            },
            unused_tab_paths: navigation::unused_tab_paths(node),
            state: node.control.state(),
        }
    }

    /// Renders a hidden field for an edit form. The submission then fails if the edited resource
    /// was removed and recreated after the form was shown.
    pub fn identity_field(&self, kind: Editable, name: &str) -> Safe<String> {
        stale::version_field(
            stale::RESOURCE_GENERATION_FIELD,
            &self.state.resource_generation_tag(kind, name),
        )
    }

    /// Renders a hidden field for an edit form. The submission then fails if one of the edited
    /// resource's secrets changed after the form was shown.
    pub fn secrets_field(&self, kind: Editable, name: &str) -> Safe<String> {
        stale::version_field(
            stale::SECRETS_VERSION_FIELD,
            &self.state.secrets_tag(kind, name),
        )
    }

    /// Builds the frame for a healthy cluster and a local caller with all rights.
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
            current_url: "/".to_owned(),
            is_live: true,
            survives: Survives {
                machines: 1,
                reason: "because".to_owned(),
                next_step: "do".to_owned(),
                page: "/members".to_owned(),
            },
            is_all_drained: false,
            alarms: Vec::new(),
            unused_tab_paths: Vec::new(),
            state: Arc::default(),
        }
    }

    /// Builds the frame of a page whose whole content receives live updates, unless it is a
    /// snapshot.
    pub fn live(
        node: &Node,
        context: &RequestContext,
        section: Section,
        title: impl Into<String>,
    ) -> Self {
        Self {
            is_live: !context.is_snapshot,
            ..Self::new(node, context, section, title)
        }
    }

    /// Returns the URL of the page's stream of live updates.
    pub fn stream(&self) -> String {
        if self.is_live {
            format!("{LIVE_PATH}?page={}", show::escaped(&self.current_url))
        } else {
            LIVE_PATH.to_owned()
        }
    }

    /// Returns the sections that the caller may open.
    pub fn menu(&self) -> Vec<MenuEntry> {
        if self.observes {
            navigation::menu(&self.caller)
        } else {
            Vec::new()
        }
    }

    /// Returns the tabs of this page's section. Returns `None` if the caller may not see the node's
    /// status, or if the page belongs to no tab (for example, the page of a single machine).
    pub fn tabs(&self) -> Option<Tabs> {
        if !self.observes {
            return None;
        }
        Tabs::of(
            self.section,
            &self.title,
            &self.caller,
            &self.unused_tab_paths,
        )
    }

    /// Returns the most severe alarm. It need not be first in `alarms`, because its cause may
    /// precede it.
    pub fn worst(&self) -> Option<&Alarm> {
        self.alarms.iter().min_by_key(|alarm| alarm.severity)
    }

    /// Returns the number of root-cause alarms, for the header. Call it only if `alarms` is not
    /// empty: it returns at least 1, even if every alarm is caused by another.
    pub fn alarm_count(&self) -> u64 {
        self.alarms
            .iter()
            .filter(|alarm| alarm.parent_code.is_none())
            .count()
            .max(1) as u64
    }

    /// Explains what limits the number of machine failures that the cluster can survive.
    pub fn survival_reason(&self) -> String {
        show::sentence(&self.survives.reason)
    }

    /// Describes how many machines the cluster can lose at once.
    pub fn can_lose(&self) -> String {
        match self.survives.machines {
            0 => "Cannot lose a machine now".to_owned(),
            1 => "Can lose any one machine".to_owned(),
            count => format!("Can lose any {count} machines"),
        }
    }

    pub fn lacks_quorum(&self) -> bool {
        self.alarms.iter().any(|alarm| alarm.code == Code::NoQuorum)
    }

    /// Describes how to make the cluster survive more machine failures.
    pub fn survival_advice(&self) -> String {
        show::sentence(&self.survives.next_step)
    }

    /// Whether somebody is signed in.
    pub fn signed_in(&self) -> bool {
        !self.user.is_empty()
    }

    /// Whether the caller may change data.
    pub fn writes_data(&self) -> bool {
        self.caller.may(Need::Data)
    }
}

/// Returns the CSS class of an alarm.
pub fn kind(alarm: &Alarm) -> &'static str {
    if alarm.severity == Severity::Critical {
        "bad"
    } else {
        "warn"
    }
}

pub fn render(template: &impl Template) -> HandlerResult {
    render_with_status(StatusCode::OK, template)
}

/// Renders a page with the given status, such as 422 for a form with invalid input.
pub fn render_with_status(status: StatusCode, template: &impl Template) -> HandlerResult {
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

/// Renders the result of a form, and makes the middleware show it at `url` instead of at the URL of
/// the form's page. Like any form result, it gets no live updates.
pub fn render_at_url(url: String, template: &impl Template) -> HandlerResult {
    let mut response = render(template)?;
    response.extensions_mut().insert(SnapshotUrl(url));
    Ok(response)
}

/// Refuses a form submission, and shows `problem` on `template` instead of on the form's usual
/// page. Use this if the user needs an extra control to proceed, such as a confirmation check box.
pub fn refuse_on_page(problem: Problem, template: &impl Template) -> HandlerResult {
    let mut response = render(template)?;
    response.extensions_mut().insert(Refused(problem));
    Ok(response)
}

/// Renders a template that displays `problem` itself. The response has the problem's HTTP status.
pub fn render_with_problem(problem: &Problem, template: &impl Template) -> HandlerResult {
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

/// Returns the success message that the query parameter `done` selects from the (key, message)
/// pairs in `messages`. Returns an empty string if the parameter is absent.
pub fn success_message(
    uri: &Uri,
    messages: &[(&str, &'static str)],
) -> Result<&'static str, Refused> {
    success_message_from_query(&Query::parse(uri, &["done"])?, messages)
}

/// Like [`success_message`], for a page whose query has other parameters too.
pub fn success_message_from_query(
    query: &Query,
    messages: &[(&str, &'static str)],
) -> Result<&'static str, Refused> {
    let Some(success_key) = query.text("done")? else {
        return Ok("");
    };

    let message = messages
        .iter()
        .find(|(key, _)| *key == success_key)
        .map(|(_, message)| *message);
    message.ok_or_else(|| Refused(Problem::bad_parameter("`done` is not a word of this page")))
}

/// Redirects the browser to `url` after a change, so that a reload does not repeat the change.
pub fn see_other(url: &str) -> Response {
    let location = HeaderValue::from_bytes(url.as_bytes()).unwrap_or(HeaderValue::from_static("/"));
    (StatusCode::SEE_OTHER, [(header::LOCATION, location)]).into_response()
}

/// Redirects to `url` with `?done={success_key}`, which selects the [`success_message`].
pub fn redirect_with_success(url: &str, success_key: &str) -> Response {
    redirect_with_parameter(url, &format!("done={success_key}"))
}

/// Redirects to `url` with an additional query parameter, formatted as `name=value`.
pub fn redirect_with_parameter(url: &str, parameter: &str) -> Response {
    let separator = if url.contains('?') { '&' } else { '?' };
    see_other(&format!("{url}{separator}{parameter}"))
}

/// A refusal, which is the error type of console handlers. The `?` operator converts a [`Problem`]
/// or a [`NodeError`] into a refusal.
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
    /// Returns a response without a body. The middleware renders the error page later, because
    /// rendering needs the node and the caller, which are not available here.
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
    explanation: String,
}

/// Renders the error page for a refusal that cannot be shown on a form.
pub(crate) fn error_page(node: &Node, context: &RequestContext, problem: &Problem) -> Response {
    let refused_page = RefusedPage {
        page: Page::new(node, context, Section::Standalone, error_title(problem)),
        problem,
        heading: error_heading(problem.status),
        explanation: advice::problem_sentence(problem),
    };
    render_with_problem(problem, &refused_page)
        .unwrap_or_else(|Refused(problem)| problem.into_response())
}

/// Builds the response for a request that is rejected before it reaches a handler. A browser gets
/// either a redirect to the sign-in page, or an error page.
pub fn rejection_response(node: &Node, problem: Problem, request: &RefusedRequest) -> Response {
    if !request.accepts_html {
        // Clients that do not accept HTML, including the console's scripts, get the API's JSON
        // error format.
        return add_security_headers(problem.into_response());
    }

    let proxy_prefix = crate::under_path::forwarded_prefix(&request.headers).unwrap_or_default();
    if problem.status == StatusCode::UNAUTHORIZED && request.method.is_safe() {
        let return_url = show::escaped(&request.path_and_query);
        return add_security_headers(see_other(&format!(
            "{proxy_prefix}/sign-in?next={return_url}"
        )));
    }

    // After signing in, a user lands on `/` by default. If the user may not open `/` but may use
    // the deployed app's web pages, redirect to the app.
    let is_app_user = request
        .caller
        .as_ref()
        .is_some_and(|caller| caller.scopes.iter().any(|scope| scope.is_for_pages()));
    if is_app_user && problem.status == StatusCode::FORBIDDEN && request.path_and_query == "/" {
        return add_security_headers(see_other(&format!(
            "{proxy_prefix}{}",
            crate::login::CONTINUE_TO_APP_PATH
        )));
    }

    let mut problem = problem;
    if problem.status == StatusCode::UNAUTHORIZED
        && !request.headers.contains_key(header::AUTHORIZATION)
    {
        problem.detail = "your session has ended; nothing was changed; sign in again".to_owned();
    }

    let context = RequestContext::from_refused_request(request);
    add_security_headers(error_page(node, &context, &problem))
}

pub(super) fn error_title(problem: &Problem) -> &'static str {
    problem.status.canonical_reason().unwrap_or("Refused")
}

/// Returns the heading of the error page.
pub(super) fn error_heading(status: StatusCode) -> &'static str {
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

/// Adds the security headers that the response does not have yet.
pub fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::safe_redirect_path;

    #[test]
    fn a_return_path_cannot_lead_to_another_origin() {
        assert_eq!(safe_redirect_path("/data/a?prefix=x"), "/data/a?prefix=x");
        for unsafe_path in [
            "",
            "//evil.example",
            "https://evil.example",
            "/\\evil.example",
            "data",
            "/a\r\nb",
            "/ä",
        ] {
            assert_eq!(safe_redirect_path(unsafe_path), "/", "{unsafe_path}");
        }
    }
}
