//! The console of a node that fails at every start: what happened, its reports, its log, its disk, and how to go on. The looks
//! of the console, without script and without anything live: there is no node behind it.

use std::sync::OnceLock;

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
fn routes() -> Vec<Route<Rescue>> {
    vec![
        Route::get(asset::PATH, Need::Nothing, "Style and icons of the console", asset::show),
        Route::get(OVERVIEW, Need::Observe, "What happened, and how to go on", pages::overview),
        Route::post(AGAIN, Need::Operate, "Start the worker process now", pages::again),
        Route::post("/back", Need::Admin, "Go back to the previous release", pages::back),
        Route::get(crashes::LIST, Need::Observe, "Crash reports that this machine keeps", pages::crashes),
        Route::get(crashes::ONE, Need::Observe, "One crash report, to read", pages::crash),
        Route::get(logs::LOGS, Need::Observe, "What this machine said", pages::logs),
        Route::get(logs::DOWNLOAD, Need::Observe, "The same lines as a file", pages::download),
        Route::get(DISK, Need::Observe, "What of the disk is wrong", pages::disk),
        Route::post(DISK, Need::Operate, "Read and check everything stored", pages::examine),
        Route::post(support::PATH, Need::Observe, "Take a file for support", pages::support),
        Route::get("/sign-in", Need::Nothing, "The way in", login::ask),
        Route::post("/sign-in", Need::Nothing, "Sign in with name and password", login::sign_in),
        Route::post("/sign-out", Need::SignedIn, "Sign out", login::sign_out),
        Route::get(manual::WITHOUT_SLASH, Need::Nothing, "Leads to the manual", manual::add_slash),
        Route::get(manual::HOME, Need::Nothing, "The manual's index and search", manual::show),
        Route::get(manual::PAGE, Need::Nothing, "A page of the manual", manual::show),
        Route::post("/theme", Need::Nothing, "Keep the choice of a theme", login::choose_theme),
    ]
}

/// What is served to browsers.
#[must_use]
pub fn route_set() -> RouteSet {
    static ROWS: OnceLock<Vec<Route<Rescue>>> = OnceLock::new();
    RouteSet {
        rows: ROWS.get_or_init(routes),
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
