//! The middleware around every handler of the console. It gives all pages and forms the same
//! behaviour, so a handler only returns a page, a redirect or a refusal:
//!
//! - A refusal is shown on the page of its form, which keeps all input except secrets.
//! - A form with the HTML attribute `data-edit` is refused as stale if the stored values that it
//!   edits have changed since it was shown.
//! - A page returned for a `POST` is delivered through a redirect (Post/Redirect/Get).
//! - A link to a page that the visitor may not open becomes plain text.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};

use crate::data::imports::Imports;
use crate::dispatch::{self, Dispatcher, Visitor};
use crate::form::controls::{ControlKind, PageForm};
use crate::form::edits::{EditId, EditLocks};
use crate::form::{self, Form, refill, results, stale};
use crate::html::{self, Document};
use crate::page::{self, HandlerResult, Refused, RequestContext, Snapshot};
use crate::settings::shared;
use ringfort_http::origin;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::audit::Via;
use ringfort_proto::control;

/// The hidden field with the URL of a form's page.
const PAGE_FIELD: &str = "_page";
/// The hidden field that marks a form with the attribute `data-value-edit`, which edits a key's
/// value. Its handler checks the value's version and then writes, in two steps, so the middleware
/// runs the handler under a lock.
const VALUE_EDIT_FIELD: &str = "_value_edit";
/// The query parameters that show a success message. They are removed from the URL of a form's
/// page, so that an old success does not appear beside a new refusal.
const SUCCESS_PARAMETERS: [&str; 5] = ["done", "deleted", "removed", "events", "gone"];
/// The most attempts to save an edit. Few suffice, because an edit is retried only if another
/// change arrives in the milliseconds between the check for a stale form and the write.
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
    url: String,
    fields: Form,
    /// The URLs of the pages that may contain the form, the most likely one first.
    pages: Vec<String>,
}

pub async fn middleware(
    State(responder): State<Arc<Responder>>,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, body) = request.into_parts();
    parts.extensions.insert(Arc::clone(&responder));
    let visitor = Visitor::of(&parts);

    let result = if parts.method == Method::POST {
        let fields = form::receive(&responder.node, &mut parts, body).await;
        Box::pin(responder.handle_post(&visitor, parts, fields, next)).await
    } else {
        Box::pin(responder.handle_get(&visitor, parts, next)).await
    };

    let response = match result {
        Ok(response) => response,
        Err(Refused(problem)) => page::error_page(&responder.node, &visitor.context, &problem),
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

    async fn handle_get(&self, visitor: &Visitor, parts: Parts, next: Next) -> HandlerResult {
        if let Some(url_and_result_id) = results::parse_url(&parts.uri) {
            return results::show(&self.node, &visitor.context.caller, url_and_result_id).await;
        }

        let uri = parts.uri.clone();
        if dispatch::is_download(uri.path()) && origin::is_cross_origin(&parts.headers) {
            let detail = "a page of another origin cannot start a download of the console";
            return Err(Problem::new(StatusCode::FORBIDDEN, "cross_origin", detail).into());
        }

        let mut response = next.run(Request::from_parts(parts, ().into())).await;
        let Some(Refused(problem)) = response.extensions_mut().remove() else {
            return postprocess_response(response, &visitor.context).await;
        };

        // A refused `GET` is shown on a form only if the user can correct it there. That holds for
        // an invalid filter and for a refused download.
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

        let url = uri.path().to_owned();
        let submission = Submission {
            method: "GET",
            pages: candidate_pages(&url),
            url,
            fields,
        };
        self.show_refusal(visitor, &submission, problem, None).await
    }

    async fn handle_post(
        &self,
        visitor: &Visitor,
        mut parts: Parts,
        fields: Form,
        next: Next,
    ) -> HandlerResult {
        let url = visitor.context.current_url.clone();
        let page_from_field = fields
            .non_empty(PAGE_FIELD)
            .map(page::safe_redirect_path)
            .filter(|url| dispatch::renderable_route(url).is_some());
        let pages: Vec<_> = page_from_field
            .map(str::to_owned)
            .into_iter()
            .chain(candidate_pages(&url))
            .collect();
        let current_url = pages.first().cloned().unwrap_or_else(|| "/".to_owned());
        let submission = Submission {
            method: "POST",
            url,
            fields,
            pages,
        };

        parts.extensions.insert(Snapshot(current_url.clone()));
        let mut response = if submission.fields.has(stale::SHOWN_FIELD) {
            match self
                .run_edit(visitor, &submission, &current_url, parts, next)
                .await
            {
                Ok(response) => response,
                Err(problem) => {
                    return self.show_refusal(visitor, &submission, problem, None).await;
                }
            }
        } else {
            let _edit_guard = if submission.fields.has(VALUE_EDIT_FIELD) {
                Some(self.edit_locks.lock(&submission.url).await)
            } else {
                None
            };
            next.run(Request::from_parts(parts, ().into())).await
        };

        let refusal = response.extensions_mut().remove();
        let current_url = response
            .extensions_mut()
            .remove()
            .map_or(current_url, |Snapshot(url)| url);
        let context = RequestContext {
            current_url,
            ..visitor.context.clone()
        };

        match refusal {
            Some(Refused(problem)) if dispatch::is_html(&response) => {
                let page = dispatch::read_html(response.into_body()).await?;
                self.show_refusal(visitor, &submission, problem, Some(page))
                    .await
            }
            Some(Refused(problem)) => self.show_refusal(visitor, &submission, problem, None).await,
            None if response.status() == StatusCode::OK && dispatch::is_html(&response) => {
                let page =
                    postprocess_page(&dispatch::read_html(response.into_body()).await?, &context)?;
                results::store_and_redirect(&self.node, &context, page)
            }
            None => postprocess_response(response, &context).await,
        }
    }

    /// Runs the handler of a `data-edit` form, unless the form is stale. If the write is refused
    /// because another change arrived after that check, the form is checked and run again. That
    /// other change may be the same edit, submitted twice.
    async fn run_edit(
        &self,
        visitor: &Visitor,
        submission: &Submission,
        page_url: &str,
        parts: Parts,
        next: Next,
    ) -> Result<Response, Problem> {
        let mut last_edit = self.edit_locks.lock(&submission.url).await;
        let edit_id = || {
            let audit_seq = self.node.control.state().audit.head().seq;
            EditId::new(
                &visitor.context.caller.name,
                &submission.url,
                &submission.fields,
                audit_seq,
            )
        };

        let mut is_partly_saved = false;
        let mut conflict = stale::repeated_conflict_error();

        for _ in 0..EDIT_ATTEMPTS_MAX {
            let caller = match self.check_edit(visitor, submission, page_url).await {
                Ok(base_state) => visitor.context.caller.based_on(base_state),
                Err(problem) => {
                    // A duplicate submission can appear stale, because a value may be stored in a
                    // normalized form, such as `1d` for `24h`.
                    if let Some(response) = last_edit.replay_if_duplicate(edit_id()) {
                        return Ok(response);
                    }
                    conflict = problem;
                    break;
                }
            };

            let mut request = Request::from_parts(parts.clone(), ().into());
            request.extensions_mut().insert(caller.clone());
            let mut response = next.clone().run(request).await;
            is_partly_saved |= caller.has_changed_base();

            match response.extensions_mut().get_mut() {
                Some(Refused(problem)) if problem.code == stale::CONFLICT_CODE => continue,
                Some(Refused(problem)) if is_partly_saved => {
                    *problem = stale::partial_save_refusal(problem)
                }
                Some(Refused(_)) | None => {}
            }
            last_edit.record(edit_id(), &response);
            return Ok(response);
        }

        Err(if is_partly_saved {
            stale::partial_save_conflict(conflict)
        } else {
            conflict
        })
    }

    /// Fails if the form would undo somebody's change to the page at `page_url`. Otherwise returns
    /// the cluster's metadata from just before the page was rendered. The edit must be made
    /// conditional on that state.
    async fn check_edit(
        &self,
        visitor: &Visitor,
        submission: &Submission,
        page_url: &str,
    ) -> Result<Arc<control::State>, Problem> {
        self.node.control.catch_up_if_possible().await;
        let base_state = self.node.control.state();

        let page = self.dispatcher.render_snapshot(visitor, page_url).await?;
        submission.check_not_stale(&page)?;
        Ok(base_state)
    }

    /// Renders the page of the submitted form with `problem` shown in it. `page` holds the HTML if
    /// the handler has already rendered that page.
    async fn show_refusal(
        &self,
        visitor: &Visitor,
        submission: &Submission,
        problem: Problem,
        mut page: Option<String>,
    ) -> HandlerResult {
        let mut current_url = submission.pages.first();
        for url in &submission.pages {
            if page.is_none() {
                page = self.dispatcher.render_snapshot(visitor, url).await.ok();
                current_url = Some(url);
            }
        }
        let (Some(page), Some(current_url)) = (page, current_url) else {
            return Err(problem.into());
        };

        // Add the hidden fields before filling in the submitted values. One field holds the digests
        // that detect a stale form, and those must cover the stored values.
        let page = postprocess_page(
            &page,
            &RequestContext {
                current_url: current_url.clone(),
                ..visitor.context.clone()
            },
        )?;

        let mut document = Document::parse(&page)?;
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
        PageForm::find(document, self.method, &self.url, &self.fields)
    }

    fn check_not_stale(&self, page: &str) -> Result<(), Problem> {
        let document = Document::parse(page)?;
        let form = self
            .find_form(&document)
            .ok_or_else(stale::form_gone_error)?;
        stale::check(&document, &form, &self.fields)
    }
}

/// Returns the URLs of the pages that may contain a form with the action `url`: that URL itself,
/// the settings page if `url` saves a group of settings, and the parent paths of `url`.
fn candidate_pages(url: &str) -> Vec<String> {
    let path = url.split('?').next().unwrap_or_default();
    let parents = std::iter::successors(Some(path), |path| Some(path.rsplit_once('/')?.0)).skip(1);
    let pages = [url]
        .into_iter()
        .chain(shared::page_of_action(path))
        .chain(parents)
        .filter(|url| dispatch::renderable_route(url).is_some());
    pages.map(str::to_owned).collect()
}

async fn postprocess_response(response: Response, context: &RequestContext) -> HandlerResult {
    if !dispatch::is_html(&response) {
        return Ok(response);
    }

    let (mut parts, body) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    let page = postprocess_page(&dispatch::read_html(body).await?, context)?;
    Ok(Response::from_parts(parts, page.into()))
}

/// Adds the hidden fields that this middleware reads, and disables the links that the visitor may
/// not follow.
pub fn postprocess_page(page: &str, context: &RequestContext) -> Result<String, Problem> {
    let mut document = Document::parse(page)?;
    let current_url = without_success_parameters(&context.current_url);
    let hidden_input = |name, value: &str| {
        format!(
            "<input type=\"hidden\" name=\"{name}\" value=\"{}\">",
            html::escape(value)
        )
    };

    for form in PageForm::all_in(&document) {
        let element = &document[form.element];
        let has_input = form
            .controls
            .iter()
            .any(|control| control.kind.is_visible());
        let is_edit = element.has_attr("data-edit");
        if element.attr("method").as_deref() != Some("post") || !(has_input || is_edit) {
            continue;
        }

        // The hidden fields come first, because an upload is parsed only up to its file, and later
        // fields would be missed.
        let mut fields = String::new();
        if element.attr("action").as_deref() != Some(&current_url) {
            fields += &hidden_input(PAGE_FIELD, &current_url);
        }
        let has_version = form
            .controls
            .iter()
            .any(|control| control.kind == ControlKind::Version);
        if is_edit {
            fields += &hidden_input(stale::SHOWN_FIELD, &stale::digests(&document, &form));
        } else if element.has_attr("data-value-edit") {
            fields += &hidden_input(VALUE_EDIT_FIELD, "");
        }

        // Turn autocomplete off. Otherwise the Back button would restore old values beside the new
        // page's hidden fields, and saving would undo somebody's change.
        if is_edit || has_version {
            document[form.element].set_attr("autocomplete", "off");
        }
        document.prepend(form.element, fields);
    }

    // An anonymous visitor keeps all links, because following one leads to the sign-in.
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

    for id in document.elements_by_tag("a") {
        let link = &mut document[id];
        let route = link
            .attr("href")
            .and_then(|url| dispatch::route_of("GET", &url));
        if route.is_some_and(|route| dispatch::check_access(&context.caller, route).is_err()) {
            link.remove_attr("href");
            // Hide buttons and links of the class `onward` ("see more"), because their text is
            // useless without the link.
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

    let is_success =
        |pair: &&str| SUCCESS_PARAMETERS.contains(&pair.split('=').next().unwrap_or_default());
    let remaining_pairs: Vec<_> = query.split('&').filter(|pair| !is_success(pair)).collect();
    if remaining_pairs.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{}", remaining_pairs.join("&"))
    }
}
