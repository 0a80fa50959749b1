//! Extracts the server (scheme, host and port) and the origin from URLs.

use url::{Host, Url};

/// The scheme, host and port of a URL. The credentials, path and query are left out, because they
/// may hold secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// The scheme, in lower case.
    pub scheme: String,
    /// The host name or IP address, in lower case. An IPv6 address has no brackets.
    pub host: String,
    /// The URL's port, or else the scheme's default port, if the scheme has a well-known one.
    pub port: Option<u16>,
}

impl Server {
    pub fn from_url(url: &str) -> Option<Self> {
        let url = Url::parse(url).ok()?;
        let host = match url.host()? {
            Host::Ipv6(address) => address.to_string(),
            Host::Ipv4(address) => address.to_string(),
            Host::Domain(name) => name.to_ascii_lowercase(),
        };

        Some(Self {
            scheme: url.scheme().to_owned(),
            host,
            port: url.port_or_known_default(),
        })
    }
}

/// Whether a text begins with `http://` or `https://`.
pub fn is_http(text: &str) -> bool {
    text.starts_with("https://") || text.starts_with("http://")
}

/// Splits a URL into its origin (scheme and authority) and the rest. Unlike a URL parser, this
/// normalizes nothing. A signed query therefore stays valid, and every Ringfort release splits a
/// stored URL in the same way.
pub fn split_origin(url: &str) -> Option<(&str, &str)> {
    let (_, rest) = url.split_once("://")?;
    let path_len = rest
        .find(['/', '?', '#'])
        .map_or(0, |path_start| rest.len() - path_start);
    url.split_at_checked(url.len() - path_len)
}

#[cfg(test)]
mod tests {
    use super::{Server, split_origin};

    #[test]
    fn a_server_omits_the_credentials_and_path_of_its_url() {
        for (url, host, port) in [
            ("https://u:p@ERP.example/a:1", "erp.example", Some(443)),
            ("http://[::1]:8080?a=b", "::1", Some(8080)),
            ("smtp+plain://Relay", "relay", None),
        ] {
            let server = Server::from_url(url).unwrap();
            assert_eq!((server.host.as_str(), server.port), (host, port));
        }
        assert_eq!(Server::from_url("mailto:a@b"), None);
    }

    #[test]
    fn an_origin_is_split_off_as_it_was_written() {
        assert_eq!(
            split_origin("http://A:80?b='/"),
            Some(("http://A:80", "?b='/"))
        );
        assert_eq!(split_origin("http://a"), Some(("http://a", "")));
        assert_eq!(split_origin("a/b"), None);
    }
}
