//! The preflight check of an update: a new release reads the configuration and files of a running
//! node without changing them. So the node never stops for a release that cannot read them, or that
//! does not support its cluster.

use ringfort_admin::update::machine::LAUNCHER_RELEASE;
use ringfort_base::exit::Exit;
use ringfort_cli::output::Failure;
use ringfort_config::Config;
use ringfort_control::recover;
use ringfort_proto::control::update::preflight;
use ringfort_store::identity;

/// Reads the node's files. The caller has already validated the configuration by loading it.
pub(super) fn run(config: &Config) -> Result<u8, Failure> {
    let unreadable = |what: &str, error: &dyn std::fmt::Display| {
        Failure::new(Exit::BadData, format!("{what}: {error}"))
    };
    config
        .tls_files()
        .map_err(|error| Failure::new(Exit::Config, error))?;
    identity::read(&config.data().join("identity"))
        .map_err(|error| unreadable("its identity", &error))?;
    let (state, _) = recover::examine(&config.data().join("control"))
        .map_err(|error| unreadable("the settings", &error))?;

    // Without the variable, the installed program runs the node itself.
    let launcher = std::env::var(LAUNCHER_RELEASE).ok();
    match preflight::check(&state, launcher.as_deref()) {
        Ok(()) => Ok(Exit::Ok.code()),
        Err(unsupported) => Err(Failure::new(Exit::CheckFailed, unsupported)),
    }
}
