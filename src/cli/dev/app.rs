//! `ringfort dev --app DIR` applies the directory after each change, and prints the app's log and
//! tokens for its fleets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hyper::Method;
use serde_json::{Value, json};

use super::node::DevNode;
use super::pages::WebPort;
use super::{order, patiently, sign_in_path, write_dev_file};
use crate::app::{self, pack};
use crate::client::Client;
use crate::output::{self, Done, Failure, read};
use ringfort_apps::deploy::Plan;
use ringfort_apps::log::LogView;
use ringfort_apps::manifest;
use ringfort_apps::view::AppStatus;
use ringfort_base::exit::Exit;
use ringfort_base::{codec, rng, time, user_file};
use ringfort_features::fleets::jwt::Factory;
use ringfort_features::fleets::keys;
use ringfort_features::fleets::manage::{Document, FleetView};

/// Polling also works on shared folders, which send no events.
const LOOK_EVERY: Duration = Duration::from_millis(100);
pub(super) const FACTORY_KEY: &str = "factory.key";
const DEVICE: &str = "dev-1";

/// The time and size of each file.
type Snapshot = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;

pub(super) struct DevApp {
    source: PathBuf,
    data: PathBuf,
    /// The first is used for as long as it answers.
    nodes: Vec<(String, Client)>,
    factory: Factory,
    seen: Snapshot,
    /// A device's token for each fleet.
    tokens: BTreeMap<String, String>,
    /// Empty once they are open.
    web_ports: Vec<WebPort>,
    web_urls: Vec<String>,
    has_failed: bool,
}

pub(super) fn check_directory(source: &Path) -> Done {
    let why = format!(
        "{} has no {}; `ringfort app new DIR` writes an app",
        source.display(),
        manifest::FILE_NAME
    );
    if source.join(manifest::FILE_NAME).exists() {
        Ok(())
    } else {
        Err(Failure::new(Exit::NoInput, why))
    }
}

pub(super) fn open_factory(file: &Path) -> Result<Factory, Failure> {
    let failed = |error| Failure::io(file.display(), &error);
    if !file.exists() {
        keys::generate()
            .and_then(|key| user_file::write_new_secret(file, key.reveal().as_bytes()))
            .map_err(failed)?;
    }
    Factory::new(&user_file::read(file).map_err(failed)?)
        .map_err(|why| Failure::new(Exit::BadData, format!("{}: {why}", file.display())))
}

impl DevApp {
    /// A mistake in the app is only printed, because the next change may correct it.
    pub(super) async fn start(
        source: &Path,
        data: &Path,
        nodes: &[DevNode],
    ) -> Result<Self, Failure> {
        let whole = |dir: &Path| {
            dir.canonicalize()
                .map_err(|error| Failure::io(dir.display(), &error))
        };
        let mut app = Self {
            source: whole(source)?,
            data: whole(data)?,
            nodes: nodes
                .iter()
                .map(|node| (node.url.clone(), node.local()))
                .collect(),
            factory: open_factory(&data.join(FACTORY_KEY))?,
            seen: Snapshot::new(),
            tokens: BTreeMap::new(),
            web_ports: nodes.iter().map(WebPort::of).collect(),
            web_urls: Vec::new(),
            has_failed: false,
        };
        // Through each node, so that all have them before the package arrives.
        for (_, node) in &app.nodes {
            for (key, value) in [
                ("app_unsigned", "true"),
                ("import_dir", &app.source.to_string_lossy()),
            ] {
                order(
                    node,
                    Method::PUT,
                    &format!("/v1/settings/{key}"),
                    &json!({ "value": value }),
                )
                .await?;
            }
        }
        app.apply_if_changed().await;
        Ok(app)
    }

    pub(super) async fn follow(mut self, dir: &Path, mut dev_file: Value) -> Done {
        let mut after = String::new();
        let mut told = BTreeMap::new();
        let mut has_printed_pages = false;
        while let Some((url, node)) = self.nodes.first() {
            if let Some(pages) = self.web_urls.first().filter(|_| !has_printed_pages) {
                has_printed_pages = true;
                output::note(format_args!("Pages:    {pages}"));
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
                .filter(|(fleet, _)| !told.contains_key(*fleet))
            {
                output::note(format_args!(
                    "Call the app as device {DEVICE} of fleet {fleet}:"
                ));
                output::note(format_args!(
                    "  TOKEN={token}\n  curl -H \"Authorization: Bearer $TOKEN\" {url}/app/"
                ));
            }
            told.clone_from(&self.tokens);
            match node
                .get::<LogView>(&format!("/v1/app/logs?after={after}"))
                .await
            {
                Ok(page) => {
                    page.lines
                        .iter()
                        .map(app::format_log_line)
                        .for_each(output::note);
                    after = page.next;
                    self.apply_if_changed().await;
                }
                // `dev` tells of a node that has ended.
                Err(_) => self.nodes.rotate_left(1),
            }

            let written = dev_file.clone();
            self.describe(&mut dev_file);
            if dev_file != written {
                write_dev_file(dir, &dev_file)?;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Sets the app's fields of `dev.json`.
    pub(super) fn describe(&self, dev_file: &mut Value) {
        if let Some(fields) = dev_file.as_object_mut() {
            fields.insert("app_tokens".to_owned(), json!(self.tokens));
            fields.insert("web".to_owned(), json!(self.web_urls.first()));
            fields.insert("web_endpoints".to_owned(), json!(self.web_urls));
        }
    }

    async fn apply_if_changed(&mut self) {
        let mut now = Snapshot::new();
        self.look(&self.source, &mut now);
        if now == self.seen {
            return;
        }
        self.seen = now;
        let failure = self.apply().await.err();
        self.has_failed = failure.is_some();
        if let Some(Failure { message, .. }) = failure {
            output::note(format_args!("the app was not applied: {message}"));
        }
    }

    /// Files come and go while an editor saves. `apply` reports one that it cannot read.
    fn look(&self, dir: &Path, snapshot: &mut Snapshot) {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            // A log may be this command's own output.
            let is_output = path
                .extension()
                .is_some_and(|it| it == "log" || it == "out")
                || path == self.data;
            if is_output
                || entry.file_name() == "node_modules"
                || entry.file_name().as_encoded_bytes().starts_with(b".")
            {
                continue;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.look(&path, snapshot);
            } else if let Ok(file) = path.metadata() {
                snapshot.insert(path, (file.modified().ok(), file.len()));
            }
        }
    }

    async fn apply(&mut self) -> Done {
        let Some((_, node)) = self.nodes.first() else {
            return Ok(());
        };
        let began = time::mono();
        let package = pack::build(&self.source, None)?;
        // A developer wants to see a failing version, not the one before it.
        let deploy = || {
            app::send_package(
                node,
                Method::PUT,
                "/v1/app?no_rollback=true",
                &package.bytes,
            )
        };
        let plan: Plan = read(&patiently(deploy).await?)?;

        for fleet in package.manifest.fleets.keys() {
            add_key(node, fleet, &self.factory).await?;
            self.tokens.insert(
                fleet.clone(),
                self.factory
                    .token(fleet, DEVICE, None)
                    .map_err(|why| Failure::new(Exit::Internal, why))?,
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

        if !plan.changes.is_empty() || self.has_failed {
            output::note(format_args!(
                "applied {} {} in {} ms",
                plan.name,
                plan.version,
                began.elapsed().as_millis()
            ));
        }
        Ok(())
    }
}

/// Returns the names of the secrets that it has set.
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
        order(
            node,
            Method::PUT,
            &format!("/v1/app/secrets/{name}"),
            &json!({ "value": value }),
        )
        .await?;
    }
    Ok(missing)
}

pub(super) async fn add_key(node: &Client, fleet: &str, factory: &Factory) -> Done {
    let path = format!("/v1/fleets/{fleet}");
    let FleetView {
        mut keys,
        fingerprints,
        read,
        write,
        rate,
        ..
    } = node.get(&path).await?;
    if !fingerprints.contains(&factory.public.fingerprint()) {
        keys.push(keys::write_public(&factory.public));
        order(
            node,
            Method::PUT,
            &path,
            &Document {
                keys,
                read,
                write,
                rate: Some(rate),
                volume: None,
            },
        )
        .await?;
    }
    Ok(())
}
