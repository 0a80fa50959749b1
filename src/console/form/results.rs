//! Delivers the result page of a `POST`, such as the page that shows a new token's secret.
//!
//! The page is stored, and the browser is redirected to a URL that serves it once
//! (Post/Redirect/Get). A reload does not repeat the action, but returns to the form's page.

use axum::http::{StatusCode, Uri};
use axum::response::{Html, IntoResponse};

use crate::page::{self, HandlerResult, RequestContext};
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_runtime::caller::Caller;

/// The start of the query parameter that holds a stored result's id. This parameter always comes
/// last in the URL.
const RESULT_ID_PREFIX: &str = "result=";

/// Stores the result page, and redirects to the current URL with the id of the result added.
pub fn store_and_redirect(node: &Node, context: &RequestContext, html: String) -> HandlerResult {
    let result_id = node.form_results.store(&context.caller.name, html)?;
    let parameter = format!("{RESULT_ID_PREFIX}{result_id}");
    Ok(page::redirect_with_parameter(
        &context.current_url,
        &parameter,
    ))
}

/// Splits a URL into the URL of the form's page and the result id. Returns `None` if the URL has no
/// result id.
pub fn parse_url(uri: &Uri) -> Option<(&str, &str)> {
    let (page_url, result_id) = uri
        .path_and_query()?
        .as_str()
        .rsplit_once(RESULT_ID_PREFIX)?;
    Some((page_url.strip_suffix(['?', '&'])?, result_id))
}

/// Shows a stored result once. Later requests are redirected to the form's page.
pub async fn show(
    node: &Node,
    caller: &Caller,
    (page_url, result_id): (&str, &str),
) -> HandlerResult {
    match node.form_results.take(&caller.name, result_id).await {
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
