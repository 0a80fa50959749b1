//! Backups and restores, and releases.

use serde_json::{Value, json};

use super::operations::{Content, Described, body, made, plain, query, text};
use ringfort_base::limits::BUCKET_NAME_BYTES_MAX;

/// The description of a route for backups.
pub fn describe(method: &str, path: &str) -> Option<Described> {
    Some(match (method, path) {
        ("GET", "/v1/backup") => plain(vec![
            (200, "Gzip over JSON lines; without its last line it is none", Content::File),
            (503, "The node is busy, or the cluster is being restored", Content::Problem),
        ]),
        ("GET", "/v1/backups") => {
            plain(vec![(200, "The newest first; null where the node makes none", Content::Json("Backups"))])
        }
        ("GET", "/v1/backups/{name}") => {
            plain(vec![(200, "The file", Content::File), (422, "There is none of this name", Content::Problem)])
        }
        ("POST", "/v1/restore") => restore(),
        ("GET", "/v1/update") => plain(vec![(200, "`update` is null before the first one", Content::Json("Update"))]),
        ("POST", "/v1/update") => release(),
        ("POST", "/v1/update/{order}") => plain(vec![
            (200, "How the update stands now", Content::Json("Update")),
            (404, "There is no such order", Content::Problem),
            (409, "It does not fit how the update stands", Content::Problem),
            (422, "The vendor is not reached, or its release is not taken", Content::Problem),
        ]),
        _ => return None,
    })
}

fn release() -> Described {
    let parameters =
        vec![query("wait", "Take it in, and let it wait for `resume`", json!({ "type": "boolean" }), true)];
    let file = [("application/gzip", json!({ "type": "string", "format": "binary" }), json!(""))];
    let responses = vec![
        (202, "The machines get it, and restart one after the other", Content::Json("Update")),
        (409, "It is no update for this cluster, or another one is on its way", Content::Problem),
        (422, "It is no release that this machine takes", Content::Problem),
    ];
    Described { parameters, body: body(true, &file), responses }
}

fn restore() -> Described {
    let parameters = vec![
        query("bucket", "Only this bucket of the backup", text(BUCKET_NAME_BYTES_MAX), "airports"),
        query("as", "What the bucket is called here", text(BUCKET_NAME_BYTES_MAX), "airports-of-monday"),
    ];
    let mut responses = made("", "RestoreReport", Value::Null).responses;
    responses.retain(|(status, ..)| ![201, 413].contains(status));
    let file = [("application/gzip", json!({ "type": "string", "format": "binary" }), json!(""))];
    Described { parameters, body: body(true, &file), responses }
}
