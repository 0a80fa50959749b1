//! Counts what one request makes three nodes do, by running them under callgrind. Counts depend
//! less on the machine than times do. With `LIMITS=FILE`, a count that is far above the one in that
//! file fails the run.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;

use crate::clients::{Http, VALUE_BYTES};
use crate::process::Processes;
use crate::ringfort::{Ringfort, output};

const COLUMNS: &str =
    "allocations, copies of the value, locks and atomic operations, task wake-ups, system calls";
type Counts = [f64; 5];
/// The column that holds copied bytes at first.
const COPIES: usize = 1;
const REQUESTS: usize = 960;
const KEYS: usize = 96;
/// Long enough to hold each periodic check several times.
const IDLE_SAMPLE: Duration = Duration::from_secs(30);
/// The sizes of batches differ from run to run.
const TOLERANCE: f64 = 1.25;

/// The entries of the allocators of this release and of 0.3.0.
const ALLOCATES: [&str; 11] = [
    "_rjem_malloc",
    "_rjem_mallocx",
    "_rjem_calloc",
    "_rjem_realloc",
    "_rjem_rallocx",
    "mi_malloc",
    "mi_zalloc",
    "mi_realloc",
    "mi_malloc_aligned",
    "mi_zalloc_aligned",
    "mi_realloc_aligned",
];

/// A node without its supervisor, whose watchdog would end so slow a process.
fn under_callgrind(processes: &Processes, node: Command) -> Command {
    let options = "--tool=callgrind --fair-sched=yes --collect-bus=yes --collect-systime=yes --cache-sim=yes \
                   --instr-atstart=no --separate-recs=1 --compress-strings=no --callgrind-out-file=counts.%p";
    // rustix asks `prctl` where the vDSO is, which valgrind has unmapped. With an empty answer it
    // does without.
    let strace = "-D -f -o /dev/null --seccomp-bpf -e trace=prctl -e inject=prctl:retval=0";
    let mut command = processes.command("strace", &format!("{strace} valgrind {options}"));
    command
        .arg(node.get_program())
        .args(node.get_args())
        .env("RINGFORT_WORKER_OF", std::process::id().to_string());
    // Every store of `memcpy` then has the width of a vector.
    command.env(
        "GLIBC_TUNABLES",
        "glibc.cpu.x86_rep_movsb_threshold=1000000000",
    );
    command
}

/// Adds up one of callgrind's dumps.
fn add(dump: &str, [allocations, copied_bytes, atomics, polls, system_calls]: &mut Counts) {
    let events = dump
        .lines()
        .find(|line| line.starts_with("events:"))
        .unwrap();
    let event = |costs: &str, name| {
        let at = events
            .split_whitespace()
            .position(|event| event == name)
            .expect(name);
        costs
            .split_whitespace()
            .nth(at)
            .map_or(0.0, |count| count.parse::<f64>().unwrap())
    };
    let mut function = "";
    let mut callee = "";
    let mut lines = dump.lines();
    while let Some(line) = lines.next() {
        if let Some(name) = line.strip_prefix("fn=") {
            function = name;
        } else if let Some(name) = line.strip_prefix("cfn=") {
            callee = name;
        } else if let Some(calls) = line.strip_prefix("calls=") {
            let calls: f64 = calls.split(' ').next().unwrap().parse().unwrap();
            let _costs_of_the_callee = lines.next();
            if ALLOCATES.contains(&callee) {
                *allocations += calls;
            } else if callee.starts_with("tokio::runtime::task::raw::poll")
                || callee.contains("async_task::raw::RawTask") && callee.ends_with(">::run")
            {
                *polls += calls;
            }
        } else if line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first)) {
            *atomics += event(line, "Ge");
            if function.starts_with("__memcpy_") || function.starts_with("__memmove_") {
                *copied_bytes +=
                    event(line, "Dw") * if function.contains("avx") { 32.0 } else { 16.0 };
            }
            // Without valgrind, the vDSO reads the clock.
            if !function.contains("clock_gettime") {
                *system_calls += event(line, "sysCount");
            }
        }
    }
}

fn tell(ours: &Ringfort, order: &str) {
    for pid in ours.processes.ids() {
        output(
            ours.processes
                .command("vgdb", &format!("--max-invoke-ms=0 --pid={pid} {order}")),
        );
    }
}

/// What all nodes do during `work`, and its seconds.
async fn during(ours: &Ringfort, work: impl Future) -> (Counts, f64) {
    tell(ours, "zero");
    let began = Instant::now();
    work.await;
    tell(ours, "dump");
    let seconds = began.elapsed().as_secs_f64();
    let mut counts = Counts::default();
    for file in fs::read_dir(ours.processes.dir())
        .unwrap()
        .map(Result::unwrap)
    {
        if file.file_name().to_string_lossy().matches('.').count() == 2 {
            add(&fs::read_to_string(file.path()).unwrap(), &mut counts);
            fs::remove_file(file.path()).unwrap();
        }
    }
    assert!(
        counts.iter().all(|count| *count > 0.0),
        "callgrind did not see all of {COLUMNS}: {counts:?}"
    );
    (counts, seconds)
}

/// Returns how many of the requests failed.
async fn send(ours: &Ringfort, method: &Method, clients: usize, bytes: usize) -> usize {
    let client = async |number| {
        let mut http = None;
        let mut failed = 0;
        for at in (number..REQUESTS).step_by(clients) {
            if http.is_none() {
                http = Http::open(ours.ports[0], &ours.token, None).await;
            }
            let body = vec![7; if method == Method::PUT { bytes } else { 0 }];
            let path = format!("/v1/kv/bench/k{}", at % KEYS);
            if http
                .as_mut()
                .unwrap()
                .send(method.clone(), &path, body.into())
                .await
                .is_none()
            {
                http = None;
                failed += 1;
            }
        }
        failed
    };
    join_all((0..clients).map(client)).await.into_iter().sum()
}

/// The counts for each request, without what idle nodes do in the same time.
async fn each(
    ours: &Ringfort,
    idle: Counts,
    method: &Method,
    clients: usize,
    bytes: usize,
) -> Counts {
    // Callgrind pauses a node to translate new code or to write a dump. The node then drops its
    // connections.
    for _ in 0..5 {
        let mut failed = 0;
        let (counts, seconds) = during(ours, async {
            failed = send(ours, method, clients, bytes).await
        })
        .await;
        if failed == 0 {
            return std::array::from_fn(|at| (counts[at] - idle[at] * seconds) / REQUESTS as f64);
        }
    }
    panic!("requests keep failing under callgrind");
}

async fn count(ours: &Ringfort) -> Vec<(String, Counts)> {
    tell(ours, "instrumentation on");
    // Callgrind translates all code anew, and the nodes reconnect.
    for method in [Method::PUT, Method::GET] {
        during(ours, send(ours, &method, 16, VALUE_BYTES)).await;
    }
    // Only a dump resets the count of system calls, so this pause for the scans needs one too.
    during(ours, tokio::time::sleep(Duration::from_secs(8))).await;
    let (idle, seconds) = during(ours, tokio::time::sleep(IDLE_SAMPLE)).await;
    let idle = idle.map(|count| count / seconds);
    let mut all = Vec::new();
    for clients in [1, 16] {
        let mut found = Vec::new();
        for bytes in [VALUE_BYTES, 7 * VALUE_BYTES] {
            for method in [Method::PUT, Method::GET] {
                found.push(each(ours, idle, &method, clients, bytes).await);
            }
        }
        for (at, name) in ["write", "read"].into_iter().enumerate() {
            // Only the copies of the value grow with its size.
            found[at][COPIES] =
                (found[at + 2][COPIES] - found[at][COPIES]) / (6 * VALUE_BYTES) as f64;
            all.push((format!("{name}, {clients} at once:"), found[at]));
        }
    }
    all
}

pub async fn run(binaries: &[PathBuf]) {
    let limits = std::env::var_os("LIMITS").map(|file| fs::read_to_string(file).unwrap());
    for binary in binaries {
        let all = count(&Ringfort::start_through(binary, 3, None, under_callgrind).await).await;
        println!("{}: {COLUMNS}", binary.display());
        for (name, counts) in &all {
            println!("{name} {counts:.1?}");
        }
        let Some(limits) = &limits else { continue };
        for (name, counts) in &all {
            let known = limits
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .expect(name);
            let known: Counts = serde_json::from_str(known).unwrap();
            let holds = counts
                .iter()
                .zip(known)
                .all(|(count, known)| (0.0..=known * TOLERANCE + 1.0).contains(count));
            assert!(holds, "{name} {counts:.1?} does not fit {known:?}");
        }
    }
}
