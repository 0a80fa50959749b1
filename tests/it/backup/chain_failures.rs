//! Backup chains under damaged files, wrong clocks, full disks and failed machines.

use std::ops::Range;

use hyper::Method;
use ringfort::base::time::{self, WallTime};
use ringfort::runtime::drill::DRILL_FILE_VAR;
use serde_json::{Value, json};

use crate::support::apps::set;
use crate::support::backup::{ask, fill, saved_moment, values};
use crate::support::chains::{
    Site, change, file_name, periods, plan, restore, restored, start_with_s3,
};
use crate::support::cluster::{Cluster, kill};
use crate::support::manual::shell;
use crate::support::metrics::{metric, metric_sum};
use crate::support::queues::until_alarm;
use crate::support::s3::Mock;
use crate::support::timing::{poll_fast, until};
use crate::support::{Node, bundle, eventually, send};

#[tokio::test]
async fn a_damaged_increment_is_named_and_earlier_times_still_restore() {
    let site = Site::start().await;
    let owner = &site.owner;
    change(owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    site.begin_chain().await;
    let mut moments = Vec::new();
    for value in ["1", "2", "3"] {
        change(owner, "PUT", "/v1/kv/b/k", value).await;
        moments.push(saved_moment(owner).await);
    }

    let damaged = site.increments()[1].clone();
    let mut bytes = std::fs::read(&damaged).unwrap();
    bytes[30] ^= 1;
    std::fs::write(&damaged, bytes).unwrap();

    let refusal = restore(
        owner,
        json!({ "at": moments[2], "buckets": ["b"], "as": "late" }),
    )
    .await;
    assert_eq!(refusal.status, 422);
    assert!(refusal.text().contains(file_name(&damaged)), "{refusal:?}");
    until_alarm(owner, "backup_damaged", true).await;

    restored(
        owner,
        json!({ "at": moments[0], "buckets": ["b"], "as": "early" }),
    )
    .await;
    assert_eq!(ask(owner, "GET", "/v1/kv/early/k", "").await.text(), "1");

    // A new base has replaced the chain.
    let at = saved_moment(owner).await;
    restored(owner, json!({ "at": at, "buckets": ["b"], "as": "new" })).await;
    assert_eq!(ask(owner, "GET", "/v1/kv/new/k", "").await.text(), "3");
}

#[tokio::test]
async fn damage_is_left_out_of_the_periods_and_is_remembered_after_a_restart() {
    let mut site = Site::start().await;
    change(&site.owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    site.begin_chain().await;
    change(&site.owner, "PUT", "/v1/kv/b/k", "1").await;
    let lost_moment = saved_moment(&site.owner).await;

    std::fs::write(&site.increments()[0], "overwritten").unwrap();
    let request = json!({ "at": lost_moment, "buckets": ["b"], "as": "copy" });
    assert_eq!(restore(&site.owner, request).await.status, 422);
    saved_moment(&site.owner).await;
    site.node.kill();
    let node = Node::start(&site.node.data).await;

    until_alarm(&node.owner(), "backup_damaged", true).await;
    let [[_, hole_start], [hole_end, _]] = &*periods(&node.owner()).await else {
        panic!("no hole in {:?}", periods(&node.owner()).await);
    };
    assert!(*hole_start < lost_moment, "{hole_start}");
    assert!(lost_moment < *hole_end, "{hole_end}");

    let (_, files) = bundle::unpacked(&node, json!({})).await;
    let (_, part) = files
        .iter()
        .find(|(name, _)| name.ends_with("/backups.json"))
        .unwrap();
    let part: Value = serde_json::from_slice(part).unwrap();
    assert_eq!(
        part["chains"][0]["holes"][0]["since"], *hole_start,
        "{part}"
    );
}

#[tokio::test]
async fn a_lost_site_gets_its_newest_content_although_its_clock_was_once_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, drill) = (dir.path().join("backups"), dir.path().join("drill"));
    std::fs::create_dir(&backups).unwrap();
    let environment = [
        ("RINGFORT_BACKUP_DIR", backups.to_str().unwrap()),
        ("RINGFORT_BACKUP_INCREMENTS", "1s"),
        (DRILL_FILE_VAR, drill.to_str().unwrap()),
    ];
    let start = async |name: &str, ahead_s: u64| {
        std::fs::write(&drill, format!("age={ahead_s}")).unwrap();
        Node::start_with(&dir.path().join(name), &[], &environment).await
    };

    for (ahead_s, bucket) in [(3600, "misdated"), (0, "newest")] {
        let node = start("lost", ahead_s).await;
        let owner = node.owner();
        change(&owner, "PUT", &format!("/v1/buckets/{bucket}"), "{}").await;
        let created_s = WallTime::now().as_millis() / 1000 + ahead_s;
        until("an increment", async || {
            let current_s = metric(&owner, "ringfort_backup_current_timestamp_seconds").await;
            (created_s + 2..created_s + 600).contains(&current_s)
        })
        .await;

        let [_, last_time] = periods(&owner).await.pop().unwrap();
        assert!(
            last_time < time::rfc3339((created_s + 600) * 1000),
            "{last_time}"
        );
    }

    let successor = start("successor", 7200).await;
    let report = restored(&successor.owner(), json!({ "at": "now" })).await;
    assert_eq!(report["buckets"], json!(["misdated", "newest"]));
}

#[tokio::test]
async fn the_check_finds_a_missing_increment_and_a_new_base_follows() {
    let site = Site::start().await;
    let owner = &site.owner;
    change(owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    site.begin_chain().await;
    change(owner, "PUT", "/v1/kv/b/k", "1").await;
    saved_moment(owner).await;

    std::fs::remove_file(&site.increments()[0]).unwrap();
    change(owner, "PUT", "/v1/kv/b/other", "2").await;

    until_alarm(owner, "backup_damaged", true).await;
    let at = saved_moment(owner).await;
    restored(owner, json!({ "at": at, "buckets": ["b"], "as": "copy" })).await;
    assert_eq!(values(owner, "copy").await.len(), 2);
}

#[tokio::test]
async fn the_check_takes_a_read_error_for_damage() {
    let site = Site::start().await;
    change(&site.owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    site.begin_chain().await;

    // The check may have read an increment before it is replaced, so repeat with new ones. A link
    // to a directory stands in for a file on a bad sector.
    let link = site.dir.path().join("link");
    eventually("the alarm", async || {
        change(&site.owner, "PUT", "/v1/kv/b/k", "changed").await;
        for path in site.increments().iter().filter(|path| path.is_file()) {
            std::os::unix::fs::symlink(site.dir.path(), &link).unwrap();
            std::fs::rename(&link, path).unwrap();
        }
        let alarms = ask(&site.owner, "GET", "/v1/alarms", "").await;
        alarms.text().contains("backup_damaged").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_restore_is_refused_if_a_finished_chain_has_lost_its_last_increment() {
    let site = Site::start().await;
    let owner = &site.owner;
    fill(owner).await;
    site.begin_chain().await;
    change(owner, "PUT", "/v1/kv/l/k", "in the lost increment").await;
    let at = saved_moment(owner).await;
    let lost_increments = site.increments();
    set(owner, "backup_increments", "off").await;
    until("the end of the chain", async || {
        metric(owner, "ringfort_backup_current_timestamp_seconds").await == 0
    })
    .await;

    std::fs::remove_file(lost_increments.last().unwrap()).unwrap();

    let refusal = restore(owner, json!({ "at": at, "buckets": ["l"], "as": "copy" })).await;
    assert_eq!(refusal.status, 422, "{refusal:?}");
}

#[tokio::test]
async fn a_restore_is_refused_if_the_newest_increment_is_missing() {
    let site = Site::start().await;
    let owner = &site.owner;
    set(owner, "backup_increments", "1h").await;
    change(owner, "PUT", "/v1/buckets/b", r#"{"kind":"lww"}"#).await;
    set(owner, "backup_dir", site.backups.to_str().unwrap()).await;
    until("the base", async || {
        metric(owner, "ringfort_backup_current_timestamp_seconds").await > 0
    })
    .await;

    // With this interval, only a restore causes increments.
    change(owner, "PUT", "/v1/kv/b/k", "1").await;
    restored(
        owner,
        json!({ "at": "now", "buckets": ["b"], "replace": true }),
    )
    .await;
    until("both increments", async || site.increments().len() == 2).await;
    std::fs::remove_file(site.increments().pop().unwrap()).unwrap();

    // The node records an increment just after it has stored the file.
    let request = json!({ "at": "now", "buckets": ["b"], "as": "copy" });
    until("the refusal", async || {
        plan(owner, request.clone()).await.status == 422
    })
    .await;
}

#[tokio::test]
async fn a_change_of_the_directory_is_not_taken_for_damage() {
    let site = Site::start().await;
    fill(&site.owner).await;
    site.begin_chain().await;
    change(&site.owner, "PUT", "/v1/kv/l/k", "not verified yet").await;
    saved_moment(&site.owner).await;

    set(&site.owner, "backup_dir", "backups").await;
    saved_moment(&site.owner).await;

    assert!(!site.node.log().contains("a backup is damaged"));
}

#[tokio::test]
async fn increments_that_keep_failing_raise_an_alarm_until_they_succeed() {
    let (mock, _dir, node) = start_with_s3().await;
    let owner = node.owner();
    mock.configure(&owner).await;
    saved_moment(&owner).await;

    mock.plant(json!([{ "on": "put", "times": 10_000, "status": 403, "code": "AccessDenied" }]))
        .await;
    change(&owner, "PUT", "/v1/kv/l/k", "during the outage").await;
    until_alarm(&owner, "backup_failed", true).await;

    mock.plant(json!([])).await;
    until_alarm(&owner, "backup_failed", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_machine_continues_the_chain_and_no_purged_key_comes_back() {
    let mock = Mock::start().await;
    mock.set_traits(json!({ "page": 1000 })).await;
    let mut cluster = Cluster::start(3).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    cluster.bucket("b", json!({ "kind": "lww" })).await;
    for key in 0..20 {
        change(&clients[0], "PUT", &format!("/v1/kv/b/{key}"), "old").await;
    }
    set(&clients[0], "backup_increments", "1s").await;
    mock.configure(&clients[0]).await;
    saved_moment(&clients[0]).await;

    // The deletions are old enough to be purged before an increment can save them.
    mock.plant(json!([{ "on": "put", "times": 10_000, "status": 403, "code": "AccessDenied" }]))
        .await;
    for key in 0..10 {
        change(&clients[0], "DELETE", &format!("/v1/kv/b/{key}"), "").await;
    }
    until("many failed increments", async || {
        metric_sum(&clients, "ringfort_backup_increment_failures_total").await >= 40
    })
    .await;
    assert_eq!(
        metric_sum(&clients, "ringfort_purged_graves_total").await,
        0
    );
    mock.plant(json!([])).await;
    until("the purge", async || {
        metric_sum(&clients, "ringfort_purged_graves_total").await >= 30
    })
    .await;

    for victim in 0..3 {
        kill(&cluster, victim).await;
        let survivor = &clients[(victim + 1) % 3];
        until("a write", async || {
            ask(survivor, "PUT", &format!("/v1/kv/b/1{victim}"), "new")
                .await
                .status
                == 200
        })
        .await;
        saved_moment(survivor).await;
        cluster.start_again(victim);
        cluster.ready(victim).await;
    }

    cluster.bucket("has-a-leader", json!({})).await;
    restored(
        &clients[0],
        json!({ "at": "now", "buckets": ["b"], "as": "copy" }),
    )
    .await;
    assert_eq!(
        values(&clients[0], "copy").await,
        values(&clients[0], "b").await
    );
    assert_eq!(
        mock.state().await["completed"].as_array().unwrap().len(),
        1,
        "one base"
    );
}

#[tokio::test]
async fn the_alarm_ends_when_a_damaged_increment_is_put_back() {
    let site = Site::start().await;
    let owner = &site.owner;
    fill(owner).await;
    site.begin_chain().await;
    change(owner, "PUT", "/v1/kv/l/k", "1").await;
    let at = saved_moment(owner).await;
    let increment = site.increments().remove(0);
    let intact_bytes = std::fs::read(&increment).unwrap();
    std::fs::write(&increment, "overwritten").unwrap();
    let request = json!({ "at": at, "buckets": ["l"], "as": "copy" });
    assert_eq!(restore(owner, request).await.status, 422);
    until_alarm(owner, "backup_damaged", true).await;

    std::fs::write(&increment, intact_bytes).unwrap();

    until_alarm(owner, "backup_damaged", false).await;
}

#[tokio::test]
async fn the_full_check_finds_that_a_finished_chain_has_lost_its_base() {
    let site = Site::start_with_adjustable_clock().await;
    let owner = &site.owner;
    fill(owner).await;
    site.begin_chain().await;
    let request = json!({ "at": "now", "buckets": ["l"], "as": "copy" });
    let base_name = async || {
        plan(owner, request.clone()).await.json()["base"]
            .as_str()
            .map(str::to_owned)
    };
    let first_base = base_name().await.unwrap();
    set(owner, "backup_without", "s").await;
    until("a second chain", async || {
        base_name().await.is_some_and(|name| name != first_base)
    })
    .await;

    std::fs::remove_file(site.backups.join(&first_base)).unwrap();
    site.set_clock_ahead(86_400);

    until_alarm(owner, "backup_damaged", true).await;
}

#[tokio::test]
async fn a_moment_with_known_damage_gives_way_to_an_earlier_one_in_the_other_place() {
    let (site, mock) = (Site::start().await, Mock::start().await);
    let owner = &site.owner;
    fill(owner).await;
    set(owner, "backup_increments", "1h").await;
    let first_plan_in = async |place: &str| {
        let request = json!({ "at": "now", "place": place, "buckets": ["l"], "as": "copy" });
        eventually("a base", async || {
            let reply = plan(owner, request.clone()).await;
            (reply.status == 200).then(|| reply.json())
        })
        .await
    };

    mock.set_traits(json!({ "page": 1000 })).await;
    mock.configure(owner).await;
    first_plan_in("s3").await;
    set(owner, "backup_dir", site.backups.to_str().unwrap()).await;
    let later_plan = first_plan_in("machines").await;
    let at = &later_plan["at"];

    let base = site.backups.join(later_plan["base"].as_str().unwrap());
    let mut bytes = std::fs::read(&base).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&base, bytes).unwrap();
    let request = json!({ "at": at, "place": "machines", "buckets": ["l"], "as": "copy" });
    assert_eq!(restore(owner, request).await.status, 422);

    let plan = plan(owner, json!({ "at": at, "buckets": ["l"], "as": "copy" })).await;

    assert_eq!(plan.json()["place"], "s3");
}

#[tokio::test]
async fn a_restore_is_refused_if_a_full_backup_is_newer_than_the_active_chain() {
    let site = Site::start().await;
    let owner = &site.owner;
    set(owner, "backup_increments", "1h").await;
    fill(owner).await;
    set(owner, "backup_dir", site.backups.to_str().unwrap()).await;
    until("the base", async || {
        metric(owner, "ringfort_backup_current_timestamp_seconds").await > 0
    })
    .await;

    let name = format!("ringfort-other-{}.backup.gz", WallTime::now().as_millis());
    let file = ask(owner, "GET", "/v1/backup", "").await.body;
    std::fs::write(site.backups.join(name), file).unwrap();

    let refusal = plan(
        owner,
        json!({ "at": "now", "buckets": ["l"], "as": "copy" }),
    )
    .await;
    assert_eq!(refusal.status, 422, "{refusal:?}");
}

#[tokio::test]
async fn increments_that_wait_for_the_clock_raise_an_alarm_and_promise_no_undo() {
    let site = Site::start_with_adjustable_clock().await;
    let owner = &site.owner;
    fill(owner).await;
    let at = site.begin_chain().await;
    site.set_clock_ahead(280);
    let ahead_s = WallTime::now().as_millis() / 1000 + 280;
    until("an increment with the wrong time", async || {
        metric(owner, "ringfort_backup_current_timestamp_seconds").await >= ahead_s
    })
    .await;

    site.set_clock_ahead(0);

    until_alarm(owner, "backup_failed", true).await;
    let plan = plan(
        owner,
        json!({ "at": at, "buckets": ["l"], "replace": true }),
    )
    .await;
    assert_eq!(plan.json()["replaces"][0]["undoable"], false);
}

#[tokio::test]
async fn a_full_disk_does_not_keep_a_new_chain_out_of_s3() {
    let (mock, _dir, node) = start_with_s3().await;
    let owner = node.owner();
    mock.configure(&owner).await;
    saved_moment(&owner).await;
    std::fs::write(
        node.data.join("ringfort.toml"),
        "disk_reserve = \"1000000GiB\"\n",
    )
    .unwrap();
    shell(&node, "ringfort config reload", 0);
    until_alarm(&owner, "disk_full", true).await;

    set(&owner, "backup_without", "s").await;

    until("a second base", async || {
        mock.state().await["completed"].as_array().unwrap().len() == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_machine_stops_the_chain_in_its_directory_but_not_that_in_s3() {
    let mock = Mock::start().await;
    mock.set_traits(json!({ "page": 1000 })).await;
    let cluster = Cluster::start(3).await;
    let shared_dir = tempfile::tempdir().unwrap();
    cluster.bucket("b", json!({ "kind": "lww" })).await;
    cluster.bucket("cache", json!({ "n": 1 })).await;
    let admin = cluster.client(0);
    change(&admin, "PUT", "/v1/kv/b/k", "1").await;
    set(&admin, "backup_increments", "1s").await;
    set(&admin, "backup_without", "cache").await;
    set(&admin, "backup_dir", shared_dir.path().to_str().unwrap()).await;
    let request = json!({ "at": saved_moment(&admin).await, "buckets": ["b"], "replace": true });
    let base_name = plan(&admin, request.clone()).await.json()["base"].take();
    let is_writer = |node: &usize| {
        base_name
            .as_str()
            .unwrap()
            .starts_with(&format!("ringfort-n{}-", node + 1))
    };
    let writer = (0..3).find(is_writer).unwrap();
    let survivor = cluster.client((writer + 1) % 3);

    kill(&cluster, writer).await;
    until("no undo is promised", async || {
        plan(&survivor, request.clone()).await.json()["replaces"][0]["undoable"] == false
    })
    .await;

    // The excluded bucket has lost its only replica of some partitions, which must not matter.
    mock.configure(&survivor).await;
    saved_moment(&survivor).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_restore_of_a_lost_site_resumes_with_the_same_request() {
    /// Enough to outlast the kill.
    const ROWS: usize = 60_000;

    let lost = Site::start().await;
    fill(&lost.owner).await;
    let rows: String = (0..ROWS).map(|row| format!("{row},1\n")).collect();
    change(
        &lost.owner,
        "POST",
        "/v1/buckets/empty/import?format=csv",
        &format!("id,x\n{rows}"),
    )
    .await;
    let request = json!({ "at": lost.begin_chain().await });
    let mut successor = lost.spare("successor").await;
    let headers = [
        ("content-type", "application/json"),
        ("accept", "application/x-ndjson"),
    ];
    let path = "/v1/restore-points/restore";
    let _running = send(
        &successor.owner(),
        Method::POST,
        path,
        &headers,
        request.to_string(),
    )
    .await;
    poll_fast("the first bucket", async || {
        let reply = ask(&successor.owner(), "GET", "/v1/buckets/l", "").await;
        (reply.status == 200).then_some(())
    })
    .await;
    successor.kill();

    let successor = lost.spare("successor").await;
    restored(&successor.owner(), request).await;

    assert_eq!(values(&successor.owner(), "empty").await.len(), ROWS);
}

#[tokio::test]
async fn the_command_restores_the_planned_moment_after_the_clock_was_behind() {
    let site = Site::start_with_adjustable_clock().await;
    let owner = &site.owner;
    fill(owner).await;
    let now_s = WallTime::now().as_millis() / 1000;
    let until_chain_is_dated = async |seconds: Range<u64>| {
        until("an increment with that time", async || {
            seconds.contains(&metric(owner, "ringfort_backup_current_timestamp_seconds").await)
        })
        .await
    };

    // The first round gives the first chain a past, which the second chain then overlaps.
    for _ in 0..2 {
        site.set_clock_ahead(-600);
        until("the wrong clock", async || {
            let plan = plan(owner, json!({ "at": time::rfc3339(now_s * 1000) })).await;
            plan.json()["code"] == "out_of_range"
        })
        .await;
        set(owner, "backup_dir", site.backups.to_str().unwrap()).await;
        until_chain_is_dated(1..now_s - 300).await;
        site.set_clock_ahead(0);
        until_chain_is_dated(now_s..u64::MAX).await;
    }

    let request = json!({ "at": "now", "buckets": ["l"], "as": "copy" });
    let planned_at = plan(owner, request).await.json()["at"].take();
    let report = shell(
        &site.node,
        "ringfort restore --at now --bucket l --as copy --json 2>/dev/null",
        0,
    );
    assert_eq!(
        serde_json::from_str::<Value>(&report).unwrap()["made"],
        planned_at
    );
}

#[tokio::test]
async fn a_time_whose_base_is_lost_is_not_restored_from_the_chain_before() {
    let site = Site::start().await;
    let owner = &site.owner;
    fill(owner).await;
    site.begin_chain().await;
    let mut request = json!({ "at": "now", "buckets": ["l"], "as": "copy" });
    let first_base = plan(owner, request.clone()).await.json()["base"].take();
    set(owner, "backup_without", "s").await;
    let second_base = eventually("a second chain", async || {
        let base = plan(owner, request.clone()).await.json()["base"].take();
        (base.is_string() && base != first_base).then_some(base)
    })
    .await;
    change(owner, "PUT", "/v1/kv/l/k", "only in the second chain").await;
    request["at"] = saved_moment(owner).await.into();

    std::fs::remove_file(site.backups.join(second_base.as_str().unwrap())).unwrap();

    let refusal = plan(owner, request).await;
    assert_eq!(refusal.status, 422, "{refusal:?}");
}

#[tokio::test]
async fn a_plan_finds_a_gap_in_the_chain_that_would_save_the_undo() {
    let site = Site::start().await;
    let owner = &site.owner;
    set(owner, "backup_increments", "1h").await;
    fill(owner).await;
    set(owner, "backup_dir", site.backups.to_str().unwrap()).await;
    let current_s = async || metric(owner, "ringfort_backup_current_timestamp_seconds").await;
    until("the base", async || current_s().await > 0).await;
    let mut request = json!({ "at": "now", "buckets": ["l"], "replace": true });
    request["at"] = plan(owner, request.clone()).await.json()["at"].take();

    // With this interval, only a restore causes increments, and no regular check is due.
    change(owner, "PUT", "/v1/kv/l/k", "1").await;
    restored(owner, request.clone()).await;
    std::fs::remove_file(&site.increments()[0]).unwrap();
    assert_eq!(plan(owner, request).await.status, 200);

    until_alarm(owner, "backup_damaged", true).await;
}
