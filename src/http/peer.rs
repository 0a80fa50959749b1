//! Determines where a request comes from, and which token it carries.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, header};

use ringfort_base::codec;
use ringfort_features::fleets;
use ringfort_node::Node;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The other end of a request's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// Plain HTTP, which is served only on loopback addresses.
    PlainTcp(SocketAddr),
    Tls(SocketAddr),
    /// The local control socket (a Unix socket). The client runs as root, or as the same user as
    /// this process.
    ControlSocket,
}

impl Peer {
    /// Returns the remote address, or `None` for the control socket.
    pub fn address(self) -> Option<SocketAddr> {
        match self {
            Self::PlainTcp(address) | Self::Tls(address) => Some(address),
            Self::ControlSocket => None,
        }
    }

    pub fn ip(self) -> Option<IpAddr> {
        self.address().map(|address| address.ip())
    }

    pub fn is_tls(self) -> bool {
        matches!(self, Self::Tls(_))
    }

    pub fn is_loopback(self) -> bool {
        self.ip().is_some_and(|ip| ip.to_canonical().is_loopback())
    }
}

/// Returns the IP address of the connection's peer, which may be a proxy.
pub(crate) fn socket_ip(request: &Request) -> Option<IpAddr> {
    request
        .extensions()
        .get::<Peer>()
        .and_then(|peer| peer.ip())
}

/// Returns the client's IP address. Uses `X-Forwarded-For` if the peer is a trusted proxy (setting
/// `web_proxies`). Returns `None` for the control socket.
pub(crate) fn client_ip(node: &Node, request: &Request) -> Option<IpAddr> {
    let peer_ip = request.extensions().get::<Peer>()?.ip()?;
    if !request.headers().contains_key(FORWARDED_FOR) {
        return Some(peer_ip);
    }
    Some(forwarded_client_ip(
        peer_ip,
        request.headers(),
        &node.configuration.current().web.trusted_proxies,
    ))
}

/// Whether the request came over a loopback TCP connection and has no proxy header. Forwarded
/// requests do not count, because a proxy on this machine passes on the requests of remote clients.
pub fn is_from_this_machine(request: &Request) -> bool {
    let is_proxy_header = |name: &HeaderName| {
        name.as_str().starts_with("x-forwarded-")
            || ["forwarded", "via", "x-real-ip"].contains(&name.as_str())
    };
    request
        .extensions()
        .get::<Peer>()
        .is_some_and(|peer| peer.is_loopback())
        && !request.headers().keys().any(is_proxy_header)
}

/// Returns the client's IP address. Reads `X-Forwarded-For` from right to left, and stops at the
/// first hop that is not a trusted proxy. Entries further left are ignored, because the client may
/// have forged them.
fn forwarded_client_ip(peer_ip: IpAddr, headers: &HeaderMap, trusted_proxies: &[IpAddr]) -> IpAddr {
    let header_values = headers.get_all(FORWARDED_FOR).into_iter().rev();
    let mut hops = header_values
        .flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','))
        .map_while(|hop| {
            let hop = std::str::from_utf8(hop).ok()?.trim();
            hop.parse()
                .or_else(|_| hop.parse().map(|with_port: SocketAddr| with_port.ip()))
                .ok()
        });

    let mut address = peer_ip.to_canonical();
    while trusted_proxies.contains(&address)
        && let Some(hop) = hops.next()
    {
        address = IpAddr::to_canonical(&hop);
    }
    address
}

/// Whether the browser uses HTTPS: the connection is TLS, or `X-Forwarded-Proto` is `https`.
pub fn uses_https(peer: Option<Peer>, headers: &HeaderMap) -> bool {
    let forwarded_scheme = || {
        Some(
            headers
                .get("x-forwarded-proto")?
                .to_str()
                .ok()?
                .split(',')
                .next()?
                .trim(),
        )
    };
    peer.is_some_and(Peer::is_tls) || forwarded_scheme() == Some("https")
}

/// Returns the credentials in the `Authorization` header. Returns `None` unless there is exactly
/// one such header and it uses `expected_scheme`.
fn credentials<'h>(headers: &'h HeaderMap, expected_scheme: &str) -> Option<&'h str> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let (scheme, credentials) = values.next()?.to_str().ok()?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case(expected_scheme) && values.next().is_none())
        .then_some(credentials.trim())
}

pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    credentials(headers, "bearer")
}

/// Returns the request's bearer token, or a device token sent as the HTTP Basic password with any
/// user name. Other tokens are not accepted through Basic, because they have more rights and
/// browsers resend Basic credentials automatically.
pub fn token(headers: &HeaderMap) -> Option<Cow<'_, str>> {
    if let Some(token) = bearer_token(headers) {
        return Some(Cow::Borrowed(token));
    }

    let user_and_password = codec::from_base64(credentials(headers, "basic")?)?;
    let user_and_password = String::from_utf8_lossy(&user_and_password);
    let (_user, password) = user_and_password.rsplit_once(':')?;
    let password = password.to_owned();
    fleets::is_device_token(&password).then_some(Cow::Owned(password))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;

    #[test]
    fn forwarded_for_is_used_only_from_trusted_proxies() {
        let client_ip_for = |peer: &str, forwarded: &str| {
            let headers = HeaderMap::from_iter([(
                "x-forwarded-for".parse().unwrap(),
                forwarded.parse().unwrap(),
            )]);
            let trusted_proxies = ["10.0.0.1", "10.0.0.2"].map(|address| address.parse().unwrap());
            super::forwarded_client_ip(peer.parse().unwrap(), &headers, &trusted_proxies)
                .to_string()
        };

        assert_eq!(client_ip_for("192.0.2.1", "192.0.2.9"), "192.0.2.1");
        assert_eq!(
            client_ip_for("::ffff:10.0.0.1", "192.0.2.9, 192.0.2.1:500, 10.0.0.2"),
            "192.0.2.1"
        );
        assert_eq!(client_ip_for("10.0.0.1", "192.0.2.9, unknown"), "10.0.0.1");
    }
}
