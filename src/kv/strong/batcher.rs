//! Sends the questions about strong keys to their owners. Concurrent questions share one message to
//! each owner, and one sync there. Reads are batched separately, so that they never wait for a
//! sync.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::acceptor::Acceptor;
use super::promises::Promises;
use super::proposer::Mail;
use crate::coordinator::batcher::{Batcher, Turn};
use ringfort_base::id::NodeId;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::object::{Object, Stamp};
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::kv::strong::cell::Ballot;
use ringfort_proto::kv::strong::wire::{Answer, Question, Step};
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_runtime::cluster::view::{Lane, Waiting};
use ringfort_runtime::worker;

/// Limit for the questions in one message. A larger question gets its own message.
const MESSAGE_BYTES: usize = 128 * 1024;

pub(super) struct Letter {
    pub(super) to: Owners,
    pub(super) question: Question,
    /// Comes back with each reply.
    pub(super) ballot: Ballot,
    /// The cell that the question names as known.
    pub(super) known: Option<Arc<Object>>,
    pub(super) back: mpsc::Sender<Mail>,
}

pub(super) struct Reply {
    pub(super) from: NodeId,
    pub(super) ballot: Ballot,
    pub(super) heard: Heard,
}

/// An [`Answer`] as the cores need it.
pub(super) enum Heard {
    Holds(Option<Arc<Object>>),
    Accepted,
    Rejected(Stamp),
    Failed,
    /// No answer came, possibly because of load.
    Silent,
    /// `view` is the index of the owner's view.
    Outdated {
        view: u64,
        floor: u64,
    },
}

/// An owner's answers to one message. `answers` is empty if it did not reply.
struct Answers {
    from: NodeId,
    /// The positions of the letters in their batch.
    letters: Vec<usize>,
    answers: Vec<Answer>,
    view: u64,
    steady_ms: Option<u64>,
}

pub(super) struct VoteBatcher {
    acceptor: Arc<Acceptor>,
    promises: Arc<Promises>,
    looks: Batcher<Letter>,
    votes: Batcher<Letter>,
}

impl VoteBatcher {
    pub(super) fn new(acceptor: Arc<Acceptor>, promises: Arc<Promises>) -> Self {
        Self {
            acceptor,
            promises,
            looks: Batcher::default(),
            votes: Batcher::default(),
        }
    }

    /// Each owner's [`Reply`] arrives on `letter.back` within [`ANSWER_BUDGET`].
    pub(super) fn send(&self, letter: Letter) {
        let is_read = matches!(letter.question.step, Step::Look { .. });
        let batcher = if is_read { &self.looks } else { &self.votes };
        let Some(claim) = batcher.push(letter) else {
            return;
        };
        let acceptor = Arc::clone(&self.acceptor);
        let promises = (!is_read).then(|| Arc::clone(&self.promises));
        worker::spawn_for_request("votes", async move {
            let (letters, turn) = claim.start().await;
            deliver(&acceptor, &letters, turn, promises.as_deref()).await;
        });
    }
}

/// `promises` learns of failed and rejected votes here, because the last vote often arrives after
/// its proposer has ended.
async fn deliver(
    acceptor: &Arc<Acceptor>,
    letters: &[Letter],
    mut turn: Turn,
    promises: Option<&Promises>,
) {
    let me = acceptor.cluster.who.node;
    let mut messages: BTreeMap<NodeId, Vec<(usize, Vec<usize>)>> = BTreeMap::new();
    for (at, letter) in letters.iter().enumerate() {
        let more = letter.question.approx_size();
        for owner in &letter.to {
            let all = messages.entry(*owner).or_default();
            match all
                .last_mut()
                .filter(|(bytes, _)| bytes + more <= MESSAGE_BYTES)
            {
                Some((bytes, positions)) => {
                    *bytes += more;
                    positions.push(at);
                }
                None => all.push((more, vec![at])),
            }
        }
    }
    let mut waits = FuturesUnordered::new();
    for (owner, all) in messages {
        for (_, positions) in all {
            let questions = positions
                .iter()
                .filter_map(|at| letters.get(*at))
                .map(|it| it.question.clone())
                .collect();
            waits.push(ask(acceptor, owner, positions, questions));
        }
    }
    while let Some(Answers {
        from,
        letters: positions,
        answers,
        view,
        steady_ms,
    }) = waits.next().await
    {
        // The first remote answer usually completes the majority. Until then the next batch grows.
        if from != me && steady_ms.is_some() {
            drop(turn.take());
        }
        if let Some(promises) = promises {
            promises.note_voter(from, answers.iter().any(|answer| *answer != Answer::Failed));
        }

        let mut answers = answers.into_iter();
        for letter in positions.into_iter().filter_map(|at| letters.get(at)) {
            let heard = hear(answers.next(), letter, view, steady_ms);
            if from != me
                && matches!(
                    (&letter.question.step, &heard),
                    (Step::Accept(_), Heard::Failed | Heard::Silent)
                )
                && let Some(key) = letter.question.key.get()
            {
                acceptor.cluster.missed(from, &key);
            }
            if let (Heard::Rejected(_), Step::Accept(_), Some(promises)) =
                (&heard, &letter.question.step, promises)
                && let Some(key) = letter.question.key.get()
            {
                promises.revoke(key);
            }
            let _ended_or_full = letter.back.try_send(Mail::Reply(Reply {
                from,
                ballot: letter.ballot,
                heard,
            }));
        }
    }
}

fn ask(
    acceptor: &Arc<Acceptor>,
    from: NodeId,
    letters: Vec<usize>,
    questions: Vec<Question>,
) -> Waiting<Answers> {
    let cluster = &acceptor.cluster;
    let view = acceptor.control.view().index;
    if from == cluster.who.node {
        let acceptor = Arc::clone(acceptor);
        return Box::pin(async move {
            Answers {
                from,
                letters,
                answers: acceptor.answer(questions).await,
                view,
                steady_ms: None,
            }
        });
    }
    let frame = RequestFrame {
        view,
        ..cluster.frame(Request::Votes(questions), ANSWER_BUDGET)
    };
    let answer = cluster.ask(from, Lane::Requests, frame.encode(), ANSWER_BUDGET);
    Box::pin(async move {
        match answer.await {
            Ok(ResponseFrame {
                response: Response::Votes(answers),
                view,
                steady_ms,
                ..
            }) => Answers {
                from,
                letters,
                answers,
                view,
                steady_ms: Some(steady_ms),
            },
            Ok(_) => Answers {
                from,
                answers: vec![Answer::Failed; letters.len()],
                letters,
                view,
                steady_ms: None,
            },
            Err(_) => Answers {
                from,
                letters,
                answers: Vec::new(),
                view,
                steady_ms: None,
            },
        }
    })
}

fn hear(answer: Option<Answer>, letter: &Letter, view: u64, steady_ms: Option<u64>) -> Heard {
    match answer {
        Some(Answer::Holds(mut object)) => {
            if let Some((object, theirs_ms)) = object.as_mut().zip(steady_ms) {
                object.rebase(theirs_ms, SteadyTime::now().as_millis());
            }
            Heard::Holds(object.map(Arc::from))
        }
        Some(Answer::HoldsKnown) if letter.known.is_some() => Heard::Holds(letter.known.clone()),
        Some(Answer::Accepted) => Heard::Accepted,
        Some(Answer::Rejected(stamp)) => Heard::Rejected(stamp),
        Some(Answer::Outdated { floor }) => Heard::Outdated { view, floor },
        Some(Answer::HoldsKnown | Answer::Failed) => Heard::Failed,
        None => Heard::Silent,
    }
}
