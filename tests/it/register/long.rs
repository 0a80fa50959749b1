//! The long runs of the register (`tests/run --long register`): real holders that are frozen or cut off,
//! and a million held ids.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::cluster::Cluster;
use crate::support::register::{DEVICES, Gate, ask, create, get};
use crate::support::{TIMEOUT, api, assert_speed, call, spawn_logged};

const CONNECTIONS: usize = 63;

fn size(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |size| size.parse().unwrap())
}

/// A process of `holder.py`.
struct Holder {
    child: Child,
    log: PathBuf,
}

impl Holder {
    fn start(cluster: &Cluster, node: usize, ids: usize) -> Self {
        let name = format!("gate-{node}");
        let mut command = Command::new("python3");
        command.arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/it/register/holder.py"
        ));
        command.args([
            &cluster.urls()[node],
            cluster.token(),
            &name,
            &ids.to_string(),
        ]);
        let log = cluster.dir.path().join(name);
        Self {
            child: spawn_logged(command, &log),
            log,
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    fn lines(&self) -> Vec<Value> {
        let log = fs::read_to_string(&self.log).unwrap();
        let whole = log
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'));
        whole
            .map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}")))
            .collect()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        drop((self.child.kill(), self.child.wait()));
    }
}

/// Waits until these holders have had a save of each id answered with this status.
async fn until_all(holders: &[Holder], ids: usize, status: u16) {
    let began = Instant::now();
    loop {
        let lines = holders
            .iter()
            .flat_map(Holder::lines)
            .filter(|line| line["status"] == status);
        let done: BTreeSet<_> = lines.map(|line| line["id"].as_u64()).collect();
        if done.len() == ids {
            return;
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "only {} of {ids} ids got a {status}",
            done.len()
        );
        sleep(Duration::from_millis(500)).await;
    }
}

/// Each save counts the state up by one. So a save was accepted too late if a take with a higher
/// fence did not see it.
async fn judge(cluster: &Cluster, lines: &[Value]) -> String {
    let client = cluster.client(0);
    let number = |line: &Value, field: &str| line[field].as_u64().unwrap();
    let mut takes = BTreeMap::new();
    for take in lines.iter().filter(|line| line["op"] == "take") {
        let again = takes.insert(
            (number(take, "id"), number(take, "fence")),
            number(take, "count"),
        );
        assert_eq!(again, None, "a fence was given twice: {take}");
    }
    let mut accepted = 0;
    let mut too_late = 0;
    let mut refused = 0;
    let mut latest = BTreeMap::new();
    for save in lines.iter().filter(|line| line["op"] == "save") {
        let [id, fence, count] = ["id", "fence", "count"].map(|field| number(save, field));
        if save["status"] == 200 {
            accepted += 1;
            too_late += usize::from(
                takes
                    .range((id, fence + 1)..(id + 1, 0))
                    .any(|(_, seen)| *seen < count),
            );
            latest
                .entry(id)
                .and_modify(|most: &mut u64| *most = count.max(*most))
                .or_insert(count);
        } else {
            assert_eq!(save["status"], 409, "{save}");
            let kept = ask(
                &client,
                "GET",
                &format!("/{id}/refused/{}", save["kept"].as_str().unwrap()),
            )
            .await;
            assert_eq!(save["body"], kept.text());
            refused += 1;
        }
    }
    for (id, count) in latest {
        assert!(
            number(&get(&client, &format!("/{id}/state")).await, "count") >= count,
            "id {id} lost a save"
        );
    }
    let told = format!(
        "{} takes, {accepted} saves accepted, {too_late} of them under an old fence, {refused} refused and kept",
        takes.len()
    );
    assert_eq!(too_late, 0, "{told}");
    told
}

/// The holder at the third node has all ids, and two rivals keep asking for them. `fault` begins
/// and ends its absence.
async fn holder_is_away(what: &str, fault: fn(&Cluster, &Holder, bool)) {
    let ids = size("RINGFORT_HELD_IDS", 32);
    let away = Duration::from_secs(size("RINGFORT_AWAY_SECONDS", 30) as u64);
    let cluster = Cluster::start(3).await;
    create(&cluster.client(0)).await;
    let holder = [Holder::start(&cluster, 2, ids)];
    until_all(&holder, ids, 200).await;
    let rivals = [0, 1].map(|node| Holder::start(&cluster, node, ids));
    sleep(Duration::from_secs(4)).await;
    fault(&cluster, &holder[0], true);
    let began = Instant::now();
    until_all(&rivals, ids, 200).await;
    let moved = began.elapsed();
    sleep(away.saturating_sub(moved)).await;
    fault(&cluster, &holder[0], false);
    until_all(&holder, ids, 409).await;
    let all: Vec<Holder> = holder.into_iter().chain(rivals).collect();
    all.iter().for_each(|it| it.signal(Signal::KILL));
    let told = judge(
        &cluster,
        &all.iter().flat_map(Holder::lines).collect::<Vec<_>>(),
    )
    .await;
    eprintln!(
        "a holder of {ids} ids with a patience of 3 s, {what} for {away:?}: rivals saved all ids within {moved:.1?}; {told}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_holder_saves_nothing_under_an_old_fence() {
    holder_is_away("frozen", |_, holder, begins| {
        holder.signal(if begins { Signal::STOP } else { Signal::CONT })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_is_cut_off_saves_nothing_under_an_old_fence() {
    holder_is_away("cut off", |cluster, _, begins| {
        cluster.cut(if begins {
            "control@3 gossip@3 requests@3 bulk@3"
        } else {
            ""
        })
    })
    .await;
}

/// Reads one response of a keep-alive connection, and returns its status.
fn status_of(from: &mut BufReader<TcpStream>, line: &mut String) -> u16 {
    let mut status = 0;
    let mut length = 0;
    loop {
        line.clear();
        assert!(from.read_line(line).unwrap() > 0, "the connection ended");
        if let Some(rest) = line.strip_prefix("HTTP/1.1 ") {
            status = rest[..3].parse().unwrap();
        } else if let Some(rest) = line.strip_prefix("Content-Length: ") {
            length = rest.trim_end().parse().unwrap();
        } else if line == "\r\n" {
            break;
        }
    }
    while length > 0 {
        let there = from.fill_buf().unwrap().len().min(length);
        assert!(there > 0, "the connection ended");
        from.consume(there);
        length -= there;
    }
    status
}

/// Sends `request(0)`, `request(1)` and so on, spread over all nodes, until one is `None`. Returns
/// the rate and the median time.
fn drive(cluster: &Cluster, request: &(dyn Fn(usize) -> Option<String> + Sync)) -> (f64, Duration) {
    let urls = cluster.urls();
    let token = cluster.token();
    let began = Instant::now();
    let connection = |first: usize| {
        let host = urls[first % 3].strip_prefix("http://").unwrap();
        let mut stream = BufReader::new(TcpStream::connect(host).unwrap());
        let mut line = String::new();
        let mut times = Vec::new();
        for start in (first..).step_by(CONNECTIONS).map_while(request) {
            let head = format!(
                "{start} HTTP/1.1\r\nhost: {host}\r\nauthorization: Bearer {token}\r\n\r\n"
            );
            let sent = Instant::now();
            loop {
                stream.get_mut().write_all(head.as_bytes()).unwrap();
                match status_of(&mut stream, &mut line) {
                    200 => break,
                    status => assert!(
                        status > 500 && sent.elapsed() < TIMEOUT,
                        "{start}: {status}"
                    ),
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            times.push(sent.elapsed());
        }
        times
    };
    let mut times: Vec<Duration> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..CONNECTIONS)
            .map(|first| scope.spawn(move || connection(first)))
            .collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    });
    let rate = times.len() as f64 / began.elapsed().as_secs_f64();
    times.sort_unstable();
    (rate, times[times.len() / 2])
}

/// Resident and peak memory of each node's worker.
async fn memory_mib(cluster: &Cluster) -> Vec<[u64; 2]> {
    let mut all = Vec::new();
    for node in 0..3 {
        let pid = api::get(&cluster.client(node), "status").await["worker_pid"].clone();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let kib = |name| {
            status.lines().find_map(|line| {
                line.strip_prefix(name)?
                    .trim()
                    .strip_suffix(" kB")?
                    .parse::<u64>()
                    .ok()
            })
        };
        all.push(["VmRSS:", "VmHWM:"].map(|name| kib(name).unwrap() / 1024));
    }
    all
}

/// Fills an lww bucket with the same keys, and values as large as the register's rows.
async fn fill_plain(cluster: &Cluster, ids: usize) {
    cluster.bucket("plain", json!({ "kind": "lww" })).await;
    let row = call(&cluster.client(0), "GET", "/v1/kv/devices/dev-0", &[], "").await;
    for first in (0..ids).step_by(50_000) {
        let line = |id| format!("{{\"key\":\"dev-{id}\",\"value\":{}}}\n", row.text());
        let lines: String = (first..ids.min(first + 50_000)).map(line).collect();
        let report = call(
            &cluster.client(0),
            "POST",
            "/v1/buckets/plain/import?format=ndjson",
            &[],
            lines,
        )
        .await;
        assert_eq!(report.status, 200, "{report:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_million_held_ids_fit_into_memory_and_a_look_up_costs_about_a_get() {
    let ids = size("RINGFORT_IDS", 1_000_000);
    let round = Duration::from_secs(size("RINGFORT_ROUND_SECONDS", 4) as u64);
    let cluster = Cluster::start(3).await;
    create(&cluster.client(0)).await;
    let mut lives = Vec::new();
    for node in 0..3 {
        lives.push(
            Gate::begin(&cluster.client(node), &format!("gate-{node}"), 3600)
                .await
                .life,
        );
    }
    let (takes, _) = drive(&cluster, &|id| {
        (id < ids).then(|| format!("POST {DEVICES}/dev-{id}?as={}", lives[id % 3]))
    });
    assert_eq!(
        get(&cluster.client(0), &format!("/dev-{}", ids - 1)).await["holder"]["life"],
        lives[(ids - 1) % 3]
    );
    // Each round reads other keys, scattered over all of them.
    let read = |base: &str, number: usize| {
        let began = Instant::now();
        let key = |at: usize| (at + number * 123_457) * 618_041 % ids;
        drive(&cluster, &|at| {
            (began.elapsed() < round).then(|| format!("GET {base}/dev-{}", key(at)))
        })
    };
    sleep(4 * round).await;
    read(DEVICES, 0);
    let memory = memory_mib(&cluster).await;
    eprintln!(
        "{ids} held ids, taken at {takes:.0} a second; resident and peak MiB of each node after look-ups: {memory:?}"
    );

    fill_plain(&cluster, ids).await;
    sleep(4 * round).await;
    read("/v1/kv/plain", 0);
    let mut by_rate = Vec::new();
    let mut by_time = Vec::new();
    for number in 1..=7 {
        let (gets, get_time) = read("/v1/kv/plain", number);
        let (look_ups, look_up_time) = read(DEVICES, number);
        eprintln!(
            "{look_ups:.0} look-ups a second, median {look_up_time:.2?}; {gets:.0} GETs a second, median {get_time:.2?}"
        );
        by_rate.push(gets / look_ups);
        by_time.push(look_up_time.div_duration_f64(get_time));
    }
    let [by_rate, by_time] = [by_rate, by_time].map(|mut ratios| {
        ratios.sort_by(f64::total_cmp);
        ratios[ratios.len() / 2]
    });
    let told = format!(
        "a look-up costs {by_rate:.2} GETs by rate and {by_time:.2} by median time, at {CONNECTIONS} connections"
    );
    eprintln!("{told}");
    assert_speed(
        memory.iter().all(|[resident, _]| *resident <= 200),
        format!("{memory:?} MiB"),
    );
    assert_speed(by_rate <= 1.5, &told);
    assert_speed(by_time <= 1.5, &told);
}
