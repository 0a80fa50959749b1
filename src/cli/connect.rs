//! Chooses the node that a command connects to. The first available source is used:
//!
//! 1. the option `--url`;
//! 2. the environment variable `RINGFORT_URL`;
//! 3. the file `./ringfort-dev/dev.json`, which `ringfort dev` writes;
//! 4. the control socket (a Unix socket) of a node on this machine.
//!
//! The token comes from `--token-file`. Without that option, an explicit URL (1 or 2) uses
//! `RINGFORT_TOKEN`, `dev.json` supplies its own token, and the control socket uses none.
//!
//! For HTTPS, the CA certificate comes from `--ca`, from `RINGFORT_CA`, or from a node on this
//! machine.

use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::client::{Client, Target};
use crate::output::Failure;
use crate::trust::Trust;
use crate::{GlobalOptions, output, secret};
use ringfort_base::exit::Exit;
use ringfort_base::file;
use ringfort_base::file::Privacy;
use ringfort_base::limits::SECRET_FILE_BYTES_MAX;
use ringfort_base::redact::Redacted;
use ringfort_config::Config;

/// The file in which `ringfort dev` records its endpoints and tokens.
const DEV_JSON_PATH: &str = "ringfort-dev/dev.json";

/// The part of `dev.json` that a client needs.
#[derive(Deserialize)]
struct DevFile {
    endpoints: Vec<String>,
    admin_token: String,
}

/// Returns a client for the chosen node. No connection is opened until the first request.
pub fn connect(global: &GlobalOptions, config: &Config) -> Result<Client, Failure> {
    let (client, address_source) = find_node(global, config)?;
    if global.verbose {
        output::note(format_args!(
            "asking {} ({address_source})",
            client.target()
        ));
    }
    Ok(client)
}

/// Returns the URL that the user gave by flag or environment variable.
pub fn explicit_url(global: &GlobalOptions) -> Result<Option<String>, Failure> {
    match &global.url {
        Some(url) => Ok(Some(url.clone())),
        None => read_env_var("RINGFORT_URL"),
    }
}

/// Whether the user gave a URL, even an invalid one.
pub fn has_explicit_url(global: &GlobalOptions) -> bool {
    !matches!(explicit_url(global), Ok(None))
}

/// Returns the path of the cluster's CA certificate in a node's data directory.
pub fn ca_certificate_path(data_dir: &Path) -> PathBuf {
    data_dir.join("identity/ca.pem")
}

/// Reads an environment variable. A value that is not UTF-8 is an error. Treating such a variable
/// as unset could send the request to the wrong node.
fn read_env_var(name: &str) -> Result<Option<String>, Failure> {
    match std::env::var(name) {
        Ok(value) => Ok(Some(value)),
        Err(std::env::VarError::NotPresent) => Ok(None),
        Err(std::env::VarError::NotUnicode(_)) => Err(Failure::usage(format!(
            "{name} is not UTF-8 text; nothing was sent"
        ))),
    }
}

/// Returns a client for the chosen node, and the origin of the node's address, such as `--url`.
fn find_node(global: &GlobalOptions, config: &Config) -> Result<(Client, String), Failure> {
    let token_from_file = global.token_file.as_deref().map(read_token).transpose()?;
    if let Some(url) = explicit_url(global)? {
        let address_source = if global.url.is_some() {
            "--url"
        } else {
            "RINGFORT_URL"
        };
        let token = token_from_file.or(read_env_var("RINGFORT_TOKEN")?.map(Redacted::new));
        return Ok((
            client_for_url(&url, token, global, config)?,
            address_source.to_owned(),
        ));
    }

    // If the configured control socket belongs to a node of `ringfort dev`, use the socket and not
    // `dev.json`. Some settings, such as `may_call` (the allowlist for outbound calls), can be
    // changed only through the socket.
    let dev_dir = Path::new(DEV_JSON_PATH)
        .with_file_name("")
        .canonicalize()
        .ok();
    let is_socket_in_dev_dir = config
        .control_socket()
        .canonicalize()
        .ok()
        .zip(dev_dir)
        .is_some_and(|(socket, dir)| socket.starts_with(dir));
    if Path::new(DEV_JSON_PATH).exists() && !is_socket_in_dev_dir {
        // The file must be private to this user. Otherwise another user could edit it to redirect
        // our requests, including our token, to their own node.
        let json_bytes = file::read(
            Path::new(DEV_JSON_PATH),
            SECRET_FILE_BYTES_MAX,
            Privacy::Secret,
        )
        .map_err(|error| Failure::new(Exit::Config, format!("{error}; nothing was sent")))?;
        let dev_file: DevFile = serde_json::from_slice(&json_bytes).map_err(|error| {
            Failure::bad_data(format!(
                "{DEV_JSON_PATH}: {error}; start `ringfort dev` again"
            ))
        })?;

        let is_listening = |url: &&String| {
            let port = url
                .rsplit_once("//127.0.0.1:")
                .and_then(|(_, port)| port.parse().ok());
            dev_file.endpoints.len() > 1
                && port.is_some_and(|port: u16| {
                    TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok()
                })
        };
        if let Some(url) = dev_file
            .endpoints
            .iter()
            .find(is_listening)
            .or(dev_file.endpoints.first())
        {
            if std::env::var_os("RINGFORT_DATA").is_some() {
                let message = format!(
                    "RINGFORT_DATA and ./{DEV_JSON_PATH} name different clusters; nothing was sent; unset the variable, or \
                     change the directory"
                );
                return Err(Failure::usage(message));
            }

            // `RINGFORT_TOKEN` is ignored, because it is meant for the node at `RINGFORT_URL`.
            let token = token_from_file.unwrap_or_else(|| Redacted::new(dev_file.admin_token));
            return Ok((
                client_for_url(url, Some(token), global, config)?,
                format!("./{DEV_JSON_PATH}"),
            ));
        }
    }

    let control_socket = config.control_socket();
    if control_socket.exists() {
        let target = Target::Socket(control_socket);
        return Ok((
            Client::new(target, token_from_file),
            "local control socket".to_owned(),
        ));
    }

    Err(Failure::new(
        Exit::Unavailable,
        format!(
            "no running Ringfort found: there is no {}. If it runs on this machine, set RINGFORT_DATA to its data directory \
             and run this command as its user. For another machine, give --url URL or set RINGFORT_URL. To try it out, run \
             `ringfort dev`",
            control_socket.display()
        ),
    ))
}

fn read_token(path: &Path) -> Result<Redacted<String>, Failure> {
    secret::warn_if_world_readable(path);
    Ok(Redacted::new(
        secret::read_first_line(path)?.reveal().trim().to_owned(),
    ))
}

fn client_for_url(
    url: &str,
    token: Option<Redacted<String>>,
    global: &GlobalOptions,
    config: &Config,
) -> Result<Client, Failure> {
    let target = Target::parse(url)?;
    let client = Client::new(target, token);
    match client.target() {
        Target::Tls(..) => Ok(client.with_trust(load_trusted_ca(global, config)?)),
        Target::Tcp(..) | Target::Socket(_) => Ok(client),
    }
}

fn load_trusted_ca(global: &GlobalOptions, config: &Config) -> Result<Trust, Failure> {
    if let Some(path) = &global.ca {
        return Trust::from_ca_file(path);
    }
    if let Some(path) = std::env::var_os("RINGFORT_CA") {
        return Trust::from_ca_file(Path::new(&path));
    }

    let local_ca_path = ca_certificate_path(&config.data_dir());
    if std::fs::File::open(&local_ca_path).is_ok() {
        return Trust::from_ca_file(&local_ca_path);
    }

    Err(Failure::usage(
        "over https:// a node is checked, and there is no authority to check it by; nothing was sent. Run `ringfort ca \
         --fingerprint` on the node's machine, here `ringfort ca fetch --url URL --fingerprint FINGERPRINT -o ca.pem`, \
         and give --ca ca.pem or set RINGFORT_CA=ca.pem",
    ))
}
