//! `/sign-in`, `/sign-out`, `/claim` and one-time links begin and end sessions. `Node` checks the
//! credentials. These handlers turn its result into a cookie or a message.

pub mod sign_on;

use askama::Template;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{form, page, show};
use ringfort_admin::access::session::{Session, SignInError};
use ringfort_base::redact::Redacted;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::{cookie, query, web};
use ringfort_node::Node;

const CODE_PARAM: Param = Param::from_pattern(LINK);

/// A one-time link's path, as axum matches it.
pub const LINK: &str = "/sign-in/link/{code}";
pub const TO_APP: &str = web::sign_in::CONSOLE_PATH;

/// A page that forwards the browser with a `Refresh` header, for the cases in which a redirect
/// would not work.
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
    /// The name of the app or machine that the visitor signs in to.
    destination: String,
    next: String,
    has_provider: bool,
    /// Why a single sign-on has failed.
    failure: Option<String>,
}

impl SignInPage {
    fn new(node: &Node, visit: &Visit, next: &str) -> Self {
        let app = node
            .app
            .package()
            .filter(|app| next.starts_with(TO_APP) && app.manifest.web.is_some());
        Self {
            page: Page::new(node, visit, Section::Outside, "Sign in"),
            destination: app.map_or_else(
                || node.cluster.who.name.clone(),
                |app| app.manifest.name.clone(),
            ),
            next: next.to_owned(),
            has_provider: node.sign_on.is_set_up(),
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
    visit: Visit,
    headers: HeaderMap,
    uri: Uri,
) -> Answer {
    let query = Query::parse(&uri, &["next"])?;
    let next = page::local_path(query.text("next")?.unwrap_or("/"));

    if visit.is_htmx {
        // htmx requested a fragment after the session ended, so the whole page must be replaced.
        Ok(htmx_sign_in_redirect(&headers))
    } else if node.access.is_unclaimed() && !node.sign_on.is_set_up() {
        Ok(page::see_other("/claim"))
    } else {
        page::render(&SignInPage::new(&node, &visit, next))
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

    let location = format!("/sign-in?next={}", show::escaped(page::local_path(&next)));
    let location = HeaderValue::from_str(&location).unwrap_or(HeaderValue::from_static("/sign-in"));
    [(HeaderName::from_static("hx-redirect"), location)].into_response()
}

pub async fn sign_in(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let password = Redacted::new(form.text("password").to_owned());
    let session = node
        .access
        .sign_in(form.text("name"), password, visit.caller.from)
        .await
        .map_err(Problem::from)?;

    Ok(signed_in(
        &node,
        &visit,
        &session,
        page::local_path(form.text("next")),
    ))
}

/// Renders the sign-in page with the error of a failed single sign-on.
fn render_sign_on_failure(node: &Node, visit: &Visit, error: SignInError, next: &str) -> Answer {
    let problem = Problem::from(error);
    let visit = Visit {
        current_url: "/sign-in".to_owned(),
        ..visit.clone()
    };
    let failure = Some(show::sentence(&problem.detail));

    page::render_refused(
        &problem,
        &SignInPage {
            failure,
            ..SignInPage::new(node, &visit, next)
        },
    )
}

#[derive(Template)]
#[template(path = "link.html")]
struct LinkPage {
    page: Page,
    action: String,
}

/// `GET /sign-in/link/{code}`: signs in a person who opened the link directly. Other requests get a
/// button first, because mail scanners and chat previews also follow links, and because another
/// site must not be able to choose the visitor's account.
pub async fn open_link(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    if is_opened_directly(&request) {
        return follow_link(&node, &visit, request.uri()).await;
    }

    let page = Page::new(&node, &visit, Section::Outside, "Sign in");
    page::render(&LinkPage {
        page,
        action: visit.current_url.clone(),
    })
}

/// Whether a person opened the link directly. Browsers report the origin of a navigation in
/// `Sec-Fetch-Site`. A client without that header must be on this machine.
fn is_opened_directly(request: &Request) -> bool {
    let site = request
        .headers()
        .get("sec-fetch-site")
        .map(HeaderValue::as_bytes);
    let is_direct = match site {
        Some(site) => site == b"none" || site == b"same-origin",
        None => ringfort_http::peer::is_local(request),
    };
    is_direct && request.method() == Method::GET
}

pub async fn use_link(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    follow_link(&node, &visit, &uri).await
}

async fn follow_link(node: &Node, visit: &Visit, uri: &Uri) -> Answer {
    let code = CODE_PARAM.extract(uri)?;
    let next = query::bytes_of(uri, "next")?.unwrap_or_default();

    let session = node
        .access
        .use_link(&code, visit.caller.from)
        .await
        .map_err(|error| match error {
            // A link with an unknown or used code responds like a page that does not exist.
            SignInError::WrongCode => {
                Problem::new(StatusCode::NOT_FOUND, "wrong_code", error.to_string())
            }
            SignInError::Wrong
            | SignInError::WrongCurrent
            | SignInError::Refused(_)
            | SignInError::ProviderFails
            | SignInError::TooMany { .. }
            | SignInError::Node(_) => error.into(),
        })?;

    Ok(signed_in(
        node,
        visit,
        &session,
        page::local_path(&String::from_utf8_lossy(&next)),
    ))
}

pub async fn claim_form(State(node): State<Node>, visit: Visit) -> Answer {
    if node.access.is_unclaimed() {
        let page = Page::new(&node, &visit, Section::Outside, "Welcome");
        page::render(&ClaimPage { page })
    } else {
        Ok(page::see_other("/sign-in"))
    }
}

pub async fn claim(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let session = node
        .access
        .claim(
            form.text("code"),
            form.text("name"),
            confirmed_password(&form)?,
            visit.caller.from,
        )
        .await
        .map_err(Problem::from)?;
    Ok(signed_in(&node, &visit, &session, "/"))
}

/// Returns the new password if both of its fields match. It is typed twice because it is masked.
pub fn confirmed_password(form: &Form) -> Result<Redacted<String>, Problem> {
    if form.text("password") == form.text("again") {
        return Ok(Redacted::new(form.text("password").to_owned()));
    }
    Err(form::invalid("again", "password: the two are not the same"))
}

/// Builds the response that sets the cookie of a new session and redirects to `next`.
pub fn signed_in(node: &Node, visit: &Visit, session: &Session, next: &str) -> Response {
    let mut response = page::see_other(next);
    response.headers_mut().insert(
        header::SET_COOKIE,
        cookie::set(session, visit.secure, node.cluster.who.cluster),
    );
    response
}

pub async fn continue_to_app(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let url = web::sign_in::return_url(
        &node,
        request.extensions().get().copied(),
        request.headers(),
        request.uri(),
    )?;
    let page = Page::new(&node, &visit, Section::Outside, "Sign in");

    let mut response = page::render(&ForwardPage { page, next: &url })?;
    response.headers_mut().extend(
        HeaderValue::try_from(format!("0; url={url}").into_bytes())
            .map(|location| (header::REFRESH, location)),
    );
    Ok(response)
}

pub async fn sign_out(State(node): State<Node>, visit: Visit) -> Answer {
    node.access.sign_out(&visit.caller).await?;

    let mut response = page::see_other("/sign-in");
    response.headers_mut().insert(
        header::SET_COOKIE,
        cookie::clear(visit.secure, node.cluster.who.cluster),
    );
    Ok(response)
}
