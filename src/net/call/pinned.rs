//! A TLS certificate verifier that also accepts a self-signed server certificate, if that very
//! certificate is among the trusted authorities. `openssl req -x509` marks every self-signed
//! certificate as a CA, and webpki rejects a CA certificate as a server's own. Accepting it is
//! safe, because whoever has its key could issue any certificate anyway.

use std::sync::Arc;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};

use crate::tls::verify;

pub(super) fn verifier(
    authorities: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
) -> Arc<dyn ServerCertVerifier> {
    verify::server_verifier(move |presented| {
        let parsed = ParsedCertificate::try_from(presented.certificate)?;
        match verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &authorities,
            presented.intermediates,
            presented.now,
            algorithms.all,
        ) {
            // webpki reports a CA certificate used as a server's own as `Other`. An expired
            // certificate does not match this arm: webpki checks the validity period first, and
            // reports a different error for it.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if is_trusted_root(&authorities, presented.certificate) => {}
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if presented.intermediates.is_empty() =>
            {
                return Err(CertificateError::UnknownIssuer.into());
            }
            chain_result => chain_result?,
        }

        verify_server_name(&parsed, presented.expected_name)
            .map(|()| ServerCertVerified::assertion())
    })
}

fn is_trusted_root(authorities: &RootCertStore, certificate: &CertificateDer<'_>) -> bool {
    let as_authority = crate::roots::build_store(vec![certificate.clone().into_owned()]);
    as_authority
        .roots
        .iter()
        .any(|root| root.name_constraints.is_none() && authorities.roots.contains(root))
}
