//! Commands that change one definition at the same time, and the conditional requests behind them.

use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::fleets::{definition, factory, set_up};
use crate::support::members::{self, cluster};
use crate::support::{Node, call, cli};

const ROUNDS: u32 = 6;

/// Runs one command on each node at the same time, and returns their exit statuses.
fn race(nodes: &[Node], lines: [&str; 2]) -> [i32; 2] {
    let run = |node, line: &str| cli::run(node, &Vec::from_iter(line.split(' '))).code;

    std::thread::scope(|scope| {
        let first = scope.spawn(|| run(&nodes[0], lines[0]));
        let second = run(&nodes[1], lines[1]);
        [first.join().unwrap(), second]
    })
}

#[tokio::test]
async fn concurrent_commands_on_two_machines_lose_no_change() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), 2).await;
    let owner = nodes[0].owner();
    set_up(&nodes[0], definition(&factory())).await;
    let task = json!({ "cron": "0 0 29 2 *" });
    assert_eq!(ask(&owner, "PUT", "tasks/t", task).await.status, 201);

    for round in 2..2 + ROUNDS {
        let rate = format!("fleet set meters --rate {round}");
        let read = format!("fleet set meters --read b{round}/{{id}}/");
        assert_eq!(race(&nodes, [&rate, &read]), [0, 0]);
        let fleet = get(&owner, "fleets/meters").await;
        assert_eq!(fleet["rate"], round);
        assert_eq!(fleet["read"], json!([format!("b{round}/{{id}}/")]));

        let tries = format!("task set t --tries {round}");
        let limit = format!("task set t --limit {round}m");
        assert_eq!(race(&nodes, [&tries, &limit]), [0, 0]);
        let task = &get(&owner, "tasks/t").await["definition"];
        assert_eq!(task["tries"], round);
        assert_eq!(task["limit"], format!("{round}m"));

        let adds = [1, 2].map(|host| format!("config add may_call 127.0.0.{host}:{round}"));
        assert_eq!(race(&nodes, [&adds[0], &adds[1]]), [0, 0]);
    }

    let allowed = get(&owner, "settings/may_call").await;
    let allowed = allowed["value"].as_str().unwrap().split(',');
    assert_eq!(allowed.count(), 2 * ROUNDS as usize);
}

#[tokio::test]
async fn concurrent_commands_neither_recreate_nor_replace() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), 2).await;
    let owner = nodes[1].owner();

    for round in 0..ROUNDS {
        let bucket = json!({ "kind": "strong" });
        assert_eq!(ask(&owner, "PUT", "buckets/b", bucket).await.status, 201);
        let [_, removal] = race(&nodes, ["bucket set b --class critical", "bucket rm b"]);
        assert_eq!(removal, 0);

        let add = |scope| format!("user add u{round} --no-password --scope {scope}");
        let statuses = race(&nodes, [&add("data"), &add("support")]);
        assert_eq!(statuses.iter().filter(|status| **status == 0).count(), 1);
    }
}

#[tokio::test]
async fn a_change_of_a_definition_takes_conditions() {
    let dir = tempfile::tempdir().unwrap();
    let node = members::start(dir.path(), "n1", None).await;
    let owner = node.owner();

    let source = json!({ "from": "http://127.0.0.1:9/a.csv", "bucket": "s", "cron": "0 0 29 2 *" });
    let sink = json!({ "buckets": ["b"], "to": "pull" });
    let fleet = json!({ "keys": definition(&factory())["keys"] });
    let allowed = json!({ "value": "127.0.0.1:9" });
    assert_eq!(
        ask(&owner, "PUT", "settings/may_call", allowed)
            .await
            .status,
        200
    );
    assert_eq!(ask(&owner, "PUT", "buckets/b", json!({})).await.status, 201);

    for (path, first, field, value) in [
        ("/v1/buckets/x", json!({}), "ttl", json!("1d")),
        ("/v1/fleets/x", fleet, "rate", json!(7)),
        ("/v1/tasks/x", json!({ "every": "9h" }), "tries", json!(7)),
        ("/v1/sinks/x", sink, "keep", json!("2d")),
        ("/v1/sources/y", source, "secret", json!("only this")),
    ] {
        let mut second = first.clone();
        second[field] = value;
        let send = async |method, condition: (&str, &str), body: &Value| {
            let body = body.to_string();
            call(&owner, method, path, &[condition], body).await.status
        };
        let etag = async || {
            let shown = call(&owner, "GET", path, &[], "").await;
            shown.header("etag").unwrap().to_owned()
        };

        assert_eq!(send("PUT", ("if-match", "*"), &first).await, 412, "{path}");
        assert_eq!(
            send("PUT", ("if-none-match", "*"), &first).await,
            201,
            "{path}"
        );
        assert_eq!(
            send("PUT", ("if-none-match", "*"), &second).await,
            412,
            "{path}"
        );

        let old = etag().await;
        assert_eq!(
            send("PUT", ("if-match", &old), &second).await,
            200,
            "{path}"
        );
        assert_eq!(send("PUT", ("if-match", &old), &first).await, 412, "{path}");
        assert_eq!(
            send("DELETE", ("if-match", &old), &first).await,
            412,
            "{path}"
        );

        let weak = format!("W/{}", etag().await);
        let removed = call(&owner, "DELETE", path, &[("if-match", &weak)], "").await;
        assert_eq!(removed.status, 204, "{path}: {}", removed.text());

        assert_eq!(
            send("PUT", ("if-none-match", "*"), &first).await,
            201,
            "{path}"
        );
        assert_ne!(etag().await, old, "{path}");
    }
}

#[tokio::test]
async fn an_etag_does_not_reveal_that_a_secret_equals_another_setting() {
    let dir = tempfile::tempdir().unwrap();
    let node = members::start(dir.path(), "n1", None).await;
    let owner = node.owner();
    let etag_of = async |key| {
        let path = format!("/v1/settings/{key}");
        call(&owner, "PUT", &path, &[], r#"{"value":"guess"}"#).await;

        let shown = call(&owner, "GET", &path, &[], "").await;
        assert_eq!(shown.json()["is_set"], true);
        shown.header("etag").unwrap().to_owned()
    };

    assert_ne!(etag_of("mail_password").await, etag_of("site_name").await);
}
