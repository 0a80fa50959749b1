//! The file for the vendor's support: what is in it, what is not, and that it tells of machines
//! that are gone.

use hyper::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::support::access::write_pair;
use crate::support::bundle::unpacked;
use crate::support::{Ask, Node, call, eventually, ringfort_in};

#[tokio::test]
async fn a_bundle_has_everything_that_is_declared_and_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let token = node.token("line-three", &["admin"]).await;
    call(
        &node.owner(),
        "PUT",
        "/v1/users/zacharias",
        &[],
        r#"{"scopes":["support"],"password":"correct horse battery"}"#,
    )
    .await;
    call(&node.owner(), "PUT", "/v1/buckets/readings", &[], "{}").await;
    call(
        &node.owner(),
        "PUT",
        "/v1/kv/readings/pump-7",
        &[],
        "the value of a customer",
    )
    .await;
    // Where a careless program leaves secrets: in addresses, headers and keys.
    let headers = [
        ("authorization", format!("Bearer {token}")),
        ("x-note", token.clone()),
    ];
    let headers: Vec<(&str, &str)> = headers
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    call(
        &node.owner(),
        "GET",
        &format!("/v1/kv/readings/{token}?token={token}"),
        &headers,
        "",
    )
    .await;
    let (made, files) = unpacked(&node, json!({})).await;
    for name in [
        "report.html",
        "manifest.json",
        "data/alarms.json",
        "data/log.json",
        "data/machines.json",
        "data/timeline.json",
    ] {
        assert!(
            files.iter().any(|(path, _)| path == name),
            "{name} is not in {made}"
        );
    }
    for (path, bytes) in &files {
        let text = String::from_utf8_lossy(bytes);
        for secret in [
            token.as_str(),
            "correct horse",
            "the value of a customer",
            "PRIVATE KEY",
        ] {
            assert!(!text.contains(secret), "{secret} is in {path}");
        }
        assert!(
            !text.contains("[not declared]"),
            "{path} has a field that fields.txt does not name: {text}"
        );
    }
    assert!(
        made["files"]
            .as_array()
            .unwrap()
            .iter()
            .all(|file| file["missing"].is_null()),
        "{made}"
    );
    let named = |name: &str| {
        files
            .iter()
            .any(|(_, bytes)| String::from_utf8_lossy(bytes).contains(name))
    };
    assert!(named("zacharias"), "there is no name to hide");
    assert!(named("line-three"), "there is no name to hide");
    let (made, files) = unpacked(&node, json!({ "hide_names": true })).await;
    for (path, bytes) in &files {
        let text = String::from_utf8_lossy(bytes);
        assert!(!text.contains("zacharias"), "a name is in {path}");
        assert!(!text.contains("line-three"), "a name is in {path}");
    }
    assert!(
        made["names"]
            .as_object()
            .unwrap()
            .values()
            .any(|name| name == "zacharias"),
        "{made}"
    );
}

#[tokio::test]
async fn a_bundle_with_pseudonyms_lacks_the_reason_that_a_probe_was_given() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    call(
        &node.owner(),
        "POST",
        "/v1/members/1/drain",
        &[],
        r#"{"reason":"the caretaker swaps a disk"}"#,
    )
    .await;
    let probe = async || {
        call(&node.owner(), "GET", "/readyz", &[], "")
            .await
            .text()
            .contains("caretaker")
            .then_some(())
    };
    eventually("a refused probe", probe).await;

    let has_reason = async |options| {
        let files = unpacked(&node, options).await.1;
        files
            .iter()
            .any(|(_, bytes)| String::from_utf8_lossy(bytes).contains("caretaker"))
    };
    assert!(has_reason(json!({})).await);
    assert!(!has_reason(json!({ "hide_names": true })).await);
}

/// Where people and careless programs leave secrets. `{}` is one.
const PATHS: [(&str, &str); 20] = [
    ("GET", "/v1/kv/readings/{}"),
    ("PUT", "/v1/kv/readings/{}"),
    ("DELETE", "/v1/kv/readings/{}"),
    ("POST", "/v1/kv/readings/{}"),
    ("GET", "/v1/kv/readings?prefix={}"),
    ("GET", "/v1/kv/readings/x?token={}"),
    ("GET", "/v1/kv/{}/x"),
    ("GET", "/{}"),
    ("GET", "/d/{}"),
    ("GET", "/v1/buckets/{}"),
    ("DELETE", "/v1/users/{}"),
    ("DELETE", "/v1/buckets/{}"),
    ("DELETE", "/v1/tokens/{}"),
    ("GET", "/v1/where/readings/{}"),
    ("GET", "/v1/timeline?search={}"),
    ("GET", "/v1/audit?after={}"),
    ("GET", "/v1/buckets/readings/export?key={}"),
    ("GET", "/v1/crashes/{}"),
    ("GET", "/sign-in?password={}"),
    ("GET", "/v1/logs?search={}"),
];
/// The same of headers.
const HEADERS: [&str; 8] = [
    "authorization",
    "cookie",
    "x-api-key",
    "user-agent",
    "referer",
    "idempotency-key",
    "x-request-id",
    "if-match",
];
/// The same of bodies.
const BODIES: [(&str, &str); 5] = [
    ("/v1/kv/readings/value", "{}"),
    ("/v1/users/eve", r#"{"scopes":["support"],"password":"{}"}"#),
    ("/v1/users/eve", r#"{"scopes":["support"],"passwrd":"{}"}"#),
    ("/v1/users/eve", r#"{"{}":1}"#),
    ("/v1/buckets/readings", r#"{"{}":1}"#),
];

#[tokio::test]
async fn of_secrets_in_many_places_none_is_in_a_bundle_or_in_the_configuration_that_support_sees() {
    let dir = tempfile::tempdir().unwrap();
    let password_file = dir.path().join("mail-password");
    std::fs::write(&password_file, "S3cret-100-tall-ships").unwrap();
    let environment = [
        (
            "RINGFORT_UPDATE_URL",
            "https://u:S3cret-101-tall-ships@127.0.0.1:9/x?sig=S3cret-102-tall-ships",
        ),
        (
            "RINGFORT_UPDATE_PROXY",
            "http://u:S3cret-103-tall-ships@127.0.0.1:9",
        ),
        (
            "RINGFORT_SUPPORT_URL",
            "https://u:S3cret-104-tall-ships@127.0.0.1:9/x?sig=S3cret-105-tall-ships",
        ),
        ("RINGFORT_MAIL_SERVER", "smtp://127.0.0.1:9"),
        ("RINGFORT_MAIL_USER", "u"),
        ("RINGFORT_MAIL_TO", "ann@site.example"),
        (
            "RINGFORT_MAIL_PASSWORD_FILE",
            password_file.to_str().unwrap(),
        ),
    ];
    let node = Node::start_with(&dir.path().join("data"), &[], &environment).await;
    let owner = node.owner();
    call(&owner, "PUT", "/v1/buckets/readings", &[], "{}").await;
    let mut planted = 0;
    let mut secret = || {
        planted += 1;
        format!("S3cret-{planted:03}-tall-ships")
    };
    for (method, path) in PATHS {
        call(
            &owner,
            method,
            &path.replace("{}", &secret()),
            &[],
            if method == "PUT" { "v" } else { "" },
        )
        .await;
    }
    for header in HEADERS {
        call(
            &owner,
            "GET",
            "/v1/kv/readings/none",
            &[(header, &secret())],
            "",
        )
        .await;
    }
    for (path, body) in BODIES {
        call(&owner, "PUT", path, &[], body.replace("{}", &secret())).await;
    }
    let (made, files) = unpacked(&node, json!({})).await;
    for (path, bytes) in &files {
        let text = String::from_utf8_lossy(bytes);
        let found = text
            .find("S3cret")
            .map(|at| text[at..].chars().take(60).collect::<String>());
        assert_eq!(found, None, "{path} of {made}");
    }
    let inside = call(&owner, "GET", "/v1/members/1/inside", &[], "").await;
    assert!(inside.text().contains("update_proxy"), "{inside:?}");
    assert!(!inside.text().contains("S3cret"), "{inside:?}");
}

#[tokio::test]
async fn with_a_certificate_that_ended_a_node_starts_and_its_bundle_says_so() {
    let dir = tempfile::tempdir().unwrap();
    write_pair(dir.path(), -30, -1);
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let files = [
        ("RINGFORT_TLS_CERT", path("cert.pem")),
        ("RINGFORT_TLS_KEY", path("key.pem")),
    ];
    let files = files
        .each_ref()
        .map(|(name, value)| (*name, value.as_str()));
    let words = ["--listen", "https://127.0.0.1:0"];
    let mut node = Node::spawn_saying(&dir.path().join("data"), &[], &files, &words);
    node.get_ready().await;
    eventually("the report to name the certificate", async || {
        let (_, files) = unpacked(&node, json!({})).await;
        let report = files
            .iter()
            .find(|(name, _)| name == "report.html")
            .unwrap();
        String::from_utf8_lossy(&report.1)
            .contains("devices that check it do not connect")
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_command_makes_a_bundle_that_another_one_opens() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let url = node.url().await;
    let token = dir.path().join("token");
    std::fs::write(&token, node.token("t", &["support"]).await).unwrap();
    let asked = ["--url", &url, "--token-file", token.to_str().unwrap()];
    let made = ringfort_in(
        dir.path(),
        &[&asked[..], &["bundle", "create", "-o", "b.zip"]].concat(),
    );
    assert_eq!(made.code, 0, "{made:?}");
    let opened = ringfort_in(dir.path(), &["bundle", "open", "b.zip"]);
    assert_eq!(opened.code, 0, "{opened:?}");
    let report = std::fs::read_to_string(dir.path().join(opened.out.trim())).unwrap();
    assert!(report.contains(r#"<section id="problems">"#), "{report}");
    assert!(report.contains(r#"<section id="log">"#), "{report}");
    let mut bytes = std::fs::read(dir.path().join("b.zip")).unwrap();
    bytes.truncate(bytes.len() / 2);
    std::fs::write(dir.path().join("half.zip"), bytes).unwrap();
    let refused = ringfort_in(dir.path(), &["bundle", "open", "half.zip"]);
    assert!(refused.code == 65, "{refused:?}");
    assert!(refused.err.contains("no whole bundle"), "{refused:?}");
}

#[tokio::test]
async fn a_crash_report_does_not_carry_the_code_for_the_first_user() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let code = eventually("the code", async || {
        Some(
            node.log()
                .split_once(" code=\"")?
                .1
                .split_once('"')?
                .0
                .to_owned(),
        )
    })
    .await;
    let worker = Pid::from_raw(node.status().await["worker_pid"].as_i64().unwrap() as i32).unwrap();
    kill_process(worker, Signal::KILL).unwrap();
    eventually("its report", async || {
        node.owner().ask(Method::GET, "/v1/crashes").await.ok()?["crashes"]
            .get(0)
            .cloned()
    })
    .await;
    let (_, files) = unpacked(&node, json!({})).await;
    let crashes = String::from_utf8_lossy(
        &files
            .iter()
            .find(|(path, _)| path == "data/crashes.json")
            .unwrap()
            .1,
    );
    assert!(crashes.contains("enter the code"), "{code} in {crashes}");
    assert!(!crashes.contains(&code), "{code} in {crashes}");
}
