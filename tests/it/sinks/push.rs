//! Sinks with a URL: events, signatures, parking, the balance, a dead receiver, a full log and
//! backups.

use std::collections::BTreeMap;

use ring::hmac;
use ringfort::base::codec;
use ringfort::base::time::WallTime;
use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::api::{ask, get, three_vote};
use crate::support::cluster::Cluster;
use crate::support::receiver::{Receiver, table};
use crate::support::sinks::{Shop, create, id, post, put, put_many, settled, sum, totals, until};
use crate::support::timing::poll_fast;
use crate::support::{Node, call, eventually};

fn assert_signed(receiver: &Receiver, secret: &str, content_type: &str) {
    let key = hmac::Key::new(
        hmac::HMAC_SHA256,
        &codec::from_base64(secret.strip_prefix("whsec_").unwrap()).unwrap(),
    );
    assert!(!receiver.requests().is_empty());
    for (headers, body) in receiver.requests() {
        let header = |name: &str| headers[name].to_str().unwrap();
        let signed = [
            format!("{}.{}.", header("webhook-id"), header("webhook-timestamp")).as_bytes(),
            &body,
        ]
        .concat();
        assert_eq!(
            header("webhook-signature"),
            format!("v1,{}", codec::base64(hmac::sign(&key, &signed).as_ref()))
        );
        assert!(
            header("webhook-timestamp")
                .parse::<u64>()
                .unwrap()
                .abs_diff(WallTime::now().as_millis() / 1000)
                < 300
        );
        assert_eq!(header("content-type").split(';').next(), Some(content_type));
    }
}

/// Writes in every way, each through the next of these clients.
async fn every_kind_of_write_arrives(clients: &[Client], receiver: &Receiver) {
    let at = |n: usize| &clients[n % clients.len()];
    put_many(at(0), 0..20).await;
    let made = create(at(1), "erp", &receiver.url, Value::Null).await;
    assert!(
        receiver
            .has(20)
            .await
            .iter()
            .all(|event| event["copy"] == true)
    );
    for round in 0..6 {
        put(at(round), "often", json!({ "round": round })).await;
    }
    assert_eq!(
        ask(at(2), "DELETE", "kv/orders/k0", Value::Null)
            .await
            .status,
        200
    );
    put_many(at(1), 10..30).await;
    let deletion = json!({ "ops": [{ "op": "delete", "bucket": "orders", "key": "k1" }] });
    assert_eq!(
        ask(at(2), "POST", "batch", deletion).await.json()["results"][0]["status"],
        200
    );
    let rows: String = (0..50).map(|n| format!("i{n},row\n")).collect();
    let imported = call(
        at(0),
        "POST",
        "/v1/buckets/orders/import?format=csv&key=id",
        &[],
        format!("id,name\n{rows}"),
    )
    .await;
    assert_eq!(imported.status, 200, "{imported:?}");
    let events = receiver.has(98).await;
    let mut expected: BTreeMap<String, Value> =
        (2..30).map(|n| (format!("k{n}"), json!(n))).collect();
    expected.extend((0..50).map(|n| {
        (
            format!("i{n}"),
            json!({ "id": format!("i{n}"), "name": "row" }),
        )
    }));
    expected.insert("often".to_owned(), json!({ "round": 5 }));
    assert_eq!(table(&events), expected);
    assert_eq!(
        events
            .iter()
            .filter(|event| event["subject"] == "often")
            .count(),
        6,
        "the values in between too"
    );
    for event in &events {
        assert!(event["specversion"] == "1.0", "{event}");
        assert!(
            event["source"].as_str().unwrap().ends_with("/orders"),
            "{event}"
        );
    }
    settled(at(2), "erp").await;
    let events = receiver.events();
    let count = events.len() as u64;
    for client in clients {
        eventually("a closed balance", async || {
            (totals(client, "erp").await == [count, count, 0, 0, 0, sum(&events)]).then_some(())
        })
        .await;
    }
    assert_signed(
        receiver,
        made["secret"].as_str().unwrap(),
        "application/cloudevents-batch+json",
    );
}

#[tokio::test]
async fn a_lone_node_delivers_every_kind_of_write() {
    let shop = Shop::start().await;
    every_kind_of_write_arrives(std::slice::from_ref(&shop.client), &shop.receiver).await;
    assert_eq!(shop.receiver.events().len(), 98);
}

#[tokio::test]
async fn three_nodes_deliver_every_write_and_give_the_space_back_while_one_is_down() {
    let cluster = Cluster::start(3).await;
    let receiver = Receiver::start().await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    three_vote(&clients[0]).await;
    cluster.bucket("orders", json!({ "kind": "lww" })).await;
    every_kind_of_write_arrives(&clients, &receiver).await;
    let definition = json!({ "buckets": ["orders"], "to": receiver.url, "keep": "0s" });
    let changed = ask(&clients[0], "PUT", "sinks/erp", definition).await;
    assert_eq!((changed.status, changed.json().get("secret")), (200, None));
    post(&clients[0], "erp/pause", Value::Null).await;
    until(&clients[2], "erp", "the pause", |sink| {
        sink["paused"] == true
    })
    .await;
    let big = |n| json!(format!("{n} {}", "x".repeat(10_000)));
    for n in 0..60 {
        if n == 30 {
            cluster.signal(2, Signal::KILL);
        }
        put(
            &clients[if n < 30 { 2 } else { 0 }],
            &format!("big{n}"),
            big(n),
        )
        .await;
    }
    until(&clients[0], "erp", "a grown log", |sink| {
        sink["log_bytes"].as_u64() > Some(500_000)
    })
    .await;
    post(&clients[0], "erp/resume", Value::Null).await;
    let is_freed =
        |sink: &Value| sink["waiting"] == 0 && sink["log_bytes"].as_u64().unwrap() < 100_000;
    until(&clients[0], "erp", "the space", is_freed).await;
    let table = table(&receiver.events());
    assert!((0..60).all(|n| table.get(&format!("big{n}")) == Some(&big(n))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn single_events_carry_any_key_and_value_under_a_given_secret() {
    let shop = Shop::start().await;
    let secret = format!("whsec_{}", codec::base64(&[7; 24]));
    std::fs::write(shop.dir.path().join("erp.key"), format!("{secret}\r\n")).unwrap();
    let made = shop.run(
        &format!(
            "sink create erp --bucket orders --to {} --single --secret-file erp.key",
            shop.receiver.url
        ),
        0,
    );
    assert!(!made.out.contains(&secret), "{made:?}");
    settled(&shop.client, "erp").await;
    let large = vec![0xfe; 1 << 20];
    let values: [(&str, &str, &[u8]); 6] = [
        ("%FF%00", "application/octet-stream", &[0, 159, 146, 150]),
        ("K%C3%B6ln?ttl=1h", "text/plain", b"two\nlines"),
        ("pretty", "application/json", b"{\n  \"a\": 1\n}"),
        ("broken", "application/json", b"{"),
        ("empty", "text/plain", b""),
        ("large", "image/png", &large),
    ];
    for (key, content_type, body) in values {
        let stored = call(
            &shop.client,
            "PUT",
            &format!("/v1/kv/orders/{key}"),
            &[("content-type", content_type)],
            body.to_vec(),
        )
        .await;
        assert_eq!(stored.status, 200, "{stored:?}");
    }
    let events = shop.receiver.has(6).await;
    let of = |subject: &str| {
        events
            .iter()
            .find(|event| event["subject"] == subject)
            .unwrap()
    };
    let bytes = |event: &Value| match event["data_base64"].as_str() {
        Some(text) => codec::from_base64(text).unwrap(),
        None => event["data"].as_str().unwrap().as_bytes().to_vec(),
    };
    assert_eq!(
        (&of("%FF%00")["keybase64"], bytes(of("%FF%00"))),
        (&json!("/wA="), values[0].2.to_vec())
    );
    assert!(of("Köln")["data"] == "two\nlines", "{}", of("Köln"));
    assert!(of("Köln")["expirytime"].is_string(), "{}", of("Köln"));
    assert_eq!(of("pretty")["data"], json!({ "a": 1 }));
    assert!(bytes(of("broken")) == b"{");
    assert!(bytes(of("empty")).is_empty());
    assert!(bytes(of("large")) == large);
    assert_eq!(of("large")["datacontenttype"], "image/png");
    assert!(
        shop.receiver
            .requests()
            .iter()
            .all(|(_, body)| body.starts_with(b"{"))
    );
    assert_signed(&shop.receiver, &secret, "application/cloudevents+json");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_rejected_event_is_parked_and_blocks_no_other() {
    let shop = Shop::start().await;
    shop.receiver.answer_by(|events| {
        let refused = events
            .iter()
            .filter(|it| it["subject"] == "k9")
            .map(|it| json!({ "id": it["id"], "why": "no such item" }));
        let status = if events.iter().any(|it| it["subject"] == "k7") {
            422
        } else {
            200
        };
        (status, json!({ "refused": refused.collect::<Vec<_>>() }))
    });
    put_many(&shop.client, 0..40).await;
    shop.push(Value::Null).await;
    until(&shop.client, "erp", "two parked", |sink| {
        sink["parked"] == 2 && sink["waiting"] == 0
    })
    .await;
    assert_eq!(
        totals(&shop.client, "erp").await,
        [40, 38, 0, 2, 0, sum(&shop.receiver.events())]
    );
    eventually("the alarm", async || shop.alarm("sink_parked").await).await;
    let first = get(&shop.client, "sinks/erp/parked?limit=1").await;
    let second = get(
        &shop.client,
        &format!("sinks/erp/parked?after={}", first["next"].as_str().unwrap()),
    )
    .await;
    let parked = [&first["parked"][0], &second["parked"][0]];
    let [seven, nine] = ["k7", "k9"].map(|key| *parked.iter().find(|it| it["key"] == key).unwrap());
    assert!(seven["event"]["data"] == 7, "{seven}");
    assert!(seven["why"].as_str().unwrap().contains("422"), "{seven}");
    assert!(shop.run("sink parked erp", 0).out.contains("no such item"));
    shop.run("sink rm erp", 65);
    shop.receiver.answer_with(204);
    assert_eq!(
        shop.run(&format!("sink drop erp {}", id(seven)), 0).out,
        "1 event dropped\n"
    );
    assert!(
        shop.run(&format!("sink retry erp {}", id(seven)), 3)
            .err
            .contains("no parked event")
    );
    assert_eq!(
        shop.run("sink retry erp --all", 0).out,
        "1 event to send again\n"
    );
    assert!(
        shop.receiver
            .has(39)
            .await
            .iter()
            .any(|event| event["id"] == nine["id"])
    );
    settled(&shop.client, "erp").await;
    assert_eq!(
        totals(&shop.client, "erp").await,
        [40, 39, 0, 0, 1, sum(&shop.receiver.events())]
    );
    eventually("the alarm's end", async || {
        shop.alarm("sink_parked").await.is_none().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_balance_names_a_missing_id_and_resend_and_copy_mend_the_receiver() {
    let shop = Shop::start().await;
    shop.push(Value::Null).await;
    put_many(&shop.client, 0..30).await;
    let events = shop.receiver.has(30).await;
    settled(&shop.client, "erp").await;
    let lost = id(&events[11]);
    let hour = &id(&events[11])[..13];
    let mut listed = Vec::new();
    let mut after = Some(String::new());
    while let Some(query) = after {
        let page = get(
            &shop.client,
            &format!("sinks/erp/ids?hour={hour}&limit=7{query}"),
        )
        .await;
        listed.extend(
            page["ids"]
                .as_array()
                .unwrap()
                .iter()
                .map(|id| id.as_str().unwrap().to_owned()),
        );
        after = page["next"].as_str().map(|next| format!("&after={next}"));
    }
    listed.sort();
    assert_eq!(
        listed,
        events
            .iter()
            .map(id)
            .filter(|id| id.starts_with(hour))
            .collect::<Vec<_>>()
    );
    let save = |more: &str| {
        let lines: String = shop
            .receiver
            .events()
            .iter()
            .map(|event| format!("{}\r\n", id(event)))
            .collect();
        let wide: Vec<u8> = format!("\u{feff}{lines}{more}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        std::fs::write(shop.dir.path().join("have"), wide).unwrap();
    };
    shop.receiver.forget(|id| id == lost);
    // With a foreign id the counts agree, and only the sum tells.
    save(&format!("{hour}.foreign"));
    let missing = shop.run("sink balance erp --have have", 3).out;
    assert_eq!(missing, format!("{lost}\n"));
    std::fs::write(shop.dir.path().join("missing"), missing).unwrap();
    shop.run("sink resend erp --ids missing", 0);
    assert_eq!(shop.receiver.has(30).await, events);
    settled(&shop.client, "erp").await;
    save("");
    assert_eq!(shop.run("sink balance erp --have have", 0).out, "");
    shop.receiver.forget(|_| true);
    shop.run("sink resend erp --from 2020-01-01", 0);
    assert_eq!(shop.receiver.has(30).await, events);
    shop.run(
        &format!(
            "sink create erp --bucket orders --to {} --keep 0s",
            shop.receiver.url
        ),
        0,
    );
    until(&shop.client, "erp", "an empty log", |sink| {
        sink["log_bytes"] == 0
    })
    .await;
    let expired = shop.run("sink resend erp --from 2020-01-01", 3).err;
    assert!(expired.contains(" 30 events"), "{expired}");
    assert!(expired.contains("ringfort sink copy"), "{expired}");
    shop.receiver.forget(|_| true);
    shop.run("sink copy erp", 0);
    assert_eq!(table(&shop.receiver.has(30).await), table(&events));
}

#[tokio::test]
async fn a_dead_receiver_raises_an_alarm_and_a_full_log_refuses_writes_until_it_is_back() {
    let shop = Shop::start_with(&[("RINGFORT_LOG_BYTES_MAX", "1MiB")]).await;
    shop.receiver.answer_with(401);
    shop.push(json!({ "behind": "1s" })).await;
    let write = async |path: String| {
        call(
            &shop.client,
            "PUT",
            &format!("/v1/{path}"),
            &[],
            "x".repeat(50_000),
        )
        .await
    };
    assert_eq!(write("kv/orders/0".to_owned()).await.status, 200);
    let alarm = eventually("the alarm", async || shop.alarm("sink_behind").await).await;
    assert!(alarm.contains("the log is full in 0 days"), "{alarm}");
    let sink = until(&shop.client, "erp", "a failure", |sink| {
        sink["state"] == "failing"
    })
    .await;
    assert!(
        sink["last_error"].as_str().unwrap().contains("401"),
        "{sink}"
    );
    assert!(sink["oldest"].is_string(), "{sink}");
    let mut stored = 1;
    let refused = poll_fast("a full log", async || {
        let reply = write(format!("kv/orders/{stored}")).await;
        stored += usize::from(reply.status == 200);
        (reply.status != 200).then_some(reply)
    })
    .await;
    assert_eq!(refused.problem(), (507, "log_full".to_owned()));
    assert_eq!(
        ask(
            &shop.client,
            "GET",
            &format!("kv/orders/{stored}"),
            Value::Null
        )
        .await
        .status,
        404
    );
    assert_eq!(
        ask(&shop.client, "DELETE", "kv/orders/0", Value::Null)
            .await
            .status,
        507
    );
    assert_eq!(
        ask(&shop.client, "PUT", "buckets/other", json!({}))
            .await
            .status,
        201
    );
    assert_eq!(write("kv/other/0".to_owned()).await.status, 200);
    eventually("the other alarm", async || shop.alarm("log_full").await).await;
    shop.receiver.answer_with(200);
    assert_eq!(shop.receiver.has(stored).await.len(), stored);
    eventually("room", async || {
        (write("kv/orders/again".to_owned()).await.status == 200).then_some(())
    })
    .await;
    for code in ["sink_behind", "log_full"] {
        eventually(code, async || {
            shop.alarm(code).await.is_none().then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_backup_keeps_undelivered_changes_and_no_secret() {
    let shop = Shop::start().await;
    let made = shop.push(Value::Null).await;
    put_many(&shop.client, 0..3).await;
    shop.receiver.has(3).await;
    settled(&shop.client, "erp").await;
    post(&shop.client, "erp/pause", Value::Null).await;
    put(&shop.client, "k1", json!("between")).await;
    put(&shop.client, "k1", json!("last")).await;
    assert_eq!(
        ask(&shop.client, "DELETE", "kv/orders/k2", Value::Null)
            .await
            .status,
        200
    );
    let backup = ask(&shop.client, "GET", "backup", Value::Null).await.body;
    let text = std::io::read_to_string(flate2::read::GzDecoder::new(&backup[..])).unwrap();
    assert!(
        !text.contains(&made["secret"].as_str().unwrap()[6..]),
        "{text}"
    );
    let other = Node::start(&shop.dir.path().join("e")).await;
    let restored = call(
        &other.owner(),
        "POST",
        "/v1/restore?promote=true",
        &[],
        backup,
    )
    .await;
    assert_eq!(restored.status, 200, "{restored:?}");
    let sink = get(&other.owner(), "sinks/erp").await;
    assert_eq!(
        json!([sink["state"], sink["has_secret"], sink["definition"]]),
        json!(["paused", false, made["definition"]])
    );
    assert!(
        ask(
            &other.owner(),
            "PUT",
            "sinks/erp",
            sink["definition"].clone()
        )
        .await
        .json()["secret"]
            .is_string()
    );
    post(&other.owner(), "erp/resume", Value::Null).await;
    settled(&other.owner(), "erp").await;
    let events = shop.receiver.events();
    assert!(
        events.iter().any(|event| event["data"] == "between"),
        "{events:?}"
    );
    assert_eq!(json!(table(&events)), json!({ "k0": 0, "k1": "last" }));
}
