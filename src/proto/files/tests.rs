//! Tests the edits of a file's metadata record (its "row"), and the stored format of that record.

use super::{Chunk, Edit, EditError, FileMetadata, Precondition, UploadExtent, UploadId, Version};
use super::{
    KEY_BYTES_MAX, REPLACED_VERSIONS_MAX, UPLOAD_STALL_TIMEOUT_MS, UPLOADS_MAX,
    VERSION_RETENTION_MS,
};
use crate::kv::key::Key;
use ringfort_base::codec;

fn version(id: u8) -> Version {
    Version {
        upload: UploadId(id.into()),
        size: 70_000,
        sha256: [id; 32],
        content_type: "a/b".to_owned(),
        uploaded_ms: 5,
    }
}

fn extent(id: u8) -> UploadExtent {
    version(id).extent()
}

fn begin_upload(row: &FileMetadata, id: u8) -> FileMetadata {
    row.with_edit(&Edit::Begin(extent(id), Precondition::default()), 0)
        .unwrap()
}

fn complete_upload(row: &FileMetadata, id: u8) -> FileMetadata {
    begin_upload(row, id)
        .with_edit(&Edit::Commit(version(id), Precondition::default()), 0)
        .unwrap()
}

#[test]
fn a_stalled_upload_is_dropped_and_cannot_be_renewed_or_committed() {
    let row = begin_upload(&FileMetadata::default(), 1)
        .with_edit(&Edit::Renew(UploadId(1)), 10)
        .unwrap();
    assert!(!row.has_expired_uploads(UPLOAD_STALL_TIMEOUT_MS));
    let row_after_expiry = row
        .with_edit(&Edit::Expire, UPLOAD_STALL_TIMEOUT_MS + 10)
        .unwrap();
    assert_eq!(
        (
            row.uploads_dropped_by(&row_after_expiry),
            row_after_expiry.encode()
        ),
        (vec![extent(1)], None)
    );
    for late_edit in [
        Edit::Renew(UploadId(1)),
        Edit::Commit(version(1), Precondition::default()),
    ] {
        assert_eq!(
            row_after_expiry.with_edit(&late_edit, 0),
            Err(EditError::UploadDropped)
        );
    }
}

#[test]
fn an_upload_renewed_by_a_clock_far_ahead_expires() {
    let row = begin_upload(&FileMetadata::default(), 1)
        .with_edit(&Edit::Renew(UploadId(1)), 1000 * VERSION_RETENTION_MS)
        .unwrap();
    assert!(row.has_expired_uploads(0));
}

#[test]
fn an_abort_after_the_commit_changes_nothing() {
    let row = complete_upload(&complete_upload(&FileMetadata::default(), 1), 2);
    for id in [1, 2] {
        assert_eq!(
            row.with_edit(&Edit::Abort(UploadId(id)), 0).as_ref(),
            Ok(&row)
        );
    }
}

#[test]
fn only_a_pinned_version_outlives_many_replacements_and_a_delete() {
    let pinned_row = complete_upload(&FileMetadata::default(), 1)
        .with_edit(&Edit::Pin, 0)
        .unwrap();
    let row = (2..=20).fold(pinned_row, |row, id| complete_upload(&row, id));
    assert_eq!(
        (2..20).filter(|id| row.refers_to(UploadId(*id))).count(),
        REPLACED_VERSIONS_MAX
    );
    let row_after_delete = row
        .with_edit(&Edit::Delete(Precondition::default()), 0)
        .unwrap();
    assert_eq!(row_after_delete.extents().collect::<Vec<_>>(), [extent(1)]);
    assert_eq!(
        row_after_delete.with_edit(&Edit::Expire, VERSION_RETENTION_MS),
        Ok(FileMetadata::default())
    );
}

#[test]
fn a_precondition_is_checked_again_at_the_commit() {
    let row = complete_upload(
        &begin_upload(&complete_upload(&FileMetadata::default(), 1), 2),
        3,
    );
    let if_match_version = |id| Precondition {
        if_match: Some(vec![version(id).etag()]),
        if_absent: false,
    };
    for outdated_condition in [
        if_match_version(1),
        Precondition {
            if_match: None,
            if_absent: true,
        },
    ] {
        assert_eq!(
            row.with_edit(&Edit::Commit(version(2), outdated_condition), 0),
            Err(EditError::ConditionFailed)
        );
    }
    assert_eq!(
        row.with_edit(&Edit::Commit(version(2), if_match_version(3)), 0)
            .unwrap()
            .current,
        Some(version(2))
    );
}

#[test]
fn the_number_of_unfinished_uploads_is_limited() {
    let row = (0..)
        .take(UPLOADS_MAX)
        .fold(FileMetadata::default(), |row, id| begin_upload(&row, id));
    assert_eq!(
        row.with_edit(&Edit::Begin(extent(99), Precondition::default()), 0),
        Err(EditError::TooManyUploads)
    );
}

#[test]
fn the_stored_formats_match_the_golden_file() {
    let row = begin_upload(
        &complete_upload(&complete_upload(&FileMetadata::default(), 1), 2),
        3,
    )
    .with_edit(&Edit::Pin, 7)
    .unwrap();
    let chunk = Chunk {
        upload: UploadId(2),
        number: 1,
    };
    let key = chunk.key(&Key::new(b"a".to_vec()).unwrap()).unwrap();
    let bytes = row.encode().unwrap();
    assert_eq!(
        format!("{}\n{}\n", codec::hex(&bytes), codec::hex(key.as_bytes())),
        include_str!("golden_v1.hex")
    );
    assert_eq!(FileMetadata::decode(&bytes).unwrap(), row);
    let longest_key = Key::new(vec![0xff; KEY_BYTES_MAX]).unwrap();
    assert_eq!(
        Chunk::parse(chunk.key(&longest_key).unwrap().as_bytes()),
        Some((chunk, longest_key))
    );
}
