//! Buckets that are partitioned by prefix.

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::apps::{apply, ctx};
use crate::support::backup::ask;
use crate::support::cluster::{Cluster, kill};
use crate::support::manual::shell;
use crate::support::{Node, call, objects};

async fn import(client: &Client, bucket: &str, keys: impl Iterator<Item = String>) {
    let rows: String = keys
        .map(|key| format!("{{\"key\":\"{key}\",\"value\":{{\"n\":1,\"balance\":2}}}}\n"))
        .collect();
    let imported = ask(
        client,
        "POST",
        &format!("/v1/buckets/{bucket}/import?format=ndjson"),
        rows,
    )
    .await;
    assert_eq!(imported.status, 200, "{imported:?}");
}

/// Reads all pages. `None` if a partition has no quorum.
async fn list(client: &Client, bucket: &str, query: &str) -> Option<Vec<String>> {
    let mut keys = Vec::new();
    let mut after = String::new();
    loop {
        let page = ask(
            client,
            "GET",
            &format!("/v1/kv/{bucket}?values=true&limit=7&after={after}&{query}"),
            "",
        )
        .await;
        let page = (page.status != 503).then(|| page.json())?;
        for row in page["keys"].as_array().unwrap() {
            assert_eq!(row["value"], json!({ "n": 1, "balance": 2 }));
            keys.push(row["key"].as_str().unwrap().to_owned());
        }

        let Some(next) = page["next"].as_str() else {
            return Some(keys);
        };
        after = next.to_owned();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_are_complete_and_one_within_a_prefix_needs_only_its_owners() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client(0);
    let mut keys: Vec<_> = (0..12)
        .flat_map(|device| (0..9).map(move |at| format!("m{device}/{at}")))
        .collect();
    keys.extend(["m1", "m1/", "m1/3/x", "/", "/a", "m1."].map(str::to_owned));
    keys.sort();

    cluster
        .bucket("one", json!({ "partition_by": "prefix", "n": 1 }))
        .await;
    cluster
        .bucket(
            "map",
            json!({ "partition_by": "prefix", "kind": "map", "fields": { "balance": "strong" } }),
        )
        .await;
    for bucket in ["one", "map"] {
        import(&client, bucket, keys.iter().cloned()).await;

        let ranges = [
            ("", "!", "~"),
            ("m1", "!", "~"),
            ("m1/", "!", "~"),
            ("/", "!", "~"),
            ("", "m1/", "m1/5"),
            ("", "m1/5", "m2/3"),
            ("m2/", "m1/1", "m1/5"),
        ];
        for (prefix, from, before) in ranges {
            let query = format!("prefix={prefix}&from={from}&before={before}");
            let mut expected = keys.clone();
            expected
                .retain(|key| key.starts_with(prefix) && (from..before).contains(&key.as_str()));
            assert_eq!(
                list(&client, bucket, &query).await.unwrap(),
                expected,
                "{bucket} {query}"
            );
            expected.reverse();
            assert_eq!(
                list(&client, bucket, &format!("{query}&reverse=true"))
                    .await
                    .unwrap(),
                expected,
                "{query}"
            );
        }
    }

    kill(&cluster, 2).await;
    assert_eq!(list(&client, "one", "prefix=m1").await, None);
    let mut served = 0;
    for device in 2..12 {
        let Some(listed) = list(&client, "one", &format!("prefix=m{device}/&reverse=true")).await
        else {
            continue;
        };
        let bounded = list(
            &client,
            "one",
            &format!("from=m{device}/0&before=m{device}/9"),
        )
        .await
        .unwrap();
        assert_eq!((listed.len(), bounded.len()), (9, 9));
        served += 1;
    }
    assert!((1..10).contains(&served), "{served}");
}

#[tokio::test]
async fn the_option_is_fixed_and_survives_an_export_and_a_backup_and_the_console_shows_a_skew() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    shell(
        &node,
        "ringfort bucket create r --partition-by prefix; ringfort bucket create k",
        0,
    );
    for (bucket, options, status) in [
        ("r", json!({ "partition_by": "key" }), 409),
        ("k", json!({ "partition_by": "prefix" }), 409),
        (
            "q",
            json!({ "partition_by": "prefix", "kind": "queue" }),
            422,
        ),
        ("r", json!({ "partition_by": "prefix" }), 200),
    ] {
        assert_eq!(
            ask(
                &owner,
                "PUT",
                &format!("/v1/buckets/{bucket}"),
                options.to_string()
            )
            .await
            .status,
            status
        );
    }

    import(&owner, "r", ["a/1".to_owned()].into_iter()).await;
    shell(
        &node,
        "ringfort export r r.ndjson; ringfort import imported r.ndjson; ringfort bucket set r --ttl 1d",
        0,
    );
    shell(
        &node,
        "ringfort backup file; ringfort restore file --bucket r --as restored",
        0,
    );
    for bucket in ["r", "imported", "restored"] {
        assert_eq!(
            ask(&owner, "GET", &format!("/v1/buckets/{bucket}"), "")
                .await
                .json()["partition_by"],
            "prefix"
        );
    }

    objects::until(&owner, "/data/r/about", "A few prefixes", false).await;
    import(&owner, "r", (0..10_000).map(|at| format!("all/{at}"))).await;
    objects::until(&owner, "/data/r/about", "A few prefixes", true).await;
}

#[tokio::test]
async fn a_manifest_declares_it_and_an_app_lists_page_by_page() {
    let (vendor, _node, owner) =
        objects::start("buckets.log.partition_by = 'prefix'\nbuckets.old = {}").await;
    assert_eq!(
        ask(&owner, "GET", "/v1/buckets/log", "").await.json()["partition_by"],
        "prefix"
    );
    for (key, value) in [
        ("a b/1", json!({ "wh": 1 })),
        ("a b/2", json!("text")),
        ("a b/3", Value::Null),
        ("b/1", json!(4)),
    ] {
        ctx(&owner, json!(["put", "log", key, value])).await;
    }

    let page = async |after| {
        ctx(&owner, json!(["list", "log", { "prefix": "a b/", "reverse": true, "limit": 2, "after": after }])).await
    };
    let values = |page: &Value| {
        Value::from_iter(
            page["entries"]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| it["value"].clone()),
        )
    };
    let first = page(Value::Null).await;
    assert_eq!(
        (values(&first), &first["entries"][0]["key"]),
        (json!([null, "text"]), &json!("a b/3"))
    );
    let second = page(first["next"].clone()).await;
    assert_eq!(
        (values(&second), &second["next"]),
        (json!([{ "wh": 1 }]), &Value::Null)
    );
    for mistake in [
        json!({ "prefix": null }),
        json!({ "prefx": "a" }),
        json!("a b/"),
    ] {
        assert_eq!(
            ctx(&owner, json!(["list", "log", mistake])).await,
            json!({})
        );
    }

    let plan = apply(
        &owner,
        objects::pack(&vendor, "buckets.old.partition_by = 'prefix'"),
    )
    .await;
    assert!(
        plan["notes"].to_string().contains("bucket `old` exists"),
        "{plan}"
    );
}

/// Rows of the type `application/json` have a writer of their own.
#[tokio::test]
async fn a_listed_reading_has_the_fields_of_any_other_row() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    assert_eq!(
        ask(
            &owner,
            "PUT",
            "/v1/buckets/t",
            r#"{"partition_by":"prefix","ttl":"1d"}"#
        )
        .await
        .status,
        201
    );

    let mut fields = Vec::new();
    for content_type in ["application/json", "application/geo+json"] {
        assert_eq!(
            call(
                &owner,
                "PUT",
                "/v1/kv/t/a/%22%0A",
                &[("content-type", content_type)],
                "[1]"
            )
            .await
            .status,
            200
        );
        let row = ask(&owner, "GET", "/v1/kv/t?values=true", "").await.json()["keys"][0].take();
        assert_eq!(
            json!([row["key"], row["size"], row["value"], row["content_type"]]),
            json!(["a/\"\n", 3, [1], content_type])
        );
        fields.push(row.as_object().unwrap().keys().cloned().collect::<Vec<_>>());
    }
    assert_eq!(fields[0], fields[1]);
}
