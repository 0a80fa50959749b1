//! The Paxos acceptor. It responds to proposers and readers of the strong (linearizable) keys that
//! this node owns (replicates). Requests from this node and from peers take the same path. A *cell*
//! is the stored Paxos state of one key.

use std::sync::Arc;

use ringfort_base::id::PartitionId;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::strong::cell;
use ringfort_proto::paxos::wire::{PaxosStep, StrongRequest, StrongResponse};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::{Decision, PendingCommit, StoreError};

/// The size limit for the cells in one response. Once it is reached, the batch's remaining requests
/// fail, and their sender retries them.
const RESPONSE_BYTES_MAX: usize = 8 * 1024 * 1024;

pub(super) struct Acceptor {
    store: Arc<DiskStore>,
    pub(super) control: Arc<Control>,
    pub(super) cluster: Arc<Cluster>,
}

/// A vote that may be sent once its journal record is durable.
struct PendingVote {
    partition: PartitionId,
    epoch: u64,
    pending_commit: Option<PendingCommit>,
    response: StrongResponse,
}

impl Acceptor {
    pub(super) fn new(store: Arc<DiskStore>, control: Arc<Control>, cluster: Arc<Cluster>) -> Self {
        Self {
            store,
            control,
            cluster,
        }
    }

    /// Returns the durable cell. Fails if this node is not ready to serve, or if `epoch` (the
    /// version of the partition's owner assignment) is outdated.
    pub(super) fn read_locally(
        &self,
        key: &IndexKey,
        epoch: u64,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let was_serving = self.cluster.is_serving();
        let stored_cell = self.store.read(key)?;

        let is_epoch_outdated = self
            .control
            .view()
            .assignment(key.partition())
            .is_too_late_to_ack(epoch);
        if is_epoch_outdated || !was_serving || !self.cluster.is_serving() {
            Err(NodeError::Busy)
        } else {
            Ok(stored_cell)
        }
    }

    /// Votes on each request. Returns once every promise and acceptance is durable.
    pub(super) async fn handle_requests(
        &self,
        requests: Vec<StrongRequest>,
    ) -> Vec<StrongResponse> {
        let view = self.control.view();
        let is_serving = self.cluster.is_serving();
        let mut response_bytes = 0;
        let start_vote = |request| {
            let vote = if is_serving && response_bytes < RESPONSE_BYTES_MAX {
                self.vote(&view, request)
            } else {
                Err(StrongResponse::Failed)
            };
            if let Ok(PendingVote {
                response: StrongResponse::State(Some(object)),
                ..
            }) = &vote
            {
                response_bytes += object.approx_size();
            }
            vote
        };
        let mut votes: Vec<_> = self
            .store
            .journal()
            .batch_submissions(|| requests.into_iter().map(start_vote).collect());

        // Await the newest journal record first. Once it is durable, so are the earlier records,
        // and the task wakes only once.
        for vote in votes.iter_mut().rev() {
            if let Some(pending_commit) = vote
                .as_mut()
                .ok()
                .and_then(|vote| vote.pending_commit.take())
                && pending_commit.wait_durable().await.is_err()
            {
                *vote = Err(StrongResponse::Failed);
            }
        }

        // The partition may have moved during the wait, and its new owners may have copied it
        // before a vote was durable. Such a vote must not count towards a majority.
        let view = self.control.view();
        let is_serving = self.cluster.is_serving();
        let finish_vote = |vote: Result<PendingVote, StrongResponse>| match vote {
            Ok(vote)
                if view
                    .assignment(vote.partition)
                    .is_too_late_to_ack(vote.epoch) =>
            {
                StrongResponse::Outdated { purge_floor: 0 }
            }
            Ok(_) if !is_serving => StrongResponse::Failed,
            Ok(PendingVote { response, .. }) | Err(response) => response,
        };
        votes.into_iter().map(finish_vote).collect()
    }

    fn vote(&self, view: &View, request: StrongRequest) -> Result<PendingVote, StrongResponse> {
        let StrongRequest {
            key,
            epoch,
            purge_floor,
            step,
        } = request;

        let key = key.to_index_key().ok_or(StrongResponse::Failed)?;
        let partition = key.partition();
        if view.assignment(partition).is_stale_epoch(epoch) {
            return Err(StrongResponse::Outdated { purge_floor: 0 });
        }
        if !view
            .bucket_info(key.bucket())
            .is_some_and(|bucket_info| bucket_info.kind.is_strong())
        {
            return Err(StrongResponse::Failed);
        }

        // On a standby, even a promise could outrank the primary's later writes to the key.
        if !matches!(step, PaxosStep::Read { .. }) && !view.state.accepts_writes_to(key.bucket()) {
            return Err(StrongResponse::Failed);
        }

        let vote_result = match step {
            PaxosStep::Read { known_ballot } => self.store.read(&key).map(|stored_cell| {
                let sender_has_cell = known_ballot.is_some()
                    && cell::settled_ballot(stored_cell.as_deref()) == known_ballot;
                let response = if sender_has_cell {
                    StrongResponse::KnownState
                } else {
                    StrongResponse::State(stored_cell.as_deref().cloned().map(Box::new))
                };
                (None, response)
            }),
            PaxosStep::Prepare {
                ballot,
                known_ballot,
            } => self
                .store
                .update_for_proposal(&key, purge_floor, |stored_cell, next_version| {
                    match cell::promise(stored_cell, ballot, next_version.highest_purged_timestamp)
                    {
                        Ok(object) => {
                            let (promised_ballot, accepted_ballot) = cell::ballots(Some(&object));
                            assert!(
                                promised_ballot >= cell::ballots(stored_cell).0,
                                "a promise is never taken back"
                            );
                            assert_eq!(
                                accepted_ballot,
                                cell::ballots(stored_cell).1,
                                "a promise accepts nothing"
                            );

                            let sender_has_cell = known_ballot == Some(accepted_ballot);
                            let response = if sender_has_cell {
                                StrongResponse::KnownState
                            } else {
                                StrongResponse::State(Some(Box::new(object.clone())))
                            };
                            Decision::Store(Arc::new(object), response)
                        }
                        Err(stamp_to_exceed) => {
                            Decision::Keep(StrongResponse::Rejected(stamp_to_exceed))
                        }
                    }
                }),
            PaxosStep::Accept(proposal) => {
                self.store
                    .update_for_proposal(&key, purge_floor, |stored_cell, _| {
                        match cell::accept(stored_cell, &proposal) {
                            Ok(()) => Decision::Store(Arc::new(proposal), StrongResponse::Accepted),
                            Err(stamp_to_exceed) => {
                                Decision::Keep(StrongResponse::Rejected(stamp_to_exceed))
                            }
                        }
                    })
            }
        };

        match vote_result {
            Ok((pending_commit, response)) => Ok(PendingVote {
                partition,
                epoch,
                pending_commit,
                response,
            }),
            Err(StoreError::BelowPurgeFloor) => Err(StrongResponse::Outdated {
                purge_floor: self.store.purge_floor(partition),
            }),
            Err(_) => Err(StrongResponse::Failed),
        }
    }
}
