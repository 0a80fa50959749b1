//! Data of every feature of the old release passes an update, a rollback, a second update and the
//! newest format level.

use std::collections::BTreeMap;
use std::path::Path;

use ringfort::base::release::OLDEST_PEER;
use ringfort::cli::client::Client;
use ringfort::proto::site::invite;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::apps::{Vendor, apply};
use crate::support::maps::{self, drain, patch};
use crate::support::register::{self, Held};
use crate::support::tasks::RARELY;
use crate::support::update::ends;
use crate::support::update::old_release::{OWN, as_old};
use crate::support::update::scenarios::level_waits_for_finish;
use crate::support::update::site::Site;
use crate::support::{Node, Reply, call, eventually, fleets, queues, sinks, sources};

/// Their answers stay the same.
const READS: [&str; 16] = [
    "kv/prices?values=true",
    "kv/prices?index=name&starts=A",
    "kv/notes/both",
    "kv/accounts/balance",
    "kv/visitors/ann",
    "kv/feed?values=true",
    "register/devices/a/refused",
    "documents/tariff",
    "documents/tariff/versions",
    "routes",
    "cache/quotes/a?of=prices/a",
    "tasks/nightly/runs",
    "sinks/erp/parked",
    "fleets/airports",
    "users",
    "buckets/tries",
];

/// The reads that return a user's bytes.
const STORED_VALUES: [&str; 4] = [
    "kv/accounts/balance",
    "kv/visitors/ann",
    "documents/tariff",
    "cache/quotes/a?of=prices/a",
];

/// These reads have no ETag in 0.5.0, and gain one with the update.
const DEFINITIONS: [&str; 2] = ["fleets/airports", "buckets/tries"];

async fn done(client: &Client, method: &str, path: &str, document: Value) -> Reply {
    let reply = ask(client, method, path, document).await;
    assert!(reply.status < 300, "{method} {path}: {reply:?}");
    reply
}

async fn furnish(client: &Client, url: &str) -> Held {
    for (path, document) in [
        ("buckets/prices", json!({})),
        ("buckets/prices/indexes/name", json!({ "field": "/name" })),
        ("buckets/notes", json!({ "kind": "siblings", "ttl": "30d" })),
        ("buckets/accounts", json!({ "kind": "strong" })),
        ("buckets/tries", json!({ "kind": "map" })),
        ("buckets/quotes", json!({})),
        ("kv/prices/a", json!({ "name": "Ann" })),
        ("kv/accounts/balance", json!(100)),
        ("presence/prices/a?ttl=1h", json!(1)),
        ("documents/tariff", json!({ "cents": 29 })),
        ("documents/tariff", json!({ "cents": 31 })),
        (
            "routes",
            json!({ "rules": [{ "path": "/prices/*", "to": "bucket:prices" }] }),
        ),
        ("tasks/nightly", json!({ "every": RARELY })),
        (
            "sources/feed",
            json!({ "from": url, "bucket": "feed", "every": RARELY }),
        ),
        ("sinks/erp", json!({ "buckets": ["prices"], "to": "pull" })),
        ("settings/backup_keep", json!({ "value": 3 })),
        (
            "users/ann",
            json!({ "password": "correct horse battery", "scopes": ["data:read"] }),
        ),
    ] {
        done(client, "PUT", path, document).await;
    }
    for (path, document) in [
        ("tasks/nightly/run", Value::Null),
        (
            "tasks/nightly/take?as=1.3600000.worker&wait=9s",
            Value::Null,
        ),
        ("tasks/nightly/done", json!({ "fence": 1, "outcome": "ok" })),
    ] {
        done(client, "POST", path, document).await;
    }
    for value in ["1", "2"] {
        assert_eq!(
            call(
                client,
                "PUT",
                "/v1/kv/notes/both",
                &[("ringfort-context", "none")],
                value
            )
            .await
            .status,
            200
        );
    }
    let miss = ask(client, "GET", "cache/quotes/a?of=prices/a", Value::Null).await;
    let ticket = [("ringfort-ticket", miss.header("ringfort-ticket").unwrap())];
    assert_eq!(
        call(
            client,
            "PUT",
            "/v1/cache/quotes/a?of=prices/a",
            &ticket,
            "62"
        )
        .await
        .status,
        200
    );
    sources::settled(client, "feed", 1).await;
    sinks::park_one(client, "erp").await;
    maps::furnish(client).await;
    fleets::furnish(client).await;
    done(
        client,
        "PUT",
        "sinks/queue",
        json!({ "buckets": ["tries"], "to": "pull" }),
    )
    .await;
    let ready = async || ask(client, "GET", READS[1], Value::Null).await.status == 200;
    eventually("the index", async || ready().await.then_some(())).await;
    register::furnish(client, "a").await.0
}

async fn link(caller: &Client, inviter: &Client, buckets: &[&str]) -> Reply {
    let line = done(
        inviter,
        "POST",
        "site/invite",
        json!({ "buckets": buckets }),
    )
    .await
    .json()["line"]
        .take();
    let (buckets, direction, code) = invite::split_link_command(line.as_str().unwrap()).unwrap();
    ask(
        caller,
        "POST",
        "site/link",
        json!({ "invite": code, "buckets": buckets, "direction": direction }),
    )
    .await
}

async fn read_all(client: &Client) -> BTreeMap<&'static str, (u16, Option<String>, String)> {
    let mut all = BTreeMap::new();
    for path in READS {
        let reply = ask(client, "GET", path, Value::Null).await;
        assert!(reply.status <= 300, "{path}: {reply:?}");

        // Releases write the fields of their own JSON objects in different orders.
        let text = if STORED_VALUES.contains(&path) {
            reply.text().to_owned()
        } else {
            reply.json().to_string()
        };
        let etag = if DEFINITIONS.contains(&path) {
            None
        } else {
            reply.header("etag").map(str::to_owned)
        };
        all.insert(path, (reply.status, etag, text));
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_every_feature_stays_and_a_link_to_the_old_release_works_on() {
    let site = Site::start(&as_old()).await;
    let dir = tempfile::tempdir().unwrap();
    let other = Node::start_with(&dir.path().join("plant"), &as_old(), &[]).await;
    let office = site.nodes[0].owner();
    let plant = other.owner();
    let feed = sources::server_that_says(
        "HTTP/1.1 200 OK\r\ncontent-length: 14\r\n\r\nid,name\nk,row\n".to_owned(),
    );
    let mut held = furnish(&office, &feed.await).await;
    assert_eq!(link(&office, &plant, &["tries"]).await.status, 201);
    furnish_app_and_jobs(&office).await;
    let before = read_all(&office).await;

    let mut count = 0;
    let mut table = BTreeMap::new();
    let mut all_works = async |when: &str| {
        for (path, now) in read_all(&office).await {
            assert_eq!(now, before[path], "{path} {when}");
        }
        assert_eq!(
            ask(&office, "GET", "presence/prices/a", Value::Null)
                .await
                .status,
            200,
            "{when}"
        );
        assert!(
            get(&office, "settings")
                .await
                .to_string()
                .contains("backup_keep"),
            "{when}"
        );
        held.save(&office, &json!(when).to_string()).await;
        for client in [&office, &plant] {
            patch(client, "tries/ann", json!({ "n": { "add": 1 } })).await;
        }
        app_and_jobs_work(&site, count / 2).await;
        count += 2;
        let sum = json!({ "n": count });
        for client in [&office, &plant] {
            eventually(when, async || {
                (get(client, "kv/tries/ann").await == sum).then_some(())
            })
            .await;
        }
        eventually(when, async || {
            (drain(&office, "queue", &mut table).await["ann"] == sum).then_some(())
        })
        .await;
    };
    all_works("before the update").await;
    let writers = site.write();
    site.update(OWN).await;
    all_works("after the update").await;
    old_release_restores_a_backup(&office, &dir.path().join("restored")).await;

    assert_eq!(site.order("rollback").await.status, 200);
    site.until_they_run(&[0, 1, 2], OLDEST_PEER).await;
    ends(&site.nodes[0], &["finished"]).await;
    all_works("after the rollback").await;
    site.update(OWN).await;
    level_waits_for_finish(&site).await;
    all_works("at the newest level").await;
    assert_eq!(site.none_is_lost(writers).await, Vec::<String>::new());
    done(&office, "PUT", "buckets/devices", json!({ "n": 2 })).await;
    assert_eq!(link(&office, &plant, &["quotes"]).await.status, 201);
}

async fn old_release_restores_a_backup(source: &Client, data: &Path) {
    let backup = ask(source, "GET", "backup", Value::Null).await.body;
    let node = Node::start_with(data, &as_old(), &[]).await;
    // The backup contains an unsigned app.
    done(
        &node.owner(),
        "PUT",
        "settings/app_unsigned",
        json!({ "value": "true" }),
    )
    .await;

    let restored = call(&node.owner(), "POST", "/v1/restore", &[], backup).await;
    assert_eq!(restored.status, 200, "{restored:?}");
}

/// Creates a file, a queue with a waiting job, and an app.
async fn furnish_app_and_jobs(owner: &Client) {
    done(owner, "PUT", "buckets/firmware", json!({ "kind": "file" })).await;
    done(owner, "PUT", "files/firmware/a.img", json!("image")).await;
    done(owner, "PUT", "buckets/q", json!({ "kind": "queue" })).await;
    queues::put(owner, "", "waiting").await;

    let vendor = Vendor::new();
    let code = "export const Tally = { initial: 0, add(me) { me.enqueue('work', ++me.state); return me.state; } };
        export const note = ({ value }, ctx) => ctx.put('noted', String(value), value);
        export default { fetch() {} };";
    vendor.write("app.js", code);
    vendor.pack_setup(
        "1",
        "buckets.noted = {}\nobjects.Tally.bucket = 'tallies'\nqueues.work.to = 'app:note'",
    );
    // The machines' own files name the key of releases, which would override that of this vendor.
    done(
        owner,
        "PUT",
        "settings/app_unsigned",
        json!({ "value": "true" }),
    )
    .await;
    apply(owner, vendor.pack_with(&["--unsigned"])).await;
}

/// Uses the data of [`furnish_app_and_jobs`]. `round` is the number of earlier calls.
async fn app_and_jobs_work(site: &Site, round: usize) {
    let owner = site.nodes[0].owner();
    assert_eq!(get(&owner, "files/firmware/a.img").await, "image");

    // Each round completes the previous round's job, so that one is waiting during every update.
    let job = eventually("the waiting job", async || {
        Some(queues::take(&owner, "").await).filter(Value::is_object)
    })
    .await;
    assert!(queues::report(&owner, "done", &job, json!({})).await < 300);
    queues::put(&owner, "", "waiting").await;

    // The object counts its calls through each machine, and the app works on its jobs.
    for (count, node) in (round * site.nodes.len() + 1..).zip(&site.nodes) {
        done(
            &node.owner(),
            "POST",
            "app/call",
            json!({ "class": "Tally", "id": "a", "method": "add" }),
        )
        .await;
        let is_noted = async || {
            ask(&owner, "GET", &format!("kv/noted/{count}"), Value::Null)
                .await
                .status
                == 200
        };
        eventually("the job", async || is_noted().await.then_some(())).await;
    }
}
