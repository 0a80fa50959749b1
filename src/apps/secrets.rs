//! The values of `ctx.secret`. An admin sets them, and only the app's processes get them back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::manifest::{Manifest, NAME_RULE};
use crate::unsuitable_error;
use ringfort_proto::app::AppCommand;
use ringfort_proto::control::secret::Secret;
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;

/// Masking a shorter text would garble ordinary words.
const MASKED_BYTES_MIN: usize = 4;
const MASKED_PREFIX_BYTES_MIN: usize = 8;
const MASK: &str = "[secret]";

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

/// Sets or removes a secret. The manifest need not declare it yet, so that a site can prepare for the next version.
pub async fn set(control: &Control, caller: &Caller, name: &str, value: Option<Secret>) -> Result<(), NodeError> {
    if value.is_some() && check_bucket_name(name).is_err() {
        return Err(unsuitable_error(NAME_RULE));
    }
    let command = AppCommand::SetSecret { name: name.to_owned(), value };

    // A request that is refused anyway must not raise the format level.
    control.group.catch_up().await?;
    State::clone(&control.state()).apply_to_app(command.clone())?;
    control.submit(caller, Command::App(command)).await.map(drop)
}

/// A secret without what editors and browsers add: carriage returns, and white space at both ends.
#[must_use]
pub fn from_typed(text: &str) -> String {
    text.trim().replace("\r\n", "\n")
}

pub(crate) fn list(state: &State, manifest: Option<&Manifest>) -> Vec<AppSecret> {
    let values = &state.sections.app_secrets;
    let names = BTreeSet::from_iter(manifest.into_iter().flat_map(|it| it.secrets.keys()).chain(values.keys()));
    let view = |name: &String| AppSecret {
        name: name.clone(),
        about: manifest.and_then(|it| it.secrets.get(name)).map(|declared| declared.about.clone()),
        is_set: values.contains_key(name),
    };
    names.into_iter().map(view).collect()
}

/// Hides secrets in a text that the app has logged or thrown. It matches each line on its own, and also in JSON.
pub(crate) fn mask(secrets: &SecretValues, text: &str) -> String {
    let lines = secrets.values().flat_map(|secret| secret.reveal().lines()).filter(|it| it.len() >= MASKED_BYTES_MIN);
    let in_json = |line: &str| line.replace('\\', "\\\\").replace('"', "\\\"").replace('\t', "\\t");
    let mut patterns = Vec::from_iter(lines.flat_map(|line| [in_json(line), line.to_owned()]));
    // One secret may contain another.
    patterns.sort_by_key(|pattern| std::cmp::Reverse(pattern.len()));

    patterns.iter().fold(text.to_owned(), |text, pattern| {
        let text = text.replace(pattern, MASK);

        // The engine may have cut the text within a secret.
        let mut prefixes = (MASKED_PREFIX_BYTES_MIN..pattern.len()).rev().filter_map(|length| pattern.get(..length));
        prefixes.find_map(|prefix| Some(format!("{}{MASK}", text.strip_suffix(prefix)?))).unwrap_or(text)
    })
}

#[cfg(test)]
mod tests {
    use super::{Arc, Secret, mask};

    #[test]
    fn nested_escaped_and_cut_secrets_are_masked() {
        let values = [("account", "acme"), ("key", "acme-12345\t67890")];
        let secrets = Arc::new(values.map(|(name, value)| (name.to_owned(), Secret::new(value.to_owned()))).into());

        for text in ["is acme", "is acme-12345\t67890", "is acme-12345\\t67890", "is acme-1234"] {
            assert_eq!(mask(&secrets, text), "is [secret]", "{text}");
        }
    }
}
