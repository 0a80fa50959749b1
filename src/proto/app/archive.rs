//! Archives the older idempotency (`once`) keys of a busy app object. An app object is a stateful
//! instance of a class of the app, stored as one value called its row. Each method call rewrites
//! the row, so the row records only the last few calls, each with its key and result. Older calls
//! move to an archive, which is rewritten once every [`ROW_CALLS_MAX`] calls. The archive is one
//! value in an internal linearizable bucket, in the same partition as the row.
//!
//! A turn (one call or timer run of the object) moves the calls in three steps:
//!
//! 1. The turn reads the archive before it commits the row.
//! 2. After responding, the turn adds the row's calls to the archive. This write is conditional on
//!    the ETag from step 1.
//! 3. The turn writes the row without these calls, and with the archive's new ETag.
//!
//! An archive thus holds only committed calls, and a call leaves the row only after it is archived.
//! A turn may therefore stop after any step. A lookup finds every call, provided that the archive
//! it reads is at least as new as the one that the row refers to.
//!
//! ```text
//! key   = [the object's id][the row's partition: u8]
//! value = [version: u8][postcard: entries, the newest first][crc32c]
//! ```

use serde::{Deserialize, Serialize};

use super::once::{Fingerprint, OnceKey, RepeatKind};
use super::row::{DedupRetention, Json, ObjectRow};
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::{Action, Condition};
use ringfort_base::codec::{self, Blob, DecodeError};
use ringfort_base::id::BucketId;

/// The number of calls that a row collects before they move to the archive. A higher number makes
/// rows larger, and rewrites of the archive rarer.
///
/// It must exceed `DEDUP_CALLS_MIN`, the number of latest calls that an object always retains.
/// Otherwise even a rarely called object would need an archive.
pub const ROW_CALLS_MAX: usize = 20;
const VERSION: u8 = 1;
const CONTENT_TYPE: &str = "application/octet-stream";

/// Returns the name of the internal bucket that stores the archives of the objects in
/// `objects_bucket`.
pub fn archives_bucket(objects_bucket: BucketId) -> String {
    format!("~once.{}", objects_bucket.0)
}

/// Returns the key of a row's archive. Returns `None` if the object's id has the maximum key
/// length, which leaves no room for the partition byte. The row then holds all calls itself.
pub fn archive_key(row_key: &IndexKey) -> Option<Key> {
    Key::new([row_key.user_key(), &[row_key.partition().0]].concat()).ok()
}

/// Returns the new key of an archive whose row is restored from a backup into `objects_bucket`. The
/// key contains the row's partition, which depends on the bucket.
pub fn restored_archive_key(key_in_backup: &Key, objects_bucket: BucketId) -> Option<Key> {
    let (_partition, object_id) = key_in_backup.as_bytes().split_last()?;
    archive_key(&IndexKey::new(
        objects_bucket,
        &Key::new(object_id.to_vec()).ok()?,
    ))
}

/// A row's reference to its archive.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArchiveRef {
    pub etag: String,
    /// The time of the archive's newest call, in milliseconds since 1970.
    #[serde(rename = "at")]
    pub newest_call_ms: u64,
}

/// An archive as it was read from its bucket.
#[derive(Debug)]
pub struct Archive {
    /// `None` if the archive does not exist.
    value_and_etag: Option<(Blob, String)>,
}

/// What must be done with an archive after its row has been committed.
#[derive(Debug)]
pub enum Maintenance {
    None,
    /// The row refers to an archive that no longer exists.
    DropReference,
    /// The archive must be rewritten or deleted. `newest_ms` is the time of its newest call, or
    /// `None` for a deletion.
    Write {
        action: Action,
        condition: Condition,
        newest_ms: Option<u64>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
struct ArchiveEntry<'a> {
    fingerprint: Fingerprint,
    /// The call's time minus the previous entry's time. This delta encoding saves space.
    delta_ms: i64,
    result: &'a str,
}

/// A completed call with a `once` key, from the row or from its archive.
#[derive(Debug, Clone, Copy)]
struct RecordedCall<'a> {
    fingerprint: Fingerprint,
    at_ms: u64,
    result: &'a str,
}

impl Archive {
    pub fn new(value_and_etag: Option<(Blob, String)>) -> Self {
        Self { value_and_etag }
    }

    /// Searches the archive for a `once` key that is not in the row. If an earlier call had this
    /// key, returns whether that call had the same argument, and that call's result.
    pub fn find(
        &self,
        row: &ObjectRow,
        key: &OnceKey,
        now_ms: u64,
    ) -> Result<Option<(RepeatKind, Json)>, DecodeError> {
        let archived_calls = self.decode_calls(row)?;
        let fingerprints = key.fingerprints();
        let compare_key = |call: &RecordedCall<'_>| {
            fingerprints
                .iter()
                .find_map(|fingerprint| fingerprint.compare(call.fingerprint))
        };

        // Most keys are new, so check for a match before computing which calls have expired.
        if archived_calls
            .iter()
            .all(|call| compare_key(call).is_none())
        {
            return Ok(None);
        }

        let retained_calls = unexpired_calls(row, archived_calls, now_ms);
        let Some((repeat_kind, call)) = retained_calls
            .iter()
            .find_map(|call| Some((compare_key(call)?, call)))
        else {
            return Ok(None);
        };
        let result = serde_json::from_str(call.result).map_err(|_error| DecodeError::Content)?;
        Ok(Some((repeat_kind, result)))
    }

    /// Decides what to do with the archive after a commit. The caller must have read this archive
    /// before it committed `row`.
    pub fn plan_maintenance(
        &self,
        row: &ObjectRow,
        now_ms: u64,
    ) -> Result<Maintenance, DecodeError> {
        let condition = || match &self.value_and_etag {
            Some((_, etag)) => Condition::MatchesEtag(vec![etag.clone()]),
            None => Condition::Absent,
        };
        let archived_calls = self.decode_calls(row)?;

        if row.completed_calls.len() >= ROW_CALLS_MAX {
            let calls = unexpired_calls(row, archived_calls, now_ms);
            let action = Action::Put {
                content_type: CONTENT_TYPE.to_owned(),
                body: encode(&calls),
                ttl_ms: None,
            };
            let newest_ms = row.completed_calls.last().map(|call| call.completed_at_ms);
            return Ok(Maintenance::Write {
                action,
                condition: condition(),
                newest_ms,
            });
        }

        let mut retention = DedupRetention::new(row, now_ms);
        let is_archive_needed =
            row.completed_calls.iter().rev().all(|call| {
                retention.add_and_should_retain(call.completed_at_ms, call.size_bytes())
            }) && archived_calls
                .first()
                .is_some_and(|call| retention.add_and_should_retain(call.at_ms, call.size_bytes()));
        Ok(match (&row.archive, &self.value_and_etag) {
            (Some(_), Some(_)) if !is_archive_needed => Maintenance::Write {
                action: Action::Delete,
                condition: condition(),
                newest_ms: None,
            },
            (Some(_), None) => Maintenance::DropReference,
            (Some(_), Some(_)) | (None, _) => Maintenance::None,
        })
    }

    /// Decodes the archived calls, the newest first. Returns no calls if the row does not refer to
    /// an archive: any stored archive may then belong to a deleted row with the same id.
    fn decode_calls(&self, row: &ObjectRow) -> Result<Vec<RecordedCall<'_>>, DecodeError> {
        let (Some(_), Some((body, _))) = (&row.archive, &self.value_and_etag) else {
            return Ok(Vec::new());
        };
        codec::verify(&[], &body.0)?;
        let entries: Vec<ArchiveEntry<'_>> = codec::parse_verified(VERSION, &body.0)?;

        let mut at_ms = 0_u64;
        let mut calls = Vec::with_capacity(entries.len());
        for entry in entries {
            at_ms = at_ms.wrapping_add_signed(entry.delta_ms);
            calls.push(RecordedCall {
                fingerprint: entry.fingerprint,
                at_ms,
                result: entry.result,
            });
        }
        Ok(calls)
    }
}

impl RecordedCall<'_> {
    fn size_bytes(&self) -> usize {
        DedupRetention::call_size_bytes(OnceKey::SCOPED_KEY_BYTES, self.result)
    }
}

/// Returns the calls of the row and of its archive that have not expired, the newest first.
fn unexpired_calls<'a>(
    row: &'a ObjectRow,
    mut archived_calls: Vec<RecordedCall<'a>>,
    now_ms: u64,
) -> Vec<RecordedCall<'a>> {
    let row_calls = row.completed_calls.iter().rev().map(|call| RecordedCall {
        fingerprint: Fingerprint::from_stored_key(&call.once_key),
        at_ms: call.completed_at_ms,
        result: call.result.get(),
    });
    let mut calls: Vec<_> = row_calls.collect();

    // A turn that stopped after step 2 (see the module documentation) leaves the same calls in both
    // the row and the archive.
    archived_calls.retain(|archived_call| {
        calls.iter().all(|call| {
            call.fingerprint
                .compare(archived_call.fingerprint)
                .is_none()
        })
    });
    calls.append(&mut archived_calls);

    let mut retention = DedupRetention::new(row, now_ms);
    calls.retain(|call| retention.add_and_should_retain(call.at_ms, call.size_bytes()));
    calls
}

fn encode(calls: &[RecordedCall<'_>]) -> Blob {
    let mut previous_ms = 0;
    let mut entries = Vec::with_capacity(calls.len());
    for call in calls {
        entries.push(ArchiveEntry {
            fingerprint: call.fingerprint,
            delta_ms: call.at_ms.wrapping_sub(previous_ms).cast_signed(),
            result: call.result,
        });
        previous_ms = call.at_ms;
    }
    Blob(codec::encode_checked(VERSION, &[], &entries).into())
}

#[cfg(test)]
mod tests;
