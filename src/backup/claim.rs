//! Locks the buckets that a restore fills. Each bucket is closed to clients at the start, and
//! reopened once it is complete. An interrupted restore can be resumed, so a restore may take
//! several attempts. Each unfinished restore is recorded in the control state (the cluster's
//! Raft-replicated configuration) as a hidden, empty marker bucket. The rules are in
//! `proto::control::restore`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringfort_proto::control::schemas::SchemaCommand;

use crate::format::BucketHeader;
use crate::{Backups, refusal_error};
use ringfort_base::time;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::applied::Applied;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::control::replace::staging_bucket_name;
use ringfort_proto::control::restore::{
    Attempt, RestoreCommand, RestoreRefusal, RestoreStart, UnfinishedRestore, quoted_list,
};
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::register;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::buckets::BucketOptions;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::random::random_u64;

/// How long a new attempt waits for the previous attempt to end. If the previous attempt was
/// interrupted or its node has died, gossip reports that within this time.
const TAKEOVER_WAIT: Duration = Duration::from_secs(10);
/// How long a restore waits for the other nodes to close the existing bucket that it will replace.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The random ids of the restore attempts that run in this process.
#[derive(Debug, Default)]
pub(super) struct RunningAttempts(Mutex<BTreeSet<u64>>);

impl Backups {
    /// Whether the restore is interrupted: as far as this node knows, no node is running it.
    pub(crate) fn is_interrupted(&self, restore: &UnfinishedRestore) -> bool {
        let Some(Attempt { node, number }) = restore.attempt else {
            return true;
        };
        if node == self.cluster.identity.node {
            return !self.restore_attempts.0.lock().contains(&number);
        }

        let peer_status = self.cluster.peer_status();
        let restoring_peer = peer_status
            .get(&node)
            .filter(|peer| matches!(peer.status, Status::Up | Status::Suspect));
        restoring_peer.is_none_or(|peer| {
            peer.report.as_ref().is_some_and(|report| {
                report
                    .alarms
                    .iter()
                    .any(|code| code == Code::RestoreUnfinished)
            })
        })
    }
}

/// The right to fill the target buckets of a restore. If the lock is dropped before
/// [`Self::finish`], the unfinished buckets stay closed and an alarm is raised.
pub(super) struct RestoreLock {
    backups: Arc<Backups>,
    caller: Caller,
    attempt: Attempt,
    /// The name of the marker bucket that records this restore in the control state. `None` if the
    /// cluster has reached its bucket limit, and so cannot create a marker
    /// ([`RestoreStart::WithoutMarker`]).
    marker: Option<String>,
    /// The buckets that an earlier attempt may have left partly filled.
    partial_buckets: BTreeSet<String>,
    /// The existing bucket that the restore replaces in its last step. Like the target buckets, it
    /// is closed during the restore. The restore never writes to it.
    pub(super) replaced_bucket: Option<String>,
    /// Whether this attempt continues a restore that has already opened some buckets. If so, an
    /// earlier attempt has restored the definitions (users, tasks and so on), and only
    /// `partial_buckets` remain to be filled.
    pub(super) is_resumed: bool,
}

impl Drop for RestoreLock {
    fn drop(&mut self) {
        self.backups
            .restore_attempts
            .0
            .lock()
            .remove(&self.attempt.number);
    }
}

impl RestoreLock {
    /// Closes the `targets` buckets to clients. `backup_time` identifies the backup that will fill
    /// them. `marker` is the name for the marker bucket.
    pub(super) async fn acquire(
        backups: &Arc<Backups>,
        caller: &Caller,
        backup_time: &str,
        marker: String,
        mut targets: BTreeSet<String>,
        replaced_bucket: Option<String>,
    ) -> Result<Self, NodeError> {
        let audit_text = format!("restores a backup of {backup_time}");
        let start_plan = plan_restore_start(backups, &marker, backup_time, &targets).await?;
        backups.control.recheck_access(caller)?;

        let attempt = Attempt {
            node: backups.cluster.identity.node,
            number: random_u64(),
        };
        backups.restore_attempts.0.lock().insert(attempt.number);
        let mut lock = Self {
            backups: Arc::clone(backups),
            caller: caller.clone(),
            attempt,
            marker: None,
            partial_buckets: BTreeSet::new(),
            replaced_bucket,
            is_resumed: false,
        };

        let earlier_record = match start_plan {
            RestoreStart::WithoutMarker if lock.replaced_bucket.is_some() => {
                return Err(refusal_error(RestoreRefusal::TooManyBuckets));
            }
            RestoreStart::WithoutMarker => {
                return backups
                    .control
                    .record_audit(caller, AuditAction::Restore, audit_text)
                    .await
                    .map(|_| lock);
            }
            RestoreStart::Resume(earlier_record) => earlier_record,
            RestoreStart::New => create_marker(backups, caller, &marker).await?,
        };
        lock.partial_buckets.extend(
            earlier_record
                .closed_buckets
                .iter()
                .filter(|name| Some(*name) != earlier_record.replaced_bucket())
                .cloned(),
        );
        lock.is_resumed = earlier_record.opened_backup_time.is_some();

        targets.retain(|name| lock.must_fill(name));
        targets.extend(
            lock.partial_buckets
                .iter()
                .chain(&lock.replaced_bucket)
                .cloned(),
        );
        let record = UnfinishedRestore {
            attempt: Some(attempt),
            closed_buckets: targets,
            ..earlier_record.clone()
        };
        backups
            .control
            .submit_with_record(
                caller,
                AuditAction::Restore,
                audit_text,
                record.clone().into_update_command(&earlier_record),
            )
            .await?;

        // Someone may have created a bucket with a target's name after the restore was planned. The
        // command above has closed that bucket, but clients may have written to it before. The
        // restore would destroy those writes, so reopen the bucket and abort the restore.
        backups.control.raft.catch_up().await?;
        let state = backups.control.state();
        let is_name_taken = |name: &&String| {
            state.buckets.contains_key(*name) && Some(*name) != record.replaced_bucket()
        };
        if let Some(name) = record
            .closed_buckets
            .difference(&lock.partial_buckets)
            .find(is_name_taken)
        {
            let undo_command =
                record.open_buckets_command(|name| lock.partial_buckets.contains(name));
            lock.submit_internal_step("gives up a restore".to_owned(), undo_command)
                .await?;
            return Err(refusal_error(RestoreRefusal::BucketExists(name.clone())));
        }
        lock.marker = Some(marker);
        Ok(lock)
    }

    /// Waits until no write to the replaced bucket can be acknowledged any more. A node accepts
    /// writes until it learns that the bucket is closed. If such unaware nodes formed a write
    /// quorum, they could acknowledge a write even after the restore, and that write would be lost.
    /// So this waits until they are too few for a quorum. Fails after [`CLOSE_TIMEOUT`].
    pub(super) async fn wait_until_replaced_bucket_closed(&self) -> Result<(), NodeError> {
        let view = self.backups.control.view();
        let Some(bucket_name) = &self.replaced_bucket else {
            return Ok(());
        };
        let replication = view
            .state
            .buckets
            .get(bucket_name)
            .ok_or_else(superseded_error)?
            .replication;

        let deadline = time::mono() + CLOSE_TIMEOUT;
        let mut unaware_nodes: Vec<_> = view.state.layout.candidates.keys().copied().collect();
        unaware_nodes.retain(|node| {
            *node != self.backups.cluster.identity.node && view.state.member(*node).is_some()
        });
        while view.has_any_write_quorum(replication, &unaware_nodes) {
            if time::mono() >= deadline {
                let node_names = unaware_nodes
                    .iter()
                    .filter_map(|node| Some(&view.state.member(*node)?.name));
                return Err(refusal_error(format!(
                    "{} cannot be reached, and could go on acknowledging writes to `{bucket_name}`, so start or remove each \
                     such machine, or restore under another name with `--as`",
                    quoted_list(node_names)
                )));
            }

            let applied_log_indexes = join_all(
                unaware_nodes
                    .iter()
                    .map(|node| self.backups.cluster.applied_index_of(*node)),
            )
            .await;
            let is_behind =
                |(_, index): &(_, Option<u64>)| index.is_none_or(|index| index < view.index);
            unaware_nodes = unaware_nodes
                .into_iter()
                .zip(applied_log_indexes)
                .filter(is_behind)
                .map(|(node, _)| node)
                .collect();
            if !unaware_nodes.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Whether this attempt must fill the bucket. False if an earlier attempt has finished the
    /// bucket, or if the bucket was removed after that attempt.
    pub(super) fn must_fill(&self, bucket: &str) -> bool {
        !self.is_resumed || self.partial_buckets.contains(bucket)
    }

    /// Whether the target buckets are closed to clients, which requires a marker bucket.
    pub(super) fn has_closed_buckets(&self) -> bool {
        self.marker.is_some()
    }

    /// Creates the empty target buckets. A bucket left by an earlier attempt is removed first. The
    /// new bucket gets a new id, so that delayed writes of that attempt cannot reach it.
    pub(super) async fn create_buckets(
        &self,
        headers: Vec<BucketHeader>,
    ) -> Result<Vec<Bucket>, NodeError> {
        let backups = &self.backups;
        for name in &self.partial_buckets {
            self.check_latest_attempt(Some(name)).await?;
            if backups.control.local_bucket(name).is_ok() {
                self.submit(Command::RemoveBucket { name: name.clone() })
                    .await?;
            }
        }

        let mut buckets = Vec::new();
        for BucketHeader {
            name,
            definition,
            columns,
            fencing_token_floor,
            strong_fields,
            partition_by,
            indexes,
            ..
        } in headers
        {
            self.check_latest_attempt(Some(&name)).await?;
            let options = BucketOptions {
                strong_fields: Some(strong_fields),
                partition_by: Some(partition_by),
                ..BucketOptions::default()
            };
            self.submit(options.into_command(&name, definition)).await?;

            for (index_name, index) in indexes {
                let create_index = SchemaCommand::PutIndex {
                    bucket: name.clone(),
                    name: index_name,
                    index,
                };
                self.submit(Command::Schema(create_index)).await?;
            }
            if let Some(saved_floor) = fencing_token_floor {
                let floor =
                    register::floor_after_restore(saved_floor, backups.cluster.earliest_time_ms());
                let register = name.clone();
                self.submit(Command::RaiseFencingTokens { register, floor })
                    .await?;
            }
            if !columns.is_empty() {
                let bucket = name.clone();
                self.submit(Command::SetColumns { bucket, columns }).await?;
            }
            buckets.push(backups.control.find_bucket(&name).await?);
        }
        Ok(buckets)
    }

    /// Opens `filled_buckets` to clients, and records `backup_time` to identify their backup.
    pub(super) async fn open_buckets(
        &self,
        backup_time: &str,
        filled_buckets: &BTreeMap<String, Bucket>,
    ) -> Result<(), NodeError> {
        self.check_may_open(filled_buckets).await?;

        let old_record = self.current_record()?;
        let mut new_record = UnfinishedRestore {
            opened_backup_time: Some(backup_time.to_owned()),
            ..old_record.clone()
        };
        new_record
            .closed_buckets
            .retain(|name| !filled_buckets.contains_key(name));
        // If an admin has removed all the buckets that were still to be filled, no closed bucket
        // remains, and the restore is complete.
        if new_record.closed_buckets.is_empty() {
            return self.finish(filled_buckets).await;
        }

        let audit_text = format!(
            "opens {} of {} buckets of the restore",
            filled_buckets.len(),
            old_record.closed_buckets.len()
        );
        self.submit_internal_step(audit_text, new_record.into_update_command(&old_record))
            .await
    }

    /// Opens the last buckets, and ends the restore.
    pub(super) async fn finish(
        &self,
        filled_buckets: &BTreeMap<String, Bucket>,
    ) -> Result<(), NodeError> {
        self.check_may_open(filled_buckets).await?;
        let Some(name) = self.marker.clone() else {
            return Ok(());
        };

        if self.replaced_bucket.is_some() {
            let replace_command = RestoreCommand::ReplaceBucket(Box::new(self.current_record()?));
            return self.submit(Command::Restore(replace_command)).await;
        }

        let audit_text = "finishes the restore".to_owned();
        self.submit_internal_step(audit_text, Command::RemoveBucket { name })
            .await
    }

    /// If this restore replaces an existing bucket, aborts the restore. The existing bucket then
    /// reopens with its old content. Returns whether a bucket was reopened.
    pub(super) async fn abort_replacement(&self) -> bool {
        let Some(replaced_bucket) = &self.replaced_bucket else {
            return false;
        };
        let abort_restore = async {
            self.backups.control.raft.catch_up().await?;
            self.current_record()?;
            self.backups
                .kv
                .remove_bucket(
                    &self.caller,
                    &staging_bucket_name(replaced_bucket),
                    &Default::default(),
                )
                .await
        };
        abort_restore.await.is_ok()
    }

    async fn submit(&self, command: Command) -> Result<(), NodeError> {
        let control = &self.backups.control;
        control.submit(&self.caller, command).await.map(drop)
    }

    /// Commits a command that the audit log lists as an internal step of the restore.
    async fn submit_internal_step(
        &self,
        audit_text: String,
        command: Command,
    ) -> Result<(), NodeError> {
        let control = &self.backups.control;
        control
            .submit_with_record(&self.caller, AuditAction::Internal, audit_text, command)
            .await
            .map(drop)
    }

    async fn check_may_open(
        &self,
        filled_buckets: &BTreeMap<String, Bucket>,
    ) -> Result<(), NodeError> {
        self.check_latest_attempt(None).await?;
        filled_buckets
            .values()
            .try_for_each(|bucket| self.check_writable(bucket))
    }

    /// The record of this restore in the control state. Fails unless this is still the latest
    /// attempt.
    fn current_record(&self) -> Result<UnfinishedRestore, NodeError> {
        let record = self
            .marker
            .as_ref()
            .and_then(|marker| self.backups.control.state().unfinished_restore(marker));
        record
            .filter(|record| record.attempt == Some(self.attempt))
            .ok_or_else(superseded_error)
    }

    /// Fails if the bucket was removed, or if the caller is no longer authorized.
    pub(super) fn check_writable(&self, bucket: &Bucket) -> Result<(), NodeError> {
        self.backups.control.recheck_access(&self.caller)?;
        self.backups
            .control
            .view()
            .bucket_info(bucket.id)
            .map(drop)
            .ok_or_else(superseded_error)
    }

    /// Fails unless this is still the latest attempt, and `bucket` is still closed.
    async fn check_latest_attempt(&self, bucket: Option<&String>) -> Result<(), NodeError> {
        self.backups.control.recheck_access(&self.caller)?;
        if !self.has_closed_buckets() {
            return Ok(());
        }

        self.backups.control.raft.catch_up().await?;
        let record = self.current_record()?;
        if bucket.is_some_and(|name| !record.closed_buckets.contains(name)) {
            return Err(superseded_error());
        }
        Ok(())
    }
}

fn superseded_error() -> NodeError {
    NodeError::Unprocessable(
        "one of its buckets was removed, or another restore took over".to_owned(),
    )
}

/// Plans the restore on up-to-date control state. Waits up to [`TAKEOVER_WAIT`] for an earlier
/// attempt to end.
async fn plan_restore_start(
    backups: &Backups,
    marker: &str,
    backup_time: &str,
    targets: &BTreeSet<String>,
) -> Result<RestoreStart, NodeError> {
    let deadline = time::mono() + TAKEOVER_WAIT;
    loop {
        backups.control.raft.catch_up().await?;
        let start_plan = backups
            .control
            .state()
            .plan_restore(marker, backup_time, targets)
            .map_err(refusal_error)?;
        let RestoreStart::Resume(earlier_record) = &start_plan else {
            return Ok(start_plan);
        };
        if backups.is_interrupted(earlier_record) {
            return Ok(start_plan);
        }
        if time::mono() >= deadline {
            return Err(refusal_error(
                "the same restore is still running; wait for it to finish",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Creates the marker bucket of a new restore, and returns the restore's record, which lists no
/// closed buckets yet.
async fn create_marker(
    backups: &Backups,
    caller: &Caller,
    marker: &str,
) -> Result<UnfinishedRestore, NodeError> {
    let create_command = Command::PutBucket {
        name: marker.to_owned(),
        definition: Definition::default(),
    };
    if backups
        .control
        .submit_with_record(
            caller,
            AuditAction::Internal,
            "prepares a restore".to_owned(),
            create_command,
        )
        .await?
        != Applied::Created
    {
        return Err(refusal_error(
            "the same restore has just been started elsewhere",
        ));
    }

    Ok(UnfinishedRestore {
        marker: marker.to_owned(),
        attempt: None,
        closed_buckets: BTreeSet::new(),
        opened_backup_time: None,
    })
}
