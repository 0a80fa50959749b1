//! Tests of rows, the table and the roster.

use super::roster::Roster;
use super::table::Table;
use super::*;
use crate::applied::Applied;
use crate::control::{Command, State};
use crate::kv::bucket::{Definition, Kind};
use crate::kv::fixtures::{actor, memory};
use crate::kv::map::KeyedAdds;
use crate::kv::object::apply::{ApplyOutcome, apply};
use crate::kv::object::{Action, Basis, Condition, NewVersion, Update};
use crate::level::Level;
use ringfort_base::id::OpId;

fn row(node: u64, value: &'static str) -> PresenceClaim {
    PresenceClaim {
        node: NodeId(node),
        ttl_ms: 10_000,
        since_ms: 100 * node,
        value: Blob(value.into()),
    }
}

fn all_up(_: NodeId) -> Option<u64> {
    None
}

fn first_away(away_ms: u64) -> impl Fn(NodeId) -> Option<u64> {
    move |node| (node == NodeId(1)).then_some(away_ms)
}

fn written(old: &Object, write: Option<Write>) -> Object {
    let Write { replaces, row } = write.unwrap();
    let put = |row: PresenceClaim| Action::Put {
        content_type: String::new(),
        body: Blob(row.encode().into()),
        ttl_ms: None,
    };
    let counter = old
        .siblings
        .iter()
        .map(|sibling| sibling.dot.counter)
        .max()
        .unwrap_or(0)
        + 1;
    let update = Update {
        kind: Kind::Siblings,
        action: row.map_or(Action::Delete, put),
        basis: Basis::Read(Some(replaces)),
        condition: Condition::None,
        op: OpId(counter.into()),
        keyed: false,
        op_until_ms: None,
    };
    let version = NewVersion {
        actor: actor(9),
        counter,
        now_ms: 1,
        stamp_ms: 1,
        fixed: None,
        keyed_adds: KeyedAdds::Noted,
        behind_ms: 0,
        above: None,
        memory: memory(0),
    };
    let ApplyOutcome::Applied { object, .. } = apply(Some(old), &update, version) else {
        panic!("refused")
    };
    object
}

fn after(old: &Object, intent: Intent) -> Object {
    written(old, plan(old, &intent, all_up))
}

fn holders(object: &Object) -> Vec<u64> {
    PresenceClaim::all_of(object)
        .iter()
        .map(|row| row.node.0)
        .collect()
}

#[test]
fn a_row_has_golden_bytes() {
    assert_eq!(
        codec::hex(&row(2, "hi").encode()),
        "0102904ec8010268691fa98c08"
    );
    assert_eq!(
        PresenceClaim::decode(&row(2, "hi").encode()),
        Some(row(2, "hi"))
    );
}

#[test]
fn a_move_keeps_the_time_of_arrival_and_is_no_news() {
    let one = after(&Object::default(), Intent::Hold(row(1, "v")));
    let both = after(&one, Intent::Hold(row(2, "v")));
    assert_eq!(
        (
            holders(&both),
            plan(&both, &Intent::Hold(row(1, "v")), all_up)
        ),
        (vec![1, 2], None)
    );
    let moved = after(&both, Intent::Release(NodeId(1)));
    assert_eq!(
        PresenceClaim::all_of(&moved),
        [PresenceClaim {
            since_ms: 100,
            ..row(2, "v")
        }]
    );
    assert_eq!(plan(&moved, &Intent::Release(NodeId(1)), all_up), None);
    let changed = after(&moved, Intent::Hold(row(3, "w")));
    assert_eq!(
        (holders(&changed), changed.siblings.len()),
        (vec![3], 1),
        "the old value and the tombstone go"
    );
    let gone = after(&changed, Intent::Remove);
    let mut roster = Roster::default();
    let news = [one, both, moved, changed, gone]
        .map(|object| roster.update("a", &PresenceClaim::all_of(&object)));
    assert_eq!((news, roster.size()), ([true, false, false, true, true], 0));
}

#[test]
fn the_row_of_a_lost_node_goes_after_its_ttl_and_takes_no_other_with_it() {
    let one = after(&Object::default(), Intent::Hold(row(1, "")));
    assert_eq!(plan(&one, &Intent::Sweep, first_away(10_999)), None);
    let sweep = plan(&one, &Intent::Sweep, first_away(11_000));
    assert_eq!(holders(&written(&one, sweep.clone())), [0; 0]);
    assert_eq!(
        holders(&written(&after(&one, Intent::Hold(row(2, ""))), sweep)),
        [2],
        "it moved during the sweep"
    );
    assert_eq!(
        holders(&written(
            &one,
            plan(&one, &Intent::Hold(row(2, "")), first_away(0))
        )),
        [2]
    );
}

#[test]
fn a_renewal_needs_no_write_unless_the_row_differs_or_is_in_doubt() {
    let mut table = Table::default();
    let mine = row(1, "v");
    let store = |table: &mut Table, meanwhile: fn(&mut Table)| {
        table.begin_check("a");
        meanwhile(table);
        table.stored("a", &mine);
    };
    assert!(!table.renew("a", &mine, 0));
    store(&mut table, |table| table.observe("a", None, 0));
    assert!(
        !table.renew("a", &mine, 0),
        "a removal may have followed the write"
    );
    store(&mut table, |_| {});
    assert!(table.renew(
        "a",
        &PresenceClaim {
            since_ms: 7,
            ..mine.clone()
        },
        0
    ));
    assert!(!table.renew("a", &row(1, "w"), 0));
    assert!(!table.renew(
        "a",
        &PresenceClaim {
            ttl_ms: 5000,
            ..mine.clone()
        },
        0
    ));
    table.doubt_all();
    assert!(!table.renew("a", &mine, 0));
}

#[test]
fn an_entry_ends_with_its_ttl_and_a_row_from_before_a_restart_gets_one_more() {
    let mut table = Table::default();
    table.renew("a", &row(1, ""), 0);
    table.observe("a", Some(&row(1, "")), 5000);
    table.observe("old", Some(&row(1, "")), 5000);
    assert!(table.due(9999).is_empty());
    assert_eq!(table.due(10_000), ["a".into()]);
    table.renew("a", &row(1, ""), 10_001);
    table.released("a", 10_002);
    assert_eq!(table.due(15_000), ["old".into()]);
    assert_eq!(
        table.due(15_001),
        ["old".into()],
        "until its row is removed"
    );
    table.released("old", 15_001);
    assert_eq!((table.count(), table.has("a")), (1, true));
}

#[test]
fn the_roster_counts_an_id_once_and_finds_abandoned_rows() {
    let mut roster = Roster::default();
    roster.update("a/1", &[row(1, "")]);
    roster.update("a/2", &[row(1, ""), row(2, "")]);
    roster.update("b/1", &[row(2, "")]);
    let count = roster.count("a/", |node| node != NodeId(1));
    assert_eq!(
        (count.ids, count.unknown, count.by_node),
        (2, 1, [(NodeId(1), 2), (NodeId(2), 1)].into())
    );
    assert!(roster.abandoned(first_away(10_000)).is_empty());
    assert_eq!(
        roster.abandoned(first_away(11_000)),
        ["a/1".into(), "a/2".into()]
    );
}

#[test]
fn the_rows_of_a_bucket_come_once_are_limited_and_go_with_it() {
    let mut state = State::default();
    let start = |number: usize| Command::StartPresence {
        bucket: format!("b{number}"),
    };
    for number in 0..=BUCKETS_MAX {
        state
            .apply(Command::PutBucket {
                name: format!("b{number}"),
                definition: Definition::default(),
            })
            .unwrap();
    }
    state.sections.format = Level::OLDEST.format();
    assert!(state.apply(start(99)).is_err());
    (0..BUCKETS_MAX).for_each(|number| assert_eq!(state.apply(start(number)), Ok(Applied::Made)));
    assert_eq!(state.apply(start(0)), Ok(Applied::Unchanged));
    assert!(state.apply(start(BUCKETS_MAX)).is_err());
    state
        .apply(Command::RemoveBucket {
            name: "b0".to_owned(),
        })
        .unwrap();
    assert_eq!(state.apply(start(BUCKETS_MAX)), Ok(Applied::Made));
}
