//! A disk that fills up: writes are refused honestly, everything else goes on, and room alone mends
//! it.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Pid;
use serde_json::{Value, json};

use crate::support::disk::{RESERVE, SmallDisk, has_alarm};
use crate::support::timing::poll_fast;
use crate::support::wire::{self, Readings, Wire};
use crate::support::{Ask, BINARY, Node, call, copies, damage, eventually, faults, timing};

/// Writers that go on whatever they are told, until asked to stop; they return what was acked.
async fn write_on(
    node: &Node,
    token: &str,
    stop: &Arc<AtomicBool>,
) -> Vec<tokio::task::JoinHandle<Vec<String>>> {
    const WRITERS: usize = 16;
    let url = node.url().await;
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let stop = Arc::clone(stop);
        let url = url.clone();
        let token = token.to_owned();
        writers.push(tokio::spawn(async move {
            let mut acked = Vec::new();
            let mut wire = Wire::open(&url, &token).await;
            for n in 0.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let key = format!("{writer}-{n}");
                match wire.put("k", &key).await {
                    Some((200, _)) => acked.push(key),
                    Some((503 | 504 | 507, _)) => {}
                    Some((status, body)) => panic!("{status} {}", String::from_utf8_lossy(&body)),
                    // The worker ended; nobody listens there until the next one is up, on another
                    // port.
                    None => break,
                }
            }
            acked
        }));
    }
    writers
}

/// A node that starts and finds no room, and what it holds. The directory goes last.
struct Roomless {
    node: Node,
    disk: SmallDisk,
    dir: tempfile::TempDir,
    token: String,
    keys: Vec<String>,
}

async fn roomless() -> Roomless {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::new(dir.path(), 192);
    let data = disk.data();
    let mut node = Node::start_with(&data, &[], &[RESERVE]).await;
    let token = wire::prepare(&node, "k").await;
    let mut wire = Wire::open(&node.url().await, &token).await;
    let keys: Vec<String> = (0..2000).map(|n| format!("{n}")).collect();
    for key in &keys {
        assert_eq!(wire.put("k", key).await.unwrap().0, 200);
    }
    node.stop();

    // The salvage of a table needs room.
    let table = damage::tables(&data).pop().unwrap();
    damage::cut(&table, table.metadata().unwrap().len() - 1);
    disk.fill(0);
    node = Node::spawn(&data, &[], &[RESERVE]);
    Roomless {
        node,
        disk,
        dir,
        token,
        keys,
    }
}

/// With some bytes left, more than the reserve, the index fails and the node starts anew while
/// there is next to no room.
async fn fill_up_and_make_room(leave: u64) {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::new(dir.path(), 192);
    let data = disk.data();
    // As good as no reserve: writes are taken to the last byte.
    let reserve = ("RINGFORT_DISK_RESERVE", "1KiB");
    let mut node = Node::start_with(&data, &[], &[reserve]).await;
    let token = wire::prepare(&node, "k").await;
    let mut wire = Wire::open(&node.url().await, &token).await;
    assert_eq!(wire.put("k", "first").await.unwrap().0, 200);
    let stop = Arc::new(AtomicBool::new(false));
    let writers = write_on(&node, &token, &stop).await;
    disk.fill(leave);
    timing::until("a write finds the disk full", async || {
        disk.fill(leave);
        !matches!(wire.put("k", "probe").await, Some((200, _)))
    })
    .await;
    // What the index wants to flush finds no room either.
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(7);
    timing::until("the full disk has lasted", async || {
        disk.fill(leave);
        std::time::Instant::now() >= deadline
    })
    .await;
    stop.store(true, Ordering::Relaxed);
    let mut acked = vec!["first".to_owned()];
    for writer in writers {
        acked.extend(writer.await.unwrap());
    }
    disk.make_room();
    // A worker whose index found no room takes writes until its next look at the disk, and then
    // starts anew.
    timing::until(
        "writes are taken again, by a worker that stays",
        async || {
            let Some(mut wire) = Wire::reach(&node, &token).await else {
                return false;
            };
            let is_taken = matches!(wire.put("k", "after").await, Some((200, _)));
            tokio::time::sleep(std::time::Duration::from_secs(2)).await;
            is_taken && matches!(wire.put("k", "after").await, Some((200, _)))
        },
    )
    .await;
    acked.push("after".to_owned());
    let all_there = Readings {
        right: acked.len(),
        ..Readings::default()
    };
    assert_eq!(wire::read_all(&node, &token, "k", &acked).await, all_there);
    node.kill();
    node = Node::start_with(&data, &[], &[reserve]).await;
    assert_eq!(wire::read_all(&node, &token, "k", &acked).await, all_there);
    eprintln!(
        "{} acked before and during the full disk, all there",
        acked.len()
    );
}

/// More than any disk has free: a node that is told to keep it refuses every new value.
const NEVER_FREE: (&str, &str) = ("RINGFORT_DISK_RESERVE", "1000000GiB");

#[tokio::test]
async fn a_retry_of_what_is_stored_is_answered_on_a_full_disk_and_an_import_says_what_it_stored() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("node");
    let mut node = Node::start(&data).await;
    let owner = node.owner();
    call(&owner, "PUT", "/v1/buckets/b", &[], "{}").await;
    let named = [("idempotency-key", "one")];
    let first = call(&owner, "PUT", "/v1/kv/b/a", &named, "x").await;
    assert_eq!(first.status, 200);
    node.stop();
    let node = Node::start_with(&data, &[], &[NEVER_FREE]).await;
    let owner = node.owner();
    let again = call(&owner, "PUT", "/v1/kv/b/a", &named, "x").await;
    assert_eq!(
        (again.status, again.json()),
        (200, first.json()),
        "the answer of the first time"
    );
    let refused = call(&owner, "PUT", "/v1/kv/b/a", &[], "y").await;
    assert_eq!(
        (refused.problem(), &refused.json()["outcome"]),
        ((507, "disk_full".into()), &"failed".into())
    );
    let deleted = call(
        &owner,
        "DELETE",
        "/v1/kv/b/a",
        &[(
            "ringfort-context",
            first.json()["context"].as_str().unwrap(),
        )],
        "",
    )
    .await;
    assert_eq!(deleted.status, 200, "deletions go on");
    let import = call(
        &owner,
        "POST",
        "/v1/buckets/b/import?format=csv",
        &[],
        "k,v\n1,2\n",
    )
    .await;
    assert_eq!(import.problem(), (507, "disk_full".into()));
    assert!(
        import.text().contains("nothing was stored"),
        "{}",
        import.text()
    );
}

/// As a copy-on-write file system without a block left: whoever writes into a segment or superblock
/// finds no room.
const NO_BLOCKS: [&str; 5] = [
    "-f",
    "-e",
    "trace=pwrite64",
    "-e",
    "inject=pwrite64:error=ENOSPC",
];

mod root {
    use super::*;

    /// Needs root: it mounts a file system.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn below_the_reserve_writes_are_refused_while_reads_and_deletes_go_on() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::new(dir.path(), 128);
        let data = disk.data();
        let mut node = Node::start_with(&data, &[], &[RESERVE]).await;
        let token = wire::prepare(&node, "k").await;
        let mut wire = Wire::open(&node.url().await, &token).await;
        let mut acked = Vec::new();
        for n in 0..200 {
            let key = format!("before-{n}");
            assert_eq!(wire.put("k", &key).await.unwrap().0, 200);
            acked.push(key);
        }
        disk.fill(16 * 1024 * 1024);
        timing::until("the alarm is raised", async || {
            has_alarm(&node, "disk_full").await
        })
        .await;
        let (status, body) = wire.put("k", "refused").await.unwrap();
        let document: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(
            (
                status,
                document["code"].as_str(),
                document["outcome"].as_str()
            ),
            (507, Some("disk_full"), Some("failed"))
        );
        assert_eq!(wire.get("k", "refused").await.unwrap().0, 404);
        let gone = acked.pop().unwrap();
        let removed = Command::new(BINARY)
            .args(["kv", "rm", "k", &gone])
            .env("RINGFORT_DATA", &data)
            .current_dir(dir.path())
            .output()
            .unwrap();
        assert!(
            removed.status.success(),
            "{}",
            String::from_utf8_lossy(&removed.stderr)
        );
        let all_there = Readings {
            right: acked.len(),
            ..Readings::default()
        };
        assert_eq!(wire::read_all(&node, &token, "k", &acked).await, all_there);
        disk.make_room();
        timing::until("writes are taken again", async || {
            wire.put("k", "after").await.unwrap().0 == 200
        })
        .await;
        assert!(!has_alarm(&node, "disk_full").await);
        assert!(node.stop().success());
        node = Node::start_with(&data, &[], &[RESERVE]).await;
        assert_eq!(wire::read_all(&node, &token, "k", &acked).await, all_there);
        let gone = wire::read_all(&node, &token, "k", &[gone, "refused".to_owned()]).await;
        assert_eq!(
            gone,
            Readings {
                absent: 2,
                ..Readings::default()
            }
        );
    }

    /// Needs root: it mounts a file system.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_disk_without_a_byte_left_costs_no_acked_write_and_the_node_recovers_by_itself() {
        fill_up_and_make_room(0).await;
        fill_up_and_make_room(8 * 1024).await;
    }

    /// Needs root: it mounts a file system.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_finds_no_room_at_its_start_tries_again_until_there_is_some() {
        let Roomless {
            dir: _dir,
            disk,
            node,
            token,
            keys,
        } = roomless().await;
        timing::until("a start fails", async || {
            node.log().contains("status=exit status: 75")
        })
        .await;
        disk.make_room();
        timing::until("the node is ready", async || node.is_ready().await).await;
        assert!(
            node.log().contains("were replaced by what is readable"),
            "{}",
            node.log()
        );
        let all_there = Readings {
            right: keys.len(),
            ..Readings::default()
        };
        assert_eq!(wire::read_all(&node, &token, "k", &keys).await, all_there);
    }

    /// Needs root: it mounts a file system.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_machine_that_is_in_rescue_for_want_of_room_says_so_and_comes_back_when_there_is_some()
     {
        let Roomless {
            dir: _dir,
            disk,
            node,
            token,
            keys,
        } = roomless().await;
        let mut told = Value::Null;
        timing::until("the rescue console", async || {
            told = node
                .owner()
                .ask(hyper::Method::GET, "/v1/rescue")
                .await
                .unwrap_or_default();
            told["state"] == "rescue"
        })
        .await;
        assert!(
            told["means"].as_str().unwrap().contains("disk is full"),
            "{told:#}"
        );
        assert!(
            told["steps"][0]["words"]
                .as_str()
                .unwrap()
                .contains("Make room"),
            "{told:#}"
        );
        assert_eq!(
            (&told["checks"][0]["name"], &told["checks"][0]["verdict"]),
            (&json!("room"), &json!("fail")),
            "{told:#}"
        );
        let began = std::time::Instant::now();
        disk.make_room();
        timing::until("the node is ready", async || node.is_ready().await).await;
        eprintln!(
            "ready {:.1} s after there was room",
            began.elapsed().as_secs_f64()
        );
        let all_there = Readings {
            right: keys.len(),
            ..Readings::default()
        };
        assert_eq!(wire::read_all(&node, &token, "k", &keys).await, all_there);
    }

    /// Needs root: it mounts a file system.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_starts_and_serves_reads_on_a_disk_without_a_byte_left() {
        let mut cluster = copies::cluster().await;
        copies::put(&cluster, "t/k", 3).await;
        copies::equal(&cluster).await;
        copies::stop(&cluster, 2).await;

        let disk = SmallDisk::new(cluster.dir.path(), 192);
        let link = disk.data();
        damage::copy(&cluster.data(2).join("."), &link.join("."));
        std::fs::remove_dir_all(cluster.data(2)).unwrap();
        std::fs::rename(link, cluster.data(2)).unwrap();
        disk.fill(0);

        cluster.start_again(2);
        let is_read = async || {
            call(&cluster.client(0), "GET", "/v1/kv/t/k?r=3", &[], "")
                .await
                .status
                == 200
        };
        timing::until("a read that needs this member", is_read).await;
    }

    /// Needs root: it attaches strace to a running process.
    #[tokio::test]
    async fn a_copy_on_write_disk_without_a_block_refuses_writes_and_is_read_from_also_after_a_start()
     {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("node");
        let mut node = Node::start(&data).await;
        let put = async |node: &Node, key: &str| {
            call(&node.owner(), "PUT", &format!("/v1/kv/b/{key}"), &[], "x").await
        };
        call(&node.owner(), "PUT", "/v1/buckets/b", &[], "{}").await;
        assert_eq!(put(&node, "a").await.status, 200);
        let worker = node.status().await["worker_pid"].to_string();
        let trace = dir.path().join("trace");
        let strace = Command::new("strace")
            .args(NO_BLOCKS)
            .args(["-p", &worker, "-o"])
            .arg(&trace)
            .spawn()
            .unwrap();
        let refused = poll_fast("a write finds no room", async || {
            let answer = put(&node, "refused").await;
            (answer.status != 200).then_some(answer)
        })
        .await;
        assert_eq!(
            (refused.problem(), &refused.json()["outcome"]),
            ((507, "disk_full".into()), &"failed".into())
        );
        assert_eq!(
            call(&node.owner(), "GET", "/v1/kv/b/a", &[], "")
                .await
                .text(),
            "x"
        );
        let worker_pid = Pid::from_raw(worker.parse().unwrap()).unwrap();
        faults::detach_strace(strace, &trace, worker_pid).await;
        eventually("writes are taken again", async || {
            (put(&node, "b").await.status == 200).then_some(())
        })
        .await;
        assert_eq!(
            node.status().await["worker_pid"].to_string(),
            worker,
            "{}",
            node.log()
        );
        node.kill();

        let in_front: Vec<&str> = [&["strace", "-o", "/dev/null"][..], &NO_BLOCKS].concat();
        node = Node::start_with(&data, &in_front, &[]).await;
        assert_eq!(
            call(&node.owner(), "GET", "/v1/kv/b/b", &[], "")
                .await
                .text(),
            "x"
        );
        assert_eq!(
            put(&node, "refused").await.problem(),
            (507, "disk_full".into())
        );
        assert!(!node.log().contains("exit status"), "{}", node.log());
    }

    /// Needs root: it mounts a file system.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn without_room_for_more_files_writes_are_refused_as_without_bytes_and_the_node_goes_on()
    {
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::with_files(dir.path(), 512, 4000);
        let data = disk.data();
        let node = Node::start_with(&data, &[], &[RESERVE]).await;
        let worker = node.status().await["worker_pid"].clone();
        let token = wire::prepare(&node, "k").await;
        let mut wire = Wire::open(&node.url().await, &token).await;
        let mut keys: Vec<String> = (0..500).map(|n| format!("{n}")).collect();
        for key in &keys {
            assert_eq!(wire.put("k", key).await.unwrap().0, 200);
        }
        let mut cause = String::new();
        // The alarm may first have a count from the time while the disk filled, and the node frees
        // files of its own.
        timing::until("the alarm says that no file is left", async || {
            disk.fill_with_files();
            let status = node.status().await;
            let found = status["alarms"]
                .as_array()
                .unwrap()
                .iter()
                .find(|alarm| alarm["code"] == "disk_full")
                .cloned();
            cause = found
                .iter()
                .map(|alarm| alarm["cause"].as_str().unwrap())
                .collect();
            cause.contains("no room for more files (inodes): 0 are left")
        })
        .await;
        assert!(cause.contains("small files"), "{cause}");
        let gone = keys.pop().unwrap();
        let removed = Command::new(BINARY)
            .args(["kv", "rm", "k", &gone])
            .env("RINGFORT_DATA", &data)
            .output()
            .unwrap();
        assert!(
            removed.status.success(),
            "{}",
            String::from_utf8_lossy(&removed.stderr)
        );
        // Long enough for all that a node does by itself, above all that its index is proven, which
        // hangs for want of a file.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(15);
        timing::until("it has lasted", async || {
            // What frees some is taken again by whoever makes them.
            disk.fill_with_files();
            let (status, body) = wire.put("k", "refused").await.unwrap();
            let document: Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(
                (status, document["code"].as_str()),
                (507, Some("disk_full")),
                "{document}"
            );
            let detail = document["detail"].as_str().unwrap();
            assert!(detail.contains("files (inodes)"), "{document}");
            assert!(!detail.contains("MiB"), "{document}");
            std::time::Instant::now() >= deadline
        })
        .await;
        let all_there = Readings {
            right: keys.len(),
            ..Readings::default()
        };
        assert_eq!(wire::read_all(&node, &token, "k", &keys).await, all_there);
        assert!(!has_alarm(&node, "index_slow").await, "{}", node.log());
        assert!(!has_alarm(&node, "index_failed").await, "{}", node.log());
        disk.remove_files();
        timing::until("writes are taken again", async || {
            wire.put("k", "after").await.unwrap().0 == 200
        })
        .await;
        assert!(!has_alarm(&node, "disk_full").await);
        assert_eq!(node.status().await["worker_pid"], worker, "{}", node.log());
    }
}
