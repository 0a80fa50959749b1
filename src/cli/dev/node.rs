//! Starts, watches and stops one node of `ringfort dev`.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use hyper::Method;
use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};

use super::log::Log;
use super::{DevArguments, NODES_MOST};
use crate::client::{Client, Target};
use crate::output::{self, Done, Failure};
use ringfort_api::cluster::Members;
use ringfort_base::exit::Exit;
use ringfort_base::{program, time};
use ringfort_config as config;
use ringfort_diagnostics::status::Status;
use ringfort_diagnostics::supervisor;
use ringfort_net::client::full_body;
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_store::data_dir;

/// A node must be ready within this time; a large journal may have to be replayed.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Between two questions whether it is.
const READY_POLL: Duration = Duration::from_millis(10);
/// Setting this to 0 turns the default backups off. Unlike `backup_dir = "off"`, it still lets a
/// developer try out `backup_dir`.
const BACKUP_SPACE: &str = "RINGFORT_BACKUP_SPACE";

/// One of the nodes.
pub(super) struct DevNode {
    pub(super) number: u8,
    pub(super) data: PathBuf,
    pub(super) url: String,
    pub(super) http: u16,
    peers: u16,
    /// The preferred port of the app's pages.
    pub(super) web: u16,
    /// Replaces the environment of this command.
    environment: Option<Vec<(&'static str, OsString)>>,
    pub(super) child: Option<Child>,
    pub(super) log: Option<Log>,
}

impl DevNode {
    pub(super) fn of(arguments: &DevArguments, number: u8) -> Self {
        let port = |offset: u8| arguments.port.saturating_add(u16::from(offset));
        // Behind all that there could be: with more nodes none of them moves.
        let http = port(number - 1);
        let peers = port(NODES_MOST + number - 1);
        let web = port(2 * NODES_MOST + number - 1);
        let data = arguments.data.join(format!("n{number}"));
        let url = format!("http://127.0.0.1:{http}");
        Self {
            number,
            data,
            url,
            http,
            peers,
            web,
            environment: None,
            child: None,
            log: None,
        }
    }

    pub(super) fn on_free_ports(data: PathBuf, environment: Vec<(&'static str, OsString)>) -> Self {
        let url = "http://127.0.0.1:0".to_owned();
        Self {
            number: 1,
            data,
            url,
            http: 0,
            peers: 0,
            web: 0,
            environment: Some(environment),
            child: None,
            log: None,
        }
    }

    pub(super) fn name(&self) -> String {
        format!("n{}", self.number)
    }

    /// `ringfort run --data` alone brings it back where it was.
    pub(super) fn remember(&self) -> io::Result<()> {
        let Self { url, peers, .. } = self;
        let text = format!(
            "# As `ringfort dev` started it last.\nlisten = \"{url}\"\npeer_listen = \"127.0.0.1:{peers}\"\n"
        );

        // The node has already opened this port, and `WebPort` must not take it for another
        // program's.
        let file = self.data.join(config::FILE);
        let before = std::fs::read_to_string(&file).unwrap_or_default();
        let web_port = before
            .lines()
            .find(|line| line.starts_with("web_port"))
            .map(|line| format!("{line}\n"));
        data_dir::write_whole(&file, (text + &web_port.unwrap_or_default()).as_bytes())
    }

    /// As [`Self::remember`] has written it.
    pub(super) fn last_url(&self) -> Option<String> {
        let text = std::fs::read_to_string(self.data.join(config::FILE)).ok()?;
        text.lines()
            .find_map(|line| Some(line.strip_prefix("listen = ")?.trim_matches('"').to_owned()))
    }

    pub(super) fn local(&self) -> Client {
        Client::new(Target::Socket(config::control_socket_of(&self.data)), None)
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    pub(super) fn is_new(&self) -> bool {
        !self.data.join("identity").join("node.json").exists()
    }

    /// The machine leads its own process group and dies with us.
    pub(super) fn start(&mut self, join: Option<&Path>, verbose: bool) -> io::Result<()> {
        let name = self.name();
        let peer_listen = format!("127.0.0.1:{}", self.peers);
        let words = [
            "run",
            "--name",
            &name,
            "--listen",
            &self.url,
            "--peer-listen",
            &peer_listen,
            "--data",
        ];
        let mut words: Vec<OsString> = words.map(OsString::from).to_vec();
        words.push((&self.data).into());
        if let Some(token) = join {
            let mut at = OsString::from("@");
            at.push(token);
            words.extend(["--join".into(), at]);
        }

        let mut command = Command::new(program::own()?);
        if let Some(environment) = &self.environment {
            command.env_clear().envs(environment.iter().cloned());
        }
        if self.environment.is_some() || std::env::var_os(BACKUP_SPACE).is_none() {
            command.env(BACKUP_SPACE, "0");
        }
        let mut child = command
            .args(words)
            .env(supervisor::DIE_WITH, std::process::id().to_string())
            .process_group(0)
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let log = child
            .stderr
            .take()
            .map(|printed| Log::keep(&self.log_path(), printed, verbose.then_some(name)));
        (self.child, self.log) = (Some(child), log.transpose()?);
        Ok(())
    }

    /// `DIR/n1.log`
    pub(super) fn log_path(&self) -> PathBuf {
        self.data.with_extension("log")
    }

    /// Returns when the process has ended; never where there is none.
    pub(super) async fn ended(&mut self) -> Option<ExitStatus> {
        match &mut self.child {
            Some(child) => child.wait().await.ok(),
            None => std::future::pending().await,
        }
    }

    /// Why it does not come up, where it has ended or takes too long.
    async fn no_start(&mut self, exit: Exit, how: &str) -> Failure {
        let why = match &mut self.log {
            Some(log) => {
                log.end().await;
                log.why()
            }
            None => None,
        };
        let name = self.name();
        let log = self.log_path();
        let why = why.map_or_else(|| format!("it {how}"), |why| format!("{why} (it {how})"));
        Failure::new(
            exit,
            format!(
                "{name} did not come up: {why}; its log is {}",
                log.display()
            ),
        )
    }

    /// That it ended after it had served.
    pub(super) fn is_over(&self, called: &str, status: Option<ExitStatus>) -> String {
        let how = how(status);
        let data = self.data.display();
        let log = self.log_path();
        let again = format!("`ringfort run --data {data}` starts it again");
        format!(
            "{called} {how}; what it confirmed is on disk; {again}; its log is {}",
            log.display()
        )
    }
}

/// Waits until a node serves, and says so.
pub(super) async fn serving(node: &mut DevNode) -> Done {
    started(node).await?;
    output::note(format_args!("  {} serves at {}", node.name(), node.url));
    Ok(())
}

pub(super) async fn started(node: &mut DevNode) -> Done {
    let local = node.local();
    let pid = node.pid();
    let trouble = tokio::select! {
        ready = wait_until_ready(&local, pid) => ready.err().map(|Failure { exit, message, .. }| {
            let waited = || format!("is not ready after {} s: {message}", READY_TIMEOUT.as_secs());
            (exit, if exit == Exit::Denied { message.clone() } else { waited() })
        }),
        status = node.ended() => Some((exit_of(status), how(status))),
    };
    if let Some((exit, how)) = trouble {
        return Err(node.no_start(exit, &how).await);
    }
    Ok(())
}

/// Waits until every node sees every other, and all of them own data and have it.
pub(super) async fn settled(nodes: &[DevNode]) -> Done {
    let deadline = time::mono() + READY_TIMEOUT;
    for node in nodes {
        loop {
            match is_settled(node, nodes.len()).await {
                Ok(true) => break,
                Ok(false) | Err(_) if time::mono() < deadline => {
                    tokio::time::sleep(READY_POLL).await
                }
                Ok(false) => {
                    let name = node.name();
                    let log = node.log_path();
                    let message = format!(
                        "{name} does not see all others in time; its log is {}",
                        log.display()
                    );
                    return Err(Failure::new(Exit::Unavailable, message));
                }
                Err(failure) => return Err(failure),
            }
        }
    }
    Ok(())
}

async fn is_settled(node: &DevNode, count: usize) -> Result<bool, Failure> {
    let local = node.local();
    let up = local
        .get::<Members>("/v1/members")
        .await?
        .members
        .iter()
        .filter(|it| it.state == "up")
        .count();
    let Status { ring, .. } = local.get("/v1/status").await?;
    // A second node owns nothing until there is a third.
    let wanted = if count == 2 { 1 } else { count };
    Ok(up >= count && ring.nodes.len() >= wanted && ring.moving == 0 && ring.behind == 0)
}

pub(super) fn exit_of(status: Option<ExitStatus>) -> Exit {
    status
        .and_then(|status| status.code())
        .and_then(Exit::from_code)
        .unwrap_or(Exit::Internal)
}

/// How a process ended, behind its name.
fn how(status: Option<ExitStatus>) -> String {
    match status {
        Some(status) if status.signal().is_some() => format!("was killed ({status})"),
        Some(status) => format!("ended ({status})"),
        None => "ended".to_owned(),
    }
}

/// Stops a node that still runs; false where it did not end in order.
pub(super) async fn stop(node: &mut Child) -> bool {
    let pid = node
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .and_then(Pid::from_raw);
    let Some(pid) = pid else { return true };
    // It may have ended in this instant; then there is nothing to stop.
    let _ended = rustix::process::kill_process(pid, Signal::TERM);
    node.wait().await.is_ok_and(|status| status.success())
}

async fn wait_until_ready(local: &Client, pid: Option<u32>) -> Result<(), Failure> {
    let deadline = time::mono() + READY_TIMEOUT;
    loop {
        match ready(local, pid).await {
            Err(not_yet) if not_yet.exit != Exit::Denied && time::mono() < deadline => {
                tokio::time::sleep(READY_POLL).await
            }
            other => return other,
        }
    }
}

/// Whether the node that answers is ready, and the one that we started: another one on the same
/// data answers too.
async fn ready(local: &Client, pid: Option<u32>) -> Result<(), Failure> {
    local
        .send(Method::GET, "/readyz", &[], full_body(""))
        .await?
        .bytes()
        .await?;
    let status: Status = local.get("/v1/status").await?;
    let worker = i32::try_from(status.worker_pid).ok();
    if status
        .alarms
        .iter()
        .any(|alarm| alarm.code == Code::Removed.name())
    {
        let what_to_do = "start fewer nodes (`--nodes`), or remove its directory, and a new one joins in its place";
        return Err(Failure::new(
            Exit::Denied,
            format!("it was removed from the cluster; {what_to_do}"),
        ));
    }
    let group = worker
        .and_then(Pid::from_raw)
        .and_then(|worker| rustix::process::getpgid(Some(worker)).ok());
    if group.map(|group| group.as_raw_nonzero().get().unsigned_abs()) == pid {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Unavailable,
        "another node serves this data; nothing was changed; stop that one first",
    ))
}
