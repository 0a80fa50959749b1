//! Makes the figures of `docs/reference/performance.md` and `docs/operation/sizing.md`. Everything runs on this machine, so use an idle one.
//!
//! ```text
//! [ROUNDS=5] [SECONDS_EACH=3] ringfort-bench BINARY [PART]...
//! [NODES=1|3] BESIDE="OTHER-BINARY ..." ringfort-bench BINARY
//! ```
#![expect(clippy::disallowed_methods, reason = "no part of a node")]

mod clients;
mod peers;
mod process;
mod ringfort;
mod scale;
mod speed;

use std::path::PathBuf;
use std::process::ExitCode;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const PARTS: [&str; 8] = ["cluster", "node", "tls", "idle", "keys", "backup", "devices", "storm"];

pub fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number")))
}

pub fn median(figures: impl IntoIterator<Item = f64>) -> f64 {
    let mut figures: Vec<f64> = figures.into_iter().collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Prints the medians of two series of interleaved rounds, and of the ratio in each round.
pub fn compare(what: &str, ours: &[f64], peer: &str, theirs: &[f64]) {
    let ratios: Vec<f64> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
    let [ours, theirs, ratio] = [ours, theirs, &ratios].map(|all| median(all.iter().copied()));
    println!("{what}: {ours:.1}; {peer} {theirs:.1}; ratio {ratio:.2} {ratios:.2?}");
}

#[tokio::main]
async fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    let binary = words.next().map(PathBuf::from);
    let wanted = words.collect::<Vec<_>>();
    let binary = binary.and_then(|binary| binary.canonicalize().ok());
    let Some(binary) = binary.filter(|_| wanted.iter().all(|part| PARTS.contains(&part.as_str()))) else {
        eprintln!("usage: ringfort-bench BINARY [{}]...", PARTS.join("|"));
        return ExitCode::from(64);
    };
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    if let Ok(others) = std::env::var("BESIDE") {
        speed::releases(&binary, &others.split_whitespace().collect::<Vec<_>>()).await;
        return ExitCode::SUCCESS;
    }
    for part in PARTS.into_iter().filter(|part| wanted.is_empty() || wanted.iter().any(|it| it == part)) {
        match part {
            "cluster" => speed::cluster(&binary).await,
            "node" => speed::node(&binary).await,
            "tls" => speed::new_connections(&binary).await,
            "idle" => scale::idle_connections(&binary).await,
            "keys" => scale::many_keys(&binary).await,
            "backup" => scale::backup(&binary).await,
            "devices" => scale::million_devices(&binary).await,
            _ => scale::storm(&binary).await,
        }
    }
    ExitCode::SUCCESS
}
