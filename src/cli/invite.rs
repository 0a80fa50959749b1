//! `ringfort invite ls` and `ringfort invite rm`.

use clap::Subcommand;
use hyper::Method;

use crate::client::Client;
use crate::output::Done;
use crate::{admin, output};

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
                let all = client.ask(Method::GET, "/v1/invites").await?;
                admin::list(&all, "invites", &["id", "by", "via", "made", "expires", "replaces"], as_json);
            }
            Self::Rm { id } => {
                client.ask(Method::DELETE, &format!("/v1/invites/{id}")).await?;
                output::note(format_args!("invite {id} is removed"));
            }
        }
        Ok(())
    }
}
