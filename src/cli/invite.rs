//! `ringfort invite`: creates, lists and removes invites. An invite is a single-use token that lets
//! a new machine join the cluster.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::Client;
use crate::output::{CommandResult, Failure, parse_response};
use crate::table::print_tuple_table;
use crate::{cluster, output};
use ringfort_api::cluster::{CreateInviteRequest, Invites};
use ringfort_base::user_file;
use ringfort_cluster::join::Invitation;

#[derive(Args, Debug)]
pub struct InviteArguments {
    #[command(subcommand)]
    command: Option<InviteCommand>,
    #[command(flatten)]
    options: CreateArguments,
}

#[derive(Subcommand, Debug)]
enum InviteCommand {
    /// Create an invite, and print the command to run on the new machine (the default subcommand)
    Create(CreateArguments),
    /// List the invites that are still valid
    #[command(visible_alias = "list")]
    Ls,
    /// Show one invite, without its token
    Show {
        /// The invite's number, as `ringfort invite ls` prints it
        id: u64,
    },
    /// Remove an invite, so that no machine can join with it
    #[command(visible_alias = "remove")]
    Rm {
        /// The invite's number, as `ringfort invite ls` prints it
        id: u64,
    },
}

#[derive(Args, Debug, Default, PartialEq)]
struct CreateArguments {
    /// How long the invite is valid, at most 7d [default: 24h]
    #[arg(long)]
    ttl: Option<String>,
    /// Write the token to this new file, for `--join @FILE`, instead of printing the join command
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Do nothing if the file named by --save already contains a token
    #[arg(long, requires = "save")]
    if_missing: bool,
}

pub async fn run(client: &Client, arguments: &InviteArguments, as_json: bool) -> CommandResult {
    match &arguments.command {
        None => create(client, &arguments.options, as_json).await,
        Some(InviteCommand::Create(_)) if arguments.options != CreateArguments::default() => Err(
            Failure::usage("write the options after `create`; nothing was changed"),
        ),
        Some(InviteCommand::Create(options)) => create(client, options, as_json).await,
        Some(InviteCommand::Ls) => {
            client
                .get_and_print("/v1/invites", as_json, print_invites)
                .await
        }
        Some(InviteCommand::Show { id }) => {
            let Invites { invites } = client.get("/v1/invites").await?;
            let invite = invites
                .iter()
                .find(|invite| invite.id == *id)
                .ok_or_else(|| Failure::not_found("invite", id))?;
            output::print_response(&json!(invite), as_json, |invite| {
                print_invites(Invites {
                    invites: vec![invite],
                })
            })
        }
        Some(InviteCommand::Rm { id }) => {
            client.delete(&format!("/v1/invites/{id}")).await?;
            output::note(format_args!("invite {id} is removed"));
            Ok(())
        }
    }
}

async fn create(client: &Client, arguments: &CreateArguments, as_json: bool) -> CommandResult {
    let has_saved_token = |path: &PathBuf| path.metadata().is_ok_and(|metadata| metadata.len() > 0);
    if arguments.if_missing && arguments.save.as_ref().is_some_and(has_saved_token) {
        return Ok(());
    }

    let ttl = arguments.ttl.clone().unwrap_or_else(|| "24h".to_owned());
    let request = CreateInviteRequest {
        ttl: ttl.into(),
        replaced_node: None,
        gone_for_good: false,
    };
    let invitation: Invitation = parse_response(&client.post("/v1/invites", &request).await?)?;

    let Some(path) = &arguments.save else {
        cluster::print_invite(invitation, as_json);
        return Ok(());
    };
    user_file::write_new_secret(path, invitation.token.as_bytes())
        .map_err(|error| Failure::io(path.display(), &error))
}

fn print_invites(Invites { invites }: Invites) {
    let columns = ["ID", "BY", "VIA", "MADE", "EXPIRES", "REPLACES"];
    print_tuple_table(invites, &columns, |invite| {
        (
            invite.id,
            invite.by,
            invite.via,
            invite.made,
            invite.expires,
            invite.replaces,
        )
    });
}
