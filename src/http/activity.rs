//! Says what the requests of each route count as among the outcomes.

use ringfort_observe::outcomes::{APP_CALLS, DELETES, OTHER_REQUESTS, SIGN_OFFS};
use ringfort_proto::access::scope::Need;

pub(super) const DOWNLOADS: &str = "downloads";
pub(super) const ROUTED: &str = "routed requests";
pub(super) const TURNS: &str = "requests for a run";
pub(super) const CACHE_LOOKUPS: &str = "cache lookups";
pub(super) const FETCHES: &str = "fetches";
pub const READS: &str = "reads";
pub const WRITES: &str = "writes";

/// A method or any, the beginning of a route's path, its activity, and what the third segment names. The first match counts.
const ACTIVITIES: &[(&str, &str, &str, &str)] = &[
    ("GET", "/v1/kv/{bucket}/", READS, "bucket"),
    ("DELETE", "/v1/kv/", DELETES, "bucket"),
    ("GET", "/v1/kv/", "lists", "bucket"),
    ("", "/v1/kv/", WRITES, "bucket"),
    ("", "/v1/batch", "batches", ""),
    ("", "/v1/changes/", "new streams of changes", "bucket"),
    ("GET", "/v1/cache/", CACHE_LOOKUPS, "bucket"),
    ("PUT", "/v1/cache/", "cache fills", "bucket"),
    ("", "/v1/cache/", "cache drops", "bucket"),
    ("GET", "/v1/files/{bucket}/", DOWNLOADS, "bucket"),
    ("GET", "/v1/files/", "lists", "bucket"),
    ("PUT", "/v1/files/", "uploads", "bucket"),
    ("", "/v1/files/", DELETES, "bucket"),
    ("PUT", "/v1/presence/", "renewals of presence", "bucket"),
    ("DELETE", "/v1/presence/", SIGN_OFFS, "bucket"),
    ("", "/v1/presence/", "presence lookups", "bucket"),
    ("POST", "/v1/queue/{queue}/take", "takes of jobs", "queue"),
    ("POST", "/v1/queue/{queue}/dead", "orders for jobs", "queue"),
    ("POST", "/v1/queue/{queue}/cancel", "orders for jobs", "queue"),
    ("POST", "/v1/queue/{queue}/", "reports of workers", "queue"),
    ("POST", "/v1/queue/", "puts of jobs", "queue"),
    ("POST", "/v1/register/", "takes of ids", "register"),
    ("PUT", "/v1/register/", "saves", "register"),
    ("DELETE", "/v1/register/", "releases of ids", "register"),
    ("", "/v1/register/", "lookups", "register"),
    ("GET", "/v1/documents/{name}", FETCHES, "document"),
    ("", "/v1/documents/{name}", "changes", "document"),
    ("", "/d/", ROUTED, "document"),
    ("", "/v1/sinks/{name}/next", "pulls", "sink"),
    ("", "/v1/sinks/{name}/done", "confirmations", "sink"),
    ("", "/v1/tasks/{name}/take", TURNS, "task"),
    ("", "/v1/tasks/{name}/", "reports on runs", "task"),
    ("", "/v1/programs/", "heartbeats of programs", ""),
    ("", "/v1/buckets/{name}/import", "imports", "bucket"),
    ("", "/v1/buckets/{name}/export", "exports", "bucket"),
    ("", "/v1/app/call", "calls of objects", ""),
    ("", "/app/", APP_CALLS, ""),
    ("", "/v1/", OTHER_REQUESTS, ""),
];

/// What the requests of a route count as.
#[derive(Debug, Clone, Copy)]
pub struct Activity {
    pub(super) name: &'static str,
    pub(super) kind: &'static str,
    /// Where the object's name begins in a path.
    pub(super) object_at: Option<usize>,
    pub(super) has_key: bool,
}

impl Activity {
    /// `None` for the console, and for requests that manage the cluster.
    pub(super) fn of(method: &str, path: &str, need: Need) -> Option<Self> {
        let is_for_data =
            matches!(need, Need::ReadValues | Need::WriteValues | Need::AnyValues | Need::Data | Need::ReadData);
        let path = if path == "/app" { crate::path::APP } else { path };
        let fits = |only: &str, start: &str| (only.is_empty() || only == method) && path.starts_with(start);
        let (.., name, kind) = *ACTIVITIES.iter().find(|(only, start, ..)| is_for_data && fits(only, start))?;
        let object_at = path.find('{').filter(|_| !kind.is_empty() && name != ROUTED);
        Some(Self { name, kind, object_at, has_key: path.ends_with("key}") || path.ends_with("id}") })
    }
}
