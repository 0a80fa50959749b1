//! Sinks as the API, the console and the CLI show them. A sink delivers every change of its
//! buckets, as an event, to an external receiver. Changes wait in a log until they are delivered.
//! The sink either posts batches of events to the receiver, or a consumer pulls them.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::sinks::event::Event;
use ringfort_base::api_enum;
use ringfort_base::schema;
use ringfort_proto::change_log::sink::Document;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Sink")]
pub struct SinkView {
    pub name: String,
    /// The sink's definition, without the secret.
    pub definition: Document,
    pub has_secret: bool,
    #[serde(default)]
    pub has_authorization: bool,
    /// The signing secret. It is returned only once, when it is created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    pub state: SinkState,
    pub paused: bool,
    /// Buckets whose existing values are still being copied into the sink's log.
    pub copying: Vec<String>,
    /// The number of changes that are waiting to be delivered.
    pub waiting: u64,
    /// The number of changes that are set aside, because the receiver refused them or an operator
    /// parked them.
    pub parked: u64,
    /// When the oldest waiting change was logged.
    #[schemars(transform = schema::time)]
    pub oldest: Option<String>,
    /// Why a machine's last request to the receiver failed. The text never quotes the receiver's
    /// response.
    pub last_error: Option<String>,
    /// The total size of all sinks' logs, on the machine that is closest to its limit.
    pub log_bytes: u64,
    /// The limit for `log_bytes` on that same machine.
    pub log_bytes_max: u64,
    /// Hours until the logs are full on some machine, if nothing is delivered. Null until some
    /// change has waited for ten seconds.
    pub hours_left: Option<u64>,
    /// Machines that did not respond, or that disagree about which machines are up. If there are
    /// any, the counts of changes may be too low.
    pub silent: Vec<String>,
}

api_enum! {
    pub enum SinkState {
        Paused = "paused",
        Failing = "failing",
        Copying = "copying",
        Sending = "sending",
        Idle = "idle",
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutSinkOutcome {
    pub is_new: bool,
    /// The secret for signing requests to the receiver, if the cluster has just generated it. It is
    /// never shown again.
    pub secret: Option<String>,
}

/// A batch of events that is leased to one consumer. The lease ends when the consumer confirms the
/// batch, or when it times out.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SinkBatch")]
pub struct BatchView {
    /// The batch's id, which is needed to confirm the batch. Null if there are no events.
    #[serde(rename = "batch")]
    pub batch_id: Option<String>,
    /// The events, each as one line of JSON.
    #[schemars(with = "Vec<Event>")]
    pub events: Vec<Box<RawValue>>,
}

/// An event that a receiver or consumer refuses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Refusal {
    #[serde(alias = "Id", alias = "ID")]
    pub id: String,
    /// The reason for the refusal.
    #[serde(default, alias = "Why", deserialize_with = "any_as_text")]
    #[schemars(with = "RawValue")]
    pub why: String,
}

/// Deserializes a reason, which may be any JSON value, as text.
fn any_as_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let json = Option::<Box<RawValue>>::deserialize(deserializer)?;
    Ok(json
        .map(|json| {
            serde_json::from_str(json.get()).unwrap_or_else(|_not_a_string| json.get().to_owned())
        })
        .unwrap_or_default())
}

/// The number of a sink's changes in one hour, by delivery outcome.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HourView {
    /// The hour in UTC, such as `2026-12-01T14`. The ids of the hour's events start with this text.
    pub hour: String,
    /// The sum of `delivered`, `waiting`, `parked` and `dropped`.
    pub changes: u64,
    pub delivered: u64,
    pub waiting: u64,
    pub parked: u64,
    /// Parked changes that an operator discarded.
    pub dropped: u64,
    /// A checksum of the delivered ids: the sum of the first four bytes of each id's SHA-256. It is
    /// a string because it may exceed 2^53.
    pub sum: String,
}

/// One page from the list of an hour's delivered event ids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SinkIds")]
pub struct IdsView {
    pub ids: Vec<String>,
    /// The cursor for the next page. Pass it as the `after` parameter.
    pub next: Option<String>,
}

/// An event that is parked (set aside) or waiting.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ParkedView {
    pub id: String,
    pub bucket: String,
    /// The event's `subject`.
    pub key: String,
    /// Why the event was parked, such as the receiver's reason for refusing it. Empty for a waiting
    /// event.
    pub why: String,
    /// The event, or null if its value is larger than 16 KiB.
    #[schemars(with = "Option<Event>")]
    pub event: Option<Box<RawValue>>,
}

/// The result of a request to resend, retry, drop or park events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SinkAffected")]
pub struct Affected {
    /// The number of affected events.
    pub events: u64,
    /// For a resend: the number of events that are no longer in the log. Their values can only be
    /// sent by copying the buckets to the sink again.
    pub gone: u64,
}
