//! The first section of a bundle's report names the cause of failures that are caused for real.

use std::path::Path;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;

use crate::support::bundle::says;
use crate::support::cgroups::Group;
use crate::support::machines::{Machines, start};
use crate::support::members::{get, invite};
use crate::support::{Node, eventually};

async fn three(net: &Machines, dir: &Path) -> Vec<Node> {
    let mut nodes = vec![start(net, dir, 1, None).await];
    for number in 2..=3 {
        let token = invite(&nodes[0]).await;
        nodes.push(start(net, dir, number, Some(&token)).await);
    }
    eventually("all three have their data", async || {
        let ring = get(&nodes[0], "/v1/status").await["ring"].take();
        (ring["nodes"] == json!([1, 2, 3]) && ring["moving"] == 0).then_some(())
    })
    .await;
    nodes
}

#[tokio::test]
async fn a_chart_has_a_line_in_the_first_minute() {
    let dir = tempfile::tempdir().unwrap();
    says(
        &Node::start(&dir.path().join("data")).await,
        "charts",
        &["free disk", "L600.0"],
    )
    .await;
}

mod root {
    use super::*;

    /// Needs root: it makes network namespaces.
    #[tokio::test]
    async fn a_frozen_a_killed_and_a_dark_machine_are_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        let net = Machines::apart(3);
        // A short queue of connections is full in seconds.
        let shorten = [
            "netns",
            "exec",
            &net.space(2),
            "sh",
            "-c",
            "echo 24 > /proc/sys/net/core/somaxconn",
        ];
        assert!(
            std::process::Command::new("ip")
                .args(shorten)
                .status()
                .unwrap()
                .success()
        );
        let mut nodes = three(&net, dir.path()).await;
        kill_process_group(Pid::from_raw(nodes[1].pid()).unwrap(), Signal::STOP).unwrap();
        says(
            &nodes[0],
            "problems",
            &["Ringfort on n2 is frozen", "is likely full"],
        )
        .await;
        nodes[1].kill();
        says(
            &nodes[0],
            "problems",
            &["Ringfort on n2 is gone while its machine is up"],
        )
        .await;
        net.silence(2);
        let made = says(
            &nodes[0],
            "problems",
            &["The machine n2 is cut off from the network, or is off"],
        )
        .await;
        let log = made["files"]
            .as_array()
            .unwrap()
            .iter()
            .find(|file| file["path"] == "data/log.json")
            .unwrap();
        assert!(log["source"] == "all machines", "{log}");
        assert!(
            log["missing"].as_str().unwrap().starts_with("machine 2"),
            "{log}"
        );
    }

    /// Needs root: it makes network namespaces.
    #[tokio::test]
    async fn a_network_that_works_one_way_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let net = Machines::apart(3);
        let nodes = three(&net, dir.path()).await;
        net.deafen(2);
        says(
            &nodes[0],
            "problems",
            &["The network to n2 works in one direction only"],
        )
        .await;
    }

    /// Needs root: it makes network namespaces.
    #[tokio::test]
    async fn the_machine_that_loses_packets_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let net = Machines::apart(3);
        let nodes = three(&net, dir.path()).await;
        net.lose(3, 0.2);
        says(
            &nodes[0],
            "problems",
            &["The network connection of n3 loses or delays packets"],
        )
        .await;
    }

    /// Needs root: it makes network namespaces.
    #[tokio::test]
    async fn lost_files_are_named_after_they_are_back() {
        let dir = tempfile::tempdir().unwrap();
        let net = Machines::apart(3);
        let mut nodes = three(&net, dir.path()).await;
        nodes[1].stop();
        std::fs::remove_dir_all(nodes[1].data.join("journal")).unwrap();
        nodes[1] = start(&net, dir.path(), 2, None).await;
        says(&nodes[0], "problems", &["lost data", "has its data back"]).await;
    }

    /// Needs root: it makes a cgroup.
    #[tokio::test]
    async fn a_low_processor_limit_is_named_on_an_idle_machine() {
        let group = Group::of("cpu");
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(&dir.path().join("data")).await;
        group.take(
            Pid::from_raw(node.status().await["worker_pid"].as_i64().unwrap() as i32).unwrap(),
        );
        group.allow(&["cpu.max", "cpu.cfs_quota_us"], "40000");
        says(&node, "problems", &["may use only 40 % of one processor"]).await;
    }
}
