//! Merges whole objects, from a second site or a backup, on a write quorum of their owners. Any
//! node can do it.

use std::collections::BTreeMap;

use futures_util::future::{join, join_all};

use super::write_rules;
use crate::Keys;
use ringfort_base::id::NodeId;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::owners_of;
use ringfort_proto::message::{Merge, Merged, Request, RequestFrame, Response, Sealed, WireKey};
use ringfort_runtime::cluster::view::{Lane, View};
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::StoreError;

/// Limit for the objects in one message. A larger object gets its own message.
const MESSAGE_BYTES: usize = 128 * 1024;

pub struct Foreign {
    pub key: IndexKey,
    pub object: Object,
    /// This cluster's floor before the other one read the object.
    pub floor: u64,
}

impl Keys {
    /// Returns for each object whether it is durable on a quorum. `false` means that a purge or a
    /// new layout intervened, and the caller must read the object again. An error means that too
    /// few owners accepted it.
    pub async fn absorb(&self, view: &View, all: &[Foreign]) -> Vec<Result<bool, NodeError>> {
        let rules: Vec<_> = all
            .iter()
            .map(|one| write_rules(view, &one.key, None).unwrap_or_default())
            .collect();
        let mut shares: BTreeMap<NodeId, Vec<(usize, &Foreign)>> = BTreeMap::new();
        for (share, rules) in all.iter().enumerate().zip(&rules) {
            owners_of(rules)
                .into_iter()
                .for_each(|owner| shares.entry(owner).or_default().push(share));
        }
        let mine = shares.remove(&self.me()).unwrap_or_default();
        let others = join_all(
            shares
                .iter()
                .map(|(owner, share)| self.absorb_at(view, *owner, share)),
        );
        let (others, here) = join(others, self.absorb_here(view, &mine)).await;
        let mut answers: BTreeMap<usize, Vec<(NodeId, Merged)>> = BTreeMap::new();
        for ((owner, share), merged) in shares
            .iter()
            .zip(others)
            .chain([((&self.me(), &mine), here)])
        {
            for ((at, one), merged) in share.iter().zip(merged) {
                if let Merged::BelowFloor(floor) = merged {
                    self.0.store.raise_floor(one.key.partition(), floor);
                }
                answers.entry(*at).or_default().push((*owner, merged));
            }
        }
        let now = self.view();
        let mut outcomes = Vec::with_capacity(all.len());
        for (at, (one, rules)) in all.iter().zip(&rules).enumerate() {
            let (held, missed): (Vec<_>, Vec<_>) = answers
                .remove(&at)
                .into_iter()
                .flatten()
                .partition(|(_, merged)| matches!(merged, Merged::Held(_)));
            let held: Vec<NodeId> = held.into_iter().map(|(owner, _)| owner).collect();
            for (owner, _) in missed
                .iter()
                .filter(|(owner, _)| *owner != self.me() && !held.is_empty())
            {
                self.0.cluster.missed(*owner, &one.key);
            }
            let has_moved = now.assignment(one.key.partition()).epoch
                != view.assignment(one.key.partition()).epoch;
            let unmet = rules.iter().find(|rule| !rule.is_met(&held, 0));
            let is_refused = !has_moved && missed.iter().all(|(_, why)| *why == Merged::Refused);
            outcomes.push(match unmet {
                Some(rule) if is_refused => Err(NodeError::TooFewOwners {
                    answered: held.len(),
                    need: rule.need,
                }),
                _ => Ok(unmet.is_none() && !has_moved && !held.is_empty()),
            });
        }
        outcomes
    }

    async fn absorb_here(&self, view: &View, share: &[(usize, &Foreign)]) -> Vec<Merged> {
        let start = |(_, Foreign { key, object, floor }): &(usize, &Foreign)| {
            let known = view
                .bucket(key.bucket())
                .filter(|_| self.0.cluster.is_serving())
                .ok_or(Merged::Refused)?;
            match self.0.store.merge(key, object, known.kind, *floor) {
                Err(StoreError::BelowFloor) => {
                    Err(Merged::BelowFloor(self.0.store.floor(key.partition())))
                }
                merged => merged.map_err(|_refused| Merged::Refused),
            }
        };
        let started: Vec<_> = self
            .0
            .store
            .journal()
            .together(|| share.iter().map(start).collect());
        let mut all = Vec::with_capacity(started.len());
        for one in started {
            all.push(match one {
                Ok(Some(pending)) => pending
                    .durable()
                    .await
                    .map_or(Merged::Refused, |_| Merged::Held(None)),
                Ok(None) => Merged::Held(None),
                Err(refused) => refused,
            });
        }
        all
    }

    async fn absorb_at(
        &self,
        view: &View,
        owner: NodeId,
        share: &[(usize, &Foreign)],
    ) -> Vec<Merged> {
        let mut messages = Vec::<Vec<Merge>>::new();
        let mut bytes = 0;
        for (_, Foreign { key, object, floor }) in share {
            let epoch = view.assignment(key.partition()).epoch;
            let merge = Merge {
                key: WireKey::from(key),
                object: Sealed::of(key, object),
                epoch,
                floor: *floor,
            };
            bytes += merge.approx_size();
            if let Some(last) = messages.last_mut().filter(|_| bytes <= MESSAGE_BYTES) {
                last.push(merge);
            } else {
                bytes = merge.approx_size();
                messages.push(vec![merge]);
            }
        }
        let send = |merges: Vec<Merge>| async move {
            let count = merges.len();
            let cluster = &self.0.cluster;
            let frame = RequestFrame {
                view: view.index,
                ..cluster.frame(Request::Merges(merges), ANSWER_BUDGET)
            };
            if cluster.is_up(owner)
                && let Ok(answer) = cluster
                    .ask(owner, Lane::Requests, frame.encode(), ANSWER_BUDGET)
                    .await
                && let Response::Merged(merged) = answer.response
                && merged.len() == count
            {
                return merged;
            }
            vec![Merged::Refused; count]
        };
        join_all(messages.into_iter().map(send)).await.concat()
    }
}
