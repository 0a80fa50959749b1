//! Creates, changes and lists buckets for the API and the console.

use std::collections::BTreeSet;

use crate::caller::Caller;
use crate::control::Control;
use crate::error::NodeError;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::schemas::SchemaCommand;
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::bucket::{Class, Definition, Kind, PartitionBy};
use ringfort_proto::refusal::Refused;
use ringfort_proto::restore_marker;

/// A requested bucket definition. An unset option keeps its current value, or gets the default in a
/// new bucket. As an exception, changing `n` resets an unset `r` or `w` to a majority.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BucketOptions {
    pub kind: Option<Kind>,
    /// The number of replicas of each key.
    pub n: Option<u8>,
    /// The number of replicas that must respond to a read.
    pub r: Option<u8>,
    /// The number of replicas that must acknowledge a write.
    pub w: Option<u8>,
    /// `Some(None)` removes the time to live.
    pub ttl_ms: Option<Option<u64>>,
    /// A label for how important the data is. It does not affect storage.
    pub class: Option<Class>,
    /// The strongly consistent fields of a map bucket. They cannot change after the bucket's
    /// creation.
    pub strong_fields: Option<BTreeSet<String>>,
    /// How keys are assigned to partitions. It cannot change after the bucket's creation.
    pub partition_by: Option<PartitionBy>,
}

impl BucketOptions {
    /// Builds the command that stores `definition`. The type of command depends on `partition_by`
    /// and `strong_fields`.
    pub fn into_command(self, name: &str, definition: Definition) -> Command {
        if self.partition_by == Some(PartitionBy::Prefix) {
            let strong_fields = self.strong_fields.unwrap_or_default();
            return Command::Schema(SchemaCommand::PutByPrefix {
                name: name.to_owned(),
                definition,
                strong_fields,
            });
        }

        match self.strong_fields {
            Some(strong_fields) if !strong_fields.is_empty() || definition.kind == Kind::Map => {
                Command::Schema(SchemaCommand::PutMap {
                    name: name.to_owned(),
                    definition,
                    strong_fields,
                })
            }
            _ => Command::PutBucket {
                name: name.to_owned(),
                definition,
            },
        }
    }
}

impl Control {
    /// Creates or changes a bucket. Returns whether it is new.
    pub async fn put_bucket(
        &self,
        caller: &Caller,
        name: &str,
        options: BucketOptions,
    ) -> Result<bool, NodeError> {
        // A caller with a `base_state` does its own optimistic concurrency control: its commands
        // are conditional on that snapshot, and it handles conflicts itself. So skip the retry loop
        // of `Self::edit`.
        if caller.base_state.is_some() {
            self.raft.catch_up().await?;
            return self.try_put_bucket(caller, name, options).await;
        }

        // Unset options are copied from the current definition. If that definition changes
        // concurrently, `Self::edit` retries, so that the concurrent change is not overwritten.
        let options = &options;
        let try_put = |conditional_caller| async move {
            self.try_put_bucket(&conditional_caller, name, options.clone())
                .await
        };
        self.edit(caller, |_| Ok(()), try_put).await
    }

    async fn try_put_bucket(
        &self,
        caller: &Caller,
        name: &str,
        mut options: BucketOptions,
    ) -> Result<bool, NodeError> {
        self.view().check_not_restoring(name)?;
        if restore_marker::is_marker(name) {
            return Err(NodeError::Control(Refused::BadName(
                "this name is reserved for restores".to_owned(),
            )));
        }

        let existing_definition = self
            .state()
            .buckets
            .get(name)
            .map(|bucket| bucket.definition.clone());
        if existing_definition.is_some()
            && let Some(requested_partitioning) = options.partition_by.take()
        {
            self.state()
                .check_partition_by(name, requested_partitioning)?;
        }

        let definition = apply_options(existing_definition.unwrap_or_default(), &options);
        self.state()
            .check_no_new_ttl_on_linked_map(name, &definition)?;

        let command = options.into_command(name, definition);
        let applied = self.submit(caller, command).await?;
        if applied == Applied::Created {
            tracing::info!(bucket = name, "bucket made");
        }
        Ok(applied == Applied::Created)
    }

    pub fn buckets(&self) -> Vec<(String, Bucket)> {
        self.state()
            .visible_buckets()
            .map(|(name, bucket)| (name.clone(), bucket.clone()))
            .collect()
    }
}

/// Returns `old` with the options applied. Changing `n` resets `r` and `w` to a majority of `n`,
/// unless the options set them too.
pub fn apply_options(mut old: Definition, options: &BucketOptions) -> Definition {
    if let Some(n) = options.n
        && n != old.n
    {
        let majority = n / 2 + 1;
        old = Definition {
            n,
            r: majority,
            w: majority,
            ..old
        };
    }

    Definition {
        kind: options.kind.unwrap_or(old.kind),
        r: options.r.unwrap_or(old.r),
        w: options.w.unwrap_or(old.w),
        ttl_ms: options.ttl_ms.unwrap_or(old.ttl_ms),
        class: options.class.unwrap_or(old.class),
        n: old.n,
    }
}

#[cfg(test)]
mod tests {
    use super::{BucketOptions, apply_options};
    use ringfort_proto::kv::bucket::Definition;

    fn with_replicas(old: Definition, n: u8, w: Option<u8>) -> Definition {
        let options = BucketOptions {
            n: Some(n),
            w,
            ..BucketOptions::default()
        };
        apply_options(old, &options)
    }

    #[test]
    fn changing_n_resets_unset_quorums_to_a_majority() {
        let one_replica = with_replicas(Definition::default(), 1, None);
        assert_eq!((one_replica.n, one_replica.r, one_replica.w), (1, 1, 1));

        let five_replicas = with_replicas(Definition::default(), 5, Some(4));
        assert_eq!(
            (five_replicas.n, five_replicas.r, five_replicas.w),
            (5, 3, 4)
        );
        assert!(one_replica.check().is_ok());
        assert!(five_replicas.check().is_ok());
    }

    #[test]
    fn an_unchanged_n_keeps_the_quorums() {
        let write_all_definition = Definition {
            n: 3,
            r: 1,
            w: 3,
            ..Definition::default()
        };
        let with_n = |n| with_replicas(write_all_definition.clone(), n, None);
        assert_eq!(with_n(3), write_all_definition);
        assert_eq!((with_n(5).r, with_n(5).w), (3, 3));
    }
}
