//! Locks the buckets that a restore attempt fills. Each bucket is closed to clients at the start,
//! and reopened once it is complete. The restore is recorded in the control state (the cluster's
//! Raft-replicated configuration) as a hidden, empty bucket, called the marker. The rules are in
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
use ringfort_proto::control::replace::staging_bucket;
use ringfort_proto::control::restore::{
    Attempt, RestoreCommand, RestoreRefusal, Start, UnfinishedRestore, quoted_list,
};
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::register;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::buckets::BucketOptions;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::random::random_u64;

/// How long a new attempt waits for the previous attempt to end. Gossip reports an interruption or
/// a dead node within this time.
const TAKEOVER_WAIT: Duration = Duration::from_secs(10);
/// How long a restore that replaces an existing bucket waits for the other nodes to close that
/// bucket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The random ids of the restore attempts that run in this process.
#[derive(Debug, Default)]
pub(super) struct RunningAttempts(Mutex<BTreeSet<u64>>);

impl Backups {
    /// Whether no node is working on a restore any more, as far as this node knows.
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
            peer.report.as_ref().is_some_and(|news| {
                news.alarms
                    .iter()
                    .any(|code| code == Code::RestoreUnfinished)
            })
        })
    }
}

/// The right to fill the target buckets of a restore. If this is dropped before [`Self::finish`],
/// the unfinished buckets stay closed and an alarm is raised.
pub(super) struct RestoreLock {
    backups: Arc<Backups>,
    caller: Caller,
    attempt: Attempt,
    /// The name of the marker bucket that records this restore in the control state. `None` if the
    /// limit on the number of buckets leaves no room for a marker ([`Start::WithoutMarker`]).
    marker: Option<String>,
    /// Buckets that an earlier attempt may have filled in part.
    partial_buckets: BTreeSet<String>,
    /// The existing bucket that the restored one replaces at the end. It is closed during the
    /// restore too, but never written to.
    pub(super) replaced_bucket: Option<String>,
    /// Whether an earlier attempt has restored the definitions, and all buckets except
    /// `partial_buckets`.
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
    /// Closes the buckets `targets` to clients. `backup_time` identifies the backup that will fill
    /// them.
    pub(super) async fn acquire(
        backups: &Arc<Backups>,
        caller: &Caller,
        backup_time: &str,
        marker: String,
        mut targets: BTreeSet<String>,
        replaced_bucket: Option<String>,
    ) -> Result<Self, NodeError> {
        let audit_text = format!("restores a backup of {backup_time}");
        let start = plan_restore_start(backups, &marker, backup_time, &targets).await?;
        backups.control.recheck_access(caller)?;

        let attempt = Attempt {
            node: backups.cluster.identity.node,
            number: random_u64(),
        };
        backups.restore_attempts.0.lock().insert(attempt.number);
        let mut claim = Self {
            backups: Arc::clone(backups),
            caller: caller.clone(),
            attempt,
            marker: None,
            partial_buckets: BTreeSet::new(),
            replaced_bucket,
            is_resumed: false,
        };

        let earlier_record = match start {
            Start::WithoutMarker if claim.replaced_bucket.is_some() => {
                return Err(refusal_error(RestoreRefusal::TooManyBuckets));
            }
            Start::WithoutMarker => {
                return backups
                    .control
                    .record_audit(caller, AuditAction::Restore, audit_text)
                    .await
                    .map(|_| claim);
            }
            Start::Resume(earlier_record) => earlier_record,
            Start::New => create_marker(backups, caller, &marker).await?,
        };
        claim.partial_buckets.extend(
            earlier_record
                .closed_buckets
                .iter()
                .filter(|name| Some(*name) != earlier_record.replaced_bucket())
                .cloned(),
        );
        claim.is_resumed = earlier_record.opened_backup_time.is_some();

        targets.retain(|name| claim.must_fill(name));
        targets.extend(
            claim
                .partial_buckets
                .iter()
                .chain(&claim.replaced_bucket)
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

        // Someone may have created a bucket with a target's name since the restore was planned.
        // That bucket may hold acknowledged writes, so reopen it and give up.
        backups.control.raft.catch_up().await?;
        let state = backups.control.state();
        let is_taken = |name: &&String| {
            state.buckets.contains_key(*name) && Some(*name) != record.replaced_bucket()
        };
        if let Some(name) = record
            .closed_buckets
            .difference(&claim.partial_buckets)
            .find(is_taken)
        {
            let undo_command =
                record.open_buckets_command(|name| claim.partial_buckets.contains(name));
            claim
                .submit_step("gives up a restore".to_owned(), undo_command)
                .await?;
            return Err(refusal_error(RestoreRefusal::Taken(name.clone())));
        }
        claim.marker = Some(marker);
        Ok(claim)
    }

    /// Waits until so many nodes know that the replaced bucket is closed that the remaining nodes
    /// cannot form a write quorum. Otherwise those nodes could acknowledge a write to the old
    /// bucket, even after the restore, and that write would be lost. Fails after [`CLOSE_TIMEOUT`].
    pub(super) async fn wait_until_replaced_bucket_closed(&self) -> Result<(), NodeError> {
        let view = self.backups.control.view();
        let Some(name) = &self.replaced_bucket else {
            return Ok(());
        };
        let replication = view
            .state
            .buckets
            .get(name)
            .ok_or_else(superseded_error)?
            .replication;

        let deadline = time::mono() + CLOSE_TIMEOUT;
        let mut unaware_nodes: Vec<_> = view.state.layout.candidates.keys().copied().collect();
        unaware_nodes.retain(|node| {
            *node != self.backups.cluster.identity.node && view.state.member(*node).is_some()
        });
        while view.can_write_alone(replication, &unaware_nodes) {
            if time::mono() >= deadline {
                let names = unaware_nodes
                    .iter()
                    .filter_map(|node| Some(&view.state.member(*node)?.name));
                return Err(refusal_error(format!(
                    "{} cannot be reached, and could go on acknowledging writes to `{name}`, so start or remove each \
                     such machine, or restore under another name with `--as`",
                    quoted_list(names)
                )));
            }

            let view_indexes = join_all(
                unaware_nodes
                    .iter()
                    .map(|node| self.backups.cluster.control_index_of(*node)),
            )
            .await;
            let is_behind =
                |(_, index): &(_, Option<u64>)| index.is_none_or(|index| index < view.index);
            unaware_nodes = unaware_nodes
                .into_iter()
                .zip(view_indexes)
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
    pub(super) fn is_exclusive(&self) -> bool {
        self.marker.is_some()
    }

    /// Creates the target buckets without values. Each gets a new id, so that delayed writes of an
    /// earlier attempt cannot reach it.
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
            fence_floor,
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
                let create = SchemaCommand::PutIndex {
                    bucket: name.clone(),
                    name: index_name,
                    index,
                };
                self.submit(Command::Schema(create)).await?;
            }
            if let Some(saved_floor) = fence_floor {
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

    /// Opens the `filled_buckets` buckets to clients, and records which backup they came from.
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
        // No closed bucket is left if an admin has removed the remaining ones.
        if new_record.closed_buckets.is_empty() {
            return self.finish(filled_buckets).await;
        }

        let audit_text = format!(
            "opens {} of {} buckets of the restore",
            filled_buckets.len(),
            old_record.closed_buckets.len()
        );
        self.submit_step(audit_text, new_record.into_update_command(&old_record))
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
            let replace = RestoreCommand::ReplaceBucket(Box::new(self.current_record()?));
            return self.submit(Command::Restore(replace)).await;
        }

        let audit_text = "finishes the restore".to_owned();
        self.submit_step(audit_text, Command::RemoveBucket { name })
            .await
    }

    /// Aborts a restore that was to replace an existing bucket, which reopens with its old content.
    /// Returns whether a bucket was reopened.
    pub(super) async fn reopen_replaced(&self) -> bool {
        let Some(replaced) = &self.replaced_bucket else {
            return false;
        };
        let abort_restore = async {
            self.backups.control.raft.catch_up().await?;
            self.current_record()?;
            self.backups
                .kv
                .remove_bucket(&self.caller, &staging_bucket(replaced), &Default::default())
                .await
        };
        abort_restore.await.is_ok()
    }

    async fn submit(&self, command: Command) -> Result<(), NodeError> {
        let control = &self.backups.control;
        control.submit(&self.caller, command).await.map(drop)
    }

    /// Commits a command that the audit log lists as an internal step of the restore.
    async fn submit_step(&self, audit_text: String, command: Command) -> Result<(), NodeError> {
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

    /// Fails when the bucket is gone, or the caller has lost its access.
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
        if !self.is_exclusive() {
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
) -> Result<Start, NodeError> {
    let deadline = time::mono() + TAKEOVER_WAIT;
    loop {
        backups.control.raft.catch_up().await?;
        let start = backups
            .control
            .state()
            .plan_restore(marker, backup_time, targets)
            .map_err(refusal_error)?;
        let Start::Resume(earlier) = &start else {
            return Ok(start);
        };
        if backups.is_interrupted(earlier) {
            return Ok(start);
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
    let create = Command::PutBucket {
        name: marker.to_owned(),
        definition: Definition::default(),
    };
    if backups
        .control
        .submit_with_record(
            caller,
            AuditAction::Internal,
            "prepares a restore".to_owned(),
            create,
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
