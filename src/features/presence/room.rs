//! Keeps presence within its limits, and one device or token from using them up.

use std::sync::Arc;
use std::time::Duration;

use super::{Presence, TrackedBucket};
use ringfort_base::time::SteadyTime;
use ringfort_proto::control::Command;
use ringfort_proto::presence::roster::Roster;
use ringfort_proto::presence::{
    BUCKETS_MAX, BUCKETS_OF_TOKENS_MAX, IDS_MAX, IDS_OF_A_DEVICE_MAX, IDS_OF_TOKENS_MAX,
};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share::Share;

/// A device cannot displace a bucket's presence that is younger than this. Each change is audited,
/// so a loop over many buckets must be slow.
const DISPLACE_AFTER: Duration = Duration::from_secs(60);

impl TrackedBucket {
    /// Checks the limits for an id that does not renew at this node yet.
    pub(super) fn check_capacity(&self, id: &str, share: Option<&Share>) -> Result<(), NodeError> {
        let in_cluster = self
            .roster
            .lock()
            .as_ref()
            .filter(|roster| !roster.has(id))
            .map_or(0, Roster::size);
        let table = self.table.lock();
        let present = in_cluster.max(table.count());
        if present >= IDS_MAX {
            return Err(Reason::Full
                .because(format!(
                    "{IDS_MAX} ids are present in this bucket, which is the most"
                ))
                .into());
        }

        if let Some(share) = share
            && (share.is_of_device() || present >= IDS_OF_TOKENS_MAX)
        {
            let held = table.held_by(share.number());
            if held >= IDS_OF_A_DEVICE_MAX {
                return Err(share.refuse(&format!("{held} present ids of this bucket")));
            }
        }
        Ok(())
    }
}

impl Presence {
    /// Stops presence in buckets without present ids, until this caller may start it in another
    /// bucket.
    pub(super) async fn free_bucket_slot(
        self: &Arc<Self>,
        caller: &Caller,
    ) -> Result<(), NodeError> {
        // A token that is not limited to some buckets must leave slots for other callers.
        let unlimited_share = match &caller.share {
            Some(share) if !caller.is_limited() => Some(share),
            _ => None,
        };
        let buckets_max = if unlimited_share.is_some() {
            BUCKETS_OF_TOKENS_MAX
        } else {
            BUCKETS_MAX
        };

        let names = self.bucket_names();
        let mut used = names.len();
        for bucket in names {
            if used >= buckets_max && self.is_unused(caller, &bucket).await? {
                self.control
                    .submit(caller, Command::StopPresence { bucket })
                    .await?;
                used -= 1;
            }
        }

        let Some(share) = unlimited_share else {
            return Ok(());
        };
        if used < buckets_max {
            return Ok(());
        }

        share.count_refusal();
        let reserved = BUCKETS_MAX - buckets_max;
        let reason = format!(
            "{used} buckets have presence; the last {reserved} places are for fleets, limited tokens and programs"
        );
        Err(Reason::Full.because(reason).into())
    }

    /// Whether a bucket's presence may be stopped, because no id is present. An id that arrives
    /// right after this check loses its row, and arrives again with its next renewal.
    async fn is_unused(self: &Arc<Self>, caller: &Caller, bucket: &str) -> Result<bool, NodeError> {
        let Some(tracked) = self.tracked(self.control.view().named(bucket)?.id) else {
            return Ok(false);
        };

        let is_recent =
            caller.share.is_some() && SteadyTime::now() < tracked.began + DISPLACE_AFTER;
        let seems_empty = tracked
            .roster
            .lock()
            .as_ref()
            .is_some_and(|roster| roster.size() == 0);
        Ok(!is_recent && seems_empty && self.count(&tracked, "").await?.ids == 0)
    }
}
