//! Logs the values that a bucket holds, for a new sink or one that has lost them. The first live
//! member walks the bucket by quorum, and records each page in the control state so that another
//! member can continue.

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
use ringfort_proto::change_log::backlog::TAKEOVER_MS;
use ringfort_proto::change_log::change::{Cause, LoggedChange};
use ringfort_proto::change_log::entry::Addressees;
use ringfort_proto::change_log::sink::{Feed, SITE, SinkCommand};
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
        let mut stalled = BTreeSet::new();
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
            let copying: Vec<_> = feeds
                .filter(|(_, (_, feed))| feed.copied_to.is_some())
                .collect();
            if copying.is_empty() {
                let _never_closed = control_changes.changed().await;
                continue;
            }

            // Copy one page of each feed per round, so that a full log does not hold up the others.
            let assigned = if self.is_copy_leader() {
                copying
            } else {
                Vec::new()
            };

            let mut has_progressed = false;
            for (name, (bucket, feed)) in assigned {
                match self.copy_page(&view, bucket, feed, name == SITE).await {
                    Ok(()) => {
                        has_progressed = true;
                        if stalled.remove(&feed.id) {
                            self.errors.lock().remove(name);
                        }
                    }
                    Err(error @ NodeError::Corrupt { .. }) => {
                        stalled.insert(feed.id);
                        self.errors.lock().insert(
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

    /// Returns whether this node runs the copies, which the first live member does. A node that has
    /// just started waits until it has seen all members or the takeover time has passed.
    fn is_copy_leader(&self) -> bool {
        let up = self.cluster.live_members();
        let state = self.control.state();
        let knows_live_members = up.len()
            == state
                .members
                .keys()
                .filter(|node| state.member(**node).is_some())
                .count()
            || time::millis(self.cluster.started.elapsed()) > TAKEOVER_MS;
        knows_live_members && up.first() == Some(&self.cluster.who.node)
    }

    /// Logs the next page of a bucket for one feed, and records the position in the control state.
    async fn copy_page(
        &self,
        view: &View,
        bucket: &str,
        feed: &Feed,
        with_deleted: bool,
    ) -> Result<(), NodeError> {
        let (id, kind) = view
            .named(bucket)
            .map(|known| (known.id, known.definition.kind))?;
        let (log, _) = view.log_of(id).ok_or(NodeError::Busy)?;
        self.keys.check_log_room(log)?;

        // Settling a strong key stores it again on every owner, and votes may use the disk's
        // reserve.
        if kind.is_strong()
            && self
                .members_up()
                .iter()
                .any(|node| self.cluster.has_alarm(*node, Code::DiskFull))
        {
            return Err(NodeError::NoSpace);
        }

        let after = feed
            .copied_to
            .as_ref()
            .map(|key| key.0.to_vec())
            .unwrap_or_default();

        let mut changes = Vec::new();
        let mut keys = 0;
        let mut bytes = 0;
        let mut last_key = None;
        let logged_ms = WallTime::now().as_millis();
        let collect = |key: &[u8], object: &Object| {
            let key = Blob(key.to_vec().into());
            let new = changes_of(&key, object, with_deleted, logged_ms);
            bytes += new.iter().map(LoggedChange::bytes).sum::<usize>();
            changes.extend(new);
            keys += 1;
            last_key = (keys >= PAGE_KEYS || bytes >= PAGE_BYTES).then_some(key);
            last_key.is_none()
        };

        // A strong write from before the sink has no outbox entry, so it must not take effect after
        // the copy.
        self.keys
            .visit_settled_objects(id, forward_range("", after), PAGE_KEYS, collect)
            .await?;

        let write = |change| {
            self.keys
                .log_for((log, Addressees::Only(feed.id)), id, change)
        };
        let written = stream::iter(changes)
            .map(write)
            .buffer_unordered(CONCURRENCY_MAX)
            .try_collect::<()>()
            .await;

        // Pause longer, because each retry of this page logs its values again.
        if written.is_err() {
            sleep(RETRY_DELAY * 10).await;
            return written;
        }

        let command = Command::Sink(SinkCommand::Copied {
            feed: feed.id,
            copies: feed.copies,
            to: last_key,
        });

        while self.control.group.propose(command.clone()).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }
}

fn changes_of(
    key: &Blob,
    object: &Object,
    with_deleted: bool,
    logged_ms: u64,
) -> Vec<LoggedChange> {
    let mut versions = object
        .siblings
        .iter()
        .filter(|sibling| with_deleted || sibling.live(logged_ms).is_some());
    if let Some(top) = map::top(object) {
        if versions.next().is_none() {
            return Vec::new();
        }

        return vec![LoggedChange::of_record(
            key.clone(),
            top,
            Cause::Copy,
            logged_ms,
        )];
    }

    let change = |version: &Sibling| LoggedChange {
        key: key.clone(),
        version: version.clone(),
        replaces: Vec::new(),
        cause: Cause::Copy,
        logged_ms,
    };
    versions.map(change).collect()
}
