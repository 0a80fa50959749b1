//! The simulator's verdicts: the shipped cores keep the promises under every fault, and a core with
//! one rule broken is caught. `RINGFORT_SEEDS` sets how many seeds are run.

use ringfort_base::id::OpId;
use ringfort_sim::duel::schedules;
use ringfort_sim::{
    ALL_MUTANTS, Campaign, Fault, LOG_MUTANTS, Mutant, Plan, Promise, Report, STRONG_MUTANTS, duel,
    run, tasks, yardstick,
};
use ringfort_sim::{
    FILE_MUTANTS, INCREMENT_MUTANTS, MAP_MUTANTS, OBJECT_MUTANTS, OUTBOX_MUTANTS, QUEUE_MUTANTS,
    SITE_MUTANTS, STANDBY_MUTANTS, Stall, Step, find_flaw, increments, sites, standby,
};

/// Seeds within which a mutant has to be caught.
const MUTANT_SEEDS: u64 = 200;
/// Drawn faults hardly ever catch these, so each has a scenario.
const RARE: [(Mutant, Stall); 2] = [
    (Mutant::AckAfterHandoff, Stall::OldOwners),
    (Mutant::ReportSyncedBeforeDurable, Stall::NewOwners),
];

#[test]
fn no_seed_breaks_a_promise() {
    let seeds = std::env::var("RINGFORT_SEEDS").map_or(60, |seeds| seeds.parse().unwrap());
    let campaign = Campaign::run(0, seeds, None);
    println!("{}", campaign.describe());
    if let Some((_, report)) = &campaign.violation {
        report.trace.iter().for_each(|line| println!("{line}"));
    }
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
    assert_eq!(
        campaign.accepted, seeds,
        "too many runs in which a fault never hit"
    );
}

/// Runs a seed that was chosen for a rare situation. Any change to the simulator or the cores may
/// take the situation out of it; then the failure names a seed that has it.
fn keeps_the_promises_in(seed: u64, situations: fn(&Report) -> u64) {
    let run = |seed| {
        run(&Plan {
            seed,
            ..Plan::default()
        })
    };
    let report = run(seed);
    assert!(
        report.violation.is_none(),
        "seed {seed}: {}",
        report.describe()
    );
    assert!(
        situations(&report) > 0,
        "seed {seed} no longer has its situation; the next that has it: {:?}",
        (seed..seed + 5_000).find(|seed| situations(&run(*seed)) > 0)
    );
}

#[test]
fn a_former_owner_leaves_no_copy_that_blocks_a_purge() {
    // In this run a deletion meets a higher stamp after its coordinator has given the key up.
    keeps_the_promises_in(4967, |report| report.outlived_ownership);
}

#[test]
fn a_tombstone_that_a_read_brings_back_is_purged_again() {
    for seed in [3327, 7948] {
        keeps_the_promises_in(seed, |report| report.read_while_purged);
    }
}

#[test]
fn timed_a_thousand_seconds_pass_in_one() {
    // Three nodes, fifty operations a second, and whatever may go wrong with them.
    let rough = [
        Fault::Loss,
        Fault::Twice,
        Fault::Late,
        Fault::Crash,
        Fault::Split,
        Fault::Pause,
        Fault::SlowDisk,
    ];
    let paces = (0..5).map(|_| {
        let campaign = Campaign::of(0, 20, None, Some(&rough));
        assert!(campaign.violation.is_none(), "{}", campaign.describe());
        // On a machine that does the yardstick's work in half a second.
        campaign.pace() * yardstick() / 0.5
    });
    let paces: Vec<f64> = paces.collect();
    assert!(paces.iter().any(|pace| *pace >= 1000.0), "{paces:?}");
}

fn late_copies() -> Plan {
    Plan {
        late_copies: true,
        faults: Some(vec![Fault::Clock]),
        ..Plan::default()
    }
}

#[test]
fn a_late_copy_of_a_write_replaces_no_later_write() {
    let campaign = Campaign::like(&late_copies(), 20);
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
}

#[test]
fn every_mutant_is_caught() {
    // By what devices see of it, not by the bookkeeping alone: only the named promise counts as
    // broken.
    let broken = |mutant| match mutant {
        Mutant::MergeDropsASibling => Promise::Kept,
        Mutant::LwwAcksLosingWrite
        | Mutant::StampByTheOwnClock
        | Mutant::RaiseALateCopy
        | Mutant::CollectATombstoneEarly => Promise::Gone,
        Mutant::AckAtWMinusOne
        | Mutant::SkipTheFsync
        | Mutant::ReuseAnIncarnation
        | Mutant::ReadAtRMinusOne
        | Mutant::ReadOnlyTheNewLayout
        | Mutant::AcceptAStaleEpoch
        | Mutant::AckAfterHandoff
        | Mutant::ReportSyncedBeforeDurable
        | Mutant::DeleteBeforeHandoffIsDurable
        | Mutant::NoWriteBack
        | Mutant::CountAHint
        | Mutant::RepairOverwrites => Promise::Durable,
        Mutant::ObeyADeposedLeader
        | Mutant::DecideOnAnOldRevision
        | Mutant::RenewARevokedAttempt
        | Mutant::LeaseWithoutAMajority
        | Mutant::AckWithoutChangeLogEntry
        | Mutant::SkipLoggingSupersededWrite
        | Mutant::TrimChangeLogEarly
        | Mutant::SinkCopyInOldEpoch
        | Mutant::RefillFromOneOwner
        | Mutant::CountRejectionAsAccept
        | Mutant::ReadIgnoresPromise
        | Mutant::AnswerWithoutAcceptRound
        | Mutant::PurgeFloorIgnoresHeldKeys
        | Mutant::PurgeForgetsPromise
        | Mutant::RefillWithoutPromise
        | Mutant::UnsyncedPromise
        | Mutant::RetryBlindly
        | Mutant::StoreTheNextPromise
        | Mutant::AnswerFromTheCache
        | Mutant::ReuseABallot
        | Mutant::PromiseOutlivesATimeout
        | Mutant::PromiseOutlivesARestart
        | Mutant::PromiseOutlivesItsEpoch
        | Mutant::PromiseOutlivesAPurge
        | Mutant::VersionFromTheBallot
        | Mutant::TrustTheLocalRow
        | Mutant::MergeRevivesAnItem
        | Mutant::ForgetARemovedTotal
        | Mutant::ForwardTwice
        | Mutant::CountBothCopies
        | Mutant::IgnoreABound
        | Mutant::OneActorForAllBuckets
        | Mutant::LinkIgnoresDeletes
        | Mutant::PurgeARemovedCounter
        | Mutant::ChunkGcReadsMetadataFirst
        | Mutant::CommitADroppedUpload
        | Mutant::DeleteAfterAnUnknownCommit
        | Mutant::CommitWithoutTheETag
        | Mutant::AnswerBeforeTheCommit
        | Mutant::IgnoreIdempotencyKey
        | Mutant::ClearPutsEarly
        | Mutant::LoseAFailedTimer
        | Mutant::BacklogRefusesEveryCall
        | Mutant::DequeueFromLocalReplica
        | Mutant::AcceptAStaleReceipt
        | Mutant::SkipTheFirstJob
        | Mutant::PutRenewsTheLease
        | Mutant::LogUnchosenVersions
        | Mutant::TrimUnloggedVersions
        | Mutant::SinkCopySkipsProposal
        | Mutant::ReuseSequenceNumbers
        | Mutant::TrustAnyPosition
        | Mutant::PurgeAheadOfTheCursor
        | Mutant::MergeOnlyListedCopies
        | Mutant::MergeAnUnsyncedCopy
        | Mutant::SkipAnyUnlistedKey
        | Mutant::PassAnUnreplicatedCopy
        | Mutant::AssumeQuorumsOverlap
        | Mutant::FollowFromTheLastSegment
        | Mutant::CommitAnOutdatedTransfer
        | Mutant::PromoteBeforeTheMerge
        | Mutant::SwitchWithoutTheLastIncrement
        | Mutant::PurgeUnsentDeletions
        | Mutant::PurgeWithAnOutbox
        | Mutant::NotifyBeforeQuorum => panic!("{mutant:?} has a test of its own"),
    };
    for mutant in ALL_MUTANTS
        .into_iter()
        .filter(|mutant| RARE.iter().all(|(rare, _)| rare != mutant))
    {
        let plan = if matches!(mutant, Mutant::StampByTheOwnClock | Mutant::RaiseALateCopy) {
            late_copies()
        } else {
            Plan::default()
        };
        let plan = Plan {
            mutant: Some(mutant),
            looks_for: Some(broken(mutant)),
            ..plan
        };
        let campaign = Campaign::like(&plan, MUTANT_SEEDS);
        let Some((seed, report)) = &campaign.violation else {
            panic!("{mutant:?} lived through {MUTANT_SEEDS} seeds");
        };
        println!("{mutant:?} is caught by seed {seed}: {}", report.describe());
    }
}

#[test]
fn every_mutant_that_needs_a_stalled_journal_is_caught() {
    for (mutant, stall) in RARE {
        let is_caught = |seed| {
            let shipped = stall.run(Plan {
                seed,
                ..Plan::default()
            });
            assert!(
                shipped.violation.is_none(),
                "{stall:?}, seed {seed}: {}",
                shipped.describe()
            );
            let plan = Plan {
                seed,
                mutant: Some(mutant),
                looks_for: Some(Promise::Durable),
                ..Plan::default()
            };
            stall.run(plan).violation.is_some()
        };
        let seed = (0..MUTANT_SEEDS)
            .position(is_caught)
            .unwrap_or_else(|| panic!("{mutant:?} is not caught"));
        println!("{mutant:?} is caught by seed {seed}");
    }
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in 0..5 {
        let plan = |traced| Plan {
            seed,
            traced,
            ..Plan::default()
        };
        let one = run(&plan(true));
        let two = run(&plan(true));
        let silent = run(&plan(false));
        assert_eq!((one.fingerprint, &one.trace), (two.fingerprint, &two.trace));
        assert_eq!(
            (one.fingerprint, one.events),
            (silent.fingerprint, silent.events),
            "looking changes nothing"
        );
        assert!(!one.trace.is_empty());
    }
}

#[test]
fn a_run_whose_fault_never_hits_is_known_for_it() {
    // With one fault after another, each hits in some seed; and a run without any is rejected by
    // none.
    let calm = run(&Plan {
        seed: 1,
        faults: Some(vec![]),
        ..Plan::default()
    });
    assert_eq!((calm.violation, calm.missed), (None, vec![]));
    for fault in Fault::ALL {
        let hit = (0..20).any(|seed| {
            let report = run(&Plan {
                seed,
                faults: Some(vec![fault]),
                ..Plan::default()
            });
            assert_eq!(report.violation, None, "{fault:?}, seed {seed}");
            report.missed.is_empty()
        });
        assert!(hit, "{fault:?}");
    }
}

#[test]
fn each_tick_of_a_task_has_one_row_and_each_fence_one_holder() {
    let mut all = tasks::Counts::new();
    for seed in 0..2000 {
        for (what, count) in tasks::run(seed, None).unwrap() {
            *all.entry(what).or_default() += count;
        }
    }
    println!("{all:?}");
    // Six faults, five outcomes, elections, tries taken away, and rows.
    assert!(all["rows of ticks"] >= 100_000, "{all:?}");
    assert!(
        all.values().filter(|count| **count >= 1000).count() == 14,
        "{all:?}"
    );
}

#[test]
fn every_mutant_of_tasks_is_caught() {
    for mutant in [
        Mutant::DecideOnAnOldRevision,
        Mutant::RenewARevokedAttempt,
        Mutant::LeaseWithoutAMajority,
        Mutant::ObeyADeposedLeader,
    ] {
        let broken = (0..2000).find_map(|seed| tasks::run(seed, Some(mutant)).err());
        println!(
            "{mutant:?}: {}",
            broken.unwrap_or_else(|| panic!("{mutant:?} is not caught"))
        );
    }
}

#[test]
fn a_cache_that_follows_the_watch_is_right_after_the_faults() {
    let campaign = Campaign::like(
        &Plan {
            watched: true,
            ..Plan::default()
        },
        100,
    );
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
    assert!(campaign.accepted == 100, "{}", campaign.describe());
    assert!(campaign.announced > 50_000, "{}", campaign.describe());
    assert!(campaign.cached > 3600, "{}", campaign.describe());
}

#[test]
fn a_cache_loses_a_key_whose_tombstone_is_purged_before_the_next_poll() {
    let report = run(&Plan {
        seed: 1021,
        watched: true,
        ..Plan::default()
    });
    assert!(report.violation.is_none(), "{}", report.describe());
    assert!(
        report.purged_before_poll > 0,
        "the seed no longer has its situation"
    );
}

#[test]
fn a_watch_that_announces_too_early_is_caught() {
    for promise in [Promise::Announced, Promise::Fresh] {
        let plan = Plan {
            watched: true,
            mutant: Some(Mutant::NotifyBeforeQuorum),
            looks_for: Some(promise),
            ..Plan::default()
        };
        let campaign = Campaign::like(&plan, MUTANT_SEEDS);
        assert!(
            campaign.violation.is_some(),
            "{promise:?}: {}",
            campaign.describe()
        );
    }
}

#[test]
fn every_acknowledged_change_reaches_each_sink() {
    let campaign = Campaign::like(
        &Plan {
            sinks: true,
            ..Plan::default()
        },
        60,
    );
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
    assert!(campaign.accepted == 60, "{}", campaign.describe());
    assert!(campaign.delivered > 10_000, "{}", campaign.describe());
}

#[test]
fn every_mutant_of_the_change_log_is_caught() {
    for mutant in LOG_MUTANTS {
        // Some need a disk that is lost at the right moment, so the search begins where it
        // succeeded last.
        let (seed, promise) = match mutant {
            Mutant::SkipLoggingSupersededWrite => (13, Promise::Delivered),
            Mutant::SinkCopyInOldEpoch => (5, Promise::Delivered),
            Mutant::RefillFromOneOwner => (22, Promise::Durable),
            _ => (0, Promise::Delivered),
        };
        let plan = Plan {
            seed,
            sinks: true,
            mutant: Some(mutant),
            looks_for: Some(promise),
            ..Plan::default()
        };
        assert!(
            Campaign::like(&plan, 1000).violation.is_some(),
            "{mutant:?} is not caught"
        );
    }
}

#[test]
fn strong_keys_are_linearizable() {
    let campaign = Campaign::like(
        &Plan {
            strong: true,
            ..Plan::default()
        },
        40,
    );
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
    assert!(campaign.accepted == 40, "{}", campaign.describe());
    assert!(campaign.purged > 100, "{}", campaign.describe());
    let answered: usize = (0..1000).map(|seed| duel::run(seed, None).unwrap()).sum();
    assert!(answered > 48_000, "{answered}");
}

#[test]
fn a_crowd_on_one_strong_key_gets_only_definite_answers() {
    let campaign = Campaign::like(
        &Plan {
            strong: true,
            faults: Some(Vec::new()),
            ..Plan::default()
        },
        3,
    );
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
}

#[test]
fn a_repeated_write_takes_one_round_and_a_read_needs_no_proposal() {
    assert_eq!(schedules::rounds_of_repeated_writes(None), Ok((1, 10)));
}

#[test]
fn every_mutant_of_strong_keys_is_caught() {
    assert_eq!(schedules::refill_behind_a_promise(None), Ok(2));
    assert_eq!(schedules::write_after_a_purge(None), Ok(3));
    assert_eq!(schedules::write_after_a_move(None), Ok(3));

    for mutant in STRONG_MUTANTS {
        let is_caught = match mutant {
            Mutant::RefillWithoutPromise => {
                schedules::refill_behind_a_promise(Some(mutant)).is_err()
            }
            Mutant::PromiseOutlivesAPurge => schedules::write_after_a_purge(Some(mutant)).is_err(),
            Mutant::PromiseOutlivesItsEpoch => schedules::write_after_a_move(Some(mutant)).is_err(),
            Mutant::StoreTheNextPromise => {
                schedules::rounds_of_repeated_writes(Some(mutant)) != Ok((1, 10))
            }
            _ => (0..20_000).any(|seed| duel::run(seed, Some(mutant)).is_err()),
        };
        assert!(is_caught, "{mutant:?} is not caught");
    }
}

#[test]
fn a_late_answer_leaves_no_copy_on_a_former_owner() {
    let report = run(&Plan {
        seed: 2220,
        sinks: true,
        ..Plan::default()
    });
    assert!(report.violation.is_none(), "{}", report.describe());
}

#[test]
fn records_show_what_their_operations_give_and_a_strong_field_keeps_its_bound() {
    let campaign = Campaign::like(
        &Plan {
            maps: true,
            ..Plan::default()
        },
        25,
    );
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
    assert!(campaign.accepted == 25, "{}", campaign.describe());
    assert!(campaign.outlived_a_removal > 100, "{}", campaign.describe());
    assert!(campaign.refused_payments > 100, "{}", campaign.describe());
    assert!(campaign.purged > 0, "{}", campaign.describe());
}

#[test]
fn every_mutant_of_maps_is_caught() {
    for (mutant, promise) in MAP_MUTANTS.into_iter().zip([
        Promise::Merged,
        Promise::Merged,
        Promise::Merged,
        Promise::Once,
        Promise::Bounded,
    ]) {
        let plan = Plan {
            maps: true,
            mutant: Some(mutant),
            looks_for: Some(promise),
            ..Plan::default()
        };
        assert!(
            Campaign::like(&plan, MUTANT_SEEDS).violation.is_some(),
            "{mutant:?} is not caught"
        );
    }
}

#[test]
fn two_sites_lose_nothing_and_count_nothing_twice() {
    let mut counts = sites::Counts::default();
    for seed in 0..100 {
        sites::run(seed, None, &mut counts).unwrap_or_else(|broken| panic!("{broken}"));
    }
    let sites::Counts {
        writes,
        merges,
        cuts,
        purges,
        late,
        links,
        merged_links,
        refused_links,
        recreated,
    } = counts;
    let all = [
        writes,
        merges,
        cuts,
        purges,
        late,
        links,
        merged_links,
        refused_links,
        recreated,
    ];
    assert!(all.iter().all(|count| *count >= 100), "{counts:?}");
}

#[test]
fn every_mutant_of_sites_is_caught() {
    for mutant in SITE_MUTANTS {
        let is_caught =
            |seed| sites::run(seed, Some(mutant), &mut sites::Counts::default()).is_err();
        assert!((0..MUTANT_SEEDS).any(is_caught), "{mutant:?} is not caught");
    }
}

#[test]
fn a_backup_chain_holds_every_committed_change() {
    let mut counts = increments::Counts::default();
    for seed in 0..200 {
        increments::run(seed, None, &mut counts).unwrap_or_else(|broken| panic!("{broken}"));
    }

    let all = [
        counts.bases,
        counts.increments_without_a_node,
        counts.held_cursors,
        counts.skipped_keys,
        counts.purges,
        counts.delayed_purges,
        counts.crashes,
        counts.lost_disks,
        counts.handoffs,
    ];
    assert!(all.iter().all(|count| *count >= 200), "{counts:?}");
}

#[test]
fn every_mutant_of_increments_is_caught() {
    for mutant in INCREMENT_MUTANTS {
        let is_caught =
            |seed| increments::run(seed, Some(mutant), &mut increments::Counts::default()).is_err();
        assert!((0..MUTANT_SEEDS).any(is_caught), "{mutant:?} is not caught");
    }
}

#[test]
fn a_standby_takes_over_with_one_moment_of_its_primary() {
    let mut counts = standby::Counts::default();

    for seed in 0..200 {
        standby::run(seed, None, &mut counts).unwrap();
    }

    println!("{counts:?}");
    let all = [
        counts.promotions,
        counts.switches,
        counts.rejoins,
        counts.unsent_keys,
        counts.segments,
        counts.refused_commits,
        counts.crashes,
        counts.purges,
    ];
    assert!(all.iter().all(|count| *count >= 200), "{counts:?}");
}

#[test]
fn every_mutant_of_the_standby_is_caught() {
    for mutant in STANDBY_MUTANTS {
        let is_caught =
            |seed| standby::run(seed, Some(mutant), &mut standby::Counts::default()).is_err();
        assert!((0..MUTANT_SEEDS).any(is_caught), "{mutant:?} is not caught");
    }
}

#[test]
fn no_current_file_loses_a_chunk_and_all_other_chunks_go() {
    let campaign = Campaign::like(
        &Plan {
            files: true,
            ..Plan::default()
        },
        40,
    );
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
    assert!(campaign.accepted == 40, "{}", campaign.describe());
    let counts = campaign.files;
    let all = [
        counts.commits,
        counts.unknown_commits,
        counts.refused_commits,
        counts.chunks_read,
        counts.orphans,
    ];
    assert!(all.iter().all(|count| *count >= 10), "{counts:?}");
}

#[test]
fn every_mutant_of_files_is_caught() {
    for mutant in FILE_MUTANTS {
        let plan = Plan {
            files: true,
            mutant: Some(mutant),
            looks_for: Some(Promise::Whole),
            ..Plan::default()
        };
        assert!(
            Campaign::like(&plan, MUTANT_SEEDS).violation.is_some(),
            "{mutant:?} is not caught"
        );
    }
}

#[test]
fn calls_of_objects_have_one_order_and_no_put_or_timer_is_lost() {
    let campaign = Campaign::like(
        &Plan {
            objects: true,
            ..Plan::default()
        },
        40,
    );
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
    assert!(campaign.accepted == 40, "{}", campaign.describe());
    let counts = campaign.objects;
    let all = [
        counts.calls,
        counts.conflicts,
        counts.repeats,
        counts.wakes,
        counts.late_puts,
        counts.jobs,
        counts.with_backlog,
    ];
    assert!(all.iter().all(|count| *count >= 10), "{counts:?}");
}

#[test]
fn every_mutant_of_objects_is_caught() {
    for (mutant, promise) in OBJECT_MUTANTS {
        let plan = Plan {
            objects: true,
            mutant: Some(mutant),
            looks_for: Some(promise),
            ..Plan::default()
        };
        assert!(
            Campaign::like(&plan, MUTANT_SEEDS).violation.is_some(),
            "{mutant:?} is not caught"
        );
    }
}

#[test]
fn a_queue_answers_as_a_sequential_one_and_every_job_ends() {
    let campaign = Campaign::like(
        &Plan {
            queues: true,
            ..Plan::default()
        },
        60,
    );
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
    assert!(campaign.accepted == 60, "{}", campaign.describe());
    let counts = campaign.queues;
    let all = [
        counts.puts,
        counts.duplicates,
        counts.further_tries,
        counts.stale_receipts,
        counts.dead,
        counts.taken_over,
    ];
    assert!(all.iter().all(|count| *count >= 5), "{counts:?}");
}

#[test]
fn every_mutant_of_queues_is_caught() {
    for mutant in QUEUE_MUTANTS {
        let plan = Plan {
            queues: true,
            mutant: Some(mutant),
            looks_for: Some(Promise::Queued),
            ..Plan::default()
        };
        assert!(
            Campaign::like(&plan, MUTANT_SEEDS).violation.is_some(),
            "{mutant:?} is not caught"
        );
    }
}

#[test]
fn each_sink_gets_exactly_the_chosen_versions_of_strong_keys() {
    let campaign = Campaign::like(
        &Plan {
            strong: true,
            sinks: true,
            ..Plan::default()
        },
        20,
    );
    assert!(campaign.violation.is_none(), "{}", campaign.describe());
    assert!(campaign.accepted == 20, "{}", campaign.describe());
    assert!(campaign.leftovers > 20, "{}", campaign.describe());
    assert!(campaign.lost_versions > 20, "{}", campaign.describe());
    assert!(campaign.purged > 20, "{}", campaign.describe());
}

#[test]
fn every_mutant_of_outboxes_is_caught() {
    for (mutant, promise) in OUTBOX_MUTANTS {
        // This one needs a write that stalls while the sink is created, so the search begins where
        // it succeeded last.
        let seed = if mutant == Mutant::SinkCopySkipsProposal {
            4871
        } else {
            0
        };
        let plan = Plan {
            seed,
            strong: true,
            sinks: true,
            mutant: Some(mutant),
            looks_for: Some(promise),
            ..Plan::default()
        };
        assert!(
            Campaign::like(&plan, MUTANT_SEEDS).violation.is_some(),
            "{mutant:?} is not caught"
        );
    }
}

#[test]
fn a_stale_read_is_a_flaw_and_a_late_unknown_write_is_none() {
    let write = |began, ended, value| Step {
        began,
        ended,
        expects: None,
        writes: Some(Some(OpId(value))),
    };
    let read = |began, value| Step {
        began,
        ended: Some(began + 1),
        expects: Some(Some(OpId(value))),
        writes: None,
    };
    assert!(find_flaw(&[write(0, Some(1), 1), write(2, Some(3), 2), read(4, 1)]).is_some());
    assert!(find_flaw(&[write(0, None, 1), write(2, Some(3), 2), read(4, 1)]).is_none());
    assert!(
        find_flaw(&[
            write(0, None, 1),
            write(2, Some(3), 2),
            read(4, 1),
            read(6, 2)
        ])
        .is_some()
    );
}

/// The first run ends with a slow disk. In the second, a member loses its disk between the two
/// steps of a purge.
#[test]
fn tombstones_are_purged_soon_after_the_last_fault() {
    for seed in [11_984, 20_508] {
        let report = ringfort_sim::run(&Plan {
            seed,
            strong: true,
            ..Plan::default()
        });
        assert!(report.violation.is_none(), "{}", report.describe());
    }
}
