//! The handlers that begin and end sessions: `/sign-in`, `/sign-out`, one-time sign-in links, and
//! `/claim`. Claiming a cluster means creating its first user. `Node` checks the credentials, and
//! the handlers turn the result into a session cookie or an error message.

/// Single sign-on (SSO) through an external identity provider.
pub mod sign_on;

use askama::Template;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{form, page, show};
use ringfort_admin::access::session::{BrowserSession, SignInError};
use ringfort_base::redact::Redacted;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::{cookie, query, web};
use ringfort_node::Node;

const CODE_PARAM: Param = Param::from_pattern(LINK_PATH);

/// The route of a one-time sign-in link.
pub const LINK_PATH: &str = "/sign-in/link/{code}";
/// The route that forwards a signed-in user to the hosted app's web pages.
pub const CONTINUE_TO_APP_PATH: &str = web::sign_in::CONSOLE_SIGN_IN_PATH;

/// A page that forwards the browser to `next` with a `Refresh` header. An HTTP redirect would not
/// work: the browser would omit the `SameSite=Strict` session cookie after a navigation from
/// another site, and would block a form's redirect to another port.
#[derive(Template)]
#[template(path = "signed_on.html")]
struct ForwardPage<'n> {
    page: Page,
    next: &'n str,
}

#[derive(Template)]
#[template(path = "sign_in.html")]
struct SignInPage {
    page: Page,
    /// The name in the heading "Sign in to …". It is the app's name if `next` leads to the app's
    /// web pages, and this machine's name otherwise.
    destination_name: String,
    /// The path to open after the sign-in.
    next: String,
    has_sso_provider: bool,
    /// The error message of a failed single sign-on (SSO).
    failure: Option<String>,
}

impl SignInPage {
    fn new(node: &Node, context: &RequestContext, next: &str) -> Self {
        let app = node
            .app
            .running_package()
            .filter(|app| next.starts_with(CONTINUE_TO_APP_PATH) && app.manifest.web.is_some());
        Self {
            page: Page::new(node, context, Section::Standalone, "Sign in"),
            destination_name: app.map_or_else(
                || node.cluster.identity.name.clone(),
                |app| app.manifest.name.clone(),
            ),
            next: next.to_owned(),
            has_sso_provider: node.single_sign_on.is_configured(),
            failure: None,
        }
    }
}

#[derive(Template)]
#[template(path = "claim.html")]
struct ClaimPage {
    page: Page,
}

pub async fn sign_in_form(
    State(node): State<Node>,
    context: RequestContext,
    headers: HeaderMap,
    uri: Uri,
) -> HandlerResult {
    let query = Query::parse(&uri, &["next"])?;
    let next = page::safe_redirect_path(query.text("next")?.unwrap_or("/"));

    if context.is_htmx {
        // The browser's htmx library requested a page fragment, and was redirected here because the
        // session has ended. Tell htmx to open the sign-in page as a full page, not as a fragment.
        Ok(htmx_sign_in_redirect(&headers))
    } else if node.access.is_unclaimed() && !node.single_sign_on.is_configured() {
        Ok(page::see_other("/claim"))
    } else {
        page::render(&SignInPage::new(&node, &context, next))
    }
}

/// Builds a response that makes htmx leave its current page for the sign-in page.
fn htmx_sign_in_redirect(headers: &HeaderMap) -> Response {
    let current_uri = headers
        .get("hx-current-url")
        .and_then(|url| url.to_str().ok()?.parse::<Uri>().ok());
    let next = current_uri
        .and_then(|uri| uri.path_and_query().map(ToString::to_string))
        .unwrap_or_else(|| "/".to_owned());

    let location = format!(
        "/sign-in?next={}",
        show::escaped(page::safe_redirect_path(&next))
    );
    let location = HeaderValue::from_str(&location).unwrap_or(HeaderValue::from_static("/sign-in"));
    [(HeaderName::from_static("hx-redirect"), location)].into_response()
}

pub async fn sign_in(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let password = Redacted::new(form.text("password").to_owned());
    let session = node
        .access
        .sign_in(form.text("name"), password, context.caller.client_ip)
        .await
        .map_err(Problem::from)?;

    Ok(signed_in_response(
        &node,
        &context,
        &session,
        page::safe_redirect_path(form.text("next")),
    ))
}

/// Renders the sign-in page with the error of a failed single sign-on.
fn render_sign_on_failure(
    node: &Node,
    context: &RequestContext,
    error: SignInError,
    next: &str,
) -> HandlerResult {
    let problem = Problem::from(error);
    let context = RequestContext {
        current_url: "/sign-in".to_owned(),
        ..context.clone()
    };
    let sso_error = Some(show::sentence(&problem.detail));

    page::render_with_problem(
        &problem,
        &SignInPage {
            failure: sso_error,
            ..SignInPage::new(node, &context, next)
        },
    )
}

#[derive(Template)]
#[template(path = "link.html")]
struct LinkPage {
    page: Page,
    action_url: String,
}

/// `GET /sign-in/link/{code}`: signs the user in if they opened the link directly. Otherwise shows
/// a page with a confirmation button. Without the button, a mail scanner or chat preview could use
/// up the one-time link, and another site could sign the user in to an attacker's account.
pub async fn open_link(
    State(node): State<Node>,
    context: RequestContext,
    request: Request,
) -> HandlerResult {
    if is_opened_directly(&request) {
        return sign_in_with_link(&node, &context, request.uri()).await;
    }

    let page = Page::new(&node, &context, Section::Standalone, "Sign in");
    page::render(&LinkPage {
        page,
        action_url: context.current_url.clone(),
    })
}

/// Whether this is a `GET` that a person started from the address bar, a local program or the
/// console itself. Browsers report that in `Sec-Fetch-Site`. Without the header, the request must
/// come from this machine.
fn is_opened_directly(request: &Request) -> bool {
    let fetch_site = request
        .headers()
        .get("sec-fetch-site")
        .map(HeaderValue::as_bytes);
    let is_direct = match fetch_site {
        Some(fetch_site) => fetch_site == b"none" || fetch_site == b"same-origin",
        None => ringfort_http::peer::is_from_this_machine(request),
    };
    is_direct && request.method() == Method::GET
}

pub async fn confirm_link(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    sign_in_with_link(&node, &context, &uri).await
}

async fn sign_in_with_link(node: &Node, context: &RequestContext, uri: &Uri) -> HandlerResult {
    let code = CODE_PARAM.extract(uri)?;
    let next = query::parameter_bytes(uri, "next")?.unwrap_or_default();

    let session = node
        .access
        .sign_in_with_link(&code, context.caller.client_ip)
        .await
        .map_err(|error| match error {
            // An unknown or already used code gets a 404, like a page that does not exist.
            SignInError::WrongCode => {
                Problem::new(StatusCode::NOT_FOUND, "wrong_code", error.to_string())
            }
            SignInError::WrongNameOrPassword
            | SignInError::WrongCurrentPassword
            | SignInError::Refused(_)
            | SignInError::SignOnProviderFailed
            | SignInError::TooManyAttempts { .. }
            | SignInError::Node(_) => error.into(),
        })?;

    Ok(signed_in_response(
        node,
        context,
        &session,
        page::safe_redirect_path(&String::from_utf8_lossy(&next)),
    ))
}

pub async fn claim_form(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    if node.access.is_unclaimed() {
        let page = Page::new(&node, &context, Section::Standalone, "Welcome");
        page::render(&ClaimPage { page })
    } else {
        Ok(page::see_other("/sign-in"))
    }
}

pub async fn claim(State(node): State<Node>, context: RequestContext, form: Form) -> HandlerResult {
    let session = node
        .access
        .create_first_user(
            form.text("code"),
            form.text("name"),
            confirmed_password(&form)?,
            context.caller.client_ip,
        )
        .await
        .map_err(Problem::from)?;
    Ok(signed_in_response(&node, &context, &session, "/"))
}

/// Returns the new password if both password fields match. The user types it twice because the
/// input is masked.
pub fn confirmed_password(form: &Form) -> Result<Redacted<String>, Problem> {
    if form.text("password") == form.text("again") {
        return Ok(Redacted::new(form.text("password").to_owned()));
    }
    Err(form::field_error(
        "again",
        "password: the two are not the same",
    ))
}

/// Builds the response that sets the cookie of a new session and redirects to `next`.
pub fn signed_in_response(
    node: &Node,
    context: &RequestContext,
    session: &BrowserSession,
    next: &str,
) -> Response {
    let mut response = page::see_other(next);
    response.headers_mut().insert(
        header::SET_COOKIE,
        cookie::set_session(session, context.is_https, node.cluster.identity.cluster),
    );
    response
}

pub async fn continue_to_app(
    State(node): State<Node>,
    context: RequestContext,
    request: Request,
) -> HandlerResult {
    let url = web::sign_in::return_url(
        &node,
        request.extensions().get().copied(),
        request.headers(),
        request.uri(),
    )?;
    let page = Page::new(&node, &context, Section::Standalone, "Sign in");

    let mut response = page::render(&ForwardPage { page, next: &url })?;
    response.headers_mut().extend(
        HeaderValue::try_from(format!("0; url={url}").into_bytes())
            .map(|refresh| (header::REFRESH, refresh)),
    );
    Ok(response)
}

pub async fn sign_out(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.access.sign_out(&context.caller).await?;

    let mut response = page::see_other("/sign-in");
    response.headers_mut().insert(
        header::SET_COOKIE,
        cookie::clear_session(context.is_https, node.cluster.identity.cluster),
    );
    Ok(response)
}
