//! The settings of the web pages that the deployed app serves.

use std::net::IpAddr;

use ringfort_config::Config;

#[derive(Debug, Clone, Default)]
pub struct WebSettings {
    /// The port that serves the pages. `None` disables the pages, and 0 selects any free port.
    pub port: Option<u16>,
    /// The public URL of the pages, without a trailing slash.
    pub url: Option<String>,
    /// The public URL of Ringfort's web console, without a trailing slash.
    pub console_url: Option<String>,
    /// The reverse proxies whose `X-Forwarded-For` is trusted.
    pub trusted_proxies: Vec<IpAddr>,
}

impl WebSettings {
    /// Reads the settings from `config`, which has already validated them.
    pub(super) fn from_config(config: &Config) -> Self {
        let url_setting = |key| {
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
            url: url_setting("web_url"),
            console_url: url_setting("web_console_url"),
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

    /// If both URLs are set, checks that they have the same scheme and host, but different ports.
    /// The shared host lets the pages receive the console's sign-in cookie. The different port
    /// makes the pages a separate origin, so their scripts cannot access the console.
    pub fn check_urls(&self) -> Result<(), &'static str> {
        let origin_of = |url: &String| {
            Vec::from_iter(url.split('/').take(3))
                .join("/")
                .to_ascii_lowercase()
        };
        let (Some(pages_url), Some(console_url)) = (&self.url, &self.console_url) else {
            return Ok(());
        };
        let pages_origin = origin_of(pages_url);
        let console_origin = origin_of(console_url);

        if pages_origin == console_origin {
            Err(
                "`web_url` and `web_console_url` need different ports, or the app's scripts could use the console",
            )
        } else if without_port(&pages_origin) != without_port(&console_origin) {
            Err(
                "`web_url` and `web_console_url` need the same scheme and host, because they share the sign-in",
            )
        } else {
            Ok(())
        }
    }
}

/// Removes the port from the end of a host or an origin.
pub fn without_port(host_or_origin: &str) -> &str {
    match host_or_origin.rsplit_once(':') {
        Some((before_port, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => before_port,
        _ => host_or_origin,
    }
}
