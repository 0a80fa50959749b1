//! Histories of real nodes under faults are linearizable, and those of a `siblings` bucket are not.
//! The long runs are part of `tests/run --long strong` and `objects`; `RINGFORT_OPERATIONS` sets their
//! length.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use hyper::Method;
use ringfort::store::data_dir::DataDir;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use tokio::time::sleep;

use crate::support::apps::Vendor;
use crate::support::cluster::{Cluster, free_ports};
use crate::support::machines::invite;
use crate::support::strong::checker::{Entry, is_linearizable};
use crate::support::strong::recorder::{Recorder, Recording, read_all};
use crate::support::timing::setting;
use crate::support::wire::Random;
use crate::support::{Ask, Node, call, client, eventually, metrics, strong};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    KillAll,
    Freeze,
    /// One node, or two of five, reach nobody. Clients still reach them.
    Split,
    /// All nodes lose a share of their messages, so several of them propose for one key.
    Loss,
    Wipe,
    /// Lasts through the faults that follow.
    WrongClock,
    /// The bucket goes from three copies to five, or back. Needs five nodes.
    OtherCopies,
}

/// Nodes that begin as one, with clients that never pause.
struct Trial {
    nodes: Vec<Node>,
    recorder: Recorder,
    first_port: u16,
    token: String,
    /// As the file of cuts names them.
    clocks: String,
    random: Random,
    faults: BTreeMap<Fault, u64>,
    dir: tempfile::TempDir,
}

fn spawn(dir: &tempfile::TempDir, first_port: u16, at: usize, more: &[&str]) -> Node {
    let name = format!("n{}", at + 1);
    let port = first_port + 2 * at as u16;
    let url = format!("http://127.0.0.1:{port}");
    let peers = format!("127.0.0.1:{}", port + 1);
    let words = [
        &["--name", &name, "--listen", &url, "--peer-listen", &peers],
        more,
    ]
    .concat();
    let cuts = dir.path().join("cuts");
    Node::spawn_saying(
        &dir.path().join(&name),
        &[],
        &[("RINGFORT_TEST_CUT_FILE", cuts.to_str().unwrap())],
        &words,
    )
}

/// Each version migrates the objects of the one before.
async fn deploy(vendor: &Vendor, node: &Node, format: u32) {
    vendor.write("app.js", include_str!("../apps/js/history.js"));
    let package = vendor.pack_setup(
        &format.to_string(),
        &format!("buckets.out = {{}}\nobjects.Cell = {{ bucket = 'h', format = {format} }}"),
    );
    eventually("the deployment", async || {
        (call(&node.owner(), "PUT", "/v1/app", &[], package.clone())
            .await
            .status
            == 200)
            .then_some(())
    })
    .await;
}

impl Trial {
    /// With a vendor, the clients call objects instead of keys.
    async fn begin(vendor: Option<&Vendor>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let first_port = free_ports(10);
        let mut first = spawn(&dir, first_port, 0, &[]);
        first.get_ready().await;
        strong::create(&first.owner(), "h").await;
        let (base, scopes) = if let Some(vendor) = vendor {
            vendor.be_trusted_by(&first.owner()).await;
            deploy(vendor, &first, 1).await;
            ("/app", &["data"][..])
        } else {
            ("/v1/kv/h", &["device:read", "device:write"][..])
        };
        let token = first.token("clients", scopes).await;
        let recorder = Recorder::begin(base, vec![client(&first.url().await, Some(&token))]);
        recorder.after(100).await;
        let random = Random(setting("RINGFORT_SEED", 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        Self {
            nodes: vec![first],
            recorder,
            first_port,
            token,
            clocks: String::new(),
            random,
            faults: BTreeMap::new(),
            dir,
        }
    }

    /// Returns while data is still moving.
    async fn grow(&mut self) {
        let mut node = spawn(
            &self.dir,
            self.first_port,
            self.nodes.len(),
            &["--join", &invite(&self.nodes[0]).await],
        );
        node.get_ready().await;
        let device = client(&node.url().await, Some(&self.token));
        self.recorder.recording.nodes.lock().push(device);
        self.nodes.push(node);
    }

    async fn rest(&self) {
        for node in &self.nodes {
            eventually("all nodes own data and have it", async || {
                let status = node.owner().ask(Method::GET, "/v1/status").await.ok()?;
                let ring = &status["ring"];
                let serves = status["serving"] == "yes";
                let is_whole = ring["moving"] == 0 && ring["behind"] == 0;
                (serves && is_whole && ring["nodes"].as_array()?.len() == self.nodes.len())
                    .then_some(())
            })
            .await;
        }
    }

    fn cut(&self, lanes: &str) {
        let next = self.dir.path().join("cuts.next");
        fs::write(&next, format!("{lanes} {}", self.clocks)).unwrap();
        fs::rename(next, self.dir.path().join("cuts")).unwrap();
    }

    async fn cut_for(&self, lanes: &str, span: Duration) {
        self.cut(lanes);
        sleep(span).await;
        self.cut("");
    }

    async fn restart(&mut self, victims: &[usize], after: Duration, wipes: bool) {
        victims.iter().for_each(|at| self.nodes[*at].kill());
        sleep(after).await;
        for at in victims {
            let data = self.nodes[*at].data.clone();
            eventually("the end of the node", async || {
                DataDir::open(&data).is_ok().then_some(())
            })
            .await;
            for part in ["journal", "index"].into_iter().filter(|_| wipes) {
                fs::remove_dir_all(data.join(part)).unwrap();
            }
            self.nodes[*at] = spawn(&self.dir, self.first_port, *at, &[]);
        }
        for at in victims {
            self.nodes[*at].get_ready().await;
        }
    }

    async fn suffer(&mut self, fault: Fault, span: Duration) {
        let count = self.nodes.len();
        let victim = self.random.below(count as u64) as usize;
        eprintln!(
            "after {} operations, {count} nodes: {fault:?} of n{} for {span:?}",
            self.recorder.recording.completed(),
            victim + 1
        );
        *self.faults.entry(fault).or_default() += 1;
        match fault {
            Fault::Kill => self.restart(&[victim], span, false).await,
            Fault::KillAll => {
                self.restart(&Vec::from_iter(0..count), Duration::ZERO, false)
                    .await
            }
            Fault::Freeze => {
                let group = Pid::from_raw(self.nodes[victim].pid()).unwrap();
                kill_process_group(group, Signal::STOP).unwrap();
                sleep(span).await;
                kill_process_group(group, Signal::CONT).unwrap();
            }
            Fault::Split => {
                let apart = (victim..victim + (count - 1) / 2).map(|at| at % count + 1);
                let lanes = apart.map(|node| {
                    format!("requests@{node} bulk@{node} control@{node} gossip@{node} ")
                });
                self.cut_for(&lanes.collect::<String>(), span).await;
            }
            Fault::Loss => self.cut_for("loss=10", span).await,
            Fault::Wipe => {
                // A cluster survives the loss of one copy at a time.
                self.rest().await;
                self.restart(&[victim], Duration::ZERO, true).await;
            }
            Fault::OtherCopies => {
                let wish = json!({ "n": if self.faults[&fault] % 2 == 1 { 5 } else { 3 } });
                let owner = self.nodes[victim].owner();
                eventually("another n", async || {
                    owner.tell(Method::PUT, "/v1/buckets/h", &wish).await.ok()
                })
                .await;
            }
            Fault::WrongClock => {
                let seconds = [5, 3600, 86_400][self.random.below(3) as usize];
                self.clocks = format!(
                    "clock={seconds}@{} clock=-{seconds}@{}",
                    victim + 1,
                    (victim + 1) % count + 1
                );
                self.cut("");
            }
        }
        self.recorder.after(100).await;
    }

    /// Tombstones that the running processes have purged.
    async fn purged(&self) -> u64 {
        let mut purged = 0;
        for node in &self.nodes {
            purged += metrics::metric(&node.owner(), "ringfort_purged_graves_total").await;
        }
        purged
    }

    async fn judge(self) {
        self.rest().await;
        let recording = self.recorder.end().await;
        read_all(&recording).await;
        drop(self.nodes);
        let began = Instant::now();
        let logs = recording.logs();
        let unknown: usize = logs
            .iter()
            .map(|log| {
                log.lock()
                    .entries
                    .iter()
                    .filter(|it| it.is_unknown())
                    .count()
            })
            .sum();
        eprintln!(
            "requests by result: {:#?}\nfaults: {:?}",
            recording.counts.lock(),
            self.faults
        );
        if let Some((path, mut entries)) = violation(&recording) {
            entries.sort_by_key(|entry| entry.began);
            let lines: String = entries.iter().map(|entry| format!("{entry:?}\n")).collect();
            panic!(
                "{path} is not linearizable; the nodes' data is in {}:\n{lines}",
                self.dir.keep().display()
            );
        }
        let completed = recording.completed();
        let keys = logs.len();
        eprintln!(
            "linearizable: {completed} completed and {unknown} unknown operations on {keys} keys, checked in {:.1?}",
            began.elapsed()
        );
        for result in [
            "GET 200",
            "GET 404 no_such_key",
            "PUT 200",
            "PUT 412 condition_failed",
            "DELETE 200",
        ] {
            assert!(recording.counts.lock().contains_key(result), "no {result}");
        }
    }
}

/// The first key whose history is not linearizable.
fn violation(recording: &Recording) -> Option<(String, Vec<Entry>)> {
    recording.logs().iter().find_map(|log| {
        let log = log.lock();
        (!is_linearizable(&log.entries)).then(|| (log.path.clone(), log.entries.clone()))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_history_from_one_node_to_five_under_faults_is_linearizable() {
    let mut trial = Trial::begin(None).await;
    let span = Duration::from_millis(700);
    trial.grow().await;
    trial.grow().await;
    trial.rest().await;
    for fault in [Fault::WrongClock, Fault::Kill, Fault::Split, Fault::Wipe] {
        trial.suffer(fault, span).await;
    }
    trial.grow().await;
    trial.grow().await;
    trial.suffer(Fault::Freeze, span).await;
    trial.judge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checker_rejects_a_history_of_a_siblings_bucket() {
    let cluster = Cluster::start(3).await;
    let mut round = 0;
    let (path, entries) = eventually("a history that is not linearizable", async || {
        round += 1;
        // Every recording begins with absent keys.
        call(&cluster.client(0), "DELETE", "/v1/buckets/h", &[], "").await;
        cluster.bucket("h", json!({ "kind": "siblings" })).await;
        for node in 0..3 {
            let list = async || call(&cluster.client(node), "GET", "/v1/kv/h", &[], "").await;
            eventually("the new bucket", async || {
                (list().await.json()["keys"] == json!([])).then_some(())
            })
            .await;
        }
        let recorder = Recorder::begin(
            "/v1/kv/h",
            (0..3).map(|node| cluster.client(node)).collect(),
        );
        recorder.after(300).await;
        violation(&*recorder.end().await)
    })
    .await;
    eprintln!(
        "rejected in round {round}: the {} operations of {path}",
        entries.len()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_of_objects_under_faults_and_upgrades_are_linearizable() {
    let vendor = Vendor::new();
    let mut trial = Trial::begin(Some(&vendor)).await;
    trial.grow().await;
    trial.grow().await;
    trial.rest().await;
    // The check has one short round.
    for (format, span_ms) in (2..).zip([700, 7000, 300, 3000].into_iter().cycle()) {
        deploy(&vendor, &trial.nodes[format as usize % 3], format).await;
        let more = [Fault::WrongClock, Fault::Loss, Fault::KillAll]
            .into_iter()
            .filter(|_| format > 2);
        for fault in [Fault::Kill, Fault::Split, Fault::Freeze]
            .into_iter()
            .chain(more)
        {
            trial.suffer(fault, Duration::from_millis(span_ms)).await;
        }
        if trial.recorder.recording.completed() >= setting("RINGFORT_OPERATIONS", 0) {
            break;
        }
    }
    trial.judge().await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_long_history_under_faults_is_linearizable() {
        use Fault::{Freeze, Kill, KillAll, Loss, OtherCopies, Split, Wipe, WrongClock};
        let mut trial = Trial::begin(None).await;
        let wanted = setting("RINGFORT_OPERATIONS", 100_000);
        trial.grow().await;
        trial.grow().await;
        trial.rest().await;
        // Each size of the cluster gets its share of the operations, and every fault at least once.
        for size in 3..=5 {
            while trial.nodes.len() < size {
                trial.grow().await;
            }
            let until = trial.recorder.recording.completed() + wanted.div_ceil(3);
            let mut faults = vec![Freeze, Kill, WrongClock, Split, Wipe, Loss, KillAll];
            faults.extend((size == 5).then_some(OtherCopies));
            for (count, fault) in faults.iter().copied().cycle().enumerate() {
                if count >= faults.len() && trial.recorder.recording.completed() >= until {
                    break;
                }
                // The longer ones last until the others take the victim for dead.
                let span =
                    Duration::from_millis([300, 1000, 3000, 7000][trial.random.below(4) as usize]);
                trial.suffer(fault, span).await;
            }
        }
        trial.clocks.clear();
        trial.cut("");
        // The clients return to old keys, so they now write to keys that were deleted and purged.
        let deadline = Instant::now() + Duration::from_secs(300);
        while trial.purged().await == 0 {
            assert!(Instant::now() < deadline, "no deleted key was purged");
            sleep(Duration::from_secs(1)).await;
        }
        for _ in 0..wanted.div_ceil(10_000) {
            trial.recorder.after(1000).await;
        }
        eprintln!("purged tombstones: {}", trial.purged().await);
        trial.judge().await;
    }
}
