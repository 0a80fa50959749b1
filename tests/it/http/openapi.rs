//! A node's answers fit its OpenAPI document: no field is extra or missing, and each has its type.
//! `support::call` checks the answers that any test gets. The test here also reads every JSON
//! route, on a node where each list has an entry.

use std::collections::BTreeSet;

use ringfort::api::endpoint::is_empty_wildcard_route;
use ringfort::api::routes::{openapi_document, route_set};
use ringfort::base::id::NodeId;
use ringfort::observe::crash::{CrashId, Kind, Report};
use ringfort::store::crashes::CrashReportDir;
use serde_json::{Value, json};

use crate::support::openapi::{DOCUMENT, check, differences};
use crate::support::{Node, Reply, call, fleets, objects, register, sinks, sources};

#[test]
fn the_checker_sees_what_differs() {
    let document = json!({ "components": { "schemas": { "User": {
        "type": "object", "required": ["name"],
        "properties": { "name": { "type": "string" }, "sessions": { "type": ["integer", "null"] } },
    } } } });
    let list = json!({ "type": "array", "items": { "$ref": "#/components/schemas/User" } });
    let check = |value| differences(&document, &list, &value, "");
    assert!(
        check(json!([{ "name": "ann", "sessions": null }, { "name": "bob", "sessions": 1 }]))
            .is_empty()
    );
    assert_eq!(
        check(json!([{ "name": "ann", "more": 1 }])),
        ["/0/more: not described"]
    );
    assert_eq!(check(json!([{ "sessions": 1 }])), ["/0/name: missing"]);
    assert_eq!(check(json!([{ "name": 7 }])).len(), 1);
    assert_eq!(check(json!({})).len(), 1);
}

#[test]
#[should_panic(expected = "PUT /v1/kv/{bucket}/{*key} 200: /context: missing")]
fn a_wrong_answer_to_a_write_fails_its_test() {
    let headers = [(
        hyper::header::CONTENT_TYPE,
        "application/json".parse().unwrap(),
    )]
    .into_iter()
    .collect();
    check(
        "PUT",
        "/v1/kv/airports/a/b?w=2",
        &Reply {
            status: 200,
            headers,
            body: b"{}".to_vec(),
        },
    );
}

#[tokio::test]
async fn answers_are_what_the_document_says() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let node = Node::start(&data).await;
    let owner = node.owner();
    let crash = CrashId::new(1, NodeId(1), 1);
    let report = Report::new(
        crash.clone(),
        "1970-01-01T00:00:00.001Z".to_owned(),
        1,
        Kind::Exit,
        "exit".to_owned(),
    );
    CrashReportDir::in_data_dir(&data)
        .store(&report.finalize())
        .unwrap();
    for (method, path, body) in [
        (
            "PUT",
            "/v1/buckets/airports",
            json!({ "kind": "lww", "ttl": "30d" }),
        ),
        ("PUT", "/v1/kv/airports/EDDF", json!({ "iata": "FRA" })),
        ("PUT", "/v1/kv/airports/%FF", json!(1)),
        (
            "PUT",
            "/v1/buckets/airports/indexes/iata",
            json!({ "field": "/iata" }),
        ),
        ("PUT", "/v1/tasks/airports", json!({ "cron": "@yearly" })),
        ("POST", "/v1/tasks/airports/run", json!({})),
        (
            "POST",
            "/v1/tasks/airports/take?as=1.10000.worker&wait=9s",
            json!({}),
        ),
        (
            "POST",
            "/v1/tasks/airports/done",
            json!({ "fence": 1, "outcome": "ok" }),
        ),
        ("PUT", "/v1/buckets/firmware", json!({ "kind": "file" })),
        ("PUT", "/v1/files/firmware/a", json!(1)),
        ("PUT", "/v1/buckets/commands", json!({ "kind": "queue" })),
        (
            "POST",
            "/v1/queue/commands?group=a&delay=1h&ttl=1d",
            json!(1),
        ),
        ("PUT", "/v1/presence/airports/1", json!({ "firmware": 2 })),
        ("PUT", "/v1/documents/airports", json!({ "open": true })),
        (
            "PUT",
            "/v1/routes",
            json!({ "rules": [{ "path": "/*", "to": "bucket:airports" }] }),
        ),
        (
            "PUT",
            "/v1/sources/feed",
            json!({ "from": format!("{}/healthz", node.url().await), "bucket": "feed", "every": "400d" }),
        ),
        (
            "PUT",
            "/v1/sinks/airports",
            json!({ "buckets": ["airports"], "to": "pull" }),
        ),
        (
            "PUT",
            "/v1/users/alice",
            json!({ "scopes": ["admin"], "password": "correct horse battery" }),
        ),
        (
            "POST",
            "/v1/tokens",
            json!({ "name": "line-3", "scopes": ["device:write"], "ttl": "1h" }),
        ),
    ] {
        let reply = call(&owner, method, path, &[], body.to_string()).await;
        assert!(reply.status < 300, "{method} {path}: {reply:?}");
    }
    sources::settled(&owner, "feed", 1).await;
    let parked = sinks::park_one(&owner, "airports").await;
    fleets::furnish(&owner).await;
    register::furnish(&owner, "1").await;
    objects::furnish(&owner).await;
    let document = call(&owner, "GET", "/v1/openapi.json", &[], "")
        .await
        .json();
    assert_eq!(document, *DOCUMENT);
    for (template, methods) in document["paths"].as_object().unwrap() {
        let schema = &methods["get"]["responses"]["200"]["content"]["application/json"]["schema"];
        if schema.is_null() {
            continue;
        }
        let path = template
            .replace("{bucket}", "airports")
            .replace("{name}", "airports")
            .replace("{key}", "EDDF");
        let path = path.replace(
            "/v1/crashes/{id}",
            &format!("/v1/crashes/{}", crash.as_str()),
        );
        let path = path
            .replace("/v1/sources/airports", "/v1/sources/feed")
            .replace("/settings/airports", "/settings/mail_to");
        let path = path
            .replace("/register/airports", "/register/devices")
            .replace("airports/refused", "devices/refused");
        let path = path.replace("/ids", &format!("/ids?hour={}", &parked[..13]));
        let path = path
            .replace("{id}", "1")
            .replace("{index}", "iata")
            .replace("{queue}/jobs", "commands/jobs?group=a")
            .replace("{queue}", "commands")
            .replace("/app/object", "/app/object?class=Counter&id=a")
            .replace("/files/airports", "/files/firmware")
            .replace("/v1/kv/airports", "/v1/kv/airports?values=true");
        let reply = call(&owner, "GET", &path, &[], "").await;
        assert_eq!(reply.status, 200, "{path}: {reply:?}");
        assert_eq!(
            reply.header("content-type"),
            Some("application/json"),
            "{path}"
        );
    }
}

#[test]
fn no_two_types_have_one_name() {
    // The generator would number the second.
    for name in openapi_document()["components"]["schemas"]
        .as_object()
        .unwrap()
        .keys()
    {
        assert!(
            !name.ends_with(|last: char| last.is_ascii_digit()),
            "{name} needs `#[schemars(rename)]`"
        );
    }
}

#[test]
fn every_route_is_described_in_full() {
    let document = openapi_document();
    for route in route_set()
        .routes
        .iter()
        .filter(|route| !is_empty_wildcard_route(route.path))
    {
        let name = format!("{} {}", route.method, route.path);
        let path = route.path.replace("{*", "{");
        let operation = &document["paths"][&path][route.method.to_ascii_lowercase()];
        let responses = operation["responses"].as_object().unwrap();
        assert!(
            responses
                .keys()
                .any(|status| status.starts_with('2') || status == "307"),
            "{name} never succeeds"
        );
        for (status, response) in responses {
            assert!(
                !response["description"].as_str().unwrap().is_empty(),
                "{name} {status}"
            );
            let bare = ["204", "304", "307"].contains(&status.as_str());
            let content = response["content"].as_object();
            assert_eq!(
                content.is_none(),
                bare,
                "{name} {status} has no content type"
            );
            for (media, content) in content.into_iter().flatten() {
                assert!(
                    content.get("schema").is_some(),
                    "{name} {status} {media} has no schema"
                );
                let refusal = status.starts_with(['4', '5']);
                assert_eq!(
                    refusal,
                    media == "application/problem+json",
                    "{name} {status} {media}"
                );
            }
        }
        let parameters = operation["parameters"].as_array().unwrap();
        let in_path = parameters
            .iter()
            .filter(|parameter| parameter["in"] == "path")
            .count();
        assert_eq!(
            in_path,
            path.matches('{').count(),
            "{name} needs a row in `in_path`"
        );
        for parameter in parameters {
            let told = ["name", "in", "description"]
                .map(|member| parameter[member].as_str().unwrap_or_default());
            assert!(
                told.iter().all(|text| !text.is_empty()),
                "{name}: {parameter}"
            );
            let schema = parameter["schema"]
                .as_object()
                .unwrap_or_else(|| panic!("{name}: {parameter}"));
            assert!(!schema.is_empty(), "{name}: {parameter}");
            assert!(parameter.get("example").is_some(), "{name}: {parameter}");
        }
        for (media, content) in operation["requestBody"]["content"]
            .as_object()
            .into_iter()
            .flatten()
        {
            assert!(content.get("schema").is_some(), "{name} {media}");
            assert!(
                content.get("example").is_some(),
                "{name} {media} has no example"
            );
        }
    }
}

#[test]
fn every_reference_leads_somewhere_and_every_name_is_unique() {
    fn references(value: &Value, to: &mut BTreeSet<String>) {
        match value {
            Value::Object(members) => {
                to.extend(
                    members
                        .get("$ref")
                        .and_then(Value::as_str)
                        .map(str::to_owned),
                );
                members.values().for_each(|member| references(member, to));
            }
            Value::Array(items) => items.iter().for_each(|item| references(item, to)),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
    let document = openapi_document();
    let mut used = BTreeSet::new();
    references(&document, &mut used);
    for reference in &used {
        let pointer = reference.strip_prefix('#').unwrap();
        assert!(document.pointer(pointer).is_some(), "{reference}");
    }
    for name in document["components"]["schemas"]
        .as_object()
        .unwrap()
        .keys()
    {
        assert!(
            used.contains(&format!("#/components/schemas/{name}")),
            "{name} is not used"
        );
    }
    let operations = document["paths"]
        .as_object()
        .unwrap()
        .values()
        .flat_map(|path| path.as_object().unwrap().values());
    let ids: Vec<_> = operations
        .map(|operation| operation["operationId"].as_str().unwrap())
        .collect();
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len());
}

#[test]
fn schemas_have_nothing_that_stops_a_generator_of_clients_or_is_only_for_readers_of_rust() {
    let text = DOCUMENT["components"]["schemas"]
        .to_string()
        .replace(r#""const":true"#, "");
    let text = text.replace(r#""uniqueItems":true"#, "");
    for part in [":true", r#""default":""#, r#""uint"#, "[`"] {
        assert_eq!(text.find(part).map(|at| &text[at - 60..at + 20]), None);
    }
}
