//! Classifies the last failure to reach a peer by what it reveals about that machine.

use std::{fmt, io};

use crate::peer::dial::DialError;
use crate::tls;
use crate::wire::hello::Reason;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The machine is up, but nothing listens on the port.
    Refused,
    /// No machine has the peer's address, or there is no route to it.
    Unreachable,
    /// Name resolution or the TCP connection timed out.
    NoAnswer,
    /// TCP connected, but the handshake timed out.
    HandshakeTimedOut,
    /// A different node answered at the peer's address, or its certificate is invalid.
    WrongIdentity,
    /// The certificate names this cluster, but its key or its issuer is not trusted.
    Untrusted,
    /// Ringfort runs at that address, but does not know this node as a member. That is normal just
    /// after the peer has started.
    NotAdmitted,
    /// This machine cannot open more connections.
    LocalLimit,
    NoSuchName,
    Other,
}

/// Why a lane has no connection, with a text for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    pub kind: Kind,
    pub text: String,
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Trouble {
    /// Describes the end of an established connection.
    pub(super) fn from_disconnect(reason: &impl fmt::Display) -> Self {
        Self {
            kind: Kind::Other,
            text: reason.to_string(),
        }
    }
}

impl From<&DialError> for Trouble {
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
            } => Kind::NoAnswer,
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
        (io::ErrorKind::ConnectionRefused, Kind::Refused),
        (io::ErrorKind::HostUnreachable, Kind::Unreachable),
        (io::ErrorKind::NetworkUnreachable, Kind::Unreachable),
        (io::ErrorKind::TimedOut, Kind::NoAnswer),
        (io::ErrorKind::AddrNotAvailable, Kind::LocalLimit),
    ];
    kinds_by_io_error
        .into_iter()
        .find(|(kind, _)| *kind == source.kind())
        .map_or(Kind::Other, |(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{Kind, Trouble};
    use crate::peer::dial::DialError;
    use ringfort_base::id::NodeId;

    #[test]
    fn failed_attempts_are_classified_by_their_cause() {
        let address = ([10, 0, 0, 3], 7400).into();
        let connect = |kind: io::ErrorKind| DialError::Connect {
            address,
            source: kind.into(),
        };
        let timeout = |is_unassigned: bool, by: Option<&str>| DialError::Timeout {
            address: "a:1".into(),
            is_unassigned,
            by: by.map(str::to_owned),
        };
        let there = NodeId(3);

        for (error, kind) in [
            (connect(io::ErrorKind::ConnectionRefused), Kind::Refused),
            (connect(io::ErrorKind::HostUnreachable), Kind::Unreachable),
            (connect(io::ErrorKind::AddrNotAvailable), Kind::LocalLimit),
            (connect(io::ErrorKind::ConnectionReset), Kind::Other),
            (timeout(true, None), Kind::Unreachable),
            (timeout(false, None), Kind::NoAnswer),
            (
                DialError::HandshakeTimeout(address),
                Kind::HandshakeTimedOut,
            ),
            (DialError::OtherNode { address, there }, Kind::WrongIdentity),
        ] {
            assert_eq!(Trouble::from(&error).kind, kind, "{error}");
        }

        let timeout_via_vpn = timeout(false, Some("vpn0"));
        assert_eq!(
            Trouble::from(&timeout_via_vpn).text,
            "a:1 does not answer (asked by the interface vpn0)"
        );
        assert_eq!(
            Trouble::from(&DialError::HandshakeTimeout(address)).text,
            "10.0.0.3:7400 takes connections and says nothing"
        );
    }
}
