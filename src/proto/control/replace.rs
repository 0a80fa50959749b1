//! Restores a bucket in place. The restore fills a staging bucket, which then takes over the
//! existing bucket's name in one command. Both buckets are closed to reads and writes meanwhile. So
//! an interruption leaves the old content intact, and no write is acknowledged that the switch
//! would discard.

use super::State;
use super::restore::{Unfinished, marker_of};
use crate::applied::Applied;
use crate::change_log::sink::log_bucket;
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

impl Unfinished {
    /// The existing bucket that this restore replaces. It is closed, but its content is intact.
    pub fn replaced(&self) -> Option<&String> {
        let is_replaced = |name: &&String| self.marker == marker_of(Some(&staging_bucket(name)));
        self.closed.iter().find(is_replaced)
    }
}

impl State {
    /// Whether a restore is about to replace this bucket.
    pub fn is_being_replaced(&self, bucket: &str) -> bool {
        let restore = self.unfinished_restore(&marker_of(Some(&staging_bucket(bucket))));
        restore.is_some_and(|restore| restore.closed.contains(bucket))
    }

    /// Refuses to remove a bucket that is being replaced. Unlike other closed buckets, it holds
    /// acknowledged writes.
    pub(super) fn check_not_being_replaced(&self, bucket: &str) -> Result<(), Refused> {
        if !self.is_being_replaced(bucket) {
            return Ok(());
        }
        Err(Reason::Conflict.because(format!(
            "a restore is replacing bucket `{bucket}`; finish it, or keep the present content with `ringfort bucket rm {}`",
            staging_bucket(bucket)
        )))
    }

    /// Puts the staging bucket of `restore` in the place of the replaced one, and ends the restore.
    pub(super) fn replace_bucket(&mut self, restore: &Unfinished) -> Result<Applied, Refused> {
        let is_current = self.unfinished_restore(&restore.marker).as_ref() == Some(restore);
        let name = match restore.replaced() {
            Some(name) if is_current => name,
            Some(_) | None => {
                return Err(
                    Reason::Conflict.because("the restore has changed meanwhile; try again")
                );
            }
        };

        let staging = staging_bucket(name);
        let (Some(old), Some(new)) = (
            self.buckets.get(name).cloned(),
            self.buckets.get(&staging).cloned(),
        ) else {
            return Err(Reason::Conflict.because("one of the restore's buckets was removed"));
        };
        self.check_not_linked(name)?;

        // Move the change log to the new bucket, because the log may hold changes that the sinks
        // have not delivered yet.
        if let Some(log) = self.buckets.remove(&log_bucket(old.id)) {
            self.buckets.insert(log_bucket(new.id), log);
        }
        let old_fence_floor = self.sections.fences.floors.get(&old.id).copied();

        self.buckets.remove(&restore.marker);
        self.buckets.remove(&staging);
        self.buckets.insert(name.clone(), new);
        self.remove_internal_buckets_of(old.id);

        if let Some(floor) = old_fence_floor {
            // This fails only if the new bucket is not a register, and then it has no fencing
            // tokens.
            let _no_register = self.raise_fences(name.clone(), floor);
        }
        self.copy_to_sinks(name);
        Ok(Applied::Changed)
    }
}

#[cfg(test)]
mod tests {
    use super::staging_bucket;
    use crate::control::Command;
    use crate::control::restore::{RestoreCommand, Unfinished, marker_of};
    use crate::control::tests::fixtures::{at_level, create_bucket, remove_bucket};
    use crate::kv::bucket::Kind;
    use crate::level::Level;

    #[test]
    fn only_the_current_attempt_replaces_a_register_and_raises_its_fencing_tokens() {
        let mut state = at_level(Level::FOUR);
        let staging = staging_bucket("r");
        let marker = marker_of(Some(&staging));
        create_bucket(&mut state, "r", Kind::Register);
        create_bucket(&mut state, &staging, Kind::Register);
        create_bucket(&mut state, &marker, Kind::Lww);
        state
            .apply(Command::RaiseFences {
                register: "r".to_owned(),
                floor: 1 << 50,
            })
            .unwrap();

        let empty = state.unfinished_restore(&marker).unwrap();
        let record = Unfinished {
            closed: ["r".to_owned(), staging.clone()].into(),
            ..empty.clone()
        };
        state.apply(record.clone().replacing(&empty)).unwrap();
        assert!(state.apply(remove_bucket("r")).is_err());

        let replace = |record: &Unfinished| {
            Command::Restore(RestoreCommand::ReplaceBucket(Box::new(record.clone())))
        };
        let stale = Unfinished {
            opened_from: Some("t".to_owned()),
            ..record.clone()
        };
        assert!(state.apply(replace(&stale)).is_err());

        let old_floor = state.sections.fences.floors[&state.buckets["r"].id];
        let new_id = state.buckets[&staging].id;
        state.apply(replace(&record)).unwrap();
        assert_eq!(state.buckets["r"].id, new_id);
        assert!(state.sections.fences.floors[&new_id] > old_floor);
        assert_eq!(
            state.buckets.len(),
            2,
            "the register and its refused states"
        );
        assert!(state.apply(replace(&record)).is_err());
    }
}
