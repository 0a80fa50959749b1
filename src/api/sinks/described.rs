//! The OpenAPI descriptions of the `/v1/sinks` routes. Each public function is named after the handler that it
//! describes.

use schemars::JsonSchema;
use serde_json::{Value, json};

use super::{BATCH_EVENTS_MAX, IDS_PAGE_MAX, PARKED_PAGE_MAX};
use crate::describe;
use crate::describe::{Answer, Content, Described};
use crate::parameter::{self, Form, Parameter};
use crate::sinks::{SinkBalance, SinkConfirmation, SinkPark, SinkParked, SinkParkedChoice, SinkResend, SinkWaiting};
use ringfort_features::sinks::view::{Affected, BatchView, IdsView, SinkView};
use ringfort_proto::log::sink::Document;

const SINK: Answer = (200, "The sink", Content::json::<SinkView>());
const AFFECTED: Answer = (200, "The number of affected events", Content::json::<Affected>());
const OUTCOME_UNKNOWN: Answer = (504, "Whether the request took effect is unknown; retry it", Content::Problem);
const DISK_FULL: Answer = (507, "The disk is full", Content::Problem);
const ID: &str = "2026-12-01T14.1.11.1.3f9c.0.4b4";

fn sink_route(parameters: &[Parameter], responses: &[Answer]) -> Described {
    let refusals = [
        (400, "The request is malformed", Content::Problem),
        (404, "There is no such sink", Content::Problem),
        (422, "The name, a parameter or a field is out of range", Content::Problem),
    ];
    describe::plain(&refusals).with(responses).taking(parameters)
}

fn with_body<T: JsonSchema>(example: Value, responses: &[Answer]) -> Described {
    let too_large = (413, "The document is larger than 2 MiB", Content::Problem);
    sink_route(&[], responses).with(&[too_large, OUTCOME_UNKNOWN, DISK_FULL]).document::<T>(example)
}

const fn limit(text: &'static str, max: usize) -> Parameter {
    parameter::query("limit", text, Form::UpTo(max), "100")
}

const AFTER: Parameter = parameter::query("after", "`next` from the previous page", Form::Text, ID);

pub(super) fn show() -> Described {
    sink_route(&[], &[SINK])
}

pub(super) fn define() -> Described {
    describe::made::<Document, SinkView>(json!({ "buckets": ["airports"], "to": "pull" }))
}

pub(super) const REMOVE_PARAMETERS: &[Parameter] =
    &[parameter::query("accept_loss", "Remove the sink even if changes are waiting or parked", Form::Flag, "false")];

pub(super) fn remove() -> Described {
    let waiting = (409, "Changes are waiting or parked", Content::Problem);
    let responses = [(204, "Removed", Content::Nothing), waiting, OUTCOME_UNKNOWN, DISK_FULL];
    sink_route(REMOVE_PARAMETERS, &responses)
}

pub(super) fn act() -> Described {
    sink_route(&[], &[SINK, OUTCOME_UNKNOWN, DISK_FULL])
}

pub(super) const NEXT_PARAMETERS: &[Parameter] = &[
    parameter::query("wait", "How long to wait for an event, at most 5m", Form::DURATION, "1s"),
    limit("The most events in the batch; by default 500", BATCH_EVENTS_MAX),
    parameter::query(
        "lease",
        "Unacknowledged events are redelivered after this time: 1s to 1h, by default 60s",
        Form::DURATION,
        "60s",
    ),
];

pub(super) fn next() -> Described {
    let batch = (200, "A batch of CloudEvents; `batch` is null if there are none", Content::json::<BatchView>());
    sink_route(NEXT_PARAMETERS, &[batch, (409, "The sink is not a pull sink", Content::Problem)])
}

pub(super) fn done() -> Described {
    let forgotten = (409, "A machine is down or has restarted; its events will be redelivered", Content::Problem);
    let responses = [(204, "The confirmation is on disk", Content::Nothing), forgotten];
    with_body::<SinkConfirmation>(json!({ "batch": "the batch of `next`" }), &responses)
}

pub(super) const BALANCE_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "from",
        "Start: a date or an hour in UTC, or an RFC 3339 time; by default 24 hours before `to`",
        Form::Text,
        "2026-12-01",
    ),
    parameter::query("to", "Inclusive end, in the format of `from`; by default now", Form::Text, "2026-12-01T14"),
];

pub(super) fn balance() -> Described {
    sink_route(BALANCE_PARAMETERS, &[(200, "The hours that have changes", Content::json::<SinkBalance>())])
}

pub(super) const IDS_PARAMETERS: &[Parameter] = &[
    parameter::query("hour", "An hour from the sink's balance", Form::Text, "2026-12-01T14").required(),
    AFTER,
    limit("The most ids on the page; by default 10,000", IDS_PAGE_MAX),
];

pub(super) fn ids() -> Described {
    sink_route(IDS_PARAMETERS, &[(200, "A page of ids", Content::json::<IdsView>())])
}

pub(super) fn resend() -> Described {
    with_body::<SinkResend>(json!({ "from": "2026-12-01T14" }), &[AFFECTED])
}

pub(super) const PAGE_PARAMETERS: &[Parameter] =
    &[AFTER, limit("The most events on the page; by default 100", PARKED_PAGE_MAX)];

pub(super) fn parked() -> Described {
    sink_route(PAGE_PARAMETERS, &[(200, "A page of parked events", Content::json::<SinkParked>())])
}

pub(super) fn waiting() -> Described {
    sink_route(
        PAGE_PARAMETERS,
        &[(200, "A page of waiting events; their `why` is empty", Content::json::<SinkWaiting>())],
    )
}

pub(super) fn park() -> Described {
    with_body::<SinkPark>(json!({ "ids": [ID] }), &[AFFECTED])
}

pub(super) fn retry_or_drop() -> Described {
    with_body::<SinkParkedChoice>(json!({ "all": true }), &[AFFECTED])
}
