//! Tests gaps (ranges of possibly lost keys): their file format, and how a partition's summary (its
//! Merkle trees and key counts) narrows them.

use std::fs;

use tempfile::TempDir;

use super::{FILE_NAME, GapExtent, Gaps};
use crate::index::salvage::LostRange;
use ringfort_base::id::BucketId;
use ringfort_proto::cluster::summary::{Footprint, PartitionSummary};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Object;

const GOLDEN_FILE: &str = concat!(
    r#"{"gaps":"AQEGBwAAAAFhBgcAAAABYv___________wH___________8B___________"#,
    r#"_Af___________wEBAEltjrM"}"#
);

/// Returns a directory whose gaps file lists one gap, from key `a` to key `b`.
fn dir_with_gap(may_be_outdated: bool) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let keys = b"\x07\0\0\0\x01a".to_vec()..b"\x07\0\0\0\x01b".to_vec();
    let lost_range = LostRange {
        keys,
        may_be_outdated,
    };
    Gaps::open(dir.path())
        .unwrap()
        .add_lost_ranges(&[lost_range])
        .unwrap();
    dir
}

fn dir_with_file(text: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(FILE_NAME), text).unwrap();
    dir
}

#[test]
fn the_file_format_is_stable() {
    let dir = dir_with_gap(true);

    assert_eq!(
        fs::read_to_string(dir.path().join(FILE_NAME)).unwrap(),
        GOLDEN_FILE
    );
    assert!(
        Gaps::open(dir.path())
            .unwrap()
            .may_be_outdated(b"\x07\0\0\0\x01aa")
    );
}

#[test]
fn a_gap_without_outdated_values_is_readable_by_older_releases() {
    let dir = dir_with_gap(false);

    assert!(
        fs::read_to_string(dir.path().join(FILE_NAME))
            .unwrap()
            .starts_with(r#"{"ranges":[["BwAAAAFh","BwAAAAFi"]],"#)
    );
}

#[test]
fn ranges_written_by_an_older_release_are_read_as_gaps() {
    let dir = dir_with_file(r#"{ "ranges": [["BwAAAAFh", "BwAAAAFi"]] }"#);

    let gaps = Gaps::open(dir.path()).unwrap();
    assert!(gaps.contains(b"\x07\0\0\0\x01aa"));
    assert!(!gaps.contains(b"\x07\0\0\0\x01b"));
    assert!(
        gaps.unverified_partitions().is_empty(),
        "its summaries were built from what is left"
    );
}

#[test]
fn a_damaged_file_marks_every_key_as_possibly_lost() {
    let dir = dir_with_file(&GOLDEN_FILE.replace("gaps\":\"A", "gaps\":\"B"));

    assert!(
        Gaps::open(dir.path())
            .unwrap()
            .may_be_outdated(b"\x09\0\0\0\x02z")
    );
}

#[test]
fn a_summary_narrows_a_gap_to_the_leaf_of_the_lost_key() {
    let key = |number: u32| {
        IndexKey::new(
            BucketId(1 + number % 2),
            &Key::new(number.to_string().into()).unwrap(),
        )
    };
    let partition = key(0).partition();
    let keys: Vec<_> = (0..u32::MAX)
        .map(key)
        .filter(|key| key.partition() == partition)
        .take(20)
        .collect();
    let summary_of = |keys: &[IndexKey]| {
        let mut summary = PartitionSummary::default();
        for key in keys {
            summary.record_change(
                key.bucket(),
                key.as_bytes(),
                None,
                Some(Footprint::of(&Object::default())),
            );
        }
        summary
    };

    let gaps = Gaps::default();
    gaps.add_lost_ranges(&[LostRange::everything(true)])
        .unwrap();
    gaps.narrow_unverified(partition, &summary_of(&keys), &summary_of(&keys[1..]))
        .unwrap();

    let keys_in_gaps: Vec<_> = keys
        .iter()
        .filter(|key| gaps.contains(key.as_bytes()))
        .collect();
    assert_eq!(keys_in_gaps, [&keys[0]]);
    assert_eq!(gaps.all().last().unwrap().extent, GapExtent::MissingKeys(1));
    assert_eq!(gaps.unverified_partitions().len(), 255);
}
