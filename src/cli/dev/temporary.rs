//! A temporary single-node cluster. `ringfort app test` starts one for each test, and deploys the
//! app on it. Dropping it kills the node and deletes its files.

use std::path::Path;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Map, Value, json};
use tempfile::TempDir;

use super::node::{self, DevNode};
use super::{app, pages};
use crate::client::{Client, Target, escape};
use crate::output::{CommandResult, Failure, parse_response};
use ringfort_api::admin::CreatedSignInLink;
use ringfort_apps::package::Package;
use ringfort_base::exit::Exit;
use ringfort_base::redact::Redacted;
use ringfort_diagnostics::status::Status;
use ringfort_features::fleets::jwt::TokenIssuer;
use ringfort_runtime::drill;
use ringfort_store::data_dir;

/// The node polls this file for faults to inject (see [`drill`]). Here it is used only to shift the
/// node's clock.
const FAULT_INJECTION_FILE: &str = "drill";

pub(crate) struct TemporaryNode {
    /// A client for the node's control socket. That socket grants all rights and needs no token.
    pub(crate) control_client: Client,
    /// The node's client address.
    target: Target,
    /// Signs device tokens.
    token_issuer: TokenIssuer,
    _process: KillOnDrop,
    dir: TempDir,
}

struct KillOnDrop(DevNode);

impl Drop for KillOnDrop {
    /// Kills the node's process group, because a graceful shutdown would wait for running jobs.
    fn drop(&mut self) {
        if let Some(group_leader) = self
            .0
            .pid()
            .and_then(|pid| Pid::from_raw(pid.try_into().ok()?))
        {
            let _kill_result = kill_process_group(group_leader, Signal::KILL);
        }
    }
}

impl TemporaryNode {
    /// Starts a node and deploys the package. The app may import data from the files in `app_dir`.
    pub(crate) async fn start(app_dir: &Path, package: &Package) -> Result<Self, Failure> {
        let io_failure = |error| Failure::io("the temporary node", &error);
        let dir = TempDir::with_prefix("ringfort-test-").map_err(io_failure)?;
        let environment = vec![
            (
                drill::DRILL_FILE_VAR,
                dir.path().join(FAULT_INJECTION_FILE).into(),
            ),
            ("RINGFORT_APP_UNSIGNED", "true".into()),
            ("RINGFORT_WEB_PORT", "any".into()),
            ("RINGFORT_DISK_RESERVE", "16MiB".into()),
            (
                "RINGFORT_IMPORT_DIR",
                app_dir.canonicalize().map_err(io_failure)?.into(),
            ),
        ];

        let mut process = KillOnDrop(DevNode::on_free_ports(dir.path().join("n1"), environment));
        process.0.start(None, false).map_err(io_failure)?;
        node::wait_until_started(&mut process.0).await?;
        let control_client = process.0.control_client();
        let Status { addresses, .. } = control_client.get("/v1/status").await?;
        let target = Target::parse(addresses.first().map_or("", String::as_str))?;

        app::deploy(&control_client, &package.bytes).await?;

        let token_issuer = app::load_token_issuer(&dir.path().join(app::SIGNING_KEY_FILE))?;
        for fleet in package.manifest.fleets.keys() {
            app::add_key_to_fleet(&control_client, fleet, &token_issuer).await?;
        }
        app::generate_missing_secrets(&control_client).await?;

        Ok(Self {
            control_client,
            target,
            token_issuer,
            _process: process,
            dir,
        })
    }

    /// Returns a client that authenticates as the device `device_id` of `fleet` (a group of
    /// devices). `claims` are added to the device's token.
    pub(crate) fn device_client(
        &self,
        fleet: &str,
        device_id: &str,
        claims: &Map<String, Value>,
    ) -> Result<Client, Failure> {
        let token = self
            .token_issuer
            .issue_token_with_claims(fleet, device_id, None, claims)
            .map_err(Failure::bad_data)?;
        Ok(Client::new(self.target.clone(), Some(Redacted::new(token))))
    }

    /// Returns a client for the port that serves the app's web pages.
    pub(crate) async fn web_client(&self) -> Result<Client, Failure> {
        Ok(Client::new(
            Target::parse(&pages::fetch_web_url(&self.control_client).await?)?,
            None,
        ))
    }

    /// Creates or updates the user `name` with `rights` (a JSON object with scopes and groups).
    /// Signs the user in, and returns the session cookie.
    pub(crate) async fn sign_in(&self, name: &str, rights: &Value) -> Result<String, Failure> {
        self.control_client
            .put(&format!("/v1/users/{}", escape(name.as_bytes())), rights)
            .await?;
        let link_response = self
            .control_client
            .post("/v1/sign-in-links", &json!({ "user": name }))
            .await?;

        let path = parse_response::<CreatedSignInLink>(&link_response)?.path;
        let response = Client::new(self.target.clone(), None)
            .send_get(&path)
            .await?;
        let cookie = response
            .header("set-cookie")
            .and_then(|cookie| cookie.split(';').next());
        cookie
            .map(str::to_owned)
            .ok_or_else(|| Failure::new(Exit::Internal, "the sign-in has set no cookie"))
    }

    /// Sets the node's clock `seconds` ahead of real time. This takes effect when the node next
    /// polls [`FAULT_INJECTION_FILE`].
    pub(crate) fn set_clock_ahead(&self, seconds: u64) -> CommandResult {
        data_dir::write_atomically(
            &self.dir.path().join(FAULT_INJECTION_FILE),
            format!("clock={seconds}").as_bytes(),
        )
        .map_err(|error| Failure::io("moving the clock", &error))
    }
}
