//! Tracks the backup chains that are being extended. A *chain* is a full backup, its *base*,
//! followed by incremental backups, its *increments* (ADR 58). Its *cursor* records how far each
//! node's changes are saved, and its *writer* is the node that extends it.
//!
//! The cursors are in the Raft-replicated control state for two reasons. Every node must retain the
//! tombstones that a chain has not saved yet. And any node can take over a chain in S3 when its
//! writer fails.

pub mod history;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::control::State;
use crate::kv::increment::{Cursor, Position};
use crate::refusal::{Reason, Refused};
use history::{CLOCK_SETBACK_MIN, Damage};
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::time::millis;

/// A chain is ended if writing its base takes this long, or if its next increment is overdue by
/// this much. The tombstones retained for the chain can then be purged.
const STALL_MAX: Duration = Duration::from_hours(24);
/// Replaces `STALL_MAX` while this node's disk is short of space, or while the writer of an
/// unfinished base is down.
const SHORT_STALL_MAX: Duration = Duration::from_mins(10);
/// If the writer of a chain in a directory is down or failing, a new base is started once an
/// increment is overdue by this much. That is long enough for the writer to restart.
const WRITER_GRACE: Duration = Duration::from_mins(2);
/// The writer ends a chain whose `current_at_ms` is more than this far in the future, as after the
/// clock was set back.
const CLOCK_TOLERANCE: Duration = Duration::from_mins(5);
/// A new base is started when the increments together are larger than both their base and this
/// size.
const NEW_BASE_BYTES_MIN: u64 = 64 << 20;
/// A new base is started after this many increments, because a restore needs one request per
/// increment.
const INCREMENTS_MAX: u64 = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Destination {
    /// The backup directory of the chain's writer.
    Directory,
    S3,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chains {
    /// The chains by their random ids. Each destination has at most one chain whose base is
    /// complete.
    pub by_id: BTreeMap<u64, Chain>,
    /// The number of times that an increment was requested ahead of schedule.
    pub request_count: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    pub destination: Destination,
    /// The node that began the chain or last advanced it.
    pub writer: NodeId,
    /// The number of times that the chain has advanced.
    pub revision: u64,
    pub cursor: Cursor,
    /// The time up to which the chain has saved every change. This time advances even while no data
    /// changes.
    pub current_at_ms: u64,
    /// The value of [`Chains::request_count`] just before the chain's newest snapshot was taken. If
    /// the count is now higher, an increment is due at once.
    pub served_requests: u64,
    /// `None` while the base is being written.
    pub tip: Option<Tip>,
}

/// What the next increment needs to know about the files of its chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tip {
    pub base_name: String,
    pub base_bytes: u64,
    /// The total size of the increments.
    pub increment_bytes: u64,
    pub increment_count: u64,
    /// The snapshot time of the newest file.
    pub newest_ms: u64,
    /// The buckets that the chain holds. The next increment saves all keys of a bucket that is not
    /// in this set.
    pub buckets: BTreeSet<BucketId>,
    /// A hash of the saved users, tokens, bucket definitions and the like.
    pub definitions_digest: u64,
    /// A hash of the backup settings: the location, the encryption keys and the excluded buckets.
    pub settings_digest: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainCommand {
    /// Registers a chain, before the snapshot for its base is taken. The chain starts with the
    /// cursor of the most up-to-date existing chain, preferring one whose base is complete.
    Begin {
        id: u64,
        destination: Destination,
        writer: NodeId,
        at_ms: u64,
    },
    /// Replaces a chain with its next revision. The first revision completes the base, and ends the
    /// previous chain of the same destination.
    Advance { id: u64, chain: Box<Chain> },
    /// Ends a chain, without deleting its files. If `revision` is set, the command applies only
    /// while the chain is still at that revision.
    End { id: u64, revision: Option<u64> },
    /// Makes the next increment of each chain due at once.
    RequestIncrement,
    /// Records a damaged or missing file, and ends its chain if that is still being extended.
    ReportDamage {
        destination: Destination,
        damage: Damage,
    },
    /// Records that all files of a chain that was reported as damaged are intact again.
    ClearDamage {
        destination: Destination,
        base_name: String,
    },
}

/// What a node knows when it decides what to do with a chain.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    pub local_node: NodeId,
    pub now_ms: u64,
    /// This node's [`Tip::settings_digest`] for the chain's destination. `None` if the node makes
    /// no increments there.
    pub settings_digest: Option<u64>,
    /// The time between two increments.
    pub interval: Duration,
    pub request_count: u64,
    /// This node's index in the member list. It staggers the nodes' attempts to take over a chain.
    pub rank: u64,
    pub is_writer_up: bool,
    /// Whether the writer reports that its backups fail.
    pub is_writer_failing: bool,
    /// Whether this node is writing the chain's base.
    pub is_writing_base: bool,
    pub is_short_of_space: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainStep {
    /// Make the next increment at this time.
    ExtendAt(u64),
    End,
    Wait,
}

impl Chain {
    pub fn next_step(&self, conditions: &Conditions) -> ChainStep {
        /// The delay between two nodes' attempts to take over a chain.
        const TAKEOVER_STAGGER_MS: u64 = 2000;

        let is_writer = self.writer == conditions.local_node;
        let is_stalled_for = |limit| conditions.now_ms > self.current_at_ms + millis(limit);
        if conditions.is_short_of_space && is_stalled_for(SHORT_STALL_MAX + conditions.interval) {
            return ChainStep::End;
        }

        let Some(tip) = &self.tip else {
            let is_abandoned = if is_writer {
                !conditions.is_writing_base
            } else {
                !conditions.is_writer_up && is_stalled_for(SHORT_STALL_MAX)
            };
            return if is_abandoned || is_stalled_for(STALL_MAX) {
                ChainStep::End
            } else {
                ChainStep::Wait
            };
        };

        // Each file must be dated later than the previous one, so a chain that is dated in the
        // future cannot be extended.
        let is_dated_ahead = self.current_at_ms > conditions.now_ms + millis(CLOCK_TOLERANCE);
        let has_same_settings = conditions.settings_digest == Some(tip.settings_digest);
        if is_stalled_for(STALL_MAX + conditions.interval)
            || (is_writer && (is_dated_ahead || !has_same_settings))
        {
            return ChainStep::End;
        }

        let due_ms = if self.served_requests < conditions.request_count {
            self.current_at_ms + 1
        } else {
            self.current_at_ms + millis(conditions.interval)
        };
        if is_writer {
            ChainStep::ExtendAt(due_ms)
        } else if self.destination == Destination::S3
            && has_same_settings
            && conditions.is_writer_unhealthy()
        {
            ChainStep::ExtendAt(due_ms + (conditions.rank + 1) * TAKEOVER_STAGGER_MS)
        } else {
            ChainStep::Wait
        }
    }

    /// Whether the clock was set back, so that the next increment must wait until the clock has
    /// passed the chain's time.
    pub fn waits_for_clock(&self, now_ms: u64) -> bool {
        self.current_at_ms > now_ms + millis(CLOCK_SETBACK_MIN)
    }

    /// Whether this node should replace the chain with a new base ahead of schedule. That is so if:
    /// - the increments would slow a restore, and the chain is in S3 or this node's directory; or
    /// - the chain is in a directory, and its writer has stopped extending it.
    pub fn needs_new_base(&self, conditions: &Conditions) -> bool {
        let is_too_long = self.tip.as_ref().is_some_and(Tip::is_too_long);
        match self.destination {
            Destination::S3 => is_too_long,
            Destination::Directory if conditions.is_writer_unhealthy() => {
                conditions.now_ms > self.current_at_ms + millis(conditions.interval + WRITER_GRACE)
            }
            Destination::Directory => is_too_long && self.writer == conditions.local_node,
        }
    }
}

impl Tip {
    /// Whether the increments are too many, or together exceed both the base and
    /// `NEW_BASE_BYTES_MIN`.
    pub fn is_too_long(&self) -> bool {
        self.increment_bytes > self.base_bytes.max(NEW_BASE_BYTES_MIN)
            || self.increment_count >= INCREMENTS_MAX
    }
}

impl Conditions {
    fn is_writer_unhealthy(&self) -> bool {
        !self.is_writer_up || self.is_writer_failing
    }
}

impl Chains {
    /// The chains of a destination, with their ids.
    pub fn of(&self, destination: Destination) -> impl Iterator<Item = (u64, &Chain)> {
        let chains = self.by_id.iter().map(|(id, chain)| (*id, chain));
        chains.filter(move |(_, chain)| chain.destination == destination)
    }

    /// Returns the destination's chain whose base is complete, with its id and tip.
    pub fn active(&self, destination: Destination) -> Option<(u64, &Chain, &Tip)> {
        self.of(destination)
            .find_map(|(id, chain)| Some((id, chain, chain.tip.as_ref()?)))
    }

    /// A node's position in the cursor of each chain.
    pub fn positions_of(&self, node: NodeId) -> impl Iterator<Item = Option<Position>> {
        self.by_id
            .values()
            .map(move |chain| chain.cursor.get(&node).copied())
    }
}

impl State {
    pub(super) fn apply_to_chains(&mut self, command: ChainCommand) -> Result<Applied, Refused> {
        let chains = &mut *self.sections.backup_chains;
        let histories = &mut *self.sections.backup_histories;
        let revision_of = |id| chains.by_id.get(&id).map(|chain| chain.revision);

        match command {
            ChainCommand::Begin { id, .. } if revision_of(id).is_some() => Ok(Applied::Unchanged),
            ChainCommand::Begin {
                id,
                destination,
                writer,
                at_ms,
            } => {
                let newest_chain = chains
                    .by_id
                    .values()
                    .max_by_key(|chain| (chain.tip.is_some(), chain.current_at_ms));
                let chain = Chain {
                    destination,
                    writer,
                    revision: 0,
                    cursor: newest_chain
                        .map(|chain| chain.cursor.clone())
                        .unwrap_or_default(),
                    current_at_ms: at_ms,
                    served_requests: chains.request_count,
                    tip: None,
                };
                chains.by_id.insert(id, chain);
                histories
                    .entry(destination)
                    .or_default()
                    .record_chain_start(at_ms);
                Ok(Applied::Created)
            }
            ChainCommand::Advance { id, chain } => {
                if revision_of(id).map(|revision| revision + 1) != Some(chain.revision) {
                    return Err(Reason::VersionChanged.because("the chain has advanced or ended"));
                }
                chains.by_id.retain(|_, other| {
                    other.destination != chain.destination || other.tip.is_none()
                });
                if let Some(tip) = &chain.tip {
                    let history = histories.entry(chain.destination).or_default();
                    history.record_progress(&tip.base_name, chain.current_at_ms, tip.newest_ms);
                }
                chains.by_id.insert(id, *chain);
                Ok(Applied::Changed)
            }
            ChainCommand::End { id, revision }
                if revision.is_none() || revision_of(id) == revision =>
            {
                chains.by_id.remove(&id);
                Ok(Applied::Removed)
            }
            ChainCommand::End { .. } => Ok(Applied::Unchanged),
            ChainCommand::RequestIncrement => {
                chains.request_count += 1;
                Ok(Applied::Changed)
            }
            ChainCommand::ReportDamage {
                destination,
                damage,
            } => {
                chains.by_id.retain(|_, chain| {
                    chain
                        .tip
                        .as_ref()
                        .is_none_or(|tip| tip.base_name != damage.base_name)
                });
                histories
                    .entry(destination)
                    .or_default()
                    .record_damage(damage);
                Ok(Applied::Changed)
            }
            ChainCommand::ClearDamage {
                destination,
                base_name,
            } => {
                histories
                    .entry(destination)
                    .or_default()
                    .clear_damage(&base_name);
                Ok(Applied::Changed)
            }
        }
    }
}

#[cfg(test)]
mod tests;
