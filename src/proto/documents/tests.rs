//! Tests the version history of configuration documents, and its stored format. The history is
//! *sealed* (immutable) up to some time, and a *staged* version starts in the future.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::{Content, DocumentCommand, Documents, Draft, parse_time};
use crate::applied::Applied;
use crate::control::{Command, State};
use crate::refusal::{Reason, Refused};
use ringfort_base::codec::{self, Blob};

const DAY_MS: u64 = 86_400_000;

fn put_command(
    text: &str,
    from_ms: Option<u64>,
    base_version: Option<u64>,
    submitted_ms: u64,
) -> DocumentCommand {
    let content = Some(Content::new(
        "text/plain".to_owned(),
        Blob(text.to_owned().into()),
    ));
    let draft = Draft {
        content,
        from_ms,
        base_version,
        author: "a".to_owned(),
        submitted_ms,
    };
    DocumentCommand::Put {
        name: "t".to_owned(),
        draft: Box::new(draft),
    }
}

fn version_in_force(documents: &Documents, at_ms: u64) -> Option<u64> {
    documents
        .by_name("t")
        .ok()?
        .version_in_force(at_ms)
        .map(|version| version.number)
}

fn refusal_reason(result: Result<Applied, Refused>) -> Reason {
    let Err(Refused::Rejected { reason, .. }) = result else {
        panic!("{result:?}")
    };
    reason
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(34), ..ProptestConfig::default() })]
    /// Commands come from nodes whose clocks differ, and may commit long after they were created.
    #[test]
    fn no_command_changes_the_sealed_history(steps in proptest::collection::vec((0..5_u8, 0..40_u64, 0..40_u64), 1..40)) {
        let mut documents = Documents::default();
let mut history = Vec::new();
        for (step, (command_kind, skew_ms, random_offset)) in (1_u64..).zip(steps) {
            let at_ms = step * 5 + skew_ms;
let name = "t".to_owned();
let documents_before = documents.clone();
            let staged_number = documents.by_name("t").ok().and_then(|document| document.staged_versions(at_ms.max(documents.sealed_until_ms)).last().map(|version| version.number));
            let command = match command_kind {
                0 => put_command(&step.to_string(), None, staged_number, at_ms),
                1 => put_command(&step.to_string(), Some(step * 5 + 2 * random_offset), staged_number, at_ms),
                2 => DocumentCommand::Cancel { name, number: random_offset % step + 1, at_ms },
                3 => DocumentCommand::Archive { name, number: random_offset % step + 1 },
                _ => DocumentCommand::Seal { at_ms },
            };
            if documents.apply(command, 0).is_err() {
                prop_assert!(command_kind == 2 && documents == documents_before);
            }
            let new_history: Vec<_> = (0..=documents.sealed_until_ms).map(|ms| version_in_force(&documents, ms)).collect();
            prop_assert!(new_history.starts_with(&history));
            history = new_history;
            let current_and_staged = documents.all.values().flat_map(|document| document.version_in_force(documents.sealed_until_ms).into_iter().chain(document.staged_versions(documents.sealed_until_ms)));
            prop_assert!(current_and_staged.into_iter().all(|version| version.body().is_some()));
        }
    }
}

#[test]
fn a_change_must_name_a_base_version_while_a_version_is_staged() {
    let mut documents = Documents::default();
    documents
        .apply(put_command("one", None, Some(0), DAY_MS), 0)
        .unwrap();
    let staging_command = put_command("two", Some(3 * DAY_MS), None, DAY_MS);
    assert_eq!(
        documents.apply(staging_command.clone(), 0),
        Ok(Applied::VersionAdded(2))
    );
    assert_eq!(documents.apply(staging_command, 0), Ok(Applied::Unchanged));
    assert_eq!(
        refusal_reason(documents.apply(put_command("fix", None, None, 2 * DAY_MS), 0)),
        Reason::VersionRequired
    );
    assert_eq!(
        refusal_reason(documents.apply(put_command("fix", None, Some(0), 2 * DAY_MS), 0)),
        Reason::VersionChanged
    );
    assert_eq!(
        refusal_reason(documents.apply(put_command("fix", Some(DAY_MS), Some(2), 2 * DAY_MS), 0)),
        Reason::Invalid
    );
    assert_eq!(
        documents.apply(put_command("fix", None, Some(1), 2 * DAY_MS), 0),
        Ok(Applied::VersionAdded(3))
    );
    assert_eq!(
        refusal_reason(documents.apply(put_command("other", None, Some(1), 2 * DAY_MS), 0)),
        Reason::VersionChanged
    );
    assert_eq!(
        [0, 1, 2, 3].map(|day| version_in_force(&documents, day * DAY_MS)),
        [None, Some(1), Some(3), Some(2)]
    );
    let cancel = |at_ms| DocumentCommand::Cancel {
        name: "t".to_owned(),
        number: 2,
        at_ms,
    };
    assert_eq!(
        refusal_reason(documents.apply(cancel(3 * DAY_MS), 0)),
        Reason::Conflict
    );
    assert_eq!(documents.apply(cancel(2 * DAY_MS), 0), Ok(Applied::Removed));
    assert_eq!(version_in_force(&documents, 3 * DAY_MS), Some(3));
}

#[test]
fn a_seal_reset_undoes_the_effect_of_a_clock_that_was_ahead() {
    let mut documents = Documents::default();
    documents
        .apply(put_command("one", None, None, DAY_MS), 0)
        .unwrap();
    documents
        .apply(put_command("two", None, None, 300 * DAY_MS), 0)
        .unwrap();
    let staging_command = put_command("three", Some(3 * DAY_MS), None, 2 * DAY_MS);
    assert_eq!(
        refusal_reason(documents.apply(staging_command.clone(), 0)),
        Reason::Conflict
    );
    documents
        .apply(DocumentCommand::ResetSeal { at_ms: 2 * DAY_MS }, 0)
        .unwrap();
    documents.apply(staging_command, 0).unwrap();
    assert_eq!(
        [1, 2, 3, 300].map(|day| version_in_force(&documents, day * DAY_MS)),
        [1, 2, 3, 3].map(Some)
    );
}

#[test]
fn a_time_without_a_utc_offset_is_rejected() {
    for text in [
        "2026-12-20T01:00:00Z",
        "2026-12-20T01:00Z",
        "2026-12-20T02:00:00+01:00",
        "2026-12-20T02:00:00 01:00",
        "2026-12-20 01:00:00Z",
    ] {
        assert_eq!(parse_time("from", text), Ok(1_797_728_400_000), "{text}");
    }
    for text in [
        "2026-12-20T01:00:00",
        "2026-12-20 01:00",
        "2026-12-20",
        "",
        "1969-01-01T00:00:00Z",
    ] {
        assert!(parse_time("from", text).is_err(), "{text}");
    }
}

#[test]
fn the_stored_format_matches_the_golden_file() {
    let mut state = State::default();
    let command = put_command("one", Some(7), Some(0), 5);
    let empty_state_bytes = postcard::to_vec(&state).unwrap();
    state.sections.documents.apply(command.clone(), 0).unwrap();
    let bytes = postcard::to_vec(&state).unwrap();
    let stored_hex = [
        codec::hex(&Command::Document(command).to_bytes()),
        codec::hex(bytes.strip_prefix(&empty_state_bytes[..]).unwrap()),
    ];
    assert_eq!(stored_hex.join("\n"), include_str!("golden_v1.hex").trim());
    assert_eq!(postcard::from_bytes::<State>(&bytes).unwrap(), state);
}
