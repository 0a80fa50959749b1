//! The list of devices: last contacts from all machines, filters, pages, and what a restart keeps.

use std::ops::Range;
use std::path::Path;

use hyper::Method;
use ringfort::base::codec;
use ringfort::base::time::{self, WallTime};
use ringfort::cli::client::Client;
use ringfort::net::client::full_body;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::apps::{SETUP, start_app};
use crate::support::fleets::{definition, device, factory, set_up, write};
use crate::support::manual::run_manual;
use crate::support::members::{self, cluster};
use crate::support::watch::watch;
use crate::support::{Node, Reply, call, client, eventually};

/// Each listed device as `id state`.
async fn listed(client: &Client, query: &str) -> Vec<String> {
    let row = |it: &Value| {
        format!(
            "{} {}",
            it["id"].as_str().unwrap(),
            it["state"].as_str().unwrap()
        )
    };
    get(client, &format!("devices?{query}")).await["devices"]
        .as_array()
        .unwrap()
        .iter()
        .map(row)
        .collect()
}

/// Restarts a node with contacts from long ago.
async fn restart_with_old_contacts(node: &mut Node, numbers: Range<u32>) {
    node.stop();
    write_contacts(&node.data, "meters", numbers.clone(), 1_700_000_000);
    *node = members::start(
        node.data.parent().unwrap(),
        node.data.file_name().unwrap().to_str().unwrap(),
        None,
    )
    .await;

    let loaded = format!("ringfort_fleet_devices {}\n", numbers.len());
    let has_loaded = async || {
        call(&node.owner(), "GET", "/metrics", &[], "")
            .await
            .text()
            .contains(&loaded)
    };
    eventually("the contacts", async || has_loaded().await.then_some(())).await;
}

fn write_contacts(data: &Path, fleet_key: &str, numbers: Range<u32>, at_s: u32) {
    let rows = Vec::from_iter(
        numbers.map(|number| (format!("meter-{number:07}"), (at_s, None::<u8>, 0_u8))),
    );
    let mut bytes = Vec::new();
    for page in rows.chunks(1000) {
        let sealed = codec::encode_checked(1, b"devices", &(fleet_key, page));
        bytes.extend(u32::try_from(sealed.len()).unwrap().to_le_bytes());
        bytes.extend(sealed);
    }
    std::fs::write(data.join("blackbox/devices"), bytes).unwrap();
}

#[tokio::test]
async fn devices_are_listed_with_their_state_without_a_write_and_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(dir.path()).await;
    let factory = factory();
    set_up(&node, definition(&factory)).await;
    let owner = node.owner();

    let records = node.status().await["journal"]["records"].clone();
    assert_eq!(
        call(
            &device(&node, &factory, "Reader").await,
            "GET",
            "/v1/kv/config/Reader/k",
            &[],
            ""
        )
        .await
        .status,
        404
    );
    assert_eq!(node.status().await["journal"]["records"], records);

    let expired = client(
        &node.url().await,
        Some(&factory.issue_token("meters", "old", Some(1000)).unwrap()),
    );
    assert_eq!(write(&expired, "old").await.status, 401);
    call(
        &device(&node, &factory, "here").await,
        "PUT",
        "/v1/presence/online/here?ttl=5m",
        &[],
        "",
    )
    .await;
    ask(
        &owner,
        "POST",
        "fleets/meters/block",
        json!({ "ids": ["stolen"] }),
    )
    .await;

    check_list_filters(&node, &owner).await;

    node.stop();
    let node = Node::start(dir.path()).await;
    eventually("the saved contacts", async || {
        (listed(&node.owner(), "").await.len() == 3).then_some(())
    })
    .await;
    write(&device(&node, &factory, "meter-3").await, "meter-3").await;
    let out = run_manual(include_str!("../../../docs/operation/devices.md"), &node).await;
    assert_eq!(listed(&node.owner(), "search=meter").await, [""; 0]);
    assert!(out.contains("Reader"), "{out}");
    assert!(out.contains("state: not_seen; last contact: none"), "{out}");

    // A removed fleet takes its ids along, also from the disk.
    let owner = node.owner();
    assert_eq!(
        ask(&owner, "DELETE", "fleets/meters", Value::Null)
            .await
            .status,
        204
    );
    let is_empty = || {
        std::fs::read(node.data.join("blackbox/devices"))
            .unwrap()
            .is_empty()
    };
    eventually("the empty file", async || is_empty().then_some(())).await;
    ask(&owner, "PUT", "fleets/meters", definition(&factory)).await;
    assert_eq!(get(&owner, "devices").await["devices"], json!([]));
}

async fn check_list_filters(node: &Node, owner: &Client) {
    assert_eq!(
        listed(owner, "").await,
        ["Reader active", "here online", "old token_refused"]
    );
    assert_eq!(listed(owner, "search=rEAD").await, ["Reader active"]);
    assert_eq!(listed(owner, "only=refused").await, ["old token_refused"]);
    assert_eq!(
        listed(owner, "only=active").await,
        ["Reader active", "here online"]
    );
    assert_eq!(get(owner, "devices").await["counts"]["active"], 2);
    assert_eq!(listed(owner, "only=blocked").await, ["stolen blocked"]);
    for (query, status) in [
        ("only=gone", 400),
        ("within=1m", 400),
        ("limit=0", 400),
        ("fleet=other", 404),
    ] {
        assert_eq!(
            ask(owner, "GET", &format!("devices?{query}"), Value::Null)
                .await
                .status,
            status,
            "{query}"
        );
    }
    assert_eq!(
        ask(
            &node.client("vendor", &["support"]).await,
            "GET",
            "devices",
            Value::Null
        )
        .await
        .status,
        403
    );
}

#[tokio::test]
async fn an_open_stream_renews_the_contact_of_its_device() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let factory = factory();
    set_up(&node, definition(&factory)).await;
    let (owner, meter) = (node.owner(), device(&node, &factory, "m1").await);

    // After the device's only request, and before the stream's first beat.
    let later = time::rfc3339((WallTime::now().as_millis() / 1000 + 3) * 1000);
    let _stream = watch(&meter, "config?prefix=m1/").await;

    eventually("a later contact", async || {
        let list = get(&owner, "devices").await;
        (list["devices"][0]["last_contact"].as_str()? >= later.as_str()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn contacts_that_cannot_be_saved_raise_an_alarm() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let factory = factory();
    set_up(&node, definition(&factory)).await;
    write(&device(&node, &factory, "a").await, "a").await;

    // The removal of a fleet saves the table at once, unless the node had no time to notice that
    // fleet.
    let has_alarm_after_save = async || {
        ask(&node.owner(), "PUT", "fleets/other", definition(&factory)).await;
        ask(&node.owner(), "DELETE", "fleets/other", Value::Null).await;
        node.status().await["alarms"]
            .to_string()
            .contains("contacts of devices cannot be saved")
    };
    eventually("the first save", async || {
        assert!(!has_alarm_after_save().await);
        node.data.join("blackbox/devices").exists().then_some(())
    })
    .await;

    // A save may be using the path.
    eventually("the obstacle", async || {
        std::fs::create_dir(node.data.join("blackbox/devices.next")).ok()
    })
    .await;
    write(&device(&node, &factory, "b").await, "b").await;
    eventually("the alarm", async || {
        has_alarm_after_save().await.then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_latest_contact_on_any_machine_counts_and_pages_miss_no_device() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), 3).await;
    let factory = factory();
    set_up(&nodes[0], definition(&factory)).await;
    restart_with_old_contacts(&mut nodes[1], 0..700).await;
    restart_with_old_contacts(&mut nodes[2], 400..1000).await;
    write(
        &device(&nodes[0], &factory, "meter-0000500").await,
        "meter-0000500",
    )
    .await;

    let owner = nodes[1].owner();
    let counts = async || Some(get(&owner, "devices").await["counts"].clone());
    let counts = eventually("all machines", async || {
        counts().await.filter(|it| it["unanswered"] == json!([]))
    })
    .await;
    assert_eq!([&counts["known"], &counts["active"]], [1000, 1]);
    assert_eq!(
        listed(&owner, "only=active").await,
        ["meter-0000500 active"]
    );

    let mut quiet = Vec::new();
    let mut after = Some("a".to_owned());
    while let Some(id) = after {
        let page = get(&owner, &format!("devices?only=quiet&limit=333&after={id}")).await;
        quiet.extend(
            page["devices"]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| it["id"].as_str().unwrap().to_owned()),
        );
        after = page["next"].as_str().map(str::to_owned);
    }
    assert_eq!(
        quiet,
        Vec::from_iter(
            (0..1000)
                .filter(|it| *it != 500)
                .map(|it| format!("meter-{it:07}"))
        )
    );

    // Each machine has a contact of this device.
    let remove = async |id| {
        ask(
            &owner,
            "DELETE",
            &format!("fleets/meters/devices/{id}"),
            Value::Null,
        )
        .await
        .status
    };
    assert_eq!(
        [remove("meter-0000500").await, remove("meter-0000500").await],
        [204, 404]
    );
    let list = get(&nodes[0].owner(), "devices?search=0000500").await;
    assert_eq!(
        [
            &list["devices"],
            &list["counts"]["known"],
            &list["counts"]["active"]
        ],
        [&json!([]), &json!(999), &json!(0)]
    );

    nodes[2].kill();
    assert_eq!(
        get(&owner, "devices").await["unanswered"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    let refused = owner
        .send(
            Method::DELETE,
            "/v1/fleets/meters/devices/meter-0000001",
            &[],
            full_body(""),
        )
        .await;
    assert_eq!(
        Reply::read(refused.map_err(|failure| failure.message).unwrap())
            .await
            .status,
        503
    );
    assert_eq!(
        listed(&owner, "search=0000001").await,
        ["meter-0000001 quiet"]
    );
}

#[tokio::test]
async fn a_removal_survives_a_crash_and_a_returned_device_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = members::start(dir.path(), "n1", None).await;
    set_up(&node, definition(&factory())).await;
    restart_with_old_contacts(&mut node, 0..2).await;
    let path = "fleets/meters/devices/meter-0000000";
    assert_eq!(
        ask(&node.owner(), "DELETE", path, Value::Null).await.status,
        204
    );

    node.kill();
    node = members::start(dir.path(), "n1", None).await;
    assert_eq!(first_list(&node).await, ["meter-0000001 quiet"]);

    // The orderly stop saves the table, after which the removal hides no later contact.
    restart_with_old_contacts(&mut node, 0..2).await;
    assert_eq!(first_list(&node).await.len(), 2);
}

#[tokio::test]
async fn a_machine_that_missed_the_removal_of_a_fleet_lists_none_of_its_devices() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), 3).await;
    let factory = factory();
    set_up(&nodes[0], definition(&factory)).await;
    write(&device(&nodes[2], &factory, "old").await, "old").await;
    nodes[2].stop();

    let owner = nodes[0].owner();
    for (method, body) in [("DELETE", Value::Null), ("PUT", definition(&factory))] {
        eventually("a leader", async || {
            let reply = ask(&owner, method, "fleets/meters", body.clone()).await;
            (reply.status < 300).then_some(())
        })
        .await;
    }
    nodes[2] = members::start(dir.path(), "n3", None).await;

    // A read of the settings catches up only if the node has a leader, which the write proves.
    eventually("the leader of n3", async || {
        let reply = ask(&nodes[2].owner(), "PUT", "buckets/other", json!({})).await;
        (reply.status < 300).then_some(())
    })
    .await;
    get(&nodes[2].owner(), "settings/may_call").await;
    write(&device(&nodes[2], &factory, "new").await, "new").await;

    assert_eq!(first_list(&nodes[2]).await, ["new active"]);
}

#[tokio::test]
async fn a_fleet_keeps_its_devices_when_a_repair_lowers_its_generation() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = members::start(dir.path(), "n1", None).await;
    set_up(&node, definition(&factory())).await;
    node.stop();

    // The contacts were saved when the control log still had the removal of an earlier fleet.
    write_contacts(&node.data, "meters#1", 0..1, 1_700_000_000);
    node = members::start(dir.path(), "n1", None).await;

    assert_eq!(first_list(&node).await, ["meter-0000000 quiet"]);
}

/// The list once the node has loaded its contacts.
async fn first_list(node: &Node) -> Vec<String> {
    eventually("the contacts", async || {
        Some(listed(&node.owner(), "").await).filter(|list| !list.is_empty())
    })
    .await
}

#[tokio::test]
async fn a_device_that_reports_hourly_is_active_within_a_longer_period() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(dir.path()).await;
    set_up(&node, definition(&factory())).await;
    node.stop();
    write_contacts(
        &node.data,
        "meters",
        0..1,
        u32::try_from(WallTime::now().as_millis() / 1000 - 3600).unwrap(),
    );
    let node = Node::start(dir.path()).await;
    let owner = node.owner();
    eventually("the contact", async || {
        (listed(&owner, "").await == ["meter-0000000 quiet"]).then_some(())
    })
    .await;

    assert_eq!(
        listed(&owner, "only=active&within=2h").await,
        ["meter-0000000 active"]
    );
    assert_eq!(listed(&owner, "only=quiet&within=2h").await, [""; 0]);
    assert_eq!(
        listed(&owner, "only=quiet&within=30m").await,
        ["meter-0000000 quiet"]
    );
}

#[tokio::test]
async fn a_device_of_the_app_is_listed_with_the_alarm_of_its_object() {
    let code = r#"export const Meter = { initial: {}, report(me, leaks) { me.state.seen = 1; me.alarm("leak", leaks); } };
        export default { async fetch(request, ctx) {
          await ctx.call("Meter", ctx.device.id, "report", await request.json());
          return new Response("");
        } };"#;
    let (vendor, node, owner) = start_app(
        &format!("{SETUP}objects.Meter = {{ bucket = \"meters\" }}"),
        code,
    )
    .await;
    for (id, leaks) in [("m-dry", "false"), ("m-wet", "true")] {
        assert_eq!(
            call(
                &vendor.device(&node.url().await, id),
                "POST",
                "/app/",
                &[],
                leaks
            )
            .await
            .status,
            200
        );
    }

    assert_eq!(listed(&owner, "only=alarm").await, ["m-wet active"]);
    assert_eq!(
        get(&owner, "devices").await["devices"][1]["alarms"],
        json!(["leak"])
    );
    for path in ["/devices", "/fleets/meters", "/application/objects"] {
        let page = call(&owner, "GET", path, &[], "").await;
        assert!(page.text().contains("m-dry"), "{path}: {}", page.text());
        assert!(page.text().contains("leak"), "{path}: {}", page.text());
    }
}

mod long {
    use std::time::Instant;

    use super::{call, cluster, definition, factory, get, restart_with_old_contacts, set_up};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_pages_work_with_a_million_devices() {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes = cluster(dir.path(), 3).await;
        set_up(&nodes[0], definition(&factory())).await;
        for node in &mut nodes {
            restart_with_old_contacts(node, 0..1_000_000).await;
        }

        let owner = nodes[0].owner();
        for (path, expected) in [
            ("/devices", "meter-0000049"),
            ("/devices?after=meter-0999990", "meter-0999999"),
            ("/devices?search=999999", "meter-0999999"),
            ("/devices?only=active", "No device matches"),
            ("/fleets/meters", "meter-0000000"),
            ("/fleets/meters/device?id=meter-0999999", "Quiet"),
            ("/", "≈"),
        ] {
            let began = Instant::now();
            let page = call(&owner, "GET", path, &[], "").await;
            eprintln!("{path}: {:?}", began.elapsed());
            assert!(page.text().contains(expected), "{path}");
            assert!(!page.text().contains("is left out"), "{path}");
        }

        let known = get(&owner, "devices").await["counts"]["known"]
            .as_u64()
            .unwrap();
        assert!(known.abs_diff(1_000_000) < 100_000, "{known}");
        let metrics = call(&owner, "GET", "/metrics", &[], "").await;
        eprintln!(
            "{known} counted; {:?}",
            metrics
                .text()
                .lines()
                .find(|it| it.starts_with("process_resident"))
        );
    }
}
