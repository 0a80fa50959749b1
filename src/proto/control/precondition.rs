//! Turns a command that replaces a definition into a compare-and-set, so that an edit cannot undo a
//! concurrent change. The digest that a command depends on is part of the stored format.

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

    pub fn is_conditional(&self) -> bool {
        matches!(self, Self::IfUnchanged { .. }) || self.inner().is_some_and(Self::is_conditional)
    }

    #[must_use]
    pub fn unconditional(mut self) -> Self {
        if let Self::Audited { command, .. } = &mut self {
            **command = Self::clone(command).unconditional();
        }

        if let Self::IfUnchanged { command, .. } = self {
            *command
        } else {
            self
        }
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
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "no other command replaces a definition"
    )]
    fn digest_of_replaced(&self, command: &Command) -> Option<u64> {
        let of = |kind, name| digest(&self.definition_digest(kind, name));

        Some(match command {
            Command::PutBucket { name, .. }
            | Command::RemoveBucket { name }
            | Command::Schema(
                SchemaCommand::PutMap { name, .. } | SchemaCommand::PutByPrefix { name, .. },
            ) => of(Editable::Bucket, name),
            Command::PutUser { name, .. }
            | Command::SetScopes { name, .. }
            | Command::RemoveUser { name } => of(Editable::User, name),
            // An edit sets the groups before the scopes, so it is refused before it sets either.
            Command::SetGroups { name, .. } => {
                digest(&(of(Editable::User, name), self.groups_of(name)))
            }
            Command::Fleet(
                FleetCommand::Put { name, .. }
                | FleetCommand::PutWithVolume { name, .. }
                | FleetCommand::Remove { name },
            ) => of(Editable::Fleet, name),
            // This follows the same deployment's `Put`, so it cannot depend on the whole definition.
            Command::Fleet(FleetCommand::SetVolume { name, .. }) => {
                digest(&self.fleet_volume(name))
            }
            Command::Task(TaskCommand::Put { name, .. } | TaskCommand::Remove { name }) => {
                of(Editable::Task, name)
            }
            Command::Source(
                SourceCommand::Put { name, .. }
                | SourceCommand::PutTable { name, .. }
                | SourceCommand::Remove { name },
            ) => of(Editable::Source, name),
            Command::Sink(
                SinkCommand::Put { name, .. }
                | SinkCommand::PutAuthorized { name, .. }
                | SinkCommand::Remove { name },
            ) => of(Editable::Sink, name),
            Command::App(AppCommand::SetServer { name, .. }) => of(Editable::Server, name),
            Command::Document(DocumentCommand::Put { name, .. }) => {
                let document = self.sections.documents.all.get(name);
                digest(&document.map(|document| document.last_number()))
            }
            // Settings depend on each other, as a relay and its password do.
            Command::Set(_) => digest(&self.sections.settings),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::access::audit::record::AuditRecord;
    use crate::access::audit::{Attribution, Via};
    use crate::control::{Command, State};
    use crate::level::Level;
    use crate::refusal::{Reason, Refused};
    use crate::secret::Secret;
    use ringfort_base::codec;

    fn state() -> State {
        let mut state = State::default();
        state.sections.format = Level::FOUR.format();
        state
    }

    fn set(key: &str, value: &str) -> Command {
        Command::Set([(key.to_owned(), Some(Secret::new(value.to_owned())))].into())
    }

    #[test]
    fn of_two_edits_of_one_value_the_second_is_refused() {
        let base = state();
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
    fn an_audited_edit_of_a_lost_value_applies_without_its_condition() {
        let mut lost = state();
        lost.apply(set("a", "lost")).unwrap();
        let by = Attribution {
            name: "ops".into(),
            via: Via::Local,
            from: None,
            at_ms: 1,
        };
        let edit = set("a", "next").if_unchanged_since(&lost);
        let edit = edit.with_audit(by, "edits".into(), AuditRecord::default());

        assert!(edit.is_conditional());
        state().apply(edit.clone()).unwrap_err();
        state().apply(edit.unconditional()).unwrap();
    }

    #[test]
    fn golden_bytes_of_a_conditional_command() {
        let mut base = state();
        base.apply(set("a", "1")).unwrap();

        let command = set("a", "2").if_unchanged_since(&base);

        assert_eq!(
            codec::hex(&command.to_bytes()),
            "2dc1f584bda6b2f8c9e3011e010161010132"
        );
    }
}
