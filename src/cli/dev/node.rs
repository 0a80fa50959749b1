//! Starts, watches and stops one node of `ringfort dev`.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};

use super::log::NodeLog;
use super::{DevArguments, NODES_MAX};
use crate::client::Client;
use crate::output::{self, CommandResult, Failure};
use ringfort_api::cluster::Members;
use ringfort_base::exit::Exit;
use ringfort_base::{program, time};
use ringfort_cluster::members::Liveness;
use ringfort_config as config;
use ringfort_diagnostics::status::Status;
use ringfort_diagnostics::supervisor;
use ringfort_proto::alarm_code::Code;
use ringfort_store::data_dir;

/// How long a node may take to become ready. This is generous, because the node may have to replay
/// a large journal.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two checks of a node's readiness.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The environment variable that limits the disk space for automatic backups in the data directory.
/// It defaults to 0 for dev nodes, which turns those backups off. Unlike forcing `backup_dir` to
/// `off`, this still lets a developer enable backups by setting `backup_dir`.
const BACKUP_SPACE_VARIABLE: &str = "RINGFORT_BACKUP_SPACE";

/// One node of the dev cluster, with its process once it is started.
pub(super) struct DevNode {
    pub(super) number: u8,
    pub(super) data_dir: PathBuf,
    pub(super) url: String,
    pub(super) http_port: u16,
    peer_port: u16,
    /// The preferred port for the app's web pages.
    pub(super) web_port: u16,
    /// If set, the node gets exactly these environment variables, and inherits none.
    environment: Option<Vec<(&'static str, OsString)>>,
    pub(super) process: Option<Child>,
    pub(super) log: Option<NodeLog>,
}

impl DevNode {
    pub(super) fn new(arguments: &DevArguments, number: u8) -> Self {
        let port_at = |offset: u8| arguments.port.saturating_add(u16::from(offset));
        // Client, peer and web ports form three consecutive ranges of `NODES_MAX` ports each. So
        // adding a node does not change the ports of existing nodes.
        let http_port = port_at(number - 1);
        let peer_port = port_at(NODES_MAX + number - 1);
        let web_port = port_at(2 * NODES_MAX + number - 1);

        let data_dir = arguments.data.join(format!("n{number}"));
        let url = format!("http://127.0.0.1:{http_port}");
        Self {
            number,
            data_dir,
            url,
            http_port,
            peer_port,
            web_port,
            environment: None,
            process: None,
            log: None,
        }
    }

    pub(super) fn on_free_ports(
        data_dir: PathBuf,
        environment: Vec<(&'static str, OsString)>,
    ) -> Self {
        let url = "http://127.0.0.1:0".to_owned();
        Self {
            number: 1,
            data_dir,
            url,
            http_port: 0,
            peer_port: 0,
            web_port: 0,
            environment: Some(environment),
            process: None,
            log: None,
        }
    }

    pub(super) fn name(&self) -> String {
        format!("n{}", self.number)
    }

    /// Writes the node's addresses to its configuration file, so that a plain `ringfort run --data`
    /// restarts it on the same ports.
    pub(super) fn save_addresses(&self) -> io::Result<()> {
        let Self { url, peer_port, .. } = self;
        let address_lines = format!(
            "# As `ringfort dev` started it last.\nlisten = \"{url}\"\npeer_listen = \"127.0.0.1:{peer_port}\"\n"
        );

        // Preserve any `web_port` line from an earlier run, because the node is already listening
        // on that port. Without the line, `WebPort::open` would assume that another program holds
        // the port, and would choose a different one.
        let config_path = self.data_dir.join(config::CONFIG_FILE_NAME);
        let old_text = std::fs::read_to_string(&config_path).unwrap_or_default();
        let web_port_line = old_text
            .lines()
            .find(|line| line.starts_with("web_port"))
            .map(|line| format!("{line}\n"));
        data_dir::write_atomically(
            &config_path,
            (address_lines + &web_port_line.unwrap_or_default()).as_bytes(),
        )
    }

    /// Returns the URL that [`Self::save_addresses`] wrote.
    pub(super) fn saved_url(&self) -> Option<String> {
        let text = std::fs::read_to_string(self.data_dir.join(config::CONFIG_FILE_NAME)).ok()?;
        text.lines()
            .find_map(|line| Some(line.strip_prefix("listen = ")?.trim_matches('"').to_owned()))
    }

    pub(super) fn control_client(&self) -> Client {
        Client::for_socket(config::default_control_socket(&self.data_dir))
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.process.as_ref().and_then(Child::id)
    }

    /// Whether the node has never been started. Such a node has no identity file in its data
    /// directory.
    pub(super) fn is_new(&self) -> bool {
        !self.data_dir.join("identity").join("node.json").exists()
    }

    /// Starts the node's process. The node gets its own process group, and exits when `ringfort
    /// dev` does.
    pub(super) fn start(
        &mut self,
        join_token_file: Option<&Path>,
        verbose: bool,
    ) -> io::Result<()> {
        let name = self.name();
        let peer_listen = format!("127.0.0.1:{}", self.peer_port);
        let run_arguments = [
            "run",
            "--name",
            &name,
            "--listen",
            &self.url,
            "--peer-listen",
            &peer_listen,
            "--data",
        ];
        let mut run_arguments: Vec<OsString> = run_arguments.map(OsString::from).to_vec();
        run_arguments.push((&self.data_dir).into());
        if let Some(token_file) = join_token_file {
            let mut token_argument = OsString::from("@");
            token_argument.push(token_file);
            run_arguments.extend(["--join".into(), token_argument]);
        }

        let mut command = Command::new(program::executable_path()?);
        if let Some(environment) = &self.environment {
            command.env_clear().envs(environment.iter().cloned());
        }
        if self.environment.is_some() || std::env::var_os(BACKUP_SPACE_VARIABLE).is_none() {
            command.env(BACKUP_SPACE_VARIABLE, "0");
        }
        let mut child = command
            .args(run_arguments)
            .env(
                supervisor::PARENT_PID_ENV_VAR,
                std::process::id().to_string(),
            )
            .process_group(0)
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;

        let log = child
            .stderr
            .take()
            .map(|stderr| NodeLog::spawn(&self.log_path(), stderr, verbose.then_some(name)));
        (self.process, self.log) = (Some(child), log.transpose()?);
        Ok(())
    }

    /// Returns a path such as `DIR/n1.log`.
    pub(super) fn log_path(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }

    /// Waits until the node's process has exited. Never returns if the node was not started.
    pub(super) async fn wait_for_exit(&mut self) -> Option<ExitStatus> {
        match &mut self.process {
            Some(child) => child.wait().await.ok(),
            None => std::future::pending().await,
        }
    }

    /// Explains why the node exited or timed out while starting.
    async fn startup_failure(&mut self, exit: Exit, status_text: &str) -> Failure {
        let reason = match &mut self.log {
            Some(log) => {
                log.drain().await;
                log.last_failure()
            }
            None => None,
        };

        let name = self.name();
        let log_path = self.log_path();
        let reason = reason.map_or_else(
            || format!("it {status_text}"),
            |reason| format!("{reason} (it {status_text})"),
        );
        Failure::new(
            exit,
            format!(
                "{name} did not come up: {reason}; its log is {}",
                log_path.display()
            ),
        )
    }

    /// Returns the message for a node that has exited after it had been serving. The message starts
    /// with `node_label`, such as `n2` or `the node`.
    pub(super) fn describe_exit(&self, node_label: &str, status: Option<ExitStatus>) -> String {
        let status_text = describe_status(status);
        let data_dir = self.data_dir.display();
        let log_path = self.log_path();
        let restart_advice = format!("`ringfort run --data {data_dir}` starts it again");
        format!(
            "{node_label} {status_text}; what it confirmed is on disk; {restart_advice}; its log is {}",
            log_path.display()
        )
    }
}

/// Waits until a node is ready for requests, and prints its URL.
pub(super) async fn wait_until_serving(node: &mut DevNode) -> CommandResult {
    wait_until_started(node).await?;
    output::note(format_args!("  {} serves at {}", node.name(), node.url));
    Ok(())
}

/// Waits until a node is ready for requests. Fails if it exits first or is not ready in time.
pub(super) async fn wait_until_started(node: &mut DevNode) -> CommandResult {
    let control_client = node.control_client();
    let pid = node.pid();
    let failure = tokio::select! {
        ready_result = wait_until_ready(&control_client, pid) => ready_result.err().map(|Failure { exit, message, .. }| {
            let timeout_message = || format!("is not ready after {} s: {message}", READY_TIMEOUT.as_secs());
            (exit, if exit == Exit::Denied { message.clone() } else { timeout_message() })
        }),
        status = node.wait_for_exit() => Some((exit_from_status(status), describe_status(status))),
    };

    if let Some((exit, status_text)) = failure {
        return Err(node.startup_failure(exit, &status_text).await);
    }
    Ok(())
}

/// Waits until every node sees all others as up, and has received the partitions assigned to it.
pub(super) async fn wait_until_settled(nodes: &[DevNode]) -> CommandResult {
    let deadline = time::mono() + READY_TIMEOUT;
    for node in nodes {
        loop {
            match is_settled(node, nodes.len()).await {
                Ok(true) => break,
                Ok(false) | Err(_) if time::mono() < deadline => {
                    tokio::time::sleep(READY_POLL_INTERVAL).await
                }
                Ok(false) => {
                    let name = node.name();
                    let log_path = node.log_path();
                    let message = format!(
                        "{name} does not see all others in time; its log is {}",
                        log_path.display()
                    );
                    return Err(Failure::new(Exit::Unavailable, message));
                }
                Err(failure) => return Err(failure),
            }
        }
    }
    Ok(())
}

async fn is_settled(node: &DevNode, node_count: usize) -> Result<bool, Failure> {
    let control_client = node.control_client();
    let up_count = control_client
        .get::<Members>("/v1/members")
        .await?
        .members
        .iter()
        .filter(|member| member.state == Liveness::Up)
        .count();
    let Status { ring, .. } = control_client.get("/v1/status").await?;

    // In a cluster of two, the second node owns no partitions until a third node joins.
    let expected_owner_count = if node_count == 2 { 1 } else { node_count };
    Ok(up_count >= node_count
        && ring.nodes.len() >= expected_owner_count
        && ring.moving_partitions == 0
        && ring.unsynced_partitions == 0)
}

pub(super) fn exit_from_status(status: Option<ExitStatus>) -> Exit {
    status
        .and_then(|status| status.code())
        .and_then(Exit::from_code)
        .unwrap_or(Exit::Internal)
}

/// Describes how a process exited, such as "was killed (…)". The caller prepends the process's
/// name.
fn describe_status(status: Option<ExitStatus>) -> String {
    match status {
        Some(status) if status.signal().is_some() => format!("was killed ({status})"),
        Some(status) => format!("ended ({status})"),
        None => "ended".to_owned(),
    }
}

/// Stops a node if it is still running. Returns false if the node then exits with a failure status.
pub(super) async fn stop_process(process: &mut Child) -> bool {
    let pid = process
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .and_then(Pid::from_raw);
    let Some(pid) = pid else { return true };

    // Ignore the error: signalling fails if the node has just exited.
    let _signal_result = rustix::process::kill_process(pid, Signal::TERM);
    process.wait().await.is_ok_and(|status| status.success())
}

async fn wait_until_ready(control_client: &Client, pid: Option<u32>) -> Result<(), Failure> {
    let deadline = time::mono() + READY_TIMEOUT;
    loop {
        match check_ready(control_client, pid).await {
            Err(failure) if failure.exit != Exit::Denied && time::mono() < deadline => {
                tokio::time::sleep(READY_POLL_INTERVAL).await
            }
            result => return result,
        }
    }
}

/// Checks that the node behind the control socket is ready and has not been removed from the
/// cluster. The node must also be in the process group of `pid`, which this command started. A
/// different group means that another node was already running on the same data directory.
async fn check_ready(control_client: &Client, pid: Option<u32>) -> Result<(), Failure> {
    if let Err(failure) = control_client.get_bytes("/readyz").await
        && !failure.has_code("standby")
    {
        return Err(failure);
    }
    let status: Status = control_client.get("/v1/status").await?;
    let worker_pid = i32::try_from(status.worker_pid).ok();

    if status
        .alarms
        .iter()
        .any(|alarm| alarm.code == Code::Removed.name())
    {
        let advice = "start fewer nodes (`--nodes`), or remove its directory, and a new one joins in its place";
        return Err(Failure::new(
            Exit::Denied,
            format!("it was removed from the cluster; {advice}"),
        ));
    }

    let process_group = worker_pid
        .and_then(Pid::from_raw)
        .and_then(|worker_pid| rustix::process::getpgid(Some(worker_pid)).ok());
    if process_group.map(|process_group| process_group.as_raw_nonzero().get().unsigned_abs()) == pid
    {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Unavailable,
        "another node serves this data; nothing was changed; stop that one first",
    ))
}
