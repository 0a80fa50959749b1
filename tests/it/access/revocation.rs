//! Access ends where it should: errors reveal no values, and removing a token, user, password or
//! machine ends what came from it.

use std::path::Path;

use hyper::Method;
use ringfort::base::codec;
use ringfort::cli::client::Client;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::console::Browser;
use crate::support::members::{cluster, get, invite, owned_by, start};
use crate::support::timing::poll_fast;
use crate::support::{Ask, Node, call, client, command, ended, eventually, send};

/// Sends a request that must succeed.
async fn ok(client: &Client, method: &str, path: &str, body: &str) -> Value {
    let reply = call(client, method, path, &[], body.to_owned()).await;
    assert!(reply.status < 300, "{method} {path}: {reply:?}");
    serde_json::from_slice(&reply.body).unwrap_or_default()
}

async fn node_with_bucket(dir: &Path) -> Node {
    let node = start(dir, "n1", None).await;
    ok(
        &node.owner(),
        "PUT",
        "/v1/buckets/b",
        r#"{"kind":"siblings"}"#,
    )
    .await;
    node
}

/// Replaces the admin token `app` with a new one of the same name, as after a leak.
async fn rotate(node: &Node) {
    ok(&node.owner(), "DELETE", "/v1/tokens/app", "").await;
    node.token("app", &["admin"]).await;
}

#[tokio::test]
async fn a_refused_write_shows_values_only_to_a_caller_who_may_read() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_bucket(dir.path()).await;
    let value = "door code 4711";
    let path = "/v1/kv/b/k";
    let beside = [("ringfort-context", "none")];
    let reader = node
        .client("reader", &["device:read", "device:write"])
        .await;
    let full = poll_fast("too many siblings", async || {
        Some(call(&reader, "PUT", path, &beside, value).await).filter(|reply| reply.status == 409)
    })
    .await;
    let encoded = codec::base64(value.as_bytes());
    assert!(full.text().contains(&encoded));
    let writer = node.client("writer", &["device:write"]).await;
    let batch = r#"{"ops":[{"op":"put","bucket":"b","key":"k","value":1,"context":"none"},
                           {"op":"get","bucket":"b","key":"k"}]}"#;
    for (status, reply) in [
        (
            412,
            call(&writer, "PUT", path, &[("if-none-match", "*")], "x").await,
        ),
        (
            412,
            call(&writer, "DELETE", path, &[("if-match", "\"00\"")], "").await,
        ),
        (200, call(&writer, "POST", "/v1/batch", &[], batch).await),
        (
            403,
            call(
                &writer,
                "POST",
                "/v1/buckets/b/import?format=csv",
                &[],
                "id,v\nk,1\n",
            )
            .await,
        ),
        (409, call(&writer, "PUT", path, &beside, "x").await),
    ] {
        assert_eq!(reply.status, status, "{reply:?}");
        assert!(!reply.text().contains(value), "{reply:?}");
        assert!(!reply.text().contains(&encoded), "{reply:?}");
    }
}

#[tokio::test]
async fn the_import_of_a_limited_token_creates_no_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_bucket(dir.path()).await;
    let made = ok(
        &node.owner(),
        "POST",
        "/v1/tokens",
        r#"{"name":"t","scopes":["data"],"only":["b","c"]}"#,
    )
    .await;
    let limited = client(&node.url().await, made["token"].as_str());
    ok(
        &limited,
        "POST",
        "/v1/buckets/b/import?format=csv",
        "id,v\nk,1\n",
    )
    .await;
    assert_eq!(
        call(
            &limited,
            "POST",
            "/v1/buckets/c/import?format=csv",
            &[],
            "id,v\nk,1\n"
        )
        .await
        .status,
        403
    );
    assert_eq!(
        call(&node.owner(), "GET", "/v1/buckets/c", &[], "")
            .await
            .status,
        404
    );
}

async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    head
}

#[tokio::test]
async fn a_body_that_arrives_after_its_token_was_removed_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_bucket(dir.path()).await;
    let token = node.token("app", &["admin"]).await;
    let url = node.url().await;
    let backup = call(&node.owner(), "GET", "/v1/backup", &[], "").await.body;
    let mut open = Vec::new();
    for (request, body) in [
        ("PUT /v1/kv/b/k", &b"late"[..]),
        (
            "POST /v1/batch",
            br#"{"ops":[{"op":"put","bucket":"b","key":"k","value":1}]}"#,
        ),
        ("POST /v1/buckets/b/import?format=csv", b"id,v\nk,1\n"),
        ("POST /v1/tokens", br#"{"name":"late","scopes":["admin"]}"#),
        ("POST /v1/restore?bucket=b&as=c", &backup),
    ] {
        let mut stream = TcpStream::connect(url.strip_prefix("http://").unwrap())
            .await
            .unwrap();
        let head = format!(
            "{request} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\nExpect: 100-continue\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        // The node asks for the body after the gate has accepted the token.
        assert!(
            read_head(&mut stream).await.starts_with("HTTP/1.1 100"),
            "{request}"
        );
        open.push((request, stream, body));
    }
    rotate(&node).await;
    for (request, mut stream, body) in open {
        stream.write_all(body).await.unwrap();
        let head = read_head(&mut stream).await;
        assert!(head.starts_with("HTTP/1.1 403"), "{request}: {head}");
    }
    assert_eq!(
        call(&node.owner(), "GET", "/v1/kv/b/k", &[], "")
            .await
            .status,
        404
    );
}

#[tokio::test]
async fn streams_end_with_their_token_although_its_name_is_reused() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), "n1", None).await;
    let app = node.client("app", &["admin"]).await;
    let mut streams = Vec::new();
    for path in ["/v1/logs?follow=true", "/v1/events"] {
        let mut stream = send(&app, Method::GET, path, &[], "").await;
        assert!(stream.head.status == 200);
        assert!(stream.read_chunk().await.unwrap().is_some());
        streams.push(stream);
    }
    rotate(&node).await;
    for mut stream in streams {
        eventually("the end of the stream", async || {
            stream.read_chunk().await.unwrap().is_none().then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_worker_stops_waiting_for_a_task_when_its_token_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), "n1", None).await;
    let app = node.client("app", &["admin"]).await;
    ok(
        &node.owner(),
        "POST",
        "/v1/tasks/t/take?as=1.10000.first&create=always&wait=20s",
        "",
    )
    .await;
    ok(&node.owner(), "POST", "/v1/tasks/t/pause", "").await;
    let (reply, ()) = tokio::join!(
        call(
            &app,
            "POST",
            "/v1/tasks/t/take?as=2.10000.second&wait=20s",
            &[],
            ""
        ),
        async {
            ok(&app, "GET", "/v1/tasks/t", "").await;
            rotate(&node).await;
        }
    );
    // 401 if the removal overtook the request.
    assert!([401, 403].contains(&reply.status), "{reply:?}");
}

#[tokio::test]
async fn a_download_breaks_off_when_its_token_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_bucket(dir.path()).await;
    let app = node.client("app", &["admin"]).await;
    // More than the socket buffers hold.
    for key in 0..32 {
        ok(
            &app,
            "PUT",
            &format!("/v1/kv/b/{key}"),
            &"x".repeat(1_000_000),
        )
        .await;
    }
    let mut export = send(&app, Method::GET, "/v1/buckets/b/export", &[], "").await;
    assert_eq!(export.head.status, 200);
    rotate(&node).await;
    while let Ok(piece) = export.read_chunk().await {
        assert!(piece.is_some(), "the export ended as if it were complete");
    }
}

#[tokio::test]
async fn links_end_with_their_user_password_or_maker_on_another_node() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), 2).await;
    let app = nodes[0].client("app", &["admin"]).await;
    let other = nodes[1].owner();
    let visitor = client(&nodes[0].url().await, None);
    let link = async || ok(&app, "POST", "/v1/sign-in-links", r#"{"user":"u"}"#).await;
    let signs_in = async |link: Value| {
        call(&visitor, "GET", link["path"].as_str().unwrap(), &[], "")
            .await
            .header("set-cookie")
            .is_some()
    };
    ok(&other, "PUT", "/v1/users/u", r#"{"scopes":["data:read"]}"#).await;
    let old = link().await;
    ok(&other, "DELETE", "/v1/users/u", "").await;
    ok(&other, "PUT", "/v1/users/u", r#"{"scopes":["admin"]}"#).await;
    assert!(!signs_in(old).await, "a new user has the name");
    let old = link().await;
    ok(
        &other,
        "PUT",
        "/v1/users/u",
        r#"{"password":"second-Kq7-zebra"}"#,
    )
    .await;
    assert!(!signs_in(old).await, "the password has changed");
    assert!(signs_in(link().await).await);
    let old = link().await;
    rotate(&nodes[1]).await;
    assert!(!signs_in(old).await, "its maker is removed");
}

async fn assert_cannot_join(token: &str) {
    let dir = tempfile::tempdir().unwrap();
    let words = [
        "--name",
        "late",
        "--listen",
        "http://127.0.0.1:0",
        "--peer-listen",
        "127.0.0.1:0",
        "--join",
        token,
    ];
    let node = Node::spawn_saying(&dir.path().join("late"), &[], &[], &words);
    eventually("the refusal", async || {
        assert!(!node.is_ready().await, "the machine has joined");
        node.log()
            .contains("this invite does not open")
            .then_some(())
    })
    .await;
}

async fn open_invites(node: &Node) -> usize {
    get(node, "/v1/invites").await["invites"]
        .as_array()
        .unwrap()
        .len()
}

#[tokio::test]
async fn invites_end_with_their_maker() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), "n1", None).await;
    let kept = ok(
        &node.client("other", &["admin"]).await,
        "POST",
        "/v1/invites",
        "",
    )
    .await;
    let made = ok(
        &node.client("app", &["admin"]).await,
        "POST",
        "/v1/invites",
        "",
    )
    .await;
    rotate(&node).await;
    assert_cannot_join(made["token"].as_str().unwrap()).await;
    for (user, method, change) in [
        ("removed", "DELETE", ""),
        ("demoted", "PUT", r#"{"scopes":["operate"]}"#),
        ("reset", "PUT", r#"{"password":"second-Kq7-zebra"}"#),
    ] {
        let browser = Browser::signed_in(&node, user, &["admin"]).await;
        let page = browser
            .post("/members/invite", &[("count", "1"), ("ttl", "1h")])
            .await;
        let token = page
            .text()
            .split([' ', '<'])
            .find(|word| word.starts_with("ringfort-join-"))
            .unwrap();
        browser.post("/sign-out", &[]).await;
        assert_eq!(open_invites(&node).await, 2, "signing out ends no invite");
        ok(&node.owner(), method, &format!("/v1/users/{user}"), change).await;
        assert_eq!(open_invites(&node).await, 1, "{user}");
        assert_cannot_join(token).await;
    }
    // No command marks an expiry, so only the check at the join can refuse this one.
    let brief = ok(
        &node.owner(),
        "POST",
        "/v1/tokens",
        r#"{"name":"brief","scopes":["admin"],"ttl":"5s"}"#,
    )
    .await;
    let made = ok(
        &client(&node.url().await, brief["token"].as_str()),
        "POST",
        "/v1/invites",
        "",
    )
    .await;
    eventually("the token's expiry", async || {
        (open_invites(&node).await == 1).then_some(())
    })
    .await;
    assert_cannot_join(made["token"].as_str().unwrap()).await;
    start(dir.path(), "n2", kept["token"].as_str()).await;
}

#[tokio::test]
async fn the_command_line_and_the_console_list_and_remove_invites() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), "n1", None).await;
    let run = |words: &[&str]| {
        let mut invite = command(dir.path(), &[&["invite"], words].concat());
        invite.env("RINGFORT_DATA", &node.data);
        ended(invite)
    };
    let tokens = [
        invite(&node).await,
        invite(&node).await,
        invite(&node).await,
    ];
    let listed = run(&["ls", "--json"]).json();
    assert_eq!(
        (&listed["invites"][2]["id"], &listed["invites"][2]["by"]),
        (&json!(3), &json!("local owner"))
    );
    assert_eq!(run(&["rm", "1"]).code, 0);
    let again = run(&["rm", "1"]);
    assert_eq!(again.code, 66, "{again:?}");
    assert!(again.err.contains("invite `1`"), "{again:?}");
    assert_cannot_join(&tokens[0]).await;
    let browser = Browser::signed_in(&node, "admin", &["admin"]).await;
    assert!(
        browser
            .page("/settings/invites")
            .await
            .contains("/settings/invites/2/remove")
    );
    assert_eq!(
        browser.post("/settings/invites/2/remove", &[]).await.status,
        303
    );
    assert_cannot_join(&tokens[1]).await;
    let _joined = start(dir.path(), "n2", Some(&tokens[2])).await;
    let used = run(&["rm", "3"]);
    assert_eq!(used.code, 65, "{used:?}");
    assert!(used.err.contains("machine 2"), "{used:?}");
    assert!(
        browser
            .page("/settings/invites")
            .await
            .contains("class=\"empty\"")
    );
}

#[tokio::test]
async fn a_machine_that_left_has_no_authority_key_and_accepts_no_token() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), 2).await;
    owned_by(&nodes[0], &[1]).await;
    let token = nodes[1].token("app", &["admin"]).await;
    let assert_refuses = async |node: &Node| {
        let app = client(&node.url().await, Some(&token));
        for path in ["/v1/logs", "/v1/kv/b/k"] {
            assert_eq!(
                call(&app, "GET", path, &[], "").await.problem(),
                (503, "not_a_member".to_owned())
            );
        }
    };
    ok(&nodes[0].owner(), "POST", "/v1/members/2/leave", "").await;
    let data = nodes[1].data.clone();
    eventually("the key is deleted", async || {
        (!data.join("identity/ca.key").exists()).then_some(())
    })
    .await;
    assert_refuses(&nodes[1]).await;
    assert!(nodes[0].data.join("identity/ca.key").exists());
    // After this restart no peer can tell it again.
    nodes[1].stop();
    drop(nodes);
    let again = Node::spawn_saying(
        &data,
        &[],
        &[],
        &[
            "--listen",
            "http://127.0.0.1:0",
            "--peer-listen",
            "127.0.0.1:0",
        ],
    );
    eventually("the restart", async || {
        again.owner().ask(Method::GET, "/v1/status").await.ok()
    })
    .await;
    assert_refuses(&again).await;
}
