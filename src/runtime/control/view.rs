//! A view of the control state with its lookups.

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
pub struct Known {
    pub kind: Kind,
    pub numbers: BucketNumbers,
}

/// The control state at one point of its log.
pub struct View {
    pub index: u64,
    /// The index that another node must have reached before it serves a request of this view.
    pub needed: u64,
    pub state: Arc<State>,
    /// The members that own a partition.
    pub(crate) owners: BTreeSet<NodeId>,
    buckets: BTreeMap<BucketId, Known>,
    /// See [`View::operation_scope`].
    name_hashes: HashMap<BucketId, u64>,
    /// Buckets that are shared with a second site.
    linked: BTreeSet<BucketId>,
    /// Buckets that an unfinished restore keeps closed.
    closed: BTreeSet<String>,
    /// The source that owns each mirrored bucket.
    mirrors: BTreeMap<String, String>,
    /// The change logs, by the id of the bucket whose changes they hold.
    pub logs: BTreeMap<BucketId, Log>,
}

impl View {
    /// Builds the view that follows this one. `needed` stays the same if only parts of the state
    /// have changed that concern no data.
    ///
    /// A leader can die after it has notified only one node of a change. The others then lack that
    /// change until the next election, so requests must not wait for it unless they have to.
    pub fn following(&self, index: u64, state: Arc<State>) -> Self {
        // The parts that concern no data are copied over, so that the comparison ignores them.
        let mut old = State {
            audit: state.audit.clone(),
            access_audit: state.access_audit.clone(),
            ..State::clone(&self.state)
        };
        old.sections.trust = state.sections.trust.clone();
        old.sections.history = state.sections.history.clone();
        old.sections.session_audit = state.sections.session_audit.clone();
        old.invites = state.invites.clone();
        old.sessions = state.sessions.clone();

        let needed = if old == *state {
            self.needed.min(index)
        } else {
            index
        };
        Self {
            needed,
            ..Self::new(index, state)
        }
    }

    /// `index` is the position of `state` in the control log.
    pub fn new(index: u64, state: Arc<State>) -> Self {
        let known = |bucket: &Bucket| Known {
            kind: bucket.definition.kind,
            numbers: bucket.numbers,
        };
        let buckets = state
            .buckets
            .values()
            .map(|bucket| (bucket.id, known(bucket)))
            .collect();

        let closed = state
            .unfinished_restores()
            .flat_map(|restore| restore.closed)
            .collect();

        let mirrors = state
            .sections
            .sources
            .iter()
            .filter(|(_, source)| source.definition.mode == Mode::Mirror);
        let mirrors = mirrors
            .map(|(name, source)| (source.definition.bucket.clone(), name.clone()))
            .collect();

        let first = state.sections.first_bucket_scoped_by_name;
        let newer = state
            .user_buckets()
            .filter(|(_, bucket)| first.is_some_and(|first| bucket.id >= first));
        let name_hashes = newer
            .map(|(name, bucket)| (bucket.id, xxh3_64(name.as_bytes())))
            .collect();

        let linked = state
            .site_link()
            .into_iter()
            .flat_map(|link| &link.terms.buckets);
        let linked = linked
            .filter_map(|name| Some(state.buckets.get(name)?.id))
            .collect();

        let mut owners = BTreeSet::new();
        for (_, assignment) in state.layout.assignments() {
            owners.extend(assignment.now.owners.iter().copied());
        }
        owners.retain(|node| state.member(*node).is_some());

        Self {
            index,
            needed: index,
            logs: state.logs(),
            state,
            owners,
            buckets,
            name_hashes,
            linked,
            closed,
            mirrors,
        }
    }

    /// How much longer the second site needs this tombstone kept, even if it has received it.
    pub fn tombstone_kept_ms(&self, key: &IndexKey, object: &Object, time: Time) -> u64 {
        let stamp_ms = object.top().map_or(0, |(stamp, _)| stamp.0 >> 16);
        let written_ms =
            stamp_ms.saturating_sub_signed(self.state.sections.site.clock_offset_ms.min(0));

        if self.linked.contains(&key.bucket()) {
            exchange::tombstone_kept_ms(object, time.now_ms(written_ms))
        } else {
            0
        }
    }

    /// The bytes that scope an `Idempotency-Key` to one key. They come from the bucket's name, so
    /// that a second site recognises a retry. An older bucket that is scoped by its id stays so,
    /// because otherwise a retry would count twice.
    pub fn operation_scope(&self, key: &IndexKey) -> Vec<u8> {
        match self.name_hashes.get(&key.bucket()) {
            Some(name) => [&name.to_le_bytes(), key.user_key()].concat(),
            None => key.as_bytes().to_vec(),
        }
    }

    /// Refuses a write that would bypass the fences of a register or the steps of a queue.
    pub fn check_takes_values(&self, bucket: &str) -> Result<(), NodeError> {
        // Each register has a floor, and each queue a schema.
        if self.state.sections.fences.floors.is_empty() && self.state.sections.schemas.is_empty() {
            return Ok(());
        }
        Ok(self.state.check_takes_values(bucket)?)
    }

    /// Refuses a client's write to a register or queue, or to a mirror's bucket, where a later run
    /// would undo it.
    pub fn check_writable(&self, bucket: &str) -> Result<(), NodeError> {
        self.check_takes_values(bucket)?;
        let Some(source) = self.mirrors.get(bucket) else {
            return Ok(());
        };

        let why = format!(
            "bucket `{bucket}` mirrors a file, and only source `{source}` writes it; change the file"
        );
        Err(NodeError::conflict(why))
    }

    /// The log of a bucket, and the sinks that a new change goes to.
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
            .flat_map(|(_, assignment)| assignment.writes(numbers));
        quorums.any(|quorum| rule(quorum).is_met(nodes, 0))
    }

    /// Fails unless these nodes include a read quorum of each partition of a bucket.
    pub fn check_read_quorums(&self, bucket: BucketId, nodes: &[NodeId]) -> Result<(), NodeError> {
        let known = self.bucket(bucket).ok_or(NodeError::BucketGone)?;

        for (_, assignment) in self.state.layout.assignments() {
            let layout::Quorum { owners, need } = assignment.reads(known.numbers);
            let answered = owners.iter().filter(|owner| nodes.contains(owner)).count();
            if answered < need {
                return Err(NodeError::TooFewOwners { answered, need });
            }
        }
        Ok(())
    }

    /// A bucket whose values may be read and written. Fails like [`Self::of_any_kind`], and for a
    /// file bucket.
    pub fn named(&self, name: &str) -> Result<&Bucket, NodeError> {
        let bucket = self.of_any_kind(name)?;
        bucket.check_holds_values(name)?;
        Ok(bucket)
    }

    /// Fails if the bucket does not exist or is being restored.
    pub fn of_any_kind(&self, bucket: &str) -> Result<&Bucket, NodeError> {
        self.check_open(bucket)?;
        self.defined(bucket)
    }

    /// Refuses a bucket that is being restored.
    pub fn check_open(&self, bucket: &str) -> Result<(), NodeError> {
        if self.closed.contains(bucket) {
            Err(NodeError::Restoring {
                name: bucket.to_owned(),
            })
        } else {
            Ok(())
        }
    }

    /// A user's bucket, even while it is being restored.
    pub fn defined(&self, bucket: &str) -> Result<&Bucket, NodeError> {
        match self.state.buckets.get(bucket) {
            Some(found)
                if !key::is_internal_bucket(bucket) && !restore_marker::is_marker(bucket) =>
            {
                Ok(found)
            }
            _ => Err(NodeError::NoSuchBucket {
                name: bucket.to_owned(),
            }),
        }
    }

    pub fn bucket(&self, id: BucketId) -> Option<Known> {
        self.buckets.get(&id).copied()
    }

    /// Whether a bucket is shared with a second site.
    pub fn is_linked(&self, bucket: BucketId) -> bool {
        self.linked.contains(&bucket)
    }
}

/// Converts a quorum of the layout into the owned form that the cores take.
pub fn rule(rule: layout::Quorum<'_>) -> Quorum {
    Quorum {
        owners: rule.owners.into_owned(),
        need: rule.need,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_only_for_changes_that_may_concern_data() {
        let mut state = State::default();
        let first = View::new(5, Arc::new(state.clone()));
        state.sections.trust.is_enforced = true;
        let second = first.following(6, Arc::new(state.clone()));
        state.layout.version += 1;
        assert_eq!(
            [second.needed, second.following(7, Arc::new(state)).needed],
            [5, 7]
        );
    }
}
