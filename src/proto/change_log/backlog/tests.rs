//! What a node sends next, and when it removes an entry.

use super::*;
use crate::change_log::entry::{Addressees, HOUR_MS};
use crate::kv::fixtures::actor;

const LOG: BucketId = BucketId(9);
const SINK: SinkId = SinkId(1);
const KEEP_MS: u64 = 1000;

fn arrange(backlog: &mut Backlog, from_ms: Option<u64>) {
    let log = Log {
        of: "b".to_owned(),
        id: LOG,
        sinks: Sinks::new(SINK, [SINK].into()),
        keep_ms: KEEP_MS,
    };
    backlog.arrange(
        [(LOG, log)].into(),
        BucketId(LOG.0 + 1),
        from_ms
            .map(|from| ((LOG, PartitionId(0)), from))
            .into_iter()
            .collect(),
    );
}

/// One entry in each of these hours.
fn backlog_with<const N: usize>(hours: [u64; N]) -> (Backlog, [Item; N]) {
    let mut backlog = Backlog::default();

    arrange(&mut backlog, Some(0));
    let items = hours.map(|hour| {
        let segment = Segment::at(LOG, PartitionId(0), hour * HOUR_MS);
        let id = EntryId {
            segment,
            number: Addressees::UpTo(SINK).number(actor(1), hour + 1),
        };
        backlog.stored(Slot::Entry(id), 100);
        backlog.read(segment, &DeliveryProgress::default(), 0);
        (SINK, id)
    });
    (backlog, items)
}

#[test]
fn entries_of_a_log_that_is_not_known_yet_are_kept_and_those_of_a_removed_one_are_not() {
    let (mut backlog, [(_, id)]) = backlog_with([1]);
    let removed = BucketId(LOG.0 - 1);
    let new = BucketId(LOG.0 + 1);
    for bucket in [removed, new] {
        let segment = Segment {
            bucket,
            ..id.segment
        };
        backlog.stored(Slot::Entry(EntryId { segment, ..id }), 1);
    }
    arrange(&mut backlog, None);
    assert_eq!([removed, new].map(|log| backlog.held(log).count()), [0, 1]);
}

#[test]
fn a_lease_holds_entries_back_until_it_ends() {
    let (mut backlog, [new, old]) = backlog_with([2, 1]);
    assert_eq!(backlog.next("s", &[SINK], 1, &[], 0), [old]);
    assert!(backlog.lease("s", 7, vec![old], 0, 50));
    assert_eq!(
        (
            backlog.next("s", &[SINK], 9, &[], 49),
            backlog.next("s", &[SINK], 9, &[], 50)
        ),
        (vec![new], vec![old, new])
    );
    assert_eq!(
        [7, 7, 8].map(|lease| backlog.end_lease("s", lease, 60)),
        [Some(vec![old]), Some(Vec::new()), None]
    );
}

#[test]
fn a_node_that_takes_over_waits_and_first_reads_what_others_sent() {
    let (mut backlog, [sent, left]) = backlog_with([1, 2]);
    arrange(&mut backlog, None);
    assert_eq!(backlog.next("s", &[SINK], 9, &[], 0), []);
    arrange(&mut backlog, Some(500));
    assert_eq!(
        (
            backlog.unread(499).count(),
            backlog.unread(500).count(),
            backlog.next("s", &[SINK], 9, &[], 500).len()
        ),
        (0, 2, 0)
    );
    let mut theirs = DeliveryProgress::default();
    theirs.record(SINK, sent.1.number, DeliveryOutcome::Delivered);
    backlog.read(sent.1.segment, &theirs, 0);
    backlog.read(left.1.segment, &DeliveryProgress::default(), 0);
    assert_eq!(
        (
            backlog.next("s", &[SINK], 9, &[], 500),
            backlog.unsaved().count()
        ),
        (vec![left], 0)
    );
}

#[test]
fn a_delivered_entry_stays_for_keep_unless_space_is_short() {
    for (wall_ms, is_short, goes) in [
        (KEEP_MS, false, false),
        (KEEP_MS + 5, false, true),
        (5, true, true),
    ] {
        let (mut backlog, [item]) = backlog_with([1]);
        let save = |backlog: &mut Backlog| {
            let progress = backlog.ledger.known(item.1.segment).unwrap().clone();
            backlog.saved(item.1.segment, &progress);
            backlog.learn(item.1.segment, &progress);
            backlog
                .take_done()
                .map(|(_, done)| done)
                .unwrap_or_default()
        };
        backlog.record(item, DeliveryOutcome::Delivered, "", 5);
        assert!(save(&mut backlog).is_empty());
        backlog.retire(wall_ms, is_short);
        assert_eq!(save(&mut backlog).contains(item.1.number), goes);
        backlog.removed(item.1);
        assert_eq!((backlog.bytes()[&LOG], backlog.held(LOG).count()), (0, 0));
    }
}

#[test]
fn buckets_take_turns_however_old_their_entries_are() {
    let other = (SinkId(2), BucketId(LOG.0 + 1));
    let mut backlog = Backlog::default();
    let log = |(sink, id): (SinkId, BucketId)| {
        (
            id,
            Log {
                of: String::new(),
                id,
                sinks: Sinks::new(other.0, [sink].into()),
                keep_ms: 0,
            },
        )
    };
    let leads = [LOG, other.1].map(|log| ((log, PartitionId(0)), 0));
    backlog.arrange(
        [(SINK, LOG), other].map(log).into(),
        BucketId(99),
        leads.into(),
    );

    for (log, hour, count) in (1..600)
        .map(|count| (LOG, 1, count))
        .chain([(other.1, 2, 1)])
    {
        let segment = Segment::at(log, PartitionId(0), hour * HOUR_MS);
        let number = Addressees::UpTo(other.0).number(actor(1), count);
        backlog.stored(Slot::Entry(EntryId { segment, number }), 1);
        backlog.read(segment, &DeliveryProgress::default(), 0);
    }
    let mut feeds_of_next = |limit| {
        backlog
            .next("s", &[SINK, other.0], limit, &[], 0)
            .iter()
            .map(|it| it.0)
            .collect::<Vec<_>>()
    };
    let full = feeds_of_next(500);
    assert!(full.len() == 500);
    assert!(full.contains(&other.0));
    assert_ne!(feeds_of_next(1), feeds_of_next(1));
}

#[test]
fn a_withheld_entry_is_not_confirmed_and_comes_again_later() {
    let (mut backlog, [stuck, sent]) = backlog_with([1, 2]);
    assert!(backlog.lease("s", 7, vec![stuck, sent], 0, 50));
    backlog.withhold("s", 7, &[stuck], 0);
    assert_eq!(backlog.end_lease("s", 7, 0), Some(vec![sent]));
    backlog.record(sent, DeliveryOutcome::Delivered, "", 0);
    assert_eq!(
        (backlog.is_waiting(stuck), backlog.is_waiting(sent)),
        (true, false)
    );
    assert_eq!(backlog.next("s", &[SINK], 9, &[], POSTPONED_MS - 1), []);
    assert_eq!(backlog.next("s", &[SINK], 9, &[stuck], POSTPONED_MS), []);
    assert_eq!(backlog.next("s", &[SINK], 9, &[], POSTPONED_MS), [stuck]);
}
