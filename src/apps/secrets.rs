//! Sets and lists the app's secrets, and masks them in the app's output. An admin sets the secrets.
//! Only the app's code can read them, with the JavaScript function `ctx.secret`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::manifest::{Manifest, NAME_RULE};
use crate::rejection_error;
use ringfort_proto::app::AppCommand;
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::secret::Secret;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;

/// A secret, or a line of one, is masked only if it has at least this many bytes. Masking shorter
/// strings would garble ordinary words.
const MASKED_BYTES_MIN: usize = 4;
/// A truncated secret is masked if at least this many of its bytes remain.
const MASKED_PREFIX_BYTES_MIN: usize = 8;
/// The maximum number of secret values to mask, counting both current and replaced values.
const MASKED_VALUES_MAX: usize = 256;
const MASK: &str = "[secret]";
const ELLIPSIS: &str = "…";

pub(crate) type SecretValues = Arc<BTreeMap<String, Secret>>;

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetSecretRequest {
    /// Text of at most 8 KiB.
    pub value: Secret,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppSecret {
    pub name: String,
    /// The secret's description in the manifest; null if the manifest does not declare it.
    pub about: Option<String>,
    pub is_set: bool,
}

/// Sets or removes a secret. The manifest need not declare the secret yet, so that an admin can
/// prepare for the app's next version.
pub async fn set(
    control: &Control,
    caller: &Caller,
    name: &str,
    value: Option<Secret>,
) -> Result<(), NodeError> {
    if value.is_some() && check_bucket_name(name).is_err() {
        return Err(rejection_error(NAME_RULE));
    }
    let command = AppCommand::SetSecret {
        name: name.to_owned(),
        value,
    };

    // Validate the command on a copy of the state first. Submitting the command may raise the
    // cluster's data format level, and an invalid request must not have that side effect.
    control.raft.catch_up().await?;
    State::clone(&control.state()).apply_to_app(command.clone())?;
    control
        .submit(caller, Command::App(command))
        .await
        .map(drop)
}

/// Removes the characters that editors and browsers add to a typed secret: the CR of each CR LF,
/// and leading and trailing white space.
pub fn normalize_input(text: &str) -> String {
    text.trim().replace("\r\n", "\n")
}

pub(crate) fn list(state: &State, manifest: Option<&Manifest>) -> Vec<AppSecret> {
    let stored_secrets = &state.sections.app_secrets;
    let names = BTreeSet::from_iter(
        manifest
            .into_iter()
            .flat_map(|manifest| manifest.secrets.keys())
            .chain(stored_secrets.keys()),
    );
    let to_view = |name: &String| AppSecret {
        name: name.clone(),
        about: manifest
            .and_then(|manifest| manifest.secrets.get(name))
            .map(|declared| declared.description.clone()),
        is_set: stored_secrets.contains_key(name),
    };
    names.into_iter().map(to_view).collect()
}

/// Masks secrets in the log lines and errors of one app process. A replaced secret stays masked,
/// because the process may still hold it and it is often still valid.
#[derive(Default)]
pub(crate) struct SecretMask {
    /// The current and the replaced secrets, oldest first.
    values: Vec<Secret>,
    /// The strings to mask: each line of each value, both plain and JSON-escaped. They are sorted
    /// longest first, because one secret may contain another.
    patterns: Vec<String>,
}

impl SecretMask {
    /// Adds the current secrets to the values to mask.
    pub(crate) fn add(&mut self, current_secrets: &SecretValues) {
        self.values.retain(|known_secret| {
            !current_secrets
                .values()
                .any(|secret| secret == known_secret)
        });
        self.values.extend(current_secrets.values().cloned());
        self.values
            .drain(..self.values.len().saturating_sub(MASKED_VALUES_MAX));

        let lines = self
            .values
            .iter()
            .flat_map(|secret| secret.reveal().lines())
            .filter(|line| line.len() >= MASKED_BYTES_MIN);
        let json_escape = |line: &str| {
            line.replace('\\', "\\\\")
                .replace('"', "\\\"")
                .replace('\t', "\\t")
        };
        self.patterns = Vec::from_iter(lines.flat_map(|line| [json_escape(line), line.to_owned()]));
        self.patterns
            .sort_by_key(|pattern| std::cmp::Reverse(pattern.len()));
    }

    pub(crate) fn apply(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for pattern in &self.patterns {
            // Also mask a truncated secret: a prefix of it at the end of the text or before an
            // ellipsis. The JavaScript engine cuts off long texts, and `console.log` shortens
            // nested strings with an ellipsis.
            let masked = text.replace(pattern, MASK);
            let parts = masked
                .split(ELLIPSIS)
                .map(|part| mask_truncated_secret(part, pattern));
            text = Vec::from_iter(parts).join(ELLIPSIS);
        }
        text
    }
}

fn mask_truncated_secret(text: &str, pattern: &str) -> String {
    let prefix_lengths = MASKED_PREFIX_BYTES_MIN..=pattern.len().min(text.len());
    let text_before_secret = prefix_lengths
        .rev()
        .find_map(|length| text.strip_suffix(pattern.get(..length)?));
    text_before_secret.map_or_else(
        || text.to_owned(),
        |text_before_secret| format!("{text_before_secret}{MASK}"),
    )
}

#[cfg(test)]
mod tests {
    use super::{Arc, Secret, SecretMask, SecretValues};

    fn secrets<const N: usize>(values: [(&str, &str); N]) -> SecretValues {
        Arc::new(
            values
                .map(|(name, value)| (name.to_owned(), Secret::new(value.to_owned())))
                .into(),
        )
    }

    #[test]
    fn nested_escaped_and_truncated_secrets_are_masked() {
        let mut mask = SecretMask::default();
        mask.add(&secrets([
            ("account", "acme"),
            ("key", "acme-12345\t67890"),
        ]));

        for text in [
            "is acme",
            "is acme-12345\t67890",
            "is acme-12345\\t67890",
            "is acme-1234",
        ] {
            assert_eq!(mask.apply(text), "is [secret]", "{text}");
        }
        assert_eq!(
            mask.apply("{ a: acme-1234…, b: [1, …] }"),
            "{ a: [secret]…, b: [1, …] }"
        );
    }

    #[test]
    fn a_replaced_secret_stays_masked() {
        let mut mask = SecretMask::default();
        mask.add(&secrets([("key", "the old value")]));
        mask.add(&secrets([("key", "the new value")]));

        assert_eq!(
            mask.apply("the old value, the new value"),
            "[secret], [secret]"
        );
    }
}
