//! `ringfort dev --app DIR` redeploys the JavaScript app in DIR whenever one of its files changes.
//! It also prints the app's log, and a device token for each fleet (group of devices) that the app
//! declares.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hyper::Method;
use serde_json::{Value, json};

use super::node::DevNode;
use super::pages::WebPort;
use super::{create_sign_in_link, with_retries, write_dev_file};
use crate::app_log::format_log_line;
use crate::client::Client;
use crate::deploy::send_package;
use crate::output::{self, CommandResult, Failure, parse_response};
use crate::pack;
use ringfort_apps::deploy::Plan;
use ringfort_apps::log::LogView;
use ringfort_apps::manifest;
use ringfort_apps::view::AppStatus;
use ringfort_base::exit::Exit;
use ringfort_base::{codec, rng, time, user_file};
use ringfort_features::fleets::jwt::TokenIssuer;
use ringfort_features::fleets::keys;
use ringfort_features::fleets::manage::{Document, FleetView};

/// How often the app's directory and log are polled. Polling is used because file notifications may
/// not work on shared folders.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The name of the file with the private key that signs device tokens.
pub(super) const SIGNING_KEY_FILE: &str = "factory.key";
/// The device id in the printed example tokens.
const DEVICE_ID: &str = "dev-1";

/// The modification time and size of each file in the app's directory, for detecting changes.
type DirSnapshot = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;

pub(super) struct DevApp {
    app_dir: PathBuf,
    data_dir: PathBuf,
    /// The URL and the client of each node. Requests go to the first entry. The list is rotated
    /// when that node fails to respond.
    nodes: Vec<(String, Client)>,
    /// Signs device tokens, as the manufacturer of real devices would.
    token_issuer: TokenIssuer,
    last_snapshot: DirSnapshot,
    /// Maps each fleet name to a token for the device [`DEVICE_ID`].
    device_tokens: BTreeMap<String, String>,
    /// The ports for the app's web pages (one per node) that are not open yet. When a port is
    /// opened, it is removed from this list and its URL is added to `web_urls`.
    unopened_web_ports: Vec<WebPort>,
    web_urls: Vec<String>,
    /// Whether the most recent deployment failed.
    has_deploy_failed: bool,
}

pub(super) fn check_directory(app_dir: &Path) -> CommandResult {
    let missing_manifest_message = format!(
        "{} has no {}; `ringfort app new DIR` writes an app",
        app_dir.display(),
        manifest::FILE_NAME
    );

    if app_dir.join(manifest::FILE_NAME).exists() {
        Ok(())
    } else {
        Err(Failure::new(Exit::NoInput, missing_manifest_message))
    }
}

/// Loads the key that signs device tokens from `key_path`. Generates the key first if the file is
/// missing.
pub(super) fn load_token_issuer(key_path: &Path) -> Result<TokenIssuer, Failure> {
    let io_failure = |error| Failure::io(key_path.display(), &error);
    if !key_path.exists() {
        keys::generate_private_key()
            .and_then(|key| user_file::write_new_secret(key_path, key.reveal().as_bytes()))
            .map_err(io_failure)?;
    }
    TokenIssuer::new(&user_file::read(key_path).map_err(io_failure)?)
        .map_err(|reason| Failure::bad_data(format!("{}: {reason}", key_path.display())))
}

impl DevApp {
    /// Deploys the app for the first time. An error in the app is printed instead of returned,
    /// because the developer's next change may correct it.
    pub(super) async fn start(
        app_dir: &Path,
        data_dir: &Path,
        nodes: &[DevNode],
    ) -> Result<Self, Failure> {
        let canonicalize = |dir: &Path| {
            dir.canonicalize()
                .map_err(|error| Failure::io(dir.display(), &error))
        };
        let mut app = Self {
            app_dir: canonicalize(app_dir)?,
            data_dir: canonicalize(data_dir)?,
            nodes: nodes
                .iter()
                .map(|node| (node.url.clone(), node.control_client()))
                .collect(),
            token_issuer: load_token_issuer(&data_dir.join(SIGNING_KEY_FILE))?,
            last_snapshot: DirSnapshot::new(),
            device_tokens: BTreeMap::new(),
            unopened_web_ports: nodes.iter().map(WebPort::new).collect(),
            web_urls: Vec::new(),
            has_deploy_failed: false,
        };

        // Allow unsigned apps, and allow the app to import data files from its own directory. These
        // settings are cluster-wide, but they reach the other nodes with a delay. Set them through
        // every node, so that all nodes have them before the app is deployed.
        for (_, client) in &app.nodes {
            for (key, value) in [
                ("app_unsigned", "true"),
                ("import_dir", &app.app_dir.to_string_lossy()),
            ] {
                let path = format!("/v1/settings/{key}");
                let body = json!({ "value": value });
                with_retries(|| client.put(&path, &body)).await?;
            }
        }

        app.deploy_if_changed().await;
        Ok(app)
    }

    /// Prints the app's log, and redeploys the app when its files change. Also keeps the app's
    /// tokens and URLs current in the file `dev.json` in `dev_dir`.
    pub(super) async fn watch_and_redeploy(
        mut self,
        dev_dir: &Path,
        mut dev_json: Value,
    ) -> CommandResult {
        let mut log_cursor = String::new();
        let mut printed_tokens = BTreeMap::new();
        let mut has_printed_web_url = false;
        while let Some((url, client)) = self.nodes.first() {
            if !has_printed_web_url && let Some(web_url) = self.web_urls.first() {
                has_printed_web_url = true;
                output::note(format_args!("Pages:    {web_url}"));
                match create_sign_in_link(client).await {
                    Ok(link_path) => output::note(format_args!(
                        "          {url}{link_path}?next=/sign-in/app opens them once, signed in"
                    )),
                    Err(failure) => output::note(format_args!(
                        "          no sign-in link: {}",
                        failure.message
                    )),
                }
            }

            for (fleet, token) in self
                .device_tokens
                .iter()
                .filter(|(fleet, _)| !printed_tokens.contains_key(*fleet))
            {
                output::note(format_args!(
                    "Call the app as device {DEVICE_ID} of fleet {fleet}:"
                ));
                output::note(format_args!(
                    "  TOKEN={token}\n  curl -H \"Authorization: Bearer $TOKEN\" {url}/app/"
                ));
            }
            printed_tokens.clone_from(&self.device_tokens);

            match client
                .get::<LogView>(&format!("/v1/app/logs?after={log_cursor}"))
                .await
            {
                Ok(page) => {
                    page.lines
                        .iter()
                        .map(format_log_line)
                        .for_each(output::note);
                    log_cursor = page.next;
                    self.deploy_if_changed().await;
                }
                // Try the next node. The error is ignored, because `super::watch_nodes` reports any
                // node that has exited.
                Err(_) => self.nodes.rotate_left(1),
            }

            let previous_dev_json = dev_json.clone();
            self.update_dev_json(&mut dev_json);
            if dev_json != previous_dev_json {
                write_dev_file(dev_dir, &dev_json)?;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Sets the app's fields of `dev.json`.
    pub(super) fn update_dev_json(&self, dev_json: &mut Value) {
        if let Some(fields) = dev_json.as_object_mut() {
            fields.insert("app_tokens".to_owned(), json!(self.device_tokens));
            fields.insert("web".to_owned(), json!(self.web_urls.first()));
            fields.insert("web_endpoints".to_owned(), json!(self.web_urls));
        }
    }

    async fn deploy_if_changed(&mut self) {
        let mut snapshot = DirSnapshot::new();
        self.add_to_snapshot(&self.app_dir, &mut snapshot);
        if snapshot == self.last_snapshot {
            return;
        }

        self.last_snapshot = snapshot;
        let failure = self.build_and_deploy().await.err();
        self.has_deploy_failed = failure.is_some();
        if let Some(Failure { message, .. }) = failure {
            output::note(format_args!("the app was not applied: {message}"));
        }
    }

    /// Adds the files below `dir` to the snapshot. Errors are ignored, because editors create and
    /// delete temporary files while saving. An unreadable app file is reported later, by
    /// `build_and_deploy`.
    fn add_to_snapshot(&self, dir: &Path, snapshot: &mut DirSnapshot) {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            // Skip log files and the data directory, because this command itself may be writing
            // them.
            let is_generated = path
                .extension()
                .is_some_and(|extension| extension == "log" || extension == "out")
                || path == self.data_dir;
            if is_generated
                || entry.file_name() == "node_modules"
                || entry.file_name().as_encoded_bytes().starts_with(b".")
            {
                continue;
            }

            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.add_to_snapshot(&path, snapshot);
            } else if let Ok(metadata) = path.metadata() {
                snapshot.insert(path, (metadata.modified().ok(), metadata.len()));
            }
        }
    }

    async fn build_and_deploy(&mut self) -> CommandResult {
        let Some((_, client)) = self.nodes.first() else {
            return Ok(());
        };

        let started_at = time::mono();
        let package = pack::build(&self.app_dir, None)?;

        let plan: Plan = parse_response(&deploy(client, &package.bytes).await?)?;

        for fleet in package.manifest.fleets.keys() {
            add_key_to_fleet(client, fleet, &self.token_issuer).await?;
            self.device_tokens.insert(
                fleet.clone(),
                self.token_issuer
                    .issue_token(fleet, DEVICE_ID, None)
                    .map_err(|reason| Failure::new(Exit::Internal, reason))?,
            );
        }

        for name in generate_missing_secrets(client).await? {
            output::note(format_args!(
                "secret `{name}` has a random value; `ringfort app secrets set {name}` replaces it"
            ));
        }

        for port in self
            .unopened_web_ports
            .extract_if(.., |_| package.manifest.web.is_some())
        {
            match port.open().await {
                Ok(url) => self.web_urls.push(url),
                Err(failure) => {
                    output::note(format_args!("a node serves no pages: {}", failure.message))
                }
            }
        }

        if !plan.changes.is_empty() || self.has_deploy_failed {
            output::note(format_args!(
                "applied {} {} in {} ms",
                plan.name,
                plan.version,
                started_at.elapsed().as_millis()
            ));
        }
        Ok(())
    }
}

/// Deploys a package with automatic rollback turned off, because a developer wants to see the
/// failing version, not the previous version.
pub(super) async fn deploy(client: &Client, package: &[u8]) -> Result<Value, Failure> {
    with_retries(|| send_package(client, Method::PUT, "/v1/app?no_rollback=true", package)).await
}

/// Sets each unset secret of the app to a random value. Returns the names of those secrets.
pub(super) async fn generate_missing_secrets(client: &Client) -> Result<Vec<String>, Failure> {
    let AppStatus { secrets, .. } = client.get("/v1/app").await?;
    let missing_names = Vec::from_iter(
        secrets
            .into_iter()
            .filter(|secret| !secret.is_set)
            .map(|secret| secret.name),
    );

    for name in &missing_names {
        let value =
            codec::hex(&rng::array::<32>().map_err(|error| Failure::io("randomness", &error))?);
        let path = format!("/v1/app/secrets/{name}");
        let body = json!({ "value": value });
        with_retries(|| client.put(&path, &body)).await?;
    }
    Ok(missing_names)
}

/// Makes the fleet accept the tokens that `token_issuer` signs, by adding the issuer's public key
/// to the fleet. Does nothing if the fleet already has that key.
pub(super) async fn add_key_to_fleet(
    client: &Client,
    fleet: &str,
    token_issuer: &TokenIssuer,
) -> CommandResult {
    let path = format!("/v1/fleets/{fleet}");
    let FleetView {
        mut keys,
        fingerprints,
        read,
        write,
        rate,
        ..
    } = client.get(&path).await?;

    if !fingerprints.contains(&token_issuer.public_key.fingerprint()) {
        keys.push(keys::public_key_to_pem(&token_issuer.public_key));
        let definition = Document {
            keys,
            read,
            write,
            rate: Some(rate),
            volume: None,
        };
        with_retries(|| client.put(&path, &definition)).await?;
    }
    Ok(())
}
