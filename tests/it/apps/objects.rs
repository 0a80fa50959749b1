//! Calls, puts, timers, alarms and migrations of objects.

use futures_util::future::join_all;
use ringfort::base::time::WallTime;
use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::apps::{self, SETUP, Vendor, apply, ctx, lose_bucket, reports, set};
use crate::support::cluster::{Cluster, kill};
use crate::support::http::get;
use crate::support::manual::run_manual;
use crate::support::metrics::metric;
use crate::support::objects::{furnish, pack, run, start, until};
use crate::support::{Node, bundle, call, client, eventually};

async fn view(client: &Client, id: &str) -> Value {
    get(client, &format!("/v1/app/object?class=Counter&id={id}"))
        .await
        .json()
}

/// Waits for the alarm about a `Counter` whose timer, put or job keeps failing, or for its end.
async fn until_stuck_alarm(client: &Client, is_raised: bool) {
    let class = json!({ "kind": "class", "object": "Counter" });
    eventually("the alarm about a stuck object", async || {
        let all = get(client, "/v1/alarms").await.json();
        let is_listed = all["alarms"]
            .as_array()?
            .iter()
            .filter(|it| it["alarm"]["code"] == "app_behind")
            .filter_map(|it| it["alarm"]["facts"]["resources"].as_array())
            .any(|resources| resources.contains(&class));
        (is_listed == is_raised).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    set(&node.owner(), "app_unsigned", "true").await;
    let out = run_manual(include_str!("../../../docs/guides/objects.md"), &node).await;
    assert!(out.contains("\n1\n1\nnull\n"), "{out}");
    assert!(out.contains(r#"{"openings":1}"#), "{out}");
    assert!(out.contains("north"), "{out}");
    until(
        &node.owner(),
        "/v1/alarms",
        "of 1 object of class `Door`: A door stays open.",
        true,
    )
    .await;
}

#[tokio::test]
async fn a_failed_method_changes_nothing_and_its_words_reach_no_bundle() {
    const ID: &str = "zebra7private";
    let (_vendor, node, owner) = start("").await;
    assert_eq!(run(&owner, ID, "add", ()).await, 1);
    let row = async || {
        get(&owner, &format!("/v1/kv/counters/{ID}"))
            .await
            .header("etag")
            .unwrap()
            .to_owned()
    };
    let before = row().await;
    let mistakes = [
        ("throws", ID),
        ("loops", "processor time"),
        ("map", "JSON cannot hold"),
        ("nan", "JSON cannot hold"),
        ("large", "128 KiB"),
        ("time", "me.wakeAt must"),
        ("typo", "can be set"),
        ("bucket", "holds no objects"),
        ("key", "1 KiB"),
        ("puts", "64 values"),
    ];
    for (mistake, words) in mistakes {
        let reply = call(
            &owner,
            "POST",
            "/app/uncaught",
            &[],
            json!(["call", "Counter", ID, "wrong", mistake]).to_string(),
        )
        .await;
        assert_eq!(reply.problem(), (500, "app_failed".to_owned()), "{mistake}");
        let failure = view(&owner, ID).await["last_failure"].to_string();
        assert!(failure.contains(words), "{mistake}: {failure}");
    }
    // The Map and the NaN meet the same check.
    reports(&owner, mistakes.len() - 1).await;
    for method in [ID, "wake", "migrate", "initial", "toString"] {
        assert_eq!(
            run(&owner, ID, method, ()).await["code"],
            "not_found",
            "{method}"
        );
    }
    assert_eq!(run(&owner, ID, "read", ()).await, 1);
    assert_eq!(
        (row().await, &get(&owner, "/v1/kv/out").await.json()["keys"]),
        (before, &json!([]))
    );
    for (name, bytes) in bundle::unpacked(&node, json!({})).await.1 {
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.contains(ID), "{name}");
        assert!(!text.contains("[not declared]\""), "{name}");
    }
}

#[tokio::test]
async fn objects_are_created_migrated_and_removed_within_the_callers_rights() {
    let (vendor, node, owner) = start("").await;
    assert_eq!(run(&owner, "a", "read", ()).await, 0);
    assert_eq!(view(&owner, "a").await["status"], 404);
    let limited = call(
        &owner,
        "POST",
        "/v1/tokens",
        &[],
        r#"{"name":"l","scopes":["data"],"only":["counters/a"]}"#,
    )
    .await
    .json();
    let limited = client(&node.url().await, limited["token"].as_str());
    let device = vendor.device(&node.url().await, "m-1");
    for (caller, id, status) in [
        (&limited, "a", 200),
        (&limited, "b", 403),
        (&device, "m-1", 403),
    ] {
        let body = json!({ "class": "Counter", "id": id, "method": "add" }).to_string();
        assert_eq!(
            call(caller, "POST", "/v1/app/call", &[], body).await.status,
            status,
            "{id}"
        );
    }
    for _ in 0..4 {
        run(&device, "b", "emit", 300_000).await;
    }
    assert_eq!(
        run(&device, "b", "emit", 300_000).await["code"],
        "volume_used_up"
    );

    assert_eq!(
        apply(&owner, pack(&vendor, "objects.Counter.format = 3")).await["raises_format"],
        true
    );
    assert_eq!(
        get(&owner, "/v1/app").await.json()["on_trial_until"],
        Value::Null
    );
    assert_eq!(
        [
            run(&owner, "a", "read", ()).await,
            run(&owner, "a", "add", ()).await,
            run(&owner, "c", "add", ()).await
        ],
        [101, 102, 1]
    );
    assert_eq!(
        call(&owner, "POST", "/v1/app/rollback", &[], "")
            .await
            .status,
        422
    );
    apply(&owner, pack(&vendor, "")).await;
    assert_eq!(
        run(&owner, "a", "add", ()).await["code"],
        "object_unreadable"
    );
    run(&owner, "b", "remove", ()).await;
    assert_eq!(get(&owner, "/v1/kv/counters/b").await.status, 404);
}

#[tokio::test]
async fn a_failing_timer_and_an_undelivered_put_raise_an_alarm_and_survive_a_restore() {
    let (vendor, _node, owner) = start("").await;
    call(&owner, "PUT", "/v1/kv/readings/broken", &[], "1").await;
    lose_bucket(&vendor, &owner, "out").await;
    run(&owner, "timer", "arm", -5_000_000).await;
    assert_eq!(run(&owner, "put", "emit", 1).await, Value::Null);
    assert_eq!(
        run(&owner, "put", "emit", 1).await["code"],
        "object_unavailable"
    );
    until_stuck_alarm(&owner, true).await;
    assert!(view(&owner, "timer").await["next_try"].is_string());
    assert!(view(&owner, "put").await["undelivered_puts"] == 1);

    let new = vendor.site("new").await;
    assert_eq!(
        call(
            &new.owner(),
            "POST",
            "/v1/restore",
            &[],
            get(&owner, "/v1/backup").await.body
        )
        .await
        .status,
        200
    );
    for site in [&owner, &new.owner()] {
        call(site, "DELETE", "/v1/kv/readings/broken", &[], "").await;
        apply(site, pack(&vendor, "")).await;
    }
    for key in ["timer/1", "put/1"] {
        until(&new.owner(), "/v1/kv/out", key, true).await;
        assert_eq!(
            get(&new.owner(), &format!("/v1/kv/out/{key}")).await.body,
            [255]
        );
    }
    until_stuck_alarm(&owner, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_from_all_machines_take_turns_and_timers_outlive_their_machine() {
    let (vendor, mut cluster, _) = apps::start_cluster().await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    apply(&clients[0], pack(&vendor, "")).await;
    let add = async |at: usize| {
        ctx(
            &clients[at % 3],
            json!(["call", "Counter", "hot", "add", null, { "once": (at % 20).to_string() }]),
        )
        .await
    };
    let results = join_all((0..40).map(add)).await;
    assert!(results[..20] == results[20..], "{results:?}");
    assert!(
        (1..=20).all(|count| results.contains(&json!(count))),
        "{results:?}"
    );

    let ids: Vec<_> = (0..12).map(|id| id.to_string()).collect();
    for (round, victims) in [(1, 2..3), (2, 0..2)] {
        let armed = join_all(ids.iter().map(|id| run(&clients[0], id, "arm", 1500))).await;
        assert!(armed.iter().all(Value::is_number), "{armed:?}");
        victims.for_each(|node| cluster.signal(node, Signal::KILL));
        if round == 2 {
            cluster.start_again(0);
            eventually("it answers", async || {
                clients[0].get::<Value>("/v1/app").await.ok()
            })
            .await;
            assert_eq!(
                run(&clients[0], "hot", "add", ()).await["code"],
                "object_unavailable"
            );
            // This one has missed the timers.
            cluster.start_again(2);
        }
        for id in &ids {
            until(
                &clients[0],
                "/v1/kv/out",
                &format!("\"{id}/{round}\""),
                true,
            )
            .await;
            assert_eq!(
                eventually("a read", async || run(&clients[0], id, "read", ())
                    .await
                    .as_u64())
                .await,
                round
            );
        }
    }
}

#[tokio::test]
async fn neither_one_device_with_its_timer_nor_many_large_states_cause_a_rollback() {
    let (vendor, node, owner) = start("").await;
    apply(&owner, pack(&vendor, "# a second version")).await;
    let url = node.url().await;
    let [good, bad] = ["m-1", "m-2"].map(|id| vendor.device(&url, id));
    call(&owner, "PUT", "/v1/kv/readings/broken", &[], "1").await;
    run(&good, "m-1", "add", ()).await;
    run(&bad, "m-2", "arm", 0).await;
    join_all((0..12).map(|_| run(&bad, "m-2", "wrong", "throws"))).await;
    let ids: Vec<_> = (0..130).map(|id| id.to_string()).collect();
    for id in &ids {
        assert_eq!(run(&owner, id, "fatten", ()).await, Value::Null);
    }
    let office = node.client("office", &["data"]).await;
    // All hold their state until the same moment, which together is more than a heap.
    let until_ms = WallTime::now().as_millis() + 4000;
    let results = join_all(ids.iter().map(|id| run(&office, id, "linger", until_ms))).await;
    assert!(results.contains(&json!("done")), "{results:?}");
    assert!(
        results.iter().all(|it| it["code"] != "method_failed"),
        "{results:?}"
    );
    until_stuck_alarm(&owner, true).await;
    let app = get(&owner, "/v1/app").await.json();
    assert!(app["rolled_back"].is_null(), "{app}");
    assert!(app["machines"][0]["restarts"] == 0, "{app}");
}

#[tokio::test]
async fn a_foreign_value_a_lost_bucket_or_a_lost_wake_harms_nothing_else() {
    let (vendor, node, owner) = start("").await;
    call(
        &owner,
        "PUT",
        "/v1/kv/counters/foreign",
        &[],
        r#"{"due":5}"#,
    )
    .await;
    run(&owner, "a", "arm", 3_600_000).await;
    vendor.write(
        "app.js",
        format!(
            "{}delete Counter.wake; export const A = Counter;",
            include_str!("js/objects.js")
        ),
    );
    apply(
        &owner,
        vendor.pack_setup(
            "2",
            &format!("{SETUP}objects.Counter.bucket = 'counters'\nobjects.A.bucket = 'a'"),
        ),
    )
    .await;
    lose_bucket(&vendor, &owner, "a").await;
    assert_eq!(run(&owner, "a", "alarm", true).await, Value::Null);
    until(&owner, "/v1/alarms", "A pipe leaks", true).await;
    assert_eq!(
        get(&owner, "/v1/app").await.json()["machines"][0]["timers"]["lag_ms"],
        0
    );
    let script = r#"ringfort app call Counter a keep '"\ud800"'; ringfort app show Counter a; ringfort status || true"#;
    let out = run_manual(&format!("```sh\n{script}\n```"), &node).await;
    assert!(out.contains(r#""value":"\ud800""#), "{out}");
    assert!(out.contains("A pipe leaks"), "{out}");
}

#[tokio::test]
async fn the_plan_names_a_used_bucket_and_the_console_shows_states_and_the_vendors_advice() {
    let vendor = Vendor::new();
    let node = vendor.site("data").await;
    let owner = node.owner();
    call(
        &owner,
        "PUT",
        "/v1/buckets/doors",
        &[],
        r#"{"kind":"strong"}"#,
    )
    .await;
    vendor.write("app.js", "export const Door = { open(me) { me.state.angle = 90; me.alarm('ajar', true); } }; export default { fetch() {} };");
    let setup = "objects.Door.bucket = 'doors'\nalarms.ajar = { text = 'Open.', to_do = 'Run `ringfort kv ls doors`, and close it.' }";
    assert!(
        apply(&owner, vendor.pack_setup("1", setup))
            .await
            .to_string()
            .contains("takes the existing bucket")
    );
    call(
        &owner,
        "POST",
        "/v1/app/call",
        &[],
        r#"{"class":"Door","id":"north","method":"open"}"#,
    )
    .await;
    let page = get(&owner, "/data/doors").await;
    let head = page.text().split("thead>").nth(1).unwrap();
    assert!(head.contains("angle"), "{head}");
    assert!(!head.contains("format"), "{head}");
    until(&owner, "/", "and close it", true).await;
}

#[tokio::test]
async fn a_repeated_change_costs_one_sync_and_a_reading_call_none() {
    let (_vendor, _node, owner) = start("").await;
    let syncs = async || metric(&owner, "ringfort_journal_syncs_total").await;
    assert_eq!(run(&owner, "a", "add", ()).await, 1);
    let prepares = metric(&owner, "ringfort_strong_prepares_total").await;

    let mut costs = Vec::new();
    for count in 2..=22 {
        let before = syncs().await;
        assert_eq!(run(&owner, "a", "add", ()).await, count);
        assert_eq!(run(&owner, "a", "read", ()).await, count);
        costs.push(syncs().await - before);
    }

    // The median, because background work also syncs now and then.
    costs.sort_unstable();
    assert_eq!(costs[costs.len() / 2], 1, "{costs:?}");
    assert_eq!(
        metric(&owner, "ringfort_strong_prepares_total").await,
        prepares
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_method_that_throws_or_loops_only_on_a_stale_replica_has_not_failed() {
    let cluster = Cluster::start(3).await;
    let [current, stale] = [0, 2].map(|node| cluster.owner(node));
    furnish(&current).await;
    let serves =
        async |status| (get(&stale, "/v1/kv/counters/a").await.status == status).then_some(());

    cluster.cut("requests@3 bulk@3");
    eventually("the cut", async || serves(503).await).await;
    let ids: Vec<_> = (0..40).map(|id| id.to_string()).collect();
    for id in &ids {
        eventually("a call", async || {
            run(&current, id, "add", ()).await.as_u64()
        })
        .await;
    }

    // Repairs use the bulk lane, so the third replica stays behind.
    cluster.cut("bulk@3");
    eventually("the reconnection", async || serves(200).await).await;
    for (method, ids) in ["spend", "divide"].into_iter().zip(ids.chunks(20)) {
        for id in ids {
            assert!(run(&stale, id, method, ()).await.is_u64(), "{method}");
        }
    }
    let status = get(&stale, "/v1/app").await.json();
    let machines = status["machines"].as_array().unwrap();
    assert!(!machines.is_empty(), "{status}");
    assert!(
        machines
            .iter()
            .all(|machine| machine["causes"] == json!([])),
        "{status}"
    );
}

#[tokio::test]
async fn a_method_that_throws_on_the_current_row_runs_once() {
    let (_vendor, _node, owner) = start("").await;
    run(&owner, "a", "add", ()).await;
    let failed = call(
        &owner,
        "POST",
        "/v1/app/call",
        &[],
        r#"{"class":"Counter","id":"a","method":"complain"}"#,
    )
    .await;
    assert_eq!(failed.status, 500);

    let logs = get(&owner, "/v1/app/logs").await;
    assert_eq!(logs.text().matches("a complaint").count(), 1, "{logs:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_timed_out_takes_no_effect_after_a_later_call() {
    let mut cluster = Cluster::start(3).await;
    let [majority, minority] = [0, 2].map(|node| cluster.owner(node));
    furnish(&majority).await;
    let ids: Vec<_> = (0..20).map(|id| id.to_string()).collect();
    let call_all = async |client: &Client, method: &str| {
        join_all(ids.iter().map(|id| {
            eventually(method, async move || {
                run(client, id, method, ()).await.as_u64()
            })
        }))
        .await
    };
    call_all(&minority, "add").await;

    // A repeated change has no first round, so the frozen owners keep no trace of it.
    cluster.signal(0, Signal::STOP);
    cluster.signal(1, Signal::STOP);
    join_all(ids.iter().map(|id| run(&minority, id, "add", ()))).await;
    for node in 0..3 {
        kill(&cluster, node).await;
    }

    cluster.start_again(0);
    cluster.start_again(1);
    cluster.ready(0).await;
    cluster.ready(1).await;
    until(
        &cluster.owner(0),
        "/v1/app/object?class=Counter&id=0",
        "\"count\"",
        true,
    )
    .await;
    let counts = call_all(&cluster.owner(0), "read").await;

    cluster.start_again(2);
    cluster.ready(2).await;
    kill(&cluster, 1).await;
    assert_eq!(call_all(&cluster.owner(0), "read").await, counts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_that_froze_during_a_call_does_not_repeat_it_after_a_later_call() {
    freeze_an_owner_during_calls("add").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_that_froze_during_a_call_does_not_commit_it_after_a_call_that_changed_nothing() {
    freeze_an_owner_during_calls("read").await;
}

async fn freeze_an_owner_during_calls(later_method: &str) {
    let cluster = Cluster::start(3).await;
    let caller = &cluster.owner(0);
    furnish(caller).await;
    let ids: Vec<_> = (0..20).map(|id| id.to_string()).collect();
    let call_all = async |client: &Client, method: &str| {
        join_all(ids.iter().map(|id| {
            eventually(method, async move || {
                run(client, id, method, ()).await.as_u64()
            })
        }))
        .await
    };
    call_all(caller, "add").await;

    let freeze = async {
        until(caller, "/v1/app/logs", "adding slowly", true).await;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        cluster.signal(2, Signal::STOP);
    };
    tokio::join!(
        join_all(ids.iter().map(|id| run(caller, id, "addSlowly", ()))),
        freeze
    );
    let counts = call_all(caller, later_method).await;

    // The thawed node queues these reads behind its frozen calls, including any second run of the
    // method. The caller could still send them to another owner.
    cluster.signal(2, Signal::CONT);
    call_all(&cluster.owner(2), "read").await;
    assert_eq!(call_all(caller, "read").await, counts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_puts_of_a_frozen_machine_replace_no_later_value() {
    let (vendor, cluster, _) = apps::start_cluster().await;
    vendor.write(
        "app.js",
        "export const Door = { move: (me, number) => me.put('latest', me.id, (me.state.number = number)) };",
    );
    let owner = cluster.client(0);
    apply(
        &owner,
        vendor.pack_setup(
            "doors",
            "objects.Door.bucket = 'doors'\nbuckets.latest = {}",
        ),
    )
    .await;
    let has_moved = async |door: usize, number: u32| {
        let body = json!({ "class": "Door", "id": door.to_string(), "method": "move", "argument": number });
        (call(&owner, "POST", "/v1/app/call", &[], body.to_string())
            .await
            .status
            == 200)
            .then_some(())
    };

    let is_frozen = std::cell::Cell::new(false);
    let work = (0..24).map(async |door| {
        while !is_frozen.get() {
            has_moved(door, 1).await;
        }
        eventually("the last call", async || has_moved(door, 2).await).await;
    });
    tokio::join!(join_all(work), async {
        until(&owner, "/v1/kv/latest", "\"23\"", true).await;
        cluster.signal(2, Signal::STOP);
        is_frozen.set(true);
    });
    cluster.signal(2, Signal::CONT);
    cluster.ready(2).await;

    for door in 0..24 {
        until(
            &cluster.client(2),
            &format!("/v1/kv/doors/{door}"),
            "\"out\"",
            false,
        )
        .await;
        let path = format!("/v1/kv/latest/{door}?r=3");
        let read = eventually("all replicas", async || {
            Some(get(&owner, &path).await).filter(|it| it.status == 200)
        });
        assert_eq!(read.await.json(), 2, "door {door}");
    }
}
