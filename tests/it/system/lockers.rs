//! The example `docs/examples/lockers`, whose round checks itself.

use std::fs;

use serde_json::json;

use crate::support::apps::Vendor;
use crate::support::cluster::{Cluster, free_ports};
use crate::support::examples::{EXAMPLES, Example, output_of, program, shell};
use crate::support::manual::code_blocks;
use crate::support::{call, ended, eventually, spawn_logged};
use ringfort::base::time::WallTime;

#[test]
fn the_lockers_meet_each_need_while_a_machine_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let run = format!("{EXAMPLES}/lockers/run");
    let said = output_of(program(
        dir.path(),
        &run,
        &["round", &free_ports(19).to_string()],
    ));
    assert!(said.contains("The round has passed."), "{said}");
}

#[tokio::test]
async fn the_example_outlives_a_bad_release_and_a_second_start_keeps_that_release() {
    let dir = tempfile::tempdir().unwrap();
    let run = format!("{EXAMPLES}/lockers/run");
    let port = free_ports(19).to_string();
    let data = dir.path().join("lockers-data");
    let start = |log: &str| {
        Example(spawn_logged(
            program(dir.path(), &run, &["up", &port]),
            &dir.path().join(log),
        ))
    };
    let until_it_says = async |example: &mut Example, log: &str, text: &str| {
        eventually(text, async || {
            let said = fs::read_to_string(dir.path().join(log)).unwrap();
            assert!(example.0.try_wait().unwrap().is_none(), "{said}");
            said.contains(text).then_some(())
        })
        .await;
    };
    let mut example = start("first");
    until_it_says(&mut example, "first", "parcel 1 is deposited").await;

    let readme = fs::read_to_string(format!("{EXAMPLES}/lockers/README.md")).unwrap();
    let apply = code_blocks(&readme, "sh")[0];
    let spoil = r#"sed -i 's/^  collect(me, order) {/& throw new Error("broken");/' app/app.js"#;
    output_of(shell(&data, &format!("{spoil}\n{apply}")));
    until_it_says(&mut example, "first", "is not collected: 500 method_failed").await;

    drop(example);
    let mut example = start("second");
    until_it_says(
        &mut example,
        "second",
        "is not collected: 500 method_failed",
    )
    .await;
    let status = ended(shell(&data, "ringfort app status --json"));
    assert_eq!(status.code, 0, "{status:?}");
    assert_eq!(status.json()["name"], "lockers", "{status:?}");
    assert_eq!(
        status.json()["versions"][0]["version"],
        "1.1.0",
        "{status:?}"
    );
    assert!(
        fs::read_to_string(data.join("app/app.js"))
            .unwrap()
            .contains("broken")
    );
}

#[tokio::test]
async fn a_run_with_a_number_of_parcels_ends_at_its_first_failure() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let site = dir.path().join("lockers-data/site");
    fs::create_dir_all(&site).unwrap();
    fs::write(site.join("office.token"), "the-token-of-another-site").unwrap();
    let mut run = program(
        dir.path(),
        "timeout",
        &["60", &format!("{EXAMPLES}/lockers/run"), "site", "1"],
    );
    run.env("RINGFORT_URL", &cluster.urls()[0])
        .env("LOCKERS_OFFICE", format!("127.0.0.1:{}", free_ports(1)));
    let ran = ended(run);
    assert_eq!(ran.code, 1, "{ran:?}");
    assert!(
        ran.err.contains("parcel 1 is not deposited: 401"),
        "{ran:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_office_hears_of_a_command_that_was_given_while_the_clock_was_a_year_ahead() {
    let vendor = Vendor::new();
    fs::create_dir(vendor.path("pages")).unwrap();
    for file in ["app.js", "app.toml", "hours.json", "pages/index.html"] {
        vendor.write(
            file,
            fs::read(format!("{EXAMPLES}/lockers/app/{file}")).unwrap(),
        );
    }
    let cluster = Cluster::start(1).await;
    let client = cluster.client(0);
    vendor.apply_unsigned(&cluster).await;
    cluster.cut("clock=31536000");
    // Each try has a locker of its own, because the node notices its clock a moment later.
    let mut number = 0;
    let locker = eventually("an order by the wrong clock", async || {
        number += 1;
        let locker = format!("locker-{number}");
        let argument = json!({ "parcel": "books", "seconds": 3600 });
        let order =
            json!({ "class": "Locker", "id": locker, "method": "deposit", "argument": argument });
        call(&client, "POST", "/v1/app/call", &[], order.to_string()).await;
        let object = call(&client, "GET", &format!("/v1/kv/lockers/{locker}"), &[], "")
            .await
            .json();
        (object["state"]["doors"][0]["until"].as_u64()? > WallTime::now().as_millis() + 86_400_000)
            .then_some(locker)
    })
    .await;
    let has = async |queue: &str, text: &str| {
        let jobs = call(
            &client,
            "GET",
            &format!("/v1/queue/{queue}/jobs?group={locker}"),
            &[],
            "",
        )
        .await;
        jobs.text().contains(text).then_some(())
    };
    eventually("the command", async || has("commands", "books").await).await;
    cluster.cut("");
    eventually("the event", async || has("events", "unanswered").await).await;
}
