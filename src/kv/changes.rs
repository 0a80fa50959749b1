//! Implements the long polls that report which keys of a bucket have changed. Client watches are
//! built on these polls. This file serves other nodes' polls, and sends this node's polls.

use std::time::Duration;

use tokio::time::timeout;

use super::Keys;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::strong::cell;
use ringfort_proto::message::{RefusalReason, Request, Response};
use ringfort_proto::watch::feed::{Cursor, FeedPage, POLL_WAIT_MS};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_store::partition::StoreError;
use ringfort_store::partition::feeds::PollResult;

const POLL_WAIT: Duration = Duration::from_millis(POLL_WAIT_MS);

impl Keys {
    /// Returns the keys whose changes became durable on this node after `cursor`. Waits up to
    /// [`POLL_WAIT`] if there are none. Returns `None` if this node cannot serve the poll.
    async fn poll_local_changes(
        &self,
        poller: NodeId,
        bucket: BucketId,
        cursor: Option<Cursor>,
    ) -> Option<FeedPage> {
        let poll = || {
            let poll_result = self.0.store.change_feeds().poll(bucket, poller, cursor)?;
            self.0.cluster.is_serving().then_some(poll_result)
        };

        let mut poll_result = poll()?;
        if poll_result.keys.is_empty() && !poll_result.has_gap {
            let _timeout_result = timeout(POLL_WAIT, poll_result.change_receiver.changed()).await;
            poll_result = poll()?;
        }
        let PollResult {
            keys,
            next_cursor,
            has_gap,
            ..
        } = poll_result;

        let is_strong = self.view().bucket_info(bucket)?.kind.is_strong();
        let mut page = FeedPage {
            changes: Vec::with_capacity(keys.len()),
            next_cursor,
            has_gap,
            layout_version: 0,
        };
        for key in keys {
            let Ok(user_key) = Key::new(key.0.to_vec()) else {
                continue;
            };
            match self.0.store.read(&IndexKey::new(bucket, &user_key)) {
                Ok(Some(object)) if is_strong => page
                    .changes
                    .extend(cell::watch_context(&object).map(|context| (key, context))),
                Ok(object) => page.add(key, object.map(|object| object.context.clone())),
                // A damaged key is skipped, because the key's other replicas report the same write.
                Err(StoreError::Corrupt { .. }) => {}
                // The key cannot be read, but `next_cursor` is already past its change. Report a
                // gap, so that the poller resynchronizes.
                Err(_) => page.has_gap = true,
            }
        }

        Some(FeedPage {
            layout_version: self.view().state.layout.version,
            ..page
        })
    }

    /// Handles another node's poll for the changes of a bucket.
    pub async fn handle_changes_request(
        &self,
        poller: NodeId,
        bucket: BucketId,
        cursor: Option<Cursor>,
    ) -> Response {
        match self.poll_local_changes(poller, bucket, cursor).await {
            Some(page) => Response::Changes(Box::new(page)),
            None => Response::Refused(RefusalReason::Unavailable),
        }
    }

    /// Polls `node`, which may be this node, for the changes of a bucket after the cursor. Returns
    /// `None` if the poll fails.
    pub async fn poll_changes(
        &self,
        node: NodeId,
        bucket: BucketId,
        cursor: Option<Cursor>,
    ) -> Option<FeedPage> {
        if node == self.local_node() {
            return self.poll_local_changes(node, bucket, cursor).await;
        }

        let request = Request::Changes { bucket, cursor };
        let body = self
            .0
            .cluster
            .request_frame(request, REPLICA_RESPONSE_TIMEOUT)
            .encode();
        let frame = self
            .0
            .cluster
            .send_request(
                node,
                Lane::Foreground,
                body,
                POLL_WAIT + REPLICA_RESPONSE_TIMEOUT,
            )
            .await
            .ok()?;

        if let Response::Changes(page) = frame.response {
            Some(*page)
        } else {
            None
        }
    }
}
