//! The route table of the API. Each row gives the path, the required access, the metric and the handler. A test
//! requests every row from a running node.

use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::{delete, get, post, put};
use futures_util::FutureExt;

use crate::{
    admin, audit, backup, batch, bucket, bundle, cluster, config, crashes, events, kv, logs, nodes, openapi, rescue,
    shared, status, tasks, timeline, transfer, update,
};
use ringfort_http::reach::Touches;
use ringfort_http::route;
use ringfort_http::route::{Route, RouteSet};
use ringfort_node::diagnostics::telemetry::Operation;
use ringfort_proto::access::scope::Need;

/// A value's path, as axum matches it.
pub const KV_KEY: &str = "/v1/kv/{bucket}/{*key}";
/// The same with nothing behind the slash: an empty key.
pub const KV_EMPTY: &str = "/v1/kv/{bucket}/";
/// Where a key is, and the same with an empty one.
pub const WHERE_KEY: &str = "/v1/where/{bucket}/{*key}";
/// See [`WHERE_KEY`].
pub const WHERE_EMPTY: &str = "/v1/where/{bucket}/";

/// Everything that is served.
pub static ROUTES: &[Route] = &[
    Route::new("GET", "/healthz", Need::Nothing, "Whether the process lives", || get(status::healthz)),
    Route::new("GET", "/readyz", Need::Nothing, "Whether the node takes requests; 503 while it drains", || {
        get(status::readyz)
    }),
    Route::new("GET", "/metrics", Need::Metrics, "Counters for Prometheus; no token needed on loopback", || {
        get(status::metrics)
    }),
    Route::new("GET", "/v1/openapi.json", Need::Nothing, "This document", || get(openapi::document)),
    Route::new("GET", KV_KEY, Need::ReadValues, "Read a value", || get(kv::read))
        .counted_as(Operation::Get)
        .touching(Touches::Key)
        .answered_by(|node, request| Box::pin(kv::read(State(node), request).map(IntoResponse::into_response))),
    Route::new("PUT", KV_KEY, Need::WriteValues, "Store a value; answers when it is on disk", || put(kv::write))
        .counted_as(Operation::Put)
        .touching(Touches::Key)
        .answered_by(|node, request| Box::pin(kv::write(State(node), request).map(IntoResponse::into_response))),
    Route::new("DELETE", KV_KEY, Need::WriteValues, "Delete a value; answers when that is on disk", || {
        delete(kv::remove)
    })
    .counted_as(Operation::Delete)
    .touching(Touches::Key)
    .answered_by(|node, request| Box::pin(kv::remove(State(node), request).map(IntoResponse::into_response))),
    Route::new("GET", KV_EMPTY, Need::ReadValues, "An empty key is refused", || get(kv::read))
        .counted_as(Operation::Get)
        .touching(Touches::Nothing),
    Route::new("PUT", KV_EMPTY, Need::WriteValues, "An empty key is refused", || put(kv::write))
        .counted_as(Operation::Put)
        .touching(Touches::Nothing),
    Route::new("DELETE", KV_EMPTY, Need::WriteValues, "An empty key is refused", || delete(kv::remove))
        .counted_as(Operation::Delete)
        .touching(Touches::Nothing),
    Route::new("GET", "/v1/kv/{bucket}", Need::ReadValues, "List keys in byte order, page by page", || get(kv::list))
        .counted_as(Operation::List)
        .touching(Touches::Keys),
    Route::new("POST", "/v1/batch", Need::AnyValues, "Many reads and writes, each with its own answer", || {
        post(batch::batch)
    })
    .counted_as(Operation::Batch)
    .touching(Touches::Each),
    Route::new("GET", "/v1/nodes", Need::AnyValues, "Where a device may go: nodes that serve, the best first", || {
        get(nodes::nodes)
    })
    .touching(Touches::Nothing),
    Route::new("GET", "/v1/buckets", Need::ReadData, "All buckets", || get(bucket::list)).touching(Touches::Each),
    Route::new("GET", "/v1/buckets/{name}", Need::ReadData, "One bucket's definition", || get(bucket::show))
        .touching(Touches::Definition),
    Route::new("PUT", "/v1/buckets/{name}", Need::Data, "Make or change a bucket", || put(bucket::make)),
    Route::new("DELETE", "/v1/buckets/{name}", Need::Data, "Remove a bucket with all its data", || {
        delete(bucket::remove)
    }),
    Route::new("POST", "/v1/buckets/{name}/import", Need::Data, "Import CSV or NDJSON; repeatable", || {
        post(transfer::import)
    })
    .touching(Touches::Bucket),
    Route::new("GET", "/v1/buckets/{name}/export", Need::ReadData, "Export as NDJSON or CSV, in key order", || {
        get(transfer::export)
    })
    .touching(Touches::Keys),
    Route::new("GET", "/v1/backup", Need::Admin, "Everything in the cluster as one file", || get(backup::make)),
    Route::new("GET", "/v1/backups", Need::Observe, "Backups that this node made by itself", || get(backup::list)),
    Route::new("GET", "/v1/backups/{name}", Need::Admin, "One of them", || get(backup::fetch)),
    Route::new("POST", "/v1/restore", Need::Admin, "Restore a backup, or one bucket of it", || post(backup::restore)),
    Route::new("GET", "/v1/tasks", Need::Observe, "All tasks, with their next and last run", || get(tasks::list)),
    Route::new("GET", "/v1/tasks/{name}", Need::Observe, "One task", || get(tasks::show)),
    Route::new("PUT", "/v1/tasks/{name}", Need::Operate, "Make a task, or replace its definition", || {
        put(tasks::define)
    }),
    Route::new("DELETE", "/v1/tasks/{name}", Need::Operate, "Remove a task", || delete(tasks::remove)),
    Route::new("GET", "/v1/tasks/{name}/runs", Need::Observe, "The ledger of a task, page by page", || {
        get(tasks::runs)
    }),
    Route::new("POST", "/v1/tasks/{name}/run", Need::Operate, "Start a run now", || post(tasks::act)),
    Route::new("POST", "/v1/tasks/{name}/pause", Need::Operate, "Start no further runs", || post(tasks::act)),
    Route::new("POST", "/v1/tasks/{name}/resume", Need::Operate, "End a pause", || post(tasks::act)),
    Route::new("POST", "/v1/tasks/{name}/take", Need::Data, "Take the next try, as a worker", || post(tasks::take)),
    Route::new("POST", "/v1/tasks/{name}/beat", Need::Data, "Renew the lease of a try", || post(tasks::beat)),
    Route::new("POST", "/v1/tasks/{name}/done", Need::Data, "Report the end of a try", || post(tasks::done)),
    Route::new("GET", "/v1/programs", Need::Observe, "Programs that send heartbeats", || get(tasks::programs)),
    Route::new("PUT", "/v1/programs/{name}", Need::Data, "The heartbeat of a program", || put(tasks::beat_program)),
    Route::new("GET", "/v1/status", Need::Observe, "This node in one view", || get(status::status)),
    Route::new("GET", "/v1/config", Need::Observe, "The configuration, and where each value came from", || {
        get(config::show)
    }),
    Route::new(
        "POST",
        "/v1/config/reload",
        Need::Admin,
        "Read configuration and certificate anew; on any error everything stays as it was",
        || post(config::reload),
    ),
    Route::new("GET", "/v1/ca", Need::Nothing, "The certificate of the cluster's authority", || get(config::authority)),
    Route::new("GET", "/v1/rescue", Need::Observe, "Whether this node runs, or had to be rescued", || {
        get(rescue::well)
    }),
    Route::new("GET", "/v1/doctor", Need::Observe, "Read and check everything stored", || get(status::doctor)),
    Route::new("GET", "/v1/tokens", Need::Admin, "All tokens, without their secrets", || get(admin::list_tokens)),
    Route::new("POST", "/v1/tokens", Need::Admin, "Make a token; its secret is shown once", || post(admin::add_token)),
    Route::new("DELETE", "/v1/tokens/{id}", Need::Admin, "Remove a token by number or name", || {
        delete(admin::remove_token)
    }),
    Route::new("GET", "/v1/users", Need::Admin, "All users", || get(admin::list_users)),
    Route::new("PUT", "/v1/users/{name}", Need::Admin, "Add a user or change its password", || put(admin::put_user)),
    Route::new("DELETE", "/v1/users/{name}", Need::Admin, "Remove a user", || delete(admin::remove_user)),
    Route::new(
        "POST",
        "/v1/users/me/password",
        Need::SignedIn,
        "Change one's own password; ends one's other sessions",
        || post(admin::change_own_password),
    ),
    Route::new("POST", "/v1/sign-in-links", Need::Admin, "A one-time link that signs a user in", || {
        post(admin::make_link)
    }),
    Route::new("GET", "/v1/audit", Need::Admin, "Who changed what, oldest first, page by page", || get(audit::list)),
    Route::new("GET", "/v1/members", Need::Observe, "Every node, whether it is there and serves", || {
        get(cluster::members)
    }),
    Route::new(
        "POST",
        "/v1/members/find",
        Need::Owner,
        "Look for members at these addresses, where they got other ones and are not found",
        || post(cluster::find),
    ),
    // Observing, not reading: it takes the key's name and shows sizes and digests, never a value, so that whoever operates
    // the cluster can look for a copy without being let into the data. Devices do not see how the cluster lies.
    Route::new("GET", WHERE_KEY, Need::Observe, "A key's owners, and what each of them holds", || {
        get(cluster::key_location)
    }),
    Route::new("GET", WHERE_EMPTY, Need::Observe, "An empty key is refused", || get(cluster::key_location)),
    Route::new("POST", "/v1/invites", Need::Admin, "An invite for one machine; shown once", || post(cluster::invite)),
    Route::new("GET", "/v1/invites", Need::Admin, "Open invites, without their secrets", || get(cluster::list_invites)),
    Route::new("DELETE", "/v1/invites/{id}", Need::Admin, "Remove an invite by number", || {
        delete(cluster::remove_invite)
    }),
    Route::new("POST", "/v1/members/{id}/leave", Need::Operate, "Let a node give away what it owns and go", || {
        post(cluster::leave)
    }),
    Route::new("POST", "/v1/members/{id}/remove", Need::Operate, "Strike off a node that is gone for ever", || {
        post(cluster::remove)
    }),
    Route::new("POST", "/v1/members/{id}/replace", Need::Operate, "Put a new node in the places of another", || {
        post(cluster::replace)
    }),
    Route::new(
        "POST",
        "/v1/members/{id}/drain",
        Need::Operate,
        "Ask devices to use other nodes; the node keeps what it owns",
        || post(cluster::drain),
    ),
    Route::new("POST", "/v1/members/{id}/undrain", Need::Operate, "Let devices use a node again", || {
        post(cluster::undrain)
    }),
    Route::new(
        "GET",
        "/v1/members/{id}/inside",
        Need::Observe,
        "How a node is inside: process, tasks, threads, disk, configuration in force; of one that is gone, its last minutes",
        || get(cluster::inside),
    ),
    Route::new(
        "GET",
        "/v1/events",
        Need::Observe,
        "What happened in the cluster, as this node sees it; server-sent events",
        || get(events::events),
    ),
    Route::new(
        "GET",
        "/v1/logs",
        Need::Observe,
        "The log of all nodes in causal order, by page or followed as server-sent events",
        || get(logs::show),
    ),
    Route::new(
        "POST",
        "/v1/log-level",
        Need::Operate,
        "Change what is logged of a part of the program, for a time",
        || post(logs::set_level),
    ),
    Route::new(
        "GET",
        "/v1/shared",
        Need::Observe,
        "Every piece of shared state: its kind, its cost, what stops without it",
        || get(shared::shared),
    ),
    Route::new("GET", "/v1/ring", Need::Observe, "Who owns what, and how far a change of it has come", || {
        get(cluster::ring)
    }),
    Route::new(
        "GET",
        "/v1/convergence",
        Need::Observe,
        "Whether the owners of each partition hold the same, and whether all nodes agree, as far as this node knows",
        || get(cluster::convergence),
    ),
    Route::new("GET", "/v1/timeline", Need::Observe, "What changed, each with what it follows from", || {
        get(timeline::timeline)
    }),
    Route::new("GET", "/v1/alarms", Need::Observe, "What is wrong, as all nodes see it", || get(timeline::alarms)),
    Route::new(
        "POST",
        "/v1/ring/pause",
        Need::Operate,
        "Let partitions on their way wait, on all nodes, for a time",
        || post(cluster::pause),
    ),
    Route::new("POST", "/v1/ring/resume", Need::Operate, "Let them go on", || post(cluster::resume)),
    Route::new("GET", "/v1/plan", Need::Observe, "The plan that is staged: what moves where", || get(cluster::plans)),
    Route::new("POST", "/v1/plan", Need::Operate, "Stage a plan for all nodes", || post(cluster::stage_plan)),
    Route::new("DELETE", "/v1/plan", Need::Operate, "Drop what is staged", || delete(cluster::clear_plan)),
    Route::new("POST", "/v1/plan/commit", Need::Operate, "Begin what is staged under this number", || {
        post(cluster::commit_plan)
    }),
    Route::new("GET", "/v1/crashes", Need::Observe, "Crash reports of all nodes", || get(crashes::list)),
    Route::new("GET", "/v1/crashes/{id}", Need::Observe, "One crash report", || get(crashes::one)),
    Route::new("POST", "/v1/debug/bundle", Need::Observe, "Put all that is known of the cluster into one file", || {
        post(bundle::make)
    }),
    Route::new("GET", "/v1/debug/bundles", Need::Observe, "Files of that kind that this node made lately", || {
        get(bundle::list)
    }),
    Route::new("GET", "/v1/debug/bundles/{id}", Need::Observe, "One of them, or a file in it", || get(bundle::fetch)),
    Route::new("POST", "/v1/debug/bundles/{id}/send", Need::Operate, "Send one to the vendor", || post(bundle::send)),
    Route::new("POST", "/v1/mail/test", Need::Operate, "Send a mail, to see whether alarms would arrive", || {
        post(bundle::test_mail)
    }),
    Route::new("GET", "/v1/update", Need::Observe, "Which release runs where, and how the last update stands", || {
        get(update::show)
    }),
    Route::new("POST", "/v1/update", Need::Admin, "Update all machines to this signed release, one by one", || {
        post(update::apply)
    }),
    Route::new("POST", "/v1/update/{order}", Need::Admin, "Order something of the update, or fetch one", || {
        post(update::order)
    }),
    Route::new("GET", "/v1/claim-code", Need::Owner, "The code that makes the first user, or null", || {
        get(admin::claim_code)
    }),
];

/// Whether a path is one of its own only for the router: the empty key of another.
#[must_use]
pub fn is_empty_key(path: &str) -> bool {
    path == KV_EMPTY || path == WHERE_EMPTY
}

/// What is served to devices and programs.
#[must_use]
pub fn face() -> RouteSet {
    RouteSet { rows: ROUTES, layers: |_, router| router, refuse: route::refuse_as_document, under: "/v1/" }
}
