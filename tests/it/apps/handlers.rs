//! Apps on real nodes: the manual, the handlers and the prelude.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::apps::{PROBE, SETUP, Vendor, apply, ctx, probe, reports};
use crate::support::cluster::{Cluster, free_ports};
use crate::support::http::get;
use crate::support::manual::{code_blocks, run_manual};
use crate::support::timing::assert_within;
use crate::support::{self, Node, call, client, ended, eventually, fleets, spawn_logged};

/// The npm project with esbuild, Hono, zod and TypeScript.
fn npm_project() -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/apps/js");
    let install = [
        "package.json",
        "-c",
        "[ -d node_modules ] || npm ci --silent",
    ];
    assert!(
        Command::new("flock")
            .args(install)
            .current_dir(&dir)
            .status()
            .unwrap()
            .success()
    );
    dir
}

fn check_types(dir: &Path) {
    let checked = Command::new(npm_project().join("node_modules/.bin/tsc"))
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(
        checked.status.success(),
        "{}",
        String::from_utf8_lossy(&checked.stdout)
    );
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let as_owner = format!(
        "env -u RINGFORT_URL -u RINGFORT_TOKEN RINGFORT_DATA={}/d ",
        dir.path().display()
    );
    let out = run_manual(
        &include_str!("../../../docs/guides/apps.md").replace("sudo ", &as_owner),
        &node,
    )
    .await;
    assert!(
        out.contains(r#"{"device":"room-7","last":{"celsius":21.5"#),
        "{out}"
    );
    assert!(out.contains("from 0.2.0 to 0.1.0"), "{out}");
}

#[tokio::test]
async fn the_manuals_app_with_typescript_hono_and_zod_runs_and_reports_its_own_lines() {
    let vendor = Vendor::new();
    assert_eq!(vendor.run(&["app", "new", "."]).code, 0);
    std::os::unix::fs::symlink(
        npm_project().join("node_modules"),
        vendor.path("node_modules"),
    )
    .unwrap();
    let example = code_blocks(include_str!("../../../docs/guides/apps.md"), "ts")[0];
    vendor.write(
        "main.ts",
        format!("{example}app.get('/app/bug', () => {{ throw new RangeError('zu groß'); }});\n"),
    );
    check_types(vendor.dir.path());
    let node = vendor.site("data").await;
    apply(
        &node.owner(),
        vendor.pack_setup("1", &format!("main = \"main.ts\"{SETUP}")),
    )
    .await;
    let device = vendor.device(&node.url().await, "m-1");
    for (body, status) in [
        (r#"{"celsius":3}"#, 204),
        (r#"{"celsius":"3"}"#, 422),
        ("{", 422),
    ] {
        assert_eq!(
            call(&device, "POST", "/app/readings", &[], body)
                .await
                .status,
            status,
            "{body}"
        );
    }
    assert_eq!(
        get(&node.owner(), "/v1/kv/readings/m-1").await.json(),
        json!({ "celsius": 3 })
    );
    assert_eq!(get(&device, "/app/bug").await.status, 500);
    let reason = reports(&node.owner(), 1).await[0]["reason"].to_string();
    assert!(
        reason.contains(&format!(
            "RangeError: zu groß, at main.ts:{}:",
            example.lines().count() + 1
        )),
        "{reason}"
    );
}

#[test]
fn a_workspace_lends_its_esbuild_and_the_types_refuse_missing_globals() {
    let vendor = Vendor::new();
    std::os::unix::fs::symlink(
        npm_project().join("node_modules"),
        vendor.path("node_modules"),
    )
    .unwrap();
    assert_eq!(vendor.run(&["app", "new", "app"]).code, 0);
    vendor.write("app/page.html", "<p>");
    vendor.write(
        "app/app.js",
        "import page from './page.html'; export default { fetch: () => new Response(page) };",
    );

    assert_eq!(vendor.run(&["app", "pack", "app", "--unsigned"]).code, 65);
    vendor.write("package.json", r#"{"workspaces":["app"]}"#);
    vendor.pack_with(&["app", "--unsigned"]);

    let missing = [
        "fetch",
        "setInterval",
        "ReadableStream",
        "WebSocket",
        "crypto.subtle.wrapKey",
    ];
    vendor.write(
        "app/app.js",
        missing
            .map(|name| format!("// @ts-expect-error\n{name};\n"))
            .concat(),
    );
    check_types(&vendor.path("app"));
}

#[tokio::test]
async fn a_fault_keeps_its_fingerprint_when_its_line_moves() {
    let code = "export default { fetch: (request) => request.tariff.cents };";
    let (vendor, _node, owner) = support::apps::start_app(SETUP, code).await;
    assert_eq!(get(&owner, "/app/").await.status, 500);
    reports(&owner, 1).await;

    apply(&owner, vendor.pack("2", &format!("// Prices.\n{code}"))).await;
    assert_eq!(get(&owner, "/app/").await.status, 500);
    let both = reports(&owner, 2).await;
    assert_eq!(
        both[0]["fingerprint"].as_str().unwrap(),
        both[1]["fingerprint"]
    );
}

#[tokio::test]
async fn the_prelude_gives_the_results_of_node() {
    let vendor = Vendor::new();
    let node = vendor.site("data").await;
    std::os::unix::fs::symlink(
        npm_project().join("node_modules"),
        vendor.path("node_modules"),
    )
    .unwrap();
    apply(
        &node.owner(),
        vendor.pack(
            "1",
            &format!(
                "export {{ default }} from {:?};",
                npm_project().join("web.js")
            ),
        ),
    )
    .await;

    let mut compare = Command::new("node");
    compare.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/it/apps/js/compare.js"
    ));
    compare.args([node.url().await, node.token("compare", &["data"]).await]);
    let compared = ended(compare);
    assert_eq!(compared.code, 0, "{compared:?}");
    println!("{}", compared.out);
}

#[tokio::test]
async fn the_url_of_a_request_has_the_scheme_of_the_proxy() {
    let (_vendor, node, device) = probe().await;
    let url = node.url().await;

    let echo = call(
        &device,
        "GET",
        "/app/echo",
        &[("x-forwarded-proto", "https")],
        "",
    )
    .await;
    assert_eq!(
        echo.json()["url"],
        format!("https://{}/app/echo", url.strip_prefix("http://").unwrap())
    );
}

#[tokio::test]
async fn a_handler_gets_the_verified_device_and_no_credential() {
    let (vendor, node, device) = probe().await;
    let url = node.url().await;
    let echo = call(
        &device,
        "PATCH",
        "/app/echo?a=%20",
        &[("cookie", "a=1"), ("x-note", "b")],
        &b"\xff\x00"[..],
    )
    .await;
    let seen = echo.json();
    assert_eq!(
        (&seen["device"], &seen["body"]),
        (&json!({ "fleet": "meters", "id": "m-1" }), &json!([255, 0]))
    );
    assert_eq!(seen["url"], format!("{url}/app/echo?a=%20"));
    assert_eq!(
        ["x-note", "cookie", "authorization"].map(|name| seen["headers"][name].is_string()),
        [true, false, false]
    );
    assert_eq!(
        (echo.header("set-cookie"), echo.header("x-own")),
        (None, Some("1"))
    );
    assert_eq!(
        echo.header("content-security-policy"),
        Some("default-src 'none'; sandbox")
    );
    assert_eq!(echo.header("ringfort-app"), Some("1"));
    assert_eq!(
        call(&device, "POST", "/app/echo", &[], vec![0; 65_537])
            .await
            .status,
        413
    );
    assert_eq!(
        call(&device, "HEAD", "/app/version", &[], "").await.status,
        200
    );

    let owner = node.owner();
    assert_eq!(
        get(&node.client("office", &["data"]).await, "/app/echo")
            .await
            .json()["device"],
        Value::Null
    );
    call(
        &owner,
        "PUT",
        "/v1/fleets/others",
        &[],
        fleets::definition(&vendor.factory).to_string(),
    )
    .await;
    let limited = call(
        &owner,
        "POST",
        "/v1/tokens",
        &[],
        r#"{"name":"l","scopes":["data"],"only":["readings"]}"#,
    )
    .await
    .json();
    let of_other_fleet = vendor.factory.issue_token("others", "m-1", None).unwrap();
    for token in [
        &of_other_fleet,
        limited["token"].as_str().unwrap(),
        &node.token("shared", &["device:write"]).await,
    ] {
        assert_eq!(
            get(&client(&url, Some(token)), "/app/version").await.status,
            403
        );
    }
    assert_eq!(
        call(&device, "PUT", "/v1/kv/readings/m-1", &[], "1")
            .await
            .status,
        403
    );
}

#[tokio::test]
async fn the_app_reaches_only_what_its_manifest_declares() {
    let (vendor, node, device) = probe().await;
    let owner = node.owner();
    call(&owner, "PUT", "/v1/buckets/salaries", &[], "{}").await;
    for value in [json!({ "a": [1] }), json!("\u{feff}ä"), Value::Null] {
        let etag = ctx(&device, json!(["put", "readings", "../a b", value])).await["etag"].clone();
        assert_eq!(
            ctx(&device, json!(["get", "readings", "../a b"])).await,
            json!({ "value": value, "etag": etag })
        );
    }
    ctx(&device, json!(["delete", "readings", "../a b"])).await;
    assert_eq!(
        ctx(&device, json!(["get", "readings", "../a b"])).await,
        Value::Null
    );
    assert_eq!(
        ctx(&device, json!(["document", "tariff"])).await["value"]["cents"],
        30
    );
    assert_eq!(get(&device, "/app/many").await.json(), 300);
    assert_eq!(
        ctx(&device, json!(["get", "salaries", "a"])).await["code"],
        "forbidden"
    );
    for (method, path, status) in [
        ("GET", "/v1/kv/readings", 200),
        ("PUT", "/v1/presence/readings/m-1?ttl=30s", 200),
        ("GET", "/v1/kv/salaries", 403),
        ("GET", "/v1/documents/other", 403),
        ("DELETE", "/v1/buckets/readings", 403),
        ("GET", "/v1/tokens", 403),
        ("GET", "/v1/app/logs", 403),
        ("GET", "/v1/changes/readings", 422),
        ("GET", "/app/version", 400),
        ("GET", "/metrics", 400),
    ] {
        let reply = ctx(&device, json!(["request", method, path])).await;
        assert_eq!(
            reply["status"]
                .as_u64()
                .map(|it| if it < 300 { 200 } else { it }),
            Some(status),
            "{path}: {reply}"
        );
    }
    apply(&owner, vendor.pack_setup("2", "")).await;
    assert_eq!(
        ctx(&owner, json!(["get", "readings", "a"])).await["code"],
        "forbidden"
    );
}

#[tokio::test]
async fn one_device_stays_within_its_calls_and_its_volume() {
    let (vendor, node, device) = probe().await;
    let other = vendor.device(&node.url().await, "m-2");
    let held = futures_util::future::join_all((0..16).map(|_| get(&device, "/app/hold")));
    let (held, ()) = tokio::join!(held, async {
        let count = async || {
            get(&node.owner(), "/v1/app/logs")
                .await
                .text()
                .matches("held")
                .count()
        };
        eventually("all are held", async || (count().await == 16).then_some(())).await;
        assert_eq!(
            get(&device, "/app/version").await.problem(),
            (429, "share_used_up".to_owned())
        );
        ctx(&other, json!(["put", "readings", "release", 1])).await;
    });
    assert!(held.iter().all(|reply| reply.status == 200));
    assert_eq!(
        get(&device, "/app/fill").await.problem(),
        (429, "app_unfinished".to_owned())
    );
    assert!(ctx(&other, json!(["put", "readings", "a", 1])).await["etag"].is_string());
    assert_eq!(
        get(&node.owner(), "/v1/app").await.json()["machines"][0]["failures"],
        0
    );
    assert_eq!(
        get(&node.owner(), "/v1/kv/readings/large")
            .await
            .header("content-type"),
        Some("application/octet-stream")
    );
    assert_eq!(get(&other, "/app/publish").await.json(), "limited");
}

#[tokio::test]
async fn no_write_is_lost_to_another_devices_key_a_missing_etag_or_an_ended_call() {
    let (vendor, node, device) = probe().await;
    let other = vendor.device(&node.url().await, "m-2");
    for (sender, value) in [(&device, 1), (&other, 2), (&device, 1)] {
        ctx(
            sender,
            json!(["put", "readings", "a", value, { "idempotencyKey": "1" }]),
        )
        .await;
    }
    assert_eq!(get(&node.owner(), "/v1/kv/readings/a").await.json(), 2);
    assert_eq!(get(&device, "/app/careless").await.status, 500);
    assert_eq!(get(&device, "/app/late").await.status, 200);
    reports(&node.owner(), 2).await;
    assert_eq!(get(&node.owner(), "/v1/kv/readings/late").await.status, 404);
}

/// The app of `app new`, whose devices may also call the paths of the probe.
fn new_rooms() -> Vendor {
    let vendor = Vendor::new();
    assert_eq!(vendor.run(&["app", "new", "rooms"]).code, 0);
    let manifest = fs::read_to_string(vendor.path("rooms/app.toml")).unwrap();
    vendor.write(
        "rooms/app.toml",
        manifest.replace("devices = [", "devices = [\"/app/\", "),
    );
    vendor
}

#[tokio::test]
async fn dev_retries_a_deployment_that_finds_no_quorum() {
    let vendor = new_rooms();
    let source = vendor.path("rooms");
    let arguments = ["--nodes", "3", "--app", source.to_str().unwrap()];
    let cluster = Cluster::start_in(
        tempfile::tempdir().unwrap(),
        Command::new(support::BINARY),
        &arguments,
    )
    .await;

    for node in [1, 2] {
        cluster.signal(node, Signal::STOP);
    }
    vendor.write("rooms/app.js", PROBE);
    // Longer than the node waits for a quorum.
    tokio::time::sleep(Duration::from_secs(9)).await;
    for node in [1, 2] {
        cluster.signal(node, Signal::CONT);
    }

    let device = client(
        &cluster.urls()[0],
        cluster.document["app_tokens"]["sensors"].as_str(),
    );
    eventually("the change", async || {
        (get(&device, "/app/version").await.status == 200).then_some(())
    })
    .await;
}

#[tokio::test]
async fn dev_applies_each_change_and_prints_the_log_the_errors_and_a_token() {
    let vendor = new_rooms();
    let command = support::command(
        &vendor.path("rooms"),
        &["dev", "--app", ".", "--port", &free_ports(18).to_string()],
    );
    let mut dev = spawn_logged(command, &vendor.path("log"));
    let printed = async |text| {
        eventually(text, async || {
            fs::read_to_string(vendor.path("log"))
                .ok()
                .filter(|log| log.contains(text))
        })
        .await
    };
    let log = printed("/app/\n").await;
    let facts: Value =
        serde_json::from_slice(&fs::read(vendor.path("rooms/ringfort-dev/dev.json")).unwrap())
            .unwrap();
    let token = facts["app_tokens"]["sensors"].as_str().unwrap();
    assert!(log.contains(token));
    let device = client(facts["endpoints"][0].as_str().unwrap(), Some(token));
    assert_eq!(
        call(&device, "POST", "/app/readings", &[], r#"{"celsius":1}"#)
            .await
            .status,
        204
    );
    printed("stored a reading of dev-1").await;
    vendor.write("rooms/app.js", "\nexport default {{");
    printed("app.js:2").await;
    assert_eq!(get(&device, "/app/").await.json()["last"]["celsius"], 1);
    let began = Instant::now();
    vendor.write("rooms/app.js", PROBE);
    eventually("the change", async || {
        (get(&device, "/app/version").await.status == 200).then_some(())
    })
    .await;
    assert_within(1, began.elapsed(), "a change");
    call(&device, "POST", "/app/throw", &[], "what went wrong").await;
    printed("Error: what went wrong").await;
    dev.kill().unwrap();
    dev.wait().unwrap();
}
