//! `ringfort app servers`: manages the addresses and secrets of the external servers that the
//! cluster's JavaScript app calls.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::client::{Client, escape};
use crate::output::{self, CommandResult, Failure};
use crate::secret;
use crate::table::{format_cell, print_table, text_or_empty};
use ringfort_apps::servers::{Address, TestResult};
use ringfort_apps::view::{AppServer, AppStatus};

#[derive(Subcommand, Debug)]
pub enum ServersCommand {
    /// List the servers
    #[command(visible_alias = "list")]
    Ls,
    /// Show one server
    Show {
        /// The server's name in app.toml
        name: String,
    },
    /// Set the address at which this cluster reaches a server
    Set(ServerArguments),
    /// Send a HEAD request to a server, and print the response status
    Test {
        /// The server's name in app.toml
        name: String,
    },
    /// Remove a server's address and secret
    #[command(visible_alias = "remove")]
    Rm {
        /// The server's name in app.toml
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct ServerArguments {
    /// The server's name in app.toml
    name: String,
    /// The base URL for the app's requests; changing the URL deletes the stored secret
    #[arg(value_name = "URL", required_unless_present = "remove")]
    address: Option<String>,
    /// A file with the secret to send with each request
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// The HTTP header that carries the secret [default: Authorization]
    #[arg(long, requires = "secret_file")]
    header: Option<String>,
    /// Remove the server's address and secret
    #[arg(long, conflicts_with_all = ["address", "secret_file"])]
    remove: bool,
}

pub(super) async fn run(
    client: &Client,
    command: Option<&ServersCommand>,
    as_json: bool,
) -> CommandResult {
    match command {
        None | Some(ServersCommand::Ls) => output::print_response(
            &json!(fetch_servers(client).await?),
            as_json,
            |servers: Vec<AppServer>| {
                let to_row = |server: AppServer| {
                    [
                        server.name,
                        text_or_empty(server.origin),
                        if server.has_secret { "yes" } else { "no" }.to_owned(),
                        text_or_empty(server.about),
                    ]
                };
                print_table(
                    servers,
                    ["SERVER", "ADDRESS", "SECRET", "ABOUT"],
                    to_row,
                    "the app declares no server",
                );
            },
        ),
        Some(ServersCommand::Show { name }) => {
            let server = fetch_servers(client)
                .await?
                .into_iter()
                .find(|server| server.name == *name);
            let server = server.ok_or_else(|| Failure::not_found("server", name))?;
            output::print_response(&json!(server), as_json, |server| {
                output::line(format_cell(&describe(&server)))
            })
        }
        Some(ServersCommand::Set(arguments)) => set(client, arguments).await,
        Some(ServersCommand::Test { name }) => {
            let response = client
                .request(Method::POST, &format!("{}/test", server_url_path(name)))
                .await?;
            output::print_response(&response, as_json, |TestResult { status }| {
                output::line(format_args!(
                    "server `{name}` responded with the status {status}"
                ));
            })
        }
        Some(ServersCommand::Rm { name }) => remove(client, name).await,
    }
}

pub(super) async fn set(
    client: &Client,
    ServerArguments {
        name,
        address,
        secret_file,
        header,
        ..
    }: &ServerArguments,
) -> CommandResult {
    let Some(url) = address.clone() else {
        return remove(client, name).await;
    };
    let secret = secret_file
        .as_deref()
        .map(secret::read_for_storage)
        .transpose()?;

    let address = Address {
        url,
        header: header.clone(),
        secret,
    };
    client.put(&server_url_path(name), &address).await?;
    output::note(format_args!("server `{name}` is set"));
    Ok(())
}

pub(super) fn describe(server: &AppServer) -> String {
    let secret_suffix = if server.has_secret {
        ", with a secret"
    } else {
        ""
    };
    let description = server
        .about
        .as_deref()
        .unwrap_or("This version does not declare it");
    format!(
        "{}: {}{secret_suffix}. {description}",
        server.name,
        server.origin.as_deref().unwrap_or("no address")
    )
}

async fn fetch_servers(client: &Client) -> Result<Vec<AppServer>, Failure> {
    Ok(client.get::<AppStatus>("/v1/app").await?.servers)
}

async fn remove(client: &Client, name: &str) -> CommandResult {
    client.delete(&server_url_path(name)).await.map(drop)
}

fn server_url_path(name: &str) -> String {
    format!("/v1/app/servers/{}", escape(name.as_bytes()))
}
