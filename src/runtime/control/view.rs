//! A snapshot of the control state, with lookup tables derived from it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::error::NodeError;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_proto::change_log::backlog::Log;
use ringfort_proto::change_log::entry::Addressees;
use ringfort_proto::cluster::clock::Time;
use ringfort_proto::cluster::ring::layout;
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::cluster::ring::numbers::BucketNumbers;
use ringfort_proto::control::{Bucket, State};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::{self, IndexKey};
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::Quorum;
use ringfort_proto::restore_marker;
use ringfort_proto::site::exchange;
use ringfort_proto::sources::definition::Mode;

/// A bucket's kind and quorum numbers, for lookups by id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketInfo {
    pub kind: Kind,
    pub numbers: BucketNumbers,
}

/// The control state at one point of its log.
pub struct View {
    pub index: u64,
    /// The control log index that a peer must have applied before it serves a request built from
    /// this view.
    pub required_index: u64,
    pub state: Arc<State>,
    /// The members that own a partition.
    pub(crate) owners: BTreeSet<NodeId>,
    buckets: BTreeMap<BucketId, BucketInfo>,
    /// See [`View::operation_scope`].
    name_hashes: HashMap<BucketId, u64>,
    /// Buckets that are shared with a second site.
    linked_buckets: BTreeSet<BucketId>,
    /// Buckets that refuse requests because their restore is unfinished.
    restoring_buckets: BTreeSet<String>,
    /// The name of the source that writes each mirrored bucket, by bucket name.
    mirror_sources: BTreeMap<String, String>,
    /// The change logs, by the id of the bucket whose changes they hold.
    pub logs: BTreeMap<BucketId, Log>,
}

impl View {
    /// Builds the successor of this view. The index that peers must have applied stays the same if
    /// the change does not affect data requests.
    ///
    /// A leader can die after it has notified only one node of a change. The other nodes then lack
    /// that change until the next election, so requests must not wait for it unless they depend on
    /// it.
    pub fn successor(&self, index: u64, state: Arc<State>) -> Self {
        // Copy the parts that do not affect data requests, so that the comparison ignores them.
        let mut old = State {
            audit: state.audit.clone(),
            access_audit: state.access_audit.clone(),
            ..State::clone(&self.state)
        };
        old.sections.trust = state.sections.trust.clone();
        old.sections.history = state.sections.history.clone();
        old.sections.session_audit = state.sections.session_audit.clone();
        old.sections.operations = state.sections.operations.clone();
        old.invites = state.invites.clone();
        old.next_invite = state.next_invite;
        old.sessions = state.sessions.clone();

        let required_index = if old == *state {
            self.required_index.min(index)
        } else {
            index
        };
        Self {
            required_index,
            ..Self::new(index, state)
        }
    }

    /// `index` is the position of `state` in the control log.
    pub fn new(index: u64, state: Arc<State>) -> Self {
        let info_of = |bucket: &Bucket| BucketInfo {
            kind: bucket.definition.kind,
            numbers: bucket.numbers,
        };
        let buckets = state
            .buckets
            .values()
            .map(|bucket| (bucket.id, info_of(bucket)))
            .collect();

        let restoring_buckets = state
            .unfinished_restores()
            .flat_map(|restore| restore.closed)
            .collect();

        let mirror_sources = state
            .sections
            .sources
            .iter()
            .filter(|(_, source)| source.definition.mode == Mode::Mirror);
        let mirror_sources = mirror_sources
            .map(|(name, source)| (source.definition.bucket.clone(), name.clone()))
            .collect();

        let first_scoped_by_name = state.sections.first_bucket_scoped_by_name;
        let buckets_scoped_by_name = state.user_buckets().filter(|(_, bucket)| {
            first_scoped_by_name
                .is_some_and(|first_scoped_by_name| bucket.id >= first_scoped_by_name)
        });
        let name_hashes = buckets_scoped_by_name
            .map(|(name, bucket)| (bucket.id, xxh3_64(name.as_bytes())))
            .collect();

        let linked_buckets = state
            .site_link()
            .into_iter()
            .flat_map(|link| &link.terms.buckets);
        let linked_buckets = linked_buckets
            .filter_map(|name| Some(state.buckets.get(name)?.id))
            .collect();

        let mut owners = BTreeSet::new();
        for (_, assignment) in state.layout.assignments() {
            owners.extend(assignment.current.owners.iter().copied());
        }
        owners.retain(|node| state.member(*node).is_some());

        Self {
            index,
            required_index: index,
            logs: state.logs(),
            state,
            owners,
            buckets,
            name_hashes,
            linked_buckets,
            restoring_buckets,
            mirror_sources,
        }
    }

    /// How much longer this tombstone must be retained for the second site, even if that site has
    /// received it.
    pub fn tombstone_retention_left_ms(&self, key: &IndexKey, object: &Object, time: Time) -> u64 {
        let stamp_ms = object
            .highest_version()
            .map_or(0, |(stamp, _)| stamp.0 >> 16);
        let written_ms =
            stamp_ms.saturating_sub_signed(self.state.sections.site.clock_offset_ms.min(0));

        if self.linked_buckets.contains(&key.bucket()) {
            exchange::tombstone_retention_left_ms(object, time.now_ms(written_ms))
        } else {
            0
        }
    }

    /// The bytes that scope an `Idempotency-Key` to one key. They are derived from the bucket's
    /// name, so that a second site recognises a retry. An older bucket remains scoped by its id,
    /// because a change of scope would apply a retried write twice.
    pub fn operation_scope(&self, key: &IndexKey) -> Vec<u8> {
        match self.name_hashes.get(&key.bucket()) {
            Some(name_hash) => [&name_hash.to_le_bytes(), key.user_key()].concat(),
            None => key.as_bytes().to_vec(),
        }
    }

    /// Refuses a plain write to a register or a queue. Such a write would bypass the register's
    /// fencing tokens or the queue's state transitions.
    pub fn check_accepts_plain_writes(&self, bucket: &str) -> Result<(), NodeError> {
        // Fast path for a cluster without registers and queues: each register has an entry in
        // `floors`, and each queue has a schema.
        if self.state.sections.fences.floors.is_empty() && self.state.sections.schemas.is_empty() {
            return Ok(());
        }
        Ok(self.state.check_takes_values(bucket)?)
    }

    /// Refuses a client's write to a register or a queue. Also refuses a write to a bucket that
    /// mirrors a file, because the next import would undo the write.
    pub fn check_writable(&self, bucket: &str) -> Result<(), NodeError> {
        self.check_accepts_plain_writes(bucket)?;
        let Some(source) = self.mirror_sources.get(bucket) else {
            return Ok(());
        };

        let message = format!(
            "bucket `{bucket}` mirrors a file, and only source `{source}` writes it; change the file"
        );
        Err(NodeError::conflict(message))
    }

    /// The id of a bucket's change log, and the sinks that receive a new change.
    pub fn log_of(&self, bucket: BucketId) -> Option<(BucketId, Addressees)> {
        let log = self.logs.get(&bucket)?;
        Some((log.id, log.sinks.addressees()?))
    }

    pub fn assignment(&self, partition: PartitionId) -> &Assignment {
        self.state.layout.assignment(partition)
    }

    /// Whether these nodes could acknowledge a write to some key of a bucket without any other
    /// node.
    pub fn can_write_alone(&self, numbers: BucketNumbers, nodes: &[NodeId]) -> bool {
        let mut quorums = self
            .state
            .layout
            .assignments()
            .flat_map(|(_, assignment)| assignment.write_quorums(numbers));
        quorums.any(|quorum| to_owned_quorum(quorum).is_met(nodes, 0))
    }

    /// Fails unless these nodes include a read quorum of each partition of a bucket.
    pub fn check_read_quorums(&self, bucket: BucketId, nodes: &[NodeId]) -> Result<(), NodeError> {
        let info = self.bucket(bucket).ok_or(NodeError::BucketGone)?;

        for (_, assignment) in self.state.layout.assignments() {
            let layout::Quorum {
                owners,
                required: need,
            } = assignment.read_quorum(info.numbers);
            let answered = owners.iter().filter(|owner| nodes.contains(owner)).count();
            if answered < need {
                return Err(NodeError::TooFewOwners { answered, need });
            }
        }
        Ok(())
    }

    /// A bucket whose values may be read and written. Fails like [`Self::bucket_of_any_kind`], and
    /// for a file bucket.
    pub fn value_bucket(&self, name: &str) -> Result<&Bucket, NodeError> {
        let bucket = self.bucket_of_any_kind(name)?;
        bucket.check_holds_values(name)?;
        Ok(bucket)
    }

    /// A bucket of any kind. Fails if the bucket does not exist or is being restored.
    pub fn bucket_of_any_kind(&self, bucket: &str) -> Result<&Bucket, NodeError> {
        self.check_not_restoring(bucket)?;
        self.user_bucket(bucket)
    }

    /// Refuses a bucket that is being restored.
    pub fn check_not_restoring(&self, bucket: &str) -> Result<(), NodeError> {
        if self.restoring_buckets.contains(bucket) {
            Err(NodeError::Restoring {
                name: bucket.to_owned(),
            })
        } else {
            Ok(())
        }
    }

    /// A user's bucket, even while it is being restored.
    pub fn user_bucket(&self, bucket: &str) -> Result<&Bucket, NodeError> {
        match self.state.buckets.get(bucket) {
            Some(user_bucket)
                if !key::is_internal_bucket(bucket) && !restore_marker::is_marker(bucket) =>
            {
                Ok(user_bucket)
            }
            _ => Err(NodeError::NoSuchBucket {
                name: bucket.to_owned(),
            }),
        }
    }

    pub fn bucket(&self, id: BucketId) -> Option<BucketInfo> {
        self.buckets.get(&id).copied()
    }

    /// Whether a bucket is shared with a second site.
    pub fn is_linked(&self, bucket: BucketId) -> bool {
        self.linked_buckets.contains(&bucket)
    }
}

/// Converts a quorum of the layout into the owned form that the quorum state machines take.
pub fn to_owned_quorum(quorum: layout::Quorum<'_>) -> Quorum {
    Quorum {
        owners: quorum.owners.into_owned(),
        need: quorum.required,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_proto::access::audit::Attribution;
    use ringfort_proto::access::audit::record::AuditAction;
    use ringfort_proto::control::Command;
    use ringfort_proto::level::Level;

    #[test]
    fn requests_wait_only_for_changes_that_may_concern_data() {
        let mut state = State::default();
        state.sections.format = Level::OLDEST.format();
        let first = View::new(5, Arc::new(state.clone()));
        state.sections.trust.is_enforced = true;
        state.next_invite += 1;
        let restart = AuditAction::RestartNode.on_node(NodeId(1));
        let by = Attribution::local("ops", 1);
        state
            .apply(Command::Note.with_audit(by, String::new(), restart))
            .unwrap();
        let second = first.successor(6, Arc::new(state.clone()));
        state.layout.version += 1;
        assert_eq!(
            [
                second.required_index,
                second.successor(7, Arc::new(state)).required_index
            ],
            [5, 7]
        );
    }
}
