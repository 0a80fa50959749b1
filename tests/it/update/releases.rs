//! Updates of real machines. The releases are this program under another name, behind a script of
//! one line; the bad ones have a fault in it.

use std::fs::{self};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hyper::Method;
use ringfort::net::client::full_body;

use crate::support::apps::{Vendor, apply};
use crate::support::cli::run;
use crate::support::update::{ends, release, required_release, trusted};
use crate::support::{self, Ask, BINARY, Node, call};

async fn machine(dir: &Path) -> Node {
    let keys = trusted(dir);
    let environment = [
        ("RINGFORT_UPDATE_KEYS", keys.to_str().unwrap()),
        ("RINGFORT_TEST_PROBATION", "3"),
    ];
    Node::start_with(&dir.join("data"), &[], &environment).await
}

#[tokio::test]
async fn a_machine_is_updated_and_goes_back_without_refusing_a_connection() {
    let dir = tempfile::tempdir().unwrap();
    let node = machine(dir.path()).await;
    let client = node
        .client("device", &["device:write", "device:read", "data"])
        .await;
    call(&client, "PUT", "/v1/buckets/b", &[], "{}").await;
    call(&client, "PUT", "/v1/kv/b/k", &[], "before").await;
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let asking = tokio::spawn(async move {
        let mut answered = 0;
        let mut failed = Vec::new();
        let mut is_stopped = false;
        while !is_stopped || (answered <= 100 && failed.is_empty()) {
            is_stopped |= stopped.try_recv().is_ok();
            // As a device does: a connection that breaks off is made anew, once.
            let ask = async || {
                client
                    .send(Method::GET, "/v1/kv/b/k", &[], full_body(""))
                    .await
            };
            let mut answer = ask().await;
            if answer
                .as_ref()
                .is_err_and(|failure| failure.message.contains("broke the connection"))
            {
                answer = ask().await;
            }
            match answer {
                Ok(answer) if answer.head.status.is_success() => answered += 1,
                Ok(answer) => failed.push(answer.head.status.to_string()),
                Err(failure) => failed.push(failure.message),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        (answered, failed)
    });
    let sent = call(
        &node.owner(),
        "POST",
        "/v1/update",
        &[],
        release(dir.path(), "9.0.0", ""),
    )
    .await;
    assert_eq!(sent.status, 202, "{sent:?}");
    let view = ends(&node, &["complete", "stopped"]).await;
    let machine = &view["update"]["machines"][0];
    assert_eq!(
        (view["release"].as_str(), machine["state"].as_str()),
        (Some("9.0.0"), Some("updated")),
        "{view}\n{}",
        node.log()
    );
    assert!(machine["away_ms"].as_u64().unwrap() > 0, "{view}");
    assert!(machine["failed_requests"] == 0, "{view}");
    let back = call(&node.owner(), "POST", "/v1/update/rollback", &[], "").await;
    assert_eq!(back.status, 200, "{back:?}");
    let view = ends(&node, &["finished"]).await;
    assert_eq!(view["release"], env!("CARGO_PKG_VERSION"), "{view}");
    stop.send(()).unwrap();
    let (answered, failed) = asking.await.unwrap();
    assert!(answered > 100, "{answered} answered, {failed:?}");
    assert!(failed.is_empty(), "{answered} answered, {failed:?}");
}

#[tokio::test]
async fn a_bad_release_is_undone_and_its_cause_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let node = machine(dir.path()).await;
    let starts = "[ -z \"$RINGFORT_LAUNCHED_BY\" ] ||";
    let faults = [
        ("9.0.1", "exit 7".to_owned(), "exit status: 7"),
        (
            "9.0.2",
            format!("{starts} {{ echo cannot go on >&2; exit 7; }}"),
            "its last output: cannot go on",
        ),
        ("9.0.3", format!("{starts} exec sleep 1000"), "not ready"),
        (
            "9.0.4",
            "export RINGFORT_LISTEN=nowhere".to_owned(),
            "nowhere",
        ),
    ];
    for (name, lines, cause) in faults {
        let sent = call(
            &node.owner(),
            "POST",
            "/v1/update",
            &[],
            release(dir.path(), name, &lines),
        )
        .await;
        assert_eq!(sent.status, 202, "{sent:?}");
        let view = ends(&node, &["complete", "stopped"]).await;
        let machine = &view["update"]["machines"][0];
        assert_eq!(
            (view["release"].as_str(), machine["state"].as_str()),
            (Some(env!("CARGO_PKG_VERSION")), Some("failed")),
            "{view}"
        );
        assert!(
            machine["reason"].as_str().unwrap().contains(cause),
            "{name}: {view}\n{}",
            node.log()
        );
        if name == "9.0.2" {
            let crashes = call(
                &node.owner(),
                "GET",
                "/v1/crashes?text=cannot+go+on",
                &[],
                "",
            )
            .await;
            assert!(crashes.text().contains("exit status: 7"), "{crashes:?}");
        }
        call(&node.owner(), "POST", "/v1/update/rollback", &[], "").await;
        ends(&node, &["finished"]).await;
    }
    let unsigned = fs::read(dir.path().join("packed.tar.gz")).unwrap();
    let refused = call(&node.owner(), "POST", "/v1/update", &[], unsigned).await;
    assert!(refused.status == 422, "{refused:?}");
    assert!(refused.text().contains("not signed"), "{refused:?}");
}

/// `tests/run --long storage` sets more rounds.
#[tokio::test]
async fn a_machine_that_loses_power_at_any_moment_comes_back_with_one_of_both_releases() {
    let rounds: u32 = std::env::var("RINGFORT_KILL_ROUNDS")
        .ok()
        .and_then(|rounds| rounds.parse().ok())
        .unwrap_or(2);
    let dir = tempfile::tempdir().unwrap();
    let mut node = machine(dir.path()).await;
    call(&node.owner(), "PUT", "/v1/buckets/b", &[], "{}").await;
    call(&node.owner(), "PUT", "/v1/kv/b/k", &[], "kept").await;
    for round in 0..rounds {
        let name = format!("9.{round}.0");
        let file = release(dir.path(), &name, "");
        let owner = node.owner();
        let sending = tokio::spawn(async move {
            owner
                .send(Method::POST, "/v1/update", &[], full_body(file))
                .await
                .is_ok()
        });
        // Over everything from the first byte to the end of the probation, in uneven steps.
        tokio::time::sleep(Duration::from_millis(u64::from(round) * 617 % 6000)).await;
        node.kill();
        let _cut_off = sending.await;
        node = machine(dir.path()).await;
        assert_eq!(
            call(&node.owner(), "GET", "/v1/kv/b/k", &[], "")
                .await
                .text(),
            "kept",
            "round {round}"
        );
        let view = node
            .owner()
            .ask(Method::GET, "/v1/update")
            .await
            .map_err(|failure| failure.message)
            .unwrap();
        if view["update"]["release"] == name {
            // It goes on by itself.
            let view = ends(&node, &["complete"]).await;
            assert_eq!(
                view["release"],
                name,
                "round {round}: {view}\n{}",
                node.log()
            );
        }
    }
}

#[tokio::test]
async fn a_release_that_was_gzipped_again_is_taken_from_a_pipe_and_a_repacked_one_is_explained() {
    let dir = tempfile::tempdir().unwrap();
    let node = machine(dir.path()).await;
    release(dir.path(), "9.0.0", "");
    let apply = |filter: &str| {
        let mut shell = Command::new("sh");
        shell.args([
            "-c",
            &format!("< signed.tar.gz {filter} | \"$0\" update apply --no-wait -"),
            BINARY,
        ]);
        shell
            .env("RINGFORT_DATA", &node.data)
            .current_dir(dir.path());
        support::ended(shell)
    };
    for (filter, cause) in [
        ("gunzip", "unpacked on its way"),
        ("gunzip | gzip", "packed again"),
    ] {
        let refused = apply(filter);
        assert!(refused.code == 65, "{refused:?}");
        assert!(refused.err.contains(cause), "{refused:?}");
    }
    let taken = apply("gzip | gzip");
    assert_eq!(taken.code, 0, "{taken:?}");
    assert_eq!(
        ends(&node, &["complete", "stopped"]).await["release"],
        "9.0.0"
    );
}

#[tokio::test]
async fn looking_at_a_release_and_cancelling_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let node = machine(dir.path()).await;
    let ask = async |path: &str, body: Vec<u8>| call(&node.owner(), "POST", path, &[], body).await;
    ask("/v1/update", release(dir.path(), "9.0.0", "")).await;
    let before = ends(&node, &["complete"]).await;
    assert_eq!(before["way_back"], env!("CARGO_PKG_VERSION"));
    let version = run(&node, &["version"]).out;
    assert!(version.contains(env!("CARGO_PKG_VERSION")), "{version}");
    assert!(version.contains("machine runs 9.0.0"), "{version}");
    for cancel in ["/v1/update/cancel", "/v1/update/rollback"] {
        let looked = ask("/v1/update?wait=true", release(dir.path(), "9.5.0", ""))
            .await
            .json();
        assert!(looked["update"]["state"] == "waiting", "{looked}");
        assert!(looked["update"]["release"] == "9.5.0", "{looked}");
        assert_eq!(ask(cancel, Vec::new()).await.json(), before);
    }
    ask("/v1/update?wait=true", release(dir.path(), "9.5.0", "")).await;
    ask("/v1/update/resume", Vec::new()).await;
    assert_eq!(ends(&node, &["complete"]).await["release"], "9.5.0");
    // A fix to the old line may follow the rollback.
    ask("/v1/update/rollback", Vec::new()).await;
    ends(&node, &["finished"]).await;
    assert_eq!(
        ask("/v1/update", release(dir.path(), "9.1.0", ""))
            .await
            .status,
        202
    );
    assert_eq!(ends(&node, &["complete"]).await["release"], "9.1.0");
}

#[tokio::test]
async fn a_machine_that_does_not_run_is_taken_back_by_hand() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = machine(dir.path()).await;
    call(
        &node.owner(),
        "POST",
        "/v1/update",
        &[],
        release(dir.path(), "9.0.0", ""),
    )
    .await;
    ends(&node, &["complete"]).await;
    assert!(
        run(&node, &["rescue", "--back"])
            .err
            .contains("update rollback")
    );
    node.stop();
    assert_eq!(
        [(); 2].map(|()| run(&node, &["rescue", "--back"]).code),
        [0, 65]
    );
    let node = machine(dir.path()).await;
    let view = ends(&node, &["stopped"]).await;
    assert!(view["release"] == env!("CARGO_PKG_VERSION"), "{view}");
    assert!(view.to_string().contains("an operator"), "{view}");
}

#[tokio::test]
async fn a_program_below_the_level_of_its_data_stops_with_a_clear_sentence() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = machine(dir.path()).await;
    assert_eq!(
        call(&node.owner(), "GET", "/v1/update", &[], "")
            .await
            .json()["level"],
        4
    );
    node.stop();
    let mut older = Node::spawn(&node.data, &[], &[("RINGFORT_TEST_RELEASE", "0.5.9")]);
    assert_eq!(older.wait().code(), Some(78));
    assert!(
        older.log().contains(&format!(
            "is intact, but it needs release {}",
            required_release()
        )),
        "{}",
        older.log()
    );
    machine(dir.path()).await;
}

#[tokio::test]
async fn an_update_passes_if_the_first_bucket_holds_files() {
    let dir = tempfile::tempdir().unwrap();
    let keys = trusted(dir.path());
    // Long enough for six failed checks, which end a probation.
    let environment = [
        ("RINGFORT_UPDATE_KEYS", keys.to_str().unwrap()),
        ("RINGFORT_TEST_PROBATION", "10"),
    ];
    let node = Node::start_with(&dir.path().join("data"), &[], &environment).await;
    assert_eq!(
        call(
            &node.owner(),
            "PUT",
            "/v1/buckets/firmware",
            &[],
            r#"{"kind":"file"}"#
        )
        .await
        .status,
        201
    );
    call(
        &node.owner(),
        "POST",
        "/v1/update",
        &[],
        release(dir.path(), "9.0.0", ""),
    )
    .await;

    assert_eq!(
        ends(&node, &["complete", "stopped"]).await["release"],
        "9.0.0"
    );
}

#[tokio::test]
async fn a_refused_release_does_not_replace_the_way_back() {
    let dir = tempfile::tempdir().unwrap();
    let node = machine(dir.path()).await;
    let upload = async |name, lines| {
        call(
            &node.owner(),
            "POST",
            "/v1/update",
            &[],
            release(dir.path(), name, lines),
        )
        .await
    };
    for name in ["9.1.0", "9.2.0"] {
        upload(name, "").await;
        assert_eq!(ends(&node, &["complete"]).await["release"], name);
    }

    let refused = upload("9.1.0", "# another build").await;
    assert_eq!(refused.problem(), (409, "no_update".to_owned()));
    // The refusal of an update that is under way has this code too, and names only that release.
    assert!(refused.text().contains("9.1.0"), "{refused:?}");

    call(&node.owner(), "POST", "/v1/update/rollback", &[], "").await;
    assert_eq!(
        ends(&node, &["finished", "stopped"]).await["release"],
        "9.1.0"
    );
    assert!(
        !fs::read_to_string(node.data.join("slots/9.1.0/ringfort"))
            .unwrap()
            .contains("another build")
    );
}

#[tokio::test]
async fn a_refused_build_of_the_installed_release_does_not_block_the_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let node = machine(dir.path()).await;
    let upload = async |name, lines| {
        call(
            &node.owner(),
            "POST",
            "/v1/update",
            &[],
            release(dir.path(), name, lines),
        )
        .await
    };
    upload("9.0.0", "").await;
    ends(&node, &["complete"]).await;

    let installed = env!("CARGO_PKG_VERSION");
    assert_eq!(upload(installed, "exit 1").await.status, 409);

    call(&node.owner(), "POST", "/v1/update/rollback", &[], "").await;
    let view = ends(&node, &["finished", "stopped"]).await;
    assert_eq!(view["release"], installed, "{view}");
}

#[tokio::test]
async fn a_deployment_warns_while_the_cluster_can_go_back_to_an_older_runtime() {
    let vendor = Vendor::new();
    let dir = vendor.path("site");
    fs::create_dir(&dir).unwrap();
    let keys = format!(
        "{},{}",
        trusted(&dir).display(),
        vendor.path("vendor.pub").display()
    );
    let environment = [
        ("RINGFORT_UPDATE_KEYS", keys.as_str()),
        ("RINGFORT_TEST_PROBATION", "1"),
    ];
    let node = Node::start_with(&dir.join("data"), &[], &environment).await;
    let warns = async |version| {
        let plan = apply(
            &node.owner(),
            vendor.pack(version, "export default { fetch: () => new Response() }"),
        )
        .await;
        plan["notes"]
            .to_string()
            .contains("`ringfort app rollback` before")
    };

    call(
        &node.owner(),
        "POST",
        "/v1/update",
        &[],
        release(&dir, "9.0.0", ""),
    )
    .await;
    ends(&node, &["complete"]).await;
    assert!(warns("1").await);

    call(&node.owner(), "POST", "/v1/update/finish", &[], "").await;
    assert!(!warns("2").await);
}
