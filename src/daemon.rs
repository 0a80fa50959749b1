//! The top layer turns a command line into a process. For a node it opens the data, binds the
//! ports, starts the background tasks and serves. It stops them in reverse order.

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
use ringfort_cli::place::RunArguments;
use ringfort_cli::{Arguments, Command, dispatch, output};
use ringfort_cluster::announce::Declaration;
use ringfort_cluster::last_words;
use ringfort_cluster::peers::GossipTransport;
use ringfort_config::{Config, JOIN_FILE};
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
use ringfort_runtime::program::WORKER_OF;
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

/// How long shutdown waits for the stop event and for the counts of crashes, so that a hung disk
/// cannot block it.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a stopping worker process waits for its blocking threads. The store is closed by then.
/// A remaining thread is waiting for a mail relay or a vendor's server, which may take an hour.
const THREAD_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the command line and returns the exit status.
pub fn main() -> u8 {
    if std::env::args_os().skip(1).eq([ringfort_engine::COMMAND]) {
        return ringfort_engine::run()
            .map_or(Exit::Io, |()| Exit::Ok)
            .code();
    }

    ringfort_runtime::drill::age::begin();
    memory::outlive_file_limit();

    let raw_arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    if let Some(state) = LauncherState::inherited() {
        return exit_code(resume_launcher(raw_arguments, state));
    }
    if let [command, archive, keys] = raw_arguments.as_slice()
        && command == replace::COMMAND
    {
        return exit_code(
            replace::run(Path::new(archive), Path::new(keys)).map(|()| Exit::Ok.code()),
        );
    }
    launch::takeover::delegate(&raw_arguments);

    let arguments = match Arguments::read() {
        Ok(arguments) => arguments,
        Err(usage) => {
            // Help and version are successes. Everything else is a usage error.
            let _gone = usage.print();
            return if usage.use_stderr() {
                Exit::Usage.code()
            } else {
                Exit::Ok.code()
            };
        }
    };

    exit_code(run(&arguments))
}

/// Prints the message of a failure.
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
    arguments.global.check()?;
    if let Command::Run(run_args) = &arguments.command {
        return run_node(run_args);
    }
    Logs::new().listen("warn");
    dispatch::run(arguments)
}

/// The callback that changes the log filter at a reload.
fn log_filter_setter(logs: &Logs) -> SetLogFilter {
    let logs = logs.clone();
    Box::new(move |filter| logs.set_filter(filter))
}

/// Records a fatal error for the crash report, because nobody may be watching the terminal.
fn record_failure(failure: &Failure) {
    if !failure.message.is_empty() {
        let at = WallTime::now().rfc3339();
        let message = failure.message.replace('\n', " ");
        flight::note_line(format!("{at} ERROR ringfort: {message}").as_bytes());
    }
}

/// `ringfort run` begins as the supervisor, which starts this binary again as the worker.
fn run_node(run_args: &RunArguments) -> Result<u8, Failure> {
    let supervisor_pid = parent_pid_from_env(WORKER_OF);
    if supervisor_pid.is_some() {
        flight::board();
    }

    let is_top_level = supervisor_pid.is_none() && std::env::var_os(node_rescue::RESCUE).is_none();
    run_process(run_args, supervisor_pid).map_err(|failure| {
        record_failure(&failure);
        if is_top_level {
            report_refused_start(run_args, failure)
        } else {
            failure
        }
    })
}

/// Prints why the start is refused, then reports it to other nodes. Printing comes first because
/// somebody may be waiting at the terminal.
fn report_refused_start(run_args: &RunArguments, failure: Failure) -> Failure {
    let Failure { exit, message, .. } = failure;
    output::error(&message);
    if let Ok(runtime) = current_thread_runtime() {
        runtime.block_on(refused_start::report_refusal(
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

/// The pid of the parent, from the environment variable `name`.
fn parent_pid_from_env(name: &str) -> Option<u32> {
    std::env::var(name).ok().and_then(|pid| pid.parse().ok())
}

/// Runs this process in the role that its environment selects: preflight check, crash sender,
/// rescue console, worker, supervisor or launcher.
fn run_process(run_args: &RunArguments, supervisor_pid: Option<u32>) -> Result<u8, Failure> {
    let config = run_args.load_to_write()?;
    let logs = Logs::new();
    logs.listen(config.log());

    // Check this before any step that only a node takes, because a preflight process inherits a
    // node's environment.
    if std::env::var_os(machine::PREFLIGHT).is_some() {
        return preflight::run(&config);
    }

    let launcher = parent_pid_from_env(launch::LAUNCHER_PID_ENV);
    if let Some(parent_pid) = supervisor_pid
        .or(launcher)
        .or_else(|| parent_pid_from_env(supervisor::DIE_WITH))
    {
        let alive = supervisor::die_with(parent_pid)
            .map_err(|error| Failure::io("tying this process to its parent", &error))?;
        if !alive {
            return Ok(Exit::Ok.code());
        }
    }

    if std::env::var_os(crash_sender::CRASH_SENDER).is_some() {
        return run_crash_sender(config.data().as_path());
    }
    if let Ok(handover_text) = std::env::var(node_rescue::RESCUE) {
        return rescue::run(&config, &logs, &handover_text);
    }
    if let Some(reason) = file_size::forbids(file_size::limit()) {
        return Err(Failure::new(Exit::Denied, reason));
    }
    if supervisor_pid.is_some() {
        return run_worker(run_args, &config, logs);
    }

    launch::check_owner(&config.data())?;
    config
        .warnings
        .iter()
        .for_each(|warning| tracing::warn!("{warning}"));
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let runtime = current_thread_runtime().map_err(|error| Failure::io("starting", &error))?;
    let ended = runtime.block_on(async {
        match launcher {
            Some(_) => supervisor::run(&arguments, &config.data(), &logs, &[]).await,
            None => launch::run(arguments, &config, &logs).await,
        }
    });

    ended.map_err(|error| {
        let mut failure = Failure::io("starting the worker", &error);
        if error.raw_os_error() == Some(rustix::io::Errno::PERM.raw_os_error()) {
            failure.message +=
                "; a seccomp profile may refuse `clone3`, as that of Docker before 20.10.10 does";
        }
        failure
    })
}

fn resume_launcher(arguments: Vec<OsString>, state: LauncherState) -> Result<u8, Failure> {
    let logs = Logs::new();
    logs.listen(&state.log);

    let runtime = current_thread_runtime();
    let ended =
        runtime.and_then(|runtime| runtime.block_on(launch::resume(arguments, state, &logs)));
    ended.map_err(|error| Failure::io("starting the worker", &error))
}

fn run_worker(run_args: &RunArguments, config: &Config, logs: Logs) -> Result<u8, Failure> {
    let panics = panic_hook::install();
    if let Err(error) = stacks::install_handlers() {
        tracing::warn!(%error, "cannot install signal handlers; a hang or a fault will leave no stack");
    }

    let runtime = runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name(stacks::RUNTIME_THREAD)
        .on_thread_park(allocator::join_give_back)
        .build();
    let runtime = runtime.map_err(|error| Failure::io("starting", &error))?;
    blocking::begin(runtime.handle().clone())
        .map_err(|error| Failure::io("starting a thread", &error))?;

    let served = runtime.block_on(serve(run_args, config, &logs, panics));
    let ended = ringfort_base::time::mono();
    runtime.shutdown_timeout(THREAD_SHUTDOWN_TIMEOUT);
    request_queue::end();
    blocking::finish(THREAD_SHUTDOWN_TIMEOUT.saturating_sub(ended.elapsed()));
    // Close the log last, so that it has the lines of the runtime's shutdown.
    logs.close();
    served.map(Exit::code)
}

/// A short-lived `ringfort run` that sends a crash report to other nodes.
fn run_crash_sender(data: &Path) -> Result<u8, Failure> {
    let runtime = current_thread_runtime().map_err(|error| Failure::io("starting", &error))?;
    Ok(runtime.block_on(crash_sender::run(data)).code())
}

/// Advice to append to an error whose cause a restart cannot fix. Empty for other errors.
fn remedy_suffix(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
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

    let remedy = |error: &io::Error| {
        let known_remedy = remedies
            .iter()
            .find(|(kind, _)| *kind == error.kind())
            .map(|(_, remedy)| (*remedy).to_owned());
        known_remedy.or_else(|| file_size::behind(error, file_size::limit()))
    };
    errors
        .find_map(remedy)
        .map_or_else(String::new, |remedy| format!("; {remedy}"))
}

/// Ends the process when a journal can no longer be trusted. The supervisor restarts it.
fn exit_on_journal_failure() -> OnPoison {
    Box::new(|error| {
        let error = format!("{error}{}", remedy_suffix(error));
        tracing::error!(%error, "the journal failed; the process exits and restarts");
        last_words::last_words(&format!("its journal failed: {error}"));
        exit::die(Exit::Io);
    })
}

pub fn route_sets() -> Vec<RouteSet> {
    vec![routes::route_set(), console::route_set()]
}

/// The join token from the arguments, or else from the file that the installer leaves in the data
/// directory. A member needs no token, so the file may be gone when the supervisor restarts a
/// worker process.
fn join_token(run_args: &RunArguments, config: &Config) -> Result<Option<JoinToken>, Failure> {
    let token_file = config.data().join(JOIN_FILE);
    let run_args = match &run_args.join {
        None if token_file.exists() => &RunArguments {
            join: Some(format!("@{}", token_file.display())),
            ..run_args.clone()
        },
        _ => run_args,
    };
    match run_args.join_token() {
        Err(failure)
            if failure.exit == Exit::NoInput
                && config.data().join("identity/node.json").exists() =>
        {
            Ok(None)
        }
        given => given,
    }
}

/// `None` if the node was stopped during its join. A join waits for the cluster without limit, and
/// the next start continues it.
async fn open_node(
    options: NodeOptions,
    stop: &mut StopSignals,
) -> Result<Option<OpenNode>, Failure> {
    let is_torn = data_dir::is_torn_copy(&options.data);
    let is_joining = match identity::read(&options.data.join("identity")) {
        Ok(Some(stored)) => stored.joined && !stored.born,
        // Opening reports the error.
        Ok(None) | Err(_) => options.join.is_some(),
    };

    tokio::select! {
        biased;
        opened = open::open(options, exit_on_journal_failure) => {
            opened.map(Some).map_err(|error| open_failure(&error, is_torn))
        }
        () = stop.wait(), if is_joining => Ok(None),
    }
}

/// Explains why the node could not open, and what to do. `is_torn` means that the data directory
/// was copied while its node ran.
fn open_failure(error: &NodeOpenError, is_torn: bool) -> Failure {
    let exit = error.exit();
    let is_damaged = exit == Exit::BadData && !error.is_copied_directory();
    let hint = match (is_damaged, is_torn) {
        (true, true) => "; this directory was copied while its node ran, which is no backup: start with an empty one, \
                         and bring a backup (`ringfort backup`) back with `ringfort restore`"
            .to_owned(),
        (true, false) => "; `ringfort doctor` says more".to_owned(),
        (false, _) => remedy_suffix(error),
    };
    Failure::new(exit, format!("{error}{hint}"))
}

fn node_options(run_args: &RunArguments, config: &Config) -> Result<NodeOptions, Failure> {
    Ok(NodeOptions {
        data: config.data(),
        name: config.name(),
        disk_reserve: config.disk_reserve(),
        peer_listen: config.peer_listen(),
        advertise: config.advertise(),
        zone: config.zone(),
        weight: config.weight(),
        plans_wait: config.plans_wait(),
        config: config.clone(),
        join: join_token(run_args, config)?,
    })
}

/// Serves until a stop, or until another release takes over. Returns the exit status.
async fn serve(
    run_args: &RunArguments,
    config: &Config,
    logs: &Logs,
    panics: mpsc::Receiver<PanicRecord>,
) -> Result<Exit, Failure> {
    request_queue::begin();
    pulse::begin()
        .and_then(|()| heartbeat::start())
        .map_err(|error| Failure::io("starting a thread", &error))?;
    // Listen before anything is opened, so that a signal during a long replay causes a clean stop
    // after it.
    let mut signals = Signals::listen()?;

    let options = node_options(run_args, config)?;
    let Some(OpenNode {
        node,
        dir,
        way: transport,
        declaration,
    }) = open_node(options, &mut signals.stop).await?
    else {
        return Ok(Exit::Ok);
    };
    // The join token is used up.
    let _may_be_missing = std::fs::remove_file(config.data().join(JOIN_FILE));
    node.black_box.keep_log(logs);

    let peers = transport.peers.clone();
    let ((reloader, listeners), membership_task) = if migrate::is_pending(&node.control.state()) {
        // Clients are refused meanwhile, and so try another machine.
        let membership_task = join_cluster(&node, transport, declaration);
        let ended = tokio::select! {
            raised = ringfort_node::migrate::raise_level(&node) => {
                raised.err().map(|older| Err(Failure::new(Exit::Unavailable, older)))
            }
            () = signals.stop.wait() => Some(Ok(Exit::Ok)),
        };
        if let Some(ended) = ended {
            node.stopping.begin();
            return close(node, membership_task, None, peers).await.and(ended);
        }
        (
            listen(run_args, config, logs, &node).await?,
            membership_task,
        )
    } else {
        (
            listen(run_args, config, logs, &node).await?,
            join_cluster(&node, transport, declaration),
        )
    };

    supervisor::service::notify_ready();
    // `ringfort dev` makes the first user itself.
    if std::env::var_os(supervisor::DIE_WITH).is_none() {
        node.access.announce_claim();
    }
    last_words::register_exit_sender(&node.ends);
    if let Some(why) = listeners.no_control() {
        node.alarms.note_no_socket(why.to_owned());
    }

    background::keep_services(&node);
    let timeline_task = worker::vital("timeline", node.timeline.clone().run());
    worker::vital("crashes", node.crash_reports.clone().run(panics));
    let reloading = worker::vital(
        "reload",
        reloader.watch(signals.hangup, node.configuration.reload_requests()),
    );

    let mut listener_copies = listeners.duplicates();
    let (stop, stopped) = watch::channel(false);
    let served = served::assemble(node.clone(), route_sets());
    node.app.set_api(ringfort_http::nested::api(served.clone()));
    let serving = worker::vital(
        "serve",
        listeners.serve(served, Some(node.clone()), stopped),
    );

    let exit = tokio::select! {
        () = signals.stop.wait() => Exit::Ok,
        () = node.updates.wait_for_switch() => Exit::Switched,
    };

    node.tasks.finish_calls().await;
    if exit == Exit::Switched {
        listener_copies.hand_over();
    }
    drop(listener_copies);
    reloading.abort();

    tracing::info!("stopping: requests in flight are finished");
    flight::note_stage(Stage::Stops);
    node.stopping.begin();
    let _no_receivers = stop.send(true);
    let _ended = serving.await;
    node.app_workers.finish_jobs().await;
    node.objects.finish_calls().await;
    let _timed_out =
        tokio::time::timeout(LAST_WRITE_TIMEOUT, node.crash_reports.save_last_repeats()).await;
    node.restarts.wait_for_peers_to_catch_up().await;

    close(node, membership_task, Some(timeline_task), peers).await?;
    drop(dir);
    Ok(exit)
}

/// Starts gossip and the other tasks that this node needs to take part in the control group.
fn join_cluster(
    node: &Node,
    transport: GossipTransport,
    declaration: Declaration,
) -> JoinHandle<()> {
    background::keep_membership(node);
    let membership_task = worker::vital("members", node.membership.clone().run(transport));
    worker::vital("said", node.membership.clone().announce(declaration));
    membership_task
}

/// Binds the ports for clients.
async fn listen(
    run_args: &RunArguments,
    config: &Config,
    logs: &Logs,
    node: &Node,
) -> Result<(Reloader, Listeners), Failure> {
    let reloader = Reloader::start(run_args, config, node, log_filter_setter(logs));
    let reloader = reloader
        .map_err(|reason| Failure::new(Exit::Config, format!("{reason}; nothing was started")))?;
    let listeners = server::bind(
        &config.listen(),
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
        authority = node.authority.now().fingerprint,
        "serving"
    );
    node.addresses.set(addresses);
    Ok((reloader, listeners))
}

/// Leaves the cluster, and closes the store.
async fn close(
    node: Node,
    membership_task: JoinHandle<()>,
    timeline_task: Option<JoinHandle<()>>,
    peers: Option<Peers>,
) -> Result<(), Failure> {
    node.closing.begin();
    let _ended = membership_task.await;
    if let Some(timeline_task) = timeline_task {
        let _timed_out = tokio::time::timeout(LAST_WRITE_TIMEOUT, timeline_task).await;
    }
    if let Some(peers) = peers {
        peers.close().await;
    }

    let closing = blocking::run(move || node.close());
    closing
        .await
        .map_err(|error| Failure::new(Exit::Internal, format!("closing the store: {error}")))?;
    tracing::info!("stopped in order");
    Ok(())
}

/// The signals that make a worker stop or reload its configuration.
struct Signals {
    stop: StopSignals,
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
            // Ctrl-C in a terminal. The supervisor receives the signal too, and sends SIGTERM.
            _ = self.interrupt.recv() => {}
        }
    }
}
