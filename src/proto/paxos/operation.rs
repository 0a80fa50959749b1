//! The operations on a strong (linearizable) key, and the deduplication records in the key's state
//! that show which Paxos proposals and client requests took effect.
//!
//! A dot is the unique id of a write, and a stamp is its hybrid logical clock timestamp. A key's
//! outbox holds its versions until they are in the bucket's change log, from which sinks deliver
//! them to other systems.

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

/// The most idempotency keys that the state of one key records.
pub const IDEMPOTENCY_KEYS_MAX: usize = 256;
/// The most proposers whose last proposal the state of one key records.
const PROPOSERS_MAX: usize = 16;

/// Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Read,
    /// A put, patch or deletion. The operation id is derived from the request's `Idempotency-Key`.
    Write {
        action: Action,
        condition: Condition,
        idempotency_key: Option<OpId>,
    },
    /// Removes the versions that have reached the change log from the key's outbox.
    Trim(Trim),
    /// An operation on a key that holds a group of queued jobs.
    Queue(Box<QueueStep>),
}

/// Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationOutcome {
    /// The result of a read: the current version, if there is one.
    Found(Option<Sibling>),
    /// The version that this attempt or an earlier attempt created.
    Written { dot: Dot, stamp: Stamp },
    /// The write was refused. The dot is that of the current version.
    Refused(Refusal, Option<Dot>),
    /// The result of a trim: empty, unless the trim names no versions to remove. Such a trim is a
    /// read, and returns the outbox's versions.
    Outbox(Vec<Sibling>),
    /// The outbox is full, and the write has had no effect.
    OutboxFull,
    /// The result of a queue operation. `dot` orders the operations of one proposal, and `at_ms` is
    /// the time in the job group's row.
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
    /// The proposals through which the operation may have taken effect, each with its outcome: the
    /// first proposal in which it changed the state, and every retry since. A proposal is
    /// identified by the first version that it writes. That version has the dot of the proposal's
    /// ballot, and a timestamp no lower than the ballot's.
    pub(super) attempts: Vec<(Ballot, OperationOutcome)>,
}

/// How long a state keeps the deduplication records of proposals and of idempotency keys, and the
/// clock that measures those times.
#[derive(Debug, Clone, Copy)]
pub struct OpRetention {
    pub clock: DedupClock,
    pub proposal_ms: u64,
    pub idempotency_key_ms: u64,
}

/// What the proposer knows of the cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProposalContext {
    /// The bucket's newest sink, or `None` if it has no sink. It comes from the same snapshot of
    /// the cluster's state as the proposal's quorums.
    pub newest_sink: Option<SinkId>,
    /// The cluster's time. Only a queue needs it.
    pub time: ClusterTime,
}

/// What a state shows about a request's earlier attempts.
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

    /// The queue operations that release the jobs which the request's attempts may have leased.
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
    pub(super) fn is_undo_take(&self) -> bool {
        matches!(self, Self::Queue(step) if matches!(**step, QueueStep::UndoTake { .. }))
    }
}

/// The ETag of a value, computed as in every other kind of bucket.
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
fn is_proposal(record: &DedupRecord) -> bool {
    record.client_context.is_none()
}

impl CellState {
    /// Determines whether an earlier attempt of `request` took effect. A proposer has only one
    /// proposal per key in flight, so the record of its last effective proposal is enough: an
    /// attempt after that proposal has had no effect, and the fate of an attempt before it is
    /// unknown.
    pub(super) fn earlier_attempts_of(&self, request: &Request) -> EarlierAttempts {
        if Mutant::RetryBlindly.is_on() {
            return EarlierAttempts::NoEffect;
        }

        let last_proposal_of = |ballot: &Ballot| {
            self.ops
                .iter()
                .find(|record| is_proposal(record) && record.dot.actor == ballot.dot.actor)
        };
        let effective_attempt = request.attempts.iter().find(|(ballot, _)| {
            last_proposal_of(ballot).is_some_and(|last| last.dot == ballot.dot)
        });
        let is_undecidable =
            |(ballot, _): &(Ballot, OperationOutcome)| match last_proposal_of(ballot) {
                Some(last) => last.dot.counter > ballot.dot.counter,
                None => self.ops_dropped_through >= ballot.stamp,
            };
        match effective_attempt {
            Some((_, outcome)) => EarlierAttempts::TookEffect(outcome.clone()),
            None if request.attempts.iter().any(is_undecidable) => EarlierAttempts::Unknown,
            None => EarlierAttempts::NoEffect,
        }
    }

    /// Returns `candidate`, raised above all earlier versions if necessary. A higher ballot does
    /// not ensure a higher version: proposals that skip the prepare round keep their ballot's
    /// timestamp, while their versions get timestamps from the clock.
    pub(super) fn next_version(&self, candidate: Ballot) -> Ballot {
        match self.ops.last() {
            Some(last) if (last.stamp, last.dot) >= (candidate.stamp, candidate.dot) => Ballot {
                stamp: Stamp::after(0, Some(last.stamp)),
                ..candidate
            },
            _ => candidate,
        }
    }

    /// Applies an operation, and returns its outcome and whether it changed the state. A write
    /// creates `version`.
    pub(super) fn apply(
        &mut self,
        operation: &Operation,
        version: Ballot,
        retention: OpRetention,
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
                let versions = if trim.logged_dots.is_empty() {
                    self.outbox.0.clone()
                } else {
                    Vec::new()
                };
                (OperationOutcome::Outbox(versions), false)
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
        retention: OpRetention,
    ) -> Option<&DedupRecord> {
        self.ops.iter().find(|record| {
            !is_proposal(record)
                && Some(record.id) == idempotency_key
                && retention.clock.still_deduplicates(record)
        })
    }

    fn record_idempotency_key(
        &mut self,
        idempotency_key: Option<OpId>,
        digest: u64,
        Ballot { stamp, dot }: Ballot,
        retention: OpRetention,
    ) {
        let until_ms = retention
            .clock
            .now_ms
            .saturating_add(retention.idempotency_key_ms);
        self.ops.extend(idempotency_key.map(|id| DedupRecord {
            id,
            dot,
            stamp,
            digest,
            until_ms,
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
        retention: OpRetention,
        time: ClusterTime,
    ) -> (OperationOutcome, bool) {
        let outcome = |reply, at_ms| OperationOutcome::QueueReply {
            reply: Box::new(reply),
            dot: version.dot,
            at_ms,
        };

        let stored = self.value.as_ref().and_then(|value| value.live_value(0));
        let Some(mut row) = stored.map_or(Some(QueueRow::default()), |(_, body)| {
            QueueRow::decode(&body.0)
        }) else {
            return (outcome(Reply::Unreadable, time.now_ms), false);
        };

        let has_undone_take = row.undo_take(step);
        let has_advanced = row.advance_to(time);
        let (idempotency_key, digest) = step.new_job().map_or((None, 0), |new_job| {
            (
                new_job.idempotency_key,
                new_job.idempotency_key.map_or(0, |_| new_job.digest()),
            )
        });
        if let QueueStep::PutByJob(_, parent_job, _) = step
            && row.jobs.iter().all(|job| job.id != *parent_job)
        {
            // The parent job, which makes this put, is no longer live. If the put reuses the
            // parent's idempotency key, drop the record of that key. Otherwise the new job would
            // count as a duplicate of the parent and never run.
            self.ops.retain(|record| {
                is_proposal(record)
                    || Some(record.id) != idempotency_key
                    || Tag::from_version(record.stamp, record.dot) != *parent_job
            });
        }

        if let QueueStep::Command(JobCommand::Cancel, targets) = step {
            // Free the idempotency keys of cancelled jobs. Clients reschedule a job by cancelling
            // it and putting it again under the same key.
            let is_cancelled = |id| {
                [TargetJobs::All, TargetJobs::One(id)].contains(targets)
                    && row.jobs.iter().any(|job| job.id == id)
            };
            self.ops.retain(|record| {
                is_proposal(record) || !is_cancelled(Tag::from_version(record.stamp, record.dot))
            });
        }

        // The queue row detects a repeated idempotency key while it holds the job. The
        // deduplication records also detect it for a while after the job is done.
        let reply = match self.find_idempotency_record(idempotency_key, retention) {
            Some(record) if record.digest == digest => {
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
        (outcome(reply, row.at), is_changed)
    }

    fn write(
        &mut self,
        action: &Action,
        condition: &Condition,
        idempotency_key: Option<OpId>,
        version: Ballot,
        retention: OpRetention,
    ) -> (OperationOutcome, bool) {
        let current_dot = self.value.as_ref().map(|value| value.dot);
        let digest = idempotency_key.map_or(0, |_| action_digest(action));
        if let Some(record) = self.find_idempotency_record(idempotency_key, retention) {
            let outcome = if record.digest == digest {
                OperationOutcome::Written {
                    dot: record.dot,
                    stamp: record.stamp,
                }
            } else {
                OperationOutcome::Refused(Refusal::OpReused, current_dot)
            };
            return (outcome, false);
        }

        let is_condition_met = match condition {
            Condition::None => true,
            Condition::Absent => current_dot.is_none(),
            // Include the deduplication records, because only they keep the timestamp of a
            // deletion.
            Condition::OlderThan(limit) => {
                let stamps = self
                    .value
                    .iter()
                    .map(|value| value.stamp)
                    .chain(self.ops.iter().map(|record| record.stamp));
                stamps.max() < Some(*limit)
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
        retention: OpRetention,
    ) {
        self.ops
            .retain(|record| !is_proposal(record) || record.dot.actor != dot.actor);
        let until_ms = retention.clock.now_ms.saturating_add(retention.proposal_ms);
        self.ops.push(DedupRecord {
            id: OpId(0),
            dot,
            stamp,
            digest: 0,
            until_ms,
            client_context: None,
        });

        let mut proposal_count = self.ops.iter().filter(|record| is_proposal(record)).count();
        let mut idempotency_key_count = self.ops.len() - proposal_count;
        self.ops.retain(|record| {
            let (newer_records, max) = if is_proposal(record) {
                (&mut proposal_count, PROPOSERS_MAX)
            } else {
                (&mut idempotency_key_count, IDEMPOTENCY_KEYS_MAX)
            };
            *newer_records -= 1;
            let is_kept = *newer_records < max && retention.clock.still_deduplicates(record);
            if !is_kept && is_proposal(record) {
                self.ops_dropped_through = self.ops_dropped_through.max(record.stamp);
            }
            is_kept
        });
    }
}
