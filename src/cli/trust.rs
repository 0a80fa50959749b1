//! Decides which HTTPS servers the client trusts. A server's certificate must be issued by a
//! trusted certificate authority (CA). The user specifies the CA by a PEM file or, for the first
//! connection, by its fingerprint. Verification cannot be turned off.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};

use crate::output::Failure;
use crate::secret;
use ringfort_base::codec;
use ringfort_base::exit::Exit;
use ringfort_net::tls::verify;

/// The size limit for a PEM file of CA certificates. The CA bundle of a Linux distribution is 220
/// KiB.
const CA_FILE_BYTES_MAX: usize = 1024 * 1024;

/// The length of a SHA-256 digest.
const DIGEST_BYTES: usize = 32;

/// The certificate authorities that the client accepts for a node's certificate.
#[derive(Debug, Clone)]
pub struct Trust {
    /// The TLS configuration that verifies the node's certificate.
    pub config: Arc<ClientConfig>,
    /// Names the trusted authority in error messages, such as `the authority in ca.pem`.
    pub authority_description: String,
}

impl Trust {
    /// Trusts the authorities in a PEM file.
    pub fn from_ca_file(path: &Path) -> Result<Self, Failure> {
        let text = secret::read_text(path, CA_FILE_BYTES_MAX)?;
        let bad_file_error = |reason: String| {
            Failure::bad_data(format!("{}: {reason}; nothing was sent", path.display()))
        };

        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
            let certificate =
                certificate.map_err(|error| bad_file_error(format!("is not PEM text: {error}")))?;
            roots.add(certificate).map_err(|error| {
                bad_file_error(format!("holds a certificate that cannot be used: {error}"))
            })?;
        }
        if roots.is_empty() {
            return Err(bad_file_error(
                "holds no certificate in PEM form".to_owned(),
            ));
        }

        let config = tls_config_builder()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            config: with_http1(config),
            authority_description: format!("the authority in {}", path.display()),
        })
    }

    /// Trusts only the authority with this fingerprint. The server must include the authority's
    /// certificate in its chain.
    pub fn from_fingerprint(text: &str) -> Result<Self, Failure> {
        let fingerprint = parse_fingerprint(text).ok_or_else(|| {
            let advice =
                "write the 64 digits that `ringfort ca --fingerprint` prints on the node's machine";
            Failure::usage(format!(
                "`{text}` is not a fingerprint: {advice}; nothing was sent"
            ))
        })?;

        let pinned_verifier = verify::server_verifier(move |presented_chain| {
            let roots = Arc::new(presented_chain.pinned_root_store(fingerprint)?);
            let verifier =
                WebPkiServerVerifier::builder_with_provider(roots, ringfort_net::tls::provider())
                    .build();
            let verifier = verifier.map_err(|error| Error::General(error.to_string()))?;
            verifier.verify_server_cert(
                presented_chain.certificate,
                presented_chain.intermediates,
                presented_chain.expected_name,
                &[],
                presented_chain.now,
            )
        });

        let config = tls_config_builder()?
            .dangerous()
            .with_custom_certificate_verifier(pinned_verifier)
            .with_no_client_auth();
        Ok(Self {
            config: with_http1(config),
            authority_description: "the authority with that fingerprint".to_owned(),
        })
    }
}

fn tls_config_builder()
-> Result<rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>, Failure> {
    ClientConfig::builder_with_provider(ringfort_net::tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        .map_err(|error| Failure::new(Exit::Internal, error))
}

/// Makes the TLS handshake offer only HTTP/1.1. HTTP/2 is not needed, because the client sends one
/// request at a time on each connection.
fn with_http1(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config)
}

/// Parses a fingerprint such as `sha256:9f86:d081:…`. The prefix and the separators are optional,
/// and case is ignored.
pub fn parse_fingerprint(text: &str) -> Option<[u8; DIGEST_BYTES]> {
    let text = text.trim().to_ascii_lowercase();
    let digits = text
        .strip_prefix("sha256:")
        .unwrap_or(&text)
        .replace([':', ' ', '-'], "");
    codec::from_hex(&digits)
}

/// Explains to the user why a TLS handshake failed.
pub fn explain_handshake_error(
    error: &io::Error,
    host: &str,
    authority_description: &str,
) -> String {
    let tls_error = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<Error>());
    match tls_error {
        Some(Error::InvalidCertificate(reason)) => {
            explain_certificate_error(reason, host, authority_description)
        }
        Some(Error::InvalidMessage(_)) => {
            "what answers there does not speak HTTPS; is it http://?".to_owned()
        }
        Some(other) => format!("the TLS handshake failed: {other}"),
        None => format!("the connection broke off in the TLS handshake: {error}"),
    }
}

fn explain_certificate_error(
    reason: &CertificateError,
    host: &str,
    authority_description: &str,
) -> String {
    let untrusted_issuer_errors = [
        CertificateError::UnknownIssuer,
        CertificateError::BadSignature,
    ];
    if untrusted_issuer_errors.contains(reason) {
        return format!(
            "its certificate does not come from {authority_description}: it belongs to another machine, the cluster uses another authority (see `ringfort ca status` there), or somebody intercepts the \
                        connection"
        );
    }

    if let CertificateError::NotValidForNameContext {
        presented: certificate_names,
        ..
    } = reason
    {
        return format!(
            "its certificate is not made out for `{host}` but for {}; use one of these, or add `{host}` to the node's \
             `names`",
            certificate_names.join(", ")
        );
    }

    format!("its certificate is not accepted: {reason}")
}

#[cfg(test)]
mod tests {
    use super::parse_fingerprint;

    #[test]
    fn fingerprint_parsing_ignores_prefix_separators_and_case() {
        let digits = "0123456789abcdef".repeat(4);
        let expected = parse_fingerprint(&digits).unwrap();
        assert_eq!(expected[..3], [0x01, 0x23, 0x45]);
        let digit_pairs: Vec<String> = digits
            .as_bytes()
            .chunks(2)
            .map(|pair| String::from_utf8(pair.to_vec()).unwrap())
            .collect();
        for spelling in [
            format!("sha256:{digits}"),
            digit_pairs.join(":").to_uppercase(),
            format!(" SHA256:{} ", digit_pairs.join(" ")),
        ] {
            assert_eq!(parse_fingerprint(&spelling), Some(expected), "{spelling}");
        }
        for invalid_text in [
            "",
            "sha256:",
            &digits[1..],
            &format!("{digits}0"),
            &digits.replace('a', "g"),
            &"+1".repeat(32),
            &"é".repeat(32),
        ] {
            assert_eq!(parse_fingerprint(invalid_text), None, "{invalid_text}");
        }
    }
}
