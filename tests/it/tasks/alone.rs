//! `ringfort alone` around shell commands that write down when they act.

use std::path::Path;
use std::process::Child;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};

use crate::support::api::{get, three_vote};
use crate::support::machines::{Machines, invite, start};
use crate::support::tasks::{bound, order, rounds, rows};
use crate::support::{self, Node, assert_speed, eventually};

const TIMEOUT: Duration = Duration::from_secs(5);

/// The worst kind of command: it ignores SIGTERM, and a child does its work.
const STUBBORN: &str = r#"trap '' TERM; while echo "$RINGFORT_FENCE $0 $$ $EPOCHREALTIME" >> acts; do sleep 0.05; done & wait"#;

struct Alone(Child);

impl Alone {
    fn spawn(data: &Path, machine: usize, script: &str) -> Self {
        let dir = data.parent().unwrap();
        let patience = format!("{}s", TIMEOUT.as_secs());
        let words = [
            "alone",
            "importer",
            "--patience",
            &patience,
            "--",
            "bash",
            "-c",
            script,
            &machine.to_string(),
        ];
        let mut command = support::command(dir, &words);
        command.env("RINGFORT_DATA", data).env("LC_ALL", "C");
        Self(support::spawn_logged(command, &dir.join("alone.log")))
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for Alone {
    fn drop(&mut self) {
        let _gone = (self.0.kill(), self.0.wait());
    }
}

/// A line of [`STUBBORN`].
#[derive(Debug, Clone, Copy)]
struct Act {
    fence: u64,
    machine: usize,
    pid: Pid,
    at: Duration,
}

fn acts(dir: &Path) -> Vec<Act> {
    let text = std::fs::read_to_string(dir.join("acts")).unwrap_or_default();
    let read = |line: &str| {
        let mut words = line.strip_suffix('\n')?.split(' ');
        Some(Act {
            fence: words.next()?.parse().ok()?,
            machine: words.next()?.parse().ok()?,
            pid: Pid::from_raw(words.next()?.parse().ok()?)?,
            at: Duration::from_secs_f64(words.next()?.parse().ok()?),
        })
    };
    text.split_inclusive('\n').filter_map(read).collect()
}

/// The first act with a higher fence, once its command has acted for a while.
async fn successor(dir: &Path, fence: u64) -> Act {
    eventually("a command with a higher fence", async || {
        let later: Vec<Act> = acts(dir)
            .into_iter()
            .filter(|act| act.fence > fence)
            .collect();
        (later.len() > 20).then(|| later[0])
    })
    .await
}

async fn printed(dir: &Path, text: &str) {
    eventually(text, async || {
        std::fs::read_to_string(dir.join("alone.log"))
            .ok()?
            .contains(text)
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn it_waits_for_its_node_and_passes_on_output_signals_and_the_exit_status() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("d");
    let script = "trap 'echo reloads >&2' HUP; trap 'exit 7' TERM; echo has $RINGFORT_FENCE; while :; do sleep 0.1; done";
    let mut alone = Alone::spawn(&data, 0, script);
    printed(dir.path(), "waiting: no running Ringfort").await;
    let node = Node::start(&data).await;
    printed(dir.path(), "has 1").await;
    alone.signal(Signal::HUP);
    printed(dir.path(), "reloads").await;
    order(&node.owner(), "importer", "pause").await;
    rows(&node.owner(), "importer", 1).await;
    order(&node.owner(), "importer", "resume").await;
    printed(dir.path(), "has 2").await;
    alone.signal(Signal::TERM);
    assert_eq!(alone.0.wait().unwrap().code(), Some(7));

    let wrapped = Alone::spawn(
        &data,
        0,
        "(trap 'sleep 0.3; echo has shut down; exit' TERM; echo is wrapped; sleep 99 & wait); :",
    );
    printed(dir.path(), "is wrapped").await;
    wrapped.signal(Signal::TERM);
    printed(dir.path(), "has shut down").await;

    let url = node.url().await;
    let token = node.token("app", &["data"]).await;
    for (words, code, out) in [
        (&["echo", "--json"][..], 0, "--json\n"),
        (&["sh", "-c", "kill -9 $$"], 137, ""),
        (&["/none"], 127, ""),
    ] {
        let mut command =
            support::command(dir.path(), &[&["alone", "short", "--"], words].concat());
        command
            .env("RINGFORT_URL", &url)
            .env("RINGFORT_TOKEN", &token);
        let ended = support::ended(command);
        assert_eq!((ended.code, ended.out.as_str()), (code, out), "{ended:?}");
    }
    let ledger = rows(&node.owner(), "short", 3).await;
    assert_eq!(
        ledger.iter().map(|row| &row["outcome"]).collect::<Vec<_>>(),
        ["failed", "failed", "ok"]
    );
}

#[tokio::test]
async fn the_command_ends_in_time_when_alone_itself_is_killed_or_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let all = [0, 1, 2].map(|machine| Alone::spawn(&node.data, machine, STUBBORN));
    let mut active = successor(dir.path(), 0).await;
    for signal in [Signal::KILL, Signal::STOP] {
        all[active.machine].signal(signal);
        active = successor(dir.path(), active.fence).await;
    }
    assert!(acts(dir.path()).is_sorted_by_key(|act| act.fence));
}

/// Starts three jobs: in another process group, in another session, and as a daemon. They note
/// SIGTERM and go on until their directory is removed. The command itself ends when the file `end`
/// appears.
const SCATTERED: &str = r#"
    job='trap "echo $$ >> warned" TERM; echo $$ >> jobs; while test -e jobs; do sleep 0.1; done'
    echo $$ > command
    timeout 600 sh -c "$job" &
    setsid sh -c "$job" &
    (setsid env -i sh -c "$job" &)
    until test -e end; do sleep 0.1; done"#;

fn pids(file: &Path) -> Vec<Pid> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.lines()
        .filter_map(|line| Pid::from_raw(line.parse().ok()?))
        .collect()
}

async fn all_descendants_end_after(cause: &str) {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let node = Node::start(&dir.join("d")).await;
    let alone = Alone::spawn(&node.data, 0, SCATTERED);
    let jobs = eventually("three jobs", async || {
        Some(pids(&dir.join("jobs"))).filter(|jobs| jobs.len() == 3)
    })
    .await;
    let guard = getpgid(Some(pids(&dir.join("command"))[0])).unwrap();
    let have_ended = || {
        jobs.iter()
            .all(|job| std::fs::read_link(format!("/proc/{job}/exe")).is_err())
    };
    match cause {
        "pause" => order(&node.owner(), "importer", "pause").await,
        "exit" => std::fs::write(dir.join("end"), "").unwrap(),
        "guard killed" => kill_process(guard, Signal::KILL).unwrap(),
        "alone killed" => alone.signal(Signal::KILL),
        _ => alone.signal(Signal::STOP),
    }
    if cause.starts_with("alone") {
        eventually(cause, async || have_ended().then_some(())).await;
    } else if cause == "pause" {
        eventually(cause, async || have_ended().then_some(())).await;
        assert!(
            jobs.iter()
                .all(|job| pids(&dir.join("warned")).contains(job)),
            "SIGTERM comes first"
        );
    } else {
        rows(&node.owner(), "importer", 1).await;
        assert!(
            have_ended(),
            "{cause}: the turn was given back while a job ran"
        );
    }
}

#[tokio::test]
async fn descendants_in_other_groups_and_sessions_end_with_the_turn() {
    let causes = [
        "pause",
        "exit",
        "guard killed",
        "alone killed",
        "alone stopped",
    ];
    futures_util::future::join_all(causes.map(all_descendants_end_after)).await;
}

#[tokio::test]
async fn input_reaches_the_command_and_an_inherited_child_survives_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    // `tac` is a child of `alone`, and prints only after `alone` has ended.
    let script = r#"exec > >(tac); exec "$0" alone job -- cat <<< $'1\n2'"#;
    let mut shell = std::process::Command::new("bash");
    shell
        .args(["-c", script, support::BINARY])
        .env("RINGFORT_DATA", &node.data)
        .current_dir(dir.path());
    assert_eq!(support::ended(shell).out, "2\n1\n");
}

mod root {
    use super::*;

    /// Needs root: it makes network namespaces.
    #[tokio::test]
    async fn one_command_runs_when_the_active_machine_is_killed_cut_off_or_frozen() {
        let temporary = tempfile::tempdir().unwrap();
        let net = Machines::apart(3);
        let dir = temporary.path();
        let mut nodes = vec![start(&net, dir, 1, None).await];
        for number in 2..=3 {
            let token = invite(&nodes[0]).await;
            nodes.push(start(&net, dir, number, Some(&token)).await);
        }
        let mut all =
            [0, 1, 2].map(|machine| Alone::spawn(&nodes[machine].data, machine, STUBBORN));
        for fault in ["killed", "cut off", "frozen"].repeat(rounds().div_ceil(5) as usize) {
            for node in &nodes {
                three_vote(&node.owner()).await;
            }
            std::fs::write(dir.join("acts"), "").unwrap();
            let old = successor(dir, 0).await;
            let leader =
                get(&nodes[old.machine].owner(), "status").await["control"]["leader"].clone();
            let groups = [
                Pid::from_raw(nodes[old.machine].pid()).unwrap(),
                Pid::from_child(&all[old.machine].0),
                getpgid(Some(old.pid)).unwrap(),
            ];
            let signal_machine =
                |signal| groups.map(|group| kill_process_group(group, signal).is_ok());
            match fault {
                "killed" => assert!(signal_machine(Signal::KILL)[0]),
                "frozen" => assert_eq!(signal_machine(Signal::STOP), [true; 3]),
                _ => {
                    net.silence(old.machine + 1);
                    net.deafen(old.machine + 1);
                }
            }
            let thaw = tokio::time::sleep(Duration::from_secs(30));
            let new = successor(dir, old.fence).await;
            let seen = acts(dir);
            if fault == "frozen" {
                if rounds() > 1 {
                    thaw.await;
                }
                signal_machine(Signal::CONT);
            }
            assert!(seen.is_sorted_by_key(|act| act.fence), "{fault}: {seen:?}");
            assert!(new.machine != old.machine, "{fault}: {seen:?}");
            let gap = new.at - seen.iter().rfind(|act| act.fence == old.fence).unwrap().at;
            eventually("the old command ends", async || {
                std::fs::read_link(format!("/proc/{}/exe", old.pid)).err()
            })
            .await;
            let late = acts(dir)
                .iter()
                .skip(seen.len())
                .filter(|act| act.fence == old.fence)
                .count();
            println!(
                "node {} {fault}, leader {leader}: no command for {gap:.2?}; {late} acts with the old fence afterwards",
                old.machine + 1
            );
            assert_speed(
                gap <= bound(TIMEOUT + Duration::from_secs(2)),
                format!("{fault}: {gap:?}"),
            );
            net.heal();
            if fault == "killed" {
                nodes[old.machine] = start(&net, dir, old.machine + 1, None).await;
                all[old.machine] = Alone::spawn(&nodes[old.machine].data, old.machine, STUBBORN);
            }
        }
    }
}
