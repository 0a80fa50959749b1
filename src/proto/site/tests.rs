//! Tests the commands that link two sites (clusters that share buckets), their serialization, and
//! the logic of the data exchange.

use super::exchange::{self, BucketDiff, ChangedKey, ComparisonPage, Frame, SitePurgeFloors};
use super::invite::{self, SiteInviteCode};
use super::{DialConfig, Direction, Invite, Link, LinkTerms, Role, SiteCommand};
use crate::change_log::change::Cause;
use crate::change_log::sink::SITE_SINK_NAME;
use crate::control::tests::fixtures::{definition_of_kind, one_node_cluster_at, remove_bucket};
use crate::control::{Command, State};
use crate::kv::bucket::Kind;
use crate::kv::causal::{Actor, Dot};
use crate::kv::object::{Content, Object, Sibling, Stamp};
use crate::level::FormatLevel;
use crate::secret::Secret;
use ringfort_base::codec::{self, Blob};
use ringfort_base::id::{ClusterId, Incarnation, NodeId, PartitionId};

fn terms(buckets: &[&str], direction: Direction) -> LinkTerms {
    LinkTerms {
        buckets: buckets.iter().map(|name| (*name).to_owned()).collect(),
        direction,
        lag_alarm_ms: 1000,
    }
}

fn dial_config() -> DialConfig {
    let addresses = vec!["https://a:1".to_owned()];
    let secret = Secret::new("s".to_owned());
    DialConfig {
        addresses,
        ca_certificate: Some(blob("ca")),
        secret,
    }
}

fn blob(text: &str) -> Blob {
    Blob(text.as_bytes().to_vec().into())
}

fn link_command(remote_cluster: u128, terms: LinkTerms, kind: Kind) -> Command {
    let remote_buckets = terms
        .buckets
        .iter()
        .map(|name| (name.clone(), definition_of_kind(kind)))
        .collect();
    let link = Box::new(Link {
        remote_cluster: ClusterId(remote_cluster),
        terms,
        role: Role::Calling(dial_config()),
        linked_at_ms: 5,
    });
    Command::Site(SiteCommand::Link {
        link,
        remote_buckets,
        invite_hash: None,
        is_remote_unlinked: false,
    })
}

#[test]
fn link_can_only_gain_buckets_and_a_refusal_changes_nothing() {
    let mut state = one_node_cluster_at(FormatLevel::OLDEST);
    state
        .apply(link_command(2, terms(&["b"], Direction::Both), Kind::Lww))
        .unwrap();
    assert!(state.sink(SITE_SINK_NAME).is_ok());
    assert!(state.buckets.contains_key("b"));
    let state_before = state.clone();
    for (command, expected_text) in [
        (
            link_command(3, terms(&["b"], Direction::Both), Kind::Lww),
            "two sites",
        ),
        (
            link_command(1, terms(&["b"], Direction::Both), Kind::Lww),
            "other cluster",
        ),
        (
            link_command(2, terms(&["a", "b"], Direction::Both), Kind::Siblings),
            "of kind",
        ),
        (
            link_command(2, terms(&["a"], Direction::Both), Kind::Lww),
            "keeps its",
        ),
        (
            link_command(2, terms(&["b"], Direction::Send), Kind::Lww),
            "keeps its",
        ),
        (
            link_command(2, terms(&["b", "~log.1"], Direction::Both), Kind::Lww),
            "no bucket name",
        ),
        (remove_bucket("b"), "site rm"),
    ] {
        let error_text = state.apply(command).unwrap_err().to_string();
        assert!(error_text.contains(expected_text), "{error_text}");
        assert!(state == state_before, "{error_text}");
    }
    state
        .apply(link_command(
            2,
            terms(&["a", "b"], Direction::Both),
            Kind::Lww,
        ))
        .unwrap();
    assert_eq!(state.sink(SITE_SINK_NAME).unwrap().feeds.len(), 2);
    state.apply(Command::Site(SiteCommand::Remove)).unwrap();
    state
        .apply(link_command(
            3,
            terms(&["b"], Direction::Receive),
            Kind::Lww,
        ))
        .unwrap();
    assert!(state.sink(SITE_SINK_NAME).is_err());
    assert!(state.apply(remove_bucket("b")).is_err());
}

#[test]
fn serialization_matches_the_golden_file() {
    let mut state = one_node_cluster_at(FormatLevel::OLDEST);
    let terms = terms(&["a"], Direction::Send);
    let invite = Command::Site(SiteCommand::Invite(Invite {
        secret_hash: [7; 32],
        expires_ms: 9,
        terms: terms.clone(),
    }));
    let commands = [
        link_command(2, terms.clone(), Kind::Lww),
        invite,
        Command::Site(SiteCommand::Remove),
    ];
    commands
        .iter()
        .take(2)
        .for_each(|command| assert!(state.apply(command.clone()).is_ok()));
    assert_eq!(
        postcard::from_bytes::<State>(&postcard::to_vec(&state).unwrap()).unwrap(),
        state
    );
    let changed_key = ChangedKey {
        bucket: "a".to_owned(),
        key: blob("k"),
        dots: vec![dot(1)],
    };
    let object_batch = exchange::ObjectBatch {
        objects: vec![(changed_key, object(&[1], &[1]))],
        monotonic_ms: 3,
    };
    let body = exchange::Call::Deliver(Some((
        SitePurgeFloors {
            layout_version: 4,
            by_partition: vec![5],
        },
        object_batch,
    )));
    let encodings = [
        postcard::to_vec(&commands).unwrap(),
        postcard::to_vec(&state.sections.site).unwrap(),
        Frame {
            sender_cluster: ClusterId(1),
            level: FormatLevel(1),
            body,
            sinks: [6].into(),
        }
        .encode(),
    ];
    let mut lines = encodings.map(|bytes| codec::hex(&bytes)).to_vec();
    lines.push(
        SiteInviteCode {
            cluster: ClusterId(1),
            dial_config: dial_config(),
        }
        .link_command(&terms),
    );
    assert_eq!(
        lines,
        include_str!("golden_v1.hex").lines().collect::<Vec<_>>()
    );
}

#[test]
fn frame_of_level_four_ends_with_the_senders_sinks() {
    let frame = Frame {
        sender_cluster: ClusterId(1),
        level: FormatLevel::FOUR,
        body: 5_u8,
        sinks: [6, 7].into(),
    };

    let bytes = frame.encode();

    assert_eq!(bytes[..bytes.len() - 4], [1, 1, 4, 5, 2, 6, 7]);
    assert_eq!(Frame::decode(&bytes), Ok(frame));
}

#[test]
fn invite_code_survives_line_wrapping_and_a_damaged_code_is_refused() {
    let code = SiteInviteCode {
        cluster: ClusterId(1),
        dial_config: dial_config(),
    };
    let command_line = code.link_command(&terms(&["a", "ringfort-site-b"], Direction::Send));
    let (buckets, direction, code_text) = invite::split_link_command(&command_line).unwrap();
    assert_eq!(
        (buckets.join(" ").as_str(), direction),
        ("a ringfort-site-b", Direction::Receive)
    );
    let (code_start, code_end) = code_text.split_at(30);
    assert_eq!(
        SiteInviteCode::parse(&format!("{code_start}\r\n {code_end}")),
        Some(code)
    );
    assert_eq!(
        (
            SiteInviteCode::parse(code_start),
            SiteInviteCode::parse(&format!("{code_start}AAAA{code_end}"))
        ),
        (None, None)
    );
    let newer_frame = Frame {
        sender_cluster: ClusterId(1),
        level: FormatLevel(FormatLevel::NEWEST.0 + 1),
        body: 0_u8,
        sinks: exchange::SinkFingerprints::new(),
    };
    assert!(
        Frame::<u8>::decode(&newer_frame.encode())
            .unwrap_err()
            .to_string()
            .contains("update")
    );
}

fn dot(actor: u64) -> Dot {
    Dot {
        actor: Actor {
            node: NodeId(1),
            incarnation: Incarnation(actor),
        },
        counter: 1,
    }
}

fn object(context_actors: &[u64], sibling_actors: &[u64]) -> Object {
    let sibling = |actor: &u64| Sibling {
        dot: dot(*actor),
        stamp: Stamp(*actor),
        expires_ms: None,
        content: Content::Tombstone,
    };
    let mut object = Object {
        siblings: sibling_actors.iter().map(sibling).collect(),
        ..Object::default()
    };
    context_actors
        .iter()
        .for_each(|actor| object.context.add_run(dot(*actor)));
    object
}

#[test]
fn only_new_versions_are_logged_and_received_changes_are_not_sent_back() {
    let changes_from_merge = |local: &Object, received: &Object, kind| {
        exchange::changes_from_merge(&blob("k"), local, received, kind, 0)
    };
    let local = object(&[1, 2], &[1, 2]);
    let received = object(&[1, 3], &[3]);
    let new_changes = changes_from_merge(&local, &received, Kind::Siblings);
    assert_eq!(
        (
            new_changes.len(),
            new_changes[0].version.dot,
            &new_changes[0].replaced_versions
        ),
        (1, dot(3), &vec![(Stamp(1), dot(1))])
    );
    assert_eq!(changes_from_merge(&received, &received, Kind::Siblings), []);
    assert_eq!(
        changes_from_merge(&received, &object(&[2], &[2]), Kind::Lww),
        [],
        "it lost"
    );
    let local_change = crate::change_log::change::LoggedChange {
        cause: Cause::FullCopy,
        ..new_changes[0].clone()
    };
    assert_eq!(
        ChangedKey::from_changes(
            new_changes
                .into_iter()
                .map(|change| ("a".to_owned(), change))
        ),
        []
    );
    let changed_keys = ChangedKey::from_changes(
        [local_change.clone(), local_change]
            .into_iter()
            .map(|change| ("a".to_owned(), change)),
    );
    assert!(changed_keys.len() == 1);
    assert!(
        changed_keys[0]
            .dots
            .iter()
            .all(|dot| received.context.covers(*dot) && !local.context.covers(*dot))
    );
    assert!(exchange::is_valid_object(&local, Kind::Siblings));
    assert!(!exchange::is_valid_object(&local, Kind::Lww));
    assert!(!exchange::is_valid_object(&object(&[1], &[2]), Kind::Lww));
}

#[test]
fn purge_floor_is_invalid_after_an_owner_change_and_clock_skew_excludes_network_delay() {
    let floors = SitePurgeFloors {
        layout_version: 4,
        by_partition: vec![7],
    };
    assert_eq!(
        [(0, 4), (0, 5), (1, 4)]
            .map(|(partition, epoch)| floors.floor_of(PartitionId(partition), epoch)),
        [Some(7), None, None]
    );
    assert_eq!(
        [50, 150, 230].map(|remote_ms| exchange::skew_ms(100, 200, remote_ms)),
        [50, 0, 30]
    );
}

#[test]
fn pages_are_compared_only_over_their_common_range() {
    let page = |rows: &[(&str, u64)], last_key: Option<&str>| ComparisonPage {
        rows: rows
            .iter()
            .map(|(key, fingerprint)| (blob(key), *fingerprint))
            .collect(),
        last_key: last_key.map(blob),
    };
    let mut diff = BucketDiff::default();
    diff.compare_pages(
        &page(&[("a", 1), ("b", 1), ("d", 1), ("z", 1)], None),
        &page(&[("b", 2), ("c", 1), ("d", 1)], Some("e")),
    );
    assert_eq!(
        (
            diff.local_key_count,
            diff.remote_key_count,
            diff.differing_key_count
        ),
        (3, 3, 3)
    );
    assert_eq!(
        diff.reversed().sample_keys,
        [
            (blob("a"), false, true),
            (blob("b"), true, true),
            (blob("c"), true, false)
        ]
    );
}
