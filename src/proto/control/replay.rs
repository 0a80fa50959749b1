//! Adapts the commands that follow a lost entry of a damaged Raft log, so that the repair of that
//! log can replay them. The commands were accepted in a state that the repair cannot rebuild, so
//! their compare-and-set preconditions and document version numbers no longer match.

use super::{Command, State};
use crate::documents::{Document, DocumentCommand, Documents};
use ringfort_base::shared::Shared;

/// The replay of a log from which entries are missing.
pub struct LossyReplay {
    /// The documents as they were before the first lost entry.
    documents: Shared<Documents>,
    /// The lower bound of new document version numbers before the first lost entry.
    version_floor: u64,
}

impl LossyReplay {
    /// Call this at the first lost entry, before [`State::skip_lost_ids`] advances the id and
    /// version counters.
    pub fn new(state: &State) -> Self {
        Self {
            documents: state.sections.documents.clone(),
            version_floor: state.document_version_floor(),
        }
    }

    /// Rewrites a logged command so that it has its original effect on `state`. Dropping its
    /// precondition is safe: the leader logged the command only if the precondition held.
    pub fn adapt(&self, state: &State, mut command: Command) -> Command {
        if let Command::Audited { command, .. } = &mut command {
            **command = self.adapt(state, Command::clone(command));
        }

        if let Command::IfUnchanged { digest, command } = &command {
            // Keep the precondition of a command that creates a resource. If the name is taken, the
            // entry that removed the old resource was lost. The command must then fail, so that the
            // new resource inherits nothing from the old resource.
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

    /// Remaps the version numbers that `command` refers to, because the repair has raised the
    /// number at which new versions start.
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
            let document_before_loss = self.documents.all.get(name);
            let last_number =
                document_before_loss.map_or(0, |document| document.last_version_number());
            let old_floor = last_number.max(self.version_floor);
            if *number > old_floor {
                *number = last_number.max(state.document_version_floor()) + (*number - old_floor);
            }
        }
    }
}

/// Returns the number of the version that a new version must be based on: the last version that is
/// scheduled for the future, or else the version now in effect, or else 0.
fn base_version_number(document: &Document, now_ms: u64) -> u64 {
    let last_scheduled_number = document.staged(now_ms).map(|version| version.number).max();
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
    use crate::level::Level;
    use ringfort_base::codec::Blob;

    /// Replays `log` on `state` as if an entry had been lost between the two. Returns the new
    /// state, and whether each command was accepted.
    fn replay(mut state: State, log: Vec<Command>) -> (State, Vec<bool>) {
        let replay = LossyReplay::new(&state);
        state.skip_lost_ids(0);

        let by = Attribution::local("ops", 1);
        let apply = |command: Command| {
            let audited = command.with_audit(by.clone(), "edits".into(), AuditRecord::default());
            state.apply(replay.adapt(&state, audited)).is_ok()
        };
        let accepted = log.into_iter().map(apply).collect();
        (state, accepted)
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

    fn put_version(text: &str, from_ms: Option<u64>, based_on: u64) -> Command {
        let body = Blob(text.to_owned().into());
        let draft = Draft {
            content: Some(Content::new("text/plain".to_owned(), body)),
            from_ms,
            base_version: Some(based_on),
            author: "ops".to_owned(),
            submitted_ms: 1000 + based_on,
        };
        Command::Document(DocumentCommand::Put {
            name: "d".to_owned(),
            draft: Box::new(draft),
        })
    }

    #[test]
    fn edits_that_return_to_an_earlier_value_are_all_kept() {
        let mut original = state_at_level(Level::FOUR);
        let log = [None, Some(3_600_000), None, Some(7_200_000)].map(|ttl_ms| {
            let command = put_bucket(ttl_ms).if_unchanged_since(&original);
            original.apply(command.clone()).unwrap();
            command
        });

        let (repaired, accepted) = replay(state_at_level(Level::FOUR), log.into());

        assert_eq!(accepted, [true; 4]);
        assert_eq!(repaired.buckets["b"].definition.ttl_ms, Some(7_200_000));
    }

    #[test]
    fn a_creation_after_a_lost_removal_does_not_change_the_old_resource() {
        let creation = put_bucket(Some(3_600_000)).if_unchanged_since(&state_at_level(Level::FOUR));
        let mut before = state_at_level(Level::FOUR);
        before.apply(put_bucket(None)).unwrap();

        assert_eq!(replay(before, vec![creation]).1, [false]);
    }

    #[test]
    fn document_versions_and_cancellations_after_a_lost_entry_are_renumbered() {
        let mut before_loss = state_at_level(Level::FOUR);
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

        let (repaired, accepted) = replay(before_loss, log);

        assert_eq!(accepted, [true; 4]);
        let document = repaired.sections.documents.by_name("d").unwrap();
        let content = document
            .version_in_force(u64::MAX)
            .unwrap()
            .content
            .as_ref();
        assert_eq!(&*content.unwrap().body.as_ref().unwrap().0, b"three");
    }
}
