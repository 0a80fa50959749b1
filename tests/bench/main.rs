//! Makes the figures of `docs/reference/performance.md` and `docs/operation/sizing.md`. Everything
//! runs on this machine, so use an idle one.
//!
//! ```text
//! [ROUNDS=5] [SECONDS_EACH=3] [PEERS=0] [BESIDE="OTHER-BINARY ..."] ringfort-bench BINARY [PART]...
//! ```
//!
//! `BESIDE` adds other builds of Ringfort to the rounds. `PEERS=0` leaves out etcd, Redis and
//! nginx.

#![expect(clippy::disallowed_methods, reason = "no part of a node")]

mod apps;
mod clients;
mod counts;
mod files;
mod footprint;
mod objects;
mod peers;
mod process;
mod queues;
mod rates;
mod ringfort;
mod scale;
mod sinks;
mod speed;
mod web;

use std::path::PathBuf;
use std::process::ExitCode;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The parts that take `BESIDE`.
const COMPARED: [&str; 11] = [
    "writes", "reads", "strong", "latency", "node", "import", "quiet", "counts", "calls",
    "in-turn", "jobs",
];
const SINGLE: [&str; 18] = [
    "files", "apps", "web", "layout", "timers", "objects", "waiters", "delayed", "sink", "tls",
    "idle", "keys", "backup", "devices", "storm", "overload", "start", "reclaim",
];

pub fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is no number"))
    })
}

pub fn median(figures: impl IntoIterator<Item = f64>) -> f64 {
    let mut figures: Vec<f64> = figures.into_iter().collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Prints the medians of two series of interleaved rounds, their ratio, and the ratio in each
/// round.
pub fn compare(what: &str, ours: &[f64], peer: &str, theirs: &[f64]) {
    let ratios: Vec<f64> = ours
        .iter()
        .zip(theirs)
        .map(|(ours, theirs)| ours / theirs)
        .collect();
    let [ours, theirs] = [ours, theirs].map(|all| median(all.iter().copied()));
    println!(
        "{what}: {ours:.2}; {peer} {theirs:.2}; ratio {:.2} {ratios:.2?}",
        ours / theirs
    );
}

/// Compares the first series with each of the others.
pub fn compare_all<'a>(what: &str, mut all: impl Iterator<Item = (&'a str, Vec<f64>)>) {
    let (_, ours) = all.next().unwrap();
    let mut others = all.peekable();
    if others.peek().is_none() {
        println!("{what}: {:.2}", median(ours.iter().copied()));
    }
    others.for_each(|(name, theirs)| compare(what, &ours, name, &theirs));
}

#[tokio::main]
async fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    let binary = words.next().map(PathBuf::from);
    let wanted = words.collect::<Vec<_>>();
    let binary = binary.and_then(|binary| binary.canonicalize().ok());
    let others = std::env::var("BESIDE").unwrap_or_default();
    let parts = if others.is_empty() {
        [&COMPARED[..], &SINGLE].concat()
    } else {
        COMPARED.to_vec()
    };
    let Some(binary) = binary.filter(|_| wanted.iter().all(|part| parts.contains(&part.as_str())))
    else {
        eprintln!("usage: ringfort-bench BINARY [{}]...", parts.join("|"));
        return ExitCode::from(64);
    };
    let files = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: files.maximum,
            ..files
        },
    )
    .unwrap();
    let others = others
        .split_whitespace()
        .map(|other| PathBuf::from(other).canonicalize().expect(other));
    let all: Vec<_> = [binary.clone()].into_iter().chain(others).collect();
    for part in parts
        .into_iter()
        .filter(|part| wanted.is_empty() || wanted.iter().any(|it| it == part))
    {
        match part {
            "writes" => speed::writes(&all).await,
            "reads" => speed::reads(&all).await,
            "strong" => speed::compare_and_set(&all).await,
            "latency" => speed::latency(&all).await,
            "node" => speed::node(&all).await,
            "import" => scale::import(&all).await,
            "quiet" => scale::quiet(&all).await,
            "counts" => counts::run(&all).await,
            "files" => files::run(&binary).await,
            "apps" => apps::run(&binary).await,
            "web" => web::run(&binary).await,
            "calls" => rates::calls(&all).await,
            "in-turn" => rates::calls_in_turn(&all).await,
            "layout" => rates::layout(&binary).await,
            "timers" => objects::timers(&binary).await,
            "objects" => objects::million(&binary).await,
            "jobs" => rates::jobs(&all).await,
            "waiters" => queues::waiters(&binary).await,
            "delayed" => queues::delayed(&binary).await,
            "sink" => sinks::strong(&binary).await,
            "tls" => speed::new_connections(&binary).await,
            "idle" => scale::idle_connections(&binary).await,
            "keys" => scale::many_keys(&binary).await,
            "backup" => scale::backup(&binary).await,
            "devices" => scale::million_devices(&binary).await,
            "overload" => speed::overload(&binary).await,
            "start" => footprint::start(&binary).await,
            "reclaim" => footprint::reclaim(&binary).await,
            _ => scale::storm(&binary).await,
        }
    }
    ExitCode::SUCCESS
}
