//! Damage on a lone machine, which has no other copy: what goes on beside it, and what its repair
//! keeps.

use std::fs;
use std::path::{Path, PathBuf};

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::apps::Vendor;
use crate::support::cluster::Cluster;
use crate::support::copies::{restart, stop};
use crate::support::queues::until_alarm;
use crate::support::timing::until;
use crate::support::{Node, call, damage, eventually, register, sinks};

const DAY_S: u64 = 86_400;
const APP: &str = "export const Door = {
      initial: { note: '', rings: 0 },
      arm(me, note) { me.state.note = note; me.wakeAt = me.now + 86_400_000; },
      wake(me) { me.state.rings += 1; },
    };";

async fn apply_app(cluster: &Cluster) {
    let vendor = Vendor::new();
    vendor.write("app.js", APP);
    vendor.pack_setup("1", "objects.Door.bucket = 'doors'");
    vendor.apply_unsigned(cluster).await;
}

async fn arm(owner: &Client, id: &str, note: &str) {
    let document = json!({ "class": "Door", "id": id, "method": "arm", "argument": note });
    until("a call", async || {
        ask(owner, "POST", "app/call", document.clone())
            .await
            .status
            == 200
    })
    .await;
}

fn position_of(text: &str, file: &Path) -> Option<usize> {
    fs::read(file)
        .ok()?
        .windows(text.len())
        .position(|window| window == text.as_bytes())
}

fn flip_bit_in(text: &str, files: &[PathBuf]) {
    let (file, at) = files
        .iter()
        .find_map(|file| Some((file, position_of(text, file)?)))
        .expect(text);
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

/// Destroys the control entry that has this text, and the copy of the control state. Returns the
/// doctor's report.
async fn lose_control_entry(cluster: &mut Cluster, text: &str) -> String {
    let data = cluster.data(0);
    stop(cluster, 0).await;
    flip_bit_in(text, &[data.join("control/000000000001.seg")]);
    fs::remove_file(data.join("control.copy")).unwrap();

    let report = damage::accept_loss(&data, "control");
    restart(cluster, &[0]).await;
    report
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_values_of_buckets_whose_ids_are_lost_can_be_moved_back() {
    let mut cluster = Cluster::start(1).await;
    let owner = cluster.owner(0);
    let buckets = buckets_of_each_kind();
    let value_of = |name: &str| json!({ "cents": 5, "of": name });
    for (name, definition, method, path) in &buckets {
        cluster.bucket(name, definition.clone()).await;
        write_value(&owner, name, method, path, value_of(name)).await;
    }
    ask(
        &owner,
        "PATCH",
        "kv/wallets/k",
        json!({ "of": { "set": "wallets" } }),
    )
    .await;

    // The values so far then outgrow the journal's first segment, and are only in tables.
    write_large_values(&owner).await;
    let (held, _) = register::furnish(&owner, "gate").await;
    let state = call(&owner, "GET", "/v1/register/devices/gate/state", &[], "")
        .await
        .body;
    apply_app(&cluster).await;
    arm(&owner, "front", "kept").await;

    let report = lose_control_entry(&mut cluster, "destroyed").await;
    until_alarm(&owner, "restore_unfinished", true).await;
    let listed = get(&owner, "buckets").await["buckets"].take();
    let mut recovered: Vec<_> = listed
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|it| it["name"].as_str())
        .collect();
    recovered.retain(|name| name.starts_with("ringfort.recovered."));
    recovered.sort_by_key(|name| (name.len(), *name));

    let backup = call(&owner, "GET", "/v1/backup", &[], "").await.body;
    let move_back = async |source: &str, name: &str| {
        assert!(report.contains(source), "{report}");
        let path = format!("/v1/restore?bucket={source}&as={name}&replace=true");
        let restored = call(&owner, "POST", &path, &[], backup.clone()).await;
        assert_eq!(restored.status, 200, "{restored:?} after {report}");
    };

    for ((name, _, _, path), source) in buckets.iter().zip(&recovered) {
        move_back(source, name).await;
        let path = path.replace("NAME?", "NAME/jobs?").replace("NAME", name);
        let read = call(&owner, "GET", &format!("/v1/{path}"), &[], "").await;
        assert!(
            read.text().contains(&value_of(name).to_string()),
            "{read:?}"
        );
    }

    for source in &recovered[buckets.len()..] {
        if has_key(&owner, source, "gate").await {
            move_back(source, "devices").await;
        } else if has_key(&owner, source, "front").await {
            move_back(source, "doors").await;
        }
    }
    assert_eq!(
        call(&owner, "GET", "/v1/register/devices/gate/state", &[], "")
            .await
            .body,
        state
    );
    assert_eq!(
        held.send(&owner, "1").await.status,
        409,
        "its fence is over"
    );
    assert_eq!(get(&owner, "kv/doors/front").await["state"]["note"], "kept");

    for source in recovered {
        assert!(
            ask(&owner, "DELETE", &format!("buckets/{source}"), Value::Null)
                .await
                .status
                < 300
        );
    }
    until_alarm(&owner, "restore_unfinished", false).await;
    apply_app(&cluster).await;
    assert!(ask(&owner, "POST", "app/start", Value::Null).await.status < 300);
    cluster.cut(&format!("age={}", 2 * DAY_S));
    until("the timer", async || {
        get(&owner, "kv/doors/front").await["state"]["rings"] == 1
    })
    .await;
}

/// The name and definition of each bucket, and the method and path that write to it.
fn buckets_of_each_kind() -> [(&'static str, Value, &'static str, &'static str); 6] {
    [
        (
            "destroyed",
            json!({ "partition_by": "prefix" }),
            "PUT",
            "kv/NAME/a/k",
        ),
        ("scans", json!({ "kind": "file" }), "PUT", "files/NAME/k"),
        ("accounts", json!({ "kind": "strong" }), "PUT", "kv/NAME/k"),
        ("baskets", json!({ "kind": "siblings" }), "PUT", "kv/NAME/k"),
        (
            "wallets",
            json!({ "kind": "map", "fields": { "cents": "strong" } }),
            "PUT",
            "kv/NAME/k",
        ),
        (
            "orders",
            json!({ "kind": "queue" }),
            "POST",
            "queue/NAME?group=k",
        ),
    ]
}

async fn write_value(owner: &Client, name: &str, method: &str, path: &str, value: Value) {
    let response = match name {
        "wallets" => {
            ask(
                owner,
                "PATCH",
                "kv/wallets/k",
                json!({ "cents": { "set": 5 } }),
            )
            .await
        }
        _ => ask(owner, method, &path.replace("NAME", name), value).await,
    };
    assert!(response.status < 300, "{response:?}");
}

async fn write_large_values(owner: &Client) {
    for _ in 0..3 {
        assert_eq!(
            call(
                owner,
                "PUT",
                "/v1/kv/accounts/large",
                &[],
                vec![b'p'; 600_000]
            )
            .await
            .status,
            200
        );
    }
}

async fn has_key(owner: &Client, source: &str, key: &str) -> bool {
    call(
        owner,
        "GET",
        &format!("/v1/kv/{source}?prefix={key}"),
        &[],
        "",
    )
    .await
    .text()
    .contains(key)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_files_that_are_put_back_give_no_bucket_the_values_of_another() {
    let mut cluster = Cluster::start(1).await;
    let (owner, data) = (cluster.owner(0), cluster.data(0));
    let old = cluster.dir.path().join("old");
    stop(&cluster, 0).await;
    damage::copy(&data, &old);

    restart(&mut cluster, &[0]).await;
    cluster.bucket("salaries", json!({})).await;
    ask(&owner, "PUT", "kv/salaries/k", json!("secret")).await;
    stop(&cluster, 0).await;
    fs::remove_dir_all(data.join("control")).unwrap();
    for name in ["control", "control.copy"] {
        damage::copy(&old.join(name), &data.join(name));
    }

    cluster.start_again(0);
    until("the refused start", async || {
        data.join("control/OUTDATED").exists()
    })
    .await;
    until("the exit", async || {
        damage::text(&damage::doctor(&data, &[], "")).contains("older than the stored data")
    })
    .await;
    let report = damage::accept_loss(&data, "control");
    restart(&mut cluster, &[0]).await;

    cluster.bucket("notices", json!({})).await;
    assert_eq!(
        call(&owner, "GET", "/v1/kv/notices/k", &[], "")
            .await
            .status,
        404
    );
    let recovered = report
        .split('`')
        .find(|text| text.starts_with("ringfort.recovered."))
        .unwrap();
    assert_eq!(get(&owner, &format!("kv/{recovered}/k")).await, "secret");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_copy_stays_one_without_the_entry_that_marks_it() {
    let site = Cluster::start(1).await;
    site.bucket("orders", json!({})).await;
    let backup = call(&site.owner(0), "GET", "/v1/backup", &[], "")
        .await
        .body;
    let site_id = get(&site.owner(0), "status").await["cluster"].take();

    let mut copy = Cluster::start(1).await;
    assert_eq!(
        call(&copy.owner(0), "POST", "/v1/restore", &[], backup)
            .await
            .status,
        200
    );
    lose_control_entry(&mut copy, site_id.as_str().unwrap()).await;
    assert_eq!(
        call(&copy.owner(0), "POST", "/v1/promote", &[], "")
            .await
            .json()["was_copy"],
        true
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_control_directory_is_noticed_and_its_copy_has_the_last_setting() {
    let mut cluster = Cluster::start(1).await;
    let (owner, data) = (cluster.owner(0), cluster.data(0));
    ask(
        &owner,
        "PUT",
        "settings/cors_origins",
        json!({ "value": ["https://kept.example"] }),
    )
    .await;
    until("the copy", async || {
        position_of("kept.example", &data.join("control.copy")).is_some()
    })
    .await;

    fs::remove_dir_all(data.join("control")).unwrap();
    until_alarm(&owner, "files_gone", true).await;

    stop(&cluster, 0).await;
    damage::accept_loss(&data, "control");
    restart(&mut cluster, &[0]).await;
    assert!(
        get(&owner, "config")
            .await
            .to_string()
            .contains("kept.example")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_presence_and_backups_go_on_beside_lost_keys() {
    /// So many that the partitions of a lost block have intact keys too.
    const OBJECTS: usize = 1000;
    const DEVICES: usize = 100;

    let mut cluster = Cluster::start(1).await;
    let (owner, data) = (cluster.owner(0), cluster.data(0));
    archive_old_tariff(&cluster, &owner, &data).await;

    apply_app(&cluster).await;
    cluster.bucket("orders", json!({})).await;
    ask(&owner, "PUT", "kv/orders/k", json!("a lost order")).await;
    for number in 0..OBJECTS {
        arm(
            &owner,
            &format!("d{number}"),
            if number == 0 { "a lost door" } else { "" },
        )
        .await;
    }
    for number in 0..DEVICES {
        let (value, ttl) = if number == 0 {
            ("a lost device", "10m")
        } else {
            ("", "8s")
        };
        assert!(
            ask(
                &owner,
                "PUT",
                &format!("presence/orders/d{number}?ttl={ttl}"),
                json!(value)
            )
            .await
            .status
                < 300
        );
    }
    damage::outgrow_the_first_segment(&owner).await;
    damage::outgrow_the_first_segment(&owner).await;

    stop(&cluster, 0).await;
    for text in [
        "an old tariff",
        "a lost order",
        "a lost door",
        "a lost device",
    ] {
        flip_bit_in(text, &damage::tables(&data));
    }
    restart(&mut cluster, &[0]).await;
    until_alarm(&owner, "scrub_failed", true).await;

    ask(
        &owner,
        "PUT",
        "sinks/archive",
        json!({ "buckets": ["orders"], "to": "pull" }),
    )
    .await;
    sinks::until(&owner, "archive", "its error", |sink| {
        sink["last_error"].is_string()
    })
    .await;

    for number in 0..DEVICES {
        let path = format!("/v1/presence/orders/d{number}");
        until("a departure", async || {
            call(&owner, "GET", &path, &[], "").await.status != 200
        })
        .await;
    }

    cluster.cut(&format!("age={}", 3 * DAY_S));
    for number in 0..OBJECTS {
        let path = format!("/v1/kv/doors/d{number}");
        let is_lost_or_rung = async || {
            let door = call(&owner, "GET", &path, &[], "").await;
            door.status == 500 || door.json()["state"]["rings"] == 1
        };
        until("a timer", is_lost_or_rung).await;
    }

    stop(&cluster, 0).await;
    damage::accept_loss(&data, "objects");
    restart(&mut cluster, &[0]).await;
    let backup = eventually("a backup", async || {
        Some(call(&owner, "GET", "/v1/backup", &[], "").await)
            .filter(|response| response.status == 200)
    });
    let backup = backup.await.body;

    check_restored_tariff(&cluster, backup).await;
}

async fn archive_old_tariff(cluster: &Cluster, owner: &Client, data: &Path) {
    for version in ["an old tariff", "a new tariff"] {
        assert!(
            ask(owner, "PUT", "documents/tariff", json!(version))
                .await
                .status
                < 300
        );
    }
    cluster.cut(&format!("age={DAY_S}"));
    until("the archive", async || {
        position_of("an old tariff", &data.join("journal/000000000001.seg")).is_some()
    })
    .await;
}

async fn check_restored_tariff(cluster: &Cluster, backup: Vec<u8>) {
    let spare = Node::start(&cluster.dir.path().join("spare")).await;
    let restored = call(
        &spare.owner(),
        "POST",
        "/v1/restore?without_app=true",
        &[],
        backup,
    )
    .await;
    assert_eq!(restored.status, 200, "{restored:?}");
    assert_eq!(
        get(&spare.owner(), "documents/tariff").await,
        "a new tariff"
    );
    let old = call(
        &spare.owner(),
        "GET",
        "/v1/documents/tariff/versions/1",
        &[],
        "",
    )
    .await;
    assert_eq!(old.problem(), (500, "corrupt".to_owned()));
}
