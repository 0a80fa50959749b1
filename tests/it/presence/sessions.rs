//! Presence on real nodes: moves, a killed node, a cut, renewals without a disk, limited tokens,
//! backups and the manual.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use ringfort::base::time::{self, WallTime};
use ringfort::cli::client::{Client, Connection, NodeResponse};
use ringfort::net::client::full_body;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::access::limited;
use crate::support::cluster::Cluster;
use crate::support::manual::run_manual;
use crate::support::metrics::metric;
use crate::support::{Node, Reply, TIMEOUT, assert_speed, call, eventually};

const ONLINE: &str = "/v1/presence/online";

async fn ask(client: &Client, method: &str, rest: &str, body: &str) -> Reply {
    call(
        client,
        method,
        &format!("{ONLINE}{rest}"),
        &[],
        body.to_owned(),
    )
    .await
}

async fn get(client: &Client, rest: &str) -> Value {
    ask(client, "GET", rest, "").await.json()
}

/// Returns whether it took a write.
async fn renew(client: &Client, rest: &str, body: &str) -> bool {
    let reply = ask(client, "PUT", rest, body).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json()["written"] == true
}

struct Watcher {
    answer: NodeResponse,
    lines: VecDeque<String>,
    rest: String,
}

impl Watcher {
    async fn open(client: &Client, query: &str) -> Self {
        let answer = client
            .send(
                Method::GET,
                &format!("/v1/changes/online{query}"),
                &[],
                full_body(""),
            )
            .await
            .unwrap();
        assert_eq!(answer.head.status, 200);
        let mut watcher = Self {
            answer,
            lines: Default::default(),
            rest: String::new(),
        };
        assert_eq!(watcher.next().await, json!({}));
        watcher
    }

    /// The next change; `{}` for a reset.
    async fn next(&mut self) -> Value {
        loop {
            while let Some(line) = self.lines.pop_front() {
                if let Some(data) = line
                    .strip_prefix("data: ")
                    .filter(|data| !data.starts_with("{\"at\""))
                {
                    return serde_json::from_str(data).unwrap();
                }
            }
            self.rest +=
                std::str::from_utf8(&self.answer.read_chunk().await.unwrap().unwrap()).unwrap();
            let whole = self.rest.rfind('\n').map_or(0, |end| end + 1);
            self.lines
                .extend(self.rest.drain(..whole).as_str().lines().map(str::to_owned));
        }
    }

    async fn expect(&mut self, id: &str, is_departure: bool) -> Value {
        let event = tokio::time::timeout(TIMEOUT, self.next()).await.unwrap();
        assert_eq!(
            [&event["key"], &event["deleted"], &event["presence"]],
            [&json!(id), &json!(is_departure), &json!(true)],
            "{event}"
        );
        event
    }
}

/// Devices that renew three times per TTL. Every tenth falls silent when the node is killed.
struct Fleet {
    clients: [Client; 3],
    devices: usize,
    ttl: Duration,
    is_killed: Cell<bool>,
    /// When the last renewal of each device was sent.
    renewed: RefCell<BTreeMap<usize, Instant>>,
}

fn falls_silent(device: usize) -> bool {
    device.is_multiple_of(10)
}

impl Fleet {
    async fn send(
        &self,
        connection: &mut Option<Connection>,
        node: usize,
        device: usize,
    ) -> Option<()> {
        let mut open = match connection.take() {
            Some(open) => open,
            None => self.clients[node].open().await.ok()?,
        };
        let path = format!("{ONLINE}/{device}?ttl={}s", self.ttl.as_secs());
        open.send(Method::PUT, &path, &[], full_body(""))
            .await
            .ok()?
            .bytes()
            .await
            .ok()?;
        *connection = Some(open);
        Some(())
    }

    /// Devices that share one connection, and take the next node after a failure. Renewals that are
    /// due go before arrivals, or on a slow machine the first devices would really be silent for a
    /// TTL.
    async fn lane(&self, lane: usize, lanes: usize) {
        let mut node = lane % 3;
        let mut connection = None;
        let began = Instant::now();
        let period = self.ttl / 3;
        let arrival = |device| {
            (
                began + period.mul_f64(device as f64 / self.devices as f64),
                device,
            )
        };
        let mut arrivals: VecDeque<_> = (lane..self.devices).step_by(lanes).map(arrival).collect();
        let mut renewals: VecDeque<(Instant, usize)> = VecDeque::new();
        loop {
            let arrives = arrivals.front().is_some_and(|(at, _)| {
                renewals
                    .front()
                    .is_none_or(|(due, _)| *due > Instant::now().max(*at))
            });
            let Some((at, device)) = (if arrives {
                arrivals.pop_front()
            } else {
                renewals.pop_front()
            }) else {
                return;
            };
            if at > Instant::now() {
                tokio::time::sleep_until(at.into()).await;
            }
            while !(self.is_killed.get() && falls_silent(device)) {
                let sent = Instant::now();
                self.renewed.borrow_mut().insert(device, sent);
                if self.send(&mut connection, node, device).await.is_some() {
                    renewals.push_back((sent + period, device));
                    break;
                }
                node = (node + 1 + lane % 2) % 3;
            }
        }
    }

    async fn until(&self, what: &str, holds: impl Fn(&Value) -> bool) {
        let deadline = Instant::now() + TIMEOUT + 2 * self.ttl;
        for client in &self.clients[..2] {
            while let Some(count) =
                Some(get(client, "?count=true").await).filter(|count| !holds(count))
            {
                assert!(Instant::now() < deadline, "waited in vain: {what}: {count}");
                tokio::time::sleep(self.ttl / 50).await;
            }
        }
    }

    async fn listed(&self) -> Vec<Value> {
        let mut all = Vec::new();
        let mut after = Some(String::new());
        while let Some(id) = after {
            let page = get(&self.clients[1], &format!("?after={id}")).await;
            all.extend(page["ids"].as_array().unwrap().iter().cloned());
            after = page["next"].as_str().map(str::to_owned);
        }
        all
    }
}

/// `RINGFORT_DEVICES=100000` gives the full size, which needs an optimised build.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn devices_of_a_killed_node_move_without_departing_and_silent_ones_go() {
    let asked = std::env::var("RINGFORT_DEVICES")
        .ok()
        .map(|devices| devices.parse().unwrap());
    let devices: usize = asked.unwrap_or(300);
    let cluster = Cluster::start(3).await;
    cluster.bucket("online", json!({})).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    let ttl = Duration::from_secs(10 + devices as u64 / 1250);
    let fleet = Fleet {
        clients,
        devices,
        ttl,
        is_killed: Cell::new(false),
        renewed: RefCell::default(),
    };
    let mut watcher = Watcher::open(&fleet.clients[0], "").await;
    let departed = RefCell::new(BTreeMap::new());
    let resets = Cell::new(0);
    let watch = async {
        loop {
            let event = watcher.next().await;
            resets.set(resets.get() + u64::from(event["key"].is_null()));
            if event["deleted"] == true {
                let device: usize = event["key"].as_str().unwrap().parse().unwrap();
                let silence = fleet.renewed.borrow()[&device].elapsed();
                let departure = format!("{device} departed {silence:?} after a renewal");
                assert!(fleet.is_killed.get(), "{departure}");
                assert!(falls_silent(device), "{departure}");
                departed
                    .borrow_mut()
                    .entry(device)
                    .or_insert_with(Instant::now);
            }
        }
    };
    let silent = devices.div_ceil(10);
    let began = Instant::now();
    let direct = async {
        fleet
            .until("all are present", |count| count["count"] == devices)
            .await;
        eprintln!(
            "{devices} devices with a TTL of {ttl:?} were present after {:?}",
            began.elapsed()
        );
        let killed_ms = WallTime::now().as_millis();
        cluster.signal(2, Signal::KILL);
        fleet.is_killed.set(true);
        let is_left = |count: &Value| {
            count["machines"]
                .as_array()
                .unwrap()
                .iter()
                .all(|at| at["name"] != "n3")
        };
        fleet
            .until("only those that renew are left", |count| {
                count["count"] == devices - silent && is_left(count)
            })
            .await;
        let listed = fleet.listed().await;
        assert_eq!(listed.len(), devices - silent);
        for one in listed {
            let has_stayed =
                time::parse_rfc3339(one["since"].as_str().unwrap()).unwrap() <= killed_ms;
            assert!(has_stayed, "{one}");
            assert!(one["state"] == "present", "{one}");
            assert!(
                !falls_silent(one["id"].as_str().unwrap().parse().unwrap()),
                "{one}"
            );
        }
        eventually("all departures", async || {
            (departed.borrow().len() == silent || resets.get() > 0).then_some(())
        })
        .await;
    };
    let lanes = (devices / 50).clamp(7, 191) | 1;
    tokio::select! {
        () = direct => {}
        () = watch => {}
        _ = join_all((0..lanes).map(|lane| fleet.lane(lane, lanes))) => {}
    }
    let departed = departed.into_inner();
    let renewed = fleet.renewed.into_inner();
    let silences: Vec<Duration> = departed
        .iter()
        .map(|(device, at)| *at - renewed[device])
        .collect();
    let least = *silences.iter().min().unwrap();
    let most = *silences.iter().max().unwrap();
    eprintln!(
        "{} silent ones departed {least:?} to {most:?} after their last renewal; {} resets",
        silences.len(),
        resets.get()
    );
    assert!(asked.is_none() || most < 2 * ttl, "{most:?}");
    assert_speed(most < 2 * ttl, format!("{most:?}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_hears_of_each_id_once_and_a_renewal_touches_no_disk() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("online", json!({})).await;
    let nodes = [0, 1, 2].map(|node| cluster.client(node));
    let mut watcher = Watcher::open(&nodes[1], "?values=true").await;
    assert!(renew(&nodes[0], "/a?ttl=1h", "{\"v\":1}").await);
    assert_eq!(watcher.expect("a", false).await["value"], json!({ "v": 1 }));
    let records = async || {
        join_all(
            nodes
                .iter()
                .map(|node| metric(node, "ringfort_journal_records_total")),
        )
        .await
    };
    let renew_often = async || {
        for _ in 0..200 {
            assert!(!renew(&nodes[0], "/a?ttl=1h", "{\"v\":1}").await);
        }
    };
    eventually("the row in each journal", async || {
        (!records().await.contains(&0)).then_some(())
    })
    .await;
    // Each node reads all rows once at the first arrival, and that read may repair a copy. So one
    // round warms up.
    for node in &nodes {
        assert_eq!(get(node, "/a").await["machines"], json!(["n1"]));
    }
    renew_often().await;
    let before = records().await;
    renew_often().await;
    assert_eq!(records().await, before);

    // Its row at another node comes and goes without an event.
    assert!(renew(&nodes[2], "/a?ttl=1s", "{\"v\":1}").await);
    eventually("one row", async || {
        (get(&nodes[1], "/a").await["machines"] == json!(["n1"])).then_some(())
    })
    .await;
    assert!(renew(&nodes[2], "/a?ttl=1h", "moved").await);
    assert_eq!(watcher.expect("a", false).await["text"], "moved");
    assert_eq!(ask(&nodes[0], "DELETE", "/a", "").await.status, 204);
    assert_eq!(get(&nodes[2], "/a").await["code"], "not_present");
    watcher.expect("a", true).await;
    assert!(renew(&nodes[2], "/a?ttl=2s", "moved").await);
    watcher.expect("a", false).await;

    // The others give up the id of a node that is cut off. It returns with its next renewal.
    let healed = async {
        cluster.cut("control@3 gossip@3 requests@3 bulk@3");
        watcher.expect("a", true).await;
        cluster.cut("");
        eventually("it is back", async || {
            (get(&nodes[0], "/a").await["state"] == "present").then_some(())
        })
        .await;
    };
    let device = async {
        loop {
            ask(&nodes[2], "PUT", "/a?ttl=2s", "moved").await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        () = healed => {}
        () = device => {}
    }
}

#[tokio::test]
async fn a_lone_node_keeps_limits_tokens_and_ids_over_a_restart_but_not_in_backups() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(&dir.path().join("d")).await;
    let out = run_manual(include_str!("../../../docs/guides/presence.md"), &node).await;
    for expected in [
        "\"value\":{\"firmware\":\"2.1\"}",
        "\"count\":1",
        "site-7/gate",
        "open",
        "\n1 online",
    ] {
        assert!(out.contains(expected), "{expected} in {out}");
    }
    let device = limited(&node, &["online/site-7/"]).await;
    let long_id = format!("/site-7/{}", "x".repeat(255));
    let large = "x".repeat(1025);
    for (method, rest, body, status) in [
        ("PUT", "/site-7/b", "", 200),
        ("GET", "?prefix=site-7/", "", 200),
        ("PUT", "/site-8/b", "", 403),
        ("GET", "/site-8/b", "", 403),
        ("DELETE", "/site-8/b", "", 403),
        ("GET", "?count=true", "", 403),
        ("PUT", "/site-7/c?ttl=999ms", "", 422),
        ("PUT", "/site-7/c?ttl=25h", "", 422),
        ("PUT", "/site-7/c", &large, 413),
        ("PUT", "/site-7/%FF", "", 400),
        ("PUT", &long_id, "", 400),
    ] {
        assert_eq!(
            ask(&device, method, rest, body).await.status,
            status,
            "{method} {rest}"
        );
    }
    let page = get(&node.owner(), "?limit=1").await;
    assert_eq!(
        (&page["count"], &page["next"]),
        (&json!(2), &json!("site-7/b"))
    );
    assert_eq!(
        get(&node.owner(), "?after=site-7/b").await["ids"][0]["id"],
        "site-7/meter-1"
    );
    assert_eq!(
        call(&node.owner(), "GET", "/v1/kv/online", &[], "")
            .await
            .json()["keys"],
        json!([])
    );

    renew(&device, "/site-7/short?ttl=2s", "").await;
    node.kill();
    let node = Node::start(&dir.path().join("d")).await;
    let owner = node.owner();
    assert!(!renew(&owner, "/site-7/b", "").await);
    eventually("the silent one goes", async || {
        (get(&owner, "?count").await["count"] == 2).then_some(())
    })
    .await;

    let backup = call(&owner, "GET", "/v1/backup", &[], "").await;
    let new = Node::start(&dir.path().join("new")).await;
    let restored = call(&new.owner(), "POST", "/v1/restore", &[], backup.body)
        .await
        .json();
    assert_eq!(
        (&restored["buckets"], &restored["stored"]),
        (&json!(["online"]), &json!(0))
    );
    assert_eq!(get(&new.owner(), "").await["count"], 0);
    assert_eq!(
        metric(&new.owner(), "ringfort_watched_buckets").await,
        0,
        "a question starts nothing"
    );

    call(&owner, "DELETE", "/v1/buckets/online", &[], "").await;
    assert_eq!(
        ask(&owner, "PUT", "/a", "").await.problem(),
        (404, "no_such_bucket".to_owned())
    );
    call(&owner, "PUT", "/v1/buckets/online", &[], "{}").await;
    assert!(renew(&owner, "/site-7/b", "").await);
    eventually("only the new one", async || {
        (metric(&owner, "ringfort_presence_ids").await == 1).then_some(())
    })
    .await;
}
