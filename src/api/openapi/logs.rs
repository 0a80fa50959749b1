//! The operations and documents of the log and of diagnostics bundles.

use serde_json::json;

use super::operations::{Content, Described, body, header, query, text};
use super::schemas::{of, reference};
use ringfort_base::limits::{BOOK_PAGE_LINES_MAX, LOG_PAGE_LINES, LOG_SEARCH_BYTES_MAX};

/// The description of a route of the log.
pub fn describe(method: &str, path: &str) -> Option<Described> {
    Some(match (method, path) {
        ("GET", "/v1/logs") => logs(),
        ("POST", "/v1/log-level") => {
            let example = json!({ "target": "ringfort::store", "level": "debug", "for": "10m" });
            let responses = vec![
                (200, "Changed; nodes on which it is not are named", Content::Json("LevelChanged")),
                (400, "Not JSON, or the node is not one", Content::Problem),
                (408, "The body came too slowly", Content::Problem),
                (413, "The body is too long", Content::Problem),
                (422, "The target, the level or the time is out of range", Content::Problem),
            ];
            let body = body(true, &[("application/json", reference("LevelWish"), example)]);
            Described { parameters: Vec::new(), body, responses }
        }
        ("POST", "/v1/debug/bundle") => {
            let example = json!({ "small": false, "hide_names": true });
            let responses = vec![
                (201, "It is kept in memory until two later ones are made", Content::Json("Bundle")),
                (400, "Not JSON", Content::Problem),
                (408, "The body came too slowly", Content::Problem),
                (413, "The body is too long", Content::Problem),
                (422, "A field is unknown, or a secret would be in it", Content::Problem),
            ];
            let body = body(false, &[("application/json", reference("BundleWish"), example)]);
            Described { parameters: Vec::new(), body, responses }
        }
        ("GET", "/v1/debug/bundles") => {
            Described { responses: vec![(200, "The newest first", Content::Json("Bundles"))], ..Described::default() }
        }
        ("POST", "/v1/debug/bundles/{id}/send") => {
            let responses = vec![
                (204, "It arrived", Content::Nothing),
                (404, "It is not kept any more", Content::Problem),
                (422, "It may not be sent from here, or did not arrive", Content::Problem),
            ];
            let number = json!({ "type": "integer", "minimum": 1, "maximum": 999 });
            Described { parameters: vec![query("part", "Mail only this part again", number, 1)], body: None, responses }
        }
        ("POST", "/v1/mail/test") => {
            let responses = vec![
                (204, "The relay took it", Content::Nothing),
                (422, "It did not, or there is none; says why", Content::Problem),
            ];
            Described { responses, ..Described::default() }
        }
        ("GET", "/v1/debug/bundles/{id}") => {
            let parameters = vec![query("file", "Only this file, as text", text(256), "report.html")];
            let responses =
                vec![(200, "A ZIP file", Content::File), (404, "It is not kept any more", Content::Problem)];
            Described { parameters, body: None, responses }
        }
        _ => return None,
    })
}

fn logs() -> Described {
    let searched = || text(LOG_SEARCH_BYTES_MAX);
    let limit = json!({ "type": "integer", "minimum": 1, "maximum": BOOK_PAGE_LINES_MAX });
    let cursor = "019ac2d56b000001.3.17";
    let parameters = vec![
        query("node", "Of this node, by number or name [default: all]", text(64), "2"),
        query("level", "This level and more important ones", of("level"), "warn"),
        query("target", "This part of the program and all under it", searched(), "ringfort::store"),
        query("text", "Lines with this text in the message, a field or a span", searched(), "lease"),
        query(
            "regex",
            "Lines in which this expression fits the message, a field or a span",
            searched(),
            "no (lease|leader)",
        ),
        query("since", "From then on: an instant, or how long ago", text(32), "10m"),
        query("until", "Up to then", text(32), "2026-11-20T15:36:30Z"),
        query("after", "Lines behind this one, the oldest first: `next` or `newest` of a page", text(64), cursor),
        query("before", "Lines before this one, the newest of them: `next` of a page", text(64), cursor),
        query("limit", "Lines at most", limit, LOG_PAGE_LINES),
        query(
            "follow",
            "true: go on with new lines as server-sent events",
            json!({ "enum": ["true", "false"] }),
            "false",
        ),
        header("Last-Event-ID", "With follow: only lines behind this one", text(64), cursor),
    ];
    let responses = vec![
        (
            200,
            "Lines of all nodes, the earliest first; nodes that did not answer are named, with who has their last lines. \
             Followed: each line as an event `line` with an id, and `silent` when other nodes do not answer",
            Content::Json("LogPage"),
        ),
        (400, "A parameter is not one", Content::Problem),
        (503, "As many streams as may be are open, or the node is stopping", Content::Problem),
    ];
    Described { parameters, body: None, responses }
}
