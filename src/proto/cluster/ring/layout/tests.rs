//! Tests the read and write quorums of a partition, and the encoding of the layout.

use crate::cluster::ring::fixtures::{node_ids, preference_list, replication, single_node_layout};
use crate::cluster::ring::layout::{Assignment, Layout, NextList};
use crate::cluster::ring::numbers::{BucketReplication, PreviousParams, ReplicationParams};
use ringfort_base::id::{NodeId, PartitionId};

fn write_quorums(
    assignment: &Assignment,
    bucket_replication: BucketReplication,
) -> Vec<(Vec<NodeId>, usize)> {
    assignment
        .write_quorums(bucket_replication)
        .map(|quorum| (quorum.owners.into_owned(), quorum.required_count))
        .collect()
}

fn read_quorum(
    assignment: &Assignment,
    bucket_replication: BucketReplication,
) -> (Vec<NodeId>, usize) {
    let quorum = assignment.read_quorum(bucket_replication);
    (quorum.owners.into_owned(), quorum.required_count)
}

#[test]
fn a_single_node_forms_every_quorum_alone() {
    let layout = single_node_layout();
    assert_eq!(layout.assignments().count(), 256);
    for (_, assignment) in layout.assignments() {
        assert_eq!(
            write_quorums(assignment, replication(3, 2, 2)),
            [(node_ids(&[1]), 1)]
        );
        assert_eq!(
            read_quorum(assignment, replication(3, 2, 2)),
            (node_ids(&[1]), 1)
        );
    }
    assert!(layout.has_no_transitions());
    assert!(layout.is_replication_settled(replication(3, 2, 2)));
}

#[test]
fn a_bucket_uses_the_first_n_owners_and_reads_only_from_synced_owners() {
    let assignment = Assignment {
        epoch: 4,
        current: preference_list(4, &[5, 3, 1, 2], &[1, 2, 5]),
        next: None,
    };
    assert_eq!(
        write_quorums(&assignment, replication(3, 1, 3)),
        [(node_ids(&[5, 3, 1]), 3)]
    );
    assert_eq!(
        read_quorum(&assignment, replication(3, 1, 3)),
        (node_ids(&[5, 1]), 1)
    );
    assert_eq!(
        read_quorum(&assignment, replication(1, 1, 1)),
        (node_ids(&[5]), 1)
    );
    // If the list is shorter than the replica count N, all its nodes are owners, and a quorum is a
    // majority of them.
    assert_eq!(
        write_quorums(&assignment, replication(5, 1, 5)),
        [(node_ids(&[5, 3, 1, 2]), 3)]
    );
    assert_eq!(
        read_quorum(&assignment, replication(5, 1, 5)),
        (node_ids(&[5, 1, 2]), 3)
    );
    assert!(assignment.is_owner(NodeId(1), replication(3, 1, 3)));
    assert!(!assignment.is_owner(NodeId(2), replication(3, 1, 3)));
}

#[test]
fn in_a_transition_writes_use_both_lists_and_reads_use_only_one() {
    let next = NextList {
        list: preference_list(6, &[4, 2, 3], &[2, 4]),
        reads_since_version: None,
    };
    let mut assignment = Assignment {
        epoch: 6,
        current: preference_list(4, &[1, 2, 3], &[1, 2, 3]),
        next: Some(next),
    };
    let bucket_replication = BucketReplication {
        latest: ReplicationParams { n: 2, r: 1, w: 2 },
        previous: Some(PreviousParams {
            params: ReplicationParams { n: 3, r: 2, w: 2 },
            before_version: 6,
        }),
    };
    let both_write_quorums = [(node_ids(&[1, 2, 3]), 2), (node_ids(&[4, 2]), 2)];
    assert_eq!(
        (
            write_quorums(&assignment, bucket_replication),
            read_quorum(&assignment, bucket_replication)
        ),
        (both_write_quorums.to_vec(), (node_ids(&[1, 2, 3]), 2))
    );
    assert_eq!(
        assignment
            .write_owners(bucket_replication)
            .collect::<Vec<_>>(),
        node_ids(&[1, 2, 3, 4])
    );
    assignment.next.as_mut().unwrap().reads_since_version = Some(7);
    assert_eq!(
        (
            write_quorums(&assignment, bucket_replication),
            read_quorum(&assignment, bucket_replication)
        ),
        (both_write_quorums.to_vec(), (node_ids(&[4, 2]), 1))
    );
    let owners: Vec<u64> = (1..=5)
        .filter(|&id| assignment.is_owner(NodeId(id), bucket_replication))
        .collect();
    assert_eq!(owners, [1, 2, 3, 4]);
}

#[test]
fn an_encoded_layout_is_small_and_decoding_rejects_a_wrong_partition_count() {
    let mut layout = single_node_layout();
    for partition in PartitionId::all() {
        layout.assignments.get_mut(partition).current = preference_list(
            300,
            &[1, 2, 3, 4, 5, 6, 7, 8, 9],
            &[1, 2, 3, 4, 5, 6, 7, 8, 9],
        );
    }
    let bytes = postcard::to_vec(&layout).unwrap();
    assert!(bytes.len() < 8 * 1024, "{}", bytes.len());
    assert_eq!(postcard::from_bytes::<Layout>(&bytes).unwrap(), layout);
    let five_assignments: Vec<Assignment> = layout
        .assignments()
        .take(5)
        .map(|(_, assignment)| assignment.clone())
        .collect();
    let bytes = postcard::to_vec(&five_assignments).unwrap();
    assert!(
        postcard::from_bytes::<crate::cluster::ring::per_partition::PerPartition<Assignment>>(
            &bytes
        )
        .is_err()
    );
}
