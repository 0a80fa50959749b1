//! Runs the submissions of each form one at a time, and recognises a form that is submitted twice.
//!
//! The locks here cover only this machine. Across machines, the Raft group that stores the
//! cluster's metadata orders the edits of that metadata. For data that has no conditional write,
//! such as a value in a last-write-wins bucket, these locks are the only protection.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tokio::sync::{Mutex, MutexGuard};

use crate::form::Form;
use ringfort_base::checksum;

/// The number of locks. A hash of a form's action URL selects the lock. A collision only makes two
/// forms wait for each other.
const LOCK_COUNT: usize = 64;

pub struct EditLocks([Mutex<LastEdit>; LOCK_COUNT]);

/// The id and the redirect target of the last edit under a lock, if that edit succeeded.
#[derive(Default)]
pub struct LastEdit(Option<(EditId, HeaderValue)>);

/// Identifies a submission. Two ids are equal if the same user sent the same fields to the same
/// action URL, and the audit log, which records changes, has not grown in between.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct EditId(u64);

impl Default for EditLocks {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl EditLocks {
    #[expect(clippy::indexing_slicing, reason = "a remainder of the length")]
    pub async fn lock(&self, action: &str) -> MutexGuard<'_, LastEdit> {
        let [byte, ..] = checksum::sha256_u64(&[action.as_bytes()]).to_le_bytes();
        self.0[usize::from(byte) % LOCK_COUNT].lock().await
    }
}

impl EditId {
    pub fn new(user: &str, action: &str, fields: &Form, audit_seq: u64) -> Self {
        let text = format!("{:?}", (user, action, &fields.0, audit_seq));
        Self(checksum::sha256_u64(&[text.as_bytes()]))
    }
}

impl LastEdit {
    /// Records an edit if it succeeded, that is, if its response is a redirect.
    pub fn record(&mut self, id: EditId, response: &Response) {
        let location = response.headers().get(header::LOCATION);
        self.0 = location.map(|location| (id, location.clone()));
    }

    /// If `id` equals the last edit's id, the submission is a duplicate, and this returns that
    /// edit's redirect again.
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
