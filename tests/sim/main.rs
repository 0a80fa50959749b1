//! `cargo run -p ringfort-sim -- [--seed N | --seeds COUNT [--from N]] [--mutant NAME] [--fault
//! NAME]... [--calm] [--watched | --sinks | --strong | --maps | --files | --objects | --queues |
//! --duels | --sites | --increments | --standby] [--trace]`: one seed to look at, or many;
//! `--calm` has no fault and many
//! devices; `--watched` adds a caching program to each node; `--sinks` adds a change log and lost
//! disks; `--strong` has strong buckets and lost disks; `--duels` runs `duel.rs`; `--maps` has
//! records and a strong field; `--files` has uploads and sweepers; `--sites`, `--increments` and
//! `--standby` run the files of these names.
//! `--strong --sinks` together have outboxes; `--late-copies` cuts nodes off just after they have
//! applied a write.

use std::process::ExitCode;

use ringfort_sim::{Campaign, Plan, fault_named, mutant_named, promise_named};

fn main() -> ExitCode {
    let mut seed = None;
    let mut count = 200;
    let mut from = 0;
    let mut mutant = None;
    let mut traced = false;
    let mut faults = Vec::new();
    let mut looks_for = None;
    let mut calm = false;
    let mut late_copies = false;
    let mut watched = false;
    let mut sinks = false;
    let mut strong = false;
    let mut maps = false;
    let mut files = false;
    let mut objects = false;
    let mut queues = false;
    let mut duels = false;
    let mut sites = false;
    let mut increments = false;
    let mut standby = false;
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let flags = [
            ("--trace", &mut traced),
            ("--watched", &mut watched),
            ("--sinks", &mut sinks),
            ("--strong", &mut strong),
            ("--maps", &mut maps),
            ("--files", &mut files),
            ("--objects", &mut objects),
            ("--queues", &mut queues),
            ("--duels", &mut duels),
            ("--sites", &mut sites),
            ("--increments", &mut increments),
            ("--standby", &mut standby),
            ("--calm", &mut calm),
            ("--late-copies", &mut late_copies),
        ];
        if let Some((_, flag)) = flags.into_iter().find(|(name, _)| *name == argument) {
            *flag = true;
            continue;
        }
        let value = arguments.next().unwrap_or_default();
        let number = value.parse::<u64>().ok();
        let known = match argument.as_str() {
            "--seed" => number.map(|number| seed = Some(number)),
            "--seeds" => number.map(|number| count = number),
            "--from" => number.map(|number| from = number),
            "--fault" => fault_named(&value).map(|fault| faults.push(fault)),
            "--promise" => promise_named(&value).map(|promise| looks_for = Some(promise)),
            "--mutant" => mutant_named(&value).map(|named| mutant = Some(named)),
            _ => None,
        };
        if known.is_none() {
            eprintln!(
                "--seed N | --seeds COUNT [--from N], with --mutant NAME, --promise NAME, --fault NAME (more than once), --calm, --watched, --sinks, --strong, --maps, --files, --objects, --queues, --duels, --sites, --increments, --standby, --trace"
            );
            return ExitCode::from(64);
        }
    }
    let seeds = seed.map_or(from..from + count, |seed| seed..seed + 1);
    if sites {
        return run_seeds(seeds, |seed, counts| {
            ringfort_sim::sites::run(seed, mutant, counts)
        });
    }
    if increments {
        return run_seeds(seeds, |seed, counts| {
            ringfort_sim::increments::run(seed, mutant, counts)
        });
    }
    if standby {
        return run_seeds(seeds, |seed, counts| {
            ringfort_sim::standby::run(seed, mutant, counts)
        });
    }
    if duels {
        let answered = (from..from + count)
            .map(|seed| ringfort_sim::duel::run(seed, mutant))
            .sum::<Result<usize, _>>();
        println!(
            "{}",
            answered
                .as_ref()
                .map_or_else(String::clone, |answered| format!(
                    "{count} duels, {answered} answers checked"
                ))
        );
        return verdict(answered.is_ok());
    }
    let faults = (calm || !faults.is_empty()).then_some(faults);
    let plan = Plan {
        seed: from,
        late_copies,
        faults,
        traced,
        mutant,
        looks_for,
        watched,
        sinks,
        strong,
        maps,
        files,
        objects,
        queues,
    };
    if let Some(seed) = seed {
        let report = ringfort_sim::run(&Plan { seed, ..plan });
        report.trace.iter().for_each(|line| println!("{line}"));
        println!("{}", report.describe());
        return verdict(report.violation.is_none());
    }
    let campaign = Campaign::like(&plan, count);
    println!("{}", campaign.describe());
    verdict(campaign.violation.is_none())
}

/// Runs a world until a seed breaks its promise, and prints that or else the counts.
fn run_seeds<C: Default + std::fmt::Debug>(
    mut seeds: std::ops::Range<u64>,
    run: impl Fn(u64, &mut C) -> Result<(), String>,
) -> ExitCode {
    let mut counts = C::default();
    let result = seeds.try_for_each(|seed| run(seed, &mut counts));
    match &result {
        Ok(()) => println!("no violation: {counts:?}"),
        Err(broken) => println!("{broken}"),
    }
    verdict(result.is_ok())
}

/// 3 = a check failed, as everywhere in the product.
fn verdict(good: bool) -> ExitCode {
    if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(3)
    }
}
