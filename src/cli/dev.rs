//! `ringfort dev` runs a local cluster for development, with all its files under one directory. The
//! nodes are ordinary Ringfort processes, each in its own process group. The command starts the
//! nodes, imports files, writes the nodes' URLs and access tokens to `dev.json`, and stops the
//! nodes when it exits. Each node's output goes to a log file.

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
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::signal::unix;
use tokio::signal::unix::SignalKind;

use crate::client::{Client, Target, escape};
use crate::dev::node::{
    DevNode, exit_from_status, stop_process, wait_until_serving, wait_until_settled,
};
use crate::output::{CommandResult, Failure, parse_response};
use crate::transfer::ImportArguments;
use crate::transfer::source::ImportFile;
use crate::{GlobalOptions, output, transfer};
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

/// The kernel's limit on the length of a Unix socket path, excluding the terminating NUL.
const SOCKET_PATH_BYTES_MAX: usize = 107;
/// The file from which clients read the nodes' URLs and the access tokens.
const DEV_JSON_FILE: &str = "dev.json";
/// Holds the previous run's `dev.json` until the new one is written.
const PREVIOUS_JSON_FILE: &str = "dev.json.before";
/// The web console user that `ringfort dev` creates and prints a sign-in link for.
const DEV_USER: &str = "dev";
/// The default of `--data`.
const DEFAULT_DEV_DIR: &str = "./ringfort-dev";

/// `ringfort dev`.
#[derive(Args, Debug)]
pub struct DevArguments {
    /// Number of nodes [default: the number already in the directory, or 1]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u8>,
    /// Directory for the data and logs of all nodes; created if missing
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DEV_DIR)]
    data: PathBuf,
    /// Client port of the first node. The ports above it are used as the other nodes' client ports,
    /// for traffic between nodes, and for the app's web pages
    #[arg(long, default_value_t = 7480)]
    port: u16,
    /// Import a data file into a bucket after the cluster has started; may be repeated
    #[arg(long, value_name = "BUCKET=FILE[:KEYFIELD]", value_parser = OsStringValueParser::new().try_map(parse_import))]
    import: Vec<ImportArguments>,
    /// Run the app in this directory, redeploy it whenever a file changes, and print its log
    #[arg(long, value_name = "DIR")]
    app: Option<PathBuf>,
}

/// The error for an `--import` value that has no `=`.
#[derive(Debug, thiserror::Error)]
#[error("write it as BUCKET=FILE or BUCKET=FILE:KEYFIELD")]
struct ParseImportError;

/// Parses `BUCKET=FILE[:KEYFIELD]`.
fn parse_import(argument: OsString) -> Result<ImportArguments, ParseImportError> {
    let to_text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let to_path = |bytes| PathBuf::from(OsStr::from_bytes(bytes));
    let mut parts = argument.as_bytes().splitn(2, |byte| *byte == b'=');
    let (bucket, file_and_key) = parts.next().zip(parts.next()).ok_or(ParseImportError)?;

    let mut parts = file_and_key.rsplitn(2, |byte| *byte == b':');
    let (file, key_field) = match parts.next().zip(parts.next()) {
        // The last colon may be part of the path, as in `log-12:00.csv`. Assume so if a `/` follows
        // the colon, or if all of `file_and_key` names an existing file.
        Some((key_field, file))
            if !key_field.contains(&b'/') && !to_path(file_and_key).exists() =>
        {
            (file, Some(to_text(key_field)))
        }
        Some(_) | None => (file_and_key, None),
    };

    Ok(ImportArguments {
        bucket: to_text(bucket),
        file: to_path(file),
        key: key_field,
        ..ImportArguments::default()
    })
}

fn open_import(import: &ImportArguments) -> Result<ImportFile, Failure> {
    let file = ImportFile::open(import)?;
    if file.is_empty() {
        let message = format!("{} is empty", import.file.display());
        return Err(Failure::bad_data(message));
    }
    Ok(file)
}

/// The tokens in the `dev.json` of an earlier run.
#[derive(Deserialize)]
struct PreviousTokens {
    admin_token: String,
    device_token: String,
}

/// The maximum number of nodes in a dev cluster.
const NODES_MAX: u8 = 9;

/// Runs `ringfort dev` until it is stopped.
///
/// # Errors
/// Fails, for example, if a port is in use, a node does not start, or no row of a file can be
/// imported. Also fails if the node of a single-node cluster exits.
pub async fn dev(arguments: &DevArguments, global: &GlobalOptions) -> CommandResult {
    let dir = &arguments.data;
    let io_failure = |error: io::Error| Failure::io(dir.display(), &error);
    let mut nodes: Vec<DevNode> = (1..=node_count(arguments))
        .map(|number| DevNode::new(arguments, number))
        .collect();

    for dir in nodes.iter().map(|node| &node.data_dir).chain([dir]) {
        data_dir::refuse_root_in_foreign_dir(dir)
            .map_err(|error| Failure::new(Exit::Denied, error))?;
    }
    for node in &nodes {
        let socket_path = config::default_control_socket(&node.data_dir);
        if socket_path.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            let socket_path = socket_path.display();
            let message = format!(
                "{socket_path} is too long for a socket's path; give a shorter --data; nothing was made"
            );
            return Err(Failure::usage(message));
        }
        data_dir::create_private_dir(&node.data_dir).map_err(io_failure)?;
    }

    // Lock the directory before touching `dev.json`, because another `ringfort dev` may be running
    // in this directory.
    let _lock = data_dir::lock(dir).map_err(|error| Failure::new(Exit::Unavailable, error))?;
    let previous_tokens = take_previous_tokens(dir).map_err(io_failure)?;

    let add_not_started_note = |Failure { exit, message, .. }| {
        Failure::new(exit, format!("{message}; nothing was started"))
    };
    let import_files = arguments
        .import
        .iter()
        .map(open_import)
        .collect::<Result<_, _>>()
        .map_err(add_not_started_note)?;
    check_ports_unchanged(&nodes).map_err(add_not_started_note)?;
    check_ports_free(&nodes).map_err(add_not_started_note)?;
    if let Some(app_dir) = &arguments.app {
        app::check_directory(app_dir).map_err(add_not_started_note)?;
    }

    let mut signals = [
        unix::signal(SignalKind::interrupt()).map_err(io_failure)?,
        unix::signal(SignalKind::terminate()).map_err(io_failure)?,
    ];
    let result = tokio::select! {
        result = run_cluster(arguments, import_files, &mut nodes, previous_tokens, global) => result,
        () = wait_for_signal(&mut signals) => Ok(()),
    };

    // Stop the nodes in reverse order, so that the first node stops last.
    let mut has_stopped_cleanly = true;
    for node in nodes.iter_mut().rev() {
        if let Some(child) = &mut node.process {
            has_stopped_cleanly &= stop_process(child).await;
        }
        if let Some(log) = &mut node.log {
            log.drain().await;
        }
    }

    if result.is_ok() && has_stopped_cleanly {
        output::note("stopped in order; the same command goes on with what is stored");
    }
    result
}

/// Returns the value of `--nodes`. The default is the number of nodes that exist in the directory,
/// or 1 if there are none.
fn node_count(arguments: &DevArguments) -> u8 {
    let node_exists = |number: &u8| !DevNode::new(arguments, *number).is_new();
    arguments
        .nodes
        .unwrap_or_else(|| (1..=NODES_MAX).take_while(node_exists).last().unwrap_or(1))
}

/// Fails if an existing multi-node cluster was created with a different `--port`. If all nodes
/// changed their addresses at once, they could not find each other again.
fn check_ports_unchanged(nodes: &[DevNode]) -> CommandResult {
    let [first, second, ..] = nodes else {
        return Ok(());
    };
    match first.saved_url() {
        Some(previous_url)
            if previous_url != first.url && !second.is_new() && second.saved_url().is_some() =>
        {
            Err(Failure::usage(format!(
                "this cluster was made at {previous_url}; give that --port, or another --data"
            )))
        }
        _ => Ok(()),
    }
}

/// Fails if a client port is in use. Runs before any node is started. Peer ports are not checked,
/// because a node retries binding its peer port until the port is free.
fn check_ports_free(nodes: &[DevNode]) -> CommandResult {
    for port in nodes.iter().map(|node| node.http_port) {
        if let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            let advice = "give another --port, or stop what has it, perhaps another `ringfort dev`";
            return Err(Failure::new(
                Exit::Unavailable,
                format!("port {port}: {error}; {advice}"),
            ));
        }
    }
    Ok(())
}

/// Starts and prepares the cluster, and then watches its nodes. Returns only on a failure, for
/// example when the node of a single-node cluster exits.
async fn run_cluster(
    arguments: &DevArguments,
    import_files: Vec<ImportFile>,
    nodes: &mut [DevNode],
    previous_tokens: Option<PreviousTokens>,
    global: &GlobalOptions,
) -> CommandResult {
    let dir = &arguments.data;
    let (new_nodes, existing_nodes): (Vec<&DevNode>, Vec<&DevNode>) =
        nodes.iter().partition(|node| node.is_new());
    let names_of = |nodes: Vec<&DevNode>| nodes.into_iter().map(DevNode::name).collect::<Vec<_>>();
    output::note(text::start_message(
        dir,
        &names_of(existing_nodes),
        &names_of(new_nodes),
    ));

    start_all(arguments, nodes, global.verbose).await?;
    let mut dev_json = prepare_cluster(
        arguments,
        import_files,
        nodes,
        previous_tokens,
        global.verbose,
    )
    .await?;

    let mut app = None;
    if let Some(app_dir) = &arguments.app {
        app.insert(app::DevApp::start(app_dir, dir, nodes).await?)
            .update_dev_json(&mut dev_json);
    }

    write_dev_file(dir, &dev_json)?;
    // Ignore the error. A leftover file is harmless, because the next start replaces it.
    let _remove_result = std::fs::remove_file(dir.join(PREVIOUS_JSON_FILE));

    if global.json {
        output::json(&dev_json);
    } else {
        print_instructions(arguments, nodes, &dev_json).await;
    }

    let Some(app) = app else {
        return watch_nodes(nodes).await;
    };
    tokio::select! {
        result = watch_nodes(nodes) => result,
        result = app.watch_and_redeploy(dir, dev_json) => result,
    }
}

fn write_dev_file(dir: &Path, dev_json: &Value) -> CommandResult {
    data_dir::write_atomically(
        &dir.join(DEV_JSON_FILE),
        format!("{dev_json:#}\n").as_bytes(),
    )
    .map_err(|error| Failure::io(dir.display(), &error))
}

/// Waits for nodes to exit. With a single node, returns that node's exit as an error. With several
/// nodes, prints a message for each exit and never returns.
async fn watch_nodes(nodes: &mut [DevNode]) -> CommandResult {
    if let [only_node] = nodes {
        let status = only_node.wait_for_exit().await;
        return Err(Failure::new(
            exit_from_status(status),
            only_node.describe_exit("the node", status),
        ));
    }
    // Do not restart a node that exits, and leave the others running. The user may have killed the
    // node to simulate a failure.
    let exit_messages = nodes.iter_mut().map(async |node| {
        let status = node.wait_for_exit().await;
        node.describe_exit(&node.name(), status)
    });
    let mut exit_messages: FuturesUnordered<_> = exit_messages.collect();
    while let Some(message) = exit_messages.next().await {
        output::note(message);
    }
    std::future::pending().await
}

/// Starts the existing nodes, then starts each new node and joins it to the cluster. Returns when
/// all nodes are serving and see each other, and no partition is being transferred.
async fn start_all(
    arguments: &DevArguments,
    nodes: &mut [DevNode],
    verbose: bool,
) -> CommandResult {
    let io_failure = |error: io::Error| Failure::io(arguments.data.display(), &error);
    for node in nodes
        .iter_mut()
        .filter(|node| node.number == 1 || !node.is_new())
    {
        node.start(None, verbose).map_err(io_failure)?;
    }

    for node in nodes.iter_mut().filter(|node| node.process.is_some()) {
        wait_until_serving(node).await?;
        node.save_addresses().map_err(io_failure)?;
    }

    for index in 1..nodes.len() {
        let Some((first_node, other_nodes)) = nodes.split_first_mut() else {
            return Ok(());
        };
        let Some(node) = other_nodes
            .get_mut(index - 1)
            .filter(|node| node.process.is_none())
        else {
            continue;
        };

        let token_path = arguments.data.join(format!("n{}.join", node.number));
        let request = CreateInviteRequest {
            ttl: Some("10m".to_owned()),
            replaced_node: None,
            gone_for_good: false,
        };
        let client = first_node.control_client();
        let invite: Invitation =
            parse_response(&with_retries(|| client.post("/v1/invites", &request)).await?)?;
        data_dir::write_atomically(&token_path, invite.token.as_bytes()).map_err(io_failure)?;

        node.start(Some(&token_path), verbose).map_err(io_failure)?;
        wait_until_serving(node).await?;
        node.save_addresses().map_err(io_failure)?;

        // The invite was valid for one join, so its token is no longer needed.
        std::fs::remove_file(&token_path).map_err(io_failure)?;
    }

    wait_until_settled(nodes).await?;
    if let [first_node, _, ..] = nodes {
        let status: Status = first_node.control_client().get("/v1/status").await?;
        text::fault_tolerance_message(nodes.len(), status.survives.machines.into())
            .iter()
            .for_each(output::note);
    }
    Ok(())
}

/// Renames the previous run's `dev.json`, and returns the tokens in it. If the file kept its name,
/// scripts would assume that the cluster is ready. If it were deleted, a failed start would lose
/// the tokens.
fn take_previous_tokens(dir: &Path) -> io::Result<Option<PreviousTokens>> {
    match std::fs::rename(dir.join(DEV_JSON_FILE), dir.join(PREVIOUS_JSON_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }

    let previous_json = std::fs::read(dir.join(PREVIOUS_JSON_FILE)).ok();
    Ok(previous_json.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
}

async fn wait_for_signal(signals: &mut [unix::Signal; 2]) {
    let [interrupt, terminate] = signals;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Creates any missing tokens, imports the files, and returns the content of `dev.json`.
async fn prepare_cluster(
    arguments: &DevArguments,
    import_files: Vec<ImportFile>,
    nodes: &[DevNode],
    previous_tokens: Option<PreviousTokens>,
    verbose: bool,
) -> Result<Value, Failure> {
    let Some(first_node) = nodes.first() else {
        return Ok(Value::Null);
    };
    let url = &first_node.url;
    let control_client = first_node.control_client();

    let valid_tokens = match previous_tokens {
        Some(previous_tokens)
            if with_retries(|| is_token_valid(url, &previous_tokens.admin_token)).await? =>
        {
            Some((previous_tokens.admin_token, previous_tokens.device_token))
        }
        Some(_) | None => None,
    };
    let (admin_token, device_token) = match valid_tokens {
        Some(tokens) => tokens,
        None => (
            create_token(&control_client, "dev-admin", &[Scope::Admin]).await?,
            create_token(
                &control_client,
                "dev-device",
                &[Scope::DeviceRead, Scope::DeviceWrite],
            )
            .await?,
        ),
    };

    for (import, file) in arguments.import.iter().zip(import_files) {
        let import_result = transfer::upload_for_import(
            &control_client,
            &ImportArguments {
                plain: verbose,
                ..import.clone()
            },
            file,
        )
        .await;
        let with_file_name = |Failure { exit, message, .. }| {
            Failure::new(exit, format!("{}: {message}", import.file.display()))
        };
        let summary = text::import_summary(
            import,
            &parse_response(&import_result.map_err(with_file_name)?)?,
        );
        output::note(summary?);
    }

    let sign_in_link_path = create_sign_in_link(&control_client).await?;
    let mut node_descriptions = Vec::new();
    for node in nodes {
        node_descriptions.push(describe_node(node).await?);
    }
    let endpoints: Vec<&String> = nodes.iter().map(|node| &node.url).collect();

    Ok(json!({
        "endpoints": endpoints,
        "admin_token": admin_token,
        "device_token": device_token,
        "console": format!("{url}{sign_in_link_path}"),
        "nodes": node_descriptions,
    }))
}

async fn describe_node(node: &DevNode) -> Result<Value, Failure> {
    let status: Status = node.control_client().get("/v1/status").await?;
    Ok(json!({
        "id": status.node,
        "name": status.name,
        "pid": node.pid(),
        "worker_pid": status.worker_pid,
        // The path is absolute, because a program that reads `dev.json` may run in another
        // directory.
        "data": std::path::absolute(&node.data_dir).map_err(|error| Failure::io(node.data_dir.display(), &error))?,
        "url": node.url,
    }))
}

async fn is_token_valid(url: &str, token: &str) -> Result<bool, Failure> {
    let client = Client::new(Target::parse(url)?, Some(Redacted::new(token.to_owned())));
    match client.request(Method::GET, "/v1/tokens").await {
        Ok(_) => Ok(true),
        Err(failure) if failure.exit == Exit::Denied => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Runs a request, and retries it up to ten times while it fails with [`Exit::TryAgain`]. That
/// error occurs on a busy machine, where Raft followers may not respond to the leader in time.
async fn with_retries<T, F: Future<Output = Result<T, Failure>>>(
    request: impl Fn() -> F,
) -> Result<T, Failure> {
    for _ in 0..10 {
        match request().await {
            Err(failure) if failure.exit == Exit::TryAgain => {
                tokio::time::sleep(Duration::from_secs(1)).await
            }
            result => return result,
        }
    }
    request().await
}

/// Creates a token and returns its secret. An existing token with this name is replaced, because
/// its secret cannot be read back.
async fn create_token(
    control_client: &Client,
    name: &str,
    scopes: &[Scope],
) -> Result<String, Failure> {
    let request = CreateTokenRequest {
        name: name.to_owned(),
        scopes: scopes.to_vec(),
        areas: Vec::new(),
        ttl: None,
    };
    let create = || control_client.post("/v1/tokens", &request);
    let response = match with_retries(create).await {
        Ok(response) => response,
        Err(_presumed_name_conflict) => {
            control_client.delete(&format!("/v1/tokens/{name}")).await?;
            with_retries(create).await?
        }
    };
    Ok(parse_response::<CreatedToken>(&response)?.secret)
}

/// Creates the user [`DEV_USER`], and returns the path of a single-use sign-in link. The user gets
/// no password, so an attacker cannot guess one.
async fn create_sign_in_link(control_client: &Client) -> Result<String, Failure> {
    let user_request = PutUserRequest {
        password: None,
        scopes: Some(vec![Scope::Admin]),
        groups: None,
    };
    let path = format!("/v1/users/{DEV_USER}");
    with_retries(|| control_client.put(&path, &user_request)).await?;

    let link_request = SignInLinkRequest {
        user: DEV_USER.to_owned(),
        ttl: Some("24h".to_owned()),
    };
    let response = with_retries(|| control_client.post("/v1/sign-in-links", &link_request)).await?;
    Ok(parse_response::<CreatedSignInLink>(&response)?.path)
}

/// Prints the console's link, the paths of the logs, and an example command to paste.
async fn print_instructions(arguments: &DevArguments, nodes: &[DevNode], dev_json: &Value) {
    let string_at = |json_pointer: &str| {
        dev_json
            .pointer(json_pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    let Some(first_node) = nodes.first() else {
        return;
    };

    let is_default_dir = matches!((std::path::absolute(&arguments.data), std::path::absolute(DEFAULT_DEV_DIR)), (Ok(data_dir), Ok(default_dir)) if data_dir == default_dir);
    let env_assignment = if is_default_dir {
        String::new()
    } else {
        format!("RINGFORT_DATA={} ", first_node.data_dir.display())
    };
    let example_text = match find_example_key(&first_node.control_client(), &arguments.import).await {
        Some((bucket, key)) => text::curl_command(&first_node.url, string_at("/device_token"), &bucket, &key),
        None => {
            "nothing is stored yet: make a bucket in the console, or start with --import BUCKET=FILE.csv".to_owned()
        }
    };
    let other_logs = nodes
        .iter()
        .skip(1)
        .map(|node| format!(", {}.log", node.name()))
        .collect::<String>();
    let log_paths = format!("{}{other_logs}", first_node.log_path().display());

    output::line(format_args!("\nConsole:  {}", string_at("/console")));
    output::line(format_args!(
        "          opens once, signed in; `{env_assignment}ringfort user link {DEV_USER}` prints another link"
    ));
    if arguments.app.is_none() {
        output::line(format_args!("Try it:   {example_text}"));
    }
    output::line(format_args!("Logs:     {log_paths} (-v shows them here)"));
    output::line("Stop:     Ctrl-C; the same command goes on with what is stored");
}

/// Returns a bucket and a key for the example `curl` command. Buckets named in `--import` are
/// preferred.
async fn find_example_key(
    control_client: &Client,
    imports: &[ImportArguments],
) -> Option<(String, String)> {
    let mut buckets: Vec<String> = imports.iter().map(|import| import.bucket.clone()).collect();
    buckets.extend(
        control_client
            .get::<Buckets>("/v1/buckets")
            .await
            .ok()?
            .buckets
            .into_iter()
            .map(|bucket| bucket.name),
    );

    for bucket in buckets {
        let page: ListPage = control_client
            .get(&format!("/v1/kv/{}?limit=1", escape(bucket.as_bytes())))
            .await
            .ok()?;
        if let Some(key) = page.keys.into_iter().find_map(|row| row.key) {
            return Some((bucket, key));
        }
    }
    None
}
