//! The preflight check of an update: a new release reads the configuration and files of a running node without changing
//! them. So the node never stops for a release that cannot read them.

use ringfort_base::exit::Exit;
use ringfort_base::release;
use ringfort_cli::output::Failure;
use ringfort_config::Config;
use ringfort_control::recover;
use ringfort_proto::control::update::Progress;
use ringfort_store::{identity, slots};

/// Reads the node's files. The caller has already validated the configuration by loading it.
pub(super) fn run(config: &Config) -> Result<u8, Failure> {
    let unreadable =
        |what: &str, error: &dyn std::fmt::Display| Failure::new(Exit::BadData, format!("{what}: {error}"));
    config.tls_files().map_err(|error| Failure::new(Exit::Config, error.to_string()))?;
    let who = identity::read(&config.data().join("identity")).map_err(|error| unreadable("its identity", &error))?;
    let (state, _) =
        recover::examine(&config.data().join("control")).map_err(|error| unreadable("the settings", &error))?;

    // The launcher of release 0.2.0 would start this release again after a fallback from it. So fail the preflight
    // until the cluster has learned of the fallback.
    let progress = state.update.rollout.zip(who).and_then(|(mut rollout, who)| rollout.machines.remove(&who.node));
    match (progress, slots::fell_back_from(&config.data(), release::own())) {
        (Some(Progress::Updated { .. }), Some(reason)) => Err(Failure::new(Exit::CheckFailed, reason)),
        _ => Ok(Exit::Ok.code()),
    }
}
