//! Checks a peer's key against the pins of the control state. Every member has the authority's key,
//! so a valid certificate proves only that its holder once had access to a member's disk.

use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::CommonState;

use ringfort_base::id::NodeId;
use ringfort_proto::access::certificate::{self, OfNode};
use ringfort_proto::control::State;
use ringfort_proto::control::trust::{VOUCHERS_MAX, Voucher};

/// The certificate whose key a peer has proved in the handshake, and then its vouchers.
#[derive(Debug)]
pub struct Proof(Vec<Certificate>);

#[derive(Debug)]
struct Certificate(OfNode);

impl Voucher for Certificate {
    fn subject(&self) -> (NodeId, &[u8]) {
        (self.0.node, &self.0.key)
    }

    fn is_signed_by(&self, key: &[u8]) -> bool {
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key)
            .verify(&self.0.signed, &self.0.signature)
            .is_ok()
    }
}

impl Proof {
    pub(crate) fn of(session: &CommonState) -> Self {
        let chain = session.peer_certificates().unwrap_or_default();
        // Skip the second certificate, which is the authority's.
        let node_certificates = chain
            .iter()
            .take(1)
            .chain(chain.iter().skip(2).take(VOUCHERS_MAX));
        Self(
            node_certificates
                .map_while(|der| certificate::of_node(der))
                .map(Certificate)
                .collect(),
        )
    }

    /// Whether `state` accepts the peer's key as that of the node which its certificate names.
    pub fn holds_in(&self, state: &State) -> bool {
        let Some((Certificate(own), vouchers)) = self.0.split_first() else {
            return false;
        };
        state.is_key_of(own.node, &own.key, vouchers)
    }
}
