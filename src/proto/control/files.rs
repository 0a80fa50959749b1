//! Manages chunk buckets. Each file bucket stores the contents of its files, split into chunks, in
//! an internal chunk bucket. Both buckets have the same replica count (`n`) and quorums (`r` and
//! `w`).

use super::{Bucket, State};
use crate::files::chunks_bucket;
use crate::kv::bucket::{Definition, Kind};
use crate::refusal::{Reason, Refused};
use ringfort_base::id::BucketId;

pub(super) fn chunks_definition(file_bucket_definition: &Definition) -> Definition {
    Definition {
        kind: Kind::Lww,
        ..*file_bucket_definition
    }
}

impl Bucket {
    /// Fails for a file bucket. Its entries are file metadata, and must not be treated as plain
    /// values.
    pub fn check_holds_values(&self, name: &str) -> Result<(), Refused> {
        if self.definition.kind != Kind::File {
            return Ok(());
        }
        let message = format!(
            "bucket `{name}` holds files, and this works only on values; use `ringfort file` or /v1/files/{name}"
        );
        Err(Reason::Conflict.because(message))
    }
}

impl State {
    /// Returns the chunk bucket of `file_bucket_id`, or `None` if that is not the id of a file
    /// bucket.
    pub fn chunks_bucket_of(&self, file_bucket_id: BucketId) -> Option<&Bucket> {
        self.buckets.get(&chunks_bucket(file_bucket_id))
    }

    pub fn check_not_file_bucket(&self, name: &str) -> Result<(), Refused> {
        match self.buckets.get(name) {
            Some(bucket) => bucket.check_holds_values(name),
            None => Ok(()),
        }
    }

    pub(super) fn add_chunks_bucket(
        &mut self,
        file_bucket_id: BucketId,
        file_bucket_definition: &Definition,
    ) {
        self.add_bucket(
            chunks_bucket(file_bucket_id),
            chunks_definition(file_bucket_definition),
        );
    }
}
