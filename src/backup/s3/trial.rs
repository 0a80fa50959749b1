//! Tests the S3 settings by sending the same kinds of request that a backup sends.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::client::Client;
use super::error::S3Error;
use super::upload::choose_part_bytes;
use super::{S3Backups, SHORT_RETRY_PERIOD, read_first_bytes};
use ringfort_base::time::WallTime;
use ringfort_base::units;

/// The timeout for uploading a full-size part. It must leave time for the other steps, because a
/// node's whole settings test is limited to 25 s.
const PART_TIMEOUT: Duration = Duration::from_secs(15);
/// The name suffix of the test upload that sends a full-size part.
const PART_SUFFIX: &str = ".part.test";

/// Why the test of the S3 settings fails.
#[derive(Debug, thiserror::Error)]
pub enum S3TestError {
    #[error("`backup_s3_url` is not set")]
    NotConfigured,
    #[error("it cannot {action}: {source}")]
    Request {
        action: &'static str,
        source: S3Error,
    },
    #[error("S3 returns other bytes than were uploaded")]
    ContentMismatch,
    #[error("it can upload a small file, but not a backup's part of {size}: {source}")]
    PartRefused { size: String, source: S3Error },
}

/// Parses the start time, in milliseconds, from the name of an upload that [`test_full_size_part`]
/// created. `None` for any other upload.
pub(super) fn test_upload_start_ms(name: &str) -> Option<u64> {
    name.strip_suffix(PART_SUFFIX)?
        .rsplit('-')
        .next()?
        .parse()
        .ok()
}

fn request_error(action: &'static str) -> impl Fn(S3Error) -> S3TestError {
    move |source| S3TestError::Request { action, source }
}

/// Returns a function that formats a failure of `action` as a warning. A warning does not fail the
/// test.
fn to_warning(action: &'static str) -> impl Fn(S3Error) -> String {
    move |error| request_error(action)(error).to_string()
}

impl S3Backups {
    /// Uploads, reads and deletes a small object, and then sends one full-size part of a multipart
    /// upload. Returns a description of the result.
    pub async fn test(&self) -> Result<String, S3TestError> {
        let client = self.client(
            self.folder().ok_or(S3TestError::NotConfigured)?,
            SHORT_RETRY_PERIOD,
        );
        let identity = &self.backups.cluster.identity;
        let name_prefix = format!("ringfort-{}-{}", identity.cluster, identity.node);

        // A problem fails the test only if it prevents backup uploads. Other problems become
        // warnings.
        client
            .list()
            .await
            .map_err(request_error("list the bucket"))?;
        let mut warnings =
            Box::pin(test_small_object(&client, &format!("{name_prefix}.test"))).await?;

        let name = format!(
            "{name_prefix}-{}{PART_SUFFIX}",
            self.backups.cluster.earliest_time_ms()
        );
        let part_size_bytes = choose_part_bytes(self.backups.estimated_backup_bytes());
        warnings.extend(Box::pin(test_full_size_part(&client, &name, part_size_bytes)).await?);
        warnings.extend(
            client
                .list_unfinished_uploads()
                .await
                .err()
                .map(to_warning("find abandoned uploads")),
        );

        let warnings: String = warnings
            .iter()
            .map(|warning| format!(". But {warning}"))
            .collect();
        Ok(format!(
            "it can upload to S3; {}{warnings}",
            self.backups.describe_encryption_and_exclusions()
        ))
    }
}

/// Uploads, reads and deletes a small object, with the same requests as for a backup. Returns the
/// warnings.
async fn test_small_object(client: &Client, name: &str) -> Result<Vec<String>, S3TestError> {
    let body = Bytes::from(format!("A test at {}\n", WallTime::now().rfc3339()));
    let upload = client
        .create_upload(name)
        .await
        .map_err(request_error("upload"))?;
    let upload_object = async {
        let etag = client.upload_part(&upload, 1, body.clone()).await?;
        client
            .complete_upload(&upload, &[etag], body.len() as u64)
            .await
    };
    let (listing, object) = match Box::pin(upload_object).await {
        Ok(listing_and_object) => listing_and_object,
        Err(error) => {
            let _abort_result = client.abort_upload(&upload).await;
            return Err(request_error("upload")(error));
        }
    };

    let mut warnings = Vec::from_iter(listing.warning());
    match read_first_bytes(client, object.clone()).await {
        Ok(read_bytes) if read_bytes == body => {}
        Ok(_) => return Err(S3TestError::ContentMismatch),
        Err(error) => warnings.push(to_warning("read or restore")(error)),
    }

    if let Err(error) = client.delete(&listing, &object).await {
        warnings.push(match client.describe_lock(&object).await {
            Some(lock_description) => {
                format!("old backups stay until their lock ends: {lock_description}")
            }
            None => to_warning("prune old backups")(error),
        });
    }
    Ok(warnings)
}

/// Sends one part of `part_size_bytes`, and returns the warnings. The upload is aborted, not
/// completed, because S3 Object Lock would prevent deleting the resulting object.
async fn test_full_size_part(
    client: &Client,
    name: &str,
    part_size_bytes: usize,
) -> Result<Vec<String>, S3TestError> {
    let size = units::size(part_size_bytes as u64);
    let upload = client
        .create_upload(name)
        .await
        .map_err(request_error("upload"))?;
    let upload_result = timeout(
        PART_TIMEOUT,
        client.upload_part(&upload, 1, vec![0; part_size_bytes].into()),
    )
    .await;
    let mut warnings = Vec::from_iter(
        client
            .abort_upload(&upload)
            .await
            .err()
            .map(to_warning("abort a failed upload")),
    );

    match upload_result {
        Ok(Ok(_etag)) => {}
        Ok(Err(source)) => return Err(S3TestError::PartRefused { size, source }),
        // Only a warning: a real backup tolerates a much slower connection than this interactive
        // test.
        Err(_elapsed) => warnings.push(format!(
            "a part of {size} did not arrive within {} s, so it is unknown whether S3 accepts that size",
            PART_TIMEOUT.as_secs()
        )),
    }
    Ok(warnings)
}
