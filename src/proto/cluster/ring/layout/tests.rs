//! Tests the read and write quorums of a partition, and the encoding of the layout.

use crate::cluster::ring::fixtures::{list, nodes, numbers, single_node_layout};
use crate::cluster::ring::layout::{Assignment, Layout, Next};
use crate::cluster::ring::numbers::{BucketNumbers, Numbers, Old};
use ringfort_base::id::{NodeId, PartitionId};

fn writes(assignment: &Assignment, numbers: BucketNumbers) -> Vec<(Vec<NodeId>, usize)> {
    assignment
        .write_quorums(numbers)
        .map(|quorum| (quorum.owners.into_owned(), quorum.required))
        .collect()
}

fn reads(assignment: &Assignment, numbers: BucketNumbers) -> (Vec<NodeId>, usize) {
    let quorum = assignment.read_quorum(numbers);
    (quorum.owners.into_owned(), quorum.required)
}

#[test]
fn a_single_node_forms_every_quorum_alone() {
    let layout = single_node_layout();
    assert_eq!(layout.assignments().count(), 256);
    for (_, assignment) in layout.assignments() {
        assert_eq!(writes(assignment, numbers(3, 2, 2)), [(nodes(&[1]), 1)]);
        assert_eq!(reads(assignment, numbers(3, 2, 2)), (nodes(&[1]), 1));
    }
    assert!(layout.is_at_rest());
    assert!(layout.is_settled(numbers(3, 2, 2)));
}

#[test]
fn a_bucket_uses_the_first_n_owners_and_reads_only_from_synced_owners() {
    let assignment = Assignment {
        epoch: 4,
        current: list(4, &[5, 3, 1, 2], &[1, 2, 5]),
        next: None,
    };
    assert_eq!(
        writes(&assignment, numbers(3, 1, 3)),
        [(nodes(&[5, 3, 1]), 3)]
    );
    assert_eq!(reads(&assignment, numbers(3, 1, 3)), (nodes(&[5, 1]), 1));
    assert_eq!(reads(&assignment, numbers(1, 1, 1)), (nodes(&[5]), 1));
    // If the list is shorter than n, all its nodes are owners and the quorum is their majority.
    assert_eq!(
        writes(&assignment, numbers(5, 1, 5)),
        [(nodes(&[5, 3, 1, 2]), 3)]
    );
    assert_eq!(reads(&assignment, numbers(5, 1, 5)), (nodes(&[5, 1, 2]), 3));
    assert!(assignment.is_owner(NodeId(1), numbers(3, 1, 3)));
    assert!(!assignment.is_owner(NodeId(2), numbers(3, 1, 3)));
}

#[test]
fn in_a_transition_writes_need_both_lists_and_reads_one() {
    let next = Next {
        list: list(6, &[4, 2, 3], &[2, 4]),
        reads_since: None,
    };
    let mut assignment = Assignment {
        epoch: 6,
        current: list(4, &[1, 2, 3], &[1, 2, 3]),
        next: Some(next),
    };
    let bucket = BucketNumbers {
        latest: Numbers { n: 2, r: 1, w: 2 },
        old: Some(Old {
            numbers: Numbers { n: 3, r: 2, w: 2 },
            before_version: 6,
        }),
    };
    let both_write_quorums = [(nodes(&[1, 2, 3]), 2), (nodes(&[4, 2]), 2)];
    assert_eq!(
        (writes(&assignment, bucket), reads(&assignment, bucket)),
        (both_write_quorums.to_vec(), (nodes(&[1, 2, 3]), 2))
    );
    assert_eq!(
        assignment.write_owners(bucket).collect::<Vec<_>>(),
        nodes(&[1, 2, 3, 4])
    );
    assignment.next.as_mut().unwrap().reads_since = Some(7);
    assert_eq!(
        (writes(&assignment, bucket), reads(&assignment, bucket)),
        (both_write_quorums.to_vec(), (nodes(&[4, 2]), 1))
    );
    let owners: Vec<u64> = (1..=5)
        .filter(|&id| assignment.is_owner(NodeId(id), bucket))
        .collect();
    assert_eq!(owners, [1, 2, 3, 4]);
}

#[test]
fn the_stored_form_is_small_and_has_an_entry_for_every_partition() {
    let mut layout = single_node_layout();
    for partition in PartitionId::all() {
        layout.assignments.at_mut(partition).current = list(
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
