//! A cluster of the binary under test, with default settings and a bucket `bench` of kind `lww`.
//! Only its first three nodes store data.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::clients::Certificate;
use crate::process::{Processes, free_ports};

pub struct Ringfort {
    pub processes: Processes,
    pub ports: Vec<u16>,
    pub token: String,
    binary: PathBuf,
    scheme: &'static str,
}

pub fn output(mut command: Command) -> String {
    let ended = command.output().unwrap();
    assert!(
        ended.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat())
    );
    String::from_utf8(ended.stdout).unwrap()
}

impl Ringfort {
    pub async fn start(binary: &Path, nodes: usize, tls: Option<&Certificate>) -> Self {
        Self::start_through(binary, nodes, tls, |_, node| node).await
    }

    /// `wrap` may put another program in front of each node.
    pub async fn start_through(
        binary: &Path,
        nodes: usize,
        tls: Option<&Certificate>,
        wrap: fn(&Processes, Command) -> Command,
    ) -> Self {
        let mut ports = free_ports(2 * nodes);
        let scheme = if tls.is_some() { "https" } else { "http" };
        let peer_ports = ports.split_off(nodes);
        let mut this = Self {
            processes: Processes::new(),
            ports,
            token: String::new(),
            binary: binary.to_owned(),
            scheme,
        };
        for (at, peer_port) in peer_ports.into_iter().enumerate() {
            let line = format!(
                "run --name n{at} --data n{at} --listen {} --peer-listen 127.0.0.1:{peer_port}",
                this.url(at)
            );
            let mut run = this.processes.command(binary, &line);
            // A default backup would fall into a measurement. Earlier releases understand this
            // value too.
            run.env("RINGFORT_BACKUP_DIR", "");
            if let Some(tls) = tls {
                let (certificate, key) = tls.write(this.processes.dir());
                run.env("RINGFORT_TLS_CERT", certificate)
                    .env("RINGFORT_TLS_KEY", key);
            }
            if at >= 3 {
                run.env("RINGFORT_WEIGHT", "0")
                    .env("RINGFORT_ZONE", "front");
            }
            if at > 0 {
                this.run(&format!("invite --save n{at}.join"));
                run.args(["--join", &format!("@n{at}.join")]);
            }
            this.processes.spawn(wrap(&this.processes, run));
            this.processes.until("start", async || this.ring(at)).await;
        }
        let is_at_rest = |ring: Value| {
            ["moving", "behind", "to_merge"]
                .iter()
                .all(|it| ring[it] == 0)
                && ring["nodes"][nodes - 1] != Value::Null
        };
        this.processes
            .until("layout", async || {
                (0..nodes)
                    .all(|at| this.ring(at).is_some_and(is_at_rest))
                    .then_some(())
            })
            .await;
        this.run("bucket create bench --kind lww");
        this.token = this
            .run("token create bench --scope admin")
            .trim()
            .to_owned();
        this
    }

    /// A cluster of each binary.
    pub async fn start_each(binaries: &[PathBuf], nodes: usize) -> Vec<Self> {
        let mut all = Vec::new();
        for binary in binaries {
            all.push(Self::start(binary, nodes, None).await);
        }
        all
    }

    pub fn name(&self) -> &str {
        self.binary.to_str().unwrap()
    }

    fn ring(&self, node: usize) -> Option<Value> {
        let status = self.as_owner(node, "status --json").output().ok()?.stdout;
        serde_json::from_slice::<Value>(&status)
            .ok()?
            .get("ring")
            .cloned()
    }

    fn url(&self, node: usize) -> String {
        format!("{}://127.0.0.1:{}", self.scheme, self.ports[node])
    }

    pub fn as_owner(&self, node: usize, line: &str) -> Command {
        let mut command = self.processes.command(&self.binary, line);
        command
            .env(
                "RINGFORT_DATA",
                self.processes.dir().join(format!("n{node}")),
            )
            .env_remove("RINGFORT_URL");
        command
    }

    /// A command that comes in as devices do.
    pub fn remote(&self, node: usize, line: &str) -> Command {
        let ca = if self.scheme == "https" {
            "--ca certificate.pem"
        } else {
            ""
        };
        let mut command = self.processes.command(
            &self.binary,
            &format!("{line} --url {} {ca}", self.url(node)),
        );
        command.env("RINGFORT_TOKEN", &self.token);
        command
    }

    pub fn run(&self, line: &str) -> String {
        output(self.as_owner(0, line))
    }

    /// The report of `ringfort load`.
    pub fn load(&self, options: &str) -> Value {
        serde_json::from_str(&output(
            self.remote(0, &format!("load --json --bucket bench {options}")),
        ))
        .unwrap()
    }

    /// Creates a fleet that reads `bench`, and returns the tokens of so many devices.
    pub fn fleet(&self, devices: usize) -> Vec<String> {
        fs::write(
            self.processes.dir().join("ids"),
            (0..devices).map(|id| format!("{id}\n")).collect::<String>(),
        )
        .unwrap();
        self.run("fleet keygen");
        self.run("fleet create bench --key public.pem --read bench");
        self.run("fleet token bench --ids ids")
            .lines()
            .map(|line| line.split_once('\t').unwrap().1.to_owned())
            .collect()
    }
}
