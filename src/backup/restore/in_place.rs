//! Decides whether a restore replaces an existing bucket, defines the staging bucket, and switches
//! to it. `proto::control::replace` has the rules.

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

/// How far the versions of a staging bucket begin above the floor of the replaced one, whose own
/// versions have risen above that floor by a logical counter.
const STAMP_MARGIN_MS: u64 = 1000;

impl RestoreOptions {
    /// Redirects a restore in place to its staging bucket. Also returns the bucket that it
    /// replaces, which is `None` if that bucket is missing or is only what an interrupted restore
    /// has left.
    pub(super) fn staged(mut self, state: &State) -> (Self, Option<String>) {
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
            self.called = Some(staging_bucket(name));
        }
        (self, replaced)
    }
}

/// Gives a saved bucket the present settings and indexes of the bucket `name`, on which the app and
/// the clients rely. Fails if it cannot take that bucket's place.
pub(super) fn adopt_definition(
    state: &State,
    name: &str,
    saved: &mut BucketHeader,
) -> Result<(), NodeError> {
    let present = state
        .buckets
        .get(name)
        .ok_or_else(|| NodeError::NoSuchBucket {
            name: name.to_owned(),
        })?;
    let schema = state.schema(present.id);
    // The other site would send its newer values back.
    state.check_not_linked(name)?;

    // A recovered bucket has lost its indexes.
    let has_objects = saved.indexes.contains_key(ALARMS_INDEX) || is_recovered_bucket(&saved.name);
    // Without a conflict, the values of a `siblings` bucket look like any others.
    if is_recovered_bucket(&saved.name)
        && (saved.definition.kind, present.definition.kind) == (Kind::Lww, Kind::Siblings)
    {
        saved.definition.kind = Kind::Siblings;
    }

    let differences = [
        (
            present.definition.kind != saved.definition.kind,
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

    saved.definition = present.definition.clone();
    saved.partition_by = PartitionBy::of(present.id);
    // Creating a queue also creates its indexes.
    if saved.definition.kind != Kind::Queue {
        let mut missing = std::mem::replace(&mut saved.indexes, schema.indexes.clone());
        missing.retain(|index, _| !schema.indexes.contains_key(index));
        saved.indexes.extend(
            missing
                .into_iter()
                .take(INDEXES_MAX.saturating_sub(schema.indexes.len())),
        );
    }
    Ok(())
}

/// The lower bound for new versions that the staging bucket inherits from the bucket `name`.
pub(super) fn inherited_stamp_floor_ms(state: &State, name: &str) -> Option<u64> {
    let floor = state.stamp_floor(state.buckets.get(name)?.id)?;
    Some((floor.0 >> 16).saturating_add(STAMP_MARGIN_MS))
}

impl Restore {
    /// Switches the bucket `name` to its filled staging bucket, and informs its sinks of the keys
    /// that are gone.
    pub(super) async fn switch(
        &self,
        name: &str,
        filled: &BTreeMap<String, Bucket>,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let sinks = &self.backups.sinks;
        let staging = filled.values().next().ok_or(NodeError::Unknown)?.id;
        let deletes = sinks.find_dropped_keys(name, staging).await;
        sinks.wait_for_outboxes(name).await?;
        self.claim.finish(filled).await?;

        // Only now, or a failed switch would leave a receiver without keys that still exist. The
        // old bucket may be damaged, which must not prevent its restore.
        let logged = async { sinks.log_changes(staging, deletes?).await };
        if let Err(error) = logged.await {
            report.notes.push(format!(
                "the sinks of `{name}` may lack deletes for the keys that this restore has dropped ({}); remove those keys \
                 at their receivers",
                message::cause(&error)
            ));
        }
        Ok(())
    }
}
