//! `ringfort invite ls` and `ringfort invite rm`.

use clap::Subcommand;
use hyper::Method;

use crate::client::Client;
use crate::output;
use crate::output::Done;
use crate::table::print_fields;
use ringfort_api::cluster::Invites;

/// The subcommands of `ringfort invite`.
#[derive(Subcommand, Debug)]
pub(super) enum InviteCommand {
    /// List the invites that can still add a machine
    #[command(visible_alias = "list")]
    Ls,
    /// Remove an invite, so that no machine can join with it
    #[command(visible_alias = "remove")]
    Rm {
        /// Its number in `ringfort invite ls`
        id: u64,
    },
}

impl InviteCommand {
    pub(super) async fn run(&self, client: &Client, as_json: bool) -> Done {
        match self {
            Self::Ls => {
                output::answer(&client.ask(Method::GET, "/v1/invites").await?, as_json, |Invites { invites }| {
                    let head = ["ID", "BY", "VIA", "MADE", "EXPIRES", "REPLACES"];
                    print_fields(invites, &head, |it| (it.id, it.by, it.via, it.made, it.expires, it.replaces));
                })?
            }
            Self::Rm { id } => {
                client.ask(Method::DELETE, &format!("/v1/invites/{id}")).await?;
                output::note(format_args!("invite {id} is removed"));
            }
        }
        Ok(())
    }
}
