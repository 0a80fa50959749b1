//! Drives the writes that begin at the same moment as one batch: one task, one timer, and one
//! message to each owner. Each write keeps its own quorum core, and its client gets the answer as
//! soon as that core has it.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::ops::Range;

use crate::Keys;
use crate::coordinator::batcher::Turn;
use crate::coordinator::timer::Timer;
use crate::coordinator::write::{Event, Run, Step};
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::message::{Merge, Merged, Request, RequestFrame, Response, ResponseFrame, Why};
use ringfort_runtime::cluster::view::{Lane, Waiting};
use ringfort_runtime::worker;
use ringfort_store::partition::Pending;

/// Bytes of objects in one message of a batch of writes. A larger object goes alone.
const WRITE_BATCH_BYTES: usize = 128 * 1024;

impl Keys {
    /// Drives a write to completion, even after it has been answered or its client has
    /// disconnected.
    pub(super) fn replicate(&self, run: Box<Run>) {
        let Some(claim) = self.0.batcher.push(run) else {
            return;
        };
        let kv = self.clone();
        worker::spawn_for_request("write", async move {
            let (writes, turn) = claim.start().await;
            Batch {
                kv,
                writes,
                waits: FuturesUnordered::new(),
            }
            .run(turn)
            .await;
        });
    }
}

struct Batch {
    kv: Keys,
    #[expect(
        clippy::vec_box,
        reason = "a write has about a KiB, and the list grows under a lock"
    )]
    writes: Vec<Box<Run>>,
    /// Each yields events for some writes, by their index.
    waits: FuturesUnordered<Waiting<Vec<(usize, Event)>>>,
}

/// Objects for the same set of owners.
struct Message {
    to: Owners,
    merges: Vec<Merge>,
    /// Index, epoch and round of each write, and the positions of its merges: an optional log
    /// entry, then the value.
    writes: Vec<(usize, u64, u32, Range<usize>)>,
    bytes: usize,
}

impl Batch {
    async fn run(mut self, mut turn: Turn) {
        let mut moved = self.kv.0.control.watch_index();
        let mut timer = Timer::default();
        let mut events = Vec::new();
        self.perform();
        loop {
            self.handle(std::mem::take(&mut events));
            self.perform();
            if self.writes.iter().all(|run| run.is_answered()) {
                drop(turn.take());
            }
            let Some(until) = self.writes.iter().filter_map(|run| run.wakes_at()).min() else {
                return;
            };
            tokio::select! {
                biased;
                Some(next) = self.waits.next(), if !self.waits.is_empty() => events = next,
                Ok(()) = moved.changed() => {}
                () = timer.until(until) => events.extend((0..self.writes.len()).map(|at| (at, Event::Timer))),
            }
        }
    }

    fn handle(&mut self, events: Vec<(usize, Event)>) {
        // Refresh the view first, so that no answer counts under an epoch that this node knows has
        // ended.
        let view = self.kv.view();
        let now = SteadyTime::now();
        self.writes
            .iter_mut()
            .for_each(|run| run.refresh(&self.kv, &view));
        for (at, event) in events {
            if let Some(run) = self.writes.get_mut(at) {
                run.handle(&self.kv, event, now);
            }
        }
    }

    fn perform(&mut self) {
        let mut messages = Vec::new();
        let mut syncs = Vec::new();
        for (at, run) in self.writes.iter_mut().enumerate() {
            run.perform(&self.kv, &mut |step| match step {
                Step::Send {
                    to,
                    merge,
                    entry,
                    round,
                } => pack(
                    &mut messages,
                    WRITE_BATCH_BYTES,
                    to,
                    (entry, merge),
                    (at, round),
                ),
                Step::Sync {
                    pending,
                    round,
                    nth,
                } => syncs.push((at, round, nth, pending)),
                Step::Reach { view, until } => {
                    let kv = self.kv.clone();
                    self.waits.push(Box::pin(async move {
                        kv.0.control.wait_for_index(view, until).await;
                        Vec::new()
                    }));
                }
            });
        }
        messages.into_iter().for_each(|message| self.send(message));
        if !syncs.is_empty() {
            self.waits.push(Box::pin(synced(syncs)));
        }
    }

    fn send(
        &self,
        Message {
            to, merges, writes, ..
        }: Message,
    ) {
        let count = merges.len();
        let (epoch, floor, request) = match <[Merge; 1]>::try_from(merges) {
            Ok(
                [
                    Merge {
                        key,
                        object,
                        epoch,
                        floor,
                    },
                ],
            ) => (
                epoch,
                floor,
                Request::Merge {
                    key,
                    object,
                    round: 0,
                },
            ),
            Err(merges) => (0, 0, Request::Merges(merges)),
        };
        let steady_ms = SteadyTime::now().as_millis();
        let left_ms = time::millis(ANSWER_BUDGET);
        let stamp = self.kv.0.cluster.stamp();
        let view = self.kv.view().needed;
        let body = RequestFrame {
            epoch,
            view,
            steady_ms,
            left_ms,
            floor,
            stamp,
            request,
        }
        .encode();
        for from in to {
            let answer = self
                .kv
                .0
                .cluster
                .ask(from, Lane::Requests, &body, ANSWER_BUDGET);
            let writes = writes.clone();
            self.waits.push(Box::pin(async move {
                let answer = answer.await.ok();
                let event = |(at, epoch, round, mut merges): (_, _, _, Range<usize>)| {
                    let of = |nth| {
                        answer
                            .as_ref()
                            .map_or(Merged::Refused, |answer| outcome(answer, nth, count))
                    };
                    let value = merges.next_back().map_or(Merged::Refused, of);
                    let merged = merges
                        .map(of)
                        .find(|entry| !matches!(entry, Merged::Held(_)))
                        .unwrap_or(value);
                    let view = answer.as_ref().map_or(0, |answer| answer.view);
                    (
                        at,
                        Event::Owner {
                            from,
                            epoch,
                            round,
                            view,
                            merged,
                        },
                    )
                };
                writes.into_iter().map(event).collect()
            }));
        }
    }
}

/// Adds a merge to a message for the same owners that stays within `room` bytes, or else to a new
/// one.
fn pack(
    messages: &mut Vec<Message>,
    room: usize,
    mut to: Owners,
    (entry, merge): (Option<Box<Merge>>, Merge),
    (at, round): (usize, u32),
) {
    to.sort_unstable();
    let bytes = merge.approx_size() + entry.as_ref().map_or(0, |entry| entry.approx_size());
    let epoch = merge.epoch;
    let add = |message: &mut Message| {
        let first = message.merges.len();
        message.merges.extend(entry.map(|entry| *entry));
        message.merges.push(merge);
        message
            .writes
            .push((at, epoch, round, first..message.merges.len()));
        message.bytes += bytes;
    };
    match messages
        .iter_mut()
        .rfind(|message| message.bytes + bytes <= room && message.to == to)
    {
        Some(message) => add(message),
        None => add(messages.push_mut(Message {
            to,
            merges: Vec::new(),
            writes: Vec::new(),
            bytes: 0,
        })),
    }
}

/// The outcome of the `nth` of `count` merges.
fn outcome(answer: &ResponseFrame, nth: usize, count: usize) -> Merged {
    match (&answer.response, count) {
        (Response::Merged(all), _) => all.get(nth).copied().unwrap_or(Merged::Refused),
        (Response::Held { top, .. }, 1) => Merged::Held(*top),
        (Response::Refused(Why::Stale), 1) => Merged::Stale,
        (Response::Refused(Why::BelowFloor), 1) => Merged::BelowFloor(answer.floor),
        _ => Merged::Refused,
    }
}

/// Waits for this node's journal. The newest record goes first, so that the task wakes once.
async fn synced(syncs: Vec<(usize, u32, u32, Option<Pending>)>) -> Vec<(usize, Event)> {
    let mut events = Vec::with_capacity(syncs.len());
    for (at, round, nth, pending) in syncs.into_iter().rev() {
        let is_durable = match pending {
            Some(pending) => pending.durable().await.is_ok(),
            None => true,
        };
        events.push((
            at,
            Event::Journal {
                round,
                nth,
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
    use ringfort_proto::message::{Sealed, WireKey};

    /// The writes in each message, if a message holds `room` merges.
    fn packed(room: usize, owners: &[[u64; 2]]) -> Vec<Vec<usize>> {
        let key = IndexKey::new(BucketId(1), &Key::new(vec![b'k']).unwrap());
        let merge = Merge {
            key: WireKey::from(&key),
            object: Sealed::of(&key, &Object::default()),
            epoch: 1,
            floor: 0,
        };
        let mut messages = Vec::new();
        for (at, to) in owners.iter().enumerate() {
            pack(
                &mut messages,
                room * merge.approx_size(),
                Owners::from(to.map(NodeId)),
                (None, merge.clone()),
                (at, 0),
            );
        }
        messages
            .iter()
            .map(|message| message.writes.iter().map(|write| write.0).collect())
            .collect()
    }

    #[test]
    fn merges_for_the_same_owners_share_a_message_while_it_has_room() {
        let owners = [[2, 3], [2, 4], [3, 2], [2, 3]];
        assert_eq!(packed(2, &owners), [vec![0, 2], vec![1], vec![3]]);
        assert_eq!(packed(0, &owners), [[0], [1], [2], [3]]);
    }

    #[test]
    fn each_write_gets_its_own_outcome_and_an_older_release_is_asked_again() {
        let frame = |response| ResponseFrame {
            view: 1,
            steady_ms: 0,
            durable_positions: None,
            floor: 7,
            purged: None,
            stamp: 0,
            response,
        };
        let short = frame(Response::Merged(vec![Merged::Stale, Merged::Held(None)]));
        let outcomes = [0, 1, 2].map(|nth| outcome(&short, nth, 3));
        assert_eq!(
            outcomes,
            [Merged::Stale, Merged::Held(None), Merged::Refused]
        );
        assert_eq!(
            outcome(&frame(Response::Refused(Why::NotYet)), 0, 3),
            Merged::Refused
        );
        for single in [
            Merged::Held(None),
            Merged::Stale,
            Merged::BelowFloor(7),
            Merged::Refused,
        ] {
            assert_eq!(outcome(&frame(single.response(0)), 0, 1), single);
        }
    }
}
