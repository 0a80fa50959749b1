//! Redirects a form to the page that answers it, such as a new token's secret. A reload then
//! repeats nothing, and shows the form's own page.

use axum::http::{StatusCode, Uri};
use axum::response::{Html, IntoResponse};

use crate::page::{self, Answer, Visit};
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_runtime::caller::Caller;

/// Comes last in a URL.
const PARAMETER: &str = "result=";

/// Returns the redirect to the result, which stands in for the page of the visit.
pub fn redirect_to(node: &Node, visit: &Visit, html: String) -> Answer {
    let id = node.form_results.store(&visit.caller.name, html)?;
    let separator = if visit.here.contains('?') { '&' } else { '?' };
    Ok(page::see_other(&format!(
        "{}{separator}{PARAMETER}{id}",
        visit.here
    )))
}

/// The page and the id of the result that a URL names.
pub fn parse_url(uri: &Uri) -> Option<(&str, &str)> {
    let (before, id) = uri.path_and_query()?.as_str().rsplit_once(PARAMETER)?;
    Some((before.strip_suffix(['?', '&'])?, id))
}

/// Shows a result once, and afterwards redirects to its page.
pub async fn show(node: &Node, caller: &Caller, (page, id): (&str, &str)) -> Answer {
    match node.form_results.take(&caller.name, id).await {
        Ok(Some(html)) => Ok(Html(html).into_response()),
        Ok(None) => Ok(page::see_other(page)),
        Err(why) => {
            let detail = format!(
                "the form was accepted, but the machine that keeps its result for a minute does not \
                 respond ({why})"
            );
            Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", detail).into())
        }
    }
}
