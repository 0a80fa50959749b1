//! Adapts the commands that follow a lost Raft log entry, so that a log repair can replay them.
//! Without the lost entry, the state differs from the one that accepted those commands. Their
//! compare-and-set preconditions and document version numbers would no longer match.

use super::{Command, State};
use crate::documents::{Document, DocumentCommand, Documents};
use ringfort_base::shared::Shared;

/// The replay of a log from which entries are missing.
pub struct LossyReplay {
    /// The documents as they were before the first lost entry.
    documents_before_loss: Shared<Documents>,
    /// The lower bound for new document version numbers, as it was before the first lost entry.
    version_floor_before_loss: u64,
}

impl LossyReplay {
    /// Call this at the first lost entry, before [`State::skip_lost_ids`] advances the id and
    /// version counters.
    pub fn new(state: &State) -> Self {
        Self {
            documents_before_loss: state.sections.documents.clone(),
            version_floor_before_loss: state.document_version_floor(),
        }
    }

    /// Rewrites a logged command so that applying it to `state` has its original effect. Drops the
    /// command's precondition, unless the command creates a resource. That is safe because the
    /// leader checked the precondition before logging the command.
    pub fn adapt(&self, state: &State, mut command: Command) -> Command {
        if let Command::Audited { command, .. } = &mut command {
            **command = self.adapt(state, Command::clone(command));
        }

        if let Command::IfUnchanged { digest, command } = &command {
            // A creation keeps its precondition. If the lost entry removed an earlier resource of
            // the same name, that resource still exists, and an unconditional creation would
            // inherit its state.
            let digest_if_absent = State::default().digest_of_replaced_value(command);
            let is_creation =
                command.edited_resource().is_some() && digest_if_absent == Some(*digest);
            if !is_creation {
                return self.adapt(state, Command::clone(command));
            }
        }

        if let Command::Document(command) = &mut command {
            self.renumber(state, command);
        }
        command
    }

    /// Remaps the document version numbers in `command`. The repair has raised the lower bound for
    /// new version numbers, so replayed versions get higher numbers than they originally had.
    fn renumber(&self, state: &State, command: &mut DocumentCommand) {
        if let DocumentCommand::Put { name, draft } = command
            && draft.base_version.is_some_and(|number| number > 0)
        {
            let documents = &state.sections.documents;
            let now_ms = draft.submitted_ms.max(documents.sealed_until_ms);
            let document = documents.all.get(name);
            draft.base_version =
                Some(document.map_or(0, |document| base_version_number(document, now_ms)));
        }

        if let DocumentCommand::Cancel { name, number, .. } = command {
            let document_before_loss = self.documents_before_loss.all.get(name);
            let last_number =
                document_before_loss.map_or(0, |document| document.last_version_number());
            let old_floor = last_number.max(self.version_floor_before_loss);
            if *number > old_floor {
                *number = last_number.max(state.document_version_floor()) + (*number - old_floor);
            }
        }
    }
}

/// Returns a `base_version` with which an edit of `document` is accepted: the highest number among
/// its future versions, or else the number of the version in force. Returns 0 if there is no future
/// version and no content in force.
fn base_version_number(document: &Document, now_ms: u64) -> u64 {
    let last_scheduled_number = document
        .staged_versions(now_ms)
        .map(|version| version.number)
        .max();
    let current_version = document
        .version_in_force(now_ms)
        .filter(|version| version.content.is_some());
    last_scheduled_number
        .or(current_version.map(|version| version.number))
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::LossyReplay;
    use crate::access::audit::Attribution;
    use crate::access::audit::record::AuditRecord;
    use crate::control::tests::fixtures::state_at_level;
    use crate::control::{Command, State};
    use crate::documents::{Content, DocumentCommand, Draft};
    use crate::kv::bucket::Definition;
    use crate::level::FormatLevel;
    use ringfort_base::codec::Blob;

    /// Replays `log` on `state` as if the entry just before `log` had been lost. Returns the new
    /// state, and whether each command was accepted.
    fn replay(mut state: State, log: Vec<Command>) -> (State, Vec<bool>) {
        let replay = LossyReplay::new(&state);
        state.skip_lost_ids(0);

        let attribution = Attribution::local("ops", 1);
        let apply = |command: Command| {
            let audited_command =
                command.with_audit(attribution.clone(), "edits".into(), AuditRecord::default());
            state.apply(replay.adapt(&state, audited_command)).is_ok()
        };
        let acceptance_flags = log.into_iter().map(apply).collect();
        (state, acceptance_flags)
    }

    fn put_bucket(ttl_ms: Option<u64>) -> Command {
        Command::PutBucket {
            name: "b".to_owned(),
            definition: Definition {
                ttl_ms,
                ..Definition::default()
            },
        }
    }

    fn put_version(text: &str, from_ms: Option<u64>, base_version: u64) -> Command {
        let body = Blob(text.to_owned().into());
        let draft = Draft {
            content: Some(Content::new("text/plain".to_owned(), body)),
            from_ms,
            base_version: Some(base_version),
            author: "ops".to_owned(),
            submitted_ms: 1000 + base_version,
        };
        Command::Document(DocumentCommand::Put {
            name: "d".to_owned(),
            draft: Box::new(draft),
        })
    }

    #[test]
    fn replay_accepts_edits_that_revert_to_an_earlier_value() {
        let mut original_state = state_at_level(FormatLevel::FOUR);
        let log = [None, Some(3_600_000), None, Some(7_200_000)].map(|ttl_ms| {
            let command = put_bucket(ttl_ms).if_unchanged_since(&original_state);
            original_state.apply(command.clone()).unwrap();
            command
        });

        let (repaired_state, acceptance_flags) =
            replay(state_at_level(FormatLevel::FOUR), log.into());

        assert_eq!(acceptance_flags, [true; 4]);
        assert_eq!(
            repaired_state.buckets["b"].definition.ttl_ms,
            Some(7_200_000)
        );
    }

    #[test]
    fn a_creation_after_a_lost_removal_does_not_change_the_old_resource() {
        let creation =
            put_bucket(Some(3_600_000)).if_unchanged_since(&state_at_level(FormatLevel::FOUR));
        let mut before_loss = state_at_level(FormatLevel::FOUR);
        before_loss.apply(put_bucket(None)).unwrap();

        assert_eq!(replay(before_loss, vec![creation]).1, [false]);
    }

    #[test]
    fn document_versions_and_cancellations_after_a_lost_entry_are_renumbered() {
        let mut before_loss = state_at_level(FormatLevel::FOUR);
        before_loss.apply(put_version("one", None, 0)).unwrap();
        let log = vec![
            put_version("two", None, 1),
            put_version("three", None, 2),
            put_version("four", Some(86_400_000), 3),
            Command::Document(DocumentCommand::Cancel {
                name: "d".to_owned(),
                number: 4,
                at_ms: 2000,
            }),
        ];

        let (repaired_state, acceptance_flags) = replay(before_loss, log);

        assert_eq!(acceptance_flags, [true; 4]);
        let document = repaired_state.sections.documents.by_name("d").unwrap();
        let content = document
            .version_in_force(u64::MAX)
            .unwrap()
            .content
            .as_ref();
        assert_eq!(&*content.unwrap().body.as_ref().unwrap().0, b"three");
    }
}
