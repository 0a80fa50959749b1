//! Appends: their order, and their retries.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::watch::{change, done, watch};
use crate::support::{call, eventually};
use ringfort::base::time::WallTime;

const TOPIC: &str = "/v1/kv/b?prefix=room-7/";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_rise_although_the_clock_steps_back_and_a_retry_appends_once() {
    let mut cluster = Cluster::start(3).await;
    cluster.bucket("b", json!({ "kind": "lww" })).await;
    let writer = cluster.client(2);
    let mut keys = Vec::new();
    let mut subscriber = watch(&cluster.client(0), "b?prefix=room-7/&values=true").await;
    let mut append = async || {
        keys.push(
            done(&writer, "POST", TOPIC, keys.len()).await["key"]
                .as_str()
                .unwrap()
                .to_owned(),
        )
    };
    append().await;
    assert_eq!(change(&mut subscriber).await["value"], 0);
    let is_set_back = async || {
        writer
            .get::<Value>("/v1/alarms")
            .await
            .ok()
            .filter(|it| it.to_string().contains("clock_skew"))
    };
    cluster.cut("clock=-60@3");
    eventually("the clock is set back", is_set_back).await;
    append().await;
    cluster.signal(2, Signal::KILL);
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.start_again(2);
    eventually("the clock is still set back", is_set_back).await;
    append().await;
    assert!(keys.is_sorted_by(|one, next| one < next), "{keys:?}");

    let uuid = "019b5710-3c00-7000-8000-4fd2a1c3e9b7";
    for name in [uuid, "order-1"] {
        let mut answers = Vec::new();
        for node in 0..3 {
            let reply = call(
                &cluster.client(node),
                "POST",
                TOPIC,
                &[("idempotency-key", name)],
                "once",
            )
            .await;
            answers.push((
                reply.status,
                reply.json()["key"].as_str().map(str::to_owned),
            ));
        }
        answers.dedup();
        let [(201, Some(key))] = &answers[..] else {
            panic!("{answers:?}")
        };
        assert_eq!(key.starts_with(&format!("room-7/{name}")), name == uuid);
        assert_eq!(
            call(
                &writer,
                "POST",
                TOPIC,
                &[("idempotency-key", name)],
                "another"
            )
            .await
            .status,
            409
        );
    }
    assert_eq!(
        call(&writer, "POST", TOPIC, &[("if-none-match", "*")], "")
            .await
            .status,
        400
    );
    assert_eq!(
        call(
            &writer,
            "POST",
            &format!("{TOPIC}{}", "x".repeat(1000)),
            &[],
            ""
        )
        .await
        .status,
        400
    );
    assert_eq!(
        done(&writer, "GET", TOPIC, "").await["keys"]
            .as_array()
            .unwrap()
            .len(),
        5
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_follow_the_time_again_when_a_wrong_clock_is_corrected() {
    let cluster = Cluster::start(1).await;
    cluster.bucket("b", json!({ "kind": "lww" })).await;
    let writer = cluster.client(0);
    let is_ahead = async || {
        let key = done(&writer, "POST", TOPIC, 1).await["key"]
            .as_str()
            .unwrap()
            .replace(['-', '/'], "");
        u64::from_str_radix(&key["room7".len()..][..12], 16).unwrap()
            > WallTime::now().as_millis() + 60_000
    };
    cluster.cut("clock=31536000@1");
    eventually("a key under the wrong clock", async || {
        is_ahead().await.then_some(())
    })
    .await;
    cluster.cut("");
    eventually("a key of the present", async || {
        (!is_ahead().await).then_some(())
    })
    .await;
}
