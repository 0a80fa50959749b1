//! A mutant is a deliberate bug that breaks one protocol rule, to prove that the simulator detects
//! the violation. Only the simulator's crate enables the feature `mutants`. In production builds
//! the switches are constants and compile away.

/// Each variant's comment describes the faulty behaviour. An owner is a node that holds a replica
/// of a key, and R and W are the sizes of the read and write quorums. A partition's epoch rises
/// when its owners change. A sink delivers a bucket's change log to another system. A promise is a
/// Paxos promise. An object is a stateful object of the deployed app, stored in one row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// A write is acked with one owner too few.
    AckAtWMinusOne,
    /// A replica acks what it has not synced.
    SkipTheFsync,
    /// A restarted node reuses its actor id (node and incarnation), under which it numbers its
    /// writes.
    ReuseAnIncarnation,
    /// A read is answered with one owner too few.
    ReadAtRMinusOne,
    /// Reads ask a partition's new owners before those owners have copied its data.
    ReadOnlyTheNewLayout,
    /// A replica accepts requests from an older epoch.
    AcceptAStaleEpoch,
    /// A replica acks a write that became durable after it handed the partition to its new owners.
    CountWhatCameTooLate,
    /// A new owner counts as having copied a partition before the copy is durable.
    SyncedBeforeItIsDurable,
    /// An old owner deletes a partition before the new owners' copies are durable.
    ForgetBeforeTheReceiverIsDurable,
    /// A read returns a value that fewer than R owners hold, without first writing it to more
    /// owners.
    NoWriteBack,
    /// A merge keeps only one of two concurrent values.
    MergeDropsASibling,
    /// A write that lost to a version with a higher timestamp is acked.
    LwwAcksALoser,
    /// A node timestamps versions with its own clock instead of the cluster's time.
    StampByTheOwnClock,
    /// The second copy of a retried write gets a timestamp above that of the stored version.
    RaiseALateCopy,
    /// A counter increment that two owners have applied counts twice.
    CountBothCopies,
    /// An owner for which only a hint (a note of the missed write) was stored counts as holding the
    /// write.
    CountAHint,
    /// A tombstone is purged before all owners have it.
    CollectATombstoneEarly,
    /// Anti-entropy overwrites instead of merging.
    RepairOverwrites,
    /// A leader's decision about a scheduled task is applied although a later leader has announced
    /// itself.
    ObeyADeposedLeader,
    /// A leader's decision about a scheduled task is applied although the task has changed since.
    DecideOnAnOldRevision,
    /// The lease of a task attempt is renewed while the command that revokes the attempt is in
    /// flight.
    RenewARevokedTry,
    /// A task's lease is measured from the current time, not from when a majority confirmed the
    /// leader.
    LeaseWithoutAMajority,
    /// A watch notifies clients of a value that one owner holds, before a quorum has that value.
    AnnounceBeforeItIsSettled,
    /// An owner counts towards a write quorum although it was not sent the change log entry.
    AckWithoutTheEntry,
    /// An owner that holds a later write of the key does not store the change log entry of an
    /// earlier write.
    SkipTheEntryOfAnOvertakenWrite,
    /// A change log entry is removed as soon as one sink has received it.
    TrimTooEarly,
    /// The initial copy for a new sink begins without raising the partitions' epochs.
    CopyInTheOldEpoch,
    /// A node that lost its disk serves after copying from only one other owner.
    RefillFromOneOwner,
    /// A Paxos proposer counts a rejection as an accept, although the owner has promised a higher
    /// ballot.
    CountAnyAccept,
    /// A read in one round counts an owner that has promised a higher ballot.
    ReadIgnoresPromise,
    /// A proposal that changes nothing is answered after its first round.
    RefuseWithoutAccept,
    /// The purge floor, which rejects copies read before a purge, is checked only for keys that the
    /// owner does not hold.
    FloorOnlyWhereEmpty,
    /// The promise of a purged key is ignored.
    PurgeForgetsPromise,
    /// A new owner, or an owner that has lost its disk, copies values without their Paxos promises.
    RefillWithoutPromise,
    /// An owner answers with a promise that it has not synced.
    UnsyncedPromise,
    /// A request is applied again although an earlier proposal of it may have taken effect.
    RetryBlindly,
    /// An accept stores the promise for the next ballot, which a read mistakes for a proposal in
    /// progress.
    StoreTheNextPromise,
    /// A proposal that changes nothing is answered from the cached state alone.
    AnswerFromTheCache,
    /// A proposal without a first round reuses the previous proposal's ballot.
    ReuseABallot,
    /// A node still uses the promise from its last chosen proposal to skip the first round,
    /// although a later proposal has timed out.
    PromiseOutlivesATimeout,
    /// A restarted node builds on its own last proposal on disk.
    PromiseOutlivesARestart,
    /// A node uses its promise with owners that are new or have lost their disks.
    PromiseOutlivesItsEpoch,
    /// A node uses its promise under a higher purge floor.
    PromiseOutlivesAPurge,
    /// A proposal with two rounds takes its version from its ballot alone, without raising it above
    /// the earlier versions.
    VersionFromTheBallot,
    /// The merge of two records keeps an item that one side has removed.
    MergeRevivesAnItem,
    /// A counter increment that is concurrent with a removal brings the whole removed total back.
    ForgetARemovedTotal,
    /// A write to a record is forwarded to a second owner although the first may have applied it.
    ForwardTwice,
    /// A strongly consistent counter field ignores its lower bound, `least`.
    IgnoreABound,
    /// A node writes as the same actor in a bucket and in a later bucket of the same name.
    OneActorForAllBuckets,
    /// The first link between two sites treats a bucket with only deleted keys as empty.
    LinkIgnoresDeletes,
    /// A site purges a deleted record while the other site may still increment the record's
    /// counter.
    PurgeARemovedCounter,
    /// The garbage collector of file chunks reads a file's metadata row before it lists the chunks,
    /// instead of after.
    SweepReadsTheRowFirst,
    /// An upload becomes the file's current version although the file's metadata row no longer
    /// lists it.
    CommitADroppedUpload,
    /// An uploader deletes its chunks although its commit may have taken effect.
    DeleteAfterAnUnknownCommit,
    /// An object's row is overwritten even if it has changed since it was read.
    CommitWithoutTheETag,
    /// A call of an object is answered before its row is written.
    AnswerBeforeTheCommit,
    /// An object's outgoing puts are removed from its row before they are delivered.
    ClearPutsEarly,
    /// An object's timer is cleared although its `wake` method has thrown.
    LoseAFailedTimer,
    /// An object with undelivered puts refuses every call, even a call that would let those puts be
    /// delivered.
    BacklogRefusesEveryCall,
    /// A repeated call runs again despite its idempotency key (`once`).
    ForgetAOnceKey,
    /// A call that writes nothing is answered from the local replica alone.
    TrustTheLocalRow,
    /// A node hands out a job from its own replica, without a Paxos proposal.
    TakeFromTheOwnCopy,
    /// A worker's receipt (proof of its lease on a job) stays valid after its job was handed out
    /// again.
    CountAStaleReceipt,
    /// A dequeue skips the first job of a group while that job is running or delayed.
    SkipTheFirstJob,
    /// Enqueuing a job restarts the lease of the group's running job.
    PutRenewsTheLease,
    /// An owner moves the outbox (versions waiting for the change log) of its own copy to the log,
    /// although Paxos may never choose that copy.
    LogWhatIsOnlyAccepted,
    /// Trimming an outbox empties the whole outbox, including versions that are not logged yet.
    TrimWhatIsNotLogged,
    /// A deleted strong key is purged with its outbox.
    PurgeWithAnOutbox,
    /// A new sink's copy reads a strong key in one round, which leaves an earlier proposal
    /// undecided.
    CopyWithoutSettling,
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
