//! Tests the roles of a pair of primary and standby, by applying commands to the states of both.

use crate::control::chains::{ChainCommand, Destination};
use crate::control::shared_part::DigestCache;
use crate::control::tests::fixtures::{
    admit_two_nodes, create_bucket, data_token, one_node_cluster_at, put_bucket, remove_bucket,
};
use crate::control::{Command, State};
use crate::kv::bucket::{Definition, Kind};
use crate::kv::increment::{Cursor, Position};
use crate::level::FormatLevel;
use crate::secret::Secret;
use crate::site::DialConfig;
use crate::standby::exchange::{
    AppTrust, Authorities, Begin, Call, Contact, FirstPage, Frame, InviteCode, Objects, Page,
    Reply, Requirements, SharedIdentity, TransferEnd,
};
use crate::standby::{
    Commit, FollowPosition, Invite, Obstacle, Pages, Report, SavedKeys, StandbyCommand,
    StateDigest, Takeover,
};
use ringfort_base::codec;
use ringfort_base::id::{ClusterId, NodeId};

const NODE: NodeId = NodeId(1);
const SWITCH_ID: u64 = 77;

fn cursor(seqno: u64) -> Cursor {
    [(NODE, Position { run: 5, seqno })].into()
}

fn dial_config() -> DialConfig {
    DialConfig {
        addresses: vec!["https://a:1".to_owned()],
        ca_certificate: None,
        secret: Secret::new("s".to_owned()),
    }
}

fn succeeds(state: &mut State, command: StandbyCommand) -> bool {
    let before = state.clone();
    let is_applied = state.apply(Command::Standby(command)).is_ok();
    assert!(
        is_applied || *state == before,
        "a refusal has changed the state"
    );
    is_applied
}

fn apply(state: &mut State, command: StandbyCommand) {
    state.apply(Command::Standby(command)).unwrap();
}

fn invite_command() -> StandbyCommand {
    StandbyCommand::Invite(Invite {
        secret_hash: [1; 32],
        expires_ms: 9,
        own_addresses: Vec::new(),
    })
}

fn accept_command(remote_cluster: u128) -> StandbyCommand {
    StandbyCommand::Accept {
        invite_hash: [1; 32],
        remote_cluster: ClusterId(remote_cluster),
        remote: dial_config(),
        at_ms: 3,
    }
}

fn link_command() -> StandbyCommand {
    StandbyCommand::Link {
        remote_cluster: ClusterId(1),
        remote: dial_config(),
        own_addresses: Vec::new(),
        term: 0,
        identity: Box::new(SharedIdentity {
            origin_cluster: ClusterId(1),
            context_secret: [2; 32],
        }),
    }
}

fn confirm_command(seqno: u64) -> StandbyCommand {
    let report = Report {
        moment_ms: Some(4),
        obstacles: vec![Obstacle::UntrustedApp],
        level: FormatLevel::FOUR,
    };
    StandbyCommand::Confirm {
        cursor: cursor(seqno),
        report,
        at_ms: 6,
    }
}

fn commit(revision: u64) -> Commit {
    Commit {
        revision,
        pages: Pages { id: 8, count: 0 },
        state_digest: None,
        position: FollowPosition::Changes(cursor(10)),
        moment_ms: Some(4),
        switch_id: None,
        obstacles: Vec::new(),
    }
}

fn revision_of(standby: &State) -> u64 {
    standby.sections.standby.follower().unwrap().revision
}

/// Commits an increment without objects, which carries the primary's shared state.
fn follow(standby: &mut State, primary: &State) {
    let update = primary.shared_part_update(
        standby.sections.standby.follower().unwrap().state_digest,
        &mut DigestCache::default(),
    );
    if let Some((_, bytes)) = update.clone() {
        apply(
            standby,
            StandbyCommand::AddStatePart {
                transfer_id: 8,
                number: 0,
                bytes,
            },
        );
    }

    let commit = Commit {
        state_digest: update.map(|(digest, _)| digest),
        switch_id: primary.sections.standby.primary().unwrap().switch_id,
        ..commit(revision_of(standby))
    };
    apply(standby, StandbyCommand::Commit(Box::new(commit)));
}

fn promote_command(standby: &State, switch_id: Option<u64>) -> StandbyCommand {
    StandbyCommand::Promote {
        revision: revision_of(standby),
        switch_id,
        start_cursor: cursor(20),
        at_ms: 7,
    }
}

fn step_down_command(new_primary: &State) -> StandbyCommand {
    let standby = &new_primary.sections.standby;
    StandbyCommand::StepDown {
        term: standby.pair.as_ref().unwrap().term,
        takeover: standby.primary().unwrap().takeover.clone().unwrap(),
    }
}

fn rejoin(former: &mut State) {
    let saved_keys = SavedKeys {
        pages: Pages { id: 9, count: 1 },
        visible_key_count: 2,
        since_ms: 4,
    };
    apply(former, StandbyCommand::RecordChangedKeys(saved_keys));
    let layout_version = former.layout.version;
    apply(former, StandbyCommand::FinishRejoin { layout_version });
}

/// A primary with the bucket `b`, and a standby that could take over.
fn pair() -> (State, State) {
    let mut primary = one_node_cluster_at(FormatLevel::FOUR);
    let mut standby = primary.clone();
    create_bucket(&mut primary, "b", Kind::Lww);
    apply(&mut primary, invite_command());
    apply(&mut primary, accept_command(2));

    apply(&mut standby, link_command());
    follow(&mut standby, &primary);
    (primary, standby)
}

fn takes_writes(state: &State) -> bool {
    state.accepts_writes_to(state.buckets.get("b").unwrap().id)
}

#[test]
fn a_standby_adopts_the_shared_state_and_refuses_changes_to_it() {
    let (mut primary, mut standby) = pair();
    primary.apply(Command::AddToken(data_token())).unwrap();

    follow(&mut standby, &primary);

    assert_eq!(standby.shared_part(), primary.shared_part());
    assert!(!takes_writes(&standby));
    assert!(
        standby
            .apply(put_bucket("c", Definition::default()))
            .is_err()
    );
}

#[test]
fn a_change_of_the_tasks_is_sent_without_the_rest_of_the_state() {
    let (mut primary, mut standby) = pair();
    let known = standby.sections.standby.follower().unwrap().state_digest;
    let cache = &mut DigestCache::default();
    assert_eq!(primary.shared_part_update(known, cache), None);

    primary.tasks.revision += 1;

    let (_, update) = primary.shared_part_update(known, cache).unwrap();
    let update: State = crate::standby::exchange::decode(&update.0).unwrap();
    assert!(update.buckets.is_empty());
    follow(&mut standby, &primary);
    assert_eq!(standby.shared_part(), primary.shared_part());

    primary.next_token_id += 1;

    let (digest, _) = primary.shared_part_update(known, cache).unwrap();
    assert_ne!(digest.rest, known.rest);
}

#[test]
fn an_unfinished_change_of_quorums_holds_up_no_commit() {
    let (mut primary, mut standby) = pair();
    admit_two_nodes(&mut standby);

    for (r, w) in [(1, 3), (3, 1), (2, 2)] {
        let bucket = primary.buckets.get_mut("b").unwrap();
        bucket.definition = Definition {
            r,
            w,
            ..bucket.definition.clone()
        };

        follow(&mut standby, &primary);

        assert_eq!(standby.buckets.get("b").unwrap().definition.w, w);
    }
}

#[test]
fn an_invite_serves_one_cluster_until_that_reports() {
    let (mut primary, _) = pair();

    assert!(!succeeds(&mut primary, accept_command(3)));
    assert!(succeeds(&mut primary, accept_command(2)));
    apply(&mut primary, confirm_command(10));
    assert!(!succeeds(&mut primary, accept_command(2)));
}

#[test]
fn a_cluster_that_had_a_bucket_cannot_become_a_standby() {
    let mut state = one_node_cluster_at(FormatLevel::FOUR);
    create_bucket(&mut state, "b", Kind::Lww);
    state.apply(remove_bucket("b")).unwrap();

    assert!(!succeeds(&mut state, link_command()));
}

#[test]
fn a_link_can_be_repeated_or_removed_only_until_the_first_commit() {
    let mut linked = one_node_cluster_at(FormatLevel::FOUR);
    apply(&mut linked, link_command());
    let (_, mut following) = pair();

    for command in [link_command(), StandbyCommand::Remove] {
        assert!(succeeds(&mut linked, command.clone()));
        assert!(!succeeds(&mut following, command));
    }
}

#[test]
fn the_primary_retains_tombstones_from_the_latest_confirmed_position() {
    let (mut primary, _) = pair();
    let retained =
        |state: &State| Vec::from_iter(state.retained_positions(NODE).map(|it| Some(it?.seqno)));
    assert_eq!(retained(&primary), [None]);

    apply(&mut primary, confirm_command(10));
    assert!(!succeeds(&mut primary, confirm_command(9)));
    assert_eq!(retained(&primary), [Some(10)]);

    apply(&mut primary, StandbyCommand::Abandon { reported_at_ms: 6 });
    assert_eq!(retained(&primary), []);
    assert!(!succeeds(&mut primary, confirm_command(11)));
}

#[test]
fn a_commit_must_be_merged_before_the_next_one_or_a_promotion() {
    let (_, mut standby) = pair();
    let with_pages = Commit {
        pages: Pages { id: 8, count: 1 },
        ..commit(1)
    };
    apply(&mut standby, StandbyCommand::Commit(Box::new(with_pages)));
    let promote = promote_command(&standby, None);

    assert!(!succeeds(
        &mut standby,
        StandbyCommand::Commit(Box::new(commit(2)))
    ));
    assert!(!succeeds(&mut standby, promote.clone()));
    apply(&mut standby, StandbyCommand::Merged { revision: 2 });
    assert!(!succeeds(
        &mut standby,
        StandbyCommand::Commit(Box::new(commit(1)))
    ));
    assert!(succeeds(&mut standby, promote));
}

#[test]
fn a_switch_needs_an_increment_from_the_closed_primary() {
    let (mut primary, mut standby) = pair();
    apply(
        &mut primary,
        StandbyCommand::Close {
            switch_id: SWITCH_ID,
        },
    );
    assert!(!takes_writes(&primary));
    let too_early = promote_command(&standby, Some(SWITCH_ID));
    assert!(!succeeds(&mut standby, too_early));

    follow(&mut standby, &primary);
    let promote = promote_command(&standby, Some(SWITCH_ID));
    apply(&mut standby, promote);
    apply(&mut primary, step_down_command(&standby));
    rejoin(&mut primary);

    assert!(takes_writes(&standby));
    assert!(!takes_writes(&primary));
    assert_eq!(primary.sections.standby.unsent, []);
}

#[test]
fn a_primary_that_opened_again_during_a_switch_keeps_its_unsent_writes() {
    let (mut primary, mut standby) = pair();
    apply(
        &mut primary,
        StandbyCommand::Close {
            switch_id: SWITCH_ID,
        },
    );
    follow(&mut standby, &primary);
    apply(
        &mut primary,
        StandbyCommand::Reopen {
            switch_id: SWITCH_ID,
        },
    );

    let promote = promote_command(&standby, Some(SWITCH_ID));
    apply(&mut standby, promote);
    apply(&mut primary, step_down_command(&standby));

    assert!(!primary.sections.standby.former().unwrap().is_rejoining);
    rejoin(&mut primary);
    assert_eq!(primary.sections.standby.unsent.len(), 1);
}

#[test]
fn a_former_primary_that_removed_a_bucket_copies_everything_again() {
    let (mut primary, mut standby) = pair();
    primary.apply(remove_bucket("b")).unwrap();
    let promote = promote_command(&standby, None);
    apply(&mut standby, promote);
    apply(&mut primary, step_down_command(&standby));
    rejoin(&mut primary);

    follow(&mut primary, &standby);

    let follower = primary.sections.standby.follower().unwrap();
    assert_eq!(
        (&follower.position, follower.moment_ms),
        (&FollowPosition::Start, None)
    );
}

#[test]
fn a_former_primary_that_had_abandoned_its_standby_copies_everything_again() {
    let (mut primary, mut standby) = pair();
    apply(&mut primary, StandbyCommand::Abandon { reported_at_ms: 3 });
    let promote = promote_command(&standby, None);
    apply(&mut standby, promote);
    apply(&mut primary, step_down_command(&standby));

    rejoin(&mut primary);

    assert_eq!(
        primary.sections.standby.follower().unwrap().position,
        FollowPosition::Start
    );
}

#[test]
fn a_new_primary_does_not_reuse_the_bucket_ids_of_the_former_one() {
    let (mut primary, mut standby) = pair();
    let promote = promote_command(&standby, None);
    apply(&mut standby, promote);

    let ids = [&mut primary, &mut standby].map(|state| {
        create_bucket(state, "later", Kind::Lww);
        state.buckets.get("later").unwrap().id
    });

    assert_ne!(ids[0], ids[1]);
}

#[test]
fn a_backup_chain_from_before_the_link_retains_no_tombstones() {
    let (primary, _) = pair();
    let mut standby = one_node_cluster_at(FormatLevel::FOUR);
    let begin = ChainCommand::Begin {
        id: 1,
        destination: Destination::S3,
        writer: NODE,
        at_ms: 1,
    };
    standby.apply(Command::BackupChain(begin)).unwrap();

    apply(&mut standby, link_command());
    assert_eq!(standby.retained_positions(NODE).count(), 0);

    follow(&mut standby, &primary);
    let promote = promote_command(&standby, None);
    apply(&mut standby, promote);
    assert!(standby.sections.backup_chains.by_id.is_empty());
}

#[test]
fn a_promotion_raises_floors_that_are_ahead_of_the_clock() {
    let (mut primary, mut standby) = pair();
    primary.sections.last_full_restore_ms = 86_400_000;
    follow(&mut standby, &primary);

    let promote = promote_command(&standby, None);
    apply(&mut standby, promote);

    assert!(standby.sections.last_full_restore_ms > 86_400_000);
}

#[test]
fn a_former_primary_can_resume_until_it_discards_its_writes() {
    let (mut former, mut standby) = pair();
    let resume = StandbyCommand::Resume { at_ms: 8 };
    assert!(!succeeds(&mut standby, resume.clone()));
    let promote = promote_command(&standby, None);
    apply(&mut standby, promote);
    apply(&mut former, step_down_command(&standby));

    let mut rejoining = former.clone();
    let saved_keys = SavedKeys {
        pages: Pages { id: 9, count: 1 },
        visible_key_count: 2,
        since_ms: 4,
    };
    apply(
        &mut rejoining,
        StandbyCommand::RecordChangedKeys(saved_keys),
    );
    assert!(!succeeds(&mut rejoining, resume.clone()));

    apply(&mut former, resume);
    assert!(takes_writes(&former));
}

#[test]
fn an_increment_is_overdue_only_while_a_ready_standby_is_not_away() {
    let (mut primary, _) = pair();
    let is_overdue = |state: &State, now_ms| {
        state
            .sections
            .standby
            .primary()
            .unwrap()
            .is_increment_overdue(now_ms)
    };
    assert!(!is_overdue(&primary, 20_000));

    apply(&mut primary, confirm_command(10));

    let results = [6_000, 20_000, 70_000].map(|now_ms| is_overdue(&primary, now_ms));
    assert_eq!(results, [false, true, false]);
}

#[test]
fn a_primary_raises_no_level_that_its_standby_lacks() {
    let (mut primary, _) = pair();
    apply(&mut primary, confirm_command(10));

    assert!(primary.check_standby_reads(FormatLevel::FOUR).is_ok());
    assert!(primary.check_standby_reads(FormatLevel(5)).is_err());
}

#[test]
fn a_full_copy_continues_from_the_cursor_of_its_first_segment() {
    let key = postcard::from_bytes(&[1, b'k']).unwrap();

    let copying = FollowPosition::Start.advanced(cursor(10), Some(key));

    assert_eq!(
        copying.advanced(cursor(30), None),
        FollowPosition::Changes(cursor(10))
    );
}

#[test]
fn an_invite_survives_the_line_breaks_of_a_mail_but_no_cut() {
    let code = InviteCode {
        cluster: ClusterId(1),
        dial_config: dial_config(),
    };
    let line = code.link_command();
    let (start, end) = line.split_at(line.len() - 5);

    assert_eq!(
        InviteCode::parse(&format!("{start}\r\n {end}\n")),
        Some(code)
    );
    assert_eq!(InviteCode::parse(start), None);
}

/// Returns each value as a line of hex digits, after checking that it decodes again.
fn hex_lines<T>(values: &[T]) -> String
where
    T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let to_line = |value: &T| {
        let bytes = postcard::to_vec(value).unwrap();
        assert_eq!(postcard::from_bytes::<T>(&bytes).unwrap(), *value);
        codec::hex(&bytes) + "\n"
    };
    values.iter().map(to_line).collect()
}

#[test]
fn commands_and_roles_match_the_golden_bytes() {
    let (mut primary, mut standby) = pair();
    let mut linked = one_node_cluster_at(FormatLevel::FOUR);
    apply(&mut linked, link_command());
    apply(&mut linked, StandbyCommand::Commit(Box::new(commit(0))));
    let mut sections = vec![(*linked.sections.standby).clone()];
    let promote = promote_command(&standby, None);
    apply(&mut standby, promote.clone());
    apply(&mut primary, step_down_command(&standby));
    sections.extend([&primary, &standby].map(|state| (*state.sections.standby).clone()));
    rejoin(&mut primary);
    sections.push((*primary.sections.standby).clone());

    let commands = [
        invite_command(),
        accept_command(2),
        link_command(),
        confirm_command(10),
        step_down_command(&standby),
        StandbyCommand::Commit(Box::new(commit(1))),
        promote,
    ];

    assert_eq!(
        hex_lines(&commands.map(Command::Standby)) + &hex_lines(&sections),
        include_str!("golden_state_v1.hex")
    );
}

#[test]
fn messages_match_the_golden_bytes() {
    let call = Frame {
        sender_cluster: ClusterId(2),
        term: 1,
        takeover: Some(Takeover {
            moment_ms: 4,
            received_cursor: cursor(10),
            start_cursor: cursor(20),
            switch_id: None,
        }),
        contact: Some(Contact::from(dial_config())),
        body: Call::Begin(Begin {
            transfer_id: 8,
            position: FollowPosition::Changes(cursor(10)),
            report: Report::default(),
            state_digest: StateDigest {
                tasks_and_sources: 1,
                rest: 2,
            },
        }),
    };
    let end = TransferEnd {
        moment_ms: 4,
        cursor: cursor(11),
        resume_after: None,
        switch_id: Some(SWITCH_ID),
    };
    let reply = Reply::FirstPage(Box::new(FirstPage {
        state: None,
        requirements: Requirements {
            authorities: Authorities {
                current: [3; 32],
                next: None,
            },
            has_customer_certificate: false,
            app_trust: Some(AppTrust {
                keys: Vec::new(),
                allows_unsigned: true,
            }),
        },
        page: Box::new(Page {
            objects: Objects::default(),
            end: Some(end),
        }),
    }));

    assert_eq!(
        hex_lines(&[call]) + &hex_lines(&[reply]),
        include_str!("golden_messages_v1.hex")
    );
}
