//! Lets a job that runs again skip the requests that it has already completed. The job saves the
//! result of each request that had an idempotency key.
//!
//! The key alone cannot prevent a repeat: the receiver forgets it after minutes, but a job can wait
//! for days between runs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::row::escaped_len;

const BYTES_MAX: usize = 32 << 10;
/// The JSON overhead of one entry: its hash and punctuation.
const ENTRY_OVERHEAD_BYTES: usize = 22;

/// Results, keyed by a hash of their request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobProgress(BTreeMap<Tag, String>);

impl JobProgress {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn result_of(&self, request_hash: Tag) -> Option<&str> {
        self.0.get(&request_hash).map(String::as_str)
    }

    /// Records a result, unless that would exceed `BYTES_MAX`.
    pub fn add(&mut self, request_hash: Tag, result: &str) {
        if self.size_bytes() + ENTRY_OVERHEAD_BYTES + escaped_len(result) <= BYTES_MAX {
            self.0.insert(request_hash, result.to_owned());
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.0
            .values()
            .map(|result| ENTRY_OVERHEAD_BYTES + escaped_len(result))
            .sum()
    }
}
