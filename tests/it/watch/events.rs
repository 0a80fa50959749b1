//! The watch on real nodes: what it announces, to whom, and that a copy which follows it stays
//! right under faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hyper::Method;
use parking_lot::Mutex;
use ringfort::cli::client::Client;
use ringfort::cli::event_stream::{Event, EventStream};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::metrics::metric;
use crate::support::timing::poll_fast;
use crate::support::watch::{change, done, lone_node, next, watch};
use crate::support::{Ask, call, client, eventually};

#[tokio::test]
async fn every_way_to_change_a_key_is_announced() {
    let (_dir, _node, admin) = lone_node().await;
    let mut stream = watch(&admin, "b?prefix=a/&values=true").await;
    done(&admin, "PUT", "/v1/kv/b/other", 1).await;
    for (content_type, body, member, expected) in [
        (
            "application/json",
            &b"{\n\"n\": 1}"[..],
            "value",
            json!({ "n": 1 }),
        ),
        (
            "text/plain",
            b"one\n\nevent: reset",
            "text",
            json!("one\n\nevent: reset"),
        ),
        ("image/png", b"\xff\x00", "value_b64", json!("/wA=")),
        ("text/plain", &vec![b'x'; 70_000], "text", Value::Null),
    ] {
        assert_eq!(
            call(
                &admin,
                "PUT",
                "/v1/kv/b/a/1",
                &[("content-type", content_type)],
                body.to_vec()
            )
            .await
            .status,
            200
        );
        let event = change(&mut stream).await;
        assert_eq!(
            (&event["key"], &event[member], &event["deleted"]),
            (&json!("a/1"), &expected, &json!(false))
        );
        assert_eq!(
            event["etag"].as_str(),
            call(&admin, "GET", "/v1/kv/b/a/1", &[], "")
                .await
                .header("etag")
        );
    }
    let backup = call(&admin, "GET", "/v1/backup", &[], "").await.body;
    done(&admin, "DELETE", "/v1/kv/b/a/1", "").await;
    assert_eq!(
        change(&mut stream).await,
        json!({ "key": "a/1", "etag": null, "deleted": true, "size": 0 })
    );
    done(
        &admin,
        "POST",
        "/v1/batch",
        json!({ "ops": [{ "op": "put", "bucket": "b", "key": "a/2", "value": 2 }] }),
    )
    .await;
    assert_eq!(change(&mut stream).await["value"], 2);

    // What happens between two connections is not lost.
    let last_id = stream.last_event_id.clone();
    drop(stream);
    done(
        &admin,
        "POST",
        "/v1/buckets/b/import?key=id&format=csv",
        "id,name\na/3,three\n",
    )
    .await;
    let mut stream = EventStream::open(&admin, "/v1/changes/b?prefix=a/&values=true", &last_id)
        .await
        .unwrap();
    assert_eq!(change(&mut stream).await["value"]["name"], "three");

    done(&admin, "DELETE", "/v1/buckets/b", "").await;
    assert_eq!(next(&mut stream).await.name, "reset");
    assert_eq!(
        call(&admin, "POST", "/v1/restore?bucket=b", &[], backup)
            .await
            .status,
        200
    );
    assert_eq!(next(&mut stream).await.name, "reset");
    done(&admin, "PUT", "/v1/kv/b/a/4", 4).await;
    while next(&mut stream).await.data["key"] != "a/4" {}

    for (path, status) in [("none", 404), ("b?values=1", 400), ("b?prefx=a", 400)] {
        assert_eq!(
            call(&admin, "GET", &format!("/v1/changes/{path}"), &[], "")
                .await
                .status,
            status,
            "{path}"
        );
    }
}

#[tokio::test]
async fn a_slow_reader_gets_a_reset() {
    let (_dir, _node, admin) = lone_node().await;
    let mut slow = watch(&admin, "b?values=true").await;
    for number in 0..600 {
        done(
            &admin,
            "PUT",
            &format!("/v1/kv/b/{number}"),
            "x".repeat(64 * 1024),
        )
        .await;
    }
    while next(&mut slow).await.name != "reset" {}
    done(&admin, "PUT", "/v1/kv/b/last", 1).await;
    while next(&mut slow).await.data["key"] != "last" {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_stays_in_its_token_s_part_and_ends_with_it_or_with_a_drain() {
    let cluster = Cluster::start(3).await;
    cluster.bucket("b", json!({ "kind": "lww" })).await;
    let admin = cluster.client(0);
    let wish =
        json!({ "name": "meter", "scopes": ["device:read", "device:write"], "only": ["b/m7/"] });
    let meter = client(
        &cluster.urls()[0],
        done(&admin, "POST", "/v1/tokens", wish).await["token"].as_str(),
    );
    for (method, path) in [
        ("GET", "changes/b"),
        ("GET", "changes/b?prefix=m7"),
        ("GET", "kv/b/m8?wait=1s"),
        ("POST", "kv/b?prefix=m"),
    ] {
        assert_eq!(
            call(&meter, method, &format!("/v1/{path}"), &[], "")
                .await
                .status,
            403,
            "{path}"
        );
    }
    let mut own = watch(&meter, "b?prefix=m7/").await;
    done(&admin, "PUT", "/v1/kv/b/m8/a", 1).await;
    let appended = done(&meter, "POST", "/v1/kv/b?prefix=m7/", 1).await;
    assert_eq!(change(&mut own).await["key"], appended["key"]);
    let once_it_waits = async |method, path| {
        poll_fast("it waits", async || {
            (metric(&admin, "ringfort_long_polls").await == 1).then_some(())
        })
        .await;
        done(&admin, method, path, "{}").await
    };
    let (waited, _) = tokio::join!(
        call(&meter, "GET", "/v1/kv/b/m7/x?wait=4m", &[], ""),
        once_it_waits("DELETE", "/v1/tokens/meter")
    );
    assert_eq!(
        (waited.status, next(&mut own).await.data),
        (403, json!({ "reason": "access" }))
    );
    assert!(own.next().await.unwrap().is_none());

    let mut drained = watch(&admin, "b").await;
    let (waited, _) = tokio::join!(
        call(&admin, "GET", "/v1/kv/b/x?wait=4m", &[], ""),
        once_it_waits("POST", "/v1/members/1/drain")
    );
    assert!(waited.status == 404, "{waited:?}");
    assert!(waited.header("ringfort-nodes").is_some(), "{waited:?}");
    let end = next(&mut drained).await.data;
    assert!(end["reason"] == "moved", "{end}");
    assert!(
        end["nodes"]
            .as_array()
            .unwrap()
            .contains(&json!(cluster.urls()[1])),
        "{end}"
    );
}

/// The size of each key's value. Each write of a key has another size.
type Sizes = BTreeMap<String, u64>;

async fn list(client: &Client) -> Option<Sizes> {
    let mut all = Sizes::new();
    let mut after = String::new();
    loop {
        let page = client
            .ask(Method::GET, &format!("/v1/kv/b?after={after}"))
            .await
            .ok()?;
        all.extend(page["keys"].as_array()?.iter().map(|one| {
            (
                one["key"].as_str().unwrap().to_owned(),
                one["size"].as_u64().unwrap(),
            )
        }));
        let Some(next) = page["next"].as_str() else {
            return Some(all);
        };
        next.clone_into(&mut after);
    }
}

/// A copy of the bucket that only the watch of one node keeps right.
#[derive(Default)]
struct Mirror {
    sizes: Mutex<Sizes>,
    resets: AtomicUsize,
}

impl Mirror {
    async fn follow(self: Arc<Self>, client: Client) {
        let mut stream = EventStream::open(&client, "/v1/changes/b", "")
            .await
            .unwrap();
        loop {
            match stream.next().await {
                Ok(Some(event)) if event.name == "reset" => {
                    *self.sizes.lock() = loop {
                        match list(&client).await {
                            Some(sizes) => break sizes,
                            None => tokio::time::sleep(Duration::from_millis(200)).await,
                        }
                    };
                    self.resets.fetch_add(1, Ordering::SeqCst);
                }
                Ok(Some(Event { name, data })) if name == "change" => {
                    let key = data["key"].as_str().unwrap().to_owned();
                    let mut sizes = self.sizes.lock();
                    let _before = if data["deleted"] == true {
                        sizes.remove(&key)
                    } else {
                        sizes.insert(key, data["size"].as_u64().unwrap())
                    };
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => stream.reopen(&client, "/v1/changes/b").await.unwrap(),
            }
        }
    }
}

/// 250 changes: a hundred new keys are written twice, and half of them deleted. So no later write
/// hides a lost event.
async fn change_keys(client: &Client, group: usize) {
    for (op, keys, value) in [
        ("put", 100, Some(1)),
        ("put", 100, Some(22)),
        ("delete", 50, None),
    ] {
        let one = |key| {
            let mut one = json!({ "op": op, "bucket": "b", "key": format!("{group}-{key}") });
            value
                .into_iter()
                .for_each(|value| one["value"] = json!(value));
            one
        };
        let batch = json!({ "ops": (0..keys).map(one).collect::<Vec<_>>() });
        eventually("a stored batch", async || {
            let answer = client.tell(Method::POST, "/v1/batch", &batch).await.ok()?;
            answer["results"]
                .as_array()?
                .iter()
                .all(|result| result["status"] == 200)
                .then_some(())
        })
        .await;
    }
}

/// `RINGFORT_CHANGES` sets how many changes there are without faults, and again with faults.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_of_a_watcher_on_each_node_ends_equal_to_the_bucket() {
    let groups = std::env::var("RINGFORT_CHANGES")
        .map_or(4000, |changes| changes.parse::<usize>().unwrap())
        / 250;
    let mut cluster = Cluster::start(3).await;
    cluster.bucket("b", json!({ "kind": "lww" })).await;
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    let mirrors = [(); 3].map(|()| Arc::<Mirror>::default());
    let resets = || {
        mirrors
            .each_ref()
            .map(|mirror| mirror.resets.load(Ordering::SeqCst))
    };
    for (node, mirror) in mirrors.iter().enumerate() {
        tokio::spawn(Arc::clone(mirror).follow(cluster.client(node)));
    }
    eventually("all follow", async || (resets() == [1; 3]).then_some(())).await;
    let mut written = 0;
    let mut write = async |count: usize, nodes: &[usize]| {
        for group in written..written + count {
            change_keys(&clients[nodes[group % nodes.len()]], group).await;
        }
        written += count;
    };
    let all_equal = async |keys: usize| {
        let bucket = eventually("a list", async || list(&clients[0]).await).await;
        assert_eq!(bucket.len(), keys);
        eventually("equal copies", async || {
            mirrors
                .iter()
                .all(|mirror| *mirror.sizes.lock() == bucket)
                .then_some(())
        })
        .await;
    };
    write(groups, &[0, 1, 2]).await;
    all_equal(groups * 50).await;
    assert_eq!(resets(), [1; 3]);

    let pause = || tokio::time::sleep(Duration::from_millis(30));
    tokio::join!(write(groups / 4, &[0, 2]), async {
        pause().await;
        cluster.signal(1, Signal::KILL)
    });
    cluster.start_again(1);
    tokio::join!(write(groups / 4, &[0, 2]), cluster.ready(1));
    let frozen = async {
        pause().await;
        cluster.signal(2, Signal::STOP);
        tokio::time::sleep(Duration::from_secs(5)).await;
    };
    tokio::join!(write(groups / 4, &[0, 1]), frozen);
    cluster.signal(2, Signal::CONT);
    write(groups / 4, &[0, 1, 2]).await;
    all_equal(groups * 100).await;
    eprintln!(
        "{} changes without faults and as many with faults; resets: {:?}",
        groups * 250,
        resets()
    );

    // When the last watcher has gone, the polls between the nodes end.
    cluster.bucket("brief", json!({ "kind": "lww" })).await;
    drop(watch(&clients[0], "brief").await);
    assert_eq!(metric(&clients[0], "ringfort_watched_buckets").await, 2);
    eventually("it is not watched", async || {
        (metric(&clients[0], "ringfort_watched_buckets").await == 1).then_some(())
    })
    .await;
}
