//! An app that loops, hogs memory, dies or quotes a device harms neither its node nor the device's
//! privacy.

use std::fs;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::support::apps::{PROBE, ctx, probe, reports, set, start_app};
use crate::support::http::get;
use crate::support::timing::{assert_within, throttle};
use crate::support::{bundle, call, eventually, mail};

async fn engine(owner: &Client) -> Pid {
    let pid = eventually("a process", async || {
        get(owner, "/v1/app").await.json()["machines"][0]["pids"][0].as_i64()
    })
    .await;
    Pid::from_raw(pid.try_into().unwrap()).unwrap()
}

#[tokio::test]
async fn each_runaway_ends_with_one_report_while_key_requests_go_on() {
    let (vendor, node, device) = probe().await;
    let owner = node.owner();
    let office = node.client("office", &["data"]).await;
    let keys = async {
        while call(&office, "PUT", "/v1/kv/readings/a", &[], "1")
            .await
            .status
            == 200
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
            throttle().await;
        }
    };
    let cases = [
        ("loop", 500, "1 s of processor time"),
        ("promises", 500, "1 s of processor time"),
        ("regex", 500, "1 s of processor time"),
        ("hog", 500, "128 MiB"),
        ("recursion", 500, "Maximum call stack"),
        ("search", 500, "a built-in function"),
        ("kill", 0, "SIGKILL"),
    ];
    let faults = async {
        for (before, (name, status, words)) in cases.into_iter().enumerate() {
            let culprit = vendor.device(&node.url().await, name);
            let began = Instant::now();
            match name {
                "kill" => kill_process(engine(&owner).await, Signal::KILL).unwrap(),
                _ => assert_eq!(
                    get(&culprit, &format!("/app/{name}")).await.status,
                    status,
                    "{name}"
                ),
            }
            let reason = reports(&owner, before + 1).await[0]["reason"].to_string();
            assert_eq!(get(&device, "/app/version").await.status, 200);
            assert_within(3, began.elapsed(), name);
            // An interrupt between two promise jobs finds no stack, and a built-in function allows
            // none.
            let has_place = status == 500 && !["promises", "search"].contains(&name);
            let line = PROBE
                .lines()
                .position(|line| line.trim().trim_start_matches("async ").starts_with(name));
            assert!(reason.contains(words), "{reason}");
            assert!(
                !has_place || reason.contains(&format!("app.js:{}:", line.unwrap() + 1)),
                "{reason}"
            );
        }
        assert_eq!(get(&device, "/app/hog").await.status, 500);
        eventually("the alarm", async || {
            get(&owner, "/v1/alarms")
                .await
                .text()
                .contains("app_failing")
                .then_some(())
        })
        .await;
        reports(&owner, cases.len()).await;
    };
    tokio::select! {
        () = keys => panic!("a key request failed"),
        () = faults => {}
    }
}

#[tokio::test]
async fn a_fatal_signal_and_a_stuck_built_in_function_leave_a_native_stack() {
    let (vendor, node, device) = probe().await;
    let owner = node.owner();
    let newest_report = async |count| {
        let id = reports(&owner, count).await[0]["id"]
            .as_str()
            .unwrap()
            .to_owned();
        get(&owner, &format!("/v1/crashes/{id}")).await.json()
    };

    // A process that is still inside a write sends no stack.
    let pid = engine(&owner).await;
    let status = format!("/proc/{}/status", pid.as_raw_pid());
    eventually("an idle process", async || {
        fs::read_to_string(&status)
            .unwrap()
            .contains("(sleeping)")
            .then_some(())
    })
    .await;
    kill_process(pid, Signal::SEGV).unwrap();

    let report = newest_report(1).await;
    let reason = report["reason"].as_str().unwrap();
    assert!(reason.contains("SIGSEGV"), "{report:#}");
    assert!(reason.contains("another process sent"), "{report:#}");
    assert!(
        report["backtrace"].to_string().contains("event_loop::run"),
        "{report:#}"
    );
    assert_eq!(get(&device, "/app/version").await.status, 200);

    let culprit = vendor.device(&node.url().await, "culprit");
    assert_eq!(get(&culprit, "/app/search").await.status, 500);
    let report = newest_report(2).await;
    assert!(
        report["backtrace"].to_string().contains("js_string_"),
        "{report:#}"
    );
}

#[tokio::test]
async fn a_device_breaks_one_limit_however_many_calls_it_sends() {
    let (vendor, node, device) = probe().await;
    for name in ["loop", "loopLater", "search"] {
        let culprit = vendor.device(&node.url().await, name);
        let path = format!("/app/{name}");
        let (bad, good) = tokio::join!(
            join_all((0..16).map(|_| get(&culprit, &path))),
            get(&device, "/app/slow")
        );
        let count = |status| bad.iter().filter(|reply| reply.status == status).count();
        assert_eq!((count(500), count(429)), (1, 15), "{name}");
        // On a busy machine, the one broken limit can outlast its time in the queue.
        assert!(
            good.status == 200 || good.text().contains("too many calls"),
            "{name}: {good:?}"
        );
    }
}

#[tokio::test]
async fn a_lock_that_calls_share_outlives_the_first_of_them() {
    let (_vendor, _node, device) = probe().await;
    let lane = async |_| {
        for _ in 0..8 {
            assert_eq!(get(&device, "/app/locked").await.status, 200);
        }
    };
    join_all((0..2).map(lane)).await;
}

#[tokio::test]
async fn a_call_that_never_ends_and_a_frozen_process_are_given_up() {
    let (_vendor, node, device) = probe().await;
    let owner = node.owner();
    assert_eq!(get(&device, "/app/never").await.status, 500);
    assert_eq!(get(&device, "/app/version").await.status, 200);
    kill_process(engine(&owner).await, Signal::STOP).unwrap();
    eventually("a call meets it", async || {
        (get(&device, "/app/version").await.status > 500).then_some(())
    })
    .await;
    let all = json!(reports(&owner, 2).await).to_string();
    assert!(all.contains("did not end within 10 s"), "{all}");
    assert!(all.contains("stopped answering"), "{all}");
    assert_eq!(get(&device, "/app/version").await.status, 200);
}

#[tokio::test]
async fn the_engine_is_confined_and_lives_only_as_long_as_its_app() {
    let (_vendor, node, device) = probe().await;
    let owner = node.owner();
    let process = format!("/proc/{}", engine(&owner).await.as_raw_nonzero());
    // The engine loads no code unless it has seen this filter refuse a file and a socket.
    assert!(
        fs::read_to_string(format!("{process}/status"))
            .unwrap()
            .contains("NoNewPrivs:\t1\nSeccomp:\t2")
    );
    assert_eq!(fs::read_dir(format!("{process}/fd")).unwrap().count(), 3);
    assert!(
        !fs::read_to_string(format!("{process}/environ"))
            .unwrap()
            .contains("RINGFORT")
    );
    assert_eq!(
        get(&device, "/app/modules").await.json(),
        json!([false, false, false, false])
    );
    assert_eq!(call(&owner, "DELETE", "/v1/app", &[], "").await.status, 204);
    eventually("its end", async || fs::metadata(&process).err()).await;
    assert_eq!(
        get(&device, "/app/version").await.problem(),
        (404, "no_app".to_owned())
    );
    reports(&owner, 0).await;
}

#[tokio::test]
async fn no_text_of_a_device_reaches_a_bundle_or_a_mail() {
    const MARKER: &str = "zebra7private";
    let (_vendor, node, device) = probe().await;
    let owner = node.owner();
    let routes = [
        "throw",
        "named",
        "parse",
        "property",
        "bucket",
        "unawaited",
        MARKER,
    ];
    for route in routes {
        assert!(
            !call(
                &device,
                "POST",
                &format!("/app/{route}?{MARKER}"),
                &[("x-note", MARKER)],
                MARKER
            )
            .await
            .text()
            .contains(MARKER)
        );
    }
    ctx(&device, json!(["alarm", "leak", true])).await;
    reports(&owner, routes.len()).await;
    assert!(
        get(&owner, "/v1/app/logs")
            .await
            .text()
            .contains(&format!("a device sent {MARKER}"))
    );
    assert_eq!(
        get(&node.client("vendor", &["support"]).await, "/v1/app/logs")
            .await
            .status,
        403
    );

    let relay = mail::Site::start(&["relay", "starttls", "10000000"]).await;
    for (key, value) in [0, 4, 2, 3, 1].map(|at| relay.mail_settings()[at].clone()) {
        set(&owner, key, &value).await;
    }
    let mails = || json!(relay.events("mail")).to_string();
    eventually("the mails", async || {
        (mails().contains("A pipe leaks") && mails().contains("it threw")).then_some(())
    })
    .await;
    assert!(!mails().contains(MARKER));
    assert!(!node.log().contains(MARKER));
    let mut all = String::new();
    for (name, bytes) in bundle::unpacked(&node, json!({})).await.1 {
        all += &String::from_utf8_lossy(&bytes);
        assert!(!all.contains(MARKER), "{name}");
        assert!(!all.contains("[not declared]\""), "{name}");
    }
    assert!(all.contains("a device sent [withheld]"));
    assert!(all.contains("the own words"));
    assert!(all.contains("app.js:34:"));
}

#[tokio::test]
async fn thrown_values_get_a_report_each_and_an_error_keeps_its_cause() {
    let code = r#"
        const faults = ["no tariff", { code: "E_BILLING" }, new Error("no bill", { cause: new RangeError("no rate") }),
            new Error("unreadable", { cause: new Uint8Array(3e6) })];
        export default { fetch(request) { throw faults[request.url.at(-1)]; } };"#;
    let (_vendor, _node, owner) = start_app("", code).await;
    for number in [0, 1, 2, 3, 0] {
        assert_eq!(get(&owner, &format!("/app/{number}")).await.status, 500);
    }

    let mut texts = String::new();
    for report in reports(&owner, 4).await {
        texts += get(
            &owner,
            &format!("/v1/crashes/{}", report["id"].as_str().unwrap()),
        )
        .await
        .text();
    }
    for expected in [
        "no tariff",
        "E_BILLING",
        "no bill",
        "RangeError: no rate",
        "Error: unreadable",
    ] {
        assert!(texts.contains(expected), "{expected} in {texts}");
    }
}
