//! Tests the control state's rules for buckets, tokens, users, sessions and the audit log.

use crate::access::audit::{AUDIT_ENTRIES_MAX, AuditChain, AuditOutcome, Via};
use crate::access::scope::Scope;
use crate::applied::Applied;
use crate::control::access::USER_SESSIONS_MAX;
use crate::control::members::tests::one_node_cluster;
use crate::control::tests::fixtures::{
    audited_via, data_token, definition_of_kind, put_bucket, remove_bucket, user,
};
use crate::control::{Command, Session, State, Token, User};
use crate::kv::bucket::{Definition, Kind};
use crate::level::FormatLevel;
use crate::refusal::Refused;
use ringfort_base::id::BucketId;

pub(crate) mod fixtures;

#[test]
fn a_cluster_can_be_bootstrapped_only_once() {
    let mut state = one_node_cluster();
    let second_bootstrap = Command::Bootstrap(state.cluster_identity.clone().unwrap());
    assert_eq!(
        state.apply(second_bootstrap),
        Err(Refused::AlreadyBootstrapped)
    );
}

fn put_lww_bucket(name: &str) -> Command {
    put_bucket(name, Definition::default())
}

#[test]
fn a_recreated_bucket_gets_a_new_id() {
    let mut state = one_node_cluster();
    assert_eq!(state.apply(put_lww_bucket("a")), Ok(Applied::Created));
    assert_eq!(state.apply(put_lww_bucket("a")), Ok(Applied::Unchanged));
    assert_eq!(
        state.apply(put_bucket(
            "a",
            Definition {
                w: 3,
                ..Definition::default()
            }
        )),
        Ok(Applied::Changed)
    );
    let siblings_definition = definition_of_kind(Kind::Siblings);
    assert_eq!(
        state.apply(put_bucket("a", siblings_definition)),
        Err(Refused::BucketKindImmutable("a".into()))
    );
    assert_eq!(state.apply(remove_bucket("a")), Ok(Applied::Removed));
    assert_eq!(state.apply(put_lww_bucket("a")), Ok(Applied::Created));
    assert_eq!(state.buckets["a"].id, BucketId(2));
}

#[test]
fn a_refused_command_changes_nothing() {
    let mut state = one_node_cluster();
    let token = data_token();
    assert_eq!(
        state.apply(Command::AddToken(token.clone())),
        Ok(Applied::TokenAdded(1))
    );
    let old_state = state.clone();
    let invalid_commands = [
        put_lww_bucket("A"),
        put_bucket(
            "a",
            Definition {
                n: 0,
                ..Definition::default()
            },
        ),
        remove_bucket("x"),
        Command::SetColumns {
            bucket: "x".into(),
            columns: vec![],
        },
        Command::AddToken(token.clone()),
        Command::AddToken(Token {
            name: "\u{1b}]0;".into(),
            ..token.clone()
        }),
        Command::AddToken(Token {
            name: "<img>".into(),
            ..token
        }),
        Command::RemoveToken { id: 9 },
        Command::RemoveUser { name: "x".into() },
    ];
    for command in invalid_commands {
        assert!(state.apply(command.clone()).is_err(), "{command:?}");
        assert_eq!(state, old_state);
    }
}

fn put_user(name: &str, user: User) -> Command {
    Command::PutUser {
        name: name.to_owned(),
        user,
    }
}

fn add_session(user_name: &str, key_byte: u8, created_ms: u64) -> Command {
    let session = Session {
        user: user_name.to_owned(),
        created_ms,
        expires_ms: created_ms + 1000,
    };
    Command::AddSession {
        key: [key_byte; 32],
        session,
    }
}

#[test]
fn changing_a_password_or_removing_a_user_ends_only_that_users_sessions() {
    let mut state = one_node_cluster();
    for name in ["ann", "bob"] {
        state
            .apply(put_user(name, user(&[Scope::Admin], "x")))
            .unwrap();
    }
    for (name, key) in [("ann", 1), ("ann", 2), ("bob", 3)] {
        assert_eq!(
            state.apply(add_session(name, key, 10)),
            Ok(Applied::Created)
        );
    }
    let session_keys = |state: &State| state.sessions.keys().map(|key| key[0]).collect::<Vec<_>>();
    state
        .apply(Command::SetScopes {
            name: "ann".into(),
            scopes: vec![Scope::Data],
        })
        .unwrap();
    state
        .apply(put_user("ann", user(&[Scope::Operate], "x")))
        .unwrap();
    assert_eq!(
        session_keys(&state),
        [1, 2, 3],
        "the same password keeps them"
    );
    state
        .apply(put_user("ann", user(&[Scope::Operate], "y")))
        .unwrap();
    assert_eq!(session_keys(&state), [3]);
    assert_eq!(
        state.apply(Command::RemoveSession { key: [9; 32] }),
        Ok(Applied::Unchanged)
    );
    state.apply(add_session("ann", 4, 20)).unwrap();
    assert_eq!(
        state.apply(Command::RemoveSession { key: [4; 32] }),
        Ok(Applied::Removed)
    );
    state
        .apply(Command::RemoveUser { name: "bob".into() })
        .unwrap();
    assert_eq!(session_keys(&state), [0; 0]);
    assert!(state.apply(add_session("bob", 5, 30)).is_err());
}

#[test]
fn an_app_user_gets_a_higher_session_limit_from_level_four() {
    let mut state = one_node_cluster();
    state
        .apply(put_user("depot", user(&[Scope::App], "x")))
        .unwrap();
    state
        .apply(put_user("ann", user(&[Scope::App, Scope::Operate], "x")))
        .unwrap();

    let mut state_below_level_four = state.clone();
    state.sections.format = FormatLevel::FOUR.to_stored();

    for key in 1..=100 {
        state_below_level_four
            .apply(add_session("depot", key, u64::from(key)))
            .unwrap();
        state
            .apply(add_session("depot", key, u64::from(key)))
            .unwrap();
        state
            .apply(add_session("ann", key + 100, u64::from(key)))
            .unwrap();
    }
    assert_eq!(state.sessions.len(), 100 + USER_SESSIONS_MAX);
    assert_eq!(
        state_below_level_four.sessions.len(),
        USER_SESSIONS_MAX,
        "a node of 0.5.0 would keep no more"
    );
}

#[test]
fn sessions_are_limited_per_user_and_expired_ones_are_removed() {
    let mut state = one_node_cluster();
    state
        .apply(put_user("ann", user(&[Scope::Admin], "x")))
        .unwrap();
    state
        .apply(put_user("bob", user(&[Scope::Admin], "x")))
        .unwrap();
    state.apply(add_session("bob", 200, 1)).unwrap();
    for key in 1..=u8::try_from(USER_SESSIONS_MAX).unwrap() + 3 {
        state
            .apply(add_session("ann", key, u64::from(key)))
            .unwrap();
    }
    assert_eq!(
        state.sessions.len(),
        USER_SESSIONS_MAX + 1,
        "the other user's is not theirs to take"
    );
    assert!(!state.sessions.contains_key(&[3; 32]));
    assert!(state.sessions.contains_key(&[4; 32]));
    state.apply(add_session("ann", 100, 1010)).unwrap();
    assert!(
        state
            .sessions
            .values()
            .all(|session| session.expires_ms > 1010)
    );
}

#[test]
fn only_the_control_socket_may_remove_or_demote_the_last_admin() {
    let mut state = one_node_cluster();
    state
        .apply(put_user("ann", user(&[Scope::Admin], "x")))
        .unwrap();
    state
        .apply(put_user("bob", user(&[Scope::Data], "x")))
        .unwrap();
    let remove_or_demote_commands = [
        Command::RemoveUser { name: "ann".into() },
        Command::SetScopes {
            name: "ann".into(),
            scopes: vec![Scope::Data],
        },
        put_user("ann", user(&[Scope::Data], "y")),
    ];
    let old_state = state.clone();
    for command in &remove_or_demote_commands {
        for via in [Via::Session, Via::Token, Via::Anonymous] {
            let nested_command = audited_via(via, audited_via(Via::Local, command.clone()));
            for audited_command in [audited_via(via, command.clone()), nested_command] {
                assert_eq!(
                    state.apply(audited_command),
                    Err(Refused::LastAdmin("ann".into()))
                );
                assert_eq!(state, old_state);
            }
        }
        assert!(
            state
                .clone()
                .apply(audited_via(Via::Local, command.clone()))
                .is_ok()
        );
    }
    assert!(
        state
            .apply(audited_via(
                Via::Session,
                put_user("ann", user(&[Scope::Admin], "y"))
            ))
            .is_ok()
    );
    assert!(
        state
            .apply(audited_via(
                Via::Session,
                Command::RemoveUser { name: "bob".into() }
            ))
            .is_ok()
    );
    state
        .apply(put_user("eve", user(&[Scope::Admin], "x")))
        .unwrap();
    for command in remove_or_demote_commands {
        assert!(
            state
                .clone()
                .apply(audited_via(Via::Session, command))
                .is_ok(),
            "another admin is there"
        );
    }
}

#[test]
fn the_first_user_can_be_added_only_once() {
    let mut state = one_node_cluster();
    let add_first_user = |name: &str| Command::AddFirstUser {
        name: name.into(),
        user: user(&[Scope::Admin], "x"),
    };
    assert_eq!(state.apply(add_first_user("ann")), Ok(Applied::Created));
    assert_eq!(
        state.apply(add_first_user("bob")),
        Err(Refused::FirstUserExists)
    );
    assert_eq!(
        state.apply(add_first_user("ann")),
        Err(Refused::FirstUserExists)
    );
}

#[test]
fn only_commands_that_take_effect_are_audited() {
    let mut state = one_node_cluster();
    let create_bucket = audited_via(Via::Session, put_lww_bucket("a"));
    assert_eq!(state.apply(create_bucket.clone()), Ok(Applied::Created));
    assert_eq!(state.apply(create_bucket), Ok(Applied::Unchanged));
    assert!(
        state
            .apply(audited_via(Via::Session, put_lww_bucket("A")))
            .is_err()
    );
    assert_eq!(
        state.apply(audited_via(Via::Local, Command::AuditOnly)),
        Ok(Applied::AuditOnly)
    );
    let token = data_token();
    state
        .apply(audited_via(Via::Token, Command::AddToken(token)))
        .unwrap();
    state
        .apply(audited_via(
            Via::Local,
            put_user("ann", user(&[Scope::Admin], "$argon2id$secret")),
        ))
        .unwrap();
    state
        .apply(audited_via(
            Via::Local,
            Command::RemoveUser { name: "ann".into() },
        ))
        .unwrap();
    let entries: Vec<_> = state
        .audit
        .entries()
        .map(|entry| (entry.seq, entry.outcome))
        .collect();
    let expected_outcomes = [
        AuditOutcome::Made,
        AuditOutcome::Noted,
        AuditOutcome::Made,
        AuditOutcome::Made,
        AuditOutcome::Removed,
    ];
    assert_eq!(entries, (1..).zip(expected_outcomes).collect::<Vec<_>>());
    assert_eq!(state.audit.verify(), Ok(()));
    assert!(
        state
            .audit
            .entries()
            .all(|entry| !entry.description.contains("argon2"))
    );
    assert!(
        state
            .audit
            .entries()
            .next()
            .unwrap()
            .description
            .contains("bucket `a` of kind lww: 3 copies")
    );
}

#[test]
fn a_sign_in_is_refused_if_the_password_changed_after_verification() {
    let mut state = one_node_cluster();
    let user = User {
        created_ms: 7,
        ..user(&[Scope::Data], "old")
    };
    let user_name = || "ann".to_owned();
    assert_eq!(
        state.apply(Command::PutUser {
            name: user_name(),
            user
        }),
        Ok(Applied::Created)
    );
    let session = || Session {
        user: user_name(),
        created_ms: 1,
        expires_ms: 9,
    };
    let sign_in = |key_byte| Command::SignIn {
        key: [key_byte; 32],
        session: session(),
        password_hash: "old".into(),
    };
    assert_eq!(state.apply(sign_in(1)), Ok(Applied::Created));
    let set_password = Command::SetPassword {
        name: user_name(),
        password_hash: "new".into(),
    };
    assert_eq!(state.apply(set_password.clone()), Ok(Applied::Changed));
    assert!(state.sessions.is_empty());
    let ann = &state.users["ann"];
    assert_eq!(
        (ann.scopes.as_slice(), ann.created_ms),
        ([Scope::Data].as_slice(), 7)
    );
    let user_not_found = || Refused::NotFound {
        what: "user".into(),
        name: user_name(),
    };
    assert_eq!(state.apply(sign_in(2)), Err(user_not_found()));
    let change_password = |verified_hash: &str, key_byte| Command::ChangePassword {
        key: [key_byte; 32],
        session: session(),
        verified_old_hash: verified_hash.into(),
        password_hash: "newer".into(),
    };
    let old_state = state.clone();
    assert_eq!(
        state.apply(change_password("old", 3)),
        Err(user_not_found())
    );
    assert_eq!(state, old_state);
    state
        .apply(Command::AddSession {
            key: [4; 32],
            session: session(),
        })
        .unwrap();
    assert_eq!(state.apply(change_password("new", 5)), Ok(Applied::Changed));
    assert_eq!(
        state.sessions.keys().collect::<Vec<_>>(),
        [&[5; 32]],
        "all others have ended"
    );
    assert_eq!(
        (
            state.users["ann"].password_hash.as_str(),
            state.users["ann"].created_ms
        ),
        ("newer", 7)
    );
    // Setting a password does not recreate a user who was removed meanwhile.
    assert_eq!(
        state.apply(Command::RemoveUser { name: user_name() }),
        Ok(Applied::Removed)
    );
    assert_eq!(state.apply(set_password), Err(user_not_found()));
    assert!(state.users.is_empty());
}

#[test]
fn changing_password_and_scopes_preserves_the_users_creation_time() {
    let mut state = one_node_cluster();
    state
        .apply(put_user("ann", user(&[Scope::Admin], "x")))
        .unwrap();
    let updated_user = User {
        created_ms: 99,
        ..user(&[Scope::Data], "y")
    };
    assert_eq!(
        state.apply(put_user("ann", updated_user.clone())),
        Ok(Applied::Changed)
    );
    assert_eq!(
        state.users["ann"],
        User {
            created_ms: 1,
            ..updated_user
        }
    );
}

#[test]
fn routine_changes_evict_no_entries_from_the_access_audit_log() {
    let mut state = one_node_cluster();
    let user_name = || "ann".to_owned();
    let token = data_token();
    let access_commands = [
        Command::AddFirstUser {
            name: user_name(),
            user: user(&[Scope::Admin], "x"),
        },
        put_user("bob", user(&[Scope::Data], "x")),
        Command::SetScopes {
            name: "bob".into(),
            scopes: vec![Scope::Operate],
        },
        Command::SetPassword {
            name: "bob".into(),
            password_hash: "y".into(),
        },
        Command::AddToken(token),
        Command::AccessAuditOnly,
        Command::RemoveToken { id: 1 },
        Command::RemoveUser { name: "bob".into() },
    ];
    for command in &access_commands {
        state
            .apply(audited_via(Via::Session, command.clone()))
            .unwrap();
    }
    // Flood the audit log with entries that do not concern access rights: bucket changes, a user's
    // actions on their own account, and audit-only commands.
    for round in 0..AUDIT_ENTRIES_MAX as u64 / 5 + 20 {
        let ann_session = Session {
            user: user_name(),
            created_ms: round,
            expires_ms: round + 9,
        };
        let verified_hash = state.users["ann"].password_hash.clone();
        let routine_commands = [
            put_bucket(
                "b",
                Definition {
                    w: u8::try_from(round % 3).unwrap() + 1,
                    ..Definition::default()
                },
            ),
            Command::SignIn {
                key: [1; 32],
                session: ann_session.clone(),
                password_hash: verified_hash.clone(),
            },
            Command::ChangePassword {
                key: [2; 32],
                session: ann_session,
                verified_old_hash: verified_hash,
                password_hash: round.to_string(),
            },
            Command::RemoveSession { key: [2; 32] },
            Command::AuditOnly,
        ];
        for command in routine_commands {
            assert_ne!(
                state.apply(audited_via(Via::Session, command)),
                Ok(Applied::Unchanged)
            );
        }
    }
    let main_log = &state.audit;
    let access_log = &state.access_audit;
    assert!(
        main_log.anchor().seq > access_commands.len() as u64,
        "the first ones are pushed out of the chain of all"
    );
    assert_eq!(
        (
            main_log.verify(),
            access_log.verify(),
            access_log.anchor().seq
        ),
        (Ok(()), Ok(()), 0)
    );
    let access_entries: Vec<_> = access_log
        .entries()
        .map(|entry| (entry.seq, entry.description.clone()))
        .collect();
    assert_eq!(
        access_entries,
        (1..)
            .zip(access_commands.iter().map(Command::describe))
            .collect::<Vec<_>>()
    );
    assert_eq!(state.audit_chain(AuditChain::Access), access_log);
    assert_eq!(state.audit_chain(AuditChain::All), main_log);
}
