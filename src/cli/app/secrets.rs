//! `ringfort app secrets`: manages the secrets that the cluster's JavaScript app reads with
//! `ctx.secret`.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde_json::json;

use crate::client::{Client, escape};
use crate::output::{self, CommandResult, Failure};
use crate::table::print_table;
use crate::{prompt, secret};
use ringfort_apps::secrets::{self, AppSecret, SetSecretRequest};
use ringfort_apps::view::AppStatus;
use ringfort_proto::app::SECRET_BYTES_MAX;
use ringfort_proto::secret::Secret;

/// The maximum size of a secret's file. It exceeds `SECRET_BYTES_MAX`, because UTF-16 encoding and
/// carriage returns can make the file larger than the secret that is stored.
const FILE_BYTES_MAX: usize = 3 * SECRET_BYTES_MAX;

#[derive(Subcommand, Debug)]
pub enum SecretsCommand {
    /// List the secrets, without their values
    #[command(visible_alias = "list")]
    Ls,
    /// Set a secret from a file, standard input or a prompt
    Set {
        /// The secret's name in app.toml
        name: String,
        /// A file with the value, which may have several lines
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Remove a secret
    #[command(visible_alias = "remove")]
    Rm {
        /// The secret's name in app.toml
        name: String,
    },
}

pub(super) async fn run(
    client: &Client,
    command: Option<&SecretsCommand>,
    as_json: bool,
) -> CommandResult {
    match command {
        None | Some(SecretsCommand::Ls) => {
            output::print_response(&json!(fetch_secrets(client).await?), as_json, print_secrets)
        }
        Some(SecretsCommand::Set { name, file }) => {
            let is_declared = fetch_secrets(client)
                .await?
                .iter()
                .any(|secret| secret.name == *name && secret.about.is_some());
            let value = Secret::new(secrets::normalize_input(&read_value(file.as_deref())?));
            client
                .put(&secret_url_path(name), &SetSecretRequest { value })
                .await?;

            let caveat = if is_declared {
                ""
            } else {
                ", but this version of the app does not declare it"
            };
            output::note(format_args!("secret `{name}` is set{caveat}"));
            Ok(())
        }
        Some(SecretsCommand::Rm { name }) => {
            client.delete(&secret_url_path(name)).await?;
            output::note(format_args!("secret `{name}` is removed"));
            Ok(())
        }
    }
}

fn read_value(file: Option<&Path>) -> Result<String, Failure> {
    if file.is_none() && std::io::stdin().is_terminal() {
        return prompt::read_hidden_line("value (one line; it is not shown): ");
    }

    if let Some(file) = file {
        secret::warn_if_world_readable(file);
    }
    secret::read_text(file.unwrap_or(Path::new("-")), FILE_BYTES_MAX)
}

fn print_secrets(secrets: Vec<AppSecret>) {
    let to_row = |secret: AppSecret| {
        let description = secret
            .about
            .unwrap_or_else(|| "No running app declares it".to_owned());
        [
            secret.name,
            if secret.is_set { "yes" } else { "no" }.to_owned(),
            description,
        ]
    };
    print_table(
        secrets,
        ["SECRET", "SET", "ABOUT"],
        to_row,
        "the app declares no secret",
    );
}

async fn fetch_secrets(client: &Client) -> Result<Vec<AppSecret>, Failure> {
    Ok(client.get::<AppStatus>("/v1/app").await?.secrets)
}

fn secret_url_path(name: &str) -> String {
    format!("/v1/app/secrets/{}", escape(name.as_bytes()))
}
