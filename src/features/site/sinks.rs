//! Passes the changes that arrive from the other site on to this site's sinks.
//!
//! A sink is *shared* if both sites have it under the same name and with the same URL. Each site
//! then delivers only its own writes, so that the receiver gets a write under one id. Every message
//! names the sender's sinks, so no site acts on a stale list.

use std::sync::{Arc, LazyLock};

use super::SiteService;
use ringfort_base::checksum;
use ringfort_base::time::WallTime;
use ringfort_kv::coordinator::absorb::ForeignObject;
use ringfort_net::call::Endpoint;
use ringfort_proto::change_log::change::{Cause, LoggedChange};
use ringfort_proto::change_log::entry::{Addressees, EntryId};
use ringfort_proto::change_log::sink::{SITE_SINK_NAME, Sink};
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::map;
use ringfort_proto::kv::object::{Content, Object, merge};
use ringfort_proto::sink_id::SinkId;
use ringfort_proto::site::exchange::{self, ChangedKey, SinkFingerprints};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::procfs;

/// Identifies a sink of `bucket` across the sites. `None` if its consumers belong to this site.
fn fingerprint(name: &str, sink: &Sink, bucket: &str) -> Option<u64> {
    static HOST_ID: LazyLock<String> = LazyLock::new(procfs::boot_id);

    // A loopback URL names another receiver on each host.
    let url = sink.definition.http_url()?;
    let is_loopback = Endpoint::from_admin_url(url).ok()?.is_loopback();
    let host_id = if is_loopback { &**HOST_ID } else { "" };

    let identity = [name, bucket, host_id, url].join("\0");
    Some(checksum::sha256_u64(&[identity.as_bytes()]))
}

impl SiteService {
    /// The other site delivers in place of a sink that is paused, or still makes its first copy.
    pub(super) fn sink_fingerprints(&self) -> SinkFingerprints {
        let state = self.control.state();
        let Some(link) = state.site_link() else {
            return SinkFingerprints::new();
        };

        let mut fingerprints = SinkFingerprints::new();
        for (name, sink) in &state.sections.sinks.by_name {
            for (bucket, feed) in &sink.feeds {
                let is_new = feed.full_copy_count == 0 && feed.copy_cursor.is_some();
                if !sink.paused && !is_new && link.terms.buckets.contains(bucket) {
                    fingerprints.extend(fingerprint(name, sink, bucket));
                }
            }
        }
        fingerprints
    }

    /// Logs the deletions among `changes` for the sinks that were created after them. The other site
    /// will leave them to such a sink, whose first copy has only values.
    pub(super) async fn log_deletions_for_newer_sinks(
        &self,
        changes: &[(EntryId, String, LoggedChange)],
    ) -> Result<(), NodeError> {
        let view = self.control.view();
        for (id, bucket, change) in changes {
            let Addressees::UpTo(newest_feed) = Addressees::from_entry_number(id.number) else {
                continue;
            };
            if change.version.content != Content::Tombstone || change.cause == Cause::SecondSite {
                continue;
            }

            let sinks = view.state.sections.sinks.by_name.values();
            let feeds = sinks
                .filter(|sink| sink.definition.http_url().is_some())
                .filter_map(|sink| Some(sink.feeds.get(bucket)?.id));
            let newer_feeds = Vec::from_iter(feeds.filter(|feed| *feed > newest_feed));
            self.log_for_feeds(&view, view.value_bucket(bucket)?, &newer_feeds, change)
                .await?;
        }
        Ok(())
    }

    /// Logs what `foreign_object` changes at this site. Call it after the merge for a map, and before
    /// it otherwise.
    pub(super) async fn log_for_sinks(
        &self,
        view: &View,
        remote_sinks: &SinkFingerprints,
        changed_key: &ChangedKey,
        foreign_object: &ForeignObject,
    ) -> Result<(), NodeError> {
        let mut skips_shared_sinks = false;
        let mut unshared_feeds = Vec::new();
        for (name, sink) in &view.state.sections.sinks.by_name {
            let Some(feed) = sink.feeds.get(&changed_key.bucket) else {
                continue;
            };
            let is_shared = !remote_sinks.is_empty()
                && fingerprint(name, sink, &changed_key.bucket)
                    .is_some_and(|it| remote_sinks.contains(&it));
            if is_shared {
                skips_shared_sinks = true;
            } else if name != SITE_SINK_NAME {
                unshared_feeds.push(feed.id);
            }
        }
        if !skips_shared_sinks && unshared_feeds.is_empty() {
            return Ok(());
        }

        let bucket = view.value_bucket(&changed_key.bucket)?;
        let received = &foreign_object.object;
        let logged_ms = WallTime::now().as_millis();
        let changes = if let Some(newest_write) = map::latest_write(received) {
            // The other site cannot deliver a record with fields that only this site has.
            if skips_shared_sinks {
                let local = self.read_local(bucket, foreign_object).await?;
                let merged = merge::merge(&local, received, bucket.definition.kind);
                skips_shared_sinks = merged.siblings == received.siblings;
            }
            let key = changed_key.key.clone();
            vec![LoggedChange::for_map_write(
                key,
                newest_write,
                Cause::SecondSite,
                logged_ms,
            )]
        } else {
            exchange::changes_from_merge(
                &changed_key.key,
                &*self.read_local(bucket, foreign_object).await?,
                received,
                bucket.definition.kind,
                logged_ms,
            )
        };

        for change in changes {
            if skips_shared_sinks {
                if !unshared_feeds.is_empty()
                    && let Some((log, _)) = view.change_log_of(bucket.id)
                {
                    self.kv.check_log_not_full(log)?;
                }
                self.log_for_feeds(view, bucket, &unshared_feeds, &change)
                    .await?;
            } else {
                self.kv.log_for_all_sinks(view, bucket.id, change).await?;
            }
        }
        Ok(())
    }

    async fn read_local(
        &self,
        bucket: &Bucket,
        foreign_object: &ForeignObject,
    ) -> Result<Arc<Object>, NodeError> {
        let object = self.kv.read_acknowledged(bucket, &foreign_object.key, &[]);
        Ok(object.await?.unwrap_or_default())
    }

    /// Writes even to a full log, which may have to wait for the link to drain it.
    async fn log_for_feeds(
        &self,
        view: &View,
        bucket: &Bucket,
        feeds: &[SinkId],
        change: &LoggedChange,
    ) -> Result<(), NodeError> {
        let Some((log, _)) = view.change_log_of(bucket.id) else {
            return Ok(());
        };

        for feed in feeds {
            self.kv
                .write_log_entry((log, Addressees::Only(*feed)), bucket.id, change.clone())
                .await?;
        }
        Ok(())
    }
}
