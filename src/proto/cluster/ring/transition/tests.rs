//! How owners change, step by step.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ring::fixtures::{candidate, first, nodes, numbers};
use crate::cluster::ring::layout::Layout;
use crate::cluster::ring::numbers::{BucketNumbers, Numbers};
use crate::cluster::ring::plan::Plan;
use crate::cluster::ring::transition::Refused;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::PARTITIONS;

/// The partition that is looked at: all are treated alike.
const P: PartitionId = PartitionId(7);

/// A plan that gives these owners to every partition.
fn plan(layout: &Layout, owners: &[u64]) -> Plan {
    let candidates: BTreeMap<_, _> = owners
        .iter()
        .map(|&id| (NodeId(id), candidate(id)))
        .collect();
    Plan {
        base: layout.planned,
        nodes: candidates,
        lists: vec![nodes(owners); PARTITIONS],
    }
}

/// Nodes say that they know the present version.
fn adopt(layout: &mut Layout, ids: &[u64], numbers: &[BucketNumbers]) {
    let version = layout.version;
    for id in ids {
        layout.report(NodeId(*id), version, &[], numbers);
    }
}

/// One node after the other reports that it is synced in the target of every partition.
fn sync(layout: &mut Layout, ids: &[u64], numbers: &[BucketNumbers]) {
    for id in ids {
        let synced: Vec<_> = layout
            .assignments()
            .map(|(partition, assignment)| (partition, assignment.target().since))
            .collect();
        let version = layout.version;
        layout.report(NodeId(*id), version, &synced, numbers);
    }
}

fn phase(layout: &Layout) -> &'static str {
    match &layout.assignment(P).next {
        None => "Rest",
        Some(next) if next.reads.is_some() => "ReadNext",
        Some(_) => "Both",
    }
}

fn counted(layout: &Layout, numbers: BucketNumbers) -> Vec<NodeId> {
    layout.assignment(P).reads(numbers).owners.into_owned()
}

/// A layout at rest with these owners, all synced.
fn rest(owners: &[u64], numbers: &[BucketNumbers]) -> Layout {
    let mut layout = first();
    layout.commit(plan(&layout, owners), numbers).unwrap();
    adopt(&mut layout, &[1], numbers);
    sync(&mut layout, owners, numbers);
    adopt(&mut layout, &[1], numbers);
    sync(&mut layout, owners, numbers);
    assert!(layout.is_at_rest());
    layout
}

#[test]
fn one_grows_to_three_in_phases() {
    let three = [numbers(3, 2, 2)];
    let mut layout = first();
    layout.commit(plan(&layout, &[1, 2, 3]), &three).unwrap();
    assert_eq!(
        (phase(&layout), layout.version, layout.assignment(P).epoch),
        ("Both", 2, 2)
    );
    assert_eq!(counted(&layout, three[0]), nodes(&[1]));
    adopt(&mut layout, &[1, 2, 3], &three);
    sync(&mut layout, &[2], &three);
    assert_eq!(phase(&layout), "Both", "R is 2");
    sync(&mut layout, &[1], &three);
    assert_eq!(
        (phase(&layout), layout.version, layout.assignment(P).epoch),
        ("ReadNext", 3, 3)
    );
    assert_eq!(counted(&layout, three[0]), nodes(&[1, 2]));
    adopt(&mut layout, &[2, 3], &three);
    assert_eq!(
        phase(&layout),
        "ReadNext",
        "the old owner might still answer by the old list"
    );
    adopt(&mut layout, &[1], &three);
    assert_eq!(
        (phase(&layout), layout.version, layout.assignment(P).epoch),
        ("Rest", 4, 4)
    );
    assert_eq!(layout.assignment(P).now.owners, nodes(&[1, 2, 3]));
    // The third may join the reads later.
    sync(&mut layout, &[3], &three);
    assert_eq!(counted(&layout, three[0]), nodes(&[1, 2, 3]));
    assert_eq!((layout.version, layout.is_at_rest()), (4, true));
}

#[test]
fn nothing_is_synced_before_it_adopted_and_nobody_speaks_of_what_is_not_yet() {
    let three = [numbers(3, 2, 2)];
    let mut layout = first();
    layout.commit(plan(&layout, &[1, 2, 3]), &three).unwrap();
    let since = layout.assignment(P).target().since;
    let before = layout.clone();
    assert!(!layout.report(NodeId(2), layout.version + 1, &[(P, since)], &three));
    assert!(
        !layout.report(NodeId(9), layout.version, &[(P, since)], &three),
        "it is no node of the layout"
    );
    assert!(layout == before);
    layout.report(NodeId(2), since - 1, &[(P, since)], &three);
    layout.report(NodeId(2), since, &[(P, since + 1)], &three);
    assert!(layout.assignment(P).target().synced.is_empty());
    layout.report(NodeId(2), since, &[(P, since)], &three);
    assert_eq!(layout.assignment(P).target().synced, nodes(&[2]));
}

#[test]
fn a_target_is_replaced_until_it_is_read_and_back_is_a_way_too() {
    let three = [numbers(3, 2, 2)];
    let mut layout = rest(&[1, 2, 3], &three);
    let stale = plan(&layout, &[1, 2, 9]);
    layout.commit(plan(&layout, &[1, 2, 4]), &three).unwrap();
    assert_eq!(layout.commit(stale, &three), Err(Refused::Stale));
    adopt(&mut layout, &[1, 2, 3, 4], &three);
    sync(&mut layout, &[4], &three);
    layout.commit(plan(&layout, &[1, 2, 5]), &three).unwrap();
    let assignment = layout.assignment(P);
    assert!(
        assignment.target().synced.is_empty(),
        "what 4 merged missed what was acked by 5's list"
    );
    assert_eq!(
        (assignment.epoch, assignment.target().owners.clone()),
        (layout.version, nodes(&[1, 2, 5]))
    );
    assert!(layout.leaving.contains_key(&NodeId(3)));
    assert!(!layout.leaving.contains_key(&NodeId(4)));
    layout.commit(plan(&layout, &[3, 2, 1]), &three).unwrap();
    let assignment = layout.assignment(P);
    assert_eq!((phase(&layout), assignment.epoch), ("Rest", layout.version));
    assert_eq!(
        (assignment.now.owners.clone(), assignment.now.synced.clone()),
        (nodes(&[3, 2, 1]), nodes(&[1, 2, 3]))
    );

    layout.commit(plan(&layout, &[1, 2, 4]), &three).unwrap();
    adopt(&mut layout, &[1, 2, 3, 4], &three);
    sync(&mut layout, &[4], &three);
    sync(&mut layout, &[1], &three);
    assert_eq!(phase(&layout), "ReadNext");
    let before = layout.clone();
    assert_eq!(
        layout.commit(plan(&layout, &[1, 2, 5]), &three),
        Err(Refused::Busy(PartitionId(0)))
    );
    assert!(layout == before);
}

#[test]
fn an_order_or_a_tail_that_no_bucket_counts_is_no_transition() {
    let three = [numbers(3, 2, 2)];
    let mut layout = rest(&[1, 2, 3], &three);
    let epoch = layout.assignment(P).epoch;
    layout.commit(plan(&layout, &[3, 1, 2, 4]), &three).unwrap();
    assert_eq!(
        (phase(&layout), layout.assignment(P).epoch),
        ("Rest", epoch)
    );
    assert_eq!(layout.assignment(P).now.synced, nodes(&[1, 2, 3, 4]));
    // A bucket that counts the fourth makes it one.
    let five = [numbers(3, 2, 2), numbers(5, 3, 3)];
    layout.commit(plan(&layout, &[3, 1, 2, 5]), &five).unwrap();
    assert_eq!(phase(&layout), "Both");
}

#[test]
fn every_bucket_counts_with_its_own_numbers() {
    let buckets = [numbers(3, 2, 2), numbers(5, 3, 3)];
    let mut layout = rest(&[1, 2, 3, 4, 5], &buckets);
    layout
        .commit(plan(&layout, &[1, 2, 6, 4, 5]), &buckets)
        .unwrap();
    adopt(&mut layout, &[1, 2, 3, 4, 5, 6], &buckets);
    sync(&mut layout, &[4, 5, 1], &buckets);
    assert_eq!(
        phase(&layout),
        "Both",
        "3 of 5, but of the first three only one"
    );
    sync(&mut layout, &[6], &buckets);
    assert_eq!(phase(&layout), "ReadNext");
    // Who can still answer an old read: of 1, 2, 3 less than two, of 1 to 5 less than three.
    adopt(&mut layout, &[1, 2], &buckets);
    assert_eq!(phase(&layout), "ReadNext");
    adopt(&mut layout, &[4], &buckets);
    assert_eq!(phase(&layout), "Rest");
}

#[test]
fn a_source_is_synced_and_enough_of_them_meet_every_write() {
    let buckets = [numbers(3, 2, 2), numbers(5, 2, 4)];
    let mut layout = rest(&[1, 2, 3, 4, 5], &buckets);
    layout
        .commit(plan(&layout, &[6, 2, 3, 4, 5]), &buckets)
        .unwrap();
    let sources = layout.assignment(P).sources(NodeId(6), &buckets);
    assert_eq!(sources.len(), 1);
    assert_eq!(
        (sources[0].since, sources[0].epoch),
        (layout.version, layout.version)
    );
    let enough =
        |ids: &[u64]| sources[0].enough(&ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>());
    assert!(enough(&[1, 2]));
    assert!(enough(&[3, 1]));
    // Of 1, 2, 3 two are needed, of 1 to 5 as many.
    assert!(!enough(&[1, 5]));
    assert!(!enough(&[4, 5]));
    assert!(!enough(&[2]));
    assert!(!enough(&[]));
    // The fourth is concerned by the larger bucket only.
    let sources = layout.assignment(P).sources(NodeId(4), &buckets);
    assert!(sources[0].enough(&nodes(&[4, 5]).into_iter().collect()));
    assert_eq!(layout.assignment(P).sources(NodeId(1), &buckets), []);
    assert_eq!(sources[0].from(), nodes(&[1, 2, 3, 4, 5]));
}

#[test]
fn an_owner_that_comes_late_merges_one_that_is_synced() {
    let three = [numbers(3, 2, 2)];
    let mut layout = first();
    layout.commit(plan(&layout, &[1, 2, 3]), &three).unwrap();
    let early = layout.assignment(P).sources(NodeId(3), &three);
    sync(&mut layout, &[1, 2], &three);
    adopt(&mut layout, &[1], &three);
    assert_eq!(phase(&layout), "Rest");
    // What it merged before was for this list from the old one; 1 and 2 were not synced in it then.
    let late = layout.assignment(P).sources(NodeId(3), &three);
    assert_eq!((early[0].since, early[0].from_list), (late[0].since, 1));
    assert_eq!(late[0].from_list, late[0].since);
    assert_eq!((late.len(), late[0].from()), (1, nodes(&[1, 2])));
    assert!(late[0].enough(&nodes(&[2]).into_iter().collect()));
    assert!(!late[0].enough(&nodes(&[3]).into_iter().collect()));
    // A new transition: it can still join the old list, and the new one only as everybody else.
    layout.commit(plan(&layout, &[1, 3, 4]), &three).unwrap();
    let sources = layout.assignment(P).sources(NodeId(3), &three);
    assert_eq!(
        sources
            .iter()
            .map(|sources| sources.needs[0].count)
            .collect::<Vec<_>>(),
        [1, 2]
    );
    // One that lost what it had acked needs more than one that never had it.
    let wiped = layout.assignment(P).refill(NodeId(1), &three);
    assert_eq!((wiped.from(), wiped.needs[0].count), (nodes(&[2]), 2));
}

#[test]
fn a_new_bucket_with_one_copy_does_not_keep_a_late_owner_unsynced() {
    let three = [numbers(3, 2, 2)];
    let mut layout = first();
    layout.commit(plan(&layout, &[3, 1, 2]), &three).unwrap();
    sync(&mut layout, &[1, 2], &three);
    adopt(&mut layout, &[1], &three);
    assert_eq!(phase(&layout), "Rest");
    let late = layout
        .assignment(P)
        .sources(NodeId(3), &[three[0], numbers(1, 1, 1)]);
    assert!(late[0].enough(&[NodeId(2)].into()));
    assert!(!late[0].enough(&BTreeSet::new()));
}

#[test]
fn a_node_forgets_what_is_not_its_own_once_all_owners_have_it() {
    let three = [numbers(3, 2, 2)];
    let mut layout = rest(&[1, 2, 3], &three);
    layout.commit(plan(&layout, &[4, 2, 3, 1]), &three).unwrap();
    let forgets = |layout: &Layout, id| layout.may_forget(NodeId(id), P, three[0]);
    sync(&mut layout, &[2, 3], &three);
    assert_eq!(phase(&layout), "ReadNext");
    assert!(!forgets(&layout, 1));
    adopt(&mut layout, &[1, 2, 3], &three);
    assert_eq!(phase(&layout), "Rest");
    assert!(!forgets(&layout, 1), "4 may yet want it");
    sync(&mut layout, &[4], &three);
    assert!(
        forgets(&layout, 1),
        "also though it is in the list, as the fourth of three"
    );
    assert!(!forgets(&layout, 2));
    assert!(forgets(&layout, 9));
    assert!(!layout.may_forget(NodeId(1), P, numbers(5, 3, 3)));
}

#[test]
fn numbers_change_like_owners_and_both_hold_until_then() {
    let from = numbers(3, 2, 2);
    let to = Numbers { n: 3, r: 1, w: 3 };
    let mut layout = rest(&[1, 2, 3], &[from]);
    let bucket = layout.change_numbers(from, to).unwrap();
    assert_eq!(
        layout
            .assignment(P)
            .writes(bucket)
            .map(|quorum| quorum.need)
            .collect::<Vec<_>>(),
        [2, 3]
    );
    assert_eq!(
        (
            layout.assignment(P).reads(bucket).need,
            layout.is_settled(bucket)
        ),
        (2, false)
    );
    assert_eq!(layout.change_numbers(bucket, to), Err(Refused::Changing));
    sync(&mut layout, &[3], &[bucket]);
    assert_eq!(
        (phase(&layout), layout.assignment(P).reads(bucket).need),
        ("ReadNext", 1)
    );
    adopt(&mut layout, &[1, 2], &[bucket]);
    assert_eq!((phase(&layout), layout.is_settled(bucket)), ("Rest", true));
}

#[test]
fn a_plan_amid_a_change_of_numbers_keeps_to_each_list_its_numbers() {
    let from = numbers(3, 1, 3);
    let to = Numbers { n: 3, r: 3, w: 1 };
    let mut layout = rest(&[1, 2, 3], &[from]);
    let bucket = layout.change_numbers(from, to).unwrap();
    sync(&mut layout, &[1, 2, 3], &[bucket]);
    adopt(&mut layout, &[1, 2, 3], &[bucket]);
    assert_eq!(phase(&layout), "Rest");
    // Not dropped yet; the partition is at rest under the new numbers, and its list goes on with
    // them.
    layout.commit(plan(&layout, &[1, 2, 4]), &[bucket]).unwrap();
    assert_eq!(
        layout.assignment(P).reads(bucket).need,
        3,
        "the old R with the new W would miss what was acked"
    );
    assert_eq!(
        layout.assignment(P).sources(NodeId(4), &[bucket])[0].needs[0].count,
        3
    );
}

#[test]
fn a_change_of_numbers_that_no_list_feels_is_done_at_once_and_holds_when_one_does() {
    let mut layout = first();
    let before = layout.clone();
    let bucket = layout
        .change_numbers(numbers(3, 2, 2), Numbers { n: 5, r: 3, w: 3 })
        .unwrap();
    assert!(bucket == numbers(5, 3, 3));
    assert!(layout == before);
    // Going back to where a change of numbers began does not undo that change.
    let mut layout = rest(&[1, 2, 3], &[bucket]);
    let bucket = layout
        .change_numbers(bucket, Numbers { n: 2, r: 1, w: 2 })
        .unwrap();
    let base = layout.version;
    layout.commit(plan(&layout, &[1, 2, 4]), &[bucket]).unwrap();
    layout.commit(plan(&layout, &[1, 2, 3]), &[bucket]).unwrap();
    assert_eq!((phase(&layout), layout.version), ("Both", base + 2));
    assert!(layout.assignment(P).target().since >= base);
}

#[test]
fn a_list_that_old_numbers_still_hold_on_gets_no_tail_that_they_would_count() {
    let from = numbers(5, 3, 3);
    let mut layout = first();
    let mut mixed = plan(&layout, &[1, 2, 3, 4, 5]);
    mixed.lists[usize::from(P.0)] = nodes(&[1, 2, 3]);
    layout.commit(mixed, &[from]).unwrap();
    for _ in 0..2 {
        sync(&mut layout, &[1, 2, 3, 4, 5], &[from]);
    }
    assert!(layout.is_at_rest());
    let bucket = layout
        .change_numbers(from, Numbers { n: 3, r: 2, w: 2 })
        .unwrap();
    assert!(
        phase(&layout) == "Rest",
        "the others change, three owners are the same"
    );
    assert!(
        !layout.is_settled(bucket),
        "the others change, three owners are the same"
    );
    layout
        .commit(plan(&layout, &[1, 2, 3, 4, 5]), &[bucket])
        .unwrap();
    let writes: Vec<_> = layout
        .assignment(P)
        .writes(bucket)
        .map(|quorum| (quorum.owners.into_owned(), quorum.need))
        .collect();
    assert_eq!(writes, vec![(nodes(&[1, 2, 3]), 2); 2]);
}

#[test]
fn a_bucket_that_goes_is_waited_for_no_more() {
    let buckets = [numbers(3, 2, 2), numbers(3, 3, 1)];
    let mut layout = rest(&[1, 2, 3], &buckets);
    layout.commit(plan(&layout, &[1, 2, 4]), &buckets).unwrap();
    sync(&mut layout, &[1, 4], &buckets);
    assert_eq!(phase(&layout), "Both");
    assert!(layout.advance(&buckets[..1]));
    assert_eq!(phase(&layout), "ReadNext");
}

#[test]
fn what_is_no_layout_is_refused() {
    let three = [numbers(3, 2, 2)];
    let mut layout = first();
    let good = plan(&layout, &[1, 2, 3]);
    let with = |list: Vec<NodeId>| {
        let mut plan = good.clone();
        plan.lists[200] = list;
        plan
    };
    let mut light = good.clone();
    light.nodes.get_mut(&NodeId(2)).unwrap().weight = 0;
    let mut short = good.clone();
    short.lists.pop();
    let ten: Vec<u64> = (1..=10).collect();
    for bad in [
        with(vec![]),
        with(nodes(&[1, 1])),
        with(nodes(&[1, 4])),
        light,
        short,
        plan(&layout, &ten),
    ] {
        assert_eq!(layout.commit(bad, &three), Err(Refused::Malformed));
    }
    assert!(layout == first());
}

#[test]
fn the_gone_are_struck_only_where_nothing_goes_on_without_them() {
    let three = [numbers(3, 2, 2)];
    let gone = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
    let mut layout = rest(&[1, 2, 3], &three);
    layout.commit(plan(&layout, &[3, 4, 5]), &three).unwrap();
    let version = layout.version;
    let epoch = layout.assignment(P).epoch;
    assert_eq!(
        layout.force(&gone(&[1]), &three),
        [],
        "two of three are enough"
    );
    assert_eq!(
        (
            layout.version,
            layout.assignment(P).epoch,
            layout.assignment(P).now.struck
        ),
        (version, epoch, false)
    );
    assert_eq!(counted(&layout, three[0]), nodes(&[2, 3]));
    assert_eq!(layout.force(&gone(&[1, 2]), &three).len(), PARTITIONS);
    assert_eq!(layout.assignment(P).epoch, layout.version);
    // What the last one holds is taken over by the next list before that is read.
    assert_eq!(
        (phase(&layout), counted(&layout, three[0])),
        ("Both", nodes(&[3]))
    );
    let sources = layout.assignment(P).sources(NodeId(4), &three);
    assert!(sources[0].enough(&nodes(&[3]).into_iter().collect()));
    sync(&mut layout, &[3, 4], &three);
    adopt(&mut layout, &[3], &three);
    assert_eq!(
        (phase(&layout), layout.assignment(P).now.struck),
        ("Rest", false)
    );
    assert!(layout.leaving.is_empty());
}

#[test]
fn where_nobody_is_left_the_next_owners_go_on_with_what_all_of_them_hold() {
    let three = [numbers(3, 2, 2)];
    let gone: BTreeSet<_> = nodes(&[1, 2, 3]).into_iter().collect();
    let mut layout = rest(&[1, 2, 3], &three);
    layout.commit(plan(&layout, &[4, 5, 6, 7]), &three).unwrap();
    layout.force(&gone, &three);
    // A write that was acked is on two of them, whichever.
    assert_eq!(
        (phase(&layout), layout.assignment(P).reads(three[0]).need),
        ("Both", 3)
    );
    assert_eq!(counted(&layout, three[0]), nodes(&[4, 5, 6]));
    let sources = layout.assignment(P).sources(NodeId(4), &three);
    assert!(sources[0].enough(&nodes(&[4, 5, 6]).into_iter().collect()));
    assert!(!sources[0].enough(&nodes(&[4, 5]).into_iter().collect()));
    sync(&mut layout, &[4, 5], &three);
    adopt(&mut layout, &[4, 5, 6], &three);
    assert_eq!(
        (phase(&layout), counted(&layout, three[0])),
        ("Rest", nodes(&[4, 5]))
    );
    assert!(layout.leaving.is_empty());

    // Where the old ones can only not say that they heard of the reads, nothing is lost.
    let mut layout = rest(&[1, 2, 3], &three);
    layout.commit(plan(&layout, &[4, 5, 6]), &three).unwrap();
    sync(&mut layout, &[4, 5], &three);
    assert_eq!(phase(&layout), "ReadNext");
    layout.force(&gone, &three);
    assert_eq!(
        (phase(&layout), counted(&layout, three[0])),
        ("Rest", nodes(&[4, 5]))
    );

    // And where nobody at all is left nothing goes on.
    let mut layout = rest(&[1, 2, 3], &three);
    layout.commit(plan(&layout, &[4]), &three).unwrap();
    assert_eq!(
        layout.force(&nodes(&[1, 2, 3, 4]).into_iter().collect(), &three),
        []
    );
    assert_eq!(
        (phase(&layout), counted(&layout, three[0])),
        ("Both", vec![])
    );
}

#[test]
fn a_next_list_that_was_read_and_cannot_be_any_more_is_given_up_for_another() {
    let three = [numbers(3, 2, 2)];
    let mut layout = rest(&[1, 2, 3], &three);
    layout.commit(plan(&layout, &[4, 5, 1]), &three).unwrap();
    sync(&mut layout, &[4, 5], &three);
    assert_eq!(phase(&layout), "ReadNext");
    layout.force(&nodes(&[4, 5]).into_iter().collect(), &three);
    assert_eq!(
        (phase(&layout), counted(&layout, three[0])),
        ("Both", nodes(&[1, 2, 3]))
    );
    layout.commit(plan(&layout, &[1, 2, 3]), &three).unwrap();
    assert_eq!(phase(&layout), "Rest");
}

#[test]
fn a_node_that_lost_its_data_counts_for_nothing_until_it_has_them_again() {
    let three = [numbers(3, 2, 2)];
    let mut layout = rest(&[1, 2, 3], &three);
    let since = layout.assignment(P).now.since;
    let before = layout.version;
    layout.lost(NodeId(2));
    assert_eq!(
        (layout.assignment(P).epoch, counted(&layout, three[0])),
        (before + 1, nodes(&[1, 3]))
    );
    layout.report(NodeId(2), before, &[(P, since)], &three);
    assert_eq!(
        counted(&layout, three[0]),
        nodes(&[1, 3]),
        "it said so before it lost them"
    );
    let refill = layout.assignment(P).refill(NodeId(2), &three);
    assert_eq!(
        (
            refill.since,
            refill.epoch,
            refill.from(),
            refill.needs[0].count
        ),
        (since, before + 1, nodes(&[1, 3]), 2)
    );
    layout.report(NodeId(2), before + 1, &[(P, since)], &three);
    assert_eq!(counted(&layout, three[0]), nodes(&[1, 2, 3]));
    // Where nobody has anything any more, it takes an operator to go on with what there is.
    for id in [1, 2, 3] {
        layout.lost(NodeId(id));
    }
    assert_eq!(layout.force(&BTreeSet::new(), &three).len(), PARTITIONS);
    assert_eq!(
        (phase(&layout), layout.assignment(P).reads(three[0]).need),
        ("Both", 3)
    );
    sync(&mut layout, &[1, 2], &three);
    adopt(&mut layout, &[1, 2, 3], &three);
    assert_eq!(
        (phase(&layout), layout.assignment(P).reads(three[0]).need),
        ("Rest", 2)
    );
}

#[test]
fn a_refill_is_partial_only_if_it_cannot_end_otherwise() {
    let sources = |w, lost: &[NodeId], unsynced: &[NodeId], removed: &[NodeId]| {
        let mut assignment = first().assignment(P).clone();
        assignment.now.owners = nodes(&[1, 2, 3]);
        assignment.now.synced = nodes(&[2, 3]);
        assignment
            .now
            .synced
            .retain(|node| !lost.contains(node) && !unsynced.contains(node));

        let is_member = |node| !removed.contains(&node);
        let partial =
            assignment.partial_refill(NodeId(1), &[numbers(3, 2, w)], is_member, |it| {
                lost.contains(&it)
            })?;
        assert_eq!(
            partial.needs[0].count,
            partial.from().len(),
            "every remaining copy is merged"
        );
        Some(partial.from())
    };
    let second = [NodeId(2)];

    assert_eq!(sources(2, &[], &[], &[]), None);
    assert_eq!(
        sources(2, &[], &second, &[]),
        None,
        "the third owner syncs the second"
    );
    assert_eq!(
        sources(3, &second, &[], &[]),
        None,
        "the third owner has every acked write"
    );
    assert_eq!(sources(2, &second, &[], &[]), Some(nodes(&[2, 3])));
    assert_eq!(sources(2, &[], &[], &second), Some(nodes(&[3])));
    assert_eq!(
        sources(3, &second, &[NodeId(3)], &[]),
        Some(nodes(&[2])),
        "no owner can sync the third"
    );
}

#[test]
fn what_a_node_holds_is_elsewhere_only_where_the_others_have_all_that_was_acked() {
    let owners = nodes(&[1, 2, 3]);
    let mut assignment = first().assignment(P).clone();
    (assignment.now.owners, assignment.now.synced) = (owners.clone(), owners);
    assert!(assignment.is_elsewhere(NodeId(3), numbers(3, 2, 2)));
    assert!(
        !assignment.is_elsewhere(NodeId(3), numbers(3, 3, 1)),
        "it may have acked something alone"
    );
    assert!(
        !assignment.is_elsewhere(NodeId(1), numbers(1, 1, 1)),
        "nobody else owns it"
    );
    assert!(
        assignment.is_elsewhere(NodeId(3), numbers(1, 1, 1)),
        "it is nothing of its own"
    );
    assignment.now.synced = nodes(&[2, 3]);
    assert!(
        !assignment.is_elsewhere(NodeId(3), numbers(3, 2, 2)),
        "one of the others is lost as well"
    );
    assert!(
        assignment.is_elsewhere(NodeId(3), numbers(3, 1, 3)),
        "any one of them has all"
    );
}
