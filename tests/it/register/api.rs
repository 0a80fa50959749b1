//! The register on a lone node: its rules, its refused states, access, and the manual.

use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use ringfort::cli::client::Client;
use rustix::process::Pid;
use serde_json::{Value, json};

use crate::support::faults::{await_strace, delay_syncs};
use crate::support::manual::run_manual;
use crate::support::metrics::metric;
use crate::support::register::{
    DEVICES, Gate, Held, ask, furnish, get, hand_over, is_refused, lone_node,
};
use crate::support::{self, Ended, Node, bundle, call, client, eventually, watch};

fn column(rows: &Value, field: &str) -> Value {
    rows.as_array()
        .unwrap()
        .iter()
        .map(|row| row[field].clone())
        .collect()
}

#[tokio::test]
async fn one_program_holds_an_id_and_its_saves_stay_in_order() {
    let (_dir, _node, admin) = lone_node().await;
    let one = Gate::begin(&admin, "one", 3600).await;
    let two = Gate::begin(&admin, "two", 3600).await;
    let never = get(&admin, "/a").await;
    assert_eq!(
        (&never["fence"], &never["holder"]),
        (&json!(0), &Value::Null)
    );
    is_refused(&ask(&admin, "GET", "/a/state").await, 404, "no_state");
    let mut held = one.hold("a").await;
    assert_eq!(
        (held.fence, held.state.as_str(), one.hold("a").await.fence),
        (1, "", 1)
    );
    let rival = two.take("a").await;
    let told = is_refused(&rival, 409, "held");
    assert_eq!(
        (rival.header("ringfort-holder"), &told["holder"]["name"]),
        (Some("http://one.example"), &json!("one"))
    );
    assert!(told["since"].is_string(), "{told}");
    assert!(told["silent_ms"].is_u64(), "{told}");
    let next = eventually("a next", async || {
        Some(get(&admin, "/a").await["next"].clone()).filter(Value::is_object)
    })
    .await;
    assert_eq!(
        (&next["name"], &next["life"]),
        (&json!("two"), &Value::Null)
    );

    let first = held.clone();
    held.save(&admin, "1").await;
    assert_eq!(
        first.send(&admin, "1").await.header("etag"),
        Some(held.etag.as_str()),
        "a repeat"
    );
    held.save(&admin, "2").await;
    let delayed = first.send(&admin, "1").await;
    is_refused(&delayed, 412, "condition_failed");
    assert_eq!(delayed.header("etag"), Some(held.etag.as_str()));
    assert_eq!(get(&admin, "/a/state").await, 2);
    Held {
        etag: "*".to_owned(),
        ..first
    }
    .save(&admin, "3")
    .await;

    for _repeated in 0..2 {
        assert_eq!(held.let_go(&admin, "").await.status, 204);
    }
    let second = two.hold("a").await;
    assert_eq!((second.fence, second.state.as_str()), (2, "3"));
    assert_eq!(
        is_refused(&held.let_go(&admin, "?state=drop").await, 409, "fenced")["fence"],
        2
    );
    assert_eq!(
        is_refused(&held.send(&admin, "4").await, 409, "fenced")["fence"],
        2
    );
    assert_eq!(second.let_go(&admin, "?state=drop").await.status, 204);
    let third = two.hold("a").await;
    assert_eq!((third.fence, third.state.as_str()), (3, ""));
    second.is_fenced(&admin, "5").await;
}

#[tokio::test]
async fn a_release_that_waits_for_the_disk_does_not_undo_a_later_grant() {
    const STATE: &str = "\"in every version of the row\"";
    let (dir, _node, admin) = lone_node().await;
    let gate = Gate::begin(&admin, "one", 3600).await;
    let mut held = gate.hold("a").await;
    held.save(&admin, STATE).await;

    let journaled_versions = || -> usize {
        let count = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).matches(STATE).count();
        let segments = std::fs::read_dir(dir.path().join("d/journal")).unwrap();
        segments
            .filter_map(|segment| std::fs::read(segment.unwrap().path()).ok())
            .map(count)
            .sum()
    };
    let versions_before = journaled_versions();

    let worker = call(&admin, "GET", "/v1/status", &[], "").await.json()["worker_pid"]
        .as_i64()
        .unwrap();
    let worker = Pid::from_raw(worker.try_into().unwrap()).unwrap();
    let mut strace = delay_syncs(worker);
    await_strace(worker).await;

    // The program acts as if its release had timed out.
    let take_again = async {
        eventually("the release", async || {
            (journaled_versions() > versions_before).then_some(())
        })
        .await;
        gate.hold("a").await
    };
    let (released, granted) = tokio::join!(held.let_go(&admin, ""), take_again);
    strace.kill().and_then(|()| strace.wait()).unwrap();

    let row = get(&admin, "/a").await;
    assert_eq!(released.status, 204);
    assert_eq!(
        (&row["holder"]["name"], &row["fence"]),
        (&json!("one"), &json!(granted.fence))
    );
}

#[tokio::test]
async fn bad_requests_change_nothing_and_any_state_comes_back_harmless() {
    let (_dir, _node, admin) = lone_node().await;
    let gate = Gate::begin(&admin, "one", 3600).await;
    let held = gate.hold("a").await;
    let fence = ("ringfort-fence", "1");
    let any = ("if-match", "*");
    let large = "x".repeat(1 << 20);
    let long = format!("/{}", "x".repeat(1025));
    for (method, rest, headers, status, code) in [
        ("PUT", "/a", &[any][..], 428, "fence_needed"),
        ("PUT", "/a", &[fence], 428, "etag_needed"),
        (
            "PUT",
            "/a",
            &[("ringfort-fence", "-1"), any],
            400,
            "bad_header",
        ),
        (
            "PUT",
            "/a",
            &[fence, any, ("content-range", "bytes 0-0/9")],
            400,
            "partial_value",
        ),
        ("PUT", "/a?ttl=1h", &[fence, any], 400, "unknown_parameter"),
        ("DELETE", "/a", &[], 428, "fence_needed"),
        ("DELETE", "/a?state=gone", &[fence], 400, "bad_parameter"),
        ("POST", "/a?as=me", &[], 422, "out_of_range"),
        ("POST", "/a/restore", &[], 400, "bad_parameter"),
        ("POST", "/a/restore?kept=none", &[], 404, "not_found"),
        ("GET", "/a/refused?limit=101", &[], 400, "bad_parameter"),
        ("GET", &long, &[], 414, "key_too_long"),
        ("GET", "s/a", &[], 404, "no_such_bucket"),
    ] {
        is_refused(
            &call(&admin, method, &format!("{DEVICES}{rest}"), headers, "").await,
            status,
            code,
        );
    }
    assert!(ask(&admin, "GET", "/site-7/a").await.text().contains("%2F"));
    assert_eq!(
        call(&admin, "PUT", "/v1/kv/devices/a", &[], "1")
            .await
            .status,
        409
    );
    call(&admin, "PUT", "/v1/buckets/plain", &[], "{}").await;
    assert_eq!(
        call(&admin, "GET", "/v1/register/plain/a", &[], "")
            .await
            .status,
        422
    );
    assert_eq!(get(&admin, "/a").await["etag"], held.etag);

    let html = [
        fence,
        any,
        ("content-type", "text/html"),
        ("content-encoding", "br"),
    ];
    assert_eq!(
        call(&admin, "PUT", &format!("{DEVICES}/a"), &html, large.clone())
            .await
            .status,
        200
    );
    let late = call(&admin, "PUT", &format!("{DEVICES}/b"), &html, large.clone()).await;
    let kept = format!(
        "/b/refused/{}",
        is_refused(&late, 409, "fenced")["kept"].as_str().unwrap()
    );
    assert_eq!(get(&admin, "/a").await["content_type"], "text/html");
    for served in [
        gate.take("a").await,
        ask(&admin, "GET", "/a/state").await,
        ask(&admin, "GET", &kept).await,
    ] {
        let headers = ["content-type", "ringfort-content-type", "content-encoding"]
            .map(|name| served.header(name).unwrap());
        assert_eq!(
            (headers, served.text() == large),
            (["application/octet-stream", "text/html", "br"], true)
        );
    }
}

#[tokio::test]
async fn refused_states_are_restored_and_discarded_and_operators_hear_of_them() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let admin = node.owner();
    let (holder, kept) = furnish(&admin, "secret-id").await;
    let alarms = node.status().await["alarms"].clone();
    assert!(
        column(&alarms, "code")
            .as_array()
            .unwrap()
            .contains(&json!("saves_fenced")),
        "{alarms}"
    );
    for (name, count) in [("takes", 2), ("saves", 1), ("refused", 1)] {
        assert_eq!(
            metric(&admin, &format!("ringfort_register_{name}_total")).await,
            count,
            "{name}"
        );
    }
    let restore = async |etag| {
        call(
            &admin,
            "POST",
            &format!("{DEVICES}/secret-id/restore?kept={kept}"),
            &[("if-match", etag)],
            "",
        )
        .await
    };
    is_refused(&restore("\"0\"").await, 412, "condition_failed");
    assert_eq!(restore(&holder.etag).await.status, 204);
    assert_eq!(get(&admin, "/secret-id/state").await["count"], 1);
    assert_eq!(get(&admin, "/secret-id").await["holder"], Value::Null);
    let replaced = get(&admin, "/secret-id/refused").await["refused"].clone();
    assert_eq!(column(&replaced, "by"), json!(["restore by local owner"]));
    let replaced = format!(
        "/secret-id/refused/{}",
        replaced[0]["name"].as_str().unwrap()
    );
    assert_eq!(get(&admin, &replaced).await["count"], 2);
    assert_eq!(ask(&admin, "DELETE", &replaced).await.status, 204);
    is_refused(&ask(&admin, "GET", &replaced).await, 404, "not_found");
    holder.is_fenced(&admin, "3").await;
    let audit = call(&admin, "GET", "/v1/audit", &[], "").await;
    assert!(
        ["frees", "restores", "discards"]
            .iter()
            .all(|verb| audit.text().contains(verb)),
        "{}",
        audit.text()
    );

    let (_, files) = bundle::unpacked(&node, json!({})).await;
    let (_, counts) = files
        .iter()
        .find(|(name, _)| name.ends_with("registers.json"))
        .unwrap();
    assert_eq!(
        serde_json::from_slice::<Value>(counts).unwrap()["refused"],
        2
    );
    for (name, bytes) in &files {
        let text = String::from_utf8_lossy(bytes);
        assert!(
            !["secret-id", "late-state", "present-state"]
                .iter()
                .any(|data| text.contains(data)),
            "{name}"
        );
    }
}

#[tokio::test]
async fn scopes_and_limited_tokens_reach_only_their_ids() {
    let (_dir, node, admin) = lone_node().await;
    let wish = json!({ "name": "gate", "scopes": ["data"], "only": ["devices/site-7/"] });
    let token = call(&admin, "POST", "/v1/tokens", &[], wish.to_string())
        .await
        .json();
    let limited = client(&node.url().await, token["token"].as_str());
    let gates = [
        Gate::begin(&limited, "one", 3600).await,
        Gate::begin(&limited, "two", 3600).await,
    ];
    let (_, own) = hand_over(&admin, gates.each_ref(), "site-7%2Fa").await;
    gates[0].hold("site-7%2Fb").await.save(&limited, "1").await;
    // Under `site-7/state`, the path of this id's state would look like an id within the limit.
    let mut other = Gate::begin(&admin, "three", 3600)
        .await
        .hold("site-7")
        .await;
    other.save(&admin, "1").await;
    let foreign = Held {
        fence: 9,
        ..other.clone()
    }
    .is_fenced(&admin, "2")
    .await;
    let take = format!("/site-7?as={}", gates[0].life);
    let kept = format!("/site-7/refused/{foreign}");
    for (method, rest, status) in [
        ("GET", "/site-7%2Fa/state", 200),
        ("GET", "/site-7", 403),
        ("GET", "/site-7/state", 403),
        ("GET", "/site-7/refused", 403),
        ("GET", &kept, 403),
        ("DELETE", &kept, 403),
        ("POST", &take, 403),
        ("PUT", "/site-7", 403),
        ("DELETE", "/site-7", 403),
        ("GET", "", 403),
        ("GET", "?prefix=site-7&by=three", 403),
        ("GET", &format!("/site-7%2Fa/refused/{foreign}"), 404),
        ("POST", "/site-7%2Fa/free", 403),
        ("POST", &format!("/site-7%2Fa/restore?kept={own}"), 403),
    ] {
        assert_eq!(
            ask(&limited, method, rest).await.status,
            status,
            "{method} {rest}"
        );
    }
    assert_eq!(
        call(&limited, "GET", "/v1/buckets/devices/refused", &[], "")
            .await
            .status,
        403
    );
    assert_eq!(
        column(&get(&limited, "?prefix=site-7/&after=a").await["ids"], "id"),
        json!(["site-7/a", "site-7/b"])
    );
    assert_eq!(
        column(&get(&limited, "?prefix=site-7/&by=one").await["ids"], "id"),
        json!(["site-7/b"])
    );
    check_cursor_stays_within_id(&admin, &limited).await;
    assert_eq!(
        ask(&limited, "DELETE", &format!("/site-7%2Fa/refused/{own}"))
            .await
            .status,
        204
    );

    let writer = node.client("writer", &["device:write"]).await;
    is_refused(&ask(&writer, "POST", &take).await, 403, "forbidden");
    other.save(&writer, "3").await;
    let operator = node.client("operator", &["operate"]).await;
    assert_eq!(
        ask(
            &operator,
            "POST",
            &format!("/site-7/restore?kept={foreign}")
        )
        .await
        .status,
        204
    );
    is_refused(
        &ask(&operator, "GET", "/site-7/state").await,
        403,
        "forbidden",
    );
}

async fn check_cursor_stays_within_id(admin: &Client, limited: &Client) {
    let first = call(admin, "GET", "/v1/buckets/devices/refused?limit=1", &[], "")
        .await
        .json();
    for id in ["a", "b"] {
        let page = get(
            limited,
            &format!(
                "/site-7%2F{id}/refused?after={}",
                first["next"].as_str().unwrap()
            ),
        )
        .await;
        assert!(
            page["refused"]
                .as_array()
                .unwrap()
                .iter()
                .all(|it| it["id"] == format!("site-7/{id}")),
            "{page}"
        );
    }
}

#[tokio::test]
async fn watch_long_poll_lists_and_export_show_the_rows() {
    let (_dir, node, admin) = lone_node().await;
    let gate = Gate::begin(&admin, "one", 3600).await;
    let mut stream = watch::watch(&admin, "devices?values=true").await;
    let mut held = gate.hold("a").await;
    let event = watch::change(&mut stream).await;
    assert_eq!(
        (&event["key"], &event["value"]["holder"]),
        (&json!("a"), &json!(gate.life)),
        "{event}"
    );
    let row = call(&admin, "GET", "/v1/kv/devices/a", &[], "").await;
    let known = [("if-none-match", row.header("etag").unwrap())];
    let save = async {
        eventually("the long poll", async || {
            (metric(&admin, "ringfort_long_polls").await == 1).then_some(())
        })
        .await;
        held.save(&admin, r#"{"count":1}"#).await;
    };
    let (polled, ()) = tokio::join!(
        call(&admin, "GET", "/v1/kv/devices/a?wait=30s", &known, ""),
        save
    );
    assert_eq!(polled.json()["state"], json!({ "count": 1 }), "{polled:?}");
    let export = call(&admin, "GET", "/v1/buckets/devices/export", &[], "").await;
    assert!(
        export.text().contains(r#""state":{"count":1}"#),
        "{export:?}"
    );

    for id in ["%FE", "%FF"] {
        gate.hold(id).await;
    }
    let page = get(&admin, "?limit=2").await;
    assert_eq!(
        (column(&page["ids"], "id"), &page["next_b64"]),
        (json!(["a", null]), &json!("/g=="))
    );
    assert_eq!(
        column(&get(&admin, "?after_b64=%2Fg%3D%3D").await["ids"], "id_b64"),
        json!(["/w=="])
    );
    assert_eq!(
        column(&command(&node, "ls devices --json").json()["ids"], "fence"),
        json!([1, 1, 1])
    );
}

fn command(node: &Node, line: &str) -> Ended {
    let mut command = support::command(&node.data, &["register"]);
    command
        .args(line.split(' '))
        .env("RINGFORT_DATA", &node.data);
    support::ended(command)
}

#[tokio::test]
async fn the_manual_and_its_gateway_run() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let out = run_manual(include_str!("../../../docs/guides/register.md"), &node).await;
    for expected in [
        "ringfort-holder: http://10.0.0.2:8000",
        "ringfort-fence: 2",
        "\"fenced\"",
        "KEPT",
        "{\"messages\":7}",
    ] {
        assert!(out.contains(expected), "{expected} in {out}");
    }
    assert_eq!(
        command(&node, "refused devices --json").json(),
        json!({ "refused": [] })
    );
    assert_eq!(command(&node, "restore devices dev-4711").code, 66);
    let held = Gate::begin(&node.owner(), "other", 3600)
        .await
        .hold("b")
        .await;
    let late = Held { fence: 9, ..held };
    let kept = [
        late.is_fenced(&node.owner(), "1").await,
        late.is_fenced(&node.owner(), "2").await,
    ];
    assert_eq!(command(&node, "discard devices b").code, 64);
    assert_eq!(
        command(&node, &format!("refused devices b {}", kept[1])).out,
        "2"
    );
    assert_eq!(
        command(&node, "show devices b --json").json()["holder"]["name"],
        "other"
    );

    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut gateway = support::python();
    gateway
        .arg(root.join("docs/examples/gateway.py"))
        .args(["gate-3", "http://10.0.0.4:8000"]);
    gateway
        .env("RINGFORT_URL", node.url().await)
        .env("RINGFORT_TOKEN", node.token("gate", &["data"]).await);
    let mut gateway = gateway
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    gateway
        .stdin
        .take()
        .unwrap()
        .write_all(b"dev-4711\nsite-7/a\ndev-4711\nb\n")
        .unwrap();
    let said = String::from_utf8(gateway.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(
        said,
        "message 8\nmessage 1\nmessage 9\ngo to http://other.example\n"
    );
}
