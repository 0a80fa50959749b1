//! Tasks and programs.

use serde_json::{Value, json};

use super::operations::{Content, Described, Response, made, plain, query, removed};
use super::schemas::of;
use ringfort_base::limits::LIST_PAGE_MAX;

const FENCED: Response =
    (409, "`fenced`: the try is over, so stop its work; `fence` is the latest one", Content::Problem);

/// The description of a route for tasks or programs.
pub fn describe(method: &str, path: &str) -> Option<Described> {
    Some(match (method, path) {
        ("GET", "/v1/tasks") => plain(vec![(200, "All tasks by name", Content::Json("Tasks"))]),
        ("GET", "/v1/tasks/{name}") => of_task(&[(200, "The task", Content::Json("Task"))]),
        ("PUT", "/v1/tasks/{name}") => {
            made("TaskDefinition", "Task", json!({ "cron": "0 2 * * *", "zone": "Europe/Stockholm" }))
        }
        ("DELETE", "/v1/tasks/{name}") => removed(),
        ("POST", "/v1/tasks/{name}/run" | "/v1/tasks/{name}/pause" | "/v1/tasks/{name}/resume") => {
            change(&[(200, "The task", Content::Json("Task")), (409, "It cannot begin a run now", Content::Problem)])
        }
        ("GET", "/v1/tasks/{name}/runs") => Described {
            parameters: vec![
                query("before", "`next` of the page before", of("text"), "000000000000002a"),
                query(
                    "limit",
                    "Rows of a page",
                    json!({ "type": "integer", "minimum": 1, "maximum": LIST_PAGE_MAX }),
                    100,
                ),
            ],
            ..of_task(&[(200, "The latest row first", Content::Json("Runs"))])
        },
        ("POST", "/v1/tasks/{name}/take") => take(),
        ("POST", "/v1/tasks/{name}/beat") => {
            with_body("TaskBeat", json!({ "fence": 7 }), &[(200, "The try goes on", Content::Json("Lease")), FENCED])
        }
        ("POST", "/v1/tasks/{name}/done") => {
            let example = json!({ "fence": 7, "outcome": "ok", "note": "3,211 rows" });
            with_body("TaskReport", example, &[(204, "Recorded, now or before", Content::Nothing), FENCED])
        }
        ("GET", "/v1/programs") => plain(vec![(200, "All programs by name", Content::Json("Programs"))]),
        ("PUT", "/v1/programs/{name}") => {
            let renewed = (200, "Its life, and the fences of its tries by task", Content::Json("ProgramLease"));
            let taken = (409, "`name_taken`: another process has this name", Content::Problem);
            with_body("ProgramBeat", json!({ "patience": "10s" }), &[renewed, taken])
        }
        _ => return None,
    })
}

fn of_task(responses: &[Response]) -> Described {
    let refusals = [
        (400, "The request is not understood", Content::Problem),
        (404, "There is no such task", Content::Problem),
        (422, "A field or parameter is unknown or out of range", Content::Problem),
    ];
    plain([&refusals, responses].concat())
}

fn change(responses: &[Response]) -> Described {
    let failures = removed().responses.into_iter().filter(|(status, ..)| *status >= 500);
    of_task(&failures.chain(responses.iter().copied()).collect::<Vec<_>>())
}

fn with_body(schema: &'static str, example: Value, responses: &[Response]) -> Described {
    let mut described = made(schema, "", example);
    described.responses.retain(|(status, ..)| *status >= 400);
    described.responses.extend(of_task(responses).responses);
    described
}

fn take() -> Described {
    let mut life = query("as", "The `life` of the program", of("text"), "3f9c0a1b2c3d4e5f.10000.worker");
    life.as_object_mut().map(|life| life.insert("required".to_owned(), true.into()));
    let parameters = vec![
        life,
        query("wait", "How long to wait for a try, at most 60s", of("duration"), "1s"),
        query("create", "Makes a task that always runs, where there is none", of("\"always\""), "always"),
    ];
    let responses = [
        (200, "The try is the caller's", Content::Json("Lease")),
        (204, "There is nothing to do; ask again", Content::Nothing),
        (409, "The task is not for workers, or another process has the program's name", Content::Problem),
    ];
    Described { parameters, ..change(&responses) }
}
