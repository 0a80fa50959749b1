//! Compares the linked buckets of both sites page by page. A page is transferred only if its
//! checksums differ.

use std::sync::Arc;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::driver::REPORT_INTERVAL;
use super::line::SiteConnection;
use super::view::{BucketComparison, Comparison, Difference};
use super::{SiteService, failed, unexpected};
use crate::kv_requests::forward_range;
use ringfort_base::checksum;
use ringfort_base::codec::Blob;
use ringfort_base::limits::{OPERATION_BUDGET, ROWS_MAX};
use ringfort_base::time::{self, SteadyTime};
use ringfort_kv::list::walk::{Ready, Walk};
use ringfort_proto::kv::rows::Depth;
use ringfort_proto::site::Link;
use ringfort_proto::site::exchange::{Call, Compared, News, Page, Reply};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::draw;

/// The number of keys in a page, including deleted ones.
const PAGE_KEYS: usize = 2 * ROWS_MAX;

fn view(compared: Compared) -> BucketComparison {
    let difference = |(Blob(key), is_local, is_remote): (Blob, bool, bool)| Difference {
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
        examples: compared.named.into_iter().map(difference).collect(),
    }
}

impl SiteService {
    /// Reads all keys of the linked buckets on both sites. Changes that are under way show as
    /// differences.
    pub async fn compare(&self, caller: &Caller) -> Result<Comparison, NodeError> {
        let _permit = self.permits.long_job()?;
        self.control.catch_up_if_possible().await;
        let link = self.current_link()?;
        let all = match link.dial() {
            Some(dial) => {
                self.compare_over(&mut SiteConnection::new(self, link.other, dial), &link)
                    .await?
            }
            None => self.request_comparison().await?,
        };
        self.control.recheck_access(caller)?;
        Ok(Comparison {
            equal: all.iter().all(|one| one.differing == 0),
            buckets: all.into_iter().map(view).collect(),
        })
    }

    /// Waits for a comparison by the other site. This site cannot call, so it leaves a request that
    /// the reply to the other site's next report carries.
    async fn request_comparison(&self) -> Result<Vec<Compared>, NodeError> {
        let request_id = draw();
        let started_at = time::mono();

        loop {
            if let Some(result) = self.comparison_result(request_id) {
                let all =
                    result.map_err(|why| failed(format!("the calling site reports: {why}")))?;
                return Ok(all.into_iter().map(Compared::reversed).collect());
            }

            if self.stopping.has_begun() {
                return Err(NodeError::Stopping);
            }

            if started_at.elapsed() > OPERATION_BUDGET && self.is_silent() {
                return Err(failed(
                    "the other site does not call, so the sites cannot be compared now",
                ));
            }

            self.broadcast(News::CompareRequested(request_id));
            tokio::time::sleep(REPORT_INTERVAL / 4).await;
        }
    }

    pub(super) async fn compare_over(
        &self,
        line: &mut SiteConnection<'_>,
        link: &Link,
    ) -> Result<Vec<Compared>, NodeError> {
        let mut all = Vec::new();
        for bucket in &link.terms.buckets {
            let mut compared = Compared {
                bucket: bucket.clone(),
                ..Compared::default()
            };

            let mut next = Some(Blob::default());
            while let Some(after) = next {
                let now_ms = self.cluster.time_ms();
                let local_page = self.page(bucket, &after, None, now_ms).await?;
                let until = local_page.until.clone();
                let sum = local_page.sum();
                let call = Call::Compare {
                    bucket: bucket.clone(),
                    after: after.clone(),
                    until,
                    sum,
                    now_ms,
                };
                let Reply::Page(remote_page) = line.call(call).await? else {
                    return Err(unexpected());
                };

                let remote_page = remote_page.as_ref().unwrap_or(&local_page);
                if remote_page
                    .until
                    .as_ref()
                    .is_some_and(|until| *until <= after)
                {
                    return Err(unexpected());
                }

                compared.add(&local_page, remote_page);
                next = remote_page.until.clone();
            }

            all.push(compared);
        }
        Ok(all)
    }

    /// Returns the keys after `after` with their fingerprints. The page ends at `until`, or earlier
    /// if it is full.
    pub(super) async fn page(
        &self,
        bucket: &str,
        after: &Blob,
        until: Option<Blob>,
        wall_ms: u64,
    ) -> Result<Page, NodeError> {
        let id = self.control.view().named(bucket)?.id;
        let permit = Arc::new(self.permits.wait_for_list_permit().await?);
        let range = forward_range("", after.0.to_vec());

        let mut walk = Walk::new(&self.keys, id, range, Depth::Brief, ROWS_MAX, permit);
        let mut page = Page {
            rows: Vec::new(),
            until,
        };

        let mut seen = 0;
        while seen < PAGE_KEYS {
            match walk.ready() {
                Ready::Entry(entry)
                    if page
                        .until
                        .as_ref()
                        .is_none_or(|until| entry.key() <= &*until.0) =>
                {
                    seen += 1;
                    if entry.live(wall_ms).is_some() {
                        let fingerprint =
                            checksum::sha256_u64(&[entry.object.etag(wall_ms).as_bytes()]);
                        page.rows
                            .push((Blob(entry.key().to_vec().into()), fingerprint));
                    }
                }
                Ready::Entry(_) | Ready::End => return Ok(page),
                Ready::NeedsFill => walk.fill(SteadyTime::now() + OPERATION_BUDGET).await?,
            }
        }

        Ok(Page {
            until: Some(Blob(walk.behind().to_vec().into())),
            ..page
        })
    }
}
