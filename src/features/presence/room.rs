//! Presence tracks which ids (usually devices) are online. This module enforces two limits: the
//! number of ids per bucket, and the number of buckets with presence enabled. It also stops a
//! single device or access token from exhausting either limit.

use std::sync::Arc;
use std::time::Duration;

use super::{Presence, TrackedBucket};
use ringfort_base::time::MonotonicTime;
use ringfort_proto::control::Command;
use ringfort_proto::presence::roster::Roster;
use ringfort_proto::presence::{
    BUCKETS_FOR_UNSCOPED_TOKENS_MAX, BUCKETS_MAX, IDS_MAX, IDS_PER_DEVICE_MAX,
    SHARED_TOKEN_LIMIT_THRESHOLD,
};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share::Share;

/// A device's request may evict an unused bucket (disable its presence) only after this node has
/// tracked the bucket for this long. Each eviction is audited, so without this delay a device that
/// cycles through many buckets could flood the audit log.
const EVICTABLE_AFTER: Duration = Duration::from_secs(60);

impl TrackedBucket {
    /// Checks whether there is room for an id that is new to this node.
    pub(super) fn check_capacity(&self, id: &str, quota: Option<&Share>) -> Result<(), NodeError> {
        let cluster_wide_count = self
            .roster
            .lock()
            .as_ref()
            .filter(|roster| !roster.contains(id))
            .map_or(0, Roster::id_count);
        let local_leases = self.local_leases.lock();
        let present_count = cluster_wide_count.max(local_leases.id_count());
        if present_count >= IDS_MAX {
            return Err(Reason::Full
                .because(format!(
                    "{IDS_MAX} ids are present in this bucket, which is the most"
                ))
                .into());
        }

        if let Some(quota) = quota
            && (quota.is_single_client() || present_count >= SHARED_TOKEN_LIMIT_THRESHOLD)
        {
            let caller_id_count = local_leases.id_count_of(quota.owner_id());
            if caller_id_count >= IDS_PER_DEVICE_MAX {
                return Err(
                    quota.refusal_error(&format!("{caller_id_count} present ids of this bucket"))
                );
            }
        }
        Ok(())
    }
}

impl Presence {
    /// Makes room for one more bucket with presence. At the limit, it disables presence in buckets
    /// that have no present ids.
    ///
    /// If there is still no room, this fails only for an unscoped device token (one with access to
    /// all buckets). For other callers, the command that enables presence fails later.
    pub(super) async fn ensure_bucket_slot(
        self: &Arc<Self>,
        caller: &Caller,
    ) -> Result<(), NodeError> {
        // An unscoped device token must leave some slots free for other callers.
        let unscoped_token_quota = match &caller.share {
            Some(quota) if !caller.has_restricted_access() => Some(quota),
            _ => None,
        };
        let buckets_max = if unscoped_token_quota.is_some() {
            BUCKETS_FOR_UNSCOPED_TOKENS_MAX
        } else {
            BUCKETS_MAX
        };

        let bucket_names = self.enabled_bucket_names();
        let mut used_slot_count = bucket_names.len();
        for bucket in bucket_names {
            if used_slot_count >= buckets_max && self.is_evictable(caller, &bucket).await? {
                self.control
                    .submit(caller, Command::StopPresence { bucket })
                    .await?;
                used_slot_count -= 1;
            }
        }

        let Some(quota) = unscoped_token_quota else {
            return Ok(());
        };
        if used_slot_count < buckets_max {
            return Ok(());
        }

        quota.count_refusal();
        let reserved_slot_count = BUCKETS_MAX - buckets_max;
        let reason = format!(
            "{used_slot_count} buckets have presence; the last {reserved_slot_count} places are for fleets, limited tokens and programs"
        );
        Err(Reason::Full.because(reason).into())
    }

    /// Whether a bucket has no present ids, and its presence may be disabled. If an id arrives
    /// between this check and the disabling, it appears offline until its next renewal.
    async fn is_evictable(
        self: &Arc<Self>,
        caller: &Caller,
        bucket: &str,
    ) -> Result<bool, NodeError> {
        let Some(tracked) = self.get_or_track_bucket(self.control.view().value_bucket(bucket)?.id)
        else {
            return Ok(false);
        };

        let is_too_new_to_evict = caller.share.is_some()
            && MonotonicTime::now() < tracked.tracked_since + EVICTABLE_AFTER;
        let is_roster_empty = tracked
            .roster
            .lock()
            .as_ref()
            .is_some_and(|roster| roster.id_count() == 0);
        Ok(!is_too_new_to_evict
            && is_roster_empty
            && self.count_present_ids(&tracked, "").await?.id_count == 0)
    }
}
