//! Gives each node of `ringfort dev` a port for the app's pages. The nodes share one address, so
//! the cluster's setting cannot do that.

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
    node: Client,
    config_file: PathBuf,
    preferred: u16,
}

impl WebPort {
    pub(super) fn new(node: &DevNode) -> Self {
        Self {
            node: node.control_client(),
            config_file: node.data.join(ringfort_config::FILE),
            preferred: node.web,
        }
    }

    /// Configures and opens the port, and returns the URL of the pages.
    pub(super) async fn open(&self) -> Result<String, Failure> {
        let failed = |error| Failure::io(self.config_file.display(), &error);
        let text = std::fs::read_to_string(&self.config_file).map_err(failed)?;

        // After a restart, the node itself holds the port. It reports its URL only once it has
        // loaded the app.
        let is_configured = text.contains(&format!("web_port = \"{}\"", self.preferred));
        let is_usable = TcpListener::bind((Ipv4Addr::LOCALHOST, self.preferred)).is_ok()
            || (is_configured && with_retries(|| url(&self.node)).await.is_ok());
        let port = if is_usable {
            self.preferred.to_string()
        } else {
            "any".to_owned()
        };

        let other_lines =
            Vec::from_iter(text.lines().filter(|line| !line.starts_with("web_port"))).join("\n");
        data_dir::write_whole(
            &self.config_file,
            format!("{other_lines}\nweb_port = \"{port}\"\n").as_bytes(),
        )
        .map_err(failed)?;

        with_retries(|| self.node.request(Method::POST, "/v1/config/reload")).await?;
        with_retries(|| url(&self.node)).await
    }
}

pub(super) async fn url(node: &Client) -> Result<String, Failure> {
    let url = node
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
