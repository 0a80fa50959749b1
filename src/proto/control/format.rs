//! The format level is the cluster-wide version of the stored and wire formats. It decides which
//! commands, bucket kinds, records and peer messages a cluster may use.
//!
//! The level never falls. It may rise only when two conditions hold: every machine runs a release
//! that can read the new level, and no rollback to an incompatible release is possible.

use crate::app::AppCommand;
use crate::applied::Applied;
use crate::control::fleets::FleetCommand;
use crate::control::migrate;
use crate::control::{Command, State};
use crate::level::{FormatLevel, StoredLevel};
use crate::refusal::Refused;
use crate::site::SiteCommand;
use crate::sources::state::SourceCommand;
use ringfort_base::id::NodeId;
use ringfort_base::release;

#[cfg(test)]
mod tests;

impl Command {
    /// The minimum format level at which this command may be appended to the Raft log.
    pub fn level(&self) -> FormatLevel {
        // Do not use recursion here: Rust 1.95 (LLVM 22) miscompiles `inner.level().max(OLDEST)`.
        // It turns the recursion into a loop, and then assumes that every result is at least
        // `OLDEST`. A new cluster would then refuse its first command.
        let mut level = self.outer_level();
        let mut current = self;
        while let Some(command) = current.wrapped_command() {
            level = level.max(command.outer_level());
            current = command;
        }
        level
    }

    /// Returns the format level that this command needs, ignoring any command that it wraps. The
    /// default level (0) means that every cluster accepts the command.
    fn outer_level(&self) -> FormatLevel {
        if matches!(
            self,
            Self::BeginBranch { .. }
                | Self::BackupChain(_)
                | Self::Standby(_)
                | Self::IfUnchanged { .. }
                | Self::Restore(_)
                | Self::Fleet(FleetCommand::PutWithVolume { .. })
                | Self::App(
                    AppCommand::RecordDeclaredBuckets { .. } | AppCommand::StartArchives(_)
                )
                | Self::Site(SiteCommand::SetClockOffset { .. })
                | Self::Source(SourceCommand::PutWithTableOptions { .. })
        ) {
            FormatLevel::FOUR
        } else if matches!(self, Self::Audited { .. }) {
            // Require `OLDEST` instead of level 0: a cluster that has not yet reached `OLDEST` may
            // have a member whose release does not know `Audited`.
            FormatLevel::OLDEST
        } else {
            FormatLevel::default()
        }
    }

    /// Returns the new format level if this command, or the command that it wraps, is
    /// `RaiseFormatLevel`.
    pub fn proposed_level(&self) -> Option<&StoredLevel> {
        if let Self::RaiseFormatLevel(new_level) = self.innermost() {
            Some(new_level)
        } else {
            None
        }
    }
}

impl State {
    pub fn level(&self) -> FormatLevel {
        self.sections
            .format
            .as_ref()
            .map(|stored_level| stored_level.level)
            .unwrap_or_default()
    }

    /// Whether a node understands the peer messages that `level` introduced. This is true as soon
    /// as the node is upgraded, even if the cluster is still below `level`. In that case, the
    /// caller must not send a message that makes the node store data in the new format.
    pub fn node_understands_level(&self, node: NodeId, level: FormatLevel) -> bool {
        self.level() >= level
            || self
                .member(node)
                .is_some_and(|member| FormatLevel::of_release(&member.release) >= level)
    }

    /// Fails if any machine runs a release that is too old for `new_level`, or could roll back to
    /// such a release.
    pub fn check_may_raise_level(&self, new_level: &StoredLevel) -> Result<(), Refused> {
        let is_too_old = |release_name: &str| release::is_newer(&new_level.release, release_name);
        let refuse = |reason: String| {
            Err(Refused::FormatLevel(format!(
                "this needs release {}, but {reason}",
                new_level.release
            )))
        };

        self.check_standby_reads(new_level.level)?;

        let members: Vec<_> = self.current_members().map(|(_, member)| member).collect();

        // A cluster's first node raises the level before it announces its release. So in a one-node
        // cluster, do not check a release name that is still empty.
        let must_check = |release_name: &str| !release_name.is_empty() || members.len() > 1;
        if let Some(outdated_member) = members
            .iter()
            .find(|member| must_check(&member.release) && is_too_old(&member.release))
        {
            let name = &outdated_member.name;
            let running_release = &outdated_member.release;
            let finish_hint = if self.upgrade.possible_target_releases().next().is_some() {
                ", then run `ringfort update finish`"
            } else {
                ""
            };
            return refuse(format!(
                "{name} still runs {running_release}; update all machines{finish_hint}"
            ));
        }

        match self
            .upgrade
            .possible_target_releases()
            .find(|release_name| is_too_old(release_name))
        {
            Some(outdated_release) => refuse(format!(
                "the cluster can still go back to {outdated_release}; run `ringfort update finish` first"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn raise_level(&mut self, new_level: StoredLevel) -> Result<Applied, Refused> {
        if new_level.level <= self.level() {
            return Ok(Applied::Unchanged);
        }
        self.check_may_raise_level(&new_level)?;

        let old_level = self.level();
        self.sections.format = Some(new_level);
        migrate::after_level_raise(self, old_level);
        Ok(Applied::Changed)
    }

    /// Fails if the cluster is below `required_level`. A command that needs this level is therefore
    /// accepted only if a matching `RaiseFormatLevel` precedes it in the Raft log.
    pub(crate) fn check_level(&self, required_level: FormatLevel) -> Result<(), Refused> {
        if required_level <= self.level() {
            return Ok(());
        }
        Err(Refused::FormatLevel(format!(
            "this needs format level {}; run `ringfort update finish` first",
            required_level.0
        )))
    }

    /// Refuses a machine whose release cannot read the cluster's data.
    pub(super) fn check_release(&self, running_release: &str) -> Result<(), Refused> {
        let Some(StoredLevel {
            release: required_release,
            ..
        }) = &self.sections.format
        else {
            return Ok(());
        };

        if !release::is_newer(required_release, running_release) {
            return Ok(());
        }
        // Use `Refused::UpgradeConflict`, because the outdated machine may not be able to decode
        // `Refused::FormatLevel`.
        Err(Refused::UpgradeConflict(format!(
            "this cluster needs release {required_release} or newer, and this machine runs {running_release}; install a newer one here"
        )))
    }
}
