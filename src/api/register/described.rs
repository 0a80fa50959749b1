//! Describes the `/v1/register` routes for the OpenAPI document. Most functions are named after the
//! handler that they describe.
//!
//! A register is a bucket of locks. Each lock is named by an id, such as a device id. To "take" an
//! id is to acquire its lock.
//!
//! The holder can save a value, the "state", in the lock. A save must include the holder's fencing
//! token (`fence`). If that token is stale, the value is kept separately as a "refused state".

use serde_json::json;

use super::REFUSED_STATES_PER_PAGE_MAX;
use crate::describe::{OperationSpec, ResponseSpec, response};
use crate::parameter::{self, Parameter, ParameterType};
use crate::register::{RefusedStates, RegisterIds, RegisterReceipt};
use crate::{describe, kv};
use ringfort_features::register::IdView;

const NO_CONTENT_RESPONSE: ResponseSpec = response::empty(204, "Done");

const FENCE_HEADER_PARAMETER: Parameter = parameter::header(
    "Ringfort-Fence",
    "The fencing token returned when the id was taken",
    ParameterType::Other(|| json!({ "type": "string", "pattern": "^[1-9][0-9]{0,15}$" })),
    "1",
)
.required();

const fn if_match_parameter(description: &'static str) -> Parameter {
    parameter::header("If-Match", description, ParameterType::TextUpTo(4096), "*")
}

/// Describes a read route, adding the error responses that all register routes have.
fn describe_read(parameters: &[Parameter], responses: &[ResponseSpec]) -> OperationSpec {
    let errors = [
        response::problem(400, "The id, a parameter or a header is malformed"),
        response::problem(404, "There is no such register, or no such state"),
        response::problem(414, "The id is longer than 1 KiB"),
        response::problem(
            422,
            "The bucket is not a register, or a parameter is out of range",
        ),
        response::problem(500, "The stored data for this id is corrupt"),
    ];
    describe::from_responses(&errors)
        .with_responses(responses)
        .with_parameters(parameters)
}

/// Describes a write route. It has the errors of [`describe_read`], and also 504 and 507.
fn describe_write(parameters: &[Parameter], responses: &[ResponseSpec]) -> OperationSpec {
    let write_errors = [
        response::problem(504, "Whether the request took effect is unknown; retry it"),
        response::problem(507, "The disk is full; nothing was changed"),
    ];
    describe_read(parameters, &[&write_errors, responses].concat())
}

pub(super) fn show_holder() -> OperationSpec {
    describe_read(
        &[],
        &[response::json::<IdView>(
            200,
            "The id's status; its fence is 0 if it was never taken",
        )],
    )
}

pub(super) const TAKE_PARAMETERS: &[Parameter] = &[parameter::query(
    "as",
    "The program's session (`life`)",
    ParameterType::Text,
    "3f9c0a1b2c3d4e5f.10000.gate-1",
)
.required()];

pub(super) fn take_id() -> OperationSpec {
    let responses = [
        response::stored_value(
            200,
            "The state, empty if there is none, with the headers `Ringfort-Fence` and `ETag`. Needs a read scope too",
        ),
        response::problem(
            409,
            "`held`, with `holder`, `since`, `silent_ms` and the header `Ringfort-Holder`; or `life_over`: the \
             program's session has ended, so forget all ids and start a new session",
        ),
    ];
    describe_write(TAKE_PARAMETERS, &responses)
}

pub(super) fn save_state() -> OperationSpec {
    let responses = [
        response::json::<RegisterReceipt>(
            200,
            "The state is on disk; send the `ETag` with the next save",
        ),
        response::BODY_TIMEOUT,
        response::problem(
            409,
            "`fenced`: the fence is stale. `fence` is the current one, and `kept` names the refused state",
        ),
        response::problem(
            412,
            "Another save with this fence came first; `etag` and the header `ETag` have the current ETag",
        ),
        response::problem(413, "The state is larger than 1 MiB"),
        response::problem(428, "`Ringfort-Fence` or `If-Match` is missing"),
    ];
    let if_match_header = if_match_parameter(
        "The ETag of the take or of the last save; `*` accepts saves in any order",
    );
    describe_write(
        &[FENCE_HEADER_PARAMETER, if_match_header.required()],
        &responses,
    )
    .value_body()
}

pub(super) const RELEASE_PARAMETERS: &[Parameter] = &[
    FENCE_HEADER_PARAMETER,
    parameter::query(
        "state",
        "`drop` also removes the state",
        ParameterType::OneOf(&["keep", "drop"]),
        "keep",
    ),
];

pub(super) fn release_id() -> OperationSpec {
    let responses = [
        NO_CONTENT_RESPONSE,
        response::problem(
            409,
            "`fenced`: the fence is stale, and `fence` is the current one",
        ),
        response::problem(428, "`Ringfort-Fence` is missing"),
    ];
    describe_write(RELEASE_PARAMETERS, &responses)
}

pub(super) fn read_state() -> OperationSpec {
    describe_read(
        &[],
        &[response::stored_value(
            200,
            "The state, with the headers `Ringfort-Fence` and `ETag`",
        )],
    )
}

pub(super) const LIST_PARAMETERS: &[Parameter] = &[
    kv::PREFIX_PARAMETER,
    kv::AFTER_KEY_PARAMETER,
    kv::AFTER_KEY_B64_PARAMETER,
    kv::PAGE_LIMIT_PARAMETER,
    parameter::query(
        "by",
        "Only ids held by the program with this name",
        ParameterType::TextUpTo(80),
        "gate-1",
    ),
];

pub(super) fn list_ids() -> OperationSpec {
    describe_read(
        LIST_PARAMETERS,
        &[response::json::<RegisterIds>(
            200,
            "A page in byte order; it may be short or empty and still have a `next`",
        )],
    )
}

pub(super) const LIST_REFUSED_STATES_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "after",
        "`next` from the previous page",
        ParameterType::Text,
        "",
    ),
    parameter::query(
        "limit",
        "Maximum states per page",
        ParameterType::IntegerUpTo(REFUSED_STATES_PER_PAGE_MAX),
        "20",
    ),
];

pub(super) fn list_refused_states() -> OperationSpec {
    describe_read(
        LIST_REFUSED_STATES_PARAMETERS,
        &[response::json::<RefusedStates>(
            200,
            "A page of refused states; those of one id are sorted by ascending fence",
        )],
    )
}

pub(super) fn read_refused_state() -> OperationSpec {
    describe_read(
        &[],
        &[response::stored_value(
            200,
            "The state as it was sent, with its `Ringfort-Fence`",
        )],
    )
}

/// Describes a write that has no parameters and no response body.
pub(super) fn no_content_write() -> OperationSpec {
    describe_write(&[], &[NO_CONTENT_RESPONSE])
}

pub(super) const RESTORE_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "kept",
        "The `name` of the refused state",
        ParameterType::Text,
        "0000000000000001-5d41402abc4b2a76",
    )
    .required(),
    if_match_parameter("Only if the id still has this ETag"),
];

pub(super) fn restore_refused_state() -> OperationSpec {
    describe_write(
        RESTORE_PARAMETERS,
        &[
            NO_CONTENT_RESPONSE,
            response::problem(412, "The id has changed"),
        ],
    )
}
