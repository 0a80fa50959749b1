//! A mutant is a deliberate bug that breaks one protocol rule, to prove that the simulator detects
//! the violation. Only the simulator's crate enables the feature `mutants`. In production builds,
//! [`Mutant::is_on`] is always false, so the bugs compile away.

/// Each variant's comment describes the faulty behaviour, in these terms:
///
/// - An *owner* is a node that holds a replica of a key.
/// - *R* and *W* are the sizes of the read and write quorums.
/// - A partition's *epoch* is a number that rises when its owners change.
/// - A *purge* removes tombstones, and raises a counter called the *purge floor*. Owners reject
///   data that was read under a lower floor, because that data may include purged keys.
/// - A *sink* delivers a bucket's change log to another system.
/// - A *strong* key is linearizable, through Paxos. A *proposal* has a prepare round, in which the
///   owners *promise* a ballot, and an accept round.
/// - A strong key's *outbox* holds its versions until they are in the change log.
/// - A *site* is a cluster. Two linked sites replicate buckets to each other.
/// - An *object* is an instance of a stateful class in the user's deployed app. Its state is stored
///   under one key, its *row*.
/// - Each node gives its stored changes *sequence numbers*. A backup's *cursor* holds, for each
///   node, the number at which the next incremental backup resumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// A write is acked after only W - 1 owners have stored it.
    AckAtWMinusOne,
    /// A replica acks a write before its fsync.
    SkipTheFsync,
    /// A restarted node keeps its incarnation number, and so reuses the ids of its earlier writes.
    ReuseAnIncarnation,
    /// A read is answered after only R - 1 owners have responded.
    ReadAtRMinusOne,
    /// Reads ask a partition's new owners before those owners have copied its data.
    ReadOnlyTheNewLayout,
    /// A replica accepts requests from an older epoch.
    AcceptAStaleEpoch,
    /// An old owner acks a write that became durable only after the partition's handoff to its new
    /// owners.
    AckAfterHandoff,
    /// A new owner reports that it has copied a partition before the copy is durable.
    ReportSyncedBeforeDurable,
    /// An old owner deletes a partition before the new owners' copies are durable.
    DeleteBeforeHandoffIsDurable,
    /// A read returns a value that fewer than R owners hold, without first writing it to more
    /// owners.
    NoWriteBack,
    /// A merge keeps only one of two concurrent values.
    MergeDropsASibling,
    /// A last-write-wins (LWW) write is acked although it lost to a version with a higher
    /// timestamp.
    LwwAcksLosingWrite,
    /// A node timestamps versions with its own clock instead of the cluster's time.
    StampByTheOwnClock,
    /// When a second owner applies a retried write late, the duplicate gets a fresh timestamp. It
    /// can then overwrite a newer write.
    RaiseALateCopy,
    /// A counter increment that two owners have applied counts twice.
    CountBothCopies,
    /// A hint (a note of a write that an owner has missed) counts towards the write quorum.
    CountAHint,
    /// A tombstone is purged before all owners have it.
    CollectATombstoneEarly,
    /// Anti-entropy overwrites instead of merging.
    RepairOverwrites,
    /// A deposed leader's decision about a scheduled task is applied.
    ObeyADeposedLeader,
    /// A leader's decision about a scheduled task is applied although the task has changed since.
    DecideOnAnOldRevision,
    /// The lease of a task attempt is renewed while the command that revokes the attempt is in
    /// flight.
    RenewARevokedAttempt,
    /// A task's lease is measured from the current time, instead of from when a majority last
    /// confirmed the Raft leader.
    LeaseWithoutAMajority,
    /// A watch notifies clients of a value that one owner holds, before a quorum has that value.
    NotifyBeforeQuorum,
    /// An owner counts towards a write quorum although it was not sent the change log entry.
    AckWithoutChangeLogEntry,
    /// An owner skips the change log entry of a write if it already holds a newer version of the
    /// key.
    SkipLoggingSupersededWrite,
    /// A change log entry is removed as soon as one sink has received it.
    TrimChangeLogEarly,
    /// The initial copy of a bucket to a new sink begins without raising the partitions' epochs.
    SinkCopyInOldEpoch,
    /// A node that lost its disk serves requests after restoring its data from only one other
    /// owner.
    RefillFromOneOwner,
    /// A Paxos proposer counts a rejection as an accept, although the owner has promised a higher
    /// ballot.
    CountRejectionAsAccept,
    /// A single-round read of a strong key counts an owner that has since promised a higher ballot.
    ReadIgnoresPromise,
    /// A proposal that changes nothing is answered after its prepare round, without an accept
    /// round.
    AnswerWithoutAcceptRound,
    /// An owner skips the check of the purge floor if it already stores the key.
    PurgeFloorIgnoresHeldKeys,
    /// After a strong key is purged, an owner ignores the ballot that it had promised for that key.
    PurgeForgetsPromise,
    /// A new owner, or an owner that has lost its disk, copies values without their Paxos promises.
    RefillWithoutPromise,
    /// An owner sends a promise before that promise is durable.
    UnsyncedPromise,
    /// A request is applied again although an earlier proposal of it may have taken effect.
    RetryBlindly,
    /// An owner that accepts a ballot also stores a promise for the next ballot. Reads mistake that
    /// promise for a proposal in progress.
    StoreTheNextPromise,
    /// A proposal that skips the prepare round and changes nothing is answered from the local
    /// state, without an accept round.
    AnswerFromTheCache,
    /// A proposal that skips the prepare round reuses the previous proposal's ballot.
    ReuseABallot,
    /// A node skips the prepare round with an old promise, although it has since made a proposal
    /// that timed out.
    PromiseOutlivesATimeout,
    /// A restarted node skips the prepare round, and builds on its last proposal from before the
    /// restart.
    PromiseOutlivesARestart,
    /// A node skips the prepare round with a promise from an older epoch, although owners may be
    /// new or have lost their disks.
    PromiseOutlivesItsEpoch,
    /// A node skips the prepare round with a promise from before a purge.
    PromiseOutlivesAPurge,
    /// After a prepare round, a proposal uses its ballot as the new value's version, even if the
    /// previous value has a higher version.
    VersionFromTheBallot,
    /// The merge of two map records (CRDTs) keeps an item that one of them has removed.
    MergeRevivesAnItem,
    /// If a counter is deleted and concurrently incremented, the deleted count comes back.
    ForgetARemovedTotal,
    /// A write to a map record is forwarded to a second owner although the first may have applied
    /// it.
    ForwardTwice,
    /// An update of a strongly consistent counter field ignores the requested lower bound.
    IgnoreABound,
    /// A node uses the same actor id (writer id) for a removed bucket and for a new bucket of the
    /// same name.
    OneActorForAllBuckets,
    /// When two sites are first linked, a bucket that holds only tombstones is treated as empty.
    LinkIgnoresDeletes,
    /// A site purges a deleted record while the other site may still increment the record's
    /// counter.
    PurgeARemovedCounter,
    /// The garbage collector of file chunks reads a file's metadata row before it lists the chunks,
    /// instead of after.
    ChunkGcReadsMetadataFirst,
    /// An upload is committed as a file's current version, although the file's metadata row no
    /// longer lists that upload.
    CommitADroppedUpload,
    /// An uploader deletes its chunks although its commit may have taken effect.
    DeleteAfterAnUnknownCommit,
    /// An object's row is overwritten even if it has changed since it was read.
    CommitWithoutTheETag,
    /// A call of an object is answered before its row is written.
    AnswerBeforeTheCommit,
    /// An object's pending writes to buckets and queues (puts) are removed from its row before they
    /// are delivered.
    ClearPutsEarly,
    /// An object's timer is cleared although its `wake` method has thrown.
    LoseAFailedTimer,
    /// An object with undelivered puts (writes to buckets and queues) refuses every call, even a
    /// call that would unblock their delivery.
    BacklogRefusesEveryCall,
    /// A repeated call of an object runs again despite its idempotency key.
    IgnoreIdempotencyKey,
    /// A read-only call of an object is answered from the local replica alone.
    TrustTheLocalRow,
    /// A node leases a queued job to a worker based on its local replica, without a Paxos proposal.
    DequeueFromLocalReplica,
    /// A worker's receipt (proof of its lease on a job) stays valid after the job is leased again.
    AcceptAStaleReceipt,
    /// A dequeue skips the first job of an ordered job group while that job is running or delayed.
    SkipTheFirstJob,
    /// Enqueuing a job restarts the lease of the group's running job.
    PutRenewsTheLease,
    /// An owner writes the outbox of its local replica to the change log, although Paxos may never
    /// choose that state.
    LogUnchosenVersions,
    /// Trimming an outbox empties the whole outbox, including versions that are not logged yet.
    TrimUnloggedVersions,
    /// A deleted strong key is purged although its outbox is not empty.
    PurgeWithAnOutbox,
    /// While a bucket is first copied to a new sink, a strong key is read without running a
    /// proposal. So an unfinished earlier proposal stays undecided.
    SinkCopySkipsProposal,
    /// After a restart, a node assigns sequence numbers that a backup's cursor has already passed.
    ReuseSequenceNumbers,
    /// A node resumes from a backup's cursor although its storage index has since been replaced.
    TrustAnyPosition,
    /// A tombstone is purged before an incremental backup has saved the deletion.
    PurgeAheadOfTheCursor,
    /// An incremental backup merges only the changed copies of a key, and ignores the unchanged
    /// copies on other owners.
    MergeOnlyListedCopies,
    /// An incremental backup merges the copy of a node that does not count towards the read quorum.
    MergeAnUnsyncedCopy,
    /// An incremental backup omits a changed key if any one owner's copy of it is unchanged.
    SkipAnyUnlistedKey,
    /// A backup's cursor advances past a write that is on too few owners, so that a later read
    /// quorum may miss it.
    PassAnUnreplicatedCopy,
    /// An incremental backup omits a repaired copy even if read and write quorums do not overlap.
    AssumeQuorumsOverlap,
    /// After a full copy, a standby follows from the cursor of the last segment instead of the first.
    FollowFromTheLastSegment,
    /// A standby commits a transfer although another has been committed since that one began.
    CommitAnOutdatedTransfer,
    /// A standby takes over although its last commit is only partly merged.
    PromoteBeforeTheMerge,
    /// A switch completes without an increment from the closed primary.
    SwitchWithoutTheLastIncrement,
    /// A former primary purges deletions that it has yet to save as unsent.
    PurgeUnsentDeletions,
}

#[cfg(not(feature = "mutants"))]
impl Mutant {
    /// Always false in production builds.
    #[inline]
    pub const fn is_on(self) -> bool {
        false
    }
}

#[cfg(feature = "mutants")]
thread_local! {
    static ACTIVE_MUTANT: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

#[cfg(feature = "mutants")]
impl Mutant {
    /// Whether this mutant is active in this thread's simulation.
    #[inline]
    pub fn is_on(self) -> bool {
        ACTIVE_MUTANT.with(|active| active.get() == Some(self))
    }

    /// Sets the active mutant of this thread. `None` turns it off.
    pub fn set_active(mutant: Option<Self>) {
        ACTIVE_MUTANT.with(|active| active.set(mutant));
    }
}
