//! Classifies the last failure to reach a peer by what it reveals about that machine.

use std::{fmt, io};

use crate::peer::dial::DialError;
use crate::tls;
use crate::wire::hello::Reason;

/// The cause of a failure to reach a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The machine is up, but nothing listens on the port.
    ConnectionRefused,
    /// No machine has the peer's address, or there is no route to it.
    Unreachable,
    /// Name resolution or the TCP connection timed out.
    ConnectTimedOut,
    /// TCP connected, but the handshake timed out.
    HandshakeTimedOut,
    /// A different node answered at the peer's address, or its certificate is invalid.
    WrongIdentity,
    /// The certificate names this cluster, but its key or its issuer is not trusted.
    Untrusted,
    /// Ringfort runs at that address, but the peer does not know this node as a member. That is
    /// normal just after the peer has started.
    NotAdmitted,
    /// This machine cannot open more connections.
    LocalConnectionLimit,
    /// The peer's host name could not be resolved.
    NoSuchName,
    Other,
}

/// Why a lane (the connection for one class of traffic to a peer) is down, with a text for the
/// operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionFailure {
    pub kind: Kind,
    pub text: String,
}

impl fmt::Display for ConnectionFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl ConnectionFailure {
    /// Describes the end of an established connection.
    pub(super) fn from_disconnect(reason: &impl fmt::Display) -> Self {
        Self {
            kind: Kind::Other,
            text: reason.to_string(),
        }
    }
}

impl From<&DialError> for ConnectionFailure {
    fn from(error: &DialError) -> Self {
        let kind = match error {
            DialError::Connect { source, .. } => classify_connect_error(source),
            DialError::Timeout {
                is_unassigned: true,
                ..
            } => Kind::Unreachable,
            DialError::Timeout {
                is_unassigned: false,
                ..
            } => Kind::ConnectTimedOut,
            DialError::HandshakeTimeout(_) => Kind::HandshakeTimedOut,
            DialError::OtherNode { .. } => Kind::WrongIdentity,
            DialError::OtherKey(_) | DialError::OtherAuthority(_) => Kind::Untrusted,
            DialError::Resolve(_) => Kind::NoSuchName,
            DialError::Refused(refusal) if refusal.reason == Reason::NotAdmitted => {
                Kind::NotAdmitted
            }
            DialError::NoAddress
            | DialError::Refused(_)
            | DialError::HelloFailed(_)
            | DialError::EarlierIncarnation(_)
            | DialError::Cut => Kind::Other,
        };
        Self {
            kind,
            text: error.to_string(),
        }
    }
}

fn classify_connect_error(source: &io::Error) -> Kind {
    if tls::is_bad_certificate(source) {
        return Kind::WrongIdentity;
    }

    let kinds_by_io_error = [
        (io::ErrorKind::ConnectionRefused, Kind::ConnectionRefused),
        (io::ErrorKind::HostUnreachable, Kind::Unreachable),
        (io::ErrorKind::NetworkUnreachable, Kind::Unreachable),
        (io::ErrorKind::TimedOut, Kind::ConnectTimedOut),
        (io::ErrorKind::AddrNotAvailable, Kind::LocalConnectionLimit),
    ];
    kinds_by_io_error
        .into_iter()
        .find(|(kind, _)| *kind == source.kind())
        .map_or(Kind::Other, |(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{ConnectionFailure, Kind};
    use crate::peer::dial::DialError;
    use ringfort_base::id::NodeId;

    #[test]
    fn failed_attempts_are_classified_by_their_cause() {
        let address = ([10, 0, 0, 3], 7400).into();
        let connect_error = |kind: io::ErrorKind| DialError::Connect {
            address,
            source: kind.into(),
        };
        let timeout_error = |is_unassigned: bool, interface: Option<&str>| DialError::Timeout {
            address: "a:1".into(),
            is_unassigned,
            by: interface.map(str::to_owned),
        };
        let reached_node = NodeId(3);

        for (error, kind) in [
            (
                connect_error(io::ErrorKind::ConnectionRefused),
                Kind::ConnectionRefused,
            ),
            (
                connect_error(io::ErrorKind::HostUnreachable),
                Kind::Unreachable,
            ),
            (
                connect_error(io::ErrorKind::AddrNotAvailable),
                Kind::LocalConnectionLimit,
            ),
            (connect_error(io::ErrorKind::ConnectionReset), Kind::Other),
            (timeout_error(true, None), Kind::Unreachable),
            (timeout_error(false, None), Kind::ConnectTimedOut),
            (
                DialError::HandshakeTimeout(address),
                Kind::HandshakeTimedOut,
            ),
            (
                DialError::OtherNode {
                    address,
                    there: reached_node,
                },
                Kind::WrongIdentity,
            ),
        ] {
            assert_eq!(ConnectionFailure::from(&error).kind, kind, "{error}");
        }

        let timeout_via_vpn = timeout_error(false, Some("vpn0"));
        assert_eq!(
            ConnectionFailure::from(&timeout_via_vpn).text,
            "a:1 does not answer (asked by the interface vpn0)"
        );
        assert_eq!(
            ConnectionFailure::from(&DialError::HandshakeTimeout(address)).text,
            "10.0.0.3:7400 takes connections and says nothing"
        );
    }
}
