//! The middleware around every console handler. A handler only returns a page, a redirect or a
//! refusal (an error). The middleware adds the behaviour that all pages and forms share:
//!
//! - When a form is refused, its page is shown again with the error. All input except secrets is
//!   preserved.
//! - An edit form (HTML attribute `data-edit`) is refused if it is stale, that is, if the stored
//!   values have changed since the form was shown.
//! - If a handler answers a `POST` with a page, the page is stored and the browser is redirected to
//!   it (Post/Redirect/Get).
//! - A link to a page that the caller may not open becomes plain text.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};

use crate::data::imports::Imports;
use crate::dispatch::{self, Dispatcher, OriginalRequest};
use crate::form::controls::{ControlKind, PageForm};
use crate::form::edits::{EditId, EditLocks};
use crate::form::{self, Form, refill, results, stale};
use crate::html::{self, Document};
use crate::page::{self, HandlerResult, Refused, RequestContext, SnapshotUrl};
use crate::settings::shared;
use ringfort_http::origin;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::audit::Via;
use ringfort_proto::control;

/// The hidden field that holds the URL of the page that contains the form.
const PAGE_FIELD: &str = "_page";
/// The hidden field that marks a form for editing a key's value (HTML attribute `data-value-edit`).
/// The middleware runs such a form's handler under a lock, so that no other such edit on this
/// machine comes between the handler's version check and its write.
const VALUE_EDIT_FIELD: &str = "_value_edit";
/// The query parameters that select a success message. They are removed from the URL in
/// [`PAGE_FIELD`], so that an old success message does not appear beside a new refusal.
const SUCCESS_PARAMETERS: [&str; 5] = ["done", "deleted", "removed", "events", "gone"];
/// The maximum number of attempts to save an edit. Retries are rare. One is needed only if a
/// conflicting change arrives in the milliseconds between the staleness check and the write.
const EDIT_ATTEMPTS_MAX: usize = 3;

/// The state that the middleware shares between requests.
pub struct Responder {
    node: Node,
    pub dispatcher: Dispatcher,
    edit_locks: EditLocks,
}

/// A request, interpreted as the submission of a form.
struct Submission {
    method: &'static str,
    /// The URL to which the form was submitted.
    action_url: String,
    fields: Form,
    /// The URLs of the pages that may contain the form, the most likely one first.
    page_urls: Vec<String>,
}

pub async fn middleware(
    State(responder): State<Arc<Responder>>,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, body) = request.into_parts();
    parts.extensions.insert(Arc::clone(&responder));
    let original_request = OriginalRequest::of(&parts);

    let result = if parts.method == Method::POST {
        let fields = form::receive(&responder.node, &mut parts, body).await;
        Box::pin(responder.handle_post(&original_request, parts, fields, next)).await
    } else {
        Box::pin(responder.handle_get(&original_request, parts, next)).await
    };

    let response = match result {
        Ok(response) => response,
        Err(Refused(problem)) => {
            page::error_page(&responder.node, &original_request.context, &problem)
        }
    };
    page::add_security_headers(response)
}

impl Responder {
    pub fn new(node: &Node, imports: Arc<Imports>) -> Self {
        Self {
            node: node.clone(),
            dispatcher: Dispatcher::new(node, imports),
            edit_locks: EditLocks::default(),
        }
    }

    async fn handle_get(
        &self,
        original_request: &OriginalRequest,
        parts: Parts,
        next: Next,
    ) -> HandlerResult {
        if let Some(url_and_result_id) = results::parse_url(&parts.uri) {
            return results::show(
                &self.node,
                &original_request.context.caller,
                url_and_result_id,
            )
            .await;
        }

        let uri = parts.uri.clone();
        if dispatch::is_download(uri.path()) && origin::is_cross_origin(&parts.headers) {
            let detail = "a page of another origin cannot start a download of the console";
            return Err(Problem::new(StatusCode::FORBIDDEN, "cross_origin", detail).into());
        }

        let mut response = next.run(Request::from_parts(parts, ().into())).await;
        let Some(Refused(problem)) = response.extensions_mut().remove() else {
            return postprocess_response(response, &original_request.context).await;
        };

        // The user can correct an invalid filter or a refused download in the form. For those
        // errors, show the form's page again with the error. Any other error gets the error page.
        let is_invalid = matches!(
            problem.status,
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT | StatusCode::UNPROCESSABLE_ENTITY
        );
        let is_correctable =
            (is_invalid && uri.query().is_some()) || dispatch::is_download(uri.path());
        if !is_correctable {
            return Err(problem.into());
        }
        let Ok(fields) = Form::parse(uri.query().unwrap_or_default()) else {
            return Err(problem.into());
        };

        let action_url = uri.path().to_owned();
        let submission = Submission {
            method: "GET",
            page_urls: candidate_page_urls(&action_url),
            action_url,
            fields,
        };
        self.show_refusal(original_request, &submission, problem, None)
            .await
    }

    async fn handle_post(
        &self,
        original_request: &OriginalRequest,
        mut parts: Parts,
        fields: Form,
        next: Next,
    ) -> HandlerResult {
        let action_url = original_request.context.current_url.clone();
        let page_url_from_field = fields
            .non_empty(PAGE_FIELD)
            .map(page::safe_redirect_path)
            .filter(|url| dispatch::renderable_route(url).is_some());
        let page_urls: Vec<_> = page_url_from_field
            .map(str::to_owned)
            .into_iter()
            .chain(candidate_page_urls(&action_url))
            .collect();
        let current_url = page_urls.first().cloned().unwrap_or_else(|| "/".to_owned());
        let submission = Submission {
            method: "POST",
            action_url,
            fields,
            page_urls,
        };

        parts.extensions.insert(SnapshotUrl(current_url.clone()));
        let mut response = if submission.fields.has(stale::SHOWN_DIGESTS_FIELD) {
            match self
                .run_edit(original_request, &submission, &current_url, parts, next)
                .await
            {
                Ok(response) => response,
                Err(problem) => {
                    return self
                        .show_refusal(original_request, &submission, problem, None)
                        .await;
                }
            }
        } else {
            let _edit_guard = if submission.fields.has(VALUE_EDIT_FIELD) {
                Some(self.edit_locks.lock(&submission.action_url).await)
            } else {
                None
            };
            next.run(Request::from_parts(parts, ().into())).await
        };

        let refusal = response.extensions_mut().remove();
        let current_url = response
            .extensions_mut()
            .remove()
            .map_or(current_url, |SnapshotUrl(url)| url);
        let context = RequestContext {
            current_url,
            ..original_request.context.clone()
        };

        match refusal {
            Some(Refused(problem)) if dispatch::is_html(&response) => {
                let page_html = dispatch::read_html(response.into_body()).await?;
                self.show_refusal(original_request, &submission, problem, Some(page_html))
                    .await
            }
            Some(Refused(problem)) => {
                self.show_refusal(original_request, &submission, problem, None)
                    .await
            }
            None if response.status() == StatusCode::OK && dispatch::is_html(&response) => {
                let page_html =
                    postprocess_page(&dispatch::read_html(response.into_body()).await?, &context)?;
                results::store_and_redirect(&self.node, &context, page_html)
            }
            None => postprocess_response(response, &context).await,
        }
    }

    /// Runs the handler of an edit form, unless the form is stale. If the handler's write conflicts
    /// with a concurrent change, repeats both the staleness check and the handler.
    async fn run_edit(
        &self,
        original_request: &OriginalRequest,
        submission: &Submission,
        page_url: &str,
        parts: Parts,
        next: Next,
    ) -> Result<Response, Problem> {
        let mut last_edit_guard = self.edit_locks.lock(&submission.action_url).await;
        let edit_id = || {
            let audit_seq = self.node.control.state().audit.head().seq;
            EditId::new(
                &original_request.context.caller.name,
                &submission.action_url,
                &submission.fields,
                audit_seq,
            )
        };

        let mut is_partly_saved = false;
        let mut conflict_error = stale::repeated_conflict_error();

        for _ in 0..EDIT_ATTEMPTS_MAX {
            let caller = match self
                .check_edit(original_request, submission, page_url)
                .await
            {
                Ok(base_state) => original_request.context.caller.based_on(base_state),
                Err(problem) => {
                    // If this is a duplicate of a successful submission, repeat that submission's
                    // redirect. A duplicate can look stale because values are normalized: a
                    // submitted `24h` is stored as `1d`, which looks like somebody else's edit.
                    if let Some(response) = last_edit_guard.replay_if_duplicate(edit_id()) {
                        return Ok(response);
                    }
                    conflict_error = problem;
                    break;
                }
            };

            let mut request = Request::from_parts(parts.clone(), ().into());
            request.extensions_mut().insert(caller.clone());
            let mut response = next.clone().run(request).await;
            is_partly_saved |= caller.has_made_changes();

            match response.extensions_mut().get_mut() {
                Some(Refused(problem)) if problem.code == stale::CONFLICT_CODE => continue,
                Some(Refused(problem)) if is_partly_saved => {
                    *problem = stale::partial_save_refusal(problem)
                }
                Some(Refused(_)) | None => {}
            }
            last_edit_guard.record(edit_id(), &response);
            return Ok(response);
        }

        Err(if is_partly_saved {
            stale::partial_save_conflict(conflict_error)
        } else {
            conflict_error
        })
    }

    /// Checks that the form is not stale, by comparing the submission with a fresh rendering of
    /// `page_url`. Returns the cluster metadata from just before the rendering, on which the edit's
    /// write must be conditional.
    async fn check_edit(
        &self,
        original_request: &OriginalRequest,
        submission: &Submission,
        page_url: &str,
    ) -> Result<Arc<control::State>, Problem> {
        self.node.control.catch_up_if_possible().await;
        let base_state = self.node.control.state();

        let page_html = self
            .dispatcher
            .render_snapshot(original_request, page_url)
            .await?;
        submission.check_not_stale(&page_html)?;
        Ok(base_state)
    }

    /// Renders the page that contains the submitted form, with `problem` inserted. If the handler
    /// has already rendered that page, pass it as `page_html`.
    async fn show_refusal(
        &self,
        original_request: &OriginalRequest,
        submission: &Submission,
        problem: Problem,
        mut page_html: Option<String>,
    ) -> HandlerResult {
        let mut current_url = submission.page_urls.first();
        for url in &submission.page_urls {
            if page_html.is_none() {
                page_html = self
                    .dispatcher
                    .render_snapshot(original_request, url)
                    .await
                    .ok();
                current_url = Some(url);
            }
        }
        let (Some(page_html), Some(current_url)) = (page_html, current_url) else {
            return Err(problem.into());
        };

        // Add the hidden fields before filling in the submitted values, so that the digests for the
        // staleness check are computed from the stored values.
        let page_html = postprocess_page(
            &page_html,
            &RequestContext {
                current_url: current_url.clone(),
                ..original_request.context.clone()
            },
        )?;

        let mut document = Document::parse(&page_html)?;
        let form = submission.find_form(&document);
        refill::show_refusal(&mut document, form.as_ref(), &submission.fields, &problem);
        Ok(page::with_status_of(
            &problem,
            Html(document.render()).into_response(),
        ))
    }
}

impl Submission {
    fn find_form(&self, document: &Document<'_>) -> Option<PageForm> {
        PageForm::find(document, self.method, &self.action_url, &self.fields)
    }

    fn check_not_stale(&self, page_html: &str) -> Result<(), Problem> {
        let document = Document::parse(page_html)?;
        let form = self
            .find_form(&document)
            .ok_or_else(stale::form_gone_error)?;
        stale::check(&document, &form, &self.fields)
    }
}

/// Returns the URLs of the pages that may contain a form with this `action_url`: that URL, the
/// matching settings page if there is one, and the URL's parent paths.
fn candidate_page_urls(action_url: &str) -> Vec<String> {
    let path = action_url.split('?').next().unwrap_or_default();
    let parent_paths =
        std::iter::successors(Some(path), |path| Some(path.rsplit_once('/')?.0)).skip(1);
    let page_urls = [action_url]
        .into_iter()
        .chain(shared::page_path_for_action(path))
        .chain(parent_paths)
        .filter(|url| dispatch::renderable_route(url).is_some());
    page_urls.map(str::to_owned).collect()
}

async fn postprocess_response(response: Response, context: &RequestContext) -> HandlerResult {
    if !dispatch::is_html(&response) {
        return Ok(response);
    }

    let (mut parts, body) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    let page_html = postprocess_page(&dispatch::read_html(body).await?, context)?;
    Ok(Response::from_parts(parts, page_html.into()))
}

/// Adds this middleware's hidden fields to the page's forms. Also disables links to pages that the
/// caller may not open.
pub fn postprocess_page(page_html: &str, context: &RequestContext) -> Result<String, Problem> {
    let mut document = Document::parse(page_html)?;
    let current_url = without_success_parameters(&context.current_url);
    let hidden_input = |name, value: &str| {
        format!(
            "<input type=\"hidden\" name=\"{name}\" value=\"{}\">",
            html::escape(value)
        )
    };

    for form in PageForm::all_in(&document) {
        let element = &document[form.element];
        let has_visible_input = form
            .controls
            .iter()
            .any(|control| control.kind.is_visible());
        let is_edit_form = element.has_attr("data-edit");
        if element.attr("method").as_deref() != Some("post") || !(has_visible_input || is_edit_form)
        {
            continue;
        }

        // The hidden fields are inserted at the start of the form, because the server ignores any
        // fields that follow the file in an upload.
        let mut hidden_fields = String::new();
        if element.attr("action").as_deref() != Some(&current_url) {
            hidden_fields += &hidden_input(PAGE_FIELD, &current_url);
        }
        let has_version_field = form
            .controls
            .iter()
            .any(|control| control.kind == ControlKind::Version);
        if is_edit_form {
            hidden_fields += &hidden_input(
                stale::SHOWN_DIGESTS_FIELD,
                &stale::shown_digests(&document, &form),
            );
        } else if element.has_attr("data-value-edit") {
            hidden_fields += &hidden_input(VALUE_EDIT_FIELD, "");
        }

        // With autocomplete, the Back button would put old input into a form whose hidden fields
        // are current. That input would pass the staleness check and undo somebody else's change.
        if is_edit_form || has_version_field {
            document[form.element].set_attr("autocomplete", "off");
        }
        document.prepend(form.element, hidden_fields);
    }

    // Keep all links for an anonymous caller. Following a link to a protected page takes that
    // caller to the sign-in page.
    if context.caller.via != Via::Anonymous {
        disable_forbidden_links(&mut document, context);
    }
    Ok(document.render())
}

fn disable_forbidden_links(document: &mut Document<'_>, context: &RequestContext) {
    let routes = crate::route_set().routes;
    if routes
        .iter()
        .all(|route| dispatch::check_access(&context.caller, route).is_ok())
    {
        return;
    }

    for link_id in document.elements_by_tag("a") {
        let link = &mut document[link_id];
        let route = link
            .attr("href")
            .and_then(|url| dispatch::route_of("GET", &url));
        if route.is_some_and(|route| dispatch::check_access(&context.caller, route).is_err()) {
            link.remove_attr("href");
            // Buttons and "see more" links (CSS class `onward`) are meaningless as plain text, so
            // hide them.
            link.toggle_attr(
                "hidden",
                link.has_class("button") || link.has_class("onward"),
            );
        }
    }
}

fn without_success_parameters(url: &str) -> String {
    let Some((path, query)) = url.split_once('?') else {
        return url.to_owned();
    };

    let is_success_parameter =
        |pair: &&str| SUCCESS_PARAMETERS.contains(&pair.split('=').next().unwrap_or_default());
    let remaining_pairs: Vec<_> = query
        .split('&')
        .filter(|pair| !is_success_parameter(pair))
        .collect();
    if remaining_pairs.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{}", remaining_pairs.join("&"))
    }
}
