//! Ownership handoff copies a partition to a new owner. This core decides which old owner to ask
//! for what, until enough of them are merged. `ring` defines "enough". The driver sets the pace and
//! accesses the data.
//!
//! The first source sends all its objects. The others send digests and then only the objects that
//! differ, so the data crosses the network once. That also holds if the first source fails midway,
//! or if a new phase restarts the pull. Arriving objects are merged and never overwrite, because
//! writes continue meanwhile.
//!
//! A source counts as merged once all its objects are durable here. A node that dies before that
//! starts again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;

/// The pause after every source has refused or stayed silent.
pub const RETRY_MS: u64 = 500;
/// How long a source may take for one page.
pub const PAGE_TIMEOUT_MS: u64 = 2_000;

/// What a node has of a partition before it pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalCopy {
    /// Too little to make digests worthwhile.
    Nothing,
    /// Data from an earlier pull or an earlier ownership.
    Some,
    /// The node is a source itself. It counts as merged, and needs only what differs on the others.
    All,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullEffect<P> {
    /// Ask for the next page of objects.
    RequestObjects {
        from: NodeId,
        /// The request's number. The response repeats it, so that late responses can be ignored.
        request_id: u64,
        /// The last key received; `None` starts at the beginning.
        after: Option<P>,
    },
    /// Ask for the next page of digests.
    RequestDigests {
        from: NodeId,
        request_id: u64,
        after: Option<P>,
    },
    /// Ask for these objects, whose digests differ.
    RequestDiffering {
        from: NodeId,
        request_id: u64,
        /// In order.
        keys: Vec<P>,
    },
    /// All of this source is merged and durable. Ask `ring` whether that is enough, then call
    /// [`Pull::start_next_source`] or stop.
    Merged { from: NodeId },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum CopyPhase {
    Objects,
    Digests,
    /// Objects whose digests differed; then the next page of digests.
    These,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Copying<P> {
    from: NodeId,
    step: CopyPhase,
    after: Option<P>,
    /// No keys follow `after`.
    at_end: bool,
    /// The deadline of the request in flight.
    until_ms: Option<u64>,
    /// Received objects that are not durable yet.
    storing: usize,
}

/// Copies one partition to this node, in one epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull<P> {
    sources: Vec<NodeId>,
    merged: BTreeSet<NodeId>,
    /// Much of the partition is already here, so the pull asks for digests.
    some: bool,
    /// For each source, the key up to which its data is durable here. A failed copy resumes there.
    /// The source adopted the epoch before its first page, so the other owners also have its later
    /// writes.
    cursors: BTreeMap<NodeId, P>,
    /// The index of the next source to try, modulo the number of sources.
    turn: usize,
    copying: Option<Copying<P>>,
    rest_until_ms: u64,
    /// The number of the last request. Only its response counts.
    current_request_id: u64,
    #[serde(skip)]
    todo: Option<PullEffect<P>>,
}

impl<P: Clone> Pull<P> {
    /// Creates an idle pull. `sources` is in order of preference.
    pub fn new(me: NodeId, sources: Vec<NodeId>, local: LocalCopy) -> Self {
        let merged = if local == LocalCopy::All {
            BTreeSet::from([me])
        } else {
            BTreeSet::new()
        };
        let some = local != LocalCopy::Nothing;
        let sources = sources.into_iter().filter(|source| *source != me).collect();
        let cursors = BTreeMap::new();
        Self {
            sources,
            merged,
            some,
            cursors,
            turn: 0,
            copying: None,
            rest_until_ms: 0,
            current_request_id: 0,
            todo: None,
        }
    }

    /// Returns the starting point of the next pull, in case this one ends early.
    pub fn local_copy(&self) -> LocalCopy {
        if self.some {
            LocalCopy::Some
        } else {
            LocalCopy::Nothing
        }
    }

    pub fn merged(&self) -> &BTreeSet<NodeId> {
        &self.merged
    }

    /// Starts on the next source, after a pause if all were tried.
    pub fn start_next_source(&mut self, now_ms: u64) {
        if self.copying.is_some() || now_ms < self.rest_until_ms {
            return;
        }

        let count = self.sources.len();
        for _ in 0..count {
            let source = self.sources.get(self.turn % count).copied();
            self.turn += 1;
            if let Some(from) = source
                && !self.merged.contains(&from)
            {
                let step = if self.some {
                    CopyPhase::Digests
                } else {
                    CopyPhase::Objects
                };
                let after = self.cursors.get(&from).cloned();
                self.copying = Some(Copying {
                    from,
                    step,
                    after,
                    at_end: false,
                    until_ms: None,
                    storing: 0,
                });
                self.request_page(now_ms);
                return;
            }
        }

        self.rest_until_ms = now_ms + RETRY_MS;
    }

    fn request_page(&mut self, now_ms: u64) {
        let Some(copying) = &mut self.copying else {
            return;
        };

        self.current_request_id += 1;
        let from = copying.from;
        let after = copying.after.clone();
        let request_id = self.current_request_id;
        copying.until_ms = Some(now_ms + PAGE_TIMEOUT_MS);

        self.todo = Some(match copying.step {
            CopyPhase::Objects => PullEffect::RequestObjects {
                from,
                request_id,
                after,
            },
            CopyPhase::Digests | CopyPhase::These => {
                copying.step = CopyPhase::Digests;
                PullEffect::RequestDigests {
                    from,
                    request_id,
                    after,
                }
            }
        });
    }

    /// Handles a page of `count` objects that ends at `last`. After [`PullEffect::RequestDiffering`],
    /// `last` and `more` are ignored. The driver merges each object and calls [`Pull::stored`] with
    /// the same number once it is durable.
    pub fn objects(
        &mut self,
        request_id: u64,
        count: usize,
        last: Option<P>,
        more: bool,
        now_ms: u64,
    ) {
        if request_id != self.current_request_id {
            return;
        }
        let Some(copying) = &mut self.copying else {
            return;
        };

        match copying.step {
            CopyPhase::Objects => {
                copying.after = last.or(copying.after.take());
                copying.at_end = !more;
            }
            CopyPhase::These => {}
            CopyPhase::Digests => return,
        }

        copying.storing += count;
        self.some |= count > 0;
        copying.until_ms = None;
        self.advance(now_ms);
    }

    /// Takes a page of digests that ends at `last`. A key is in `differing` unless the matching
    /// local object is both durable and the newest under that key. An object that is being removed
    /// stays durable for a moment. One that is not durable could be lost after the partition is
    /// marked synced, because that mark is in a separate file.
    pub fn digests(
        &mut self,
        request_id: u64,
        differing: Vec<P>,
        last: Option<P>,
        more: bool,
        now_ms: u64,
    ) {
        if request_id != self.current_request_id {
            return;
        }
        let Some(copying) = &mut self.copying else {
            return;
        };
        if copying.step != CopyPhase::Digests {
            return;
        }

        copying.after = last.or(copying.after.take());
        copying.at_end = !more;
        if differing.is_empty() {
            copying.until_ms = None;
            self.advance(now_ms);
        } else {
            copying.step = CopyPhase::These;
            copying.until_ms = Some(now_ms + PAGE_TIMEOUT_MS);
            self.current_request_id += 1;
            let from = copying.from;
            let request_id = self.current_request_id;
            self.todo = Some(PullEffect::RequestDiffering {
                from,
                request_id,
                keys: differing,
            });
        }
    }

    /// Records that one received object has become durable.
    pub fn stored(&mut self, request_id: u64, now_ms: u64) {
        if request_id != self.current_request_id {
            return;
        }
        if let Some(copying) = &mut self.copying {
            copying.storing = copying.storing.saturating_sub(1);
        }
        self.advance(now_ms);
    }

    /// Once nothing is in flight or being stored, asks for the next page or finishes the source.
    fn advance(&mut self, now_ms: u64) {
        let Some(copying) = &mut self.copying else {
            return;
        };
        if copying.until_ms.is_some() || copying.storing > 0 {
            return;
        }

        if !copying.at_end {
            if let Some(after) = &copying.after {
                self.cursors.insert(copying.from, after.clone());
            }
            self.request_page(now_ms);
            return;
        }
        let from = copying.from;
        self.merged.insert(from);
        self.some = true;
        self.copying = None;
        self.todo = Some(PullEffect::Merged { from });
    }

    /// Moves on to the next source, because this one has not adopted the epoch, is not synced or is
    /// unreachable.
    pub fn refused(&mut self, request_id: u64, now_ms: u64) {
        if self.copying.is_some() && request_id == self.current_request_id {
            self.abandon_source(now_ms);
        }
    }

    fn abandon_source(&mut self, now_ms: u64) {
        // Objects of this source that are still being stored must not count for the next one.
        self.current_request_id += 1;
        self.copying = None;

        // Pause after a full round: the sources may need time to adopt the epoch, or may be down.
        // Merged sources are skipped and do not end a round.
        let tried = self.turn % self.sources.len().max(1);
        let is_round_over = tried == 0
            || self
                .sources
                .iter()
                .skip(tried)
                .all(|source| self.merged.contains(source));
        if is_round_over {
            self.turn = 0;
            self.rest_until_ms = now_ms + RETRY_MS;
        }
        self.start_next_source(now_ms);
    }

    pub fn poll_effect(&mut self) -> Option<PullEffect<P>> {
        self.todo.take()
    }

    pub fn poll_timeout(&self) -> u64 {
        match &self.copying {
            // Only the local disk is awaited.
            Some(Copying { until_ms: None, .. }) => u64::MAX,
            Some(Copying {
                until_ms: Some(until),
                ..
            }) => *until,
            None => self.rest_until_ms,
        }
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        match &self.copying {
            Some(copying) if copying.until_ms.is_some_and(|until| now_ms >= until) => {
                self.abandon_source(now_ms)
            }
            Some(_) => {}
            None => self.start_next_source(now_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{LocalCopy, PAGE_TIMEOUT_MS, Pull, PullEffect, RETRY_MS};
    use ringfort_base::id::NodeId;

    const ME: NodeId = NodeId(9);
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
    fn the_first_source_gives_everything_and_the_second_what_differs() {
        let mut pull = Pull::<u8>::new(ME, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        assert_eq!(pull.poll_effect(), Some(request_objects(A, 1, None)));
        pull.objects(1, 2, Some(7), true, 1);
        assert_eq!(pull.poll_effect(), None, "not before what came is stored");
        pull.stored(1, 2);
        pull.stored(1, 3);
        assert_eq!(pull.poll_effect(), Some(request_objects(A, 2, Some(7))));
        pull.objects(2, 0, None, false, 4);
        assert_eq!(pull.poll_effect(), Some(PullEffect::Merged { from: A }));
        pull.start_next_source(5);
        assert_eq!(pull.poll_effect(), Some(request_digests(B, 3, None)));
        pull.digests(3, vec![3, 5], Some(6), true, 6);
        assert_eq!(
            pull.poll_effect(),
            Some(request_differing(B, 4, vec![3, 5]))
        );
        pull.objects(4, 2, None, false, 7);
        pull.stored(4, 8);
        pull.stored(4, 9);
        assert_eq!(pull.poll_effect(), Some(request_digests(B, 5, Some(6))));
        pull.digests(5, vec![], None, false, 10);
        assert_eq!(pull.poll_effect(), Some(PullEffect::Merged { from: B }));
        assert_eq!(pull.merged().iter().collect::<Vec<_>>(), [&A, &B]);
    }

    #[test]
    fn a_source_that_refuses_or_is_silent_makes_way_and_is_asked_again_after_a_rest() {
        let mut pull = Pull::<u8>::new(ME, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        let _asked = pull.poll_effect();
        pull.refused(1, 1);
        assert_eq!(pull.poll_effect(), Some(request_objects(B, 3, None)));
        pull.handle_timeout(1 + PAGE_TIMEOUT_MS);
        assert_eq!(pull.poll_effect(), None);
        assert_eq!(pull.poll_timeout(), 1 + PAGE_TIMEOUT_MS + RETRY_MS);
        pull.objects(3, 1, Some(1), false, 2 + PAGE_TIMEOUT_MS);
        assert_eq!(pull.poll_effect(), None, "it was given up");
        pull.handle_timeout(1 + PAGE_TIMEOUT_MS + RETRY_MS);
        assert_eq!(pull.poll_effect(), Some(request_objects(A, 5, None)));
    }

    #[test]
    fn what_is_stored_of_one_source_is_not_counted_for_another() {
        let mut pull = Pull::<u8>::new(ME, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        let _asked = pull.poll_effect();
        pull.objects(1, 1, Some(1), true, 1);
        pull.refused(1, 2);
        assert_eq!(pull.poll_effect(), Some(request_digests(B, 3, None)));
        pull.digests(3, vec![2], None, false, 3);
        assert_eq!(pull.poll_effect(), Some(request_differing(B, 4, vec![2])));
        pull.objects(4, 1, None, false, 3);
        pull.stored(1, 4);
        assert_eq!(pull.poll_effect(), None, "that was the first source's");
        pull.stored(4, 5);
        assert_eq!(pull.poll_effect(), Some(PullEffect::Merged { from: B }));
    }

    #[test]
    fn what_an_earlier_pull_brought_is_not_brought_again() {
        let mut pull = Pull::<u8>::new(ME, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        assert_eq!(pull.local_copy(), LocalCopy::Nothing);
        pull.objects(1, 2, Some(7), true, 1);
        let mut next = Pull::<u8>::new(ME, vec![A, B], pull.local_copy());
        next.start_next_source(2);
        assert_eq!(next.poll_effect(), Some(request_digests(A, 1, None)));
        assert!(next.merged().is_empty(), "nothing of it counts");
    }

    #[test]
    fn a_source_that_is_gone_is_not_asked_without_a_rest_however_many_are_merged() {
        let mut pull = Pull::<u8>::new(ME, vec![A, B], LocalCopy::Nothing);
        pull.start_next_source(0);
        let _asked = pull.poll_effect();
        pull.refused(1, 0);
        assert_eq!(pull.poll_effect(), Some(request_objects(B, 3, None)));
        pull.objects(3, 0, None, false, 0);
        assert_eq!(pull.poll_effect(), Some(PullEffect::Merged { from: B }));
        pull.start_next_source(0);
        assert_eq!(pull.poll_effect(), Some(request_digests(A, 4, None)));
        for round in 0..3 {
            let now_ms = round * RETRY_MS;
            pull.refused(4 + 2 * round, now_ms);
            assert_eq!(
                (pull.poll_effect(), pull.poll_timeout()),
                (None, now_ms + RETRY_MS),
                "round {round}"
            );
            pull.handle_timeout(now_ms + RETRY_MS);
            let request_id = 6 + 2 * round;
            assert_eq!(
                pull.poll_effect(),
                Some(request_digests(A, request_id, None))
            );
        }
    }

    #[test]
    fn a_source_goes_on_where_it_was_behind_the_last_page_that_is_stored() {
        let mut pull = Pull::<u8>::new(ME, vec![A], LocalCopy::Nothing);
        pull.start_next_source(0);
        let _asked = pull.poll_effect();
        pull.objects(1, 1, Some(7), true, 0);
        pull.stored(1, 0);
        assert_eq!(pull.poll_effect(), Some(request_objects(A, 2, Some(7))));
        pull.objects(2, 2, Some(9), true, 0);
        pull.stored(2, 0);
        pull.refused(2, 0);
        pull.handle_timeout(RETRY_MS);
        let asked = pull.poll_effect();
        assert_eq!(
            asked,
            Some(request_digests(A, 4, Some(7))),
            "of the second page one is not"
        );
        pull.digests(4, vec![8], Some(9), true, RETRY_MS);
        let _asked = pull.poll_effect();
        pull.refused(5, RETRY_MS);
        pull.handle_timeout(2 * RETRY_MS);
        assert_eq!(pull.poll_effect(), Some(request_digests(A, 7, Some(7))));
        pull.digests(7, vec![], Some(9), true, 2 * RETRY_MS);
        assert_eq!(pull.poll_effect(), Some(request_digests(A, 8, Some(9))));
        pull.digests(8, vec![], None, false, 2 * RETRY_MS);
        assert_eq!(pull.poll_effect(), Some(PullEffect::Merged { from: A }));
    }

    #[test]
    fn a_node_that_holds_the_partition_asks_for_differences_only() {
        let mut pull = Pull::<u8>::new(A, vec![A, B], LocalCopy::All);
        pull.start_next_source(0);
        assert_eq!(pull.poll_effect(), Some(request_digests(B, 1, None)));
    }
}
