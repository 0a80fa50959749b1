//! What the overview says about a site, and where its findings lead.

use rustix::process::{Signal, kill_process};
use serde_json::json;

use crate::support::api::{ask, get};
use crate::support::apps::reports;
use crate::support::cluster::{Cluster, kill};
use crate::support::console::Browser;
use crate::support::html_forms::links;
use crate::support::metrics::metric;
use crate::support::timing::{TIMEOUT, eventually_within};
use crate::support::{Node, call, cli, client, eventually, faults, members};

#[tokio::test]
async fn a_crash_is_in_the_verdict_and_leads_to_its_report_and_its_logs() {
    let cluster = Cluster::start(3).await;
    let browser = Browser {
        client: client(&cluster.urls()[0], Some(cluster.token())),
        cookie: String::new(),
    };
    kill_process(faults::worker(&cluster).await, Signal::SEGV).unwrap();
    eventually("the restart", async || {
        let verdict = cluster
            .owner(0)
            .get::<serde_json::Value>("/v1/verdict")
            .await
            .ok()?;
        verdict["crash"].is_object().then_some(())
    })
    .await;

    let overview = browser.page("/").await;
    assert!(!overview.contains("verdict notice ok"), "{overview}");
    assert_eq!(
        metric(&cluster.client(0), r#"ringfort_verdict{state="notice"}"#).await,
        1
    );

    let report = links(&overview)
        .into_iter()
        .find(|link| link.starts_with("/crashes/"))
        .unwrap();
    let logs = links(&browser.page(&report).await)
        .into_iter()
        .find(|link| link.starts_with("/logs?"))
        .unwrap();
    eventually("the supervisor's line", async || {
        browser.page(&logs).await.contains("SIGSEGV").then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_timeline_gives_a_kill_the_time_of_its_report() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let mut node = Node::start(&data).await;
    let has_entry = async |node: &Node, text: &str| {
        get(&node.owner(), "timeline")
            .await
            .to_string()
            .contains(text)
            .then_some(())
    };
    eventually("the start", async || has_entry(&node, "started").await).await;
    // The next start finds the kill by this file, which the supervisor writes at its first tick.
    eventually("the run marker", async || {
        data.join("blackbox/running.json").exists().then_some(())
    })
    .await;
    node.kill();

    let node = Node::start(&data).await;
    let report = reports(&node.owner(), 1).await.remove(0);
    let entry = format!("failed at {}", report["at"].as_str().unwrap());
    eventually(&entry, async || has_entry(&node, &entry).await).await;
}

#[tokio::test]
async fn a_site_fails_when_the_only_machine_without_a_drain_goes_down() {
    let cluster = Cluster::start(3).await;
    let owner = cluster.owner(0);
    for node in 1..=2 {
        let drained = ask(&owner, "POST", &format!("members/{node}/drain"), json!({})).await;
        assert_eq!(drained.status, 200, "{drained:?}");
    }
    assert_ne!(get(&owner, "verdict").await["state"], "failing");

    assert!(
        call(&owner, "GET", "/members/3", &[], "")
            .await
            .text()
            .contains("a load balancer has no target")
    );
    let last = ask(&owner, "POST", "members/3/drain", json!({}))
        .await
        .json();
    assert!(
        last["warnings"]
            .to_string()
            .contains("a load balancer has no target"),
        "{last}"
    );
    assert_eq!(
        ask(&owner, "POST", "members/3/undrain", json!({}))
            .await
            .status,
        200
    );

    kill(&cluster, 2).await;
    let verdict = eventually("the verdict", async || {
        Some(get(&owner, "verdict").await).filter(|verdict| verdict["state"] == "failing")
    })
    .await;
    assert!(
        verdict["text"]
            .as_str()
            .unwrap()
            .starts_with("Requests through a load balancer fail"),
        "{verdict}"
    );
    assert!(
        call(&owner, "GET", "/members", &[], "")
            .await
            .text()
            .contains("All drained")
    );
}

#[tokio::test]
async fn the_timeline_finds_an_entry_below_the_newest_page() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    let browser = Browser::signed_in(&node, "ann", &["support"]).await;
    for name in ["needle".to_owned()]
        .into_iter()
        .chain((0..230).map(|number| format!("hay-{number}")))
    {
        assert_eq!(
            ask(&owner, "PUT", &format!("buckets/{name}"), json!({}))
                .await
                .status,
            201
        );
    }
    eventually("the last entry", async || {
        browser
            .page("/timeline")
            .await
            .contains("hay-229")
            .then_some(())
    })
    .await;

    assert!(!browser.page("/timeline").await.contains("needle"));
    assert!(
        browser
            .page("/timeline?text=NEEDLE")
            .await
            .contains("needle")
    );
}

#[tokio::test]
async fn mistyped_commands_are_no_failure_of_background_work() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();

    let verdict = eventually_within(3 * TIMEOUT, "the cause", async || {
        assert_eq!(
            call(&owner, "GET", "/v1/devices?within=5m", &[], "")
                .await
                .status,
            400
        );
        Some(get(&owner, "verdict").await).filter(|verdict| verdict["causes"] != json!([]))
    })
    .await;
    assert_eq!(verdict["state"], "notice", "{verdict}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_overview_promises_no_copies_that_a_bucket_lacks() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("thin", json!({ "n": 1 })).await;

    let overview = call(&cluster.owner(0), "GET", "/", &[], "").await;

    assert!(overview.text().contains("<bdi>thin</bdi>"));
    assert!(!overview.text().contains("nothing is lost"));
    assert!(!overview.text().contains("copies of everything"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_has_left_reports_only_that() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = members::cluster(dir.path(), 4).await;
    members::settled(&nodes).await;
    let left = cli::run(&nodes[0], &["leave", "n4"]);
    assert_eq!(left.code, 0, "{left:?}");

    let owner = nodes[3].owner();
    eventually_within(2 * TIMEOUT, "all peers seem down", async || {
        let states = members::states(&nodes[3]).await;
        (states.iter().filter(|state| *state == "down").count() == 3).then_some(())
    })
    .await;

    let status = get(&owner, "status").await;
    let codes = status["alarms"]
        .as_array()
        .unwrap()
        .iter()
        .map(|alarm| &alarm["code"]);
    assert!(codes.eq([&json!("removed")]), "{status}");
    let ready = call(&owner, "GET", "/readyz", &[], "").await;
    assert_eq!(ready.problem(), (503, "not_a_member".to_owned()));
}
