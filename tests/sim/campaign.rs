//! Many runs: until one breaks a promise, or so many have shown that they do not.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::check::Promise;
use crate::faults::Fault;
use crate::world::files::FileCounts;
use crate::world::objects::ObjectCounts;
use crate::world::queues::QueueCounts;
use crate::world::{Plan, Report, run};
use ringfort_proto::mutant::Mutant;

/// Of a hundred runs at most so many may be rejected, because a fault of theirs never hit.
const REJECTED_PERCENT_MAX: u64 = 20;

/// What many runs came to.
#[derive(Debug, Default)]
pub struct Campaign {
    /// Runs in which every fault of theirs hit.
    pub accepted: u64,
    /// Runs that have shown nothing.
    pub rejected: u64,
    /// The first run in which a promise was broken.
    pub violation: Option<(u64, Report)>,
    simulated: Duration,
    took: Duration,
    events: u64,
    checked: u64,
    acked: u64,
    /// Tombstones that went.
    pub purged: u64,
    /// Objects that were moved because two owners did not hold the same.
    pub repaired: u64,
    /// Events that the caching programs got.
    pub announced: u64,
    /// Their entries that were checked.
    pub cached: u64,
    /// Entries that receivers got.
    pub delivered: u64,
    /// Writes to records that were read beside a removal which had not seen them.
    pub outlived_a_removal: u64,
    /// Payments that the bound of a strong field refused.
    pub refused_payments: u64,
    pub files: FileCounts,
    has_files: bool,
    pub objects: ObjectCounts,
    has_objects: bool,
    pub queues: QueueCounts,
    has_queues: bool,
    pub leftovers: u64,
    pub lost_versions: usize,
    has_outboxes: bool,
    is_strong: bool,
    has_maps: bool,
}

impl Campaign {
    /// Runs seeds from `from` on until `count` of them are accepted or a promise is broken.
    pub fn run(from: u64, count: u64, mutant: Option<Mutant>) -> Self {
        Self::of(from, count, mutant, None)
    }

    /// The same with these faults in every run.
    pub fn of(from: u64, count: u64, mutant: Option<Mutant>, faults: Option<&[Fault]>) -> Self {
        Self::against(from, count, mutant, faults, None)
    }

    /// The same, looking for one broken promise only.
    pub fn against(
        from: u64,
        count: u64,
        mutant: Option<Mutant>,
        faults: Option<&[Fault]>,
        looks_for: Option<Promise>,
    ) -> Self {
        Self::like(
            &Plan {
                seed: from,
                faults: faults.map(<[Fault]>::to_vec),
                mutant,
                looks_for,
                ..Plan::default()
            },
            count,
        )
    }

    /// Runs of one plan, from its seed on.
    pub fn like(plan: &Plan, count: u64) -> Self {
        let mut campaign = Self {
            is_strong: plan.strong,
            has_maps: plan.maps,
            has_files: plan.files,
            has_objects: plan.objects,
            has_queues: plan.queues,
            has_outboxes: plan.strong && plan.sinks,
            ..Self::default()
        };
        let from = plan.seed;
        let began = processor_time();
        let seeds = from..from + count + count * REJECTED_PERCENT_MAX / 100 + 5;
        for seed in seeds {
            let report = run(&Plan {
                seed,
                traced: false,
                ..plan.clone()
            });
            campaign.simulated += Duration::from_micros(report.simulated);
            campaign.events += report.events;
            campaign.checked += report.checked;
            campaign.acked += report.acked;
            campaign.purged += report.purged;
            campaign.repaired += report.repaired;
            campaign.announced += report.announced;
            campaign.cached += report.cached;
            campaign.files.add(report.files);
            campaign.objects.add(report.objects);
            campaign.queues.add(report.queues);
            campaign.leftovers += report.leftovers;
            campaign.lost_versions += report.lost_versions;
            campaign.delivered += report.delivered;
            campaign.outlived_a_removal += report.outlived_a_removal;
            campaign.refused_payments += report.refused_payments;
            if report.violation.is_some() {
                let traced = run(&Plan {
                    seed,
                    traced: true,
                    ..plan.clone()
                });
                assert_eq!(
                    traced.fingerprint, report.fingerprint,
                    "seed {seed}: the same seed gave another run"
                );
                campaign.violation = Some((seed, traced));
                break;
            }
            if report.missed.is_empty() {
                campaign.accepted += 1
            } else {
                campaign.rejected += 1
            }
            if campaign.accepted == count {
                break;
            }
        }
        campaign.took = processor_time() - began;
        campaign
    }

    /// Simulated seconds for one of the processor.
    pub fn pace(&self) -> f64 {
        self.simulated.as_secs_f64() / self.took.as_secs_f64()
    }

    /// For people.
    pub fn describe(&self) -> String {
        let pace = self.pace();
        let mut text = format!(
            "{} runs accepted, {} rejected; {:.0} simulated seconds, {:.0} for one of the processor; {} events, {} answers checked, {} writes acked, {} objects repaired, {} tombstones purged",
            self.accepted,
            self.rejected,
            self.simulated.as_secs_f64(),
            pace,
            self.events,
            self.checked,
            self.acked,
            self.repaired,
            self.purged,
        );
        if self.announced > 0 {
            text += &format!(
                "; {} changes announced, {} cache entries checked",
                self.announced, self.cached
            );
        }
        if self.delivered > 0 {
            text += &format!("; {} log entries delivered", self.delivered);
        }
        if self.has_maps {
            text += &format!(
                "; {} writes read beside a removal, {} payments refused",
                self.outlived_a_removal, self.refused_payments
            );
        }
        if self.has_files {
            text += &format!("; {:?}", self.files);
        }
        if self.has_objects {
            text += &format!("; {:?}", self.objects);
        }
        if self.has_queues {
            text += &format!("; {:?}", self.queues);
        }
        if self.has_outboxes {
            text += &format!(
                "; {} versions logged by owners, {} never chosen",
                self.leftovers, self.lost_versions
            );
        }
        if let Some((seed, report)) = &self.violation {
            let watched = if self.has_outboxes {
                " --strong --sinks"
            } else if self.has_queues {
                " --queues"
            } else if self.is_strong {
                " --strong"
            } else if self.has_objects {
                " --objects"
            } else if self.has_files {
                " --files"
            } else if self.has_maps {
                " --maps"
            } else if self.announced > 0 {
                " --watched"
            } else if self.delivered > 0 {
                " --sinks"
            } else {
                ""
            };
            text += &format!(
                "\n{}\nreplay it with: cargo sim --seed {seed}{watched} --trace",
                report.describe()
            );
        }
        text
    }
}

/// Seconds of the processor for a fixed piece of work like the simulator's: small allocations in an
/// ordered map. The same machine is twice as fast on some days.
pub fn yardstick() -> f64 {
    let mut map = BTreeMap::new();
    let began = processor_time();
    let mut number = 1_u64;
    for _ in 0..2_000_000 {
        number = number
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        if map.insert(number >> 48, vec![number; 4]).is_some() {
            map.pop_first();
        }
    }
    (processor_time() - began).as_secs_f64()
}

/// What this thread has used of a processor: others may use the machine as well.
fn processor_time() -> Duration {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(
        used.tv_sec.unsigned_abs(),
        u32::try_from(used.tv_nsec).unwrap_or(0),
    )
}

impl Report {
    /// For people.
    pub fn describe(&self) -> String {
        let verdict = match &self.violation {
            Some(violation) => format!("BROKEN, {:?}: {}", violation.0, violation.1),
            None if self.missed.is_empty() => "all promises held".to_owned(),
            None => format!("rejected: {:?} never hit", self.missed),
        };
        format!(
            "{:?}, {} events, fingerprint {:016x}: {verdict}",
            self.faults, self.events, self.fingerprint
        )
    }
}

/// A mutant by its name.
pub fn mutant_named(name: &str) -> Option<Mutant> {
    ALL_MUTANTS
        .into_iter()
        .chain([Mutant::NotifyBeforeQuorum])
        .chain(LOG_MUTANTS)
        .chain(STRONG_MUTANTS)
        .chain(MAP_MUTANTS)
        .chain(SITE_MUTANTS)
        .chain(INCREMENT_MUTANTS)
        .chain(STANDBY_MUTANTS)
        .chain(FILE_MUTANTS)
        .chain(QUEUE_MUTANTS)
        .chain(OUTBOX_MUTANTS.map(|(mutant, _)| mutant))
        .chain(OBJECT_MUTANTS.map(|(mutant, _)| mutant))
        .find(|mutant| format!("{mutant:?}") == name)
}

/// A fault by its name.
pub fn fault_named(name: &str) -> Option<Fault> {
    Fault::ALL
        .into_iter()
        .chain([Fault::LostDisk, Fault::Receiver])
        .find(|fault| format!("{fault:?}") == name)
}

/// A promise by its name.
pub fn promise_named(name: &str) -> Option<Promise> {
    use Promise::*;
    [
        Durable,
        Kept,
        Gone,
        Once,
        Failed,
        Dot,
        Well,
        Answered,
        Announced,
        Fresh,
        Delivered,
        Balance,
        Linearizable,
    ]
    .into_iter()
    .chain([Merged, Bounded, Whole, Woken, Queued, Chosen])
    .find(|promise| format!("{promise:?}") == name)
}

/// All of them.
pub const ALL_MUTANTS: [Mutant; 17] = [
    Mutant::AckAtWMinusOne,
    Mutant::SkipTheFsync,
    Mutant::ReuseAnIncarnation,
    Mutant::ReadAtRMinusOne,
    Mutant::ReadOnlyTheNewLayout,
    Mutant::AcceptAStaleEpoch,
    Mutant::AckAfterHandoff,
    Mutant::ReportSyncedBeforeDurable,
    Mutant::DeleteBeforeHandoffIsDurable,
    Mutant::NoWriteBack,
    Mutant::MergeDropsASibling,
    Mutant::LwwAcksLosingWrite,
    Mutant::StampByTheOwnClock,
    Mutant::RaiseALateCopy,
    Mutant::CountAHint,
    Mutant::CollectATombstoneEarly,
    Mutant::RepairOverwrites,
];

/// Those that only a world with sinks can catch.
pub const LOG_MUTANTS: [Mutant; 5] = [
    Mutant::AckWithoutChangeLogEntry,
    Mutant::SkipLoggingSupersededWrite,
    Mutant::TrimChangeLogEarly,
    Mutant::SinkCopyInOldEpoch,
    Mutant::RefillFromOneOwner,
];

/// Those that only a world with strong keys can catch.
pub const STRONG_MUTANTS: [Mutant; 15] = [
    Mutant::CountRejectionAsAccept,
    Mutant::ReadIgnoresPromise,
    Mutant::AnswerWithoutAcceptRound,
    Mutant::PurgeFloorIgnoresHeldKeys,
    Mutant::PurgeForgetsPromise,
    Mutant::RefillWithoutPromise,
    Mutant::UnsyncedPromise,
    Mutant::RetryBlindly,
    Mutant::StoreTheNextPromise,
    Mutant::AnswerFromTheCache,
    Mutant::ReuseABallot,
    Mutant::PromiseOutlivesATimeout,
    Mutant::PromiseOutlivesARestart,
    Mutant::PromiseOutlivesItsEpoch,
    Mutant::PromiseOutlivesAPurge,
];

/// Those that only a world with maps can catch.
pub const MAP_MUTANTS: [Mutant; 5] = [
    Mutant::CountBothCopies,
    Mutant::MergeRevivesAnItem,
    Mutant::ForgetARemovedTotal,
    Mutant::ForwardTwice,
    Mutant::IgnoreABound,
];

/// Those that only the world of backup increments can catch.
pub const INCREMENT_MUTANTS: [Mutant; 8] = [
    Mutant::ReuseSequenceNumbers,
    Mutant::TrustAnyPosition,
    Mutant::PurgeAheadOfTheCursor,
    Mutant::MergeOnlyListedCopies,
    Mutant::MergeAnUnsyncedCopy,
    Mutant::SkipAnyUnlistedKey,
    Mutant::PassAnUnreplicatedCopy,
    Mutant::AssumeQuorumsOverlap,
];

/// Those that only a world with two sites can catch.
pub const SITE_MUTANTS: [Mutant; 3] = [
    Mutant::OneActorForAllBuckets,
    Mutant::LinkIgnoresDeletes,
    Mutant::PurgeARemovedCounter,
];

/// Those that the world of a primary and its standby must catch.
pub const STANDBY_MUTANTS: [Mutant; 6] = [
    Mutant::PurgeAheadOfTheCursor,
    Mutant::FollowFromTheLastSegment,
    Mutant::CommitAnOutdatedTransfer,
    Mutant::PromoteBeforeTheMerge,
    Mutant::SwitchWithoutTheLastIncrement,
    Mutant::PurgeUnsentDeletions,
];

/// Those that only a world with files can catch.
pub const FILE_MUTANTS: [Mutant; 3] = [
    Mutant::ChunkGcReadsMetadataFirst,
    Mutant::CommitADroppedUpload,
    Mutant::DeleteAfterAnUnknownCommit,
];

/// Those that only a world with objects can catch, each with the promise that it breaks.
pub const OBJECT_MUTANTS: [(Mutant, Promise); 7] = [
    (Mutant::TrustTheLocalRow, Promise::Linearizable),
    (Mutant::CommitWithoutTheETag, Promise::Linearizable),
    (Mutant::AnswerBeforeTheCommit, Promise::Linearizable),
    (Mutant::IgnoreIdempotencyKey, Promise::Linearizable),
    (Mutant::ClearPutsEarly, Promise::Delivered),
    (Mutant::LoseAFailedTimer, Promise::Woken),
    (Mutant::BacklogRefusesEveryCall, Promise::Delivered),
];

/// Those that only a world with a queue can catch.
pub const QUEUE_MUTANTS: [Mutant; 4] = [
    Mutant::DequeueFromLocalReplica,
    Mutant::AcceptAStaleReceipt,
    Mutant::SkipTheFirstJob,
    Mutant::PutRenewsTheLease,
];

/// Those that only a world with strong keys and sinks can catch, each with the promise that it
/// breaks.
pub const OUTBOX_MUTANTS: [(Mutant, Promise); 5] = [
    (Mutant::VersionFromTheBallot, Promise::Delivered),
    (Mutant::LogUnchosenVersions, Promise::Chosen),
    (Mutant::TrimUnloggedVersions, Promise::Delivered),
    (Mutant::PurgeWithAnOutbox, Promise::Delivered),
    (Mutant::SinkCopySkipsProposal, Promise::Delivered),
];
