//! The certificate that a node presents to other nodes. It names the cluster and the node. It is
//! valid for client authentication only, so it and the server certificate cannot stand in for each
//! other. It does not expire, because membership decides whether a node is accepted.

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
pub struct PeerFiles {
    pub authority: String,
    pub certificate: String,
    pub key: Redacted<String>,
}

/// Reads this node's credentials. A certificate that does not name this node is reissued for the
/// same key.
pub fn read(dir: &Path, node_identity: &Identity) -> Result<PeerFiles, IdentityError> {
    check(dir)?;
    let path = dir.join(CERTIFICATE_FILE);
    let mut certificate = identity::read_text(&path, Privacy::Secret)?;
    let key = identity::read_text(&dir.join(KEY_FILE), Privacy::Secret)?;

    let names = |text: &str| {
        let der = CertificateDer::from_pem_slice(text.as_bytes()).ok()?;
        certificate::read(&der).and_then(|facts| certificate::peer(&facts))
    };
    if names(&certificate) != Some((node_identity.cluster, node_identity.node)) {
        certificate = reissue(dir, node_identity, &identity::authority(dir)?)?;
        identity::write_text(path, &certificate)?;
    }

    let authority = identity::read_text(&dir.join(AUTHORITY_FILE), Privacy::Public)?
        + &identity::replacement::other(dir)?.unwrap_or_default();
    Ok(PeerFiles {
        authority,
        certificate,
        key: Redacted::new(key),
    })
}

/// Fails if a file that the node needs to start is missing or damaged. Changes nothing.
pub fn check(dir: &Path) -> Result<(), IdentityError> {
    // Permissions are not checked here, because a start restricts those that are too wide.
    let text = |name| identity::read_text(&dir.join(name), Privacy::Public);
    let damaged = |name, reason: &str| IdentityError::Damaged {
        path: dir.join(name),
        reason: reason.to_owned(),
    };

    text(CERTIFICATE_FILE)?;
    KeyPair::from_pem(&text(KEY_FILE)?).map_err(|error| damaged(KEY_FILE, &error.to_string()))?;
    let authority = CertificateDer::from_pem_slice(text(AUTHORITY_FILE)?.as_bytes()).ok();
    authority
        .and_then(|der| certificate::read(&der))
        .map(drop)
        .ok_or_else(|| damaged(AUTHORITY_FILE, "it is no certificate"))
}

/// Creates a key and a certificate for a newly admitted node, and vouches for it.
pub fn issue(dir: &Path, cluster: ClusterId, node: NodeId) -> Result<PeerFiles, IdentityError> {
    let issuer = identity::authority(dir)?;
    let key = super::new_key()?;
    let mut certificate = params(cluster, node)?.signed_by(&key, &issuer)?.pem();

    let mut admitter = CertificateParams::default();
    admitter
        .distinguished_name
        .push(DnType::CommonName, "Ringfort member");
    certificate += &params(cluster, node)?
        .signed_by(&key, &Issuer::new(admitter, own_key(dir)?))?
        .pem();
    certificate += &vouchers(dir, VOUCHERS_MAX - 1)?;

    let authority = identity::read_text(&dir.join(AUTHORITY_FILE), Privacy::Public)?;
    Ok(PeerFiles {
        authority,
        certificate,
        key: Redacted::new(key.serialize_pem()),
    })
}

/// Issues this node's certificate from `issuer`, followed by its vouchers.
pub(super) fn reissue(
    dir: &Path,
    node_identity: &Identity,
    issuer: &Issuer<'_, KeyPair>,
) -> Result<String, IdentityError> {
    let certificate = params(node_identity.cluster, node_identity.node)?
        .signed_by(&own_key(dir)?, issuer)?
        .pem();
    Ok(certificate + &vouchers(dir, VOUCHERS_MAX)?)
}

fn own_key(dir: &Path) -> Result<KeyPair, IdentityError> {
    let pem = identity::read_text(&dir.join(KEY_FILE), Privacy::Secret)?;
    Ok(KeyPair::from_pem(&pem)?)
}

/// Returns this node's public key in the form in which it is pinned.
pub fn public_key(dir: &Path) -> Result<Vec<u8>, IdentityError> {
    Ok(own_key(dir)?.public_key_raw().to_vec())
}

/// Returns at most `limit` vouchers, which follow this node's certificate in its file.
fn vouchers(dir: &Path, limit: usize) -> Result<String, IdentityError> {
    let text = identity::read_text(&dir.join(CERTIFICATE_FILE), Privacy::Secret)?;
    Ok(text
        .split_inclusive("-----END CERTIFICATE-----\n")
        .skip(1)
        .take(limit)
        .collect())
}

/// The certificate is valid from 1970, because many clocks start there.
pub(super) fn params(cluster: ClusterId, node: NodeId) -> Result<CertificateParams, rcgen::Error> {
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

    fn named(pem: &str) -> Option<(ringfort_base::id::ClusterId, NodeId)> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        certificate::peer(&certificate::read(&der).unwrap())
    }

    #[test]
    fn a_node_proves_its_number_and_issues_for_others() {
        let dir = tempfile::tempdir().unwrap();
        let who = identity::create(dir.path(), "n1").unwrap();
        let files = read(dir.path(), &who).unwrap();
        assert_eq!(named(&files.certificate), Some((who.cluster, NodeId(1))));
        assert_eq!(
            read(dir.path(), &who).unwrap().certificate,
            files.certificate,
            "issued once"
        );
        let other = issue(dir.path(), who.cluster, NodeId(7)).unwrap();
        assert_eq!(named(&other.certificate), Some((who.cluster, NodeId(7))));
        assert_eq!(other.authority, files.authority);
        assert!(!format!("{other:?}").contains("PRIVATE"));
    }

    #[test]
    fn a_certificate_of_before_is_issued_again_for_the_same_key() {
        let dir = tempfile::tempdir().unwrap();
        let who = identity::create(dir.path(), "n1").unwrap();
        let files = read(dir.path(), &who).unwrap();
        let key = rcgen::KeyPair::from_pem(files.key.reveal()).unwrap();
        let old =
            rcgen::CertificateParams::new(vec![format!("n1.{}.ringfort", who.cluster)]).unwrap();
        let old = old
            .signed_by(
                &key,
                &Issuer::new(rcgen::CertificateParams::default(), &key),
            )
            .unwrap()
            .pem();
        std::fs::write(dir.path().join(CERTIFICATE_FILE), &old).unwrap();
        let again = read(dir.path(), &who).unwrap();
        assert_eq!(named(&again.certificate), Some((who.cluster, NodeId(1))));
        assert_eq!(again.key.reveal(), files.key.reveal());
        assert_eq!(
            std::fs::read_to_string(dir.path().join(CERTIFICATE_FILE)).unwrap(),
            again.certificate
        );
    }
}
