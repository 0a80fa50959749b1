//! Maps each route to its activity. An activity is a metrics label, such as "reads" or "uploads",
//! under which request results are counted.

use ringfort_observe::outcomes::SeriesKind::{Bucket, Document, Queue, Register, Sink, Task};
use ringfort_observe::outcomes::{
    APP_CALLS, DELETES, JOB_PUTS, JOB_REPORTS, JOB_TAKES, OBJECT_CALLS, OTHER_REQUESTS,
    PRESENCE_DELETES, READS, SeriesKind, TASK_POLLS, WRITES,
};
use ringfort_proto::access::scope::Need;

pub(super) const DOWNLOADS: &str = "downloads";
/// Requests to paths below `/d/`, which the cluster's routing table maps to stored data.
pub(super) const ROUTED_REQUESTS: &str = "routed requests";
pub(super) const CACHE_LOOKUPS: &str = "cache lookups";
pub(super) const DOCUMENT_FETCHES: &str = "fetches";

/// Each row holds a method (empty matches any), a path prefix, an activity, and a resource kind.
/// The first matching row applies.
///
/// A resource is the bucket, queue or similar object that a request targets. Its name is the third
/// path segment, such as `{bucket}` in `/v1/kv/{bucket}`.
const ACTIVITIES: &[(&str, &str, &str, SeriesKind)] = &[
    ("GET", "/v1/kv/{bucket}/", READS, Bucket),
    ("DELETE", "/v1/kv/", DELETES, Bucket),
    ("GET", "/v1/kv/", "lists", Bucket),
    ("", "/v1/kv/", WRITES, Bucket),
    ("", "/v1/batch", "batches", SeriesKind::None),
    ("", "/v1/changes/", "new streams of changes", Bucket),
    ("GET", "/v1/cache/", CACHE_LOOKUPS, Bucket),
    ("PUT", "/v1/cache/", "cache fills", Bucket),
    ("", "/v1/cache/", "cache drops", Bucket),
    ("GET", "/v1/files/{bucket}/", DOWNLOADS, Bucket),
    ("GET", "/v1/files/", "lists", Bucket),
    ("PUT", "/v1/files/", "uploads", Bucket),
    ("", "/v1/files/", DELETES, Bucket),
    ("PUT", "/v1/presence/", "renewals of presence", Bucket),
    ("DELETE", "/v1/presence/", PRESENCE_DELETES, Bucket),
    ("", "/v1/presence/", "presence lookups", Bucket),
    ("POST", "/v1/queue/{queue}/take", JOB_TAKES, Queue),
    ("POST", "/v1/queue/{queue}/dead", "orders for jobs", Queue),
    (
        "POST",
        "/v1/queue/{queue}/waiting",
        "orders for jobs",
        Queue,
    ),
    ("POST", "/v1/queue/{queue}/cancel", "orders for jobs", Queue),
    ("POST", "/v1/queue/{queue}/", JOB_REPORTS, Queue),
    ("POST", "/v1/queue/", JOB_PUTS, Queue),
    ("POST", "/v1/register/", "takes of ids", Register),
    ("PUT", "/v1/register/", "saves", Register),
    ("DELETE", "/v1/register/", "releases of ids", Register),
    ("", "/v1/register/", "lookups", Register),
    ("GET", "/v1/documents/{name}", DOCUMENT_FETCHES, Document),
    ("", "/v1/documents/{name}", "changes", Document),
    ("", "/d/", ROUTED_REQUESTS, Document),
    ("", "/v1/sinks/{name}/next", "pulls", Sink),
    ("", "/v1/sinks/{name}/done", "confirmations", Sink),
    ("", "/v1/tasks/{name}/take", TASK_POLLS, Task),
    ("", "/v1/tasks/{name}/", "reports on runs", Task),
    (
        "",
        "/v1/programs/",
        "heartbeats of programs",
        SeriesKind::None,
    ),
    ("", "/v1/buckets/{name}/import", "imports", Bucket),
    ("", "/v1/buckets/{name}/export", "exports", Bucket),
    ("", "/v1/app/call", OBJECT_CALLS, SeriesKind::None),
    ("", "/app/", APP_CALLS, SeriesKind::None),
    ("", "/v1/", OTHER_REQUESTS, SeriesKind::None),
];

/// The labels under which a route's requests are counted.
#[derive(Debug, Clone, Copy)]
pub struct Activity {
    pub(super) name: &'static str,
    /// The kind of resource that the path names.
    pub(super) resource_kind: SeriesKind,
    /// The byte offset of the resource's name in a request path.
    pub(super) resource_name_offset: Option<usize>,
    /// Whether the path ends with a key or an id.
    pub(super) path_ends_with_key: bool,
}

impl Activity {
    /// Returns the activity of a route. Some routes have none, such as those of the console and of
    /// cluster management.
    pub(super) fn for_route(method: &str, path: &str, required_rights: Need) -> Option<Self> {
        let is_data_route = matches!(
            required_rights,
            Need::ReadValues | Need::WriteValues | Need::AnyValues | Need::Data | Need::ReadData
        );
        // Reading the deployed app's log has no activity. The metrics measure how well devices are
        // served, and polls of the log would distort them.
        if path == "/v1/app/logs" {
            return None;
        }

        let path = if path == "/app" {
            crate::path::APP_PREFIX
        } else {
            path
        };
        let is_match = |row_method: &str, prefix: &str| {
            (row_method.is_empty() || row_method == method) && path.starts_with(prefix)
        };
        let (.., name, resource_kind) = *ACTIVITIES
            .iter()
            .find(|(row_method, prefix, ..)| is_data_route && is_match(row_method, prefix))?;

        let resource_name_offset = if resource_kind == SeriesKind::None || name == ROUTED_REQUESTS {
            None
        } else {
            path.find('{')
        };
        Some(Self {
            name,
            resource_kind,
            resource_name_offset,
            path_ends_with_key: path.ends_with("key}") || path.ends_with("id}"),
        })
    }
}
