//! `ringfort dev`: a cluster with everything under one directory, for trying it out. Its nodes are
//! ordinary ones, each in its own process group; `dev` only starts them, imports, writes `dev.json`
//! and stops them again. It says what it does in a few lines; what the nodes print goes into a file
//! of each.

use std::ffi::{OsStr, OsString};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::signal::unix;
use tokio::signal::unix::SignalKind;

use crate::client::{Client, Target, escape};
use crate::dev::node::{DevNode, exit_of, serving, settled, stop};
use crate::output::{Done, Failure, read};
use crate::transfer::ImportArguments;
use crate::transfer::source::ImportFile;
use crate::{Global, output, transfer};
use ringfort_api::admin::{
    CreateTokenRequest, CreatedSignInLink, CreatedToken, PutUserRequest, SignInLinkRequest,
};
use ringfort_api::bucket::Buckets;
use ringfort_api::cluster::CreateInviteRequest;
use ringfort_api::lists::ListPage;
use ringfort_base::exit::Exit;
use ringfort_base::redact::Redacted;
use ringfort_cluster::join::Invitation;
use ringfort_config as config;
use ringfort_diagnostics::status::Status;
use ringfort_proto::access::scope::Scope;
use ringfort_store::data_dir;

mod app;
mod log;
mod node;
mod pages;
pub(crate) mod temporary;
mod text;

/// The kernel's limit for the path of a Unix socket, its final zero left out.
const SOCKET_PATH_BYTES_MAX: usize = 107;
/// What a client finds the node and its tokens by.
const DEV_FILE: &str = "dev.json";
/// That of the last run, until there is a new one.
const DEV_FILE_BEFORE: &str = "dev.json.before";
/// Whom the console's link signs in.
const DEV_USER: &str = "dev";
/// Where everything is unless it is said otherwise.
const DEV_DIR: &str = "./ringfort-dev";

/// `ringfort dev`.
#[derive(Args, Debug)]
pub struct DevArguments {
    /// How many machines [default: as many as the directory has, or one]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MOST)))]
    nodes: Option<u8>,
    /// Directory for everything; made where it is missing
    #[arg(long, value_name = "DIR", default_value = DEV_DIR)]
    data: PathBuf,
    /// Port of the first machine for devices and programs; those of the others, among machines and
    /// of the app's pages follow
    #[arg(long, default_value_t = 7480)]
    port: u16,
    /// Import a file after the start; may be repeated
    #[arg(long, value_name = "BUCKET=FILE[:KEYFIELD]", value_parser = OsStringValueParser::new().try_map(parse_import))]
    import: Vec<ImportArguments>,
    /// Run the app in this directory, apply each change, and print its log
    #[arg(long, value_name = "DIR")]
    app: Option<PathBuf>,
}

/// `BUCKET=FILE[:KEYFIELD]`.
fn parse_import(argument: OsString) -> Result<ImportArguments, String> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let path = |bytes| PathBuf::from(OsStr::from_bytes(bytes));
    let mut parts = argument.as_bytes().splitn(2, |byte| *byte == b'=');
    let (bucket, rest) = parts
        .next()
        .zip(parts.next())
        .ok_or("write it as BUCKET=FILE or BUCKET=FILE:KEYFIELD")?;
    let mut parts = rest.rsplitn(2, |byte| *byte == b':');
    let (file, key) = match parts.next().zip(parts.next()) {
        // The colon may belong to the name, as in `log-12:00.csv`.
        Some((key, file)) if !key.contains(&b'/') && !path(rest).exists() => {
            (file, Some(text(key)))
        }
        Some(_) | None => (rest, None),
    };
    Ok(ImportArguments {
        bucket: text(bucket),
        file: path(file),
        key,
        ..ImportArguments::default()
    })
}

fn open_import(import: &ImportArguments) -> Result<ImportFile, Failure> {
    let empty = || Failure::new(Exit::BadData, format!("{} is empty", import.file.display()));
    Some(ImportFile::open(import)?)
        .filter(|file| !file.is_empty())
        .ok_or_else(empty)
}

/// What an earlier `dev` left behind.
#[derive(Deserialize)]
struct Before {
    admin_token: String,
    device_token: String,
}

/// As many as one machine should be asked for.
const NODES_MOST: u8 = 9;

/// Runs `ringfort dev` until it is stopped.
///
/// # Errors
/// Where a node does not start, or of a file nothing can be imported.
pub async fn dev(arguments: &DevArguments, global: &Global) -> Done {
    let dir = &arguments.data;
    let failed = |error: io::Error| Failure::io(dir.display(), &error);
    let mut nodes: Vec<DevNode> = (1..=count(arguments))
        .map(|number| DevNode::of(arguments, number))
        .collect();
    for dir in nodes.iter().map(|node| &node.data).chain([dir]) {
        data_dir::refuse_root(dir)
            .map_err(|error| Failure::new(Exit::Denied, error.to_string()))?;
    }
    for node in &nodes {
        let socket = config::control_socket_of(&node.data);
        if socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            let socket = socket.display();
            let message = format!(
                "{socket} is too long for a socket's path; give a shorter --data; nothing was made"
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        data_dir::make(&node.data).map_err(failed)?;
    }
    // Before anything of another dev's is touched.
    let _lock =
        data_dir::lock(dir).map_err(|error| Failure::new(Exit::Unavailable, error.to_string()))?;
    let before = put_aside(dir).map_err(failed)?;
    let nothing = |Failure { exit, message, .. }| {
        Failure::new(exit, format!("{message}; nothing was started"))
    };
    let files = arguments
        .import
        .iter()
        .map(open_import)
        .collect::<Result<_, _>>()
        .map_err(nothing)?;
    has_old_ports(&nodes)
        .and_then(|()| has_ports(&nodes))
        .map_err(nothing)?;
    arguments
        .app
        .as_deref()
        .map_or(Ok(()), app::check_directory)
        .map_err(nothing)?;
    let mut signals = [
        unix::signal(SignalKind::interrupt()).map_err(failed)?,
        unix::signal(SignalKind::terminate()).map_err(failed)?,
    ];
    let result = tokio::select! {
        result = run(arguments, files, &mut nodes, before, global) => result,
        () = any(&mut signals) => Ok(()),
    };
    // The last one first, so that the first one has somebody to tell for as long as it can.
    let mut in_order = true;
    for node in nodes.iter_mut().rev() {
        if let Some(child) = &mut node.child {
            in_order &= stop(child).await;
        }
        if let Some(log) = &mut node.log {
            log.end().await;
        }
    }
    if result.is_ok() && in_order {
        output::note("stopped in order; the same command goes on with what is stored");
    }
    result
}

/// As many nodes as are wished, or as there are.
fn count(arguments: &DevArguments) -> u8 {
    let is_there = |number: &u8| !DevNode::of(arguments, *number).is_new();
    arguments
        .nodes
        .unwrap_or_else(|| (1..=NODES_MOST).take_while(is_there).last().unwrap_or(1))
}

/// Nodes that all move at once do not find each other again.
fn has_old_ports(nodes: &[DevNode]) -> Done {
    let [first, second, ..] = nodes else {
        return Ok(());
    };
    match first.last_url() {
        Some(old) if old != first.url && !second.is_new() && second.last_url().is_some() => {
            Err(Failure::new(
                Exit::Usage,
                format!("this cluster was made at {old}; give that --port, or another --data"),
            ))
        }
        _ => Ok(()),
    }
}

/// Says that a port for devices is taken before any node starts. One among nodes may be free again
/// in a moment: a node tries that again by itself.
fn has_ports(nodes: &[DevNode]) -> Done {
    for port in nodes.iter().map(|node| node.http) {
        if let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            let what_to_do =
                "give another --port, or stop what has it, perhaps another `ringfort dev`";
            return Err(Failure::new(
                Exit::Unavailable,
                format!("port {port}: {error}; {what_to_do}"),
            ));
        }
    }
    Ok(())
}

/// Starts everything, says so, and returns only where the only node ends by itself.
async fn run(
    arguments: &DevArguments,
    files: Vec<ImportFile>,
    nodes: &mut [DevNode],
    before: Option<Before>,
    global: &Global,
) -> Done {
    let dir = &arguments.data;
    let (new, there): (Vec<&DevNode>, Vec<&DevNode>) = nodes.iter().partition(|node| node.is_new());
    let names = |nodes: Vec<&DevNode>| nodes.into_iter().map(DevNode::name).collect::<Vec<_>>();
    output::note(text::beginning(dir, &names(there), &names(new)));
    start_all(arguments, nodes, global.verbose).await?;
    let mut document = prepare(arguments, files, nodes, before, global.verbose).await?;
    let mut app = None;
    if let Some(source) = &arguments.app {
        app.insert(app::DevApp::start(source, dir, nodes).await?)
            .describe(&mut document);
    }
    write_dev_file(dir, &document)?;
    // Kept for nothing, if it stays: the next start puts the new one in its place.
    let _stays = std::fs::remove_file(dir.join(DEV_FILE_BEFORE));
    if global.json {
        output::json(&document);
    } else {
        tell(arguments, nodes, &document).await;
    }
    let Some(app) = app else {
        return watch(nodes).await;
    };
    tokio::select! {
        ended = watch(nodes) => ended,
        ended = app.follow(dir, document) => ended,
    }
}

fn write_dev_file(dir: &Path, document: &Value) -> Done {
    data_dir::write_whole(&dir.join(DEV_FILE), format!("{document:#}\n").as_bytes())
        .map_err(|error| Failure::io(dir.display(), &error))
}

/// Tells of each node that ends. Returns only if that was the only one.
async fn watch(nodes: &mut [DevNode]) -> Done {
    if let [only] = nodes {
        let status = only.ended().await;
        return Err(Failure::new(
            exit_of(status),
            only.is_over("the node", status),
        ));
    }
    // One of several may be killed: that is what they are for. Who is killed stays down.
    let ends = nodes.iter_mut().map(async |node| {
        let status = node.ended().await;
        node.is_over(&node.name(), status)
    });
    let mut ends: FuturesUnordered<_> = ends.collect();
    while let Some(over) = ends.next().await {
        output::note(over);
    }
    std::future::pending().await
}

/// Starts the nodes that are there, and has the others join; returns when every one serves and sees
/// every other, and the data is where it is to be.
async fn start_all(arguments: &DevArguments, nodes: &mut [DevNode], verbose: bool) -> Done {
    let failed = |error: io::Error| Failure::io(arguments.data.display(), &error);
    for node in nodes
        .iter_mut()
        .filter(|node| node.number == 1 || !node.is_new())
    {
        node.start(None, verbose).map_err(failed)?;
    }
    for node in nodes.iter_mut().filter(|node| node.child.is_some()) {
        serving(node).await?;
        node.remember().map_err(failed)?;
    }
    for at in 1..nodes.len() {
        let Some((first, rest)) = nodes.split_first_mut() else {
            return Ok(());
        };
        let Some(node) = rest.get_mut(at - 1).filter(|node| node.child.is_none()) else {
            continue;
        };
        let token = arguments.data.join(format!("n{}.join", node.number));
        let request = CreateInviteRequest {
            ttl: Some("10m".to_owned()),
            replaces: None,
            gone_for_good: false,
        };
        let invite: Invitation =
            read(&order(&first.local(), Method::POST, "/v1/invites", &request).await?)?;
        data_dir::write_whole(&token, invite.token.as_bytes()).map_err(failed)?;
        node.start(Some(&token), verbose).map_err(failed)?;
        serving(node).await?;
        node.remember().map_err(failed)?;
        // It opens nothing any more.
        std::fs::remove_file(&token).map_err(failed)?;
    }
    settled(nodes).await?;
    if let [first, _, ..] = nodes {
        let status: Status = first.local().get("/v1/status").await?;
        text::together(nodes.len(), status.survives.machines.into())
            .iter()
            .for_each(output::note);
    }
    Ok(())
}

/// The tokens of the last run. Its `dev.json` goes out of the way: who waits for the file must not
/// find an old one. It is kept under another name until the new one is there, so that a start that
/// fails loses no token.
fn put_aside(dir: &Path) -> io::Result<Option<Before>> {
    match std::fs::rename(dir.join(DEV_FILE), dir.join(DEV_FILE_BEFORE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let before = std::fs::read(dir.join(DEV_FILE_BEFORE)).ok();
    Ok(before.and_then(|text| serde_json::from_slice(&text).ok()))
}

async fn any(signals: &mut [unix::Signal; 2]) {
    let [a, b] = signals;
    tokio::select! {
        _ = a.recv() => {}
        _ = b.recv() => {}
    }
}

/// Makes tokens where there are none, imports, and describes it all.
async fn prepare(
    arguments: &DevArguments,
    files: Vec<ImportFile>,
    nodes: &[DevNode],
    before: Option<Before>,
    verbose: bool,
) -> Result<Value, Failure> {
    let Some(first) = nodes.first() else {
        return Ok(Value::Null);
    };
    let url = &first.url;
    let local = first.local();
    let known = match before {
        Some(before) if patiently(|| is_valid(url, &before.admin_token)).await? => {
            Some((before.admin_token, before.device_token))
        }
        Some(_) | None => None,
    };
    let (admin_token, device_token) = match known {
        Some(tokens) => tokens,
        None => (
            make_token(&local, "dev-admin", &[Scope::Admin]).await?,
            make_token(
                &local,
                "dev-device",
                &[Scope::DeviceRead, Scope::DeviceWrite],
            )
            .await?,
        ),
    };
    for (import, file) in arguments.import.iter().zip(files) {
        let report = transfer::upload(
            &local,
            &ImportArguments {
                plain: verbose,
                ..import.clone()
            },
            file,
        )
        .await;
        let named = |Failure { exit, message, .. }| {
            Failure::new(exit, format!("{}: {message}", import.file.display()))
        };
        let said = text::imported(import, &read(&report.map_err(named)?)?);
        output::note(said.map_err(|nothing| Failure::new(Exit::BadData, nothing))?);
    }
    let sign_in = sign_in_path(&local).await?;
    let mut described = Vec::new();
    for node in nodes {
        described.push(describe(node).await?);
    }
    let endpoints: Vec<&String> = nodes.iter().map(|node| &node.url).collect();
    Ok(json!({
        "endpoints": endpoints,
        "admin_token": admin_token,
        "device_token": device_token,
        "console": format!("{url}{sign_in}"),
        "nodes": described,
    }))
}

async fn describe(node: &DevNode) -> Result<Value, Failure> {
    let status: Status = node.local().get("/v1/status").await?;
    Ok(json!({
        "id": status.node,
        "name": status.name,
        "pid": node.pid(),
        "worker_pid": status.worker_pid,
        // Whoever reads it may be somewhere else.
        "data": std::path::absolute(&node.data).map_err(|error| Failure::io(node.data.display(), &error))?,
        "url": node.url,
    }))
}

async fn is_valid(url: &str, token: &str) -> Result<bool, Failure> {
    let client = Client::new(Target::parse(url)?, Some(Redacted::new(token.to_owned())));
    match client.ask(Method::GET, "/v1/tokens").await {
        Ok(_) => Ok(true),
        Err(failure) if failure.exit == Exit::Denied => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Sends a change. On a busy machine the nodes may not answer their leader in time, so this asks
/// again.
async fn order(
    local: &Client,
    method: Method,
    path: &str,
    document: &impl Serialize,
) -> Result<Value, Failure> {
    patiently(|| local.tell(method.clone(), path, document)).await
}

async fn patiently<T, F: Future<Output = Result<T, Failure>>>(
    request: impl Fn() -> F,
) -> Result<T, Failure> {
    for _ in 0..10 {
        match request().await {
            Err(failure) if failure.exit == Exit::TryAgain => {
                tokio::time::sleep(Duration::from_secs(1)).await
            }
            done => return done,
        }
    }
    request().await
}

/// A token of this name, replacing one whose secret is lost.
async fn make_token(local: &Client, name: &str, scopes: &[Scope]) -> Result<String, Failure> {
    let document = CreateTokenRequest {
        name: name.to_owned(),
        scopes: scopes.to_vec(),
        only: Vec::new(),
        ttl: None,
    };
    let made = match order(local, Method::POST, "/v1/tokens", &document).await {
        Ok(made) => made,
        Err(_taken) => {
            local
                .ask(Method::DELETE, &format!("/v1/tokens/{name}"))
                .await?;
            order(local, Method::POST, "/v1/tokens", &document).await?
        }
    };
    Ok(read::<CreatedToken>(&made)?.token)
}

/// Where a browser is signed in, once, as a user that has no password: nobody can guess what is not
/// there.
async fn sign_in_path(local: &Client) -> Result<String, Failure> {
    let user = PutUserRequest {
        password: None,
        scopes: Some(vec![Scope::Admin]),
        groups: None,
    };
    order(local, Method::PUT, &format!("/v1/users/{DEV_USER}"), &user).await?;
    let link = SignInLinkRequest {
        user: DEV_USER.to_owned(),
        ttl: Some("24h".to_owned()),
    };
    Ok(
        read::<CreatedSignInLink>(&order(local, Method::POST, "/v1/sign-in-links", &link).await?)?
            .path,
    )
}

/// Where to look, and a command that works when it is pasted.
async fn tell(arguments: &DevArguments, nodes: &[DevNode], document: &Value) {
    let text = |pointer: &str| {
        document
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    let Some(first) = nodes.first() else { return };
    let is_here = matches!((std::path::absolute(&arguments.data), std::path::absolute(DEV_DIR)), (Ok(a), Ok(b)) if a == b);
    let here = if is_here {
        String::new()
    } else {
        format!("RINGFORT_DATA={} ", first.data.display())
    };
    let try_it = match some_key(&first.local(), &arguments.import).await {
        Some((bucket, key)) => text::read(&first.url, text("/device_token"), &bucket, &key),
        None => {
            "nothing is stored yet: make a bucket in the console, or start with --import BUCKET=FILE.csv".to_owned()
        }
    };
    let others = nodes
        .iter()
        .skip(1)
        .map(|node| format!(", {}.log", node.name()))
        .collect::<String>();
    let logs = format!("{}{others}", first.log_path().display());
    output::line(format_args!("\nConsole:  {}", text("/console")));
    output::line(format_args!(
        "          opens once, signed in; `{here}ringfort user link {DEV_USER}` prints another link"
    ));
    if arguments.app.is_none() {
        output::line(format_args!("Try it:   {try_it}"));
    }
    output::line(format_args!("Logs:     {logs} (-v shows them here)"));
    output::line("Stop:     Ctrl-C; the same command goes on with what is stored");
}

/// A key to try, of what was imported if there is one.
async fn some_key(local: &Client, imports: &[ImportArguments]) -> Option<(String, String)> {
    let mut buckets: Vec<String> = imports.iter().map(|import| import.bucket.clone()).collect();
    buckets.extend(
        local
            .get::<Buckets>("/v1/buckets")
            .await
            .ok()?
            .buckets
            .into_iter()
            .map(|bucket| bucket.name),
    );
    for bucket in buckets {
        let page: ListPage = local
            .get(&format!("/v1/kv/{}?limit=1", escape(bucket.as_bytes())))
            .await
            .ok()?;
        if let Some(key) = page.keys.into_iter().find_map(|row| row.key) {
            return Some((bucket, key));
        }
    }
    None
}
