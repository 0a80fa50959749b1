//! Checks that a cluster can be upgraded to this release. The new release runs the check, but the
//! old release displays any error, as the reason why the upgrade has stopped. So each error message
//! includes its remedy on the same line.

use crate::control::State;
use crate::level::FormatLevel;
use ringfort_base::release::{self, OLDEST_PEER};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedUpdate {
    #[error(
        "machine {name} runs {release}, and this update starts from {OLDEST_PEER}; run `ringfort update rollback`, update \
         to {OLDEST_PEER} and finish that, install {OLDEST_PEER} by hand on each machine, run `ringfort update raise`, and \
         then update again"
    )]
    OutdatedPeer { name: String, release: String },
    #[error(
        "this machine was installed as {0}, whose launcher cannot test this release; install {OLDEST_PEER} on it by hand \
         (program, package or image), then run `ringfort update resume`"
    )]
    OutdatedLauncher(String),
    #[error(
        "the cluster has format level {0}, and this update needs {needed}; run `ringfort update raise`, then `ringfort \
         update resume`",
        needed = FormatLevel::OLDEST.0
    )]
    OutdatedFormatLevel(u8),
}

/// Checks that this release can join the cluster.
///
/// A node always starts by running the executable that was originally installed. After an upgrade,
/// that executable acts as a launcher for the newer release. `launcher_release` is the launcher's
/// version, or `None` if the node runs without a launcher.
pub fn check(state: &State, launcher_release: Option<&str>) -> Result<(), UnsupportedUpdate> {
    let mut members = state.current_members().map(|(_, member)| member);
    if let Some(outdated_member) = members.find(|member| !release::is_supported(&member.release)) {
        return Err(UnsupportedUpdate::OutdatedPeer {
            name: outdated_member.name.clone(),
            release: outdated_member.release.clone(),
        });
    }

    if let Some(launcher_release) =
        launcher_release.filter(|version| !release::is_supported(version))
    {
        return Err(UnsupportedUpdate::OutdatedLauncher(
            launcher_release.to_owned(),
        ));
    }
    if state.level() < FormatLevel::OLDEST {
        return Err(UnsupportedUpdate::OutdatedFormatLevel(state.level().0));
    }
    Ok(())
}
