//! Archives the older idempotency (`once`) keys of a busy app object. An app object is a stateful
//! instance of a class of the app, stored as one value called its row. Each method call rewrites
//! the row, so the row holds only a few keys. The others move to an archive, which is rewritten
//! once every [`ROW_CALLS_MAX`] calls. The archive is a linearizable key of an internal bucket, in
//! the same partition as the row.
//!
//! A turn (one call or timer run of the object) moves the keys in three steps:
//!
//! 1. Before its commit, the turn reads the archive.
//! 2. After its response, it adds the row's calls to the archive, conditional on the ETag of step
//!    1.
//! 3. It writes the row without these calls, and with the archive's new ETag.
//!
//! An archive thus holds only committed calls, including every call that the row has dropped. A
//! lookup may therefore use the archive version that the row refers to, or any later version. A
//! turn may safely stop between any two steps.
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

/// The number of calls that a row collects before they move to the archive. A lower number would
/// rewrite the archive too often, and a higher one would make the row too large. It exceeds the
/// sixteen calls that every object retains regardless of age, so an idle object has no archive.
pub const ROW_CALLS_MAX: usize = 20;
const VERSION: u8 = 1;
const CONTENT_TYPE: &str = "application/octet-stream";

/// Returns the name of the internal bucket with the archives of a bucket's objects.
pub fn archives_bucket(objects_bucket: BucketId) -> String {
    format!("~once.{}", objects_bucket.0)
}

/// Returns the key of a row's archive. Returns `None` if the object's id has the maximum length, in
/// which case the row holds all calls itself.
pub fn archive_key(row: &IndexKey) -> Option<Key> {
    Key::new([row.user_key(), &[row.partition().0]].concat()).ok()
}

/// Converts an archive's key in a backup to its key after the row has been restored into
/// `objects_bucket`.
pub fn restored_archive_key(key_in_backup: &Key, objects_bucket: BucketId) -> Option<Key> {
    let (_partition, id) = key_in_backup.as_bytes().split_last()?;
    archive_key(&IndexKey::new(objects_bucket, &Key::new(id.to_vec()).ok()?))
}

/// A row's reference to its archive.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArchiveRef {
    pub etag: String,
    /// The time of the archive's newest call, in milliseconds since 1970.
    pub at: u64,
}

/// An archive as it was read from its bucket.
#[derive(Debug)]
pub struct Archive {
    /// The value and its ETag, if the key exists.
    stored: Option<(Blob, String)>,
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
    /// The call's time minus that of the previous entry. The difference takes fewer bytes than the
    /// time itself.
    offset_ms: i64,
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
    pub fn new(stored: Option<(Blob, String)>) -> Self {
        Self { stored }
    }

    /// Searches the archive for a `once` key that is not in the row. If an earlier call had this
    /// key, returns whether its argument was the same, and its result.
    pub fn find(
        &self,
        row: &ObjectRow,
        key: &OnceKey,
        now_ms: u64,
    ) -> Result<Option<(RepeatKind, Json)>, DecodeError> {
        let archived = self.calls(row)?;
        let fingerprints = key.fingerprints();
        let compare = |call: &RecordedCall<'_>| {
            fingerprints
                .iter()
                .find_map(|fingerprint| fingerprint.compare(call.fingerprint))
        };

        // Most keys are new, so check for a match before computing which calls have expired.
        if archived.iter().all(|call| compare(call).is_none()) {
            return Ok(None);
        }

        let unexpired = unexpired_calls(row, archived, now_ms);
        let Some((repeat, call)) = unexpired
            .iter()
            .find_map(|call| Some((compare(call)?, call)))
        else {
            return Ok(None);
        };
        let result = serde_json::from_str(call.result).map_err(|_error| DecodeError::Content)?;
        Ok(Some((repeat, result)))
    }

    /// Decides what to do with the archive after a commit. `row` must have been written after this
    /// archive was read.
    pub fn plan_maintenance(
        &self,
        row: &ObjectRow,
        now_ms: u64,
    ) -> Result<Maintenance, DecodeError> {
        let condition = || match &self.stored {
            Some((_, etag)) => Condition::MatchesEtag(vec![etag.clone()]),
            None => Condition::Absent,
        };
        let archived = self.calls(row)?;

        if row.done.len() >= ROW_CALLS_MAX {
            let calls = unexpired_calls(row, archived, now_ms);
            let action = Action::Put {
                content_type: CONTENT_TYPE.to_owned(),
                body: encode(&calls),
                ttl_ms: None,
            };
            let newest_ms = row.done.last().map(|call| call.at);
            return Ok(Maintenance::Write {
                action,
                condition: condition(),
                newest_ms,
            });
        }

        let mut retention = DedupRetention::new(row, now_ms);
        let is_needed = row
            .done
            .iter()
            .rev()
            .all(|call| retention.account_and_retain(call.at, call.bytes()))
            && archived
                .first()
                .is_some_and(|call| retention.account_and_retain(call.at_ms, call.bytes()));
        Ok(match (&row.archive, &self.stored) {
            (Some(_), Some(_)) if !is_needed => Maintenance::Write {
                action: Action::Delete,
                condition: condition(),
                newest_ms: None,
            },
            (Some(_), None) => Maintenance::DropReference,
            (Some(_), Some(_)) | (None, _) => Maintenance::None,
        })
    }

    /// Decodes the archived calls, the newest first. An archive that the row does not refer to
    /// counts as empty, because it may belong to a deleted row.
    fn calls(&self, row: &ObjectRow) -> Result<Vec<RecordedCall<'_>>, DecodeError> {
        let (Some(_), Some((body, _))) = (&row.archive, &self.stored) else {
            return Ok(Vec::new());
        };
        codec::verify(&[], &body.0)?;
        let entries: Vec<ArchiveEntry<'_>> = codec::parse_verified(VERSION, &body.0)?;

        let mut at_ms = 0_u64;
        let mut calls = Vec::with_capacity(entries.len());
        for entry in entries {
            at_ms = at_ms.wrapping_add_signed(entry.offset_ms);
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
    fn bytes(&self) -> usize {
        DedupRetention::bytes_of(OnceKey::SCOPED_BYTES, self.result)
    }
}

/// Returns the calls of the row and of its archive that have not expired, the newest first.
fn unexpired_calls<'a>(
    row: &'a ObjectRow,
    mut archived: Vec<RecordedCall<'a>>,
    now_ms: u64,
) -> Vec<RecordedCall<'a>> {
    let in_row = row.done.iter().rev().map(|call| RecordedCall {
        fingerprint: Fingerprint::of(&call.once),
        at_ms: call.at,
        result: call.result.get(),
    });
    let mut calls: Vec<_> = in_row.collect();

    // A turn that stopped after step 2 (see the module documentation) leaves the same calls in both
    // the row and the archive.
    archived.retain(|archived_call| {
        calls.iter().all(|call| {
            call.fingerprint
                .compare(archived_call.fingerprint)
                .is_none()
        })
    });
    calls.append(&mut archived);

    let mut retention = DedupRetention::new(row, now_ms);
    calls.retain(|call| retention.account_and_retain(call.at_ms, call.bytes()));
    calls
}

fn encode(calls: &[RecordedCall<'_>]) -> Blob {
    let mut previous_ms = 0;
    let mut entries = Vec::with_capacity(calls.len());
    for call in calls {
        entries.push(ArchiveEntry {
            fingerprint: call.fingerprint,
            offset_ms: call.at_ms.wrapping_sub(previous_ms).cast_signed(),
            result: call.result,
        });
        previous_ms = call.at_ms;
    }
    Blob(codec::seal(VERSION, &[], &entries).into())
}

#[cfg(test)]
mod tests;
