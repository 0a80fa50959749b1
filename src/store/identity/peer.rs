//! The certificate that a node presents to other nodes. It names the cluster and the node. It is
//! valid for client authentication only, so it cannot be used as a server certificate. It needs no
//! expiry date, because peers accept a node only while it is a cluster member.
//!
//! Peers pin each member's public key, but may not know a new node's key yet. So a new node also
//! presents a *voucher*: a second certificate for its key, signed by the member that admitted it. A
//! peer verifies the voucher with that member's key. In `node.pem` the node's certificate is
//! followed by its voucher, and then by the admitting member's own vouchers.

use std::path::Path;

use rcgen::Issuer;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::identity;
use crate::identity::{AUTHORITY_FILE, Identity, IdentityError};
use ringfort_base::file::Privacy;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::redact::Redacted;
use ringfort_proto::access::certificate;
use ringfort_proto::control::trust::VOUCHERS_MAX;

pub(super) const CERTIFICATE_FILE: &str = "node.pem";
pub(super) const KEY_FILE: &str = "node.key";

/// A node's credentials, as PEM text.
#[derive(Debug, Clone)]
pub struct PeerCredentials {
    /// The certificates of the one or two certificate authorities that the node trusts.
    pub ca_certificates: String,
    /// The node's certificate, followed by its vouchers.
    pub certificate_chain: String,
    pub key: Redacted<String>,
}

/// Reads this node's credentials. If the certificate lacks this node's cluster id and node id, it
/// is first reissued for the same key.
pub fn read(dir: &Path, node_identity: &Identity) -> Result<PeerCredentials, IdentityError> {
    check_files(dir)?;
    let path = dir.join(CERTIFICATE_FILE);
    let mut chain_pem = identity::read_text(&path, Privacy::Secret)?;
    let key = identity::read_text(&dir.join(KEY_FILE), Privacy::Secret)?;

    let cluster_and_node_ids = |text: &str| {
        let der = CertificateDer::from_pem_slice(text.as_bytes()).ok()?;
        certificate::parse_fields(&der).and_then(|fields| certificate::peer_identity(&fields))
    };
    if cluster_and_node_ids(&chain_pem) != Some((node_identity.cluster, node_identity.node)) {
        chain_pem = reissue(dir, node_identity, &identity::load_authority(dir)?)?;
        identity::write_text(path, &chain_pem)?;
    }

    let ca_pem = identity::read_text(&dir.join(AUTHORITY_FILE), Privacy::Public)?
        + &identity::replacement::other_trusted_authority(dir)?.unwrap_or_default();
    Ok(PeerCredentials {
        ca_certificates: ca_pem,
        certificate_chain: chain_pem,
        key: Redacted::new(key),
    })
}

/// Checks, without changing anything, that the node's key and the authority's certificate can be
/// parsed. The node's own certificate only has to be readable, because `read` can reissue it.
pub fn check_files(dir: &Path) -> Result<(), IdentityError> {
    // Permissions are not checked here, because startup tightens permissions that are too wide.
    let read_file = |name| identity::read_text(&dir.join(name), Privacy::Public);
    let damage_error = |name, reason: &str| IdentityError::Damaged {
        path: dir.join(name),
        reason: reason.to_owned(),
    };

    read_file(CERTIFICATE_FILE)?;
    KeyPair::from_pem(&read_file(KEY_FILE)?)
        .map_err(|error| damage_error(KEY_FILE, &error.to_string()))?;
    let authority = CertificateDer::from_pem_slice(read_file(AUTHORITY_FILE)?.as_bytes()).ok();
    authority
        .and_then(|der| certificate::parse_fields(&der))
        .map(drop)
        .ok_or_else(|| damage_error(AUTHORITY_FILE, "it is no certificate"))
}

/// Creates a key and a certificate for a newly admitted node, with a voucher signed by this node.
pub fn issue(
    dir: &Path,
    cluster: ClusterId,
    node: NodeId,
) -> Result<PeerCredentials, IdentityError> {
    let issuer = identity::load_authority(dir)?;
    let key = super::generate_key()?;
    let mut chain_pem = certificate_params(cluster, node)?
        .signed_by(&key, &issuer)?
        .pem();

    let mut voucher_issuer = CertificateParams::default();
    voucher_issuer
        .distinguished_name
        .push(DnType::CommonName, "Ringfort member");
    chain_pem += &certificate_params(cluster, node)?
        .signed_by(&key, &Issuer::new(voucher_issuer, read_local_key(dir)?))?
        .pem();
    chain_pem += &read_vouchers(dir, VOUCHERS_MAX - 1)?;

    let ca_pem = identity::read_text(&dir.join(AUTHORITY_FILE), Privacy::Public)?;
    Ok(PeerCredentials {
        ca_certificates: ca_pem,
        certificate_chain: chain_pem,
        key: Redacted::new(key.serialize_pem()),
    })
}

/// Returns a new certificate for this node, signed by `issuer` and followed by this node's
/// vouchers.
pub(super) fn reissue(
    dir: &Path,
    node_identity: &Identity,
    issuer: &Issuer<'_, KeyPair>,
) -> Result<String, IdentityError> {
    let certificate = certificate_params(node_identity.cluster, node_identity.node)?
        .signed_by(&read_local_key(dir)?, issuer)?
        .pem();
    Ok(certificate + &read_vouchers(dir, VOUCHERS_MAX)?)
}

fn read_local_key(dir: &Path) -> Result<KeyPair, IdentityError> {
    let pem = identity::read_text(&dir.join(KEY_FILE), Privacy::Secret)?;
    Ok(KeyPair::from_pem(&pem)?)
}

/// Returns this node's public key as raw bytes, the form that peers store for key pinning.
pub fn public_key(dir: &Path) -> Result<Vec<u8>, IdentityError> {
    Ok(read_local_key(dir)?.public_key_raw().to_vec())
}

/// Returns the first `limit` vouchers in `node.pem`, as PEM text.
fn read_vouchers(dir: &Path, limit: usize) -> Result<String, IdentityError> {
    let text = identity::read_text(&dir.join(CERTIFICATE_FILE), Privacy::Secret)?;
    Ok(text
        .split_inclusive("-----END CERTIFICATE-----\n")
        .skip(1)
        .take(limit)
        .collect())
}

/// The parameters of a node's certificate. It is valid from 1970, so that a peer whose clock was
/// never set still accepts it.
pub(super) fn certificate_params(
    cluster: ClusterId,
    node: NodeId,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(vec![certificate::peer_name(cluster, node)])?;
    params.distinguished_name.push(
        DnType::CommonName,
        format!("Ringfort node {node} among nodes"),
    );
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    Ok(params)
}

#[cfg(test)]
mod tests {
    use rcgen::Issuer;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::{CERTIFICATE_FILE, issue, read};
    use crate::identity;
    use ringfort_base::id::NodeId;
    use ringfort_proto::access::certificate;

    fn cluster_and_node_ids(pem: &str) -> Option<(ringfort_base::id::ClusterId, NodeId)> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        certificate::peer_identity(&certificate::parse_fields(&der).unwrap())
    }

    #[test]
    fn a_certificate_names_its_node_and_a_node_can_issue_certificates_for_others() {
        let dir = tempfile::tempdir().unwrap();
        let node_identity = identity::create(dir.path(), "n1").unwrap();
        let credentials = read(dir.path(), &node_identity).unwrap();
        assert_eq!(
            cluster_and_node_ids(&credentials.certificate_chain),
            Some((node_identity.cluster, NodeId(1)))
        );
        assert_eq!(
            read(dir.path(), &node_identity).unwrap().certificate_chain,
            credentials.certificate_chain,
            "issued once"
        );
        let other_credentials = issue(dir.path(), node_identity.cluster, NodeId(7)).unwrap();
        assert_eq!(
            cluster_and_node_ids(&other_credentials.certificate_chain),
            Some((node_identity.cluster, NodeId(7)))
        );
        assert_eq!(
            other_credentials.ca_certificates,
            credentials.ca_certificates
        );
        assert!(!format!("{other_credentials:?}").contains("PRIVATE"));
    }

    #[test]
    fn a_certificate_in_the_old_format_is_reissued_for_the_same_key() {
        let dir = tempfile::tempdir().unwrap();
        let node_identity = identity::create(dir.path(), "n1").unwrap();
        let credentials = read(dir.path(), &node_identity).unwrap();
        let key = rcgen::KeyPair::from_pem(credentials.key.reveal()).unwrap();
        let old_certificate =
            rcgen::CertificateParams::new(vec![format!("n1.{}.ringfort", node_identity.cluster)])
                .unwrap();
        let old_certificate = old_certificate
            .signed_by(
                &key,
                &Issuer::new(rcgen::CertificateParams::default(), &key),
            )
            .unwrap()
            .pem();
        std::fs::write(dir.path().join(CERTIFICATE_FILE), &old_certificate).unwrap();
        let reissued = read(dir.path(), &node_identity).unwrap();
        assert_eq!(
            cluster_and_node_ids(&reissued.certificate_chain),
            Some((node_identity.cluster, NodeId(1)))
        );
        assert_eq!(reissued.key.reveal(), credentials.key.reveal());
        assert_eq!(
            std::fs::read_to_string(dir.path().join(CERTIFICATE_FILE)).unwrap(),
            reissued.certificate_chain
        );
    }
}
