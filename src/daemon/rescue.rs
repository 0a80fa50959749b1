//! Runs the rescue console, a web console for diagnosing a node whose worker process fails at every
//! start. The supervisor (the parent process) starts it in place of the worker, with the same
//! binary and arguments.
//!
//! The console listens on the worker's addresses, and does not open the store. It exits on a stop
//! signal, or when an admin requests another start of the worker.

use std::pin::pin;
use std::time::Duration;
use std::{io, thread};

use ringfort_runtime::settings::support;
use tokio::runtime;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::daemon::Signals;
use ringfort_admin::access::certificate;
use ringfort_admin::access::certificate::CertificateFiles;
use ringfort_api::rescue as rescue_api;
use ringfort_base::exit::Exit;
use ringfort_base::pulse;
use ringfort_cli::output::Failure;
use ringfort_config::Config;
use ringfort_console::rescue as rescue_pages;
use ringfort_diagnostics::logs::Logs;
use ringfort_diagnostics::rescue::{EXIT_RETRY, Rescue, RescueOptions};
use ringfort_diagnostics::supervisor;
use ringfort_http::server::Listeners;
use ringfort_http::tls::Tls;
use ringfort_http::{rescue as rescue_http, server};
use ringfort_observe::rescue::RescueHandover;
use ringfort_runtime::worker;

/// The maximum number of threads that may wait for a disk at the same time.
const BLOCKING_THREADS_MAX: usize = 4;
/// Idle threads are kept for the life of the process.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(u32::MAX as u64);
/// How long the exit waits for threads that are blocked on a disk.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Serves until a stop signal arrives, or until another start of the worker process is requested.
/// `handover_text` is the supervisor's encoded report of the worker's failures. Returns the exit
/// status.
pub(super) fn run(config: &Config, logs: &Logs, handover_text: &str) -> Result<u8, Failure> {
    let runtime = build_runtime().map_err(|error| Failure::io("starting", &error))?;
    let result = runtime.block_on(serve(config, logs, handover_text));
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    logs.close();
    result.map(Exit::code)
}

/// Builds a single-threaded runtime, which is enough for a few browsers. Also starts one thread of
/// tokio's blocking pool in advance. The console can then access the disk even if the system later
/// refuses to create threads.
fn build_runtime() -> io::Result<Runtime> {
    // Check that a thread can be spawned. A failure here is an ordinary error, whereas tokio would
    // panic if it could not spawn its blocking thread.
    thread::Builder::new()
        .spawn(|| ())?
        .join()
        .map_err(|_panicked| io::Error::other("a thread failed at once"))?;

    let mut builder = runtime::Builder::new_current_thread();
    builder
        .enable_all()
        .thread_name("rescue")
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(THREAD_KEEP_ALIVE);
    let runtime = builder.build()?;
    runtime
        .block_on(async { worker::run_blocking("taking a thread", || Ok(())).await })
        .map_err(io::Error::other)?;
    Ok(runtime)
}

async fn serve(config: &Config, logs: &Logs, handover_text: &str) -> Result<Exit, Failure> {
    pulse::start_heartbeat_thread().map_err(|error| Failure::io("starting a thread", &error))?;
    let mut signals = Signals::listen()?;

    let handover = RescueHandover::parse(handover_text).unwrap_or_else(|| {
        tracing::warn!(
            "the supervisor's handover is unreadable; the rescue console starts without it"
        );
        RescueHandover::default()
    });
    let worker_exit_count = handover.early_exit_count;
    let data_dir = config.data_dir();
    let name = config.name();
    let host_names = config.certificate_names();
    let disk_reserve = config.disk_reserve();
    let support_key = config
        .support_key()
        .or_else(|| support::read_saved_key(&data_dir));
    let rescue = Rescue::open(RescueOptions {
        data_dir,
        name,
        host_names,
        reserve_bytes: disk_reserve,
        handover,
        age_key: support_key,
    });
    let rescue = rescue.map_err(|error| Failure::new(Exit::Internal, error))?;
    rescue.start_log_file(logs);

    let listeners = bind_listeners(config).await?;
    let addresses: Vec<String> = listeners
        .addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    tracing::warn!(
        ?addresses,
        ends = worker_exit_count,
        "the rescue console is served; nothing is served to devices"
    );
    supervisor::service::notify_ready();

    let (stop_sender, stop_receiver) = watch::channel(false);
    let router = rescue_http::assemble_routes(
        rescue.clone(),
        vec![rescue_api::route_set(), rescue_pages::route_set()],
    );
    let server_task = worker::spawn_vital("serve", listeners.serve(router, None, stop_receiver));
    let mut retry_request = pin!(rescue.wait_for_retry());
    let exit = loop {
        tokio::select! {
            () = signals.stop.wait() => break Exit::Ok,
            () = &mut retry_request => break EXIT_RETRY,
            // Ignore SIGHUP. The supervisor receives the signal too, and reacts by starting a
            // worker process with the current configuration.
            _received = signals.hangup.recv() => {}
        }
    };

    rescue.close();
    let _send_result = stop_sender.send(true);
    let _join_result = server_task.await;
    Ok(exit)
}

/// Binds the worker's addresses, but skips the TLS addresses if there is no usable certificate. If
/// binding fails, binds only the control socket (the local Unix socket).
async fn bind_listeners(config: &Config) -> Result<Listeners, Failure> {
    let cert_files = config
        .tls_files()
        .ok()
        .flatten()
        .map(|(certificate_path, key_path)| CertificateFiles {
            certificate_path,
            key_path,
        });
    let cert_files =
        cert_files.or_else(|| certificate::uploaded::existing_files(&config.data_dir()));
    let server_cert = certificate::for_rescue_console(&config.data_dir(), cert_files.as_ref());
    let tls = server_cert.and_then(|server_cert| {
        Tls::new(server_cert.certified_key, config.tls_record_bytes()).ok()
    });

    let configured_listeners = config.listen_addresses();
    let control_socket = config.control_socket();
    let (usable_listeners, listeners_without_certificate): (Vec<_>, Vec<_>) = configured_listeners
        .into_iter()
        .partition(|listen| !listen.tls || tls.is_some());
    if !listeners_without_certificate.is_empty() {
        tracing::error!(
            cannot = ?listeners_without_certificate,
            "there is no certificate: the rescue console is not served there"
        );
    }

    match server::bind(&usable_listeners, tls.as_ref(), Some(&control_socket)).await {
        Ok(listeners) => Ok(listeners),
        Err(error) => {
            tracing::error!(%error, "the rescue console is served through the control socket only");
            let bind_result = server::bind(&[], None, Some(&control_socket)).await;
            bind_result.map_err(|error| Failure::new(Exit::Unavailable, error))
        }
    }
}
