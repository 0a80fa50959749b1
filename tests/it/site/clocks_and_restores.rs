//! Neither a wrong clock nor a restored object lets one site replace the other's later values.

use serde_json::{Value, json};

use crate::support::api::ask;
use crate::support::apps::{Vendor, apply};
use crate::support::objects::{pack, run, until};
use crate::support::site::{arrives, create, invite, link, write};
use crate::support::{Node, call};
use ringfort::cli::client::Client;

const LISTEN: [&str; 4] = [
    "--listen",
    "http://127.0.0.1:0",
    "--peer-listen",
    "127.0.0.1:0",
];

async fn link_out(office: &Node, plant: &Client, merge: bool) -> u16 {
    let terms = json!({ "buckets": ["out"], "addresses": [office.url().await], "ttl": "3d" });
    link(plant, &invite(&office.owner(), terms).await, merge)
        .await
        .status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_whose_clock_is_ahead_stamps_linked_buckets_by_the_other_sites_time() {
    let dir = tempfile::tempdir().unwrap();
    let drill = dir.path().join("drill");
    std::fs::write(&drill, "clock=86400").unwrap();
    let office = Node::start_saying(&dir.path().join("a"), &[], &LISTEN).await;
    let drilled = format!("RINGFORT_TEST_CUT_FILE={}", drill.display());
    let plant = Node::start_saying(&dir.path().join("b"), &["env", &drilled], &LISTEN).await;
    create(&office.owner(), "out", "lww").await;
    assert_eq!(link_out(&office, &plant.owner(), false).await, 201);
    until(&plant.owner(), "/v1/alarms", "site_clock_skew", true).await;

    let stamp = async |site: &Node, key: &str| {
        ask(&site.owner(), "PUT", &format!("kv/out/{key}"), json!(1))
            .await
            .json()["at"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let earlier = stamp(&plant, "earlier").await;
    // The link measures the offset to 100 ms and half a round trip.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert!(earlier < stamp(&office, "later").await, "{earlier}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_objects_start_beside_a_second_site_only_if_an_admin_accepts_it() {
    let vendor = Vendor::new();
    let lost = vendor.site("lost").await;
    apply(&lost.owner(), pack(&vendor, "")).await;
    assert_eq!(run(&lost.owner(), "a", "add", ()).await, 1);
    let backup = call(&lost.owner(), "GET", "/v1/backup", &[], "").await.body;

    let office = Node::start_saying(&vendor.path("office"), &[], &LISTEN).await;
    create(&office.owner(), "out", "lww").await;
    write(&office.owner(), "out", "a/2", json!("newer")).await;
    let restored = async |name: &str, query: &str| {
        let site = vendor.site(name).await;
        let reply = call(
            &site.owner(),
            "POST",
            &format!("/v1/restore?promote=true{query}"),
            &[],
            backup.clone(),
        )
        .await;
        assert_eq!(reply.status, 200, "{reply:?}");
        site
    };
    assert_eq!(
        link_out(&office, &restored("running", "").await.owner(), false).await,
        409
    );

    let held = restored("held", "&hold_app=true").await;
    assert_eq!(link_out(&office, &held.owner(), false).await, 201);
    arrives(&held.owner(), "out/a/2", &json!("newer")).await;
    for (path, status) in [("app/start", 409), ("app/start?accept_overwrite=true", 200)] {
        assert_eq!(
            ask(&held.owner(), "POST", path, Value::Null).await.status,
            status,
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_that_are_restored_alone_need_the_same_acceptance() {
    let vendor = Vendor::new();
    let office = Node::start_saying(&vendor.path("office"), &[], &LISTEN).await;
    create(&office.owner(), "out", "lww").await;
    let plant = vendor.site("plant").await;
    let owner = plant.owner();
    apply(&owner, pack(&vendor, "")).await;
    assert_eq!(link_out(&office, &owner, false).await, 201);
    assert_eq!(run(&owner, "a", "add", ()).await, 1);

    let backup = call(&owner, "GET", "/v1/backup", &[], "").await.body;
    let restored = call(
        &owner,
        "POST",
        "/v1/restore?bucket=counters&replace=true&hold_app=true",
        &[],
        backup,
    )
    .await;
    assert_eq!(restored.status, 200, "{restored:?}");
    for (path, status) in [("app/start", 409), ("app/start?accept_overwrite=true", 200)] {
        assert_eq!(
            ask(&owner, "POST", path, Value::Null).await.status,
            status,
            "{path}"
        );
    }
}
