//! Where a request comes from, and the token that it carries.

use std::net::{IpAddr, SocketAddr};

use axum::http::{HeaderMap, header};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// Plain HTTP, which is served only on loopback addresses.
    Tcp(SocketAddr),
    Tls(SocketAddr),
    /// The local control socket, opened by this process's own user or root.
    Local,
}

impl Peer {
    /// `None` for the control socket.
    #[must_use]
    pub fn address(self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(address) | Self::Tls(address) => Some(address),
            Self::Local => None,
        }
    }

    #[must_use]
    pub fn ip(self) -> Option<IpAddr> {
        self.address().map(|address| address.ip())
    }

    #[must_use]
    pub fn is_tls(self) -> bool {
        matches!(self, Self::Tls(_))
    }

    #[must_use]
    pub fn is_loopback(self) -> bool {
        self.ip().is_some_and(|ip| ip.to_canonical().is_loopback())
    }
}

/// The bearer token, if the request has exactly one `Authorization` header.
#[must_use]
pub fn bearer(headers: &HeaderMap) -> Option<&str> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let value = values.next()?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && values.next().is_none()).then_some(token.trim())
}
