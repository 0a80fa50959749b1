//! Serializes the submissions of each form with a lock, and detects duplicate submissions.
//!
//! The locks are local to this machine. Edits of the cluster's metadata are also ordered across
//! machines, by Raft. Data without conditional writes, such as a value in a last-write-wins bucket,
//! has no protection against a concurrent edit on another machine.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tokio::sync::{Mutex, MutexGuard};

use crate::form::Form;
use ringfort_base::checksum;

/// The number of locks. A hash of a form's action URL selects the lock. A collision only makes two
/// forms wait for each other.
const LOCK_COUNT: usize = 64;

pub struct EditLocks([Mutex<LastEdit>; LOCK_COUNT]);

/// The id and the redirect URL of the last edit that held this lock, or `None` if that edit failed.
#[derive(Default)]
pub struct LastEdit(Option<(EditId, HeaderValue)>);

/// Identifies a form submission, to detect duplicates. It is a hash of the user, the action URL,
/// the fields, and the audit log's latest sequence number.
///
/// Because of the sequence number, an identical submission is not a duplicate once another audited
/// change has happened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct EditId(u64);

impl Default for EditLocks {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl EditLocks {
    #[expect(clippy::indexing_slicing, reason = "a remainder of the length")]
    pub async fn lock(&self, action_url: &str) -> MutexGuard<'_, LastEdit> {
        let [hash_byte, ..] = checksum::sha256_u64(&[action_url.as_bytes()]).to_le_bytes();
        self.0[usize::from(hash_byte) % LOCK_COUNT].lock().await
    }
}

impl EditId {
    pub fn new(user: &str, action_url: &str, fields: &Form, audit_seq: u64) -> Self {
        let hash_input = format!("{:?}", (user, action_url, &fields.0, audit_seq));
        Self(checksum::sha256_u64(&[hash_input.as_bytes()]))
    }
}

impl LastEdit {
    /// Records an edit as the last one. A successful edit responds with a redirect; any other
    /// response clears the record.
    pub fn record(&mut self, id: EditId, response: &Response) {
        let location = response.headers().get(header::LOCATION);
        self.0 = location.map(|location| (id, location.clone()));
    }

    /// Returns the last edit's redirect again if the submission is a duplicate, that is, if `id`
    /// equals the last edit's id.
    pub fn replay_if_duplicate(&self, id: EditId) -> Option<Response> {
        let (_, location) = self.0.as_ref().filter(|(last_id, _)| *last_id == id)?;
        Some(
            (
                StatusCode::SEE_OTHER,
                [(header::LOCATION, location.clone())],
            )
                .into_response(),
        )
    }
}
