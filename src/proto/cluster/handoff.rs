//! Ownership handoff copies a partition from its old owners (the sources) to a new owner. The state
//! machine [`Pull`] decides what to request from which source. Its caller does all I/O and the rate
//! limiting.
//!
//! If this node has no data of the partition, the first source sends all its objects. Once this
//! node has data, a source sends digests (hashes of its objects) and then only the objects that
//! differ. So each object crosses the network once, even if the first source fails midway or a new
//! phase of the ownership change restarts the pull. Received objects are merged with local objects
//! and never overwrite them, because client writes continue during the handoff.
//!
//! A source counts as *merged* once all its objects are durable here. If this node crashes earlier,
//! it starts the pull again. The caller stops the pull once enough sources are merged; the `ring`
//! module decides how many are enough.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;

/// The pause after every source has refused or timed out.
pub const RETRY_PAUSE_MS: u64 = 500;
/// How long a source may take for one page.
pub const PAGE_TIMEOUT_MS: u64 = 2_000;

/// How much of a partition a node holds before it pulls the partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalCopy {
    /// No data, or so little that comparing digests would not reduce the transfer.
    Nothing,
    /// Data from an earlier pull or an earlier ownership.
    Partial,
    /// The node is itself a source. It counts as merged, and needs only the objects that differ on
    /// the other sources.
    Complete,
}

/// An action that the caller performs for a [`Pull`]. `K` is the key type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullEffect<K> {
    /// Request the next page of objects.
    RequestObjects {
        from: NodeId,
        /// The response repeats this id, so that responses to earlier requests can be ignored.
        request_id: u64,
        /// The last key received; `None` starts at the beginning.
        after: Option<K>,
    },
    /// Request the next page of digests.
    RequestDigests {
        from: NodeId,
        request_id: u64,
        after: Option<K>,
    },
    /// Request the objects of these keys, whose digests differ from the local digests.
    RequestDiffering {
        from: NodeId,
        request_id: u64,
        /// Sorted in ascending order.
        keys: Vec<K>,
    },
    /// All data of this source is merged and durable. If enough sources are merged according to the
    /// `ring` module, stop. Otherwise call [`Pull::start_next_source`].
    SourceMerged { from: NodeId },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum CopyPhase {
    Objects,
    Digests,
    /// The objects whose digests differed are being fetched. The next page of digests follows.
    DifferingObjects,
}

/// The progress of the copy from one source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SourceCopy<K> {
    source: NodeId,
    phase: CopyPhase,
    last_key: Option<K>,
    /// Whether the source has sent its last page.
    is_last_page: bool,
    /// The deadline of the request in flight.
    deadline_ms: Option<u64>,
    /// The number of received objects that are not durable yet.
    pending_object_count: usize,
}

/// Copies one partition to this node. A pull is valid for one epoch, that is, one version of the
/// partition's ownership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull<K> {
    sources: Vec<NodeId>,
    merged_sources: BTreeSet<NodeId>,
    /// Whether this node already has data of the partition. If so, the pull requests digests first.
    has_local_data: bool,
    /// For each source, the key up to which its data is durable here. A failed copy resumes after
    /// that key.
    ///
    /// Resuming cannot miss a new write to an earlier key. A source sends pages only once it is in
    /// this epoch, and in this epoch every write also goes directly to this node.
    cursors: BTreeMap<NodeId, K>,
    /// The index of the next source to try, modulo the number of sources.
    next_source_index: usize,
    current_copy: Option<SourceCopy<K>>,
    paused_until_ms: u64,
    /// The id of the latest request. Responses to other requests are ignored.
    current_request_id: u64,
    #[serde(skip)]
    pending_effect: Option<PullEffect<K>>,
}

impl<K: Clone> Pull<K> {
    /// Creates an idle pull. `sources` is in order of preference.
    pub fn new(local_node: NodeId, sources: Vec<NodeId>, local_copy: LocalCopy) -> Self {
        let merged_sources = if local_copy == LocalCopy::Complete {
            BTreeSet::from([local_node])
        } else {
            BTreeSet::new()
        };
        let has_local_data = local_copy != LocalCopy::Nothing;
        let sources = sources
            .into_iter()
            .filter(|source| *source != local_node)
            .collect();
        let cursors = BTreeMap::new();
        Self {
            sources,
            merged_sources,
            has_local_data,
            cursors,
            next_source_index: 0,
            current_copy: None,
            paused_until_ms: 0,
            current_request_id: 0,
            pending_effect: None,
        }
    }

    /// Returns the `local_copy` for the next `Pull::new`, in case this pull ends early. It is never
    /// `Complete`.
    pub fn local_copy(&self) -> LocalCopy {
        if self.has_local_data {
            LocalCopy::Partial
        } else {
            LocalCopy::Nothing
        }
    }

    pub fn merged_sources(&self) -> &BTreeSet<NodeId> {
        &self.merged_sources
    }

    /// Starts to copy from the next source that is not merged yet. Does nothing during a copy or a
    /// pause, and starts a pause if all sources are merged.
    pub fn start_next_source(&mut self, now_ms: u64) {
        if self.current_copy.is_some() || now_ms < self.paused_until_ms {
            return;
        }

        let source_count = self.sources.len();
        for _ in 0..source_count {
            let source = self
                .sources
                .get(self.next_source_index % source_count)
                .copied();
            self.next_source_index += 1;
            if let Some(from) = source
                && !self.merged_sources.contains(&from)
            {
                let phase = if self.has_local_data {
                    CopyPhase::Digests
                } else {
                    CopyPhase::Objects
                };
                let last_key = self.cursors.get(&from).cloned();
                self.current_copy = Some(SourceCopy {
                    source: from,
                    phase,
                    last_key,
                    is_last_page: false,
                    deadline_ms: None,
                    pending_object_count: 0,
                });
                self.request_page(now_ms);
                return;
            }
        }

        self.paused_until_ms = now_ms + RETRY_PAUSE_MS;
    }

    fn request_page(&mut self, now_ms: u64) {
        let Some(copy) = &mut self.current_copy else {
            return;
        };

        self.current_request_id += 1;
        let from = copy.source;
        let after = copy.last_key.clone();
        let request_id = self.current_request_id;
        copy.deadline_ms = Some(now_ms + PAGE_TIMEOUT_MS);

        self.pending_effect = Some(match copy.phase {
            CopyPhase::Objects => PullEffect::RequestObjects {
                from,
                request_id,
                after,
            },
            CopyPhase::Digests | CopyPhase::DifferingObjects => {
                copy.phase = CopyPhase::Digests;
                PullEffect::RequestDigests {
                    from,
                    request_id,
                    after,
                }
            }
        });
    }

    /// Handles a page of `object_count` objects that ends at `last_key`. In a response to
    /// [`PullEffect::RequestDiffering`], `last_key` and `has_more` are ignored. The caller merges
    /// each object, and calls [`Pull::handle_stored`] with the same `request_id` once the object is
    /// durable.
    pub fn handle_objects(
        &mut self,
        request_id: u64,
        object_count: usize,
        last_key: Option<K>,
        has_more: bool,
        now_ms: u64,
    ) {
        if request_id != self.current_request_id {
            return;
        }
        let Some(copy) = &mut self.current_copy else {
            return;
        };

        match copy.phase {
            CopyPhase::Objects => {
                copy.last_key = last_key.or(copy.last_key.take());
                copy.is_last_page = !has_more;
            }
            CopyPhase::DifferingObjects => {}
            CopyPhase::Digests => return,
        }

        copy.pending_object_count += object_count;
        self.has_local_data |= object_count > 0;
        copy.deadline_ms = None;
        self.advance(now_ms);
    }

    /// Handles a page of digests that ends at `last_key`. The caller may omit a key from
    /// `differing_keys` only if a local object has the same digest and meets two conditions:
    /// - The object is the key's newest local state. A match on disk is not enough, because an
    ///   object stays on disk for a moment while it is being removed.
    /// - The object is durable. Otherwise a crash could lose it after this node has recorded the
    ///   partition as fully copied.
    pub fn handle_digests(
        &mut self,
        request_id: u64,
        differing_keys: Vec<K>,
        last_key: Option<K>,
        has_more: bool,
        now_ms: u64,
    ) {
        if request_id != self.current_request_id {
            return;
        }
        let Some(copy) = &mut self.current_copy else {
            return;
        };
        if copy.phase != CopyPhase::Digests {
            return;
        }

        copy.last_key = last_key.or(copy.last_key.take());
        copy.is_last_page = !has_more;
        if differing_keys.is_empty() {
            copy.deadline_ms = None;
            self.advance(now_ms);
        } else {
            copy.phase = CopyPhase::DifferingObjects;
            copy.deadline_ms = Some(now_ms + PAGE_TIMEOUT_MS);
            self.current_request_id += 1;
            let from = copy.source;
            let request_id = self.current_request_id;
            self.pending_effect = Some(PullEffect::RequestDiffering {
                from,
                request_id,
                keys: differing_keys,
            });
        }
    }

    /// Records that one received object has become durable.
    pub fn handle_stored(&mut self, request_id: u64, now_ms: u64) {
        if request_id != self.current_request_id {
            return;
        }
        if let Some(copy) = &mut self.current_copy {
            copy.pending_object_count = copy.pending_object_count.saturating_sub(1);
        }
        self.advance(now_ms);
    }

    /// Requests the next page, or marks the source as merged after its last page. Does nothing
    /// while a request is in flight or received objects are not durable yet.
    fn advance(&mut self, now_ms: u64) {
        let Some(copy) = &mut self.current_copy else {
            return;
        };
        if copy.deadline_ms.is_some() || copy.pending_object_count > 0 {
            return;
        }

        if !copy.is_last_page {
            if let Some(after) = &copy.last_key {
                self.cursors.insert(copy.source, after.clone());
            }
            self.request_page(now_ms);
            return;
        }
        let from = copy.source;
        self.merged_sources.insert(from);
        self.has_local_data = true;
        self.current_copy = None;
        self.pending_effect = Some(PullEffect::SourceMerged { from });
    }

    /// Moves on to the next source after a refusal. A source counts as refusing if it is
    /// unreachable, has not switched to this epoch yet, or lacks part of the partition.
    pub fn handle_refusal(&mut self, request_id: u64, now_ms: u64) {
        if self.current_copy.is_some() && request_id == self.current_request_id {
            self.abandon_source(now_ms);
        }
    }

    fn abandon_source(&mut self, now_ms: u64) {
        // Change the request id, so that late `handle_stored` calls for this source's objects do
        // not count for the next source.
        self.current_request_id += 1;
        self.current_copy = None;

        // Pause once every unmerged source has been tried. The sources may need time to switch to
        // this epoch, or may be down.
        let tried_count = self.next_source_index % self.sources.len().max(1);
        let is_round_over = tried_count == 0
            || self
                .sources
                .iter()
                .skip(tried_count)
                .all(|source| self.merged_sources.contains(source));
        if is_round_over {
            self.next_source_index = 0;
            self.paused_until_ms = now_ms + RETRY_PAUSE_MS;
        }
        self.start_next_source(now_ms);
    }

    pub fn poll_effect(&mut self) -> Option<PullEffect<K>> {
        self.pending_effect.take()
    }

    pub fn poll_timeout(&self) -> u64 {
        match &self.current_copy {
            // The copy is waiting only for writes to the local disk, which have no timeout.
            Some(SourceCopy {
                deadline_ms: None, ..
            }) => u64::MAX,
            Some(SourceCopy {
                deadline_ms: Some(deadline_ms),
                ..
            }) => *deadline_ms,
            None => self.paused_until_ms,
        }
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        match &self.current_copy {
            Some(copy)
                if copy
                    .deadline_ms
                    .is_some_and(|deadline_ms| now_ms >= deadline_ms) =>
            {
                self.abandon_source(now_ms)
            }
            Some(_) => {}
            None => self.start_next_source(now_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{LocalCopy, PAGE_TIMEOUT_MS, Pull, PullEffect, RETRY_PAUSE_MS};
    use ringfort_base::id::NodeId;

    const LOCAL_NODE: NodeId = NodeId(9);
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn request_objects(from: NodeId, request_id: u64, after: Option<u8>) -> PullEffect<u8> {
        PullEffect::RequestObjects {
            from,
            request_id,
            after,
        }
    }

    fn request_digests(from: NodeId, request_id: u64, after: Option<u8>) -> PullEffect<u8> {
        PullEffect::RequestDigests {
            from,
            request_id,
            after,
        }
    }

    fn request_differing(from: NodeId, request_id: u64, keys: Vec<u8>) -> PullEffect<u8> {
        PullEffect::RequestDiffering {
            from,
            request_id,
            keys,
        }
    }

    #[test]
    fn the_first_source_sends_all_objects_and_the_second_only_those_that_differ() {
        let mut pull = Pull::<u8>::new(LOCAL_NODE, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        assert_eq!(pull.poll_effect(), Some(request_objects(A, 1, None)));
        pull.handle_objects(1, 2, Some(7), true, 1);
        assert_eq!(pull.poll_effect(), None, "not before what came is stored");
        pull.handle_stored(1, 2);
        pull.handle_stored(1, 3);
        assert_eq!(pull.poll_effect(), Some(request_objects(A, 2, Some(7))));
        pull.handle_objects(2, 0, None, false, 4);
        assert_eq!(
            pull.poll_effect(),
            Some(PullEffect::SourceMerged { from: A })
        );
        pull.start_next_source(5);
        assert_eq!(pull.poll_effect(), Some(request_digests(B, 3, None)));
        pull.handle_digests(3, vec![3, 5], Some(6), true, 6);
        assert_eq!(
            pull.poll_effect(),
            Some(request_differing(B, 4, vec![3, 5]))
        );
        pull.handle_objects(4, 2, None, false, 7);
        pull.handle_stored(4, 8);
        pull.handle_stored(4, 9);
        assert_eq!(pull.poll_effect(), Some(request_digests(B, 5, Some(6))));
        pull.handle_digests(5, vec![], None, false, 10);
        assert_eq!(
            pull.poll_effect(),
            Some(PullEffect::SourceMerged { from: B })
        );
        assert_eq!(pull.merged_sources().iter().collect::<Vec<_>>(), [&A, &B]);
    }

    #[test]
    fn a_source_that_refuses_or_times_out_is_skipped_and_retried_after_a_pause() {
        let mut pull = Pull::<u8>::new(LOCAL_NODE, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        let _request = pull.poll_effect();
        pull.handle_refusal(1, 1);
        assert_eq!(pull.poll_effect(), Some(request_objects(B, 3, None)));
        pull.handle_timeout(1 + PAGE_TIMEOUT_MS);
        assert_eq!(pull.poll_effect(), None);
        assert_eq!(pull.poll_timeout(), 1 + PAGE_TIMEOUT_MS + RETRY_PAUSE_MS);
        pull.handle_objects(3, 1, Some(1), false, 2 + PAGE_TIMEOUT_MS);
        assert_eq!(pull.poll_effect(), None, "it was given up");
        pull.handle_timeout(1 + PAGE_TIMEOUT_MS + RETRY_PAUSE_MS);
        assert_eq!(pull.poll_effect(), Some(request_objects(A, 5, None)));
    }

    #[test]
    fn stored_objects_of_an_abandoned_source_do_not_count_for_the_next_source() {
        let mut pull = Pull::<u8>::new(LOCAL_NODE, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        let _request = pull.poll_effect();
        pull.handle_objects(1, 1, Some(1), true, 1);
        pull.handle_refusal(1, 2);
        assert_eq!(pull.poll_effect(), Some(request_digests(B, 3, None)));
        pull.handle_digests(3, vec![2], None, false, 3);
        assert_eq!(pull.poll_effect(), Some(request_differing(B, 4, vec![2])));
        pull.handle_objects(4, 1, None, false, 3);
        pull.handle_stored(1, 4);
        assert_eq!(pull.poll_effect(), None, "that was the first source's");
        pull.handle_stored(4, 5);
        assert_eq!(
            pull.poll_effect(),
            Some(PullEffect::SourceMerged { from: B })
        );
    }

    #[test]
    fn a_pull_after_a_partial_pull_starts_with_digests() {
        let mut pull = Pull::<u8>::new(LOCAL_NODE, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        assert_eq!(pull.local_copy(), LocalCopy::Nothing);
        pull.handle_objects(1, 2, Some(7), true, 1);
        let mut next_pull = Pull::<u8>::new(LOCAL_NODE, vec![A, B], pull.local_copy());
        next_pull.start_next_source(2);
        assert_eq!(next_pull.poll_effect(), Some(request_digests(A, 1, None)));
        assert!(
            next_pull.merged_sources().is_empty(),
            "nothing of it counts"
        );
    }

    #[test]
    fn the_last_unmerged_source_is_retried_only_after_a_pause() {
        let mut pull = Pull::<u8>::new(LOCAL_NODE, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        let _request = pull.poll_effect();
        pull.handle_refusal(1, 0);
        assert_eq!(pull.poll_effect(), Some(request_objects(B, 3, None)));
        pull.handle_objects(3, 0, None, false, 0);
        assert_eq!(
            pull.poll_effect(),
            Some(PullEffect::SourceMerged { from: B })
        );
        pull.start_next_source(0);
        assert_eq!(pull.poll_effect(), Some(request_digests(A, 4, None)));
        for round in 0..3 {
            let now_ms = round * RETRY_PAUSE_MS;
            pull.handle_refusal(4 + 2 * round, now_ms);
            assert_eq!(
                (pull.poll_effect(), pull.poll_timeout()),
                (None, now_ms + RETRY_PAUSE_MS),
                "round {round}"
            );
            pull.handle_timeout(now_ms + RETRY_PAUSE_MS);
            let request_id = 6 + 2 * round;
            assert_eq!(
                pull.poll_effect(),
                Some(request_digests(A, request_id, None))
            );
        }
    }

    #[test]
    fn a_copy_resumes_after_the_last_fully_stored_page() {
        let mut pull = Pull::<u8>::new(LOCAL_NODE, vec![A], LocalCopy::Nothing);
        pull.start_next_source(0);
        let _request = pull.poll_effect();
        pull.handle_objects(1, 1, Some(7), true, 0);
        pull.handle_stored(1, 0);
        assert_eq!(pull.poll_effect(), Some(request_objects(A, 2, Some(7))));
        pull.handle_objects(2, 2, Some(9), true, 0);
        pull.handle_stored(2, 0);
        pull.handle_refusal(2, 0);
        pull.handle_timeout(RETRY_PAUSE_MS);
        let request = pull.poll_effect();
        assert_eq!(
            request,
            Some(request_digests(A, 4, Some(7))),
            "of the second page one is not"
        );
        pull.handle_digests(4, vec![8], Some(9), true, RETRY_PAUSE_MS);
        let _request = pull.poll_effect();
        pull.handle_refusal(5, RETRY_PAUSE_MS);
        pull.handle_timeout(2 * RETRY_PAUSE_MS);
        assert_eq!(pull.poll_effect(), Some(request_digests(A, 7, Some(7))));
        pull.handle_digests(7, vec![], Some(9), true, 2 * RETRY_PAUSE_MS);
        assert_eq!(pull.poll_effect(), Some(request_digests(A, 8, Some(9))));
        pull.handle_digests(8, vec![], None, false, 2 * RETRY_PAUSE_MS);
        assert_eq!(
            pull.poll_effect(),
            Some(PullEffect::SourceMerged { from: A })
        );
    }

    #[test]
    fn a_node_that_holds_the_partition_asks_for_differences_only() {
        let mut pull = Pull::<u8>::new(A, vec![A, B], LocalCopy::Complete);
        pull.start_next_source(0);
        assert_eq!(pull.poll_effect(), Some(request_digests(B, 1, None)));
    }
}
