//! Shows and changes the settings of the cluster.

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

/// The side effects of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeEffects {
    /// Whether a password was removed, because the address or certificate authority of its server
    /// has changed. The password must be set again.
    pub dropped_password: bool,
}

const MAIL_USER: &str = "mail_user";

fn invalid_value_error(key: &str, why: impl std::fmt::Display) -> NodeError {
    invalid_field(key, why).into()
}

fn unknown_setting_error(key: &str) -> NodeError {
    Reason::NotFound
        .because(shared::not_shared_message(key))
        .into()
}

/// The settings that a backup may hold. Passwords and addresses with a secret are left out. The
/// address of the vendor's hub is left out, because a restored copy of the cluster must not report
/// to the vendor as the original. The update window is left out, because a copy does not know which
/// versions were rolled back.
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
        let (responses, unanswered) = self
            .cluster
            .ask_all(DiagnosisQuery::SettingOverrides, DIAGNOSIS_TIMEOUT, async {
                self.local_overrides()
            })
            .await;
        let state = self.control.state();
        let view = |(key, group): (&'static str, shared::KeyGroup)| {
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
                locked: responses
                    .iter()
                    .filter_map(|overrides| overrides.get(key).cloned())
                    .collect(),
            }
        };
        SettingsView {
            settings: shared::keys().map(view).collect(),
            unanswered,
        }
    }

    pub async fn view_of(&self, key: &str) -> Result<SettingView, NodeError> {
        self.view()
            .await
            .settings
            .into_iter()
            .find(|setting| setting.key == key)
            .ok_or_else(|| unknown_setting_error(key))
    }

    /// The settings of the cluster that this machine's own configuration overrides.
    pub fn local_overrides(&self) -> BTreeMap<String, Lock> {
        let machine = self.machine.lock();
        let explicit_rows = machine
            .in_force
            .rows()
            .filter(|row| *row.source != Source::Default);
        let overrides = explicit_rows.filter_map(|row| {
            let key = if row.key == "mail_password_file" {
                MAIL_PASSWORD
            } else {
                row.key
            };
            let machine = self.cluster.identity.name.clone();
            let value = shared::short(row.value);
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

    /// Changes several settings at once. An empty value removes a setting. Nothing changes if any
    /// key or value is invalid, or if the caller is not the machine's owner and a key is reserved
    /// for the owner.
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
        let is_owner = caller.may(Need::NodeOwner);

        if !is_owner
            && let Some((route_setting, address)) =
                secrets::find_revealing_change(&old_settings, &changes)
        {
            return Err(NodeError::conflict(format!(
                "{route_setting}: it could reveal the secret in `{address}`; unset `{address}`, set `{route_setting}`, and \
                 set `{address}` again"
            )));
        }

        let dropped_keys = secrets::passwords_to_drop(&old_settings, &changes, is_owner);
        let dropped_password = !dropped_keys.is_empty();
        changes.extend(dropped_keys.into_iter().map(|key| (key.to_owned(), None)));

        let text_of = |value: Option<&Secret>| value.map_or("", Secret::reveal).to_owned();
        if changes.contains_key(MAIL_SERVER) || changes.contains_key(MAIL_USER) {
            let new_value_of = |key| {
                text_of(
                    changes
                        .get(key)
                        .map_or(old_settings.get(key), Option::as_ref),
                )
            };
            mail::check_login(&new_value_of(MAIL_SERVER), &new_value_of(MAIL_USER))
                .map_err(|why| invalid_value_error(MAIL_USER, why))?;
        }

        let actual_changes = changes
            .iter()
            .filter(|(key, new)| old_settings.get(*key) != new.as_ref());
        let descriptions: Vec<_> = actual_changes
            .map(|(key, new)| {
                shared::describe_change(
                    key,
                    &text_of(old_settings.get(key)),
                    &text_of(new.as_ref()),
                )
            })
            .collect();
        if !descriptions.is_empty() {
            let level = changes
                .iter()
                .map(|(key, new)| shared::required_level(key, &text_of(new.as_ref())))
                .max()
                .unwrap_or_default();
            Box::pin(self.control.require_level(caller, level)).await?;
            let audit_text = format!("changes the settings: {}", descriptions.join("; "));
            self.control
                .submit_with_text(caller, audit_text, Command::ChangeSettings(changes))
                .await?;
            self.change_machine_config(|_| {});
        }
        Ok(ChangeEffects { dropped_password })
    }

    /// Validates a value, and returns it in its stored form.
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

        // Whitespace may be part of a password. Other values are trimmed, and their line ends are
        // normalized.
        let value = if key == MAIL_PASSWORD {
            value.to_owned()
        } else {
            ringfort_base::text::trim(value).replace("\r\n", "\n")
        };
        if value.is_empty() {
            return Ok(None);
        }

        let check_result = self.machine.lock().in_force.check_shared_value(key, &value);
        check_result.map_err(|why| invalid_value_error(key, why))?;
        mail::check_setting(key, &value).map_err(|why| invalid_value_error(key, why))?;

        let normalize = move || match key {
            // Replace file names with the keys in them, because the other machines do not have
            // those files.
            "update_keys" => {
                release_keys::inline_key_files(&value).map_err(|why| invalid_value_error(key, why))
            }
            _ if shared::is_pem(&value) && key.ends_with("_ca") => roots::load(Some(&value))
                .map(|_| value)
                .map_err(|why| invalid_value_error(key, why)),
            _ => Ok(value),
        };
        Ok(Some(Secret::new(
            worker::block("checking a setting", normalize).await?,
        )))
    }

    /// Restores the settings from a backup that are unset in this cluster. Returns the names of the
    /// settings that were not restored.
    pub async fn restore(
        &self,
        caller: &Caller,
        backup_settings: &BTreeMap<String, String>,
    ) -> Result<Vec<String>, NodeError> {
        let state = self.control.state();
        let mut values = Vec::new();
        let mut skipped = Vec::new();

        let reveals_secret = |key: &String, value: &String| {
            let change = SettingChanges::from([(key.clone(), Some(Secret::new(value.clone())))]);
            !caller.may(Need::NodeOwner)
                && secrets::find_revealing_change(&state.sections.settings, &change).is_some()
        };
        // If S3 is configured, no S3 setting is restored. The restore may be reading from that
        // storage, and setting a folder or region would change its address.
        let has_s3 = state.sections.settings.contains_key(S3_URL);

        for (key, value) in backup_settings {
            let is_s3_in_use = has_s3 && key.starts_with("backup_s3_");
            match state.sections.settings.get(key) {
                Some(current) if current.reveal() == value => {}
                // An admin can forge a backup, so a restored setting must pass the same checks as a
                // setting that the admin changes directly.
                None if !is_s3_in_use
                    && !reveals_secret(key, value)
                    && self.validate(caller, key, value).await.is_ok() =>
                {
                    values.push((key.as_str(), value.as_str()))
                }
                Some(_) | None => skipped.push(format!("setting {key}")),
            }
        }

        if !values.is_empty() {
            self.set(caller, &values).await?;
        }
        Ok(skipped)
    }
}
