//! Restores a bucket in place, which means replacing an existing bucket. The values go into a
//! staging bucket, which takes the existing bucket's place once it is complete. The rules are in
//! `proto::control::replace`.

use std::collections::BTreeMap;

use super::{Restore, RestoreOptions, RestoreReport};
use crate::format::BucketHeader;
use crate::refusal_error;
use ringfort_base::message;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::control::orphans::is_recovered_bucket;
use ringfort_proto::control::replace::staging_bucket;
use ringfort_proto::control::{Bucket, State};
use ringfort_proto::kv::bucket::{Kind, PartitionBy};
use ringfort_proto::kv::index::INDEXES_MAX;
use ringfort_runtime::error::NodeError;

/// A bucket may have a lower bound for the timestamps of its new versions. The staging bucket's
/// bound is this much higher than that of the replaced bucket. The margin is needed because the
/// replaced bucket's versions are already above its bound: each write increments the logical
/// counter of the hybrid timestamp.
const TIMESTAMP_MARGIN_MS: u64 = 1000;

impl RestoreOptions {
    /// If the restore replaces an existing bucket, redirects it to the staging bucket, and returns
    /// the name of the replaced bucket too. Nothing is replaced if the target bucket is missing, or
    /// is only the remainder of an interrupted restore.
    pub(super) fn redirect_to_staging(mut self, state: &State) -> (Self, Option<String>) {
        let has_content = |name: &&str| {
            let is_closed = state
                .unfinished_restores()
                .any(|restore| restore.closed_buckets.contains(*name));
            state.buckets.contains_key(*name) && (!is_closed || state.is_being_replaced(name))
        };
        let replaced = if self.replace {
            self.target_bucket().filter(has_content).map(str::to_owned)
        } else {
            None
        };

        if let Some(name) = &replaced {
            self.new_name = Some(staging_bucket(name));
        }
        (self, replaced)
    }
}

/// Copies the current settings and indexes of the existing bucket `name` into `saved_header`,
/// because the app and the clients rely on them. Fails if the saved bucket is incompatible with the
/// existing bucket.
pub(super) fn adopt_existing_definition(
    state: &State,
    name: &str,
    saved_header: &mut BucketHeader,
) -> Result<(), NodeError> {
    let existing = state
        .buckets
        .get(name)
        .ok_or_else(|| NodeError::NoSuchBucket {
            name: name.to_owned(),
        })?;
    let schema = state.schema(existing.id);
    // Refuse a bucket that is shared with a second site, which would replicate its newer values
    // back.
    state.check_not_linked(name)?;

    // An index on alarms marks a bucket that holds the app's stored objects. A bucket that was
    // recovered from damaged control files has lost its indexes, so assume that it may hold
    // objects.
    let has_objects =
        saved_header.indexes.contains_key(ALARMS_INDEX) || is_recovered_bucket(&saved_header.name);
    // Recovery may have mistaken a `siblings` bucket for `lww`, because without conflicts their
    // values look the same.
    if is_recovered_bucket(&saved_header.name)
        && (saved_header.definition.kind, existing.definition.kind) == (Kind::Lww, Kind::Siblings)
    {
        saved_header.definition.kind = Kind::Siblings;
    }

    let differences = [
        (
            existing.definition.kind != saved_header.definition.kind,
            "has another kind than the saved one",
        ),
        (
            schema.strong_fields != saved_header.strong_fields,
            "has other strong fields than the saved one",
        ),
        (
            state.holds_objects(name) && !has_objects,
            "holds objects, unlike the saved one",
        ),
    ];
    if let Some((_, why)) = differences.into_iter().find(|(differs, _)| *differs) {
        return Err(refusal_error(format!(
            "bucket `{name}` {why}; remove it first, or restore under another name (`--as`)"
        )));
    }

    saved_header.definition = existing.definition.clone();
    saved_header.partition_by = PartitionBy::of(existing.id);
    // Creating a queue also creates its indexes.
    if saved_header.definition.kind != Kind::Queue {
        let mut saved_only_indexes =
            std::mem::replace(&mut saved_header.indexes, schema.indexes.clone());
        saved_only_indexes.retain(|index, _| !schema.indexes.contains_key(index));
        saved_header.indexes.extend(
            saved_only_indexes
                .into_iter()
                .take(INDEXES_MAX.saturating_sub(schema.indexes.len())),
        );
    }
    Ok(())
}

/// The lower bound for the timestamps of new versions that the staging bucket inherits from the
/// bucket `name`.
pub(super) fn inherited_min_timestamp_ms(state: &State, name: &str) -> Option<u64> {
    let min_timestamp = state.timestamp_floor(state.buckets.get(name)?.id)?;
    Some((min_timestamp.0 >> 16).saturating_add(TIMESTAMP_MARGIN_MS))
}

impl Restore {
    /// Replaces the bucket `name` with its filled staging bucket. The bucket's sinks get a delete
    /// event for each key that the restored content lacks.
    pub(super) async fn switch_to_staging(
        &self,
        name: &str,
        filled_buckets: &BTreeMap<String, Bucket>,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let sinks = &self.backups.sinks;
        let staging_id = filled_buckets.values().next().ok_or(NodeError::Unknown)?.id;
        let deletes = sinks.deletes_for_dropped_keys(name, staging_id).await;
        sinks.wait_for_outboxes(name).await?;
        self.lock.finish(filled_buckets).await?;

        // Send the deletes to the sinks only after the switch. If the switch failed, receivers
        // would otherwise lose keys that still exist. An error here is only noted, because the old
        // bucket may be damaged, and that must not prevent its restore.
        let log_deletes = async { sinks.log_changes(staging_id, deletes?).await };
        if let Err(error) = log_deletes.await {
            report.notes.push(format!(
                "the sinks of `{name}` may lack deletes for the keys that this restore has dropped ({}); remove those keys \
                 at their receivers",
                message::cause(&error)
            ));
        }
        Ok(())
    }
}
