//! The operations and documents of what is wrong and what changed.

use serde_json::json;

use super::operations::{Content, Described, plain, query};
use super::schemas::of;
use ringfort_base::limits::TIMELINE_PAGE_MAX;
use ringfort_proto::diagnostics::event::KINDS;

/// The description of a route of what is wrong or changed.
pub fn describe(method: &str, path: &str) -> Option<Described> {
    Some(match (method, path) {
        ("GET", "/v1/alarms") => plain(vec![(200, "What is wrong, each with who tells it", Content::Json("Alarms"))]),
        ("GET", "/v1/timeline") => timeline(),
        _ => return None,
    })
}

fn timeline() -> Described {
    let kinds: Vec<&str> = KINDS.iter().map(|kind| kind.name()).collect();
    let parameters = vec![
        query("since", "From this time on, or from so long ago", of("text"), "2h"),
        query("until", "Up to this time, or so long ago", of("text"), "1h"),
        query("node", "Only what is about this node, or what it alone tells", of("count"), 1),
        query("kind", "Only of this kind", json!({ "enum": kinds }), "alarm_raised"),
        query(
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
    Described { parameters, ..plain(responses) }
}
