//! Implements `ringfort config set` and the related commands, which manage the cluster-wide
//! settings. The setting `may_call` is the allowlist of servers to which the cluster may make
//! outbound calls.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Subcommand;
use hyper::Method;

use crate::client::{Client, escape};
use crate::output::{CommandResult, Failure, parse_response};
use crate::table::{format_cell, print_table};
use crate::{output, prompt, secret};
use ringfort_api::settings::{PutSettingRequest, SettingChanged, SettingsTestResult};
use ringfort_base::exit::Exit;
use ringfort_base::proxy;
use ringfort_config::shared;
use ringfort_diagnostics::contacts::{Contact, ContactList};
use ringfort_diagnostics::trial::Trial;
use ringfort_proto::control::settings::{MAIL_PASSWORD, VALUE_BYTES_MAX};
use ringfort_proto::control::settings::{OIDC_SECRET, S3_SECRET};
use ringfort_runtime::settings::release_keys;
use ringfort_runtime::settings::shared::{Lock, SettingView, SettingsView};

#[derive(Subcommand, Debug)]
pub enum SettingCommand {
    /// Change a setting on all machines at once
    Set {
        /// The setting, such as backup_dir or mail_to; `config ls` lists all settings
        key: String,
        /// The new value; separate the entries of a list with commas. Omit it for mail_password,
        /// oidc_secret and backup_s3_secret, which are prompted for or read from standard input
        #[arg(allow_hyphen_values = true)]
        value: Option<String>,
        /// Read the value from this file, such as a PEM file for mail_ca
        #[arg(long, value_name = "FILE", conflicts_with = "value")]
        file: Option<PathBuf>,
    },
    /// Add an entry to a cluster setting that holds a list; the existing entries are unchanged
    Add {
        /// The list setting
        #[arg(value_parser = ["may_call", "update_keys"])]
        key: String,
        /// HOST:PORT for may_call, or the path of a public key file for update_keys
        value: String,
    },
    /// Remove a setting of the cluster, so that its default applies
    #[command(visible_aliases = ["remove", "unset"])]
    Rm {
        /// The setting
        key: String,
    },
    /// Print one setting of the cluster
    Get {
        /// The setting
        key: String,
    },
    /// List the settings of the cluster, and the machines that override them locally
    #[command(visible_alias = "list")]
    Ls,
    /// List every address that the cluster may contact
    Contacts,
    /// Test a group of settings on every machine
    Test {
        /// The group, or any setting in it. The groups are backups, s3, mail, hub, support,
        /// updates, snmp, address, web, cors, calls, syslog, oidc and guards
        group: String,
    },
}

fn abbreviated_value(setting: &SettingView) -> String {
    match &setting.value {
        Some(value) => shared::format_for_display(value),
        None if setting.is_set => "(set, and never shown)".to_owned(),
        None => setting.default.clone(),
    }
}

fn print_local_overrides(setting: &SettingView) {
    for Lock {
        machine,
        value,
        source,
    } in &setting.locked
    {
        output::note(format_cell(&format!(
            "{machine} keeps its own value, {value}, from {source}"
        )));
    }
}

fn setting_path(key: &str) -> String {
    format!("/v1/settings/{}", escape(key.as_bytes()))
}

pub async fn run(client: &Client, command: &SettingCommand, as_json: bool) -> CommandResult {
    match command {
        SettingCommand::Set { key, value, file } => {
            let value = read_setting_value(key, value.as_deref(), file.as_ref())?.into();
            output::print_response(
                &client
                    .put(&setting_path(key), &PutSettingRequest { value })
                    .await?,
                as_json,
                print_change,
            )?;

            if key == "may_call" {
                warn_of_blocked_contacts(client).await;
            }
            Ok(())
        }
        SettingCommand::Add { key, value } => {
            add_to_list_setting(
                client,
                key,
                &read_setting_value(key, Some(value), None)?,
                as_json,
            )
            .await
        }
        SettingCommand::Rm { key } => output::print_response(
            &client.delete(&setting_path(key)).await?,
            as_json,
            print_change,
        ),
        SettingCommand::Get { key } => {
            client
                .get_and_print(&setting_path(key), as_json, print_setting)
                .await
        }
        SettingCommand::Contacts => {
            client
                .get_and_print("/v1/contacts", as_json, print_contacts)
                .await
        }
        SettingCommand::Ls => {
            client
                .get_and_print("/v1/settings", as_json, print_settings)
                .await
        }
        SettingCommand::Test { group } => {
            let response = client
                .request(Method::POST, &format!("{}/test", setting_path(group)))
                .await?;
            output::print_response(&response, as_json, print_test_results)?;

            if parse_response::<SettingsTestResult>(&response)?.all_passed {
                Ok(())
            } else {
                Err(Failure::new(Exit::CheckFailed, "the test failed"))
            }
        }
    }
}

pub(crate) fn parse_host_and_port(text: &str) -> Result<String, &'static str> {
    proxy::host_and_port(text.trim())
        .map(|_| text.trim().to_owned())
        .ok_or("write HOST:PORT, such as erp.example:443")
}

/// Adds `servers` to the setting `may_call`, for `ringfort install`. The existing entries are kept,
/// because the new machine may have joined a cluster that depends on them.
pub(crate) async fn add_to_may_call(client: &Client, servers: &[String]) -> CommandResult {
    if servers.is_empty() {
        return Ok(());
    }
    add_to_list_setting(client, "may_call", &servers.join(","), false).await
}

async fn add_to_list_setting(
    client: &Client,
    key: &str,
    new_entries: &str,
    as_json: bool,
) -> CommandResult {
    let add_entries = |current_setting: SettingView| {
        let old_entries = current_setting.value.unwrap_or_default();
        let all_entries: BTreeSet<&str> = old_entries
            .split(',')
            .chain(new_entries.split(','))
            .map(str::trim)
            .filter(|entry| !entry.is_empty())
            .collect();
        Ok(PutSettingRequest {
            value: all_entries.into_iter().collect(),
        })
    };

    let (_, response) = client.update(&setting_path(key), add_entries).await?;
    output::print_response(&response, as_json, print_change)
}

/// Warns of each address that the cluster needs to call but `may_call` does not allow.
/// `ringfort config set may_call` replaces the whole list, so the user can easily drop an entry by
/// mistake.
async fn warn_of_blocked_contacts(client: &Client) {
    let Ok(ContactList { contacts, .. }) = client.get("/v1/contacts").await else {
        return;
    };

    for Contact {
        address, purpose, ..
    } in contacts.iter().filter(|contact| !contact.allowed)
    {
        output::note(format_cell(&format!(
            "warning: {purpose} needs {address}, which is not in the list"
        )));
    }
}

fn read_setting_value(
    key: &str,
    value: Option<&str>,
    file: Option<&PathBuf>,
) -> Result<String, Failure> {
    let bad_value_failure =
        |reason: String| Failure::bad_data(format!("{reason}; nothing was changed"));
    let value = match (key, value, file) {
        (MAIL_PASSWORD | OIDC_SECRET | S3_SECRET, None, None) => {
            let password = prompt::ask_new_password()?;
            if password.is_empty() {
                return Err(bad_value_failure("the password is empty".to_owned()));
            }
            password
        }
        (MAIL_PASSWORD | OIDC_SECRET | S3_SECRET, None, Some(file)) => {
            secret::read_first_line(file)?.reveal().clone()
        }
        (_, Some(value), _) => {
            if shared::is_password(key) {
                output::note(
                    "other users of this machine can read an argument; leave the password out to be asked for it",
                );
            }
            value.to_owned()
        }
        (_, None, Some(file)) => secret::read_text(file, VALUE_BYTES_MAX)?,
        (_, None, None) => {
            return Err(Failure::usage(format!(
                "give a value or --file; `ringfort config unset {key}` removes the setting"
            )));
        }
    };

    // For `update_keys`, the user gives the paths of files with public keys that verify upgrades.
    // Send the contents of those files instead of the paths, because the node may lack permission
    // to read this user's files.
    if key == "update_keys" {
        release_keys::inline_key_files(&value).map_err(|error| bad_value_failure(error.to_string()))
    } else {
        Ok(value)
    }
}

fn print_change(
    SettingChanged {
        setting,
        was_password_removed,
    }: SettingChanged,
) {
    output::note(format_args!(
        "{} is {}",
        setting.key,
        if setting.is_set {
            "set for the cluster"
        } else {
            "not set any more"
        }
    ));
    print_local_overrides(&setting);

    if was_password_removed && setting.group == "oidc" {
        output::note(
            "the client's secret was for the old issuer, so it is removed; set it with `ringfort config set oidc_secret`",
        );
    } else if was_password_removed && setting.group == "s3" {
        output::note(
            "the secret key was for the old address, so it is removed; set it with `ringfort config set backup_s3_secret`",
        );
    } else if was_password_removed {
        output::note(
            "the password was for the old relay and its authority, so it is removed; set it with `ringfort config set mail_password`",
        );
    }
}

fn print_setting(setting: SettingView) {
    output::line(
        setting
            .value
            .clone()
            .unwrap_or_else(|| abbreviated_value(&setting)),
    );
    print_local_overrides(&setting);
}

fn print_settings(view: SettingsView) {
    let to_row = |setting: SettingView| {
        let value = abbreviated_value(&setting);
        let overriding_machines = setting
            .locked
            .iter()
            .map(|local_override| local_override.machine.as_str())
            .collect::<Vec<_>>()
            .join(", ");
        [
            setting.group,
            setting.key,
            value,
            if setting.is_set { "cluster" } else { "default" }.to_owned(),
            overriding_machines,
        ]
    };
    print_table(
        view.settings,
        ["GROUP", "KEY", "VALUE", "FROM", "LOCKED ON"],
        to_row,
        "",
    );
    crate::monitoring::note_missing_machines(&view.unanswered);
}

fn print_contacts(contact_list: ContactList) {
    let to_row = |contact: Contact| {
        [
            contact.address.clone(),
            contact.route(),
            contact.describe_machines(),
            contact.purpose,
        ]
    };
    print_table(
        contact_list.contacts,
        ["ADDRESS", "ROUTE", "FROM", "FOR"],
        to_row,
        "the cluster contacts no address",
    );
    crate::monitoring::note_missing_machines(&contact_list.unanswered);
}

fn print_test_results(result: SettingsTestResult) {
    let to_row = |machine_result: Trial| {
        [
            machine_result.machine,
            if machine_result.ok { "ok" } else { "failed" }.to_owned(),
            machine_result.text,
        ]
    };
    print_table(
        result.machine_results,
        ["MACHINE", "RESULT", "DETAILS"],
        to_row,
        "",
    )
}
