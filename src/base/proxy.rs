//! Parses the URL of the HTTP proxy for outgoing requests, and matches the hosts that bypass it.

use std::str::FromStr;

use percent_encoding::percent_decode_str;

use crate::codec;
use crate::redact::Redacted;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proxy {
    /// An IPv6 address is in brackets.
    pub host: String,
    pub port: u16,
    /// The value of `Proxy-Authorization`.
    pub authorization: Option<Redacted<String>>,
}

/// Why a text is not the URL of a proxy. The message never quotes the text, which may contain a
/// password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseProxyError {
    #[error(
        "write it as http://HOST:PORT; a login stands before the host, as USER:PASSWORD and an at sign"
    )]
    Malformed,
    #[error(
        "write the login as USER:PASSWORD, and percent-encode its signs: %40 for an at sign, %5C for a backslash"
    )]
    InvalidLogin,
}

impl FromStr for Proxy {
    type Err = ParseProxyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let rest = text
            .strip_prefix("http://")
            .ok_or(ParseProxyError::Malformed)?;
        let (login, address) = match rest.rsplit_once('@') {
            Some((login, address)) => (Some(login), address),
            None => (None, rest),
        };
        let (host, port) =
            host_and_port(address.trim_end_matches('/')).ok_or(ParseProxyError::Malformed)?;

        // Allow only characters that `redact::without_credentials` handles. With others it might
        // miss part of the password, which would then be printed.
        let has_only_safe_chars = |login: &str| {
            login
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-._~%:!$*+".contains(&byte))
        };
        if login.is_some_and(|login| !has_only_safe_chars(login) || !login.contains(':')) {
            return Err(ParseProxyError::InvalidLogin);
        }

        Ok(Self {
            host: host.to_owned(),
            port,
            authorization: login.map(basic_authorization).map(Redacted::new),
        })
    }
}

/// Returns the Basic authentication header value for the percent-encoded `USER:PASSWORD` of a URL.
pub fn basic_authorization(login: &str) -> String {
    format!(
        "Basic {}",
        codec::base64(&percent_decode_str(login).collect::<Vec<_>>())
    )
}

impl std::fmt::Display for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// Whether `text` is a host name, an IPv4 address, or an IPv6 address in brackets.
pub fn is_host(text: &str) -> bool {
    match text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        Some(inner) => inner.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            !text.is_empty()
                && text
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        }
    }
}

pub fn host_and_port(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':').filter(|(host, _)| is_host(host))?;
    Some((host, port.parse().ok().filter(|port| *port > 0)?))
}

/// Whether `address` (`HOST:PORT`) bypasses the proxy because it matches `entry`, one item of the
/// setting `call_direct`. An entry is a `HOST:PORT`, a host, or a domain with a leading dot.
pub fn bypasses_proxy(entry: &str, address: &str) -> bool {
    let entry = entry.to_ascii_lowercase();
    let address = address.to_ascii_lowercase();
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    [host, &address].iter().any(|candidate| {
        *candidate == entry || entry.starts_with('.') && candidate.ends_with(&entry)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_decoded_and_never_shown() {
        let text = "http://Aladdin:open%20sesame@[::1]:3128/";
        let proxy: Proxy = text.parse().unwrap();
        // The example of RFC 7617.
        assert_eq!(
            proxy.authorization.as_ref().unwrap().reveal(),
            "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="
        );
        assert_eq!(proxy.to_string(), "[::1]:3128");
        assert!(!crate::redact::without_credentials(text).contains("sesame"));
        for invalid_url in [
            "p:3128",
            "https://p:3128",
            "http://p",
            "http://p:0",
            "http://u:a/b@p:1",
            "http://u@p:1",
            "http://p:1/x",
        ] {
            assert!(invalid_url.parse::<Proxy>().is_err(), "{invalid_url}");
        }
    }

    #[test]
    fn an_exemption_matches_only_whole_dns_labels() {
        for entry in ["erp.site.example", "ERP.site.example:443", ".site.example"] {
            assert!(bypasses_proxy(entry, "erp.site.example:443"), "{entry}");
        }
        for entry in ["site.example", "erp.site.example:80", ".ite.example"] {
            assert!(!bypasses_proxy(entry, "erp.site.example:443"), "{entry}");
        }
    }
}
