//! `ringfort site` manages the link that replicates buckets between this cluster and a second
//! cluster. Each of the two clusters is called a site.

use clap::{Args, Subcommand};
use hyper::Method;

use crate::client::{Client, parse_flag_value};
use crate::output::{self, CommandResult, Failure, parse_response};
use crate::table::text_or_empty;
use ringfort_base::exit::Exit;
use ringfort_features::site::view::{
    Backlog, Comparison, InviteRequest, Invited, LinkRequest, NOT_SHARED, SiteView,
};
use ringfort_proto::secret::Secret;

const DIRECTIONS: [&str; 3] = ["both", "send", "receive"];

#[derive(Subcommand, Debug)]
pub enum SiteCommand {
    /// Create an invite, and print the command that the other cluster runs to link to this cluster
    Invite(InviteArguments),
    /// Link this cluster to the cluster that created the invite
    Link(LinkArguments),
    /// Show the link, with its backlog and last error
    Show,
    /// Check whether both sites hold the same values; exit with 3 if they differ
    Compare,
    /// Send all keys of the linked buckets again
    Copy,
    /// Remove the link and any unused invite from this site; the buckets are not deleted
    #[command(visible_alias = "remove")]
    Rm {
        /// Remove the link even if some changes have not been sent yet
        #[arg(long)]
        accept_loss: bool,
    },
}

#[derive(Args, Debug)]
pub struct InviteArguments {
    /// A bucket to link; repeat the option, or separate names with commas
    #[arg(long, value_delimiter = ',')]
    bucket: Vec<String>,
    /// Whether this cluster sends changes, receives them, or both [default: both]
    #[arg(long, value_parser = DIRECTIONS)]
    direction: Option<String>,
    /// A URL at which the other site reaches this cluster; may be repeated [default: up to 16
    /// addresses of this cluster's machines]
    #[arg(long, value_name = "URL")]
    address: Vec<String>,
    /// How long the invite is valid [default: 1h]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<String>,
    /// Raise an alarm if a change remains unsent, or the link is down, for longer than this
    /// [default: 5m]
    #[arg(long, value_name = "DURATION")]
    behind: Option<String>,
}

#[derive(Args, Debug)]
pub struct LinkArguments {
    /// The invite token: the last word of the command that `ringfort site invite` printed
    invite: String,
    /// The buckets to link; must match the invite
    #[arg(long, value_delimiter = ',', required = true)]
    bucket: Vec<String>,
    /// Whether this cluster sends changes, receives them, or both; use the value in the command
    /// that `ringfort site invite` printed
    #[arg(long, value_parser = DIRECTIONS)]
    direction: String,
    /// A URL at which this cluster reaches the other site; may be repeated [default: as in the
    /// invite]
    #[arg(long, value_name = "URL")]
    address: Vec<String>,
    /// Link a bucket even if it already has values at both sites
    #[arg(long)]
    merge: bool,
}

pub async fn run(client: &Client, command: &SiteCommand, as_json: bool) -> CommandResult {
    let response = match command {
        SiteCommand::Invite(InviteArguments {
            bucket,
            direction,
            address,
            ttl,
            behind,
        }) => {
            let request = InviteRequest {
                buckets: bucket.clone(),
                direction: parse_flag_value("--direction", direction)?,
                addresses: address.clone(),
                ttl: ttl.clone(),
                lag_alarm_after: behind.clone(),
            };
            client.post("/v1/site/invite", &request).await?
        }
        SiteCommand::Link(LinkArguments {
            invite,
            bucket,
            direction,
            address,
            merge,
        }) => {
            let request = LinkRequest {
                invite: Secret::new(invite.clone()),
                buckets: bucket.clone(),
                direction: parse_flag_value("--direction", direction)?,
                addresses: address.clone(),
                allow_merge: *merge,
            };
            client.post("/v1/site/link", &request).await?
        }
        SiteCommand::Show => client.request(Method::GET, "/v1/site").await?,
        SiteCommand::Compare => client.request(Method::POST, "/v1/site/compare").await?,
        SiteCommand::Copy => client.request(Method::POST, "/v1/site/copy").await?,
        SiteCommand::Rm { accept_loss } => {
            client
                .delete(&format!("/v1/site?accept_loss={accept_loss}"))
                .await?;
            output::note(
                "the link and any invite are removed here; if the other site has the link, remove it there too",
            );
            return Ok(());
        }
    };

    match command {
        _ if as_json => output::json(&response),
        SiteCommand::Invite(_) => {
            let Invited {
                line: link_command,
                expires: expires_at,
            } = parse_response(&response)?;
            output::note(format_args!(
                "Run this on the other cluster. It works once, until {expires_at}. Keep it secret."
            ));
            output::line(link_command);
        }
        SiteCommand::Compare => print_comparison(parse_response(&response)?),
        SiteCommand::Link(_) | SiteCommand::Show | SiteCommand::Copy | SiteCommand::Rm { .. } => {
            print_site(parse_response(&response)?)
        }
    }

    if matches!(command, SiteCommand::Compare) && !parse_response::<Comparison>(&response)?.equal {
        return Err(Failure::new(
            Exit::CheckFailed,
            "the sites differ; `ringfort site show` says whether changes still wait",
        ));
    }
    Ok(())
}

fn print_comparison(comparison: Comparison) {
    let mut bucket_rows = vec![
        ["BUCKET", "HERE", "THERE", "RESULT"]
            .map(str::to_owned)
            .to_vec(),
    ];
    let mut key_rows = vec![["BUCKET", "KEY", "DIFFERENCE"].map(str::to_owned).to_vec()];

    for bucket in comparison.buckets {
        key_rows.extend(bucket.examples.into_iter().map(|differing_key| {
            vec![bucket.bucket.clone(), differing_key.key, differing_key.how]
        }));
        let result_text = if bucket.differing == 0 {
            "equal".to_owned()
        } else {
            format!("{} differing", bucket.differing)
        };
        bucket_rows.push(vec![
            bucket.bucket,
            bucket.keys_here.to_string(),
            bucket.keys_there.to_string(),
            result_text,
        ]);
    }

    output::table(&bucket_rows);
    if !comparison.equal {
        output::line("");
        output::table(&key_rows);
    }
}

fn print_site(site: SiteView) {
    let format_backlog = |backlog: Backlog| {
        format!(
            "{} waiting{}",
            backlog.waiting,
            text_or_empty(
                backlog
                    .oldest
                    .map(|timestamp| format!(", the oldest since {timestamp}"))
            )
        )
    };

    let mut rows = Vec::new();
    if let Some(link) = site.link {
        output::note(format_args!("{NOT_SHARED}; a standby has all of them"));
        let peer_addresses = if link.addresses.is_empty() {
            "nobody; the other site calls".to_owned()
        } else {
            link.addresses.join(" ")
        };
        let error_time_prefix =
            text_or_empty(link.last_error_at.map(|timestamp| format!("{timestamp} ")));
        rows.extend([
            ("other site", link.cluster),
            ("calls", peer_addresses),
            ("buckets", link.buckets.join(" ")),
            ("direction", link.direction.name().to_owned()),
            ("state", link.state.to_string()),
            ("outgoing", text_or_empty(link.outgoing.map(format_backlog))),
            ("incoming", text_or_empty(link.incoming.map(format_backlog))),
            (
                "parked",
                text_or_empty((link.parked > 0).then_some(link.parked)),
            ),
            ("last contact", text_or_empty(link.last_contact)),
            (
                "last error",
                text_or_empty(link.last_error.map(|error| error_time_prefix + &error)),
            ),
            (
                "clock skew",
                text_or_empty(
                    (link.clock_skew_ms >= 1000)
                        .then(|| format!("{} s", link.clock_skew_ms / 1000)),
                ),
            ),
        ]);
    }

    rows.extend(site.invite.map(|invite| {
        (
            "invite",
            format!(
                "for {}, open until {}",
                invite.buckets.join(" "),
                invite.expires
            ),
        )
    }));

    if let Some(warning) = site.warning {
        output::note(format_args!("warning: {warning}"));
    }

    rows.retain(|(_, value)| !value.is_empty());
    if rows.is_empty() {
        output::note("this cluster has no second site; `ringfort site invite` begins a link");
    }
    output::table(
        &rows
            .into_iter()
            .map(|(name, value)| vec![name.to_owned(), value])
            .collect::<Vec<_>>(),
    );
}
