//! The change log as a world sees it: which places hold entries and progress, and the receivers of
//! its sinks.

use std::collections::{BTreeMap, BTreeSet};

use crate::disk::KeyId;
use crate::queue::Us;
use crate::rng::Rng;
use ringfort_base::id::OpId;
use ringfort_proto::change_log::delivery::ReceiverResponse;
use ringfort_proto::change_log::entry::{Addressees, EntryId, Segment};
use ringfort_proto::change_log::progress::DeliveryProgress;
use ringfort_proto::kv::causal::{Context, Dot};
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::object::Stamp;
use ringfort_proto::sink_id::SinkId;

/// The first is there from the start, and the second is made while things go wrong.
pub const SINKS: [SinkId; 2] = [SinkId(1), SinkId(2)];

/// Entries never change, so their content stands here once, and their objects are empty.
#[derive(Debug, Clone)]
pub struct Entry {
    pub id: EntryId,
    pub addressees: Addressees,
    pub key: KeyId,
    pub about: About,
}

#[derive(Debug, Clone)]
pub enum About {
    Change(OpId, Dot),
    /// What a quorum held of the key.
    Copy(Context),
    /// Of a strong key.
    Version(Dot),
    CopyOfVersion(Option<(Stamp, Dot)>),
}

impl Entry {
    /// The first receiver will never take it.
    pub fn is_poison(&self, sink: SinkId) -> bool {
        sink == SINKS[0] && matches!(self.about, About::Change(op, _) if op.0 % 61 == 0)
    }
}

#[derive(Debug, Default)]
pub struct Receiver {
    pub table: BTreeSet<EntryId>,
    pub down_until: Us,
}

#[derive(Debug, Default)]
pub struct ChangeLog {
    pub entries: BTreeMap<KeyId, Entry>,
    pub progress: BTreeMap<Segment, KeyId>,
    pub receivers: BTreeMap<SinkId, Receiver>,
    /// Each write that a coordinator answered with `ok`, and the version that it answered for.
    pub acked: Vec<(KeyId, OpId, Dot)>,
    /// Until when some sender has work, or pauses.
    pub busy_until: Us,
    /// The keys below this one have outboxes.
    pub strong_keys: KeyId,
    pub acked_versions: Vec<(KeyId, Stamp, Dot)>,
    /// How long an owner waits before it finishes an outbox, and how many versions owners have
    /// logged so.
    pub leftover_ms: u64,
    pub leftovers: u64,
}

impl ChangeLog {
    /// A batch reaches a receiver. While things go wrong, it may store the batch and still not
    /// answer.
    pub fn post(
        &mut self,
        rng: &mut Rng,
        now: Us,
        sink: SinkId,
        batch: &[KeyId],
    ) -> ReceiverResponse {
        let receiver = self.receivers.entry(sink).or_default();
        let entries = batch.iter().map(|key| &self.entries[key]);
        if now < receiver.down_until {
            return ReceiverResponse::from_http_status(*rng.pick(&[401, 503]));
        }
        if entries.clone().any(|entry| entry.is_poison(sink)) {
            return ReceiverResponse::from_http_status(422);
        }
        receiver.table.extend(entries.map(|entry| entry.id));
        if now < crate::world::ROUGH && rng.chance(50_000) {
            ReceiverResponse::Failed
        } else {
            ReceiverResponse::from_http_status(200)
        }
    }
}

/// The union of what the senders have written.
pub fn progress_in<'a>(objects: impl IntoIterator<Item = &'a Object>) -> DeliveryProgress {
    let mut all = DeliveryProgress::default();
    objects
        .into_iter()
        .for_each(|object| all.merge(&DeliveryProgress::from_object(Some(object))));
    all
}
