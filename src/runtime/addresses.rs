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
    listener_urls: OnceLock<Vec<String>>,
    /// The listeners that serve the deployed app's web pages.
    pub web_listeners: watch::Sender<WebListeners>,
}

/// The state of the listeners for the app's pages.
#[derive(Debug, Clone, Default)]
pub struct WebListeners {
    /// The value of the setting `web_port` at the last attempt to bind.
    pub port: Option<u16>,
    pub bound_listeners: Vec<WebListener>,
    /// The reason why the listeners could not be bound.
    pub bind_error: Option<String>,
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
            listener_urls: OnceLock::new(),
            web_listeners: watch::Sender::default(),
        }
    }

    /// The IP addresses in the setting `cluster_names`. Such an address can move between nodes, so
    /// no node announces it as its own address.
    pub fn floating_ips(&self) -> Vec<IpAddr> {
        self.configuration
            .current()
            .cluster_names
            .iter()
            .filter_map(|name| name.parse().ok())
            .collect()
    }

    /// Records the URLs of the bound listeners. Only the first call has an effect.
    pub fn set_listener_urls(&self, urls: Vec<String>) {
        let _set_result = self.listener_urls.set(urls);
    }

    /// The URLs of the listeners. Their host may be a wildcard address.
    pub fn listener_urls(&self) -> &[String] {
        self.listener_urls.get().map_or(&[], Vec::as_slice)
    }

    /// The listeners' URLs, with each wildcard host replaced by a host that clients can connect to.
    pub fn client_urls(&self) -> Vec<String> {
        self.replace_wildcard_hosts(self.listener_urls())
    }

    /// The URL of the app's pages: the configured URL, or else that of the first web listener.
    /// `None` if no web listener is bound.
    pub fn web_url(&self) -> Option<String> {
        let first_listener_url = self
            .web_listeners
            .borrow()
            .bound_listeners
            .first()?
            .listen
            .to_string();
        self.configuration
            .current()
            .web
            .url
            .clone()
            .or_else(|| self.replace_wildcard_hosts(&[first_listener_url]).pop())
    }

    /// Replaces wildcard hosts with hosts that a client can connect to. URLs whose host is one of
    /// the `floating_ips` sort last.
    fn replace_wildcard_hosts(&self, listener_urls: &[String]) -> Vec<String> {
        let settings = self.configuration.current();
        let floating_ips = self.floating_ips();
        let announced_ips = interfaces::addresses_to_announce(&floating_ips);

        let mut urls = Vec::from_iter(listener_urls.iter().map(|url| {
            match (Listen::parse(url), &settings.advertised_host) {
                (Ok(Listen { address, .. }), Some(host))
                    if address.ip().is_unspecified()
                        && (address.is_ipv6() || !host.contains(':')) =>
                {
                    format!("https://{}", listen::with_port(host, address.port()))
                }
                _ => listen::connectable_url(url, &announced_ips),
            }
        }));
        urls.sort_by_key(|url| {
            Listen::parse(url).is_ok_and(|listener| floating_ips.contains(&listener.address.ip()))
        });
        urls
    }

    /// The URL to display: the first URL that is not a loopback address, or else the first URL.
    pub fn display_url(&self) -> Option<String> {
        let urls = self.client_urls();
        urls.iter()
            .find(|url| !listen::is_loopback(url))
            .or(urls.first())
            .cloned()
    }

    /// Whether all client URLs are loopback addresses, which other machines cannot reach.
    pub fn is_loopback_only(&self) -> bool {
        self.display_url()
            .is_some_and(|url| listen::is_loopback(&url))
    }
}
