//! Classifies a failure to connect to a peer, so that diagnostics can report its likely cause.

use std::{fmt, io};

use crate::peer::dial::DialError;
use crate::tls;
use crate::wire::hello::RefusalReason;

/// The cause of a failure to reach a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionFailureKind {
    /// The machine is up, but nothing listens on the port.
    ConnectionRefused,
    /// No machine has the peer's address, or there is no route to it.
    Unreachable,
    /// Name resolution or the TCP connection timed out.
    ConnectTimedOut,
    /// TCP connected, but the handshake timed out.
    HandshakeTimedOut,
    /// A different node answered at the peer's address, or the presented certificate is invalid.
    WrongIdentity,
    /// The peer's certificate claims membership of this cluster, but its key or its issuer is not
    /// trusted.
    Untrusted,
    /// The peer is running, but does not know this node as a member. This is normal just after the
    /// peer has started.
    NotAdmitted,
    /// This machine cannot open more connections.
    LocalConnectionLimit,
    /// The peer's host name could not be resolved.
    HostNotFound,
    Other,
}

/// Why a lane is down. A lane is the connection to a peer for one class of traffic. `text`
/// describes the failure for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionFailure {
    pub kind: ConnectionFailureKind,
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
            kind: ConnectionFailureKind::Other,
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
            } => ConnectionFailureKind::Unreachable,
            DialError::Timeout {
                is_unassigned: false,
                ..
            } => ConnectionFailureKind::ConnectTimedOut,
            DialError::HandshakeTimeout(_) => ConnectionFailureKind::HandshakeTimedOut,
            DialError::WrongNode { .. } => ConnectionFailureKind::WrongIdentity,
            DialError::UntrustedKey(_) | DialError::UnknownAuthority(_) => {
                ConnectionFailureKind::Untrusted
            }
            DialError::Resolve(_) => ConnectionFailureKind::HostNotFound,
            DialError::Refused(refusal) if refusal.reason == RefusalReason::NotAdmitted => {
                ConnectionFailureKind::NotAdmitted
            }
            DialError::NoAddress
            | DialError::Refused(_)
            | DialError::HelloFailed(_)
            | DialError::EarlierIncarnation(_)
            | DialError::Cut => ConnectionFailureKind::Other,
        };
        Self {
            kind,
            text: error.to_string(),
        }
    }
}

fn classify_connect_error(source: &io::Error) -> ConnectionFailureKind {
    if tls::is_bad_certificate(source) {
        return ConnectionFailureKind::WrongIdentity;
    }

    let kinds_by_io_error = [
        (
            io::ErrorKind::ConnectionRefused,
            ConnectionFailureKind::ConnectionRefused,
        ),
        (
            io::ErrorKind::HostUnreachable,
            ConnectionFailureKind::Unreachable,
        ),
        (
            io::ErrorKind::NetworkUnreachable,
            ConnectionFailureKind::Unreachable,
        ),
        (
            io::ErrorKind::TimedOut,
            ConnectionFailureKind::ConnectTimedOut,
        ),
        (
            io::ErrorKind::AddrNotAvailable,
            ConnectionFailureKind::LocalConnectionLimit,
        ),
    ];
    kinds_by_io_error
        .into_iter()
        .find(|(io_kind, _)| *io_kind == source.kind())
        .map_or(ConnectionFailureKind::Other, |(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{ConnectionFailure, ConnectionFailureKind};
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
                ConnectionFailureKind::ConnectionRefused,
            ),
            (
                connect_error(io::ErrorKind::HostUnreachable),
                ConnectionFailureKind::Unreachable,
            ),
            (
                connect_error(io::ErrorKind::AddrNotAvailable),
                ConnectionFailureKind::LocalConnectionLimit,
            ),
            (
                connect_error(io::ErrorKind::ConnectionReset),
                ConnectionFailureKind::Other,
            ),
            (
                timeout_error(true, None),
                ConnectionFailureKind::Unreachable,
            ),
            (
                timeout_error(false, None),
                ConnectionFailureKind::ConnectTimedOut,
            ),
            (
                DialError::HandshakeTimeout(address),
                ConnectionFailureKind::HandshakeTimedOut,
            ),
            (
                DialError::WrongNode {
                    address,
                    there: reached_node,
                },
                ConnectionFailureKind::WrongIdentity,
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
