//! Answers a peer's comparison with digests of the data that both nodes own.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::handoff::give::Walk;
use crate::repair::{Repair, shared_buckets};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{HANDOFF_PAGE_OBJECTS, PARTITIONS};
use ringfort_proto::cluster::exchange::Root;
use ringfort_proto::cluster::merkle::{Leaves, Tree};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::message::{Response, Why, WireKey};
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// A page of fingerprints, with its last key if more may follow.
pub(super) type Page = (Vec<(IndexKey, u64)>, Option<IndexKey>);

impl Repair {
    pub fn tell_roots(&self, view: &View, to: NodeId, partitions: &[(PartitionId, u64)]) -> Response {
        if partitions.len() > PARTITIONS {
            return Response::Refused(Why::NotYet);
        }
        let root = |(partition, epoch): &(PartitionId, u64)| -> Option<Root> {
            self.root(view, to, *partition).filter(|_| view.assignment(*partition).epoch == *epoch)
        };
        Response::Roots(partitions.iter().map(root).collect())
    }

    pub async fn tell_leaves(self: &Arc<Self>, view: &View, to: NodeId, partition: PartitionId) -> Response {
        match self.tree_of(view, to, partition).await {
            Some(tree) => Response::Leaves(tree.leaves().to_vec()),
            None => Response::Refused(Why::NotYet),
        }
    }

    pub async fn tell_page_of_leaves(
        self: &Arc<Self>,
        view: &View,
        to: NodeId,
        partition: PartitionId,
        leaves: Leaves,
        after: Option<WireKey>,
    ) -> Response {
        let after = match after.as_ref().map(WireKey::get) {
            Some(None) => return Response::Refused(Why::NotYet),
            Some(Some(after)) => Some(after),
            None => None,
        };
        match self.page_of_leaves(view, to, partition, leaves, after, None).await {
            Some((digests, last)) => {
                let digests = digests.iter().map(|(key, digest)| (WireKey::from(key), *digest)).collect();
                Response::Digests { digests, more: last.is_some() }
            }
            None => Response::Refused(Why::NotYet),
        }
    }

    /// The fingerprints of the newest versions of these keys. A version that is not durable yet can only make the
    /// comparison wait.
    pub fn tell_digests_of(&self, view: &View, partition: PartitionId, keys: Vec<WireKey>) -> Response {
        if !self.handoff.may_give(view, partition) || keys.len() > HANDOFF_PAGE_OBJECTS {
            return Response::Refused(Why::NotYet);
        }
        let mut digests = Vec::new();
        for index_key in keys {
            let Some(key) = index_key.get() else { return Response::Refused(Why::NotYet) };
            let Ok(newest) = self.store.newest(&key) else { return Response::Refused(Why::NotYet) };
            digests.extend(newest.map(|object| (index_key, object.fingerprint())));
        }
        Response::Digests { digests, more: false }
    }

    fn walk(&self, view: &View, other: NodeId, partition: PartitionId, after: Option<IndexKey>) -> Option<Walk> {
        let buckets = shared_buckets(view, self.cluster.who.node, other, partition);
        self.handoff.may_give(view, partition).then_some(Walk { partition, buckets, after })
    }

    /// The current tree over the buckets of a partition that both nodes own. `None` if it cannot be read, or if this
    /// node may not be a source of the partition.
    pub(super) async fn tree_of(self: &Arc<Self>, view: &View, other: NodeId, partition: PartitionId) -> Option<Tree> {
        let walk = self.walk(view, other, partition, None)?;
        let this = self.clone();
        let tree = worker::block("making a partition's tree", move || {
            this.keys.wait_for_whole_index()?;
            let mut tree = Tree::default();
            walk.visit(&this.store, &mut |key, object| {
                tree.add(key.as_bytes(), object.fingerprint());
                ControlFlow::Continue(())
            })?;
            Ok(tree)
        });
        tree.await.ok()
    }

    /// The fingerprints in `leaves` after the key `after`: up to `until` if that is given, otherwise one page.
    pub(super) async fn page_of_leaves(
        self: &Arc<Self>,
        view: &View,
        other: NodeId,
        partition: PartitionId,
        leaves: Leaves,
        after: Option<IndexKey>,
        until: Option<Option<IndexKey>>,
    ) -> Option<Page> {
        let walk = self.walk(view, other, partition, after)?;
        let this = self.clone();
        let page = worker::block("reading a page of a partition's leaves", move || -> Result<Page, NodeError> {
            this.keys.wait_for_whole_index()?;
            let mut digests: Vec<(IndexKey, u64)> = Vec::new();
            let mut last = None;
            walk.visit(&this.store, &mut |key, object| {
                let is_behind = until.as_ref().is_some_and(|end| end.as_ref().is_some_and(|end| key > end));
                let is_full = until.is_none() && digests.len() >= HANDOFF_PAGE_OBJECTS;
                if is_behind || is_full {
                    last = digests.last().map(|(key, _)| key.clone());
                    return ControlFlow::Break(());
                }
                if leaves.has(key.as_bytes()) {
                    digests.push((key.clone(), object.fingerprint()));
                }
                ControlFlow::Continue(())
            })?;
            Ok((digests, last))
        });
        page.await.ok()
    }
}
