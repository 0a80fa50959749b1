//! Each mutant breaks one rule, to prove that the simulator notices. Only the simulator's crate has
//! the feature `mutants`. In the product the switches are constants and compile away.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// A write is acked with one owner too few.
    AckAtWMinusOne,
    /// A replica acks what it has not synced.
    SkipTheFsync,
    /// A restarted node reuses its actor.
    ReuseAnIncarnation,
    /// A read is answered with one owner too few.
    ReadAtRMinusOne,
    /// Reads ask the new owners before they are synced.
    ReadOnlyTheNewLayout,
    /// A replica takes requests of an older epoch.
    AcceptAStaleEpoch,
    /// A replica acks a write that became durable after it handed the partition to its new owners.
    CountWhatCameTooLate,
    /// A partition counts as merged before its data is durable.
    SyncedBeforeItIsDurable,
    /// An old owner forgets a partition before the new ones are durable.
    ForgetBeforeTheReceiverIsDurable,
    /// A value that fewer than R owners hold is answered without writing it back.
    NoWriteBack,
    /// Of two concurrent values a merge keeps one.
    MergeDropsASibling,
    /// A write that lost to a higher stamp is acked.
    LwwAcksALoser,
    /// A node stamps versions by its own clock.
    StampByTheOwnClock,
    /// The second copy of a retried write is stamped above whatever it meets.
    RaiseALateCopy,
    /// An add that two owners have applied counts twice.
    CountBothCopies,
    /// An owner that only got a hint counts as holding the write.
    CountAHint,
    /// A tombstone is purged before all owners have it.
    CollectATombstoneEarly,
    /// Anti-entropy overwrites instead of merging.
    RepairOverwrites,
    /// A decision about a task counts although a later leader has announced itself.
    ObeyADeposedLeader,
    /// A decision about a task counts although the task has changed since.
    DecideOnAnOldRevision,
    /// A try is renewed while the command that revokes it is in flight.
    RenewARevokedTry,
    /// A lease counts from now, not from when a majority confirmed the leader.
    LeaseWithoutAMajority,
    /// A watch announces what one owner holds, before a quorum has it.
    AnnounceBeforeItIsSettled,
    /// An owner counts for a write although it was not sent the log entry.
    AckWithoutTheEntry,
    /// An owner that holds a later write of the key does not store the log entry.
    SkipTheEntryOfAnOvertakenWrite,
    /// A log entry is removed when one sink has it.
    TrimTooEarly,
    /// A new sink's copy begins without new epochs.
    CopyInTheOldEpoch,
    /// A node that lost its disk serves after merging one other owner.
    RefillFromOneOwner,
    /// A proposer counts an owner that has promised a higher ballot.
    CountAnyAccept,
    /// A read in one round counts an owner that has promised a higher ballot.
    ReadIgnoresPromise,
    /// A proposal that changes nothing is answered after its first round.
    RefuseWithoutAccept,
    /// The purge floor is checked only where nothing is held.
    FloorOnlyWhereEmpty,
    /// The promise of a purged key is ignored.
    PurgeForgetsPromise,
    /// A new or refilled owner takes values without their promises.
    RefillWithoutPromise,
    /// An owner answers with a promise that it has not synced.
    UnsyncedPromise,
    /// A request is applied again although an earlier proposal of it may have taken effect.
    RetryBlindly,
    /// An accept stores the promise for the next ballot, which a read takes for a proposal in
    /// progress.
    StoreTheNextPromise,
    /// A proposal that changes nothing is answered from the cached state alone.
    AnswerFromTheCache,
    /// A proposal without a first round has the ballot of the previous one.
    ReuseABallot,
    /// A node keeps its promise although a later proposal has timed out.
    PromiseOutlivesATimeout,
    /// A restarted node builds on its own last proposal on disk.
    PromiseOutlivesARestart,
    /// A node uses its promise with new or refilled owners.
    PromiseOutlivesItsEpoch,
    /// A node uses its promise under a higher purge floor.
    PromiseOutlivesAPurge,
    /// A proposal with two rounds takes its version from its ballot alone.
    VersionFromTheBallot,
    /// The merge of two records keeps an item that one side has removed.
    MergeRevivesAnItem,
    /// An add that is concurrent with a removal brings the whole removed total back.
    ForgetARemovedTotal,
    /// A write to a record goes to a second owner while the first may have it.
    ForwardTwice,
    /// A strong field ignores `least`.
    IgnoreABound,
    /// A node writes as the same actor in a bucket and in its successor of the same name.
    OneActorForAllBuckets,
    /// A first link takes a bucket with only deleted keys for an empty one.
    LinkIgnoresDeletes,
    /// A site purges a deleted record while the other may still add to its counter.
    PurgeARemovedCounter,
    /// The sweeper of files reads a row before it lists the chunks.
    SweepReadsTheRowFirst,
    /// An upload becomes current although its row has dropped it.
    CommitADroppedUpload,
    /// An uploader deletes its chunks although its commit may have taken effect.
    DeleteAfterAnUnknownCommit,
    /// An object's row is written whatever it has become since the read.
    CommitWithoutTheETag,
    /// A call of an object is answered before its row is written.
    AnswerBeforeTheCommit,
    /// An object's puts leave its row although they are not delivered.
    ClearPutsEarly,
    /// A `wake` that throws uses the timer up.
    LoseAFailedTimer,
    /// An object with undelivered puts refuses even the call that would make room for them.
    BacklogRefusesEveryCall,
    /// A repeated call runs again in spite of its `once` key.
    ForgetAOnceKey,
    /// A call that writes nothing is answered from the local replica alone.
    TrustTheLocalRow,
    /// A node hands out a job from its own copy, without a proposal.
    TakeFromTheOwnCopy,
    /// A receipt stays valid after its job was handed out again.
    CountAStaleReceipt,
    /// A take passes over the first job of a group while that runs or is delayed.
    SkipTheFirstJob,
    /// A put starts the lease of the group's running job again.
    PutRenewsTheLease,
    /// An owner logs the outbox of its own copy, which may never be chosen.
    LogWhatIsOnlyAccepted,
    /// A trim empties the whole outbox.
    TrimWhatIsNotLogged,
    /// A deleted strong key is purged with its outbox.
    PurgeWithAnOutbox,
    /// A new sink's copy reads a strong key in one round, which leaves an earlier proposal
    /// undecided.
    CopyWithoutSettling,
}

#[cfg(not(feature = "mutants"))]
impl Mutant {
    /// Always false in the product.
    #[inline]
    pub const fn is_on(self) -> bool {
        false
    }
}

#[cfg(feature = "mutants")]
thread_local! {
    static ON: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

#[cfg(feature = "mutants")]
impl Mutant {
    /// Whether this rule is broken in this thread's simulation.
    #[inline]
    pub fn is_on(self) -> bool {
        ON.with(|on| on.get() == Some(self))
    }

    /// Breaks one rule, or none, in this thread from now on.
    pub fn switch(which: Option<Self>) {
        ON.with(|on| on.set(which));
    }
}
