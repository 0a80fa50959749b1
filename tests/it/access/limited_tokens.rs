//! Tokens that reach only a part of the data, and people who see data and change nothing.

use std::collections::BTreeSet;

use hyper::Method;
use ringfort::cli::client::Client;
use ringfort::daemon;
use ringfort::http::route::Route;
use ringfort::proto::access::scope::Scope;
use serde_json::{Value, json};

use crate::support::{Ask, Node, Reply, call, client};

/// A node with two buckets of two sites each.
async fn start(dir: &tempfile::TempDir) -> Node {
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    for bucket in ["readings", "logs"] {
        let path = format!("/v1/buckets/{bucket}");
        assert_eq!(
            call(
                &owner,
                "PUT",
                &path,
                &[],
                json!({ "kind": "lww" }).to_string()
            )
            .await
            .status,
            201
        );
        for key in ["site-7/a", "site-70/a"] {
            assert_eq!(
                call(&owner, "PUT", &format!("/v1/kv/{bucket}/{key}"), &[], "1")
                    .await
                    .status,
                200
            );
        }
    }
    node
}

async fn limited(node: &Node, name: &str, scopes: &[&str], only: &[&str]) -> Client {
    let wish = json!({ "name": name, "scopes": scopes, "only": only });
    let made = node
        .owner()
        .tell(Method::POST, "/v1/tokens", &wish)
        .await
        .map_err(|failure| failure.message)
        .unwrap();
    assert_eq!(made["only"], json!(only));
    client(&node.url().await, made["token"].as_str())
}

fn names(reply: &Reply, list: &str, field: &str) -> Vec<String> {
    let document = reply.json();
    let rows = document[list]
        .as_array()
        .unwrap_or_else(|| panic!("{reply:?}"));
    rows.iter()
        .map(|row| row[field].as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn a_limited_token_reaches_its_part_of_the_data_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir).await;
    let device = limited(
        &node,
        "meters",
        &["device:read", "device:write"],
        &["readings/site-7/"],
    )
    .await;
    let program = limited(&node, "program", &["data"], &["readings/site-7/", "logs"]).await;
    let put = "PUT";
    let get = "GET";
    let delete = "DELETE";
    let post = "POST";
    let ndjson = [("content-type", "application/x-ndjson")];
    let row = r#"{"key":"site-9/a","value":1}"#;
    for (client, method, path, body, expected) in [
        (&device, put, "/v1/kv/readings/site-7/b", "2", 200),
        (&device, get, "/v1/kv/readings/site-7/b", "", 200),
        (&device, "HEAD", "/v1/kv/readings/site-7/b", "", 200),
        (&device, delete, "/v1/kv/readings/site-7/b", "", 200),
        (&device, get, "/v1/kv/readings?prefix=site-7/", "", 200),
        (&device, get, "/v1/nodes", "", 200),
        (&device, put, "/v1/kv/readings/site-70/a", "2", 403),
        (&device, get, "/v1/kv/readings/site-70/a", "", 403),
        (&device, "HEAD", "/v1/kv/readings/site-70/a", "", 403),
        (&device, delete, "/v1/kv/readings/site-70/a", "", 403),
        (&device, get, "/v1/kv/logs/site-7/a", "", 403),
        (&device, get, "/v1/kv/no-bucket/site-7/a", "", 403),
        (&device, get, "/v1/kv/readings", "", 403),
        (&device, get, "/v1/kv/readings?prefix=site-7", "", 403),
        (&device, get, "/v1/kv/logs?prefix=site-7/", "", 403),
        (&program, get, "/v1/buckets/readings", "", 200),
        (
            &program,
            get,
            "/v1/buckets/readings/export?prefix=site-7/",
            "",
            200,
        ),
        (&program, get, "/v1/buckets/logs/export", "", 200),
        (&program, post, "/v1/buckets/logs/import", row, 200),
        (&program, get, "/v1/buckets/readings/export", "", 403),
        (&program, post, "/v1/buckets/readings/import", row, 403),
        (&program, get, "/v1/buckets/no-bucket", "", 403),
        (&program, put, "/v1/buckets/logs", "{}", 403),
        (&program, delete, "/v1/buckets/logs", "", 403),
        (&program, get, "/v1/status", "", 403),
        (&program, get, "/v1/where/logs/site-7/a", "", 403),
        (&program, get, "/v1/events?follow=false", "", 403),
        (&program, get, "/data/logs", "", 403),
    ] {
        let reply = call(client, method, path, &ndjson, body).await;
        assert_eq!(reply.status, expected, "{method} {path}: {reply:?}");
    }
    assert_eq!(
        names(
            &call(&program, get, "/v1/buckets", &[], "").await,
            "buckets",
            "name"
        ),
        ["logs", "readings"]
    );
    let reader = limited(&node, "reader", &["data:read"], &["logs/x"]).await;
    assert_eq!(
        names(
            &call(&reader, get, "/v1/buckets", &[], "").await,
            "buckets",
            "name"
        ),
        ["logs"]
    );
    let listed = call(&device, get, "/v1/kv/readings?prefix=site-7/", &[], "").await;
    assert_eq!(names(&listed, "keys", "key"), ["site-7/a"]);
    let exported = call(
        &program,
        get,
        "/v1/buckets/readings/export?prefix=site-7/",
        &[],
        "",
    )
    .await;
    let exported = exported.text();
    assert!(exported.contains("site-7/a"), "{exported}");
    assert!(!exported.contains("site-70/a"), "{exported}");

    assert_batch_is_limited(&node, &device).await;
}

async fn assert_batch_is_limited(node: &Node, device: &Client) {
    let batch = json!({ "ops": [
        { "op": "put", "bucket": "readings", "key": "site-7/c", "value": 3 },
        { "op": "put", "bucket": "readings", "key": "site-70/a", "value": 3 },
        { "op": "get", "bucket": "readings", "key": "site-7/a" },
        { "op": "get", "bucket": "logs", "key": "site-7/a" },
    ] });
    let answers = call(device, "POST", "/v1/batch", &[], batch.to_string())
        .await
        .json();
    let statuses: Vec<&Value> = answers["results"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| &one["status"])
        .collect();
    assert_eq!(statuses, [200, 403, 200, 403]);
    let kept = call(&node.owner(), "GET", "/v1/kv/readings/site-70/a", &[], "").await;
    assert_eq!(kept.text(), "1", "nothing outside was changed");
}

#[tokio::test]
async fn a_refusal_says_what_is_needed_and_what_the_caller_has() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir).await;
    let device = limited(&node, "meters", &["device:read"], &["readings/site-7/"]).await;
    for (method, path, says) in [
        (
            "GET",
            "/v1/buckets",
            "this needs the scope data:read, data or admin; this token has device:read",
        ),
        (
            "PUT",
            "/v1/kv/readings/site-7/a",
            "this needs the scope device:write, data or admin; this token has device:read",
        ),
        (
            "GET",
            "/v1/kv/readings",
            "this token reaches only `readings/site-7/`; ask for keys within that: `--prefix`, in the API `?prefix=`",
        ),
    ] {
        let refused = call(&device, method, path, &[], "").await;
        assert_eq!(refused.json()["detail"], says, "{method} {path}");
    }
    for (only, says) in [
        (json!(["Readings"]), "such as `readings/site-7/`"),
        (json!(vec!["a"; 17]), "16 parts of the data at most"),
    ] {
        let wish = json!({ "name": "bad", "scopes": ["data"], "only": only }).to_string();
        let refused = call(&node.owner(), "POST", "/v1/tokens", &[], wish).await;
        assert!(refused.status == 422, "{refused:?}");
        assert!(refused.text().contains(says), "{refused:?}");
    }
    let wish = json!({ "name": "bad", "scopes": ["data", "support"], "only": ["a"] }).to_string();
    let refused = call(&node.owner(), "POST", "/v1/tokens", &[], wish).await;
    assert!(refused.status == 422, "{refused:?}");
    assert!(
        refused
            .text()
            .contains("the scope support opens more than data"),
        "{refused:?}"
    );
}

/// The row that a path without its query belongs to.
fn row(rows: &[&'static Route], method: &str, path: &str) -> &'static Route {
    let fits = |route: &&&Route| {
        let pattern: Vec<_> = route.path.split('/').collect();
        let given: Vec<_> = path.split('/').collect();
        let one = |(pattern, given): (&&str, &&str)| pattern.starts_with('{') || pattern == given;
        let takes_rest = route.path.contains("{*") && pattern.len() < given.len();
        route.method == method
            && (takes_rest || pattern.len() == given.len())
            && pattern.iter().zip(&given).all(one)
    };
    // The one with the fewest names that fit anything.
    let found = rows
        .iter()
        .filter(fits)
        .min_by_key(|route| route.path.matches('{').count());
    found.unwrap_or_else(|| panic!("{method} {path} is no row"))
}

/// What a page leads to: links and forms, each with its method.
fn offers(html: &str) -> BTreeSet<(&'static str, String)> {
    let html = html.split_once("<body").unwrap().1;
    let links = html.split("href=\"/").skip(1).map(|rest| ("GET", rest));
    let forms = html
        .split("<form method=\"post\" action=\"/")
        .skip(1)
        .map(|rest| ("POST", rest));
    let path = |(method, rest): (&'static str, &str)| {
        (
            method,
            format!(
                "/{}",
                rest.split(['"', '?', '#']).next().unwrap_or_default()
            ),
        )
    };
    links.chain(forms).map(path).collect()
}

#[tokio::test]
async fn no_page_offers_people_what_they_may_not() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir).await;
    let rows: Vec<&'static Route> = daemon::route_sets()
        .iter()
        .flat_map(|face| face.routes)
        .collect();
    let pages = [
        "/",
        "/members",
        "/members/1",
        "/ring?bucket=readings&key=site-7/a",
        "/data",
        "/data/readings",
        "/data/readings?prefix=none",
        "/data/readings/about",
        "/data/readings/key?k=site-7/a",
        "/data/readings/key?k=site-7/a&edit=0",
        "/data/readings/key?k=none",
        "/settings/certificates",
        "/settings/configuration",
    ];
    for scope in [Scope::DataRead, Scope::Data, Scope::Operate, Scope::Support] {
        let person = node
            .client(&scope.name().replace(':', "-"), &[scope.name()])
            .await;
        for page in pages {
            let open = row(&rows, "GET", page.split('?').next().unwrap())
                .required_rights
                .is_met_by(&[scope]);
            let shown = call(&person, "GET", page, &[("accept", "text/html")], "").await;
            assert_eq!(
                shown.status,
                if open { 200 } else { 403 },
                "{page} for {}",
                scope.name()
            );
            for (method, path) in offers(shown.text()) {
                let need = row(&rows, method, &path).required_rights;
                assert!(
                    need.is_met_by(&[scope]),
                    "{page} offers {method} {path} to {}",
                    scope.name()
                );
            }
        }
    }
}
