//! Chooses the buckets of a backup and their order. Bucket sizes are estimated from this node's
//! per-partition key and byte counts.

use std::collections::BTreeSet;

use super::format::BucketHeader;
use ringfort_base::id::NodeId;
use ringfort_base::limits::PARTITIONS;
use ringfort_base::sort;
use ringfort_proto::control::schemas::Schema;
use ringfort_proto::control::{Bucket, State};
use ringfort_proto::kv::bucket::{BucketSize, Kind, PartitionBy};
use ringfort_runtime::control::view::View;
use ringfort_store::partition::open::DiskStore;

/// The fixed overhead of each row (a value or a file chunk), as a weight. A *weight* is the
/// estimated cost of saving or restoring data, in bytes: one row costs as much as this many bytes.
pub(super) const ROW_WEIGHT: u64 = 500;
/// A bucket up to this weight counts as small. It is saved in about a second.
const SMALL_BUCKET_WEIGHT_MAX: u64 = 50_000_000;

#[derive(Clone)]
pub(super) struct PlannedBucket {
    pub header: BucketHeader,
    pub bucket: Bucket,
    pub size: BucketSize,
}

impl PlannedBucket {
    /// The header with the bucket's id filled in, as a chain of incremental backups stores it.
    pub fn header_with_id(&self) -> BucketHeader {
        BucketHeader {
            id: Some(self.bucket.id.0),
            ..self.header.clone()
        }
    }

    /// The estimated cost of saving the bucket: its bytes, plus [`ROW_WEIGHT`] for each row.
    pub fn weight(&self) -> u64 {
        self.size.bytes + self.size.keys * ROW_WEIGHT
    }

    /// The average weight of a row (a value or a file chunk), including `ROW_WEIGHT`.
    pub fn average_row_weight(&self) -> u64 {
        self.weight() / self.size.keys.max(1)
    }
}

/// Returns the buckets to save, in order. Small buckets, queues and buckets of app objects (an
/// app's persistent state) come first, because a restore needs them first.
///
/// Among the large buckets, file buckets go first, so that clients delete fewer files before those
/// are saved. A file that is deleted after the backup's snapshot is much slower to read.
pub(super) fn select_buckets(
    view: &View,
    store: &DiskStore,
    this_node: NodeId,
    excluded_buckets: &BTreeSet<String>,
) -> Vec<PlannedBucket> {
    let mut planned_buckets = Vec::new();

    // Skip a bucket that a restore is still filling, because its partial content would look
    // complete in the backup. A bucket that a restore will replace still has its complete old
    // content, so it is saved.
    let is_complete =
        |name| view.check_not_restoring(name).is_ok() || view.state.is_being_replaced(name);
    for (name, bucket) in view
        .state
        .visible_buckets()
        .filter(|&(name, _)| is_complete(name))
    {
        let header = bucket_header(&view.state, name, bucket, excluded_buckets.contains(name));
        let data_bucket = view.state.chunks_bucket_of(bucket.id).unwrap_or(bucket);
        let size = if header.omits_values {
            BucketSize::default()
        } else {
            estimate_size(&view.state, store, this_node, data_bucket)
        };
        planned_buckets.push(PlannedBucket {
            header,
            bucket: bucket.clone(),
            size,
        });
    }

    sort::by_key(&mut planned_buckets, |planned| {
        let is_large =
            planned.weight() > SMALL_BUCKET_WEIGHT_MAX && !planned.header.holds_jobs_or_objects();
        (
            is_large,
            planned.header.definition.kind != Kind::File,
            if is_large { planned.weight() } else { 0 },
        )
    });
    planned_buckets
}

/// The excluded buckets of which a backup reads nothing. A bucket that feeds a sink is not among
/// them, because its undelivered changes are saved even if its values are not.
pub(super) fn unread_buckets(
    state: &State,
    mut excluded_buckets: BTreeSet<String>,
) -> BTreeSet<String> {
    excluded_buckets.retain(|name| state.change_log_id(name).is_none());
    excluded_buckets
}

/// Whether there is data to back up: any document in the cluster, or any key in this node's
/// partitions.
pub(super) fn has_data(state: &State, store: &DiskStore, this_node: NodeId) -> bool {
    !state.sections.documents.all.is_empty()
        || state
            .visible_buckets()
            .any(|(_, bucket)| estimate_size(state, store, this_node, bucket).keys > 0)
}

/// Estimates the bucket's cluster-wide size by extrapolating from this node's partitions.
/// Partitions whose counts are not known are skipped.
pub(super) fn estimate_size(
    state: &State,
    store: &DiskStore,
    this_node: NodeId,
    bucket: &Bucket,
) -> BucketSize {
    let owned_partitions = state.layout.assignments().filter(|(_, assignment)| {
        assignment
            .read_quorum(bucket.replication)
            .owners
            .contains(&this_node)
    });
    let mut local_size = BucketSize::default();
    let mut partition_count = 0;
    for totals in owned_partitions
        .filter_map(|(partition, _)| store.summaries().bucket_totals(partition, bucket.id))
    {
        local_size.add(totals.live_size);
        partition_count += 1;
    }

    let extrapolate = |local_total: u64| local_total * PARTITIONS as u64 / partition_count.max(1);
    BucketSize {
        keys: extrapolate(local_size.keys),
        bytes: extrapolate(local_size.bytes),
    }
}

fn bucket_header(state: &State, name: &str, bucket: &Bucket, omits_values: bool) -> BucketHeader {
    let Schema {
        strong_fields,
        indexes,
    } = state.schema(bucket.id).clone();
    BucketHeader {
        name: name.to_owned(),
        id: None,
        definition: bucket.definition.clone(),
        columns: bucket.csv_columns.clone(),
        fencing_token_floor: state
            .sections
            .fence_floors
            .by_register
            .get(&bucket.id)
            .copied(),
        strong_fields,
        partition_by: PartitionBy::of_bucket(bucket.id),
        // Creating a queue also creates its indexes, so they are not saved.
        indexes: if bucket.definition.kind == Kind::Queue {
            Default::default()
        } else {
            indexes
        },
        omits_values,
    }
}
