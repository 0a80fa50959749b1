//! `/v1/timeline` lists what has changed in the cluster, and `/v1/alarms` lists the active alarms.
//! Both combine the reports of all nodes.

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use serde_json::json;

use crate::describe;
use crate::describe::OperationSpec;
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{TIMELINE_PAGE_DEFAULT, TIMELINE_PAGE_MAX};
use ringfort_diagnostics::alarms::AllAlarms;
use ringfort_diagnostics::timeline::{Filter, TimelineView};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_observe::event::{ALL_KINDS, Kind};
use ringfort_proto::access::scope::Need;
use ringfort_proto::typed_time::Period;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/timeline",
                Need::Observe,
                "List cluster changes with their causes",
                show_timeline,
            )
            .described(describe_timeline),
            Route::get(
                "/v1/alarms",
                Need::Observe,
                "List the active alarms of all nodes",
                list_alarms,
            )
            .described(|| {
                describe::ok::<AllAlarms>("The alarms, each with the nodes that report it")
            }),
        ],
        path_parameters: Vec::new(),
    }
}

pub async fn list_alarms(State(node): State<Node>) -> Json<AllAlarms> {
    Json(node.alarms.collect_from_all_nodes().await)
}

pub async fn show_timeline(
    State(node): State<Node>,
    uri: Uri,
) -> Result<Json<TimelineView>, Problem> {
    let query = parameter::parse(&uri, TIMELINE_PARAMETERS)?;
    let limit = query.number("limit")?.unwrap_or(TIMELINE_PAGE_DEFAULT);
    if limit == 0 || limit > TIMELINE_PAGE_MAX {
        return Err(Problem::bad_parameter(format!(
            "`limit` is 1 to {TIMELINE_PAGE_MAX}"
        )));
    }

    let kind = query.text("kind")?.map(str::to_owned);
    if let Some(kind_name) = &kind
        && Kind::from_name(kind_name).is_none()
    {
        let known_kinds = ALL_KINDS.map(Kind::name).join(", ");
        let detail = format!(
            "`kind` {} is unknown; the kinds are {known_kinds}",
            kind_name.escape_default()
        );
        return Err(Problem::bad_parameter(detail));
    }

    let default_filter = Filter::default();
    let filter = Filter {
        since_ms: parse_period(&query, "since")?
            .map_or(default_filter.since_ms, |since| since.first_ms),
        until_ms: parse_period(&query, "until")?
            .map_or(default_filter.until_ms, |until| until.last_ms),
        node: query.number("node")?.map(NodeId),
        kind,
        limit,
        ..default_filter
    };
    Ok(Json(node.timeline.view(&filter).await))
}

/// Parses the query parameter `name` as a time. Returns a period, because the text may be
/// imprecise: a date, for example, covers a whole day.
fn parse_period(query: &Query, name: &'static str) -> Result<Option<Period>, Problem> {
    match query.text(name)? {
        None | Some("") => Ok(None),
        Some(text) => Filter::parse_period(text)
            .map(Some)
            .map_err(|reason| Problem::bad_parameter(format!("`{name}` is {reason}"))),
    }
}

const TIMELINE_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "since",
        "Start time: a timestamp, or a duration before now",
        ParameterType::Text,
        "2h",
    ),
    parameter::query(
        "until",
        "End time: a timestamp, or a duration before now",
        ParameterType::Text,
        "1h",
    ),
    parameter::query(
        "node",
        "Only entries about this node, or reported by it alone",
        ParameterType::IntegerAtLeast(0),
        "1",
    ),
    parameter::query(
        "kind",
        "Only entries of this kind",
        ParameterType::Other(
            || json!({ "enum": ALL_KINDS.iter().map(|kind| kind.name()).collect::<Vec<_>>() }),
        ),
        "alarm_raised",
    ),
    parameter::query(
        "limit",
        "Maximum entries; the newest are returned",
        ParameterType::IntegerUpTo(TIMELINE_PAGE_MAX),
        "100",
    ),
];

fn describe_timeline() -> OperationSpec {
    describe::ok::<TimelineView>("Changes with their causes, oldest first")
        .with_parameters(TIMELINE_PARAMETERS)
}
