//! After a repair, a node starts any number of times and keeps working.

use std::fs;
use std::path::Path;

use crate::consensus::Consensus;
use crate::group::Birth;
use crate::group::tests::{Cluster, birth, eventually, names, put, recovery};
use crate::types::{Id, Members, MembershipEntry};
use crate::{log, recover, snapshot};
use ringfort_base::id::NodeId;
use ringfort_proto::control::{Applied, Command};

/// Starts a stopped node three times, and creates a bucket in each run.
async fn keeps_working(cluster: &mut Cluster, node: u64) {
    for run in 0..3 {
        let group = cluster.start(node, Birth::Known).await;
        assert!((0..run).all(|earlier| group.state().buckets.contains_key(&format!("run-{earlier}"))));
        assert_eq!(group.propose(put(format!("run-{run}"))).await, Ok(Applied::Made));
        drop(group);
        cluster.kill(node).await;
    }
}

#[tokio::test]
async fn a_recovered_group_starts_any_number_of_times() {
    let mut cluster = Cluster::of_one().await;
    cluster.kill(1).await;
    let aside = cluster.dirs[&1].path().join("aside");
    recover::recover(&cluster.dir(1), &aside, NodeId(1), recovery(1, &[])).unwrap();
    keeps_working(&mut cluster, 1).await;
}

/// The files are those of release 0.5.0 after the command and one run, without the zeros at the end of a segment.
#[tokio::test]
async fn what_release_0_5_0_left_after_recover_control_or_the_doctor_opens() {
    for case in ["recovered", "repaired"] {
        let mut cluster = Cluster::default();
        cluster.dirs.insert(1, tempfile::tempdir().unwrap());
        fs::create_dir(cluster.dir(1)).unwrap();
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("group/tests/release-0.5.0").join(case);
        for file in fs::read_dir(fixture).unwrap().map(Result::unwrap) {
            let mut bytes = fs::read(file.path()).unwrap();
            if file.path().extension().is_some_and(|extension| extension == "seg") {
                bytes.resize(log::SIZES.first_segment.try_into().unwrap(), 0);
            }
            fs::write(cluster.dir(1).join(file.file_name()), bytes).unwrap();
        }

        keeps_working(&mut cluster, 1).await;
        assert!(names(&recover::examine(&cluster.dir(1)).unwrap().0).contains(&"readings"), "{case}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_killed_between_its_first_snapshot_and_the_purge_starts_any_number_of_times() {
    let mut cluster = Cluster::of_one().await;
    cluster.start(2, Birth::Join(birth(2))).await;
    cluster.kill(2).await;
    let leader = cluster.node(1);
    let first = Id { term: 0, node: 1, index: 0 };
    let membership = MembershipEntry { id: Some(first), members: Members::sole(1) };
    let bytes = snapshot::encode(leader.status().last, &membership, &leader.state());
    snapshot::write(&cluster.dir(2), &bytes).unwrap();

    cluster.start(2, Birth::Known).await;
    cluster.set_members(&[1, 2]).await;
    cluster.agree().await;
    cluster.kill(2).await;
    for run in 0..2 {
        cluster.start(2, Birth::Known).await;
        leader.propose(put(format!("run-{run}"))).await.unwrap();
        cluster.agree().await;
        cluster.kill(2).await;
    }
    cluster.close();
}

#[tokio::test]
async fn restarts_do_not_put_off_the_snapshot() {
    let mut cluster = Cluster::of_one().await;
    cluster.node(1).propose(put("a")).await.unwrap();
    for round in 0..8 {
        let columns = (0..1500).map(|i| format!("column {round} {i:040}")).collect();
        cluster.restart(1).await.propose(Command::SetColumns { bucket: "a".into(), columns }).await.unwrap();
    }
    eventually("a snapshot", || cluster.dir(1).join(snapshot::NAME).exists().then_some(())).await;
    cluster.close();
}
