//! An ordinary mistake with a bucket is refused, or is undone by a restore in place.

use std::collections::BTreeSet;

use hyper::Method;
use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::apps::{lose_bucket, set, start_app};
use crate::support::backup::{fill, values};
use crate::support::cluster::Cluster;
use crate::support::copies::stop;
use crate::support::manual::{code_blocks, shell};
use crate::support::objects::until;
use crate::support::queues::{put, take, until_alarm};
use crate::support::receiver::table;
use crate::support::sinks::{self, Shop};
use crate::support::{Node, Reply, call, eventually, send};

const MANUAL: &str = include_str!("../../../docs/operation/backup.md");
const SETUP: &str = "objects.Account.bucket = 'accounts'\nqueues.q = {}\nqueues.fees.to = 'app:charge'\nbuckets.scans.kind = 'file'";
const CODE: &str = "export const Account = {
      initial: { cents: 0 },
      add: (me, cents) => (me.state.cents += cents),
      arm(me, ms) { me.wakeAt = me.now + ms; },
      wake(me) { me.state.cents += 1; },
    };
    export const charge = (job, ctx) => ctx.call('Account', 'fees', 'add', job.value);";

async fn account(client: &Client, id: &str, method: &str, argument: u64) -> Value {
    let document = json!({ "class": "Account", "id": id, "method": method, "argument": argument });
    let reply = eventually("the app", async || {
        Some(ask(client, "POST", "app/call", document.clone()).await)
            .filter(|reply| reply.status == 200)
    });
    reply.await.json()["result"].take()
}

async fn backup(client: &Client) -> Vec<u8> {
    call(client, "GET", "/v1/backup", &[], "").await.body
}

async fn replace(client: &Client, bucket: &str, file: &[u8]) -> Reply {
    call(
        client,
        "POST",
        &format!("/v1/restore?bucket={bucket}&replace=true"),
        &[],
        file.to_vec(),
    )
    .await
}

#[track_caller]
fn assert_refused(reply: &Reply, status: u16, words: &str) {
    assert!(reply.status == status, "{reply:?}");
    assert!(reply.text().contains(words), "{reply:?}");
}

#[tokio::test]
async fn the_buckets_of_an_app_are_neither_removed_nor_imported_over_until_it_is_gone() {
    let (_vendor, _node, owner) = start_app(SETUP, CODE).await;
    assert_eq!(account(&owner, "a", "add", 500).await, 500);

    let form = [("content-type", "application/x-www-form-urlencoded")];
    for bucket in ["accounts", "q", "scans"] {
        assert_refused(
            &ask(&owner, "DELETE", &format!("buckets/{bucket}"), Value::Null).await,
            409,
            "app remove",
        );
        let page = call(
            &owner,
            "POST",
            &format!("/data/{bucket}/remove"),
            &form,
            format!("name={bucket}"),
        )
        .await;
        assert_refused(&page, 409, "declares bucket");
    }

    let import = async || {
        call(
            &owner,
            "POST",
            "/v1/buckets/accounts/import?format=csv",
            &[],
            "id,town\na,Bonn\n",
        )
        .await
    };
    let source =
        json!({ "from": "http://127.0.0.1:9/accounts.csv", "bucket": "accounts", "every": "1d" });
    assert_refused(&import().await, 409, "--bucket accounts --replace");
    assert_refused(
        &ask(&owner, "PUT", "sources/s", source).await,
        409,
        "--bucket accounts --replace",
    );
    assert_eq!(account(&owner, "a", "add", 0).await, 500);

    assert_eq!(ask(&owner, "DELETE", "app", Value::Null).await.status, 204);
    assert_eq!(import().await.status, 200);
    assert_eq!(
        ask(&owner, "DELETE", "buckets/accounts", Value::Null)
            .await
            .status,
        204
    );
}

#[tokio::test]
async fn bucket_rm_asks_at_a_terminal_unless_the_bucket_is_empty() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    fill(&node.owner()).await;
    shell(
        &node,
        "ringfort bucket create f --kind file; ringfort bucket create no-files --kind file",
        0,
    );
    assert_eq!(
        call(&node.owner(), "PUT", "/v1/files/f/a", &[], "scan")
            .await
            .status,
        200
    );

    let at_terminal = |bucket: &str, typed: &str, code| {
        shell(
            &node,
            &format!("echo {typed} | script -qec 'ringfort bucket rm {bucket}' /dev/null"),
            code,
        )
    };
    for bucket in ["l", "f"] {
        assert!(at_terminal(bucket, "no", 77).contains("not confirmed"));
        assert!(at_terminal(bucket, bucket, 0).contains("are removed"));
    }
    for bucket in ["empty", "no-files"] {
        assert!(!at_terminal(bucket, "no", 0).contains("Type"));
    }
    shell(&node, "ringfort bucket rm s", 0);
}

#[tokio::test]
async fn the_objects_timers_jobs_and_files_of_a_running_app_return_to_the_backup() {
    let (vendor, node, owner) = start_app(SETUP, CODE).await;
    account(&owner, "a", "add", 500).await;
    let job = put(&owner, "group=g", "1").await;
    assert_eq!(
        call(&owner, "PUT", "/v1/files/scans/a", &[], "saved")
            .await
            .status,
        200
    );
    account(&owner, "timed", "arm", 3000).await;
    let file = backup(&owner).await;

    let etag = async || {
        call(&owner, "GET", "/v1/kv/accounts/a", &[], "")
            .await
            .header("etag")
            .unwrap()
            .to_owned()
    };
    let mut etags = BTreeSet::from([etag().await]);
    account(&owner, "a", "add", 7).await;
    etags.insert(etag().await);
    account(&owner, "stray", "add", 1).await;
    account(&owner, "timed", "arm", 3_600_000).await;
    put(&owner, "group=stray", "2").await;
    assert_eq!(take(&owner, "group=g&lease=1h&wait=30s").await["id"], job);
    for key in ["a", "stray"] {
        call(
            &owner,
            "PUT",
            &format!("/v1/files/scans/{key}"),
            &[],
            "later",
        )
        .await;
    }
    shell(
        &node,
        "ringfort index create accounts /state/cents --number",
        0,
    );

    for bucket in ["accounts", "q", "fees", "scans"] {
        let report = replace(&owner, bucket, &file).await;
        assert_eq!(
            (report.status, &report.json()["buckets"]),
            (200, &json!([bucket])),
            "{report:?}"
        );
    }
    assert!(etags.insert(etag().await), "an ETag repeats");
    assert_eq!(account(&owner, "a", "add", 0).await, 500);
    until(&owner, "/v1/kv/accounts/timed", r#""cents":1"#, true).await;
    until(
        &owner,
        "/v1/kv/accounts?index=state_cents&equals=500",
        r#""a""#,
        true,
    )
    .await;
    assert_eq!(take(&owner, "wait=30s").await["id"], job);
    assert_eq!(
        get(&owner, "queue/q/jobs?group=stray").await["jobs"],
        json!([])
    );
    assert_eq!(
        call(&owner, "GET", "/v1/files/scans/a", &[], "")
            .await
            .text(),
        "saved"
    );
    for path in ["kv/accounts/stray", "files/scans/stray"] {
        assert_eq!(
            ask(&owner, "GET", path, Value::Null).await.status,
            404,
            "{path}"
        );
    }
    assert_eq!(
        get(&owner, "buckets").await["buckets"]
            .as_array()
            .unwrap()
            .len(),
        4
    );
    ask(&owner, "POST", "queue/fees", json!(9)).await;
    until(&owner, "/v1/kv/accounts/fees", r#""cents":9"#, true).await;

    lose_bucket(&vendor, &owner, "accounts").await;
    until(
        &owner,
        "/v1/alarms",
        "ringfort restore FILE --bucket accounts",
        true,
    )
    .await;
    assert_eq!(replace(&owner, "accounts", &file).await.status, 200);
    assert_eq!(account(&owner, "a", "add", 0).await, 500);
}

#[tokio::test]
async fn a_backup_has_the_undelivered_deletes_of_a_restore_in_place() {
    let shop = Shop::start().await;
    sinks::create(&shop.client, "erp", "pull", Value::Null).await;
    shell(&shop.node, "ringfort backup empty.backup.gz", 0);
    sinks::put(&shop.client, "stray", json!("wrong")).await;

    shell(
        &shop.node,
        "ringfort restore empty.backup.gz --bucket orders --replace",
        0,
    );

    let saved = shell(
        &shop.node,
        "ringfort backup - 2>/dev/null | gunzip | grep -c undelivered",
        0,
    );
    assert_eq!(saved.trim(), "2", "the put and its delete");
}

#[tokio::test]
async fn a_sink_keeps_its_undelivered_changes_and_its_receiver_ends_with_the_restored_content() {
    let example = code_blocks(MANUAL, "sh")
        .into_iter()
        .find(|block| block.contains("--replace"))
        .unwrap();
    for kind in ["lww", "strong", "siblings"] {
        let shop = Shop::start().await;
        shell(
            &shop.node,
            &format!("ringfort bucket rm orders; ringfort bucket create orders --kind {kind}"),
            0,
        );
        shop.push(Value::Null).await;
        sinks::put(&shop.client, "k", json!("saved")).await;
        shop.receiver.has(1).await;
        shell(
            &shop.node,
            "ringfort backup site.backup.gz; ringfort sink pause erp",
            0,
        );
        for key in ["k", "stray"] {
            sinks::put(&shop.client, key, json!("wrong")).await;
        }

        assert!(shell(&shop.node, example, 0).contains("sink `erp` sends the restored values"));
        shell(&shop.node, "ringfort sink resume erp", 0);
        sinks::put(&shop.client, "next", json!(1)).await;
        let events = shop
            .receiver
            .has(if kind == "siblings" { 7 } else { 6 })
            .await;
        let is_replaced = |old: &Value| {
            events
                .iter()
                .any(|event| event["replaces"] == old["version"])
        };
        assert!(
            kind != "siblings"
                || events
                    .iter()
                    .filter(|event| event["data"] == "wrong")
                    .all(is_replaced)
        );
        assert_eq!(
            events
                .iter()
                .filter(|event| event["data"] == "wrong")
                .count(),
            2,
            "{kind}"
        );
        assert_eq!(
            json!(table(&events)),
            json!({ "k": "saved", "next": 1 }),
            "{kind}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_file_a_cancelled_command_and_a_kill_leave_the_present_content() {
    const KEY: &str = "kv/meters/m00000";
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let mut node = Node::start(&data).await;
    let owner = node.owner();
    import_meters(&owner).await;
    ask(&owner, "PUT", "buckets/other", json!({ "kind": "strong" })).await;
    let file = backup(&owner).await;
    ask(&owner, "PUT", KEY, json!("present")).await;

    assert_refused(
        &replace(&owner, "meters", &file[..file.len() - 20]).await,
        422,
        "nothing was changed",
    );
    assert_refused(
        &replace(&owner, "other&as=meters", &file).await,
        422,
        "another kind",
    );
    assert_eq!(get(&owner, KEY).await, "present");

    let begin = async |node: &Node| {
        let lines = [("accept", "application/x-ndjson")];
        let running = send(
            &node.owner(),
            Method::POST,
            "/v1/restore?bucket=meters&replace=true",
            &lines,
            file.clone(),
        )
        .await;
        assert_eq!(running.head.status, 200);
        assert_eq!(
            call(&node.owner(), "PUT", &format!("/v1/{KEY}"), &[], "0")
                .await
                .problem(),
            (503, "restoring".into())
        );
        running
    };
    drop(begin(&node).await);
    until(&owner, &format!("/v1/{KEY}"), "present", true).await;

    for gives_up in [true, false] {
        let _running = begin(&node).await;
        node.kill();
        node = Node::start(&data).await;
        let owner = node.owner();
        until_alarm(&owner, "restore_unfinished", true).await;

        let refusal = ask(&owner, "DELETE", "buckets/meters", Value::Null).await;
        assert_refused(&refusal, 409, "ringfort bucket rm ");
        assert_eq!(
            call(
                &owner,
                "POST",
                "/v1/restore?bucket=meters",
                &[],
                file.clone()
            )
            .await
            .status,
            422
        );
        if gives_up {
            assert_eq!(
                shell(&node, "ringfort backup - | gunzip | grep -c m00000", 0),
                "1\n"
            );
            shell(
                &node,
                refusal
                    .text()
                    .split('`')
                    .find(|text| text.starts_with("ringfort bucket rm"))
                    .unwrap(),
                0,
            );
            assert_eq!(get(&owner, KEY).await, "present");
        } else {
            assert_eq!(
                replace(&owner, "meters", &file).await.json()["stored"],
                100_000
            );
            assert_eq!(get(&owner, KEY).await, 1);
        }
        until_alarm(&owner, "restore_unfinished", false).await;
        assert_eq!(
            get(&owner, "buckets").await["buckets"]
                .as_array()
                .unwrap()
                .len(),
            2
        );
    }
}

async fn import_meters(owner: &Client) {
    let rows: String = (0..100_000)
        .map(|at| format!("{{\"key\":\"m{at:05}\",\"value\":1}}\n"))
        .collect();
    call(
        owner,
        "POST",
        "/v1/buckets/meters/import?format=ndjson",
        &[],
        rows,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_is_not_replaced_while_an_absent_machine_could_acknowledge_writes_to_it() {
    let cluster = Cluster::start(3).await;
    let owner = cluster.owner(0);
    cluster.bucket("quick", json!({ "r": 1, "w": 1 })).await;
    cluster.bucket("safe", json!({})).await;
    let file = backup(&owner).await;
    let report = replace(&owner, "quick", &file).await;
    assert_eq!(report.status, 200, "{report:?}");
    ask(&owner, "PUT", "kv/quick/k", json!("present")).await;

    stop(&cluster, 2).await;
    eventually("a leader", async || {
        (replace(&owner, "safe", &file).await.status == 200).then_some(())
    })
    .await;
    assert_refused(&replace(&owner, "quick", &file).await, 422, "`n3`");
    assert_eq!(get(&owner, "kv/quick/k").await, "present");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_one_machine_lists_is_restored_at_any_machine_and_in_the_console() {
    let cluster = Cluster::start(3).await;
    let first = cluster.owner(0);
    fill(&first).await;
    // Several chunks between two machines.
    let noise = crate::support::files::noise(600_000);
    assert_eq!(
        call(&first, "PUT", "/v1/kv/l/noise", &[], noise)
            .await
            .status,
        200
    );
    let saved = values(&first, "l").await;
    set(&first, "backup_dir", "backups").await;
    let name = eventually("a backup", async || {
        Some(
            get(&first, "backups").await["backups"][0]["name"]
                .as_str()?
                .to_owned(),
        )
    })
    .await;

    let other = cluster.owner(1);
    let request = json!({ "bucket": "l", "replace": true });
    let missing = ask(
        &other,
        "POST",
        "backups/..%2Fringfort.toml/restore",
        request.clone(),
    )
    .await;
    assert_refused(&missing, 404, "`ringfort backups`");
    ask(&other, "PUT", "kv/l/stray", json!(1)).await;
    let report = ask(&other, "POST", &format!("backups/{name}/restore"), request).await;
    assert_eq!(report.status, 200, "{report:?}");
    assert_eq!(values(&other, "l").await, saved);

    ask(&other, "PUT", "kv/l/stray", json!(1)).await;
    until(
        &first,
        "/settings/backups",
        &format!("<option value=\"{name}\""),
        true,
    )
    .await;
    let fields = [
        ("bucket", "l"),
        ("replace", "yes"),
        ("listed", &name),
        ("file", ""),
    ]
    .map(|(field, value)| {
        format!("--b\r\nContent-Disposition: form-data; name=\"{field}\"\r\n\r\n{value}\r\n")
    });
    let form = [("content-type", "multipart/form-data; boundary=b")];
    let with_file = fields
        .concat()
        .replace("name=\"file\"", "name=\"file\"; filename=\"other.gz\"")
        + "--b--\r\n";
    assert_refused(
        &call(
            &first,
            "POST",
            "/settings/backups/restore",
            &form,
            with_file,
        )
        .await,
        422,
        "hoose either",
    );
    let started = call(
        &first,
        "POST",
        "/settings/backups/restore",
        &form,
        fields.concat() + "--b--\r\n",
    )
    .await;
    assert_eq!(started.status, 303, "{started:?}");
    until(
        &first,
        "/settings/backups/progress",
        "class=\"notice ok\"",
        true,
    )
    .await;
    assert_eq!(values(&first, "l").await, saved);
}
