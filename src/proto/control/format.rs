//! The format level is the cluster-wide version of the stored and wire formats. It decides which
//! commands, bucket kinds, records and peer messages a cluster may use. The level never falls. It
//! rises only when every release that a machine runs, or can roll back to, can read the new level.

use crate::app::AppCommand;
use crate::applied::Applied;
use crate::control::fleets::FleetCommand;
use crate::control::migrate;
use crate::control::{Command, State};
use crate::level::{Format, Level};
use crate::refusal::Refused;
use crate::site::SiteCommand;
use crate::sources::state::SourceCommand;
use ringfort_base::id::NodeId;
use ringfort_base::release;

#[cfg(test)]
mod tests;

impl Command {
    /// The level that the cluster must have before this command enters its log.
    pub fn level(&self) -> Level {
        // Do not recurse here. Rust 1.95 (LLVM 22) turns `inner.level().max(OLDEST)` into a loop
        // and then assumes that every result is at least that level, so a new cluster refuses its
        // first command.
        let mut level = self.own_level();
        let mut current = self;
        while let Some(command) = current.inner() {
            level = level.max(command.own_level());
            current = command;
        }
        level
    }

    /// Returns the level of this command alone, without the command that it wraps. A command that
    /// every cluster accepts has the default level.
    fn own_level(&self) -> Level {
        if matches!(
            self,
            Self::BeginBranch { .. }
                | Self::IfUnchanged { .. }
                | Self::Restore(_)
                | Self::Fleet(FleetCommand::PutWithVolume { .. })
                | Self::App(
                    AppCommand::RecordDeclaredBuckets { .. } | AppCommand::StartArchives(_)
                )
                | Self::Site(SiteCommand::SetClockOffset { .. })
                | Self::Source(SourceCommand::PutTable { .. })
        ) {
            Level::FOUR
        } else if matches!(self, Self::Audited { .. }) {
            // A cluster below this level may still have a peer with an older release, which would
            // refuse this command.
            Level::OLDEST
        } else {
            Level::default()
        }
    }

    /// The format level to which this command raises the cluster, if it is such a command.
    pub fn raised_format(&self) -> Option<&Format> {
        if let Self::RaiseFormatLevel(format) = self.innermost() {
            Some(format)
        } else {
            None
        }
    }
}

impl State {
    pub fn level(&self) -> Level {
        self.sections
            .format
            .as_ref()
            .map(|format| format.level)
            .unwrap_or_default()
    }

    /// Whether a node understands the peer messages of `level`. Such a message may be sent before
    /// the cluster reaches that level, provided that the receiver stores nothing in a new format.
    pub fn node_understands_level(&self, node: NodeId, level: Level) -> bool {
        self.level() >= level
            || self
                .member(node)
                .is_some_and(|member| Level::of_release(&member.release) >= level)
    }

    /// Fails if any machine runs a release that is too old for `format`, or could roll back to such
    /// a release.
    pub fn check_may_raise_level(&self, format: &Format) -> Result<(), Refused> {
        let is_too_old = |name: &str| release::is_newer(&format.release, name);
        let refuse = |why: String| {
            Err(Refused::Level(format!(
                "this needs release {}, but {why}",
                format.release
            )))
        };

        let members: Vec<_> = self.current_members().map(|(_, member)| member).collect();

        // The first node of a cluster raises the level before it has announced its release.
        let has_announced = |name: &str| !name.is_empty() || members.len() > 1;
        if let Some(outdated_member) = members
            .iter()
            .find(|member| has_announced(&member.release) && is_too_old(&member.release))
        {
            let name = &outdated_member.name;
            let running_release = &outdated_member.release;
            let finish_hint = if self.update.possible_target_releases().next().is_some() {
                ", then run `ringfort update finish`"
            } else {
                ""
            };
            return refuse(format!(
                "{name} still runs {running_release}; update all machines{finish_hint}"
            ));
        }

        match self
            .update
            .possible_target_releases()
            .find(|name| is_too_old(name))
        {
            Some(outdated_release) => refuse(format!(
                "the cluster can still go back to {outdated_release}; run `ringfort update finish` first"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn raise_level(&mut self, format: Format) -> Result<Applied, Refused> {
        if format.level <= self.level() {
            return Ok(Applied::Unchanged);
        }
        self.check_may_raise_level(&format)?;

        let old_level = self.level();
        self.sections.format = Some(format);
        migrate::after_level_raise(self, old_level);
        Ok(Applied::Changed)
    }

    /// Fails if the cluster is below `required_level`. This catches a command that entered the log
    /// too early.
    pub(crate) fn check_level(&self, required_level: Level) -> Result<(), Refused> {
        if required_level <= self.level() {
            return Ok(());
        }
        Err(Refused::Level(format!(
            "this needs format level {}; run `ringfort update finish` first",
            required_level.0
        )))
    }

    /// Refuses a machine whose release cannot read the cluster's data.
    pub(super) fn check_release(&self, running_release: &str) -> Result<(), Refused> {
        let Some(Format {
            release: required_release,
            ..
        }) = &self.sections.format
        else {
            return Ok(());
        };

        if !release::is_newer(required_release, running_release) {
            return Ok(());
        }
        // Use `Refused::Update` rather than `Refused::Level`, because the outdated machine must be
        // able to decode the refusal.
        Err(Refused::Update(format!(
            "this cluster needs release {required_release} or newer, and this machine runs {running_release}; install a newer one here"
        )))
    }
}
