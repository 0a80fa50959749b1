//! The commands that show and change the cluster's membership: `members`, `leave`, `remove`,
//! `replace`, `drain` and `undrain`. Two more commands show data placement: `ring` lists the owners
//! of each partition, and `where` lists the machines that store one key. User-facing text calls a
//! node a machine.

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
    /// Reconnect to machines whose addresses have changed, by giving their new addresses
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
    /// Pause the transfer of partitions between machines
    Pause {
        /// The reason for the pause, which is shown to other operators
        #[arg(long)]
        reason: Option<String>,
        /// How long to pause, such as 30m; at most 72h
        #[arg(long = "for", default_value = "1h")]
        lasts: String,
    },
    /// Resume the transfer of partitions between machines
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
    /// Remove the machine even if that loses acknowledged writes
    #[arg(long)]
    accept_loss: bool,
}

/// `ringfort replace`.
#[derive(Args, Debug)]
pub struct ReplaceArguments {
    /// The machine to replace, by number or name
    old: String,
    /// The replacement, which must have joined and must store no data yet. The default is the
    /// machine that this command connects to. If that default machine already stores data, the
    /// command only prints a join command for a new machine
    new: Option<String>,
    /// How long the printed join command is valid, such as 24h; at most 7d
    #[arg(long, default_value = "24h")]
    ttl: String,
    /// Confirm that the old machine will never come back; needed if it has been down for less than
    /// ten minutes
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
            find_members_at(client, addresses, as_json).await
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

    let membership_columns = [
        "ID", "NAME", "ZONE", "WEIGHT", "STATE", "PART", "SERVING", "VOTER",
    ];
    let all_columns = [
        &membership_columns[..],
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
        let serving_text = if is_loopback_only(&member) {
            "local".to_owned()
        } else {
            member.serving.to_string()
        };
        let state_label = member.state.label().to_owned();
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
            membership_state: member_state,
            is_voter,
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
            state_label,
            member_state,
            serving_text,
            is_voter,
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

async fn find_members_at(client: &Client, addresses: &[String], as_json: bool) -> CommandResult {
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
        settled: settled_count,
        dual_write: dual_write_count,
        read_next: read_next_count,
    } = ring.phases;
    let moving_text = format!(
        "{dual_write_count} written to old and new owners, {read_next_count} read from the new ones as well"
    );
    print_pairs(&[
        (
            "layout",
            format!(
                "version {}, owners decided in version {}",
                ring.version, ring.planned_version
            ),
        ),
        (
            "partitions",
            format!("{settled_count} settled, {moving_text}"),
        ),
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
            node.incoming_partitions,
            node.adopted_version,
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
            let (next_owners, next_synced) = partition
                .next
                .map(|next| (next.owners, next.synced))
                .unzip();
            (
                partition.id,
                partition.epoch,
                partition.phase,
                partition.strict,
                partition.current.owners,
                partition.current.synced,
                next_owners,
                next_synced,
            )
        });
    }
}

async fn run_ring_command(client: &Client, command: &RingCommand) -> CommandResult {
    match command {
        RingCommand::Pause {
            reason,
            lasts: duration,
        } => {
            let request = PauseRequest {
                reason: reason.clone(),
                lasts: duration.clone().into(),
            };
            client.post("/v1/ring/pause", &request).await?;
            output::note(format_args!(
                "copying is paused on all machines for {duration}; `ringfort ring resume` continues it"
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
    let Some(HealthCounts {
        whole: fully_replicated,
        below: under_replicated,
        lost: unavailable,
    }) = counts
    else {
        return "none".to_owned();
    };
    format!(
        "{fully_replicated} partitions with all copies, {under_replicated} with fewer copies, {unavailable} with too few copies to work"
    )
}

/// Describes the progress of handoff: the copying of partitions to a node that now owns them.
fn describe_handoff(ring: &RingView) -> String {
    let node_id = ring.handoff.node;
    match ring.arriving_at(node_id) {
        0 if ring.handoff.partitions == 0 => format!("machine {node_id} has all its data"),
        0 => format!("machine {node_id} compares its data with the others"),
        remaining_partitions => {
            format!("machine {node_id} waits for {remaining_partitions} partitions")
        }
    }
}

pub async fn print_key_location(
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
                let (value_count, size) = owner
                    .copy_summary
                    .as_ref()
                    .map(|replica| (replica.value_count, replica.size))
                    .unzip();
                let version_digest = owner
                    .copy_summary
                    .and_then(|replica| replica.version_digest);
                (
                    owner.node,
                    owner.name,
                    owner.owner_lists,
                    owner.synced,
                    value_count,
                    size,
                    version_digest,
                    owner.hint_pending,
                    owner.read_error,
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

    let invite_id = invitation.id;
    output::note(format_args!(
        "keep it as secret as an admin's password; `ringfort invite rm {invite_id}` cancels it"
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

fn member_action_path(id_or_name: &str, action: &str) -> String {
    format!("/v1/members/{}/{action}", escape(id_or_name.as_bytes()))
}

fn print_member_change(
    MemberChange {
        name,
        membership_state: member_state,
        reason,
        plan: plan_id,
        ..
    }: MemberChange,
) {
    let state_text = match member_state {
        MemberState::Removed => "is removed",
        MemberState::Leaving => "leaves",
        MemberState::Joining => "joins",
        MemberState::Member => "takes part",
    };
    output::note(format_args!("{name} {state_text}: {reason}"));

    if member_state == MemberState::Leaving {
        output::note(
            "do not stop it until `ringfort members` no longer shows it: it may have the only copy of some data",
        );
    }
    if let Some(plan_id) = plan_id {
        output::note(format_args!(
            "nothing is copied yet: check the plan with `ringfort plan show`, then start it with `ringfort plan commit \
             {plan_id}`"
        ));
    }
}

/// Finds a member by its id (the machine number) or name.
pub(crate) async fn find_member(
    client: &Client,
    id_or_name: &str,
) -> Result<Option<MemberView>, Failure> {
    let Members { members } = client.get("/v1/members").await?;
    Ok(members
        .into_iter()
        .find(|member| member.id.to_string() == id_or_name || member.name == id_or_name))
}

/// If there is a terminal, shows `consequence` and asks the user to confirm by typing the node's
/// name.
async fn confirm_by_node_name(
    client: &Client,
    id_or_name: &str,
    consequence: &str,
) -> CommandResult {
    if !prompt::is_interactive() {
        return Ok(());
    }

    let name = find_member(client, id_or_name)
        .await?
        .map_or_else(|| id_or_name.to_owned(), |member| member.name);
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

/// Returns the id of the node that `client` connects to, if that node owns no partition.
async fn connected_node_if_empty(client: &Client) -> Result<Option<String>, Failure> {
    let status: Status = client.get("/v1/status").await?;
    Ok((status.partition_count == 0).then(|| status.node.to_string()))
}

/// Runs `ringfort replace`.
///
/// # Errors
/// Fails if a request fails. Fails with [`Exit::NoInput`] if the new machine is not a member.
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
            replaced_node: Some(old.clone()),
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
        new_node_id: replacement_id,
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

/// Runs `ringfort drain`, which steers clients away from a node: its readiness check fails, and it
/// closes connections after each response.
pub async fn drain(client: &Client, arguments: &DrainArguments, as_json: bool) -> CommandResult {
    let DrainArguments {
        node,
        reason,
        lasts: duration,
    } = arguments;
    let request = DrainRequest {
        reason: reason.clone(),
        lasts: duration.clone(),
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
