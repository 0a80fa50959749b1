//! Restores a bucket in place, which means replacing an existing bucket. The values are stored in a
//! staging bucket. Once the staging bucket is complete, it takes the existing bucket's place. The
//! rules are in `proto::control::replace`.

use std::collections::BTreeMap;

use super::{Restore, RestoreOptions, RestoreReport};
use crate::format::BucketHeader;
use crate::{Backups, refusal_error};
use ringfort_base::{message, time};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::control::orphans::is_recovered_bucket;
use ringfort_proto::control::replace::staging_bucket_name;
use ringfort_proto::control::{Bucket, State};
use ringfort_proto::kv::bucket::{Kind, PartitionBy};
use ringfort_proto::kv::index::INDEXES_MAX;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// How far the staging bucket's timestamp floor (the lower bound for new writes) lies above the
/// replaced bucket's. The replaced bucket's writes each advanced the hybrid logical clock a little
/// past its floor, and the staging bucket's writes must be newer than all of them.
const TIMESTAMP_MARGIN_MS: u64 = 1000;

impl RestoreOptions {
    /// If the restore replaces an existing bucket, makes the staging bucket the restore's target.
    /// Returns the updated options and the name of the replaced bucket. Nothing is replaced if the
    /// target bucket does not exist, or was left half filled by an interrupted restore.
    pub(super) fn redirect_to_staging(mut self, state: &State) -> (Self, Option<String>) {
        let is_replaceable = |name: &&str| {
            let is_closed_by_restore = state
                .unfinished_restores()
                .any(|restore| restore.closed_buckets.contains(*name));
            state.buckets.contains_key(*name)
                && (!is_closed_by_restore || state.is_being_replaced(name))
        };
        let replaced_bucket = if self.replaces_existing {
            self.target_bucket()
                .filter(is_replaceable)
                .map(str::to_owned)
        } else {
            None
        };

        if let Some(name) = &replaced_bucket {
            self.new_name = Some(staging_bucket_name(name));
        }
        (self, replaced_bucket)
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
    let existing_bucket = state
        .buckets
        .get(name)
        .ok_or_else(|| NodeError::NoSuchBucket {
            name: name.to_owned(),
        })?;
    let schema = state.schema(existing_bucket.id);
    // Refuse a bucket that is linked to a second cluster for replication. That cluster would send
    // its newer values back, and so undo the restore.
    state.check_not_linked(name)?;

    // A bucket of app objects (stateful instances of the app's classes) has `ALARMS_INDEX`. A
    // *recovered* bucket, whose lost definition was rebuilt from its values, has no indexes at all.
    // Assume that it holds app objects.
    let backup_has_objects =
        saved_header.indexes.contains_key(ALARMS_INDEX) || is_recovered_bucket(&saved_header.name);
    // A recovered bucket's kind is a guess. A `siblings` bucket looks like an `lww` (last write
    // wins) bucket unless it holds concurrent values. So let a recovered `lww` bucket replace a
    // `siblings` bucket.
    if is_recovered_bucket(&saved_header.name)
        && (
            saved_header.definition.kind,
            existing_bucket.definition.kind,
        ) == (Kind::Lww, Kind::Siblings)
    {
        saved_header.definition.kind = Kind::Siblings;
    }

    let incompatibilities = [
        (
            existing_bucket.definition.kind != saved_header.definition.kind,
            "has another kind than the saved one",
        ),
        (
            schema.strong_fields != saved_header.strong_fields,
            "has other strong fields than the saved one",
        ),
        (
            state.holds_app_objects(name) && !backup_has_objects,
            "holds objects, unlike the saved one",
        ),
    ];
    if let Some((_, why)) = incompatibilities.into_iter().find(|(differs, _)| *differs) {
        return Err(refusal_error(format!(
            "bucket `{name}` {why}; remove it first, or restore under another name (`--as`)"
        )));
    }

    saved_header.definition = existing_bucket.definition.clone();
    saved_header.partition_by = PartitionBy::of_bucket(existing_bucket.id);
    // Skip the indexes of a queue, because creating the queue also creates them.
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

/// The staging bucket's timestamp floor, inherited from the bucket `name`. `None` if that bucket
/// has no floor.
pub(super) fn inherited_min_timestamp_ms(state: &State, name: &str) -> Option<u64> {
    let min_timestamp = state.timestamp_floor(state.buckets.get(name)?.id)?;
    Some((min_timestamp.0 >> 16).saturating_add(TIMESTAMP_MARGIN_MS))
}

impl Backups {
    /// Saves the bucket `name` in an incremental backup. The bucket must already be closed to
    /// clients. Adds to `report` how to undo its replacement, unless incremental backups are off or
    /// exclude this bucket.
    ///
    /// If saving fails, the report says so and the restore continues, because the bucket may be
    /// unreadable.
    pub(super) async fn save_before_replacing(
        &self,
        caller: &Caller,
        name: &str,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        if self.excluded_buckets().contains(name) {
            return Ok(());
        }

        let at = match self.save_increment_now().await {
            Ok(Some(at_ms)) => time::rfc3339(at_ms),
            Ok(None) => return Ok(()),
            Err(error) => {
                report.notes.push(format!(
                    "the last writes to `{name}` before this restore are in no increment: {}",
                    message::cause(&error)
                ));
                return Ok(());
            }
        };

        // An interrupted restore sends no report, and a second attempt would save the content that
        // the first has already restored.
        let audit_text = format!("saves bucket `{name}` as of {at}, to undo its restore");
        self.control
            .record_audit(caller, AuditAction::Inspect, audit_text)
            .await?;

        let key_option = if self.configuration.current().backup_keys.is_empty() {
            ""
        } else {
            " --key KEY_FILE"
        };
        let state = self.control.state();
        let needs_hold_app_option = state.sections.site_app_state.is_suspended
            || (state.holds_app_objects(name) && state.any_bucket_writable_by_objects().is_some());
        let hold_option = if needs_hold_app_option {
            " --hold-app"
        } else {
            ""
        };

        report.notes.push(format!(
            "to undo this, run `ringfort restore --at {at} --bucket {name} --replace{hold_option}{key_option}`"
        ));
        report.undo_times.insert(name.to_owned(), at);
        Ok(())
    }
}

impl Restore {
    /// Replaces the bucket `name` with its filled staging bucket. The bucket's sinks (its change
    /// feeds to external consumers) receive a delete event for each key that disappears.
    pub(super) async fn switch_to_staging(
        &self,
        name: &str,
        filled_buckets: &BTreeMap<String, Bucket>,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let sinks = &self.backups.sinks;
        let staging_id = filled_buckets
            .values()
            .next()
            .ok_or(NodeError::Unconfirmed)?
            .id;
        let deletes_result = sinks.deletes_for_dropped_keys(name, staging_id).await;
        sinks.check_outboxes_empty(name).await?;
        self.lock.finish(filled_buckets).await?;
        // Request an incremental backup now. Until the next one, a point-in-time restore would
        // bring the replaced content back.
        self.backups.request_increment().await;

        // Send the deletes only after the switch has succeeded. Otherwise consumers could delete
        // keys that still exist.
        //
        // An error only adds a note to the report. The deletes are computed from the old bucket,
        // and damage to that bucket must not fail the restore.
        let log_deletes = async { sinks.log_changes(staging_id, deletes_result?).await };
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
