//! Deployments in a cluster: under load, interrupted, and with machines that die or join.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::json;

use crate::support::apps::{PROBE, SETUP, Vendor, apply, ctx, start_cluster};
use crate::support::http::get;
use crate::support::timing::{assert_within, is_timed, poll_fast, throttle};
use crate::support::{Node, call, eventually};

async fn until_all_run(devices: &[Client], version: &str) {
    for device in devices {
        eventually(version, async || {
            (get(device, "/app/version").await.json() == version).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_deployments_fail_no_request_and_a_throwing_version_goes_by_itself() {
    let (vendor, cluster, devices) = start_cluster().await;
    let deployments = if is_timed() { 20 } else { 6 };
    let last_good = deployments.to_string();
    let packages: Vec<_> = (1..=deployments)
        .map(|version| vendor.pack(&version.to_string(), PROBE))
        .collect();
    let is_over = Cell::new(false);
    let calls = Cell::new(0);
    let load = join_all((0..18).map(async |lane| {
        while !is_over.get() {
            let reply = get(
                &devices[lane % 3],
                if lane < 3 {
                    "/app/version"
                } else {
                    "/app/slow"
                },
            )
            .await;
            assert_eq!(reply.status, 200, "{}", reply.text());
            calls.update(|calls| calls + 1);
            throttle().await;
        }
    }));
    let mut slowest = Duration::ZERO;
    tokio::join!(load, async {
        for (version, package) in (1..).zip(packages) {
            let began = Instant::now();
            apply(&cluster.client(version % 3), package).await;
            until_all_run(&devices, &version.to_string()).await;
            slowest = slowest.max(began.elapsed());
        }
        is_over.set(true);
    });
    assert_within(
        3,
        slowest,
        &format!("the slowest deployment, beside {} calls,", calls.get()),
    );

    let admin = cluster.client(0);
    let began = Instant::now();
    apply(
        &admin,
        vendor.pack(
            "bad",
            "export default { fetch() { throw new Error('no tariff') } }",
        ),
    )
    .await;
    join_all(
        devices
            .chunks(1)
            .map(|device| until_all_run(device, &last_good)),
    )
    .await;
    assert_within(15, began.elapsed(), "the rollback");
    let says_why = |text: &str| {
        text.contains(&format!("rolls the app back from bad to {last_good}"))
            && text.contains("most often it threw Error: no tariff")
    };
    eventually("the timeline", async || {
        says_why(get(&admin, "/v1/timeline").await.text()).then_some(())
    })
    .await;
    assert_eq!(
        get(&admin, "/v1/app").await.json()["versions"][0]["version"],
        last_good
    );
    // Every other alarm with this code has a machine as its subject.
    eventually("the alarm", async || {
        let all = get(&admin, "/v1/alarms").await.json();
        let is_listed = all["alarms"]
            .as_array()?
            .iter()
            .filter(|it| it["alarm"]["code"] == "app_failing")
            .any(|it| it["alarm"]["subject"] == "app 00000000");
        is_listed.then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_device_at_a_quiet_machine_causes_no_rollback_but_two_do() {
    let (vendor, cluster, devices) = start_cluster().await;
    apply(&cluster.client(0), vendor.pack("1", PROBE)).await;
    let other = vendor.device(&cluster.urls()[1], "m-2");
    for _ in 0..40 {
        assert_eq!(get(&other, "/app/version").await.json(), "1");
        assert_eq!(get(&devices[0], "/app/throw").await.status, 500);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(get(&other, "/app/throw").await.status, 500);
    until_all_run(&devices, "0").await;
}

#[tokio::test]
async fn no_automatic_rollback_leads_to_a_package_without_code() {
    let vendor = Vendor::new();
    let node = vendor.site("data").await;
    apply(&node.owner(), vendor.pack_setup("0", SETUP)).await;
    apply(&node.owner(), vendor.pack("1", PROBE)).await;
    for _ in 0..40 {
        assert_eq!(get(&node.owner(), "/app/throw").await.status, 500);
        tokio::time::sleep(Duration::from_millis(80)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_deployment_is_finished_elsewhere_and_late_machines_follow() {
    let (vendor, mut cluster, mut devices) = start_cluster().await;
    let package = vendor.pack_setup(
        "1",
        &(100..200).fold(SETUP.to_owned(), |all, it| {
            format!("{all}buckets.b{it} = {{}}\n")
        }),
    );
    let admin = cluster.client(0);
    let dying = cluster.client(2);
    let interrupted = dying.send(
        hyper::Method::PUT,
        "/v1/app",
        &[],
        ringfort_net::client::full_body(package.clone()),
    );
    let _no_answer = tokio::join!(interrupted, async {
        poll_fast("its first step", async || {
            (get(&admin, "/v1/buckets/b100").await.status == 200).then_some(())
        })
        .await;
        cluster.signal(2, Signal::KILL);
    });
    eventually("the rest", async || {
        (call(&admin, "PUT", "/v1/app", &[], package.clone())
            .await
            .status
            == 200)
            .then_some(())
    })
    .await;
    assert_eq!(get(&admin, "/v1/buckets/b199").await.status, 200);
    assert!(
        apply(&admin, vendor.pack("2", PROBE)).await["notes"]
            .to_string()
            .contains("n3 does not run this version yet")
    );
    cluster.start_again(2);
    cluster.ready(2).await;
    let invite = call(&admin, "POST", "/v1/invites", &[], "{}").await.json();
    let words = [
        "--name",
        "late",
        "--listen",
        "http://127.0.0.1:0",
        "--peer-listen",
        "127.0.0.1:0",
        "--join",
        invite["token"].as_str().unwrap(),
    ];
    let late = Node::start_saying(&vendor.path("late"), &[], &words).await;
    devices.push(vendor.device(&late.url().await, "m-1"));
    until_all_run(&devices, "2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alarms_hold_for_the_cluster_and_a_machine_without_a_quorum_runs_its_cached_app() {
    let (_vendor, mut cluster, devices) = start_cluster().await;
    let admin = cluster.client(2);
    let until_alarms = async |wanted: [bool; 2]| {
        let raised =
            |text: &str| ["Close the valve.", "It freezes."].map(|words| text.contains(words));
        eventually("the alarms", async || {
            (raised(get(&admin, "/v1/alarms").await.text()) == wanted).then_some(())
        })
        .await;
    };
    ctx(&devices[0], json!(["alarm", "leak", true])).await;
    ctx(&devices[0], json!(["alarm", "frost", true])).await;
    until_alarms([true, true]).await;
    ctx(&devices[1], json!(["alarm", "leak", false])).await;
    until_alarms([false, true]).await;
    (0..3).for_each(|node| cluster.signal(node, Signal::KILL));
    cluster.start_again(2);
    eventually("it answers", async || {
        devices[2].get::<String>("/app/version").await.ok()
    })
    .await;
    assert_eq!(
        get(&devices[2], "/app/slow").await.problem(),
        (504, "app_unfinished".to_owned())
    );
    assert_eq!(
        get(&devices[2], "/app/stubborn").await.problem(),
        (504, "app_unfinished".to_owned())
    );
}
