//! Applies operations to the state of a strong (linearizable) key. That state includes
//! deduplication records, which show which Paxos proposals and client requests took effect.
//!
//! A dot is the unique id of a write, and a stamp is its hybrid logical clock timestamp. A sink
//! delivers a bucket's change log to another system. A key's outbox holds its versions until they
//! are in that log.

use ringfort_base::codec::Blob;
use serde::{Deserialize, Serialize};

use crate::cluster::time::ClusterTime;
use crate::kv::causal::{Context, Dot};
use crate::kv::map;
use crate::kv::object::apply::{Refusal, action_digest};
use crate::kv::object::{
    Action, Condition, Content, DedupClock, DedupRecord, Object, Sibling, Stamp,
};
use crate::kv::strong::cell::{Ballot, CellState};
use crate::kv::strong::outbox::Trim;
use crate::mutant::Mutant;
use crate::queue::id::Tag;
use crate::queue::row::QueueRow;
use crate::queue::step::{JobCommand, QueueStep, Reply, TargetJobs};
use crate::sink_id::SinkId;
use ringfort_base::id::OpId;

/// The maximum number of idempotency keys recorded per strong key.
pub const IDEMPOTENCY_KEYS_MAX: usize = 256;
/// The maximum number of proposal records per strong key. Each proposer has at most one.
const PROPOSERS_MAX: usize = 16;

/// This enum is sent between nodes by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Read,
    /// A put, patch or deletion. `idempotency_key` is derived from the request's `Idempotency-Key`
    /// header.
    Write {
        action: Action,
        condition: Condition,
        idempotency_key: Option<OpId>,
    },
    /// Removes versions from the key's outbox once they are in the change log.
    Trim(Trim),
    /// An operation on a key that holds a group of queued jobs.
    Queue(Box<QueueStep>),
}

/// This enum is sent between nodes by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationOutcome {
    /// The result of a read: the current version, if there is one.
    Found(Option<Sibling>),
    /// The version that the write created, in this attempt or an earlier one.
    Written { dot: Dot, stamp: Stamp },
    /// The write was refused. The dot is that of the current version.
    Refused(Refusal, Option<Dot>),
    /// The result of a trim. A trim that names no versions acts as a read, and returns the whole
    /// outbox. Any other trim returns an empty list.
    Outbox(Vec<Sibling>),
    /// The outbox is full, and the write has had no effect.
    OutboxFull,
    /// The result of a queue operation. `dot` orders the operations of one proposal, and `at_ms` is
    /// the cluster time at which the operation was applied.
    QueueReply {
        reply: Box<Reply>,
        dot: Dot,
        at_ms: u64,
    },
}

/// An operation with the record of its earlier attempts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub operation: Operation,
    /// The Paxos proposals that may have applied the operation, each with the operation's outcome
    /// in that proposal. The list starts with the first proposal in which the operation changed the
    /// state, and includes every retry after that.
    ///
    /// The `Ballot` is the version of the proposal's first write, which identifies the proposal. It
    /// has the same dot as the proposal's Paxos ballot, but may have a higher timestamp.
    pub(super) attempts: Vec<(Ballot, OperationOutcome)>,
}

/// How long deduplication records are retained, for proposals and for idempotency keys. `clock`
/// measures both periods.
#[derive(Debug, Clone, Copy)]
pub struct DedupRetention {
    pub clock: DedupClock,
    pub proposal_ms: u64,
    pub idempotency_key_ms: u64,
}

/// The cluster-wide inputs to a proposal.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProposalContext {
    /// The bucket's newest sink, or `None` if it has no sink. It comes from the same snapshot of
    /// the cluster's state as the proposal's quorums.
    pub newest_sink: Option<SinkId>,
    /// The wall-clock time on which the nodes agree. Only queue operations need it.
    pub time: ClusterTime,
}

/// Whether a request's earlier attempts took effect, according to the key's state.
pub(super) enum EarlierAttempts {
    NoEffect,
    TookEffect(OperationOutcome),
    Unknown,
}

impl From<Operation> for Request {
    fn from(operation: Operation) -> Self {
        Self {
            operation,
            attempts: Vec::new(),
        }
    }
}

impl Request {
    /// Whether the request is certain to have had no effect so far.
    pub fn has_had_no_effect(&self) -> bool {
        self.attempts.is_empty()
    }

    /// Returns the queue operations that release any jobs leased by this request's attempts.
    pub fn release_steps(&self) -> impl Iterator<Item = QueueStep> {
        self.attempts
            .iter()
            .filter_map(|(_, outcome)| match (&self.operation, outcome) {
                (Operation::Queue(step), OperationOutcome::QueueReply { reply, .. }) => {
                    step.release_step(reply)
                }
                _ => None,
            })
    }
}

impl Operation {
    /// Whether this operation releases a job whose lease never reached a worker.
    pub(super) fn is_undo_take(&self) -> bool {
        matches!(self, Self::Queue(step) if matches!(**step, QueueStep::UndoTake { .. }))
    }
}

/// The ETag of the version with this dot. It is computed the same way as in buckets that are not
/// strong.
pub fn etag(dot: Dot) -> String {
    let content = Content::Value {
        content_type: String::new(),
        body: Default::default(),
    };
    Object {
        siblings: vec![Sibling {
            dot,
            stamp: Stamp(0),
            expires_ms: None,
            content,
        }],
        ..Object::default()
    }
    .etag(0)
}

/// Whether a deduplication record is for a proposal, rather than for an idempotency key.
fn is_proposal_record(record: &DedupRecord) -> bool {
    record.client_context.is_none()
}

impl CellState {
    /// Determines whether an earlier attempt of `request` took effect. The state records each
    /// proposer's last proposal that took effect, and each attempt is compared with that record:
    /// - An attempt that matches the record took effect.
    /// - A newer attempt did not take effect.
    /// - The outcome is unknown for an older attempt, or if the record may have been pruned.
    ///
    /// One record per proposer is enough, because a proposer has only one proposal per key in
    /// flight.
    pub(super) fn earlier_attempts_of(&self, request: &Request) -> EarlierAttempts {
        if Mutant::RetryBlindly.is_on() {
            return EarlierAttempts::NoEffect;
        }

        let last_proposal_of = |ballot: &Ballot| {
            self.dedup_records
                .iter()
                .find(|record| is_proposal_record(record) && record.dot.actor == ballot.dot.actor)
        };
        let effective_attempt = request.attempts.iter().find(|(ballot, _)| {
            last_proposal_of(ballot).is_some_and(|last_proposal| last_proposal.dot == ballot.dot)
        });
        let has_unknown_outcome =
            |(ballot, _): &(Ballot, OperationOutcome)| match last_proposal_of(ballot) {
                Some(last_proposal) => last_proposal.dot.counter > ballot.dot.counter,
                None => self.dedup_dropped_through >= ballot.stamp,
            };
        match effective_attempt {
            Some((_, outcome)) => EarlierAttempts::TookEffect(outcome.clone()),
            None if request.attempts.iter().any(has_unknown_outcome) => EarlierAttempts::Unknown,
            None => EarlierAttempts::NoEffect,
        }
    }

    /// Returns the version for a proposal's writes: `candidate`, with its timestamp raised above
    /// all earlier versions if necessary.
    ///
    /// The ballot cannot serve as the version. A proposal that skips the prepare round reuses an
    /// old timestamp in its ballot, but gives its version the current time. So a later proposal's
    /// ballot may be lower than that version.
    pub(super) fn next_version(&self, candidate: Ballot) -> Ballot {
        match self.dedup_records.last() {
            Some(newest_record)
                if (newest_record.stamp, newest_record.dot) >= (candidate.stamp, candidate.dot) =>
            {
                Ballot {
                    stamp: Stamp::after(0, Some(newest_record.stamp)),
                    ..candidate
                }
            }
            _ => candidate,
        }
    }

    /// Applies an operation, and returns its outcome and whether it changed the state. A trim does
    /// not count as a change. `version` is the dot and timestamp for any new value.
    pub(super) fn apply(
        &mut self,
        operation: &Operation,
        version: Ballot,
        retention: DedupRetention,
        context: ProposalContext,
    ) -> (OperationOutcome, bool) {
        if context.newest_sink.is_none() {
            self.outbox.0.clear();
        }

        match operation {
            Operation::Read => (OperationOutcome::Found(self.value.clone()), false),
            // A trim is idempotent, so it needs no deduplication record.
            Operation::Trim(trim) => {
                self.outbox.trim(trim, context.newest_sink);
                let outbox_versions = if trim.logged_dots.is_empty() {
                    self.outbox.0.clone()
                } else {
                    Vec::new()
                };
                (OperationOutcome::Outbox(outbox_versions), false)
            }
            Operation::Queue(step) => self.apply_queue_step(step, version, retention, context.time),
            Operation::Write {
                action,
                condition,
                idempotency_key,
            } => {
                let (outcome, is_changed) =
                    self.write(action, condition, *idempotency_key, version, retention);
                if is_changed && context.newest_sink.is_some() {
                    self.outbox.0.push(
                        self.value
                            .clone()
                            .unwrap_or_else(|| version.as_sibling(None)),
                    );
                }
                (outcome, is_changed)
            }
        }
    }

    fn find_idempotency_record(
        &self,
        idempotency_key: Option<OpId>,
        retention: DedupRetention,
    ) -> Option<&DedupRecord> {
        self.dedup_records.iter().find(|record| {
            !is_proposal_record(record)
                && Some(record.op_id) == idempotency_key
                && retention.clock.still_deduplicates(record)
        })
    }

    fn record_idempotency_key(
        &mut self,
        idempotency_key: Option<OpId>,
        request_digest: u64,
        Ballot { stamp, dot }: Ballot,
        retention: DedupRetention,
    ) {
        let valid_until_ms = retention
            .clock
            .now_ms
            .saturating_add(retention.idempotency_key_ms);
        self.dedup_records
            .extend(idempotency_key.map(|op_id| DedupRecord {
                op_id,
                dot,
                stamp,
                request_digest,
                valid_until_ms,
                client_context: Some(Context::new()),
            }));
    }

    fn set_value(&mut self, value: Option<(String, Blob)>, version: Ballot) {
        let content = value.map(|(content_type, body)| Content::Value { content_type, body });
        self.value = content.map(|content| Sibling {
            content,
            ..version.as_sibling(None)
        });
    }

    fn apply_queue_step(
        &mut self,
        step: &QueueStep,
        version: Ballot,
        retention: DedupRetention,
        time: ClusterTime,
    ) -> (OperationOutcome, bool) {
        let build_outcome = |reply, at_ms| OperationOutcome::QueueReply {
            reply: Box::new(reply),
            dot: version.dot,
            at_ms,
        };

        let stored_value = self.value.as_ref().and_then(|value| value.live_value(0));
        let Some(mut row) = stored_value.map_or(Some(QueueRow::default()), |(_, body)| {
            QueueRow::decode(&body.0)
        }) else {
            return (build_outcome(Reply::Unreadable, time.now_ms), false);
        };

        let has_undone_take = row.undo_take(step);
        let has_advanced = row.advance_to_cluster_time(time);
        let (idempotency_key, digest) = step.new_job().map_or((None, 0), |new_job| {
            (
                new_job.idempotency_key,
                new_job.idempotency_key.map_or(0, |_| new_job.digest()),
            )
        });
        if let QueueStep::PutByJob(_, parent_job, _) = step
            && row.jobs.iter().all(|job| job.id != *parent_job)
        {
            // The parent job, which enqueues the new job, is not among this row's live jobs. If
            // both have the same idempotency key, drop the parent's record of it. Otherwise the new
            // job would count as a duplicate and never run.
            self.dedup_records.retain(|record| {
                is_proposal_record(record)
                    || Some(record.op_id) != idempotency_key
                    || Tag::from_version(record.stamp, record.dot) != *parent_job
            });
        }

        if let QueueStep::Command(JobCommand::Cancel, targets) = step {
            // Free the idempotency keys of cancelled jobs. Clients reschedule a job by cancelling
            // it and enqueuing it again under the same key.
            let is_cancelled = |id| {
                [TargetJobs::All, TargetJobs::One(id)].contains(targets)
                    && row.jobs.iter().any(|job| job.id == id)
            };
            self.dedup_records.retain(|record| {
                is_proposal_record(record)
                    || !is_cancelled(Tag::from_version(record.stamp, record.dot))
            });
        }

        // Check the deduplication records first. They detect a repeated idempotency key for a while
        // after the job is done, whereas `row.apply` detects it only while the row holds the job.
        let reply = match self.find_idempotency_record(idempotency_key, retention) {
            Some(record) if record.request_digest == digest => {
                Reply::Duplicate(Tag::from_version(record.stamp, record.dot))
            }
            Some(_) => Reply::IdempotencyKeyReused,
            None => row.apply(step, Tag::from_version(version.stamp, version.dot)),
        };
        if reply.is_a_change() {
            self.record_idempotency_key(idempotency_key, digest, version, retention);
        }

        let is_changed = has_undone_take || has_advanced || reply.is_a_change();
        if is_changed {
            self.set_value(
                row.encode()
                    .map(|json| (map::JSON_CONTENT_TYPE.to_owned(), Blob(json.into()))),
                version,
            );
        }
        (build_outcome(reply, row.time_ms), is_changed)
    }

    fn write(
        &mut self,
        action: &Action,
        condition: &Condition,
        idempotency_key: Option<OpId>,
        version: Ballot,
        retention: DedupRetention,
    ) -> (OperationOutcome, bool) {
        let current_dot = self.value.as_ref().map(|value| value.dot);
        let digest = idempotency_key.map_or(0, |_| action_digest(action));
        if let Some(record) = self.find_idempotency_record(idempotency_key, retention) {
            let outcome = if record.request_digest == digest {
                OperationOutcome::Written {
                    dot: record.dot,
                    stamp: record.stamp,
                }
            } else {
                OperationOutcome::Refused(Refusal::OpIdReused, current_dot)
            };
            return (outcome, false);
        }

        let is_condition_met = match condition {
            Condition::None => true,
            Condition::Absent => current_dot.is_none(),
            // Include the deduplication records, because only they retain the timestamp of a
            // deletion.
            Condition::OlderThan(stamp_limit) => {
                let stamps = self
                    .value
                    .iter()
                    .map(|value| value.stamp)
                    .chain(self.dedup_records.iter().map(|record| record.stamp));
                stamps.max() < Some(*stamp_limit)
            }
            Condition::MatchesEtag(etags) => current_dot.map(etag).is_some_and(|current_etag| {
                etags.iter().any(|tag| tag == "*" || *tag == current_etag)
            }),
        };
        if !is_condition_met {
            return (
                OperationOutcome::Refused(Refusal::ConditionFailed, current_dot),
                false,
            );
        }

        if self.outbox.is_full() {
            return (OperationOutcome::OutboxFull, false);
        }
        let value = match action {
            Action::Put {
                content_type, body, ..
            } => Some((content_type.clone(), body.clone())),
            Action::Delete => None,
            Action::Patch(patch) => {
                let old_json = self
                    .value
                    .as_ref()
                    .and_then(|value| Some(&*value.live_value(0)?.1.0));
                match map::patch_plain_json(old_json, patch) {
                    Ok(json) => json.map(|json| {
                        (
                            map::JSON_CONTENT_TYPE.to_owned(),
                            Blob(json.into_bytes().into()),
                        )
                    }),
                    Err(refusal) => {
                        return (OperationOutcome::Refused(refusal, current_dot), false);
                    }
                }
            }
        };

        self.set_value(value, version);
        self.record_idempotency_key(idempotency_key, digest, version, retention);
        (
            OperationOutcome::Written {
                dot: version.dot,
                stamp: version.stamp,
            },
            true,
        )
    }

    /// Records that this proposal has changed the state, and prunes the deduplication records that
    /// exceed the limits on age and count.
    pub(super) fn record_proposal(
        &mut self,
        Ballot { stamp, dot }: Ballot,
        retention: DedupRetention,
    ) {
        self.dedup_records
            .retain(|record| !is_proposal_record(record) || record.dot.actor != dot.actor);
        let valid_until_ms = retention.clock.now_ms.saturating_add(retention.proposal_ms);
        self.dedup_records.push(DedupRecord {
            op_id: OpId(0),
            dot,
            stamp,
            request_digest: 0,
            valid_until_ms,
            client_context: None,
        });

        let mut proposal_count = self
            .dedup_records
            .iter()
            .filter(|record| is_proposal_record(record))
            .count();
        let mut idempotency_key_count = self.dedup_records.len() - proposal_count;
        self.dedup_records.retain(|record| {
            let (newer_record_count, records_max) = if is_proposal_record(record) {
                (&mut proposal_count, PROPOSERS_MAX)
            } else {
                (&mut idempotency_key_count, IDEMPOTENCY_KEYS_MAX)
            };
            *newer_record_count -= 1;
            let is_retained =
                *newer_record_count < records_max && retention.clock.still_deduplicates(record);
            if !is_retained && is_proposal_record(record) {
                self.dedup_dropped_through = self.dedup_dropped_through.max(record.stamp);
            }
            is_retained
        });
    }
}
