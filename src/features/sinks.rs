//! Sinks deliver every change of their buckets to external systems. Each change is first written as
//! an entry to the bucket's change log (see `kv/entries.rs`). Each partition of a log is delivered
//! by one of its replicas. [`ringfort_proto::change_log`] explains the protocol.
//!
//! - `push` and `pull` deliver entries.
//! - `tracker` saves the delivery progress and frees log space.
//! - `copy` backfills the change log with the values that a bucket held before the sink existed.
//! - `balance` counts each hour's changes by delivery outcome.
//! - `orders` applies operator commands, such as resend.
//! - `replaced` logs a delete for each key that disappears when a bucket is restored in place.
//! - `saved` saves sinks and their undelivered changes in a backup, and restores them.
//! - `verdict` parses a receiver's response, which may refuse individual events.

mod balance;
mod copy;
mod event;
mod health;
mod orders;
mod outboxes;
mod pull;
mod push;
mod records;
mod replaced;
pub mod saved;
mod tracker;
pub mod verdict;
pub mod view;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use ringfort_runtime::join::join_all;
use tokio::sync::watch;

pub use self::orders::{EventCommand, EventListKind, EventSelection};
pub use self::pull::PullOptions;
use self::view::PutSinkOutcome;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::rng;
use ringfort_base::time::MonotonicTime;
use ringfort_kv::Keys;
use ringfort_net::call::Endpoint;
use ringfort_proto::access::scope::Need;
use ringfort_proto::applied::Applied;
use ringfort_proto::change_log::backlog::Backlog;
use ringfort_proto::change_log::entry::LogKey;
use ringfort_proto::change_log::pace;
use ringfort_proto::change_log::request::{NodeSinkStatus, SinkRequest, SinkResponse};
use ringfort_proto::change_log::sink::{self, Document, Sink, SinkCommand};
use ringfort_proto::control::{Command, State};
use ringfort_proto::message::{Request, Response};
use ringfort_proto::refusal::Reason;
use ringfort_proto::secret::Secret;
use ringfort_proto::sink_id::SinkId;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_store::partition::open::DiskStore;

use crate::app_jobs::AppJobRunner;
use crate::errors::invalid_field_error;
use ringfort_runtime::outcomes::OutcomeCounters;

pub const BATCH_EVENTS_MAX: usize = pace::ENTRIES_MAX;
/// The timeout for a response from another node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of quorum reads or writes that one operation runs concurrently.
const CONCURRENCY_MAX: usize = 256;

pub struct SinkService {
    control: Arc<Control>,
    outcome_metrics: Arc<OutcomeCounters>,
    cluster: Arc<Cluster>,
    kv: Keys,
    app_job_runner: Arc<dyn AppJobRunner>,
    store: Arc<DiskStore>,
    disk: Arc<DataDisk>,
    settings: watch::Receiver<Arc<Settings>>,
    stopping: ShutdownSignal,
    outboxes: Arc<outboxes::OutboxScanner>,
    /// An in-memory index of this node's log entries and their delivery progress.
    backlog: Mutex<Backlog>,
    /// The cluster members that were up when this node last computed which partitions it delivers.
    last_seen_members_up: Mutex<Vec<NodeId>>,
    /// Whether the backlog has been loaded from the disk.
    is_backlog_loaded: AtomicBool,
    /// Serializes the saves of the delivery progress, because concurrent saves would store
    /// conflicting versions. The value is the time at which the last save began.
    save_lock: tokio::sync::Mutex<MonotonicTime>,
    /// Held while entries are leased to a pull consumer, so that two consumers get different
    /// entries.
    lease_lock: tokio::sync::Mutex<()>,
    /// The last error of each failing sink, by sink name.
    last_errors: Mutex<BTreeMap<String, String>>,
    /// The most recent backlog counts, cached for alarms and metrics.
    cached_status: Mutex<NodeSinkStatus>,
    delivered_change_count: AtomicU64,
    failed_request_count: AtomicU64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SinkAction {
    Pause,
    Resume,
    /// Sends all current values of the sink's buckets again.
    StartFullCopy,
    Remove {
        accept_loss: bool,
    },
}

/// A *feed*: the stream of one bucket's changes to one sink. Although `id` has the type `SinkId`,
/// it identifies the feed. `log_id` is the internal bucket that stores the change log.
#[derive(Debug, Clone)]
struct BucketFeed {
    bucket: String,
    id: SinkId,
    log_id: BucketId,
}

fn feeds_of(state: &State, sink: &Sink) -> Vec<BucketFeed> {
    let bucket_feed = |(bucket, feed): (&String, &sink::Feed)| {
        Some(BucketFeed {
            bucket: bucket.clone(),
            id: feed.id,
            log_id: state.change_log_id(bucket)?,
        })
    };
    sink.feeds.iter().filter_map(bucket_feed).collect()
}

/// The feeds of the sink with this name, or none if there is no such sink.
fn feeds_by_sink_name(state: &State, name: &str) -> Vec<BucketFeed> {
    state
        .sink(name)
        .map(|sink| feeds_of(state, sink))
        .unwrap_or_default()
}

/// The user-defined sinks, sorted by name. This excludes the internal sink that replicates to the
/// second site (a linked cluster).
fn user_sinks(state: &State) -> impl Iterator<Item = (&String, &Sink)> {
    let sinks = &state.sections.sinks.by_name;
    sinks
        .iter()
        .filter(|(name, _)| *name != sink::SITE_SINK_NAME)
}

/// Whether a caller may create or edit sinks. A sink sends stored values out of the cluster, so the
/// caller needs both the `operate` and the `data` scope.
pub fn may_define_sinks(caller: &Caller) -> bool {
    caller.may(Need::Operate) && caller.may(Need::Data)
}

/// Fails with "not found" for an internal sink, so that users cannot see it. The names of internal
/// sinks start with `~`.
pub fn check_not_internal(name: &str) -> Result<(), NodeError> {
    if name.starts_with('~') {
        Err(Reason::NotFound
            .because(format!("there is no sink `{name}`"))
            .into())
    } else {
        Ok(())
    }
}

impl SinkService {
    pub fn new(runtime: &Runtime, kv: Keys, job_runner: Arc<dyn AppJobRunner>) -> Self {
        Self {
            control: runtime.control.clone(),
            outcome_metrics: runtime.request_outcomes.clone(),
            cluster: runtime.cluster.clone(),
            outboxes: Arc::new(outboxes::OutboxScanner::new(runtime, kv.clone())),
            kv,
            app_job_runner: job_runner,
            store: runtime.store.clone(),
            disk: runtime.disk.clone(),
            settings: runtime.configuration.watch(),
            stopping: runtime.stopping.clone(),
            backlog: Default::default(),
            last_seen_members_up: Default::default(),
            is_backlog_loaded: Default::default(),
            save_lock: Default::default(),
            lease_lock: Default::default(),
            last_errors: Default::default(),
            cached_status: Default::default(),
            delivered_change_count: Default::default(),
            failed_request_count: Default::default(),
        }
    }

    /// The cluster that events name as their source. It stays the same when a standby takes over.
    fn event_source(&self) -> ringfort_base::id::ClusterId {
        let origin_cluster = self.control.state().sections.standby.origin_cluster;
        origin_cluster.unwrap_or(self.cluster.identity.cluster)
    }

    /// Creates or changes a sink.
    pub async fn put(
        &self,
        caller: &Caller,
        name: &str,
        document: Document,
    ) -> Result<PutSinkOutcome, NodeError> {
        caller.check(Need::Data)?;
        let definition = document.parse()?;
        let authorization = document.authorization_header(&definition)?;

        self.control.raft.catch_up().await?;
        let view = self.control.view();
        let mut new_secret = None;
        for bucket in &document.buckets {
            view.value_bucket(bucket)?;
        }

        let existing_sink = view.state.sink(name).ok();
        if let Some(url) = definition.http_url() {
            Endpoint::new(url, &self.settings.borrow().outbound_allowlist)
                .map_err(|reason| invalid_field_error("to", reason))?;
            if document.secret.is_none()
                && existing_sink.is_none_or(|existing_sink| existing_sink.secret.is_none())
            {
                let signing_key = rng::array::<32>().map_err(NodeError::io("making a secret"))?;
                new_secret = Some(sink::encode_secret(&signing_key));
            }
        }

        if let Some(existing_sink) = existing_sink {
            let removed_feeds = feeds_of(&view.state, existing_sink)
                .into_iter()
                .filter(|bucket_feed| !document.buckets.contains(&bucket_feed.bucket));

            for bucket_feed in removed_feeds {
                self.check_delivered(name, &bucket_feed).await?;
            }
        }

        let name = name.to_owned();
        let buckets = document.buckets;
        let secret = document.secret.or(new_secret.clone().map(Secret::new));
        let command = match document.authorization {
            Some(_) => SinkCommand::PutWithAuthorization {
                name,
                buckets,
                definition,
                secret,
                authorization,
            },
            None => SinkCommand::Put {
                name,
                buckets,
                definition,
                secret,
                paused: false,
            },
        };

        let is_new = self.control.submit(caller, Command::Sink(command)).await? == Applied::Created;
        Ok(PutSinkOutcome {
            is_new,
            secret: new_secret,
        })
    }

    /// Pauses, resumes or removes a sink, or resends all current values of its buckets. Removing a
    /// sink with undelivered changes fails with HTTP 409, unless `accept_loss` is set.
    pub async fn apply_action(
        &self,
        caller: &Caller,
        name: &str,
        action: SinkAction,
    ) -> Result<(), NodeError> {
        let (_, feeds) = self.find_sink(name).await?;
        if action == (SinkAction::Remove { accept_loss: false }) {
            for bucket_feed in &feeds {
                self.check_delivered(name, bucket_feed).await?;
            }
        }

        let name = name.to_owned();
        let command = match action {
            SinkAction::Pause | SinkAction::Resume => SinkCommand::Pause {
                name,
                paused: action == SinkAction::Pause,
            },
            SinkAction::StartFullCopy => SinkCommand::StartFullCopy { name },
            SinkAction::Remove { .. } => SinkCommand::Remove { name },
        };
        self.control
            .submit(caller, Command::Sink(command))
            .await
            .map(drop)
    }

    /// Checks that no change of this bucket is still waiting to be written to its change log. The
    /// bucket's data can then be removed without any sink missing a change.
    pub async fn check_outboxes_empty(&self, bucket: &str) -> Result<(), NodeError> {
        if self.control.state().change_log_id(bucket).is_none()
            || self.count_undrained_outboxes(bucket).await? == 0
        {
            return Ok(());
        }
        Err(Reason::Conflict
            .because(format!(
                "changes of bucket `{bucket}` wait for room in its sink's log"
            ))
            .into())
    }

    /// Counts the keys with a non-empty outbox. In a strongly consistent bucket, each key has an
    /// outbox, which holds its new versions until they are in the change log. An outbox is normally
    /// emptied within a moment, so this function waits and recounts if the count is not zero.
    async fn count_undrained_outboxes(&self, bucket: &str) -> Result<u64, NodeError> {
        let mut count = 0;
        for pause_ms in [0, 100, 1000] {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            count = self.keys_with_outboxes(bucket).await?.len() as u64;
            if count == 0 {
                break;
            }
        }
        Ok(count)
    }

    /// Checks that the sink has delivered every change of this feed. Also fails if the nodes
    /// disagree on which members are up, because they may then disagree on which node delivers a
    /// partition, and leave its changes uncounted.
    async fn check_delivered(
        &self,
        sink_name: &str,
        bucket_feed: &BucketFeed,
    ) -> Result<(), NodeError> {
        // Count the outboxes before the logs. In the opposite order, both counts could miss a
        // version that moves from an outbox to a log.
        let mut undelivered_count = self.count_undrained_outboxes(&bucket_feed.bucket).await?;
        for (node, response) in self
            .request_all(SinkRequest::CountOutstanding {
                feed: bucket_feed.id,
                log: bucket_feed.log_id,
            })
            .await
        {
            let SinkResponse::OutstandingCount(outstanding_count, peer_members_up) = response
            else {
                return Err(self.unavailable_error(node));
            };

            if peer_members_up != self.members_up() {
                return Err(self.unavailable_error(node));
            }

            undelivered_count += outstanding_count;
        }

        let reason = format!(
            "sink `{sink_name}` has not delivered {undelivered_count} changes of bucket `{}`; wait for them, or give them up with `ringfort sink rm \
             {sink_name} --accept-loss`",
            bucket_feed.bucket
        );
        if undelivered_count == 0 {
            Ok(())
        } else {
            Err(Reason::Conflict.because(reason).into())
        }
    }

    /// Returns a sink and its feeds. If this node does not know the sink, it first catches up with
    /// the Raft leader, because another node may just have created the sink.
    async fn find_sink(&self, name: &str) -> Result<(Sink, Vec<BucketFeed>), NodeError> {
        if self.control.state().sink(name).is_err() {
            self.control.catch_up_if_possible().await;
        }
        let state = self.control.state();
        let sink = state.sink(name)?;
        Ok((sink.clone(), feeds_of(&state, sink)))
    }

    /// Locks the backlog and brings it up to date, by applying the log writes that have become
    /// durable since the last call.
    fn lock_backlog(&self) -> MutexGuard<'_, Backlog> {
        let mut backlog = self.backlog.lock();
        for event in self.store.change_log_events().take() {
            match event {
                (log_key, Some(size_bytes)) => backlog.on_stored(log_key, size_bytes),
                (LogKey::Entry(id), None) => backlog.on_removed(id),
                (LogKey::Progress(_), None) => {}
            }
        }
        backlog
    }

    fn members_up(&self) -> Vec<NodeId> {
        let state = self.control.state();
        state
            .members
            .keys()
            .copied()
            .filter(|node| state.member(*node).is_some() && self.cluster.is_up(*node))
            .collect()
    }

    /// Sends a request to a node, which may be this one. A failure or timeout yields `Unavailable`.
    async fn request_node(&self, node: NodeId, request: SinkRequest) -> SinkResponse {
        if node == self.cluster.identity.node {
            return self.handle_request(request).await;
        }

        match self
            .cluster
            .request(node, Request::Sink(Box::new(request)), REQUEST_TIMEOUT)
            .await
        {
            Some(Response::Sink(response)) => *response,
            _ => SinkResponse::Unavailable,
        }
    }

    fn unavailable_error(&self, node: NodeId) -> NodeError {
        let machine = self.control.state().machine_label(node);
        NodeError::PeerUnavailable {
            machine,
            why: "it cannot read or save its part of the change log now",
        }
    }

    /// Sends a request to all members that are up.
    async fn request_all(&self, request: SinkRequest) -> Vec<(NodeId, SinkResponse)> {
        let nodes = self.members_up();
        let responses = join_all(
            nodes
                .iter()
                .map(|node| self.request_node(*node, request.clone())),
        )
        .await;
        nodes.into_iter().zip(responses).collect()
    }

    /// Handles a request from another node or this one.
    pub async fn handle_request(&self, request: SinkRequest) -> SinkResponse {
        if !self.is_ready().await {
            return SinkResponse::Unavailable;
        }

        match request {
            SinkRequest::Status => {
                self.read_changed_progress();
                SinkResponse::Status(self.count_backlog())
            }
            SinkRequest::SaveProgress if self.save_progress().await => SinkResponse::Done,
            SinkRequest::SaveProgress => SinkResponse::Unavailable,
            SinkRequest::CountOutstanding { feed, log } => {
                self.read_changed_progress();
                let feed_counts = self.lock_backlog().feed_counts(feed, log);
                SinkResponse::OutstandingCount(
                    feed_counts.waiting_count + feed_counts.parked_count,
                    self.last_seen_members_up.lock().clone(),
                )
            }
            SinkRequest::ListStored {
                log,
                first_hour,
                last_hour,
            } => {
                let backlog = self.lock_backlog();
                let stored_entries = backlog
                    .held_entries(log)
                    .filter(|(segment, _)| (first_hour..=last_hour).contains(&segment.hour));
                SinkResponse::StoredEntries(
                    stored_entries
                        .map(|(segment, stored_entries)| (segment, stored_entries.clone()))
                        .collect(),
                )
            }
            SinkRequest::ListParked { sink, after, limit } => {
                self.handle_list_parked(&sink, after, limit)
            }
            SinkRequest::ListWaiting { sink, after, limit } => {
                self.handle_list_waiting(&sink, after, limit)
            }
            SinkRequest::ListLeased { sink, lease } => self.handle_list_leased(&sink, lease),
            SinkRequest::WithholdKeys { sink, lease, keys } => {
                self.handle_withhold(&sink, lease, &keys)
            }
            SinkRequest::LeaseEntries {
                sink,
                limit,
                bytes_max,
                lease_ms,
            } => {
                self.handle_lease_entries(&sink, limit, bytes_max, lease_ms)
                    .await
            }
            SinkRequest::ConfirmLease {
                sink,
                lease,
                refused,
            } => self.handle_confirm(&sink, lease, &refused).await,
            SinkRequest::ListOutboxKeys { bucket, after } => self
                .outboxes
                .list_outbox_keys(bucket, after)
                .await
                .map_or(SinkResponse::Unavailable, SinkResponse::OutboxKeys),
            SinkRequest::MergeProgress { segment, progress } => {
                self.lock_backlog().merge_local_progress(segment, &progress);
                SinkResponse::Done
            }
            SinkRequest::ReleaseLease { sink, lease } => {
                self.lock_backlog()
                    .end_lease(&sink, lease, MonotonicTime::now().as_millis());
                SinkResponse::Done
            }
        }
    }

    /// Returns whether this node is serving and has loaded its backlog. Waits briefly if the
    /// backlog is not loaded yet. Loading starts only when the cluster's first sink is created, so
    /// a request about that sink may arrive while the backlog is still loading.
    async fn is_ready(&self) -> bool {
        for _ in 0..50 {
            if self.is_backlog_loaded.load(Ordering::Acquire) {
                return self.cluster.is_serving();
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        false
    }
}
