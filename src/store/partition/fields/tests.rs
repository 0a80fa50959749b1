//! Tests the secondary indexes on JSON fields. Their rows must match the objects after a build,
//! after a crash, and after an index is removed.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use ringfort_base::id::BucketId;
use ringfort_proto::kv::index::{Definition, Selection, Type};
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Content, Sibling, Stamp};
use ringfort_proto::kv::strong::cell::{self, Ballot};

use super::indexer::Indexer;
use super::*;
use crate::index::IndexChange;
use crate::index::memory::MemoryIndex;

const BUCKET: BucketId = BucketId(3);

fn index_on_field(field: &str) -> index::Index {
    index::Index::new(
        BUCKET,
        &Definition {
            field: field.to_owned(),
            of_type: Type::Text,
        },
    )
}

struct Fixture {
    indexer: Indexer,
    main_index: Arc<MemoryIndex>,
}

impl Fixture {
    fn open(dir: &Path, main_index: &Arc<MemoryIndex>) -> Self {
        Self {
            indexer: Indexer::open(Some(dir.join("fields")), 0).unwrap(),
            main_index: Arc::clone(main_index),
        }
    }

    fn write(&mut self, key: &str, value: Option<&str>, is_replay: bool) {
        let index_key = IndexKey::new(BUCKET, &Key::new(key.into()).unwrap());
        let object = value.map(|value| {
            let body = Blob(
                format!(r#"{{"a":"{value}","b":"{value}"}}"#)
                    .into_bytes()
                    .into(),
            );
            let content = Content::Value {
                content_type: String::new(),
                body,
            };
            cell::value_to_object(Sibling {
                dot: Ballot::ZERO.dot,
                stamp: Stamp(1),
                expires_ms: None,
                content,
            })
            .encode(&index_key)
        });
        let changes = [IndexChange {
            key: index_key.as_bytes(),
            object: object.as_deref(),
        }];
        self.indexer
            .apply_changes(&*self.main_index, &changes, is_replay, &|| ())
            .unwrap();
        self.main_index.apply(&changes).unwrap();
    }

    fn configure(&self, fields: &[&str]) {
        *self.indexer.shared.new_configuration.lock() =
            Some(fields.iter().map(|field| index_on_field(field)).collect());
    }

    /// Runs one step of the indexer if one is due, and returns whether it did.
    fn step(&mut self) -> bool {
        let is_due = self
            .indexer
            .next_work_at(true)
            .is_some_and(|due_at| due_at <= ringfort_base::time::mono());
        is_due
            .then(|| self.indexer.step(&*self.main_index).unwrap())
            .is_some()
    }

    fn configure_and_run(&mut self, fields: &[&str]) {
        self.configure(fields);
        while self.step() {}
    }

    fn rows(&self, field: &str) -> BTreeSet<String> {
        let range = Selection::default().position_range(ScanOrder::Forward);
        let search = SearchRequest {
            index: index_on_field(field),
            partitions: Partitions::ALL,
            key_prefix: Blob::default(),
            range,
            limit: u32::MAX,
        };
        let candidates = scan(self.indexer.shared.tree.read().as_ref().unwrap(), &search).unwrap();
        candidates
            .positions
            .iter()
            .map(|position| String::from_utf8_lossy(&position.0).replace("\0\0", " "))
            .collect()
    }
}

#[test]
fn rows_match_the_objects_after_writes_during_a_build() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(dir.path(), &Arc::default());
    let mut expected_values: BTreeMap<String, String> = (0..600)
        .map(|number| (format!("k{number}"), "old".to_owned()))
        .collect();
    expected_values
        .iter()
        .for_each(|(key, value)| fixture.write(key, Some(value), false));
    assert!(
        !dir.path().join("fields").exists(),
        "a store without an index has no tree"
    );
    fixture.configure(&["a", "b"]);
    for number in 0.. {
        let key = format!("k{}", number * 7 % 700);
        let value = [Some("old"), Some("new"), None][number % 3];
        fixture.write(&key, value, false);
        expected_values.remove(&key);
        expected_values.extend(value.map(|value| (key, value.to_owned())));
        if !fixture.step() {
            break;
        }
    }
    let expected_rows: BTreeSet<String> = expected_values
        .iter()
        .map(|(key, value)| format!("{value} {key}"))
        .collect();
    assert_eq!(
        (fixture.rows("a"), fixture.rows("b")),
        (expected_rows.clone(), expected_rows.clone())
    );
    fixture.configure_and_run(&["b"]);
    assert_eq!(
        (fixture.rows("a"), fixture.rows("b")),
        (BTreeSet::new(), expected_rows)
    );
    fixture.configure_and_run(&[]);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn replay_restores_lost_rows_even_if_the_main_index_has_the_objects() {
    let dir = tempfile::tempdir().unwrap();
    let main_index = Arc::default();
    let mut fixture = Fixture::open(dir.path(), &main_index);
    fixture.write("proven", Some("x"), false);
    fixture.configure_and_run(&["a"]);
    fixture.indexer.flush().unwrap();
    fixture.write("late", Some("y"), false);
    drop(fixture);
    let mut fixture = Fixture::open(dir.path(), &main_index);
    assert_eq!(
        (
            fixture
                .indexer
                .shared
                .built_partitions(&index_on_field("a")),
            fixture.rows("a").len()
        ),
        (Partitions::ALL, 1)
    );
    fixture.write("late", Some("y"), true);
    assert_eq!(Vec::from_iter(fixture.rows("a")), ["x proven", "y late"]);
}

#[test]
fn a_damaged_tree_is_rebuilt_except_for_partitions_with_a_damaged_object() {
    let dir = tempfile::tempdir().unwrap();
    let main_index = Arc::default();
    let mut fixture = Fixture::open(dir.path(), &main_index);
    fixture.write("k", Some("x"), false);
    fixture.configure_and_run(&["a"]);
    fixture.indexer.flush().unwrap();
    drop(fixture);
    std::fs::write(dir.path().join("fields/keyspaces/1/current"), "damaged").unwrap();
    let damaged_key = IndexKey::new(BUCKET, &Key::new(b"bad".into()).unwrap());
    main_index
        .apply_one(damaged_key.as_bytes(), Some(b"no object"))
        .unwrap();
    let mut fixture = Fixture::open(dir.path(), &main_index);
    assert!(
        fixture
            .indexer
            .shared
            .built_partitions(&index_on_field("a"))
            .is_empty()
    );
    fixture.configure_and_run(&["a"]);
    let built_partitions = fixture
        .indexer
        .shared
        .built_partitions(&index_on_field("a"));
    assert_eq!(
        (
            built_partitions.len(),
            built_partitions.contains(damaged_key.partition()),
            Vec::from_iter(fixture.rows("a"))
        ),
        (255, false, vec!["x k".to_owned()])
    );
    assert!(
        fixture
            .indexer
            .shared
            .failure()
            .unwrap()
            .contains("damaged")
    );
}
