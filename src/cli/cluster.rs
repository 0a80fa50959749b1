//! The cluster at a terminal: `members`, `ring`, `where`, `leave`, `remove`,
//! `replace`, `drain` and `undrain`.

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::client::{Client, escape};
use crate::output::{Done, Failure, read};
use crate::table::{print_fields, print_pairs, text};
use crate::{output, prompt};
use ringfort_api::cluster::{
    CreateInviteRequest, DrainRequest, FindMembersRequest, FindMembersResponse, Members,
    ReplaceMemberRequest,
};
use ringfort_api::ring::PauseRequest;
use ringfort_base::exit::Exit;
use ringfort_base::listen::EVERYWHERE;
use ringfort_base::units;
use ringfort_cluster::join::Invitation;
use ringfort_cluster::locate::KeyLocation;
use ringfort_cluster::members::{MemberView, state_for_display};
use ringfort_cluster::plan::{MemberChange, Removal};
use ringfort_cluster::ring::{HandoffView, HealthCounts, PauseView, Phases, RingView};
use ringfort_diagnostics::status::Status;
use ringfort_proto::control::members::MemberState;

/// `ringfort members`.
#[derive(Args, Debug)]
pub struct MembersArguments {
    #[command(subcommand)]
    order: Option<MembersOrder>,
}

/// The subcommands of `ringfort members`.
#[derive(Subcommand, Debug)]
pub enum MembersOrder {
    /// List all machines (also without this word)
    #[command(visible_alias = "list")]
    Ls,
    /// Show one machine
    Show {
        /// Its number or name
        node: String,
    },
    /// Remove a machine that never comes back; `ringfort leave` takes out a running one
    #[command(visible_alias = "remove")]
    Rm(RemoveArguments),
    /// Give the new addresses of machines that the others cannot find any more
    Find {
        /// HOST or HOST:PORT of each
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<String>,
    },
}

/// `ringfort ring`.
#[derive(Args, Debug)]
pub struct RingArguments {
    /// Every partition with its owners
    #[arg(long)]
    partitions: bool,
    #[command(subcommand)]
    order: Option<RingOrder>,
}

/// `ringfort ring pause` and `ringfort ring resume`.
#[derive(Subcommand, Debug)]
pub enum RingOrder {
    /// Pause the copying of data between machines
    Pause {
        /// Why, for whoever looks at the cluster
        #[arg(long)]
        reason: Option<String>,
        /// How long, such as 30m, 72h at most
        #[arg(long = "for", default_value = "1h")]
        lasts: String,
    },
    /// Continue the copying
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
    /// Its number or name [default: the machine that is asked]
    node: Option<String>,
}

/// `ringfort remove`.
#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// Its number or name
    node: String,
    /// Confirm that it will never come back; needed if it was up within the last hour
    #[arg(long)]
    gone_for_good: bool,
    /// Remove it even if confirmed writes are lost with it
    #[arg(long)]
    accept_loss: bool,
}

/// `ringfort replace`.
#[derive(Args, Debug)]
pub struct ReplaceArguments {
    /// The machine that goes, by number or name
    old: String,
    /// The new machine, if it has joined already and stores no data yet [default: the machine that
    /// is asked, if it stores no data; otherwise the command for a new machine is printed]
    new: Option<String>,
    /// How long that line is good, such as 24h, 7d at most
    #[arg(long, default_value = "24h")]
    ttl: String,
    /// The old one never comes back, though it was there within the last ten minutes
    #[arg(long)]
    gone_for_good: bool,
}

/// `ringfort drain`.
#[derive(Args, Debug)]
pub struct DrainArguments {
    /// Its number or name
    node: String,
    /// Why, for whoever looks at the cluster
    #[arg(long)]
    reason: Option<String>,
    /// How long, such as 1h [default: until `ringfort undrain`]
    #[arg(long = "for")]
    lasts: Option<String>,
}

/// `ringfort undrain`.
#[derive(Args, Debug)]
pub struct UndrainArguments {
    /// Its number or name
    node: String,
}

pub async fn members(client: &Client, arguments: &MembersArguments, as_json: bool) -> Done {
    match &arguments.order {
        None | Some(MembersOrder::Ls) => output::answer(
            &client.ask(Method::GET, "/v1/members").await?,
            as_json,
            print_members,
        ),
        Some(MembersOrder::Show { node }) => {
            let member = find_member(client, node)
                .await?
                .ok_or_else(|| Failure::not_found("machine", node))?;
            output::answer(&json!(member), as_json, |member| {
                print_members(Members {
                    members: vec![member],
                })
            })
        }
        Some(MembersOrder::Rm(arguments)) => remove(client, arguments, as_json).await,
        Some(MembersOrder::Find { addresses }) => find(client, addresses, as_json).await,
    }
}

fn print_members(Members { members }: Members) {
    let is_local = |it: &MemberView| it.loopback_only && it.serving == "yes";
    let unreached: Vec<String> = members
        .iter()
        .filter(|it| is_local(it))
        .map(|it| it.name.clone())
        .collect();
    let about = [
        "ID", "NAME", "ZONE", "WEIGHT", "STATE", "PART", "SERVING", "VOTER",
    ];
    let head = [
        &about[..],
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
    print_fields(members, &head, |it| {
        let serving = if is_local(&it) {
            "local".to_owned()
        } else {
            it.serving
        };
        let state = state_for_display(&it.state).to_owned();
        let (load, rate) = it
            .figures
            .as_ref()
            .map(|it| (it.load, it.requests_per_s))
            .unzip();
        let (free, stored) = it
            .figures
            .map(|it| (units::size(it.disk_free), units::size(it.stored)))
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
        } = it;
        (
            id, name, zone, weight, state, part, serving, voter, load, rate, free, stored, release,
            since, reason,
        )
    });
    if !unreached.is_empty() {
        output::note(format_args!(
            "local: listens on loopback only, so devices on other machines cannot reach {}; `--listen {EVERYWHERE}` changes \
             that",
            unreached.join(", ")
        ));
    }
}

async fn find(client: &Client, addresses: &[String], as_json: bool) -> Done {
    let found = client
        .tell(
            Method::POST,
            "/v1/members/find",
            &FindMembersRequest {
                addresses: addresses.to_vec(),
            },
        )
        .await?;
    output::answer(&found, as_json, |FindMembersResponse { addresses }| {
        print_fields(addresses, &["ADDRESS", "NODE", "NAME", "REASON"], |it| {
            (it.address, it.node, it.name, it.reason)
        });
    })?;
    let missing = read::<FindMembersResponse>(&found)?
        .addresses
        .iter()
        .filter(|it| it.node.is_none())
        .count();
    if missing > 0 {
        let reason = format!(
            "no node of this cluster was found at {missing} of {} addresses",
            addresses.len()
        );
        return Err(Failure::new(Exit::Unavailable, reason));
    }
    if !as_json {
        output::note(
            "all of them are called there now, and tell the rest; `ringfort members` shows who is up",
        );
    }
    Ok(())
}

pub async fn ring(client: &Client, arguments: &RingArguments, as_json: bool) -> Done {
    if let Some(order) = &arguments.order {
        return order_ring(client, order).await;
    }
    output::answer(
        &client.ask(Method::GET, "/v1/ring").await?,
        as_json,
        |ring| print_ring(ring, arguments.partitions),
    )
}

fn print_ring(ring: RingView, with_partitions: bool) {
    let Phases {
        settled,
        both,
        read_next,
    } = ring.phases;
    let moving =
        format!("{both} written to old and new owners, {read_next} read from the new ones as well");
    print_pairs(&[
        (
            "layout",
            format!(
                "version {}, owners decided in version {}",
                ring.version, ring.planned
            ),
        ),
        ("partitions", format!("{settled} settled, {moving}")),
        (
            "buckets that always read the newest value",
            health(ring.strict),
        ),
        ("buckets that may read older values", health(ring.weak)),
        ("copying", handoff(ring.handoff)),
    ]);
    if let Some(PauseView { until, reason, .. }) = ring.pause {
        output::note(format_args!(
            "copying is paused until {until}: {reason}; `ringfort ring resume` continues it"
        ));
    }
    if !ring.transfers.is_empty() {
        let head = [
            "TO",
            "NAME",
            "UP",
            "PARTITIONS LEFT",
            "BYTES/S",
            "SECONDS LEFT",
        ];
        print_fields(ring.transfers, &head, |it| {
            (
                it.to,
                it.name,
                it.up,
                it.partitions,
                it.bytes_per_s,
                it.eta_s,
            )
        });
    }
    let head = ["ID", "NAME", "ZONE", "OWNS", "COMES", "ADOPTED"];
    print_fields(ring.nodes, &head, |it| {
        (it.id, it.name, it.zone, it.owns, it.comes, it.adopted)
    });
    if with_partitions {
        let head = [
            "PARTITION",
            "EPOCH",
            "PHASE",
            "STANDS",
            "OWNERS",
            "SYNCED",
            "NEXT",
            "NEXT SYNCED",
        ];
        print_fields(ring.partitions, &head, |it| {
            let (next, next_synced) = it.next.map(|next| (next.owners, next.synced)).unzip();
            (
                it.id,
                it.epoch,
                it.phase,
                it.strict,
                it.now.owners,
                it.now.synced,
                next,
                next_synced,
            )
        });
    }
}

async fn order_ring(client: &Client, order: &RingOrder) -> Done {
    match order {
        RingOrder::Pause { reason, lasts } => {
            let document = PauseRequest {
                reason: reason.clone(),
                lasts: lasts.clone().into(),
            };
            client
                .tell(Method::POST, "/v1/ring/pause", &document)
                .await?;
            output::note(format_args!(
                "copying is paused on all machines for {lasts}; `ringfort ring resume` continues it"
            ));
        }
        RingOrder::Resume => {
            client.ask(Method::POST, "/v1/ring/resume").await?;
            output::note("copying continues");
        }
    }
    Ok(())
}

fn health(counts: Option<HealthCounts>) -> String {
    let Some(HealthCounts { whole, below, lost }) = counts else {
        return "none".to_owned();
    };
    format!(
        "{whole} partitions with all copies, {below} with fewer copies, {lost} with too few copies to work"
    )
}

fn handoff(
    HandoffView {
        node,
        partitions,
        bytes,
        eta_s,
    }: HandoffView,
) -> String {
    if partitions == 0 {
        return format!("machine {node} has all its data");
    }
    let left = text(eta_s.map(|eta| format!(", about {eta} s left")));
    format!(
        "machine {node} waits for {partitions} partitions, {} MiB were copied{left}",
        bytes >> 20
    )
}

pub async fn key_location(client: &Client, arguments: &WhereArguments, as_json: bool) -> Done {
    let WhereArguments { bucket, key } = arguments;
    let path = format!(
        "/v1/where/{}/{}",
        escape(bucket.as_bytes()),
        escape(key.as_bytes())
    );
    let found = client.ask(Method::GET, &path).await?;
    output::answer(
        &found,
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
            let head = [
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
            print_fields(owners, &head, |it| {
                let (values, size) = it
                    .holds
                    .as_ref()
                    .map(|held| (held.values, held.size))
                    .unzip();
                let context = it.holds.and_then(|held| held.context);
                (
                    it.node,
                    it.name,
                    it.lists,
                    it.synced,
                    values,
                    size,
                    context,
                    it.hint_pending,
                    it.why,
                )
            });
        },
    )
}

pub(crate) fn show_invite(made: Invitation, as_json: bool) {
    if as_json {
        return output::json(&json!(made));
    }
    output::line(&made.command);
    output::note(format_args!(
        "run this command on the new machine; it lets in one machine, until {}, and is shown once",
        made.expires_at
    ));
    if made.command.contains("ringfort install") {
        output::note(
            "run it as root; it begins with `ringfort` for the Debian package, `./ringfort` for a download",
        );
    }
    let id = made.id;
    output::note(format_args!(
        "keep it as secret as an admin's password; `ringfort invite rm {id}` cancels it"
    ));
    output::note(format_args!(
        "firewall: the new machine must reach {} over TCP, and all of them must reach the new machine at TCP port 7400 (or \
         the port of its --peer-listen); if it is behind NAT, add --advertise ADDRESS",
        made.seeds.join(", ")
    ));
    if !made.devices.is_empty() {
        output::note(made.devices);
    }
}

fn path(node: &str, what: &str) -> String {
    format!("/v1/members/{}/{what}", escape(node.as_bytes()))
}

fn show_part(
    MemberChange {
        name,
        part,
        reason,
        plan,
        ..
    }: MemberChange,
) {
    let state = match part {
        MemberState::Removed => "is removed",
        MemberState::Leaving => "leaves",
        MemberState::Joining => "joins",
        MemberState::Member => "takes part",
    };
    output::note(format_args!("{name} {state}: {reason}"));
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

/// A node by its number or name, as `/v1/members` shows it.
pub(crate) async fn find_member(
    client: &Client,
    node: &str,
) -> Result<Option<MemberView>, Failure> {
    let Members { members } = client.get("/v1/members").await?;
    Ok(members
        .into_iter()
        .find(|member| member.id.to_string() == node || member.name == node))
}

/// Asks at a terminal whether this is the node that is meant.
async fn confirm(client: &Client, node: &str, becomes: &str) -> Done {
    if !prompt::can_ask() {
        return Ok(());
    }
    let name = find_member(client, node)
        .await?
        .map_or_else(|| node.to_owned(), |member| member.name);
    prompt::confirm(&format!("{name} {becomes}."), &name)
}

pub async fn leave(client: &Client, arguments: &LeaveArguments, as_json: bool) -> Done {
    let node = match &arguments.node {
        Some(node) => node.clone(),
        None => client.get::<Status>("/v1/status").await?.node.to_string(),
    };
    confirm(client, &node, "leaves for good when its data is copied").await?;
    output::answer(
        &client.ask(Method::POST, &path(&node, "leave")).await?,
        as_json,
        show_part,
    )
}

pub async fn remove(client: &Client, arguments: &RemoveArguments, as_json: bool) -> Done {
    let RemoveArguments {
        node,
        gone_for_good,
        accept_loss,
    } = arguments;
    confirm(
        client,
        node,
        "is removed for ever: if it comes back, the cluster refuses it",
    )
    .await?;
    let document = Removal {
        accept_loss: *accept_loss,
        gone_for_good: *gone_for_good,
    };
    output::answer(
        &client
            .tell(Method::POST, &path(node, "remove"), &document)
            .await?,
        as_json,
        show_part,
    )
}

/// The node that answers, where it owns nothing.
async fn newcomer(client: &Client) -> Result<Option<String>, Failure> {
    let status: Status = client.get("/v1/status").await?;
    Ok((status.partitions == 0).then(|| status.node.to_string()))
}

/// Runs `ringfort replace`.
///
/// # Errors
/// Of the node or the way to it; [`Exit::NoInput`] where there is no such node.
pub async fn replace(client: &Client, arguments: &ReplaceArguments, as_json: bool) -> Done {
    let ReplaceArguments {
        old,
        new,
        ttl,
        gone_for_good,
    } = arguments;
    let new = match new {
        Some(new) => Some(new.clone()),
        None => newcomer(client).await?,
    };
    let Some(new) = new else {
        let document = CreateInviteRequest {
            ttl: ttl.clone().into(),
            replaces: Some(old.clone()),
            gone_for_good: *gone_for_good,
        };
        show_invite(
            read(&client.tell(Method::POST, "/v1/invites", &document).await?)?,
            as_json,
        );
        if !as_json {
            output::note(format_args!(
                "it takes the place of `{old}`, which leaves when its data is copied"
            ));
        }
        return Ok(());
    };
    let Some(by) = find_member(client, &new).await?.map(|member| member.id) else {
        return Err(Failure::new(
            Exit::NoInput,
            format!("there is no machine `{new}`; nothing was changed"),
        ));
    };
    confirm(
        client,
        old,
        &format!("goes for good when {new} has all that it had"),
    )
    .await?;
    let document = ReplaceMemberRequest {
        by,
        gone_for_good: *gone_for_good,
    };
    output::answer(
        &client
            .tell(Method::POST, &path(old, "replace"), &document)
            .await?,
        as_json,
        show_part,
    )
}

pub async fn drain(client: &Client, arguments: &DrainArguments, as_json: bool) -> Done {
    let DrainArguments {
        node,
        reason,
        lasts,
    } = arguments;
    let document = DrainRequest {
        reason: reason.clone(),
        lasts: lasts.clone(),
    };
    let part = client
        .tell(Method::POST, &path(node, "drain"), &document)
        .await?;
    output::answer(&part, as_json, |MemberChange { name, warnings, .. }| {
        output::warnings(&warnings);
        output::note(format_args!(
            "{name} asks devices to use other machines: its /readyz says 503, and connections close after an answer; \
         `ringfort undrain {name}` ends it",
        ));
    })
}

pub async fn undrain(client: &Client, arguments: &UndrainArguments, as_json: bool) -> Done {
    let part = client
        .ask(Method::POST, &path(&arguments.node, "undrain"))
        .await?;
    output::answer(&part, as_json, |MemberChange { name, .. }| {
        output::note(format_args!("{name} takes devices again"))
    })
}
