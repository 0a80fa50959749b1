//! Tests the repair of a control directory (the Raft log and snapshot). After a repair, the node
//! must survive repeated restarts and accept commands.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::consensus::Consensus;
use crate::group::StartMode;
use crate::group::tests::{
    Cluster, add_token, bucket_names, eventually, journal_identity, put_bucket, recovery_params,
    remove_bucket, repair_with_data_loss, set_many_columns,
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
async fn assert_survives_restarts(cluster: &mut Cluster, node: u64) {
    for run in 0..3 {
        let group = cluster.start(node, StartMode::Existing).await;
        assert!((0..run).all(|earlier_run| {
            group
                .state()
                .buckets
                .contains_key(&format!("run-{earlier_run}"))
        }));
        assert_eq!(
            group.propose(put_bucket(format!("run-{run}"))).await,
            Ok(Applied::Created)
        );
        drop(group);
        cluster.kill(node).await;
    }
}

#[tokio::test]
async fn a_recovered_group_survives_repeated_restarts() {
    let mut cluster = Cluster::single_node().await;
    cluster.kill(1).await;
    let old_files_dir = cluster.dirs[&1].path().join("aside");
    recover::recover(
        &cluster.dir(1),
        &old_files_dir,
        NodeId(1),
        recovery_params(1, &[]),
    )
    .unwrap();
    assert_survives_restarts(&mut cluster, 1).await;
}

/// The fixtures are control directories that release 0.5.0 rewrote with `ringfort recover control`
/// or `ringfort doctor`, and then started once. Their segment files are stored without trailing
/// zeros, so the test pads them to full size.
#[tokio::test]
async fn a_directory_recovered_or_repaired_by_release_0_5_0_opens() {
    for case in ["recovered", "repaired"] {
        let mut cluster = Cluster::default();
        cluster.dirs.insert(1, tempfile::tempdir().unwrap());
        fs::create_dir(cluster.dir(1)).unwrap();
        let fixture_dir = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("group/tests/release-0.5.0")
            .join(case);
        for file in fs::read_dir(fixture_dir).unwrap().map(Result::unwrap) {
            let mut bytes = fs::read(file.path()).unwrap();
            if file
                .path()
                .extension()
                .is_some_and(|extension| extension == "seg")
            {
                bytes.resize(
                    log::SEGMENT_SIZES.first_segment_bytes.try_into().unwrap(),
                    0,
                );
            }
            fs::write(cluster.dir(1).join(file.file_name()), bytes).unwrap();
        }

        assert_survives_restarts(&mut cluster, 1).await;
        assert!(
            bucket_names(&recover::read_state(&cluster.dir(1)).unwrap().0).contains(&"readings"),
            "{case}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_killed_between_its_first_snapshot_and_the_log_purge_survives_restarts() {
    let mut cluster = Cluster::single_node().await;
    cluster.join(2).await;
    cluster.kill(2).await;
    let leader = cluster.node(1);
    let first_entry = EntryId {
        term: 0,
        node: 1,
        index: 0,
    };
    let membership = MembershipEntry {
        id: Some(first_entry),
        members: Members::with_sole_voter(1),
    };
    let bytes = snapshot::encode(leader.status().last_entry, &membership, &leader.state());
    snapshot::write(&cluster.dir(2), &bytes).unwrap();

    cluster.start(2, StartMode::Existing).await;
    cluster.reconcile_members(&[1, 2]).await;
    cluster.converged_state().await;
    cluster.kill(2).await;
    for run in 0..2 {
        cluster.start(2, StartMode::Existing).await;
        leader
            .propose(put_bucket(format!("run-{run}")))
            .await
            .unwrap();
        cluster.converged_state().await;
        cluster.kill(2).await;
    }
    cluster.close();
}

#[tokio::test]
async fn restarts_do_not_postpone_the_snapshot() {
    let mut cluster = Cluster::single_node().await;
    cluster.commit(1, put_bucket("a")).await;
    for round in 0..8 {
        cluster.restart(1).await;
        cluster.commit(1, set_many_columns(round)).await;
    }
    eventually("a snapshot", || {
        cluster
            .dir(1)
            .join(snapshot::FILE_NAME)
            .exists()
            .then_some(())
    })
    .await;
    cluster.close();
}

const FIRST_SEGMENT_FILE: &str = "000000000001.seg";

/// Corrupts the file by flipping one bit in the first occurrence of `text`.
fn flip_bit_in(path: &Path, text: &[u8]) {
    let mut bytes = fs::read(path).unwrap();
    let offset = bytes
        .windows(text.len())
        .position(|window| window == text)
        .unwrap();
    bytes[offset] ^= 4;
    fs::write(path, bytes).unwrap();
}

/// A stopped single node with four buckets, and a token that it has revoked.
async fn stopped_node_with_four_buckets() -> (Cluster, Arc<State>) {
    let cluster = Cluster::single_node().await;
    let group = cluster.net.nodes.lock().remove(&1).unwrap();
    group.maintain_state_copy(&cluster.dir(1), ClusterId(5));
    let token_commands = [add_token(), Command::RemoveToken { id: 1 }];
    for command in ["first", "second", "third", "fourth"]
        .map(put_bucket)
        .into_iter()
        .chain(token_commands)
    {
        group.propose(command).await.unwrap();
    }
    group.close();
    (cluster, group.state())
}

fn old_files_dir(cluster: &Cluster) -> PathBuf {
    cluster.dir(1).with_extension("lost")
}

/// Checks that node 1 refuses an automatic repair, and then repairs it as an operator would.
/// Returns the descriptions of what was lost, and the repaired state.
fn repair(cluster: &Cluster) -> (Vec<String>, State) {
    let dir = cluster.dir(1);
    assert!(
        salvage::repair_member_if_damaged(&dir, journal_identity(1)).is_err(),
        "a single node waits for an operator"
    );
    let losses = repair_with_data_loss(&dir, &old_files_dir(cluster));
    (losses, recover::read_state(&dir).unwrap().0)
}

#[tokio::test]
async fn a_single_node_keeps_its_buckets_and_their_ids_after_damage_to_its_control_directory() {
    let damage_cases: [fn(&Path); 4] = [
        |dir| flip_bit_in(&dir.join(FIRST_SEGMENT_FILE), b"second"),
        |dir| {
            fs::File::options()
                .write(true)
                .open(dir.join(FIRST_SEGMENT_FILE))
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
    for (case_index, apply_damage) in damage_cases.into_iter().enumerate() {
        let (mut cluster, state_before) = stopped_node_with_four_buckets().await;
        apply_damage(&cluster.dir(1));

        let (losses, state) = repair(&cluster);
        assert_eq!(
            (&state.buckets, &state.tokens),
            (&state_before.buckets, &state_before.tokens),
            "{case_index}"
        );
        assert_eq!(
            losses.is_empty(),
            case_index == 0,
            "only an intact end shows that nothing followed: {losses:?}"
        );
        assert_survives_restarts(&mut cluster, 1).await;
    }
}

#[tokio::test]
async fn the_state_copy_is_rewritten_when_a_bucket_is_removed() {
    let cluster = Cluster::single_node().await;
    let group = cluster.node(1);
    group.maintain_state_copy(&cluster.dir(1), ClusterId(5));

    for (command, should_be_present) in [(put_bucket("a"), true), (remove_bucket("a"), false)] {
        group.propose(command).await.unwrap();
        let has_bucket = || {
            Some(
                copy::read(&cluster.dir(1), ClusterId(5))?
                    .state
                    .buckets
                    .contains_key("a"),
            )
        };
        eventually("the copy", || {
            has_bucket().filter(|is_in_copy| *is_in_copy == should_be_present)
        })
        .await;
    }
    cluster.close();
}

#[tokio::test]
async fn buckets_created_after_a_lost_entry_get_new_ids_if_the_state_copy_is_missing() {
    let (mut cluster, state_before) = stopped_node_with_four_buckets().await;
    flip_bit_in(&cluster.dir(1).join(FIRST_SEGMENT_FILE), b"second");
    copy::remove(&cluster.dir(1)).unwrap();

    let (losses, state) = repair(&cluster);
    assert_eq!(bucket_names(&state), ["first", "fourth", "third"]);
    assert_eq!(state.buckets["first"], state_before.buckets["first"]);
    for name in ["third", "fourth"] {
        assert!(state.buckets[name].id.0 >= state_before.next_bucket_id);
        assert!(
            losses
                .iter()
                .any(|loss| loss.contains(&format!("id of bucket `{name}`"))),
            "{losses:?}"
        );
    }
    assert!(losses[0].starts_with("entries 4 to 4 "), "{losses:?}");
    assert!(state.tokens.is_empty(), "a revoked token is back");
    assert_survives_restarts(&mut cluster, 1).await;
}

#[tokio::test]
async fn an_older_directory_is_refused_and_does_not_replace_the_newer_state() {
    let (mut cluster, _) = stopped_node_with_four_buckets().await;
    let (dir, old_dir) = (cluster.dir(1), cluster.dir(1).with_extension("old"));
    super::copy_files(&dir, &old_dir);
    let group = cluster.start(1, StartMode::Existing).await;
    group.maintain_state_copy(&dir, ClusterId(5));
    group.propose(put_bucket("fifth")).await.unwrap();
    group.close();

    fs::remove_dir_all(&dir)
        .and_then(|()| fs::rename(old_dir, &dir))
        .unwrap();
    assert_eq!(repair(&cluster).1.buckets, group.state().buckets);
}

#[tokio::test]
async fn an_interrupted_repair_is_repeated_or_completed() {
    for crashed_between_renames in [false, true] {
        let (mut cluster, state_before) = stopped_node_with_four_buckets().await;
        let dir = cluster.dir(1);
        fs::remove_file(dir.join("superblock")).unwrap();
        let (losses, _) = repair(&cluster);

        fs::rename(&dir, dir.with_extension("fresh")).unwrap();
        if crashed_between_renames {
            fs::create_dir(&dir)
        } else {
            fs::rename(old_files_dir(&cluster), &dir)
        }
        .unwrap();
        let losses_of_retry = repair_with_data_loss(&dir, &old_files_dir(&cluster));
        assert!(
            losses_of_retry[0].contains(&losses[0]),
            "{losses_of_retry:?}"
        );
        assert_eq!(
            recover::read_state(&dir).unwrap().0.buckets,
            state_before.buckets
        );
        assert_survives_restarts(&mut cluster, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_member_stops_voting_and_gets_the_state_from_its_peers() {
    let mut cluster = Cluster::with_nodes(3).await;
    for name in ["first", "second", "third"] {
        cluster.commit(1, put_bucket(name)).await;
    }
    let state_before = cluster.converged_state().await;
    cluster.kill(1).await;
    let (dir, journal_dir) = (cluster.dir(1), cluster.dir(1).with_file_name("journal"));
    fs::create_dir(&journal_dir).unwrap();
    flip_bit_in(&dir.join(FIRST_SEGMENT_FILE), b"second");

    assert!(
        salvage::repair_member_if_damaged(&dir, journal_identity(1))
            .unwrap()
            .is_some()
    );
    assert!(
        memory::read(&journal_dir)
            .unwrap()
            .unwrap()
            .has_lost_raft_state
    );
    let group = cluster
        .start_with_vote_guard(1, StartMode::Existing, VoteGuard::CollectingTerms)
        .await;
    assert_eq!(
        (bucket_names(&group.state()), group.voters().len()),
        (vec!["first"], 3)
    );

    let safe_term = group
        .lowest_safe_term(Duration::from_secs(10))
        .await
        .unwrap();
    group.set_vote_guard(VoteGuard::CatchingUp { safe_term });
    eventually("its vote", || group.vote_guard().may_vote().then_some(())).await;
    assert_eq!(cluster.converged_state().await, state_before);
    for _ in 0..2 {
        cluster.restart(1).await;
        assert_eq!(cluster.converged_state().await, state_before);
    }
    cluster.close();
}
