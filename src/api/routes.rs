//! Joins the routes of all files into the table that is served, and into `/v1/openapi.json`.

use std::sync::LazyLock;

use axum::{Json, routing};
use serde_json::Value;

use crate::describe::Content;
use crate::endpoint::{Endpoint, Routes};
use crate::{
    admin, audit, backup, batch, bucket, bundle, cache, changes, cluster, config, crashes, describe, documents, events,
    fleets, indexes, kv, lists, logs, machine, maps, monitoring, nodes, openapi, presence, register, rescue, ring,
    routing as route_table, settings, shared, sinks, site, sources, status, tasks, timeline, topics, transfer, update,
};
use ringfort_http::route;
use ringfort_http::route::{Route, RouteSet};
use ringfort_proto::access::scope::Need;

/// Values come first, because the gate searches the rows in this order.
static FILES: &[&Routes] = &[
    &kv::ROUTES,
    &maps::ROUTES,
    &lists::ROUTES,
    &batch::ROUTES,
    &register::ROUTES,
    &admin::ROUTES,
    &audit::ROUTES,
    &backup::ROUTES,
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
    &timeline::ROUTES,
    &transfer::ROUTES,
    &update::ROUTES,
    &OWN,
];

static ROWS: LazyLock<Vec<Route>> =
    LazyLock::new(|| FILES.iter().flat_map(|file| file.endpoints).map(|endpoint| endpoint.route.clone()).collect());

static OWN: Routes = Routes {
    endpoints: &[Endpoint::new(
        Route::new("GET", "/v1/openapi.json", Need::Nothing, "This document", || routing::get(document)),
        || describe::plain(vec![(200, "This document", Content::Json("Document"))]),
    )],
    schemas: SCHEMAS,
};

const SCHEMAS: &str = r"
Document = { openapi: any, info: any, paths: any, components: any, .. }
";

/// What is served to devices and programs.
#[must_use]
pub fn route_set() -> RouteSet {
    RouteSet { rows: &ROWS, layers: |_, router| router, refuse: route::refuse_as_document, under: "/v1/" }
}

/// The OpenAPI document.
#[must_use]
pub fn build() -> Value {
    openapi::build(FILES)
}

async fn document() -> Json<Value> {
    std::future::ready(Json(build())).await
}

#[cfg(test)]
mod tests {
    use crate::batch::BATCH_OPS_MAX;
    use ringfort_base::limits::LIST_PAGE_MAX;
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::{FILES, build};
    use crate::endpoint::is_empty_key;

    #[test]
    fn every_document_is_read_to_its_end() {
        let lines = FILES.iter().flat_map(|file| file.schemas.lines()).filter(|line| !line.starts_with(' '));
        let names: Vec<&str> = lines.filter_map(|line| Some(line.split_once(" = ")?.0)).chain(["Problem"]).collect();
        let all = &build()["components"]["schemas"];
        assert!(names.len() > 60 && all.as_object().unwrap().len() == names.len(), "a name is used twice");
        assert!(names.into_iter().all(|name| all[name] != Value::Null), "{all}");
        assert_eq!((BATCH_OPS_MAX, LIST_PAGE_MAX), (1000, 1000), "the schemas say so");
    }

    #[test]
    fn every_route_is_described_in_full() {
        let document = build();
        let endpoints = FILES.iter().flat_map(|file| file.endpoints);
        for endpoint in endpoints.filter(|endpoint| !is_empty_key(endpoint.route.path)) {
            let route = &endpoint.route;
            let name = format!("{} {}", route.method, route.path);
            let path = route.path.replace("{*", "{");
            let operation = &document["paths"][&path][route.method.to_ascii_lowercase()];
            let responses = operation["responses"].as_object().unwrap();
            assert!(responses.keys().any(|status| status.starts_with('2') || status == "307"), "{name} never succeeds");
            for (status, response) in responses {
                assert!(!response["description"].as_str().unwrap().is_empty(), "{name} {status}");
                let bare = ["204", "304", "307"].contains(&status.as_str());
                let content = response["content"].as_object();
                assert_eq!(content.is_none(), bare, "{name} {status} has no content type");
                for (media, content) in content.into_iter().flatten() {
                    assert!(content.get("schema").is_some(), "{name} {status} {media} has no schema");
                    let refusal = status.starts_with(['4', '5']);
                    assert_eq!(refusal, media == "application/problem+json", "{name} {status} {media}");
                }
            }
            for parameter in operation["parameters"].as_array().unwrap() {
                let told = ["name", "in", "description"].map(|member| parameter[member].as_str().unwrap_or_default());
                assert!(told.iter().all(|text| !text.is_empty()), "{name}: {parameter}");
                let schema = parameter["schema"].as_object().unwrap_or_else(|| panic!("{name}: {parameter}"));
                assert!(!schema.is_empty() && parameter.get("example").is_some(), "{name}: {parameter}");
            }
            if endpoint.needs_body() {
                let body = operation["requestBody"]["content"].as_object();
                for (media, content) in body.unwrap_or_else(|| panic!("{name} has no request body")) {
                    assert!(content.get("schema").is_some(), "{name} {media}");
                    assert!(content.get("example").is_some(), "{name} {media} has no example");
                }
            }
        }
    }

    #[test]
    fn every_reference_leads_somewhere_and_every_name_is_unique() {
        fn references(value: &Value, to: &mut BTreeSet<String>) {
            match value {
                Value::Object(members) => {
                    to.extend(members.get("$ref").and_then(Value::as_str).map(str::to_owned));
                    members.values().for_each(|member| references(member, to));
                }
                Value::Array(items) => items.iter().for_each(|item| references(item, to)),
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
            }
        }
        let document = build();
        let mut used = BTreeSet::new();
        references(&document, &mut used);
        for reference in &used {
            let pointer = reference.strip_prefix('#').unwrap();
            assert!(document.pointer(pointer).is_some(), "{reference}");
        }
        for name in document["components"]["schemas"].as_object().unwrap().keys() {
            assert!(used.contains(&format!("#/components/schemas/{name}")), "{name} is not used");
        }
        let operations =
            document["paths"].as_object().unwrap().values().flat_map(|path| path.as_object().unwrap().values());
        let ids: Vec<_> = operations.map(|operation| operation["operationId"].as_str().unwrap()).collect();
        assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len());
    }
}
