//! The example under faults, on machines in network namespaces, over HTTPS (`tests/run --long system`).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use hyper::Method;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::examples::{EXAMPLES, output_of, pid, program, shell, sql};
use crate::support::machines::Machines;
use crate::support::update::{release, trusted};
use crate::support::{Ask, Node, call, ended, eventually, spawn_logged};
use ringfort::base::time::{self, WallTime};

const PROGRAMS: [&str; 2] = ["meters", "office"];
/// Longer than it takes the others to give a machine up, and than the office's lease.
const FAULT: Duration = Duration::from_secs(16);

/// n1, its engines and the meters are never killed, so that their memory shows a leak.
#[derive(Debug, Clone, Copy)]
enum Fault {
    KillNode,
    KillEngines,
    Kill(&'static str),
    FreezeNode,
    Freeze(&'static str),
    Split,
    BadLink,
    Clock(i64),
}

/// An odd number, so that each meets each of the four machines.
const FAULTS: [Fault; 9] = [
    Fault::KillEngines,
    Fault::Freeze("office"),
    Fault::Split,
    Fault::Clock(9 * 3600),
    Fault::KillNode,
    Fault::BadLink,
    Fault::Kill("office"),
    Fault::FreezeNode,
    Fault::Clock(-600),
];

/// The step and the edit of each upgrade. The first meets a split, and the second a dead node. The
/// second could be rolled back by itself, so it also shows that the faults do not count against the
/// app.
const UPGRADES: [(usize, &str); 2] = [(2, MIGRATION), (4, "sed -i 's/2.0.0/2.1.0/' app/app.toml")];
/// Renames the list of unbilled readings, so that neither version works on the other's state.
const MIGRATION: &str = r"
sed -i 's/1.0.0/2.0.0/; s/format = 1/format = 2/' app/app.toml
sed -i 's/\bopen\b/unbilled/g' app/app.js
echo 'Meter.migrate = ({ open, ...rest }) => ({ ...rest, unbilled: open });' >>app/app.js";
/// Waits for the fault to begin. An apply can fail until the others have given the machine up.
const APPLY: &str = "
ringfort app pack app --key app.key -o package
sleep 2
until ringfort app apply package; do [ $SECONDS -lt 60 ]; sleep 1; done";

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
        let drill = self.dir().join("drill");
        let environment = [
            ("RINGFORT_PEER_LISTEN", "0.0.0.0:7400"),
            ("RINGFORT_IMPORT_DIR", &format!("{EXAMPLES}/metering")),
            ("RINGFORT_TEST_CUT_FILE", drill.to_str().unwrap()),
            ("RINGFORT_TEST_SMALL_CACHES", "1"),
        ];
        let space = self.net.space(number);
        let url = self.url(number);
        let words = [&["--name", &name, "--listen", &url], more].concat();
        let mut node = Node::spawn_saying(
            &self.dir().join(&name),
            &["ip", "netns", "exec", &space],
            &environment,
            &words,
        );
        node.get_ready().await;
        node
    }

    async fn join(&mut self) {
        let invite = call(&self.nodes[0].owner(), "POST", "/v1/invites", &[], "{}")
            .await
            .json();
        let node = self
            .node(
                self.nodes.len() + 1,
                &["--join", invite["token"].as_str().unwrap()],
            )
            .await;
        self.nodes.push(node);
    }

    async fn until(&self, path: &str, holds: impl Fn(&Value) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(400);
        loop {
            let answer = self.nodes[0]
                .owner()
                .ask(Method::GET, path)
                .await
                .unwrap_or_default();
            if holds(&answer) {
                return;
            }
            assert!(Instant::now() < deadline, "{path}: {answer}");
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn until_all_own_data(&self) {
        let are_members = |all: &Vec<Value>| {
            all.iter().filter(|it| it["part"] == "member").count() == self.nodes.len()
        };
        self.until("/v1/members", |answer| {
            answer["members"].as_array().is_some_and(are_members)
        })
        .await;
    }

    fn role(&self, words: &[&str]) -> Command {
        let mut command = program(
            self.dir(),
            "python3",
            &[&["-m", "metering"], words].concat(),
        );
        command
            .env(
                "RINGFORT_URL",
                [1, 2].map(|number| self.url(number)).join(","),
            )
            .env("RINGFORT_CA", "ca.pem");
        command
    }

    fn start(&mut self, name: &'static str) {
        self.programs.insert(
            name,
            spawn_logged(self.role(&[name]), &self.dir().join(format!("{name}.log"))),
        );
    }

    /// The new tariff takes effect in the middle of the next fault.
    async fn stage_tariff(&self, cents: usize) {
        let from = time::rfc3339(WallTime::now().as_millis() + time::millis(FAULT) / 2);
        let path = format!("/v1/documents/tariff?from={from}");
        let body = json!({ "cents_per_kwh": cents }).to_string();
        let put = async || call(&self.nodes[0].owner(), "PUT", &path, &[], body.clone()).await;
        eventually("a staged tariff", async || {
            Some(put().await).filter(|reply| reply.status < 300)
        })
        .await;
    }

    fn as_owner(&self, script: &str) -> Command {
        let mut command = shell(self.dir(), script);
        command.env("RINGFORT_DATA", &self.nodes[0].data);
        command
    }

    /// The processes that run the app on a machine.
    async fn engines(&self, number: usize) -> Vec<u64> {
        let name = format!("n{number}");
        eventually("the app runs", async || {
            let app = self.nodes[0]
                .owner()
                .ask(Method::GET, "/v1/app")
                .await
                .ok()?;
            let machine = app["machines"]
                .as_array()?
                .iter()
                .find(|it| it["machine"] == name.as_str())?;
            let pids: Vec<u64> = machine["pids"]
                .as_array()?
                .iter()
                .filter_map(Value::as_u64)
                .collect();
            (!pids.is_empty()).then_some(pids)
        })
        .await
    }

    /// Only one on a machine, because five deaths in ten minutes rightly roll a new version back.
    async fn kill_engines(&self, turn: usize) {
        for number in 2..=self.nodes.len() {
            let engines = self.engines(number).await;
            let engine = i32::try_from(engines[(turn + number) % engines.len()]).unwrap();
            kill_process(Pid::from_raw(engine).unwrap(), Signal::KILL).unwrap();
        }
    }

    async fn upgrade_during(&mut self, fault: Fault, number: usize, edit: &str) {
        let log = self.dir().join("upgrade.log");
        let mut upgrade = spawn_logged(self.as_owner(&format!("{edit}{APPLY}")), &log);
        self.suffer(fault, number).await;
        let when = if upgrade.try_wait().unwrap().is_some() {
            "during"
        } else {
            "after"
        };
        assert!(
            upgrade.wait().unwrap().success(),
            "{}",
            fs::read_to_string(&log).unwrap()
        );
        eprintln!("  an upgrade of the app ended {when} the fault");
    }

    async fn assert_upgraded(&self) {
        let owner = self.nodes[0].owner();
        let app = call(&owner, "GET", "/v1/app", &[], "").await.json();
        let upgraded = app["machines"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["version"] == "2.1.0")
            .count();
        assert_eq!(upgraded, self.nodes.len(), "{app}");
        let meter = call(&owner, "GET", "/v1/kv/meters/hills-1", &[], "")
            .await
            .json();
        assert!(meter["format"] == 2, "{meter}");
        assert!(meter["state"]["unbilled"].is_array(), "{meter}");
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
            Fault::KillEngines => {
                self.kill_engines(number).await;
                sleep(FAULT).await;
            }
            Fault::Kill(name) => {
                let mut child = self.programs.remove(name).unwrap();
                child.kill().and_then(|()| child.wait()).unwrap();
                sleep(FAULT).await;
                self.start(name);
            }
            Fault::FreezeNode => freeze(Pid::from_raw(self.nodes[number - 1].pid()).unwrap()).await,
            Fault::Freeze(name) => freeze(pid(&self.programs[name])).await,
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
                fs::write(
                    self.dir().join("drill"),
                    format!("clock={seconds}@{number}"),
                )
                .unwrap();
                sleep(FAULT).await;
                fs::write(self.dir().join("drill"), "").unwrap();
            }
        }
    }

    /// Every meter must get a new reading confirmed, and no program may have ended.
    async fn recovers(&mut self) {
        let since = WallTime::now().rfc3339();
        let count = format!(
            "SELECT count(DISTINCT meter) FROM readings WHERE confirmed AND at > '{since}'"
        );
        eventually("all meters report", async || {
            sleep(Duration::from_secs(2)).await;
            (sql(self.dir(), "meters.db", &count) == 12).then_some(())
        })
        .await;
        for name in PROGRAMS {
            let log = fs::read_to_string(self.dir().join(format!("{name}.log"))).unwrap();
            let is_up = self
                .programs
                .get_mut(name)
                .unwrap()
                .try_wait()
                .unwrap()
                .is_none();
            assert!(is_up, "{name}: {log}");
            assert!(!log.contains("Traceback"), "{name}: {log}");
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
    async fn memory_mib(&self, field: &str) -> [(&'static str, f64); 3] {
        let mib = |pid: u64| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            status
                .split_once(field)
                .unwrap()
                .1
                .split_whitespace()
                .next()
                .unwrap()
                .parse::<f64>()
                .unwrap()
                / 1024.0
        };
        let engines: f64 = self.engines(1).await.into_iter().map(mib).sum();
        let worker = self.nodes[0].status().await["worker_pid"].as_u64().unwrap();
        [
            ("n1", mib(worker)),
            ("the app on n1", engines),
            ("meters", mib(self.programs["meters"].id().into())),
        ]
    }
}

/// Needs root: it makes network namespaces.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_faults_each_confirmed_reading_is_billed_once_at_its_tariff_and_memory_levels_off_in_an_hour()
 {
    /// In a shorter run, a slow leak looks like caches that are still filling.
    const LEVEL_MINUTES: u64 = 60;
    let minutes = std::env::var("RINGFORT_MINUTES").map_or(20, |text| text.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let mut site = Site {
        programs: BTreeMap::new(),
        nodes: Vec::new(),
        net: Machines::beside_host(4),
        dir,
    };
    let first = site.node(1, &[]).await;
    site.nodes.push(first);
    site.join().await;
    site.join().await;
    site.until_all_own_data().await;
    output_of(site.as_owner(&format!("ringfort ca >ca.pem; {EXAMPLES}/metering/setup")));
    output_of(site.as_owner(&format!(
        "ringfort config set update_keys app.pub,{}",
        trusted(site.dir()).display()
    )));
    let began = Instant::now();
    for name in PROGRAMS {
        site.start(name);
    }
    site.recovers().await;

    site.join().await;
    site.until_all_own_data().await;
    let sent = call(
        &site.nodes[0].owner(),
        "POST",
        "/v1/update",
        &[],
        release(site.dir(), "9.0.0", ""),
    )
    .await;
    assert_eq!(sent.status, 202, "{sent:?}");
    site.until("/v1/update", |view| view["update"]["state"] == "complete")
        .await;
    eprintln!(
        "{:.0?}: n4 has joined, and all four run the next release",
        began.elapsed()
    );

    let mut resident = Vec::new();
    let mut memory = Vec::new();
    for (step, fault) in FAULTS.into_iter().cycle().enumerate() {
        if began.elapsed() > Duration::from_secs(60 * minutes) && step >= FAULTS.len() {
            break;
        }
        site.stage_tariff(20 + step).await;
        match UPGRADES.iter().find(|(at, _)| *at == step) {
            Some((_, edit)) => site.upgrade_during(fault, step % 4 + 1, edit).await,
            None => site.suffer(fault, step % 4 + 1).await,
        }
        site.recovers().await;
        // The pages of the program's file hide a part of the growth.
        memory.push(site.memory_mib("RssAnon:").await);
        resident.push(site.memory_mib("VmRSS:").await);
        eprintln!(
            "{:.0?}: {fault:?}, machine {}; MiB: {:.1?}",
            began.elapsed(),
            step % 4 + 1,
            memory[step]
        );
    }
    let checked = ended(site.role(&["check"]));
    eprintln!("{} faults. {}", memory.len(), checked.out);
    assert_eq!(checked.code, 0, "{checked:?}");
    site.assert_upgraded().await;
    // Each staged tariff was in force, so the check has seen readings on both sides of each change.
    assert!(
        sql(
            site.dir(),
            "office.db",
            "SELECT count(DISTINCT tariff) FROM lines"
        ) >= memory.len() as u64
    );

    let third = memory.len() / 3;
    let (middle, last) = memory[memory.len() - 2 * third..].split_at(third);
    for (at, (name, _)) in memory[0].iter().enumerate() {
        let [before, after] =
            [middle, last].map(|all| all.iter().map(|one| one[at].1).fold(0.0, f64::max));
        eprintln!(
            "{name}: at most {before:.1} MiB of anonymous memory in the middle third, and {after:.1} in the last"
        );
        assert!(
            minutes < LEVEL_MINUTES || after <= before * 1.03,
            "the memory of {name} still grows"
        );
        let (earlier, last_quarter) = resident.split_at(resident.len() * 3 / 4);
        let [before, after] =
            [earlier, last_quarter].map(|all| all.iter().map(|one| one[at].1).fold(0.0, f64::max));
        assert!(
            after <= before * 1.05,
            "the memory of {name} grows fast: from {before:.1} to {after:.1} MiB"
        );
    }
    if minutes < LEVEL_MINUTES {
        eprintln!(
            "Only fast growth of memory was ruled out. A slow leak takes a run of {LEVEL_MINUTES} minutes."
        );
    }
}
