//! A standby follows its primary, takes over, and hands back.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::Method;
use ringfort::base::time::{self, WallTime};
use ringfort::cli::client::Client;
use ringfort::cli::trust::Trust;
use ringfort::net::client::full_body;
use serde_json::{Value, json};

use crate::support::apps::{Vendor, apply};
use crate::support::backup::{ask, fill, values};
use crate::support::cluster::{Cluster, free_ports, kill};
use crate::support::console::Browser;
use crate::support::files::{self, FILE, MIB};
use crate::support::line::{Line, State};
use crate::support::manual::code_blocks;
use crate::support::metrics::metric;
use crate::support::node::{Node, start_nodes};
use crate::support::queues::{self, until_alarm};
use crate::support::timing::{throttle, until};
use crate::support::{api, bundle, eventually, objects, sinks};

/// The site's view of the pair, or null while its node restarts.
async fn view(site: &Client) -> Value {
    site.get("/v1/standby").await.unwrap_or_default()
}

async fn until_role(site: &Client, role: &str) {
    eventually(role, async || {
        (view(site).await["role"] == role).then_some(())
    })
    .await;
}

/// Waits until the standby has everything that was written so far.
async fn until_followed(standby: &Client) {
    let now = time::rfc3339(WallTime::now().as_millis());
    eventually("the standby to follow", async || {
        let view = view(standby).await;
        (view["role"] == "standby" && view["followed_until"].as_str()? > &*now).then_some(())
    })
    .await;
}

async fn link(primary: &Client, standby: &Client) {
    link_through(&[], primary, standby).await;
}

/// Links a standby that calls the primary at `addresses`.
async fn link_through(addresses: &[String], primary: &Client, standby: &Client) {
    let request = json!({ "addresses": addresses });
    let invite = api::ask(primary, "POST", "standby/invite", request).await;
    assert_eq!(invite.status, 201, "{invite:?}");
    let request = json!({ "invite": invite.json()["line"] });
    let linked = api::ask(standby, "POST", "standby/link", request).await;
    assert_eq!(linked.status, 201, "{linked:?}");
    until_followed(standby).await;
}

async fn change(site: &Client, method: &str, path: &str, body: &str) {
    let reply = ask(site, method, path, body).await;
    assert!(reply.status < 300, "{method} {path}: {reply:?}");
}

/// The status of a request, or `None` if the node is restarting.
async fn status_of(site: &Client, method: Method, path: &str) -> Option<u16> {
    let response = site.send(method, path, &[], full_body("")).await.ok()?;
    Some(response.head.status.as_u16())
}

/// Repeats a command for a site that may still be starting.
async fn until_accepted(site: &Client, path: &str) {
    until(path, async || {
        status_of(site, Method::POST, path).await == Some(200)
    })
    .await;
}

async fn kill_all(cluster: &Cluster, node_count: usize) {
    for node in 0..node_count {
        kill(cluster, node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_smaller_standby_takes_over_everything_from_a_lost_primary() {
    let (primary, mut standby) = tokio::join!(Cluster::start(3), Cluster::start(1));
    let (old, new) = (primary.owner(0), standby.owner(0));
    let vendor = Vendor::new();
    vendor.be_trusted_by(&old).await;
    vendor.be_trusted_by(&new).await;
    apply(&old, objects::pack(&vendor, "")).await;
    fill(&old).await;
    for (name, kind) in [("firmware", "file"), ("q", "queue"), ("orders", "lww")] {
        primary.bucket(name, json!({ "kind": kind })).await;
    }
    sinks::create(&old, "erp", "pull", json!({})).await;
    assert_eq!(objects::run(&old, "a", "add", ()).await, 1);
    link(&old, &new).await;

    let image = files::noise(3 * MIB);
    files::put(&old, FILE, &image).await;
    queues::put(&old, "", "a job").await;
    sinks::put(&old, "undelivered", json!(1)).await;
    let event = sinks::next(&old, "erp", "").await["events"][0].take();
    change(&old, "PUT", "/v1/documents/tariff", "one").await;
    change(&old, "DELETE", "/v1/kv/l/1", "").await;
    assert_eq!(objects::run(&old, "a", "add", ()).await, 2);
    let expected = [values(&old, "l").await, values(&old, "s").await];
    until_followed(&new).await;

    for path in ["/v1/kv/l/2", "/readyz"] {
        let refusal = ask(&new, "GET", path, "").await;
        assert_eq!(refusal.json()["code"], "standby");
    }
    let stranger = crate::support::client(&standby.urls()[0], Some("a token of the other site"));
    assert_eq!(ask(&stranger, "GET", "/v1/kv/l/2", "").await.status, 503);
    assert_eq!(ask(&new, "POST", "/v1/promote", "").await.status, 409);
    let refusal = ask(&new, "GET", "/v1/nodes", "").await;
    assert_eq!(
        refusal.header("ringfort-nodes"),
        Some(&*primary.urls().join(", "))
    );
    assert_eq!(
        api::get(&old, "nodes").await["standby"],
        json!(standby.urls())
    );
    assert_eq!(view(&new).await["obstacles"], json!([]));
    assert_eq!(
        ask(&new, "POST", "/v1/standby/promote", "").await.status,
        409
    );
    kill_all(&primary, 3).await;
    change(&new, "POST", "/v1/standby/promote", "").await;

    assert_eq!([values(&new, "l").await, values(&new, "s").await], expected);
    assert!(files::get(&new, FILE).await.body == image);
    assert_eq!(
        ask(&new, "GET", "/v1/documents/tariff", "").await.text(),
        "one"
    );
    assert!(queues::take(&new, "wait=30s").await.is_object());
    assert_eq!(
        sinks::next(&new, "erp", "").await["events"][0]["id"],
        event["id"]
    );
    until("the app runs", async || {
        ask(&new, "GET", "/app/", "").await.status != 503
    })
    .await;
    assert_eq!(objects::run(&new, "a", "add", ()).await, 3);

    let device = crate::support::client(&standby.urls()[0], Some(primary.token()));
    assert_eq!(ask(&device, "GET", "/v1/kv/l/2", "").await.status, 200);

    for expected_sum in [4, 5] {
        kill(&standby, 0).await;
        standby.start_again(0);
        until_accepted(&new, "/v1/standby/continue").await;
        until("the app runs", async || {
            ask(&new, "GET", "/app/", "").await.status != 503
        })
        .await;
        assert_eq!(objects::run(&new, "a", "add", ()).await, expected_sum);
    }
}

/// Writes new keys to whichever site takes them. Returns the paths of the acknowledged writes.
async fn write_until_done(sites: &[Client], bucket: &str, is_done: &AtomicBool) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for (number, site) in sites.iter().cycle().enumerate() {
        if is_done.load(Ordering::Relaxed) {
            break;
        }

        let path = format!("/v1/kv/{bucket}/{number}");
        if status_of(site, Method::PUT, &path).await == Some(200) {
            acknowledged.push(path);
        }
        throttle().await;
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switches_there_and_back_lose_no_acknowledged_write() {
    let (first, second) = tokio::join!(Cluster::start(3), Cluster::start(1));
    first.bucket("plain", json!({ "kind": "lww" })).await;
    first.bucket("strong", json!({ "kind": "strong" })).await;
    let sites = [first.owner(0), second.owner(0)];
    link(&sites[0], &sites[1]).await;

    let is_done = AtomicBool::new(false);
    let switch_twice = async {
        for (old, new) in [(0, 1), (1, 0)] {
            change(&sites[new], "POST", "/v1/standby/switch", "").await;
            until_followed(&sites[old]).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let (plain_paths, strong_paths, ()) = tokio::join!(
        write_until_done(&sites, "plain", &is_done),
        write_until_done(&sites, "strong", &is_done),
        switch_twice,
    );

    assert!(!strong_paths.is_empty());
    for path in plain_paths.iter().chain(&strong_paths) {
        assert_eq!(ask(&sites[0], "GET", path, "").await.status, 200, "{path}");
    }
    assert_eq!(view(&sites[1]).await["unsent_keys"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_exports_its_unsent_writes_and_rejoins_without_them() {
    let (mut first, mut second) = tokio::join!(Cluster::start(3), Cluster::start(1));
    let (old, new) = (first.owner(0), second.owner(0));
    for (name, kind) in [("b", "lww"), ("c", "strong"), ("removed", "lww")] {
        first.bucket(name, json!({ "kind": kind })).await;
    }
    let definition = json!({ "kind": "map", "fields": { "balance": "strong" } });
    first.bucket("m", definition).await;
    for key in [
        "b/changed",
        "b/deleted",
        "b/later",
        "b/same",
        "c/changed",
        "c/later",
        "c/same",
        "removed/k",
    ] {
        change(&old, "PUT", &format!("/v1/kv/{key}"), "sent").await;
    }
    link(&old, &new).await;

    kill(&second, 0).await;
    for key in ["b/changed", "b/added", "c/changed"] {
        change(&old, "PUT", &format!("/v1/kv/{key}"), "unsent").await;
    }
    change(&old, "PATCH", "/v1/kv/m/k", r#"{"balance":{"add":5}}"#).await;
    let if_absent = [("if-none-match", "*")];
    let refusal = crate::support::call(&old, "PUT", "/v1/kv/c/same", &if_absent, "1").await;
    assert_eq!(refusal.status, 412);
    change(&old, "DELETE", "/v1/kv/b/deleted", "").await;
    change(&old, "DELETE", "/v1/buckets/removed", "").await;
    kill_all(&first, 3).await;
    second.start_again(0);
    until_accepted(&new, "/v1/standby/promote").await;
    for key in ["b/later", "c/later"] {
        change(&new, "PUT", &format!("/v1/kv/{key}"), "new").await;
    }

    (0..3).for_each(|node| first.start_again(node));
    until_role(&old, "former").await;
    until("the refusal of an early export", async || {
        status_of(&old, Method::GET, "/v1/standby/unsent").await == Some(409)
    })
    .await;
    until_accepted(&old, "/v1/standby/rejoin").await;
    until_followed(&old).await;

    until_alarm(&old, "unsent_writes", true).await;
    let export = ask(&old, "GET", "/v1/standby/unsent", "").await;
    let lines = export
        .text()
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut keys = Vec::from_iter(
        lines.map(|line| format!("{}/{}", line["in"], line["key"]).replace('"', "")),
    );
    keys.sort();
    assert_eq!(
        keys,
        [
            "b/added",
            "b/changed",
            "b/deleted",
            "c/changed",
            "m/strong/k"
        ]
    );
    assert!(
        export.text().contains(r#""value":{"balance":5}"#),
        "{export:?}"
    );
    change(&old, "DELETE", "/v1/standby/unsent", "").await;
    until_alarm(&old, "unsent_writes", false).await;

    let mut expected = Vec::new();
    for bucket in ["b", "c", "removed"] {
        expected.push((bucket, values(&new, bucket).await));
    }
    change(&old, "POST", "/v1/standby/switch", "").await;
    for (bucket, expected_values) in expected {
        assert_eq!(values(&old, bucket).await, expected_values, "{bucket}");
    }
    assert_eq!(
        ask(&old, "GET", "/v1/kv/c/changed", "").await.text(),
        "sent"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_primary_stays_closed_until_it_knows_that_it_still_is_one() {
    let (mut primary, standby) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let owner = primary.owner(0);
    primary.bucket("b", json!({ "kind": "lww" })).await;
    link(&owner, &standby.owner(0)).await;

    kill(&standby, 0).await;
    kill(&primary, 0).await;
    primary.start_again(0);
    until_role(&owner, "waiting").await;
    assert_eq!(
        ask(&owner, "PUT", "/v1/kv/b/k", "1").await.json()["code"],
        "standby"
    );

    until_accepted(&owner, "/v1/standby/continue").await;
    change(&owner, "PUT", "/v1/kv/b/k", "1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_buckets_cannot_become_a_standby() {
    let (primary, other) = tokio::join!(Cluster::start(1), Cluster::start(1));
    other.bucket("b", json!({})).await;
    let invite = api::ask(&primary.owner(0), "POST", "standby/invite", json!({})).await;

    let request = json!({ "invite": invite.json()["line"] });
    let refusal = api::ask(&other.owner(0), "POST", "standby/link", request).await;

    assert_eq!(refusal.status, 409, "{refusal:?}");
    assert_eq!(view(&primary.owner(0)).await["role"], "unpaired");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_serves_with_the_primarys_authority_also_after_its_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let start = async |name: &str| {
        let url = format!("https://127.0.0.1:{}", free_ports(2));
        let node = Node::start_saying(&dir.path().join(name), &[], &["--listen", &url]).await;
        (node, url)
    };
    let ((primary, _), (standby, standby_url)) = (start("north").await, start("south").await);
    let (old, new) = (primary.owner(), standby.owner());
    let is_standby_trusted_with_ca_of_primary = async || {
        let ca_file = dir.path().join("ca.pem");
        std::fs::write(&ca_file, ask(&old, "GET", "/v1/ca", "").await.body).unwrap();
        let device = crate::support::client(&standby_url, None)
            .with_trust(Trust::from_ca_file(&ca_file).unwrap());
        status_of(&device, Method::GET, "/healthz").await == Some(200)
    };
    assert!(!is_standby_trusted_with_ca_of_primary().await);

    link(&old, &new).await;
    assert!(is_standby_trusted_with_ca_of_primary().await);
    assert_eq!(ask(&new, "POST", "/v1/ca/prepare", "").await.status, 409);

    for step in ["prepare", "switch", "finish"] {
        change(&old, "POST", &format!("/v1/ca/{step}"), "").await;
    }
    until_followed(&new).await;
    assert!(is_standby_trusted_with_ca_of_primary().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sites_warn_of_an_app_that_the_standby_would_not_run() {
    let (primary, standby) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let (old, new) = (primary.owner(0), standby.owner(0));
    let vendor = Vendor::new();
    vendor.be_trusted_by(&old).await;
    apply(&old, objects::pack(&vendor, "")).await;

    link(&old, &new).await;

    for site in [&old, &new] {
        until("the obstacle", async || {
            view(site).await["obstacles"][0].is_string()
        })
        .await;
        until_alarm(site, "standby_behind", true).await;
    }
    vendor.be_trusted_by(&new).await;
    until_alarm(&old, "standby_behind", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_machine_serves_without_the_standby_if_a_peer_does() {
    let (mut primary, standby) = tokio::join!(Cluster::start(3), Cluster::start(1));
    link(&primary.owner(0), &standby.owner(0)).await;
    kill(&standby, 0).await;

    kill(&primary, 2).await;
    primary.start_again(2);

    primary.ready(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_primary_sends_nothing_to_a_standby_that_it_cannot_call() {
    let (primary, standby) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let (old, new) = (primary.owner(0), standby.owner(0));
    primary.bucket("b", json!({})).await;
    let invite = api::ask(&old, "POST", "standby/invite", json!({})).await;
    let link_from = async |address: &str| {
        let request = json!({ "invite": invite.json()["line"], "addresses": [address] });
        ask(&new, "POST", "/v1/standby/link", request.to_string())
            .await
            .status
    };

    assert_eq!(link_from("https://south.example:7480").await, 502);
    assert_eq!(view(&old).await["role"], "unpaired");

    assert_eq!(
        link_from(&format!("http://127.0.0.1:{}", free_ports(1))).await,
        201
    );
    until("the refusal", async || {
        view(&new).await["error"].is_string()
    })
    .await;
    assert!(view(&new).await["followed_until"].is_null());

    assert_eq!(link_from(&standby.urls()[0]).await, 201);
    until_followed(&new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_examples_of_the_manual_run() {
    let (north, south) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let dir = tempfile::tempdir().unwrap();

    // A link replaces the standby's tokens, so the commands use the control socket.
    let mut script = String::new();
    for (name, site) in [("north", &north), ("south", &south)] {
        script += &format!(
            "{name}() {{ RINGFORT_DATA={} {} \"$@\"; }}\n",
            site.data(0).display(),
            crate::support::BINARY
        );
    }
    script.extend(code_blocks(
        include_str!("../../../docs/operation/standby.md"),
        "sh",
    ));

    let mut shell = std::process::Command::new("timeout");
    shell
        .args(["180", "bash", "-euo", "pipefail", "-c", &script])
        .current_dir(dir.path());
    let ran = crate::support::ended(shell);

    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.out.contains(r#"{"balance":25}"#), "{ran:?}");
    assert_eq!(view(&south.owner(0)).await["role"], "unpaired");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_standby_does_not_take_over_from_its_running_primary() {
    let (primary, standby) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let (old, new) = (primary.owner(0), standby.owner(0));
    link(&old, &new).await;

    change(&old, "DELETE", "/v1/standby", "").await;

    assert_eq!(
        ask(&new, "POST", "/v1/standby/promote", "").await.status,
        409
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_missed_a_takeover_neither_hinders_it_nor_opens_its_site_later() {
    let (first, mut second) = tokio::join!(Cluster::start(1), Cluster::start(3));
    first
        .bucket("single", json!({ "n": 1, "r": 1, "w": 1 }))
        .await;
    let site = second.owner(0);
    link(&first.owner(0), &site).await;
    api::three_vote(&site).await;

    kill(&second, 2).await;
    until_accepted(&site, "/v1/standby/switch").await;
    kill(&first, 0).await;
    kill_all(&second, 2).await;
    (0..3).for_each(|node| second.start_again(node));

    until_role(&site, "waiting").await;
    until_alarm(&site, "standby_behind", true).await;
    for node in 0..3 {
        assert_eq!(view(&second.owner(node)).await["role"], "waiting");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_opens_again_after_a_switch_whose_standby_was_killed() {
    let (primary, mut standby) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let (old, new) = (primary.owner(0), standby.owner(0));
    let line = Line::to(&primary.urls()).await;
    link_through(&line.urls, &old, &new).await;

    // The slow line leaves time for the kill.
    line.set_round_trip(Duration::from_secs(4));
    let kill_in_the_switch = async {
        until_role(&old, "switching").await;
        kill(&standby, 0).await;
    };
    let (status, ()) = tokio::join!(
        status_of(&new, Method::POST, "/v1/standby/switch"),
        kill_in_the_switch
    );
    assert_eq!(status, None);
    line.set_round_trip(Duration::ZERO);
    standby.start_again(0);

    // The primary waits for 45 s.
    tokio::time::sleep(Duration::from_secs(30)).await;
    until_role(&old, "primary").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_outlasts_a_broken_line_and_a_killed_one_leaves_no_pages() {
    let (primary, mut standby) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let (old, new) = (primary.owner(0), standby.owner(0));
    primary.bucket("firmware", json!({ "kind": "file" })).await;
    let line = Line::to(&primary.urls()).await;
    link_through(&line.urls, &old, &new).await;
    let stored_keys = async |site| metric(site, "ringfort_stored_keys").await;

    line.set(State::Cut);
    files::put(&old, FILE, &files::noise(12 * MIB)).await;
    let keys_before = stored_keys(&new).await;
    line.set_round_trip(Duration::from_secs(2));
    line.set(State::Up);
    until("a staged page", async || {
        stored_keys(&new).await > keys_before
    })
    .await;
    line.set(State::Cut);
    line.set_round_trip(Duration::ZERO);

    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(view(&new).await["error"], Value::Null);
    kill(&standby, 0).await;
    standby.start_again(0);
    line.set(State::Up);

    until_followed(&new).await;
    // A node purges nothing in its first 30 s.
    tokio::time::sleep(Duration::from_secs(25)).await;
    until("the deletion of all pages", async || {
        stored_keys(&new).await == stored_keys(&old).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_takes_over_and_the_bundle_shows_the_pair() {
    let dir = tempfile::tempdir().unwrap();
    let [north, south] = start_nodes(&dir, ["north", "south"]).await;
    let admin = Browser::signed_in(&north, "admin", &["admin"]).await;
    admin.post("/standby/invite", &[]).await;
    assert!(admin.page("/standby").await.contains("has not linked yet"));
    link(&north.owner(), &south.owner()).await;

    bundle::says(&south, "standby", &["Lag of the standby"]).await;
    let (_, files) = bundle::unpacked(&south, json!({})).await;
    let (_, summary) = files
        .iter()
        .find(|(name, _)| name.ends_with("summary.json"))
        .unwrap();
    let pair = &serde_json::from_slice::<Value>(summary).unwrap()["details"]["standby"];
    assert!(
        pair["role"] == "standby" && pair["lag_ms"].is_u64(),
        "{pair}"
    );

    for (standby, former, form) in [(&south, &north, "switch"), (&north, &south, "promote")] {
        until_followed(&standby.owner()).await;
        let link = api::ask(
            &standby.owner(),
            "POST",
            "sign-in-links",
            json!({ "user": "admin" }),
        )
        .await;
        let mut admin = Browser::new(standby).await;
        admin.keep_cookie(&admin.get(link.json()["path"].as_str().unwrap()).await);

        admin
            .post(&format!("/standby/{form}"), &[("force", "yes")])
            .await;

        assert_eq!(view(&standby.owner()).await["role"], "primary");
        until("the other site closes", async || {
            matches!(
                view(&former.owner()).await["role"].as_str(),
                Some("standby" | "former")
            )
        })
        .await;
    }
}

/// Two lone sites with the bucket `orders` and a sink of it, whose one change has reached the standby.
async fn pair_with_a_waiting_change() -> (Cluster, Cluster) {
    let (first, second) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let old = first.owner(0);
    first.bucket("orders", json!({ "kind": "lww" })).await;
    sinks::create(&old, "erp", "pull", json!({ "keep": "0s" })).await;
    sinks::put(&old, "sent", json!(1)).await;
    link(&old, &second.owner(0)).await;
    (first, second)
}

/// Promotes the second site, whose node must be down, and lets the first learn of that.
async fn promote_in_its_absence(first: &mut Cluster, second: &mut Cluster) {
    kill(first, 0).await;
    second.start_again(0);
    until_accepted(&second.owner(0), "/v1/standby/promote").await;
    first.start_again(0);
    until_role(&first.owner(0), "former").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejoin_fetches_the_changes_that_only_the_former_primary_has_delivered() {
    let (mut first, mut second) = pair_with_a_waiting_change().await;
    let old = first.owner(0);
    kill(&second, 0).await;
    let batch = sinks::next(&old, "erp", "").await;
    api::ask(
        &old,
        "POST",
        "sinks/erp/done",
        json!({ "batch": batch["batch"] }),
    )
    .await;
    sinks::until(&old, "erp", "an empty log", |sink| sink["log_bytes"] == 0).await;

    promote_in_its_absence(&mut first, &mut second).await;
    until_accepted(&old, "/v1/standby/rejoin").await;
    until_followed(&old).await;
    change(&old, "POST", "/v1/standby/switch", "").await;

    let again = sinks::next(&old, "erp", "").await;
    assert_eq!(again["events"], batch["events"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_that_was_removed_still_exports_its_unsent_writes() {
    let (mut first, mut second) = pair_with_a_waiting_change().await;
    let old = first.owner(0);
    kill(&second, 0).await;
    sinks::put(&old, "unsent", json!(2)).await;
    promote_in_its_absence(&mut first, &mut second).await;

    change(&second.owner(0), "DELETE", "/v1/standby", "").await;
    until_accepted(&old, "/v1/standby/rejoin").await;

    until_alarm(&old, "unsent_writes", true).await;
    let export = ask(&old, "GET", "/v1/standby/unsent", "").await;
    assert!(export.text().contains(r#""key":"unsent""#), "{export:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_serves_again_by_force_if_the_other_site_is_lost() {
    let (mut first, mut second) = pair_with_a_waiting_change().await;
    let old = first.owner(0);
    kill(&second, 0).await;
    promote_in_its_absence(&mut first, &mut second).await;
    let is_refused = async |path| status_of(&old, Method::POST, path).await == Some(409);

    until("the refusal", async || {
        is_refused("/v1/standby/promote?force=true").await
    })
    .await;
    kill(&second, 0).await;
    until("the refusal", async || {
        is_refused("/v1/standby/promote").await
    })
    .await;
    until_accepted(&old, "/v1/standby/promote?force=true").await;

    until("the data", async || {
        status_of(&old, Method::GET, "/v1/kv/orders/sent").await == Some(200)
    })
    .await;
}
