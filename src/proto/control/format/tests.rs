//! Tests when the cluster's format level may rise, and which releases may join afterwards. Also
//! checks the encoding of commands and of the state against golden bytes.

use crate::applied::Applied;
use crate::control::members::tests::{admission, one_node_cluster};
use crate::control::members::{AdmissionRequest, ClusterChange};
use crate::control::tests::fixtures::{assert_stored_bytes_end_with, new_invite};
use crate::control::update::{MachineProgress, UpdateCommand};
use crate::control::{Command, State};
use crate::level::FormatLevel;
use crate::refusal::Refused;
use crate::release_file::ReleaseFile;
use ringfort_base::codec;
use ringfort_base::id::NodeId;

fn raise_level(state: &mut State) -> Result<Applied, Refused> {
    state.apply(Command::RaiseFormatLevel(
        FormatLevel::FOUR.to_stored().unwrap(),
    ))
}

fn set_all_member_releases(state: &mut State, release: &str) {
    state
        .members
        .values_mut()
        .for_each(|member| member.release = release.to_owned());
}

fn admit(state: &mut State, release: &str) -> Result<Applied, Refused> {
    // Ignore the result: an earlier call may have added the invite already.
    let _invite_result = state.apply(Command::Cluster(new_invite(1, None)));
    let admission = AdmissionRequest {
        release: release.to_owned(),
        ..admission(1, 2)
    };
    state.apply(Command::Cluster(ClusterChange::Admit(Box::new(admission))))
}

/// Returns a one-node cluster that was upgraded from 0.5.0 to 0.6.0 and can still roll back.
fn upgraded_cluster() -> State {
    let mut state = one_node_cluster();
    let file = ReleaseFile {
        size_bytes: 9,
        sha256: [1; 32],
    };
    set_all_member_releases(&mut state, "0.5.0");
    let offer = UpdateCommand::Offer {
        release: "0.6.0".to_owned(),
        file,
        at_ms: 5,
        starts_paused: false,
    };
    let report = UpdateCommand::Report {
        node: NodeId(1),
        rollout_started_at_ms: 5,
        progress: MachineProgress::Updated {
            downtime_ms: 0,
            failed_requests: 0,
        },
    };
    for command in [offer, report] {
        state.apply(Command::Upgrade(command)).unwrap();
    }
    set_all_member_releases(&mut state, "0.6.0");
    state
}

#[test]
fn each_release_maps_to_the_highest_level_it_can_read() {
    let levels = ["", "0.5.0-rc.1", "0.5.0", "0.6.0-rc.1", "0.6.0", "7.0.0"]
        .map(|name| FormatLevel::of_release(name).0);
    assert_eq!(levels, [0, 0, 3, 3, 4, 4]);
    assert_eq!(
        FormatLevel::of_release(env!("CARGO_PKG_VERSION")),
        FormatLevel::NEWEST,
        "a new level needs a new release"
    );
}

#[test]
fn the_level_cannot_rise_while_a_rollback_is_possible() {
    let mut state = upgraded_cluster();
    let error_text = raise_level(&mut state).unwrap_err().to_string();
    assert!(error_text.contains("go back to 0.5.0"), "{error_text}");
    assert!(
        error_text.contains("`ringfort update finish`"),
        "{error_text}"
    );
    assert_eq!(state, upgraded_cluster());
    state
        .apply(Command::Upgrade(UpdateCommand::Finalize))
        .unwrap();
    assert_eq!(
        [raise_level(&mut state), raise_level(&mut state)],
        [Ok(Applied::Changed), Ok(Applied::Unchanged)]
    );
    assert_eq!(state.level(), FormatLevel::FOUR);
}

#[test]
fn the_level_cannot_rise_during_a_rollback_even_before_any_restart() {
    let mut state = upgraded_cluster();
    state
        .apply(Command::Upgrade(UpdateCommand::RollBack { at_ms: 6 }))
        .unwrap();
    std::assert_matches!(raise_level(&mut state), Err(Refused::FormatLevel(_)));
    assert_eq!(state.oldest_possible_release(), "0.5.0");
}

#[test]
fn after_manual_upgrades_the_level_can_rise_once_the_last_machine_is_upgraded() {
    let mut state = one_node_cluster();
    set_all_member_releases(&mut state, "0.6.0");
    admit(&mut state, "0.5.0").unwrap();
    assert!(
        raise_level(&mut state)
            .unwrap_err()
            .to_string()
            .contains("still runs 0.5.0")
    );
    set_all_member_releases(&mut state, "0.6.0");
    assert_eq!(raise_level(&mut state), Ok(Applied::Changed));
}

#[test]
fn an_older_release_cannot_join_and_its_invite_stays_valid() {
    let mut state = one_node_cluster();
    raise_level(&mut state).unwrap();
    assert!(
        admit(&mut state, "0.5.0")
            .unwrap_err()
            .to_string()
            .contains("needs release 0.6.0")
    );
    assert_eq!(admit(&mut state, "0.6.0"), Ok(Applied::Admitted(NodeId(2))));
}

#[test]
fn a_command_above_the_clusters_level_is_refused() {
    let mut state = one_node_cluster();
    std::assert_matches!(
        state.check_level(FormatLevel::FOUR),
        Err(Refused::FormatLevel(_))
    );
    raise_level(&mut state).unwrap();
    assert_eq!(state.check_level(FormatLevel::FOUR), Ok(()));
}

#[test]
fn state_decodes_only_if_cut_at_a_part_boundary_and_not_corrupt() {
    let mut state = upgraded_cluster();
    state
        .apply(Command::Upgrade(UpdateCommand::Finalize))
        .unwrap();
    raise_level(&mut state).unwrap();
    let bytes = postcard::to_vec(&state).unwrap();
    let base_field_bytes = postcard::to_vec(&State {
        upgrade: Default::default(),
        sections: Default::default(),
        ..state
    })
    .unwrap();
    let can_decode = |bytes: &[u8]| postcard::from_bytes::<State>(bytes).is_ok();
    // The encoded state has four parts: the base fields, `upgrade`, `tasks` and `sections`. It
    // decodes only if it is cut at the end of a part.
    assert_eq!(
        (base_field_bytes.len()..=bytes.len())
            .filter(|end| can_decode(&bytes[..*end]))
            .count(),
        4
    );
    assert!(!can_decode(&[&bytes[..], &[0]].concat()));
    let mut with_unknown_tag = bytes.clone();
    let tag_index = with_unknown_tag.len() - 3;
    assert_eq!(std::mem::replace(&mut with_unknown_tag[tag_index], 99), 13);
    assert!(!can_decode(&with_unknown_tag));
}

#[test]
fn put_by_prefix_and_update_restore_commands_match_golden_bytes() {
    use crate::control::restore::UnfinishedRestore;
    use crate::control::schemas::SchemaCommand::PutByPrefix;

    let put = PutByPrefix {
        name: "b".to_owned(),
        definition: Default::default(),
        strong_fields: Default::default(),
    };
    let old_restore = UnfinishedRestore {
        marker: "m".to_owned(),
        attempt: None,
        closed_buckets: ["b".to_owned()].into(),
        opened_backup_time: None,
    };
    let update_command = UnfinishedRestore {
        opened_backup_time: Some("t".to_owned()),
        ..old_restore.clone()
    }
    .into_update_command(&old_restore);

    for (command, golden_hex) in [
        (Command::Schema(put), "1d03016201030202000100"),
        (update_command, "26016d0001016200016d00010162010174"),
    ] {
        assert_eq!(codec::hex(&postcard::to_vec(&command).unwrap()), golden_hex);
    }
}

#[test]
fn secrets_groups_and_app_scopes_match_golden_bytes() {
    use crate::access::scope::Scope;
    use crate::app::AppCommand::SetSecret;
    use crate::secret::Secret;

    let secret = || Secret::new("s".to_owned());
    let commands = [
        Command::App(SetSecret {
            name: "a".to_owned(),
            value: Some(secret()),
        }),
        Command::SetGroups {
            name: "u".to_owned(),
            groups: ["g".to_owned()].into(),
        },
        Command::SetScopes {
            name: "u".to_owned(),
            scopes: vec![Scope::App, Scope::AppRead],
        },
        Command::RestoreUserId {
            name: "u".to_owned(),
            created_ms: 7,
        },
    ];
    let expected = [
        35, 8, 1, b'a', 1, 1, b's', 40, 1, b'u', 1, 1, b'g', 9, 1, b'u', 2, 8, 9, 41, 1, b'u', 7,
    ];
    assert_eq!(postcard::to_vec(&commands).unwrap(), expected);

    let mut state = State::default();
    state.sections.app_secrets.insert("a".to_owned(), secret());
    state
        .sections
        .user_groups
        .insert("u".to_owned(), ["g".to_owned()].into());
    let bytes = postcard::to_vec(&state).unwrap();
    assert!(
        bytes.ends_with(&[22, 5, 1, 1, b'a', 1, b's', 23, 6, 1, 1, b'u', 1, 1, b'g']),
        "{bytes:?}"
    );
    assert_eq!(postcard::from_bytes::<State>(&bytes).unwrap(), state);
}

#[test]
fn restored_copies_and_app_buckets_match_golden_bytes_and_need_level_four() {
    use crate::app::{AppCommand, DeclaredBuckets};
    use crate::control::copy::RestoredCopy;
    use crate::control::restore::{RestoreCommand, UnfinishedRestore};

    let copy = RestoredCopy {
        source_cluster_id: "c".to_owned(),
        made: "t".to_owned(),
    };
    let buckets = DeclaredBuckets {
        all: ["b".to_owned()].into(),
        object_buckets: ["b".to_owned()].into(),
    };
    let restore = UnfinishedRestore {
        marker: "m".to_owned(),
        attempt: None,
        closed_buckets: ["b".to_owned()].into(),
        opened_backup_time: None,
    };
    let package_hex = "07".repeat(32);

    for (command, golden_hex) in [
        (
            Command::Restore(RestoreCommand::MarkCopy(copy.clone())),
            "2b0001630174".to_owned(),
        ),
        (Command::Restore(RestoreCommand::Promote), "2b01".to_owned()),
        (
            Command::Restore(RestoreCommand::ReplaceBucket(Box::new(restore))),
            "2b02016d0001016200".to_owned(),
        ),
        (
            Command::App(AppCommand::RecordDeclaredBuckets {
                package: [7; 32],
                buckets: buckets.clone(),
            }),
            format!("2309{package_hex}010162010162"),
        ),
    ] {
        assert_eq!(command.level(), FormatLevel::FOUR);
        assert_eq!(codec::hex(&postcard::to_vec(&command).unwrap()), golden_hex);
    }

    let mut state = State::default();
    state.sections.restored_copy = Some(copy);
    state.sections.app_buckets.insert([7; 32], buckets);
    assert_stored_bytes_end_with(
        &state,
        &format!("1904016301741a2701{package_hex}010162010162"),
    );
}

#[test]
fn level_four_commands_and_state_sections_match_golden_bytes() {
    use crate::access::audit::{Attribution, AuditOutcome, Via};
    use crate::site::SiteCommand::SetClockOffset;
    use crate::sources::definition::Document;
    use crate::sources::state::{PutSource, SourceCommand};

    let source =
        r#"{"from": "a.csv", "bucket": "b", "every": "1h", "no_header": "id", "skip_footer": 2}"#;
    let source: Document = serde_json::from_str(source).unwrap();
    let (definition, task) = (
        source.parse().unwrap(),
        source.task_definition("s").unwrap(),
    );
    let put = SourceCommand::put(
        "s".to_owned(),
        PutSource {
            definition,
            task,
            secret: None,
            starts_paused: false,
            at_ms: 1,
        },
    );
    let commands = [
        Command::Source(put),
        Command::Site(SetClockOffset { offset_ms: -3 }),
    ];
    assert!(
        commands
            .iter()
            .all(|command| command.level() == FormatLevel::FOUR)
    );
    let command_bytes = postcard::to_vec(&commands).unwrap();

    let mut state = one_node_cluster();
    state.sections.format = FormatLevel::FOUR.to_stored();
    let [put, _] = postcard::from_bytes::<[Command; 2]>(&command_bytes).unwrap();
    state.apply(put).unwrap();
    state.sections.site.clock_offset_ms = -3;
    state.sections.rolled_back_package = Some([7; 32]);
    let attribution = Attribution {
        name: "u".to_owned(),
        via: Via::Session,
        address: None,
        at_ms: 1,
    };
    state
        .sections
        .session_audit
        .push(attribution, "signs in".to_owned(), None, AuditOutcome::Made);
    let bytes = postcard::to_vec(&state).unwrap();
    assert_eq!(postcard::from_bytes::<State>(&bytes).unwrap(), state);

    assert_eq!(
        codec::hex(&command_bytes),
        "1805017305612e6373760162000000000000000a0080dddb01000108736f757263653a7380dddb01000380dddb010000010102696401\
         021b0305"
    );
    assert!(codec::hex(&bytes).ends_with(
        "1c01051d5300000000000000000000000000000000000000000000000000000000000000000001010175030001087369676e7320696e\
         00d40322f75f2601204f307c84e95063c89af456993c82c84e17d9b52cff372082001e090101730102696401021f2007070707070707\
         07070707070707070707070707070707070707070707070707"
    ));
}
