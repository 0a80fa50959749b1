//! The offline check reads a data directory that a node has opened and closed.

use std::ops::ControlFlow;
use std::path::Path;

use crate::open;
use crate::options::NodeOptions;
use ringfort_diagnostics::doctor::offline::CheckStep;
use ringfort_diagnostics::doctor::{CheckVerdict, Examination, offline};

async fn stopped_node(data: &Path) {
    let options = NodeOptions {
        data: data.to_owned(),
        name: "n1".to_owned(),
        disk_reserve: 0,
        peer_listen: None,
        advertise: Vec::new(),
        zone: None,
        weight: None,
        plans_wait: None,
        config: Default::default(),
        join: None,
    };
    let opened = open::open(options, || Box::new(|error| panic!("{error}")))
        .await
        .unwrap();
    let node = opened.node.clone();
    tokio::task::spawn_blocking(move || node.close())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_aborted_examination_reports_that_and_a_complete_one_names_every_part() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    stopped_node(&data).await;
    let all = offline::examine_held(&data, &mut |_seen| ControlFlow::Continue(()));
    let names = |examination: &Examination| {
        examination
            .checks
            .iter()
            .map(|check| check.name.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        names(&all),
        ["identity", "disk", "control", "journal", "marks", "objects"]
    );
    assert_eq!(all.verdict(), CheckVerdict::Ok, "{all:?}");
    let ended = offline::examine_held(&data, &mut |seen| match seen {
        CheckStep::Begins("journal") => ControlFlow::Break(()),
        CheckStep::Begins(_) | CheckStep::Read | CheckStep::Done(_) => ControlFlow::Continue(()),
    });
    assert!(
        names(&ended).ends_with(&["unfinished".to_owned()]),
        "{ended:?}"
    );
    assert!(!names(&ended).contains(&"objects".to_owned()), "{ended:?}");
}
