//! Responds to a peer's anti-entropy requests, with Merkle trees and digests of the data that both
//! nodes replicate. A digest is a key with its object's fingerprint (content hash).

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crate::repair::{Repair, add_count};
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::{HANDOFF_PAGE_OBJECTS, PARTITIONS};
use ringfort_base::time;
use ringfort_proto::cluster::exchange::MerkleRoot;
use ringfort_proto::cluster::merkle::{self, BucketTree, SearchScope};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{RangeChecksum, RefusalReason, Response};
use ringfort_runtime::budget::Priority;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::{PeerError, into_peer_response};
use ringfort_runtime::worker;
use ringfort_store::partition::StoreError;

/// A page of digests ends after this many bytes have been scanned, which is about 20,000 small
/// keys.
const SCANNED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A page also ends after this time, so that a slow disk does not delay the response.
const PAGE_TIME_MAX: Duration = Duration::from_millis(250);

/// A range of a partition's keys to scan, limited to the buckets and Merkle leaves in `scope`.
pub(super) struct DigestScan {
    pub partition: PartitionId,
    pub scope: SearchScope,
    pub after: Option<IndexKey>,
    /// The inclusive upper bound. `None` means the end of the partition.
    pub until: Option<IndexKey>,
}

/// The first page of results of a [`DigestScan`].
#[derive(Clone, Default)]
pub(super) struct DigestPage {
    pub digests: Vec<(IndexKey, u64)>,
    /// The last visited key with its fingerprint, if the page ends before the range does.
    pub cursor: Option<(IndexKey, u64)>,
}

impl DigestPage {
    pub fn checksum(&self) -> u64 {
        self.digests.iter().fold(0, |sum, (key, fingerprint)| {
            sum.wrapping_add(merkle::entry_hash(key.as_bytes(), *fingerprint))
        })
    }

    /// Builds the response. The peer resumes the scan after the response's last key. So the cursor
    /// is sent as the last digest, even if its key is outside the requested Merkle leaves.
    fn into_response(self) -> Response {
        let unlisted_cursor = match &self.cursor {
            Some(cursor) if self.digests.last() != Some(cursor) => Some(cursor),
            _ => None,
        };
        let digests = self
            .digests
            .iter()
            .chain(unlisted_cursor)
            .map(|(key, fingerprint)| (WireKey::from(key), *fingerprint))
            .collect();
        Response::Digests {
            digests,
            has_more: self.cursor.is_some(),
        }
    }
}

impl Repair {
    /// Responds with the Merkle root of each partition in `partition_epochs`. A root is `None` if
    /// this node has none, or if its epoch (the version of the partition's assignment) differs from
    /// the peer's.
    pub async fn handle_roots_request(
        &self,
        view: &View,
        peer: NodeId,
        partition_epochs: &[(PartitionId, u64)],
    ) -> Response {
        if partition_epochs.len() > PARTITIONS {
            return into_peer_response(Err(PeerError::TooLarge));
        }
        if self.wait_for_index().await.is_none() {
            return Response::Refused(RefusalReason::Unavailable);
        }

        let root_of = |(partition, epoch): &(PartitionId, u64)| -> Option<MerkleRoot> {
            if view.assignment(*partition).epoch == *epoch {
                self.merkle_root(view, peer, *partition)
            } else {
                None
            }
        };
        Response::MerkleRoots(partition_epochs.iter().map(root_of).collect())
    }

    /// Responds with the Merkle trees of the buckets that both nodes own in this partition.
    pub async fn handle_trees_request(
        &self,
        view: &View,
        peer: NodeId,
        partition: PartitionId,
    ) -> Response {
        match self.shared_merkle_trees(view, peer, partition).await {
            Some(trees) => Response::MerkleTrees(trees),
            None => Response::Refused(RefusalReason::Unavailable),
        }
    }

    /// Compares the peer's checksum of a key range with the local checksum. Responds with
    /// `Received` if the whole range matches, and otherwise with a page of digests.
    pub async fn handle_range_checksum(
        self: &Arc<Self>,
        view: &View,
        peer: NodeId,
        partition: PartitionId,
        range: RangeChecksum,
    ) -> Response {
        let bounds = [range.after_key, range.last_key];
        let page = self
            .page_for_peer(view, peer, partition, range.scope, bounds)
            .await;

        match page {
            Ok(page) if page.cursor.is_none() && page.checksum() == range.sum => Response::Received,
            Ok(page) => page.into_response(),
            Err(error) => into_peer_response(Err(error)),
        }
    }

    /// Responds with the fingerprints of the newest versions of these keys. It is safe to report a
    /// version that is not durable yet: at worst, that delays the comparison.
    pub async fn handle_digests_by_key(
        &self,
        view: &View,
        partition: PartitionId,
        keys: Vec<WireKey>,
    ) -> Response {
        into_peer_response(self.read_digests(view, partition, keys).await)
    }

    async fn read_digests(
        &self,
        view: &View,
        partition: PartitionId,
        keys: Vec<WireKey>,
    ) -> Result<Response, PeerError> {
        if keys.len() > HANDOFF_PAGE_OBJECTS {
            return Err(PeerError::TooLarge);
        }
        if !self.handoff.may_be_source(view, partition) {
            return Err(PeerError::NotReady);
        }

        let parsed_keys = keys
            .iter()
            .map(WireKey::to_index_key)
            .collect::<Option<_>>()
            .ok_or(PeerError::MalformedKey)?;

        let mut digests = Vec::new();
        for (key, fingerprint) in keys
            .into_iter()
            .zip(self.local_fingerprints(parsed_keys).await?)
        {
            if let Some(fingerprint) = fingerprint? {
                digests.push((key, fingerprint));
            }
        }
        Ok(Response::Digests {
            digests,
            has_more: false,
        })
    }

    /// Returns the fingerprints of the newest local versions. Each key may cost a disk read, so
    /// this uses a blocking thread.
    pub(super) async fn local_fingerprints(
        &self,
        keys: Vec<IndexKey>,
    ) -> Result<Vec<Result<Option<u64>, StoreError>>, NodeError> {
        let store = Arc::clone(&self.store);
        let read_fingerprint = move |key: &IndexKey| {
            store
                .read_newest(key)
                .map(|newest| newest.map(|object| object.fingerprint()))
        };
        worker::run_blocking("comparing keys", move || {
            Ok(keys.iter().map(read_fingerprint).collect())
        })
        .await
    }

    /// Returns the current trees of the buckets that both nodes own.
    pub(super) async fn shared_merkle_trees(
        &self,
        view: &View,
        peer: NodeId,
        partition: PartitionId,
    ) -> Option<Vec<BucketTree>> {
        self.wait_for_index().await?;
        let is_shared = self.shared_bucket_filter(view, peer, partition)?;
        self.store
            .summaries()
            .read(partition, |summary| summary.trees(is_shared))
    }

    /// Limits a scope to the buckets that both nodes own. Returns `None` if the partition cannot be
    /// compared.
    pub(super) fn shared_scope(
        &self,
        view: &View,
        peer: NodeId,
        partition: PartitionId,
        mut scope: SearchScope,
    ) -> Option<SearchScope> {
        let is_shared = self.shared_bucket_filter(view, peer, partition)?;
        scope.buckets.retain(|bucket| is_shared(*bucket));
        self.store.summaries().read(partition, |_| scope)
    }

    async fn page_for_peer(
        self: &Arc<Self>,
        view: &View,
        peer: NodeId,
        partition: PartitionId,
        scope: SearchScope,
        bounds: [Option<WireKey>; 2],
    ) -> Result<DigestPage, PeerError> {
        let [after, until] = bounds.map(|bound| {
            bound
                .map(|key| key.to_index_key().ok_or(PeerError::MalformedKey))
                .transpose()
        });

        // Include the buckets that the peer is about to own, not only those that both nodes own
        // now. The peer also uses this request to recover a key range that disk damage has
        // destroyed, and would treat an omitted bucket as having no keys there.
        let (local_node, assignment) = (self.cluster.identity.node, view.assignment(partition));
        let is_sent_to_peer = |bucket_id: &BucketId| {
            view.bucket_info(*bucket_id)
                .is_some_and(|bucket| assignment.sends_bucket(local_node, peer, bucket.replication))
        };
        let buckets = scope
            .buckets
            .iter()
            .copied()
            .filter(is_sent_to_peer)
            .collect();
        let shared_scope = self
            .shared_scope(view, peer, partition, scope)
            .ok_or(PeerError::NotReady)?;
        let scope = SearchScope {
            buckets,
            ..shared_scope
        };

        let scan = DigestScan {
            partition,
            scope,
            after: after?,
            until: until?,
        };

        self.wait_for_index().await.ok_or(PeerError::NotReady)?;
        let this = Arc::clone(self);
        Ok(self
            .budget
            .run_now(
                Priority::Urgent,
                "searching for differing keys",
                move || this.scan_digest_page(&scan),
            )
            .await?)
    }

    /// Scans one page of digests from the store. Blocks on disk reads.
    pub(super) fn scan_digest_page(&self, scan: &DigestScan) -> Result<DigestPage, NodeError> {
        let started_at = time::mono();
        let until = scan.until.as_ref().map(IndexKey::as_bytes);
        let mut page = DigestPage::default();
        let mut scanned_bytes = 0;
        let mut is_page_done = false;

        for bucket in &scan.scope.buckets {
            // Refuse a range in which disk damage has destroyed keys. The peer would otherwise
            // assume that the lost keys do not exist.
            let bounds = [scan.after.as_ref(), scan.until.as_ref()];
            if self
                .store
                .gaps()
                .affects_listing(scan.partition, *bucket, scan.scope.leaves, bounds)
            {
                return Err(NodeError::Corrupt {
                    detail: format!("a part of partition {} is lost", scan.partition),
                });
            }

            let scan_result = self.store.scan_bucket_raw(
                scan.partition,
                *bucket,
                scan.after.as_ref(),
                &mut |entry| {
                    is_page_done = until.is_some_and(|until| entry.key > until);
                    if is_page_done {
                        return Ok(ControlFlow::Break(()));
                    }

                    scanned_bytes += entry.key.len() + entry.encoded_object.len();
                    if scan.scope.leaves.contains_key(entry.key) {
                        page.digests
                            .push((IndexKey::from_validated(entry.key), entry.fingerprint()?));
                    }

                    is_page_done = page.digests.len() >= HANDOFF_PAGE_OBJECTS
                        || scanned_bytes >= SCANNED_BYTES_MAX
                        || started_at.elapsed() >= PAGE_TIME_MAX;
                    if is_page_done && until != Some(entry.key) {
                        page.cursor =
                            Some((IndexKey::from_validated(entry.key), entry.fingerprint()?));
                    }
                    Ok(if is_page_done {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    })
                },
            );
            scan_result.inspect_err(|_| self.scrubber.request_scrub(scan.partition))?;
            if is_page_done {
                break;
            }
        }

        add_count(&self.counters.searched_bytes, scanned_bytes);
        Ok(page)
    }
}
