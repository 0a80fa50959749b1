//! `/v1/crashes` lists and returns crash reports. Any node serves the reports of the whole cluster.

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_diagnostics::crashes::view::CrashesView;
use ringfort_http::crashes;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_observe::crash::{Kind, Report};
use ringfort_proto::access::scope::Need;

const REPORT_PARAM: Param = Param::from_pattern("/v1/crashes/{id}");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/crashes",
                Need::Observe,
                "List crash reports of all nodes",
                list,
            )
            .described(describe_list),
            Route::get(
                "/v1/crashes/{id}",
                Need::Observe,
                "Get a crash report",
                show,
            )
            .described(|| {
                describe::from_responses(&[
                    response::json::<Report>(200, "The report"),
                    response::problem(400, "The id is invalid"),
                    response::problem(404, "No reachable node has this report"),
                ])
            }),
        ],
        path_parameters: vec![parameter::path(
            "id",
            "The `id` of the report",
            ParameterType::Text,
            "7",
        )],
    }
}

pub async fn list(State(node): State<Node>, uri: Uri) -> Result<Json<CrashesView>, Problem> {
    let filter = crashes::parse_filter(&parameter::parse(&uri, LIST_PARAMETERS)?)?;
    Ok(Json(node.crash_reports.collect_matching(&filter).await))
}

pub async fn show(State(node): State<Node>, uri: Uri) -> Result<Json<Report>, Problem> {
    Ok(Json(
        node.crash_reports
            .fetch_report(&REPORT_PARAM.extract(&uri)?)
            .await?,
    ))
}

const LIST_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "kind",
        "Only reports of this kind",
        ParameterType::Other(|| json!({ "enum": Kind::ALL })),
        "panic",
    ),
    parameter::query(
        "node",
        "Only reports from the node with this number or name",
        ParameterType::Text,
        "n2",
    ),
    parameter::query(
        "since",
        "Start time: a date, a timestamp, or a duration before now",
        ParameterType::Text,
        "2026-11-29",
    ),
    parameter::query(
        "until",
        "End time; a date includes that whole day",
        ParameterType::Text,
        "2026-11-29",
    ),
    parameter::query(
        "text",
        "Only reports that contain this text, ignoring case",
        ParameterType::Text,
        "journal",
    ),
    parameter::query(
        "regex",
        "Only reports with a line that matches this regex",
        ParameterType::Text,
        "sync(ed)?$",
    ),
];

fn describe_list() -> OperationSpec {
    describe::ok::<CrashesView>("Crash reports, newest first, and the nodes that did not respond")
        .with_parameters(LIST_PARAMETERS)
}
