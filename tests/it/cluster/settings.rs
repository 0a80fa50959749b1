//! What an admin sets up without a shell: the settings of the cluster, a certificate, a restart.

use std::fs;
use std::io::Read;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::access::write_pair;
use crate::support::api::ask;
use crate::support::bundle::unpacked;
use crate::support::cli::run;
use crate::support::manual::run_manual;
use crate::support::members::{cluster, get, invite, settled, start};
use crate::support::settings::{in_force, set};
use crate::support::{self, Node, call, ended, eventually, sources};

#[tokio::test]
async fn a_setting_holds_on_all_machines_and_on_one_that_joins_unless_its_file_wins() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), 2).await;
    set(
        &nodes[1],
        "cors_origins",
        vec!["https://a.example", "https://b.example"],
    )
    .await;
    set(&nodes[0], "backup_keep", 3).await;
    set(&nodes[0], "backup_dir", "backups").await;
    fs::create_dir(dir.path().join("n3")).unwrap();
    fs::write(dir.path().join("n3/ringfort.toml"), "backup_keep = \"9\"\n").unwrap();
    nodes.push(start(dir.path(), "n3", Some(&invite(&nodes[0]).await)).await);

    for (node, keep) in nodes.iter().zip(["3", "3", "9"]) {
        eventually("the setting", async || {
            (in_force(node, "backup_dir").await == "backups").then_some(())
        })
        .await;
        assert_eq!(in_force(node, "backup_keep").await, keep);
        let preflight = [
            ("origin", "https://b.example"),
            ("access-control-request-method", "PUT"),
        ];
        let allowed = call(
            &support::client(&node.url().await, None),
            "OPTIONS",
            "/v1/kv/b/k",
            &preflight,
            "",
        )
        .await;
        assert_eq!(
            allowed.header("access-control-allow-origin"),
            Some("https://b.example"),
            "{allowed:?}"
        );
    }
    let locked = eventually("the lock", async || {
        get(&nodes[0], "/v1/settings/backup_keep").await["locked"]
            .get(0)
            .cloned()
    })
    .await;
    assert!(locked["machine"] == "n3", "{locked}");
    assert!(locked["value"] == "9", "{locked}");
    assert!(
        locked["source"].to_string().contains("ringfort.toml"),
        "{locked}"
    );
    assert!(
        call(&nodes[0].owner(), "GET", "/settings/backups", &[], "")
            .await
            .text()
            .contains("Locked on <bdi>n3")
    );
    let tested = run(&nodes[0], &["config", "test", "backups", "--json"]);
    assert_eq!(tested.code, 0, "{tested:?}");
    let report = tested.json();
    let machines = report["machines"].as_array().unwrap();
    let passed = machines.iter().filter(|it| it["ok"] == true).count();
    assert_eq!(passed, 3, "{report}");
    eventually("n2 lists the next backup of all three", async || {
        let listed = get(&nodes[1], "/v1/backups").await;
        (listed["machines"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["next"].is_string())
            .count()
            == 3)
            .then_some(())
    })
    .await;

    set(&nodes[0], "backup_dir", "/no/such/disk").await;
    nodes[2].kill();
    let tested = run(&nodes[0], &["config", "test", "backup_dir"]);
    assert_eq!(
        (
            tested.code,
            tested.out.matches("failed").count(),
            tested.out.matches("cannot write").count()
        ),
        (3, 3, 2),
        "{tested:?}"
    );
    let timeline = get(&nodes[1], "/v1/timeline").await.to_string();
    assert!(
        timeline.contains("`backup_dir` from “backups” to “/no/such/disk”"),
        "{timeline}"
    );
}

#[tokio::test]
async fn a_wrong_setting_changes_nothing_and_only_the_owner_sets_the_guards() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let admin = node.client("chief", &["admin"]).await;
    let before = get(&node, "/v1/settings").await;
    for (key, value, status, words) in [
        (
            "may_call",
            json!("erp.example:443"),
            403,
            "sudo ringfort config set may_call",
        ),
        ("import_dir", json!("/etc"), 403, "owner"),
        ("update_keys", json!("/etc/passwd"), 403, "owner"),
        (
            "mail_password_file",
            json!("/etc/shadow"),
            404,
            "belongs to one machine",
        ),
        ("backup_kep", json!(3), 404, "similar one is `backup_keep`"),
        ("backup_keep", json!("many"), 422, "backup_keep"),
        ("backup_dir", json!("../elsewhere"), 422, "begins with /"),
        (
            "mail_to",
            json!("a@b.example\r\nBcc: c@d.example"),
            422,
            "one line",
        ),
        ("mail_server", json!("relay.example"), 422, "smtp://"),
        ("support_key", json!("age1nonsense"), 422, "support_key"),
        (
            "mail_ca",
            json!("-----BEGIN CERTIFICATE-----\nAAAA"),
            422,
            "mail_ca",
        ),
        ("cors_origins", json!({}), 422, "`value`"),
    ] {
        let reply = ask(
            &admin,
            "PUT",
            &format!("settings/{key}"),
            json!({ "value": value }),
        )
        .await;
        assert!(reply.status == status, "{key}: {reply:?}");
        assert!(
            reply.json()["detail"].as_str().unwrap().contains(words),
            "{key}: {reply:?}"
        );
    }
    let form = [("content-type", "application/x-www-form-urlencoded")];
    call(
        &admin,
        "POST",
        "/settings/shared/guards",
        &form,
        "may_call=erp.example:443",
    )
    .await;
    assert_eq!(get(&node, "/v1/settings").await, before);

    let task = json!({ "every": "400d", "call": "https://erp.example/run" });
    assert_eq!(
        ask(&admin, "PUT", "tasks/t", task.clone()).await.status,
        422
    );
    assert_eq!(
        run(&node, &["config", "set", "may_call", "erp.example:443"]).code,
        0
    );
    assert_eq!(ask(&admin, "PUT", "tasks/t", task).await.status, 201);
    assert_eq!(
        ask(&admin, "DELETE", "settings/may_call", Value::Null)
            .await
            .status,
        403
    );
}

#[tokio::test]
async fn a_secret_is_never_read_and_goes_to_no_other_server() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    set(&node, "mail_server", "smtp://127.0.0.1:9").await;
    set(&node, "mail_password", "s3cret-of-the-relay").await;
    set(&node, "support_url", "https://127.0.0.1:9/in/?sig=s3cret").await;
    set(&node, "update_proxy", "http://user:s3cret@127.0.0.1:9").await;
    set(&node, "may_call", "erp.example:443").await;

    let owner = node.owner();
    let mut seen = Vec::new();
    for group in ["mail", "support"] {
        seen.push(
            call(
                &owner,
                "POST",
                &format!("/v1/settings/{group}/test"),
                &[],
                "",
            )
            .await
            .body,
        );
    }
    for path in [
        "/v1/settings",
        "/v1/settings/mail_password",
        "/v1/config",
        "/v1/audit",
        "/v1/timeline",
        "/v1/members/1/inside",
        "/v1/debug/bundles",
        "/settings/mail",
        "/settings/vendor",
        "/settings/configuration",
        "/support",
        "/metrics",
    ] {
        let reply = call(&owner, "GET", path, &[], "").await;
        assert_eq!(reply.status, 200, "{path}");
        seen.push(reply.body);
    }
    seen.extend(
        unpacked(&node, json!({}))
            .await
            .1
            .into_iter()
            .map(|(_, bytes)| bytes),
    );
    let backup = call(&owner, "GET", "/v1/backup", &[], "").await.body;
    let mut plain = Vec::new();
    flate2::read::MultiGzDecoder::new(&backup[..])
        .read_to_end(&mut plain)
        .unwrap();
    for text in seen
        .iter()
        .chain([&plain, &node.log().into_bytes()])
        .map(|bytes| String::from_utf8_lossy(bytes))
    {
        assert_eq!(text.lines().find(|line| line.contains("s3cret")), None);
    }

    assert_password_stays_with_its_server(&node, &owner).await;

    let fresh = Node::start(&dir.path().join("fresh")).await;
    let restored = call(
        &fresh.client("chief", &["admin"]).await,
        "POST",
        "/v1/restore",
        &[],
        backup,
    )
    .await;
    assert!(
        restored.json()["kept"]
            .to_string()
            .contains("setting may_call"),
        "{restored:?}"
    );
    assert_eq!(
        [
            in_force(&fresh, "mail_server").await,
            in_force(&fresh, "may_call").await
        ],
        ["smtp://127.0.0.1:9", ""]
    );
}

async fn assert_password_stays_with_its_server(node: &Node, owner: &Client) {
    // A form that comes back as it was shown keeps the hidden parts.
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let shown = get(node, "/v1/settings/support_url").await;
    let body = format!(
        "support_url={}",
        ringfort::cli::client::escape(shown["value"].as_str().unwrap().as_bytes())
    );
    assert_eq!(
        call(owner, "POST", "/settings/shared/support", &form, body)
            .await
            .status,
        303
    );
    let moved = call(
        owner,
        "POST",
        "/settings/shared/mail",
        &form,
        "mail_server=smtp://127.0.0.1:10&mail_password=",
    )
    .await;
    assert!(moved.status == 422, "{moved:?}");
    assert!(
        moved.text().contains("type the password for the new one"),
        "{moved:?}"
    );
    assert_eq!(
        set(node, "mail_server", "smtp://127.0.0.1:10").await["dropped_password"],
        true
    );
    assert_eq!(
        get(node, "/v1/settings/mail_password").await["is_set"],
        false
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_restarts_by_order_only_while_the_others_can_serve() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), 3).await;
    settled(&nodes).await;
    assert_eq!(
        ask(
            &nodes[0].owner(),
            "PUT",
            "buckets/b",
            json!({ "kind": "lww" })
        )
        .await
        .status,
        201
    );
    for (name, index) in [("n2", 1), ("n1", 0)] {
        let before = nodes[index].status().await["worker_pid"].clone();
        let writer = nodes[2].owner();
        // Here a restart changes a machine's port, which the writer's machine may not know yet.
        eventually("all three links", async || {
            (call(&writer, "PUT", "/v1/kv/b/k?w=3", &[], "1")
                .await
                .status
                == 200)
                .then_some(())
        })
        .await;
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let writes = tokio::spawn(async move {
            while !*stopped.borrow() {
                let written = call(&writer, "PUT", "/v1/kv/b/k", &[], "1").await;
                assert_eq!(written.status, 200, "{written:?}");
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        });
        let restarted = run(&nodes[0], &["restart", name]);
        stop.send_replace(true);
        writes.await.unwrap();
        assert!(restarted.code == 0, "{restarted:?}");
        assert!(restarted.err.contains("serves again"), "{restarted:?}");
        assert_ne!(nodes[index].status().await["worker_pid"], before);
        settled(&nodes).await;
    }
    assert_eq!(get(&nodes[2], "/v1/crashes").await["crashes"], json!([]));

    fs::write(nodes[0].data.join("ringfort.toml"), "no_such_key = 1\n").unwrap();
    let refused = run(&nodes[1], &["restart", "n1"]);
    assert!(refused.err.contains("would not start again"), "{refused:?}");
    nodes[2].kill();
    eventually("n3 is down", async || {
        (get(&nodes[0], "/v1/members").await["members"][2]["state"] == "down").then_some(())
    })
    .await;
    let refused = ask(&nodes[0].owner(), "POST", "members/n2/restart", Value::Null).await;
    assert!(refused.status == 409, "{refused:?}");
    assert!(
        refused.text().contains("bring n3 back first"),
        "{refused:?}"
    );
}

#[tokio::test]
async fn an_uploaded_certificate_is_shown_at_once_and_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let words = ["--listen", "https://127.0.0.1:0"];
    let mut node = Node::start_saying(&data, &[], &words).await;
    let curl_trusts = async |node: &Node| {
        let mut curl = std::process::Command::new("curl");
        let url = node.url().await.replace("127.0.0.1", "localhost");
        curl.args(["-fsS", "--cacert", "cert.pem", &format!("{url}/readyz")])
            .current_dir(dir.path());
        ended(curl).code == 0
    };
    write_pair(dir.path(), -20, -1);
    assert!(
        run(&node, &["certificate", "upload", "cert.pem", "key.pem"])
            .err
            .contains("valid only from")
    );
    fs::rename(dir.path().join("key.pem"), dir.path().join("other.pem")).unwrap();
    write_pair(dir.path(), -1, 90);
    assert!(
        run(&node, &["certificate", "upload", "cert.pem", "other.pem"])
            .err
            .contains("the key file")
    );
    assert!(!curl_trusts(&node).await);

    // As Windows saves it, and as a browser sends it.
    let part = |name: &str, file: &str| {
        let text = fs::read_to_string(dir.path().join(file))
            .unwrap()
            .replace('\n', "\r\n");
        format!(
            "--x\r\nContent-Disposition: form-data; name=\"{name}\"; filename=\"{file}\"\r\n\r\n\u{feff}{text}\r\n"
        )
    };
    let form = [("content-type", "multipart/form-data; boundary=x")];
    let body = part("key", "key.pem") + &part("file", "cert.pem") + "--x--\r\n";
    assert_eq!(
        call(&node.owner(), "POST", "/settings/certificates", &form, body)
            .await
            .status,
        303
    );
    assert!(curl_trusts(&node).await);
    node.stop();
    node = Node::start_saying(&data, &[], &words).await;
    assert!(curl_trusts(&node).await);
    let key = fs::read_to_string(dir.path().join("key.pem")).unwrap();
    for (path, bytes) in unpacked(&node, json!({})).await.1 {
        assert!(
            !String::from_utf8_lossy(&bytes).contains(key.lines().nth(1).unwrap()),
            "{path}"
        );
    }
    assert_eq!(run(&node, &["certificate", "rm"]).code, 0);
    assert!(!curl_trusts(&node).await);
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let out = run_manual(include_str!("../../../docs/operation/settings.md"), &node).await;
    assert!(out.contains("it can write"), "{out}");
    assert!(out.contains("https://app.example.com"), "{out}");
    let node = Node::start(&dir.path().join("other")).await;
    let out = run_manual(
        include_str!("../../../docs/operation/refusals-and-failing-jobs.md"),
        &node,
    )
    .await;
    assert!(out.contains("no_such_bucket"), "{out}");
    assert!(out.contains("raedings"), "{out}");
    assert!(out.contains("100 % of the time"), "{out}");
}

#[tokio::test]
async fn an_admin_gets_no_hidden_secret_through_a_relay_a_proxy_or_an_authority() {
    let dir = tempfile::tempdir().unwrap();
    let vendor = sources::server_that_says("HTTP/1.1 200 OK\r\n\r\n\"text of the server\"").await;
    let of_owner = format!("{vendor}?sig=s3cret");
    let node = Node::start_with(
        &dir.path().join("data"),
        &[],
        &[("RINGFORT_UPDATE_URL", &of_owner)],
    )
    .await;
    let admin = node.client("admin", &["admin"]).await;
    let put = async |key: &str, value: &str| {
        ask(
            &admin,
            "PUT",
            &format!("settings/{key}"),
            json!({ "value": value }),
        )
        .await
    };

    // Nothing listens there, so the answer shows that the request went around the proxy.
    assert_eq!(put("update_proxy", "http://127.0.0.1:9").await.status, 200);
    let tried = ask(&admin, "POST", "settings/updates/test", Value::Null).await;
    assert!(tried.text().contains("is no list of releases"), "{tried:?}");
    assert!(!tried.text().contains("text of the server"), "{tried:?}");

    assert_eq!(
        put("support_url", "http://127.0.0.1:9/in/?sig=s3cret")
            .await
            .status,
        200
    );
    let moved = put("update_proxy", "http://127.0.0.1:10").await;
    assert_eq!(moved.problem(), (409, "conflict".to_owned()), "{moved:?}");
    assert!(moved.text().contains("`support_url`"), "{moved:?}");
    assert_eq!(
        put("support_url", "https://127.0.0.1:9/in/?sig=s3cret")
            .await
            .status,
        200
    );
    assert_eq!(
        [
            put("update_proxy", "http://127.0.0.1:10").await.status,
            put("update_ca", "/ca.pem").await.status
        ],
        [200, 409]
    );

    // The relay of this password may stand in the file of some machine.
    for (key, value) in [
        ("mail_server", "smtp://127.0.0.1:9"),
        ("mail_ca", "/ca.pem"),
    ] {
        set(&node, "mail_password", "s3cret").await;
        assert_eq!(
            put(key, value).await.json()["dropped_password"],
            true,
            "{key}"
        );
        assert_eq!(
            get(&node, "/v1/settings/mail_password").await["is_set"],
            false
        );
    }
}
