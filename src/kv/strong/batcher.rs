//! Sends the Paxos requests about strong (linearizable) keys to their owners (replicas). Concurrent
//! requests share one message to each owner, and one disk sync on that owner. Reads are batched
//! separately, so that they never wait for a sync.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::acceptor::Acceptor;
use super::promises::PromiseCache;
use super::proposer::ProposerMessage;
use crate::coordinator::batcher::{BatchPermit, Batcher};
use ringfort_base::id::NodeId;
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::object::{Object, Stamp};
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::kv::strong::cell::Ballot;
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_proto::paxos::wire::{PaxosStep, StrongRequest, StrongResponse};
use ringfort_runtime::cluster::transport::{BoxedFuture, Lane};
use ringfort_runtime::worker;

/// The maximum total size of the requests in one message. A larger request gets its own message.
const MESSAGE_BYTES_MAX: usize = 128 * 1024;

/// One request about a key, for several of its owners.
pub(super) struct VoteRequest {
    pub(super) to: Owners,
    pub(super) body: StrongRequest,
    /// The ballot that each reply carries back.
    pub(super) ballot: Ballot,
    /// The key's Paxos state (cell) that the sender already has. An owner that holds the same state
    /// need not send it back.
    pub(super) known_cell: Option<Arc<Object>>,
    pub(super) reply_to: mpsc::Sender<ProposerMessage>,
}

pub(super) struct VoteReply {
    pub(super) from: NodeId,
    pub(super) ballot: Ballot,
    pub(super) vote: OwnerVote,
}

/// An owner's [`StrongResponse`], in the form that the Paxos state machines need.
pub(super) enum OwnerVote {
    Holds(Option<Arc<Object>>),
    Accepted,
    Rejected(Stamp),
    Failed,
    /// No response arrived, possibly because of load.
    NoResponse,
    /// The request predates a change of the partition's owners or a purge of its tombstones.
    Outdated {
        /// The Raft log index of the owner's copy of the cluster's configuration.
        view_index: u64,
        /// The owner's purge floor, a number that rises with each purge.
        purge_floor: u64,
    },
}

/// An owner's response to one message. `answers` is empty if the owner did not respond.
struct OwnerResponse {
    from: NodeId,
    /// The positions of the message's requests in their batch.
    positions: Vec<usize>,
    answers: Vec<StrongResponse>,
    view_index: u64,
    /// The owner's steady (monotonic) clock when it responded. `None` if the owner is this node, or
    /// returned no votes.
    steady_ms: Option<u64>,
}

pub(super) struct VoteBatcher {
    acceptor: Arc<Acceptor>,
    promises: Arc<PromiseCache>,
    read_batcher: Batcher<VoteRequest>,
    vote_batcher: Batcher<VoteRequest>,
}

impl VoteBatcher {
    pub(super) fn new(acceptor: Arc<Acceptor>, promises: Arc<PromiseCache>) -> Self {
        Self {
            acceptor,
            promises,
            read_batcher: Batcher::default(),
            vote_batcher: Batcher::default(),
        }
    }

    /// Sends a request in the next batch. Each owner's [`VoteReply`] arrives on `request.reply_to`
    /// within [`REPLICA_RESPONSE_TIMEOUT`].
    pub(super) fn send(&self, request: VoteRequest) {
        let is_read = matches!(request.body.step, PaxosStep::Read { .. });
        let batcher = if is_read {
            &self.read_batcher
        } else {
            &self.vote_batcher
        };
        let Some(new_batch) = batcher.push(request) else {
            return;
        };

        let acceptor = Arc::clone(&self.acceptor);
        let promises = (!is_read).then(|| Arc::clone(&self.promises));
        worker::spawn_for_request("votes", async move {
            let (requests, permit) = new_batch.start().await;
            send_batch(&acceptor, &requests, permit, promises.as_deref()).await;
        });
    }
}

/// Sends a batch, and passes each vote to its requester. This function, not the proposer, reports
/// failed and rejected votes to the promise cache, because the last vote often arrives after its
/// proposer has ended.
async fn send_batch(
    acceptor: &Arc<Acceptor>,
    requests: &[VoteRequest],
    mut permit: BatchPermit,
    promises: Option<&PromiseCache>,
) {
    let me = acceptor.cluster.identity.node;

    // Split the requests for each owner into messages. Each message is described by its size in
    // bytes and the positions of its requests.
    let mut messages: BTreeMap<NodeId, Vec<(usize, Vec<usize>)>> = BTreeMap::new();
    for (position, request) in requests.iter().enumerate() {
        let size = request.body.approx_size();
        for owner in &request.to {
            let owner_messages = messages.entry(*owner).or_default();
            match owner_messages.last_mut() {
                Some((bytes, positions)) if *bytes + size <= MESSAGE_BYTES_MAX => {
                    *bytes += size;
                    positions.push(position);
                }
                Some(_) | None => owner_messages.push((size, vec![position])),
            }
        }
    }

    let mut in_flight = FuturesUnordered::new();
    for (owner, owner_messages) in messages {
        for (_, positions) in owner_messages {
            let bodies = positions
                .iter()
                .filter_map(|position| requests.get(*position))
                .map(|request| request.body.clone())
                .collect();
            in_flight.push(send_message(acceptor, owner, positions, bodies));
        }
    }

    while let Some(OwnerResponse {
        from,
        positions,
        answers,
        view_index,
        steady_ms,
    }) = in_flight.next().await
    {
        // The first remote response usually completes the majority. Release the permit, so that the
        // next batch can start.
        if from != me && steady_ms.is_some() {
            drop(permit.take());
        }
        if let Some(promises) = promises {
            promises.record_voter(
                from,
                answers
                    .iter()
                    .any(|answer| *answer != StrongResponse::Failed),
            );
        }

        let mut answers = answers.into_iter();
        for request in positions
            .into_iter()
            .filter_map(|position| requests.get(position))
        {
            let vote = to_owner_vote(answers.next(), request, view_index, steady_ms);

            if from != me
                && matches!(
                    (&request.body.step, &vote),
                    (
                        PaxosStep::Accept(_),
                        OwnerVote::Failed | OwnerVote::NoResponse
                    )
                )
                && let Some(key) = request.body.key.to_index_key()
            {
                acceptor.cluster.record_hint(from, &key);
            }

            if let (OwnerVote::Rejected(_), PaxosStep::Accept(_), Some(promises)) =
                (&vote, &request.body.step, promises)
                && let Some(key) = request.body.key.to_index_key()
            {
                promises.revoke(key);
            }

            let _send_result = request
                .reply_to
                .try_send(ProposerMessage::VoteReply(VoteReply {
                    from,
                    ballot: request.ballot,
                    vote,
                }));
        }
    }
}

fn send_message(
    acceptor: &Arc<Acceptor>,
    owner: NodeId,
    positions: Vec<usize>,
    bodies: Vec<StrongRequest>,
) -> BoxedFuture<OwnerResponse> {
    let cluster = &acceptor.cluster;
    let view_index = acceptor.control.view().index;
    if owner == cluster.identity.node {
        let acceptor = Arc::clone(acceptor);
        return Box::pin(async move {
            OwnerResponse {
                from: owner,
                positions,
                answers: acceptor.handle_requests(bodies).await,
                view_index,
                steady_ms: None,
            }
        });
    }

    let frame = RequestFrame {
        view_index,
        ..cluster.request_frame(Request::Paxos(bodies), REPLICA_RESPONSE_TIMEOUT)
    };
    let response = cluster.send_request(
        owner,
        Lane::Requests,
        frame.encode(),
        REPLICA_RESPONSE_TIMEOUT,
    );
    Box::pin(async move {
        match response.await {
            Ok(ResponseFrame {
                response: Response::Paxos(answers),
                view_index,
                steady_ms,
                ..
            }) => OwnerResponse {
                from: owner,
                positions,
                answers,
                view_index,
                steady_ms: Some(steady_ms),
            },
            Ok(_) => OwnerResponse {
                from: owner,
                answers: vec![StrongResponse::Failed; positions.len()],
                positions,
                view_index,
                steady_ms: None,
            },
            Err(_) => OwnerResponse {
                from: owner,
                positions,
                answers: Vec::new(),
                view_index,
                steady_ms: None,
            },
        }
    })
}

fn to_owner_vote(
    answer: Option<StrongResponse>,
    request: &VoteRequest,
    view_index: u64,
    steady_ms: Option<u64>,
) -> OwnerVote {
    match answer {
        Some(StrongResponse::Holds(mut object)) => {
            if let Some((object, owner_ms)) = object.as_mut().zip(steady_ms) {
                object.convert_op_expiry(owner_ms, SteadyTime::now().as_millis());
            }
            OwnerVote::Holds(object.map(Arc::from))
        }
        Some(StrongResponse::HoldsKnown) if request.known_cell.is_some() => {
            OwnerVote::Holds(request.known_cell.clone())
        }
        Some(StrongResponse::Accepted) => OwnerVote::Accepted,
        Some(StrongResponse::Rejected(stamp)) => OwnerVote::Rejected(stamp),
        Some(StrongResponse::Outdated { purge_floor }) => OwnerVote::Outdated {
            view_index,
            purge_floor,
        },
        Some(StrongResponse::HoldsKnown | StrongResponse::Failed) => OwnerVote::Failed,
        None => OwnerVote::NoResponse,
    }
}
