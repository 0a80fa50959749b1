//! Creates ("mints") new versions of keys. `Keys::mint` handles single-node writes, replicated
//! writes, writes that are reapplied with a higher timestamp, and imported rows.
//!
//! - An *object* is the stored state of a key: its concurrent values (*siblings*) and its causal
//!   history.
//! - A *dot* is the unique id of one write, and a *stamp* is its hybrid logical clock timestamp.
//! - A bucket's *change log* records its writes for delivery to external systems (*sinks*).

use std::sync::Arc;

use crate::Keys;
use crate::entries::LogEntry;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, Incarnation, NodeId};
use ringfort_base::limits::{IDEMPOTENCY_KEY_TTL, OP_ID_GRACE};
use ringfort_base::rng;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_proto::change_log::change::{Cause, LoggedChange};
use ringfort_proto::change_log::entry::{self, Addressees};
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::{Actor, Context, Dot};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::map::AddNotePolicy;
use ringfort_proto::kv::object::apply::ApplyOutcome;
use ringfort_proto::kv::object::{
    Action, DedupClock, NewVersion, Object, Stamp, Update, apply, restored,
};
use ringfort_proto::level::FormatLevel;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::{Decision, NextVersion, PendingCommit};

/// How an update is applied.
#[derive(Clone, Copy)]
pub enum MintRule<'a> {
    /// Apply the update with a fresh timestamp.
    Always,
    /// Apply the update with this timestamp, even if the stored version has a higher one.
    WithTimestamp(Stamp),
    /// Skip the update if the stored object passes this test.
    SkipIf(&'a dyn Fn(&Object) -> bool),
    /// Apply the update again with a timestamp above `stamp`, the timestamp of a version on another
    /// replica.
    AboveTimestamp {
        stamp: Stamp,
        /// If the write is a retry, the version that its earlier attempt created.
        earlier_attempt: Option<Dot>,
    },
}

/// The version that a write has created.
pub struct Version {
    /// The key's whole object, including this version.
    pub object: Arc<Object>,
    pub dot: Dot,
    /// The causal context that a client sends back to replace this version.
    pub context: Context,
    pub stamp: Stamp,
    /// Whether an earlier attempt of the same operation created the version.
    pub is_retry: bool,
    /// The siblings that the version replaced. They are recorded only for the change log of a
    /// `siblings` bucket.
    pub replaced_versions: Vec<(Stamp, Dot)>,
    /// The entry for the change log. `None` if the bucket has no sink, or if this node has already
    /// acknowledged an earlier attempt.
    pub(crate) log_entry: Option<Box<LogEntry>>,
}

impl Version {
    /// Describes this version for the change log.
    fn to_logged_change(&self, index_key: &IndexKey, update: &Update) -> LoggedChange {
        if update.kind == Kind::Map {
            let key = Blob(index_key.user_key().to_vec().into());
            return LoggedChange::for_map_write(
                key,
                (self.stamp, self.dot),
                Cause::Write(update.op_id),
                WallTime::now().as_millis(),
            );
        }

        let stored_sibling = self
            .object
            .siblings
            .iter()
            .find(|sibling| sibling.dot == self.dot)
            .cloned();
        LoggedChange {
            key: Blob(index_key.user_key().to_vec().into()),
            version: stored_sibling.unwrap_or_else(|| {
                apply::new_sibling(update, self.dot, self.stamp, self.stamp.0 >> 16)
            }),
            replaced_versions: self.replaced_versions.clone(),
            cause: Cause::Write(update.op_id),
            logged_ms: WallTime::now().as_millis(),
        }
    }
}

/// Returns the siblings of `old` that `new` no longer has.
fn replaced_siblings(old: &Object, new: &Object) -> Vec<(Stamp, Dot)> {
    let removed_siblings = old
        .siblings
        .iter()
        .filter(|sibling| new.siblings.iter().all(|other| other.dot != sibling.dot));
    removed_siblings
        .map(|sibling| (sibling.stamp, sibling.dot))
        .collect()
}

/// The result of [`Keys::mint`]: an update that is in this node's journal, or queued for it.
pub(super) struct MintOutcome {
    /// `None` if the [`MintRule`] left the key as it is.
    pub version: Option<Version>,
    /// The journal's pending sync. `None` if there is nothing to wait for.
    pub pending_commit: Option<PendingCommit>,
}

impl Keys {
    /// Reads the key, applies the update and queues the result for the journal, all under the
    /// partition's lock.
    ///
    /// `view` is this node's copy of the cluster's configuration. The change log entry is addressed
    /// to the sinks in `view`, and the write must reach its quorum under the same view. A caller
    /// that switches to a view with other sinks must call `recreate_log_entry`.
    pub(crate) fn mint(
        &self,
        view: &View,
        key: &IndexKey,
        update: &Update,
        rule: MintRule<'_>,
    ) -> Result<MintOutcome, NodeError> {
        if !view.state.accepts_writes_to(key.bucket()) {
            return Err(NodeError::SiteClosed(view.state.sections.standby.closure()));
        }

        let log_target = view.change_log_of(key.bucket());
        let space_check =
            self.check_space_for_write(key, update, rule, log_target.map(|(log, _)| log));

        let (pending_commit, version) = self.0.store.update(key, |old, next| {
            let new_version = self.next_version_for_rule(rule, view, key, update, next);
            let dot = Dot {
                actor: new_version.actor,
                counter: new_version.counter,
            };

            let outcome = match rule {
                MintRule::SkipIf(should_skip) if old.is_some_and(should_skip) => {
                    return Decision::AwaitDurable(Ok(None));
                }
                MintRule::Always | MintRule::WithTimestamp(_) | MintRule::SkipIf(_) => {
                    apply::apply(old, update, new_version)
                }
                MintRule::AboveTimestamp {
                    stamp,
                    earlier_attempt,
                } => {
                    let empty_object = Object::default();
                    let old = old.unwrap_or(&empty_object);
                    if earlier_attempt.is_some_and(|earlier_dot| {
                        !apply::may_remint_duplicate(old, update, earlier_dot)
                    }) {
                        return Decision::Keep(Ok(None));
                    }
                    let (object, context, stamp) = apply::remint(old, update, stamp, new_version);
                    ApplyOutcome::Applied {
                        object,
                        context,
                        stamp,
                    }
                }
            };

            match (outcome, space_check) {
                // Only a write that changes the object needs space. A retry of a stored write thus
                // succeeds even on a full disk.
                (ApplyOutcome::Applied { .. }, Err(no_space)) => Decision::Keep(Err(no_space)),
                (
                    ApplyOutcome::Applied {
                        object,
                        context,
                        stamp,
                    },
                    Ok(()),
                ) => {
                    let object = Arc::new(object);
                    let replaced_versions = match old {
                        Some(old) if log_target.is_some() && update.kind == Kind::Siblings => {
                            replaced_siblings(old, &object)
                        }
                        Some(_) | None => Vec::new(),
                    };
                    let version = Version {
                        object,
                        dot,
                        context,
                        stamp,
                        is_retry: false,
                        replaced_versions,
                        log_entry: None,
                    };
                    self.store_decision(key, update, log_target, version)
                }
                (ApplyOutcome::Duplicate { context, stamp }, _) => {
                    let Some((object, dot)) = old.and_then(|old| earlier_write(old, update)) else {
                        return Decision::AwaitDurable(Err(NodeError::Unconfirmed));
                    };
                    let version = Version {
                        object,
                        dot,
                        context,
                        stamp,
                        is_retry: true,
                        replaced_versions: Vec::new(),
                        log_entry: None,
                    };

                    // No new log entry is needed if this node has acknowledged an earlier attempt,
                    // because that attempt logged the write.
                    let response_key = (key.bucket(), update.op_id);
                    let log_target = match log_target {
                        Some(_) if self.0.recent_responses.find(response_key).is_some() => None,
                        log_target => log_target,
                    };
                    self.store_decision(key, update, log_target, version)
                }
                (ApplyOutcome::Refused(refusal), _) => Decision::Keep(Err(refusal.into())),
            }
        })?;

        Ok(MintOutcome {
            version: version?,
            pending_commit,
        })
    }

    /// Like [`Self::next_version`], but uses the timestamp that `rule` prescribes, if any, and
    /// respects the bucket's `timestamp_floor`.
    fn next_version_for_rule(
        &self,
        rule: MintRule<'_>,
        view: &View,
        key: &IndexKey,
        update: &Update,
        next: NextVersion,
    ) -> NewVersion {
        // A restore may have set a lower bound for the bucket's timestamps. Treat it like the
        // timestamp of a purged tombstone, so that a key without a stored version gets a higher
        // one.
        let timestamp_floor = view.state.timestamp_floor(key.bucket());
        let next = NextVersion {
            highest_purged_timestamp: next.highest_purged_timestamp.max(timestamp_floor),
            ..next
        };
        let fixed_stamp = match rule {
            MintRule::WithTimestamp(stamp) => Some(stamp),
            MintRule::Always | MintRule::SkipIf(_) | MintRule::AboveTimestamp { .. } => None,
        };

        NewVersion {
            fixed_stamp,
            ..self.next_version(view, key, update, next)
        }
    }

    fn check_space_for_write(
        &self,
        key: &IndexKey,
        update: &Update,
        rule: MintRule<'_>,
        log_bucket: Option<BucketId>,
    ) -> Result<(), NodeError> {
        // `AboveTimestamp` only raises the timestamp of a write that is already stored. That must
        // succeed even on a full disk.
        if matches!(rule, MintRule::AboveTimestamp { .. }) {
            return Ok(());
        }

        if let Some(log_bucket) = log_bucket {
            self.check_log_not_full(log_bucket)?;
        }

        // A full disk still accepts deletes and the sinks' delivery progress records, because both
        // let the node free space later.
        let is_progress_record = entry::is_log_bucket(key.bucket())
            && key.user_key().first() == Some(&entry::PROGRESS_KEY_TAG);
        if update.action == Action::Delete || is_progress_record {
            Ok(())
        } else {
            self.0.disk.check_accepts_writes()
        }
    }

    /// Decides what the store writes:
    ///
    /// - the object, unless an earlier attempt has stored it;
    /// - a change log entry, if `log_target` is given.
    ///
    /// A retry may need the entry even though the object is already stored, because the object may
    /// have arrived through replica repair, which does not carry log entries.
    fn store_decision(
        &self,
        key: &IndexKey,
        update: &Update,
        log_target: Option<(BucketId, Addressees)>,
        mut version: Version,
    ) -> Decision<Result<Option<Version>, NodeError>> {
        let object = (!version.is_retry).then(|| Arc::clone(&version.object));
        let Some(log_target) = log_target else {
            return match object {
                Some(object) => Decision::Store(object, Ok(Some(version))),
                None => Decision::AwaitDurable(Ok(Some(version))),
            };
        };

        let log_entry = self.new_log_entry(
            log_target,
            key.partition(),
            &version.to_logged_change(key, update),
        );
        let key_and_object = Box::new((log_entry.key.clone(), Arc::clone(&log_entry.object)));
        version.log_entry = Some(Box::new(log_entry));
        Decision::LogAndStore(key_and_object, object, Ok(Some(version)))
    }

    /// Replaces the version's log entry with one that is addressed to the sinks in `log_target`.
    /// This is needed if a sink was added after the version was created.
    pub(super) fn recreate_log_entry(
        &self,
        log_target: (BucketId, Addressees),
        key: &IndexKey,
        update: &Update,
        version: &mut Version,
    ) -> Result<Option<PendingCommit>, NodeError> {
        let log_entry = self.new_log_entry(
            log_target,
            key.partition(),
            &version.to_logged_change(key, update),
        );
        let (pending_commit, ()) = self.0.store.update(&log_entry.key, |_, _| {
            Decision::Store(Arc::clone(&log_entry.object), ())
        })?;
        version.log_entry = Some(Box::new(log_entry));
        Ok(pending_commit)
    }

    /// Builds the object of a restored key, for the caller to merge into the key's replicas. The
    /// object's dots count from 1, so they get a new random actor (writer id). With this node's
    /// usual actor, they would collide with its other dots.
    pub(super) fn mint_restored(
        &self,
        key: &IndexKey,
        kind: Kind,
        values: &[Action],
    ) -> Result<Object, NodeError> {
        let random_incarnation = rng::nonzero_u64().map_err(NodeError::io("restoring a key"))?;
        let actor = Actor {
            node: self.local_node(),
            incarnation: Incarnation(random_incarnation),
        };

        let now_ms = WallTime::now().as_millis();
        let view = self.view();
        let stamp_floor = view.state.timestamp_floor(key.bucket());
        let stamp = Stamp::after(
            self.version_clock_ms(&view, key.bucket()),
            self.0
                .store
                .highest_purged_timestamp(key.partition())
                .max(stamp_floor),
        );
        Ok(restored::build_object(kind, values, actor, stamp, now_ms)?)
    }

    fn next_version(
        &self,
        view: &View,
        key: &IndexKey,
        update: &Update,
        NextVersion {
            counter,
            highest_purged_timestamp,
        }: NextVersion,
    ) -> NewVersion {
        NewVersion {
            actor: self.0.store.actor().in_bucket(key.bucket()),
            counter,
            cluster_time_ms: self.version_clock_ms(view, key.bucket()),
            fixed_stamp: None,
            now_ms: WallTime::now().as_millis(),
            clock_lag_ms: if update.action.ttl_ms().is_some() {
                self.0.cluster.local_clock_lag_ms()
            } else {
                0
            },
            highest_purged_stamp: highest_purged_timestamp,
            dedup_clock: current_dedup_clock(),
            add_note_policy: if update.kind == Kind::Map {
                self.add_note_policy(view, key)
            } else {
                AddNotePolicy::NoNotes
            },
        }
    }

    /// Returns the wall-clock time from which the bucket's new timestamps are derived. If the
    /// bucket is replicated with a linked remote cluster, the time includes the clock offset
    /// between the two clusters.
    pub fn version_clock_ms(&self, view: &View, bucket: BucketId) -> u64 {
        let offset_ms = if view.is_linked_bucket(bucket) {
            view.state.sections.site.clock_offset_ms
        } else {
            0
        };
        self.0
            .cluster
            .version_timestamp_ms()
            .saturating_add_signed(offset_ms)
    }

    /// Decides how long a value in a `map` bucket retains its *add notes*. An add note remembers a
    /// counter increment that was sent with an idempotency key, so that a retried increment is not
    /// counted twice.
    fn add_note_policy(&self, view: &View, key: &IndexKey) -> AddNotePolicy {
        let Some(bucket_info) = view.bucket_info(key.bucket()) else {
            return AddNotePolicy::NoNotes;
        };
        if view.state.level() < FormatLevel::FOUR {
            return AddNotePolicy::NoNotes;
        }

        // A note may expire together with the write's deduplication record only if every owner
        // (replica) has been up for a whole `IDEMPOTENCY_KEY_TTL`. An owner that was unreachable
        // may have applied the same increment, and may replicate it after that record has expired.
        let up_since_cutoff_ms = MonotonicTime::now()
            .as_millis()
            .saturating_sub(time::millis(IDEMPOTENCY_KEY_TTL));
        let peers = self.0.cluster.peer_status();
        let has_stayed_up = |owner: NodeId| {
            owner == self.local_node()
                || peers.get(&owner).is_some_and(|peer| {
                    peer.status == Status::Up && peer.status_since_ms <= up_since_cutoff_ms
                })
        };

        let have_all_stayed_up = view
            .assignment(key.partition())
            .write_owners(bucket_info.replication)
            .all(has_stayed_up);
        if have_all_stayed_up && !view.is_linked_bucket(key.bucket()) {
            AddNotePolicy::DropWithDedupRecord
        } else {
            AddNotePolicy::OutliveDedupRecord
        }
    }
}

/// Returns the clock for expiring the stored operation ids that deduplicate retries. It holds the
/// current monotonic time, and whether this process has just started.
pub fn current_dedup_clock() -> DedupClock {
    let now = MonotonicTime::now();
    DedupClock {
        now_ms: now.as_millis(),
        has_just_started: now.since(MonotonicTime::origin()) < OP_ID_GRACE,
    }
}

/// For a retried `update`, returns a copy of the stored object and the earlier attempt's dot.
fn earlier_write(stored_object: &Object, update: &Update) -> Option<(Arc<Object>, Dot)> {
    let dedup_record = stored_object
        .dedup_records
        .iter()
        .find(|record| record.op_id == update.op_id)?;
    Some((Arc::new(stored_object.clone()), dedup_record.dot))
}
