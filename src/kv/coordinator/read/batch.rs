//! Drives concurrent reads as one batch. The reads share one task, one timer, and one digest
//! request to each owner (replica). A *digest* is the causal context of the owner's copy, without
//! the value.
//!
//! Each read has its own quorum state machine. A new read never joins a request that is already in
//! flight, because the response could show the owner's state from before the read began.

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use smallvec::SmallVec;

use super::{CoordinatedRead, OwnerResponse};
use crate::Keys;
use crate::coordinator::batcher::BatchPermit;
use crate::coordinator::timer::Timer;
use ringfort_base::id::NodeId;
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::kv::quorum::read::Input;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{RefusalReason, Request, Response, ResponseFrame};
use ringfort_runtime::cluster::transport::{BoxedFuture, Lane};
use ringfort_runtime::worker;

/// The maximum number of keys in one message. An owner reads them one after the other, possibly
/// from its disk.
const MESSAGE_KEYS_MAX: usize = 64;

/// Responses, each with the index of its read. A single response needs no allocation.
type Responses = SmallVec<(usize, OwnerResponse), 1>;

struct ReadBatch {
    kv: Keys,
    /// A slot becomes `None` when its read ends. That frees the read's value, even while slower
    /// reads keep the batch running.
    reads: Vec<Option<Box<CoordinatedRead>>>,
    in_flight: FuturesUnordered<BoxedFuture<Responses>>,
    unsent_messages: Vec<DigestMessage>,
}

/// A request to one owner for the digests of several keys. Each key comes with its partition's
/// epoch (the version of the owner assignment).
struct DigestMessage {
    owner: NodeId,
    keys: Vec<(WireKey, u64)>,
    /// The index of each key's read.
    read_indexes: SmallVec<usize, 8>,
}

/// Adds a read to the batch that is waiting to start. If there is none, creates one and spawns its
/// task.
pub(super) fn add_to_batch(kv: &Keys, read: Box<CoordinatedRead>) {
    let Some(new_batch) = kv.0.read_batcher.push(Some(read)) else {
        return;
    };

    let kv = kv.clone();
    worker::spawn_for_request("read", async move {
        let (reads, permit) = new_batch.start().await;
        ReadBatch {
            kv,
            reads,
            in_flight: FuturesUnordered::new(),
            unsent_messages: Vec::new(),
        }
        .run(permit)
        .await;
    });
}

impl ReadBatch {
    async fn run(mut self, mut permit: BatchPermit) {
        let mut timer = Timer::default();
        for read_index in 0..self.reads.len() {
            self.advance_read(read_index, |_, _| {});
        }

        loop {
            for message in std::mem::take(&mut self.unsent_messages) {
                self.send(message);
            }

            let next_timeout_ms = self
                .reads
                .iter()
                .flatten()
                .filter_map(|read| read.state_machine.poll_timeout())
                .min();
            let Some(next_timeout_ms) = next_timeout_ms else {
                return;
            };
            let responses = tokio::select! {
                biased;
                Some(responses) = self.in_flight.next() => Some(responses),
                () = timer.until(MonotonicTime::from_millis(next_timeout_ms)) => None,
            };

            // The first response usually completes most reads. Release the permit now, so that the
            // next batch need not wait for the remaining reads.
            drop(permit.take());

            let now = MonotonicTime::now();
            match responses {
                Some(responses) => {
                    for (read_index, response) in responses {
                        self.advance_read(read_index, |read, kv| read.handle(kv, response, now));
                    }
                }
                None => {
                    for read_index in 0..self.reads.len() {
                        self.advance_read(read_index, |read, _| {
                            read.state_machine.handle_timeout(now.as_millis())
                        });
                    }
                }
            }
        }
    }

    /// Applies an event to one read, and moves the resulting requests to the batch.
    fn advance_read(
        &mut self,
        read_index: usize,
        apply_event: impl FnOnce(&mut CoordinatedRead, &Keys),
    ) {
        let keys_max = self.reads.len().min(MESSAGE_KEYS_MAX);
        let Some(slot) = self.reads.get_mut(read_index) else {
            return;
        };
        let Some(read) = slot else { return };

        apply_event(read, &self.kv);
        read.perform_effects(&self.kv);
        if !read.should_continue() {
            *slot = None;
            return;
        }

        for pending_response in read.in_flight.drain(..) {
            self.in_flight.push(Box::pin(
                pending_response.map(move |response| SmallVec::from([(read_index, response)])),
            ));
        }

        for owner in std::mem::take(&mut read.digest_owners) {
            let message = match self
                .unsent_messages
                .iter_mut()
                .rfind(|message| message.owner == owner && message.keys.len() < keys_max)
            {
                Some(message) => message,
                None => self.unsent_messages.push_mut(DigestMessage {
                    owner,
                    keys: Vec::with_capacity(keys_max),
                    read_indexes: SmallVec::with_capacity(keys_max),
                }),
            };
            message.keys.push((WireKey::from(&read.key), read.epoch()));
            message.read_indexes.push(read_index);
        }
    }

    fn send(
        &self,
        DigestMessage {
            owner,
            keys,
            read_indexes,
        }: DigestMessage,
    ) {
        let cluster = &self.kv.0.cluster;
        let body = cluster
            .request_frame(Request::Contexts(keys), REPLICA_RESPONSE_TIMEOUT)
            .encode();
        let response =
            cluster.send_request(owner, Lane::Foreground, body, REPLICA_RESPONSE_TIMEOUT);
        self.in_flight.push(Box::pin(
            response.map(move |response| parse_responses(owner, &read_indexes, response.ok())),
        ));
    }
}

/// Splits an owner's response into one response for each read. If the response lacks any key, the
/// owner counts as refusing all the reads.
fn parse_responses(
    owner: NodeId,
    read_indexes: &[usize],
    frame: Option<ResponseFrame>,
) -> Responses {
    let (contexts, view_index) = match frame {
        Some(ResponseFrame {
            response: Response::Contexts(key_results),
            view_index,
            ..
        }) if key_results.len() == read_indexes.len() => (key_results, view_index),
        Some(_) | None => (vec![Err(RefusalReason::Unavailable); read_indexes.len()], 0),
    };

    let to_response = |context| match context {
        Ok(context) => OwnerResponse::ForStateMachine(owner, Input::Digest(context)),
        Err(RefusalReason::StaleEpoch) => OwnerResponse::Stale(owner, view_index),
        Err(
            RefusalReason::Unavailable
            | RefusalReason::NotOwner
            | RefusalReason::BelowPurgeFloor
            | RefusalReason::Invalid
            | RefusalReason::ReadFailed,
        ) => OwnerResponse::ForStateMachine(owner, Input::Refused),
    };
    read_indexes
        .iter()
        .copied()
        .zip(contexts.into_iter().map(to_response))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{
        Input, NodeId, OwnerResponse, RefusalReason, Response, ResponseFrame, parse_responses,
    };

    #[test]
    fn a_response_that_lacks_a_key_is_a_refusal_for_all_reads() {
        let owner = NodeId(2);
        let parse = |response: Option<Response>| {
            let to_frame = |response| ResponseFrame {
                view_index: 9,
                monotonic_ms: 0,
                durable_positions: None,
                purge_floor: 0,
                highest_purged_stamp: None,
                log_stamp: 0,
                response,
            };
            parse_responses(owner, &[3, 7], response.map(to_frame)).into_vec()
        };
        let complete_response = Response::Contexts(vec![Ok(None), Err(RefusalReason::StaleEpoch)]);
        assert_eq!(
            parse(Some(complete_response)),
            [
                (
                    3,
                    OwnerResponse::ForStateMachine(owner, Input::Digest(None))
                ),
                (7, OwnerResponse::Stale(owner, 9))
            ]
        );
        for bad_response in [
            None,
            Some(Response::Contexts(vec![Ok(None)])),
            Some(Response::Received),
        ] {
            assert_eq!(
                parse(bad_response),
                [3, 7].map(|read_index| (
                    read_index,
                    OwnerResponse::ForStateMachine(owner, Input::Refused)
                ))
            );
        }
    }
}
