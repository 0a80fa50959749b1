//! Accepts a server whose own certificate is among the trusted authorities. `openssl req -x509`
//! marks every self-signed certificate as a CA, and webpki rejects a CA certificate as an end
//! entity. Accepting it is safe, because whoever has its key could issue any certificate anyway.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) authorities: Arc<RootCertStore>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn is_trusted_root(&self, certificate: &CertificateDer<'_>) -> bool {
        let as_authority = crate::roots::store(vec![certificate.clone().into_owned()]);
        as_authority
            .roots
            .iter()
            .any(|root| root.name_constraints.is_none() && self.authorities.roots.contains(root))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        match verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.authorities,
            chain,
            now,
            self.algorithms.all,
        ) {
            // An expired certificate does not match this arm: webpki checks the validity period
            // first, and reports a different error for it.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if self.is_trusted_root(end_entity) => {}
            Err(Error::InvalidCertificate(CertificateError::Other(_))) if chain.is_empty() => {
                return Err(CertificateError::UnknownIssuer.into());
            }
            verified => verified?,
        }

        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, end_entity, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, end_entity, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
