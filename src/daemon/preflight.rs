//! The preflight check of an update: a new release reads the configuration and files of a running
//! node without changing them. So the node never stops for a release that cannot read them, or that
//! does not support its cluster.

use ringfort_admin::update::machine::LAUNCHER_RELEASE_VAR;
use ringfort_base::exit::Exit;
use ringfort_cli::output::Failure;
use ringfort_config::Config;
use ringfort_control::recover;
use ringfort_proto::control::update::preflight;
use ringfort_store::identity;

/// Reads the node's files. The caller has already validated the configuration by loading it.
pub(super) fn run(config: &Config) -> Result<u8, Failure> {
    let read_failure = |description: &str, error: &dyn std::fmt::Display| {
        Failure::new(Exit::BadData, format!("{description}: {error}"))
    };
    config
        .tls_files()
        .map_err(|error| Failure::new(Exit::Config, error))?;
    identity::read(&config.data_dir().join("identity"))
        .map_err(|error| read_failure("its identity", &error))?;
    let (state, _) = recover::read_state(&config.data_dir().join("control"))
        .map_err(|error| read_failure("the settings", &error))?;

    // The launcher (the node's first process) sets this variable to its own release when it starts
    // a release that an update has installed. The variable is unset if the launcher runs the node
    // with its own program.
    let launcher_release = std::env::var(LAUNCHER_RELEASE_VAR).ok();
    match preflight::check(&state, launcher_release.as_deref()) {
        Ok(()) => Ok(Exit::Ok.code()),
        Err(unsupported) => Err(Failure::new(Exit::CheckFailed, unsupported)),
    }
}
