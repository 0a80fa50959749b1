//! Keeps presence within its limits, and one device or token from using them up.

use std::sync::Arc;
use std::time::Duration;

use super::{Presence, Tracked};
use ringfort_base::time::SteadyTime;
use ringfort_proto::control::Command;
use ringfort_proto::control::rejection::Reason;
use ringfort_proto::presence::roster::Roster;
use ringfort_proto::presence::{
    BUCKETS_MAX, BUCKETS_OF_TOKENS_MAX, IDS_MAX, IDS_OF_A_DEVICE_MAX, IDS_OF_TOKENS_MAX,
};
use ringfort_runtime::admission::share::Share;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// A device cannot displace a bucket's presence that is younger than this. Each change is audited,
/// so a loop over many buckets must be slow.
const YOUNG_FOR: Duration = Duration::from_secs(60);

impl Tracked {
    /// Refuses an id that does not renew here yet, if there is no room for it.
    pub(super) fn check_room(&self, id: &str, share: Option<&Share>) -> Result<(), NodeError> {
        let others = self
            .roster
            .lock()
            .as_ref()
            .filter(|roster| !roster.has(id))
            .map_or(0, Roster::size);
        let table = self.table.lock();
        let present = others.max(table.count());
        if present >= IDS_MAX {
            return Err(Reason::Full
                .because(format!(
                    "{IDS_MAX} ids are present in this bucket, which is the most"
                ))
                .into());
        }
        let Some(share) =
            share.filter(|share| share.is_of_device() || present >= IDS_OF_TOKENS_MAX)
        else {
            return Ok(());
        };
        match table.held_by(share.number()) {
            held @ IDS_OF_A_DEVICE_MAX.. => {
                Err(share.refuse(&format!("{held} present ids of this bucket")))
            }
            _ => Ok(()),
        }
    }
}

impl Presence {
    /// Stops presence in buckets where nobody is present, until this caller may start it in
    /// another.
    pub(super) async fn make_room(self: &Arc<Self>, caller: &Caller) -> Result<(), NodeError> {
        let of_any_bucket = caller.share.as_ref().filter(|_| !caller.is_limited());
        let most = of_any_bucket.map_or(BUCKETS_MAX, |_| BUCKETS_OF_TOKENS_MAX);
        let names = self.bucket_names();
        let mut used = names.len();
        for bucket in names {
            if used >= most && self.is_unused(caller, &bucket).await? {
                self.control
                    .submit(caller, Command::StopPresence { bucket })
                    .await?;
                used -= 1;
            }
        }
        let Some(share) = of_any_bucket.filter(|_| used >= most) else {
            return Ok(());
        };
        share.count_refusal();
        let reserved = BUCKETS_MAX - most;
        let why = format!(
            "{used} buckets have presence; the last {reserved} places are for fleets, limited tokens and programs"
        );
        Err(Reason::Full.because(why).into())
    }

    /// An id that arrives at this very moment loses its row, and arrives again with its next
    /// renewal.
    async fn is_unused(self: &Arc<Self>, caller: &Caller, bucket: &str) -> Result<bool, NodeError> {
        let Some(tracked) = self.tracked(self.control.view().named(bucket)?.id) else {
            return Ok(false);
        };
        let is_young = caller.share.is_some() && SteadyTime::now() < tracked.began + YOUNG_FOR;
        let seems_empty = tracked
            .roster
            .lock()
            .as_ref()
            .is_some_and(|roster| roster.size() == 0);
        Ok(!is_young && seems_empty && self.count(&tracked, "").await?.ids == 0)
    }
}
