//! Responds to proposers and readers as an owner of strong keys. Local and remote requests take the
//! same path.

use std::sync::Arc;

use ringfort_base::id::PartitionId;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::strong::cell;
use ringfort_proto::paxos::wire::{Answer, PaxosStep, StrongRequest};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::{Decision, Pending, StoreError};

/// The limit for the cells in one response. Further requests fail and are retried.
const RESPONSE_BYTES_MAX: usize = 8 * 1024 * 1024;

pub(super) struct Acceptor {
    store: Arc<DiskStore>,
    pub(super) control: Arc<Control>,
    pub(super) cluster: Arc<Cluster>,
}

/// A vote that may be sent once its record is durable.
struct PendingVote {
    partition: PartitionId,
    epoch: u64,
    pending: Option<Pending>,
    answer: Answer,
}

impl Acceptor {
    pub(super) fn new(store: Arc<DiskStore>, control: Arc<Control>, cluster: Arc<Cluster>) -> Self {
        Self {
            store,
            control,
            cluster,
        }
    }

    /// Returns the durable cell, if this node may still serve that epoch.
    pub(super) fn read_locally(
        &self,
        key: &IndexKey,
        epoch: u64,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let was_serving = self.cluster.is_serving();
        let held = self.store.read(key)?;

        let is_late = self
            .control
            .view()
            .assignment(key.partition())
            .is_too_late(epoch);
        if is_late || !was_serving || !self.cluster.is_serving() {
            Err(NodeError::Busy)
        } else {
            Ok(held)
        }
    }

    /// Votes on each request. Returns once every promise and acceptance is durable.
    pub(super) async fn handle_requests(&self, requests: Vec<StrongRequest>) -> Vec<Answer> {
        let view = self.control.view();
        let is_serving = self.cluster.is_serving();
        let mut bytes = 0;
        let start_vote = |request| {
            let vote = if is_serving && bytes < RESPONSE_BYTES_MAX {
                self.vote(&view, request)
            } else {
                Err(Answer::Failed)
            };
            if let Ok(PendingVote {
                answer: Answer::Holds(Some(object)),
                ..
            }) = &vote
            {
                bytes += object.approx_size();
            }
            vote
        };
        let mut votes: Vec<_> = self
            .store
            .journal()
            .together(|| requests.into_iter().map(start_vote).collect());

        // Await the newest record first, so that the task wakes only once.
        for vote in votes.iter_mut().rev() {
            if let Some(pending) = vote.as_mut().ok().and_then(|vote| vote.pending.take())
                && pending.durable().await.is_err()
            {
                *vote = Err(Answer::Failed);
            }
        }

        // Meanwhile this node may have handed a partition to its new owners without this vote.
        let view = self.control.view();
        let is_serving = self.cluster.is_serving();
        let finish_vote = |vote: Result<PendingVote, Answer>| match vote {
            Ok(vote) if view.assignment(vote.partition).is_too_late(vote.epoch) => {
                Answer::Outdated { floor: 0 }
            }
            Ok(_) if !is_serving => Answer::Failed,
            Ok(PendingVote { answer, .. }) | Err(answer) => answer,
        };
        votes.into_iter().map(finish_vote).collect()
    }

    fn vote(&self, view: &View, request: StrongRequest) -> Result<PendingVote, Answer> {
        let StrongRequest {
            key,
            epoch,
            floor,
            step,
        } = request;

        let key = key.get().ok_or(Answer::Failed)?;
        let partition = key.partition();
        if view.assignment(partition).is_over(epoch) {
            return Err(Answer::Outdated { floor: 0 });
        }
        if !view
            .bucket(key.bucket())
            .is_some_and(|known| known.kind.is_strong())
        {
            return Err(Answer::Failed);
        }

        let voted = match step {
            PaxosStep::Read { known } => self.store.read(&key).map(|held| {
                let is_known = known.is_some() && cell::settled(held.as_deref()) == known;
                let answer = if is_known {
                    Answer::HoldsKnown
                } else {
                    Answer::Holds(held.as_deref().cloned().map(Box::new))
                };
                (None, answer)
            }),
            PaxosStep::Prepare { ballot, known } => self.store.vote(&key, floor, |held, next| {
                match cell::promise(held, ballot, next.above) {
                    Ok(object) => {
                        let (promised, accepted) = cell::ballots(Some(&object));
                        assert!(
                            promised >= cell::ballots(held).0,
                            "a promise is never taken back"
                        );
                        assert_eq!(accepted, cell::ballots(held).1, "a promise accepts nothing");

                        let is_known = known == Some(accepted);
                        let answer = if is_known {
                            Answer::HoldsKnown
                        } else {
                            Answer::Holds(Some(Box::new(object.clone())))
                        };
                        Decision::Store(Arc::new(object), answer)
                    }
                    Err(stamp) => Decision::Leave(Answer::Rejected(stamp)),
                }
            }),
            PaxosStep::Accept(proposal) => {
                self.store
                    .vote(&key, floor, |held, _| match cell::accept(held, &proposal) {
                        Ok(()) => Decision::Store(Arc::new(proposal), Answer::Accepted),
                        Err(stamp) => Decision::Leave(Answer::Rejected(stamp)),
                    })
            }
        };

        match voted {
            Ok((pending, answer)) => Ok(PendingVote {
                partition,
                epoch,
                pending,
                answer,
            }),
            Err(StoreError::BelowFloor) => Err(Answer::Outdated {
                floor: self.store.floor(partition),
            }),
            Err(_) => Err(Answer::Failed),
        }
    }
}
