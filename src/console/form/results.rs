//! Redirects a submitted form to its result page, such as the one with a new token's secret. A
//! reload then shows the form's own page, and does not repeat the action.

use axum::http::{StatusCode, Uri};
use axum::response::{Html, IntoResponse};

use crate::page::{self, Answer, Visit};
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_runtime::caller::Caller;

/// The query parameter with the id of a result. It is always the last one in a URL.
const PARAMETER: &str = "result=";

/// Stores the result page, and redirects to the visit's URL with the id of the result added.
pub fn redirect_to(node: &Node, visit: &Visit, html: String) -> Answer {
    let id = node.form_results.store(&visit.caller.name, html)?;
    let parameter = format!("{PARAMETER}{id}");
    Ok(page::see_with_parameter(&visit.current_url, &parameter))
}

/// Splits a URL into the page's own URL and the id of a result. Returns `None` if it has no such
/// id.
pub fn parse_url(uri: &Uri) -> Option<(&str, &str)> {
    let (before, id) = uri.path_and_query()?.as_str().rsplit_once(PARAMETER)?;
    Some((before.strip_suffix(['?', '&'])?, id))
}

/// Shows a result once, and afterwards redirects to its page.
pub async fn show(node: &Node, caller: &Caller, (page, id): (&str, &str)) -> Answer {
    match node.form_results.take(&caller.name, id).await {
        Ok(Some(html)) => Ok(Html(html).into_response()),
        Ok(None) => Ok(page::see_other(page)),
        Err(error) => {
            let detail = format!(
                "the form was accepted, but the machine that keeps its result for a minute does not \
                 respond ({error})"
            );
            Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", detail).into())
        }
    }
}
