//! The settings of the web pages that the deployed app serves.

use std::net::IpAddr;

use ringfort_config::Config;

#[derive(Debug, Clone, Default)]
pub struct WebSettings {
    /// `None` if the pages are off, and 0 for any free port.
    pub port: Option<u16>,
    /// Where browsers find the pages, without a final slash.
    pub url: Option<String>,
    /// Where browsers find the console, without a final slash.
    pub console_url: Option<String>,
    /// The reverse proxies whose `X-Forwarded-For` is trusted.
    pub trusted_proxies: Vec<IpAddr>,
}

impl WebSettings {
    /// Invalid values cannot occur here, because the configuration has already checked them.
    pub(super) fn from_config(config: &Config) -> Self {
        let url = |key| {
            config
                .non_empty_value(key)
                .map(|url| url.trim_end_matches('/').to_owned())
        };
        Self {
            port: config.non_empty_value("web_port").and_then(|port| {
                if port == "any" {
                    Some(0)
                } else {
                    port.parse().ok()
                }
            }),
            url: url("web_url"),
            console_url: url("web_console_url"),
            trusted_proxies: config
                .list("web_proxies")
                .iter()
                .filter_map(|address| address.parse().ok())
                .collect(),
        }
    }

    /// The host name in [`Self::url`].
    pub fn host(&self) -> Option<&str> {
        self.url.as_deref()?.split('/').nth(2).map(without_port)
    }

    /// Checks that the URLs of the app's pages and of the console differ only in their port. The
    /// pages then receive the console's sign-in cookie, but as another origin their scripts cannot
    /// access the console.
    pub fn check_urls(&self) -> Result<(), &'static str> {
        let origin = |url: &String| {
            Vec::from_iter(url.split('/').take(3))
                .join("/")
                .to_ascii_lowercase()
        };
        let (Some(pages), Some(console)) = (&self.url, &self.console_url) else {
            return Ok(());
        };
        let pages = origin(pages);
        let console = origin(console);

        if pages == console {
            Err(
                "`web_url` and `web_console_url` need different ports, or the app's scripts could use the console",
            )
        } else if without_port(&pages) != without_port(&console) {
            Err(
                "`web_url` and `web_console_url` need the same scheme and host, because they share the sign-in",
            )
        } else {
            Ok(())
        }
    }
}

/// Removes the port from the end of a host or an origin.
pub fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}
