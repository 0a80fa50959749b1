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

/// How far the lower bound for a staging bucket's version timestamps lies above that of the
/// replaced bucket. A margin is needed because the replaced bucket's versions have passed their
/// bound, by incrementing the logical counter of the timestamp.
const STAMP_MARGIN_MS: u64 = 1000;

impl RestoreOptions {
    /// If the restore replaces an existing bucket, redirects it to the staging bucket, and returns
    /// the name of the replaced bucket too. Nothing is replaced if the target bucket is missing, or
    /// is only the remainder of an interrupted restore.
    pub(super) fn redirect_to_staging(mut self, state: &State) -> (Self, Option<String>) {
        let has_content = |name: &&str| {
            let is_closed = state
                .unfinished_restores()
                .any(|restore| restore.closed.contains(*name));
            state.buckets.contains_key(*name) && (!is_closed || state.is_being_replaced(name))
        };
        let replaced = if self.replace {
            self.target().filter(has_content).map(str::to_owned)
        } else {
            None
        };

        if let Some(name) = &replaced {
            self.new_name = Some(staging_bucket(name));
        }
        (self, replaced)
    }
}

/// Copies the current settings and indexes of the existing bucket `name` into `saved`, because the
/// app and the clients rely on them. Fails if the saved bucket is incompatible with the existing
/// one.
pub(super) fn adopt_definition(
    state: &State,
    name: &str,
    saved: &mut BucketHeader,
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

    // A bucket that was recovered from damaged control files has lost its indexes, so assume that
    // it may hold objects.
    let has_objects = saved.indexes.contains_key(ALARMS_INDEX) || is_recovered_bucket(&saved.name);
    // Recovery may have mistaken a `siblings` bucket for `lww`, because without conflicts their
    // values look the same.
    if is_recovered_bucket(&saved.name)
        && (saved.definition.kind, existing.definition.kind) == (Kind::Lww, Kind::Siblings)
    {
        saved.definition.kind = Kind::Siblings;
    }

    let differences = [
        (
            existing.definition.kind != saved.definition.kind,
            "has another kind than the saved one",
        ),
        (
            schema.strong != saved.strong_fields,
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

    saved.definition = existing.definition.clone();
    saved.partition_by = PartitionBy::of(existing.id);
    // Creating a queue also creates its indexes.
    if saved.definition.kind != Kind::Queue {
        let mut saved_only_indexes = std::mem::replace(&mut saved.indexes, schema.indexes.clone());
        saved_only_indexes.retain(|index, _| !schema.indexes.contains_key(index));
        saved.indexes.extend(
            saved_only_indexes
                .into_iter()
                .take(INDEXES_MAX.saturating_sub(schema.indexes.len())),
        );
    }
    Ok(())
}

/// The lower bound for the timestamps of new versions that the staging bucket inherits from the
/// bucket `name`.
pub(super) fn inherited_stamp_floor_ms(state: &State, name: &str) -> Option<u64> {
    let floor = state.stamp_floor(state.buckets.get(name)?.id)?;
    Some((floor.0 >> 16).saturating_add(STAMP_MARGIN_MS))
}

impl Restore {
    /// Switches the bucket `name` to its filled staging bucket, and informs its sinks of the keys
    /// that are gone.
    pub(super) async fn switch_to_staging(
        &self,
        name: &str,
        filled: &BTreeMap<String, Bucket>,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let sinks = &self.backups.sinks;
        let staging_id = filled.values().next().ok_or(NodeError::Unknown)?.id;
        let deletes = sinks.find_dropped_keys(name, staging_id).await;
        sinks.wait_for_outboxes(name).await?;
        self.claim.finish(filled).await?;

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
