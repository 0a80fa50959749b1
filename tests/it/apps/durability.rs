//! An app loses no acknowledged work through a backup, a restore, a rollback, a full disk or a
//! wrong clock.

use std::cell::Cell;
use std::path::Path;

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::api::{ask, get, until_task_has_run};
use crate::support::apps::{Vendor, apply, set, set_disk_full, start_app};
use crate::support::cluster::{Cluster, kill};
use crate::support::objects::until;
use crate::support::queues::{put, take, until_drained};
use crate::support::receiver::Receiver;
use crate::support::{Node, Reply, call, cli, eventually, timing};

const BANK: &str = "export const Account = {
      initial: { balance: 100 },
      pay(me, to) { me.state.balance--; me.enqueue('q', to); },
      add: (me) => ++me.state.balance,
      fill(me) { for (let i = 0; i < 5; i++) me.enqueue('q', 'x'.repeat(60000), { group: me.id }); },
      arm(me, ms) { try { me.wakeAt = me.now + ms; } catch { throw new Error('wrapped'); } },
      wake(me) { me.enqueue('q', me.id); },
      migrate: (state) => state,
    };
    export const credit = (job, ctx) => ctx.call('Account', job.group ?? job.value, 'add', null, { once: job.id });
    export const send = (job, ctx) => ctx.fetch('erp', '', { method: 'POST', body: [] });";
const ACCOUNTS: &str = "objects.Account.bucket = 'accounts'\n";
const CREDITS: &str = "objects.Account.bucket = 'accounts'\nqueues.q.to = 'app:credit'\n";

async fn account(
    client: &Client,
    id: impl ToString,
    method: &str,
    argument: impl Into<Value>,
) -> Reply {
    let document = json!({ "class": "Account", "id": id.to_string(), "method": method, "argument": argument.into() });
    call(client, "POST", "/v1/app/call", &[], document.to_string()).await
}

async fn backup(client: &Client) -> Vec<u8> {
    let reply = call(client, "GET", "/v1/backup", &[], "").await;
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.body.to_vec()
}

async fn restored(data: &Path, query: &str, file: Vec<u8>) -> Node {
    let node = Node::start(data).await;
    set(&node.owner(), "app_unsigned", "true").await;
    let reply = call(
        &node.owner(),
        "POST",
        &format!("/v1/restore?{query}"),
        &[],
        file,
    )
    .await;
    assert_eq!(reply.status, 200, "{reply:?}");
    node
}

async fn start_bank(setup: &str) -> (Vendor, Cluster) {
    let vendor = Vendor::new();
    vendor.write("app.js", BANK);
    vendor.pack_setup("1", setup);
    let cluster = Cluster::start(3).await;
    vendor.apply_unsigned(&cluster).await;
    (vendor, cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_during_payments_restores_the_exact_total() {
    const COUNT: usize = 6;
    let (vendor, cluster) = start_bank(CREDITS).await;
    let payments = Cell::new(0);
    let pay = async |from: usize| {
        loop {
            let paid = account(
                &cluster.client(from % 3),
                from,
                "pay",
                ((from + 1) % COUNT).to_string(),
            )
            .await;
            payments.set(payments.get() + usize::from(paid.status == 200));
        }
    };
    let save = async {
        timing::until("payments", async || payments.get() > 60).await;
        [
            backup(&cluster.client(0)).await,
            backup(&cluster.client(1)).await,
        ]
    };
    let files = tokio::select! {
        files = save => files,
        _ = join_all((0..COUNT).map(pay)) => unreachable!(),
    };
    drop(cluster);

    for (number, file) in files.into_iter().enumerate() {
        let node = restored(&vendor.path(&number.to_string()), "", file).await;
        let owner = node.owner();
        // Each call also delivers what its account still holds.
        for id in 0..COUNT {
            assert_eq!(account(&owner, id, "add", ()).await.status, 200);
        }
        until_drained(&owner).await;

        let mut total = 0;
        for id in 0..COUNT {
            total += get(&owner, &format!("kv/accounts/{id}")).await["state"]["balance"]
                .as_i64()
                .unwrap();
        }
        assert_eq!(total, 101 * COUNT as i64);
    }
}

#[tokio::test]
async fn a_backup_during_a_migration_has_the_package_objects_and_files_of_one_moment() {
    let (vendor, _node, owner) = start_app(ACCOUNTS, BANK).await;
    account(&owner, "a", "add", ()).await;
    // A file that no buffer holds keeps the backup waiting for its reader.
    ask(&owner, "PUT", "buckets/f", json!({ "kind": "file" })).await;
    let mut random = crate::support::wire::Random(1);
    let noise: Vec<u8> = (0..1 << 19)
        .flat_map(|_| random.below(u64::MAX).to_le_bytes())
        .collect();
    assert_eq!(
        call(&owner, "PUT", "/v1/files/f/noise", &[], noise)
            .await
            .status,
        200
    );
    assert_eq!(
        call(&owner, "PUT", "/v1/files/f/upload", &[], "invoice")
            .await
            .status,
        200
    );
    let waiting = owner
        .send(
            hyper::Method::GET,
            "/v1/backup",
            &[],
            ringfort::net::client::full_body(""),
        )
        .await
        .unwrap();

    assert_eq!(
        call(&owner, "DELETE", "/v1/files/f/upload", &[], "")
            .await
            .status,
        204
    );
    apply(
        &owner,
        vendor.pack_setup("2", &format!("{ACCOUNTS}objects.Account.format = 2")),
    )
    .await;
    assert_eq!(account(&owner, "a", "add", ()).await.json()["result"], 102);

    // Releasing the snapshot would not meet this reserve.
    set_disk_full(&owner, &vendor.path("data"), true).await;
    until_task_has_run(&owner, "snapshot", 1).await;

    let node = restored(
        &vendor.path("new"),
        "",
        waiting.bytes().await.unwrap().to_vec(),
    )
    .await;
    assert_eq!(
        account(&node.owner(), "a", "add", ()).await.json()["result"],
        102
    );
    assert_eq!(
        call(&node.owner(), "GET", "/v1/files/f/upload", &[], "")
            .await
            .text(),
        "invoice"
    );
}

#[tokio::test]
async fn a_job_that_ran_during_the_backup_comes_first_and_its_call_enqueues_under_the_same_id() {
    let (vendor, _old, owner) = start_app(&format!("{ACCOUNTS}queues.q = {{}}"), BANK).await;
    let id = put(&owner, "tries=1", "1").await;
    take(&owner, "lease=1h&wait=30s").await;
    let node = restored(&vendor.path("new"), "", backup(&owner).await).await;

    let pay =
        json!({ "class": "Account", "id": "a", "method": "pay", "argument": "b", "once": id });
    for site in [&owner, &node.owner()] {
        assert_eq!(ask(site, "POST", "app/call", pay.clone()).await.status, 200);
    }
    assert_eq!(take(&node.owner(), "wait=30s").await["id"], id);
    let first = take(&owner, "wait=30s").await["id"].clone();
    assert_eq!(
        take(&node.owner(), "wait=30s").await["id"],
        first.as_str().unwrap()
    );
}

#[tokio::test]
async fn restored_work_waits_for_the_admin_and_for_its_server() {
    let setup =
        format!("{ACCOUNTS}buckets.bills = {{}}\nservers.erp = {{}}\nqueues.q.to = 'app:send'");
    let (vendor, _old, owner) = start_app(&setup, BANK).await;
    put(&owner, "tries=1&group=g", "1").await;
    ask(&owner, "PUT", "kv/bills/1", json!(1)).await;
    let file = backup(&owner).await;
    let mistyped = call(
        &owner,
        "POST",
        "/v1/restore?without=bils",
        &[],
        file.clone(),
    )
    .await;
    assert_eq!(mistyped.problem(), (422, "unsuitable".to_owned()));
    assert!(mistyped.text().contains("`bils`"), "{mistyped:?}");

    let node = restored(
        &vendor.path("new"),
        "hold_app=true&without=bills&promote=true",
        file,
    )
    .await;
    let owner = node.owner();
    assert_eq!(
        ask(&owner, "GET", "kv/bills/1", Value::Null)
            .await
            .problem()
            .1,
        "no_such_key"
    );
    assert_eq!(account(&owner, "a", "add", ()).await.status, 503);
    assert_eq!(call(&owner, "GET", "/app/", &[], "").await.status, 503);
    // Every other alarm with this code has a machine or a class as its subject.
    eventually("the alarm about the held app", async || {
        let all = get(&owner, "alarms").await;
        let is_listed = all["alarms"]
            .as_array()?
            .iter()
            .filter(|it| it["alarm"]["code"] == "app_behind")
            .any(|it| it["alarm"]["subject"] == "app 00000000");
        is_listed.then_some(())
    })
    .await;
    let status = cli::run(&node, &["app", "status"]).out;
    assert!(status.contains("give server `erp`"), "{status}");
    assert!(status.contains("ringfort app start"), "{status}");
    assert_eq!(get(&owner, "app").await["machines"][0]["calls"], 0);

    assert_eq!(cli::run(&node, &["app", "start"]).code, 0);
    until(&owner, "/v1/app/logs", "has no address", true).await;
    let erp = Receiver::start().await;
    ask(&owner, "PUT", "app/servers/erp", json!({ "url": erp.url })).await;
    until_drained(&owner).await;
    assert_eq!(erp.requests().len(), 1);
    assert_eq!(get(&owner, "app").await["to_do"], json!([]));
}

/// The file is from a node whose clock was in the year 2100 for one call, and where the saved timer
/// later put this job. Its app has dropped the queue `old`, for which object `b` still holds a job.
#[tokio::test]
async fn a_backup_of_format_4_keeps_job_ids_versions_and_puts_of_earlier_versions() {
    let dir = tempfile::tempdir().unwrap();
    let node = restored(
        &dir.path().join("data"),
        "",
        include_bytes!("../../fixtures/backup-4.gz").to_vec(),
    )
    .await;
    let owner = node.owner();
    assert_eq!(
        take(&owner, "wait=30s").await["id"],
        "0243b86c11b6dec0.fmM2ZjBjZjU0ZTM5MjYzMjQxYjY3ZjJmZTRmZDU0Y2Ux"
    );

    assert_eq!(cli::run(&node, &["sink", "resume", "office"]).code, 0);
    assert_eq!(account(&owner, "a", "add", ()).await.json()["result"], 102);
    let event = eventually("the new event", async || {
        let next = ask(&owner, "POST", "sinks/office/next?wait=1s", Value::Null)
            .await
            .json();
        ask(
            &owner,
            "POST",
            "sinks/office/done",
            json!({ "batch": next["batch"].as_str()? }),
        )
        .await;
        next["events"]
            .as_array()?
            .iter()
            .find(|event| event["data"]["state"]["balance"] == 102)
            .cloned()
    })
    .await;
    assert!(
        event["version"].as_str()
            > Some("03bb31ea307600000000000000000001ad069f4dba554c1f00000000000000c0"),
        "{event}"
    );
    assert!(event["time"].as_str() < Some("2100"), "{event}");

    ask(&owner, "POST", "queue/old/cancel", json!({ "group": "b" })).await;
    account(&owner, "b", "add", ()).await;
    assert_eq!(
        get(&owner, "queue/old/jobs?group=b").await["jobs"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
}

/// The file has a counter after 200 calls with the keys 1 to 200. It is never regenerated.
#[tokio::test]
async fn a_backup_of_format_5_keeps_archived_once_keys() {
    let dir = tempfile::tempdir().unwrap();
    let node = restored(
        &dir.path().join("data"),
        "",
        include_bytes!("../../fixtures/backup-5.gz").to_vec(),
    )
    .await;

    for once in [1, 200, 201] {
        let document =
            json!({ "class": "Counter", "id": "busy", "method": "add", "once": once.to_string() });
        assert_eq!(
            ask(&node.owner(), "POST", "app/call", document)
                .await
                .json()["result"],
            once
        );
    }
}

#[tokio::test]
async fn a_backlog_is_delivered_after_a_rollback_and_drains_through_its_own_object() {
    let (vendor, _node, owner) = start_app(ACCOUNTS, BANK).await;
    apply(
        &owner,
        vendor.pack_setup("2", &format!("{ACCOUNTS}queues.q = {{}}")),
    )
    .await;
    for id in ["a", "b"] {
        assert_eq!(account(&owner, id, "fill", ()).await.status, 200);
        assert_eq!(account(&owner, id, "fill", ()).await.status, 503);
    }

    assert_eq!(
        ask(&owner, "POST", "app/rollback", Value::Null)
            .await
            .status,
        200
    );
    ask(&owner, "POST", "queue/q/cancel", json!({ "group": "a" })).await;
    assert_eq!(account(&owner, "a", "add", ()).await.status, 200);
    assert_eq!(
        get(&owner, "queue/q/jobs?group=a").await["jobs"]
            .as_array()
            .unwrap()
            .len(),
        1
    );

    apply(&owner, vendor.pack_setup("3", CREDITS)).await;
    until(&owner, "/v1/kv/accounts/b", r#""balance":105"#, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_objects_timers_and_jobs_of_a_full_node_run_elsewhere() {
    let (_vendor, cluster) = start_bank(CREDITS).await;
    set_disk_full(&cluster.owner(2), &cluster.data(2), true).await;

    let healthy = cluster.client(0);
    for id in 0..20 {
        assert_eq!(account(&healthy, id, "arm", 0).await.status, 200);
    }
    for id in 0..20 {
        until(
            &healthy,
            &format!("/v1/kv/accounts/{id}"),
            r#""balance":101"#,
            true,
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_clocks_that_disagree_expire_no_job_and_set_no_timer() {
    let (_vendor, mut cluster) =
        start_bank(&format!("{ACCOUNTS}buckets.cache = {{}}\nqueues.q = {{}}")).await;
    let client = cluster.client(0);
    put(&client, "group=g&ttl=1h", "1").await;

    cluster.signal(2, Signal::KILL);
    for node in [0, 1] {
        kill(&cluster, node).await;
    }
    cluster.cut("clock=-7200@2");
    cluster.start_again(0);
    cluster.start_again(1);
    cluster.ready(0).await;
    timing::until("the app", async || {
        account(&client, "a", "add", ()).await.status == 200
    })
    .await;

    put(&client, "group=g", "2").await;
    let with_ttl = call(&client, "POST", "/v1/queue/q?ttl=1h", &[], "3").await;
    assert_eq!(with_ttl.problem(), (503, "clock_disputed".to_owned()));
    let armed = account(&client, "a", "arm", 3_600_000).await;
    assert!(armed.status == 503, "{armed:?}");
    assert!(
        armed.text().contains("clocks of the machines disagree"),
        "{armed:?}"
    );
    let slow = cluster.client(1);
    timing::until("the dispute", async || {
        call(&slow, "POST", "/v1/queue/q?ttl=1h", &[], "3")
            .await
            .problem()
            .1
            == "clock_disputed"
    })
    .await;
    ask(&slow, "PUT", "kv/cache/k?ttl=1h", json!(4)).await;

    cluster.cut("");
    timing::until("agreement", async || {
        account(&client, "a", "arm", 3_600_000).await.status == 200
    })
    .await;
    assert_eq!(get(&client, "kv/cache/k").await, 4);
    assert_eq!(get(&client, "queue/q/dead").await["jobs"], json!([]));
    assert_eq!(take(&client, "group=g&wait=30s").await["value"], 1);
}

#[tokio::test]
async fn the_page_of_the_second_site_warns_about_objects() {
    let (_vendor, node, _owner) = start_app(ACCOUNTS, BANK).await;
    assert!(
        cli::run(&node, &["site", "show"])
            .err
            .contains("each site has its own objects")
    );
}

#[tokio::test]
async fn a_bucket_that_a_restore_leaves_out_gets_a_warning_and_no_versions_from_the_future() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    set(&owner, "app_unsigned", "true").await;

    let file = include_bytes!("../../fixtures/backup-4.gz").to_vec();
    let report = call(&owner, "POST", "/v1/restore?without=accounts", &[], file).await;
    assert!(
        report.text().contains("advance their counters"),
        "{report:?}"
    );
    let audit = get(&owner, "audit").await.to_string();
    assert!(audit.contains("restores a backup"), "{audit}");
    assert!(
        !audit.contains("raises new versions in `accounts`"),
        "{audit}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lacks_the_migration_neither_fails_its_objects_nor_rolls_it_back() {
    let (vendor, mut cluster) = start_bank(ACCOUNTS).await;
    let (behind, ahead) = (cluster.owner(0), cluster.owner(1));
    vendor.be_trusted_by(&ahead).await;
    apply(&ahead, vendor.pack_setup("2", ACCOUNTS)).await;

    // The first node refuses the next package, and keeps running this one.
    kill(&cluster, 0).await;
    let settings = cluster.data(0).join("ringfort.toml");
    std::fs::write(
        &settings,
        std::fs::read_to_string(&settings).unwrap() + "app_unsigned = false\n",
    )
    .unwrap();
    cluster.start_again(0);
    cluster.ready(0).await;
    timing::until("the app", async || {
        account(&behind, "a", "add", ()).await.status == 200
    })
    .await;
    vendor.pack_setup("3", &format!("{ACCOUNTS}objects.Account.format = 2"));
    let unsigned = vendor.pack_with(&["--unsigned"]);

    // Awake, it would veto the deployment.
    cluster.signal(0, Signal::STOP);
    until(&ahead, "/v1/members", r#""down""#, true).await;
    timing::until("a leader", async || {
        call(&ahead, "PUT", "/v1/app", &[], unsigned.clone())
            .await
            .status
            == 200
    })
    .await;
    cluster.signal(0, Signal::CONT);
    until(&behind, "/v1/app", r#""problem":""#, true).await;

    for id in 0..20 {
        let add = json!({ "class": "Account", "id": id.to_string(), "method": "add" });
        assert_eq!(
            ask(&ahead, "POST", "app/call", add.clone()).await.json()["result"],
            101
        );
        assert_eq!(
            ask(&behind, "POST", "app/call", add).await.json()["result"],
            102
        );
    }
    assert_eq!(
        ask(&behind, "POST", "app/rollback", Value::Null)
            .await
            .status,
        422
    );
}
