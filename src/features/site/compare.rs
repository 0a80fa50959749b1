//! Compares the linked buckets of both sites page by page. A page is transferred only if its
//! checksums differ.

use std::sync::Arc;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::driver::REPORT_INTERVAL;
use super::line::SiteConnection;
use super::view::{BucketComparison, Comparison, Difference};
use super::{SiteService, other_site_error, unexpected_response_error};
use crate::kv_requests::forward_range;
use ringfort_base::checksum;
use ringfort_base::codec::Blob;
use ringfort_base::limits::{OPERATION_BUDGET, ROWS_MAX};
use ringfort_base::time::{self, SteadyTime};
use ringfort_kv::list::walk::{Walk, WalkStep};
use ringfort_proto::kv::rows::RowDetail;
use ringfort_proto::site::Link;
use ringfort_proto::site::exchange::{BucketDiff, Call, Page, Reply, SiteBroadcast};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::draw;

/// The number of keys in a page, including deleted ones.
const PAGE_KEYS: usize = 2 * ROWS_MAX;

fn to_comparison_view(compared: BucketDiff) -> BucketComparison {
    let to_difference = |(Blob(key), is_local, is_remote): (Blob, bool, bool)| Difference {
        key: String::from_utf8(key.to_vec())
            .unwrap_or_else(|_| percent_encode(&key, NON_ALPHANUMERIC).to_string()),
        how: match (is_local, is_remote) {
            (true, true) => "other version",
            (true, false) => "only here",
            (false, _) => "only there",
        }
        .to_owned(),
    };
    BucketComparison {
        bucket: compared.bucket,
        keys_here: compared.keys_here,
        keys_there: compared.keys_there,
        differing: compared.differing,
        examples: compared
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
        let comparisons = match link.dial() {
            Some(dial) => {
                self.compare_buckets(
                    &mut SiteConnection::new(self, link.remote_cluster, dial),
                    &link,
                )
                .await?
            }
            None => self.request_comparison().await?,
        };
        self.control.recheck_access(caller)?;
        Ok(Comparison {
            equal: comparisons.iter().all(|compared| compared.differing == 0),
            buckets: comparisons.into_iter().map(to_comparison_view).collect(),
        })
    }

    /// Asks the other site to run the comparison, and waits for the result. This site cannot make
    /// calls, so the request travels in the reply to the other site's next status report.
    async fn request_comparison(&self) -> Result<Vec<BucketDiff>, NodeError> {
        let request_id = draw();
        let started_at = time::mono();

        loop {
            if let Some(result) = self.comparison_result(request_id) {
                let comparisons = result.map_err(|reason| {
                    other_site_error(format!("the calling site reports: {reason}"))
                })?;
                return Ok(comparisons.into_iter().map(BucketDiff::reversed).collect());
            }

            if self.stopping.has_begun() {
                return Err(NodeError::Stopping);
            }

            if started_at.elapsed() > OPERATION_BUDGET && self.is_silent() {
                return Err(other_site_error(
                    "the other site does not call, so the sites cannot be compared now",
                ));
            }

            self.broadcast(SiteBroadcast::CompareRequested(request_id));
            tokio::time::sleep(REPORT_INTERVAL / 4).await;
        }
    }

    pub(super) async fn compare_buckets(
        &self,
        connection: &mut SiteConnection<'_>,
        link: &Link,
    ) -> Result<Vec<BucketDiff>, NodeError> {
        let mut comparisons = Vec::new();
        for bucket in &link.terms.buckets {
            let mut compared = BucketDiff {
                bucket: bucket.clone(),
                ..BucketDiff::default()
            };

            let mut next_cursor = Some(Blob::default());
            while let Some(after) = next_cursor {
                let now_ms = self.cluster.time_ms();
                let local_page = self.fingerprint_page(bucket, &after, None, now_ms).await?;
                let until = local_page.until.clone();
                let sum = local_page.checksum();
                let call = Call::Compare {
                    bucket: bucket.clone(),
                    after: after.clone(),
                    until,
                    sum,
                    now_ms,
                };
                let Reply::Page(remote_page) = connection.call(call).await? else {
                    return Err(unexpected_response_error());
                };

                let remote_page = remote_page.as_ref().unwrap_or(&local_page);
                if remote_page
                    .until
                    .as_ref()
                    .is_some_and(|until| *until <= after)
                {
                    return Err(unexpected_response_error());
                }

                compared.add(&local_page, remote_page);
                next_cursor = remote_page.until.clone();
            }

            comparisons.push(compared);
        }
        Ok(comparisons)
    }

    /// Returns the keys after `after` with their fingerprints. The page ends at `until`, or earlier
    /// if it is full.
    pub(super) async fn fingerprint_page(
        &self,
        bucket: &str,
        after: &Blob,
        until: Option<Blob>,
        wall_ms: u64,
    ) -> Result<Page, NodeError> {
        let id = self.control.view().value_bucket(bucket)?.id;
        let permit = Arc::new(self.permits.wait_for_list_permit().await?);
        let range = forward_range("", after.0.to_vec());

        let mut walk = Walk::new(&self.kv, id, range, RowDetail::Brief, ROWS_MAX, permit);
        let mut page = Page {
            rows: Vec::new(),
            until,
        };

        let mut keys_seen = 0;
        while keys_seen < PAGE_KEYS {
            match walk.try_next() {
                WalkStep::Entry(entry)
                    if page
                        .until
                        .as_ref()
                        .is_none_or(|until| entry.key() <= &*until.0) =>
                {
                    keys_seen += 1;
                    if entry.live_size_and_time(wall_ms).is_some() {
                        let fingerprint =
                            checksum::sha256_u64(&[entry.object.etag(wall_ms).as_bytes()]);
                        page.rows
                            .push((Blob(entry.key().to_vec().into()), fingerprint));
                    }
                }
                WalkStep::Entry(_) | WalkStep::End => return Ok(page),
                WalkStep::NeedsFill => walk.fill(SteadyTime::now() + OPERATION_BUDGET).await?,
            }
        }

        Ok(Page {
            until: Some(Blob(walk.resume_after().to_vec().into())),
            ..page
        })
    }
}
