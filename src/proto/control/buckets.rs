//! Applies the commands that create, change and remove buckets. A user bucket (one that a user
//! created) may have hidden internal buckets. They store auxiliary data, such as file chunks.

use crate::app::archive::archives_bucket;
use crate::applied::Applied;
use crate::cluster::ring::layout::Layout;
use crate::cluster::ring::numbers::ReplicationParams;
use crate::control::files::chunks_definition;
use crate::control::migrate::VersionedRule;
use crate::control::{Bucket, State};
use crate::files::chunks_bucket;
use crate::kv::bucket::{Definition, Kind, PartitionBy};
use crate::kv::key;
use crate::refusal::{Reason, Refused};
use crate::{cache, presence};

use ringfort_base::id::BucketId;
use ringfort_base::limits::BUCKETS_MAX;

impl Bucket {
    /// Returns a copy of this bucket with a new definition. Changing the replica count `n` or the
    /// quorums `r` and `w` may start a transition in `layout`. During the transition, both the old
    /// and the new values apply.
    pub(super) fn with_definition(
        &self,
        definition: Definition,
        layout: &mut Layout,
    ) -> Result<Self, Refused> {
        let new_params = ReplicationParams::from(&definition);
        let replication = if self.replication.latest == new_params {
            self.replication
        } else {
            layout.change_replication(self.replication, new_params)?
        };

        Ok(Self {
            definition,
            replication,
            ..self.clone()
        })
    }
}

impl State {
    /// All buckets but the internal ones.
    pub fn user_buckets(&self) -> impl Iterator<Item = (&String, &Bucket)> {
        self.buckets
            .iter()
            .filter(|(name, _)| !key::is_internal_bucket(name))
    }

    /// Returns the name of the user bucket that the internal bucket `name` belongs to. `name` ends
    /// in that bucket's id. Returns `None` if `name` is not internal, or belongs to no user bucket.
    pub fn parent_bucket_name(&self, name: &str) -> Option<&String> {
        if !key::is_internal_bucket(name) {
            return None;
        }

        let (_, id) = name.rsplit_once(['.', '-'])?;
        self.user_buckets()
            .find(|(_, bucket)| bucket.id.0.to_string() == id)
            .map(|(name, _)| name)
    }

    /// Refuses to change how an existing bucket is partitioned.
    pub fn check_partition_by(&self, name: &str, requested: PartitionBy) -> Result<(), Refused> {
        match self
            .buckets
            .get(name)
            .map(|bucket| PartitionBy::of_bucket(bucket.id))
        {
            Some(current) if current != requested => Err(Reason::Conflict.because(format!(
                "bucket `{name}` stays partitioned by {}; export it into a new bucket",
                current.name()
            ))),
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn put_bucket(
        &mut self,
        name: String,
        definition: Definition,
    ) -> Result<Applied, Refused> {
        self.put_partitioned_bucket(name, definition, PartitionBy::Key)
    }

    /// Creates or changes a bucket. `partition_by` applies only to a new bucket.
    pub(super) fn put_partitioned_bucket(
        &mut self,
        name: String,
        definition: Definition,
        partition_by: PartitionBy,
    ) -> Result<Applied, Refused> {
        key::check_bucket_name(&name).map_err(|error| Refused::BadName(error.to_string()))?;
        definition.check()?;
        super::registers::check_strong_definition(&definition)?;
        if definition.ttl_ms.is_some() {
            self.check_ttl_allowed(&name)?;
        }

        if let Some(bucket) = self.buckets.get(&name).cloned() {
            return self.change_bucket(name, &bucket, definition);
        }

        if self.user_buckets().count() >= BUCKETS_MAX {
            return Err(Refused::LimitReached {
                what: "buckets".into(),
                max: BUCKETS_MAX,
            });
        }

        self.create_bucket(name, &definition, partition_by);
        Ok(Applied::Created)
    }

    /// Adds a bucket together with its internal buckets and indexes.
    pub(super) fn create_bucket(
        &mut self,
        name: String,
        definition: &Definition,
        partition_by: PartitionBy,
    ) -> BucketId {
        let id = self.add_partitioned_bucket(name, definition.clone(), partition_by);

        if definition.kind == Kind::Register {
            self.add_register(id, definition);
        }
        if definition.kind == Kind::Queue {
            self.sections.schemas.entry(id).or_default().indexes = crate::queue::indexes();
        }
        if definition.kind == Kind::File {
            self.add_chunks_bucket(id, definition);
        }
        id
    }

    /// Changes a bucket together with its internal buckets.
    fn change_bucket(
        &mut self,
        name: String,
        bucket: &Bucket,
        definition: Definition,
    ) -> Result<Applied, Refused> {
        if bucket.definition.kind != definition.kind {
            return Err(Refused::BucketKindImmutable(name));
        }
        if self.is_rule_active(VersionedRule::RefusesTtlOnLinkedMaps) {
            self.check_no_new_ttl_on_linked_map(&name, &definition)?;
        }

        // Change a copy of the layout, because a later step may still refuse the command.
        let mut layout = self.layout.clone();
        let changed_bucket = bucket.with_definition(definition, &mut layout)?;
        let changed_strong_fields_bucket = self.redefined_strong_fields_bucket(
            bucket.id,
            &changed_bucket.definition,
            &mut layout,
        )?;
        let changed_refused_states_bucket = self.redefined_refused_states_bucket(
            bucket.id,
            &changed_bucket.definition,
            &mut layout,
        )?;
        let changed_chunks_bucket = self.redefined_internal_bucket(
            chunks_bucket(bucket.id),
            chunks_definition(&changed_bucket.definition),
            &mut layout,
        )?;
        let changed_archives_bucket = self.redefined_internal_bucket(
            archives_bucket(bucket.id),
            changed_bucket.definition.clone(),
            &mut layout,
        )?;
        if changed_bucket == *bucket && changed_refused_states_bucket.is_none() {
            return Ok(Applied::Unchanged);
        }

        self.layout = layout;
        self.buckets.extend(
            [
                changed_strong_fields_bucket,
                changed_refused_states_bucket,
                changed_chunks_bucket,
                changed_archives_bucket,
                Some((name.clone(), changed_bucket)),
            ]
            .into_iter()
            .flatten(),
        );

        self.sync_change_log_definition(&name);
        self.reconcile_layout();
        Ok(Applied::Changed)
    }

    /// Returns a copy of the internal bucket `name` with a new definition, or `None` if there is no
    /// such bucket. May start a transition in `layout`. The caller must store the copy.
    pub(super) fn redefined_internal_bucket(
        &self,
        name: String,
        definition: Definition,
        layout: &mut Layout,
    ) -> Result<Option<(String, Bucket)>, Refused> {
        match self.buckets.get(&name) {
            Some(bucket) => Ok(Some((name, bucket.with_definition(definition, layout)?))),
            None => Ok(None),
        }
    }

    /// Adds the internal bucket that records invalidated cache entries, unless it exists.
    pub(super) fn add_cache_invalidations_bucket(&mut self) -> Applied {
        if self.buckets.contains_key(cache::INVALIDATIONS_BUCKET) {
            return Applied::Unchanged;
        }

        let definition = Definition {
            ttl_ms: Some(cache::INVALIDATION_RETENTION_MS),
            ..Definition::default()
        };
        self.add_bucket(cache::INVALIDATIONS_BUCKET.to_owned(), definition);
        Applied::Created
    }

    pub(super) fn add_bucket(&mut self, name: String, definition: Definition) {
        self.add_partitioned_bucket(name, definition, PartitionBy::Key);
    }

    pub(super) fn add_partitioned_bucket(
        &mut self,
        name: String,
        definition: Definition,
        partition_by: PartitionBy,
    ) -> BucketId {
        self.add_bucket_with_id(
            name,
            definition,
            partition_by.bucket_id(self.next_bucket_id),
        )
    }

    /// Adds a bucket and increments `next_bucket_id`. `id` must equal `next_bucket_id`, apart from
    /// any flag bits.
    pub(super) fn add_bucket_with_id(
        &mut self,
        name: String,
        definition: Definition,
        id: BucketId,
    ) -> BucketId {
        self.next_bucket_id = self.next_bucket_id.saturating_add(1);
        let replication = ReplicationParams::from(&definition).into();
        self.buckets.insert(
            name,
            Bucket {
                id,
                definition,
                replication,
                csv_columns: Vec::new(),
            },
        );
        id
    }

    /// Enables presence (tracking of which devices are online) for `bucket`, by adding the internal
    /// bucket that stores the presence records.
    pub(super) fn start_presence(&mut self, bucket: String) -> Result<Applied, Refused> {
        let Some(existing) = self.buckets.get(&bucket) else {
            return Err(Refused::not_found("bucket", bucket));
        };

        let presence_bucket_name = presence::rows_bucket_name(existing.id);
        let buckets_max = presence::BUCKETS_MAX;
        if self.buckets.contains_key(&presence_bucket_name) {
            return Ok(Applied::Unchanged);
        }
        if self.buckets_with_presence().count() >= buckets_max {
            return Err(Reason::Full.because(format!(
                "{buckets_max} buckets have presence already, which is the most; use one of them"
            )));
        }

        self.add_bucket(
            presence_bucket_name,
            Definition {
                kind: Kind::Siblings,
                ..Definition::default()
            },
        );
        Ok(Applied::Created)
    }

    pub(super) fn stop_presence(&mut self, bucket: &str) -> Applied {
        let presence_bucket_name = self
            .buckets
            .get(bucket)
            .map(|existing| presence::rows_bucket_name(existing.id));
        if presence_bucket_name
            .and_then(|presence_bucket_name| self.buckets.remove(&presence_bucket_name))
            .is_none()
        {
            return Applied::Unchanged;
        }

        self.advance_layout_after_bucket_removal();
        Applied::Removed
    }

    pub fn buckets_with_presence(&self) -> impl Iterator<Item = BucketId> {
        self.buckets
            .keys()
            .filter_map(|name| presence::parse_rows_bucket_name(name))
    }

    /// Advances the layout's transitions (changes of partition owners or quorums). A transition
    /// waits until enough nodes are in sync for every bucket's quorums, so removing a bucket can
    /// unblock it.
    fn advance_layout_after_bucket_removal(&mut self) {
        let bucket_quorums = self.all_bucket_quorums();
        self.layout.advance_transitions(&bucket_quorums);
        self.reconcile_layout();
    }

    pub(super) fn set_columns(
        &mut self,
        bucket: String,
        columns: Vec<String>,
    ) -> Result<Applied, Refused> {
        match self.buckets.get_mut(&bucket) {
            Some(existing) => Ok(Applied::assign(&mut existing.csv_columns, columns)),
            None => Err(Refused::not_found("bucket", bucket)),
        }
    }

    pub(super) fn remove_bucket(&mut self, name: String) -> Result<Applied, Refused> {
        // Nodes older than 0.6.0 lack the next two checks, but still reach the same state. Such
        // nodes exist only below format level 4. At those levels both checks always pass, because
        // the state records neither in-place restores nor the app's declared buckets.
        self.check_not_being_replaced(&name)?;
        if let Some(declared_buckets) = self.declared_app_buckets() {
            self.check_not_declared_by_app(declared_buckets, &name)?;
        }
        self.check_not_linked(&name)?;
        self.check_not_source_target(&name)?;
        self.prepare_sinks_for_removal(&name)?;

        let Some(removed) = self.buckets.remove(&name) else {
            return Err(Refused::not_found("bucket", name));
        };
        self.remove_internal_buckets_of(removed.id);
        Ok(Applied::Removed)
    }

    /// Removes the internal buckets and metadata of the bucket `id`, which the caller has already
    /// removed from `buckets`.
    pub(super) fn remove_internal_buckets_of(&mut self, id: BucketId) {
        self.buckets.remove(&presence::rows_bucket_name(id));
        self.buckets.remove(&chunks_bucket(id));
        self.buckets.remove(&archives_bucket(id));
        self.remove_register(id);
        self.remove_schema(id);
        self.sections.timestamp_floors.remove(&id);
        self.advance_layout_after_bucket_removal();
    }
}
