//! The OpenAPI text of the register's routes.

use serde_json::{Value, json};

use super::REFUSED_PAGE_MAX;
use crate::describe::{Answer, Content, Described};
use crate::{describe, kv, schema};
use ringfort_base::limits::VALUE_BYTES_MAX;

pub(super) const SCHEMAS: &str = r#"
RegisterId = { id: text | null, id_b64: base64 | null, fence: count, etag: text | null, holder: RegisterProgram | null,
    since: time | null, next: RegisterProgram | null, size: count | null, content_type: text | null }
RegisterIds = { ids: [RegisterId; ..1000], next: text | null, next_b64?: base64 }
RegisterProgram = { name: text, life: text | null, url: text | null, silent_ms: count | null }
RegisterReceipt = { outcome: "ok", fence: positive, etag: text }
RefusedStates = { refused: [{ name: text, id: text | null, id_b64: base64 | null, fence: count, by: text, at: time,
    size: count, content_type: text }; ..100], next: text | null }
"#;

const DONE: Answer = (204, "Done", Content::Nothing);

fn required(mut parameter: Value) -> Value {
    parameter.as_object_mut().map(|parameter| parameter.insert("required".to_owned(), true.into()));
    parameter
}

fn fence() -> Value {
    let number = json!({ "type": "string", "pattern": "^[1-9][0-9]{0,15}$" });
    required(describe::header("Ringfort-Fence", "The fence of the take", number, "1"))
}

fn if_match(text: &str) -> Value {
    describe::header("If-Match", text, describe::text(4096), "*")
}

fn reading(parameters: Vec<Value>, responses: &[Answer]) -> Described {
    let refusals = [
        (400, "The id, a parameter or a header is malformed", Content::Problem),
        (404, "There is no such register, or no such state", Content::Problem),
        (414, "The id is longer than 1 KiB", Content::Problem),
        (422, "The bucket is not a register, or a parameter is out of range", Content::Problem),
        (500, "What is stored for this id is damaged", Content::Problem),
    ];
    Described { parameters, body: None, responses: [&refusals, responses].concat() }
}

fn writing(parameters: Vec<Value>, responses: &[Answer]) -> Described {
    let failures = [
        (504, "Whether it took effect is unknown; repeat the request", Content::Problem),
        (507, "The disk is full; nothing was changed", Content::Problem),
    ];
    reading(parameters, &[&failures, responses].concat())
}

pub(super) fn look_up() -> Described {
    reading(Vec::new(), &[(200, "An id that was never taken has fence 0", Content::Json("RegisterId"))])
}

pub(super) fn take() -> Described {
    let life = describe::query("as", "The `life` of the program", schema::of("text"), "3f9c0a1b2c3d4e5f.10000.gate-1");
    let responses = [
        (
            200,
            "The state, empty if there is none, with the headers `Ringfort-Fence` and `ETag`. Needs a read scope too",
            Content::Stored,
        ),
        (
            409,
            "`held`, with `holder`, `since`, `silent_ms` and the header `Ringfort-Holder`; or `life_over`: forget all ids and begin a new life",
            Content::Problem,
        ),
    ];
    writing(vec![required(life)], &responses)
}

pub(super) fn save() -> Described {
    let responses = [
        (200, "On disk; the header `ETag` is for the next save", Content::Json("RegisterReceipt")),
        (408, "The body came too slowly", Content::Problem),
        (409, "`fenced`: `fence` is the present one, and `kept` names the refused state", Content::Problem),
        (
            412,
            "Another save under this fence came first; `etag` and the header `ETag` are the present ones",
            Content::Problem,
        ),
        (413, "The state is larger than 1 MiB", Content::Problem),
        (428, "`Ringfort-Fence` or `If-Match` is missing", Content::Problem),
    ];
    let state = json!({ "type": "string", "format": "binary", "maxLength": VALUE_BYTES_MAX });
    let body = describe::body(false, &[("application/octet-stream", state, json!("hello"))]);
    let etag = required(if_match("The ETag of the take or of the last save; `*` accepts saves in any order"));
    Described { body, ..writing(vec![fence(), etag], &responses) }
}

pub(super) fn let_go() -> Described {
    let state = describe::query("state", "`drop` also removes the state", schema::of("\"keep\" | \"drop\""), "keep");
    let responses = [
        DONE,
        (409, "`fenced`: `fence` is the present one", Content::Problem),
        (428, "`Ringfort-Fence` is missing", Content::Problem),
    ];
    writing(vec![fence(), state], &responses)
}

pub(super) fn state() -> Described {
    reading(Vec::new(), &[(200, "The state, with the headers `Ringfort-Fence` and `ETag`", Content::Stored)])
}

pub(super) fn list() -> Described {
    let mut parameters = kv::describe_list().parameters;
    parameters.push(describe::query(
        "by",
        "Only ids that the program of this name holds",
        describe::text(80),
        "gate-1",
    ));
    reading(
        parameters,
        &[(
            200,
            "A page in byte order; it may be short or empty and still have a `next`",
            Content::Json("RegisterIds"),
        )],
    )
}

pub(super) fn refused() -> Described {
    let limit = json!({ "type": "integer", "minimum": 1, "maximum": REFUSED_PAGE_MAX });
    let parameters = vec![
        describe::query("after", "`next` of the page before", schema::of("text"), ""),
        describe::query("limit", "States of a page", limit, 20),
    ];
    reading(parameters, &[(200, "A page; the states of one id come by rising fence", Content::Json("RefusedStates"))])
}

pub(super) fn refused_state() -> Described {
    reading(Vec::new(), &[(200, "The state as it was sent, with its `Ringfort-Fence`", Content::Stored)])
}

pub(super) fn change() -> Described {
    writing(Vec::new(), &[DONE])
}

pub(super) fn restore() -> Described {
    let kept = describe::query(
        "kept",
        "The `name` of the refused state",
        schema::of("text"),
        "0000000000000001-5d41402abc4b2a76",
    );
    let parameters = vec![required(kept), if_match("Only if the id still has this ETag")];
    writing(parameters, &[DONE, (412, "The id has changed", Content::Problem)])
}
