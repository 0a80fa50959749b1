//! The rescue console: a small web console that is served when a node repeatedly fails to start. It
//! shows the failure, crash reports, the log, the disk's state and the recommended next steps.
//!
//! It has no scripts or live updates, because no node is running.

use std::sync::OnceLock;

use askama::Template;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::page::{Refused, RequestContext, Theme};
use crate::{asset, crashes, logs, manual, page, show, support};
use ringfort_diagnostics::doctor::CheckVerdict;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_http::problem::Problem;
use ringfort_http::rescue::RouteSet;
use ringfort_http::route::{RefusedRequest, Route};
use ringfort_proto::access::scope::Need;

pub mod login;
pub mod pages;

/// The path of the page that explains the failure and the next steps.
pub const OVERVIEW_PATH: &str = "/";
/// The path of the page that shows disk problems.
pub const DISK_PATH: &str = "/disk";
/// The path of the action that restarts the worker process (the process that runs the node).
pub const RETRY_START_PATH: &str = "/again";

/// An entry in the navigation bar.
pub struct Tab {
    pub path: &'static str,
    /// The label to display.
    pub name: &'static str,
}

/// The navigation entries, in display order.
pub const TABS: [Tab; 4] = [
    Tab {
        path: OVERVIEW_PATH,
        name: "What happened",
    },
    Tab {
        path: crashes::LIST_PATH,
        name: "Crashes",
    },
    Tab {
        path: logs::LOGS_PATH,
        name: "Log",
    },
    Tab {
        path: DISK_PATH,
        name: "Disk",
    },
];

/// The rescue console's routes, each with the access that it requires.
fn routes() -> Vec<Route<Rescue>> {
    vec![
        Route::get(
            asset::PATH,
            Need::Nothing,
            "Style and icons of the console",
            asset::show,
        ),
        Route::get(
            OVERVIEW_PATH,
            Need::Observe,
            "The failure and the next steps",
            pages::overview,
        ),
        Route::post(
            RETRY_START_PATH,
            Need::Operate,
            "Start the worker process now",
            pages::retry_start,
        ),
        Route::post(
            "/back",
            Need::Admin,
            "Go back to the previous release",
            pages::roll_back,
        ),
        Route::get(
            crashes::LIST_PATH,
            Need::Observe,
            "This machine's crash reports",
            pages::crashes,
        ),
        Route::get(
            crashes::REPORT_PATH,
            Need::Observe,
            "One crash report",
            pages::crash,
        ),
        Route::get(
            logs::LOGS_PATH,
            Need::Observe,
            "This machine's log",
            pages::logs,
        ),
        Route::get(
            logs::DOWNLOAD_PATH,
            Need::Observe,
            "Download the matching log lines",
            pages::download_log,
        ),
        Route::get(DISK_PATH, Need::Observe, "Disk problems", pages::disk),
        Route::post(
            DISK_PATH,
            Need::Operate,
            "Read and verify all stored data",
            pages::start_full_check,
        ),
        Route::post(
            support::PATH,
            Need::Observe,
            "Download a support bundle",
            pages::download_support_bundle,
        ),
        Route::get(
            "/sign-in",
            Need::Nothing,
            "Sign-in form",
            login::sign_in_form,
        ),
        Route::post(
            "/sign-in",
            Need::Nothing,
            "Sign in with name and password",
            login::sign_in,
        ),
        Route::post("/sign-out", Need::SignedIn, "Sign out", login::sign_out),
        Route::get(
            manual::PATH_WITHOUT_SLASH,
            Need::Nothing,
            "Redirect to the manual",
            manual::redirect_to_home,
        ),
        Route::get(
            manual::HOME_PATH,
            Need::Nothing,
            "The manual's index and search",
            manual::show,
        ),
        Route::get(
            manual::PAGE_PATH,
            Need::Nothing,
            "A page of the manual",
            manual::show,
        ),
        Route::post(
            "/theme",
            Need::Nothing,
            "Save the chosen theme",
            login::choose_theme,
        ),
    ]
}

/// The rescue console's routes and middleware, for the HTTP server.
pub fn route_set() -> RouteSet {
    static ROUTES: OnceLock<Vec<Route<Rescue>>> = OnceLock::new();
    RouteSet {
        routes: ROUTES.get_or_init(routes),
        add_layers: |rescue, router| {
            router.layer(middleware::from_fn_with_state(
                rescue.clone(),
                finish_response,
            ))
        },
        render_refusal: rejection_response,
    }
}

/// The data for the header and navigation around a page's content. Every page template has it in
/// the field `page`.
#[derive(Debug, Clone)]
pub struct RescueFrame {
    /// The page's title and main heading.
    pub title: String,
    /// The path of the highlighted tab, or empty if none is highlighted.
    pub tab: &'static str,
    /// The name of the node that fails to start.
    pub node: String,
    /// The name of the signed-in user, or empty if nobody is signed in.
    pub user: String,
    pub theme: Theme,
    /// The path and query of this page.
    pub current_url: String,
}

impl RescueFrame {
    pub fn new(
        rescue: &Rescue,
        context: &RequestContext,
        tab_path: &'static str,
        title: impl Into<String>,
    ) -> Self {
        let is_signed_in = context.caller.may(Need::SignedIn);
        Self {
            title: title.into(),
            tab: tab_path,
            node: rescue.name().to_owned(),
            user: if is_signed_in {
                context.caller.name.to_string()
            } else {
                String::new()
            },
            theme: context.theme,
            current_url: context.current_url.clone(),
        }
    }

    /// Whether somebody is signed in.
    pub fn signed_in(&self) -> bool {
        !self.user.is_empty()
    }
}

/// Returns the CSS class for the result of a check.
pub fn verdict_class(verdict: &CheckVerdict) -> &'static str {
    match verdict {
        CheckVerdict::Ok => "ok",
        CheckVerdict::Warn => "warn",
        CheckVerdict::Fail => "bad",
    }
}

#[derive(Template)]
#[template(path = "rescue/refused.html")]
struct RefusedPage<'p> {
    page: RescueFrame,
    problem: &'p Problem,
    heading: &'static str,
    explanation: String,
}

/// Middleware that renders a handler's error as a page, and adds the security headers.
async fn finish_response(State(rescue): State<Rescue>, request: Request, next: Next) -> Response {
    let context = RequestContext::of(request.uri(), request.headers(), request.extensions());
    let mut response = next.run(request).await;
    if let Some(Refused(problem)) = response.extensions_mut().remove::<Refused>() {
        response = render_error_page(&rescue, &context, &problem);
    }
    page::add_security_headers(response)
}

fn render_error_page(rescue: &Rescue, context: &RequestContext, problem: &Problem) -> Response {
    let error_page = RefusedPage {
        page: RescueFrame::new(rescue, context, "", page::error_title(problem)),
        problem,
        heading: page::error_heading(problem.status),
        explanation: show::sentence(&problem.detail),
    };
    let render_result = page::render_with_problem(problem, &error_page);
    render_result.unwrap_or_else(|Refused(problem)| problem.into_response())
}

/// Builds the response for a request that is rejected before it reaches a handler, for example
/// because access is denied or no route matches.
fn rejection_response(rescue: &Rescue, problem: Problem, request: &RefusedRequest) -> Response {
    if !request.accepts_html {
        return page::add_security_headers(problem.into_response());
    }

    if problem.status == StatusCode::UNAUTHORIZED && request.method.is_safe() {
        let return_url = show::escaped(&request.path_and_query);
        return page::add_security_headers(page::see_other(&format!("/sign-in?next={return_url}")));
    }

    let context = RequestContext::from_refused_request(request);
    page::add_security_headers(render_error_page(rescue, &context, &problem))
}
