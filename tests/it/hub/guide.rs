//! Runs the hub's guide, its own tests and its demo.

use std::fs;

use serde_json::Value;

use crate::support::cluster::free_ports;
use crate::support::examples::{Example, output_of, program, shell};
use crate::support::manual::code_blocks;
use crate::support::{Node, call, client, eventually, ringfort_in, spawn_logged};

const GUIDE: &str = include_str!("../../../docs/guides/hub.md");

#[test]
fn a_new_hub_passes_its_own_tests() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(
        ringfort_in(dir.path(), &["app", "new", "desk", "--from", "hub"]).code,
        0
    );

    let tested = ringfort_in(dir.path(), &["app", "test", "desk"]);
    assert_eq!(tested.code, 0, "{tested:?}");
}

#[tokio::test]
async fn the_guide_leads_from_two_new_machines_to_a_bundle_and_an_installed_offer() {
    let dir = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_ports(1));
    let hub = Node::start_saying(
        &dir.path().join("hub-data"),
        &[],
        &["--listen", &format!("https://{address}")],
    )
    .await;
    let site = Node::start(&dir.path().join("site-data")).await;

    // Each block begins with a comment that says where it runs.
    let mut script = String::new();
    for block in code_blocks(GUIDE, "sh") {
        let node = if block.starts_with("# At the site") {
            &site
        } else {
            &hub
        };
        script += &format!("export RINGFORT_DATA={}\n{block}", node.data.display());
    }
    let script = script
        .replace("sudo ", "")
        .replace("hub.example:7480", &address)
        .replace("7443", "any");

    let printed = output_of(shell(dir.path(), &script));
    assert!(printed.contains("report.html"), "{printed}");
    assert!(printed.contains("rooms 0.1.0 is in force"), "{printed}");
}

#[tokio::test]
async fn one_command_starts_a_hub_with_three_sites() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(
        ringfort_in(dir.path(), &["app", "new", "hub", "--from", "hub"]).code,
        0
    );
    let log = dir.path().join("log");
    let _demo = Example(spawn_logged(
        program(
            dir.path(),
            "python3",
            &["hub/demo.py", &free_ports(4).to_string()],
        ),
        &log,
    ));
    eventually("the links", async || {
        fs::read_to_string(&log)
            .unwrap()
            .contains("Ctrl-C")
            .then_some(())
    })
    .await;

    let dev: Value = serde_json::from_slice(
        &fs::read(dir.path().join("hub-demo/hub/ringfort-dev/dev.json")).unwrap(),
    )
    .unwrap();
    let hub = client(
        dev["endpoints"][0].as_str().unwrap(),
        dev["admin_token"].as_str(),
    );
    eventually("one crash at three sites, and the fix at one", async || {
        let crashes = call(&hub, "GET", "/app/crashes", &[], "").await.json();
        let sites = call(&hub, "GET", "/app/sites", &[], "").await.json();
        let versions = sites["rows"]
            .as_array()?
            .iter()
            .map(|row| row[1]["summary"]["app"]["version"].clone());
        let is_failing = sites["rows"][2][1]["summary"]["health"] == "failing";
        (crashes["rows"][0][1]["sites"].as_array()?.len() == 3
            && versions.eq(["1.0.1", "1.0.0", "1.0.0"])
            && is_failing)
            .then_some(())
    })
    .await;
}
