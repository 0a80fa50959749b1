//! `/v1/sinks` manages sinks. A sink delivers every change in its buckets as an event to an
//! external system, the consumer. The consumer of a pull sink fetches the events itself, in
//! batches. A parked event is a dead letter: it is not delivered until an operator retries it.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::definitions::{NamedDefinition, put_status};
use crate::describe;
use crate::endpoint::{Describe, Endpoint, Routes};
use crate::parameter::{self, ParameterType};
use crate::refusal::out_of_range;
use ringfort_base::time::WallTime;
use ringfort_features::sinks::verdict::deserialize_refused_list;
use ringfort_features::sinks::view::{Affected, HourView, IdsView, ParkedView, Refusal, SinkView};
use ringfort_features::sinks::{
    BATCH_EVENTS_MAX, EventCommand, EventListKind, EventSelection, PullOptions, SinkAction,
    may_define_sinks,
};
use ringfort_http::count::OutcomeOverride;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::sinks::{check_data_scope, parse_time_span};
use ringfort_http::{body, long_poll};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::change_log::sink::Document;
use ringfort_proto::control::editable::Editable;
use ringfort_runtime::caller::Caller;

const SINK_PARAM: Param = Param::from_pattern("/v1/sinks/{name}");
const ACTION_PARAM: Param = Param::from_pattern("/v1/sinks/{name}/{action}");
const PARKED_ACTION_PARAM: Param = Param::from_pattern("/v1/sinks/{name}/parked/{action}");

mod described;

/// The default time that a consumer has to acknowledge a pulled batch. After that time, the batch's
/// events are delivered again.
const LEASE_MS_DEFAULT: u64 = 60_000;
const LEASE_MS_MIN: u64 = 1000;
const LEASE_MS_MAX: u64 = 3_600_000;
const IDS_PER_PAGE_DEFAULT: usize = 10_000;
const IDS_PER_PAGE_MAX: usize = 100_000;
/// The maximum and default size of a page of parked or waiting events.
const EVENTS_PER_PAGE_MAX: usize = 100;
/// The size limit of a request body that lists event ids. It is enough for 10,000 ids.
const ID_LIST_BYTES_MAX: usize = 2 * 1024 * 1024;

#[expect(clippy::too_many_lines, reason = "a table")]
pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/sinks",
                Need::Observe,
                "List sinks with their backlog",
                list,
            )
            .described(|| describe::ok::<Sinks>("All sinks, sorted by name")),
            Route::get("/v1/sinks/{name}", Need::Observe, "Get a sink", show)
                .accessing(AccessedData::Sink)
                .described(described::show),
            Route::put(
                "/v1/sinks/{name}",
                Need::Operate,
                "Create or replace a sink; needs `data` too",
                create_or_replace,
            )
            .described(|| described::create_or_replace().with_preconditions()),
            Route::delete(
                "/v1/sinks/{name}",
                Need::Operate,
                "Remove a sink; needs `data` too",
                remove,
            )
            .described(|| described::remove().with_preconditions()),
            action_endpoint(
                "/v1/sinks/{name}/pause",
                "Pause a sink; its changes queue up",
            ),
            action_endpoint("/v1/sinks/{name}/resume", "Resume a paused sink"),
            action_endpoint(
                "/v1/sinks/{name}/copy",
                "Send all values again; needs `data` too",
            ),
            Route::post(
                "/v1/sinks/{name}/next",
                Need::Data,
                "Fetch the next batch from a pull sink",
                next_batch,
            )
            .accessing(AccessedData::Sink)
            .described(described::next_batch)
            .without_body(),
            Route::post(
                "/v1/sinks/{name}/done",
                Need::Data,
                "Acknowledge a batch from a pull sink",
                acknowledge_batch,
            )
            .accessing(AccessedData::Sink)
            .described(described::acknowledge_batch),
            Route::get(
                "/v1/sinks/{name}/balance",
                Need::Observe,
                "Get a sink's hourly counts and checksums",
                hourly_counts,
            )
            .accessing(AccessedData::Sink)
            .described(described::hourly_counts),
            Route::get(
                "/v1/sinks/{name}/ids",
                Need::Observe,
                "List the event ids delivered for one hour",
                list_delivered_ids,
            )
            .accessing(AccessedData::Sink)
            .described(described::list_delivered_ids),
            Route::post(
                "/v1/sinks/{name}/resend",
                Need::Operate,
                "Resend delivered events; needs `data` too",
                resend_events,
            )
            .described(described::resend_events),
            Route::get(
                "/v1/sinks/{name}/parked",
                Need::Data,
                "List a sink's parked events",
                list_parked,
            )
            .described(described::list_parked),
            Route::get(
                "/v1/sinks/{name}/waiting",
                Need::Data,
                "List a sink's undelivered events",
                list_waiting,
            )
            .described(described::list_waiting),
            Route::post(
                "/v1/sinks/{name}/park",
                Need::Operate,
                "Park waiting events",
                park_events,
            )
            .described(described::park_events),
            Route::post(
                "/v1/sinks/{name}/parked/retry",
                Need::Operate,
                "Retry parked events",
                retry_or_drop,
            )
            .described(described::retry_or_drop),
            Route::post(
                "/v1/sinks/{name}/parked/drop",
                Need::Operate,
                "Drop parked events; needs `data` too",
                retry_or_drop,
            )
            .described(described::retry_or_drop),
        ],
        path_parameters: vec![parameter::path(
            "name",
            "The sink",
            ParameterType::BUCKET_NAME,
            "erp",
        )],
    }
}

fn action_endpoint(path: &'static str, summary: &'static str) -> Endpoint {
    Route::post(path, Need::Operate, summary, apply_action)
        .described(described::apply_action)
        .without_body()
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Sinks {
    pub sinks: Vec<SinkView>,
}

/// For each hour, how many of a sink's events are delivered, waiting, parked and dropped.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SinkBalance {
    pub hours: Vec<HourView>,
}

/// A consumer's acknowledgement of a batch that it has pulled.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SinkConfirmation {
    /// The id of the batch, from the response that delivered it.
    #[serde(rename = "batch")]
    pub batch_id: String,
    /// The events in the batch that the consumer rejects. The sink parks them as dead letters.
    #[serde(
        rename = "refused",
        default,
        deserialize_with = "deserialize_refused_list"
    )]
    pub rejected_events: Option<Vec<Refusal>>,
}

/// Selects the events to deliver again: either by `ids`, or by a time range with `from` and
/// optionally `to`.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SinkResend")]
pub struct ResendRequest {
    pub from: Option<String>,
    pub to: Option<String>,
    #[schemars(length(max = 10000))]
    pub ids: Option<Vec<String>>,
}

/// Selects parked events: either those in `ids`, or `all` of them.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SinkParkedChoice")]
pub struct ParkedSelection {
    #[schemars(length(max = 10000))]
    pub ids: Option<Vec<String>>,
    #[serde(default)]
    #[serde(rename = "all")]
    pub selects_all: bool,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SinkParked")]
pub struct ParkedEventsPage {
    pub parked: Vec<ParkedView>,
    pub next: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SinkWaiting")]
pub struct WaitingEventsPage {
    pub waiting: Vec<ParkedView>,
    pub next: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SinkPark")]
pub struct ParkRequest {
    #[schemars(length(max = 10000))]
    pub ids: Vec<String>,
}

fn sink_name_in_path(uri: &Uri) -> Result<String, Problem> {
    ringfort_http::sinks::sink_name_from_path(uri, SINK_PARAM)
}

fn parse_limit(query: &Query, default: usize, max: usize) -> Result<usize, Problem> {
    let limit = query.number("limit")?.unwrap_or(default);
    if !(1..=max).contains(&limit) {
        return Err(out_of_range(format!("limit: from 1 to {max}")));
    }
    Ok(limit)
}

/// Reads a JSON body that may list many event ids. The size limit is `ID_LIST_BYTES_MAX`, which is
/// higher than the limit of `body::read_json`.
async fn read_id_list_body<T: DeserializeOwned>(
    node: &Node,
    headers: &HeaderMap,
    body: Body,
) -> Result<T, Problem> {
    let payload = body::read_all(node, headers, body, ID_LIST_BYTES_MAX).await?;
    body::from_json(&payload.bytes)
}

/// Builds the error for a request body that has no event selection, or conflicting ones (such as
/// both ids and a time range). `choices` lists the allowed selections for the message.
fn invalid_selection_error(choices: &str) -> Problem {
    Problem::unprocessable(
        "bad_document",
        format!("give either {choices}; nothing was changed"),
    )
}

async fn list(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Json<Sinks> {
    Json(Sinks {
        sinks: node.sinks.views(may_define_sinks(&caller)).await,
    })
}

async fn show(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let name = sink_name_in_path(&uri)?;
    NamedDefinition::new(&node, Editable::Sink, &name)
        .respond_with_etag(|| node.sinks.view(&name, may_define_sinks(&caller)))
        .await
}

async fn create_or_replace(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<SinkView>), Problem> {
    let (node, name) = (&node, &sink_name_in_path(&uri)?);
    let definition: &Document = &body::read_json(node, &headers, body).await?;
    let put_outcome = NamedDefinition::new(node, Editable::Sink, name)
        .write_if_conditions_hold(&caller, &headers, |effective_caller| async move {
            node.sinks
                .put(&effective_caller, name, definition.clone())
                .await
        })
        .await?;

    let view = SinkView {
        secret: put_outcome.secret,
        ..node.sinks.view(name, true).await?
    };
    Ok((put_status(put_outcome.is_new), Json(view)))
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let accept_loss = parameter::parse(&uri, described::REMOVE_PARAMETERS)?.flag("accept_loss")?;
    let (node, name) = (&node, &sink_name_in_path(&uri)?);
    check_data_scope(node, &caller, name).await?;

    NamedDefinition::new(node, Editable::Sink, name)
        .write_if_conditions_hold(&caller, &headers, |effective_caller| async move {
            let action = SinkAction::Remove { accept_loss };
            node.sinks
                .apply_action(&effective_caller, name, action)
                .await
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Pauses a sink, resumes it, or makes it deliver all values of its buckets again. The last path
/// segment selects the action.
async fn apply_action(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<SinkView>, Problem> {
    let name = sink_name_in_path(&uri)?;
    let action = match ACTION_PARAM.extract(&uri)?.as_str() {
        "pause" => SinkAction::Pause,
        "resume" => SinkAction::Resume,
        _ => {
            check_data_scope(&node, &caller, &name).await?;
            SinkAction::StartFullCopy
        }
    };

    node.sinks.apply_action(&caller, &name, action).await?;
    Ok(Json(
        node.sinks.view(&name, may_define_sinks(&caller)).await?,
    ))
}

/// Leases the next batch of events to the consumer of a pull sink. If no event is ready and the
/// client is willing to wait, the request becomes a long poll.
async fn next_batch(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let name = sink_name_in_path(&uri)?;
    let query = parameter::parse(&uri, described::NEXT_BATCH_PARAMETERS)?;
    let wait_max = long_poll::requested_wait(&query, &headers)?;
    let limit = parse_limit(&query, BATCH_EVENTS_MAX, BATCH_EVENTS_MAX)?;
    let lease_ms = query.ttl_ms("lease")?.unwrap_or(LEASE_MS_DEFAULT);
    if !(LEASE_MS_MIN..=LEASE_MS_MAX).contains(&lease_ms) {
        return Err(out_of_range("lease: from 1s to 1h"));
    }
    let lease_duration = Duration::from_millis(lease_ms);

    let no_wait_options = PullOptions {
        limit,
        wait_max: Duration::ZERO,
        lease_duration,
    };
    let batch_view = node
        .sinks
        .next_batch(&caller, &name, no_wait_options)
        .await?;
    let is_empty = batch_view.batch_id.is_none();
    let immediate_response =
        (OutcomeOverride::nothing_new_if(is_empty), Json(batch_view)).into_response();
    let wait_max = match wait_max {
        Some(wait_max) if is_empty => wait_max,
        _ => return Ok(immediate_response),
    };

    Ok(long_poll::respond(
        &node.clone(),
        &caller.clone(),
        immediate_response,
        async move {
            let batch_view = node
                .sinks
                .next_batch(
                    &caller,
                    &name,
                    PullOptions {
                        limit,
                        wait_max,
                        lease_duration,
                    },
                )
                .await?;
            Ok((
                OutcomeOverride::nothing_new_if(batch_view.batch_id.is_none()),
                Json(batch_view),
            )
                .into_response())
        },
    ))
}

async fn acknowledge_batch(
    State(node): State<Node>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, Problem> {
    let name = sink_name_in_path(&uri)?;
    let SinkConfirmation {
        batch_id,
        rejected_events,
    } = read_id_list_body(&node, &headers, body).await?;
    node.sinks
        .confirm_batch(&name, &batch_id, rejected_events.unwrap_or_default())
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns, for each hour, how many of the sink's events are delivered, waiting, parked and
/// dropped.
async fn hourly_counts(State(node): State<Node>, uri: Uri) -> Result<Json<SinkBalance>, Problem> {
    let name = sink_name_in_path(&uri)?;
    let query = parameter::parse(&uri, described::HOURLY_COUNTS_PARAMETERS)?;
    let (from_ms, to_ms) = parse_time_span(
        query.text("from")?,
        query.text("to")?,
        WallTime::now().as_millis(),
    )?;

    Ok(Json(SinkBalance {
        hours: node.sinks.hourly_balance(&name, from_ms, to_ms).await?,
    }))
}

async fn list_delivered_ids(State(node): State<Node>, uri: Uri) -> Result<Json<IdsView>, Problem> {
    let name = sink_name_in_path(&uri)?;
    let query = parameter::parse(&uri, described::DELIVERED_IDS_PARAMETERS)?;
    let missing_hour_error =
        || Problem::bad_parameter("`hour` is missing; write it as 2026-12-01T14");
    let hour = query.text("hour")?.ok_or_else(missing_hour_error)?;
    let limit = parse_limit(&query, IDS_PER_PAGE_DEFAULT, IDS_PER_PAGE_MAX)?;

    Ok(Json(
        node.sinks
            .delivered_ids(&name, hour, query.text("after")?, limit)
            .await?,
    ))
}

async fn resend_events(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Affected>, Problem> {
    let name = sink_name_in_path(&uri)?;
    check_data_scope(&node, &caller, &name).await?;

    let selection = match read_id_list_body(&node, &headers, body).await? {
        ResendRequest {
            from: None,
            to: None,
            ids: Some(ids),
        } => EventSelection::Ids(ids),
        ResendRequest {
            from: Some(from),
            to,
            ids: None,
        } => {
            let (from_ms, to_ms) =
                parse_time_span(Some(&from), to.as_deref(), WallTime::now().as_millis())?;
            EventSelection::Between { from_ms, to_ms }
        }
        ResendRequest { .. } => {
            return Err(invalid_selection_error("`ids`, or `from` and perhaps `to`"));
        }
    };

    Ok(Json(
        node.sinks
            .apply_command(&caller, &name, EventCommand::Resend, selection)
            .await?,
    ))
}

/// Returns a page of events, and the cursor for the next page.
async fn read_event_page(
    node: &Node,
    uri: &Uri,
    list_kind: EventListKind,
) -> Result<(Vec<ParkedView>, Option<String>), Problem> {
    let query = parameter::parse(uri, described::EVENT_PAGE_PARAMETERS)?;
    let limit = parse_limit(&query, EVENTS_PER_PAGE_MAX, EVENTS_PER_PAGE_MAX)?;
    let events = node
        .sinks
        .list_events(
            &sink_name_in_path(uri)?,
            list_kind,
            query.text("after")?,
            limit,
        )
        .await?;

    let next_cursor = if events.len() == limit {
        events.last().map(|last_event| last_event.id.clone())
    } else {
        None
    };
    Ok((events, next_cursor))
}

async fn list_parked(
    State(node): State<Node>,
    uri: Uri,
) -> Result<Json<ParkedEventsPage>, Problem> {
    let (parked, next) = read_event_page(&node, &uri, EventListKind::Parked).await?;
    Ok(Json(ParkedEventsPage { parked, next }))
}

async fn list_waiting(
    State(node): State<Node>,
    uri: Uri,
) -> Result<Json<WaitingEventsPage>, Problem> {
    let (waiting, next) = read_event_page(&node, &uri, EventListKind::Waiting).await?;
    Ok(Json(WaitingEventsPage { waiting, next }))
}

async fn park_events(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Affected>, Problem> {
    let name = sink_name_in_path(&uri)?;
    let ParkRequest { ids } = read_id_list_body(&node, &headers, body).await?;
    Ok(Json(
        node.sinks
            .apply_command(&caller, &name, EventCommand::Park, EventSelection::Ids(ids))
            .await?,
    ))
}

/// Retries or drops parked events.
async fn retry_or_drop(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Affected>, Problem> {
    let name = sink_name_in_path(&uri)?;
    let command = match PARKED_ACTION_PARAM.extract(&uri)?.as_str() {
        "retry" => EventCommand::Retry,
        _ => {
            check_data_scope(&node, &caller, &name).await?;
            EventCommand::Drop
        }
    };

    let selection = match read_id_list_body(&node, &headers, body).await? {
        ParkedSelection {
            ids: Some(ids),
            selects_all: false,
        } => EventSelection::Ids(ids),
        ParkedSelection {
            ids: None,
            selects_all: true,
        } => EventSelection::All,
        ParkedSelection { .. } => return Err(invalid_selection_error("`ids` or `\"all\": true`")),
    };

    Ok(Json(
        node.sinks
            .apply_command(&caller, &name, command, selection)
            .await?,
    ))
}
