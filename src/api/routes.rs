//! Combines the routes of all handler modules into the route table and `/v1/openapi.json`.

use std::sync::OnceLock;

use axum::Json;
use serde_json::Value;

use crate::endpoint::{Describe, Routes};
use crate::openapi::OpenApiDocument;
use crate::{
    admin, app, audit, backup, batch, bucket, bundle, cache, changes, cluster, config, crashes,
    describe, devices, documents, events, files, fleets, hub, indexes, kv, lists, logs, machine,
    maps, monitoring, nodes, openapi, presence, queues, register, rescue, restore_points, ring,
    routing, s3_backups, settings, shared, sinks, site, sources, standby, status, tasks, timeline,
    topics, transfer, update,
};
use ringfort_http::route;
use ringfort_http::route::{Route, RouteSet};
use ringfort_proto::access::scope::Need;

/// All API routes. The access middleware (`http::gate`) searches the routes in this order, so the
/// frequently used key-value routes come first.
fn all_routes() -> Vec<Routes> {
    vec![
        kv::routes(),
        maps::routes(),
        lists::routes(),
        batch::routes(),
        register::routes(),
        queues::routes(),
        queues::orders::routes(),
        files::routes(),
        app::calls::routes(),
        app::routes(),
        app::objects::routes(),
        app::secrets::routes(),
        admin::routes(),
        audit::routes(),
        backup::routes(),
        s3_backups::routes(),
        restore_points::routes(),
        bucket::routes(),
        bundle::routes(),
        cache::routes(),
        changes::routes(),
        topics::routes(),
        cluster::routes(),
        config::routes(),
        crashes::routes(),
        documents::routes(),
        events::routes(),
        fleets::routes(),
        hub::routes(),
        devices::routes(),
        indexes::routes(),
        logs::routes(),
        machine::routes(),
        monitoring::routes(),
        nodes::routes(),
        presence::routes(),
        rescue::routes(),
        ring::routes(),
        routing::routes(),
        settings::routes(),
        shared::routes(),
        sinks::routes(),
        sources::routes(),
        site::routes(),
        standby::routes(),
        status::routes(),
        tasks::routes(),
        tasks::program_routes(),
        timeline::routes(),
        transfer::routes(),
        update::routes(),
        openapi_routes(),
    ]
}

fn openapi_routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/openapi.json",
                Need::Nothing,
                "Get this OpenAPI document",
                serve_openapi,
            )
            .described(|| describe::ok::<OpenApiDocument>("The OpenAPI document")),
        ],
        path_parameters: Vec::new(),
    }
}

/// Returns the routes of the HTTP API that a running node serves to its clients.
pub fn route_set() -> RouteSet {
    static ROUTE_TABLE: OnceLock<Vec<Route>> = OnceLock::new();
    let route_table = ROUTE_TABLE.get_or_init(|| {
        all_routes()
            .into_iter()
            .flat_map(|group| group.endpoints)
            .map(|endpoint| endpoint.route)
            .collect()
    });
    RouteSet {
        routes: route_table,
        add_layers: |_, router| router,
        render_refusal: route::refuse_as_json,
        path_prefix: "/v1/",
    }
}

/// Builds the OpenAPI document of all API routes.
pub fn openapi_document() -> Value {
    serde_json::json!(openapi::build(&all_routes()))
}

async fn serve_openapi() -> Json<Value> {
    Json(openapi_document())
}
