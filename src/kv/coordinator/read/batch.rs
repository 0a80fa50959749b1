//! Drives the reads that begin at the same moment as one batch: one task, one timer, and one
//! message to each owner for all digests. Each read keeps its own quorum core. A read joins only a
//! message that has not left, so no answer predates it.

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use smallvec::SmallVec;

use super::{OwnerAnswer, Run};
use crate::Keys;
use crate::coordinator::batcher::Turn;
use crate::coordinator::timer::Timer;
use ringfort_base::id::NodeId;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::quorum::read::Input;
use ringfort_proto::message::{Request, Response, ResponseFrame, Why, WireKey};
use ringfort_runtime::cluster::view::{Lane, Waiting};
use ringfort_runtime::worker;

/// An owner reads the keys of a message one after the other, possibly from its disk.
const MESSAGE_KEYS_MAX: usize = 64;

/// Answers with the index of their read. A lone read needs no allocation.
type Answers = SmallVec<(usize, OwnerAnswer), 1>;

struct Batch {
    kv: Keys,
    /// `None` once a read has ended, so that a slow one does not keep the values of the others in
    /// memory.
    reads: Vec<Option<Box<Run>>>,
    waits: FuturesUnordered<Waiting<Answers>>,
    unsent: Vec<Message>,
}

struct Message {
    to: NodeId,
    keys: Vec<(WireKey, u64)>,
    /// The index of each key's read.
    reads: SmallVec<usize, 8>,
}

pub(super) fn join(kv: &Keys, run: Box<Run>) {
    let Some(claim) = kv.0.read_batcher.push(Some(run)) else {
        return;
    };
    let kv = kv.clone();
    worker::spawn_for_request("read", async move {
        let (reads, turn) = claim.start().await;
        Batch {
            kv,
            reads,
            waits: FuturesUnordered::new(),
            unsent: Vec::new(),
        }
        .run(turn)
        .await;
    });
}

impl Batch {
    async fn run(mut self, mut turn: Turn) {
        let mut timer = Timer::default();
        (0..self.reads.len()).for_each(|at| self.step(at, |_, _| {}));
        loop {
            std::mem::take(&mut self.unsent)
                .into_iter()
                .for_each(|message| self.send(message));
            let until_ms = self
                .reads
                .iter()
                .flatten()
                .filter_map(|run| run.core.poll_timeout())
                .min();
            let Some(until_ms) = until_ms else { return };
            let answers = tokio::select! {
                biased;
                Some(answers) = self.waits.next() => Some(answers),
                () = timer.until(SteadyTime::from_millis(until_ms)) => None,
            };
            // The first answer usually ends most reads. The next batch must not wait for the rest.
            drop(turn.take());
            let now = SteadyTime::now();
            match answers {
                Some(answers) => {
                    for (at, answer) in answers {
                        self.step(at, |run, kv| run.handle(kv, answer, now));
                    }
                }
                None => (0..self.reads.len()).for_each(|at| {
                    self.step(at, |run, _| run.core.handle_timeout(now.as_millis()))
                }),
            }
        }
    }

    /// Gives a read an event, and takes over what it then waits for.
    fn step(&mut self, at: usize, event: impl FnOnce(&mut Run, &Keys)) {
        let room = self.reads.len().min(MESSAGE_KEYS_MAX);
        let Some(place) = self.reads.get_mut(at) else {
            return;
        };
        let Some(run) = place else { return };
        event(run, &self.kv);
        run.perform(&self.kv);
        if !run.has_work() {
            *place = None;
            return;
        }
        for wait in run.waits.drain(..) {
            self.waits.push(Box::pin(
                wait.map(move |answer| SmallVec::from([(at, answer)])),
            ));
        }
        for to in std::mem::take(&mut run.wants_digests) {
            let message = match self
                .unsent
                .iter_mut()
                .rfind(|message| message.to == to && message.keys.len() < room)
            {
                Some(message) => message,
                None => self.unsent.push_mut(Message {
                    to,
                    keys: Vec::with_capacity(room),
                    reads: SmallVec::with_capacity(room),
                }),
            };
            message.keys.push((WireKey::from(&run.key), run.epoch()));
            message.reads.push(at);
        }
    }

    fn send(&self, Message { to, keys, reads }: Message) {
        let cluster = &self.kv.0.cluster;
        let body = cluster
            .frame(Request::Contexts(keys), ANSWER_BUDGET)
            .encode();
        let answer = cluster.ask(to, Lane::Requests, body, ANSWER_BUDGET);
        self.waits.push(Box::pin(
            answer.map(move |answer| answers_of(to, &reads, answer.ok())),
        ));
    }
}

fn answers_of(from: NodeId, reads: &[usize], answer: Option<ResponseFrame>) -> Answers {
    let (contexts, view) = match answer {
        Some(ResponseFrame {
            response: Response::Contexts(all),
            view,
            ..
        }) if all.len() == reads.len() => (all, view),
        Some(_) | None => (vec![Err(Why::NotYet); reads.len()], 0),
    };
    let answer = |context| match context {
        Ok(context) => OwnerAnswer::Owner(from, Input::Digest(context)),
        Err(Why::Stale) => OwnerAnswer::Stale(from, view),
        Err(Why::NotYet | Why::NotOwner | Why::BelowFloor | Why::Invalid | Why::Failed) => {
            OwnerAnswer::Owner(from, Input::Refused)
        }
    };
    reads
        .iter()
        .copied()
        .zip(contexts.into_iter().map(answer))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{Input, NodeId, OwnerAnswer, Response, ResponseFrame, Why, answers_of};

    #[test]
    fn only_an_answer_for_every_key_counts() {
        let from = NodeId(2);
        let heard = |response: Option<Response>| {
            let frame = |response| ResponseFrame {
                view: 9,
                steady_ms: 0,
                durable_positions: None,
                floor: 0,
                purged: None,
                stamp: 0,
                response,
            };
            answers_of(from, &[3, 7], response.map(frame)).into_vec()
        };
        let both = Response::Contexts(vec![Ok(None), Err(Why::Stale)]);
        assert_eq!(
            heard(Some(both)),
            [
                (3, OwnerAnswer::Owner(from, Input::Digest(None))),
                (7, OwnerAnswer::Stale(from, 9))
            ]
        );
        for bad in [
            None,
            Some(Response::Contexts(vec![Ok(None)])),
            Some(Response::Received),
        ] {
            assert_eq!(
                heard(bad),
                [3, 7].map(|at| (at, OwnerAnswer::Owner(from, Input::Refused)))
            );
        }
    }
}
