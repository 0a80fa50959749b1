//! Checks that a cluster can be updated to this release. The older release displays the error as
//! the reason why the update has stopped, so each message includes its remedy on the same line.

use crate::control::State;
use crate::level::Level;
use ringfort_base::release::{self, OLDEST_PEER};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedUpdate {
    #[error(
        "machine {name} runs {release}, and this update starts from {OLDEST_PEER}; run `ringfort update rollback`, update \
         to {OLDEST_PEER} and finish that, install {OLDEST_PEER} by hand on each machine, run `ringfort update raise`, and \
         then update again"
    )]
    Peer { name: String, release: String },
    #[error(
        "this machine was installed as {0}, whose launcher cannot test this release; install {OLDEST_PEER} on it by hand \
         (program, package or image), then run `ringfort update resume`"
    )]
    Launcher(String),
    #[error(
        "the cluster has format level {0}, and this update needs {needed}; run `ringfort update raise`, then `ringfort \
         update resume`",
        needed = Level::OLDEST.0
    )]
    Level(u8),
}

/// Checks that this release can join the cluster. `launcher_release` is the release of the launcher
/// (the installed program, which starts newer releases), if it differs from the release that the
/// node runs.
pub fn check(state: &State, launcher_release: Option<&str>) -> Result<(), UnsupportedUpdate> {
    let mut members = state.current_members().map(|(_, member)| member);
    if let Some(outdated_member) = members.find(|member| !release::is_supported(&member.release)) {
        return Err(UnsupportedUpdate::Peer {
            name: outdated_member.name.clone(),
            release: outdated_member.release.clone(),
        });
    }

    if let Some(launcher_release) = launcher_release.filter(|name| !release::is_supported(name)) {
        return Err(UnsupportedUpdate::Launcher(launcher_release.to_owned()));
    }
    if state.level() < Level::OLDEST {
        return Err(UnsupportedUpdate::Level(state.level().0));
    }
    Ok(())
}
