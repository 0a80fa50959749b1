//! The URLs at which this node serves clients.

use std::sync::OnceLock;

use ringfort_base::listen;
use ringfort_net::interfaces;

/// Empty until the listeners are bound.
#[derive(Default)]
pub struct Addresses(OnceLock<Vec<String>>);

impl Addresses {
    /// Only the first call counts.
    pub fn set(&self, urls: Vec<String>) {
        let _already_set = self.0.set(urls);
    }

    /// The URLs of the listeners. Their host may be a wildcard address.
    #[must_use]
    pub fn listening(&self) -> &[String] {
        self.0.get().map_or(&[], Vec::as_slice)
    }

    /// The listeners' URLs in a form that a client can open.
    #[must_use]
    pub fn to_open(&self) -> Vec<String> {
        let mine = interfaces::addresses();
        self.listening().iter().map(|url| listen::to_open(url, &mine)).collect()
    }

    /// The URL to display: the first that other machines can reach, or else the first of all.
    #[must_use]
    pub fn first_to_open(&self) -> Option<String> {
        let all = self.to_open();
        all.iter().find(|url| !listen::is_loopback(url)).or(all.first()).cloned()
    }

    /// Whether devices on other machines cannot reach this node.
    #[must_use]
    pub fn is_loopback_only(&self) -> bool {
        self.first_to_open().is_some_and(|url| listen::is_loopback(&url))
    }
}
