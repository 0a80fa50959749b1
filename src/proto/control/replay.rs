//! Adapts the commands that follow a lost entry of the log. They were accepted in a state that a
//! repair cannot rebuild, so their conditions and their version numbers no longer fit.

use super::{Command, State};
use crate::documents::{Document, DocumentCommand, Documents};
use ringfort_base::shared::Shared;

pub struct LossyReplay {
    /// The documents, and the floor of their versions, before the first lost entry.
    documents: Shared<Documents>,
    version_floor: u64,
}

impl LossyReplay {
    /// Call this at the first lost entry, before its numbers are skipped.
    pub fn new(state: &State) -> Self {
        Self {
            documents: state.sections.documents.clone(),
            version_floor: state.version_floor(),
        }
    }

    /// Returns the command that has the logged one's effect on `state`. The leader logs a command
    /// only if its condition holds, so dropping the condition applies no refused command.
    pub fn adapt(&self, state: &State, mut command: Command) -> Command {
        if let Command::Audited { command, .. } = &mut command {
            **command = self.adapt(state, Command::clone(command));
        }

        if let Command::IfUnchanged { digest, command } = &command {
            // If a creation finds its name taken, a removal was lost. The new resource must not
            // inherit from the old one.
            let absent = State::default().digest_of_replaced(command);
            let is_creation = command.edited().is_some() && absent == Some(*digest);
            if !is_creation {
                return self.adapt(state, Command::clone(command));
            }
        }

        if let Command::Document(command) = &mut command {
            self.renumber(state, command);
        }
        command
    }

    /// The versions after a lost entry get numbers above a higher floor.
    fn renumber(&self, state: &State, command: &mut DocumentCommand) {
        if let DocumentCommand::Put { name, draft } = command
            && draft.based_on.is_some_and(|number| number > 0)
        {
            let documents = &state.sections.documents;
            let now_ms = draft.at_ms.max(documents.sealed_ms);
            let document = documents.all.get(name);
            draft.based_on = Some(document.map_or(0, |document| basis(document, now_ms)));
        }

        if let DocumentCommand::Cancel { name, number, .. } = command {
            let before = self.documents.all.get(name);
            let last = before.map_or(0, |document| document.last_number());
            let old_start = last.max(self.version_floor);
            if *number > old_start {
                *number = last.max(state.version_floor()) + (*number - old_start);
            }
        }
    }
}

/// The version on which a new one must be based: the last staged one, or else the one in force.
fn basis(document: &Document, now_ms: u64) -> u64 {
    let staged = document.staged(now_ms).map(|version| version.number).max();
    let current = document
        .in_force(now_ms)
        .filter(|version| version.content.is_some());
    staged
        .or(current.map(|version| version.number))
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::LossyReplay;
    use crate::access::audit::Attribution;
    use crate::access::audit::record::AuditRecord;
    use crate::control::tests::fixtures::at_level;
    use crate::control::{Command, State};
    use crate::documents::{Content, DocumentCommand, Draft};
    use crate::kv::bucket::Definition;
    use crate::level::Level;
    use ringfort_base::codec::Blob;

    /// Replays a log whose lost entry comes right after `state`.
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
            based_on: Some(based_on),
            author: "ops".to_owned(),
            at_ms: 1000 + based_on,
        };
        Command::Document(DocumentCommand::Put {
            name: "d".to_owned(),
            draft: Box::new(draft),
        })
    }

    #[test]
    fn edits_that_return_to_an_earlier_value_are_all_kept() {
        let mut original = at_level(Level::FOUR);
        let log = [None, Some(3_600_000), None, Some(7_200_000)].map(|ttl_ms| {
            let command = put_bucket(ttl_ms).if_unchanged_since(&original);
            original.apply(command.clone()).unwrap();
            command
        });

        let (repaired, accepted) = replay(at_level(Level::FOUR), log.into());

        assert_eq!(accepted, [true; 4]);
        assert_eq!(repaired.buckets["b"].definition.ttl_ms, Some(7_200_000));
    }

    #[test]
    fn a_creation_after_a_lost_removal_does_not_change_the_old_resource() {
        let creation = put_bucket(Some(3_600_000)).if_unchanged_since(&at_level(Level::FOUR));
        let mut before = at_level(Level::FOUR);
        before.apply(put_bucket(None)).unwrap();

        assert_eq!(replay(before, vec![creation]).1, [false]);
    }

    #[test]
    fn later_versions_and_their_cancellation_follow_the_new_numbers() {
        let mut before = at_level(Level::FOUR);
        before.apply(put_version("one", None, 0)).unwrap();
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

        let (repaired, accepted) = replay(before, log);

        assert_eq!(accepted, [true; 4]);
        let document = repaired.sections.documents.named("d").unwrap();
        let content = document.in_force(u64::MAX).unwrap().content.as_ref();
        assert_eq!(&*content.unwrap().body.as_ref().unwrap().0, b"three");
    }
}
