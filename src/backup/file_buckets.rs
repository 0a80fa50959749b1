//! Saves and restores buckets that hold files instead of values. A backup lists the files and reads
//! their chunks. If the backup does not read from a snapshot, a client may replace a file while it
//! is being read. The backup then abandons the partial copy and saves the new version. A restore
//! uploads each file as a client would.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::format::{Record, SavedKey, Writer};
use super::{BucketOutput, backup_io_error, refusal_error};
use ringfort_base::checksum::IncrementalSha256;
use ringfort_base::id::BucketId;
use ringfort_base::limits::LIST_PAGE_MAX;
use ringfort_base::{codec, time};
use ringfort_features::files::{FileBucket, FileRef, Files, RetryBackoff, UploadOptions};
use ringfort_kv::list::ListRange;
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::files::Version;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_transfer::export::retries::PageRetries;

/// The maximum number of files that a restore uploads concurrently. Concurrency lets small files
/// share disk syncs.
const CONCURRENT_UPLOADS_MAX: usize = 16;

/// The metadata of a file. Its content follows in [`Record::Bytes`] lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileHeader {
    #[serde(flatten)]
    key: SavedKey,
    size: u64,
    sha256: String,
    content_type: String,
    /// When the file was written, in RFC 3339 format.
    #[serde(rename = "at")]
    uploaded_at: String,
}

impl FileHeader {
    fn new(key: &Key, version: &Version) -> Self {
        Self {
            key: SavedKey::new(key),
            size: version.size,
            sha256: codec::hex(&version.sha256),
            content_type: version.content_type.clone(),
            uploaded_at: time::rfc3339(version.uploaded_ms),
        }
    }

    pub(crate) fn key_bytes(&self) -> Option<Vec<u8>> {
        self.key.clone().into_bytes()
    }

    /// Returns the file's key, and the options for uploading it again.
    pub fn parse(self) -> Result<(Key, UploadOptions), NodeError> {
        let key = self.key.into_bytes().ok_or_else(damaged_backup_error)?;
        let options = UploadOptions {
            content_type: self.content_type,
            expected_size: Some(self.size),
            expected_sha256: Some(codec::from_hex(&self.sha256).ok_or_else(damaged_backup_error)?),
            original_upload_ms: time::parse_rfc3339(&self.uploaded_at),
            ..UploadOptions::default()
        };
        Ok((Key::new(key)?, options))
    }
}

fn damaged_backup_error() -> NodeError {
    refusal_error("the backup is damaged: one of its files does not match its SHA-256")
}

fn decode_base64(text: &str) -> Result<Vec<u8>, NodeError> {
    codec::from_base64(text).ok_or_else(damaged_backup_error)
}

/// Writes `bucket_header` and then all files of the bucket.
pub(super) async fn save(
    mut writer: Writer,
    bucket_header: Record,
    files: &Arc<Files>,
    snapshot: Option<&Arc<Snapshot>>,
    (name, id): (&str, BucketId),
    output: &BucketOutput<'_>,
) -> Result<Writer, NodeError> {
    let bucket = &files
        .bucket_by_id(name, id)
        .ok_or_else(|| NodeError::NoSuchBucket {
            name: name.to_owned(),
        })?;
    writer
        .write_record(&bucket_header)
        .map_err(backup_io_error)?;

    let mut next_page_after = Some(Vec::new());
    while let Some(after) = next_page_after {
        let range = ListRange {
            prefix: Vec::new(),
            after,
            direction: ScanOrder::Forward,
        };
        let mut retries = PageRetries::default();
        let page = loop {
            let list_result = match snapshot {
                Some(snapshot) => {
                    files
                        .list_in_snapshot(snapshot, bucket, range.clone(), LIST_PAGE_MAX)
                        .await
                }
                None => files.list(bucket, range.clone(), LIST_PAGE_MAX).await,
            };
            match list_result {
                Ok(page) => break page,
                Err(error) => retries.wait_or_give_up(error).await?,
            }
        };

        for (file, version) in page.files {
            writer = save_file(writer, files, snapshot, &file, version, output).await?;
        }
        next_page_after = page.next_after;
    }
    Ok(writer)
}

pub(super) async fn save_file(
    mut writer: Writer,
    files: &Arc<Files>,
    snapshot: Option<&Arc<Snapshot>>,
    file: &FileRef,
    listed_version: Version,
    output: &BucketOutput<'_>,
) -> Result<Writer, NodeError> {
    let mut version_to_save = Some(listed_version);
    let mut is_version_pinned = false;
    while let Some(version) = version_to_save.take() {
        writer
            .write_record(&Record::File(FileHeader::new(file.key(), &version)))
            .map_err(backup_io_error)?;
        let mut download = files
            .download(file.clone(), version.clone(), 0..version.size)
            .with_snapshot(snapshot);
        let mut retries = PageRetries::default();

        loop {
            let started_at = time::mono();
            match download.next().await {
                Ok(Some(bytes)) => {
                    let write_chunk = move |writer: &mut Writer| {
                        writer.write_record(&Record::Bytes(codec::base64(&bytes)))
                    };
                    writer = output.write(writer, started_at, write_chunk).await?;
                    retries = PageRetries::default();
                }
                Ok(None) => break,
                // The file was replaced or deleted. Start again with its current version, if it has
                // one. Pin that version, so that it stays readable even if it is replaced too.
                // Without the pin, a client that keeps replacing the file would make every backup
                // fail.
                Err(NodeError::FileChanged) if !is_version_pinned => {
                    writer
                        .write_record(&Record::Abandoned {})
                        .map_err(backup_io_error)?;
                    version_to_save = files.pin_current_version(file).await?;
                    is_version_pinned = true;
                    break;
                }
                Err(error) => retries.wait_or_give_up(error).await?,
            }
        }
    }
    Ok(writer)
}

/// Checks each file of a backup against its SHA-256, before the restore changes anything. The tuple
/// holds the current file's upload options (with the expected SHA-256), and the hash of its content
/// so far.
#[derive(Default)]
pub(super) struct FileVerifier(Option<(UploadOptions, IncrementalSha256)>);

impl FileVerifier {
    pub(super) fn handle_record(&mut self, record: &Record) -> Result<(), NodeError> {
        if let Record::Bytes(text) = record {
            self.0
                .as_mut()
                .ok_or_else(damaged_backup_error)?
                .1
                .update(&decode_base64(text)?);
            return Ok(());
        }

        if matches!(record, Record::Abandoned {}) {
            self.0 = None;
        }
        self.end_file()?;
        if let Record::File(header) = record {
            self.0 = Some((header.clone().parse()?.1, IncrementalSha256::default()));
        }
        Ok(())
    }

    pub(super) fn end_file(&mut self) -> Result<(), NodeError> {
        let is_intact = self
            .0
            .take()
            .is_none_or(|(options, hasher)| options.expected_sha256 == Some(hasher.digest()));
        if is_intact {
            Ok(())
        } else {
            Err(damaged_backup_error())
        }
    }
}

/// Uploads the files of a backup during a restore. Its methods block the calling thread.
pub(super) struct Uploader {
    files: Arc<Files>,
    /// Sends the content of the current file to its upload.
    body_sender: Option<mpsc::Sender<io::Result<Bytes>>>,
    uploads: VecDeque<JoinHandle<Result<Version, NodeError>>>,
    stored_count: u64,
}

impl Uploader {
    pub(super) fn new(files: Arc<Files>) -> Self {
        Self {
            files,
            body_sender: None,
            uploads: VecDeque::new(),
            stored_count: 0,
        }
    }

    pub(super) fn handle_record(
        &mut self,
        bucket: &Arc<FileBucket>,
        record: &Record,
    ) -> Result<(), NodeError> {
        if let Record::Bytes(text) = record {
            let send_result = self
                .body_sender
                .as_ref()
                .ok_or_else(damaged_backup_error)?
                .blocking_send(Ok(decode_base64(text)?.into()));
            // The send fails only if the upload has ended early. Wait for the upload, in order to
            // return its error.
            return send_result.or_else(|_ended| self.wait_for_uploads(0));
        }

        self.body_sender = None;
        if let Record::Abandoned {} = record {
            // Do not wait for the abandoned file's upload. It fails because its body is incomplete,
            // and deletes the chunks that it has stored.
            self.uploads.pop_back();
        }

        if let Record::File(header) = record {
            self.wait_for_uploads(CONCURRENT_UPLOADS_MAX - 1)?;
            let (key, options) = header.clone().parse()?;
            let (body_sender, chunks) = mpsc::channel(2);
            let files = Arc::clone(&self.files);
            let file = bucket.file(key);
            self.body_sender = Some(body_sender);

            self.uploads
                .push_back(worker::spawn("file-restore", async move {
                    let mut retries = RetryBackoff::default();
                    loop {
                        match files
                            .begin_upload(&Caller::local(), file.clone(), options.clone())
                            .await
                        {
                            Ok(upload) => return upload.receive(chunks).await,
                            Err(error) => retries.wait_or_give_up(error).await?,
                        }
                    }
                }));
        }
        Ok(())
    }

    /// Waits for all uploads, and returns the number of stored files.
    pub(super) fn finish(mut self) -> Result<u64, NodeError> {
        self.body_sender = None;
        self.wait_for_uploads(0).map(|()| self.stored_count)
    }

    /// Waits for the oldest uploads until at most `pending_max` remain.
    fn wait_for_uploads(&mut self, pending_max: usize) -> Result<(), NodeError> {
        for upload in self
            .uploads
            .drain(..self.uploads.len().saturating_sub(pending_max))
        {
            Handle::current()
                .block_on(upload)
                .unwrap_or(Err(NodeError::Unconfirmed))?;
            self.stored_count += 1;
        }
        Ok(())
    }
}
