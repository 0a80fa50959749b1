//! Tests that a single node keeps its state through restarts, snapshots and slow disks.

use std::sync::mpsc;
use std::task::Poll;
use std::time::Duration;
use std::{fs, thread};

use crate::consensus::{Consensus, ProposalFuture};
use crate::group::Group;
use crate::group::tests::{
    add_session, add_token, bootstrap_command, open_single_node, put_admin, put_bucket,
    recovery_params, remove_bucket, repair_with_data_loss, set_many_columns,
};
use crate::{recover, snapshot};
use ringfort_base::id::NodeId;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::level::FormatLevel;

/// Polls a proposal once and drops it, like a client that disconnects before its command is
/// durable.
async fn poll_once_and_drop(proposal: ProposalFuture<'_>) {
    let mut proposal = proposal;
    std::future::poll_fn(|context| {
        let _pending = proposal.as_mut().poll(context);
        Poll::Ready(())
    })
    .await;
}

#[tokio::test]
async fn a_conditional_command_that_loses_a_race_is_not_logged() {
    let dir = tempfile::tempdir().unwrap();
    let group = open_single_node(dir.path()).await;
    group.propose(bootstrap_command()).await.unwrap();
    let raise_format_level = Command::RaiseFormatLevel(FormatLevel::FOUR.to_stored().unwrap());
    group.propose(raise_format_level).await.unwrap();
    group.propose(put_bucket("first")).await.unwrap();

    for round in 0..20 {
        let (end_index_before, state_before) = group.position_and_state();
        let name = format!("b{round}");
        let racing_commands = [1, 2].map(|replica_count| {
            let definition = Definition {
                n: replica_count,
                r: 1,
                w: 1,
                ..Definition::default()
            };
            let name = name.clone();
            Command::PutBucket { name, definition }.if_unchanged_since(&state_before)
        });

        let [first_proposal, second_proposal] =
            racing_commands.map(|command| group.propose(command));
        let (first_result, second_result) = tokio::join!(first_proposal, second_proposal);

        assert_ne!(first_result.is_ok(), second_result.is_ok());
        assert_eq!(group.position_and_state().0, end_index_before + 1);
    }
}

#[tokio::test]
async fn an_abandoned_proposal_still_takes_effect() {
    let dir = tempfile::tempdir().unwrap();
    let group = open_single_node(dir.path()).await;
    group.propose(bootstrap_command()).await.unwrap();
    poll_once_and_drop(group.propose(put_bucket("a"))).await;
    assert_eq!(group.propose(put_bucket("b")).await, Ok(Applied::Created));
    poll_once_and_drop(group.propose(remove_bucket("b"))).await;
    // Concurrent commands may commit in either order, so wait until the removal is applied.
    let mut view_receiver = group.watch();
    view_receiver
        .wait_for(|view| view.state.buckets.keys().eq(["a"]))
        .await
        .unwrap();
    assert!(
        group.propose(remove_bucket("b")).await.is_err(),
        "it is removed already"
    );
    let state_before = group.state();
    assert_eq!(state_before.buckets.keys().collect::<Vec<_>>(), ["a"]);
    group.close();
    drop(group);
    assert_eq!(open_single_node(dir.path()).await.state(), state_before);
}

#[tokio::test]
async fn the_state_survives_restarts_and_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let group = open_single_node(dir.path()).await;
    group.propose(bootstrap_command()).await.unwrap();
    // Log enough bytes to trigger several snapshots.
    for round in 0..200_u32 {
        let columns: Vec<_> = (0..200)
            .map(|i| format!("column {round} {i:040}"))
            .collect();
        let bucket = "a".to_owned();
        if round == 0 {
            assert_eq!(
                group.propose(put_bucket(bucket.clone())).await,
                Ok(Applied::Created)
            );
        }
        assert_eq!(
            group.propose(Command::SetColumns { bucket, columns }).await,
            Ok(Applied::Changed)
        );
    }
    let state_before = group.state();
    group.close();
    drop(group);
    assert!(dir.path().join("snapshot").exists());
    let file_count = std::fs::read_dir(dir.path()).unwrap().count();
    assert!(file_count < 6, "the past is purged: {file_count} files");
    let group = open_single_node(dir.path()).await;
    assert_eq!(group.state(), state_before);
    assert!(group.propose(remove_bucket("b")).await.is_err());
    group.close();
}

/// Logs enough commands to trigger about three snapshots.
async fn fill_log(group: &Group) {
    group.propose(bootstrap_command()).await.unwrap();
    group.propose(put_bucket("a")).await.unwrap();
    for round in 0..30 {
        assert_eq!(
            group.propose(set_many_columns(round)).await,
            Ok(Applied::Changed)
        );
    }
}

#[test]
fn a_slow_snapshot_write_delays_the_close_but_not_the_commands() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    // Simulate a stalled disk with a FIFO: opening it for writing blocks until this test reads it.
    let fifo_path = path.join("snapshot.new");
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &fifo_path,
        rustix::fs::FileType::Fifo,
        0o600.into(),
        0,
    )
    .unwrap();
    let (progress_sender, progress_receiver) = mpsc::sync_channel(1);
    let node_thread = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let group = runtime.block_on(open_single_node(&path));
        runtime.block_on(fill_log(&group));
        progress_sender.send(()).unwrap();
        let state_before = group.state();
        group.close();
        progress_sender.send(()).unwrap();
        state_before
    });
    progress_receiver
        .recv_timeout(Duration::from_secs(60))
        .expect("a command waits for the snapshot of one before it");
    assert!(
        progress_receiver
            .recv_timeout(Duration::from_millis(50))
            .is_err(),
        "closed over a snapshot that was being written"
    );
    let piped_bytes = fs::read(&fifo_path).unwrap();
    let state_before = node_thread.join().unwrap();
    // The FIFO received exactly one snapshot. It holds the state at the time it was triggered, not
    // the final state.
    let snapshot_bytes = piped_bytes;
    let decoded_snapshot = snapshot::decode(&snapshot_bytes).unwrap();
    let snapshot_round: u32 = decoded_snapshot.state.buckets["a"].csv_columns[0]
        .split(' ')
        .nth(1)
        .unwrap()
        .parse()
        .unwrap();
    // Four log entries precede round 0 of `fill_log`: the membership, the leader's blank entry, and
    // two commands.
    assert_eq!(
        decoded_snapshot.last_entry.unwrap().index,
        u64::from(snapshot_round) + 4
    );
    assert!(snapshot_round < 29);
    // A FIFO cannot be synced, so the snapshot failed. The log still has every entry.
    assert!(!dir.path().join("snapshot").exists());
    fs::remove_file(&fifo_path).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let group = runtime.block_on(open_single_node(dir.path()));
    assert_eq!(group.state(), state_before);
    group.close();
    drop(group);
    // Store the bytes from the FIFO as the snapshot file. The replay must then apply each entry
    // after the snapshot exactly once.
    fs::write(dir.path().join("snapshot"), snapshot_bytes).unwrap();
    let group = runtime.block_on(open_single_node(dir.path()));
    assert_eq!(group.state(), state_before);
    group.close();
}

#[tokio::test]
async fn applying_a_command_clones_only_the_changed_parts_of_the_state() {
    let dir = tempfile::tempdir().unwrap();
    let group = open_single_node(dir.path()).await;
    fill_log(&group).await;
    group.propose(put_admin()).await.unwrap();
    group.propose(add_token()).await.unwrap();
    let state_before = group.state();
    group.propose(add_session()).await.unwrap();
    let state_after = group.state();
    assert!(
        (state_before.sessions.len(), state_after.sessions.len()) == (0, 1),
        "a reader keeps what it read"
    );
    assert!(std::ptr::eq(
        &state_before.buckets["a"],
        &state_after.buckets["a"]
    ));
    assert!(std::ptr::eq(
        &state_before.tokens[&1],
        &state_after.tokens[&1]
    ));
    assert!(std::ptr::eq(
        &state_before.tokens_by_hash[&[2; 32]],
        &state_after.tokens_by_hash[&[2; 32]]
    ));
    assert!(std::ptr::eq(
        &state_before.users["ann"],
        &state_after.users["ann"]
    ));
    group.close();
}

#[tokio::test]
async fn the_repair_of_a_damaged_snapshot_reports_the_loss_and_reuses_no_id() {
    let data_dir = tempfile::tempdir().unwrap();
    let dir = data_dir.path().join("control");
    fs::create_dir(&dir).unwrap();
    let group = open_single_node(&dir).await;
    group.propose(bootstrap_command()).await.unwrap();
    group.propose(put_bucket("a")).await.unwrap();
    group.propose(put_bucket("b")).await.unwrap();
    let state_before = group.state();
    group.close();
    drop(group);
    // A disaster recovery moves the whole state into a snapshot, and leaves an empty log.
    let old_files_dir = data_dir.path().join("aside-1");
    recover::recover(&dir, &old_files_dir, NodeId(1), recovery_params(1, &[])).unwrap();
    let snapshot_path = dir.join(snapshot::FILE_NAME);
    let mut bytes = fs::read(&snapshot_path).unwrap();
    bytes[9] ^= 1;
    fs::write(&snapshot_path, bytes).unwrap();
    let losses = repair_with_data_loss(&dir, &data_dir.path().join("aside-2"));
    assert!(
        losses
            .iter()
            .any(|loss| loss.contains("the cluster begins again")),
        "{losses:?}"
    );
    let group = open_single_node(&dir).await;
    let state = group.state();
    let cluster_id_of = |state: &State| {
        state
            .cluster_identity
            .as_ref()
            .map(|identity| identity.cluster)
    };
    assert_eq!(cluster_id_of(&state), cluster_id_of(&state_before));
    assert!(
        state.layout.version > state_before.layout.version,
        "what the node adopted is behind this"
    );
    assert!(state.next_bucket_id > state_before.next_bucket_id);
    assert!(state.next_token_id > state_before.next_token_id);
    group.propose(put_bucket("c")).await.unwrap();
    let new_bucket_id = group.state().buckets["c"].id;
    assert!(
        state_before
            .buckets
            .values()
            .all(|bucket| bucket.id < new_bucket_id),
        "{new_bucket_id:?}"
    );
}
