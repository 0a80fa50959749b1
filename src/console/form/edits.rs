//! Runs the edits of one form one after the other, and recognises a form that is submitted twice.
//!
//! The control group orders the edits of definitions across machines. This lock also protects what
//! has no conditional write, such as a value in an `lww` bucket, from edits on this machine.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tokio::sync::{Mutex, MutexGuard};

use crate::form::Form;
use ringfort_base::checksum;

/// Forms that share a lock only wait for each other.
const LOCKS: usize = 64;

pub struct Edits([Mutex<LastEdit>; LOCKS]);

/// The last edit under a lock that has succeeded.
#[derive(Default)]
pub struct LastEdit(Option<(EditId, HeaderValue)>);

/// Equal for the same submission of the same user, while the audit has no newer change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct EditId(u64);

impl Default for Edits {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl Edits {
    #[expect(clippy::indexing_slicing, reason = "a remainder of the length")]
    pub async fn lock(&self, action: &str) -> MutexGuard<'_, LastEdit> {
        let [byte, ..] = checksum::sha256_u64(&[action.as_bytes()]).to_le_bytes();
        self.0[usize::from(byte) % LOCKS].lock().await
    }
}

impl EditId {
    pub fn new(user: &str, action: &str, fields: &Form, audit_seq: u64) -> Self {
        let text = format!("{:?}", (user, action, &fields.0, audit_seq));
        Self(checksum::sha256_u64(&[text.as_bytes()]))
    }
}

impl LastEdit {
    /// Remembers an edit if its response is a redirect.
    pub fn record(&mut self, id: EditId, response: &Response) {
        let location = response.headers().get(header::LOCATION);
        self.0 = location.map(|location| (id, location.clone()));
    }

    /// Repeats the response, if this edit is the last one again.
    pub fn response_to(&self, id: EditId) -> Option<Response> {
        let (_, location) = self.0.as_ref().filter(|(last, _)| *last == id)?;
        Some(
            (
                StatusCode::SEE_OTHER,
                [(header::LOCATION, location.clone())],
            )
                .into_response(),
        )
    }
}
