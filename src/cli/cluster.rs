//! The cluster at a terminal: `members`, `ring`, `where`, `invite`, `leave`, `remove`,
//! `replace`, `drain` and `undrain`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};

use crate::client::{Client, escape};
use crate::invite::InviteCommand;
use crate::output::{Done, Failure};
use crate::{output, prompt};
use ringfort_base::exit::Exit;
use ringfort_base::listen::EVERYWHERE;
use ringfort_base::{units, user_file};
use ringfort_cluster::members::state_for_people;

/// `ringfort members`.
#[derive(Args, Debug)]
pub struct MembersArguments {
    #[command(subcommand)]
    order: Option<MembersOrder>,
}

/// `ringfort members find`.
#[derive(Subcommand, Debug)]
pub enum MembersOrder {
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

/// `ringfort invite`.
#[derive(Args, Debug)]
pub struct InviteArguments {
    #[command(subcommand)]
    command: Option<InviteCommand>,
    /// How long it is good, such as 24h, 7d at most
    #[arg(long, default_value = "24h")]
    ttl: String,
    /// Write the token to this new file, for `--join @FILE`, instead of printing the line
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// With --save: do nothing if the file has a token already
    #[arg(long, requires = "save")]
    if_missing: bool,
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
    /// The new machine, if it has joined already and stores no data yet [default: the machine that is asked, if it stores
    /// no data; otherwise the command for a new machine is printed]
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

/// A member of a document as it is shown in a table.
pub(super) fn cell(document: &Value, at: &str) -> String {
    match document.pointer(at) {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(list)) => list.iter().map(|item| cell(item, "")).collect::<Vec<_>>().join(","),
        Some(Value::Bool(flag)) => if *flag { "yes" } else { "no" }.to_owned(),
        Some(Value::Null) | None => "-".to_owned(),
        Some(other @ (Value::Number(_) | Value::Object(_))) => other.to_string(),
    }
}

/// The rows of a list in a document, below a head.
pub(super) fn rows(document: &Value, list: &str, columns: &[(&str, &str)]) -> Vec<Vec<String>> {
    let head = columns.iter().map(|(head, _)| (*head).to_owned()).collect();
    let items = document.pointer(list).and_then(Value::as_array).into_iter().flatten();
    std::iter::once(head).chain(items.map(|item| columns.iter().map(|(_, at)| cell(item, at)).collect())).collect()
}

/// Runs `ringfort members`.
pub async fn members(client: &Client, arguments: &MembersArguments, as_json: bool) -> Done {
    if let Some(MembersOrder::Find { addresses }) = &arguments.order {
        return find(client, addresses, as_json).await;
    }
    let mut all = client.ask(Method::GET, "/v1/members").await?;
    if as_json {
        output::json(&all);
        return Ok(());
    }
    let unreached = mark_unreached(&mut all);
    let machines = all.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten();
    for machine in machines {
        if let Some(Value::String(state)) = machine.get_mut("state") {
            *state = state_for_people(state).to_owned();
        }
        let Some(figures) = machine.get_mut("figures") else { continue };
        for name in ["disk_free", "stored"] {
            if let Some(bytes) = figures.get(name).and_then(Value::as_u64) {
                figures[name] = units::size(bytes).into();
            }
        }
    }
    output::table(&rows(
        &all,
        "/members",
        &[
            ("ID", "/id"),
            ("NAME", "/name"),
            ("ZONE", "/zone"),
            ("WEIGHT", "/weight"),
            ("STATE", "/state"),
            ("PART", "/part"),
            ("SERVING", "/serving"),
            ("VOTER", "/voter"),
            ("LOAD %", "/figures/load"),
            ("REQUESTS/S", "/figures/requests_per_s"),
            ("DISK FREE", "/figures/disk_free"),
            ("STORED", "/figures/stored"),
            ("RELEASE", "/release"),
            ("SINCE", "/since"),
            ("REASON", "/reason"),
        ],
    ));
    if !unreached.is_empty() {
        output::note(format_args!(
            "local: listens on loopback only, so devices on other machines cannot reach {}; `--listen {EVERYWHERE}` changes \
             that",
            unreached.join(", ")
        ));
    }
    Ok(())
}

/// Says `local` of nodes that serve only devices on their own machine; returns their names.
fn mark_unreached(all: &mut Value) -> Vec<String> {
    let members = all.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten();
    let is_local = |member: &&mut Value| cell(member, "/loopback_only") == "yes" && cell(member, "/serving") == "yes";
    let mark = |member: &mut Value| {
        if let Some(serving) = member.get_mut("serving") {
            *serving = "local".into();
        }
        cell(member, "/name")
    };
    members.filter(is_local).map(mark).collect()
}

async fn find(client: &Client, addresses: &[String], as_json: bool) -> Done {
    let found = client.tell(Method::POST, "/v1/members/find", &json!({ "addresses": addresses })).await?;
    let nobody = |one: &&Value| one.pointer("/node").is_none_or(Value::is_null);
    let missing = found.pointer("/addresses").and_then(Value::as_array).into_iter().flatten().filter(nobody).count();
    if as_json {
        output::json(&found);
    } else {
        let columns = [("ADDRESS", "/address"), ("NODE", "/node"), ("NAME", "/name"), ("REASON", "/reason")];
        output::table(&rows(&found, "/addresses", &columns));
    }
    if missing > 0 {
        let reason = format!("no node of this cluster was found at {missing} of {} addresses", addresses.len());
        return Err(Failure::new(Exit::Unavailable, reason));
    }
    if !as_json {
        output::note("all of them are called there now, and tell the rest; `ringfort members` shows who is up");
    }
    Ok(())
}

/// Runs `ringfort ring`.
pub async fn ring(client: &Client, arguments: &RingArguments, as_json: bool) -> Done {
    if let Some(order) = &arguments.order {
        return order_ring(client, order).await;
    }
    let ring = client.ask(Method::GET, "/v1/ring").await?;
    if as_json {
        output::json(&ring);
        return Ok(());
    }
    let text = |at: &str| cell(&ring, at);
    let row = |name: &str, value: String| vec![name.to_owned(), value];
    let [settled, both, read_next] = ["settled", "both", "read_next"].map(|phase| text(&format!("/phases/{phase}")));
    output::table(&[
        row("layout", format!("version {}, owners decided in version {}", text("/version"), text("/planned"))),
        row(
            "partitions",
            format!(
                "{settled} settled, {both} written to old and new owners, {read_next} read from the new ones as well"
            ),
        ),
        row("buckets that always read the newest value", health(&ring, "strict")),
        row("buckets that may read older values", health(&ring, "weak")),
        row("copying", handoff(&ring)),
    ]);
    if ring.get("pause").is_some_and(|pause| !pause.is_null()) {
        let until = text("/pause/until");
        let reason = text("/pause/reason");
        output::note(format_args!("copying is paused until {until}: {reason}; `ringfort ring resume` continues it"));
    }
    let transfers = [
        ("TO", "/to"),
        ("NAME", "/name"),
        ("UP", "/up"),
        ("PARTITIONS LEFT", "/partitions"),
        ("BYTES/S", "/bytes_per_s"),
        ("SECONDS LEFT", "/eta_s"),
    ];
    if ring.get("transfers").and_then(Value::as_array).is_some_and(|all| !all.is_empty()) {
        output::table(&rows(&ring, "/transfers", &transfers));
    }
    let nodes = [("ID", "/id"), ("NAME", "/name"), ("ZONE", "/zone"), ("OWNS", "/owns"), ("COMES", "/comes")];
    output::table(&rows(&ring, "/nodes", &[&nodes[..], &[("ADOPTED", "/adopted")]].concat()));
    if arguments.partitions {
        output::table(&rows(
            &ring,
            "/partitions",
            &[
                ("PARTITION", "/id"),
                ("EPOCH", "/epoch"),
                ("PHASE", "/phase"),
                ("STANDS", "/strict"),
                ("OWNERS", "/now/owners"),
                ("SYNCED", "/now/synced"),
                ("NEXT", "/next/owners"),
                ("NEXT SYNCED", "/next/synced"),
            ],
        ));
    }
    Ok(())
}

async fn order_ring(client: &Client, order: &RingOrder) -> Done {
    match order {
        RingOrder::Pause { reason, lasts } => {
            let document = json!({ "reason": reason, "for": lasts });
            client.tell(Method::POST, "/v1/ring/pause", &document).await?;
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

fn health(ring: &Value, of: &str) -> String {
    let [whole, below, lost] = ["whole", "below", "lost"].map(|word| cell(ring, &format!("/{of}/{word}")));
    match ring.get(of) {
        Some(Value::Object(_)) => format!(
            "{whole} partitions with all copies, {below} with fewer copies, {lost} with too \
                                           few copies to work"
        ),
        Some(_) | None => "none".to_owned(),
    }
}

fn handoff(ring: &Value) -> String {
    let number = |at: &str| ring.pointer(at).and_then(Value::as_u64);
    let node = cell(ring, "/handoff/node");
    let came = number("/handoff/bytes").unwrap_or(0) >> 20;
    match (number("/handoff/partitions").unwrap_or(0), number("/handoff/eta_s")) {
        (0, _) => format!("machine {node} has all its data"),
        (left, None) => format!("machine {node} waits for {left} partitions, {came} MiB were copied"),
        (left, Some(eta)) => format!(
            "machine {node} waits for {left} partitions, {came} MiB were copied, about {eta} s \
                                      left"
        ),
    }
}

/// Runs `ringfort where`.
pub async fn key_location(client: &Client, arguments: &WhereArguments, as_json: bool) -> Done {
    let WhereArguments { bucket, key } = arguments;
    let path = format!("/v1/where/{}/{}", escape(bucket.as_bytes()), escape(key.as_bytes()));
    let found = client.ask(Method::GET, &path).await?;
    if as_json {
        output::json(&found);
        return Ok(());
    }
    let text = |at: &str| cell(&found, at);
    output::line(format_args!(
        "partition {} of hash {}, epoch {}, {}",
        text("/partition"),
        text("/hash"),
        text("/epoch"),
        text("/phase")
    ));
    output::table(&rows(
        &found,
        "/owners",
        &[
            ("NODE", "/node"),
            ("NAME", "/name"),
            ("LISTS", "/lists"),
            ("SYNCED", "/synced"),
            ("VALUES", "/holds/values"),
            ("BYTES", "/holds/size"),
            ("CONTEXT", "/holds/context"),
            ("HINT WAITS", "/hint_pending"),
            ("NO ANSWER", "/why"),
        ],
    ));
    Ok(())
}

/// Runs `ringfort invite`.
pub async fn invite(client: &Client, arguments: &InviteArguments, as_json: bool) -> Done {
    if let Some(command) = &arguments.command {
        return command.run(client, as_json).await;
    }
    let is_saved = |path: &PathBuf| path.metadata().is_ok_and(|about| about.len() > 0);
    if arguments.if_missing && arguments.save.as_ref().is_some_and(is_saved) {
        return Ok(());
    }
    let made = client.tell(Method::POST, "/v1/invites", &json!({ "ttl": arguments.ttl })).await?;
    let Some(path) = &arguments.save else {
        show_invite(made, as_json);
        return Ok(());
    };
    user_file::write_new_secret(path, cell(&made, "/token").as_bytes())
        .map_err(|error| Failure::io(path.display(), &error))
}

/// A node of an earlier release leaves the line to whoever asks.
fn show_invite(mut made: Value, as_json: bool) {
    let command = format!("ringfort run --join {}", cell(&made, "/token"));
    if let Value::Object(members) = &mut made {
        members.entry("command").or_insert(command.into());
    }
    if as_json {
        output::json(&made);
        return;
    }
    output::line(cell(&made, "/command"));
    output::note(format_args!(
        "run this command on the new machine; it lets in one machine, until {}, and is shown once",
        cell(&made, "/expires_at")
    ));
    if cell(&made, "/command").contains("ringfort install") {
        output::note("run it as root; it begins with `ringfort` for the Debian package, `./ringfort` for a download");
    }
    if let Some(id) = made.get("id") {
        output::note(format_args!("keep it as secret as an admin's password; `ringfort invite rm {id}` cancels it"));
    }
    output::note(format_args!(
        "firewall: the new machine must reach {} over TCP, and all of them must reach the new machine at TCP port 7400 (or \
         the port of its --peer-listen); if it is behind NAT, add --advertise ADDRESS",
        cell(&made, "/seeds").replace(',', ", ")
    ));
    if let Some(devices) = made.get("devices").and_then(Value::as_str) {
        output::note(devices);
    }
}

/// The node that answers.
async fn asked(client: &Client) -> Result<String, Failure> {
    Ok(cell(&client.ask(Method::GET, "/v1/status").await?, "/node"))
}

fn path(node: &str, what: &str) -> String {
    format!("/v1/members/{}/{what}", escape(node.as_bytes()))
}

fn show_part(part: &Value, as_json: bool) {
    if as_json {
        output::json(part);
        return;
    }
    let text = |at: &str| cell(part, at);
    let state = match text("/part").as_str() {
        "removed" => "is removed",
        "leaving" => "leaves",
        "joining" => "joins",
        _ => "takes part",
    };
    output::note(format_args!("{} {state}: {}", text("/name"), text("/reason")));
    if text("/part") == "leaving" {
        output::note(
            "do not stop it until `ringfort members` no longer shows it: it may have the only copy of some data",
        );
    }
    if let Some(plan) = part.get("plan").and_then(Value::as_u64) {
        output::note(format_args!(
            "nothing is copied yet: check the plan with `ringfort plan show`, then start it with `ringfort plan commit \
             {plan}`"
        ));
    }
}

/// A node by its number or name, as `/v1/members` shows it.
pub(crate) async fn find_member(client: &Client, node: &str) -> Result<Option<Value>, Failure> {
    let all = client.ask(Method::GET, "/v1/members").await?;
    let mut members = all.get("members").and_then(Value::as_array).into_iter().flatten();
    Ok(members.find(|member| cell(member, "/id") == node || cell(member, "/name") == node).cloned())
}

/// Asks at a terminal whether this is the node that is meant.
async fn confirm(client: &Client, node: &str, becomes: &str) -> Done {
    if !prompt::can_ask() {
        return Ok(());
    }
    let name = find_member(client, node).await?.map_or_else(|| node.to_owned(), |member| cell(&member, "/name"));
    prompt::confirm(&format!("{name} {becomes}."), &name)
}

/// Runs `ringfort leave`.
pub async fn leave(client: &Client, arguments: &LeaveArguments, as_json: bool) -> Done {
    let node = match &arguments.node {
        Some(node) => node.clone(),
        None => asked(client).await?,
    };
    confirm(client, &node, "leaves for good when its data is copied").await?;
    show_part(&client.ask(Method::POST, &path(&node, "leave")).await?, as_json);
    Ok(())
}

/// Runs `ringfort remove`.
pub async fn remove(client: &Client, arguments: &RemoveArguments, as_json: bool) -> Done {
    let RemoveArguments { node, gone_for_good, accept_loss } = arguments;
    confirm(client, node, "is removed for ever: if it comes back, the cluster refuses it").await?;
    let document = with_word(json!({ "accept_loss": accept_loss }), *gone_for_good);
    show_part(&client.tell(Method::POST, &path(node, "remove"), &document).await?, as_json);
    Ok(())
}

/// Adds that a machine never comes back, where that was said: one of an earlier release does not know the word.
fn with_word(mut document: Value, gone_for_good: bool) -> Value {
    if let Some(members) = document.as_object_mut().filter(|_| gone_for_good) {
        members.insert("gone_for_good".to_owned(), true.into());
    }
    document
}

/// The node that answers, where it owns nothing.
async fn newcomer(client: &Client) -> Result<Option<String>, Failure> {
    let status = client.ask(Method::GET, "/v1/status").await?;
    let owns = status.get("partitions").and_then(Value::as_u64) != Some(0);
    Ok((!owns).then(|| cell(&status, "/node")))
}

/// Runs `ringfort replace`.
///
/// # Errors
/// Of the node or the way to it; [`Exit::NoInput`] where there is no such node.
pub async fn replace(client: &Client, arguments: &ReplaceArguments, as_json: bool) -> Done {
    let ReplaceArguments { old, new, ttl, gone_for_good } = arguments;
    let new = match new {
        Some(new) => Some(new.clone()),
        None => newcomer(client).await?,
    };
    let Some(new) = new else {
        let document = with_word(json!({ "ttl": ttl, "replaces": old }), *gone_for_good);
        let made = client.tell(Method::POST, "/v1/invites", &document).await?;
        show_invite(made, as_json);
        if !as_json {
            output::note(format_args!("it takes the place of `{old}`, which leaves when its data is copied"));
        }
        return Ok(());
    };
    let Some(by) = find_member(client, &new).await?.and_then(|member| member.get("id").cloned()) else {
        return Err(Failure::new(Exit::NoInput, format!("there is no machine `{new}`; nothing was changed")));
    };
    confirm(client, old, &format!("goes for good when {new} has all that it had")).await?;
    show_part(
        &client.tell(Method::POST, &path(old, "replace"), &with_word(json!({ "by": by }), *gone_for_good)).await?,
        as_json,
    );
    Ok(())
}

/// Runs `ringfort drain`.
pub async fn drain(client: &Client, arguments: &DrainArguments, as_json: bool) -> Done {
    let DrainArguments { node, reason, lasts } = arguments;
    let document = json!({ "reason": reason, "for": lasts });
    let part = client.tell(Method::POST, &path(node, "drain"), &document).await?;
    if as_json {
        output::json(&part);
        return Ok(());
    }
    let name = cell(&part, "/name");
    output::note(format_args!(
        "{name} asks devices to use other machines: its /readyz says 503, and connections close after an answer; \
         `ringfort undrain {name}` ends it",
    ));
    Ok(())
}

/// Runs `ringfort undrain`.
pub async fn undrain(client: &Client, arguments: &UndrainArguments, as_json: bool) -> Done {
    let part = client.ask(Method::POST, &path(&arguments.node, "undrain")).await?;
    if as_json {
        output::json(&part);
        return Ok(());
    }
    output::note(format_args!("{} takes devices again", cell(&part, "/name")));
    Ok(())
}
