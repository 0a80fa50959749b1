//! Copies a bucket's current values into its change log, from which a sink delivers them to an
//! external receiver. A new sink needs such a copy, and so does a receiver that has lost its data.
//! Each *feed* (one bucket of one sink) has its own copy.
//!
//! The first live cluster member runs all copies. It scans the bucket with quorum reads. After each
//! page it commits its position through Raft, so that another node can continue the copy.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use ringfort_proto::kv::map;
use ringfort_proto::kv::object::Sibling;
use tokio::time::sleep;

use super::{CONCURRENCY_MAX, SinkService};
use crate::kv_requests::forward_range;
use ringfort_base::codec::Blob;
use ringfort_base::time::{self, WallTime};
use ringfort_control::consensus::Consensus as _;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::change_log::backlog::TAKEOVER_DELAY_MS;
use ringfort_proto::change_log::change::{Cause, LoggedChange};
use ringfort_proto::change_log::entry::Addressees;
use ringfort_proto::change_log::sink::{Feed, SITE_SINK_NAME, SinkCommand};
use ringfort_proto::control::Command;
use ringfort_proto::kv::object::Object;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;

const PAGE_KEYS: usize = 2000;
const PAGE_BYTES: usize = 4 * 1024 * 1024;
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl SinkService {
    pub(super) async fn run_copy_loop(&self) {
        let mut control_changes = self.control.watch_index();
        let mut stalled_feeds = BTreeSet::new();
        loop {
            control_changes.mark_unchanged();
            let view = self.control.view();
            let feeds = view
                .state
                .sections
                .sinks
                .by_name
                .iter()
                .flat_map(|(name, sink)| {
                    sink.feeds
                        .iter()
                        .map(move |bucket_and_feed| (name, bucket_and_feed))
                });
            let feeds_to_copy: Vec<_> = feeds
                .filter(|(_, (_, feed))| feed.copy_cursor.is_some())
                .collect();
            if feeds_to_copy.is_empty() {
                let _never_closed = control_changes.changed().await;
                continue;
            }

            let assigned_feeds = if self.is_copy_leader() {
                feeds_to_copy
            } else {
                Vec::new()
            };

            // Copy one page per feed in each round, so that a feed whose change log is full does
            // not block the other feeds.
            let mut has_progressed = false;
            for (sink_name, (bucket, feed)) in assigned_feeds {
                match self
                    .copy_page(&view, bucket, feed, sink_name == SITE_SINK_NAME)
                    .await
                {
                    Ok(()) => {
                        has_progressed = true;
                        if stalled_feeds.remove(&feed.id) {
                            self.last_errors.lock().remove(sink_name);
                        }
                    }
                    Err(error @ NodeError::Corrupt { .. }) => {
                        stalled_feeds.insert(feed.id);
                        self.last_errors.lock().insert(
                            sink_name.clone(),
                            format!("the copy of `{bucket}` waits: {error}"),
                        );
                    }
                    Err(error) => {
                        tracing::debug!(sink = sink_name, %error, "the copy of a sink waits")
                    }
                }
            }

            if !has_progressed {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Returns whether this node runs the copies, which it does if it is the first live member. A
    /// node that has just started does not know yet which members are live. It therefore returns
    /// false until it has seen every member, or until [`TAKEOVER_DELAY_MS`] has passed.
    fn is_copy_leader(&self) -> bool {
        let live_members = self.cluster.live_members();
        let state = self.control.state();
        let knows_live_members = live_members.len()
            == state
                .members
                .keys()
                .filter(|node| state.member(**node).is_some())
                .count()
            || time::millis(self.cluster.started_at.elapsed()) > TAKEOVER_DELAY_MS;
        knows_live_members && live_members.first() == Some(&self.cluster.identity.node)
    }

    /// Writes the next page of a bucket's values to the change log, addressed to one feed. Then
    /// commits the scan position.
    async fn copy_page(
        &self,
        view: &View,
        bucket: &str,
        feed: &Feed,
        includes_deleted: bool,
    ) -> Result<(), NodeError> {
        let (bucket_id, kind) = view
            .value_bucket(bucket)
            .map(|named_bucket| (named_bucket.id, named_bucket.definition.kind))?;
        let (log, _) = view.change_log_of(bucket_id).ok_or(NodeError::Busy)?;
        self.kv.check_log_not_full(log)?;

        // Do not copy a strongly consistent bucket while any disk is full. The scan below runs a
        // Paxos proposal on each key, and those writes could use up the disk's reserved space.
        if kind.is_strong()
            && self
                .members_up()
                .iter()
                .any(|node| self.cluster.has_alarm(*node, Code::DiskFull))
        {
            return Err(NodeError::NoSpace);
        }

        let after = feed
            .copy_cursor
            .as_ref()
            .map(|key| key.0.to_vec())
            .unwrap_or_default();

        let mut changes = Vec::new();
        let mut key_count = 0;
        let mut page_bytes = 0;
        let mut next_cursor = None;
        let logged_ms = WallTime::now().as_millis();
        let collect = |key: &[u8], object: &Object| {
            let key = Blob(key.to_vec().into());
            let key_changes = changes_for_key(&key, object, includes_deleted, logged_ms);
            page_bytes += key_changes
                .iter()
                .map(LoggedChange::payload_bytes)
                .sum::<usize>();
            changes.extend(key_changes);
            key_count += 1;
            next_cursor = (key_count >= PAGE_KEYS || page_bytes >= PAGE_BYTES).then_some(key);
            next_cursor.is_none()
        };

        // A Paxos write that began before the sink existed is never logged. If such a write took
        // effect after the copy had read its key, the sink would miss it. So
        // `visit_settled_objects` commits or aborts any pending write before it reads a key.
        self.kv
            .visit_settled_objects(bucket_id, forward_range("", after), PAGE_KEYS, collect)
            .await?;

        let log_change = |change| {
            self.kv
                .write_log_entry((log, Addressees::Only(feed.id)), bucket_id, change)
        };
        let write_result = stream::iter(changes)
            .map(log_change)
            .buffer_unordered(CONCURRENCY_MAX)
            .try_collect::<()>()
            .await;

        // Pause longer than usual after a failed write. Each retry logs the whole page again, which
        // creates duplicates.
        if write_result.is_err() {
            sleep(RETRY_DELAY * 10).await;
            return write_result;
        }

        let command = Command::Sink(SinkCommand::FullCopyProgress {
            feed: feed.id,
            copy_count: feed.full_copy_count,
            cursor: next_cursor,
        });

        while self.control.raft.propose(command.clone()).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }
}

fn changes_for_key(
    key: &Blob,
    object: &Object,
    includes_deleted: bool,
    logged_ms: u64,
) -> Vec<LoggedChange> {
    let mut versions = object
        .siblings
        .iter()
        .filter(|sibling| includes_deleted || sibling.live_value(logged_ms).is_some());
    if let Some(newest_write) = map::latest_write(object) {
        if versions.next().is_none() {
            return Vec::new();
        }

        return vec![LoggedChange::for_map_write(
            key.clone(),
            newest_write,
            Cause::FullCopy,
            logged_ms,
        )];
    }

    let to_change = |version: &Sibling| LoggedChange {
        key: key.clone(),
        version: version.clone(),
        replaced_versions: Vec::new(),
        cause: Cause::FullCopy,
        logged_ms,
    };
    versions.map(to_change).collect()
}
