//! Compares one partition with one other owner by driving `proto::cluster::exchange::Compare`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};

use crate::handoff::pull::Transfer;
use crate::repair::answer::{DigestScan, Page};
use crate::repair::{Repair, count, note};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{HANDOFF_PAGE_OBJECTS, HINTS_AT_ONCE};
use ringfort_base::time::SteadyTime;
use ringfort_proto::cluster::exchange::{ANSWER_MS, Compare, Effect, Mode, Pair};
use ringfort_proto::cluster::merkle::{Difference, Leaves, Scope};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::message::{RangeSum, Request, Response, WireKey};
use ringfort_runtime::budget::Priority;
use ringfort_runtime::cluster::view::{Lane, NotAnswered, View};
use ringfort_store::partition::skip_damaged;

/// Attempts per request, so that one lost message does not restart a comparison.
const TRIES: usize = 3;

pub(super) struct Comparing {
    repair: Arc<Repair>,
    /// The peer answers only while the partition's epoch matches this view.
    view: Arc<View>,
    other: NodeId,
    partition: PartitionId,
    turns: Arc<Semaphore>,
}

impl Comparing {
    pub(super) fn new(
        repair: &Arc<Repair>,
        view: &Arc<View>,
        other: NodeId,
        partition: PartitionId,
        turns: Arc<Semaphore>,
    ) -> Self {
        Self {
            repair: repair.clone(),
            view: Arc::clone(view),
            other,
            partition,
            turns,
        }
    }

    pub(super) async fn run(self, mode: Mode) {
        let mut core = Compare::begin(mode, SteadyTime::now().as_millis());
        while !core.has_ended() && !self.repair.stopping.has_begun() {
            if let Some(effect) = core.poll_effect() {
                // Take a turn per step, so that a waiting comparison blocks no other. The semaphore
                // is never closed.
                let _turn = self.turns.acquire().await;
                self.perform(&mut core, effect).await;
            } else {
                let rest = SteadyTime::from_millis(core.poll_timeout()).remaining();
                tokio::time::sleep(rest).await;
                core.handle_timeout(SteadyTime::now().as_millis());
            }
        }
        note(
            &self.repair,
            self.other,
            self.partition,
            core.outcome(),
            core.pages(),
        );
    }

    async fn perform(&self, core: &mut Compare<IndexKey>, effect: Effect<IndexKey>) {
        match effect {
            Effect::AskLeaves { question } => match self.differing_leaves().await {
                Some(leaves) => core.leaves(question, leaves, SteadyTime::now().as_millis()),
                None => core.refused(question),
            },
            Effect::AskDigests {
                question,
                scope,
                after,
            } => match self.digests(scope, after).await {
                Some((mine, theirs, last)) => {
                    core.digests(question, mine, theirs, last, SteadyTime::now().as_millis())
                }
                None => core.refused(question),
            },
            Effect::LookAgain { question, keys } => match self.look_again(&keys).await {
                Some(now) => core.looked_again(question, &now, SteadyTime::now().as_millis()),
                None => core.refused(question),
            },
            Effect::Bring { question, keys } => match self.bring(&keys).await {
                Some(changed) => core.brought(question, changed, SteadyTime::now().as_millis()),
                None => core.refused(question),
            },
            Effect::Send { question, keys } => match self.send(&keys).await {
                Some(sent) => core.sent(question, sent, SteadyTime::now().as_millis()),
                None => core.refused(question),
            },
        }
    }

    async fn ask(&self, request: Request) -> Option<Response> {
        let body = self
            .repair
            .keys
            .question(&self.view, self.partition, ANSWER_MS, request);
        for _ in 0..TRIES {
            let answer = self
                .repair
                .cluster
                .ask(
                    self.other,
                    Lane::Bulk,
                    body.clone(),
                    Duration::from_millis(ANSWER_MS),
                )
                .await;
            match answer {
                Ok(answer) => return Some(answer.response),
                Err(NotAnswered::Silent) => {}
                Err(NotAnswered::NotSent) => return None,
            }
        }
        None
    }

    async fn differing_leaves(&self) -> Option<Difference> {
        let partition = self.partition;
        let mine = self.repair.trees(&self.view, self.other, partition);

        let Response::Trees(theirs) = self.ask(Request::Trees { partition }).await? else {
            return None;
        };
        Some(Difference::between(&mine.await?, &theirs))
    }

    /// Both nodes' fingerprints of the same range, and its last key if more may follow.
    async fn digests(
        &self,
        scope: Scope,
        after: Option<IndexKey>,
    ) -> Option<(Vec<(IndexKey, u64)>, Vec<(IndexKey, u64)>, Option<IndexKey>)> {
        let partition = self.partition;
        let leaves = scope.leaves;
        let scope = self
            .repair
            .shared_scope(&self.view, self.other, partition, scope)?;
        self.repair
            .ledger
            .lock()
            .searching(self.other, partition, SteadyTime::now().as_millis());

        let search = DigestScan {
            partition,
            scope: scope.clone(),
            after: after.clone(),
            until: None,
        };
        let repair = Arc::clone(&self.repair);
        let read = move || {
            repair
                .keys
                .wait_for_whole_index()
                .and_then(|()| repair.read_page(&search))
        };
        let mut mine = self
            .repair
            .budget
            .run(Priority::Urgent, "searching for differing keys", read)
            .await
            .ok()?;

        let from = after.as_ref().map(WireKey::from);
        let until = mine.cursor.as_ref().map(|(key, _)| WireKey::from(key));
        let range = Box::new(RangeSum {
            scope,
            after: from,
            until,
            sum: mine.checksum(),
        });
        let response = self.ask(Request::Range { partition, range }).await?;
        let mut theirs = if response == Response::Received {
            mine.clone()
        } else {
            self.page_of(response, leaves, after)?
        };

        // Either side may have reached its limit first.
        let last = mine
            .cursor
            .into_iter()
            .chain(theirs.cursor)
            .map(|(key, _)| key)
            .min();
        for digests in [&mut mine.digests, &mut theirs.digests] {
            digests.retain(|(key, _)| last.as_ref().is_none_or(|last| key <= last));
        }
        Some((mine.digests, theirs.digests, last))
    }

    fn page_of(&self, response: Response, leaves: Leaves, after: Option<IndexKey>) -> Option<Page> {
        let Response::Digests { digests, more } = response else {
            return None;
        };
        let mut digests = self.read(digests)?;

        // The keys must ascend from `after`, or paging might never end.
        if !after
            .iter()
            .chain(digests.iter().map(|(key, _)| key))
            .is_sorted_by(|one, next| one < next)
        {
            return None;
        }

        let cursor = if more {
            Some(digests.last()?.clone())
        } else {
            None
        };
        digests.retain(|(key, _)| leaves.has(key.as_bytes()));
        Some(Page { digests, cursor })
    }

    fn read(&self, digests: Vec<(WireKey, u64)>) -> Option<Vec<(IndexKey, u64)>> {
        let read = |(key, digest): (WireKey, u64)| {
            Some((
                key.get().filter(|key| key.partition() == self.partition)?,
                digest,
            ))
        };
        digests.into_iter().map(read).collect()
    }

    async fn look_again(&self, keys: &[IndexKey]) -> Option<BTreeMap<IndexKey, Pair>> {
        let mut now = BTreeMap::new();
        for some in keys.chunks(HANDOFF_PAGE_OBJECTS) {
            let request = Request::DigestsOf {
                partition: self.partition,
                keys: some.iter().map(WireKey::from).collect(),
            };
            let Response::Digests { digests, .. } = self.ask(request).await? else {
                return None;
            };
            let theirs: BTreeMap<IndexKey, u64> = self.read(digests)?.into_iter().collect();
            for (key, mine) in some
                .iter()
                .zip(self.repair.fingerprints(some.to_vec()).await.ok()?)
            {
                now.insert(
                    key.clone(),
                    Pair {
                        mine: mine.ok()?,
                        theirs: theirs.get(key).copied(),
                    },
                );
            }
        }
        Some(now)
    }

    /// A damaged object has none, so that it does not stop the repair of the other keys.
    async fn readable_fingerprints(&self, keys: Vec<IndexKey>) -> Option<Vec<Option<u64>>> {
        self.repair
            .fingerprints(keys)
            .await
            .ok()?
            .into_iter()
            .map(|read| skip_damaged(read).ok())
            .collect()
    }

    /// Merges the peer's copies of these keys. Returns how many changed here.
    async fn bring(&self, keys: &[IndexKey]) -> Option<usize> {
        let counts = &self.repair.counts;
        // Nothing cancels this fetch.
        let (_goes_on, until) = watch::channel(());
        let transfer = Transfer::new(&self.repair.handoff, &self.view, self.partition);
        let mut changed = 0;
        for some in keys.chunks(HANDOFF_PAGE_OBJECTS) {
            let before = self.readable_fingerprints(some.to_vec()).await?;
            let bytes = transfer.fetch(self.other, some, &until).await?;
            let after = self.readable_fingerprints(some.to_vec()).await?;

            let now = before
                .iter()
                .zip(&after)
                .filter(|(before, after)| before != after)
                .count();
            count(&counts.brought, now);
            counts.bytes.fetch_add(bytes, Ordering::Relaxed);
            changed += now;
        }
        Some(changed)
    }

    /// Has the peer merge the keys that still differ.
    async fn send(&self, keys: &[(IndexKey, Option<u64>)]) -> Option<usize> {
        let repair = &self.repair;
        let counts = &self.repair.counts;
        let mine = self
            .readable_fingerprints(keys.iter().map(|(key, _)| key.clone()).collect())
            .await?;
        let differing: Vec<_> = keys
            .iter()
            .zip(mine)
            .filter_map(|((key, theirs), mine)| (mine != *theirs).then_some(key))
            .collect();

        let mut done = 0;
        while done < differing.len() {
            let next = differing
                .iter()
                .skip(done)
                .take(HINTS_AT_ONCE)
                .copied()
                .cloned()
                .collect();
            let sent = repair
                .handoff
                .send_keys(self.other, next)
                .await
                .ok()
                .filter(|it| !it.delivered.contains(&false))?;
            count(&counts.sent, sent.delivered.len());
            counts.bytes.fetch_add(sent.bytes, Ordering::Relaxed);
            done += sent.delivered.len();
        }
        Some(differing.len())
    }
}
