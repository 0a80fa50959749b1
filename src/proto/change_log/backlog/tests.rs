//! Tests how a node selects the next change log entries to send to a sink, and when it removes an
//! entry. A sink is a system that receives a bucket's changes.

use super::*;
use crate::change_log::entry::{Addressees, HOUR_MS};
use crate::kv::fixtures::actor;

const LOG: BucketId = BucketId(9);
const SINK: SinkId = SinkId(1);
const RETENTION_MS: u64 = 1000;

/// Configures one log with one sink. From `send_from_ms` on, this node is partition 0's *sender*:
/// the node that delivers the partition's entries. With `None`, it is not the sender.
fn configure_log(backlog: &mut Backlog, send_from_ms: Option<u64>) {
    let log = LogDefinition {
        source_bucket: "b".to_owned(),
        id: LOG,
        sinks: Sinks::new(SINK, [SINK].into()),
        retention_ms: RETENTION_MS,
    };
    backlog.update_layout(
        [(LOG, log)].into(),
        BucketId(LOG.0 + 1),
        send_from_ms
            .map(|from_ms| ((LOG, PartitionId(0)), from_ms))
            .into_iter()
            .collect(),
    );
}

/// Returns a backlog with one entry in each of the given hours, and those entries.
fn backlog_with<const N: usize>(hours: [u64; N]) -> (Backlog, [FeedEntry; N]) {
    let mut backlog = Backlog::default();

    configure_log(&mut backlog, Some(0));
    let sink_entries = hours.map(|hour| {
        let segment = Segment::at_time(LOG, PartitionId(0), hour * HOUR_MS);
        let id = EntryId {
            segment,
            number: Addressees::UpTo(SINK).entry_number(actor(1), hour + 1),
        };
        backlog.on_stored(LogKey::Entry(id), 100);
        backlog.on_quorum_read(segment, &DeliveryProgress::default(), 0);
        (SINK, id)
    });
    (backlog, sink_entries)
}

#[test]
fn entries_are_tracked_for_a_future_log_but_not_for_a_removed_log() {
    let (mut backlog, [(_, id)]) = backlog_with([1]);
    let removed_log = BucketId(LOG.0 - 1);
    let future_log = BucketId(LOG.0 + 1);
    for bucket in [removed_log, future_log] {
        let segment = Segment {
            bucket,
            ..id.segment
        };
        backlog.on_stored(LogKey::Entry(EntryId { segment, ..id }), 1);
    }
    configure_log(&mut backlog, None);
    assert_eq!(
        [removed_log, future_log].map(|log| backlog.held_entries(log).count()),
        [0, 1]
    );
}

#[test]
fn leased_entries_are_not_sent_again_until_the_lease_expires() {
    let (mut backlog, [newer_entry, older_entry]) = backlog_with([2, 1]);
    assert_eq!(backlog.next_batch("s", &[SINK], 1, &[], 0), [older_entry]);
    assert!(backlog.start_lease("s", 7, vec![older_entry], 0, 50));
    assert_eq!(
        (
            backlog.next_batch("s", &[SINK], 9, &[], 49),
            backlog.next_batch("s", &[SINK], 9, &[], 50)
        ),
        (vec![newer_entry], vec![older_entry, newer_entry])
    );
    assert_eq!(
        [7, 7, 8].map(|lease_id| backlog.end_lease("s", lease_id, 60)),
        [Some(vec![older_entry]), Some(Vec::new()), None]
    );
}

#[test]
fn a_new_sender_waits_and_reads_the_saved_progress_before_it_sends() {
    let (mut backlog, [sent_entry, unsent_entry]) = backlog_with([1, 2]);
    configure_log(&mut backlog, None);
    assert_eq!(backlog.next_batch("s", &[SINK], 9, &[], 0), []);
    configure_log(&mut backlog, Some(500));
    assert_eq!(
        (
            backlog.segments_to_read(499).count(),
            backlog.segments_to_read(500).count(),
            backlog.next_batch("s", &[SINK], 9, &[], 500).len()
        ),
        (0, 2, 0)
    );
    let mut previous_senders_progress = DeliveryProgress::default();
    previous_senders_progress.record_outcome(SINK, sent_entry.1.number, DeliveryOutcome::Delivered);
    backlog.on_quorum_read(sent_entry.1.segment, &previous_senders_progress, 0);
    backlog.on_quorum_read(unsent_entry.1.segment, &DeliveryProgress::default(), 0);
    assert_eq!(
        (
            backlog.next_batch("s", &[SINK], 9, &[], 500),
            backlog.unsaved_progress().count()
        ),
        (vec![unsent_entry], 0)
    );
}

#[test]
fn a_delivered_entry_stays_for_the_retention_time_unless_space_is_short() {
    for (wall_ms, is_space_short, is_removable) in [
        (RETENTION_MS, false, false),
        (RETENTION_MS + 5, false, true),
        (5, true, true),
    ] {
        let (mut backlog, [entry]) = backlog_with([1]);
        let save_and_take_removable = |backlog: &mut Backlog| {
            let progress = backlog
                .ledger
                .latest_progress(entry.1.segment)
                .unwrap()
                .clone();
            backlog.on_progress_saved(entry.1.segment, &progress);
            backlog.merge_local_progress(entry.1.segment, &progress);
            backlog
                .take_removable_entries()
                .map(|(_, removable)| removable)
                .unwrap_or_default()
        };
        backlog.record_outcome(entry, DeliveryOutcome::Delivered, "", 5);
        assert!(save_and_take_removable(&mut backlog).is_empty());
        backlog.mark_removable_entries(wall_ms, is_space_short);
        assert_eq!(
            save_and_take_removable(&mut backlog).contains(entry.1.number),
            is_removable
        );
        backlog.on_removed(entry.1);
        assert_eq!(
            (
                backlog.bytes_by_log()[&LOG],
                backlog.held_entries(LOG).count()
            ),
            (0, 0)
        );
    }
}

#[test]
fn buckets_are_served_round_robin_regardless_of_entry_age() {
    let (second_sink, second_log) = (SinkId(2), BucketId(LOG.0 + 1));
    let mut backlog = Backlog::default();
    let define_log = |(sink, id): (SinkId, BucketId)| {
        (
            id,
            LogDefinition {
                source_bucket: String::new(),
                id,
                sinks: Sinks::new(second_sink, [sink].into()),
                retention_ms: 0,
            },
        )
    };
    let sender_partitions = [LOG, second_log].map(|log| ((log, PartitionId(0)), 0));
    backlog.update_layout(
        [(SINK, LOG), (second_sink, second_log)]
            .map(define_log)
            .into(),
        BucketId(99),
        sender_partitions.into(),
    );

    for (log, hour, entry_counter) in (1..600)
        .map(|entry_counter| (LOG, 1, entry_counter))
        .chain([(second_log, 2, 1)])
    {
        let segment = Segment::at_time(log, PartitionId(0), hour * HOUR_MS);
        let number = Addressees::UpTo(second_sink).entry_number(actor(1), entry_counter);
        backlog.on_stored(LogKey::Entry(EntryId { segment, number }), 1);
        backlog.on_quorum_read(segment, &DeliveryProgress::default(), 0);
    }
    let mut sink_ids_of_next_batch = |limit| {
        backlog
            .next_batch("s", &[SINK, second_sink], limit, &[], 0)
            .iter()
            .map(|entry| entry.0)
            .collect::<Vec<_>>()
    };
    let full_batch = sink_ids_of_next_batch(500);
    assert!(full_batch.len() == 500);
    assert!(full_batch.contains(&second_sink));
    assert_ne!(sink_ids_of_next_batch(1), sink_ids_of_next_batch(1));
}

#[test]
fn a_withheld_entry_is_not_confirmed_and_is_sent_again_later() {
    let (mut backlog, [withheld_entry, sent_entry]) = backlog_with([1, 2]);
    assert!(backlog.start_lease("s", 7, vec![withheld_entry, sent_entry], 0, 50));
    backlog.withhold("s", 7, &[withheld_entry], 0);
    assert_eq!(backlog.end_lease("s", 7, 0), Some(vec![sent_entry]));
    backlog.record_outcome(sent_entry, DeliveryOutcome::Delivered, "", 0);
    assert_eq!(
        (
            backlog.is_waiting(withheld_entry),
            backlog.is_waiting(sent_entry)
        ),
        (true, false)
    );
    assert_eq!(
        backlog.next_batch("s", &[SINK], 9, &[], PARTITION_BACKOFF_MS - 1),
        []
    );
    assert_eq!(
        backlog.next_batch("s", &[SINK], 9, &[withheld_entry], PARTITION_BACKOFF_MS),
        []
    );
    assert_eq!(
        backlog.next_batch("s", &[SINK], 9, &[], PARTITION_BACKOFF_MS),
        [withheld_entry]
    );
}
