//! Pins keep the copy of a removed machine out, and the authority is replaced while the cluster
//! serves.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use ringfort::base::codec;
use ringfort::base::id::NodeId;
use ringfort::cli::client::Client;
use ringfort::cli::trust::Trust;
use ringfort::net::client::full_body;
use ringfort::net::peer::{LaneState, Peers, TransportSettings, guest};
use ringfort::net::tls::PeerIdentity;
use ringfort::proto::cluster::join::JoinResponse;
use ringfort::store::identity::peer::{self, PeerCredentials};
use ringfort::store::identity::{self, replacement};
use serde_json::{Value, json};

use crate::support::cluster::free_ports;
use crate::support::console::Browser;
use crate::support::peers::RecordingInbox;
use crate::support::timing::throttle;
use crate::support::{Ended, Node, call, client, command, ended, eventually};

/// Machines with HTTPS that come back at their addresses, and with their first join tokens, as
/// containers do.
struct Site {
    nodes: Vec<Node>,
    words: Vec<String>,
    port: u16,
    dir: tempfile::TempDir,
}

impl Site {
    async fn start(count: usize) -> Self {
        let mut site = Self {
            nodes: Vec::new(),
            words: Vec::new(),
            port: free_ports(12),
            dir: tempfile::tempdir().unwrap(),
        };
        for _ in 0..count {
            site.grow(0).await;
        }
        site.until(0, "/v1/ca/status", |it| it["unpinned"] == json!([]))
            .await;
        site.until_at_rest(count).await;
        site
    }

    fn url(&self, at: usize) -> String {
        format!("https://127.0.0.1:{}", usize::from(self.port) + 2 * at)
    }

    fn peer_address(&self, at: usize) -> String {
        format!("127.0.0.1:{}", usize::from(self.port) + 2 * at + 1)
    }

    async fn grow(&mut self, inviter: usize) {
        let at = self.nodes.len();
        let mut words = format!(
            "--name n{} --listen {} --peer-listen {}",
            at + 1,
            self.url(at),
            self.peer_address(at)
        );
        if at > 0 {
            words += &format!(
                " --join {}",
                self.good(inviter, "invite --json").await.json()["token"]
                    .as_str()
                    .unwrap()
            );
        }
        self.words.push(words);
        self.nodes.push(self.spawn(at));
        self.nodes[at].get_ready().await;
    }

    fn spawn(&self, at: usize) -> Node {
        Node::spawn_saying(
            &self.dir.path().join(format!("n{}", at + 1)),
            &[],
            &[],
            &Vec::from_iter(self.words[at].split(' ')),
        )
    }

    async fn restart(&mut self, at: usize) {
        self.nodes[at] = self.spawn(at);
        self.nodes[at].get_ready().await;
    }

    /// The command begins at once.
    fn run(&self, at: usize, line: &str) -> impl Future<Output = Ended> + use<> {
        let mut command = command(self.dir.path(), &Vec::from_iter(line.split(' ')));
        command.env("RINGFORT_DATA", &self.nodes[at].data);
        let running = tokio::task::spawn_blocking(|| ended(command));
        async { running.await.unwrap() }
    }

    /// Repeats a command while the cluster elects a leader.
    async fn good(&self, at: usize, line: &str) -> Ended {
        eventually(line, async || {
            Some(self.run(at, line).await)
                .inspect(|it| eprint!("{}", it.err))
                .filter(|it| it.code == 0)
        })
        .await
    }

    async fn until(&self, at: usize, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(path, async || {
            self.nodes[at].owner().get(path).await.ok().filter(&holds)
        })
        .await
    }

    async fn until_at_rest(&self, owners: usize) {
        let rests = |ring: &Value| {
            ring["moving"] == 0
                && ring["behind"] == 0
                && ring["nodes"].as_array().unwrap().len() == owners
        };
        self.until(0, "/v1/status", |it| rests(&it["ring"])).await;
    }

    fn copy_identity(&self, at: usize) -> PathBuf {
        let copy = tempfile::tempdir_in(self.dir.path()).unwrap().keep();
        for file in ["node.json", "ca.pem", "ca.key", "node.pem", "node.key"] {
            fs::copy(
                self.nodes[at].data.join("identity").join(file),
                copy.join(file),
            )
            .unwrap();
        }
        copy
    }

    fn device(&self, at: usize, token: Option<&str>, authorities: &str) -> Client {
        let file = self.dir.path().join("ca.pem");
        fs::write(&file, authorities).unwrap();
        client(&self.url(at), token).with_trust(Trust::from_ca_file(&file).unwrap())
    }

    /// Why a member refuses all lanes of a transport. Fails if it accepts one.
    async fn refusal(&self, at: usize, peers: &Peers) -> String {
        peers.add_member(NodeId(at as u64 + 1), vec![self.peer_address(at)]);
        let link = eventually("each lane is dialled", async || {
            peers.links().pop().filter(|link| {
                link.lanes
                    .iter()
                    .all(|lane| lane.state != LaneState::Dialling)
            })
        });
        let link = link.await;
        for lane in &link.lanes {
            assert!(lane.state == LaneState::Down, "{link:?}");
            assert!(!lane.has_inbound_connection, "{link:?}");
        }
        peers.close().await;
        format!("{link:?}")
    }
}

/// A transport with the certificate that the copy's keys can make for this node.
fn posing_as(copy: &Path, node: u64, address: &str) -> Peers {
    let cluster = identity::read(copy).unwrap().unwrap().cluster;
    transport(
        copy,
        node,
        peer::issue(copy, cluster, NodeId(node)).unwrap(),
        address,
    )
}

fn transport(
    copy: &Path,
    node: u64,
    PeerCredentials {
        ca_certificates,
        certificate_chain,
        key,
    }: PeerCredentials,
    address: &str,
) -> Peers {
    let cluster = identity::read(copy).unwrap().unwrap().cluster;
    let identity = PeerIdentity {
        cluster,
        node: NodeId(node),
        authority_pem: ca_certificates,
        certificate_pem: certificate_chain,
        key_pem: key,
    };
    Peers::start(
        TransportSettings::bind(address.parse().unwrap()).unwrap(),
        &identity,
        Arc::new(RecordingInbox::default()),
    )
    .unwrap()
}

#[tokio::test]
async fn the_copy_of_a_removed_machine_cannot_pose_as_any_member() {
    let mut site = Site::start(4).await;
    let copy = site.copy_identity(3);
    assert!(
        call(
            &site.nodes[0].owner(),
            "POST",
            "/v1/members/4/leave",
            &[],
            ""
        )
        .await
        .status
            < 300
    );
    eventually("it has left", async || {
        site.nodes[3]
            .data
            .join("identity/removed")
            .exists()
            .then_some(())
    })
    .await;
    for at in 0..3 {
        site.good(at, "ca status").await;
        // Node 99 would be one that this member has not heard of yet.
        for node in [1, 2, 3, 99]
            .into_iter()
            .filter(|node| *node != at as u64 + 1)
        {
            let why = site
                .refusal(at, &posing_as(&copy, node, "127.0.0.1:0"))
                .await;
            assert!(
                why.contains(&format!("not known here as that of machine {node}")),
                "{why}"
            );
        }
    }
    site.nodes[2].kill();
    eventually("its port is free", async || {
        std::net::TcpListener::bind(site.peer_address(2)).ok()
    })
    .await;
    let in_its_place = posing_as(&copy, 3, &site.peer_address(2));
    site.until(0, "/v1/alarms", |it| {
        it.to_string().contains("has its name, but not its key")
    })
    .await;
    site.refusal(0, &in_its_place).await;
}

#[tokio::test]
async fn a_member_that_was_away_accepts_a_newer_one_while_all_that_it_knows_are_down() {
    let mut site = Site::start(3).await;
    site.until(2, "/v1/ca/status", |it| it["unpinned"] == json!([]))
        .await;
    site.nodes[2].stop();
    site.grow(0).await;
    let fourth = site.copy_identity(3);
    [0, 1, 3].into_iter().for_each(|at| site.nodes[at].kill());
    site.nodes[2] = site.spawn(2);
    // It has the vouchers of a machine that the fourth has admitted.
    let fifth = posing_as(&fourth, 5, "127.0.0.1:0");
    fifth.add_member(NodeId(3), vec![site.peer_address(2)]);
    eventually("the control lane is up", async || {
        fifth.links()[0]
            .lanes
            .iter()
            .any(|it| it.state == LaneState::Up)
            .then_some(())
    })
    .await;
    let mut forged = peer::issue(
        &fourth,
        identity::read(&fourth).unwrap().unwrap().cluster,
        NodeId(6),
    )
    .unwrap();
    forged
        .certificate_chain
        .truncate(forged.certificate_chain.rfind("-----BEGIN").unwrap());
    assert!(
        site.refusal(2, &transport(&fourth, 6, forged, "127.0.0.1:0"))
            .await
            .contains("not known here as that of")
    );
}

/// Writes over new connections until it is told to stop. A request that fails goes to the next
/// machine.
async fn write(
    devices: &[Client],
    writer: usize,
    written: &Cell<usize>,
    stops: &Cell<bool>,
) -> usize {
    let mut retried = 0;
    while !stops.get() {
        let nth = written.replace(written.get() + 1);
        let put = async |at: usize| {
            let answer = devices[at % 3]
                .send(
                    Method::PUT,
                    &format!("/v1/kv/b/{nth}"),
                    &[],
                    full_body(nth.to_string()),
                )
                .await?;
            answer.bytes().await
        };
        if let Err(first) = put(writer + nth).await {
            retried += 1;
            put(writer + nth + 1)
                .await
                .unwrap_or_else(|second| panic!("failed twice: {first:?}, {second:?}"));
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
        throttle().await;
    }
    retried
}

/// Kills a machine as soon as the step is ordered, while four devices with these authorities write.
async fn step_under_load(
    site: &mut Site,
    (step, victim): (&str, usize),
    devices: [Client; 3],
    written: &Cell<usize>,
) {
    let stops = Cell::new(false);
    let operate = async {
        let line = format!("ca {step}");
        let first = site.run(0, &line);
        site.until(0, "/v1/ca/status", |it| it["step"] == step)
            .await;
        site.nodes[victim].kill();
        let at_kill = written.get();
        eventually("writes go on", async || {
            (written.get() > at_kill + 50).then_some(())
        })
        .await;
        site.restart(victim).await;
        first.await;
        site.good(1, &line).await;
        // The next kill must find three machines that serve.
        for node in &site.nodes {
            eventually("three copies", async || {
                (call(&node.owner(), "PUT", "/v1/kv/all/k", &[], "")
                    .await
                    .status
                    == 200)
                    .then_some(())
            })
            .await;
        }
        site.until_at_rest(3).await;
        stops.set(true);
    };
    let writers = futures_util::future::join_all(
        (0..4).map(|writer| write(&devices, writer, written, &stops)),
    );
    let ((), retried) = tokio::join!(Box::pin(operate), writers);
    eprintln!(
        "{step}: {} writes so far; {} failed once in this step",
        written.get(),
        retried.iter().sum::<usize>()
    );
}

#[tokio::test]
async fn the_authority_is_replaced_under_load_with_a_kill_in_each_step() {
    let mut site = Site::start(3).await;
    site.good(0, "bucket create b").await;
    site.good(0, "bucket create all --w 3").await;
    let token = site.nodes[0].token("devices", &["data"]).await;
    let written = Cell::new(0);
    for round in 0..std::env::var("RINGFORT_CA_ROUNDS").map_or(1, |it| it.parse().unwrap()) {
        let copy = site.copy_identity(2);
        let old = site.good(0, "ca").await.out;
        site.good(0, "invite").await;
        for (nth, step) in ["prepare", "switch", "finish"].into_iter().enumerate() {
            let trusted = site.good(1, "ca").await.out;
            assert_eq!(trusted.matches("BEGIN CERTIFICATE").count(), 1 + nth.min(1));
            let devices = [0, 1, 2].map(|at| site.device(at, Some(&token), &trusted));
            step_under_load(&mut site, (step, (round + nth) % 3), devices, &written).await;
        }
        let new = site.good(2, "ca").await.out;
        assert!(!new.contains(&old));
        assert!(site.good(0, "invite ls --json").await.json()["invites"] == json!([]));
        let old_key = fs::read(copy.join("ca.key")).unwrap();
        for at in 0..3 {
            assert!(site.device(at, None, &old).open().await.is_err());
            assert!(site.device(at, None, &new).open().await.is_ok());
            let mut files = fs::read_dir(site.nodes[at].data.join("identity")).unwrap();
            assert!(
                !files
                    .any(|file| fs::read(file.unwrap().path()).is_ok_and(|bytes| bytes == old_key))
            );
        }
        // Even with a member's pinned key, a certificate of the old authority opens nothing.
        let files = peer::read(&copy, &identity::read(&copy).unwrap().unwrap()).unwrap();
        let why = site
            .refusal(
                0,
                &transport(
                    &copy,
                    3,
                    PeerCredentials {
                        ca_certificates: old + &new,
                        ..files
                    },
                    "127.0.0.1:0",
                ),
            )
            .await;
        assert!(why.contains("UnknownCA"), "{why}");
    }
    site.grow(1).await;
    for nth in 0..written.get() {
        assert_eq!(
            call(
                &site.nodes[0].owner(),
                "GET",
                &format!("/v1/kv/b/{nth}"),
                &[],
                ""
            )
            .await
            .text(),
            nth.to_string()
        );
    }
    assert!(site.good(0, "audit").await.out.contains("runs `ca switch`"));
}

#[tokio::test]
async fn a_second_site_catches_up_once_it_is_linked_again() {
    let (near, far) = tokio::join!(Site::start(1), Site::start(1));
    near.good(0, "bucket create b").await;
    let link = async || {
        let line = near
            .good(
                0,
                &format!("site invite --bucket b --address {}", near.url(0)),
            )
            .await
            .out;
        far.good(0, line.trim().strip_prefix("ringfort ").unwrap())
            .await;
    };
    link().await;
    assert!(
        near.good(0, "ca prepare")
            .await
            .err
            .contains("the second site needs a new line")
    );
    near.good(0, "ca switch").await;
    far.good(0, "kv put b k 1").await;
    link().await;
    far.good(0, "kv put b later 2").await;
    near.until(0, "/v1/kv/b/k", |it| *it == 1).await;
    near.until(0, "/v1/kv/b/later", |it| *it == 2).await;
}

#[tokio::test]
async fn the_console_of_a_lone_node_takes_the_steps_only_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let browser = Browser::signed_in(&node, "admin", &["admin"]).await;
    let trusted = async || call(&node.owner(), "GET", "/v1/ca", &[], "").await.body;
    let take = async |step, ready| {
        browser
            .post(
                "/settings/certificates/authority",
                &[("step", step), ("ready", ready)],
            )
            .await
            .status
    };
    let old = trusted().await;
    for (step, status) in [
        ("switch", 409),
        ("prepare", 303),
        ("finish", 409),
        ("cancel", 303),
    ] {
        assert_eq!(take(step, "yes").await, status, "{step}");
    }
    assert_eq!(trusted().await, old);
    assert_eq!(
        [take("prepare", "").await, take("switch", "").await],
        [303, 422]
    );
    let both = trusted().await;
    for (step, status) in [
        ("prepare", 303),
        ("switch", 303),
        ("cancel", 409),
        ("finish", 303),
    ] {
        assert_eq!(take(step, "yes").await, status, "{step}");
    }
    assert_eq!([old, trusted().await].concat(), both);
}

#[tokio::test]
async fn a_machine_of_another_architecture_is_told_why_it_cannot_join() {
    let site = Site::start(1).await;
    let tag = if cfg!(target_arch = "aarch64") {
        "knock"
    } else {
        "knock aarch64"
    };
    let authority = replacement::certificate_sha256(&site.good(0, "ca").await.out).unwrap();
    let answer = guest::send_join_request(
        &site.peer_address(0),
        authority,
        &codec::encode_checked(1, tag.as_bytes(), &()),
        Duration::from_secs(30),
    )
    .await;
    assert!(
        matches!(JoinResponse::decode(&answer.unwrap()), Ok(JoinResponse::Refused(why)) if why.contains("one architecture")
        )
    );
}

#[tokio::test]
async fn a_prepared_authority_is_fetched_only_by_its_fingerprint_and_printed_by_a_stopped_node() {
    let mut site = Site::start(1).await;
    let old = site.good(0, "ca").await.out;
    let status = site.good(0, "ca prepare --json").await.json();
    let both = site.good(0, "ca").await.out;
    let [first, second] = ["fingerprint", "new_fingerprint"]
        .map(|it| format!("--fingerprint {}", status[it].as_str().unwrap()));
    let fetch = format!("ca fetch --url {} {first}", site.url(0));
    assert_eq!(site.good(0, &fetch).await.out, old);
    assert_eq!(site.good(0, &format!("{fetch} {second}")).await.out, both);
    assert_eq!(old + &site.good(0, "ca --new").await.out, both);
    let as_powershell_saves = format!("\u{feff}{both}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect::<Vec<_>>();
    fs::write(site.dir.path().join("saved.pem"), as_powershell_saves).unwrap();
    assert_eq!(
        site.run(0, &format!("ca --ca saved.pem --url {}", site.url(0)))
            .await
            .out,
        both
    );
    site.good(0, "config set call_ca --file saved.pem").await;
    assert!(
        site.good(0, "config list")
            .await
            .out
            .contains(&status["new_fingerprint"].as_str().unwrap().replace(':', "")[6..22])
    );
    site.nodes[0].stop();
    assert_eq!(site.good(0, "ca").await.out, both);
}

#[tokio::test]
async fn a_removed_voter_is_out_without_a_successor_and_cannot_recover_after_a_switch() {
    let mut site = Site::start(3).await;
    site.grow(0).await;
    site.until_at_rest(4).await;
    site.nodes[3].stop();
    site.nodes[2].stop();
    let gone = json!({ "gone_for_good": true, "accept_loss": true }).to_string();
    let remove = async || {
        call(
            &site.nodes[0].owner(),
            "POST",
            "/v1/members/3/remove",
            &[],
            gone.clone(),
        )
        .await
        .status
    };
    eventually("the removal", async || (remove().await < 300).then_some(())).await;
    site.until(0, "/v1/shared", |it| {
        ["voters 1;", "voters 2;"]
            .iter()
            .any(|one| it.to_string().contains(one))
    })
    .await;
    site.nodes[3] = site.spawn(3);
    site.good(0, "ca prepare").await;
    site.good(0, "ca switch").await;
    let recovery = site.run(2, "recover control").await;
    assert!(recovery.code != 0, "{recovery:?}");
    assert!(
        format!("{recovery:?}").contains("has missed a replacement"),
        "{recovery:?}"
    );
}

#[tokio::test]
async fn a_machine_that_joins_during_a_replacement_trusts_both_authorities() {
    let mut site = Site::start(1).await;
    for (new, step) in [(1, "ca prepare"), (2, "ca switch")] {
        site.good(0, step).await;
        site.grow(0).await;
        site.good(new, step).await;
        assert_eq!(site.good(new, "ca").await.out, site.good(0, "ca").await.out);
    }
}

#[tokio::test]
async fn the_timeline_shows_each_step_of_a_replacement() {
    let site = Site::start(1).await;
    for step in ["ca prepare", "ca switch", "ca finish"] {
        site.good(0, step).await;
    }

    let is_step = |entry: &&Value| entry["facts"]["action"] == "change_certificate";
    site.until(0, "/v1/timeline", |it| {
        it["entries"]
            .as_array()
            .unwrap()
            .iter()
            .filter(is_step)
            .count()
            == 3
    })
    .await;
}
