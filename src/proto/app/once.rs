//! Idempotency (`once`) keys, by which an app object recognizes a repeated call. A key can be
//! scoped, which binds it to one caller and one argument. The stored key has one of two forms:
//!
//! ```text
//! #KEY(16)ARGUMENT(8)   scoped: base64url hashes of (method, caller, key) and of the argument
//! METHOD/KEY            unscoped: matches any caller and argument
//! ```

use serde::{Deserialize, Serialize};

use crate::queue::id::JobId;
use ringfort_base::{checksum, codec};

/// The length of the `#KEY` part of a scoped key.
const KEY_PART_BYTES: usize = 17;

/// Hashes of the caller and the argument to which a `once` key is bound. They are sent between
/// nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnceScope {
    caller: [u8; 16],
    argument: [u8; 6],
}

impl OnceScope {
    /// Hashes a caller and its argument. `argument` is JSON, whose whitespace and field order do
    /// not affect the hash.
    pub fn new(caller: &[u8], argument: Option<&str>) -> Self {
        let text = argument.unwrap_or_default();
        let canonical = serde_json::from_str(text).map(|mut value: serde_json::Value| {
            value.sort_all_objects();
            value.to_string()
        });
        let [a, b, c, d, e, f, ..] =
            checksum::sha256_16(&[canonical.as_deref().unwrap_or(text).as_bytes()]);
        Self {
            caller: checksum::sha256_16(&[caller]),
            argument: [a, b, c, d, e, f],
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
    /// The unscoped form of the key, which the object may have stored before the cluster's data
    /// format level reached 4.
    unscoped: Option<String>,
}

/// How a new call relates to an earlier call with the same `once` key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepeatKind {
    SameArgument,
    OtherArgument,
}

/// A `once` key in the compact form that an [`archive`](super::archive) stores. This is a stored
/// format.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    key: [u8; 12],
    argument: [u8; 4],
}

impl Fingerprint {
    pub(super) fn of(stored: &str) -> Self {
        let has_scope = !stored.contains('/');
        let (key, argument) = match stored.split_at_checked(KEY_PART_BYTES) {
            Some(parts) if has_scope => parts,
            _ => (stored, ""),
        };

        let [key @ .., _, _, _, _] = checksum::sha256_16(&[key.as_bytes()]);
        let [a, b, c, d, ..] = checksum::sha256_16(&[argument.as_bytes()]);
        Self {
            key,
            argument: [a, b, c, d],
        }
    }

    /// Compares the arguments of this call and an `earlier` one. Returns `None` if their keys
    /// differ.
    pub(super) fn compare(self, earlier: Self) -> Option<RepeatKind> {
        let repeat = if self.argument == earlier.argument {
            RepeatKind::SameArgument
        } else {
            RepeatKind::OtherArgument
        };
        (self.key == earlier.key).then_some(repeat)
    }
}

impl OnceKey {
    /// The stored length of a key with a scope.
    pub(super) const SCOPED_BYTES: usize = KEY_PART_BYTES + 8;

    pub fn new(method: &str, once: &str, scope: Option<OnceScope>) -> Self {
        let unscoped = format!("{method}/{once}");
        let Some(OnceScope { caller, argument }) = scope else {
            return Self {
                key_part_len: unscoped.len(),
                stored_form: unscoped,
                unscoped: None,
            };
        };

        let hash = checksum::sha256_16(&[&caller, unscoped.as_bytes()]);
        let key = format!("#{}", codec::base64url(hash.split_at(12).0));
        // A call made by a queue job has the job's id as its `once` key, stored unscoped. So if
        // this key looks like a job id, do not match the unscoped form, or another caller could get
        // the job's result.
        let unscoped = JobId::parse(once).is_none().then_some(unscoped);
        Self {
            key_part_len: key.len(),
            stored_form: key + &codec::base64url(&argument),
            unscoped,
        }
    }

    /// Returns each form in which an archive may hold this key.
    pub(super) fn fingerprints(&self) -> Vec<Fingerprint> {
        self.unscoped
            .iter()
            .chain([&self.stored_form])
            .map(|stored| Fingerprint::of(stored))
            .collect()
    }

    /// Compares the arguments of this call and an earlier call, whose stored key is `earlier`.
    /// Returns `None` if the keys differ.
    pub fn compare(&self, earlier: &str) -> Option<RepeatKind> {
        if earlier == self.stored_form || self.unscoped.as_deref() == Some(earlier) {
            return Some(RepeatKind::SameArgument);
        }
        let has_argument = self.key_part_len < self.stored_form.len();
        (has_argument
            && earlier.get(..self.key_part_len) == self.stored_form.get(..self.key_part_len))
        .then_some(RepeatKind::OtherArgument)
    }
}

#[cfg(test)]
mod tests {
    use super::{OnceKey, OnceScope, RepeatKind};

    fn key(caller: &str, argument: &str) -> OnceKey {
        OnceKey::new(
            "book",
            "1",
            Some(OnceScope::new(caller.as_bytes(), Some(argument))),
        )
    }

    #[test]
    fn a_key_is_bound_to_its_caller_and_its_argument() {
        let first_key = key("van-1", r#"{"a":1,"b":2}"#).stored_form;

        assert_eq!(
            key("van-1", r#"{ "b": 2, "a": 1 }"#).compare(&first_key),
            Some(RepeatKind::SameArgument)
        );
        assert_eq!(
            key("van-1", r#"{"a":2,"b":2}"#).compare(&first_key),
            Some(RepeatKind::OtherArgument)
        );
        assert_eq!(key("van-2", r#"{"a":1,"b":2}"#).compare(&first_key), None);
    }

    #[test]
    fn an_unscoped_key_from_an_older_release_still_matches() {
        assert_eq!(
            key("van-1", "1").compare("book/1"),
            Some(RepeatKind::SameArgument)
        );
        assert_eq!(OnceKey::new("book", "1", None).compare("book/12"), None);
    }
}
