//! The entry point of the program, which runs either a CLI command or a node.
//!
//! A node consists of several processes of this binary. The launcher chooses the release to run.
//! The supervisor starts the worker process, and restarts it after a crash. The worker process
//! opens the data directory, binds the ports, starts the background tasks and serves requests. At
//! shutdown, the worker process undoes these steps in reverse order.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::time::Duration;

use ringfort_base::tasks::{blocking, request_queue};
use ringfort_base::time::WallTime;
use tokio::runtime;
use tokio::signal::unix;
use tokio::signal::unix::SignalKind;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use ringfort_admin::update::machine;
use ringfort_api::routes;
use ringfort_base::exit::Exit;
use ringfort_base::flight::{PanicRecord, Stage};
use ringfort_base::{allocator, exit, file_size, flight, memory, pulse};
use ringfort_cli::install::replace;
use ringfort_cli::output::Failure;
use ringfort_cli::place::NodeArguments;
use ringfort_cli::{Arguments, Command, dispatch, output};
use ringfort_cluster::announce::NodeDeclaration;
use ringfort_cluster::last_words;
use ringfort_cluster::peers::GossipTransport;
use ringfort_config::{Config, JOIN_TOKEN_FILE};
use ringfort_console as console;
use ringfort_diagnostics::crashes::{crash_sender, panic_hook, refused_start, stacks};
use ringfort_diagnostics::logs::Logs;
use ringfort_diagnostics::{rescue as node_rescue, supervisor};
use ringfort_http::route::RouteSet;
use ringfort_http::server::Listeners;
use ringfort_http::{served, server};
use ringfort_net::peer::Peers;
use ringfort_node::error::NodeOpenError;
use ringfort_node::open::OpenNode;
use ringfort_node::options::NodeOptions;
use ringfort_node::{Node, background, open};
use ringfort_proto::cluster::invite::JoinToken;
use ringfort_proto::migrate;
use ringfort_runtime::program::SUPERVISOR_ID_VAR;
use ringfort_runtime::worker;
use ringfort_store::journal::writer::OnPoison;
use ringfort_store::{data_dir, identity};

mod heartbeat;
mod launch;
mod preflight;
mod reload;
mod rescue;

use launch::takeover::LauncherState;
use reload::{Reloader, SetLogFilter};

/// The timeout for each of two writes at shutdown: the timeline's last event, and the repeat counts
/// of the crash reports. It keeps a hung disk from blocking the shutdown at these steps.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a stopping worker process waits for its blocking threads. A thread that waits for a
/// mail relay or the vendor's server may block for an hour. Abandoning it is safe, because the
/// store is already closed.
const THREAD_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the command line and returns the exit status.
pub fn main() -> u8 {
    if std::env::args_os()
        .skip(1)
        .eq([ringfort_engine::SUBCOMMAND_NAME])
    {
        return ringfort_engine::run()
            .map_or(Exit::Io, |()| Exit::Ok)
            .code();
    }

    ringfort_runtime::drill::age::apply_at_startup();
    memory::ignore_sigxfsz();

    let raw_arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    if let Some(launcher_state) = LauncherState::inherited() {
        return exit_code(resume_launcher(raw_arguments, launcher_state));
    }
    if let [command, archive_path, keys_path] = raw_arguments.as_slice()
        && command == replace::SUBCOMMAND_NAME
    {
        return exit_code(
            replace::run(Path::new(archive_path), Path::new(keys_path)).map(|()| Exit::Ok.code()),
        );
    }
    launch::takeover::exec_newer_release(&raw_arguments);

    let arguments = match Arguments::from_command_line() {
        Ok(arguments) => arguments,
        Err(parse_error) => {
            // clap also returns `--help` and `--version` as errors, but they exit with success.
            let _print_result = parse_error.print();
            return if parse_error.use_stderr() {
                Exit::Usage.code()
            } else {
                Exit::Ok.code()
            };
        }
    };

    exit_code(run(&arguments))
}

/// Returns the exit status for `result`, and prints the message of a failure.
fn exit_code(result: Result<u8, Failure>) -> u8 {
    match result {
        Ok(code) => code,
        Err(Failure { exit, message, .. }) => {
            if !message.is_empty() {
                output::error(message);
            }
            exit.code()
        }
    }
}

fn run(arguments: &Arguments) -> Result<u8, Failure> {
    arguments.global.refuse_inline_secrets()?;
    if let Command::Run(run_args) = &arguments.command {
        return run_node(run_args);
    }
    Logs::new().install_subscriber("warn");
    dispatch::run(arguments)
}

/// Returns the callback that sets the log filter when the configuration is reloaded.
fn log_filter_setter(logs: &Logs) -> SetLogFilter {
    let logs = logs.clone();
    Box::new(move |filter| logs.set_filter(filter))
}

/// Records a fatal error for the crash report, because nobody may be watching the terminal.
fn record_failure(failure: &Failure) {
    if !failure.message.is_empty() {
        let timestamp = WallTime::now().rfc3339();
        let message = failure.message.replace('\n', " ");
        flight::record_log_line(format!("{timestamp} ERROR ringfort: {message}").as_bytes());
    }
}

/// Runs `ringfort run`, and records any failure. The node's child processes run the same command,
/// so the launcher, the supervisor and the worker all enter here.
fn run_node(run_args: &NodeArguments) -> Result<u8, Failure> {
    let supervisor_pid = parent_pid_from_env(SUPERVISOR_ID_VAR);
    if supervisor_pid.is_some() {
        flight::attach_inherited_buffer();
    }

    let is_top_level =
        supervisor_pid.is_none() && std::env::var_os(node_rescue::RESCUE_ENV_VAR).is_none();
    run_process(run_args, supervisor_pid).map_err(|failure| {
        record_failure(&failure);
        if is_top_level {
            report_failed_start(run_args, failure)
        } else {
            failure
        }
    })
}

/// Prints why the node cannot start, then reports it to other nodes. Printing comes first because
/// somebody may be waiting at the terminal.
fn report_failed_start(run_args: &NodeArguments, failure: Failure) -> Failure {
    let Failure { exit, message, .. } = failure;
    output::error(&message);
    if let Ok(runtime) = current_thread_runtime() {
        runtime.block_on(refused_start::report_refused_start(
            &run_args.lenient_data_dir(),
            exit,
            &message,
        ));
    }
    Failure::new(exit, "")
}

fn current_thread_runtime() -> io::Result<runtime::Runtime> {
    runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .build()
}

/// Reads the pid of the parent process from an environment variable.
fn parent_pid_from_env(variable: &str) -> Option<u32> {
    std::env::var(variable)
        .ok()
        .and_then(|pid| pid.parse().ok())
}

/// Runs this process in the role that its environment variables select. Besides launcher,
/// supervisor and worker, there are three helper roles:
///
/// - The preflight check tests whether a new release can read the node's files.
/// - The crash sender sends a crash report to other nodes.
/// - The rescue console replaces a worker that fails at every start.
fn run_process(run_args: &NodeArguments, supervisor_pid: Option<u32>) -> Result<u8, Failure> {
    let config = run_args.load_config_for_writing()?;
    let logs = Logs::new();
    logs.install_subscriber(config.log_filter());

    // Check for the preflight role first. A preflight process inherits the node's environment, so
    // the variables for other roles may be set too.
    if std::env::var_os(machine::PREFLIGHT_VAR).is_some() {
        return preflight::run(&config);
    }

    let launcher_pid = parent_pid_from_env(launch::LAUNCHER_PID_ENV);
    if let Some(parent_pid) = supervisor_pid
        .or(launcher_pid)
        .or_else(|| parent_pid_from_env(supervisor::PARENT_PID_ENV_VAR))
    {
        let is_parent_alive = supervisor::die_with_parent(parent_pid)
            .map_err(|error| Failure::io("tying this process to its parent", &error))?;
        if !is_parent_alive {
            return Ok(Exit::Ok.code());
        }
    }

    if std::env::var_os(crash_sender::CRASH_SENDER_ENV).is_some() {
        return run_crash_sender(config.data_dir().as_path());
    }
    if let Ok(handover_text) = std::env::var(node_rescue::RESCUE_ENV_VAR) {
        return rescue::run(&config, &logs, &handover_text);
    }
    if let Some(reason) = file_size::explain_startup_failure(file_size::limit()) {
        return Err(Failure::new(Exit::Denied, reason));
    }
    if supervisor_pid.is_some() {
        return run_worker(run_args, &config, logs);
    }

    launch::check_data_dir_owner(&config.data_dir())?;
    config
        .warnings
        .iter()
        .for_each(|warning| tracing::warn!("{warning}"));
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let runtime = current_thread_runtime().map_err(|error| Failure::io("starting", &error))?;
    let result = runtime.block_on(async {
        match launcher_pid {
            Some(_) => supervisor::run(&arguments, &config.data_dir(), &logs, &[]).await,
            None => launch::run(arguments, &config, &logs).await,
        }
    });

    result.map_err(|error| {
        let mut failure = Failure::io("starting the worker", &error);
        if error.raw_os_error() == Some(rustix::io::Errno::PERM.raw_os_error()) {
            failure.message +=
                "; a seccomp profile may refuse `clone3`, as that of Docker before 20.10.10 does";
        }
        failure
    })
}

/// Takes over from the launcher of an earlier release, which has called `exec` on this binary.
fn resume_launcher(arguments: Vec<OsString>, launcher_state: LauncherState) -> Result<u8, Failure> {
    let logs = Logs::new();
    logs.install_subscriber(&launcher_state.log_filter);

    let runtime = current_thread_runtime();
    let result = runtime
        .and_then(|runtime| runtime.block_on(launch::resume(arguments, launcher_state, &logs)));
    result.map_err(|error| Failure::io("starting the worker", &error))
}

fn run_worker(run_args: &NodeArguments, config: &Config, logs: Logs) -> Result<u8, Failure> {
    let panic_receiver = panic_hook::install();
    if let Err(error) = stacks::install_handlers() {
        tracing::warn!(%error, "cannot install signal handlers; a hang or a fault will leave no stack");
    }

    let runtime = runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name(stacks::RUNTIME_THREAD_NAME)
        .on_thread_park(allocator::flush_thread_cache_if_requested)
        .build();
    let runtime = runtime.map_err(|error| Failure::io("starting", &error))?;
    blocking::start_pool(runtime.handle().clone())
        .map_err(|error| Failure::io("starting a thread", &error))?;

    let result = runtime.block_on(serve(run_args, config, &logs, panic_receiver));
    let shutdown_started_at = ringfort_base::time::mono();
    runtime.shutdown_timeout(THREAD_SHUTDOWN_TIMEOUT);
    request_queue::drop_queued_tasks();
    blocking::wait_until_idle(
        THREAD_SHUTDOWN_TIMEOUT.saturating_sub(shutdown_started_at.elapsed()),
    );
    // Close the log last, so that it includes what is logged while the runtime shuts down.
    logs.close();
    result.map(Exit::code)
}

/// Runs the crash sender: a short-lived process that sends a crash report to other nodes.
fn run_crash_sender(data_dir: &Path) -> Result<u8, Failure> {
    let runtime = current_thread_runtime().map_err(|error| Failure::io("starting", &error))?;
    Ok(runtime.block_on(crash_sender::run(data_dir)).code())
}

/// Returns advice to append to the error message, for known I/O errors that a restart cannot fix.
/// Returns an empty string for any other error.
fn remedy_suffix(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut io_errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    let remedies = [
        (
            io::ErrorKind::ReadOnlyFilesystem,
            "its disk can only be read: repair or remount it first",
        ),
        (
            io::ErrorKind::WouldBlock,
            "the system gives this service no further threads or processes: raise TasksMax, the pids limit of its \
             group, or ulimit -u",
        ),
        (
            io::ErrorKind::PermissionDenied,
            "its files may not be written: give them back to the user of this service, and take away what protects \
             them (`chattr -R -i`, a security policy)",
        ),
    ];

    let find_remedy = |error: &io::Error| {
        let known_remedy = remedies
            .iter()
            .find(|(kind, _)| *kind == error.kind())
            .map(|(_, remedy)| (*remedy).to_owned());
        known_remedy.or_else(|| file_size::explain_error(error, file_size::limit()))
    };
    io_errors
        .find_map(find_remedy)
        .map_or_else(String::new, |remedy| format!("; {remedy}"))
}

/// Returns a callback that exits the process when a journal (write-ahead log) fails. The supervisor
/// then restarts the process.
fn exit_on_journal_failure() -> OnPoison {
    Box::new(|error| {
        let error = format!("{error}{}", remedy_suffix(error));
        tracing::error!(%error, "the journal failed; the process exits and restarts");
        last_words::send_exit_notice(&format!("its journal failed: {error}"));
        exit::die(Exit::Io);
    })
}

/// The HTTP routes of the API and of the web console.
pub fn route_sets() -> Vec<RouteSet> {
    vec![routes::route_set(), console::route_set()]
}

/// Returns the token for joining a cluster. It comes from the arguments, or else from a file that
/// the installer leaves in the data directory.
///
/// Once the node has joined, a missing token file is not an error. A restarted worker process gets
/// the original arguments, which may name a file that has since been deleted.
fn join_token(run_args: &NodeArguments, config: &Config) -> Result<Option<JoinToken>, Failure> {
    let token_file = config.data_dir().join(JOIN_TOKEN_FILE);
    let run_args = match &run_args.join {
        None if token_file.exists() => &NodeArguments {
            join: Some(format!("@{}", token_file.display())),
            ..run_args.clone()
        },
        _ => run_args,
    };
    match run_args.join_token() {
        Err(failure)
            if failure.exit == Exit::NoInput
                && config.data_dir().join("identity/node.json").exists() =>
        {
            Ok(None)
        }
        result => result,
    }
}

/// Opens the node. Returns `None` if a stop signal arrives while the node is joining a cluster. A
/// join must be interruptible, because it has no timeout. The next start resumes it.
async fn open_node(
    options: NodeOptions,
    stop_signals: &mut StopSignals,
) -> Result<Option<OpenNode>, Failure> {
    let is_torn_copy = data_dir::is_torn_copy(&options.data_dir);
    let is_joining = match identity::read(&options.data_dir.join("identity")) {
        Ok(Some(stored_identity)) => stored_identity.has_joined && !stored_identity.is_initialized,
        // A read error is ignored here, because `open::open` reports it.
        Ok(None) | Err(_) => options.join_token.is_some(),
    };

    tokio::select! {
        biased;
        open_result = open::open(options, exit_on_journal_failure) => {
            open_result.map(Some).map_err(|error| open_failure(&error, is_torn_copy))
        }
        () = stop_signals.wait(), if is_joining => Ok(None),
    }
}

/// Explains why the node could not open, and what to do. `is_torn_copy` means that the data
/// directory was copied while its node ran.
fn open_failure(error: &NodeOpenError, is_torn_copy: bool) -> Failure {
    let exit = error.exit_code();
    let is_damaged = exit == Exit::BadData && !error.is_copied_directory();
    let advice_suffix = match (is_damaged, is_torn_copy) {
        (true, true) => "; this directory was copied while its node ran, which is no backup: start with an empty one, \
                         and bring a backup (`ringfort backup`) back with `ringfort restore`"
            .to_owned(),
        (true, false) => "; `ringfort doctor` says more".to_owned(),
        (false, _) => remedy_suffix(error),
    };
    Failure::new(exit, format!("{error}{advice_suffix}"))
}

fn node_options(run_args: &NodeArguments, config: &Config) -> Result<NodeOptions, Failure> {
    Ok(NodeOptions {
        data_dir: config.data_dir(),
        name: config.name(),
        disk_reserve_bytes: config.disk_reserve(),
        peer_listen_address: config.peer_listen(),
        advertised_addresses: config.advertised_addresses(),
        zone: config.zone(),
        weight: config.weight(),
        is_layout_commit_manual: config.is_layout_commit_manual(),
        config: config.clone(),
        join_token: join_token(run_args, config)?,
    })
}

/// Runs the node until a stop signal arrives, or until an upgrade switches to another release.
/// Returns the exit status.
async fn serve(
    run_args: &NodeArguments,
    config: &Config,
    logs: &Logs,
    panic_receiver: mpsc::Receiver<PanicRecord>,
) -> Result<Exit, Failure> {
    request_queue::start();
    pulse::start_heartbeat_thread()
        .and_then(|()| heartbeat::start())
        .map_err(|error| Failure::io("starting a thread", &error))?;
    // Install the signal handlers before anything is opened. A signal during a long journal replay
    // then causes a clean stop after the replay.
    let mut signals = Signals::listen()?;

    let options = node_options(run_args, config)?;
    let Some(OpenNode {
        node,
        data_dir_lock,
        transport,
        declaration,
    }) = open_node(options, &mut signals.stop).await?
    else {
        return Ok(Exit::Ok);
    };
    // The node is a member now, so the join token is no longer needed.
    let _remove_result = std::fs::remove_file(config.data_dir().join(JOIN_TOKEN_FILE));
    node.black_box.start_persisting_log(logs);

    let peers = transport.peers.clone();
    let ((reloader, listeners), membership_task) = if migrate::is_pending(&node.control.state()) {
        // This node cannot serve until the cluster's format level (the version of its data formats)
        // is raised. Keep the client ports closed until then, so that clients try another node.
        let membership_task = start_membership_tasks(&node, transport, declaration);
        let early_exit = tokio::select! {
            raise_result = ringfort_node::migrate::raise_format_level(&node) => {
                raise_result.err().map(|error| Err(Failure::new(Exit::Unavailable, error)))
            }
            () = signals.stop.wait() => Some(Ok(Exit::Ok)),
        };
        if let Some(early_exit) = early_exit {
            node.stopping.begin();
            return close_node(node, membership_task, None, peers)
                .await
                .and(early_exit);
        }
        (
            bind_client_ports(run_args, config, logs, &node).await?,
            membership_task,
        )
    } else {
        (
            bind_client_ports(run_args, config, logs, &node).await?,
            start_membership_tasks(&node, transport, declaration),
        )
    };

    supervisor::service::notify_ready();
    // Log the claim code, a secret with which the operator creates the first user. Skip this under
    // `ringfort dev`, which sets `PARENT_PID_ENV_VAR` and creates that user itself.
    if std::env::var_os(supervisor::PARENT_PID_ENV_VAR).is_none() {
        node.access.log_claim_code();
    }
    last_words::register_exit_sender(&node.peer_exits);
    if let Some(reason) = listeners.control_socket_error() {
        node.alarms.record_missing_socket(reason.to_owned());
    }

    background::start_service_workers(&node);
    let timeline_task = worker::spawn_vital("timeline", node.timeline.clone().run());
    worker::spawn_vital("crashes", node.crash_reports.clone().run(panic_receiver));
    let reload_task = worker::spawn_vital(
        "reload",
        reloader.run(signals.hangup, node.configuration.reload_requests()),
    );

    let mut duplicated_sockets = listeners.duplicate_sockets();
    let (stop_sender, stop_receiver) = watch::channel(false);
    let router = served::assemble_routes(node.clone(), route_sets());
    node.app
        .set_api(ringfort_http::nested::api_callback(router.clone()));
    let server_task = worker::spawn_vital(
        "serve",
        listeners.serve(router, Some(node.clone()), stop_receiver),
    );

    let exit = tokio::select! {
        () = signals.stop.wait() => Exit::Ok,
        () = node.upgrades.wait_for_restart_request() => Exit::SwitchingRelease,
    };

    node.tasks.finish_calls().await;
    if exit == Exit::SwitchingRelease {
        duplicated_sockets.hand_over();
    }
    drop(duplicated_sockets);
    reload_task.abort();

    tracing::info!("stopping: requests in flight are finished");
    flight::record_stage(Stage::Stopping);
    node.stopping.begin();
    let _send_result = stop_sender.send(true);
    let _join_result = server_task.await;
    node.app_workers.wait_for_running_jobs().await;
    node.objects.finish_calls().await;
    let _timeout_result = tokio::time::timeout(
        FINAL_WRITE_TIMEOUT,
        node.crash_reports.flush_repeat_counts(),
    )
    .await;
    node.restarts.wait_for_peers_to_catch_up().await;

    close_node(node, membership_task, Some(timeline_task), peers).await?;
    drop(data_dir_lock);
    Ok(exit)
}

/// Starts gossip and the other tasks that this node needs as a member of the Raft group. That group
/// replicates the cluster's metadata.
fn start_membership_tasks(
    node: &Node,
    transport: GossipTransport,
    declaration: NodeDeclaration,
) -> JoinHandle<()> {
    background::start_membership_workers(node);
    let membership_task = worker::spawn_vital("members", node.membership.clone().run(transport));
    worker::spawn_vital("said", node.membership.clone().announce(declaration));
    membership_task
}

/// Creates the configuration reloader, which provides the TLS certificate, and binds the ports for
/// clients.
async fn bind_client_ports(
    run_args: &NodeArguments,
    config: &Config,
    logs: &Logs,
    node: &Node,
) -> Result<(Reloader, Listeners), Failure> {
    let reloader = Reloader::start(run_args, config, node, log_filter_setter(logs));
    let reloader = reloader
        .map_err(|reason| Failure::new(Exit::Config, format!("{reason}; nothing was started")))?;
    let listeners = server::bind(
        &config.listen_addresses(),
        reloader.tls(),
        Some(&config.control_socket()),
    )
    .await;
    let listeners = listeners.map_err(|error| {
        Failure::new(Exit::Unavailable, format!("{error}; nothing was started"))
    })?;

    let addresses: Vec<String> = listeners
        .addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    tracing::info!(
        ?addresses,
        authority = node.authority.get().fingerprint,
        "serving"
    );
    node.addresses.set_listener_urls(addresses);
    Ok((reloader, listeners))
}

/// Stops gossip, disconnects from the peers, and closes the store.
async fn close_node(
    node: Node,
    membership_task: JoinHandle<()>,
    timeline_task: Option<JoinHandle<()>>,
    peers: Option<Peers>,
) -> Result<(), Failure> {
    node.closing.begin();
    let _join_result = membership_task.await;
    if let Some(timeline_task) = timeline_task {
        let _timeout_result = tokio::time::timeout(FINAL_WRITE_TIMEOUT, timeline_task).await;
    }
    if let Some(peers) = peers {
        peers.close().await;
    }

    let close_task = blocking::run(move || node.close());
    close_task
        .await
        .map_err(|error| Failure::new(Exit::Internal, format!("closing the store: {error}")))?;
    tracing::info!("stopped in order");
    Ok(())
}

/// The signals that make a worker process stop or reload its configuration.
struct Signals {
    stop: StopSignals,
    /// SIGHUP, which reloads the configuration.
    hangup: unix::Signal,
}

struct StopSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl Signals {
    fn listen() -> Result<Self, Failure> {
        let signal =
            |kind| unix::signal(kind).map_err(|error| Failure::io("listening for signals", &error));
        let stop = StopSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        };
        Ok(Self {
            stop,
            hangup: signal(SignalKind::hangup())?,
        })
    }
}

impl StopSignals {
    async fn wait(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            // SIGINT comes from Ctrl-C in a terminal. The supervisor receives it too, and then
            // sends SIGTERM to this process.
            _ = self.interrupt.recv() => {}
        }
    }
}
