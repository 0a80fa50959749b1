//! Merges whole objects, from a second site or a backup, on a write quorum of their owners. The
//! node that does so need not be an owner.

use std::collections::BTreeMap;

use futures_util::future::{join, join_all};

use super::write_rules;
use crate::Keys;
use ringfort_base::id::NodeId;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::owners_of;
use ringfort_proto::kv::wire::{Sealed, WireKey};
use ringfort_proto::message::{Merge, Merged, Request, RequestFrame, Response};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::StoreError;

/// The limit for the objects in one message. A larger object gets its own message.
const MESSAGE_BYTES: usize = 128 * 1024;

/// An object that was not written in this cluster.
pub struct Foreign {
    pub key: IndexKey,
    pub object: Object,
    /// This cluster's purge floor from before the other cluster read the object.
    pub floor: u64,
}

impl Keys {
    /// Merges the objects, and returns for each whether it is durable on a quorum. `false` means
    /// that a purge or a new layout intervened, and the caller must read the object again. An error
    /// means that too few owners accepted it.
    pub async fn absorb(&self, view: &View, objects: &[Foreign]) -> Vec<Result<bool, NodeError>> {
        let rules: Vec<_> = objects
            .iter()
            .map(|foreign| write_rules(view, &foreign.key, None).unwrap_or_default())
            .collect();

        // An owner's share lists the objects that it must merge, each with its index in `objects`.
        let mut shares: BTreeMap<NodeId, Vec<(usize, &Foreign)>> = BTreeMap::new();
        for (share, rules) in objects.iter().enumerate().zip(&rules) {
            for owner in owners_of(rules) {
                shares.entry(owner).or_default().push(share);
            }
        }

        let local_share = shares.remove(&self.me()).unwrap_or_default();
        let remote_results = join_all(
            shares
                .iter()
                .map(|(owner, share)| self.absorb_remotely(view, *owner, share)),
        );
        let (remote_results, local_results) =
            join(remote_results, self.absorb_locally(view, &local_share)).await;

        let mut results: BTreeMap<usize, Vec<(NodeId, Merged)>> = BTreeMap::new();
        for ((owner, share), merged) in shares
            .iter()
            .zip(remote_results)
            .chain([((&self.me(), &local_share), local_results)])
        {
            for ((index, foreign), merged) in share.iter().zip(merged) {
                if let Merged::BelowFloor(floor) = merged {
                    self.0.store.raise_floor(foreign.key.partition(), floor);
                }
                results.entry(*index).or_default().push((*owner, merged));
            }
        }

        let current_view = self.view();
        let mut outcomes = Vec::with_capacity(objects.len());
        for (index, (foreign, rules)) in objects.iter().zip(&rules).enumerate() {
            let (held, missed): (Vec<_>, Vec<_>) = results
                .remove(&index)
                .into_iter()
                .flatten()
                .partition(|(_, merged)| matches!(merged, Merged::Held(_)));
            let held: Vec<NodeId> = held.into_iter().map(|(owner, _)| owner).collect();

            // A hint only helps if some owner holds the object.
            if !held.is_empty() {
                for (owner, _) in &missed {
                    if *owner != self.me() {
                        self.0.cluster.missed(*owner, &foreign.key);
                    }
                }
            }

            let has_moved = current_view.assignment(foreign.key.partition()).epoch
                != view.assignment(foreign.key.partition()).epoch;
            let unmet = rules.iter().find(|rule| !rule.is_met(&held, 0));
            let is_refused =
                !has_moved && missed.iter().all(|(_, merged)| *merged == Merged::Refused);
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

    async fn absorb_locally(&self, view: &View, share: &[(usize, &Foreign)]) -> Vec<Merged> {
        let start = |(_, Foreign { key, object, floor }): &(usize, &Foreign)| {
            let known = match view.bucket(key.bucket()) {
                Some(known) if self.0.cluster.is_serving() => known,
                Some(_) | None => return Err(Merged::Refused),
            };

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

        let mut results = Vec::with_capacity(started.len());
        for merge in started {
            results.push(match merge {
                Ok(Some(pending)) => pending
                    .durable()
                    .await
                    .map_or(Merged::Refused, |_| Merged::Held(None)),
                Ok(None) => Merged::Held(None),
                Err(refused) => refused,
            });
        }
        results
    }

    async fn absorb_remotely(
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

            if bytes <= MESSAGE_BYTES
                && let Some(last) = messages.last_mut()
            {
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
                && let Ok(reply) = cluster
                    .send_request(owner, Lane::Requests, frame.encode(), ANSWER_BUDGET)
                    .await
                && let Response::Merged(merged) = reply.response
                && merged.len() == count
            {
                return merged;
            }
            vec![Merged::Refused; count]
        };
        join_all(messages.into_iter().map(send)).await.concat()
    }
}
