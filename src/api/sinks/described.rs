//! The OpenAPI text of `/v1/sinks`.

use serde_json::{Value, json};

use super::{BATCH_EVENTS_MAX, IDS_PAGE_MAX, PARKED_PAGE_MAX};
use crate::describe::{Answer, Content, Described};
use crate::{describe, schema};

const SINK: Answer = (200, "The sink", Content::Json("Sink"));
const AFFECTED: Answer = (200, "How many events it concerned", Content::Json("SinkAffected"));
const UNKNOWN: Answer = (504, "Whether it took effect is unknown; repeat it", Content::Problem);
const DISK_FULL: Answer = (507, "The disk is full", Content::Problem);
const ID: &str = "2026-12-01T14.1.11.1.3f9c.0.4b4";

fn of_one(parameters: Vec<Value>, answers: &[Answer]) -> Described {
    let refusals = [
        (400, "The request is not understood", Content::Problem),
        (404, "There is no such sink", Content::Problem),
        (422, "The name, a parameter or a field is out of range", Content::Problem),
    ];
    Described { parameters, body: None, responses: [answers, &refusals].concat() }
}

fn with_body(request: &str, example: Value, answers: &[Answer]) -> Described {
    let refusals = [
        (408, "The body came too slowly", Content::Problem),
        (413, "The document is larger than 2 MiB", Content::Problem),
        UNKNOWN,
        DISK_FULL,
    ];
    let body = describe::body(true, &[("application/json", schema::reference(request), example)]);
    Described { body, ..of_one(Vec::new(), &[answers, &refusals].concat()) }
}

fn limit(text: &str, max: usize) -> Value {
    describe::query("limit", text, json!({ "type": "integer", "minimum": 1, "maximum": max }), 100)
}

fn after() -> Value {
    describe::query("after", "The `next` of the page before", schema::of("text"), ID)
}

pub(super) fn show() -> Described {
    of_one(Vec::new(), &[SINK])
}

pub(super) fn define() -> Described {
    describe::made("SinkDefinition", "Sink", json!({ "buckets": ["airports"], "to": "pull" }))
}

pub(super) fn remove() -> Described {
    let text = "Remove it although changes wait or are parked";
    let waiting = (409, "Changes wait or are parked", Content::Problem);
    let answers = [(204, "Removed", Content::Nothing), waiting, UNKNOWN, DISK_FULL];
    of_one(vec![describe::query("accept_loss", text, schema::of("flag"), false)], &answers)
}

pub(super) fn act() -> Described {
    of_one(Vec::new(), &[SINK, UNKNOWN, DISK_FULL])
}

pub(super) fn next() -> Described {
    let lease = "Unless they are confirmed, the events come again after this: 1s to 1h, by default 60s";
    let parameters = vec![
        describe::query("wait", "How long to wait for an event, at most 5m", schema::of("duration"), "1s"),
        limit("The most events in the batch; by default 500", BATCH_EVENTS_MAX),
        describe::query("lease", lease, schema::of("duration"), "60s"),
    ];
    let batch = (200, "A batch of CloudEvents; `batch` is null if there are none", Content::Json("SinkBatch"));
    of_one(parameters, &[batch, (409, "The sink has a URL", Content::Problem)])
}

pub(super) fn done() -> Described {
    let forgotten = (409, "A machine is down or has restarted; its part of the batch comes again", Content::Problem);
    let answers = [(204, "The confirmation is on disk", Content::Nothing), forgotten];
    with_body("SinkConfirmation", json!({ "batch": "the batch of `next`" }), &answers)
}

pub(super) fn balance() -> Described {
    let from = "A date or an hour in UTC, or an RFC 3339 time; by default 24 hours before `to`";
    let parameters = vec![
        describe::query("from", from, schema::of("text"), "2026-12-01"),
        describe::query("to", "The same, and included; by default now", schema::of("text"), "2026-12-01T14"),
    ];
    of_one(parameters, &[(200, "The hours that have changes", Content::Json("SinkBalance"))])
}

pub(super) fn ids() -> Described {
    let mut hour = describe::query("hour", "As the balance names it", schema::of("text"), "2026-12-01T14");
    hour.as_object_mut().map(|hour| hour.insert("required".to_owned(), true.into()));
    let parameters = vec![hour, after(), limit("The most ids on the page; by default 10,000", IDS_PAGE_MAX)];
    of_one(parameters, &[(200, "A page of ids", Content::Json("SinkIds"))])
}

pub(super) fn resend() -> Described {
    with_body("SinkResend", json!({ "from": "2026-12-01T14" }), &[AFFECTED])
}

pub(super) fn parked() -> Described {
    let parameters = vec![after(), limit("The most events on the page; by default 100", PARKED_PAGE_MAX)];
    of_one(parameters, &[(200, "A page of parked events", Content::Json("SinkParked"))])
}

pub(super) fn waiting() -> Described {
    let parameters = vec![after(), limit("The most events on the page; by default 100", PARKED_PAGE_MAX)];
    of_one(parameters, &[(200, "A page of waiting events; their `why` is empty", Content::Json("SinkWaiting"))])
}

pub(super) fn park() -> Described {
    with_body("SinkPark", json!({ "ids": [ID] }), &[AFFECTED])
}

pub(super) fn settle() -> Described {
    with_body("SinkParkedChoice", json!({ "all": true }), &[AFFECTED])
}

pub(super) const SCHEMAS: &str = r#"
Sink = { name: bucket_name, definition: SinkDefinition, has_secret: flag, secret?: text,
    state: "paused" | "failing" | "copying" | "sending" | "idle", paused: flag, copying: [bucket_name], waiting: count,
    parked: count, oldest: time | null, last_error: text | null, log_bytes: count, log_bytes_max: count,
    hours_left: count | null, silent: [text] }
SinkAffected = { events: count, gone: count }
SinkBalance = { hours: [{ hour: text, changes: count, delivered: count, waiting: count, parked: count, dropped: count,
    sum: text }] }
SinkBatch = { batch: text | null, events: [SinkEvent; ..500] }
SinkConfirmation = { batch: text, refused?: [{ id: text, why?: any }] | null }
SinkDefinition = { buckets: [bucket_name; ..64], to: text, single?: flag, keep?: duration | null,
    behind?: duration | null, secret?: text | null }
SinkEvent = { specversion: "1.0", id: text, source: text, type: "ringfort.put" | "ringfort.delete", subject: text,
    time: time, bucket: bucket_name, version: text, keybase64?: base64, op?: text, copy?: true, replaces?: text,
    expirytime?: time, datacontenttype?: text, contentencoding?: text, data?: any, data_base64?: base64, .. }
SinkIds = { ids: [text], next: text | null }
SinkPark = { ids: [text; ..10000] }
SinkParked = { parked: [{ id: text, bucket: bucket_name, key: text, why: text, event: SinkEvent | null }; ..100],
    next: text | null }
SinkParkedChoice = { ids: [text; ..10000] } | { all: true }
SinkResend = { from: text, to?: text | null } | { ids: [text; ..10000] }
SinkWaiting = { waiting: [{ id: text, bucket: bucket_name, key: text, why: text, event: SinkEvent | null }; ..100],
    next: text | null }
Sinks = { sinks: [Sink; ..16] }
"#;
