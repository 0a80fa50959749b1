//! Idempotency (`once`) keys, by which an app object (a stateful instance in the user's deployed
//! app) recognizes a repeated call. A key can be scoped, which binds it to one caller and one
//! argument. The stored key has one of two forms:
//!
//! ```text
//! #KEY(16)ARGUMENT(8)   scoped: base64url hashes of (method, caller, key) and of the argument
//! METHOD/KEY            unscoped: matches any caller and argument
//! ```

use serde::{Deserialize, Serialize};

use crate::queue::id::JobId;
use ringfort_base::{checksum, codec};

/// The length of the `#KEY` part of a scoped key, including the `#`.
const KEY_PART_BYTES: usize = 17;

/// Hashes of the caller and the argument to which a `once` key is bound. They are sent between
/// nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnceScope {
    caller_hash: [u8; 16],
    argument_hash: [u8; 6],
}

impl OnceScope {
    /// Hashes a caller and its argument. `argument` is JSON, whose whitespace and field order do
    /// not affect the hash.
    pub fn new(caller: &[u8], argument: Option<&str>) -> Self {
        let argument_json = argument.unwrap_or_default();
        let canonical_json =
            serde_json::from_str(argument_json).map(|mut value: serde_json::Value| {
                value.sort_all_objects();
                value.to_string()
            });
        let [a, b, c, d, e, f, ..] = checksum::sha256_16(&[canonical_json
            .as_deref()
            .unwrap_or(argument_json)
            .as_bytes()]);
        Self {
            caller_hash: checksum::sha256_16(&[caller]),
            argument_hash: [a, b, c, d, e, f],
        }
    }
}

/// The `once` key of one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OnceKey {
    /// The key in the form in which the object stores it.
    pub stored_form: String,
    /// The length of the prefix of `stored_form` that does not depend on the argument.
    key_part_len: usize,
    /// The unscoped form of a scoped key. Keys were stored unscoped before cluster data format
    /// level 4, so the object may still hold this form.
    unscoped_form: Option<String>,
}

/// How a new call relates to an earlier call with the same `once` key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepeatKind {
    SameArgument,
    OtherArgument,
}

/// A `once` key in the compact form that an [`archive`](super::archive) stores. It is persisted, so
/// its encoding must not change.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    key_hash: [u8; 12],
    argument_hash: [u8; 4],
}

impl Fingerprint {
    pub(super) fn from_stored_key(stored_key: &str) -> Self {
        let has_scope = !stored_key.contains('/');
        let (key_part, argument_part) = match stored_key.split_at_checked(KEY_PART_BYTES) {
            Some(parts) if has_scope => parts,
            _ => (stored_key, ""),
        };

        let [key_hash @ .., _, _, _, _] = checksum::sha256_16(&[key_part.as_bytes()]);
        let [a, b, c, d, ..] = checksum::sha256_16(&[argument_part.as_bytes()]);
        Self {
            key_hash,
            argument_hash: [a, b, c, d],
        }
    }

    /// Returns `None` if the two fingerprints have different keys. If the keys are equal, returns
    /// whether the arguments are equal too.
    pub(super) fn compare(self, earlier: Self) -> Option<RepeatKind> {
        let repeat_kind = if self.argument_hash == earlier.argument_hash {
            RepeatKind::SameArgument
        } else {
            RepeatKind::OtherArgument
        };
        (self.key_hash == earlier.key_hash).then_some(repeat_kind)
    }
}

impl OnceKey {
    /// The length of a scoped key in its stored form.
    pub(super) const SCOPED_KEY_BYTES: usize = KEY_PART_BYTES + 8;

    pub fn new(method: &str, once_key: &str, scope: Option<OnceScope>) -> Self {
        let unscoped_form = format!("{method}/{once_key}");
        let Some(OnceScope {
            caller_hash,
            argument_hash,
        }) = scope
        else {
            return Self {
                key_part_len: unscoped_form.len(),
                stored_form: unscoped_form,
                unscoped_form: None,
            };
        };

        let hash = checksum::sha256_16(&[&caller_hash, unscoped_form.as_bytes()]);
        let key_part = format!("#{}", codec::base64url(hash.split_at(12).0));
        // A call from a queue job stores the job's id as an unscoped key. If this key looks like a
        // job id, it must not match that unscoped key. Otherwise any caller could obtain the job's
        // result by sending the job's id.
        let unscoped_form = JobId::parse(once_key).is_none().then_some(unscoped_form);
        Self {
            key_part_len: key_part.len(),
            stored_form: key_part + &codec::base64url(&argument_hash),
            unscoped_form,
        }
    }

    /// Returns each form in which an archive may hold this key.
    pub(super) fn fingerprints(&self) -> Vec<Fingerprint> {
        self.unscoped_form
            .iter()
            .chain([&self.stored_form])
            .map(|stored_key| Fingerprint::from_stored_key(stored_key))
            .collect()
    }

    /// Compares this key with the stored key of an earlier call. Returns `None` if the keys differ.
    /// If they are equal, returns whether the arguments are equal too.
    pub fn compare(&self, earlier_key: &str) -> Option<RepeatKind> {
        if earlier_key == self.stored_form || self.unscoped_form.as_deref() == Some(earlier_key) {
            return Some(RepeatKind::SameArgument);
        }
        let has_argument = self.key_part_len < self.stored_form.len();
        (has_argument
            && earlier_key.get(..self.key_part_len) == self.stored_form.get(..self.key_part_len))
        .then_some(RepeatKind::OtherArgument)
    }
}

#[cfg(test)]
mod tests {
    use super::{OnceKey, OnceScope, RepeatKind};

    fn scoped_key(caller: &str, argument: &str) -> OnceKey {
        OnceKey::new(
            "book",
            "1",
            Some(OnceScope::new(caller.as_bytes(), Some(argument))),
        )
    }

    #[test]
    fn a_key_is_bound_to_its_caller_and_its_argument() {
        let first_key = scoped_key("van-1", r#"{"a":1,"b":2}"#).stored_form;

        assert_eq!(
            scoped_key("van-1", r#"{ "b": 2, "a": 1 }"#).compare(&first_key),
            Some(RepeatKind::SameArgument)
        );
        assert_eq!(
            scoped_key("van-1", r#"{"a":2,"b":2}"#).compare(&first_key),
            Some(RepeatKind::OtherArgument)
        );
        assert_eq!(
            scoped_key("van-2", r#"{"a":1,"b":2}"#).compare(&first_key),
            None
        );
    }

    #[test]
    fn an_unscoped_key_from_an_older_release_still_matches() {
        assert_eq!(
            scoped_key("van-1", "1").compare("book/1"),
            Some(RepeatKind::SameArgument)
        );
        assert_eq!(OnceKey::new("book", "1", None).compare("book/12"), None);
    }
}
