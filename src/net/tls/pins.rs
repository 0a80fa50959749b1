//! Checks a peer's public key against the key that is pinned for it in the cluster's metadata. A
//! valid certificate is not enough: every member stores the certificate authority's private key, so
//! anyone who once had access to a member's disk can issue certificates.

use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::CommonState;

use ringfort_base::id::NodeId;
use ringfort_proto::access::certificate::{self, PeerCertificate};
use ringfort_proto::control::State;
use ringfort_proto::control::trust::{VOUCHERS_MAX, Voucher};

/// The certificates that a peer presented. The first is the peer's own certificate; the handshake
/// proved that the peer holds its private key.
///
/// The rest are the peer's admission chain. Each is a `Voucher`: a certificate for a node's key,
/// signed by the member that admitted that node. A key that is not pinned yet is accepted if the
/// chain leads from it to a pinned key.
#[derive(Debug)]
pub struct PresentedCertificates(Vec<Certificate>);

#[derive(Debug)]
struct Certificate(PeerCertificate);

impl Voucher for Certificate {
    fn subject(&self) -> (NodeId, &[u8]) {
        (self.0.node, &self.0.public_key)
    }

    fn is_signed_by(&self, key: &[u8]) -> bool {
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key)
            .verify(&self.0.signed_bytes, &self.0.signature)
            .is_ok()
    }
}

impl PresentedCertificates {
    pub(crate) fn from_session(session: &CommonState) -> Self {
        let chain = session.peer_certificates().unwrap_or_default();
        // Skip the second certificate, which is the authority's.
        let node_certificates = chain
            .iter()
            .take(1)
            .chain(chain.iter().skip(2).take(VOUCHERS_MAX));
        Self(
            node_certificates
                .map_while(|der| certificate::parse_peer_certificate(der))
                .map(Certificate)
                .collect(),
        )
    }

    /// Whether `state` accepts the presented key as the key of the node named in the peer's
    /// certificate.
    pub fn is_trusted_by(&self, state: &State) -> bool {
        let Some((Certificate(peer_certificate), admission_chain)) = self.0.split_first() else {
            return false;
        };
        state.is_key_of(
            peer_certificate.node,
            &peer_certificate.public_key,
            admission_chain,
        )
    }
}
