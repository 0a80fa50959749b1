//! Checks whether this cluster and the second site (a cluster with which it replicates buckets)
//! hold the same data. The buckets are compared in pages of keys, and a page is transferred only if
//! its checksum differs between the sites.

use std::sync::Arc;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::driver::STATUS_REPORT_INTERVAL;
use super::line::SiteConnection;
use super::view::{BucketComparison, Comparison, Difference};
use super::{SiteService, other_site_error, unexpected_response_error};
use crate::kv_requests::forward_range;
use ringfort_base::checksum;
use ringfort_base::codec::Blob;
use ringfort_base::limits::{OPERATION_BUDGET, PEER_ROWS_MAX};
use ringfort_base::time::{self, MonotonicTime};
use ringfort_kv::list::walk::{Walk, WalkStep};
use ringfort_proto::kv::rows::RowDetail;
use ringfort_proto::site::Link;
use ringfort_proto::site::exchange::{BucketDiff, Call, ComparisonPage, Reply, SiteBroadcast};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;

/// The maximum number of keys in a page, including deleted keys.
const PAGE_KEYS_MAX: usize = 2 * PEER_ROWS_MAX;

fn to_comparison_view(bucket_diff: BucketDiff) -> BucketComparison {
    let to_difference =
        |(Blob(key), exists_locally, exists_remotely): (Blob, bool, bool)| Difference {
            key: String::from_utf8(key.to_vec())
                .unwrap_or_else(|_| percent_encode(&key, NON_ALPHANUMERIC).to_string()),
            how: match (exists_locally, exists_remotely) {
                (true, true) => "other version",
                (true, false) => "only here",
                (false, _) => "only there",
            }
            .to_owned(),
        };
    BucketComparison {
        bucket: bucket_diff.bucket,
        keys_here: bucket_diff.local_key_count,
        keys_there: bucket_diff.remote_key_count,
        differing: bucket_diff.differing_key_count,
        examples: bucket_diff
            .sample_keys
            .into_iter()
            .map(to_difference)
            .collect(),
    }
}

impl SiteService {
    /// Compares all keys of the linked buckets on both sites. Changes that are still in transit
    /// appear as differences.
    pub async fn compare(&self, caller: &Caller) -> Result<Comparison, NodeError> {
        let _permit = self.permits.acquire_long_job()?;
        self.control.catch_up_if_possible().await;
        let link = self.current_link()?;
        let bucket_diffs = match link.dial_config() {
            Some(dial_config) => {
                self.compare_buckets(
                    &mut SiteConnection::new(self, link.remote_cluster, dial_config),
                    &link,
                )
                .await?
            }
            None => self.request_comparison().await?,
        };
        self.control.recheck_access(caller)?;
        Ok(Comparison {
            equal: bucket_diffs
                .iter()
                .all(|bucket_diff| bucket_diff.differing_key_count == 0),
            buckets: bucket_diffs.into_iter().map(to_comparison_view).collect(),
        })
    }

    /// Asks the other site to run the comparison, and waits for the result.
    ///
    /// Used when only the other site opens connections. The request then travels in the reply to
    /// that site's next status report. It is broadcast within this cluster, because any node may
    /// receive that report.
    async fn request_comparison(&self) -> Result<Vec<BucketDiff>, NodeError> {
        let request_id = random_u64();
        let started_at = time::mono();

        loop {
            if let Some(result) = self.comparison_result(request_id) {
                let bucket_diffs = result.map_err(|reason| {
                    other_site_error(format!("the calling site reports: {reason}"))
                })?;
                return Ok(bucket_diffs.into_iter().map(BucketDiff::reversed).collect());
            }

            if self.stopping.has_begun() {
                return Err(NodeError::Stopping);
            }

            if started_at.elapsed() > OPERATION_BUDGET && self.is_other_site_silent() {
                return Err(other_site_error(
                    "the other site does not call, so the sites cannot be compared now",
                ));
            }

            self.broadcast(SiteBroadcast::CompareRequested(request_id));
            tokio::time::sleep(STATUS_REPORT_INTERVAL / 4).await;
        }
    }

    pub(super) async fn compare_buckets(
        &self,
        connection: &mut SiteConnection<'_>,
        link: &Link,
    ) -> Result<Vec<BucketDiff>, NodeError> {
        let mut bucket_diffs = Vec::new();
        for bucket in &link.terms.buckets {
            let mut bucket_diff = BucketDiff {
                bucket: bucket.clone(),
                ..BucketDiff::default()
            };

            let mut next_cursor = Some(Blob::default());
            while let Some(cursor) = next_cursor {
                let now_ms = self.cluster.earliest_time_ms();
                let local_page = self.fingerprint_page(bucket, &cursor, None, now_ms).await?;
                let last_key = local_page.last_key.clone();
                let checksum = local_page.checksum();
                let call = Call::Compare {
                    bucket: bucket.clone(),
                    after_key: cursor.clone(),
                    last_key,
                    checksum,
                    now_ms,
                };
                let Reply::Page(remote_page) = connection.call(call).await? else {
                    return Err(unexpected_response_error());
                };

                let remote_page = remote_page.as_ref().unwrap_or(&local_page);
                if remote_page
                    .last_key
                    .as_ref()
                    .is_some_and(|last_key| *last_key <= cursor)
                {
                    return Err(unexpected_response_error());
                }

                bucket_diff.compare_pages(&local_page, remote_page);
                next_cursor = remote_page.last_key.clone();
            }

            bucket_diffs.push(bucket_diff);
        }
        Ok(bucket_diffs)
    }

    /// Returns one page of keys, each with its fingerprint (a hash of its ETag). The page starts
    /// after `after_key`. It ends at `last_key`, or earlier if it is full.
    pub(super) async fn fingerprint_page(
        &self,
        bucket: &str,
        after_key: &Blob,
        last_key: Option<Blob>,
        now_ms: u64,
    ) -> Result<ComparisonPage, NodeError> {
        let bucket_id = self.control.view().value_bucket(bucket)?.id;
        let permit = Arc::new(self.permits.wait_for_list_permit().await?);
        let range = forward_range("", after_key.0.to_vec());

        let mut walk = Walk::new(
            &self.kv,
            bucket_id,
            range,
            RowDetail::Brief,
            PEER_ROWS_MAX,
            permit,
        );
        let mut page = ComparisonPage {
            rows: Vec::new(),
            last_key,
        };

        let mut scanned_key_count = 0;
        while scanned_key_count < PAGE_KEYS_MAX {
            match walk.try_next() {
                WalkStep::Entry(entry)
                    if page
                        .last_key
                        .as_ref()
                        .is_none_or(|last_key| entry.key() <= &*last_key.0) =>
                {
                    scanned_key_count += 1;
                    if entry.size_and_modified_ms(now_ms).is_some() {
                        let fingerprint =
                            checksum::sha256_u64(&[entry.object.etag(now_ms).as_bytes()]);
                        page.rows
                            .push((Blob(entry.key().to_vec().into()), fingerprint));
                    }
                }
                WalkStep::Entry(_) | WalkStep::End => return Ok(page),
                WalkStep::NeedsFetch => {
                    walk.fetch_more(MonotonicTime::now() + OPERATION_BUDGET)
                        .await?
                }
            }
        }

        Ok(ComparisonPage {
            last_key: Some(Blob(walk.resume_after().to_vec().into())),
            ..page
        })
    }
}
