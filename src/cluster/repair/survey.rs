//! Scans one partition at a time, to summarise it for comparisons and to find unreadable data. Partitions with new
//! writes come first. The others are scanned once a day.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::repair::{Repair, count};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::{REPAIR_OVERLAY_BYTES, SURVEY_BYTES_PER_SECOND, SURVEY_QUIET, SURVEY_TICK};
use ringfort_base::tick;
use ringfort_base::time;
use ringfort_kv::mint::memory;
use ringfort_proto::cluster::clock::Time;
use ringfort_proto::cluster::{merkle, purge};
use ringfort_proto::kv::bucket::BucketSize;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Content, Object};
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::journal::writer::Sequence;

/// The shortest scan interval for a partition under constant writes.
const SURVEY_BUSY: Duration = Duration::from_secs(10);
/// While a node takes writes, a partition rests this long between scans for each of its keys. All 256 together then cost
/// 2,560 keys a second, or about 1 % of a core.
const REST_MS_PER_KEY: u64 = 100;
/// So many bytes of values cost as much as a key.
const BYTES_PER_KEY: u64 = 32 * 1024;
const REST_MAX: Duration = Duration::from_secs(600);
/// Scan interval for an idle partition, so that damage on one disk is found before a second copy is damaged.
const SURVEY_AGAIN: Duration = Duration::from_secs(24 * 3600);
/// The wait after a failed scan. Damage does not go away by itself.
const SURVEY_FAILED: Duration = Duration::from_secs(60);
/// The scan rate if there is no other owner. No comparison waits for the scan then.
const SURVEY_BYTES_PER_SECOND_ALONE: u64 = 4 * 1024 * 1024;
/// Bytes read between two pauses.
const SURVEY_PAGE_BYTES: u64 = 1024 * 1024;

/// The result of scanning a partition.
#[derive(Debug, Clone)]
pub struct Survey {
    /// The scan covers all records up to this one.
    pub(super) as_of: Sequence,
    pub(super) at: Instant,
    /// The store's count of added keys when the scan began.
    added: u64,
    /// Sorted by bucket.
    buckets: Vec<OfBucket>,
    pub(super) keys: u64,
    /// Approximate.
    pub(super) bytes: u64,
    /// The earliest time at which a tombstone may be purged (`proto::cluster::purge`), on the steady clock.
    pub(super) tombstones_from_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct OfBucket {
    bucket: BucketId,
    /// The root of its tree.
    sum: u64,
    size: BucketSize,
}

impl Survey {
    fn begin(as_of: Sequence, added: u64) -> Self {
        Self { as_of, added, at: time::mono(), buckets: Vec::new(), keys: 0, bytes: 0, tombstones_from_ms: None }
    }

    /// How long the partition rests before its next scan, given the store's current count of added keys.
    fn rest(&self, added: u64) -> Duration {
        let keys = self.keys + added.saturating_sub(self.added) + self.bytes / BYTES_PER_KEY;
        Duration::from_millis(keys.saturating_mul(REST_MS_PER_KEY)).min(REST_MAX)
    }

    /// Objects must arrive in key order, so that those of a bucket are adjacent.
    fn add(&mut self, view: &View, key: &IndexKey, object: &Object, time: Time) -> u64 {
        let entry = merkle::entry(key.as_bytes(), object.fingerprint());
        let size = size_of_live(object);
        match self.buckets.last_mut() {
            Some(last) if last.bucket == key.bucket() => {
                last.sum = last.sum.wrapping_add(entry);
                last.size.add(size);
            }
            Some(_) | None => self.buckets.push(OfBucket { bucket: key.bucket(), sum: entry, size }),
        }
        self.keys += 1;
        let memory = memory();
        if let Some(in_ms) = purge::goes_in_ms(object, memory, time) {
            let from_ms = memory.now_ms.saturating_add(in_ms.max(view.tombstone_kept_ms(key, object, time)));
            self.tombstones_from_ms = Some(self.tombstones_from_ms.map_or(from_ms, |first| first.min(from_ms)));
        }
        let bytes = key.as_bytes().len() as u64 + size_of_values(object);
        self.bytes += bytes;
        bytes
    }

    /// The combined root of the selected buckets.
    pub(super) fn sum_of(&self, counts: impl Fn(BucketId) -> bool) -> u64 {
        let counted = self.buckets.iter().filter(|one| counts(one.bucket));
        counted.fold(0, |sum, one| sum.wrapping_add(one.sum))
    }

    pub(super) fn sizes(&self) -> impl Iterator<Item = (BucketId, BucketSize)> {
        self.buckets.iter().map(|one| (one.bucket, one.size))
    }
}

fn size_of_live(object: &Object) -> BucketSize {
    let mut size = BucketSize::default();
    for (_, body) in object.siblings.iter().filter_map(|sibling| sibling.live(time::wall_ms())) {
        (size.keys, size.bytes) = (1, size.bytes + body.0.len() as u64);
    }
    size
}

fn size_of_values(object: &Object) -> u64 {
    let size = |content: &Content| match content {
        Content::Value { body, .. } => body.0.len() as u64,
        Content::Tombstone => 0,
    };
    object.siblings.iter().map(|sibling| size(&sibling.content)).sum()
}

/// When each partition last changed, and when its scan last failed.
#[derive(Default)]
struct LastChanges {
    changes: BTreeMap<PartitionId, (Sequence, Instant)>,
    failed: BTreeMap<PartitionId, Instant>,
    /// When any partition was last seen to change.
    latest: Option<Instant>,
    /// When its survey was last seen to be current. A burst of writes after a long pause is not scanned while it lasts.
    current: BTreeMap<PartitionId, Instant>,
    /// The same for all partitions at once.
    all_current: Option<Instant>,
}

impl LastChanges {
    fn is_due(&mut self, repair: &Repair, partition: PartitionId, now: Instant) -> bool {
        let changed = repair.store.changed(partition);
        let last = self.changes.entry(partition).or_insert((changed, now));
        if last.0 != changed {
            *last = (changed, now);
            self.latest = Some(now);
        }
        let is_quiet = now.saturating_duration_since(last.1) >= SURVEY_QUIET;
        if self.failed.get(&partition).is_some_and(|at| now.saturating_duration_since(*at) < SURVEY_FAILED) {
            return false;
        }
        let surveys = repair.surveys.lock();
        let Some(survey) = surveys.get(&partition) else { return true };
        if survey.as_of >= changed {
            self.current.insert(partition, now);
            return now.saturating_duration_since(survey.at) >= SURVEY_AGAIN;
        }
        let outdated_since =
            self.current.get(&partition).copied().max(self.all_current).map_or(survey.at, |at| survey.at.max(at));
        let is_node_quiet = self.latest.is_none_or(|at| now.saturating_duration_since(at) >= SURVEY_QUIET);
        let has_rested = now.saturating_duration_since(survey.at) >= survey.rest(repair.store.added(partition));
        (is_node_quiet || has_rested) && (is_quiet || now.saturating_duration_since(outdated_since) >= SURVEY_BUSY)
    }
}

impl Repair {
    /// Scans this node's partitions until the node stops.
    pub async fn run_surveys(self: Arc<Self>) {
        let mut seen = LastChanges::default();
        let mut idle = None;
        loop {
            // An idle node looks at its partitions once a minute, for the daily scans.
            let minute = self.cluster.started.elapsed().as_secs() / 60;
            let adopted = self.cluster.marks.read(|marks| marks.adopted);
            let inputs =
                (self.store.journal().durable(), self.control.view().index, adopted, self.cluster.is_serving(), minute);
            if idle == Some(inputs) {
                seen.all_current = Some(time::mono());
            } else {
                let mut all_current = true;
                for partition in PartitionId::all() {
                    if self.stopping.has_begun() {
                        return;
                    }
                    self.survey_if_due(&mut seen, partition).await;
                    all_current &= !self.needs_survey(partition);
                }
                idle = all_current.then_some(inputs);
            }
            tokio::select! {
                () = self.stopping.begun() => return,
                () = tick::next(SURVEY_TICK) => {}
            }
        }
    }

    fn needs_survey(&self, partition: PartitionId) -> bool {
        let as_of = self.surveys.lock().get(&partition).map(|survey| survey.as_of);
        as_of < Some(self.store.changed(partition)) && self.handoff.may_give(&self.control.view(), partition)
    }

    async fn survey_if_due(self: &Arc<Self>, seen: &mut LastChanges, partition: PartitionId) {
        if !self.cluster.is_serving() || !self.handoff.may_give(&self.control.view(), partition) {
            self.surveys.lock().remove(&partition);
            return;
        }
        if self.store.overlay_bytes() >= REPAIR_OVERLAY_BYTES || !seen.is_due(self, partition, time::mono()) {
            return;
        }
        match self.survey(partition).await {
            Ok(survey) => {
                seen.failed.remove(&partition);
                count(&self.counts.surveyed, 1);
                self.surveys.lock().insert(partition, survey);
            }
            Err(error) => {
                tracing::warn!(%partition, %error, "a partition cannot be read to its end; it is not compared with others");
                seen.failed.insert(partition, time::mono());
                self.surveys.lock().remove(&partition);
            }
        }
    }

    /// Scans a whole partition at a limited rate.
    async fn survey(self: &Arc<Self>, partition: PartitionId) -> Result<Survey, NodeError> {
        // The scan covers all that is durable at this point. A pending write makes the survey outdated.
        let store = &self.store;
        let mut survey = Survey::begin(store.changed(partition).min(store.journal().durable()), store.added(partition));
        let mut after = None;
        loop {
            let began = time::mono();
            let repair = self.clone();
            let page = worker::block("looking through a partition", move || {
                repair.keys.wait_for_whole_index()?;
                let mut bytes = 0;
                let mut last = None;
                let time = repair.clock.time_to_remove();
                let view = repair.control.view();
                repair.store.scan_partition(partition, after.as_ref(), &mut |key, object| {
                    bytes += survey.add(&view, key, &object, time);
                    if bytes < SURVEY_PAGE_BYTES {
                        return ControlFlow::Continue(());
                    }
                    last = Some(key.clone());
                    ControlFlow::Break(())
                })?;
                Ok((survey, bytes, last))
            });
            let (so_far, bytes, last) = page.await?;
            self.counts.surveyed_bytes.fetch_add(bytes, std::sync::atomic::Ordering::Relaxed);
            let pace = if self.control.state().layout.nodes.len() > 1 {
                SURVEY_BYTES_PER_SECOND
            } else {
                SURVEY_BYTES_PER_SECOND_ALONE
            };
            tokio::time::sleep(Duration::from_micros(bytes * 1_000_000 / pace).saturating_sub(began.elapsed())).await;
            survey = so_far;
            let Some(last) = last else { return Ok(survey) };
            after = Some(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{BYTES_PER_KEY, REST_MAX, Survey};

    #[test]
    fn a_partition_rests_by_its_keys_its_new_keys_and_its_bytes_up_to_a_limit() {
        let rest = |keys, bytes, added| Survey { keys, bytes, ..Survey::begin(0, 7) }.rest(added);
        assert!(rest(0, 0, 7).is_zero());
        assert_eq!([rest(50, 0, 7), rest(0, 0, 57), rest(0, 50 * BYTES_PER_KEY, 7)].map(|it| it.as_secs()), [5; 3]);
        assert_eq!(rest(1 << 40, 0, 7), REST_MAX);
    }
}
