//! Extends backup chains, and ends those that can no longer be extended. A *chain* is a full backup
//! followed by incremental backups, its *increments*. Its *cursor* records how far each node's
//! changes have been saved.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::content::{Definitions, IncrementWriter, LineBuffer, SavedContent};
use crate::format::{INCREMENT_FORMAT, IncrementHeader, Record, Writer};
use crate::pace::Throttle;
use crate::progress::{JobStep, Jobs};
use crate::{BUFFERED_CHUNKS_MAX, Backups, BucketOutput, backup_io_error, encryption, plan};
use ringfort_base::backoff::doubled_ms;
use ringfort_base::{release, time};
use ringfort_config::age_key::AgeKey;
use ringfort_kv::snapshot::increment::Increment;
use ringfort_proto::control::chains::{Chain, ChainCommand, ChainStep, Destination, Tip};
use ringfort_proto::kv::backup::chain_files::Link;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker::{self, Stop, Wake, Worker};

/// How often a node checks whether it must extend or end a chain.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The retry delay after the first failure. It doubles with each further failure, up to the
/// interval between increments.
const RETRY_DELAY_MS: u64 = 2000;

/// The counters for the metrics about backup chains.
#[derive(Default)]
pub(crate) struct Counters {
    pub increments: AtomicU64,
    pub increment_bytes: AtomicU64,
    pub failures: AtomicU64,
    /// The bytes of backup files that were read to verify their checksums.
    pub checked_bytes: AtomicU64,
}

impl Counters {
    fn count_increment(&self, bytes: u64) {
        self.increments.fetch_add(1, Ordering::Relaxed);
        self.increment_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// What a worker carries from one increment to the next.
#[derive(Default)]
struct WorkerState {
    failure_count: u32,
    retry_at: Option<Instant>,
    /// A record of what this node's increments have saved, tagged with the chain's `(id, revision)`
    /// after the latest of them. The record is discarded if the tag no longer matches the chain.
    saved: Option<((u64, u64), SavedContent)>,
}

/// The state of the worker for the chain in a directory.
#[derive(Default)]
pub struct DirectoryIncrements(WorkerState);

/// The state of the worker for the chain in S3.
#[derive(Default)]
pub struct S3Increments(WorkerState);

/// Whether an error means that a chain's directory cannot take further increments.
fn is_fatal_for_chain(error: &NodeError) -> bool {
    let fatal_kinds = [io::ErrorKind::NotFound, io::ErrorKind::StorageFull];
    matches!(error, NodeError::Io { source, .. } if fatal_kinds.contains(&source.kind()))
}

impl Backups {
    async fn extend_or_end_chains(
        &self,
        destination: Destination,
        worker_state: &mut WorkerState,
    ) -> Wake {
        let state = self.control.state();
        let mut wake = Wake::ControlChange;

        for (id, chain) in state.sections.backup_chains.of(destination) {
            let conditions = self.chain_conditions(id, chain);
            wake = Wake::ControlChangeOrTick(CHECK_INTERVAL);

            match chain.next_step(&conditions) {
                ChainStep::ExtendAt(due_ms) if !state.is_full_restore_unfinished() => {
                    let retry_delay = worker_state
                        .retry_at
                        .map_or_default(|at| at.saturating_duration_since(time::mono()));
                    let delay = Duration::from_millis(due_ms.saturating_sub(conditions.now_ms))
                        .max(retry_delay);
                    if delay.is_zero() {
                        Box::pin(self.attempt_increment(
                            id,
                            chain,
                            conditions.interval,
                            worker_state,
                        ))
                        .await;
                        return Wake::Now;
                    }
                    if delay < CHECK_INTERVAL {
                        return Wake::After(delay);
                    }
                }
                ChainStep::End => self.end_chain(id, chain).await,
                ChainStep::ExtendAt(_) | ChainStep::Wait
                    if chain.tip.is_some()
                        && conditions.now_ms
                            < chain.current_at_ms + time::millis(conditions.interval) =>
                {
                    // Another node has extended the chain, so this node's failure is outdated.
                    self.clear_chain_failure(destination);
                }
                ChainStep::ExtendAt(_) | ChainStep::Wait => {}
            }
        }
        wake
    }

    async fn end_chain(&self, id: u64, chain: &Chain) {
        let revision = Some(chain.revision);
        match self
            .propose_chain_command(ChainCommand::End { id, revision })
            .await
        {
            Ok(()) => self.coverage.backup_needed.notify_one(),
            Err(error) => worker::record_error(&error),
        }
    }

    async fn attempt_increment(
        &self,
        id: u64,
        chain: &Chain,
        interval: Duration,
        worker_state: &mut WorkerState,
    ) {
        let mut saved = match worker_state.saved.take() {
            Some((tag, saved)) if tag == (id, chain.revision) => saved,
            Some(_) | None => SavedContent::default(),
        };

        match self.add_increment(id, chain, &mut saved).await {
            Ok(()) => {
                *worker_state = WorkerState {
                    saved: Some(((id, chain.revision + 1), saved)),
                    ..WorkerState::default()
                };
                self.clear_chain_failure(chain.destination);
            }
            // The chain was ended meanwhile, as for damage. That is no failure of this attempt.
            Err(_)
                if !self
                    .control
                    .state()
                    .sections
                    .backup_chains
                    .by_id
                    .contains_key(&id) => {}
            Err(error) => {
                let delay_ms = doubled_ms(
                    RETRY_DELAY_MS,
                    worker_state.failure_count,
                    time::millis(interval).max(RETRY_DELAY_MS),
                );
                worker_state.retry_at = Some(time::mono() + Duration::from_millis(delay_ms));
                worker_state.failure_count += 1;
                self.chains
                    .counters
                    .failures
                    .fetch_add(1, Ordering::Relaxed);
                self.record_chain_failure(chain.destination, &error);

                if is_fatal_for_chain(&error) {
                    self.end_chain(id, chain).await;
                }
            }
        }
    }

    /// Saves the changes since the chain's cursor, and advances the chain.
    async fn add_increment(
        &self,
        id: u64,
        chain: &Chain,
        saved: &mut SavedContent,
    ) -> Result<(), NodeError> {
        let tip = chain.tip.as_ref().ok_or(NodeError::Busy)?;
        let served_requests = self.control.state().sections.backup_chains.request_count;
        let snapshot = self.take_chain_snapshot().await?;
        let link = Link {
            at_ms: self.cluster.latest_time_ms(),
            previous_ms: tip.newest_ms,
        };

        let state = &snapshot.view.state;
        // The empty change recomputes the settings from the cluster's latest state.
        self.configuration.change_machine_config(|_| {});
        let encryption_keys = self.configuration.current().backup_keys.clone();
        // Give up if the chain has meanwhile advanced or ended, because nodes may then have purged
        // tombstones that this increment needs. `state` shows such a change if any node had seen it
        // when the snapshot was taken.
        if state.sections.backup_chains.by_id.get(&id) != Some(chain)
            || self.chain_settings_digest(chain.destination) != Some(tip.settings_digest)
            || link.at_ms <= chain.current_at_ms
        {
            return Err(NodeError::Busy);
        }

        let local_node = self.cluster.identity.node;
        let buckets = plan::select_buckets(
            &snapshot.view,
            &self.store,
            local_node,
            &self.excluded_buckets(),
        );
        let definitions = Definitions::of(state, &buckets)?;
        let mut next_tip = Tip {
            buckets: buckets.iter().map(|planned| planned.bucket.id).collect(),
            definitions_digest: definitions.digest,
            ..tip.clone()
        };
        let mut changes = Increment::new(&self.kv, &snapshot, chain.cursor.clone());

        let (chunk_tx, mut chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        let write = async {
            let chunk_tx = chunk_tx;
            let throttle = Throttle::new(Arc::clone(&self.permits), Arc::clone(&self.store));
            let job = Jobs::default().start(String::new(), JobStep::Saving, 0);
            let output = BucketOutput {
                chunk_tx: &chunk_tx,
                throttle: &throttle,
                job: &job,
                row_weight: 0,
                has_values: &OnceLock::new(),
            };
            let content = IncrementWriter {
                backups: self,
                snapshot: &snapshot,
                at_ms: link.at_ms,
                output,
                saved,
                writer: Some(self.increment_writer(link)?),
                lines: LineBuffer::default(),
            };

            let result = Box::pin(content.write(tip, &buckets, definitions, &mut changes)).await;
            // Abort the `store` future after an error. If the channel is already closed, `store`
            // has failed first. Return `Ok` in that case, so that the error from `store` is
            // reported.
            if result.is_err()
                && chunk_tx
                    .send(Err(io::ErrorKind::Interrupted.into()))
                    .await
                    .is_err()
            {
                return Ok(());
            }
            result
        };
        let store = async {
            // An empty first chunk marks the start. It is sent only if there is something to save.
            let Some(Ok(_start_marker)) = chunks.recv().await else {
                return Ok(None);
            };
            self.store_increment(
                chain.destination,
                &tip.base_name,
                link,
                &encryption_keys,
                chunks,
            )
            .await
            .map(Some)
        };
        let (write_result, store_result) = tokio::join!(write, Box::pin(store));
        write_result?;

        if let Some(bytes) = store_result? {
            next_tip.newest_ms = link.at_ms;
            next_tip.increment_bytes += bytes;
            next_tip.increment_count += 1;
            self.chains.counters.count_increment(bytes);
        }
        let chain = Box::new(Chain {
            destination: chain.destination,
            writer: local_node,
            revision: chain.revision + 1,
            cursor: changes.into_cursor(),
            current_at_ms: link.at_ms,
            served_requests,
            tip: Some(next_tip),
        });
        self.propose_chain_command(ChainCommand::Advance { id, chain })
            .await
    }

    /// Returns a writer that already holds the increment's header line.
    fn increment_writer(&self, link: Link) -> Result<Writer, NodeError> {
        let header = IncrementHeader {
            format: INCREMENT_FORMAT,
            release: release::own().to_owned(),
            cluster: self.cluster.identity.cluster.to_string(),
            at: time::rfc3339(link.at_ms),
            previous: time::rfc3339(link.previous_ms),
        };
        let mut writer = Writer::default();
        writer
            .write_record(&Record::Increment(header))
            .map_err(backup_io_error)?;
        Ok(writer)
    }

    /// Stores an increment durably, encrypted to `keys` if there are any, and returns its size.
    async fn store_increment(
        &self,
        destination: Destination,
        base_name: &str,
        link: Link,
        keys: &[AgeKey],
        chunks: BodyChunks,
    ) -> Result<u64, NodeError> {
        let is_encrypted = !keys.is_empty();
        let chunks = if is_encrypted {
            encryption::encrypt_stream(keys, chunks).map_err(backup_io_error)?
        } else {
            chunks
        };

        let settings = self.configuration.current();
        match destination {
            Destination::Directory => {
                let schedule = settings.local_backups.as_ref().ok_or(NodeError::Busy)?;
                self.write_increment_file(schedule, base_name, link, is_encrypted, chunks)
                    .await
            }
            Destination::S3 => {
                let schedule = settings.s3_backups.as_ref().ok_or(NodeError::Busy)?;
                let store = self.s3_store(schedule.dir.clone());
                store
                    .upload_increment(base_name, link, is_encrypted, chunks)
                    .await
            }
        }
    }
}

impl Worker<DirectoryIncrements> for Backups {
    const NAME: &str = "increments";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, state: &mut DirectoryIncrements) -> Wake {
        self.extend_or_end_chains(Destination::Directory, &mut state.0)
            .await
    }
}

impl Worker<S3Increments> for Backups {
    const NAME: &str = "increments to S3";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, state: &mut S3Increments) -> Wake {
        self.extend_or_end_chains(Destination::S3, &mut state.0)
            .await
    }
}
