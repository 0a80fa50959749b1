//! Turns an edit of a resource's definition into a compare-and-set, so that the edit cannot undo a
//! concurrent change. The command carries a digest of the definition that it expects to replace.
//! Digests are stored in the Raft log, so the way they are computed must never change.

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
    /// Adds a precondition: the value to be replaced must still be the same as in `base_state`, the
    /// state that the edit started from. Returns the command unchanged if it replaces no
    /// definition.
    #[must_use]
    pub fn if_unchanged_since(self, base_state: &State) -> Self {
        match base_state.digest_of_replaced_value(&self) {
            Some(digest) => Self::IfUnchanged {
                digest,
                command: Box::new(self),
            },
            None => self,
        }
    }

    /// Whether the command has a precondition that its resource is unchanged.
    pub fn is_conditional(&self) -> bool {
        if let Self::Document(DocumentCommand::Put { draft, .. }) = self {
            return draft.base_version.is_some();
        }
        matches!(self, Self::IfUnchanged { .. })
            || self.wrapped_command().is_some_and(Self::is_conditional)
    }

    /// Returns a key for detecting conflicts. Two commands have the same key if either can
    /// invalidate the other's precondition.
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
        if matches!(command, Self::ChangeSettings(_)) {
            return Some("settings");
        }
        command.edited_resource().map(|(_, name)| name)
    }

    /// The kind and name of the resource whose whole definition this command replaces or removes.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other command does")]
    pub(super) fn edited_resource(&self) -> Option<(Editable, &str)> {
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
                | SourceCommand::PutWithTableOptions { name, .. }
                | SourceCommand::Remove { name },
            ) => (Editable::Source, name),
            Self::Sink(
                SinkCommand::Put { name, .. }
                | SinkCommand::PutWithAuthorization { name, .. }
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
        expected_digest: u64,
        command: Command,
    ) -> Result<Applied, Refused> {
        if self.digest_of_replaced_value(&command) != Some(expected_digest) {
            return Err(Reason::VersionChanged.because("somebody changed this at the same time"));
        }
        self.apply(command)
    }

    /// The digest of the value that a command would replace. A missing value has a digest too.
    /// `None` if the command replaces no definition.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`edited_resource` names the others"
    )]
    pub(super) fn digest_of_replaced_value(&self, command: &Command) -> Option<u64> {
        Some(match command {
            // An edit of a user sends `SetGroups` and then `SetScopes`. Hash the user's scopes as
            // well as the groups, so that a conflicting edit is refused before half of it is
            // applied.
            Command::SetGroups { name, .. } => {
                let user_digest = self.definition_digest(Editable::User, name);
                digest(&(user_digest, self.groups_of(name)))
            }
            // Hash only the fleet's volume (its write quota). An app deployment sends `Put` and
            // then `SetVolume`, both based on the same state. If the definition were hashed too,
            // `Put` would invalidate the precondition of `SetVolume`.
            Command::Fleet(FleetCommand::SetVolume { name, .. }) => {
                digest(&self.fleet_bytes_per_hour(name))
            }
            Command::Document(DocumentCommand::Put { name, .. }) => {
                let document = self.sections.documents.all.get(name);
                digest(&document.map(|document| document.last_version_number()))
            }
            // Hash all settings, not just the edited ones, because some depend on others. For
            // example, the mail password belongs to the mail relay.
            Command::ChangeSettings(_) => digest(&self.sections.settings),
            _ => {
                let (kind, name) = command.edited_resource()?;
                digest(&self.definition_digest(kind, name))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::control::Command;
    use crate::control::tests::fixtures::state_at_level;
    use crate::level::FormatLevel;
    use crate::refusal::{Reason, Refused};
    use crate::secret::Secret;
    use ringfort_base::codec;

    fn change_setting(key: &str, value: &str) -> Command {
        Command::ChangeSettings([(key.to_owned(), Some(Secret::new(value.to_owned())))].into())
    }

    #[test]
    fn the_second_of_two_concurrent_edits_is_refused() {
        let base_state = state_at_level(FormatLevel::FOUR);
        let mut state = base_state.clone();
        state
            .apply(change_setting("a", "1").if_unchanged_since(&base_state))
            .unwrap();
        let state_after_first_edit = state.clone();

        let result = state.apply(change_setting("a", "2").if_unchanged_since(&base_state));

        assert!(matches!(
            result,
            Err(Refused::Rejected {
                reason: Reason::VersionChanged,
                ..
            })
        ));
        assert_eq!(state, state_after_first_edit);
    }

    #[test]
    fn a_conditional_command_matches_golden_bytes() {
        let mut base_state = state_at_level(FormatLevel::FOUR);
        base_state.apply(change_setting("a", "1")).unwrap();

        let command = change_setting("a", "2").if_unchanged_since(&base_state);

        assert_eq!(
            codec::hex(&command.to_bytes()),
            "2dc1f584bda6b2f8c9e3011e010161010132"
        );
    }
}
