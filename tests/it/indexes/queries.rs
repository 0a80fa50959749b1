//! Ranges of keys, and indexes on fields: what they find, who may ask, and what a crash or damage
//! does to them.

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::indexes::{create, import_airports, keys_of, ready};
use crate::support::manual::run_manual;
use crate::support::metrics::metric;
use crate::support::{self, Node, call, cli, client, eventually};

async fn found(client: &Client, query: &str) -> String {
    keys_of(client, query, usize::MAX).await.join(" ")
}

async fn put(client: &Client, key: &str, value: Value) {
    assert_eq!(
        ask(client, "PUT", &format!("kv/{key}"), value).await.status,
        200
    );
}

#[tokio::test]
async fn a_list_takes_bounds_a_direction_and_values() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let owner = node.owner();
    ask(&owner, "PUT", "buckets/b", json!({ "kind": "siblings" })).await;
    for key in ["a", "b", "b%00", "ba", "c", "d"] {
        put(&owner, &format!("b/{key}"), json!({ "n": 1 })).await;
    }
    let expected = [
        ("from=b&before=d", "b b\0 ba c"),
        ("from=b%00&prefix=b", "b\0 ba"),
        ("before=b%00", "a b"),
        ("from=c&before=c", ""),
        ("before=", ""),
        ("from=", "a b b\0 ba c d"),
    ];
    for ((query, keys), limit) in expected.into_iter().flat_map(|case| [(case, 1), (case, 9)]) {
        assert_eq!(
            found(&owner, &format!("b?limit={limit}&{query}")).await,
            keys,
            "{query}"
        );
        let back = found(&owner, &format!("b?limit={limit}&{query}&reverse=true")).await;
        assert!(back.split(' ').rev().eq(keys.split(' ')), "{query}: {back}");
    }
    call(
        &owner,
        "PUT",
        "/v1/kv/b/a",
        &[("content-type", "text/plain")],
        "5",
    )
    .await;
    call(
        &owner,
        "PUT",
        "/v1/kv/b/b",
        &[("ringfort-context", "none")],
        &b"\xff"[..],
    )
    .await;
    let rows = get(&owner, "kv/b?values=true").await["keys"].take();
    assert_eq!(
        (
            &rows[0]["text"],
            &rows[1]["siblings"][1]["value_b64"],
            &rows[2]["value"]
        ),
        (&json!("5"), &json!("/w=="), &json!({ "n": 1 }))
    );
    join_all((0..6).map(async |at| {
        call(
            &owner,
            "PUT",
            &format!("/v1/kv/b/large{at}"),
            &[],
            vec![b'x'; 1 << 20],
        )
        .await
    }))
    .await;
    let page = get(&owner, "kv/b?values=true&prefix=large").await;
    assert_eq!(
        (page["keys"].as_array().unwrap().len(), &page["next"]),
        (4, &json!("large3"))
    );
}

#[tokio::test]
async fn each_kind_of_bucket_is_found_by_what_was_just_written() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let owner = node.owner();
    for kind in ["lww", "siblings", "strong", "map"] {
        ask(
            &owner,
            "PUT",
            &format!("buckets/{kind}"),
            json!({ "kind": kind }),
        )
        .await;
        put(
            &owner,
            &format!("{kind}/old"),
            json!({ "tags": ["a", "b"] }),
        )
        .await;
        create(&owner, kind, "tags", "text").await;
        for (key, tags, expected) in [
            ("new", json!("a"), "new old"),
            ("old", json!(["c", "b"]), "new old"),
            ("new", json!(["d"]), "old new"),
        ] {
            put(&owner, &format!("{kind}/{key}"), json!({ "tags": tags })).await;
            assert_eq!(
                found(&owner, &format!("{kind}?index=tags&limit=1")).await,
                expected,
                "{kind}"
            );
        }
        ask(&owner, "DELETE", &format!("kv/{kind}/old"), Value::Null).await;
        assert_eq!(
            found(&owner, &format!("{kind}?index=tags&from=a")).await,
            "new"
        );
    }
    put(&owner, "lww/brief?ttl=1ms", json!({ "tags": "d" })).await;
    eventually("its end", async || {
        (found(&owner, "lww?index=tags&equals=d").await == "new").then_some(())
    })
    .await;

    create(&owner, "lww", "n", "number").await;
    check_refusals(&owner).await;
    join_all(["c", "d", "e", "f", "g", "h"].map(|field| create(&owner, "lww", field, "text")))
        .await;
    assert_eq!(
        ask(
            &owner,
            "PUT",
            "buckets/lww/indexes/ninth",
            json!({ "field": "/i" })
        )
        .await
        .problem()
        .1,
        "limit_reached"
    );
    assert!(
        get(&owner, "audit")
            .await
            .to_string()
            .contains("sets index `n` of bucket `lww`: number at “/n”")
    );
}

async fn check_refusals(owner: &Client) {
    let refusals = [
        ("GET", "kv/lww?index=none", Value::Null, 404),
        ("GET", "kv/lww?equals=a", Value::Null, 400),
        ("GET", "kv/lww?index=tags&after=old", Value::Null, 400),
        ("GET", "kv/lww?index=n&from=ten", Value::Null, 422),
        ("GET", "kv/lww?index=n&starts=1", Value::Null, 422),
        (
            "PUT",
            "buckets/lww/indexes/x",
            json!({ "field": "/a~b" }),
            422,
        ),
        (
            "PUT",
            "buckets/lww/indexes/x",
            json!({ "field": "/a", "type": "date" }),
            422,
        ),
        (
            "PUT",
            "buckets/lww/indexes/a%20b",
            json!({ "field": "/a" }),
            422,
        ),
        (
            "PUT",
            "buckets/none/indexes/x",
            json!({ "field": "/a" }),
            404,
        ),
        ("DELETE", "buckets/lww/indexes/none", Value::Null, 404),
    ];
    for (method, path, body, status) in refusals {
        assert_eq!(
            ask(owner, method, path, body).await.problem().0,
            status,
            "{path}"
        );
    }
}

#[tokio::test]
async fn a_limited_token_learns_nothing_of_other_keys() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let owner = node.owner();
    import_airports(&owner, |line| line.starts_with("\"E")).await;
    create(&owner, "airports", "name", "text").await;
    let token = ask(
        &owner,
        "POST",
        "tokens",
        json!({ "name": "munich", "scopes": ["data"], "only": ["airports/EDM"] }),
    )
    .await
    .json();
    let limited = client(&node.url().await, token["token"].as_str());
    for (method, path) in [
        ("GET", "kv/airports?index=name"),
        ("GET", "kv/airports?index=name&prefix=ED"),
        ("PUT", "buckets/airports/indexes/x"),
    ] {
        assert_eq!(
            ask(&limited, method, path, json!({ "field": "/x" }))
                .await
                .status,
            403,
            "{path}"
        );
    }
    ready(&limited, "airports").await;
    let page = get(&limited, "kv/airports?index=name&prefix=EDM&limit=2").await;
    let cursor = ringfort::base::codec::from_base64url(page["next"].as_str().unwrap()).unwrap();
    assert!(cursor.ends_with(page["keys"][1]["key"].as_str().unwrap().as_bytes()));
    let mut keys = keys_of(
        &limited,
        "airports?index=name&prefix=EDM&limit=2",
        usize::MAX,
    )
    .await;
    keys.sort();
    assert_eq!(keys.join(" "), found(&owner, "airports?prefix=EDM").await);
}

#[tokio::test]
async fn an_index_outlasts_a_kill_and_damage_and_one_that_cannot_be_built_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("d");
    let query = "airports?index=country&equals=DE";
    let mut node = Node::start(&data).await;
    let tree = data.join("index/fields");
    import_airports(&node.owner(), |line| line.starts_with("\"E")).await;
    create(&node.owner(), "airports", "country", "text").await;
    ready(&node.owner(), "airports").await;
    let german = found(&node.owner(), query).await;
    node.stop();
    let mut node = Node::start(&data).await;
    assert_eq!(
        metric(&node.owner(), "ringfort_indexes_building").await,
        0,
        "a restart needs no build"
    );
    put(&node.owner(), "airports/EDDF", json!({ "country": "XX" })).await;
    put(&node.owner(), "airports/ZZZZ", json!({ "country": "DE" })).await;
    node.kill();
    let mut node = Node::start(&data).await;
    let german = german.replace("EDDF ", "") + " ZZZZ";
    assert_eq!(found(&node.owner(), query).await, german);

    node.stop();
    for table in std::fs::read_dir(tree.join("keyspaces/1/tables"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        let mut bytes = std::fs::read(&table).unwrap();
        let at = bytes.len() / 8;
        bytes[at] ^= 1;
        std::fs::write(table, bytes).unwrap();
    }
    let node = Node::start(&data).await;
    let owner = node.owner();
    eventually("a rebuild", async || {
        (ask(&owner, "GET", "kv/airports?index=country", Value::Null)
            .await
            .status
            == 200)
            .then_some(())
    })
    .await;
    assert_eq!(found(&owner, query).await, german);

    assert_eq!(
        ask(
            &owner,
            "DELETE",
            "buckets/airports/indexes/country",
            Value::Null
        )
        .await
        .status,
        204
    );
    eventually("its files are gone", async || {
        (!tree.exists() && !tree.with_extension("old").exists()).then_some(())
    })
    .await;
    std::os::unix::fs::symlink("/nowhere/at/all", &tree).unwrap();
    create(&owner, "airports", "country", "text").await;
    assert_eq!(
        call(&owner, "GET", &format!("/v1/kv/{query}"), &[], "")
            .await
            .problem(),
        (503, "index_building".to_owned())
    );
    put(&owner, "airports/EDDF", json!({ "country": "XX" })).await;
    eventually("the alarm", async || {
        get(&owner, "status").await["alarms"]
            .to_string()
            .contains("index_failing")
            .then_some(())
    })
    .await;
    std::fs::remove_file(&tree).unwrap();
    ready(&owner, "airports").await;
    assert_eq!(found(&owner, query).await, german);
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let out = run_manual(
        include_str!("../../../docs/guides/queries.md"),
        &Node::start(&dir.path().join("d")).await,
    )
    .await;
    let expected = [
        "m7/10:30\t22\nm7/10:15\t21\n",
        "EDDF\nEDDM\n",
        "LSZH\nEDDM\n",
        r#""key":"EDDF""#,
        "ready",
    ];
    assert!(expected.iter().all(|text| out.contains(text)), "{out}");
}

#[tokio::test]
async fn an_index_follows_a_dotted_path_reads_decimal_commas_and_says_what_it_leaves_out() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let run = |words: &str| cli::run(&node, &words.split(' ').collect::<Vec<_>>());
    assert_eq!(run("bucket create parts").code, 0);
    assert!(
        run("index create parts device.model")
            .err
            .contains("write `/device/model`")
    );
    for (key, kg) in [("a", "12,5"), ("b", "1,250"), ("c", "1.000,5")] {
        assert_eq!(
            run(&format!(
                r#"kv put parts {key} {{"kg":"{kg}","device":{{"model":"K2"}}}}"#
            ))
            .code,
            0
        );
    }
    let stored = support::call(&node.owner(), "GET", "/v1/kv/parts/a", &[], "").await;
    assert_eq!(stored.header("content-type"), Some("application/json"));
    assert!(
        !run("index create parts device.model")
            .err
            .contains("warning")
    );
    assert_eq!(run("kv find parts device.model K2").out, "a\nb\nc\n");
    assert!(
        run("index create parts weight")
            .err
            .contains("none of the first 3 values has the field `weight`")
    );

    let unclear = run("index create parts kg --number").err;
    assert!(
        unclear.contains("1 of the first 3 values, such as `1,250`"),
        "{unclear}"
    );
    assert!(unclear.contains("--decimal-comma"), "{unclear}");
    assert_eq!(run("kv find parts kg --from 12.5").out, "a\nc\n");
    assert!(
        !run("index create parts kg --decimal-comma")
            .err
            .contains("warning")
    );
    assert_eq!(
        run("kv find parts kg --from 1.25 --before 1000,5").out,
        "b\na\n"
    );
}
