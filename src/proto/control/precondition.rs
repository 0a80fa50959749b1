//! Turns a command that replaces a definition into a compare-and-set, so that an edit cannot undo a
//! concurrent change. The digest is stored in the control log, so its computation must never
//! change.

use super::editable::{Editable, digest};
use super::fleets::FleetCommand;
use super::schemas::SchemaCommand;
use super::{Command, State};
use crate::app::AppCommand;
use crate::applied::Applied;
use crate::change_log::sink::SinkCommand;
use crate::documents::DocumentCommand;
use crate::refusal::{Reason, Refused};
use crate::sources::state::SourceCommand;
use crate::tasks::state::TaskCommand;

impl Command {
    /// Makes this command fail unless the value that it replaces is still as in `base`. A command
    /// that replaces no definition stays unconditional.
    #[must_use]
    pub fn if_unchanged_since(self, base: &State) -> Self {
        match base.digest_of_replaced(&self) {
            Some(digest) => Self::IfUnchanged {
                digest,
                command: Box::new(self),
            },
            None => self,
        }
    }

    /// Whether the command is refused if its resource has changed.
    pub fn is_conditional(&self) -> bool {
        if let Self::Document(DocumentCommand::Put { draft, .. }) = self {
            return draft.based_on.is_some();
        }
        matches!(self, Self::IfUnchanged { .. }) || self.inner().is_some_and(Self::is_conditional)
    }

    /// Returns a key that two commands share if one can invalidate the other's precondition.
    pub fn conflict_key(&self) -> Option<&str> {
        let command = self.innermost();
        if let Self::Document(
            DocumentCommand::Put { name, .. } | DocumentCommand::Cancel { name, .. },
        )
        | Self::SetGroups { name, .. }
        | Self::Fleet(FleetCommand::SetVolume { name, .. }) = command
        {
            return Some(name);
        }
        if matches!(command, Self::Set(_)) {
            return Some("settings");
        }
        command.edited().map(|(_, name)| name)
    }

    /// The definition that this command replaces or removes as a whole.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other command does")]
    pub(super) fn edited(&self) -> Option<(Editable, &str)> {
        Some(match self {
            Self::PutBucket { name, .. }
            | Self::RemoveBucket { name }
            | Self::Schema(
                SchemaCommand::PutMap { name, .. } | SchemaCommand::PutByPrefix { name, .. },
            ) => (Editable::Bucket, name),
            Self::PutUser { name, .. }
            | Self::SetScopes { name, .. }
            | Self::RemoveUser { name } => (Editable::User, name),
            Self::Fleet(
                FleetCommand::Put { name, .. }
                | FleetCommand::PutWithVolume { name, .. }
                | FleetCommand::Remove { name },
            ) => (Editable::Fleet, name),
            Self::Task(TaskCommand::Put { name, .. } | TaskCommand::Remove { name }) => {
                (Editable::Task, name)
            }
            Self::Source(
                SourceCommand::Put { name, .. }
                | SourceCommand::PutTable { name, .. }
                | SourceCommand::Remove { name },
            ) => (Editable::Source, name),
            Self::Sink(
                SinkCommand::Put { name, .. }
                | SinkCommand::PutAuthorized { name, .. }
                | SinkCommand::Remove { name },
            ) => (Editable::Sink, name),
            Self::App(AppCommand::SetServer { name, .. }) => (Editable::Server, name),
            _ => return None,
        })
    }
}

impl State {
    pub(super) fn apply_if_unchanged(
        &mut self,
        digest: u64,
        command: Command,
    ) -> Result<Applied, Refused> {
        if self.digest_of_replaced(&command) != Some(digest) {
            return Err(Reason::VersionChanged.because("somebody changed this at the same time"));
        }
        self.apply(command)
    }

    /// The digest of the value that a command would replace, or of its absence.
    #[expect(clippy::wildcard_enum_match_arm, reason = "`edited` names the others")]
    pub(super) fn digest_of_replaced(&self, command: &Command) -> Option<u64> {
        Some(match command {
            // Editing a user sends `SetGroups` before `SetScopes`. This digest covers the scopes
            // too, so a conflicting edit is refused before it changes anything.
            Command::SetGroups { name, .. } => {
                let user = self.definition_digest(Editable::User, name);
                digest(&(user, self.groups_of(name)))
            }
            // A deployment sends `SetVolume` right after its own `Put` has changed the definition,
            // so this digest covers only the volume.
            Command::Fleet(FleetCommand::SetVolume { name, .. }) => {
                digest(&self.fleet_volume(name))
            }
            Command::Document(DocumentCommand::Put { name, .. }) => {
                let document = self.sections.documents.all.get(name);
                digest(&document.map(|document| document.last_number()))
            }
            // The digest covers all settings, because some depend on others, such as the mail relay
            // and its password.
            Command::Set(_) => digest(&self.sections.settings),
            _ => {
                let (kind, name) = command.edited()?;
                digest(&self.definition_digest(kind, name))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::control::Command;
    use crate::control::tests::fixtures::at_level;
    use crate::level::Level;
    use crate::refusal::{Reason, Refused};
    use crate::secret::Secret;
    use ringfort_base::codec;

    fn set(key: &str, value: &str) -> Command {
        Command::Set([(key.to_owned(), Some(Secret::new(value.to_owned())))].into())
    }

    #[test]
    fn of_two_edits_of_one_value_the_second_is_refused() {
        let base = at_level(Level::FOUR);
        let mut state = base.clone();
        state
            .apply(set("a", "1").if_unchanged_since(&base))
            .unwrap();
        let after_first = state.clone();

        let refused = state.apply(set("a", "2").if_unchanged_since(&base));

        assert!(matches!(
            refused,
            Err(Refused::Rejected {
                reason: Reason::VersionChanged,
                ..
            })
        ));
        assert_eq!(state, after_first);
    }

    #[test]
    fn golden_bytes_of_a_conditional_command() {
        let mut base = at_level(Level::FOUR);
        base.apply(set("a", "1")).unwrap();

        let command = set("a", "2").if_unchanged_since(&base);

        assert_eq!(
            codec::hex(&command.to_bytes()),
            "2dc1f584bda6b2f8c9e3011e010161010132"
        );
    }
}
