//! Uploads a stream to S3 in parts.

use bytes::{Bytes, BytesMut};
use futures_util::future::try_join;

use super::client::{Client, MultipartUpload};
use super::objects::Listing;
use crate::backup_io_error;
use crate::digest::FileDigest;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;

/// The minimum part size of a multipart upload. S3 requires at least 5 MiB.
const PART_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// A large backup is cut into about this many parts. S3 accepts at most 10,000.
const TARGET_PART_COUNT: u64 = 5000;
/// After this many parts, the part size doubles every [`PARTS_PER_DOUBLING`] parts. This happens
/// only if the backup's estimated size was far too low.
const PARTS_BEFORE_GROWTH: usize = 7000;
const PARTS_PER_DOUBLING: usize = 600;

/// Chooses the part size from the backup's estimated size before compression. It is chosen in
/// advance, because some servers require all parts to have the same size.
pub(super) fn choose_part_bytes(uncompressed_bytes: u64) -> usize {
    usize::try_from(PART_BYTES_MIN.max(uncompressed_bytes / TARGET_PART_COUNT))
        .unwrap_or(usize::MAX)
}

/// Cuts a backup into the parts of an upload.
pub(super) struct PartSplitter {
    chunks: BodyChunks,
    chunk_remainder: Bytes,
    /// The size of a part, until `PARTS_BEFORE_GROWTH` parts have been returned.
    pub part_bytes: usize,
    emitted_part_count: usize,
    /// The checksum and total size of the parts that `next` has returned so far.
    pub digest: FileDigest,
}

impl PartSplitter {
    pub fn new(chunks: BodyChunks, part_bytes: usize) -> Self {
        Self {
            chunks,
            chunk_remainder: Bytes::new(),
            part_bytes,
            emitted_part_count: 0,
            digest: FileDigest::default(),
        }
    }

    /// Uploads `part` and all further parts, and completes the upload. Returns a listing of the
    /// folder that includes the new object.
    pub async fn upload_all(
        &mut self,
        client: &Client,
        upload: &MultipartUpload,
        mut part: Bytes,
    ) -> Result<Listing, NodeError> {
        let mut etags = Vec::new();
        while !part.is_empty() {
            let upload_part =
                async { Ok(client.upload_part(upload, etags.len() + 1, part).await?) };
            let (etag, next_part) = try_join(upload_part, self.next()).await?;
            etags.push(etag);
            part = next_part;
        }

        let (listing, _) = client
            .complete_upload(upload, &etags, self.digest.bytes)
            .await?;
        Ok(listing)
    }

    /// The next part, which is empty at the end of the backup.
    pub async fn next(&mut self) -> Result<Bytes, NodeError> {
        let size = self.part_bytes
            << self
                .emitted_part_count
                .saturating_sub(PARTS_BEFORE_GROWTH)
                .div_ceil(PARTS_PER_DOUBLING);
        self.emitted_part_count += 1;

        let mut part = BytesMut::with_capacity(size);
        while part.len() < size {
            if self.chunk_remainder.is_empty() {
                let Some(chunk) = self.chunks.recv().await else {
                    break;
                };
                self.chunk_remainder = chunk.map_err(backup_io_error)?;
            }
            let piece = self
                .chunk_remainder
                .split_to(self.chunk_remainder.len().min(size - part.len()));
            self.digest.update(&piece);
            part.extend_from_slice(&piece);
        }
        Ok(part.freeze())
    }
}
