//! The addresses on which a node listens. `https://ADDRESS:PORT` is allowed on any interface.
//! `http://ADDRESS:PORT` is allowed only on loopback, because it sends access tokens in clear text.
//! The scheme is mandatory, so that plain HTTP is always an explicit choice.

use std::fmt;
use std::net::{AddrParseError, IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The listen address that error messages suggest when devices on other machines must reach a node.
pub const WILDCARD_URL: &str = "https://0.0.0.0:7480";

/// One address on which a node accepts client connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listen {
    /// Port 0 lets the system choose.
    pub address: SocketAddr,
    /// True for HTTPS, false for plain HTTP.
    pub tls: bool,
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}://{}",
            if self.tls { "https" } else { "http" },
            self.address
        )
    }
}

/// Why a URL is not a valid listen address. The message suggests a valid form.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseListenError {
    #[error("`{url}` is not of the form https://0.0.0.0:7480 or http://127.0.0.1:7480")]
    Malformed { url: String },
    #[error("`{url}` has no scheme; write {}", suggest_urls(.address))]
    NoScheme { url: String, address: SocketAddr },
    #[error(
        "`{url}` is not an address with a port ({source}); write https://0.0.0.0:7480 or http://127.0.0.1:7480"
    )]
    InvalidAddress { url: String, source: AddrParseError },
    #[error(
        "`{url}` is not a loopback address, and plain HTTP is served on loopback only; write https://{address}"
    )]
    NotLoopback { url: String, address: SocketAddr },
}

impl Listen {
    /// Parses a URL of scheme, address and port.
    pub fn parse(text: &str) -> Result<Self, ParseListenError> {
        let url = || text.to_owned();
        let (tls, address) = match text.split_once("://") {
            Some(("https", address)) => (true, address),
            Some(("http", address)) => (false, address),
            Some(_) | None => {
                return Err(match text.parse() {
                    Ok(address) => ParseListenError::NoScheme {
                        url: url(),
                        address,
                    },
                    Err(_) => ParseListenError::Malformed { url: url() },
                });
            }
        };

        let address: SocketAddr = address
            .trim_end_matches('/')
            .parse()
            .map_err(|source| ParseListenError::InvalidAddress { url: url(), source })?;

        if !tls && !address.ip().is_loopback() {
            return Err(ParseListenError::NotLoopback {
                url: url(),
                address,
            });
        }
        Ok(Self { address, tls })
    }
}

/// Whether this is the URL of a loopback address: only programs on the same machine reach it.
pub fn is_loopback(url: &str) -> bool {
    Listen::parse(url).is_ok_and(|listen| listen.address.ip().is_loopback())
}

/// Returns one wildcard address (`0.0.0.0` or `[::]`) for each port in `urls`, skipping loopback
/// URLs. Another machine can listen on these addresses to serve the same ports.
pub fn wildcard_listeners(urls: &[String]) -> Vec<Listen> {
    let mut listeners: Vec<Listen> = Vec::new();
    let parsed_urls = urls.iter().filter_map(|url| Listen::parse(url).ok());
    for Listen { address, tls } in parsed_urls.filter(|listen| !listen.address.ip().is_loopback()) {
        let wildcard: IpAddr = if address.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };

        match listeners
            .iter_mut()
            .find(|existing| existing.address.port() == address.port())
        {
            // An IPv6 wildcard socket also accepts IPv4 connections.
            Some(existing) if address.is_ipv6() => existing.address.set_ip(wildcard),
            Some(_) => {}
            None => listeners.push(Listen {
                address: (wildcard, address.port()).into(),
                tls,
            }),
        }
    }
    listeners
}

/// Converts a listen URL into a URL that a client can connect to. A wildcard address is replaced by
/// one of `local_ips`, or by loopback if none has a suitable IP version.
pub fn connectable_url(url: &str, local_ips: &[IpAddr]) -> String {
    let Ok(Listen { address, tls }) = Listen::parse(url) else {
        return url.to_owned();
    };
    if !address.ip().is_unspecified() {
        return url.to_owned();
    }

    let same_family_ip = local_ips
        .iter()
        .find(|ip| ip.is_ipv4() == address.is_ipv4());
    // An IPv6 wildcard socket also accepts IPv4 connections.
    let local_ip = same_family_ip.or_else(|| {
        local_ips
            .iter()
            .find(|ip| address.is_ipv6() && ip.is_ipv4())
    });

    let loopback = if address.is_ipv4() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        Ipv6Addr::LOCALHOST.into()
    };
    let ip = local_ip.copied().unwrap_or(loopback);
    Listen {
        address: (ip, address.port()).into(),
        tls,
    }
    .to_string()
}

fn suggest_urls(address: &SocketAddr) -> String {
    if address.ip().is_loopback() {
        format!("http://{address} or https://{address}")
    } else {
        format!("https://{address}")
    }
}

/// Adds `port` if an operator gave only a host, and puts an IPv6 address in brackets.
pub fn with_port(address: &str, port: u16) -> String {
    if address.parse::<Ipv6Addr>().is_ok() {
        return format!("[{address}]:{port}");
    }
    if address.contains(':') {
        address.to_owned()
    } else {
        format!("{address}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::{Listen, connectable_url, wildcard_listeners};

    #[test]
    fn each_non_loopback_port_gets_one_wildcard_listener() {
        let listeners_for = |urls: &[&str]| {
            let urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
            wildcard_listeners(&urls)
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            listeners_for(&["https://0.0.0.0:7480"]),
            ["https://0.0.0.0:7480"]
        );
        assert_eq!(
            listeners_for(&["https://10.0.0.5:443", "https://10.1.0.5:443"]),
            ["https://0.0.0.0:443"]
        );
        assert_eq!(
            listeners_for(&["http://127.0.0.1:7481", "https://[fd00::5]:7480"]),
            ["https://[::]:7480"]
        );
        assert_eq!(
            listeners_for(&["https://10.0.0.5:7480", "https://[fd00::5]:7480"]),
            ["https://[::]:7480"]
        );
        assert_eq!(
            listeners_for(&["https://10.0.0.5:7480", "https://10.0.0.5:443"]),
            ["https://0.0.0.0:7480", "https://0.0.0.0:443"]
        );
        assert!(listeners_for(&["http://127.0.0.1:7480", "https://[::1]:7481"]).is_empty());
    }

    #[test]
    fn a_wildcard_address_is_replaced_by_a_connectable_address() {
        let local_ips: Vec<IpAddr> = ["10.0.0.5", "10.1.0.5", "fd00::5"]
            .map(|ip| ip.parse().unwrap())
            .to_vec();
        for (url, local_ips, expected_url) in [
            (
                "https://0.0.0.0:7480",
                &local_ips[..],
                "https://10.0.0.5:7480",
            ),
            ("https://[::]:7480", &local_ips, "https://[fd00::5]:7480"),
            (
                "https://[::]:7480",
                &local_ips[..1],
                "https://10.0.0.5:7480",
            ),
            (
                "https://0.0.0.0:7480",
                &local_ips[2..],
                "https://127.0.0.1:7480",
            ),
            ("https://[::]:7480", &[], "https://[::1]:7480"),
            ("https://10.1.0.5:7480", &local_ips, "https://10.1.0.5:7480"),
            ("http://127.0.0.1:7480", &local_ips, "http://127.0.0.1:7480"),
        ] {
            assert_eq!(
                connectable_url(url, local_ips),
                expected_url,
                "{url} {local_ips:?}"
            );
        }
    }

    #[test]
    fn https_is_accepted_anywhere_and_http_on_loopback_only() {
        for valid_url in [
            "https://0.0.0.0:7480",
            "https://[::]:7480",
            "https://127.0.0.1:0",
            "http://127.0.0.2:1",
            "http://[::1]:7480",
        ] {
            assert_eq!(
                Listen::parse(valid_url).map(|listen| listen.to_string()),
                Ok(valid_url.to_owned())
            );
        }
        for (invalid_url, expected_error) in [
            ("http://0.0.0.0:7480", "write https://0.0.0.0:7480"),
            ("http://[::]:7480", "write https://[::]:7480"),
            ("10.0.0.5:7480", "write https://10.0.0.5:7480"),
            (
                "127.0.0.1:7480",
                "write http://127.0.0.1:7480 or https://127.0.0.1:7480",
            ),
            ("https://localhost:7480", "is not an address"),
            ("https://0.0.0.0", "is not an address"),
            ("https://0.0.0.0:65536", "is not an address"),
            ("https://user:secret@0.0.0.0:7480", "is not an address"),
            ("ftp://0.0.0.0:7480", "not of the form"),
            ("off", "not of the form"),
            ("", "not of the form"),
        ] {
            let error = Listen::parse(invalid_url).unwrap_err().to_string();
            assert!(error.contains(expected_error), "{invalid_url}: {error}");
        }
    }
}
