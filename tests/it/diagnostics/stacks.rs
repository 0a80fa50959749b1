//! A worker that hangs or gets a fatal signal leaves a backtrace in its crash report.

use std::process::Command;

use ringfort::observe::crash::{self, Report};
use ringfort::runtime::drill::DRILL_FILE_VAR;
use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::crash_reports::reports;
use crate::support::{Node, eventually};

async fn first_report(data: &std::path::Path, node: u64) -> Report {
    let report = eventually("a crash report", async || {
        reports(data, node).into_iter().next()
    })
    .await;
    let report: Report = serde_json::from_value(report).unwrap();

    assert_eq!(
        report.fingerprint,
        crash::fingerprint(report.kind, &report.reason, &[]),
        "the stack is no part of it"
    );
    report
}

/// Sends a signal with `tgkill`, for which rustix has no safe function. Any thread could take one
/// from `kill`.
fn signal_thread(process: i64, name: &str, signal: Signal) {
    let mut threads = std::fs::read_dir(format!("/proc/{process}/task"))
        .unwrap()
        .map(Result::unwrap);
    let thread = threads.find(|it| {
        std::fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it.trim() == name)
    });

    let arguments = format!(
        "{process}, {}, {}",
        thread.unwrap().file_name().display(),
        signal.as_raw()
    );
    let script = format!("import ctypes; assert ctypes.CDLL(None).tgkill({arguments}) == 0");
    assert!(
        Command::new("python3")
            .args(["-c", &script])
            .status()
            .unwrap()
            .success()
    );
}

fn assert_first_thread_is_in_drill(report: &Report) {
    let mut frames = report
        .backtrace
        .iter()
        .take_while(|line| !line.starts_with("thread "));
    assert!(
        frames.any(|frame| frame.contains("ringfort::runtime::drill::")),
        "{:#?}",
        report.backtrace
    );
    assert!(
        report.thread.as_ref().unwrap().starts_with("worker"),
        "{:?}",
        report.thread
    );
}

#[tokio::test]
async fn a_fault_names_its_function_and_keeps_its_exit_status() {
    for (drill, signal) in [("segv", Signal::SEGV), ("abort", Signal::ABORT)] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("drill");
        let environment = [
            (DRILL_FILE_VAR, file.to_str().unwrap()),
            ("RINGFORT_PEER_LISTEN", "127.0.0.1:0"),
        ];
        let node = Node::start_with(&dir.path().join("data"), &[], &environment).await;

        std::fs::write(&file, drill).unwrap();

        let report = first_report(&node.data, 1).await;
        assert_first_thread_is_in_drill(&report);
        assert_eq!(
            (report.exit_status, report.thread.as_deref()),
            (Some(128 + signal.as_raw()), Some("worker"))
        );
    }
}

#[tokio::test]
async fn a_signal_from_another_process_is_marked_as_such() {
    for signal in [
        Signal::SEGV,
        Signal::BUS,
        Signal::ILL,
        Signal::FPE,
        Signal::ABORT,
    ] {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(&dir.path().join("data")).await;
        let worker = node.status().await["worker_pid"].as_i64().unwrap();

        // The stack of a thread that is just starting has only two frames.
        signal_thread(worker, "beat", signal);

        let report = first_report(&node.data, 1).await;
        assert_eq!(report.exit_status, Some(128 + signal.as_raw()));
        assert!(
            report
                .thread
                .unwrap()
                .ends_with("(signal sent by another process)")
        );
        assert!(report.backtrace.len() > 5, "{:#?}", report.backtrace);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deadlock_shows_the_stuck_thread_first_on_every_node() {
    let cluster = Cluster::start(3).await;
    eventually("the victim has recorded its peers", async || {
        let list = std::fs::read_to_string(cluster.data(1).join("blackbox/peers.json")).ok()?;
        (list.matches("\"node\"").count() == 2).then_some(())
    })
    .await;

    cluster.cut("deadlock@2");

    for node in 0..3 {
        let report = first_report(&cluster.data(node), 2).await;
        assert_first_thread_is_in_drill(&report);
        assert!(
            report.backtrace.iter().any(|line| line == "thread drill:"),
            "the lock's holder: {report:#?}"
        );
    }
    assert_eq!(
        first_report(&cluster.data(1), 2).await.exit_status,
        Some(128 + Signal::ABORT.as_raw())
    );
}
