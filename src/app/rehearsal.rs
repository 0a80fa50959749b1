//! A new release reads the configuration and files of a running node without changing them. So the node never stops for
//! a release that cannot read them.

use ringfort_base::exit::Exit;
use ringfort_cli::output::Failure;
use ringfort_config::Config;
use ringfort_control::recover;
use ringfort_store::identity;

/// Reads what there is. That there is a configuration here says that it is good.
pub(super) fn process(config: &Config) -> Result<u8, Failure> {
    let unreadable =
        |what: &str, error: &dyn std::fmt::Display| Failure::new(Exit::BadData, format!("{what}: {error}"));
    config.tls_files().map_err(|error| Failure::new(Exit::Config, error.to_string()))?;
    identity::read(&config.data().join("identity")).map_err(|error| unreadable("its identity", &error))?;
    recover::examine(&config.data().join("control")).map_err(|error| unreadable("the settings", &error))?;
    Ok(Exit::Ok.code())
}
