//! The cluster's operations and documents: who is in it, how nodes come and go, who owns what, and where a key is.

use serde_json::{Value, json};

use super::operations::{Content, Described, body, made, plain, removed};
use super::schemas::reference;
use crate::routes::WHERE_KEY;

/// The description of a route of the cluster.
pub fn describe(method: &str, path: &str) -> Option<Described> {
    Some(match (method, path) {
        ("GET", "/v1/members") => plain(vec![(200, "Every node that is not removed", Content::Json("Members"))]),
        ("POST", "/v1/members/find") => {
            let example = json!({ "addresses": ["10.0.0.2", "10.0.0.3:7400"] });
            let body = body(true, &[("application/json", reference("Search"), example)]);
            let responses = vec![
                (
                    200,
                    "Who is at each of them; a member that is there is called there from now on",
                    Content::Json("Found"),
                ),
                (400, "Not JSON", Content::Problem),
                (408, "The body came too slowly", Content::Problem),
                (413, "The document is larger than 64 KiB", Content::Problem),
                (422, "One of them is no address, or there are none or too many", Content::Problem),
            ];
            Described { parameters: Vec::new(), body, responses }
        }
        ("GET", "/v1/invites") => plain(vec![(200, "Open invites, oldest first", Content::Json("Invites"))]),
        ("DELETE", "/v1/invites/{id}") => remove_invite(),
        ("POST", "/v1/invites") => make_invite(),
        ("POST", "/v1/members/{id}/leave") => {
            let mut leave = ordered(200, "It gives away what it owns, or did so already", "Part", None);
            leave.responses.retain(|(status, ..)| ![400, 408, 413, 422].contains(status));
            leave.responses.push((400, "The name is not one", Content::Problem));
            leave
        }
        ("POST", "/v1/members/{id}/remove") => {
            let example = json!({ "accept_loss": false, "gone_for_good": false });
            let body = body(false, &[("application/json", reference("Removal"), example)]);
            let mut remove = ordered(200, "Nobody waits for it any more, or did so already", "Part", body);
            remove.responses.retain(|(status, ..)| *status != 409);
            let may_return = "It is up, restarts, or was there within the last hour and `gone_for_good` is not said; or acked \
                writes would be lost, or too few voters left; nothing was changed";
            remove.responses.push((409, may_return, Content::Problem));
            remove
        }
        ("POST", "/v1/members/{id}/replace") => {
            let body = body(true, &[("application/json", reference("Replacement"), json!({ "by": 4 }))]);
            ordered(200, "The new one takes its places", "Part", body)
        }
        ("POST", "/v1/members/{id}/drain") => {
            let example = json!({ "reason": "a new power supply", "for": "1h" });
            let body = body(false, &[("application/json", reference("DrainWish"), example)]);
            ordered(200, "Devices are asked to go elsewhere, or were so already", "Part", body)
        }
        ("POST", "/v1/members/{id}/undrain") => {
            let mut undrain = ordered(200, "Devices are not asked to go elsewhere, or were not", "Part", None);
            undrain.responses.retain(|(status, ..)| ![400, 408, 413, 422].contains(status));
            undrain.responses.push((400, "The name is not one", Content::Problem));
            undrain
        }
        ("GET", WHERE_KEY) => plain(vec![
            (200, "Its owners; those that do not answer in time are named", Content::Json("Whereabouts")),
            (400, "The key or a parameter is not one", Content::Problem),
            (404, "There is no such bucket", Content::Problem),
            (414, "The key is longer than 1 KiB", Content::Problem),
        ]),
        _ => return describe_ring(method, path),
    })
}

/// Of those about who owns what, and what is shared.
fn describe_ring(method: &str, path: &str) -> Option<Described> {
    Some(match (method, path) {
        ("GET", "/v1/convergence") => plain(vec![(
            200,
            "How equal the owners' copies are, as this node knows, and what every node says of itself",
            Content::Json("Convergence"),
        )]),
        ("GET", "/v1/shared") => {
            plain(vec![(200, "Every piece, with what this node holds of it", Content::Json("Shared"))])
        }
        ("GET", "/v1/ring") => plain(vec![(200, "The layout as this node knows it", Content::Json("Ring"))]),
        ("POST", "/v1/ring/pause") => pause(),
        ("POST", "/v1/ring/resume") => plain(vec![
            (204, "They go on, or did so already", Content::Nothing),
            (504, "Whether the change took effect is unknown", Content::Problem),
            (507, "The disk is full; nothing was changed", Content::Problem),
        ]),
        ("GET", "/v1/plan") => {
            plain(vec![(200, "What is staged; `plan` is null where nothing is", Content::Json("Plans"))])
        }
        ("POST", "/v1/plan") => {
            let mut stage = ordered(201, "Staged under the number that it shows", "Plans", None);
            stage.responses.retain(|(status, ..)| ![400, 404, 408, 413, 422].contains(status));
            stage
        }
        ("DELETE", "/v1/plan") => plain(vec![
            (204, "Nothing is staged", Content::Nothing),
            (504, "Whether the change took effect is unknown", Content::Problem),
            (507, "The disk is full; nothing was changed", Content::Problem),
        ]),
        ("POST", "/v1/plan/commit") => {
            let example = json!({ "version": 3, "accept_loss": [] });
            let body = body(true, &[("application/json", reference("Commit"), example)]);
            let mut commit = ordered(200, "It has begun", "Committed", body);
            commit.responses.retain(|(status, ..)| *status != 404);
            commit
        }
        _ => return None,
    })
}

fn pause() -> Described {
    let example = json!({ "reason": "the line is needed for a backup", "for": "1h" });
    let body = body(false, &[("application/json", reference("PauseWish"), example)]);
    let mut pause = ordered(204, "", "Part", body);
    pause.responses.retain(|(status, ..)| ![204, 404, 409].contains(status));
    pause.responses.push((204, "Partitions on their way wait", Content::Nothing));
    pause
}

/// An order about nodes or layout.
fn ordered(status: u16, done: &'static str, view: &'static str, body: Option<Value>) -> Described {
    let responses = vec![
        (status, done, Content::Json(view)),
        (400, "Not JSON, or the name is not one", Content::Problem),
        (404, "There is no such node", Content::Problem),
        (408, "The body came too slowly", Content::Problem),
        (
            409,
            "Acked writes would be lost, too few voters would be left, or it does not fit what is there now; nothing was \
             changed",
            Content::Problem,
        ),
        (413, "The document is larger than 64 KiB", Content::Problem),
        (422, "A field is unknown or of a wrong type", Content::Problem),
        (504, "Whether the change took effect is unknown", Content::Problem),
        (507, "The disk is full; nothing was changed", Content::Problem),
    ];
    Described { parameters: Vec::new(), body, responses }
}

fn make_invite() -> Described {
    let mut invite = made("InviteWish", "Invite", json!({ "ttl": "24h" }));
    invite.responses.retain(|(status, ..)| *status != 200);
    invite
}

fn remove_invite() -> Described {
    let mut remove = removed();
    remove.responses.retain(|(status, ..)| ![409, 422].contains(status));
    remove.responses.push((422, "A machine has already joined with this invite", Content::Problem));
    remove
}
