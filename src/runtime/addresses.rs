//! The URLs at which this node serves clients.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

use crate::settings::Configuration;
use ringfort_base::listen::{self, Listen};
use ringfort_net::interfaces;

pub struct Addresses {
    configuration: Arc<Configuration>,
    /// Empty until the listeners are bound.
    listening: OnceLock<Vec<String>>,
    pub web: watch::Sender<WebListeners>,
}

/// The state of the listeners for the app's pages.
#[derive(Debug, Clone, Default)]
pub struct WebListeners {
    /// The value of `web_port` at the last attempt to bind.
    pub port: Option<u16>,
    pub bound: Vec<WebListener>,
    /// The reason why the listeners could not be bound.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, Copy)]
pub struct WebListener {
    pub listen: Listen,
    /// The console's port on the same address.
    pub console_port: u16,
}

impl Addresses {
    pub fn new(configuration: Arc<Configuration>) -> Self {
        Self {
            configuration,
            listening: OnceLock::new(),
            web: watch::Sender::default(),
        }
    }

    /// The IP addresses in `cluster_names`. Any node may hold them, so none announces them.
    pub fn shared(&self) -> Vec<IpAddr> {
        self.configuration
            .now()
            .cluster_names
            .iter()
            .filter_map(|name| name.parse().ok())
            .collect()
    }

    /// Records the URLs of the bound listeners. Only the first call has an effect.
    pub fn set(&self, urls: Vec<String>) {
        let _already_set = self.listening.set(urls);
    }

    /// The URLs of the listeners. Their host may be a wildcard address.
    pub fn listening(&self) -> &[String] {
        self.listening.get().map_or(&[], Vec::as_slice)
    }

    /// The listeners' URLs in a form that a client can open.
    pub fn to_open(&self) -> Vec<String> {
        self.openable(self.listening())
    }

    /// Where a browser finds the app's pages on this node.
    pub fn web_url(&self) -> Option<String> {
        let first = self.web.borrow().bound.first()?.listen.to_string();
        self.configuration
            .now()
            .web
            .url
            .clone()
            .or_else(|| self.openable(&[first]).pop())
    }

    /// Replaces wildcard hosts with ones that a client can open. Shared addresses sort last.
    fn openable(&self, listening: &[String]) -> Vec<String> {
        let settings = self.configuration.now();
        let shared = self.shared();
        let announced = interfaces::announced(&shared);

        let mut urls = Vec::from_iter(listening.iter().map(|url| {
            match (Listen::parse(url), &settings.advertised_host) {
                (Ok(Listen { address, .. }), Some(host))
                    if address.ip().is_unspecified()
                        && (address.is_ipv6() || !host.contains(':')) =>
                {
                    format!("https://{}", listen::with_port(host, address.port()))
                }
                _ => listen::to_open(url, &announced),
            }
        }));
        urls.sort_by_key(|url| {
            Listen::parse(url).is_ok_and(|listener| shared.contains(&listener.address.ip()))
        });
        urls
    }

    /// The URL to display: the first that other machines can reach, or else the first of all.
    pub fn first_to_open(&self) -> Option<String> {
        let all = self.to_open();
        all.iter()
            .find(|url| !listen::is_loopback(url))
            .or(all.first())
            .cloned()
    }

    /// Whether devices on other machines cannot reach this node.
    pub fn is_loopback_only(&self) -> bool {
        self.first_to_open()
            .is_some_and(|url| listen::is_loopback(&url))
    }
}
