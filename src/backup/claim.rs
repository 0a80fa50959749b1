//! Closes the target buckets to clients during a restore attempt, and opens them as they are
//! filled. `proto::control::restore` has the rules.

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
    Attempt, Obstacle, RestoreCommand, Start, Unfinished, quoted,
};
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::register;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::buckets::BucketOptions;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::random::draw;

/// How long a new attempt waits for the previous attempt to end. Gossip reports an interruption or
/// a dead node within this time.
const TAKEOVER_WAIT: Duration = Duration::from_secs(10);
/// How long a restore in place waits for other machines to close the bucket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The numbers of the attempts that run in this process.
#[derive(Debug, Default)]
pub(super) struct Attempts(Mutex<BTreeSet<u64>>);

impl Backups {
    /// Whether no node is working on a restore any more, as far as this node knows.
    pub(crate) fn is_interrupted(&self, restore: &Unfinished) -> bool {
        let Some(Attempt { node, number }) = restore.attempt else {
            return true;
        };
        if node == self.cluster.who.node {
            return !self.attempts.0.lock().contains(&number);
        }

        let peer_status = self.cluster.peer_status();
        let runner = peer_status
            .get(&node)
            .filter(|peer| matches!(peer.status, Status::Up | Status::Suspect));
        runner.is_none_or(|peer| {
            peer.news.as_ref().is_some_and(|news| {
                news.alarms
                    .iter()
                    .any(|code| code == Code::RestoreUnfinished)
            })
        })
    }
}

/// The right to fill the target buckets of a restore. If the claim is dropped before
/// [`Claim::finish`], the unfinished buckets stay closed and an alarm is raised.
pub(super) struct Claim {
    backups: Arc<Backups>,
    caller: Caller,
    attempt: Attempt,
    /// The name of the marker bucket that records this restore in the control state. `None` for
    /// [`Start::Unrecorded`].
    marker: Option<String>,
    /// Buckets that an earlier attempt may have filled in part.
    leftovers: BTreeSet<String>,
    /// The existing bucket whose place the target takes at the end. It is closed too, but never
    /// written.
    pub(super) replaced: Option<String>,
    /// Whether an earlier attempt has restored the definitions, and all buckets except `leftovers`.
    pub(super) is_resumed: bool,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.backups.attempts.0.lock().remove(&self.attempt.number);
    }
}

impl Claim {
    /// Closes the buckets `targets` to clients. `backup_time` identifies the backup that will fill
    /// them.
    pub(super) async fn acquire(
        backups: &Arc<Backups>,
        caller: &Caller,
        backup_time: &str,
        marker: String,
        mut targets: BTreeSet<String>,
        replaced: Option<String>,
    ) -> Result<Self, NodeError> {
        let audit_text = format!("restores a backup of {backup_time}");
        let start = plan(backups, &marker, backup_time, &targets).await?;
        backups.control.recheck_access(caller)?;

        let attempt = Attempt {
            node: backups.cluster.who.node,
            number: draw(),
        };
        backups.attempts.0.lock().insert(attempt.number);
        let mut claim = Self {
            backups: Arc::clone(backups),
            caller: caller.clone(),
            attempt,
            marker: None,
            leftovers: BTreeSet::new(),
            replaced,
            is_resumed: false,
        };

        let earlier = match start {
            Start::Unrecorded if claim.replaced.is_some() => {
                return Err(refusal_error(Obstacle::TooManyBuckets));
            }
            Start::Unrecorded => {
                return backups
                    .control
                    .record_audit(caller, AuditAction::Restore, audit_text)
                    .await
                    .map(|_| claim);
            }
            Start::Again(earlier) => earlier,
            Start::New => create_marker(backups, caller, &marker).await?,
        };
        claim.leftovers.extend(
            earlier
                .closed
                .iter()
                .filter(|name| Some(*name) != earlier.replaced())
                .cloned(),
        );
        claim.is_resumed = earlier.opened_from.is_some();

        targets.retain(|name| claim.must_fill(name));
        targets.extend(claim.leftovers.iter().chain(&claim.replaced).cloned());
        let record = Unfinished {
            attempt: Some(attempt),
            closed: targets,
            ..earlier.clone()
        };
        backups
            .control
            .submit_with_record(
                caller,
                AuditAction::Restore,
                audit_text,
                record.clone().replacing(&earlier),
            )
            .await?;

        // A bucket that was created since the plan may hold acknowledged writes, so it must not
        // stay closed.
        backups.control.group.catch_up().await?;
        let state = backups.control.state();
        let is_taken =
            |name: &&String| state.buckets.contains_key(*name) && Some(*name) != record.replaced();
        if let Some(name) = record.closed.difference(&claim.leftovers).find(is_taken) {
            let undo = record.retaining(|name| claim.leftovers.contains(name));
            claim
                .submit_step("gives up a restore".to_owned(), undo)
                .await?;
            return Err(refusal_error(Obstacle::Taken(name.clone())));
        }
        claim.marker = Some(marker);
        Ok(claim)
    }

    /// Fails if machines that do not know that the replaced bucket is closed could acknowledge a
    /// write to it. That write would be lost, even if it came after the restore.
    pub(super) async fn check_closed_everywhere(&self) -> Result<(), NodeError> {
        let view = self.backups.control.view();
        let Some(name) = &self.replaced else {
            return Ok(());
        };
        let numbers = view.state.buckets.get(name).ok_or_else(superseded)?.numbers;

        let deadline = time::mono() + CLOSE_TIMEOUT;
        let mut unaware: Vec<_> = view.state.layout.nodes.keys().copied().collect();
        unaware.retain(|node| {
            *node != self.backups.cluster.who.node && view.state.member(*node).is_some()
        });
        while view.can_write_alone(numbers, &unaware) {
            if time::mono() >= deadline {
                let names = unaware
                    .iter()
                    .filter_map(|node| Some(&view.state.member(*node)?.name));
                return Err(refusal_error(format!(
                    "{} cannot be reached, and could go on acknowledging writes to `{name}`, so start or remove each \
                     such machine, or restore under another name with `--as`",
                    quoted(names)
                )));
            }

            let indexes = join_all(
                unaware
                    .iter()
                    .map(|node| self.backups.cluster.view_index_of(*node)),
            )
            .await;
            let is_behind =
                |(_, index): &(_, Option<u64>)| index.is_none_or(|index| index < view.index);
            unaware = unaware
                .into_iter()
                .zip(indexes)
                .filter(is_behind)
                .map(|(node, _)| node)
                .collect();
            if !unaware.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Whether this attempt must fill the bucket. False if an earlier attempt has finished it, or
    /// it was removed since.
    pub(super) fn must_fill(&self, bucket: &str) -> bool {
        !self.is_resumed || self.leftovers.contains(bucket)
    }

    /// Whether clients are kept out of the buckets.
    pub(super) fn is_exclusive(&self) -> bool {
        self.marker.is_some()
    }

    /// Creates the buckets empty. Each gets a new id, so that delayed writes of an earlier attempt
    /// cannot reach it.
    pub(super) async fn create_buckets(
        &self,
        heads: Vec<BucketHeader>,
    ) -> Result<Vec<Bucket>, NodeError> {
        let backups = &self.backups;
        for name in &self.leftovers {
            self.check_current(Some(name)).await?;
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
        } in heads
        {
            self.check_current(Some(&name)).await?;
            let options = BucketOptions {
                strong_fields: Some(strong_fields),
                partition_by: Some(partition_by),
                ..BucketOptions::default()
            };
            self.submit(options.command(&name, definition)).await?;

            for (index_name, index) in indexes {
                let create = SchemaCommand::PutIndex {
                    bucket: name.clone(),
                    name: index_name,
                    index,
                };
                self.submit(Command::Schema(create)).await?;
            }
            if let Some(saved) = fence_floor {
                let floor = register::floor_after_restore(saved, backups.cluster.time_ms());
                let register = name.clone();
                self.submit(Command::RaiseFences { register, floor })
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

    /// Opens the `filled` buckets to clients, and records which backup they came from.
    pub(super) async fn open_buckets(
        &self,
        backup_time: &str,
        filled: &BTreeMap<String, Bucket>,
    ) -> Result<(), NodeError> {
        self.check_may_open(filled).await?;

        let old = self.record()?;
        let mut new = Unfinished {
            opened_from: Some(backup_time.to_owned()),
            ..old.clone()
        };
        new.closed.retain(|name| !filled.contains_key(name));
        // No closed bucket is left if an admin has removed the remaining ones.
        if new.closed.is_empty() {
            return self.finish(filled).await;
        }

        let audit_text = format!(
            "opens {} of {} buckets of the restore",
            filled.len(),
            old.closed.len()
        );
        self.submit_step(audit_text, new.replacing(&old)).await
    }

    /// Opens the last buckets, and ends the restore.
    pub(super) async fn finish(&self, filled: &BTreeMap<String, Bucket>) -> Result<(), NodeError> {
        self.check_may_open(filled).await?;
        let Some(name) = self.marker.clone() else {
            return Ok(());
        };

        if self.replaced.is_some() {
            let replace = RestoreCommand::ReplaceBucket(Box::new(self.record()?));
            return self.submit(Command::Restore(replace)).await;
        }

        let audit_text = "finishes the restore".to_owned();
        self.submit_step(audit_text, Command::RemoveBucket { name })
            .await
    }

    /// Gives up a restore in place, so that the replaced bucket opens with its old content. Returns
    /// whether it did.
    pub(super) async fn reopen_replaced(&self) -> bool {
        let Some(replaced) = &self.replaced else {
            return false;
        };
        let give_up = async {
            self.backups.control.group.catch_up().await?;
            self.record()?;
            self.backups
                .keys
                .remove_bucket(&self.caller, &staging_bucket(replaced), &Default::default())
                .await
        };
        give_up.await.is_ok()
    }

    async fn submit(&self, command: Command) -> Result<(), NodeError> {
        let control = &self.backups.control;
        control.submit(&self.caller, command).await.map(drop)
    }

    /// Commits a command that the audit lists as an internal step of the restore.
    async fn submit_step(&self, audit_text: String, command: Command) -> Result<(), NodeError> {
        let control = &self.backups.control;
        control
            .submit_with_record(&self.caller, AuditAction::Internal, audit_text, command)
            .await
            .map(drop)
    }

    async fn check_may_open(&self, filled: &BTreeMap<String, Bucket>) -> Result<(), NodeError> {
        self.check_current(None).await?;
        filled
            .values()
            .try_for_each(|bucket| self.check_writable(bucket))
    }

    /// The record of this restore in the control state. Fails unless this is still the latest
    /// attempt.
    fn record(&self) -> Result<Unfinished, NodeError> {
        let record = self
            .marker
            .as_ref()
            .and_then(|marker| self.backups.control.state().unfinished_restore(marker));
        record
            .filter(|record| record.attempt == Some(self.attempt))
            .ok_or_else(superseded)
    }

    /// Fails when the bucket is gone, or the caller has lost its access.
    pub(super) fn check_writable(&self, bucket: &Bucket) -> Result<(), NodeError> {
        self.backups.control.recheck_access(&self.caller)?;
        self.backups
            .control
            .view()
            .bucket(bucket.id)
            .map(drop)
            .ok_or_else(superseded)
    }

    /// Fails unless this is still the latest attempt, and `bucket` is still closed.
    async fn check_current(&self, bucket: Option<&String>) -> Result<(), NodeError> {
        self.backups.control.recheck_access(&self.caller)?;
        if !self.is_exclusive() {
            return Ok(());
        }

        self.backups.control.group.catch_up().await?;
        let record = self.record()?;
        if bucket.is_some_and(|name| !record.closed.contains(name)) {
            return Err(superseded());
        }
        Ok(())
    }
}

fn superseded() -> NodeError {
    NodeError::Unsuitable("one of its buckets was removed, or another restore took over".to_owned())
}

/// Plans the restore on up-to-date control state. Waits up to [`TAKEOVER_WAIT`] for an earlier
/// attempt to end.
async fn plan(
    backups: &Backups,
    marker: &str,
    backup_time: &str,
    targets: &BTreeSet<String>,
) -> Result<Start, NodeError> {
    let deadline = time::mono() + TAKEOVER_WAIT;
    loop {
        backups.control.group.catch_up().await?;
        let start = backups
            .control
            .state()
            .plan_restore(marker, backup_time, targets)
            .map_err(refusal_error)?;
        let Start::Again(earlier) = &start else {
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

/// Creates the marker bucket of a new restore, and returns its record, which closes nothing yet.
async fn create_marker(
    backups: &Backups,
    caller: &Caller,
    marker: &str,
) -> Result<Unfinished, NodeError> {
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
        != Applied::Made
    {
        return Err(refusal_error(
            "the same restore has just been started elsewhere",
        ));
    }

    Ok(Unfinished {
        marker: marker.to_owned(),
        attempt: None,
        closed: BTreeSet::new(),
        opened_from: None,
    })
}
