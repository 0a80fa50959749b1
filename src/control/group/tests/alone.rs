//! A node alone: what its group of one keeps through restarts, snapshots and slow disks.

use std::sync::mpsc;
use std::task::Poll;
use std::time::Duration;
use std::{fs, thread};

use crate::consensus::{Consensus, Proposal};
use crate::group::Group;
use crate::group::tests::{
    accept_loss, add_session, add_token, begin, many_columns, open, put, put_admin, recovery,
    remove,
};
use crate::{recover, snapshot};
use ringfort_base::id::NodeId;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::level::Level;

/// As where a client goes away while its command is on its way to the disk.
async fn give_up_at_the_first_wait(proposal: Proposal<'_>) {
    let mut proposal = proposal;
    std::future::poll_fn(|context| {
        let _not_waited_for = proposal.as_mut().poll(context);
        Poll::Ready(())
    })
    .await;
}

#[tokio::test]
async fn a_command_that_loses_a_race_for_its_condition_is_not_logged() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path()).await;
    group.propose(begin()).await.unwrap();
    let raise = Command::RaiseLevel(Level::FOUR.format().unwrap());
    group.propose(raise).await.unwrap();
    group.propose(put("first")).await.unwrap();

    for round in 0..20 {
        let (next, base) = group.view();
        let name = format!("b{round}");
        let rivals = [1, 2].map(|n| {
            let definition = Definition {
                n,
                r: 1,
                w: 1,
                ..Definition::default()
            };
            let name = name.clone();
            Command::PutBucket { name, definition }.if_unchanged_since(&base)
        });

        let [one, other] = rivals.map(|command| group.propose(command));
        let (one, other) = tokio::join!(one, other);

        assert_ne!(one.is_ok(), other.is_ok());
        assert_eq!(group.view().0, next + 1);
    }
}

#[tokio::test]
async fn a_command_whose_client_went_away_counts_for_every_later_one() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path()).await;
    group.propose(begin()).await.unwrap();
    give_up_at_the_first_wait(group.propose(put("a"))).await;
    assert_eq!(group.propose(put("b")).await, Ok(Applied::Made));
    give_up_at_the_first_wait(group.propose(remove("b"))).await;
    // Of two that are under way at once either may come first.
    let mut shown = group.watch();
    shown
        .wait_for(|view| view.state.buckets.keys().eq(["a"]))
        .await
        .unwrap();
    assert!(
        group.propose(remove("b")).await.is_err(),
        "it is removed already"
    );
    let before = group.state();
    assert_eq!(before.buckets.keys().collect::<Vec<_>>(), ["a"]);
    group.close();
    drop(group);
    assert_eq!(open(dir.path()).await.state(), before);
}

#[tokio::test]
async fn the_state_survives_restarts_and_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path()).await;
    group.propose(begin()).await.unwrap();
    // Large enough for several snapshots.
    for round in 0..200_u32 {
        let columns: Vec<_> = (0..200)
            .map(|i| format!("column {round} {i:040}"))
            .collect();
        let bucket = "a".to_owned();
        if round == 0 {
            assert_eq!(group.propose(put(bucket.clone())).await, Ok(Applied::Made));
        }
        assert_eq!(
            group.propose(Command::SetColumns { bucket, columns }).await,
            Ok(Applied::Changed)
        );
    }
    let before = group.state();
    group.close();
    drop(group);
    assert!(dir.path().join("snapshot").exists());
    let segments = std::fs::read_dir(dir.path()).unwrap().count();
    assert!(segments < 6, "the past is purged: {segments} files");
    let group = open(dir.path()).await;
    assert_eq!(group.state(), before);
    assert!(group.propose(remove("b")).await.is_err());
    group.close();
}

/// Proposes commands until the first snapshot is on its way, and some for two more.
async fn fill(group: &Group) {
    group.propose(begin()).await.unwrap();
    group.propose(put("a")).await.unwrap();
    for round in 0..30 {
        assert_eq!(
            group.propose(many_columns(round)).await,
            Ok(Applied::Changed)
        );
    }
}

#[test]
fn commands_go_on_while_a_snapshot_is_on_its_way_to_a_slow_disk_and_a_close_waits_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    // A disk that takes nothing for now: who opens a pipe waits until somebody reads.
    let slow = path.join("snapshot.new");
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &slow,
        rustix::fs::FileType::Fifo,
        0o600.into(),
        0,
    )
    .unwrap();
    let (sender, receiver) = mpsc::sync_channel(1);
    let commands = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let group = runtime.block_on(open(&path));
        runtime.block_on(fill(&group));
        sender.send(()).unwrap();
        let before = group.state();
        group.close();
        sender.send(()).unwrap();
        before
    });
    receiver
        .recv_timeout(Duration::from_secs(60))
        .expect("a command waits for the snapshot of one before it");
    assert!(
        receiver.recv_timeout(Duration::from_millis(50)).is_err(),
        "closed over a snapshot that was being written"
    );
    let written = fs::read(&slow).unwrap();
    let before = commands.join().unwrap();
    // It is the state of its moment, and there was no second one beside it.
    let bytes = written;
    let written = snapshot::decode(&bytes).unwrap();
    let known: u32 = written.state.buckets["a"].columns[0]
        .split(' ')
        .nth(1)
        .unwrap()
        .parse()
        .unwrap();
    // Behind who is in the group, its leader's first entry, and two commands without columns.
    assert_eq!(written.last.unwrap().index, u64::from(known) + 4);
    assert!(known < 29);
    // A pipe cannot be synced: it counted for nothing, and nothing is lost.
    assert!(!dir.path().join("snapshot").exists());
    fs::remove_file(&slow).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let group = runtime.block_on(open(dir.path()));
    assert_eq!(group.state(), before);
    group.close();
    drop(group);
    // Nor does it leave out or repeat what the entries behind it say.
    fs::write(dir.path().join("snapshot"), bytes).unwrap();
    let group = runtime.block_on(open(dir.path()));
    assert_eq!(group.state(), before);
    group.close();
}

#[tokio::test]
async fn a_command_copies_only_what_it_changes() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path()).await;
    fill(&group).await;
    group.propose(put_admin()).await.unwrap();
    group.propose(add_token()).await.unwrap();
    let before = group.state();
    group.propose(add_session()).await.unwrap();
    let after = group.state();
    assert!(
        (before.sessions.len(), after.sessions.len()) == (0, 1),
        "a reader keeps what it read"
    );
    assert!(std::ptr::eq(&before.buckets["a"], &after.buckets["a"]));
    assert!(std::ptr::eq(&before.tokens[&1], &after.tokens[&1]));
    assert!(std::ptr::eq(
        &before.tokens_by_hash[&[2; 32]],
        &after.tokens_by_hash[&[2; 32]]
    ));
    assert!(std::ptr::eq(&before.users["ann"], &after.users["ann"]));
    group.close();
}

#[tokio::test]
async fn a_damaged_snapshot_is_named_and_no_number_that_was_in_it_is_given_again() {
    let base = tempfile::tempdir().unwrap();
    let dir = base.path().join("control");
    fs::create_dir(&dir).unwrap();
    let group = open(&dir).await;
    group.propose(begin()).await.unwrap();
    group.propose(put("a")).await.unwrap();
    group.propose(put("b")).await.unwrap();
    let before = group.state();
    group.close();
    drop(group);
    // All of it is in a snapshot, and of the log nothing is left.
    let aside = base.path().join("aside-1");
    recover::recover(&dir, &aside, NodeId(1), recovery(1, &[])).unwrap();
    let path = dir.join(snapshot::NAME);
    let mut bytes = fs::read(&path).unwrap();
    bytes[9] ^= 1;
    fs::write(&path, bytes).unwrap();
    let lost = accept_loss(&dir, &base.path().join("aside-2"));
    assert!(
        lost.iter()
            .any(|lost| lost.contains("the cluster begins again")),
        "{lost:?}"
    );
    let group = open(&dir).await;
    let state = group.state();
    let cluster_of = |state: &State| state.cluster_identity.as_ref().map(|it| it.cluster);
    assert_eq!(cluster_of(&state), cluster_of(&before));
    assert!(
        state.layout.version > before.layout.version,
        "what the node adopted is behind this"
    );
    assert!(state.next_bucket > before.next_bucket);
    assert!(state.next_token > before.next_token);
    group.propose(put("c")).await.unwrap();
    let next = group.state().buckets["c"].id;
    assert!(
        before.buckets.values().all(|bucket| bucket.id < next),
        "{next:?}"
    );
}
