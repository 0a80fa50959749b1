//! The console of a node that fails at every start: what happened, its reports, its log, its disk, and how to go on. The looks
//! of the console, without script and without anything live: there is no node behind it.

use askama::Template;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::page::{Refused, Theme, Visit};
use crate::{asset, crashes, logs, manual, page, show, support};
use ringfort_diagnostics::doctor::Verdict;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_http::problem::Problem;
use ringfort_http::rescue::RouteSet;
use ringfort_http::route::{RefusedRequest, Route};
use ringfort_http::routing::{get, post};
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

pub mod login;
pub mod pages;

/// What happened, and how to go on.
pub const OVERVIEW: &str = "/";
/// The disk.
pub const DISK: &str = "/disk";
/// Try a worker.
pub const AGAIN: &str = "/again";

/// A page of the navigation.
pub struct Tab {
    pub path: &'static str,
    /// For people.
    pub name: &'static str,
}

/// All of them.
pub const TABS: [Tab; 4] = [
    Tab { path: OVERVIEW, name: "What happened" },
    Tab { path: crashes::LIST, name: "Crashes" },
    Tab { path: logs::LOGS, name: "Log" },
    Tab { path: DISK, name: "Disk" },
];

/// Every page, and what it needs.
const ROUTES: &[Route<Rescue>] = &[
    Route::new("GET", asset::PATH, Need::Nothing, "Style and icons of the console", || get(asset::show)),
    Route::new("GET", OVERVIEW, Need::Observe, "What happened, and how to go on", || get(pages::overview)),
    Route::new("POST", AGAIN, Need::Operate, "Try a worker now", || post(pages::again)),
    Route::new("POST", "/back", Need::Admin, "Go back to the previous release", || post(pages::back)),
    Route::new("GET", crashes::LIST, Need::Observe, "Crash reports that this machine keeps", || get(pages::crashes)),
    Route::new("GET", crashes::ONE, Need::Observe, "One crash report, to read", || get(pages::crash)),
    Route::new("GET", logs::LOGS, Need::Observe, "What this machine said", || get(pages::logs)),
    Route::new("GET", logs::DOWNLOAD, Need::Observe, "The same lines as a file", || get(pages::download)),
    Route::new("GET", DISK, Need::Observe, "What of the disk is wrong", || get(pages::disk)),
    Route::new("POST", DISK, Need::Operate, "Read and check everything stored", || post(pages::examine)),
    Route::new("POST", support::PATH, Need::Observe, "Take a file for support", || post(pages::support)),
    Route::new("GET", "/sign-in", Need::Nothing, "The way in", || get(login::ask)),
    Route::new("POST", "/sign-in", Need::Nothing, "Sign in with name and password", || post(login::sign_in)),
    Route::new("POST", "/sign-out", Need::SignedIn, "Sign out", || post(login::sign_out)),
    Route::new("GET", manual::WITHOUT_SLASH, Need::Nothing, "Leads to the manual", || get(manual::add_slash)),
    Route::new("GET", manual::HOME, Need::Nothing, "The manual's index and search", || get(manual::show)),
    Route::new("GET", manual::PAGE, Need::Nothing, "A page of the manual", || get(manual::show)),
    Route::new("POST", "/theme", Need::Nothing, "Keep the choice of a theme", || post(login::choose_theme)),
];

/// What is served to browsers.
#[must_use]
pub fn route_set() -> RouteSet {
    RouteSet {
        rows: ROUTES,
        layers: |rescue, router| router.layer(middleware::from_fn_with_state(rescue.clone(), wrap_response)),
        refuse: refuse_at_the_gate,
    }
}

/// The frame around a page's content; every template has it as `page`.
#[derive(Debug, Clone)]
pub struct Frame {
    /// Of the document and its main heading.
    pub title: String,
    /// What is lit in the navigation; empty for nothing.
    pub tab: &'static str,
    pub node: String,
    /// Who is signed in; empty where nobody is.
    pub user: String,
    pub theme: Theme,
    /// Path and query of this page.
    pub here: String,
}

impl Frame {
    /// The frame of one page.
    #[must_use]
    pub fn new(rescue: &Rescue, visit: &Visit, tab: &'static str, title: impl Into<String>) -> Self {
        let known = visit.caller.may(Need::SignedIn);
        Self {
            title: title.into(),
            tab,
            node: rescue.name().to_owned(),
            user: if known { visit.caller.name.to_string() } else { String::new() },
            theme: visit.theme,
            here: visit.here.clone(),
        }
    }

    /// Whether somebody is signed in.
    #[must_use]
    pub fn signed_in(&self) -> bool {
        !self.user.is_empty()
    }
}

/// How a verdict is drawn.
#[must_use]
pub fn kind(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::Ok => "ok",
        Verdict::Warn => "warn",
        Verdict::Fail => "bad",
    }
}

#[derive(Template)]
#[template(path = "rescue/refused.html")]
struct RefusedPage<'p> {
    page: Frame,
    problem: &'p Problem,
    heading: &'static str,
    sentence: String,
}

/// Around every handler: the headers, and a page for each refusal.
async fn wrap_response(State(rescue): State<Rescue>, request: Request, next: Next) -> Response {
    let visit = Visit::of(request.uri(), request.headers(), request.extensions());
    let mut response = next.run(request).await;
    if let Some(Refused(problem)) = response.extensions_mut().remove::<Refused>() {
        response = refuse(&rescue, &visit, &problem);
    }
    page::lock_down(response)
}

fn refuse(rescue: &Rescue, visit: &Visit, problem: &Problem) -> Response {
    let page = Frame::new(rescue, visit, "", page::title(problem));
    let heading = page::heading(problem.status);
    let sentence = show::sentence(&problem.detail);
    let drawn = page::render_refused(problem, &RefusedPage { page, problem, heading, sentence });
    drawn.unwrap_or_else(|Refused(problem)| problem.into_response())
}

/// What a browser gets when the gate does not let it in, or nothing is served there.
fn refuse_at_the_gate(rescue: &Rescue, problem: Problem, request: &RefusedRequest) -> Response {
    if !request.accepts_html {
        return page::lock_down(problem.into_response());
    }
    if problem.status == StatusCode::UNAUTHORIZED && request.method.is_safe() {
        let next = show::escaped(&request.path_and_query);
        return page::lock_down(page::see_other(&format!("/sign-in?next={next}")));
    }
    let visit = Visit {
        caller: request.caller.clone().unwrap_or_else(|| Caller::anonymous(None)),
        theme: Theme::of(&request.headers),
        here: page::local_path(&request.path_and_query).to_owned(),
        partial: false,
        secure: false,
    };
    page::lock_down(refuse(rescue, &visit, &problem))
}
