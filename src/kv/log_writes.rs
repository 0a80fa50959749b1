//! Writes to a change log. A change log is an internal bucket that records another bucket's
//! changes, for delivery to external systems (sinks). Most log entries are replicated together with
//! the write that they describe. This file writes the rest: *standalone* entries, which are
//! replicated on their own, and records of each sink's delivery progress.

use crate::Keys;
use crate::coordinator::WriteRequest;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::change_log::change::LoggedChange;
use ringfort_proto::change_log::entry::{Addressees, Segment};
use ringfort_proto::change_log::progress::DeliveryProgress;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Action, Condition, ReplaceScope, Update};
use ringfort_proto::kv::partition;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;

/// How long progress records are retained: 62 days. A sink's delivery totals are computed from
/// them.
const PROGRESS_TTL_MS: u64 = 62 * 86_400_000;

impl Keys {
    /// Writes a standalone change log entry about `bucket`. `log_target` names the log and the
    /// sinks that must get the entry. Returns when a quorum holds the entry.
    pub async fn write_log_entry(
        &self,
        log_target: (BucketId, Addressees),
        bucket: BucketId,
        change: LoggedChange,
    ) -> Result<(), NodeError> {
        let entry_id = self.next_entry_id(
            log_target,
            partition::partition_of(bucket, &change.key.0),
            change.logged_ms,
        );
        self.write_to_log(entry_id.index_key(), change.encode(), None, Context::new())
            .await
    }

    /// Writes one standalone entry that is addressed to all sinks of `bucket`. Does nothing if the
    /// bucket has no sinks. Fails if the log is full.
    pub async fn log_for_all_sinks(
        &self,
        view: &View,
        bucket: BucketId,
        change: LoggedChange,
    ) -> Result<(), NodeError> {
        let Some(log_target) = view.change_log_of(bucket) else {
            return Ok(());
        };

        self.check_log_not_full(log_target.0)?;
        self.write_log_entry(log_target, bucket, change).await
    }

    /// Writes the delivery progress record of one log segment. The write replaces the stored
    /// records that the causal context `replaced_context` covers. The caller must therefore have
    /// merged those records into `progress`.
    pub async fn save_delivery_progress(
        &self,
        segment: Segment,
        progress: &DeliveryProgress,
        replaced_context: Context,
    ) -> Result<(), NodeError> {
        self.write_to_log(
            segment.progress_key(),
            progress.encode(),
            Some(PROGRESS_TTL_MS),
            replaced_context,
        )
        .await
    }

    async fn write_to_log(
        &self,
        key: IndexKey,
        body: Blob,
        ttl_ms: Option<u64>,
        replaced_context: Context,
    ) -> Result<(), NodeError> {
        let update = Update {
            kind: Kind::Siblings,
            action: Action::Put {
                content_type: String::new(),
                body,
                ttl_ms,
            },
            replace_scope: ReplaceScope::ReadContext(Some(replaced_context)),
            condition: Condition::None,
            op_id: self.0.op_id_generator.next(),
            has_idempotency_key: false,
            dedup_until_ms: Some((MonotonicTime::now() + OPERATION_BUDGET).as_millis()),
        };

        let request = WriteRequest {
            may_be_retried: false,
            ..WriteRequest::new(key, update, None)
        };
        self.write(&self.view(), request).await.map(drop)
    }
}
