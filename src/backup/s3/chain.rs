//! Stores and reads backup chains in S3. A chain is a full backup (the *base*) and its incremental
//! backups (the *increments*).
//!
//! Adding an increment needs no listing. A small one takes a single request, and a large one a
//! multipart upload.

use std::io;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::client::Client;
use super::error::S3Error;
use super::objects::Object;
use super::upload::{self, PartSplitter};
use super::{BUFFERED_CHUNKS_MAX, BackupName, SHORT_RETRY_PERIOD, TRANSFER_RETRY_PERIOD};
use crate::Backups;
use crate::digest::FileDigest;
use crate::files::BaseFile;
use ringfort_base::sort;
use ringfort_proto::kv::backup::chain_files::{self, BaseTime, Link};
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::s3::S3Folder;
use ringfort_runtime::worker;

/// The backup folder in S3.
#[derive(Clone)]
pub(crate) struct S3Store(Client);

impl Backups {
    pub(crate) fn s3_store(&self, folder: S3Folder) -> S3Store {
        S3Store(self.s3_client(folder, SHORT_RETRY_PERIOD))
    }
}

impl Client {
    /// A client for the folder of the chain that begins with `base_name`.
    fn for_chain(&self, base_name: &str) -> Self {
        let mut client = self.clone();
        client.folder.prefix += &format!("{}/", chain_files::folder_of(base_name));
        client
    }

    /// Starts a chain by storing the checksum file of its base.
    pub(super) async fn create_chain(
        &self,
        base_name: &str,
        time: BaseTime,
        digest: &FileDigest,
    ) -> Result<(), S3Error> {
        let name = chain_files::base_checksum_name(time, digest.checksum());
        let line = digest.checksum_line(&format!("../../{base_name}"));
        self.for_chain(base_name).put(&name, line.into()).await
    }

    /// Deletes a chain's files, except for the base. The base's checksum is deleted first, so that
    /// an interrupted deletion does not leave what looks like a chain with missing increments.
    pub(super) async fn delete_increments(&self, base_name: &str) -> Result<(), S3Error> {
        let client = self.for_chain(base_name);
        let listing = client.list().await?;
        if listing.objects.is_empty() {
            return Ok(());
        }

        // Abort the multipart uploads that earlier failures left unfinished. They do not affect a
        // restore, so an error here does not stop the deletion.
        for upload in client.list_unfinished_uploads().await.unwrap_or_default() {
            if let Err(error) = client.abort_upload(&upload).await {
                tracing::warn!(error = error.text, "an unfinished upload stays in S3");
            }
        }

        let mut objects = Vec::from_iter(&listing.objects);
        sort::by_key(&mut objects, |object| {
            !chain_files::is_base_checksum(&object.name)
        });
        for object in objects {
            client.delete(&listing, object).await?;
        }
        Ok(())
    }
}

impl S3Store {
    /// Lists the full backups in the folder, including those of other clusters and those that start
    /// no chain.
    pub async fn list_bases(&self) -> Result<Vec<BaseFile>, NodeError> {
        let to_base = |Object { name, bytes, .. }| {
            let cluster = BackupName::parse(&name)?.cluster;
            Some(BaseFile {
                name,
                cluster,
                bytes,
            })
        };
        Ok(self
            .0
            .list_visible()
            .await?
            .into_iter()
            .filter_map(to_base)
            .collect())
    }

    /// Lists the name and size in bytes of each file in the chain's folder.
    pub async fn list_chain(&self, base_name: &str) -> Result<Vec<(String, u64)>, NodeError> {
        let objects = self.0.for_chain(base_name).list_visible().await?;
        Ok(objects
            .into_iter()
            .map(|object| (object.name, object.bytes))
            .collect())
    }

    /// Streams the file at `path`, which is relative to the backup folder.
    pub fn read(&self, path: String, size_bytes: u64) -> BodyChunks {
        let client = Client {
            retry_period: TRANSFER_RETRY_PERIOD,
            ..self.0.clone()
        };
        let mut download = client.download(Object::visible(path, size_bytes));
        let (chunk_tx, chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);

        worker::spawn_producer("reading a backup", chunk_tx.clone(), async move {
            while let Some(chunk) = download.next().await.transpose() {
                let chunk: io::Result<Bytes> = chunk.map_err(|error| io::Error::other(error.text));
                let is_error = chunk.is_err();
                if chunk_tx.send(chunk).await.is_err() || is_error {
                    return;
                }
            }
        });
        chunks
    }

    /// Uploads an increment, and returns its size.
    pub async fn upload_increment(
        &self,
        base_name: &str,
        link: Link,
        is_encrypted: bool,
        chunks: BodyChunks,
    ) -> Result<u64, NodeError> {
        let client = self.0.for_chain(base_name);
        let mut parts = PartSplitter::new(chunks, upload::choose_part_bytes(0));
        let first_part = parts.next().await?;
        if first_part.len() < parts.part_bytes {
            let name = link.name(Some(parts.digest.checksum()), is_encrypted);
            client.put(&name, first_part).await?;
            return Ok(parts.digest.bytes);
        }

        let client = Client {
            retry_period: TRANSFER_RETRY_PERIOD,
            ..client
        };
        let name = link.name(None, is_encrypted);
        let upload = client.create_upload(&name).await?;
        if let Err(error) = Box::pin(parts.upload_all(&client, &upload, first_part)).await {
            let client = Client {
                retry_period: SHORT_RETRY_PERIOD,
                ..client
            };
            // If the abort fails, `delete_increments` aborts the upload when the chain is deleted.
            let _abort_result = client.abort_upload(&upload).await;
            return Err(error);
        }

        let line = parts.digest.checksum_line(&name);
        client
            .put(&link.checksum_name(parts.digest.checksum()), line.into())
            .await?;
        Ok(parts.digest.bytes)
    }
}
