//! Single sign-on with OpenID Connect. `/sign-in/oidc` redirects the browser to the identity
//! provider. The provider then redirects the browser to `CALLBACK_PATH`.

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

/// The size limit of the query parameter `next`, the path to open after the sign-in. The path is
/// stored in a cookie, and browsers drop cookies larger than 4 KiB.
const NEXT_PATH_BYTES_MAX: usize = 2048;

/// Returns the base URL that the browser used to reach this console. An attacker gains nothing by
/// forging the host headers, because the identity provider redirects only to pre-registered URLs.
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
    if !node.single_sign_on.is_configured() {
        return Ok(page::see_other("/sign-in"));
    }

    let query = Query::parse(&uri, &["next"])?;
    let next = page::safe_redirect_path(
        query
            .text("next")?
            .filter(|next| next.len() <= NEXT_PATH_BYTES_MAX)
            .unwrap_or("/"),
    );

    let flow = SignOnFlow::new(&base_url(&context, &headers, &uri), next)?;
    let mut response = match node.single_sign_on.begin(&flow).await {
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

/// Handles the provider's callback. Responds with a page and a `Refresh` header, not with an HTTP
/// redirect. A redirect would continue a navigation that began on the provider's site, so the
/// browser would omit the `SameSite=Strict` session cookie.
pub async fn finish(
    State(node): State<Node>,
    context: RequestContext,
    headers: HeaderMap,
    uri: Uri,
) -> HandlerResult {
    if !node.single_sign_on.is_configured() {
        return Ok(page::see_other("/sign-in"));
    }

    // Ignore unknown query parameters, because providers add their own.
    let optional_parameter = |name| {
        query::parameter_bytes(&uri, name)
            .map(|value| value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    };
    let callback_params = CallbackParams {
        state: optional_parameter("state")?,
        code: optional_parameter("code")?,
        issuer: optional_parameter("iss")?,
        error: optional_parameter("error")?,
        error_description: optional_parameter("error_description")?,
    };

    let cluster_id = node.cluster.identity.cluster;
    let state = callback_params.state.as_deref().unwrap_or_default();
    let (flow, flow_removal_cookie) =
        cookie::find_sign_on(state, &headers, context.is_https, cluster_id).unzip();

    let path_prefix = under_path::forwarded_prefix(&headers).unwrap_or_default();
    let next = flow.as_ref().map_or("/", |flow| &flow.next_page);
    let next = page::safe_redirect_path(
        next.strip_prefix(&path_prefix)
            .filter(|rest| rest.starts_with('/'))
            .unwrap_or(next),
    );

    let session = match node
        .single_sign_on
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
        cookie::set_session(&session, context.is_https, cluster_id),
    );
    if let Some(cookie) = flow_removal_cookie {
        headers.append(header::SET_COOKIE, cookie);
    }
    headers.extend(
        HeaderValue::try_from(format!("0; url={path_prefix}{next}").into_bytes())
            .map(|refresh| (header::REFRESH, refresh)),
    );
    Ok(response)
}
