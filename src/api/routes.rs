//! Joins the routes of all files into the table that is served, and into `/v1/openapi.json`.

use std::sync::OnceLock;

use axum::Json;
use serde_json::Value;

use crate::endpoint::{Endpoint, Routes};
use crate::openapi::Document;
use crate::{
    admin, app, audit, backup, batch, bucket, bundle, cache, changes, cluster, config, crashes, describe, documents,
    events, fleets, indexes, kv, lists, logs, machine, maps, monitoring, nodes, openapi, presence, register, rescue,
    ring, routing as route_table, s3_backups, settings, shared, sinks, site, sources, status, tasks, timeline, topics,
    transfer, update,
};
use crate::{files, queues};
use ringfort_http::route;
use ringfort_http::route::{Route, RouteSet};
use ringfort_http::routing;
use ringfort_proto::access::scope::Need;

/// Values come first, because the gate searches the rows in this order.
// The tables are constants, because a static would compile every handler into the unit tests too.
const FILES: &[&Routes] = &[
    &kv::ROUTES,
    &maps::ROUTES,
    &lists::ROUTES,
    &batch::ROUTES,
    &register::ROUTES,
    &queues::ROUTES,
    &queues::orders::ROUTES,
    &files::ROUTES,
    &app::calls::ROUTES,
    &app::ROUTES,
    &app::objects::ROUTES,
    &admin::ROUTES,
    &audit::ROUTES,
    &backup::ROUTES,
    &s3_backups::ROUTES,
    &bucket::ROUTES,
    &bundle::ROUTES,
    &cache::ROUTES,
    &changes::ROUTES,
    &topics::ROUTES,
    &cluster::ROUTES,
    &config::ROUTES,
    &crashes::ROUTES,
    &documents::ROUTES,
    &events::ROUTES,
    &fleets::ROUTES,
    &indexes::ROUTES,
    &logs::ROUTES,
    &machine::ROUTES,
    &monitoring::ROUTES,
    &nodes::ROUTES,
    &presence::ROUTES,
    &rescue::ROUTES,
    &ring::ROUTES,
    &route_table::ROUTES,
    &settings::ROUTES,
    &shared::ROUTES,
    &sinks::ROUTES,
    &sources::ROUTES,
    &site::ROUTES,
    &status::ROUTES,
    &tasks::ROUTES,
    &tasks::PROGRAM_ROUTES,
    &timeline::ROUTES,
    &transfer::ROUTES,
    &update::ROUTES,
    &OWN,
];

const OWN: Routes = Routes {
    endpoints: &[Endpoint::new(
        Route::new("GET", "/v1/openapi.json", Need::Nothing, "This document", || routing::get(document)),
        || describe::ok::<Document>("This document"),
    )],
    in_path: &[],
};

/// What is served to devices and programs.
#[must_use]
pub fn route_set() -> RouteSet {
    static ROWS: OnceLock<Vec<Route>> = OnceLock::new();
    let rows = ROWS.get_or_init(|| FILES.iter().flat_map(|file| file.endpoints).map(|it| it.route.clone()).collect());
    RouteSet { rows, layers: |_, router| router, refuse: route::refuse_as_document, under: "/v1/" }
}

/// The OpenAPI document.
#[must_use]
pub fn build() -> Value {
    serde_json::json!(openapi::build(FILES))
}

async fn document() -> Json<Value> {
    Json(build())
}
