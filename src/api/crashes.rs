//! `/v1/crashes`: what failed in the cluster, and each report. Any node answers for all.

use axum::extract::State;
use axum::http::Uri;
use axum::{Json, routing};

use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use crate::{describe, schema};
use ringfort_diagnostics::crashes::view::CrashesView;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_http::{crashes, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::diagnostics::crash::Report;

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/crashes", Need::Observe, "Crash reports of all nodes", || routing::get(list)),
            describe_list,
        ),
        Endpoint::new(
            Route::new("GET", "/v1/crashes/{id}", Need::Observe, "One crash report", || routing::get(one)),
            || {
                describe::plain(vec![
                    (200, "The report", Content::Json("Crash")),
                    (400, "The id is not one", Content::Problem),
                    (404, "Nobody who answers keeps it", Content::Problem),
                ])
            },
        ),
    ],
    schemas: SCHEMAS,
};

/// `GET /v1/crashes?kind=&node=&since=&until=&text=&regex=`.
pub async fn list(State(node): State<Node>, uri: Uri) -> Result<Json<CrashesView>, Problem> {
    let query = crashes::read(&Query::parse(&uri, &crashes::PARAMETERS)?)?;
    Ok(Json(node.crash_reports.matching(&query).await))
}

/// `GET /v1/crashes/{id}`.
pub async fn one(State(node): State<Node>, uri: Uri) -> Result<Json<Report>, Problem> {
    Ok(Json(node.crash_reports.report(&path::segment(uri.path(), 2)?).await?))
}

fn describe_list() -> Described {
    let parameters = vec![
        describe::query("kind", "Only of this kind", schema::of("crash_kind"), "panic"),
        describe::query("node", "Only of the node with this number or name", schema::of("text"), "n2"),
        describe::query("since", "From then on: a day, an instant, or how long ago", schema::of("text"), "2026-11-29"),
        describe::query("until", "Up to then; a day is meant whole", schema::of("text"), "2026-11-29"),
        describe::query(
            "text",
            "Reports that say this somewhere, whatever the case of its letters",
            schema::of("text"),
            "journal",
        ),
        describe::query("regex", "Reports of which one line fits this expression", schema::of("text"), "sync(ed)?$"),
    ];
    let responses = vec![
        (200, "Crash reports of all nodes, the newest first; who did not answer is named", Content::Json("Crashes")),
        (400, "A parameter is unknown or bad", Content::Problem),
    ];
    Described { parameters, ..describe::plain(responses) }
}

const SCHEMAS: &str = r"
Crash = { version: count, id: text, node: count, name: text, at: time, at_ms: count, release: text, build: text,
    kind: crash_kind, reason: text, fatal: flag, fingerprint: text, repeats: count, thread: text | null,
    task: text | null, backtrace: [text], log: [text], events: [text], members: [text], doing: [{ what: text,
    running: count, done: count }], threads: [text], uptime_ms: count, memory: { resident: count | null,
    peak: count | null, limit: count | null, machine_free: count | null }, open_files: count | null, disk: {
    free: count, total: count } | null, kernel: [text], recorder: [{ core: text, at_ms: count, tape: text }],
    cut: [text], rescue?: flag, since_ms?: count }
Crashes = { crashes: [CrashInShort], unheard: [{ node: count, reason: text }], damaged: [text] }
";
