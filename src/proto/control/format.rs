//! The format level decides which commands, bucket kinds, records and peer messages a cluster may
//! use. The level never falls. It rises only when no machine runs, or can roll back to, a release
//! that cannot read the new level.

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
                | Self::App(AppCommand::Declare { .. } | AppCommand::StartArchives(_))
                | Self::Site(SiteCommand::SetClockOffset { .. })
                | Self::Source(SourceCommand::PutTable { .. })
        ) {
            Level::FOUR
        } else if matches!(self, Self::Audited { .. }) {
            // A peer that is still being migrated would refuse this command.
            Level::OLDEST
        } else {
            Level::default()
        }
    }

    /// The format to which this command raises the cluster.
    pub fn raises_to(&self) -> Option<&Format> {
        if let Self::RaiseLevel(format) = self.innermost() {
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
    pub fn understands(&self, node: NodeId, level: Level) -> bool {
        self.level() >= level
            || self
                .member(node)
                .is_some_and(|member| Level::of_release(&member.release) >= level)
    }

    /// Fails while a machine runs an older release, or a rollback could bring one back.
    pub fn check_raise(&self, format: &Format) -> Result<(), Refused> {
        let is_older = |name: &str| release::is_newer(&format.release, name);
        let refuse = |why: String| {
            Err(Refused::Level(format!(
                "this needs release {}, but {why}",
                format.release
            )))
        };

        let members: Vec<_> = self.current_members().map(|(_, member)| member).collect();

        // The first node of a cluster raises the level before it has announced its release.
        let has_announced = |name: &str| !name.is_empty() || members.len() > 1;
        if let Some(old) = members
            .iter()
            .find(|member| has_announced(&member.release) && is_older(&member.release))
        {
            let name = &old.name;
            let running_release = &old.release;
            let finish_hint = if self.update.open_releases().next().is_some() {
                ", then run `ringfort update finish`"
            } else {
                ""
            };
            return refuse(format!(
                "{name} still runs {running_release}; update all machines{finish_hint}"
            ));
        }

        match self.update.open_releases().find(|name| is_older(name)) {
            Some(old) => refuse(format!(
                "the cluster can still go back to {old}; run `ringfort update finish` first"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn raise_level(&mut self, format: Format) -> Result<Applied, Refused> {
        if format.level <= self.level() {
            return Ok(Applied::Unchanged);
        }
        self.check_raise(&format)?;

        let old_level = self.level();
        self.sections.format = Some(format);
        migrate::after_raise(self, old_level);
        Ok(Applied::Changed)
    }

    /// Refuses a command that got into the log without the level that it needs.
    pub(crate) fn check_level(&self, needed: Level) -> Result<(), Refused> {
        if needed <= self.level() {
            return Ok(());
        }
        Err(Refused::Level(format!(
            "this needs format level {}; run `ringfort update finish` first",
            needed.0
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
        // Use `Refused::Update`, because an older program can decode that variant.
        Err(Refused::Update(format!(
            "this cluster needs release {required_release} or newer, and this machine runs {running_release}; install a newer one here"
        )))
    }
}
