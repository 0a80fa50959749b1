//! A snapshot of the control state (the cluster's Raft-replicated metadata), with lookup tables
//! derived from it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::error::NodeError;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_proto::change_log::backlog::LogDefinition;
use ringfort_proto::change_log::entry::Addressees;
use ringfort_proto::cluster::clock::ExpiryTime;
use ringfort_proto::cluster::ring::layout;
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::cluster::ring::numbers::BucketReplication;
use ringfort_proto::control::{Bucket, State};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::{self, IndexKey};
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::Quorum;
use ringfort_proto::restore_marker;
use ringfort_proto::site::exchange;
use ringfort_proto::sources::definition::Mode;

/// A bucket's kind, replica count and quorum sizes, for lookups by id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketInfo {
    pub kind: Kind,
    pub replication: BucketReplication,
}

/// The control state at one index of the Raft log.
pub struct View {
    /// The Raft log index of `state`.
    pub index: u64,
    /// A peer must have applied the Raft log up to this index before it serves a request that was
    /// built from this view.
    pub required_index: u64,
    pub state: Arc<State>,
    /// The members that own a partition.
    pub(crate) owners: BTreeSet<NodeId>,
    buckets: BTreeMap<BucketId, BucketInfo>,
    /// The hash of each user bucket's name, for [`Self::idempotency_scope`]. Buckets with an id
    /// below `first_bucket_scoped_by_name` have no entry.
    name_hashes: HashMap<BucketId, u64>,
    /// Buckets that are replicated with a second site (another cluster).
    linked_buckets: BTreeSet<BucketId>,
    /// Buckets that refuse requests because their restore is unfinished.
    restoring_buckets: BTreeSet<String>,
    /// Maps the name of each bucket that mirrors a file to the name of the source (scheduled
    /// import) that writes it.
    mirror_sources: BTreeMap<String, String>,
    /// The change log of each bucket that has one. Change logs feed sinks, which deliver changes to
    /// other systems.
    pub change_logs: BTreeMap<BucketId, LogDefinition>,
}

impl View {
    /// Builds the successor of this view. If the change does not affect data requests,
    /// `required_index` stays the same, so that peers need not wait for the change.
    ///
    /// That wait can be long. If the Raft leader dies after telling only this node that the change
    /// is committed, peers learn of it only after the next election.
    pub fn successor(&self, index: u64, state: Arc<State>) -> Self {
        // Make the comparison below ignore the parts that do not affect data requests, by copying
        // them from the new state.
        let mut old_state = State {
            audit: state.audit.clone(),
            access_audit: state.access_audit.clone(),
            ..State::clone(&self.state)
        };
        old_state.sections.trust = state.sections.trust.clone();
        old_state.sections.history = state.sections.history.clone();
        old_state.sections.session_audit = state.sections.session_audit.clone();
        old_state.sections.operations = state.sections.operations.clone();
        old_state.sections.backup_histories = state.sections.backup_histories.clone();
        // Ignore the progress of backup chains, but not a change in which chains exist. A node must
        // know of a chain before it takes part in the chain's snapshot.
        let chains = &state.sections.backup_chains;
        if old_state
            .sections
            .backup_chains
            .by_id
            .keys()
            .eq(chains.by_id.keys())
        {
            old_state.sections.backup_chains = chains.clone();
        }
        // Likewise, ignore the progress of a standby, but not a change of this site's role.
        let role_of = |state: &State| {
            let standby = &state.sections.standby;
            (
                standby.role().map(std::mem::discriminant),
                standby.is_closed(),
            )
        };
        if role_of(&old_state) == role_of(&state) {
            old_state.sections.standby = state.sections.standby.clone();
        }
        old_state.invites = state.invites.clone();
        old_state.next_invite_id = state.next_invite_id;
        old_state.sessions = state.sessions.clone();

        let required_index = if old_state == *state {
            self.required_index.min(index)
        } else {
            index
        };
        Self {
            required_index,
            ..Self::new(index, state)
        }
    }

    /// `index` is the position of `state` in the Raft log.
    pub fn new(index: u64, state: Arc<State>) -> Self {
        let info_of = |bucket: &Bucket| BucketInfo {
            kind: bucket.definition.kind,
            replication: bucket.replication,
        };
        let buckets = state
            .buckets
            .values()
            .map(|bucket| (bucket.id, info_of(bucket)))
            .collect();

        let restoring_buckets = state
            .unfinished_restores()
            .flat_map(|restore| restore.closed_buckets)
            .collect();

        let mirror_sources = state
            .sections
            .sources
            .iter()
            .filter(|(_, source)| source.definition.mode == Mode::Mirror);
        let mirror_sources = mirror_sources
            .map(|(name, source)| (source.definition.bucket.clone(), name.clone()))
            .collect();

        let first_name_scoped_id = state.sections.first_bucket_scoped_by_name;
        let name_scoped_buckets = state.user_buckets().filter(|(_, bucket)| {
            first_name_scoped_id
                .is_some_and(|first_name_scoped_id| bucket.id >= first_name_scoped_id)
        });
        let name_hashes = name_scoped_buckets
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
            change_logs: state.change_logs(),
            state,
            owners,
            buckets,
            name_hashes,
            linked_buckets,
            restoring_buckets,
            mirror_sources,
        }
    }

    /// Returns the remaining retention time of the tombstone `object`, or 0 if its bucket is not
    /// replicated with a second site. The time applies even if that site already has the tombstone.
    pub fn tombstone_retention_left_ms(
        &self,
        key: &IndexKey,
        object: &Object,
        time: ExpiryTime,
    ) -> u64 {
        let version_time_ms = object
            .highest_version()
            .map_or(0, |(stamp, _)| stamp.0 >> 16);
        let written_ms =
            version_time_ms.saturating_sub_signed(self.state.sections.site.clock_offset_ms.min(0));

        if self.linked_buckets.contains(&key.bucket()) {
            exchange::tombstone_retention_left_ms(object, time.now_ms_for(written_ms))
        } else {
            0
        }
    }

    /// Returns the scope within which the `Idempotency-Key` header of a write must be unique. The
    /// scope consists of the bucket and the data key.
    ///
    /// The bucket is identified by the hash of its name, which is the same at a second site, so
    /// that site recognises a retry too. Older buckets, which are not in `name_hashes`, are still
    /// identified by id. If their scope changed, a retried write would look new and be applied
    /// twice.
    pub fn idempotency_scope(&self, key: &IndexKey) -> Vec<u8> {
        match self.name_hashes.get(&key.bucket()) {
            Some(name_hash) => [&name_hash.to_le_bytes(), key.user_key()].concat(),
            None => key.as_bytes().to_vec(),
        }
    }

    /// Refuses a plain key-value write to a queue or a register (a bucket of locks). Such a write
    /// would bypass the queue's state transitions or the register's fencing tokens.
    pub fn check_accepts_plain_writes(&self, bucket: &str) -> Result<(), NodeError> {
        // Fast path for a cluster without registers and queues. Every register has an entry in
        // `fence_floors`, and every queue has an entry in `schemas`.
        if self.state.sections.fence_floors.by_register.is_empty()
            && self.state.sections.schemas.is_empty()
        {
            return Ok(());
        }
        Ok(self.state.check_accepts_plain_writes(bucket)?)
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
    pub fn change_log_of(&self, bucket: BucketId) -> Option<(BucketId, Addressees)> {
        let log = self.change_logs.get(&bucket)?;
        Some((log.id, log.sinks.addressees()?))
    }

    pub fn assignment(&self, partition: PartitionId) -> &Assignment {
        self.state.layout.assignment(partition)
    }

    /// Whether `nodes` include a write quorum of at least one partition, for a bucket with these
    /// replication settings.
    pub fn has_any_write_quorum(&self, replication: BucketReplication, nodes: &[NodeId]) -> bool {
        let mut quorums = self
            .state
            .layout
            .assignments()
            .flat_map(|(_, assignment)| assignment.write_quorums(replication));
        quorums.any(|quorum| to_owned_quorum(quorum).is_met(nodes, 0))
    }

    /// Fails unless these nodes include a read quorum of each partition of a bucket.
    pub fn check_read_quorums(&self, bucket: BucketId, nodes: &[NodeId]) -> Result<(), NodeError> {
        let info = self.bucket_info(bucket).ok_or(NodeError::BucketGone)?;

        for (_, assignment) in self.state.layout.assignments() {
            let layout::Quorum {
                owners,
                required_count,
            } = assignment.read_quorum(info.replication);
            let available_count = owners.iter().filter(|owner| nodes.contains(owner)).count();
            if available_count < required_count {
                return Err(NodeError::TooFewOwners {
                    answered: available_count,
                    need: required_count,
                });
            }
        }
        Ok(())
    }

    /// Looks up a bucket whose values may be read and written. Fails like
    /// [`Self::bucket_of_any_kind`], and also fails for a file bucket.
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

    /// Looks up a bucket that is not internal. Succeeds even while the bucket is being restored.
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

    pub fn bucket_info(&self, id: BucketId) -> Option<BucketInfo> {
        self.buckets.get(&id).copied()
    }

    /// Whether a bucket is replicated with a second site.
    pub fn is_linked_bucket(&self, bucket: BucketId) -> bool {
        self.linked_buckets.contains(&bucket)
    }
}

/// Converts a quorum that borrows from the partition layout into the owned [`Quorum`], which the
/// read and write coordinators use.
pub fn to_owned_quorum(quorum: layout::Quorum<'_>) -> Quorum {
    Quorum {
        owners: quorum.owners.into_owned(),
        needed_count: quorum.required_count,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_proto::access::audit::Attribution;
    use ringfort_proto::access::audit::record::AuditAction;
    use ringfort_proto::control::Command;
    use ringfort_proto::level::FormatLevel;

    #[test]
    fn requests_wait_only_for_changes_that_may_concern_data() {
        let mut state = State::default();
        state.sections.format = FormatLevel::OLDEST.to_stored();
        let first_view = View::new(5, Arc::new(state.clone()));
        state.sections.trust.is_enforced = true;
        state.next_invite_id += 1;
        let restart_record = AuditAction::RestartNode.on_node(NodeId(1));
        let attribution = Attribution::local("ops", 1);
        state
            .apply(Command::AuditOnly.with_audit(attribution, String::new(), restart_record))
            .unwrap();
        let second_view = first_view.successor(6, Arc::new(state.clone()));
        state.layout.version += 1;
        assert_eq!(
            [
                second_view.required_index,
                second_view.successor(7, Arc::new(state)).required_index
            ],
            [5, 7]
        );
    }
}
