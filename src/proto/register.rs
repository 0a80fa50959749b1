//! The lock service. A *register* is a bucket of locks, each identified by an id. One client
//! program at a time may hold a lock, and only that holder may save state under it.
//!
//! A lock is a linearizable key, and every change to it is a compare-and-set. The key's value is
//! the lock's *row* ([`RegisterRow`]). Each new holder gets a higher fencing token (`fence`). Only
//! the holder of the latest token can save, whatever the clocks show. Clocks and heartbeats only
//! decide when another program may take over the lock (see `tasks::lives`).
//!
//! Rows are never removed, so their fencing tokens only rise. However, a restore or data loss may
//! roll rows back. The register's *floor* is then raised: tokens at or below the floor are invalid,
//! and new tokens start above it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::kv::object::coding;
use crate::tasks::program::ProgramSession;
use ringfort_base::codec::{self, Blob};
use ringfort_base::id::BucketId;
use ringfort_base::time;

/// How long a [`RefusedState`] stays available for recovery.
pub const REFUSED_STATE_TTL_MS: u64 = 30 * 86_400_000;

/// The most [`RefusedState`]s retained per lock. Beyond this limit, a new state replaces the
/// oldest.
pub const REFUSED_STATES_MAX: usize = 16;

/// The name of the internal bucket that stores a register's [`RefusedState`]s.
pub fn refused_states_bucket(register_id: BucketId) -> String {
    format!("~refused.{}", register_id.0)
}

/// Returns a safe fencing token floor for a register or scheduled task that is restored from a
/// backup.
///
/// The floor must exceed every token issued since the backup, including those issued after an
/// earlier restore of the same backup. The current Unix time in microseconds is such a floor,
/// because it grows faster than tokens are issued. It is also below 2^53, so JavaScript represents
/// the tokens exactly.
pub fn floor_after_restore(saved_floor: u64, wall_ms: u64) -> u64 {
    saved_floor.max(wall_ms.saturating_mul(1000))
}

/// The fencing token floors of all registers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FenceFloors {
    /// The floor for new registers. It is above all fencing tokens of removed registers.
    pub initial_floor: u64,
    pub by_register: BTreeMap<BucketId, u64>,
}

/// The state that a program has saved under a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedState {
    /// The content type, combined with the body's content encoding: see [`coding`].
    pub content_type: String,
    pub body: Blob,
}

/// The stored value of a lock. It is JSON, so listings, watches and exports need no special
/// handling.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct RegisterRow {
    /// The fencing token of the latest holder.
    pub fence: u64,
    /// The id of the holder's program session, which may have ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    holder: Option<String>,
    /// When the holder acquired the lock, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "since")]
    pub held_since: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_encoding: Option<String>,
    /// The state, if it is JSON that can be embedded unchanged.
    #[serde(
        default,
        deserialize_with = "null_as_state",
        skip_serializing_if = "Option::is_none"
    )]
    state: Option<Box<RawValue>>,
    /// The state in base64, if it cannot be embedded as JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    state_b64: Option<String>,
}

/// Deserializes JSON `null` as a saved state whose value is `null`, rather than as `None`.
fn null_as_state<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::deserialize(deserializer).map(Some)
}

impl RegisterRow {
    /// The lock's current holder. `None` if the lock was released, or if the holder's fencing token
    /// is at or below `floor`.
    pub fn holder(&self, floor: u64) -> Option<&str> {
        if self.fence > floor {
            self.holder.as_deref()
        } else {
            None
        }
    }

    pub fn may_save(&self, fencing_token: u64, floor: u64) -> bool {
        fencing_token == self.fence && self.holder(floor).is_some()
    }

    /// Makes `session` the holder, with a new fencing token above `floor`.
    pub fn acquire(&mut self, session: &ProgramSession, floor: u64, wall_ms: u64) {
        self.fence = self.fence.max(floor) + 1;
        self.holder = Some(session.to_string());
        self.held_since = Some(time::rfc3339(wall_ms));
    }

    pub fn release(&mut self) {
        self.holder = None;
        self.held_since = None;
    }

    pub fn state(&self) -> Option<SavedState> {
        let json_bytes = self
            .state
            .as_ref()
            .map(|json| json.get().as_bytes().to_vec());
        let body = json_bytes.or_else(|| codec::from_base64(self.state_b64.as_ref()?))?;

        let [content_type, encoding] = [&self.content_type, &self.content_encoding]
            .map(|field| field.as_deref().unwrap_or_default());
        Some(SavedState {
            content_type: coding::join(content_type, encoding).ok()?,
            body: Blob(body.into()),
        })
    }

    /// The size of the state in bytes.
    pub fn state_size(&self) -> Option<u64> {
        let size_bytes = match &self.state {
            Some(json) => json.get().len(),
            None => self.state_b64.as_ref()?.trim_end_matches('=').len() * 3 / 4,
        };
        Some(size_bytes as u64)
    }

    pub fn set_state(&mut self, state: Option<&SavedState>) {
        self.content_type = None;
        self.content_encoding = None;
        self.state = None;
        self.state_b64 = None;

        let Some(SavedState { content_type, body }) = state else {
            return;
        };
        let (content_type, encoding) = coding::split(content_type);
        self.content_type = Some(content_type.to_owned());
        self.content_encoding = Some(encoding.to_owned()).filter(|encoding| !encoding.is_empty());

        // Embed the state as JSON only if it round-trips byte for byte. It must also have no line
        // breaks, because a backup stores each row on one line.
        let round_trips = |json: &&RawValue| {
            json.get().len() == body.0.len() && !json.get().contains(['\n', '\r'])
        };
        self.state = serde_json::from_slice(&body.0)
            .ok()
            .filter(round_trips)
            .map(RawValue::to_owned);
        self.state_b64 = self.state.is_none().then(|| codec::base64(&body.0));
    }
}

/// A state that is retained for recovery, because its save was refused or because a user replaced
/// it manually.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RefusedState {
    /// The id of the lock to which the state belongs, in base64.
    pub id_b64: String,
    /// Who sent the state.
    #[serde(rename = "by")]
    pub sender: String,
    /// When the state was refused or replaced, in RFC 3339.
    #[serde(rename = "at")]
    pub refused_at: String,
    /// The state, and the fencing token with which it was sent.
    pub row: RegisterRow,
}
