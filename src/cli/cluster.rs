//! The commands that show and change the cluster's membership: `members`, `leave`, `remove`,
//! `replace`, `drain` and `undrain`. Also `ring`, which shows the machines that own each partition,
//! and `where`, which shows the machines that store one key.

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::client::{Client, escape, with_segments};
use crate::output::{CommandResult, Failure, parse_response};
use crate::table::{print_pairs, print_tuple_table};
use crate::{output, prompt};
use ringfort_api::cluster::{
    CreateInviteRequest, DrainRequest, FindMembersRequest, FindMembersResponse, Members,
    ReplaceMemberRequest,
};
use ringfort_api::ring::PauseRequest;
use ringfort_base::exit::Exit;
use ringfort_base::listen::WILDCARD_URL;
use ringfort_base::units;
use ringfort_cluster::join::Invitation;
use ringfort_cluster::locate::KeyLocation;
use ringfort_cluster::members::{MemberView, ServingState};
use ringfort_cluster::plan::{MemberChange, Removal};
use ringfort_cluster::ring::{HealthCounts, PauseView, Phases, RingView};
use ringfort_diagnostics::status::Status;
use ringfort_proto::control::members::MemberState;

/// `ringfort members`.
#[derive(Args, Debug)]
pub struct MembersArguments {
    #[command(subcommand)]
    order: Option<MembersCommand>,
}

/// The subcommands of `ringfort members`.
#[derive(Subcommand, Debug)]
pub enum MembersCommand {
    /// List all machines (the default subcommand)
    #[command(visible_alias = "list")]
    Ls,
    /// Show one machine
    Show {
        /// The machine's number or name
        node: String,
    },
    /// Remove a machine that is permanently lost; for a running machine, use `ringfort leave`
    #[command(visible_alias = "remove")]
    Rm(RemoveArguments),
    /// Tell the cluster the new addresses of machines that it can no longer reach
    Find {
        /// The new address of each machine, as HOST or HOST:PORT
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<String>,
    },
}

/// `ringfort ring`.
#[derive(Args, Debug)]
pub struct RingArguments {
    /// Also list every partition with its owners
    #[arg(long)]
    partitions: bool,
    #[command(subcommand)]
    order: Option<RingCommand>,
}

/// `ringfort ring pause` and `ringfort ring resume`.
#[derive(Subcommand, Debug)]
pub enum RingCommand {
    /// Pause the copying of data between machines
    Pause {
        /// The reason for the pause, which is shown to other operators
        #[arg(long)]
        reason: Option<String>,
        /// How long to pause, such as 30m; at most 72h
        #[arg(long = "for", default_value = "1h")]
        lasts: String,
    },
    /// Resume the copying of data between machines
    Resume,
}

/// `ringfort where`.
#[derive(Args, Debug)]
pub struct WhereArguments {
    /// The bucket
    bucket: String,
    /// The key
    key: String,
}

/// `ringfort leave`.
#[derive(Args, Debug)]
pub struct LeaveArguments {
    /// The machine's number or name [default: the machine that this command connects to]
    node: Option<String>,
}

/// `ringfort remove`.
#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// The machine's number or name
    node: String,
    /// Confirm that the machine will never come back; needed if it was up within the last hour
    #[arg(long)]
    gone_for_good: bool,
    /// Remove the machine even if acknowledged writes are lost with it
    #[arg(long)]
    accept_loss: bool,
}

/// `ringfort replace`.
#[derive(Args, Debug)]
pub struct ReplaceArguments {
    /// The machine to replace, by number or name
    old: String,
    /// The new machine, which must have joined and store no data yet [default: the machine that
    /// this command connects to; if that machine stores data, a join command for a new machine is
    /// printed instead]
    new: Option<String>,
    /// How long the printed join command is valid, such as 24h; at most 7d
    #[arg(long, default_value = "24h")]
    ttl: String,
    /// Confirm that the old machine will never come back; needed if it is down but was up within
    /// the last ten minutes
    #[arg(long)]
    gone_for_good: bool,
}

/// `ringfort drain`.
#[derive(Args, Debug)]
pub struct DrainArguments {
    /// The machine's number or name
    node: String,
    /// The reason for the drain, which is shown to other operators
    #[arg(long)]
    reason: Option<String>,
    /// How long to drain the machine, such as 1h [default: until `ringfort undrain`]
    #[arg(long = "for")]
    lasts: Option<String>,
}

/// `ringfort undrain`.
#[derive(Args, Debug)]
pub struct UndrainArguments {
    /// The machine's number or name
    node: String,
}

pub async fn members(
    client: &Client,
    arguments: &MembersArguments,
    as_json: bool,
) -> CommandResult {
    match &arguments.order {
        None | Some(MembersCommand::Ls) => {
            client
                .get_and_print("/v1/members", as_json, print_members)
                .await
        }
        Some(MembersCommand::Show { node }) => {
            let member = find_member(client, node)
                .await?
                .ok_or_else(|| Failure::not_found("machine", node))?;
            output::print_response(&json!(member), as_json, |member| {
                print_members(Members {
                    members: vec![member],
                })
            })
        }
        Some(MembersCommand::Rm(arguments)) => remove(client, arguments, as_json).await,
        Some(MembersCommand::Find { addresses }) => {
            announce_addresses(client, addresses, as_json).await
        }
    }
}

fn print_members(Members { members }: Members) {
    let is_loopback_only =
        |member: &MemberView| member.loopback_only && member.serving == ServingState::Yes;
    let loopback_only_names: Vec<String> = members
        .iter()
        .filter(|member| is_loopback_only(member))
        .map(|member| member.name.clone())
        .collect();

    let identity_columns = [
        "ID", "NAME", "ZONE", "WEIGHT", "STATE", "PART", "SERVING", "VOTER",
    ];
    let all_columns = [
        &identity_columns[..],
        &[
            "LOAD %",
            "REQUESTS/S",
            "DISK FREE",
            "STORED",
            "RELEASE",
            "SINCE",
            "REASON",
        ],
    ]
    .concat();
    print_tuple_table(members, &all_columns, |member| {
        let serving = if is_loopback_only(&member) {
            "local".to_owned()
        } else {
            member.serving.to_string()
        };
        let state = member.state.label().to_owned();
        let (load, requests_per_s) = member
            .figures
            .as_ref()
            .map(|figures| (figures.load, figures.requests_per_s))
            .unzip();
        let (disk_free, stored_size) = member
            .figures
            .map(|figures| (units::size(figures.disk_free), units::size(figures.stored)))
            .unzip();
        let MemberView {
            id,
            name,
            zone,
            weight,
            part,
            voter,
            release,
            since,
            reason,
            ..
        } = member;
        (
            id,
            name,
            zone,
            weight,
            state,
            part,
            serving,
            voter,
            load,
            requests_per_s,
            disk_free,
            stored_size,
            release,
            since,
            reason,
        )
    });

    if !loopback_only_names.is_empty() {
        output::note(format_args!(
            "local: listens on loopback only, so devices on other machines cannot reach {}; `--listen {WILDCARD_URL}` changes \
             that",
            loopback_only_names.join(", ")
        ));
    }
}

async fn announce_addresses(client: &Client, addresses: &[String], as_json: bool) -> CommandResult {
    let request = FindMembersRequest {
        addresses: addresses.to_vec(),
    };
    let response = client.post("/v1/members/find", &request).await?;
    output::print_response(&response, as_json, |FindMembersResponse { addresses }| {
        print_tuple_table(
            addresses,
            &["ADDRESS", "NODE", "NAME", "REASON"],
            |result| (result.address, result.node, result.name, result.reason),
        );
    })?;

    let not_found_count = parse_response::<FindMembersResponse>(&response)?
        .addresses
        .iter()
        .filter(|result| result.node.is_none())
        .count();
    if not_found_count > 0 {
        let reason = format!(
            "no node of this cluster was found at {not_found_count} of {} addresses",
            addresses.len()
        );
        return Err(Failure::new(Exit::Unavailable, reason));
    }

    if !as_json {
        output::note(
            "all of them are contacted there now, and inform the rest; `ringfort members` shows who is up",
        );
    }
    Ok(())
}

pub async fn ring(client: &Client, arguments: &RingArguments, as_json: bool) -> CommandResult {
    if let Some(command) = &arguments.order {
        return run_ring_command(client, command).await;
    }

    let print = |ring| print_ring(ring, arguments.partitions);
    client.get_and_print("/v1/ring", as_json, print).await
}

fn print_ring(ring: RingView, with_partitions: bool) {
    let Phases {
        settled,
        both,
        read_next,
    } = ring.phases;
    let moving_text =
        format!("{both} written to old and new owners, {read_next} read from the new ones as well");
    print_pairs(&[
        (
            "layout",
            format!(
                "version {}, owners decided in version {}",
                ring.version, ring.planned
            ),
        ),
        ("partitions", format!("{settled} settled, {moving_text}")),
        (
            "buckets that always read the newest value",
            describe_health(ring.strict),
        ),
        (
            "buckets that may read older values",
            describe_health(ring.weak),
        ),
        ("copying", describe_handoff(&ring)),
    ]);

    if let Some(PauseView { until, reason, .. }) = &ring.pause {
        output::note(format_args!(
            "copying is paused until {until}: {reason}; `ringfort ring resume` continues it"
        ));
    }

    if !ring.transfers.is_empty() {
        let columns = [
            "TO",
            "NAME",
            "UP",
            "PARTITIONS LEFT",
            "BYTES/S",
            "SECONDS LEFT",
        ];
        let is_paused = ring.pause.is_some();
        print_tuple_table(ring.transfers.clone(), &columns, |transfer| {
            let (bytes_per_s, eta_s) = if is_paused {
                (None, None)
            } else {
                (transfer.bytes_per_s, transfer.eta_s)
            };
            (
                transfer.to,
                transfer.name,
                transfer.up,
                ring.arriving_at(transfer.to),
                bytes_per_s,
                eta_s,
            )
        });
    }

    let columns = ["ID", "NAME", "ZONE", "OWNS", "COMES", "ADOPTED"];
    print_tuple_table(ring.nodes, &columns, |node| {
        (
            node.id,
            node.name,
            node.zone,
            node.owns,
            node.comes,
            node.adopted,
        )
    });

    if with_partitions {
        let columns = [
            "PARTITION",
            "EPOCH",
            "PHASE",
            "STANDS",
            "OWNERS",
            "SYNCED",
            "NEXT",
            "NEXT SYNCED",
        ];
        print_tuple_table(ring.partitions, &columns, |partition| {
            let (next, next_synced) = partition
                .next
                .map(|next| (next.owners, next.synced))
                .unzip();
            (
                partition.id,
                partition.epoch,
                partition.phase,
                partition.strict,
                partition.now.owners,
                partition.now.synced,
                next,
                next_synced,
            )
        });
    }
}

async fn run_ring_command(client: &Client, command: &RingCommand) -> CommandResult {
    match command {
        RingCommand::Pause { reason, lasts } => {
            let request = PauseRequest {
                reason: reason.clone(),
                lasts: lasts.clone().into(),
            };
            client.post("/v1/ring/pause", &request).await?;
            output::note(format_args!(
                "copying is paused on all machines for {lasts}; `ringfort ring resume` continues it"
            ));
        }
        RingCommand::Resume => {
            client.request(Method::POST, "/v1/ring/resume").await?;
            output::note("copying continues");
        }
    }
    Ok(())
}

fn describe_health(counts: Option<HealthCounts>) -> String {
    let Some(HealthCounts { whole, below, lost }) = counts else {
        return "none".to_owned();
    };
    format!(
        "{whole} partitions with all copies, {below} with fewer copies, {lost} with too few copies to work"
    )
}

/// Describes the progress of handoff: the copying of partitions to a node that now owns them.
fn describe_handoff(ring: &RingView) -> String {
    let node = ring.handoff.node;
    match ring.arriving_at(node) {
        0 if ring.handoff.partitions == 0 => format!("machine {node} has all its data"),
        0 => format!("machine {node} compares its data with the others"),
        remaining_partitions => {
            format!("machine {node} waits for {remaining_partitions} partitions")
        }
    }
}

pub async fn key_location(
    client: &Client,
    arguments: &WhereArguments,
    as_json: bool,
) -> CommandResult {
    let WhereArguments { bucket, key } = arguments;
    let path = with_segments("/v1/where", &[bucket, key]);
    let response = client.request(Method::GET, &path).await?;

    output::print_response(
        &response,
        as_json,
        |KeyLocation {
             hash,
             partition,
             epoch,
             phase,
             owners,
         }| {
            output::line(format_args!(
                "partition {} of hash {hash}, epoch {epoch}, {phase}",
                partition.0
            ));
            let columns = [
                "NODE",
                "NAME",
                "LISTS",
                "SYNCED",
                "VALUES",
                "BYTES",
                "CONTEXT",
                "HINT WAITS",
                "NO ANSWER",
            ];
            print_tuple_table(owners, &columns, |owner| {
                let (values, size) = owner
                    .holds
                    .as_ref()
                    .map(|replica| (replica.values, replica.size))
                    .unzip();
                let context = owner.holds.and_then(|replica| replica.context);
                (
                    owner.node,
                    owner.name,
                    owner.lists,
                    owner.synced,
                    values,
                    size,
                    context,
                    owner.hint_pending,
                    owner.why,
                )
            });
        },
    )
}

pub(crate) fn print_invite(invitation: Invitation, as_json: bool) {
    if as_json {
        return output::json(&json!(invitation));
    }

    output::line(&invitation.command);
    output::note(format_args!(
        "run this command on the new machine; it lets in one machine, until {}, and is shown once",
        invitation.expires_at
    ));
    if invitation.command.contains("ringfort install") {
        output::note(
            "run it as root; it begins with `ringfort` for the Debian package, `./ringfort` for a download",
        );
    }

    let id = invitation.id;
    output::note(format_args!(
        "keep it as secret as an admin's password; `ringfort invite rm {id}` cancels it"
    ));
    output::note(format_args!(
        "firewall: the new machine must reach {} over TCP, and all of them must reach the new machine at TCP port 7400 (or \
         the port of its --peer-listen); if it is behind NAT, add --advertise ADDRESS",
        invitation.seeds.join(", ")
    ));
    if !invitation.devices.is_empty() {
        output::note(invitation.devices);
    }
}

fn member_action_path(node: &str, action: &str) -> String {
    format!("/v1/members/{}/{action}", escape(node.as_bytes()))
}

fn print_member_change(
    MemberChange {
        name,
        part,
        reason,
        plan,
        ..
    }: MemberChange,
) {
    let state_text = match part {
        MemberState::Removed => "is removed",
        MemberState::Leaving => "leaves",
        MemberState::Joining => "joins",
        MemberState::Member => "takes part",
    };
    output::note(format_args!("{name} {state_text}: {reason}"));

    if part == MemberState::Leaving {
        output::note(
            "do not stop it until `ringfort members` no longer shows it: it may have the only copy of some data",
        );
    }
    if let Some(plan) = plan {
        output::note(format_args!(
            "nothing is copied yet: check the plan with `ringfort plan show`, then start it with `ringfort plan commit \
             {plan}`"
        ));
    }
}

/// Finds a member by its number or name.
pub(crate) async fn find_member(
    client: &Client,
    node: &str,
) -> Result<Option<MemberView>, Failure> {
    let Members { members } = client.get("/v1/members").await?;
    Ok(members
        .into_iter()
        .find(|member| member.id.to_string() == node || member.name == node))
}

/// If there is a terminal, shows `consequence` and asks the user to confirm by typing the node's
/// name.
async fn confirm_by_node_name(client: &Client, node: &str, consequence: &str) -> CommandResult {
    if !prompt::is_interactive() {
        return Ok(());
    }

    let name = find_member(client, node)
        .await?
        .map_or_else(|| node.to_owned(), |member| member.name);
    prompt::confirm(&format!("{name} {consequence}."), &name)
}

pub async fn leave(client: &Client, arguments: &LeaveArguments, as_json: bool) -> CommandResult {
    let node = match &arguments.node {
        Some(node) => node.clone(),
        None => client.get::<Status>("/v1/status").await?.node.to_string(),
    };

    confirm_by_node_name(client, &node, "leaves for good when its data is copied").await?;
    output::print_response(
        &client
            .request(Method::POST, &member_action_path(&node, "leave"))
            .await?,
        as_json,
        print_member_change,
    )
}

pub async fn remove(client: &Client, arguments: &RemoveArguments, as_json: bool) -> CommandResult {
    let RemoveArguments {
        node,
        gone_for_good,
        accept_loss,
    } = arguments;
    confirm_by_node_name(
        client,
        node,
        "is removed for ever: if it comes back, the cluster refuses it",
    )
    .await?;

    let request = Removal {
        accept_loss: *accept_loss,
        gone_for_good: *gone_for_good,
    };
    output::print_response(
        &client
            .post(&member_action_path(node, "remove"), &request)
            .await?,
        as_json,
        print_member_change,
    )
}

/// Returns the number of the node that `client` connects to, if that node owns no partition.
async fn connected_node_if_empty(client: &Client) -> Result<Option<String>, Failure> {
    let status: Status = client.get("/v1/status").await?;
    Ok((status.partitions == 0).then(|| status.node.to_string()))
}

/// Runs `ringfort replace`.
///
/// # Errors
/// Fails if a request fails, and with [`Exit::NoInput`] if there is no such node.
pub async fn replace(
    client: &Client,
    arguments: &ReplaceArguments,
    as_json: bool,
) -> CommandResult {
    let ReplaceArguments {
        old,
        new,
        ttl,
        gone_for_good,
    } = arguments;
    let new = match new {
        Some(new) => Some(new.clone()),
        None => connected_node_if_empty(client).await?,
    };

    let Some(new) = new else {
        let request = CreateInviteRequest {
            ttl: ttl.clone().into(),
            replaces: Some(old.clone()),
            gone_for_good: *gone_for_good,
        };
        print_invite(
            parse_response(&client.post("/v1/invites", &request).await?)?,
            as_json,
        );
        if !as_json {
            output::note(format_args!(
                "it takes the place of `{old}`, which leaves when its data is copied"
            ));
        }
        return Ok(());
    };

    let Some(replacement_id) = find_member(client, &new).await?.map(|member| member.id) else {
        return Err(Failure::new(
            Exit::NoInput,
            format!("there is no machine `{new}`; nothing was changed"),
        ));
    };
    confirm_by_node_name(
        client,
        old,
        &format!("goes for good when {new} has all that it had"),
    )
    .await?;

    let request = ReplaceMemberRequest {
        by: replacement_id,
        gone_for_good: *gone_for_good,
    };
    output::print_response(
        &client
            .post(&member_action_path(old, "replace"), &request)
            .await?,
        as_json,
        print_member_change,
    )
}

/// Runs `ringfort drain`, which makes a node ask its clients to use other nodes.
pub async fn drain(client: &Client, arguments: &DrainArguments, as_json: bool) -> CommandResult {
    let DrainArguments {
        node,
        reason,
        lasts,
    } = arguments;
    let request = DrainRequest {
        reason: reason.clone(),
        lasts: lasts.clone(),
    };
    let response = client
        .post(&member_action_path(node, "drain"), &request)
        .await?;

    output::print_response(
        &response,
        as_json,
        |MemberChange { name, warnings, .. }| {
            output::warnings(&warnings);
            output::note(format_args!(
                "{name} asks devices to use other machines: its /readyz says 503, and connections close after an answer; \
         `ringfort undrain {name}` ends it",
            ));
        },
    )
}

pub async fn undrain(
    client: &Client,
    arguments: &UndrainArguments,
    as_json: bool,
) -> CommandResult {
    let response = client
        .request(
            Method::POST,
            &member_action_path(&arguments.node, "undrain"),
        )
        .await?;
    output::print_response(&response, as_json, |MemberChange { name, .. }| {
        output::note(format_args!("{name} takes devices again"))
    })
}
