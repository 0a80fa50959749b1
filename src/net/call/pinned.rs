//! A TLS verifier that also accepts a self-signed server certificate, if that certificate is itself
//! one of the trusted authorities (it has the same subject and public key).
//!
//! `openssl req -x509` marks every self-signed certificate as a CA, and the standard verifier
//! (webpki) rejects a CA certificate as a server certificate. Accepting a trusted CA certificate is
//! safe, because the holder of its key could issue any certificate anyway.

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
    verify::server_verifier(move |server_chain| {
        let parsed_certificate = ParsedCertificate::try_from(server_chain.certificate)?;
        match verify_server_cert_signed_by_trust_anchor(
            &parsed_certificate,
            &authorities,
            server_chain.intermediates,
            server_chain.now,
            algorithms.all,
        ) {
            // webpki returns `Other` if the server's certificate is a CA certificate. This arm
            // never accepts an expired certificate, because webpki checks the validity period first
            // and returns a different error.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if is_trusted_root(&authorities, server_chain.certificate) => {}
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if server_chain.intermediates.is_empty() =>
            {
                return Err(CertificateError::UnknownIssuer.into());
            }
            chain_result => chain_result?,
        }

        verify_server_name(&parsed_certificate, server_chain.expected_name)
            .map(|()| ServerCertVerified::assertion())
    })
}

fn is_trusted_root(authorities: &RootCertStore, certificate: &CertificateDer<'_>) -> bool {
    let single_root_store = crate::roots::build_store(vec![certificate.clone().into_owned()]);
    single_root_store
        .roots
        .iter()
        .any(|root| root.name_constraints.is_none() && authorities.roots.contains(root))
}
