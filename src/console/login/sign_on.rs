//! `/sign-in/oidc` sends the browser to the OpenID provider, and its callback takes it back.

use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Uri, header};

use super::{SignedOn, offer_again};
use crate::page::{self, Answer, Page, Section, Visit};
use crate::under_path;
use ringfort_admin::access::session::sign_on::{Flow, Returned};
use ringfort_http::cookie;
use ringfort_http::query::{self, Query};
use ringfort_node::Node;

pub use ringfort_admin::access::session::sign_on::CALLBACK;

/// A browser drops a cookie of more than 4 KiB.
const NEXT_BYTES_MAX: usize = 2048;

/// Where the browser finds this console. A false header gains nothing, because the provider allows
/// only registered addresses.
fn base(visit: &Visit, headers: &HeaderMap, uri: &Uri) -> String {
    let first = |name| Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim());
    let scheme = if visit.secure { "https" } else { "http" };
    let host = first("x-forwarded-host")
        .or_else(|| first("host"))
        .or_else(|| Some(uri.authority()?.as_str()));
    format!(
        "{scheme}://{}{}",
        host.unwrap_or_default(),
        under_path::prefix_of(headers).unwrap_or_default()
    )
}

pub async fn begin(State(node): State<Node>, visit: Visit, headers: HeaderMap, uri: Uri) -> Answer {
    if !node.sign_on.is_set_up() {
        return Ok(page::see_other("/sign-in"));
    }
    let query = Query::parse(&uri, &["next"])?;
    let next = page::local_path(
        query
            .text("next")?
            .filter(|next| next.len() <= NEXT_BYTES_MAX)
            .unwrap_or("/"),
    );
    let flow = Flow::new(&base(&visit, &headers, &uri), next)?;
    let mut response = match node.sign_on.begin(&flow).await {
        Ok(url) => page::see_other(&url),
        Err(error) => return offer_again(&node, &visit, error, next),
    };
    response.headers_mut().insert(
        header::SET_COOKIE,
        cookie::begin_flow(&flow, &headers, visit.secure, node.cluster.who.cluster),
    );
    Ok(response)
}

/// Ends in a page. A redirect would still count as coming from the provider's site, and so lack the
/// session's strict cookie.
pub async fn finish(
    State(node): State<Node>,
    visit: Visit,
    headers: HeaderMap,
    uri: Uri,
) -> Answer {
    if !node.sign_on.is_set_up() {
        return Ok(page::see_other("/sign-in"));
    }
    // Providers add parameters of their own.
    let text = |name| {
        query::bytes_of(&uri, name)
            .map(|it| it.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    };
    let returned = Returned {
        state: text("state")?,
        code: text("code")?,
        issuer: text("iss")?,
        error: text("error")?,
        error_description: text("error_description")?,
    };
    let cluster = node.cluster.who.cluster;
    let state = returned.state.as_deref().unwrap_or_default();
    let (flow, end_of_flow) = cookie::find_flow(state, &headers, visit.secure, cluster).unzip();
    let prefix = under_path::prefix_of(&headers).unwrap_or_default();
    let next = flow.as_ref().map_or("/", |flow| &flow.next);
    let next = page::local_path(
        next.strip_prefix(&prefix)
            .filter(|rest| rest.starts_with('/'))
            .unwrap_or(next),
    );
    let session = match node
        .sign_on
        .finish(flow.as_ref(), returned, visit.caller.from)
        .await
    {
        Ok(session) => session,
        Err(error) => return offer_again(&node, &visit, error, next),
    };
    let mut response = page::render(&SignedOn {
        page: Page::new(&node, &visit, Section::Outside, "Sign in"),
        next,
    })?;
    let headers = response.headers_mut();
    headers.append(
        header::SET_COOKIE,
        cookie::set(&session, visit.secure, cluster),
    );
    if let Some(cookie) = end_of_flow {
        headers.append(header::SET_COOKIE, cookie);
    }
    headers.extend(
        HeaderValue::try_from(format!("0; url={prefix}{next}").into_bytes())
            .map(|to| (header::REFRESH, to)),
    );
    Ok(response)
}
