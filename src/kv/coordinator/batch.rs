//! Replicates concurrent writes as one batch. The writes share one task and one timer, and writes
//! for the same owners (replicas) share messages. Each write has its own quorum state machine, so
//! its client does not wait for the other writes.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::ops::Range;

use crate::Keys;
use crate::coordinator::batcher::BatchPermit;
use crate::coordinator::timer::Timer;
use crate::coordinator::write::{CoordinatedWrite, WriteEvent, WriteStep};
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::message::{
    Merge, MergeResult, RefusalReason, Request, RequestFrame, Response, ResponseFrame,
};
use ringfort_runtime::cluster::transport::{BoxedFuture, Lane};
use ringfort_runtime::worker;
use ringfort_store::partition::PendingCommit;

/// The maximum total size of the objects in one message. A larger object gets its own message.
const MESSAGE_BYTES_MAX: usize = 128 * 1024;

impl Keys {
    /// Adds a write to the open batch, and spawns the batch's task if the write opened the batch.
    /// The task completes the write even after the client has its response or has disconnected.
    pub(super) fn replicate(&self, write: Box<CoordinatedWrite>) {
        let Some(new_batch) = self.0.write_batcher.push(write) else {
            return;
        };

        let kv = self.clone();
        worker::spawn_for_request("write", async move {
            let (writes, permit) = new_batch.start().await;
            WriteBatch {
                kv,
                writes,
                in_flight: FuturesUnordered::new(),
            }
            .run(permit)
            .await;
        });
    }
}

struct WriteBatch {
    kv: Keys,
    #[expect(
        clippy::vec_box,
        reason = "a write has about a KiB, and the list grows under a lock"
    )]
    writes: Vec<Box<CoordinatedWrite>>,
    /// The pending responses, journal syncs and waits for a newer cluster configuration. Each
    /// future yields a list of events, each paired with its write's index in `writes`.
    in_flight: FuturesUnordered<BoxedFuture<Vec<(usize, WriteEvent)>>>,
}

/// One message to a set of owners. Each [`Merge`] in it is an object that the owners must merge
/// into their copies.
struct MergeMessage {
    owners: Owners,
    merges: Vec<Merge>,
    /// One tuple for each write in the message:
    /// - the write's index in the batch;
    /// - the partition's epoch (the version of its owner assignment);
    /// - the write's round, which rises when the write gets a new timestamp;
    /// - the write's range in `merges`: an optional change log entry, then the value.
    writes: Vec<(usize, u64, u32, Range<usize>)>,
    size_bytes: usize,
}

impl WriteBatch {
    async fn run(mut self, mut permit: BatchPermit) {
        let mut view_changes = self.kv.0.control.watch_index();
        let mut timer = Timer::default();
        let mut events = Vec::new();
        self.dispatch_steps();

        loop {
            self.handle_events(std::mem::take(&mut events));
            self.dispatch_steps();

            if self.writes.iter().all(|write| write.has_responded()) {
                drop(permit.take());
            }

            let Some(next_timeout) = self
                .writes
                .iter()
                .filter_map(|write| write.next_timeout())
                .min()
            else {
                return;
            };
            tokio::select! {
                biased;
                Some(new_events) = self.in_flight.next(), if !self.in_flight.is_empty() => events = new_events,
                Ok(()) = view_changes.changed() => {}
                () = timer.until(next_timeout) => events.extend((0..self.writes.len()).map(|index| (index, WriteEvent::Timer))),
            }
        }
    }

    fn handle_events(&mut self, events: Vec<(usize, WriteEvent)>) {
        // Before handling the events, restart each write whose partition has a new epoch. Responses
        // from the earlier epoch then do not count towards a quorum.
        let view = self.kv.view();
        let now = MonotonicTime::now();

        for write in &mut self.writes {
            write.restart_if_epoch_changed(&self.kv, &view);
        }

        for (index, event) in events {
            if let Some(write) = self.writes.get_mut(index) {
                write.handle(&self.kv, event, now);
            }
        }
    }

    /// Collects the next steps of all writes. Sends their messages, and starts to wait for their
    /// journal syncs and for newer cluster configurations.
    fn dispatch_steps(&mut self) {
        let mut messages = Vec::new();
        let mut journal_syncs = Vec::new();
        for (index, write) in self.writes.iter_mut().enumerate() {
            write.collect_steps(&self.kv, &mut |step| match step {
                WriteStep::Send {
                    to,
                    merge,
                    log_entry,
                    round,
                } => add_to_messages(
                    &mut messages,
                    MESSAGE_BYTES_MAX,
                    to,
                    (log_entry, merge),
                    (index, round),
                ),
                WriteStep::Sync {
                    pending,
                    round,
                    sync_number,
                } => journal_syncs.push((index, round, sync_number, pending)),
                WriteStep::WaitForView {
                    view_index,
                    deadline,
                } => {
                    let kv = self.kv.clone();
                    self.in_flight.push(Box::pin(async move {
                        kv.0.control.wait_for_index(view_index, deadline).await;
                        Vec::new()
                    }));
                }
            });
        }

        for message in messages {
            self.send(message);
        }
        if !journal_syncs.is_empty() {
            self.in_flight
                .push(Box::pin(wait_for_journal(journal_syncs)));
        }
    }

    fn send(&self, message: MergeMessage) {
        let MergeMessage {
            owners,
            merges,
            writes,
            ..
        } = message;

        // A single merge is sent as `Request::Merge`. That variant has no fields for the merge's
        // `epoch` and `purge_floor`, so the enclosing frame carries them.
        let merge_count = merges.len();
        let (epoch, purge_floor, request) = match <[Merge; 1]>::try_from(merges) {
            Ok(
                [
                    Merge {
                        key,
                        object,
                        epoch,
                        purge_floor,
                    },
                ],
            ) => (
                epoch,
                purge_floor,
                Request::Merge {
                    key,
                    object,
                    round: 0,
                },
            ),
            Err(merges) => (0, 0, Request::Merges(merges)),
        };

        let monotonic_ms = MonotonicTime::now().as_millis();
        let time_left_ms = time::millis(REPLICA_RESPONSE_TIMEOUT);
        let log_stamp = self.kv.0.cluster.log_timestamp();
        let view_index = self.kv.view().required_index;
        let body = RequestFrame {
            epoch,
            view_index,
            monotonic_ms,
            time_left_ms,
            purge_floor,
            log_stamp,
            request,
        }
        .encode();

        for owner in owners {
            let response = self.kv.0.cluster.send_request(
                owner,
                Lane::Foreground,
                &body,
                REPLICA_RESPONSE_TIMEOUT,
            );
            let writes = writes.clone();
            self.in_flight.push(Box::pin(async move {
                let response = response.await.ok();
                let to_event = |(index, epoch, round, mut positions): (_, _, _, Range<usize>)| {
                    let result_at = |position| match &response {
                        Some(response) => merge_result_at(response, position, merge_count),
                        None => MergeResult::Refused,
                    };

                    // The owner counts towards the quorum only if it holds the change log entry as
                    // well as the value.
                    let value_result = positions
                        .next_back()
                        .map_or(MergeResult::Refused, result_at);
                    let combined_result = positions
                        .map(result_at)
                        .find(|log_entry_result| {
                            !matches!(log_entry_result, MergeResult::Stored(_))
                        })
                        .unwrap_or(value_result);

                    let view_index = response.as_ref().map_or(0, |response| response.view_index);
                    (
                        index,
                        WriteEvent::OwnerResponded {
                            from: owner,
                            epoch,
                            round,
                            view_index,
                            merge_result: combined_result,
                        },
                    )
                };
                writes.into_iter().map(to_event).collect()
            }));
        }
    }
}

/// Adds a write's merges to an existing message for the same owners, if that message stays within
/// `bytes_max`. Otherwise starts a new message.
fn add_to_messages(
    messages: &mut Vec<MergeMessage>,
    bytes_max: usize,
    mut owners: Owners,
    (log_entry, merge): (Option<Box<Merge>>, Merge),
    (index, round): (usize, u32),
) {
    owners.sort_unstable();
    let added_bytes = merge.approx_size()
        + log_entry
            .as_ref()
            .map_or(0, |log_entry| log_entry.approx_size());
    let epoch = merge.epoch;
    let append_to = |message: &mut MergeMessage| {
        let first_position = message.merges.len();
        message.merges.extend(log_entry.map(|log_entry| *log_entry));
        message.merges.push(merge);
        message
            .writes
            .push((index, epoch, round, first_position..message.merges.len()));
        message.size_bytes += added_bytes;
    };

    match messages
        .iter_mut()
        .rfind(|message| message.size_bytes + added_bytes <= bytes_max && message.owners == owners)
    {
        Some(message) => append_to(message),
        None => append_to(messages.push_mut(MergeMessage {
            owners,
            merges: Vec::new(),
            writes: Vec::new(),
            size_bytes: 0,
        })),
    }
}

/// Extracts the result of one merge from the response to a message with `merge_count` merges.
fn merge_result_at(frame: &ResponseFrame, position: usize, merge_count: usize) -> MergeResult {
    match (&frame.response, merge_count) {
        (Response::Merged(results), _) => results
            .get(position)
            .copied()
            .unwrap_or(MergeResult::Refused),
        (Response::Stored { lww_winner, .. }, 1) => MergeResult::Stored(*lww_winner),
        (Response::Refused(RefusalReason::StaleEpoch), 1) => MergeResult::StaleEpoch,
        (Response::Refused(RefusalReason::BelowPurgeFloor), 1) => {
            MergeResult::BelowPurgeFloor(frame.purge_floor)
        }
        _ => MergeResult::Refused,
    }
}

/// Waits until the writes are durable in this node's journal. Awaits the newest record first. All
/// older records are durable by then, so the task wakes only once.
async fn wait_for_journal(
    syncs: Vec<(usize, u32, u32, Option<PendingCommit>)>,
) -> Vec<(usize, WriteEvent)> {
    let mut events = Vec::with_capacity(syncs.len());
    for (index, round, sync_number, pending) in syncs.into_iter().rev() {
        let is_durable = match pending {
            Some(pending) => pending.wait_durable().await.is_ok(),
            None => true,
        };
        events.push((
            index,
            WriteEvent::JournalSynced {
                round,
                sync_number,
                is_durable,
            },
        ));
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_base::id::{BucketId, NodeId};
    use ringfort_proto::kv::key::{IndexKey, Key};
    use ringfort_proto::kv::object::Object;
    use ringfort_proto::kv::wire::{EncodedObject, WireKey};

    /// Packs one write for each pair of owners into messages of at most `merges_per_message`
    /// merges. Returns the indexes of the writes in each message.
    fn writes_per_message(merges_per_message: usize, owner_pairs: &[[u64; 2]]) -> Vec<Vec<usize>> {
        let key = IndexKey::new(BucketId(1), &Key::new(vec![b'k']).unwrap());
        let merge = Merge {
            key: WireKey::from(&key),
            object: EncodedObject::encode(&key, &Object::default()),
            epoch: 1,
            purge_floor: 0,
        };
        let mut messages = Vec::new();
        for (index, owner_pair) in owner_pairs.iter().enumerate() {
            add_to_messages(
                &mut messages,
                merges_per_message * merge.approx_size(),
                Owners::from(owner_pair.map(NodeId)),
                (None, merge.clone()),
                (index, 0),
            );
        }
        messages
            .iter()
            .map(|message| message.writes.iter().map(|write| write.0).collect())
            .collect()
    }

    #[test]
    fn merges_for_the_same_owners_share_a_message_while_it_has_room() {
        let owner_pairs = [[2, 3], [2, 4], [3, 2], [2, 3]];
        assert_eq!(
            writes_per_message(2, &owner_pairs),
            [vec![0, 2], vec![1], vec![3]]
        );
        assert_eq!(writes_per_message(0, &owner_pairs), [[0], [1], [2], [3]]);
    }

    #[test]
    fn merge_results_match_by_position_and_missing_ones_are_refused() {
        let to_frame = |response| ResponseFrame {
            view_index: 1,
            monotonic_ms: 0,
            durable_positions: None,
            purge_floor: 7,
            highest_purged_stamp: None,
            log_stamp: 0,
            response,
        };
        let short_response = to_frame(Response::Merged(vec![
            MergeResult::StaleEpoch,
            MergeResult::Stored(None),
        ]));
        let outcomes = [0, 1, 2].map(|position| merge_result_at(&short_response, position, 3));
        assert_eq!(
            outcomes,
            [
                MergeResult::StaleEpoch,
                MergeResult::Stored(None),
                MergeResult::Refused
            ]
        );
        assert_eq!(
            merge_result_at(
                &to_frame(Response::Refused(RefusalReason::Unavailable)),
                0,
                3
            ),
            MergeResult::Refused
        );
        for single_result in [
            MergeResult::Stored(None),
            MergeResult::StaleEpoch,
            MergeResult::BelowPurgeFloor(7),
            MergeResult::Refused,
        ] {
            assert_eq!(
                merge_result_at(&to_frame(single_result.into_response(0)), 0, 1),
                single_result
            );
        }
    }
}
