//! A sink confirms only what it understood, and no value, event, bucket or slow receiver stops it.

use std::time::{Duration, Instant};

use ringfort::base::codec;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::api::{ask, get, three_vote};
use crate::support::cluster::Cluster;
use crate::support::console::Browser;
use crate::support::maps::{self, patch};
use crate::support::receiver::{Receiver, table};
use crate::support::sinks::{
    Shop, create, id, next, park_one, post, put, put_many, settled, totals, until,
};
use crate::support::timing::poll_fast;
use crate::support::{call, eventually};

fn says(sink: &Value, text: &str) -> bool {
    sink["last_error"]
        .as_str()
        .is_some_and(|error| error.contains(text))
}

#[tokio::test]
async fn json_that_a_parser_refuses_arrives_as_bytes() {
    let shop = Shop::start().await;
    shop.push(Value::Null).await;
    let values = [
        "[".repeat(20_000) + &"]".repeat(20_000),
        "9".repeat(5000),
        "1e999".into(),
        r#""\ud800""#.into(),
    ];
    for (key, value) in values.iter().enumerate() {
        let json = [("content-type", "application/json")];
        assert_eq!(
            call(
                &shop.client,
                "PUT",
                &format!("/v1/kv/orders/{key}"),
                &json,
                value.clone()
            )
            .await
            .status,
            200
        );
    }
    for event in shop.receiver.has(values.len()).await {
        let value = &values[event["subject"].as_str().unwrap().parse::<usize>().unwrap()];
        assert_eq!(event["data_base64"], codec::base64(value.as_bytes()));
    }
    assert_eq!(
        get(&shop.client, "kv/orders?values=true").await["keys"]
            .as_array()
            .unwrap()
            .len(),
        values.len()
    );
}

#[tokio::test]
async fn an_unreadable_answer_confirms_nothing_and_any_reason_parks() {
    let shop = Shop::start().await;
    shop.push(Value::Null).await;
    shop.receiver.answer_by(|events| {
        (
            200,
            format!("{{'refused': [{{'id': '{}'}}]}}", id(&events[0])).into(),
        )
    });
    put_many(&shop.client, 0..5).await;
    until(&shop.client, "erp", "the error", |sink| {
        says(sink, "confirms nothing")
    })
    .await;
    assert_eq!(totals(&shop.client, "erp").await[1], 0);
    let refuse = |event: &Value| json!({ "id": id(event), "why": { "code": "x".repeat(100_000) } });
    shop.receiver.answer_by(move |events| {
        (
            200,
            json!({ "refused": events.iter().map(refuse).collect::<Vec<_>>() }),
        )
    });
    let is_closed = async || (totals(&shop.client, "erp").await[..4] == [5, 0, 0, 5]).then_some(());
    eventually("five parked events", is_closed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_that_breaks_the_receiver_holds_up_no_other_and_an_operator_parks_it() {
    let shop = Shop::start().await;
    shop.push(Value::Null).await;
    let breaks = |events: &[Value]| events.iter().any(|event| event["data"] == "<b>poison</b>");
    shop.receiver
        .answer_by(move |events| (if breaks(events) { 500 } else { 200 }, Value::Null));
    post(&shop.client, "erp/pause", Value::Null).await;
    for key in ["first", "second"] {
        put(&shop.client, key, json!("<b>poison</b>")).await;
    }
    put_many(&shop.client, 0..5).await;
    post(&shop.client, "erp/resume", Value::Null).await;
    shop.receiver.has(5).await;
    until(&shop.client, "erp", "two waiting events", |sink| {
        sink["waiting"] == 2 && says(sink, "(event ")
    })
    .await;

    let waiting = get(&shop.client, "sinks/erp/waiting").await["waiting"].take();
    let [first, second] = [0, 1].map(|at| id(&waiting[at]).to_owned());
    assert!(shop.run("sink waiting erp", 0).out.contains(&second));
    let operator = Browser::signed_in(&shop.node, "operator", &["operate", "data"]).await;
    let page = operator.page("/sinks/erp").await;
    assert!(page.contains(&second), "{page}");
    assert!(page.contains("poison"), "{page}");
    assert!(!page.contains("<b>poison"), "{page}");
    assert_eq!(
        operator
            .post("/sinks/erp/park", &[("id", &first)])
            .await
            .status,
        303
    );
    shop.run(&format!("sink park erp {second}"), 0);
    let is_closed = async || (totals(&shop.client, "erp").await[..4] == [7, 5, 0, 2]).then_some(());
    eventually("two parked events", is_closed).await;
    assert!(
        get(&shop.client, "audit")
            .await
            .to_string()
            .contains("parks waiting events")
    );

    let delivered = shop.receiver.events()[0].clone();
    let invented = format!("{}9", id(&delivered));
    assert_eq!(
        post(
            &shop.client,
            "erp/park",
            json!({ "ids": [id(&delivered), invented] })
        )
        .await["events"],
        0
    );
    shop.receiver.answer_with(200);
    shop.run("sink retry erp --all", 0);
    shop.receiver.has(7).await;
}

#[tokio::test]
async fn an_event_is_not_sent_just_after_an_operator_has_parked_it() {
    let shop = Shop::start().await;
    put_many(&shop.client, 0..2).await;
    create(&shop.client, "queue", "pull", Value::Null).await;
    // From now on the sender has the progress of both events in memory.
    let first = next(&shop.client, "queue", "&limit=1").await;
    post(
        &shop.client,
        "queue/done",
        json!({ "batch": first["batch"] }),
    )
    .await;
    let waiting = get(&shop.client, "sinks/queue/waiting").await;
    assert_eq!(
        post(
            &shop.client,
            "queue/park",
            json!({ "ids": [id(&waiting["waiting"][0])] })
        )
        .await["events"],
        1
    );
    assert_eq!(
        post(&shop.client, "queue/next?wait=0s", Value::Null).await["events"],
        json!([])
    );
}

#[tokio::test]
async fn a_resent_event_that_is_rejected_is_parked() {
    let shop = Shop::start().await;
    put(&shop.client, "k", json!(1)).await;
    shop.push(Value::Null).await;
    let events = shop.receiver.has(1).await;
    eventually("the balance", async || {
        (totals(&shop.client, "erp").await[1] == 1).then_some(())
    })
    .await;
    shop.receiver.forget(|_| true);
    shop.receiver.answer_with(400);
    assert_eq!(
        post(
            &shop.client,
            "erp/resend",
            json!({ "ids": [id(&events[0])] })
        )
        .await["events"],
        1
    );
    until(&shop.client, "erp", "a parked event", |sink| {
        sink["parked"] == 1
    })
    .await;
    shop.receiver.answer_with(200);
    let retried = async || {
        post(&shop.client, "erp/parked/retry", json!({ "all": true })).await["events"] == 1
    };
    eventually("the retry", async || retried().await.then_some(())).await;
    shop.receiver.has(1).await;
    assert_eq!(settled(&shop.client, "erp").await["parked"], 0);
}

#[tokio::test]
async fn a_consumer_that_refuses_an_event_of_another_batch_confirms_nothing() {
    let shop = Shop::start().await;
    put_many(&shop.client, 0..2).await;
    create(&shop.client, "queue", "pull", Value::Null).await;
    let first = next(&shop.client, "queue", "&limit=1").await;
    let second = next(&shop.client, "queue", "&limit=1").await;
    let done = json!({ "batch": second["batch"], "refused": [{ "id": id(&first["events"][0]) }] });
    assert_eq!(
        ask(&shop.client, "POST", "sinks/queue/done", done)
            .await
            .status,
        422
    );
    assert_eq!(totals(&shop.client, "queue").await[..4], [2, 0, 2, 0]);
}

#[tokio::test]
async fn a_retried_event_waits_also_in_the_balance() {
    let shop = Shop::start().await;
    put(&shop.client, "k", json!(1)).await;
    create(&shop.client, "queue", "pull", Value::Null).await;
    let parked = park_one(&shop.client, "queue").await;
    assert_eq!(
        post(
            &shop.client,
            "queue/parked/retry",
            json!({ "ids": [parked] })
        )
        .await["events"],
        1
    );
    assert_eq!(totals(&shop.client, "queue").await[..4], [1, 0, 1, 0]);
}

#[tokio::test]
async fn batches_shrink_for_a_receiver_that_times_out() {
    let shop = Shop::start().await;
    put_many(&shop.client, 0..200).await;
    // As a proxy in front of a slow receiver answers.
    shop.receiver
        .answer_by(|events| (if events.len() > 60 { 504 } else { 200 }, Value::Null));
    shop.push(Value::Null).await;
    shop.receiver.has(200).await;
    assert_eq!(settled(&shop.client, "erp").await["parked"], 0);
}

#[tokio::test]
async fn a_sender_heeds_retry_after() {
    let shop = Shop::start().await;
    shop.push(Value::Null).await;
    shop.receiver.ask_for_pauses_of(4);
    shop.receiver.answer_with(429);
    let began = Instant::now();
    put(&shop.client, "k", json!(1)).await;
    until(&shop.client, "erp", "the pause", |sink| {
        says(sink, "a pause of 4 s")
    })
    .await;
    shop.receiver.answer_with(200);
    shop.receiver.has(1).await;
    assert!(
        began.elapsed() >= Duration::from_secs(4),
        "{:?}",
        began.elapsed()
    );
}

/// A record of a map with w = 1 is read from all its owners, so it cannot be read while one is
/// down.
#[tokio::test]
async fn an_unreadable_map_does_not_starve_the_other_buckets() {
    let mut cluster = Cluster::start(3).await;
    let receiver = Receiver::start().await;
    let client = cluster.client(0);
    three_vote(&client).await;
    cluster.bucket("orders", json!({})).await;
    cluster
        .bucket("a-weak", json!({ "kind": "map", "r": 1, "w": 1 }))
        .await;
    // With single events a batch is full after one entry.
    create(
        &client,
        "erp",
        &receiver.url,
        json!({ "buckets": ["a-weak", "orders"], "single": true }),
    )
    .await;
    cluster.signal(2, Signal::KILL);
    let is_down = async || get(&client, "members").await["members"][2]["state"] != "up";
    eventually("the loss", async || is_down().await.then_some(())).await;
    for key in 0..20 {
        patch(
            &client,
            &format!("a-weak/record{key}"),
            json!({ "n": { "add": 1 } }),
        )
        .await;
    }
    put_many(&client, 0..20).await;
    assert!(
        table(&receiver.has(20).await)
            .keys()
            .all(|key| key.starts_with('k'))
    );
    cluster.start_again(2);
    receiver.has(40).await;
    assert_eq!(
        ask(&client, "GET", "sinks/erp", Value::Null).await.json()["parked"],
        0
    );
}

#[tokio::test]
async fn a_delete_that_a_full_log_refuses_keeps_the_strong_fields() {
    let shop = Shop::start_with(&[("RINGFORT_LOG_BYTES_MAX", "1MiB")]).await;
    maps::furnish(&shop.client).await;
    create(
        &shop.client,
        "queue",
        "pull",
        json!({ "buckets": ["orders", "visitors"] }),
    )
    .await;
    let before = get(&shop.client, "kv/visitors/ann").await;
    // The key of an entry fills the log in steps that leave no room for a small one.
    let mut written = 0;
    let is_full = async || {
        written += 1;
        (ask(
            &shop.client,
            "PUT",
            &format!("kv/visitors/{written:01000}"),
            json!({}),
        )
        .await
        .status
            == 507)
            .then_some(())
    };
    poll_fast("a full log", is_full).await;
    assert_eq!(
        ask(&shop.client, "DELETE", "kv/visitors/ann", Value::Null)
            .await
            .status,
        507
    );
    assert_eq!(get(&shop.client, "kv/visitors/ann").await, before);
}
