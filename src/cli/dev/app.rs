//! `ringfort dev --app DIR` deploys the app in that directory whenever a file changes. It also
//! prints the app's log, and a device token for each of the app's fleets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hyper::Method;
use serde_json::{Value, json};

use super::node::DevNode;
use super::pages::WebPort;
use super::{sign_in_path, with_retries, write_dev_file};
use crate::app_log::format_log_line;
use crate::client::Client;
use crate::deploy::send_package;
use crate::output::{self, Done, Failure, read};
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

/// How often the app's directory and log are polled. Unlike file notifications, polling also works
/// on shared folders.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The name of the file with the private key that signs device tokens.
pub(super) const FACTORY_KEY: &str = "factory.key";
/// The id of the device for which tokens are printed.
const DEVICE_ID: &str = "dev-1";

/// The modification time and the size of each file.
type Snapshot = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;

pub(super) struct DevApp {
    app_dir: PathBuf,
    data_dir: PathBuf,
    /// The URL and the client of each node. The first node is used for as long as it responds.
    nodes: Vec<(String, Client)>,
    /// Signs device tokens, as a device factory would.
    factory: TokenIssuer,
    last_snapshot: Snapshot,
    /// A token of the device [`DEVICE_ID`] for each fleet, by fleet name.
    tokens: BTreeMap<String, String>,
    /// The web ports of the nodes. Each is removed from this list when it is opened.
    web_ports: Vec<WebPort>,
    web_urls: Vec<String>,
    last_apply_failed: bool,
}

pub(super) fn check_directory(app_dir: &Path) -> Done {
    let reason = format!(
        "{} has no {}; `ringfort app new DIR` writes an app",
        app_dir.display(),
        manifest::FILE_NAME
    );

    if app_dir.join(manifest::FILE_NAME).exists() {
        Ok(())
    } else {
        Err(Failure::new(Exit::NoInput, reason))
    }
}

/// Loads the key that signs device tokens from `file`, and generates that file if it is missing.
pub(super) fn open_factory(file: &Path) -> Result<TokenIssuer, Failure> {
    let io_failure = |error| Failure::io(file.display(), &error);
    if !file.exists() {
        keys::generate()
            .and_then(|key| user_file::write_new_secret(file, key.reveal().as_bytes()))
            .map_err(io_failure)?;
    }
    TokenIssuer::new(&user_file::read(file).map_err(io_failure)?)
        .map_err(|reason| Failure::bad_data(format!("{}: {reason}", file.display())))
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
            factory: open_factory(&data_dir.join(FACTORY_KEY))?,
            last_snapshot: Snapshot::new(),
            tokens: BTreeMap::new(),
            web_ports: nodes.iter().map(WebPort::new).collect(),
            web_urls: Vec::new(),
            last_apply_failed: false,
        };

        // Send the settings through each node, so that all have them before the package arrives.
        for (_, node) in &app.nodes {
            for (key, value) in [
                ("app_unsigned", "true"),
                ("import_dir", &app.app_dir.to_string_lossy()),
            ] {
                let path = format!("/v1/settings/{key}");
                let body = json!({ "value": value });
                with_retries(|| node.put(&path, &body)).await?;
            }
        }

        app.apply_if_changed().await;
        Ok(app)
    }

    /// Prints the app's log, redeploys the app when its files change, and keeps `dev.json` current.
    pub(super) async fn watch_and_redeploy(mut self, dir: &Path, mut dev_file: Value) -> Done {
        let mut log_cursor = String::new();
        let mut printed_tokens = BTreeMap::new();
        let mut has_printed_web_url = false;
        while let Some((url, node)) = self.nodes.first() {
            if !has_printed_web_url && let Some(web_url) = self.web_urls.first() {
                has_printed_web_url = true;
                output::note(format_args!("Pages:    {web_url}"));
                match sign_in_path(node).await {
                    Ok(link) => output::note(format_args!(
                        "          {url}{link}?next=/sign-in/app opens them once, signed in"
                    )),
                    Err(failure) => output::note(format_args!(
                        "          no sign-in link: {}",
                        failure.message
                    )),
                }
            }

            for (fleet, token) in self
                .tokens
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
            printed_tokens.clone_from(&self.tokens);

            match node
                .get::<LogView>(&format!("/v1/app/logs?after={log_cursor}"))
                .await
            {
                Ok(page) => {
                    page.lines
                        .iter()
                        .map(format_log_line)
                        .for_each(output::note);
                    log_cursor = page.next;
                    self.apply_if_changed().await;
                }
                // Try the next node. If this node has exited, `watch_nodes` reports that.
                Err(_) => self.nodes.rotate_left(1),
            }

            let previous_dev_file = dev_file.clone();
            self.update_dev_json(&mut dev_file);
            if dev_file != previous_dev_file {
                write_dev_file(dir, &dev_file)?;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Sets the app's fields of `dev.json`.
    pub(super) fn update_dev_json(&self, dev_file: &mut Value) {
        if let Some(fields) = dev_file.as_object_mut() {
            fields.insert("app_tokens".to_owned(), json!(self.tokens));
            fields.insert("web".to_owned(), json!(self.web_urls.first()));
            fields.insert("web_endpoints".to_owned(), json!(self.web_urls));
        }
    }

    async fn apply_if_changed(&mut self) {
        let mut snapshot = Snapshot::new();
        self.scan(&self.app_dir, &mut snapshot);
        if snapshot == self.last_snapshot {
            return;
        }

        self.last_snapshot = snapshot;
        let failure = self.apply().await.err();
        self.last_apply_failed = failure.is_some();
        if let Some(Failure { message, .. }) = failure {
            output::note(format_args!("the app was not applied: {message}"));
        }
    }

    /// Adds the files below `dir` to the snapshot. Errors are ignored, because files come and go
    /// while an editor saves, and `apply` reports a file that it cannot read.
    fn scan(&self, dir: &Path, snapshot: &mut Snapshot) {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            // Skip log files and the data directory, because this command itself may be writing
            // them.
            let is_output = path
                .extension()
                .is_some_and(|extension| extension == "log" || extension == "out")
                || path == self.data_dir;
            if is_output
                || entry.file_name() == "node_modules"
                || entry.file_name().as_encoded_bytes().starts_with(b".")
            {
                continue;
            }

            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.scan(&path, snapshot);
            } else if let Ok(metadata) = path.metadata() {
                snapshot.insert(path, (metadata.modified().ok(), metadata.len()));
            }
        }
    }

    async fn apply(&mut self) -> Done {
        let Some((_, node)) = self.nodes.first() else {
            return Ok(());
        };

        let started = time::mono();
        let package = pack::build(&self.app_dir, None)?;

        let plan: Plan = read(&deploy(node, &package.bytes).await?)?;

        for fleet in package.manifest.fleets.keys() {
            add_key(node, fleet, &self.factory).await?;
            self.tokens.insert(
                fleet.clone(),
                self.factory
                    .issue_token(fleet, DEVICE_ID, None)
                    .map_err(|reason| Failure::new(Exit::Internal, reason))?,
            );
        }

        for name in generate_missing_secrets(node).await? {
            output::note(format_args!(
                "secret `{name}` has a random value; `ringfort app secrets set {name}` replaces it"
            ));
        }

        for port in self
            .web_ports
            .extract_if(.., |_| package.manifest.web.is_some())
        {
            match port.open().await {
                Ok(url) => self.web_urls.push(url),
                Err(failure) => {
                    output::note(format_args!("a node serves no pages: {}", failure.message))
                }
            }
        }

        if !plan.changes.is_empty() || self.last_apply_failed {
            output::note(format_args!(
                "applied {} {} in {} ms",
                plan.name,
                plan.version,
                started.elapsed().as_millis()
            ));
        }
        Ok(())
    }
}

/// Deploys a package with automatic rollback turned off, because a developer wants to see the
/// failing version, not the previous version.
pub(super) async fn deploy(node: &Client, package: &[u8]) -> Result<Value, Failure> {
    with_retries(|| send_package(node, Method::PUT, "/v1/app?no_rollback=true", package)).await
}

/// Gives each unset secret a random value, and returns the names of those secrets.
pub(super) async fn generate_missing_secrets(node: &Client) -> Result<Vec<String>, Failure> {
    let AppStatus { secrets, .. } = node.get("/v1/app").await?;
    let missing = Vec::from_iter(
        secrets
            .into_iter()
            .filter(|secret| !secret.is_set)
            .map(|secret| secret.name),
    );

    for name in &missing {
        let value =
            codec::hex(&rng::array::<32>().map_err(|error| Failure::io("randomness", &error))?);
        let path = format!("/v1/app/secrets/{name}");
        let body = json!({ "value": value });
        with_retries(|| node.put(&path, &body)).await?;
    }
    Ok(missing)
}

/// Adds the public key of `factory` to the fleet if it is missing, so that the fleet accepts the
/// tokens that `factory` signs.
pub(super) async fn add_key(node: &Client, fleet: &str, factory: &TokenIssuer) -> Done {
    let path = format!("/v1/fleets/{fleet}");
    let FleetView {
        mut keys,
        fingerprints,
        read,
        write,
        rate,
        ..
    } = node.get(&path).await?;

    if !fingerprints.contains(&factory.public_key.fingerprint()) {
        keys.push(keys::public_key_to_pem(&factory.public_key));
        let definition = Document {
            keys,
            read,
            write,
            rate: Some(rate),
            volume: None,
        };
        with_retries(|| node.put(&path, &definition)).await?;
    }
    Ok(())
}
