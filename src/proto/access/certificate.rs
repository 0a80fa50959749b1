//! Reads the subject, issuer and validity of a certificate (X.509, RFC 5280). This module does not
//! verify signatures; the TLS library does.

use core::net::{IpAddr, Ipv6Addr};

use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use ringfort_base::id::{ClusterId, NodeId};

/// The name suffix of a peer certificate, which a node uses to authenticate to other nodes.
///
/// The server certificate that a node presents to clients is never accepted as a peer certificate,
/// even if one of its names has this suffix. It fails two checks: it has more than one name, and it
/// is not valid for TLS client authentication.
const PEER_SUFFIX: &str = ".peer.ringfort";

/// The only name in a node's peer certificate: `n7.<cluster>.peer.ringfort`.
pub fn peer_name(cluster: ClusterId, node: NodeId) -> String {
    format!("n{node}.{cluster}{PEER_SUFFIX}")
}

/// The cluster and node that a peer certificate names. `None` unless the certificate has exactly
/// one name, in the form of [`peer_name`].
pub fn peer_identity(certificate: &CertificateFields) -> Option<(ClusterId, NodeId)> {
    let [name] = certificate.names.as_slice() else {
        return None;
    };
    let (node, cluster) = name
        .strip_prefix('n')?
        .strip_suffix(PEER_SUFFIX)?
        .split_once('.')?;
    let identity = (
        ClusterId(u128::from_str_radix(cluster, 16).ok()?),
        NodeId(node.parse().ok()?),
    );
    // Accept only the canonical spelling.
    (peer_name(identity.0, identity.1) == *name).then_some(identity)
}

/// The fields of a certificate that Ringfort uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFields {
    /// The issuer's common name, or empty.
    pub issuer: String,
    /// The subject's DNS names and IP addresses, in order.
    pub names: Vec<String>,
    /// The start of the validity period, in milliseconds since 1970; 0 for a date before 1970.
    pub not_before_ms: u64,
    /// The end of the validity period, in milliseconds since 1970.
    pub not_after_ms: u64,
}

/// Parses a DER-encoded certificate. Returns `None` if it is invalid.
pub fn parse_fields(der: &[u8]) -> Option<CertificateFields> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let issuer = certificate
        .issuer()
        .iter_common_name()
        .next()
        .map(|name| to_printable(name.as_slice()));

    let name_to_text = |name: &GeneralName<'_>| {
        if let GeneralName::IPAddress(bytes) = name {
            return ip_address(bytes).map(|address| address.to_string());
        }
        if let GeneralName::DNSName(name) = name {
            Some(to_printable(name.as_bytes()))
        } else {
            None
        }
    };

    let alt_names = certificate.subject_alternative_name().ok()?;
    let to_unix_ms = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0) * 1000;
    Some(CertificateFields {
        issuer: issuer.unwrap_or_default(),
        names: alt_names
            .iter()
            .flat_map(|extension| &extension.value.general_names)
            .filter_map(name_to_text)
            .collect(),
        not_before_ms: to_unix_ms(certificate.validity().not_before),
        not_after_ms: to_unix_ms(certificate.validity().not_after),
    })
}

/// The parts of a node's peer certificate that are needed to check its signature.
#[derive(Debug)]
pub struct PeerCertificate {
    pub node: NodeId,
    pub public_key: Vec<u8>,
    /// The bytes that the signature covers (`tbsCertificate`).
    pub signed_bytes: Vec<u8>,
    pub signature: Vec<u8>,
}

pub fn parse_peer_certificate(der: &[u8]) -> Option<PeerCertificate> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(PeerCertificate {
        node: peer_identity(&parse_fields(der)?)?.1,
        public_key: certificate.public_key().subject_public_key.data.to_vec(),
        signed_bytes: certificate.tbs_certificate.as_ref().to_vec(),
        signature: certificate.signature_value.data.to_vec(),
    })
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(ipv4_bytes) = <[u8; 4]>::try_from(bytes) {
        return Some(ipv4_bytes.into());
    }
    <[u8; 16]>::try_from(bytes)
        .ok()
        .map(|ipv6_bytes| Ipv6Addr::from(ipv6_bytes).into())
}

/// Converts bytes to text that is safe to display, replacing control characters with U+FFFD.
fn to_printable(text: &[u8]) -> String {
    String::from_utf8_lossy(text)
        .chars()
        .map(|c| if c.is_control() { '\u{fffd}' } else { c })
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::any;
    use proptest::proptest;
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::{parse_fields, peer_identity, peer_name};
    use ringfort_base::id::{ClusterId, NodeId};

    fn self_signed_der(names: &[&str]) -> Vec<u8> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, "Some\u{1b}[1mbody");
        params
            .distinguished_name
            .push(DnType::OrganizationName, "Somewhere");
        params.not_before = rcgen::date_time_ymd(1975, 1, 1);
        params.not_after = rcgen::date_time_ymd(2051, 3, 1);
        params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .der()
            .to_vec()
    }

    #[test]
    fn parsing_extracts_the_names_the_issuer_and_the_validity_period() {
        let fields = parse_fields(&self_signed_der(&["a.example", "10.0.0.5", "fd00::1"])).unwrap();
        assert_eq!(fields.issuer, "Some\u{fffd}[1mbody");
        assert_eq!(fields.names, ["a.example", "10.0.0.5", "fd00::1"]);
        assert_eq!(
            (fields.not_before_ms, fields.not_after_ms),
            (157_766_400_000, 2_561_241_600_000)
        );
        assert_eq!(
            parse_fields(&self_signed_der(&[])).unwrap().names,
            Vec::<String>::new()
        );
    }

    #[test]
    fn a_peer_certificate_needs_exactly_one_name_in_canonical_form() {
        let identity = (ClusterId(0xab), NodeId(7));
        let name = peer_name(identity.0, identity.1);
        assert_eq!(name, "n7.000000000000000000000000000000ab.peer.ringfort");
        let identity_of =
            |names: &[&str]| peer_identity(&parse_fields(&self_signed_der(names)).unwrap());
        assert_eq!(identity_of(&[&name]), Some(identity));
        assert_eq!(
            (identity_of(&[]), identity_of(&[&name, "a.example"])),
            (None, None)
        );
        for invalid_name in [
            "n07.000000000000000000000000000000ab.peer.ringfort",
            "n7.ab.peer.ringfort",
            "n7.peer.ringfort",
        ] {
            assert_eq!(identity_of(&[invalid_name]), None, "{invalid_name}");
        }
        assert_eq!(identity_of(&[&name.replace(".peer", "")]), None);
        assert_eq!(identity_of(&[&name.to_uppercase()]), None);
    }

    #[test]
    fn a_truncated_certificate_is_rejected() {
        let der = self_signed_der(&["a.example"]);
        for len in 0..der.len() {
            assert_eq!(parse_fields(&der[..len]), None, "{len}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_cause_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), offset in 0..300_usize) {
            let _ignored = parse_fields(&bytes);
            let mut corrupted = self_signed_der(&["a.example", "10.0.0.5"]);
            let end = (offset + bytes.len()).min(corrupted.len());
            if offset < end {
                corrupted[offset..end].copy_from_slice(&bytes[..end - offset]);
            }
            let _ignored = parse_fields(&corrupted);
        }
    }
}
