//! File buckets within the control state. Each has an internal bucket for its chunks, with the same
//! quorums.

use super::rejection::Reason;
use super::{Bucket, Refused, State};
use crate::cluster::ring::layout::Layout;
use crate::files::chunks_bucket;
use crate::kv::bucket::{Definition, Kind};
use ringfort_base::id::BucketId;

fn chunks_like(files: &Definition) -> Definition {
    Definition {
        kind: Kind::Lww,
        ..*files
    }
}

impl Bucket {
    /// Refuses to treat the rows of a file bucket as values.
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
    /// `None` unless this is a file bucket.
    pub fn chunks_of(&self, bucket: BucketId) -> Option<&Bucket> {
        self.buckets.get(&chunks_bucket(bucket))
    }

    pub fn check_no_files(&self, name: &str) -> Result<(), Refused> {
        self.buckets
            .get(name)
            .map_or(Ok(()), |bucket| bucket.check_holds_values(name))
    }

    pub(super) fn add_chunks_bucket(&mut self, of: BucketId, definition: &Definition) {
        self.add_bucket(chunks_bucket(of), chunks_like(definition));
    }

    /// The bucket of chunks, as it must be when its file bucket gets this definition. Changes only
    /// `layout`.
    pub(super) fn chunks_bucket_for(
        &self,
        files: BucketId,
        definition: &Definition,
        layout: &mut Layout,
    ) -> Result<Option<(String, Bucket)>, Refused> {
        let Some(chunks) = self.chunks_of(files) else {
            return Ok(None);
        };
        Ok(Some((
            chunks_bucket(files),
            chunks.redefined(chunks_like(definition), layout)?,
        )))
    }
}
