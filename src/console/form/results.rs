//! Delivers the page that results from a `POST`, such as the page with a new token's secret. The
//! page is stored, and the browser is redirected to fetch it once. A reload then shows the form's
//! own page, and does not repeat the action.

use axum::http::{StatusCode, Uri};
use axum::response::{Html, IntoResponse};

use crate::page::{self, HandlerResult, RequestContext};
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_runtime::caller::Caller;

/// The query parameter with the id of a result. It is always the last one in a URL.
const RESULT_PARAMETER: &str = "result=";

/// Stores the result page, and redirects to the current URL with the id of the result added.
pub fn store_and_redirect(node: &Node, context: &RequestContext, html: String) -> HandlerResult {
    let id = node.form_results.store(&context.caller.name, html)?;
    let parameter = format!("{RESULT_PARAMETER}{id}");
    Ok(page::redirect_with_parameter(
        &context.current_url,
        &parameter,
    ))
}

/// Splits a URL into the page's own URL and the id of a result. Returns `None` if the URL has no
/// result id.
pub fn parse_url(uri: &Uri) -> Option<(&str, &str)> {
    let (page_url, id) = uri
        .path_and_query()?
        .as_str()
        .rsplit_once(RESULT_PARAMETER)?;
    Some((page_url.strip_suffix(['?', '&'])?, id))
}

/// Shows a stored result once. Later requests are redirected to the form's page.
pub async fn show(node: &Node, caller: &Caller, (page_url, id): (&str, &str)) -> HandlerResult {
    match node.form_results.take(&caller.name, id).await {
        Ok(Some(html)) => Ok(Html(html).into_response()),
        Ok(None) => Ok(page::see_other(page_url)),
        Err(error) => {
            let detail = format!(
                "the form was accepted, but the machine that keeps its result for a minute does not \
                 respond ({error})"
            );
            Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", detail).into())
        }
    }
}
