//! Checks the host of a request, to prevent DNS rebinding. Over TLS, the certificate proves the
//! server's identity. Over plain HTTP, an attacker can point their own DNS name at a loopback
//! address. The browser then treats this node as the origin of the attacker's page.
//!
//! Plain HTTP therefore accepts only IP addresses, `localhost`, this node's name, and the hosts in
//! the setting `names`. An attacker's page cannot have any of those as its host.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, Uri, header};

use crate::peer::{Peer, socket_ip, uses_https};
use crate::problem::Problem;
use ringfort_base::time;
use ringfort_node::Node;

/// The maximum length of a DNS name, plus a colon and a five-digit port.
const HOST_BYTES_MAX: usize = 259;

/// The host that a request names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestHost<'r> {
    /// The request has no host. Old health probes may omit it, but browsers never do.
    Nobody,
    Single(&'r str),
    /// The host is ambiguous or invalid: the request has several `Host` headers, its URI and header
    /// disagree, or the header is not text.
    Unclear,
}

/// Returns the host of a request. HTTP/2 sends it in the URI, and HTTP/1 in the `Host` header. An
/// HTTP/1 request with an absolute URL (as sent to a proxy) has it in both places.
fn request_host<'r>(headers: &'r HeaderMap, uri: &'r Uri) -> RequestHost<'r> {
    let mut host_headers = headers.get_all(header::HOST).iter();
    let host_header = host_headers.next().map(|value| value.to_str().ok());
    if host_headers.next().is_some() {
        return RequestHost::Unclear;
    }

    match (uri.authority().map(Authority::as_str), host_header) {
        (None, None) => RequestHost::Nobody,
        (None, Some(Some(host))) | (Some(host), None) => RequestHost::Single(host),
        (Some(host), Some(Some(header_host))) if host.eq_ignore_ascii_case(header_host) => {
            RequestHost::Single(host)
        }
        (_, Some(_)) => RequestHost::Unclear,
    }
}

/// Fails with status 421 (Misdirected Request) if a plain HTTP request names a host other than this
/// node. Allocates nothing on success.
pub(super) fn check(node: &Node, request: &Request) -> Result<(), Problem> {
    check_with_names(request, |name| node.configuration.is_local_name(name)).inspect_err(
        |problem| {
            let peer_ip = socket_ip(request);
            let message = "it names another host than this node";
            node.refusals
                .record_connection_refusal(problem.code, message, peer_ip);

            if let Some(suppressed_lines) =
                node.refusals.misdirected_log_limiter.admit(time::mono())
            {
                tracing::info!(
                    dropped = suppressed_lines,
                    "a request over plain HTTP named another host"
                );
            }
        },
    )
}

/// Checks like [`check`], but needs no running [`Node`]. `is_local_name` returns whether a name
/// belongs to this machine.
pub(super) fn check_with_names(
    request: &Request,
    is_local_name: impl Fn(&str) -> bool,
) -> Result<(), Problem> {
    if !matches!(request.extensions().get::<Peer>(), Some(Peer::PlainTcp(_))) {
        return Ok(());
    }

    let description = match request_host(request.headers(), request.uri()) {
        RequestHost::Nobody => return Ok(()),
        RequestHost::Single(host) if is_accepted_host(host, is_local_name) => return Ok(()),
        RequestHost::Single(host) if has_host_syntax(host) => {
            format!("names `{host}` as its host, which is not this node")
        }
        RequestHost::Single(_) | RequestHost::Unclear => {
            "does not name one host that could be this node".to_owned()
        }
    };
    let detail = format!(
        "this request {description}; nothing was done; ask by an address or as `localhost`, or add the host's name to `names` \
         in the configuration and reload it"
    );
    Err(Problem::new(
        StatusCode::MISDIRECTED_REQUEST,
        "misdirected",
        detail,
    ))
}

/// Whether a host, with or without a port, is an IP address, `localhost`, or one of this node's
/// names.
fn is_accepted_host(host: &str, is_local_name: impl Fn(&str) -> bool) -> bool {
    if let Some(rest) = host.strip_prefix('[') {
        let Some((address, port)) = rest.split_once(']') else {
            return false;
        };
        return address.parse::<Ipv6Addr>().is_ok()
            && (port.is_empty() || port.strip_prefix(':').is_some_and(is_port));
    }

    let (name, port) = host.split_once(':').unwrap_or((host, ""));
    // A trailing dot does not change the name.
    let name = name.strip_suffix('.').unwrap_or(name);
    let is_accepted_name = || {
        name.parse::<Ipv4Addr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || is_local_name(name)
    };
    is_port(port) && !name.is_empty() && is_accepted_name()
}

/// Whether `port` consists only of digits. The number is not compared with this node's port,
/// because the request may have come through port forwarding.
fn is_port(port: &str) -> bool {
    port.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the origin that the browser used to reach this node, such as
/// `https://store.example:7480`. The host in it is trustworthy: over plain HTTP `check` has
/// accepted it, and over TLS the browser has verified the certificate for it.
pub fn request_origin(node: &Node, parts: &Parts) -> String {
    let peer = parts
        .extensions
        .get::<Peer>()
        .filter(|peer| peer.ip().is_some());
    let scheme = if uses_https(peer.copied(), &parts.headers) {
        "https"
    } else {
        "http"
    };

    match peer.and(url_safe_host(&parts.headers, &parts.uri)) {
        Some(host) => format!("{scheme}://{host}"),
        None => node
            .addresses
            .display_url()
            .unwrap_or_else(|| "http://127.0.0.1:7480".to_owned()),
    }
}

/// Returns the request's host with its port, if that is safe to put into a URL.
pub(super) fn url_safe_host<'r>(headers: &'r HeaderMap, uri: &'r Uri) -> Option<&'r str> {
    let RequestHost::Single(host) = request_host(headers, uri) else {
        return None;
    };
    (has_host_syntax(host) && is_valid_in_url(host)).then_some(host)
}

/// Whether the host is valid in a URL. The deployed app would fail on a request with an invalid
/// URL.
///
/// The common case of an IPv4 address with a port skips the slow URL parser.
fn is_valid_in_url(host: &str) -> bool {
    host.parse::<SocketAddrV4>().is_ok() || url::Url::parse(&format!("http://{host}")).is_ok()
}

/// Whether `host` has a valid length, and only characters that are allowed in a host. This matters
/// because `host` comes from the client, and is inserted into pages and scripts.
fn has_host_syntax(host: &str) -> bool {
    let is_host_byte = |byte: u8| {
        byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_' | b':' | b'[' | b']')
    };
    (1..=HOST_BYTES_MAX).contains(&host.len()) && host.bytes().all(is_host_byte)
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, HeaderValue, Uri, header};

    use super::{RequestHost, has_host_syntax, is_accepted_host, request_host};

    #[test]
    fn only_ip_addresses_localhost_and_this_nodes_names_are_accepted() {
        let is_accepted =
            |host: &str| is_accepted_host(host, |name| name.eq_ignore_ascii_case("n1"));
        for host in [
            "127.0.0.1",
            "10.0.0.5:7480",
            "[::1]",
            "[::1]:7480",
            "localhost:",
            "LOCALHOST.",
            "N1:80",
            "n1.:1",
        ] {
            assert!(is_accepted(host), "{host}");
        }
        for host in [
            "",
            ":",
            ".",
            "::1",
            "[]",
            "[::1",
            "[::1]7480",
            "[::1]:x",
            "[127.0.0.1]",
            "n1..",
            "n1:1:1",
            "n1:x",
        ] {
            assert!(!is_accepted(host), "{host}");
        }
        for host in [
            "evil.example",
            "127.0.0.1.nip.io",
            "localhost.evil.example",
            "2130706433",
            "0x7f.1",
            "127.1",
        ] {
            assert!(!is_accepted(host), "{host}");
        }
    }

    #[test]
    fn uri_host_and_host_header_must_agree() {
        let host_of = |uri: &'static str, host_headers: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for host_header in host_headers {
                headers.append(header::HOST, HeaderValue::from_static(host_header));
            }
            match request_host(&headers, &Uri::from_static(uri)) {
                RequestHost::Single(host) => host.to_owned(),
                other @ (RequestHost::Nobody | RequestHost::Unclear) => format!("{other:?}"),
            }
        };
        assert_eq!(host_of("/x", &[]), "Nobody");
        assert_eq!(host_of("/x", &["a:1"]), "a:1");
        assert_eq!(host_of("http://a:1/x", &[]), "a:1");
        assert_eq!(host_of("http://a:1/x", &["A:1"]), "a:1");
        assert_eq!(host_of("http://a:1/x", &["b"]), "Unclear");
        assert_eq!(host_of("/x", &["a", "a"]), "Unclear");
    }

    #[test]
    fn host_with_unsafe_characters_or_invalid_length_is_rejected() {
        for host in [
            "10.0.0.5:7480",
            "localhost:7481",
            "store.example",
            "[::1]:7480",
            "my_box",
        ] {
            assert!(has_host_syntax(host), "{host}");
        }
        for host in [
            "",
            "a.b/';rm -rf ~;'",
            "a.b\"",
            "a.b\n",
            "me@a.b",
            &"a.".repeat(200),
        ] {
            assert!(!has_host_syntax(host), "{host}");
        }
    }
}
