//! The preflight check runs before an upgrade stops the node. The new release reads the running
//! node's configuration and files, without changing them. If the release cannot read them, or does
//! not support the cluster, the node keeps running its current release.

use ringfort_admin::update::machine::LAUNCHER_RELEASE_VAR;
use ringfort_base::exit::Exit;
use ringfort_cli::output::Failure;
use ringfort_config::Config;
use ringfort_control::recover;
use ringfort_proto::control::update::preflight;
use ringfort_store::identity;

/// Reads the node's files. The caller has already validated the configuration by loading it.
pub(super) fn run(config: &Config) -> Result<u8, Failure> {
    let to_read_failure = |failed_part: &str, error: &dyn std::fmt::Display| {
        Failure::new(Exit::BadData, format!("{failed_part}: {error}"))
    };
    config
        .tls_files()
        .map_err(|error| Failure::new(Exit::Config, error))?;
    identity::read(&config.data_dir().join("identity"))
        .map_err(|error| to_read_failure("its identity", &error))?;
    let (control_state, _) = recover::read_state(&config.data_dir().join("control"))
        .map_err(|error| to_read_failure("the settings", &error))?;

    // The worker process that starts this check passes the release of the launcher (the node's
    // first process) in this variable. The launcher may be older than the rest of the node.
    let launcher_release = std::env::var(LAUNCHER_RELEASE_VAR).ok();
    match preflight::check(&control_state, launcher_release.as_deref()) {
        Ok(()) => Ok(Exit::Ok.code()),
        Err(error) => Err(Failure::new(Exit::CheckFailed, error)),
    }
}
