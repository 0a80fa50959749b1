//! What a node sends next, and when it removes an entry.

use super::*;
use crate::kv::causal::Actor;
use crate::log::entry::{Addressees, HOUR_MS};
use ringfort_base::id::{Incarnation, NodeId};

const LOG: BucketId = BucketId(9);
const SINK: SinkId = SinkId(1);
const KEEP_MS: u64 = 1000;

fn arrange(book: &mut Book, from_ms: Option<u64>) {
    let log = Log { of: "b".to_owned(), id: LOG, sinks: Sinks::new(SINK, [SINK].into()), keep_ms: KEEP_MS };
    book.arrange(
        [(LOG, log)].into(),
        BucketId(LOG.0 + 1),
        from_ms.map(|from| ((LOG, PartitionId(0)), from)).into_iter().collect(),
    );
}

/// One entry in each of these hours.
fn book_with<const N: usize>(hours: [u64; N]) -> (Book, [Item; N]) {
    let (mut book, actor) = (Book::default(), Actor { node: NodeId(1), incarnation: Incarnation(1) });
    arrange(&mut book, Some(0));
    let items = hours.map(|hour| {
        let segment = Segment::at(LOG, PartitionId(0), hour * HOUR_MS);
        let id = EntryId { segment, number: Addressees::UpTo(SINK).number(actor, hour + 1) };
        book.stored(Slot::Entry(id), 100);
        book.read(segment, &Progress::default(), 0);
        (SINK, id)
    });
    (book, items)
}

#[test]
fn entries_of_a_log_that_is_not_known_yet_are_kept_and_those_of_a_removed_one_are_not() {
    let (mut book, [(_, id)]) = book_with([1]);
    let (removed, new) = (BucketId(LOG.0 - 1), BucketId(LOG.0 + 1));
    for bucket in [removed, new] {
        book.stored(Slot::Entry(EntryId { segment: Segment { bucket, ..id.segment }, ..id }), 1);
    }
    arrange(&mut book, None);
    assert_eq!([removed, new].map(|log| book.held(log).count()), [0, 1]);
}

#[test]
fn a_lease_holds_entries_back_until_it_ends() {
    let (mut book, [new, old]) = book_with([2, 1]);
    assert_eq!(book.next("s", &[SINK], 1, &[], 0), [old]);
    assert!(book.lease("s", 7, vec![old], 0, 50));
    assert_eq!((book.next("s", &[SINK], 9, &[], 49), book.next("s", &[SINK], 9, &[], 50)), (vec![new], vec![old, new]));
    assert_eq!([7, 7, 8].map(|lease| book.end_lease("s", lease, 60)), [Some(vec![old]), Some(Vec::new()), None]);
}

#[test]
fn a_node_that_takes_over_waits_and_first_reads_what_others_sent() {
    let (mut book, [sent, left]) = book_with([1, 2]);
    arrange(&mut book, None);
    assert_eq!(book.next("s", &[SINK], 9, &[], 0), []);
    arrange(&mut book, Some(500));
    assert_eq!(
        (book.unread(499).count(), book.unread(500).count(), book.next("s", &[SINK], 9, &[], 500).len()),
        (0, 2, 0)
    );
    let mut theirs = Progress::default();
    theirs.record(SINK, sent.1.number, Outcome::Delivered);
    book.read(sent.1.segment, &theirs, 0);
    book.read(left.1.segment, &Progress::default(), 0);
    assert_eq!((book.next("s", &[SINK], 9, &[], 500), book.unsaved().count()), (vec![left], 0));
}

#[test]
fn a_delivered_entry_stays_for_keep_unless_space_is_short() {
    for (wall_ms, is_short, goes) in [(KEEP_MS, false, false), (KEEP_MS + 5, false, true), (5, true, true)] {
        let (mut book, [item]) = book_with([1]);
        let save = |book: &mut Book| {
            let progress = book.ledger.known(item.1.segment).unwrap().clone();
            book.saved(item.1.segment, &progress);
            book.learn(item.1.segment, &progress);
            book.take_done().map(|(_, done)| done).unwrap_or_default()
        };
        book.record(item, Outcome::Delivered, "", 5);
        assert!(save(&mut book).is_empty());
        book.retire(wall_ms, is_short);
        assert_eq!(save(&mut book).contains(item.1.number), goes);
        book.removed(item.1);
        assert_eq!((book.bytes()[&LOG], book.held(LOG).count()), (0, 0));
    }
}

#[test]
fn buckets_take_turns_however_old_their_entries_are() {
    let other = (SinkId(2), BucketId(LOG.0 + 1));
    let mut book = Book::default();
    let log = |(sink, id): (SinkId, BucketId)| {
        (id, Log { of: String::new(), id, sinks: Sinks::new(other.0, [sink].into()), keep_ms: 0 })
    };
    let leads = [LOG, other.1].map(|log| ((log, PartitionId(0)), 0));
    book.arrange([(SINK, LOG), other].map(log).into(), BucketId(99), leads.into());
    let actor = Actor { node: NodeId(1), incarnation: Incarnation(1) };
    for (log, hour, count) in (1..600).map(|count| (LOG, 1, count)).chain([(other.1, 2, 1)]) {
        let segment = Segment::at(log, PartitionId(0), hour * HOUR_MS);
        book.stored(Slot::Entry(EntryId { segment, number: Addressees::UpTo(other.0).number(actor, count) }), 1);
        book.read(segment, &Progress::default(), 0);
    }
    let mut feeds_of_next =
        |limit| book.next("s", &[SINK, other.0], limit, &[], 0).iter().map(|it| it.0).collect::<Vec<_>>();
    let full = feeds_of_next(500);
    assert!(full.len() == 500 && full.contains(&other.0));
    assert_ne!(feeds_of_next(1), feeds_of_next(1));
}

#[test]
fn a_withheld_entry_is_not_confirmed_and_comes_again_later() {
    let (mut book, [stuck, sent]) = book_with([1, 2]);
    assert!(book.lease("s", 7, vec![stuck, sent], 0, 50));
    book.withhold("s", 7, &[stuck], 0);
    assert_eq!(book.end_lease("s", 7, 0), Some(vec![sent]));
    book.record(sent, Outcome::Delivered, "", 0);
    assert_eq!((book.is_waiting(stuck), book.is_waiting(sent)), (true, false));
    assert_eq!(book.next("s", &[SINK], 9, &[], POSTPONED_MS - 1), []);
    assert_eq!(book.next("s", &[SINK], 9, &[stuck], POSTPONED_MS), []);
    assert_eq!(book.next("s", &[SINK], 9, &[], POSTPONED_MS), [stuck]);
}
