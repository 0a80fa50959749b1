//! Describes the `/v1/sinks` routes for the OpenAPI document. Each public function is named after
//! the handler that it describes.
//!
//! A sink delivers the changes in its buckets to another system, as events. A parked event is a
//! dead letter: it is not delivered until an operator retries it.

use schemars::JsonSchema;
use serde_json::{Value, json};

use super::{BATCH_EVENTS_MAX, EVENTS_PER_PAGE_MAX, IDS_PER_PAGE_MAX};
use crate::describe::{self, OperationSpec, ResponseSpec, response};
use crate::parameter::{self, Parameter, ParameterType};
use crate::sinks::{
    ParkRequest, ParkedEventsPage, ParkedSelection, ResendRequest, SinkBalance, SinkConfirmation,
    WaitingEventsPage,
};
use ringfort_features::sinks::view::{Affected, BatchView, IdsView, SinkView};
use ringfort_proto::change_log::sink::Document;

const SINK_RESPONSE: ResponseSpec = response::json::<SinkView>(200, "The sink");
const AFFECTED_COUNT_RESPONSE: ResponseSpec =
    response::json::<Affected>(200, "The number of affected events");
const OUTCOME_UNKNOWN_RESPONSE: ResponseSpec =
    response::problem(504, "Whether the request took effect is unknown; retry it");
const DISK_FULL_RESPONSE: ResponseSpec = response::problem(507, "The disk is full");
const EXAMPLE_EVENT_ID: &str = "2026-12-01T14.1.11.1.3f9c.0.4b4";

/// Describes a sink route, adding the common 400, 404 and 422 responses.
fn describe_route(parameters: &[Parameter], responses: &[ResponseSpec]) -> OperationSpec {
    let errors = [
        response::problem(400, "The request is malformed"),
        response::problem(404, "There is no such sink"),
        response::problem(422, "The name, a parameter or a field is out of range"),
    ];
    describe::from_responses(&errors)
        .with_responses(responses)
        .with_parameters(parameters)
}

fn describe_route_with_body<T: JsonSchema>(
    example: Value,
    responses: &[ResponseSpec],
) -> OperationSpec {
    let too_large_response = response::problem(413, "The document is larger than 2 MiB");
    describe_route(&[], responses)
        .with_responses(&[
            too_large_response,
            OUTCOME_UNKNOWN_RESPONSE,
            DISK_FULL_RESPONSE,
        ])
        .json_body::<T>(example)
}

const fn limit_parameter(description: &'static str, max: usize) -> Parameter {
    parameter::query("limit", description, ParameterType::IntegerUpTo(max), "100")
}

const AFTER_PARAMETER: Parameter = parameter::query(
    "after",
    "`next` from the previous page",
    ParameterType::Text,
    EXAMPLE_EVENT_ID,
);

pub(super) fn show() -> OperationSpec {
    describe_route(&[], &[SINK_RESPONSE])
}

pub(super) fn create_or_replace() -> OperationSpec {
    describe::create_or_update::<Document, SinkView>(
        json!({ "buckets": ["airports"], "to": "pull" }),
    )
}

pub(super) const REMOVE_PARAMETERS: &[Parameter] = &[parameter::query(
    "accept_loss",
    "Remove the sink even if changes are waiting or parked",
    ParameterType::Boolean,
    "false",
)];

pub(super) fn remove() -> OperationSpec {
    let responses = [
        response::empty(204, "Removed"),
        response::problem(409, "Changes are waiting or parked"),
        OUTCOME_UNKNOWN_RESPONSE,
        DISK_FULL_RESPONSE,
    ];
    describe_route(REMOVE_PARAMETERS, &responses)
}

pub(super) fn apply_action() -> OperationSpec {
    describe_route(
        &[],
        &[SINK_RESPONSE, OUTCOME_UNKNOWN_RESPONSE, DISK_FULL_RESPONSE],
    )
}

pub(super) const NEXT_BATCH_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "wait",
        "How long to wait for an event, at most 5m",
        ParameterType::DURATION,
        "1s",
    ),
    limit_parameter(
        "The most events in the batch; by default 500",
        BATCH_EVENTS_MAX,
    ),
    parameter::query(
        "lease",
        "Unacknowledged events are redelivered after this time: 1s to 1h, by default 60s",
        ParameterType::DURATION,
        "60s",
    ),
];

pub(super) fn next_batch() -> OperationSpec {
    let batch_response = response::json::<BatchView>(
        200,
        "A batch of CloudEvents; `batch` is null if there are none",
    );
    describe_route(
        NEXT_BATCH_PARAMETERS,
        &[
            batch_response,
            response::problem(409, "The sink is not a pull sink"),
        ],
    )
}

pub(super) fn acknowledge_batch() -> OperationSpec {
    let batch_lost_response = response::problem(
        409,
        "A machine is down or has restarted; its events will be redelivered",
    );
    let responses = [
        response::empty(204, "The confirmation is on disk"),
        batch_lost_response,
    ];
    describe_route_with_body::<SinkConfirmation>(
        json!({ "batch": "the batch of `next`" }),
        &responses,
    )
}

pub(super) const HOURLY_COUNTS_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "from",
        "Start: a date or an hour in UTC, or an RFC 3339 time; by default 24 hours before `to`",
        ParameterType::Text,
        "2026-12-01",
    ),
    parameter::query(
        "to",
        "Inclusive end, in the format of `from`; by default now",
        ParameterType::Text,
        "2026-12-01T14",
    ),
];

pub(super) fn hourly_counts() -> OperationSpec {
    describe_route(
        HOURLY_COUNTS_PARAMETERS,
        &[response::json::<SinkBalance>(
            200,
            "The hours that have changes",
        )],
    )
}

pub(super) const DELIVERED_IDS_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "hour",
        "An hour from the sink's balance",
        ParameterType::Text,
        "2026-12-01T14",
    )
    .required(),
    AFTER_PARAMETER,
    limit_parameter(
        "The most ids on the page; by default 10,000",
        IDS_PER_PAGE_MAX,
    ),
];

pub(super) fn list_delivered_ids() -> OperationSpec {
    describe_route(
        DELIVERED_IDS_PARAMETERS,
        &[response::json::<IdsView>(200, "A page of ids")],
    )
}

pub(super) fn resend_events() -> OperationSpec {
    describe_route_with_body::<ResendRequest>(
        json!({ "from": "2026-12-01T14" }),
        &[AFFECTED_COUNT_RESPONSE],
    )
}

pub(super) const EVENT_PAGE_PARAMETERS: &[Parameter] = &[
    AFTER_PARAMETER,
    limit_parameter(
        "The most events on the page; by default 100",
        EVENTS_PER_PAGE_MAX,
    ),
];

pub(super) fn list_parked() -> OperationSpec {
    describe_route(
        EVENT_PAGE_PARAMETERS,
        &[response::json::<ParkedEventsPage>(
            200,
            "A page of parked events",
        )],
    )
}

pub(super) fn list_waiting() -> OperationSpec {
    describe_route(
        EVENT_PAGE_PARAMETERS,
        &[response::json::<WaitingEventsPage>(
            200,
            "A page of waiting events; their `why` is empty",
        )],
    )
}

pub(super) fn park_events() -> OperationSpec {
    describe_route_with_body::<ParkRequest>(
        json!({ "ids": [EXAMPLE_EVENT_ID] }),
        &[AFFECTED_COUNT_RESPONSE],
    )
}

pub(super) fn retry_or_drop() -> OperationSpec {
    describe_route_with_body::<ParkedSelection>(json!({ "all": true }), &[AFFECTED_COUNT_RESPONSE])
}
