//! `ringfort standby` pairs this cluster with a standby, and changes their roles.

use std::path::Path;

use clap::{Args, Subcommand};
use hyper::Method;

use crate::client::Client;
use crate::output::{self, CommandResult, parse_response};
use crate::prompt;
use crate::transfer::{self, FileDownload};
use ringfort_api::standby::{PATH, UNSENT_PATH};
use ringfort_base::file::Privacy;
use ringfort_base::units;
use ringfort_features::site::view::Invited;
use ringfort_features::standby::view::{InviteRequest, LinkRequest, SiteRole, StandbyView};
use ringfort_proto::secret::Secret;

#[derive(Args, Debug)]
pub struct StandbyArguments {
    #[command(subcommand)]
    command: Option<StandbyCommand>,
}

#[derive(Subcommand, Debug)]
enum StandbyCommand {
    /// Show this site's role, and how far the standby is behind
    Show,
    /// On the primary: print the command that makes a new cluster its standby
    Invite {
        /// A URL at which the standby reaches this cluster; may be repeated [default: up to 16
        /// addresses of this cluster's machines]
        #[arg(long, value_name = "URL")]
        address: Vec<String>,
    },
    /// On a new cluster: become the standby of the cluster that created the invite
    Link {
        /// The last word of the command that `ringfort standby invite` printed
        invite: String,
        /// A URL at which the primary reaches this cluster; may be repeated [default: up to 16
        /// addresses of this cluster's machines]
        #[arg(long, value_name = "URL")]
        address: Vec<String>,
    },
    /// On the standby: take over from the running primary, without losing a write
    Switch,
    /// On the standby: take over from a lost primary
    Promote {
        /// Take over even if the primary responds
        #[arg(long)]
        force: bool,
    },
    /// On a former primary: save its unsent writes, and become the standby
    Rejoin,
    /// On a former primary: print the writes that the new primary never received, as JSON lines
    Unsent {
        /// Delete them instead
        #[arg(long)]
        drop: bool,
    },
    /// On the primary: serve again without an answer from the standby
    Continue,
    /// On the primary: remove the standby and any unused invite
    #[command(visible_alias = "remove")]
    Rm,
}

pub async fn run(client: &Client, arguments: &StandbyArguments, as_json: bool) -> CommandResult {
    let post = async |action: &str| {
        client
            .request(Method::POST, &format!("{PATH}/{action}"))
            .await
    };
    let response = match arguments.command.as_ref().unwrap_or(&StandbyCommand::Show) {
        StandbyCommand::Show => client.request(Method::GET, PATH).await?,
        StandbyCommand::Invite { address } => return invite(client, address, as_json).await,
        StandbyCommand::Link { invite, address } => {
            let request = LinkRequest {
                invite: Secret::new(invite.clone()),
                addresses: address.clone(),
            };
            let response = client.post(&format!("{PATH}/link"), &request).await?;
            output::note(
                "this site's machines restart now, and take the primary's users, tokens and authority",
            );
            response
        }
        StandbyCommand::Switch => {
            let view: StandbyView = client.get(PATH).await?;
            if !view.obstacles.is_empty() {
                view.obstacles.iter().for_each(output::note);
                prompt::confirm("Not everything will work on this site.", "switch")?;
            }
            let response = post("switch").await?;
            output::note("the former primary's machines restart now, and then follow this site");
            response
        }
        StandbyCommand::Promote { force } => {
            let view: StandbyView = client.get(PATH).await?;
            if let (SiteRole::Standby, Some(moment)) = (&view.role, &view.followed_until) {
                view.obstacles.iter().for_each(output::note);
                prompt::confirm(
                    &format!("This site takes over without the primary's writes after {moment}."),
                    "promote",
                )?;
            }
            if *force && matches!(view.role, SiteRole::Former | SiteRole::Rejoining) {
                prompt::confirm(
                    "This site serves again without the other site's writes, and ends the pair.",
                    "promote",
                )?;
            }
            post(&format!("promote?force={force}")).await?
        }
        StandbyCommand::Rejoin => post("rejoin").await?,
        StandbyCommand::Continue => post("continue").await?,
        StandbyCommand::Unsent { drop: false } => {
            return export_unsent(client).await;
        }
        StandbyCommand::Unsent { drop: true } => {
            prompt::confirm("This deletes the unsent writes.", "drop")?;
            client.delete(UNSENT_PATH).await?;
            output::note("the unsent writes are deleted");
            return Ok(());
        }
        StandbyCommand::Rm => {
            client.delete(PATH).await?;
            output::note(
                "this cluster has no standby and no invite now; erase the machines of a former standby",
            );
            return Ok(());
        }
    };

    if as_json {
        output::json(&response);
    } else {
        print_view(&parse_response(&response)?);
    }
    Ok(())
}

async fn invite(client: &Client, addresses: &[String], as_json: bool) -> CommandResult {
    let request = InviteRequest {
        addresses: addresses.to_vec(),
    };
    let response = client.post(&format!("{PATH}/invite"), &request).await?;
    if as_json {
        output::json(&response);
        return Ok(());
    }

    let Invited { line, expires } = parse_response(&response)?;
    output::note(format_args!(
        "Run this on a new cluster before {expires}. Keep it secret: it gives access to all data."
    ));
    output::line(line);
    Ok(())
}

async fn export_unsent(client: &Client) -> CommandResult {
    let download = FileDownload {
        request_path: UNSENT_PATH,
        file: Path::new("-"),
        label: "unsent writes",
        privacy: Privacy::Public,
        should_gzip: false,
    };
    transfer::download_file(client, download).await?;

    let view: StandbyView = client.get(PATH).await?;
    output::note(format_args!(
        "this site has {}",
        units::plural(view.unsent_keys, "unsent key", "unsent keys")
    ));
    Ok(())
}

fn print_view(view: &StandbyView) {
    let advice = match view.role {
        SiteRole::Unpaired if view.invite_expires.is_some() => {
            "; `ringfort standby rm` ends the invite"
        }
        SiteRole::Unpaired => "; begin with `ringfort standby invite`",
        SiteRole::Waiting => "; if that has not taken over, run `ringfort standby continue`",
        SiteRole::Switching => "; if that has broken off, run `ringfort standby continue`",
        SiteRole::Former => "; run `ringfort standby rejoin`",
        SiteRole::Primary | SiteRole::Rejoining | SiteRole::Standby | SiteRole::Newer(_) => "",
    };
    output::line(view.summary() + advice);

    if let Some(moment) = &view.taken_over_at {
        output::line(format_args!("the takeover was with the data of {moment}"));
    }
    if let Some(cluster) = &view.other_cluster {
        output::line(format_args!(
            "the other site is cluster {cluster}, at {}",
            view.other_addresses.join(", ")
        ));
    }
    for obstacle in &view.obstacles {
        output::line(format_args!("after a takeover, {obstacle}"));
    }
    if view.unsent_keys > 0 {
        let keys = units::plural(view.unsent_keys, "key", "keys");
        output::line(format_args!(
            "{keys} never reached the primary; export them with `ringfort standby unsent`"
        ));
    }
    if let Some(error) = &view.error {
        output::line(format_args!("the last attempt failed: {error}"));
    }
}
