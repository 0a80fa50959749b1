//! Tests a Raft group in which one node has a slow link: a round trip of 300 ms, and 1 Mbit/s.

use crate::consensus::Consensus;
use crate::group::tests::{Cluster, eventually, put_bucket};
use ringfort_base::limits::CONTROL_COMMAND_BYTES_MAX;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;

/// A command just below the size limit. Different letters give different commands.
fn largest_command(letter: char) -> Command {
    let columns = (0..CONTROL_COMMAND_BYTES_MAX / 1024 - 1)
        .map(|i| format!("{letter}{i:01021}"))
        .collect();
    Command::SetColumns {
        bucket: "a".into(),
        columns,
    }
}

async fn cluster_with_bucket(node_count: u64) -> Cluster {
    let cluster = Cluster::with_nodes(node_count).await;
    cluster.raise_format_level().await;
    cluster.commit(1, put_bucket("a")).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_behind_a_slow_link_joins_and_catches_up() {
    let mut cluster = cluster_with_bucket(1).await;
    cluster.commit(1, largest_command('a')).await;

    cluster.slow_down_link(2);
    let slow_node = cluster.join(2).await;
    cluster.reconcile_members(&[1, 2]).await;
    assert_eq!(
        slow_node.propose(put_bucket("b")).await,
        Ok(Applied::Created)
    );
    cluster.converged_state().await;
    eventually("contact", || slow_node.contact_age()).await;
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_behind_a_slow_link_commits_the_largest_command() {
    let cluster = cluster_with_bucket(3).await;
    let follower_id = cluster.wait_for_leader().await % 3 + 1;
    cluster.converged_state().await;

    cluster.slow_down_link(follower_id);
    assert_eq!(
        cluster
            .node(follower_id)
            .propose(largest_command('a'))
            .await,
        Ok(Applied::Changed)
    );

    // The other two nodes commit this command long before it reaches the slow follower. `catch_up`
    // must wait for it.
    cluster
        .commit(follower_id % 3 + 1, largest_command('b'))
        .await;
    cluster.node(follower_id).catch_up().await.unwrap();
    cluster.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_behind_a_slow_link_commits_the_largest_command_and_stays_leader() {
    let cluster = cluster_with_bucket(3).await;
    let leader = cluster.node(cluster.wait_for_leader().await);
    let term = leader.status().term;

    cluster.slow_down_link(leader.0.local_id.0);
    assert_eq!(leader.propose(put_bucket("b")).await, Ok(Applied::Created));
    assert_eq!(
        leader.propose(largest_command('a')).await,
        Ok(Applied::Changed)
    );
    cluster
        .node(leader.0.local_id.0 % 3 + 1)
        .catch_up()
        .await
        .unwrap();
    cluster.converged_state().await;
    assert_eq!(leader.status().term, term);
    cluster.close();
}
