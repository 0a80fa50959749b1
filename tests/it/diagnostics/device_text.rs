//! What a device sends stays out of diagnostics and cannot control a terminal; hidden names stay
//! hidden.

use std::process::Command;

use ringfort::base::time::WallTime;
use ringfort::observe::crash::Report;
use ringfort::store::crashes::CrashReportDir;
use serde_json::{Value, json};

use crate::support::bundle::unpacked;
use crate::support::crash_reports::crash;
use crate::support::members::get;
use crate::support::timeline::append;
use crate::support::{BINARY, Node, call, command, ended, eventually};

async fn bundle_text(node: &Node, wish: Value) -> String {
    unpacked(node, wish)
        .await
        .1
        .iter()
        .map(|(_, bytes)| String::from_utf8_lossy(bytes))
        .collect()
}

async fn assert_nowhere(node: &Node, secret: &str) {
    for path in ["/v1/status", "/v1/alarms", "/v1/timeline", "/v1/logs"] {
        assert!(
            !get(node, path).await.to_string().contains(secret),
            "{secret} is in {path}"
        );
    }
    assert!(
        !bundle_text(node, json!({})).await.contains(secret),
        "{secret} is in the bundle"
    );
}

#[tokio::test]
async fn the_alarm_about_refused_requests_quotes_none() {
    let refuse = async |method: &str, path: &str, body: &'static str| {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(&dir.path().join("data")).await;
        call(&node.owner(), "PUT", "/v1/buckets/b", &[], "{}").await;
        let device = node.client("meter", &["device:read", "device:write"]).await;
        eventually("the alarm names the problem", async || {
            let (_, code) = call(&device, method, path, &[], body).await.problem();
            get(&node, "/v1/timeline")
                .await
                .to_string()
                .contains(&format!("with `{code}`"))
                .then_some(())
        })
        .await;
        assert_nowhere(&node, "s3cret").await;
    };
    tokio::join!(
        refuse("POST", "/v1/batch", r#""{\"value\":\"s3cret\"}""#),
        refuse("PUT", "/v1/kv/No%20s3cret/k", "1"),
        refuse("GET", "/v1/kv/b/k?s3cret=1", ""),
    );
}

#[tokio::test]
async fn what_an_older_release_quoted_is_not_shown_and_a_token_stops_no_bundle() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(&dir.path().join("data")).await;
    let token = node.token("meter", &["device:write"]).await;
    node.stop();
    let alarm = format!(
        "Machine `n1`: In the last minute 34 of 34 requests of devices (100 %) were refused, for what was asked: 34 with \
         `no_such_bucket` (\"there is no bucket `\") s3cret\ns3cret {token}`\"), most of these from 127.0.0.1."
    );
    append(&node.data, "timeline", 0, &alarm, 1);
    append(
        &node.data,
        "log",
        0,
        &format!("pasted {token} by mistake"),
        1,
    );
    CrashReportDir::in_data_dir(&node.data)
        .store(&Report {
            events: alarm.lines().map(str::to_owned).collect(),
            ..crash(WallTime::now().as_millis())
        })
        .unwrap();
    let node = Node::start(&node.data).await;
    let text = bundle_text(&node, json!({})).await;
    assert!(text.contains("34 with `no_such_bucket`."));
    assert!(text.contains("pasted [masked token] by mistake"));
    assert!(!text.contains(&token));
    assert_nowhere(&node, "s3cret").await;
}

#[tokio::test]
async fn hidden_names_include_key_prefixes_and_what_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    call(&owner, "PUT", "/v1/buckets/kilns", &[], "{}").await;
    let token = json!({ "name": "meter", "scopes": ["device:read"], "only": ["kilns/hamburg/", "kilns/a`bremen"] });
    assert_eq!(
        call(&owner, "POST", "/v1/tokens", &[], token.to_string())
            .await
            .status,
        201
    );
    for path in ["/v1/tokens/meter", "/v1/buckets/kilns"] {
        assert_eq!(call(&owner, "DELETE", path, &[], "").await.status, 204);
    }
    let found = async |wish| {
        let text = bundle_text(&node, wish).await;
        ["hamburg", "bremen", "kilns"].map(|name| text.contains(name))
    };
    eventually("the names in the log", async || {
        (found(json!({})).await == [true; 3]).then_some(())
    })
    .await;
    assert_eq!(found(json!({ "hide_names": true })).await, [false; 3]);
}

#[tokio::test]
async fn only_the_maker_and_admins_learn_what_pseudonyms_stand_for() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let maker = node.client("maker", &["support"]).await;
    let vendor = node.client("vendor", &["support"]).await;
    call(
        &maker,
        "POST",
        "/v1/debug/bundle",
        &[],
        r#"{"hide_names":true}"#,
    )
    .await;
    for (client, may) in [
        (maker, true),
        (node.client("chief", &["admin"]).await, true),
        (vendor, false),
    ] {
        let listed = call(&client, "GET", "/v1/debug/bundles", &[], "")
            .await
            .json();
        assert_eq!(
            !listed["bundles"][0]["names"]
                .as_object()
                .unwrap()
                .is_empty(),
            may,
            "{listed}"
        );
        assert_eq!(
            call(&client, "GET", "/support", &[], "")
                .await
                .text()
                .contains("</summary><dl><dt>"),
            may
        );
    }
}

#[tokio::test]
async fn reading_one_file_of_a_bundle_is_in_its_history() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let (made, _) = unpacked(&node, json!({})).await;
    let id = made["id"].as_str().unwrap();
    for (file, status) in [("report.html", 200), ("nothing", 404)] {
        let path = format!("/v1/debug/bundles/{id}?file={file}");
        assert_eq!(
            call(&node.owner(), "GET", &path, &[], "").await.status,
            status
        );
    }
    let listed = get(&node, "/v1/debug/bundles").await;
    let step = &listed["history"][0];
    assert_eq!(step["action"], "read_bundle_file", "{step}");
    let what = step["what"].as_str().unwrap();
    assert!(what.contains(&format!(" {id}")), "{what}");
    assert!(what.contains("report.html"), "{what}");
    for _ in 0..100 {
        call(
            &node.owner(),
            "GET",
            &format!("/v1/debug/bundles/{id}?file=manifest.json"),
            &[],
            "",
        )
        .await;
    }
    assert!(
        get(&node, "/v1/debug/bundles").await["history"]
            .to_string()
            .contains("downloads diagnostics bundle")
    );
}

#[tokio::test]
async fn keys_and_values_cannot_control_a_terminal_and_stay_exact_for_programs() {
    const TEXT: &str = "a\u{1b}[2J\n\u{9b}1m\u{202e}\u{e0041}z";
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let run = |mut command: Command| {
        command.env("RINGFORT_DATA", &node.data);
        let ended = ended(command);
        assert_eq!(ended.code, 0, "{ended:?}");
        ended
    };
    let piped = |words: &[&str]| run(command(dir.path(), words));
    piped(&["bucket", "create", "b"]);
    piped(&["kv", "put", "b", TEXT, TEXT, "--content-type", "text/plain"]);
    assert_eq!(
        piped(&["kv", "ls", "b"]).out,
        format!("{}\n", TEXT.escape_default())
    );
    assert_eq!(piped(&["kv", "ls", "b", "--json"]).json()["key"], TEXT);
    assert_eq!(piped(&["kv", "get", "b", TEXT]).out, TEXT);
    for words in [
        &["kv", "ls", "b", "--json"][..],
        &["kv", "get", "b", TEXT],
        &["export", "b"],
    ] {
        let mut terminal = Command::new("python3");
        terminal
            .args(["-c", "import pty, sys; pty.spawn(sys.argv[1:])", BINARY])
            .args(words)
            .env_remove("RINGFORT_URL");
        let shown = run(terminal).out;
        assert!(shown.contains("a\\u001b[2J"), "{shown:?}");
        assert!(
            !shown.contains(['\u{1b}', '\u{9b}', '\u{202e}']),
            "{shown:?}"
        );
    }
}
