//! Making and removing a link: its refusals, its rights, its secret, the console and the manual.

use std::process::Command;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::console::Browser;
use crate::support::http::assert_refused;
use crate::support::line::{Line, State};
use crate::support::manual::code_blocks;
use crate::support::metrics::metric;
use crate::support::node::start_nodes;
use crate::support::receiver::Receiver;
use crate::support::site::{arrives, create, invite, link, link_buckets, reaches, write};
use crate::support::{self, Node, bundle, call, eventually, sinks};

#[tokio::test]
async fn an_invite_ends_with_the_token_that_made_it() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    create(&office, "a", "lww").await;

    let maker = nodes[0].client("maker", &["operate", "data"]).await;
    let line = invite(&maker, json!({ "buckets": ["a"] })).await;
    assert_eq!(
        support::cli::run(&nodes[0], &["token", "rm", "maker"]).code,
        0
    );
    assert!(get(&office, "site").await["invite"].is_null());
    let namesake = nodes[0].client("maker", &["operate", "data"]).await;
    assert_refused(&link(&plant, &line, false).await, 502, "expired");

    let line = invite(&namesake, json!({ "buckets": ["a"] })).await;
    assert!(link(&plant, &line, false).await.status < 300);
}

#[tokio::test]
async fn a_link_that_cannot_be_right_is_refused_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant", "third"]).await;
    let [office, plant, third] = nodes.each_ref().map(Node::owner);
    check_invalid_invites(&office).await;
    let operator = nodes[0].client("operator", &["operate"]).await;
    assert_refused(
        &ask(
            &operator,
            "POST",
            "site/invite",
            json!({ "buckets": ["a"] }),
        )
        .await,
        403,
        "data",
    );
    check_unreachable_and_expired_invites(&office, &plant).await;

    let line = invite(&office, json!({ "buckets": ["a"] })).await;
    assert_refused(&link(&office, &line, false).await, 422, "other cluster");
    assert_refused(
        &link(&plant, &line[..line.len() - 5], false).await,
        422,
        "`ringfort site invite`",
    );
    assert_refused(
        &link(&plant, &line.replace("both", "receive"), false).await,
        422,
        "another direction",
    );
    assert_refused(&link(&plant, &line, false).await, 404, "neither site");
    for (site, kind) in [(&office, "lww"), (&plant, "lww"), (&third, "siblings")] {
        create(site, "a", kind).await;
        write(site, "a", "k", json!(1)).await;
    }
    assert_refused(&link(&third, &line, true).await, 409, "siblings");
    assert_refused(&link(&plant, &line, false).await, 409, "--merge");
    for site in [&office, &plant, &third] {
        assert_eq!(get(site, "site").await["link"], Value::Null);
    }
    for _repeated in 0..2 {
        assert_eq!(link(&plant, &line, true).await.status, 201);
    }
    assert_refused(&link(&third, &line, true).await, 502, "used");
    assert_refused(
        &link(
            &third,
            &invite(&office, json!({ "buckets": [] })).await,
            true,
        )
        .await,
        502,
        "two sites",
    );
    assert_refused(
        &link(
            &plant,
            &invite(&third, json!({ "buckets": ["a"] })).await,
            true,
        )
        .await,
        409,
        "ringfort site rm",
    );
    assert_refused(
        &ask(&plant, "DELETE", "buckets/a", Value::Null).await,
        409,
        "site rm",
    );
    assert!(
        get(&office, "audit")
            .await
            .to_string()
            .contains("links site")
    );

    assert_refused(
        &ask(&operator, "DELETE", "site", Value::Null).await,
        403,
        "data",
    );
    assert_eq!(
        ask(&office, "DELETE", "site?accept_loss=true", Value::Null)
            .await
            .status,
        204
    );
    reaches(&plant, "failing").await;
    write(&plant, "a", "waits", json!(1)).await;
    assert_refused(
        &ask(&plant, "DELETE", "site", Value::Null).await,
        409,
        "--accept-loss",
    );
}

async fn check_unreachable_and_expired_invites(office: &Client, plant: &Client) {
    let far = invite(
        office,
        json!({ "buckets": ["a"], "addresses": ["https://office.example:7480"] }),
    )
    .await;
    assert_refused(
        &link(plant, &far, false).await,
        502,
        "config add may_call office.example:7480",
    );
    let brief = invite(office, json!({ "buckets": ["a"], "ttl": "1s" })).await;
    eventually("the end of the invite", async || {
        get(office, "site").await["invite"].is_null().then_some(())
    })
    .await;
    assert_refused(&link(plant, &brief, false).await, 502, "expired");
}

async fn check_invalid_invites(office: &Client) {
    for (document, why) in [
        (json!({ "buckets": [] }), "buckets"),
        (json!({ "buckets": ["~site"] }), "no bucket name"),
        (json!({ "buckets": ["a"], "ttl": "8d" }), "ttl"),
        (
            json!({ "buckets": ["a"], "addresses": ["http://office.example:7480"] }),
            "https://",
        ),
    ] {
        assert_refused(
            &ask(office, "POST", "site/invite", document).await,
            422,
            why,
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_that_both_sites_have_delivers_a_write_under_one_id() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    let (shared, of_plant) = tokio::join!(Receiver::start(), Receiver::start());
    for site in [&office, &plant] {
        let definition = json!({ "kind": "map" });
        assert_eq!(
            ask(site, "PUT", "buckets/cards", definition).await.status,
            201
        );
        create(site, "orders", "lww").await;
        let buckets = json!({ "buckets": ["orders", "cards"] });
        sinks::create(site, "billing", &shared.url, buckets).await;
    }
    sinks::create(&plant, "local", &of_plant.url, json!({})).await;
    link_buckets(&office, &plant, &["orders", "cards"], false).await;
    let settle = async || {
        for site in [&office, &plant] {
            reaches(site, "idle").await;
        }
        for site in [&office, &plant] {
            sinks::settled(site, "billing").await;
        }
    };
    settle().await;

    write(&office, "orders", "a", json!(1)).await;
    write(&plant, "orders", "b", json!(2)).await;
    let patch = json!({ "visits": { "add": 1 } });
    assert_eq!(ask(&office, "PATCH", "kv/cards/c", patch).await.status, 200);
    arrives(&plant, "cards/c", &json!({ "visits": 1 })).await;
    arrives(&office, "orders/b", &json!(2)).await;
    of_plant.has(2).await;
    shared.has(3).await;
    settle().await;
    assert_eq!(shared.events().len(), 3, "{:#?}", shared.events());

    // The other site delivers in place of a paused sink.
    ask(&office, "POST", "sinks/billing/pause", Value::Null).await;
    write(&office, "orders", "d", json!(4)).await;
    shared.has(4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_sink_delivers_a_deletion_from_before_it_was_shared() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    let receiver = Receiver::start().await;
    create(&office, "orders", "lww").await;
    let line = Line::to(&[nodes[0].url().await]).await;
    let request = json!({ "buckets": ["orders"], "addresses": line.urls });
    link(&plant, &invite(&office, request).await, false).await;
    sinks::create(&plant, "billing", &receiver.url, json!({})).await;
    write(&office, "orders", "a", json!(1)).await;
    receiver.has(1).await;

    line.set(State::Cut);
    // The office must not lease the deletion for a call that is still waiting there.
    tokio::time::sleep(std::time::Duration::from_secs(4)).await;
    write(&office, "orders", "a", Value::Null).await;
    sinks::create(&office, "billing", &receiver.url, json!({})).await;
    line.set(State::Up);

    eventually("the deletion", async || {
        let mut events = receiver.events().into_iter();
        events.find(|event| event["type"] == "ringfort.delete")
    })
    .await;
}

#[tokio::test]
async fn one_direction_feeds_the_sinks_of_the_receiver_and_sends_nothing_back() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let [office, plant] = nodes.each_ref().map(Node::owner);
    create(&office, "orders", "lww").await;
    assert_eq!(
        ask(
            &office,
            "PUT",
            "sinks/erp",
            json!({ "buckets": ["orders"], "to": "pull" })
        )
        .await
        .status,
        201
    );
    // The first address takes connections and drops them, as a forwarded port of a dead machine
    // does.
    let url = nodes[0].url().await;
    let dead = Line::to(std::slice::from_ref(&url)).await;
    dead.set(State::Cut);
    let line = invite(
        &office,
        json!({ "buckets": ["orders"], "direction": "receive", "addresses": [dead.urls[0], url] }),
    )
    .await;
    assert_eq!(
        link(&plant, &line, false).await.json()["link"]["direction"],
        "send"
    );
    write(&office, "orders", "local", json!(0)).await;
    write(&plant, "orders", "brief?ttl=1d", json!(1)).await;
    // Small entries whose keys are large by the time they are read do not fit one parcel.
    for value in [json!(1), json!("x".repeat(700_000))] {
        for key in ["a", "b", "c"] {
            write(&plant, "orders", key, value.clone()).await;
        }
    }
    reaches(&plant, "idle").await;
    for (site, how) in [(&office, "only here"), (&plant, "only there")] {
        let compared = ask(site, "POST", "site/compare", Value::Null).await.json();
        assert_eq!(
            compared["buckets"][0]["examples"],
            json!([{ "key": "local", "how": how }]),
            "{compared}"
        );
    }
    let exported = async |site| {
        ask(
            site,
            "GET",
            "buckets/orders/export?prefix=brief",
            Value::Null,
        )
        .await
        .body
    };
    assert_eq!(exported(&office).await, exported(&plant).await);
    assert_eq!(metric(&office, "ringfort_site_keys_sent_total").await, 0);
    let waiting = get(&office, "sinks/erp").await["waiting"].as_u64().unwrap();
    assert!(waiting >= 5, "{waiting}");
    assert_eq!(
        ask(&plant, "POST", "site/copy", Value::Null).await.status,
        200
    );
    reaches(&plant, "idle").await;
    assert_eq!(
        get(&office, "sinks/erp").await["waiting"],
        waiting,
        "a copy of what is there makes no event"
    );
    assert_refused(
        &ask(&office, "POST", "site/copy", Value::Null).await,
        409,
        "only receives",
    );

    let backup = ask(&plant, "GET", "backup", Value::Null).await;
    let [restored] = start_nodes(&dir, ["restored"]).await;
    assert_eq!(
        call(&restored.owner(), "POST", "/v1/restore", &[], backup.body)
            .await
            .status,
        200
    );
    assert_eq!(
        ask(&restored.owner(), "GET", "kv/orders/brief", Value::Null)
            .await
            .status,
        200
    );
    assert_eq!(get(&restored.owner(), "site").await["link"], Value::Null);
    assert_eq!(
        ask(&restored.owner(), "DELETE", "buckets/orders", Value::Null)
            .await
            .status,
        204,
        "it has no log"
    );
    let (_, files) = bundle::unpacked(&nodes[1], json!({})).await;
    let (_, site) = files
        .iter()
        .find(|(name, _)| name.ends_with("site.json"))
        .unwrap();
    assert!(String::from_utf8_lossy(site).contains("\"outgoing\""));
}

#[tokio::test]
async fn the_console_links_compares_and_unlinks() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    create(&nodes[0].owner(), "orders", "lww").await;
    let office = Browser::signed_in(&nodes[0], "operator", &["operate", "data"]).await;
    let plant = Browser::signed_in(&nodes[1], "operator", &["operate", "data"]).await;
    let made = office
        .post(
            "/site/invite",
            &[("buckets", "orders"), ("direction", "send")],
        )
        .await;
    let line = made
        .text()
        .split("<code id=\"secret\">")
        .nth(1)
        .unwrap()
        .split('<')
        .next()
        .unwrap();
    assert_refused(
        &plant.post("/site/link", &[("line", "ringfort")]).await,
        422,
        "whole line",
    );
    assert_eq!(
        plant.post("/site/link", &[("line", line)]).await.status,
        303
    );
    assert!(plant.page("/site").await.contains("only receives"));
    assert!(office.page("/site").await.contains("Outgoing"));
    assert!(
        office
            .post("/site/compare", &[])
            .await
            .text()
            .contains("The sites are equal")
    );
    assert_eq!(office.post("/site/copy", &[]).await.status, 303);
    assert!(
        !Browser::signed_in(&nodes[0], "reader", &["support"])
            .await
            .page("/site")
            .await
            .contains("action=\"/site")
    );
    assert_eq!(plant.post("/site/remove", &[]).await.status, 303);
    // Only a site without a link may choose a direction.
    assert!(plant.page("/site").await.contains("name=\"direction\""));
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(&dir, ["office", "plant"]).await;
    let mut script = String::new();
    for (name, node) in ["office", "plant"].iter().zip(&nodes) {
        let url = node.url().await;
        let token = node.token("manual", &["operate", "data"]).await;
        script += &format!(
            "{name}() {{ RINGFORT_URL={url} RINGFORT_TOKEN={token} {} \"$@\"; }}\n",
            support::BINARY
        );
    }
    script.extend(code_blocks(
        include_str!("../../../docs/guides/sites.md"),
        "sh",
    ));
    let mut shell = Command::new("timeout");
    shell
        .args(["60", "bash", "-euo", "pipefail", "-c", &script])
        .current_dir(dir.path());
    let ran = support::ended(shell);
    assert_eq!(ran.code, 0, "{ran:?}");
    for expected in [
        "ringfort site link --bucket orders --direction both ringfort-site-A",
        "{\"pallets\":5}",
        "equal",
        "orders prices",
    ] {
        assert!(ran.out.contains(expected), "{expected} in {ran:?}");
    }
    assert_eq!(
        ask(&nodes[1].owner(), "GET", "kv/orders/4711", Value::Null)
            .await
            .status,
        200
    );
}
