//! Single sign-on: `/sign-in/oidc` redirects the browser to the OpenID provider, which redirects it
//! back to the callback.

use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Uri, header};

use super::{ForwardPage, render_sign_on_failure};
use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use crate::under_path;
use ringfort_admin::access::session::sign_on::{CallbackParams, SignOnFlow};
use ringfort_http::cookie;
use ringfort_http::query::{self, Query};
use ringfort_node::Node;

pub use ringfort_admin::access::session::sign_on::CALLBACK_PATH;

/// The size limit of `next`, the path to open after the sign-in. The path is stored in a cookie,
/// and browsers drop cookies larger than 4 KiB.
const NEXT_BYTES_MAX: usize = 2048;

/// Returns the base URL under which the browser reaches this console. Forging the host headers
/// gains an attacker nothing, because the provider redirects only to registered addresses.
fn base_url(context: &RequestContext, headers: &HeaderMap, uri: &Uri) -> String {
    let first_header_value =
        |name| Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim());
    let scheme = if context.is_https { "https" } else { "http" };
    let host = first_header_value("x-forwarded-host")
        .or_else(|| first_header_value("host"))
        .or_else(|| Some(uri.authority()?.as_str()));
    format!(
        "{scheme}://{}{}",
        host.unwrap_or_default(),
        under_path::forwarded_prefix(headers).unwrap_or_default()
    )
}

pub async fn begin(
    State(node): State<Node>,
    context: RequestContext,
    headers: HeaderMap,
    uri: Uri,
) -> HandlerResult {
    if !node.sign_on.is_set_up() {
        return Ok(page::see_other("/sign-in"));
    }

    let query = Query::parse(&uri, &["next"])?;
    let next = page::safe_redirect_path(
        query
            .text("next")?
            .filter(|next| next.len() <= NEXT_BYTES_MAX)
            .unwrap_or("/"),
    );

    let flow = SignOnFlow::new(&base_url(&context, &headers, &uri), next)?;
    let mut response = match node.sign_on.begin(&flow).await {
        Ok(url) => page::see_other(&url),
        Err(error) => return render_sign_on_failure(&node, &context, error, next),
    };
    response.headers_mut().insert(
        header::SET_COOKIE,
        cookie::begin_sign_on(
            &flow,
            &headers,
            context.is_https,
            node.cluster.identity.cluster,
        ),
    );
    Ok(response)
}

/// Handles the provider's callback, and responds with a page that forwards the browser. A redirect
/// would still count as coming from the provider's site, so the browser would omit the session's
/// `SameSite=Strict` cookie.
pub async fn finish(
    State(node): State<Node>,
    context: RequestContext,
    headers: HeaderMap,
    uri: Uri,
) -> HandlerResult {
    if !node.sign_on.is_set_up() {
        return Ok(page::see_other("/sign-in"));
    }

    // Read the parameters one by one and ignore unknown ones, because providers add their own.
    let parameter = |name| {
        query::parameter_bytes(&uri, name)
            .map(|value| value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    };
    let callback_params = CallbackParams {
        state: parameter("state")?,
        code: parameter("code")?,
        issuer: parameter("iss")?,
        error: parameter("error")?,
        error_description: parameter("error_description")?,
    };

    let cluster = node.cluster.identity.cluster;
    let state = callback_params.state.as_deref().unwrap_or_default();
    let (flow, clear_flow_cookie) =
        cookie::find_sign_on(state, &headers, context.is_https, cluster).unzip();

    let path_prefix = under_path::forwarded_prefix(&headers).unwrap_or_default();
    let next = flow.as_ref().map_or("/", |flow| &flow.next);
    let next = page::safe_redirect_path(
        next.strip_prefix(&path_prefix)
            .filter(|rest| rest.starts_with('/'))
            .unwrap_or(next),
    );

    let session = match node
        .sign_on
        .finish(flow.as_ref(), callback_params, context.caller.client_ip)
        .await
    {
        Ok(session) => session,
        Err(error) => return render_sign_on_failure(&node, &context, error, next),
    };

    let mut response = page::render(&ForwardPage {
        page: Page::new(&node, &context, Section::Standalone, "Sign in"),
        next,
    })?;
    let headers = response.headers_mut();
    headers.append(
        header::SET_COOKIE,
        cookie::set_session(&session, context.is_https, cluster),
    );
    if let Some(cookie) = clear_flow_cookie {
        headers.append(header::SET_COOKIE, cookie);
    }
    headers.extend(
        HeaderValue::try_from(format!("0; url={path_prefix}{next}").into_bytes())
            .map(|refresh| (header::REFRESH, refresh)),
    );
    Ok(response)
}
