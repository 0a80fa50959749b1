//! Manages the internal bucket in which a file bucket stores its chunks. The two buckets have the
//! same replica count (`n`) and quorums (`r` and `w`).

use super::{Bucket, State};
use crate::files::chunks_bucket;
use crate::kv::bucket::{Definition, Kind};
use crate::refusal::{Reason, Refused};
use ringfort_base::id::BucketId;

pub(super) fn chunks_definition(file_bucket: &Definition) -> Definition {
    Definition {
        kind: Kind::Lww,
        ..*file_bucket
    }
}

impl Bucket {
    /// Fails for a file bucket, whose rows describe files and must not be treated as plain values.
    pub fn check_holds_values(&self, name: &str) -> Result<(), Refused> {
        if self.definition.kind != Kind::File {
            return Ok(());
        }
        let why = format!(
            "bucket `{name}` holds files, and this works only on values; use `ringfort file` or /v1/files/{name}"
        );
        Err(Reason::Conflict.because(why))
    }
}

impl State {
    /// Returns the bucket of chunks, or `None` if `bucket` is not a file bucket.
    pub fn chunks_bucket_of(&self, bucket: BucketId) -> Option<&Bucket> {
        self.buckets.get(&chunks_bucket(bucket))
    }

    pub fn check_not_file_bucket(&self, name: &str) -> Result<(), Refused> {
        match self.buckets.get(name) {
            Some(bucket) => bucket.check_holds_values(name),
            None => Ok(()),
        }
    }

    pub(super) fn add_chunks_bucket(&mut self, file_bucket: BucketId, definition: &Definition) {
        self.add_bucket(chunks_bucket(file_bucket), chunks_definition(definition));
    }
}
