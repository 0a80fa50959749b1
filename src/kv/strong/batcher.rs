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
use ringfort_base::time::MonotonicTime;
use ringfort_proto::kv::object::{Object, Stamp};
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::kv::strong::cell::Ballot;
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_proto::paxos::wire::{PaxosStep, StrongRequest, StrongResponse};
use ringfort_runtime::cluster::transport::{BoxedFuture, Lane};
use ringfort_runtime::worker;

/// The maximum total size of the requests in one message. A larger request gets its own message.
const MESSAGE_BYTES_MAX: usize = 128 * 1024;

/// One Paxos request about a key, addressed to several of the key's owners.
pub(super) struct VoteRequest {
    pub(super) recipients: Owners,
    /// The Paxos request that is sent to each recipient.
    pub(super) body: StrongRequest,
    /// The request's ballot, which is copied into each [`VoteReply`].
    pub(super) ballot: Ballot,
    /// The sender's copy of the key's Paxos state (its cell). An owner with the same state omits
    /// the state from its reply.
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
    CurrentCell(Option<Arc<Object>>),
    Accepted,
    Rejected(Stamp),
    Failed,
    /// No response arrived, possibly because of load.
    NoResponse,
    /// The request is stale: the partition's owners have since changed, or its tombstones were
    /// purged.
    Outdated {
        /// The Raft log index up to which the owner has applied the cluster configuration.
        view_index: u64,
        /// The owner's purge floor for the partition: the generation number of its tombstone
        /// purges. The owner refuses a proposal that began at a lower floor.
        purge_floor: u64,
    },
}

/// An owner's response to one message. `responses` is empty if the owner did not respond.
struct OwnerResponse {
    from: NodeId,
    /// For each request in the message, its index in the batch.
    request_indexes: Vec<usize>,
    responses: Vec<StrongResponse>,
    view_index: u64,
    /// The owner's monotonic time when it responded. `None` if the owner is this node, or returned
    /// no votes.
    monotonic_ms: Option<u64>,
}

pub(super) struct VoteBatcher {
    acceptor: Arc<Acceptor>,
    promises: Arc<PromiseCache>,
    read_batcher: Batcher<VoteRequest>,
    write_batcher: Batcher<VoteRequest>,
}

impl VoteBatcher {
    pub(super) fn new(acceptor: Arc<Acceptor>, promises: Arc<PromiseCache>) -> Self {
        Self {
            acceptor,
            promises,
            read_batcher: Batcher::default(),
            write_batcher: Batcher::default(),
        }
    }

    /// Sends a request in the next batch. Each owner's [`VoteReply`] arrives on `request.reply_to`.
    /// A remote owner that does not respond within [`REPLICA_RESPONSE_TIMEOUT`] yields
    /// `NoResponse`.
    pub(super) fn send(&self, request: VoteRequest) {
        let is_read = matches!(request.body.step, PaxosStep::Read { .. });
        let batcher = if is_read {
            &self.read_batcher
        } else {
            &self.write_batcher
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

/// Sends a batch, and passes each vote to its requester.
///
/// `promises` is the cache that lets a proposal skip the prepare round. This function records
/// failing owners there, and revokes a key's promise if an owner rejects an accept request. The
/// proposer cannot do that, because it often ends before the last vote arrives.
async fn send_batch(
    acceptor: &Arc<Acceptor>,
    requests: &[VoteRequest],
    mut permit: BatchPermit,
    promises: Option<&PromiseCache>,
) {
    let local_node = acceptor.cluster.identity.node;

    // Split the requests for each owner into messages. Each tuple describes one message: its size
    // in bytes, and the indexes of its requests in `requests`.
    let mut messages_by_owner: BTreeMap<NodeId, Vec<(usize, Vec<usize>)>> = BTreeMap::new();
    for (index, request) in requests.iter().enumerate() {
        let request_bytes = request.body.approx_size();
        for owner in &request.recipients {
            let owner_messages = messages_by_owner.entry(*owner).or_default();
            match owner_messages.last_mut() {
                Some((message_bytes, request_indexes))
                    if *message_bytes + request_bytes <= MESSAGE_BYTES_MAX =>
                {
                    *message_bytes += request_bytes;
                    request_indexes.push(index);
                }
                Some(_) | None => owner_messages.push((request_bytes, vec![index])),
            }
        }
    }

    let mut in_flight = FuturesUnordered::new();
    for (owner, owner_messages) in messages_by_owner {
        for (_, request_indexes) in owner_messages {
            let paxos_requests = request_indexes
                .iter()
                .filter_map(|index| requests.get(*index))
                .map(|request| request.body.clone())
                .collect();
            in_flight.push(send_message(
                acceptor,
                owner,
                request_indexes,
                paxos_requests,
            ));
        }
    }

    while let Some(OwnerResponse {
        from,
        request_indexes,
        responses,
        view_index,
        monotonic_ms,
    }) = in_flight.next().await
    {
        // This node's vote and the first remote response usually form a majority. Release the
        // permit, so that the next batch can start.
        if from != local_node && monotonic_ms.is_some() {
            drop(permit.take());
        }
        if let Some(promises) = promises {
            promises.record_owner_response(
                from,
                responses
                    .iter()
                    .any(|response| *response != StrongResponse::Failed),
            );
        }

        let mut responses = responses.into_iter();
        for request in request_indexes
            .into_iter()
            .filter_map(|index| requests.get(index))
        {
            let vote = to_owner_vote(responses.next(), request, view_index, monotonic_ms);

            if from != local_node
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
    request_indexes: Vec<usize>,
    paxos_requests: Vec<StrongRequest>,
) -> BoxedFuture<OwnerResponse> {
    let cluster = &acceptor.cluster;
    let view_index = acceptor.control.view().index;
    if owner == cluster.identity.node {
        let acceptor = Arc::clone(acceptor);
        return Box::pin(async move {
            OwnerResponse {
                from: owner,
                request_indexes,
                responses: acceptor.handle_requests(paxos_requests).await,
                view_index,
                monotonic_ms: None,
            }
        });
    }

    let frame = RequestFrame {
        view_index,
        ..cluster.request_frame(Request::Paxos(paxos_requests), REPLICA_RESPONSE_TIMEOUT)
    };
    let response_future = cluster.send_request(
        owner,
        Lane::Foreground,
        frame.encode(),
        REPLICA_RESPONSE_TIMEOUT,
    );
    Box::pin(async move {
        match response_future.await {
            Ok(ResponseFrame {
                response: Response::Paxos(responses),
                view_index,
                monotonic_ms,
                ..
            }) => OwnerResponse {
                from: owner,
                request_indexes,
                responses,
                view_index,
                monotonic_ms: Some(monotonic_ms),
            },
            Ok(_) => OwnerResponse {
                from: owner,
                responses: vec![StrongResponse::Failed; request_indexes.len()],
                request_indexes,
                view_index,
                monotonic_ms: None,
            },
            Err(_) => OwnerResponse {
                from: owner,
                request_indexes,
                responses: Vec::new(),
                view_index,
                monotonic_ms: None,
            },
        }
    })
}

fn to_owner_vote(
    response: Option<StrongResponse>,
    request: &VoteRequest,
    view_index: u64,
    monotonic_ms: Option<u64>,
) -> OwnerVote {
    match response {
        Some(StrongResponse::State(mut object)) => {
            if let Some((object, owner_now_ms)) = object.as_mut().zip(monotonic_ms) {
                object.convert_dedup_expiry(owner_now_ms, MonotonicTime::now().as_millis());
            }
            OwnerVote::CurrentCell(object.map(Arc::from))
        }
        Some(StrongResponse::KnownState) if request.known_cell.is_some() => {
            OwnerVote::CurrentCell(request.known_cell.clone())
        }
        Some(StrongResponse::Accepted) => OwnerVote::Accepted,
        Some(StrongResponse::Rejected(stamp)) => OwnerVote::Rejected(stamp),
        Some(StrongResponse::Outdated { purge_floor }) => OwnerVote::Outdated {
            view_index,
            purge_floor,
        },
        Some(StrongResponse::KnownState | StrongResponse::Failed) => OwnerVote::Failed,
        None => OwnerVote::NoResponse,
    }
}
