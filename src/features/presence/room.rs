//! Presence tracks which ids (usually devices) are online. This module limits the number of ids in
//! a bucket and the number of buckets with presence, and stops a single device or token from using
//! up either limit.

use std::sync::Arc;
use std::time::Duration;

use super::{Presence, TrackedBucket};
use ringfort_base::time::SteadyTime;
use ringfort_proto::control::Command;
use ringfort_proto::presence::roster::Roster;
use ringfort_proto::presence::{
    BUCKETS_FOR_UNSCOPED_TOKENS_MAX, BUCKETS_MAX, IDS_FOR_SHARED_TOKENS_MAX, IDS_MAX,
    IDS_PER_DEVICE_MAX,
};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share::Share;

/// A request of a device may disable presence in an unused bucket, to free a slot, only after that
/// bucket has been tracked for this long. Each such change is audited, so the delay keeps a loop
/// over many buckets from flooding the audit log.
const EVICTABLE_AFTER: Duration = Duration::from_secs(60);

impl TrackedBucket {
    /// Checks the limits for an id that does not renew at this node yet.
    pub(super) fn check_capacity(&self, id: &str, quota: Option<&Share>) -> Result<(), NodeError> {
        let cluster_id_count = self
            .present_ids
            .lock()
            .as_ref()
            .filter(|roster| !roster.has(id))
            .map_or(0, Roster::size);
        let local_leases = self.local_leases.lock();
        let present_count = cluster_id_count.max(local_leases.count());
        if present_count >= IDS_MAX {
            return Err(Reason::Full
                .because(format!(
                    "{IDS_MAX} ids are present in this bucket, which is the most"
                ))
                .into());
        }

        if let Some(quota) = quota
            && (quota.is_single_client() || present_count >= IDS_FOR_SHARED_TOKENS_MAX)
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
    /// Frees a slot under the limit on buckets with presence, by disabling presence in buckets that
    /// have no present ids.
    pub(super) async fn free_bucket_slot(
        self: &Arc<Self>,
        caller: &Caller,
    ) -> Result<(), NodeError> {
        // A token that is not limited to some buckets must leave slots for other callers.
        let unscoped_token_quota = match &caller.share {
            Some(quota) if !caller.is_limited() => Some(quota),
            _ => None,
        };
        let buckets_max = if unscoped_token_quota.is_some() {
            BUCKETS_FOR_UNSCOPED_TOKENS_MAX
        } else {
            BUCKETS_MAX
        };

        let names = self.enabled_bucket_names();
        let mut used_slots = names.len();
        for bucket in names {
            if used_slots >= buckets_max && self.is_unused(caller, &bucket).await? {
                self.control
                    .submit(caller, Command::StopPresence { bucket })
                    .await?;
                used_slots -= 1;
            }
        }

        let Some(quota) = unscoped_token_quota else {
            return Ok(());
        };
        if used_slots < buckets_max {
            return Ok(());
        }

        quota.count_refusal();
        let reserved_slots = BUCKETS_MAX - buckets_max;
        let reason = format!(
            "{used_slots} buckets have presence; the last {reserved_slots} places are for fleets, limited tokens and programs"
        );
        Err(Reason::Full.because(reason).into())
    }

    /// Whether presence may be disabled in a bucket, because no id is present. An id that arrives
    /// right after this check loses its row, and reappears with its next renewal.
    async fn is_unused(self: &Arc<Self>, caller: &Caller, bucket: &str) -> Result<bool, NodeError> {
        let Some(tracked) = self.get_or_track_bucket(self.control.view().value_bucket(bucket)?.id)
        else {
            return Ok(false);
        };

        let is_too_new_to_evict =
            caller.share.is_some() && SteadyTime::now() < tracked.tracked_since + EVICTABLE_AFTER;
        let seems_empty = tracked
            .present_ids
            .lock()
            .as_ref()
            .is_some_and(|roster| roster.size() == 0);
        Ok(!is_too_new_to_evict
            && seems_empty
            && self.count_present_ids(&tracked, "").await?.ids == 0)
    }
}
