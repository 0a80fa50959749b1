//! Writes a bucket's current values to its change log, for a sink that is new or whose receiver has
//! lost its data. A copy is made per feed, which is one bucket of one sink. One node, the first in
//! the list of live members, scans the bucket with quorum reads. After each page it commits its
//! position through Raft, so that another node can continue the copy.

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
    pub(super) async fn keep_copying(&self) {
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
                .flat_map(|(name, sink)| sink.feeds.iter().map(move |it| (name, it)));
            let feeds_to_copy: Vec<_> = feeds
                .filter(|(_, (_, feed))| feed.copy_cursor.is_some())
                .collect();
            if feeds_to_copy.is_empty() {
                let _never_closed = control_changes.changed().await;
                continue;
            }

            // Copy one page of each feed per round, so that a full log does not hold up the others.
            let assigned_feeds = if self.is_copy_leader() {
                feeds_to_copy
            } else {
                Vec::new()
            };

            let mut has_progressed = false;
            for (name, (bucket, feed)) in assigned_feeds {
                match self
                    .copy_page(&view, bucket, feed, name == SITE_SINK_NAME)
                    .await
                {
                    Ok(()) => {
                        has_progressed = true;
                        if stalled_feeds.remove(&feed.id) {
                            self.last_errors.lock().remove(name);
                        }
                    }
                    Err(error @ NodeError::Corrupt { .. }) => {
                        stalled_feeds.insert(feed.id);
                        self.last_errors.lock().insert(
                            name.clone(),
                            format!("the copy of `{bucket}` waits: {error}"),
                        );
                    }
                    Err(error) => tracing::debug!(sink = name, %error, "the copy of a sink waits"),
                }
            }

            if !has_progressed {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Returns whether this node is the first live member, and so runs the copies. A node that has
    /// just started does not know yet which members are live. It returns false until it has seen
    /// all of them, or until [`TAKEOVER_DELAY_MS`] has passed.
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

    /// Logs the next page of a bucket for one feed, and commits the position reached.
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
        self.kv.check_log_room(log)?;

        // In a strongly consistent bucket, the scan below rewrites each key on every replica. Those
        // Paxos writes may use the disk's reserved space, so do not copy while a disk is full.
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
        let mut bytes = 0;
        let mut last_key = None;
        let logged_ms = WallTime::now().as_millis();
        let collect = |key: &[u8], object: &Object| {
            let key = Blob(key.to_vec().into());
            let key_changes = changes_of(&key, object, includes_deleted, logged_ms);
            bytes += key_changes
                .iter()
                .map(LoggedChange::payload_bytes)
                .sum::<usize>();
            changes.extend(key_changes);
            key_count += 1;
            last_key = (key_count >= PAGE_KEYS || bytes >= PAGE_BYTES).then_some(key);
            last_key.is_none()
        };

        // This scan first decides ("settles") any Paxos write that is still in progress. A write
        // that began before the sink existed is never logged, so it must not take effect after the
        // copy has read its key.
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

        // After a failed write, pause longer than usual, because each retry of this page logs its
        // values again.
        if write_result.is_err() {
            sleep(RETRY_DELAY * 10).await;
            return write_result;
        }

        let command = Command::Sink(SinkCommand::FullCopyProgress {
            feed: feed.id,
            copy_count: feed.copy_count,
            cursor: last_key,
        });

        while self.control.raft.propose(command.clone()).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }
}

fn changes_of(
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
