//! The example under faults, on machines in network namespaces, over HTTPS (`tests/run --system`).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use hyper::Method;
use ringfort::base::time;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{EXAMPLES, pid, program, sql};
use crate::machines::Machines;
use crate::support::{Ask, Node, call, ended, eventually, spawn_logged};
use crate::update::{release, trusted};

const PROGRAMS: [&str; 7] = ["meters", "office", "gateway-1", "gateway-2", "gateway-3", "biller-1", "biller-2"];
/// Longer than the patience of the programs, so that others take over.
const FAULT: Duration = Duration::from_secs(16);

/// n1, the meters and the first gateway and biller are never killed, so that their memory shows a leak.
#[derive(Debug, Clone, Copy)]
enum Fault {
    KillNode,
    Kill(&'static str),
    FreezeNode,
    Freeze(&'static str),
    Split,
    BadLink,
    Clock(i64),
}

const FAULTS: [Fault; 11] = [
    Fault::KillNode,
    Fault::Freeze("gateway-1"),
    Fault::Split,
    Fault::Kill("gateway-2"),
    Fault::Clock(9 * 3600),
    Fault::Freeze("biller-1"),
    Fault::BadLink,
    Fault::Kill("office"),
    Fault::FreezeNode,
    Fault::Kill("biller-2"),
    Fault::Clock(-600),
];

struct Site {
    programs: BTreeMap<&'static str, Child>,
    nodes: Vec<Node>,
    net: Machines,
    dir: tempfile::TempDir,
}

impl Drop for Site {
    fn drop(&mut self) {
        for child in self.programs.values_mut() {
            let _gone = (child.kill(), child.wait());
        }
    }
}

impl Site {
    fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn url(&self, number: usize) -> String {
        format!("https://{}:7480", self.net.address(number))
    }

    async fn node(&self, number: usize, more: &[&str]) -> Node {
        let name = format!("n{number}");
        let keys = trusted(self.dir());
        let drill = self.dir().join("drill");
        let environment = [
            ("RINGFORT_PEER_LISTEN", "0.0.0.0:7400"),
            ("RINGFORT_IMPORT_DIR", &format!("{EXAMPLES}/metering")),
            ("RINGFORT_UPDATE_KEYS", keys.to_str().unwrap()),
            ("RINGFORT_TEST_CUT_FILE", drill.to_str().unwrap()),
            ("RINGFORT_TEST_SMALL_CACHES", "1"),
        ];
        let space = self.net.space(number);
        let url = self.url(number);
        let words = [&["--name", &name, "--listen", &url], more].concat();
        let mut node =
            Node::spawn_saying(&self.dir().join(&name), &["ip", "netns", "exec", &space], &environment, &words);
        node.get_ready().await;
        node
    }

    async fn join(&mut self) {
        let invite = call(&self.nodes[0].owner(), "POST", "/v1/invites", &[], "{}").await.json();
        let node = self.node(self.nodes.len() + 1, &["--join", invite["token"].as_str().unwrap()]).await;
        self.nodes.push(node);
    }

    async fn until(&self, path: &str, holds: impl Fn(&Value) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(400);
        loop {
            let answer = self.nodes[0].owner().ask(Method::GET, path).await.unwrap_or_default();
            if holds(&answer) {
                return;
            }
            assert!(Instant::now() < deadline, "{path}: {answer}");
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn until_all_own_data(&self) {
        let are_members = |all: &Vec<Value>| all.iter().filter(|it| it["part"] == "member").count() == self.nodes.len();
        self.until("/v1/members", |answer| answer["members"].as_array().is_some_and(are_members)).await;
    }

    fn role(&self, words: &[&str]) -> Command {
        let mut command = program(self.dir(), "python3", &[&["-m", "metering"], words].concat());
        command.env("RINGFORT_URL", [1, 2].map(|number| self.url(number)).join(",")).env("RINGFORT_CA", "ca.pem");
        command
    }

    fn start(&mut self, name: &'static str) {
        let words = name.split_once('-').map_or(vec![name], |(role, _)| vec![role, name]);
        self.programs.insert(name, spawn_logged(self.role(&words), &self.dir().join(format!("{name}.log"))));
    }

    /// The new tariff takes effect in the middle of the next fault.
    async fn stage_tariff(&self, cents: usize) {
        let from = time::rfc3339(time::wall_ms() + time::millis(FAULT) / 2);
        let path = format!("/v1/documents/tariff?from={from}");
        let body = json!({ "cents_per_kwh": cents }).to_string();
        let put = async || call(&self.nodes[0].owner(), "PUT", &path, &[], body.clone()).await;
        eventually("a staged tariff", async || Some(put().await).filter(|reply| reply.status < 300)).await;
    }

    /// Waits until a program does the billing, so that the fault meets a run. It gives up if its rival gets the runs.
    async fn catch_billing(&self, name: &str) {
        let deadline = Instant::now() + Duration::from_secs(21);
        while name.starts_with("biller") && Instant::now() < deadline {
            let task = self.nodes[0].owner().ask(Method::GET, "/v1/tasks/billing").await.unwrap_or_default();
            if task["run"]["by"].as_str().is_some_and(|by| by.contains(name)) {
                sleep(Duration::from_millis(100)).await;
                return eprintln!("  in the middle of a run");
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn suffer(&mut self, fault: Fault, number: usize) {
        let freeze = async |group| {
            kill_process_group(group, Signal::STOP).unwrap();
            sleep(FAULT).await;
            kill_process_group(group, Signal::CONT).unwrap();
        };
        match fault {
            Fault::KillNode => {
                let at = number.max(2) - 1;
                self.nodes[at].kill();
                sleep(FAULT).await;
                self.nodes[at] = self.node(at + 1, &[]).await;
            }
            Fault::Kill(name) => {
                self.catch_billing(name).await;
                let mut child = self.programs.remove(name).unwrap();
                child.kill().and_then(|()| child.wait()).unwrap();
                sleep(FAULT).await;
                self.start(name);
            }
            Fault::FreezeNode => freeze(Pid::from_raw(self.nodes[number - 1].pid()).unwrap()).await,
            Fault::Freeze(name) => {
                self.catch_billing(name).await;
                freeze(pid(&self.programs[name])).await;
            }
            Fault::Split => {
                self.net.silence(number);
                sleep(FAULT).await;
                self.net.heal();
            }
            Fault::BadLink => {
                self.net.lose(number, 0.15);
                self.net.throttle(number, Some("256kbit"));
                sleep(2 * FAULT).await;
                self.net.throttle(number, None);
                self.net.heal();
            }
            Fault::Clock(seconds) => {
                fs::write(self.dir().join("drill"), format!("clock={seconds}@{number}")).unwrap();
                sleep(FAULT).await;
                fs::write(self.dir().join("drill"), "").unwrap();
            }
        }
    }

    /// Every meter must get a new reading confirmed, and no program may have ended.
    async fn recovers(&mut self) {
        let since = time::rfc3339(time::wall_ms());
        let count = format!("SELECT count(DISTINCT meter) FROM readings WHERE confirmed AND at > '{since}'");
        eventually("all meters report", async || {
            sleep(Duration::from_secs(2)).await;
            (sql(self.dir(), "meters.db", &count) == 12).then_some(())
        })
        .await;
        for name in PROGRAMS {
            let log = fs::read_to_string(self.dir().join(format!("{name}.log"))).unwrap();
            let is_up = self.programs.get_mut(name).unwrap().try_wait().unwrap().is_none();
            assert!(is_up && !log.contains("Traceback"), "{name}: {log}");
        }
        eventually("the nodes are ready", async || {
            futures_util::future::join_all(self.nodes.iter().map(Node::is_ready))
                .await
                .iter()
                .all(|is| *is)
                .then_some(())
        })
        .await;
    }

    /// `field` is one of `/proc/PID/status`.
    async fn memory_mib(&self, field: &str) -> [(&'static str, f64); 4] {
        let mib = |pid: u64| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            status.split_once(field).unwrap().1.split_whitespace().next().unwrap().parse::<f64>().unwrap() / 1024.0
        };
        let of = |name| (name, mib(self.programs[name].id().into()));
        let worker = self.nodes[0].status().await["worker_pid"].as_u64().unwrap();
        [("n1", mib(worker)), of("meters"), of("gateway-1"), of("biller-1")]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_faults_each_confirmed_reading_is_billed_once_at_its_tariff_and_memory_levels_off_in_an_hour() {
    /// In a shorter run, a slow leak looks like caches that are still filling.
    const LEVEL_MINUTES: u64 = 60;
    let minutes = std::env::var("RINGFORT_MINUTES").map_or(20, |text| text.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let mut site = Site { programs: BTreeMap::new(), nodes: Vec::new(), net: Machines::beside_host(4), dir };
    let first = site.node(1, &[]).await;
    site.nodes.push(first);
    site.join().await;
    site.join().await;
    site.until_all_own_data().await;
    let mut setup = program(site.dir(), "sh", &["-c", &format!("ringfort ca >ca.pem && {EXAMPLES}/metering/setup")]);
    setup.env("RINGFORT_DATA", &site.nodes[0].data);
    let setup = ended(setup);
    assert_eq!(setup.code, 0, "{setup:?}");
    let began = Instant::now();
    for name in PROGRAMS {
        site.start(name);
    }
    site.recovers().await;

    site.join().await;
    site.until_all_own_data().await;
    let sent = call(&site.nodes[0].owner(), "POST", "/v1/update", &[], release(site.dir(), "9.0.0", "")).await;
    assert_eq!(sent.status, 202, "{sent:?}");
    site.until("/v1/update", |view| view["update"]["state"] == "complete").await;
    eprintln!("{:.0?}: n4 has joined, and all four run the next release", began.elapsed());

    let mut resident = Vec::new();
    let mut memory = Vec::new();
    for (step, fault) in FAULTS.into_iter().cycle().enumerate() {
        if began.elapsed() > Duration::from_secs(60 * minutes) && step >= FAULTS.len() {
            break;
        }
        site.stage_tariff(20 + step).await;
        site.suffer(fault, step % 4 + 1).await;
        site.recovers().await;
        // The pages of the program's file hide a part of the growth.
        memory.push(site.memory_mib("RssAnon:").await);
        resident.push(site.memory_mib("VmRSS:").await);
        eprintln!("{:.0?}: {fault:?}, machine {}; MiB: {:.1?}", began.elapsed(), step % 4 + 1, memory[step]);
    }
    let checked = ended(site.role(&["check"]));
    eprintln!("{} faults. {}", memory.len(), checked.out);
    assert_eq!(checked.code, 0, "{checked:?}");
    // Each staged tariff was in force, so the check has seen readings on both sides of each change.
    assert!(sql(site.dir(), "office.db", "SELECT count(DISTINCT tariff) FROM lines") >= memory.len() as u64);

    let third = memory.len() / 3;
    let (middle, last) = memory[memory.len() - 2 * third..].split_at(third);
    for (at, (name, _)) in memory[0].iter().enumerate() {
        let [before, after] = [middle, last].map(|all| all.iter().map(|one| one[at].1).fold(0.0, f64::max));
        eprintln!(
            "{name}: at most {before:.1} MiB of anonymous memory in the middle third, and {after:.1} in the last"
        );
        assert!(minutes < LEVEL_MINUTES || after <= before * 1.03, "the memory of {name} still grows");
        let (earlier, last_quarter) = resident.split_at(resident.len() * 3 / 4);
        let [before, after] = [earlier, last_quarter].map(|all| all.iter().map(|one| one[at].1).fold(0.0, f64::max));
        assert!(after <= before * 1.05, "the memory of {name} grows fast: from {before:.1} to {after:.1} MiB");
    }
    if minutes < LEVEL_MINUTES {
        eprintln!("Only fast growth of memory was ruled out. A slow leak takes a run of {LEVEL_MINUTES} minutes.");
    }
}
