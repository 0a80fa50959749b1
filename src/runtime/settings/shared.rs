//! Shows and changes the cluster-wide settings.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Configuration, secrets};
use crate::caller::Caller;
use crate::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use crate::error::NodeError;
use crate::settings::{mail, release_keys};
use crate::worker;
use ringfort_config::Source;
use ringfort_config::shared::{self, GUARDS};
use ringfort_net::roots;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::settings::{MAIL_PASSWORD, MAIL_SERVER, S3_URL, SettingChanges};
use ringfort_proto::control::{Command, State};
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::refusal::{Reason, invalid_field};
use ringfort_proto::secret::Secret;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Setting")]
pub struct SettingView {
    pub key: String,
    /// The group of related settings that this setting belongs to.
    pub group: String,
    /// The value without any secrets in it. Null if the setting is not set, or is a password.
    pub value: Option<String>,
    pub is_set: bool,
    pub is_secret: bool,
    /// Whether only the owner of a machine may change this setting.
    pub is_for_owner: bool,
    pub default: String,
    pub help: String,
    /// The machines whose own configuration overrides this setting.
    pub locked: Vec<Lock>,
}

/// A value in one machine's own configuration that overrides a setting of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Lock {
    pub machine: String,
    pub value: String,
    /// Where the machine sets the value: `FILE:LINE`, or an environment variable.
    pub source: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Settings")]
pub struct SettingsView {
    pub settings: Vec<SettingView>,
    /// Machines that did not answer, so their overrides are unknown.
    pub unanswered: Vec<Unanswered>,
}

/// The side effects of changing settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeEffects {
    /// Whether a stored password was removed, because the change could have sent it to a different
    /// server. The password must then be set again.
    pub was_password_dropped: bool,
}

const MAIL_USER: &str = "mail_user";

fn invalid_value_error(key: &str, reason: impl std::fmt::Display) -> NodeError {
    invalid_field(key, reason).into()
}

fn unknown_setting_error(key: &str) -> NodeError {
    Reason::NotFound
        .because(shared::not_shared_message(key))
        .into()
}

/// Returns the settings to include in a backup. Omits passwords, URLs that contain a secret,
/// `hub_url` and `update_window`.
///
/// With `hub_url`, a restored cluster would report to the vendor under the original's identity.
/// With `update_window`, it could automatically install a release that the original had rolled
/// back.
pub fn settings_for_backup(state: &State) -> BTreeMap<String, String> {
    let settings = state
        .sections
        .settings
        .iter()
        .map(|(key, value)| (key.clone(), value.reveal().to_owned()));
    settings
        .filter(|(key, value)| {
            !["hub_url", "update_window"].contains(&key.as_str())
                && shared::redacted_value(key, value).as_ref() == Some(value)
        })
        .collect()
}

impl Configuration {
    /// All settings, each with the machines that override it.
    pub async fn view(&self) -> SettingsView {
        let (overrides_by_machine, unanswered) = self
            .cluster
            .query_all(DiagnosisQuery::SettingOverrides, DIAGNOSIS_TIMEOUT, async {
                self.local_overrides()
            })
            .await;
        let state = self.control.state();
        let to_setting_view = |(key, group): (&'static str, shared::KeyGroup)| {
            let value = state.sections.settings.get(key);
            let (default, help) = shared::default_and_help(key);
            SettingView {
                key: key.to_owned(),
                group: group.name.to_owned(),
                value: value.and_then(|value| shared::redacted_value(key, value.reveal())),
                is_set: value.is_some(),
                is_secret: shared::is_password(key),
                is_for_owner: group == GUARDS,
                default: default.to_owned(),
                help: help.to_owned(),
                locked: overrides_by_machine
                    .iter()
                    .filter_map(|overrides| overrides.get(key).cloned())
                    .collect(),
            }
        };
        SettingsView {
            settings: shared::keys().map(to_setting_view).collect(),
            unanswered,
        }
    }

    pub async fn setting_view(&self, key: &str) -> Result<SettingView, NodeError> {
        self.view()
            .await
            .settings
            .into_iter()
            .find(|setting| setting.key == key)
            .ok_or_else(|| unknown_setting_error(key))
    }

    /// Returns this machine's own values that override cluster-wide settings, by setting name.
    pub fn local_overrides(&self) -> BTreeMap<String, Lock> {
        let machine_config = self.machine.lock();
        let explicit_rows = machine_config
            .effective
            .rows()
            .filter(|row| *row.source != Source::Default);
        let overrides = explicit_rows.filter_map(|row| {
            let key = if row.key == "mail_password_file" {
                MAIL_PASSWORD
            } else {
                row.key
            };
            let machine = self.cluster.identity.name.clone();
            let value = shared::format_for_display(row.value);
            let source = row.source.to_string();
            let lock = Lock {
                machine,
                value,
                source,
            };
            shared::find_group(key).map(|_| (key.to_owned(), lock))
        });
        overrides.collect()
    }

    /// Changes several settings atomically. An empty value removes a setting.
    ///
    /// Fails without a change if any key or value is invalid. Only the machine's owner (the
    /// operating system user who owns the node) may change a security setting (the group `GUARDS`),
    /// or make a change that could reveal the secret in a stored URL.
    pub async fn set(
        &self,
        caller: &Caller,
        values: &[(&str, &str)],
    ) -> Result<ChangeEffects, NodeError> {
        let mut changes = SettingChanges::new();
        for (key, value) in values {
            changes.insert((*key).to_owned(), self.validate(caller, key, value).await?);
        }

        // The audit entry quotes the old values, so this node's copy of the settings must be
        // current.
        self.control.raft.catch_up().await?;
        let old_settings = self.control.state().sections.settings.clone();
        let is_machine_owner = caller.may(Need::NodeOwner);

        if !is_machine_owner
            && let Some((connection_setting, url_setting)) =
                secrets::find_revealing_change(&old_settings, &changes)
        {
            return Err(NodeError::conflict(format!(
                "{connection_setting}: it could reveal the secret in `{url_setting}`; unset `{url_setting}`, set `{connection_setting}`, and \
                 set `{url_setting}` again"
            )));
        }

        let dropped_password_keys =
            secrets::passwords_to_drop(&old_settings, &changes, is_machine_owner);
        let was_password_dropped = !dropped_password_keys.is_empty();
        changes.extend(
            dropped_password_keys
                .into_iter()
                .map(|key| (key.to_owned(), None)),
        );

        let text_of = |value: Option<&Secret>| value.map_or("", Secret::reveal).to_owned();
        if changes.contains_key(MAIL_SERVER) || changes.contains_key(MAIL_USER) {
            let new_value_of = |key| {
                text_of(
                    changes
                        .get(key)
                        .map_or(old_settings.get(key), Option::as_ref),
                )
            };
            mail::check_login_uses_tls(&new_value_of(MAIL_SERVER), &new_value_of(MAIL_USER))
                .map_err(|reason| invalid_value_error(MAIL_USER, reason))?;
        }

        let actual_changes = changes
            .iter()
            .filter(|(key, new_value)| old_settings.get(*key) != new_value.as_ref());
        let descriptions: Vec<_> = actual_changes
            .map(|(key, new_value)| {
                shared::describe_change(
                    key,
                    &text_of(old_settings.get(key)),
                    &text_of(new_value.as_ref()),
                )
            })
            .collect();
        if !descriptions.is_empty() {
            let format_level = changes
                .iter()
                .map(|(key, new_value)| shared::required_level(key, &text_of(new_value.as_ref())))
                .max()
                .unwrap_or_default();
            Box::pin(self.control.ensure_format_level(caller, format_level)).await?;
            let audit_text = format!("changes the settings: {}", descriptions.join("; "));
            self.control
                .submit_with_text(caller, audit_text, Command::ChangeSettings(changes))
                .await?;
            self.change_machine_config(|_| {});
        }
        Ok(ChangeEffects {
            was_password_dropped,
        })
    }

    /// Checks that `caller` may set `key` to `value`, and returns the value in its stored form.
    /// Returns `None` for an empty value, which removes the setting.
    async fn validate(
        &self,
        caller: &Caller,
        key: &str,
        value: &str,
    ) -> Result<Option<Secret>, NodeError> {
        let (key, group) = shared::keys()
            .find(|(known_key, _)| *known_key == key)
            .ok_or_else(|| unknown_setting_error(key))?;
        if group == GUARDS && !caller.may(Need::NodeOwner) {
            return Err(NodeError::Forbidden(format!(
                "`{key}` guards the machines from their admins, so only their owner sets it; nothing was changed; on one of \
                 the machines, run `sudo ringfort config set {key} VALUE`"
            )));
        }

        // Whitespace may be part of the mail password. Other values are trimmed, and their line
        // endings are normalized.
        let value = if key == MAIL_PASSWORD {
            value.to_owned()
        } else {
            ringfort_base::text::trim(value).replace("\r\n", "\n")
        };
        if value.is_empty() {
            return Ok(None);
        }

        let check_result = self
            .machine
            .lock()
            .effective
            .check_shared_value(key, &value);
        check_result.map_err(|reason| invalid_value_error(key, reason))?;
        mail::check_setting(key, &value).map_err(|reason| invalid_value_error(key, reason))?;

        let normalize = move || match key {
            // Replace file names with the keys in them, because the other machines do not have
            // those files.
            "update_keys" => release_keys::inline_key_files(&value)
                .map_err(|reason| invalid_value_error(key, reason)),
            _ if shared::is_pem(&value) && key.ends_with("_ca") => roots::load(Some(&value))
                .map(|_| value)
                .map_err(|reason| invalid_value_error(key, reason)),
            _ => Ok(value),
        };
        Ok(Some(Secret::new(
            worker::run_blocking("checking a setting", normalize).await?,
        )))
    }

    /// Restores settings from a backup, without overwriting any that this cluster has already set.
    /// Returns a label for each skipped setting.
    pub async fn restore(
        &self,
        caller: &Caller,
        backup_settings: &BTreeMap<String, String>,
    ) -> Result<Vec<String>, NodeError> {
        let state = self.control.state();
        let mut values_to_restore = Vec::new();
        let mut skipped_settings = Vec::new();

        let reveals_secret = |key: &String, value: &String| {
            let change = SettingChanges::from([(key.clone(), Some(Secret::new(value.clone())))]);
            !caller.may(Need::NodeOwner)
                && secrets::find_revealing_change(&state.sections.settings, &change).is_some()
        };
        // Restore no S3 setting if S3 is already configured. This restore may be reading its backup
        // from S3, and a new folder or region would redirect those reads.
        let has_s3 = state.sections.settings.contains_key(S3_URL);

        for (key, value) in backup_settings {
            let would_change_active_s3 = has_s3 && key.starts_with("backup_s3_");
            match state.sections.settings.get(key) {
                Some(current) if current.reveal() == value => {}
                // An admin can forge a backup. So a restored setting must pass the same checks as a
                // direct change.
                None if !would_change_active_s3
                    && !reveals_secret(key, value)
                    && self.validate(caller, key, value).await.is_ok() =>
                {
                    values_to_restore.push((key.as_str(), value.as_str()))
                }
                Some(_) | None => skipped_settings.push(format!("setting {key}")),
            }
        }

        if !values_to_restore.is_empty() {
            self.set(caller, &values_to_restore).await?;
        }
        Ok(skipped_settings)
    }
}
