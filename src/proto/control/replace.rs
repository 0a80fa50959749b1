//! Restores a bucket in place. The restore fills a staging bucket, which then takes over the
//! existing bucket's name in one command. Both buckets are closed to reads and writes meanwhile. So
//! an interruption leaves the old content intact, and no write is acknowledged that the switch
//! would discard.

use super::State;
use super::restore::{UnfinishedRestore, marker_bucket_name};
use crate::applied::Applied;
use crate::change_log::sink::log_bucket_name;
use crate::refusal::{Reason, Refused};
use ringfort_base::checksum;

const STAGING_PREFIX: &str = "ringfort.restoring.";

/// The bucket that a restore fills in order to replace `bucket`.
pub fn staging_bucket(bucket: &str) -> String {
    format!(
        "{STAGING_PREFIX}{:016x}",
        checksum::sha256_u64(&[bucket.as_bytes()])
    )
}

pub fn is_staging_bucket(name: &str) -> bool {
    name.starts_with(STAGING_PREFIX)
}

impl UnfinishedRestore {
    /// The existing bucket that this restore replaces. It is closed, but its content is intact.
    pub fn replaced_bucket(&self) -> Option<&String> {
        let is_replaced =
            |name: &&String| self.marker == marker_bucket_name(Some(&staging_bucket(name)));
        self.closed_buckets.iter().find(is_replaced)
    }
}

impl State {
    /// Whether a restore is about to replace this bucket.
    pub fn is_being_replaced(&self, bucket: &str) -> bool {
        let restore = self.unfinished_restore(&marker_bucket_name(Some(&staging_bucket(bucket))));
        restore.is_some_and(|restore| restore.closed_buckets.contains(bucket))
    }

    /// Refuses to remove a bucket that is being replaced. Other buckets that a restore has closed
    /// may be removed, but this bucket holds acknowledged writes.
    pub(super) fn check_not_being_replaced(&self, bucket: &str) -> Result<(), Refused> {
        if !self.is_being_replaced(bucket) {
            return Ok(());
        }
        Err(Reason::Conflict.because(format!(
            "a restore is replacing bucket `{bucket}`; finish it, or keep the present content with `ringfort bucket rm {}`",
            staging_bucket(bucket)
        )))
    }

    /// Gives the staging bucket of `restore` the name of the bucket that it replaces, and ends the
    /// restore.
    pub(super) fn replace_bucket(
        &mut self,
        restore: &UnfinishedRestore,
    ) -> Result<Applied, Refused> {
        let is_current = self.unfinished_restore(&restore.marker).as_ref() == Some(restore);
        let name = match restore.replaced_bucket() {
            Some(name) if is_current => name,
            Some(_) | None => {
                return Err(
                    Reason::Conflict.because("the restore has changed meanwhile; try again")
                );
            }
        };

        let staging_name = staging_bucket(name);
        let (Some(old), Some(new)) = (
            self.buckets.get(name).cloned(),
            self.buckets.get(&staging_name).cloned(),
        ) else {
            return Err(Reason::Conflict.because("one of the restore's buckets was removed"));
        };
        self.check_not_linked(name)?;

        // Move the change log to the new bucket, because the log may hold changes that the sinks
        // have not delivered yet.
        if let Some(log) = self.buckets.remove(&log_bucket_name(old.id)) {
            self.buckets.insert(log_bucket_name(new.id), log);
        }
        let old_fence_floor = self.sections.fence_floors.floors.get(&old.id).copied();

        self.buckets.remove(&restore.marker);
        self.buckets.remove(&staging_name);
        self.buckets.insert(name.clone(), new);
        self.remove_internal_buckets_of(old.id);

        if let Some(floor) = old_fence_floor {
            // Invalidate the fencing tokens that the old register issued. This fails only if the
            // new bucket is not a register, and so has no fencing tokens.
            let _raise_result = self.raise_fences(name.clone(), floor);
        }
        self.resend_bucket_to_sinks(name);
        Ok(Applied::Changed)
    }
}

#[cfg(test)]
mod tests {
    use super::staging_bucket;
    use crate::control::Command;
    use crate::control::restore::{RestoreCommand, UnfinishedRestore, marker_bucket_name};
    use crate::control::tests::fixtures::{create_bucket, remove_bucket, state_at_level};
    use crate::kv::bucket::Kind;
    use crate::level::Level;

    #[test]
    fn only_the_current_attempt_replaces_a_register_and_raises_its_fencing_tokens() {
        let mut state = state_at_level(Level::FOUR);
        let staging_name = staging_bucket("r");
        let marker = marker_bucket_name(Some(&staging_name));
        create_bucket(&mut state, "r", Kind::Register);
        create_bucket(&mut state, &staging_name, Kind::Register);
        create_bucket(&mut state, &marker, Kind::Lww);
        state
            .apply(Command::RaiseFencingTokens {
                register: "r".to_owned(),
                floor: 1 << 50,
            })
            .unwrap();

        let empty_record = state.unfinished_restore(&marker).unwrap();
        let record = UnfinishedRestore {
            closed_buckets: ["r".to_owned(), staging_name.clone()].into(),
            ..empty_record.clone()
        };
        state
            .apply(record.clone().into_update_command(&empty_record))
            .unwrap();
        assert!(state.apply(remove_bucket("r")).is_err());

        let replace = |record: &UnfinishedRestore| {
            Command::Restore(RestoreCommand::ReplaceBucket(Box::new(record.clone())))
        };
        let stale_record = UnfinishedRestore {
            opened_backup_time: Some("t".to_owned()),
            ..record.clone()
        };
        assert!(state.apply(replace(&stale_record)).is_err());

        let old_floor = state.sections.fence_floors.floors[&state.buckets["r"].id];
        let new_id = state.buckets[&staging_name].id;
        state.apply(replace(&record)).unwrap();
        assert_eq!(state.buckets["r"].id, new_id);
        assert!(state.sections.fence_floors.floors[&new_id] > old_floor);
        assert_eq!(
            state.buckets.len(),
            2,
            "the register and its refused states"
        );
        assert!(state.apply(replace(&record)).is_err());
    }
}
