//! Tests the offline integrity check on a data directory that a node has opened and closed.

use std::ops::ControlFlow;
use std::path::Path;

use crate::open;
use crate::options::NodeOptions;
use ringfort_diagnostics::doctor::offline::ExaminationProgress;
use ringfort_diagnostics::doctor::{CheckVerdict, Examination, offline};

async fn open_and_close_node(data_dir: &Path) {
    let options = NodeOptions {
        data_dir: data_dir.to_owned(),
        name: "n1".to_owned(),
        disk_reserve_bytes: 0,
        peer_listen_address: None,
        advertised_addresses: Vec::new(),
        zone: None,
        weight: None,
        is_layout_commit_manual: None,
        config: Default::default(),
        join_token: None,
    };
    let open_node = open::open(options, || Box::new(|error| panic!("{error}")))
        .await
        .unwrap();
    let node = open_node.node.clone();
    tokio::task::spawn_blocking(move || node.close())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_offline_check_lists_every_step_or_reports_that_it_was_aborted() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    open_and_close_node(&data_dir).await;
    let complete_examination =
        offline::examine_locked(&data_dir, &mut |_step| ControlFlow::Continue(()));
    let check_names = |examination: &Examination| {
        examination
            .checks
            .iter()
            .map(|check| check.name.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        check_names(&complete_examination),
        ["identity", "disk", "control", "journal", "marks", "objects"]
    );
    assert_eq!(
        complete_examination.verdict(),
        CheckVerdict::Ok,
        "{complete_examination:?}"
    );
    let aborted_examination = offline::examine_locked(&data_dir, &mut |step| match step {
        ExaminationProgress::PartStarted("journal") => ControlFlow::Break(()),
        ExaminationProgress::PartStarted(_)
        | ExaminationProgress::ItemRead
        | ExaminationProgress::CheckFinished(_) => ControlFlow::Continue(()),
    });
    assert!(
        check_names(&aborted_examination).ends_with(&["unfinished".to_owned()]),
        "{aborted_examination:?}"
    );
    assert!(
        !check_names(&aborted_examination).contains(&"objects".to_owned()),
        "{aborted_examination:?}"
    );
}
