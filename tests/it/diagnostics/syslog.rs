//! The audit and alarms at a real rsyslog, which has the manual's configuration and one more port
//! without TLS.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use ringfort::cli::client::Client;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::access::write_certificates;
use crate::support::api::{ask, get};
use crate::support::cluster::{Cluster, free_ports};
use crate::support::manual::{code_blocks, shell};
use crate::support::servers::Daemon;
use crate::support::settings::set;
use crate::support::sinks::park_one;
use crate::support::{Node, assert_speed, eventually, spawn_logged};

const MANUAL: &str = include_str!("../../../docs/operation/syslog.md");
/// Half of the time for which a sender waits for a frozen server.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// The alarm needs a minute of failures after the restart, which comes after a third of the outage.
const ALARMING_OUTAGE: Duration = Duration::from_secs(150);

struct Rsyslog {
    process: Option<Daemon>,
    dir: PathBuf,
    tcp: u16,
    tls: u16,
}

impl Rsyslog {
    async fn start(dir: &Path) -> Self {
        write_certificates(dir, "site", "127.0.0.1");
        let tcp = free_ports(2);
        let tls = tcp + 1;
        let place = dir.to_str().unwrap();
        let config = code_blocks(MANUAL, "rsyslog")[0].replace("6514", &tls.to_string())
            + &format!("input(type=\"imtcp\" port=\"{tcp}\" ruleset=\"ringfort\")\n");
        let config = config
            .replace("/etc/rsyslog.d", place)
            .replace("/var/log", place);
        fs::write(
            dir.join("rsyslog.conf"),
            config.replace(" port=", " address=\"127.0.0.1\" port="),
        )
        .unwrap();
        let mut server = Self {
            process: None,
            dir: dir.to_owned(),
            tcp,
            tls,
        };
        server.spawn().await;
        server
    }

    async fn spawn(&mut self) {
        let mut command = Command::new("/usr/sbin/rsyslogd");
        command
            .args(["-n", "-iNONE", "-f"])
            .arg(self.dir.join("rsyslog.conf"));
        self.process = Some(Daemon(spawn_logged(command, &self.dir.join("rsyslog.log"))));
        for port in [self.tcp, self.tls] {
            eventually("rsyslog listens", async || {
                TcpStream::connect(("127.0.0.1", port)).ok()
            })
            .await;
        }
    }

    /// Whether the kernel has accepted bytes on both ports that the server has not read.
    fn has_unread_bytes(&self) -> bool {
        const LISTENING: &str = "0A";
        let table = fs::read_to_string("/proc/net/tcp").unwrap();
        let sockets = table
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>());
        let unread: Vec<_> = sockets
            .filter(|it| it[3] != LISTENING && !it[4].ends_with(":00000000"))
            .collect();
        [self.tcp, self.tls].iter().all(|port| {
            unread
                .iter()
                .any(|it| it[1].ends_with(&format!(":{port:04X}")))
        })
    }

    /// The priority and the document of each message, as rsyslog has parsed it.
    fn messages(&self, machine: &str, kind: &str) -> Vec<(u8, Value)> {
        let log = fs::read(self.dir.join("ringfort.log")).unwrap_or_default();
        let middle = format!(" {machine} ringfort - {kind} - ");
        let parse = |line: &str| {
            let (head, document) = line.split_once(&middle)?;
            Some((
                head.strip_prefix('<')?.split_once('>')?.0.parse().ok()?,
                serde_json::from_str(document).ok()?,
            ))
        };
        String::from_utf8_lossy(&log)
            .lines()
            .filter_map(parse)
            .collect()
    }

    /// Makes one more entry, and waits for it. All numbers before it must be there by then. Returns
    /// its number.
    async fn has_whole_audit(&self, client: &Client, machine: &str, mark: &str) -> u64 {
        assert_eq!(
            ask(client, "PUT", &format!("buckets/{mark}"), json!({}))
                .await
                .status,
            201
        );
        let is_mark = |(_, entry): &(u8, Value)| {
            entry["what"]
                .as_str()
                .unwrap()
                .contains(&format!("`{mark}`"))
        };
        let (priority, last) = eventually(mark, async || {
            self.messages(machine, "audit").into_iter().find(is_mark)
        })
        .await;
        assert_eq!(priority, 13 * 8 + 5);
        let last = last["seq"].as_u64().unwrap();
        let got: BTreeSet<_> = self
            .messages(machine, "audit")
            .iter()
            .filter_map(|(_, it)| it["seq"].as_u64())
            .collect();
        let missing: Vec<_> = (1..=last).filter(|seq| !got.contains(seq)).collect();
        assert!(missing.is_empty(), "of {machine}: {missing:?}");
        last
    }

    /// Waits for this message, and returns its priority.
    async fn alarm(&self, machine: &str, code: &str, state: &str) -> u8 {
        let is_it = |(_, alarm): &(u8, Value)| alarm["code"] == code && alarm["state"] == state;
        eventually(&format!("{code} is {state}"), async || {
            self.messages(machine, "alarm").into_iter().find(is_it)
        })
        .await
        .0
    }
}

async fn start(dir: &Path, name: &str) -> Node {
    Node::start_with(&dir.join(name), &[], &[("RINGFORT_NAME", name)]).await
}

/// Makes audited requests for this long, and adds their times to `took`.
async fn keep_asking(nodes: &[Node], period: Duration, took: &mut Vec<Duration>) {
    let end = Instant::now() + period;
    // Five minutes at this pace fit into the audit.
    let mut pace = tokio::time::interval(Duration::from_millis(100));
    while pace.tick().await.into_std() < end {
        for node in nodes {
            let began = Instant::now();
            set(
                node,
                "cors_origins",
                format!("https://app{}.example", took.len()),
            )
            .await;
            took.push(began.elapsed());
        }
    }
}

async fn is_failing(node: &Node) -> bool {
    node.status().await["alarms"]
        .as_array()
        .unwrap()
        .iter()
        .any(|alarm| alarm["code"] == "syslog_failing")
}

#[tokio::test]
async fn a_server_that_was_frozen_and_killed_ends_up_with_every_audit_number() {
    const NAMES: [&str; 2] = ["tcp", "tls"];
    let outage = Duration::from_secs(
        std::env::var("RINGFORT_SYSLOG_STOP_S").map_or(2, |seconds| seconds.parse().unwrap()),
    );
    let dir = tempfile::tempdir().unwrap();
    let mut server = Rsyslog::start(dir.path()).await;
    let mut nodes = [
        start(dir.path(), NAMES[0]).await,
        start(dir.path(), NAMES[1]).await,
    ];
    set(
        &nodes[0],
        "syslog_url",
        format!("tcp://127.0.0.1:{}", server.tcp),
    )
    .await;
    shell(
        &nodes[1],
        &code_blocks(MANUAL, "sh")[0]
            .replace("logs.example:6514", &format!("127.0.0.1:{}", server.tls)),
        0,
    );
    for (node, name) in nodes.iter().zip(NAMES) {
        server.has_whole_audit(&node.owner(), name, "before").await;
    }

    let mut took = Vec::new();
    let send_failures = |node: &Node| {
        node.log()
            .matches("syslog messages wait for their server")
            .count()
    };
    let failures_before = nodes.each_ref().map(send_failures);
    kill_process(
        Pid::from_child(&server.process.as_ref().unwrap().0),
        Signal::STOP,
    )
    .unwrap();

    // A request that waited for the frozen server would return only after the sender had timed out.
    for node in &nodes {
        set(node, "cors_origins", "https://frozen.example").await;
    }
    assert_eq!(nodes.each_ref().map(send_failures), failures_before);

    keep_asking(&nodes, outage / 3, &mut took).await;
    for (node, name) in nodes.iter_mut().zip(NAMES) {
        node.stop();
        *node = start(dir.path(), name).await;
    }
    keep_asking(&nodes, outage / 3, &mut took).await;
    eventually("bytes that the kill will lose", async || {
        server.has_unread_bytes().then_some(())
    })
    .await;
    server.process = None;
    keep_asking(&nodes, outage / 3, &mut took).await;
    for node in &nodes {
        assert!(outage < ALARMING_OUTAGE || is_failing(node).await);
    }

    server.spawn().await;
    let back = Instant::now();
    for (node, name) in nodes.iter().zip(NAMES) {
        let entries = server.has_whole_audit(&node.owner(), name, "after").await;
        assert!(entries > took.len() as u64 / 2, "each request is audited");
        let messages = server.messages(name, "audit").len();
        eprintln!(
            "{name}: all {entries} entries in {messages} messages, {:?} after the start",
            back.elapsed()
        );
    }
    for (node, name) in nodes
        .iter()
        .zip(NAMES)
        .filter(|_| outage >= ALARMING_OUTAGE)
    {
        server.alarm(name, "syslog_failing", "raised").await;
        server.alarm(name, "syslog_failing", "cleared").await;
        assert!(!is_failing(node).await);
    }
    took.sort();
    let slowest = took[took.len() - 1];
    eprintln!(
        "{} requests in {outage:?}: median {:?}, slowest {slowest:?}",
        took.len(),
        took[took.len() / 2]
    );
    assert_speed(slowest < REQUEST_TIME_MAX, format!("{slowest:?}"));
}

#[tokio::test]
async fn an_alarm_arrives_raised_and_cleared_and_the_server_learns_of_its_removal() {
    let dir = tempfile::tempdir().unwrap();
    let server = Rsyslog::start(dir.path()).await;
    let node = start(dir.path(), "n1").await;
    set(
        &node,
        "syslog_url",
        format!("tcp://127.0.0.1:{}", server.tcp),
    )
    .await;
    shell(
        &node,
        "ringfort bucket create b; ringfort kv put b k 1; ringfort sink create erp --bucket b --to pull",
        0,
    );
    park_one(&node.owner(), "erp").await;
    assert_eq!(server.alarm("n1", "sink_parked", "raised").await, 3 * 8 + 4);
    shell(&node, "ringfort sink drop erp --all", 0);
    assert_eq!(
        server.alarm("n1", "sink_parked", "cleared").await,
        3 * 8 + 5
    );

    let changes = || {
        server
            .messages("n1", "audit")
            .iter()
            .filter(|(_, it)| it.to_string().contains("syslog_url"))
            .count()
    };
    let before = changes();
    shell(&node, "ringfort config unset syslog_url", 0);
    eventually("the removal", async || (changes() > before).then_some(())).await;
}

#[tokio::test]
async fn the_test_fails_for_a_wrong_scheme_or_authority() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    write_certificates(other.path(), "other", "127.0.0.1");
    let server = Rsyslog::start(dir.path()).await;
    let node = start(dir.path(), "n1").await;
    let udp = ask(
        &node.owner(),
        "PUT",
        "settings/syslog_url",
        json!({ "value": "udp://logs.example:514" }),
    )
    .await;
    assert!(udp.status == 422, "{udp:?}");
    assert!(udp.text().contains("UDP could lose entries"), "{udp:?}");
    for (scheme, port, authority, code, says) in [
        (
            "tls",
            server.tls,
            &other,
            3,
            "give its authority in `syslog_ca`",
        ),
        ("tcp", server.tls, &dir, 3, "check tls:// or tcp://"),
        ("tls", server.tcp, &dir, 3, "check tls:// or tcp://"),
        ("tls", server.tls, &dir, 0, "has read a test message"),
    ] {
        set(
            &node,
            "syslog_ca",
            fs::read_to_string(authority.path().join("site-ca.pem")).unwrap(),
        )
        .await;
        set(&node, "syslog_url", format!("{scheme}://127.0.0.1:{port}")).await;
        let said = shell(&node, "ringfort config test syslog", code);
        assert!(said.contains(says), "{scheme}: {said}");
    }
    eventually("one test message", async || {
        (server.messages("n1", "test").len() == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn each_machine_sends_the_whole_audit() {
    let cluster = Cluster::start(2).await;
    let server = Rsyslog::start(cluster.dir.path()).await;
    let url = json!({ "value": format!("tcp://127.0.0.1:{}", server.tcp) });
    assert_eq!(
        ask(&cluster.client(0), "PUT", "settings/syslog_url", url)
            .await
            .status,
        200
    );
    for node in 0..2 {
        let status = get(&cluster.client(node), "status").await;
        server
            .has_whole_audit(
                &cluster.client(0),
                status["name"].as_str().unwrap(),
                &format!("b{node}"),
            )
            .await;
    }
}

#[tokio::test]
async fn a_self_signed_server_gets_lines_and_a_part_of_the_audit_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Rsyslog::start(dir.path()).await;
    let node = start(dir.path(), "n1").await;
    server.process = None;
    shell(
        &node,
        "openssl req -x509 -nodes -keyout server.key -out server.pem -subj /CN=logs -addext subjectAltName=IP:127.0.0.1",
        0,
    );
    server.spawn().await;

    set(&node, "syslog_framing", "lines").await;
    for (host, authority) in [("localhost", "server.pem"), ("127.0.0.1", "site-ca.pem")] {
        shell(
            &node,
            &format!("ringfort config set syslog_ca --file {authority}"),
            0,
        );
        set(&node, "syslog_url", format!("tls://{host}:{}", server.tls)).await;
        assert!(
            shell(&node, "ringfort config test syslog", 3).contains("invalid peer certificate")
        );
    }
    shell(&node, "ringfort config set syslog_ca --file server.pem", 0);
    server.has_whole_audit(&node.owner(), "n1", "before").await;
    crate::support::files::until_metric(&node.owner(), "ringfort_syslog_waiting", 0).await;

    let copies = || {
        [2, 3].map(|seq| {
            server
                .messages("n1", "audit")
                .iter()
                .filter(|(_, it)| it["seq"] == seq)
                .count()
        })
    };
    let [second, third] = copies();
    set(&node, "syslog_resend_from", "3").await;
    eventually("the repeat", async || {
        (copies() == [second, third + 1]).then_some(())
    })
    .await;
}
