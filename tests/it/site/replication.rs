//! Two real clusters as two sites, 100 ms apart.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::api::{ask, get, three_vote};
use crate::support::cluster::Cluster;
use crate::support::line::{Line, State};
use crate::support::metrics::metric_sum;
use crate::support::site::{self, create, has_alarm, invite, link, reaches, write};
use crate::support::timing::{poll_fast, throttle};
use crate::support::{Node, TIMEOUT, eventually};

/// A bucket of each kind.
const BUCKETS: [&str; 2] = ["lww", "siblings"];

async fn write_many(site: &Client, prefix: &str, count: usize, value: Value) {
    let lane = async |lane: usize| {
        for (n, bucket) in (lane..count)
            .step_by(8)
            .flat_map(|n| BUCKETS.map(|bucket| (n, bucket)))
        {
            write(site, bucket, &format!("{prefix}{n}"), value.clone()).await;
        }
    };
    join_all((0..8).map(lane)).await;
}

/// Waits until no change waits on either site. Then the sites must be equal, by `compare` and by
/// their exports.
async fn settle(office: &Client, plant: &Client) -> BTreeMap<String, BTreeSet<String>> {
    reaches(office, "idle").await;
    reaches(plant, "idle").await;
    // After a failover, the new sender needs a moment to find its backlog.
    let began = Instant::now();
    loop {
        let compared = ask(plant, "POST", "site/compare", Value::Null).await.json();
        if compared["equal"] == true {
            break;
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "{compared} {} {}",
            get(office, "site").await,
            get(plant, "site").await
        );
        throttle().await;
    }
    let mut values = BTreeMap::<_, BTreeSet<_>>::new();
    for bucket in BUCKETS {
        let path = format!("buckets/{bucket}/export");
        let here = ask(office, "GET", &path, Value::Null).await;
        let there = ask(plant, "GET", &path, Value::Null).await;
        assert_eq!(here.text(), there.text());
        for row in here
            .text()
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap())
        {
            if let Some(key) = row["key"].as_str() {
                values
                    .entry(format!("{bucket}/{key}"))
                    .or_default()
                    .insert(row.to_string());
            }
        }
    }
    values
}

/// The plant calls the office. `count` keys of each sort are written in both buckets.
async fn cut_and_heal(offices: &[Client], plants: &[Client], line: &Line, count: usize) {
    let office = offices.last().unwrap();
    let plant = plants.last().unwrap();
    let all = [offices, plants].concat();
    for kind in BUCKETS {
        create(office, kind, kind).await;
    }
    for prefix in ["stays", "gone-office", "gone-plant", "both", "revived"] {
        write_many(office, prefix, count, json!("first")).await;
    }
    let text = invite(
        office,
        json!({ "buckets": BUCKETS, "addresses": line.urls, "behind": "2s" }),
    )
    .await;
    assert_eq!(link(plant, &text, false).await.status, 201);
    assert_eq!(settle(office, plant).await.len(), 10 * count);

    // The cut comes while changes cross the line.
    let cut = async {
        let before = metric_sum(&all, "ringfort_site_keys_sent_total").await;
        poll_fast("traffic", async || {
            (metric_sum(&all, "ringfort_site_keys_sent_total").await > before).then_some(())
        })
        .await;
        line.set(State::Cut);
    };
    tokio::join!(
        cut,
        write_many(office, "office", count, json!(1)),
        write_many(plant, "plant", count, json!(2))
    );
    tokio::join!(
        write_many(office, "gone-office", count, Value::Null),
        write_many(plant, "gone-plant", count, Value::Null)
    );
    tokio::join!(
        write_many(office, "both", count, json!("office")),
        write_many(office, "revived", count, Value::Null)
    );
    tokio::join!(
        write_many(plant, "both", count, json!("plant")),
        write_many(plant, "revived", count, json!("again"))
    );
    check_backlog_while_cut(offices, plants, count).await;

    line.set(State::Up);
    let healed = Instant::now();
    let values = settle(office, plant).await;
    eprintln!(
        "{} changes of each sort were equal {:.1?} after the line came back",
        2 * count,
        healed.elapsed()
    );
    assert!(values.keys().all(|key| !key.contains("gone")), "{values:?}");
    assert!(values.len() == 10 * count, "{values:?}");
    let says = |key: &str, text: &str| {
        values[key].iter().any(|row| {
            row.contains(&ringfort::base::codec::base64(
                json!(text).to_string().as_bytes(),
            ))
        })
    };
    assert!(says("lww/both0", "plant"), "{values:?}");
    assert!(!says("lww/both0", "office"), "{values:?}");
    assert!(says("lww/revived0", "again"), "{values:?}");
    assert!(says("siblings/both0", "plant"));
    assert!(says("siblings/both0", "office"));
    assert!(says("siblings/revived0", "again"));

    let sent = metric_sum(&all, "ringfort_site_keys_sent_total").await;
    let tombstones = (all.len() * (4 * count + 1)) as u64;
    eventually("the purge of all tombstones", async || {
        (metric_sum(&all, "ringfort_purged_graves_total").await >= tombstones).then_some(())
    })
    .await;
    assert_eq!(
        settle(office, plant).await,
        values,
        "nothing deleted comes back"
    );
    assert_eq!(
        metric_sum(&all, "ringfort_site_keys_sent_total").await,
        sent,
        "equal sites send no change"
    );
    assert!(!has_alarm(office, "site_failing").await);
    assert!(!has_alarm(plant, "site_failing").await);
}

async fn check_backlog_while_cut(offices: &[Client], plants: &[Client], count: usize) {
    let office = offices.last().unwrap();
    let plant = plants.last().unwrap();
    let all = [offices, plants].concat();

    for site in [office, plant] {
        eventually("the alarm", async || {
            has_alarm(site, "site_failing").await.then_some(())
        })
        .await;
        let link = &get(site, "site").await["link"];
        assert!(
            link["outgoing"]["waiting"].as_u64().unwrap() >= 6 * count as u64,
            "{link}"
        );
        assert!(link["last_error"].is_string(), "{link}");
        assert!(link["outgoing"]["oldest"].is_string(), "{link}");
    }
    // Tombstones of an unlinked bucket show that purges have had their chance on both sites.
    for (site, nodes) in [(office, offices), (plant, plants)] {
        create(site, "local", "lww").await;
        write(site, "local", "k", Value::Null).await;
        assert_eq!(metric_sum(nodes, "ringfort_purged_graves_total").await, 0);
    }
    for nodes in [offices, plants] {
        eventually("a purge", async || {
            (metric_sum(nodes, "ringfort_purged_graves_total").await >= nodes.len() as u64)
                .then_some(())
        })
        .await;
    }
    assert_eq!(
        metric_sum(&all, "ringfort_purged_graves_total").await,
        all.len() as u64,
        "waiting tombstones stay"
    );
}

/// With `RINGFORT_SITE_KEYS=200` each site has three machines, and then loses one.
#[tokio::test]
async fn sites_become_equal_after_a_cut_and_nothing_deleted_comes_back() {
    if let Ok(count) = std::env::var("RINGFORT_SITE_KEYS") {
        return Box::pin(two_sites_of_three_machines(count.parse().unwrap())).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let office = Node::start_saying(
        &dir.path().join("office"),
        &[],
        &["--listen", "https://127.0.0.1:0"],
    )
    .await;
    let plant = Node::start(&dir.path().join("plant")).await;
    let line = Line::to(&[office.url().await]).await;
    let offices = [office.owner()];
    let plants = [plant.owner()];
    // Side by side, because both wait half a minute for a new node's first purge.
    tokio::join!(
        Box::pin(cut_and_heal(&offices, &plants, &line, 20)),
        Box::pin(site::a_late_parcel_is_read_again())
    );
}

/// Kills the machine that drives the link, and the one that it calls, under writes.
async fn lose_a_machine_on_each_site(offices: &Cluster, plants: &Cluster, count: usize) {
    let office = offices.client(offices.urls().len() - 1);
    let plant = plants.client(2);
    let kill = async {
        eventually("a write", async || {
            (ask(&office, "GET", "kv/lww/late-plant0", Value::Null)
                .await
                .status
                == 200)
                .then_some(())
        })
        .await;
        plants.signal(0, Signal::KILL);
        if offices.urls().len() > 1 {
            offices.signal(0, Signal::KILL);
        }
        write_many(&plant, "later", count, json!(5)).await;
    };
    tokio::join!(
        kill,
        write_many(&office, "late-office", count, json!(3)),
        write_many(&plant, "late-plant", count, json!(4))
    );
    assert_eq!(
        settle(&office, &plant)
            .await
            .keys()
            .filter(|key| key.contains("/late"))
            .count(),
        6 * count
    );
}

#[tokio::test]
async fn another_machine_drives_the_link_when_the_first_is_killed() {
    let offices = Cluster::start(1).await;
    let plants = Cluster::start(3).await;
    let line = Line::to(&offices.urls()).await;
    three_vote(&plants.client(0)).await;
    for kind in BUCKETS {
        create(&plants.client(1), kind, kind).await;
    }
    let text = invite(
        &offices.client(0),
        json!({ "buckets": BUCKETS, "addresses": line.urls }),
    )
    .await;
    assert_eq!(link(&plants.client(1), &text, false).await.status, 201);
    lose_a_machine_on_each_site(&offices, &plants, 20).await;
}

async fn two_sites_of_three_machines(count: usize) {
    let offices = Cluster::start(3).await;
    let plants = Cluster::start(3).await;
    let clients = |cluster: &Cluster| [0, 1, 2].map(|node| cluster.client(node));
    three_vote(&offices.client(0)).await;
    three_vote(&plants.client(0)).await;
    let line = Line::to(&offices.urls()).await;
    cut_and_heal(&clients(&offices), &clients(&plants), &line, count).await;
    lose_a_machine_on_each_site(&offices, &plants, count).await;
    let sent = metric_sum(&clients(&plants)[1..], "ringfort_site_keys_sent_total").await;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(10) {
        settle(&offices.client(1), &plants.client(1)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(
        metric_sum(&clients(&plants)[1..], "ringfort_site_keys_sent_total").await,
        sent
    );
}
