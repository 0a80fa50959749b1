//! `/v1/timeline` and `/v1/alarms`: what changed, and what is wrong, as all nodes see it.

use axum::extract::State;
use axum::http::Uri;
use axum::{Json, routing};
use serde_json::json;

use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use crate::{describe, schema};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{TIMELINE_PAGE, TIMELINE_PAGE_MAX};
use ringfort_diagnostics::alarms::AllAlarms;
use ringfort_diagnostics::timeline::{Filter, TimelineView};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::diagnostics::event::{KINDS, Kind};
use ringfort_proto::typed_time::Period;

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/timeline", Need::Observe, "What changed, each with what it follows from", || {
                routing::get(timeline)
            }),
            describe_timeline,
        ),
        Endpoint::new(
            Route::new("GET", "/v1/alarms", Need::Observe, "What is wrong, as all nodes see it", || {
                routing::get(alarms)
            }),
            || describe::plain(vec![(200, "What is wrong, each with who tells it", Content::Json("Alarms"))]),
        ),
    ],
    schemas: SCHEMAS,
};

/// `GET /v1/alarms`.
pub async fn alarms(State(node): State<Node>) -> Json<AllAlarms> {
    Json(node.alarms.of_all().await)
}

/// `GET /v1/timeline?since=&until=&node=&kind=&limit=`.
pub async fn timeline(State(node): State<Node>, uri: Uri) -> Result<Json<TimelineView>, Problem> {
    let query = Query::parse(&uri, &["since", "until", "node", "kind", "limit"])?;
    let every = Filter::default();
    let limit = query.number("limit")?.unwrap_or(TIMELINE_PAGE);
    if limit == 0 || limit > TIMELINE_PAGE_MAX {
        return Err(Problem::bad_request("bad_parameter", format!("`limit` is 1 to {TIMELINE_PAGE_MAX}")));
    }
    let kind = query.text("kind")?.map(str::to_owned);
    if let Some(unknown) = kind.as_ref().filter(|kind| Kind::named(kind).is_none()) {
        let detail = format!("`kind` {} is not one that this release tells of", unknown.escape_default());
        return Err(Problem::bad_request("bad_parameter", detail));
    }
    let filter = Filter {
        since_ms: period(&query, "since")?.map_or(every.since_ms, |since| since.first_ms),
        until_ms: period(&query, "until")?.map_or(every.until_ms, |until| until.last_ms),
        node: query.number("node")?.map(NodeId),
        kind,
        limit,
    };
    Ok(Json(node.timeline.view(&filter).await))
}

fn period(query: &Query, name: &'static str) -> Result<Option<Period>, Problem> {
    let read = query.text(name)?.filter(|text| !text.is_empty()).map(Filter::period).transpose();
    read.map_err(|why| Problem::bad_request("bad_parameter", format!("`{name}` is {why}")))
}

fn describe_timeline() -> Described {
    let kinds: Vec<&str> = KINDS.iter().map(|kind| kind.name()).collect();
    let parameters = vec![
        describe::query("since", "From this time on, or from so long ago", schema::of("text"), "2h"),
        describe::query("until", "Up to this time, or so long ago", schema::of("text"), "1h"),
        describe::query("node", "Only what is about this node, or what it alone tells", schema::of("count"), 1),
        describe::query("kind", "Only of this kind", json!({ "enum": kinds }), "alarm_raised"),
        describe::query(
            "limit",
            "Entries at most, the newest ones",
            json!({ "type": "integer", "minimum": 1, "maximum": TIMELINE_PAGE_MAX }),
            100,
        ),
    ];
    let responses = vec![
        (200, "What changed, oldest first, each with what it follows from", Content::Json("Timeline")),
        (400, "A parameter is unknown or bad", Content::Problem),
    ];
    Described { parameters, ..describe::plain(responses) }
}

const SCHEMAS: &str = r#"
Alarm = { code: alarm_code, severity: "warning" | "critical", text: text, cause: text, to_do: text, subject: text,
    node: integer | null, said_by: integer | null, since: time, follows_from: text | null, follow: count }
Alarms = { alarms: [{ alarm: Alarm, told_by: [count] }], unanswered: { *: text } }
Timeline = { entries: [TimelineEntry], more: flag, unanswered: { *: text } }
"#;
