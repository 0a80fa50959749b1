//! Restores a bucket in place. The restore fills a staging bucket, and then one command renames it
//! over the existing bucket, so an interruption leaves the old content intact.
//!
//! Until the rename, both buckets are *closed*: they refuse reads and writes. Otherwise a client
//! could write data that the rename would discard.

use super::State;
use super::restore::{UnfinishedRestore, marker_bucket_name};
use crate::applied::Applied;
use crate::change_log::sink::log_bucket_name;
use crate::refusal::{Reason, Refused};
use ringfort_base::checksum;

const STAGING_PREFIX: &str = "ringfort.restoring.";

/// Returns the name of the staging bucket that a restore fills in order to replace `bucket`.
pub fn staging_bucket_name(bucket: &str) -> String {
    format!(
        "{STAGING_PREFIX}{:016x}",
        checksum::sha256_u64(&[bucket.as_bytes()])
    )
}

pub fn is_staging_bucket(name: &str) -> bool {
    name.starts_with(STAGING_PREFIX)
}

impl UnfinishedRestore {
    /// The name of the existing bucket that this restore replaces. That bucket is closed, but its
    /// content is intact.
    pub fn replaced_bucket(&self) -> Option<&String> {
        let is_replaced =
            |name: &&String| self.marker == marker_bucket_name(Some(&staging_bucket_name(name)));
        self.closed_buckets.iter().find(is_replaced)
    }
}

impl State {
    /// Whether a restore is about to replace this bucket.
    pub fn is_being_replaced(&self, bucket: &str) -> bool {
        let restore =
            self.unfinished_restore(&marker_bucket_name(Some(&staging_bucket_name(bucket))));
        restore.is_some_and(|restore| restore.closed_buckets.contains(bucket))
    }

    /// Refuses to remove a bucket that is being replaced. Unlike other buckets that a restore has
    /// closed, it holds acknowledged writes.
    pub(super) fn check_not_being_replaced(&self, bucket: &str) -> Result<(), Refused> {
        if !self.is_being_replaced(bucket) {
            return Ok(());
        }
        Err(Reason::Conflict.because(format!(
            "a restore is replacing bucket `{bucket}`; finish it, or keep the present content with `ringfort bucket rm {}`",
            staging_bucket_name(bucket)
        )))
    }

    /// Renames the staging bucket of `restore` to replace the existing bucket, and ends the
    /// restore.
    pub(super) fn replace_bucket(
        &mut self,
        restore: &UnfinishedRestore,
    ) -> Result<Applied, Refused> {
        let is_current = self.unfinished_restore(&restore.marker).as_ref() == Some(restore);
        let bucket_name = match restore.replaced_bucket() {
            Some(bucket_name) if is_current => bucket_name,
            Some(_) | None => {
                return Err(
                    Reason::Conflict.because("the restore has changed meanwhile; try again")
                );
            }
        };

        let staging_name = staging_bucket_name(bucket_name);
        let (Some(old_bucket), Some(new_bucket)) = (
            self.buckets.get(bucket_name).cloned(),
            self.buckets.get(&staging_name).cloned(),
        ) else {
            return Err(Reason::Conflict.because("one of the restore's buckets was removed"));
        };
        self.check_not_linked(bucket_name)?;

        // Move the change log to the new bucket, because the log may hold changes that the bucket's
        // sinks (exports of changes) have not delivered yet.
        if let Some(change_log) = self.buckets.remove(&log_bucket_name(old_bucket.id)) {
            self.buckets
                .insert(log_bucket_name(new_bucket.id), change_log);
        }
        let old_fence_floor = self
            .sections
            .fence_floors
            .by_register
            .get(&old_bucket.id)
            .copied();

        self.buckets.remove(&restore.marker);
        self.buckets.remove(&staging_name);
        self.buckets.insert(bucket_name.clone(), new_bucket);
        self.remove_internal_buckets_of(old_bucket.id);

        if let Some(floor) = old_fence_floor {
            // The old bucket was a register (a bucket of locks), so invalidate the fencing tokens
            // that it issued. Ignore an error: it only means that the new bucket is not a register.
            let _raise_result = self.raise_fencing_tokens(bucket_name.clone(), floor);
        }
        self.resend_bucket_to_sinks(bucket_name);
        Ok(Applied::Changed)
    }
}

#[cfg(test)]
mod tests {
    use super::staging_bucket_name;
    use crate::control::Command;
    use crate::control::restore::{RestoreCommand, UnfinishedRestore, marker_bucket_name};
    use crate::control::tests::fixtures::{create_bucket, remove_bucket, state_at_level};
    use crate::kv::bucket::Kind;
    use crate::level::FormatLevel;

    #[test]
    fn replacing_a_register_needs_the_current_record_and_raises_its_fencing_tokens() {
        let mut state = state_at_level(FormatLevel::FOUR);
        let staging_name = staging_bucket_name("r");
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

        let replace_command = |record: &UnfinishedRestore| {
            Command::Restore(RestoreCommand::ReplaceBucket(Box::new(record.clone())))
        };
        let stale_record = UnfinishedRestore {
            opened_backup_time: Some("t".to_owned()),
            ..record.clone()
        };
        assert!(state.apply(replace_command(&stale_record)).is_err());

        let old_floor = state.sections.fence_floors.by_register[&state.buckets["r"].id];
        let new_id = state.buckets[&staging_name].id;
        state.apply(replace_command(&record)).unwrap();
        assert_eq!(state.buckets["r"].id, new_id);
        assert!(state.sections.fence_floors.by_register[&new_id] > old_floor);
        assert_eq!(
            state.buckets.len(),
            2,
            "the register and its refused states"
        );
        assert!(state.apply(replace_command(&record)).is_err());
    }
}
