//! Reads the objects that go to the other site, and merges those that come from it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use ringfort_proto::kv::map;
use ringfort_proto::log::change::{Cause, Change};

use super::{SiteService, invalid};
use crate::cluster::view::{View, now_ms};
use crate::error::NodeError;
use crate::kv::coordinator::absorb::Foreign;
use ringfort_base::id::PartitionId;
use ringfort_base::time;
use ringfort_proto::control::{Bucket, Refused};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Object;
use ringfort_proto::log::sink::SITE;
use ringfort_proto::site::Terms;
use ringfort_proto::site::exchange::{self, Floors, KEYS_MAX, PARCEL_BYTES, Parcel, Wanted};

/// Keys that are read or logged at a time.
const AT_ONCE: usize = 32;
/// How often an empty log is asked.
const POLL: Duration = Duration::from_millis(200);
/// How long [`SiteService::next_batch`] waits for a change.
const WAIT: Duration = Duration::from_secs(3);

/// The bucket of a key that the link covers, and the key's place.
fn locate<'v>(view: &'v View, terms: &Terms, wanted: &Wanted) -> Result<(&'v Bucket, IndexKey), NodeError> {
    if !terms.buckets.contains(&wanted.bucket) {
        return Err(NodeError::Forbidden("a bucket is linked on one site only; link again".to_owned()));
    }
    let bucket = view.named(&wanted.bucket)?;
    Ok((bucket, IndexKey::new(bucket.id, &Key::new(wanted.key.0.to_vec())?)))
}

impl SiteService {
    pub(super) fn floors(&self) -> Floors {
        let layout = self.control.state().layout.version;
        Floors { layout, by_partition: PartitionId::all().map(|partition| self.store.floor(partition)).collect() }
    }

    /// The next batch with its keys. It waits a moment for one.
    pub(super) async fn next_batch(&self, lease: Duration) -> Result<Option<(String, Vec<Wanted>)>, NodeError> {
        let began = time::mono();
        loop {
            let taken = self.sinks.take(SITE, KEYS_MAX, lease).await?;
            if let Some(batch) = taken.batch {
                return Ok(Some((
                    batch,
                    Wanted::of(taken.changes.into_iter().map(|(_, bucket, change)| (bucket, change))),
                )));
            }
            if began.elapsed() >= WAIT || self.stopping.has_begun() {
                return Ok(None);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    pub(super) async fn confirm(&self, batch: &str) -> Result<(), NodeError> {
        match self.sinks.done(SITE, batch, Vec::new()).await {
            // A machine has forgotten the batch, and its changes come again.
            Err(NodeError::Control(Refused::Rejected { .. })) => Ok(()),
            done => done,
        }
    }

    async fn read_wanted(
        &self,
        view: &View,
        terms: &Terms,
        wanted: Wanted,
    ) -> Result<(Wanted, Option<Arc<Object>>), NodeError> {
        let (bucket, place) = locate(view, terms, &wanted)?;
        let object = self.keys.read_acknowledged(bucket, &place, &wanted.dots).await?;
        Ok((wanted, object))
    }

    /// The current objects of as many keys as fit a parcel, and the other keys.
    pub(super) async fn pack(
        &self,
        terms: &Terms,
        mut wanted: Vec<Wanted>,
    ) -> Result<(Parcel, Vec<Wanted>), NodeError> {
        let (view, mut objects, mut count, mut bytes) = (self.control.view(), Vec::new(), 0, 0);
        let mut reads = stream::iter(wanted.clone()).map(|one| self.read_wanted(&view, terms, one)).buffered(AT_ONCE);
        while bytes < PARCEL_BYTES
            && count < KEYS_MAX
            && let Some((one, object)) = reads.try_next().await?
        {
            count += 1;
            bytes += one.key.0.len() + object.as_ref().map_or(0, |object| object.bytes_about());
            objects.extend(object.map(|object| (one, Arc::unwrap_or_clone(object))));
        }
        self.sent.fetch_add(objects.len() as u64, Ordering::Relaxed);
        Ok((Parcel { objects, steady_ms: now_ms() }, wanted.split_off(count)))
    }

    /// Merges a parcel that was read after this site had `floors`. Returns the keys that must be read again.
    pub(super) async fn unpack(
        &self,
        terms: &Terms,
        floors: &Floors,
        parcel: Parcel,
    ) -> Result<Vec<Wanted>, NodeError> {
        let (view, mut again, mut keys, mut all) = (self.control.view(), Vec::new(), Vec::new(), Vec::new());
        for (wanted, mut object) in parcel.objects {
            let (bucket, place) = locate(&view, terms, &wanted)?;
            if !exchange::is_sound(&object, bucket.definition.kind) {
                return Err(invalid("parcel", "an object is malformed"));
            }
            if object.live(0).next().is_some() {
                self.disk.check_space()?;
            }
            object.rebase(parcel.steady_ms, now_ms());
            let (partition, epoch) = (place.partition(), view.assignment(place.partition()).epoch);
            match floors.of(partition, epoch).filter(|floor| *floor >= self.store.floor(partition)) {
                Some(floor) => {
                    keys.push(wanted);
                    all.push(Foreign { place, object, floor });
                }
                None => again.push(wanted),
            }
        }
        let log = |of_records: bool| {
            let some = keys.iter().zip(&all).filter(|(_, foreign)| map::top(&foreign.object).is_some() == of_records);
            let logs: Vec<_> = some.map(|(wanted, foreign)| self.log_for_sinks(&view, wanted, foreign)).collect();
            stream::iter(logs).buffer_unordered(AT_ONCE).try_collect::<()>()
        };
        // The log comes first. After a crash behind the merge, the next try would find nothing new to log.
        log(false).await?;
        let held = self.keys.absorb(&view, &all).await?;
        // But a sink reads a record when it delivers, so that must be merged first. Each try logs it.
        log(true).await?;
        for (wanted, is_held) in keys.into_iter().zip(held) {
            self.received.fetch_add(u64::from(is_held), Ordering::Relaxed);
            again.extend((!is_held).then_some(wanted));
        }
        Ok(again)
    }

    async fn log_for_sinks(&self, view: &View, wanted: &Wanted, foreign: &Foreign) -> Result<(), NodeError> {
        let mut sinks = view.state.sections.sinks.by_name.iter();
        if !sinks.any(|(name, sink)| name != SITE && sink.feeds.contains_key(&wanted.bucket)) {
            return Ok(());
        }
        let bucket = view.named(&wanted.bucket)?;
        if let Some(top) = map::top(&foreign.object) {
            let change = Change::of_record(wanted.key.clone(), top, Cause::Site, time::wall_ms());
            return self.keys.log_entry(view, bucket.id, change).await;
        }
        let held = self.keys.read_acknowledged(bucket, &foreign.place, &[]).await?.unwrap_or_default();
        for change in exchange::changes(&wanted.key, &held, &foreign.object, bucket.definition.kind, time::wall_ms()) {
            self.keys.log_entry(view, bucket.id, change).await?;
        }
        Ok(())
    }
}
