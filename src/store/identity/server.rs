//! The certificate that this node presents to devices, programs and browsers, issued by the
//! cluster's certificate authority. One file, `server.pem`, holds the key, the certificate and the
//! authority's certificate, so that all three are replaced atomically. The chain includes the
//! authority's certificate for clients that know only its fingerprint (`ringfort ca fetch`).

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyUsagePurpose, SanType};

use crate::identity::{AUTHORITY_FILE, Identity, IdentityError};
use crate::{data_dir, identity};
use ringfort_base::file;
use ringfort_base::file::Privacy;
use ringfort_base::limits::{PEM_BYTES_MAX, SERVER_CERTIFICATE_VALIDITY};
use ringfort_proto::access::certificate;

/// How far a certificate's start of validity is backdated, to allow for clients whose clocks are
/// behind.
const SERVER_CERTIFICATE_BACKDATE: Duration = Duration::from_secs(2 * 24 * 3600);
const _: () = assert!(
    SERVER_CERTIFICATE_VALIDITY.as_secs() + SERVER_CERTIFICATE_BACKDATE.as_secs()
        <= 398 * 24 * 3600
);

const SERVER_FILE: &str = "server.pem";

/// The upper limit for a certificate's issue time, in Unix seconds. It keeps the dates before the
/// year 10000, because a certificate stores the year in four digits.
const ISSUE_TIME_S_MAX: u64 = 200_000_000_000;

/// The authority's certificate as PEM text.
pub fn authority_pem(dir: &Path) -> Result<String, IdentityError> {
    identity::read_text(&dir.join(AUTHORITY_FILE), Privacy::Public)
}

/// The last issued key and chain as PEM text, if any.
pub fn read(dir: &Path) -> Result<Option<Vec<u8>>, IdentityError> {
    let path = dir.join(SERVER_FILE);
    match fs::symlink_metadata(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Ok(_) | Err(_) => Ok(Some(file::read(&path, PEM_BYTES_MAX, Privacy::Secret)?)),
    }
}

/// Returns the IPv4 addresses among `names`. A certificate also lists them as DNS names, because
/// Mbed TLS 2 matches an address only against DNS names. IPv6 addresses are not listed as DNS
/// names: a DNS name with colons is malformed, and a strict client may reject the whole
/// certificate.
fn ipv4_addresses(names: &[String]) -> impl Iterator<Item = &String> {
    names.iter().filter(|name| name.parse::<Ipv4Addr>().is_ok())
}

/// Whether a certificate has exactly the subject alternative names that [`issue`] writes for
/// `names`.
pub fn has_exact_names(der: &[u8], names: &[String]) -> bool {
    let mut actual_names = certificate::parse_fields(der)
        .map(|fields| fields.names)
        .unwrap_or_default();
    let mut expected_names: Vec<String> =
        names.iter().chain(ipv4_addresses(names)).cloned().collect();
    actual_names.sort_unstable();
    expected_names.sort_unstable();
    actual_names == expected_names
}

/// Issues and stores a new key and certificate for these names and addresses. Returns the same PEM
/// text as [`read`]. After an error the previous certificate remains.
pub fn issue(
    dir: &Path,
    node_identity: &Identity,
    names: &[String],
    now_ms: u64,
) -> Result<Vec<u8>, IdentityError> {
    let _authority_replacement_lock = identity::replacement::complete_switch_and_lock(dir)?;
    let issuer = identity::load_authority(dir)?;

    let mut params = CertificateParams::new(names)?;
    for address in ipv4_addresses(names) {
        params
            .subject_alt_names
            .push(SanType::DnsName(address.as_str().try_into()?));
    }
    params.distinguished_name.push(
        DnType::CommonName,
        format!("Ringfort node {}", node_identity.node),
    );
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let since_epoch = Duration::from_secs((now_ms / 1000).min(ISSUE_TIME_S_MAX));
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + since_epoch.saturating_sub(SERVER_CERTIFICATE_BACKDATE);
    params.not_after = epoch + since_epoch + SERVER_CERTIFICATE_VALIDITY;

    let key = super::generate_key()?;
    let certificate = params.signed_by(&key, &issuer)?;
    let text = format!(
        "{}{}{}",
        key.serialize_pem(),
        certificate.pem(),
        authority_pem(dir)?
    );

    let path = dir.join(SERVER_FILE);
    data_dir::write_atomically(&path, text.as_bytes())
        .map_err(|source| IdentityError::Io { path, source })?;
    Ok(text.into_bytes())
}
