//! `/v1/crashes`: what failed in the cluster, and each report. Any node answers for all.

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use serde_json::json;

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Form, Parameter};
use ringfort_diagnostics::crashes::view::CrashesView;
use ringfort_http::crashes;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_observe::crash::{Kind, Report};
use ringfort_proto::access::scope::Need;

const REPORT_PARAM: Param = Param::at("/v1/crashes/{id}");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/crashes", Need::Observe, "Crash reports of all nodes", list).described(describe_list),
            Route::get("/v1/crashes/{id}", Need::Observe, "One crash report", one).described(|| {
                describe::plain(&[
                    (200, "The report", Content::json::<Report>()),
                    (400, "The id is invalid", Content::Problem),
                    (404, "Nobody who answers keeps it", Content::Problem),
                ])
            }),
        ],
        in_path: vec![parameter::path("id", "The `id` of the report", Form::Text, "7")],
    }
}

pub async fn list(State(node): State<Node>, uri: Uri) -> Result<Json<CrashesView>, Problem> {
    let query = crashes::read(&parameter::parse(&uri, LIST_PARAMETERS)?)?;
    Ok(Json(node.crash_reports.matching(&query).await))
}

pub async fn one(State(node): State<Node>, uri: Uri) -> Result<Json<Report>, Problem> {
    Ok(Json(node.crash_reports.report(&REPORT_PARAM.of(&uri)?).await?))
}

const LIST_PARAMETERS: &[Parameter] = &[
    parameter::query("kind", "Only of this kind", Form::Other(|| json!({ "enum": Kind::ALL })), "panic"),
    parameter::query("node", "Only of the node with this number or name", Form::Text, "n2"),
    parameter::query("since", "From then on: a day, an instant, or how long ago", Form::Text, "2026-11-29"),
    parameter::query("until", "Up to then; a day is meant whole", Form::Text, "2026-11-29"),
    parameter::query(
        "text",
        "Reports that say this somewhere, whatever the case of its letters",
        Form::Text,
        "journal",
    ),
    parameter::query("regex", "Reports of which one line fits this expression", Form::Text, "sync(ed)?$"),
];

fn describe_list() -> Described {
    describe::ok::<CrashesView>("Crash reports of all nodes, the newest first; who did not answer is named")
        .taking(LIST_PARAMETERS)
}
