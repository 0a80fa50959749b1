//! Gives each node of `ringfort dev` its own port for the app's web pages. The cluster-wide
//! `web_port` setting cannot be used, because all nodes share one IP address.

use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;

use hyper::Method;

use super::node::DevNode;
use super::with_retries;
use crate::client::Client;
use crate::output::Failure;
use ringfort_apps::view::AppStatus;
use ringfort_base::exit::Exit;
use ringfort_store::data_dir;

pub(super) struct WebPort {
    client: Client,
    config_file: PathBuf,
    preferred_port: u16,
}

impl WebPort {
    pub(super) fn new(node: &DevNode) -> Self {
        Self {
            client: node.control_client(),
            config_file: node.data_dir.join(ringfort_config::CONFIG_FILE_NAME),
            preferred_port: node.web_port,
        }
    }

    /// Configures and opens the port, and returns the URL of the pages.
    pub(super) async fn open(&self) -> Result<String, Failure> {
        let io_failure = |error| Failure::io(self.config_file.display(), &error);
        let config_text = std::fs::read_to_string(&self.config_file).map_err(io_failure)?;

        // If an earlier run configured the preferred port, the node may already listen on it.
        let is_port_configured =
            config_text.contains(&format!("web_port = \"{}\"", self.preferred_port));
        // The port is usable if it is free or this node already listens on it. Assume the latter if
        // the node reports a URL for the pages. Retry that request, because the node has no such
        // URL until it has loaded the app.
        let is_usable = TcpListener::bind((Ipv4Addr::LOCALHOST, self.preferred_port)).is_ok()
            || (is_port_configured && with_retries(|| fetch_web_url(&self.client)).await.is_ok());
        let port_setting = if is_usable {
            self.preferred_port.to_string()
        } else {
            "any".to_owned()
        };

        let other_lines = Vec::from_iter(
            config_text
                .lines()
                .filter(|line| !line.starts_with("web_port")),
        )
        .join("\n");
        data_dir::write_atomically(
            &self.config_file,
            format!("{other_lines}\nweb_port = \"{port_setting}\"\n").as_bytes(),
        )
        .map_err(io_failure)?;

        with_retries(|| self.client.request(Method::POST, "/v1/config/reload")).await?;
        with_retries(|| fetch_web_url(&self.client)).await
    }
}

/// Requests the node's URL for the app's web pages.
pub(super) async fn fetch_web_url(client: &Client) -> Result<String, Failure> {
    let url = client
        .get::<AppStatus>("/v1/app")
        .await?
        .pages
        .and_then(|pages| pages.url);
    url.ok_or_else(|| {
        Failure::new(
            Exit::TryAgain,
            "a node does not serve the app's pages; see `ringfort status`",
        )
    })
}
