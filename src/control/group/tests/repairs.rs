//! After a repair, a node starts any number of times and keeps working.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::consensus::Consensus;
use crate::group::StartMode;
use crate::group::tests::{
    Cluster, accept_loss, add_token, cluster_identity, eventually, many_columns, names, put,
    recovery, remove,
};
use crate::recover::salvage;
use crate::types::{EntryId, Members, MembershipEntry};
use crate::{copy, log, recover, snapshot};
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_proto::applied::Applied;
use ringfort_proto::cluster::durability::VoteGuard;
use ringfort_proto::control::{Command, State};
use ringfort_store::memory;

/// Starts a stopped node three times, and creates a bucket in each run.
async fn keeps_working(cluster: &mut Cluster, node: u64) {
    for run in 0..3 {
        let group = cluster.start(node, StartMode::Known).await;
        assert!((0..run).all(|earlier| {
            group
                .state()
                .buckets
                .contains_key(&format!("run-{earlier}"))
        }));
        assert_eq!(
            group.propose(put(format!("run-{run}"))).await,
            Ok(Applied::Made)
        );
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

/// The files are those of release 0.5.0 after the command and one run, without the zeros at the end
/// of a segment.
#[tokio::test]
async fn what_release_0_5_0_left_after_recover_control_or_the_doctor_opens() {
    for case in ["recovered", "repaired"] {
        let mut cluster = Cluster::default();
        cluster.dirs.insert(1, tempfile::tempdir().unwrap());
        fs::create_dir(cluster.dir(1)).unwrap();
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("group/tests/release-0.5.0")
            .join(case);
        for file in fs::read_dir(fixture).unwrap().map(Result::unwrap) {
            let mut bytes = fs::read(file.path()).unwrap();
            if file
                .path()
                .extension()
                .is_some_and(|extension| extension == "seg")
            {
                bytes.resize(log::SIZES.first_segment.try_into().unwrap(), 0);
            }
            fs::write(cluster.dir(1).join(file.file_name()), bytes).unwrap();
        }

        keeps_working(&mut cluster, 1).await;
        assert!(
            names(&recover::examine(&cluster.dir(1)).unwrap().0).contains(&"readings"),
            "{case}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_killed_between_its_first_snapshot_and_the_purge_starts_any_number_of_times()
{
    let mut cluster = Cluster::of_one().await;
    cluster.join(2).await;
    cluster.kill(2).await;
    let leader = cluster.node(1);
    let first = EntryId {
        term: 0,
        node: 1,
        index: 0,
    };
    let membership = MembershipEntry {
        id: Some(first),
        members: Members::sole(1),
    };
    let bytes = snapshot::encode(leader.status().last, &membership, &leader.state());
    snapshot::write(&cluster.dir(2), &bytes).unwrap();

    cluster.start(2, StartMode::Known).await;
    cluster.set_members(&[1, 2]).await;
    cluster.agree().await;
    cluster.kill(2).await;
    for run in 0..2 {
        cluster.start(2, StartMode::Known).await;
        leader.propose(put(format!("run-{run}"))).await.unwrap();
        cluster.agree().await;
        cluster.kill(2).await;
    }
    cluster.close();
}

#[tokio::test]
async fn restarts_do_not_put_off_the_snapshot() {
    let mut cluster = Cluster::of_one().await;
    cluster.commit(1, put("a")).await;
    for round in 0..8 {
        cluster.restart(1).await;
        cluster.commit(1, many_columns(round)).await;
    }
    eventually("a snapshot", || {
        cluster.dir(1).join(snapshot::NAME).exists().then_some(())
    })
    .await;
    cluster.close();
}

const SEGMENT: &str = "000000000001.seg";

fn flip(path: &Path, text: &[u8]) {
    let mut bytes = fs::read(path).unwrap();
    let at = bytes
        .windows(text.len())
        .position(|window| window == text)
        .unwrap();
    bytes[at] ^= 4;
    fs::write(path, bytes).unwrap();
}

/// A stopped single node with four buckets, and a token that it has revoked.
async fn stopped_with_four_buckets() -> (Cluster, Arc<State>) {
    let cluster = Cluster::of_one().await;
    let group = cluster.net.nodes.lock().remove(&1).unwrap();
    group.keep_copy(&cluster.dir(1), ClusterId(5));
    let commands = [add_token(), Command::RemoveToken { id: 1 }];
    for command in ["first", "second", "third", "fourth"]
        .map(put)
        .into_iter()
        .chain(commands)
    {
        group.propose(command).await.unwrap();
    }
    group.close();
    (cluster, group.state())
}

fn aside(cluster: &Cluster) -> PathBuf {
    cluster.dir(1).with_extension("lost")
}

fn repair(cluster: &Cluster) -> (Vec<String>, State) {
    let dir = cluster.dir(1);
    assert!(
        salvage::heal_member(&dir, cluster_identity(1)).is_err(),
        "a single node waits for an operator"
    );
    let lost = accept_loss(&dir, &aside(cluster));
    (lost, recover::examine(&dir).unwrap().0)
}

#[tokio::test]
async fn a_single_node_keeps_its_buckets_and_their_ids_whatever_happens_to_the_directory() {
    let damages: [fn(&Path); 4] = [
        |dir| flip(&dir.join(SEGMENT), b"second"),
        |dir| {
            fs::File::options()
                .write(true)
                .open(dir.join(SEGMENT))
                .unwrap()
                .set_len(700)
                .unwrap()
        },
        |dir| fs::remove_file(dir.join("superblock")).unwrap(),
        |dir| {
            fs::remove_dir_all(dir)
                .and_then(|()| fs::create_dir(dir))
                .unwrap()
        },
    ];
    for (number, damage) in damages.into_iter().enumerate() {
        let (mut cluster, before) = stopped_with_four_buckets().await;
        damage(&cluster.dir(1));

        let (lost, state) = repair(&cluster);
        assert_eq!(
            (&state.buckets, &state.tokens),
            (&before.buckets, &before.tokens),
            "{number}"
        );
        assert_eq!(
            lost.is_empty(),
            number == 0,
            "only an intact end shows that nothing followed: {lost:?}"
        );
        keeps_working(&mut cluster, 1).await;
    }
}

#[tokio::test]
async fn the_copy_follows_the_removal_of_a_bucket() {
    let cluster = Cluster::of_one().await;
    let group = cluster.node(1);
    group.keep_copy(&cluster.dir(1), ClusterId(5));

    for (command, is_present) in [(put("a"), true), (remove("a"), false)] {
        group.propose(command).await.unwrap();
        let has_bucket = || {
            Some(
                copy::read(&cluster.dir(1), ClusterId(5))?
                    .state
                    .buckets
                    .contains_key("a"),
            )
        };
        eventually("the copy", || has_bucket().filter(|has| *has == is_present)).await;
    }
    cluster.close();
}

#[tokio::test]
async fn without_the_copy_nothing_after_a_lost_entry_gets_the_id_of_another() {
    let (mut cluster, before) = stopped_with_four_buckets().await;
    flip(&cluster.dir(1).join(SEGMENT), b"second");
    copy::remove(&cluster.dir(1)).unwrap();

    let (lost, state) = repair(&cluster);
    assert_eq!(names(&state), ["first", "fourth", "third"]);
    assert_eq!(state.buckets["first"], before.buckets["first"]);
    for name in ["third", "fourth"] {
        assert!(state.buckets[name].id.0 >= before.next_bucket);
        assert!(
            lost.iter()
                .any(|loss| loss.contains(&format!("id of bucket `{name}`"))),
            "{lost:?}"
        );
    }
    assert!(lost[0].starts_with("entries 4 to 4 "), "{lost:?}");
    assert!(state.tokens.is_empty(), "a revoked token is back");
    keeps_working(&mut cluster, 1).await;
}

#[tokio::test]
async fn an_older_directory_is_refused_and_does_not_replace_the_newer_state() {
    let (mut cluster, _) = stopped_with_four_buckets().await;
    let (dir, old) = (cluster.dir(1), cluster.dir(1).with_extension("old"));
    super::copy_files(&dir, &old);
    let group = cluster.start(1, StartMode::Known).await;
    group.keep_copy(&dir, ClusterId(5));
    group.propose(put("fifth")).await.unwrap();
    group.close();

    fs::remove_dir_all(&dir)
        .and_then(|()| fs::rename(old, &dir))
        .unwrap();
    assert_eq!(repair(&cluster).1.buckets, group.state().buckets);
}

#[tokio::test]
async fn an_interrupted_repair_is_repeated_or_completed() {
    for has_moved_the_old_one in [false, true] {
        let (mut cluster, before) = stopped_with_four_buckets().await;
        let dir = cluster.dir(1);
        fs::remove_file(dir.join("superblock")).unwrap();
        let (lost, _) = repair(&cluster);

        fs::rename(&dir, dir.with_extension("fresh")).unwrap();
        if has_moved_the_old_one {
            fs::create_dir(&dir)
        } else {
            fs::rename(aside(&cluster), &dir)
        }
        .unwrap();
        let again = accept_loss(&dir, &aside(&cluster));
        assert!(again[0].contains(&lost[0]), "{again:?}");
        assert_eq!(recover::examine(&dir).unwrap().0.buckets, before.buckets);
        keeps_working(&mut cluster, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_member_gives_up_its_vote_and_gets_the_state_from_the_others() {
    let mut cluster = Cluster::of(3).await;
    for name in ["first", "second", "third"] {
        cluster.commit(1, put(name)).await;
    }
    let before = cluster.agree().await;
    cluster.kill(1).await;
    let (dir, journal) = (cluster.dir(1), cluster.dir(1).with_file_name("journal"));
    fs::create_dir(&journal).unwrap();
    flip(&dir.join(SEGMENT), b"second");

    assert!(
        salvage::heal_member(&dir, cluster_identity(1))
            .unwrap()
            .is_some()
    );
    assert!(memory::read(&journal).unwrap().unwrap().pledge_broken);
    let group = cluster
        .start_with(1, StartMode::Known, VoteGuard::Broken)
        .await;
    assert_eq!(
        (names(&group.state()), group.voters().len()),
        (vec!["first"], 3)
    );

    let floor = group.term_floor(Duration::from_secs(10)).await.unwrap();
    group.set_vote_guard(VoteGuard::CatchingUp { floor });
    eventually("its vote", || group.vote_guard().may_vote().then_some(())).await;
    assert_eq!(cluster.agree().await, before);
    for _ in 0..2 {
        cluster.restart(1).await;
        assert_eq!(cluster.agree().await, before);
    }
    cluster.close();
}
